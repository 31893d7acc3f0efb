"""`python -m bench.finding`: measures search latency and index size over millions of transfers.

Bulk batches go to one group of three replicas. Each transfer has a unique reference, and one in a thousand debits the
same busy account. Linearizable searches then run one at a time through the router: by reference, and for the busy
account's 50 newest transfers. Search results are checked against the posted transfers.
"""

import argparse
import asyncio
import json
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from apps.bench.batches import account_ids, uniform_batch
from apps.bench.local_cluster import BenchCluster
from apps.bench.machine import MachineConditions
from apps.bench.usage import bytes_on_disk
from bench.bulk import ACCOUNTS, BATCH_TRANSFERS, LEDGER, Stub, create_accounts, open_stub, post_batches
from bench.cluster import print_progress, run_benchmark, running_cluster
from bench.options import at_least, create_parser
from engine.core.formats.records import DEBIT, ID, REFERENCE
from engine.storage.folder import VIEWS_FOLDER
from postingengine import AsyncClient, StoredTransfer

BATCHES_PER_ROUND: Final = 128
BUSY_EVERY: Final = 1000
NEWEST_TRANSFERS: Final = 50
ORDERED_BATCHES: Final = 8
"""Number of final batches that are sent one at a time, so that the newest transfers have a known order."""
SAMPLE_ROW: Final = 7
"""Index within each batch of the transfer that is later searched for by reference."""
VERSION_4: Final = np.uint64(0x4 << 52)
VERSION_BITS: Final = np.uint64(0xF << 52)


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
    with (
        tempfile.TemporaryDirectory(prefix="bench-finding-") as name,
        running_cluster(Path(name), replicas=3) as cluster,
    ):
        report = asyncio.run(_run(cluster, options))
    print(json.dumps(machine.figures() | report))


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.finding", __doc__)
    parser.add_argument("--millions", type=at_least(1), default=10, help="millions of transfers to search")
    parser.add_argument("--searches", type=at_least(100), default=1000, help="number of searches of each kind")
    parser.add_argument("--seed", type=at_least(0), default=1, help="random seed for the workload")
    return parser.parse_args()


async def _run(cluster: BenchCluster, options: argparse.Namespace) -> dict[str, object]:
    ids, rng = account_ids(ACCOUNTS, options.seed), np.random.default_rng(options.seed)
    channel, stub = open_stub(cluster.router)
    async with channel, AsyncClient(cluster.router) as client:
        await create_accounts(stub, ids, ledger=LEDGER)
        index_bytes_before = _views_bytes(cluster)
        began_s, samples, busy_transfer_ids = time.monotonic(), list[tuple[bytes, bytes]](), list[bytes]()
        count = -(-options.millions * 1_000_000 // BATCH_TRANSFERS)
        for first_batch in range(0, count, BATCHES_PER_ROUND):
            print_progress(f"{first_batch * BATCH_TRANSFERS / 1e6:.0f} million transfers are posted")
            await _post(
                stub,
                ids,
                range(first_batch, min(first_batch + BATCHES_PER_ROUND, count)),
                rng,
                samples,
                busy_transfer_ids,
            )
        posted_s = time.monotonic() - began_s
        print_progress("waiting for the indexes, then searching")
        await _find_newest(client, ids[0].tobytes())  # Returns after the indexes have caught up.
        listed_s = time.monotonic() - began_s - posted_s
        targets = [samples[index] for index in rng.integers(0, len(samples), options.searches)]

        async def by_reference(number: int) -> None:
            reference, expected_id = targets[number]
            found_ids = [match.transfer.id async for match in client.find_transfers(reference=reference)]
            if found_ids != [expected_id]:
                raise RuntimeError(
                    f"a search by a unique reference returned {len(found_ids)} transfers, or the wrong transfer"
                )

        async def newest(_: int) -> None:
            found_ids = {match.transfer.id for match in await _find_newest(client, ids[0].tobytes())}
            if found_ids != set(busy_transfer_ids[-NEWEST_TRANSFERS:]):
                raise RuntimeError("the newest transfers of the account are not the ones that were posted last")

        return {
            "transfers": count * BATCH_TRANSFERS,
            "transfers_of_the_busy_account": len(busy_transfer_ids),
            "posted_s": round(posted_s, 1),
            "listed_after_s": round(listed_s, 1),
            "index_bytes_per_transfer": round(
                (_views_bytes(cluster) - index_bytes_before) / 3 / (count * BATCH_TRANSFERS), 1
            ),
            **await _time_searches("by_reference_ms", by_reference, options.searches),
            **await _time_searches("newest_50_ms", newest, options.searches),
        }


async def _post(
    stub: Stub,
    ids: npt.NDArray[np.uint64],
    numbers: range,
    rng: np.random.Generator,
    samples: list[tuple[bytes, bytes]],
    busy_transfer_ids: list[bytes],
) -> None:
    """Post the batches with the given sequence numbers.

    Record one reference per batch to search for later, and the ids of the transfers that debit the busy account.
    """
    batches = []
    for batch_number in numbers:
        batch = uniform_batch(ids[1:], BATCH_TRANSFERS, 1 + batch_number * BATCH_TRANSFERS, ledger=LEDGER, rng=rng)
        references = rng.integers(1, 1 << 63, (BATCH_TRANSFERS, 2), np.uint64)
        # Give the references the version bits of random UUIDs.
        references[:, 0] = references[:, 0] & ~VERSION_BITS | VERSION_4
        batch[:, REFERENCE : REFERENCE + 2] = references
        batch[::BUSY_EVERY, DEBIT : DEBIT + 2] = ids[0]
        busy_transfer_ids += [row.tobytes() for row in batch[::BUSY_EVERY, ID : ID + 2]]
        samples.append(
            (batch[SAMPLE_ROW, REFERENCE : REFERENCE + 2].tobytes(), batch[SAMPLE_ROW, ID : ID + 2].tobytes())
        )
        batches.append(batch.tobytes())
    await post_batches(stub, batches[:-ORDERED_BATCHES])
    await post_batches(stub, batches[-ORDERED_BATCHES:], in_flight=1)


async def _find_newest(client: AsyncClient, account: bytes) -> list[StoredTransfer]:
    async for page in client.transfer_pages(
        account=account, newest_first=True, page_transfers=NEWEST_TRANSFERS, timeout_s=120.0
    ):
        return list(page)
    return []


async def _time_searches(name: str, search: Callable[[int], Awaitable[None]], count: int) -> dict[str, float]:
    """Run `count` searches in sequence and return the p50 and p99 latency in milliseconds."""
    times_ms = []
    for search_index in range(count):
        began_s = time.perf_counter()
        await search(search_index)
        times_ms.append((time.perf_counter() - began_s) * 1e3)
    median, p99 = np.percentile(times_ms, (50, 99))
    return {f"{name}_p50": round(float(median), 2), f"{name}_p99": round(float(p99), 2)}


def _views_bytes(cluster: BenchCluster) -> int:
    """Return the disk space used by the read models of all replicas."""
    return sum(bytes_on_disk(folder) for folder in cluster.folder.rglob(VIEWS_FOLDER) if folder.is_dir())


if __name__ == "__main__":
    run_benchmark(main)
