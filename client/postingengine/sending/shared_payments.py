"""Lets the first attempts of concurrent payments share a call. docs/reference/clients.md gives the rules."""

import asyncio
from collections import Counter
from contextvars import Context
from itertools import islice
from typing import Final

import grpc

from postingengine.common import wire
from postingengine.common.faults import ErrorStatus
from postingengine.faults import decode_status
from postingengine.messages import log_index_pairs
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.gathering import FEW_TRANSFERS_MAX
from postingengine.sending.load_shedding import build_rejection
from postingengine.sending.stream import AttemptFailed
from postingengine.v1.payment_pb2 import Payment, PaymentResult, PostPaymentsRequest, PostPaymentsResponse

CALL_PAYMENTS_MAX: Final = 128
QUEUED_PAYMENTS_MAX: Final = 65_536
PAYMENT_LEGS_MAX: Final = 64
PAYMENT_BYTES_MAX: Final = 4096
TIME_LEFT_S_MIN: Final = 0.5
"""A payment with less time gets its own call, because a slow payment may delay a shared call."""
CALL_WAIT_S_MAX: Final = 0.1
"""A shared call delays the next one at most this long, because all of its payments may be slow."""
FULL_CALL_WAIT_S_MAX: Final = 0.01
_SHARED: Final = PostPaymentsRequest(shared=True).SerializeToString()
_NO_RESPONSE: Final = ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "the server did not respond in time")
_MALFORMED: Final = ErrorStatus(grpc.StatusCode.UNKNOWN, "the server's response does not have one result per payment")

type Reply = tuple[list[PaymentResult], tuple[tuple[int, int], ...]]
"""The results of some payments, and the groups and log indexes that cover them."""
type _Waiters = dict[asyncio.Future[Reply | ErrorStatus], tuple[bytes, float]]
"""The serialized request and the deadline of each caller, in order."""
type _Key = tuple[Endpoint, bool]
"""The endpoint and `with_balances`, which the payments of a shared call have in common."""


async def call_payments(endpoint: Endpoint, request: bytes, timeout_s: float) -> Reply:
    """Make one PostPayments call. Raises `AttemptFailed`."""
    response = PostPaymentsResponse.FromString(await endpoint.call(wire.POST_PAYMENTS, request, timeout_s))
    return response.results[:], log_index_pairs(response.log_indexes)


def _count_legs(payment: Payment) -> int:
    payees = sum([1 + len(destination.fees) for destination in payment.pay.destinations[:]])
    return len(payment.pay.sources) * payees + len(payment.conditions)


class SharedPayments:
    """The payments of a client that wait for a shared call. Use it only on the event loop."""

    def __init__(self) -> None:
        self._loop, self._unfinished = asyncio.get_running_loop(), Counter[_Key]()
        self._queues = dict[_Key, _Waiters]()
        """A queue exists only while its sender runs."""
        self._tasks = set[asyncio.Task[None]]()

    async def send(self, endpoint: Endpoint, request: PostPaymentsRequest, timeout_s: float) -> Reply | ErrorStatus:
        """Send a request of one payment, and return its reply, or the permanent fault that it got in a shared call.

        Another payment may have caused such a fault. Raises `AttemptFailed`, or `NotAdmitted` if the queue is full.
        """
        key, data = (endpoint, request.with_balances), request.SerializeToString()
        self._unfinished[key] += 1
        try:
            if not (
                (self._unfinished[key] > FEW_TRANSFERS_MAX or self._queues.get(key))
                and timeout_s >= TIME_LEFT_S_MIN
                and len(data) <= PAYMENT_BYTES_MAX
                and _count_legs(request.payments[0]) <= PAYMENT_LEGS_MAX
            ):
                return await call_payments(endpoint, data, timeout_s)
            reply = await self._share(key, data, timeout_s)
        finally:
            self._unfinished[key] -= 1
        if isinstance(reply, ErrorStatus) and reply.is_transient:
            raise AttemptFailed(reply)
        return reply

    async def close(self) -> None:
        """Wait for the shared calls, which all have deadlines."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def _share(self, key: _Key, request: bytes, timeout_s: float) -> Reply | ErrorStatus:
        if (waiters := self._queues.get(key)) is None:
            waiters = self._queues[key] = {}
            self._keep(self._loop.create_task(self._send_all(key, waiters), context=Context()))
        elif len(waiters) >= QUEUED_PAYMENTS_MAX:
            raise build_rejection()
        future: asyncio.Future[Reply | ErrorStatus] = self._loop.create_future()
        waiters[future] = request, self._loop.time() + timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            return _NO_RESPONSE._replace(logged="no" if future in waiters else "")
        finally:
            waiters.pop(future, None)

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _send_all(self, key: _Key, waiters: _Waiters) -> None:
        try:
            while True:
                # Callers that have just got their results run first. Otherwise two sets of callers would take turns.
                count = -1
                while count < len(waiters) < CALL_PAYMENTS_MAX:
                    count = len(waiters)
                    await asyncio.sleep(0)
                futures = list(islice((future for future in waiters if not future.done()), CALL_PAYMENTS_MAX))
                if not futures:
                    return
                batch = {future: waiters.pop(future) for future in futures}
                self._keep(call := self._loop.create_task(self._call(key[0], batch)))
                is_full = len(batch) == CALL_PAYMENTS_MAX
                await asyncio.wait([call], timeout=FULL_CALL_WAIT_S_MAX if is_full else CALL_WAIT_S_MAX)
        finally:
            del self._queues[key]

    async def _call(self, endpoint: Endpoint, batch: _Waiters) -> None:
        """Use the earliest deadline, so that the server returns its outcomes in time for every caller."""
        requests, deadlines_s = zip(*batch.values(), strict=True)
        timeout_s, status = max(min(deadlines_s) - self._loop.time(), TIME_LEFT_S_MIN), _MALFORMED
        try:
            # Protobuf merges concatenated messages.
            results, log_indexes = await call_payments(endpoint, b"".join(requests) + _SHARED, timeout_s)
            for future, result in zip(batch, results if len(results) == len(batch) else (), strict=False):
                if not future.done():
                    future.set_result(
                        decode_status(result.fault) if result.HasField("fault") else ([result], log_indexes)
                    )
        except AttemptFailed as error:
            status = error.status
        finally:
            for future in batch:
                if not future.done():
                    future.set_result(status)
