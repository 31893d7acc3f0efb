"""Tests chains that run on the buckets of one group, and the change that lets an existing cluster route them there."""

import math

import pytest

from engine.core.cross_group.states import Step
from engine.core.settings import ChainRouting
from engine.peer.v1.peer_service_pb2 import PART_KIND_SEARCH_CLAIMS, StepRequest
from postingengine.v1.admin_service_pb2 import RouteChainsRequest, RouteChainsResponse
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of
from tests.support.router.old_routing import start_with_routing
from tests.support.router.split_cluster import NO_ANSWER, run_scenario

HOMES = {"fees": 0, "shop": 1, "ann": 2, "eve": 2, "idle": 3}
ACCOUNTS = "account fees\naccount shop limit=debits\naccount ann\naccount eve\n"
SPLITS = "split shop by=other\nsplit fees by=other\n"
HISTORY = f"{ACCOUNTS}{SPLITS}wait 11\n"
SALE = "post ann shop 9 id=sale + post shop fees 3 id=fee"
FEE_REFUND = "reverse shop fees 1 id=refund of=fee"
BOTH_POSTED = "POSTED, POSTED"


def list_states(cluster):
    return [node.replica.machine.ledger_state for node in cluster.simulated.begun]


async def find_writing_groups(cluster, line, response, router=ROUTER):
    """Check the response to a request, and return the groups in which it has stored rows."""
    positions = [state.next_position for state in list_states(cluster)]
    assert (await cluster.send(line, router)).replace(" replayed", "") == response
    await cluster.drain_commits(router)
    return {group for group, state in enumerate(list_states(cluster)) if state.next_position > positions[group]}


async def route_chains(cluster):
    await cluster.simulated.call("RouteChains", RouteChainsRequest(), RouteChainsResponse, 5.0)


def test_hold_capture_and_refund_with_a_commission_need_only_the_payers_group():
    async def scenario(cluster):
        for group in (0, 1, 3):
            cluster.simulated.be_late(group, math.inf)
        for line in (
            "reserve ann shop 9 id=hold + reserve shop fees 3 id=cut",
            "commit ann shop all id=sale of=hold + commit shop fees all id=fee of=cut",
            "reverse shop fees 1 id=r1 of=fee + reverse ann shop 5 id=r2 of=sale",
        ):
            assert await cluster.send(line) == BOTH_POSTED

    run_scenario(HOMES, f"{HISTORY}post ann shop 3 id=float", scenario)


def test_router_that_has_missed_the_splits_logs_nothing_in_their_home_groups():
    async def scenario(cluster):
        assert id_of("shop") not in cluster.buckets(ROUTER).map
        refused_sale = SALE.replace("fees 3", "fees 10")
        assert await find_writing_groups(cluster, refused_sale, "CHAIN_FAILED, INSUFFICIENT_FUNDS") == {2}

    run_scenario(HOMES, ACCOUNTS + SPLITS, scenario)


def test_unavailable_group_delays_a_refund_only_if_no_other_group_has_its_original():
    async def scenario(cluster):
        unknown_refund = "reverse shop fees 1 id=other of=unknown"
        cluster.simulated.be_late(3, math.inf)
        assert await cluster.send(FEE_REFUND) == "POSTED"
        assert NO_ANSWER in await cluster.send(unknown_refund)
        cluster.simulated.be_late(3, 0)
        assert await cluster.send_with_retries(unknown_refund) == "FOLLOWED_MISSING"

    run_scenario(HOMES, HISTORY + SALE, scenario)


def is_search_claim(call):
    parts = StepRequest.FromString(call.request).parts if call.is_method("Step") else ()
    return any(part.kind == PART_KIND_SEARCH_CLAIMS for part in parts)


@pytest.mark.parametrize(
    ("is_held", "outcome"),
    [(is_search_claim, "POSTED"), (lambda call: call.has_step(Step.DECIDE, "refund"), "FOLLOWED_MISSING")],
    ids=["before its claim", "after its claim"],
)
def test_attempt_that_misses_the_original_agrees_with_a_retry_that_finds_it(is_held, outcome):
    async def scenario(cluster):
        async def sell_and_retry():
            responses.extend([await cluster.send(line, OTHER_ROUTER) for line in (SALE, FEE_REFUND)])

        responses = []
        cluster.before(is_held, sell_and_retry)
        assert await cluster.send_with_retries(FEE_REFUND) == outcome
        assert responses == [BOTH_POSTED, outcome]

    run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.long
def test_router_that_does_not_search_for_originals_cannot_post(monkeypatch):
    monkeypatch.setattr("router.directory.SEARCHES_ORIGINALS", ("earlier-release", "yes"))
    monkeypatch.setattr("router.posting.pipeline.STALE_PAUSE_S", 2.0)

    async def scenario(cluster):
        await route_chains(cluster)
        await cluster.send("wait 6")
        for line in (FEE_REFUND, "post ann idle 1 id=crossing"):
            assert NO_ANSWER in await cluster.send(line)

    with start_with_routing(ChainRouting.OFF):
        run_scenario(HOMES, HISTORY + SALE, scenario)


@pytest.mark.long
def test_chains_keep_their_old_route_until_routing_is_turned_on():
    async def scenario(cluster):
        assert {state.settings.chain_routing for state in list_states(cluster)} == {ChainRouting.OFF}
        assert await find_writing_groups(cluster, SALE, BOTH_POSTED) == {0, 1, 2}
        await route_chains(cluster)
        assert await find_writing_groups(cluster, SALE.replace("id=", "id=new-"), BOTH_POSTED) == {2}
        assert await find_writing_groups(cluster, SALE, BOTH_POSTED) == set()
        await cluster.send("grow 2")
        refund = f"{FEE_REFUND} + reverse ann shop 1 id=rest of=sale"
        assert [await cluster.send_with_retries(line) for line in (SALE, refund)] == [BOTH_POSTED] * 2

    with start_with_routing(ChainRouting.OFF):
        run_scenario(HOMES, HISTORY, scenario, grows=(2,))


@pytest.mark.long
def test_retry_logs_no_refusal_after_a_new_group_has_separated_the_chains_anchors():
    chain = "post ann eve 1 id=gift + post shop eve 5 id=bonus + post eve fees 1 id=fee"

    async def scenario(cluster):
        assert await find_writing_groups(cluster, chain, "POSTED, POSTED, POSTED") == set()
        assert len({cluster.buckets(ROUTER).home_group(id_of(name)) for name in ("ann", "eve")}) == 2

    homes = HOMES | {"sam": 2, "bob": 2}  # The new group takes their slots and that of ann.
    run_scenario(homes, f"{HISTORY}post ann shop 5 id=float\n{chain}\ngrow 2\nwait 16", scenario, grows=(2,))


def test_retry_of_an_old_chain_responds_only_after_all_groups_have_its_credits():
    chain = "post ann shop 9 id=sale + post ann eve 1 id=tip"

    async def scenario(cluster):
        cluster.crash_router_before(lambda call: call.has_step(Step.COMMIT, "sale"))
        assert NO_ANSWER in await cluster.send(chain)
        await cluster.send("split shop by=other")
        assert await find_writing_groups(cluster, chain, BOTH_POSTED, OTHER_ROUTER) == {1}

    run_scenario(HOMES, ACCOUNTS, scenario)
