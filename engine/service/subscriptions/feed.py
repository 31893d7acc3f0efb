"""The journal of one replica, for those who follow it: read on threads of its own, let go of while a snapshot takes the
store's place.
"""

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

# Tells those who wait on the event loop that another thread has something new.


class News:
    """Counted, so that nobody misses what comes between looking and waiting. On the loop's thread, but for `tell`."""

    def __init__(self) -> None:
        """Nothing is new yet."""
        self._loop = asyncio.get_running_loop()
        self._waiting: set[asyncio.Future[None]] = set()
        self.count = 0
        """To be looked at before whatever may have changed."""

    def tell(self) -> None:
        """There is something new. Any thread, one at a time; returns at once."""
        self.count += 1
        if self._waiting:
            self._loop.call_soon_threadsafe(self._wake)

    async def behind(self, count: int, within_s: float) -> None:
        """Return once there is more than `count` says, or after so long."""
        woken: asyncio.Future[None] = self._loop.create_future()
        self._waiting.add(woken)
        try:
            if self.count == count:  # looked at once this one is waiting: none is missed
                await asyncio.wait((woken,), timeout=within_s)
        finally:
            self._waiting.discard(woken)

    def _wake(self) -> None:
        for woken in self._waiting:
            if not woken.done():
                woken.set_result(None)


T = TypeVar("T")

THREADS: Final = 2
"""However many follow: they share these, so that posting keeps its part of the processors."""
HOLDS_S_MAX: Final = 5.0
"""For looking up the reservations that ended."""
_AWAY: Final = "this replica is taking over its group's state, or stopping; ask another one, or this one a little later"


class Feed:
    """Reads events, and tells when there may be more. On the event loop's thread, but for `suspend` and `resume`."""

    def __init__(self, replica: Replica) -> None:
        """Follow the store that the replica has at any time, and hear of what it applies and saves."""
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._access = StoreAccess()
        self._access.open()
        self._threads = threads.pool("events", THREADS)
        self._followers, self._settings = 0, SettingsTold()
        self.applied, self.saved = News(), News()
        replica.applier.on_apply.append(lambda *_: self.applied.tell())
        replica.applier.on_save.append(self.saved.tell)

    # -- for the owner of the store

    def resume(self) -> None:
        """Read the store as it is now. Any thread."""
        self._access.open()

    def suspend(self) -> None:
        """Let go of the store, once the reads that use it have ended: each is short. Any thread."""
        self._access.close()

    def close(self) -> None:
        """End for good, before the store is closed."""
        self.suspend()
        self._threads.shutdown(wait=False, cancel_futures=True)

    # -- for those who follow

    @contextmanager
    def followed(self) -> Iterator[None]:
        """Wrap the whole time for which somebody follows."""
        self._followers += 1
        self._replica.applier.is_followed = True
        try:
            yield
        finally:
            self._followers -= 1
            self._replica.applier.is_followed = self._followers > 0

    async def read(self, reader: Reader, place: Place) -> Events:
        """Return what is applied from a place on; raises `CallFailed` while the store is being replaced."""
        found, ended = await self._on_thread(self._read, reader, place)
        if not len(ended):
            return found
        replica, until_s = self._replica, self._loop.time() + HOLDS_S_MAX
        holds = await replica.read(AS_IT_IS, until_s, lambda: reserved_by(replica.machine.loader, found, ended))
        whole = with_holds(found, ended, holds, reader.codes)
        return await self._on_thread(self._with_texts, whole)

    async def look(self, job: Callable[[Journal], T]) -> T:
        """Run a short job on the journal; raises `CallFailed` as `read` does."""
        return await self._on_thread(self._look, job)

    async def place_at(self, time_ns: int) -> Place:
        """Return the place of the first row booked at a time or later; raises `CallFailed` as `read` does."""
        return await self._on_thread(self._place_at, time_ns)

    async def place_of(self, position: int) -> Place:
        """Return the place at a position that the replica has applied; raises `CallFailed` as `read` does."""
        return await self._on_thread(self._place_of, position)

    async def _on_thread(self, read: Callable[..., T], *asked: object) -> T:
        try:
            return await self._loop.run_in_executor(self._threads, read, *asked)
        except JournalDamaged as damaged:
            raise self._replica.found_damaged(damaged) from damaged

    # -- on the threads

    def _read(self, reader: Reader, place: Place) -> tuple[Events, npt.NDArray[np.int64]]:
        """Return events, and which of them still lack what their reservations say: these have no texts yet."""
        with self._journal() as journal:
            found = reader.read(journal, place)
            ended = ended_in(found)
            return (found if len(ended) else self._worded(found, journal)), ended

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
            (before,) = journal.rows_at(np.array([position - 1], np.uint64))
        return Place(position, before_ns=int(before[13]))

    @contextmanager
    def _journal(self) -> Iterator[Journal]:
        with self._access.reading() as is_open:
            if not is_open:
                raise CallFailed(unavailable(Reason.NOT_READY, _AWAY))
            yield self._replica.machine.store.journal
