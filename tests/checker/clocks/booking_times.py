"""Starts the groups' clocks, and checks that booking times have the order of the requests."""

from itertools import takewhile

from tests.checker.history import History
from tests.checker.responses import POSTED
from tests.checker.scenario import Clock, Scenario
from tests.checker.violations import Violation
from tests.equality.cluster import Cluster


def _sets_clocks(scenario: Scenario) -> bool:
    return any(isinstance(command, Clock) for command in scenario.commands())


def set_up_clocks(cluster: Cluster, scenario: Scenario) -> None:
    """Let the groups share their time if the scenario sets clocks, and apply its first such commands."""
    for node in cluster.nodes:
        node.shares_time = _sets_clocks(scenario)
    for clock in takewhile(lambda command: isinstance(command, Clock), scenario.commands()):
        cluster.nodes[clock.group % len(cluster.nodes)].skew_s = clock.ahead_s


def check_booking_times(history: History) -> None:
    """Raise `Violation` if a transfer is booked before one that was acknowledged before it was sent."""
    if not _sets_clocks(history.scenario):
        return
    posted = [step for step in history.steps if step.chain and step.booked_s and step.response.startswith(POSTED)]
    ids = [step.chain[0].id for step in posted]
    posted = [step for step, name in zip(posted, ids, strict=True) if ids.count(name) == 1]  # A retry has no new time.
    for earlier in posted:
        for later in posted:
            if earlier.end_s <= later.start_s and later.booked_s <= earlier.booked_s:
                raise Violation(
                    "booking times are out of order",
                    f"`{later}` was sent after `{earlier}` had posted, "
                    f"and is booked {earlier.booked_s - later.booked_s:.4f} s before it",
                )
