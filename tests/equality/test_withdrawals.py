"""Tests withdrawals of chains during upgrades and with reused ids (`engine.core.cross_group.withdrawal`)."""

import asyncio
import re
from typing import Any, Final

import grpc
import numpy as np
import pytest

from engine.core.cross_group.states import Step
from tests.equality.cluster import OTHER_ROUTER
from tests.equality.play import id_of
from tests.simulation.groups.wire import failed
from tests.support.router.split_cluster import NO_ANSWER, Call, SplitCluster, run_scenario

HOMES: Final = {"buyer": 0, "near": 0, "far": 1}
HISTORY: Final = """
account buyer
account near
account far
reserve buyer near 9 id=h1
reserve buyer far 11 id=h2
"""
CAPTURE: Final = "commit buyer near all id=c1 of=h1 + commit buyer far all id=c2 of=h2"
"""Group 0 prepares this chain, and group 1 decides it."""
PARTIAL_COMMIT: Final = "commit buyer far 2 id=part of=h2 flags=KEEP_REST"


def outdate_plan_before_decision(cluster: SplitCluster) -> None:
    """Change the remainder of the coordinator's reservation after the participant has prepared `CAPTURE`."""
    cluster.before(lambda call: call.has_step(Step.DECIDE, "c1"), lambda: cluster.send(PARTIAL_COMMIT, OTHER_ROUTER))


async def withdraw_and_crash(cluster: SplitCluster) -> None:
    """Leave `CAPTURE` withdrawn in both groups, without a router that would start it again."""
    outdate_plan_before_decision(cluster)
    cluster.crash_router_before(lambda call: call.has_step(Step.RELEASE, "c1"))
    await cluster.send(CAPTURE)
    await asyncio.sleep(5)
    assert not any(
        node.replica and node.replica.machine.ledger_state.open_transaction_count for node in cluster.simulated.nodes
    )


def test_retry_posts_linked_transfers_whose_prepare_was_rolled_back_by_recovery() -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        await withdraw_and_crash(cluster)
        return [await cluster.send(line, OTHER_ROUTER) for line in (CAPTURE, "read buyer")]

    assert run_scenario(HOMES, HISTORY, scenario) == ["POSTED, POSTED", "posted 20/0"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("transfer", ["post far near 1", "post buyer near 1"], ids=["coordinated there", "local"])
@pytest.mark.parametrize("leg_id", ["c1", "c2"])
def test_transfer_ids_of_a_rolled_back_prepare_cannot_be_reused_by_another_transfer(transfer: str, leg_id: str) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        await withdraw_and_crash(cluster)
        response = await cluster.send(f"{transfer} id={leg_id}", OTHER_ROUTER)
        return [response, await cluster.send("read near", OTHER_ROUTER)]

    response, balances = run_scenario(HOMES, HISTORY, scenario)
    assert response.startswith("ID_REUSED")
    assert balances == "posted 0/0, reserved 0/9"


STAYING_HOMES: Final = {"ben": 0, "zoe": 1, "hot": 2}
"""These accounts have low slots, so they stay in their groups. A new group takes the account `h`."""


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("other_count", [0, 9], ids=["alone", "in a batch"])
@pytest.mark.parametrize("unique_ids", [True, False])
@pytest.mark.parametrize(
    ("source_group", "chain", "balance"),
    [
        (2, "post ben h 5 id=x + post zoe h 7 id=y", "posted 0/12"),
        (2, "post ben zoe 5 id=x + post ben h 7 id=y", "posted 0/7"),
        (0, "post h zoe 5 id=x + post zoe hot 7 id=y + post hot ben 1 id=z", "posted 5/0"),
    ],
    ids=["the payee moves", "both participants prepare at once", "the new coordinator has withdrawn the chain"],
)
def test_withdrawn_chain_posts_once_although_a_new_group_has_changed_its_coordinator(
    source_group: int, chain: str, balance: str, unique_ids: bool, other_count: int
) -> None:
    homes = STAYING_HOMES | {"h": source_group}
    others = [f"post ben zoe 1 id=other{number}" for number in range(other_count)]

    async def scenario(cluster: SplitCluster) -> list[str]:
        nodes, wire, deliver = cluster.simulated.nodes, cluster.simulated.wire, cluster.simulated.wire.call

        async def lose_prepares(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
            if address == nodes[1].address and Call(caller, address, method, request).has_step(Step.RESERVE, "x"):
                await asyncio.sleep(1)
                raise failed(grpc.StatusCode.UNAVAILABLE, "connection reset")
            return await deliver(caller, address, method, request, *more)

        wire.call = lose_prepares
        assert NO_ANSWER in await cluster.send(chain)
        assert nodes[0].replica.machine.ledger_state.open_transaction_count == 1
        await asyncio.sleep(60)
        assert nodes[0].replica.machine.ledger_state.open_transaction_count == 0
        wire.call = deliver
        await cluster.simulated.grow()
        first = await cluster.send(" ; ".join([chain, *others]), OTHER_ROUTER)
        assert nodes[3].replica.machine.ledger_state.find_homes(
            np.frombuffer(bytearray(id_of("h")), np.uint64).reshape(1, 2)
        ).tolist() == [3]
        return [first, await cluster.send(chain), await cluster.send("read h")]

    history = "\n".join(f"account {name}" for name in homes)
    first, retry, read = run_scenario(homes, history, scenario, (source_group,), unique_ids=unique_ids)
    assert set(re.split(" ?[,;] ", first)) == {"POSTED"}
    assert (set(retry.split(", ")), read) == ({"POSTED replayed"}, balance)
