"""Runs each Python recipe with each account control on its customers' accounts, as a reader's accounts may have."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import pytest

import postingengine
from postingengine import Account, AccountFlag, Client, Flag, Limits, NotFound, Side, id_of_name
from tests.support.manual.example_cluster import ExampleCluster
from tests.support.manual.examples import read_examples, run_examples
from tests.support.paths import ROOT

RECIPES: Final = [
    page
    for page in sorted(ROOT.glob("docs/recipes/*.md"))
    if all(example.language == "python" for example in read_examples(page))
]
HIGH, LOW = 10**9, 2000
UNREACHED_CONTROLS: Final[dict[str, dict[str, Any]]] = {
    "high maximum": {"balance_max": HIGH},
    "high velocity limits": {"debit_limits": Limits(HIGH, HIGH, HIGH), "credit_limits": Limits(HIGH, HIGH, HIGH)},
}
"""Controls that no recipe comes near, and that therefore must not change any output."""
CONTROLS: Final = UNREACHED_CONTROLS | {
    "overdraft": {"overdraft_limit": LOW},
    "low maximum": {"balance_max": LOW},
    "low debit limit": {"debit_limits": Limits(day_max=LOW)},
    "low credit limit": {"credit_limits": Limits(day_max=LOW)},
    "debits blocked": {"debit_block": "Case 1"},
    "credits blocked": {"credit_block": "Case 1"},
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ExampleCluster]:
    example_cluster = ExampleCluster(tmp_path)
    try:
        example_cluster.start_without_supervisor()
        yield example_cluster
    finally:
        example_cluster.stop()


def run_with_control(page: Path, control: str, cluster: ExampleCluster) -> list[Account]:
    """Run a recipe with ids of its own, and return its accounts with a balance limit, which all get the control."""
    customers = []

    def build_account(*arguments: Any, **fields: Any) -> Account:
        account = Account(*arguments, **fields)
        if account.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
            customers.append(account := replace(account, **CONTROLS[control] | fields))
        return account

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(postingengine, "Account", build_account)
        patch.setattr(
            postingengine, "id_of_name", lambda name, key=None: id_of_name(f"{page.stem}/{control}/{name}", key=key)
        )
        if control in UNREACHED_CONTROLS:
            assert run_examples(read_examples(page), cluster, {}) == [], control
        else:
            with suppress(NotFound, TypeError, ValueError):  # A recipe may stop, or need a refused step's result.
                run_examples(read_examples(page), cluster, {})
    return customers


def list_sweeps_past_zero(client: Client, account: Account) -> Iterator[object]:
    """Yield the entries in which a sweep paid out more than the account had, or paid in more than it owed."""
    for entry in client.statement(account.id):
        flag, sign = (Flag.BALANCING_DEBIT, -1) if entry.side is Side.DEBIT else (Flag.BALANCING_CREDIT, 1)
        if entry.amount and sign * entry.running_balance > 0:
            for leg, next_leg in pairwise([*(stored.transfer for stored in client.chain(entry.transfer_id)), None]):
                is_source_of_payment = next_leg is not None and next_leg.flags & Flag.REMAINDER
                if leg.id == entry.transfer_id and leg.flags & flag and not is_source_of_payment:
                    yield entry


@pytest.mark.long
def test_no_account_control_makes_a_recipe_give_money_away_or_lift_a_block(cluster: ExampleCluster) -> None:
    with Client(cluster.address) as client:
        for page in RECIPES:
            for control in CONTROLS:
                customers = run_with_control(page, control, cluster)
                assert customers
                for account in customers:
                    state, case = client.account(account.id), f"{page.name}, {control}"
                    assert list(list_sweeps_past_zero(client, account)) == [], case
                    assert (state.debit_block, state.credit_block) == (account.debit_block, account.credit_block), case
