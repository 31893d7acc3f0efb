"""Size limits of the public API and of the replicated state."""

from typing import Final

BATCH_TRANSFERS_MAX: Final = 8190
"""The maximum number of transfers in one request, which is also the maximum length of a chain."""
BATCH_BYTES_MAX: Final = 1 << 20
"""The maximum size of one request's batch. It holds 8190 records of 128 bytes."""
CHAIN_LEGS_MAX: Final = BATCH_TRANSFERS_MAX
TRANSACTION_GROUPS_MAX: Final = 16
"""The maximum number of groups in one cross-group transaction, including the coordinator. Each stores all legs."""
LOG_RECORD_BYTES_TARGET: Final = 128 << 10
"""The size at which a leader stops adding transfers to a log record.

A chain of linked transfers is never divided, so a record can be larger.
"""
SHARED_RECORD_BYTES_MAX: Final = (1 << 20) + (256 << 10)
"""The maximum size, without marks, of a log record that several requests share."""
RECALL_ACCOUNTS_MAX: Final = 4096
"""The most split accounts for which a batch is funded at once. The later transfers of the batch wait."""
LOG_RECORD_BYTES_MAX: Final = (2 << 20) + (256 << 10)
"""The maximum size of any log record.

It holds the longest chain with an amount for each leg and `RECALL_ACCOUNTS_MAX` marks, so every step of an accepted
chain can be logged. Replicas of earlier releases cannot receive a larger record.
"""
LOG_RECORD_CALLERS_MAX: Final = 4096
ACCOUNTS_MAX: Final = 1 << 27
"""The highest value of `limits.accounts_max`. A table can outgrow its limit, and has 32-bit row numbers."""
OPEN_RESERVATIONS_MAX: Final = 1 << 24
"""The highest value of `limits.open_reservations_max`."""
OPEN_TRANSACTIONS_MAX: Final = 1 << 24
"""The highest value of `limits.open_transactions_max`."""
EXPIRIES_PER_RECORD_MAX: Final = 1 << 16
"""The maximum number of reservations that one log record expires.

Other reservations that are due wait for the next log record, and cannot be committed in the meantime.
"""
LEDGERS_MAX: Final = 4096
SLOTS: Final = 4096
GROUPS_MAX: Final = 1024
TIMEOUT_S_MAX: Final = (1 << 32) - 1
ID_BYTES: Final = 16
CODE_MAX: Final = 0xFFFF
"""The highest code of an account or a transfer."""
IDENTITY_BYTES_MAX: Final = 255
