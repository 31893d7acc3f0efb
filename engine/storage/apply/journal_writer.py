"""Turns the effects of log records into journal blocks in memory, indexes their ids and reports their rows."""

from collections.abc import Callable
from typing import Final, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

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
from engine.storage.journal.head import head_after_block
from engine.storage.journal.journal import JournalHead
from engine.storage.journal.rows import PackedBlock

UNREPORTED_BYTES_MAX: Final = 256 * RECORD_BYTES
"""Size at which collected rows are passed to the observers, even if nobody reads."""
_TRANSFER_KINDS: Final = bytes(CALLER_TRANSFER_KINDS)


HashedIds: TypeAlias = tuple[Words, npt.NDArray[np.uint64], bool]
"""The id under which each row of a block is indexed, its hash or 0, and whether a row is a dependent transfer."""


class PendingBlock(msgspec.Struct, gc=False):
    """The effects of a log record that has changed the ledger state but has no journal block yet."""

    log_index: int
    term: int
    preamble: bytes
    extra: bytes
    applied: BatchResult | StepBatchResult
    """Its rows may be a view of reused arrays, unless there is a `buffer`."""
    buffer: BlockBuffer | None = None
    """The buffer in which the log record's transfers were applied, which becomes the journal block."""
    hashed_ids: HashedIds | None = None
    """The input of the id index, which then needs neither `lookup` nor `later_steps`."""
    lookup: BatchLookup | None = None
    later_steps: LaterSteps | None = None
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
        log_index, term, preamble, result = pending.log_index, pending.term, pending.preamble, pending.applied
        hashed_ids, settled_ranges = pending.hashed_ids, pending.settled_ranges
        rows, (previous_index, _, position, previous_hash) = result.rows, self.head
        require_invariant(log_index > previous_index, "a log record is applied once (I2)")
        self._checker.check(result.timestamp_ns, position, len(rows))
        if hashed_ids is not None:
            ids, keys, has_dependents = hashed_ids
            self._ids.add_hashed(ids, position, keys, settled_ranges)
            if has_dependents:
                self._ids.add_dependent_entries(rows, position)
        elif len(rows):
            self._ids.add(rows, position, pending.later_steps, pending.lookup, settled_ranges)
        packed_rows = rows.tobytes() if pending.buffer is None or self._unreported_rows else None
        if has_sections := len(result.requested_index) or len(result.origins):
            settled_ranges = None  # A compact block has no room for these sections.
        data: bytes | memoryview
        if packed_rows is None or has_sections:
            data, digest = self._encode(pending)
        else:
            data, digest = encode_small_block(
                preamble, packed_rows, log_index, term, result.timestamp_ns, position, previous_hash, pending.extra
            )
        if preamble[VERSION_OFFSET] == COMBINED_VERSION and (texts_bytes := read_parts(preamble)[2]):
            self._texts.add_payload(preamble[-texts_bytes:])
        self._recent.append(PackedBlock(position, log_index, data, settled_ranges), len(rows))
        self.unsaved_bytes += len(data)
        self.head = JournalHead(log_index, term, position + len(rows), digest)
        if packed_rows is None:
            self._report(rows)
            return
        self._unreported_rows += packed_rows
        has_other_kinds = hashed_ids is None and packed_rows[KIND_BYTE::RECORD_BYTES].strip(_TRANSFER_KINDS)
        if has_other_kinds or len(self._unreported_rows) >= UNREPORTED_BYTES_MAX or not self._has_reported:
            self._report_collected()

    def append_replayed(self, span: BlockSpan) -> None:
        """Append verified blocks of another replica, and index their ids. No rows may be unreported."""
        self._report(span.rows)
        for block, row_count in zip(span.packed_blocks(), span.row_counts.tolist(), strict=True):
            self._recent.append(block, row_count)
        self.unsaved_bytes += len(span.data)
        self.head = head_after_block(span.last_header)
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

    def _report(self, rows: Words) -> None:
        self._has_reported = True
        self._observe(rows)
