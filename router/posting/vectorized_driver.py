"""The vectorized posting path, which drives the two-phase commit of many unlinked transfers as arrays.

The driver works in rounds. A round sends each group one request with the next step of all its transfers, so the number
of requests grows with the number of groups and not with the number of pairs. No Python object is created per transfer.
The next step and the time to respond come from the table in `engine.core.cross_group.batched_transactions`. A transfer
that meets another transaction with its id, or an underfunded bucket, is handed to `general_driver`.

A plain post is first sent as part of a run, and is committed by a settlement (`engine.core.runs`). If a group skips it
or does not accept runs, the transfer continues with ordinary steps from the state that it has reached. A
tentative driver defers such a transfer instead (`batch_order`).

A round waits only briefly for a slow group. The other transfers then continue, and the slow group's transfers follow
after it responds. A transfer is in at most one request at a time, so it sees the same sequence of steps as it would
alone.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from enum import IntEnum
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import RESULT_DTYPE
from engine.core.cross_group.batched_transactions import (
    RETURNS_FUNDS_FAMILY,
    BatchedTable,
    batched_digests,
    batched_families,
)
from engine.core.cross_group.plan import DIGEST_BYTES
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import Sides, StepRecord, build_batched_steps
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, SHORT, batched_amounts
from engine.core.formats.records import Words
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.runs.routing import Phase
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, outcome_unknown
from engine.rpc.responses import Results
from engine.rpc.steps import ANY_PLACEMENT, StepReplies, StepRequestOptions, means_runs_unsupported
from router.posting.classify import RowIndexes, split_by_group_pair, split_by_key
from router.posting.general_driver import SenderLookup
from router.posting.network import COMMIT_INTERVAL_S, RESERVATION_INTERVAL_S, BackgroundCommits
from router.posting.plain_posts import PhaseRequest, PlainPosts
from router.posting.step_sender import STUCK_PAUSE_S, may_be_caller_specific, wait_before_retry

ROUND_WAIT_S_MIN: Final = 0.01
ROUND_WAIT_S_MAX: Final = 0.05
"""The longest time to wait for the other groups after the first response to a round of concurrent requests.

The wait equals the time that the first response took, but is at least `ROUND_WAIT_S_MIN`.
"""
PARTICIPANT: Final = 0
COORDINATOR: Final = 1
RESERVE_FAMILY: Final = 1
"""The section for RESERVE transfers in the lookup table that gives the next two-phase commit step.

See `batched_families`.
"""
_GOES_TO_COORDINATOR: Final = np.zeros(len(Step), np.bool_)
_GOES_TO_COORDINATOR[[Step.DECIDE, Step.ABORT, Step.ASK]] = True
_NONE, _RESERVE, _DECIDE, _ABORT = (np.uint8(step) for step in (Step.NONE, Step.RESERVE, Step.DECIDE, Step.ABORT))
_REFUSED: Final = np.uint8(State.REFUSED)
_ORIGINAL_MISSING: Final = np.uint16(Outcome.FOLLOWED_MISSING)
_NO_STATE: Final = np.uint8(State.NONE)
_POSTED: Final = np.uint16(Outcome.POSTED)
_REPLAYED: Final = np.uint16(ResultFlag.REPLAYED)
_STATE_COUNT: Final = np.uint16(len(State))
_GROUP_BITS: Final = 16
_NO_REASON: Final = np.uint16(0)
_CARRIES_AMOUNTS: Final = np.zeros(len(Step), np.bool_)
_CARRIES_AMOUNTS[[Step.DECIDE, Step.COMMIT, Step.HOLD]] = True
"""Indexed by two-phase commit `Step`: whether it carries the amounts that the other group prepared or decided."""
_CARRIES_DECISION_TIME: Final = np.zeros(len(Step), np.bool_)
_CARRIES_DECISION_TIME[[Step.COMMIT, Step.HOLD]] = True
"""Indexed by two-phase commit `Step`: whether it carries the time of the coordinator's decision."""
_TOOK_EFFECT: Final = np.zeros(len(State), np.bool_)
_TOOK_EFFECT[[State.POSTED, State.HELD]] = True


class _Action(IntEnum):
    """What to send next for a cross-group transfer. Only transfers with the same action and group share a request."""

    BEGIN = 0
    """Send a step to the participant for a row that no group has on record. It checks the placement epoch."""
    CONTINUE = 1
    """Send a step to the participant for a row that is on record."""
    DECIDE = 2
    """Send a step to the coordinator."""
    WAIT = 3
    """Send nothing, because the protocol has no next step for the states that the two groups reported."""


class _Request(NamedTuple):
    """The indexes of the transfers in one request to one group, sorted by each transfer's other group."""

    action: _Action
    group: int
    rows: RowIndexes


class _InFlight(NamedTuple):
    """The indexes of the transfers in a request in flight, with the number and start time of its round of requests."""

    rows: RowIndexes
    group: int | None
    """The group that must respond, or None for a lookup of the split map."""
    round_number: int
    sent_s: float


_RoundTask = tuple[RowIndexes, int | None, Callable[[], Coroutine[Any, Any, None]]]
"""The indexes of the transfers in one task of a round, the group that it waits for, and its function."""
RerouteCheck = Callable[[Words], Awaitable[npt.NDArray[np.bool_]]]
"""A function that returns a mask of the transfers, shape (n, 16), that a recent account split routes differently.

It raises `CallFailed`.
"""


class VectorizedDriver:
    """Drives the two-phase commit of `n` unlinked transfers, each with its own participant and coordinator.

    All arrays have one row per transfer. A row is *settled* after it has an outcome or a fault, or is marked in
    `is_general`, `is_stale` or `is_deferred`.
    """

    def __init__(
        self,
        transfers: Words,
        sides: Sides,
        sender_of: SenderLookup,
        table: BatchedTable,
        sent_as: StepRequestOptions,
        deadline_ns: int,
        reroutes: "RerouteCheck | None" = None,
        part_ends: Sequence[int] = (),
        *,
        is_tentative: bool = False,
        expects_replays: bool = False,
    ) -> None:
        """Create a driver for transfers of shape (n, 16) without sending anything.

        `sides`, shape (n, 2), holds each transfer's participant and coordinator. `deadline_ns` is the abort deadline in
        UTC (see the package docstring). `reroutes` checks whether a missing original transfer is explained by a recent
        account split. If the transfers come from several calls, `part_ends` holds the index after each call's last
        transfer. With `is_tentative`, plain posts are sent only in runs, which never refuse them. Otherwise
        `expects_replays` makes them use ordinary steps from the start, because a run skips every known id.
        """
        self._reroutes, self._part_ends = reroutes, part_ends
        count = len(transfers)
        self.transfers, self._sides, self._sender_of = transfers, sides, sender_of
        self._table, self._sent_as = table, sent_as
        self._plain_posts = PlainPosts(transfers, sides, deadline_ns)
        self._may_defer = self._plain_posts.phases != Phase.ORDINARY.value if is_tentative else None
        if expects_replays and not is_tentative:
            self._plain_posts.phases[:] = Phase.ORDINARY
        self._digests, self._has_digest = np.empty((count, DIGEST_BYTES), np.uint8), np.zeros(count, np.bool_)
        self._deadline_ns = deadline_ns
        self._states = np.zeros((2, count), np.uint8)
        self._reasons = np.zeros((2, count), np.uint16)
        self._amounts_as_requested = True
        """Whether every amount that the groups have prepared or decided so far equals the amount that the caller
        requested.
        """
        self._is_active, self._has_abandoned_rows = np.ones(count, np.bool_), False
        self.replayed = np.zeros(count, np.bool_)
        """For each transfer, whether the first group to report a state had logged it before, which marks a retry."""
        self._newly_logged = np.zeros(count, np.bool_)
        """For each transfer, whether the first group to report a state logged it because of this driver's request."""
        self.positions = self._plain_posts.decided_positions
        self.timestamps = self._plain_posts.decided_ns
        """For each transfer, the time of the coordinator's decision, in nanoseconds."""
        self._prepared_ns = self._plain_posts.prepared_ns
        """For each transfer, the time at which the participant prepared it, in nanoseconds."""
        self._progress_s = np.zeros(count)
        """For each transfer, the time at which its request last made progress, on the event loop's clock."""
        self.is_general = np.zeros(count, np.bool_)
        """For each transfer, whether `general_driver` must take it over.

        That is the case if a group reported another transaction or an underfunded bucket of a split account.
        """
        self._misses_original = np.zeros(count, np.bool_)
        """For each transfer, whether the participant reported its original transfer missing and `_reroute` must check
        why.
        """
        self.is_stale = np.zeros(count, np.bool_)
        """For each transfer, whether it was routed by an outdated placement or an outdated map of split accounts."""
        self.is_deferred = np.zeros(count, np.bool_)
        """For each transfer, whether a run did not accept it and the driver, being tentative, has stopped there."""
        self.faults: dict[int, Fault] = {}
        self.log_indexes: dict[int, int] = {}
        self._earlier_responses = list[Callable[[], StepReplies]]()

    # Only ordinary steps use these arrays, so most drivers never build them.

    @cached_property
    def _families(self) -> npt.NDArray[np.uint8]:
        return batched_families(self.transfers)

    @cached_property
    def _amounts(self) -> Words:
        return np.repeat(self.transfers[None, :, 6:8], 2, axis=0)

    @cached_property
    def _given_back(self) -> Words:
        return np.zeros((2, len(self.transfers), 2), np.uint64)

    async def drive_to_decision(self, deadline_s: float, on_settled: Callable[[RowIndexes], None]) -> None:
        """Send two-phase commit steps until every transfer has an outcome or a fault, or must be posted another way.

        `deadline_s` is on the event loop's clock. After each round, `on_settled` is called with the indexes of the
        transfers that have just reached that point. It receives every index exactly once.
        """
        loop, ready_rows, round_number = asyncio.get_running_loop(), np.arange(len(self.transfers)), 0
        self._progress_s[:] = loop.time()
        in_flight: dict[asyncio.Task[None], _InFlight] = {}
        try:
            while True:
                settled_rows, round_tasks = self._plan_round(ready_rows, deadline_s)
                if len(settled_rows):
                    on_settled(settled_rows)
                round_number += 1
                if len(round_tasks) == 1 and not in_flight:  # A single request needs no task.
                    await round_tasks[0][2]()
                    ready_rows = np.sort(round_tasks[0][0], kind="stable")
                    continue
                for rows, group, work in round_tasks:
                    in_flight[asyncio.create_task(work())] = _InFlight(rows, group, round_number, loop.time())
                if not in_flight:
                    return
                ready_rows = await _collect_round(in_flight, len(self.transfers))
        finally:
            for task in in_flight:
                task.cancel()

    def replay(self, responses: Sequence[Callable[[], StepReplies]]) -> None:
        """Take over one transfer's ordinary steps. Each function gives the result of a step that was already sent."""
        self._earlier_responses, self._plain_posts.phases[:] = list(responses), Phase.ORDINARY

    def abandon(self, rows: RowIndexes) -> None:
        """Stop driving those transfers in `rows` that have no outcome yet.

        Recovery workers finish any that a group has logged. Transfers with an outcome stay active, because their COMMIT
        steps may still be waiting in the background.
        """
        self._is_active[rows[self._waiting_mask(rows)]] = False
        self._has_abandoned_rows = True

    def schedule_final_steps(self, rows: RowIndexes, background: BackgroundCommits) -> None:
        """Schedule the two-phase commit steps that these decided transfers still need, separately per participant."""
        for request in self._plain_posts.divide(rows):
            if request.phase is Phase.SETTLE:
                background.schedule(len(request.rows), partial(self._settle, request), 0)
            else:
                self._schedule_ordinary_steps(request.rows, background)

    async def _settle(self, request: PhaseRequest, deadline_s: float) -> None:
        """Have a participant commit plain posts that their coordinators have posted. Raises `CallFailed`."""
        settlements = self._plain_posts.build_request(Phase.SETTLE, request.rows)
        sent_as = self._sent_as._replace(placement_epoch=ANY_PLACEMENT)
        await self._sender_of(request.group).send_runs(settlements, sent_as, deadline_s)

    def _schedule_ordinary_steps(self, rows: RowIndexes, background: BackgroundCommits) -> None:
        rows = rows[self._next_steps(rows) != _NONE]
        for group_rows in split_by_key(rows, self._sides[:, PARTICIPANT][rows]):
            opens_reservations = (self._families[group_rows] == RESERVE_FAMILY).any()
            interval_s = RESERVATION_INTERVAL_S if opens_reservations else COMMIT_INTERVAL_S
            background.schedule(len(group_rows), partial(self.finish, group_rows), interval_s)

    async def finish(self, rows: RowIndexes, deadline_s: float) -> None:
        """Send the two-phase commit steps that remain after the callers' responses.

        Recovery workers finish any step that fails.
        """
        while len(rows := rows[self._next_steps(rows) != _NONE]):
            states_before = self._states[:, rows]
            await self.run_round(rows, deadline_s)
            if (self._states[:, rows] == states_before).all():
                return

    async def run_round(self, rows: RowIndexes, deadline_s: float) -> None:
        """Send the next two-phase commit step of each transfer at the indexes `rows`, and wait for all responses."""
        sends = [self._send(request, deadline_s) for request in self._plan_requests(rows)]
        await (sends[0] if len(sends) == 1 else asyncio.gather(*sends))

    def is_begun(self, row: int) -> bool:
        """Return whether this driver was the first to have the transfer logged, so that its result is not a replay."""
        return bool(self._newly_logged[row])

    def begun_mask(self, rows: RowIndexes) -> npt.NDArray[np.bool_]:
        """Return `is_begun` for each transfer at the indexes `rows`."""
        return self._newly_logged[rows]

    def is_on_record(self, row: int) -> bool:
        """Return whether the participant or the coordinator has reported a logged state for the transfer."""
        return bool(self._states[:, row].any())

    def results(self, rows: RowIndexes) -> Results:
        """Return the results of the transfers at the indexes `rows`.

        A result is meaningless if the transfer has a fault or goes to another posting path.
        """
        results = np.empty(len(rows), RESULT_DTYPE)
        results["position"], results["timestamp"] = self.positions[rows], self.timestamps[rows]
        took_effect = _TOOK_EFFECT.take(self._states[COORDINATOR].take(rows))
        results["outcome"] = np.where(took_effect, _POSTED, self._reasons[COORDINATOR][rows])
        results["flags"], results["group"] = self.replayed[rows] * _REPLAYED, self._sides[:, COORDINATOR][rows]
        return results

    # ---- Sending steps ----

    def _table_index(self, rows: RowIndexes) -> npt.NDArray[np.uint16]:
        """Return each transfer's index into the flattened next-step tables, which is faster to use than three
        indexes.
        """
        index: npt.NDArray[np.uint16] = self._families[rows].astype(np.uint16)
        for states in self._states:
            index *= _STATE_COUNT
            index += states[rows]
        return index

    def _waiting_mask(self, rows: RowIndexes) -> npt.NDArray[np.bool_]:
        is_waiting: npt.NDArray[np.bool_] = self._is_active[rows] & ~self._table.can_respond.take(
            self._table_index(rows)
        )
        return is_waiting

    def _next_steps(self, rows: RowIndexes) -> npt.NDArray[np.uint8]:
        return np.where(self._is_active[rows], self._table.step.take(self._table_index(rows)), _NONE)

    def _unrecorded_mask(self, rows: RowIndexes) -> npt.NDArray[np.bool_]:
        is_unrecorded: npt.NDArray[np.bool_] = (self._states[PARTICIPANT][rows] | self._states[COORDINATOR][rows]) == 0
        return is_unrecorded

    def _plan_round(self, rows: RowIndexes, deadline_s: float) -> tuple[RowIndexes, list[_RoundTask]]:
        """Return those of the ascending `rows` that are settled, and the next concurrent tasks for the others."""
        requests, phases = self._divide_by_phase(rows), self._plain_posts.phases
        tasks: list[_RoundTask] = [
            (request.rows, request.group, partial(self._advance_run, request, deadline_s))
            for request in requests
            if request.phase in (Phase.RESERVE, Phase.DECIDE)
        ]
        if len(tasks) == len(requests):
            return rows[:0], tasks
        is_settled = phases.take(rows) == Phase.SETTLE.value
        if requests[0].phase is Phase.ORDINARY:
            ordinary_rows = requests[0].rows
            if self._may_defer is not None:
                deferred_rows = ordinary_rows[self._may_defer[ordinary_rows] & self._is_active[ordinary_rows]]
                self.is_deferred[deferred_rows], self._is_active[deferred_rows] = True, False
            is_waiting = self._waiting_mask(ordinary_rows) | self._misses_original[ordinary_rows]
            is_settled[rows.searchsorted(ordinary_rows[~is_waiting])] = True
            tasks += self._plan_ordinary_round(ordinary_rows[is_waiting], deadline_s)
        return rows[is_settled], tasks

    def _divide_by_phase(self, rows: RowIndexes) -> list[PhaseRequest]:
        """Divide transfers by phase and group, after taking out of runs all that must not be sent that way."""
        phases = self._plain_posts.phases
        if self._has_abandoned_rows:
            phases[rows[~self._is_active[rows] & (phases[rows] != Phase.SETTLE.value)]] = Phase.ORDINARY
        requests = list(self._plain_posts.divide(rows))
        unsupported_requests = [
            request
            for request in requests
            if request.phase in (Phase.RESERVE, Phase.DECIDE) and not self._sender_of(request.group).accepts_runs
        ]
        for request in unsupported_requests:
            phases[request.rows] = Phase.ORDINARY
        return list(self._plain_posts.divide(rows)) if unsupported_requests else requests

    async def _advance_run(self, request: PhaseRequest, deadline_s: float) -> None:
        """Send RESERVE or DECIDE runs to a group. Transfers that it does not accept continue with ordinary steps."""
        phase, group, rows = request
        is_reserving = phase is Phase.RESERVE
        sent_as = self._sent_as if is_reserving else self._sent_as._replace(placement_epoch=ANY_PLACEMENT)
        try:
            runs = self._plain_posts.build_request(phase, rows)
            replies = await self._sender_of(group).send_runs(runs, sent_as, deadline_s)
        except CallFailed as error:
            self._plain_posts.phases[rows] = Phase.ORDINARY
            # Ordinary steps are sent separately for each call if the fault may be due to one of them.
            if not means_runs_unsupported(error.fault) and not may_be_caller_specific(error.fault):
                self._fail_rows(rows, error.fault)
            return
        accepted_rows = self._plain_posts.record(phase, rows, replies.results)
        self.log_indexes[group] = max(replies.log_index, self.log_indexes.get(group, 0))
        if is_reserving:
            self._states[PARTICIPANT][accepted_rows], self._newly_logged[accepted_rows] = State.RESERVED.value, True
        else:
            self._states[COORDINATOR][accepted_rows] = State.POSTED.value

    def _plan_ordinary_round(self, rows: RowIndexes, deadline_s: float) -> list[_RoundTask]:
        misses_original = self._misses_original[rows]
        return [
            (pair_rows, None, partial(self._reroute, pair_rows))
            for pair_rows in split_by_group_pair(rows[misses_original], self._sides)
        ] + [
            (request.rows, request.group, partial(self._advance, request, deadline_s))
            for request in self._plan_requests(rows[~misses_original])
        ]

    def _plan_requests(self, rows: RowIndexes) -> list[_Request]:
        """Divide transfers into one request per destination group and kind of request (`_Action`).

        Starting a transaction at a participant, continuing it there and calling the coordinator are separate kinds. The
        transfers of one pair of groups stay together and in order, because the log stores such a sequence compactly.
        """
        if not len(rows):
            return []
        steps = self._next_steps(rows)
        to_coordinator = _GOES_TO_COORDINATOR.take(steps)
        actions = np.where(self._unrecorded_mask(rows), _Action.BEGIN.value, _Action.CONTINUE.value)
        actions[to_coordinator], actions[steps == _NONE] = _Action.DECIDE.value, _Action.WAIT.value
        participants, coordinators = self._sides.take(rows, axis=0).T
        targets = actions << _GROUP_BITS | np.where(to_coordinator, coordinators, participants)
        by_other_group = np.argsort(np.where(to_coordinator, participants, coordinators), kind="stable")
        requests = []
        for indexes in split_by_key(by_other_group, targets[by_other_group]):
            action, group = divmod(int(targets[indexes[0]]), 1 << _GROUP_BITS)
            requests.append(_Request(_Action(action), group, rows[indexes]))
        return requests

    async def _advance(self, request: _Request, deadline_s: float) -> None:
        """Send one request to a group, and pause if it changed no transfer's state.

        If no time remains, the request's undecided transfers get an "outcome unknown" fault.
        """
        loop, rows = asyncio.get_running_loop(), request.rows
        states_before, sent_s = self._states.take(rows, axis=1), loop.time()
        await self._send(request, deadline_s)
        if (self._states.take(rows, axis=1) != states_before).any() or not self._is_active[rows].all():
            self._progress_s[rows] = loop.time()
            has_time = loop.time() + STUCK_PAUSE_S < deadline_s
        else:
            has_time = await wait_before_retry(float(self._progress_s[rows].max()), sent_s, deadline_s)
        if not has_time:
            self._give_up(rows[self._waiting_mask(rows) & ~self._misses_original[rows]])

    async def _send(self, request: _Request, deadline_s: float) -> None:
        action, group, rows = request
        if action is _Action.WAIT:
            return
        role = COORDINATOR if action is _Action.DECIDE else PARTICIPANT
        record = self._build_record(role, rows, self._table.step.take(self._table_index(rows)))
        try:
            if self._earlier_responses:
                replies = self._earlier_responses.pop(0)()
            elif action is _Action.BEGIN:
                replies = await self._sender_of(group).send_once(record, self._sent_as, deadline_s)
            else:
                replies = await self._sender_of(group).send_with_retries(
                    record, self._sent_as._replace(placement_epoch=ANY_PLACEMENT), deadline_s
                )
        except CallFailed as error:
            rows_by_call = split_by_key(rows, np.searchsorted(self._part_ends, rows, side="right"))
            if len(rows_by_call) > 1 and may_be_caller_specific(error.fault):
                await asyncio.gather(
                    *(self._send(request._replace(rows=call_rows), deadline_s) for call_rows in rows_by_call)
                )
            else:
                self._fail_rows(rows, error.fault)
        else:
            self._record_responses(role, group, rows, replies)

    async def _reroute(self, rows: RowIndexes) -> None:
        """Mark transfers for rerouting if a recent account split explains why the participant misses their originals.

        After a split, the original transfer may have run entirely in the coordinator. The participant's refusal would
        then be wrong and must not be forwarded. Only a participant of an earlier release logs that refusal. A newer one
        logs nothing and reports ACCOUNT_IS_SPLIT, which leads here too.
        """
        self._misses_original[rows] = False
        if self._reroutes is None:
            return
        try:
            moved_rows = rows[await self._reroutes(self.transfers[rows])]
        except CallFailed as error:
            self._fail_rows(rows, error.fault)
            return
        self.is_stale[moved_rows], self._is_active[moved_rows] = True, False

    def _build_record(self, role: int, rows: RowIndexes, steps: npt.NDArray[np.uint8]) -> StepRecord:
        """Build the two-phase commit steps for one group, with the amounts and refusal reasons from the other group."""
        source, transfers = PARTICIPANT if role == COORDINATOR else COORDINATOR, self.transfers.take(rows, axis=0)
        amounts = returned_amounts = None
        if not self._amounts_as_requested:
            carries_amounts = _CARRIES_AMOUNTS[steps][:, None]
            amounts = np.where(carries_amounts, self._amounts[source, rows], transfers[:, 6:8])
            returned_amounts = np.where(carries_amounts, self._given_back[source, rows], np.uint64(0))
        if len(new_rows := rows[~self._has_digest[rows]]):
            self._digests[new_rows] = batched_digests(self.transfers[new_rows], self._sides[new_rows])
            self._has_digest[new_rows] = True
        return build_batched_steps(
            transfers,
            self._sides.take(rows, axis=0),
            self._digests.take(rows, axis=0),
            steps,
            time_ns=self._step_times(rows, steps),
            reasons=self._abort_reasons(source, rows, steps),
            amounts=amounts,
            given_back=returned_amounts,
        )

    def _abort_reasons(
        self, source: int, rows: RowIndexes, steps: npt.NDArray[np.uint8]
    ) -> int | npt.NDArray[np.uint16]:
        aborts = steps == _ABORT
        if not aborts.any():
            return 0
        is_released = self._states[source, rows] == State.RELEASED  # That state keeps no reason.
        reasons = np.where(is_released, np.uint16(Outcome.CHAIN_ABORTED), self._reasons[source, rows])
        return np.where(aborts, reasons, _NO_REASON)

    def _step_times(self, rows: RowIndexes, steps: npt.NDArray[np.uint8]) -> int | npt.NDArray[np.uint64]:
        """Return the time that each two-phase commit step carries: the abort deadline, prepare time or decision time.

        The times match `step_time_ns`, except that the DECIDE steps of transfers with the same participant all carry
        the latest of their prepare times.
        """
        reserves = steps == _RESERVE
        if reserves.all():
            return self._deadline_ns
        prepared_ns = self._prepared_ns[rows]
        times = np.where(
            _CARRIES_DECISION_TIME.take(steps), np.maximum(self.timestamps[rows], prepared_ns), np.uint64(0)
        )
        if len(decides := np.flatnonzero(steps == _DECIDE)):
            participants = self._sides[:, PARTICIPANT][rows[decides]]
            latest_ns = np.zeros(int(participants.max()) + 1, np.uint64)
            np.maximum.at(latest_ns, participants, prepared_ns[decides])
            times[decides] = latest_ns[participants]
        times[reserves] = self._deadline_ns
        return times

    # ---- Handling responses ----

    def _record_responses(self, role: int, group: int, rows: RowIndexes, replies: StepReplies) -> None:
        responses = replies.answers.entries
        states, flags = responses["state"], responses["flags"]
        if replies.log_index:
            self.log_indexes[group] = max(replies.log_index, self.log_indexes.get(group, 0))
        is_first_state, has_flags = self._unrecorded_mask(rows) & (states != _NO_STATE), bool(flags.any())
        if has_flags:
            on_record = (flags & ON_RECORD) != 0
            self.replayed[rows] |= is_first_state & on_record & ((flags & OTHER_TRANSACTION) == 0)
            self._newly_logged[rows] |= is_first_state & ~on_record
        else:
            self._newly_logged[rows] |= is_first_state
        self._states[role][rows] = states
        self._reasons[role][rows] = responses["reason"]
        if len(replies.answers.amounts) or not self._amounts_as_requested:
            reported_amounts = batched_amounts(replies.answers, self.transfers[rows, 6:8])
            self._amounts[role, rows], self._given_back[role, rows] = reported_amounts
            self._amounts_as_requested = False
        if role == COORDINATOR:
            self.positions[rows], self.timestamps[rows] = responses["position"], responses["timestamp"]
            if not self._amounts_as_requested:
                self._families[rows[self._given_back[COORDINATOR, rows].any(axis=1)]] = RETURNS_FUNDS_FAMILY
        else:
            self._prepared_ns[rows] = responses["timestamp"]
            self._misses_original[rows] = (states == _REFUSED) & (responses["reason"] == _ORIGINAL_MISSING)
            if has_flags:
                self._misses_original[rows] |= responses["reason"] == Outcome.ACCOUNT_IS_SPLIT
        if has_flags:
            handed_over_rows = rows[(flags & (OTHER_TRANSACTION | SHORT)) != 0]
            self.is_general[handed_over_rows], self._is_active[handed_over_rows] = True, False

    def _fail_rows(self, rows: RowIndexes, fault: Fault) -> None:
        """Stop driving the transfers at the indexes `rows` after a failed request.

        A transfer that a group has already logged is reported as "outcome unknown".
        """
        message = f"{fault.message} (the transfer is in progress; retry with the same id)"
        in_progress_fault = outcome_unknown(message)._replace(group=fault.group)
        for row in rows[~self._table.can_respond.take(self._table_index(rows))].tolist():
            is_on_record = self.is_on_record(row)
            if not is_on_record and fault.reason == Reason.PLACEMENT_STALE:
                self.is_stale[row] = True
            elif is_on_record and fault.logged is Logged.NO:
                self.faults[row] = in_progress_fault
            else:
                self.faults[row] = fault
        self._is_active[rows] = False

    def _give_up(self, rows: RowIndexes) -> None:
        """Give each of these transfers an "outcome unknown" fault that names the group for which it is waiting."""
        for row, step in zip(rows.tolist(), self._next_steps(rows).tolist(), strict=True):
            sides = self._sides[row].tolist()
            awaited_groups = (
                sides if step == _NONE else [sides[COORDINATOR if _GOES_TO_COORDINATOR[step] else PARTICIPANT]]
            )
            groups = " and ".join(map(str, awaited_groups))
            message = f"group {groups} gave this transfer no outcome within the deadline; retry with the same id"
            self.faults[row] = outcome_unknown(message)
        self._is_active[rows] = False


async def _collect_round(in_flight: "dict[asyncio.Task[None], _InFlight]", row_count: int) -> RowIndexes:
    """Wait for one request to finish, and briefly for the others that were sent with it.

    Removes the finished requests from `in_flight` and returns the ascending indexes of their transfers.
    """
    await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
    first_request = next(request for task, request in in_flight.items() if task.done())
    pending_requests = {task: request for task, request in in_flight.items() if not task.done()}
    # A group that still owes the response to an earlier round is slow, and is not waited for again.
    slow_groups = {
        request.group for request in pending_requests.values() if request.round_number < first_request.round_number
    }
    if other_tasks := [
        task
        for task, request in pending_requests.items()
        if request.round_number == first_request.round_number and request.group not in slow_groups
    ]:
        took_s = asyncio.get_running_loop().time() - first_request.sent_s
        await asyncio.wait(other_tasks, timeout=min(max(took_s, ROUND_WAIT_S_MIN), ROUND_WAIT_S_MAX))
    is_finished = np.zeros(row_count, np.bool_)
    for task in [task for task in in_flight if task.done()]:
        task.result()
        is_finished[in_flight.pop(task).rows] = True
    return np.flatnonzero(is_finished)
