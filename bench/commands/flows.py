"""`posting-engine bench flows` and `contention`: weighted mixes of reads and payments."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import click

from bench.commands import options
from bench.commands.cluster_options import cluster_options, uses_running_cluster, validate_cluster_options
from bench.commands.clusters import (
    EXIT_SIGNALS,
    provide_cluster,
)
from bench.commands.options import option
from bench.commands.output import output_options
from bench.harness.accounts import OWNER
from bench.harness.flows.busy_bank import BANK_MIXES, CUSTOMERS_DEFAULT, CUSTOMERS_MIN, BusyBank, ContendedFlows
from bench.harness.flows.catalog import FLOWS
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.engine_system import EngineSystem
from bench.harness.flows.grpc_ledger import GrpcConnector
from bench.harness.flows.http_ledger import HttpConnector, parse_gateway_url
from bench.harness.flows.ledger import Connector
from bench.harness.flows.measurement import Measurement
from bench.harness.flows.mix import Mix, parse_mix
from bench.harness.flows.report import FlowsResult, build_flows_report
from bench.harness.flows.session import PAYER_MIX, Load, Session
from bench.harness.flows.wallet import CUSTOMERS_MAX, HISTORY_DEFAULT, HISTORY_MAX, Wallet
from bench.harness.generator import TargetCluster, stop_on_first_signal
from bench.harness.local_cluster import BenchCluster, wait_until_idle
from bench.harness.machine import MachineConditions
from engine.exit_codes import EngineStopped
from operations.common.output import print_note
from operations.common.signals import interrupt_on_signals
from operations.options.common import ParsedParamType

CLIENTS: Final = ("asyncio", "blocking", "grpc", "http")
CALLERS_DEFAULT: Final = 64
BANK_CALLERS_DEFAULT: Final = 300
REPORTED_OPTIONS: Final = (
    "client",
    "processes",
    "callers",
    "warm_up_s",
    "duration_s",
    "customers",
    "history",
    "seed",
    "arrivals",
)


@dataclass(frozen=True)
class FlowOptions(options.RunOptions):
    """The values of the command's options."""

    mixes: tuple[Mix, ...]
    client: str
    payer: bool
    customers: int
    history: int
    gateway: str | None

    @property
    def callers(self) -> int:
        """The number of concurrent callers per process."""
        return self.concurrency or (1 if self.client == "blocking" else CALLERS_DEFAULT)


@click.command()
@option(
    "--mix",
    "mixes",
    type=ParsedParamType("flow=weight,...", parse_mix),
    multiple=True,
    default=["app"],
    help="Flows with optional weights, such as balance=4,fee. Repeat the option to measure several mixes in turn. "
    f"`app` is a wallet's typical mix, and `all` has every flow: {', '.join(FLOWS)}.",
)
@option(
    "--client",
    type=click.Choice(CLIENTS),
    default="asyncio",
    help="Call through one of the Python clients, the generated gRPC stubs or the HTTP gateway.",
)
@option(
    "--concurrency",
    type=click.IntRange(1, options.CONCURRENCY_MAX),
    help=f"Concurrent callers per load process. Defaults to {CALLERS_DEFAULT}. A blocking process has one caller.",
)
@options.processes_option
@option("--rate", type=options.RATE, help="Flows per second of all processes together. The default is full speed.")
@options.arrivals_option
@option(
    "--payer",
    is_flag=True,
    help="Also measure a separate process that posts one payment at a time, first alone and then during each mix.",
)
@options.timing_options(10.0, 2.0)
@option("--customers", type=click.IntRange(1, CUSTOMERS_MAX), default=10_000, help="Customers, each with two accounts.")
@option(
    "--history", type=click.IntRange(0, HISTORY_MAX), default=HISTORY_DEFAULT, help="Purchases to post before the load."
)
@option("--seed", type=click.IntRange(0, 2**32 - 1), default=1, help="Random seed for flows, accounts and amounts.")
@output_options
@cluster_options
@option(
    "--gateway",
    type=ParsedParamType("url", parse_gateway_url),
    help="URL of the running cluster's gateway, for --client http. With HTTPS, --ca and --token apply to it too.",
)
def flows(**values: Any) -> None:
    """Run a wallet's mix of reads and payments.

    A flow is the sequence of requests for one action of a user, such as reading a balance, or a card's authorization
    and capture. The report gives each flow's rate and latency. Every balance is checked at the end.

    For many services that each send one request at a time, use `--client blocking --processes 32 --rate 200 --arrivals
    poisson`.

    Example: `posting-engine bench flows --mix balance=8,recent=1,card=1 --client http`
    """
    load = FlowOptions(**values)
    wallet = Wallet(load.run or options.create_run_name(), load.customers, load.history, load.seed)
    _run_workload("flows", load, wallet, f"wallet: {load.customers:,} customers, {load.history:,} earlier purchases")


@click.command()
@option(
    "--mix",
    "mixes",
    type=ParsedParamType("flow=weight,...", partial(parse_mix, flows=ContendedFlows.catalog, named_mixes=BANK_MIXES)),
    multiple=True,
    default=["bank"],
    help="Flows with optional weights, such as hold=4,sweep. Repeat the option to measure several mixes in turn. "
    f"The flows are {', '.join(ContendedFlows.catalog)}. `bank` has all but the last.",
)
@option(
    "--concurrency",
    type=click.IntRange(1, options.CONCURRENCY_MAX),
    default=BANK_CALLERS_DEFAULT,
    help="Concurrent callers per load process.",
)
@options.processes_option
@option("--rate", type=options.RATE, help="Flows per second of all processes together. The default is full speed.")
@options.arrivals_option
@options.timing_options(10.0, 2.0)
@option(
    "--customers",
    type=click.IntRange(CUSTOMERS_MIN, CUSTOMERS_MAX),
    default=CUSTOMERS_DEFAULT,
    help="Customers, each with two accounts. Fewer customers cause more waits.",
)
@option("--seed", type=click.IntRange(0, 2**32 - 1), default=1, help="Random seed for flows, accounts and amounts.")
@output_options
@cluster_options
def contention(**values: Any) -> None:
    """Run payments that compete for scarce money.

    A small bank's customers use reservations, fees, refunds, several sources, several destinations, conditions and
    sweeps at once. Money often runs out, so payments between groups must wait for each other. The report gives each
    flow's rate and latency, and the leaders' requests and log records per 1,000 payments.

    Example: `posting-engine bench contention --groups 2`
    """
    load = FlowOptions(**values, client="asyncio", payer=False, history=0, gateway=None)
    bank = BusyBank(load.run or options.create_run_name(), load.customers, load.seed)
    _run_workload("contention", load, bank, f"bank: {load.customers:,} customers")


def _run_workload(workload: str, load: FlowOptions, wallet: Wallet, accounts_summary: str) -> None:
    _validate(load)
    clusters = provide_cluster(load, partial(_describe_permanent_changes, load, wallet), has_http=load.client == "http")
    with interrupt_on_signals(EXIT_SIGNALS), clusters as (cluster, local_cluster):
        result = _run(load, wallet, cluster, local_cluster)
    pace = "at full speed" if load.rate is None else f"{load.rate:,g} flows per second"
    description = (
        f"cluster: {cluster.description}",
        f"{accounts_summary}, seed {load.seed}",
        f"load: {load.processes} × {load.callers} {load.client} callers, {pace}, {load.duration_s:g} s per mix",
    )
    load.emit(build_flows_report(result, description, workload))
    if problem := result.find_problem():
        raise EngineStopped(*problem)


def _validate(load: FlowOptions) -> None:
    validate_cluster_options(load.target)
    if load.client == "blocking" and load.callers > 1:
        raise click.UsageError(
            f"the blocking client supports one caller per process, not {load.callers}: use --processes instead"
        )
    if load.gateway and load.client != "http":
        raise click.UsageError("--gateway needs --client http")
    if load.client == "http" and uses_running_cluster(load.target) and not load.gateway:
        raise click.UsageError("--client http needs the URL of the running cluster's gateway: pass --gateway")
    if load.client == "http" and load.secure:
        raise click.UsageError(
            "the gateway of a secure cluster needs tokens, and a temporary cluster has no issuer: "
            "omit --secure, or measure a running cluster with --server, --gateway and --token"
        )
    if load.rate is not None and load.rate * load.duration_s < 1:
        raise click.UsageError(
            f"--rate {load.rate:g} sends no flow in {load.duration_s:g} s: raise --rate or --duration"
        )


def _describe_permanent_changes(load: FlowOptions, wallet: Wallet, has_ledger: bool, _groups: int) -> Iterator[str]:
    ledger = f"the {'existing' if has_ledger else 'new'} ledger {load.ledger}"
    yield f'{len(wallet.accounts):,} accounts named bench:{wallet.run}:* in {ledger}, kept by "{OWNER}"'
    transfers = wallet.deposit_count + wallet.history + wallet.sample_customers
    yield f"{transfers:,} transfers and {wallet.sample_customers} reservations between these accounts before the load"
    if load.payer or any(mix.has_writes for mix in load.mixes):
        seconds = (load.warm_up_s + load.duration_s) * (len(load.mixes) + load.payer)
        count = "possibly millions" if load.payer or not load.rate else f"up to {4 * load.rate * seconds:,.0f}"
        yield f"the transfers of {seconds:g} s of load between these accounts, {count}"


def _run(load: FlowOptions, wallet: Wallet, cluster: TargetCluster, local_cluster: BenchCluster | None) -> FlowsResult:
    system = EngineSystem(ClientConnector(cluster.target, cluster.addresses, load.ledger), cluster.ledger)
    meters = (local_cluster.read_server_cpu_s, local_cluster.read_leader_work) if local_cluster else ()
    session = Session(system, wallet, load.target.deadline, *meters)
    connector = _select_connector(load, system, local_cluster.gateway_url if local_cluster else load.gateway)
    mixes, payer = list[Measurement](), list[Measurement]()
    with session.start_processes(connector, load.processes + load.payer) as processes:
        if local_cluster is not None:
            with suppress(RuntimeError):  # A cluster that stays busy is measured as it is.
                asyncio.run(wait_until_idle(local_cluster))
        conditions = MachineConditions()
        payer_loads = [Load(PAYER_MIX, processes[load.processes :], 1)] if load.payer else []
        with stop_on_first_signal(session.stop):
            if load.payer:
                print_note("Measuring the single payer alone.")
                payer += session.measure(payer_loads, load.warm_up_s, load.duration_s)
            for mix in load.mixes:
                if session.is_stopped:
                    break
                print_note(f"Measuring {mix.name}.")
                loads = [Load(mix, processes[: load.processes], load.callers, load.rate, load.arrivals), *payer_loads]
                measurements = session.measure(loads, load.warm_up_s, load.duration_s)
                mixes += measurements[:1]
                payer += measurements[1:]
    settings = {"run": wallet.run, "cluster": cluster.description}
    settings |= {name: getattr(load, name) for name in REPORTED_OPTIONS}
    return FlowsResult(settings, conditions.figures(), mixes, payer, session.is_stopped, session.check())


def _select_connector(load: FlowOptions, system: EngineSystem, gateway_url: str | None) -> Connector:
    if load.client == "grpc":
        return GrpcConnector(system.connector.target, system.connector.addresses[0], load.ledger)
    if gateway_url is None:
        return system.connector._replace(is_blocking=load.client == "blocking")
    with system.connector.create_blocking_client() as client:
        scale = client.ledgers()[system.ledger].scale
    return HttpConnector(gateway_url, load.ledger, scale, load.target.deadline, load.target.ca, load.target.token)
