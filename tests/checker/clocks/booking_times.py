"""Starts the groups' clocks, and checks that booking times have the order of the requests."""

from itertools import takewhile

from tests.checker.clocks.schedules import DAY_S
from tests.checker.history import History
from tests.checker.responses import POSTED
from tests.checker.scenario import Clock, Scenario
from tests.checker.violations import Violation
from tests.equality.cluster import Cluster


def _shares_time(scenario: Scenario) -> bool:
    errors_s = [abs(command.ahead_s) for command in scenario.commands() if isinstance(command, Clock)]
    return bool(errors_s) and max(errors_s) < DAY_S


def set_up_clocks(cluster: Cluster, scenario: Scenario) -> None:
    """Let the groups share their time if the scenario sets clocks less than a day wrong, and set the first clocks."""
    for node in cluster.nodes:
        node.shares_time = _shares_time(scenario)
    for clock in takewhile(lambda command: isinstance(command, Clock), scenario.commands()):
        cluster.nodes[clock.group % len(cluster.nodes)].skew_s = clock.ahead_s


def check_booking_times(history: History) -> None:
    """Raise `Violation` if a transfer is booked before one that was acknowledged before it was sent."""
    if not _shares_time(history.scenario):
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
