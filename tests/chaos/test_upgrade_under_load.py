"""Tests that no call fails while a secure cluster, or a cluster under `up`, upgrades from the previous release.

Set PREVIOUS_RELEASE to a folder with the source of that release, as `.ci/run` does.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import pytest

from postingengine import AsyncClient, NotAllowed, Outcome, new_id, token_credentials
from tests.chaos.mixed_cluster import MixedCluster
from tests.support.clusters.running_cluster import until
from tests.support.paths import ROOT
from tests.support.ports import free_address
from tests.support.processes import forked_servers
from tests.support.processes.cluster import STOP_S_MAX, run, started
from tests.support.processes.load import Load
from tests.support.security.secure_cluster import TOKEN_ISSUER
from tests.support.security.tokens import token, write_keys

CHECKOUT: Final = os.environ.get("PREVIOUS_RELEASE", "")

pytestmark = [pytest.mark.long, pytest.mark.skipif(not CHECKOUT, reason="PREVIOUS_RELEASE names no checkout")]


@pytest.fixture
def old_cluster(tmp_path: Path) -> Iterator[MixedCluster]:
    """Yield a stopped cluster of the previous release."""
    cluster = MixedCluster(tmp_path, routers=2)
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


async def run_new(cluster: MixedCluster, *arguments: str) -> str:
    result = await asyncio.to_thread(run, *arguments, "--folder", str(cluster.folder), "--deadline", "60")
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


async def wait_until_readable(address: str, credentials) -> None:
    """Wait until a router lets a caller read, because a router learns of grants through other routers by polling."""
    async with AsyncClient(address, credentials=credentials) as client, asyncio.timeout(STOP_S_MAX):
        while True:
            with suppress(NotAllowed):
                await client.balances([new_id()])
                return
            await asyncio.sleep(0.1)


async def test_secure_cluster_serves_callers_with_tokens_throughout_an_upgrade(old_cluster: MixedCluster) -> None:
    cluster = old_cluster
    for router in cluster.config["routers"]:
        router["tokens"] = free_address()
    edit_file(cluster, security={"token_issuer": TOKEN_ISSUER})
    run_old(cluster, "certs")
    write_keys(folder := cluster.folder / "certificates")
    credentials = token_credentials(token(aud=cluster.config["cluster_id"]), ca=folder / "ca.pem")
    cluster.start(*cluster.programs)
    for name in cluster.programs:
        await asyncio.to_thread(cluster.until_serving, name)
    for role in ("accounts", "post", "read"):
        await asyncio.to_thread(run_old, cluster, "roles", "grant", "pay.example", role)
    for router in cluster.config["routers"]:
        await wait_until_readable(router["tokens"], credentials)
    async with AsyncClient(
        [router["tokens"] for router in cluster.config["routers"]], credentials=credentials
    ) as client:
        load = Load(client)
        await load.begin()
        await load.go_on()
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


async def test_cluster_under_a_running_up_of_the_previous_release_upgrades(
    old_cluster: MixedCluster, tmp_path: Path
) -> None:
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
            assert "All processes run version" in await run_new(old_cluster, "upgrade")
            await load.go_on()
            await load.end()
            assert {result.outcome for result in load.results} == {Outcome.POSTED}
            assert (await client.balance(load.credit)).posted == len(load.results)
    finally:
        up.terminate()
        up.wait(STOP_S_MAX)
