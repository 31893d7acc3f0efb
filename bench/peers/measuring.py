"""Measures one workload on one ledger system: first at full speed, then at rising rates until the system cannot keep
up.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from bench.harness.balances import ExpectedBalances, Ids
from bench.harness.batches import account_ids
from bench.harness.flows.measurement import SUSTAINED_SHARE_MIN
from bench.harness.histograms import Histogram
from bench.harness.process_pool import LoadProcess
from bench.harness.sending import LoadResult, Pace
from bench.peers.callers import run_async_callers, run_blocking_callers, start_blocking_callers
from bench.peers.mixes import PeerWorkload
from bench.peers.peer import Peer, Servers, System

CALLERS: Final = "callers"
"""The name under which the callers' CPU time is reported."""
WARM_UP_S: Final = 0.7
HEADROOM_FACTOR: Final = 1.5
"""Safety factor on the number of transfers to generate, so that callers do not run out."""
RAMP_FRACTIONS: Final = (0.25, 0.5, 0.7, 0.8, 0.9, 1.0, 1.1, 1.25)
"""The rising fixed rates at which latency is measured, as fractions of the system's full-speed rate."""


class MeasurementOptions(NamedTuple):
    """Size, duration and rates of one measurement."""

    accounts: int
    seconds: float
    rung_s: float
    """Seconds to spend at each of the rising fixed rates, or 0 to skip the fixed-rate phase."""
    seed: int
    rates: tuple[float, ...] = ()
    """The rising fixed rates at which to measure latency, in transfers per second.

    If empty, fractions of the full-speed rate are used.
    """


class RampStep(NamedTuple):
    """Target rate, achieved rate and latencies at one of the rising fixed rates of a load test."""

    target_per_s: float
    per_s: float
    latencies: Histogram
    """Latencies, measured from each call's scheduled start."""

    @property
    def is_sustained(self) -> bool:
        """Whether the system sustained the target rate."""
        return self.per_s >= SUSTAINED_SHARE_MIN * self.target_per_s


class MeasurementResult(NamedTuple):
    """Results of one workload on one of the compared ledger systems.

    CPU and disk values cover only the full-speed phase.
    """

    per_s: float
    latencies: Histogram
    cpu_us: Mapping[str, float]
    """CPU microseconds per transfer for each process, including the callers."""
    memory_mb: Mapping[str, float]
    """Memory of each server at the end of the full-speed phase."""
    written_bytes: Mapping[str, float]
    """Bytes written per transfer by each server."""
    disk_bytes: float | None
    """Growth of all replicas' data per transfer, or None for a cluster that the benchmark did not start."""
    ramp: tuple[RampStep, ...]
    differences: int
    """Number of accounts whose balance differs from the sum of the transfers."""


def measure(system: System, mix: PeerWorkload, wanted: MeasurementOptions, folder: Path) -> MeasurementResult:
    """Start a ledger system's servers in an empty folder and measure one workload on them.

    Raise RuntimeError or `EngineStopped` if anything fails.
    """
    with system(folder) as servers, start_blocking_callers(servers.peer, mix) as processes:
        books = Books(account_ids(wanted.accounts, wanted.seed), wanted.seed)
        asyncio.run(servers.peer.create_accounts(books.ids))
        load = PeerLoad(servers, books, mix, processes)
        run = load.run_at_full_speed(wanted.seconds, load.warm_up())
        ramp = _ramp(load, wanted, run.per_s)
        return MeasurementResult(
            run.per_s,
            run.load.build_histogram(),
            run.cpu_us,
            run.memory_mb,
            run.written_bytes,
            run.disk_bytes,
            ramp,
            books.count_wrong_balances(servers.peer),
        )


class FullSpeedRun(NamedTuple):
    """One load phase at full speed. `MeasurementResult` describes the fields."""

    load: LoadResult
    per_s: float
    cpu_us: Mapping[str, float]
    memory_mb: Mapping[str, float]
    written_bytes: Mapping[str, float]
    disk_bytes: float | None


class Books:
    """The accounts of one ledger system, their expected balances and the source of their random transfers."""

    def __init__(self, ids: Ids, seed: int) -> None:
        self.ids, self.expected, self.rng = ids, ExpectedBalances(ids), np.random.default_rng(seed)

    def count_wrong_balances(self, peer: Peer) -> int:
        """Return the number of accounts that fail the balance check."""
        return int(self.expected.find_wrong(lambda ids: asyncio.run(peer.balances(ids)).reshape(-1, 1)).sum())


class PeerLoad(NamedTuple):
    """A workload together with the system that receives it."""

    servers: Servers
    books: Books
    mix: PeerWorkload
    processes: Sequence[LoadProcess] = ()
    """The workload's blocking callers."""

    def warm_up(self) -> LoadResult:
        """Run the workload briefly."""
        return self.send(Pace(WARM_UP_S), self.mix.warm_up_steps)

    def run_at_full_speed(self, seconds: float, before: LoadResult) -> FullSpeedRun:
        """Run the workload for `seconds`. The speed of the run `before` determines how many transfers are prepared."""
        servers, mix = self.servers, self.mix
        steps_per_s = _count_transfers(mix, before) / before.seconds / mix.rows_per_step
        steps = int(steps_per_s * seconds * HEADROOM_FACTOR) + mix.warm_up_steps
        usage_before, disk_before = servers.usage(), servers.data_bytes()
        load = self.send(Pace(seconds), steps)
        usage_after, disk_after = servers.usage(), servers.data_bytes()
        if not (transfers := _count_transfers(mix, load)):
            raise RuntimeError(f"nothing was answered within {seconds:g} s: choose more --seconds")
        return FullSpeedRun(
            load,
            transfers / load.seconds,
            {CALLERS: load.cpu_s / transfers * 1e6}
            | {name: (usage_after[name].cpu_s - usage.cpu_s) / transfers * 1e6 for name, usage in usage_before.items()},
            {name: usage.memory_mb for name, usage in usage_after.items()},
            {
                name: (usage.written_bytes - usage_before[name].written_bytes) / transfers
                for name, usage in usage_after.items()
            },
            None if disk_before is None or disk_after is None else (disk_after - disk_before) / transfers,
        )

    def send(self, pace: Pace, steps: int) -> LoadResult:
        """Send transfers at the given pace, and add them to the expected balances."""
        mix, expected = self.mix, self.books.expected
        rows = mix.transfers(expected.ids, steps, time.time_ns(), self.books.rng)
        if not mix.blocking:
            result = asyncio.run(run_async_callers(self.servers.peer, mix, rows, pace))
            expected.add_transfers(rows[: _count_transfers(mix, result) // mix.rows_per_step * mix.rows])
            return result
        shares = [rows[caller :: mix.callers] for caller in range(mix.callers)]
        results = run_blocking_callers(self.processes, shares, mix.warm_up_posts, pace)
        for share, result in zip(shares, results, strict=True):
            expected.add_transfers(share[: mix.warm_up_posts + result.calls])
        timings, durations_s, cpu_times_s = zip(*results, strict=True)
        return LoadResult(list(chain.from_iterable(timings)), max(durations_s), sum(cpu_times_s))


def _ramp(load: PeerLoad, options: MeasurementOptions, fastest_per_s: float) -> tuple[RampStep, ...]:
    """Raise the rate step by step until the system cannot sustain it."""
    ramp_steps, seconds, mix = list[RampStep](), options.rung_s, load.mix
    for due_per_s in (options.rates or [share * fastest_per_s for share in RAMP_FRACTIONS]) if seconds else ():
        steps_per_s = due_per_s / mix.rows_per_step
        warm_up = mix.callers * mix.warm_up_posts if mix.blocking else 0
        load_result = load.send(Pace(seconds, steps_per_s), int(steps_per_s * seconds) + 1 + warm_up)
        # A caller that finishes early has run out of work, so count at least the planned duration.
        achieved_per_s = _count_transfers(mix, load_result) / max(load_result.seconds, seconds)
        ramp_steps.append(RampStep(due_per_s, achieved_per_s, load_result.build_histogram()))
        if not ramp_steps[-1].is_sustained:
            break
    return tuple(ramp_steps)


def _count_transfers(mix: PeerWorkload, sent: LoadResult) -> int:
    return sent.calls * mix.rows
