"""Runs a flows benchmark on one system: preloads the wallet, measures mixes, and checks every balance."""

import asyncio
import itertools
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple, Protocol

from bench.harness.balances import ExpectedBalances, Ids, IntArray
from bench.harness.flows.callers import STOP_SIGNAL, Job, Tally, Turn, run_job
from bench.harness.flows.catalog import Flows, WrongResponse
from bench.harness.flows.ledger import Connector, RequestFailed
from bench.harness.flows.measurement import Measurement, summarize_tally
from bench.harness.flows.mix import Mix, parse_mix
from bench.harness.flows.wallet import BalanceChanges, Wallet
from bench.harness.local_cluster import LeaderWork
from bench.harness.plan import Arrivals
from bench.harness.process_pool import LoadProcess, start_load_processes
from bench.harness.schedule import Schedule
from bench.harness.summary import MoneyCheck
from bench.harness.usage import read_cpu_s
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Fault

PAYER_MIX: Final = parse_mix("post")
POLL_S: Final = 0.2


class FlowSystem(Protocol):
    """A running system under test."""

    @property
    def connector(self) -> Connector:
        """The connection settings of the system's asyncio client."""

    def preload(self, wallet: Wallet) -> int:
        """Create the accounts and the preloaded transfers, and return the last booking time in nanoseconds."""

    def read_balances(self, ids: Ids) -> IntArray:
        """Return the posted balance and the reserved debits of each account, or `MISSING`. Shape (n, 2)."""


class Load(NamedTuple):
    """A mix and the processes that send it."""

    mix: Mix
    processes: Sequence[LoadProcess]
    callers: int
    """Concurrent callers per process."""
    rate: float | None = None
    """Flows per second of all processes together, or None for full speed."""
    arrivals: Arrivals = "even"


class Session:
    """One wallet on one system. Its methods raise `EngineStopped` if the setup or a load process fails."""

    def __init__(
        self,
        system: FlowSystem,
        wallet: Wallet,
        timeout_s: float,
        read_server_cpu_s: Callable[[], float] | None = None,
        read_leader_work: Callable[[], LeaderWork | None] = lambda: None,
    ) -> None:
        """Preload the wallet. `timeout_s` is the timeout of one request."""
        self._system, self._wallet, self._timeout_s = system, wallet, timeout_s
        self._read_server_cpu_s, self._read_leader_work = read_server_cpu_s, read_leader_work
        self._process_numbers = itertools.count(1)
        self._unresolved_count, self._wrong_responses = 0, Counter[str]()
        self._opening_balances = wallet.preloaded_balances  # The load processes receive the cached value.
        self.is_stopped = False
        try:
            self._preloaded_at_ns = system.preload(wallet)
            self._changes = asyncio.run(self._add_samples())
        except (Fault, RequestFailed, WrongResponse) as error:
            code = ExitCode.UNREACHABLE if isinstance(error, Fault) and error.retryable else ExitCode.REFUSED
            raise EngineStopped(
                code,
                f"the benchmark's accounts and history could not be created: {error}; check the cluster with "
                "`posting-engine describe`, and run this again",
            ) from error

    def stop(self) -> None:
        """End the current measurement early. A signal handler may call this method."""
        self.is_stopped = True

    def start_processes(self, connector: Connector, count: int) -> AbstractContextManager[list[LoadProcess]]:
        """Start `count` load processes with the same connection settings, as `connect_processes` does."""
        return self.connect_processes([connector] * count, run_job)

    @contextmanager
    def connect_processes(
        self, connectors: Sequence[Connector], run: Callable[[Job, Connection], None]
    ) -> Iterator[list[LoadProcess]]:
        """Yield one connected load process per connector. On exit, collect their balance changes and end them."""
        jobs = [
            Job(connector, self._wallet, next(self._process_numbers), self._preloaded_at_ns) for connector in connectors
        ]
        with start_load_processes(run, jobs) as processes, self.use_processes(processes):
            yield processes

    @contextmanager
    def use_processes(self, processes: Sequence[LoadProcess]) -> Iterator[None]:
        """Wait until started processes are ready. On exit, collect their balance changes."""
        for process in processes:
            self._receive(process)
        yield
        for process in processes:
            process.send(None)
        for completion in map(self._receive, processes):
            self._changes.add(completion.changes)
            self._unresolved_count += completion.unresolved_count

    def measure(self, loads: Sequence[Load], warm_up_s: float, duration_s: float) -> list[Measurement]:
        """Run the loads at the same time, and return one measurement per load."""
        earlier_work = self._read_leader_work() if len(loads) == 1 else None
        begin_s = time.monotonic() + warm_up_s
        end_s = begin_s + duration_s
        for load in loads:
            count = len(load.processes)
            for index, process in enumerate(load.processes):
                schedule = Schedule(load.rate / count, begin_s - warm_up_s, end_s, index / count) if load.rate else None
                process.send(Turn(load.mix, load.callers, begin_s, end_s, schedule, load.arrivals))
        self._sleep_until(begin_s)
        cpu_before_s = self._read_cpu_s(loads)
        self._sleep_until(end_s)
        measured_s = max(min(time.monotonic() - begin_s, duration_s), 0.0)
        server_s, *callers_s = (now - before for now, before in zip(self._read_cpu_s(loads), cpu_before_s, strict=True))
        if self.is_stopped:
            for process in itertools.chain.from_iterable(load.processes for load in loads):
                os.kill(process.pid, STOP_SIGNAL)
        has_server_cpu = self._read_server_cpu_s is not None and len(loads) == 1
        tallies = [self.collect(load.processes) for load in loads]
        work = earlier_work and (later_work := self._read_leader_work()) and later_work.subtract(earlier_work)
        return [
            summarize_tally(
                tally, load.mix, load.rate, measured_s, server_s if has_server_cpu else None, caller_s, work
            )
            for load, tally, caller_s in zip(loads, tallies, callers_s, strict=True)
        ]

    def check(self) -> MoneyCheck:
        """Compare every balance with the acknowledged writes. Call it after all load processes have ended."""
        if self._wrong_responses:
            examples = "; ".join(self._wrong_responses)
            return MoneyCheck("failed", f"{self._wrong_responses.total():,} responses were wrong ({examples}).")
        if self._unresolved_count:
            problem = f"the outcome of {self._unresolved_count:,} writes is still unknown"
            return MoneyCheck("unknown", f"The balances were not checked, because {problem}.")
        accounts, expected = self._wallet.accounts, ExpectedBalances(self._wallet.pack_account_ids())
        expected.posted[:] = [self._changes.posted[account.int] for account in accounts]
        expected.posted += self._opening_balances
        expected.debits_reserved[:] = [self._changes.reserved[account.int] for account in accounts]
        try:
            wrong_count, total = expected.find_wrong(self._system.read_balances, self._timeout_s).sum(), len(accounts)
        except Fault as fault:
            return MoneyCheck("unknown", f"The balances could not be read: {fault}")
        if wrong_count:
            return MoneyCheck("failed", f"{wrong_count:,} of {total:,} balances differ from the acknowledged writes.")
        return MoneyCheck("passed", f"All {total:,} balances match the acknowledged writes.")

    async def _add_samples(self) -> BalanceChanges:
        async with self._system.connector.connect() as ledger:
            flows = Flows(ledger, self._wallet, 0, self._preloaded_at_ns)
            await asyncio.gather(*map(flows.add_samples, range(self._wallet.sample_customers)))
            return flows.changes

    def collect(self, processes: Sequence[LoadProcess]) -> Tally:
        """Wait until the processes have ended their turns, and return their combined counts."""
        tally = Tally()
        for process in processes:
            tally.add(self._receive(process))
        self._wrong_responses.update(tally.wrong_responses)
        return tally

    def _read_cpu_s(self, loads: Sequence[Load]) -> list[float]:
        """Return the CPU time of the servers, followed by that of each load's processes."""
        callers_s = [sum(read_cpu_s(process.pid) for process in load.processes) for load in loads]
        return [self._read_server_cpu_s() if self._read_server_cpu_s else 0.0, *callers_s]

    def _sleep_until(self, time_s: float) -> None:
        while (wait_s := time_s - time.monotonic()) > 0 and not self.is_stopped:
            time.sleep(min(wait_s, POLL_S))

    def _receive(self, process: LoadProcess) -> Any:
        return process.receive(2 * self._timeout_s)  # A flow has at most two requests.
