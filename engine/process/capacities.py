"""Reports how full the limited resources of a replica or router are, as metrics and for `describe`."""

import os
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from prometheus_client.metrics_core import GaugeMetricFamily, Metric

from engine.host.memory import PROCESS_FOLDER
from engine.process.metrics import PREFIX
from engine.process.process import connections_max
from postingengine.v1 import admin_service_pb2

PROPOSALS_RESOURCE: Final = "open_proposals"
"""The resource that a replica reports only while its group has proposals that routers must watch."""
OVERDUE_PLANS_RESOURCE: Final = "unfinished_payments"
"""The resource that a replica reports only while later requests of payments are planned but have no outcome in time."""
_DESCRIPTOR_FOLDER: Final = PROCESS_FOLDER / "fd"


class Capacity(NamedTuple):
    """The use of one limited resource. The name is a public label value."""

    resource: str
    used: int
    limit: int


def measure_connections() -> Capacity:
    """Return the open files of this process, which are nearly all connections, and the limit on its connections."""
    try:  # Linux 6.2 and later report the number as the folder's size, which saves the listing.
        count = _DESCRIPTOR_FOLDER.stat().st_size or len(os.listdir(_DESCRIPTOR_FOLDER))  # noqa: PTH208
    except OSError:
        count = 0
    return Capacity("connections", count, connections_max())


def build_capacity_metrics(capacities: Iterable[Capacity]) -> Iterator[Metric]:
    """Yield the two metrics, with one sample per resource."""
    used = GaugeMetricFamily(PREFIX + "capacity_used", "Amount in use of a limited resource.", labels=("resource",))
    limit = GaugeMetricFamily(PREFIX + "capacity_limit", "The limit of that resource.", labels=("resource",))
    for capacity in capacities:
        used.add_metric((capacity.resource,), capacity.used)
        limit.add_metric((capacity.resource,), capacity.limit)
    yield from (used, limit)


def build_capacity_messages(capacities: Iterable[Capacity]) -> list[admin_service_pb2.Capacity]:
    """Convert capacities for a `DescribeClusterResponse`."""
    return [admin_service_pb2.Capacity(**capacity._asdict()) for capacity in capacities]
