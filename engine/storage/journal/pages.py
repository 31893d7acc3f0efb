"""Reads the saved journal in pieces of bounded size, to copy it to another process or to scrub it for damage."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import translate_storage_errors
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.block_span import SPAN_BYTES, BlockSpan
from engine.storage.journal.journal import Journal
from engine.storage.journal.saved_blocks import SavedBlockDamaged


class JournalCopyCursor(NamedTuple):
    """Marks how much of a journal a copying reader has received."""

    log_index: int = 0
    """The Raft log index of the last complete journal block that the copying reader received, or 0 if there is none."""
    position: int = 0
    """The journal position after the last complete block received."""
    skip_bytes: int = 0
    """The number of bytes already received after the last complete block."""


class JournalPage(NamedTuple):
    """A bounded piece of the saved journal, together with the journal's end at the time of the read."""

    blocks: list[memoryview]
    """Complete encoded journal blocks, or a piece of one large block. They are valid only inside `open_page`."""
    saved_log_index: int
    """The Raft log index of the last saved journal block at the time that this piece of the journal was read."""
    saved_position: int
    """The journal position after the last saved block at the time that this piece of the journal was read."""


@contextmanager
def open_page(journal: Journal, cursor: JournalCopyCursor, bytes_max: int) -> Iterator[JournalPage]:
    """Yield up to `bytes_max` of encoded journal after `cursor`: either complete blocks, or part of one larger
    block.
    """
    last_header, skip_bytes, bytes_left = journal.last_header(), cursor.skip_bytes, bytes_max
    pieces: list[memoryview] = []
    with closing(journal.raw_values_after(cursor.position, cursor.log_index)) as values:
        for _, value in values:
            data = value.data if isinstance(value, BlockSpan) else value
            end = min(len(data), skip_bytes + bytes_left)
            if end < len(data):
                block_end = int(value.ends[value.ends <= end].max(initial=0)) if isinstance(value, BlockSpan) else 0
                end = block_end if pieces or block_end > skip_bytes else end
            if piece := data[skip_bytes:end]:
                # The pieces can outlive the scan's transaction, and a save may then delete small or cold blocks.
                is_stable = len(data) > COPIED_BYTES_MAX and not journal.may_drop_blocks
                pieces.append(piece if is_stable else memoryview(bytes(piece)))
            if end < len(data):
                break
            skip_bytes, bytes_left = max(0, skip_bytes - len(data)), bytes_left - len(piece)
        yield (
            JournalPage(pieces, 0, 0)
            if last_header is None
            else JournalPage(pieces, last_header.log_index, last_header.end_position)
        )


# Scrubbing rereads the saved journal a little at a time, so that damage is found before the data is needed.


class ScrubCursor(NamedTuple):
    """The progress of a journal scrub, which is always a point between two blocks."""

    position: int
    log_index: int = -1
    """The Raft log index of the last journal block that the scrub verified, or -1 if it is unknown."""
    hash: bytes | None = None
    """The hash of the journal block before the scrub's position, or None if the scrub has not read that block."""
    read_bytes: int = 0
    """The total number of bytes that the scrub has read so far."""
    is_end: bool = False
    """Whether the scrub has reached the end of the saved journal."""


def scrub_journal(journal: Journal, folder: Path, after: ScrubCursor, bytes_max: int) -> ScrubCursor:
    """Verify about `bytes_max` of hot blocks after the cursor `after`, and return the cursor to continue from.

    `folder` is the store's folder. Raises `EngineStopped(DATA_DAMAGED)` with the log index of a damaged block.
    """
    if (after.position, after.log_index) < (hot_start := journal.hot_start):
        after = ScrubCursor(*hot_start, read_bytes=after.read_bytes)
    cursor = after
    while True:
        start, bytes_left = cursor, bytes_max - (cursor.read_bytes - after.read_bytes)
        try:
            with translate_storage_errors(folder):
                for span in journal.read_stored_span(*start[:3], min(bytes_left, SPAN_BYTES)):
                    last = span.last_header
                    cursor = ScrubCursor(
                        last.end_position, last.log_index, last.hash, start.read_bytes + len(span.data)
                    )
        except SavedBlockDamaged as error:
            message = f"the journal in {folder} is damaged at log index {error.log_index} ({error.__cause__})"
            raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
        if cursor is start or cursor.read_bytes - after.read_bytes >= bytes_max:
            return cursor._replace(is_end=cursor is start)
