"""Compares the flows of `posting-engine bench flows` on the engine and on PostgreSQL.

Only one system runs at a time, because even idle replicas use CPU time. Each round starts every system from scratch,
and every second round reverses their order. A ratio is the median of the rounds' ratios. Mixes without writes run
first, so that all systems read the same history.
"""

import argparse
import asyncio
import os
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from bench.cluster import print_progress
from bench.commands.clusters import LEDGER_SCALE, run_temporary_cluster
from bench.commands.flows import CALLERS_DEFAULT, CLIENTS
from bench.commands.options import LEDGER_DEFAULT
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.engine_system import EngineSystem
from bench.harness.flows.grpc_ledger import GrpcConnector
from bench.harness.flows.http_ledger import HttpConnector
from bench.harness.flows.ledger import Connector
from bench.harness.flows.measurement import Measurement
from bench.harness.flows.mix import Mix, parse_mix
from bench.harness.flows.report import format_cell, list_warnings
from bench.harness.flows.session import PAYER_MIX, Load, Session
from bench.harness.flows.wallet import HISTORY_DEFAULT, HISTORY_MAX, Wallet
from bench.harness.local_cluster import wait_until_idle
from bench.harness.usage import read_trees_cpu_s
from bench.options import at_least, parse_positive, subset_type
from bench.peers.postgres import FOLDER_MODE, Postgres, create_certificates
from bench.peers.postgres_flows import PostgresConnector, PostgresSystem
from bench.tables import format_markdown_table
from operations.common.cluster_file import ClusterShape, find_free_ports

POSTGRESQL: Final = "PostgreSQL"
DEFAULT_MIXES: Final = ("balance", "lookup", "recent", "receipt", "fee", "app")
FLOW_OPTIONS: Final = frozenset(
    ["flows", "groups", "clients", "callers", "processes", "history", "secure", "payer_during"]
)
FLOW_SECONDS: Final = 2.0
WARM_UP_S: Final = 0.7
TIMEOUT_S: Final = 60.0
REPLICAS: Final = 3
BLOCKING_PROCESSES_MAX: Final = 64
PAYER: Final = "payer"
NO_OTHER_LOAD: Final = "nothing"

Rounds = Mapping[tuple[str, str], Mapping[str, Sequence[Measurement]]]
"""One measurement per round, by (client, mix) and then by system. The single payer's key is (`PAYER`, other load)."""


class RunningSystem(NamedTuple):
    """A preloaded system, with its connection settings by client."""

    session: Session
    connectors: Mapping[str, Connector]


def add_flow_options(parser: argparse.ArgumentParser) -> None:
    """Add `--flows` and the options that apply only to it."""
    add = parser.add_argument_group("flows").add_argument
    add(
        "--flows",
        nargs="*",
        type=_parse_mix,
        metavar="MIX",
        help=f"compare only a wallet's flows, such as `card balance=4,fee`; without a mix: {' '.join(DEFAULT_MIXES)}",
    )
    add("--groups", nargs="+", type=at_least(1, 8), default=[1, 2], help="one engine cluster per number of groups")
    add("--clients", type=subset_type("client", CLIENTS), default="asyncio", help=f"any of {','.join(CLIENTS)}")
    add("--callers", type=at_least(1, 1000), default=CALLERS_DEFAULT, help="concurrent asyncio, gRPC or HTTP callers")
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
        return parse_mix(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _parse_paced_mix(text: str) -> tuple[Mix, float]:
    mix, has_rate, rate = text.partition("@")
    if not has_rate:
        raise argparse.ArgumentTypeError(f"{text} has no rate: write {text}@200 for 200 flows per second")
    return _parse_mix(mix), parse_positive(rate)


def compare_flows(options: argparse.Namespace) -> Rounds:
    """Measure all systems. Raises RuntimeError if a response or a balance is wrong."""
    wallet = Wallet("peers", options.accounts, options.history, options.seed)
    systems = {POSTGRESQL: partial(_run_postgres)}
    systems |= {f"{groups} group{'s' * (groups > 1)}": partial(_run_engine, groups) for groups in options.groups}
    rounds = defaultdict[tuple[str, str], dict[str, list[Measurement]]](lambda: {name: [] for name in systems})
    for round_index in range(options.rounds):
        for name in reversed(systems) if round_index % 2 else systems:
            print_progress(f"round {round_index + 1}: starting {name}")
            with systems[name](wallet, options) as system:
                for key, measurement in _measure_system(system, options):
                    rounds[key][name].append(measurement)
                    print_progress(f"{name}, {', '.join(key)}: {measurement.total.per_s:,.0f} per second")
                if (check := system.session.check()).status != "passed":
                    raise RuntimeError(f"{name}: {check.message}")
    return rounds


@contextmanager
def _run_postgres(wallet: Wallet, options: argparse.Namespace) -> Iterator[RunningSystem]:
    with tempfile.TemporaryDirectory(prefix="bench-peers-") as name:
        folder = Path(name)
        folder.chmod(FOLDER_MODE)
        with Postgres(create_certificates(folder) if options.secure else None).running(folder) as servers:
            pooled = PostgresConnector(servers.peer.conninfo)
            read_cpu_s = partial(read_trees_cpu_s, servers.pids.values())
            session = Session(PostgresSystem(pooled), wallet, TIMEOUT_S, read_cpu_s)
            # PostgreSQL has neither a gRPC nor an HTTP API, so those interfaces are compared with direct calls.
            connectors = dict.fromkeys(CLIENTS, pooled) | {"blocking": pooled._replace(is_blocking=True)}
            yield RunningSystem(session, connectors | {PAYER: pooled._replace(connections=1)})


@contextmanager
def _run_engine(groups: int, wallet: Wallet, options: argparse.Namespace) -> Iterator[RunningSystem]:
    shape = ClusterShape(groups, REPLICAS, http_port=find_free_ports(1)[0] if "http" in options.clients else None)
    with run_temporary_cluster(shape, LEDGER_DEFAULT, None, TIMEOUT_S, secure=options.secure) as (cluster, processes):
        client = ClientConnector(cluster.target, cluster.addresses, LEDGER_DEFAULT)
        session = Session(EngineSystem(client, cluster.ledger), wallet, TIMEOUT_S, processes.read_server_cpu_s)
        with suppress(RuntimeError):  # A cluster that stays busy is measured as it is.
            asyncio.run(wait_until_idle(processes))
        connectors: dict[str, Connector] = {"asyncio": client, "blocking": client._replace(is_blocking=True)}
        connectors["grpc"] = GrpcConnector(cluster.target, cluster.addresses[0], LEDGER_DEFAULT)
        if processes.gateway_url is not None:
            connectors["http"] = HttpConnector(processes.gateway_url, LEDGER_DEFAULT, LEDGER_SCALE, TIMEOUT_S)
        yield RunningSystem(session, connectors | {PAYER: client})


def _measure_system(
    system: RunningSystem, options: argparse.Namespace
) -> Iterator[tuple[tuple[str, str], Measurement]]:
    mixes, seconds = options.flows or list(map(parse_mix, DEFAULT_MIXES)), options.seconds or FLOW_SECONDS
    measure = partial(system.session.measure, warm_up_s=min(WARM_UP_S, seconds), duration_s=seconds)
    with ExitStack() as stack:
        loads: dict[str, Callable[..., Load]] = {}
        for client in dict.fromkeys([*options.clients, *[PAYER] * bool(options.payer_during)]):
            count, callers = {"blocking": (options.processes, 1), PAYER: (1, 1)}.get(client, (1, options.callers))
            processes = stack.enter_context(system.session.start_processes(system.connectors[client], count))
            loads[client] = partial(Load, processes=processes, callers=callers)

        def measure_mixes(*, with_writes: bool) -> Iterator[tuple[tuple[str, str], Measurement]]:
            for mix in mixes:
                for client in options.clients if mix.has_writes == with_writes else ():
                    yield (client, mix.name), measure([loads[client](mix)])[0]
                    for rate in options.rates:
                        load = loads[client](mix, rate=rate, arrivals="poisson")
                        yield (client, f"{mix.name} at {rate:g}/s"), measure([load])[0]

        os.sync()  # Otherwise the preloaded data would be written back during the measurement.
        yield from measure_mixes(with_writes=False)
        if options.payer_during:
            yield (PAYER, NO_OTHER_LOAD), measure([loads[PAYER](PAYER_MIX)])[0]
        for mix, rate in options.payer_during:
            client, label = options.clients[0], f"{mix.name}@{rate:g}"
            payer, other = measure([loads[PAYER](PAYER_MIX), loads[client](mix, rate=rate)])
            yield from (((PAYER, label), payer), ((client, label), other))
        yield from measure_mixes(with_writes=True)


def summarize_rounds(rounds: Rounds) -> list[dict[str, Any]]:
    """Return the medians and ratios of each client, mix and system, with the measurements that they come from."""
    rows = []
    for (client, mix), by_system in rounds.items():
        for system, runs in by_system.items():
            p99s_ms = [run.total.latency_ms.get("p99") for run in runs]
            if client == PAYER:
                ratios = _divide(
                    p99s_ms, [run.total.latency_ms.get("p99") for run in rounds[PAYER, NO_OTHER_LOAD][system]]
                )
            else:
                ratios = _divide([run.total.per_s for run in runs], [run.total.per_s for run in by_system[POSTGRESQL]])
            rows.append(
                {
                    "client": client,
                    "mix": mix,
                    "system": system,
                    "per_s": _median([run.total.per_s for run in runs]),
                    "p50_ms": _median([run.total.latency_ms.get("p50") for run in runs]),
                    "p99_ms": _median(p99s_ms),
                    "server_cpu_us": _median([run.server_cpu_us for run in runs]),
                    "caller_cpu_us": _median([run.caller_cpu_us for run in runs]),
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
    """Format the result of `summarize_rounds`: the mixes, the single payer, the flows within mixes, and warnings."""
    mixes, payer, flows, warnings = [], [], defaultdict[tuple[str, ...], list[str]](list), []
    for row in rows:
        spread = f"{min(row['ratios']):.2f} to {max(row['ratios']):.2f}" if row["ratios"] else "-"
        cells = [row["mix"], row["system"], format_cell(row["per_s"], 0), format_cell(row["p50_ms"], 2)]
        cells += [format_cell(row["p99_ms"], 2), format_cell(row["ratio"], 2), spread]
        if row["client"] == PAYER:
            payer.append(cells)
        else:
            mixes.append(
                [row["client"], *cells, *(format_cell(row[f"{side}_cpu_us"], 0) for side in ("server", "caller"))]
            )
        for flow, p50_ms in row["flow_p50_ms"].items() if len(row["flow_p50_ms"]) > 1 else ():
            flows[row["client"], row["mix"], flow].append(format_cell(p50_ms, 2))
        warnings += [f"Warning for {row['system']}: {warning}" for warning in row["warnings"]]
    common, systems = ("system", "per s", "p50 ms", "p99 ms"), dict.fromkeys(f"{row['system']}, p50 ms" for row in rows)
    tables = (
        (("client", "mix", "flow", *systems), [[*key, *cells] for key, cells in flows.items()], 3),
        (("client", "mix", *common, "× PostgreSQL's rate", "range", "servers µs", "callers µs"), mixes, 3),
        (("single payer during", *common, "× p99 alone", "range"), payer, 2),
    )
    return "\n\n".join([*(format_markdown_table(*table) for table in tables if table[1]), *warnings])


def _divide(values: Sequence[float | None], baselines: Sequence[float | None]) -> list[float]:
    pairs = zip(values, baselines, strict=True)
    return [round(value / baseline, 3) for value, baseline in pairs if value is not None and baseline]


def _median(values: Sequence[float | None]) -> float | None:
    known_values = [value for value in values if value is not None]
    return statistics.median(known_values) if known_values else None
