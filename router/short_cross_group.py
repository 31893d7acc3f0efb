"""Posts one transfer between two groups through callbacks, while the router is quiet (`engine.rpc.short_calls`).

The general path builds a dispatcher, several arrays, a task and three timers for such a transfer, which takes about as
long as both log writes together. This path sends the same requests with none of those:

1. Validate the transfer, find its two groups, check the roles and claim the id, with the general path's functions.
2. Send RESERVE. From the callback that delivers its response, send DECIDE. `SingleTransferDriver` chooses the steps.
3. From the callback of that response, respond to the caller and leave the last step to `FinalStepCollector`.

Only prompt success is handled here. After any other response, a fault or `HANDOVER_S` without an outcome, the request
is posted from the start on the general path. That path receives the calls that were already sent, and takes their
responses in place of sending those steps again. The caller therefore gets the same response on either path.

If accounts move or are split just before the handover, the general path may choose other steps. The unused calls are
then like the lost attempt of another router, and every fault says that the transfer may have been logged.
"""

import asyncio
import logging
import struct
import time
from functools import partial
from typing import TYPE_CHECKING, Final, cast

import numpy as np

from engine import short_path
from engine.core.batch_io import RESULT_DTYPE
from engine.core.batch_routing import AccountPairLocator
from engine.core.formats.records import RECORD_BYTES, Kind, as_words
from engine.core.outcomes import Outcome
from engine.core.validation import SingleTransferValidator
from engine.failpoints import Failpoint, reach
from engine.peer.v1.peer_service_pb2 import StepResponse
from engine.rpc.batch import SINGLE_RECORD_PREFIX
from engine.rpc.deadlines import DeadlineWatch
from engine.rpc.faults import CALLER_CANCELLED, CallFailed, Fault, after_unknown
from engine.rpc.grpc.server import Context
from engine.rpc.responses import serialize_log_index, serialize_single_result
from engine.rpc.security.callers import denied_transfers, may_post_anything
from engine.rpc.short_calls import CallContinuation, Reply
from engine.rpc.steps import StepRequestOptions
from engine.rpc.tcp_transport.client import StartedCall
from router.posting.claims import IdClaim
from router.posting.dispatch import ABORT_DELAY_S_MIN, NS_PER_S
from router.posting.final_steps import FinalStepCollector
from router.posting.immediate_steps import ImmediateStepSender
from router.posting.local_posts import mark_faults_in_doubt
from router.posting.single_transfer import SenderPair, SingleTransferDriver
from router.posting.step_sender import FAILPOINTS_AFTER_STEP, FAILPOINTS_BEFORE_STEP
from router.request_context import ServerContext, caller_metadata

if TYPE_CHECKING:
    from router.post_handlers import PostHandlers

LOG: Final = logging.getLogger(__name__)

HANDOVER_S: Final = 0.05
"""How long the short path waits for both steps. Only the general path notices a paused or replaced leader."""
TIME_LEFT_S_MIN: Final = 2 * HANDOVER_S
"""A request with less time until its deadline takes the general path from the start."""
_ROW_START: Final = len(SINGLE_RECORD_PREFIX)
_ROW_END: Final = _ROW_START + RECORD_BYTES
_FIRST_ATTEMPTS: Final = (b"\x18\x01", b"\x18\x01\x20\x01")
"""The rest of a request that has no texts and is not a retry, without and with the field `shared`."""
_DEBIT, _CREDIT, _ACCOUNTS, _KIND_AND_FLAGS = slice(16, 32), slice(32, 48), slice(16, 48), slice(122, 124)
_ACCEPTED_KINDS: Final = (bytes((Kind.POST, 0)), bytes((Kind.RESERVE, 0)))
_RESULT: Final = struct.Struct("<QQHHI")
_POSTED: Final = int(Outcome.POSTED)
_BEFORE_REPLY, _AFTER_REPLY = Failpoint.ROUTER_BEFORE_REPLY, Failpoint.ROUTER_AFTER_REPLY
_ONLY_ROW: Final = np.zeros(1, np.int64)
_FAILURE_MESSAGE: Final = "a single cross-group post failed on the short path"
_parse_response: Final = StepResponse.FromString

if np.frombuffer(_RESULT.pack(1, 2, 3, 4, 5), RESULT_DTYPE).tolist() != [(1, 2, 3, 4, 5)]:
    raise AssertionError("the two layouts of a result differ")


class ShortCrossGroupHandler:
    """Accepts the single cross-group transfers of all streams. Use it only on the event loop."""

    def __init__(self, posting: "PostHandlers") -> None:
        self.posting, self.state, self.final_steps = posting, posting.state, FinalStepCollector(posting.background)
        self.loop = asyncio.get_running_loop()
        self.handovers = DeadlineWatch[ShortCrossGroupPost](self.loop, lambda post: post.hand_over())
        self._validator, self._locator = SingleTransferValidator(), AccountPairLocator()

    def accept(self, data: bytes, context: Context) -> "ShortCrossGroupPost | None":
        """Accept the first attempt of one packed post or reservation without flags. Implements `ShortHandler`."""
        posting, row = self.posting, data[_ROW_START:_ROW_END]
        placement, split_map = posting.directory.placement, posting.buckets.map
        if not (
            placement.single_group is None
            and data[_ROW_END:] in _FIRST_ATTEMPTS
            and data.startswith(SINGLE_RECORD_PREFIX)
            and row[_KIND_AND_FLAGS] in _ACCEPTED_KINDS
            and posting.directory.loaded.is_set()
            and not (split_map.splits and (row[_DEBIT] in split_map or row[_CREDIT] in split_map))
            and not posting.needs_claims
        ):
            return None
        homes = self._locator.locate(
            row[_ACCOUNTS], placement.group_of_slot, placement.hash_seed, placement.placement_hash
        )
        senders = None if homes is None else self._find_quiet_senders(*homes)
        if senders is None or not self._validator.is_valid(row) or not short_path.is_taken():
            return None
        return ShortCrossGroupPost(self, data, context, senders)

    def _find_quiet_senders(self, participant: int, coordinator: int) -> SenderPair | None:
        """Return the senders to two different groups, unless the steps of other calls could share their requests."""
        if participant == coordinator:
            return None
        sender_of, now_s = self.posting.sender_of, self.loop.time()
        try:
            first, second = sender_of(participant), sender_of(coordinator)
        except CallFailed:
            return None
        return SenderPair(first, second) if first.is_quiet(now_s) and second.is_quiet(now_s) else None


class ShortCrossGroupPost:
    """One accepted request. Implements `ShortCall`. Use it only on the event loop."""

    __slots__ = (
        "_caller_deadline_s",
        "_calls",
        "_claim",
        "_context",
        "_continuation",
        "_data",
        "_driver",
        "_handler",
        "_is_claim_postponed",
        "_reply",
        "_senders",
        "_transfers",
        "deadline_s",
    )
    deadline_s: float
    """The event loop time at which the post is handed over to the general path."""

    def __init__(self, handler: ShortCrossGroupHandler, data: bytes, context: Context, senders: SenderPair) -> None:
        self._handler, self._data, self._senders = handler, data, senders
        self._context: ServerContext = context
        self._calls: list[tuple[ImmediateStepSender, int, StartedCall]] = []
        """The sender, the step and the call of each request that was sent."""
        self._continuation: CallContinuation | None = None
        self._claim: IdClaim | None = None
        self._is_claim_postponed = False

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Claim the transfer's id and send its RESERVE step."""
        self._caller_deadline_s, self._reply = deadline_s, reply
        try:
            if self._begin():
                return
        except Exception:  # The transport that called back must keep serving its other calls.
            LOG.exception(_FAILURE_MESSAGE)
        self.hand_over()

    def cancel(self) -> None:
        """End the call. A recovery worker finishes the transfer if its RESERVE step was logged."""
        if self._continuation is not None:
            self._continuation.cancel()
        else:
            self._stop_waiting()
            self._end_after_handover(self._reply, CALLER_CANCELLED)

    def _begin(self) -> bool:
        """Send the RESERVE step, or return False if the general path must post the transfer."""
        handler, state, now_s = self._handler, self._handler.state, self._handler.loop.time()
        left_s = self._caller_deadline_s - now_s
        self._transfers = transfers = as_words(bytearray(self._data[_ROW_START:_ROW_END]))
        sent_as = StepRequestOptions(caller_metadata(self._context), handler.posting.directory.placement.epoch)
        abort_ns = time.time_ns() + int(max(left_s, ABORT_DELAY_S_MIN) * NS_PER_S)
        self._driver = driver = SingleTransferDriver(transfers, self._senders, sent_as, abort_ns)
        if left_s < TIME_LEFT_S_MIN or not (may_post_anything(self._context) or self._is_allowed()):
            return False
        if state.recent and state.recent.check_and_record_single(transfers, driver.sides):
            return False
        state.unfinished.find_running(transfers, 1)  # This marks any background work on the id as a replay.
        claims = state.claims
        if not claims.open and claims.postponed is None:
            claims.postponed, self._is_claim_postponed = self._claim_id, True
        if not ((self._is_claim_postponed or self._claim_id()) and self._send_next_step()):
            self._release_id()
            return False
        self.deadline_s = now_s + HANDOVER_S
        handler.handovers.add(self)
        return True

    def _is_allowed(self) -> bool:
        try:
            return not denied_transfers(self._context, self._transfers)
        except CallFailed:
            return False

    def _claim_id(self) -> bool:
        """Claim the transfer's id now, and return whether no other transfer in progress conflicts with it."""
        claims = self._handler.state.claims
        if self._is_claim_postponed:
            claims.postponed, self._is_claim_postponed = None, False
        # The compiled loops accept only writable arrays.
        self._claim, conflicts = claims.claim(self._transfers, self._driver.sides.copy())
        return not conflicts

    def _release_id(self) -> None:
        if self._is_claim_postponed:
            self._handler.state.claims.postponed, self._is_claim_postponed = None, False
        elif self._claim is not None:
            self._claim.release()
            self._claim = None

    def _send_next_step(self) -> bool:
        driver = self._driver
        step = driver.next_step
        sender = cast(ImmediateStepSender, driver.sender_for(step))
        reach(FAILPOINTS_BEFORE_STEP.get(step))
        call = sender.start_now(driver.row, driver.encode_payload(step), driver.next_options, self._caller_deadline_s)
        if call is None:
            return False
        call.on_end = self._on_response
        self._calls.append((sender, step, call))
        return True

    def _on_response(self) -> None:
        driver, (sender, step, call) = self._driver, self._calls[-1]
        try:
            sender.end_now(call)
            if isinstance(call.outcome, bytes) and driver.record_response(step, _parse_response(call.outcome)):
                reach(FAILPOINTS_AFTER_STEP.get(step))
                if driver.can_respond:
                    self._respond()
                    return
                if short_path.is_taken() and self._send_next_step():
                    return
        except Exception:  # The transport that called back must keep serving its other calls.
            LOG.exception(_FAILURE_MESSAGE)
        self.hand_over()

    def _respond(self) -> None:
        handler, driver, (participant, coordinator) = self._handler, self._driver, self._senders
        result = _RESULT.pack(driver.position, driver.timestamp, _POSTED, 0, coordinator.group)
        low, high = participant.group, coordinator.group
        if low > high:
            low, high = high, low
        log_indexes, reply = driver.log_indexes, self._reply
        response = serialize_single_result(result, low, log_indexes[low]) + serialize_log_index(high, log_indexes[high])
        del self._reply  # It refers to this object, and a reference cycle per post would need garbage collections.
        try:
            reach(_BEFORE_REPLY)
            reply(response)
            reach(_AFTER_REPLY)
        finally:
            handler.handovers.discard(self)
            self._release_id()
            handler.final_steps.add(driver)
            handler.posting.transfer_counters.count_outcome(_POSTED)

    # The handover to the general path.

    def _stop_waiting(self) -> None:
        self._handler.handovers.discard(self)
        if self._is_claim_postponed:
            self._claim_id()
        if self._calls:
            sender, _, call = self._calls[-1]
            sender.end_now(call)

    def hand_over(self) -> None:
        """Post the request from the start on the general path, which takes over the calls that were sent."""
        if not hasattr(self, "_reply"):  # The failure came after the response.
            return
        self._stop_waiting()
        reply = partial(self._end_after_handover, self._reply)
        del self._reply
        self._continuation = CallContinuation(self._post_on_general_path(), self._caller_deadline_s, reply)

    async def _post_on_general_path(self) -> bytes:
        for sender, step, call in self._calls:
            sender.started_calls[self._driver.digest, step] = call
        # The claim on the id is held until the end. It does not block the general path, which posts the same transfer.
        try:
            response = await self._handler.posting.post(self._data, self._caller_deadline_s, self._context)
        except CallFailed as error:
            raise CallFailed(after_unknown(error.fault) if self._has_unused_calls else error.fault) from error
        return mark_faults_in_doubt(response) if self._has_unused_calls else response

    @property
    def _has_unused_calls(self) -> bool:
        return any(not call.is_awaited for _, _, call in self._calls)

    def _end_after_handover(self, reply: Reply, response: bytes | Fault) -> None:
        if self._claim is not None:
            self._claim.release(None, _ONLY_ROW if self._has_unused_calls else None)
        for sender, step, call in self._calls:
            if sender.started_calls.get((self._driver.digest, step)) is call:
                del sender.started_calls[self._driver.digest, step]
            if not call.is_awaited:
                call.abandon()
        reply(response)
