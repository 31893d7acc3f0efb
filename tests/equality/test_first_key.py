"""Tests that a leader seals the first texts only with a key that a majority has, on real Raft logs in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest

from engine.core.outcomes import Outcome
from engine.service.erasure.key_exchange import RETRY_PAUSE_S_MAX
from engine.service.erasure.leader_sealer import PROBE_COUNT, PROBE_PAUSE_S
from engine.service.pipeline.leader import Pipeline
from engine.storage.erasure.key_ring import KeyFile
from postingengine.amounts import uint128
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, GetTransfersRequest, PostTransfersRequest
from postingengine.v1.transfer_pb2 import Transfer
from tests.checker.disasters.books import Books
from tests.checker.disasters.cluster import DisasterCluster, Shape, deploy
from tests.checker.disasters.events import Damage
from tests.equality.cluster import Layout
from tests.equality.play import id_of

pytestmark = pytest.mark.long
PROBING_S = PROBE_COUNT * PROBE_PAUSE_S


class Group:
    """One group of three replicas, whose key files can refuse writes."""

    def __init__(self, cluster: DisasterCluster) -> None:
        self.cluster, self.call, self.leader = cluster, Books(cluster).call, cluster.get_leader(0)
        self.followers = [node for node in cluster.nodes if node is not self.leader]
        self.unwritable_nodes = []

    async def pay(self, id: str) -> int:
        """Post a transfer whose description is its id, and return the number of probes that it has waited for."""
        accounts = {"debit_account": id_of("a"), "credit_account": id_of("b")}
        transfer = Transfer(id=id_of(id), ledger=1, amount=uint128(1), kind=1, description=id, **accounts)
        with mock.patch.object(Pipeline, "advance_time", autospec=True, side_effect=Pipeline.advance_time) as probe:
            assert (await self.call(PostTransfersRequest(transfers=[transfer]))).results[0].outcome == Outcome.POSTED
        return probe.call_count

    async def is_sealed(self, id: str) -> bool:
        """Check that a transfer has its description, and return whether a redaction can erase it."""
        (lookup,) = (await self.call(GetTransfersRequest(ids=[id_of(id)]))).transfers
        assert lookup.stored.transfer.description == id
        change = AnnotationChange(id=id_of(f"redact-{id}"), transfer=id_of(id), redact=True)
        return not (await self.call(AnnotateTransfersRequest(changes=[change]))).results[0].has_permanent_texts


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[Group], Awaitable[None]]], None]:
    async def play(cluster: DisasterCluster, test: Callable[[Group], Awaitable[None]]) -> None:
        await cluster.start()
        group, write = Group(cluster), KeyFile._write

        def write_keys(key_file: KeyFile, ring: object) -> None:
            if any(key_file.path.is_relative_to(node.folder) for node in group.unwritable_nodes):
                raise OSError("read-only file system")
            write(key_file, ring)

        monkeypatch.setattr(KeyFile, "_write", write_keys)
        await group.call(CreateAccountsRequest(accounts=[{"id": id_of(name), "ledger": 1} for name in "ab"]))
        await test(group)

    def run_test(test: Callable[[Group], Awaitable[None]]) -> None:
        shape = Shape(Layout(1), (3,), False, follows_steps=False, runs_all_tasks=False, is_large=False)
        with deploy(1, shape) as cluster:
            cluster.loop.run_until_complete(play(cluster, test))

    return run_test


def test_an_acknowledged_description_survives_its_leader_although_the_key_was_late(run) -> None:
    async def test(group: Group) -> None:
        group.unwritable_nodes += group.followers
        group.cluster.loop.call_later(PROBING_S / 3, group.unwritable_nodes.clear)
        await group.pay("first")
        group.cluster.harm([group.leader], Damage.KILL)
        assert await group.is_sealed("first")

    run(test)


def test_one_follower_without_keys_delays_nothing(run) -> None:
    async def test(group: Group) -> None:
        group.unwritable_nodes += group.followers[:1]
        assert await group.pay("first") == 0
        assert await group.is_sealed("first")

    run(test)


@pytest.mark.parametrize("damage", [Damage.KILL, Damage.PAUSE])
def test_a_group_without_a_majority_logs_no_plain_text(run, damage: Damage) -> None:
    async def test(group: Group) -> None:
        group.cluster.harm(group.followers, damage)
        payment = asyncio.create_task(group.pay("first"))
        await asyncio.sleep(3 * PROBING_S)
        await group.cluster.repair_all()
        await payment
        assert await group.is_sealed("first")

    run(test)


def test_a_slow_group_gets_more_time_for_its_key(run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def commit_slowly(pipeline: Pipeline, to_ns: int, advance_time=Pipeline.advance_time) -> None:
        await asyncio.sleep(1.0)
        await advance_time(pipeline, to_ns)

    async def test(group: Group) -> None:
        monkeypatch.setattr(Pipeline, "advance_time", commit_slowly)
        group.unwritable_nodes += group.followers
        group.cluster.loop.call_later(2 * PROBING_S, group.unwritable_nodes.clear)
        await group.pay("first")
        assert await group.is_sealed("first")

    run(test)


@pytest.mark.parametrize(("broken", "probe_count"), [("followers", PROBE_COUNT), ("leader", 1)])
def test_payments_wait_only_once_if_keys_cannot_be_stored_and_are_sealed_after_a_repair(
    run, monkeypatch: pytest.MonkeyPatch, broken: str, probe_count: int
) -> None:
    async def test(group: Group) -> None:
        monkeypatch.setattr("engine.service.erasure.leader_sealer.LOG", log := mock.Mock())
        group.unwritable_nodes += group.followers if broken == "followers" else [group.leader]
        assert await group.pay("first") == probe_count
        for index in range(4):
            await asyncio.sleep(RETRY_PAUSE_S_MAX / 2)
            assert await group.pay(f"later{index}") == 0
        assert log.warning.call_count == 1
        group.unwritable_nodes.clear()
        await asyncio.sleep(2 * RETRY_PAUSE_S_MAX + 1)
        await group.pay("repaired")
        assert [await group.is_sealed(id) for id in ("first", "later3", "repaired")] == [False, False, True]

    run(test)
