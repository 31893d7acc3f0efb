"""`python -m bench.named_ids`: measures the CPU time per transfer with a random id after a very long history.

Posting a billion transfers would take an hour, so the benchmark writes only their id index. The index has the runs that
such a history leaves behind, filled with random fingerprints, and takes 19 bytes of disk per id. One replica then
receives bulk batches with random ids, which cost as much as named ids. The first million is not measured, because it
reads the filters into memory. Every balance is checked at the end.
"""

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import numpy as np
from msgspec.structs import replace

from bench.accounts import connect, count_wrong_balances
from bench.cluster import print_progress, run_benchmark, running_cluster
from bench.growth import SEED, GrowthLoad
from bench.harness.local_cluster import BenchCluster
from bench.harness.machine import MachineConditions
from bench.options import at_least, create_parser
from bench.uniform_load import BATCH_TRANSFERS, BATCHES_PER_MILLION
from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.memtable import MEMTABLE_ENTRIES
from engine.storage.ids.parts import EncodedPart, first_key_of_part
from engine.storage.ids.run_merger import RUNS_PER_MERGE
from engine.storage.ids.run_store import IdRunStore
from engine.storage.ids.runs import PART_BYTES, IdRun, plan_run
from engine.storage.store import Store

PARTS_PER_TRANSACTION: Final = 1024


def plan_history(id_count: int) -> Iterator[IdRun]:
    """Yield the runs of an index with `id_count` ids whose merges have all finished, oldest first."""
    generation, generation_count = 0, id_count // MEMTABLE_ENTRIES
    while generation < generation_count:
        level = 0
        while RUNS_PER_MERGE ** (level + 1) <= generation_count - generation:
            level += 1
        size = RUNS_PER_MERGE**level
        run = plan_run(EntryFamily.IDS, generation + 1, size * MEMTABLE_ENTRIES, generation, PART_BYTES)
        yield replace(run, level=level, last_generation=generation + size - 1)
        generation += size


def generate_part(run: IdRun, part: int, rng: np.random.Generator) -> EncodedPart:
    """Return a part with its share of random keys, whose entries all name the journal's first row."""
    first_key, end_key = first_key_of_part(part, run.parts), first_key_of_part(part + 1, run.parts)
    entries = np.zeros((run.entry_count // run.parts, 2), np.uint64)
    entries[:, 0] = np.sort(rng.integers(first_key, end_key, len(entries), np.uint64))
    return run.encode(entries, part)


def write_history(runs: IdRunStore, id_count: int) -> int:
    """Replace the id index of a stopped replica without transfers, and return the number of runs."""
    history, rng = tuple(plan_history(id_count)), np.random.default_rng(SEED)
    for run in history:
        for first_part in range(0, run.parts, PARTS_PER_TRANSACTION):
            with runs.write_transaction() as transaction:
                for part in range(first_part, min(first_part + PARTS_PER_TRANSACTION, run.parts)):
                    runs.put_part(transaction, run, part, generate_part(run, part, rng))
    manifest = replace(runs.read_manifest(), runs=history)
    with runs.write_transaction() as transaction:
        runs.put_manifest(transaction, manifest)
    return len(history)


async def measure(cluster: BenchCluster, millions: int) -> list[float]:
    """Return the replica's microseconds of CPU per transfer for each million. Exit if a balance is wrong."""
    load, costs_us = GrowthLoad(random_share=1), []
    async with connect(cluster) as client:
        await load.create_accounts(client)
        for _ in range(1 + millions):
            cpu_before_s = cluster.node_cpu_s()
            await load.post(client, BATCHES_PER_MILLION)
            cpu_us = (cluster.node_cpu_s() - cpu_before_s) * 1e6
            costs_us.append(round(cpu_us / (BATCHES_PER_MILLION * BATCH_TRANSFERS), 2))
    if await count_wrong_balances(cluster, load.expected):
        sys.exit("the balances do not match the posted batches, so the results are invalid")
    return costs_us[1:]


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
    with tempfile.TemporaryDirectory(prefix="bench-named-ids-") as name:
        folder = Path(name)
        with running_cluster(folder, replicas=1):
            pass
        (store_folder,) = folder.glob("cluster/**/store")
        print_progress(f"writing an index of {options.stored_millions:,} million ids")
        with closing(Store(store_folder)) as store:
            run_count = write_history(store.runs, options.stored_millions * 10**6)
        with running_cluster(folder, replicas=1) as cluster:
            costs_us = asyncio.run(measure(cluster, options.millions))
    report = {"runs": run_count, "cpu_us": costs_us, "cpu_us_median": statistics.median(costs_us)}
    print(json.dumps(machine.figures() | report))


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.named_ids", __doc__)
    parser.add_argument("--stored-millions", type=at_least(0), default=1000, help="millions of ids in the index")
    parser.add_argument("--millions", type=at_least(1), default=5, help="millions of transfers to measure")
    return parser.parse_args()


if __name__ == "__main__":
    run_benchmark(main)
