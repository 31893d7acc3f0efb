"""Creates benchmark clusters that start with a generated history."""

import argparse
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from bench.cluster import CommandCost, measure_command
from bench.harness.flows.wallet import CASH_DEPOSIT, PROMO_DEPOSIT
from bench.history.journal import CUSTOMERS, JournalGenerator, build_wallet
from bench.options import at_least
from operations.common.output import report_progress
from operations.local_cluster.kernels import compile_with_progress

LONG_HISTORY_PAYMENTS: Final = 10_000_000
OPENING_DEBITS: Final = CUSTOMERS * (CASH_DEPOSIT + PROMO_DEPOSIT)
"""The total debits of a generated history before its first payment."""


class History(NamedTuple):
    """The size of a generated history, and a time before its first payment."""

    payments: int
    transfers: int
    opened_ns: int


def add_payments_option(parser: argparse.ArgumentParser, default: int = 1_000_000) -> None:
    """Add `--payments`, the length of the generated history."""
    parser.add_argument(
        "--payments", type=at_least(0), default=default, help="earlier wallet payments, one per log record"
    )


def generate_archive(archive: Path, payments: int) -> History:
    """Write a history into a new archive."""
    compile_with_progress()
    generator = JournalGenerator(build_wallet(), payments)
    generator.write_archive(archive, report_progress)
    transfers = generator.ledger_state.next_position - generator.ledger_state.account_count - 1
    return History(payments, transfers, generator.opened_ns)


def restore_cluster(archive: Path, folder: Path, replicas: int) -> CommandCost:
    """Restore an archive as the cluster that `running_cluster(folder)` starts."""
    folder.mkdir(parents=True, exist_ok=True)
    return measure_command("restore", str(archive), "--to", str(folder / "cluster"), "--replicas", str(replicas))


def create_history(folder: Path, payments: int, replicas: int) -> None:
    """Give `running_cluster(folder)` one group with this history, unless it is empty or the cluster already exists."""
    if not payments or (folder / "cluster").exists():
        return
    with tempfile.TemporaryDirectory(dir=folder) as archive:
        generate_archive(Path(archive), payments)
        restore_cluster(Path(archive), folder, replicas)
