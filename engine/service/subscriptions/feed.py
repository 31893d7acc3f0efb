"""Reads a replica's journal for subscribers in a small thread pool, and pauses while a snapshot replaces the store."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

import numpy as np
import numpy.typing as npt

from engine import threads
from engine.exit_codes import JournalDamaged
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.reading.settings import SettingsTold, with_limits_told
from engine.service.replica import Replica
from engine.service.store_access import StoreAccess
from engine.storage.events import Events, Place, Reader, with_texts
from engine.storage.journal.journal import Journal
from engine.storage.sums.day_reservations import ended_in, reserved_by, with_holds

# Waking tasks on the event loop when another thread has new data.


class News:
    """A change counter that tasks can wait on without missing a change between their check and their wait.

    Use it only on the event loop, except for `notify`.
    """

    def __init__(self) -> None:
        """Start with a count of zero."""
        self._loop = asyncio.get_running_loop()
        self._waiting: set[asyncio.Future[None]] = set()
        self.count = 0
        """The number of changes so far. Read it before reading the data that may change."""

    def tell(self) -> None:
        """Count a change and wake the waiters, without blocking. Any thread may call this, but only one at a time."""
        self.count += 1
        if self._waiting:
            self._loop.call_soon_threadsafe(self._wake)

    async def behind(self, count: int, within_s: float) -> None:
        """Wait until the change count differs from `count`, for at most `timeout_s` seconds."""
        woken: asyncio.Future[None] = self._loop.create_future()
        self._waiting.add(woken)
        try:
            if self.count == count:  # checked after registering, so that no change is missed
                await asyncio.wait((woken,), timeout=within_s)
        finally:
            self._waiting.discard(woken)

    def _wake(self) -> None:
        for woken in self._waiting:
            if not woken.done():
                woken.set_result(None)


T = TypeVar("T")

THREADS: Final = 2
"""Size of the thread pool that all subscribers share. It is small so that posting keeps its share of the CPUs."""
HOLDS_S_MAX: Final = 5.0
"""Timeout for looking up the reservations that a page of events has ended."""
_AWAY: Final = "this replica is installing a snapshot or stopping; retry on another replica, or here later"


class Feed:
    """Reads events from the journal and signals new ones.

    Use it only on the event loop, except for `suspend` and `resume`.
    """

    def __init__(self, replica: Replica) -> None:
        """Read from the replica's current store, and subscribe to its apply and save notifications."""
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._access = StoreAccess()
        self._access.open()
        self._threads = threads.pool("events", THREADS)
        self._followers, self._settings = 0, SettingsTold()
        self.applied, self.saved = News(), News()
        replica.applier.on_apply.append(lambda *_: self.applied.tell())
        replica.applier.on_save.append(self.saved.tell)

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
    def followed(self) -> Iterator[None]:
        """Count an active subscriber for the duration of the block, so that a follower applies records promptly."""
        self._followers += 1
        self._replica.applier.is_followed = True
        try:
            yield
        finally:
            self._followers -= 1
            self._replica.applier.is_followed = self._followers > 0

    async def read(self, reader: Reader, place: Place) -> Events:
        """Return the applied events from a cursor onwards. Raises `CallFailed` while the store is being replaced."""
        events, ended = await self._on_thread(self._read, reader, place)
        if not len(ended):
            return events
        replica, deadline_s = self._replica, self._loop.time() + HOLDS_S_MAX
        reservations = await replica.read(
            AS_IT_IS, deadline_s, lambda: reserved_by(replica.machine.loader, events, ended)
        )
        completed = with_holds(events, ended, reservations, reader.codes)
        return await self._on_thread(self._with_texts, completed)

    async def look(self, job: Callable[[Journal], T]) -> T:
        """Run a short job on the journal in the thread pool. Raises `CallFailed` while the store is being replaced."""
        return await self._on_thread(self._look, job)

    async def place_at(self, time_ns: int) -> Place:
        """Return the cursor of the first row booked at or after `time_ns`.

        Raises `CallFailed` while the store is being replaced.
        """
        return await self._on_thread(self._place_at, time_ns)

    async def place_of(self, position: int) -> Place:
        """Return the cursor for an applied journal position. Raises `CallFailed` while the store is being replaced."""
        return await self._on_thread(self._place_of, position)

    async def _on_thread(self, read: Callable[..., T], *asked: object) -> T:
        try:
            return await self._loop.run_in_executor(self._threads, read, *asked)
        except JournalDamaged as damaged:
            raise self._replica.found_damaged(damaged) from damaged

    # These methods run in the thread pool.

    def _read(self, reader: Reader, place: Place) -> tuple[Events, npt.NDArray[np.int64]]:
        """Return a page of events, and the indexes of those that still need their reservation's details.

        If there are any, texts are added later.
        """
        with self._journal() as journal:
            events = reader.read(journal, place)
            ended = ended_in(events)
            return (events if len(ended) else self._worded(events, journal)), ended

    def _with_texts(self, found: Events) -> Events:
        with self._journal() as journal:
            return self._worded(found, journal)

    def _worded(self, found: Events, journal: Journal) -> Events:
        machine = self._replica.machine
        found = with_limits_told(with_texts(found, machine.store.texts), machine.book.settings)
        return self._settings.add(found, journal, machine.book.settings)

    def _look(self, job: Callable[[Journal], T]) -> T:
        with self._journal() as journal:
            return job(journal)

    def _place_at(self, time_ns: int) -> Place:
        with self._journal() as journal:
            position = journal.applied_behind(time_ns - 1) if time_ns else 0
        return self._place_of(position)

    def _place_of(self, position: int) -> Place:
        if not position:
            return Place(0)
        with self._journal() as journal:
            (previous_row,) = journal.rows_at(np.array([position - 1], np.uint64))
        return Place(position, before_ns=int(previous_row[13]))

    @contextmanager
    def _journal(self) -> Iterator[Journal]:
        with self._access.reading() as is_open:
            if not is_open:
                raise CallFailed(unavailable(Reason.NOT_READY, _AWAY))
            yield self._replica.machine.store.journal
