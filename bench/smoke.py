"""`make bench-smoke`: measures throughput and latency on this machine, and prints one JSON line.

Three workloads go through the router of a fresh cluster, with every acknowledged write synced:
1. Packed batches of 8190 transfers between 10,000 accounts.
2. Single posts, 256 in flight from one asyncio client.
3. Posts one at a time, after the replicas are idle.

Every balance is then compared with the sum of the batches, and any difference invalidates the run. Finally, a second
cluster of two groups compares cross-group transfers with local ones (see `bench.cross`).

The options and the keys of the JSON line are released, so they must not change.
"""

import argparse
import asyncio
import json
import sys
from typing import Final

from bench.accounts import count_wrong_balances
from bench.cluster import print_progress, run_benchmark, temporary_cluster
from bench.cross import measure_cross_group
from bench.harness.local_cluster import BenchCluster, wait_until_idle
from bench.harness.machine import MachineConditions, read_cpu_ticks
from bench.harness.sending import compute_latency_ms
from bench.options import at_least, create_parser
from bench.uniform_load import ACCOUNTS, BATCH_TRANSFERS, UniformLoad, round_robin_pairs
from engine.config import REPLICAS_MAX
from postingengine import Limits

WARM_UP_BATCHES: Final = 12
SINGLES_IN_FLIGHT: Final = 256
GENEROUS_LIMITS: Final = Limits(payment_max=10**6, day_max=10**12, month_max=10**13)
"""Velocity limits so high that every payment is checked and counted but none is refused."""


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
    with temporary_cluster(replicas=options.replicas, secure=options.secure) as cluster:
        report = asyncio.run(_run(cluster, options))
    if options.cross_batches:
        with temporary_cluster(replicas=options.replicas, groups=2, secure=options.secure) as cluster:
            report |= asyncio.run(measure_cross_group(cluster, options))
    report = machine.figures() | report
    print(json.dumps(report))
    if report["differences"] or report.get("cross_group_differences"):
        sys.exit("the balances do not match the posted batches, so the results above are invalid")


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.smoke", __doc__)
    parser.add_argument("--replicas", type=at_least(1, REPLICAS_MAX), default=3, help="replicas per group")
    parser.add_argument("--batches", type=at_least(1), default=240, help="bulk batches of 8190 transfers")
    parser.add_argument("--singles", type=at_least(1), default=150_000, help="single posts, 256 in flight")
    parser.add_argument("--idle-posts", type=at_least(1), default=1000, help="sequential posts on the idle cluster")
    parser.add_argument(
        "--cross-batches", type=at_least(0), default=60, help="bulk batches across two groups; 0 skips them"
    )
    parser.add_argument("--limits", action="store_true", help="give every payer in the one-group run velocity limits")
    parser.add_argument("--secure", action="store_true", help="use TLS on every port")
    parser.add_argument("--seed", type=at_least(0), default=1, help="random seed for accounts and amounts")
    return parser.parse_args()


async def _run(cluster: BenchCluster, options: argparse.Namespace) -> dict[str, object]:
    load, count = UniformLoad(cluster, options.seed), WARM_UP_BATCHES + options.batches
    await load.create_accounts(GENEROUS_LIMITS if options.limits else None)
    await load.post(WARM_UP_BATCHES)
    nodes_before, disk_before = cluster.node_usage(), cluster.data_bytes()
    router_before = cluster.router_usage()
    print_progress(f"bulk: {options.batches} batches of {BATCH_TRANSFERS} transfers")
    bulk = await load.post(options.batches)
    nodes_after = cluster.node_usage()
    router_after = cluster.router_usage()
    disk = cluster.data_bytes()
    pairs = round_robin_pairs(ACCOUNTS, options.singles)
    print_progress(f"{options.singles} single posts, {SINGLES_IN_FLIGHT} in flight")
    cpu_before_singles_s = cluster.read_cpu_s_by_role()
    singles = await load.post_singles(pairs, SINGLES_IN_FLIGHT)
    singles_cpu_us = _cpu_us_per_post(cpu_before_singles_s, cluster.read_cpu_s_by_role(), singles.calls / 1e6)
    print_progress("waiting until the replicas are idle")
    idle_after_s = await wait_until_idle(cluster)
    print_progress(f"{options.idle_posts} posts, one at a time")
    cpu_before_idle_s, processors_before = cluster.read_cpu_s_by_role(), read_cpu_ticks()
    idle_pairs = round_robin_pairs(ACCOUNTS, options.idle_posts)
    idle = await load.post_singles(idle_pairs)
    idle_cpu_us = _cpu_us_per_post(cpu_before_idle_s, cluster.read_cpu_s_by_role(), idle.calls / 1e6)
    idle_stolen_share = read_cpu_ticks().stolen_share_since(processors_before)
    cpu = [(b.cpu_s - a.cpu_s) / bulk.posted * 1e6 for a, b in zip(nodes_before, nodes_after, strict=True)]
    router_cpu = sum(b.cpu_s - a.cpu_s for a, b in zip(router_before, router_after, strict=True))
    return {
        "replicas": options.replicas,
        "bulk_transfers_per_s": round(bulk.per_s),
        "bulk_call_ms_p50": round(bulk.call_ms_p50, 1),
        "bulk_call_ms_p99": round(bulk.call_ms_p99, 1),
        "replica_cpu_us_per_transfer": round(max(cpu), 3),
        "replica_cpu_us_per_transfer_each": [round(replica_us, 3) for replica_us in cpu],
        "router_cpu_us_per_transfer": round(router_cpu / bulk.posted * 1e6, 3),
        "client_cpu_us_per_transfer": round(bulk.cpu_s / bulk.posted * 1e6, 3),
        f"in_flight_{SINGLES_IN_FLIGHT}_transfers_per_s": round(singles.calls / singles.seconds),
        **{f"idle_post_ms_p{percent}": round(compute_latency_ms(idle.timings, percent), 2) for percent in (50, 99)},
        f"in_flight_{SINGLES_IN_FLIGHT}_cpu_us": singles_cpu_us,
        "idle_post_cpu_us": idle_cpu_us,
        "idle_post_stolen_share": idle_stolen_share,
        "idle_after_s": round(idle_after_s, 1),
        "rss_mb_per_replica": round(max(usage.rss_mb for usage in nodes_after)),
        "bytes_on_disk_per_transfer": round(disk / len(cluster.node_pids) / (count * BATCH_TRANSFERS)),
        "bytes_on_disk_growth_per_transfer": round((disk - disk_before) / len(cluster.node_pids) / bulk.posted),
        "transfers": count * BATCH_TRANSFERS + singles.calls + idle.calls,
        "differences": await count_wrong_balances(cluster, load.expected),
    }


def _cpu_us_per_post(before: dict[str, float], after: dict[str, float], million_posts: float) -> dict[str, float]:
    """Return the CPU microseconds per post for the client, the routers and the replicas."""
    return {side: round((after[side] - before[side]) / million_posts, 1) for side in before}


if __name__ == "__main__":
    run_benchmark(main)
