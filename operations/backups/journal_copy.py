"""Copies the journals of a running cluster into an archive, up to a point in time that all groups have reached.

1. Ask each group's leader to log a time mark.
2. Copy each journal up to its mark, preferably from a follower. A new archive only lists the cold objects.
3. Copy any group that the journals show was added by resharding.
4. For a group without a leader, also copy the log records that follow its journal.
5. Merge the key rings of all replicas into the archive's. A majority had each key before the journal used it.
6. Commit the manifest. Until then, readers see the archive's previous contents.
"""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from itertools import compress, islice, starmap
from pathlib import Path
from typing import Final, NamedTuple

import grpc
import msgspec

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.rpc.faults import UNAVAILABLE, CallFailed, fault_from_rpc_error
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.read_batches.internal_reads import call_when_admitted
from engine.rpc.wire.journal import decode_page
from engine.storage.archive.bucket_paths import BucketFailed
from engine.storage.archive.cold_prefix import ColdObject, ColdPrefix
from engine.storage.archive.manifest import ArchiveManifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.tail import TailRecord, log_progress
from engine.storage.archive.writer import ArchiveWriter, GroupArchiveWriter, build_diverged_error
from engine.storage.erasure.key_pages import fetch_ring
from engine.storage.erasure.key_ring import KeyRingDamaged
from engine.storage.journal.block_span import scan_blocks
from engine.storage.journal.pages import JournalCopyCursor
from engine.upgrade_gate.levels import FORMAT_LEVEL
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    KeyRingRequest,
    MarkTimeRequest,
    MarkTimeResponse,
    NoteBackupRequest,
    ReadJournalRequest,
    ReadJournalResponse,
    ReplicaRole,
)

MARK_TIME: Final = "/postingengine.v1.AdminService/MarkTime"
NOTE_BACKUP: Final = "/postingengine.v1.AdminService/NoteBackup"
REPORT_TIMEOUT_S: Final = 1.0
"""Timeout for reporting a completed backup to a replica.

Replicas that are unavailable simply miss the report.
"""
READ_JOURNAL: Final = "/postingengine.v1.AdminService/ReadJournal"
PAGE_TIMEOUT_S: Final = 5.0
"""Timeout for reading one page of a journal, after which the copier tries another replica."""
RETRY_PAUSE_S: Final = 0.1
STEPS_PER_BATCH: Final = 256
_BAD_JOURNAL_EXIT_CODES: Final = frozenset({ExitCode.DATA_DAMAGED, ExitCode.CLUSTER_MISMATCH})


DescribeClusterCall = Callable[[], DescribeClusterResponse]


class BackupResult(NamedTuple):
    """The result of one backup pass."""

    manifest: ArchiveManifest
    without_leader: dict[int, str]
    """The error for each group that had no leader. The records that its replicas had logged were still copied."""


class JournalCopier:
    """Copies the journals of all groups into an archive. Use it on a single event loop."""

    def __init__(
        self,
        description: DescribeClusterResponse,
        describe: DescribeClusterCall,
        deadline_s: float,
        credentials: Callable[[], grpc.ChannelCredentials | None] = lambda: None,
        *,
        copies_cold: bool = False,
    ) -> None:
        """Create a client for each group that owns accounts.

        `describe` runs on a thread to locate groups that are added later. `deadline_s` is how long a group may go
        without sending new data. `credentials` returns the current credentials for new connections. With
        `copies_cold`, a new archive gets a copy of cold history instead of a reference to it.
        """
        self._copies_cold = copies_cold
        self._cluster_id, self._describe = description.cluster_id, describe
        self._deadline_s, self._credentials = deadline_s, credentials
        self._groups: list[GroupDescription] = []
        self._clients: dict[int, GroupClient] = {}
        self._connect_groups(_get_groups_with_slots(description))
        message = "the cluster has just been started, and does not know its groups yet: retry shortly"
        require(bool(self._groups), ExitCode.UNREACHABLE, message)

    async def close(self) -> None:
        """Close all connections."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def refresh_addresses(self) -> None:
        """Fetch the replicas' addresses again, because all known replicas may have been replaced over time.

        Raises `EngineStopped`.
        """
        description = await asyncio.to_thread(self._describe)
        if description.cluster_id == self._cluster_id and (groups := _get_groups_with_slots(description)):
            await self.close()
            self._groups = []
            self._connect_groups(groups)

    async def copy(self, archive: ArchiveWriter) -> BackupResult:
        """Append everything that the groups have logged so far, and commit the archive. Raises `EngineStopped`."""
        if archive.manifest.groups:  # A complete archive must stay independent of cold storage.
            self._copies_cold = not archive.manifest.refers_to_cold_storage
        failures = await self._copy_groups(archive, self._groups)
        while new_groups := archive.groups - {description.group for description in self._groups} - failures.keys():
            await self._start_added_groups(archive)
            located_groups = await self._locate_added_groups(new_groups)
            unreachable_groups = new_groups - {description.group for description in located_groups}
            failures |= {
                group: _build_unreachable_error(f"group {group} was added to the cluster, but does not respond")
                for group in unreachable_groups
            }
            failures |= await self._copy_groups(archive, located_groups)
        await self._start_added_groups(archive)
        uncopied_groups = [
            group
            for group, failure in failures.items()
            if isinstance(failure, EngineStopped) and not archive.has_group(group)
        ]
        for group in uncopied_groups:
            if not archive.manifest.groups and isinstance(failure := failures[group], EngineStopped):
                raise failure
            # This group was added after the archived journal of its source group ends, so the source group still has
            # its accounts in the archive.
            archive.discard_group(group)
        tails: dict[int, list[TailRecord]] = {group: [] for group in failures}
        for description in self._groups:
            if description.group in failures.keys() - uncopied_groups:
                tails[description.group] = await self._fetch_best_log_tail(
                    description, archive.group_writer(description.group)
                )
        await self._copy_keys(archive, failures.keys())
        manifest = await asyncio.to_thread(archive.commit, tails)
        await self._report_backup(manifest.last_ns, archive.folder)
        return BackupResult(manifest, {group: str(failure) for group, failure in failures.items()})

    async def _copy_groups(
        self, archive: ArchiveWriter, groups: Sequence[GroupDescription]
    ) -> dict[int, str | EngineStopped]:
        """Copy everything that these groups have logged so far into the archive, and return an error for each group
        that has no leader.

        Each error is a message, or an `EngineStopped` if none of the group's replicas sent any data either.
        """
        marks = await asyncio.gather(*(self._mark_time(group.group) for group in groups))
        results = await asyncio.gather(
            *(
                self._copy_group(
                    group,
                    archive.group_writer(group.group),
                    mark if isinstance(mark, int) else 0,
                    0 if isinstance(mark, str) and archive.has_group(group.group) else self._deadline_s,
                )
                for group, mark in zip(groups, marks, strict=True)
            ),
            return_exceptions=True,  # Ensures that no task is still writing when this returns.
        )
        failures: dict[int, str | EngineStopped] = {
            group.group: mark for group, mark in zip(groups, marks, strict=True) if isinstance(mark, str)
        }
        for group, failure in zip(groups, results, strict=True):
            if (
                isinstance(failure, EngineStopped)
                and not isinstance(failure, BucketFailed)
                and failure.code is ExitCode.UNREACHABLE
                and group.group in failures
            ):
                failures[group.group] = failure  # Still commit the other groups' data.
            elif failure is not None:
                raise failure
        return failures

    async def _copy_keys(self, archive: ArchiveWriter, failed_groups: Collection[int]) -> None:
        """Merge the key rings of all replicas that respond. Raises `EngineStopped` if a working group sends none."""
        merging, timeout_s, until_s = asyncio.Lock(), REPORT_TIMEOUT_S, time.monotonic() + self._deadline_s

        async def copy_from(group: int, address: str) -> bool:
            def send(request: bytes) -> Coroutine[None, None, bytes]:
                return self._clients[group].call_replica(address, READ_JOURNAL, request, timeout_s)

            try:
                request = KeyRingRequest(fingerprint=archive.keys.ring.fingerprint, trees=list(archive.keys.ring.trees))
                page, ring = await fetch_ring(send, self._cluster_id, group, request)
            except grpc.aio.AioRpcError, KeyRingDamaged:
                return False
            async with merging:
                await asyncio.to_thread(
                    archive.add_keys, ring, has_lost_keys=page.has_lost_keys, allows_parts=page.allows_parts
                )
            return True

        replicas = [(group.group, replica.address) for group in self._groups for replica in group.replicas]
        while replicas:
            results = await asyncio.gather(*starmap(copy_from, replicas), return_exceptions=True)
            for error in (result for result in results if isinstance(result, BaseException)):
                raise error
            done_groups = {*failed_groups, *(group for group, _ in compress(replicas, results))}
            if replicas := [replica for replica in replicas if replica[0] not in done_groups]:
                if time.monotonic() > until_s:
                    raise _build_unreachable_error(f"no replica of group {replicas[0][0]} could send its keys")
                timeout_s = PAGE_TIMEOUT_S
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _start_added_groups(self, archive: ArchiveWriter) -> None:
        """Start the archives of newly added groups from data that is already archived, without contacting those
        groups.
        """
        steps = archive.seed_new_groups()
        while await asyncio.to_thread(_run_step_batch, steps):
            pass

    async def _locate_added_groups(self, group_numbers: Collection[int]) -> list[GroupDescription]:
        """Connect to the groups that resharding has just added, and return their descriptions.

        Waits until the cluster's description lists all these groups. At the deadline, only the groups listed so far are
        returned.
        """
        deadline_s = time.monotonic() + self._deadline_s
        while True:
            groups = list[GroupDescription]()
            with contextlib.suppress(EngineStopped):  # The server that responds may not know the new groups yet.
                description = await asyncio.to_thread(self._describe)
                groups = [group for group in description.groups if group.group in group_numbers]
            if len(groups) == len(group_numbers) or time.monotonic() > deadline_s:
                self._connect_groups(groups)
                return groups
            await asyncio.sleep(RETRY_PAUSE_S)

    def _connect_groups(self, groups: Sequence[GroupDescription]) -> None:
        self._groups += groups
        credentials = self._credentials()
        for group in groups:
            addresses = [replica.address for replica in group.replicas]
            self._clients[group.group] = GroupClient(group.group, addresses, credentials=credentials)

    async def _fetch_best_log_tail(self, group: GroupDescription, writer: GroupArchiveWriter) -> list[TailRecord]:
        """Return a group's Raft log records that are newer than its archived journal, from the replica whose log is the
        most up to date.
        """
        tails = await asyncio.gather(
            *(self._fetch_log_tail(replica.address, group.group, writer) for replica in group.replicas)
        )
        return max(tails, key=log_progress, default=[])

    async def _fetch_log_tail(self, address: str, group: int, writer: GroupArchiveWriter) -> list[TailRecord]:
        """Return one replica's Raft log records that are newer than the archived journal, stopping early if the replica
        no longer responds.
        """
        records: list[TailRecord] = []
        while True:
            request = ReadJournalRequest(
                cluster_id=self._cluster_id,
                group=group,
                after_log_index=records[-1].log_index if records else writer.cursor.log_index,
                logged=True,
            )
            try:
                page = ReadJournalResponse.FromString(await self._call_read_journal(address, group, request)).records
            except grpc.aio.AioRpcError:
                return records
            if not page:
                return records
            records += [TailRecord(record.log_index, record.term, record.record) for record in page]

    async def _mark_time(self, group: int) -> int | str:
        """Request that a group's leader log a time mark, a record after which no record has an earlier timestamp.

        Returns the mark's log index, or an error message if the group is unavailable. An overloaded leader gets the
        request again until the deadline.
        """
        request = MarkTimeRequest(cluster_id=self._cluster_id, group=group).SerializeToString()
        client, deadline_s = self._clients[group], time.monotonic() + self._deadline_s
        try:
            response = await call_when_admitted(lambda: client.call(MARK_TIME, request, deadline_s), deadline_s)
        except CallFailed as error:
            if error.fault.code == UNAVAILABLE:
                return str(error)
            raise EngineStopped(ExitCode.REFUSED, str(error)) from error
        return MarkTimeResponse.FromString(response).log_index

    async def _report_backup(self, as_of_ns: int, archive: ArchivePath) -> None:
        """Report the archive and the time that it has reached to every replica, for its metrics and for `erase`."""
        location = f"{socket.gethostname()}:{archive.absolute()}" if isinstance(archive, Path) else str(archive)
        location = location.encode(errors="replace").decode()
        calls = [
            self._clients[group.group].call_replica(
                replica.address,
                NOTE_BACKUP,
                NoteBackupRequest(
                    cluster_id=self._cluster_id,
                    group=group.group,
                    as_of=as_of_ns,
                    format_level=FORMAT_LEVEL,
                    archive=location,
                ).SerializeToString(),
                REPORT_TIMEOUT_S,
            )
            for group in self._groups
            for replica in group.replicas
        ]
        await asyncio.gather(*calls, return_exceptions=True)

    async def _copy_group(
        self, group: GroupDescription, writer: GroupArchiveWriter, until_index: int, stall_timeout_s: float
    ) -> None:
        """Copy a group's journal up to log index `until_index`, or as far as any replica has it if `until_index` is 0.

        Raises `EngineStopped` if the replicas send nothing new for `stall_timeout_s`.
        """
        if 0 < until_index < writer.cursor.log_index:
            raise build_diverged_error(
                f"group {group.group} is at log index {until_index}, but its archive is already at "
                f"{writer.cursor.log_index}"
            )
        addresses, last_progress_s, detail = _rank_replica_addresses(group), time.monotonic(), ""
        errors_by_address: dict[str, EngineStopped] = {}
        """The error for each replica whose journal is damaged or does not match the archive.

        Another replica's journal may be intact.
        """
        while True:
            previous_offset, is_complete = writer.cursor, False
            # Without a leader, any replica may be furthest.
            for address in addresses[:1] if until_index else addresses:
                try:
                    is_complete |= await self._copy_from(address, group.group, writer, until_index)
                except grpc.aio.AioRpcError as error:
                    fault = fault_from_rpc_error(error)
                    detail = f" ({error.details() if fault is None else fault.message})"
                except EngineStopped as mismatch:
                    if mismatch.code not in _BAD_JOURNAL_EXIT_CODES:
                        raise
                    errors_by_address[address] = mismatch
            if is_complete:
                return
            if writer.cursor != previous_offset:
                last_progress_s = time.monotonic()
            has_stalled = time.monotonic() - last_progress_s > stall_timeout_s
            if errors_by_address and (has_stalled or len(errors_by_address) == len(addresses)):
                raise next(iter(errors_by_address.values()))
            if has_stalled:
                raise _build_unreachable_error(f"no replica of group {group.group} could send its journal{detail}")
            addresses = [*addresses[1:], addresses[0]]
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _copy_from(self, address: str, group: int, writer: GroupArchiveWriter, until_index: int) -> bool:
        """Copy a group's journal from one replica into the archive, and return whether `until_index` was reached.

        The next page is fetched while the current page is written.
        """
        writer.discard_partial_block()
        if not writer.cursor.log_index and not self._copies_cold:
            await self._refer_to_cold_objects(address, group, writer)
        blocks, saved_log_index = await self._fetch_page(address, group, writer.cursor, until_index)
        while blocks:
            next_offset = _advance_cursor(writer.cursor, blocks)
            next_page = asyncio.create_task(self._fetch_page(address, group, next_offset, until_index))
            try:
                await asyncio.to_thread(writer.add, blocks)
                blocks, saved_log_index = await next_page
            finally:
                next_page.cancel()
            if until_index and writer.cursor.log_index >= until_index:
                return True
        if writer.cursor.log_index < until_index <= saved_log_index:  # Its later blocks lie at earlier positions.
            raise build_diverged_error(
                f"group {group} has fewer journal rows at log index {until_index} than its archive has"
            )
        has_only_cold_prefix = writer.archived.cold is not None and not writer.archived.parts
        return writer.cursor.log_index >= until_index and not has_only_cold_prefix

    async def _refer_to_cold_objects(self, address: str, group: int, writer: GroupArchiveWriter) -> None:
        """Start a group's empty archive after the objects that a replica has in cold storage, if there are any."""
        objects = list[ColdObject]()
        request = ReadJournalRequest(cluster_id=self._cluster_id, group=group, list_cold=True)
        while data := ReadJournalResponse.FromString(
            await self._call_read_journal(address, group, request)
        ).cold_objects:
            page = msgspec.msgpack.decode(data, type=ColdPrefix)
            objects += page.objects
            if page.hash:
                # This stays on the event loop, because all groups write the same file of the objects' location.
                writer.start_after(msgspec.structs.replace(page, objects=tuple(objects)))
                return
            request.position, request.after_log_index = objects[-1].end

    async def _fetch_page(
        self, address: str, group: int, offset: JournalCopyCursor, until_index: int
    ) -> tuple[memoryview, int]:
        """Return a replica's journal page after `offset`, and the log index up to which it has saved its journal.

        The page is empty if the replica has nothing after `offset` yet. It is a memoryview, because the generated
        protobuf class would copy megabytes.
        """
        request = ReadJournalRequest(
            cluster_id=self._cluster_id,
            group=group,
            after_log_index=offset.log_index,
            position=offset.position,
            skip_bytes=offset.skip_bytes,
            until_log_index=until_index,
        )
        return decode_page(await self._call_read_journal(address, group, request))

    def _call_read_journal(self, address: str, group: int, request: ReadJournalRequest) -> Coroutine[None, None, bytes]:
        return self._clients[group].call_replica(address, READ_JOURNAL, request.SerializeToString(), PAGE_TIMEOUT_S)


def _advance_cursor(cursor: JournalCopyCursor, page: memoryview) -> JournalCopyCursor:
    """Return the cursor after an unverified page. It names a block if it can, because skipped bytes are read again."""
    if cursor.skip_bytes or not (span := scan_blocks(page)) or min(span.log_indexes[-1], span.end_position) < 0:
        return cursor._replace(skip_bytes=cursor.skip_bytes + len(page))
    return JournalCopyCursor(span.log_indexes.item(-1), span.end_position, len(page) - len(span.data))


def _build_unreachable_error(problem: str) -> EngineStopped:
    remedy = "repair cold storage" if "cold storage" in problem else "start its replicas"
    return EngineStopped(ExitCode.UNREACHABLE, f"{problem}: {remedy}, then run this command again")


def _run_step_batch(steps: Iterator[int]) -> bool:
    """Run up to `STEPS_PER_BATCH` increments of the work that starts a new group's archive, and return whether any work
    was done.
    """
    return sum(islice(steps, STEPS_PER_BATCH)) > 0


def _get_groups_with_slots(description: DescribeClusterResponse) -> list[GroupDescription]:
    """Return the groups that own hash slots, and therefore accounts.

    A group that is still being added has no data of its own to copy.
    """
    return [group for group in description.groups if group.slots]


def _rank_replica_addresses(group: GroupDescription) -> Sequence[str]:
    """Return a group's replica addresses in order of preference: the most advanced follower first, the leader last."""
    replicas = sorted(
        group.replicas, key=lambda replica: (replica.role == ReplicaRole.REPLICA_ROLE_LEADER, -replica.applied_index)
    )
    return [replica.address for replica in replicas]
