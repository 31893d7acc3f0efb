"""The layout of a transfer's 128-byte row, and its kinds and flags."""

import struct
from enum import IntEnum, IntFlag
from typing import Final

RECORD: Final = struct.Struct("<16s16s16sQQ16s16sQQIIHBBI")
"""Layout of a packed transfer: id, debit, credit, amount (low, high), followed (the original transfer's id), reference,
effective_at, zero, ledger, timeout_s, code, kind, flags, zero.
"""
EVENT_RECORD: Final = struct.Struct("<16s16s16sQQ16s16sQQIIHBBHH")
"""Layout of a journal record: a packed transfer plus its booking time, its outcome and its index within a chain of
linked transfers.
"""
RECORD_BYTES: Final = 128
REFERENCE_AT: Final = 80
FLAGS_AT: Final = 123
"""The offsets of the reference and of the flags byte in a record."""
BATCH_TRANSFERS_MAX: Final = 8190


class Kind(IntEnum):
    """The operation that a transfer performs. `Client` has a method for each kind."""

    POST = 1
    """Move the amount immediately."""
    RESERVE = 2
    """Reserve the amount until it is committed or released, or until the reservation expires."""
    COMMIT = 3
    """Move all or part of the amount of the reservation `followed`."""
    RELEASE = 4
    """End the reservation `followed` without moving its remaining amount."""
    REVERSE = 5
    """Move back all or part of the amount of the transfer `followed`."""
    ADJUST = 6
    """Change the total amount, and optionally the expiry, of the reservation `followed`."""


class Flag(IntFlag):
    """Options that change how a transfer is checked or applied."""

    NONE = 0
    """No option is set."""
    LINKED = 1
    """This transfer and the next transfer of the same call are legs of one chain. `post_chain` sets the flag. It is
    invalid on the last transfer of a call."""
    BALANCING_DEBIT = 2
    """Move as much as is available on the debit account, up to the requested amount."""
    BALANCING_CREDIT = 4
    """Like `BALANCING_DEBIT`, but for the credit account. It fills an account up to its maximum balance, if it has one.
    With both flags, the smaller amount moves."""
    FORCE = 8
    """Skip balance limits, maximum balances, velocity limits and blocks. A forced COMMIT must state its amount, which
    may exceed the reservation, and passes after an expiry or a freeze.
    If roles are enforced, this requires the role `force`."""
    KEEP_REST = 16
    """COMMIT: keep the remaining amount reserved for further commits. `with_conditions` also sets it."""
    LATE = 32
    """Book the transfer in the open business day even if `effective_at` lies in a closed day."""
    LIMIT_EXEMPT = 64
    """POST only, for the bank's own fees and interest: payment, day and month limits neither check nor count it."""
    REMAINDER = 128
    """In a chain: pay the part of the amount that the preceding balancing legs left unpaid. `post_from` sets it."""
    UP_TO_AVAILABLE = 256
    """REVERSE outside a chain, for a recall: move as much as both accounts allow, up to the amount."""
    OR_PREVENT = 512
    """RELEASE outside a chain: if the reservation has not arrived, refuse it when it does. The outcome is then
    RESERVATION_PREVENTED."""
    EXPECTS_TOTAL = 1024
    """Marks a stored transfer that has an `expected_total`. You need not set it."""
