"""Tests that a payment whose state changes after it was planned ends as if that change had come first."""

import asyncio
import contextvars
import copy
import itertools
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import grpc
import pytest

from engine.core.replanning import PlanFlag
from engine.payments import payment_call
from engine.rpc.groups.group_client import plan_metadata
from engine.rpc.tcp_transport.frames import POST_TRANSFERS
from postingengine.common.amounts import uint128
from postingengine.common.leg_ids import hash_label
from postingengine.common.spelling import parse_id
from postingengine.v1 import transfer_pb2 as transfers
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment
from postingengine.v1.posting_service_pb2 import GetChainRequest, PostTransfersRequest, PostTransfersResponse
from tests.equality.cluster import CLIENTS, OTHER_ROUTER, ROUTER
from tests.equality.erasure import wait
from tests.equality.payment_cluster import ACCOUNTS, BALANCING, HOLD
from tests.equality.play import CALL_S, Player, id_of
from tests.equality.reports import call
from tests.support.payments import follow, pay, read_balances, send, spell
from tests.support.router.split_cluster import Call, SplitCluster, run_scenario

NAMES = "bank gift wallet shop fees loan"
LAYOUTS = ["000000", "011000", "000100", "011010", "010110", "011202", "012121", "112031"]
"""The home group of each account of `NAMES`."""

type Rival = Callable[[Player], Awaitable[None]]


def spend(source: str, amount: str, destination: str = "bank") -> Rival:
    async def rival(player: Player) -> None:
        (result,) = await send(player, pay("rival", amount, source, destination), router=OTHER_ROUTER)
        assert result.startswith("POSTED")

    return rival


def change_leg(payment: str, index: int, kind: str, amount: int, *, keep_rest: bool = False) -> Rival:
    """Return a rival that commits, releases or reverses one leg of a payment with PostTransfers."""

    async def rival(player: Player) -> None:
        leg = (await call(player, GetChainRequest(id=id_of(payment)))).legs[index].transfer
        transfer = transfers.Transfer(
            id=id_of("rival"),
            kind=f"TRANSFER_KIND_{kind}",
            followed=leg.id,
            debit_account=leg.debit_account,
            credit_account=leg.credit_account,
            ledger=leg.ledger,
            amount=uint128(amount),
            flags=[transfers.TRANSFER_FLAG_KEEP_REST] * keep_rest,
        )
        request = PostTransfersRequest(transfers=[transfer])
        response = await player.cluster.call("PostTransfers", request, PostTransfersResponse, CALL_S, OTHER_ROUTER)
        assert response.results[0].outcome == Outcome.POSTED

    return rival


class Race(NamedTuple):
    setup: list[Payment]
    request: Payment
    rival: Rival
    result: str
    """The result of the request if the rival comes first."""


def sweep(sources: str, destinations: str = "fees:percent=10 shop", **options: bool) -> Payment:
    return pay("x", "500", sources, destinations, flags=BALANCING, description="Sweep", **options)


SALE = pay("p", "50", "wallet", "fees:percent=10 shop")
FUND_SHOP = pay("fund", "40", "bank", "shop")
EMPTY_GIFT = pay("empty", "40", "gift", "bank")
RACES = {
    "a source loses money": Race([], sweep("gift"), spend("gift", "30"), "POSTED 10.00 = 1.00 9.00"),
    "a source loses all money": Race([], sweep("gift"), spend("gift", "40"), "POSTED 0.00 = 0.00"),
    "the fee rounds to zero": Race([], sweep("gift"), spend("gift", "39.98"), "POSTED 0.02 = 0.02"),
    "the last part rounds to zero": Race(
        [], sweep("gift", "shop:percent=90 fees"), spend("gift", "39.98"), "POSTED 0.02 = 0.02"
    ),
    "the fee of a hold rounds to zero": Race(
        [], sweep("gift", reserve=True), spend("gift", "39.98"), "POSTED 0.02 = 0.02"
    ),
    "the second source loses money": Race(
        [], sweep("gift wallet"), spend("wallet", "50"), "POSTED 50.00 = 5.00 0.00 35.00 10.00"
    ),
    "a source without a limit loses money": Race(
        [FUND_SHOP], sweep("shop", "fees:percent=10 gift"), spend("shop", "30"), "POSTED 10.00 = 1.00 9.00"
    ),
    "a source without a limit loses all money": Race(
        [FUND_SHOP], sweep("shop", "fees:percent=10 gift"), spend("shop", "45"), "POSTED 0.00 = 0.00"
    ),
    "an empty source gets money": Race(
        [EMPTY_GIFT], sweep("gift"), spend("bank", "20", "gift"), "POSTED 20.00 = 2.00 18.00"
    ),
    "the source of an empty hold gets money": Race(
        [EMPTY_GIFT], sweep("gift", reserve=True), spend("bank", "20", "gift"), "POSTED 20.00 = 2.00 18.00"
    ),
    "one leg becomes two": Race(
        [HOLD],
        follow("commit", "x", "h", "30", keep_rest=True),
        change_leg("h", 0, "COMMIT", 2000, keep_rest=True),
        "POSTED 30.00 = 20.00 10.00",
    ),
    "two legs become one": Race(
        [HOLD], follow("commit", "x", "h", "50"), change_leg("h", 0, "COMMIT", 4000), "POSTED 50.00 = 50.00"
    ),
    "a leg ends before a commit of all": Race(
        [HOLD], follow("commit", "x", "h", "all"), change_leg("h", 1, "COMMIT", 6000), "POSTED 40.00 = 40.00"
    ),
    "a leg ends before a release": Race(
        [HOLD], follow("release", "x", "h"), change_leg("h", 0, "RELEASE", 0), "POSTED 60.00 = 60.00"
    ),
    "a leg ends before an extension": Race(
        [HOLD],
        follow("adjust", "x", "h", "100", expires_after_s=600),
        change_leg("h", 1, "COMMIT", 6000),
        "POSTED 100.00 = 40.00",
    ),
    "too little is left to commit": Race(
        [HOLD],
        follow("commit", "x", "h", "90"),
        change_leg("h", 1, "COMMIT", 2000, keep_rest=True),
        "AMOUNT_EXCEEDS_RESERVATION 0.00",
    ),
    "the fee is reversed": Race(
        [SALE], follow("refund", "x", "p", "20"), change_leg("p", 0, "REVERSE", 500), "POSTED 20.00 = 20.00"
    ),
    "the fee is reversed before a refund of all": Race(
        [SALE], follow("refund", "x", "p", "all"), change_leg("p", 0, "REVERSE", 500), "POSTED 45.00 = 45.00"
    ),
    "a payee with a limit returns its part": Race(
        [EMPTY_GIFT, pay("p", "50", "wallet", "gift:percent=10 shop")],
        follow("refund", "x", "p", "20"),
        change_leg("p", 0, "REVERSE", 500),
        "POSTED 20.00 = 20.00",
    ),
    "the payee has spent the money": Race(
        [EMPTY_GIFT, pay("p", "50", "wallet", "gift:percent=10 shop")],
        follow("refund", "x", "p", "20"),
        spend("gift", "5"),
        "INSUFFICIENT_FUNDS 0.00",
    ),
    "one of two payments is reversed": Race(
        [pay("p", "20", "gift", "shop"), pay("q", "20", "wallet", "fees")],
        follow("refund", "x", "p", "10", others=[spell("q")]),
        change_leg("q", 0, "REVERSE", 2000),
        "POSTED 10.00 = 10.00",
    ),
}


def describe(results: list[str]) -> str:
    """Return the only result. The two halves of a reversal that had to become a chain count as one leg."""
    (result,) = results
    return result.replace("0.01 9.99", "10.00")


def is_posting(call: Call) -> bool:
    return (
        call.caller == ROUTER
        and (call.is_method("PostTransfers") or call.is_method("Step"))
        and id_of("x") in call.request
    )


def overtake(cluster: SplitCluster, player: Player, race: Race) -> None:
    """Hold back the request's first legs in all groups until the rival has finished."""
    wire, deliver, rivals = cluster.simulated.wire, cluster.simulated.wire.call, list[asyncio.Task[None]]()

    async def intercept(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
        if is_posting(Call(caller, address, method, request)):
            rivals[:] = rivals or [cluster.simulated.loop.create_task(race.rival(player), context=context)]
            await asyncio.shield(rivals[0])
        return await deliver(caller, address, method, request, *more)

    context, wire.call = contextvars.copy_context(), intercept


def run[T](
    layout: str, race: Race, scenario: Callable[[SplitCluster, Player], Awaitable[T]], *, unique_ids: bool = True
) -> T:
    async def set_up(cluster: SplitCluster) -> T:
        player = Player(cluster.simulated)
        for payment in race.setup:
            assert (await send(player, payment))[0].startswith("POSTED")
        await asyncio.sleep(1)
        return await scenario(cluster, player)

    return run_scenario(
        dict(zip(NAMES.split(), map(int, layout), strict=True)), ACCOUNTS, set_up, unique_ids=unique_ids
    )


async def check_ending(cluster: SplitCluster, player: Player, race: Race) -> list[int]:
    """Check that retries and reads agree with the result, and that nothing is left open. Return the balances."""
    replay = race.result.replace(" ", "* ", 1)
    for options in ({}, {"router": OTHER_ROUTER}, {"dry_run": True}):
        assert describe(await send(player, race.request, **options)) == replay
    stored = await call(player, GetPaymentRequest(id=race.request.id))
    assert Outcome(stored.outcome).name == race.result.split()[0]
    assert parse_id(stored.legs[0].id, "id") == id_of("x")
    await asyncio.sleep(10)
    machines = [node.replica.machine for node in cluster.simulated.nodes]
    assert not any(
        machine.ledger_state.open_transaction_count or machine.store.payments.open_plans for machine in machines
    )
    return await read_balances(player, NAMES)


def run_in_order(race: Race) -> list[int]:
    async def scenario(cluster: SplitCluster, player: Player) -> list[int]:
        await race.rival(player)
        assert describe(await send(player, race.request)) == race.result
        return await check_ending(cluster, player, race)

    return run(LAYOUTS[0], race, scenario)


def select_cases(*more: list[object]) -> list[object]:
    """Return every race in every layout. The quick tests run one case of each race, and the gate every fifth case."""

    def choose_marks(index: int) -> list[pytest.MarkDecorator]:
        if index % (len(LAYOUTS) * len(more[0])) == 0:
            return []
        return [pytest.mark.long, *[pytest.mark.full_run] * bool(index % 5)]

    return [
        pytest.param(name, layout, *others, marks=choose_marks(number + offset))
        for number, name in enumerate(RACES)
        for offset, (layout, *others) in enumerate(itertools.product(LAYOUTS, *more))
    ]


@pytest.mark.parametrize(("name", "layout", "unique_ids"), select_cases([True, False]))
def test_a_request_plans_again_after_a_change_overtakes_its_legs(name: str, layout: str, unique_ids: bool) -> None:
    race = RACES[name]

    async def scenario(cluster: SplitCluster, player: Player) -> list[int]:
        overtake(cluster, player, race)
        assert describe(await send(player, race.request)) == race.result
        return await check_ending(cluster, player, race)

    assert run(layout, race, scenario, unique_ids=unique_ids) == run_in_order(race)


@pytest.mark.parametrize(("name", "layout", "posts"), select_cases([2, 3, 5]))
def test_a_retry_plans_again_after_a_crash_and_a_recovery(name: str, layout: str, posts: int) -> None:
    race = RACES[name]

    async def scenario(cluster: SplitCluster, player: Player) -> list[int]:
        post_numbers = itertools.count(1)
        cluster.crash_router_before(lambda call: is_posting(call) and next(post_numbers) == posts)
        overtake(cluster, player, race)
        try:
            await send(player, race.request)
        except grpc.aio.AioRpcError:
            await asyncio.sleep(10)
            await cluster.simulated.routers[0].start()
        post_numbers, cluster.unfired_hooks = itertools.repeat(0), 0  # A request with fewer posts needs no recovery.
        assert describe(await send(player, race.request, router=OTHER_ROUTER)).replace("*", "") == race.result
        return await check_ending(cluster, player, race)

    assert run(layout, race, scenario) == run_in_order(race)


@pytest.mark.parametrize("late_router_wins", [False, True])
def test_two_plans_of_a_sweep_between_split_accounts_post_once(late_router_wins: bool) -> None:
    """Without the home route, the plan with a fee would run in the group of the fees, and the other elsewhere."""
    race = RACES["the fee rounds to zero"]

    async def scenario(cluster: SplitCluster, player: Player) -> list[int]:
        for line in ("split gift", "split shop"):
            await cluster.send(line)
        await asyncio.sleep(5)

        async def retry_with_other_funds() -> None:
            await race.rival(player)
            if not late_router_wins:
                assert await send(player, race.request, router=OTHER_ROUTER) == [race.result]
            await send(player, pay("refill", "39.98", "bank", "gift"), router=OTHER_ROUTER)

        cluster.before(is_posting, retry_with_other_funds)
        (result,) = await send(player, race.request)
        assert result == ("POSTED 40.00 = 4.00 36.00" if late_router_wins else "POSTED* 0.02 = 0.02")
        return await read_balances(player, "fees shop")

    assert run("011102", race, scenario) == ([400, 3600] if late_router_wins else [0, 2])


@pytest.mark.parametrize("layout", ["000000", "011202"])
def test_a_later_payment_of_the_same_request_does_not_fund_a_refund(layout: str) -> None:
    race = RACES["the payee has spent the money"]

    async def scenario(_: SplitCluster, player: Player) -> list[str]:
        await race.rival(player)
        return await send(player, race.request, pay("refill", "5", "bank", "gift"))

    assert run(layout, race, scenario) == [race.result, "POSTED 5.00 = 5.00"]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("name", "layout"),
    [
        ("the fee is reversed", "000100"),
        ("the fee rounds to zero", "011202"),
        ("one of two payments is reversed", "112031"),
        ("two legs become one", "012121"),
    ],
)
def test_a_redaction_erases_the_text_of_withdrawn_legs(name: str, layout: str) -> None:
    request = copy.copy(RACES[name].request)
    request.description = "qzsecretzq"
    race = RACES[name]._replace(request=request)

    async def scenario(cluster: SplitCluster, player: Player) -> None:
        overtake(cluster, player, race)
        assert describe(await send(player, request)) == race.result
        assert await wait(player, 40)
        for leg in (await call(player, GetChainRequest(id=id_of("x")))).legs:
            change = AnnotationChange(id=hash_label(leg.transfer.id, "redact"), transfer=leg.transfer.id, redact=True)
            await call(player, AnnotateTransfersRequest(changes=[change]))
        assert not await wait(player, 70)

    run(layout, race, scenario)


def test_only_the_latest_plan_counts_against_a_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    race, ids = RACES["two legs become one"], set[bytes]()
    monkeypatch.setattr(payment_call, "forget_amounts", lambda _, forgotten: ids.update(forgotten))

    async def scenario(cluster: SplitCluster, player: Player) -> None:
        overtake(cluster, player, race)
        assert describe(await send(player, race.request)) == race.result

    run("012121", race, scenario)
    assert ids == {hash_label(id_of("x"), "source:1")}


def test_a_leader_ignores_the_plan_flags_of_a_caller_that_is_no_router() -> None:
    async def scenario(cluster: SplitCluster, player: Player) -> int:
        transfer = (await call(player, GetChainRequest(id=id_of("f1")))).legs[0].transfer
        accounts = {"debit_account": id_of("gift"), "credit_account": id_of("shop"), "ledger": transfer.ledger}
        excess = transfers.Transfer(id=id_of("z"), amount=uint128(10**6), kind=transfer.kind, **accounts)
        request, metadata = PostTransfersRequest(transfers=[excess]), plan_metadata(PlanFlag.FROM_FUNDS)
        address = cluster.simulated.nodes[0].address
        data = await cluster.simulated.wire.call(
            CLIENTS, address, POST_TRANSFERS, request.SerializeToString(), 5, metadata
        )
        return PostTransfersResponse.FromString(data).results[0].outcome

    assert run("000000", RACES["a source loses money"], scenario) == Outcome.INSUFFICIENT_FUNDS
