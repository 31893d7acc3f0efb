"""`python -m bench.restore`: measures the two checks of a restore, and prints one JSON line.

- The scan reads an archive of two groups, and matches each step with its counterpart. Every transfer crosses groups.
- The check of the books sums one group's accounts in memory. A restore and a replica's start each have their own check.

With `--folder`, a later run uses the same archive.
"""

import argparse
import json
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

import numpy as np

from bench.accounts import LEDGER
from bench.cluster import measure_command, measure_median_s, run_benchmark, running_cluster, working_folder
from engine.core.apply.batch import apply_events, apply_settings
from engine.core.apply.batch_io import build_empty_preload
from engine.core.bounds import BATCH_TRANSFERS_MAX, SLOTS
from engine.core.checks.balance_sums import require_even_accounts
from engine.core.formats.log_record import ROUTE_RULES
from engine.core.formats.records import ID, RECORD_DTYPE, Kind
from engine.core.ledger_state import LedgerState
from engine.core.settings import Settings, SlotRange
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.restore_limits import compute_restore_limits
from engine.storage.sums.balance_check import summarize_group
from operations.common.cluster_file import DEFAULT_LEDGERS

RUNS: Final = 3
TRANSFERS_PER_S: Final = 50_000


def write_archive(folder: Path, archive: Path, transfers: int) -> None:
    """Post batches of cross-group transfers to a new cluster, and back it up."""
    with running_cluster(folder, replicas=1, groups=2) as cluster:
        load = f"--rate {TRANSFERS_PER_S} --duration {transfers / TRANSFERS_PER_S} --warm-up 0 --batch 1000"
        measure_command("bench", "uniform", *load.split(), "--cross-share", "1", "--yes", "--server", cluster.router)
        measure_command("backup", str(archive), "--server", cluster.router)


def measure_restore(folder: Path, archive: Path) -> dict[str, float]:
    """Measure the scan alone, and one whole restore."""
    manifest = read_manifest(archive)

    def scan() -> None:
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            compute_restore_limits(archive, manifest, {}, None, Path(scratch))

    scan_s, restored = round(measure_median_s(scan, RUNS), 3), folder / "restored"
    cost = measure_command("restore", str(archive), "--to", str(restored), "--replicas", "1")
    shutil.rmtree(restored)
    rows = sum(group.position for group in manifest.groups)
    return {"rows": rows, "scan_s": scan_s, "restore_s": round(cost.elapsed_s, 1), "restore_mb": round(cost.peak_mb)}


def measure_books(account_count: int) -> dict[str, float]:
    """Measure both checks of the books on a group with new accounts."""
    state = LedgerState(0)
    apply_settings(state, Settings("5a" * 16, 1, DEFAULT_LEDGERS, (SlotRange(0, 0, SLOTS - 1),)), time.time_ns())
    for first in range(0, account_count, BATCH_TRANSFERS_MAX):
        accounts = np.zeros(min(BATCH_TRANSFERS_MAX, account_count - first), RECORD_DTYPE)
        accounts["kind"], accounts["ledger"], accounts["code"] = Kind.CREATE_ACCOUNT, LEDGER, 1
        rows = accounts.view(np.uint64).reshape(len(accounts), -1)
        rows[:, ID] = np.arange(first, first + len(rows)) * 256 + 1
        apply_events(state, rows, build_empty_preload(len(rows)), 0, ROUTE_RULES)
    return {
        "accounts": state.account_count,
        "restore_check_s": round(measure_median_s(lambda: summarize_group(state), RUNS), 3),
        "start_check_s": round(measure_median_s(lambda: require_even_accounts(state.account_rows(), 0), RUNS), 3),
    }


def main() -> None:
    """Run both measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--transfers", type=int, default=1_000_000, help="the transfers of a new archive")
    parser.add_argument("--accounts", type=int, default=10_000_000, help="the accounts whose books are checked")
    parser.add_argument("--folder", type=Path, help="a folder that keeps the archive (default: a temporary folder)")
    options = parser.parse_args()
    with working_folder(options.folder) as folder:
        if not (archive := folder / "archive").exists():
            write_archive(folder, archive, options.transfers)
        print(json.dumps(measure_restore(folder, archive) | measure_books(options.accounts)))


if __name__ == "__main__":
    run_benchmark(main)
