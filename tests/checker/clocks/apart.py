"""Runs scenarios in groups whose times stay far apart (`schedules.generate_apart_scenario`)."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final
from unittest import mock

from chaos.generator.operations import Accounts, Read, Totals
from engine.service.clocks.clock import GroupClock
from tests.checker.clocks.schedules import DAY_S
from tests.checker.history import History
from tests.checker.order import check_order
from tests.checker.scenario import Scenario

_OTHER_GROUPS: Final = frozenset({0, 1})


def run_apart(run: Callable[[Scenario, int], Iterable[History]], scenario: Scenario, seed: int) -> Iterator[History]:
    """Run a scenario in groups that know that they are apart, although they exchange no clocks."""
    with (
        mock.patch.object(GroupClock, "apart_groups", _OTHER_GROUPS),
        mock.patch("tests.checker.runner.check_order", _check_order_without_snapshots),
    ):
        yield from run(scenario, seed)


def _check_order_without_snapshots(history: History) -> None:
    """Check the order of all steps but the reads of several accounts, which promise no common point in time."""
    for step in history.steps:
        if isinstance(step.item, Totals | Accounts) or (isinstance(step.item, Read) and "," in step.item.name):
            step.response = None
        if step.booked_s:  # The search tries this order first. Every lead is a whole number of days.
            step.booked_s %= DAY_S
    check_order(history)
