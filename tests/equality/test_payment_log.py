"""Tests that the stored terms and plans of payments keep later requests right, also in races and after crashes."""

import asyncio
from collections.abc import Callable
from datetime import date
from typing import Any
from unittest import mock

import grpc
import pytest

from engine.core.cross_group.states import Step
from engine.payments.payment_call import REQUEST_LEGS_MAX
from engine.service.payments.histories import _IndexedDependents
from postingengine.common.spelling import format_time
from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment, PostPaymentsRequest
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from postingengine.v1.transfer_pb2 import (
    TRANSFER_FLAG_BALANCING_CREDIT,
    TRANSFER_FLAG_FORCE,
)
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.payment_cluster import BALANCING, HOLD, HOMES, Scenario, run_on
from tests.equality.play import Player, id_of
from tests.equality.reports import call, play, read_reason
from tests.simulation.groups.wire import failed
from tests.support.payments import follow, pay, post, read_balances, read_state, send, spell
from tests.support.router.split_cluster import Call, SplitCluster


@pytest.fixture(params=[1, 3])
def on_cluster(request: pytest.FixtureRequest) -> Callable[[Scenario], None]:
    return lambda scenario: run_on(request.param, scenario)


async def try_to_send(player: Player, *payments: Payment, router: str = ROUTER) -> list[str]:
    """Send payments once, and return no results if the whole call fails."""
    try:
        return await send(player, *payments, router=router)
    except grpc.aio.AioRpcError:
        return []


def is_posting(call: Call) -> bool:
    return any(map(call.is_method, ("PostTransfers", "Step", "ClaimIds")))


def test_partial_commits_fill_a_debt_and_a_cap_before_the_rest(on_cluster: Any) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, pay("h", "100", "bank", "loan:debt fees:cap=20 shop", reserve=True))
        await post(player, follow("commit", "c1", "h", "35", keep_rest=True))
        assert await read_balances(player, "loan fees shop") == [0, 500, 0]
        await post(player, follow("commit", "c2", "h", "16"))
        assert await read_balances(player, "loan fees shop") == [0, 2000, 100]

    on_cluster(scenario)


@pytest.mark.parametrize(
    ("sources", "destinations", "result"),
    [
        ("gift", "fees:percent=10 shop", "POSTED 40.00 = 4.00 36.00"),
        ("wallet", "fees:share=1 shop:share=1 bank:share=1", "POSTED 60.00 = 20.00 20.00 20.00"),
        ("gift wallet", "fees:percent=10 shop", "POSTED 100.00 = 10.00 0.00 30.00 60.00"),
    ],
)
def test_a_balancing_payment_divides_the_amount_that_moves(
    on_cluster: Any, sources: str, destinations: str, result: str
) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        payment = pay("p", "500", sources, destinations, flags=BALANCING)
        assert await post(player, payment) == result
        await play(player, "post bank gift 700 id=more")
        assert await send(player, payment, router=OTHER_ROUTER) == [result.replace("POSTED", "POSTED*")]

    on_cluster(scenario)


SWEEP = pay("p", "500", "gift", "fees:percent=10 shop", flags=BALANCING)


def test_a_balancing_payment_is_planned_again_and_replayed_after_its_group_was_divided() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        spending = pay("s", "30", "gift", "bank")
        cluster.before(is_posting, lambda: send(player, spending, router=OTHER_ROUTER))
        assert await send(player, SWEEP) == ["POSTED 10.00 = 1.00 9.00"]
        await play(player, "post bank gift 700 id=more")
        assert await send(player, SWEEP) == ["POSTED* 10.00 = 1.00 9.00"]
        await cluster.simulated.grow()
        assert await send(player, SWEEP) == ["POSTED* 10.00 = 1.00 9.00"]
        assert await read_balances(player, "gift") == [700]

    run_on(1, scenario, grows=(0,))


def test_a_balancing_payment_is_not_refused_for_money_that_has_left_and_returned() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        async def spend() -> None:
            await send(player, pay("s", "30", "gift", "bank"), router=OTHER_ROUTER)
            cluster.before(lambda call: call.is_method("GetAccounts"), refill)

        async def refill() -> None:
            await send(player, pay("r", "30", "bank", "gift"), router=OTHER_ROUTER)
            cluster.before(is_posting, lambda: send(player, pay("t", "20", "gift", "bank"), router=OTHER_ROUTER))

        cluster.before(is_posting, spend)
        assert await send(player, SWEEP) == ["POSTED 20.00 = 2.00 18.00"]

    run_on(1, scenario)


def test_a_balancing_payment_that_is_refused_for_another_reason_stays_refused(on_cluster: Any) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        payment = pay("p", "500", "wallet", "fees:percent=10 loan", flags=BALANCING)
        assert await post(player, payment) == "CREDIT_LIMIT_EXCEEDED 0.00"
        await play(player, "post wallet bank 5000 id=less")
        assert await send(player, payment) == ["CREDIT_LIMIT_EXCEEDED* 0.00"]

    on_cluster(scenario)


def test_the_extension_of_a_committed_hold_is_refused_although_its_last_source_has_reserved_nothing() -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, pay("h", "30", "gift wallet", "shop", reserve=True))
        await post(player, follow("commit", "c", "h", "30"))
        extension = follow("adjust", "x", "h", "30", expires_after_s=60)
        assert await post(player, extension) == "RESERVATION_ALREADY_COMMITTED 0.00"

    run_on(1, scenario)


def test_shares_of_unknown_debts_are_rejected() -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        payment = pay("p", "50", "bank", "loan:share=1 shop:share=1", flags=[TRANSFER_FLAG_BALANCING_CREDIT])
        assert await send(player, payment) == ["FLAGS_INVALID flags"]

    run_on(1, scenario)


def test_a_refused_payment_shows_the_amount_that_it_has_requested(on_cluster: Any) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        for id, destinations in (("p", "shop"), ("q", "fees:percent=2 shop")):
            assert await post(player, pay(id, "500", "gift wallet", destinations)) == "INSUFFICIENT_FUNDS 0.00"
            assert (await call(player, GetPaymentRequest(id=spell(id)))).requested_amount == "500.00"

    on_cluster(scenario)


def test_concurrent_requests_through_two_routers_all_post_in_some_order(on_cluster: Any) -> None:
    async def race(player: Player, payments: list[Payment]) -> list[str]:
        routers = (ROUTER, OTHER_ROUTER) * len(payments)
        sends = (send(player, payment, router=router) for payment, router in zip(payments, routers, strict=False))
        return [result.split(" = ")[0] for (result,) in await asyncio.gather(*sends)]

    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        commits = [follow("commit", f"c{number}", "h", "15", keep_rest=True) for number in range(6)]
        assert await race(player, commits) == ["POSTED 15.00"] * 6
        assert await read_balances(player, "gift wallet") == [0, 1000]
        refunds = [follow("refund", f"r{number}", "h", "15", backwards=True) for number in range(4)]
        assert await race(player, refunds) == ["POSTED 15.00"] * 4
        assert await read_balances(player, "gift wallet shop") == [1000, 6000, 3000]

    on_cluster(scenario)


def test_a_request_that_has_lost_its_turn_plans_again_instead_of_posting_outdated_legs(on_cluster: Any) -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        rival = follow("commit", "rival", "h", "30", keep_rest=True)
        cluster.before(lambda call: call.is_method("LogPayments"), lambda: send(player, rival, router=OTHER_ROUTER))
        assert await send(player, follow("commit", "c", "h", "30", keep_rest=True)) == ["POSTED 30.00 = 10.00 20.00"]

    on_cluster(scenario)


def test_a_retry_is_replayed_after_later_changes_and_conflicts_with_other_fields(on_cluster: Any) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        await post(player, follow("commit", "c1", "h", "30", keep_rest=True))
        assert await post(player, refund := follow("refund", "r", "h", "all")) == "POSTED 30.00 = 30.00"
        await post(player, follow("commit", "c2", "h", "30"))
        assert await post(player, refund) == "POSTED* 30.00 = 30.00"
        backward = follow("refund", "r", "h", "all", backwards=True)
        assert await post(player, backward) == "ID_REUSED_WITH_DIFFERENT_FLAGS 0.00"

    on_cluster(scenario)


@pytest.mark.parametrize("has_successor", [False, True], ids=["a router finishes it", "the next request finishes it"])
def test_a_plan_outlasts_its_router_and_keeps_its_texts(on_cluster: Any, has_successor: bool) -> None:
    commit = follow("commit", "c", "h", "30", keep_rest=True)
    commit.description, commit.metadata["order"] = "First parcel", "17"

    async def scenario(cluster: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        await cluster.drain_commits(ROUTER)
        cluster.crash_router_before(is_posting)
        assert await try_to_send(player, commit) == []
        if has_successor:
            successor = follow("commit", "next", "h", "30", keep_rest=True)
            assert await send(player, successor, router=OTHER_ROUTER) == ["POSTED 30.00 = 10.00 20.00"]
        else:
            await asyncio.sleep(10)
        assert await send(player, commit, router=OTHER_ROUTER) == ["POSTED* 30.00 = 30.00"]
        await asyncio.sleep(1)
        assert not any(node.replica.machine.store.payments.open_plans for node in cluster.simulated.nodes)

    on_cluster(scenario)


def test_a_release_does_not_overtake_the_commit_of_its_request_while_a_group_stalls() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        payments = follow("commit", "c", "h", "30", keep_rest=True), follow("release", "end", "h")
        cluster.simulated.be_late(HOMES["gift"], float("inf"))
        assert not any(result.startswith("POSTED") for result in await try_to_send(player, *payments))
        cluster.simulated.reconnect()
        await asyncio.sleep(10)
        results = await send(player, *payments, router=OTHER_ROUTER)
        assert [result.replace("*", "") for result in results] == ["POSTED 30.00 = 30.00", "POSTED 70.00 = 10.00 60.00"]

    run_on(3, scenario)


def test_a_stalled_payment_of_a_shared_request_leaves_the_others_and_posts_once_after_its_retry() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        await asyncio.sleep(1)
        cluster.before(lambda call: call.is_method("LogPayments"), lambda: asyncio.sleep(2))
        payments = follow("commit", "c", "h", "30"), pay("p", "5", "bank", "fees")
        assert await send(player, *payments, shared=True) == ["FATE_UNKNOWN", "POSTED 5.00 = 5.00"]
        results = await send(player, *payments, shared=True, router=OTHER_ROUTER)
        assert [result.replace("*", "") for result in results] == ["POSTED 30.00 = 30.00 60.00", "POSTED 5.00 = 5.00"]
        assert await read_balances(player, "shop fees") == [3000, 500]

    run_on(3, scenario)


@pytest.mark.parametrize("pause_s", [0, 3])
def test_one_retry_gets_the_outcome_of_a_slow_payment_of_a_shared_request_as_new(pause_s: int) -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        await asyncio.sleep(1)
        cluster.before(lambda call: call.is_method("LogPayments"), lambda: asyncio.sleep(0.5))
        commit = follow("commit", "c", "h", "30")
        assert (await send(player, commit, pay("p", "5", "bank", "fees"), shared=True))[0] == "FATE_UNKNOWN"
        await asyncio.sleep(pause_s)
        assert await read_balances(player, "shop") == [3000 if pause_s else 0]
        assert await send(player, commit, attempt=2) == ["POSTED 30.00 = 30.00 60.00"]
        assert await send(player, commit, attempt=3) == ["POSTED* 30.00 = 30.00 60.00"]

    run_on(3, scenario)


def test_concurrent_refunds_of_overlapping_payments_all_end(on_cluster: Any) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await send(player, pay("p", "20", "gift", "shop"), pay("q", "20", "wallet", "fees"))
        refunds = [
            send(player, follow("refund", "r1", "p", "10", others=[spell("q")])),
            send(player, follow("refund", "r2", "q", "10", others=[spell("p")]), router=OTHER_ROUTER),
            send(player, follow("refund", "r3", "q", "10"), router=OTHER_ROUTER),
        ]
        assert [result.split(" = ")[0] for (result,) in await asyncio.gather(*refunds)] == ["POSTED 10.00"] * 3
        assert sum(await read_balances(player, "shop fees")) == 1000

    on_cluster(scenario)


def test_an_extension_covers_every_source(on_cluster: Any) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, pay("h", "100", "gift wallet", "shop", reserve=True, expires_after_s=3))
        assert (await post(player, follow("adjust", "a", "h", "100", expires_after_s=60))).startswith("POSTED 100.00")
        await play(player, "wait 6")
        assert await post(player, follow("commit", "c", "h", "all")) == "POSTED 100.00 = 40.00 60.00"

    on_cluster(scenario)


def test_an_extended_hold_can_be_raised_after_its_empty_last_source_has_expired(on_cluster: Any) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, pay("h", "10", "gift wallet", "shop", reserve=True, expires_after_s=3))
        await post(player, follow("adjust", "a", "h", "10", expires_after_s=60))
        await play(player, "wait 6")
        assert await post(player, follow("adjust", "tip", "h", "12")) == "POSTED 12.00 = 12.00"
        assert await post(player, follow("commit", "c", "h", "all")) == "POSTED 12.00 = 12.00"

    on_cluster(scenario)


def test_the_id_of_one_leg_cannot_move_the_money_of_another_destination() -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, pay("h", "10", "gift", "shop:share=1 fees:share=1", reserve=True))
        leg = (await call(player, GetPaymentRequest(id=spell("h")))).legs[1].id
        commit = Payment(id=spell("c"), amount="all", commit={"payment": leg})
        assert await send(player, commit) == ["VALUE_OUT_OF_RANGE payment"]
        assert await read_state(player, "h") == "RESERVED amount=10.00 reserved=10.00"

    run_on(1, scenario)


@pytest.mark.parametrize("delay_s", [None, 0.0, 0.002, 0.005])
@pytest.mark.parametrize(("amount", "destinations"), [("100", "shop"), ("0.10", "fees:percent=1 shop")])
def test_a_prevention_leaves_nothing_reserved_whenever_its_hold_arrives(
    on_cluster: Any, delay_s: float | None, amount: str, destinations: str
) -> None:
    accounts = {"source": spell("gift"), "destination": spell(destinations.split(":", maxsplit=1)[0])}
    release = Payment(id=spell("void"), ledger="EUR", release={"payment": spell("h"), "or_prevent": accounts})

    async def scenario(_: SplitCluster, player: Player) -> None:
        releasing = asyncio.create_task(send(player, release, router=OTHER_ROUTER))
        await (releasing if delay_s is None else asyncio.sleep(delay_s))
        await send(player, pay("h", amount, "gift wallet", destinations, reserve=True))
        assert (await releasing)[0].startswith(("POSTED", "RESERVATION_PREVENTED"))
        assert (await read_state(player, "h")).split()[0] in ("REFUSED", "RELEASED")
        assert await post(player, pay("spend", "100", "gift wallet", "bank")) == "POSTED 100.00 = 40.00 60.00"

    on_cluster(scenario)


def test_terms_and_plans_are_found_after_a_new_group_has_taken_accounts() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        names = [f"payer{number}" for number in range(8)]
        await play(player, "\n".join(f"account {name}" for name in names))
        holds = [pay(f"h{name}", "100", name, "fees:cap=20 shop", reserve=True) for name in names]
        commits = [follow("commit", f"c{name}", f"h{name}", "15", keep_rest=True) for name in names]
        await send(player, *holds, *commits)
        await cluster.simulated.grow()
        assert await send(player, *commits) == ["POSTED* 15.00 = 15.00"] * len(names)
        results = await send(player, *(follow("commit", f"d{name}", f"h{name}", "15") for name in names))
        assert [result.split(" = ")[0] for result in results] == ["POSTED 15.00"] * len(names)
        assert await read_balances(player, "fees shop") == [2000 * len(names), 1000 * len(names)]

    run_on(1, scenario, grows=(0,))


def test_a_new_group_closes_its_copy_of_a_plan_that_was_open_at_the_cutover() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        await post(player, HOLD)
        cluster.crash_router_before(is_posting)
        assert await try_to_send(player, commit := follow("commit", "c", "h", "30")) == []
        await cluster.simulated.grow()
        stores = [node.replica.machine.store.payments for node in cluster.simulated.nodes]
        assert [len(store.open_plans) for store in stores] == [1, 1]
        await asyncio.sleep(10)
        assert [len(store.open_plans) for store in stores] == [0, 0]
        assert await send(player, commit, router=OTHER_ROUTER) == ["POSTED* 30.00 = 30.00 60.00"]

    run_on(1, scenario, grows=(0,))


def test_a_request_with_too_many_legs_is_rejected_before_anything_is_logged() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        shares = " ".join(f"payee{number}:share=1" for number in range(1000))
        payments = [pay(f"p{number}", "100", "bank", shares) for number in range(REQUEST_LEGS_MAX // 1000 + 1)]
        assert await read_reason(player, PostPaymentsRequest(payments=payments)) == "BATCH_TOO_LARGE"
        assert not cluster.simulated.nodes[0].replica.machine.store.payments.has_any

    run_on(1, scenario)


def test_a_long_history_is_read_once_and_covers_transfers_without_plans() -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, pay("h", "40", "gift", "shop", reserve=True))
        await play(
            player, " ; ".join(f"commit gift shop 1 id=c{number} of=h flags=KEEP_REST" for number in range(1100))
        )
        assert await send(player, follow("refund", "r1", "h", "0.02")) == ["POSTED 0.02 = 0.01 0.01"]
        await read_state(player, "h")
        with mock.patch.object(
            _IndexedDependents, "look_up", autospec=True, side_effect=_IndexedDependents.look_up
        ) as look_up:
            assert await send(player, follow("refund", "r2", "h", "0.01")) == ["POSTED 0.01 = 0.01"]
            state = await read_state(player, "h")
        assert state == "RESERVED amount=40.00 reserved=29.00 posted=11.00 refunded=0.03 refundable=10.97"
        assert sum(len(lookup.args[1]) for lookup in look_up.call_args_list) < 10

    run_on(1, scenario)


@pytest.mark.parametrize("split_accounts", ["fees", "fees shop", "gift wallet fees shop"])
def test_a_withdrawn_payment_posts_although_its_accounts_were_split_before_its_retry(split_accounts: str) -> None:
    payment = pay("x", "90", "gift wallet", "fees:percent=10 shop")

    async def scenario(cluster: SplitCluster, player: Player) -> None:
        nodes, wire, deliver = cluster.simulated.nodes, cluster.simulated.wire, cluster.simulated.wire.call

        async def lose_prepares(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
            if address == nodes[0].address and Call(caller, address, method, request).has_step(Step.RESERVE, "x"):
                await asyncio.sleep(1)
                raise failed(grpc.StatusCode.UNAVAILABLE, "connection reset")
            return await deliver(caller, address, method, request, *more)

        wire.call = lose_prepares
        assert await try_to_send(player, payment) == []
        await asyncio.sleep(40)
        assert nodes[1].replica.machine.ledger_state.open_transaction_count == 0
        wire.call = deliver
        for account in split_accounts.split():
            await cluster.send(f"split {account}")
        assert await send(player, payment) == ["POSTED 90.00 = 9.00 0.00 31.00 50.00"]
        assert await send(player, payment, router=OTHER_ROUTER) == ["POSTED* 90.00 = 9.00 0.00 31.00 50.00"]
        assert await read_balances(player, "gift wallet fees shop") == [0, 1000, 900, 8100]

    run_on(3, scenario)


def test_a_split_account_without_a_limit_can_be_swept_into_shares() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        await cluster.send("split shop")
        await play(player, "post bank shop 4500 id=sales")
        sweep = pay("p", "100", "shop", "fees:share=1 bank:share=2", flags=BALANCING)
        assert await post(player, sweep) == "POSTED 45.00 = 15.00 30.00"

    run_on(3, scenario)


@pytest.mark.parametrize(
    ("destinations", "amount", "result"),
    [
        ("fees:cap=6 shop", "5", "POSTED 5.00 = 5.00"),
        ("fees:cap=6 shop", "9", "VALUE_OUT_OF_RANGE amount"),
        ("fees:cap=3 shop", "9", "POSTED 9.00 = 3.00 6.00"),
        ("fees:percent=0.1 shop", "50", "VALUE_OUT_OF_RANGE amount"),
    ],
)
def test_the_excess_of_a_forced_commit_never_goes_to_the_wrong_destination(
    destinations: str, amount: str, result: str
) -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        await post(player, pay("h", "4", "gift", destinations, reserve=True))
        assert await post(player, follow("commit", "c", "h", amount, flags=[TRANSFER_FLAG_FORCE])) == result

    run_on(1, scenario)


def test_a_release_waits_for_a_group_that_has_only_prepared_the_hold() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> None:
        cluster.crash_router_before(lambda call: call.has_step(Step.HOLD, "h"))
        assert await try_to_send(player, HOLD) == []
        result = await send(player, follow("release", "end", "h"), router=OTHER_ROUTER)
        assert result == ["POSTED 100.00 = 40.00 60.00"]

    run_on(3, scenario)


def test_a_payment_can_have_a_value_date_before_1970() -> None:
    async def scenario(_: SplitCluster, player: Player) -> None:
        payment = pay("p", "1", "bank", "shop", effective_at=format_time(ordinal := date(1965, 3, 4).toordinal()))
        assert await post(player, payment) == "POSTED 1.00 = 1.00"
        (item,) = (await call(player, GetTransfersRequest(ids=[id_of("p")]))).transfers
        assert item.stored.transfer.effective_at == ordinal

    run_on(1, scenario)
