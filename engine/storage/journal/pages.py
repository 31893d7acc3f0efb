"""The saved journal in pieces of any length, for who copies it, and for who checks it again."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import explained
from engine.storage.journal.block import BlockDamaged, check_block, decode_header
from engine.storage.journal.journal import Journal


class Place(NamedTuple):
    """How much of a journal somebody has."""

    log_index: int = 0
    """Of the last whole block; 0: none."""
    position: int = 0
    """Behind that block."""
    skip_bytes: int = 0
    """What is there of what follows that block."""


class Page(NamedTuple):
    """What follows."""

    blocks: list[memoryview]
    """Good while the page is read."""
    saved_log_index: int
    """The last one that was saved when this was read,"""
    saved_position: int
    """and the position behind it."""


@contextmanager
def open_page(journal: Journal, place: Place, bytes_max: int) -> Iterator[Page]:
    """Yield at most `bytes_max` of the journal from a place on, as it lies in the store: whole blocks, or a part of a
    larger one."""
    last, skip, left = journal.last_header(), place.skip_bytes, bytes_max
    parts: list[memoryview] = []
    with closing(journal.raw_after(place.position, place.log_index)) as blocks:
        for _, block in blocks:
            part = block[skip:]
            skip = max(0, skip - len(block))
            if len(part) > left:
                parts += () if parts else (part[:left],)
                break
            if part:
                parts.append(part)
                left -= len(part)
        yield Page(parts, 0, 0) if last is None else Page(parts, last.log_index, last.end_position)


# Reading the saved journal again, a little at a time, so that a damaged byte is known before it is needed.


class At(NamedTuple):
    """A place between two blocks."""

    position: int
    log_index: int = -1
    """Of the block before; -1: not known."""
    hash: bytes | None = None
    """Of the block before, if it was read."""
    read_bytes: int = 0
    """Read so far, to get here."""
    is_end: bool = False
    """Whether nothing follows."""


def read_again(journal: Journal, folder: Path, after: At, bytes_max: int) -> At:
    """Check the blocks behind a place, until that makes so many bytes; return where to go on.

    folder: the store's. Raises `EngineStopped` (DATA_DAMAGED) with the place of what is no longer what was written.
    """
    at = after
    with explained(folder), closing(journal.raw_after(after.position, after.log_index)) as blocks:
        for (_, log_index), data in blocks:
            try:
                header = check_block(data, at.hash or decode_header(data).previous_hash)
            except BlockDamaged as error:
                message = f"the journal in {folder} is damaged at log index {log_index} ({error})"
                raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
            at = At(header.end_position, log_index, header.hash, at.read_bytes + len(data))
            if at.read_bytes - after.read_bytes >= bytes_max:
                return at
    return at._replace(is_end=True)
