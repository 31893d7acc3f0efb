"""Tests that an id of the payer's group needs no claim, and still excludes every other transfer under that id."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.outcomes import Outcome
from engine.core.settings_change import BecomeCluster, encode_change
from engine.messages.batch import batch_from_request
from engine.service.pipeline.kinds import CLAIMS
from engine.storage.sums.settings_changes import was_restored
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from tests.checker.generated_ids import ID_BUILDERS, generated_ids
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout, config_of
from tests.equality.play import transfers_of
from tests.simulation.groups.wire import failed
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"ann": 0, "amy": 0, "bob": 1, "ben": 1, "cy": 2, "cid": 2}
HISTORY = "\n".join(f"account {name}" for name in HOMES) + "\npost ann amy 1 id=first\npost ann amy 1 id=second"
OTHER_PAYER = "ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT"
OWN = [
    "post ann amy 1 id=t",
    "post ann bob 1 id=t",
    "post ann amy 1 id=u + post amy cy 1 id=t",
    "post ann cy 1 id=u + post cy cid 1 id=t",
]
BATCH = " ; ".join(f"post ann {('amy', 'bob')[index % 2]} 1 id=b{index}" for index in range(30))
OTHER = "post bob ben 1 id=t"


def play(scenario: Callable[[SplitCluster], Awaitable[Any]], kind: str = "keyed", **options: Any) -> Any:
    """Run a scenario in which the ids far and away belong to group 2, and all others to group 0."""
    slots = [group.slots for group in config_of(Layout(3, tuple(HOMES.items()), (), True)).groups]
    groups = dict[str, int | None].fromkeys(["first", "second", "t", "u", *(f"b{index}" for index in range(30))], 0)
    with generated_ids(groups | {"far": 2, "away": 2}, slots, [kind]):
        return run_scenario(HOMES, HISTORY, scenario, unique_ids=True, **options)


def list_outcomes(response: str) -> set[str]:
    return set(response.split(", ")) - {"CHAIN_FAILED"}


@pytest.mark.parametrize(
    "line",
    [*OWN, BATCH],
    ids=["local", "cross-group", "chain", "remote leg", "batch"],
)
@pytest.mark.parametrize("kind", ID_BUILDERS)
def test_transfer_with_an_id_of_its_first_group_logs_no_claim(
    kind: str, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: SplitCluster) -> str:
        monkeypatch.delattr("engine.service.cross_group.id_claims.wrap_claims")
        monkeypatch.delattr("engine.service.api.step_requests.wrap_claims")
        return await cluster.send(line)

    assert list_outcomes(play(scenario, kind)) == {"POSTED"}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("line", OWN)
@pytest.mark.parametrize("event", ["", "restart", "grow 0"])
@pytest.mark.parametrize("is_own_first", [True, False])
def test_first_transfer_keeps_its_id(is_own_first: bool, event: str, line: str) -> None:
    first, second = (line, OTHER) if is_own_first else (OTHER, line)

    async def scenario(cluster: SplitCluster) -> list[set[str]]:
        responses = [await cluster.send(first)]
        if event == "restart":
            cluster.simulated.nodes[0].crash()
            await asyncio.sleep(0.01)
            await cluster.simulated.nodes[0].start()
            await cluster.send_with_retries("post ann amy 1 id=second")
        elif event:
            await cluster.send(event)
        responses += [await cluster.send_with_retries(request, OTHER_ROUTER) for request in (second, first)]
        return list(map(list_outcomes, responses))

    assert play(scenario, grows=(0,)) == [{"POSTED"}, {OTHER_PAYER}, {"POSTED"}]


@pytest.mark.parametrize("line", OWN)
def test_claim_that_overtakes_a_queued_transfer_keeps_the_id(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader has admitted the transfer before the claim arrives, so only applying its record can find the claim."""

    async def scenario(cluster: SplitCluster) -> list[set[str]]:
        pipeline = cluster.simulated.nodes[0].replica.pipeline
        monkeypatch.setattr(pipeline, "_is_due", lambda queue, _: queue.kind is CLAIMS)
        own = asyncio.create_task(cluster.send(line))
        await asyncio.sleep(0.1)
        other = await cluster.send(OTHER, OTHER_ROUTER)
        monkeypatch.undo()
        pipeline.wake(at_once=False)
        return [list_outcomes(await own), {other}]

    assert play(scenario) == [{OTHER_PAYER}, {"POSTED"}]


@pytest.mark.parametrize("claimed", ["b4", "b5"], ids=["local", "in a run"])
def test_claimed_id_fails_only_its_own_transfer_of_a_batch(claimed: str) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        await cluster.send(f"post bob ben 1 id={claimed}", OTHER_ROUTER)
        return (await cluster.send(BATCH)).split(", ")

    assert play(scenario) == [OTHER_PAYER if f"b{index}" == claimed else "POSTED" for index in range(30)]


@pytest.mark.parametrize("line", [*OWN[:2], BATCH], ids=["local", "cross-group", "batch"])
def test_transfer_with_an_id_of_its_first_group_posts_while_a_third_group_is_down(line: str) -> None:
    async def scenario(cluster: SplitCluster) -> str:
        cluster.simulated.be_late(2, math.inf)
        response = await cluster.send(line)
        cluster.simulated.be_late(2, 0)
        return response

    assert list_outcomes(play(scenario)) == {"POSTED"}


@pytest.mark.parametrize("is_down", [False, True], ids=["all groups up", "claim group down"])
@pytest.mark.parametrize("count", [2, 3], ids=["half need claims", "a third need claims"])
def test_shared_batch_claims_only_the_ids_of_other_groups_if_those_are_few(count: int, is_down: bool) -> None:
    (line,) = read_lines(" ; ".join(["post ann amy 1 id=t", "post ann amy 1 id=far", "post ann bob 1 id=u"][:count]))

    async def scenario(cluster: SplitCluster) -> list[int]:
        transfers = [transfer for chain in line.act.chains for transfer in transfers_of(chain)]
        packed = batch_from_request(PostTransfersRequest(transfers=transfers)).words.tobytes()
        cluster.simulated.be_late(2, math.inf if is_down else 0)
        request, started_s = PostTransfersRequest(packed=packed, shared=True), cluster.simulated.loop.time()
        response = await cluster.simulated.call("PostTransfers", request, PostTransfersResponse, 60.0)
        assert cluster.simulated.loop.time() < started_s + 5.0, "in virtual time, the call waited for its deadline"
        cluster.simulated.be_late(2, 0)
        assert cluster.simulated.nodes[0].replica.machine.loader.ids.has_claims == (count == 2)
        return np.frombuffer(response.packed_results, RESULT_DTYPE)["outcome"].tolist()

    assert play(scenario) == [Outcome.POSTED, 0 if is_down else Outcome.POSTED, Outcome.POSTED][:count]


@pytest.mark.parametrize("payee", ["amy", "bob"])
@pytest.mark.parametrize(("new", "posted"), [("t", "u"), ("t", "far"), ("far", "t"), ("far", "away")])
def test_legs_of_a_chain_with_a_conflict_respond_as_on_one_group(new: str, posted: str, payee: str) -> None:
    new_leg, posted_leg = f"post ann {payee} 1 id={new}", f"post ann {payee} 2 id={posted}"
    chain, conflict = f"{new_leg} + {posted_leg}", "ID_REUSED_WITH_DIFFERENT_CHAIN"

    async def scenario(cluster: SplitCluster) -> list[str]:
        return [await cluster.send(line) for line in (posted_leg, chain, new_leg, chain)]

    assert play(scenario) == ["POSTED", f"CHAIN_FAILED, {conflict}", conflict, f"CHAIN_FAILED replayed, {conflict}"]


@pytest.mark.parametrize("payee", ["amy", "bob"])
def test_conflicts_of_later_legs_name_their_fields(payee: str) -> None:
    chain = f"post ann {payee} 1 id=u + post ann {payee} 3 id=t + post amy ann 1 id=first"

    async def scenario(cluster: SplitCluster) -> list[str]:
        await cluster.send(f"post ann {payee} 2 id=t")
        return [await cluster.send(chain, router) for router in (OTHER_ROUTER, ROUTER)]

    conflicts = f"ID_REUSED_WITH_DIFFERENT_AMOUNT, {OTHER_PAYER}"
    assert play(scenario) == [f"CHAIN_FAILED, {conflicts}", f"CHAIN_FAILED replayed, {conflicts}"]


@pytest.mark.parametrize("unique_ids", [True, False])
def test_leader_searches_for_reused_ids_only_without_claims_or_after_a_restore(unique_ids: bool) -> None:
    async def scenario(cluster: SplitCluster) -> list[list[int]]:
        replica = cluster.simulated.nodes[0].replica
        searched = [list(replica.list_searched_groups())]
        machine, cluster_id = replica.machine, replica.settings().cluster_id
        assert not was_restored(machine.store.journal, replica.settings())
        await replica.pipeline.log_change(encode_change(BecomeCluster("ab" * 16)), "restore")
        searched.append(list(replica.list_searched_groups()))
        machine.save()
        assert was_restored(machine.store.journal, replica.settings()) == unique_ids
        await replica.pipeline.log_change(encode_change(BecomeCluster(cluster_id)), "restore")
        return searched

    searched = run_scenario(HOMES, HISTORY, scenario, unique_ids=unique_ids)
    assert searched == [[] if unique_ids else [1, 2], [1, 2]]


@pytest.mark.parametrize("is_delivered", [True, False], ids=["response lost", "request lost"])
@pytest.mark.parametrize("line", [*OWN, BATCH], ids=["local", "cross-group", "chain", "remote leg", "batch"])
def test_transfer_posts_once_if_the_leader_restarts_during_an_attempt(line: str, is_delivered: bool) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        wire, node = cluster.simulated.wire, cluster.simulated.nodes[0]
        deliver = wire.call

        async def restart_once(caller: str, address: str, method: str, *arguments: Any) -> bytes:
            if (caller, address) != (ROUTER, node.address) or not method.endswith(("/PostTransfers", "/Step")):
                return await deliver(caller, address, method, *arguments)
            wire.call = deliver
            if is_delivered:
                await deliver(caller, address, method, *arguments)
            node.crash()
            await asyncio.sleep(0.01)
            await node.start()
            raise failed(grpc.StatusCode.UNAVAILABLE, "connection reset")

        wire.call = restart_once
        return [await cluster.send(line), await cluster.send("read ann")]

    response, account = play(scenario)
    assert list_outcomes(response.replace(" replayed", "")) == {"POSTED"}
    assert f"posted {2 + line.count('post ann')}/0" in account
