"""Finds the RELEASE that has prevented a reservation (`engine.core.scheme_options`).

Storage finds the preventions of earlier log records. Those of the current batch have a second entry in the batch's id
table, under the reservation's id. That table has more than two slots per record.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import PreloadedRows
from engine.core.compiler.jit import helper
from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD
from engine.core.kernel.arrays import LedgerTables, WorkArrays
from engine.core.kernel.scheme_options import is_prevention
from engine.core.kernel.stored_records import RESERVE, add_to_id_table, extract_kind
from engine.core.kernel.tables import hash_id_at
from engine.core.kernel.u128 import I64, ONE, ZERO

PREVENTED: Final = np.int64(-2)
"""The `original_row` of a RESERVE that an earlier log record has prevented."""


def mark_prevented_rows(preloaded_rows: PreloadedRows, indexes: npt.NDArray[np.int64]) -> PreloadedRows:
    """Return a batch's preloaded rows with `PREVENTED` for the reservations at `indexes`."""
    if not len(indexes):
        return preloaded_rows
    original_row = preloaded_rows.original_row.copy()
    original_row[indexes] = PREVENTED
    return preloaded_rows._replace(original_row=original_row)


@helper
def index_prevention(tables: LedgerTables, work: WorkArrays, row_index: I64) -> None:
    """Let the later records of the batch find a refused journal row, if it prevents a reservation."""
    if is_prevention(work.batch[row_index, LAST_WORD]):
        add_to_id_table(work, hash_id_at(tables, work.batch, row_index, FOLLOWED), row_index)


@helper
def is_prevented(work: WorkArrays, record_index: I64) -> bool:
    """Return whether a record is a RESERVE whose id and accounts a prevention names."""
    batch, mask = work.batch, np.uint64(len(work.id_slots) - 1)
    if extract_kind(batch[record_index, LAST_WORD]) != RESERVE:
        return False
    slot, is_found = work.hashes[record_index] & mask, work.original_row[record_index] == PREVENTED
    while work.id_slots[slot] != 0 and not is_found:
        row_index = np.int64(work.id_slots[slot]) - 1
        if is_prevention(batch[row_index, LAST_WORD]):
            differing_bits = ZERO
            for word in range(2):
                differing_bits |= batch[row_index, FOLLOWED + word] ^ batch[record_index, ID + word]
                differing_bits |= batch[row_index, DEBIT + word] ^ batch[record_index, DEBIT + word]
                differing_bits |= batch[row_index, CREDIT + word] ^ batch[record_index, CREDIT + word]
            is_found = differing_bits == ZERO
        slot = (slot + ONE) & mask
    return bool(is_found)
