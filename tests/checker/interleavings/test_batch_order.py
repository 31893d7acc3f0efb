"""Interrupts small batches at each call, and allows no known difference from one group."""

import pytest

from tests.checker.runner import sweep
from tests.checker.scenario import parse_script
from tests.support.seeds import pairwise_cases

ACCOUNTS = """
account pool home=0 limit=debits
account loan home=0 limit=credits
account ann home=0
account bob home=1
post ann pool 5 id=in + post loan ann 5 id=lent
"""
BATCHES = {
    "last money": "post pool bob 5 id=first ; post pool ann 5 id=second ! {action}\n& wait 1.0",
    "last room": "post bob loan 5 id=first ; post ann loan 5 id=second ! {action}\n& wait 1.0",
    "later top-up": "post pool bob 6 id=first ; post ann pool 1 id=second ! {action}\n& wait 1.0",
    "rival": "post pool bob 2 id=a ; post pool ann 2 id=b ! {action}\n& wait 1.0\n& post pool ann 2 id=r @other",
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "action", "split"),
    pairwise_cases(BATCHES, ["delay", "kill", "lose-request"], {"plain": "", "split": "split pool\nsplit loan\n"}),
)
def test_competing_transfers_of_an_interrupted_batch_apply_in_batch_order(name: str, action: str, split: str) -> None:
    for history in sweep(parse_script(ACCOUNTS + split + BATCHES[name].format(action=action)), seed=1):
        assert not (history.violation or history.known), history.format()
