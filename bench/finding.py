"""`python -m bench.finding`: how quickly transfers are found again among millions, and what their indexes take.

Bulk batches go to one group of three replicas, each transfer with a reference of its own, one in a thousand by a busy
account. Then one caller after another asks the router, linearizable: for a reference, and for the newest 50 of the busy
account. What is found is compared with what was sent.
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

from bench.batches import account_ids, uniform_batch
from bench.bulk import ACCOUNTS, BATCH_TRANSFERS, LEDGER, Stub, create_accounts, open_stub, post_batches
from bench.cluster import BenchCluster, run_benchmark, running_cluster, say
from bench.machine import MachineRun
from bench.options import at_least, parser_of
from bench.usage import bytes_on_disk
from engine.core.records import DEBIT, ID, REFERENCE
from engine.storage.folder import VIEWS_FOLDER
from postingengine import AsyncClient, StoredTransfer

BATCHES_AT_ONCE: Final = 128
BUSY_EVERY: Final = 1000
NEWEST: Final = 50
IN_ORDER: Final = 8
"""The last batches, which have these, are sent one by one: none overtakes another."""
KEPT: Final = 7
"""Of each batch one transfer is looked for by its reference."""
VERSION_4: Final = np.uint64(0x4 << 52)
VERSION_BITS: Final = np.uint64(0xF << 52)


def main() -> None:
    """Run the benchmark and print its one line."""
    options, machine = _options(), MachineRun()
    with (
        tempfile.TemporaryDirectory(prefix="bench-finding-") as name,
        running_cluster(Path(name), replicas=3) as cluster,
    ):
        report = asyncio.run(_run(cluster, options))
    print(json.dumps(machine.figures() | report))


def _options() -> argparse.Namespace:
    parser = parser_of("bench.finding", __doc__)
    parser.add_argument("--millions", type=at_least(1), default=10, help="transfers to search")
    parser.add_argument("--searches", type=at_least(100), default=1000, help="of each sort")
    parser.add_argument("--seed", type=at_least(0), default=1, help="of accounts, amounts and references")
    return parser.parse_args()


async def _run(cluster: BenchCluster, options: argparse.Namespace) -> dict[str, object]:
    ids, rng = account_ids(ACCOUNTS, options.seed), np.random.default_rng(options.seed)
    channel, stub = open_stub(cluster.router)
    async with channel, AsyncClient(cluster.router) as client:
        await create_accounts(stub, ids, ledger=LEDGER)
        before = _views_bytes(cluster)
        began_s, kept, busy = time.monotonic(), list[tuple[bytes, bytes]](), list[bytes]()
        count = -(-options.millions * 1_000_000 // BATCH_TRANSFERS)
        for first in range(0, count, BATCHES_AT_ONCE):
            say(f"{first * BATCH_TRANSFERS / 1e6:.0f} million transfers are posted")
            await _post(stub, ids, range(first, min(first + BATCHES_AT_ONCE, count)), rng, kept, busy)
        posted_s = time.monotonic() - began_s
        say("waiting for the indexes, then searching")
        await _newest(client, ids[0].tobytes())  # once the indexes are there
        listed_s = time.monotonic() - began_s - posted_s
        looked_for = [kept[at] for at in rng.integers(0, len(kept), options.searches)]

        async def by_reference(number: int) -> None:
            reference, wanted = looked_for[number]
            found = [one.transfer.id async for one in client.find_transfers(reference=reference)]
            if found != [wanted]:
                raise RuntimeError(f"{len(found)} transfers were found by a reference that one has")

        async def newest(_: int) -> None:
            found = {one.transfer.id for one in await _newest(client, ids[0].tobytes())}
            if found != set(busy[-NEWEST:]):
                raise RuntimeError("the newest of an account are others than those sent last")

        return {
            "transfers": count * BATCH_TRANSFERS,
            "transfers_of_the_busy_account": len(busy),
            "posted_s": round(posted_s, 1),
            "listed_after_s": round(listed_s, 1),
            "index_bytes_per_transfer": round((_views_bytes(cluster) - before) / 3 / (count * BATCH_TRANSFERS), 1),
            **await _timed("by_reference_ms", by_reference, options.searches),
            **await _timed("newest_50_ms", newest, options.searches),
        }


async def _post(
    stub: Stub,
    ids: npt.NDArray[np.uint64],
    numbers: range,
    rng: np.random.Generator,
    kept: list[tuple[bytes, bytes]],
    busy: list[bytes],
) -> None:
    """Post batches of these numbers; note what is to be found."""
    batches = []
    for number in numbers:
        batch = uniform_batch(ids[1:], BATCH_TRANSFERS, 1 + number * BATCH_TRANSFERS, ledger=LEDGER, rng=rng)
        references = rng.integers(1, 1 << 63, (BATCH_TRANSFERS, 2), np.uint64)
        references[:, 0] = references[:, 0] & ~VERSION_BITS | VERSION_4  # as of random UUIDs
        batch[:, REFERENCE : REFERENCE + 2] = references
        batch[::BUSY_EVERY, DEBIT : DEBIT + 2] = ids[0]
        busy += [row.tobytes() for row in batch[::BUSY_EVERY, ID : ID + 2]]
        kept.append((batch[KEPT, REFERENCE : REFERENCE + 2].tobytes(), batch[KEPT, ID : ID + 2].tobytes()))
        batches.append(batch.tobytes())
    await post_batches(stub, batches[:-IN_ORDER])
    await post_batches(stub, batches[-IN_ORDER:], in_flight=1)


async def _newest(client: AsyncClient, account: bytes) -> list[StoredTransfer]:
    async for page in client.transfer_pages(account=account, newest_first=True, page_transfers=NEWEST, timeout_s=120.0):
        return list(page)
    return []


async def _timed(name: str, search: Callable[[int], Awaitable[None]], count: int) -> dict[str, float]:
    """Search one after the other."""
    times_ms = []
    for number in range(count):
        began_s = time.perf_counter()
        await search(number)
        times_ms.append((time.perf_counter() - began_s) * 1e3)
    median, most = np.percentile(times_ms, (50, 99))
    return {f"{name}_p50": round(float(median), 2), f"{name}_p99": round(float(most), 2)}


def _views_bytes(cluster: BenchCluster) -> int:
    """Return what the read models of all replicas take on their disks."""
    return sum(bytes_on_disk(folder) for folder in cluster.folder.rglob(VIEWS_FOLDER) if folder.is_dir())


if __name__ == "__main__":
    run_benchmark(main)
