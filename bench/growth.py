"""`python -m bench.growth`: measures rate, memory, disk and startup time as a ledger grows by millions.

Bulk batches go to one group of three replicas, as in `bench.smoke`. With `--folder` the data is kept, and the next run
continues where this one stopped. At the end, every balance is compared with the sum of all batches, including those of
earlier runs.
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

from apps.bench.local_cluster import BenchCluster
from apps.bench.machine import MachineConditions
from apps.bench.usage import resident_mb
from bench.bulk import ACCOUNTS, BATCHES_PER_MILLION, LEDGER, BulkLoad, create_accounts, open_stub
from bench.cluster import run_benchmark, running_cluster
from bench.options import at_least, create_parser, parse_seconds

SEED: Final = 1
EXPECTED_BALANCES_FILE: Final = "expected.npy"
"""Name of the file in which a run saves its progress next to the cluster.

It holds the expected balances, followed by the number of batches posted.
"""


class GrowthSample(NamedTuple):
    """Measurements taken after each million transfers."""

    million: int
    """Millions of transfers posted so far."""
    per_s: int
    own_mb: int
    """Anonymous resident memory of the replica that uses the most, in MB."""
    mapped_mb: int
    """File-backed resident memory, in MB, of the replica that uses the most anonymous memory.

    The operating system can reclaim it.
    """
    disk_mb: int
    """Disk space used by all replicas."""


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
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
        report = asyncio.run(grow(cluster, folder / EXPECTED_BALANCES_FILE, options))
    print(json.dumps({**machine.figures(), "start_s": round(started_s, 1), **report}))
    if report["differences"]:
        sys.exit("the balances do not match the posted batches, so the results above are invalid")


async def grow(cluster: BenchCluster, expected_file: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Post a million transfers at a time, saving the expected balances so that a later run can continue."""
    load, until_s = BulkLoad(SEED, ACCOUNTS), time.monotonic() + options.seconds
    channel, stub = open_stub(cluster.router, cluster.credentials)
    async with channel:
        if expected_file.exists():
            saved_state = np.load(expected_file)
            load.expected, load.batches = saved_state[:-1], int(saved_state[-1])
        else:
            await create_accounts(stub, load.ids, ledger=LEDGER)
            # From here on, an interrupted run can be continued.
            np.save(expected_file, np.append(load.expected, load.batches))
        samples: list[GrowthSample] = []
        while len(samples) < options.millions and time.monotonic() < until_s:
            per_s = await load.post(stub, BATCHES_PER_MILLION)
            np.save(expected_file, np.append(load.expected, load.batches))
            samples.append(_take_sample(cluster, round(per_s), load.batches))
            template = "million {}: {:,} transfers a second; a replica has {} MB, and {} of files; {} MB on all disks"
            print(template.format(*samples[-1]), file=sys.stderr)
        differences = await load.count_wrong_balances(stub)
    return {"millions": [million._asdict() for million in samples], "differences": differences}


def _take_sample(cluster: BenchCluster, per_s: int, batches: int) -> GrowthSample:
    own_mb, mapped_mb = max(map(resident_mb, cluster.node_pids))
    return GrowthSample(
        round(batches / BATCHES_PER_MILLION), per_s, round(own_mb), round(mapped_mb), round(cluster.data_bytes() / 1e6)
    )


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.growth", __doc__)
    parser.add_argument(
        "--folder", type=Path, help="folder that keeps the ledger between runs; default: a temporary one"
    )
    parser.add_argument(
        "--millions", type=at_least(1), default=10, help="millions of transfers to post, time permitting"
    )
    parser.add_argument(
        "--seconds", type=parse_seconds, default=200.0, help="start no further million after this many seconds"
    )
    return parser.parse_args()


if __name__ == "__main__":
    run_benchmark(main)
