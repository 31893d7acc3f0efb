"""Runs a mix from the concurrent callers of one process, and counts the flows and their latencies.

1. The process reads one balance, and reports that it is ready.
2. The benchmark sends any number of `Turn`s, and the process responds to each with a `Tally`. `STOP_SIGNAL` ends a turn
   early. A message could not, because a blocking client never lets the event loop run.
3. The benchmark sends None. The process retries its unresolved writes, sends a `Completion` and exits.
"""

import asyncio
import itertools
import random
import signal
import time
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

import numpy as np
import uvloop

from bench.harness.flows.busy_bank import BusyBank, ContendedFlows
from bench.harness.flows.catalog import Flows, WrongResponse
from bench.harness.flows.ledger import Connector, RequestFailed
from bench.harness.flows.mix import Mix
from bench.harness.flows.wallet import BalanceChanges, Wallet
from bench.harness.load_process import build_connection_error, report_ready
from bench.harness.plan import Arrivals
from bench.harness.schedule import Schedule
from bench.harness.scheduler import Scheduler, Start
from postingengine import Fault

STOP_SIGNAL: Final = signal.SIGUSR1
UNRESOLVED_WRITES_MAX: Final = 10_000
"""A process stops its load after this many failed writes, because it must keep each for a retry."""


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


class Turn(NamedTuple):
    """One process's part of a measurement. Times are on `time.monotonic`, which all processes of a machine share."""

    mix: Mix
    callers: int
    begin_s: float
    """The end of the warm-up."""
    end_s: float
    schedule: Schedule | None = None
    """The due times of a fixed rate, or None for full speed."""
    arrivals: Arrivals = "even"

    def draw_due_times(self, seeds: random.Random) -> Iterator[float] | None:
        """Return the start times of the flows, or None for full speed."""
        if self.schedule is None:
            return None
        if self.arrivals == "even":
            return self.schedule.even_times()
        # The warm-up is drawn separately, so that the measured time gets exactly the requested number of flows.
        rng = np.random.default_rng(seeds.getrandbits(64))
        parts = self.schedule._replace(end_s=self.begin_s), self.schedule._replace(begin_s=self.begin_s)
        return itertools.chain.from_iterable(part.poisson_times(rng) for part in parts)


@dataclass
class Tally:
    """The counts of one measurement. Only `completed`, `by_second` and the latencies exclude the warm-up."""

    completed: Counter[str] = field(default_factory=Counter)
    """The flows that succeeded during the measured time, by name."""
    latencies_us: defaultdict[str, Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    """How often each latency occurred, by flow. Flows that failed, or that ended after the measured time, count too."""
    failures: Counter[str] = field(default_factory=Counter)
    wrong_responses: Counter[str] = field(default_factory=Counter)
    outcomes: Counter[str] = field(default_factory=Counter)
    """See `Flows.outcomes`."""
    total: int = 0
    """All flows that succeeded."""
    by_second: Counter[int] = field(default_factory=Counter)
    """The flows of `completed`, by the second in which they ended."""

    def record(self, name: str, turn: Turn, began_s: float, *, has_succeeded: bool) -> None:
        """Count a flow that has just ended."""
        self.total += has_succeeded
        if (ended_s := time.monotonic()) >= turn.begin_s:
            self.latencies_us[name][int((ended_s - began_s) * 1e6)] += 1
            if has_succeeded and ended_s <= turn.end_s:
                self.completed[name] += 1
                self.by_second[int(ended_s - turn.begin_s)] += 1

    def add(self, other: Tally) -> None:
        """Add the counts of another process."""
        self.total += other.total
        self.completed.update(other.completed)
        self.by_second.update(other.by_second)
        self.failures.update(other.failures)
        self.outcomes.update(other.outcomes)
        self.wrong_responses.update(other.wrong_responses)
        for flow, counts in other.latencies_us.items():
            self.latencies_us[flow].update(counts)


class Callers:
    """The callers of one process. Use them only on the event loop, except for `stop`."""

    def __init__(self, flows: Flows) -> None:
        self._flows, self._is_stopped = flows, False
        self._scheduler = Scheduler(0)

    def stop(self) -> None:
        """Start no more flows. A signal handler may call this method."""
        self._is_stopped = True
        self._scheduler.stop()

    async def run(self, turn: Turn) -> Tally:
        """Run flows until the end of the turn, and wait for the flows in progress."""
        tally, self._scheduler = Tally(), Scheduler(turn.callers, turn.end_s)
        self._flows.outcomes = tally.outcomes
        due_times_s = turn.draw_due_times(self._flows.random)
        await self._scheduler.run(self._draw_flows(turn.mix), partial(self._call, turn, tally), due_times_s)
        return tally

    def _draw_flows(self, mix: Mix) -> Iterator[str]:
        names, thresholds = list(mix.shares), list(itertools.accumulate(mix.shares.values()))[:-1]
        while not self._is_stopped and len(self._flows.unresolved_writes) < UNRESOLVED_WRITES_MAX:
            yield names[bisect(thresholds, self._flows.random.random())]

    async def _call(self, turn: Turn, tally: Tally, name: str, start: Start) -> None:
        # A wait for a free caller counts as latency. A timer's rounding to milliseconds, up or down, does not.
        began_s, has_succeeded = min(start.awake_s, time.monotonic()), False
        try:
            began_s, has_succeeded = await self._flows.catalog[name](self._flows) or began_s, True
        except WrongResponse as error:
            tally.wrong_responses[f"{name}: {error}"] += 1
        except RequestFailed as error:
            tally.failures[f"{name}: {error}"] += 1
        except Fault as fault:
            tally.failures[f"{name}: {fault.reason or fault.told.code.name}"] += 1
        tally.record(name, turn, began_s, has_succeeded=has_succeeded)


def run_job(job: Job, benchmark: Connection) -> None:
    """Run the benchmark's turns in a load process."""
    uvloop.run(_run_turns(job, benchmark))


async def _run_turns(job: Job, benchmark: Connection) -> None:
    async with job.connector.connect() as ledger:
        try:
            await ledger.read_balance(job.wallet.bank)  # This also fails on a gateway of another cluster.
        except (Fault, RequestFailed) as error:
            raise build_connection_error(error) from error
        flows_type = ContendedFlows if isinstance(job.wallet, BusyBank) else Flows
        flows = flows_type(ledger, job.wallet, job.process, job.preloaded_at_ns)
        callers = Callers(flows)
        signal.signal(STOP_SIGNAL, lambda *_: callers.stop())
        report_ready(benchmark)
        while (turn := await asyncio.to_thread(benchmark.recv)) is not None:
            benchmark.send(await callers.run(turn))
        await flows.resolve_writes()
        benchmark.send(Completion(flows.changes, len(flows.unresolved_writes)))
