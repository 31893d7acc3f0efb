"""`posting-engine bench replay`: measures a file of the user's own payments."""

import asyncio
import math
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import cycle
from pathlib import Path
from typing import Any

import click

from bench.commands import options
from bench.commands.cluster_options import cluster_options, validate_cluster_options
from bench.commands.clusters import EXIT_SIGNALS, provide_cluster
from bench.commands.flows import CALLERS_DEFAULT
from bench.commands.options import option
from bench.commands.output import output_options
from bench.harness.accounts import OWNER
from bench.harness.flows.callers import Tally, Turn
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.measurement import Measurement, summarize_tally
from bench.harness.flows.mix import Mix
from bench.harness.flows.replay import Replay
from bench.harness.flows.report import FlowsResult, build_flows_report
from bench.harness.generator import TargetCluster, stop_on_first_signal
from bench.harness.local_cluster import BenchCluster
from bench.harness.machine import MachineConditions
from bench.harness.scheduler import Scheduler
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.sockets import open_channel
from operations.common.signals import interrupt_on_signals
from postingengine import Fault
from postingengine.v1.payment_pb2_grpc import PaymentServiceStub


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@option(
    "--concurrency",
    type=click.IntRange(1, options.CONCURRENCY_MAX),
    default=CALLERS_DEFAULT,
    help="Concurrent callers.",
)
@option("--rate", type=options.RATE, help="Payments per second. The default is full speed.")
@output_options
@cluster_options
def replay(file: Path, **values: Any) -> None:
    """Replay a file of your own payments.

    Each line of FILE is one Payment of PostPayments, as JSON. The payments run once, in order, on new copies of their
    accounts in --ledger, which start at zero and have no limits. A commit, release, adjustment or refund waits for the
    earlier lines of its payment. Every balance is checked at the end.

    Example: `posting-engine bench replay payments.jsonl --rate 500 --output before.json`
    """
    load = options.RunOptions(**values, processes=1, arrivals="even", duration_s=math.inf, warm_up_s=0.0, seed=0)
    validate_cluster_options(load.target)
    payments = Replay(file, load.run or options.create_run_name(), load.ledger)

    def describe_changes(has_ledger: bool, _groups: int) -> Iterator[str]:
        ledger = f"the {'existing' if has_ledger else 'new'} ledger {load.ledger}"
        yield f'{len(payments.accounts):,} accounts in {ledger}, kept by "{OWNER}"'
        yield f"{len(payments.steps):,} payments between these accounts"

    with (
        interrupt_on_signals(EXIT_SIGNALS),
        provide_cluster(load, describe_changes) as (cluster, servers),
        ClientConnector(cluster.target, cluster.addresses, load.ledger).create_blocking_client() as client,
    ):
        try:
            payments.create_accounts(client)
        except Fault as fault:
            message = f"the accounts could not be created: {fault}; check the cluster, and run this again"
            raise EngineStopped(ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED, message) from fault
        conditions, measurement = MachineConditions(), _measure(payments, load, cluster, servers)
        check = payments.check(client)
    settings = {"run": payments.run, "cluster": cluster.description, "file": file.name}
    settings |= {"callers": str(load.concurrency), "rate": str(load.rate)}
    is_stopped = measurement.total.ended < len(payments.steps)
    result = FlowsResult(settings, conditions.figures(), [measurement], [], is_stopped, check)
    description = f"cluster: {cluster.description}", f"load: {len(payments.steps):,} payments of {file}"
    load.emit(build_flows_report(result, description, "replay"))
    if problem := result.find_problem():
        raise EngineStopped(*problem)


def _measure(
    payments: Replay, load: options.RunOptions, cluster: TargetCluster, servers: BenchCluster | None
) -> Measurement:
    mix = Mix("replay", dict.fromkeys((step.action for step in payments.steps), 0.0))
    scheduler = Scheduler(callers := load.concurrency or CALLERS_DEFAULT)

    async def send() -> tuple[Tally, float]:
        async with AsyncExitStack() as stack:
            credentials = cluster.target.credentials()
            channels = [
                await stack.enter_async_context(open_channel(address, credentials)) for address in cluster.addresses
            ]
            stubs, turn = cycle(map(PaymentServiceStub, channels)), Turn(mix, callers, time.monotonic(), math.inf)
            tally = await payments.send(
                lambda request: next(stubs).PostPayments(request, timeout=load.target.deadline),
                scheduler,
                turn,
                load.rate,
            )
            return tally, time.monotonic() - turn.begin_s

    earlier_work = servers.read_leader_work() if servers else None
    server_cpu_s, own_cpu_s = servers.read_server_cpu_s() if servers else 0.0, time.process_time()
    with stop_on_first_signal(scheduler.stop):
        tally, seconds = asyncio.run(send())
    cpu_s = servers.read_server_cpu_s() - server_cpu_s if servers else None, time.process_time() - own_cpu_s
    work = servers.read_leader_work() if servers else None
    return summarize_tally(
        tally, mix, load.rate, seconds, *cpu_s, work and earlier_work and work.subtract(earlier_work)
    )
