"""Selects the parts of cold blocks that stay on a replica, because reads of accounts and settings use them.

A block that changed the settings is retained completely. Consecutive rows that created accounts are retained as an
*excerpt*, which is a block with only those rows, its log record's header, and the log index 0.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np

from engine.core.formats import log_record
from engine.core.formats.records import LAST_WORD, Kind, extract_kinds
from engine.storage.cold.chunks import UnpackedChunk
from engine.storage.journal.block import FORMAT_VERSION, HEADER, HEADER_BYTES, MAGIC, peek_header, view_block_rows

_IS_RETAINED: Final = np.isin(np.arange(256), [Kind.CREATE_ACCOUNT, Kind.BUCKET, Kind.SETTINGS])


def list_retained_blocks(chunk: UnpackedChunk) -> Iterator[bytes]:
    """Yield the complete blocks and the excerpts that a replica keeps of a chunk."""
    span = chunk.span
    retained_rows = np.flatnonzero(_IS_RETAINED[extract_kinds(span.rows[:, LAST_WORD])])
    for index in np.unique(span.row_starts.searchsorted(retained_rows, "right") - 1).tolist():
        header, block = span.header(index), span.encoded(index)
        rows = view_block_rows(block, header)
        is_retained = _IS_RETAINED[extract_kinds(rows[:, LAST_WORD])]
        requested_indexes = np.frombuffer(block, "<u4", header.requested_count, header.requested_offset)
        has_commands = log_record.read_record_kind(block[HEADER_BYTES:]) == log_record.RecordKind.EVENTS
        if (header.extra_bytes and not has_commands) or is_retained[requested_indexes].any():
            yield bytes(block)
            continue
        preamble = block[HEADER_BYTES : HEADER_BYTES + log_record.HEADER_BYTES]
        edges = np.flatnonzero(np.diff(is_retained, prepend=False, append=False))
        for first, end in edges.reshape(-1, 2).tolist():
            fields = len(preamble), 0, 0, 0, header.first_position + first, end - first, 0, 0, 0, b"", b""
            yield HEADER.pack(MAGIC, FORMAT_VERSION, 0, *fields) + preamble + rows[first:end].tobytes()


def is_excerpt(block: memoryview) -> bool:
    """Return whether a retained block holds only some rows, and no callers."""
    return not peek_header(block).log_index
