"""The uniform, hot-account and payroll workloads of `posting-engine bench`."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, get_args

import click
from msgspec.structs import replace

from bench.commands import options
from bench.commands.cluster_options import cluster_options, is_typed, uses_running_cluster, validate_cluster_options
from bench.commands.clusters import EXIT_SIGNALS, describe_permanent_changes, provide_cluster, require_matching_groups
from bench.commands.options import combine, option
from bench.commands.output import output_options
from bench.harness.generator import run_generator
from bench.harness.plan import (
    DURATION_S_MAX,
    Phase,
    Plan,
    Side,
    Stream,
    build_payroll_phases,
    build_single_phase,
)
from bench.harness.report import build_load_report
from bench.harness.results import RunResult
from bench.harness.summary import summarize
from engine.exit_codes import EngineStopped
from operations.common.signals import interrupt_on_signals
from operations.common.target import ClusterTarget
from operations.options.common import GROUPS_MAX, TIME
from postingengine.common.rows import BATCH_TRANSFERS_MAX
from postingengine.v1.admin_service_pb2 import SplitAccountRequest

FULL_SPEED_CONCURRENCY: Final = 8
FIXED_RATE_CONCURRENCY: Final = 256


@dataclass(frozen=True)
class LoadOptions(options.RunOptions):
    """The values of the options that `load_options` adds."""

    batch: int | None
    cross_share: float | None
    accounts: int
    opening_balance: int
    generator: tuple[int, int]
    start_at: int | None

    def build_stream(self, name: str, hot_share: float = 0.0, hot_side: Side = "credit") -> Stream:
        """Return a stream that runs from the start of the warm-up to the end."""
        batch, concurrency = (1, FIXED_RATE_CONCURRENCY) if self.rate else (BATCH_TRANSFERS_MAX, FULL_SPEED_CONCURRENCY)
        pace = (self.batch or batch, self.rate, self.concurrency or concurrency)
        return Stream(name, *pace, -self.warm_up_s, self.duration_s, hot_share, hot_side, self.cross_share)


def load_options(rate: float | None = None) -> options.Decorator:
    """Return the options of a workload. `rate` is the default of `--rate`."""
    full_speed = "" if rate else " Without it, the load runs at full speed."
    return combine(
        option(
            "--rate",
            type=options.RATE,
            default=rate,
            help=f"Transfers per second of all generators together. Latency counts from each due time.{full_speed}",
        ),
        option(
            "--batch",
            type=options.BATCH,
            help=f"Transfers per call. Defaults to 1 at a fixed rate, and to {BATCH_TRANSFERS_MAX} at full speed.",
        ),
        option(
            "--concurrency",
            type=click.IntRange(1, options.CONCURRENCY_MAX),
            help=f"Most calls in flight per load process. Defaults to {FIXED_RATE_CONCURRENCY} at a fixed rate, and to "
            f"{FULL_SPEED_CONCURRENCY} at full speed.",
        ),
        options.arrivals_option,
        options.timing_options(30.0, 3.0),
        options.cross_share_option,
        options.traffic_options,
        option(
            "--opening-balance",
            type=click.IntRange(1, options.OPENING_BALANCE_MAX),
            default=options.OPENING_BALANCE_DEFAULT,
            help="Each customer's funds in minor units. Transfers move 1 to 100, so a low value causes refusals.",
        ),
        output_options,
        cluster_options,
        option(
            "--generator",
            type=options.GENERATOR,
            default="1/1",
            help="Run part K of a load that N machines share. Needs --run, --start-at, and --output or --json.",
        ),
        option("--start-at", type=TIME, help="When the warm-up begins, such as 2026-01-31T12:00:00. UTC by default."),
    )


@click.command()
@load_options()
def uniform(**values: Any) -> None:
    """Post transfers between random accounts.

    Example: `posting-engine bench uniform --rate 1000 --report report.html`
    """
    load = LoadOptions(**values)
    _run_workload("uniform", load, (load.build_stream("transfers"),), build_single_phase(load.duration_s))


@click.command("hot-account")
@option(
    "--side",
    type=click.Choice(get_args(Side)),
    default="credit",
    help="Whether the hot account receives the money (credit) or pays it (debit).",
)
@option("--hot-share", type=options.SHARE, default=1.0, help="Share of the transfers that use the hot account.")
@option(
    "--buckets",
    type=click.IntRange(2, GROUPS_MAX),
    help="Split the hot account before the load. The value must equal the number of groups.",
)
@load_options()
def hot_account(side: Side, hot_share: float, buckets: int | None, **values: Any) -> None:
    """Post transfers that all use one account.

    The hot account stands for a fee account (--side credit) or a payout account (--side debit).

    Example: `posting-engine bench hot-account --groups 2 --side debit --buckets 2`
    """
    load = LoadOptions(**values)
    streams = (replace(load.build_stream("transfers", hot_share, side), is_hot_split=buckets is not None),)
    _run_workload("hot-account", load, streams, build_single_phase(load.duration_s), buckets)


@click.command()
@option("--payroll-rate", type=options.RATE, default=20_000.0, help="Wages per second of all generators together.")
@option("--payroll-batch", type=options.BATCH, default=2000, help="Wages per call.")
@load_options(rate=200.0)
def payroll(payroll_rate: float, payroll_batch: int, **values: Any) -> None:
    """Measure live payments while a payroll runs.

    Live payments between customers arrive at --rate. During the middle third of the run, one employer also pays wages
    in large batches. The report compares the latency before, during and after the payroll.

    Example: `posting-engine bench payroll --rate 500 --payroll-rate 50000`
    """
    load = LoadOptions(**values)
    phases = build_payroll_phases(load.duration_s)
    pace = (payroll_batch, payroll_rate, load.concurrency or FIXED_RATE_CONCURRENCY)
    wages = Stream("wages", *pace, phases[1].begin_s, phases[1].end_s, hot_share=1.0, hot_side="debit")
    _run_workload("payroll", load, (load.build_stream("live"), wages), phases)


def _run_workload(
    workload: str, load: LoadOptions, streams: tuple[Stream, ...], phases: tuple[Phase, ...], buckets: int | None = None
) -> None:
    generator, generators = load.generator
    plan = Plan(
        run=load.run or options.create_run_name(),
        workload=workload,
        ledger=load.ledger,
        accounts=load.accounts,
        opening_balance=load.opening_balance,
        seed=load.seed,
        warm_up_s=load.warm_up_s,
        duration_s=load.duration_s,
        arrivals=load.arrivals,
        streams=streams,
        phases=phases,
        generators=generators,
        start_at=None if load.start_at is None else load.start_at / 1e9,
    )
    validate_cluster_options(load.target)
    if not uses_running_cluster(load.target):
        require_matching_groups(plan, buckets, load.groups)
    _validate_plan(plan, load)

    def describe_changes(has_ledger: bool, groups: int) -> Iterator[str]:
        require_matching_groups(plan, buckets, groups)
        return describe_permanent_changes(plan, has_ledger=has_ledger, buckets=buckets)

    with interrupt_on_signals(EXIT_SIGNALS), provide_cluster(load, describe_changes) as (cluster, _):
        # An account can be split only once, so the first generator does it for all.
        split = None if buckets is None or generator > 1 else partial(_split_account, cluster.target, buckets)
        result = RunResult(plan, [run_generator(cluster, plan, generator, load.processes, prepare_hot_account=split)])
    summary = summarize(result)
    load.emit(build_load_report(result, summary))
    if problem := summary.find_problem():
        raise EngineStopped(*problem)


def _validate_plan(plan: Plan, load: LoadOptions) -> None:
    if plan.generators > 1 and not (load.run and load.start_at and (load.output or load.as_json)):
        raise click.UsageError(
            "--generator needs the same --run and --start-at on every machine, and --output or --json for the result"
        )
    if plan.accounts < 2 * plan.generators:
        raise click.UsageError(
            f"--accounts is {plan.accounts}, but each of {plan.generators} generators needs two accounts: raise "
            "--accounts"
        )
    if plan.start_at is not None and not 0 < (wait_s := plan.start_at - time.time()) <= DURATION_S_MAX:
        raise click.UsageError(
            f"--start-at is {abs(wait_s):,.0f} s in the {'future' if wait_s > 0 else 'past'}, but it must be within "
            "the next 24 hours; a time without an offset is UTC"
        )
    if is_typed("arrivals") and load.rate is None:
        raise click.UsageError("--arrivals needs a fixed --rate")
    phase_s = min(phase.end_s - phase.begin_s for phase in plan.phases)
    for stream in plan.streams:
        if stream.rate is not None and stream.rate * phase_s < stream.batch:
            raise click.UsageError(
                f"{stream.rate:g} {stream.name} per second do not fill a call of {stream.batch} in {phase_s:g} s: "
                "raise the rate or --duration, or use a smaller batch"
            )


def _split_account(target: ClusterTarget, buckets: int, account: bytes) -> None:
    with target.connect() as server:
        server.call(server.admin.SplitAccount, SplitAccountRequest(account=account, buckets=buckets))
