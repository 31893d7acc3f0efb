"""Copying the journals of a running cluster into an archive: from its followers, up to one moment for all groups."""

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
"""A replica that is away, or of an older version, learns nothing of it."""
READ_JOURNAL: Final = "/postingengine.v1.AdminService/ReadJournal"
PAGE_S_MAX: Final = 5.0
"""For one part of a journal; a replica that has no more by then is left for another one."""
PAUSE_S: Final = 0.1
STEPS_AT_ONCE: Final = 256
_BLOCKS_TAG: Final = 0x0A
_SAVED_TAG: Final = 0x10
_PAGE_TAGS: Final = frozenset({_BLOCKS_TAG, _SAVED_TAG, 0x22})
"""Of ReadJournalResponse."""
_UNFIT: Final = frozenset({ExitCode.DATA_DAMAGED, ExitCode.CLUSTER_MISMATCH})


Describe = Callable[[], DescribeClusterResponse]


class Copied(NamedTuple):
    """How a backup ended."""

    manifest: Manifest
    without_leader: dict[int, str]
    """Of groups that nobody led, why: what their replicas had logged was copied."""


class _Page(NamedTuple):
    """A part of a journal."""

    blocks: memoryview
    """Empty: there is nothing (yet) behind the place asked for."""
    saved_log_index: int
    """How far that replica had saved its journal."""


class Copier:
    """Copies a cluster's journals. On one event loop."""

    def __init__(
        self,
        described: DescribeClusterResponse,
        describe: Describe,
        deadline_s: float,
        credentials: Callable[[], grpc.ChannelCredentials | None] = lambda: None,
    ) -> None:
        """`describe`, called on a thread, says where a group is that was added since; deadline_s: how long a group may
        bring nothing new; `credentials`: to connect with by now."""
        self._cluster_id, self._describe = described.cluster_id, describe
        self._deadline_s, self._credentials = deadline_s, credentials
        self._groups: list[GroupDescription] = []
        self._clients: dict[int, GroupClient] = {}
        self._take_in(_with_accounts(described))
        words = "the cluster has just been started, and does not know its groups yet: start this again in a moment"
        require(bool(self._groups), ExitCode.UNREACHABLE, words)

    async def close(self) -> None:
        """Close all connections."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def look_again(self) -> None:
        """Learn where the replicas are by now: those that were known may have been replaced, one after the other.
        Raises `EngineStopped`."""
        described = await asyncio.to_thread(self._describe)
        if described.cluster_id == self._cluster_id and (found := _with_accounts(described)):
            await self.close()
            self._groups = []
            self._take_in(found)

    async def copy(self, archive: ArchiveWriter) -> Copied:
        """Add all that the groups have logged by now, and let it count; raises `EngineStopped`."""
        failed = await self._copy_groups(archive, self._groups)
        while lacking := archive.groups - {one.group for one in self._groups} - failed.keys():
            await self._begin_added(archive)
            found = await self._added(lacking)
            silent = lacking - {one.group for one in found}
            failed |= {one: _unreachable(f"group {one} was added, and does not answer") for one in silent}
            failed |= await self._copy_groups(archive, found)
        await self._begin_added(archive)
        away = [group for group, why in failed.items() if isinstance(why, EngineStopped) and not archive.has(group)]
        for group in away:
            if not archive.manifest.groups and isinstance(why := failed[group], EngineStopped):
                raise why
            # It was added, behind all that is here of the group that it splits: that one had the accounts till then.
            archive.leave_out(group)
        tails: dict[int, list[Logged]] = {group: [] for group in failed}
        for one in self._groups:
            if one.group in failed.keys() - away:
                tails[one.group] = await self._tail_of(one, archive.group(one.group))
        manifest = await asyncio.to_thread(archive.commit, tails)
        await self._note(manifest.whole_at(manifest.last_ns))
        return Copied(manifest, {group: str(why) for group, why in failed.items()})

    async def _copy_groups(
        self, archive: ArchiveWriter, groups: Sequence[GroupDescription]
    ) -> dict[int, str | EngineStopped]:
        """Copy what these have logged by now; return which of them nobody leads, and why, or how it ended where no
        replica has sent anything either."""
        marks = await asyncio.gather(*(self._mark(one.group) for one in groups))
        copied = await asyncio.gather(
            *(
                self._copy_group(
                    one,
                    archive.group(one.group),
                    mark if isinstance(mark, int) else 0,
                    0 if isinstance(mark, str) and archive.has(one.group) else self._deadline_s,
                )
                for one, mark in zip(groups, marks, strict=True)
            ),
            return_exceptions=True,  # nobody writes any more when this returns
        )
        failed = {one.group: mark for one, mark in zip(groups, marks, strict=True) if isinstance(mark, str)}
        ended = dict[int, str | EngineStopped](failed)
        for one, failure in zip(groups, copied, strict=True):
            if isinstance(failure, EngineStopped) and failure.code is ExitCode.UNREACHABLE and one.group in failed:
                ended[one.group] = failure  # what the others have logged need not wait for this group
            elif failure is not None:
                raise failure
        return ended

    async def _begin_added(self, archive: ArchiveWriter) -> None:
        """Add what there is of groups that were added, without asking them."""
        begun = archive.begin_added()
        while await asyncio.to_thread(_some_of, begun):
            pass

    async def _added(self, wanted: Collection[int]) -> list[GroupDescription]:
        """Return those of these groups that are known by now: they may have accounts only since the cluster was looked
        at."""
        until_s = time.monotonic() + self._deadline_s
        while True:
            found = list[GroupDescription]()
            with contextlib.suppress(EngineStopped):  # whoever is asked may not know them yet
                described = await asyncio.to_thread(self._describe)
                found = [one for one in described.groups if one.group in wanted]
            if len(found) == len(wanted) or time.monotonic() > until_s:
                self._take_in(found)
                return found
            await asyncio.sleep(PAUSE_S)

    def _take_in(self, groups: Sequence[GroupDescription]) -> None:
        self._groups += groups
        credentials = self._credentials()
        for one in groups:
            addresses = [each.address for each in one.replicas]
            self._clients[one.group] = GroupClient(one.group, addresses, credentials=credentials)

    async def _tail_of(self, group: GroupDescription, writer: GroupWriter) -> list[Logged]:
        """Return what was logged behind the archived journal by the replica that is furthest, in Raft's order."""
        tails = await asyncio.gather(*(self._logged(one.address, group.group, writer) for one in group.replicas))
        return max(tails, key=reach, default=[])

    async def _logged(self, address: str, group: int, writer: GroupWriter) -> list[Logged]:
        """Return what one replica has logged behind the archived journal, up to where it answers no more."""
        found: list[Logged] = []
        while True:
            request = ReadJournalRequest(
                cluster_id=self._cluster_id,
                group=group,
                after_log_index=found[-1].log_index if found else writer.place.log_index,
                logged=True,
            )
            try:
                page = ReadJournalResponse.FromString(await self._asked(address, group, request)).records
            except grpc.aio.AioRpcError:
                return found
            if not page:
                return found
            found += [Logged(one.log_index, one.term, one.record) for one in page]

    async def _mark(self, group: int) -> int | str:
        """Return a log index with which the group's journal says that nothing earlier will come; or why there is
        none."""
        request = MarkTimeRequest(cluster_id=self._cluster_id, group=group).SerializeToString()
        try:
            answer = await self._clients[group].call(MARK_TIME, request, time.monotonic() + self._deadline_s)
        except CallFailed as failed:
            if failed.fault.code != UNAVAILABLE:
                raise EngineStopped(ExitCode.REFUSED, str(failed)) from failed
            return str(failed)
        return MarkTimeResponse.FromString(answer).log_index

    async def _note(self, as_of_ns: int) -> None:
        """Tell all replicas how far the archive reaches, for their metrics."""
        notes = [
            self._clients[one.group].call_replica(
                replica.address,
                NOTE_BACKUP,
                NoteBackupRequest(cluster_id=self._cluster_id, group=one.group, as_of=as_of_ns).SerializeToString(),
                NOTE_S_MAX,
            )
            for one in self._groups
            for replica in one.replicas
        ]
        await asyncio.gather(*notes, return_exceptions=True)

    async def _copy_group(self, group: GroupDescription, writer: GroupWriter, until: int, patience_s: float) -> None:
        """Copy a journal up to a log index, or with 0 what any of its replicas has; patience_s: how long they may send
        nothing new. Raises `EngineStopped`."""
        if 0 < until < writer.place.log_index:
            raise set_back(f"group {group.group} is at log index {until}, its archive at {writer.place.log_index}")
        addresses, heard_s, why = _in_order(group), time.monotonic(), ""
        unfit: dict[str, EngineStopped] = {}
        """What replicas sent that does not belong behind what is there: another one may have a sound journal."""
        while True:
            before, ended = writer.place, False
            for address in addresses[:1] if until else addresses:  # where nobody leads, any may have saved the most
                try:
                    ended |= await self._copy_from(address, group.group, writer, until)
                except grpc.aio.AioRpcError as error:
                    fault = fault_of_error(error)
                    why = f" ({error.details() if fault is None else fault.message})"
                except EngineStopped as stopped:
                    if stopped.code not in _UNFIT:
                        raise
                    unfit[address] = stopped
            if ended:
                return
            if writer.place != before:
                heard_s = time.monotonic()
            is_late = time.monotonic() - heard_s > patience_s
            if unfit and (is_late or len(unfit) == len(addresses)):
                raise next(iter(unfit.values()))
            if is_late:
                raise _unreachable(f"no replica of group {group.group} sends its journal{why}")
            addresses = [*addresses[1:], addresses[0]]
            await asyncio.sleep(PAUSE_S)

    async def _copy_from(self, address: str, group: int, writer: GroupWriter, until: int) -> bool:
        """Copy from one replica; return whether that was all. The next part is on its way while one is written."""
        writer.forget_rest()
        page = await self._next_page(address, group, writer, 0, until)
        while page.blocks:
            following = self._next_page(address, group, writer, len(page.blocks), until)
            try:
                await asyncio.to_thread(writer.add, page.blocks)
                page = await following
            finally:
                following.cancel()
            if until and writer.place.log_index >= until:
                return True
        if writer.place.log_index < until <= page.saved_log_index:  # what there is behind lies at earlier positions
            raise set_back(f"group {group} has fewer journal rows at log index {until} than its archive has")
        return writer.place.log_index >= until

    def _next_page(
        self, address: str, group: int, writer: GroupWriter, more_bytes: int, until: int
    ) -> "asyncio.Future[_Page]":
        """Ask for what follows what the writer has now, and `more_bytes` that it is about to get."""
        place = writer.place
        request = ReadJournalRequest(
            cluster_id=self._cluster_id,
            group=group,
            after_log_index=place.log_index,
            position=place.position,
            skip_bytes=place.skip_bytes + more_bytes,
            until_log_index=until,
        )
        return asyncio.ensure_future(self._blocks(address, group, request))

    async def _blocks(self, address: str, group: int, request: ReadJournalRequest) -> _Page:
        """Return the blocks of an answer where they lie: the generated class would copy megabytes."""
        answer = await self._asked(address, group, request)
        fields = read_fields(answer, _PAGE_TAGS)
        if fields is None:
            whole = ReadJournalResponse.FromString(answer)
            return _Page(memoryview(whole.blocks), whole.saved_log_index)
        numbers, pieces = fields
        return _Page(pieces.get(_BLOCKS_TAG, memoryview(b"")), numbers.get(_SAVED_TAG, 0))

    def _asked(self, address: str, group: int, request: ReadJournalRequest) -> Coroutine[None, None, bytes]:
        return self._clients[group].call_replica(address, READ_JOURNAL, request.SerializeToString(), PAGE_S_MAX)


def _unreachable(words: str) -> EngineStopped:
    return EngineStopped(ExitCode.UNREACHABLE, f"{words}: start its replicas, and then this again")


def _some_of(steps: Iterator[int]) -> bool:
    """Take some more steps; return whether there were any left."""
    return sum(islice(steps, STEPS_AT_ONCE)) > 0


def _with_accounts(described: DescribeClusterResponse) -> list[GroupDescription]:
    """Return the groups to copy: a new one has nothing of its own yet."""
    return [one for one in described.groups if one.slots]


def _in_order(group: GroupDescription) -> Sequence[str]:
    """Return the addresses of a group's replicas: followers first, those that are furthest before the others."""
    known = sorted(group.replicas, key=lambda one: (one.role == ReplicaRole.REPLICA_ROLE_LEADER, -one.applied_index))
    return [one.address for one in known]
