"""Decides when a follower with a higher `leader_priority` has been healthy for long enough to take over.

Elections ignore priorities, so that a preferred replica that is down cannot delay them. The winner transfers leadership
afterwards. Each replica announces its own priority, so replicas with different versions of cluster.yml cannot pass
leadership back and forth.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Final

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
