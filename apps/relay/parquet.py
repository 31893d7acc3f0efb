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
    build_refusal_row,
    build_transfer_row,
    get_event_texts,
    get_name_and_limits,
    id_or_none,
    is_refusal,
    list_flag_names,
    to_datetime,
)
from apps.relay.runner import Sink, SinkUnavailable
from apps.relay.state import acquire_file_lock
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.files import sync_file
from engine.host.paths import exists
from operations.common.cursor_binding import REBIND_ADVICE, CursorBinding
from operations.common.event_stream import ACCOUNT_EVENT_KINDS, get_event_subject, is_redaction
from postingengine import AccountFlag, Client, Event, EventBatch, EventKind, Ledger

BUFFERED_ROWS_MAX: Final = 500_000
"""Files are written once this many rows are buffered, which is about 100 MB."""
UNPACKED_ROWS_MAX: Final = 8192
"""Number of buffered event rows at which they are converted to compact Arrow columns.

Converting each event separately would use a hundred times as much memory.
"""
NAME_LOOKUP_ACCOUNTS_MAX: Final = 2000
"""Most accounts whose names are fetched from the engine in one request."""
STATE_FILE_NAME: Final = ".place.json"
STAGING_FOLDER: Final = ".new"
"""The folder in which files are written before they get their final names."""
AMOUNT_TYPE: Final = pa.decimal128(38, 0)
AMOUNT_MAX: Final = 10**38 - 1
"""The largest amount that Parquet readers support. A larger amount goes into a companion text column."""
TEXT_COLUMN_SUFFIX: Final = "_text"
ID_FORMATS: Final = ("uuid", "text")
"""The formats for id columns: Parquet's UUID type, which Spark cannot read, or text."""
EVENT_ID_COLUMN: Final = "event_id"
"""The last column of every table, in folders with `ParquetState.has_event_ids`."""
PAYMENT_COLUMNS: Final = ("request_id", "payment_id")
"""The columns of transfers and refusals that only folders with `ParquetState.has_payment_ids` have."""
COLUMN_TYPES: Final = {
    **dict.fromkeys(PAYMENT_COLUMNS, pa.uuid()),
    **dict.fromkeys(("id", "account", "debit_account", "credit_account", "reference", "followed"), pa.uuid()),
    **dict.fromkeys(("amount", "requested", "overdraft_limit"), AMOUNT_TYPE),
    **dict.fromkeys(("timestamp", "effective_at"), pa.timestamp("us", "UTC")),
    **dict.fromkeys(("code", "leg", "group"), pa.int32()),
    **dict.fromkeys(("timeout_s", "position"), pa.int64()),
    **dict.fromkeys(("kind", "outcome", "asked_by", "reference_text", "description"), pa.string()),
    **dict.fromkeys(("new_description", EVENT_ID_COLUMN), pa.string()),
    "metadata": pa.map_(pa.string(), pa.string()),
    "flags": pa.list_(pa.string()),
}
METADATA_COLUMNS: Final = ("metadata", "new_description")
"""The columns that only folders with `ParquetState.has_metadata` have."""
REQUESTED_INDEX: Final = REFUSAL_COLUMNS.index("requested")
LEDGER_COLUMN: Final = "ledger"
"""The name of the column that is left out of the Parquet files, because the ledger is part of the folder name."""

PartitionKey: TypeAlias = tuple[str, int, str]
"""Identifies a partition by table, ledger and day."""
RowsByPartition: TypeAlias = dict[PartitionKey, list[tuple[Any, ...]]]


class ParquetTable(NamedTuple):
    """The columns of one Parquet table, and the function that converts an event to its row."""

    columns: tuple[str, ...]
    build_row: Callable[[Event], tuple[Any, ...]]


def _build_transfer_row(event: Event) -> tuple[Any, ...]:
    row = list(build_transfer_row(event))
    del row[TRANSFER_COLUMNS.index(LEDGER_COLUMN)]
    return (*row, event.request_id, event.payment_id)


def _build_refusal_row(event: Event) -> tuple[Any, ...]:
    """Return the row for a refused transfer.

    The requested amount is capped at `AMOUNT_MAX`, because a caller can request any amount.
    """
    row = list(build_refusal_row(event))
    if row[REQUESTED_INDEX] is not None:
        row[REQUESTED_INDEX] = min(row[REQUESTED_INDEX], AMOUNT_MAX)
    del row[REFUSAL_COLUMNS.index(LEDGER_COLUMN)]
    return (*row, event.request_id, event.payment_id)


def _build_account_row(event: Event) -> tuple[Any, ...]:
    return (
        *(event.account, event.kind.name, event.code, list_flag_names(AccountFlag(event.flags)), event.amount),
        *(id_or_none(event.reference), to_datetime(event.timestamp), event.asked_by, event.group, event.position),
        *get_event_texts(event),
        event.metadata if event.metadata or event.replaces_metadata else None,
        event.new_description,
    )


def _build_redaction_row(event: Event) -> tuple[Any, ...]:
    """Return the row that names a redacted transfer or account, whose texts earlier files may still have."""
    accounts = (event.debit, event.credit) if event.kind is EventKind.REDACT else (None, None)
    return (
        *(get_event_subject(event), event.kind.name, *accounts),
        *(to_datetime(event.timestamp), event.asked_by, event.group, event.position),
    )


def _list_transfer_columns(columns: tuple[str, ...]) -> tuple[str, ...]:
    return (*(name for name in columns if name != LEDGER_COLUMN), *PAYMENT_COLUMNS)


TABLES: Final = {
    "transfers": ParquetTable(_list_transfer_columns(TRANSFER_COLUMNS), _build_transfer_row),
    "refusals": ParquetTable(_list_transfer_columns(REFUSAL_COLUMNS), _build_refusal_row),
    "accounts": ParquetTable(
        (
            *("account", "kind", "code", "flags", "overdraft_limit", "reference"),
            *("timestamp", "asked_by", "group", "position", "reference_text", "description", *METADATA_COLUMNS),
        ),
        _build_account_row,
    ),
    "redactions": ParquetTable(
        ("id", "kind", "debit_account", "credit_account", "timestamp", "asked_by", "group", "position"),
        _build_redaction_row,
    ),
}


class ParquetState(msgspec.Struct):
    """The contents of the state file, which holds the cursor and the output folder's format options."""

    cursor: str | None = None
    files: dict[str, str] = {}
    """Maps the temporary name of each Parquet file in the most recently written set to its final path."""
    number: int = 0
    """Sequence number of the most recently written set of Parquet files, used in their names."""
    ids: str = ID_FORMATS[0]
    """The format of id columns. It never changes, because readers combine all files in the folder."""
    names_group_number: bool = False
    """Whether the Parquet files repeat the `group` column under the name `group_number`, which the PostgreSQL tables
    use.

    All files in a folder agree.
    """
    has_names: bool = False
    """Whether the files have the `ledger_code` and `scale` columns, and account files have `name`."""
    has_limits: bool = False
    """Whether account files have the velocity limit columns."""
    has_metadata: bool = False
    """Whether the files have the `metadata` column, and account files have `new_description`."""
    has_event_ids: bool = False
    """Whether the files have the `event_id` column."""
    has_payment_ids: bool = False
    """Whether the files of transfers and refusals have the `PAYMENT_COLUMNS`."""
    has_owners: bool = False
    """Whether account files have the `owner` column."""
    binding: str = ""
    """The filter that the cursor belongs to."""


class ParquetSink(Sink):
    """Writes events to Parquet files under one folder, buffering them for at most `every_s` seconds."""

    def __init__(self, folder: Path, every_s: float, ids: str | None = None, client: Client | None = None) -> None:
        """Store the settings without opening the folder.

        `ids` is one of `ID_FORMATS`, or None to use the folder's existing format. `client` looks up account and ledger
        names.
        """
        self._folder, self._every_s, self._id_format, self._client = folder, every_s, ids, client
        self._lock: TextIO | None = None
        self._state = ParquetState()
        self._reset_buffers()

    def _reset_buffers(self) -> None:
        self._packed_tables: dict[PartitionKey, list[pa.Table]] = {}
        self._unpacked_rows: RowsByPartition = {}
        self.stored_cursor = self._state.cursor
        self._row_count = 0
        self._unpacked_row_count = 0
        self._buffer_started_s = monotonic()
        self._cursor = self._state.cursor

    def open(self) -> str | None:
        """Lock the folder, complete any interrupted flush, and return the saved cursor."""
        state_path, has_client = self._folder / STATE_FILE_NAME, self._client is not None
        try:
            (self._folder / STAGING_FOLDER).mkdir(parents=True, exist_ok=True)
            self._lock = acquire_file_lock(self._folder / ".lock", self._folder)
            if not exists(state_path) and any(any(self._folder.glob(f"{table}/**/*.parquet")) for table in TABLES):
                message = f"{self._folder} has Parquet files but no saved cursor, so every event would be written again"
                raise SinkUnavailable(f"{message}: restore {STATE_FILE_NAME}, or use a new folder")
            if exists(state_path):
                self._state = msgspec.json.decode(state_path.read_bytes(), type=ParquetState)
            else:
                self._state = ParquetState(
                    ids=self._id_format or ID_FORMATS[0],
                    names_group_number=True,
                    has_names=has_client,
                    has_limits=has_client,
                    has_metadata=True,
                    has_event_ids=True,
                    has_payment_ids=True,
                    has_owners=has_client,
                )
            if self._id_format not in (None, self._state.ids):
                message = (
                    f"{self._folder} stores ids as {self._state.ids}, and all of its files must use the same format"
                )
                raise EngineStopped(ExitCode.USAGE, f"{message}: use a new folder for --ids {self._id_format}")
            self._publish_staged_files()
            for leftover in (self._folder / STAGING_FOLDER).iterdir():
                leftover.unlink()
        except OSError as error:
            raise SinkUnavailable(
                f"{error.filename or self._folder} cannot be written: {error.strerror}; check the folder's "
                "permissions and free space"
            ) from error
        except msgspec.MsgspecError as error:
            raise SinkUnavailable(
                f"{state_path} is not a valid relay state file ({error}): restore it, or use a new folder"
            ) from error
        self._reset_buffers()
        return self._state.cursor

    def bind(self, binding: CursorBinding) -> None:
        """Check the folder's filter. The binding is saved with the next cursor."""
        binding.require_match(self._state.binding, f"the folder {self._folder}", f"use a new folder, {REBIND_ADVICE}")
        self._state.binding = binding.text

    def write(self, batch: EventBatch) -> None:
        """Buffer the batch, and write files if the buffer is full or old enough."""
        for key, rows in _partition_rows(batch).items():
            self._unpacked_rows.setdefault(key, []).extend(rows)
            self._row_count += len(rows)
            self._unpacked_row_count += len(rows)
        if self._unpacked_row_count >= UNPACKED_ROWS_MAX:
            self._pack_rows()
        self._cursor = batch.cursor
        if not self._row_count:
            self.stored_cursor = batch.cursor
        if self._row_count >= BUFFERED_ROWS_MAX or monotonic() - self._buffer_started_s >= self._every_s:
            self.finish()

    def finish(self) -> None:
        """Write all buffered rows to files and save the cursor."""
        file_number, files = self._state.number + 1, dict[str, str]()
        self._pack_rows()
        client = self._client if self._state.has_names and self._packed_tables else None
        ledgers = {} if client is None else client.ledgers()
        try:
            for index, ((table, ledger, day), chunks) in enumerate(self._packed_tables.items()):
                staging_name = f"{file_number}-{index}"
                files[staging_name] = f"{table}/ledger={ledger}/day={day}/{file_number:08d}.parquet"
                rows = pa.concat_tables(chunks)
                if client is not None:
                    rows = _add_looked_up_columns(rows, ledgers.get(ledger), client, self._state)
                with (self._folder / STAGING_FOLDER / staging_name).open("wb") as file:
                    parquet.write_table(rows, file)
                    _sync_file(file)
            self._state = msgspec.structs.replace(self._state, cursor=self._cursor, files=files, number=file_number)
            state_path = self._folder / STAGING_FOLDER / "place"
            with state_path.open("wb") as file:
                file.write(msgspec.json.encode(self._state))
                _sync_file(file)
            # Without this sync, a power failure could keep the state file but lose the files that it lists.
            _sync_folder(self._folder / STAGING_FOLDER)
            state_path.replace(self._folder / STATE_FILE_NAME)
            self._publish_staged_files()
        except OSError as error:
            raise SinkUnavailable(
                f"cannot write files to {self._folder}: {error.strerror or error}; check the folder's permissions and "
                "free space"
            ) from error
        self._reset_buffers()

    def _pack_rows(self) -> None:
        """Convert the buffered row tuples to Arrow tables."""
        for key, rows in self._unpacked_rows.items():
            self._packed_tables.setdefault(key, []).append(_build_arrow_table(TABLES[key[0]], rows, self._state))
        self._unpacked_rows, self._unpacked_row_count = {}, 0

    def close(self) -> None:
        """Release the lock on the folder."""
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()

    def _publish_staged_files(self) -> None:
        """Move the most recently written Parquet files from the staging folder to their final paths.

        Files that have left the staging folder are skipped, because the user may have moved them since.
        """
        _sync_folder(self._folder)
        changed_folders = set[Path]()
        for staging_name, name in self._state.files.items():
            staged_path, path = self._folder / STAGING_FOLDER / staging_name, self._folder / name
            if exists(staged_path):
                path.parent.mkdir(parents=True, exist_ok=True)
                staged_path.replace(path)
                changed_folders |= {parent for parent in path.parents if parent.is_relative_to(self._folder)}
        for folder in sorted(changed_folders, reverse=True):  # Each parent folder may be new as well.
            _sync_folder(folder)


def _partition_rows(batch: EventBatch) -> RowsByPartition:
    """Convert a batch of events to Parquet rows, grouped by table, ledger and day."""
    rows: RowsByPartition = {}
    for event in batch:
        day = event.booked_at.date().isoformat()
        for table in _list_tables(event):
            rows.setdefault((table, event.ledger, day), []).append((*TABLES[table].build_row(event), event.event_id))
    return rows


def _list_tables(event: Event) -> list[str]:
    """Return the tables that get a row for an event."""
    if event.kind in TRANSFER_KINDS or event.kind is EventKind.EXPIRE:
        return ["refusals" if is_refusal(event) else "transfers"]
    tables = ["accounts"] if event.kind in ACCOUNT_EVENT_KINDS and not is_refusal(event) else []
    return [*tables, "redactions"] if is_redaction(event) else tables


def _build_arrow_table(table: ParquetTable, rows: list[tuple[Any, ...]], state: ParquetState) -> pa.Table:
    columns: Mapping[str, Any] = dict(zip((*table.columns, EVENT_ID_COLUMN), zip(*rows, strict=True), strict=True))
    arrays: dict[str, pa.Array] = {}
    for name, values in columns.items():
        arrow_type = COLUMN_TYPES[name]
        if (
            (name in METADATA_COLUMNS and not state.has_metadata)
            or (name == EVENT_ID_COLUMN and not state.has_event_ids)
            or (name in PAYMENT_COLUMNS and not state.has_payment_ids)
        ):
            continue
        if arrow_type == pa.uuid() and state.ids != ID_FORMATS[0]:
            arrays[name] = pa.array([None if id is None else str(id) for id in values], pa.string())
        elif arrow_type == AMOUNT_TYPE:
            amounts = [None if amount is None or amount > AMOUNT_MAX else amount for amount in values]
            arrays[name] = pa.array(amounts, arrow_type)
            texts = [None if amount is None or amount <= AMOUNT_MAX else str(amount) for amount in values]
            arrays[name + TEXT_COLUMN_SUFFIX] = pa.array(texts, pa.string())
        else:
            arrays[name] = pa.array(values, arrow_type)
            if name == "group" and state.names_group_number:
                arrays["group_number"] = arrays[name]
    return pa.table(arrays)


def _add_looked_up_columns(rows: pa.Table, ledger: Ledger | None, client: Client, state: ParquetState) -> pa.Table:
    """Add columns that events do not carry, with their current values: ledger code, scale, name, owner and limits.

    `ledger` is None if a refused transfer named an unknown ledger. Raises `Fault`.
    """
    rows = rows.append_column("ledger_code", pa.repeat(pa.scalar(ledger and ledger.code, pa.string()), len(rows)))
    rows = rows.append_column("scale", pa.repeat(pa.scalar(ledger and ledger.scale, pa.int32()), len(rows)))
    if "account" not in rows.column_names:
        return rows
    ids, looked_up = [UUID(str(id)) for id in rows["account"].to_pylist()], list[tuple[Any, ...]]()
    for offset in range(0, len(ids), NAME_LOOKUP_ACCOUNTS_MAX):
        looked_up += map(get_name_and_limits, client.accounts(ids[offset : offset + NAME_LOOKUP_ACCOUNTS_MAX]))
    names, *limits, owners = zip(*looked_up, strict=True)
    rows = rows.append_column("name", pa.array([name or None for name in names], pa.string()))
    for column, values in zip(LIMIT_COLUMNS, limits, strict=True) if state.has_limits else ():
        rows = rows.append_column(column, pa.array([limit and min(limit, AMOUNT_MAX) for limit in values], AMOUNT_TYPE))
    return rows.append_column("owner", pa.array(owners, pa.string())) if state.has_owners else rows


def _sync_file(file: BinaryIO) -> None:
    file.flush()
    sync_file(file.fileno())


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
