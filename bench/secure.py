"""`make bench-secure`: measures the cost of TLS on every port, and prints one JSON line.

Two fresh clusters, one with TLS, receive the same load in alternating rounds of about a second, so that other load on
the machine affects both equally. At the end, the balances of both are compared with the sum of the batches.
"""

import argparse
import asyncio
import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

from bench.accounts import count_wrong_balances
from bench.cluster import print_progress, run_benchmark, temporary_cluster
from bench.harness.local_cluster import BenchCluster, wait_until_idle
from bench.harness.machine import MachineConditions
from bench.harness.sending import LoadResult, compute_latency_ms
from bench.options import at_least, create_parser
from bench.uniform_load import UniformLoad, round_robin_pairs
from engine.config import REPLICAS_MAX
from operations.common.credentials import select_credentials

ACCOUNTS: Final = 1000
SINGLES_IN_FLIGHT: Final = 256
PLAIN, SECURE = "plain", "secure"


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
    with (
        temporary_cluster(replicas=options.replicas) as plain,
        temporary_cluster(replicas=options.replicas, secure=True) as secure,
    ):
        report = machine.figures() | asyncio.run(_run({PLAIN: plain, SECURE: secure}, options))
    print(json.dumps(report))
    if report["differences"]:
        sys.exit("the balances do not match the posted batches, so the results above are invalid")


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.secure", __doc__)
    parser.add_argument("--replicas", type=at_least(1, REPLICAS_MAX), default=3, help="replicas per cluster")
    parser.add_argument(
        "--turns", type=at_least(1), default=7, help="rounds per cluster for each of the three workloads"
    )
    parser.add_argument("--batches", type=at_least(1), default=24, help="batches of 8190 transfers per round")
    parser.add_argument("--singles", type=at_least(1), default=40_000, help="single posts per round, 256 in flight")
    parser.add_argument("--idle-posts", type=at_least(1), default=100, help="sequential posts per round, when idle")
    parser.add_argument("--seed", type=at_least(0), default=1, help="random seed for accounts and amounts")
    return parser.parse_args()


async def _run(clusters: dict[str, BenchCluster], options: argparse.Namespace) -> dict[str, object]:
    # The client needs the certificates' paths to use the binary transport.
    identities = {PLAIN: None, SECURE: select_credentials(None, clusters[SECURE].folder, None, None, None)}
    loads = {name: UniformLoad(cluster, options.seed, ACCOUNTS) for name, cluster in clusters.items()}
    for load in loads.values():
        await load.create_accounts()
    cpu_us: dict[str, list[float]] = defaultdict(list)

    async def bulk(name: str) -> float:
        cluster = clusters[name]
        before_s = cluster.read_server_cpu_s()
        run = await loads[name].post(options.batches)
        cpu_s = cluster.read_server_cpu_s() - before_s + run.cpu_s
        cpu_us[f"bulk_cpu_us_{name}"].append(cpu_s / run.posted * 1e6)
        return run.per_s

    async def singles(name: str, count: int, in_flight: int) -> LoadResult:
        return await loads[name].post_singles(round_robin_pairs(ACCOUNTS, count), in_flight, identities[name])

    async def in_flight(name: str) -> float:
        before_s = sum(clusters[name].read_cpu_s_by_role().values())
        run = await singles(name, options.singles, SINGLES_IN_FLIGHT)
        cpu_s = sum(clusters[name].read_cpu_s_by_role().values()) - before_s
        cpu_us[f"in_flight_{SINGLES_IN_FLIGHT}_cpu_us_{name}"].append(cpu_s / run.calls * 1e6)
        return run.calls / run.seconds

    async def alone(name: str) -> float:
        return compute_latency_ms((await singles(name, options.idle_posts, 1)).timings, 50)

    print_progress(f"bulk, in {options.turns + 1} rounds")
    bulk_rates = await _measure_alternately(bulk, options.turns)
    print_progress("single posts")
    rates = await _measure_alternately(in_flight, options.turns)
    print_progress("sequential posts, after the replicas are idle")
    for cluster in clusters.values():
        await wait_until_idle(cluster)
    latencies = await _measure_alternately(alone, options.turns)
    return {
        "replicas": options.replicas,
        **_median_metrics("bulk_transfers_per_s", bulk_rates),
        "bulk_ratio": _ratio(bulk_rates),
        **_median_metrics(f"in_flight_{SINGLES_IN_FLIGHT}_transfers_per_s", rates),
        f"in_flight_{SINGLES_IN_FLIGHT}_ratio": _ratio(rates),
        **{f"idle_post_ms_p50_{name}": round(statistics.median(values), 2) for name, values in latencies.items()},
        "idle_post_ms_more": round(
            statistics.median(map(float.__sub__, latencies[SECURE], latencies[PLAIN], strict=True)), 2
        ),
        **{metric: round(statistics.median(values), 2) for metric, values in cpu_us.items()},
        "differences": sum([await count_wrong_balances(clusters[name], loads[name].expected) for name in clusters]),
    }


async def _measure_alternately(measure: Callable[[str], Awaitable[float]], turns: int) -> dict[str, list[float]]:
    """Measure the plaintext and TLS clusters in alternating order, and return their results without the warm-up
    round.
    """
    results: dict[str, list[float]] = {PLAIN: [], SECURE: []}
    for turn in range(turns + 1):
        for name in (PLAIN, SECURE) if turn % 2 else (SECURE, PLAIN):
            results[name].append(await measure(name))
    return {name: values[1:] for name, values in results.items()}


def _median_metrics(metric: str, rates_by_cluster: dict[str, list[float]]) -> dict[str, int]:
    return {f"{metric}_{name}": round(statistics.median(rates)) for name, rates in rates_by_cluster.items()}


def _ratio(rates: dict[str, list[float]]) -> float:
    """Return the median over all rounds of the TLS rate divided by the plaintext rate."""
    return round(statistics.median(map(float.__truediv__, rates[SECURE], rates[PLAIN], strict=True)), 2)


if __name__ == "__main__":
    run_benchmark(main)
