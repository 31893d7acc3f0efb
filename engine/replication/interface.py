"""The interface between the service and its replicated log, independent of the Raft implementation.

Call everything here on the event loop. The log delivers a committed record by calling `apply`, in log order and once
per run of the process. After a restart, delivery may resume from an earlier index. The receiver skips the records that
its store has already applied, so each log index takes effect exactly once.
"""

from collections.abc import Callable, Collection, Sequence
from enum import Enum, IntEnum
from typing import Final, NamedTuple, Protocol

from engine.replication.wal import segmented_log
from engine.replication.wal.segmented_log import LogEntry


class Role(Enum):
    """A replica's role in Raft."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"


class NotProposed(Exception):
    """Raised if a proposed log record was definitely not appended.

    Either this replica is not the leader, or too many records are in flight. `leader` is the id of the replica to try
    instead, if known. `full` is true if a capacity limit was the reason.
    """

    def __init__(self, message: str, *, leader: str | None = None, full: bool = False) -> None:
        super().__init__(message)
        self.leader = leader
        self.full = full


class HealthSeverity(IntEnum):
    """Severity of a running replica's health problem. A replica with a higher value is a worse choice of leader."""

    SOUND = 0
    CLOCK_WRONG = 1
    DAMAGED = 2
    FULL = 3
    """The replica is low on disk space and refuses writes."""
    STALLED = 4
    """A sync of the log is overdue."""


class ReplicaHealth(NamedTuple):
    """The most severe health problem that a replica has detected in itself. Replicas report it to each other."""

    severity: int = HealthSeverity.SOUND
    message: str = ""
    """A message for the operator that describes the problem and its remedy."""

    @property
    def is_full(self) -> bool:
        """Whether the replica is so low on disk space that it would refuse writes if it were the leader."""
        return self.severity == HealthSeverity.FULL


IMMEDIATE_RECORD_BYTES_MAX: Final = segmented_log.IMMEDIATE_RECORD_BYTES_MAX
"""Largest record that the log may send and sync inside `ReplicatedLog.propose`."""
NEVER_HEARD_S: Final = 1e9


class ReplicaStatus(NamedTuple):
    """The status of one replica, as seen by the leader or by the replica itself."""

    replica: str
    role: Role
    match_index: int
    """The highest log index known to be durable on that replica."""
    since_contact_s: float
    """Seconds since the replica's last message: 0 for the local replica, `NEVER_HEARD_S` if none has arrived."""
    trouble: ReplicaHealth = ReplicaHealth()
    """The health problem that the replica reported. A replica that reports nothing counts as healthy."""
    format_level: int = 0
    """The log format version (`FORMAT_LEVEL`) that the peer last reported, or 0 if it never reported one.

    The report may date from before this process started.
    """


class MembershipChangeRefused(Exception):
    """A membership change was refused. The message gives the reason and the next step."""


class VoterChange(NamedTuple):
    """The progress of a change to the group's set of voting replicas."""

    voters: tuple[str, ...]
    waits_for: str
    """The condition that the membership change is waiting for, or an empty string if the change is complete."""


class LogStatus(NamedTuple):
    """A point-in-time view of the log's state on this replica."""

    replica: str
    role: Role
    leader: str | None
    term: int
    first_index: int
    last_index: int
    commit_index: int
    delivered_index: int
    """The log index up to which all records, except Raft no-ops, have been passed to the service's `apply` callback."""
    durable_index: int
    log_bytes: int
    peers: tuple[ReplicaStatus, ...]
    voters: tuple[str, ...] = ()
    """The replicas that vote and count towards a quorum, or empty if they are not known yet."""
    sync_stall_s: float = 0.0
    """The age of the log's running write or sync if that is at least a second, and otherwise 0."""

    @property
    def peer_levels(self) -> dict[str, int]:
        """The level with which each other replica counts for the upgrade gate."""
        return {peer.replica: peer.format_level for peer in self.peers if peer.replica != self.replica}


class ClockReading(NamedTuple):
    """The readings of a replica's clocks at one instant, in nanoseconds UTC."""

    wall_ns: int
    """The wall clock of the replica's machine."""
    group_ns: int
    """The timestamp that the replica would assign to a new log record, or 0 if it does not know the group's time."""


class ComparedClock(Protocol):
    """The service's clock, which the log compares with the clocks of its peers (see `raft.peer_clocks`)."""

    def steady_ns(self) -> int:
        """Return monotonic time in nanoseconds. This clock is never adjusted in either direction."""

    def reading(self) -> ClockReading:
        """Return the current readings of this replica's clocks."""

    def record_peer_reading(self, peer: str, clock_reading: ClockReading, asked_ns: int, *, leads: bool) -> None:
        """Record the clock reading that a peer returned for the request sent at monotonic time `asked_ns`.

        `leads` is true if that peer is the leader.
        """


class KnownAddresses(Protocol):
    """The service addresses of a group's replicas, which the replicas exchange whenever they connect.

    A client can therefore find a replica that has moved by querying any of its peers.
    """

    @property
    def own(self) -> Sequence[str]:
        """The service addresses that this replica announces to its peers."""

    def record_peer_addresses(self, peer: str, addresses: Sequence[str]) -> None:
        """Record the service addresses that a peer replica announced."""

    def on_peer_disconnected(self, peer: str) -> None:
        """Note that a peer disconnected. It may reconnect from a different address."""


ApplyRecord = Callable[[int, int, bytes | memoryview], None]
"""Callback that receives one committed record as (log index, term, bytes). It must not block or raise."""

ProposalCallback = Callable[[int | None], None]
"""Callback that reports the result of a proposal, exactly once and on the event loop.

It receives the log index after the record is committed and delivered to `apply`. It receives None if the outcome is
unknown, in which case the record may still commit. Callers must also set their own deadline.
"""


class LoggedRecord(NamedTuple):
    """A log record with its index and term. It may not be committed yet."""

    log_index: int
    term: int
    record: bytes | memoryview


class ReplicatedLog(Protocol):
    """This replica's copy of its group's replicated log."""

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Recover the log from disk and start passing the committed records after `applied_index` to `apply`.

        `applied_index` is the last index that the ledger store has durably applied. Raises `EngineStopped`.
        """

    async def stop(self) -> None:
        """Flush pending writes, transfer leadership if there are peers, and close the log. Idempotent."""

    def propose(self, record: bytes, callback: ProposalCallback, *, at_once: bool = False) -> tuple[int, int]:
        """Append an opaque record of at least two bytes. Raises `NotProposed` unless this replica is the leader.

        Returns the log index and term. If `apply` later receives the same index and term, it receives this record.

        Set `at_once` if no other record is about to be proposed. The log may then send and sync the record inside this
        call. It never delivers the record or calls `callback` inside this call.
        """

    def barrier(self, callback: ProposalCallback) -> None:
        """Request a read barrier, on which linearizable reads are built.

        `callback(index)` is called after a quorum has confirmed this leader and all earlier log records have been
        passed to `apply`. Concurrent barriers share one confirmation. Raises `NotProposed`.
        """

    def truncate_below(self, log_index: int) -> None:
        """Allow the log to discard records up to and including `log_index`, whose effects the ledger store has synced.

        Disk space is freed only in whole segment files.
        """

    def transfer_leadership(self, *among: str) -> str:
        """Try to transfer leadership to one of the named followers, or to any follower if none is named.

        Call this repeatedly until this replica is no longer the leader. Returns the unmet condition, such as "replica b
        to be up", or an empty string if there is none. This replica keeps accepting writes while a condition is unmet.
        """

    def records_after(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Return the log records that follow `log_index`, whether committed or not, without Raft no-ops.

        The result is limited to `bytes_max` bytes, but it includes at least one record if any exists.
        """

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """Take the next possible step towards making `wanted` the group's voting replicas.

        Call this repeatedly until the change is complete. Raises `NotProposed` if this replica is not the leader, and
        `MembershipChangeRefused` if the change is unsafe.
        """

    def read_peer_levels(self) -> dict[str, int]:
        """Return `LogStatus.peer_levels` without building the status, because most write requests need it."""

    def status(self) -> LogStatus:
        """Return the log state that `describe` and the metrics report."""

    def on_role_change(self, listener: Callable[[Role, int], None]) -> None:
        """Register a callback that receives the role and term after each role change."""

    def pause_applying(self) -> None:
        """Stop passing committed records to the service until `resume_applying`, because the service's queue is full.

        An implementation that already bounds its undelivered records may ignore this call.
        """

    def resume_applying(self) -> None:
        """Resume delivering committed records after `pause_applying`."""

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Record the running hash of the ledger state after the record at `log_index` was applied.

        Call this for every record, in order. Followers compare their hashes with the leader's, and a mismatch stops the
        process with HASH_DIVERGED.
        """

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Report this replica's current health problem.

        Leadership transfers prefer the healthiest follower, and a leader with a full disk gives up leadership.
        """

    def staleness_s(self) -> float | None:
        """Return how many seconds ago this replica was last up to date with the leader's committed records.

        This is an upper bound on the age of its state. Returns None before the first contact with a leader.
        """


# Reading records that have not been applied yet.

NO_OP_BYTES: Final = 1
"""Length of the no-op records that the log writes for itself. The service's records are always longer."""


class RecordSource(Protocol):
    """Read access to a log's records by log index."""

    @property
    def base_index(self) -> int:
        """The log index just before the oldest record that the log still retains."""

    @property
    def last_index(self) -> int:
        """The index of the newest record."""

    def entry_at(self, index: int, /) -> LogEntry:
        """Return the record at `index`. This may read from disk."""


def read_records_after(log: RecordSource, log_index: int, bytes_max: int) -> list[LoggedRecord]:
    """Return the records that follow `log_index`, without no-ops (see `ReplicatedLog.records_after`)."""
    records: list[LoggedRecord] = []
    for index in range(max(log_index, log.base_index) + 1, log.last_index + 1):
        entry = log.entry_at(index)
        bytes_max -= len(entry.record)
        if records and bytes_max < 0:
            break
        if len(entry.record) > NO_OP_BYTES:
            records.append(LoggedRecord(index, entry.term, bytes(entry.record)))
    return records
