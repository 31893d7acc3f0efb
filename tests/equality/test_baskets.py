"""Tests baskets, whose destinations have exact amounts, their own fees and their own later requests."""

from collections.abc import Callable
from typing import Any
from unittest import mock

import grpc
import pytest

from engine.payments.groups import PaymentGroups
from engine.rpc.faults import fault_from_rpc_error
from postingengine.common.spelling import parse_id
from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment
from postingengine.v1.posting_service_pb2 import ListEntriesRequest
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_FORCE
from tests.equality.cluster import OTHER_ROUTER
from tests.equality.payment_cluster import BALANCING, Scenario, run_on
from tests.equality.play import Player, id_of
from tests.equality.reports import call
from tests.support.payments import follow, pay, post, read_balances, read_state, send, spell

CARD_FEE = {"account": spell("fees"), "percent": "2.9", "fixed": "0.25"}
COMMISSION = {"account": spell("fees"), "percent": "10"}


@pytest.fixture(params=[1, 3])
def on_cluster(request: pytest.FixtureRequest) -> Callable[[Scenario], None]:
    return lambda scenario: run_on(request.param, scenario)


def basket(id: str, sources: str = "bank", *, reserve: bool = True, **fields: Any) -> Payment:
    """Build a basket with 60.00 for the shop, of which 1.99 are a fee, and 20.00 for the loan, of which 2.00 are."""
    payment = pay(id, "", sources, "shop:amount=60 loan:amount=20", reserve=reserve, **fields)
    for destination, fee in zip(payment.pay.destinations, (CARD_FEE, COMMISSION), strict=True):
        destination.fees.add(**fee)
    return payment


def name(action: str, id: str, destinations: str, **fields: Any) -> Payment:
    """Build a request of the payment `b`. A destination is `name=amount`, or `name=amount=keep` to keep its fees."""
    items = [
        {"account": spell(account), "amount": amount, "keep_fees": bool(keep)}
        for account, amount, *keep in (text.split("=") for text in destinations.split())
    ]
    return follow(action.replace("release", "partial_release"), id, "b", destinations=items, **fields)


async def read_destinations(player: Player) -> list[str]:
    fields = ("amount", "reserved", "posted", "released", "refunded", "refundable")
    states = (await call(player, GetPaymentRequest(id=spell("b")))).destinations
    return [" ".join(getattr(state, field) for field in fields) for state in states]


def test_each_destination_is_committed_released_and_refunded_by_itself(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        assert (
            await post(player, basket("b", "gift wallet"))
            == "POSTED 80.00 = 40.00 18.01 0.00 1.99 0.00 18.00 0.00 2.00"
        )
        assert await read_destinations(player) == ["60.00 60.00 0.00 0.00 0.00 0.00", "20.00 20.00 0.00 0.00 0.00 0.00"]
        assert await post(player, name("commit", "c", "shop=all")) == "POSTED 60.00 = 40.00 18.01 0.00 1.99"
        assert await read_state(player, "b") == "RESERVED amount=80.00 reserved=20.00 posted=60.00 refundable=60.00"
        assert await post(player, name("release", "x", "loan=20")) == "POSTED 20.00 = 0.00 18.00 0.00 2.00"
        assert await post(player, name("refund", "r", "shop=30")) == "POSTED 30.00 = 9.01 20.00 0.99"
        assert await read_destinations(player) == [
            "60.00 0.00 60.00 0.00 30.00 30.00",
            "20.00 0.00 0.00 20.00 0.00 0.00",
        ]
        assert await post(player, name("refund", "r2", "shop=30.01")) == "AMOUNT_EXCEEDS_ORIGINAL 0.00"
        assert await post(player, name("commit", "c2", "loan=all")) == "RESERVATION_ALREADY_RELEASED 0.00"
        assert await read_balances(player, "gift wallet shop fees") == [2000, 5000, 2900, 100]

    on_cluster(scenario)


def test_partial_commits_pay_the_fixed_fee_once_and_end_like_a_direct_payment(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        await post(player, basket("b"))
        assert await post(player, name("commit", "c1", "shop=0.10", keep_rest=True)) == "POSTED 0.10 = 0.10"
        assert await post(player, name("commit", "c2", "shop=9.90", keep_rest=True)) == "POSTED 9.90 = 9.46 0.44"
        assert await post(player, name("commit", "c3", "shop=50.01")) == "AMOUNT_EXCEEDS_RESERVATION 0.00"
        assert await post(player, name("commit", "c4", "shop=40")) == "POSTED 40.00 = 38.84 1.16"
        direct = pay("p", "", "bank", "shop:amount=50")
        direct.pay.destinations[0].fees.add(**CARD_FEE)
        assert await read_balances(player, "shop fees") == [4830, 170]
        assert await post(player, direct) == "POSTED 50.00 = 48.30 1.70"
        assert await post(player, follow("commit", "c5", "b", "all")) == "POSTED 20.00 = 18.00 2.00"

    on_cluster(scenario)


def test_refunds_between_commits_end_like_one_refund_of_their_sum(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        await post(player, basket("b"))
        await post(player, name("commit", "c1", "shop=10", keep_rest=True))
        await post(player, name("refund", "r1", "shop=10"))
        await post(player, name("commit", "c2", "shop=50"))
        await post(player, name("refund", "r2", "shop=25"))
        assert await read_balances(player, "shop fees") == [2417, 83]

    on_cluster(scenario)


def test_a_kept_fee_belongs_to_the_refunded_payment_and_is_not_refundable(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        await post(player, basket("b", reserve=False))
        await post(player, name("refund", "r", "shop=20=keep"))
        assert await read_state(player, "r") == "POSTED amount=20.00"
        entries = (await call(player, ListEntriesRequest(account=id_of("shop"), with_payments=True))).entries
        assert [entry.payment_id for entry in entries] == [parse_id(spell("b"), "id")] * 3

    on_cluster(scenario)


def test_a_fee_needs_a_percentage_or_a_fixed_amount() -> None:
    async def scenario(_: Any, player: Player) -> None:
        (payment := basket("b")).pay.destinations[0].fees.add(account=spell("fees"))
        assert await send(player, payment) == ["FIELD_MISSING destinations[0].fees[1].percent"]

    run_on(1, scenario)


def test_kept_fees_stay_whole(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        await post(player, basket("b"))
        assert await post(player, name("commit", "c", "shop=30=keep")) == "POSTED 30.00 = 28.01 1.99"
        assert await post(player, name("release", "x", "loan=all=keep")) == "POSTED 18.00 = 18.00"
        assert await post(player, name("commit", "c2", "loan=all")) == "POSTED 2.00 = 2.00"
        assert await post(player, name("refund", "r", "shop=all=keep")) == "POSTED 30.00 = 28.01 1.99 1.99"
        assert await read_balances(player, "shop fees") == [-199, 399]
        assert await read_destinations(player) == [
            "60.00 0.00 30.00 30.00 30.00 0.00",
            "20.00 0.00 2.00 18.00 0.00 2.00",
        ]

    on_cluster(scenario)


def test_a_basket_is_extended_after_one_destination_has_ended(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        await post(player, basket("b", expires_after_s=100))
        await post(player, name("release", "x", "loan=all"))
        assert await post(player, follow("adjust", "a", "b", "80", expires_after_s=500)) == "POSTED 80.00 = 1.99 58.01"

    on_cluster(scenario)


def test_a_basket_for_one_account_is_an_ordinary_payment_whose_destination_can_be_named(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        assert await post(player, pay("b", "", "bank", "shop:amount=60", reserve=True)) == "POSTED 60.00 = 60.00"
        assert await post(player, name("commit", "c", "shop=50")) == "POSTED 50.00 = 50.00"
        assert await post(player, name("refund", "r", "shop=5=keep")) == "POSTED 5.00 = 5.00"
        assert await read_destinations(player) == []

    on_cluster(scenario)


def test_a_retry_with_other_destinations_or_fees_is_a_conflict(on_cluster: Any) -> None:
    async def scenario(_: Any, player: Player) -> None:
        await post(player, basket("b"))
        await post(player, name("commit", "c", "shop=10 loan=5", keep_rest=True))
        other_rule = basket("b")  # The fee is the same for the whole amount, but not for a part of it.
        other_rule.pay.destinations[1].fees[0].MergeFrom(Payment.Fee(percent="5", fixed="1"))
        retries = [
            name("commit", "c", text, keep_rest=True) for text in ("shop=5 loan=10", "shop=15", "shop=10=keep loan=5")
        ]
        for retry in (other_rule, *retries, follow("commit", "c", "b", "15", keep_rest=True)):
            assert await send(player, retry, router=OTHER_ROUTER) == ["ID_REUSED_WITH_DIFFERENT_CHAIN 0.00"]
        (reordered,) = await send(player, name("commit", "c", "loan=5.00 shop=10", keep_rest=True))
        assert reordered == "POSTED* 15.00 = 9.46 0.54 4.50 0.50"

    on_cluster(scenario)


def test_unsupported_requests_are_rejected_with_their_field() -> None:
    def with_fees(destinations: str, *fees: dict[str, str], amount: str = "") -> Payment:
        payment = pay("n", amount, "bank", destinations)
        payment.pay.destinations[0].fees.extend(Payment.Fee(**fee) for fee in fees)
        return payment

    requests = [
        ("amount", with_fees("shop:amount=5", CARD_FEE, amount="5")),
        ("via", basket("n", reserve=False, via="gift")),
        ("flags", basket("n", flags=BALANCING)),
        ("destinations[0].amount", with_fees("shop", CARD_FEE, amount="5")),
        ("destinations[0].amount", with_fees("shop:amount=0.001")),
        ("destinations[1].amount", with_fees("shop:amount=5 loan")),
        ("destinations[1].account", with_fees("shop:amount=5 shop:amount=1")),
        ("destinations[0].fees", with_fees("shop:amount=0.26", CARD_FEE)),
        ("destinations[0].fees", with_fees("shop:amount=50", *[CARD_FEE] * 11)),
        ("destinations[0].fees[0].account", with_fees("fees:amount=5", CARD_FEE)),
        ("destinations[0].fees[0].account", with_fees("shop:amount=5", {"account": spell("bank"), "fixed": "1"})),
        ("destinations", pay("n", "", "bank", " ".join(f"s{index}:amount=1" for index in range(301)))),
        ("amount", follow("commit", "n", "b", "5")),
        ("amount", name("commit", "n", "shop=5", amount="5")),
        ("payment", follow("adjust", "n", "b", "90")),
        ("payment", follow("commit", "n", "shares", destinations=[{"account": spell("shop"), "amount": "1"}])),
        ("destinations", name("release", "n", "")),
        ("destinations[0].account", name("commit", "n", "fees=1")),
        ("destinations[1].account", name("commit", "n", "shop=1 shop=2")),
        ("destinations[0].amount", name("commit", "n", "shop=")),
        ("destinations[0].amount", name("commit", "n", "shop=61", flags=[TRANSFER_FLAG_FORCE])),
        ("destinations[0].amount", name("release", "n", "loan=5")),
        ("destinations[0].amount", name("refund", "n", "loan=all")),
        ("destinations[0].amount", name("refund", "n", "shop=11")),
        ("backwards", name("refund", "n", "shop=1", backwards=True)),
        ("backwards", follow("refund", "n", "b", "1", backwards=True)),
        ("others", name("refund", "n", "shop=1", others=[spell("shares")])),
        ("up_to_available", name("refund", "n", "shop=1", up_to_available=True)),
    ]

    async def scenario(_: Any, player: Player) -> None:
        await send(player, basket("b"), pay("shares", "4", "bank", "shop:share=1 fees:share=1", reserve=True))
        await post(player, name("commit", "c", "shop=10", keep_rest=True))
        faults = [(await send(player, request))[0].split()[-1] for _, request in requests]
        assert faults == [field for field, _ in requests]

    run_on(1, scenario)


def test_a_group_without_a_payment_log_refuses_baskets() -> None:
    async def scenario(_: Any, player: Player) -> None:
        await post(player, pay("b", "5", "bank", "shop", reserve=True))
        with mock.patch.object(PaymentGroups, "log", mock.AsyncMock(return_value=None)):
            for payment in (basket("n"), name("commit", "c", "shop=1")):
                with pytest.raises(grpc.aio.AioRpcError) as error:
                    await send(player, payment)
                assert "upgrade from 0.5.0 is final" in fault_from_rpc_error(error.value).message
        assert await read_balances(player, "shop") == [0]
        assert await send(player, basket("n")) == ["POSTED 80.00 = 58.01 1.99 18.00 2.00"]

    run_on(1, scenario)
