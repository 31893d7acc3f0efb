import asyncio
import errno
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

import grpc
import msgspec
import pytest

from engine.config import ClusterConfig
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped, ExitCode
from engine.process.process import installed_version
from engine.service.health.disk_monitor import is_same_file
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, PostTransfersRequest
from tests.support.clusters.running_node import (
    WAIT_S_MAX,
    Node,
    cluster,
    identity,
    running_node,
    transfer,
    write_cluster,
)
from tests.support.paths import ROOT

ALICE, BOB = identity(0xA11CE), identity(0xB0B)
START_S_MAX = 60.0
COMMAND = (sys.executable, "-m", "cli", "node")


def start(path: Path, replica: str = "a") -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*COMMAND, "--config", str(path), "--replica", replica],
        stderr=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)},
    )


@contextmanager
def process(path: Path) -> Iterator[subprocess.Popen[str]]:
    running = start(path)
    try:
        yield running
    finally:
        if running.poll() is None:
            running.kill()
        running.communicate()


def ended(path: Path, replica: str = "a") -> tuple[int, str]:
    """Run a node that cannot start: its exit code and its last words."""
    running = start(path, replica)
    _, errors = running.communicate(timeout=START_S_MAX)
    return running.returncode, errors.strip().splitlines()[-1]


async def client_of(config: ClusterConfig, channel: grpc.aio.Channel) -> Node:
    """A client, once the node serves."""
    node = Node(config.groups[0].replicas[0].grpc, channel)
    until = time.monotonic() + START_S_MAX
    while time.monotonic() < until:
        try:
            await node.answer()
            return node
        except grpc.aio.AioRpcError:
            await asyncio.sleep(0.05)
    raise TimeoutError("the node does not serve")


def channel_to(config: ClusterConfig) -> grpc.aio.Channel:
    options = (("grpc.initial_reconnect_backoff_ms", 50), ("grpc.max_reconnect_backoff_ms", 200))
    return grpc.aio.insecure_channel(config.groups[0].replicas[0].grpc, options=options)


@pytest.mark.long
async def test_node_drains_requests_and_exits_with_code_zero_on_sigterm(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    with process(write_cluster(config, tmp_path)) as running:
        async with channel_to(config) as channel:
            node = await client_of(config, channel)
            await node.make_accounts(ALICE, BOB)
            posts = [asyncio.create_task(node.post(transfer(number, ALICE, BOB))) for number in range(1, 200)]
            await asyncio.sleep(0.02)
            running.send_signal(signal.SIGTERM)
            answers = await asyncio.gather(*posts, return_exceptions=True)
        assert await asyncio.to_thread(running.wait, 20) == ExitCode.OK
    acknowledged = [number for number, answer in enumerate(answers, 1) if isinstance(answer, list)]
    async with running_node(config) as node:
        again = await node.post(*[transfer(number, ALICE, BOB) for number in range(1, 200)])
        assert all(again[number - 1].replayed for number in acknowledged)


@pytest.mark.long
async def test_killed_node_keeps_acknowledged_transfers_and_replays_their_outcomes_on_retry(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    path = write_cluster(config, tmp_path)
    answered: dict[int, int] = {}
    with process(path) as running:
        async with channel_to(config) as channel:
            node = await client_of(config, channel)
            await node.make_accounts(ALICE, BOB)

            async def post(number: int) -> None:
                (result,) = await node.post(transfer(number, ALICE, BOB))
                answered[number] = result.position

            posts = [asyncio.create_task(post(number)) for number in range(1, 400)]
            while len(answered) < 50:
                await asyncio.sleep(0.005)
            running.kill()
            await asyncio.gather(*posts, return_exceptions=True)
    with process(path):
        async with channel_to(config) as channel:
            node = await client_of(config, channel)
            results = await node.post(*[transfer(number, ALICE, BOB) for number in range(1, 400)])
            assert {result.outcome for result in results} == {Outcome.POSTED}
            for number, position in answered.items():
                assert (results[number - 1].replayed, results[number - 1].position) == (True, position)
            accounts = await node.posting.GetAccounts(GetAccountsRequest(ids=[BOB]), timeout=WAIT_S_MAX)
            assert accounts.accounts[0].state.balances.credits_posted.low == 399


@pytest.mark.long
async def test_timestamps_keep_increasing_after_the_clock_jumps_back(tmp_path: Path) -> None:
    clock = [2_000_000_000_000_000_000]
    async with running_node(cluster(tmp_path), clock_ns=lambda: clock[0]) as node:
        await node.make_accounts(ALICE, BOB)
        (before,) = await node.post(transfer(1, ALICE, BOB))
        clock[0] -= 3_600_000_000_000
        (after,) = await node.post(transfer(2, ALICE, BOB))
    assert after.outcome == Outcome.POSTED
    assert after.timestamp > before.timestamp


@pytest.mark.long
async def test_node_exits_if_its_port_is_in_use(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config):
        other = config.groups[0].replicas[0]
        moved = msgspec.structs.replace(other, folder=str(tmp_path / "other"))
        group = msgspec.structs.replace(config.groups[0], replicas=(moved,))
        path = write_cluster(msgspec.structs.replace(config, groups=(group,)), tmp_path)
        code, words = await asyncio.to_thread(ended, path)
    assert code == ExitCode.ADDRESS_IN_USE
    assert other.grpc in words


@pytest.mark.long
async def test_node_exits_if_its_data_folder_is_in_use(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config):
        code, _ = await asyncio.to_thread(ended, write_cluster(config, tmp_path))
    assert code == ExitCode.FOLDER_IN_USE


@pytest.mark.long
async def test_node_refuses_to_start_on_another_clusters_data_and_leaves_its_identity_unchanged(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config) as node:
        await node.make_accounts(ALICE, BOB)
    identity_before = (tmp_path / "data" / "identity").read_bytes()
    path = write_cluster(msgspec.structs.replace(config, cluster_id="f" * 32), tmp_path)
    code, words = await asyncio.to_thread(ended, path)
    assert code == ExitCode.CLUSTER_MISMATCH
    assert words
    assert (tmp_path / "data" / "identity").read_bytes() == identity_before


@pytest.mark.long
def test_exit_code_is_preserved_if_the_final_message_cannot_be_written() -> None:
    script = """
from engine.exit_codes import EngineStopped, ExitCode
from engine.process.process import run_process
async def fill():
    raise EngineStopped(ExitCode.DISK_FULL, "no room")
run_process(fill())
"""
    with Path("/dev/full").open("w") as full:
        done = subprocess.run([sys.executable, "-c", script], stderr=full, timeout=START_S_MAX, check=False)
    assert done.returncode == ExitCode.DISK_FULL


@pytest.mark.long
def test_node_exits_and_names_a_missing_config_key(tmp_path: Path) -> None:
    path = write_cluster(cluster(tmp_path), tmp_path)
    tree = msgspec.yaml.decode(path.read_bytes())
    del tree["hash_seed"]
    path.write_bytes(msgspec.yaml.encode(tree))
    code, words = ended(path)
    assert code == ExitCode.CONFIG_INVALID
    assert "`hash_seed`" in words


@pytest.mark.long
async def test_config_that_differs_from_logged_settings_is_reported_but_not_applied(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config):
        pass
    changed = msgspec.structs.replace(config, ledgers=config.ledgers[:1], hash_seed=5)
    async with running_node(changed) as node:
        description = await node.admin.DescribeCluster(_describe(), timeout=WAIT_S_MAX)
        assert [line.split()[0] for line in description.differences] == ["hash_seed", "ledgers"]
        assert [ledger.code for ledger in description.ledgers] == ["EUR", "USD"]
        assert description.hash_seed == config.hash_seed


@pytest.mark.long
async def test_node_reports_its_running_version_not_a_newly_installed_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = installed_version()
    assert runs.startswith(metadata.version("posting-engine") + "+")
    async with running_node(cluster(tmp_path)) as node:
        monkeypatch.setattr(metadata.Distribution, "version", "99")
        description = await node.admin.DescribeCluster(_describe(), timeout=WAIT_S_MAX)
    assert [one.version for group in description.groups for one in group.replicas] == [runs]


@pytest.mark.long
async def test_node_exits_with_the_data_missing_code_if_its_log_folder_was_deleted(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config) as node:
        await node.make_accounts(ALICE, BOB)
        await node.post(transfer(1, ALICE, BOB))
    shutil.rmtree(tmp_path / "data" / "log")
    code, words = await asyncio.to_thread(ended, write_cluster(config, tmp_path))
    assert code == ExitCode.DATA_MISSING
    assert words


@pytest.mark.long
@pytest.mark.parametrize("is_mounted", [False, True])
async def test_node_refuses_to_bootstrap_again_after_losing_its_data(tmp_path: Path, *, is_mounted: bool) -> None:
    config, data = cluster(tmp_path), tmp_path / "data"
    async with running_node(config) as node:
        await node.make_accounts(ALICE, BOB)
    shutil.rmtree(data)
    if is_mounted:
        (data / "lost+found").mkdir(parents=True)
    with pytest.raises(EngineStopped, match="the data of replica a of group 0 is missing") as refused:
        async with running_node(config):
            pass
    assert refused.value.code is ExitCode.DATA_MISSING
    async with running_node(msgspec.structs.replace(config, cluster_id="f" * 32)) as node:
        assert (await node.make_accounts(ALICE))[0].outcome


@pytest.mark.long
@pytest.mark.parametrize("is_exchanged", [False, True])
async def test_node_exits_if_its_data_folder_is_removed_while_running(tmp_path: Path, *, is_exchanged: bool) -> None:
    config, data = cluster(tmp_path), tmp_path / "data"
    with process(write_cluster(config, tmp_path)) as running:
        async with channel_to(config) as channel:
            await client_of(config, channel)
        data.rename(tmp_path / "before")
        if is_exchanged:
            data.mkdir()
            shutil.copy(tmp_path / "before" / "identity", data)
        _, errors = await asyncio.to_thread(running.communicate, timeout=START_S_MAX)
    assert running.returncode == ExitCode.DATA_MISSING, errors
    assert f"the data folder {data} was removed" in errors.splitlines()[-1]


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_transient_file_system_error_is_not_treated_as_a_removed_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    path = tmp_path / "identity"
    path.touch()

    def fail(_: Path) -> os.stat_result:
        raise OSError(number, os.strerror(number))

    with path.open("rb") as held:
        monkeypatch.setattr(Path, "stat", fail)
        assert is_same_file(path, held.fileno())
        monkeypatch.undo()
        path.unlink()
        with pytest.raises(FileNotFoundError):
            is_same_file(path, held.fileno())


@pytest.mark.long
async def test_nearly_full_disk_refuses_writes_but_serves_reads(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config) as node:
        await node.make_accounts(ALICE, BOB)
    limits = msgspec.structs.replace(config.limits, disk_free_bytes_min=1 << 60)
    async with running_node(msgspec.structs.replace(config, limits=limits)) as node:
        request = PostTransfersRequest(transfers=[transfer(1, ALICE, BOB)])
        for _ in range(200):
            try:
                await node.posting.PostTransfers(request, timeout=WAIT_S_MAX)
            except grpc.aio.AioRpcError as error:
                assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                assert dict(error.trailing_metadata())["grpc-retry-pushback-ms"]
                break
            await asyncio.sleep(0.02)
        else:
            pytest.fail("writes were not refused")
        assert (
            (await node.posting.GetAccounts(GetAccountsRequest(ids=[BOB]), timeout=WAIT_S_MAX))
            .accounts[0]
            .HasField("state")
        )


def _describe() -> object:
    from postingengine.v1.admin_service_pb2 import DescribeClusterRequest  # noqa: PLC0415

    return DescribeClusterRequest()
