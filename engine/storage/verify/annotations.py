"""Checks the journal rows and the stored tables of annotations against the payloads of their log records."""

import sqlite3
from itertools import zip_longest

import msgspec

from engine.core.formats.log_record import RecordKind
from engine.storage.annotations.annotation_store import AnnotationStore
from engine.storage.annotations.tables import compute_effects
from engine.storage.environment import build_damaged_error
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.span_sections import find_payloads
from engine.storage.verify.report import expect


class AnnotationChecker:
    """Rebuilds the tables of annotations in a scratch database. Its methods raise `EngineStopped`."""

    def __init__(self, scratch: sqlite3.Connection) -> None:
        self._scratch = scratch
        scratch.execute("CREATE TABLE annotations (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")

    def check(self, span: BlockSpan) -> None:
        """Apply the next span's records of annotations, and compare their rows."""
        for block in map(span.block, find_payloads(span, RecordKind.ANNOTATIONS).tolist()):
            record = f"log record {block.header.log_index}"
            try:
                writes, rows, _ = compute_effects(block.extra, block.header.timestamp_ns, self._read)
            except msgspec.MsgspecError as error:
                raise build_damaged_error(f"the annotations of {record} cannot be decoded ({error})") from error
            expect(rows.tobytes() == block.rows.tobytes(), f"the rows of {record} differ from its annotations")
            self._scratch.executemany("REPLACE INTO annotations VALUES (?, ?)", writes.items())

    def compare(self, store: AnnotationStore) -> None:
        """Compare the stored tables with those of the whole journal."""
        expected = self._scratch.execute("SELECT key, value FROM annotations WHERE value IS NOT NULL ORDER BY key")
        is_same = all(item == saved_item for item, saved_item in zip_longest(expected, store.read_saved_items()))
        expect(is_same, "the stored annotations or redactions of transfers differ from the journal")

    def _read(self, key: bytes) -> bytes | None:
        row = self._scratch.execute("SELECT value FROM annotations WHERE key = ?", (key,)).fetchone()
        return None if row is None else row[0]
