"""The main module of a load process, and the messages that it exchanges with its parent over a socket pair.

The load runs in processes of its own, so that it can use several cores and the progress bar cannot delay a call.

1. The parent sends a `Job`. The process connects to the cluster, and responds with `READY` or with a `Failure`.
2. The parent sends the Unix time at which the warm-up begins.
3. The process sends its count of posted transfers twice per second. Any further message from the parent ends the load.
4. The process sends a `Completion` and exits.
"""

import asyncio
import contextlib
import gc
import sys
import time
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

from apps.bench.accounts import HOT, IntArray, RunAccounts
from apps.bench.load import Load, Share
from apps.bench.plan import Plan
from apps.bench.results import ProcessResult
from apps.bench.scheduler import create_precise_runner
from apps.common.child_process import exit_with_parent
from apps.common.target import ClusterTarget
from postingengine import AsyncClient, Fault

READY: Final = "ready"
STOP: Final = "stop"
PROGRESS_INTERVAL_S: Final = 0.5


class Job(NamedTuple):
    """The work of one load process."""

    target: ClusterTarget
    addresses: tuple[str, ...]
    plan: Plan
    accounts: RunAccounts
    share: Share


class Failure(NamedTuple):
    """The reason why a load process could not reach the cluster."""

    message: str


class Completion(NamedTuple):
    """The measurements of a load process, and the balance changes that its transfers should have caused."""

    result: ProcessResult
    changes: IntArray


def main() -> None:
    """Run one job. The arguments are the parent's process id and the file descriptor of the socket."""
    parent_pid, descriptor = map(int, sys.argv[1:])
    exit_with_parent(parent_pid)
    runner = create_precise_runner()  # A rounded timer would count as latency.
    with Connection(descriptor) as parent, runner, contextlib.suppress(EOFError, ConnectionError):
        runner.run(_run_job(parent.recv(), parent))


async def _run_job(job: Job, parent: Connection) -> None:
    loop, deadline_s = asyncio.get_running_loop(), job.target.deadline
    async with AsyncClient(job.addresses, credentials=job.target.load_identity(), timeout_s=deadline_s) as client:
        try:
            await client.accounts([job.accounts.ids[HOT].tobytes()])
        except Fault as fault:
            parent.send(Failure(str(fault)))
            return
        load = Load(client.post_batch, job.plan, job.accounts, job.share, deadline_s)
        gc.freeze()  # A collection of all imported modules would pause the load for tens of milliseconds.
        parent.send(READY)
        start_at = await asyncio.to_thread(parent.recv)
        running = asyncio.create_task(load.run(start_at - time.time()))

        def stop() -> None:
            loop.remove_reader(parent.fileno())
            load.stop()

        loop.add_reader(parent.fileno(), stop)
        while not running.done():
            await asyncio.wait([running], timeout=PROGRESS_INTERVAL_S)
            parent.send(load.posted)
        parent.send(Completion(running.result(), load.changes))
