"""Runs one generator's part of a benchmark: it opens the accounts, sends the load and checks the balances.

1. Each load process connects to the cluster, and reports that it is ready.
2. The generator sends the Unix time at which the warm-up begins.
3. Each process sends its count of posted transfers twice per second. Any further message to it ends its load.
4. Each process sends a `_Completion` and exits.
"""

import asyncio
import os
import platform
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.metadata import version
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

import click

from bench.harness.accounts import HOT, RunAccounts, check_balances, open_accounts, require_unused_run
from bench.harness.balances import IntArray
from bench.harness.load import Load, Share
from bench.harness.load_process import build_connection_error, report_ready
from bench.harness.machine import MachineConditions
from bench.harness.plan import Plan
from bench.harness.process_pool import LoadProcess, start_load_processes, wait_for_messages
from bench.harness.progress import show_load_progress
from bench.harness.results import BalanceCheck, GeneratorResult, ProcessResult
from bench.harness.scheduler import create_precise_runner
from bench.harness.traffic import require_placement
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.target import ClusterTarget
from postingengine import AsyncClient, Client, Fault

STOP: Final = "stop"
PROGRESS_INTERVAL_S: Final = 0.5
START_DELAY_S: Final = 0.1
"""Time for the start message to reach every load process."""
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class TargetCluster(NamedTuple):
    """The cluster that a generator loads."""

    target: ClusterTarget
    addresses: tuple[str, ...]
    """The routers that receive the load."""
    cluster_id: str
    description: str
    ledger: int


class _Job(NamedTuple):
    """The work of one load process."""

    target: ClusterTarget
    addresses: tuple[str, ...]
    plan: Plan
    accounts: RunAccounts
    share: Share


class _Completion(NamedTuple):
    """The measurements of a load process, and the balance changes that its transfers should have caused."""

    result: ProcessResult
    changes: IntArray


def run_generator(
    cluster: TargetCluster,
    plan: Plan,
    generator: int = 1,
    processes: int = 1,
    *,
    prepare_hot_account: Callable[[bytes], None] | None = None,
) -> GeneratorResult:
    """Run a generator in the main thread. Raises `EngineStopped` if the load cannot begin.

    `prepare_hot_account` receives the id of the funded hot account.
    """
    target = cluster.target
    with Client(cluster.addresses, credentials=target.load_identity(), timeout_s=target.deadline) as client:
        try:
            require_unused_run(client, plan, generator)
            accounts = open_accounts(client, plan, generator, cluster.ledger)
        except Fault as fault:
            code = ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED
            raise EngineStopped(
                code,
                f"the accounts could not be opened: {fault.told.message}"
                "; check the cluster with `posting-engine describe`, and run this again",
            ) from fault
        for stream in plan.streams:
            require_placement(stream, accounts)
        if prepare_hot_account is not None:
            prepare_hot_account(accounts.ids[HOT].tobytes())
        shares = [Share(generator, process, processes) for process in range(processes)]
        jobs = [_Job(target, _rotate_addresses(cluster.addresses, share), plan, accounts, share) for share in shares]
        with start_load_processes(_run_job, jobs) as pool:
            for process in pool:
                process.receive(target.deadline)
            conditions = MachineConditions()
            start_at = _choose_start(plan)
            completions = _follow_load(pool, plan, start_at, target.deadline)
        machine = conditions.figures()
        machine |= {"host": platform.node(), "cores": os.cpu_count() or 0, "version": version("posting-engine")}
        results = [completion.result for completion in completions]
        if unknown := sum(result.unknown for result in results):
            problem = f"the outcome of {unknown:,} transfers is still unknown"
            check = BalanceCheck(plan.count_customers(generator), problem=problem)
        else:
            changes = sum((completion.changes for completion in completions[1:]), completions[0].changes)
            check = check_balances(client, plan, accounts, changes, target.deadline)
    return GeneratorResult(generator, cluster.cluster_id, cluster.description, start_at, machine, results, check)


def _rotate_addresses(addresses: tuple[str, ...], share: Share) -> tuple[str, ...]:
    """Give each process a different first router."""
    first = ((share.generator - 1) * share.processes + share.process) % len(addresses)
    return addresses[first:] + addresses[:first]


def _choose_start(plan: Plan) -> float:
    if plan.start_at is None:
        return time.time() + START_DELAY_S
    if (late_s := time.time() - plan.start_at) > 0:
        raise EngineStopped(
            ExitCode.USAGE,
            f"the accounts were ready {late_s:.1f} s after --start-at, so this generator sent no load: "
            "start all generators again with a later time and a new --run",
        )
    return plan.start_at


def _follow_load(pool: list[LoadProcess], plan: Plan, start_at: float, deadline_s: float) -> list[_Completion]:
    def send_to_all(message: object) -> None:
        for process in pool:
            process.send(message)

    posted, completions = dict.fromkeys(pool, 0), dict[LoadProcess, _Completion]()
    send_to_all(start_at)
    with stop_on_first_signal(partial(send_to_all, STOP)), show_load_progress(plan, start_at) as show_progress:
        while running := [process for process in pool if process not in completions]:
            for process in wait_for_messages(running, deadline_s):
                if isinstance(message := process.receive(), _Completion):
                    completions[process] = message
                else:
                    posted[process] = message
            show_progress(sum(posted.values()))
    return [completions[process] for process in pool]


def _run_job(job: _Job, generator: Connection) -> None:
    with create_precise_runner() as runner:  # A rounded timer would count as latency.
        runner.run(_send_load(job, generator))


async def _send_load(job: _Job, generator: Connection) -> None:
    loop, deadline_s = asyncio.get_running_loop(), job.target.deadline
    async with AsyncClient(job.addresses, credentials=job.target.load_identity(), timeout_s=deadline_s) as client:
        try:
            await client.accounts([job.accounts.ids[HOT].tobytes()])
        except Fault as fault:
            raise build_connection_error(fault) from fault
        load = Load(client.post_batch, job.plan, job.accounts, job.share, deadline_s)
        report_ready(generator)
        start_at = await asyncio.to_thread(generator.recv)
        running = asyncio.create_task(load.run(start_at - time.time()))

        def stop() -> None:
            loop.remove_reader(generator.fileno())
            load.stop()

        loop.add_reader(generator.fileno(), stop)
        while not running.done():
            await asyncio.wait([running], timeout=PROGRESS_INTERVAL_S)
            generator.send(load.posted)
        generator.send(_Completion(running.result(), load.changes))


@contextmanager
def stop_on_first_signal(stop_load: Callable[[], None]) -> Iterator[None]:
    """Make the first Ctrl-C or SIGTERM end only the load, so that the results so far are still checked and reported."""

    def stop(*_: object) -> None:
        handlers.close()
        stop_load()
        click.echo("Ending the load and checking the balances. Press Ctrl-C again to quit without results.", err=True)

    with ExitStack() as handlers:
        for number in STOP_SIGNALS:
            handlers.callback(signal.signal, number, signal.getsignal(number))
            signal.signal(number, stop)
        yield
