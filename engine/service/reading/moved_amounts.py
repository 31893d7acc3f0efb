"""Looks up the amounts that this group's transfers moved, for their results (see
`engine.messages.moved_amounts`).
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.formats.records import FOLLOWED, ID, LAST_WORD, Kind, Words, copy_word_pairs, extract_kinds
from engine.exit_codes import EngineStopped
from engine.messages.moved_amounts import AMOUNT_WORDS, ItemIndexes, copy_stored_amounts, start_moved_amounts
from engine.messages.responses import Results
from engine.rpc.faults import CallFailed
from engine.service.reading.accounts import SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.transfers import read_transfers
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.reading.transfer_status import COMMITTED_TOTALS_VERSION

_HAS_SHORTCUT: Final = np.isin(np.arange(256), (Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE))
"""Whether `_read_local_amounts` handles each kind."""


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
                items = await _copy_local_amounts(replica, rows, results, items, moved)
                if len(items):
                    ids = copy_word_pairs(rows[items], ID)
                    transfers, _ = await read_transfers(replica, ids, CURRENT_STATE, deadline_s)
                    copy_stored_amounts(moved, results, items, transfers)
    return moved


async def _copy_local_amounts(
    replica: Replica, rows: Words, results: Results, items: ItemIndexes, moved: Words
) -> ItemIndexes:
    """Copy the amounts of the transfers that this group decided alone, and return the items that need a full lookup.

    This shortcut builds no messages, because every release and every commit of all that is left takes it.
    """
    is_candidate = _HAS_SHORTCUT[extract_kinds(rows[items, LAST_WORD])]
    is_candidate &= results["group"][items] == replica.identity.group
    candidates = items[is_candidate]
    if not len(candidates):
        return items
    job = partial(_read_local_amounts, replica.machine, results["position"][candidates])
    amounts, is_known = await replica.applier.run(job, is_short=len(candidates) <= SHORT_IDS_MAX)
    moved[candidates[is_known]] = amounts[is_known]
    return np.concatenate((items[~is_candidate], candidates[~is_known]))


def _read_local_amounts(
    machine: StateMachine, positions: npt.NDArray[np.uint64]
) -> tuple[Words, npt.NDArray[np.bool_]]:
    """Return the amounts, shape (m, 2), of the journal rows at `positions`, and which of them are valid.

    A RELEASE row stores no amount. It released the reserved amount minus the commits, unless the reservation was
    adjusted. Runs on the apply thread.
    """
    journal, loader = machine.store.journal, machine.loader
    rows = journal.rows_at(positions)
    amounts, is_known = rows[:, AMOUNT_WORDS], read_row_steps(rows) == Step.NONE
    releases = np.flatnonzero(is_known & (extract_kinds(rows[:, LAST_WORD]) == Kind.RELEASE))
    if len(releases):
        reservation_ids = copy_word_pairs(rows[releases], FOLLOWED)
        found_positions = loader.find_positions(reservation_ids)
        if (found_positions < 0).any():
            is_known[releases] = False
            return amounts, is_known
        reservation_positions = found_positions.astype(np.uint64)
        reservations = journal.rows_at(reservation_positions)
        reserved, committed = reservations[:, AMOUNT_WORDS], loader.ids.read_committed_amounts(reservation_ids)
        difference = reserved - committed
        difference[:, 1] -= reserved[:, 0] < committed[:, 0]
        amounts[releases] = difference
        order = np.argsort(reservation_positions)
        is_known[releases[order]] = journal.versions_at(reservation_positions[order]) >= COMMITTED_TOTALS_VERSION
        is_known[releases] &= read_row_steps(reservations) == Step.NONE
        is_known[releases] &= ~loader.ids.read_adjustments(reservation_ids).is_adjusted
    return amounts, is_known
