"""Backs up clusters under payment load, and restores new clusters from the archives."""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from engine.storage.archive.manifest import ArchiveManifest, read_manifest
from postingengine import Client, Fault, new_id
from tests.support.processes.cluster import START_S_MAX, Cluster, run

ACCOUNTS = range(1, 21)
"""Account ids that hash to both groups."""
CALLERS = 4
PAYMENTS = 150
"""The number of payments to post before each backup. Payments also continue during the backup."""
DEADLINE_S = "60"


class Paying:
    """Threads that post payments between the test accounts until the block exits."""

    def __init__(self, client: Client, *, may_fall: bool = False) -> None:
        """Prepare the load. If `may_fall` is set, payments that end in a fault are tolerated."""
        self.client, self._may_fall = client, may_fall
        self.paid: list[tuple[bytes, int, int]] = []
        self._ended = threading.Event()

    def __enter__(self) -> Paying:
        self._threads = [threading.Thread(target=self._pay, args=(number,)) for number in range(CALLERS)]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join(START_S_MAX)

    def until(self, paid: int) -> None:
        deadline = time.monotonic() + START_S_MAX
        while len(self.paid) < paid:
            assert time.monotonic() < deadline, "callers must go on"
            time.sleep(0.02)

    def _pay(self, number: int) -> None:
        while not self._ended.is_set():
            number += 7
            debit, credit = ACCOUNTS[number % 20], ACCOUNTS[(number * 3 + 1) % 20]
            if debit != credit:
                payment = new_id()
                try:
                    assert self.client.post(debit, credit, 1, ledger=1, id=payment).posted
                except Fault:
                    if self._may_fall:
                        continue  # On a busy machine, the next payment may still succeed.
                    raise
                self.paid.append((payment, debit, credit))


def back_up(cluster: Cluster, archive: Path) -> ArchiveManifest:
    done = run("backup", str(archive), "--server", cluster.router, "--deadline", DEADLINE_S)
    assert done.returncode == 0, f"{done.stderr}\n{cluster.outputs()}"
    return read_manifest(archive)


@contextmanager
def restored(archive: Path, folder: Path, *options: str) -> Iterator[Cluster]:
    """Restore an archive into a new cluster with one replica per group, and run it until the block exits."""
    done = run("restore", str(archive), "--to", str(folder), "--replicas", "1", *options)
    assert done.returncode == 0, done.stderr
    cluster = Cluster.of(folder)
    try:
        cluster.start(*cluster.nodes, "router")
        cluster.describe()
        yield cluster
    finally:
        cluster.close()


def until_nothing_is_open(cluster: Cluster) -> None:
    deadline = time.monotonic() + START_S_MAX
    while True:
        told = run("open", "--server", cluster.router, "--json", "--deadline", DEADLINE_S)
        if told.returncode == 0 and json.loads(told.stdout) == []:
            return
        assert time.monotonic() < deadline, f"{told.stdout}{told.stderr}\n{cluster.outputs()}"
        time.sleep(0.1)


def balances_at(client: Client, moment_ns: int) -> list[int]:
    return [client.balance_at(account, moment_ns).posted for account in ACCOUNTS]
