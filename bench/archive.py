"""`python -m bench.archive`: what a backup takes, and what it costs those who post meanwhile; then the restore.

One group of three replicas gets millions of transfers, is backed up, and grows on in turns, with `backup --follow`
beside it and without. The restored cluster must hold every balance.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from bench.bulk import BATCH_TRANSFERS, LEDGER, MILLION_BATCHES, Load, create_accounts, open_stub
from bench.cluster import BenchCluster, run_benchmark, running_cluster, say, stop
from bench.machine import MachineRun
from bench.options import at_least, parser_of
from postingengine.testing import executable

SEED: Final = 1


def main() -> None:
    """Run it, and print one line."""
    options, machine = _options(), MachineRun()
    with tempfile.TemporaryDirectory(prefix="bench-archive-") as made:
        folder = Path(made)
        with running_cluster(folder, replicas=3) as cluster:
            found, load = asyncio.run(_back_up(cluster, folder, options))
        archive, restored = folder / "archive", folder / "new" / "cluster"
        restored.parent.mkdir()
        say("restoring")
        found["restore_s"] = timed("restore", str(archive), "--to", str(restored), "--replicas", "1")
        with running_cluster(restored.parent, replicas=1) as cluster:
            found["differences"] = asyncio.run(_differences(cluster, load))
    print(json.dumps({**machine.figures(), **found}))
    if found["differences"]:
        sys.exit("the restored balances differ from the batches: the figures above are void")


async def _back_up(cluster: BenchCluster, folder: Path, options: argparse.Namespace) -> tuple[dict[str, Any], Load]:
    backup = ("backup", str(folder / "archive"), "--server", cluster.router)
    channel, stub = open_stub(cluster.router, cluster.credentials)
    async with channel:
        load = Load(SEED)
        await create_accounts(stub, load.ids, ledger=LEDGER)
        for _ in range(options.millions):
            await load.post(stub, MILLION_BATCHES)
            say(f"{load.batches * BATCH_TRANSFERS / 1e6:.0f} million transfers are posted")
        say("the first backup")
        first_s = await asyncio.to_thread(timed, *backup)
        await load.post(stub, MILLION_BATCHES // 10)
        next_s = await asyncio.to_thread(timed, *backup)
        alone, beside = list[float](), list[float]()
        for _ in range(options.turns):
            say("a million without a backup, and one beside it")
            alone.append(await load.post(stub, MILLION_BATCHES))
            with _following(backup, folder / "following.txt"):
                beside.append(await load.post(stub, MILLION_BATCHES))
        await asyncio.to_thread(timed, *backup)
    ratio = statistics.median(beside) / statistics.median(alone) if alone else None
    return {"first_backup_s": first_s, "next_backup_s": next_s, "rate_beside_a_backup": ratio}, load


async def _differences(cluster: BenchCluster, load: Load) -> int:
    channel, stub = open_stub(cluster.router, cluster.credentials)
    async with channel:
        return await load.differences(stub)


@contextmanager
def _following(backup: tuple[str, ...], output: Path) -> Iterator[None]:
    """Keep the archive seconds behind the cluster."""
    with output.open("wb") as text:
        process = subprocess.Popen([executable(), *backup, "--follow"], stdout=text, stderr=text)
    try:
        while b"Following" not in output.read_bytes():
            if process.poll() is not None:
                raise RuntimeError(output.read_text())
            time.sleep(0.05)
        yield
    finally:
        stop(process)


def timed(*arguments: str) -> float:
    """Run a command; return how long it took, seconds."""
    began_s = time.monotonic()
    subprocess.run([executable(), *arguments], check=True, stdout=subprocess.DEVNULL)
    return round(time.monotonic() - began_s, 2)


def _options() -> argparse.Namespace:
    parser = parser_of("bench.archive", __doc__)
    parser.add_argument("--millions", type=at_least(1), default=10, help="transfers before the first backup")
    parser.add_argument("--turns", type=at_least(0), default=3, help="a million without a backup, and one beside it")
    return parser.parse_args()


if __name__ == "__main__":
    run_benchmark(main)
