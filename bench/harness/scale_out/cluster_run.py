"""Measures loads on one running cluster, while its processes are limited as emulated machines."""

import time
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

from bench.harness.flows.callers import Tally, Turn, run_job
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.engine_system import EngineSystem
from bench.harness.flows.measurement import summarize_tally
from bench.harness.flows.session import Session
from bench.harness.flows.wallet import Wallet
from bench.harness.generator import TargetCluster
from bench.harness.local_cluster import BenchCluster
from bench.harness.machine import read_cpu_ticks
from bench.harness.process_pool import LoadProcess
from bench.harness.scale_out.batch_callers import BatchTurn, run_batch_job
from bench.harness.scale_out.layouts import Layout
from bench.harness.scale_out.loads import Load, LoadOptions, Shape
from bench.harness.scale_out.machines import CpuLimit, Machine
from bench.harness.scale_out.results import CpuUse, Measurement
from bench.harness.scale_out.slow_clock import SlowClock
from bench.harness.schedule import Schedule
from bench.harness.usage import read_cpu_s
from engine.exit_codes import EngineStopped, ExitCode
from operations.cluster_watch.metrics import ScrapedMetrics
from operations.cluster_watch.watch import scrape
from postingengine.v1.admin_service_pb2 import SplitAccountRequest

SPLIT_WINDOW_S: Final = 3
AUTOMATIC_SPLITS_CONFIG: Final = f"\nhot_accounts: {{policy: automatic, window_s: {SPLIT_WINDOW_S}}}\n"
"""The default policy with shorter windows, so that the splits take seconds instead of minutes."""
LIGHT_LOAD_S: Final = 1.5
"""How long a light load runs without limits before each round, while the clients connect to the leaders."""
FIRST_LIGHT_LOAD_S: Final = 4.0
"""The same time for a cluster's first round of a mix, whose calls also make the servers load their code."""
LIGHT_CALLERS: Final = 8
"""Callers per connection of that load.

A full load would starve the unlimited processes. Clients would then take a leader for unresponsive, and avoid it for
longer than a whole round lasts by their slow clocks.
"""
SPLIT_DIRECTORY_S: Final = 10.0
"""The time after which every router has read the directory of split accounts again."""
SPLIT_CALLERS: Final = 64
"""Callers per client while the accounts are split."""
REST_S: Final = 0.5
"""The pause before a round, in which the replicas save and index the earlier transfers."""
START_DELAY_S: Final = 0.05


class ClusterRun:
    """One wallet on one cluster. Its methods raise `EngineStopped` if a measurement would be invalid."""

    def __init__(
        self,
        cluster: tuple[TargetCluster, BenchCluster],
        shape: Shape,
        options: LoadOptions,
        limit: CpuLimit,
        clock: SlowClock,
        *,
        is_base: bool,
    ) -> None:
        """`clock` must be the clock that the cluster was started with."""
        (self._cluster, self._local), self._shape, self._is_base = cluster, shape, is_base
        self._options, self._limit, self._clock = options, limit, clock

    def measure(self, wallet: Wallet, ledger_code: str, loads: Sequence[Load]) -> list[Measurement]:
        """Create the wallet, measure every round of the loads, and then check every balance."""
        cluster, measurements = self._cluster, list[Measurement]()
        connector = ClientConnector(cluster.target, cluster.addresses, ledger_code)
        session = Session(EngineSystem(connector, cluster.ledger), wallet, cluster.target.deadline)
        for has_batches, similar_loads in groupby(loads, lambda load: load.batch is not None):
            count = self._options.count_processes(self._shape)
            connectors = assign_routers(connector._replace(connections=self._options.connections), count)
            with session.connect_processes(connectors, run_batch_job if has_batches else run_job) as clients:
                for load in similar_loads:
                    measurements += self._measure_rounds(session, wallet, clients, load, is_first=not measurements)
        if (check := session.check()).status != "passed":
            raise EngineStopped(
                ExitCode.CHECK_FAILED if check.status == "failed" else ExitCode.INCOMPLETE, check.message
            )
        return measurements

    def _measure_rounds(
        self, session: Session, wallet: Wallet, clients: Sequence[LoadProcess], load: Load, *, is_first: bool
    ) -> Iterator[Measurement]:
        options, split_shops = self._options, self._options.count_split_shops(load.layout)
        light_callers = 1 if load.batch else LIGHT_CALLERS * options.connections
        if is_first and self._shape.groups > 1 and split_shops is not None:
            self._split_accounts(wallet, load.layout, split_shops)
        if is_first and not load.batch:  # Each connection must find every leader.
            duration_s = FIRST_LIGHT_LOAD_S * options.connections**0.5 - LIGHT_LOAD_S
            self._run_unlimited(session, clients, load, light_callers, duration_s)
        if options.splits_automatically(self._shape, load.layout):
            self._run_unlimited(session, clients, load, SPLIT_CALLERS, options.split_time_s)
        for number in range(options.rounds):
            if not (load.batch and number):  # Batches need no connection to a leader, and would leave work behind.
                self._run_unlimited(session, clients, load, light_callers, LIGHT_LOAD_S)
            time.sleep(REST_S)
            try:
                yield self._measure_round(session, clients, load)
            except OSError as error:
                message = f"a process ended during the measurement ({error}): check the machine's free memory"
                raise EngineStopped(ExitCode.FAILED, message) from error

    def _run_unlimited(
        self, session: Session, clients: Sequence[LoadProcess], load: Load, callers_max: int, duration_s: float
    ) -> None:
        now_s = self._clock.to_slow(time.monotonic())
        self._start_load(clients, load, now_s, now_s, now_s + duration_s, callers_max=callers_max)
        self._collect(session, clients, load, duration_s)

    def _split_accounts(self, wallet: Wallet, layout: Layout, shop_count: int) -> None:
        banks = [] if layout.splits_automatically else wallet.banks
        with self._cluster.target.connect() as server:
            for account in (wallet.fees, *banks, *wallet.shops[:shop_count]):
                request = SplitAccountRequest(account=account.bytes, buckets=self._shape.groups)
                server.call(server.admin.SplitAccount, request)
        time.sleep(SPLIT_DIRECTORY_S)

    def _measure_round(self, session: Session, clients: Sequence[LoadProcess], load: Load) -> Measurement:
        options, speed, before = self._options, self._clock.speed, self._scrape_replicas()
        leaders = [pid for pid, metrics in before.items() if metrics.total("is_leader")]
        followers, routers = [pid for pid in before if pid not in leaders], self._local.router_pids
        machines: list[Machine] = [*zip(routers, leaders, strict=False), *([pid] for pid in followers)]
        client_pids = [client.pid for client in clients]
        with self._limit.apply(machines, client_pids):
            start_s = time.monotonic() + START_DELAY_S
            begin_s, end_s = start_s + options.warm_up_s, start_s + options.warm_up_s + options.duration_s
            slow_start_s, measured_s = self._clock.slow_down(start_s, end_s), options.duration_s * speed
            slow_begin_s = slow_start_s + options.warm_up_s * speed
            _sleep_until(start_s)
            self._start_load(clients, load, slow_start_s, slow_begin_s, slow_begin_s + measured_s)
            _sleep_until(begin_s)
            cpu_before_s, ticks = {pid: read_cpu_s(pid) for pid in (*before, *routers, *client_pids)}, read_cpu_ticks()
            _sleep_until(end_s)
            cpu_s = {pid: read_cpu_s(pid) - used_s for pid, used_s in cpu_before_s.items()}
            host_busy = read_cpu_ticks().busy_share_since(ticks)
        tally, after = self._collect(session, clients, load), self._scrape_replicas()
        if not (posted := tally.completed.total()):
            raise EngineStopped(ExitCode.FAILED, f"{self._shape} completed nothing of {load}: raise --duration")

        def count(name: str, pids: Sequence[int] = leaders, **labels: str) -> float:
            return sum(
                (after[pid].total(name, **labels) or 0) - (before[pid].total(name, **labels) or 0) for pid in pids
            )

        crossing, local = (count("journal_rows_total", step=step) for step in ("decide", "local"))
        counts_requests = all(metrics.total("requests_total") is not None for metrics in after.values())
        return Measurement(
            *self._shape,
            self._is_base,
            str(load),
            "" if load.batch else load.mix.name,
            load.batch or 1,
            posted,
            measured_s,
            CpuUse(
                sum(cpu_s[pid] for pid in routers),
                sum(cpu_s[pid] for pid in leaders),
                sum(cpu_s[pid] for pid in followers),
                max(sum(cpu_s[pid] for pid in machine) for machine in machines),
                round(count("leader_changes_total", list(before))),
            ),
            round(crossing / max(1, crossing + local), 3),
            summarize_tally(tally, load.mix, None, measured_s, None, 0.0).total.latency_ms,
            round(1000 * count("commit_index") / tally.total, 2),
            round(1000 * count("requests_total") / tally.total, 2) if counts_requests else None,
            self._count_split_accounts(),
            host_busy,
            load.layout.name,
            options.warm_up_s * speed,
            round(max(cpu_s[pid] for pid in client_pids) / options.duration_s, 3),
        )

    def _start_load(
        self,
        clients: Sequence[LoadProcess],
        load: Load,
        start_s: float,
        begin_s: float,
        end_s: float,
        *,
        callers_max: int | None = None,
    ) -> None:
        """Let the clients run a load. The times are slow, and the warm-up lasts until `begin_s`."""
        options, mix = self._options, self._options.build_mix(load)
        callers = options.count_callers(self._shape, load)
        for index, client in enumerate(clients):
            calls_per_s = options.rate and options.rate / len(clients) / (load.batch or 1)
            schedule = Schedule(calls_per_s, start_s, end_s, index / len(clients)) if calls_per_s else None
            turn = Turn(mix, min(callers, callers_max or callers), begin_s, end_s, schedule)
            cross_share = options.cross_share if self._shape.groups > 1 else None
            client.send(BatchTurn(turn, self._cluster.ledger, load.batch, cross_share) if load.batch else turn)

    def _collect(self, session: Session, clients: Sequence[LoadProcess], load: Load, wait_s: float = 0.0) -> Tally:
        time.sleep(wait_s)
        if (tally := session.collect(clients)).failures:
            problem = f"{self._shape} failed to serve {load} ({'; '.join(tally.failures)})"
            raise EngineStopped(ExitCode.REFUSED, f"{problem}: lower --concurrency")
        return tally

    def _scrape_replicas(self) -> dict[int, ScrapedMetrics]:
        """Return each replica's metrics by process id, in the order of the groups."""
        scrapes = scrape(self._local.metrics)
        if len(scrapes) < len(self._local.metrics):
            raise EngineStopped(ExitCode.FAILED, "a replica did not report its metrics: stop other work, and repeat")
        return {pid: scrapes[address] for pid, address in zip(self._local.node_pids, self._local.metrics, strict=True)}

    def _count_split_accounts(self) -> int:
        scrapes = scrape(self._local.router_metrics).values()
        return round(max((metrics.total("router_split_accounts") or 0 for metrics in scrapes), default=0))


def assign_routers(connector: ClientConnector, count: int) -> list[ClientConnector]:
    """Return the connectors of `count` clients, with an equal part of the routers each.

    Clients that know all routers gather at a few of them, whose machines then limit the whole cluster.
    """
    routers = connector.addresses
    return [connector._replace(addresses=routers[index % len(routers) :: count]) for index in range(count)]


def _sleep_until(real_s: float) -> None:
    time.sleep(max(0.0, real_s - time.monotonic()))
