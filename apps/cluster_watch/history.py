"""What the plots show: one point for each look at the cluster; None, a gap, where somebody was silent."""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from apps.cluster_watch.metrics import Figures, are_of_one, observed, per_s, per_s_by, quantile, quantile_of
from apps.cluster_watch.snapshot import Snapshot

POINTS_MAX: Final = 600
ENDS_S: Final = 300
"""How far back outcomes are counted."""
WAITED_LOOKS: Final = 5
"""Over so many looks it is said how long callers waited: few may post between two."""
LINES_MAX: Final = 8
"""Groups with a line of their own: more could not be told apart."""
MS_PER_S: Final = 1000
TRANSFERS: Final = ("post", "reserve", "commit", "release", "reverse")
DECIDED: Final = ("local", "decide")
"""The steps by which a group decides a transfer; in all others it follows another group."""
POSTING: Final = ("PostTransfers", "StreamTransfers")

Pair = tuple[Figures, Figures]


class Point(NamedTuple):
    """Between two looks."""

    at_s: float
    """Seconds since 1970."""
    transfers: list[float | None]
    """That each group decided, a second."""
    refused: list[float | None]
    """Of all transfers, a second."""
    waited: list[float | None]
    """How long callers waited for an answer, milliseconds: the median, and the 99th percentile."""


class History:
    """The last quarter of an hour."""

    def __init__(self) -> None:
        self.points: deque[Point] = deque(maxlen=POINTS_MAX)
        self._seen: deque[Snapshot] = deque(maxlen=WAITED_LOOKS)
        self._ends: deque[tuple[float, Counter[str]]] = deque()
        self.ends_s: float = 0
        """Over how long `ends` counts: `ENDS_S`, but soon after the first look."""

    def add(self, now: Snapshot) -> Point:
        """Take in another look."""
        before = self._seen[-1] if self._seen else None
        routers = list(_pairs(before, now))
        self._ends.append((now.at_s, _ends(routers)))
        self.ends_s = min(ENDS_S, self.ends_s + (now.at_s - before.at_s if before else 0))
        while self._ends[0][0] < now.at_s - ENDS_S:
            self._ends.popleft()
        waited = [
            observed(since, figures, "router_request_seconds", method=method)
            for since, figures in _pairs(self._seen[0] if self._seen else None, now)
            for method in POSTING
        ]
        point = Point(
            now.at_s,
            [_decided_per_s(before, now, number) for number in range(min(LINES_MAX, len(now.groups)))],
            [_refused_per_s(routers)],
            [_ms(quantile_of(waited, share)) for share in (0.5, 0.99)],
        )
        self._seen.append(now)
        self.points.append(point)
        return point

    @property
    def syncs(self) -> dict[str, float | None]:
        """How long all but one of a hundred syncs of each replica's disk took of late, milliseconds."""
        if not self._seen:
            return {}
        since = {one.name: one.figures for one in self._seen[0].processes}
        replicas = (one for group in self._seen[-1].groups for one in group.replicas)
        return {one.name: _ms(quantile(since.get(one.name), one.figures, "sync_seconds", 0.99)) for one in replicas}

    @property
    def ends(self) -> list[tuple[str, int]]:
        """How callers' transfers ended of late, by outcome, the most frequent first. Those that got none are there
        by the reason: whoever asks again is counted again."""
        total: Counter[str] = sum((ends for _, ends in self._ends), Counter())
        return total.most_common()


def _decided_per_s(before: Snapshot | None, now: Snapshot, number: int) -> float | None:
    """Return how many transfers a group decides; None unless the replica that leads it told its figures twice."""
    group = now.groups[number]
    if before is None or group.figures is None or number >= len(before.groups):
        return None
    since = next((one.figures for one in before.groups[number].replicas if one.name == group.leader_name), None)
    if not are_of_one(since, group.figures):
        return None
    sorts = [(kind, step) for kind in TRANSFERS for step in DECIDED]
    return sum(per_s(since, group.figures, "journal_rows_total", kind=kind, step=step) or 0.0 for kind, step in sorts)


def _pairs(before: Snapshot | None, now: Snapshot) -> Iterator[Pair]:
    """Yield what each router told twice."""
    since = {} if before is None else {one.name: one.figures for one in before.routers}
    for one in now.routers:
        if (earlier := since.get(one.name)) is not None and one.figures is not None:
            yield earlier, one.figures


def _ends(routers: Iterable[Pair]) -> Counter[str]:
    found: Counter[str] = Counter()
    for before, now in routers:
        for outcome, rate in per_s_by(before, now, "router_transfers_total", "outcome").items():
            found[outcome] += round(rate * (now.at_s - before.at_s))
        for reason, rate in per_s_by(before, now, "router_transfers_unanswered_total", "reason").items():
            found[f"unanswered: {reason}"] += round(rate * (now.at_s - before.at_s))
    return found


def _refused_per_s(routers: Sequence[Pair]) -> float | None:
    """Return None where no router told its figures twice."""
    rates = [per_s_by(before, now, "router_transfers_total", "outcome") for before, now in routers]
    return sum(rate for one in rates for outcome, rate in one.items() if outcome != "posted") if rates else None


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * MS_PER_S, 2)
