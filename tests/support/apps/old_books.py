"""Generated books of another system, and their import within the test process."""

import io
import random
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

import pytest

from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import Kind
from engine.core.settings import Ledger
from engine.storage.store import Store
from operations.common.cluster_file import HASH_SEED_VARIABLE, ClusterShape
from operations.history_import.check import BatchSummary
from operations.history_import.importer import open_import
from operations.history_import.mapping import FileKind, read_layouts
from operations.history_import.problems import BadRows
from operations.history_import.reading import ImportFiles
from operations.history_import.tables import FileFormats
from tests.support.storage.journal_scans import read_blocks_from

START: Final = datetime(1994, 1, 1, tzinfo=UTC)
DATE_ONLY: Final = timedelta(microseconds=1)
"""The time of day at which a row without a time is booked."""
CUSTOMERS: Final = [f"customer:{number}" for number in range(8)]
ACCOUNTS: Final = "id,opened_at,limit\nbank,,\n" + "".join(f"{name},1994-01-01,debits\n" for name in CUSTOMERS)
DETECTED_FORMATS: Final = FileFormats()


class Payment(NamedTuple):
    id: int
    booked_at: datetime
    debit: str
    credit: str
    amount_minor: int
    description: str


def generate_payments(count: int) -> list[Payment]:
    """Return payments, many with equal times, that overdraw customers in almost any other order."""
    generator, balances, time, payments = random.Random(count), dict.fromkeys(CUSTOMERS, 0), START + DATE_ONLY, []
    for number in range(1, count + 1):
        debit, credit = generator.sample(CUSTOMERS, 2)
        amount, balances[debit] = balances[debit], 0
        if not amount:
            debit, amount = "bank", generator.randint(1, 9999)
        balances[credit] += amount
        later = time + timedelta(seconds=generator.uniform(1, 9999))
        time = generator.choice([time, time, later, START + DATE_ONLY + timedelta((time - START).days + 3)])
        payments.append(Payment(number, time, debit, credit, amount, f"Invoice {number}"))
    return payments


def format_payments(payments: Sequence[Payment]) -> str:
    text = "".join(",".join(map(str, row)) + "\n" for row in [Payment._fields, *payments])
    return text.replace(" 00:00:00.000001+00:00", "")


def import_books(
    folder: Path,
    groups: int = 1,
    replicas: int = 1,
    formats: FileFormats = DETECTED_FORMATS,
    *,
    sorts: bool = False,
    order: str | None = None,
    mirrored: str | None = None,
    allows_overdrafts: bool = False,
    is_dry_run: bool = False,
    notes: list[str] | None = None,
    unique_ids: bool = False,
    ledgers: Sequence[Ledger] = (Ledger(1, "EUR", 2),),
    **contents: str | bytes | list[str],
) -> BatchSummary:
    """Save `contents` as files next to `folder`, and import them. Each key is a kind of file, or `mapping`.

    A list holds several files. `notes` receives the notes and the report that the command would print.
    """
    paths, notes = dict[str, list[Path]](), [] if notes is None else notes
    for name, texts in contents.items():
        for index, text in enumerate(texts if isinstance(texts, list) else [texts]):
            paths.setdefault(name, []).append(folder.with_name(f"{name}{index or ''}"))
            paths[name][-1].write_bytes(text.encode() if isinstance(text, str) else text)
    layouts = read_layouts(paths.pop("mapping", [None])[0])
    files = ImportFiles(
        {FileKind(name): paths[name] for name in paths}, layouts, formats, sorts, order, mirrored, allows_overdrafts
    )
    shape = ClusterShape(groups, replicas, unique_ids=unique_ids)
    with (
        mock.patch("operations.common.cluster_file.secrets", token_hex=lambda _: "ab" * 16),
        mock.patch.dict("os.environ", {HASH_SEED_VARIABLE: "7"}),
        mock.patch("operations.history_import.replicas.gc"),  # Collecting the objects of all tests would take seconds.
        open_import(folder, ledgers, shape, notes.append) as importer,
    ):
        summary = importer.run(files, is_dry_run=is_dry_run)
    notes += (line.replace(f"{folder.parent}/", "") for line in importer.report.format_lines())
    return summary


def list_problems(folder: Path, *arguments: Any, **options: Any) -> str:
    """Return the problems for which `import_books` refuses some files, one per line."""
    with pytest.raises(BadRows) as raised:
        import_books(folder, *arguments, **options)
    return "\n".join(raised.value.problems).replace(f"{folder.parent}/", "")


def read_rows(folder: Path, kind: Kind = Kind.POST) -> list[Event]:
    """Return the journal rows of one kind in the first group."""
    with Store(folder / "group-0/a/store", readonly=True) as store:
        rows = b"".join(block.rows.tobytes() for block in read_blocks_from(store.journal, 0))
    return [row for row in unpack(rows) if row.kind == kind]


def write_parquet(columns: dict[str, Any], metadata: dict[str, str] | None = None, **options: Any) -> bytes:
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.parquet as pq  # noqa: PLC0415

    table, output = pa.table(columns), io.BytesIO()
    with pq.ParquetWriter(output, table.schema, **options) as writer:
        writer.write_table(table)
        writer.add_key_value_metadata(metadata or {})
    return output.getvalue()
