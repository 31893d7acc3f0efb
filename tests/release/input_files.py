"""Small input files with their mappings, and the results that release 0.3.0 gave for them.

`input_files.json.xz` is a JSON list of records, which `xz -dc` prints. The inputs are the small files that the tests of
0.3.0 read successfully, the examples of its manual, and invented rows in the shapes of real exports. `source` names the
test or the kind of example. Bytes are stored as Latin-1.

To compute all results again, run this file in a checkout of 66cfdb39, with that checkout's Python:

    PYTHONPATH=. .venv/bin/python -P NEW_CHECKOUT/tests/release/input_files.py [RECORDS.json ...]

The optional files hold lists of further records, which need no `result`.
"""

import json
import lzma
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zoneinfo import ZoneInfo

from apps.jobs.payroll import read_payroll
from apps.matching.reader import ReadOptions, read_file
from apps.matching.settlement import FormatHints, read_mapping
from operations.common.values import parse_id
from operations.files.amounts import AccountCurrency
from operations.files.csv_tables import CsvDialect
from operations.history_import.tables import FileFormats
from tests.support.apps.old_books import import_books, read_rows

Record = dict[str, Any]
RECORDS_PATH = Path(__file__).with_name("input_files.json.xz")


def load_records() -> list[Record]:
    return json.loads(lzma.decompress(RECORDS_PATH.read_bytes()))


def compute_result(record: Record, folder: Path) -> list[Any]:
    """Read a record's files in an empty folder, with the release that is on the import path."""
    quotes, nulls = record["dialect"]
    read = {"payroll": _read_payroll, "match": _read_statement, "import": _read_history}[record["reader"]]
    return read(record, folder, CsvDialect(quotes, tuple(nulls)))


def _read_payroll(record: Record, _: Path, dialect: CsvDialect) -> list[Any]:
    text, currency = record["file"].encode("latin-1").decode(), AccountCurrency(*record["currency"])
    return read_payroll(text, currency, parse_id, dialect=dialect, **record["options"]).amounts


def _read_statement(record: Record, folder: Path, dialect: CsvDialect) -> list[Any]:
    (folder / "statement").write_bytes(record["file"].encode("latin-1"))
    mapping = None
    if record["mapping"]:
        name, text = record["mapping"]
        (folder / name).write_bytes(text.encode("latin-1"))
        mapping = read_mapping(folder / name)
    options = ReadOptions(record["encoding"], FormatHints(*record["hints"], dialect), mapping, record["number"])
    statements = read_file(folder / "statement", AccountCurrency(*record["currency"]), options)
    return [[str(line.day), line.amount] for statement in statements for line in statement.lines]


def _read_history(record: Record, folder: Path, dialect: CsvDialect) -> list[Any]:
    files = {kind: [text.encode("latin-1") for text in texts] for kind, texts in record["files"].items()}
    formats = FileFormats(*record["formats"], record["zone"] and ZoneInfo(record["zone"]), dialect)
    summary = import_books(folder / "data", formats=formats, **record["options"], **files)
    posts = [] if record["options"].get("is_dry_run") else read_rows(folder / "data")
    rows = [[post.debit.hex()[-8:], post.credit.hex()[-8:], post.amount] for post in posts]
    return [summary.accounts, summary.transfers, summary.holds, rows]


def rewrite_records(further_paths: list[Path]) -> None:
    records = load_records() + [record for path in further_paths for record in json.loads(path.read_bytes())]
    for record in records:
        with TemporaryDirectory() as folder:
            record["result"] = compute_result(record, Path(folder))
    RECORDS_PATH.write_bytes(lzma.compress(json.dumps(records).encode()))


if __name__ == "__main__":
    rewrite_records([Path(argument) for argument in sys.argv[1:]])
