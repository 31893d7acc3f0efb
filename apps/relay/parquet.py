"""The Parquet sink, which writes files partitioned by ledger and day for DuckDB, Spark and pandas.

Events are buffered in memory and then written in three steps:
1. Write the files to a staging folder and sync them.
2. Atomically replace the state file, which holds the new cursor and the files' final names.
3. Rename the files to their final names.

A relay that was killed after step 2 completes step 3 when it restarts, so each event ends up in exactly one file.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from time import monotonic
from typing import Any, BinaryIO, Final, NamedTuple, TextIO, TypeAlias
from uuid import UUID

import msgspec
import pyarrow as pa
from pyarrow import parquet

from apps.relay.rows import (
    LIMIT_COLUMNS,
    REFUSAL_COLUMNS,
    TRANSFER_COLUMNS,
    TRANSFER_KINDS,
    asked_of,
    is_refusal,
    moment,
    names_of,
    or_none,
    refusal_row,
    texts_of,
    transfer_row,
)
from apps.relay.runner import Sink, SinkAway
from apps.relay.state import locked
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AccountFlag, Client, Event, EventBatch, EventKind, Ledger

ROWS_MAX: Final = 500_000
"""Files are written once this many rows are buffered, which is about 100 MB."""
LOOSE_MAX: Final = 8192
"""Number of rows buffered before conversion to columns.

Converting each event separately would use a hundred times as much memory.
"""
NAMES_MAX: Final = 2000
"""Number of accounts in one name lookup."""
PLACE: Final = ".place.json"
NEW: Final = ".new"
"""The folder in which files are written before they get their final names."""
AMOUNT: Final = pa.decimal128(38, 0)
AMOUNT_MAX: Final = 10**38 - 1
"""The largest amount that Parquet readers support. A larger amount goes into a companion text column."""
AS_TEXT: Final = "_text"
IDS: Final = ("uuid", "text")
"""The formats for id columns: Parquet's UUID type, which Spark cannot read, or text."""
TYPES: Final = {
    **dict.fromkeys(("id", "account", "debit_account", "credit_account", "reference", "followed"), pa.uuid()),
    **dict.fromkeys(("amount", "requested", "overdraft_limit"), AMOUNT),
    **dict.fromkeys(("timestamp", "effective_at"), pa.timestamp("us", "UTC")),
    **dict.fromkeys(("code", "leg", "group"), pa.int32()),
    **dict.fromkeys(("timeout_s", "position"), pa.int64()),
    **dict.fromkeys(("kind", "outcome", "asked_by", "reference_text", "description"), pa.string()),
    "flags": pa.list_(pa.string()),
}
REQUESTED: Final = REFUSAL_COLUMNS.index("requested")
LEDGER: Final = "ledger"
"""The ledger is not a column in the files, because it is part of the folder name."""

Key: TypeAlias = tuple[str, int, str]
"""Identifies a partition by table, ledger and day."""
Rows: TypeAlias = dict[Key, list[tuple[Any, ...]]]


class Table(NamedTuple):
    """The columns of one Parquet table, and the function that converts an event to its row."""

    columns: tuple[str, ...]
    row: Callable[[Event], tuple[Any, ...]]


def _transfer(event: Event) -> tuple[Any, ...]:
    row = list(transfer_row(event))
    del row[TRANSFER_COLUMNS.index(LEDGER)]
    return tuple(row)


def _refusal(event: Event) -> tuple[Any, ...]:
    """Return the row for a refused transfer.

    The requested amount is capped at `AMOUNT_MAX`, because a caller can request any amount.
    """
    row = list(refusal_row(event))
    if row[REQUESTED] is not None:
        row[REQUESTED] = min(row[REQUESTED], AMOUNT_MAX)
    del row[REFUSAL_COLUMNS.index(LEDGER)]
    return tuple(row)


def _account(event: Event) -> tuple[Any, ...]:
    return (
        *(event.account, event.kind.name, event.code, names_of(AccountFlag(event.flags)), event.amount),
        *(or_none(event.reference), moment(event.timestamp), event.asked_by, event.group, event.position),
        *texts_of(event),
    )


TABLES: Final = {
    "transfers": Table(tuple(one for one in TRANSFER_COLUMNS if one != LEDGER), _transfer),
    "refusals": Table(tuple(one for one in REFUSAL_COLUMNS if one != LEDGER), _refusal),
    "accounts": Table(
        (
            *("account", "kind", "code", "flags", "overdraft_limit", "reference"),
            *("timestamp", "asked_by", "group", "position", "reference_text", "description"),
        ),
        _account,
    ),
}


class Kept(msgspec.Struct):
    """The contents of the state file, which holds the cursor and the output folder's format options."""

    cursor: str | None = None
    files: dict[str, str] = {}
    """Maps the staging name of each file in the latest flush to its final path."""
    number: int = 0
    """Sequence number of the latest flush, used in file names."""
    ids: str = IDS[0]
    """The format of id columns. It never changes, because readers combine all files in the folder."""
    names_group_number: bool = False
    """Whether the files also have `group_number`, the PostgreSQL name of the `group` column.

    All files in a folder agree.
    """
    has_names: bool = False
    """Whether the files have the `ledger_code` and `scale` columns, and account files have `name`."""
    has_limits: bool = False
    """Whether account files have the velocity limit columns."""


class ParquetSink(Sink):
    """Writes events to Parquet files under one folder, buffering them for at most `every_s` seconds."""

    def __init__(self, folder: Path, every_s: float, ids: str | None = None, client: Client | None = None) -> None:
        """Store the settings without opening the folder.

        `ids` is one of `ID_FORMATS`, or None to use the folder's existing format. `client` looks up account and ledger
        names.
        """
        self._folder, self._every_s, self._ids, self._client = folder, every_s, ids, client
        self._lock: TextIO | None = None
        self._kept = Kept()
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._taken: dict[Key, list[pa.Table]] = {}
        self._loose: Rows = {}
        self._rows, self._loose_rows, self._since_s, self._cursor = 0, 0, monotonic(), self._kept.cursor

    def open(self) -> str | None:
        """Lock the folder, complete any interrupted flush, and return the saved cursor."""
        state_path, has_client = self._folder / PLACE, self._client is not None
        try:
            (self._folder / NEW).mkdir(parents=True, exist_ok=True)
            self._lock = locked(self._folder / ".lock", self._folder)
            if not state_path.exists() and any(any(self._folder.glob(f"{table}/**/*.parquet")) for table in TABLES):
                message = f"{self._folder} has Parquet files but no saved cursor, so every event would be written again"
                raise SinkAway(f"{message}: restore {PLACE}, or use a new folder")
            self._kept = (
                msgspec.json.decode(state_path.read_bytes(), type=Kept)
                if state_path.exists()
                else Kept(ids=self._ids or IDS[0], names_group_number=True, has_names=has_client, has_limits=has_client)
            )
            if self._ids not in (None, self._kept.ids):
                message = (
                    f"{self._folder} stores ids as {self._kept.ids}, and all of its files must use the same format"
                )
                raise EngineStopped(ExitCode.USAGE, f"{message}: use a new folder for --ids {self._ids}")
            self._name_files()
            for leftover in (self._folder / NEW).iterdir():
                leftover.unlink()
        except OSError as error:
            raise SinkAway(f"{error.filename or self._folder} cannot be written: {error.strerror}") from error
        except msgspec.MsgspecError as error:
            raise SinkAway(
                f"{state_path} is not a valid relay state file ({error}): restore it, or use a new folder"
            ) from error
        self._begin_anew()
        return self._kept.cursor

    def write(self, batch: EventBatch) -> None:
        """Buffer the batch, and write files if the buffer is full or old enough."""
        for key, rows in _rows_of(batch).items():
            self._loose.setdefault(key, []).extend(rows)
            self._rows, self._loose_rows = self._rows + len(rows), self._loose_rows + len(rows)
        if self._loose_rows >= LOOSE_MAX:
            self._pack()
        self._cursor = batch.cursor
        if self._rows >= ROWS_MAX or monotonic() - self._since_s >= self._every_s:
            self.finish()

    def finish(self) -> None:
        """Write all buffered rows to files and save the cursor."""
        number, files = self._kept.number + 1, dict[str, str]()
        self._pack()
        client = self._client if self._kept.has_names and self._taken else None
        ledgers = {} if client is None else client.ledgers()
        try:
            for index, ((table, ledger, day), parts) in enumerate(self._taken.items()):
                staging_name = f"{number}-{index}"
                files[staging_name] = f"{table}/ledger={ledger}/day={day}/{number:08d}.parquet"
                rows = pa.concat_tables(parts)
                if client is not None:
                    rows = _with_names(rows, ledgers.get(ledger), client, has_limits=self._kept.has_limits)
                with (self._folder / NEW / staging_name).open("wb") as file:
                    parquet.write_table(rows, file)
                    _sync(file)
            self._kept = msgspec.structs.replace(self._kept, cursor=self._cursor, files=files, number=number)
            state_path = self._folder / NEW / "place"
            with state_path.open("wb") as file:
                file.write(msgspec.json.encode(self._kept))
                _sync(file)
            # Without this sync, a power failure could keep the state file but lose the files that it lists.
            _sync_folder(self._folder / NEW)
            state_path.replace(self._folder / PLACE)
            self._name_files()
        except OSError as error:
            raise SinkAway(f"cannot write files to {self._folder}: {error.strerror or error}") from error
        self._begin_anew()

    def _pack(self) -> None:
        """Convert the buffered row tuples to Arrow tables."""
        for key, rows in self._loose.items():
            self._taken.setdefault(key, []).append(_table(TABLES[key[0]], rows, self._kept))
        self._loose, self._loose_rows = {}, 0

    def close(self) -> None:
        """Release the lock on the folder."""
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()

    def _name_files(self) -> None:
        """Move the latest flush's files from the staging folder to their final paths.

        Files that have left the staging folder are skipped, because the user may have moved them since.
        """
        _sync_folder(self._folder)
        changed_folders = set[Path]()
        for staging_name, name in self._kept.files.items():
            staged, path = self._folder / NEW / staging_name, self._folder / name
            if staged.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                staged.replace(path)
                changed_folders |= {parent for parent in path.parents if parent.is_relative_to(self._folder)}
        for folder in sorted(changed_folders, reverse=True):  # Each parent folder may be new as well.
            _sync_folder(folder)


def _rows_of(batch: EventBatch) -> Rows:
    """Convert a batch of events to rows, grouped by partition."""
    rows: Rows = {}
    for event in batch:
        is_transfer = event.kind in TRANSFER_KINDS or event.kind is EventKind.EXPIRE
        if event.kind is EventKind.SETTINGS or (is_refusal(event) and not is_transfer):
            continue
        table = "refusals" if is_refusal(event) else "transfers" if is_transfer else "accounts"
        day = event.booked_at.date().isoformat()
        rows.setdefault((table, event.ledger, day), []).append(TABLES[table].row(event))
    return rows


def _table(table: Table, rows: list[tuple[Any, ...]], kept: Kept) -> pa.Table:
    columns: Mapping[str, Any] = dict(zip(table.columns, zip(*rows, strict=True), strict=True))
    arrays: dict[str, pa.Array] = {}
    for name, values in columns.items():
        arrow_type = TYPES[name]
        if arrow_type == pa.uuid() and kept.ids != IDS[0]:
            arrays[name] = pa.array([None if id is None else str(id) for id in values], pa.string())
        elif arrow_type == AMOUNT:
            is_too_large = [amount is not None and amount > AMOUNT_MAX for amount in values]
            arrays[name] = pa.array(
                [None if too_large else amount for amount, too_large in zip(values, is_too_large, strict=True)],
                arrow_type,
            )
            texts = [str(amount) if too_large else None for amount, too_large in zip(values, is_too_large, strict=True)]
            arrays[name + AS_TEXT] = pa.array(texts, pa.string())
        else:
            arrays[name] = pa.array(values, arrow_type)
            if name == "group" and kept.names_group_number:
                arrays["group_number"] = arrays[name]
    return pa.table(arrays)


def _with_names(rows: pa.Table, ledger: Ledger | None, client: Client, *, has_limits: bool) -> pa.Table:
    """Add columns that events do not carry, with their current values: ledger code, scale, account name and limits.

    `ledger` is None if a refused transfer named an unknown ledger. Raises `Fault`.
    """
    rows = rows.append_column("ledger_code", pa.repeat(pa.scalar(ledger and ledger.code, pa.string()), len(rows)))
    rows = rows.append_column("scale", pa.repeat(pa.scalar(ledger and ledger.scale, pa.int32()), len(rows)))
    if "account" not in rows.column_names:
        return rows
    ids, metadata = [UUID(str(id)) for id in rows["account"].to_pylist()], list[tuple[Any, ...]]()
    for offset in range(0, len(ids), NAMES_MAX):
        metadata += map(asked_of, client.accounts(ids[offset : offset + NAMES_MAX]))
    names, *limits = zip(*metadata, strict=True)
    rows = rows.append_column("name", pa.array([name or None for name in names], pa.string()))
    for column, values in zip(LIMIT_COLUMNS, limits, strict=True) if has_limits else ():
        rows = rows.append_column(column, pa.array([limit and min(limit, AMOUNT_MAX) for limit in values], AMOUNT))
    return rows


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
