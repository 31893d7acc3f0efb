"""Runs a mix from the concurrent callers of one process, and counts the flows and their latencies."""

import asyncio
import itertools
import time
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from apps.bench.flows.catalog import FLOWS, Flows, WrongResponse
from apps.bench.flows.ledger import RequestFailed
from apps.bench.flows.mix import Mix
from apps.bench.schedule import Schedule
from postingengine import Fault

UNRESOLVED_WRITES_MAX: Final = 10_000
"""A process stops its load after this many failed writes, because it must keep each for a retry."""
STOP_POLL_S: Final = 0.5


class Turn(NamedTuple):
    """One process's part of a measurement. Times are on `time.monotonic`, which all processes of a machine share."""

    mix: Mix
    callers: int
    begin_s: float
    """The end of the warm-up."""
    end_s: float
    schedule: Schedule | None = None
    """The due times of a fixed rate, or None for full speed."""


@dataclass
class Tally:
    """The counts of one measurement. Only the failures and wrong responses include the warm-up."""

    completed: Counter[str] = field(default_factory=Counter)
    """The flows that succeeded during the measured time, by name."""
    latencies_us: defaultdict[str, Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    """How often each latency occurred, by flow. Flows that failed, or that ended after the measured time, count too."""
    failures: Counter[str] = field(default_factory=Counter)
    wrong_responses: Counter[str] = field(default_factory=Counter)

    def add(self, other: "Tally") -> None:
        """Add the counts of another process."""
        self.completed.update(other.completed)
        self.failures.update(other.failures)
        self.wrong_responses.update(other.wrong_responses)
        for flow, counts in other.latencies_us.items():
            self.latencies_us[flow].update(counts)


class Callers:
    """The callers of one process. Use them only on the event loop, except for `stop`."""

    def __init__(self, flows: Flows) -> None:
        self._flows, self._is_stopped = flows, False

    def stop(self) -> None:
        """Start no more flows. A signal handler may call this method."""
        self._is_stopped = True

    async def run(self, turn: Turn) -> Tally:
        """Run flows until the end of the turn, and wait for the flows in progress."""
        tally, due_times = Tally(), None if turn.schedule is None else turn.schedule.even_times()
        await asyncio.gather(*(self._call(turn, due_times, tally) for _ in range(turn.callers)))
        return tally

    async def _call(self, turn: Turn, due_times: Iterator[float] | None, tally: Tally) -> None:
        flows, names = self._flows, list(turn.mix.shares)
        thresholds = list(itertools.accumulate(turn.mix.shares.values()))[:-1]
        while (began_s := time.monotonic()) < turn.end_s and len(flows.unresolved_writes) < UNRESOLVED_WRITES_MAX:
            if due_times is not None:
                if (due_s := next(due_times, None)) is None:
                    return
                # A wait for a free caller counts as latency. A timer's rounding to milliseconds does not.
                began_s = due_s if due_s <= began_s else await self._sleep_until(due_s)
            if self._is_stopped:
                return
            name, has_succeeded = names[bisect(thresholds, flows.random.random())], False
            try:
                began_s, has_succeeded = await FLOWS[name](flows) or began_s, True
            except WrongResponse as error:
                tally.wrong_responses[f"{name}: {error}"] += 1
            except RequestFailed as error:
                tally.failures[f"{name}: {error}"] += 1
            except Fault as fault:
                tally.failures[f"{name}: {fault.reason or fault.told.code.name}"] += 1
            if (ended_s := time.monotonic()) >= turn.begin_s:
                tally.latencies_us[name][int((ended_s - began_s) * 1e6)] += 1
                tally.completed[name] += has_succeeded and ended_s <= turn.end_s

    async def _sleep_until(self, due_s: float) -> float:
        """Sleep until the due time or a stop, and return the current time."""
        while (wait_s := due_s - time.monotonic()) > STOP_POLL_S and not self._is_stopped:
            await asyncio.sleep(STOP_POLL_S)
        await asyncio.sleep(0 if self._is_stopped else wait_s)
        return time.monotonic()
