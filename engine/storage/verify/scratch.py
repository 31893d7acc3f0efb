"""Opens the temporary database that holds everything of a verification that grows with the history.

SQLite keeps the database in memory while it is small, and sorts on disk. It unlinks its files as soon as it has created
them, so even a killed process leaves nothing behind.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final

from engine.core.formats.records import Words
from engine.exit_codes import EngineStopped, ExitCode

CACHE_KIB: Final = 32 << 10
"""The memory for pages, and also for each sort."""


@contextmanager
def open_scratch() -> Iterator[sqlite3.Connection]:
    """Yield an empty database. Raises `EngineStopped` if its files cannot be written."""
    try:
        with closing(sqlite3.connect("")) as scratch:
            scratch.executescript(f"PRAGMA journal_mode=OFF; PRAGMA temp_store=FILE; PRAGMA cache_size=-{CACHE_KIB}")
            yield scratch
    except sqlite3.OperationalError as error:
        raise EngineStopped(
            ExitCode.DISK_FULL if error.sqlite_errorcode == sqlite3.SQLITE_FULL else ExitCode.FAILED,
            f"the verification could not write its temporary files ({error}), so it has no result: set TMPDIR to a "
            "writable folder with free space, and run it again",
        ) from error


def list_word_pairs(rows: Words, word: int) -> list[bytes]:
    """Return the 16 bytes at `word` of each row, such as an id or an amount."""
    values: list[bytes] = rows[:, word : word + 2].copy().view("V16").reshape(-1).tolist()
    return values


def list_amounts(words: Words) -> list[int]:
    """Return the 128-bit amounts whose low and high words are the rows of `words`, shape (n, 2)."""
    return [low | high << 64 for low, high in words.tolist()]
