"""Lets a transfer's own record claim its id, if the id's claim group is the first group to store that transfer.

**The problem.** An explicit claim (`engine.core.cross_group.id_claims`) costs a round trip and a log record. A group
that stores a transfer has its id in the id index anyway, so that row can exclude other transfers as well as a claim.

**The steps.**

1. A router or client sends a transfer without the mark of claimed ids, if it expects the claim group to come first.
2. The leader admits the request only if all of its ids are time-ordered, belong to this group's slots, and certainly
   have no explicit claim (`engine.storage.ids.claim_filter`). Otherwise the sender gets `IDS_NOT_CLAIMED`, and claims
   the ids explicitly. A doubt therefore costs only time.
3. An explicit claim waits for any admitted request with the same id. Its response then reports the id as stored, and
   the router compares the two transfers before it posts anything.

**The invariant.** If a group has both an unclaimed transfer and an explicit claim under one id, the transfer comes
first in the log, and the sender of the claim learns of it.

**After a crash.** The filter is only in memory, and each term starts with an empty one. Before a leader trusts a range
of ids, it logs an empty record behind all earlier claims, and reads the range's greatest id from the id index.

**Example.** A client generates an id that belongs to group 0, and pays from Alice in group 0 in one round trip. Another
service reuses that id for a payment in group 1. Its router claims the id in group 0, learns that the id is stored,
finds Alice's payment, and reports a conflict.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import numpy as np

from engine.core.cross_group.id_claims import mask_time_ordered
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import DEBIT, ID, Words, as_words
from engine.core.ledger_state import LedgerState
from engine.core.placement import compute_account_slots
from engine.core.split.buckets import INTERNAL_PREFIX
from engine.rpc.faults import IDS_NOT_CLAIMED, CallFailed
from engine.service.cross_group.writing.run_queue import RunSubmission
from engine.service.cross_group.writing.step_queue import StepSubmission
from engine.service.writing.submission import QueuedRequest, Submission
from engine.storage.ids.claim_filter import ClaimFilter

POLL_INTERVAL_S: Final = 0.002
"""How often an explicit claim checks whether an admitted request with the same id has ended."""
LOAD_TIMEOUT_S: Final = 5.0
_PRUNED_REQUESTS_MIN: Final = 32
_INTERNAL_PREFIX: Final = np.frombuffer(INTERNAL_PREFIX, "<u8")[0]
_RESERVE, _DECIDE, _ABORT = int(Step.RESERVE), int(Step.DECIDE), int(Step.ABORT)


class ImplicitClaims:
    """Admits requests with unclaimed ids, and orders explicit claims after them. Use it on the event loop."""

    def __init__(self, get_state: Callable[[], LedgerState], read_floor: Callable[[int], Awaitable[int]]) -> None:
        """`read_floor` returns the greatest id of a range after all queued claims, or raises `CallFailed`."""
        self._get_state, self._read_floor = get_state, read_floor
        self._filter: ClaimFilter | None = None
        self._admitted: list[tuple[QueuedRequest, Words]] = []
        """The admitted requests that may not have ended, with their unclaimed rows."""
        self._prune_at = _PRUNED_REQUESTS_MIN
        self._loading: asyncio.Task[None] | None = None

    def reset(self) -> None:
        """Forget all ranges. Call this after each change of role, because another leader may log claims."""
        if self._loading is not None:
            self._loading.cancel()
        self._filter = self._loading = None

    def admit(self, request: Submission | StepSubmission | RunSubmission) -> None:
        """Raise `CallFailed` unless the request may claim its ids. It must be queued before the caller next awaits."""
        state = self._get_state()
        if not len(rows := _select_opening_rows(request, state.group)):
            return
        if not _are_own_time_ordered_ids(rows, state):
            raise CallFailed(IDS_NOT_CLAIMED)
        claim_filter = self._filter = self._filter or ClaimFilter()
        doubtful_row = claim_filter.find_doubtful_id(rows)
        self._load_ranges(claim_filter, int.from_bytes(rows[doubtful_row, :1].tobytes()[:4]))
        if doubtful_row >= 0:
            raise CallFailed(IDS_NOT_CLAIMED)
        if len(self._admitted) >= self._prune_at:
            self._prune()
        self._admitted.append((request, rows))

    async def wait_for_transfers(self, claims: Words) -> None:
        """Record explicit claims, and wait for admitted requests with their ids. The claims must be queued next."""
        while self._filter is not None and mask_time_ordered(claims).any():
            self._filter.record_claims(claims)
            self._prune()
            if all(self._filter.find_doubtful_id(rows) < 0 for _, rows in self._admitted):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def _prune(self) -> None:
        """Forget the requests that cannot enter a record any more. A queue drops a request after its deadline."""
        now_s = asyncio.get_running_loop().time()
        self._admitted = [entry for entry in self._admitted if now_s < entry[0].deadline_s and not entry[0].has_ended()]
        self._prune_at = max(_PRUNED_REQUESTS_MIN, 2 * len(self._admitted))

    def _load_ranges(self, claim_filter: ClaimFilter, number: int) -> None:
        """Start to track a range that is in use, or else the next one, so that it is ready before its time comes."""
        number += claim_filter.has_range(number)
        if not claim_filter.has_range(number) and (self._loading is None or self._loading.done()):
            claim_filter.add_range(number)
            self._loading = asyncio.create_task(self._load_floor(claim_filter, number))

    async def _load_floor(self, claim_filter: ClaimFilter, number: int) -> None:
        try:
            async with asyncio.timeout(LOAD_TIMEOUT_S):
                claim_filter.set_floor(number, await self._read_floor(number))
        except (CallFailed, TimeoutError):
            claim_filter.remove_range(number)  # The next request tries again.


def _are_own_time_ordered_ids(rows: Words, state: LedgerState) -> bool:
    if (settings := state.settings) is None or not mask_time_ordered(rows).all():
        return False
    slots = compute_account_slots(rows, ID, settings.hash_seed, settings.placement_hash)
    return bool(state.tables.slot_is_ours.take(slots).all())


def _select_opening_rows(request: Submission | StepSubmission | RunSubmission, group: int) -> Words:
    """Return the callers' transfers that no other group has stored before this request, shape (n, 16)."""
    if isinstance(request, Submission):
        return as_words(request.rows_bytes(0, request.count))
    if isinstance(request, RunSubmission):
        return _select_prepared_rows(request.record)
    return _select_opening_legs(request.record, group)


def _select_prepared_rows(request: RunRequest) -> Words:
    headers = request.runs[:, 0].tolist()
    is_prepare = [header >> 32 & 0xFF == _RESERVE for header in headers]
    if all(is_prepare):
        return request.rows
    return request.rows.compress(np.repeat(is_prepare, [header & 0xFFFF_FFFF for header in headers]), axis=0)


def _select_opening_legs(record: StepRecord, group: int) -> Words:
    """Do the work of `_select_opening_rows` for ordinary steps. Raises `CallFailed` if another group may be first."""
    steps, starts, sides = record.steps, record.steps["first_row"].astype(np.int64), record.sides
    is_third_group = (sides != group) & (sides != steps["decider"].repeat(steps["rows"])[:, None])
    has_third_group = np.logical_or.reduceat(is_third_group[:, 0] | is_third_group[:, 1], starts)
    # The engine chooses the ids of moves between buckets.
    kinds = steps["step"] * np.logical_or.reduceat(record.rows[:, DEBIT] != _INTERNAL_PREFIX, starts)
    is_prepare = kinds == _RESERVE
    # The coordinators of a resolved plan's originals are participants too.
    has_other_originals = bool({*record.amounts["original_coordinator"].tolist()} - {0, group + 1})
    if (is_prepare & (has_third_group | has_other_originals)).any():
        raise CallFailed(IDS_NOT_CLAIMED)
    is_opening = is_prepare | (kinds == _ABORT) | ((kinds == _DECIDE) & ~has_third_group)
    return record.rows if is_opening.all() else record.rows.compress(is_opening.repeat(steps["rows"]), axis=0)
