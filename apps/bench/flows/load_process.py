"""The main module of a load process for flows, and its messages.

1. The parent sends a `Job`. The process reads one balance, and responds with `READY` or with a `Failure`.
2. The parent sends any number of `Turn`s, and the process responds to each with a `Tally`. `STOP_SIGNAL` ends a turn
   early. A message could not, because a blocking client never lets the event loop run.
3. The parent sends None. The process retries its unresolved writes, sends a `Completion` and exits.
"""

import asyncio
import contextlib
import gc
import signal
import sys
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

import uvloop

from apps.bench.flows.callers import Callers
from apps.bench.flows.catalog import Flows
from apps.bench.flows.ledger import Connector, RequestFailed
from apps.bench.flows.wallet import BalanceChanges, Wallet
from apps.bench.load_process import READY, Failure
from apps.common.child_process import exit_with_parent
from postingengine import Fault

STOP_SIGNAL: Final = signal.SIGUSR1


class Job(NamedTuple):
    """The connection of one load process, and the arguments of its `Flows`."""

    connector: Connector
    wallet: Wallet
    process: int
    preloaded_at_ns: int


class Completion(NamedTuple):
    """The balance changes that a process has caused, and the number of its writes that still have no outcome."""

    changes: BalanceChanges
    unresolved_count: int


def main() -> None:
    """Run one job. The arguments are the parent's process id and the file descriptor of the socket."""
    parent_pid, descriptor = map(int, sys.argv[1:])
    exit_with_parent(parent_pid)
    with Connection(descriptor) as parent, contextlib.suppress(EOFError, ConnectionError):
        uvloop.run(_run_job(parent.recv(), parent))


async def _run_job(job: Job, parent: Connection) -> None:
    async with job.connector.connect() as ledger:
        try:
            await ledger.read_balance(job.wallet.bank)  # This also fails on a gateway of another cluster.
        except (Fault, RequestFailed) as error:
            parent.send(Failure(str(error)))
            return
        flows = Flows(ledger, job.wallet, job.process, job.preloaded_at_ns)
        callers = Callers(flows)
        signal.signal(STOP_SIGNAL, lambda *_: callers.stop())
        gc.freeze()  # A collection of all imported modules would pause the load for tens of milliseconds.
        parent.send(READY)
        while (turn := await asyncio.to_thread(parent.recv)) is not None:
            parent.send(await callers.run(turn))
        await flows.resolve_writes()
        parent.send(Completion(flows.changes, len(flows.unresolved_writes)))
