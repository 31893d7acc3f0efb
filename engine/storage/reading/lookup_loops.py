"""The compiled loops with which `engine.storage.reading.transfer_lookup` finds the rows that own transfers' ids."""

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.formats.records import ID, LAST_WORD, Words
from engine.core.outcomes import Outcome
from engine.storage.jit import copy_row, entry
from engine.storage.journal.compact_block import Indexes, Positions
from engine.storage.journal.row_reader import Mask, extract_bits

_DECIDE, _POSTED = int(Step.DECIDE), int(Outcome.POSTED)


@entry(
    "i8(u8[:, ::1], u8[:, ::1], b1[::1], u8[:, ::1], i8[::1], "
    "u8[:, ::1], u8[:, ::1], b1[::1], u8[:, ::1], u8[:, ::1], i8[::1])"
)
def copy_listed_rows(
    read_rows: Words,
    read_requested: Words,
    read_is_last_leg: Mask,
    read_details: Words,
    indexes: Indexes,
    rows: Words,
    requested: Words,
    is_last_leg: Mask,
    details: Words,
    ids: Words,
    later_items: Indexes,
) -> int:
    """Copy the rows at `indexes` with their ids. List and count the steps whose id an earlier row may own."""
    later_count = 0
    for item in range(len(indexes)):
        index = indexes[item]
        copy_row(rows, item, read_rows, index)
        copy_row(requested, item, read_requested, index)
        copy_row(details, item, read_details, index)
        is_last_leg[item], ids[item, 0], ids[item, 1] = read_is_last_leg[index], rows[item, ID], rows[item, ID + 1]
        step, outcome = extract_bits(rows[item, LAST_WORD], 61, 3), extract_bits(rows[item, LAST_WORD], 32, 16)
        if step and (step != _DECIDE or outcome != _POSTED):
            later_items[later_count] = item
            later_count += 1
    return later_count


@entry("void(i8[::1], u8[:, ::1], u8[::1])")
def lower_positions(key_indexes: Indexes, entries: Words, positions: Positions) -> None:
    """Lower each id's position to the earliest position among its matches in the id index."""
    for match, key in enumerate(key_indexes):
        positions[key] = min(positions[key], np.uint64(entries[match, 1]))
