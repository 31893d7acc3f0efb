"""The leader's side of replication: bounded windows, appends, heartbeats, and what counts towards a quorum.

The library would slice its whole log for every node and send again what is still on its way with every ack. Here each
follower has a window of bytes sent and not acknowledged; it is filled once a turn, but for what `precedence` puts off.
The library always counts the leader's own copy, so it is shown matches no further than a *durable* quorum goes (flaw
6).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from engine.core.bounds import LOG_RECORD_BYTES_TARGET
from engine.replication.raft.core import RaftCore
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.voters import Electorate
from engine.replication.transport.connection import JOIN_BYTES_MAX
from engine.replication.transport.frames import APPEND_BYTES_MAX, APPEND_RECORDS_MAX, Buffer
from engine.replication.transport.messages import Ack, Append, Promote
from engine.replication.transport.transport import Transport

# Who gets a single record first: as many followers as a quorum needs, the quicker ones; the others with the next
# heartbeat.
#
# On a machine that replicas share, a follower for whom nobody waits takes the processor from those for whom somebody
# does, and writing several records at once takes it hardly more than one. Records that come close behind each other,
# and bulk, go to all at once.

LONE_BYTES_MAX: Final = LOG_RECORD_BYTES_TARGET
"""A larger record is bulk, and goes to all at once: more of it mostly follows, and followers have much to apply."""
PUT_OFF_BYTES_MAX: Final = 512 << 10
"""Once single records of more than this have gone to some first, the next one goes to all, with what they lack: a
heartbeat brings one message, and who gets no more than that must not fall behind."""
FIRST_S_MAX: Final = 0.01
"""If the record is not committed by then, the others get it too,"""
FIRST_S_MIN: Final = 0.002
"""or after less, but no less than this, where"""
USUAL_MULTIPLE: Final = 3
"""so many times what such records take was less: one follower's disk that stalls holds up nobody."""
USUAL_RECORDS: Final = 16
"""What they take is averaged over about so many."""


class Precedence:
    """One per replica; in use while it leads."""

    def __init__(
        self,
        peers: Collection[str],
        *,
        commit_index: Callable[[], int],
        call_later: Callable[[float, Callable[[int], None], int], asyncio.TimerHandle],
        turn_soon: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        """`call_later(seconds, callback, log_index)` is the loop's; `turn_soon` asks for a turn, in which what is put
        off no longer is sent."""
        self.first: tuple[str, ...] = ()
        """The quicker followers, as many as commit a record together with this replica."""
        self.elect(peers)
        self._commit_index, self._call_later, self._turn_soon, self._now = commit_index, call_later, turn_soon, now
        self._first_known_index = 0
        self._until_index = self._put_off_bytes = 0
        self._sent_at_s = 0.0
        self._looks: asyncio.TimerHandle | None = None
        self._usual_s = FIRST_S_MAX
        """How long a quicker follower takes to answer."""

    def elect(self, peers: Collection[str]) -> None:
        """These, and this replica, make up quorums from now on."""
        self._order = tuple(sorted(peers))
        self._needed = (len(self._order) + 1) // 2
        self.first = self._order[: self._needed]

    def begin_term(self) -> None:
        """What another term left makes nobody wait longer than others."""
        self._until_index = self._first_known_index = 0

    def holds(self, peer: str, log_index: int, last_index: int) -> None:
        """A voter acknowledged all up to `log_index`; the log ends at `last_index`. Whoever is first is quicker."""
        if log_index == last_index > self._first_known_index:
            self._first_known_index = last_index
            if log_index == self._until_index:
                took_s = min(self._now() - self._sent_at_s, FIRST_S_MAX)
                self._usual_s += (took_s - self._usual_s) / USUAL_RECORDS
            if peer in self.first:
                return
            self._order = (peer, *(other for other in self._order if other != peer))
            self.first = self._order[: self._needed]

    def put_off(self, last_index: int, size: int) -> None:
        """Let the others wait for all up to `last_index`, a record of `size` bytes, unless they wait for much; all
        before it is committed."""
        if last_index <= self._until_index:
            return
        self._put_off_bytes += size
        if self._put_off_bytes > PUT_OFF_BYTES_MAX:
            self._put_off_bytes = 0
            return
        self._until_index, self._sent_at_s = last_index, self._now()
        wait_s = min(max(USUAL_MULTIPLE * self._usual_s, FIRST_S_MIN), FIRST_S_MAX)
        if self._looks is not None:
            self._looks.cancel()  # or it would wake this process for nothing
        self._looks = self._call_later(wait_s, self._look_after, last_index)

    def puts_off(self, peer: str, last_index: int) -> bool:
        """Return whether a follower is to wait for what the log holds now."""
        return last_index <= self._until_index and peer not in self.first

    def _look_after(self, log_index: int) -> None:
        if log_index > self._commit_index():
            self._until_index = 0
            self._turn_soon()


class Sent(NamedTuple):
    """One append on its way: its last record and its bytes."""

    last_index: int
    size: int


class Run(NamedTuple):
    """The records of one append, as it describes them."""

    first: int
    terms: list[int]
    lengths: list[int]
    checksums: list[int]
    payload: list[Buffer]


NO_RUN: Final = Run(0, [], [], [], [])


class Follower:
    """What the leader knows of one peer in this term."""

    def __init__(self, next_index: int) -> None:
        """Nothing yet; `next_index` is the next record to send to it."""
        self.next_index = next_index
        self.match_index = 0
        self.told_index = 0
        """Up to where it was told what is committed."""
        self.learner = False
        self.answered = False
        """Whether it did, as a voter, since the library was last shown what is known."""
        self.window: deque[Sent] = deque()
        self.window_bytes = 0

    def forget_window(self) -> None:
        """Nothing is on its way any more."""
        self.window.clear()
        self.window_bytes = 0

    def acknowledged(self, log_index: int) -> None:
        """All up to `log_index` is durable there."""
        self.match_index = max(self.match_index, log_index)
        while self.window and self.window[0].last_index <= log_index:
            self.window_bytes -= self.window.popleft().size


class Sender:
    """One per replica; does something only while it leads."""

    def __init__(
        self,
        core: RaftCore,
        wal: LibraryLog,
        transport: Transport,
        settings: RaftSettings,
        *,
        behind: Callable[[str], None],
        newest_hash: Callable[[], tuple[int, bytes]],
        precedence: Precedence,
        electorate: Electorate,
    ) -> None:
        """`behind(peer)` is called for a follower that needs records which the log has dropped."""
        self._core = core
        self._wal = wal
        self._transport = transport
        self._settings = settings
        self._behind = behind
        self._newest_hash = newest_hash
        self._precedence = precedence
        self._electorate = electorate
        self._voters: tuple[str, ...] = ()
        """But for this replica."""
        self._run = NO_RUN
        self._told_index = 0
        self.quorum_index = 0
        """Up to here a quorum, this replica included, holds everything on its disks."""
        self.followers: dict[str, Follower] = {}
        self.count_on(electorate.others)

    def count_on(self, voters: Collection[str]) -> None:
        """These peers, and this replica, make up quorums from now on."""
        for peer in self._core.nodes:
            if peer not in self.followers:
                self.followers[peer] = Follower(self._wal.last_index + 1)
        self._voters = tuple(voters)
        self._precedence.elect(self._voters)
        self.count_copies()

    def begin_term(self) -> None:
        """This replica was just elected: nothing is known of anyone."""
        self._run, self.quorum_index = NO_RUN, 0
        self._precedence.begin_term()
        for peer in self.followers:
            self.followers[peer] = Follower(self._wal.last_index + 1)

    def connection_changed(self, peer: str) -> None:
        """What was on its way to `peer` is lost. What it held counts again once it says so: it may come back with
        another disk, in the same term."""
        self.followers[peer] = Follower(self.followers[peer].next_index)
        self.count_copies()

    def send_records(self) -> None:
        """Fill every window: the end of a turn. A single record goes to the quicker followers first."""
        last_index = self._wal.last_index
        if self._is_lone(last_index):
            self._precedence.put_off(last_index, self._wal.bytes_of(last_index))
        for peer in list(self._transport.peers()):
            if self.followers[peer].next_index <= last_index and not self._precedence.puts_off(peer, last_index):
                while self._send_next(peer, last_index):
                    pass
        self._tell_commitment()

    def send_heartbeats(self) -> None:
        """Records where there are any for the window, an empty append elsewhere."""
        state_hash, last_index = self._newest_hash(), self._wal.last_index
        for peer in list(self._transport.peers()):
            if not self._send_next(peer, last_index, state_hash):
                self._send_append(peer, 0, state_hash)

    def send_heartbeat(self, peer: str) -> None:
        """Let one follower say whether it knows a later term."""
        self._send_append(peer, 0, (0, b""))

    @property
    def quick_voters(self) -> tuple[str, ...]:
        """The quicker followers, as many as decide together with this replica."""
        return self._precedence.first

    def has_heard_voter(self, peer: str) -> bool:
        """Whether a peer has answered as a voter by the connection that there is now, in this term."""
        follower = self.followers[peer]
        return follower.match_index > 0 and not follower.learner

    def acknowledged(self, peer: str, ack: Ack) -> None:
        """A follower answered in this term."""
        follower = self.followers[peer]
        follower.learner = ack.learner
        follower.answered |= not ack.learner
        if ack.reset:
            follower.forget_window()
            follower.next_index = min(ack.next_index, self._wal.last_index + 1)
        elif ack.success:
            follower.acknowledged(ack.next_index - 1)
            if not ack.learner and peer in self._voters:
                self._precedence.holds(peer, ack.next_index - 1, self._wal.last_index)
            follower.next_index = max(follower.next_index, ack.next_index)
            if follower.learner:
                self._promote(peer, follower)
            self.count_copies()

    def holds_snapshot(self, peer: str, log_index: int) -> None:
        """A follower installed a snapshot: go on behind it."""
        self.followers[peer].forget_window()
        self.followers[peer].next_index = min(log_index, self._wal.last_index) + 1

    def count_copies(self) -> None:
        """Find out how far a durable quorum is."""
        followers = self.followers
        copies = [0 if followers[peer].learner else followers[peer].match_index for peer in self._voters]
        copies.append(self._wal.durable_index)
        copies.sort(reverse=True)
        self.quorum_index = copies[len(copies) // 2]

    def before_tick(self) -> None:
        """Show the library who answered, and each match, but none beyond what a durable quorum has reached."""
        for peer, follower in self.followers.items():
            match_index = 0 if follower.learner else follower.match_index
            self._core.show_match(peer, min(match_index, self.quorum_index))
            if follower.answered:
                follower.answered = False
                self._core.heard_from(peer)

    def ack_changes_nothing(self, peer: str, ack: Ack) -> bool:
        """Whether nothing follows from an ack that was taken: nothing to commit, and nothing to send."""
        is_plain = ack.success and not ack.reset and not ack.learner
        is_sent = self.followers[peer].next_index > self._wal.last_index
        return is_plain and is_sent and self.quorum_index <= self._core.commit_index

    def most_advanced(self, peers: Collection[str]) -> str | None:
        """The voter among `peers` that holds most: whom to hand over to."""
        voters = [peer for peer in peers if peer in self._voters and not self.followers[peer].learner]
        return max(voters, key=lambda peer: self.followers[peer].match_index, default=None)

    def has_all(self, peer: str) -> bool:
        """Whether a follower holds the whole log."""
        return not self.lacks(peer)

    def lacks(self, peer: str) -> int:
        """How many records of the log a follower is not known to hold."""
        return self._wal.last_index - self.followers[peer].match_index

    # Within.

    def _tell_commitment(self) -> None:
        """Let followers apply bulk as soon as it is committed, where nothing was sent that says so. Of other records
        they hear with the next one or heartbeat: telling them would cost as much as the record itself."""
        commit_index = self._core.commit_index
        if self._told_index == commit_index:
            return
        self._told_index = commit_index
        if commit_index <= self._wal.base_index or self._wal.bytes_of(commit_index) <= LONE_BYTES_MAX:
            return  # what the log has dropped was told long ago
        for peer in list(self._transport.peers()):
            follower = self.followers[peer]
            if follower.told_index < commit_index < follower.next_index:
                self._send_append(peer, 0, (0, b""))

    def _is_lone(self, last_index: int) -> bool:
        """Whether one small record is new, and the quicker followers hold all before it."""
        if last_index != self._core.commit_index + 1 or self._wal.bytes_of(last_index) > LONE_BYTES_MAX:
            return False
        for peer in self._precedence.first:
            follower = self.followers[peer]
            if follower.match_index != last_index - 1 or follower.learner or follower.window:
                return False
        return True

    def _promote(self, peer: str, follower: Follower) -> None:
        """A learner that holds all that a quorum without it has committed in this term may vote."""
        commit_index = self._core.commit_index
        if follower.match_index >= commit_index and self._wal.term_at(commit_index) == self._core.term:
            self._electorate.tell(peer)
            self._transport.send(peer, Promote(self._core.term, commit_index))

    def _send_next(self, peer: str, last_index: int, state_hash: tuple[int, bytes] = (0, b"")) -> bool:
        """Send one append with records, if there are any and the window has room."""
        wal, follower = self._wal, self.followers[peer]
        first = follower.next_index
        if first > last_index:
            return False
        room = self._settings.window_bytes_max - follower.window_bytes
        if room <= 0:
            return False
        if first <= wal.base_index:
            self._behind(peer)
            return False
        if not self._transport.writable(peer):
            return False
        count, size = wal.run_from(first, APPEND_RECORDS_MAX, min(APPEND_BYTES_MAX, room))
        self._send_append(peer, count, state_hash)
        follower.next_index = first + count
        follower.window.append(Sent(first + count - 1, size))
        follower.window_bytes += size
        return True

    def _send_append(self, peer: str, count: int, state_hash: tuple[int, bytes]) -> None:
        """Without a known record before it (a snapshot is due), the append is a heartbeat that will be rejected."""
        wal, core = self._wal, self._core
        previous = max(self.followers[peer].next_index - 1, wal.base_index)
        run = self._run_of(previous + 1, count)
        self.followers[peer].told_index = core.commit_index
        described = (run.terms, run.lengths, run.checksums)
        message = Append(core.term, core.commit_index, previous, wal.term_at(previous), *described, *state_hash)
        self._transport.send(peer, message, run.payload)

    def _run_of(self, first: int, count: int) -> Run:
        """The records of one append; followers that are equally far share it."""
        if (first, count) != (self._run.first, len(self._run.terms)):
            self._run = run = Run(first, [], [], [], [])
            for log_index in range(first, first + count):
                _, term, record, checksum = self._wal.entry_at(log_index)
                run.terms.append(term)
                run.lengths.append(len(record))
                run.checksums.append(checksum)
                run.payload.append(record)
            if count > 1 and sum(run.lengths) < count * JOIN_BYTES_MAX:
                run.payload[:] = [b"".join(run.payload)]
        return self._run
