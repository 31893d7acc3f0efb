"""The leader's side of replication: send windows, appends, heartbeats and the durable quorum index.

PySyncObj would slice its whole log for every follower and resend in-flight records after every acknowledgement. Here
each follower has a bounded window of unacknowledged bytes, which is filled once per turn unless `FastQuorum` defers it.
PySyncObj always counts the leader's own copy, even before it is durable, so the match indexes that it sees are capped
at the durable quorum index (flaw 6).

**The short path** replicates one small record while nothing else is in flight. Such a record has nothing to share a
message or a sync with, so each step runs as soon as its event arrives, and not in a turn:

1. The leader sends the record to its fastest followers, and then writes and syncs its own copy (`propose_single`).
2. Each of those followers writes and syncs the record, and then acknowledges it (`MessageDispatcher._append_single`).
3. The acknowledgement that completes the quorum commits the record (`commit_single`).

Each step returns False, having changed nothing, unless all of its conditions hold. The general path then does that
step, so a record that was proposed on one path can be appended or committed on the other. The steps repeat no safety
rule: `RaftLog.propose` checks leadership and capacity, `MessageDispatcher` checks that an append continues the log,
`AckTracker` acknowledges only durable records, and `RaftCore.commit` applies the commit rule.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from crc32c import crc32c

from engine import short_path
from engine.core.bounds import LOG_RECORD_BYTES_TARGET
from engine.replication.raft.core import RaftCore
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.voters import VoterRegistry
from engine.replication.transport.connection import JOIN_BYTES_MAX
from engine.replication.transport.frames import APPEND_BYTES_MAX, APPEND_RECORDS_MAX, Buffer
from engine.replication.transport.messages import Ack, Append, Promote
from engine.replication.transport.transport import Transport

# Under light load, the small records of one turn go first to only the fastest followers that a quorum needs. The others
# receive them with the next heartbeat. This saves the leader a message and an acknowledgement per turn, and the other
# followers write many records for almost the cost of one. Large records, and records that follow uncommitted ones, go
# to all followers at once.

SMALL_RECORD_BYTES_MAX: Final = LOG_RECORD_BYTES_TARGET
"""Most bytes of records in one turn that may be sent to the fastest followers before the others.

More bytes indicate bulk load, which goes to all followers at once to keep them from lagging.
"""
DEFERRED_RECORDS_PER_TURN_MAX: Final = 8
DEFERRED_BYTES_MAX: Final = 512 << 10
"""Maximum bytes of log records to hold back from the slower followers before sending them everything."""
DEFERRAL_S_MAX: Final = 0.01
"""Longest wait for the fastest followers to commit a log record before it is also sent to the slower ones."""
DEFERRAL_S_MIN: Final = 0.002
"""Shortest wait for the fastest followers to commit a log record before it is also sent to the slower ones."""
DEFERRAL_MULTIPLIER: Final = 3
"""A log record is held back from the slower followers for this multiple of the fastest one's average response time.

One stalled disk therefore barely delays a commit.
"""
RESPONSE_AVERAGE_RECORDS: Final = 16
"""Approximate number of log records over which the fastest follower's response time is averaged."""


class FastQuorum:
    """Selects the fastest followers that complete a quorum, and briefly defers sending to the others."""

    def __init__(
        self,
        peers: Collection[str],
        *,
        commit_index: Callable[[], int],
        call_later: Callable[[float, Callable[[int], None], int], asyncio.TimerHandle],
        turn_soon: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        """Start with no log record held back from the slower followers.

        `call_later(seconds, callback, log_index)` sets a timer. `turn_soon` requests a pass of the Raft event loop,
        which sends the held-back records.
        """
        self.fastest: tuple[str, ...] = ()
        """The fastest followers, just enough to form a quorum with the leader."""
        self.set_voters(peers)
        self._commit_index, self._call_later, self._turn_soon, self._now = commit_index, call_later, turn_soon, now
        self._ranked_index = 0
        self._deferred_index = self._deferred_bytes = 0
        self._sent_at_s = 0.0
        self._deferral_timer: asyncio.TimerHandle | None = None
        self._average_response_s = DEFERRAL_S_MAX
        """Moving average of the fastest follower's response time, in seconds."""

    def set_voters(self, peers: Collection[str]) -> None:
        """Set the peers that vote together with this replica, and reset their ranking by response speed."""
        self._order = tuple(sorted(peers))
        self._needed = (len(self._order) + 1) // 2
        self.fastest = self._order[: self._needed]

    def begin_term(self) -> None:
        """Stop holding back log records from the slower followers, because a new Raft term has begun."""
        self._deferred_index = self._ranked_index = 0

    def record_ack(self, peer: str, log_index: int) -> None:
        """Record a voter's acknowledgement. The first voter to acknowledge a record is ranked fastest."""
        if log_index > self._ranked_index:
            self._ranked_index = log_index
            if log_index == self._deferred_index:
                response_s = min(self._now() - self._sent_at_s, DEFERRAL_S_MAX)
                self._average_response_s += (response_s - self._average_response_s) / RESPONSE_AVERAGE_RECORDS
            if peer in self.fastest:
                return
            self._order = (peer, *(voter for voter in self._order if voter != peer))
            self.fastest = self._order[: self._needed]

    def defer(self, last_index: int, size: int) -> None:
        """Briefly hold back the uncommitted records up to `last_index` (`size` bytes) from the slower followers.

        The records are not held back if too many bytes already are.
        """
        if last_index <= self._deferred_index:
            return
        self._deferred_bytes += size
        if self._deferred_bytes > DEFERRED_BYTES_MAX:
            self._deferred_bytes = 0
            self._turn_soon()
            return
        self._deferred_index, self._sent_at_s = last_index, self._now()
        wait_s = min(max(DEFERRAL_MULTIPLIER * self._average_response_s, DEFERRAL_S_MIN), DEFERRAL_S_MAX)
        self.cancel_timer()
        self._deferral_timer = self._call_later(wait_s, self._end_deferral, last_index)

    def cancel_timer(self) -> None:
        """Stop waiting for the held-back record to commit, because it has. This avoids a needless wake-up."""
        if self._deferral_timer is not None:
            self._deferral_timer.cancel()
            self._deferral_timer = None

    def is_deferred(self, peer: str, last_index: int) -> bool:
        """Return whether the log records up to `last_index` are being held back from this follower as a slower one."""
        return last_index <= self._deferred_index and peer not in self.fastest

    def _end_deferral(self, log_index: int) -> None:
        if log_index > self._commit_index():
            self._deferred_index = 0
            self._turn_soon()


class AppendBatch(NamedTuple):
    """The consecutive records of one append, as parallel lists in the form that `Append` needs."""

    first: int
    terms: list[int]
    lengths: list[int]
    checksums: list[int]
    payload: list[Buffer]


EMPTY_BATCH: Final = AppendBatch(0, [], [], [], [])
_NO_INDEX: Final = -1


class FollowerState:
    """The leader's replication state for one follower in the current term."""

    def __init__(self, next_index: int) -> None:
        """Start with nothing acknowledged. `next_index` is the next record to send."""
        self.next_index = next_index
        self.match_index = 0
        self.sent_commit_index = 0
        """The commit index most recently sent to the follower."""
        self.learner = False
        self.has_responded = False
        """Whether the follower has responded as a voting replica since PySyncObj last checked its timers."""
        self.window: deque[tuple[int, int]] = deque()
        """The unacknowledged appends, each as (last log index, size in bytes)."""
        self.window_bytes = 0

    def clear_window(self) -> None:
        """Forget the append messages that were sent to this follower and are not yet acknowledged."""
        self.window.clear()
        self.window_bytes = 0

    def record_sent(self, last_index: int, size: int) -> None:
        """Add an append of `size` bytes, which ends at `last_index`, to the send window."""
        self.next_index = last_index + 1
        self.window.append((last_index, size))
        self.window_bytes += size

    def record_ack(self, log_index: int) -> None:
        """Note that the follower has synced all records up to `log_index`, and remove them from its send window."""
        self.match_index = max(self.match_index, log_index)
        while self.window and self.window[0][0] <= log_index:
            self.window_bytes -= self.window.popleft()[1]


class AppendSender:
    """Sends records and heartbeats to the followers and computes the quorum index. Active only on the leader."""

    def __init__(
        self,
        core: RaftCore,
        wal: PySyncObjLog,
        transport: Transport,
        settings: RaftSettings,
        *,
        behind: Callable[[str], None],
        newest_hash: Callable[[], tuple[int, bytes]],
        precedence: FastQuorum,
        electorate: VoterRegistry,
    ) -> None:
        """Prepare to replicate log records to the followers.

        `behind(peer)` is called when a follower needs records that the log has already discarded.
        """
        self._core = core
        self._wal = wal
        self._transport = transport
        self._settings = settings
        self._request_snapshot = behind
        self._newest_hash = newest_hash
        self._fast_quorum = precedence
        self._electorate = electorate
        self._voters: tuple[str, ...] = ()
        """The voters other than this replica."""
        self._cached_batch = EMPTY_BATCH
        self._announced_commit_index = 0
        self._single_index = _NO_INDEX
        """The index of the last record that `propose_single` sent."""
        self.quorum_index = 0
        """The highest log index that is durable on a majority of the voters."""
        self.followers: dict[str, FollowerState] = {}
        self.set_voters(electorate.other_voters)

    def set_voters(self, voters: Collection[str]) -> None:
        """Set the peers that vote together with this replica, and recompute the quorum index."""
        for peer in self._core.nodes:
            if peer not in self.followers:
                self.followers[peer] = FollowerState(self._wal.last_index + 1)
        self._voters = tuple(voters)
        self.is_only_voter = not self._voters
        self._fast_quorum.set_voters(self._voters)
        self.update_quorum_index()

    def begin_term(self) -> None:
        """Reset the state of all followers after this replica has been elected."""
        self._cached_batch, self.quorum_index = EMPTY_BATCH, 0
        self._fast_quorum.begin_term()
        for peer in self.followers:
            self.followers[peer] = FollowerState(self._wal.last_index + 1)

    def connection_changed(self, peer: str) -> None:
        """Reset a follower's send window and match index after it connects or disconnects.

        Its earlier acknowledgements no longer count, because it may return with a different disk in the same term.
        """
        self.followers[peer] = FollowerState(self.followers[peer].next_index)
        self.update_quorum_index()

    def send_records(self) -> None:
        """Fill every follower's send window. A few small records go to the fastest followers first."""
        last_index = self._wal.last_index
        if deferrable_bytes := self._measure_deferrable_bytes(last_index):
            self._fast_quorum.defer(last_index, deferrable_bytes)
        for peer in list(self._transport.peers()):
            if self.followers[peer].next_index <= last_index and not self._fast_quorum.is_deferred(peer, last_index):
                while self._send_next(peer, last_index):
                    pass
        self._announce_commit()

    def propose_single(self, record: bytes) -> bool:
        """Send, append and sync the next record, if all earlier records are committed and on the fastest followers.

        The record is sent first, so that the followers sync at the same time as the leader.
        """
        log, last_index, size = self._wal.segmented_log, self._wal.last_index, len(record)
        is_idle = last_index == self._core.commit_index and self._fastest_are_at(last_index)
        if not (is_idle and log.can_append_now(size) and short_path.is_taken()):
            return False
        term, checksum = self._core.term, crc32c(record)
        if self._core.nodes:
            append = Append(term, last_index, last_index, self._wal.term_at(last_index), [term], [size], [checksum])
            for peer in self._fast_quorum.fastest:
                self._transport.send_now(peer, append, (record,))
                follower = self.followers[peer]
                follower.sent_commit_index = last_index
                follower.record_sent(last_index + 1, size)
        self._single_index = log.append_now(term, record, checksum)
        if self._core.nodes:
            self._fast_quorum.defer(self._single_index, size)
        return True

    def commit_single(self) -> bool:
        """On the leader, commit the record of `propose_single`, if a quorum has it and no record follows it."""
        if not (self._core.is_leader and self.quorum_index == self._single_index == self._wal.last_index):
            return False
        self._single_index = _NO_INDEX
        if not short_path.is_taken():
            return False
        self._core.commit(self.quorum_index)
        self._fast_quorum.cancel_timer()
        return True

    def send_heartbeats(self) -> None:
        """Send each follower the next log records that fit its send window, or an empty append as a heartbeat."""
        state_hash, last_index = self._newest_hash(), self._wal.last_index
        for peer in list(self._transport.peers()):
            if not self._send_next(peer, last_index, state_hash):
                self._send_append(peer, 0, state_hash)
            while self._send_next(peer, last_index):  # deferred records may fill more than one append
                pass

    @property
    def quick_voters(self) -> tuple[str, ...]:
        """The fastest followers, just enough to form a quorum with the leader."""
        return self._fast_quorum.fastest

    def is_confirmed_voter(self, peer: str) -> bool:
        """Return whether a peer has acknowledged as a voter in this term and on its current connection."""
        follower = self.followers[peer]
        return follower.match_index > 0 and not follower.learner

    def handle_ack(self, peer: str, ack: Ack) -> None:
        """Update a follower's state from an acknowledgement of the current term."""
        follower = self.followers[peer]
        follower.learner = ack.learner
        follower.has_responded |= not ack.learner
        if ack.reset:
            follower.clear_window()
            follower.next_index = min(ack.next_index, self._wal.last_index + 1)
        elif ack.success:
            follower.record_ack(ack.next_index - 1)
            if not ack.learner and peer in self._voters:
                self._fast_quorum.record_ack(peer, ack.next_index - 1)
            follower.next_index = max(follower.next_index, ack.next_index)
            if follower.learner:
                self._promote(peer, follower)
            self.update_quorum_index()

    def resume_after_snapshot(self, peer: str, log_index: int) -> None:
        """Resume replication after `log_index` for a follower that has installed a snapshot."""
        self.followers[peer].clear_window()
        self.followers[peer].next_index = min(log_index, self._wal.last_index) + 1

    def update_quorum_index(self) -> None:
        """Recompute `quorum_index` from the durable index of each voter."""
        durable_indexes = [self._wal.durable_index]
        for peer in self._voters:
            follower = self.followers[peer]
            durable_indexes.append(0 if follower.learner else follower.match_index)
        durable_indexes.sort()
        self.quorum_index = durable_indexes[(len(durable_indexes) - 1) // 2]

    def before_tick(self) -> None:
        """Report the followers' recent responses and match indexes to PySyncObj.

        Each match index is capped at the highest log index that is durable on a quorum.
        """
        for peer, follower in self.followers.items():
            match_index = 0 if follower.learner else follower.match_index
            self._core.set_match_index(peer, min(match_index, self.quorum_index))
            if follower.has_responded:
                follower.has_responded = False
                self._core.record_response(peer)

    def ack_changes_nothing(self, peer: str, ack: Ack) -> bool:
        """Return whether a processed acknowledgement leaves nothing to commit and nothing to send."""
        is_plain = ack.success and not ack.reset and not ack.learner
        is_sent = self.followers[peer].next_index > self._wal.last_index
        return is_plain and is_sent and self.quorum_index <= self._core.commit_index

    def most_advanced(self, peers: Collection[str]) -> str | None:
        """Return the voter among `peers` with the highest match index, or None if there is no voter."""
        voters = [peer for peer in peers if peer in self._voters and not self.followers[peer].learner]
        return max(voters, key=lambda peer: self.followers[peer].match_index, default=None)

    def has_whole_log(self, peer: str) -> bool:
        """Return whether a follower has acknowledged the whole log."""
        return not self.count_missing_records(peer)

    def count_missing_records(self, peer: str) -> int:
        """Return how many records a follower has not acknowledged yet."""
        return self._wal.last_index - self.followers[peer].match_index

    # Private methods.

    def _announce_commit(self) -> None:
        """Send the new commit index immediately if a large record has just committed, so that followers can apply it.

        For small records the next append or heartbeat carries the index, because an extra message would cost as much as
        the record itself.
        """
        commit_index = self._core.commit_index
        if self._announced_commit_index == commit_index:
            return
        self._announced_commit_index = commit_index
        if commit_index <= self._wal.base_index or self._wal.length_at(commit_index) <= SMALL_RECORD_BYTES_MAX:
            return  # a discarded record was announced long ago, and a small one can wait
        for peer in list(self._transport.peers()):
            follower = self.followers[peer]
            if follower.sent_commit_index < commit_index < follower.next_index:
                self._send_append(peer, 0, (0, b""))

    def _measure_deferrable_bytes(self, last_index: int) -> int:
        """Return the size of the uncommitted records if they may go to the fastest followers first, and otherwise 0."""
        commit_index = self._core.commit_index
        if not (0 < last_index - commit_index <= DEFERRED_RECORDS_PER_TURN_MAX and self._fastest_are_at(commit_index)):
            return 0
        size = sum(map(self._wal.length_at, range(commit_index + 1, last_index + 1)))
        return size if size <= SMALL_RECORD_BYTES_MAX else 0

    def _fastest_are_at(self, log_index: int) -> bool:
        """Return whether the fastest followers have acknowledged exactly the records up to `log_index`, as voters."""
        for peer in self._fast_quorum.fastest:
            follower = self.followers[peer]
            if follower.match_index != log_index or follower.learner or follower.window:
                return False
        return True

    def _promote(self, peer: str, follower: FollowerState) -> None:
        """Make a non-voting follower a voter if it has every committed log record.

        The latest committed record must belong to the current term.
        """
        commit_index = self._core.commit_index
        if follower.match_index >= commit_index and self._wal.term_at(commit_index) == self._core.term:
            self._electorate.send_voters(peer)
            self._transport.send(peer, Promote(self._core.term, commit_index))

    def _send_next(self, peer: str, last_index: int, state_hash: tuple[int, bytes] = (0, b"")) -> bool:
        """Send one append message if the follower is missing records and its send window has room.

        Returns whether a message was sent.
        """
        wal, follower = self._wal, self.followers[peer]
        first_index = follower.next_index
        if first_index > last_index:
            return False
        free_window_bytes = self._settings.window_bytes_max - follower.window_bytes
        if free_window_bytes <= 0:
            return False
        if first_index <= wal.base_index:
            self._request_snapshot(peer)
            return False
        if not self._transport.writable(peer):
            return False
        count, size = wal.measure_batch(first_index, APPEND_RECORDS_MAX, min(APPEND_BYTES_MAX, free_window_bytes))
        self._send_append(peer, count, state_hash)
        follower.record_sent(first_index + count - 1, size)
        return True

    def _send_append(self, peer: str, count: int, state_hash: tuple[int, bytes]) -> None:
        """Send an append of `count` records, or a heartbeat if `count` is 0.

        A follower that needs a snapshot does not have the preceding record, so it will reject the heartbeat.
        """
        wal, core = self._wal, self._core
        previous_index = max(self.followers[peer].next_index - 1, wal.base_index)
        batch = self._load_batch(previous_index + 1, count)
        self.followers[peer].sent_commit_index = core.commit_index
        record_fields = (batch.terms, batch.lengths, batch.checksums)
        message = Append(
            core.term, core.commit_index, previous_index, wal.term_at(previous_index), *record_fields, *state_hash
        )
        self._transport.send(peer, message, batch.payload)

    def _load_batch(self, first: int, count: int) -> AppendBatch:
        """Return `count` log records starting at index `first`, cached for other followers that need the same ones."""
        if (first, count) != (self._cached_batch.first, len(self._cached_batch.terms)):
            entries = self._wal.segmented_log.read_records(first, count)
            payload: list[Buffer] = [record for record, _ in entries]
            terms, lengths = list(map(self._wal.term_at, range(first, first + count))), list(map(len, payload))
            if count > 1 and sum(lengths) < count * JOIN_BYTES_MAX:
                payload = [b"".join(payload)]
            self._cached_batch = AppendBatch(first, terms, lengths, [checksum for _, checksum in entries], payload)
        return self._cached_batch
