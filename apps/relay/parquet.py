"""The Parquet sink: files by ledger and day, written whole, for DuckDB, Spark and pandas.

What is taken waits in memory until there is enough of it for files. These are written aside and synced; then the place
behind them is, with their names; then they get these names. A relay that was killed in between finishes that first, so
that each event is in one file.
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
"""Taken before files are written, about 100 MB."""
LOOSE_MAX: Final = 8192
"""Rows that are no columns yet: those of a single event would take a hundred times as much memory as in bulk."""
NAMES_MAX: Final = 2000
"""Asked for at a time."""
PLACE: Final = ".place.json"
NEW: Final = ".new"
"""The folder of files that have no name yet."""
AMOUNT: Final = pa.decimal128(38, 0)
AMOUNT_MAX: Final = 10**38 - 1
"""Readers know no longer ones. Those that the engine has all the same stand in a column of text beside."""
AS_TEXT: Final = "_text"
IDS: Final = ("uuid", "text")
"""How ids may be written: as Parquet's own type for them, which Spark does not read, or as it does."""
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
"""No column of the files: their folder says it."""

Key: TypeAlias = tuple[str, int, str]
"""Table, ledger and day."""
Rows: TypeAlias = dict[Key, list[tuple[Any, ...]]]


class Table(NamedTuple):
    """A folder of files with the same columns."""

    columns: tuple[str, ...]
    row: Callable[[Event], tuple[Any, ...]]


def _transfer(event: Event) -> tuple[Any, ...]:
    row = list(transfer_row(event))
    del row[TRANSFER_COLUMNS.index(LEDGER)]
    return tuple(row)


def _refusal(event: Event) -> tuple[Any, ...]:
    """Return its row. What was asked for may be any number, and more than readers know is their greatest one."""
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
    """What the file of the place says."""

    cursor: str | None = None
    files: dict[str, str] = {}
    """Written last: the name aside, and the one to get."""
    number: int = 0
    """Of the files written last."""
    ids: str = IDS[0]
    """How they are written in this folder, for ever: readers take its files together."""
    names_group_number: bool = False
    """Whether its files have `group_number`, the name of `group` in PostgreSQL, beside that: all of them, or none."""
    has_names: bool = False
    """Likewise `ledger_code` and `scale`, and those of accounts `name`."""
    has_limits: bool = False
    """Likewise the limits over time of accounts."""


class ParquetSink(Sink):
    """Writes files below one folder, at the latest `every_s` after what is in them was taken."""

    def __init__(self, folder: Path, every_s: float, ids: str | None = None, client: Client | None = None) -> None:
        """`ids`: one of `IDS`; None: as the folder has them. `client`: asks the engine for names."""
        self._folder, self._every_s, self._ids, self._client = folder, every_s, ids, client
        self._lock: TextIO | None = None
        self._kept = Kept()
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._taken: dict[Key, list[pa.Table]] = {}
        self._loose: Rows = {}
        self._rows, self._loose_rows, self._since_s, self._cursor = 0, 0, monotonic(), self._kept.cursor

    def open(self) -> str | None:
        """See `Sink`."""
        place, is_asked = self._folder / PLACE, self._client is not None
        try:
            (self._folder / NEW).mkdir(parents=True, exist_ok=True)
            self._lock = locked(self._folder / ".lock", self._folder)
            if not place.exists() and any(any(self._folder.glob(f"{table}/**/*.parquet")) for table in TABLES):
                words = f"{self._folder} has files of a relay that would get each event again"
                raise SinkAway(f"{words}: restore its place, {PLACE}, or name a new folder")
            self._kept = (
                msgspec.json.decode(place.read_bytes(), type=Kept)
                if place.exists()
                else Kept(ids=self._ids or IDS[0], names_group_number=True, has_names=is_asked, has_limits=is_asked)
            )
            if self._ids not in (None, self._kept.ids):
                words = f"{self._folder} has its ids as {self._kept.ids}, and readers take its files together"
                raise EngineStopped(ExitCode.USAGE, f"{words}: name a new folder for --ids {self._ids}")
            self._name_files()
            for left in (self._folder / NEW).iterdir():
                left.unlink()
        except OSError as error:
            raise SinkAway(f"{error.filename or self._folder} cannot be written: {error.strerror}") from error
        except msgspec.MsgspecError as error:
            raise SinkAway(f"{place} is not what a relay wrote ({error}): restore it, or name a new folder") from error
        self._begin_anew()
        return self._kept.cursor

    def write(self, batch: EventBatch) -> None:
        """See `Sink`."""
        for key, found in _rows_of(batch).items():
            self._loose.setdefault(key, []).extend(found)
            self._rows, self._loose_rows = self._rows + len(found), self._loose_rows + len(found)
        if self._loose_rows >= LOOSE_MAX:
            self._pack()
        self._cursor = batch.cursor
        if self._rows >= ROWS_MAX or monotonic() - self._since_s >= self._every_s:
            self.finish()

    def finish(self) -> None:
        """See `Sink`."""
        number, files = self._kept.number + 1, dict[str, str]()
        self._pack()
        client = self._client if self._kept.has_names and self._taken else None
        ledgers = {} if client is None else client.ledgers()
        try:
            for at, ((table, ledger, day), parts) in enumerate(self._taken.items()):
                aside = f"{number}-{at}"
                files[aside] = f"{table}/ledger={ledger}/day={day}/{number:08d}.parquet"
                rows = pa.concat_tables(parts)
                if client is not None:
                    rows = _with_names(rows, ledgers.get(ledger), client, has_limits=self._kept.has_limits)
                with (self._folder / NEW / aside).open("wb") as file:
                    parquet.write_table(rows, file)
                    _sync(file)
            self._kept = msgspec.structs.replace(self._kept, cursor=self._cursor, files=files, number=number)
            place = self._folder / NEW / "place"
            with place.open("wb") as file:
                file.write(msgspec.json.encode(self._kept))
                _sync(file)
            _sync_folder(self._folder / NEW)  # or a power cut leaves the place without the files that it names
            place.replace(self._folder / PLACE)
            self._name_files()
        except OSError as error:
            raise SinkAway(f"{self._folder} takes no files: {error.strerror or error}") from error
        self._begin_anew()

    def _pack(self) -> None:
        """Make columns of the rows that are none yet."""
        for key, rows in self._loose.items():
            self._taken.setdefault(key, []).append(_table(TABLES[key[0]], rows, self._kept))
        self._loose, self._loose_rows = {}, 0

    def close(self) -> None:
        """See `Sink`."""
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()

    def _name_files(self) -> None:
        """Give the files that were written last their names, where they lack them: others may have been moved since."""
        _sync_folder(self._folder)
        changed = set[Path]()
        for aside, name in self._kept.files.items():
            written, path = self._folder / NEW / aside, self._folder / name
            if written.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                written.replace(path)
                changed |= {one for one in path.parents if one.is_relative_to(self._folder)}
        for folder in sorted(changed, reverse=True):  # each may be new, too
            _sync_folder(folder)


def _rows_of(batch: EventBatch) -> Rows:
    """Return the rows of a batch."""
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
    made: dict[str, pa.Array] = {}
    for name, values in columns.items():
        kind = TYPES[name]
        if kind == pa.uuid() and kept.ids != IDS[0]:
            made[name] = pa.array([None if one is None else str(one) for one in values], pa.string())
        elif kind == AMOUNT:
            is_long = [one is not None and one > AMOUNT_MAX for one in values]
            made[name] = pa.array([None if long else one for one, long in zip(values, is_long, strict=True)], kind)
            texts = [str(one) if long else None for one, long in zip(values, is_long, strict=True)]
            made[name + AS_TEXT] = pa.array(texts, pa.string())
        else:
            made[name] = pa.array(values, kind)
            if name == "group" and kept.names_group_number:
                made["group_number"] = made[name]
    return pa.table(made)


def _with_names(rows: pa.Table, ledger: Ledger | None, client: Client, *, has_limits: bool) -> pa.Table:
    """Add what no event says, as it is now. ledger: None where a refusal names an unknown one. Raises `Fault`."""
    rows = rows.append_column("ledger_code", pa.repeat(pa.scalar(ledger and ledger.code, pa.string()), len(rows)))
    rows = rows.append_column("scale", pa.repeat(pa.scalar(ledger and ledger.scale, pa.int32()), len(rows)))
    if "account" not in rows.column_names:
        return rows
    ids, asked = [UUID(str(one)) for one in rows["account"].to_pylist()], list[tuple[Any, ...]]()
    for first in range(0, len(ids), NAMES_MAX):
        asked += map(asked_of, client.accounts(ids[first : first + NAMES_MAX]))
    names, *limits = zip(*asked, strict=True)
    rows = rows.append_column("name", pa.array([one or None for one in names], pa.string()))
    for column, values in zip(LIMIT_COLUMNS, limits, strict=True) if has_limits else ():
        rows = rows.append_column(column, pa.array([one and min(one, AMOUNT_MAX) for one in values], AMOUNT))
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
