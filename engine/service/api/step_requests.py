"""Serves `Step` requests, which carry the work of a router's lane or of a recovery worker to a group's leader.

A log record costs far more than a transfer, so a lane sends all of its waiting work in one *combined* request:

1. Each part is validated on its own. A part holds claims, steps, runs, local transfers or lookups, for any number
   of callers.
2. The parts of all routers' requests enter the pipeline before it builds a record (`RoundTurns`). Local transfers, runs
   and texts therefore make one record, and ordinary steps and claims one each. Those records share one sync and one
   message to each follower.
3. The leader responds from the callback that gives the last part its answers or a fault. A request has no task, future
   or timer of its own unless one of its parts meets an obstacle.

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
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from itertools import accumulate, chain, repeat
from typing import Any, Final, TypeAlias

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from engine import short_path
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.runs.results import encode_results
from engine.core.cross_group.step_record import PAYLOAD_HEADER, StepRecord, is_run_payload
from engine.core.cross_group.step_responses import STEP_RESPONSE, encode_step_responses
from engine.core.formats.records import RECORD_BYTES, as_words
from engine.messages.batch import Batch, clamp_attempt, find_item_faults, refuse_commands, require_count
from engine.messages.moved_amounts import mask_open_amounts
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
from engine.rpc.short_calls import CallContinuation, Reply
from engine.rpc.tcp_transport.frames import FRAME_BYTES_MAX
from engine.rpc.tcp_transport.server import RESPONSE_BYTES_MAX
from engine.rpc.wire.posts import serialize_log_index, serialize_packed_results
from engine.rpc.wire.steps import MUST_WAIT, encode_answers, join_part_responses, split_rows
from engine.service.api.post_requests import PostRequest, can_post_at_once, finish_post, has_plain_outcomes, serve_post
from engine.service.callers import (
    RequestMetadata,
    bind_to_placement,
    must_check_ids,
    parse_request_metadata,
    peer_address,
    require_current_router,
    require_same_group,
    truncate_identity,
)
from engine.service.cross_group.id_claims import describe_claims, log_search_claims
from engine.service.cross_group.transaction_steps import (
    handle_runs,
    handle_steps,
    has_obstacle,
    mask_skipped_rows,
    resolve_step_flags,
)
from engine.service.lookups import is_probably_stored, read_account_flags, read_originals
from engine.service.pipeline.kinds import RUNS, TRANSFERS, wrap_claims, wrap_runs, wrap_steps
from engine.service.pipeline.steps import Runs, Steps, join_responses, read_valid_runs, read_valid_steps
from engine.service.pipeline.transfers import Transfers, ends_in_open_chain, wrap_rows
from engine.service.pipeline.write import AnyWrite, Caller, MustWait, Priority, WriteScope
from engine.service.replica import Replica
from engine.service.split.underfunded_steps import StepBatchResult

LOG: Final = logging.getLogger(__name__)

Answers: TypeAlias = tuple[bytes, int]
"""The encoded answers of a part, and the log index that they reflect."""
Lookup: TypeAlias = Callable[[Replica, bytes, Caller, float], Coroutine[Any, Any, bytes]]

_BUG_MESSAGE: Final = "a cross-group request failed with an unexpected error: report this as a bug"
_FLAGS_OFFSET: Final = PAYLOAD_HEADER.size + 1
"""The offset of the first step's flags in encoded responses."""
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
        self.replica = replica

    def accept(self, data: bytes, context: Context) -> StepCall | None:
        """Accept a serialized request, unless this group waits for its accounts. Implements `ShortHandler`."""
        return None if self.replica.machine.ledger_state.is_source_copy else StepCall(self.replica, data, context)

    async def serve(self, data: bytes, context: Context, deadline_s: float) -> bytes:
        """Run a `StepCall` for a transport that needs a coroutine. Raises `CallFailed`."""
        await self.replica.wait_for_accounts(deadline_s)
        call, ended = StepCall(self.replica, data, context), asyncio.Future[bytes | Fault]()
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

    def __init__(self, replica: Replica, data: bytes, context: Context) -> None:
        self._replica, self._data, self._context = replica, data, context
        self._parts: list[Part | Fault] = []
        self._pending_count, self._is_combined, self._is_waiting = 1, False, False

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Let the request wait for its turn."""
        self._deadline_s, self._reply, self._is_waiting = deadline_s, reply, True
        self._arrived_s = self._replica.pipeline.loop.time()
        self._replica.pipeline.rounds.add(self._context.peer(), self, len(self._data))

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
            LOG.exception(_BUG_MESSAGE)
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
            attempt, epoch = clamp_attempt(request.attempt), request.placement_epoch or None
            caller = Caller(identity, attempt, epoch=epoch, plan_flags=sender.plan_flags)
            self._start_part(StepsPart(replica, caller, sender, self._deadline_s), rows, request.steps)
            return
        if (refusal := replica.pipeline.refusal) is not None and refusal.reason in _LEADER_REASONS:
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
            row_identities=tuple(chain(*map(repeat, identities, caller_rows, strict=True)))
            if len(identities) > 1
            else (),
            never_waits=True,
            plan_flags=message.plan_flags,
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
            pipeline = self._replica.pipeline
            busy_s = pipeline.loop.time() - self._arrived_s if pipeline.turns.is_loaded else 0.0
            self._respond(_combine_responses(responses, self._replica.gate.find_usable_level(), busy_s))
        elif isinstance(response := responses[0], bytes) and len(response) > RESPONSE_BYTES_MAX:
            self._respond(_ANSWERS_TOO_LARGE)
        else:
            self._respond(response)

    def _respond(self, response: bytes | Fault) -> None:
        reply = self._reply
        del self._reply  # It refers to this object, and a reference cycle per request would need garbage collections.
        self._replica.pipeline.rounds.record_response(self)
        reply(response)


class Part(ABC):
    """Work for one group that succeeds or fails on its own. Use it only on the event loop.

    A part is validated and admitted before `start` returns, and ends in the callback that ends its write. It gets a
    task only if it must read stored state or wait for something other than the log, or if a result has a flag.
    """

    response: bytes | Fault
    """The serialized `PartResponse` or the fault, after the part has ended."""
    continuation: CallContinuation | None = None
    _write: AnyWrite | None = None

    def __init__(self, replica: Replica, caller: Caller, sender: RequestMetadata, deadline_s: float) -> None:
        """`deadline_s` is in event loop time."""
        self._replica, self._caller, self._sender, self._deadline_s = replica, caller, sender, deadline_s

    def start(self, rows: memoryview, payload: bytes, on_end: Callable[[], None]) -> None:
        """Queue the part without waking the pipeline. `on_end` is called once, possibly before this returns."""
        self._on_end = on_end
        try:
            self._submit(rows, payload)
        except MustWait:
            self._end(MUST_WAIT)
        except CallFailed as error:
            self._end(error.fault)
        except Exception:
            LOG.exception(_BUG_MESSAGE)
            self._end(INTERNAL_ERROR)

    def cancel(self) -> None:
        """End the part unless it has ended. Rows that are still queued are not logged."""
        if self.continuation is not None:
            self.continuation.cancel()
        elif self._write is not None:
            self._write.end(CALLER_CANCELLED)

    @abstractmethod
    def _submit(self, rows: memoryview, payload: bytes) -> None:
        """Admit the part, or continue it in a task. Raises `CallFailed` or `MustWait`."""

    def _respond(self, write: AnyWrite) -> None:
        """Answer from the results of the part's write, or continue in a task."""
        raise NotImplementedError

    def _admit(self, write: AnyWrite) -> None:
        self._replica.pipeline.admit(write)
        self._write, write.on_end = write, self._respond_after_end

    def _respond_after_end(self, write: AnyWrite) -> None:
        try:
            if write.fault is None:
                self._respond(write)
            else:
                self._end(write.fault)
        except Exception:
            LOG.exception(_BUG_MESSAGE)
            if hasattr(self, "_on_end"):
                self._end(INTERNAL_ERROR)

    def _answer(self, answers: bytes, log_index: int) -> None:
        if self._has_unlogged_texts():
            self._continue(_return_answers(answers, log_index))
        else:
            self._end(encode_answers(answers, log_index))

    def _has_unlogged_texts(self) -> bool:
        pipeline, texts = self._replica.pipeline, self._caller.texts
        if not texts or pipeline.texts.are_applied(texts):
            return False
        return pipeline.has_key(texts)  # Otherwise their rows have got a fault.

    def _continue(self, rest: Coroutine[Any, Any, Answers]) -> None:
        def end(response: bytes | Fault) -> None:
            rest.close()  # A task that is cancelled before it starts never awaits the coroutine.
            self._end(response)

        self.continuation = CallContinuation(self._finish(rest), self._deadline_s, end)

    async def _finish(self, rest: Coroutine[Any, Any, Answers]) -> bytes:
        try:
            answers = await rest
        except MustWait:
            return MUST_WAIT
        try:  # The sender may omit these texts from now on, even if their rows needed no log record.
            if self._has_unlogged_texts():
                await self._replica.log_texts(self._caller.texts, self._deadline_s, frees=True)
        except CallFailed as error:
            raise CallFailed(after_unknown(error.fault)) from error
        return encode_answers(*answers)

    def _end(self, response: bytes | Fault) -> None:
        self.response, on_end = response, self._on_end
        del self._on_end  # It refers to the request, which refers to this object.
        on_end()


class StepsPart(Part):
    """Ordinary steps, or runs and settlements."""

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        replica, caller, deadline_s = self._replica, self._caller, self._deadline_s
        if caller.epoch is not None:
            require_current_router(caller.epoch, self._sender, replica)
            if len(rows) and must_check_ids(self._sender, replica):
                self._caller = caller = replace(caller, has_unclaimed_ids=True)
        write: Steps | Runs
        if is_run_payload(payload):
            write = wrap_runs(*read_valid_runs(rows, payload, replica.identity.group), caller, deadline_s)
            is_held = bool(replica.prepare_gate.waiters) or mask_skipped_rows(replica, write.items.record) is not None
        else:
            write = wrap_steps(read_valid_steps(bytes(rows), payload, replica.identity.group), caller, deadline_s)
            is_held = has_obstacle(replica, write)
        if is_held or not (replica.pipeline.can_admit(write) and short_path.is_taken()):
            self._continue(self._submit_after_waiting(write.items.record))
        else:
            self._admit(write)

    def _respond(self, write: AnyWrite) -> None:
        if write.kind is RUNS:
            self._answer(encode_results(write.results), write.log_index)
            return
        answers = encode_step_responses(join_responses(write))
        if any(answers[_FLAGS_OFFSET :: STEP_RESPONSE.itemsize][: write.count]):
            self._continue(self._resolve_flags(write))
        else:
            self._answer(answers, write.log_index)

    async def _submit_after_waiting(self, record: StepRecord | RunRequest) -> Answers:
        replica, caller, deadline_s = self._replica, self._caller, self._deadline_s
        with WriteScope():
            if isinstance(record, RunRequest):
                results, log_index = await handle_runs(replica, record, caller, deadline_s)
                return encode_results(results), log_index
            result = await handle_steps(replica, record, caller, deadline_s, check_stored_first=caller.attempt > 1)
        return encode_step_responses(result.answers), result.log_index

    async def _resolve_flags(self, write: Steps) -> Answers:
        result = StepBatchResult(join_responses(write), write.log_index)
        with WriteScope(write):
            result = await resolve_step_flags(self._replica, write.items.record, result, self._caller, self._deadline_s)
        return encode_step_responses(result.answers), result.log_index


class TransfersPart(Part):
    """Transfers and chains that run entirely in this group."""

    caller_rows: list[int]
    """The number of rows of each caller."""

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        replica, sender = self._replica, self._sender
        if must_check_ids(sender, replica):
            self._caller = replace(self._caller, has_unclaimed_ids=True)
        require_current_router(sender.epoch or 0, sender, replica)
        transfers = as_words(rows)
        require_count(len(transfers), "rows")
        if rows.readonly or not transfers.flags.aligned:
            transfers = transfers.copy()
        refuse_commands(transfers)
        for end in accumulate(self.caller_rows[:-1]):
            if end and ends_in_open_chain(rows[: end * RECORD_BYTES]):
                raise build_invalid_part_error(
                    "a router's request is malformed: it assigns the legs of one chain to different callers; report "
                    "this as a bug"
                )
        self._transfers, self._caller = transfers, (caller := bind_to_placement(self._caller, replica))
        write = wrap_rows(TRANSFERS, transfers, caller, self._deadline_s, caller.texts)
        is_usual = not (find_item_faults(transfers, []) or is_probably_stored(replica, transfers[-1:]))
        if is_usual and can_post_at_once(replica, write) and short_path.is_taken():
            self._admit(write)
        else:
            self._continue(self._post(None))

    def _respond(self, write: AnyWrite) -> None:
        if has_plain_outcomes(self._replica, write) and mask_open_amounts(self._transfers) is None:
            log_index = serialize_log_index(self._replica.identity.group, write.log_index)
            self._answer(serialize_packed_results(bytes(write.results), log_index), 0)
        else:
            self._continue(self._post(write))

    async def _post(self, ended: Transfers | None) -> Answers:
        """Post the transfers like a caller's batch, or continue from their ended write."""
        caller = self._caller
        batch = Batch(self._transfers, True, caller.attempt, [], caller.is_shared, caller.texts)
        request = PostRequest(batch, [], caller, self._sender)
        if ended is None:
            return await serve_post(self._replica, request, self._deadline_s, None), 0
        return await finish_post(self._replica, request, ended, self._deadline_s, None), 0


class ClaimsPart(Part):
    """Claims of ids that hash to this group's slots."""

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        if not (settings := self._replica.settings()).unique_ids:  # The setting must be logged first.
            raise MustWait
        caller = Caller(self._caller.identity, 1, epoch=settings.placement_epoch)
        self._admit(wrap_claims(payload, caller, self._deadline_s))

    def _respond(self, write: AnyWrite) -> None:
        are_all_first = 0 not in write.results.is_first.tobytes()
        self._answer(b"" if are_all_first else describe_claims(write).SerializeToString(), 0)


class LookupPart(Part):
    """A lookup that a router needs for its plans. It always has a task, because it may wait for a read barrier."""

    lookup: Lookup

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        self._continue(self._look_up(payload))

    async def _look_up(self, payload: bytes) -> Answers:
        answers = await self.lookup(self._replica, payload, self._caller, self._deadline_s)
        return answers, self._replica.machine.applied_index


def build_invalid_part_error(message: str) -> CallFailed:
    """Return the error for a malformed part."""
    return CallFailed(invalid(Reason.REQUEST_INVALID, message, field="parts"))


async def _return_answers(answers: bytes, log_index: int) -> Answers:
    return answers, log_index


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
