"""`make bench-peers BENCH_OPTIONS=--single-posts`: compares single posts with PostgreSQL, with and without TLS.

Each cluster runs together with PostgreSQL, and the two take turns in every round, so that a change in the machine's
speed affects both. Every figure is the median over the rounds. The balances are checked at the end.
"""

import asyncio
import statistics
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Final, NamedTuple

import numpy as np

from bench.cluster import print_progress, temporary_cluster
from bench.harness.balances import Ids
from bench.harness.batches import account_ids
from bench.harness.local_cluster import BenchCluster
from bench.harness.sending import compute_latency_ms
from bench.peers.callers import start_blocking_callers
from bench.peers.engine import describe_servers, find_certificates
from bench.peers.measuring import Books, FullSpeedRun, PeerLoad
from bench.peers.mixes import MIXES
from bench.peers.postgres import run_postgres, server_folder
from bench.uniform_load import account_groups
from engine.rpc.tls.certificates import client_name, router_name
from operations.common.credentials import OPERATOR

REPLICAS: Final = 3
POSTGRESQL: Final = "PostgreSQL"
_ALONE: Final = MIXES["alone"]._replace(warm_up_posts=100)

PARTS: Final = {"alone": 1, "callers": 1, "two-groups": 2}
"""The parts of the comparison, each with the number of groups in its cluster."""

Figure = Callable[[FullSpeedRun], float]


class Row(NamedTuple):
    """One figure of the engine, and the same figure of PostgreSQL."""

    name: str
    unit: str
    engine: float
    baseline: float

    @property
    def ratio(self) -> float:
        """The engine's figure divided by the baseline's."""
        return self.engine / self.baseline


class Comparison(NamedTuple):
    """The rows of one security mode, and the number of balances that did not match the posted transfers."""

    rows: list[Row]
    differences: int


class SinglePostOptions(NamedTuple):
    """The size of the comparison."""

    rounds: int
    seconds: float
    accounts: int
    seed: int
    parts: Collection[str] = tuple(PARTS)


def compare_single_posts(options: SinglePostOptions, *, is_secure: bool) -> Comparison:
    """Measure the chosen parts with or without TLS. Raises RuntimeError if a server or a post fails."""
    rows, differences = list[Row](), 0
    for groups in sorted({PARTS[part] for part in options.parts}):
        with (
            temporary_cluster(replicas=REPLICAS, groups=groups, secure=is_secure) as cluster,
            server_folder() as folder,
            run_postgres(folder, find_certificates(cluster, router_name(0))) as postgres,
        ):
            engine = describe_servers(cluster, find_certificates(cluster, client_name(OPERATOR)))
            ids = _accounts_in_alternating_groups(cluster, options)
            systems = [PeerLoad(servers, Books(ids, options.seed), _ALONE) for servers in (engine, postgres)]
            for system in systems:
                asyncio.run(system.servers.peer.create_accounts(ids))
            if groups == 1:
                rows += _one_group_rows(systems[0], systems[1], options)
            else:
                rows += _two_group_rows(systems[0], systems[1], options)
            differences += sum(system.books.count_wrong_balances(system.servers.peer) for system in systems)
    return Comparison(rows, differences)


def _one_group_rows(engine: PeerLoad, postgres: PeerLoad, options: SinglePostOptions) -> Iterator[Row]:
    if "alone" in options.parts:
        ours, theirs = _take_turns([engine, postgres], options)
        yield _row("one group, one at a time, p50", "ms", _latency_ms(50), ours, theirs)
        yield _row("one group, one at a time, p99", "ms", _latency_ms(99), ours, theirs)
    if "callers" in options.parts:
        ours, theirs = _take_turns([load._replace(mix=MIXES["callers"]) for load in (engine, postgres)], options)
        yield _row("32 blocking callers", "posts/s", lambda run: run.per_s, ours, theirs)


def _two_group_rows(engine: PeerLoad, postgres: PeerLoad, options: SinglePostOptions) -> Iterator[Row]:
    loads = [engine._replace(mix=_ALONE._replace(index_parity=parity)) for parity in (0, 1)]
    within, between, theirs = _take_turns([*loads, postgres], options)
    yield _row("two groups, within a group, p50", "ms", _latency_ms(50), within, theirs)
    yield _row("two groups, between the groups, p50", "ms", _latency_ms(50), between, theirs)


def _take_turns(loads: Sequence[PeerLoad], options: SinglePostOptions) -> list[list[FullSpeedRun]]:
    """Run the loads one after another in each round, and return the runs of each load."""
    print_progress(f"{loads[0].mix.title}, {options.rounds} rounds")
    runs: list[list[FullSpeedRun]] = [[] for _ in loads]
    with ExitStack() as stack:
        loads = [
            load._replace(processes=stack.enter_context(start_blocking_callers(load.servers.peer, load.mix)))
            for load in loads
        ]
        latest = [load.warm_up() for load in loads]
        for _ in range(options.rounds):
            for index, load in enumerate(loads):
                runs[index].append(load.run_at_full_speed(options.seconds, latest[index]))
                latest[index] = runs[index][-1].load
    return runs


def _row(
    name: str, unit: str, figure: Figure, runs: Sequence[FullSpeedRun], baseline_runs: Sequence[FullSpeedRun]
) -> Row:
    engine, baseline = (statistics.median(map(figure, series)) for series in (runs, baseline_runs))
    return Row(name, unit, engine, baseline)


def _latency_ms(percent: float) -> Figure:
    return lambda run: compute_latency_ms(run.load.timings, percent)


def _accounts_in_alternating_groups(cluster: BenchCluster, options: SinglePostOptions) -> Ids:
    """Return account ids of which, in a cluster of two groups, those at even indexes are in group 0."""
    candidates = account_ids(4 * options.accounts + 100, options.seed)
    groups = account_groups(cluster, candidates)
    if not groups.any():
        return candidates[: options.accounts]
    halves = [candidates[groups == group][: max(options.accounts // 2, 2)] for group in (0, 1)]
    return np.stack(halves, axis=1).reshape(-1, 2)


def format_table(comparisons: Mapping[str, Comparison]) -> str:
    """Return the rows of each security mode as a text table."""
    lines = [f"{'':8}{'':42}{'engine':>9}{POSTGRESQL:>11}{'ratio':>7}"]
    for mode, comparison in comparisons.items():
        for row in comparison.rows:
            figures = f"{row.engine:9.5g}{row.baseline:11.5g}{row.ratio:7.2f}"
            lines.append(f"{mode:8}{row.name:42}{figures}  {row.unit}")
    return "\n".join(lines)
