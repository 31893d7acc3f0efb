"""Chooses how many accounts, open reservations and open transactions a leader admits."""

from typing import Final, NamedTuple

from engine.config import LimitsConfig
from engine.core.bounds import ACCOUNTS_MAX, OPEN_RESERVATIONS_MAX, OPEN_TRANSACTIONS_MAX


class TableRows(NamedTuple):
    """A number for each in-memory table that requests can fill. With `_max`, each name is a key of `limits`."""

    accounts: int
    open_reservations: int
    open_transactions: int


OTHER_BYTES: Final = 1 << 30
"""The memory that is left to queues and caches, unless that is more than half of all memory."""
MEMORY_PERCENT: Final = TableRows(60, 35, 5)
"""Each table's share of the remaining memory."""
PEAK_ROW_BYTES: Final = TableRows(320, 512, 320)
"""The memory per row, with its indexes, while the table is copied to double its size or for a checkpoint."""


def choose_table_limits(limits: LimitsConfig, memory_bytes: int) -> TableRows:
    """Return the configured limits. A limit that is not configured is derived from the memory of the process."""
    table_bytes = memory_bytes - min(OTHER_BYTES, memory_bytes // 2)
    configured = limits.accounts_max, limits.open_reservations_max, limits.open_transactions_max
    bounds = ACCOUNTS_MAX, OPEN_RESERVATIONS_MAX, OPEN_TRANSACTIONS_MAX
    return TableRows._make(
        rows or min(bound, max(1, table_bytes * percent // 100 // row_bytes))
        for rows, bound, percent, row_bytes in zip(configured, bounds, MEMORY_PERCENT, PEAK_ROW_BYTES, strict=True)
    )
