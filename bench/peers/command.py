"""`make bench-peers`: compares this engine with PostgreSQL and, optionally, TigerBeetle.

By default it first compares a wallet's flows (see `bench.peers.flows`), and then mixes of bare transfers.

For bare transfers, the systems take turns. Each measurement starts three new replicas that sync every acknowledged
write, and callers use the system's own Python client. Callers first run at full speed. They then run at rising fixed
rates until the system cannot keep up, with latency measured from each call's scheduled start. After each run, every
balance is compared with the sum of the transfers.
"""

import argparse
import json
import sys
import time
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness.machine import MachineConditions
from bench.options import (
    at_least,
    create_parser,
    create_report_folder,
    parse_positive_seconds,
    parse_rates,
    parse_seconds,
    resolve_program,
    subset_type,
)
from bench.peers.engine import EnginePeer, require_server, run_engine
from bench.peers.figures import ENGINE_NAME, Runs, build_metrics, count_wrong_balances
from bench.peers.flows import (
    FLOW_OPTIONS,
    FLOW_SECONDS,
    add_flow_options,
    compare_flows,
    find_option_problem,
    format_flow_tables,
    summarize_rounds,
)
from bench.peers.measuring import MeasurementOptions, MeasurementResult, measure
from bench.peers.mixes import MIXES
from bench.peers.page import render_page
from bench.peers.peer import Certificates, Servers, System
from bench.peers.postgres import run_postgres, server_folder
from bench.peers.single_posts import PARTS, SinglePostOptions, compare_single_posts, format_table
from bench.postgres_server import NOT_INSTALLED, find_postgres_bin

POSTGRESQL: Final = "postgresql"
TIGERBEETLE: Final = "tigerbeetle"
SYSTEMS: Final = (ENGINE_NAME, POSTGRESQL)
WRONG_BALANCES: Final = "the balances do not match the posted transfers, so the results above are invalid"
SECURITY_MODES: Final = ("plain", "tls")
SHARED_OPTIONS: Final = frozenset({"rounds", "seconds", "accounts", "seed", "report", "rates", "systems"})
SECONDS: Final = 6.0
SINGLE_POST_SECONDS: Final = 1.5


def main() -> None:
    """Measure each system in turn and print the JSON line."""
    options, machine = _parse_options(), MachineConditions()
    if options.single_posts:
        _compare_single_posts(options, machine)
        return
    systems, page_path = _select_systems(options), create_report_folder(options.report) / "peers.html"
    if options.flows is not None:
        print(_compare_flows(options, machine))
        return
    if not (options.mixes or options.server) and {ENGINE_NAME, POSTGRESQL} <= systems.keys():
        _compare_flows(options, machine)
    options.mixes, options.seconds = options.mixes or tuple(MIXES), options.seconds or SECONDS
    print(f"the plots are in {page_path} and are updated after each run", file=sys.stderr)
    runs: dict[str, dict[str, list[MeasurementResult]]] = {}
    line = ""
    for round_index in range(options.rounds):
        for mix in options.mixes:
            for name, system in systems.items():
                is_last = round_index == options.rounds - 1
                run = _measure_system(system, mix, options, rung_s=options.rung_s if is_last else 0.0)
                runs.setdefault(mix, {}).setdefault(name, []).append(run)
                print(f"round {round_index + 1}, {mix}: {name} at {run.per_s:,.0f} transfers a second", file=sys.stderr)
                line = _write_report(runs, machine.figures(), options)
    print(line)
    if count_wrong_balances(runs):
        sys.exit(WRONG_BALANCES)


def _compare_flows(options: argparse.Namespace, machine: MachineConditions) -> str:
    """Print the tables of the flows to standard error, save their JSON line, and return it."""
    rows = summarize_rounds(compare_flows(options, with_postgres=POSTGRESQL in options.systems))
    print(format_flow_tables(rows), file=sys.stderr)
    settings = {
        name: getattr(options, name) for name in ("accounts", "history", "processes", "router_processes", "secure")
    }
    line = json.dumps({**machine.figures(), **settings, "flows": rows})
    (Path(options.report) / "flows.json").write_text(line + "\n")
    return line


def _compare_single_posts(options: argparse.Namespace, machine: MachineConditions) -> None:
    """Print the table of single posts to standard error, and its JSON line to standard output."""
    if find_postgres_bin() is None:
        sys.exit(NOT_INSTALLED)
    folder = create_report_folder(options.report)
    seconds = options.seconds or SINGLE_POST_SECONDS
    size = SinglePostOptions(options.rounds, seconds, options.accounts, options.seed, options.parts)
    comparisons = {mode: compare_single_posts(size, is_secure=mode == "tls") for mode in options.single_posts}
    print(format_table(comparisons), file=sys.stderr)
    differences = sum(comparison.differences for comparison in comparisons.values())
    tables = {
        mode: [row._asdict() | {"ratio": round(row.ratio, 2)} for row in comparison.rows]
        for mode, comparison in comparisons.items()
    }
    line = json.dumps({**machine.figures(), "single_posts": tables, "differences": differences})
    (folder / "single-posts.json").write_text(line + "\n")
    print(line)
    if differences:
        sys.exit(WRONG_BALANCES)


def _write_report(runs: Runs, state: Mapping[str, object], options: argparse.Namespace) -> str:
    """Write the results so far, so that they survive an interrupted run, and return the JSON line."""
    line, folder = json.dumps({**state, **build_metrics(runs)}), Path(options.report)
    (folder / "peers.json").write_text(line + "\n")
    (folder / "peers.html").write_text(render_page(runs, state, vars(options), count_wrong_balances(runs)))
    return line


def _select_systems(options: argparse.Namespace) -> dict[str, System]:
    """Return the systems to measure, by name."""
    certificates = Certificates(options.ca, options.cert, options.key)
    client_certificates = certificates if any(certificates) else None
    if options.server:
        require_server(options.server, client_certificates)
        return {ENGINE_NAME: lambda _: nullcontext(Servers(EnginePeer(options.server, client_certificates)))}
    systems: dict[str, System] = {}
    for name in options.systems:
        if name == ENGINE_NAME:
            systems[name] = run_engine
        elif find_postgres_bin() is None:
            sys.exit(f"{NOT_INSTALLED}; or leave it out: --systems {ENGINE_NAME}")
        else:
            systems[name] = run_postgres
    if options.tigerbeetle is not None:
        from bench.peers.tigerbeetle import run_tigerbeetle  # noqa: PLC0415 - only this comparison needs its client

        systems[TIGERBEETLE] = partial(run_tigerbeetle, resolve_program(options.tigerbeetle))
    return systems


def _measure_system(system: System, mix: str, options: argparse.Namespace, *, rung_s: float) -> MeasurementResult:
    # An existing cluster keeps its accounts, so each run needs new account ids.
    seed = time.time_ns() if options.server else options.seed
    size = MeasurementOptions(options.accounts, options.seconds, rung_s, seed, options.rates)
    with server_folder() as folder:
        return measure(system, MIXES[mix], size, folder)


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.peers", __doc__)
    parser.add_argument(
        "--mixes", type=subset_type("mix", MIXES), help=f"run only these mixes of bare transfers: {','.join(MIXES)}"
    )
    parser.add_argument(
        "--systems", type=subset_type("system", SYSTEMS), default=",".join(SYSTEMS), help="comma-separated systems"
    )
    parser.add_argument(
        "--single-posts",
        nargs="?",
        const=SECURITY_MODES,
        type=subset_type("mode", SECURITY_MODES),
        metavar="plain,tls",
        help="instead of the mixes, compare single posts in one and two groups with PostgreSQL, in about three minutes",
    )
    parser.add_argument(
        "--parts",
        type=subset_type("part", PARTS),
        default=",".join(PARTS),
        help="comma-separated parts of --single-posts to run",
    )
    parser.add_argument("--tigerbeetle", type=Path, help="the binary of TigerBeetle, to measure it too")
    parser.add_argument("--server", help="HOST:PORT of a running cluster to measure alone; test accounts stay there")
    parser.add_argument("--ca", type=Path, help="CA certificate of a secure cluster")
    parser.add_argument("--cert", type=Path, help="your certificate")
    parser.add_argument("--key", type=Path, help="its key")
    parser.add_argument("--rounds", type=at_least(1), default=3, help="rounds; each runs every mix on every system")
    parser.add_argument(
        "--seconds",
        type=parse_positive_seconds,
        help=f"seconds at full speed per round; {SECONDS:g}, {FLOW_SECONDS:g} for flows, "
        f"or {SINGLE_POST_SECONDS:g} with --single-posts",
    )
    parser.add_argument(
        "--rung-s", type=parse_seconds, default=3.0, help="seconds per rate of the final ramp; 0 skips it"
    )
    parser.add_argument(
        "--rates",
        type=parse_rates,
        default="",
        help="ramp rates per second, such as 500,1000; default: fractions of the peak rate; "
        "with --flows, further rates for each mix, with random arrivals",
    )
    parser.add_argument("--accounts", type=at_least(2), default=10_000, help="accounts, or customers of the flows")
    parser.add_argument("--seed", type=at_least(0), default=1, help="random seed for accounts and amounts")
    parser.add_argument("--report", default=".build/bench", help="folder for the JSON line and the page")
    add_flow_options(parser)
    options = parser.parse_args()
    changed = {name for name, value in vars(parser.parse_args([])).items() if getattr(options, name) != value}
    if options.flows is None and (names := changed & FLOW_OPTIONS):
        parser.error(f"--{min(names).replace('_', '-')} applies only to the flows: add --flows")
    if options.flows is not None and (names := changed - FLOW_OPTIONS - SHARED_OPTIONS):
        parser.error(f"--{min(names).replace('_', '-')} does not apply to --flows: leave it out")
    if problem := find_option_problem(options):
        parser.error(problem)
    if options.single_posts and (options.server or options.tigerbeetle):
        parser.error("--single-posts starts its own clusters and PostgreSQL: leave --server and --tigerbeetle out")
    if options.server and options.tigerbeetle:
        parser.error("--server measures a cluster that runs, alone: leave --tigerbeetle out")
    return options
