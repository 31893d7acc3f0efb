"""Adapts PySyncObj 0.3.17, of which the engine uses only the terms, the voting and the commit rule.

Every private `_SyncObj__` name that the engine depends on is in this module. PySyncObj still runs the election timer,
counts votes, checks that a candidate's log is up to date, commits on its ticks, handles appends that do not simply
extend the log, and steps down without a quorum. `commit` and `extend` are fast paths that apply the same rules between
ticks.

This module replaces PySyncObj's command queue, sending, apply loop, compaction, snapshots, random numbers and clock.
The package docstring lists the flaws that comments cite by number.
"""

import random
from collections.abc import Callable, Collection
from math import inf
from operator import attrgetter
from typing import Any, Final, Protocol

import pysyncobj.syncobj as library
from crc32c import crc32c
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from engine.replication.interface import Role
from engine.replication.raft.message_filter import PySyncObjMessage
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.transport.frames import ReceivedRecord

# Adaptive election timeouts. On an overloaded machine, a healthy leader's messages can arrive late. Followers that
# campaigned then would depose one healthy leader after another, and each election would add load. Followers therefore
# wait longer than the longest recent gap after which the leader turned out to be alive.

GAP_MULTIPLIER: Final = 2
"""The minimum election timeout grows to this multiple of the longest recent gap between leader messages."""
TIMEOUT_MULTIPLIER_MAX: Final = 5.0
"""Upper limit on the factor by which election timeouts are stretched."""
GAP_MEMORY_S: Final = 15.0
"""A gap between leader messages is remembered for at least this long, and at most twice as long."""


class AdaptiveElectionTimeout:
    """Stretches a follower's election timeout according to recent gaps between its leader's messages."""

    def __init__(self, timeout_s_min: float, timeout_s_max: float) -> None:
        """Store the range of the election timeout that applies while the leader's messages arrive on time."""
        self._timeout_s_min, self._timeout_s_max = timeout_s_min, timeout_s_max
        self._significant_gap_s = timeout_s_min / GAP_MULTIPLIER
        self._term, self._last_message_s = -1, 0.0
        self._longest_gap_s = self._previous_longest_gap_s = self._window_start_s = 0.0
        self.timeout_multiplier = 1.0
        """The factor by which election timeouts are currently multiplied."""

    def record_leader_message(self, term: int, now_s: float) -> None:
        """Record the arrival of a message from the leader of `term`."""
        gap_s = now_s - self._last_message_s
        # Ignore a gap above the maximum timeout, because this replica was then paused or partitioned itself.
        if term == self._term and self._significant_gap_s < gap_s < self._timeout_s_max * self.timeout_multiplier:
            self._longest_gap_s = max(self._longest_gap_s, gap_s)
            self._update_multiplier()
        self._term, self._last_message_s = term, now_s
        if now_s - self._window_start_s > GAP_MEMORY_S:
            self._previous_longest_gap_s, self._longest_gap_s, self._window_start_s = self._longest_gap_s, 0.0, now_s
            self._update_multiplier()

    def _update_multiplier(self) -> None:
        longest_s = max(self._longest_gap_s, self._previous_longest_gap_s)
        self.timeout_multiplier = min(
            max(1.0, GAP_MULTIPLIER * longest_s / self._timeout_s_min), TIMEOUT_MULTIPLIER_MAX
        )


NO_OP: Final = b"\x01"
"""The no-op log record that PySyncObj appends at the start of a term.

Read barriers use it too. The service's `apply` callback never receives it.
"""
UNREACHABLE_LIMIT: Final = 1 << 60
ROLES: Final = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)
"""The Raft roles, indexed by PySyncObj's state numbers."""
FOLLOWER: Final = Role.FOLLOWER
LEADER: Final = ROLES.index(Role.LEADER)


class CoreOwner(Protocol):
    """The callbacks through which `RaftCore` drives the surrounding `RaftLog`."""

    def send_library_message(self, peer: str, message: PySyncObjMessage) -> None:
        """Send a message that PySyncObj produced to a peer."""

    def send_heartbeats(self) -> None:
        """Send each follower the log records that fit its send window, or an empty append message.

        This is called once per heartbeat period.
        """

    @property
    def quorum_index(self) -> int:
        """The highest log index that is durable on a quorum."""

    def apply_committed(self) -> None:
        """Pass the log records that are committed and durable on the local disk to the service."""

    def role_changed(self, role: Role) -> None:
        """Record that this replica's Raft role changed.

        This is called in the middle of the change, so listeners must be notified later.
        """

    def on_elected(self) -> None:
        """Prepare for a new term as leader. This is called before the term's no-op is appended or anything is sent."""


def wrap_journal_factory(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap PySyncObj's journal factory so that `SyncObjConf.journalFile` can be a `PySyncObjLog` instance."""

    def create(wal: Any) -> Any:
        return wal if isinstance(wal, PySyncObjLog) else original(wal)

    return create


library.createJournal = wrap_journal_factory(library.createJournal)


class _ForwardingTransport(Transport):  # type: ignore[misc]
    """A PySyncObj transport that forwards outgoing messages to the `CoreOwner`."""

    def __init__(self, owner: CoreOwner) -> None:
        super().__init__(None, None, [])
        self._owner = owner

    def send(self, node: Any, message: PySyncObjMessage) -> bool:
        self._owner.send_library_message(node.id, message)
        return True

    def connected(self, node: Any) -> None:
        self._onNodeConnected(node)

    def disconnected(self, node: Any) -> None:
        self._onNodeDisconnected(node)


class _PeerNode(Node):  # type: ignore[misc]
    """A PySyncObj node with a stable hash, so that set order is the same in every run and simulations replay."""

    def __init__(self, replica: str) -> None:
        super().__init__(replica)
        # The built-in `hash()` of a string would differ in every process.
        self._stable_hash = crc32c(replica.encode())

    def __hash__(self) -> int:
        return self._stable_hash

    # Identity comparison is enough, because `RaftCore.nodes` holds exactly one object per replica.
    __eq__ = object.__eq__
    __ne__ = object.__ne__


class _NoPoller:
    """Replaces PySyncObj's socket poller, because the engine owns the sockets and drives the ticks."""

    def poll(self, timeout: float) -> None:
        """Return immediately without polling."""


def _stored_as(name: str) -> property:
    """Return a property that keeps one of PySyncObj's private attributes in the plain attribute `name`."""
    return property(attrgetter(name), lambda core, value: setattr(core, name, value))


class RaftCore(SyncObj):  # type: ignore[misc]
    """One replica's Raft state machine, driven by `tick` and `deliver`. It is single-threaded."""

    term: int
    """The current Raft term."""
    commit_index: int
    """The highest log index known to be committed."""
    applied_index: int
    """The highest log index whose record has been passed to the service to be applied."""
    role: Role
    """This replica's current role: leader, follower or candidate."""
    is_leader: bool
    """Whether this replica believes that it is the leader."""

    # The engine reads these values dozens of times per record, and PySyncObj only on ticks. The engine therefore gets
    # plain attributes, and PySyncObj gets the slower properties.
    _SyncObj__raftCurrentTerm = _stored_as("term")
    _SyncObj__raftCommitIndex = _stored_as("commit_index")
    _SyncObj__raftLastApplied = _stored_as("applied_index")

    def __init__(
        self,
        owner: CoreOwner,
        *,
        replica: str,
        others: Collection[str],
        wal: PySyncObjLog,
        settings: RaftSettings,
        rng: random.Random,
        now: Callable[[], float],
    ) -> None:
        """Set up PySyncObj for this replica. `now` must be the clock that `pysyncobj.syncobj.monotonicTime` reads."""
        self._owner = owner
        self._rng = rng
        self._now = now
        self._settings = settings
        self.timeout_multiplier = 1.0
        """The factor by which election timeouts are stretched (see `AdaptiveElectionTimeout`)."""
        self._woke_at_s = -inf
        self.wal = wal
        self.nodes = {peer: _PeerNode(peer) for peer in sorted(others)}
        self._messenger = _ForwardingTransport(owner)
        super().__init__(
            _PeerNode(replica),
            list(self.nodes.values()),
            build_pysyncobj_config(wal, settings, self._state_changed),
            transport=self._messenger,
        )
        self._poller = _NoPoller()

    # Accessors for PySyncObj's private state.

    @property
    def _SyncObj__raftState(self) -> int:  # noqa: N802
        return ROLES.index(self.role)

    @_SyncObj__raftState.setter
    def _SyncObj__raftState(self, state: int) -> None:  # noqa: N802
        self.role, self.is_leader = ROLES[state], state == LEADER

    @property
    def leader(self) -> str | None:
        """The id of the current leader, or None if this replica knows of none."""
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def is_taking_over(self) -> bool:
        """Whether the leader has asked this follower to campaign immediately, as part of a leadership transfer."""
        return bool(self._SyncObj__transferInProgress)

    @property
    def election_deadline_s(self) -> float:
        """The monotonic time at which the election timer expires. It has no meaning on a leader."""
        return self._SyncObj__raftElectionDeadline

    @property
    def campaign_due(self) -> bool:
        """Whether the election timer has expired, so that PySyncObj would campaign on its next tick."""
        return not self.is_leader and self._SyncObj__raftElectionDeadline < self._now()

    def forget_leader(self) -> None:
        """Clear the known leader after the election timer has expired.

        PySyncObj clears it only when it campaigns, and pre-vote stops a partitioned replica from ever campaigning.
        """
        self._SyncObj__raftLeader = None

    def wait_before_campaign(self, seconds: float) -> None:
        """Set the election timer to expire `seconds` from now."""
        self._SyncObj__raftElectionDeadline = self._now() + seconds

    def postpone_campaign(self, seconds: float) -> None:
        """Delay the election timer until at least `seconds` from now."""
        self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, self._now() + seconds)

    def record_pause(self) -> None:
        """Record that this process was paused, so that a leader waits longer for responses before stepping down.

        The leader sent nothing during the pause, and on an overloaded machine its followers may still be waiting for
        it.
        """
        self._woke_at_s = self._now()

    def campaign_within(self, seconds: float) -> None:
        """Make the election timer expire within `seconds`. A timer that would expire sooner is left unchanged."""
        self._SyncObj__raftElectionDeadline = min(self._SyncObj__raftElectionDeadline, self._now() + seconds)

    def campaign_at_next_tick(self) -> None:
        """Expire the election timer, so that PySyncObj campaigns on its next tick."""
        self._SyncObj__raftElectionDeadline = -1.0

    def random_timeout_s(self) -> float:
        """Return a new random election timeout, stretched by `timeout_multiplier`."""
        return self.timeout_multiplier * self._rng.uniform(self._settings.election_s_min, self._settings.election_s_max)

    def set_match_index(self, peer: str, log_index: int) -> None:
        """Set the match index that PySyncObj's commit rule uses for a follower."""
        self._SyncObj__raftMatchIndex[self.nodes[peer]] = log_index

    def record_response(self, peer: str) -> None:
        """Record a voter's response, which counts towards the quorum that keeps this leader from stepping down."""
        self._SyncObj__lastResponseTime[self.nodes[peer]] = self._now()

    def last_response_at_s(self, peer: str) -> float | None:
        """Return the monotonic time of a follower's last response to this leader, or None."""
        responded_at_s = self._SyncObj__lastResponseTime.get(self.nodes[peer])
        return None if responded_at_s is None else float(responded_at_s)

    def register_peer(self, peer: str) -> None:
        """Register a peer, unless it is already registered."""
        self.nodes.setdefault(peer, _PeerNode(peer))

    def set_voters(self, peers: Collection[str]) -> None:
        """Set the peers that vote together with this replica.

        If the set changes during a campaign, the votes received so far are voided and the candidate must campaign again
        in a new term.
        """
        voter_nodes = {self.nodes[peer] for peer in sorted(peers)}
        if self.role is Role.CANDIDATE and voter_nodes != self.otherNodes:
            self._SyncObj__votesCount = -UNREACHABLE_LIMIT
        self._SyncObj__otherNodes = voter_nodes
        for node in self._SyncObj__otherNodes:
            self._SyncObj__raftMatchIndex.setdefault(node, 0)
            self._SyncObj__lastResponseTime.setdefault(node, self._now())

    # Events that drive the state machine.

    def tick(self, *, may_campaign: bool) -> None:
        """Let PySyncObj process its timers.

        Unless `may_campaign` is set, the election timer is hidden during the tick. PySyncObj reads the clock again, so
        the timer could otherwise expire after the `campaign_due` check and start a campaign without a pre-vote.
        """
        due_s, fallback_s = self._SyncObj__raftElectionDeadline, self._settings.leader_fallback_s
        recently_paused = self._now() - self._woke_at_s < fallback_s
        self._SyncObj__conf.leaderFallbackTimeout = fallback_s * (TIMEOUT_MULTIPLIER_MAX if recently_paused else 1.0)
        if not may_campaign:
            self._SyncObj__raftElectionDeadline = inf
        self.doTick(0)
        if self._SyncObj__raftElectionDeadline == inf:
            self._SyncObj__raftElectionDeadline = due_s

    def commit(self, quorum_index: int) -> None:
        """Advance the commit index to `quorum_index` if the record there belongs to the current term (Raft §5.4.2).

        This is PySyncObj's commit rule without the cost of a full tick.
        """
        if quorum_index > self.commit_index and self.wal.term_at(quorum_index) == self.term:
            self.commit_index = self._SyncObj__leaderCommitIndex = quorum_index

    def is_following(self, peer: str, term: int) -> bool:
        """Return whether this replica follows `peer` as the leader of `term` and has not been asked to take over from
        it.
        """
        return bool(
            term == self.term
            and self.role is FOLLOWER
            and self._SyncObj__raftLeader is self.nodes[peer]
            and not self._SyncObj__transferInProgress
        )

    def extend(self, records: list[ReceivedRecord], commit_index: int) -> None:
        """Append records from the current leader that directly continue this log.

        This fast path has the same effect as PySyncObj's append handler, but skips its conflict checks.
        """
        self._SyncObj__raftElectionDeadline = self._now() + self.random_timeout_s()
        for data, log_index, term, checksum in records:
            self.wal.add(data, log_index, term, checksum)
        self._SyncObj__leaderCommitIndex = commit_index
        self.commit_index = max(self.commit_index, min(commit_index, self.wal.last_index))

    def deliver(self, peer: str, message: PySyncObjMessage) -> None:
        """Pass a message that `MessageFilter` has approved to PySyncObj."""
        self._SyncObj__onMessageReceived(self.nodes[peer], message)

    def connected(self, peer: str) -> None:
        """Notify PySyncObj that a peer has connected."""
        self._messenger.connected(self.nodes[peer])

    def disconnected(self, peer: str) -> None:
        """Notify PySyncObj that a peer has disconnected."""
        self._messenger.disconnected(self.nodes[peer])

    def adopt_term(self, term: int) -> None:
        """If `term` is later than the current term, enter it as a follower that has not voted."""
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
            self._SyncObj__raftLeader = None
            self._SyncObj__setState(0)

    def handle_timeout_now(self, peer: str, term: int) -> None:
        """Handle the leader's TimeoutNow message, which asks this follower to start an election immediately."""
        if term == self.term and self.leader == peer:
            self.deliver(peer, {"type": "timeout_now", "term": term})

    def restart_at(self, log_index: int) -> None:
        """Mark all records up to `log_index` as committed and applied, at startup or after installing a snapshot."""
        self.commit_index = log_index
        self.applied_index = log_index

    # Overrides of PySyncObj's private methods.

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self._SyncObj__newAppendEntriesTime = self._now() + self._settings.heartbeat_s
        self._owner.send_heartbeats()

    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802
        return self.wal.last_index

    def _SyncObj__getEntries(self, first: int, *bounds: Any) -> list[Any]:  # noqa: N802
        # Flaw 6 with a single voter: PySyncObj has no match index to check, so it would commit records that are not yet
        # durable.
        if self.is_leader and first > self._owner.quorum_index:
            return []
        return list(super()._SyncObj__getEntries(first, *bounds))

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        self._owner.apply_committed()
        return False

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        # PySyncObj sends appends before this call returns, so the send windows must be reset for the new term first.
        self._owner.on_elected()
        super()._SyncObj__onBecomeLeader()

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        # PySyncObj's constructor also calls this method. Our constructor has set `_rng` by then.
        return self.random_timeout_s()

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Disable PySyncObj's compaction, which can lose data. `RaftLog.truncate_below` trims the log instead.

        See PySyncObj flaws 8 to 11 in `engine.replication.raft`.
        """

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        """Disable PySyncObj's dump files, which it loads unsafely. The `snapshot` module replaces them.

        See PySyncObj flaws 9 and 10 in `engine.replication.raft`.
        """

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Disable PySyncObj's command queue, which may run a command after reporting that it failed.

        `RaftLog.propose` appends or refuses a record immediately instead. See PySyncObj flaw 16 in
        `engine.replication.raft`.
        """

    def _state_changed(self, old: int, new_state: int) -> None:
        self._owner.role_changed(ROLES[new_state])


def build_pysyncobj_config(
    wal: PySyncObjLog, settings: RaftSettings, on_state_change: Callable[[int, int], None]
) -> Any:
    """Return a PySyncObj configuration with automatic ticking, compaction and membership changes disabled."""
    return SyncObjConf(
        autoTick=False,
        journalFile=wal,
        dynamicMembershipChange=False,  # flaw 15: see `set_voters`
        appendEntriesUseBatch=True,
        appendEntriesPeriod=settings.heartbeat_s,
        raftMinTimeout=settings.election_s_min,
        raftMaxTimeout=settings.election_s_max,
        leaderFallbackTimeout=settings.leader_fallback_s,
        appendEntriesBatchSizeBytes=UNREACHABLE_LIMIT,  # flaw 14
        logCompactionMinEntries=UNREACHABLE_LIMIT,
        logCompactionMinTime=UNREACHABLE_LIMIT,
        commandsWaitLeader=False,
        connectionTimeout=max(3.5, settings.election_s_max),
        onStateChanged=on_state_change,
    )
