"""`python -m bench.history`: measures what a history of single payments costs, and prints one JSON line.

The history is generated as an archive, and restored to one replica. That gives the bytes per transfer and the time of
a restore. Times of commands include their start. `--parts` selects from the other measurements:

- `totals`: the totals at the time before the first payment, so that every payment must be undone.
- `backup`: a first backup.
- `crash`: the time from a start after SIGKILL until the replica has served a post and a page of transfers. The replica
  first takes live payments, because a restored store has nothing to replay.
- `replace`: the time until the replacement of one of three replicas has all data, and until it has indexed that data.
- `hashes` and `verify`: `verify` on the replica's folder, with and without `--no-outcomes`.

With `--folder`, a later run continues with the same history. A wrong total or a lost payment invalidates the run.
"""

import argparse
import json
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench.accounts import LEDGER
from bench.cluster import (
    HISTORY_S_MAX,
    measure_command,
    print_progress,
    run_benchmark,
    running_cluster,
    wait_for_replicas,
    working_folder,
)
from bench.harness.machine import MachineConditions
from bench.harness.usage import bytes_on_disk
from bench.history.clusters import OPENING_DEBITS, History, add_payments_option, generate_archive, restore_cluster
from bench.history.journal import CUSTOMERS, build_wallet
from bench.options import at_least, create_parser, subset_type
from engine.storage.folder import VIEWS_FOLDER
from operations.common.cluster_file import replica_folder
from postingengine import Client

SERVER_PARTS: Final = ("totals", "backup", "crash")
VERIFY_FLAGS: Final = {"hashes": "--no-outcomes", "verify": "--outcomes"}
PARTS: Final = ("restore", *SERVER_PARTS, "replace", *VERIFY_FLAGS)

Record = Callable[[dict[str, float]], None]


def main() -> None:
    """Run the benchmark and print its JSON line."""
    parser = create_parser("bench.history", __doc__)
    add_payments_option(parser)
    parser.add_argument("--parts", type=subset_type("part", PARTS), default=",".join(PARTS), help="what to measure")
    parser.add_argument("--live", type=at_least(1), default=20_000, help="payments to post before the crash")
    parser.add_argument("--folder", type=Path, help="keep the history here, and reuse it if it is already generated")
    options, machine, report = parser.parse_args(), MachineConditions(), dict[str, float]()

    def record(figures: dict[str, float]) -> None:
        report.update(rounded := {name: round(value, 2) for name, value in figures.items()})
        print_progress(json.dumps(rounded))

    with working_folder(options.folder) as folder:
        history = _prepare(folder, options, record)
        if set(SERVER_PARTS) & set(options.parts):
            _measure_server(folder, history, options, record)
        if "replace" in options.parts:
            _measure_replacement(folder, record)
        for part, flag in VERIFY_FLAGS.items():
            if part in options.parts:
                cost = measure_command("verify", str(_find_replica(folder)), flag)
                record({f"{part}_{name}": value for name, value in cost._asdict().items()})
    print(json.dumps(machine.figures() | report))


def _find_replica(folder: Path, name: str = "a") -> Path:
    return folder / "cluster" / replica_folder(0, name)


def _prepare(folder: Path, options: argparse.Namespace, record: Record) -> History:
    """Generate and restore the history, unless an earlier run has done so."""
    archive, history_file, began_s = folder / "archive", folder / "history.json", time.monotonic()
    if not history_file.exists():
        history_file.write_text(json.dumps(generate_archive(archive, options.payments)))
        record({"generate_s": time.monotonic() - began_s})
    history = History(*json.loads(history_file.read_text()))
    record({"payments": history.payments, "transfers": history.transfers})
    record({"archive_bytes_per_transfer": bytes_on_disk(archive) / history.transfers})
    if not (folder / "cluster").exists():
        cost = restore_cluster(archive, folder, replicas=1)
        record({f"restore_{name}": value for name, value in cost._asdict().items()})
        record({"restored_transfers_per_s": history.transfers // cost.elapsed_s})
        record({"store_bytes_per_transfer": bytes_on_disk(_find_replica(folder) / "store") / history.transfers})
    return history


def _measure_server(folder: Path, history: History, options: argparse.Namespace, record: Record) -> None:
    wallet = build_wallet()

    def pay(client: Client, number: int) -> None:
        if not client.post(wallet.cash[number % CUSTOMERS], wallet.fees, 1, ledger=LEDGER).posted:
            raise RuntimeError("a funded payment was refused")

    with running_cluster(folder, replicas=1) as cluster, Client(cluster.router, timeout_s=HISTORY_S_MAX) as client:
        record({"indexed_after_s": wait_for_replicas(cluster)})
        record({"views_bytes_per_transfer": bytes_on_disk(_find_replica(folder) / VIEWS_FOLDER) / history.transfers})
        if "totals" in options.parts:
            record({"past_totals_s": _time_past_totals(client, history)})
        if "backup" in options.parts:
            with tempfile.TemporaryDirectory(dir=folder) as archive:
                record({"backup_s": measure_command("backup", archive, "--server", cluster.router).elapsed_s})
        if "crash" not in options.parts:
            return
        expected_balance = client.balance(wallet.fees).posted + options.live + 1
        for number in range(options.live):
            pay(client, number)
        client.close()  # The cluster must stop right after the crash, before it restarts the replica.
        os.kill(cluster.node_pids[0], signal.SIGKILL)
    began_s = time.monotonic()
    with running_cluster(folder, replicas=1) as cluster, Client(cluster.router, timeout_s=HISTORY_S_MAX) as client:
        pay(client, 0)
        record({"post_after_crash_s": time.monotonic() - began_s})
        next(client.transfer_pages(account=wallet.cash[0], newest_first=True, page_transfers=1))
        record({"page_after_crash_s": time.monotonic() - began_s})
        if (balance := client.balance(wallet.fees).posted) != expected_balance:
            raise RuntimeError(f"the fee account has {balance} after the crash, but it must have {expected_balance}")


def _time_past_totals(client: Client, history: History) -> float:
    began_s = time.monotonic()
    (total,) = client.totals(by="code", at=history.opened_ns).ledgers.values()
    if total.debits != OPENING_DEBITS:
        raise RuntimeError(f"the past totals are not those of the opening deposits: {total}")
    return time.monotonic() - began_s


def _measure_replacement(folder: Path, record: Record) -> None:
    """Restore three replicas, and start them with one folder replaced. The times include the cluster's start."""
    with tempfile.TemporaryDirectory(dir=folder) as name:
        restore_cluster(folder / "archive", group_folder := Path(name), replicas=3)
        with running_cluster(group_folder, replicas=3) as cluster:
            wait_for_replicas(cluster)
        shutil.rmtree(_find_replica(group_folder, "c"))
        measure_command("replace", "--folder", str(cluster.folder), "--replica", "c")
        began_s = time.monotonic()
        with running_cluster(group_folder, replicas=3) as cluster:
            wait_for_replicas(cluster, needs_views=False)
            record({"replace_s": time.monotonic() - began_s})
            wait_for_replicas(cluster)
            record({"replace_and_index_s": time.monotonic() - began_s})


if __name__ == "__main__":
    run_benchmark(main)
