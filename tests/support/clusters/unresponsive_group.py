"""A cluster in which one group can be made unresponsive."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from engine.config import ClusterConfig
from tests.support.clusters.running_cluster import Running, routing, running
from tests.support.clusters.running_node import running_node


class Waiting:
    """A fake gRPC context with a fixed time remaining until its deadline."""

    def __init__(self, left_s: float = 1.0) -> None:
        self.left_s = left_s

    def time_remaining(self) -> float:
        return self.left_s

    def invocation_metadata(self) -> tuple[()]:
        return ()

    def peer(self) -> str:
        return "test"


CALLER: Any = Waiting(2.0)
INVOICE = b"invoice-00000042"


@asynccontextmanager
async def silent(config: ClusterConfig, group: int) -> AsyncIterator[None]:
    """Accept connections on a group's addresses in place of its node, and never respond."""
    ended = asyncio.Event()

    async def hang(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await ended.wait()
        writer.close()

    (replica,) = config.groups[group].replicas
    addresses = [one.rsplit(":", 1) for one in (replica.grpc, replica.link) if one is not None]
    servers = [await asyncio.start_server(hang, host, int(port)) for host, port in addresses]
    try:
        yield
    finally:
        ended.set()
        for server in servers:
            server.close()


@asynccontextmanager
async def without(config: ClusterConfig, group: int) -> AsyncIterator[tuple[Running, bytes, bytes]]:
    """Yield a cluster with one unresponsive group, an account in the healthy group and one in the other."""
    async with running(config) as cluster:
        (here,), (there,) = cluster.accounts(1 - group), cluster.accounts(group)
        await cluster.node.make_accounts(here, there)
        assert await cluster.post(cluster.pay(here, there, 5, reference=INVOICE)) == [1]
    # The unresponsive group listens first. gRPC shares connections within a process, so a connection refused to the
    # healthy node would make the router report "connection refused" as well.
    async with silent(config, group), running_node(config, group=1 - group), routing(config) as cluster:
        yield cluster, here, there
