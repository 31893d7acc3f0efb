"""Runs the marketplace recipe for 32 concurrent buyers while a leader is killed, on one group and on three.

The test executes the recipe's own functions. Each buyer's results must not depend on the number of groups, on the other
buyers or on the crash, and a second run of every order must return them again.
"""

import io
import os
import random
import signal
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from decimal import Decimal
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import grpc
import pytest

from operations.common.cluster_file import load_folder_config
from postingengine import AMOUNT_ALL, Client, Outcome, PaymentResult
from postingengine.testing import Engine
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, SplitAccountRequest
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from tests.support.manual.examples import PRINTED_ADDRESS, read_examples
from tests.support.paths import ROOT

BUYERS: Final = 32
REPLICAS: Final = 3
CALL_S_MAX: Final = 120.0
CENT: Final = Decimal("0.01")
Steps = dict[str, PaymentResult]


class Order(NamedTuple):
    """One buyer's funds and order amounts, in cents."""

    buyer: str
    promo: int
    cash: int
    prices: tuple[int, int]
    """The prices of Ann's and Ben's goods."""
    shipped: int
    """The part of his price that Ben ships."""
    tip: int
    refund: int
    """The part of her price that Ann refunds."""


def plan_order(number: int) -> Order:
    """Plan an order. Some buyers cannot afford the order or the tip, and some need no cash or have almost no credit."""
    rng = random.Random(number)
    prices, tip = (rng.randint(500, 5000), rng.randint(100, 3000)), rng.randint(1, 700)
    shipped, refund = rng.randint(1, prices[1] - 1), rng.randint(1, prices[0])
    promo = (1, rng.randint(2, 500), sum(prices) + 350)[number % 3]
    shortfall = max(sum(prices) - promo, 0)
    cash = max({0: shortfall - 1, 1: shortfall + tip - 1}.get(number % 8, shortfall + tip + rng.randint(0, 900)), 1)
    return Order(f"buyer:{number}", promo, cash, prices, shipped, tip, refund)


def load_recipe(engine: Engine, client: Client) -> Any:
    """Run the recipe's page, and return its names, with `client` in place of the client that the page closes."""
    names: dict[str, Any] = {}
    with redirect_stdout(io.StringIO()):
        for example in read_examples(ROOT / "docs/recipes/marketplace.md"):
            exec(example.code.replace(f'"{PRINTED_ADDRESS}"', f"{engine.address!r}, timeout_s={CALL_S_MAX}"), names)
    names["client"] = client
    return SimpleNamespace(**names)


def run_order(recipe: Any, order: Order, on_step: Callable[[], None]) -> Steps:
    """Run all steps of an order, and return their results. It calls `on_step` after each step."""
    steps, wallets = Steps(), recipe.sign_up(order.buyer, order.promo, order.cash)

    def record(step: str, result: PaymentResult) -> bool:
        steps[step] = result
        on_step()
        return result.posted

    prices = dict(zip((recipe.ANN, recipe.BEN), order.prices, strict=True))
    if record("check out", basket := recipe.check_out(f"order:{order.buyer}", wallets, prices)):
        record("tip", recipe.tip(basket, wallets, recipe.BEN, order.tip))
        assert record("ship all", recipe.ship(basket, "parcel-1", recipe.ANN, AMOUNT_ALL)), steps
        assert record("ship a part", recipe.ship(basket, "parcel-2", recipe.BEN, order.shipped)), steps
        assert record("cancel", recipe.cancel(basket, "sold-out", recipe.BEN)), steps
        assert record("refund", recipe.refund(basket, "return-1", recipe.ANN, order.refund)), steps
    return steps


def pay_out(recipe: Any, seller: Any) -> Decimal:
    """Pay out a seller's whole balance, and return it."""
    return recipe.finish_payout("payout-49", recipe.start_payout("payout-49", seller), bank_paid=True).amount


def summarize(steps: Steps) -> dict[str, tuple[Any, ...]]:
    """Return each step's outcome, amount and legs, which do not depend on timing."""
    return {
        step: (result.outcome, result.amount, [(leg.id, leg.debit, leg.amount) for leg in result.legs])
        for step, result in steps.items()
    }


def find_leader_of(account: Any, engine: Engine, admin: Any, client: Client) -> int:
    """Return the process id of the leader of an account's group."""
    group = client.balance(account).read_at.group
    leader = admin.DescribeCluster(DescribeClusterRequest(), timeout=CALL_S_MAX).groups[group].leader
    replicas = [replica.id for replica in load_folder_config(engine.folder).groups[group].replicas]
    return engine.node_process_ids[group * REPLICAS + replicas.index(leader)]


def run_marketplace(groups: int, orders: Sequence[Order]) -> tuple[list[Any], list[Decimal], dict[str, Any]]:
    """Return the results of the orders, the payouts, and the final balances of all accounts."""
    with Engine(groups=groups, replicas=REPLICAS) as engine, grpc.insecure_channel(engine.address) as channel:
        client, admin = engine.client(timeout_s=CALL_S_MAX), AdminServiceStub(channel)
        recipe = load_recipe(engine, client)
        if groups > 1:
            request = SplitAccountRequest(account=recipe.COMMISSION.bytes, buckets=groups)
            admin.SplitAccount(request, timeout=CALL_S_MAX)
        client.post_payment = partial(client.post_payment, balances=True)
        leader, finished_steps = find_leader_of(recipe.ANN, engine, admin, client), threading.Semaphore(0)
        with ThreadPoolExecutor(BUYERS) as buyers:
            running = [buyers.submit(run_order, recipe, order, finished_steps.release) for order in orders]
            for _ in range(3 * BUYERS):
                assert finished_steps.acquire(timeout=CALL_S_MAX)
            os.kill(leader, signal.SIGKILL)
            assert not all(order.done() for order in running)
            results = [order.result() for order in running]
            payouts = [pay_out(recipe, seller) for seller in (recipe.ANN, recipe.BEN)]
            retries = list(buyers.map(lambda order: run_order(recipe, order, lambda: None), orders))

        statement = {entry.transfer_id: entry.running_balance * CENT for entry in client.statement(recipe.ANN)}
        for steps, retried_steps in zip(results, retries, strict=True):
            assert summarize(retried_steps) == summarize(steps)
            assert all(result.replayed for result in retried_steps.values())
            if "ship all" in steps:
                for leg, retry in zip(steps["ship all"].legs, retried_steps["ship all"].legs, strict=True):
                    assert leg.credit_balance is not None, leg.balances_fault
                    assert (leg.debit_balance, leg.credit_balance) == (retry.debit_balance, retry.credit_balance)
                    assert statement.get(leg.id, leg.credit_balance) == leg.credit_balance
        balances = {account.name: account.balance[:4] for account in client.find_accounts()}
        assert client.totals().ledgers["EUR"].balance == client.balance(recipe.ANN).posted == 0
        return [summarize(steps) for steps in results], payouts, balances


@pytest.mark.long
def test_marketplace_example_gives_same_results_on_one_and_three_groups_despite_leader_kill() -> None:
    orders = [plan_order(number) for number in range(BUYERS)]
    results, payouts, balances = run_marketplace(1, orders)
    assert run_marketplace(3, orders) == (results, payouts, balances)

    refusals = {step for steps in results for step, (outcome, *_) in steps.items() if outcome is not Outcome.POSTED}
    assert refusals == {"check out", "tip"}
    assert all(payouts)
    assert not any(debits or credits for _, _, debits, credits in balances.values()), "something is still reserved"
    for order, steps in zip(orders, results, strict=True):
        price, spare = sum(order.prices), order.promo + order.cash - sum(order.prices)
        if spare < 0:
            assert steps["check out"][:2] == (Outcome.INSUFFICIENT_FUNDS, 0), order
            continue
        tip = order.tip if spare >= order.tip else 0
        cents = [price, tip, order.prices[0], order.shipped, order.prices[1] - order.shipped, order.refund]
        assert [amount / CENT for _, amount, _ in steps.values()] == cents, order
        legs = steps["check out"][2]
        assert sum(amount for _, source, amount in legs if source == legs[0][1]) == min(order.promo, price) * CENT
    assert any(order.cash < order.tip <= order.promo - sum(order.prices) for order in orders), "credit paid no tip"
