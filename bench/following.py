"""`python -m bench.following`: what a subscriber of everything costs posting, and how far it is behind. One JSON line.

One fresh cluster takes the same bulk load in turns, with and without a subscriber: a process of its own, with the
client that users have. The first seconds of a turn are not counted: telling leaves posting the processors once these
have been full for some time. Then posts come at half the rate that was measured, in steady calls. At the end every
event must have been told, and every balance is compared with what NumPy sums.
"""

import argparse
import asyncio
import json
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.bulk import BATCH_TRANSFERS, LEDGER, BulkRun, Load, Stub, create_accounts, open_stub, post_batches
from bench.cluster import BenchCluster, end_at_once, run_benchmark, running_cluster, say
from bench.machine import MachineRun
from bench.options import at_least, parser_of
from bench.usage import usage_of
from engine.config import REPLICAS_MAX
from engine.core.records import TIMESTAMP, as_words
from postingengine import Client

TOLD_S_MAX: Final = 60.0


class Turn(NamedTuple):
    """A stretch of bulk load."""

    per_s: float
    """Transfers."""
    cpu_us: float
    """A transfer, of everybody together: a figure that other work on the machine hardly moves."""


class Subscriber(NamedTuple):
    """A process that follows everything."""

    pid: int
    line: Connection


class Told(NamedTuple):
    """What a subscriber saw of a stretch of load."""

    lags_ms: tuple[float, float]
    """From booking to the subscriber: the median, and what 99 of 100 events stay below."""
    cpu_us: float
    """Of its process, an event."""
    behind_s: float
    """How long it went on once the last call was answered."""


def main() -> None:
    """Run the benchmark and print its one line."""
    options, machine = _options(), MachineRun()
    with (
        tempfile.TemporaryDirectory(prefix="bench-following-") as name,
        running_cluster(Path(name), replicas=options.replicas) as cluster,
    ):
        report = asyncio.run(_run(cluster, options))
    print(json.dumps(machine.figures() | report))
    if report["differences"]:
        sys.exit("the balances differ from the batches: the figures above are void")


def _options() -> argparse.Namespace:
    parser = parser_of("bench.following", __doc__)
    parser.add_argument("--replicas", type=at_least(1, REPLICAS_MAX), default=3)
    parser.add_argument("--turns", type=at_least(1), default=3, help="with a subscriber, and as many without")
    parser.add_argument("--batches", type=at_least(1), default=150, help="bulk batches of 8190 transfers in a turn")
    parser.add_argument("--before", type=at_least(0), default=300, help="batches before them that are not counted")
    parser.add_argument("--half-batches", type=at_least(1), default=150, help="the same at half load")
    parser.add_argument("--seed", type=at_least(0), default=1, help="of accounts and amounts")
    return parser.parse_args()


async def _run(cluster: BenchCluster, options: argparse.Namespace) -> dict[str, object]:
    load = Load(options.seed)
    channel, stub = open_stub(cluster.router)
    alone: list[Turn] = []
    followed: list[Turn] = []
    told: list[Told] = []
    async with channel:
        await create_accounts(stub, load.ids, ledger=LEDGER)
        for turn in range(options.turns):
            say(f"turn {turn + 1} of {options.turns}")
            for is_followed in (turn % 2 == 0, turn % 2 == 1):  # they take turns in being first, too
                before, counted = load.take(options.before), load.take(options.batches)
                if not is_followed:
                    alone.append(await _bulk(cluster, stub, before, counted))
                    continue
                with _subscriber(cluster.router) as subscriber:
                    followed.append(await _bulk(cluster, stub, before, counted, subscriber.pid))
                    told.append(await _told(subscriber, len(before) + len(counted)))
        rate = statistics.median(one.per_s for one in alone) / 2
        say("at half load")
        steady = load.take(options.half_batches)
        with _subscriber(cluster.router) as subscriber:
            answered_ms = await _steadily(stub, steady, rate)
            half = await _told(subscriber, len(steady))
        differences = await load.differences(stub)
    return {
        "replicas": options.replicas,
        "alone_transfers_per_s": round(statistics.median(one.per_s for one in alone)),
        "followed_transfers_per_s": round(statistics.median(one.per_s for one in followed)),
        "cost_share": round(1 - statistics.median(b.per_s / a.per_s for a, b in zip(alone, followed, strict=True)), 3),
        "alone_cpu_us": round(statistics.median(one.cpu_us for one in alone), 2),
        "followed_cpu_us": round(statistics.median(one.cpu_us for one in followed), 2),
        "behind_s": round(statistics.median(one.behind_s for one in told), 2),
        "subscriber_cpu_us_per_event": round(statistics.median(one.cpu_us for one in told), 2),
        "half_load_transfers_per_s": round(rate),
        "half_load_call_ms_p50": round(answered_ms[0]),
        "half_load_call_ms_p99": round(answered_ms[1]),
        "half_load_lag_ms_p50": round(half.lags_ms[0]),
        "half_load_lag_ms_p99": round(half.lags_ms[1]),
        "differences": differences,
    }


async def _bulk(
    cluster: BenchCluster,
    stub: Stub,
    before: Sequence[bytes],
    counted: Sequence[bytes],
    subscriber: int | None = None,
) -> Turn:
    """Post as fast as it goes. subscriber: its process, if there is one."""

    def cpu_s() -> float:
        served = [*cluster.node_usage(), *cluster.router_usage(), *([usage_of(subscriber)] if subscriber else [])]
        return time.process_time() + sum(one.cpu_s for one in served)

    await post_batches(stub, before)
    before_s = cpu_s()
    run = await post_batches(stub, counted)
    return Turn(run.posted / run.seconds, (cpu_s() - before_s) / run.posted * 1e6)


async def _steadily(stub: Stub, batches: Sequence[bytes], rate: float) -> tuple[float, float]:
    """Post so many transfers a second, whether the calls before are answered or not; return how long answers take, as
    `Told.lags_ms` has it."""
    calls: list[asyncio.Task[BulkRun]] = []
    began_s = time.monotonic()
    for number, packed in enumerate(batches):
        await asyncio.sleep(max(0.0, began_s + number * BATCH_TRANSFERS / rate - time.monotonic()))
        calls.append(asyncio.create_task(post_batches(stub, [packed], in_flight=1)))
    runs = await asyncio.gather(*calls)
    return _percentiles([np.array(run.latencies_ms) for run in runs])


@contextmanager
def _subscriber(address: str) -> Iterator[Subscriber]:
    """Let a process follow everything from now on."""
    context = multiprocessing.get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(target=_follow, args=(address, there), daemon=True)
    process.start()
    try:
        if not here.poll(TOLD_S_MAX):
            raise RuntimeError("the subscriber is told nothing")
        here.recv()
        yield Subscriber(process.pid or 0, here)
    finally:
        process.kill()
        process.join()


async def _told(subscriber: Subscriber, batches: int) -> Told:
    """Return what the subscriber saw, once it was told all of so many batches."""
    subscriber.line.send((batches * BATCH_TRANSFERS, time.monotonic()))
    if not await asyncio.to_thread(subscriber.line.poll, TOLD_S_MAX):
        raise RuntimeError("the subscriber was not told every event")
    found: Told = subscriber.line.recv()
    return found


def _follow(address: str, line: Connection) -> None:
    """Follow everything, in a process of its own."""
    end_at_once()
    lags: list[npt.NDArray[np.float64]] = []
    wanted: tuple[int, float] | None = None
    events, cpu_s = 0, 0.0
    with Client(address) as client, closing(client.event_batches()) as batches:
        for batch in batches:
            if not cpu_s:
                cpu_s = time.process_time()
                line.send("follows")
            if batch:
                booked = as_words(batch.packed)[:, TIMESTAMP].astype(np.int64)
                lags.append((time.time_ns() - booked) / 1e6)
                events += len(batch)
            if wanted is None and line.poll():
                wanted = line.recv()
            if wanted is not None and events >= wanted[0]:
                behind_s = time.monotonic() - wanted[1]
                line.send(Told(_percentiles(lags), (time.process_time() - cpu_s) / events * 1e6, behind_s))
                return


def _percentiles(lags: Sequence[npt.NDArray[np.float64]]) -> tuple[float, float]:
    median, most = np.percentile(np.concatenate(lags), (50, 99))
    return float(median), float(most)


if __name__ == "__main__":
    run_benchmark(main)
