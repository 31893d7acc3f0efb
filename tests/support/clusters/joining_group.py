"""A cluster to which a test adds a group."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from engine.config import ClusterConfig
from engine.process.process import ProcessLifetime
from engine.service.node import serve_node
from engine.service.replica_identity import ReplicaIdentity
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from tests.support.clusters.running_cluster import Running
from tests.support.clusters.running_node import WAIT_S_MAX


@asynccontextmanager
async def joining(config: ClusterConfig) -> AsyncIterator[None]:
    """Run the second group, which starts taking over its slots, until the block exits."""
    lifetime = ProcessLifetime()
    serving = asyncio.create_task(serve_node(ReplicaIdentity(config, 1, config.groups[1].replicas[0]), lifetime))
    try:
        yield
    finally:
        lifetime.end()
        await serving


async def has_joined(cluster: Running) -> bool:
    request = DescribeClusterRequest(
        return_partial_success=True
    )  # On a busy machine, replicas may be briefly unresponsive.
    answer = await cluster.node.admin.DescribeCluster(request, timeout=WAIT_S_MAX)
    return any(one.group == 1 and one.slots for one in answer.groups)
