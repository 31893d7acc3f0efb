"""A SQLite state file that holds a relay's cursor and dead letters, for sinks that cannot store a cursor themselves."""

import fcntl
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, TextIO

from apps.relay.runner import SinkUnavailable
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.files import make_private
from engine.host.paths import exists
from engine.redaction import redact_urls
from operations.common.cursor_binding import REBIND_ADVICE, CursorBinding

BUSY_TIMEOUT_S: Final = 10.0
CREATE_TABLES_SQL: Final = """
    CREATE TABLE IF NOT EXISTS place (cursor TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS binding (number INTEGER PRIMARY KEY, text TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS dead (
        number INTEGER PRIMARY KEY, id TEXT NOT NULL, body BLOB NOT NULL, why TEXT NOT NULL, at INTEGER NOT NULL
    );
"""


class DeadLetter(NamedTuple):
    """An event that the relay stopped retrying, because the receiver rejected it repeatedly."""

    number: int
    id: str
    body: bytes
    why: str
    at: int
    """When the relay stopped retrying, in seconds since the Unix epoch."""


class RelayStateFile:
    """The state file of one relay. A lock makes any second relay wait."""

    def __init__(self, path: Path) -> None:
        """Store the path without opening the file."""
        self._path = path
        self._lock: TextIO | None = None
        self._database: sqlite3.Connection | None = None
        self._is_redacted = False

    def open(self, target: str = "") -> str | None:
        """Lock and open the file, creating it if needed, and return the saved cursor.

        Raises `SinkUnavailable` while another relay holds the lock, or `EngineStopped` if that relay does not serve
        `target`, because this relay could then never take over.
        """
        try:
            self._lock = acquire_file_lock(self._path.with_name(f"{self._path.name}.lock"), self._path)
        except SinkUnavailable:
            if target and exists(self._path):
                with open_dead_letters(self._path) as database:
                    is_other = CursorBinding(target, {}).has_other_target(read_binding(database))
                message = f"a relay to another URL is using {self._path}: give each relay its own --state and --secret"
                require(not is_other, ExitCode.REFUSED, message)
            raise
        with _translate_sqlite_errors(self._path):
            self._database = connect(self._path)
            if not self._is_redacted:
                _redact_reasons(self._database)
                self._is_redacted = True
            row = self._database.execute("SELECT cursor FROM place").fetchone()
        return row[0] if row else None

    def bind(self, binding: CursorBinding) -> None:
        """Check and store the target and filter of the cursor. Raises `EngineStopped` or `SinkUnavailable`."""
        database = self._require_open()
        with _translate_sqlite_errors(self._path), database:
            if (stored := read_binding(database)) == binding.text:
                return
            if database.execute("SELECT 1 FROM place").fetchone():
                advice = f"give each relay its own --state and --secret, {REBIND_ADVICE}"
                binding.require_match(stored, f"the state file {self._path}", advice)
            database.execute("INSERT OR REPLACE INTO binding VALUES (1, ?)", [binding.text])

    def save(self, cursor: str, dead_letter: DeadLetter | None = None) -> None:
        """Save the cursor and an optional dead letter in one transaction. Raises `SinkUnavailable`."""
        database = self._require_open()
        with _translate_sqlite_errors(self._path):
            # Sync a dead letter to disk, because the engine will not redeliver the event if it stores the cursor.
            if dead_letter is not None:
                database.execute("PRAGMA synchronous = FULL")
            with database:
                if dead_letter is not None:
                    database.execute("INSERT INTO dead VALUES (NULL, ?, ?, ?, ?)", dead_letter[1:])
                if not database.execute("UPDATE place SET cursor = ?", [cursor]).rowcount:
                    database.execute("INSERT INTO place VALUES (?)", [cursor])
            if dead_letter is not None:
                database.execute("PRAGMA synchronous = NORMAL")

    def rewrite_dead_letters(self, id: str, rewrite: Callable[[bytes], bytes]) -> None:
        """Replace the body of each dead letter that mentions `id`, and overwrite the old body on disk.

        Raises `SinkUnavailable`.
        """
        database = self._require_open()
        with _translate_sqlite_errors(self._path):
            database.create_function("rewrite", 1, rewrite)
            _update_securely(database, "UPDATE dead SET body = rewrite(body) WHERE instr(body, ?)", id.encode())

    def count_dead_letters(self) -> int:
        """Return the number of dead letters. Any thread may call this. Raises `EngineStopped`."""
        if not exists(self._path):
            return 0
        try:
            with closing(sqlite3.connect(f"{self._path.absolute().as_uri()}?mode=ro", uri=True)) as database:
                return int(database.execute("SELECT count(*) FROM dead").fetchone()[0])
        except sqlite3.Error as error:
            raise EngineStopped(ExitCode.FAILED, f"the state file {self._path} cannot be read: {error}") from error

    def _require_open(self) -> sqlite3.Connection:
        if self._database is None:
            raise SinkUnavailable(
                f"the relay's cursor cannot be saved, because the state file {self._path} is not open: report this as "
                "a bug; events since the last saved cursor may be delivered again"
            )
        return self._database

    def close(self) -> None:
        """Close the file and release the lock."""
        database, self._database = self._database, None
        if database is not None:
            with suppress(sqlite3.Error):
                database.close()
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()


def acquire_file_lock(lock: Path, resource: Path) -> TextIO:
    """Take an exclusive lock that lasts until the returned file is closed. Raises `SinkUnavailable` if that fails."""
    try:
        file = lock.open("a")
    except OSError as error:
        raise SinkUnavailable(
            f"{lock} cannot be written: {error.strerror}; check the folder's permissions and free space"
        ) from error
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        file.close()
        raise SinkUnavailable(f"another relay is using {resource}, so this relay stands by") from error
    return file


def connect(path: Path) -> sqlite3.Connection:
    """Open the state database and create its tables.

    A power failure may lose the latest cursors, which causes redelivery.
    """
    database = sqlite3.connect(path, timeout=BUSY_TIMEOUT_S)
    database.execute("PRAGMA journal_mode = WAL")
    database.execute("PRAGMA synchronous = NORMAL")
    database.executescript(CREATE_TABLES_SQL)
    for suffix in ("", "-wal", "-shm"):
        make_private(path.with_name(path.name + suffix))
    return database


def read_binding(database: sqlite3.Connection) -> str:
    """Return the binding of a state file's cursor and dead letters, or "" if the file has no binding."""
    row = database.execute("SELECT text FROM binding").fetchone()
    return str(row[0]) if row else ""


def _redact_reasons(database: sqlite3.Connection) -> None:
    """Overwrite the secrets in the webhook URLs that the stored reasons of refused events may contain."""
    database.create_function("redact_urls", 1, redact_urls)
    _update_securely(database, "UPDATE dead SET why = redact_urls(why) WHERE why != redact_urls(why)")


def _update_securely(database: sqlite3.Connection, statement: str, *parameters: bytes) -> None:
    """Run an update, and overwrite the old values on disk."""
    database.execute("PRAGMA secure_delete = ON")
    with database:
        changed_count = database.execute(statement, parameters).rowcount
    if changed_count:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")


@contextmanager
def open_dead_letters(path: Path) -> Iterator[sqlite3.Connection]:
    """Open the state file of a relay, which may be running.

    Raises `EngineStopped` if the file is missing or unusable.
    """
    if not exists(path):
        raise EngineStopped(ExitCode.USAGE, f"{path} does not exist: pass the relay's state file as --state")
    try:
        with closing(connect(path)) as database:
            yield database
    except sqlite3.Error as error:
        raise EngineStopped(ExitCode.FAILED, _describe_sqlite_error(path, error)) from error


def read_dead_letters(database: sqlite3.Connection) -> Iterator[DeadLetter]:
    """Yield the dead letters, oldest first, reading one row at a time."""
    query, last_number = "SELECT * FROM dead WHERE number > ? ORDER BY number LIMIT 1", 0
    while row := database.execute(query, [last_number]).fetchone():
        letter = DeadLetter(*row)
        last_number = letter.number
        yield letter._replace(why=redact_urls(letter.why))


def build_dead_letter(id: str, body: bytes, reason: str) -> DeadLetter:
    """Return a dead letter stamped with the current time. It gets its number when it is saved."""
    return DeadLetter(0, id, body, reason, int(time.time()))


@contextmanager
def _translate_sqlite_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise SinkUnavailable(_describe_sqlite_error(path, error)) from error


def _describe_sqlite_error(path: Path, error: sqlite3.Error) -> str:
    advice = "check that --state names a relay's state file on a writable disk with free space"
    return f"the relay's state file {path} cannot be used: {error}; {advice}"
