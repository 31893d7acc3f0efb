"""Gives a store's eraser its turns, also on a replica that applies no records."""

import asyncio
import logging
from typing import Final

from engine.core.formats.log_record import RecordKind
from engine.service.background_tasks import start_background_task
from engine.service.replica_core import ReplicaCore

LOG: Final = logging.getLogger(__name__)

STEP_PAUSE_S: Final = 0.05
KEY_FILE_CHECK_INTERVAL_S: Final = 60.0


class ErasureSchedule:
    """Starts the saves that erasure needs, and repairs the key file. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore) -> None:
        self._replica, self._loop = replica, asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._next_file_check_s = self._loop.time() + KEY_FILE_CHECK_INTERVAL_S

    def check(self) -> None:
        """Start the work that is due."""
        store = self._replica.machine.store
        self._advance_time(store.texts.uses.next_due_ns)
        is_file_check_due = bool(store.keys.ring.trees) and self._loop.time() >= self._next_file_check_s
        is_due = store.eraser.has_work or is_file_check_due
        if is_due and (self._task is None or self._task.done()):
            self._task = start_background_task(self._run(), "erasing redacted texts")

    def stop(self) -> None:
        """Cancel the work. The store remembers what is left."""
        if self._task is not None:
            self._task.cancel()

    def _advance_time(self, due_ns: int | None) -> None:
        """Log an empty record if a text is due for erasure, because replicas decide that by the journal's time."""
        replica = self._replica
        if (
            due_ns is None
            or not replica.is_leader
            or replica.pipeline.refusal is not None
            or replica.pipeline.in_flight
        ):
            return
        is_waiting = replica.machine.synced_log_index < replica.machine.applied_index
        if due_ns <= replica.now_ns() and not (is_waiting or replica.machine.store.eraser.has_work):
            replica.pipeline.propose_without_rows(RecordKind.EVENTS)

    async def _run(self) -> None:
        while True:
            await self._check_key_file()
            if not self._replica.machine.store.eraser.has_work:
                return
            self._replica.applier.save_without_records()
            await asyncio.sleep(STEP_PAUSE_S)

    async def _check_key_file(self) -> None:
        if self._loop.time() >= self._next_file_check_s:
            self._next_file_check_s = self._loop.time() + KEY_FILE_CHECK_INTERVAL_S
            key_file = self._replica.machine.store.keys
            try:
                await asyncio.to_thread(key_file.repair)
            except OSError as error:
                LOG.warning(
                    "%s cannot be written (%s): repair the disk before this replica stops", key_file.path, error
                )
