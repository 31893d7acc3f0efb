"""The randomly drawn fault plan, the cluster shape and the report of one multi-group simulation run."""

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.simulation.groups.wire import Weather
from tests.simulation.rng import obsessions

OTHER_BODIES = 0.08
OTHER_BODIES_FOCUS = 0.4
"""The probability that an id is reused with different transfer fields, under the "bodies" focus."""
TOO_MUCH_FOCUS = 0.4
"""The probability that a transfer exceeds the available funds, under the "refusals" focus."""
RACES = 0.06
RACES_FOCUS = 0.6
"""The probability that two different transfers with one id are sent at once, under the "bodies" focus."""
BURSTS = 0.15
BURSTS_FOCUS = 0.8
"""The probability that a call holds many plain posts, which routers send as runs, under the "runs" focus."""
ACTIONS = {
    "crash_leader": 8,
    "crash_replica": 4,
    "crash_group": 2,
    "crash_router": 5,
    "failpoint": 14,
    "isolate_leader": 5,
    "hand_over": 3,
    "cut": 8,
    "mend": 16,
    "restart": 40,
    "slow": 4,
    "skew": 2,
    "settings": 2,
}
"""The possible faults and repairs, with their relative weights."""


@dataclass(frozen=True)
class Plan:
    """The intensity of faults and load in one run, drawn from the seed."""

    weather: Weather
    act_every_s: float
    client_every_s: float
    clients: int
    raft: bool
    weights: tuple[float, ...]

    @staticmethod
    def drawn(rng: random.Random, raft: bool) -> Plan:
        rough = rng.choice((0.0, 0.3, 1.0))
        weather = Weather(
            lost=rough * rng.choice((0.0, 0.02, 0.08)),
            reset=rough * rng.choice((0.0, 0.02, 0.08)),
            twice=rough * rng.choice((0.0, 0.1, 0.3)),
            late=rough * rng.choice((0.0, 0.02, 0.1)),
            delay_s=rng.choice((0.002, 0.01, 0.04)),
        )
        return Plan(
            weather,
            act_every_s=rng.choice((0.05, 0.15, 0.4)),
            client_every_s=rng.choice((0.05, 0.1, 0.2)),
            clients=rng.choice((2, 3)),
            raft=raft,
            weights=obsessions(rng, ACTIONS),
        )


class Shape(NamedTuple):
    """The cluster topology and workload focus to simulate."""

    groups: int = 3
    raft: bool = False
    focus: str | None = None
    """The optional emphasis of the run.

    "bodies" reuses many ids with different fields, "refusals" overdraws often, "runs" sends mostly batches of plain
    posts, and "growth" adds a group in every seed.
    """
    grows: int = 0
    """The number of groups added during the run, each of which takes half of an initial group's accounts."""
    is_upgrading: bool = False
    """Whether group 0 rejects runs until the faults are repaired, as if one of its replicas ran an earlier release."""


@dataclass
class Story:
    """The event log and the counters of one simulation run."""

    events: list[str] = field(default_factory=list)
    told: int = 0
    unknown: int = 0
    indexes: int = 0
    steps: int = 0
    crashes: int = 0
    raft: bool = False
    grown: int = 0
    """The number of new groups that received their accounts during the fault phase."""
    run_counts: Counter[str] = field(default_factory=Counter)
    """How often each of `truth.RUN_EVENTS` occurred."""
