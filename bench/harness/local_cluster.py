"""Observes the processes of a benchmark cluster on this machine."""

import asyncio
import ssl
import time
from pathlib import Path
from typing import Final, NamedTuple

import grpc

from bench.harness.usage import ProcessUsage, bytes_on_disk, read_trees_cpu_s, read_usage, read_written_bytes
from operations.cluster_watch.watch import scrape
from operations.common.credentials import select_credentials

_WORK_METRICS: Final = ("requests_total", "commit_index")


class LeaderWork(NamedTuple):
    """The requests that all leaders have served, and the log records that they have committed."""

    requests: float
    records: float

    def subtract(self, earlier: LeaderWork) -> LeaderWork:
        """Return the work since an earlier reading."""
        return LeaderWork(self.requests - earlier.requests, self.records - earlier.records)


class BenchCluster(NamedTuple):
    """Addresses and process ids of a running benchmark cluster."""

    folder: Path
    router: str
    """host:port of the router."""
    node_pids: tuple[int, ...]
    router_pids: tuple[int, ...]
    metrics: tuple[str, ...] = ()
    """Metrics address of each replica."""
    credentials: grpc.ChannelCredentials | None = None
    """Client credentials, if the cluster uses TLS."""
    gateway_url: str | None = None
    gateway_pids: tuple[int, ...] = ()
    router_metrics: tuple[str, ...] = ()
    """Metrics address of each router."""
    tls: ssl.SSLContext | None = None
    """The same credentials for the metrics."""

    def read_server_cpu_s(self) -> float:
        """Return the CPU seconds that the replicas, the routers and the gateway have used so far."""
        return read_trees_cpu_s(self.node_pids + self.router_pids + self.gateway_pids)

    def read_leader_work(self) -> LeaderWork | None:
        """Return the leaders' work so far, or None if some replica does not report its metrics."""
        replicas = scrape(self.metrics, self.tls).values()
        if len(replicas) < len(self.metrics):
            return None
        leaders = [metrics for metrics in replicas if metrics.total("is_leader")]
        return LeaderWork(*(sum(leader.total(name) or 0 for leader in leaders) for name in _WORK_METRICS))

    def node_usage(self) -> list[ProcessUsage]:
        """Return the CPU and memory usage of each replica process."""
        return [read_usage(pid) for pid in self.node_pids]

    def node_cpu_s(self) -> float:
        """Return the CPU time that all replicas have used so far, seconds."""
        return sum(usage.cpu_s for usage in self.node_usage())

    def node_written_bytes(self) -> int:
        """Return the total bytes that the replicas have written to disk so far."""
        return sum(map(read_written_bytes, self.node_pids))

    def router_usage(self) -> list[ProcessUsage]:
        """Return the CPU and memory usage of each router process."""
        return [read_usage(pid) for pid in self.router_pids]

    def read_cpu_s_by_role(self) -> dict[str, float]:
        """Return the CPU seconds used so far by this process, the routers and the replicas."""
        routers_s = sum(usage.cpu_s for usage in self.router_usage())
        return {"client": time.process_time(), "router": routers_s, "replicas": self.node_cpu_s()}

    def data_bytes(self) -> int:
        """Return the bytes that all replicas' data folders occupy."""
        return bytes_on_disk(self.folder)


def parse_ready_file(state: dict[str, object], folder: Path) -> BenchCluster:
    """Describe the cluster in `folder` from the contents of its `up --ready-file`."""
    nodes, routers = state["nodes"], state["routers"]
    if not isinstance(nodes, list) or not isinstance(routers, list):
        raise RuntimeError(
            "the benchmark's cluster reported no nodes or no routers after its start: report this as a bug"
        )
    identity = select_credentials(None, folder, None, None, None)
    cluster = BenchCluster(
        folder,
        str(state["router"]),
        tuple(node["pid"] for node in nodes),
        tuple(router["pid"] for router in routers),
        tuple(node["metrics"] for node in nodes if "metrics" in node),
        identity.channel if identity else None,
        tls=identity.tls if identity else None,
        router_metrics=tuple(router["metrics"] for router in routers if "metrics" in router),
    )
    if isinstance(gateway := state.get("gateway"), dict):
        return cluster._replace(gateway_url=gateway["url"], gateway_pids=(gateway["pid"],))
    return cluster


# Idle detection: a cluster is idle when it has no requests and has finished its background work.

WINDOW_S: Final = 1.0
IDLE_CPU_SHARE_MAX: Final = 0.08
"""Highest share of one CPU that an idle replica uses. Timers and heartbeats take about a third of this."""
IDLE_WRITTEN_BYTES_MAX: Final = 256 << 10
"""Most bytes that all replicas together may write during one sampling window (`WINDOW_S`) and still count as idle.

An idle replica writes only an occasional log marker. A replica that is still merging its index files after a bulk load
uses little CPU, but it writes megabytes and its syncs delay posts.
"""
REST_S_MAX: Final = 120.0


async def wait_until_idle(cluster: BenchCluster) -> float:
    """Wait until the replicas have finished their background index merges and checkpoints, and return the seconds
    waited.

    Raises RuntimeError if they are still busy after `REST_S_MAX`.
    """
    loop = asyncio.get_running_loop()
    began_s, cpu_s, written_bytes = loop.time(), cluster.node_cpu_s(), cluster.node_written_bytes()
    while loop.time() - began_s < REST_S_MAX:
        window_began_s = loop.time()
        await asyncio.sleep(WINDOW_S)
        cpu_s_before, cpu_s = cpu_s, cluster.node_cpu_s()
        written_bytes_before, written_bytes = written_bytes, cluster.node_written_bytes()
        cpu_share = (cpu_s - cpu_s_before) / (loop.time() - window_began_s) / len(cluster.node_pids)
        if cpu_share < IDLE_CPU_SHARE_MAX and written_bytes - written_bytes_before < IDLE_WRITTEN_BYTES_MAX:
            return loop.time() - began_s
    raise RuntimeError(
        f"the replicas are still busy after {REST_S_MAX:.0f} s, so an idle cluster cannot be measured: stop other "
        "work on this machine, and repeat the benchmark"
    )
