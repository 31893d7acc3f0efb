"""Transfers leadership to a follower that is ready to serve (Ongaro's thesis §3.10).

A transfer starts on request, because the leader's disk or apply thread is failing, or because a follower has a higher
priority. Every transfer goes through `LeadershipTransfer.begin`, which reports any unmet condition. The leader keeps
accepting writes until all conditions are met. It then pauses proposals briefly, so that the follower can receive the
complete log.
"""

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Final

from engine.replication.interface import HealthSeverity, ReplicaHealth
from engine.replication.raft.core import RaftCore
from engine.replication.raft.disk_speed import FASTER_DISK_RATIO_MIN, SLOW_SYNC_S_MIN, DiskSampler
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.sender import AppendSender
from engine.replication.raft.settings import TICK_S, RaftSettings
from engine.replication.transport.messages import ReplicaProgress, TimeoutNow
from engine.replication.transport.transport import Transport
from engine.upgrade_gate.levels import FORMAT_LEVEL

# Apply progress. A replica that has the whole log but a large apply backlog could win an election and then be unable to
# serve. Replicas therefore report their progress and health to each other, and both leadership transfers and elections
# prefer a replica that can serve.

PROGRESS_REPORT_INTERVAL_S: Final = 0.1
CAUGHT_UP_LAG_S: Final = 0.5
"""A replica counts as caught up if it has applied every log record that was committed this many seconds ago."""
SIGNIFICANT_LEAD_RECORDS: Final = 256
"""A replica that has applied this many more log records than another could start serving noticeably sooner."""
HEALTH_MESSAGE_CHARACTERS_MAX: Final = 1000
STALLED_DISK: Final = ReplicaHealth(HealthSeverity.STALLED, "a sync of its log is overdue: check its disk")
_NO_REPORT: Final = ReplicaProgress(0)


class ApplyProgress:
    """Tracks how many log records this replica and its peers have applied, and the health of each replica.

    Use it only on the event loop.
    """

    def __init__(
        self,
        replica: str,
        transport: Transport,
        now: Callable[[], float],
        *,
        disk: DiskSampler,
        leader_priority: int,
    ) -> None:
        """Start with no progress recorded. `now` returns monotonic seconds."""
        self._transport, self._now = transport, now
        self._delivered_index = self._processed_index = self._store_index = 0
        self._last_report, self._next_report_s = ReplicaProgress(0), 0.0
        self._replica, self._service_health = replica, ReplicaHealth()
        self._disk, self._leader_priority = disk, leader_priority
        self._reports: dict[str, ReplicaProgress] = {}
        self.unconfirmed_s: dict[str, float] = {}
        """Per peer, the seconds since a majority last confirmed it as leader, from its latest progress report."""
        self._committed: deque[tuple[float, int]] = deque()
        """Samples of (time, commit index) from the last `CAUGHT_UP_LAG_S` seconds."""
        self._caught_up_index = 0
        """The commit index as of `CAUGHT_UP_LAG_S` seconds ago."""

    # This replica's progress.

    def begin(self, applied_index: int) -> None:
        """Reset this replica's progress to the store's applied log index, at startup or after installing a snapshot."""
        self._delivered_index = self._processed_index = self._store_index = applied_index

    def record_delivered(self, log_index: int, processed_index: int) -> None:
        """Note that the log records up to `log_index` were passed to the service.

        The records after them, up to index `processed_index`, are all Raft no-ops.
        """
        self._delivered_index, self._processed_index = max(self._delivered_index, log_index), processed_index

    def record_applied(self, log_index: int) -> None:
        """Record that the service has applied the record at `log_index`."""
        self._store_index = max(self._store_index, log_index)

    @property
    def applied_index(self) -> int:
        """The log index up to which this replica has applied everything, counting no-ops as applied."""
        return self._processed_index if self._store_index >= self._delivered_index else self._store_index

    @property
    def unapplied(self) -> tuple[int, int] | None:
        """The pair (last log index applied by the service, last log index passed to the service).

        It is None if the service has applied every record that it received.
        """
        return (self._store_index, self._delivered_index) if self._store_index < self._delivered_index else None

    @property
    def health(self) -> ReplicaHealth:
        """This replica's current health problem."""
        return STALLED_DISK if self._disk.is_stalled else self._service_health

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Set this replica's health problem. The next progress report sends it to the peers."""
        self._service_health = trouble

    def step(self, commit_index: int) -> None:
        """Sample the commit index, and send the peers this replica's applied index and health if they have changed.

        Call this once per Raft timer tick.
        """
        now_s = self._now()
        self._committed.append((now_s, commit_index))
        while self._committed[0][0] <= now_s - CAUGHT_UP_LAG_S:
            self._caught_up_index = self._committed.popleft()[1]
        if now_s >= self._next_report_s and self._last_report != (report := self._build_report()):
            self._last_report, self._next_report_s = report, now_s + PROGRESS_REPORT_INTERVAL_S
            for peer in list(self._transport.peers()):
                self.send_report(peer)

    def send_report(self, peer: str, unconfirmed_ms: int = 0) -> None:
        """Send this replica's applied log index and health to a peer."""
        self._transport.send(peer, self._build_report(unconfirmed_ms))

    def _build_report(self, unconfirmed_ms: int = 0) -> ReplicaProgress:
        severity, message = self.health
        return ReplicaProgress(
            self.applied_index,
            int(severity),
            message[:HEALTH_MESSAGE_CHARACTERS_MAX],
            unconfirmed_ms,
            FORMAT_LEVEL,
            round(self._disk.sync_s * 1000),
            self._leader_priority,
        )

    # The peers' progress.

    def handle_report(self, peer: str, report: ReplicaProgress) -> None:
        """Record a peer's report of its progress and health."""
        self._reports[peer] = report
        self.unconfirmed_s[peer] = report.unconfirmed_ms / 1000

    def forget(self, peer: str) -> None:
        """Discard the progress and health of a peer that has disconnected."""
        self._reports.pop(peer, None)

    def get_report(self, peer: str) -> ReplicaProgress:
        """Return a peer's latest report, or a report of zeros if it has sent none."""
        return self._reports.get(peer, _NO_REPORT)

    def get_health(self, replica: str) -> ReplicaHealth:
        """Return the last reported health problem of any replica, including this one."""
        report = self.get_report(replica)
        return self.health if replica == self._replica else ReplicaHealth(report.grade, report.trouble)

    def get_peer_applied_index(self, peer: str) -> int | None:
        """Return a peer's applied index, or None if it has not reported one."""
        return self._reports[peer].log_index if peer in self._reports else None

    def describe_progress(self, peer: str, match_index: int, last_index: int) -> str:
        """Describe how much of the log a peer has, for a status message.

        The peer's applied index is used until the peer has sent this leader an acknowledgement.
        """
        return f"it has record {match_index or self.get_report(peer).log_index} of {last_index}"

    def can_serve(self, peer: str) -> bool:
        """Return whether a peer has applied enough log records to serve requests as leader.

        It must be caught up, or have applied as many records as this replica. A peer that does not report its progress
        is assumed to be caught up.
        """
        peer_applied_index = self.get_peer_applied_index(peer)
        return peer_applied_index is None or peer_applied_index >= min(self._caught_up_index, self.applied_index)

    def is_far_behind(self, peer: str) -> bool:
        """Return whether a peer has applied so many more log records than this replica that it could serve sooner."""
        return self.get_report(peer).log_index >= self.applied_index + SIGNIFICANT_LEAD_RECORDS


SUCCESSOR_LAG_RECORDS_MAX: Final = 256
"""Maximum number of log records that the next leader may be missing, because writes pause while it catches up."""
TRANSFER_RETRY_DELAY_S: Final = 1.0
"""Minimum delay after a failed leadership transfer before writes may be paused for another attempt."""
INHERITED_BACKLOG_S_MAX: Final = 0.3
"""Time that a new leader has to apply the log records from before its election.

After this time, it transfers leadership to a peer that has applied far more records, if there is one.
"""
APPLY_STALL_S_MAX: Final = 0.2
"""A leader transfers leadership if it applies no log record for this long while a follower is ahead of it.

Load that slows all replicas equally does not trigger this. The time is counted in ticks, so it excludes periods in
which the process gets no CPU.
"""
DISK_LAGGING_S_MAX: Final = 2.0
"""A leader transfers leadership if its disk keeps lagging behind the quorum for this long (see `disk_speed`)."""
STALL_BACKOFF_WINDOW_S: Final = 600.0
"""How long a leadership transfer that was caused by a stalled apply thread or a lagging disk is remembered.

Each remembered transfer doubles both timeouts. Leadership would otherwise rotate endlessly if the workload stalls
whichever replica leads.
"""

log = logging.getLogger(__name__)


class LeadershipTransfer:
    """Chooses a follower and transfers Raft leadership to it. New log records are refused while `active` is true."""

    def __init__(
        self,
        core: RaftCore,
        wal: PySyncObjLog,
        sender: AppendSender,
        backlog: ApplyProgress,
        transport: Transport,
        settings: RaftSettings,
        *,
        disk: DiskSampler,
        now: Callable[[], float],
    ) -> None:
        """Start with no leadership transfer in progress. `now` returns monotonic time in seconds."""
        self._core = core
        self._wal = wal
        self._sender = sender
        self._backlog = backlog
        self._transport = transport
        self._settings = settings
        self._disk, self._now = disk, now
        self.probation = Probation(now)
        self.active = False
        """Whether a leadership transfer is in progress. It is abandoned at `_deadline_s`."""
        self._deadline_s = 0.0
        self._retry_at_s = 0.0
        self._timeout_now_sent = False
        self._candidates: tuple[str, ...] = ()
        self._inherited_backlog: tuple[int, float] | None = None
        """The last log index and the time at this leader's election. Cleared after that index is applied."""
        self._stuck: tuple[int, int] | None = None
        """The last applied and last delivered log indexes at the time when this leader last applied a record."""
        self._stuck_s = 0.0
        """Seconds for which this leader has applied none of its waiting log records.

        Time is counted only while a follower has already applied those records.
        """
        self._stall_transfer_times_s: list[float] = []

    def begin(self, *among: str) -> str:
        """Start a leadership transfer to the best follower in `among`, or to the best of all if `among` is empty.

        Returns the unmet condition if the transfer cannot start yet, and otherwise an empty string. An attempt lasts at
        most `transfer_s_max`. The call has no effect on a follower or during a transfer.
        """
        if not self._core.is_leader or self.active:
            return ""
        peer = self._choose_successor(among)
        if peer is None:
            connected_candidates = [replica for replica in among if replica in self._transport.peers()]
            candidates = (
                " or ".join(f"replica {replica}" for replica in connected_candidates or among) or "another replica"
            )
            return f"{candidates} to {'have a vote' if connected_candidates else 'be up'}"
        if unmet_condition := self._unmet_condition(peer):
            return f"replica {peer} to {unmet_condition}"
        self.active, self._deadline_s = True, self._now() + self._settings.transfer_s_max
        self._timeout_now_sent, self._candidates = False, among
        return ""

    def begin_term(self) -> None:
        """Reset the leadership transfer state after this replica has been elected leader."""
        self.end()
        self._disk.reset_lag()
        self._inherited_backlog, self._retry_at_s = (self._wal.last_index, self._now()), 0.0

    def end(self) -> None:
        """Cancel any leadership transfer and reset the leader's health checks, after this replica's Raft role
        changed.
        """
        self.active, self._inherited_backlog, self._stuck = False, None, None

    def step(self) -> None:
        """Check the leader's health, and ask the next leader to campaign (`TimeoutNow`) once it has the whole log.

        A leadership transfer that has timed out is abandoned. Call this on the leader once per timer tick. During a
        transfer, call it on every pass of the Raft event loop.
        """
        self._check_inherited_backlog()
        if not self.active:
            self._check_apply_stall()
            self._check_disk_lag()
            self._check_disk_space()
            self._check_priority()
        if not self.active:
            return
        peer = self._choose_successor(self._candidates)
        if self._now() > self._deadline_s:
            self.active, self._retry_at_s = False, self._now() + TRANSFER_RETRY_DELAY_S
        elif peer is not None and not self._timeout_now_sent and self._sender.has_whole_log(peer):
            self._transport.send(peer, TimeoutNow(self._core.term))
            self._timeout_now_sent = True

    def _choose_successor(self, among: tuple[str, ...]) -> str | None:
        """Return the follower that is best by readiness, health, disk speed, priority and log length, in that order."""
        voters = [peer for peer in self._transport.peers() if self._sender.most_advanced([peer])]
        ranks = {
            peer: (
                bool(self._unmet_condition(peer)),
                self._backlog.get_health(peer).severity,
                self._has_slow_disk(peer),
                -self._backlog.get_report(peer).leader_priority,
            )
            for peer in voters
            if not among or peer in among
        }
        return self._sender.most_advanced([peer for peer, rank in ranks.items() if rank == min(ranks.values())])

    def _unmet_condition(self, peer: str) -> str:
        """Return the condition that a follower must meet before it can become leader, or "" if it can take over now."""
        last_index, match_index = self._wal.last_index, self._sender.followers[peer].match_index
        if self._now() - (self._core.last_response_at_s(peer) or 0.0) > self._settings.election_s_max:
            return "answer"
        if self._backlog.get_health(peer).severity == HealthSeverity.STALLED:
            return "finish an overdue sync of its disk"
        if self._backlog.get_health(peer).is_full and not self._backlog.health.is_full:
            return "have room"
        if last_index - match_index > SUCCESSOR_LAG_RECORDS_MAX:
            return f"get the log: {self._backlog.describe_progress(peer, match_index, last_index)}"
        if not self._backlog.can_serve(peer):
            return (
                f"apply what was logged: it is at record {self._backlog.get_peer_applied_index(peer)} of "
                f"{self._core.commit_index}"
            )
        return "be asked again, as it did not take over in time" if self._now() < self._retry_at_s else ""

    def _get_sync_s(self, peer: str) -> float:
        return self._backlog.get_report(peer).sync_ms / 1000

    def _has_slow_disk(self, peer: str) -> bool:
        """Return whether a follower's disk is slow, and clearly slower than the fastest disk of the group."""
        fastest_s = min(self._disk.sync_s, *map(self._get_sync_s, self._transport.peers()))
        return self._get_sync_s(peer) >= max(SLOW_SYNC_S_MIN, FASTER_DISK_RATIO_MIN * fastest_s)

    def _compute_backoff(self) -> int:
        """Return the factor by which this replica's recent transfers stretch the timeouts for stalls and lag."""
        since_s = self._now() - STALL_BACKOFF_WINDOW_S
        self._stall_transfer_times_s = [time_s for time_s in self._stall_transfer_times_s if time_s > since_s]
        return 1 << len(self._stall_transfer_times_s)

    def _check_priority(self) -> None:
        """Transfer leadership to a healthy voter with a higher priority, after that voter's probation."""
        proven_peers = self.probation.select_proven(
            peer
            for peer in self._transport.peers()
            if self._backlog.get_report(peer).leader_priority > self._settings.leader_priority
            and not (
                self._backlog.get_health(peer).severity or self._has_slow_disk(peer) or self._unmet_condition(peer)
            )
        )
        if proven_peers and not self.active and not self.begin(*proven_peers):
            self.probation.restart()
            log.info("replica %s has a higher leader_priority: handing over", " or ".join(proven_peers))

    def _check_disk_lag(self) -> None:
        """Transfer leadership if this leader's disk lags behind the quorum, and a follower has a faster disk.

        A slow or hung disk stops the leader from applying records but not from sending heartbeats, so the followers
        would not notice.
        """
        disk = self._disk
        is_stuck = disk.stuck_s >= self._settings.own_disk_lag_s_max
        if self.active or not (is_stuck or disk.lagging_s >= DISK_LAGGING_S_MAX * self._compute_backoff()):
            return
        sync_s_max = max(disk.sync_s, disk.stuck_s) / FASTER_DISK_RATIO_MIN
        faster_peers = [peer for peer in self._transport.peers() if self._get_sync_s(peer) <= sync_s_max]
        # Commits would still wait for a slow disk unless the faster disks form a majority.
        would_gain = faster_peers and (is_stuck or 2 * len(faster_peers) > len(self._core.otherNodes) + 1)
        if would_gain and not self.begin(*faster_peers):
            if not is_stuck:
                self._stall_transfer_times_s.append(self._now())
            log.warning("this leader's disk is slower than its followers' disks: transferring leadership")

    def _check_inherited_backlog(self) -> None:
        """Transfer leadership if this replica was elected with many unapplied log records and a peer is far ahead."""
        if self._inherited_backlog is None or self._backlog.applied_index >= self._inherited_backlog[0]:
            self._inherited_backlog = None
        elif self._now() - self._inherited_backlog[1] > INHERITED_BACKLOG_S_MAX:
            faster_peers = [peer for peer in self._transport.peers() if self._backlog.is_far_behind(peer)]
            if faster_peers and not self.active and not self.begin(*faster_peers):
                log.warning(
                    "this leader has a backlog of records that %s already applied: transferring leadership",
                    " and ".join(faster_peers),
                )

    def _check_apply_stall(self) -> None:
        """Transfer leadership if the apply thread is stalled, which stops responses but not heartbeats."""
        unapplied_range = self._backlog.unapplied
        if unapplied_range is None or self._stuck is None or self._stuck[0] != unapplied_range[0]:
            self._stuck, self._stuck_s = unapplied_range, 0.0
            return
        peers_ahead = [
            peer
            for peer in self._transport.peers()
            if (self._backlog.get_peer_applied_index(peer) or 0) >= self._stuck[1]
        ]
        if not peers_ahead:
            return
        self._stuck_s += TICK_S
        if self._stuck_s >= APPLY_STALL_S_MAX * self._compute_backoff() and not self.begin(*peers_ahead):
            self._stall_transfer_times_s.append(self._now())
            log.warning(
                "this leader is stalled while applying log records that %s already applied: transferring leadership",
                " and ".join(peers_ahead),
            )

    def _check_disk_space(self) -> None:
        """Transfer leadership to a replica with free disk space if this leader's disk is full."""
        if self._backlog.health.is_full and not self.active:
            peers_with_space = [peer for peer in self._transport.peers() if not self._backlog.get_health(peer).is_full]
            if peers_with_space and not self.begin(*peers_with_space):
                candidates = " or ".join(peers_with_space)
                log.warning(
                    "transferring leadership to replica %s, which has free disk space: %s",
                    candidates,
                    self._backlog.health.message,
                )


# Decides when a follower with a higher `leader_priority` has been healthy for long enough to take over.
#
# Elections ignore priorities, so that a preferred replica that is down cannot delay them. The winner transfers
# leadership afterwards. Each replica announces its own priority, so replicas with different versions of cluster.yml
# cannot pass leadership back and forth.


PROBATION_S: Final = 30.0
"""Time for which a preferred follower must be healthy and current before it gets leadership."""
RELAPSES_MAX: Final = 5
"""The probation doubles each time the replica loses leadership again, up to this many times."""
RELAPSE_MEMORY_S: Final = 3600.0
LAPSE_S_MAX: Final = 1.5
"""A follower may be unready for this long without restarting its probation, for example during a large batch."""


class Probation:
    """Tracks for how long each preferred follower has been ready to lead, and how often it has lost leadership."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._leader: str | None = None
        self._losses_s = defaultdict[str, deque[float]](lambda: deque(maxlen=RELAPSES_MAX + 1))
        """Per replica, the recent times at which another replica succeeded it as leader."""
        self._ready_spans_s: dict[str, tuple[float, float]] = {}
        """Per follower, the first and the latest time of its current period of readiness."""

    def observe_leader(self, leader: str | None) -> None:
        """Note the current leader. Followers call this too, because any of them may lead after the next relapse."""
        if leader is not None and leader != self._leader:
            if self._leader is not None:
                self._losses_s[self._leader].append(self._now())
            self._leader = leader
            self.restart()

    def restart(self) -> None:
        """Start the probation of every follower again."""
        self._ready_spans_s.clear()

    def select_proven(self, ready_peers: Iterable[str]) -> list[str]:
        """Record which preferred followers are ready now, and return those that have passed their probation."""
        now_s, proven_peers = self._now(), []
        for peer in ready_peers:
            first_s, latest_s = self._ready_spans_s.get(peer, (now_s, now_s))
            first_s = first_s if now_s - latest_s <= LAPSE_S_MAX else now_s
            self._ready_spans_s[peer] = first_s, now_s
            loss_count = sum(now_s - lost_s < RELAPSE_MEMORY_S for lost_s in self._losses_s[peer])
            if now_s - first_s >= PROBATION_S * 2 ** max(loss_count - 1, 0):
                proven_peers.append(peer)
        return proven_peers
