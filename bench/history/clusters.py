"""Creates benchmark clusters that start with a generated history."""

import argparse
import tempfile
from pathlib import Path

from apps.common.output import report_progress
from bench.cluster import CommandCost, measure_command
from bench.history.journal import JournalGenerator, build_wallet
from bench.options import at_least
from cli.cluster.kernels import compile_with_progress


def add_payments_option(parser: argparse.ArgumentParser, minimum: int = 0) -> None:
    """Add `--payments`, the length of the generated history."""
    parser.add_argument(
        "--payments", type=at_least(minimum), default=1_000_000, help="earlier wallet payments, one per log record"
    )


def generate_archive(archive: Path, payments: int) -> JournalGenerator:
    """Write a history into a new archive, and return its finished generator."""
    compile_with_progress()
    generator = JournalGenerator(build_wallet(), payments)
    generator.write_archive(archive, report_progress)
    return generator


def restore_cluster(archive: Path, folder: Path, replicas: int) -> CommandCost:
    """Restore an archive as the cluster that `running_cluster(folder)` starts."""
    folder.mkdir(parents=True, exist_ok=True)
    return measure_command("restore", str(archive), "--to", str(folder / "cluster"), "--replicas", str(replicas))


def create_history(folder: Path, payments: int, replicas: int) -> None:
    """Give `running_cluster(folder)` one group with this history, unless it is empty or the cluster already exists."""
    if payments and not (folder / "cluster").exists():
        with tempfile.TemporaryDirectory(dir=folder) as archive:
            generate_archive(Path(archive), payments)
            restore_cluster(Path(archive), folder, replicas)
