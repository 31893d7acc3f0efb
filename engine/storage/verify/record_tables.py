"""Checks the stored tables of annotations and payments against the payloads of their log records."""

import sqlite3
from itertools import zip_longest

import msgspec

from engine.core.formats.log_record import RecordKind, read_format_version
from engine.core.payment_log import apply_entries
from engine.storage.annotations.tables import compute_effects
from engine.storage.environment import RecordTableStore, build_damaged_error
from engine.storage.journal.block import Block
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.span_sections import find_payloads
from engine.storage.verify.report import expect


class RecordTableChecker:
    """Rebuilds the table of ANNOTATIONS or PAYMENTS records in a scratch database. Methods raise `EngineStopped`."""

    def __init__(self, scratch: sqlite3.Connection, kind: RecordKind, store: RecordTableStore) -> None:
        self._scratch, self._kind, self._store, self._name = scratch, kind, store, kind.name.lower()
        scratch.execute(f"CREATE TABLE {self._name} (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")

    def check(self, span: BlockSpan) -> None:
        """Apply the next span's records of this kind, and compare their rows."""
        for block in map(span.block, find_payloads(span, self._kind).tolist()):
            record = f"log record {block.header.log_index}"
            try:
                writes, rows = self._compute_effects(block)
            except msgspec.MsgspecError as error:
                raise build_damaged_error(f"the {self._name} of {record} cannot be decoded ({error})") from error
            expect(rows == block.rows.tobytes(), f"the rows of {record} differ from its {self._name}")
            self._scratch.executemany(f"REPLACE INTO {self._name} VALUES (?, ?)", writes.items())

    def compare(self) -> None:
        """Compare the stored table with that of the whole journal."""
        expected = self._scratch.execute(f"SELECT key, value FROM {self._name} WHERE value IS NOT NULL ORDER BY key")
        is_same = all(item == saved_item for item, saved_item in zip_longest(expected, self._store.read_saved_items()))
        subject = "annotations or redactions of transfers" if self._kind is RecordKind.ANNOTATIONS else "payments"
        expect(is_same, f"the stored {subject} differ from the journal")

    def _compute_effects(self, block: Block) -> tuple[dict[bytes, bytes | None], bytes]:
        if self._kind is RecordKind.PAYMENTS:
            return apply_entries(block.extra, block.header.timestamp_ns, self._read)[0], b""
        rules = read_format_version(block.preamble)
        writes, rows, _ = compute_effects(block.extra, block.header.timestamp_ns, rules, self._read)
        return writes, rows.tobytes()

    def _read(self, key: bytes) -> bytes | None:
        row = self._scratch.execute(f"SELECT value FROM {self._name} WHERE key = ?", (key,)).fetchone()
        return None if row is None else row[0]
