"""Interrupts chains with resolved plans at each call, and allows no known difference from one group."""

import pytest

from tests.checker.runner import sweep
from tests.checker.scenario import parse_script
from tests.support.seeds import pairwise_cases

ACCOUNTS = """
groups 3
account bank home=0
account ann home=0 limit=debits
account bob home=1 limit=debits
account eve home=2
post bank ann 20 id=in1
post bank bob 20 id=in2
"""
SCRIPTS = {
    "several coordinators": """
        reserve ann bob 5 id=h1
        reserve bob ann 5 id=h2
        release ann bob id=r1 of=h1 + commit bob ann 3 id=r2 of=h2 ! {action}
        & commit bob ann all id=rival of=h2 @other
        transfer r1
        transfer h2
    """,
    "all that is left": """
        reserve ann bob 5 id=h
        commit ann bob all id=c of=h + post bob eve 25 id=fee ! {action}
        & release ann bob id=rival of=h @other
    """,
    "remainder of a reservation changes": """
        reserve ann bob 5 id=h
        commit ann bob all id=c of=h + post bob eve 1 id=fee ! {action}
        & commit ann bob 2 id=rival of=h flags=KEEP_REST @other
    """,
    "remainder of a local payment changes": """
        post ann bank 5 id=p
        reverse ann bank all id=r of=p + post ann eve 1 id=fee ! {action}
        & reverse ann bank 2 id=rival of=p @other
    """,
    "coordinators without a leg": """
        post ann bank 5 id=p1 + post bank bob 1 id=x1
        post ann bank 7 id=p2 + post bank eve 1 id=x2
        reverse ann bank all id=r1 of=p1 + reverse ann bank 7 id=r2 of=p2 ! {action}
        & reverse ann bank all id=rival of=p1 @other
        transfer p1
    """,
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "action", "split"),
    pairwise_cases(SCRIPTS, ["stop", "kill", "restart"], {"plain": "", "split": "split ann\nsplit bob"}),
)
def test_interrupted_cross_group_chains_of_dependent_transfers_respond_like_a_single_group(
    name: str, action: str, split: str
) -> None:
    script = f"{ACCOUNTS}{split}{SCRIPTS[name].format(action=action)}read ann\nread bob"
    for history in sweep(parse_script(script), seed=1):
        assert not (history.violation or history.known), history.format()
