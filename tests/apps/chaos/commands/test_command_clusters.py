"""Tests that `posting-engine chaos` checks the cluster's identity before writing, because a partial or different
cluster would be reported as broken.
"""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.commands import command
from chaos.history import POST, HistoryWriter, RecordedLeg, RunAccount
from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Account as NewAccount
from postingengine import AsyncClient
from tests.support.clusters.running_cluster import running, two_groups

ACCOUNTS = {name: RunAccount(name * 32) for name in "ab"}


async def ended(*arguments: str) -> tuple[ExitCode, str]:
    done = await asyncio.to_thread(CliRunner().invoke, posting_engine, ["chaos", "--yes", *arguments])
    assert isinstance(done.exception, EngineStopped), done.output
    return done.exception.code, str(done.exception)


@pytest.mark.long
async def test_chaos_refuses_a_partial_or_different_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config, path, new = two_groups(tmp_path / "data"), tmp_path / "run.jsonl", tmp_path / "new.jsonl"
    with HistoryWriter(path) as writer:
        writer.write_header("r", ACCOUNTS, began_at="", ledger=1)
        writer.write_request(10, POST, "payments", legs=[RecordedLeg("01" * 16, "POST", "a", "b", 5)])
    with path.open("a") as file:
        file.write('{"n":2,')
    before, asked = path.read_bytes(), list[Path]()
    monkeypatch.setattr(command, "_run_workload", lambda *given: asked.append(given[2]))
    async with running(config):
        node, router = config.groups[0].replicas[0].grpc, config.routers[0].grpc
        for arguments in (["--history", str(new)], ["settle", str(path)]):
            code, why = await ended(*arguments, "--server", node)
            assert (code, "pass a router's address" in why) == (ExitCode.REFUSED, True)
        code, why = await ended("settle", str(path), "--server", router)
        assert (code, "another cluster" in why) == (ExitCode.USAGE, True)
        assert (asked, new.exists(), path.read_bytes()) == ([], False, before)
        async with AsyncClient(router) as client:
            (await client.create_accounts([NewAccount(b"\xaa" * 16, 1)])).results()
        assert (await ended("settle", str(path), "--server", router))[0] is ExitCode.INCOMPLETE
        assert asked == [path], "an account that is lost is for the judge to find"
