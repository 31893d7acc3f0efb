"""Compares the flows of `posting-engine bench flows` on the engine and on PostgreSQL.

All systems are started and preloaded once, and then take turns for each measurement. Every second round reverses their
order, and a ratio is the median of the rounds' ratios. Mixes without writes run first, so that all systems read the
same history.
"""

import argparse
import asyncio
import os
import statistics
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice, product
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from bench.cluster import print_progress
from bench.commands.clusters import LEDGER_SCALE, run_temporary_cluster
from bench.commands.flows import CLIENTS
from bench.commands.options import LEDGER_DEFAULT
from bench.harness.flows.catalog import FLOWS
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.engine_system import EngineSystem
from bench.harness.flows.http_ledger import HttpConnector
from bench.harness.flows.ledger import Connector
from bench.harness.flows.measurement import Measurement
from bench.harness.flows.mix import Mix, parse_mix
from bench.harness.flows.report import format_cell, list_warnings
from bench.harness.flows.session import PAYER_MIX, Load, Session
from bench.harness.flows.wallet import HISTORY_DEFAULT, HISTORY_MAX, Wallet
from bench.harness.local_cluster import wait_until_idle
from bench.harness.process_pool import LoadProcess
from bench.harness.usage import read_each_tree_cpu_s
from bench.options import at_least, parse_positive, resolve_program, subset_type
from bench.peers.engine import find_certificates
from bench.peers.go_process import GO_CLIENTS, GO_FLOWS, GO_HTTP, build_go_program, start_go_process
from bench.peers.payment_ledger import PaymentConnector
from bench.peers.postgres import create_certificates, run_postgres, server_folder
from bench.peers.postgres_flows import POOL_CONNECTIONS, SESSION_OPTIONS, STATEMENTS, PostgresConnector, PostgresSystem
from bench.tables import format_markdown_table
from engine.config import ROUTER_PROCESSES_MAX
from engine.rpc.tls.certificates import client_name
from operations.common.cluster_file import ClusterShape, find_free_ports
from operations.common.credentials import OPERATOR
from postingengine.v1.payment_pb2 import GetAccountRequest

POSTGRESQL: Final = "PostgreSQL"
FLOW_OPTIONS: Final = frozenset(
    ["flows", "groups", "clients", "callers", "processes", "history", "secure", "payer_during"]
) | {"router_processes", "beside", "beside_secure"}
ASYNCIO_PAYMENTS: Final = "asyncio-payments"
POSTGRES_CLIENTS: Final = dict.fromkeys(GO_CLIENTS, "pgx") | {"http": "asyncio", ASYNCIO_PAYMENTS: "asyncio"}
"""The client of PostgreSQL with which a client of the engine is compared, if its name differs."""
HTTP_CLIENTS: Final = frozenset({"http", GO_HTTP})
CONNECTIONS_PER_ROUTER_PROCESS: Final = 4
FLOW_SECONDS: Final = 2.0
WARM_UP_S: Final = 0.7
TIMEOUT_S: Final = 60.0
REPLICAS: Final = 3
BLOCKING_PROCESSES_MAX: Final = 64
PAYER: Final = "payer"
NO_OTHER_LOAD: Final = "nothing"
COSTS: Final = {
    "server_cpu_us": "servers µs",
    "caller_cpu_us": "callers µs",
    "requests_per_1000": "leader requests per 1,000",
    "records_per_1000": "log records per 1,000",
}
"""The column title of each cost in a `Measurement`."""


class Case(NamedTuple):
    """The subject of a measurement. The single payer's client is `PAYER`, and its mix is the other load."""

    client: str
    mix: str
    callers: int


class Run(NamedTuple):
    """One measurement of one system."""

    measurement: Measurement
    process_cpu_us: Mapping[str, float] = {}
    """The CPU time per flow of each server, including its child processes."""
    waiting_cores: float = 0.0
    """The cores that the other systems used while they waited for their turns."""


Rounds = Mapping[Case, Mapping[str, Sequence[Run]]]
"""One run per round, by case and then by system."""


class CpuMeter:
    """Reads the CPU time of all systems' servers, and keeps the readings at both ends of the last measurement."""

    def __init__(self) -> None:
        self.pids: dict[str, Mapping[str, int]] = {}
        """The servers' process ids, by system and then by server."""
        self._readings = deque[dict[int, float]](maxlen=2)

    def read_cpu_s(self, system: str) -> float:
        """Return the CPU seconds of one system. A `Session` calls this method twice per measurement."""
        self._readings.append(read_each_tree_cpu_s(pid for pids in self.pids.values() for pid in pids.values()))
        return sum(self._readings[-1][pid] for pid in self.pids[system].values())

    def build_run(self, system: str, measurement: Measurement) -> Run:
        """Add the CPU time of each process to the last measurement."""
        if measurement.server_cpu_us is None:
            return Run(measurement)
        used_s = {pid: cpu_s - self._readings[0][pid] for pid, cpu_s in self._readings[1].items()}
        own_us = {name: used_s.pop(pid) / measurement.total.completed * 1e6 for name, pid in self.pids[system].items()}
        return Run(measurement, own_us, sum(used_s.values()) / measurement.measured_s)


class RunningSystem(NamedTuple):
    """A preloaded system, with the settings of each client that it can serve."""

    session: Session
    connectors: Mapping[str, Connector]
    go_connections: Mapping[str, Mapping[str, object]]


def add_flow_options(parser: argparse.ArgumentParser) -> None:
    """Add `--flows` and the options that apply only to it."""
    add = parser.add_argument_group("flows").add_argument
    add(
        "--flows",
        nargs="*",
        type=_parse_mix,
        metavar="MIX",
        help="compare only a wallet's flows, such as `card balance=4,fee`; without a mix: app",
    )
    add("--groups", nargs="+", type=at_least(1, 8), default=[1], help="one engine cluster per number of groups")
    clients = list(dict.fromkeys([*GO_CLIENTS, *CLIENTS, ASYNCIO_PAYMENTS]))
    add("--clients", type=subset_type("client", clients), default="grpc,grpc-transfers", help=",".join(clients))
    add("--callers", nargs="+", type=at_least(1, 10_000), default=[8, 64, 256], help="numbers of concurrent callers")
    add("--router-processes", type=at_least(1, ROUTER_PROCESSES_MAX), default=1, help="workers of each router")
    add("--beside", type=Path, metavar="COMMAND", help="also run each cluster with this other `posting-engine`")
    add("--beside-secure", action="store_true", help="also run each cluster with mutual TLS and roles")
    add("--processes", type=at_least(1, BLOCKING_PROCESSES_MAX), default=8, help="processes of the blocking client")
    add("--history", type=at_least(0, HISTORY_MAX), default=HISTORY_DEFAULT, help="purchases to preload")
    add("--secure", action="store_true", help="use TLS on every connection of both systems")
    add(
        "--payer-during",
        nargs="+",
        type=_parse_paced_mix,
        default=[],
        metavar="MIX@RATE",
        help="also measure a single payer, alone and during each of these loads, such as `balance@200 recent@50`",
    )


def _parse_mix(text: str) -> Mix:
    try:
        return parse_mix(text, dict.fromkeys([*FLOWS, *GO_FLOWS]))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _parse_paced_mix(text: str) -> tuple[Mix, float]:
    mix, has_rate, rate = text.partition("@")
    if not has_rate:
        raise argparse.ArgumentTypeError(f"{text} has no rate: write {text}@200 for 200 flows per second")
    return _parse_mix(mix), parse_positive(rate)


def find_option_problem(options: argparse.Namespace) -> str:
    """Return the reason why the options of the flows cannot be measured together, or an empty string."""
    if (options.secure or options.beside_secure) and HTTP_CLIENTS.intersection(options.clients):
        return "the gateway of a secure cluster needs tokens: measure TLS and --clients http separately"
    for client, mix in product(options.clients, [*(options.flows or ()), *(mix for mix, _ in options.payer_during)]):
        if missing := mix.shares.keys() - (GO_FLOWS if client in GO_CLIENTS else FLOWS.keys()):
            return f"the client {client} does not send the flow {min(missing)}: choose other --clients"
    return ""


def compare_flows(options: argparse.Namespace, *, with_postgres: bool) -> Rounds:
    """Measure all systems. Raises RuntimeError if a response or a balance is wrong."""
    wallet, meter = Wallet("peers", options.accounts, options.history, options.seed), CpuMeter()
    go_program = build_go_program() if set(options.clients) & set(GO_CLIENTS) else Path()
    variants: dict[str, tuple[bool, Path | None]] = {"": (options.secure, None)}
    variants |= {", secure": (True, None)} if options.beside_secure else {}
    variants |= {", other": (options.secure, resolve_program(options.beside))} if options.beside else {}
    clients = list(dict.fromkeys([*options.clients, *[PAYER] * bool(options.payer_during)]))
    with ExitStack() as servers:
        systems = {POSTGRESQL: _start_postgres(servers, wallet, meter, options)} if with_postgres else {}
        for groups, (suffix, (is_secure, program)) in product(options.groups, variants.items()):
            name = f"{groups} group{'s' * (groups > 1)}{suffix}"
            systems[name] = _start_engine(servers, wallet, meter, options, name, groups, is_secure, program)
        with ExitStack() as stack:
            processes = defaultdict[str, dict[str, Sequence[LoadProcess]]](dict)
            for name, (session, connectors, go_connections) in systems.items():
                own_clients = (POSTGRES_CLIENTS.get(client, client) for client in clients)
                for client in dict.fromkeys(own_clients if name == POSTGRESQL else clients):
                    if client in go_connections:
                        go_process = stack.enter_context(start_go_process(go_program, go_connections[client], wallet))
                        stack.enter_context(session.use_processes([go_process]))
                        processes[name][client] = [go_process]
                    elif client in connectors:
                        count = options.processes if client == "blocking" else 1
                        processes[name][client] = stack.enter_context(
                            session.start_processes(connectors[client], count)
                        )
            os.sync()  # Otherwise the preloaded data would be written back during the measurement.
            rounds = _take_turns(systems, processes, meter, options)
        for name, system in systems.items():
            if (check := system.session.check()).status != "passed":
                raise RuntimeError(f"{name}: {check.message}")
    return rounds


def _start_postgres(stack: ExitStack, wallet: Wallet, meter: CpuMeter, options: argparse.Namespace) -> RunningSystem:
    print_progress(f"starting {POSTGRESQL}")
    folder = stack.enter_context(server_folder())
    servers = stack.enter_context(run_postgres(folder, create_certificates(folder) if options.secure else None))
    pooled, meter.pids[POSTGRESQL] = PostgresConnector(servers.peer.conninfo), servers.pids
    address = f"{pooled.conninfo} options='{SESSION_OPTIONS}'"
    pgx = {"Interface": "postgresql", "Address": address, "Connections": POOL_CONNECTIONS, "Statements": STATEMENTS}
    return RunningSystem(
        Session(PostgresSystem(pooled), wallet, TIMEOUT_S, partial(meter.read_cpu_s, POSTGRESQL)),
        {"asyncio": pooled, "blocking": pooled._replace(is_blocking=True), PAYER: pooled._replace(connections=1)},
        {"pgx": pgx},
    )


def _start_engine(
    stack: ExitStack,
    wallet: Wallet,
    meter: CpuMeter,
    options: argparse.Namespace,
    name: str,
    groups: int,
    is_secure: bool,
    program: Path | None,
) -> RunningSystem:
    http_port = find_free_ports(1)[0] if HTTP_CLIENTS.intersection(options.clients) else None
    shape = ClusterShape(groups, REPLICAS, router_processes=options.router_processes, http_port=http_port)
    cluster, servers = stack.enter_context(
        run_temporary_cluster(shape, LEDGER_DEFAULT, None, TIMEOUT_S, secure=is_secure, program=program)
    )
    pids = {"router": servers.router_pids, "replica": servers.node_pids, "gateway": servers.gateway_pids}
    meter.pids[name] = {f"{kind} {number}": pid for kind in pids for number, pid in enumerate(pids[kind])}
    client = ClientConnector(cluster.target, cluster.addresses, LEDGER_DEFAULT)
    system = EngineSystem(client, cluster.ledger)
    session = Session(system, wallet, TIMEOUT_S, partial(meter.read_cpu_s, name), servers.read_leader_work)
    with suppress(RuntimeError):  # A cluster that stays busy is measured as it is.
        asyncio.run(wait_until_idle(servers))
    connectors: dict[str, Connector] = {"asyncio": client, "blocking": client._replace(is_blocking=True), PAYER: client}
    connectors[ASYNCIO_PAYMENTS] = PaymentConnector(client)
    if servers.gateway_url is not None:
        connectors["http"] = HttpConnector(servers.gateway_url, LEDGER_DEFAULT, LEDGER_SCALE, TIMEOUT_S)
    connection = {"Address": servers.router, "LedgerCode": LEDGER_DEFAULT, "Ledger": cluster.ledger}
    connection["Connections"] = CONNECTIONS_PER_ROUTER_PROCESS * options.router_processes
    if files := find_certificates(servers, client_name(OPERATOR)):
        connection |= {"CA": str(files.ca), "Cert": str(files.cert), "Key": str(files.key)}
    go_connections = {interface: connection | {"Interface": interface} for interface in GO_CLIENTS}
    go_connections[GO_HTTP]["Address"] = servers.gateway_url
    with cluster.target.connect() as server:
        if server.is_missing_symbol(GetAccountRequest.DESCRIPTOR.full_name):
            print_progress(f"{name} has no PaymentService, so only grpc-posting measures its payments")
            del go_connections["grpc"]
    return RunningSystem(session, connectors, go_connections)


def _take_turns(
    systems: Mapping[str, RunningSystem],
    processes: Mapping[str, Mapping[str, Sequence[LoadProcess]]],
    meter: CpuMeter,
    options: argparse.Namespace,
) -> Rounds:
    """Run all rounds. `processes` has the load processes by system and then by client."""
    mixes, seconds = options.flows or [parse_mix("app")], options.seconds or FLOW_SECONDS
    rounds = defaultdict[Case, dict[str, list[Run]]](dict)

    def measure(name: str, loads: Mapping[Case, Load]) -> None:
        measurements = systems[name].session.measure(list(loads.values()), min(WARM_UP_S, seconds / 3), seconds)
        for case, measurement in zip(loads, measurements, strict=True):
            rounds[case].setdefault(name, []).append(meter.build_run(name, measurement))
            print_progress(f"{name}, {', '.join(map(str, case))}: {measurement.total.per_s:,.0f} per second")

    def list_loads(name: str, mix: Mix, label: str, callers: int, **pace: Any) -> Iterator[dict[Case, Load]]:
        for client, own in processes[name].items():
            if client == "blocking" and callers == options.callers[0]:
                yield {Case(client, label, len(own)): Load(mix, own, 1, **pace)}
            elif client not in ("blocking", PAYER):
                yield {Case(client, label, callers): Load(mix, own, callers, **pace)}

    def measure_mixes(*, with_writes: bool) -> None:
        selected_mixes = [mix for mix in mixes if mix.has_writes == with_writes]
        for order, mix, callers, rate in product(orders, selected_mixes, options.callers, [None, *options.rates]):
            label = mix.name if rate is None else f"{mix.name} at {rate:g}/s"
            for name in order:
                for loads in list_loads(name, mix, label, callers, rate=rate, arrivals="poisson"):
                    measure(name, loads)

    orders = [list(systems)[:: -1 if index % 2 else 1] for index in range(options.rounds)]
    measure_mixes(with_writes=False)
    for name in (name for order in orders for name in order if options.payer_during):
        payer = Load(PAYER_MIX, processes[name][PAYER], 1)
        measure(name, {Case(PAYER, NO_OTHER_LOAD, 1): payer})
        for mix, rate in options.payer_during:
            label = f"{mix.name}@{rate:g}"
            for loads in islice(list_loads(name, mix, label, options.callers[0], rate=rate), 1):
                measure(name, {Case(PAYER, label, 1): payer} | loads)
    measure_mixes(with_writes=True)
    return rounds


def summarize_rounds(rounds: Rounds) -> list[dict[str, Any]]:
    """Return the medians and ratios of each case and system, with the measurements that they come from."""
    rows = []
    for case, by_system in rounds.items():
        for system, system_runs in by_system.items():
            runs = [run.measurement for run in system_runs]
            p99s_ms, rates = [run.total.latency_ms.get("p99") for run in runs], [run.total.per_s for run in runs]
            if case.client == PAYER:
                alone = rounds[case._replace(mix=NO_OTHER_LOAD)][system]
                ratios = _divide(p99s_ms, [run.measurement.total.latency_ms.get("p99") for run in alone])
            else:
                baseline_case = case._replace(client=POSTGRES_CLIENTS.get(case.client, case.client))
                baseline = rounds.get(baseline_case, {}).get(POSTGRESQL)
                ratios = _divide(rates, [run.measurement.total.per_s for run in baseline]) if baseline else []
            rows.append(
                {
                    **case._asdict(),
                    "system": system,
                    "per_s": _median(rates),
                    "p50_ms": _median([run.total.latency_ms.get("p50") for run in runs]),
                    "p99_ms": _median(p99s_ms),
                    **{name: _median([getattr(run, name) for run in runs]) for name in COSTS},
                    "process_cpu_us": {
                        name: _median([run.process_cpu_us.get(name) for run in system_runs])
                        for name in system_runs[0].process_cpu_us
                    },
                    "waiting_cores": _median([run.waiting_cores for run in system_runs]),
                    "ratio": _median(ratios),
                    "ratios": ratios,
                    "flow_p50_ms": {
                        flow: _median([run.flows[flow].latency_ms.get("p50") for run in runs]) for flow in runs[0].flows
                    },
                    "warnings": [warning for run in runs for warning in list_warnings(run)],
                    "rounds": msgspec.to_builtins(runs),
                }
            )
    return rows


def format_flow_tables(rows: Sequence[Mapping[str, Any]]) -> str:
    """Format the result of `summarize_rounds`: the rates, their costs, the single payer, and warnings."""
    rates, costs, payer, warnings = [], [], [], []
    for row in rows:
        labels = [row["mix"], str(row["callers"]), row["system"], row["client"]]
        cells = [format_cell(row["per_s"], 0), *(format_cell(row[name], 2) for name in ("p50_ms", "p99_ms", "ratio"))]
        cells.append(f"{min(row['ratios']):.2f} to {max(row['ratios']):.2f}" if row["ratios"] else "-")
        if row["client"] == PAYER:
            payer.append([row["mix"], row["system"], *cells])
        else:
            rates.append([*labels, *cells, format_cell(row["waiting_cores"], 2)])
            by_process = " + ".join(format_cell(cpu_us, 0) for cpu_us in row["process_cpu_us"].values())
            costs.append([*labels, by_process, *(format_cell(row[name], 0) for name in COSTS)])
        warnings += [f"Warning for {row['system']}: {warning}" for warning in row["warnings"]]
    titles, figures = ("mix", "callers", "system", "client"), ("per s", "p50 ms", "p99 ms")
    tables = (
        ((*titles, *figures, "× PostgreSQL's rate", "range", "cores of waiting systems"), rates, len(titles)),
        ((*titles, "µs by process", *COSTS.values()), costs, len(titles)),
        (("single payer during", "system", *figures, "× p99 alone", "range"), payer, 2),
    )
    return "\n\n".join([*(format_markdown_table(*table) for table in tables if table[1]), *warnings])


def _divide(values: Sequence[float | None], baselines: Sequence[float | None]) -> list[float]:
    pairs = zip(values, baselines, strict=True)
    return [round(value / baseline, 3) for value, baseline in pairs if value is not None and baseline]


def _median(values: Sequence[float | None]) -> float | None:
    known_values = [value for value in values if value is not None]
    return statistics.median(known_values) if known_values else None
