"""Tests cutovers that move the slots of split accounts, with routers and groups of this and of earlier releases."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Any

import numpy as np
import pytest

from engine.core.settings import Settings, list_slot_owners
from engine.core.settings_change import MoveSlots, decode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse
from tests.checker.pins.schedules import name_with_high_slot
from tests.equality.acts import read_lines
from tests.equality.cluster import Cluster, Layout, cluster
from tests.equality.names import id_of
from tests.equality.play import LATE, Player
from tests.simulation.groups.wire import CLIENTS

SHOP, FEES, ANN = map(name_with_high_slot, ("shop", "fees", "ann"))
LAYOUT = Layout(2, ((SHOP, 0), (FEES, 1), (ANN, 0), ("bank", 1)), grows=(0, 2))
"""Both new groups take the slots of SHOP and ANN, one after the other."""
ACCOUNTS = f"""
account bank
account {ANN}
account {SHOP} limit=debits
account {FEES}
split {FEES}
"""
PAYMENTS = f"post {ANN} {SHOP} 100 id=sale\npost {SHOP} {FEES} 3 id=fee"
"""The fee runs in the home of SHOP, which is split last."""


async def play(one: Cluster, script: str) -> list[str]:
    return [response.removesuffix(LATE) for response in await Player(one).play_on(read_lines(script))]


def run(test: Callable[[Cluster], Awaitable[None]], script: str = f"split {SHOP}\n{PAYMENTS}") -> None:
    with cluster(1, LAYOUT) as one:
        one.loop.run_until_complete(Player(one).play(read_lines(ACCOUNTS + script)))
        one.loop.run_until_complete(test(one))
        one.judge_again()
        assert not one.raised


def get_settings(one: Cluster) -> Settings:
    return one.nodes[0].replica.settings()


def list_homes(one: Cluster, name: str) -> list[int]:
    """Return the groups that consider themselves an account's home, after checking that the others name one of them."""
    states = [node.replica.machine.ledger_state for node in one.begun]
    ids = np.frombuffer(id_of(name), np.uint64).reshape(1, 2)
    homes = [state.group for state in states if state.mask_home_accounts(ids)[0]]
    assert {int(state.find_homes(ids)[0]) for state in states} == set(homes)
    return homes


def test_split_account_keeps_its_home_and_its_outcomes_while_its_slot_moves_twice() -> None:
    async def test(one: Cluster) -> None:
        for group in (2, 3):
            await one.grow()
            assert (list_homes(one, SHOP), list_homes(one, ANN)) == ([0], [group])
            assert await play(one, f"{PAYMENTS}\nread {SHOP}") == [
                "POSTED replayed",
                "POSTED replayed",
                "posted 3/100, available 97",
            ]
        assert [list_slot_owners(get_settings(one)).count(group) for group in (2, 3)] == [1023, 1022]
        script = f"update {SHOP} id=u version=1 overdraft=3\npost {SHOP} {ANN} 100 id=out\npost {SHOP} {ANN} 1 id=more"
        assert await play(one, script) == ["ACCOUNT_UPDATED", "POSTED", "INSUFFICIENT_FUNDS"]

    run(test)


@pytest.mark.long
def test_account_that_is_split_after_the_plan_is_pinned_by_the_next_attempt() -> None:
    async def test(one: Cluster) -> None:
        call, requests = one.wire.call, list[MoveSlots]()

        async def split_first(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
            data = method.endswith("ChangeLedgers") and ChangeLedgersRequest.FromString(request).change
            if data and isinstance(change := decode_change(data), MoveSlots):
                requests.append(change)
                if len(requests) == 1:
                    await outside.run(asyncio.ensure_future, play(one, f"split {SHOP}"))
            return await call(caller, address, method, request, *more)

        one.wire.call, outside = split_first, copy_context()
        await one.grow()
        assert not requests[0].cut.pinned_accounts
        assert get_settings(one).cuts[0].pinned_accounts == id_of(SHOP)

    run(test, "")


@pytest.mark.long
def test_only_a_router_with_an_outdated_epoch_receives_the_pinned_accounts() -> None:
    async def describe(one: Cluster, **fields: int) -> tuple[int, bytes]:
        request = DescribeClusterRequest(**fields).SerializeToString()
        method = "/postingengine.v1.AdminService/DescribeCluster"
        response = DescribeClusterResponse.FromString(
            await one.wire.call(CLIENTS, one.nodes[1].address, method, request, 5.0, ())
        )
        return response.placement_epoch, response.groups[0].pinned_accounts

    async def test(one: Cluster) -> None:
        await one.grow()
        await one.grow()
        assert await describe(one) == (3, b"")
        assert await describe(one, known_placement_epoch=0) == (3, id_of(SHOP))
        assert await describe(one, known_placement_epoch=3) == (3, b"")

    run(test)


@pytest.mark.long
def test_new_group_gets_its_whole_share_although_most_slots_hold_split_accounts() -> None:
    """Group 1 has ten slots, and six of them hold split accounts."""
    names = ["shop", "fees", "tax", "bank", "pool", "float"]
    layout = Layout(2, tuple((name, 1) for name in names), grows=(1,))
    with cluster(1, layout) as one:
        script = "".join(f"account {name}\nsplit {name}\n" for name in names)
        one.loop.run_until_complete(Player(one).play(read_lines(script)))
        one.loop.run_until_complete(one.grow())
        assert list_slot_owners(get_settings(one)).count(2) == 5
        assert [list_homes(one, name) for name in names] == [[1]] * len(names)
