"""Gives a store's eraser its turns, also on a replica that applies no records."""

import asyncio
import logging
from math import inf
from typing import Final

from engine.core.formats.log_record import RecordKind
from engine.service.background_tasks import start_background_task
from engine.service.replica_core import ReplicaCore
from engine.storage.erasure.used_trees import describe_lost_keys

LOG: Final = logging.getLogger(__name__)

STEP_PAUSE_S: Final = 0.05
KEY_FILE_CHECK_INTERVAL_S: Final = 60.0
KEY_ARRIVAL_S_MAX: Final = 10.0
"""How long a replica may be missing a new tree before it reports a loss."""


class ErasureSchedule:
    """Starts the saves of erasure, repairs the key file and reports lost keys. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore) -> None:
        self._replica, self._loop = replica, asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._next_file_check_s = self._loop.time()
        self._lost_since_s: float | None = -inf
        """Since when a used tree is missing. A loss that precedes the start is reported at once."""
        self._next_deletion_s = -inf
        self._first_log_end: int | None = None
        """The end of the log at the start, up to which records may use the trees of a damaged file."""

    def check(self) -> None:
        """Start the work that is due."""
        store = self._replica.machine.store
        self._advance_time(store.texts.uses.next_due_ns)
        self._check_used_trees()
        is_file_check_due = (store.keys.ring.trees or store.uses_keys) and self._loop.time() >= self._next_file_check_s
        is_due = store.eraser.has_work or is_file_check_due or self._are_copies_obsolete()
        if is_due and (self._task is None or self._task.done()):
            self._task = start_background_task(self._run(), "erasing redacted texts")

    def stop(self) -> None:
        """Cancel the work. The store remembers what is left."""
        if self._task is not None:
            self._task.cancel()

    def _check_used_trees(self) -> None:
        replica, store, now_s = self._replica, self._replica.machine.store, self._loop.time()
        if self._first_log_end is None:
            self._first_log_end = replica.log.status().last_index
        if not store.used_trees.are_missing:
            self._lost_since_s, replica.key_error = None, ""
        elif self._lost_since_s is None:
            self._lost_since_s = now_s
        elif now_s >= self._lost_since_s + KEY_ARRIVAL_S_MAX and not replica.key_error:
            replica.key_error = describe_lost_keys(store.keys)
            LOG.error("%s", replica.key_error)

    def _are_copies_obsolete(self) -> bool:
        """Return whether damaged key files exist, although every text that they could open has its key in the ring."""
        machine, log_end = self._replica.machine, self._first_log_end
        if not machine.store.keys.copies or log_end is None or machine.store.used_trees.are_missing:
            return False
        return machine.synced_log_index >= log_end and self._loop.time() >= self._next_deletion_s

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
        key_file, now_s = self._replica.machine.store.keys, self._loop.time()
        try:
            if now_s >= self._next_file_check_s:
                self._next_file_check_s = now_s + KEY_FILE_CHECK_INTERVAL_S
                await asyncio.to_thread(key_file.repair)
                await asyncio.to_thread(key_file.acknowledge_loss, self._replica.machine.store.used_trees.ids)
            if self._are_copies_obsolete():
                await asyncio.to_thread(key_file.delete_copies)
        except OSError as error:
            self._next_deletion_s = self._next_file_check_s
            LOG.warning("%s cannot be written (%s): repair the disk before this replica stops", key_file.path, error)
