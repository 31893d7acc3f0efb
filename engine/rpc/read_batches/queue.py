"""Collects the concurrent reads of one method into batches, so that they share their fixed costs.

1. Reads from every transport wait in their method's `ReadQueue`.
2. If no batch is running, the waiting reads form a batch in the server's next turn (`engine.pacing.turns`). Otherwise
   they first wait for the running batch, but for at most `OVERLAP_AFTER_S`.
3. The method's handler receives the batch as a list, and finishes each read separately. It runs without a task
   (`engine.host.eager_tasks`), so a leader usually responds inside the callback that confirms its leadership.
4. A read that must wait, for example for a cross-group transaction, leaves its batch with `Read.continue_with`.

A read never joins a batch that has started. The batch's leadership confirmation therefore starts after all of its
reads have arrived, which keeps each read linearizable. For example, if a payment is acknowledged while a batch is
running, the payer's next read waits for the following batch. Reads change nothing, so callers retry them after a crash.
"""

import asyncio
import contextvars
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias, cast

from engine.host.eager_tasks import EagerTask
from engine.pacing.turns import Turns
from engine.pacing.waits import DeadlineWatch
from engine.rpc.faults import (
    CALLER_CANCELLED,
    RESOURCE_EXHAUSTED,
    CallFailed,
    Fault,
    Reason,
    deadline_passed,
    unavailable,
)
from engine.rpc.grpc.server import Context, UnaryHandler, deadline_s
from engine.rpc.read_batches.internal_reads import InternalContext
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.common.read_frames import TIMEOUT_MS_MAX

OVERLAP_AFTER_S: Final = 0.005
"""Age of a running batch at which the next batch starts, so that distant replicas cost a read only one round trip."""
WORTHWHILE_READS: Final = 32
"""A loaded leader starts a smaller batch only `ReadQueue.spacing_turns` after the previous batch of its method."""
SPACING_S_MAX: Final = 0.04
COUNTED_S_MAX: Final = 0.5
"""How long a read counts against `QueueLimits.running_max`. A slower read is usually waiting, and uses no CPU."""
WAIT_S_MAX: Final = 1.5
"""How long a read may wait in the queue. It is rejected with a reason before its client retries after 3 s."""
RETRY_DELAY_MS: Final = 500
RETRY_DELAY_STEPS: Final = 6
"""Number of different retry delays for rejected reads, so that their callers do not retry together."""

_LATE: Final = deadline_passed("the deadline passed before the read finished; retry with a longer deadline")
_BUG: Final = unavailable(Reason.NOT_READY, "the server has a bug and could not serve this read; see its log")
_INTERRUPTED: Final = unavailable(Reason.STOPPING, "the server stopped serving this read; retry it")
_SERVER_REASONS: Final = frozenset({Reason.NOT_LEADER, Reason.STOPPING, Reason.STANDBY, Reason.DEADLINE_PASSED})
"""The reasons for the failure of a batch that no single read can have caused."""

ReadResult: TypeAlias = bytes | Fault
"""The serialized response of a read, or the reason why it has none."""
Reply: TypeAlias = "Callable[[Read, ReadResult], None]"
BatchHandler: TypeAlias = "Callable[[list[Read]], Awaitable[None]]"
"""A function that serves reads with equal metadata. It must eventually finish or continue each of them.

If it raises an exception, the remaining reads are served again in smaller batches, so that only the read that causes
the exception fails.
"""


class QueueLimits(NamedTuple):
    """The bounds that keep the reads of one method from delaying payments."""

    batch_reads_max: int
    running_max: int


LOOKUPS: Final = QueueLimits(128, 512)
PAGES: Final = QueueLimits(64, 128)
SCANS: Final = QueueLimits(16, 16)


class DivideBatch(Exception):
    """Raised by the handler of several reads if one of them, which it cannot identify, would delay the others."""


class Read:
    """One read request, from its arrival until its result. Use it only on the event loop."""

    __slots__ = (
        "_batch",
        "_reply",
        "_subreads",
        "_task",
        "context",
        "deadline_s",
        "is_complete",
        "metadata",
        "queued_s",
        "request",
        "tag",
        "variables",
    )

    def __init__(self, request: bytes, deadline_s: float, metadata: Metadata, reply: Reply, tag: Any = None) -> None:
        """Create a read whose deadline is in event loop time. `reply` is called once, and may use `tag`."""
        self.request, self.deadline_s, self.metadata, self.tag = request, deadline_s, metadata, tag
        self.context: Context | None = None
        """The context of the read's own call. A read from a frame has none, and its caller may read every ledger."""
        self.variables: contextvars.Context | None = None
        self.queued_s = 0.0
        self.is_complete = False
        """Whether the handler knows that no other group could add to its response, which then needs no inspection."""
        self._reply: Reply | None = reply
        self._batch: _Batch | None = None
        self._subreads: tuple[Read, ...] = ()
        self._task: asyncio.Task[bytes] | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the read has neither finished nor left its batch."""
        return self._reply is not None and self._task is None

    @property
    def is_finished(self) -> bool:
        """Whether the read has its result."""
        return self._reply is None

    def finish(self, result: ReadResult) -> None:
        """Deliver the result, unless the read has already finished."""
        reply, self._reply = self._reply, None
        if reply is not None:
            if self._batch is not None:
                self._batch.count_finished()
            subreads, self._subreads = self._subreads, ()
            for subread in subreads:
                if subread._reply is not None:
                    subread.cancel()
            reply(self, result)

    def add_subread(self, request: bytes, metadata: Metadata, reply: Reply, tag: Any) -> Read:
        """Return a read that this read needs. It has the same deadline, and is cancelled when this read finishes."""
        subread = Read(request, self.deadline_s, metadata, reply, tag)
        if self._reply is None:
            subread._reply = None
        else:
            self._subreads += (subread,)
        return subread

    def fail(self, error: BaseException) -> None:
        """Finish with the fault of a `CallFailed`. Any other exception is also logged as a bug."""
        self.finish(_to_fault(error))

    def continue_with(self, work: Coroutine[Any, Any, bytes]) -> None:
        """Leave the batch, and finish with the response or the `CallFailed` of `work`, which must keep the deadline."""
        if not self.is_pending:
            work.close()
            return
        variables = self.variables
        self._task = asyncio.create_task(work) if variables is None else variables.run(asyncio.create_task, work)
        self._task.add_done_callback(self._finish_from_task)

    def cancel(self) -> None:
        """Stop serving the read, because its caller has gone."""
        if self._task is not None:
            self._task.cancel()
        self.finish(CALLER_CANCELLED)

    def _finish_from_task(self, task: asyncio.Task[bytes]) -> None:
        self._task = None
        if task.cancelled():
            self.finish(_INTERRUPTED)
        elif (error := task.exception()) is not None:
            self.fail(error)
        else:
            self.finish(task.result())


class ReadQueue:
    """The waiting reads of one RPC method. It is also the method's unary handler. Use it only on the event loop.

    Its length is bounded, because every read counts against the server's `CallLimiter`.
    """

    def __init__(
        self,
        handler: BatchHandler,
        limits: QueueLimits,
        default_timeout_s: float = inf,
        select_metadata: Callable[[Context], Metadata] = lambda _: (),
        expire: Callable[[Read], None] = lambda read: read.finish(_LATE),
        *,
        expires_started: bool = True,
        turns: Turns | None = None,
        spacing_turns: float = 0.0,
    ) -> None:
        """Create an empty queue.

        `select_metadata` returns those headers of a call that change how its read is served. `expire` is called for
        each read that is still pending at its deadline. Without `expires_started`, the handler must keep the
        deadlines of the reads that it has received. Queues with the same `turns` start their batches together.
        `spacing_turns` should grow with the fixed cost of a batch.
        """
        self.spacing_turns = spacing_turns
        self._handler, self.limits, self._default_timeout_s = handler, limits, default_timeout_s
        self.select_metadata, self.expire, self.expires_started = select_metadata, expire, expires_started
        self.loop = asyncio.get_running_loop()
        self._variables = contextvars.copy_context()  # A batch must not inherit the trace of one of its callers.
        self._waiting = deque[Read]()
        self.deadlines = DeadlineWatch(self.loop, _Batch.expire_due)
        self._newest_batch: list[Read] | None = None
        """The reads of the batch that started last, while its handler runs."""
        self._timer: asyncio.TimerHandle | None = None
        self._turns = turns or Turns(self.loop)
        self._running_count = self._rejected_count = 0
        self._started_s = self._overlap_at_s = self._sweep_at_s = 0.0

    async def __call__(self, request: bytes, context: Context) -> bytes:
        """Serve one call as part of a batch. Raises `CallFailed`."""
        until_s = min(deadline_s(context, self._default_timeout_s), self.loop.time() + TIMEOUT_MS_MAX / 1000)
        return await self.call(bytes(request), until_s, self.select_metadata(context), context)

    async def call(
        self, request: bytes, until_s: float, metadata: Metadata = (), context: Context | None = None
    ) -> bytes:
        """Queue one read and return its response. Raises `CallFailed`."""
        return await await_read(request, until_s, metadata, context, self.submit)

    def submit(self, reads: Iterable[Read]) -> None:
        """Queue reads for the next batch."""
        now_s = self.loop.time()
        for read in reads:
            read.queued_s = now_s
            self._waiting.append(read)
        self._schedule()

    def release(self, count: int) -> None:
        """Stop counting some reads as running."""
        was_full, self._running_count = self._running_count >= self.limits.running_max, self._running_count - count
        if was_full:
            self._schedule()

    def _schedule(self) -> None:
        """Request a turn if the next batch is due, and otherwise make sure that the timer runs."""
        if not self._waiting:
            return
        due_s = 0.0 if self._newest_batch is None else self._overlap_at_s
        if self.spacing_turns and len(self._waiting) < WORTHWHILE_READS and self._turns.is_loaded:
            due_s = max(due_s, self._started_s + min(self.spacing_turns * self._turns.run_time.usual_s, SPACING_S_MAX))
        wait_s = due_s and due_s - self.loop.time()
        if wait_s <= 0 and self._running_count < self.limits.running_max:
            self._turns.request_reads(self._start_batches)
            if len(self._waiting) >= self.limits.batch_reads_max:
                self._turns.stop_awaiting()
        elif self._timer is None:
            self._timer = self.loop.call_later(max(wait_s, OVERLAP_AFTER_S), self._check_waiting)

    def _start_batches(self) -> None:
        """Serve the waiting reads, in one batch per value of their metadata."""
        now_s = self.loop.time()
        reads_by_metadata: dict[Metadata, list[Read]] = {}
        room = min(self.limits.batch_reads_max, self.limits.running_max - self._running_count)
        for _ in range(min(room, len(self._waiting))):
            read = self._waiting.popleft()
            if read._reply is not None:
                reads_by_metadata.setdefault(read.metadata, []).append(read)
        for reads in reads_by_metadata.values():
            self._running_count += len(reads)
            self._newest_batch = reads
            _Batch(self, reads, now_s)
        self._started_s, self._overlap_at_s = now_s, now_s + OVERLAP_AFTER_S
        for reads in reads_by_metadata.values():
            EagerTask(self._run(reads), self._variables.copy()).advance()
        if self._waiting:
            self._schedule()

    async def _run(self, reads: list[Read]) -> None:
        await serve_batch(self._handler, reads)
        if reads is self._newest_batch:
            self._newest_batch = None
            if self._waiting:
                self._schedule()

    def _check_waiting(self) -> None:
        """Fail the reads that have waited too long, and start a batch if the running batch is slow."""
        self._timer, now_s = None, self.loop.time()
        if now_s >= self._sweep_at_s:
            self._sweep_at_s = now_s + 4 * OVERLAP_AFTER_S
            for read in tuple(self._waiting):
                if read.deadline_s <= now_s and read.is_pending:
                    self.expire(read)
                elif now_s - read.queued_s >= WAIT_S_MAX:
                    read.finish(self._build_rejection())
            self._waiting = deque(read for read in self._waiting if read.is_pending)
        self._schedule()

    def _build_rejection(self) -> Fault:
        wait_ms = RETRY_DELAY_MS * (1 + self._rejected_count % RETRY_DELAY_STEPS)
        self._rejected_count += 1
        message = f"too many reads at once, and {len(self._waiting)} are still waiting: retry in {wait_ms} ms"
        return Fault(RESOURCE_EXHAUSTED, Reason.OVERLOADED, message, retry_after_ms=wait_ms)


class _Batch:
    """Counts the unfinished reads of a started batch, and enforces their deadlines."""

    __slots__ = ("_counted_until_s", "_queue", "_reads", "_unfinished_count", "deadline_s")

    def __init__(self, queue: ReadQueue, reads: list[Read], now_s: float) -> None:
        self._queue, self._reads, self._unfinished_count = queue, reads, len(reads)
        due_s = self._counted_until_s = now_s + COUNTED_S_MAX
        for read in reads:
            read._batch = self
            if read.deadline_s < due_s:  # noqa: PLR1730 - `min` would cost a call per read
                due_s = read.deadline_s
        self.deadline_s = due_s
        queue.deadlines.add(self)

    def count_finished(self) -> None:
        self._unfinished_count -= 1
        if self._counted_until_s < inf:
            self._queue.release(1)
        if not self._unfinished_count:
            self._queue.deadlines.discard(self)
            self._reads = []  # The reads refer to this batch, and a cycle would need the garbage collector.

    def expire_due(self) -> None:
        now_s = max(self._queue.loop.time(), self.deadline_s)  # A timer may fire slightly early.
        if now_s >= self._counted_until_s:
            self._counted_until_s = inf
            self._queue.release(self._unfinished_count)
        reads = self._reads if self._queue.expires_started else []
        for read in reads:
            if read.is_pending and read.deadline_s <= now_s:
                self._queue.expire(read)
        deadlines_s = [read.deadline_s for read in reads if read.is_pending and read.deadline_s > now_s]
        self.deadline_s = min([self._counted_until_s, *deadlines_s])
        if self._unfinished_count and self.deadline_s < inf:
            self._queue.deadlines.add(self)


async def await_read(
    request: bytes, until_s: float, metadata: Metadata, context: Context | None, start: Callable[[list[Read]], None]
) -> bytes:
    """Pass a new read to `start`, and return its response. Raises `CallFailed`."""
    future: asyncio.Future[ReadResult] = asyncio.get_running_loop().create_future()
    read = Read(request, until_s, metadata, _resolve_future, future)
    read.context, read.variables = context, contextvars.copy_context()
    try:
        start([read])
        result = await future
    finally:
        read.cancel()
    if isinstance(result, Fault):
        raise CallFailed(result)
    return result


async def serve_batch(handler: BatchHandler, reads: list[Read]) -> None:
    """Run a batch handler. If it fails, repeat it for each half of the pending reads until the cause is isolated."""
    try:
        await handler(reads)
        return
    except Exception as error:
        pending = [read for read in reads if read.is_pending]
        if len(reads) == 1 or not pending or (isinstance(error, CallFailed) and error.fault.reason in _SERVER_REASONS):
            fault = _LATE if isinstance(error, DivideBatch) else _to_fault(error)
            for read in pending:
                read.finish(fault)
            return
        if not isinstance(error, DivideBatch):
            _to_fault(error)
    halves = pending[: len(pending) // 2], pending[len(pending) // 2 :]
    await asyncio.gather(*(serve_batch(handler, half) for half in halves if half))


def serve_each(handler: UnaryHandler) -> BatchHandler:
    """Return a batch handler that gives each read its own task, for methods whose reads have little work in common."""

    async def call(read: Read) -> bytes:
        return await handler(read.request, get_call_context(read))

    async def serve(reads: list[Read]) -> None:
        for read in reads:
            read.continue_with(call(read))

    return serve


def get_call_context(read: Read) -> Context:
    """Return the context of a read's call, or a substitute if the read came in a frame."""
    return read.context or cast(Context, InternalContext(read.deadline_s, read.metadata))


def _resolve_future(read: Read, result: ReadResult) -> None:
    if not read.tag.done():
        read.tag.set_result(result)


def _to_fault(error: BaseException) -> Fault:
    """Return the fault for an exception, and log the exception if it reveals a bug."""
    if isinstance(error, CallFailed):
        return error.fault
    if isinstance(error, Exception):
        asyncio.get_running_loop().call_exception_handler(
            {"message": "a read failed with an unexpected error", "exception": error}
        )
    return _BUG
