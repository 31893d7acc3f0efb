"""The blocking, thread-safe client for programs that do not use asyncio.

A post or read with no concurrent traffic is sent by the calling thread (`sending.direct`).
All other calls run on a background event loop, which starts on first use.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator, Iterable, Sequence
from concurrent import futures
from concurrent.futures import CancelledError, Future
from contextlib import closing, suppress
from contextvars import copy_context
from functools import partial, wraps
from typing import Any, Concatenate, Final, Unpack

import grpc
from google.protobuf.message import Message

from postingengine.aio import TIMEOUT_S, TIMEOUT_S_MAX, AsyncClient, limit_of
from postingengine.balances import add_balances
from postingengine.certificates import Shown, chosen
from postingengine.common import real_time
from postingengine.common.amounts import Amount, LedgerName
from postingengine.common.certificates import Pem
from postingengine.common.faults import ErrorStatus, Fault
from postingengine.common.id_bytes import ID_BYTES, IdBytes
from postingengine.common.ids import Id
from postingengine.common.ledger_codes import CODES_REFRESH_S_MAX, LedgerCache, Ledgers, by_name, measured, no_ledger
from postingengine.common.ledgers import Ledger
from postingengine.events import Event, EventBatch
from postingengine.faults import DeadlineExceeded, Unavailable, fault_of
from postingengine.following import Begin, Wanted
from postingengine.posting import Posting
from postingengine.queries import Queries
from postingengine.reading import Reader, find_item_error
from postingengine.results import Result, results_of_chain
from postingengine.sending import forking, greenlets
from postingengine.sending.coalescer import CALLS_IN_FLIGHT_MAX, CLOSED, QUEUE_TRANSFERS_MAX
from postingengine.sending.direct import RECORDS_MAX, DirectSender, IncompleteAttempt, Submission, parse_direct_targets
from postingengine.sending.endpoints import parse_addresses
from postingengine.sending.retry import SHORT_ATTEMPT_S
from postingengine.sending.routes import Routes
from postingengine.statements import StoredTransfer
from postingengine.subscriptions import CALL_S
from postingengine.tracing import ClientTracing, Tracer

STOP_S_MAX: Final = 30.0
CLOSE_GRACE_S: Final = 1.0
"""Extra time that `close` gives to calls that other threads are still making."""
CLOSE_POLL_INTERVAL_S: Final = 0.01
"""Interval between checks that a cancelled event iterator has finished."""
_THREAD_BLOCKED: Final = ErrorStatus(
    grpc.StatusCode.DEADLINE_EXCEEDED,
    "the client's background thread was blocked until after the deadline: check whether this process is "
    "overloaded, or raise timeout_s",
)
_CLOSED_DURING_CALL: Final = ErrorStatus(
    grpc.StatusCode.UNAVAILABLE, "the client was closed before the response arrived", "CLIENT_CLOSED"
)
PLACEMENT_AGE_S_MAX: Final = 30.0


def run_without_loop[Value](coroutine: Coroutine[Any, Any, Value]) -> Value:
    """Run a coroutine that blocks wherever it would await, so that blocking callers can share asynchronous code."""
    try:
        coroutine.send(None)
    except StopIteration as stop_iteration:
        result: Value = stop_iteration.value
        return result
    raise RuntimeError("a blocking call unexpectedly needed an event loop: report this as a bug")


def _run_in_caller_thread[**Arguments, Value](
    method: Callable[Concatenate[_BlockingCalls, Arguments], Coroutine[Any, Any, Value]],
) -> Callable[Concatenate[Client, Arguments], Value]:
    """Wrap a `Posting` or `Queries` method as a `Client` method that runs in the calling thread."""

    @wraps(method)
    def call(self: Client, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        return run_without_loop(method(_BlockingCalls(self), *args, **kwargs))

    return call


def _run_on_loop[**Arguments, Value](
    method: Callable[Concatenate[AsyncClient, Arguments], Coroutine[Any, Any, Value]],
    *,
    timeout_is_per_request: bool = False,
) -> Callable[Concatenate[Client, Arguments], Value]:
    """Wrap an `AsyncClient` method as a `Client` method that runs on the background event loop.

    Set `timeout_is_per_request` for a method that makes many requests, and may therefore take longer than `timeout_s`.
    """

    @wraps(method)
    def call(self: Client, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        limit_s = TIMEOUT_S_MAX if timeout_is_per_request else self._limit_s(kwargs)
        return self._call(method(self._client, *args, **kwargs), limit_s)

    return call


def _iterate_pages[**Arguments, Value](
    method: Callable[Concatenate[Queries, Arguments], AsyncIterator[Value]],
) -> Callable[Concatenate[Client, Arguments], Generator[Value]]:
    """Wrap an async iterator of `Queries` as a blocking generator of `Client`."""

    @wraps(method)
    def call(self: Client, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Generator[Value]:
        iterator = method(_BlockingCalls(self), *args, **kwargs)
        while (item := run_without_loop(_next(iterator))) is not None:
            yield item

    return call


def _iterate_items[**Arguments, Value](
    pages: Callable[Concatenate[Queries, Arguments], AsyncIterator[Iterable[Value]]],
    method: Callable[Concatenate[Queries, Arguments], AsyncIterator[Value]],
) -> Callable[Concatenate[Client, Arguments], Generator[Value]]:
    """Wrap a paged iterator as a blocking generator of items."""
    by_page = _iterate_pages(pages)

    @wraps(method)
    def call(self: Client, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Generator[Value]:
        for page in by_page(self, *args, **kwargs):
            yield from page

    return call


async def _next[Value](iterator: AsyncIterator[Value]) -> Value | None:
    return await anext(iterator, None)


async def _next_batch(batches: AsyncGenerator[EventBatch]) -> EventBatch:
    return await anext(batches)


async def _close_iterator(batches: AsyncGenerator[EventBatch]) -> None:
    """Close an event iterator.

    First wait for any cancelled read of its next batch, which may still be releasing the subscription.
    """
    while getattr(batches, "ag_running", False):
        await asyncio.sleep(CLOSE_POLL_INTERVAL_S)
    await batches.aclose()


class Client:
    """Posts transfers and reads accounts, balances and events with blocking calls, from any number of threads.

    A refusal, such as insufficient funds, is returned as a `Result`. A `Fault` is raised only if there is no outcome.
    The client retries transient failures with the same ids until `timeout_s` has passed. After that,
    `Fault.outcome_unknown` says whether the request may have taken effect. Repeating a write with the same id and
    fields is always safe, because it takes effect at most once.

    Posts from concurrent threads are batched automatically. The client keeps working after a fork. Use it with `with`,
    or call `close`. The methods take the same arguments as those of `AsyncClient`.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        ca: Pem | None = None,
        cert: Pem | None = None,
        key: Pem | None = None,
        credentials: grpc.ChannelCredentials | Shown | None = None,
        timeout_s: float = TIMEOUT_S,
        calls_in_flight_max: int = CALLS_IN_FLIGHT_MAX,
        queue_transfers_max: int = QUEUE_TRANSFERS_MAX,
        tracer: Tracer | None = None,
        spread_load: bool = True,
        fail_fast: bool = False,
    ) -> None:
        """Create a client. It connects and starts its thread on first use. `AsyncClient` explains the arguments."""
        tls_credentials = chosen(credentials, ca, cert, key)
        # A direct post counts as one call in flight and takes one place in the queue.
        may_go_direct = min(calls_in_flight_max, queue_transfers_max) > 1
        self._direct_targets = (
            parse_direct_targets(parse_addresses(addresses), tls_credentials) if may_go_direct else ()
        )
        direct_slots = min(len(self._direct_targets), 1)
        self._make_client = partial(
            AsyncClient,
            addresses,
            credentials=tls_credentials,
            timeout_s=timeout_s,
            calls_in_flight_max=calls_in_flight_max - direct_slots,
            queue_transfers_max=queue_transfers_max - direct_slots,
            tracer=tracer,
            spread_load=spread_load,
            fail_fast=fail_fast,
        )
        self._spread_load = spread_load
        self._timeout_s, self._traces = limit_of(timeout_s), None if tracer is None else ClientTracing(tracer)
        self._codes = LedgerCache[Ledgers]({})
        self._is_closed = False
        self._reset_state()
        forking.register_client(self)

    _placement_due_s: float
    """The monotonic time after which `new_id_for` may read the placement again."""

    def new_id_for(self, debit: Id) -> IdBytes:
        """Return a new id that the group of `debit` can check without another group. See `AsyncClient.new_id_for`.

        If the client has not learned the placement of accounts from its posts, a call reads it every 30 seconds.
        """
        if self._direct.routes is None and not self._is_closed and real_time.monotonic() >= self._placement_due_s:
            with suppress(Fault):
                self._call(self._client.load_placement(), self._timeout_s)
            self._placement_due_s = real_time.monotonic() + PLACEMENT_AGE_S_MAX
        return _BlockingCalls(self).new_id_for(debit)

    def _reset_state(self) -> None:
        self._client: AsyncClient = self._make_client()
        self._direct = DirectSender(
            self._direct_targets, self._traces, spread_load=self._spread_load, recent_posts=self._client._recent_posts
        )
        self._inbox: deque[Submission] = deque()
        self._queued_posts: set[Future[Result]] = set()
        """The future of the last leg of each post that the background thread has not finished yet."""
        self._is_woken = False
        self._placement_due_s = 0.0
        self._waiting_for_room: set[asyncio.Task[None]] = set()
        self._thread: threading.Thread | None = None
        """The background thread. It stays None under gevent or eventlet, where all clients share one loop."""
        self._running_loop: asyncio.AbstractEventLoop | None = None
        """The background event loop, or None until first use."""
        # The lock is reentrant because a signal handler, or another greenlet after late monkey patching, may run while
        # it is held.
        self._loop_lock = threading.RLock()
        self._pending_calls: set[Future[Any]] = set()
        """Pending calls other than posts. Hold `_loop_lock` to add to this set and to start or close the loop."""

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        """The background event loop, started on first access."""
        if self._running_loop is None:
            with self._loop_lock:
                loop = self._running_loop or greenlets.shared_loop()
                if loop is None:
                    loop = asyncio.new_event_loop()
                    real_time.use_real_clock(loop)
                    self._thread = threading.Thread(target=loop.run_forever, name=greenlets.THREAD_NAME, daemon=True)
                    self._thread.start()
                self._running_loop = loop
        return self._running_loop

    def __enter__(self) -> Client:
        """Return the client."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the client."""
        self.close()

    def close(self) -> None:
        """Wait until pending posts finish or reach their deadlines, then disconnect and stop the thread. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        self._direct.close(STOP_S_MAX)
        if self._running_loop is not None:
            self._run(self._client.close(), STOP_S_MAX)
            if self._pending_calls:
                futures.wait(tuple(self._pending_calls), CLOSE_GRACE_S)
                self._cancel_pending_calls()
                self._run(self._client.close(), STOP_S_MAX)  # Close the connections that those calls reopened.
        if self._running_loop is not None and self._thread is not None:
            self._run(forking.wait_for_calls_to_end(), STOP_S_MAX)
            self._running_loop.call_soon_threadsafe(self._running_loop.stop)
            self._thread.join(STOP_S_MAX)
            with self._loop_lock:
                self._cancel_pending_calls()
                self._running_loop.close()
            self._fail_inbox()

    def _cancel_pending_calls(self) -> None:
        """Cancel all pending calls, so that no thread waits on a stopped loop."""
        for pending_call in tuple(self._pending_calls):
            pending_call.cancel()

    def _fail_inbox(self) -> None:
        """Fail the posts that were submitted while the background event loop was stopping.

        Later posts fail too, because this method resets the flag that says the loop has already been woken.
        """
        self._is_woken = False
        with suppress(IndexError):
            while True:
                submission = self._inbox.popleft()
                ids = [record[:ID_BYTES] for record in submission.records]
                submission.fail(
                    Unavailable(CLOSED, outcome_unknown=submission.first_attempt is not None, attempts=0, ids=ids)
                )

    def let_go(self, until_s: float) -> None:
        """Close all connections before a fork, by the monotonic time `until_s`. The fork hook calls this."""
        self._before_fork(self._client.let_go, until_s)

    def leave_grpc(self, until_s: float) -> None:
        """Wait until the background thread has no gRPC call left, so that the process can fork safely.

        The fork hook calls this.
        """
        self._before_fork(forking.wait_for_calls_to_end, until_s)

    def _before_fork(self, step: Callable[[], Coroutine[Any, Any, None]], until_s: float) -> None:
        if self._running_loop is not None and not self._running_loop.is_closed():
            step_future = asyncio.run_coroutine_threadsafe(step(), self._running_loop)
            futures.wait([step_future], max(until_s - real_time.monotonic(), 0))

    def go_on(self) -> None:
        """Allow new connections in the parent process after a fork. The fork hook calls this."""
        if self._running_loop is not None and not self._running_loop.is_closed():
            self._running_loop.call_soon_threadsafe(self._client.go_on)

    def begin_anew(self) -> None:
        """Reset the client in the child process after a fork, so that it opens its own connections.

        The fork hook calls this method, and applications do not need to. It does not affect the ledger, and OWN_WRITES
        reads still include the writes made before the fork.
        """
        if self._running_loop is not None:
            forking.retain_inherited_loop(self._running_loop)
        self._direct.disconnect()
        log_indexes = self._merge_log_indexes()
        self._reset_state()
        self._direct.log_indexes = log_indexes

    def _merge_log_indexes(self) -> dict[int, int]:
        """Return each group's highest log index of a write that any thread of this client has made."""
        on_loop, direct = self._client.seen_log_indexes, dict(self._direct.log_indexes)
        return {group: max(on_loop.get(group, 0), direct.get(group, 0)) for group in {*on_loop, *direct}}

    post = _run_in_caller_thread(Posting.post)
    post_chain = _run_in_caller_thread(Posting.post_chain)
    post_transfer = _run_in_caller_thread(Posting.post_transfer)
    reserve = _run_in_caller_thread(Posting.reserve)
    commit = _run_in_caller_thread(Posting.commit)
    adjust = _run_in_caller_thread(Posting.adjust)
    release = _run_in_caller_thread(Posting.release)
    post_from = _run_in_caller_thread(Posting.post_from)
    post_to = _run_in_caller_thread(Posting.post_to)
    reserve_from = _run_in_caller_thread(Posting.reserve_from)
    commit_from = _run_on_loop(AsyncClient.commit_from)
    release_from = _run_on_loop(AsyncClient.release_from)
    reverse = _run_on_loop(AsyncClient.reverse)
    post_batch = _run_on_loop(AsyncClient.post_batch)

    create_account = _run_on_loop(AsyncClient.create_account)
    create_accounts = _run_on_loop(AsyncClient.create_accounts)
    update_account = _run_on_loop(AsyncClient.update_account)
    update_accounts = _run_on_loop(AsyncClient.update_accounts)
    annotate = _run_on_loop(AsyncClient.annotate)
    redact_transfer = _run_on_loop(AsyncClient.redact_transfer)
    annotate_transfers = _run_on_loop(AsyncClient.annotate_transfers)
    post_payment = _run_on_loop(AsyncClient.post_payment)
    post_payments = _run_on_loop(AsyncClient.post_payments)
    post_payment_message = _run_on_loop(AsyncClient.post_payment_message)
    payment = _run_on_loop(AsyncClient.payment)
    read_service = _run_on_loop(AsyncClient.read_service)

    account = _run_in_caller_thread(Queries.account)
    accounts = _run_in_caller_thread(Queries.accounts)
    balance = _run_in_caller_thread(Queries.balance)
    balances = _run_in_caller_thread(Queries.balances)
    what_is_left = _run_in_caller_thread(Queries.what_is_left)
    balance_at = _run_in_caller_thread(Queries.balance_at)
    transfer_balances = _run_in_caller_thread(Queries.transfer_balances)
    totals = _run_on_loop(AsyncClient.totals, timeout_is_per_request=True)
    statement = _iterate_items(Queries.statement_pages, Queries.statement)
    transfers = _run_in_caller_thread(Queries.transfers)
    ledgers = _run_on_loop(AsyncClient.ledgers)

    find_accounts = _iterate_items(Queries.account_pages, Queries.find_accounts)
    find_transfers = _iterate_items(Queries.transfer_pages, Queries.find_transfers)
    transfer_pages = _iterate_pages(Queries.transfer_pages)
    account_pages = _iterate_pages(Queries.account_pages)
    statement_pages = _iterate_pages(Queries.statement_pages)
    account_history = _iterate_items(Queries.account_history_pages, Queries.account_history)
    account_history_pages = _iterate_pages(Queries.account_history_pages)
    holds = _iterate_items(Queries.hold_pages, Queries.holds)
    history = _run_in_caller_thread(Queries.history)
    chain = _run_in_caller_thread(Queries.chain)
    granted_owners = _run_on_loop(AsyncClient.granted_owners)
    days = _run_on_loop(AsyncClient.days)
    close_day = _run_on_loop(AsyncClient.close_day)
    day_report = _run_on_loop(AsyncClient.day_report)
    book_settings = _run_on_loop(AsyncClient.book_settings)
    set_chart = _run_on_loop(AsyncClient.set_chart)
    lock_period = _run_on_loop(AsyncClient.lock_period)
    unlock_period = _run_on_loop(AsyncClient.unlock_period)
    propose = _run_on_loop(AsyncClient.propose)
    approve = _run_on_loop(AsyncClient.approve)
    reject = _run_on_loop(AsyncClient.reject)
    proposal = _run_on_loop(AsyncClient.proposal)
    proposals = _run_on_loop(AsyncClient.proposals)
    ids_near = _run_on_loop(AsyncClient.ids_near)

    def events(self, begin: Begin = None, **wanted: Unpack[Wanted]) -> Generator[Event]:
        """Iterate over ledger events as they happen. See `AsyncClient.events`."""
        with closing(self.event_batches(begin, **wanted)) as batches:
            for batch in batches:
                if batch.worked_on is None:
                    yield from batch
                    continue
                for event in batch:
                    yield event
                    batch.worked_on(event)

    def event_batches(self, begin: Begin = None, **wanted: Unpack[Wanted]) -> Generator[EventBatch]:
        """Iterate over ledger events in packed batches. See `AsyncClient.event_batches`."""
        client, batches = self._client, self._client.event_batches(begin, **wanted)
        try:
            while True:
                if client is not self._client:  # this process was forked
                    client, batches = self._client, self._client.event_batches(begin, **wanted)
                batch = self._wait_for_batch(batches)
                begin = batch.cursor
                yield batch
        finally:
            if client is self._client and not self._is_closed:
                # Wait for the release, so that the next instance can take over at once.
                if "subscription" in wanted:
                    futures.wait((asyncio.run_coroutine_threadsafe(_close_iterator(batches), self._loop),), CALL_S)
                else:
                    asyncio.run_coroutine_threadsafe(batches.aclose(), self._loop)

    events.__doc__, event_batches.__doc__ = AsyncClient.events.__doc__, AsyncClient.event_batches.__doc__

    def _wait_for_batch(self, batches: AsyncGenerator[EventBatch]) -> EventBatch:
        if self._is_closed:
            raise Unavailable(CLOSED, outcome_unknown=False)
        future = self._start_on_loop(_next_batch(batches))
        try:
            return future.result()  # The iterator enforces its own deadlines.
        except CancelledError:
            raise Unavailable(CLOSED, outcome_unknown=False) from None
        except BaseException:
            future.cancel()  # For example, after Ctrl-C.
            raise

    def minor(self, amount: Amount, ledger: LedgerName) -> int:
        """Convert an amount to the minor units of a ledger.

        Raises `InvalidItem`, which is also a ValueError, if the amount has more decimal places than the ledger.
        """
        return self._measure(amount, ledger, self._until_s(None))[0]

    def _measure(self, amount: Amount, ledger: LedgerName, until_s: float) -> tuple[int, int]:
        """Return the amount in minor units and the ledger number, loading the ledgers by `until_s` if necessary."""
        if isinstance(ledger, str) and self._codes.is_expired:
            timeout_s = min(CODES_REFRESH_S_MAX, (until_s - real_time.monotonic()) / 2)
            self._codes.refresh_blocking(partial(self._read_ledgers, timeout_s), Fault)
        amount_and_ledger = measured(amount, ledger, self._codes.ledgers)
        if amount_and_ledger is None:
            self._load_ledgers(until_s - real_time.monotonic())
            amount_and_ledger = measured(amount, ledger, self._codes.ledgers)
        if amount_and_ledger is None:
            raise no_ledger(ledger, self._codes.ledgers)
        return amount_and_ledger

    def _read_ledgers(self, timeout_s: float) -> Ledgers:
        return by_name(self.ledgers(timeout_s=timeout_s).values())

    def _load_ledgers(self, timeout_s: float) -> None:
        self._codes.store(self._read_ledgers(timeout_s))

    def _until_s(self, timeout_s: float | None) -> float:
        return real_time.monotonic() + (self._timeout_s if timeout_s is None else limit_of(timeout_s))

    def _post_and_wait(self, records: Sequence[bytes], until_s: float) -> list[Result]:
        """Post one transfer or chain of linked transfers, and block until the results arrive or the deadline passes."""
        if self._is_closed:
            raise Unavailable(CLOSED, outcome_unknown=False, attempts=0)
        limit_s = max(until_s - real_time.monotonic(), 0.0)
        # Concurrent posts are batched on the loop, because one extra direct call would cost the servers as much as the
        # whole batch.
        if len(records) > RECORDS_MAX or self._queued_posts or not self._direct.try_acquire():
            return self._wait(self._submit(records, limit_s, None), limit_s)
        try:
            attempt = self._direct.post(records, limit_s)
            if isinstance(attempt, list):
                return attempt
            submission = self._submit(records, max(until_s - real_time.monotonic(), 0.0), attempt)
        finally:
            self._direct.release()
        return self._wait(submission, limit_s)

    def _submit(self, records: Sequence[bytes], timeout_s: float, tried: IncompleteAttempt | None) -> Submission:
        """Hand packed transfers to the background thread for posting."""
        context = None if self._traces is None else copy_context()
        submission = Submission(records, [Future() for _ in records], timeout_s, tried, context)
        self._queued_posts.add(submission.futures[-1])
        submission.futures[-1].add_done_callback(self._queued_posts.discard)
        self._inbox.append(submission)
        # Wake the loop once for all posts submitted before it drains the inbox, because a system call per post would
        # dominate the cost. The loop clears the flag before draining, so no post is left behind.
        if not self._is_woken:
            self._is_woken = True
            try:
                self._loop.call_soon_threadsafe(self._drain_inbox)
            except RuntimeError:  # The loop was closed concurrently.
                self._fail_inbox()
        return submission

    def _wait(self, submitted: Submission, limit_s: float) -> list[Result]:
        try:
            answers = [answer.exception(limit_s + STOP_S_MAX) or answer.result() for answer in submitted.futures]
        except TimeoutError:
            ids = [record[:ID_BYTES] for record in submitted.records]
            raise DeadlineExceeded(_THREAD_BLOCKED, outcome_unknown=True, ids=ids) from None
        return results_of_chain(answers)

    def _drain_inbox(self) -> None:
        """Pass all posts that caller threads have queued to the asyncio client. Runs on the background thread."""
        self._is_woken = False
        while self._inbox:
            submission = self._inbox.popleft()
            try:
                if submission.first_attempt is not None:
                    self._client.take_over(
                        submission.records, submission.futures, submission.timeout_s, *submission.first_attempt
                    )
                elif not submission.submit_to(self._client.submit_now):
                    task = self._loop.create_task(self._submit_later(submission))
                    self._waiting_for_room.add(task)
                    task.add_done_callback(self._waiting_for_room.discard)
            except Exception as error:
                submission.fail(error)

    async def _submit_later(self, submission: Submission) -> None:
        try:
            await self._client.submit_later(submission.records, submission.futures, submission.timeout_s)
        except Exception as error:
            submission.fail(error)

    def _limit_s(self, arguments: dict[str, Any]) -> float:
        timeout_s = arguments.get("timeout_s")
        return self._timeout_s if timeout_s is None else limit_of(timeout_s)

    def _call[Value](self, coroutine: Coroutine[Any, Any, Value], limit_s: float) -> Value:
        """Run a coroutine on the background thread and wait for its result. The coroutine enforces its own deadline."""
        if self._is_closed:
            coroutine.close()
            raise Unavailable(CLOSED, outcome_unknown=False, attempts=0)
        if direct_log_indexes := self._direct.log_indexes:  # OWN_WRITES reads must also include direct posts.
            self._loop.call_soon_threadsafe(self._client.saw, dict(direct_log_indexes))
        return self._run(coroutine, limit_s)

    def _run[Value](self, coroutine: Coroutine[Any, Any, Value], limit_s: float) -> Value:
        try:
            return self._start_on_loop(coroutine).result(limit_s + STOP_S_MAX)
        except TimeoutError:
            raise DeadlineExceeded(_THREAD_BLOCKED, outcome_unknown=True) from None
        except CancelledError:
            raise Unavailable(_CLOSED_DURING_CALL, outcome_unknown=True) from None

    def _start_on_loop[Value](self, coroutine: Coroutine[Any, Any, Value]) -> Future[Value]:
        """Start a coroutine on the background thread, and register it so that `close` can cancel it."""
        loop = self._loop
        with self._loop_lock:
            if loop.is_closed():
                coroutine.close()
                raise Unavailable(CLOSED, outcome_unknown=False, attempts=0)
            future = asyncio.run_coroutine_threadsafe(coroutine, loop)
            self._pending_calls.add(future)
        future.add_done_callback(self._pending_calls.discard)
        return future


class _BlockingCalls(Posting, Queries):
    """Runs the `Posting` and `Queries` methods in the calling thread, by blocking wherever they would await."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def _deadline_s(self, timeout_s: float | None) -> float:
        return self._client._until_s(timeout_s)

    def _get_routes(self) -> Routes | None:
        return self._client._direct.routes or self._client._client._get_routes()

    def _warn_of_unknown_placement(self) -> None:
        self._client._client._warn_of_unknown_placement()

    _admit_post = _deadline_s  # The number of threads limits the posts of a blocking client.

    async def _resolve_amount(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        return self._client._measure(amount, ledger, deadline_s)

    def _resolve_at_once(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        return self._client._measure(amount, ledger, deadline_s)

    async def _post_single(self, record: bytes, deadline_s: float) -> Result:
        return self._client._post_and_wait([record], deadline_s)[0]

    async def _post_records(self, records: Sequence[bytes], deadline_s: float) -> list[Result]:
        return self._client._post_and_wait(records, deadline_s)

    async def _read_chain(
        self, deadline_s: float, any_leg: Id, *, hidden_as_missing: bool = False
    ) -> Sequence[StoredTransfer]:
        left_s = max(deadline_s - real_time.monotonic(), SHORT_ATTEMPT_S)
        return await self.chain(any_leg, timeout_s=left_s, hidden_as_missing=hidden_as_missing)

    async def _pause(self, pause_s: float, deadline_s: float) -> bool:
        if has_time := real_time.monotonic() + pause_s < deadline_s and not self._client._is_closed:
            time.sleep(pause_s)
        return has_time

    async def _add_balances(self, results: Sequence[Result], deadline_s: float) -> None:
        await add_balances(self._get_reader(), results, deadline_s)

    def _get_reader(self) -> Reader:
        return _BlockingReader(self._client)


class _BlockingReader(Reader):
    """Sends reads for the calling thread, and blocks wherever it would await. Deadlines use the monotonic clock."""

    def __init__(self, client: Client) -> None:
        super().__init__(client._merge_log_indexes)
        self._client, self.known_ledgers = client, client._codes.ledgers

    async def ledgers(self, deadline_s: float) -> dict[int, Ledger]:
        self._client._load_ledgers(deadline_s - real_time.monotonic())
        self.known_ledgers = self._client._codes.ledgers
        return {number: ledger for number, ledger in self.known_ledgers.items() if isinstance(number, int)}

    async def read[ResponseType: Message](
        self, path: str, request: Message, kind: type[ResponseType], deadline_s: float
    ) -> ResponseType:
        direct, result = self._client._direct, None
        if direct.try_acquire():
            try:
                result = direct.read(path, request, deadline_s)
            finally:
                direct.release()
        if isinstance(result, bytes):
            response = kind.FromString(result)
            if (result := find_item_error(response)) is None:
                return response
        left_s = max(deadline_s - real_time.monotonic(), 0.0)
        if result is not None:
            if not result.is_transient or left_s < SHORT_ATTEMPT_S:
                raise fault_of(result, outcome_unknown=False, attempts=1)
            direct.leave_router()  # The background client backs off, and may find a better router.
        response = self._client._call(self._client._client._read(path, request, kind, left_s), left_s)
        loop_state = self._client._client._loop_state
        if loop_state is not None and not self._client._is_closed:
            endpoint = loop_state.endpoints.current
            if (stream := endpoint.read_stream) is not None and stream.is_ready and direct.try_acquire():
                try:
                    direct.follow(endpoint.address, stream)
                finally:
                    direct.release()
        return response
