"""Finds the original transfers that prepared transactions have locked (`engine.core.cross_group.resolved_plan`).

The locks are derived from the table of open transactions and from the plans in the journal, so a checkpoint needs no
list of them.
"""

from typing import Final

import numpy as np

from engine.core.cross_group.resolved_plan import list_locked_originals
from engine.core.formats.log_record import RULES_10
from engine.core.kernel.arrays import TRANSACTION_HIGH_WATER
from engine.core.kernel.open_transactions import POSITION
from engine.core.ledger_state import LedgerState
from engine.storage.cross_group.transaction_states import TransactionStateReader

_PLAN_WORD: Final = 7
_VERSION_WORD: Final = 15
_LEG_COUNT_MASK: Final = np.uint64(0xFFFF)


class LockedOriginals:
    """Lists this group's locked original transfers. Use it only on the apply thread."""

    def __init__(self, book: LedgerState, state_reader: TransactionStateReader) -> None:
        """Keep references to the ledger state and the transaction state reader, which change only between calls."""
        self._book, self._state_reader = book, state_reader
        self._ids_by_position: dict[int, list[bytes]] = {}
        """The originals that each open transaction locks, by the transaction's journal position."""

    def find_holders(self) -> dict[bytes, int]:
        """Map the id of each locked original to the row of its transaction in the table of open transactions."""
        if not self._book.open_transaction_count:
            return {}
        tables = self._book.tables
        transactions = tables.transactions[: int(tables.counters[TRANSACTION_HIGH_WATER])]
        rows = np.flatnonzero(transactions[:, _VERSION_WORD] >= RULES_10)
        rows = rows[transactions[rows, _PLAN_WORD] & _LEG_COUNT_MASK > 1]
        positions = transactions[rows, POSITION].tolist()
        self._ids_by_position = {position: self._read_locked_ids(position) for position in positions}
        return {
            original_id: row
            for row, position in zip(rows.tolist(), positions, strict=True)
            for original_id in self._ids_by_position[position]
        }

    def _read_locked_ids(self, position: int) -> list[bytes]:
        if position in self._ids_by_position:
            return self._ids_by_position[position]
        return list_locked_originals(self._state_reader.prepared_state_at(position).transaction, self._book.group)
