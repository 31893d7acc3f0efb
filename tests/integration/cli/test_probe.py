"""`posting-engine probe` succeeds only for a replica that has caught up, with or without TLS."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from engine.service.node import ReadinessReporter
from tests.support.clusters.running_node import cluster, running_node, write_cluster
from tests.support.security.secure_cluster import secured, shop


@pytest.mark.long
@pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "secure"])
async def test_probe_command_succeeds_only_if_the_replica_is_running_and_has_caught_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_secure: bool
) -> None:
    config = secured(cluster(tmp_path), tmp_path) if is_secure else cluster(tmp_path)
    arguments = ["probe", "--config", str(write_cluster(config, tmp_path)), "--replica", "a"]

    async def wait_for_exit_code(expected: ExitCode) -> None:
        async with asyncio.timeout(60):
            while True:
                failure = (await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments)).exception
                assert failure is None or isinstance(failure, EngineStopped)
                if (ExitCode.OK if failure is None else failure.code) is expected:
                    return
                await asyncio.sleep(0.05)

    await wait_for_exit_code(ExitCode.UNREACHABLE)
    async with running_node(config, credentials=shop(config).credentials if is_secure else None):
        await wait_for_exit_code(ExitCode.OK)
        monkeypatch.setattr(ReadinessReporter, "_has_caught_up", lambda *_: False)
        await wait_for_exit_code(ExitCode.UNREACHABLE)
