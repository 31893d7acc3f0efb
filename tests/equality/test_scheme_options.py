"""Tests that the options of payment schemes work and race safely across groups."""

import pytest

from tests.checker.runner import sweep
from tests.checker.scenario import parse_script
from tests.support.router.split_cluster import run_scenario

HOMES = {"ann": 0, "amy": 0, "bob": 1}
HISTORY = """
account ann
account amy
account bob limit=debits
reserve ann bob 9 id=hold
post ann bob 9 id=paid
"""
REQUESTS = {
    "commit ann bob 12 id=t of=hold flags=FORCE": "POSTED",
    "adjust ann bob 12 id=t of=hold flags=EXPECTS_TOTAL expects=9": "POSTED",
    "release ann bob 0 id=t of=late flags=OR_PREVENT": "RESERVATION_PREVENTED",
    "reverse ann bob 12 id=t of=paid flags=UP_TO_AVAILABLE": "POSTED",
    "reverse ann bob 1 id=t of=paid flags=EXPECTS_TOTAL": "POSTED",
    "post bob ann 12 id=t flags=BALANCING_DEBIT + post amy ann 2 id=u flags=REMAINDER": "POSTED, POSTED",
}
RACES = {
    "a release overtakes its reservation": (
        "reserve ann bob 5 id=late",
        "release ann bob 0 id=u of=late flags=OR_PREVENT",
        "read ann,bob",
    ),
    "a reservation overtakes its release": (
        "release ann bob 0 id=t of=late flags=OR_PREVENT",
        "reserve ann bob 5 id=late",
        "read ann,bob",
    ),
    "two increments": (
        "adjust ann bob 12 id=t of=hold flags=EXPECTS_TOTAL expects=9",
        "adjust ann bob 11 id=u of=hold flags=EXPECTS_TOTAL expects=9",
    ),
    "two refunds": (
        "reverse ann bob 2 id=t of=paid flags=EXPECTS_TOTAL + post amy ann 1 id=fee",
        "reverse ann bob 3 id=u of=paid flags=EXPECTS_TOTAL",
    ),
    "a forced commit and a release": ("commit ann bob 12 id=t of=hold flags=FORCE", "release ann bob 0 id=u of=hold"),
    "a recall and a withdrawal": ("reverse ann bob all id=t of=paid flags=UP_TO_AVAILABLE", "post bob amy 4 id=u"),
}


@pytest.mark.parametrize("request_line", REQUESTS)
def test_option_works_between_groups(request_line: str) -> None:
    assert run_scenario(HOMES, HISTORY, lambda cluster: cluster.send(request_line)) == REQUESTS[request_line]


@pytest.mark.long
@pytest.mark.parametrize("action", ["delay", "kill"])
@pytest.mark.parametrize("race", RACES)
def test_race_at_any_call_has_a_serial_order(race: str, action: str) -> None:
    request_line, *rivals = RACES[race]
    accounts = "account ann home=0\naccount amy home=0\naccount bob home=1 limit=debits"
    setup = "reserve ann bob 9 id=hold\npost ann bob 9 id=paid"
    lines = ["groups 2", accounts, setup, f"{request_line} ! {action}", *(f"& {rival} @other" for rival in rivals)]

    for history in sweep(parse_script("\n".join(lines)), 1):
        assert not (history.violation or history.known), f"{history.violation}\n{history.format()}"
