"""Tests the orders that a chaos run sends through PostPayments, and the checks of their history."""

import asyncio
from unittest import mock

import pytest

from chaos.history import (
    BALANCES,
    ORDER_BALANCES,
    PAYMENT,
    History,
    ObservedBalance,
    ObservedPaymentResult,
    OrderAccount,
    RecordedCall,
    RecordedPayment,
    RunAccount,
    read_history,
)
from chaos.judge.facts import HistoryFacts
from chaos.judge.orders import check_orders
from chaos.judge.promises import CheckFindings, Promise
from chaos.judge.verdict import Verdict, judge
from chaos.workload.runner import RunPlan, run
from engine.payments import change_legs
from postingengine import AsyncClient
from tests.support.clusters.running_cluster import running, two_groups

GIFT, CREDIT, FEES, SHOP = OrderAccount
HOLD, COMMIT = RecordedPayment("h", "reserve", 100), RecordedPayment("c", "commit", 50, "h")
RESERVED = [(GIFT, FEES, 10), (GIFT, SHOP, 30), (CREDIT, SHOP, 60)]
COMMITTED = [(GIFT, FEES, 5), (GIFT, SHOP, 30), (CREDIT, SHOP, 15)]
NS = 10**9


def respond(payment, legs, outcome="POSTED"):
    return RecordedCall(1, PAYMENT, "orders", 0, payment=payment, result=[ObservedPaymentResult(outcome, legs)])


def read_balances(*balances):
    result = [ObservedBalance(0, balance, 0, 0, 0) for balance in balances]
    return RecordedCall(1, ORDER_BALANCES, "orders", 0, names=tuple(OrderAccount), result=result)


def check(*calls):
    history = History("run", {"bank": RunAccount("00")}, [respond(HOLD, RESERVED), *calls], load_ended_ns=1)
    check_orders(HistoryFacts(history), findings := CheckFindings())
    return set(findings.broken), bool(findings.unverified)


def test_a_correct_order_passes():
    assert check(respond(COMMIT, COMMITTED), read_balances(-35, -15, 5, 45)) == (set(), False)


@pytest.mark.parametrize(
    ("calls", "promise"),
    [
        ([respond(COMMIT, COMMITTED), respond(COMMIT, [], "ID_REUSED_WITH_DIFFERENT_AMOUNT")], Promise.OUTCOME),
        ([respond(COMMIT, [], "AMOUNT_EXCEEDS_RESERVATION")], Promise.REFUSAL),
        ([respond(COMMIT, [(GIFT, FEES, 10), (GIFT, SHOP, 30), (CREDIT, SHOP, 10)])], Promise.SUMS),
        ([respond(COMMIT, [(GIFT, FEES, 5), (CREDIT, SHOP, 45)])], Promise.SUMS),
        ([respond(COMMIT, [(GIFT, FEES, 5), (GIFT, SHOP, 30)])], Promise.SUMS),
        ([respond(COMMIT, COMMITTED), read_balances(-70, -30, 10, 90)], Promise.MONEY),
    ],
)
def test_a_wrong_result_breaks_a_promise(calls, promise):
    assert check(*calls)[0] == {promise}


@pytest.mark.parametrize(("last_s", "outage_s", "is_broken"), [(30, 0, True), (10, 0, False), (30, 25, False)])
def test_a_request_without_an_outcome_is_a_violation_only_after_the_cluster_has_healed(last_s, outage_s, is_broken):
    calls = []
    for time_s in range(5, last_s + 1, 5):
        balances = None if time_s == outage_s else [ObservedBalance(0, 0, 0, 0, 0)]
        calls.append(RecordedCall(1, PAYMENT, "orders", time_s * NS, payment=COMMIT, fault="FATE_UNKNOWN"))
        calls.append(RecordedCall(1, BALANCES, "orders", time_s * NS + 1, names=("bank",), result=balances))
    assert check(*calls) == ({Promise.OUTCOME} if is_broken else set(), True)


@pytest.mark.long
async def test_orders_pass_on_a_cluster_unless_its_commits_charge_the_last_source_first(tmp_path):
    config, allocate = two_groups(tmp_path / "data"), change_legs.allocate_commit
    plan = RunPlan(ledger=1, rate=10.0, seconds=2.0, settle_s=60.0, seed=1, orders=True)

    def allocate_backwards(terms, hold, amount, **options):
        return allocate(terms, hold[::-1], amount, **options)[::-1]

    async with running(config), AsyncClient(config.routers[0].grpc) as client:
        await run([client], tmp_path / "right", plan, asyncio.Event(), lambda _: None)
        with mock.patch.object(change_legs, "allocate_commit", allocate_backwards):
            await run([client], tmp_path / "wrong", plan, asyncio.Event(), lambda _: None)
    history = read_history(tmp_path / "right")
    actions = {call.payment.action for call in history.calls if call.payment and call.result}
    assert actions == {"load", "reserve", "commit", "refund", "release"}
    assert judge(history).verdict is Verdict.PASSED
    assert Promise.SUMS in judge(read_history(tmp_path / "wrong")).broken
