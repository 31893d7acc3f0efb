"""Posts a batch: reads the request, validates its items, logs the valid ones, and returns the results in order."""

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from engine.access.callers import denied_transfers
from engine.core.apply.batch_io import NO_POSITION
from engine.core.formats.records import Words
from engine.messages.batch import Batch, find_item_faults, read_batch, refuse_commands
from engine.messages.moved_amounts import mask_open_amounts
from engine.messages.responses import BatchResponse, Results, empty_results, serialize_post_response
from engine.messages.texts import NO_TEXTS, Texts
from engine.rpc.faults import CallFailed, Fault, with_item_index
from engine.rpc.groups.group_client import BULK_CALLS, MERGED_CALLS, ROW_CALLERS_KEY, ROW_CALLERS_MAX, TENTATIVE_POST
from engine.rpc.grpc.server import Context
from engine.service.api.redirects import report_redirects
from engine.service.callers import (
    RequestMetadata,
    bind_to_placement,
    check_router,
    must_check_ids,
    parse_request_metadata,
    peer_address,
    truncate_identity,
)
from engine.service.lookups import is_probably_stored, run_lookup
from engine.service.pipeline.submission import Caller, Priority, RouteCheck, Submission, words_of_results
from engine.service.pipeline.write_scope import WriteScope
from engine.service.reading.moved_amounts import read_moved_amounts
from engine.service.replica import Replica
from engine.service.split.buckets import defer_cross_group_retries
from engine.storage.reading.stored_outcomes import read_stored_results

CountResults: TypeAlias = Callable[[Results, list[Fault]], None]
"""Callback that records a batch's results and faults in the metrics."""


class PostRequest(msgspec.Struct, frozen=True):
    """A parsed and authorized PostTransfers request."""

    batch: Batch
    faults: list[Fault]
    """The transfers that could not be decoded, or that the caller may not post."""
    caller: Caller
    sender: RequestMetadata


def read_post_request(data: bytes, context: Context, sender: RequestMetadata, caller: Caller) -> PostRequest:
    """Parse a serialized `PostTransfersRequest`, and check its caller's roles. Raises `CallFailed`.

    `sender` and `caller` come from `check_sender`.
    """
    batch = read_batch(data)
    refuse_commands(batch.words)
    faults = batch.faults
    if denials := denied_transfers(context, batch.words):
        faults = sorted((index_faults_by_item(denials) | index_faults_by_item(faults)).values(), key=fault_item_index)
    caller = msgspec.structs.replace(caller, attempt=batch.attempt, is_shared=batch.is_shared)
    if batch.is_shared and 1 < len(batch.words) <= ROW_CALLERS_MAX:
        row_callers = dict(context.invocation_metadata() or ()).get(ROW_CALLERS_KEY)
        if isinstance(row_callers, str) and len(identities := row_callers.split()) == len(batch.words):
            caller = msgspec.structs.replace(caller, row_identities=tuple(map(truncate_identity, identities)))
    return PostRequest(batch, faults, caller, sender)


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
    )
    return sender, bind_to_placement(caller, replica)


async def serve_post(replica: Replica, request: PostRequest, deadline_s: float, count: CountResults | None) -> bytes:
    """Post a request's transfers, and return the serialized `PostTransfersResponse`. Raises `CallFailed`."""
    batch = request.batch
    with WriteScope():
        response = await post(replica, batch.words, request.faults, request.caller, deadline_s, batch.texts)
        return await _serialize_response(replica, request, response, deadline_s, count)


async def finish_post(
    replica: Replica, request: PostRequest, submission: Submission, deadline_s: float, count: CountResults | None
) -> bytes:
    """Do the rest of `serve_post` for a request of valid transfers whose submission has ended. Raises `CallFailed`."""
    with WriteScope(submission):
        if not submission.has_no_flags:
            await replica.resolve_flags(submission, request.batch.words, deadline_s)
        response = report_redirects(replica, _build_response(replica, submission), request.caller)
        return await _serialize_response(replica, request, response, deadline_s, count)


async def _serialize_response(
    replica: Replica, request: PostRequest, response: BatchResponse, deadline_s: float, count: CountResults | None
) -> bytes:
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
            replica.note_duplicates(len(rows))
            return BatchResponse(results, [], ((replica.identity.group, replica.machine.applied_index),))
    return _build_response(replica, await replica.post(rows, caller, deadline_s, texts))


def _build_response(replica: Replica, submission: Submission) -> BatchResponse:
    """Return the response to a batch whose items were all submitted. Raises `CallFailed` if none got a result."""
    if submission.missing:
        _raise_if_all_missing(submission)
        return _merge_results(replica, np.arange(submission.count), submission.count, [], submission)
    return BatchResponse(submission.results, [], ((replica.identity.group, submission.log_index),))


async def _post_valid(
    replica: Replica, rows: Words, faults: list[Fault], caller: Caller, deadline_s: float, texts: Texts
) -> BatchResponse:
    """Post the batch items that passed validation, and merge their results with the faults of the invalid items."""
    is_valid = np.ones(len(rows), np.bool_)
    is_valid[[fault_item_index(fault) for fault in faults]] = False
    items = np.flatnonzero(is_valid)
    if not len(items):
        return BatchResponse(empty_results(len(rows)), faults, ())
    submission = await replica.post(np.ascontiguousarray(rows[items]), caller.select_rows(is_valid), deadline_s, texts)
    return _merge_results(replica, items, len(rows), faults, submission)


def _raise_if_all_missing(submission: Submission) -> None:
    """Fail the whole call if every item of the batch has the same fault, instead of repeating that fault per item.

    This does not apply to a batch that several callers share, unless it is part of a combined request.
    """
    if (submission.caller.is_shared and not submission.caller.never_waits) or sum(
        missing_range.rows for missing_range in submission.missing
    ) < submission.count:
        return
    if len({missing_range.fault for missing_range in submission.missing}) == 1:
        raise CallFailed(submission.missing[0].fault)


def _merge_results(
    replica: Replica, items: npt.NDArray[np.int64], count: int, validation_faults: list[Fault], submission: Submission
) -> BatchResponse:
    """Merge the outcomes of posted items and the validation faults into one response for a batch of `count` items.

    `items`, shape (m,), gives the index in the batch of each posted item.
    """
    results, faults = empty_results(count), list(validation_faults)
    words_of_results(results)[items] = words_of_results(submission.results)
    for missing_range in submission.missing:
        missing_items = items[missing_range.first : missing_range.first + missing_range.rows]
        results["position"][missing_items] = NO_POSITION
        faults += [with_item_index(missing_range.fault, int(item)) for item in missing_items]
    return BatchResponse(
        results, sorted(faults, key=fault_item_index), ((replica.identity.group, submission.log_index),)
    )


def fault_item_index(fault: Fault) -> int:
    """Return the index of the batch item that a fault concerns."""
    return fault.item or 0


def index_faults_by_item(faults: list[Fault]) -> dict[int, Fault]:
    """Map each batch item's index to its fault."""
    return {fault_item_index(fault): fault for fault in faults}
