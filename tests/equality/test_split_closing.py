"""Tests that a split account closes if and only if it is empty, even while money moves between its buckets."""

import asyncio

import pytest

from engine.core.split.buckets import PAUSED_FLAG
from engine.core.split.pools import AccountSide, bucket_balance, reserved_in_bucket
from engine.service.recall.pauses import read_local_buckets
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of
from tests.support.router.split_cluster import NO_ANSWER, Call, SplitCluster, run_scenario

HOMES = {"bank": 1, "shop": 1, "near": 0, "far": 2}
ACCOUNTS = "account bank\naccount near\naccount far\n"
FREEZE = "update shop id=freeze version=1 frozen"
CLOSE = "update shop id=close version=2 frozen closed"
FUNDED = f"{ACCOUNTS}account shop limit=debits\npost bank shop 70 id=in\nsplit shop\n{FREEZE}"


def is_update(call: Call) -> bool:
    return call.caller == ROUTER and call.is_method("UpdateAccounts")


async def empty_the_home(cluster: SplitCluster, taker: int) -> None:
    """Move the home's whole balance to another bucket, as a recall of that group would."""
    if balance := bucket_balance((await cluster.read_buckets("shop"))[HOMES["shop"]].bucket):
        side = AccountSide.DEBIT if balance > 0 else AccountSide.CREDIT
        assert await cluster.move("shop", HOMES["shop"], taker, side, abs(balance))


async def reserved_in_buckets(cluster: SplitCluster) -> int:
    await asyncio.sleep(1)  # A move's last step follows its decision.
    reports = await cluster.read_buckets("shop")
    return sum(reserved_in_bucket(report.bucket, side) for report in reports.values() for side in AccountSide)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("limit", "payments", "taker"),
    [
        ("limit=debits", "post bank shop 70 id=a", 0),
        ("limit=debits", "post bank shop 1 id=a", 2),
        ("limit=debits", "post bank shop 5 id=a\npost near shop 6 id=b\npost far shop 7 id=c", 2),
        ("limit=credits", "post shop bank 70 id=a", 0),
        ("", "post bank shop 70 id=a\npost shop far 30 id=b", 2),
        ("", "post shop bank 70 id=a", 0),
    ],
)
def test_split_account_stays_open_if_its_funds_move_between_groups_during_the_close(
    limit: str, payments: str, taker: int
) -> None:
    async def scenario(cluster: SplitCluster) -> None:
        before = await cluster.send("read shop")
        cluster.before(is_update, lambda: empty_the_home(cluster, taker))
        assert await cluster.send(CLOSE) == "ACCOUNT_NOT_EMPTY"
        assert await cluster.send("read shop") == before
        assert await reserved_in_buckets(cluster) == 0

    run_scenario(HOMES, f"{ACCOUNTS}account shop {limit}\nsplit shop\n{payments}\n{FREEZE}", scenario)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("payment", ["reserve far shop 5 id=a", "post shop far 5 id=a flags=FORCE"])
def test_account_close_is_refused_if_another_group_holds_a_reservation_or_overdraft(payment: str) -> None:
    history = f"{ACCOUNTS}account shop limit=debits\nsplit shop\n{payment}\n{FREEZE}"
    assert run_scenario(HOMES, history, lambda cluster: cluster.send(CLOSE)) == "ACCOUNT_NOT_EMPTY"


def test_refused_account_close_stays_refused_on_retry_and_a_new_close_succeeds_once_empty() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        assert await cluster.send(CLOSE) == "ACCOUNT_NOT_EMPTY"
        assert await cluster.send("update shop id=thaw version=2") == "ACCOUNT_UPDATED"
        assert await cluster.send("post shop near 70 id=out") == "POSTED"
        assert await cluster.send("update shop id=freeze2 version=3 frozen") == "ACCOUNT_UPDATED"
        assert await cluster.send(CLOSE) == "ACCOUNT_NOT_EMPTY"
        assert await cluster.send("update shop id=close2 version=4 frozen closed") == "ACCOUNT_UPDATED"

    run_scenario(HOMES, FUNDED, scenario)


def test_router_crash_while_closing_a_split_account_leaves_no_funds_reserved() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        cluster.crash_router_before(is_update)
        assert NO_ANSWER in await cluster.send(CLOSE)
        assert await cluster.send(CLOSE, OTHER_ROUTER) == "ACCOUNT_NOT_EMPTY"
        assert await reserved_in_buckets(cluster) == 0

    run_scenario(HOMES, FUNDED, scenario)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("source", [0, 1])
def test_adding_a_group_during_an_account_close_preserves_the_balance(source: int) -> None:
    async def scenario(cluster: SplitCluster) -> None:
        cluster.before(is_update, cluster.simulated.grow)
        assert await cluster.send_with_retries(CLOSE) == "ACCOUNT_NOT_EMPTY"
        assert await cluster.send("open 10") == "nothing"
        assert await cluster.send("read shop") == "posted 0/70, available 70, frozen"

    run_scenario(HOMES, FUNDED, scenario, grows=(source,))


@pytest.mark.long
def test_refused_close_of_a_split_account_changes_neither_its_reads_nor_later_reports() -> None:
    reads = ["read shop", "statement shop", "list shop refusals", "accounts 10"]

    async def scenario(cluster: SplitCluster, closes: bool) -> list[str]:
        responses = []

        async def read_all() -> None:
            responses.extend([await cluster.send(read, OTHER_ROUTER) for read in reads])

        if closes:
            cluster.before(is_update, read_all)
            assert await cluster.send(CLOSE) == "ACCOUNT_NOT_EMPTY"
        else:
            await read_all()
        await read_all()
        return responses + [await cluster.send(line) for line in ("open 10", "close 1", "sums shop", "day 1")]

    with_closing = run_scenario(HOMES, FUNDED, lambda cluster: scenario(cluster, closes=True))
    assert with_closing == run_scenario(HOMES, FUNDED, lambda cluster: scenario(cluster, closes=False))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("overdraft", [100, 0])
def test_empty_account_closes_although_its_overdraft_allowance_moved_to_another_group(overdraft: int) -> None:
    history = f"{ACCOUNTS}account shop limit=debits overdraft=100\nsplit shop\n{FREEZE} overdraft=100"

    async def scenario(cluster: SplitCluster) -> str:
        cluster.before(is_update, lambda: cluster.move("shop", HOMES["shop"], 0, AccountSide.DEBIT, 60))
        return await cluster.send(f"{CLOSE} overdraft={overdraft}")

    assert run_scenario(HOMES, history, scenario) == "ACCOUNT_UPDATED"


CLOSE_AT_ONCE = "update shop id=close version=1 closed"
EMPTY = f"{ACCOUNTS}account shop limit=debits\nsplit shop\nwait 11"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("update", "refusal"), [(CLOSE_AT_ONCE, "CREDIT_ACCOUNT_CLOSED"), (FREEZE, "CREDIT_ACCOUNT_FROZEN")]
)
@pytest.mark.parametrize("restarts", [False, True])
def test_account_update_blocks_credits_on_other_groups_if_router_crashes_before_copying_it(
    update: str, refusal: str, restarts: bool
) -> None:
    async def scenario(cluster: SplitCluster) -> str:
        cluster.crash_router_before(lambda call: call.is_method("MakeBuckets"))
        sending = asyncio.create_task(cluster.send(update))
        while cluster.unfired_hooks:
            await asyncio.sleep(0.001)
        if restarts:
            cluster.simulated.nodes[2].crash()
            await cluster.simulated.nodes[2].start()
        outcome = await cluster.send_with_retries("post far shop 5 id=late", OTHER_ROUTER)
        assert NO_ANSWER in await sending
        return outcome

    assert run_scenario(HOMES, EMPTY, scenario) == refusal


def test_split_account_accepts_payments_again_after_its_close_request_is_lost() -> None:
    async def scenario(cluster: SplitCluster) -> str:
        cluster.crash_router_before(lambda call: call.is_method("UpdateAccounts") and has_crashed.is_set())
        has_crashed, home = asyncio.Event(), cluster.simulated.nodes[HOMES["shop"]]
        sending = asyncio.create_task(cluster.send(CLOSE_AT_ONCE))
        replica = cluster.simulated.nodes[2].replica
        assert replica is not None
        while not read_local_buckets(replica, [id_of("shop")])[id_of("shop")].bucket.flags & PAUSED_FLAG:
            await asyncio.sleep(0.0001)
        home.crash()
        has_crashed.set()
        await home.start()
        assert NO_ANSWER in await sending
        return await cluster.send("post far shop 5 id=late", OTHER_ROUTER)

    assert run_scenario(HOMES, EMPTY, scenario) == "POSTED"
