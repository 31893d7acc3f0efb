"""Tests that a cluster with the defaults of release 0.4.0 upgrades by the steps that `upgrade --check` names.

Set PREVIOUS_RELEASE to a folder with the source of that release, as `.ci/run` does.
"""

import asyncio
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from engine.exit_codes import ExitCode
from postingengine import AsyncClient, Outcome, token_credentials
from tests.chaos.mixed_cluster import MixedCluster
from tests.support.clusters.running_cluster import until
from tests.support.paths import ROOT
from tests.support.ports import free_address, free_port
from tests.support.processes import forked_servers
from tests.support.processes.cluster import STOP_S_MAX, run, started
from tests.support.processes.load import Load
from tests.support.security.secure_cluster import TOKEN_ISSUER
from tests.support.security.tokens import token, write_keys

CHECKOUT: Final = os.environ.get("PREVIOUS_RELEASE", "")
EXAMPLE_ID: Final = "6f1d3c0a5b7e4e0c9a2f8d4b1c6e7f90"
LOOPBACK_BY_NAME: Final = "LOCALHOST"
"""A host that reaches only this machine, but that the engine does not recognize as loopback."""

pytestmark = [pytest.mark.long, pytest.mark.skipif(not CHECKOUT, reason="PREVIOUS_RELEASE names no checkout")]


@pytest.fixture
def old_cluster(tmp_path: Path) -> Iterator[MixedCluster]:
    """Yield a stopped cluster of the previous release, whose file has the example's id and no `unique_ids`."""
    cluster = MixedCluster(tmp_path, routers=2)
    cluster.config["cluster_id"] = EXAMPLE_ID
    del cluster.config["unique_ids"]
    cluster.programs = dict.fromkeys((*cluster.nodes, *cluster.routers), Path(CHECKOUT))
    yield cluster
    cluster.close()


def edit_file(cluster: MixedCluster, **keys: object) -> None:
    cluster.config.update(keys)
    cluster.path.write_bytes(msgspec.yaml.encode(cluster.config))


def run_old(cluster: MixedCluster, *arguments: str) -> None:
    arguments = (*arguments, "--folder", str(cluster.folder))
    result = forked_servers.run(*arguments, timeout_s=STOP_S_MAX, release=Path(CHECKOUT))
    assert result.returncode == 0, result.stderr


async def run_new(cluster: MixedCluster, *arguments: str, exit_code: int = 0) -> str:
    result = await asyncio.to_thread(run, *arguments, "--folder", str(cluster.folder), "--deadline", "60")
    assert result.returncode == exit_code, result.stdout + result.stderr
    return result.stdout if "--json" in arguments else result.stdout + result.stderr


async def upgrade_under_load(
    cluster: MixedCluster, options: dict[str, Any], port: str, step: str, take_step: Callable[[], None]
) -> str:
    """Upgrade while callers post without any failed call. Return the output of the first `upgrade --check`."""
    cluster.start(*cluster.programs)
    for name in cluster.programs:
        await asyncio.to_thread(cluster.until_serving, name)
    async with AsyncClient([router[port] for router in cluster.config["routers"]], **options) as client:
        load = Load(client)
        await load.begin()
        await load.go_on()
        refusal = await run_new(cluster, "upgrade", "--check", exit_code=ExitCode.REFUSED)
        assert step in refusal
        take_step()
        assert "Nothing stands in the way" in await run_new(cluster, "upgrade", "--check")
        for name in list(cluster.programs):
            assert await asyncio.to_thread(cluster.stop, name) == [0], cluster.outputs()
            del cluster.programs[name]
            cluster.start(name)
            await asyncio.to_thread(cluster.until_serving, name)
            await load.go_on()
        await load.end()
        assert {result.outcome for result in load.results} == {Outcome.POSTED}
        assert (await client.balance(load.credit)).posted == len(load.results)
    assert not cluster.fallen(), cluster.outputs()
    description = json.loads(await run_new(cluster, "describe", "--json"))
    assert (description["cluster_id"], description["unique_ids"]) == (EXAMPLE_ID, False)
    return refusal


async def test_open_cluster_on_a_network_address_upgrades_after_the_explicit_line(old_cluster: MixedCluster) -> None:
    old_cluster.config["routers"][1]["metrics"] = f"{LOOPBACK_BY_NAME}:{free_port()}"
    edit_file(old_cluster)
    await upgrade_under_load(old_cluster, {}, "grpc", "`insecure: true`", lambda: edit_file(old_cluster, insecure=True))


async def test_secure_cluster_upgrades_after_naming_its_issuer_and_keeps_its_policy(old_cluster: MixedCluster) -> None:
    for router in old_cluster.config["routers"]:
        router["tokens"] = free_address()
    edit_file(old_cluster, security={})
    run_old(old_cluster, "certs")
    write_keys(folder := old_cluster.folder / "certificates")
    options = {"credentials": token_credentials(token(aud=EXAMPLE_ID), ca=folder / "ca.pem")}
    output = await upgrade_under_load(
        old_cluster,
        options,
        "tokens",
        "tokens need `token_issuer`",
        lambda: edit_file(old_cluster, security={"token_issuer": TOKEN_ISSUER}),
    )
    assert "keeps the policy `off`" in output and "set `token_audience`" in output
    assert json.loads(await run_new(old_cluster, "roles", "list", "--json"))["policy"] == "off"


async def test_open_cluster_under_a_running_up_upgrades_with_a_line_that_both_releases_know(
    old_cluster: MixedCluster, tmp_path: Path
) -> None:
    old_cluster.config["routers"][1]["metrics"] = f"{LOOPBACK_BY_NAME}:{free_port()}"
    edit_file(old_cluster)
    installed, ready_file = tmp_path / "installed", tmp_path / "ready.json"
    installed.symlink_to(CHECKOUT)
    environment = {"PYTHONPATH": os.pathsep.join(map(str, (installed, installed / "client"))), "PYTHONSAFEPATH": "1"}
    up = started(["up", "--folder", str(tmp_path), "--ready-file", str(ready_file)], tmp_path / "up.txt", environment)
    try:
        await until(lambda: ready_file.exists() or up.poll() is not None, "the old cluster serves", STOP_S_MAX)
        async with AsyncClient(old_cluster.router) as client:
            load = Load(client)
            await load.begin()
            installed.unlink()
            installed.symlink_to(ROOT)
            refusal = await run_new(old_cluster, "upgrade", "--check", exit_code=ExitCode.REFUSED)
            assert "`security: {plain: preferred}`" in refusal
            assert (await asyncio.to_thread(run, "certs", "--folder", str(tmp_path))).returncode == 0
            edit_file(old_cluster, security={"plain": "preferred"})
            assert "All processes run version" in await run_new(old_cluster, "upgrade")
            await load.go_on()
            await load.end()
            assert {result.outcome for result in load.results} == {Outcome.POSTED}
            assert (await client.balance(load.credit)).posted == len(load.results)
    finally:
        up.terminate()
        up.wait(STOP_S_MAX)
