"""Single transfers between two groups, driven together as arrays: a request per step and group, no object per transfer.

What is sent next, and when callers may be told, comes from
`engine.core.cross_group.batched_transactions.batched_table`, which is derived
from the one driver. A row whose groups answer with another chain than its own leaves the array: it is for
`router.cross_group.general_driver`.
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
"""The family of RESERVEs (`batched_families`)."""
_TO_DECIDER: Final = np.zeros(len(Step), np.bool_)
_TO_DECIDER[[Step.DECIDE, Step.ABORT, Step.ASK]] = True
_NONE, _RESERVE, _DECIDE, _ABORT = (np.uint8(step) for step in (Step.NONE, Step.RESERVE, Step.DECIDE, Step.ABORT))
_REFUSED: Final = np.uint8(State.REFUSED)
_MISSING: Final = np.uint16(Outcome.FOLLOWED_MISSING)
_UNSAID: Final = np.uint8(State.NONE)
_NO_REASON: Final = np.uint16(0)
_CARRIES: Final = np.zeros(len(Step), np.bool_)
_CARRIES[[Step.DECIDE, Step.COMMIT, Step.HOLD]] = True
"""Steps that tell a group what the other one secured or decided."""
_TELLS: Final = np.zeros(len(Step), np.bool_)
_TELLS[[Step.COMMIT, Step.HOLD]] = True
"""Steps that tell a group when the other one decided."""
_ALL: Final = slice(None)
_Chosen: TypeAlias = Rows | slice
"""Rows of a run; `_ALL` where it is all of them, because then nothing has to be copied."""
_TOOK_EFFECT: Final = np.zeros(len(State), np.bool_)
_TOOK_EFFECT[[State.POSTED, State.HELD]] = True


class Ways(NamedTuple):
    """How a run reaches its two groups."""

    other: Sender
    decider: Sender


Reroutes = Callable[[Words], Awaitable[npt.NDArray[np.bool_]]]
"""Says which rows, shape (n, 16), run otherwise by the newest map of split accounts; raises `CallFailed`."""


class BatchedRun:
    """Single transfers between one pair of groups, n of them.

    All arrays are by row. After `until_answered`, each row has an outcome, or a fault, or is for others: `driven`,
    `stale`.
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
        """words: shape (n, 16). deadline_ns: UTC, after which recovery workers of three groups or more may abort."""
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
        """No group has named an amount other than the one asked for."""
        self._live = np.ones(count, np.bool_)
        self.replayed = np.zeros(count, np.bool_)
        """The first state that a group told was on its record before, for this body."""
        self._logged = np.zeros(count, np.bool_)
        """The first state that a group told was new."""
        self.positions = np.zeros(count, np.uint64)
        self.timestamps = np.zeros(count, np.uint64)
        """When each was decided."""
        self._secured_ns = np.zeros(count, np.uint64)
        """When the other group reserved it."""
        self.individual: list[int] = []
        """Rows that met another chain, or a bucket that is short."""
        self._missing: list[int] = []
        self.stale: list[int] = []
        """Rows that were placed by an old placement, or an old map."""
        self.faults: dict[int, Fault] = {}
        self.log_indexes: dict[int, int] = {}

    async def until_answered(self, deadline_s: float) -> None:
        """Drive until every caller can be told; `deadline_s` is on the loop's clock."""
        loop, waiting = asyncio.get_running_loop(), self._waiting()
        since_s = loop.time()
        while waiting.any():
            before, waited, asked_s = self._states.copy(), waiting, loop.time()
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
                has_time = await stuck(since_s, asked_s, deadline_s)
            if not has_time:
                self._give_up(waiting)
                return

    async def to_the_end(self, deadline_s: float) -> None:
        """Send what is left to send once callers have been told; what fails is the recovery workers'."""
        while self._steps().any():
            before = self._states.copy()
            await self.round(deadline_s)
            if not (self._states != before).any():
                return

    @property
    def has_holds(self) -> bool:
        """Whether callers may soon commit or release something of this."""
        return bool((self._families == HOLDS).any())

    def is_begun(self, row: int) -> bool:
        """Whether a row that is for others was new to the groups, and one of them may have secured it."""
        return bool(self._logged[row])

    def is_on_record(self, row: int) -> bool:
        """Whether a group has told a state for a row."""
        return bool(self._states[:, row].any())

    def rows_left(self) -> int:
        """Return how many rows `to_the_end` has something to send for."""
        return int(np.count_nonzero(self._steps()))

    def outcomes(self) -> npt.NDArray[np.uint16]:
        """Return the outcome of each row; without meaning where it has a fault or is for others."""
        took_effect = _TOOK_EFFECT[self._states[DECIDER]]
        outcomes: npt.NDArray[np.uint16] = np.where(took_effect, np.uint16(Outcome.POSTED), self._reasons[DECIDER])
        return outcomes

    def flags(self) -> npt.NDArray[np.uint16]:
        """Return each row's `ResultFlag`s."""
        flags: npt.NDArray[np.uint16] = np.zeros(len(self.words), np.uint16)
        flags[self.replayed] = np.uint16(ResultFlag.REPLAYED)
        return flags

    # ---- a round ----

    def _waiting(self) -> npt.NDArray[np.bool_]:
        answered: npt.NDArray[np.bool_] = self._table.answered[
            self._families, self._states[OTHER], self._states[DECIDER]
        ]
        return self._live & ~answered

    def _steps(self) -> npt.NDArray[np.uint8]:
        steps: npt.NDArray[np.uint8] = self._table.step[self._families, self._states[OTHER], self._states[DECIDER]]
        return np.where(self._live, steps, _NONE)

    async def round(self, deadline_s: float) -> None:
        """Send what is to be sent now, and learn what is answered.

        What no group has on record, as it was in doubt so far, goes by itself: by the placement of its sender."""
        steps = self._steps()
        to_decider, is_new = _TO_DECIDER[steps], self._states.max(axis=0) == _UNSAID
        if steps.all() and (to_decider == to_decider[0]).all() and (is_new == is_new[0]).all():
            await self._send(DECIDER if to_decider[0] else OTHER, _ALL, steps, deadline_s)
            return
        sent = steps != _NONE
        to_other = sent & ~to_decider
        parts = ((OTHER, to_other & is_new), (OTHER, to_other & ~is_new), (DECIDER, sent & to_decider))
        chosen = [(at, np.flatnonzero(part)) for at, part in parts]
        await asyncio.gather(*(self._send(at, rows, steps[rows], deadline_s) for at, rows in chosen if len(rows)))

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
        """Where the other group does not know what a transfer follows, its accounts may have been split since this
        router read its map, and the original lie in the coordinator alone: that must not be told to refuse."""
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
        """The amounts and reasons that a group is told are the other one's."""
        source, words = OTHER if at == DECIDER else DECIDER, self.words[rows]
        amounts = back = None
        if not self._moves_as_asked:
            carries = _CARRIES[steps][:, None]
            amounts = np.where(carries, self._amounts[source, rows], words[:, 6:8])
            back = np.where(carries, self._given_back[source, rows], np.uint64(0))
        return batched_steps(
            words,
            self._sides[rows],
            self._digests[rows],
            steps,
            time_ns=self._times(rows, steps),
            reasons=self._reasons_sent(source, rows, steps),
            amounts=amounts,
            given_back=back,
        )

    def _reasons_sent(self, source: int, rows: _Chosen, steps: npt.NDArray[np.uint8]) -> int | npt.NDArray[np.uint16]:
        aborts = steps == _ABORT
        return np.where(aborts, self._reasons[source, rows], _NO_REASON) if aborts.any() else 0

    def _times(self, rows: _Chosen, steps: npt.NDArray[np.uint8]) -> int | npt.NDArray[np.uint64]:
        """As `engine.core.cross_group.step_record.time_carried`, but that all which are decided together get one
        time."""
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

    # ---- what comes back ----

    def _learn(self, at: int, sender: Sender, rows: _Chosen, replies: Replies) -> None:
        answers = replies.answers.answers
        states, flags = answers["state"], answers["flags"]
        if replies.log_index:
            self.log_indexes[sender.group] = max(replies.log_index, self.log_indexes.get(sender.group, 0))
        first, says_more = ~self._states[:, rows].any(axis=0) & (states != _UNSAID), bool(flags.any())
        if says_more:
            on_record = (flags & ON_RECORD) != 0
            self.replayed[rows] |= first & on_record & ((flags & OTHER_CHAIN) == 0)
            self._logged[rows] |= first & ~on_record
        else:
            self._logged[rows] |= first
        self._states[at, rows] = states
        self._reasons[at, rows] = answers["reason"]
        if len(replies.answers.amounts) or not self._moves_as_asked:
            moved = batched_amounts(replies.answers, self.words[rows, 6:8])
            self._amounts[at, rows], self._given_back[at, rows] = moved
            self._moves_as_asked = False
        if at == DECIDER:
            self.positions[rows], self.timestamps[rows] = answers["position"], answers["timestamp"]
            if not self._moves_as_asked:
                self._families[self._numbers(rows)[self._given_back[DECIDER, rows].any(axis=1)]] = GIVES_BACK
        else:
            self._secured_ns[rows] = answers["timestamp"]
        if at == OTHER:
            missing = (states == _REFUSED) & (answers["reason"] == _MISSING)
            if missing.any():
                self._missing += self._numbers(rows)[missing].tolist()
        if says_more:
            met = self._numbers(rows)[(flags & (OTHER_CHAIN | SHORT)) != 0]
            self.individual += met.tolist()
            self._live[met] = False

    def _numbers(self, rows: _Chosen) -> Rows:
        return np.arange(len(self.words)) if isinstance(rows, slice) else rows

    def _failed(self, rows: _Chosen, fault: Fault) -> None:
        """Once a step may have been logged, no fault of a later one can say that nothing was."""
        for row in self._numbers(rows).tolist():
            if self._is_answered(row):
                continue
            is_on_record = self.is_on_record(row)
            if not is_on_record and fault.reason == Reason.PLACEMENT_STALE:
                self.stale.append(row)
            elif is_on_record and fault.logged is Logged.NO:
                self.faults[row] = fate_unknown(f"{fault.message} (the transfer is on its way; ask again with its id)")
            else:
                self.faults[row] = fault
        self._live[rows] = False

    def _is_answered(self, row: int) -> bool:
        return bool(self._table.answered[self._families[row], self._states[OTHER, row], self._states[DECIDER, row]])

    def _give_up(self, waiting: npt.NDArray[np.bool_]) -> None:
        """Name the group that each row waits for, if it is one."""
        steps = self._steps()
        for row in np.flatnonzero(waiting).tolist():
            to_ask = self._ways if steps[row] == _NONE else (self._ways[DECIDER if _TO_DECIDER[steps[row]] else OTHER],)
            groups = " and ".join(str(way.group) for way in to_ask)
            words = f"group {groups} gave this transfer no outcome within the deadline; ask again with its id"
            self.faults[row] = fate_unknown(words)
        self._live[waiting] = False
