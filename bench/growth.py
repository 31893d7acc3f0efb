"""`python -m bench.growth`: what a growing ledger costs, million by million: rate, memory, disk, and the start.

Bulk batches go to one group of three replicas, as in `bench.smoke`. With `--folder` the data stay, and the next run
goes on where this one ended, or was stopped: so a ledger grows over several runs. At the end every balance is compared
with the sum of all batches, those of earlier runs included.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from bench.bulk import ACCOUNTS, LEDGER, MILLION_BATCHES, Load, create_accounts, open_stub
from bench.cluster import BenchCluster, run_benchmark, running_cluster
from bench.machine import MachineRun
from bench.options import at_least, parser_of, seconds
from bench.usage import resident_mb

SEED: Final = 1
BOOKS: Final = "expected.npy"
"""The balances so far, beside the cluster, and behind them how many batches made them."""


class Million(NamedTuple):
    """What was seen while a ledger grew by a million."""

    million: int
    """Which one, from 1 on."""
    per_s: int
    own_mb: int
    """Resident memory of the largest replica that is its own."""
    mapped_mb: int
    """Resident pages of files: the kernel takes them back when memory is short."""
    disk_mb: int
    """Of all replicas."""


def main() -> None:
    """Let the ledger grow, and print one line."""
    options, machine = _options(), MachineRun()
    with ExitStack() as stack:
        if options.folder is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-growth-")))
        else:
            folder = options.folder
            folder.mkdir(parents=True, exist_ok=True)
        (folder / "ready.json").unlink(missing_ok=True)
        began_s = time.monotonic()
        cluster = stack.enter_context(running_cluster(folder, replicas=3))
        started_s = time.monotonic() - began_s
        found = asyncio.run(grow(cluster, folder / BOOKS, options))
    print(json.dumps({**machine.figures(), "start_s": round(started_s, 1), **found}))
    if found["differences"]:
        sys.exit("balances differ from the batches: the figures above are void")


async def grow(cluster: BenchCluster, books: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Post million after million; `books` has what earlier runs left, and gets what this one leaves."""
    load, until_s = Load(SEED, ACCOUNTS), time.monotonic() + options.seconds
    channel, stub = open_stub(cluster.router, cluster.credentials)
    async with channel:
        if books.exists():
            kept = np.load(books)
            load.expected, load.batches = kept[:-1], int(kept[-1])
        else:
            await create_accounts(stub, load.ids, ledger=LEDGER)
            np.save(books, np.append(load.expected, load.batches))  # a run that is stopped from here on can go on
        grown: list[Million] = []
        while len(grown) < options.millions and time.monotonic() < until_s:
            per_s = await load.post(stub, MILLION_BATCHES)
            np.save(books, np.append(load.expected, load.batches))
            grown.append(_seen(cluster, round(per_s), load.batches))
            words = "million {}: {:,} transfers a second; a replica has {} MB, and {} of files; {} MB on all disks"
            print(words.format(*grown[-1]), file=sys.stderr)
        differences = await load.differences(stub)
    return {"millions": [million._asdict() for million in grown], "differences": differences}


def _seen(cluster: BenchCluster, per_s: int, batches: int) -> Million:
    own_mb, mapped_mb = max(map(resident_mb, cluster.node_pids))
    return Million(
        round(batches / MILLION_BATCHES), per_s, round(own_mb), round(mapped_mb), round(cluster.data_bytes() / 1e6)
    )


def _options() -> argparse.Namespace:
    parser = parser_of("bench.growth", __doc__)
    parser.add_argument("--folder", type=Path, help="where the ledger is kept, to grow on; none: thrown away")
    parser.add_argument("--millions", type=at_least(1), default=10, help="transfers, unless the time is over before")
    parser.add_argument("--seconds", type=seconds, default=200.0, help="no million begins behind them")
    return parser.parse_args()


if __name__ == "__main__":
    run_benchmark(main)
