"""Tests that a block or freeze on a split account takes effect in all groups at once, or in none."""

import asyncio
import math
from contextlib import suppress

import grpc
import pytest

from engine.core.outcomes import Outcome
from engine.peer.v1.peer_service_pb2 import ReadBucketsRequest
from engine.rpc.faults import CallFailed, Logged, Reason, fault_from_status, overloaded
from engine.service.pipeline.kinds import MARKED
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListAccountsResponse
from postingengine.v1.posting_service_pb2 import UpdateAccountsRequest, UpdateAccountsResponse
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER
from tests.equality.play import CALL_S, build_update
from tests.support.router.split_cluster import NO_ANSWER, Call, SplitCluster, rounds_of, run_scenario

HOMES = {"far": 0, "shop": 1}
HISTORY = "account far\naccount shop limit=debits\nsplit shop\npost far shop 50 id=in"
BLOCK = "update shop id=block version=1 credit_block=review"


def test_each_block_stops_one_side_in_another_group_until_it_is_lifted() -> None:
    script = f"""
        {BLOCK} => ACCOUNT_UPDATED
        post far shop 1 id=t1 => CREDITS_BLOCKED
        post shop far 1 id=t2 => POSTED
        update shop id=u2 version=2 credit_block=none debit_block=fraud overdraft=5 => ACCOUNT_UPDATED
        update shop id=u3 version=3 => ACCOUNT_UPDATED
        post far shop 1 id=t3 => POSTED
        post shop far 99 id=t4 => DEBITS_BLOCKED
        update shop id=u4 version=4 debit_block=none => ACCOUNT_UPDATED
        post shop far 50 id=t5 => POSTED
    """

    async def scenario(cluster: SplitCluster) -> None:
        for line in script.strip().splitlines():
            request, outcome = line.strip().split(" => ")
            assert await cluster.send(request) == outcome, request

    run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.long
def test_block_reaches_the_other_bucket_without_its_router_and_survives_a_restart() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        await cluster.buckets().refresh()
        cluster.crash_router_before(lambda call: call.is_method("MakeBuckets"))
        assert NO_ANSWER in await cluster.send(BLOCK)
        assert await cluster.send("post far shop 1 id=t1", OTHER_ROUTER) == "CREDITS_BLOCKED"
        cluster.simulated.nodes[0].crash()
        await cluster.simulated.nodes[0].start()
        assert await cluster.send_with_retries("post far shop 1 id=t2", OTHER_ROUTER) == "CREDITS_BLOCKED"

    run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.long
def test_blocked_account_is_listed_and_copied_to_a_new_group() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        await cluster.simulated.grow()
        request = ListAccountsRequest(statuses=["ACCOUNT_STATUS_CREDITS_BLOCKED"])
        (listed,) = (await cluster.simulated.call("ListAccounts", request, ListAccountsResponse, CALL_S)).accounts
        assert listed.state.account.credit_block == "review"

    run_scenario(HOMES, f"{HISTORY}\n{BLOCK}", scenario, grows=(0,))


THREE_HOMES = {"near": 0, "shop": 1, "bank": 1, "wallet": 1, "far": 2}
THREE_BUCKETS = """
account near
account bank
account wallet
account far
account shop limit=debits
split shop
wait 11
post near shop 50 id=in0
post bank shop 50 id=in1
post far shop 50 id=in2
"""
STOP = "update shop id=stop version=1 debit_block=fraud"


def is_recall_read(call: Call) -> bool:
    return call.is_method("ReadBuckets") and ReadBucketsRequest.FromString(call.request).HasField("recall")


async def pay_from_shop(cluster: SplitCluster, label: str, *payees: str) -> set[str]:
    """Pay from the bucket in each payee's group, and return the distinct responses."""
    return {await cluster.send(f"post shop {payee} 1 id={label}{payee}", OTHER_ROUTER) for payee in payees}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("update", "refusal"),
    [
        (STOP, "DEBITS_BLOCKED"),
        ("update shop id=stop version=1 frozen", "DEBIT_ACCOUNT_FROZEN"),
        (f"{STOP} overdraft=5", "DEBITS_BLOCKED"),
    ],
)
def test_update_changes_no_bucket_while_a_group_is_unavailable_and_its_retry_changes_all(
    update: str, refusal: str
) -> None:
    async def scenario(cluster: SplitCluster) -> None:
        cluster.simulated.be_late(2, math.inf)
        assert NO_ANSWER in await cluster.send(update)
        assert await pay_from_shop(cluster, "a", "near", "bank") == {"POSTED"}
        cluster.simulated.be_late(2, 0)
        assert await cluster.send_with_retries(update) == "ACCOUNT_UPDATED"
        assert await pay_from_shop(cluster, "b", "near", "bank", "far") == {refusal}

    run_scenario(THREE_HOMES, THREE_BUCKETS, scenario)


def test_block_fails_if_a_group_rejects_its_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    async def reject(*_: object) -> None:
        raise CallFailed(overloaded("the write queue is full"))

    async def scenario(cluster: SplitCluster) -> None:
        monkeypatch.setattr(rounds_of(cluster.simulated.nodes[2]).pauses, "log_pauses", reject)
        assert await cluster.send(STOP) == f"{NO_ANSWER}: GROUP_UNREACHABLE"
        assert await pay_from_shop(cluster, "a", "near", "bank", "far") == {"POSTED"}

    run_scenario(THREE_HOMES, THREE_BUCKETS, scenario)


def test_failed_block_names_the_group_and_holds_back_only_the_updates_of_its_account() -> None:
    script = f"{STOP}\nupdate wallet id=other version=1 frozen\nupdate shop id=next version=2 description=Closed"
    request = UpdateAccountsRequest(updates=[build_update(line.act) for line in read_lines(script)])

    async def scenario(cluster: SplitCluster) -> None:
        cluster.simulated.be_late(2, math.inf)
        block, other, later = (
            await cluster.simulated.call("UpdateAccounts", request, UpdateAccountsResponse, 4)
        ).results
        assert other.outcome == Outcome.ACCOUNT_UPDATED
        for fault in map(fault_from_status, (block.fault, later.fault)):
            assert (fault.reason, fault.logged, fault.group) == (Reason.GROUP_UNREACHABLE, Logged.NO, 2)
            assert "group 2 did not pause" in fault.message and "FORCE" in fault.message
        cluster.simulated.be_late(2, 0)
        retries = (await cluster.simulated.call("UpdateAccounts", request, UpdateAccountsResponse, CALL_S)).results
        assert [result.outcome for result in retries] == [Outcome.ACCOUNT_UPDATED] * 3

    run_scenario(THREE_HOMES, THREE_BUCKETS, scenario)


def test_forced_reservation_stops_the_reachable_buckets_until_the_block_succeeds() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        cluster.simulated.be_late(2, math.inf)
        assert await cluster.send("reserve shop bank 1000 id=guard flags=FORCE") == "POSTED"
        assert all(NO_ANSWER in response for response in await pay_from_shop(cluster, "a", "near", "bank"))
        cluster.simulated.be_late(2, 0)
        assert await cluster.send_with_retries(STOP) == "ACCOUNT_UPDATED"
        assert await cluster.send_with_retries("release shop bank 0 id=end of=guard") == "POSTED"
        assert await pay_from_shop(cluster, "b", "near", "bank", "far") == {"DEBITS_BLOCKED"}
        assert (await cluster.send("read shop")).startswith("posted 0/150, available 150")

    run_scenario(THREE_HOMES, THREE_BUCKETS, scenario)


def test_buckets_stay_paused_while_the_record_of_an_abandoned_block_can_still_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: SplitCluster) -> None:
        pipeline = cluster.simulated.nodes[THREE_HOMES["shop"]].replica.pipeline
        step, is_proposed, is_committed = pipeline.submit, asyncio.Event(), asyncio.Event()

        async def commit_slowly(submission: object) -> object:
            is_proposed.set()
            await asyncio.sleep(1)
            monkeypatch.undo()
            await step(submission)
            is_committed.set()
            return submission

        monkeypatch.setattr(
            pipeline,
            "submit",
            lambda write: asyncio.shield(commit_slowly(write)) if write.kind is MARKED else step(write),
        )
        cluster.simulated.wire.cancels_handlers = True
        sending = asyncio.create_task(cluster.send(STOP))
        await asyncio.wait_for(is_proposed.wait(), CALL_S)
        sending.cancel()
        await asyncio.wait_for(is_committed.wait(), CALL_S)
        assert await pay_from_shop(cluster, "a", "bank", "far") == {"DEBITS_BLOCKED"}

    run_scenario(THREE_HOMES, THREE_BUCKETS, scenario)


def test_block_whose_overdraft_waits_for_a_recall_is_not_logged_after_its_pauses_have_ended() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        assert await cluster.send("update shop id=grant version=1 overdraft=500") == "ACCOUNT_UPDATED"
        assert await cluster.send("post shop far 600 id=out") == "POSTED"

        async def slow_down() -> None:
            cluster.simulated.be_late(2, 1.5)

        cluster.before(is_recall_read, slow_down)
        (line,) = read_lines("update shop id=stop version=2 overdraft=460 credit_block=fraud")
        request = UpdateAccountsRequest(updates=[build_update(line.act)])
        with suppress(grpc.aio.AioRpcError):
            await cluster.simulated.call("UpdateAccounts", request, UpdateAccountsResponse, 1)
        cluster.simulated.be_late(2, 0)
        await asyncio.sleep(5)
        assert {await cluster.send(f"post {payer} shop 1 id={payer}") for payer in ("bank", "far")} == {"POSTED"}

    run_scenario(THREE_HOMES, THREE_BUCKETS, scenario)
