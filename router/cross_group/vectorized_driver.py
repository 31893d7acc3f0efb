"""The vectorized posting path, which drives many single transfers between any groups as arrays.

The driver works in rounds. A round sends each group one request with the next step of all its rows, so the number of
requests grows with the number of groups and not with the number of pairs. No Python object is created per transfer.
The next step and the moment to respond come from the table in `engine.core.cross_group.batched_transactions`. A row
that meets another transaction or an underfunded bucket is handed to `general_driver`.

A round waits only briefly for a slow group. The other rows then continue, and the slow group's rows follow after it
responds. A row is in at most one request at a time, so each row sees the same sequence of steps as it would alone.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from enum import IntEnum
from functools import partial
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
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import Sides, StepRecord, build_batched_steps
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, SHORT, batched_amounts
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import Words
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, outcome_unknown
from engine.rpc.responses import Results
from engine.rpc.steps import ANY_PLACEMENT, StepReplies, StepRequestOptions
from router.cross_group.classify import RowIndexes, split_by_group_pair, split_by_key
from router.cross_group.general_driver import SenderLookup
from router.cross_group.network import COMMIT_INTERVAL_S, RESERVATION_INTERVAL_S, BackgroundCommits
from router.cross_group.step_sender import STUCK_PAUSE_S, may_be_caller_specific, wait_before_retry

ROUND_WAIT_S_MIN: Final = 0.01
ROUND_WAIT_S_MAX: Final = 0.05
"""After a round's first response, the other groups get as long again as that response took, within these limits."""
PARTICIPANT: Final = 0
COORDINATOR: Final = 1
RESERVE_FAMILY: Final = 1
"""The table family of RESERVE transfers (see `batched_families`)."""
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
"""Indexed by `Step`: whether the step carries the amounts that the other group prepared or decided."""
_CARRIES_DECISION_TIME: Final = np.zeros(len(Step), np.bool_)
_CARRIES_DECISION_TIME[[Step.COMMIT, Step.HOLD]] = True
"""Indexed by `Step`: whether the step carries the time of the decision."""
_TOOK_EFFECT: Final = np.zeros(len(State), np.bool_)
_TOOK_EFFECT[[State.POSTED, State.HELD]] = True


class _Action(IntEnum):
    """The next action for a row. Rows share a request only if they have the same action and the same group."""

    BEGIN = 0
    """Send a step to the participant for a row that no group has on record. It checks the placement epoch."""
    CONTINUE = 1
    """Send a step to the participant for a row that is on record."""
    DECIDE = 2
    """Send a step to the coordinator."""
    WAIT = 3
    """Send nothing, because the table has no step for the row's states."""


class _Request(NamedTuple):
    """The rows for one request to one group, sorted by each row's other group."""

    action: _Action
    group: int
    rows: RowIndexes


class _InFlight(NamedTuple):
    """The rows of a request in flight, with the number and the start time of its round."""

    rows: RowIndexes
    group: int | None
    """The group that must respond, or None for a lookup of the split map."""
    round_number: int
    sent_s: float


RerouteCheck = Callable[[Words], Awaitable[npt.NDArray[np.bool_]]]
"""A function that returns a mask of the rows, shape (n, 16), that the newest split map routes differently.

It raises `CallFailed`.
"""


class VectorizedDriver:
    """Drives n single transfers, each between its own participant and its own coordinator.

    All arrays are indexed by row. A row is *settled* after it has an outcome or a fault, or is marked in `is_general`
    or `is_stale`.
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
    ) -> None:
        """Create a driver for rows of shape (n, 16) without sending anything.

        `sides`, shape (n, 2), holds each row's participant and coordinator. After the UTC time `deadline_ns`, recovery
        workers may abort a transaction of three or more groups. `reroutes` checks whether a missing original is
        explained by a recent account split. If the rows come from several calls, `part_ends` holds the index after each
        call's last row.
        """
        self._reroutes, self._part_ends = reroutes, part_ends
        count = len(transfers)
        self.transfers, self._sides, self._sender_of = transfers, sides, sender_of
        self._table, self._sent_as = table, sent_as
        self._digests = batched_digests(transfers, self._sides)
        self._families = batched_families(transfers)
        self._deadline_ns = deadline_ns
        self._states = np.zeros((2, count), np.uint8)
        self._reasons = np.zeros((2, count), np.uint16)
        self._amounts = np.repeat(transfers[None, :, 6:8], 2, axis=0)
        self._given_back = np.zeros((2, count, 2), np.uint64)
        self._amounts_as_requested = True
        """Whether every amount reported so far equals the requested amount."""
        self._is_active = np.ones(count, np.bool_)
        self.replayed = np.zeros(count, np.bool_)
        """For each row, whether the first reported state was already on record for the same transfer, which marks a
        retry.
        """
        self._newly_logged = np.zeros(count, np.bool_)
        """For each row, whether the first reported state was newly logged."""
        self.positions = np.zeros(count, np.uint64)
        self.timestamps = np.zeros(count, np.uint64)
        """The time of each row's decision."""
        self._prepared_ns = np.zeros(count, np.uint64)
        """The time at which the participant prepared each row."""
        self._progress_s = np.zeros(count)
        """The time at which each row's request last made progress, on the event loop's clock."""
        self.is_general = np.zeros(count, np.bool_)
        """For each row, whether it needs the general path, because it met another transaction or an underfunded
        bucket.
        """
        self._misses_original = np.zeros(count, np.bool_)
        """For each row, whether the participant reported a missing original that `_reroute` has yet to check."""
        self.is_stale = np.zeros(count, np.bool_)
        """For each row, whether it was routed by an outdated placement or split map."""
        self.faults: dict[int, Fault] = {}
        self.log_indexes: dict[int, int] = {}

    async def drive_to_decision(self, deadline_s: float, on_settled: Callable[[RowIndexes], None]) -> None:
        """Send steps until every row is settled. `deadline_s` is on the event loop's clock.

        `on_settled` is called with the newly settled rows after each round, and receives every row exactly once.
        """
        loop, ready, round_number = asyncio.get_running_loop(), np.arange(len(self.transfers)), 0
        self._progress_s[:] = loop.time()
        in_flight: dict[asyncio.Task[None], _InFlight] = {}
        try:
            while True:
                is_waiting = self._waiting_mask(ready) | self._misses_original[ready]
                if not is_waiting.all():
                    on_settled(ready[~is_waiting])
                ready, round_number = ready[is_waiting], round_number + 1
                planned = self._plan_round(ready, deadline_s)
                if len(planned) == 1 and not in_flight:  # A single request needs no task.
                    await planned[0][2]()
                    continue
                for rows, group, work in planned:
                    in_flight[asyncio.create_task(work())] = _InFlight(rows, group, round_number, loop.time())
                if not in_flight:
                    return
                ready = await _collect_round(in_flight)
        finally:
            for task in in_flight:
                task.cancel()

    def abandon(self, rows: RowIndexes) -> None:
        """Stop driving those of `rows` that have no outcome yet. Recovery workers finish any that a group has logged.

        Rows with an outcome stay active, because their COMMIT steps may still be waiting in the background.
        """
        self._is_active[rows[self._waiting_mask(rows)]] = False

    def schedule_final_steps(self, rows: RowIndexes, background: BackgroundCommits) -> None:
        """Schedule the steps that remain for the settled `rows`, separately per participant."""
        rows = rows[self._next_steps(rows) != _NONE]
        for group_rows in split_by_key(rows, self._sides[:, PARTICIPANT][rows]):
            opens_reservations = (self._families[group_rows] == RESERVE_FAMILY).any()
            interval_s = RESERVATION_INTERVAL_S if opens_reservations else COMMIT_INTERVAL_S
            background.schedule(len(group_rows), partial(self.finish, group_rows), interval_s)

    async def finish(self, rows: RowIndexes, deadline_s: float) -> None:
        """Send the steps that remain after the callers' responses. Recovery workers finish any step that fails."""
        while len(rows := rows[self._next_steps(rows) != _NONE]):
            before = self._states[:, rows]
            await self.run_round(rows, deadline_s)
            if (self._states[:, rows] == before).all():
                return

    async def run_round(self, rows: RowIndexes, deadline_s: float) -> None:
        """Send the next step of each of `rows`, and wait for all responses."""
        sends = [self._send(request, deadline_s) for request in self._plan_requests(rows)]
        await (sends[0] if len(sends) == 1 else asyncio.gather(*sends))

    def is_begun(self, row: int) -> bool:
        """Return whether this driver was the first to put the row on record, so that a later attempt is not a
        replay.
        """
        return bool(self._newly_logged[row])

    def is_on_record(self, row: int) -> bool:
        """Return whether either group has reported a state for the row."""
        return bool(self._states[:, row].any())

    def results(self, rows: RowIndexes) -> Results:
        """Return the results of `rows`. A result is meaningless if the row has a fault or goes to another path."""
        results = np.empty(len(rows), RESULT_DTYPE)
        results["position"], results["timestamp"] = self.positions[rows], self.timestamps[rows]
        took_effect = _TOOK_EFFECT[self._states[COORDINATOR][rows]]
        results["outcome"] = np.where(took_effect, _POSTED, self._reasons[COORDINATOR][rows])
        results["flags"], results["group"] = self.replayed[rows] * _REPLAYED, self._sides[:, COORDINATOR][rows]
        return results

    # ---- Sending steps ----

    def _table_index(self, rows: RowIndexes) -> npt.NDArray[np.uint16]:
        """Return each row's index into the flattened tables, which is faster to look up than three indexes."""
        index: npt.NDArray[np.uint16] = self._families[rows].astype(np.uint16)
        for states in self._states:
            index *= _STATE_COUNT
            index += states[rows]
        return index

    def _waiting_mask(self, rows: RowIndexes) -> npt.NDArray[np.bool_]:
        waiting: npt.NDArray[np.bool_] = self._is_active[rows] & ~self._table.can_respond.take(self._table_index(rows))
        return waiting

    def _next_steps(self, rows: RowIndexes) -> npt.NDArray[np.uint8]:
        return np.where(self._is_active[rows], self._table.step.take(self._table_index(rows)), _NONE)

    def _unrecorded_mask(self, rows: RowIndexes) -> npt.NDArray[np.bool_]:
        unrecorded: npt.NDArray[np.bool_] = (self._states[PARTICIPANT][rows] | self._states[COORDINATOR][rows]) == 0
        return unrecorded

    def _plan_round(
        self, rows: RowIndexes, deadline_s: float
    ) -> Sequence[tuple[RowIndexes, int | None, Callable[[], Coroutine[Any, Any, None]]]]:
        """Divide `rows` into the tasks of one round, and return each task's rows, group and function."""
        misses_original = self._misses_original[rows]
        return [
            (pair_rows, None, partial(self._reroute, pair_rows))
            for pair_rows in split_by_group_pair(rows[misses_original], self._sides)
        ] + [
            (request.rows, request.group, partial(self._advance, request, deadline_s))
            for request in self._plan_requests(rows[~misses_original])
        ]

    def _plan_requests(self, rows: RowIndexes) -> list[_Request]:
        """Divide `rows` into one request per group and action.

        The rows of one pair of groups stay together and in order, because the log stores such a sequence compactly.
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
        """Send one request, pause if it made no progress, and give up its waiting rows if no time remains."""
        loop, rows = asyncio.get_running_loop(), request.rows
        before, sent_s = self._states.take(rows, axis=1), loop.time()
        await self._send(request, deadline_s)
        if (self._states.take(rows, axis=1) != before).any() or not self._is_active[rows].all():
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
            if action is _Action.BEGIN:
                replies = await self._sender_of(group).send_once(record, self._sent_as, deadline_s)
            else:
                replies = await self._sender_of(group).send_with_retries(
                    record, self._sent_as._replace(placement_epoch=ANY_PLACEMENT), deadline_s
                )
        except CallFailed as failed:
            parts = split_by_key(rows, np.searchsorted(self._part_ends, rows, side="right"))
            if len(parts) > 1 and may_be_caller_specific(failed.fault):
                await asyncio.gather(*(self._send(request._replace(rows=part), deadline_s) for part in parts))
            else:
                self._fail_rows(rows, failed.fault)
        else:
            self._record_responses(role, group, rows, replies)

    async def _reroute(self, rows: RowIndexes) -> None:
        """Mark rows as stale if a recent account split explains why the participant does not know their original.

        After a split, the original may have run entirely in the coordinator. The participant's refusal would then be
        wrong and must not be forwarded.
        """
        self._misses_original[rows] = False
        if self._reroutes is None:
            return
        try:
            moved = rows[await self._reroutes(self.transfers[rows])]
        except CallFailed as failed:
            self._fail_rows(rows, failed.fault)
            return
        self.is_stale[moved], self._is_active[moved] = True, False

    def _build_record(self, role: int, rows: RowIndexes, steps: npt.NDArray[np.uint8]) -> StepRecord:
        """Build the steps for one group, carrying the amounts and reasons that the other group reported."""
        source, transfers = PARTICIPANT if role == COORDINATOR else COORDINATOR, self.transfers.take(rows, axis=0)
        amounts = returned = None
        if not self._amounts_as_requested:
            carries = _CARRIES_AMOUNTS[steps][:, None]
            amounts = np.where(carries, self._amounts[source, rows], transfers[:, 6:8])
            returned = np.where(carries, self._given_back[source, rows], np.uint64(0))
        return build_batched_steps(
            transfers,
            self._sides.take(rows, axis=0),
            self._digests.take(rows, axis=0),
            steps,
            time_ns=self._step_times(rows, steps),
            reasons=self._abort_reasons(source, rows, steps),
            amounts=amounts,
            given_back=returned,
        )

    def _abort_reasons(
        self, source: int, rows: RowIndexes, steps: npt.NDArray[np.uint8]
    ) -> int | npt.NDArray[np.uint16]:
        aborts = steps == _ABORT
        return np.where(aborts, self._reasons[source, rows], _NO_REASON) if aborts.any() else 0

    def _step_times(self, rows: RowIndexes, steps: npt.NDArray[np.uint8]) -> int | npt.NDArray[np.uint64]:
        """Return the steps' `time` fields as `step_time_ns` does, except that the DECIDE steps of one participant
        share their latest time.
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
            moved = batched_amounts(replies.answers, self.transfers[rows, 6:8])
            self._amounts[role, rows], self._given_back[role, rows] = moved
            self._amounts_as_requested = False
        if role == COORDINATOR:
            self.positions[rows], self.timestamps[rows] = responses["position"], responses["timestamp"]
            if not self._amounts_as_requested:
                self._families[rows[self._given_back[COORDINATOR, rows].any(axis=1)]] = RETURNS_FUNDS_FAMILY
        else:
            self._prepared_ns[rows] = responses["timestamp"]
            self._misses_original[rows] = (states == _REFUSED) & (responses["reason"] == _ORIGINAL_MISSING)
        if has_flags:
            handed_over = rows[(flags & (OTHER_TRANSACTION | SHORT)) != 0]
            self.is_general[handed_over], self._is_active[handed_over] = True, False

    def _fail_rows(self, rows: RowIndexes, fault: Fault) -> None:
        """Stop driving `rows` after a failed request.

        A row that is already on record is reported as "outcome unknown".
        """
        for row in rows[~self._table.can_respond.take(self._table_index(rows))].tolist():
            is_on_record = self.is_on_record(row)
            if not is_on_record and fault.reason == Reason.PLACEMENT_STALE:
                self.is_stale[row] = True
            elif is_on_record and fault.logged is Logged.NO:
                self.faults[row] = outcome_unknown(
                    f"{fault.message} (the transfer is in progress; retry with the same id)"
                )
            else:
                self.faults[row] = fault
        self._is_active[rows] = False

    def _give_up(self, rows: RowIndexes) -> None:
        """Give each of `rows` an "outcome unknown" fault that names the group for which it is waiting."""
        for row, step in zip(rows.tolist(), self._next_steps(rows).tolist(), strict=True):
            sides = self._sides[row].tolist()
            awaited = sides if step == _NONE else [sides[COORDINATOR if _GOES_TO_COORDINATOR[step] else PARTICIPANT]]
            groups = " and ".join(map(str, awaited))
            message = f"group {groups} gave this transfer no outcome within the deadline; retry with the same id"
            self.faults[row] = outcome_unknown(message)
        self._is_active[rows] = False


async def _collect_round(in_flight: "dict[asyncio.Task[None], _InFlight]") -> RowIndexes:
    """Wait for one request and briefly for the rest of its round. Remove finished requests and return their rows."""
    await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
    first = next(request for task, request in in_flight.items() if task.done())
    pending = {task: request for task, request in in_flight.items() if not task.done()}
    # A group that still owes the response to an earlier round is slow, and is not waited for again.
    slow_groups = {request.group for request in pending.values() if request.round_number < first.round_number}
    if others := [
        task
        for task, request in pending.items()
        if request.round_number == first.round_number and request.group not in slow_groups
    ]:
        took_s = asyncio.get_running_loop().time() - first.sent_s
        await asyncio.wait(others, timeout=min(max(took_s, ROUND_WAIT_S_MIN), ROUND_WAIT_S_MAX))
    finished = [task for task in in_flight if task.done()]
    for task in finished:
        task.result()
    return np.sort(np.concatenate([in_flight.pop(task).rows for task in finished]), kind="stable")
