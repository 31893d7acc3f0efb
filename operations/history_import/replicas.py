"""Writes a checked batch to the data folders of one group. Every step can be repeated after a crash."""

import gc
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import islice
from tempfile import TemporaryFile
from typing import Final

from engine.core.formats.records import as_words
from engine.core.settings import Settings
from engine.exit_codes import ExitCode, require
from engine.progress import Advance
from engine.storage.environment import DATA_FILE
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.text_use_spool import TextUseSpool
from engine.storage.files import copy_durably
from engine.storage.folder import DataFolder
from engine.storage.journal.block_span import join_blocks
from engine.storage.journal.imported_blocks import ImportedJournal
from engine.storage.journal.journal import JournalHead
from engine.storage.recovery import open_state_machine
from engine.storage.store import Store
from engine.storage.sums.balance_check import GroupTotals, summarize_group
from engine.storage.views.views import Views
from operations.common.output import report_progress
from operations.history_import.check import BatchSummary
from operations.history_import.row_texts import BatchTexts
from operations.history_import.sealing import BatchSealer
from operations.history_import.spool import BatchFiles, read_sections

INDEX_POLL_S: Final = 1.0
SPANS_PER_TRANSACTION: Final = 4
"""Transactions are small, because unsaved texts need several times their size in memory and in the cache."""


class GroupWriter:
    """Appends one batch to a group's journal, which ended at `start` before the batch."""

    def __init__(
        self, group: int, settings: Settings, start: JournalHead, batch: BatchFiles, summary: BatchSummary
    ) -> None:
        self._group, self._settings, self._start, self._batch, self._summary = group, settings, start, batch, summary

    def write(self, folders: Sequence[DataFolder]) -> tuple[JournalHead, GroupTotals]:
        """Bring all replicas to the end of the batch, and return that end and its totals. Raises `EngineStopped`.

        The first batch is written once and copied. Each replica appends a later batch, because that is usually small.
        """
        head, totals = self._append(folders[0])
        if self._start.log_index:
            for folder in folders[1:]:
                self._append(folder)
            return head, totals
        self._build_views(folders[0], head)
        gc.collect()
        with report_progress(f"Copying group {self._group}", len(folders) - 1, "replicas") as advance:
            for folder in folders[1:]:
                copy_durably(folders[0].store / DATA_FILE, folder.store / DATA_FILE)
                KeyFile(folder.store).merge(KeyFile(folders[0].store).ring)
                copy_durably(folders[0].views / DATA_FILE, folder.views / DATA_FILE)
                advance(1)
        return head, totals

    def _append(self, folder: DataFolder) -> tuple[JournalHead, GroupTotals]:
        journal, row_count = ImportedJournal(self._group, self._settings, self._start), self._summary.row_count
        with (
            Store(folder.store) as store,
            TemporaryFile(dir=folder.store) as uses_file,
            report_progress(f"Writing group {self._group}", row_count + self._summary.merged_rows, "rows") as advance,
        ):
            store.keys.merge((sealer := BatchSealer(self._batch, self._group, self._settings.hash_seed)).ring)
            uses = TextUseSpool(uses_file)
            for rows in map(as_words, read_sections(self._batch.rows)):
                uses.add(journal.select_stored_rows(sealer.replace_keys(rows)))  # An account has a copy of its own.
            store.texts.imported_uses = uses
            blocks, stored = self._encode_blocks(journal, sealer, advance), store.head()
            for _ in islice(blocks, max(0, stored.log_index - self._start.log_index)):
                pass  # An interrupted run has stored this block.
            require(
                journal.head.hash == stored.hash,
                ExitCode.DATA_DAMAGED,
                f"{folder.path} does not hold the history that was imported: import all files again into a new folder",
            )
            spans = join_blocks(blocks)
            while batch := list(islice(spans, SPANS_PER_TRANSACTION)):
                store.append_spans(batch)
                store.resident.release_pages()
        row_count = journal.head.next_position - self._start.next_position
        totals = self._replay(folder, row_count)
        gc.collect()  # The state machine's arrays are in reference cycles.
        return journal.head, totals

    def _replay(self, folder: DataFolder, row_count: int) -> GroupTotals:
        """Derive the accounts from the journal and checkpoint them. Raises `EngineStopped` unless they balance."""
        with (
            report_progress(f"Replaying group {self._group}", row_count, "rows") as advance,
            closing(open_state_machine(folder, self._group, advance=advance)[0]) as machine,
        ):
            return summarize_group(machine.ledger_state)

    def _encode_blocks(self, journal: ImportedJournal, sealer: BatchSealer, advance: Advance) -> Iterator[bytes]:
        start_ns, owners = self._summary.start_ns, self._batch.read_owners()
        if not self._start.log_index:
            yield journal.encode_genesis(start_ns)
        for time_ns, payload in enumerate(read_sections(self._batch.locate_texts(self._group)), start_ns + 1):
            yield journal.encode_texts(sealer.seal_texts(payload), time_ns)
        for rows in map(as_words, read_sections(self._batch.rows)):
            yield from journal.encode_rows(sealer.replace_keys(rows), sealer.plain_names, owners, sealer.sealed_names)
            advance(len(rows))

    def _build_views(self, folder: DataFolder, head: JournalHead) -> None:
        """Index the journal now, because statements would otherwise wait for that after the cutover."""
        with (
            closing(open_state_machine(folder, self._group)[0]) as machine,
            report_progress(f"Indexing group {self._group}", head.next_position, "rows") as advance,
        ):
            machine.store.texts = texts = BatchTexts(machine.store, self._batch)
            views, position = Views(folder.views, machine.store, machine.ledger_state), 0
            views.start()
            try:
                while not views.wait(head.log_index, time.monotonic() + INDEX_POLL_S):
                    machine.store.resident.release_pages()
                    previous_position, position = position, views.covered.position
                    advance(position - previous_position)
            finally:
                views.stop()
                texts.close_batch()
