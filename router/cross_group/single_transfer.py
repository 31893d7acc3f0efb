"""The single-transfer posting path, which drives one transfer between two groups without array overhead.

The steps come from the same table as in `vectorized_driver`. Only the successful case is handled here. After a refusal,
a retry, a changed amount or a fault, a `VectorizedDriver` takes over and first replays the responses received so far.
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
"""The table family of each transfer kind, as in `batched_families`. Kinds that are not listed are family 0."""
_RESERVE, _DECIDE = int(Step.RESERVE), int(Step.DECIDE)
_PLAIN: Final[dict[int, tuple[int, ...]]] = {
    _RESERVE: (State.RESERVED,),
    _DECIDE: (State.POSTED, State.HELD),
    Step.COMMIT: (State.COMMITTED,),
    Step.HOLD: (State.HELD,),
}
"""The states with which a group responds to each step in the successful case."""
_KIND_SHIFT: Final = 16
_STEP: Final = struct.Struct("<16s16sQIHHHHHBBQ")
"""The layout of the `STEP` dtype as a struct."""
_NO_AMOUNTS: Final = np.empty(0, STEP_AMOUNT)

if _STEP.size != STEP.itemsize:
    raise AssertionError("the two layouts of a step differ")


class LoneRun:
    """Drives one transfer between a participant and a coordinator."""

    def __init__(
        self, words: Words, ways: Ways, sent_as: SentAs, deadline_ns: int, reroutes: Reroutes | None = None
    ) -> None:
        """Create a driver for one row, shape (1, 16). See `VectorizedDriver` for `deadline_ns` and `reroutes`."""
        self._words, self._ways, self._sent_as = words, ways, sent_as
        self._deadline_ns, self._reroutes = deadline_ns, reroutes
        self._sides = _sides_of(ways.other.group, ways.decider.group)
        self._named = words.data.cast("B")[:16].tobytes(), batched_digests(words, self._sides).tobytes()
        self._family = _FAMILIES.get(int(words[0, 15]) >> _KIND_SHIFT & 0xFF, 0)
        self._other = self._decider = 0
        """The last `State` that the participant and the coordinator reported."""
        self._secured_ns = 0
        self._heard: tuple[list[Replies | CallFailed], list[Replies | CallFailed]] = [], []
        """The responses received so far from the participant and from the coordinator."""
        self.position = self.timestamp = 0
        """The journal position and timestamp of the decision."""
        self.log_indexes: dict[int, int] = {}

    @property
    def has_hold(self) -> bool:
        """Whether the transfer opens a reservation, which its caller may soon commit or release."""
        return self._family == HOLDS

    @property
    def rows_left(self) -> int:
        """1 if `finish` has a step to send, and otherwise 0."""
        return int(self._next != 0)

    async def until_answered(self, deadline_s: float) -> bool:
        """Send steps until POSTED may be reported. Return False if the caller must continue with `to_vectorized`.

        `deadline_s` is on the event loop's clock.
        """
        loop = asyncio.get_running_loop()
        while await self._step(deadline_s):
            if _ANSWERED[self._family][self._other][self._decider]:
                return True
            if loop.time() + STUCK_PAUSE_S >= deadline_s:
                return False
        return False

    async def to_the_end(self, deadline_s: float) -> None:
        """Send the steps that remain after the caller's response. Recovery workers finish any step that fails."""
        while self._next:
            if not await self._step(deadline_s):
                run = await self.whole_run(deadline_s)
                return await run.to_the_end(deadline_s)
        return None

    async def whole_run(self, deadline_s: float) -> BatchedRun:
        """Return a vectorized driver that continues this transfer.

        It has replayed all responses except the last, which it receives in its next round.
        """
        senders = Ways(_Heard(self._ways.other, self._heard[0]), _Heard(self._ways.decider, self._heard[1]))
        run = BatchedRun(self._words, senders, TABLE, self._sent_as, self._deadline_ns, self._reroutes)
        for _ in range(len(self._heard[0]) + len(self._heard[1]) - 1):
            await run.round(deadline_s)
        return run

    @property
    def _next(self) -> int:
        """The next step to send, or 0 if there is none."""
        return _STEPS[self._family][self._other][self._decider]

    async def _step(self, deadline_s: float) -> bool:
        """Send the next step, and return whether the response was the usual successful one."""
        step = self._next
        if step not in _PLAIN:
            return False
        decides = step == _DECIDE
        sender, responses = self._ways[decides], self._heard[decides]
        try:
            if self._other:
                sent_as = self._sent_as._replace(placement_epoch=ANY_PLACEMENT)
                replies = await sender.insist(self._record(step), sent_as, deadline_s)
            else:
                replies = await sender.ask(self._record(step), self._sent_as, deadline_s)
        except CallFailed as failed:
            responses.append(failed)
            return False
        responses.append(replies)
        state, flags, _, _, _, position, timestamp, *_ = replies.answers.answers[0].item()
        if flags or len(replies.answers.amounts) or state not in _PLAIN[step]:
            return False
        if replies.log_index:
            self.log_indexes[sender.group] = max(replies.log_index, self.log_indexes.get(sender.group, 0))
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
    """A sender that replays a group's recorded responses before it sends any new request."""

    def __init__(self, way: Sender, heard: list[Replies | CallFailed]) -> None:
        self._way, self._heard = way, heard[::-1]
        self.group = way.group

    async def ask(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Return the next recorded response, or else send the steps once."""
        return self._again() if self._heard else await self._way.ask(record, sent_as, deadline_s)

    async def insist(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Return the next recorded response, or else send the steps with retries."""
        return self._again() if self._heard else await self._way.insist(record, sent_as, deadline_s)

    def _again(self) -> Replies:
        response = self._heard.pop()
        if isinstance(response, CallFailed):
            raise response
        return response


@lru_cache(1 << 12)
def _sides_of(other: int, decider: int) -> Sides:
    sides = np.array([[other, decider]], np.uint16)
    sides.flags.writeable = False
    return sides
