"""`make bench-sizes`: checks that the cost of every kind of request grows in proportion to its size.

It prints a table to standard error and one line of JSON to standard output. It fails if a request ten times as large
costs more than twelve times the CPU time or memory, or if a request gets no valid response.
"""

import argparse
import fnmatch
import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from bench.cluster import print_progress, run_benchmark
from bench.commands.clusters import run_temporary_cluster
from bench.commands.options import LEDGER_DEFAULT
from bench.harness.machine import MachineConditions
from bench.options import at_least, create_parser, parse_positive_seconds, subset_type
from bench.sizes.growth import FACTOR, RATIO_MAX, Growth, measure_growth
from bench.sizes.kinds import KINDS, Fixture
from bench.sizes.meter import ALLOCATOR_ENVIRONMENT, Cost, Meter
from bench.tables import format_markdown_table
from engine.config import REPLICAS_MAX
from operations.common.cluster_file import ClusterShape
from postingengine import Client, Fault
from postingengine.common.rows import BATCH_TRANSFERS_MAX
from postingengine.v1.admin_service_pb2 import SplitAccountRequest

SPLIT: Final = "split"
GROUPS_BY_LAYOUT: Final = {"one-group": 1, "two-groups": 2, SPLIT: 2}
COLUMNS: Final = ("layout", "kind", "items", "tenth ms", "full ms", "CPU ratio", "tenth MB", "full MB", "memory ratio")


class Row(NamedTuple):
    """The result of one kind on one layout. `growth` is None if a request failed."""

    layout: str
    kind: str
    growth: Growth | None
    problem: str

    def format_cells(self) -> list[str]:
        """Return the cells for `COLUMNS`."""
        if (growth := self.growth) is None:
            return [self.layout, self.kind, *("-" for _ in COLUMNS[2:])]
        cpu = (growth.small.cpu_ms, growth.large.cpu_ms, growth.cpu_ratio)
        memory = (growth.small.memory_mb, growth.large.memory_mb, growth.memory_ratio)
        return [self.layout, self.kind, f"{growth.size:,}", *(f"{value:,.1f}" for value in cpu + memory)]

    def to_json(self) -> dict[str, Any]:
        """Return the row as a JSON object."""
        fields: dict[str, Any] = {"layout": self.layout, "kind": self.kind, "problem": self.problem or None}
        if (growth := self.growth) is not None:
            fields |= {"items": growth.size, "tenth": growth.small._asdict(), "full": growth.large._asdict()}
            fields |= {"cpu_ratio": round(growth.cpu_ratio, 1), "memory_ratio": round(growth.memory_ratio, 1)}
        return fields


def main() -> None:
    """Measure the selected kinds on the selected layouts."""
    options, machine, rows = _parse_options(), MachineConditions(), []
    os.environ.update(ALLOCATOR_ENVIRONMENT)
    for layout in options.layouts:
        for row in _measure_layout(layout, options):
            print_progress(" ".join([*row.format_cells(), row.problem]))
            rows.append(row)
    print(format_markdown_table(COLUMNS, [row.format_cells() for row in rows], 2), file=sys.stderr)
    print(json.dumps({**machine.figures(), "sizes": [row.to_json() for row in rows]}))
    if problems := [f"{row.kind} on {row.layout}: {row.problem}" for row in rows if row.problem]:
        sys.exit("\n".join(problems))


def _measure_layout(layout: str, options: argparse.Namespace) -> Iterator[Row]:
    """Yield one row per kind. The cluster is replaced after a failure, because it may still work on that request."""
    kinds = list(options.kinds)
    while kinds:
        with _run_cluster(layout, options) as measure:
            while kinds:
                kind = kinds.pop(0)
                try:
                    growth = measure_growth(
                        partial(measure, kind), min(options.size, KINDS[kind].size_max), options.runs
                    )
                except (Fault, RuntimeError, OSError) as error:
                    yield Row(layout, kind, None, str(error))
                    break
                yield Row(layout, kind, growth, f"a ratio exceeds {RATIO_MAX:g}" if growth.is_superlinear else "")


@contextmanager
def _run_cluster(layout: str, options: argparse.Namespace) -> Iterator[Callable[[str, int], Cost]]:
    """Start a cluster, and yield a function that measures one request of a given kind and size."""
    shape = ClusterShape(GROUPS_BY_LAYOUT[layout], options.replicas)
    with (
        run_temporary_cluster(shape, LEDGER_DEFAULT, None, options.timeout_s) as (cluster, processes),
        cluster.target.connect() as server,
        Client(cluster.addresses, timeout_s=options.timeout_s) as client,
    ):

        def split(account: UUID) -> None:
            if layout == SPLIT:
                server.call(server.admin.SplitAccount, SplitAccountRequest(account=account.bytes, buckets=shape.groups))

        meter = Meter(processes.node_pids + processes.router_pids)
        fixture = Fixture(client, options.size, options.timeout_s, split)
        yield lambda kind, size: meter.measure(KINDS[kind].prepare(fixture, size))


def _parse_kinds(text: str) -> list[str]:
    kinds = []
    for pattern in text.split(","):
        if not (matches := fnmatch.filter(KINDS, pattern)):
            raise argparse.ArgumentTypeError(f"no kind matches {pattern!r}; choose from {', '.join(KINDS)}")
        kinds += matches
    return list(dict.fromkeys(kinds))


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.sizes", __doc__)
    add, layouts = parser.add_argument, ",".join(GROUPS_BY_LAYOUT)
    add("--kinds", type=_parse_kinds, default="*", help=f"names or patterns such as chain-*, from: {', '.join(KINDS)}")
    add("--layouts", type=subset_type("layout", GROUPS_BY_LAYOUT), default=layouts, help="clusters to measure")
    add(
        "--size", type=at_least(FACTOR, BATCH_TRANSFERS_MAX), default=BATCH_TRANSFERS_MAX, help="most items per request"
    )
    add("--runs", type=at_least(1), default=1, help="measurements per kind and size, of which the median counts")
    add("--replicas", type=at_least(1, REPLICAS_MAX), default=1, help="replicas per group")
    add("--timeout-s", type=parse_positive_seconds, default=60.0, help="timeout of one request")
    return parser.parse_args()


if __name__ == "__main__":
    run_benchmark(main)
