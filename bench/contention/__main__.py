"""`make bench-contention`: measures the cost of contention, and writes a JSON line and a page of plots.

The traffic mixes take turns on one cluster and are reported as ratios to the uniform mix. A payroll runs during
open-loop live payments. In the drain workload, many callers spend one funded account down to zero. After each workload,
every balance is compared with the sum of the posted transfers, and any difference invalidates the run.

Metrics taken before accounts are split have the suffix `_without_buckets`. The fee account and the payer account are
then split, and the hot mixes run again. The drain of a split account runs on a separate cluster with many groups.
"""

import argparse
import asyncio
import gc
import json
import sys
from typing import Final

import numpy as np

from bench.accounts import connect
from bench.cluster import print_progress, run_benchmark, temporary_cluster
from bench.contention.accounts import (
    DRAINED_ACCOUNT,
    FEES,
    PAYER,
    create_workload_accounts,
    generate_accounts,
    split_accounts,
)
from bench.contention.checks import ClusterAuditor, ConservationResult, check_conservation
from bench.contention.drain import drain
from bench.contention.figures import HOT_MIXES, drain_metrics, payroll_metrics, ratio_metrics
from bench.contention.journals import JournalRowCounter
from bench.contention.mixes import MixGenerator, MixShares
from bench.contention.page import render_page
from bench.contention.payroll import run_payroll
from bench.contention.ratios import UNIFORM, MixRates, RatioBenchmark, RatioOptions
from bench.harness.balances import ExpectedBalances
from bench.harness.local_cluster import BenchCluster
from bench.harness.machine import MachineConditions
from bench.options import (
    at_least,
    create_parser,
    create_report_folder,
    parse_fraction,
    parse_non_negative,
    parse_positive,
    parse_positive_seconds,
    parse_signed_fraction,
    subset_type,
)
from engine.config import REPLICAS_MAX
from operations.options.common import GROUPS_MAX

MIXES: Final = (UNIFORM, "zipf", "hot-credit", "hot-debit-limited")
WORKLOADS: Final = (*MIXES, "payroll", "drain")
DRAIN_ACCOUNTS: Final = 200
LIVE_SAMPLES_MIN: Final = 10_000
_workloads = subset_type("workload", WORKLOADS)


def main() -> None:
    """Run the workloads, write the report, and print the JSON line."""
    options, machine = _parse_options(), MachineConditions()
    folder = create_report_folder(options.report)
    with temporary_cluster(replicas=options.replicas, groups=options.groups) as cluster:
        figures, ratios = asyncio.run(_run(cluster, options))
    if "payroll" in options.workloads:
        if options.phase_s < (needed_s := LIVE_SAMPLES_MIN / options.live_rate):
            print_progress(f"below {needed_s:.0f} s, a phase has fewer than {LIVE_SAMPLES_MIN} live samples")
        figures |= payroll_metrics(run_payroll(options, folder))
    if "drain" in options.workloads and options.buckets > 1:
        with temporary_cluster(replicas=1, groups=options.buckets) as cluster:
            figures |= asyncio.run(_drain_split(cluster, options))
    figures = machine.figures() | figures
    (folder / "contention.json").write_text(json.dumps(figures) + "\n")
    (folder / "contention.html").write_text(render_page(figures, vars(options), ratios))
    print(f"the plots are in {folder / 'contention.html'}", file=sys.stderr)
    print(json.dumps(figures))
    if figures["differences"] or not figures["books_balanced"]:
        sys.exit("the balances do not match the posted transfers, so the results above are invalid")


async def _drain_split(cluster: BenchCluster, options: argparse.Namespace) -> dict[str, object]:
    """Drain a split account on a cluster with one group per bucket, and return the metrics."""
    accounts = generate_accounts(cluster, ordinary=DRAIN_ACCOUNTS, employees=0, seed=options.seed)
    client = connect(cluster)
    await create_workload_accounts(client, accounts)
    await split_accounts(cluster.router, [accounts.ids[DRAINED_ACCOUNT].tobytes()], options.buckets)
    rng, expected_balances = np.random.default_rng(options.seed), ExpectedBalances(accounts.ids)
    auditor = ClusterAuditor(cluster.router, options.buckets)
    mix = MixGenerator(accounts, MixShares(0.0, -1.0, 0.0, options.zipf_exponent), rng)
    drain_result = await drain(client, accounts, mix, expected_balances, money=options.drain_money)
    check_result = await check_conservation(cluster, auditor, expected_balances)
    await client.close()
    await auditor.close()
    if check_result.differences or not check_result.balanced:
        sys.exit("the balances after the drain do not match the posted transfers, so its results are invalid")
    return {"drain_buckets": options.buckets, **drain_metrics(drain_result, without=False)}


async def _run(cluster: BenchCluster, options: argparse.Namespace) -> tuple[dict[str, object], MixRates | None]:
    accounts = generate_accounts(cluster, ordinary=options.accounts, employees=0, seed=options.seed)
    client = connect(cluster)
    await create_workload_accounts(client, accounts)
    shares = MixShares(options.cross_share, options.hot_cross_share, options.holds_share, options.zipf_exponent)
    mix = MixGenerator(accounts, shares, np.random.default_rng(options.seed))
    expected_balances = ExpectedBalances(accounts.ids)
    gc.freeze()
    auditor, journals = ClusterAuditor(cluster.router, options.groups), JournalRowCounter(cluster.metrics)
    workloads, ratios, check_results = options.workloads, None, list[ConservationResult]()
    figures: dict[str, object] = {name: getattr(options, name) for name in ("groups", "replicas", "seed")}
    if set(workloads) & set(MIXES):
        ratios = await RatioBenchmark(client, auditor, journals, mix, expected_balances, _ratio_options(options)).run()
        figures |= ratio_metrics(ratios)
        check_results.append(await check_conservation(cluster, auditor, expected_balances))
    hot_mixes = tuple(name for name in HOT_MIXES if name in workloads)
    if hot_mixes and options.groups > 1:
        await split_accounts(
            cluster.router, [accounts.ids[account_index].tobytes() for account_index in (FEES, PAYER)], options.groups
        )
        hot_options = _ratio_options(options)._replace(mixes=hot_mixes)
        split_ratios = await RatioBenchmark(client, auditor, journals, mix, expected_balances, hot_options).run()
        figures |= ratio_metrics(split_ratios, without=False)
        check_results.append(await check_conservation(cluster, auditor, expected_balances))
    if "drain" in workloads:
        print_progress("the drain")
        figures |= drain_metrics(await drain(client, accounts, mix, expected_balances, money=options.drain_money))
        check_results.append(await check_conservation(cluster, auditor, expected_balances))
    await client.close()
    await auditor.close()
    figures["differences"] = sum(result.differences for result in check_results)
    figures["books_balanced"] = all(result.balanced for result in check_results)
    return figures, ratios


def _ratio_options(options: argparse.Namespace) -> RatioOptions:
    mixes = tuple(name for name in MIXES if name in options.workloads and name != UNIFORM)
    return RatioOptions(mixes, options.rounds, options.slice_s, options.batch, options.in_flight, options.rate)


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.contention", __doc__)
    parser.add_argument(
        "--workloads", type=_workloads, default=",".join(WORKLOADS), help="comma-separated workloads to run"
    )
    parser.add_argument(
        "--seed", type=at_least(0), default=1, help="random seed; the same seed posts the same transfers"
    )
    parser.add_argument("--groups", type=at_least(1, GROUPS_MAX), default=2, help="shard groups")
    parser.add_argument("--replicas", type=at_least(1, REPLICAS_MAX), default=1, help="replicas per group")
    parser.add_argument("--accounts", type=at_least(2), default=10_000, help="ordinary accounts of the mixes")
    parser.add_argument("--report", default=".build/bench", help="folder for the JSON line and the page")
    mixes = parser.add_argument_group("mixes")
    mixes.add_argument("--rounds", type=at_least(1), default=6, help="rounds; each mix runs once per round")
    mixes.add_argument(
        "--slice-s", type=parse_positive_seconds, default=1.2, help="approximate seconds per mix and round"
    )
    mixes.add_argument("--batch", type=at_least(1), default=8190, help="transfers per call")
    mixes.add_argument("--in-flight", type=at_least(1), default=4, help="concurrent calls")
    mixes.add_argument("--rate", type=parse_non_negative, default=0.0, help="transfers per second; 0 means full speed")
    mixes.add_argument(
        "--cross-share",
        type=parse_signed_fraction,
        default=0.0,
        help="share of ordinary transfers and live payments that cross groups",
    )
    mixes.add_argument(
        "--hot-cross-share",
        type=parse_signed_fraction,
        default=-1.0,
        help="share of hot-account transfers that cross groups; negative: random",
    )
    mixes.add_argument(
        "--holds-share",
        type=parse_fraction,
        default=0.0,
        help="share of local transfers that are reserved, then committed",
    )
    mixes.add_argument(
        "--zipf-exponent", type=parse_non_negative, default=1.1, help="Zipf exponent; larger values are more skewed"
    )
    payroll = parser.add_argument_group("payroll")
    payroll.add_argument("--employees", type=at_least(1), default=60_000, help="employees per payroll")
    payroll.add_argument("--live-rate", type=parse_positive, default=450.0, help="live payments per second")
    payroll.add_argument("--payroll-rate", type=parse_positive, default=20_000.0, help="wage payments per second")
    payroll.add_argument(
        "--phase-s", type=parse_positive_seconds, default=24.0, help="seconds before, during and after the payroll"
    )
    parser.add_argument(
        "--buckets",
        type=at_least(1, GROUPS_MAX),
        default=16,
        help="buckets of the drained split account; 1 skips that run",
    )
    parser.add_argument("--drain-money", type=at_least(1), default=2000, help="minor units that 64 callers spend")
    return parser.parse_args()


if __name__ == "__main__":
    run_benchmark(main)
