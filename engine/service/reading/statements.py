"""Serves ListEntries, GetBalanceAt and the other reads that use the read models.

A fresh read first extends the read models to the last applied record, without waiting for a save. The read models are
closed and reopened when a snapshot replaces the store.

A point in time is *final* for an account when two conditions hold: the group's time has passed it, and no cross-group
transaction that was prepared on the account up to that time is still open. Every later transfer is then booked after
that time, on both sides.

Unless a read is stale, it responds as of a final time: the requested time, or the time of the call. Its result
therefore never changes, and the accounts of all groups balance at every past time.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar
from uuid import UUID

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import REFERENCE
from engine.core.formats.texts import may_have_texts
from engine.exit_codes import EngineStopped, JournalDamaged
from engine.formatting import NS_PER_S
from engine.host.threads import count_disk_reads
from engine.rpc.faults import (
    NOT_FOUND,
    CallFailed,
    Fault,
    Reason,
    cold_history_unavailable,
    deadline_passed,
    invalid,
    overloaded,
    unavailable,
)
from engine.rpc.message_codec import ID_BYTES, ids_to_words
from engine.rpc.page_tokens import (
    invalid_token_error,
    make_token,
    read_token,
    resolve_page_size,
    statement_token_arguments,
)
from engine.service.reading.account_encoding import placed_elsewhere_fault
from engine.service.reading.atomic_reads import CURRENT_STATE, fill_in_texts
from engine.service.reading.entry_encoding import encode_entries
from engine.service.reading.final_accounts import read_account_labels
from engine.service.reading.inherited_references import fill_in_inherited_references
from engine.service.reading.snapshot_reads import advance_log_time, find_changes_after, subtract_later_changes
from engine.service.replica import Replica
from engine.service.store_access import StoreAccess
from engine.service.writing.inline_applier import INLINE_DURATION_S_MAX
from engine.storage.cold.cold_blocks import ChunksMissing, limit_fetching
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.cross_group.open_transactions import RESERVED_NS_COLUMN, OpenReferences
from engine.storage.environment import CopyEnvironment
from engine.storage.journal.block import decode_header
from engine.storage.state_machine import StateMachine
from engine.storage.store import Store
from engine.storage.views.statements import (
    TIME_MAX,
    SideTotals,
    StatementBasis,
    StatementCursor,
    StatementPage,
    ViewsProgress,
)
from engine.storage.views.views import Views
from postingengine.amounts import int128, uint128
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.statement_pb2 import PostedBalance
from postingengine.v1.types_pb2 import Consistency, ReadPoint

T = TypeVar("T")
FindAwaited = Callable[[StateMachine, int], OpenReferences]
"""A function that selects among the open transactions that were prepared up to a time. It runs on the apply thread."""

THREADS: Final = 4
"""Number of threads that read statements. Each thread may block on the disk or wait for the read models."""
READS_MAX: Final = 256
"""Maximum number of statement reads in progress, including those that wait for a thread."""
WAIT_SLICE_S: Final = 0.25
"""Longest single wait for the read models to catch up.

A read waits in short slices, because each wait blocks the installation of a snapshot.
"""
BACKOFF_JOBS: Final = 64
"""Number of short jobs that avoid the event loop after a job has waited for the disk."""
NS_PER_MS: Final = 10**6
_TOO_MANY: Final = "too many statements are being read; retry later"
_READ_MODELS_LATE: Final = "the read models did not catch up before the deadline; retry with a longer deadline"


class _ReadScope(NamedTuple):
    """The account and time range of a statement read, which must wait until no more transfers can be booked in that
    range.
    """

    account: bytes | None
    """The account to read, or None if the read is not about one account."""
    basis: StatementBasis
    until_ns: int
    """The inclusive end of the time range. It may be in the future."""
    reserved_ns: int = TIME_MAX - 1
    """For reads by value date: transactions prepared after this time are not waited for."""
    find_awaited: FindAwaited | None = None
    """Selects the open transactions to wait for, in place of those on the account."""
    needs_save: bool = False
    """Whether the read uses parts of the store that show only saved records."""


class _FinalPoint(NamedTuple):
    """A point in time up to which bookings are final, so that a statement up to that time can no longer change.

    It includes the log index that the read models must reach before they can serve such a read.
    """

    log_index: int
    """The log index that the read models must cover."""
    time_ns: int


class _FinalityCheck(NamedTuple):
    """The result of checking whether a transfer could still be booked on an account at or before a given time."""

    undecided: OpenReferences
    """The open cross-group transactions that could still be booked at or before the requested time."""
    reserved_ns: int
    """The time up to which prepared cross-group transactions were included in the check."""
    final: _FinalPoint


class StatementReader:
    """Owns the read models of one replica, and serves reads from them.

    Use it on the event loop, unless a method says otherwise.
    """

    def __init__(self, replica: Replica, folder: Path) -> None:
        """Create the reader. The read models stay closed until `resume` is called."""
        self._replica, self._folder = replica, folder
        self._views: Views | None = None
        self._access = StoreAccess()
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="statements")
        self._batch_thread = ThreadPoolExecutor(1, thread_name_prefix="statement-batches")
        """Runs the jobs of batches, which must not queue up behind long reads."""
        self._reads = self._backoff_jobs = 0

    # -- Lifecycle, called by the owner of the store

    def resume(self) -> None:
        """Open the read models on the current store. Safe to call from any thread."""
        machine = self._replica.machine
        views = Views(self._folder, machine.store, machine.ledger_state, map_bytes_max=machine.store.map_bytes_max)
        views.start()
        self._views = views
        self._access.open()

    def suspend(self) -> None:
        """Close the read models after the reads in progress have ended, so that the store can be replaced.

        Safe to call from any thread.
        """
        self._access.close()
        views, self._views = self._views, None
        if views is not None:
            views.stop()

    def close(self) -> None:
        """Close the read models and stop the reader threads. Call this before closing the store."""
        self.suspend()
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._batch_thread.shutdown(wait=False, cancel_futures=True)

    def wake(self) -> None:
        """Notify the read models that the store has saved new records. Safe to call from any thread."""
        views = self._views
        if views is not None:
            views.wake()

    def lag(self) -> int:
        """Return the number of journal rows that the read models have not processed yet.

        While the read models are closed, this is the length of the journal.
        """
        views, end = self._views, self._replica.machine.ledger_state.next_position
        return end if views is None else max(0, end - views.covered.position)

    def store_views_past(self, position: int) -> bool:
        """Return whether the read models are stored beyond `position`, and otherwise make them store it soon."""
        views = self._views
        return views is not None and views.store_past(position)

    @contextlib.contextmanager
    def open_views_copy(self) -> Iterator[CopyEnvironment | None]:
        """Yield the result of `Views.open_copy`, or None if the read models are closed. Any thread may call this."""
        with self._use_views() as views, contextlib.nullcontext() if views is None else views.open_copy() as copy:
            yield copy

    def read_store(self, job: Callable[[Store], T]) -> T | None:
        """Run `job` on the calling thread while the store cannot be replaced.

        Returns None if the store is being replaced. Raises `CallFailed` if cold storage fails.
        """
        with self._use_views() as views:
            try:
                return None if views is None else job(self._replica.machine.store)
            except ColdStorageFailed as error:
                raise CallFailed(cold_history_unavailable(str(error))) from error

    def run_on_views(self, job: Callable[[Views], T]) -> T | None:
        """Run `job` on the calling thread, or return None if the read models are closed or indexing is failing."""
        with self._use_views() as views:
            return None if views is None or views.failure is not None else job(views)

    # -- Reads

    async def list_entries(self, request: ListEntriesRequest, deadline_s: float) -> ListEntriesResponse:
        """Read one page of an account's statement. Raises `CallFailed`."""
        account, basis = require_account_id(request.account), parse_basis(request.basis)
        arguments = statement_token_arguments(request, basis)
        resume = parse_statement_cursor(request.page_token, arguments)
        size = resolve_page_size(request.page_size)

        scope = _ReadScope(account, basis, (request.to_time or TIME_MAX) - 1)

        def read(views: Views, final_ns: int) -> tuple[StatementPage, ListEntriesResponse] | None:
            page = views.list_entries(
                account, basis, request.from_time, final_ns + 1, size, resume, newest_first=request.newest_first
            )
            return None if page is None else (page, encode_entries(page, self._replica.machine.ledger_state.group_at))

        page, response = await self._read_when_final(scope, request.consistency, deadline_s, read)
        response.read_at.CopyFrom(self.build_read_point(page.covered, request.consistency))
        response.next_page_token = "" if page.next_cursor is None else make_token(arguments, (page.next_cursor.pack(),))
        response.is_newest_first = request.newest_first
        await self.fill_in_references(response, page, deadline_s)
        return response

    async def fill_in_references(self, response: ListEntriesResponse, page: StatementPage, deadline_s: float) -> None:
        """Add the texts and the inherited references to a page's encoded entries. Raises `CallFailed`."""
        (with_texts,) = may_have_texts(page.rows[:, REFERENCE : REFERENCE + 2]).nonzero()
        await fill_in_texts(self._replica, [response.entries[line] for line in with_texts.tolist()], deadline_s)
        await fill_in_inherited_references(self._replica, response, page.rows, page.positions, deadline_s)

    async def balance_at(
        self, request: GetBalanceAtRequest, deadline_s: float, known_ns: int = 0
    ) -> GetBalanceAtResponse:
        """Read an account's balance at a past time. Raises `CallFailed`.

        If `known_ns` is set, a balance by value date excludes the entries that were booked after that time.
        """
        account, basis = require_account_id(request.account), parse_basis(request.basis)

        def read(views: Views, final_ns: int) -> GetBalanceAtResponse | None:
            result = views.balance_at(account, basis, final_ns)
            if result is None:
                return None
            wants_reserved = request.with_reserved and basis is StatementBasis.BOOKED
            return self._build_balance(*result, views.reserved_at(account, final_ns) if wants_reserved else None)

        scope = _ReadScope(account, basis, min(request.time, TIME_MAX - 1))
        await advance_log_time(self._replica, known_ns, deadline_s)
        is_known = 0 < known_ns <= self._replica.machine.ledger_state.last_timestamp_ns
        response = await self._read_when_final(scope, request.consistency, deadline_s, read)
        if basis is StatementBasis.VALUE and is_known:
            later_changes = await find_changes_after(self._replica, [account], known_ns, deadline_s)
            subtract_later_changes(later_changes[account], scope.until_ns, response.balance, response.read_at)
            response.read_at.as_of = known_ns
        self.set_staleness(response.read_at, request.consistency)
        response.ledger, response.is_split = read_account_labels(self._replica.machine.ledger_state, account)
        return response

    async def read_views(
        self,
        account: bytes | None,
        until_ns: int,
        consistency: Consistency,
        deadline_s: float,
        read: Callable[[Views, int], T | None],
        *,
        find_awaited: FindAwaited | None = None,
        needs_save: bool = True,
    ) -> T:
        """Call `read` on a reader thread after no more transfers can be booked on `account` up to `until_ns`.

        `account` may be None. `read` receives the read models and the time to read at, which is `until_ns` or the
        present, whichever is earlier. Raises `CallFailed`, for example if `read` returns None because the account does
        not exist. Clear `needs_save` if `read` uses only the read models and reads journal rows only by position.
        """
        scope = _ReadScope(account, StatementBasis.BOOKED, until_ns, find_awaited=find_awaited, needs_save=needs_save)
        return await self._read_when_final(scope, consistency, deadline_s, read)

    async def catch_up(self, log_index: int) -> bool:
        """Extend the read models to an applied record, or return False if only their own thread can do that.

        Raises `CallFailed`.
        """
        if (current := self._views) is not None and current.is_caught_up(log_index):
            return True
        with self._translate_errors():
            return bool(
                self._run_without_waiting(lambda views: views.catch_up(log_index, is_short=True))
                or await asyncio.get_running_loop().run_in_executor(
                    self._batch_thread, self._run_without_waiting, lambda views: views.catch_up(log_index)
                )
            )

    async def run_short(self, job: Callable[[Views], T], *, on_thread: bool = False) -> T | None:
        """Run a job of about a millisecond on the event loop, or on a thread if recent jobs waited for the disk.

        Returns None if the read models are closed or the job needs cold storage. Raises `CallFailed`.
        """

        def run() -> T | None:
            started_s, earlier_reads = time.perf_counter(), count_disk_reads()
            result = self._run_without_waiting(job)
            is_slow = time.perf_counter() - started_s > INLINE_DURATION_S_MAX and count_disk_reads() > earlier_reads
            self._backoff_jobs = BACKOFF_JOBS if is_slow else max(0, self._backoff_jobs - 1)
            return result

        with self._translate_errors():
            if on_thread or self._backoff_jobs:
                return await asyncio.get_running_loop().run_in_executor(self._batch_thread, run)
            await asyncio.sleep(0)  # Payments go first.
            return run()

    def build_read_point(self, progress: ViewsProgress, consistency: Consistency) -> ReadPoint:
        """Return the point up to which a read is complete, with its age if the read is stale."""
        point = self._read_point(progress)
        self.set_staleness(point, consistency)
        return point

    def set_staleness(self, point: ReadPoint, consistency: Consistency) -> None:
        """Record in `point.stale_ms` how old the data of a stale read may be.

        The age includes the lag of the read models behind this replica.
        """
        replica = self._replica
        since_s = replica.reader.last_current_s(consistency)
        if since_s is None:
            return
        age_ns = int((time.monotonic() - since_s) * NS_PER_S)
        unindexed_blocks = replica.machine.store.journal.recent.blocks_after(point.log_index)
        if unindexed_blocks is None or unindexed_blocks:
            first_ns = decode_header(unindexed_blocks[0].data).timestamp_ns if unindexed_blocks else point.as_of
            age_ns = max(age_ns, replica.now_ns() - first_ns)
        point.stale_ms = -(-age_ns // NS_PER_MS)

    # -- Internals

    async def _read_when_final(
        self,
        scope: "_ReadScope",
        consistency: Consistency,
        deadline_s: float,
        read: Callable[[Views, int], T | None],
    ) -> T:
        """Wait until no more transfers can be booked in the requested time range and the read models have caught up,
        then run `read` on a reader thread.
        """
        if self._reads >= READS_MAX:
            raise CallFailed(overloaded(_TOO_MANY))
        self._reads += 1
        try:
            final = _FinalPoint(0, scope.until_ns)
            if consistency.WhichOneof("level") != "stale":
                final = await self._wait_until_final(scope, consistency, deadline_s)
                if scope.needs_save or not await self.catch_up(final.log_index):
                    await self._save_through(final.log_index, deadline_s)
            loop = asyncio.get_running_loop()
            until_s = time.monotonic() + max(0.0, deadline_s - loop.time())
            with self._translate_errors():
                result: T | None = await loop.run_in_executor(
                    self._threads, partial(self._read_when_covered, final, until_s, read)
                )
        finally:
            self._reads -= 1
        if result is None or self._is_elsewhere(scope.account):
            raise CallFailed(await self._missing_account_fault(scope.account or NO_ID, deadline_s))
        return result

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except ColdStorageFailed as error:
            raise CallFailed(cold_history_unavailable(str(error))) from error
        except JournalDamaged as damage:
            raise self._replica.handle_journal_damage(damage) from damage
        # A failure of the read models must not stop the replica, because posting still works.
        except EngineStopped as error:
            raise CallFailed(unavailable(Reason.NOT_READY, str(error))) from error

    def _run_without_waiting(self, job: Callable[[Views], T]) -> T | None:
        with self._access.reading() as is_open, limit_fetching({}):
            try:
                return job(self._views) if is_open and self._views is not None else None
            except ChunksMissing:
                return None

    async def _save_through(self, log_index: int, deadline_s: float) -> None:
        machine = self._replica.machine

        def save() -> None:
            if machine.synced_log_index < log_index:  # Another read may have saved in the meantime.
                machine.save()

        if machine.synced_log_index < log_index:
            await self._replica.read(CURRENT_STATE, deadline_s, save)

    def _is_elsewhere(self, account: bytes | None) -> bool:
        """Return whether the account has moved to another group, which then serves its whole history.

        Check this after reading, because a cutover during the read may have left the result incomplete.
        """
        return account is not None and bool(
            self._replica.machine.ledger_state.locate_accounts(ids_to_words([account])) < -1
        )

    async def _wait_until_final(
        self, scope: "_ReadScope", consistency: Consistency, deadline_s: float
    ) -> "_FinalPoint":
        """Wait until no more transfers can be booked on the account at or before the requested time.

        If that time is in the future, the time of the call is used instead.
        """
        replica = self._replica
        if await advance_log_time(replica, scope.until_ns, deadline_s):
            consistency = CURRENT_STATE  # The record that was just logged serves as a read barrier.
        while True:
            check = await replica.read(consistency, deadline_s, partial(self._check_finality, scope), is_short=True)
            if not len(check.undecided):
                return check.final
            await replica.transaction_waiter.require_finished(check.undecided, deadline_s)
            consistency = CURRENT_STATE
            if scope.basis is StatementBasis.VALUE:
                # Ignore transactions prepared later, or the wait on a busy account would never end.
                scope = scope._replace(reserved_ns=check.reserved_ns)
            elif scope.until_ns > check.final.time_ns:
                # All the awaited transactions were decided by this time.
                decided_ns = replica.machine.ledger_state.last_timestamp_ns
                scope = scope._replace(until_ns=min(scope.until_ns, decided_ns))

    def _check_finality(self, scope: "_ReadScope") -> "_FinalityCheck":
        """Find the open cross-group transactions that could still be booked on the account at or before the requested
        time.

        Runs on the apply thread.
        """
        machine = self._replica.machine
        now_ns = machine.ledger_state.last_timestamp_ns
        final_ns, reserved_ns = scope.until_ns, min(scope.reserved_ns, now_ns)
        if scope.basis is StatementBasis.BOOKED:
            final_ns = reserved_ns = min(scope.until_ns, now_ns)
        accounts = [] if scope.account is None else [scope.account]
        open_transactions = (
            machine.open_queries.find_transactions_on(machine.ledger_state.find_accounts(ids_to_words(accounts)))
            if scope.find_awaited is None
            else scope.find_awaited(machine, reserved_ns)
        )
        open_transactions = open_transactions[open_transactions[:, RESERVED_NS_COLUMN] <= reserved_ns]
        return _FinalityCheck(open_transactions, reserved_ns, _FinalPoint(machine.applied_index, final_ns))

    def _read_when_covered(
        self, final: "_FinalPoint", until_s: float, read: Callable[[Views, int], T | None]
    ) -> T | None:
        """Wait until the read models have processed the log up to `final.log_index`, then run `read`.

        Runs on a reader thread.
        """
        while True:
            with self._use_views() as views:
                if views is not None and views.wait(final.log_index, min(until_s, time.monotonic() + WAIT_SLICE_S)):
                    return read(views, final.time_ns)
            if time.monotonic() >= until_s:
                raise CallFailed(deadline_passed(_READ_MODELS_LATE))

    @contextlib.contextmanager
    def _use_views(self) -> Iterator[Views | None]:
        """Keep the read models open within the block.

        Yields None if they stay closed for longer than `WAIT_SLICE_S`.
        """
        with self._access.reading(WAIT_SLICE_S) as is_open:
            yield self._views if is_open else None

    async def _missing_account_fault(self, account: bytes, deadline_s: float) -> Fault:
        """Return the fault for an account that was not found: either it does not exist, or another group owns it."""
        replica, ids = self._replica, ids_to_words([account])
        stale = Consistency(stale=Consistency.Stale())
        row_indexes = await replica.read(stale, deadline_s, lambda: replica.machine.ledger_state.locate_accounts(ids))
        if row_indexes[0] < -1:
            return placed_elsewhere_fault(replica.identity.group, "account")
        return account_not_found_fault(account)

    def _build_balance(
        self, posted: SideTotals, views_progress: ViewsProgress, reserved: SideTotals | None
    ) -> GetBalanceAtResponse:
        balance = PostedBalance(
            debits_posted=uint128(posted.debits),
            credits_posted=uint128(posted.credits),
            balance=int128(posted.credits - posted.debits),
            debits_reserved=None if reserved is None else uint128(reserved.debits),
            credits_reserved=None if reserved is None else uint128(reserved.credits),
        )
        return GetBalanceAtResponse(balance=balance, read_at=self._read_point(views_progress))

    def _read_point(self, views_progress: ViewsProgress) -> ReadPoint:
        return ReadPoint(
            group=self._replica.identity.group, log_index=views_progress.log_index, as_of=views_progress.timestamp_ns
        )


def account_not_found_fault(account: bytes) -> Fault:
    """Return the fault for a read of an account that does not exist."""
    message = f"there is no account {UUID(bytes=account)}: check the id, or create the account"
    return Fault(NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, message, field="account")


def require_account_id(account: bytes) -> bytes:
    """Validate and return a required account id. Raises `CallFailed`."""
    if len(account) != ID_BYTES or account == NO_ID:
        message = f"account must be {ID_BYTES} bytes and not all zeros; got {len(account)} bytes"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="account"))
    return account


def parse_basis(basis: int) -> StatementBasis:
    """Return the basis that a request names, by default booking time. Raises `CallFailed`."""
    if basis not in (0, StatementBasis.BOOKED, StatementBasis.VALUE):
        raise CallFailed(
            invalid(
                Reason.VALUE_OUT_OF_RANGE, f"basis {basis} is unknown: use booking time or value date", field="basis"
            )
        )
    return StatementBasis(basis or StatementBasis.BOOKED)


def parse_statement_cursor(token: str, arguments: tuple[object, ...]) -> StatementCursor | None:
    """Return the statement cursor in a page token, or None for the first page. Raises `CallFailed`."""
    if not token:
        return None
    state = read_token(token, arguments)
    try:
        if isinstance(state[0], bytes):
            return StatementCursor.unpack(state[0])
    except (ValueError, IndexError):
        pass
    raise invalid_token_error()
