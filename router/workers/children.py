"""The main functions of the supervisor's child processes: the workers and the metrics process."""

import asyncio
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from engine.config import ClusterConfig, RouterConfig, metrics_address
from engine.process.process import ProcessLifetime, finish_startup
from engine.rpc.tls.certificates import load_security, router_name, watch_certificates
from engine.telemetry.metrics_server import MetricsServer
from router.hot_restart import SHARE_PORTS_SIGNAL, attract_connections, find_listening_sockets, share_ports
from router.server import Router
from router.workers.metrics import CombinedMetrics, MetricsChannel
from router.workers.shared_state import SharedState, Worker

TAKE_OVER_SIGNAL: Final = signal.SIGURG
"""The signal that makes a child steer new connections away from the router that is being replaced.

The kernel sends it only to a process that asks for it, and a process without a handler ignores it.
"""
HEARTBEAT_INTERVAL_S: Final = 0.5


class RouterSetup(NamedTuple):
    """Everything that a child process inherits from the supervisor."""

    config: ClusterConfig
    number: int
    """The router's index in cluster.yml."""
    file: Path
    shared: SharedState
    channels: Sequence[MetricsChannel]
    joins: bool
    """Whether other processes are already serving the router's ports."""

    @property
    def section(self) -> RouterConfig:
        """The router's entry in cluster.yml."""
        return self.config.routers[self.number]


async def run_worker(setup: RouterSetup, number: int) -> None:
    """Run one worker until SIGTERM or SIGINT. Raises `EngineStopped`."""
    lifetime = ProcessLifetime()
    lifetime.watch_signals()
    heartbeat = asyncio.create_task(_beat(setup.shared, number))
    router = Router(
        setup.config, setup.section, joins=setup.joins, file=setup.file, worker=Worker(number, setup.shared)
    )
    await router.start()
    setup.channels[number].serve(router.collect_metrics)
    await _serve_until_shutdown(setup, number, lifetime, listeners_per_port=setup.shared.count)
    await router.stop()
    heartbeat.cancel()


async def run_metrics_process(setup: RouterSetup) -> None:
    """Serve the metrics of all workers until SIGTERM or SIGINT. Raises `EngineStopped`."""
    lifetime, number = ProcessLifetime(), setup.shared.count
    lifetime.watch_signals()
    heartbeat = asyncio.create_task(_beat(setup.shared, number))
    security = load_security(setup.config, router_name(setup.number))
    metrics = CombinedMetrics(setup.channels, setup.shared)
    server = MetricsServer(str(metrics_address(setup.section)), metrics.collect, security, adds_process_metrics=False)
    await server.start(joins=True)
    with watch_certificates(security):
        await _serve_until_shutdown(setup, number, lifetime, listeners_per_port=1)
    await server.stop()
    heartbeat.cancel()


async def check_certificate(setup: RouterSetup) -> None:
    """Raise `EngineStopped` if the router's certificate cannot be loaded."""
    load_security(setup.config, router_name(setup.number))


async def _serve_until_shutdown(
    setup: RouterSetup, number: int, lifetime: ProcessLifetime, *, listeners_per_port: int
) -> None:
    """Report that this process listens, and take part in hot restarts until shutdown is requested."""
    loop, descriptors, takeovers = asyncio.get_running_loop(), find_listening_sockets(), list[asyncio.Task[None]]()

    def take_over() -> None:
        takeovers.append(loop.create_task(attract_connections(descriptors, listeners_per_port)))

    loop.add_signal_handler(SHARE_PORTS_SIGNAL, share_ports, descriptors)
    loop.add_signal_handler(TAKE_OVER_SIGNAL, take_over)
    finish_startup()
    setup.shared.is_listening[number] = 1
    await lifetime.wait_for_shutdown()
    for task in takeovers:
        task.cancel()


async def _beat(shared: SharedState, number: int) -> None:
    while True:
        shared.heartbeats[number] += 1
        await asyncio.sleep(HEARTBEAT_INTERVAL_S)
