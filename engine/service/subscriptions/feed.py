"""Reads a replica's journal for subscribers in a small thread pool, and pauses while a snapshot replaces the store."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Kind, as_words
from engine.exit_codes import JournalDamaged
from engine.host import threads
from engine.rpc.faults import CallFailed, Reason, cold_history_unavailable, unavailable
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.settings import SettingsEventDescriber, describe_limit_updates
from engine.service.replica import Replica
from engine.service.store_access import StoreAccess
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.journal.journal import Journal
from engine.storage.reading.ending_events import complete_ending_events, find_ending_events, read_ended_reservations
from engine.storage.reading.event_origins import ClusterOrigin, find_origins
from engine.storage.reading.events import EventReader, JournalEventCursor, JournalEvents, attach_texts

# Waking tasks on the event loop when another thread has new data.


class ChangeNotifier:
    """A change counter that tasks can wait on without missing a change between their check and their wait.

    Use it only on the event loop, except for `notify`.
    """

    def __init__(self) -> None:
        """Start with a count of zero."""
        self._loop = asyncio.get_running_loop()
        self._waiting: set[asyncio.Future[None]] = set()
        self.count = 0
        """The number of changes so far. Read it before reading the data that may change."""

    def notify(self) -> None:
        """Count a change and wake the waiters, without blocking. Any thread may call this, but only one at a time."""
        self.count += 1
        if self._waiting:
            self._loop.call_soon_threadsafe(self._wake)

    async def wait_for_change(self, count: int, timeout_s: float) -> None:
        """Wait until the change count differs from `count`, for at most `timeout_s` seconds."""
        wakeup: asyncio.Future[None] = self._loop.create_future()
        self._waiting.add(wakeup)
        try:
            if self.count == count:  # checked after registering, so that no change is missed
                await asyncio.wait((wakeup,), timeout=timeout_s)
        finally:
            self._waiting.discard(wakeup)

    def _wake(self) -> None:
        for wakeup in self._waiting:
            if not wakeup.done():
                wakeup.set_result(None)


READER_THREADS: Final = 2
"""Size of the thread pool that all subscribers share. It is small so that posting keeps its share of the CPUs."""
RESERVATION_LOOKUP_TIMEOUT_S: Final = 5.0
"""Timeout for looking up reservation details, for the commit, release and expiry events on one page."""
_STORE_UNAVAILABLE_MESSAGE: Final = (
    "this replica is installing a snapshot or stopping; retry on another replica, or here later"
)


class JournalFeed:
    """Reads events from the journal and signals new ones.

    Use it only on the event loop, except for `suspend` and `resume`.
    """

    def __init__(self, replica: Replica) -> None:
        """Read from the replica's current store, and subscribe to its apply and save notifications."""
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._access = StoreAccess()
        self._access.open()
        self._threads = threads.create_thread_pool("events", READER_THREADS)
        self._subscriber_count, self._settings = 0, SettingsEventDescriber()
        self._origins = list[ClusterOrigin]()
        self.applied, self.saved = ChangeNotifier(), ChangeNotifier()
        """`applied` counts records only while a subscriber is tracked."""
        replica.applier.on_save.append(self.saved.notify)

    # Methods for the owner of the store.

    def resume(self) -> None:
        """Allow reads of the current store. Any thread may call this."""
        self._access.open()

    def suspend(self) -> None:
        """Block new reads, and wait for the short reads in progress to finish. Any thread may call this."""
        self._access.close()

    def close(self) -> None:
        """Stop reading permanently. Call this before the store is closed."""
        self.suspend()
        self._threads.shutdown(wait=False, cancel_futures=True)

    # Methods for subscribers.

    @contextmanager
    def track_subscriber(self) -> Iterator[None]:
        """Count an active subscriber for the duration of the block, so that applied records wake it promptly."""
        self._subscriber_count += 1
        self._replica.applier.wake_subscribers = self.applied.notify
        try:
            yield
        finally:
            self._subscriber_count -= 1
            self._replica.applier.wake_subscribers = self.applied.notify if self._subscriber_count else None

    async def read(
        self, reader: EventReader, cursor: JournalEventCursor, bytes_max: int = sys.maxsize
    ) -> JournalEvents:
        """Return about `bytes_max` of applied events from a cursor on. Raises `CallFailed` if the store is closed."""
        events, ending_indexes = await self._on_thread(self._read, reader, cursor, bytes_max)
        if not len(ending_indexes):
            return events
        replica, deadline_s = self._replica, self._loop.time() + RESERVATION_LOOKUP_TIMEOUT_S
        reservations = await replica.read(
            CURRENT_STATE, deadline_s, lambda: read_ended_reservations(replica.machine, events, ending_indexes)
        )
        completed_events = complete_ending_events(events, ending_indexes, reservations, reader.codes)
        return await self._on_thread(self._with_texts, completed_events)

    async def read_origins(self) -> list[ClusterOrigin]:
        """Return the clusters that have logged the journal, oldest first. Raises `CallFailed`."""
        settings = self._replica.settings()
        if not self._origins or self._origins[-1].cluster_id != settings.cluster_id:
            self._origins = await self.run_on_journal(lambda journal: find_origins(journal, settings))
        return self._origins

    async def run_on_journal[T](self, job: Callable[[Journal], T]) -> T:
        """Run a short job on the journal in the thread pool. Raises `CallFailed` while the store is being replaced."""
        return await self._on_thread(self._run_on_journal, job)

    async def cursor_at_time(self, time_ns: int) -> JournalEventCursor:
        """Return the cursor of the first row booked at or after `time_ns`.

        Raises `CallFailed` while the store is being replaced.
        """
        return await self._on_thread(self._cursor_at_time, time_ns)

    async def cursor_at_position(self, position: int) -> JournalEventCursor:
        """Return the cursor for an applied journal position. Raises `CallFailed` while the store is being replaced."""
        return await self._on_thread(self._cursor_at_position, position)

    async def _on_thread[T](self, read: Callable[..., T], *args: object) -> T:
        try:
            return await self._loop.run_in_executor(self._threads, read, *args)
        except ColdStorageFailed as error:
            raise CallFailed(cold_history_unavailable(str(error))) from error
        except JournalDamaged as damage:
            raise self._replica.handle_journal_damage(damage) from damage

    # These methods run in the thread pool.

    def _read(
        self, reader: EventReader, cursor: JournalEventCursor, bytes_max: int
    ) -> tuple[JournalEvents, npt.NDArray[np.int64]]:
        """Read a page of events from the journal, and return it with the indexes of the events that end a reservation.

        Those events still need their reservation's details. If there are any, the page's descriptions and text
        references are added later.
        """
        with self._open_journal() as journal:
            events = reader.read(journal, cursor, bytes_max)
            ending_indexes = find_ending_events(events)
            return (events if len(ending_indexes) else self._add_details(events, journal)), ending_indexes

    def _with_texts(self, events: JournalEvents) -> JournalEvents:
        with self._open_journal() as journal:
            return self._add_details(events, journal)

    def _add_details(self, events: JournalEvents, journal: Journal) -> JournalEvents:
        machine = self._replica.machine
        if Kind.ANNOTATE in events.kinds:
            revisions = machine.store.annotations.read_row_revisions(as_words(events.packed), machine.store.keys.ring)
            events = events._replace(annotations=revisions)
        events = describe_limit_updates(attach_texts(events, machine.store.texts), machine.ledger_state.settings)
        return self._settings.add_descriptions(events, journal, machine.ledger_state.settings)

    def _run_on_journal[T](self, job: Callable[[Journal], T]) -> T:
        with self._open_journal() as journal:
            return job(journal)

    def _cursor_at_time(self, time_ns: int) -> JournalEventCursor:
        with self._open_journal() as journal:
            position = journal.applied_position_after_time(time_ns - 1) if time_ns else 0
        return self._cursor_at_position(position)

    def _cursor_at_position(self, position: int) -> JournalEventCursor:
        if not position:
            return JournalEventCursor(0)
        with self._open_journal() as journal:
            (previous_row,) = journal.rows_at(np.array([position - 1], np.uint64))
        return JournalEventCursor(position, before_ns=int(previous_row[13]))

    @contextmanager
    def _open_journal(self) -> Iterator[Journal]:
        with self._access.reading() as is_open:
            if not is_open:
                raise CallFailed(unavailable(Reason.NOT_READY, _STORE_UNAVAILABLE_MESSAGE))
            yield self._replica.machine.store.journal
