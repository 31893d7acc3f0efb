"""Transfers leadership to a follower that is ready to serve (Ongaro's thesis §3.10).

A transfer starts on request, or because the leader's disk or apply thread is failing. Every transfer goes through
`LeadershipTransfer.begin`, which reports any unmet condition. The leader keeps accepting writes until all conditions
are met. It then pauses proposals briefly, so that the follower can receive the complete log.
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

# Apply progress. A replica that has the whole log but a large apply backlog could win an election and then be unable to
# serve. Replicas therefore report their progress and health to each other, and both leadership transfers and elections
# prefer a replica that can serve.

TELL_EVERY_S: Final = 0.1
NEARLY_S: Final = 0.5
"""A replica counts as caught up if it has applied everything that was committed this long ago."""
FAR_RECORDS: Final = 256
"""A replica that has applied this many more records than another could start serving noticeably sooner."""
TROUBLE_CHARACTERS_MAX: Final = 1000


class Backlog:
    """Tracks the apply progress and health of this replica and its peers. Use it only on the event loop."""

    def __init__(
        self, replica: str, transport: Transport, knows: Callable[[str], bool], now: Callable[[], float]
    ) -> None:
        """`knows(peer)` returns whether a peer supports `ReplicaProgress`. `now` returns monotonic seconds."""
        self._transport, self._knows, self._now = transport, knows, now
        self._handed = self._through = self._store = 0
        self._told, self._tell_at_s = Applied(0), 0.0
        self._replica, self._troubles = replica, {replica: Trouble()}
        self._peers: dict[str, int] = {}
        self.unconfirmed_s: dict[str, float] = {}
        """Per peer, the `unconfirmed_ms` of its latest progress report, in seconds."""
        self._committed: deque[tuple[float, int]] = deque()
        """Samples of (time, commit index) from the last `CAUGHT_UP_LAG_S` seconds."""
        self._settled = 0
        """The commit index as of `CAUGHT_UP_LAG_S` seconds ago."""

    # This replica's progress.

    def begin(self, applied_index: int) -> None:
        """Reset the progress to the store's applied index, at startup or after installing a snapshot."""
        self._handed = self._through = self._store = applied_index

    def handed(self, log_index: int, through: int) -> None:
        """Record that records up to `log_index` were delivered, followed only by no-ops up to `through`."""
        self._handed, self._through = max(self._handed, log_index), through

    def applied(self, log_index: int) -> None:
        """Record that the service has applied the record at `log_index`."""
        self._store = max(self._store, log_index)

    @property
    def own(self) -> int:
        """The log index up to which this replica has applied everything, counting no-ops as applied."""
        return self._through if self._store >= self._handed else self._store

    @property
    def unapplied(self) -> tuple[int, int] | None:
        """The pair (last applied index, last delivered index), or None if every delivered record is applied."""
        return (self._store, self._handed) if self._store < self._handed else None

    @property
    def trouble(self) -> Trouble:
        """This replica's current health problem."""
        return self._troubles[self._replica]

    def note_trouble(self, trouble: Trouble) -> None:
        """Set this replica's health problem. The next progress report sends it to the peers."""
        self._troubles[self._replica] = trouble

    def step(self, commit_index: int) -> None:
        """Sample the commit index, and report any new progress to the peers. Call this once per tick."""
        now_s = self._now()
        self._committed.append((now_s, commit_index))
        while self._committed[0][0] <= now_s - NEARLY_S:
            self._settled = self._committed.popleft()[1]
        if now_s >= self._tell_at_s and self._told != (report := self._word()):
            self._told, self._tell_at_s = report, now_s + TELL_EVERY_S
            for peer in list(self._transport.peers()):
                self.tell(peer)

    def tell(self, peer: str, unconfirmed_ms: int = 0) -> None:
        """Send a progress report to a peer, if the peer supports it."""
        if self._knows(peer):
            self._transport.send(peer, self._word(unconfirmed_ms))

    def _word(self, unconfirmed_ms: int = 0) -> Applied:
        severity, message = self.trouble
        return Applied(self.own, int(severity), message[:TROUBLE_CHARACTERS_MAX], unconfirmed_ms, FORMAT_LEVEL)

    # The peers' progress.

    def heard(self, peer: str, told: Applied) -> None:
        """Record a peer's report of its progress and health."""
        self._peers[peer], self._troubles[peer] = told.log_index, Trouble(told.grade, told.trouble)
        self.unconfirmed_s[peer] = told.unconfirmed_ms / 1000

    def forget(self, peer: str) -> None:
        """Discard the progress and health of a peer that has disconnected."""
        self._peers.pop(peer, None)
        self._troubles.pop(peer, None)

    def trouble_of(self, replica: str) -> Trouble:
        """Return the last reported health problem of any replica, including this one."""
        return self._troubles.get(replica, Trouble())

    def of(self, peer: str) -> int | None:
        """Return a peer's applied index, or None if it has not reported one."""
        return self._peers.get(peer)

    def progress(self, peer: str, match_index: int, last_index: int) -> str:
        """Describe a peer's replication progress, using its applied index until it has acknowledged to this leader."""
        return f"it has record {match_index or self._peers.get(peer, 0)} of {last_index}"

    def can_serve(self, peer: str) -> bool:
        """Return whether a peer is caught up, or has applied as much as this replica.

        A peer that does not report its progress is assumed to be caught up.
        """
        applied = self._peers.get(peer)
        return applied is None or applied >= min(self._settled, self.own)

    def is_outrun_by(self, peer: str) -> bool:
        """Return whether a peer has applied so much more that it could serve noticeably sooner than this replica."""
        return self._peers.get(peer, 0) >= self.own + FAR_RECORDS


LACKS_RECORDS_MAX: Final = 256
"""Maximum number of records that a successor may be missing, because writes pause while it catches up."""
SILENT_S_MAX: Final = 0.3
"""A follower that has not responded for this long (ten heartbeats) is not chosen as successor."""
AGAIN_S: Final = 1.0
"""Minimum delay after a failed transfer before writes may be paused for another attempt."""
UNAPPLIED_S_MAX: Final = 0.3
"""A new leader that has not applied its inherited backlog within this time transfers to a peer that is far ahead."""
STUCK_S_MAX: Final = 0.2
"""A leader transfers leadership if it applies nothing for this long while a follower is already past it.

Load that slows all replicas equally does not trigger this. The time is counted in ticks, so it excludes periods in
which the process gets no CPU.
"""
GAVE_WAY_S: Final = 600.0
"""Each transfer for a stalled apply thread within this window doubles the next stall timeout.

Leadership would otherwise rotate endlessly if the workload stalls whichever replica leads.
"""

log = logging.getLogger(__name__)


class HandOver:
    """Chooses a successor and transfers leadership to it. Proposals are refused while `active` is true."""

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
        """`now` returns monotonic time in seconds."""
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
        """A committed log index that is not yet durable on this leader's disk, and the time when that was noticed."""
        self._led: tuple[int, float] | None = None
        """The last log index and the time at this leader's election. Cleared after that index is applied."""
        self._stuck: tuple[int, int] | None = None
        """The value of `ApplyProgress.unapplied` when this leader last made progress."""
        self._stuck_s = 0.0
        """Seconds for which a follower has been past the records that this leader is stalled on."""
        self._gave_way_at_s: list[float] = []

    @property
    def active(self) -> bool:
        """Whether a leadership transfer is in progress."""
        return self._until_s is not None

    def begin(self, *among: str) -> str:
        """Start a transfer to the best follower in `among`, or to the best of all followers if `among` is empty.

        Returns the unmet condition if the transfer cannot start yet, and otherwise an empty string. An attempt lasts at
        most `transfer_s_max`. The call has no effect on a follower or during a transfer.
        """
        if not self._core.is_leader or self.active:
            return ""
        peer = self._successor(among)
        if peer is None:
            connected = [replica for replica in among if replica in self._transport.peers()]
            candidates = " or ".join(f"replica {replica}" for replica in connected or among) or "another replica"
            return f"{candidates} to {'have a vote' if connected else 'be up'}"
        if waits_for := self._lacks(peer):
            return f"replica {peer} to {waits_for}"
        self._until_s, self._asked, self._among = self._now() + self._settings.transfer_s_max, False, among
        return ""

    def lead(self) -> None:
        """Reset the state after this replica has been elected."""
        self.end()
        self._led, self._again_at_s = (self._wal.last_index, self._now()), 0.0

    def end(self) -> None:
        """Cancel any transfer and reset the health checks after a role change."""
        self._until_s = self._awaited = self._led = self._stuck = None

    def step(self) -> None:
        """Check the leader's health, and send `TimeoutNow` once the successor has the whole log.

        An attempt that has timed out is abandoned. Call this on the leader once per tick, and once per turn during a
        transfer.
        """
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
        """Return the best successor, preferring a ready follower, then a healthy one, then the longest log."""
        voters = [peer for peer in self._transport.peers() if self._sender.most_advanced([peer])]
        ranks = {
            peer: (bool(self._lacks(peer)), self._backlog.trouble_of(peer).grade)
            for peer in voters
            if not among or peer in among
        }
        return self._sender.most_advanced([peer for peer, rank in ranks.items() if rank == min(ranks.values())])

    def _lacks(self, peer: str) -> str:
        """Return the condition a follower must meet before writes pause for it, or "" if it can take over now."""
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
        """Transfer leadership if this leader's disk lags behind the quorum.

        A slow or hung disk stops the leader from applying records but not from sending heartbeats, so the followers
        would not notice.
        """
        if self._awaited is None or self._wal.durable_index >= self._awaited[0]:
            is_behind = self._wal.durable_index < self._core.commit_index
            self._awaited = (self._core.commit_index, self._now()) if is_behind else None
        elif self._now() - self._awaited[1] > self._settings.own_disk_lag_s_max:
            self._awaited = None
            if not self.active and not self.begin():
                log.warning("this leader's disk is behind its followers': handing over")

    def _watch_own_state(self) -> None:
        """Transfer leadership if this replica was elected with a large apply backlog and a peer could serve sooner."""
        if self._led is None or self._backlog.own >= self._led[0]:
            self._led = None
        elif self._now() - self._led[1] > UNAPPLIED_S_MAX:
            faster_peers = [peer for peer in self._transport.peers() if self._backlog.is_outrun_by(peer)]
            if faster_peers and not self.active and not self.begin(*faster_peers):
                log.warning(
                    "this leader has a backlog of records that %s already applied: handing over",
                    " and ".join(faster_peers),
                )

    def _watch_own_applying(self) -> None:
        """Transfer leadership if the apply thread is stalled, which stops responses but not heartbeats."""
        unapplied = self._backlog.unapplied
        if unapplied is None or self._stuck is None or self._stuck[0] != unapplied[0]:
            self._stuck, self._stuck_s = unapplied, 0.0
            return
        peers_ahead = [peer for peer in self._transport.peers() if (self._backlog.of(peer) or 0) >= self._stuck[1]]
        if not peers_ahead:
            return
        self._stuck_s += TICK_S
        self._gave_way_at_s = [
            transferred_at_s for transferred_at_s in self._gave_way_at_s if self._now() - transferred_at_s < GAVE_WAY_S
        ]
        if self._stuck_s >= STUCK_S_MAX * 2 ** len(self._gave_way_at_s) and not self.begin(*peers_ahead):
            self._gave_way_at_s.append(self._now())
            log.warning(
                "this leader is stalled on records that %s already applied: handing over", " and ".join(peers_ahead)
            )

    def _watch_own_room(self) -> None:
        """Transfer leadership to a replica with free disk space if this leader's disk is full."""
        if self._backlog.trouble.is_full and not self.active:
            peers_with_space = [peer for peer in self._transport.peers() if not self._backlog.trouble_of(peer).is_full]
            if peers_with_space and not self.begin(*peers_with_space):
                candidates = " or ".join(peers_with_space)
                log.warning("replica %s has room, and is asked to lead: %s", candidates, self._backlog.trouble.sentence)
