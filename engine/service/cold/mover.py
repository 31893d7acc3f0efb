"""The background work of cold history: the leader moves old blocks, and every replica drops its copies of them.

**The steps.**

1. The leader verifies the hashes of the oldest blocks, writes them as an object, and reads the object back.
2. It logs `AddObject`, which extends the catalog. New requests now thaw these chunks.
3. It waits for the requests that were checked earlier, and logs `ReleaseCopies`. That wait protects the records in
   flight. A new leader applies its predecessor's records of these kinds before it admits writes.
4. Each replica reads the object back itself, because its configuration may name another place than the leader's. It
   brings its checkpoint, id index and views past the object, so that a start needs no cold block.
5. Each replica deletes the blocks and moves the boundary, in the transaction of a regular save.

**After a crash.** Step 1 may leave an unused object. The next leader continues after step 2, and repeats step 3. A
replica repeats step 4. Step 5 takes effect completely or not at all.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from engine import failpoints
from engine.core.business_days import DAY_NS
from engine.exit_codes import JournalDamaged
from engine.failpoints import Failpoint
from engine.pacing.backoff import Backoff
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.service.applying.fetching import FetchingApplier, run_detached
from engine.service.background_tasks import cancel_and_wait, start_background_task
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.storage.cold.catalog import BlockDrop, ColdCatalog
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.moves import (
    find_movable_end,
    list_droppable_chunks,
    list_unchecked_chunks,
    pack_next_object,
    plan_drop,
    plan_missing_checks,
)
from engine.storage.cold.records import AddObject
from engine.storage.folder import VIEWS_FOLDER
from engine.storage.store import Store
from engine.storage.views.indexer import PackedRun, ViewsIndexer
from engine.storage.views.views import Views

LOG: Final = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.25
RETRY_DELAY_S_MAX: Final = 15.0
DROP_SAVE_S_MAX: Final = 60.0
"""Timeout for the save that deletes dropped blocks. After it, the replica reports a problem and retries."""
THAWED_LIFETIME_S: Final = 60.0
"""How long thawed chunks stay on the replicas if no move releases them earlier."""
SCRUB_INTERVAL_S: Final = 30.0
"""Interval at which a replica reads one random chunk, so that an outage or damage is found before a caller needs it."""
PROBE_TEXT: Final = b"A replica wrote this object to test its access to cold storage.\n"


class HistoryMover:
    """Runs the steps of `docs/internals/cold-history.md` on one replica. Use it only on the event loop."""

    def __init__(
        self,
        replica: Replica,
        applier: FetchingApplier,
        statements: StatementReader,
        storage: ColdStorage,
    ) -> None:
        self._replica, self._applier, self._statements = replica, applier, statements
        self.thawer, self.storage = replica.pipeline.thawer, storage
        self._loop = asyncio.get_running_loop()
        self._tasks: list[asyncio.Task[None]] = []
        self._unthawed_s = self._loop.time()
        """The last event loop time at which no chunk was thawed."""
        self._needs_probe = True
        self._checked_catalog: ColdCatalog | None = None
        """The catalog that is known to have the id checks of all its dropped rows."""
        self.due_rows = 0
        """On the leader, the number of rows that are old enough to move and are not cold yet."""

    def start(self) -> None:
        """Start each activity in its own task, so that a stalled upload holds up no other."""
        self._tasks = [
            start_background_task(self._repeat(activity, step, interval_s), activity)
            for activity, step, interval_s in (
                ("moving history to cold storage", self._move_object, POLL_INTERVAL_S),
                ("releasing cold history", self._release_copies, POLL_INTERVAL_S),
                ("dropping cold history from this replica", self._drop_object, POLL_INTERVAL_S),
                ("moving read models to cold storage", self._move_view_run, POLL_INTERVAL_S),
                ("the first test of cold storage", self._write_probe, POLL_INTERVAL_S),
                ("checking cold storage", self._scrub_chunk, SCRUB_INTERVAL_S),
            )
        ]

    async def stop(self) -> None:
        """Stop without waiting for cold storage."""
        await asyncio.gather(*map(cancel_and_wait, self._tasks))

    async def _repeat(self, activity: str, step: Callable[[], Awaitable[bool]], interval_s: float) -> None:
        """Run `step` again at once while it makes progress, and with a growing delay while it fails."""
        delay_s, backoff = interval_s, Backoff(2 * POLL_INTERVAL_S, RETRY_DELAY_S_MAX)
        while True:
            await asyncio.sleep(delay_s)
            try:
                delay_s = 0.0 if await step() else interval_s
                self.storage.problems.pop(activity, None)
                backoff.reset()
            except Exception as error:  # Even after a bug, the alert must fire instead of the disk filling silently.
                if isinstance(error, JournalDamaged):
                    self._replica.handle_journal_damage(error)
                problem = f"{activity} is delayed: {error}"
                if activity not in self.storage.problems:
                    LOG.warning("%s", problem, exc_info=not isinstance(error, ColdStorageFailed | CallFailed))
                self.storage.problems[activity] = problem
                delay_s = backoff.take_s()

    @property
    def _is_writing(self) -> bool:
        return self._replica.is_leader and self._replica.identity.config.standby is None

    @property
    def _folder(self) -> str:
        return f"{self._replica.identity.config.cluster_id}/group-{self._replica.identity.group}"

    async def _write_probe(self) -> bool:
        """Write and read a small object once, so that a wrong setting is reported long before history is due."""
        identity, catalog = self._replica.identity, self._replica.machine.store.cold
        if self._needs_probe and identity.config.standby is None and not catalog.state.end.position:
            name = f"{self._folder}/probe-{identity.replica.id}.txt"
            await run_detached(partial(self.storage.write_verified, name, PROBE_TEXT))
            self._needs_probe = False
        return False

    async def _move_object(self) -> bool:
        replica, self.due_rows = self._replica, self.due_rows if self._is_writing else 0
        rows_min, start = self.storage.config.move_rows_min, replica.machine.store.cold.state.end.position
        if not self._is_writing or replica.machine.head.next_position - start <= rows_min:
            return False
        due_end = await self._read_store(partial(self._find_due_end, replica.now_ns()))
        self.due_rows = max(0, due_end - start)
        if self.due_rows < rows_min:
            return False
        await replica.barrier()
        end = min(due_end, await replica.applier.run(partial(find_movable_end, replica.machine)))
        term = replica.log.status().term
        chunks, data = await self._read_store(lambda store: pack_next_object(store, end, self._folder, term))
        if not chunks:
            return False
        await self._require_earlier_history()
        await run_detached(partial(self.storage.write_verified, chunks[0].name, data))
        failpoints.reach(Failpoint.COLD_AFTER_OBJECT_WRITTEN)
        await self.thawer.log_change(AddObject(chunks))
        failpoints.reach(Failpoint.COLD_AFTER_OBJECT_LOGGED)
        self.due_rows = max(0, due_end - chunks[-1].end.position)
        LOG.info("the journal before position %d is in cold storage", chunks[-1].end.position)
        return True

    async def _require_earlier_history(self) -> None:
        """Read the newest cold chunk, because a mistyped location or a bare mount point would accept new objects."""
        if (end := self._replica.machine.store.cold.saved_state.end).position:
            chunk = await self._read_store(lambda store: store.cold.find_chunk(*end))
            await run_detached(partial(self.storage.read_back, [chunk]))

    def _find_due_end(self, now_ns: int, store: Store) -> int:
        """Return the position before which the saved journal is too old or too long to stay. Runs on a thread."""
        config, end = self.storage.config, 0
        cutoff_ns = max(0, now_ns - int(config.hot_days * DAY_NS))
        if store.cold.find_chunk_after_time(cutoff_ns) is None:  # Otherwise the search would fetch that chunk.
            end = store.journal.position_after_time(cutoff_ns)
        return end if config.hot_rows_max is None else max(end, store.head().next_position - config.hot_rows_max)

    async def _release_copies(self) -> bool:
        state, now_s = self._replica.machine.store.cold.state, self._loop.time()
        if state.last_thaw_index <= state.thawed_through:
            self._unthawed_s = now_s
        has_old_thaws = now_s - self._unthawed_s > THAWED_LIFETIME_S
        if self._is_writing and (state.released < state.end or has_old_thaws):
            await self.thawer.release_copies()
            failpoints.reach(Failpoint.COLD_AFTER_RELEASE_LOGGED)
            self._unthawed_s = now_s
        return False

    async def _drop_object(self) -> bool:
        machine, applier = self._replica.machine, self._applier
        catalog = machine.store.cold
        if catalog.hot_start >= catalog.saved_state.released:
            return await self._add_missing_checks(catalog)
        if not (chunks := await self._read_store(lambda store: list_droppable_chunks(store.cold))):
            return False
        are_views_ready = self._statements.store_views_past(chunks[-1].end.position)
        if not (await applier.run_and_save(partial(machine.persist_past, chunks[-1].end.position)) and are_views_ready):
            return False
        frames = await run_detached(partial(self.storage.read_back, chunks))
        drop = await self._read_store(lambda store: plan_drop(store, chunks, frames))
        failpoints.reach(Failpoint.COLD_BEFORE_BLOCKS_DROPPED)
        await self._save_drop(catalog, drop)
        failpoints.reach(Failpoint.COLD_AFTER_BLOCKS_DROPPED)
        return True

    async def _add_missing_checks(self, catalog: ColdCatalog) -> bool:
        """Store the id checks of one object that was dropped without them. Return whether there was such an object."""
        if not catalog.hot_start.position or catalog is self._checked_catalog:
            return False
        if not (chunks := await self._read_store(lambda store: list_unchecked_chunks(store.cold))):
            self._checked_catalog = catalog
            return False
        frames = await run_detached(partial(self.storage.read_back, chunks))
        await self._save_drop(catalog, await self._read_store(lambda store: plan_missing_checks(store, chunks, frames)))
        return True

    async def _save_drop(self, catalog: ColdCatalog, drop: BlockDrop) -> None:
        """Schedule a drop and wait for its save. Raises `CallFailed` at the deadline; the drop may still happen."""
        try:
            async with asyncio.timeout(DROP_SAVE_S_MAX):
                await self._applier.run_and_save(partial(catalog.schedule_drop, drop))
                # A snapshot replaces the catalog, whose drop is then never saved.
                while catalog.pending_drop is not None and catalog is self._replica.machine.store.cold:
                    await asyncio.sleep(POLL_INTERVAL_S / 10)
        except TimeoutError:
            message = f"the store was not saved within {DROP_SAVE_S_MAX:g} s: check this replica's disk"
            raise CallFailed(unavailable(Reason.NOT_READY, message)) from None

    async def _move_view_run(self) -> bool:
        """Move the oldest droppable view run, after rebuilding any run whose object is damaged.

        Each replica moves its own runs without a log record, because runs end at other positions on each replica.
        """
        if not self._replica.machine.store.cold.hot_start.position:
            return False
        folder = f"{self._folder}/{VIEWS_FOLDER}/replica-{self._replica.identity.replica.id}"
        for name, chunk in list(self.storage.damaged_chunks.items()):
            if f"/{VIEWS_FOLDER}/" in name:
                await self._require_earlier_history()  # A rebuild is pointless while all objects are unreadable.
                if await self._store_run(partial(ViewsIndexer.repack_run, chunk=chunk, folder=folder)):
                    LOG.warning(
                        "the damaged object %s in cold storage was replaced from the journal; no data was lost", name
                    )
                self.storage.damaged_chunks.pop(name, None)
        return await self._store_run(partial(ViewsIndexer.pack_droppable_run, folder=folder))

    async def _store_run(self, pack: Callable[[ViewsIndexer], PackedRun | None]) -> bool:
        """Write the run that `pack` returns, read it back and drop the local copy. Return whether there was a run."""
        if (
            packed := await asyncio.to_thread(self._statements.run_on_views, lambda views: pack(views.indexer))
        ) is None:
            return False
        if packed.data:
            await self._require_earlier_history()
            await run_detached(partial(self.storage.write_verified, packed.cold_run.chunks[0].name, packed.data))
        failpoints.reach(Failpoint.COLD_AFTER_RUN_WRITTEN)
        await asyncio.to_thread(self._statements.run_on_views, lambda views: views.indexer.drop_run(packed))
        failpoints.reach(Failpoint.COLD_AFTER_RUN_DROPPED)
        return True

    async def _scrub_chunk(self) -> bool:
        if end := self._replica.machine.store.cold.saved_state.end.position:
            position = random.randrange(end)
            chunks = [await self._read_store(lambda store: store.cold.find_chunk(position))]
            find_slices = partial(Views.find_cold_chunks, position=position)
            if slices := await asyncio.to_thread(self._statements.run_on_views, find_slices):
                chunks.append(random.choice(slices))
            for chunk in (*chunks, *self.storage.damaged_chunks.values()):
                await run_detached(partial(self.storage.read_back, [chunk]))
        return False

    async def _read_store[T](self, job: Callable[[Store], T]) -> T:
        message = "history cannot move to cold storage while this replica installs a snapshot; the move will be retried"
        return await self._statements.read_store_on_thread(job, message)


def build_history_mover(replica: Replica, statements: StatementReader) -> HistoryMover | None:
    """Return the replica's mover, or None if cluster.yml has no `cold_history` section."""
    storage, applier = replica.machine.store.cold_storage, replica.applier
    if storage is None or not isinstance(applier, FetchingApplier):
        return None
    return HistoryMover(replica, applier, statements, storage)
