"""Tests that the archive of a cluster that gained a group restores to a complete cluster."""

import asyncio
import json
import logging
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import ClusterConfig, load_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.process.process import ProcessLifetime
from engine.service.node import serve_node
from engine.service.replica_identity import ReplicaIdentity
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.reader import read_spans
from engine.storage.archive.rebuild import rebuild_store
from engine.storage.archive.verify import verify_archive
from engine.storage.archive.writer import open_archive
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import open_state_machine
from engine.storage.verify.verify import verify
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, cluster
from tests.equality.play import Player
from tests.support.storage.archives import add_all, back_up

HISTORY = """
account a
account b
account c
account d
post a b 10 id=t1
reserve b a 4 id=h
post c d 3 id=t2 + post b c 1 id=t3
grow 0
post a b 5 id=t4
commit b a 3 id=k of=h
reverse a b 10 id=r of=t1
post d a 2 id=t5
"""

CLUSTER = "5a" * 16


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.long
def test_archive_restores_every_group_after_a_group_was_added(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    with cluster(1, Layout(1, grows=(0,))) as one:
        answers = one.loop.run_until_complete(Player(one).play(read_lines(HISTORY)))
        assert "POSTED" in answers[-1], answers
        machines = {node.group: node.replica.machine for node in one.nodes if node.replica is not None}
        manifest = back_up(archive, machines)
        hashes = {group: machine.head.hash for group, machine in machines.items()}
        cut_ns = manifest.groups[1].own_ns
    assert [archived.path for archived in manifest.groups] == [(), (0, 1)]
    assert [archived.group for archived in manifest.with_groups_serving_at(cut_ns - 1).groups] == [0]
    for archived in manifest.groups:
        identity = FolderIdentity(CLUSTER, archived.group, "a")
        with open_folder(tmp_path / str(archived.group), identity) as folder:
            blocks = read_spans(archive, archived)
            settings = rebuild_store(folder, archived.group, blocks, lineage=archived.path)
            assert len(settings.cuts) == 1
            machine, _ = open_state_machine(folder, archived.group)
            assert machine.head.hash == hashes[archived.group]
            machine.close()
        verify(tmp_path / str(archived.group))
    verified = verify_archive(archive)
    assert [one.group for one in verified] == [0, 1]
    assert sum(one.accounts for one in verified) == 4 + 2, "each is in one group, beside a transit account"
    done = CliRunner().invoke(
        posting_engine, ["restore", str(archive), "--to", str(tmp_path / "new"), "--replicas", "1"]
    )
    assert done.exit_code == 0, done.output
    for group in load_config(tmp_path / "new" / "cluster.yml").groups:
        verify(Path(group.replicas[0].folder))


@pytest.mark.parametrize("behind", [0, 1])
def test_source_group_logs_the_earliest_cutover_timestamp_despite_clock_skew(behind: int) -> None:
    """Or a backup could restore a moment at which they are in a group that is not there yet."""
    with cluster(1, Layout(2, grows=(0,))) as one:
        one.nodes[behind].skew_s = -5.0
        one.loop.run_until_complete(Player(one).play(read_lines("account a\nwait 6\ngrow 0")))
        logged_ns = []
        for node in one.nodes[:2]:
            assert node.replica is not None
            machine = node.replica.machine
            machine.save()
            assert machine.ledger_state.settings is not None and machine.ledger_state.settings.cuts
            block = machine.store.journal.block_at(machine.ledger_state.settings.changes[-1])
            assert block is not None
            logged_ns.append(block.header.timestamp_ns)
    assert logged_ns == sorted(logged_ns)


@pytest.mark.long
async def test_standby_does_not_pass_a_cutover_until_it_has_the_new_group(tmp_path: Path) -> None:
    archive, folder = tmp_path / "archive", tmp_path / "standby"
    await asyncio.to_thread(_archive_and_follow, archive, folder)
    manifest, config = read_manifest(archive), load_config(folder / "cluster.yml")
    again = ["standby", str(archive), "--to", str(folder)]
    refused = CliRunner().invoke(posting_engine, ["promote", "--folder", str(folder)])
    assert isinstance(refused.exception, EngineStopped) and refused.exception.code is ExitCode.REFUSED
    assert f"run `posting-engine {' '.join(again)}`" in str(refused.exception)
    async with _serving(config):
        (stays,) = await _described(config, lambda one: bool(one["standby"]["stays"]))
        assert "group 1 was added to the cluster" in stays["standby"]["stays"]
    place = config.groups[0].replicas[0]
    with open_folder(Path(place.folder), FolderIdentity(config.cluster_id, 0, "a")) as opened:
        machine, _ = open_state_machine(opened, 0)
        assert machine.ledger_state.settings is not None and not machine.ledger_state.settings.cuts
        assert machine.ledger_state.last_timestamp_ns < manifest.groups[1].own_ns
        assert machine.ledger_state.find_accounts(np.frombuffer(b"d".ljust(16, b"\0"), np.uint64)[None])[0] >= 0
        machine.close()

    added = await asyncio.to_thread(CliRunner().invoke, posting_engine, again)
    assert added.exit_code == 0, added.output
    config = load_config(folder / "cluster.yml")
    async with _serving(config):
        ends = {one.group: one.log_index for one in manifest.groups}
        found = await _described(config, lambda one: one["applied_index"] == ends[one["group"]])
        assert [(one["group"], one["standby"]["stays"]) for one in found] == [(0, ""), (1, "")]
    for group in config.groups:  # a disk that was lost: all is in the archive
        shutil.rmtree(group.replicas[0].folder)
    async with _serving(config):
        await _described(config, lambda one: one["applied_index"] == ends[one["group"]])
    for group in config.groups:
        verify(Path(group.replicas[0].folder))
    refused = CliRunner().invoke(posting_engine, again)
    assert isinstance(refused.exception, EngineStopped) and refused.exception.code is ExitCode.REFUSED


@asynccontextmanager
async def _serving(config: ClusterConfig) -> AsyncIterator[None]:
    """Run the first replica of each group."""
    lifetimes = [ProcessLifetime() for _ in config.groups]
    places = [ReplicaIdentity(config, one.group, one.replicas[0]) for one in config.groups]
    nodes = [asyncio.create_task(serve_node(*one)) for one in zip(places, lifetimes, strict=True)]
    try:
        yield
    finally:
        for lifetime in lifetimes:
            lifetime.end()
        await asyncio.gather(*nodes)


async def _described(config: ClusterConfig, wanted: Callable[[dict[str, Any]], bool]) -> list[dict[str, Any]]:
    """Return what each group's first replica says of itself once all are as wanted."""
    async with asyncio.timeout(60):
        while True:
            found = []
            for group in config.groups:
                ask = ["describe", "--server", group.replicas[0].grpc, "--json"]
                told = await asyncio.to_thread(CliRunner().invoke, posting_engine, ask)
                groups = json.loads(told.stdout)["groups"] if told.stdout else []
                own = [one["replicas"][0] | {"group": group.group} for one in groups if one["group"] == group.group]
                found += [one for one in own if one["standby"] and wanted(one)]
            if len(found) == len(config.groups):
                return found
            await asyncio.sleep(0.02)


def _archive_and_follow(archive: Path, folder: Path) -> None:
    """Make a standby of a cluster's archive, to which a group is added later."""
    with cluster(1, Layout(1, grows=(0,))) as one:
        one.loop.run_until_complete(Player(one).play(read_lines(HISTORY.partition("grow")[0])))
        machines = {node.group: node.replica.machine for node in one.nodes if node.replica is not None}
        with open_archive(archive, CLUSTER) as opened:
            add_all(opened, {0: machines[0]})
        made = CliRunner().invoke(posting_engine, ["standby", str(archive), "--to", str(folder), "--replicas", "1"])
        assert made.exit_code == 0, made.output
        one.loop.run_until_complete(one.grow())
        with open_archive(archive, CLUSTER) as opened:
            add_all(opened, {0: machines[0]})
            assert opened.groups == {0, 1} and not opened.has_group(1)
            add_all(opened, machines)
            assert opened.has_group(1)
