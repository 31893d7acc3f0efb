"""Reads a journal's saved blocks one by one, without its cache."""

from collections.abc import Iterator

from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal, RawBlocks, _split_values


def read_blocks_from(journal: Journal, position: int) -> Iterator[Block]:
    """Yield the saved block that holds `position`, and all later saved blocks."""
    if (holder := journal.block_at(position)) is not None:
        for _, data in journal.raw_blocks_after(holder.header.first_position, holder.header.log_index - 1):
            yield journal._saved.decode(data)


def read_stored_blocks(journal: Journal) -> RawBlocks:
    """Yield the key and the unverified bytes of every block in LMDB, with compact blocks and packs expanded."""
    with journal._environment.begin(db=journal._database, buffers=True) as transaction:
        if (cursor := transaction.cursor()).first():
            yield from _split_values(journal._read_values(transaction, cursor, (0, 0)))
