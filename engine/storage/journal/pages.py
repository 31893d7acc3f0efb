"""The saved journal in pieces of any length, for who copies it."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

from engine.storage.journal.journal import KEY, Journal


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
    """The last one that was saved when this was read."""


@contextmanager
def open_page(journal: Journal, place: Place, bytes_max: int) -> Iterator[Page]:
    """Yield at most `bytes_max` of the journal from a place on, as it lies in the store: whole blocks, or a part of a
    larger one."""
    last, skip, left = journal.last_header(), place.skip_bytes, bytes_max
    parts: list[memoryview] = []
    first = KEY.pack(place.position, place.log_index + 1)
    with closing(journal.raw_blocks(lambda cursor: bool(cursor.set_range(first)))) as blocks:
        for _, block in blocks:
            part = block[skip:]
            skip = max(0, skip - len(block))
            if len(part) > left:
                parts += () if parts else (part[:left],)
                break
            if part:
                parts.append(part)
                left -= len(part)
        yield Page(parts, 0 if last is None else last.log_index)
