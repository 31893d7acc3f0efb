"""Tests that a leader seals the first texts only with a key that a majority has, on real Raft logs in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest

from engine.core.outcomes import Outcome
from engine.rpc.faults import fault_from_status
from engine.service.erasure.key_exchange import RETRY_PAUSE_S_MAX
from engine.service.erasure.leader_sealer import HOLD_S_MAX
from engine.storage.erasure.key_file import KeyFile
from postingengine.common.amounts import uint128
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, GetTransfersRequest, PostTransfersRequest
from postingengine.v1.transfer_pb2 import Transfer
from tests.checker.caller import send
from tests.checker.disasters.books import Books
from tests.checker.disasters.cluster import DisasterCluster, Shape, deploy
from tests.checker.disasters.events import Damage
from tests.equality import reports
from tests.equality.cluster import ROUTER, Layout
from tests.equality.erasure import TWO_GROUPS
from tests.equality.play import Player, id_of
from tests.equality.reports import call

pytestmark = pytest.mark.long


def build_transfer(id: str) -> Transfer:
    """Return a transfer whose description is its id, unless that starts with `bare`."""
    accounts, description = {"debit_account": id_of("a"), "credit_account": id_of("b")}, id * (id[:4] != "bare")
    return Transfer(id=id_of(id), ledger=1, amount=uint128(1), kind=1, description=description, **accounts)


def refuse_write(*_: object) -> None:
    raise OSError("read-only file system")


class Group:
    """One group of three replicas, whose key files can refuse writes."""

    def __init__(self, cluster: DisasterCluster) -> None:
        self.cluster, self.call, self.leader = cluster, Books(cluster).call, cluster.get_leader(0)
        self.followers = [node for node in cluster.nodes if node is not self.leader]
        self.unwritable_nodes = []

    async def post(self, *ids: str) -> list[str]:
        """Post transfers for independent callers once, and return each outcome or fault's reason."""
        request = PostTransfersRequest(transfers=map(build_transfer, ids), shared=True)
        attempt = await send(self.cluster, ROUTER, request, 5.0)
        if attempt.response is None:
            return [attempt.fault.reason]
        return [
            fault_from_status(result.fault).reason if result.HasField("fault") else Outcome(result.outcome).name
            for result in attempt.response.results
        ]

    async def pay(self, id: str) -> None:
        """Post a transfer, and retry it after faults."""
        request = PostTransfersRequest(transfers=[build_transfer(id)])
        assert (await self.call(request)).results[0].outcome == Outcome.POSTED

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
        group.cluster.loop.call_later(2 * HOLD_S_MAX, group.unwritable_nodes.clear)
        await group.pay("first")
        group.cluster.harm([group.leader], Damage.KILL)
        assert await group.is_sealed("first")

    run(test)


def test_one_follower_without_keys_delays_nothing(run) -> None:
    async def test(group: Group) -> None:
        group.unwritable_nodes += group.followers[:1]
        assert await group.post("first") == ["POSTED"]
        assert await group.is_sealed("first")

    run(test)


@pytest.mark.parametrize("damage", [Damage.KILL, Damage.PAUSE])
def test_a_group_without_a_majority_logs_no_plain_text(run, damage: Damage) -> None:
    async def test(group: Group) -> None:
        group.cluster.harm(group.followers, damage)
        payment = asyncio.create_task(group.pay("first"))
        await asyncio.sleep(20 * HOLD_S_MAX)
        await group.cluster.repair_all()
        await payment
        assert await group.is_sealed("first")

    run(test)


@pytest.mark.parametrize("broken", ["followers", "leader"])
def test_only_texts_get_a_fault_while_keys_cannot_be_stored(run, monkeypatch: pytest.MonkeyPatch, broken: str) -> None:
    async def test(group: Group) -> None:
        monkeypatch.setattr("engine.service.erasure.leader_sealer.LOG", log := mock.Mock())
        group.unwritable_nodes += group.followers if broken == "followers" else [group.leader]
        for index in range(3):
            assert await group.post("first", f"bare{index}") == ["KEY_NOT_STORED", "POSTED"]
            await asyncio.sleep(RETRY_PAUSE_S_MAX / 2)
        assert log.warning.call_count == 1
        group.unwritable_nodes.clear()
        await asyncio.sleep(2 * RETRY_PAUSE_S_MAX + 1)
        assert await group.post("first") == ["POSTED"]
        assert await group.is_sealed("first")

    run(test)


@pytest.mark.parametrize("broken_group", [0, 1])
@pytest.mark.parametrize("count", [1, 600])
def test_a_group_without_a_key_leaves_no_money_reserved(monkeypatch, broken_group: int, count: int) -> None:
    async def test(player: Player) -> None:
        ids = [f"{name}{index}" for index in range(count) for name in ("text", "bare")]
        request = PostTransfersRequest(transfers=map(build_transfer, ids), shared=True)
        with monkeypatch.context() as failure:
            failure.setattr(player.cluster.begun[broken_group].replica.machine.store.keys, "_write", refuse_write)
            results = (await call(player, request)).results
            assert {result.outcome for result in results[1::2]} == {Outcome.POSTED}
            assert all(result.HasField("fault") for result in results[::2])
            await asyncio.sleep(10)
            assert not any(node.replica.machine.ledger_state.open_transaction_count for node in player.cluster.begun)
        await asyncio.sleep(2 * RETRY_PAUSE_S_MAX)
        assert {result.outcome for result in (await call(player, request)).results} == {Outcome.POSTED}
        (lookup,) = (await call(player, GetTransfersRequest(ids=[id_of("text0")]))).transfers
        assert lookup.stored.transfer.description == "text0"

    reports.run(TWO_GROUPS, "account a\naccount b", test)
