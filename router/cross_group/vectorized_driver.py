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

from engine.core.cross_group.batched_transactions import GIVES_BACK, BatchedTable, batched_digests, batched_families
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, batched_steps
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_CHAIN, SHORT, batched_amounts
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import Words
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, fate_unknown
from engine.rpc.steps import ANY_PLACEMENT, Replies, SentAs
from router.cross_group.classify import Rows
from router.cross_group.step_sender import STUCK_PAUSE_S, Sender, stuck

OTHER: Final = 0
DECIDER: Final = 1
HOLDS: Final = 1
"""The table family of RESERVE transfers (see `batched_families`)."""
_TO_DECIDER: Final = np.zeros(len(Step), np.bool_)
_TO_DECIDER[[Step.DECIDE, Step.ABORT, Step.ASK]] = True
_NONE, _RESERVE, _DECIDE, _ABORT = (np.uint8(step) for step in (Step.NONE, Step.RESERVE, Step.DECIDE, Step.ABORT))
_REFUSED: Final = np.uint8(State.REFUSED)
_MISSING: Final = np.uint16(Outcome.FOLLOWED_MISSING)
_UNSAID: Final = np.uint8(State.NONE)
_NO_REASON: Final = np.uint16(0)
_CARRIES: Final = np.zeros(len(Step), np.bool_)
_CARRIES[[Step.DECIDE, Step.COMMIT, Step.HOLD]] = True
"""Indexed by `Step`: whether the step carries the amounts that the other group prepared or decided."""
_TELLS: Final = np.zeros(len(Step), np.bool_)
_TELLS[[Step.COMMIT, Step.HOLD]] = True
"""Indexed by `Step`: whether the step carries the time of the decision."""
_ALL: Final = slice(None)
_Chosen: TypeAlias = Rows | slice
"""A selection of a driver's rows. Selecting all rows with the slice `_ALL_ROWS` avoids copying."""
_TOOK_EFFECT: Final = np.zeros(len(State), np.bool_)
_TOOK_EFFECT[[State.POSTED, State.HELD]] = True


class Ways(NamedTuple):
    """The step senders for a participant and a coordinator."""

    other: Sender
    decider: Sender


Reroutes = Callable[[Words], Awaitable[npt.NDArray[np.bool_]]]
"""A function that returns a mask of the rows, shape (n, 16), that the newest split map routes differently.

It raises `CallFailed`.
"""


class BatchedRun:
    """Drives n single transfers between one participant and one coordinator.

    All arrays are indexed by row. After `drive_to_decision`, each row has an outcome or a fault, or is listed in
    `general_rows` or `stale`.
    """

    def __init__(
        self,
        words: Words,
        ways: Ways,
        table: BatchedTable,
        sent_as: SentAs,
        deadline_ns: int,
        reroutes: "Reroutes | None" = None,
    ) -> None:
        """Create a driver for rows of shape (n, 16) without sending anything.

        After the UTC time `deadline_ns`, recovery workers may abort a transaction of three or more groups. `reroutes`
        checks whether a missing original is explained by a recent account split.
        """
        self._reroutes = reroutes
        count = len(words)
        self.words, self._ways, self._table, self._sent_as = words, ways, table, sent_as
        self._sides = np.empty((count, 2), np.uint16)
        self._sides[:] = ways.other.group, ways.decider.group
        self._digests = batched_digests(words, self._sides)
        self._families = batched_families(words)
        self._deadline_ns = deadline_ns
        self._states = np.zeros((2, count), np.uint8)
        self._reasons = np.zeros((2, count), np.uint16)
        self._amounts = np.repeat(words[None, :, 6:8], 2, axis=0)
        self._given_back = np.zeros((2, count, 2), np.uint64)
        self._moves_as_asked = True
        """Whether every amount reported so far equals the requested amount."""
        self._live = np.ones(count, np.bool_)
        self.replayed = np.zeros(count, np.bool_)
        """For each row, whether the first reported state was already on record for the same transfer, which marks a
        retry.
        """
        self._logged = np.zeros(count, np.bool_)
        """For each row, whether the first reported state was newly logged."""
        self.positions = np.zeros(count, np.uint64)
        self.timestamps = np.zeros(count, np.uint64)
        """The time of each row's decision."""
        self._secured_ns = np.zeros(count, np.uint64)
        """The time at which the participant prepared each row."""
        self.individual: list[int] = []
        """The rows for the general path, because they met another transaction or an underfunded bucket."""
        self._missing: list[int] = []
        self.stale: list[int] = []
        """The rows that were routed by an outdated placement or split map."""
        self.faults: dict[int, Fault] = {}
        self.log_indexes: dict[int, int] = {}

    async def until_answered(self, deadline_s: float) -> None:
        """Send steps until every row can be reported or time runs out. `deadline_s` is on the event loop's clock."""
        loop, waiting = asyncio.get_running_loop(), self._waiting()
        since_s = loop.time()
        while waiting.any():
            before, waited, sent_s = self._states.copy(), waiting, loop.time()
            await self.round(deadline_s)
            if self._missing:
                await self._reroute()
            waiting = self._waiting()
            if not waiting.any():
                return
            if (self._states != before).any() or (waiting != waited).any():
                since_s = loop.time()
                has_time = since_s + STUCK_PAUSE_S < deadline_s
            else:
                has_time = await stuck(since_s, sent_s, deadline_s)
            if not has_time:
                self._give_up(waiting)
                return

    async def to_the_end(self, deadline_s: float) -> None:
        """Send the steps that remain after the callers' responses. Recovery workers finish any step that fails."""
        while self._steps().any():
            before = self._states.copy()
            await self.round(deadline_s)
            if not (self._states != before).any():
                return

    @property
    def has_holds(self) -> bool:
        """Whether any row opens a reservation, which its caller may soon commit or release."""
        return bool((self._families == HOLDS).any())

    def is_begun(self, row: int) -> bool:
        """Return whether this driver was the first to put the row on record, so that a later attempt is not a
        replay.
        """
        return bool(self._logged[row])

    def is_on_record(self, row: int) -> bool:
        """Return whether either group has reported a state for the row."""
        return bool(self._states[:, row].any())

    def rows_left(self) -> int:
        """Return the number of rows for which `finish` has a step to send."""
        return int(np.count_nonzero(self._steps()))

    def outcomes(self) -> npt.NDArray[np.uint16]:
        """Return each row's outcome.

        The value is meaningless for a row that has a fault or was handed to another path.
        """
        took_effect = _TOOK_EFFECT[self._states[DECIDER]]
        outcomes: npt.NDArray[np.uint16] = np.where(took_effect, np.uint16(Outcome.POSTED), self._reasons[DECIDER])
        return outcomes

    def flags(self) -> npt.NDArray[np.uint16]:
        """Return each row's `ResultFlag` bits."""
        flags: npt.NDArray[np.uint16] = np.zeros(len(self.words), np.uint16)
        flags[self.replayed] = np.uint16(ResultFlag.REPLAYED)
        return flags

    # ---- Sending steps ----

    def _waiting(self) -> npt.NDArray[np.bool_]:
        answered: npt.NDArray[np.bool_] = self._table.answered[
            self._families, self._states[OTHER], self._states[DECIDER]
        ]
        return self._live & ~answered

    def _steps(self) -> npt.NDArray[np.uint8]:
        steps: npt.NDArray[np.uint8] = self._table.step[self._families, self._states[OTHER], self._states[DECIDER]]
        return np.where(self._live, steps, _NONE)

    async def round(self, deadline_s: float) -> None:
        """Send each row's next step and record the responses.

        Rows that no group has on record go in a separate request, because only they are checked against the placement
        epoch.
        """
        steps = self._steps()
        to_coordinator, is_new = _TO_DECIDER[steps], self._states.max(axis=0) == _UNSAID
        if steps.all() and (to_coordinator == to_coordinator[0]).all() and (is_new == is_new[0]).all():
            await self._send(DECIDER if to_coordinator[0] else OTHER, _ALL, steps, deadline_s)
            return
        sent = steps != _NONE
        to_participant = sent & ~to_coordinator
        parts = ((OTHER, to_participant & is_new), (OTHER, to_participant & ~is_new), (DECIDER, sent & to_coordinator))
        chosen = [(role, np.flatnonzero(part)) for role, part in parts]
        await asyncio.gather(*(self._send(role, rows, steps[rows], deadline_s) for role, rows in chosen if len(rows)))

    async def _send(self, at: int, rows: _Chosen, steps: npt.NDArray[np.uint8], deadline_s: float) -> None:
        sender, is_new = self._ways[at], not self._states[:, rows].any()
        record = self._record(at, rows, steps)
        try:
            if is_new:
                replies = await sender.ask(record, self._sent_as, deadline_s)
            else:
                replies = await sender.insist(record, self._sent_as._replace(placement_epoch=ANY_PLACEMENT), deadline_s)
        except CallFailed as failed:
            self._failed(rows, failed.fault)
        else:
            self._learn(at, sender, rows, replies)

    async def _reroute(self) -> None:
        """Mark rows as stale if a recent account split explains why the participant does not know their original.

        After a split, the original may have run entirely in the coordinator. The participant's refusal would then be
        wrong and must not be forwarded.
        """
        rows, self._missing = np.array(self._missing), []
        if self._reroutes is None:
            return
        try:
            moved = rows[await self._reroutes(self.words[rows])]
        except CallFailed as failed:
            self._failed(rows, failed.fault)
            return
        self.stale += moved.tolist()
        self._live[moved] = False

    def _record(self, at: int, rows: _Chosen, steps: npt.NDArray[np.uint8]) -> StepRecord:
        """Build the steps for one group, carrying the amounts and reasons that the other group reported."""
        source, transfers = OTHER if at == DECIDER else DECIDER, self.words[rows]
        amounts = returned = None
        if not self._moves_as_asked:
            carries = _CARRIES[steps][:, None]
            amounts = np.where(carries, self._amounts[source, rows], transfers[:, 6:8])
            returned = np.where(carries, self._given_back[source, rows], np.uint64(0))
        return batched_steps(
            transfers,
            self._sides[rows],
            self._digests[rows],
            steps,
            time_ns=self._times(rows, steps),
            reasons=self._reasons_sent(source, rows, steps),
            amounts=amounts,
            given_back=returned,
        )

    def _reasons_sent(self, source: int, rows: _Chosen, steps: npt.NDArray[np.uint8]) -> int | npt.NDArray[np.uint16]:
        aborts = steps == _ABORT
        return np.where(aborts, self._reasons[source, rows], _NO_REASON) if aborts.any() else 0

    def _times(self, rows: _Chosen, steps: npt.NDArray[np.uint8]) -> int | npt.NDArray[np.uint64]:
        """Return the steps' `time` fields as `step_time_ns` does, except that all DECIDE steps share the latest
        time.
        """
        reserves = steps == _RESERVE
        if reserves.all():
            return self._deadline_ns
        if len(steps) == 1 and steps[0] == _DECIDE:
            return int(self._secured_ns[rows][0])
        times = np.where(_TELLS[steps], np.maximum(self.timestamps[rows], self._secured_ns[rows]), np.uint64(0))
        decides = steps == _DECIDE
        times[decides] = self._secured_ns[rows][decides].max(initial=0)
        times[reserves] = self._deadline_ns
        return times

    # ---- Handling responses ----

    def _learn(self, at: int, sender: Sender, rows: _Chosen, replies: Replies) -> None:
        responses = replies.answers.answers
        states, flags = responses["state"], responses["flags"]
        if replies.log_index:
            self.log_indexes[sender.group] = max(replies.log_index, self.log_indexes.get(sender.group, 0))
        is_first_state, has_flags = ~self._states[:, rows].any(axis=0) & (states != _UNSAID), bool(flags.any())
        if has_flags:
            on_record = (flags & ON_RECORD) != 0
            self.replayed[rows] |= is_first_state & on_record & ((flags & OTHER_CHAIN) == 0)
            self._logged[rows] |= is_first_state & ~on_record
        else:
            self._logged[rows] |= is_first_state
        self._states[at, rows] = states
        self._reasons[at, rows] = responses["reason"]
        if len(replies.answers.amounts) or not self._moves_as_asked:
            moved = batched_amounts(replies.answers, self.words[rows, 6:8])
            self._amounts[at, rows], self._given_back[at, rows] = moved
            self._moves_as_asked = False
        if at == DECIDER:
            self.positions[rows], self.timestamps[rows] = responses["position"], responses["timestamp"]
            if not self._moves_as_asked:
                self._families[self._numbers(rows)[self._given_back[DECIDER, rows].any(axis=1)]] = GIVES_BACK
        else:
            self._secured_ns[rows] = responses["timestamp"]
        if at == OTHER:
            missing = (states == _REFUSED) & (responses["reason"] == _MISSING)
            if missing.any():
                self._missing += self._numbers(rows)[missing].tolist()
        if has_flags:
            handed_over = self._numbers(rows)[(flags & (OTHER_CHAIN | SHORT)) != 0]
            self.individual += handed_over.tolist()
            self._live[handed_over] = False

    def _numbers(self, rows: _Chosen) -> Rows:
        return np.arange(len(self.words)) if isinstance(rows, slice) else rows

    def _failed(self, rows: _Chosen, fault: Fault) -> None:
        """Stop driving `rows` after a failed request.

        A row that is already on record is reported as "outcome unknown".
        """
        for row in self._numbers(rows).tolist():
            if self._is_answered(row):
                continue
            is_on_record = self.is_on_record(row)
            if not is_on_record and fault.reason == Reason.PLACEMENT_STALE:
                self.stale.append(row)
            elif is_on_record and fault.logged is Logged.NO:
                self.faults[row] = fate_unknown(
                    f"{fault.message} (the transfer is in progress; retry with the same id)"
                )
            else:
                self.faults[row] = fault
        self._live[rows] = False

    def _is_answered(self, row: int) -> bool:
        return bool(self._table.answered[self._families[row], self._states[OTHER, row], self._states[DECIDER, row]])

    def _give_up(self, waiting: npt.NDArray[np.bool_]) -> None:
        """Give each waiting row an "outcome unknown" fault that names the group for which it is waiting."""
        steps = self._steps()
        for row in np.flatnonzero(waiting).tolist():
            awaited = (
                self._ways if steps[row] == _NONE else (self._ways[DECIDER if _TO_DECIDER[steps[row]] else OTHER],)
            )
            groups = " and ".join(str(sender.group) for sender in awaited)
            message = f"group {groups} gave this transfer no outcome within the deadline; retry with the same id"
            self.faults[row] = fate_unknown(message)
        self._live[waiting] = False
