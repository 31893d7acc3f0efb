"""PySyncObj 0.3.17 as the core of our Raft: its terms, votes and commit rule, and nothing else of it.

Every `_SyncObj__` name the engine relies on is in this module. The library keeps: when to campaign, counting votes, the
up-to-date check, the commit rule at its ticks (`commit` is the same rule between them), appends that do not just
continue the log (`extend` takes those), stepping down without a quorum. Replaced here: its queue of commands, its
sending, its apply loop, its compaction and snapshots, its random numbers and its clock. The package's docstring lists
the flaws that comments here name by number.
"""

import random
from collections.abc import Callable, Collection
from math import inf
from typing import Any, Final, Protocol

import pysyncobj.syncobj as library
from crc32c import crc32c
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from engine.replication.interface import Role
from engine.replication.raft.message_filter import LibraryMessage
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.transport.frames import Record

# How late a leader's messages come while it lives: where machines have too much to do, silence is no sign of death.
#
# Followers that campaign there depose one healthy leader after the other, and each change makes more to do. So they
# wait for some time longer than the longest silence of late that turned out to be none.

TIMES: Final = 2
"""How much longer than that silence the shortest timeout becomes,"""
PATIENCE_MAX: Final = 5.0
"""but no more than so many times what it is on machines with time to spare."""
REMEMBERED_S: Final = 15.0
"""For how long at least; at most twice that."""


class Punctuality:
    """Of the leaders that one replica followed."""

    def __init__(self, timeout_s_min: float, timeout_s_max: float) -> None:
        """Between these a follower waits before it campaigns, where leaders are punctual."""
        self._timeout_s_min, self._timeout_s_max = timeout_s_min, timeout_s_max
        self._notable_s = timeout_s_min / TIMES
        self._term, self._heard_s = -1, 0.0
        self._longest_s = self._longest_before_s = self._since_s = 0.0
        self.patience = 1.0
        """By what to multiply the timeouts."""

    def heard(self, term: int, now_s: float) -> None:
        """The leader of a term said something."""
        silence_s = now_s - self._heard_s
        # After a longer one this replica stood still itself, or was cut off.
        if term == self._term and self._notable_s < silence_s < self._timeout_s_max * self.patience:
            self._longest_s = max(self._longest_s, silence_s)
            self._judge()
        self._term, self._heard_s = term, now_s
        if now_s - self._since_s > REMEMBERED_S:
            self._longest_before_s, self._longest_s, self._since_s = self._longest_s, 0.0, now_s
            self._judge()

    def _judge(self) -> None:
        longest_s = max(self._longest_s, self._longest_before_s)
        self.patience = min(max(1.0, TIMES * longest_s / self._timeout_s_min), PATIENCE_MAX)


NO_OP: Final = b"\x01"
"""The library's own record at the start of a term; our barriers use the same. Never handed to `apply`."""
NEVER: Final = 1 << 60
ROLES: Final = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)
"""By the library's numbers."""
FOLLOWER: Final = ROLES.index(Role.FOLLOWER)
LEADER: Final = ROLES.index(Role.LEADER)


class CoreOwner(Protocol):
    """What the core asks of the log around it."""

    def send_library_message(self, peer: str, message: LibraryMessage) -> None:
        """The library wants to tell a peer something."""

    def send_heartbeats(self) -> None:
        """The library's period is over: send what fits the window, or an empty append."""

    @property
    def quorum_index(self) -> int:
        """Up to here a quorum holds everything on its disks."""

    def apply_committed(self) -> None:
        """Hand over what is committed and durable here."""

    def role_changed(self, role: Role) -> None:
        """Called within the change: take note, act later."""

    def leader_began(self) -> None:
        """This replica won an election; its no-op is not appended yet and nothing has been sent."""


def use_journals_as_given(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Let `SyncObjConf.journalFile` be the journal itself: the library makes its journal by a module global."""

    def create(wal: Any) -> Any:
        return wal if isinstance(wal, LibraryLog) else original(wal)

    return create


library.createJournal = use_journals_as_given(library.createJournal)


class _Messenger(Transport):  # type: ignore[misc]
    """The library's view of the network: it sends through us."""

    def __init__(self, owner: CoreOwner) -> None:
        super().__init__(None, None, [])
        self._owner = owner

    def send(self, node: Any, message: LibraryMessage) -> bool:
        self._owner.send_library_message(node.id, message)
        return True

    def connected(self, node: Any) -> None:
        self._onNodeConnected(node)

    def disconnected(self, node: Any) -> None:
        self._onNodeDisconnected(node)


class _PeerNode(Node):  # type: ignore[misc]
    """A node whose place in the library's sets is the same in every run, so that a simulation replays."""

    def __init__(self, replica: str) -> None:
        super().__init__(replica)
        # Not `hash()` of the name: Python salts it anew in every process.
        self._place = crc32c(replica.encode())

    def __hash__(self) -> int:
        return self._place

    # There is one for each replica (`RaftCore.nodes`), so that the same node is the same object.
    __eq__ = object.__eq__
    __ne__ = object.__ne__


class _NoPoller:
    """We tick; there are no descriptors of the library to wait for."""

    def poll(self, timeout: float) -> None:
        """Return at once."""


class RaftCore(SyncObj):  # type: ignore[misc]
    """One replica's Raft state. Driven by `tick` and `deliver`; single-threaded."""

    def __init__(
        self,
        owner: CoreOwner,
        *,
        replica: str,
        others: Collection[str],
        wal: LibraryLog,
        settings: RaftSettings,
        rng: random.Random,
        now: Callable[[], float],
    ) -> None:
        """`now` must be the clock that `pysyncobj.syncobj.monotonicTime` reads."""
        self._owner = owner
        self._rng = rng
        self._now = now
        self._settings = settings
        self.patience = 1.0
        """How much longer than that election timeouts are (`punctuality`)."""
        self._woke_at_s = -inf
        self.wal = wal
        self.nodes = {other: _PeerNode(other) for other in sorted(others)}
        self._messenger = _Messenger(owner)
        super().__init__(
            _PeerNode(replica),
            list(self.nodes.values()),
            configuration(wal, settings, self._state_changed),
            transport=self._messenger,
        )
        self._poller = _NoPoller()

    # State, read and written under names of our own.

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def commit_index(self) -> int:
        """The last index known to be committed."""
        return int(self._SyncObj__raftCommitIndex)

    @commit_index.setter
    def commit_index(self, log_index: int) -> None:
        self._SyncObj__raftCommitIndex = log_index

    @property
    def applied_index(self) -> int:
        """The last index handed over."""
        return int(self._SyncObj__raftLastApplied)

    @applied_index.setter
    def applied_index(self, log_index: int) -> None:
        self._SyncObj__raftLastApplied = log_index

    @property
    def role(self) -> Role:
        """Leader, follower or candidate."""
        return ROLES[self._SyncObj__raftState]

    @property
    def leader(self) -> str | None:
        """The replica id of the leader, as far as known here."""
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def is_leader(self) -> bool:
        """Whether this replica believes that it leads."""
        return bool(self._SyncObj__raftState == LEADER)

    @property
    def handing_over(self) -> bool:
        """Whether the leader told this follower to campaign at once."""
        return bool(self._SyncObj__transferInProgress)

    @property
    def campaign_due(self) -> bool:
        """Whether the library would campaign at its next tick."""
        return self._SyncObj__raftState != LEADER and self._SyncObj__raftElectionDeadline < self._now()

    def forget_leader(self) -> None:
        """It was silent for too long, or is gone: until somebody leads, nobody is known to. The library remembers it
        until it campaigns, which a replica never does that a majority cannot hear."""
        self._SyncObj__raftLeader = None

    def wait_before_campaign(self, seconds: float) -> None:
        """Set the next time at which a campaign is due."""
        self._SyncObj__raftElectionDeadline = self._now() + seconds

    def postpone_campaign(self, seconds: float) -> None:
        """Put that time off to at least `seconds` from now."""
        self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, self._now() + seconds)

    def stood_still(self) -> None:
        """This process did: a leader has asked nobody meanwhile, and is to hear the answers before it steps down. Where
        machines have too much to do, its followers may have waited for it."""
        self._woke_at_s = self._now()

    def campaign_within(self, seconds: float) -> None:
        """Bring that time forward, never back."""
        self._SyncObj__raftElectionDeadline = min(self._SyncObj__raftElectionDeadline, self._now() + seconds)

    def campaign_at_next_tick(self) -> None:
        """Let the library campaign now."""
        self._SyncObj__raftElectionDeadline = -1.0

    def random_timeout_s(self) -> float:
        """An election timeout, drawn anew."""
        return self.patience * self._rng.uniform(self._settings.election_s_min, self._settings.election_s_max)

    def show_match(self, peer: str, log_index: int) -> None:
        """What the library's commit rule may count for a follower."""
        self._SyncObj__raftMatchIndex[self.nodes[peer]] = log_index

    def heard_from(self, peer: str) -> None:
        """A voter answered: it counts towards the quorum that keeps this leader in office."""
        self._SyncObj__lastResponseTime[self.nodes[peer]] = self._now()

    def heard_at_s(self, peer: str) -> float | None:
        """When a follower last answered this leader."""
        at = self._SyncObj__lastResponseTime.get(self.nodes[peer])
        return None if at is None else float(at)

    def know(self, peer: str) -> None:
        """There is such a peer."""
        self.nodes.setdefault(peer, _PeerNode(peer))

    def count_on(self, peers: Collection[str]) -> None:
        """These peers, and this replica, decide from now on. Votes that a candidate had from others elect nobody: it
        asks anew, in another term."""
        others = {self.nodes[peer] for peer in sorted(peers)}
        if self.role is Role.CANDIDATE and others != self.otherNodes:
            self._SyncObj__votesCount = -NEVER
        self._SyncObj__otherNodes = others
        for node in self._SyncObj__otherNodes:
            self._SyncObj__raftMatchIndex.setdefault(node, 0)
            self._SyncObj__lastResponseTime.setdefault(node, self._now())

    # What happens to it.

    def tick(self, *, may_campaign: bool) -> None:
        """Let the library look at its timers. It reads the clock anew: where it may not campaign it is shown none that
        could have run out since `campaign_due` was asked, however long others had the processor."""
        due_s, fallback_s = self._SyncObj__raftElectionDeadline, self._settings.leader_fallback_s
        woke_lately = self._now() - self._woke_at_s < fallback_s
        self._SyncObj__conf.leaderFallbackTimeout = fallback_s * (PATIENCE_MAX if woke_lately else 1.0)
        if not may_campaign:
            self._SyncObj__raftElectionDeadline = inf
        self.doTick(0)
        if self._SyncObj__raftElectionDeadline == inf:
            self._SyncObj__raftElectionDeadline = due_s

    def commit(self, quorum_index: int) -> None:
        """Commit what a quorum holds, if the newest of it is of this leader's term (Raft §5.4.2): what the library does
        at its ticks, without a look at all of its timers."""
        if quorum_index > self.commit_index and self.wal.term_at(quorum_index) == self.term:
            self._SyncObj__raftCommitIndex = self._SyncObj__leaderCommitIndex = quorum_index

    def follows(self, peer: str, term: int) -> bool:
        """Whether this replica follows `peer` in this term already, and was not asked to take over."""
        return bool(
            term == self._SyncObj__raftCurrentTerm
            and self._SyncObj__raftState == FOLLOWER
            and self._SyncObj__raftLeader is self.nodes[peer]
            and not self._SyncObj__transferInProgress
        )

    def extend(self, records: list[Record], commit_index: int) -> None:
        """Take records that continue this log from the leader that it `follows`: what the library does with them,
        without a look at all else that they might be."""
        self.wait_before_campaign(self.random_timeout_s())
        for data, log_index, term, checksum in records:
            self.wal.add(data, log_index, term, checksum)
        self._SyncObj__leaderCommitIndex = commit_index
        self.commit_index = max(self.commit_index, min(commit_index, self.wal.last_index))

    def deliver(self, peer: str, message: LibraryMessage) -> None:
        """Give the library a message that the guard let through."""
        self._SyncObj__onMessageReceived(self.nodes[peer], message)

    def connected(self, peer: str) -> None:
        """A connection is there."""
        self._messenger.connected(self.nodes[peer])

    def disconnected(self, peer: str) -> None:
        """It ended."""
        self._messenger.disconnected(self.nodes[peer])

    def adopt_term(self, term: int) -> None:
        """A later term exists: follow, with no vote cast in it."""
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
            self._SyncObj__raftLeader = None
            self._SyncObj__setState(0)

    def hand_over_received(self, peer: str, term: int) -> None:
        """The leader asks this follower to campaign at once."""
        if term == self.term and self.leader == peer:
            self.deliver(peer, {"type": "timeout_now", "term": term})

    def restarted_at(self, log_index: int) -> None:
        """The log begins anew behind a snapshot at this index: all up to it is applied."""
        self.commit_index = log_index
        self.applied_index = log_index

    # Seams: what the library would do, done otherwise.

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self._SyncObj__newAppendEntriesTime = self._now() + self._settings.heartbeat_s
        self._owner.send_heartbeats()

    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802
        return self.wal.last_index

    def _SyncObj__getEntries(self, first: int, *bounds: Any) -> list[Any]:  # noqa: N802
        # Flaw 6, where this replica decides alone: the library has no match to look at, and would commit all it holds.
        if self.is_leader and first > self._owner.quorum_index:
            return []
        return list(super()._SyncObj__getEntries(first, *bounds))

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        self._owner.apply_committed()
        return False

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        # The library sends before it returns; what it sends must see this term's fresh windows.
        self._owner.leader_began()
        super()._SyncObj__onBecomeLeader()

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        # Called by the library's constructor too, after ours has set the random numbers.
        return self.random_timeout_s()

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Flaws 8 to 11: the store says what may go (`RaftLog.truncate_below`), never a count of records."""

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        """Flaws 9 and 10: there is no dump; snapshots come by `snapshot`."""

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Flaw 16: proposals are appended at once by `RaftLog.propose`, or refused."""

    def _state_changed(self, old: int, new: int) -> None:
        self._owner.role_changed(ROLES[new])


def configuration(wal: LibraryLog, settings: RaftSettings, changed: Callable[[int, int], None]) -> Any:
    """The library's options: everything that it would do by itself is off."""
    return SyncObjConf(
        autoTick=False,
        journalFile=wal,
        dynamicMembershipChange=False,  # flaw 15: see `count_on`
        appendEntriesUseBatch=True,
        appendEntriesPeriod=settings.heartbeat_s,
        raftMinTimeout=settings.election_s_min,
        raftMaxTimeout=settings.election_s_max,
        leaderFallbackTimeout=settings.leader_fallback_s,
        appendEntriesBatchSizeBytes=NEVER,  # flaw 14
        logCompactionMinEntries=NEVER,
        logCompactionMinTime=NEVER,
        commandsWaitLeader=False,
        connectionTimeout=max(3.5, settings.election_s_max),
        onStateChanged=changed,
    )
