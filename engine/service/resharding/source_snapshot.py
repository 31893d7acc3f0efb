"""Starts a new group from a snapshot of its source group, so that no history is replayed.

Up to the cutover, a new group's store equals its source group's store. A snapshot has the hot journal, the indexes, the
read models and the catalog, through which both groups then share the same immutable cold objects.

1. A replica of the new group requests a snapshot while its store is empty.
2. A replica of the source group writes one, and serves it to every caller until none has read it for a while.
3. The new replica verifies and installs the file, and copies the journal from there on (`journal_copy`).

The snapshot must precede the cutover, because the source group's state lacks the moved accounts after it. The source
replica therefore refuses a caller that comes too late, which then follows the journal from its start. That caller
cannot wait for its own group, whose only complete replica may be lost. After a crash of either replica, the transfer
starts again.
"""

import asyncio
import logging
import math
from itertools import cycle
from pathlib import Path
from typing import Final

import grpc

from engine.config import group_config
from engine.core.reshard_history import list_group_lineage
from engine.exit_codes import EngineStopped
from engine.peer.v1.peer_service_pb2 import ReadSnapshotRequest, ReadSnapshotResponse
from engine.replication.new_group_log import NewGroupLog
from engine.replication.raft.snapshot import Snapshot
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.service.background_tasks import cancel_and_wait, start_background_task
from engine.service.recovery.group_clients import PeerGroupClients
from engine.service.replica import Replica
from engine.service.snapshots import MEGABYTE, StoreSnapshots
from engine.storage.environment import translate_storage_errors
from engine.storage.snapshot import check_snapshot, check_snapshot_journal, read_snapshot

LOG: Final = logging.getLogger(__name__)

READ_SNAPSHOT: Final = "/engine.peer.v1.PeerService/ReadSnapshot"
PIECE_BYTES: Final = 1 << 20
READ_TIMEOUT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.2
WRITE_RETRY_DELAY_S: Final = 10.0
IDLE_S_MAX: Final = 60.0
"""Either side abandons a snapshot after the other side has been unresponsive for this long."""


class SnapshotExporter:
    """Writes and serves a snapshot on a replica of the source group. Use it only on the event loop."""

    def __init__(self, replica: Replica, snapshots: StoreSnapshots) -> None:
        self._replica, self._snapshots, self._loop = replica, snapshots, asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._snapshot: Snapshot | None = None
        self._end_position, self._failure = 0, ""
        self._is_running, self._requested_s = False, 0.0

    def start(self) -> None:
        """Allow requests to start a snapshot."""
        self._is_running = True

    async def stop(self) -> None:
        """Cancel or delete the snapshot."""
        self._is_running = False
        await cancel_and_wait(self._task)

    async def read(self, request: ReadSnapshotRequest) -> ReadSnapshotResponse:
        """Return a piece of the snapshot, and start writing one if there is none. Raises `CallFailed`."""
        replica, snapshot = self._replica, self._snapshot
        cutovers = replica.settings().cuts
        cutover_position = next((cut.position for cut in cutovers if cut.group == request.new_group), math.inf)
        if (replica.machine.head.next_position if snapshot is None else self._end_position) > cutover_position:
            return ReadSnapshotResponse(refusal="the cutover has already happened")
        self._requested_s = self._loop.time()
        if snapshot is None:
            if self._is_running and (self._task is None or self._task.done()):
                self._task = start_background_task(self._keep_snapshot(), "keeping a snapshot for a new group")
            if self._failure:
                raise CallFailed(unavailable(Reason.DISK_NEARLY_FULL, self._failure))
            return ReadSnapshotResponse()
        offset = request.offset if request.digest == snapshot.digest else 0
        return ReadSnapshotResponse(
            digest=snapshot.digest,
            size=snapshot.size,
            piece=await asyncio.to_thread(_read_piece, snapshot.path, min(offset, snapshot.size)),
            lineage=list_group_lineage(cutovers, replica.identity.group),
        )

    async def _keep_snapshot(self) -> None:
        try:
            snapshot = await self._snapshots.make(needs_views=True)
        except EngineStopped as error:
            LOG.warning("a new group must wait, because no snapshot could be written: %s", error)
            self._failure = f"no snapshot could be written ({error})"
            await asyncio.sleep(WRITE_RETRY_DELAY_S)
            self._failure = ""
            return
        try:
            self._snapshot, self._end_position = snapshot, read_snapshot(snapshot.path).head.next_position
            while self._loop.time() - self._requested_s < IDLE_S_MAX and not self._snapshots.explain_required_cleanup():
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            self._snapshot = None
            self._snapshots.discard(snapshot)


class SourceSnapshotCopier:
    """Fetches and installs the source group's snapshot on a new group's replica. Use it only on the event loop."""

    def __init__(
        self, replica: Replica, log: NewGroupLog, snapshots: StoreSnapshots, clients: PeerGroupClients, source: int
    ) -> None:
        self._replica, self._log, self._snapshots, self._clients = replica, log, snapshots, clients
        self._source, self._loop = source, asyncio.get_running_loop()
        # Start with the last replica, because replica `a` is usually the leader.
        self._addresses = cycle(
            [member.grpc for member in group_config(replica.identity.config, source).replicas][::-1]
        )
        self._address = next(self._addresses)

    async def copy(self) -> None:
        """Fill the store from a snapshot, unless the store has data or the source group refuses.

        Raises `EngineStopped`. After DATA_DAMAGED the store is unchanged, and the next call uses another replica.
        """
        path, task = self._snapshots.source_path(), asyncio.current_task()

        def is_wanted() -> bool:
            return task is None or not task.cancelling()

        try:
            if lineage := await self._fetch(path):
                self._address = next(self._addresses)
                info = await asyncio.to_thread(check_snapshot, path)
                # All new replicas copy the same source replica, so none of them could repair its damage later.
                await asyncio.to_thread(check_snapshot_journal, path, is_wanted)
                await self._snapshots.install_source(info, lineage)
        finally:
            if is_wanted():  # An installation may still need it.
                path.unlink(missing_ok=True)

    async def _fetch(self, path: Path) -> tuple[int, ...]:
        """Assemble a snapshot at `path` and return this group's lineage, or return () if no snapshot will be used."""
        identity, status = self._replica.identity, f"copies a snapshot of group {self._source}"
        request = ReadSnapshotRequest(
            cluster_id=identity.config.cluster_id, group=self._source, new_group=identity.group
        )
        began_s = self._loop.time()
        while not self._replica.machine.head.log_index:
            response, problem = await self._read(request)
            if response.refusal:
                LOG.info("this replica copies all of group %d's journal, because %s", self._source, response.refusal)
                break
            if response.digest != request.digest:
                request.digest, request.offset, began_s = response.digest, 0, self._loop.time()
                path.unlink(missing_ok=True)
            advice = problem or self._snapshots.explain_missing_space(response.size - request.offset)
            if advice or not response.piece:
                self._log.copy_progress = f"{status}: {advice or 'it is being written'}"
                await asyncio.sleep(POLL_INTERVAL_S)
                continue
            await asyncio.to_thread(_append_piece, path, response.piece)
            request.offset += len(response.piece)
            left_bytes = response.size - request.offset
            left_s = left_bytes * (self._loop.time() - began_s) / request.offset
            self._log.copy_progress = f"{status}: {left_bytes // MEGABYTE:,} MB are left, for about {left_s:.0f} s"
            if request.offset >= response.size:
                return *response.lineage, identity.group
        return ()

    async def _read(self, request: ReadSnapshotRequest) -> tuple[ReadSnapshotResponse, str]:
        """Send a request. If the replica is unavailable, choose the next one, and return an empty response and why.

        A transfer that has begun waits longer for its replica, because another replica has another snapshot.
        """
        deadline_s = self._loop.time() + (IDLE_S_MAX if request.offset else 0)
        while True:
            try:
                data = await self._clients.client(self._source).call_replica(
                    self._address, READ_SNAPSHOT, request.SerializeToString(), READ_TIMEOUT_S
                )
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    return ReadSnapshotResponse(refusal=f"the replica at {self._address} runs an earlier release"), ""
                if self._loop.time() >= deadline_s:
                    address, self._address = self._address, next(self._addresses)
                    return ReadSnapshotResponse(), f"the replica at {address} sends none: {error.details()}"
                await asyncio.sleep(POLL_INTERVAL_S)
            else:
                return ReadSnapshotResponse.FromString(data), ""


def _read_piece(path: Path, offset: int) -> bytes:
    try:
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(PIECE_BYTES)
    except FileNotFoundError:  # The snapshot was just deleted to free space.
        return b""


def _append_piece(path: Path, piece: bytes) -> None:
    with translate_storage_errors(path.parent), path.open("ab") as file:
        file.write(piece)
