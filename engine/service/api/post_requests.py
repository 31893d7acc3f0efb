"""Serves `PostTransfers`: checks the form of a batch and its caller's roles, and hands its rows to the pipeline.

A live post of up to a few hundred transfers is a `SinglePost`, which needs no task (`engine.rpc.short_calls`). If its
transfers get plain outcomes, the response leaves from the callback that ends its write. In every other case, such as an
invalid transfer, a retry or a transfer in doubt, a task continues from the point that was reached. That task runs the
coroutines which serve any other batch, starting at `serve_post`.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Final, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from engine import short_path
from engine.access.callers import denied_transfers, may_post_anything
from engine.core.apply.batch_io import NO_POSITION, RESULT_DTYPE
from engine.core.checks.validation import SHORT_CHAIN_LEGS_MAX, SingleTransferValidator
from engine.core.formats.records import ID, RECORD_BYTES, Words, as_words
from engine.core.formats.texts import OPAQUE_MARK
from engine.host.shared_tasks import start_shared_task
from engine.messages.batch import Batch, find_item_faults, read_batch, refuse_commands
from engine.messages.moved_amounts import UNKNOWN_AMOUNT, has_open_amount, mask_open_amounts, start_moved_amounts
from engine.messages.opaque_keys import choose_keys, mask_doubtful, plan_second_attempt
from engine.messages.responses import BatchResponse, Results, empty_results, serialize_post_response
from engine.messages.texts import NO_TEXTS, Texts, select_referenced_texts
from engine.rpc.faults import CALLER_CANCELLED, INTERNAL_ERROR, CallFailed, Fault, after_unknown, with_item_index
from engine.rpc.groups.group_client import (
    BULK_CALLS,
    FINAL_TEXT_KEYS,
    MERGED_CALLS,
    ROW_CALLERS_KEY,
    ROW_CALLERS_MAX,
    TENTATIVE_POST,
)
from engine.rpc.grpc.server import Context
from engine.rpc.short_calls import CallContinuation, Reply
from engine.rpc.streams import SHORT_ROWS_MAX
from engine.rpc.wire.posts import (
    FIRST_ATTEMPT,
    SHARED_FIRST_ATTEMPT,
    TYPED_TRANSFER_TAG,
    encode_packed_header,
    serialize_log_index,
    serialize_packed_results,
)
from engine.service.api.redirects import report_redirects
from engine.service.callers import (
    RequestMetadata,
    bind_to_placement,
    check_router,
    is_forwarded,
    must_check_ids,
    name_sender,
    parse_request_metadata,
    peer_address,
    truncate_identity,
)
from engine.service.lookups import is_probably_stored, run_lookup
from engine.service.pipeline.kinds import TRANSFERS
from engine.service.pipeline.transfers import Transfers, has_flags, view_results, words_of_results, wrap_rows
from engine.service.pipeline.write import Caller, Priority, RouteCheck, WriteScope
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.moved_amounts import read_moved_amounts
from engine.service.reading.stored_keys import read_stored_keys
from engine.service.replica import Replica
from engine.service.split.buckets import defer_cross_group_retries, may_have_retries
from engine.storage.reading.stored_outcomes import read_stored_results
from engine.upgrade_gate.levels import LEVEL_13
from postingengine.v1.posting_service_pb2 import PostTransfersRequest

LOG: Final = logging.getLogger(__name__)

SENDERS_MAX: Final = 1024
"""Number of cached senders at which the cache is cleared."""
TYPED_REQUEST_BYTES_MAX: Final = 2048
"""Largest request of protobuf transfers that is accepted. It fits a short chain, or one transfer with its texts."""
SHARED_LOOKUP_S_MAX: Final = 0.25
"""The timeout of a turn's lookup of moved amounts. A request with less time left looks up its own amounts."""
_UNKNOWN_AMOUNT_BYTES: Final = UNKNOWN_AMOUNT.to_bytes(16)
_ROW_COUNTS: Final = {encode_packed_header(count): count for count in range(1, SHORT_ROWS_MAX + 1)}
"""The number of transfers in a short request, by the bytes with which it starts."""
_HEADER_SIZES: Final = sorted(set(map(len, _ROW_COUNTS)))
_BARE_OPTIONS: Final = (FIRST_ATTEMPT, SHARED_FIRST_ATTEMPT)
CountResults: TypeAlias = Callable[[Results, list[Fault]], None]
"""Callback that records a batch's results and faults in the metrics."""


class PostRequest(msgspec.Struct, frozen=True):
    """A parsed and authorized PostTransfers request."""

    batch: Batch
    faults: list[Fault]
    """The transfers that could not be decoded, or that the caller may not post."""
    caller: Caller
    sender: RequestMetadata
    sent: Batch | None = None
    """The batch before this replica chose the keys of its texts. None if it has no texts, or a router has done that."""


def read_post_request(
    replica: Replica, data: bytes, context: Context, sender: RequestMetadata, caller: Caller
) -> PostRequest:
    """Parse a serialized `PostTransfersRequest`, and check its caller's roles. Raises `CallFailed`.

    `sender` and `caller` come from `check_sender`.
    """
    has_final_keys = FINAL_TEXT_KEYS in (context.invocation_metadata() or ()) and is_forwarded(sender, context)
    batch = read_batch(data, has_final_keys=has_final_keys)
    refuse_commands(batch.words)
    faults = batch.faults
    if denials := denied_transfers(context, batch.words):
        faults = sorted((index_faults_by_item(denials) | index_faults_by_item(faults)).values(), key=fault_item_index)
    caller = msgspec.structs.replace(caller, attempt=batch.attempt, is_shared=batch.is_shared)
    if batch.is_shared and 1 < len(batch.words) <= ROW_CALLERS_MAX:
        row_callers = dict(context.invocation_metadata() or ()).get(ROW_CALLERS_KEY)
        if isinstance(row_callers, str) and len(identities := row_callers.split()) == len(batch.words):
            caller = msgspec.structs.replace(caller, row_identities=tuple(map(truncate_identity, identities)))
    if has_final_keys or not batch.texts:
        return PostRequest(batch, faults, caller, sender)
    return PostRequest(choose_keys(batch) if replica.gate.allows(LEVEL_13) else batch, faults, caller, sender, batch)


def check_sender(replica: Replica, context: Context, priority: Priority | None) -> tuple[RequestMetadata, Caller]:
    """Check the routing of a call, and return its metadata and the caller of a first attempt. Raises `CallFailed`."""
    sender = parse_request_metadata(context)
    check_router(sender, replica)
    router_metadata = () if sender.epoch is None else context.invocation_metadata() or ()
    is_merged = MERGED_CALLS in router_metadata
    caller = Caller(
        sender.identity or peer_address(context),
        1,
        Priority.LIVE if is_merged and BULK_CALLS not in router_metadata else priority,
        epoch=sender.epoch,
        is_merged=is_merged,
        resends_waiting=is_merged or sender.resends_waiting,
        is_tentative=TENTATIVE_POST in router_metadata,
        has_unclaimed_ids=must_check_ids(sender, replica),
        plan_flags=0 if sender.epoch is None else sender.plan_flags,
    )
    return sender, bind_to_placement(caller, replica)


class SinglePostHandler:
    """Accepts the single posts of one stream, or of all routers. Use it only on the event loop."""

    def __init__(self, replica: Replica, count: CountResults | None) -> None:
        """`count` records the results in the metrics. It is None if a router has already counted them."""
        self.replica, self.count, self.validator = replica, count, SingleTransferValidator()
        self._senders: dict[object, tuple[RequestMetadata, Caller]] = {}
        self._group_facts: tuple[object, ...] = ()
        """Everything about the group on which the entries of `_senders` depend."""
        self._context: Context | None = None

    def accept(self, data: bytes, context: Context) -> SinglePost | None:
        """Accept a serialized `PostTransfersRequest` with few transfers. Implements `ShortHandler`."""
        for start in _HEADER_SIZES:
            if count := _ROW_COUNTS.get(bytes(data[:start])):
                end = start + count * RECORD_BYTES
                packed, options = bytes(data[start:end]), bytes(data[end : end + len(SHARED_FIRST_ATTEMPT) + 1])
                is_bare, is_shared = options in _BARE_OPTIONS, options.startswith(SHARED_FIRST_ATTEMPT)
                is_short = end <= len(data)
                break
        else:
            request = _parse_short_typed_request(data)
            packed, is_bare, is_short, is_shared = b"", False, request is not None, bool(request and request.shared)
        if not (is_short and short_path.is_taken()):
            return None
        return SinglePost(self, data, packed, context, is_bare=is_bare, is_shared=is_shared)

    def name_sender(self, context: Context) -> tuple[str, object]:
        """Return the name by which turns await a sender, and its key for `check_sender`. A stream keeps both."""
        if context is not self._context:
            name = name_sender(parse_request_metadata(context), context)
            self._context, self._names = context, (name, (context.invocation_metadata(), context.peer()))
        return self._names

    def check_sender(self, key: object, context: Context) -> tuple[RequestMetadata, Caller]:
        """Return the result of `check_sender`, which is cached because a sender repeats its metadata with each post."""
        replica, state = self.replica, self.replica.machine.ledger_state
        facts = state.settings, state.is_source_copy, replica.identity, replica.buckets.has_buckets
        if facts != self._group_facts or len(self._senders) >= SENDERS_MAX:
            self._senders.clear()
        self._group_facts = facts
        if (sender := self._senders.get(key)) is None:
            sender = self._senders[key] = check_sender(replica, context, None)
        return sender


class SinglePost:
    """An accepted post within this group. Implements `ShortCall` and `WaitingPost`. Use it only on the event loop."""

    write: Transfers
    _request: PostRequest | None = None
    """The parsed request, unless the rows are all that it contains."""
    _cancel: Callable[[], None] | None = None
    _reply: Reply | None = None
    _amount_readers: list[SinglePost] | None = None
    """The posts of this post's turn that wait for one lookup of the amounts that they moved."""

    def __init__(
        self,
        handler: SinglePostHandler,
        data: bytes,
        packed: bytes,
        context: Context,
        *,
        is_bare: bool,
        is_shared: bool,
    ) -> None:
        """`packed` is empty for a typed request. A bare request is a first attempt without texts or other options."""
        self._handler, self._data, self.packed, self._context = handler, data, packed, context
        self._is_bare, self._is_shared = is_bare, is_shared

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Admit the request at once, or in the next turn if several callers share it."""
        pipeline, self._deadline_s, self._reply = self._handler.replica.pipeline, deadline_s, reply
        turns, (self._sender, self._sender_key) = pipeline.turns, self._handler.name_sender(self._context)
        self._began_s = turns.begin_post(self._sender)
        if self._is_shared and (len(self.packed) != RECORD_BYTES or turns.is_requested or turns.is_busy):
            pipeline.post_in_turn(self)
        else:
            self._admit(b"")

    def submit(self, valid_rows: bytes, turn_posts: list[SinglePost]) -> None:
        """Admit the request in its turn, unless its caller has left."""
        if self._reply is not None:
            self._amount_readers = turn_posts
            self._handler.replica.pipeline.turns.open_batch(self, len(self.packed) // RECORD_BYTES)
            self._admit(valid_rows)

    def cancel(self) -> None:
        """End the call. Its transfers are not logged if they are still waiting."""
        if self._cancel is None:
            self._respond(CALLER_CANCELLED)
        else:
            self._cancel()

    def _admit(self, valid_rows: bytes) -> None:
        replica = self._handler.replica
        try:
            if self._wrap(valid_rows) and can_post_at_once(replica, self.write):
                replica.pipeline.admit(write := self.write)
                write.on_end, self._cancel = self.respond_after_end, partial(write.end, CALLER_CANCELLED)
                replica.pipeline.wake_for(write)
            else:
                self._continue(serve_post(replica, self._get_request(), self._deadline_s, self._handler.count))
        except CallFailed as error:
            self._respond(error.fault)
        except Exception:
            LOG.exception("a post failed with an unexpected error, so its caller must retry: report this as a bug")
            self._respond(INTERNAL_ERROR)

    def _wrap(self, valid_rows: bytes) -> bool:
        """Check the request, and create its write if all rows are valid and allowed. Raises `CallFailed`."""
        validator, packed, texts = self._handler.validator, self.packed, NO_TEXTS
        self._metadata, caller = self._handler.check_sender(self._sender_key, self._context)
        # A router's shared batch may name a caller per row, which only the parser reads.
        names_callers = self._is_shared and caller.is_router and len(packed) > RECORD_BYTES
        is_bare = self._is_bare and not names_callers and OPAQUE_MARK not in packed and may_post_anything(self._context)
        if is_bare and (valid_rows or validator.is_valid(packed) or validator.are_valid(packed)):
            caller = replace(caller, is_shared=True) if self._is_shared else caller
        else:
            self._request = request = read_post_request(
                self._handler.replica, self._data, self._context, self._metadata, caller
            )
            # A later field of the message can replace the packed transfers with which it starts.
            rows, caller, texts = request.batch.words, request.caller, request.batch.texts
            self.packed = packed = rows.tobytes()
            if (
                request.faults
                or len(rows) > SHORT_ROWS_MAX
                or not (packed == valid_rows or validator.are_valid(packed))
            ):
                return False
            texts = texts and select_referenced_texts(rows, texts)
        self.write = wrap_rows(TRANSFERS, packed, caller, self._deadline_s, texts)
        return True

    def _get_request(self) -> PostRequest:
        if self._request is not None:
            return self._request
        return PostRequest(Batch(as_words(bytearray(self.packed)), True, 1, []), [], self.write.caller, self._metadata)

    def respond_after_end(self, write: Transfers) -> None:
        """Respond, or continue in a task if a transfer has no plain outcome or its amount needs a lookup."""
        replica, readers, self._amount_readers = self._handler.replica, self._amount_readers, None
        is_typed = self._request is not None and not self._request.batch.is_packed
        if write.fault is not None:
            return self._respond(write.fault)
        is_plain = has_plain_outcomes(replica, write)
        if is_plain and (request := self._request) is not None and request.sent is not None:
            is_plain = not mask_doubtful(request.sent, request.batch.words, view_results(write)).any()
        needs_amounts = has_open_amount(self.packed) and (is_typed or reports_amounts(self._metadata, replica))
        if is_plain and not needs_amounts:
            moved = start_moved_amounts(as_words(self.packed), view_results(write), None)[0] if is_typed else None
            return self.respond_with_amounts(moved, is_packed=not is_typed)
        has_time = self._deadline_s - replica.pipeline.loop.time() >= SHARED_LOOKUP_S_MAX
        if is_plain and readers is not None and not is_typed and has_time:
            if not readers:
                start_shared_task(_respond_with_amounts(replica, readers))
            return readers.append(self)
        return self._continue(finish_post(replica, self._get_request(), write, self._deadline_s, self._handler.count))

    def respond_with_amounts(self, moved: Words | None, *, is_packed: bool = True) -> None:
        """Respond with plain outcomes, and with the amounts moved, shape (n, 2), if the caller needs them."""
        handler, write, group = self._handler, self.write, self._handler.replica.identity.group
        if moved is None and is_packed:
            self._respond(serialize_packed_results(write.results, serialize_log_index(group, write.log_index)))
        else:
            response = BatchResponse(view_results(write), [], ((group, write.log_index),))
            self._respond(serialize_post_response(response, moved, is_packed=is_packed))
        if handler.count is not None:
            handler.count(view_results(write), [])

    def _continue(self, rest: Coroutine[object, object, bytes]) -> None:
        self._cancel = CallContinuation(rest, self._deadline_s, self._respond).cancel

    def _respond(self, response: bytes | Fault) -> None:
        # The callbacks refer to this object, and a reference cycle per post would need garbage collections.
        reply, self._reply, self._cancel, turns = self._reply, None, None, self._handler.replica.pipeline.turns
        if reply is not None:
            try:
                reply(response)
            except Exception:  # A failure to respond to one caller must not affect the other posts of its turn.
                LOG.exception(
                    "the response to a post could not be sent, so its caller must retry: report this as a bug"
                )
            turns.end_post(self._sender, self._began_s, len(self.packed) // RECORD_BYTES)
            turns.close_batch(self)


def can_post_at_once(replica: Replica, write: Transfers) -> bool:
    """Return whether valid transfers may skip `Replica.post`, and go straight to `Pipeline.admit`."""
    state = replica.machine.ledger_state
    if not replica.leads_log or state.settings is None or state.is_source_copy:
        return False
    needs_recall = replica.buckets.has_buckets and replica.recalls.needs_attention(as_words(write.items))
    return not needs_recall and replica.pipeline.can_admit(write)


def has_plain_outcomes(replica: Replica, write: Transfers) -> bool:
    """Return whether the results of an ended write are final, so that they need no `finish_post`."""
    if write.missing or has_flags(write):
        return False
    return not (replica.buckets.has_buckets and may_have_retries(view_results(write)))


async def _respond_with_amounts(replica: Replica, readers: list[SinglePost]) -> None:
    """Look up the open amounts of one turn's requests together. After a failure, each request tries again alone."""
    posts = readers.copy()
    readers.clear()
    rows = as_words(b"".join([post.packed for post in posts]))
    results = np.frombuffer(b"".join([post.write.results for post in posts]), RESULT_DTYPE)
    until_s, first, moved = asyncio.get_running_loop().time() + SHARED_LOOKUP_S_MAX, 0, None
    try:
        moved = await read_moved_amounts(replica, rows, results, mask_open_amounts(rows), until_s)
    except Exception:
        LOG.exception("a lookup of moved amounts failed with an unexpected error: report this as a bug")
    is_complete = moved is not None and _UNKNOWN_AMOUNT_BYTES not in moved.tobytes()
    for post in posts:
        try:
            if moved is not None and is_complete:
                post.respond_with_amounts(moved[first : (first := first + post.write.count)])
            else:
                post.respond_after_end(post.write)
        except Exception:  # A failure to respond to one caller must not affect the others.
            LOG.exception("the response to a post could not be sent, so its caller must retry: report this as a bug")


def _parse_short_typed_request(data: bytes) -> PostTransfersRequest | None:
    """Return a request if it has a few transfers as protobuf messages, and needs no read after its outcomes."""
    if len(data) > TYPED_REQUEST_BYTES_MAX or data[:1] != TYPED_TRANSFER_TAG:
        return None
    try:
        request = PostTransfersRequest.FromString(bytes(data))
    except DecodeError:
        return None
    return request if len(request.transfers) <= SHORT_CHAIN_LEGS_MAX and not request.with_balances else None


async def serve_post(replica: Replica, request: PostRequest, deadline_s: float, count: CountResults | None) -> bytes:
    """Post a request's transfers, and return the serialized `PostTransfersResponse`. Raises `CallFailed`."""
    batch = request.batch
    with WriteScope():
        response = await post(replica, batch.words, request.faults, request.caller, deadline_s, batch.texts)
        return await _serialize_response(replica, request, response, deadline_s, count)


async def finish_post(
    replica: Replica, request: PostRequest, write: Transfers, deadline_s: float, count: CountResults | None
) -> bytes:
    """Do the rest of `serve_post` for a request of valid transfers whose write has ended. Raises `CallFailed`."""
    with WriteScope(write):
        if has_flags(write):
            await replica.resolve_flags(write, request.batch.words, deadline_s)
        response = report_redirects(replica, _build_response(replica, write), request.caller)
        return await _serialize_response(replica, request, response, deadline_s, count)


async def _serialize_response(
    replica: Replica, request: PostRequest, response: BatchResponse, deadline_s: float, count: CountResults | None
) -> bytes:
    if request.sent is not None:
        response = await _compare_texts(replica, request, request.sent, response, deadline_s)
    if replica.recalls.buckets.has_buckets:
        deferred = await defer_cross_group_retries(replica, request.batch.words, response, deadline_s)
        response = response if deferred is response else report_redirects(replica, deferred, request.caller)
    if count is not None:
        count(response.results, response.faults)
    batch, moved = request.batch, None
    is_open = mask_open_amounts(batch.words)
    if not batch.is_packed or (
        is_open is not None and (request.caller.never_waits or reports_amounts(request.sender, replica))
    ):
        moved = await read_moved_amounts(replica, batch.words, response.results, is_open, deadline_s)
    return serialize_post_response(response, moved, is_packed=batch.is_packed)


async def _compare_texts(
    replica: Replica, request: PostRequest, sent: Batch, response: BatchResponse, deadline_s: float
) -> BatchResponse:
    """Do steps 3 and 4 of `engine.messages.opaque_keys`. Raises `CallFailed`."""
    rows, results = request.batch.words, response.results
    if not len(items := np.flatnonzero(mask_doubtful(sent, rows, results))):
        return response
    try:
        keys = await read_stored_keys(replica, rows[items, ID : ID + 2], CURRENT_STATE, deadline_s)
        stored_keys, may_be_opaque = dict(zip(items.tolist(), keys, strict=True)), replica.gate.allows(LEVEL_13)
        if (second := plan_second_attempt(sent, rows, results, stored_keys, may_be_opaque=may_be_opaque)) is None:
            return response
        caller = request.caller.select_rows(np.isin(np.arange(len(rows)), second.items))
        retry = await post(replica, second.rows, [], caller, deadline_s, second.texts)
    except CallFailed as error:
        raise CallFailed(after_unknown(error.fault)) from error
    return merge_retry(response, second.items.tolist(), retry)


def merge_retry(response: BatchResponse, items: list[int], retry: BatchResponse) -> BatchResponse:
    """Return a response in which some items have the results of their second attempt."""
    results = response.results.copy()
    results[items] = retry.results
    retry_faults = [with_item_index(fault, items[fault_item_index(fault)]) for fault in retry.faults]
    faults = sorted(response.faults + retry_faults, key=fault_item_index)
    return BatchResponse(results, faults, retry.log_indexes or response.log_indexes)


def reports_amounts(sender: RequestMetadata, replica: Replica) -> bool:
    """Return whether a sender needs the amounts moved. A router of several groups looks them up itself."""
    return sender.epoch is None or replica.settings().only_group == replica.identity.group


async def post(
    replica: Replica, rows: Words, faults: list[Fault], caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS
) -> BatchResponse:
    """Validate and post a batch of transfers or account commands, given as 128-byte rows of shape (n, 16).

    `faults` lists the items that failed decoding. `texts` holds the descriptions and text references that the rows
    refer to. Raises `CallFailed` if the batch was not admitted or no item got a result.
    """
    response = await _submit(replica, rows, find_item_faults(rows, faults), caller, deadline_s, texts)
    return response if caller.route_check is RouteCheck.NONE else report_redirects(replica, response, caller)


async def _submit(
    replica: Replica, rows: Words, all_faults: list[Fault], caller: Caller, deadline_s: float, texts: Texts
) -> BatchResponse:
    """Log the rows that have no fault, unless all of them have stored outcomes."""
    if all_faults:
        return await _post_valid(replica, rows, all_faults, caller, deadline_s, texts)
    if caller.never_waits and is_probably_stored(replica, rows[-1:]) and not replica.recalls.may_create_debts(rows):
        read = partial(read_stored_results, replica.machine, rows)
        results = await run_lookup(replica, read, len(rows), caller, deadline_s, is_linearizable=False)
        if results is not None:
            replica.pipeline.count_duplicates(len(rows))
            return BatchResponse(results, [], ((replica.identity.group, replica.machine.applied_index),))
    return _build_response(replica, await replica.post(rows, caller, deadline_s, texts))


def _build_response(replica: Replica, write: Transfers) -> BatchResponse:
    """Return the response to a batch whose items were all submitted. Raises `CallFailed` if none got a result."""
    if write.missing:
        _raise_if_all_missing(write)
        return _merge_results(replica, np.arange(write.count), write.count, [], write)
    return BatchResponse(view_results(write), [], ((replica.identity.group, write.log_index),))


async def _post_valid(
    replica: Replica, rows: Words, faults: list[Fault], caller: Caller, deadline_s: float, texts: Texts
) -> BatchResponse:
    """Post the batch items that passed validation, and merge their results with the faults of the invalid items."""
    is_valid = np.ones(len(rows), np.bool_)
    is_valid[[fault_item_index(fault) for fault in faults]] = False
    items = np.flatnonzero(is_valid)
    if not len(items):
        return BatchResponse(empty_results(len(rows)), faults, ())
    write = await replica.post(np.ascontiguousarray(rows[items]), caller.select_rows(is_valid), deadline_s, texts)
    return _merge_results(replica, items, len(rows), faults, write)


def _raise_if_all_missing(write: Transfers) -> None:
    """Fail the whole call if every item of the batch has the same fault, instead of repeating that fault per item.

    This does not apply to a batch that several callers share, unless it is part of a combined request.
    """
    if (write.caller.is_shared and not write.caller.never_waits) or sum(
        missing_range.rows for missing_range in write.missing
    ) < write.count:
        return
    if len({missing_range.fault for missing_range in write.missing}) == 1:
        raise CallFailed(write.missing[0].fault)


def _merge_results(
    replica: Replica, items: npt.NDArray[np.int64], count: int, validation_faults: list[Fault], write: Transfers
) -> BatchResponse:
    """Merge the outcomes of posted items and the validation faults into one response for a batch of `count` items.

    `items`, shape (m,), gives the index in the batch of each posted item.
    """
    results, faults = empty_results(count), list(validation_faults)
    words_of_results(results)[items] = words_of_results(view_results(write))
    for missing_range in write.missing:
        missing_items = items[missing_range.first : missing_range.first + missing_range.rows]
        results["position"][missing_items] = NO_POSITION
        faults += [with_item_index(missing_range.fault, int(item)) for item in missing_items]
    return BatchResponse(results, sorted(faults, key=fault_item_index), ((replica.identity.group, write.log_index),))


def fault_item_index(fault: Fault) -> int:
    """Return the index of the batch item that a fault concerns."""
    return fault.item or 0


def index_faults_by_item(faults: list[Fault]) -> dict[int, Fault]:
    """Map each batch item's index to its fault."""
    return {fault_item_index(fault): fault for fault in faults}
