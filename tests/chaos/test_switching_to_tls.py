"""Tests that no call fails while a cluster under load switches from plaintext to TLS, one process at a time."""

import asyncio

import pytest

from postingengine import AsyncClient, Outcome, Unavailable
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import Load

pytestmark = pytest.mark.long

STEPS = ("{plain: preferred}", "{plain: accepted}", "{}")
"""What `security` is in cluster.yml, in turn."""
CLUSTER = {"routers": 2}


async def restarted(cluster: Cluster, load: Load) -> None:
    """Restart each process, once the one before serves."""
    for name in (*cluster.replicas, *cluster.routers):
        assert await asyncio.to_thread(cluster.stop, name) == [0], cluster.outputs()
        await load.go_on()
        cluster.start(name)
        await asyncio.to_thread(cluster.until_serving, name)
        await load.go_on()


async def test_no_call_fails_while_a_cluster_under_load_switches_to_tls(cluster: Cluster) -> None:
    addresses, plain_file = [cluster.address_of(name) for name in cluster.routers], cluster.path.read_text()
    assert run("certs", "--folder", str(cluster.folder), "--client", "shop").returncode == 0
    folder = cluster.folder / "certificates"
    shown = {"ca": folder / "ca.pem", "cert": folder / "client-shop.pem", "key": folder / "client-shop.key"}
    async with AsyncClient(addresses) as plain, AsyncClient(addresses, **shown) as secure:
        before, after = Load(plain), Load(secure)
        await before.begin()
        for number, step in enumerate(STEPS):
            if number == len(STEPS) - 1:  # by then all callers speak TLS, and have their roles
                grant = ("roles", "grant", "client/shop", "read", "post", "accounts", "--folder", str(cluster.folder))
                assert (await asyncio.to_thread(run, *grant)).returncode == 0
                await after.begin()
                await before.end()
            cluster.path.write_text(f"{plain_file}\nsecurity: {step}\n")
            await restarted(cluster, after if number == len(STEPS) - 1 else before)
        await after.end()
        for load in (before, after):
            assert {result.outcome for result in load.results} == {Outcome.POSTED}
            assert (await secure.balance(load.credit)).posted == len(load.results)
        with pytest.raises(Unavailable):
            await plain.balance(before.credit, timeout_s=1)
