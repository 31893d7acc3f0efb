"""A replica that follows an archive, in the place of a log: it answers stale reads, and nothing else, until its cluster
is promoted."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped
from engine.replication.interface import (
    ApplyRecord,
    ChangeRefused,
    LoggedRecord,
    LogStatus,
    NotProposed,
    Proposed,
    Role,
    Trouble,
    VoterChange,
)
from engine.rpc.faults import FAILED_PRECONDITION, Fault, Reason
from engine.service.background_tasks import begun, ended
from engine.service.replica import Replica
from engine.service.snapshots import take_over
from engine.storage.archive.manifest import Manifest, newest_archive, read_manifest
from engine.storage.archive.reader import ArchivedJournal

LOG: Final = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 1.0
NS_PER_S: Final = 10**9
STANDBY: Final = Fault(
    FAILED_PRECONDITION,
    Reason.STANDBY,
    "this cluster follows the archive of another one: read from it with a stale consistency, or promote it",
)

STANDS_BEFORE: Final = (
    "group {group} was added to the cluster after this standby was made, which has all up to that moment: run "
    "`posting-engine standby {archive} --to {folder}`, then `posting-engine up --reload --folder {folder}`"
)


class ArchiveLog:
    """Implements `engine.replication.interface.ReplicatedLog` for who never leads."""

    def __init__(self, replica: str) -> None:
        """Nothing is known of the archive yet."""
        self._replica = replica
        self.log_index = 0
        """Up to here the replica has followed."""
        self.true_at_ns = 0
        """It has all that its cluster had logged by then."""
        self.stays = ""
        """Why it goes no further, one sentence; empty: it does."""

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Go on behind what the store has."""
        self.log_index = applied_index

    async def stop(self) -> None:
        """Nothing is open."""

    def propose(self, record: bytes, proposed: Proposed) -> tuple[int, int]:
        """Refuse."""
        raise NotProposed(STANDBY.message)

    def barrier(self, done: Proposed) -> None:
        """Refuse."""
        raise NotProposed(STANDBY.message)

    def truncate_below(self, log_index: int) -> None:
        """Nothing is kept here."""

    def records_behind(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Nothing is kept here."""
        return []

    def transfer_leadership(self, *_: str) -> str:
        """Nobody leads."""
        return ""

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """Refuse."""
        raise ChangeRefused(STANDBY.message)

    def status(self) -> LogStatus:
        """Name nobody as the leader, and yet wait for none."""
        at = self.log_index
        return LogStatus(self._replica, Role.FOLLOWER, "", 1, at + 1, at, at, at, at, 0, ())

    def on_role_change(self, changed: Callable[[Role, int], None]) -> None:
        """It never changes."""

    def pause_applying(self) -> None:
        """Nothing is handed over."""

    def resume_applying(self) -> None:
        """As ever."""

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Each block is checked against the one before it."""

    def note_trouble(self, trouble: Trouble) -> None:
        """Nobody leads."""

    def staleness_s(self) -> float | None:
        """How far the archive, and this replica behind it, is behind now."""
        return max(0.0, time.time() - self.true_at_ns / NS_PER_S) if self.true_at_ns else None


class Standby:
    """Takes over what is new in the archive. On the event loop's thread; it reads on others."""

    def __init__(self, replica: Replica, log: ArchiveLog, archive: Path) -> None:
        """One per replica. archive: or a folder that keeps several (`engine.storage.archive.manifest`)."""
        self._replica, self._log, self._archive = replica, log, archive
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to follow, and refuse all that a standby cannot do."""
        self._replica.refuse(STANDBY)
        self._task = begun(self._run(), "following the archive")

    async def stop(self) -> None:
        """End; what is being taken over is taken whole."""
        await ended(self._task)

    async def _run(self) -> None:
        group, machine = self._replica.place.group, self._replica.machine
        archive, journal = self._archive, ArchivedJournal(self._archive, group, machine.applied_index)
        while True:
            try:
                newest = await asyncio.to_thread(newest_archive, self._archive)
                if newest != archive:  # of several, which come and go
                    archive, journal = newest, ArchivedJournal(newest, group, machine.applied_index)
                manifest = await asyncio.to_thread(read_manifest, archive)
                stays = await self._follow(manifest, journal)
            except (EngineStopped, OSError) as failed:  # the archive may come back, or be carried here anew
                unread = f"{archive} cannot be read ({failed}): bring it back"
                stays = str(failed) if isinstance(failed, EngineStopped) else unread
                journal = ArchivedJournal(archive, group, machine.applied_index)
            if stays and stays != self._log.stays:
                LOG.warning("this standby stays where it is: %s", stays)
            self._log.stays = stays
            await asyncio.sleep(LOOK_EVERY_S)

    async def _follow(self, manifest: Manifest, journal: ArchivedJournal) -> str:
        """Take over what was logged up to the last moment that is whole over all groups; return why the standby goes no
        further, if it does not."""
        until_ns = manifest.whole_at(manifest.last_ns)
        known = {one.group for one in self._replica.place.config.groups}
        added = manifest.added_to(known)
        if added is not None:
            # Behind that moment accounts are where this standby has nothing.
            until_ns = min(until_ns, added.own_ns - 1)
        archived = next((one for one in manifest.groups if one.group == self._replica.place.group), None)
        if archived is None:
            return ""
        machine = self._replica.machine
        if archived.path and not machine.applied_index:  # its disk was lost
            await self._replica.applier.run(lambda: machine.begin_as(archived.path, copies=False))
        while not self._replica.shortage:  # beyond that it would end, and answer nobody
            if not (blocks := await asyncio.to_thread(journal.next_blocks, archived, until_ns)):
                break
            await take_over(self._replica, blocks)
            self._log.log_index = self._replica.machine.applied_index
            self._replica.applier.jumped_to(self._log.log_index)
        if self._replica.shortage:
            return self._replica.shortage
        self._log.true_at_ns = until_ns
        if added is None:
            return ""
        file = self._replica.place.file
        return STANDS_BEFORE.format(
            group=added.group, archive=self._archive, folder="FOLDER" if file is None else file.parent
        )
