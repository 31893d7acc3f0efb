"""Combines the metrics of all workers, so that the router's endpoint has the same series as that of a single process.

For each scrape, the metrics process sends every worker one end of a new socket pair, and the worker writes its metrics
to that socket. Counters never decrease when a worker is restarted, because the last values of its predecessor stay in
the sum. Prometheus would read a decrease as a reset, and count the totals of all other workers a second time.
"""

import asyncio
import contextlib
import os
import pickle
import socket
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from prometheus_client import ProcessCollector
from prometheus_client.metrics_core import CounterMetricFamily, Metric
from prometheus_client.samples import Sample

from engine.process.metrics import PREFIX, counter, gauge
from engine.telemetry.metrics_server import MetricsSource
from router.workers.shared_state import SharedState

RESPONSE_S_MAX: Final = 1.0
"""How long a scrape waits for a worker. The previous values of a slower worker are used instead."""
CPU_METRIC: Final = "process_cpu_seconds"
START_TIME_METRIC: Final = "process_start_time_seconds"
_CUMULATIVE_TYPES: Final = frozenset({"counter", "histogram"})
_UNSUMMED_GAUGES: Final = frozenset(
    PREFIX + name for name in ("router_split_accounts", "capacity_used", "capacity_limit", "roles_enforced")
)
"""Gauges that describe the cluster, or a limit that each worker has by itself. The largest value is reported."""


class MetricsChannel:
    """Carries requests for metrics to one worker. The supervisor creates it, so it outlives restarts of both ends."""

    def __init__(self) -> None:
        self._sender, self._receiver = socket.socketpair(type=socket.SOCK_DGRAM)
        self._sender.setblocking(False)
        self._receiver.setblocking(False)
        self._responses: set[asyncio.Task[None]] = set()

    def serve(self, collect: MetricsSource) -> None:
        """Respond to requests on the running event loop. The worker calls this."""
        asyncio.get_running_loop().add_reader(self._receiver, self._accept, collect)

    async def fetch(self) -> _Snapshot | None:
        """Return the worker's metrics, or None if it does not respond in time."""
        own_end, worker_end = socket.socketpair()
        reader, writer = await asyncio.open_unix_connection(sock=own_end)
        try:
            with worker_end:
                socket.send_fds(self._sender, [b"?"], [worker_end.fileno()])
            async with asyncio.timeout(RESPONSE_S_MAX):
                # Only processes that were forked from this router's supervisor can write to the socket.
                snapshot: _Snapshot = pickle.loads(await reader.read())
        except OSError, EOFError, pickle.UnpicklingError:
            return None
        finally:
            writer.close()
        return snapshot

    def _accept(self, collect: MetricsSource) -> None:
        with contextlib.suppress(BlockingIOError):
            for descriptor in socket.recv_fds(self._receiver, 1, 1)[1]:
                task = asyncio.create_task(_respond(socket.socket(fileno=descriptor), collect))
                self._responses.add(task)
                task.add_done_callback(self._responses.discard)


class _Snapshot(NamedTuple):
    pid: int
    metrics: list[Metric]


async def _respond(connection: socket.socket, collect: MetricsSource) -> None:
    with connection, contextlib.suppress(OSError):  # The scrape may have timed out.
        connection.setblocking(False)
        snapshot = _Snapshot(os.getpid(), [*await collect(), *ProcessCollector(registry=None).collect()])
        async with asyncio.timeout(RESPONSE_S_MAX):
            await asyncio.get_running_loop().sock_sendall(connection, pickle.dumps(snapshot))


class CombinedMetrics:
    """Collects the metrics of all workers, including the standard `process_` metrics."""

    def __init__(self, channels: Sequence[MetricsChannel], shared: SharedState) -> None:
        self._channels, self._shared = channels, shared
        self._latest = [_Snapshot(0, []) for _ in channels]
        self._retired: list[list[Metric]] = [[] for _ in channels]
        """For each worker, the sum of the counters and histograms of the processes that it has replaced."""
        self._scrape: asyncio.Task[None] | None = None

    async def collect(self) -> Iterable[Metric]:
        """Return the combined metrics. Concurrent scrapes share their requests, so that no value goes backwards."""
        if self._scrape is None or self._scrape.done():
            self._scrape = asyncio.create_task(self._refresh())
        await asyncio.shield(self._scrape)
        per_worker = [
            sum_metrics([*retired, *latest.metrics])
            for retired, latest in zip(self._retired, self._latest, strict=True)
        ]
        totals = sum_metrics(metric for metrics in per_worker for metric in metrics if metric.name != START_TIME_METRIC)
        # Counters can restart only together with this process, so its start time describes them.
        start_time = [
            metric for metric in ProcessCollector(registry=None).collect() if metric.name == START_TIME_METRIC
        ]
        return [*totals, *start_time, *self._describe_workers(per_worker)]

    async def _refresh(self) -> None:
        await asyncio.gather(*map(self._refresh_worker, range(len(self._channels))))

    async def _refresh_worker(self, number: int) -> None:
        is_listening, previous = self._shared.is_listening[number], self._latest[number]
        cumulative = [metric for metric in previous.metrics if metric.type in _CUMULATIVE_TYPES]
        if not is_listening:
            self._latest[number] = previous._replace(metrics=cumulative)
        elif (snapshot := await self._channels[number].fetch()) is not None:
            if snapshot.pid != previous.pid:
                self._retired[number] = sum_metrics([*self._retired[number], *cumulative])
            self._latest[number] = snapshot

    def _describe_workers(self, per_worker: Sequence[Sequence[Metric]]) -> Iterator[Metric]:
        shared = self._shared
        yield gauge(
            "router_workers",
            "Worker processes that are serving, in a router with several processes.",
            sum(shared.is_listening[: shared.count]),
        )
        yield counter("router_worker_restarts", "Worker processes that died and were restarted.", sum(shared.restarts))
        cpu = CounterMetricFamily(PREFIX + "router_worker_cpu_seconds", "CPU time by worker.", labels=("worker",))
        requests = CounterMetricFamily(PREFIX + "router_worker_requests", "Requests by worker.", labels=("worker",))
        for number, metrics in enumerate(per_worker):
            for family, source in ((cpu, CPU_METRIC), (requests, PREFIX + "router_requests")):
                samples = (sample for metric in metrics if metric.name == source for sample in metric.samples)
                family.add_metric((str(number),), sum(sample.value for sample in samples))
        yield from (cpu, requests)


def sum_metrics(metrics: Iterable[Metric]) -> list[Metric]:
    """Merge metrics that have the same name, by adding up the samples that have the same labels."""
    families: dict[str, tuple[Metric, dict[object, Sample]]] = {}
    for metric in metrics:
        _, samples = families.setdefault(metric.name, (Metric(metric.name, metric.documentation, metric.type), {}))
        for sample in metric.samples:
            key = (sample.name, *sample.labels.items())
            samples[key] = _add_samples(samples[key], sample) if key in samples else sample
    for family, samples in families.values():
        family.samples = list(samples.values())
    return [family for family, _ in families.values()]


def _add_samples(first: Sample, second: Sample) -> Sample:
    value = max(first.value, second.value) if first.name in _UNSUMMED_GAUGES else first.value + second.value
    exemplars = filter(None, (first.exemplar, second.exemplar))
    newest_exemplar = max(exemplars, key=lambda exemplar: float(exemplar.timestamp or 0), default=None)
    return first._replace(value=value, exemplar=newest_exemplar)
