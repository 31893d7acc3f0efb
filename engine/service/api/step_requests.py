"""Serves `Step` requests, which carry the work of a router's lane or of a recovery worker to a group's leader.

A log record costs far more than a transfer, so a lane sends all of its waiting work in one *combined* request:

1. Each part is validated on its own. A part holds claims, steps, runs, local transfers or lookups, for any number
   of callers.
2. The parts of all routers' requests enter the batcher before it builds a record (`round_turns`). Local transfers, runs
   and texts therefore make one record, and ordinary steps and claims one each. Those records share one sync and one
   message to each follower.
3. The leader responds from the callback that gives the last part its answers or a fault. A request has no task, future
   or timer of its own unless one of its `parts` meets an obstacle.

The invariant is that a combined request waits only for this group's own log, because one transfer would otherwise
block its lane. A step or transfer that depends on another group is reported as in doubt. A part that would wait for a
cutover, a recall or cold storage gets `must_wait`, and its sender repeats it in a request without parts. Such a request
is served as a single part, which may be held.

After a crash, the sender repeats the request at the next leader, which is safe because every part is idempotent.

For example, a request has 20 COMMIT steps, 30 RESERVE steps with descriptions, and 10 local transfers. The leader
proposes two records together: all 50 steps with the descriptions, and the transfers.
"""

import asyncio
import logging
from itertools import chain, repeat
from typing import Final

from google.protobuf.message import DecodeError

from engine.core.formats.records import RECORD_BYTES
from engine.messages.batch import clamp_attempt
from engine.messages.texts import NO_TEXTS, read_texts
from engine.peer.v1.peer_service_pb2 import (
    PART_KIND_ACCOUNT_FLAGS,
    PART_KIND_CLAIMS,
    PART_KIND_ORIGINALS,
    PART_KIND_RUNS,
    PART_KIND_SEARCH_CLAIMS,
    PART_KIND_STEPS,
    PART_KIND_TRANSFERS,
    PartResponse,
    RequestPart,
    StepRequest,
)
from engine.rpc.faults import (
    CALLER_CANCELLED,
    INTERNAL_ERROR,
    CallFailed,
    Fault,
    Logged,
    Reason,
    after_unknown,
    fault_to_status,
    invalid,
    unreadable,
)
from engine.rpc.grpc.server import Context
from engine.rpc.short_calls import Reply
from engine.rpc.tcp_transport.frames import FRAME_BYTES_MAX
from engine.rpc.tcp_transport.server import RESPONSE_BYTES_MAX
from engine.rpc.wire.steps import join_part_responses, split_rows
from engine.service.api.parts import (
    ClaimsPart,
    Lookup,
    LookupPart,
    Part,
    StepsPart,
    TransfersPart,
    build_invalid_part_error,
)
from engine.service.api.round_turns import RoundTurns
from engine.service.callers import (
    RequestMetadata,
    parse_request_metadata,
    peer_address,
    require_same_group,
    truncate_identity,
)
from engine.service.cross_group.id_claims import log_search_claims
from engine.service.lookups import read_account_flags, read_originals
from engine.service.pipeline.submission import Caller, Priority
from engine.service.replica import Replica

LOG: Final = logging.getLogger(__name__)

PARTS_MAX: Final = 1024
PART_CALLERS_MAX: Final = 1024
"""The most caller ranges in one part. Their entries fit in a log record next to a full batch."""
ANSWERS_BYTES_MAX: Final = FRAME_BYTES_MAX - (512 << 10)
"""The most bytes of answers in one response. The rest of a frame holds a fault for every part."""
_ANSWERS_TOO_LARGE: Final = invalid(
    Reason.BATCH_TOO_LARGE,
    "the responses for these transfers do not fit in one message; send them again in smaller batches",
)._replace(logged=Logged.UNKNOWN)
_LEADER_REASONS: Final = frozenset(
    {Reason.NOT_LEADER, Reason.NOT_READY, Reason.STOPPING, Reason.STANDBY, Reason.FATE_UNKNOWN}
)
"""The reasons that fail a combined request as a whole, so that its sender repeats it at the current leader."""
_LIVE: Final = Priority.LIVE
_LOOKUPS: Final[dict[int, Lookup]] = {
    PART_KIND_ORIGINALS: read_originals,
    PART_KIND_ACCOUNT_FLAGS: read_account_flags,
    PART_KIND_SEARCH_CLAIMS: log_search_claims,
}


class StepRequestHandler:
    """Serves one replica's `Step` requests, on every transport. Use it only on the event loop."""

    def __init__(self, replica: Replica) -> None:
        self.replica, self.turns = replica, RoundTurns(replica.batcher, replica.batcher.context.loop)

    def accept(self, data: bytes, context: Context) -> "StepCall | None":
        """Accept a serialized request, unless this group waits for its accounts. Implements `ShortHandler`."""
        return None if self.replica.machine.ledger_state.is_source_copy else StepCall(self, data, context)

    async def serve(self, data: bytes, context: Context, deadline_s: float) -> bytes:
        """Run a `StepCall` for a transport that needs a coroutine. Raises `CallFailed`."""
        await self.replica.wait_for_accounts(deadline_s)
        call, ended = StepCall(self, data, context), asyncio.Future[bytes | Fault]()
        call.start(deadline_s, lambda response: None if ended.done() else ended.set_result(response))
        try:
            response = await ended
        except asyncio.CancelledError:
            call.cancel()
            raise
        if isinstance(response, Fault):
            raise CallFailed(response)
        return response


class StepCall:
    """One request. Implements `ShortCall`. Use it only on the event loop."""

    def __init__(self, handler: StepRequestHandler, data: bytes, context: Context) -> None:
        self._handler, self._replica, self._data, self._context = handler, handler.replica, data, context
        self._parts: list[Part | Fault] = []
        self._pending_count, self._is_combined, self._is_waiting = 1, False, False

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Let the request wait for its turn."""
        self._deadline_s, self._reply, self._is_waiting = deadline_s, reply, True
        self._arrived_s = self._replica.batcher.context.loop.time()
        self._handler.turns.add(self._context.peer(), self, len(self._data))

    def submit(self) -> bool:
        """Check the request, and queue its parts. Implements `WaitingRequest`."""
        if not self._is_waiting:
            return True
        self._is_waiting = False
        try:
            self._start_parts()
        except CallFailed as error:
            self._respond(error.fault)
            return True
        except Exception:
            LOG.exception("a cross-group request failed with an unexpected error: report this as a bug")
            self._parts.append(INTERNAL_ERROR)
        is_queued = all(isinstance(part, Fault) or part.continuation is None for part in self._parts)
        self._end_part()
        return is_queued

    def cancel(self) -> None:
        """End the call. Its parts are not logged if they are still queued."""
        if self._is_waiting:
            self._is_waiting = False
            self._respond(CALLER_CANCELLED)
        for part in self._parts:
            if not isinstance(part, Fault):
                part.cancel()

    def _start_parts(self) -> None:
        """Raise `CallFailed` before any part has started, or else start all of them."""
        replica, (request, rows) = self._replica, _parse_request(self._data)
        require_same_group(request.cluster_id, request.group, replica)
        sender = parse_request_metadata(self._context)
        identity, messages = sender.identity or peer_address(self._context), request.parts[:]
        row_counts = [message.row_count for message in messages]
        if messages and (len(messages) > PARTS_MAX or sum(row_counts) * RECORD_BYTES != len(rows)):
            raise build_invalid_part_error(
                f"a router's request is malformed: it must have at most {PARTS_MAX} parts, which together cover its "
                f"{len(rows)} bytes of transfers; got {len(messages)} parts that cover "
                f"{sum(row_counts) * RECORD_BYTES} bytes; report this as a bug"
            )
        if not replica.is_leader or replica.machine.ledger_state.settings is None:
            replica.settings()
            raise CallFailed(replica.not_leader_fault())
        if not messages:
            caller = Caller(identity, clamp_attempt(request.attempt), epoch=request.placement_epoch or None)
            self._start_part(StepsPart(replica, caller, sender, self._deadline_s), rows, request.steps)
            return
        if (refusal := replica.batcher.refusal) is not None and refusal.reason in _LEADER_REASONS:
            raise CallFailed(refusal)
        self._is_combined, end = True, 0
        for message, row_count in zip(messages, row_counts, strict=True):
            start, end = end, end + row_count * RECORD_BYTES
            try:
                part = self._build_part(message, row_count, identity)
            except CallFailed as error:
                self._parts.append(error.fault)
            else:
                self._start_part(part, rows[start:end], message.payload)

    def _start_part(self, part: Part, rows: memoryview, payload: bytes) -> None:
        self._parts.append(part)
        self._pending_count += 1
        part.start(rows, payload, self._end_part)

    def _build_part(self, message: RequestPart, row_count: int, default_identity: str) -> Part:
        kind, names, caller_rows = message.kind, message.callers[:], message.caller_rows[:]
        if not len(caller_rows) == len(names) <= PART_CALLERS_MAX or (names and sum(caller_rows) != row_count):
            raise build_invalid_part_error(
                f"a router's request is malformed: each part must name at most {PART_CALLERS_MAX} callers, and assign "
                f"all of its {row_count} transfers to them; got {len(names)} callers, and {len(caller_rows)} "
                f"ranges of {sum(caller_rows)} rows; report this as a bug"
            )
        identities = [truncate_identity(name) or default_identity for name in names] or [default_identity]
        caller = Caller(
            identities[caller_rows.index(0) if 0 in caller_rows else 0],
            clamp_attempt(message.attempt),
            None if message.is_bulk else _LIVE,
            message.is_shared,
            message.placement_epoch or None,
            is_merged=True,
            resends_waiting=True,
            is_tentative=message.is_tentative,
            row_identities=tuple(chain(*map(repeat, identities, caller_rows))) if len(identities) > 1 else (),
            never_waits=True,
            texts=read_texts(texts) if (texts := message.texts) else NO_TEXTS,
        )
        sender = RequestMetadata(
            caller.identity, caller.epoch, 0, False, message.ids_claimed, message.searches_originals
        )
        arguments = self._replica, caller, sender, self._deadline_s
        if kind in (PART_KIND_STEPS, PART_KIND_RUNS):
            return StepsPart(*arguments)
        if kind == PART_KIND_CLAIMS:
            return ClaimsPart(*arguments)
        if kind == PART_KIND_TRANSFERS:
            transfers = TransfersPart(*arguments)
            transfers.caller_rows = caller_rows
            return transfers
        if kind not in _LOOKUPS:
            raise build_invalid_part_error(
                f"a router's request has a part of kind {kind}, which is unknown to this engine: upgrade this node"
            )
        lookup = LookupPart(*arguments)
        lookup.lookup = _LOOKUPS[kind]
        return lookup

    def _end_part(self) -> None:
        self._pending_count -= 1
        if self._pending_count:
            return
        responses = [part if isinstance(part, Fault) else part.response for part in self._parts]
        if self._is_combined:
            context = self._replica.batcher.context
            busy_s = context.loop.time() - self._arrived_s if context.turns.is_loaded else 0.0
            self._respond(_combine_responses(responses, self._replica.gate.find_usable_level(), busy_s))
        elif isinstance(response := responses[0], bytes) and len(response) > RESPONSE_BYTES_MAX:
            self._respond(_ANSWERS_TOO_LARGE)
        else:
            self._respond(response)

    def _respond(self, response: bytes | Fault) -> None:
        reply = self._reply
        del self._reply  # It refers to this object, and a reference cycle per request would need garbage collections.
        self._handler.turns.record_response(self)
        reply(response)


def _parse_request(data: bytes) -> tuple[StepRequest, memoryview]:
    """Return a request and its rows. If the rows lead the message, they are not copied and the request omits them."""
    leading_rows, other_fields = split_rows(data)
    try:
        request = StepRequest.FromString(bytes(other_fields))
    except DecodeError as error:
        raise CallFailed(unreadable(StepRequest.DESCRIPTOR.name)) from error
    return request, memoryview(request.rows or leading_rows or b"")


def _combine_responses(results: list[bytes | Fault], format_level: int, busy_s: float) -> bytes | Fault:
    """Return the serialized response to all parts, or the fault after which the sender must repeat all of them."""
    responses = list[bytes]()
    for result in results:
        if isinstance(result, bytes):
            responses.append(result)
        elif result.reason not in _LEADER_REASONS:
            responses.append(_encode_fault(result))
        elif all(isinstance(other, Fault) and other.logged is Logged.NO for other in results):
            return result
        else:
            return after_unknown(result)
    # Conflicts repeat stored chains, so answers can be far larger than requests.
    if (excess_bytes := sum(map(len, responses)) - ANSWERS_BYTES_MAX) > 0:
        for index in sorted(range(len(responses)), key=lambda index: -len(responses[index])):
            if excess_bytes > 0:
                excess_bytes -= len(responses[index])
                responses[index] = _encode_fault(_ANSWERS_TOO_LARGE)
    return join_part_responses(responses, format_level, int(busy_s * 1e6))


def _encode_fault(fault: Fault) -> bytes:
    return PartResponse(fault=fault_to_status(fault).SerializeToString()).SerializeToString()
