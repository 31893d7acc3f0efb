"""Reads the Prometheus metrics of a running process."""

import asyncio

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from engine.config import ClusterConfig

Figures = dict[tuple[str, ...], float]
"""By name and label values."""


def with_metrics(config: ClusterConfig, address: str | int) -> ClusterConfig:
    (group,) = config.groups
    (replica,) = group.replicas
    replica = msgspec.structs.replace(replica, metrics=address)
    return msgspec.structs.replace(config, groups=(msgspec.structs.replace(group, replicas=(replica,)),))


async def fetch(address: str, request: bytes = b"GET /metrics HTTP/1.1\r\n\r\n") -> tuple[str, str]:
    """The status line and the body."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(request)
    try:
        answer = (await asyncio.wait_for(reader.read(), 30)).decode()
    except ConnectionResetError:  # closed before all of the request was read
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
