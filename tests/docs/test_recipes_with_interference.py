"""Runs each Python recipe with payments of several legs, with a crash and a retry, and with a concurrent change.

A disturbed recipe must end with the balances and the states of disputes that an undisturbed run has.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest

import postingengine
from postingengine import Account, AccountFlag, Client, Id, Pay, Payment, Side, as_id, id_for, id_of_name
from tests.support.manual.example_cluster import ExampleCluster
from tests.support.manual.examples import read_examples, run_examples
from tests.support.paths import ROOT

pytestmark = pytest.mark.long

RECIPES: Final = [
    page
    for page in sorted(ROOT.glob("docs/recipes/*.md"))
    if page.stem == "lending" or all(example.language == "python" for example in read_examples(page))
]
WRITES: Final = ("post_payment", "post_chain", "commit", "annotate", "update_account")
VOUCHER_CENTS: Final = 500
_run_numbers: Final = count()
for_each_recipe: Final = pytest.mark.parametrize("page", RECIPES, ids=lambda page: page.stem)


class Crash(Exception):
    """Ends a recipe after a write has taken effect, but before the recipe has its result."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ExampleCluster]:
    example_cluster = ExampleCluster(tmp_path_factory.mktemp("recipes"))
    try:
        example_cluster.start_without_supervisor()
        yield example_cluster
    finally:
        example_cluster.stop()


@pytest.fixture(scope="module")
def observer(cluster: ExampleCluster) -> Iterator[Client]:
    with Client(cluster.address) as client:
        yield client


class RecipeRun:
    """Runs one recipe on accounts of its own, and interferes with one of its writes or with its payments."""

    def __init__(self, page: Path, cluster: ExampleCluster, observer: Client) -> None:
        self.page, self.cluster, self.observer, self.salt = page, cluster, observer, next(_run_numbers)
        self.accounts, self.vouchers = dict[bytes, Account](), dict[bytes, Id]()
        self.write_count, self.crash_at, self.change_at, self.uses_vouchers = 0, -1, -1, False

    def run(self) -> None:
        client_class = type("DisturbedClient", (Client,), {name: self._wrap_write(name) for name in WRITES})
        with pytest.MonkeyPatch.context() as patch, suppress(Crash):
            patch.setattr(postingengine, "Client", client_class)
            patch.setattr(postingengine, "Account", self._build_account)
            patch.setattr(
                postingengine, "id_of_name", lambda name, key=None: id_of_name(f"{self.salt}/{name}", key=key)
            )
            run_examples([block for block in read_examples(self.page) if block.language == "python"], self.cluster, {})

    def read_end_state(self) -> list[object]:
        """Return each account's balances, which include its voucher's, and the states of its disputes."""
        state = list[object]()
        for id in self.accounts:
            balances = self.observer.balances([id, self.vouchers[id]] if id in self.vouchers else [id])
            disputes = [
                leg.annotations.get("dispute") for leg in self.observer.find_transfers(account=id, side=Side.CREDIT)
            ]
            amounts = sum(balance.posted for balance in balances), sum(balance.available for balance in balances)
            state.append((amounts, list(filter(None, disputes))))
        return state

    def _build_account(self, *arguments: Any, **fields: Any) -> Account:
        account = Account(*arguments, **fields)
        return self.accounts.setdefault(as_id(account.id), account)

    def _wrap_write(self, name: str) -> Callable[..., object]:
        def write(client: Client, *arguments: Any, **fields: Any) -> object:
            self.write_count += 1
            if self.write_count == self.change_at:
                self._change_everything()
            if name == "post_payment" and self.uses_vouchers and self._is_purchase(arguments[0]):
                arguments = (self._add_voucher(arguments[0]),)
            result = getattr(Client, name)(client, *arguments, **fields)
            if self.write_count == self.crash_at:
                raise Crash
            return result

        return write

    def _change_everything(self) -> None:
        """Give every account and transfer a new version, as a nightly job might."""
        for id in self.accounts:
            self.observer.update_account(self.observer.account(id).changed(metadata={"reviewed": "yes"}))
        for transfer_id in {
            leg.transfer.id for id in self.accounts for leg in self.observer.find_transfers(account=id)
        }:
            assert self.observer.annotate(transfer_id, {"reconciled": "yes"}).applied

    def _is_purchase(self, payment: Payment) -> bool:
        """Return whether a customer pays at once from one account."""
        action = payment.action
        if not isinstance(action, Pay) or action.reserve or payment.flags or len(action.sources) > 1:
            return False
        return self.accounts[as_id(action.sources[0])].code == 200

    def _add_voucher(self, payment: Payment) -> Payment:
        """Move a part of the payer's money to a voucher, and return the payment from both accounts."""
        (payer,), ledger = payment.action.sources, payment.ledger
        voucher = self.vouchers.setdefault(as_id(payer), id_for(payer, "voucher"))
        self.observer.create_account(Account(voucher, ledger, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS))
        self.observer.post(payer, voucher, VOUCHER_CENTS, ledger=ledger, id=id_for(payment.id, "voucher"))
        return replace(payment, action=payment.action._replace(sources=[voucher, payer]))


def run_undisturbed(page: Path, cluster: ExampleCluster, observer: Client) -> tuple[list[object], int]:
    """Return a recipe's end state and its number of writes."""
    recipe = RecipeRun(page, cluster, observer)
    recipe.run()
    assert recipe.accounts and recipe.write_count
    return recipe.read_end_state(), recipe.write_count


@for_each_recipe
def test_recipe_handles_payments_of_several_legs(page: Path, cluster: ExampleCluster, observer: Client) -> None:
    expected_state, _ = run_undisturbed(page, cluster, observer)
    recipe = RecipeRun(page, cluster, observer)
    recipe.uses_vouchers = True
    for _ in range(2):
        recipe.run()
        assert recipe.read_end_state() == expected_state


@for_each_recipe
@pytest.mark.parametrize("disturbance", ["crash_at", "change_at"])
def test_second_run_completes_a_recipe_that_was_disturbed_at_any_write(
    page: Path, disturbance: str, cluster: ExampleCluster, observer: Client
) -> None:
    expected_state, write_count = run_undisturbed(page, cluster, observer)
    for write_number in range(1, write_count + 1):
        recipe = RecipeRun(page, cluster, observer)
        setattr(recipe, disturbance, write_number)
        recipe.run()
        recipe.run()
        assert recipe.read_end_state() == expected_state, f"write {write_number}"
