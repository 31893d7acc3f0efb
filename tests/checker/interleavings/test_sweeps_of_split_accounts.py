"""Compares a chain that captures a hold into a split account and sweeps that account with the one-group model."""

import pytest

from tests.checker.runner import sweep
from tests.checker.scenario import parse_script

SCRIPT = """
groups 3
account buyer home=2
account escrow home=0 {limit}
account seller home={seller_home} limit=debits
account fees home=1
post buyer escrow 7 id=earlier
split fees
split {order[0]}
split {order[1]}
reserve buyer escrow 100 id=hold
{chain} {interruption}
{chain} @other
reverse escrow seller 5 id=refund of=payout
reverse escrow fees all id=fee_refund of=fee
transfer payout
read escrow
read seller
read fees
"""
CHAIN = (
    "commit buyer escrow {amount} id=capture of=hold + post escrow fees 10 id=fee"
    " + post escrow seller all id=payout flags=BALANCING_DEBIT"
)


def check(amount, order=("seller", "escrow"), limit="limit=debits", seller_home=1, interruption=""):
    chain = CHAIN.format(amount=amount)
    script = SCRIPT.format(chain=chain, order=order, limit=limit, seller_home=seller_home, interruption=interruption)
    for history in sweep(parse_script(script), seed=1):
        assert not (history.violation or history.known), history.format()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("amount", ["all", 80])
@pytest.mark.parametrize("order", [("seller", "escrow"), ("escrow", "seller")], ids="-".join)
@pytest.mark.parametrize(("limit", "seller_home"), [("limit=debits", 0), ("limit=debits", 2), ("", 1)])
def test_linked_capture_and_sweep_post_regardless_of_which_account_was_split_first(amount, order, limit, seller_home):
    check(amount, order, limit, seller_home)


@pytest.mark.long
@pytest.mark.parametrize(
    ("action", "amount"),
    [
        ("stop", "all"),
        ("kill", 80),
        pytest.param("stop", 80, marks=pytest.mark.full_run),
        pytest.param("kill", "all", marks=pytest.mark.full_run),
    ],
)
def test_interrupted_sweep_of_a_split_account_matches_the_single_group_model(amount, action):
    check(amount, interruption=f"! {action}\n& post escrow buyer 6 id=conflicting @other")
