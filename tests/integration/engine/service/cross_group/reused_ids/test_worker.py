"""Tests that an id used by two transfers in disjoint groups is detected, reported by `reconcile` and visible in
reads.
"""

import asyncio
import json
from collections.abc import Sequence
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import ClusterConfig
from engine.core.formats.records import Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.messages.message_codec import ids_to_words
from engine.peer.v1.peer_service_pb2 import (
    ReadReusedIdsRequest,
    ReadReusedIdsResponse,
)
from engine.peer.v1.peer_service_pb2_grpc import PeerServiceStub
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.service.cross_group.reused_ids import posted_ids, worker
from engine.service.cross_group.reused_ids.posted_ids import PostedIdBatch, read_batch
from engine.service.cross_group.reused_ids.worker import ReusedIdDetector
from engine.service.reused_id_findings import LISTED_PAIRS_MAX, ComparisonCursor, ReusedIdFindings
from engine.storage.folder import FINDINGS_FILE
from engine.storage.store import Store
from postingengine import AsyncClient, Client
from postingengine.v1.admin_service_pb2 import AuditRequest
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer, Transfer, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Uint128
from tests.simulation.virtual_loop import virtually
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import identity, transfer
from tests.support.manual.runbook import advised

REUSED = 77
POSTED = 1


# -- on real nodes


async def pairs(cluster: Running) -> list[Any]:
    """The reused ids that the groups tell of."""
    answer = await cluster.node.admin.Audit(AuditRequest(), timeout=10)
    return [pair for group in answer.groups for pair in group.reused_ids]


async def until_pairs(cluster: Running, *, there: bool) -> None:
    for _ in range(1200):
        if bool(await pairs(cluster)) is there:
            return
        await asyncio.sleep(0.05)
    raise AssertionError(f"not within a minute: an id is told to be reused: {there}")


async def reconciled(cluster: Running) -> tuple[Any, ExitCode]:
    arguments = [*advised("ReusedId"), "--json", "--server", cluster.node.address]
    done = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments, standalone_mode=False)
    code = done.exception.code if isinstance(done.exception, EngineStopped) else ExitCode.OK
    return json.loads(done.stdout)["reused_ids"], code


def page(address: str) -> str:
    """What a node tells Prometheus."""
    connection = HTTPConnection(address, timeout=10)
    connection.request("GET", "/metrics")
    text = connection.getresponse().read().decode()
    connection.close()
    return text


async def metrics(cluster: Running) -> dict[str, float]:
    """What the nodes count of reused ids, added up."""
    found: dict[str, float] = {}
    for group in cluster.config.groups:
        text = await asyncio.to_thread(page, str(group.replicas[0].metrics))
        for line in text.splitlines():
            if line.startswith(("posting_engine_reused_ids", "posting_engine_oldest_exception_seconds")):
                name, value = line.removeprefix("posting_engine_").split()
                found[name] = found.get(name, 0) + float(value)
    return found


def saved(folder: Path) -> list[tuple[Path, ReadReusedIdsResponse]]:
    """What the groups have written down."""
    return [(path, ReadReusedIdsResponse.FromString(path.read_bytes())) for path in folder.rglob(FINDINGS_FILE)]


async def told_to_followers(config: ClusterConfig, group: int) -> int:
    """How many pairs a leader tells its followers."""
    request = ReadReusedIdsRequest(cluster_id=config.cluster_id, group=group)
    async with grpc.aio.insecure_channel(config.groups[group].replicas[0].grpc) as channel:
        stub: Any = PeerServiceStub(channel)
        return len((await stub.ReadReusedIds(request, timeout=10)).reused_ids)


def amounts_in_python(address: str) -> list[int]:
    """What the client that waits shows under the id."""
    with Client(address) as client:
        (found,) = client.transfers([identity(REUSED)])
    assert found is not None
    return sorted(int(one.transfer.amount) for one in (found, *found.duplicates))


@pytest.mark.long
async def test_id_posted_in_two_groups_is_reported_until_one_transfer_is_reversed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "REFRESH_INTERVAL_S", 0.1)
    config = two_groups(tmp_path)
    async with running(config) as cluster:
        (a, b), (c, d) = cluster.accounts(0, 2), cluster.accounts(1, 2)
        await cluster.node.make_accounts(a, b, c, d)
        assert await cluster.post(transfer(REUSED, a, b, 5)) == [POSTED]
    async with running(config) as cluster:  # another router, which knows nothing of that
        assert await cluster.post(transfer(REUSED, c, d, 7)) == [POSTED]
        await until_pairs(cluster, there=True)
    kept, said = next(found for found in saved(tmp_path) if found[1].found)  # the other group may not have looked again
    said.found += 40
    kept.write_bytes(said.SerializeToString())
    async with running(config) as cluster:
        ((told,), code), address = await reconciled(cluster), cluster.node.address
        assert code == ExitCode.CHECK_FAILED
        assert [(one["group"], one["moved"]) for one in told["transfers"]] == [(0, 5), (1, 7)]
        described = await asyncio.to_thread(CliRunner().invoke, posting_engine, ["describe", "--server", address])
        assert "have posted different transfers under one id (ids: 1)" in described.stdout
        assert (await metrics(cluster))["reused_ids_total"] >= 41, "what was saved counts"
        assert 0 < (await metrics(cluster))["oldest_exception_seconds"] < 600
        assert sum([await told_to_followers(config, group) for group in range(2)]) >= 1
        assert await asyncio.to_thread(amounts_in_python, address) == [5, 7]
        async with AsyncClient(address) as client:
            (found,) = await client.transfers([identity(REUSED)])
            assert found is not None
            assert sorted(one.transfer.amount for one in (found, *found.duplicates)) == [5, 7]
        back = cluster.pay(c, d, 7, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=identity(REUSED))
        assert await cluster.post(back) == [POSTED]
        await until_pairs(cluster, there=False)
        assert (await metrics(cluster))["oldest_exception_seconds"] == 0
        assert await reconciled(cluster) == ([], ExitCode.OK)


@pytest.mark.long
async def test_cross_group_transfer_is_not_reported_as_a_reused_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And is not asked for: the other group has it on record anyway."""
    config = two_groups(tmp_path)
    async with running(config) as cluster:
        (a, b), (c, d) = cluster.accounts(0, 2), cluster.accounts(1, 2)
        await cluster.node.make_accounts(a, b, c, d)
        alone, to_1, to_0, refused = (
            cluster.pay(a, b),
            cluster.pay(a, c),
            cluster.pay(d, b),
            cluster.pay(a, identity(1 << 90)),
        )
        linked = [cluster.pay(d, b, flags=[TransferFlag.TRANSFER_FLAG_LINKED]), cluster.pay(c, a)]
        held = cluster.pay(a, b, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=1000)
        outcomes = [(await cluster.post(one))[0] for one in (alone, to_1, to_0, refused, held)]
        assert [outcome == POSTED for outcome in outcomes] == [True, True, True, False, True]
        assert await cluster.post(*linked) == [POSTED, POSTED]
        for _ in range(1200):
            if not (await metrics(cluster))["reused_ids_lag_rows"]:
                break
            await asyncio.sleep(0.05)
        counted = await metrics(cluster)
        nothing = ("reused_ids_total", "reused_ids_open", "reused_ids_lag_rows", "oldest_exception_seconds")
        assert counted == dict.fromkeys(nothing, 0)
    with Store(tmp_path / "data" / "store", readonly=True, map_bytes_max=1 << 30) as store:
        whole = read_batch(store, 1, ComparisonCursor())
        assert ids_of(whole.ids) == [alone.id, held.id]
        assert whole.is_last
        decided_here = ids_of(read_batch(store, 9, ComparisonCursor()).ids)
        assert decided_here == [one.id for one in (alone, to_0, held, *linked)]
        monkeypatch.setattr(posted_ids, "BLOCKS_PER_READ_MAX", 1)
        assert part_by_part(store, 0) == decided_here, "nothing is missed, and nothing read twice"
        later = [part_by_part(store, since) for since in range(1, whole.cursor.position)]
        assert all(found == decided_here[len(decided_here) - len(found) :] for found in later)
        assert [one.id for one in linked] in later, "a new group begins behind what it copied"
        assert read_batch(store, 9, ComparisonCursor(1 << 40, 1 << 40)).cursor == whole.cursor, (
            "an older folder was restored"
        )


def part_by_part(store: Store, since: int) -> list[bytes]:
    after, found, is_last = ComparisonCursor(), list[bytes](), False
    while not is_last:
        batch = read_batch(store, 9, after, since)
        assert batch.is_last or batch.cursor > after
        after, is_last = batch.cursor, batch.is_last
        found += ids_of(batch.ids)
    return found


def ids_of(words: Words) -> list[bytes]:
    return [one.tobytes() for one in words]


# -- the worker, with groups that are told what to say


def stored(number: int, group: int, amount: int = 1, **fields: Any) -> StoredTransfer:
    """A transfer that a group decided and posted."""
    return StoredTransfer(
        transfer=Transfer(id=identity(number)),
        **{"outcome": POSTED, "group": group, "coordinator": group, "moved": Uint128(low=amount), **fields},
    )


class Told:
    """Groups whose journals and books are lists. Group 0 asks."""

    def __init__(self, *groups: list[StoredTransfer]) -> None:
        self.groups, self.silent = groups, set[int]()
        self.asked: list[tuple[int, list[bytes]]] = []
        self.leader, self.saved = ReadReusedIdsResponse(), b""

    async def read_batch(self, other: int, after: ComparisonCursor) -> PostedIdBatch | None:
        fresh = self.groups[0][after.position :][:2]
        end = after.position + len(fresh)
        ids = ids_to_words([one.transfer.id for one in fresh])
        return PostedIdBatch(ids, ComparisonCursor(end, end), is_last=end == len(self.groups[0]))

    async def find_ids(self, other: int, ids: Words) -> Sequence[int]:
        if other in self.silent:
            raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "away"))
        self.asked.append((other, ids_of(ids)))
        return range(len(ids))

    async def fetch_transfers(self, group: int, ids: Sequence[bytes]) -> dict[bytes, StoredTransfer]:
        return {one.transfer.id: one for one in self.groups[group] if one.transfer.id in ids}

    async def fetch_leader_findings(self) -> ReadReusedIdsResponse:
        return self.leader

    async def save(self, findings: bytes) -> None:
        self.saved = findings


def working(told: Told, findings: ReusedIdFindings, *, leads: bool = True) -> ReusedIdDetector:
    return ReusedIdDetector(
        0,
        lambda: range(1, len(told.groups)),
        told,
        findings,
        is_leader=lambda: leads,
        every_s=0.01,
    )


async def compare_all(one: ReusedIdDetector) -> None:
    while await one.compare():
        pass


def numbers(findings: ReusedIdFindings) -> list[int]:
    return [int.from_bytes(one.own.transfer.id, "big") for one in findings.report.reused_ids]


async def test_id_counts_as_reused_only_if_both_transfers_posted_and_still_stand() -> None:
    released = {"reservation_state": ReservationState.RESERVATION_STATE_RELEASED}
    others = [
        stored(1, 1),
        stored(2, 1, coordinator=0),
        stored(3, 1, outcome=60),
        stored(4, 1, reversed=Uint128(low=1)),
        stored(5, 1, **released),
        stored(6, 1, amount=9, reversed=Uint128(low=8)),
    ]
    findings = ReusedIdFindings()
    await compare_all(working(Told([stored(number, 0) for number in range(1, 8)], others), findings))
    assert numbers(findings) == [1, 6]


async def test_duplicate_id_scan_skips_an_unavailable_group_and_later_resumes_from_its_cursor() -> None:
    told, findings = Told([stored(number, 0) for number in range(5)], [], [stored(4, 2)]), ReusedIdFindings()
    told.silent = {1}
    await compare_all(working(told, findings))
    assert (findings.get_cursor(1), findings.get_cursor(2), numbers(findings)) == (
        ComparisonCursor(),
        ComparisonCursor(5, 5),
        [4],
    )
    assert findings.lag(5, [1, 2]) == 5
    told.silent, told.asked = set(), []
    await compare_all(working(told, findings))
    assert [name for group, ids in told.asked for name in ids if group == 1] == [identity(one) for one in range(5)]
    assert [ids for group, ids in told.asked if group == 2] == []


async def test_new_leader_resumes_the_duplicate_id_scan_from_the_previous_leaders_cursor() -> None:
    told, led = Told([stored(number, 0) for number in range(4)], [stored(1, 1), stored(5, 1)]), ReusedIdFindings()
    await compare_all(working(told, led))
    told.leader, follows = led.report, ReusedIdFindings()
    follower = working(told, follows, leads=False)
    follower.start()
    async with asyncio.timeout(10):
        while not told.saved:
            await asyncio.sleep(0.001)
    await follower.stop()
    restarted = ReusedIdFindings()
    restarted.report = ReadReusedIdsResponse.FromString(told.saved)
    told.groups[0].extend(stored(number, 0) for number in (4, 5))
    told.asked = []
    await compare_all(working(told, restarted))
    assert told.asked == [(1, [identity(4), identity(5)])]
    assert numbers(restarted) == [1, 5]


@pytest.mark.long
async def test_reused_id_list_is_capped_but_the_count_is_complete() -> None:
    both = [[stored(number, group) for number in range(1, LISTED_PAIRS_MAX + 4)] for group in range(2)]
    findings = ReusedIdFindings()
    await compare_all(working(Told(*both), findings))
    assert (len(findings.report.reused_ids), findings.report.found) == (LISTED_PAIRS_MAX, LISTED_PAIRS_MAX + 3)


async def test_reused_id_scan_continues_when_the_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    told, findings = Told([stored(1, 0)], [stored(1, 1)]), ReusedIdFindings()
    monkeypatch.setattr(told, "save", AsyncMock(side_effect=OSError("no space left")))
    one = working(told, findings)
    one.start()
    async with asyncio.timeout(10):
        while not numbers(findings):
            await asyncio.sleep(0.001)
    await one.stop()
    assert numbers(findings) == [1]


def test_hung_group_does_not_delay_the_duplicate_id_scan_of_other_groups() -> None:
    async def story() -> None:
        told, findings = Told([stored(number, 0) for number in range(9)], [], [stored(8, 2)]), ReusedIdFindings()
        find_ids, tries = told.find_ids, list[int]()

        async def silent(other: int, ids: Words) -> Sequence[int]:
            tries.append(other)
            await asyncio.sleep(60 if other == 1 else 0)
            return await find_ids(other, ids)

        told.find_ids = silent  # type: ignore[method-assign]
        one = working(told, findings)
        one.start()
        await asyncio.sleep(5)
        assert (numbers(findings), tries.count(1)) == ([8], 1)
        await one.stop()

    virtually(story())
