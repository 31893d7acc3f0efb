"""Batches single posts that are submitted in the same event loop iteration or while other calls are in flight.

A unary gRPC call costs a few hundred microseconds on each side, and an extra record costs almost nothing, so packing k
transfers into a call raises the rate almost k times. All waiting records go in one call. Spreading 256 posts over
several concurrent calls cost up to twice the CPU time on both sides and gained nothing on two cores.

Everything in this module runs on one event loop.
"""

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import grpc

from postingengine.faults import NotAdmitted, Told, Unavailable, told_by
from postingengine.results import PACKED_RESULT, require_answers, result_of
from postingengine.sending.batch import Batch, Waiter
from postingengine.sending.endpoints import Endpoint, Endpoints
from postingengine.sending.retry import ATTEMPT_MAX, ATTEMPT_S_MAX, ATTEMPT_S_MIN, pause_s
from postingengine.sending.stream import NotAnswered
from postingengine.tracing import Traces
from postingengine.transfers import BATCH_TRANSFERS_MAX, RECORD_BYTES
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from postingengine.wire import packed_request

CALLS_IN_FLIGHT_MAX: Final = 4
QUEUE_TRANSFERS_MAX: Final = 65_536
"""Most transfers that may be submitted but unfinished."""
SWEEP_S: Final = 0.05
"""Interval between checks for expired deadlines."""

_NO_ANSWER: Final = Told(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer came within the deadline")
_NOT_SENT: Final = Told(grpc.StatusCode.DEADLINE_EXCEEDED, "the deadline passed before it could be sent", logged="no")
_QUEUE_FULL: Final = Told(
    grpc.StatusCode.RESOURCE_EXHAUSTED, "the client's own queue stayed full until the deadline", "QUEUE_FULL", "no"
)
CLOSED: Final = Told(grpc.StatusCode.UNAVAILABLE, "the client is closed", "CLIENT_CLOSED", "no")


class Coalescer:
    """Packs submitted records into a bounded number of calls, and retries each until it has a result or times out."""

    def __init__(
        self,
        endpoints: Endpoints,
        *,
        calls_in_flight_max: int = CALLS_IN_FLIGHT_MAX,
        queue_transfers_max: int = QUEUE_TRANSFERS_MAX,
        traces: Traces | None = None,
    ) -> None:
        self._endpoints, self._traces = endpoints, traces
        self._loop = asyncio.get_running_loop()
        self._calls_max, self._queue_max = calls_in_flight_max, queue_transfers_max
        self._filling = Batch()
        self._ready: deque[Batch] = deque()
        self._again = Batch()
        """Rows that got a transient fault and are waiting together for their next attempt."""
        self._sending: dict[Batch, asyncio.Task[None]] = {}
        self._sender: asyncio.Task[None]
        """The newest send task. It takes the next batch while `_send_is_due`, and then moves to `_sending`."""
        self._waiting_for_room: deque[asyncio.Future[None]] = deque()
        self._send_is_due = self._resume_is_due = self._sweep_is_due = self._again_is_due = False
        self._closed = False
        self._failures, self._resume_s, self._again_s = 0, 0.0, 0.0
        self._rows = 0
        self.log_indexes: dict[int, int] = {}
        """For each group, the highest log index of an outcome returned to this client."""

    @property
    def is_full(self) -> bool:
        """Whether a new submission must wait for room in the queue."""
        return self._rows >= self._queue_max

    @property
    def is_empty(self) -> bool:
        """Whether every submitted record has finished."""
        return not self._rows

    def submit(self, record: bytes, waiter: Waiter, deadline_s: float) -> None:
        """Queue one record. `deadline_s` uses the event loop's clock. Raise `Unavailable` if the client is closed."""
        if self._closed:
            raise Unavailable(CLOSED, outcome_unknown=False, attempts=0)
        filling = self._filling
        if len(filling.waiters) >= BATCH_TRANSFERS_MAX:
            filling = self._seal()
        filling.add(record, waiter, deadline_s)
        if self._traces is not None and (span := self._traces.current()) is not None:
            filling.above.append(span)
        self._rows += 1
        if not self._send_is_due:
            self._send_soon()

    def submit_chain(self, records: Sequence[bytes], waiters: Sequence[Waiter], deadline_s: float) -> None:
        """Queue the records of one chain, at most `BATCH_TRANSFERS_MAX`, so that they are sent in the same batch."""
        if self._closed:
            raise Unavailable(CLOSED, outcome_unknown=False, attempts=0)
        filling = self._filling
        if len(filling) + len(records) > BATCH_TRANSFERS_MAX:
            filling = self._seal()
        for record, waiter in zip(records, waiters, strict=True):
            filling.add(record, waiter, deadline_s)
        if self._traces is not None and (span := self._traces.current()) is not None:
            filling.above.append(span)
        self._rows += len(records)
        self._send_soon()

    def take_over(self, batch: Batch, address: str, answer: PostTransfersResponse | Told) -> None:
        """Continue a batch whose first attempt was sent directly, given that attempt's response or failure status."""
        self._rows += len(batch)
        batch.attempts = 1
        try:
            if not isinstance(answer, Told):
                self._answered(batch, answer)
        except ValueError as error:
            answer = Told(grpc.StatusCode.UNKNOWN, str(error))
        if isinstance(answer, Told):
            self._failed(batch, self._endpoints.at(address), answer)
        self._send_soon()

    @property
    def is_closed(self) -> bool:
        """Whether the client has stopped accepting posts."""
        return self._closed

    async def room(self, deadline_s: float) -> None:
        """Wait until the queue has room or the client is closed. Raise `NotAdmitted` at the deadline."""
        while self.is_full and not self._closed:
            waiting = self._loop.create_future()
            self._waiting_for_room.append(waiting)
            try:
                async with asyncio.timeout_at(deadline_s):
                    await waiting
            except (TimeoutError, asyncio.CancelledError) as error:
                if not waiting.cancelled():  # This waiter was granted room, so pass it on.
                    self._let_in(1)
                if isinstance(error, TimeoutError):
                    raise NotAdmitted(_QUEUE_FULL, outcome_unknown=False, attempts=0) from None
                raise

    def saw(self, log_indexes: Iterable[tuple[int, int]]) -> None:
        """Record the (group, log index) pairs at which outcomes were applied."""
        for group, log_index in log_indexes:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))

    async def close(self) -> None:
        """Stop accepting posts, and wait until every submitted record finishes or reaches its deadline."""
        self._closed = True
        self._let_in(len(self._waiting_for_room))  # Wake the waiters, so that they see the client is closed.
        while any(
            not waiter.done() for batch in (*self._waiting_batches(), *self._sending) for waiter in batch.waiters
        ):
            await asyncio.sleep(SWEEP_S / 2)
        for sending in self._sending.values():
            sending.cancel()  # No caller is waiting for this call any more.
        while self._sending or self._send_is_due:
            await asyncio.wait({self._sender, *self._sending.values()})

    def _seal(self) -> Batch:
        """Move the batch being filled to the send queue, and return a new empty batch."""
        self._ready.append(self._filling)
        self._filling = Batch()
        return self._filling

    def _send_soon(self) -> None:
        """Schedule a send for the end of this loop iteration, so that everything submitted in it shares a call."""
        if not self._send_is_due and len(self._sending) < self._calls_max:
            self._send_is_due = True
            self._sender = self._loop.create_task(self._send())
        if not self._sweep_is_due:
            self._sweep_is_due = True
            self._loop.call_later(SWEEP_S, self._sweep)

    def _send_on(self) -> None:
        """Schedule a send if any records are queued."""
        if self._ready or self._filling.waiters:
            self._send_soon()

    def _is_pausing(self) -> bool:
        """Return whether sending is paused after a failure, and if so schedule its resumption."""
        if self._loop.time() >= self._resume_s:
            self._resume_s = 0.0
            return False
        if not self._resume_is_due:
            self._resume_is_due = True
            self._loop.call_at(self._resume_s, self._resume)
        return True

    def _resume(self) -> None:
        self._resume_is_due = False
        self._send_on()

    def _next(self) -> Batch | None:
        """Return the next batch that has a pending future, dropping finished chains."""
        while self._ready or self._filling.waiters:
            if not self._ready:
                self._seal()
            batch = self._ready.popleft()
            remaining = batch.open_rows()
            if remaining is batch:
                return batch
            self._leave(len(batch) - len(remaining))
            if remaining:
                return remaining
        return None

    async def _send(self) -> None:
        """Send the next batch, and schedule another task for any batches that remain."""
        self._send_is_due = False
        batch = None if self._resume_s and self._is_pausing() else self._next()
        if batch is None:
            return
        self._sending[batch] = self._sender
        self._send_on()
        endpoint = self._endpoints.current
        batch.attempts += 1
        timeout_s = max(min(max(batch.deadlines_s) - self._loop.time(), ATTEMPT_S_MAX), 0.0)
        try:
            attempt = min(batch.attempts, ATTEMPT_MAX)
            request = packed_request(batch.packed, attempt, is_shared=self._rows > 1, texts=batch.texts.values())
            take_part = partial(self._take_results, batch) if len(batch) > 1 else None
            self._answered(batch, await endpoint.post(request, timeout_s, batch.above, take_part))
        except NotAnswered as failed:
            self._failed(batch, endpoint, failed.told)
        except Exception as error:
            self._failed(batch, endpoint, Told(grpc.StatusCode.UNKNOWN, f"{type(error).__name__}: {error}"))
        finally:
            del self._sending[batch]
            self._send_on()

    def _answered(self, batch: Batch, response: PostTransfersResponse) -> None:
        """Process a complete response. Raise ValueError if a row has neither a result nor a fault."""
        self._take_results(batch, response)
        require_answers(response.packed_results, len(response.faults))
        self._failures, rows = 0, len(batch)
        if response.faults:
            rows -= self._items_failed(batch, {fault.index: told_by(fault.status) for fault in response.faults})
        self._leave(rows)

    def _take_results(self, batch: Batch, response: PostTransfersResponse) -> None:
        """Resolve the futures of the rows that have an outcome.

        Raise ValueError if the response has the wrong length.
        """
        results, ids, offset = response.packed_results, bytes(batch.packed), 0
        rows = len(batch.waiters)
        if len(results) != rows * PACKED_RESULT.size:
            raise ValueError(f"{rows} transfers were answered with {len(results)} bytes of results")
        for (position, timestamp, outcome, flags, group), waiter in zip(
            PACKED_RESULT.iter_unpack(results), batch.waiters, strict=True
        ):
            if outcome and not waiter.done():
                waiter.set_result(result_of(ids[offset : offset + 16], position, timestamp, outcome, flags, group))
            offset += RECORD_BYTES
        self.saw([(entry.group, entry.log_index) for entry in response.log_indexes])

    def _items_failed(self, batch: Batch, told: dict[int, Told]) -> int:
        """Queue chains with only transient faults for a retry, and fail the others.

        Return the number of rows queued.
        """
        retried = 0
        for chain in batch.chains(sorted(told)):
            chain_statuses = {row: told[row] for row in chain if row in told}
            batch.told = chain_statuses[min(chain_statuses)]._replace(item=None)
            if all(status.is_transient for status in chain_statuses.values()):
                self._ask_again(batch, chain, chain_statuses)
                retried += len(chain)
                continue
            for row, status in chain_statuses.items():
                unknown = status.may_be_logged or batch.may_be_logged
                leg_status = status._replace(item=row - chain.start)
                batch.fail(row, leg_status, outcome_unknown=unknown)
        return retried

    def _ask_again(self, batch: Batch, chain: range, told: dict[int, Told]) -> None:
        if len(self._again) + len(chain) > BATCH_TRANSFERS_MAX:
            self._release_again()
        retry_batch, first = self._again, told[min(told)]._replace(item=None)
        retry_batch.extend(batch, chain)
        retry_batch.may_be_logged |= any(status.may_be_logged for status in told.values())
        if not self._again_is_due:
            self._again_is_due = True
            self._again_s = self._loop.time() + pause_s(first, batch.attempts, 1)
            self._loop.call_at(self._again_s, self._again_due)
        if retry_batch.first_deadline_s <= self._again_s + ATTEMPT_S_MIN:
            retry_batch.expire(self._again_s + ATTEMPT_S_MIN, first, outcome_unknown=retry_batch.may_be_logged)

    def _again_due(self) -> None:
        if 2 * sum(batch.attempts > 1 for batch in self._sending) >= max(self._calls_max, 2):
            # Keep call slots free for new posts while retries keep failing.
            self._loop.call_later(SWEEP_S, self._again_due)
            return
        self._again_is_due = False
        self._release_again()
        self._send_on()

    def _release_again(self) -> None:
        if self._again:
            self._ready.append(self._again)
            self._again = Batch()

    def _failed(self, batch: Batch, endpoint: Endpoint, told: Told) -> None:
        """Handle the failure of a whole call by splitting the batch, failing it, or queueing it for a retry."""
        batch.may_be_logged |= told.may_be_logged
        if told.is_caused_by_content and (halves := batch.halves()):
            # The batch merges several calls. Halve it until the failure reaches only the call that caused it.
            # The halves must not remember the failure: a valid call that timed out would be reported as invalid.
            self._ready.extendleft(reversed(halves))
            return
        batch.told = told
        if not told.is_transient:
            for row in range(len(batch)):
                batch.fail(row, told, outcome_unknown=batch.may_be_logged)
            self._leave(len(batch))
            return
        self._failures += 1
        self._endpoints.leave(endpoint)
        self._resume_s = self._loop.time() + pause_s(told, self._failures, len(self._endpoints))
        batch.expire(self._resume_s + ATTEMPT_S_MIN, told, outcome_unknown=batch.may_be_logged)
        self._ready.appendleft(batch)

    def _leave(self, rows: int) -> None:
        """Remove finished rows from the queue count, and admit as many waiting submissions."""
        self._rows -= rows
        self._let_in(rows)

    def _let_in(self, rows: int) -> None:
        while rows > 0 and self._waiting_for_room:
            waiting = self._waiting_for_room.popleft()
            if not waiting.done():
                waiting.set_result(None)
                rows -= 1

    def _sweep(self) -> None:
        """Fail the rows whose deadline has passed."""
        now_s = self._loop.time()
        for batch in self._waiting_batches():
            if batch.first_deadline_s <= now_s:
                status = batch.told or (_NO_ANSWER if batch.attempts else _NOT_SENT)
                batch.expire(now_s, status, outcome_unknown=batch.may_be_logged)
        for batch in self._sending:
            if batch.first_deadline_s <= now_s:
                status = batch.told if batch.told is not None and batch.told.reason else _NO_ANSWER
                batch.expire(now_s, status, outcome_unknown=True)
        self._sweep_is_due = self._rows > 0
        if self._sweep_is_due:
            self._loop.call_later(SWEEP_S, self._sweep)

    def _waiting_batches(self) -> Iterator[Batch]:
        yield from self._ready
        yield self._filling
        yield self._again
