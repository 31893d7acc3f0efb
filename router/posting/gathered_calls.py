"""Gathers the single transfers of concurrent PostTransfers calls into shared batches.

Callers with a generated gRPC stub often send one transfer per call, and forwarding each call by itself costs the
servers more than gRPC does. The router therefore batches such calls, as the Python client batches its posts.

1. A call is posted by itself unless its caller has several calls in progress, so that a quiet router adds no delay.
2. Otherwise the call waits until the previous batch has its first response and no more calls arrive, for at most
   `GATHER_S_MAX`. A busier cluster therefore gets fewer and larger batches. Only calls with the same identity and a
   similar timeout wait together, because a batch has one identity and one deadline.
3. Their transfers are posted as one shared batch, in which a slow transfer does not delay the others.
4. A call whose transfer gets no outcome is posted again by itself. It therefore gets the error that it would have got
   alone, except that the error says so if the batch may have logged the transfer.

Without TLS, a caller's identity is the address and port of its connection. In a cluster of one group, the connections
of one host still share a batch, and the leader records each transfer's own caller. The steps of cross-group transfers
cannot name several callers.

A call that is cancelled before step 3 is not posted. A later cancellation does not affect the batch.
"""

import asyncio
import logging
import math
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Any, Final, NamedTuple, TypeAlias, cast

import numpy as np
from google.protobuf.message import DecodeError

from engine.access.callers import get_caller_identity
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.checks.validation import faults_of
from engine.core.formats.records import LAST_WORD, LINKED_BIT, RECORD_BYTES, RECORD_WORDS, Words
from engine.core.outcomes import took_effect
from engine.messages.batch import batch_from_request, refuse_commands
from engine.messages.message_codec import transfers_to_rows
from engine.messages.moved_amounts import has_open_amount
from engine.messages.responses import BatchResponse, transfer_results
from engine.messages.texts import Texts, packed_texts, select_referenced_texts
from engine.rpc.faults import INTERNAL_ERROR, CallFailed, Fault, Logged, after_unknown, fault_from_status
from engine.rpc.groups.group_client import ROW_CALLERS_KEY, ROW_CALLERS_MAX
from engine.rpc.streams import SendPartialResponse
from engine.rpc.wire.posts import SINGLE_RESULT_PREFIX, packed_moved_field, serialize_typed_result
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.types_pb2 import Uint128
from router.posting.local_posts import mark_faults_in_doubt, next_attempt
from router.request_context import CALLER_KEY, AnonymousCaller, ServerContext, caller_metadata

SEPARATE_CALLS_MAX: Final = 3
"""A caller's calls are posted separately while it has at most this many in progress."""
GATHER_S_PER_CALL: Final = 0.0003
"""How long a batch may wait per call that its caller has in progress.

gRPC alone needs about this long for a call, so a router with that many calls could hardly respond sooner.
"""
GATHER_S_MAX: Final = 0.02
LOAD_WAIT_SHARE_MAX: Final = 0.125
"""Under load, a batch waits one round longer for the previous batch, but not beyond this share of its time."""
QUIET_SHARE: Final = 0.2
"""A batch starts early if no call has joined it for this share of its longest wait."""
TIMER_S_MIN: Final = 0.001
"""The resolution of the event loop's timers."""
RETURN_S_MAX: Final = 0.15
"""For this long after a batch, its caller is expected to make as many calls again."""
BATCH_CALLS_MAX: Final = ROW_CALLERS_MAX
TIME_LEFT_S_MIN: Final = 0.05
"""A call with less time than this until its deadline neither waits for a batch nor is posted again after a batch."""
REQUEST_BYTES_MAX: Final = 1024
"""A larger request cannot be a single transfer, so it is not parsed here."""
_PEER_ADDRESS: Final = re.compile(r"(ipv[46]:\S{1,64}):[0-9]{1,5}")

PostRequest: TypeAlias = Callable[[bytes, float, ServerContext, SendPartialResponse | None], Awaitable[bytes]]
"""A function that posts a serialized request by a monotonic deadline for a call's caller. It raises `CallFailed`."""
_Key: TypeAlias = tuple[str | bytes, int]
"""A caller's identity, and the binary exponent of a call's timeout."""

logger = logging.getLogger(__name__)


class _Call(NamedTuple):
    """A call that waits for its transfer to be posted in a shared batch."""

    message: PostTransfersRequest
    deadline_s: float
    context: ServerContext
    caller: str | bytes
    answer: asyncio.Future[bytes | Fault | None]
    """The call's serialized response, the reason why its transfer has no outcome, or None if it was left out."""


class _FormingBatch(NamedTuple):
    """A shared batch that more calls may still join."""

    calls: list[_Call]
    filled: asyncio.Future[None]
    """Completes when the batch has no room for another call."""


class CallGatherer:
    """Serves PostTransfers calls, and combines those with a single transfer. Use it only on the event loop."""

    def __init__(
        self,
        post: PostRequest,
        batch_calls_max: int = BATCH_CALLS_MAX,
        joins_connections: Callable[[], bool] = lambda: False,
        compute_round_s: Callable[[], float] = float,
    ) -> None:
        """`joins_connections` returns whether the unauthenticated connections of one host may share a batch."""
        self._joins_connections, self._compute_round_s = joins_connections, compute_round_s
        self._post, self._batch_calls_max = post, min(batch_calls_max, BATCH_CALLS_MAX)
        self._calls_in_progress = Counter[str | bytes]()
        self._recent_batch_sizes: dict[str | bytes, list[int]] = {}
        """The size of each batch of a caller, until `RETURN_S_MAX` after the batch has ended."""
        self._forming: dict[_Key, _FormingBatch] = {}
        self._latest_batches: dict[_Key, list[_Call]] = {}
        """The latest batch of each key, while it is being posted."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def post(self, request: bytes, deadline_s: float, context: ServerContext) -> bytes:
        """Post a serialized request by a monotonic deadline, and return its response. Raises `CallFailed`."""
        (_, caller), *trace = caller_metadata(context)
        left_s = deadline_s - time.monotonic()
        if trace or len(request) > REQUEST_BYTES_MAX or left_s < TIME_LEFT_S_MIN:
            return await self._post(request, deadline_s, context, None)
        address = _PEER_ADDRESS.fullmatch(caller) if isinstance(caller, str) else None
        is_joined = address is not None and get_caller_identity(context) is None and self._joins_connections()
        identity = address[1] if address is not None and is_joined else caller
        self._calls_in_progress[identity] += 1
        try:
            message = _parse_single_transfer(request) if self._concurrency(identity) > SEPARATE_CALLS_MAX else None
            if message is None:
                return await self._post(request, deadline_s, context, None)
            call = _Call(message, deadline_s, context, caller, asyncio.get_running_loop().create_future())
            self._join((identity, math.frexp(left_s)[1]), call)
            answer = await call.answer
            return answer if isinstance(answer, bytes) else await self._post_again(request, call, answer)
        finally:
            self._calls_in_progress[identity] -= 1
            if not self._calls_in_progress[identity]:
                del self._calls_in_progress[identity]

    def _concurrency(self, identity: str | bytes) -> int:
        """Estimate how many calls a caller makes at a time, including those that it is about to make again."""
        return max(self._calls_in_progress[identity], self._expected_batch_size(identity))

    def _expected_batch_size(self, identity: str | bytes) -> int:
        """Return the size of the caller's largest recent batch, or 0.

        The latest size would not do, because a small batch would shorten the next wait and so cause another small one.
        """
        return max(self._recent_batch_sizes.get(identity, ()), default=0)

    def _forget_batch(self, identity: str | bytes, size: int) -> None:
        self._recent_batch_sizes[identity].remove(size)
        if not self._recent_batch_sizes[identity]:
            del self._recent_batch_sizes[identity]

    async def _post_again(self, request: bytes, call: _Call, fault: Fault | None) -> bytes:
        """Post a call by itself, after its transfer got `fault` in a shared batch or was left out of it."""
        if fault and call.deadline_s - time.monotonic() < TIME_LEFT_S_MIN and fault.retry_after_ms is not None:
            raise CallFailed(fault)
        if fault is None or fault.logged is Logged.NO:
            return await self._post(request, call.deadline_s, call.context, None)
        try:
            # The higher attempt number attaches the call to any work that the batch left running.
            return mark_faults_in_doubt(await self._post(next_attempt(request), call.deadline_s, call.context, None))
        except CallFailed as error:
            raise CallFailed(after_unknown(error.fault)) from error

    def _join(self, key: _Key, call: _Call) -> None:
        batch = self._forming.get(key)
        if batch is None:
            batch = self._forming[key] = _FormingBatch([], asyncio.get_running_loop().create_future())
            task = asyncio.create_task(self._post_batch(key, batch))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        batch.calls.append(call)
        if len(batch.calls) >= self._batch_calls_max:
            del self._forming[key]
            batch.filled.set_result(None)

    async def _wait_for_calls(self, key: _Key, batch: _FormingBatch) -> list[_Call]:
        """Wait for the previous batch's first response, and then while more calls are likely to join soon.

        A full batch does not wait. Returns the batch's calls, which no other call can join afterwards.
        """
        started_s, (calls, filled) = time.monotonic(), batch
        answers: list[asyncio.Future[Any]] = [call.answer for call in self._latest_batches.get(key, ())]
        if answers and not filled.done():
            # Waiting for all of its responses would let a slow group delay the transfers of other groups.
            load_s = min(self._compute_round_s(), (calls[0].deadline_s - started_s) * LOAD_WAIT_SHARE_MAX)
            await asyncio.wait([filled, *answers], timeout=GATHER_S_MAX + load_s, return_when=asyncio.FIRST_COMPLETED)
        while not filled.done() and time.monotonic() < started_s + GATHER_S_MAX:
            size, wait_s = len(calls), min(GATHER_S_PER_CALL * self._concurrency(key[0]), GATHER_S_MAX)
            is_complete = size >= self._expected_batch_size(key[0]) > 0
            await asyncio.wait([filled], timeout=TIMER_S_MIN if is_complete else max(QUIET_SHARE * wait_s, TIMER_S_MIN))
            if len(calls) == size or time.monotonic() >= started_s + wait_s:
                break
        if not filled.done():
            del self._forming[key]
        return calls

    async def _post_batch(self, key: _Key, batch: _FormingBatch) -> None:
        calls = await self._wait_for_calls(key, batch)
        self._recent_batch_sizes.setdefault(key[0], []).append(len(calls))
        self._latest_batches[key], fault = calls, INTERNAL_ERROR
        try:
            batched_calls, rows, request = _build_batch([call for call in calls if not call.answer.done()])
            if len(batched_calls) < len(calls):
                batched_answers = {call.answer for call in batched_calls}
                _answer_rest([call for call in calls if call.answer not in batched_answers], None)
            if batched_calls:
                deadline_s, answer = (
                    min(call.deadline_s for call in batched_calls),
                    partial(_answer, batched_calls, rows),
                )
                answer(await self._post(request, deadline_s, _batch_context(key[0], batched_calls), answer))
        except CallFailed as error:
            fault = error.fault._replace(item=None)
        except Exception:
            logger.exception(
                "a batch of merged requests failed with an unexpected error, so their callers must retry with the "
                "same ids: report this as a bug"
            )
        finally:
            if self._latest_batches.get(key) is calls:
                del self._latest_batches[key]
            _answer_rest(calls, fault)
            asyncio.get_running_loop().call_later(RETURN_S_MAX, self._forget_batch, key[0], len(calls))


def _parse_single_transfer(request: bytes) -> PostTransfersRequest | None:
    """Parse the first attempt to post one transfer. Return None for any other request."""
    try:
        message = PostTransfersRequest.FromString(request)
    except DecodeError:
        return None
    is_single = (len(message.transfers), len(message.packed)) in ((1, 0), (0, RECORD_BYTES))
    return message if is_single and message.attempt <= 1 and not (message.shared or message.with_balances) else None


def _batch_context(identity: str | bytes, calls: list[_Call]) -> ServerContext:
    """Return a context that stays valid after any of the calls has ended.

    A call can be answered or cancelled before its batch ends. gRPC then frees the call, and `peer()` on its context
    crashes the process. An authenticated context is safe, because it holds a copy of the caller's name.

    Calls with the same name can have different rights, for example if a token names a router. The batch therefore gets
    the context with the fewest rights.
    """
    authenticated = [(sender, call.context) for call in calls if (sender := get_caller_identity(call.context))]
    if authenticated:
        return min(authenticated, key=lambda pair: pair[0].is_member)[1]
    callers = [call.caller for call in calls]
    if len(set(callers)) == 1:
        return cast(ServerContext, AnonymousCaller(((CALLER_KEY, callers[0]),)))
    row_callers = ROW_CALLERS_KEY, " ".join(map(str, callers))
    return cast(ServerContext, AnonymousCaller(((CALLER_KEY, identity), row_callers)))


def _build_batch(calls: list[_Call]) -> tuple[list[_Call], Words, bytes]:
    """Return the calls whose transfers are valid and unlinked, their rows, and the serialized request for them.

    The transfers are converted together, because that takes half of the time that separate conversions would.
    """
    rows, texts = np.zeros((len(calls), RECORD_WORDS), np.uint64), Texts()
    typed_indexes = [index for index, call in enumerate(calls) if not call.message.packed]
    # The row of a transfer that cannot be converted stays zero, which is invalid.
    rows[typed_indexes], _ = transfers_to_rows([calls[index].message.transfers[0] for index in typed_indexes], texts)
    for index, call in enumerate(calls) if len(typed_indexes) < len(calls) else ():
        if call.message.packed:
            with suppress(CallFailed):
                batch = batch_from_request(call.message)
                rows[index] = batch.words[0]
                texts |= batch.texts
    rows[rows[:, LAST_WORD] & LINKED_BIT != 0] = 0  # The flag would link the transfer to that of another call.
    refuse_commands(rows)
    is_valid = faults_of(rows) == 0
    rows = rows[is_valid]
    used_texts = packed_texts(select_referenced_texts(rows, texts)) if texts else None
    request = PostTransfersRequest(packed=rows.tobytes(), attempt=1, shared=True, texts=used_texts)
    return list(compress(calls, is_valid.tolist())), rows, request.SerializeToString()


def _answer(calls: list[_Call], rows: Words, response: bytes) -> None:
    """Answer the calls whose transfers have an outcome or a fault in a batch's partial or final response."""
    message = PostTransfersResponse.FromString(response)
    packed, size = message.packed_results, RESULT_DTYPE.itemsize
    moved = np.frombuffer(message.packed_moved, np.uint64).reshape(-1, 2) if message.packed_moved else None
    results = transfer_results(BatchResponse(np.frombuffer(packed, RESULT_DTYPE), [], ()), moved)
    log_indexes = PostTransfersResponse(log_indexes=message.log_indexes).SerializeToString()
    for index, (call, result) in enumerate(zip(calls, results, strict=True)):
        if not result.outcome or call.answer.done():
            continue
        if call.message.packed:
            other_fields = log_indexes if moved is None else log_indexes + packed_moved_field(moved[index].tobytes())
            call.answer.set_result(SINGLE_RESULT_PREFIX + packed[index * size : (index + 1) * size] + other_fields)
        else:
            if moved is None and not has_open_amount(rows[index].tobytes()):
                result.moved.CopyFrom(call.message.transfers[0].amount if took_effect(result.outcome) else Uint128())
            call.answer.set_result(serialize_typed_result(result.SerializeToString(), log_indexes))
    for item in message.faults:
        if not calls[item.index].answer.done():
            calls[item.index].answer.set_result((fault_from_status(item.status) or INTERNAL_ERROR)._replace(item=None))


def _answer_rest(calls: list[_Call], fault: Fault | None) -> None:
    for call in calls:
        if not call.answer.done():
            call.answer.set_result(fault)
