"""The single-transfer posting path, which drives one transfer between two groups without array overhead.

The steps come from the same table as in `vectorized_driver`. Only the successful case is handled here. After a refusal,
a retry, a changed amount or a fault, a `VectorizedDriver` takes over and first replays the responses received so far.
"""

import asyncio
import struct
from functools import lru_cache, partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.batched_transactions import BatchedTable, build_batched_table, single_digest
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import PAYLOAD_HEADER, STEP, STEP_AMOUNT, STEPS_VERSION, Sides, StepRecord
from engine.core.cross_group.step_responses import STEP_RESPONSES_VERSION
from engine.core.formats.records import Kind, Words
from engine.failpoints import reach
from engine.peer.v1.peer_service_pb2 import StepResponse
from engine.rpc.faults import CallFailed
from engine.rpc.steps import ANY_PLACEMENT, StepReplies, StepRequestOptions, decode_replies
from router.posting.immediate_steps import ImmediateStepSender
from router.posting.step_sender import FAILPOINTS_AFTER_STEP, FAILPOINTS_BEFORE_STEP, STUCK_PAUSE_S, Sender
from router.posting.vectorized_driver import RESERVE_FAMILY, RerouteCheck, VectorizedDriver

TABLE: Final[BatchedTable] = build_batched_table()
_STEPS: Final[list[list[list[int]]]] = TABLE.step.tolist()
_CAN_RESPOND: Final[list[list[list[bool]]]] = TABLE.can_respond.tolist()
_FAMILIES: Final = {int(Kind.RESERVE): RESERVE_FAMILY, int(Kind.REVERSE): 2, int(Kind.COMMIT): 2, int(Kind.ADJUST): 2}
"""Maps a transfer kind to its section of the lookup table that gives the next two-phase commit step.

The section numbers match those of `batched_families`. Kinds that are not listed use section 0.
"""
_RESERVE, _DECIDE = int(Step.RESERVE), int(Step.DECIDE)
SUCCESS_STATES: Final[dict[int, tuple[int, ...]]] = {
    _RESERVE: (State.RESERVED,),
    _DECIDE: (State.POSTED, State.HELD),
    Step.COMMIT: (State.COMMITTED,),
    Step.HOLD: (State.HELD,),
}
"""The states with which a group responds to each two-phase commit step in the successful case."""
_URGENT_STEPS: Final = (_RESERVE, _DECIDE)
"""The steps for which the caller waits. The others are delayed on purpose, so that they share requests."""
_KIND_OFFSET: Final = 122
_STEP: Final = struct.Struct("<16s16sQIHHHHHBBQ")
"""The binary layout of one two-phase commit step (the `STEP` dtype) as a struct."""
_NO_AMOUNTS: Final = np.empty(0, STEP_AMOUNT)
_PAYLOAD_HEADER: Final = PAYLOAD_HEADER.pack(STEPS_VERSION, 0, 1, 1, 0)
_PAYLOAD_PADDING: Final = bytes(4)
"""With `_PAYLOAD_HEADER`, the fixed parts of what `encode_steps` returns for one step of one transfer."""
_SINGLE_RESPONSE: Final = struct.Struct("<H2xII4xBB6xQQ24x")
"""The start of what `encode_step_responses` returns.

It holds the version and the numbers of responses and amounts, then the first state, flags, position and timestamp.
"""

if _STEP.size != STEP.itemsize:
    raise AssertionError("the two layouts of a step differ")


class SenderPair(NamedTuple):
    """The senders of two-phase commit steps to a transfer's participant and to its coordinator."""

    participant: Sender
    coordinator: Sender


class SingleTransferDriver:
    """Drives the two-phase commit of one transfer between a participant and a coordinator."""

    def __init__(
        self,
        transfers: Words,
        senders: SenderPair,
        sent_as: StepRequestOptions,
        deadline_ns: int,
        reroutes: RerouteCheck | None = None,
    ) -> None:
        """Create a driver for one transfer, shape (1, 16). See `VectorizedDriver` for `deadline_ns` and `reroutes`."""
        self._transfers, self.senders, self._sent_as = transfers, senders, sent_as
        self._deadline_ns, self._reroutes = deadline_ns, reroutes
        participant, coordinator = senders.participant.group, senders.coordinator.group
        self.row, self.sides = transfers.tobytes(), _cached_sides(participant, coordinator)
        self.digest = single_digest(self.row, participant, coordinator, coordinator)
        self._family = _FAMILIES.get(self.row[_KIND_OFFSET], 0)
        self._participant_state = self._coordinator_state = 0
        """The last `State` that the participant and the coordinator reported."""
        self._prepared_ns = 0
        self._responses: list[tuple[int, StepReplies | StepResponse | CallFailed]] = []
        """The responses received so far, in order, each with the group that sent it."""
        self.position = self.timestamp = 0
        """The journal position and timestamp of the coordinator's decision."""
        self.log_indexes: dict[int, int] = {}

    @property
    def opens_reservation(self) -> bool:
        """Whether the transfer opens a reservation, which its caller may soon commit or release."""
        return self._family == RESERVE_FAMILY

    @property
    def rows_left(self) -> int:
        """The number of transfers, 1 or 0, for which `finish` still has a two-phase commit step to send."""
        return int(self.next_step != 0)

    async def drive_to_decision(self, deadline_s: float) -> bool:
        """Send two-phase commit steps until POSTED may be reported, and return whether that point was reached.

        After False, the caller must continue with `to_vectorized`. `deadline_s` is on the event loop's clock.
        """
        loop = asyncio.get_running_loop()
        while await self._send_next_step(deadline_s):
            if self.can_respond:
                return True
            if loop.time() + STUCK_PAUSE_S >= deadline_s:
                return False
        return False

    async def finish(self, deadline_s: float) -> None:
        """Send the two-phase commit steps that remain after the caller's response.

        Recovery workers finish any step that fails.
        """
        while self.next_step:
            if not await self._send_next_step(deadline_s):
                driver = await self.to_vectorized(deadline_s)
                return await driver.finish(np.arange(1), deadline_s)
        return None

    async def to_vectorized(self, deadline_s: float) -> VectorizedDriver:
        """Return a vectorized driver that continues this transfer.

        It has replayed all responses except the last, which it receives in its next round.
        """
        driver = VectorizedDriver(
            self._transfers,
            self.sides.copy(),
            {sender.group: sender for sender in self.senders}.__getitem__,
            TABLE,
            self._sent_as,
            self._deadline_ns,
            self._reroutes,
        )
        driver.replay([partial(_decode, *response) for response in self._responses])
        for _ in self._responses[1:]:
            await driver.run_round(np.arange(1), deadline_s)
        return driver

    @property
    def next_step(self) -> int:
        """The next two-phase commit step to send, or 0 if there is none."""
        return _STEPS[self._family][self._participant_state][self._coordinator_state]

    @property
    def can_respond(self) -> bool:
        """Whether the transfer is decided, so that POSTED may be reported."""
        return _CAN_RESPOND[self._family][self._participant_state][self._coordinator_state]

    @property
    def next_options(self) -> StepRequestOptions:
        """The request fields for the next step. A transaction that a group has logged continues under any placement."""
        if not self._participant_state:
            return self._sent_as
        caller, _, attempt = self._sent_as
        return tuple.__new__(StepRequestOptions, (caller, ANY_PLACEMENT, attempt))  # Skips the slow constructor.

    def sender_for(self, step: int) -> Sender:
        """Return the sender to the group that receives a step."""
        return self.senders[step == _DECIDE]

    async def _send_next_step(self, deadline_s: float) -> bool:
        """Send the next two-phase commit step, and return whether the response was the usual successful one."""
        step = self.next_step
        if step not in SUCCESS_STATES:
            return False
        try:
            response = await self._send(self.sender_for(step), step, deadline_s)
        except CallFailed as error:
            self._responses.append((self.sender_for(step).group, error))
            return False
        return self.record_response(step, response)

    def record_response(self, step: int, response: StepReplies | StepResponse) -> bool:
        """Record a group's response to a step, and return whether it was the usual successful one."""
        is_decide_step = step == _DECIDE
        sender = self.senders[is_decide_step]
        self._responses.append((sender.group, response))
        state, flags, position, timestamp = _summarize(response)
        if flags or state not in SUCCESS_STATES[step]:
            return False
        if (log_index := response.log_index) > self.log_indexes.get(sender.group, 0):
            self.log_indexes[sender.group] = log_index
        if is_decide_step:
            self._coordinator_state, self.position, self.timestamp = state, position, timestamp
        else:
            self._participant_state, self._prepared_ns = state, timestamp
        return True

    async def _send(self, sender: Sender, step: int, deadline_s: float) -> StepReplies | StepResponse:
        """Send the first step once, or a later step with retries. Raises `CallFailed`."""
        sent_as = self.next_options
        if step in _URGENT_STEPS and isinstance(sender, ImmediateStepSender):
            loop, started = asyncio.get_running_loop(), sender.started_calls.pop((self.digest, step), None)
            if started is not None or sender.is_quiet(loop.time()):
                if started is None:
                    reach(FAILPOINTS_BEFORE_STEP[step])
                try:
                    response = await sender.send_now(self.row, self.encode_payload(step), sent_as, deadline_s, started)
                except CallFailed as error:
                    has_time = loop.time() + STUCK_PAUSE_S < deadline_s
                    if not (self._participant_state and has_time and error.fault.retry_after_ms is not None):
                        raise
                    sent_as = sent_as._replace(attempt=sent_as.attempt + 1)
                else:
                    reach(FAILPOINTS_AFTER_STEP.get(step))
                    return response
        record = StepRecord(self._transfers, np.frombuffer(self.pack_step(step), STEP), self.sides, _NO_AMOUNTS)
        send = sender.send_with_retries if self._participant_state else sender.send_once
        return await send(record, sent_as, deadline_s)

    def encode_payload(self, step: int) -> bytes:
        """Return what `encode_steps` returns for one step of this transfer."""
        return _PAYLOAD_HEADER + self.pack_step(step) + self.sides.tobytes() + _PAYLOAD_PADDING

    def pack_step(self, step: int) -> bytes:
        """Return one step of this transfer in the layout of the `STEP` dtype."""
        time_ns = self._deadline_ns if step == _RESERVE else max(self.timestamp, self._prepared_ns)
        coordinator = self.senders.coordinator.group
        return _STEP.pack(self.row[:16], self.digest, time_ns, 0, 1, coordinator, 0, 0, 1, step, 0, 0)


def _summarize(response: StepReplies | StepResponse) -> tuple[int, int, int, int]:
    """Return the state, flags, position and timestamp of the response to one step.

    The state is 0 if the response changes the amount or cannot be read.
    """
    if isinstance(response, StepReplies):
        state, flags, _, _, _, position, timestamp, *_ = response.answers.entries[0].item()
        return 0 if len(response.answers.amounts) else state, flags, position, timestamp
    answers = response.answers
    if len(answers) < _SINGLE_RESPONSE.size:
        return 0, 0, 0, 0
    version, count, amounts, state, flags, position, timestamp = _SINGLE_RESPONSE.unpack_from(answers)
    return state if (version, count, amounts) == (STEP_RESPONSES_VERSION, 1, 0) else 0, flags, position, timestamp


def _decode(group: int, response: StepReplies | StepResponse | CallFailed) -> StepReplies:
    """Decode a group's response to one step. Raises `CallFailed` if the step failed or its response cannot be read."""
    if isinstance(response, CallFailed):
        raise response
    return response if isinstance(response, StepReplies) else decode_replies(response, group, 1)


@lru_cache(1 << 12)
def _cached_sides(participant: int, coordinator: int) -> Sides:
    sides = np.array([[participant, coordinator]], np.uint16)
    sides.flags.writeable = False
    return sides
