"""Reads the tables `accounts` and `transfers` of `relay parquet` as files with the import's own columns.

The tables hold events. An account's creation becomes a row with the account's latest settings, and each event that
moved money becomes a transfer. The column `event` marks all other rows as skipped.
"""

from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from operations.files.decisions import Decisions
from operations.files.errors import MatchingError
from operations.history_import.mapping import METADATA_PREFIX, SHARED_FIELDS, FileKind, Layout, Source
from operations.history_import.parquet import ParquetReader, is_parquet
from postingengine.common.account_settings import OVERDRAFT_UNCHANGED

Event = dict[str, Any]
_SIGNATURE: Final = frozenset({"kind", "flags", "timestamp", "asked_by", "group", "position", "reference_text"})
_FIELDS: Final = {
    FileKind.ACCOUNTS: (*SHARED_FIELDS, "name", "owner", "opened_at", "limit", "overdraft_minor", "status"),
    FileKind.TRANSFERS: (
        *SHARED_FIELDS,
        "booked_at",
        "debit",
        "credit",
        "amount_minor",
        "value_date",
        "force",
        "reverses",
    ),
}
_LIMITS: Final = {"DEBITS_MUST_NOT_EXCEED_CREDITS": "debits", "CREDITS_MUST_NOT_EXCEED_DEBITS": "credits"}
_EVENT_TITLE, _SKIPPED = "event", "skipped"


class RelayExport:
    """The files of one kind that a run reads, some of which may come from the relay. Raises `MatchingError`."""

    def __init__(self, paths: Sequence[Path], kind: FileKind) -> None:
        self._paths, self._kind = paths, kind
        self._updates: dict[str, list[Event]] | None = None

    def open(self, path: Path) -> ExportReader | None:
        """Return the reader of a file, or None unless the relay wrote it."""
        return ExportReader(path, self._kind, self) if self._is_export(path) else None

    def list_updates(self, account: str) -> list[Event]:
        """Return an account's updates in all files, oldest first."""
        if self._updates is None:
            self._updates = {}
            for path in filter(self._is_export, self._paths):
                for event in (event for events in ParquetReader(path).read_records() for event in events):
                    if event["kind"] == "UPDATE_ACCOUNT":
                        self._updates.setdefault(str(event["account"]), []).append(event)
        return sorted(self._updates.get(account, ()), key=lambda event: (event["timestamp"], event["position"]))

    @staticmethod
    def _is_export(path: Path) -> bool:
        return is_parquet(path) and _SIGNATURE.issubset(ParquetReader(path).names)


class ExportReader(ParquetReader):
    """One file of the relay."""

    def __init__(self, path: Path, kind: FileKind, export: RelayExport) -> None:
        super().__init__(path)
        table = FileKind.ACCOUNTS if "account" in self.names else FileKind.TRANSFERS if "amount" in self.names else None
        if table is not kind:
            raise MatchingError("pass the relay's folder `accounts` as --accounts, and `transfers` as --transfers")
        self._export, self._convert = export, self._convert_account if kind is FileKind.ACCOUNTS else _convert_transfer
        keys = {key for events in self.read_records() for event in events for key in self._convert(event)}
        fields = [*_FIELDS[kind], *sorted(key for key in keys if key.startswith(METADATA_PREFIX))]
        self.names = [*fields, _EVENT_TITLE]
        sources = {field: Source(field) for field in fields}
        self.layout = Layout(kind, sources, Decisions({_EVENT_TITLE: frozenset([_SKIPPED])}))

    def read_chunks(
        self, names: Sequence[str], ignored_names: Collection[str] = ()
    ) -> Iterator[tuple[range, list[list[str]]]]:
        """Yield the numbers of some consecutive rows, and their cells in these columns."""
        first_row = 1
        for events in self.read_records():
            rows = list(map(self._convert, events))
            yield (
                range(first_row, first_row + len(rows)),
                [[str(row.get(name) or "") for row in rows] for name in names],
            )
            first_row += len(rows)

    def _convert_account(self, event: Event) -> Event:
        flags, overdraft = set(event["flags"]), _read_amount(event, "overdraft_limit")
        if event["kind"] != "CREATE_ACCOUNT" or not flags.isdisjoint(("TRANSIT", "BUCKET", "SHARE")):
            return {"id": event["account"], _EVENT_TITLE: _SKIPPED}
        for update in self._export.list_updates(str(event["account"])):
            flags = flags - {"FROZEN"} | set(update["flags"])
            if (amount := _read_amount(update, "overdraft_limit")) != OVERDRAFT_UNCHANGED:
                overdraft = amount
            texts = {"description": update.get("new_description"), "metadata": update.get("metadata")}
            event = event | {key: text for key, text in texts.items() if text is not None}
        limit = next((side for flag, side in _LIMITS.items() if flag in flags), "")
        return _convert_shared(event) | {
            "id": event["account"],
            "name": event.get("name"),
            "owner": event.get("owner"),
            "opened_at": event["timestamp"],
            "limit": limit,
            "overdraft_minor": limit and overdraft,
            "status": "closed" if "CLOSED" in flags else "frozen" * ("FROZEN" in flags),
        }


def _read_amount(event: Event, name: str) -> int:
    return int(event[name] if event[name] is not None else event[f"{name}_text"] or 0)


def _convert_shared(event: Event) -> Event:
    fields = {"ledger": event.get("ledger_code"), "code": event["code"], "reference": event["reference_text"]}
    metadata = {METADATA_PREFIX + key: value for key, value in event.get("metadata") or ()}
    return fields | metadata | {"description": event["description"]}


def _convert_transfer(event: Event) -> Event:
    amount, is_reversal = _read_amount(event, "amount"), event["kind"] == "REVERSE"
    if event["kind"] not in ("POST", "COMMIT", "REVERSE") or not amount:
        return {"id": event["id"], _EVENT_TITLE: _SKIPPED}
    payer, payee = ("credit_account", "debit_account") if is_reversal else ("debit_account", "credit_account")
    return _convert_shared(event) | {
        "id": event["id"],
        "booked_at": event["timestamp"],
        "debit": event[payer],
        "credit": event[payee],
        "amount_minor": amount,
        "value_date": event["effective_at"] != event["timestamp"] and event["effective_at"],
        "force": "FORCE" in event["flags"],
        "reverses": is_reversal and event["followed"],
    }
