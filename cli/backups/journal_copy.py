"""Copies the journals of a running cluster into an archive, up to a point in time that all groups have reached.

1. Ask each group's leader to log a time mark.
2. Copy each journal up to its mark, preferably from a follower.
3. Copy any group that the journals show was added by resharding.
4. For a group without a leader, also copy the log records that follow its journal.
5. Commit the manifest. Until then, readers see the archive's previous contents.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

import grpc

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.rpc.batch import read_fields
from engine.rpc.faults import UNAVAILABLE, CallFailed, fault_of_error
from engine.rpc.group_client import GroupClient
from engine.storage.archive.manifest import Manifest
from engine.storage.archive.tail import Logged, reach
from engine.storage.archive.writer import ArchiveWriter, GroupWriter, set_back
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    MarkTimeRequest,
    MarkTimeResponse,
    NoteBackupRequest,
    ReadJournalRequest,
    ReadJournalResponse,
    ReplicaRole,
)

MARK_TIME: Final = "/postingengine.v1.AdminService/MarkTime"
NOTE_BACKUP: Final = "/postingengine.v1.AdminService/NoteBackup"
NOTE_S_MAX: Final = 1.0
"""Timeout for reporting a backup to a replica. Replicas that are unavailable or too old simply miss the report."""
READ_JOURNAL: Final = "/postingengine.v1.AdminService/ReadJournal"
PAGE_S_MAX: Final = 5.0
"""Timeout for reading one page of a journal, after which the copier tries another replica."""
PAUSE_S: Final = 0.1
STEPS_AT_ONCE: Final = 256
_BLOCKS_TAG: Final = 0x0A
_SAVED_TAG: Final = 0x10
_PAGE_TAGS: Final = frozenset({_BLOCKS_TAG, _SAVED_TAG, 0x22})
"""Protobuf tags of the ReadJournalResponse fields that are parsed without the generated class."""
_UNFIT: Final = frozenset({ExitCode.DATA_DAMAGED, ExitCode.CLUSTER_MISMATCH})


Describe = Callable[[], DescribeClusterResponse]


class Copied(NamedTuple):
    """The result of one backup pass."""

    manifest: Manifest
    without_leader: dict[int, str]
    """The error for each group that had no leader. The records that its replicas had logged were still copied."""


class _Page(NamedTuple):
    """One page of a journal, as a replica returned it."""

    blocks: memoryview
    """The journal's bytes. Empty if the replica has nothing after the requested offset yet."""
    saved_log_index: int
    """The log index up to which the replica had saved its journal."""


class Copier:
    """Copies the journals of all groups into an archive. Use it on a single event loop."""

    def __init__(
        self,
        described: DescribeClusterResponse,
        describe: Describe,
        deadline_s: float,
        credentials: Callable[[], grpc.ChannelCredentials | None] = lambda: None,
    ) -> None:
        """Create a client for each group that owns accounts.

        `describe` runs on a thread to locate groups that are added later. `deadline_s` is how long a group may go
        without sending new data. `credentials` returns the current credentials for new connections.
        """
        self._cluster_id, self._describe = described.cluster_id, describe
        self._deadline_s, self._credentials = deadline_s, credentials
        self._groups: list[GroupDescription] = []
        self._clients: dict[int, GroupClient] = {}
        self._take_in(_with_accounts(described))
        message = "the cluster has just been started, and does not know its groups yet: start this again in a moment"
        require(bool(self._groups), ExitCode.UNREACHABLE, message)

    async def close(self) -> None:
        """Close all connections."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def look_again(self) -> None:
        """Fetch the replicas' addresses again, because all known replicas may have been replaced over time.

        Raises `EngineStopped`.
        """
        description = await asyncio.to_thread(self._describe)
        if description.cluster_id == self._cluster_id and (groups := _with_accounts(description)):
            await self.close()
            self._groups = []
            self._take_in(groups)

    async def copy(self, archive: ArchiveWriter) -> Copied:
        """Append everything that the groups have logged so far, and commit the archive. Raises `EngineStopped`."""
        failed = await self._copy_groups(archive, self._groups)
        while new_groups := archive.groups - {description.group for description in self._groups} - failed.keys():
            await self._begin_added(archive)
            located = await self._added(new_groups)
            unreachable = new_groups - {description.group for description in located}
            failed |= {group: _unreachable(f"group {group} was added, and does not answer") for group in unreachable}
            failed |= await self._copy_groups(archive, located)
        await self._begin_added(archive)
        never_copied = [
            group for group, failure in failed.items() if isinstance(failure, EngineStopped) and not archive.has(group)
        ]
        for group in never_copied:
            if not archive.manifest.groups and isinstance(failure := failed[group], EngineStopped):
                raise failure
            # This group was added after the archived journal of its source group ends, so the source group still has
            # its accounts in the archive.
            archive.leave_out(group)
        tails: dict[int, list[Logged]] = {group: [] for group in failed}
        for description in self._groups:
            if description.group in failed.keys() - never_copied:
                tails[description.group] = await self._tail_of(description, archive.group(description.group))
        manifest = await asyncio.to_thread(archive.commit, tails)
        await self._note(manifest.whole_at(manifest.last_ns))
        return Copied(manifest, {group: str(failure) for group, failure in failed.items()})

    async def _copy_groups(
        self, archive: ArchiveWriter, groups: Sequence[GroupDescription]
    ) -> dict[int, str | EngineStopped]:
        """Copy everything that these groups have logged so far, and return the groups that have no leader.

        Each value is the reason, or an `EngineStopped` if none of the group's replicas sent any data either.
        """
        marks = await asyncio.gather(*(self._mark(group.group) for group in groups))
        results = await asyncio.gather(
            *(
                self._copy_group(
                    group,
                    archive.group(group.group),
                    mark if isinstance(mark, int) else 0,
                    0 if isinstance(mark, str) and archive.has(group.group) else self._deadline_s,
                )
                for group, mark in zip(groups, marks, strict=True)
            ),
            return_exceptions=True,  # Ensures that no task is still writing when this returns.
        )
        leaderless = {group.group: mark for group, mark in zip(groups, marks, strict=True) if isinstance(mark, str)}
        failures = dict[int, str | EngineStopped](leaderless)
        for group, failure in zip(groups, results, strict=True):
            if (
                isinstance(failure, EngineStopped)
                and failure.code is ExitCode.UNREACHABLE
                and group.group in leaderless
            ):
                failures[group.group] = failure  # Still commit the other groups' data.
            elif failure is not None:
                raise failure
        return failures

    async def _begin_added(self, archive: ArchiveWriter) -> None:
        """Start the archives of newly added groups from data that is already archived, without contacting those
        groups.
        """
        steps = archive.begin_added()
        while await asyncio.to_thread(_some_of, steps):
            pass

    async def _added(self, wanted: Collection[int]) -> list[GroupDescription]:
        """Wait until the cluster describes these new groups, connect to them, and return those found before the
        deadline.
        """
        deadline_s = time.monotonic() + self._deadline_s
        while True:
            groups = list[GroupDescription]()
            with contextlib.suppress(EngineStopped):  # The server that responds may not know the new groups yet.
                description = await asyncio.to_thread(self._describe)
                groups = [group for group in description.groups if group.group in wanted]
            if len(groups) == len(wanted) or time.monotonic() > deadline_s:
                self._take_in(groups)
                return groups
            await asyncio.sleep(PAUSE_S)

    def _take_in(self, groups: Sequence[GroupDescription]) -> None:
        self._groups += groups
        credentials = self._credentials()
        for group in groups:
            addresses = [replica.address for replica in group.replicas]
            self._clients[group.group] = GroupClient(group.group, addresses, credentials=credentials)

    async def _tail_of(self, group: GroupDescription, writer: GroupWriter) -> list[Logged]:
        """Return the log records after the archived journal, from the replica whose log is the most up to date by
        Raft's rule.
        """
        tails = await asyncio.gather(
            *(self._logged(replica.address, group.group, writer) for replica in group.replicas)
        )
        return max(tails, key=reach, default=[])

    async def _logged(self, address: str, group: int, writer: GroupWriter) -> list[Logged]:
        """Return one replica's log records after the archived journal, stopping early if it no longer responds."""
        records: list[Logged] = []
        while True:
            request = ReadJournalRequest(
                cluster_id=self._cluster_id,
                group=group,
                after_log_index=records[-1].log_index if records else writer.place.log_index,
                logged=True,
            )
            try:
                page = ReadJournalResponse.FromString(await self._asked(address, group, request)).records
            except grpc.aio.AioRpcError:
                return records
            if not page:
                return records
            records += [Logged(record.log_index, record.term, record.record) for record in page]

    async def _mark(self, group: int) -> int | str:
        """Ask a group's leader to log a time mark, after which no record has an earlier timestamp.

        Returns the mark's log index, or an error message if the group is unavailable.
        """
        request = MarkTimeRequest(cluster_id=self._cluster_id, group=group).SerializeToString()
        try:
            response = await self._clients[group].call(MARK_TIME, request, time.monotonic() + self._deadline_s)
        except CallFailed as error:
            if error.fault.code != UNAVAILABLE:
                raise EngineStopped(ExitCode.REFUSED, str(error)) from error
            return str(error)
        return MarkTimeResponse.FromString(response).log_index

    async def _note(self, as_of_ns: int) -> None:
        """Report the time that the archive has reached to every replica, for its backup metrics."""
        calls = [
            self._clients[group.group].call_replica(
                replica.address,
                NOTE_BACKUP,
                NoteBackupRequest(cluster_id=self._cluster_id, group=group.group, as_of=as_of_ns).SerializeToString(),
                NOTE_S_MAX,
            )
            for group in self._groups
            for replica in group.replicas
        ]
        await asyncio.gather(*calls, return_exceptions=True)

    async def _copy_group(self, group: GroupDescription, writer: GroupWriter, until: int, patience_s: float) -> None:
        """Copy a group's journal up to log index `until`, or as far as any replica has it if `until` is 0.

        Raises `EngineStopped` if the replicas send nothing new for `stall_timeout_s`.
        """
        if 0 < until < writer.place.log_index:
            raise set_back(f"group {group.group} is at log index {until}, its archive at {writer.place.log_index}")
        addresses, last_progress_s, detail = _in_order(group), time.monotonic(), ""
        rejected: dict[str, EngineStopped] = {}
        """The error for each replica whose data does not continue the archive.

        Another replica's journal may be intact.
        """
        while True:
            previous_offset, is_complete = writer.place, False
            # Without a leader, any replica may be furthest.
            for address in addresses[:1] if until else addresses:
                try:
                    is_complete |= await self._copy_from(address, group.group, writer, until)
                except grpc.aio.AioRpcError as error:
                    fault = fault_of_error(error)
                    detail = f" ({error.details() if fault is None else fault.message})"
                except EngineStopped as mismatch:
                    if mismatch.code not in _UNFIT:
                        raise
                    rejected[address] = mismatch
            if is_complete:
                return
            if writer.place != previous_offset:
                last_progress_s = time.monotonic()
            has_stalled = time.monotonic() - last_progress_s > patience_s
            if rejected and (has_stalled or len(rejected) == len(addresses)):
                raise next(iter(rejected.values()))
            if has_stalled:
                raise _unreachable(f"no replica of group {group.group} sends its journal{detail}")
            addresses = [*addresses[1:], addresses[0]]
            await asyncio.sleep(PAUSE_S)

    async def _copy_from(self, address: str, group: int, writer: GroupWriter, until: int) -> bool:
        """Copy from one replica and return whether `until` was reached.

        The next page is fetched while one is written.
        """
        writer.forget_rest()
        page = await self._next_page(address, group, writer, 0, until)
        while page.blocks:
            next_page = self._next_page(address, group, writer, len(page.blocks), until)
            try:
                await asyncio.to_thread(writer.add, page.blocks)
                page = await next_page
            finally:
                next_page.cancel()
            if until and writer.place.log_index >= until:
                return True
        if writer.place.log_index < until <= page.saved_log_index:  # Its later blocks lie at earlier positions.
            raise set_back(f"group {group} has fewer journal rows at log index {until} than its archive has")
        return writer.place.log_index >= until

    def _next_page(
        self, address: str, group: int, writer: GroupWriter, more_bytes: int, until: int
    ) -> "asyncio.Future[_Page]":
        """Start fetching the page that follows the writer's data and the `pending_bytes` that are about to be
        written.
        """
        offset = writer.place
        request = ReadJournalRequest(
            cluster_id=self._cluster_id,
            group=group,
            after_log_index=offset.log_index,
            position=offset.position,
            skip_bytes=offset.skip_bytes + more_bytes,
            until_log_index=until,
        )
        return asyncio.ensure_future(self._blocks(address, group, request))

    async def _blocks(self, address: str, group: int, request: ReadJournalRequest) -> _Page:
        """Fetch a page and return a view of its blocks, because the generated protobuf class would copy megabytes."""
        payload = await self._asked(address, group, request)
        fields = read_fields(payload, _PAGE_TAGS)
        if fields is None:
            response = ReadJournalResponse.FromString(payload)
            return _Page(memoryview(response.blocks), response.saved_log_index)
        numbers, pieces = fields
        return _Page(pieces.get(_BLOCKS_TAG, memoryview(b"")), numbers.get(_SAVED_TAG, 0))

    def _asked(self, address: str, group: int, request: ReadJournalRequest) -> Coroutine[None, None, bytes]:
        return self._clients[group].call_replica(address, READ_JOURNAL, request.SerializeToString(), PAGE_S_MAX)


def _unreachable(words: str) -> EngineStopped:
    return EngineStopped(ExitCode.UNREACHABLE, f"{words}: start its replicas, then run this command again")


def _some_of(steps: Iterator[int]) -> bool:
    """Advance `steps` by up to `STEPS_PER_BATCH` items, and return whether any work was done."""
    return sum(islice(steps, STEPS_AT_ONCE)) > 0


def _with_accounts(described: DescribeClusterResponse) -> list[GroupDescription]:
    """Return the groups that own slots. A group that is still being added has no data of its own to copy."""
    return [group for group in described.groups if group.slots]


def _in_order(group: GroupDescription) -> Sequence[str]:
    """Return a group's replica addresses in order of preference: the most advanced follower first, the leader last."""
    replicas = sorted(
        group.replicas, key=lambda replica: (replica.role == ReplicaRole.REPLICA_ROLE_LEADER, -replica.applied_index)
    )
    return [replica.address for replica in replicas]
