"""Tests when a condition waits, and that it holds until its chain is decided."""

import asyncio
from typing import Any

import pytest

from engine.core.conditions import AT_MOST, AVAILABLE, CONDITION_CODE_MIN, NEGATIVE
from engine.core.cross_group.states import Step
from tests.checker.runner import sweep
from tests.checker.scenario import parse_script
from tests.support.router.split_cluster import NO_ANSWER, SplitCluster, run_scenario
from tests.support.router.step_requests import list_records

HOMES = {"ann": 0, "amy": 0, "bob": 1, "ben": 1}
HISTORY = "\n".join(f"account {name}" for name in HOMES)
ACCOUNTS = "".join(f"account {name} home={home}\n" for name, home in HOMES.items())


def write_condition(account: str, other: str, bits: int = AT_MOST, bound: int = 0) -> str:
    code = CONDITION_CODE_MIN + bits
    return f"post {account} {other} {bound} id=if-{account} flags=BALANCING_DEBIT,KEEP_REST code={code}"


def write_payment(payer: str, payee: str, number: int) -> str:
    """Return a payment with a condition on its payer, which is always met."""
    condition = write_condition(payer, payee, NEGATIVE, 1000).replace("id=", f"id={number}")
    return f"{condition} + post {payer} {payee} 1 id=t{number}"


def record_steps(cluster: SplitCluster) -> list[Any]:
    """Return a list that receives every step that is sent from now on."""
    steps, deliver = [], cluster.simulated.wire.call

    async def record(caller: str, address: str, method: str, request: bytes, *options: Any) -> bytes:
        steps.extend(step for part in (list_records(request) if method.endswith("Step") else ()) for step in part.steps)
        return await deliver(caller, address, method, request, *options)

    cluster.simulated.wire.call = record
    return steps


LOCK_IN_GROUP_0 = write_condition("ben", "bob", bound=1000)
"""A condition that makes group 1 the coordinator, so that group 0 must lock the account that it tests."""
PAY_BOB_IF_ANN_IS_EMPTY = f"{write_condition('ann', 'bob')} + {LOCK_IN_GROUP_0} + post ben bob 1 id=t"
PAY_ANN_IF_BOB_IS_EMPTY = f"{write_condition('bob', 'ann')} + post amy ann 1 id=u"
RACES = {
    "each chain breaks the other's condition": (PAY_BOB_IF_ANN_IS_EMPTY, PAY_ANN_IF_BOB_IS_EMPTY),
    "a credit follows the test": (PAY_BOB_IF_ANN_IS_EMPTY, "post amy ann 1 id=u", "read bob"),
    "a reservation follows the test": (
        f"{write_condition('ann', 'bob', AVAILABLE)} + {LOCK_IN_GROUP_0} + post ben bob 1 id=t",
        "reserve ann amy 1 id=u",
        "read bob",
    ),
    "a debit follows the test": (PAY_BOB_IF_ANN_IS_EMPTY, "post ann bob 1 id=u", "read ann,bob"),
    "the tested group decides": (
        f"{write_condition('ann', 'bob')} + post ben bob 1 id=t",
        PAY_ANN_IF_BOB_IS_EMPTY,
    ),
    "the test meets an undecided payment": (
        "post ann bob 1 id=t",
        "read bob",
        f"{write_condition('ann', 'amy', 0)} + post amy ann 5 id=u",
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", RACES)
def test_condition_and_its_rivals_fit_one_serial_order_after_any_interruption(name: str) -> None:
    first, *rivals = RACES[name]
    script = f"{ACCOUNTS}{first} ! stop\n" + "".join(f"& {rival} @other\n" for rival in rivals)
    histories = list(sweep(parse_script(script), seed=1))
    assert len(histories) > 2
    for history in histories:
        assert not (history.violation or history.known), f"{history.violation}\n{history.format()}"


def test_condition_on_a_split_account_is_refused() -> None:
    async def scenario(cluster: SplitCluster) -> str:
        await cluster.send("split ann")
        return await cluster.send(PAY_BOB_IF_ANN_IS_EMPTY)

    assert run_scenario(HOMES, HISTORY, scenario) == "CONDITION_ON_SPLIT_ACCOUNT, CHAIN_FAILED, CHAIN_FAILED"


@pytest.mark.parametrize("count", [1, 20], ids=["driver", "rounds"])
def test_the_group_of_the_tested_account_coordinates_the_chain(count: int) -> None:
    async def scenario(cluster: SplitCluster) -> list[int]:
        steps = record_steps(cluster)
        await cluster.send(" ; ".join(write_payment("ann", "bob", number) for number in range(count)))
        return [step["decider"] for step in steps if step["legs"] > 1]

    assert set(run_scenario(HOMES, HISTORY, scenario)) == {0}


@pytest.mark.parametrize(
    ("bits", "bound", "outcome"),
    [
        (0, 70, "POSTED"),
        (0, 71, NO_ANSWER),
        (0, 100, NO_ANSWER),
        (0, 101, "CONDITION_FAILED"),
        (AT_MOST, 69, "CONDITION_FAILED"),
        (AT_MOST | AVAILABLE, 99, NO_ANSWER),
        (AT_MOST | AVAILABLE, 100, "POSTED"),
    ],
)
def test_condition_waits_only_if_an_undecided_payment_could_change_its_result(
    bits: int, bound: int, outcome: str
) -> None:
    async def scenario(cluster: SplitCluster) -> str:
        await cluster.send("away 1")  # The payment can be prepared, but not decided.
        payment = asyncio.create_task(cluster.send("post ann bob 30 id=t"))
        await asyncio.sleep(0.1)
        response = await cluster.send(f"{write_condition('ann', 'amy', bits, bound)} + post amy ann 1 id=u")
        payment.cancel()
        return response

    assert run_scenario(HOMES, f"{HISTORY}\npost amy ann 100 id=funds", scenario).startswith(outcome)


@pytest.mark.parametrize(("rival", "waits"), [("post amy ann 1", True), ("post ann amy 1", False)])
def test_prepared_upper_bound_holds_back_only_credits(rival: str, waits: bool) -> None:
    async def scenario(cluster: SplitCluster) -> str:
        cluster.before(lambda call: call.has_step(Step.DECIDE, "if-ann"), lambda: cluster.send("away 1"))
        chain = asyncio.create_task(cluster.send(PAY_BOB_IF_ANN_IS_EMPTY))
        await asyncio.sleep(0.1)
        assert cluster.simulated.nodes[0].replica.machine.ledger_state.tables.locks.any()
        response = await cluster.send(f"{rival} id=u")
        chain.cancel()
        return response

    assert run_scenario(HOMES, HISTORY, scenario).startswith(NO_ANSWER if waits else "POSTED")


@pytest.mark.parametrize("fees", ["amy", "ben"])
@pytest.mark.parametrize("lender", ["ann", "bob"])
@pytest.mark.parametrize(("bits", "debt"), [(0, "post"), (AVAILABLE, "reserve")])
def test_large_batch_tests_a_condition_between_its_earlier_and_later_transfers(
    fees: str, lender: str, bits: int, debt: str
) -> None:
    """Each customer gets a debt, pays a fee if in debt, and then receives more than both."""
    customers = [f"customer{number}" for number in range(20)]
    batch = " ; ".join(
        f"{debt} {name} {lender} 100 id=debt-{name} ; {write_condition(name, fees, bits | AT_MOST | NEGATIVE, 1)}"
        f" + post {name} {fees} 5 id=fee-{name} ; post bob {name} 500 id=wage-{name}"
        for name in customers
    )
    history = "\n".join([HISTORY, *(f"account {name}" for name in customers)])
    response = run_scenario(HOMES | dict.fromkeys(customers, 0), history, lambda cluster: cluster.send(batch))
    assert response.split(", ") == ["POSTED"] * 4 * len(customers)


def test_later_transfer_of_a_large_batch_does_not_break_a_condition() -> None:
    """The wage needs only one round, and would arrive before the decision of the chain."""
    customers = [f"customer{number}" for number in range(10)]
    batch = " ; ".join(
        f"{write_condition(name, 'bob')} + post {name} bob 5 id=fee-{name} ; post amy {name} 500 id=wage-{name}"
        for name in customers
    )
    history = "\n".join([HISTORY, *(f"account {name}" for name in customers)])
    response = run_scenario(HOMES | dict.fromkeys(customers, 0), history, lambda cluster: cluster.send(batch))
    assert response.split(", ") == ["POSTED"] * 3 * len(customers)


def test_conditional_payments_among_few_accounts_need_no_more_steps_than_plain_chains() -> None:
    async def scenario(cluster: SplitCluster) -> float:
        pairs = [("ann", "bob"), ("bob", "amy"), ("amy", "ben"), ("ben", "ann")] * 10
        steps, lines = record_steps(cluster), [write_payment(*pair, number) for number, pair in enumerate(pairs)]
        assert set(await asyncio.gather(*map(cluster.send, lines))) == {"POSTED, POSTED"}
        return len(steps) / len(lines)

    assert run_scenario(HOMES, HISTORY, scenario) == 3
