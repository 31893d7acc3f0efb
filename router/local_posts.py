"""Sends rows that run entirely in one group as a packed batch, and retries until every item's outcome is known."""

import asyncio
import time
from collections.abc import Container
from contextlib import nullcontext
from typing import Final, NamedTuple

import numpy as np
from google.rpc.status_pb2 import Status

from engine.core.batch_io import RESULT
from engine.core.records import Words
from engine.rpc import faults
from engine.rpc.batch import encode_varint
from engine.rpc.faults import CallFailed, Fault, Logged, Reason
from engine.rpc.group_client import ELSEWHERE, SPLIT_EPOCH_KEY, GroupClient, by_epoch
from engine.rpc.tcp_transport.frames import POST_TRANSFERS, Metadata
from engine.rpc.texts import NO_TEXTS, Texts, needed, packed_texts
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from router.cross_group.network import LocalAnswers

AGAIN: Final = ELSEWHERE | {Reason.FATE_UNKNOWN}
RETRY_PAUSE_S: Final = 0.02
RETRY_RESERVE_S: Final = 0.05
"""No retry starts this close to the deadline, because a response with faults is better than no response."""
WAITED_S_MIN: Final = 1.0
"""A post is retried if the group waited at least this long for another group and at least this much time remains."""
_PACKED_TAG: Final = b"\x12"
_ATTEMPT_TAG: Final = b"\x18"
_SHARED: Final = b"\x20\x01"


class Closed(NamedTuple):
    """A group's response in which every item's outcome is known, unless the deadline ended the retries."""

    data: bytes
    message: PostTransfersResponse
    """The parsed form of `data`."""
    follows_lost: bool = False
    """Whether an earlier attempt got no response and may still reach the group."""


class Epochs(NamedTuple):
    """The versions of the placement and of the split map that routed a batch."""

    placement: int
    splits: int
    """The split map's epoch if the map routed any of the rows, and otherwise 0."""


async def post_local(
    client: GroupClient,
    words: Words,
    attempt: int,
    epochs: Epochs,
    deadline_s: float,
    caller: Metadata,
    *,
    is_shared: bool = False,
    texts: Texts = NO_TEXTS,
) -> LocalAnswers:
    """Post rows, shape (n, 16), to one group, together with the texts that they refer to. Raises `CallFailed`."""
    rows = words.tobytes()
    tail = encode_varint(max(attempt, 1)) + (_SHARED if is_shared else b"")
    request = b"".join((_PACKED_TAG, encode_varint(len(rows)), rows, _ATTEMPT_TAG, tail))
    if texts:
        request += PostTransfersRequest(texts=packed_texts(needed(words, texts))).SerializeToString()
    metadata: Metadata = (*caller, *by_epoch(epochs.placement))
    if epochs.splits:
        metadata = (*metadata, (SPLIT_EPOCH_KEY, str(epochs.splits)))
    with client.answers_soon() if is_shared else nullcontext():
        _, response, follows_lost_attempt = await post_until_closed(client, request, deadline_s, metadata)
    item_faults = [_fault_of(item_fault.index, faults.fault_of(item_fault.status)) for item_fault in response.faults]
    log_index = max((entry.log_index for entry in response.log_indexes), default=0)
    return LocalAnswers(np.frombuffer(response.packed_results, RESULT), item_faults, log_index, follows_lost_attempt)


async def post_until_closed(client: GroupClient, request: bytes, deadline_s: float, metadata: Metadata) -> Closed:
    """Send a request until every item's outcome is known or the deadline is near.

    Items that an earlier attempt posted come back as REPLAYED. `deadline_s` is on the monotonic clock. Raises
    `CallFailed`.
    """
    last_response: Closed | None = None
    not_logged: set[int] | None = None
    """The items that every attempt so far reported as not logged. None before the first response."""
    while True:
        sent_s = time.monotonic()
        try:
            data, follows_lost_attempt = await client.ask(POST_TRANSFERS, request, deadline_s, metadata)
        except CallFailed as failed:
            if failed.fault.logged is Logged.NO and _waits_on(failed.fault, sent_s, deadline_s):
                continue
            if last_response is None:
                raise
            if failed.fault.logged is not Logged.NO:  # This attempt may have logged the items.
                _doubt(_faults_of(last_response.message), ())
                return Closed(last_response.message.SerializeToString(), last_response.message, follows_lost=True)
            return last_response  # The previous response is still accurate.
        message = PostTransfersResponse.FromString(data)
        item_faults = _faults_of(message)
        not_logged_now = {item_fault.item for item_fault in item_faults if item_fault.fault.logged is Logged.NO}
        if follows_lost_attempt:
            not_logged = set()
        not_logged = not_logged_now if not_logged is None else not_logged_now & not_logged
        if _doubt(item_faults, not_logged):
            data = message.SerializeToString()
        last_response = Closed(
            data, message, follows_lost_attempt or (last_response is not None and last_response.follows_lost)
        )
        retryable = [
            item_fault.fault
            for item_fault in item_faults
            if item_fault.fault.reason in AGAIN or _waits_on(item_fault.fault, sent_s, deadline_s)
        ]
        if not retryable:
            return last_response
        client.heed(retryable[0])
        if time.monotonic() + RETRY_PAUSE_S + RETRY_RESERVE_S >= deadline_s:
            return last_response
        await asyncio.sleep(RETRY_PAUSE_S)
        request = _next_attempt(request)


def _waits_on(fault: Fault, sent_s: float, deadline_s: float) -> bool:
    """Return whether the group gave up waiting for another group while the caller still has time for a retry."""
    return (
        fault.reason == Reason.GROUP_UNREACHABLE
        and sent_s + WAITED_S_MIN <= time.monotonic() <= deadline_s - WAITED_S_MIN
    )


class _ItemFault(NamedTuple):
    """The fault of one item in a PostTransfers response."""

    item: int
    fault: Fault
    status: Status
    """The status message inside the response, which can be modified in place."""


def _faults_of(answer: PostTransfersResponse) -> list[_ItemFault]:
    """Return the engine's per-item faults from a response."""
    if not answer.faults and not answer.results:
        return []
    statuses = [(entry.index, entry.status) for entry in answer.faults]
    statuses += [
        (item, entry.fault) for item, entry in enumerate(answer.results) if entry.WhichOneof("answer") == "fault"
    ]
    parsed = ((item, faults.fault_of(status), status) for item, status in statuses)
    return [_ItemFault(item, fault, status) for item, fault, status in parsed if fault is not None]


def _doubt(found: list[_ItemFault], denied: Container[int]) -> bool:
    """Change "not logged" to "outcome unknown" for all items outside `not_logged`, and return whether any changed."""
    return bool(
        [item_fault for item_fault in found if item_fault.item not in denied and faults.doubt(item_fault.status)]
    )


def _next_attempt(request: bytes) -> bytes:
    retry = PostTransfersRequest.FromString(request)
    retry.attempt = max(retry.attempt, 1) + 1
    return retry.SerializeToString()


def _fault_of(item: int, fault: Fault | None) -> Fault:
    """Return an item's fault. A status that the engine did not produce becomes "outcome unknown"."""
    return faults.at_item(
        fault or faults.fate_unknown("a group gave no outcome for this transfer; retry with the same ids"), item
    )
