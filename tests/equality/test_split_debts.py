"""Tests that an overdrawn split account pays nothing, whichever requests share its recall."""

import asyncio
import math

import grpc
import pytest

from engine.peer.v1.peer_service_pb2 import ReadBucketsRequest
from engine.service.cross_group.transaction_steps import handle_steps
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from tests.checker.responses import build_message
from tests.checker.scenario import parse_script
from tests.equality.cluster import OTHER_ROUTER
from tests.support.router.split_cluster import NO_ANSWER, run_scenario

HOMES = {"bank": 0, "wallet": 1, "other": 1, "shop": 1, "kiosk": 1, "far": 2}
SPLIT_ACCOUNTS = """
account bank
account shop
account kiosk
account far
account wallet limit=debits
account other limit=debits
split wallet
split other
wait 11
"""
OVERDRAWN_IN_GROUP_0 = f"""{SPLIT_ACCOUNTS}
post shop other 10 id=funds
post wallet bank 100 id=forced flags=FORCE
wait 3
"""
PAYMENTS = {
    "batch": "post wallet shop 50 id=pay ; post other kiosk 1 id=second",
    "chain": "post wallet shop 50 id=pay + post other kiosk 1 id=second",
    "cross-group chain": "post wallet far 50 id=pay + post other far 1 id=second",
}


@pytest.mark.long
@pytest.mark.parametrize("form", PAYMENTS)
def test_overdrawn_split_account_cannot_pay_in_a_request_with_a_funded_split_account(form):
    async def scenario(cluster):
        cluster.simulated.be_late(0, math.inf)
        assert await cluster.send("post shop wallet 50 id=in") == "POSTED"
        assert (await cluster.send(PAYMENTS[form])).startswith(NO_ANSWER)
        cluster.simulated.be_late(0, 0)
        assert (await cluster.send_with_retries(PAYMENTS[form])).startswith("INSUFFICIENT_FUNDS")

    run_scenario(HOMES, OVERDRAWN_IN_GROUP_0, scenario)


def test_split_account_overdrawn_again_right_after_repayment_refuses_payments():
    async def scenario(cluster):
        assert await cluster.send("post bank wallet 110 id=repayment") == "POSTED"
        assert await cluster.send("post wallet shop 10 id=recalled") == "POSTED"
        assert await cluster.send("post wallet bank 100 id=again flags=FORCE") == "POSTED"
        batch = "post shop wallet 50 id=in ; post wallet shop 50 id=pay"
        assert "INSUFFICIENT_FUNDS" in await cluster.send_with_retries(batch)

    run_scenario(HOMES, OVERDRAWN_IN_GROUP_0, scenario)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("forced", "customer"),
    [
        ("post wallet bank 100 id=forced flags=FORCE", "shop"),
        ("post wallet bank 100 id=forced flags=FORCE ; post kiosk shop 1 id=fee", "shop"),
        ("post wallet shop 100 id=forced flags=FORCE + post shop far 1 id=fee", "bank"),
    ],
    ids=["local", "combined request", "cross-group"],
)
def test_forced_overdraft_retry_waits_until_other_groups_know_of_the_overdraft(forced, customer, monkeypatch):
    def handle_as_resent(*arguments, **_):
        return handle_steps(*arguments, check_stored_first=True)

    async def scenario(cluster):
        is_announcing, address = asyncio.Event(), cluster.simulated.nodes[HOMES[customer]].address

        async def delay_announcement():
            is_announcing.set()
            await asyncio.sleep(0.5)

        cluster.before(
            lambda call: (
                call.address == address
                and call.is_method("ReadBuckets")
                and bool(ReadBucketsRequest.FromString(call.request).recall.owing_ids)
            ),
            delay_announcement,
        )
        first_attempt = asyncio.create_task(cluster.send(forced))
        await asyncio.wait_for(is_announcing.wait(), 5)
        # The leader answers the retry from storage if it can, instead of guessing whether a lookup is worthwhile.
        monkeypatch.setattr("engine.service.api.post_requests.is_probably_stored", lambda *_: True)
        monkeypatch.setattr("engine.service.api.step_requests.is_probably_stored", lambda *_: True)
        monkeypatch.setattr("engine.service.api.step_requests.has_obstacle", lambda *_: True)
        monkeypatch.setattr("engine.service.api.step_requests.handle_steps", handle_as_resent)
        assert (await cluster.send(forced, OTHER_ROUTER)).startswith("POSTED")
        payment = f"post wallet {customer} 50 id=pay"
        assert await cluster.send_with_retries(payment, OTHER_ROUTER) == "INSUFFICIENT_FUNDS"
        assert (await first_attempt).startswith("POSTED")

    run_scenario(HOMES, f"{SPLIT_ACCOUNTS}post {customer} wallet 50 id=in", scenario)


def test_forced_overdraft_with_a_short_deadline_has_no_outcome_until_a_slow_group_knows_of_it():
    forced = "post wallet bank 100 id=forced flags=FORCE"

    async def scenario(cluster):
        address = cluster.simulated.nodes[HOMES["shop"]].address
        cluster.before(
            lambda call: call.address == address and call.is_method("ReadBuckets"), lambda: asyncio.sleep(0.6)
        )
        with pytest.raises(grpc.aio.AioRpcError):
            request = build_message(parse_script(forced).operations[0].command)
            await cluster.simulated.call("PostTransfers", request, PostTransfersResponse, 0.3)
        assert await cluster.send_with_retries(forced) == "POSTED"
        assert await cluster.send_with_retries("post wallet shop 50 id=pay") == "INSUFFICIENT_FUNDS"

    run_scenario(HOMES, f"{SPLIT_ACCOUNTS}post shop wallet 50 id=in", scenario)
