"""Tests that generated ids need no claim record, and still exclude every other transfer under the same id."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import pytest

from engine.service.writing.batcher import Batcher
from tests.checker.generated_ids import generated_ids
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout, config_of
from tests.simulation.groups.wire import failed
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"ann": 0, "amy": 0, "bob": 1, "ben": 1, "cy": 2}
HISTORY = "\n".join(f"account {name}" for name in HOMES) + "\npost ann amy 1 id=first\npost ann amy 1 id=second"
OTHER_PAYER = "ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT"
OWN = ["post ann amy 1 id=t", "post ann bob 1 id=t", "post ann amy 1 id=t + post amy cy 1 id=u"]
BATCH = " ; ".join(f"post ann {('amy', 'bob')[index % 2]} 1 id=b{index}" for index in range(30))
OTHER = "post bob ben 1 id=t"


def play(scenario: Callable[[SplitCluster], Awaitable[Any]], **options: Any) -> Any:
    """Run a scenario in which the ids first, second, t, u and b0 to b29 are generated for group 0."""
    slots = [group.slots for group in config_of(Layout(3, tuple(HOMES.items()), (), True)).groups]
    with generated_ids(dict.fromkeys(["first", "second", "t", "u", *(f"b{index}" for index in range(30))], 0), slots):
        return run_scenario(HOMES, HISTORY, scenario, unique_ids=True, **options)


def list_outcomes(response: str) -> set[str]:
    return set(response.split(", ")) - {"CHAIN_FAILED"}


@pytest.mark.parametrize(
    "line",
    [*OWN, BATCH],
    ids=["local", "cross-group", "chain", "batch"],
)
def test_transfer_with_a_generated_id_logs_no_claim(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SplitCluster) -> str:
        monkeypatch.delattr(Batcher, "log_claims")
        return await cluster.send(line)

    assert list_outcomes(play(scenario)) == {"POSTED"}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("line", OWN)
@pytest.mark.parametrize("event", ["", "restart", "grow 0"])
@pytest.mark.parametrize("is_own_first", [True, False])
def test_first_transfer_keeps_a_generated_id(is_own_first: bool, event: str, line: str) -> None:
    first, second = (line, OTHER) if is_own_first else (OTHER, line)

    async def scenario(cluster: SplitCluster) -> list[set[str]]:
        responses = [await cluster.send(first)]
        if event == "restart":
            cluster.simulated.nodes[0].crash()
            await asyncio.sleep(0.01)
            await cluster.simulated.nodes[0].start()
            await cluster.send_with_retries("post ann amy 1 id=second")  # The leader now tracks the range again.
        elif event:
            await cluster.send(event)
        responses += [await cluster.send_with_retries(request, OTHER_ROUTER) for request in (second, first)]
        return list(map(list_outcomes, responses))

    assert play(scenario, grows=(0,)) == [{"POSTED"}, {OTHER_PAYER}, {"POSTED"}]


@pytest.mark.parametrize("line", OWN[:2])
def test_claim_waits_for_a_queued_transfer_with_its_id(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The queue of claims goes first, so the claim would otherwise overtake the transfer and find no row."""

    async def scenario(cluster: SplitCluster) -> list[str]:
        batcher = cluster.simulated.nodes[0].replica.batcher
        queues = [queue for queue in batcher._queues if queue is not batcher._claims]
        for queue in queues:
            monkeypatch.setattr(queue, "_is_due", lambda: False)
        monkeypatch.setattr(Batcher, "is_idle", False)
        own = asyncio.create_task(cluster.send(line))
        await asyncio.sleep(0.1)
        other = asyncio.create_task(cluster.send(OTHER, OTHER_ROUTER))
        await asyncio.sleep(0.1)
        monkeypatch.undo()
        batcher.wake(at_once=False)
        return [await own, await other]

    assert play(scenario) == ["POSTED", OTHER_PAYER]


@pytest.mark.parametrize("is_delivered", [True, False], ids=["response lost", "request lost"])
@pytest.mark.parametrize("line", [*OWN, BATCH], ids=["local", "cross-group", "chain", "batch"])
def test_router_claims_the_ids_itself_if_the_leader_restarts_during_an_attempt(line: str, is_delivered: bool) -> None:
    """The next leader cannot rule out a claim from before its term, so it rejects every unclaimed attempt."""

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
