"""Runs the HTTP gateway as one more process of a test's cluster."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import httpx

from tests.support.ports import free_address
from tests.support.processes.cluster import START_S_MAX, Cluster


@contextmanager
def gateway(cluster: Cluster) -> Iterator[httpx.Client]:
    """Yield a client for a new gateway, and kill that gateway after the block."""
    address, deadline_s = free_address(), time.monotonic() + START_S_MAX
    arguments = ["gateway", "--server", cluster.router, "--listen", address]
    cluster.running["gateway"] = cluster.start_process("gateway", arguments, {})
    with httpx.Client(base_url=f"http://{address}", timeout=START_S_MAX, trust_env=False) as http:
        while True:
            try:
                http.get("/v1/ledgers")
                break
            except httpx.ConnectError:
                assert time.monotonic() < deadline_s, cluster.outputs()
                time.sleep(0.05)
        yield http
    cluster.kill("gateway")
