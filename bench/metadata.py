"""`python -m bench.metadata`: measures the CPU time and the stored bytes of transfers with and without texts.

Each kind of transfer gets a new group of one replica. The Python client posts batches through the router, one at a
time. Every description and every order number is unique, which is the most expensive case, because equal texts are
stored once. The servers' CPU time includes indexing, because the measurement ends with a search.
"""

import asyncio
import json
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from bench.cluster import run_benchmark, temporary_cluster
from bench.harness.local_cluster import BenchCluster
from bench.harness.machine import MachineConditions
from bench.harness.usage import bytes_on_disk
from bench.options import at_least, create_parser
from engine.storage.folder import STORE_FOLDER
from postingengine import Account, AsyncClient, Transfer, new_id

ACCOUNTS: Final = 1000
BATCH_TRANSFERS: Final = 4000
TEXTS_BY_KIND: Final[Mapping[str, Callable[[int], dict[str, Any]]]] = {
    "plain": lambda _: {},
    "description": lambda number: {"description": f"order {number:010d}"},
    "one_pair": lambda number: {"metadata": {"order": f"{number:010d}"}},
    "three_pairs": lambda number: {
        "metadata": {"order": f"{number:010d}", "shop": f"{number % 100:04d}", "channel": "web"}
    },
}


def main() -> None:
    """Run the benchmark and print its JSON line."""
    parser = create_parser("bench.metadata", __doc__)
    parser.add_argument("--batches", type=at_least(1), default=25, help="batches of 4000 transfers of each kind")
    options, machine, report = parser.parse_args(), MachineConditions(), {}
    for kind, build_texts in TEXTS_BY_KIND.items():
        with temporary_cluster(replicas=1) as cluster:
            report[kind] = asyncio.run(_measure(cluster, build_texts, options.batches))
    print(json.dumps(machine.figures() | report))


async def _measure(
    cluster: BenchCluster, build_texts: Callable[[int], dict[str, Any]], batch_count: int
) -> dict[str, float]:
    accounts, count = [new_id().bytes for _ in range(ACCOUNTS)], batch_count * BATCH_TRANSFERS
    transfers = [
        Transfer(accounts[number % ACCOUNTS], accounts[(number + 1) % ACCOUNTS], 1, 1, **build_texts(number))
        for number in range(count)
    ]
    async with AsyncClient(cluster.router) as client:
        await client.create_accounts([Account(account, 1) for account in accounts])
        before = _read_usage(cluster)
        for start in range(0, count, BATCH_TRANSFERS):
            results = await client.post_batch(transfers[start : start + BATCH_TRANSFERS])
            if not all(result.posted for result in results.results()):
                raise RuntimeError("a transfer was not posted")
        last = transfers[-1]
        search = client.find_transfers(account=last.debit, metadata=last.metadata, newest_first=True, page_transfers=1)
        if (await anext(search)).transfer.id != last.id:
            raise RuntimeError("a search did not find the last transfer")
        return {name: round((value - before[name]) / count, 1) for name, value in _read_usage(cluster).items()}


def _read_usage(cluster: BenchCluster) -> dict[str, float]:
    return {
        "client_cpu_us": time.process_time() * 1e6,
        "router_cpu_us": sum(usage.cpu_s for usage in cluster.router_usage()) * 1e6,
        "replica_cpu_us": cluster.node_cpu_s() * 1e6,
        "store_bytes": sum(bytes_on_disk(folder) for folder in cluster.folder.rglob(STORE_FOLDER)),
    }


if __name__ == "__main__":
    run_benchmark(main)
