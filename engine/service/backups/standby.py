"""A standby replica, which follows an archive instead of a log and serves only stale reads until it is promoted."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from itertools import islice
from typing import Final

from engine.exit_codes import EngineStopped
from engine.formatting import NS_PER_S
from engine.replication.interface import (
    ApplyRecord,
    LoggedRecord,
    LogStatus,
    MembershipChangeRefused,
    NotProposed,
    ProposalCallback,
    ReplicaHealth,
    Role,
    VoterChange,
)
from engine.rpc.faults import FAILED_PRECONDITION, Fault, Reason
from engine.service.background_tasks import EndlessTask
from engine.service.replica import Replica
from engine.service.snapshots import apply_journal_blocks
from engine.storage.archive.keys import read_keys
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, newest_archive, read_manifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import ArchivedJournalReader
from engine.storage.bucket_retries import limit_retries

LOG: Final = logging.getLogger(__name__)

SPANS_PER_SAVE: Final = 4
ARCHIVE_POLL_INTERVAL_S: Final = 1.0
STANDBY_FAULT: Final = Fault(
    FAILED_PRECONDITION,
    Reason.STANDBY,
    "this cluster is a read-only standby: read from it with stale consistency, or promote it",
)

GROUP_ADDED_MESSAGE: Final = (
    "group {group} was added to the cluster after this standby was created, so the standby has stopped at that "
    "point: run `posting-engine standby {archive} --to {folder}`, then `posting-engine up --reload --folder {folder}`"
)


class ArchiveLog:
    """The placeholder log of a standby replica, which never leads.

    Implements `engine.replication.interface.ReplicatedLog`.
    """

    def __init__(self, replica: str) -> None:
        """Start with no progress through the archive."""
        self._replica = replica
        self.log_index = 0
        """The log index up to which the replica has applied the archive."""
        self.complete_until_ns = 0
        """The time up to which the replica has everything that the primary cluster logged."""
        self.stall_reason = ""
        """A sentence explaining why the standby cannot advance. Empty while it is advancing."""

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Resume from the log index that the store has applied."""
        self.log_index = applied_index

    async def stop(self) -> None:
        """Do nothing, because this log holds no resources."""

    def propose(self, record: bytes, callback: ProposalCallback, *, at_once: bool = False) -> tuple[int, int]:
        """Raise `NotProposed`, because a standby accepts no writes."""
        raise NotProposed(STANDBY_FAULT.message)

    def barrier(self, callback: ProposalCallback) -> None:
        """Raise `NotProposed`, because a standby cannot serve linearizable reads."""
        raise NotProposed(STANDBY_FAULT.message)

    def truncate_below(self, log_index: int) -> None:
        """Do nothing, because this log stores no records."""

    def records_after(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Return an empty list, because this log stores no records."""
        return []

    def transfer_leadership(self, *_: str) -> str:
        """Do nothing, because a standby has no leader."""
        return ""

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """Raise `MembershipChangeRefused`, because a standby has no voters."""
        raise MembershipChangeRefused(STANDBY_FAULT.message)

    def read_peer_levels(self) -> dict[str, int]:
        """Return the format level that each other replica has reported."""
        return self.status().peer_levels

    def status(self) -> LogStatus:
        """Return a follower's status with an empty leader name, so that callers do not wait for an election."""
        index = self.log_index
        return LogStatus(self._replica, Role.FOLLOWER, "", 1, index + 1, index, index, index, index, 0, ())

    def on_role_change(self, listener: Callable[[Role, int], None]) -> None:
        """Ignore the callback, because a standby's role never changes."""

    def pause_applying(self) -> None:
        """Do nothing, because this log delivers no records."""

    def resume_applying(self) -> None:
        """Do nothing, because this log never pauses."""

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Ignore the hash, because each archived block is verified against its predecessor."""

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Ignore the health problem, because a standby elects no leader."""

    def staleness_s(self) -> float | None:
        """Return how many seconds this replica lags behind the primary cluster, or None before it has read the
        archive.
        """
        return max(0.0, time.time() - self.complete_until_ns / NS_PER_S) if self.complete_until_ns else None


class ArchiveFollower(EndlessTask):
    """Polls an archive and applies its new blocks to a standby replica.

    Use it on the event loop; it reads in other threads.
    """

    def __init__(self, replica: Replica, log: ArchiveLog, archive: ArchivePath) -> None:
        """Follow `archive`, which may also be a folder of several archives (`engine.storage.archive.manifest`)."""
        super().__init__(self._run, "following the archive")
        self._replica, self._log, self._archive = replica, log, archive
        self._keys_fingerprint = ""

    def start(self) -> None:
        """Start following the archive, and refuse all writes."""
        self._replica.stop_admitting(STANDBY_FAULT)
        super().start()

    async def _run(self) -> None:
        """Follow the archive until `stop`. Blocks that are being applied then are applied completely."""
        with limit_retries(ARCHIVE_POLL_INTERVAL_S):  # The next poll retries, after the stall has been reported.
            await self._poll()

    async def _poll(self) -> None:
        group, machine = self._replica.identity.group, self._replica.machine
        archive, journal = self._archive, ArchivedJournalReader(self._archive, group, machine.applied_index)
        while True:
            try:
                latest_archive = await asyncio.to_thread(newest_archive, self._archive)
                if latest_archive != archive:  # archives in the folder are rotated
                    archive = latest_archive
                    journal = ArchivedJournalReader(archive, group, machine.applied_index)
                manifest = await asyncio.to_thread(read_manifest, archive)
                key_problem = await asyncio.to_thread(self._follow_keys, archive, manifest)
                stall_reason = await self._follow(manifest, journal) or key_problem
            except (EngineStopped, OSError) as error:  # the archive may return, or be copied here again
                read_problem = f"{archive} cannot be read ({error}): make the archive available again"
                stall_reason = str(error) if isinstance(error, EngineStopped) else read_problem
                journal = ArchivedJournalReader(archive, group, machine.applied_index)
            if stall_reason and stall_reason != self._log.stall_reason:
                LOG.warning("this standby cannot advance to newer records of its archive: %s", stall_reason)
            self._log.stall_reason = stall_reason
            await asyncio.sleep(ARCHIVE_POLL_INTERVAL_S)

    def _follow_keys(self, archive: ArchivePath, manifest: ArchiveManifest) -> str:
        """Merge the archive's key ring if it has changed, and return any problem. The journal advances regardless."""
        if manifest.keys_fingerprint != self._keys_fingerprint:
            try:
                self._replica.machine.store.keys.merge(read_keys(archive, manifest))
            except (EngineStopped, OSError) as error:
                return str(error)
            self._keys_fingerprint = manifest.keys_fingerprint
        return ""

    async def _follow(self, manifest: ArchiveManifest, journal: ArchivedJournalReader) -> str:
        """Apply the archive up to the latest time that is consistent across groups.

        Returns the reason why the standby cannot advance further, or an empty string.
        """
        until_ns = manifest.last_consistent_time(manifest.last_ns)
        known_groups = {section.group for section in self._replica.identity.config.groups}
        added_group = manifest.first_unknown_group(known_groups)
        if added_group is not None:
            # After that time, some accounts live in a group that this standby does not have.
            until_ns = min(until_ns, added_group.own_ns - 1)
        archived_group = next(
            (candidate for candidate in manifest.groups if candidate.group == self._replica.identity.group), None
        )
        if archived_group is None:
            return ""
        machine = self._replica.machine
        if archived_group.path and not machine.applied_index:  # the store is empty, so its disk was lost
            await self._replica.applier.run(lambda: machine.set_origin(archived_group.path, is_live_copy=False))
        while not self._replica.space_warning:  # a full disk would end the process and stop reads
            if not (blocks := await asyncio.to_thread(_read_next_blocks, journal, archived_group, until_ns)):
                break
            await apply_journal_blocks(self._replica, blocks)
            self._log.log_index = self._replica.machine.applied_index
            self._replica.applier.skip_to(self._log.log_index)
        if self._replica.space_warning:
            return self._replica.space_warning
        self._log.complete_until_ns = until_ns
        if added_group is None:
            return ""
        file = self._replica.identity.config_path
        return GROUP_ADDED_MESSAGE.format(
            group=added_group.group, archive=self._archive, folder="FOLDER" if file is None else file.parent
        )


def _read_next_blocks(journal: ArchivedJournalReader, group: ArchivedGroup, until_ns: int) -> list[memoryview]:
    return [span.data for span in islice(iter(lambda: journal.next_span(group, until_ns), None), SPANS_PER_SAVE)]
