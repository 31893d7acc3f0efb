"""Sends transfers that run entirely in one group as a packed batch, and retries until every outcome is known."""

import asyncio
import time
from collections.abc import Callable, Container
from contextlib import nullcontext
from typing import Final, NamedTuple

import numpy as np
from google.rpc.status_pb2 import Status

from engine.commit_driver.steps import StepRequestOptions
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.records import Words
from engine.messages.batch import Batch
from engine.messages.texts import Texts, packed_texts, select_referenced_texts
from engine.rpc import faults
from engine.rpc.faults import MONEY_MAY_HAVE_MOVED, CallFailed, Fault, Logged, Reason
from engine.rpc.groups.group_client import (
    FINAL_TEXT_KEYS,
    RESENDS_WAITING,
    RETRY_ELSEWHERE_REASONS,
    TENTATIVE_POST,
    GroupClient,
    epoch_metadata,
)
from engine.rpc.tcp_transport.frames import POST_TRANSFERS, MessageParts, Metadata, join_parts
from engine.rpc.wire.posts import encode_packed_request
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from router.posting.network import LocalPostResponse

RETRYABLE_REASONS: Final = RETRY_ELSEWHERE_REASONS | {Reason.FATE_UNKNOWN}
RETRY_PAUSE_S: Final = 0.02
RETRY_RESERVE_S: Final = 0.05
"""No retry starts this close to the deadline, because a response with faults is better than no response."""
LONG_WAIT_S_MIN: Final = 1.0
"""The time threshold for retrying a post that failed because its group gave up waiting for another group.

The failed attempt must have taken at least this long, and at least this much time must remain until the deadline.
"""
_FOREIGN_STATUS: Final = faults.outcome_unknown(f"a group gave no outcome for this transfer; {MONEY_MAY_HAVE_MOVED}")
"""The fault that stands in for an item's status if the engine did not produce that status."""


class FinalResponse(NamedTuple):
    """A group's response in which every item's outcome is known, unless the deadline ended the retries."""

    data: bytes
    message: PostTransfersResponse
    """The parsed form of `data`."""
    follows_lost_attempt: bool = False
    """Whether an earlier attempt got no response and may still reach the group."""


async def post_local(
    client_of: Callable[[int], GroupClient],
    sent_as: StepRequestOptions,
    batch: Batch,
    texts: Texts,
    group: int,
    transfers: Words,
    deadline_s: float,
    is_tentative: bool,
) -> LocalPostResponse:
    """Post some of a batch's transfers, shape (n, 16), to one group, with their descriptions and text references.

    With its first four arguments bound, this is a `PostLocal`. `transfers` is sent without being copied, and must
    never be modified afterwards.
    """
    client = client_of(group)
    metadata: Metadata = (*sent_as.caller, *epoch_metadata(sent_as.placement_epoch), *[TENTATIVE_POST] * is_tentative)
    metadata, request = (*metadata, FINAL_TEXT_KEYS), encode_batch(batch, texts, transfers)
    if len(transfers) > 1 and not batch.is_shared:
        metadata = (*metadata, RESENDS_WAITING)
    with client.expect_prompt_response() if batch.is_shared else nullcontext():
        _, response, follows_lost_attempt = await post_with_retries(client, request, deadline_s, metadata)
    return read_local_response(response, follows_lost_attempt)


def encode_batch(batch: Batch, texts: Texts, transfers: Words) -> MessageParts:
    """Return a packed request for some of a batch's transfers, shape (n, 16), with their texts."""
    texts_field = b""
    if texts:
        used_texts = packed_texts(select_referenced_texts(transfers, texts))
        texts_field = PostTransfersRequest(texts=used_texts).SerializeToString()
    return encode_packed_request(transfers, max(batch.attempt, 1), texts_field, is_shared=batch.is_shared)


def read_local_response(response: PostTransfersResponse, follows_lost_attempt: bool) -> LocalPostResponse:
    """Convert a group's packed response to arrays and faults."""
    item_faults = [
        faults.with_item_index(faults.fault_from_status(item_fault.status) or _FOREIGN_STATUS, item_fault.index)
        for item_fault in response.faults
    ]
    log_index = max((entry.log_index for entry in response.log_indexes), default=0)
    results = np.frombuffer(response.packed_results, RESULT_DTYPE)
    return LocalPostResponse(results, item_faults, log_index, follows_lost_attempt)


async def post_with_retries(
    client: GroupClient, request: MessageParts, deadline_s: float, metadata: Metadata
) -> FinalResponse:
    """Send a request until every item's outcome is known or the deadline is near.

    Items that an earlier attempt posted come back as REPLAYED. `deadline_s` is on the monotonic clock. Raises
    `CallFailed`.
    """
    last_response: FinalResponse | None = None
    not_logged: set[int] | None = None
    """The indexes of the transfers that every attempt so far reported as not logged. None before the first response."""
    has_lost_attempt = False
    while True:
        sent_s = time.monotonic()
        try:
            data, follows_lost_attempt = await client.request(POST_TRANSFERS, request, deadline_s, metadata)
        except CallFailed as error:
            fault = faults.after_unknown(error.fault) if has_lost_attempt else error.fault
            has_lost_attempt |= fault.logged is not Logged.NO
            is_recalling = error.fault.reason == Reason.BUCKETS_CONTENDED and error.fault.logged is Logged.UNKNOWN
            if _gave_up_early(error.fault, sent_s, deadline_s, is_recalling=is_recalling):
                continue
            if last_response is None:
                raise CallFailed(fault) from error
            if has_lost_attempt and _mark_in_doubt(_item_faults(last_response.message), ()):
                last_response = last_response._replace(data=last_response.message.SerializeToString())
            return last_response._replace(follows_lost_attempt=has_lost_attempt)
        has_lost_attempt |= follows_lost_attempt
        message = PostTransfersResponse.FromString(data)
        item_faults = _item_faults(message)
        not_logged_now = {item_fault.item for item_fault in item_faults if item_fault.fault.logged is Logged.NO}
        if has_lost_attempt:
            not_logged = set()
        not_logged = not_logged_now if not_logged is None else not_logged_now & not_logged
        if _mark_in_doubt(item_faults, not_logged):
            data = message.SerializeToString()
        last_response = FinalResponse(data, message, has_lost_attempt)
        retryable_faults = [
            item_fault.fault
            for item_fault in item_faults
            if item_fault.fault.reason in RETRYABLE_REASONS or _gave_up_early(item_fault.fault, sent_s, deadline_s)
        ]
        if not retryable_faults:
            return last_response
        client.update_leader_from_fault(retryable_faults[0])
        if time.monotonic() + RETRY_PAUSE_S + RETRY_RESERVE_S >= deadline_s:
            return last_response
        await asyncio.sleep(RETRY_PAUSE_S)
        request = next_attempt(join_parts(request))


def _gave_up_early(fault: Fault, sent_s: float, deadline_s: float, *, is_recalling: bool = False) -> bool:
    """Return whether the group gave up waiting for another group or a recall while there is time for a retry."""
    has_time = sent_s + LONG_WAIT_S_MIN <= time.monotonic() <= deadline_s - LONG_WAIT_S_MIN
    return has_time and (is_recalling or fault.reason == Reason.GROUP_UNREACHABLE)


class _ItemFault(NamedTuple):
    """The fault of one item in a PostTransfers response."""

    item: int
    fault: Fault
    status: Status
    """The status message inside the response, which can be modified in place."""


def _item_faults(response: PostTransfersResponse) -> list[_ItemFault]:
    """Return the engine's per-item faults from a response."""
    if not response.faults and not response.results:
        return []
    statuses = [(entry.index, entry.status) for entry in response.faults]
    statuses += [
        (item, entry.fault) for item, entry in enumerate(response.results) if entry.WhichOneof("answer") == "fault"
    ]
    parsed_faults = ((item, faults.fault_from_status(status), status) for item, status in statuses)
    return [_ItemFault(item, fault, status) for item, fault, status in parsed_faults if fault is not None]


def _mark_in_doubt(item_faults: list[_ItemFault], not_logged: Container[int]) -> bool:
    """Change the fault "not logged" to "outcome unknown" for every transfer whose index is not in `not_logged`.

    Returns whether any fault changed.
    """
    changes = [faults.mark_status_unknown(status) for item, _, status in item_faults if item not in not_logged]
    return any(changes)


def mark_faults_in_doubt(response: bytes) -> bytes:
    """Change every item fault of a serialized response to "outcome unknown", because an earlier attempt was lost."""
    message = PostTransfersResponse.FromString(response)
    return message.SerializeToString() if _mark_in_doubt(_item_faults(message), ()) else response


def next_attempt(request: bytes) -> bytes:
    """Return a serialized `PostTransfersRequest` with its attempt number increased."""
    retry = PostTransfersRequest.FromString(request)
    retry.attempt = max(retry.attempt, 1) + 1
    return retry.SerializeToString()
