"""Remembers a replica's latest backup, restarts and elections in its data folder, for operators.

Nothing but reports depends on the file, so a failure to read or write it never stops the replica.
"""

import asyncio
import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from engine.exit_codes import EngineStopped
from engine.service.background_tasks import start_background_task
from engine.storage.files import write_durably
from postingengine.v1.admin_service_pb2 import ReplicaEvent, ReplicaEventKind

LOG: Final = logging.getLogger(__name__)

HISTORY_FILE: Final = "history.json"
EVENTS_MAX: Final = 32
ARCHIVES_MAX: Final = 64
ARCHIVE_CHARACTERS_MAX: Final = 512
EVENT_AGE_MS_MAX: Final = 86_400_000
BACKUP_SAVE_INTERVAL_NS: Final = 60 * 10**9
"""The step in which a continuous backup's time is saved. After a crash, the backup looks older by at most this."""
SAVE_TIMEOUT_S: Final = 2.0


class _StoredHistory(msgspec.Struct):
    is_running: bool = False
    """Whether the last process has not stopped in order."""
    backed_up_ns: int = 0
    events: list[tuple[int, int]] = []
    """The `ReplicaEventKind` of each event with its time in milliseconds since 1970, oldest first."""
    archives: dict[str, int] = {}
    """The time that each archive covers, by its location, in the order of their latest reports."""


class ReplicaHistory:
    """The history of one data folder. Use it only on the event loop."""

    def __init__(self, folder: Path) -> None:
        self._path, self._lock = folder / HISTORY_FILE, asyncio.Lock()
        self._tasks = set[asyncio.Task[None]]()
        try:
            self._stored, self._has_run = msgspec.json.decode(self._path.read_bytes(), type=_StoredHistory), True
        except OSError, msgspec.DecodeError:
            self._stored, self._has_run = _StoredHistory(), False
        self._saved_backup_ns = self._stored.backed_up_ns

    @property
    def backed_up_ns(self) -> int:
        """The group time that the latest reported backup covers, or 0 if none was reported."""
        return self._stored.backed_up_ns

    @property
    def archives(self) -> Mapping[str, int]:
        """The group time that each reported archive covers, by its location."""
        return self._stored.archives

    def list_events(self) -> list[ReplicaEvent]:
        """Return the recent events, oldest first."""
        ages_ms = ((kind, max(0, _now_ms() - time_ms)) for kind, time_ms in self._stored.events)
        return [ReplicaEvent(kind=cast(Any, kind), age_ms=age) for kind, age in ages_ms if age < EVENT_AGE_MS_MAX]

    async def note_start(self) -> None:
        """Record that the replica runs, and how its previous process has ended."""
        if self._stored.is_running:
            self._add_event(ReplicaEventKind.REPLICA_EVENT_KIND_CRASHED)
        elif self._has_run:
            self._add_event(ReplicaEventKind.REPLICA_EVENT_KIND_RESTARTED)
        self._stored.is_running = True
        await self._save()

    def note_election(self) -> None:
        """Record that the replica has become the leader."""
        self._add_event(ReplicaEventKind.REPLICA_EVENT_KIND_ELECTED)
        self._start_saving()

    async def note_backup(self, as_of_ns: int, archive: str = "") -> None:
        """Record the time that a backup covers, and the location of its archive if it has named one."""
        archives, archive = dict(self._stored.archives), archive[:ARCHIVE_CHARACTERS_MAX]
        is_new_archive = bool(archive) and archives.pop(archive, None) is None
        if archive:
            self._stored.archives = dict([*archives.items(), (archive, as_of_ns)][-ARCHIVES_MAX:])
        self._stored.backed_up_ns = max(self._stored.backed_up_ns, as_of_ns)
        if is_new_archive or self._stored.backed_up_ns >= self._saved_backup_ns + BACKUP_SAVE_INTERVAL_NS:
            await self._save()

    async def note_stop(self) -> None:
        """Record an orderly stop."""
        self._stored.is_running = False
        await self._save()

    def _add_event(self, kind: int) -> None:
        self._stored.events = [*self._stored.events, (kind, _now_ms())][-EVENTS_MAX:]

    async def _save(self) -> None:
        await asyncio.wait((self._start_saving(),), timeout=SAVE_TIMEOUT_S)

    def _start_saving(self) -> asyncio.Task[None]:
        self._saved_backup_ns = self._stored.backed_up_ns
        self._tasks.add(task := start_background_task(self._write(), "saving the replica's history"))
        task.add_done_callback(self._tasks.discard)
        return task

    async def _write(self) -> None:
        async with self._lock:
            try:
                await asyncio.to_thread(write_durably, self._path, msgspec.json.encode(self._stored))
            except (OSError, EngineStopped) as error:
                LOG.info("%s was not saved, so the next start may report an older history: %s", self._path, error)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
