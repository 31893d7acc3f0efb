"""Serves a Step request with the RESERVE or DECIDE step of one transfer through callbacks (`engine.rpc.short_calls`).

The request is checked and admitted by the same functions as any batch of steps. The response is sent from inside the
callback that delivers it. If the response has flags, for example because the step is in doubt, a task continues with
the ordinary code.
"""

import logging
from functools import lru_cache, partial
from typing import Final

from google.protobuf.message import DecodeError

from engine import short_path
from engine.core.cross_group.step_responses import StepResponses, encode_step_responses
from engine.core.formats.records import Flag, Kind
from engine.core.validation import SingleTransferValidator
from engine.peer.v1.peer_service_pb2 import StepRequest, StepResponse
from engine.rpc.faults import CALLER_CANCELLED, INTERNAL_ERROR, CallFailed, Fault
from engine.rpc.grpc.server import Context
from engine.rpc.message_parts import encode_field_header, encode_varint
from engine.rpc.short_calls import CallContinuation, Reply
from engine.service.api.peers import check_step_request
from engine.service.api.transaction_steps import resolve_step_flags
from engine.service.api.underfunded_steps import StepBatchResult
from engine.service.replica import Replica
from engine.service.writing.step_queue import (
    SingleStep,
    SingleStepSubmission,
    parse_single_step,
)

LOG: Final = logging.getLogger(__name__)

REQUEST_BYTES_MAX: Final = 400
"""A larger request has more than one step, so it is declined without being parsed."""
_KIND_AND_FLAGS: Final = slice(122, 124)
_ACCEPTED_KINDS: Final = frozenset(
    {bytes((kind, Flag.NONE)) for kind in (Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE)}
)
_FLAGS_OFFSET: Final = 17
"""The offset of the first response's flags in what `encode_step_responses` returns."""
_LOG_INDEX_TAG: Final = encode_varint(StepResponse.LOG_INDEX_FIELD_NUMBER << 3)
_encode_answers_header: Final = lru_cache(partial(encode_field_header, StepResponse.ANSWERS_FIELD_NUMBER))
_parse_request: Final = StepRequest.FromString


class SingleStepHandler:
    """Accepts the single steps of all routers while the group is idle. Use it only on the event loop."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._validator = replica, SingleTransferValidator()

    def accept(self, data: bytes, context: Context) -> "SingleStepCall | None":
        """Accept a serialized `StepRequest` with the first attempt of one valid step. Implements `ShortHandler`.

        Only the kinds and flags that every release can apply are accepted, because `handle_steps` must check the other
        replicas' releases for the newer ones.
        """
        if len(data) > REQUEST_BYTES_MAX or not self._replica.can_step_single() or not short_path.is_taken():
            return None
        try:
            request = _parse_request(bytes(data))
        except DecodeError:
            return None
        step = parse_single_step(request.rows, request.steps, request.group, self._validator)
        if step is None or request.attempt > 1 or step.row[_KIND_AND_FLAGS] not in _ACCEPTED_KINDS:
            return None
        if self._replica.batcher.may_need_thaw(step.row):
            return None
        return SingleStepCall(self._replica, request, step, context)


class SingleStepCall(SingleStepSubmission):
    """One accepted request. Implements `ShortCall`. Use it only on the event loop."""

    single_step: SingleStep
    _continuation: CallContinuation | None = None

    def __init__(self, replica: Replica, request: StepRequest, step: SingleStep, context: Context) -> None:
        self._replica, self._request, self.single_step, self._context = replica, request, step, context

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Check the request and propose its step."""
        self.deadline_s, self._reply = deadline_s, reply
        try:
            self.caller = check_step_request(self._replica, self._request, self.single_step.row, self._context)
            self._replica.submit_single_step(self)
        except CallFailed as error:
            self.fail(error.fault)
        except Exception:
            LOG.exception("a single step failed")
            self.fail(INTERNAL_ERROR)

    def cancel(self) -> None:
        """End the call. Its step is already proposed, and may still take effect."""
        if self._continuation is not None:
            self._continuation.cancel()
        else:
            self.fail(CALLER_CANCELLED)

    def on_end(self, outcome: StepResponses | Fault) -> None:
        """Respond, or continue in a task if the step's response has flags."""
        reply = self._reply
        del self._reply  # It refers to this object, and a reference cycle per step would need garbage collections.
        if not isinstance(outcome, StepResponses):
            reply(outcome)
        elif (answers := encode_step_responses(outcome))[_FLAGS_OFFSET]:
            self._continuation = CallContinuation(self._resolve_flags(outcome), self.deadline_s, reply)
        else:
            reply(
                b"".join((_encode_answers_header(len(answers)), answers, _LOG_INDEX_TAG, encode_varint(self.log_index)))
            )

    async def _resolve_flags(self, responses: StepResponses) -> bytes:
        answers, log_index = await resolve_step_flags(
            self._replica, self.record, StepBatchResult(responses, self.log_index), self.caller, self.deadline_s
        )
        return StepResponse(answers=encode_step_responses(answers), log_index=log_index).SerializeToString()
