"""Tests how the router learns the placement when some replicas are down, lagging or not yet configured."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import grpc
import msgspec
import pytest

from engine.config import ClusterConfig, GroupConfig, ReplicaConfig
from engine.core.roles import Roles, decode_roles, encode_roles
from engine.core.settings import Ledger
from engine.rpc.faults import CallFailed
from engine.rpc.groups.group_client import ResponsivenessTracker
from engine.upgrade_gate.levels import PREVIOUS_LEVEL
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, GroupDescription, SlotRange
from router.admin.merge_responses import ReplicaStatus, merge_descriptions
from router.directory import ClusterDirectory
from tests.simulation.virtual_loop import virtually

CONFIG = ClusterConfig(
    cluster_id="0" * 32,
    hash_seed=7,
    ledgers=(Ledger(1, "EUR", 2),),
    groups=tuple(
        GroupConfig(
            group=group,
            replicas=tuple(
                ReplicaConfig(id=name, peer=f"h:{group}1", grpc=f"{name}{group}:1", folder=f"{name}{group}")
                for name in "abc"
            ),
        )
        for group in range(2)
    ),
)
Answers = dict[str, tuple[float, int | None]]
"""By address: after how long it answers, and the placement's epoch that it tells; None: it has no settings yet."""
GONE = (1e9, None)


class Replicas:
    """Stands in for a group's client: replicas that answer when, and what, they are told to."""

    def __init__(self, group: int, answers: Answers) -> None:
        self.addresses = tuple(one for one in answers if one[1] == str(group))
        self._answers, self.responsiveness = answers, ResponsivenessTracker(group)

    async def describe(self, address: str, timeout_s: float) -> DescribeClusterResponse:
        after_s, epoch = self._answers[address]
        await asyncio.sleep(min(after_s, timeout_s))
        if after_s > timeout_s:
            none = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, none, none, "deadline")
        slots = [] if epoch is None else [SlotRange(first=0, last=2047), SlotRange(first=2048, last=4095)]
        groups = [GroupDescription(group=group, slots=slots[group : group + 1]) for group in range(2)]
        return DescribeClusterResponse(cluster_id="0" * 32, placement_epoch=epoch or 0, hash_seed=7, groups=groups)


@pytest.fixture
def in_virtual_time(monkeypatch: pytest.MonkeyPatch) -> Callable[..., tuple[ClusterDirectory, float]]:
    def run(answers: Answers, *more: Answers) -> tuple[ClusterDirectory, float]:
        async def work() -> tuple[ClusterDirectory, float]:
            directory, loop = ClusterDirectory(CONFIG), asyncio.get_running_loop()
            for each in (answers, *more):
                directory.clients = {group: Replicas(group, each) for group in range(2)}  # type: ignore[misc]
                began_s = loop.time()
                await directory.refresh()
            return directory, loop.time() - began_s

        made: Callable[[Any, Any], Any] = lambda config, section, _=None: SimpleNamespace()  # noqa: E731
        monkeypatch.setattr("router.directory._create_client", made)
        return virtually(work())

    return run


def both(a: tuple[float, int | None], b: tuple[float, int | None], c: tuple[float, int | None]) -> Answers:
    return {f"{name}{group}": one for group in range(2) for name, one in zip("abc", (a, b, c), strict=True)}


def test_placement_refresh_does_not_wait_for_unreachable_replicas(
    in_virtual_time: Callable[..., tuple[ClusterDirectory, float]],
) -> None:
    directory, took_s = in_virtual_time(both(GONE, GONE, (0.01, 3)))
    assert (directory.placement.epoch, took_s) == (3, 0.01)
    assert directory.loaded.is_set()


def test_placement_refresh_uses_the_newest_epoch_not_the_first_response(
    in_virtual_time: Callable[..., tuple[ClusterDirectory, float]],
) -> None:
    directory, took_s = in_virtual_time(both((0, 3), (0, 3), (0, 3)), both((0.01, 3), (0.02, 2), (0.03, 4)))
    assert (directory.placement.epoch, round(took_s, 3)) == (4, 0.03)


def test_router_serves_nothing_while_only_replicas_before_the_previous_release_respond(in_virtual_time, monkeypatch):
    describe = Replicas.describe

    async def describe_with_level(*arguments: Any) -> DescribeClusterResponse:
        description = await describe(*arguments)
        description.groups[0].replicas.add(version="0.2.0", format_level=level)
        return description

    monkeypatch.setattr(Replicas, "describe", describe_with_level)
    level, answers = PREVIOUS_LEVEL, both((0, 3), (0, 3), (0, 3))
    assert in_virtual_time(answers)[0].loaded.is_set()
    level -= 1
    with pytest.raises(CallFailed, match="too old for a rolling upgrade"):
        virtually(in_virtual_time(answers)[0].wait_until_loaded(0))


def test_placement_refresh_ignores_replicas_without_settings(
    in_virtual_time: Callable[..., tuple[ClusterDirectory, float]],
) -> None:
    directory, _ = in_virtual_time(both((0.01, None), (0.02, 5), (0.01, None)))
    assert directory.placement.epoch == 5
    directory, _ = in_virtual_time(both((0.01, None), (0.02, None), (0.01, None)))
    assert not directory.loaded.is_set()
    assert directory.roles is None, "callers would be served as if the policy were off"


def test_older_placement_epoch_is_ignored(in_virtual_time: Callable[..., tuple[ClusterDirectory, float]]) -> None:
    directory, _ = in_virtual_time(both((0, 7), (0, 7), (0, 7)), both((0, 6), (0, 5), (0, 7)))
    assert directory.placement.epoch == 7


def test_newer_placement_from_one_group_is_adopted_immediately(
    in_virtual_time: Callable[..., tuple[ClusterDirectory, float]],
) -> None:
    away = {"a0": (0.01, 4), "b0": GONE, "c0": GONE, "a1": (0.9, 3), "b1": GONE, "c1": GONE}
    directory, took_s = in_virtual_time(both((0, 3), (0, 3), (0, 3)), away)
    assert (directory.placement.epoch, round(took_s, 3)) == (4, 0.01)


def test_unknown_roles_from_a_newer_release_do_not_block_placement_loading() -> None:
    later = msgspec.msgpack.encode({"version": 7, "grants": [{"name": "client/shop", "role": "dream"}]})
    with pytest.raises(msgspec.ValidationError):
        decode_roles(later)

    async def work() -> ClusterDirectory:
        directory = ClusterDirectory(CONFIG, client_to=lambda *_: SimpleNamespace())  # type: ignore[arg-type, return-value]
        for roles, epoch in ((encode_roles(Roles(3)), 2), (later, 3)):
            answer = DescribeClusterResponse(cluster_id="0" * 32, placement_epoch=epoch, roles=roles)
            answer.groups.add(group=0).slots.add(first=0, last=4095)
            directory._adopt(answer)
        return directory

    directory = virtually(work())
    assert directory.placement.epoch == 3 and directory.roles == Roles(3)
    said = DescribeClusterResponse(cluster_id="0" * 32, roles=later)
    assert merge_descriptions([ReplicaStatus(0, "a0:1", said)]).cluster_id == "0" * 32


def test_periodic_placement_refresh_continues_after_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> int:
        directory, asked = ClusterDirectory(CONFIG, client_to=lambda *_: SimpleNamespace()), list[int]()  # type: ignore[arg-type, return-value]

        async def refresh() -> None:
            asked.append(1)
            raise ValueError("nonsense")

        monkeypatch.setattr(directory, "refresh", refresh)
        with suppress(TimeoutError):
            await asyncio.wait_for(directory.refresh_periodically(), 1.0)
        return len(asked)

    assert virtually(work()) > 2
