"""What the engine asks of a replicated log, whatever Raft stands behind it.

Everything here is called on the event loop's thread. `apply` is called in log order, once per committed record of each
run of the process; after a restart, records may be delivered again from an earlier index, and the receiver skips what
its store has applied already (exactly once by log index).
"""

from collections.abc import Callable, Collection, Sequence
from enum import Enum, IntEnum
from typing import Final, NamedTuple, Protocol

from engine.replication.wal.segmented_log import Entry


class Role(Enum):
    """Raft's senses only."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"


class NotProposed(Exception):
    """Certainly not in the log: this replica does not lead, or its bound on records in flight is reached.

    `leader` is the replica id to ask instead, where known; `full` says that the bound was the reason.
    """

    def __init__(self, message: str, *, leader: str | None = None, full: bool = False) -> None:
        super().__init__(message)
        self.leader = leader
        self.full = full


class Grade(IntEnum):
    """What may be wrong with a replica that runs: the greater, the worse a leader. Replicas tell each other."""

    SOUND = 0
    CLOCK_WRONG = 1
    DAMAGED = 2
    FULL = 3
    """It takes no writes."""


class Trouble(NamedTuple):
    """The worst that a replica knows of itself."""

    grade: int = Grade.SOUND
    sentence: str = ""
    """What it is, and what to do."""

    @property
    def is_full(self) -> bool:
        """Whether it would refuse writes as a leader."""
        return self.grade >= Grade.FULL


NEVER_HEARD_S: Final = 1e9
FORMAT_LEVEL: Final = 1
"""Tells peers which log records this release can apply. Raise it when a release logs records that stop earlier ones.

Level 1 added LIMIT_EXEMPT transfers and the time zones of limits.
"""


class ReplicaStatus(NamedTuple):
    """One replica as the leader, or itself, sees it."""

    replica: str
    role: Role
    match_index: int
    """The last log index known to be durable there."""
    heard_s: float
    """Seconds since it was last heard from; 0 for oneself, `NEVER_HEARD_S` if not since this process started."""
    is_earlier: bool = False
    """Whether it greeted last as a release that stops at accounts' names and limits over time."""
    trouble: Trouble = Trouble()
    """By its own word; none of one that does not say."""
    format_level: int = 0
    """The `FORMAT_LEVEL` that a peer reported last, even before this process started; 0 if it never reported one."""


class ChangeRefused(Exception):
    """The group's voters cannot become those that were named: one sentence says why, and what to do."""


class VoterChange(NamedTuple):
    """How far a change of the voters is."""

    voters: tuple[str, ...]
    waits_for: str
    """What is missing for the next step; empty: nothing is left to do."""


class LogStatus(NamedTuple):
    """A snapshot of the log's state on this replica."""

    replica: str
    role: Role
    leader: str | None
    term: int
    first_index: int
    last_index: int
    commit_index: int
    handed_index: int
    """Up to here all was handed to `apply`, but for what the log writes for itself (no-ops)."""
    durable_index: int
    log_bytes: int
    peers: tuple[ReplicaStatus, ...]
    voters: tuple[str, ...] = ()
    """The replicas that decide; the others of the group follow. Empty where that is not known yet."""


class ClockReading(NamedTuple):
    """What a replica's clocks showed at one moment, ns UTC."""

    wall_ns: int
    """Its machine's clock."""
    group_ns: int
    """The time that it would give a record of its group; 0: it does not know the group's time."""


class ComparedClock(Protocol):
    """The clock that a log compares with its peers' (see `raft.clocks`)."""

    def steady_ns(self) -> int:
        """Nanoseconds since some moment in the past; never set, neither forward nor back."""

    def reading(self) -> ClockReading:
        """What this replica's clocks show."""

    def heard(self, peer: str, reading: ClockReading, asked_ns: int, *, leads: bool) -> None:
        """A peer's answer to what was asked at `asked_ns`, steady; `leads`: it is the group's leader."""


class KnownAddresses(Protocol):
    """Where the replicas of a group serve, as they tell each other whenever they connect: one that has moved is found
    by all who ask any of its peers."""

    @property
    def own(self) -> Sequence[str]:
        """What peers are told of this replica."""

    def heard(self, peer: str, addresses: Sequence[str]) -> None:
        """What a peer said."""

    def left(self, peer: str) -> None:
        """Its connection ended: it may come back elsewhere."""


ApplyRecord = Callable[[int, int, bytes | memoryview], None]
"""(log index, term, record bytes): hand one committed record over. Must not block the loop and must not raise."""

Proposed = Callable[[int | None], None]
"""Called once on the loop: the record's log index as soon as it is committed and handed to `apply`, or None when its
fate is unknown (it may still commit later). A caller always sets a deadline of its own besides."""


class LoggedRecord(NamedTuple):
    """One record, committed or not."""

    log_index: int
    term: int
    record: bytes | memoryview


class ReplicatedLog(Protocol):
    """One group's log on this replica."""

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Recover and begin; `applied_index` is what the store has durably applied. Raises `EngineStopped`."""

    async def stop(self) -> None:
        """Flush, hand leadership over where there are peers, close. Idempotent."""

    def propose(self, record: bytes, proposed: Proposed) -> tuple[int, int]:
        """Append one record (opaque, longer than one byte) if this replica leads. Raises `NotProposed`.

        Returns its log index and term: what `apply` is given with these two is this very record.
        """

    def barrier(self, done: Proposed) -> None:
        """`done(index)` once a quorum has confirmed this leader, for all that wait together, and everything before has
        been handed to `apply`. The basis of linearizable reads. Raises `NotProposed`."""

    def truncate_below(self, log_index: int) -> None:
        """Allow the log to forget records up to and including `log_index`: the store has synced them. Whole segments
        go."""

    def transfer_leadership(self, *among: str) -> str:
        """Let a follower take over, one of those that are named, or any, as soon as it can serve: ask again until this
        replica leads no longer. Return what that waits for, in the form "replica b to be up"; empty: for nothing more.
        Meanwhile this replica leads, and posts go on."""

    def records_behind(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Return the next records of the service's behind an index, committed or not: at least one, if there is any,
        and no more than so many bytes besides."""

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """Take the next step towards these voters, if it can be taken now: ask again until nothing is left to do.

        Raises `NotProposed` where this replica does not lead, `ChangeRefused` where it will not do."""

    def status(self) -> LogStatus:
        """What `describe` and metrics show."""

    def on_role_change(self, changed: Callable[[Role, int], None]) -> None:
        """Register a callback(role, term) for every change of role."""

    def pause_applying(self) -> None:
        """The receiver's queue is full: hand nothing over until `resume_applying`, if records can wait in the log."""

    def resume_applying(self) -> None:
        """There is room again."""

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """The store applied `log_index` and its running hash is this. Call it for every record, in order: replicas
        compare, and a difference ends the process with HASH_DIVERGED."""

    def note_trouble(self, trouble: Trouble) -> None:
        """This is how the replica is by now. Leadership goes to the soundest, and leaves one that is full."""

    def staleness_s(self) -> float | None:
        """How old this replica's state is at most: seconds since it had applied all that a leader had then committed;
        None before any leader was heard."""


# What a log holds of the service's, for whoever looks behind what is applied.

NO_OP_BYTES: Final = 1
"""Of what a log writes for itself; the service's records are longer."""


class HeldRecords(Protocol):
    """A log's records, by log index."""

    @property
    def base_index(self) -> int:
        """The index just before the first."""

    @property
    def last_index(self) -> int:
        """The newest."""

    def entry_at(self, index: int, /) -> Entry:
        """One of them; it may be read from the disk."""


def records_behind(log: HeldRecords, log_index: int, bytes_max: int) -> list[LoggedRecord]:
    """See `interface.ReplicatedLog`."""
    found: list[LoggedRecord] = []
    for at in range(max(log_index, log.base_index) + 1, log.last_index + 1):
        entry = log.entry_at(at)
        bytes_max -= len(entry.record)
        if found and bytes_max < 0:
            break
        if len(entry.record) > NO_OP_BYTES:
            found.append(LoggedRecord(at, entry.term, bytes(entry.record)))
    return found
