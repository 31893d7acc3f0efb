"""Owns the read models of a replica, and runs the jobs of reads on them.

A fresh read first extends the read models to the last applied record, without waiting for a save. The read models are
closed and reopened when a snapshot replaces the store.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final
from uuid import UUID

from engine.core.bounds import ID_BYTES
from engine.core.formats.record_objects import NO_ID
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
from engine.service.applying.applier import INLINE_DURATION_S_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.finality import Attempt, FinalAccounts, ReadScope, read_final_accounts
from engine.service.replica import Replica
from engine.service.store_access import StoreAccess
from engine.storage.cold.cold_blocks import ChunksMissing, limit_fetching
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.environment import CopyEnvironment
from engine.storage.journal.block import decode_header
from engine.storage.store import Store
from engine.storage.views.queries.query_types import (
    StatementBasis,
    ViewsProgress,
)
from engine.storage.views.views import Views
from postingengine.v1.types_pb2 import Consistency, ReadPoint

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
        views = Views(self._folder, machine.store, machine.ledger_state)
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
            views.indexer.wake()

    def lag(self) -> int:
        """Return the number of journal rows that the read models have not processed yet.

        While the read models are closed, this is the length of the journal.
        """
        views, end = self._views, self._replica.machine.ledger_state.next_position
        return end if views is None else max(0, end - views.covered.position)

    def store_views_past(self, position: int) -> bool:
        """Return whether the read models are stored beyond `position`, and otherwise make them store it soon."""
        views = self._views
        return views is not None and views.indexer.store_past(position)

    @contextlib.contextmanager
    def open_views_copy(self) -> Iterator[CopyEnvironment | None]:
        """Yield the result of `ViewsIndexer.open_copy`, or None if the views are closed. Any thread may call this."""
        with (
            self._use_views() as views,
            contextlib.nullcontext() if views is None else views.indexer.open_copy() as copy,
        ):
            yield copy

    def read_store[T](self, job: Callable[[Store], T]) -> T | None:
        """Run `job` on the calling thread while the store cannot be replaced.

        Returns None if the store is being replaced. Raises `CallFailed` if cold storage fails.
        """
        with self._use_views() as views:
            try:
                return None if views is None else job(self._replica.machine.store)
            except ColdStorageFailed as error:
                raise CallFailed(cold_history_unavailable(str(error))) from error

    async def read_store_on_thread[T](self, job: Callable[[Store], T], unavailable_message: str) -> T:
        """Run `job` on the store in a thread. Raise NOT_READY with the message while a snapshot replaces the store."""
        result = await asyncio.to_thread(self.read_store, lambda store: (job(store),))
        if result is None:
            raise CallFailed(unavailable(Reason.NOT_READY, unavailable_message))
        return result[0]

    def run_on_views[T](self, job: Callable[[Views], T]) -> T | None:
        """Run `job` on the calling thread, or return None if the read models are closed or indexing is failing."""
        with self._use_views() as views:
            return None if views is None or views.indexer.failure is not None else job(views)

    # -- Reads

    async def read_views[T](
        self,
        until_ns: int,
        consistency: Consistency,
        deadline_s: float,
        read: Callable[[Views, int], T],
        *,
        needs_save: bool = True,
    ) -> T:
        """Call `read` on a reader thread, for a read that is not about one account. Raises `CallFailed`.

        `read` receives the read models and the time to read at, which is `until_ns` or the present, whichever is
        earlier. Clear `needs_save` if `read` uses only the read models and reads journal rows only by position.
        """
        with self.admit_slow_read():
            attempt = Attempt(consistency, deadline_s, is_slow=True)
            accounts = await read_final_accounts(self._replica, [ReadScope(NO_ID, until_ns)], attempt)
            if needs_save:
                await self._save_through(accounts.required_index, deadline_s)
            else:
                await self.cover(accounts, attempt)
            return await self.run_on_thread(lambda views: read(views, accounts.times_ns.item(0)), accounts, attempt)

    @contextlib.contextmanager
    def admit_slow_read(self) -> Iterator[None]:
        """Count a read against `READS_MAX` within the block. Raises `CallFailed` if there are too many."""
        if self._reads >= READS_MAX:
            raise CallFailed(overloaded(_TOO_MANY))
        self._reads += 1
        try:
            yield
        finally:
            self._reads -= 1

    async def cover(self, accounts: FinalAccounts, attempt: Attempt) -> bool:
        """Extend the read models to the state of `accounts`, and return whether the attempt can go on.

        A slow attempt can always go on, because `run_on_thread` waits for the indexing thread. Raises `CallFailed`.
        """
        if not attempt.is_slow:
            return await self.catch_up(accounts.applied.log_index)
        if accounts.required_index and not await self.catch_up(accounts.required_index):
            await self._save_through(accounts.required_index, attempt.deadline_s)
        return True

    def find_index_covering(self, accounts: Collection[bytes], applied_index: int) -> int | None:
        """Return the result of `ViewsIndexer.find_index_covering`, or None if the read models are closed."""
        return None if (views := self._views) is None else views.indexer.find_index_covering(accounts, applied_index)

    async def run_on_thread[T](self, job: Callable[[Views], T], accounts: FinalAccounts, attempt: Attempt) -> T:
        """Run a job on a reader thread, after the read models cover the state of `accounts`. Raises `CallFailed`."""
        loop = asyncio.get_running_loop()
        until_s = time.monotonic() + max(0.0, attempt.deadline_s - loop.time())

        def run() -> T:
            while True:
                with self._use_views() as views:
                    slice_end_s = min(until_s, time.monotonic() + WAIT_SLICE_S)
                    if views is not None and views.wait(accounts.required_index, slice_end_s):
                        return job(views)
                if time.monotonic() >= until_s:
                    raise CallFailed(deadline_passed(_READ_MODELS_LATE))

        try:
            return await loop.run_in_executor(self._threads, run)
        except (ColdStorageFailed, EngineStopped) as error:
            raise self._translate(error) from error

    async def catch_up(self, log_index: int) -> bool:
        """Extend the read models to an applied record, or return False if only their own thread can do that.

        Raises `CallFailed`.
        """
        if (current := self._views) is not None and current.indexer.is_caught_up(log_index):
            return True
        try:
            return bool(
                self._run_without_waiting(lambda views: views.catch_up(log_index, is_short=True))
                or await asyncio.get_running_loop().run_in_executor(
                    self._batch_thread, self._run_without_waiting, lambda views: views.catch_up(log_index)
                )
            )
        except (ColdStorageFailed, EngineStopped) as error:
            raise self._translate(error) from error

    async def run_short[T](
        self, job: Callable[[Views], T], *, on_thread: bool = False, gives_way: bool = True
    ) -> T | None:
        """Run a job of about a millisecond on the event loop, or on a thread if recent jobs waited for the disk.

        With `gives_way`, waiting payments go first. Returns None if the read models are closed or the job needs cold
        storage. Raises `CallFailed`.
        """
        try:
            if on_thread or self._backoff_jobs:
                return await asyncio.get_running_loop().run_in_executor(self._batch_thread, self._run_timed, job)
            if gives_way:
                await asyncio.sleep(0)
            return self._run_timed(job)
        except (ColdStorageFailed, EngineStopped) as error:
            raise self._translate(error) from error

    def build_read_point(self, progress: ViewsProgress, consistency: Consistency) -> ReadPoint:
        """Return the point up to which a read is complete, with its age if the read is stale."""
        point = ReadPoint(group=self._replica.identity.group, log_index=progress.log_index, as_of=progress.timestamp_ns)
        if self._replica.clock.apart_groups:
            point.is_unordered = True
        if consistency.HasField("stale"):
            self._set_staleness(point, consistency)
        return point

    def _set_staleness(self, point: ReadPoint, consistency: Consistency) -> None:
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

    def _translate(self, error: ColdStorageFailed | EngineStopped) -> Exception:
        if isinstance(error, ColdStorageFailed):
            return CallFailed(cold_history_unavailable(str(error)))
        if isinstance(error, JournalDamaged):
            return self._replica.handle_journal_damage(error)
        # A failure of the read models must not stop the replica, because posting still works.
        return CallFailed(unavailable(Reason.NOT_READY, str(error)))

    def _run_timed[T](self, job: Callable[[Views], T]) -> T | None:
        started_s, earlier_reads = time.perf_counter(), count_disk_reads()
        result = self._run_without_waiting(job)
        is_slow = time.perf_counter() - started_s > INLINE_DURATION_S_MAX and count_disk_reads() > earlier_reads
        self._backoff_jobs = BACKOFF_JOBS if is_slow else max(0, self._backoff_jobs - 1)
        return result

    def _run_without_waiting[T](self, job: Callable[[Views], T]) -> T | None:
        if not self._access.enter():
            return None
        try:
            with limit_fetching({}):
                return None if self._views is None else job(self._views)
        except ChunksMissing:
            return None
        finally:
            self._access.leave()

    async def _save_through(self, log_index: int, deadline_s: float) -> None:
        machine = self._replica.machine

        def save() -> None:
            if machine.synced_log_index < log_index:  # Another read may have saved in the meantime.
                machine.save()

        if machine.synced_log_index < log_index:
            await self._replica.read(CURRENT_STATE, deadline_s, save)

    @contextlib.contextmanager
    def _use_views(self) -> Iterator[Views | None]:
        """Keep the read models open within the block.

        Yields None if they stay closed for longer than `WAIT_SLICE_S`.
        """
        with self._access.reading(WAIT_SLICE_S) as is_open:
            yield self._views if is_open else None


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
        message = f"basis {basis} is unknown: use booking time or value date"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="basis"))
    return StatementBasis(basis or StatementBasis.BOOKED)


def require_found[T](result: T | None, account: bytes) -> T:
    """Return the result of a query of the read models, which is None for an unknown account. Raises `CallFailed`."""
    if result is None:
        raise CallFailed(account_not_found_fault(account))
    return result
