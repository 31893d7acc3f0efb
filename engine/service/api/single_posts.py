"""Serves a single transfer through callbacks (`engine.rpc.short_calls`).

The request is checked and admitted by the same functions as any batch. If it gets a plain outcome, the response is sent
from inside the callback that delivers the outcome. In every other case, such as an invalid transfer, a retry or a
transfer in doubt, a task continues with the ordinary code from the point that was reached.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Final

import numpy as np

from engine import short_path
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.checks.feature_scan import scan_transfers
from engine.core.checks.validation import SingleTransferValidator
from engine.core.formats.records import RECORD_BYTES, Flag, Kind, as_words
from engine.rpc.faults import CALLER_CANCELLED, INTERNAL_ERROR, CallFailed, Fault
from engine.rpc.groups.group_client import TENTATIVE_POST
from engine.rpc.grpc.server import Context
from engine.rpc.messages.batch import Batch
from engine.rpc.messages.checks import find_item_faults
from engine.rpc.messages.moved_amounts import has_open_amount
from engine.rpc.messages.texts import NO_TEXTS, select_referenced_texts
from engine.rpc.security.callers import may_post_anything
from engine.rpc.short_calls import CallContinuation, Reply
from engine.rpc.wire.post_requests import FIRST_ATTEMPT, SINGLE_RECORD_PREFIX
from engine.rpc.wire.post_responses import serialize_single_result
from engine.service.api.callers import (
    RequestMetadata,
    check_router,
    choose_route_check,
    needs_implicit_claims,
    parse_request_metadata,
)
from engine.service.api.post_requests import (
    CountResults,
    PostRequest,
    build_caller,
    finish_post,
    read_post_request,
    reports_amounts,
    serve_post,
)
from engine.service.api.redirects import needs_prediction
from engine.service.replica import Replica
from engine.service.writing.submission import RESULT_FLAGS_OFFSET, Caller, RouteCheck, SingleSubmission

LOG: Final = logging.getLogger(__name__)

SENDERS_MAX: Final = 1024
"""Number of cached senders at which the cache is cleared."""
_ROW_START: Final = len(SINGLE_RECORD_PREFIX)
_ROW_END: Final = _ROW_START + RECORD_BYTES
_FLAGS_OFFSET: Final = _ROW_START + 123
_BEFORE_LOG: Final = RouteCheck.BEFORE_LOG
_ADJUST: Final = int(Kind.ADJUST)
_DECLINED_FLAGS: Final = int(Flag.LIMIT_EXEMPT | Flag.LINKED)


class SinglePostHandler:
    """Accepts the single posts of one stream, or of all routers. Use it only on the event loop."""

    def __init__(self, replica: Replica, count: CountResults | None) -> None:
        """`count` records the results in the metrics. It is None if a router has already counted them."""
        self.replica, self.count, self.validator = replica, count, SingleTransferValidator()
        self._senders: dict[object, tuple[RequestMetadata, Caller]] = {}
        self._last_context: Context | None = None

    def accept(self, data: bytes, context: Context) -> "SinglePost | None":
        """Accept a serialized `PostTransfersRequest` that starts with one packed transfer. Implements `ShortHandler`.

        LIMIT_EXEMPT and ADJUST are declined, because they need a check of the other replicas' releases.
        """
        if (
            len(data) >= _ROW_END
            and data[:_ROW_START] == SINGLE_RECORD_PREFIX
            and not data[_FLAGS_OFFSET] & _DECLINED_FLAGS
            and data[_FLAGS_OFFSET - 1] != _ADJUST
            and self.replica.can_post_single()
            and not self.replica.batcher.may_need_thaw(data[_ROW_START:_ROW_END])
            and short_path.is_taken()
        ):
            return SinglePost(self, data, context)
        return None

    def check_sender(self, context: Context) -> tuple[RequestMetadata, Caller]:
        """Check the routing of a call, and return its metadata and the caller of a first attempt.

        Both are cached, because a sender repeats its metadata with every post. Raises `CallFailed`.
        """
        if context is not self._last_context:
            self._last_context, self._last_key = context, (context.invocation_metadata(), context.peer())
            self._last_sender = self._senders.get(self._last_key)
        sender = self._last_sender
        metadata = parse_request_metadata(context) if sender is None else sender[0]
        replica = self.replica
        check_router(metadata, replica)
        if (
            sender is None
            or (sender[1].epoch or 0) < replica.placement_epoch
            or sender[1].route_check is not choose_route_check(replica)
            or sender[1].claims_implicitly is not needs_implicit_claims(metadata, replica)
        ):
            sender = metadata, build_caller(replica, context, metadata, 1)
            if len(self._senders) >= SENDERS_MAX:
                self._senders.clear()
            if TENTATIVE_POST not in (self._last_key[0] or ()):  # That caller depends on the other replicas' releases.
                self._last_sender = self._senders[self._last_key] = sender
        return sender


class _AcceptedCall(ABC):
    """One accepted request. Implements `ShortCall`. Use it only on the event loop."""

    deadline_s: float
    _continuation: CallContinuation | None = None

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Check the request and submit it to the log."""
        self.deadline_s, self._reply = deadline_s, reply
        try:
            self._submit()
        except CallFailed as error:
            self.abort(error.fault)
        except Exception:
            LOG.exception(
                "posting a single transfer failed with an unexpected error, so its caller must retry with the same "
                "id: report this as a bug"
            )
            self.abort(INTERNAL_ERROR)

    def cancel(self) -> None:
        """End the call. Its transfer is not logged if it is still queued."""
        if self._continuation is not None:
            self._continuation.cancel()
        else:
            self.abort(CALLER_CANCELLED)

    @abstractmethod
    def abort(self, fault: Fault) -> None:
        """End the submission with `fault`, unless it has ended."""

    @abstractmethod
    def _submit(self) -> None:
        """Do the work of `start`. Raises `CallFailed`."""

    def _respond(self, response: bytes | Fault) -> None:
        reply = self._reply
        del self._reply  # It refers to this object, and a reference cycle per post would need garbage collections.
        reply(response)

    def _continue_in_task(self, rest: Coroutine[object, object, bytes]) -> None:
        self._continuation = CallContinuation(rest, self.deadline_s, self._reply)
        del self._reply


class SinglePost(SingleSubmission, _AcceptedCall):
    """An accepted transfer within this group."""

    def __init__(self, handler: SinglePostHandler, data: bytes, context: Context) -> None:
        self._handler, self._data, self._context = handler, data, context

    def _submit(self) -> None:
        handler, data = self._handler, self._data
        self._metadata, self.caller = handler.check_sender(self._context)
        self.row = bytes(data[_ROW_START:_ROW_END])
        if (
            data[_ROW_END:] == FIRST_ATTEMPT
            and self.caller.route_check is not _BEFORE_LOG
            and may_post_anything(self._context)
            and handler.validator.is_valid(self.row)
        ):
            handler.replica.batcher.post_single(self, NO_TEXTS)
        else:
            self._start_after_parsing()

    def on_end(self, fault: Fault | None) -> None:
        """Respond, or continue in a task if the transfer has no plain outcome or its amount needs a lookup."""
        handler = self._handler
        if fault is None and (
            self.missing
            or self.packed_results[RESULT_FLAGS_OFFSET]
            or (has_open_amount(self.row) and reports_amounts(self._metadata, handler.replica))
        ):
            batch = Batch(as_words(bytearray(self.row)), True, self.caller.attempt, [])
            request = PostRequest(batch, [], self.caller, self._metadata)
            self._continue_in_task(finish_post(handler.replica, request, self, self.deadline_s, handler.count))
            return
        if fault is not None:
            self._respond(fault)
            return
        self._respond(serialize_single_result(self.packed_results, handler.replica.identity.group, self.log_index))
        if handler.count is not None:
            handler.count(np.frombuffer(self.packed_results, RESULT_DTYPE), [])

    def _start_after_parsing(self) -> None:
        """Parse and check the whole request, for example because it has a description or its caller has few roles."""
        replica = self._handler.replica
        request = read_post_request(replica, self._data, self._context, None)
        rows, texts = request.batch.words, request.batch.texts
        # A later field of the message can replace the packed transfer with which it starts.
        if (
            len(rows) != 1
            or request.faults
            or scan_transfers(rows)
            or find_item_faults(rows, [])
            or needs_prediction(replica, rows, request.caller)
            or replica.batcher.may_need_thaw(rows.tobytes())
        ):
            self._continue_in_task(serve_post(replica, request, self.deadline_s, self._handler.count))
        else:
            self.row, self.caller = rows.tobytes(), request.caller
            if texts:
                texts = select_referenced_texts(rows, texts)
            replica.batcher.post_single(self, texts)
