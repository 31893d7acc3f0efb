"""Handing leadership to a follower that can serve (thesis §3.10): asked for, or because this leader cannot.

Every hand-over comes by `begin`, which names what is missing for it. Until nothing is, this leader goes on leading.
Only then nothing is proposed for a moment, so that the follower comes to hold everything.
"""

import logging
from collections import deque
from collections.abc import Callable
from typing import Final

from engine.replication.interface import FORMAT_LEVEL, Trouble
from engine.replication.raft.core import RaftCore
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.sender import Sender
from engine.replication.raft.settings import TICK_S, RaftSettings
from engine.replication.transport.messages import Applied, TimeoutNow
from engine.replication.transport.transport import Transport

# How far each replica's state is: one that holds the log, and has much of it to apply, would lead and answer nobody.
#
# Replicas tell each other, and what else troubles them, so that a leader hands over to one that can serve, and a
# candidate lets such a one go first.

TELL_EVERY_S: Final = 0.1
NEARLY_S: Final = 0.5
"""Whoever has applied all that was committed so long ago has applied nearly all: what it lacks takes it no longer."""
FAR_RECORDS: Final = 256
"""A replica that has applied so many records more than another one would serve sooner."""
TROUBLE_CHARACTERS_MAX: Final = 1000


class Backlog:
    """One per replica. On the event loop's thread."""

    def __init__(
        self, replica: str, transport: Transport, knows: Callable[[str], bool], now: Callable[[], float]
    ) -> None:
        """`knows` tells of a peer whether it understands `Applied`; `now` is monotonic."""
        self._transport, self._knows, self._now = transport, knows, now
        self._handed = self._through = self._store = 0
        self._told, self._tell_at_s = Applied(0), 0.0
        self._replica, self._troubles = replica, {replica: Trouble()}
        self._peers: dict[str, int] = {}
        self.unconfirmed_s: dict[str, float] = {}
        """By peer, what its last word said of that."""
        self._committed: deque[tuple[float, int]] = deque()
        """What was known to be committed, by time: no more than `NEARLY_S` of it."""
        self._settled = 0
        """What was before that."""

    # This replica.

    def begin(self, applied_index: int) -> None:
        """The store has applied all up to here: at a start, and once a snapshot took its place."""
        self._handed = self._through = self._store = applied_index

    def handed(self, log_index: int, through: int) -> None:
        """The service was given records, `log_index` the last one; up to `through` come none but the log's own."""
        self._handed, self._through = max(self._handed, log_index), through

    def applied(self, log_index: int) -> None:
        """The service has applied a record."""
        self._store = max(self._store, log_index)

    @property
    def own(self) -> int:
        """Up to here this replica has applied everything."""
        return self._through if self._store >= self._handed else self._store

    @property
    def unapplied(self) -> tuple[int, int] | None:
        """The last record that the service has applied, and the last that it was given; None if these are the same."""
        return (self._store, self._handed) if self._store < self._handed else None

    @property
    def trouble(self) -> Trouble:
        """This replica's own."""
        return self._troubles[self._replica]

    def note_trouble(self, trouble: Trouble) -> None:
        """The others hear of it with a next step."""
        self._troubles[self._replica] = trouble

    def step(self, commit_index: int) -> None:
        """Once a tick: note what is committed, and tell the others how far this replica is."""
        now_s = self._now()
        self._committed.append((now_s, commit_index))
        while self._committed[0][0] <= now_s - NEARLY_S:
            self._settled = self._committed.popleft()[1]
        if now_s >= self._tell_at_s and self._told != (word := self._word()):
            self._told, self._tell_at_s = word, now_s + TELL_EVERY_S
            for peer in list(self._transport.peers()):
                self.tell(peer)

    def tell(self, peer: str, unconfirmed_ms: int = 0) -> None:
        """Say it to one that understands it."""
        if self._knows(peer):
            self._transport.send(peer, self._word(unconfirmed_ms))

    def _word(self, unconfirmed_ms: int = 0) -> Applied:
        grade, sentence = self.trouble
        return Applied(self.own, int(grade), sentence[:TROUBLE_CHARACTERS_MAX], unconfirmed_ms, FORMAT_LEVEL)

    # The others.

    def heard(self, peer: str, told: Applied) -> None:
        """A peer has said how it is."""
        self._peers[peer], self._troubles[peer] = told.log_index, Trouble(told.grade, told.trouble)
        self.unconfirmed_s[peer] = told.unconfirmed_ms / 1000

    def forget(self, peer: str) -> None:
        """Its connection ended."""
        self._peers.pop(peer, None)
        self._troubles.pop(peer, None)

    def trouble_of(self, replica: str) -> Trouble:
        """Return what any replica said last, this one too."""
        return self._troubles.get(replica, Trouble())

    def of(self, peer: str) -> int | None:
        """Return how far a peer is; None if it does not say."""
        return self._peers.get(peer)

    def progress(self, peer: str, match_index: int, last_index: int) -> str:
        """Say how far a peer is: until its first ack to this leader it matches nothing, whatever it has."""
        return f"it has record {match_index or self._peers.get(peer, 0)} of {last_index}"

    def can_serve(self, peer: str) -> bool:
        """Whether a peer has applied nearly all, or as much as this replica. One that does not say is trusted."""
        applied = self._peers.get(peer)
        return applied is None or applied >= min(self._settled, self.own)

    def is_outrun_by(self, peer: str) -> bool:
        """Whether a peer would serve much sooner than this replica."""
        return self._peers.get(peer, 0) >= self.own + FAR_RECORDS


LACKS_RECORDS_MAX: Final = 256
"""Who lacks more does not come to hold everything while posts wait for that."""
SILENT_S_MAX: Final = 0.3
"""Nor does one that has not answered for so long: that is ten heartbeats."""
AGAIN_S: Final = 1.0
"""Posts waited for a follower that did not take over: so long they do not wait again."""
UNAPPLIED_S_MAX: Final = 0.3
"""A new leader that has not applied by then what others logged before it lets one lead that has."""
STUCK_S_MAX: Final = 0.2
"""A leader that applies nothing for so long after a follower has said that it applied it gives way. Where all are busy
with the same, none is so far ahead. Counted in ticks, which a process that gets no processor does not have."""
GAVE_WAY_S: Final = 600.0
"""Each time that it gave way within this doubles its patience: what holds up whoever leads is not passed around."""

log = logging.getLogger(__name__)


class HandOver:
    """One per replica. While `active`, nothing is proposed, so that a follower can come to hold everything."""

    def __init__(
        self,
        core: RaftCore,
        wal: LibraryLog,
        sender: Sender,
        backlog: Backlog,
        transport: Transport,
        settings: RaftSettings,
        *,
        now: Callable[[], float],
    ) -> None:
        """`now` is the monotonic clock, in seconds."""
        self._core = core
        self._wal = wal
        self._sender = sender
        self._backlog = backlog
        self._transport = transport
        self._settings = settings
        self._now = now
        self._until_s: float | None = None
        self._again_at_s = 0.0
        self._asked = False
        self._among: tuple[str, ...] = ()
        self._awaited: tuple[int, float] | None = None
        """A log index that a quorum holds and this leader's disk does not, and since when."""
        self._led: tuple[int, float] | None = None
        """What this leader's term began behind, and when, until that is applied."""
        self._stuck: tuple[int, int] | None = None
        """`Backlog.unapplied` since this leader last applied something,"""
        self._stuck_s = 0.0
        """and for how long a follower has been past that."""
        self._gave_way_at_s: list[float] = []

    @property
    def active(self) -> bool:
        """Whether this leader is handing over."""
        return self._until_s is not None

    def begin(self, *among: str) -> str:
        """Let the follower take over that is furthest, of those that are named, if any are; try for `transfer_s_max`.
        Return what that waits for, if it cannot be yet; without effect on a follower, or a second time."""
        if not self._core.is_leader or self.active:
            return ""
        peer = self._successor(among)
        if peer is None:
            there = [one for one in among if one in self._transport.peers()]
            whom = " or ".join(f"replica {one}" for one in there or among) or "another replica"
            return f"{whom} to {'have a vote' if there else 'be up'}"
        if waits_for := self._lacks(peer):
            return f"replica {peer} to {waits_for}"
        self._until_s, self._asked, self._among = self._now() + self._settings.transfer_s_max, False, among
        return ""

    def lead(self) -> None:
        """This replica was just elected."""
        self.end()
        self._led, self._again_at_s = (self._wal.last_index, self._now()), 0.0

    def end(self) -> None:
        """The role changed."""
        self._until_s = self._awaited = self._led = self._stuck = None

    def step(self) -> None:
        """Once a tick, on a leader, and once a turn while it hands over: ask the follower that holds everything, or
        give the attempt up."""
        self._watch_own_disk()
        self._watch_own_state()
        if not self.active:
            self._watch_own_applying()
            self._watch_own_room()
        if self._until_s is None:
            return
        peer = self._successor(self._among)
        if self._now() > self._until_s:
            self._until_s, self._again_at_s = None, self._now() + AGAIN_S
        elif peer is not None and not self._asked and self._sender.has_all(peer):
            self._transport.send(peer, TimeoutNow(self._core.term))
            self._asked = True

    def _successor(self, among: tuple[str, ...]) -> str | None:
        """Return the follower to take over: the soundest of those that can serve, if there is any."""
        voters = [one for one in self._transport.peers() if self._sender.most_advanced([one])]
        ranks = {
            one: (bool(self._lacks(one)), self._backlog.trouble_of(one).grade)
            for one in voters
            if not among or one in among
        }
        return self._sender.most_advanced([one for one, rank in ranks.items() if rank == min(ranks.values())])

    def _lacks(self, peer: str) -> str:
        """Say what a follower has to do before posts may wait for it; nothing: it could take over at once."""
        last_index, match_index = self._wal.last_index, self._sender.followers[peer].match_index
        if self._now() - (self._core.heard_at_s(peer) or 0.0) > SILENT_S_MAX:
            return "answer"
        if self._backlog.trouble_of(peer).is_full and not self._backlog.trouble.is_full:
            return "have room"
        if last_index - match_index > LACKS_RECORDS_MAX:
            return f"get the log: {self._backlog.progress(peer, match_index, last_index)}"
        if not self._backlog.can_serve(peer):
            return f"apply what was logged: it is at record {self._backlog.of(peer)} of {self._core.commit_index}"
        return "be asked again, as it did not take over in time" if self._now() < self._again_at_s else ""

    def _watch_own_disk(self) -> None:
        """A disk that hangs, or is slow, stops this leader's applying, not its heartbeats: nobody else would notice."""
        if self._awaited is None or self._wal.durable_index >= self._awaited[0]:
            is_behind = self._wal.durable_index < self._core.commit_index
            self._awaited = (self._core.commit_index, self._now()) if is_behind else None
        elif self._now() - self._awaited[1] > self._settings.own_disk_lag_s_max:
            self._awaited = None
            if not self.active and not self.begin():
                log.warning("this leader's disk is behind its followers': handing over")

    def _watch_own_state(self) -> None:
        """Elected with much to apply, as nobody else held the whole log: by now, somebody may who can serve."""
        if self._led is None or self._backlog.own >= self._led[0]:
            self._led = None
        elif self._now() - self._led[1] > UNAPPLIED_S_MAX:
            sooner = [one for one in self._transport.peers() if self._backlog.is_outrun_by(one)]
            if sooner and not self.active and not self.begin(*sooner):
                log.warning("this leader has much to apply, which %s has: handing over", " and ".join(sooner))

    def _watch_own_applying(self) -> None:
        """An apply thread that hangs stops all answers, and no heartbeat."""
        unapplied = self._backlog.unapplied
        if unapplied is None or self._stuck is None or self._stuck[0] != unapplied[0]:
            self._stuck, self._stuck_s = unapplied, 0.0
            return
        past = [one for one in self._transport.peers() if (self._backlog.of(one) or 0) >= self._stuck[1]]
        if not past:
            return
        self._stuck_s += TICK_S
        self._gave_way_at_s = [one for one in self._gave_way_at_s if self._now() - one < GAVE_WAY_S]
        if self._stuck_s >= STUCK_S_MAX * 2 ** len(self._gave_way_at_s) and not self.begin(*past):
            self._gave_way_at_s.append(self._now())
            log.warning("this leader does not get to apply what %s has: handing over", " and ".join(past))

    def _watch_own_room(self) -> None:
        """A leader that refuses writes lets one lead that would take them."""
        if self._backlog.trouble.is_full and not self.active:
            able = [one for one in self._transport.peers() if not self._backlog.trouble_of(one).is_full]
            if able and not self.begin(*able):
                whom = " or ".join(able)
                log.warning("replica %s has room, and is asked to lead: %s", whom, self._backlog.trouble.sentence)
