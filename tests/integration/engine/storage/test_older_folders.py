"""Tests that data folders from the earliest versions open with their account placement and ids intact."""

import asyncio
import struct
import time
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from engine.config import ClusterConfig, initial_settings
from engine.core.placement import compute_account_slot
from engine.core.settings import LEGACY_HASH_VERSION, Settings, list_slot_owners
from engine.service import maintenance
from engine.storage.ids.run_store import KEY, MANIFEST_KEY
from engine.storage.verify.verify import verify
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupDescription,
    SlotRange,
)
from router.directory import ClusterDirectory
from tests.support.clusters.running_cluster import CALL_S, Running, running, two_groups
from tests.support.clusters.running_node import transfer
from tests.support.storage.histories import History, apply_all, opened
from tests.support.storage.tampering import database

ACCOUNTS = [struct.pack(">QQ", branch, number) for branch in (1, 2, 3) for number in range(8)]
FIRST_ID = 5_000_000


def run_numbers(folder: Path) -> set[int]:
    with database(folder, b"runs") as cursor:
        return {KEY.unpack(key)[1] for key in cursor.iternext(values=False)}


@pytest.mark.long
@pytest.mark.parametrize(("former_key", "has_stale_manifest"), [(b"id runs", False), (b"runs of ids", True)])
def test_transfer_id_index_files_in_an_older_format_are_rebuilt(
    tmp_path: Path, former_key: bytes, has_stale_manifest: bool
) -> None:
    """An earlier release that installs a snapshot from this release leaves this release's manifest in the store."""
    folder, history = tmp_path / "data", History(5)
    records = [*history.first_records(), *(history.record() for _ in range(400))]
    with opened(folder) as machine:
        for record in records:
            apply_all(machine, [record])
            machine.save()
        head = machine.head
    with database(folder, b"state") as cursor:
        assert cursor.set_key(MANIFEST_KEY)
        former = cursor.value() if has_stale_manifest else cursor.pop(MANIFEST_KEY)
        cursor.put(former_key, former)
    stale = run_numbers(folder)
    assert stale
    assert verify(folder).id_runs_position == 0
    with opened(folder) as machine:
        assert machine.head == head
        assert machine._ids.covered_position > 0, "a long journal's runs are written on the way, not kept in memory"
        machine.close()
    with database(folder, b"state") as cursor:
        assert not cursor.set_key(former_key)
    with opened(folder) as machine:
        for record in [history.record() for _ in range(20)]:
            apply_all(machine, [record])
            machine.save()
        machine.close()
    report = verify(folder)  # looks up every id of the journal, and counts what the runs hold
    assert report.id_runs_position > head.next_position // 2


def settings_of_then(config: ClusterConfig) -> Settings:
    return msgspec.structs.replace(initial_settings(config), placement_hash=LEGACY_HASH_VERSION)


async def post_all(cluster: Running) -> list[Any]:
    """Every account pays the next one; some of them in the other group."""
    pairs = zip(ACCOUNTS, [*ACCOUNTS[1:], ACCOUNTS[0]], strict=True)
    return await cluster.node.post(*(transfer(FIRST_ID + at, *pair, at + 1) for at, pair in enumerate(pairs)))


async def hold_what_was_posted(cluster: Running) -> None:
    """Wait until payers in other groups than the payees have booked it, too."""
    expected = [at - (at + 1) for at in range(len(ACCOUNTS))]
    expected[0] += len(ACCOUNTS)
    for _ in range(500):
        held = [await cluster.balance(one) for one in ACCOUNTS]
        if held == expected:
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"they hold {held}, and not {expected}")


async def all_groups_answer(cluster: Running) -> None:
    """Wait until the router has forgotten that it found a replica silent while that started."""
    for _ in range(500):
        if not (await cluster.node.admin.DescribeCluster(DescribeClusterRequest(), timeout=CALL_S)).unreachable:
            return
        await asyncio.sleep(0.02)
    raise AssertionError("a group stays unreachable")


@pytest.mark.long
async def test_cluster_with_the_legacy_placement_hash_keeps_its_account_placement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups(tmp_path)
    owners = list_slot_owners(initial_settings(config))
    homes = [owners[compute_account_slot(one, config.hash_seed, LEGACY_HASH_VERSION)] for one in ACCOUNTS]
    with monkeypatch.context() as then:
        then.setattr(maintenance, "initial_settings", settings_of_then)
        async with running(config) as cluster:
            made = await cluster.node.make_accounts(*ACCOUNTS)
            assert [one.group for one in made] == homes
            assert set(homes) == {0, 1}
            posted = await post_all(cluster)
    assert {one.outcome for one in posted} == {1}
    async with running(config) as cluster:
        told = await cluster.node.admin.DescribeCluster(DescribeClusterRequest(), timeout=CALL_S)
        assert told.placement_hash == LEGACY_HASH_VERSION
        again = await post_all(cluster)
        assert [(one.outcome, one.timestamp) for one in again] == [(one.outcome, one.timestamp) for one in posted]
        assert all(one.replayed for one in again)
        await hold_what_was_posted(cluster)
        await all_groups_answer(cluster)
        await cluster.command("reconcile")


async def test_router_waits_to_load_the_account_placement_from_a_node_before_routing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("router.directory.create_group_client", mock.Mock())
    config = two_groups(tmp_path)
    directory = ClusterDirectory(config)
    await directory.wait_until_loaded(time.monotonic())  # nobody answers, and nobody waits any longer
    waiting = asyncio.ensure_future(directory.wait_until_loaded(time.monotonic() + CALL_S))
    await asyncio.sleep(0)
    assert not waiting.done()
    groups = [GroupDescription(group=0, slots=[SlotRange(first=0, last=4095)])]
    directory._adopt(DescribeClusterResponse(placement_epoch=1, hash_seed=config.hash_seed, groups=groups))
    await waiting
    assert directory.placement.placement_hash == LEGACY_HASH_VERSION
