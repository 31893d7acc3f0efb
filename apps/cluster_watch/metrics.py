"""The metrics that one process told at one moment, and what two such moments say: rates and quantiles.

None stands for what nobody told, never 0: a process that is silent, or was started between the two, leaves a gap.
"""

from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Final

from prometheus_client.parser import text_string_to_metric_families

PREFIX: Final = "posting_engine_"
"""Left out of the names here."""
STARTED: Final = "process_start_time_seconds"

Labels = Mapping[str, str]


class Figures:
    """Every sample, by its name as Prometheus has it, such as `journal_rows_total`."""

    def __init__(self, at_s: float, text: str) -> None:
        """Read the text format; raises ValueError. at_s: when it was told, on the monotonic clock."""
        self.at_s = at_s
        self._samples: dict[str, list[tuple[Labels, float]]] = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                self._samples.setdefault(sample.name.removeprefix(PREFIX), []).append((sample.labels, sample.value))

    def total(self, name: str, **labels: str) -> float | None:
        """Return the sum of the samples that have these labels; None without any."""
        found = self._having(name, labels)
        return sum(value for _, value in found) if found else None

    def by(self, name: str, label: str, **labels: str) -> dict[str, float]:
        """Return the same for each value of one more label."""
        sums: dict[str, float] = {}
        for own, value in self._having(name, labels):
            if label in own:
                sums[own[label]] = sums.get(own[label], 0.0) + value
        return sums

    def _having(self, name: str, labels: Labels) -> list[tuple[Labels, float]]:
        samples = self._samples.get(name, [])
        return [one for one in samples if labels.items() <= one[0].items()] if labels else samples


def are_of_one(before: Figures | None, now: Figures | None) -> bool:
    """Whether two readings can be compared: the same process told them, the second later."""
    if before is None or now is None or now.at_s <= before.at_s:
        return False
    return before.total(STARTED) == now.total(STARTED)


def per_s(before: Figures | None, now: Figures | None, counter: str, **labels: str) -> float | None:
    """Return how fast a counter grew."""
    if before is None or now is None or not are_of_one(before, now):
        return None
    after = now.total(counter, **labels)
    # A counter with labels begins with the first event of its sort.
    since = before.total(counter, **labels) or 0.0
    return None if after is None or after < since else (after - since) / (now.at_s - before.at_s)


def per_s_by(before: Figures | None, now: Figures | None, counter: str, label: str, **labels: str) -> dict[str, float]:
    """Return the same for each value of a label; those that did not grow are left out."""
    if before is None or now is None or not are_of_one(before, now):
        return {}
    since, seconds = before.by(counter, label, **labels), now.at_s - before.at_s
    grown = {value: count - since.get(value, 0.0) for value, count in now.by(counter, label, **labels).items()}
    return {value: count / seconds for value, count in grown.items() if count > 0}


def quantile(before: Figures | None, now: Figures | None, histogram: str, share: float, **labels: str) -> float | None:
    """Return what a share (0 to 1) of the observations between two moments did not exceed, as Prometheus estimates it;
    None if there were none."""
    return quantile_of([observed(before, now, histogram, **labels)], share)


def observed(before: Figures | None, now: Figures | None, histogram: str, **labels: str) -> dict[float, float]:
    """Return how many observations between two moments were within each bound."""
    if before is None or now is None or not are_of_one(before, now):
        return {}
    since = before.by(f"{histogram}_bucket", "le", **labels)
    counts = now.by(f"{histogram}_bucket", "le", **labels)
    return {float(bound): count - since.get(bound, 0.0) for bound, count in counts.items()}


def quantile_of(observations: Iterable[Mapping[float, float]], share: float) -> float | None:
    """Return the same over all that several processes or methods observed, by the same bounds."""
    within: dict[float, float] = {}
    for one in observations:
        for bound, count in one.items():
            within[bound] = within.get(bound, 0.0) + count
    grown = sorted(within.items())
    if not grown or grown[-1][1] <= 0:
        return None
    wanted = share * grown[-1][1]
    for (lower, below), (upper, count) in pairwise([(0.0, 0.0), *grown]):
        if count >= wanted and count > below:
            return lower if upper == float("inf") else lower + (upper - lower) * (wanted - below) / (count - below)
    return None
