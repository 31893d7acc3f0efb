"""Turns the effects of log records into journal blocks in memory, indexes their ids and reports their rows."""

from collections.abc import Callable
from typing import Final, NamedTuple

from engine.core.apply.batch_io import BatchResult, StepBatchResult
from engine.core.checks.invariants import RecordChecker, require_invariant
from engine.core.formats.log_record import COMBINED_VERSION, VERSION_OFFSET, read_parts
from engine.core.formats.records import CALLER_TRANSFER_KINDS, KIND_BYTE, RECORD_BYTES, Words, as_words
from engine.storage.apply.stored_state import StoredState
from engine.storage.ids.index import BatchLookup, LaterSteps
from engine.storage.journal.block import (
    BlockBuffer,
    encode_block,
    encode_small_block,
)
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import JournalHead
from engine.storage.journal.rows import PackedBlock

UNREPORTED_BYTES_MAX: Final = 256 * RECORD_BYTES
"""Size at which collected rows are passed to the observers, even if nobody reads."""
_TRANSFER_KINDS: Final = bytes(CALLER_TRANSFER_KINDS)


class PendingBlock(NamedTuple):
    """The effects of a log record that has changed the ledger state but has no journal block yet."""

    log_index: int
    term: int
    preamble: bytes
    extra: bytes
    applied: BatchResult | StepBatchResult
    buffer: BlockBuffer | None = None
    """The buffer in which the log record's transfers were applied, which becomes the journal block."""
    later_steps: LaterSteps | None = None
    lookup: BatchLookup | None = None
    was_preloaded: bool = False
    """Whether the log record was loaded before Raft committed it, in which case its ids are not in the Bloom filter."""
    settled_ranges: Words | None = None
    """The ranges of earlier journal rows that the record's last rows commit. See `PackedBlock`."""


class JournalWriter:
    """Appends blocks to the unsaved end of the journal. Use it only on the state machine's thread.

    The observers receive the transfers of small records together, because each call has a fixed cost of hundreds of
    rows. They receive any other row at once, because they derive state from account commands and settings. The reported
    rows always end at the ledger state's `next_position`.
    """

    def __init__(self, state: StoredState, observe: Callable[[Words], None]) -> None:
        self._ids, self._recent, self._texts = state.ids, state.store.journal.recent, state.store.texts
        self.head, self._ledger_state, self._checker = state.head, state.ledger_state, RecordChecker(state.ledger_state)
        self.unsaved_bytes = 0
        self._observe, self._unreported_rows = observe, bytearray()
        self._has_reported = False
        """False until the first block, which is reported at once so that the observers notice an installed snapshot."""

    def append(self, pending: PendingBlock) -> None:
        """Encode an applied log record as the next journal block, index its ids and advance the end of the journal."""
        log_index, term, preamble, _, result, _, later_steps, lookup, was_preloaded, settled_ranges = pending
        rows, position = result.rows, self.head.next_position
        self._checker.check(result.timestamp_ns, position, len(rows))
        data, digest = self._encode(pending)
        if len(rows):
            if was_preloaded and lookup is not None:
                self._ids.register(lookup)
            self._ids.add(rows, position, later_steps, lookup, settled_ranges)
        if self._has_reported and (self._unreported_rows or rows.nbytes < UNREPORTED_BYTES_MAX):
            self._collect_rows(rows.tobytes())
        else:
            self._report(rows)
        if settled_ranges is not None and (len(result.requested_index) or len(result.origins)):
            settled_ranges = None  # A compact block has no room for these sections.
        self._advance(PackedBlock(position, log_index, data, settled_ranges), preamble, term, len(rows), digest)

    def append_small(
        self,
        log_index: int,
        term: int,
        time_ns: int,
        preamble: bytes,
        rows: bytes,
        extra: bytes = b"",
        settled_ranges: Words | None = None,
        applied: BatchResult | None = None,
    ) -> None:
        """Do the work of `append` for packed transfers, except for indexing them.

        Pass `applied` if the block must list requested amounts or the origins of reversals.
        """
        _, _, position, previous_hash = self.head
        self._checker.check(time_ns, position, len(rows) // RECORD_BYTES)
        data: bytes | memoryview
        if applied is None:
            data, digest = encode_small_block(preamble, rows, log_index, term, time_ns, position, previous_hash, extra)
        else:
            data, digest = self._encode(PendingBlock(log_index, term, preamble, extra, applied))
        block = PackedBlock(position, log_index, data, settled_ranges)
        self._advance(block, preamble, term, len(rows) // RECORD_BYTES, digest)
        self._unreported_rows += rows
        if len(self._unreported_rows) >= UNREPORTED_BYTES_MAX or not self._has_reported:
            self._report_collected()

    def append_replayed(self, span: BlockSpan) -> None:
        """Append verified blocks of another replica, and index their ids. No rows may be unreported."""
        self._report(span.rows)
        for block, row_count in zip(span.packed_blocks(), span.row_counts.tolist(), strict=True):
            self._recent.append(block, row_count)
        self.unsaved_bytes += len(span.data)
        last = span.last_header
        self.head = JournalHead(last.log_index, last.term, last.end_position, last.hash)
        self._ids.add_span(span)
        self._checker = RecordChecker(self._ledger_state)

    def report_rows(self) -> None:
        """Pass the collected rows to the observers."""
        if self._unreported_rows:
            self._report_collected()

    def _encode(self, pending: PendingBlock) -> tuple[bytes | memoryview, bytes]:
        return encode_block(
            pending.applied,
            preamble=pending.preamble,
            extra=pending.extra,
            log_index=pending.log_index,
            term=pending.term,
            first_position=self.head.next_position,
            previous_hash=self.head.hash,
            buffer=pending.buffer,
        )

    def _report_collected(self) -> None:
        rows, self._unreported_rows = as_words(self._unreported_rows), bytearray()
        self._report(rows)

    def _collect_rows(self, packed_rows: bytes) -> None:
        self._unreported_rows += packed_rows
        has_other_kinds = packed_rows[KIND_BYTE::RECORD_BYTES].strip(_TRANSFER_KINDS)
        if has_other_kinds or len(self._unreported_rows) >= UNREPORTED_BYTES_MAX:
            self.report_rows()

    def _report(self, rows: Words) -> None:
        self._has_reported = True
        self._observe(rows)

    def _advance(self, block: PackedBlock, preamble: bytes, term: int, row_count: int, digest: bytes) -> None:
        require_invariant(block.log_index > self.head.log_index, "a log record is applied once (I2)")
        if preamble[VERSION_OFFSET] == COMBINED_VERSION and (texts_bytes := read_parts(preamble)[2]):
            self._texts.add_payload(preamble[-texts_bytes:])
        self._recent.append(block, row_count)
        self.unsaved_bytes += len(block.data)
        self.head = JournalHead(block.log_index, term, block.first_position + row_count, digest)
