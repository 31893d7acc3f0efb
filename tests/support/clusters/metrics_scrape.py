"""Reads the Prometheus metrics of a running process."""

import asyncio

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from engine.config import ClusterConfig

Figures = dict[tuple[str, ...], float]
"""Metric values, keyed by metric name and label values."""


def with_metrics(config: ClusterConfig, address: str | int) -> ClusterConfig:
    (group,) = config.groups
    (replica,) = group.replicas
    replica = msgspec.structs.replace(replica, metrics=address)
    return msgspec.structs.replace(config, groups=(msgspec.structs.replace(group, replicas=(replica,)),))


async def fetch(address: str, request: bytes = b"GET /metrics HTTP/1.1\r\n\r\n") -> tuple[str, str]:
    """Send a raw HTTP request, and return the status line and the body of the response."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(request)
    try:
        answer = (await asyncio.wait_for(reader.read(), 30)).decode()
    except ConnectionResetError:  # The server closed the connection before reading the whole request.
        answer = ""
    writer.close()
    head, _, body = answer.partition("\r\n\r\n")
    return head.splitlines()[0] if head else "", body


async def figures(address: str) -> Figures:
    _, body = await fetch(address)
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(body)
        for sample in family.samples
    }
