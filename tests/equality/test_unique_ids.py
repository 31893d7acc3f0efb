"""Tests that with `unique_ids`, a reused id gets the response of one group, whatever the accounts and routers."""

import asyncio
import math
from collections.abc import Callable
from unittest import mock

import grpc
import msgspec
import pytest

from engine.rpc.faults import Reason, fault_from_rpc_error
from engine.rpc.tcp_transport.frames import POST_TRANSFERS
from engine.service.api.step_requests import ClaimsPart, build_invalid_part_error
from engine.service.pipeline.write import MustWait
from postingengine.common.wire import ROUTES_KEY
from postingengine.sending.routes import Routes
from postingengine.v1.admin_service_pb2 import ServedAt
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from router.posting.pipeline import Pipeline
from tests.equality.acts import Batch, read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of, outcome_of, transfers_of
from tests.simulation.groups.wire import CLIENTS
from tests.support.router.split_cluster import NO_ANSWER, SplitCluster, run_scenario

HOMES = {"ann": 0, "amy": 0, "bob": 1, "ben": 1, "cy": 2, "shop": 2}
ACCOUNTS = "\n".join(f"account {name}" for name in HOMES)
OTHER_PAYER = "ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT"
REJECTIONS = {"accepted": None, "must wait": MustWait(), "unknown part": build_invalid_part_error("unknown kind")}


async def send_in_turn(cluster: SplitCluster, lines: list[str]) -> list[str]:
    return [await cluster.send(line, (ROUTER, OTHER_ROUTER)[index % 2]) for index, line in enumerate(lines)]


def turn_on_setting(cluster: SplitCluster) -> None:
    """Give the nodes a cluster.yml with the setting. The routers keep their old one."""
    for node in cluster.simulated.nodes:
        assert node.replica is not None
        node.replica.update_groups(msgspec.structs.replace(node.place.config, unique_ids=True))


def find_id(cluster: SplitCluster, is_wanted: Callable[[int], bool], prefix: str = "id") -> str:
    """Return an id whose claim group is wanted."""
    placement = cluster.buckets()._directory.placement
    return next(name for name in map(f"{prefix}{{}}".format, range(99)) if is_wanted(placement.home_group(id_of(name))))


def build_request(line: str, *, is_shared: bool = False) -> PostTransfersRequest:
    batch = read_lines(line)[0].act
    assert isinstance(batch, Batch)
    return PostTransfersRequest(
        transfers=[row for chain in batch.chains for row in transfers_of(chain)], shared=is_shared
    )


async def send_briefly(
    cluster: SplitCluster, request: PostTransfersRequest, timeout_s: float, server: str = ROUTER
) -> str:
    method = "PostTransfers" if server == ROUTER else POST_TRANSFERS
    try:
        data = await cluster.simulated.wire.call(CLIENTS, server, method, request.SerializeToString(), timeout_s, ())
    except grpc.aio.AioRpcError as error:
        fault = fault_from_rpc_error(error)
        return f"{NO_ANSWER}: {fault and fault.reason}"
    return ", ".join(map(outcome_of, PostTransfersResponse.FromString(data).results))


@pytest.mark.long
def test_with_global_id_uniqueness_reused_ids_get_the_same_responses_as_on_one_group() -> None:
    batch = " ; ".join(f"post ann amy {number + 1} id=b{number}" for number in range(40))
    lines = [
        *("post ann amy 1 id=a", "post bob ben 1 id=a", "post ann amy 1 id=a", "post bob cy 1 id=a"),
        *("post ann shop 1 id=order", "post bob shop 1 id=order"),
        *(batch, batch.replace("ann amy", "bob ben"), batch),
        "post ann amy 1 id=c ; post bob ben 1 id=c ; post ann amy 1 id=c ; post bob ben 1 id=d",
        *("post ann amy 1 id=e + post ann bob 1 id=f", "post cy ben 1 id=e + post cy ben 1 id=g", "transfer g"),
        *("post ann bob 1 id=f", "post ann amy 1 id=g", "post ann amy 1 id=e + post ann bob 1 id=f"),
        *("commit ann amy 1 id=h of=missing", "post bob ben 1 id=h"),
        *(f"read {name}" for name in HOMES),
    ]
    history = f"{ACCOUNTS}\nsplit shop\nwait 11"
    responses = run_scenario(HOMES, history, lambda cluster: send_in_turn(cluster, lines), unique_ids=True)
    assert responses[:2] == ["POSTED", OTHER_PAYER]
    assert responses == run_scenario(dict.fromkeys(HOMES, 0), ACCOUNTS, lambda cluster: send_in_turn(cluster, lines))


@pytest.mark.long
@pytest.mark.parametrize("homes", [HOMES, dict.fromkeys(HOMES, 0)], ids=["three groups", "one group"])
def test_global_id_uniqueness_survives_adding_groups_and_restarting_nodes(homes: dict[str, int]) -> None:
    def batch(accounts: str, first_id: int) -> str:
        return " ; ".join(f"post {accounts} 1 id=t{number}" for number in range(first_id, first_id + 30))

    async def scenario(cluster: SplitCluster) -> None:
        for first_id in (0, 30):
            assert set((await cluster.send(batch("ann amy", first_id))).split(", ")) == {"POSTED"}
            await cluster.send("grow 0")
        for node in cluster.simulated.nodes:
            node.crash()
            await asyncio.sleep(0.01)
            await node.start()
        for first_id in (0, 30):
            for accounts, outcome in (("bob ben", OTHER_PAYER), ("ann amy", "POSTED")):
                response = await cluster.send_with_retries(batch(accounts, first_id), OTHER_ROUTER)
                assert set(response.split(", ")) == {outcome}

    run_scenario(homes, ACCOUNTS, scenario, grows=(0, 0), unique_ids=True)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "first",
    ["post ann amy 1 id=t", "post ann cy 1 id=t", "post ann cy 1 id=t + post cy amy 1 id=u"],
    ids=["local", "cross-group", "chain"],
)
def test_stale_router_learns_that_global_id_uniqueness_is_enabled_before_it_posts(first: str) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        turn_on_setting(cluster)
        return await send_in_turn(cluster, [first, "post bob ben 1 id=t"])

    posted, conflict = run_scenario(HOMES, ACCOUNTS, scenario)
    assert (set(posted.split(", ")), conflict) == ({"POSTED"}, OTHER_PAYER)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("batches", [["t", "v", "w"], ["tv", "w"]], ids=["alone", "in a batch"])
def test_transfer_predating_global_id_uniqueness_still_replays_after_its_id_is_reused(batches: list[str]) -> None:
    earlier = "post ann amy 1 id=t + post ann amy 1 id=u ; post ann cy 1 id=v ; post ann amy 1 id=w"

    async def scenario(cluster: SplitCluster) -> str:
        turn_on_setting(cluster)
        for names in batches:
            request = " ; ".join(f"post amy ann 1 id={name}" for name in names)
            assert await cluster.send(request) == ", ".join([OTHER_PAYER] * len(names))
        return await cluster.send(earlier, OTHER_ROUTER)

    assert run_scenario(HOMES, f"{ACCOUNTS}\n{earlier}", scenario).split(", ") == ["POSTED replayed"] * 4


def test_id_conflict_with_a_transfer_predating_global_uniqueness_names_the_differing_field() -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        turn_on_setting(cluster)
        reuses = ["post ann cy 1 id=ben", "post ann bob 1 id=ben", "post ann amy 1 id=u + post cy shop 2 id=ben"]
        return await send_in_turn(cluster, reuses)

    # Like the account of that name, the id belongs to group 1, so each reuse must claim it.
    responses = run_scenario(HOMES, f"{ACCOUNTS}\npost cy shop 1 id=ben", scenario)
    assert responses == [OTHER_PAYER, OTHER_PAYER, "CHAIN_FAILED, ID_REUSED_WITH_DIFFERENT_AMOUNT"]


def test_groups_reject_transfers_that_skipped_the_global_id_uniqueness_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Pipeline, "needs_claims", False)  # The routers behave like those of an earlier release.
    runs = " ; ".join(f"post ann bob 1 id=r{number}" for number in range(20))

    async def scenario(cluster: SplitCluster) -> str:
        leader, rejected = cluster.simulated.nodes[0].address, f"{NO_ANSWER}: {Reason.PLACEMENT_STALE}"
        assert await send_briefly(cluster, build_request("post ann amy 1 id=direct"), 0.3, leader) == rejected
        for line in ("post ann bob 1 id=a", "post ann bob 1 id=b + post ann cy 1 id=c", runs):
            assert "POSTED" not in await send_briefly(cluster, build_request(line), 0.3)
        return await cluster.send("read ann")

    assert run_scenario(HOMES, ACCOUNTS, scenario, unique_ids=True).startswith("posted 0/0")


@pytest.mark.parametrize("is_shared", [False, True], ids=["one caller", "shared"])
def test_outage_of_the_group_checking_id_uniqueness_blocks_only_the_affected_caller(is_shared: bool) -> None:
    async def scenario(cluster: SplitCluster) -> None:
        ids = [find_id(cluster, group.__eq__) for group in (0, 2, 1)]
        line = " ; ".join(f"post ann amy 1 id={name}" for name in ids)
        cluster.simulated.be_late(2, math.inf)
        request = build_request(line, is_shared=is_shared)
        fault = f"{NO_ANSWER}: {Reason.GROUP_UNREACHABLE}"
        if is_shared:  # A round's claim may still succeed, and the router would then post the transfer.
            assert await send_briefly(cluster, request, 3.0) == f"POSTED, {NO_ANSWER}: {Reason.FATE_UNKNOWN}, POSTED"
            await asyncio.sleep(2)  # The router now knows that the group does not respond.
            later_line = line.replace(f"id={ids[1]} ", f"id={find_id(cluster, (2).__eq__, 'later')} ")
            request = build_request(later_line, is_shared=True)
        assert await send_briefly(cluster, request, 3.0) == (f"POSTED, {fault}, POSTED" if is_shared else fault)
        cluster.simulated.be_late(2, 0)
        assert await cluster.send_with_retries(line, OTHER_ROUTER) == "POSTED, POSTED, POSTED"

    run_scenario(HOMES, ACCOUNTS, scenario, unique_ids=True)


@pytest.mark.parametrize("rejection", REJECTIONS.values(), ids=REJECTIONS)
def test_batch_of_one_caller_claims_in_the_lanes_unless_a_group_rejects_that_part(
    rejection: Exception | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def batch(accounts: str, first_id: int) -> str:
        return " ; ".join(f"post {accounts} 1 id=b{number}" for number in range(first_id, first_id + 20))

    async def scenario(cluster: SplitCluster) -> list[str]:
        await cluster.send(batch("ann cy", 100))  # Each group logs the setting with its first claim.
        if rejection is None:
            monkeypatch.delattr("engine.service.cross_group.id_claims.wrap_claims")
        else:
            monkeypatch.setattr(ClaimsPart, "_submit", mock.Mock(side_effect=rejection))
        return await send_in_turn(cluster, [batch("ann cy", 0), batch("bob ben", 10), batch("ann cy", 0)])

    responses = [response.split(", ") for response in run_scenario(HOMES, ACCOUNTS, scenario, unique_ids=True)]
    assert responses == [["POSTED"] * 20, [OTHER_PAYER] * 10 + ["POSTED"] * 10, ["POSTED replayed"] * 20]


def test_batch_of_one_caller_posts_nothing_while_a_claim_in_a_lane_has_no_response() -> None:
    line = " ; ".join(f"post ann amy 1 id=b{number}" for number in range(20))

    async def scenario(cluster: SplitCluster) -> None:
        cluster.simulated.be_late(2, math.inf)
        assert await send_briefly(cluster, build_request(line), 3.0) == f"{NO_ANSWER}: {Reason.GROUP_UNREACHABLE}"
        cluster.simulated.be_late(2, 0)
        assert (await cluster.send("read ann")).startswith("posted 0/0")
        assert await cluster.send_with_retries(line, OTHER_ROUTER) == ", ".join(["POSTED"] * 20)

    run_scenario(HOMES, ACCOUNTS, scenario, unique_ids=True)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("unique_ids", [True, False])
def test_clients_of_earlier_releases_get_routes_for_posts_only_without_unique_ids(unique_ids: bool) -> None:
    async def scenario(cluster: SplitCluster) -> dict[str, str]:
        directory = cluster.buckets()._directory
        directory.client(0).set_replica_addresses("a", ServedAt(api=cluster.simulated.nodes[0].address, callers="c:1"))
        return dict(directory.build_routes_metadata(is_for_posts=True))

    headers = run_scenario(HOMES, ACCOUNTS, scenario, unique_ids=unique_ids)
    assert (ROUTES_KEY in headers, Routes.from_headers(headers).claims_ids) == (not unique_ids, unique_ids)


def test_retry_finds_the_refusal_of_a_group_that_a_split_has_removed_from_its_route() -> None:
    commit = "commit ann shop 3 id=c of=h"

    async def scenario(cluster: SplitCluster) -> list[str]:
        first = await cluster.send(commit)
        for line in ("split ann", "wait 11"):
            await cluster.send(line)
        return [first, await cluster.send_with_retries(commit, OTHER_ROUTER)]

    responses = run_scenario(HOMES, f"{ACCOUNTS}\nreserve ann bob 3 id=h", scenario, unique_ids=True)
    assert responses == ["FOLLOWED_CREDIT_ACCOUNT_DIFFERS"] * 2
