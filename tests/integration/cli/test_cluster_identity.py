"""Tests that a command with `--folder` does not use another cluster that listens on the folder's ports."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from cli.main import posting_engine
from engine.config import ClusterConfig
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import as_id, id_of_name
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import write_cluster

POST = "post name:a name:b 1"
COMMANDS = (POST, "balance name:a", "totals", "ledgers add CHF:2", "route-chains", "match --account name:a", "gateway")


async def run(config: ClusterConfig, folder: Path, command: str) -> int:
    write_cluster(config, folder)
    result = await asyncio.to_thread(CliRunner().invoke, posting_engine, [*command.split(), "--folder", str(folder)])
    return result.exception.code if isinstance(result.exception, EngineStopped) else result.exit_code


async def test_commands_reject_the_routers_and_nodes_of_another_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.process.process.run_process", lambda gateway: gateway.close())
    config, payee = two_groups(tmp_path), as_id(id_of_name("b"))
    other = replace(config, cluster_id="5" * 32)
    async with running(config) as cluster:
        await cluster.node.make_accounts(as_id(id_of_name("a")), payee)
        codes = {command: await run(other, tmp_path, command) for command in COMMANDS}
        assert codes == dict.fromkeys(COMMANDS, ExitCode.CLUSTER_MISMATCH)
        without_router = replace(other, routers=(), groups=other.groups[:1])
        assert await run(without_router, tmp_path, POST) == ExitCode.CLUSTER_MISMATCH
        assert await run(without_router, tmp_path, "settings --deadline 0.5") == ExitCode.UNREACHABLE
        assert await cluster.balance(payee) == 0
        assert await run(config, tmp_path, POST) == ExitCode.OK
        assert await cluster.balance(payee) == 100
