"""Sends the operations of concurrent payments to their groups in shared requests. Use it only on the event loop."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from engine.messages.batch import Batch
from engine.messages.row_results import PostedRows, Rows
from engine.payments.group_messages import (
    EndTurn,
    LogEntry,
    MustWait,
    ReadOperation,
    ReadPayment,
    Result,
    decode_results,
    encode_message,
)
from engine.rpc.faults import INTERNAL_ERROR, CallFailed, Fault, Logged, Reason
from engine.rpc.grpc.server import Context
from engine.rpc.tcp_transport.frames import LOG_PAYMENTS, READ_PAYMENTS

OPERATIONS_MAX: Final = 128
REQUEST_BYTES_TARGET: Final = 256 << 10
OVERTAKE_S: Final = 0.02
"""How long operations wait for the previous request of their lane, before they are sent without its response."""
END_TURN_S_MAX: Final = 2.0


class PaymentCluster(Protocol):
    """The groups as a router or a node reaches them. Its methods raise `CallFailed`."""

    async def find_only_group(self, deadline_s: float) -> int | None:
        """Return the group that owns every account, or None if there are several groups."""

    async def run_at_owner[T](self, account: bytes, work: Callable[[int], Awaitable[T]], deadline_s: float) -> T:
        """Call `work` with the group that owns an account's slot, and again if that slot has moved."""

    async def send(self, group: int, method: str, operations: bytes, deadline_s: float) -> bytes:
        """Send encoded operations to a group's leader with ReadPayments or LogPayments, and return their results."""

    async def post(self, rows: Rows, attempt: int, deadline_s: float, context: Context) -> PostedRows:
        """Post rows as the PostTransfers call of a caller would, including the checks of its roles."""

    async def claim(self, rows: Rows, deadline_s: float, context: Context) -> bool:
        """Claim the ids of a chain if the cluster needs claims, and return whether the chain holds them all."""

    def build_timeout_fault(self, group: int) -> Fault:
        """Return the fault of a request to a group that has run out of time."""

    async def find_faults(self, batch: Batch, context: Context, deadline_s: float) -> list[Fault]:
        """Return the faults of the transfers that are invalid, or that a caller may not post."""

    def list_groups_with_overdue_plans(self) -> Sequence[int]:
        """Return the groups whose open plans this server should finish."""


class _Waiter(NamedTuple):
    operation: bytes
    deadline_s: float
    result: asyncio.Future[Result | Fault]


class _Lane:
    """The operations that wait for one kind of request to one group. The limit on calls bounds their number."""

    def __init__(self, send: Callable[[bytes, float], Awaitable[bytes]]) -> None:
        self._send, self._loop, self._waiting = send, asyncio.get_running_loop(), deque[_Waiter]()
        self._requests = set[asyncio.Task[None]]()
        self._next_flush: asyncio.Handle | None = None

    def put(self, operation: ReadOperation | LogEntry, deadline_s: float) -> asyncio.Future[Result | Fault]:
        """Queue an operation. It is not sent if the returned future is done by then."""
        self._waiting.append(waiter := _Waiter(encode_message(operation), deadline_s, self._loop.create_future()))
        if self._next_flush is None:
            schedule = partial(self._loop.call_later, OVERTAKE_S) if self._requests else self._loop.call_soon
            self._next_flush = schedule(self._flush)
        return waiter.result

    def _flush(self) -> None:
        self._next_flush = None
        while self._waiting:
            waiters, size_bytes = list[_Waiter](), 0
            while self._waiting and len(waiters) < OPERATIONS_MAX and size_bytes < REQUEST_BYTES_TARGET:
                if not (waiter := self._waiting.popleft()).result.done():
                    waiters.append(waiter)
                    size_bytes += len(waiter.operation)
            if waiters:
                self._requests.add(task := self._loop.create_task(self._request(waiters)))
                task.add_done_callback(self._end_request)

    async def _request(self, waiters: list[_Waiter]) -> None:
        results: Sequence[Result | Fault] = [INTERNAL_ERROR] * len(waiters)
        try:
            operations = b"[%b]" % b",".join([waiter.operation for waiter in waiters])
            results = decode_results(await self._send(operations, max(waiter.deadline_s for waiter in waiters)))
        except CallFailed as error:
            results = [error.fault] * len(waiters)
        finally:
            for waiter, result in zip(waiters, results, strict=True):
                if not waiter.result.done():
                    waiter.result.set_result(result)

    def _end_request(self, task: asyncio.Task[None]) -> None:
        self._requests.discard(task)
        if self._next_flush is not None:
            self._next_flush.cancel()
            self._flush()


class PaymentGroups:
    """Reads and writes the payment logs of all groups. Its coroutines raise `CallFailed`.

    They return None if a group has no payment log yet, because an upgrade is not final.
    """

    def __init__(self, cluster: PaymentCluster) -> None:
        self.cluster, self._lanes = cluster, dict[tuple[int, str, bool], _Lane]()

    async def read(self, group: int, operation: ReadOperation, deadline_s: float) -> Result | None:
        """Return the result of a read."""
        result = await self._wait(group, self._put(group, READ_PAYMENTS, operation, deadline_s), deadline_s)
        if isinstance(result, MustWait) and isinstance(operation, ReadPayment):
            operations = encode_message([replace(operation, may_wait=True)])
            try:
                (result,) = decode_results(await self.cluster.send(group, READ_PAYMENTS, operations, deadline_s))
            except CallFailed as error:
                result = error.fault
        return _unwrap(result._replace(logged=Logged.NO) if isinstance(result, Fault) else result)

    async def log(self, group: int, entry: LogEntry, deadline_s: float) -> Result | None:
        """Return the result of an entry. A fault says whether the entry may have been logged."""
        # A leader that cannot encrypt texts refuses their whole request, so they have a lane of their own.
        future = self._put(group, LOG_PAYMENTS, entry, deadline_s, has_texts=bool(entry.texts))
        return _unwrap(await self._wait(group, future, deadline_s))

    def end_turn(self, group: int, operation: EndTurn) -> None:
        """Send an `EndTurn` without waiting. If it is lost, the turn expires and another server repeats the plan."""
        self._put(group, READ_PAYMENTS, operation, asyncio.get_running_loop().time() + END_TURN_S_MAX)

    def _put(
        self,
        group: int,
        method: str,
        operation: ReadOperation | LogEntry,
        deadline_s: float,
        *,
        has_texts: bool = False,
    ) -> asyncio.Future[Result | Fault]:
        if (lane := self._lanes.get(key := (group, method, has_texts))) is None:
            lane = self._lanes[key] = _Lane(partial(self.cluster.send, group, method))
        return lane.put(operation, deadline_s)

    async def _wait(self, group: int, future: asyncio.Future[Result | Fault], deadline_s: float) -> Result | Fault:
        timer = future.get_loop().call_at(deadline_s, self._time_out, group, future)
        try:
            return await future
        finally:
            timer.cancel()

    def _time_out(self, group: int, future: asyncio.Future[Result | Fault]) -> None:
        if not future.done():
            future.set_result(self.cluster.build_timeout_fault(group)._replace(logged=Logged.UNKNOWN))


def _unwrap(result: Result | Fault) -> Result | None:
    if not isinstance(result, Fault):
        return result
    if result.reason != Reason.CALL_UNKNOWN:
        raise CallFailed(result)
    return None
