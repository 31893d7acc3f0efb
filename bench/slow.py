"""What the slow ones among single posts waited for: one JSON line.

Posts go one at a time to a group of three that rests. After each, the kernel's account of every thread of the cluster
is read (`schedstat` of proc(5)): the servers do nothing for it. A slow post is put down to the thread that ran for
longer than usual meanwhile. If none did, to the processors where the loops waited for one, else to the disk.
"""

import asyncio
import json
import os
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from bench.batches import account_ids
from bench.bulk import ACCOUNTS, LEDGER, create_accounts, open_stub
from bench.cluster import BenchCluster, run_benchmark, running_cluster, say, until_idle
from bench.machine import MachineRun
from bench.options import above_zero, at_least, parser_of
from bench.single import pairs_in_turn
from postingengine import Client

WARM_UP_POSTS: Final = 500
"""Threads that begin with their first job exist after so many."""
LOOP: Final = "loop"
OTHERS: Final = "other work on the processors"
DISK: Final = "the disk, or the host"
EXPLAINED_SHARE_MIN: Final = 1 / 3
"""Of what a post took above the median: so much must a cause have taken."""

Times = npt.NDArray[np.float64]


def causes(took_ms: Times, ran_ms: Times, waited_ms: Times, names: Sequence[str], slow_ms: float) -> Counter[str]:
    """Count the slow posts by their causes. took_ms: shape (posts,). ran_ms, waited_ms: how long each thread was on a
    processor, and ready for one, during each post, shape (posts, threads)."""
    loops = [name.endswith(LOOP) for name in names]
    ran_more = ran_ms - np.median(ran_ms, axis=0)
    waited_more = (waited_ms - np.median(waited_ms, axis=0))[:, loops].sum(axis=1)
    needed_ms = (took_ms - np.median(took_ms)) * EXPLAINED_SHARE_MIN
    found = Counter[str]()
    for post in np.flatnonzero(took_ms > slow_ms):
        if ran_more[post].max() >= needed_ms[post]:
            found[names[ran_more[post].argmax()]] += 1
        else:
            found[OTHERS if waited_more[post] >= needed_ms[post] else DISK] += 1
    return found


def _threads(cluster: BenchCluster) -> list[tuple[str, Path]]:
    """Return the name and the folder in /proc of the caller, and of each thread of the servers."""
    found = [(f"caller {LOOP}", Path("/proc/thread-self"))]
    for kind, pids in (("replica", cluster.node_pids), ("router", cluster.router_pids)):
        for number, pid in enumerate(pids, 1):
            for task in Path(f"/proc/{pid}/task").iterdir():
                name = LOOP if task.name == str(pid) else (task / "comm").read_text().strip()
                found.append((f"{kind} {number} {name}", task))
    return found


def traced(cluster: BenchCluster, accounts: Sequence[bytes], posts: int, slow_ms: float) -> dict[str, object]:
    """Post, and return the figures. Raises RuntimeError unless every transfer is POSTED."""
    pairs = pairs_in_turn(len(accounts), WARM_UP_POSTS + posts).tolist()
    with Client(cluster.router) as client, ExitStack() as opened:

        def post_ms(debit: int, credit: int) -> float:
            began_s = time.perf_counter()
            if not (result := client.post(accounts[debit], accounts[credit], 1, ledger=LEDGER)).posted:
                raise RuntimeError(f"a single post ended as {result.outcome.name}")
            return (time.perf_counter() - began_s) * 1e3

        for pair in pairs[:WARM_UP_POSTS]:
            post_ms(*pair)
        names, tasks = zip(*_threads(cluster), strict=True)
        files = [opened.enter_context((task / "schedstat").open("rb", buffering=0)).fileno() for task in tasks]
        took, readings = [], [[_read(file) for file in files]]
        for pair in pairs[WARM_UP_POSTS:]:
            took.append(post_ms(*pair))
            readings.append([_read(file) for file in files])
    so_far_ns = np.maximum.accumulate([[list(map(int, one.split()[:2])) for one in reading] for reading in readings])
    ran_ms, waited_ms = np.diff(so_far_ns, axis=0).transpose(2, 0, 1) / 1e6
    each_us = {name: round(ms * 1e3) for name, ms in zip(names, ran_ms.mean(axis=0), strict=True) if ms >= 0.001}
    return {
        "posts": len(took),
        "post_ms": {f"p{share}": round(float(np.percentile(took, share)), 2) for share in (50, 90, 99, 99.9)},
        "slow_posts_by_cause": dict(causes(np.array(took), ran_ms, waited_ms, names, slow_ms).most_common()),
        "cpu_us_per_post": each_us,
    }


def _read(file: int) -> bytes:
    try:
        return os.pread(file, 64, 0)
    except ProcessLookupError:  # the thread has ended
        return b"0 0"


async def _prepared(cluster: BenchCluster) -> list[bytes]:
    ids = account_ids(ACCOUNTS, 1)
    channel, stub = open_stub(cluster.router, None)
    async with channel:
        await create_accounts(stub, ids, ledger=LEDGER)
    await until_idle(cluster)
    return [row.tobytes() for row in ids]


def main() -> None:
    """Run the benchmark and print its one line."""
    parser = parser_of("bench.slow", __doc__)
    parser.add_argument("--posts", type=at_least(1), default=5000, help="one at a time")
    parser.add_argument("--slow-ms", type=above_zero, default=2.0, help="a post that takes longer is slow")
    options, machine = parser.parse_args(), MachineRun()
    with tempfile.TemporaryDirectory(prefix="bench-slow-") as name, running_cluster(Path(name), replicas=3) as cluster:
        accounts = asyncio.run(_prepared(cluster))
        say(f"{options.posts} posts, one at a time")
        figures = traced(cluster, accounts, options.posts, options.slow_ms)
    print(json.dumps(machine.figures() | figures))


if __name__ == "__main__":
    run_benchmark(main)
