"""`python -m bench.erasure`: measures how long `erase` takes for a customer with many transfers, while payments go on.

Each transfer has a description of its own. One caller posts single payments between other accounts throughout. The
command ends after every replica has destroyed the keys of all descriptions.
"""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import numpy as np

from bench.cluster import measure_command, run_benchmark, temporary_cluster
from bench.harness.machine import MachineConditions
from bench.options import at_least, create_parser
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KEYS_FILE
from postingengine import Account, Client, Transfer, new_id

OTHER_ACCOUNTS: Final = 16
BATCH_TRANSFERS: Final = 2000
PAYMENT_PAUSE_S: Final = 0.02


def main() -> None:
    """Run the benchmark and print its JSON line."""
    parser = create_parser("bench.erasure", __doc__)
    parser.add_argument("--batches", type=at_least(1), default=50, help="batches of 2000 transfers of the customer")
    parser.add_argument("--groups", type=at_least(1), default=1, help="number of groups")
    parser.add_argument("--replicas", type=at_least(1), default=3, help="replicas per group")
    options, machine = parser.parse_args(), MachineConditions()
    customer, others, is_done = new_id().bytes, [new_id().bytes for _ in range(OTHER_ACCOUNTS)], threading.Event()
    with (
        temporary_cluster(replicas=options.replicas, groups=options.groups) as cluster,
        Client(cluster.router) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        count = _post_history(client, customer, others, options.batches)
        latencies_ms = pool.submit(_pay, client, others, is_done)
        try:
            command_s = measure_command("erase", customer.hex(), "--server", cluster.router).elapsed_s
            key_files = list(cluster.folder.rglob(KEYS_FILE))
        finally:
            is_done.set()
        median_ms, p99_ms, longest_ms = np.percentile(latencies_ms.result(), (50, 99, 100)).round(1).tolist()
        report = {
            "transfers": count,
            "command_s": round(command_s, 1),
            "destroyed_keys": min(map(_count_destroyed, key_files)),
            "key_file_bytes": key_files[0].stat().st_size,
            "payment_ms": {"median": median_ms, "p99": p99_ms, "longest": longest_ms},
        }
    print(json.dumps(machine.figures() | report))


def _post_history(client: Client, customer: bytes, others: list[bytes], batch_count: int) -> int:
    """Post the customer's transfers, close the account, and return their number."""
    client.create_accounts([Account(account, 1) for account in (customer, *others)]).results()
    for start in range(0, batch_count * BATCH_TRANSFERS, BATCH_TRANSFERS):
        transfers = [
            Transfer(*pair, 1, 1, description=f"order {number:010d}")
            for number in range(start, start + BATCH_TRANSFERS)
            for other in [others[number // 2 % OTHER_ACCOUNTS]]
            for pair in [(customer, other) if number % 2 else (other, customer)]
        ]
        client.post_batch(transfers).results()
    if not client.update_account(client.account(customer).changed(closed=True)).posted:
        raise RuntimeError("the customer's account was not closed")
    return batch_count * BATCH_TRANSFERS


def _pay(client: Client, accounts: list[bytes], is_done: threading.Event) -> list[float]:
    """Post single payments until `is_done`, and return their latencies in milliseconds."""
    latencies_ms = list[float]()
    while not is_done.wait(PAYMENT_PAUSE_S):
        debit, credit = (accounts[(len(latencies_ms) + step) % len(accounts)] for step in (0, 1))
        began_s = time.monotonic()
        client.post(debit, credit, 1, ledger=1)
        latencies_ms.append(1000 * (time.monotonic() - began_s))
    return latencies_ms


def _count_destroyed(key_file: Path) -> int:
    return sum(len(tree.erased_leaves) for tree in KeyFile(key_file.parent).ring.trees.values())


if __name__ == "__main__":
    run_benchmark(main)
