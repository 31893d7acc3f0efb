"""Rows that lie in one group whole: sent there as a packed batch, until no item's fate is open."""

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
"""An answer with faults is better than none: no further try in the last moments before the deadline."""
WAITED_S_MIN: Final = 1.0
"""A group that waited so long for another one is asked again if so much is left: only the attempt's time was over."""
_PACKED_TAG: Final = b"\x12"
_ATTEMPT_TAG: Final = b"\x18"
_SHARED: Final = b"\x20\x01"


class Closed(NamedTuple):
    """A group's answer in which no item's fate is open, unless the deadline was near."""

    data: bytes
    message: PostTransfersResponse
    """The same, read."""
    follows_lost: bool = False
    """An earlier attempt was not answered, and may still arrive."""


class Epochs(NamedTuple):
    """What rows were placed by."""

    placement: int
    splits: int
    """The newest epoch of the map of split accounts, if that placed some of them; else 0."""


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
    """Post rows, shape (n, 16), placed by these epochs, with their part of `texts`; raises `CallFailed`."""
    rows = words.tobytes()
    tail = encode_varint(max(attempt, 1)) + (_SHARED if is_shared else b"")
    request = b"".join((_PACKED_TAG, encode_varint(len(rows)), rows, _ATTEMPT_TAG, tail))
    if texts:
        request += PostTransfersRequest(texts=packed_texts(needed(words, texts))).SerializeToString()
    metadata: Metadata = (*caller, *by_epoch(epochs.placement))
    if epochs.splits:
        metadata = (*metadata, (SPLIT_EPOCH_KEY, str(epochs.splits)))
    with client.answers_soon() if is_shared else nullcontext():
        _, response, follows_lost = await post_until_closed(client, request, deadline_s, metadata)
    found = [_fault_of(one.index, faults.fault_of(one.status)) for one in response.faults]
    log_index = max((one.log_index for one in response.log_indexes), default=0)
    return LocalAnswers(np.frombuffer(response.packed_results, RESULT), found, log_index, follows_lost)


async def post_until_closed(client: GroupClient, request: bytes, deadline_s: float, metadata: Metadata) -> Closed:
    """Send until no item's fate is open, or the deadline is near; what was posted meanwhile comes back REPLAYED.

    deadline_s: on the monotonic clock. Raises `CallFailed`.
    """
    closed: Closed | None = None
    denied: set[int] | None = None
    """Items of which all that was sent so far was answered, and said to be not logged; None: nothing was sent."""
    while True:
        sent_s = time.monotonic()
        try:
            answer, follows_lost = await client.ask(POST_TRANSFERS, request, deadline_s, metadata)
        except CallFailed as failed:
            if failed.fault.logged is Logged.NO and _waits_on(failed.fault, sent_s, deadline_s):
                continue
            if closed is None:
                raise
            if failed.fault.logged is not Logged.NO:  # what was denied before may be logged by now
                _doubt(_faults_of(closed.message), ())
                return Closed(closed.message.SerializeToString(), closed.message, follows_lost=True)
            return closed  # it says of each item what is known
        message = PostTransfersResponse.FromString(answer)
        found = _faults_of(message)
        told = {one.item for one in found if one.fault.logged is Logged.NO}
        if follows_lost:
            denied = set()
        denied = told if denied is None else told & denied
        if _doubt(found, denied):
            answer = message.SerializeToString()
        closed = Closed(answer, message, follows_lost or (closed is not None and closed.follows_lost))
        again = [one.fault for one in found if one.fault.reason in AGAIN or _waits_on(one.fault, sent_s, deadline_s)]
        if not again:
            return closed
        client.heed(again[0])
        if time.monotonic() + RETRY_PAUSE_S + RETRY_RESERVE_S >= deadline_s:
            return closed
        await asyncio.sleep(RETRY_PAUSE_S)
        request = _next_attempt(request)


def _waits_on(fault: Fault, sent_s: float, deadline_s: float) -> bool:
    """Whether a group has given up waiting for another one sooner than the caller does."""
    return (
        fault.reason == Reason.GROUP_UNREACHABLE
        and sent_s + WAITED_S_MIN <= time.monotonic() <= deadline_s - WAITED_S_MIN
    )


class _ItemFault(NamedTuple):
    item: int
    fault: Fault
    status: Status
    """As it stands in the answer."""


def _faults_of(answer: PostTransfersResponse) -> list[_ItemFault]:
    """Return the engine's faults in an answer."""
    if not answer.faults and not answer.results:
        return []
    statuses = [(one.index, one.status) for one in answer.faults]
    statuses += [(item, one.fault) for item, one in enumerate(answer.results) if one.WhichOneof("answer") == "fault"]
    found = ((item, faults.fault_of(status), status) for item, status in statuses)
    return [_ItemFault(item, fault, status) for item, fault, status in found if fault is not None]


def _doubt(found: list[_ItemFault], denied: Container[int]) -> bool:
    """Let an answer deny no other items than these; return whether that changed it."""
    return bool([one for one in found if one.item not in denied and faults.doubt(one.status)])


def _next_attempt(request: bytes) -> bytes:
    again = PostTransfersRequest.FromString(request)
    again.attempt = max(again.attempt, 1) + 1
    return again.SerializeToString()


def _fault_of(item: int, fault: Fault | None) -> Fault:
    """A status that is not ours says nothing of the item's fate."""
    return faults.at_item(fault or faults.fate_unknown("a group gave no outcome; ask again with the same ids"), item)
