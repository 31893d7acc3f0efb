"""Tests whole payments over gRPC on one and on three groups. `post` also checks each dry run and each retry."""

import asyncio
import random
from typing import Any

import pytest

from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment, PostPaymentsRequest
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from postingengine.v1.transfer_pb2 import TransferFlag, TransferKind
from tests.equality.cluster import Layout
from tests.equality.play import Player, id_of
from tests.equality.reports import call, play, read_reason, run
from tests.support.payments import follow, pay, post, read_balances, read_state, send, spell

HOMES = {"bank": 0, "promo": 1, "cash": 1, "card": 2, "shop": 2, "fees": 0, "escrow": 0, "loan": 2, "late": 2}
ACCOUNTS = """
account bank
account promo limit=debits
account cash limit=debits
account card limit=debits
account shop
account fees
account escrow limit=debits
account loan limit=credits
account late limit=credits
post bank promo 1000 id=f1 ; post bank cash 10000 id=f2 ; post bank card 333 id=f3
post loan bank 3000 id=f4 ; post late bank 200 id=f5
"""


@pytest.fixture(params=[1, 3])
def on_cluster(request: pytest.FixtureRequest) -> Any:
    layout = Layout(1) if request.param == 1 else Layout(3, tuple(HOMES.items()), unique_ids=True)
    return lambda test: run(layout, ACCOUNTS, test)


def test_a_refund_of_all_returns_every_leg_of_a_payment_from_two_sources(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        assert await post(player, pay("p", "30", "card cash", "shop")) == "POSTED 30.00 = 3.33 26.67"
        assert await post(player, follow("refund", "r1", "p", "10")) == "POSTED 10.00 = 8.89 1.11"
        assert await read_state(player, "p") == "POSTED amount=30.00 posted=30.00 refunded=10.00 refundable=20.00"
        assert (await post(player, follow("refund", "r1", "p", "all"))).startswith("ID_REUSED_WITH_DIFFERENT_AMOUNT")
        assert await post(player, follow("refund", "r2", "p", "20.01")) == "AMOUNT_EXCEEDS_ORIGINAL 0.00"
        assert await post(player, follow("refund", "r3", "p", "all")) == "POSTED 20.00 = 17.78 2.22"
        assert await post(player, follow("refund", "r4", "p", "all")) == "AMOUNT_EXCEEDS_ORIGINAL 0.00"
        assert await post(player, follow("refund", "r1", "p", "10")) == "POSTED* 10.00 = 8.89 1.11"
        assert await read_balances(player, "card cash shop") == [333, 10000, 0]
        payment = await call(player, GetPaymentRequest(id=spell("p")))
        assert [(change.id, change.amount) for change in payment.changes] == [
            (spell("r1"), "10.00"),
            (spell("r3"), "20.00"),
        ]
        assert await read_state(player, "p") == "REFUNDED amount=30.00 posted=30.00 refunded=30.00"

    on_cluster(test)


@pytest.mark.parametrize(
    ("sources", "destinations", "via", "legs", "balances"),
    [
        ("cash", "shop:share=2 fees:share=1", "", "26.67 13.33", [1000, 6000, 2667, 1333, -3000]),
        ("cash", "fees:percent=2.9 shop", "", "1.16 38.84", [1000, 6000, 3884, 116, -3000]),
        ("cash", "fees:cap=1 loan:debt shop", "", "1.00 30.00 9.00", [1000, 6000, 900, 100, 0]),
        ("promo cash", "fees:percent=10 shop", "", "4.00 0.00 6.00 30.00", [0, 7000, 3600, 400, -3000]),
        ("promo cash", "loan:debt shop", "escrow", "10.00 30.00 30.00 10.00", [0, 7000, 1000, 0, 0]),
        ("promo cash", "fees:percent=10 shop", "escrow", "10.00 30.00 4.00 36.00", [0, 7000, 3600, 400, -3000]),
        ("promo cash", "loan:debt fees:cap=4 shop", "escrow", None, [0, 7000, 600, 400, 0]),
    ],
)
def test_a_payment_reaches_its_destinations_and_a_refund_undoes_it(
    on_cluster: Any, sources: str, destinations: str, via: str, legs: str | None, balances: list[int]
) -> None:
    async def test(player: Player) -> None:
        result = await post(player, pay("p", "40", sources, destinations, via=via))
        assert result.startswith(f"POSTED 40.00 = {legs or ''}")
        assert await read_balances(player, "promo cash shop fees loan") == balances
        assert (await post(player, follow("refund", "r1", "p", "13.01"))).startswith("POSTED 13.01")
        assert (await post(player, follow("refund", "r2", "p", "26.99"))).startswith("POSTED 26.99")
        assert await read_balances(player, "promo cash shop fees loan escrow") == [1000, 10000, 0, 0, -3000, 0]

    on_cluster(test)


def test_a_reservation_is_adjusted_committed_in_parts_and_refunded_by_its_own_id(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        assert await post(player, pay("h", "30", "promo cash", "shop", reserve=True)) == "POSTED 30.00 = 10.00 20.00"
        assert await post(player, follow("refund", "r0", "h", "1")) == "VALUE_OUT_OF_RANGE payment"
        assert await post(player, follow("adjust", "a", "h", "35")) == "POSTED 35.00 = 25.00"
        assert await post(player, follow("commit", "c1", "h", "6", keep_rest=True)) == "POSTED 6.00 = 6.00"
        assert await post(player, follow("refund", "r1", "h", "2")) == "POSTED 2.00 = 2.00"
        assert await post(player, follow("commit", "c2", "h", "6", keep_rest=True)) == "POSTED 6.00 = 4.00 2.00"
        assert (
            await read_state(player, "h")
            == "RESERVED amount=35.00 reserved=23.00 posted=12.00 refunded=2.00 refundable=10.00"
        )
        assert await post(player, follow("release", "end", "h")) == "POSTED 23.00 = 23.00"
        assert await post(player, follow("commit", "c1", "h", "6", keep_rest=True)) == "POSTED* 6.00 = 6.00"
        assert await post(player, follow("refund", "r1", "h", "2")) == "POSTED* 2.00 = 2.00"
        assert await post(player, follow("commit", "c3", "h", "1")) == "RESERVATION_ALREADY_RELEASED 0.00"
        assert (await post(player, follow("refund", "r2", "h", "all"))).startswith("POSTED 10.00")
        assert await read_state(player, "h") == "REFUNDED amount=35.00 posted=12.00 released=23.00 refunded=12.00"
        changes = (await call(player, GetPaymentRequest(id=spell("h")))).changes
        assert [change.id for change in changes] == list(map(spell, ("a", "c1", "r1", "c2", "end", "r2")))
        assert changes[-1].kind == TransferKind.TRANSFER_KIND_REVERSE
        assert await read_balances(player, "promo cash shop") == [1000, 10000, 0]

    on_cluster(test)


@pytest.mark.parametrize(
    ("destinations", "committed"),
    [("shop:share=9 fees:share=1", [1800, 200]), ("fees:cap=4 shop", [1600, 400])],
)
def test_a_partial_commit_divides_shares_in_proportion_and_fills_caps_in_order(
    on_cluster: Any, destinations: str, committed: list[int]
) -> None:
    async def test(player: Player) -> None:
        assert (await post(player, pay("h", "40", "promo cash", destinations, reserve=True))).startswith("POSTED 40.00")
        assert (await post(player, follow("commit", "c", "h", "20"))).startswith("POSTED 20.00")
        assert await read_balances(player, "shop fees") == committed
        assert await read_state(player, "h") == "POSTED amount=40.00 posted=20.00 released=20.00 refundable=20.00"

    on_cluster(test)


def test_a_refusal_names_its_real_reason(on_cluster: Any) -> None:
    conditions = [
        Payment.Condition(account=spell("loan"), at_most="-0.01"),
        Payment.Condition(account=spell("cash"), at_least="500"),
    ]

    refused = pay("p2", "1", "cash", "fees", conditions=conditions)

    async def test(player: Player) -> None:
        assert await post(player, pay("p1", "500", "promo cash", "shop")) == "INSUFFICIENT_FUNDS 0.00"
        assert await post(player, refused) == "CONDITION_FAILED 0.00"
        (result,) = (await call(player, PostPaymentsRequest(payments=[refused]))).results
        assert (result.failed_condition, len(result.legs)) == (1, 1)
        stored = await call(player, GetPaymentRequest(id=spell("p2")))
        assert (stored.outcome, stored.failed_condition, len(stored.legs)) == (Outcome.CONDITION_FAILED, 1, 1)
        assert [condition.at_least or condition.at_most for condition in stored.conditions] == ["-0.01", "500.00"]
        assert await read_state(player, "p1") == "REFUSED"
        assert await post(player, pay("p3", "1", "cash", "fees", conditions=conditions[:1])) == "POSTED 1.00 = 1.00"
        assert (
            await post(player, pay("p3", "2", "cash", "fees", conditions=conditions[:1]))
            == "ID_REUSED_WITH_DIFFERENT_AMOUNT 0.00"
        )
        assert await post(player, pay("p4", "1", "cash", "nobody")) == "CREDIT_ACCOUNT_UNKNOWN 0.00"

    on_cluster(test)


def test_an_expired_reservation_shows_its_state_and_refuses_a_commit(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        await post(player, pay("h", "30", "promo cash", "shop", reserve=True, expires_after_s=1))
        await play(player, "wait 3")
        assert await read_state(player, "h") == "EXPIRED amount=30.00 released=30.00"
        assert await post(player, follow("commit", "c", "h", "all")) == "RESERVATION_EXPIRED 0.00"

    on_cluster(test)


def test_a_payment_can_follow_an_earlier_one_of_its_request_but_not_of_its_dry_run(on_cluster: Any) -> None:
    payments = [pay("p", "60", "cash", "shop"), pay("q", "60", "cash", "shop"), follow("refund", "r", "p", "all")]

    async def test(player: Player) -> None:
        expected = ["POSTED 60.00 = 60.00", "INSUFFICIENT_FUNDS 0.00"]
        assert await send(player, *payments, dry_run=True) == [*expected, "REQUEST_INVALID payment"]
        stored = await call(player, GetTransfersRequest(ids=map(id_of, "pqr")))
        assert all(item.HasField("fault") for item in stored.transfers)
        assert await send(player, *payments) == [*expected, expected[0]]

    on_cluster(test)


def test_concurrent_backward_refunds_end_like_one_refund_of_their_sum(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        await play(player, "post cash escrow 10000 id=sale + post escrow shop 9000 id=passed")
        refunds = [follow("refund", f"r{number}", "sale", "10", backwards=True) for number in range(10)]
        results = await asyncio.gather(*(send(player, refund) for refund in refunds))
        assert all(result.startswith("POSTED 10.00") for (result,) in results)
        assert await read_balances(player, "cash escrow shop") == [10000, 0, 0]

    on_cluster(test)


@pytest.mark.parametrize(
    ("payment", "expected"),
    [
        (pay("p", "", "cash", "shop"), "FIELD_MISSING amount"),
        (follow("refund", "r", "f1"), "FIELD_MISSING amount"),
        (follow("commit", "c", "f1", "1"), "VALUE_OUT_OF_RANGE payment"),
        (follow("release", "c", "f1", "1"), "VALUE_OUT_OF_RANGE amount"),
        (pay("p", "all", "cash", "shop"), "VALUE_OUT_OF_RANGE amount"),
        (pay("p", "1.001", "cash", "shop"), "AMOUNT_INEXACT amount"),
        (pay("p", "1", "cash", "fees:cap=0.001 shop"), "AMOUNT_INEXACT destinations[0].cap"),
        (pay("p", "1e3", "cash", "shop"), "FIELD_INVALID amount"),
        (pay("p", "1", "cash", "fees shop"), "FIELD_INVALID destinations[0]"),
        (pay("p", "1", "cash", "loan:debt"), "FIELD_INVALID destinations[0].debt"),
        (pay("p", "1", "cash", "fees:share=1 shop"), "VALUE_OUT_OF_RANGE destinations"),
        (pay("p", "1", "cash", "fees:percent=10 shop:percent=80"), "VALUE_OUT_OF_RANGE destinations"),
        (pay("p", "1", "promo cash", "loan:debt shop"), "VALUE_OUT_OF_RANGE via"),
        (pay("p", "1", "cash", "cash"), "VALUE_OUT_OF_RANGE destinations"),
        (pay("p", "1", "cash", ""), "VALUE_OUT_OF_RANGE destinations"),
        (pay("p", "1", "cash", "shop", via="escrow", reserve=True), "VALUE_OUT_OF_RANGE via"),
        (pay("p", "1", "cash", "shop", expires_after_s=5), "VALUE_OUT_OF_RANGE expires_after_s"),
        (pay("p", "1", "cash", "shop", flags=[TransferFlag.TRANSFER_FLAG_LINKED]), "FLAGS_INVALID flags"),
        (pay("p", "1", "promo cash", "shop", description="two\nlines"), "TEXT_INVALID description"),
        (Payment(id="order-1"), "FIELD_INVALID id"),
        (Payment(id=spell("p")), "FIELD_MISSING action"),
        (
            Payment(id=spell("p"), ledger="USD", amount="1", refund={"payment": spell("f1")}),
            "VALUE_OUT_OF_RANGE ledger",
        ),
        (
            Payment(id=spell("p"), ledger="XXX", amount="1", pay=pay("p", "1", "cash", "shop").pay),
            "LEDGER_UNKNOWN ledger",
        ),
    ],
)
@pytest.mark.quick_cases(6)
def test_an_invalid_payment_names_its_field_and_leaves_the_others_alone(payment: Payment, expected: str) -> None:
    async def test(player: Player) -> None:
        for is_dry_run in (True, False):
            assert await send(player, payment, pay("ok", "1", "cash", "shop"), dry_run=is_dry_run) == [
                expected,
                "POSTED 1.00 = 1.00",
            ]

    run(Layout(1), ACCOUNTS, test)


def test_an_unknown_payment_is_not_found() -> None:
    async def test(player: Player) -> None:
        assert await read_reason(player, GetPaymentRequest(id=spell("none"))) == "TRANSFER_NOT_FOUND"
        assert await send(player, follow("release", "r", "none")) == ["TRANSFER_NOT_FOUND payment"]

    run(Layout(1), "account bank", test)


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.quick_cases(2)
def test_a_dry_run_predicts_random_payments_on_accounts_with_limits_and_controls(on_cluster: Any, seed: int) -> None:
    rng, outcomes, ids = random.Random(seed), set[str](), ["f2"]
    limits = """
    update cash version=1 id=u1 most=3000/6000/-
    update fees version=1 id=u2 balance_max=900
    update card version=1 id=u3 debit_block=fraud
    split shop
    """

    def draw_payment(id: str) -> Payment:
        amount = f"{rng.randrange(1, 4000) / 100:.2f}"
        if rng.random() < 0.5:
            sources = rng.choice(["cash", "promo cash", "card", "bank", "promo bank"])
            destinations = rng.choice(
                ["shop", "fees:percent=30 shop", "late:debt loan:debt shop", "promo2", "fees:cap=3 shop"]
            )
            account = spell(rng.choice(["loan", "cash", "shop"]))
            conditions = [Payment.Condition(account=account, at_least="-10", available=rng.random() < 0.5)] * (
                rng.random() < 0.2
            )
            via = "escrow" if rng.random() < 0.2 else ""
            return pay(id, amount, sources, destinations, via=via, reserve=rng.random() < 0.5, conditions=conditions)
        action = rng.choice(["commit", "commit", "release", "adjust", "refund", "refund"])
        options = {"commit": {"keep_rest": rng.random() < 0.5}, "refund": {"backwards": rng.random() < 0.5}}
        flags = [TransferFlag.TRANSFER_FLAG_FORCE] * (action != "release" and rng.random() < 0.3)
        amount = "" if action == "release" else rng.choice([amount, "0.50", "all"])
        return follow(action, id, rng.choice(ids), amount, flags, **options.get(action, {}))

    async def test(player: Player) -> None:
        await play(player, limits)
        for number in range(30):
            result = await post(player, draw_payment(f"p{number}"), accepts_any_reason=len(player.cluster.begun) > 1)
            outcomes.add(result.split()[0])
            ids.extend([f"p{number}"] * result.startswith("POSTED"))
        assert len(outcomes) > 3

    on_cluster(test)


def test_backward_refunds_through_two_routers_never_take_the_same_money(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        await play(player, "post cash bank 10000 id=sale + post bank shop 9000 id=passed")
        (before,) = await read_balances(player, "bank")
        refunds = [follow("refund", f"r{number}", "sale", "10", backwards=True) for number in range(2)]
        results = await asyncio.gather(*(send(player, refund) for refund in refunds))
        assert sorted(result for (result,) in results) == ["POSTED 10.00 = 10.00", "POSTED 10.00 = 10.00 10.00"]
        assert sorted([await post(player, refund) for refund in refunds]) == [
            "POSTED* 10.00 = 10.00",
            "POSTED* 10.00 = 10.00 10.00",
        ]
        assert await read_balances(player, "bank shop") == [before - 1000, 8000]

    on_cluster(test)


def test_a_payment_follows_the_messages_of_a_card_scheme(on_cluster: Any) -> None:
    force, accounts = [TransferFlag.TRANSFER_FLAG_FORCE], {"source": spell("cash"), "destination": spell("shop")}

    async def test(player: Player) -> None:
        await post(player, pay("h", "30", "promo cash", "escrow", reserve=True, expires_after_s=60))
        assert await post(player, follow("adjust", "a1", "h", "35", expected_total="30")) == "POSTED 35.00 = 25.00"
        assert await post(player, follow("adjust", "a2", "h", "33", expected_total="30")) == "TOTAL_DIFFERS 0.00"
        await play(player, "wait 61")
        assert await post(player, follow("commit", "c", "h", "40", force)) == "POSTED 40.00 = 10.00 30.00"
        assert await read_state(player, "h") == "POSTED amount=35.00 posted=40.00 refundable=40.00"
        assert (
            await post(player, follow("refund", "r", "h", "all", up_to_available=True)) == "VALUE_OUT_OF_RANGE payment"
        )
        await post(player, pay("sent", "5", "escrow", "promo"))
        await post(player, pay("spent", "3.80", "promo", "shop"))
        assert await post(player, follow("refund", "r", "sent", "all", up_to_available=True)) == "POSTED 1.20 = 1.20"
        prevention = Payment(
            id=spell("void"), ledger="EUR", release={"payment": spell("late_hold"), "or_prevent": accounts}
        )
        assert await post(player, prevention) == "RESERVATION_PREVENTED 0.00"
        assert await send(player, pay("late_hold", "1", "cash", "shop", reserve=True)) == [
            "RESERVATION_ALREADY_RELEASED 0.00"
        ]
        assert await post(player, prevention) == "RESERVATION_PREVENTED* 0.00"

    on_cluster(test)


@pytest.mark.parametrize(
    ("amount", "destinations", "commits", "balances"),
    [
        ("5", "shop", ["20"], [500, 8500, 2000, 0]),
        ("50", "fees:percent=10 shop", ["60"], [0, 5000, 5400, 600]),
        ("50", "fees:percent=10 shop", ["50", "10"], [0, 5000, 5400, 600]),
    ],
)
def test_the_last_source_pays_the_excess_of_a_forced_commit(on_cluster, amount, destinations, commits, balances):
    async def test(player: Player) -> None:
        await post(player, pay("h", amount, "promo cash", destinations, reserve=True, expires_after_s=60))
        if len(commits) > 1:
            await play(player, "wait 61")
        requests = [
            follow("commit", f"c{index}", "h", part, [TransferFlag.TRANSFER_FLAG_FORCE])
            for index, part in enumerate(commits)
        ]
        results = [await post(player, request) for request in requests]
        assert [await post(player, request) for request in requests] == [
            result.replace("POSTED", "POSTED*") for result in results
        ]
        assert await read_balances(player, "promo cash shop fees") == balances

    on_cluster(test)


@pytest.mark.parametrize("is_reserved", [False, True])
def test_a_refund_of_all_conflicts_if_its_id_has_refunded_fewer_payments(on_cluster, is_reserved):
    async def test(player: Player) -> None:
        await send(player, pay("p", "30", "cash", "shop"), pay("q", "20", "cash", "shop", reserve=is_reserved))
        if is_reserved:
            await post(player, follow("commit", "c", "q", "all"))
        assert await post(player, follow("refund", "r", "p", "all")) == "POSTED 30.00 = 30.00"
        assert (await post(player, follow("refund", "r", "p", "all", others=[spell("q")]))).startswith("ID_REUSED")
        for outcome in ("POSTED", "POSTED*"):
            both = follow("refund", "s", "p", "all", others=[spell("q")])
            assert await post(player, both) == f"{outcome} 20.00 = 20.00"

    on_cluster(test)


def test_a_prevention_releases_every_source_of_a_payment_that_has_arrived_first(on_cluster: Any) -> None:
    accounts = {"source": spell("promo"), "destination": spell("shop")}
    release = Payment(id=spell("void"), ledger="EUR", release={"payment": spell("h"), "or_prevent": accounts})

    async def test(player: Player) -> None:
        await post(player, pay("h", "30", "promo cash", "shop", reserve=True))
        assert await post(player, release) == "POSTED 30.00 = 10.00 20.00"
        assert await post(player, release) == "POSTED* 30.00 = 10.00 20.00"

    on_cluster(test)


def test_a_payment_to_100_debts_and_caps_has_100_legs_and_is_refunded_backwards(on_cluster: Any) -> None:
    names = [f"d{number}" for number in range(99)]
    destinations = " ".join(
        [*(f"{name}:debt" for name in names[:49]), *(f"{name}:cap=1" for name in names[49:]), "shop"]
    )
    script = [
        *(f"account {name}" for name in names),
        " ; ".join(f"post {name} bank 100 id=l{name}" for name in names[:49]),
    ]

    async def test(player: Player) -> None:
        await play(player, "\n".join(script))
        assert (
            await post(player, pay("p", "60.50", "cash", destinations))
            == f"POSTED 60.50 = {'1.00 ' * 60}0.50{' 0.00' * 39}"
        )
        assert await post(player, follow("refund", "r", "p", "2", backwards=True)) == "POSTED 2.00 = 0.50 1.00 0.50"
        assert await read_balances(player, "d57 d58 d59 d60") == [100, 50, 0, 0]

    on_cluster(test)
