"""Runs the marketplace recipe for 32 concurrent buyers while a leader is killed, on one group and on three.

The test executes the recipe's own functions. Each buyer's results must not depend on the number of groups, on the other
buyers or on the crash, and a second run of every order must return them again.
"""

import io
import os
import random
import signal
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import grpc
import pytest

from operations.common.cluster_file import load_folder_config
from postingengine import Client, Outcome, PaymentResult, Result, id_of_name
from postingengine.testing import Engine
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, SplitAccountRequest
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from tests.support.manual.examples import PRINTED_ADDRESS, read_examples
from tests.support.paths import ROOT

BUYERS: Final = 32
REPLICAS: Final = 3
CALL_S_MAX: Final = 120.0
PAID_OUT: Final = ("seller:ann", "seller:ben", "courier")
Steps = dict[str, list[Result]]


class Order(NamedTuple):
    """One buyer's funds and order amounts, in cents."""

    buyer: str
    promo: int
    cash: int
    authorized: int
    sales: dict[str, int]
    tip: int
    refund: int
    extra_purchase: int


def plan_order(number: int) -> Order:
    """Plan an order. Some buyers cannot afford the order or the tip, and some need no cash or have no credit."""
    rng = random.Random(number)
    sales = {"seller:ann": rng.randint(500, 5000), "seller:ben": rng.randint(4, 3000)}
    authorized, tip = sum(sales.values()) + rng.randint(0, 900), rng.randint(1, 700)
    promo = (1, rng.randint(2, 500), authorized + 350)[number % 3]
    shortfall = max(authorized - promo, 0)
    cash = max({0: shortfall - 1, 1: shortfall + tip - 1}.get(number % 8, shortfall + tip + rng.randint(0, 900)), 1)
    refund, extra_purchase = rng.randint(1, sum(sales.values())), rng.randint(1, 3000)
    return Order(f"buyer:{number}", promo, cash, authorized, sales, tip, refund, extra_purchase)


def load_recipe(engine: Engine, client: Client) -> Any:
    """Run the recipe's page, and return its names, with `client` in place of the client that the page closes."""
    names: dict[str, Any] = {}
    with redirect_stdout(io.StringIO()):
        for example in read_examples(ROOT / "docs/recipes/marketplace.md"):
            exec(example.code.replace(f'"{PRINTED_ADDRESS}"', f"{engine.address!r}, timeout_s={CALL_S_MAX}"), names)
    names["client"] = client
    return SimpleNamespace(**names)


def list_leg_results(payment: PaymentResult) -> list[Any]:
    """Return the legs of a payment with the fields of `Result` that this test reads."""
    assert payment.legs
    shared = {"outcome": payment.outcome, "posted": payment.posted, "replayed": payment.replayed, "debit_balance": None}
    return [SimpleNamespace(id=leg.id, moved=leg.amount, **shared) for leg in payment.legs]


def run_order(recipe: Any, order: Order, on_step: Callable[[], None]) -> Steps:
    """Run all steps of an order, and return their results. It calls `on_step` after each step."""
    steps, name, buyer = Steps(), f"order:{order.buyer}", order.buyer

    def record(step: str, results: list[Result]) -> bool:
        steps[step] = results
        on_step()
        return all(result.posted for result in results)

    record("sign up", recipe.sign_up(buyer, order.promo, order.cash))
    if record("authorize", recipe.authorize(name, buyer, order.authorized)):
        tip = order.tip if record("tip", [recipe.add_tip(name, buyer, steps["authorize"], order.tip)]) else 0
        assert record("capture", recipe.capture(name, order.sales, tip)), steps
        assert record("split", recipe.split(name, order.sales, tip)), steps
        refund = recipe.refund(f"refund:{buyer}", steps["capture"], steps["split"], order.refund)
        assert record("refund", list_leg_results(refund)), steps
    record("pay now", recipe.pay_now(f"extra:{buyer}", buyer, "seller:ben", order.extra_purchase))
    return steps


def summarize(steps: Steps) -> dict[str, list[tuple[object, ...]]]:
    """Return the parts of an order's results that do not depend on timing. Escrow's balance depends on other buyers."""
    return {
        step: [(result.id, result.outcome, result.moved, result.debit_balance) for result in results]
        for step, results in steps.items()
    }


def find_leader_of_escrow(engine: Engine, admin: Any, client: Client) -> int:
    """Return the process id of the leader that every order needs."""
    group = client.balance(id_of_name("escrow")).read_at.group
    leader = admin.DescribeCluster(DescribeClusterRequest(), timeout=CALL_S_MAX).groups[group].leader
    replicas = [replica.id for replica in load_folder_config(engine.folder).groups[group].replicas]
    return engine.node_process_ids[group * REPLICAS + replicas.index(leader)]


def run_marketplace(groups: int, orders: Sequence[Order]) -> tuple[list[Any], list[int | None], dict[str, Any]]:
    """Return the results of the orders, the payouts, and the final balances of all accounts."""
    with Engine(groups=groups, replicas=REPLICAS) as engine, grpc.insecure_channel(engine.address) as channel:
        client, admin = engine.client(timeout_s=CALL_S_MAX), AdminServiceStub(channel)
        recipe = load_recipe(engine, client)
        if groups > 1:
            request = SplitAccountRequest(account=id_of_name("income:commission").bytes, buckets=groups)
            admin.SplitAccount(request, timeout=CALL_S_MAX)
        leader, finished_steps = find_leader_of_escrow(engine, admin, client), threading.Semaphore(0)
        with ThreadPoolExecutor(BUYERS) as buyers:
            running = [buyers.submit(run_order, recipe, order, finished_steps.release) for order in orders]
            for _ in range(3 * BUYERS):
                assert finished_steps.acquire(timeout=CALL_S_MAX)
            os.kill(leader, signal.SIGKILL)
            assert not all(order.done() for order in running)
            results = [order.result() for order in running]
            payouts = [recipe.start_payout(f"payout:{name}", name).moved for name in PAID_OUT]
            retries = list(buyers.map(lambda order: run_order(recipe, order, lambda: None), orders))

        escrow_statement = {entry.transfer_id: entry.running_balance for entry in client.statement(recipe.ESCROW)}
        for steps, retried_steps in zip(results, retries, strict=True):
            assert summarize(retried_steps) == summarize(steps)
            assert all(result.replayed for step in retried_steps.values() for result in step)
            for result, retry in zip(steps.get("capture", ()), retried_steps.get("capture", ()), strict=True):
                assert result.credit_balance is not None, result.balances_fault
                assert result.credit_balance == retry.credit_balance
                assert escrow_statement.get(result.id, result.credit_balance) == result.credit_balance
        balances = {account.name: account.balance[:4] for account in client.find_accounts()}
        assert client.totals().ledgers["EUR"].balance == client.balance(recipe.ESCROW).posted == 0
        return [summarize(steps) for steps in results], payouts, balances


@pytest.mark.long
def test_marketplace_example_gives_same_results_on_one_and_three_groups_despite_leader_kill() -> None:
    orders = [plan_order(number) for number in range(BUYERS)]
    results, payouts, balances = run_marketplace(1, orders)
    assert run_marketplace(3, orders) == (results, payouts, balances)

    refusals = Counter(
        step for steps in results for step, legs in steps.items() if legs[-1][1] is Outcome.INSUFFICIENT_FUNDS
    )
    assert refusals.keys() == {"authorize", "tip", "pay now"}
    assert all(payouts)
    assert not any(debits or credits for _, _, debits, credits in balances.values()), "something is still reserved"
    for order, steps in zip(orders, results, strict=True):
        from_promo = min(order.promo, order.authorized)
        parts = [from_promo, order.authorized - from_promo] if order.promo + order.cash >= order.authorized else [0, 0]
        assert [moved for _, _, moved, _ in steps["authorize"]] == parts
        if any(parts):
            spare_amounts = order.promo - parts[0], order.cash - parts[1]
            assert (steps["tip"][0][1] is Outcome.POSTED) == (max(spare_amounts) >= order.tip), order
    assert any(order.cash < order.tip <= order.promo - order.authorized for order in orders), "credit paid no tip"
