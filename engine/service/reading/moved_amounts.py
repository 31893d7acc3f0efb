"""Looks up the amounts that this group's transfers moved, for their results (see `engine.rpc.moved_amounts`)."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.records import ID, LAST_WORD, Kind, Words, copy_word_pairs, extract_kinds
from engine.exit_codes import EngineStopped
from engine.rpc.faults import CallFailed
from engine.rpc.moved_amounts import AMOUNT_WORDS, ItemIndexes, copy_stored_amounts, start_moved_amounts
from engine.rpc.responses import Results
from engine.service.reading.accounts import SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.transfers import read_transfers
from engine.service.replica import Replica
from engine.storage.journal.step_rows import read_row_steps

_ROW_HOLDS_AMOUNT: Final = np.isin(np.arange(256), (Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.REVERSE))
"""Whether the journal row of each kind holds the amount moved, if this group decided the transfer alone."""


async def read_moved_amounts(
    replica: Replica, rows: Words, results: Results, is_open: npt.NDArray[np.bool_] | None, deadline_s: float
) -> Words:
    """Return the amounts, shape (n, 2), that the transfers `rows` moved, given the results of posting them here.

    An amount that cannot be read is left unknown, because the caller must still get its outcome.
    """
    moved, items = start_moved_amounts(rows, results, is_open)
    if len(items):
        with suppress(CallFailed, EngineStopped, TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                items = await _copy_from_journal_rows(replica, rows, results, items, moved)
                if len(items):
                    ids = copy_word_pairs(rows[items], ID)
                    transfers, _ = await read_transfers(replica, ids, CURRENT_STATE, deadline_s)
                    copy_stored_amounts(moved, results, items, transfers)
    return moved


async def _copy_from_journal_rows(
    replica: Replica, rows: Words, results: Results, items: ItemIndexes, moved: Words
) -> ItemIndexes:
    """Copy the amounts that the results' own journal rows hold, and return the items that need a full lookup."""
    is_candidate = _ROW_HOLDS_AMOUNT[extract_kinds(rows[items, LAST_WORD])]
    is_candidate &= results["group"][items] == replica.identity.group
    candidates = items[is_candidate]
    if not len(candidates):
        return items
    job = partial(_read_journal_rows, replica, results["position"][candidates])
    stored_rows = await replica.applier.run(job, is_short=len(candidates) <= SHORT_IDS_MAX)
    is_local = read_row_steps(stored_rows) == Step.NONE
    moved[candidates[is_local]] = stored_rows[is_local, AMOUNT_WORDS]
    return np.concatenate((items[~is_candidate], candidates[~is_local]))


def _read_journal_rows(replica: Replica, positions: npt.NDArray[np.uint64]) -> Words:
    return replica.machine.store.journal.rows_at(positions)
