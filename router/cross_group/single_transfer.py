"""A single transfer between two groups, as services send them: without arrays while it goes as nearly all do.

What is sent, and in which order, comes from the same table as for thousands
(`router.cross_group.vectorized_driver`). Whatever is
answered otherwise than plainly (a refusal, a retry, another amount, a fault) is for `BatchedRun`: it begins anew, and
hears first what the groups have answered already.
"""

import asyncio
import struct
from functools import lru_cache
from typing import Final

import numpy as np

from engine.core.cross_group.batched_transactions import BatchedTable, batched_digests, batched_table
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import STEP, STEP_AMOUNT, Sides, StepRecord
from engine.core.records import Kind, Words
from engine.rpc.faults import CallFailed
from engine.rpc.steps import ANY_PLACEMENT, Replies, SentAs
from router.cross_group.step_sender import STUCK_PAUSE_S, Sender
from router.cross_group.vectorized_driver import HOLDS, BatchedRun, Reroutes, Ways

TABLE: Final[BatchedTable] = batched_table()
_STEPS: Final[list[list[list[int]]]] = TABLE.step.tolist()
_ANSWERED: Final[list[list[list[bool]]]] = TABLE.answered.tolist()
_FAMILIES: Final = {int(Kind.RESERVE): HOLDS, int(Kind.REVERSE): 2, int(Kind.COMMIT): 2}
"""As `batched_families`; of all others: 0."""
_RESERVE, _DECIDE = int(Step.RESERVE), int(Step.DECIDE)
_PLAIN: Final[dict[int, tuple[int, ...]]] = {
    _RESERVE: (State.RESERVED,),
    _DECIDE: (State.POSTED, State.HELD),
    Step.COMMIT: (State.COMMITTED,),
    Step.HOLD: (State.HELD,),
}
"""What steps are nearly always answered."""
_KIND_SHIFT: Final = 16
_STEP: Final = struct.Struct("<16s16sQIHHHHHBBQ")
"""The fields of `STEP`."""
_NO_AMOUNTS: Final = np.empty(0, STEP_AMOUNT)

if _STEP.size != STEP.itemsize:
    raise AssertionError("the two layouts of a step differ")


class LoneRun:
    """One transfer on its way between a pair of groups."""

    def __init__(
        self, words: Words, ways: Ways, sent_as: SentAs, deadline_ns: int, reroutes: Reroutes | None = None
    ) -> None:
        """words: shape (1, 16). deadline_ns, reroutes: see `BatchedRun`."""
        self._words, self._ways, self._sent_as = words, ways, sent_as
        self._deadline_ns, self._reroutes = deadline_ns, reroutes
        self._sides = _sides_of(ways.other.group, ways.decider.group)
        self._named = words.data.cast("B")[:16].tobytes(), batched_digests(words, self._sides).tobytes()
        self._family = _FAMILIES.get(int(words[0, 15]) >> _KIND_SHIFT & 0xFF, 0)
        self._other = self._decider = 0
        """What either group has on record: a `State`."""
        self._secured_ns = 0
        self._heard: tuple[list[Replies | CallFailed], list[Replies | CallFailed]] = [], []
        """What the other group, and the coordinator, answered so far."""
        self.position = self.timestamp = 0
        """Where and when it was decided."""
        self.log_indexes: dict[int, int] = {}

    @property
    def has_hold(self) -> bool:
        """Whether its caller may soon commit or release it."""
        return self._family == HOLDS

    @property
    def rows_left(self) -> int:
        """Whether `to_the_end` has something to send, as a number of rows."""
        return int(self._next != 0)

    async def until_answered(self, deadline_s: float) -> bool:
        """Drive until the caller can be told that it took effect; False: it is for `whole_run`. `deadline_s` is on the
        loop's clock."""
        loop = asyncio.get_running_loop()
        while await self._step(deadline_s):
            if _ANSWERED[self._family][self._other][self._decider]:
                return True
            if loop.time() + STUCK_PAUSE_S >= deadline_s:
                return False
        return False

    async def to_the_end(self, deadline_s: float) -> None:
        """Send what is left to send once the caller has been told; what fails is the recovery workers'."""
        while self._next:
            if not await self._step(deadline_s):
                run = await self.whole_run(deadline_s)
                return await run.to_the_end(deadline_s)
        return None

    async def whole_run(self, deadline_s: float) -> BatchedRun:
        """Return what goes on with it, whatever is answered: it has heard all but the last answer, and hears that one
        when it asks."""
        ways = Ways(_Heard(self._ways.other, self._heard[0]), _Heard(self._ways.decider, self._heard[1]))
        run = BatchedRun(self._words, ways, TABLE, self._sent_as, self._deadline_ns, self._reroutes)
        for _ in range(len(self._heard[0]) + len(self._heard[1]) - 1):
            await run.round(deadline_s)
        return run

    @property
    def _next(self) -> int:
        """The next step to send; 0: none."""
        return _STEPS[self._family][self._other][self._decider]

    async def _step(self, deadline_s: float) -> bool:
        """Send the next step; return whether it was answered as nearly always."""
        step = self._next
        if step not in _PLAIN:
            return False
        decides = step == _DECIDE
        way, heard = self._ways[decides], self._heard[decides]
        try:
            if self._other:
                sent_as = self._sent_as._replace(placement_epoch=ANY_PLACEMENT)
                replies = await way.insist(self._record(step), sent_as, deadline_s)
            else:
                replies = await way.ask(self._record(step), self._sent_as, deadline_s)
        except CallFailed as failed:
            heard.append(failed)
            return False
        heard.append(replies)
        state, flags, _, _, _, position, timestamp, *_ = replies.answers.answers[0].item()
        if flags or len(replies.answers.amounts) or state not in _PLAIN[step]:
            return False
        if replies.log_index:
            self.log_indexes[way.group] = max(replies.log_index, self.log_indexes.get(way.group, 0))
        if decides:
            self._decider, self.position, self.timestamp = state, position, timestamp
        else:
            self._other, self._secured_ns = state, timestamp
        return True

    def _record(self, step: int) -> StepRecord:
        time_ns = self._deadline_ns if step == _RESERVE else max(self.timestamp, self._secured_ns)
        packed = _STEP.pack(*self._named, time_ns, 0, 1, self._ways.decider.group, 0, 0, 1, step, 0, 0)
        return StepRecord(self._words, np.frombuffer(packed, STEP), self._sides, _NO_AMOUNTS)


class _Heard:
    """The way to a group that has answered the first steps already."""

    def __init__(self, way: Sender, heard: list[Replies | CallFailed]) -> None:
        self._way, self._heard = way, heard[::-1]
        self.group = way.group

    async def ask(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """As `Sender.ask`."""
        return self._again() if self._heard else await self._way.ask(record, sent_as, deadline_s)

    async def insist(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """As `Sender.insist`."""
        return self._again() if self._heard else await self._way.insist(record, sent_as, deadline_s)

    def _again(self) -> Replies:
        heard = self._heard.pop()
        if isinstance(heard, CallFailed):
            raise heard
        return heard


@lru_cache(1 << 12)
def _sides_of(other: int, decider: int) -> Sides:
    sides = np.array([[other, decider]], np.uint16)
    sides.flags.writeable = False
    return sides
