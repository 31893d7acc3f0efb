"""The log of a group with one replica, where a record is committed as soon as it is durable on the local disk.

The folder lock proves leadership, because no other process can write to the log. A read barrier therefore writes
nothing and only waits for earlier proposals.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from engine import short_path
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.replication.interface import (
    ApplyRecord,
    LoggedRecord,
    LogStatus,
    MembershipChangeRefused,
    NotProposed,
    ProposalCallback,
    ReplicaHealth,
    ReplicaStatus,
    Role,
    VoterChange,
    read_records_after,
)
from engine.replication.wal.disk import BytesLike, Disk
from engine.replication.wal.segment_format import LogOwner
from engine.replication.wal.segmented_log import SegmentedLog
from engine.replication.wal.segments import SEGMENT_BYTES_DEFAULT
from engine.replication.worker import ThreadWorker

MAINTENANCE_INTERVAL_S: Final = 1.0
"""Interval between calls to the write-ahead log's idle maintenance (`SegmentedLog.maintain`)."""
STOP_S_MAX: Final = 30.0
"""How long `stop` waits for in-flight records. After that, their outcome is reported as unknown."""
REPLAY_BYTES_PER_TURN: Final = 1 << 20
"""Bytes of records replayed at startup before yielding to other tasks on the event loop."""
_NOT_RUNNING_MESSAGE: Final = "the log of this replica is not running; retry after it has started"


class SingleLogLimits(NamedTuple):
    """Capacity limits of a `SingleReplicaLog`."""

    in_flight_records_max: int = 4096
    """Maximum number of records that are proposed but not yet committed."""
    in_flight_bytes_max: int = 32 << 20
    barriers_max: int = 65536
    """Maximum number of callers waiting for a read barrier."""
    segment_bytes: int = SEGMENT_BYTES_DEFAULT
    cache_bytes: int = 0
    """Size of the cache of synced records, which only a replay reads, because there is no follower to send them to."""


class _Proposal(NamedTuple):
    log_index: int
    record: bytes
    proposed: ProposalCallback


class SingleReplicaLog:
    """Implements `interface.ReplicatedLog` for a group with one replica. Use it only on the event loop.

    `stopped` is called once with any fatal error, such as a failed sync, a full disk or a record that cannot be
    applied.
    """

    def __init__(
        self,
        folder: Path,
        identity: LogOwner,
        *,
        stopped: Callable[[EngineStopped], None],
        limits: SingleLogLimits | None = None,
        disk: Disk | None = None,
    ) -> None:
        """Store the configuration. No file is opened until `start`."""
        self._folder, self._identity, self._on_fatal_error, self._disk = folder, identity, stopped, disk
        self._limits = limits or SingleLogLimits()
        self._role, self._role_changed = Role.FOLLOWER, list[Callable[[Role, int], None]]()
        self._log: SegmentedLog | None = None
        self._running, self._flush_due = False, False
        self._commit_index, self._in_flight_bytes = 0, 0
        self._in_flight: deque[_Proposal] = deque()
        self._barriers: deque[tuple[int, ProposalCallback]] = deque()
        self._drained = asyncio.Event()
        self._stopping: asyncio.Future[None] | None = None

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Recover the log, replay the records that follow `applied_index`, and become the leader.

        Raises `EngineStopped` for the same reasons as `SegmentedLog.open`, or with DATA_MISSING if the log does not
        cover `applied_index`.
        """
        self._apply, self._loop = apply, asyncio.get_running_loop()
        self._log = log = await self._open_log()
        try:
            _require_log_covers_store(log, applied_index, self._folder)
            log.save_vote(log.term + 1, self._identity.replica)
            await self._replay(log, applied_index)
            if log.failure is not None:  # the log failed during replay, before `on_failure` was set
                raise log.failure
        except BaseException:
            self._log = None
            log.close()
            raise
        log.on_durable, log.on_failure = self._commit, self._fail
        self._running = True
        self._maintenance_timer = self._loop.call_later(MAINTENANCE_INTERVAL_S, self._run_maintenance)
        self._change_role(Role.LEADER)

    async def stop(self) -> None:
        """Flush and close the log. Proposals that are not durable within `STOP_S_MAX` get an unknown outcome."""
        if self._stopping is None:
            self._stopping = asyncio.ensure_future(self._stop_once())
        await asyncio.shield(self._stopping)

    def propose(self, record: bytes, callback: ProposalCallback, *, at_once: bool = False) -> tuple[int, int]:
        """Append a log record, and call `callback` after it is synced and passed to the service.

        Raises `NotProposed`.
        """
        log = self._require_running_log()
        self._check_capacity(log, len(record))
        if at_once and log.can_append_now(len(record)) and short_path.is_taken():
            index = log.append_now(log.term, record, crc32c(record))
            self._loop.call_soon(self._commit)
        else:
            index = log.append(log.term, record)
            if not self._flush_due:  # all proposals of this event loop iteration share one sync
                self._flush_due = True
                self._loop.call_soon(self._flush)
        self._in_flight.append(_Proposal(index, record, callback))
        self._in_flight_bytes += len(record)
        return index, log.term

    def barrier(self, callback: ProposalCallback) -> None:
        """Call `callback(index)` after all log records proposed so far have been passed to the service.

        Raises `NotProposed`.
        """
        log = self._require_running_log()
        if not self._in_flight:
            self._loop.call_soon(callback, self._commit_index)
            return
        if len(self._barriers) >= self._limits.barriers_max:
            raise NotProposed("too many reads are waiting for the log; retry later", full=True)
        self._barriers.append((log.last_index, callback))

    def truncate_below(self, log_index: int) -> None:
        """Delete the log segment files that hold only records up to `log_index`, whose effects the store has synced."""
        log, index = self._log, min(log_index, self._commit_index)
        if log is not None and log.failure is None:
            log.uncache_through(self._commit_index)  # No follower needs them, and new records can reuse their memory.
            if log.frees_segments(index):
                log.discard_through(index)

    def records_after(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Return the records that follow `log_index`, which the service may not have applied yet."""
        return [] if self._log is None else read_records_after(self._log, log_index, bytes_max)

    def transfer_leadership(self, *_: str) -> str:
        """Report that leadership cannot be transferred, because the group has no other replica."""
        return "another replica, of which this group has none"

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """Confirm that `wanted` names only this replica as voter.

        Raises `MembershipChangeRefused` for any other set.
        """
        if set(wanted) == {self._identity.replica}:
            return VoterChange((self._identity.replica,), "")
        reason = f"cluster.yml listed only replica {self._identity.replica} for this group when the replica started"
        raise MembershipChangeRefused(
            f"{reason}: add the other replicas to the file, and restart replica {self._identity.replica}"
        )

    def read_peer_levels(self) -> dict[str, int]:
        """Return the format level that each other replica has reported."""
        return self.status().peer_levels

    def status(self) -> LogStatus:
        """Return the log's status. All indexes are zero before `start` and after `stop`."""
        replica, log = self._identity.replica, self._log
        if log is None:
            return LogStatus(replica, self._role, None, 0, 0, 0, 0, 0, 0, 0, ())
        own_status = ReplicaStatus(replica, self._role, log.durable_index, 0.0)
        return LogStatus(
            replica,
            self._role,
            replica if self._role is Role.LEADER else None,
            log.term,
            log.first_index,
            log.last_index,
            self._commit_index,
            self._commit_index,
            log.durable_index,
            log.payload_bytes,
            (own_status,),
            sync_stall_s=log.stall_s,
        )

    def on_role_change(self, listener: Callable[[Role, int], None]) -> None:
        """Register a callback that receives LEADER at the end of `start` and FOLLOWER during `stop`."""
        self._role_changed.append(listener)

    def pause_applying(self) -> None:
        """Do nothing, because the limits on uncommitted records already bound how many can be waiting for the
        service.
        """

    def resume_applying(self) -> None:
        """Do nothing, because this log never pauses delivery."""

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Ignore the ledger state hash, because there is no peer to compare it with."""

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Ignore the health problem, because no other replica could take over."""

    def staleness_s(self) -> float | None:
        """Return 0, because the only replica has the newest state, or None until the log has been replayed."""
        return 0.0 if self._running else None

    # Starting and stopping.

    async def _open_log(self) -> SegmentedLog:
        worker = ThreadWorker(self._loop)
        open_segmented_log = partial(
            SegmentedLog.open,
            self._folder,
            self._identity,
            worker=worker,
            disk=self._disk,
            segment_bytes=self._limits.segment_bytes,
            cache_bytes=self._limits.cache_bytes,
        )
        try:
            return await self._loop.run_in_executor(None, open_segmented_log)
        except BaseException:
            worker.stop()
            raise

    async def _replay(self, log: SegmentedLog, applied_index: int) -> None:
        """Pass every recovered log record after `applied_index` to the service.

        Without peers, every durable record is committed.
        """
        turn_bytes = 0
        for index in range(applied_index + 1, log.last_index + 1):
            entry = log.entry_at(index)
            self._deliver(index, entry.term, entry.record)
            turn_bytes += len(entry.record)
            if turn_bytes >= REPLAY_BYTES_PER_TURN:
                turn_bytes = 0
                await asyncio.sleep(0)
        self._commit_index = log.last_index

    async def _stop_once(self) -> None:
        log = self._log
        if log is None:
            return
        if self._running:
            self._running = False
            self._maintenance_timer.cancel()
            log.start_sync()
            await self._wait_for_in_flight()
            self._change_role(Role.FOLLOWER)
        self._log = None
        log.close()

    async def _wait_for_in_flight(self) -> None:
        """Wait up to `STOP_S_MAX` for in-flight proposals, then report the remaining ones as unknown."""
        self._drained.clear()
        if self._in_flight:
            try:
                await asyncio.wait_for(self._drained.wait(), STOP_S_MAX)
            except TimeoutError:
                self._abandon_pending()

    def _change_role(self, role: Role) -> None:
        self._role = role
        term = self._log.term if self._log is not None else 0
        for listener in self._role_changed:
            listener(role, term)

    # Proposing, syncing and committing records.

    def _require_running_log(self) -> SegmentedLog:
        if not self._running or self._log is None or self._log.failure is not None:
            raise NotProposed(_NOT_RUNNING_MESSAGE)
        return self._log

    def _check_capacity(self, log: SegmentedLog, size: int) -> None:
        limits = self._limits
        if len(self._in_flight) >= limits.in_flight_records_max:
            raise NotProposed(f"{len(self._in_flight)} records are waiting for the disk; retry later", full=True)
        if self._in_flight and self._in_flight_bytes + size > limits.in_flight_bytes_max:
            raise NotProposed(f"{self._in_flight_bytes} bytes are waiting for the disk; retry later", full=True)
        if log.disk_full:
            raise NotProposed("the disk is nearly full; free space, then retry", full=True)

    def _flush(self) -> None:
        self._flush_due = False
        if self._log is not None and self._log.failure is None:
            self._log.start_sync()

    def _commit(self) -> None:
        """Pass the newly synced log records to the service in order, then complete the read barriers that waited for
        them.
        """
        log = self._log
        if log is None or log.failure is not None:
            return
        try:
            while self._in_flight and self._in_flight[0].log_index <= log.durable_index:
                self._commit_one(log.term)
            while self._barriers and self._barriers[0][0] <= self._commit_index:
                self._barriers.popleft()[1](self._commit_index)
        except EngineStopped as failure:
            self._fail(failure)
        if not self._in_flight:
            self._drained.set()

    def _commit_one(self, term: int) -> None:
        index, record, callback = self._in_flight[0]
        self._deliver(index, term, record)
        self._in_flight.popleft()
        self._in_flight_bytes -= len(record)
        self._commit_index = index
        callback(index)

    def _deliver(self, index: int, term: int, record: BytesLike) -> None:
        try:
            # The log may hold a bytearray, but `apply` accepts only bytes or a memoryview.
            self._apply(index, term, memoryview(record) if isinstance(record, bytearray) else record)
        except EngineStopped:
            raise
        except Exception as error:
            raise EngineStopped(
                ExitCode.APPLY_FAILED,
                f"log record {index} could not be applied ({error!r}); report this, and restore or replace the replica",
            ) from error

    def _run_maintenance(self) -> None:
        log = self._log
        if log is None or log.failure is not None or not self._running:
            return
        log.maintain()
        self._maintenance_timer = self._loop.call_later(MAINTENANCE_INTERVAL_S, self._run_maintenance)

    def _fail(self, failure: EngineStopped) -> None:
        """Handle a fatal error: report an unknown outcome for all uncommitted proposals, then stop the process."""
        self._running = False
        self._maintenance_timer.cancel()
        self._abandon_pending()
        self._on_fatal_error(failure)

    def _abandon_pending(self) -> None:
        pending_callbacks = [proposal.proposed for proposal in self._in_flight] + [
            callback for _, callback in self._barriers
        ]
        self._in_flight.clear()
        self._barriers.clear()
        self._in_flight_bytes = 0
        self._drained.set()
        for callback in pending_callbacks:
            callback(None)


def _require_log_covers_store(log: SegmentedLog, applied_index: int, folder: Path) -> None:
    """Raise DATA_MISSING unless the log can continue from the last record that the store has applied.

    A gap between the store and the log would lose acknowledged writes.
    """
    require(
        log.base_index <= applied_index,
        ExitCode.DATA_MISSING,
        f"the log in {folder} begins after record {log.base_index}, but the store has applied only "
        f"{applied_index}; restore the store's folder from a newer backup, or restore log and store "
        "together",
    )
    require(
        applied_index <= log.last_index,
        ExitCode.DATA_MISSING,
        f"the store has applied record {applied_index}, but the log in {folder} ends at {log.last_index}: later "
        "records may be lost; restore the log's folder, or restore log and store together",
    )
