"""Derives the end of a journal from its last block."""

from engine.storage.journal.block import BlockHeader
from engine.storage.journal.journal import JournalHead


def head_after_block(header: BlockHeader) -> JournalHead:
    """Return the log index, term, position and hash at the end of a journal whose last block has this header."""
    return JournalHead(header.log_index, header.term, header.end_position, header.hash)
