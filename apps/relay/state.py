"""A small file for sinks that cannot keep the place themselves: how far the relay is, and what a receiver refused."""

import fcntl
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, TextIO

from apps.relay.redaction import redact_urls
from apps.relay.runner import SinkAway
from engine.exit_codes import EngineStopped, ExitCode

BUSY_S_MAX: Final = 10.0
TABLES: Final = """
    CREATE TABLE IF NOT EXISTS place (cursor TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS dead (
        number INTEGER PRIMARY KEY, id TEXT NOT NULL, body BLOB NOT NULL, why TEXT NOT NULL, at INTEGER NOT NULL
    );
"""


class DeadLetter(NamedTuple):
    """An event that the receiver refused time and again."""

    number: int
    id: str
    body: bytes
    why: str
    at: int
    """When it was given up, seconds since 1970."""


class State:
    """The file of one relay; a second relay waits for it."""

    def __init__(self, path: Path) -> None:
        """Nothing is opened yet."""
        self._path = path
        self._lock: TextIO | None = None
        self._database: sqlite3.Connection | None = None
        self._is_redacted = False

    def open(self) -> str | None:
        """Take the file, made if missing; return the cursor in it. Raises `SinkAway` while another relay has it."""
        self._lock = locked(self._path.with_name(f"{self._path.name}.lock"), self._path)
        with _told(self._path):
            self._database = connect(self._path)
            if not self._is_redacted:
                _redact_reasons(self._database)
                self._is_redacted = True
            found = self._database.execute("SELECT cursor FROM place").fetchone()
        return found[0] if found else None

    def keep(self, cursor: str, given_up: DeadLetter | None = None) -> None:
        """Remember the place, and what was given up before it. Raises `SinkAway`."""
        database = self._database
        if database is None:
            raise SinkAway(f"{self._path} is not open")
        with _told(self._path):
            if given_up is not None:  # where the engine keeps the place, it does not come again
                database.execute("PRAGMA synchronous = FULL")
            with database:
                if given_up is not None:
                    database.execute("INSERT INTO dead VALUES (NULL, ?, ?, ?, ?)", given_up[1:])
                if not database.execute("UPDATE place SET cursor = ?", [cursor]).rowcount:
                    database.execute("INSERT INTO place VALUES (?)", [cursor])
            if given_up is not None:
                database.execute("PRAGMA synchronous = NORMAL")

    def close(self) -> None:
        """Let another relay have it."""
        database, self._database = self._database, None
        if database is not None:
            with suppress(sqlite3.Error):
                database.close()
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()


def locked(lock: Path, what: Path) -> TextIO:
    """Return a file that no other relay has as long as it is open. Raises `SinkAway`."""
    try:
        file = lock.open("a")
    except OSError as error:
        raise SinkAway(f"{lock} cannot be written: {error.strerror}") from error
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        file.close()
        raise SinkAway(f"another relay uses {what}, and this one stands by") from error
    return file


def connect(path: Path) -> sqlite3.Connection:
    """Open the file; a power cut may lose the last places, so that their events come again."""
    database = sqlite3.connect(path, timeout=BUSY_S_MAX)
    database.execute("PRAGMA journal_mode = WAL")
    database.execute("PRAGMA synchronous = NORMAL")
    database.executescript(TABLES)
    return database


def _redact_reasons(database: sqlite3.Connection) -> None:
    """Overwrite the secrets in the webhook URLs that earlier versions stored with refused events."""
    database.create_function("redact_urls", 1, redact_urls)
    database.execute("PRAGMA secure_delete = ON")
    with database:
        changed = database.execute("UPDATE dead SET why = redact_urls(why) WHERE why != redact_urls(why)").rowcount
    if changed:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")


@contextmanager
def dead_letters(path: Path) -> Iterator[sqlite3.Connection]:
    """Open the file of a relay, which may be running. Raises `EngineStopped` where there is none."""
    if not path.exists():
        raise EngineStopped(ExitCode.USAGE, f"{path} is not there: name the relay's --state")
    try:
        with closing(connect(path)) as database:
            yield database
    except sqlite3.Error as error:
        raise EngineStopped(ExitCode.FAILED, f"{path} cannot be used: {error}") from error


def letters_in(database: sqlite3.Connection) -> Iterator[DeadLetter]:
    """Yield the dead letters, oldest first, one after the other from the file."""
    oldest, last = "SELECT * FROM dead WHERE number > ? ORDER BY number LIMIT 1", 0
    while row := database.execute(oldest, [last]).fetchone():
        letter = DeadLetter(*row)
        last = letter.number
        yield letter._replace(why=redact_urls(letter.why))


def given_up(id: str, body: bytes, why: str) -> DeadLetter:
    """Return a letter to be kept."""
    return DeadLetter(0, id, body, why, int(time.time()))


@contextmanager
def _told(path: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise SinkAway(f"{path} cannot be used: {error}") from error
