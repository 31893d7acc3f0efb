"""Reads the saved journal in pieces of bounded size, to copy it to another process or to scrub it for damage."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import translate_storage_errors
from engine.storage.journal.block import BlockDamaged, check_block, decode_header
from engine.storage.journal.journal import Journal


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
    with closing(journal.raw_blocks_after(cursor.position, cursor.log_index)) as blocks:
        for _, block in blocks:
            piece = block[skip_bytes:]
            if journal.may_drop_blocks:  # The pieces can outlive the scan's transaction.
                piece = memoryview(bytes(piece[: bytes_left + 1]))
            skip_bytes = max(0, skip_bytes - len(block))
            if len(piece) > bytes_left:
                pieces += () if pieces else (piece[:bytes_left],)
                break
            if piece:
                pieces.append(piece)
                bytes_left -= len(piece)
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
    with translate_storage_errors(folder), closing(journal.raw_blocks_after(after.position, after.log_index)) as blocks:
        for (_, log_index), data in blocks:
            try:
                header = check_block(data, cursor.hash or decode_header(data).previous_hash)
            except BlockDamaged as error:
                message = f"the journal in {folder} is damaged at log index {log_index} ({error})"
                raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
            cursor = ScrubCursor(header.end_position, log_index, header.hash, cursor.read_bytes + len(data))
            if cursor.read_bytes - after.read_bytes >= bytes_max:
                return cursor
    return cursor._replace(is_end=True)
