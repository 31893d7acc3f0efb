"""The vectorized posting path, which drives many single transfers between one pair of groups as arrays.

Each step takes one request per group, and no Python object is created per transfer. The next step and the moment to
respond come from the table in `engine.core.cross_group.batched_transactions`. A row that meets another transaction or
an underfunded bucket is handed to `general_driver`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.batched_transactions import (
    RETURNS_FUNDS_FAMILY,
    BatchedTable,
    batched_digests,
    batched_families,
)
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, build_batched_steps
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, SHORT, batched_amounts
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import Words
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, outcome_unknown
from engine.rpc.steps import ANY_PLACEMENT, StepReplies, StepRequestOptions
from router.cross_group.classify import RowIndexes
from router.cross_group.step_sender import STUCK_PAUSE_S, Sender, wait_before_retry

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
_NO_REASON: Final = np.uint16(0)
_CARRIES_AMOUNTS: Final = np.zeros(len(Step), np.bool_)
_CARRIES_AMOUNTS[[Step.DECIDE, Step.COMMIT, Step.HOLD]] = True
"""Indexed by `Step`: whether the step carries the amounts that the other group prepared or decided."""
_CARRIES_DECISION_TIME: Final = np.zeros(len(Step), np.bool_)
_CARRIES_DECISION_TIME[[Step.COMMIT, Step.HOLD]] = True
"""Indexed by `Step`: whether the step carries the time of the decision."""
_ALL_ROWS: Final = slice(None)
_RowSelection: TypeAlias = RowIndexes | slice
"""A selection of a driver's rows. Selecting all rows with the slice `_ALL_ROWS` avoids copying."""
_TOOK_EFFECT: Final = np.zeros(len(State), np.bool_)
_TOOK_EFFECT[[State.POSTED, State.HELD]] = True


class SenderPair(NamedTuple):
    """The step senders for a participant and a coordinator."""

    participant: Sender
    coordinator: Sender


RerouteCheck = Callable[[Words], Awaitable[npt.NDArray[np.bool_]]]
"""A function that returns a mask of the rows, shape (n, 16), that the newest split map routes differently.

It raises `CallFailed`.
"""


class VectorizedDriver:
    """Drives n single transfers between one participant and one coordinator.

    All arrays are indexed by row. After `drive_to_decision`, each row has an outcome or a fault, or is listed in
    `general_rows` or `stale`.
    """

    def __init__(
        self,
        transfers: Words,
        senders: SenderPair,
        table: BatchedTable,
        sent_as: StepRequestOptions,
        deadline_ns: int,
        reroutes: "RerouteCheck | None" = None,
    ) -> None:
        """Create a driver for rows of shape (n, 16) without sending anything.

        After the UTC time `deadline_ns`, recovery workers may abort a transaction of three or more groups. `reroutes`
        checks whether a missing original is explained by a recent account split.
        """
        self._reroutes = reroutes
        count = len(transfers)
        self.transfers, self._senders, self._table, self._sent_as = transfers, senders, table, sent_as
        self._sides = np.empty((count, 2), np.uint16)
        self._sides[:] = senders.participant.group, senders.coordinator.group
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
        self.general_rows: list[int] = []
        """The rows for the general path, because they met another transaction or an underfunded bucket."""
        self._missing_original_rows: list[int] = []
        self.stale: list[int] = []
        """The rows that were routed by an outdated placement or split map."""
        self.faults: dict[int, Fault] = {}
        self.log_indexes: dict[int, int] = {}

    async def drive_to_decision(self, deadline_s: float) -> None:
        """Send steps until every row can be reported or time runs out. `deadline_s` is on the event loop's clock."""
        loop, waiting = asyncio.get_running_loop(), self._waiting_mask()
        since_s = loop.time()
        while waiting.any():
            before, waited, sent_s = self._states.copy(), waiting, loop.time()
            await self.run_round(deadline_s)
            if self._missing_original_rows:
                await self._reroute()
            waiting = self._waiting_mask()
            if not waiting.any():
                return
            if (self._states != before).any() or (waiting != waited).any():
                since_s = loop.time()
                has_time = since_s + STUCK_PAUSE_S < deadline_s
            else:
                has_time = await wait_before_retry(since_s, sent_s, deadline_s)
            if not has_time:
                self._give_up(waiting)
                return

    async def finish(self, deadline_s: float) -> None:
        """Send the steps that remain after the callers' responses. Recovery workers finish any step that fails."""
        while self._next_steps().any():
            before = self._states.copy()
            await self.run_round(deadline_s)
            if not (self._states != before).any():
                return

    @property
    def opens_reservations(self) -> bool:
        """Whether any row opens a reservation, which its caller may soon commit or release."""
        return bool((self._families == RESERVE_FAMILY).any())

    def is_begun(self, row: int) -> bool:
        """Return whether this driver was the first to put the row on record, so that a later attempt is not a
        replay.
        """
        return bool(self._newly_logged[row])

    def is_on_record(self, row: int) -> bool:
        """Return whether either group has reported a state for the row."""
        return bool(self._states[:, row].any())

    def rows_left(self) -> int:
        """Return the number of rows for which `finish` has a step to send."""
        return int(np.count_nonzero(self._next_steps()))

    def outcomes(self) -> npt.NDArray[np.uint16]:
        """Return each row's outcome.

        The value is meaningless for a row that has a fault or was handed to another path.
        """
        took_effect = _TOOK_EFFECT[self._states[COORDINATOR]]
        outcomes: npt.NDArray[np.uint16] = np.where(took_effect, np.uint16(Outcome.POSTED), self._reasons[COORDINATOR])
        return outcomes

    def flags(self) -> npt.NDArray[np.uint16]:
        """Return each row's `ResultFlag` bits."""
        flags: npt.NDArray[np.uint16] = np.zeros(len(self.transfers), np.uint16)
        flags[self.replayed] = np.uint16(ResultFlag.REPLAYED)
        return flags

    # ---- Sending steps ----

    def _waiting_mask(self) -> npt.NDArray[np.bool_]:
        answered: npt.NDArray[np.bool_] = self._table.can_respond[
            self._families, self._states[PARTICIPANT], self._states[COORDINATOR]
        ]
        return self._is_active & ~answered

    def _next_steps(self) -> npt.NDArray[np.uint8]:
        steps: npt.NDArray[np.uint8] = self._table.step[
            self._families, self._states[PARTICIPANT], self._states[COORDINATOR]
        ]
        return np.where(self._is_active, steps, _NONE)

    async def run_round(self, deadline_s: float) -> None:
        """Send each row's next step and record the responses.

        Rows that no group has on record go in a separate request, because only they are checked against the placement
        epoch.
        """
        steps = self._next_steps()
        to_coordinator, is_new = _GOES_TO_COORDINATOR[steps], self._states.max(axis=0) == _NO_STATE
        if steps.all() and (to_coordinator == to_coordinator[0]).all() and (is_new == is_new[0]).all():
            await self._send(COORDINATOR if to_coordinator[0] else PARTICIPANT, _ALL_ROWS, steps, deadline_s)
            return
        sent = steps != _NONE
        to_participant = sent & ~to_coordinator
        parts = (
            (PARTICIPANT, to_participant & is_new),
            (PARTICIPANT, to_participant & ~is_new),
            (COORDINATOR, sent & to_coordinator),
        )
        chosen = [(role, np.flatnonzero(part)) for role, part in parts]
        await asyncio.gather(*(self._send(role, rows, steps[rows], deadline_s) for role, rows in chosen if len(rows)))

    async def _send(self, role: int, rows: _RowSelection, steps: npt.NDArray[np.uint8], deadline_s: float) -> None:
        sender, is_new = self._senders[role], not self._states[:, rows].any()
        record = self._build_record(role, rows, steps)
        try:
            if is_new:
                replies = await sender.send_once(record, self._sent_as, deadline_s)
            else:
                replies = await sender.send_with_retries(
                    record, self._sent_as._replace(placement_epoch=ANY_PLACEMENT), deadline_s
                )
        except CallFailed as failed:
            self._fail_rows(rows, failed.fault)
        else:
            self._record_responses(role, sender, rows, replies)

    async def _reroute(self) -> None:
        """Mark rows as stale if a recent account split explains why the participant does not know their original.

        After a split, the original may have run entirely in the coordinator. The participant's refusal would then be
        wrong and must not be forwarded.
        """
        rows, self._missing_original_rows = np.array(self._missing_original_rows), []
        if self._reroutes is None:
            return
        try:
            moved = rows[await self._reroutes(self.transfers[rows])]
        except CallFailed as failed:
            self._fail_rows(rows, failed.fault)
            return
        self.stale += moved.tolist()
        self._is_active[moved] = False

    def _build_record(self, role: int, rows: _RowSelection, steps: npt.NDArray[np.uint8]) -> StepRecord:
        """Build the steps for one group, carrying the amounts and reasons that the other group reported."""
        source, transfers = PARTICIPANT if role == COORDINATOR else COORDINATOR, self.transfers[rows]
        amounts = returned = None
        if not self._amounts_as_requested:
            carries = _CARRIES_AMOUNTS[steps][:, None]
            amounts = np.where(carries, self._amounts[source, rows], transfers[:, 6:8])
            returned = np.where(carries, self._given_back[source, rows], np.uint64(0))
        return build_batched_steps(
            transfers,
            self._sides[rows],
            self._digests[rows],
            steps,
            time_ns=self._step_times(rows, steps),
            reasons=self._abort_reasons(source, rows, steps),
            amounts=amounts,
            given_back=returned,
        )

    def _abort_reasons(
        self, source: int, rows: _RowSelection, steps: npt.NDArray[np.uint8]
    ) -> int | npt.NDArray[np.uint16]:
        aborts = steps == _ABORT
        return np.where(aborts, self._reasons[source, rows], _NO_REASON) if aborts.any() else 0

    def _step_times(self, rows: _RowSelection, steps: npt.NDArray[np.uint8]) -> int | npt.NDArray[np.uint64]:
        """Return the steps' `time` fields as `step_time_ns` does, except that all DECIDE steps share the latest
        time.
        """
        reserves = steps == _RESERVE
        if reserves.all():
            return self._deadline_ns
        if len(steps) == 1 and steps[0] == _DECIDE:
            return int(self._prepared_ns[rows][0])
        times = np.where(
            _CARRIES_DECISION_TIME[steps], np.maximum(self.timestamps[rows], self._prepared_ns[rows]), np.uint64(0)
        )
        decides = steps == _DECIDE
        times[decides] = self._prepared_ns[rows][decides].max(initial=0)
        times[reserves] = self._deadline_ns
        return times

    # ---- Handling responses ----

    def _record_responses(self, role: int, sender: Sender, rows: _RowSelection, replies: StepReplies) -> None:
        responses = replies.answers.entries
        states, flags = responses["state"], responses["flags"]
        if replies.log_index:
            self.log_indexes[sender.group] = max(replies.log_index, self.log_indexes.get(sender.group, 0))
        is_first_state, has_flags = ~self._states[:, rows].any(axis=0) & (states != _NO_STATE), bool(flags.any())
        if has_flags:
            on_record = (flags & ON_RECORD) != 0
            self.replayed[rows] |= is_first_state & on_record & ((flags & OTHER_TRANSACTION) == 0)
            self._newly_logged[rows] |= is_first_state & ~on_record
        else:
            self._newly_logged[rows] |= is_first_state
        self._states[role, rows] = states
        self._reasons[role, rows] = responses["reason"]
        if len(replies.answers.amounts) or not self._amounts_as_requested:
            moved = batched_amounts(replies.answers, self.transfers[rows, 6:8])
            self._amounts[role, rows], self._given_back[role, rows] = moved
            self._amounts_as_requested = False
        if role == COORDINATOR:
            self.positions[rows], self.timestamps[rows] = responses["position"], responses["timestamp"]
            if not self._amounts_as_requested:
                self._families[self._row_indexes(rows)[self._given_back[COORDINATOR, rows].any(axis=1)]] = (
                    RETURNS_FUNDS_FAMILY
                )
        else:
            self._prepared_ns[rows] = responses["timestamp"]
        if role == PARTICIPANT:
            missing = (states == _REFUSED) & (responses["reason"] == _ORIGINAL_MISSING)
            if missing.any():
                self._missing_original_rows += self._row_indexes(rows)[missing].tolist()
        if has_flags:
            handed_over = self._row_indexes(rows)[(flags & (OTHER_TRANSACTION | SHORT)) != 0]
            self.general_rows += handed_over.tolist()
            self._is_active[handed_over] = False

    def _row_indexes(self, rows: _RowSelection) -> RowIndexes:
        return np.arange(len(self.transfers)) if isinstance(rows, slice) else rows

    def _fail_rows(self, rows: _RowSelection, fault: Fault) -> None:
        """Stop driving `rows` after a failed request.

        A row that is already on record is reported as "outcome unknown".
        """
        for row in self._row_indexes(rows).tolist():
            if self._can_respond(row):
                continue
            is_on_record = self.is_on_record(row)
            if not is_on_record and fault.reason == Reason.PLACEMENT_STALE:
                self.stale.append(row)
            elif is_on_record and fault.logged is Logged.NO:
                self.faults[row] = outcome_unknown(
                    f"{fault.message} (the transfer is in progress; retry with the same id)"
                )
            else:
                self.faults[row] = fault
        self._is_active[rows] = False

    def _can_respond(self, row: int) -> bool:
        return bool(
            self._table.can_respond[self._families[row], self._states[PARTICIPANT, row], self._states[COORDINATOR, row]]
        )

    def _give_up(self, waiting: npt.NDArray[np.bool_]) -> None:
        """Give each waiting row an "outcome unknown" fault that names the group for which it is waiting."""
        steps = self._next_steps()
        for row in np.flatnonzero(waiting).tolist():
            awaited = (
                self._senders
                if steps[row] == _NONE
                else (self._senders[COORDINATOR if _GOES_TO_COORDINATOR[steps[row]] else PARTICIPANT],)
            )
            groups = " and ".join(str(sender.group) for sender in awaited)
            message = f"group {groups} gave this transfer no outcome within the deadline; retry with the same id"
            self.faults[row] = outcome_unknown(message)
        self._is_active[waiting] = False
