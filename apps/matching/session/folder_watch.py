"""Imports bank statement files as they arrive in a folder, and reconciles the account after each change."""

import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Protocol

from apps.matching.balances import BalanceGap
from apps.matching.ordering import StatementGap
from apps.matching.session.reconciliation import Reconciliation
from apps.matching.session.session import MatchingSession
from engine.exit_codes import EngineStopped
from engine.host.paths import is_file
from operations.common.output import print_note
from operations.files.errors import list_details
from postingengine import Fault

POLL_INTERVAL_S: Final = 1.0
RETRY_DELAY_S: Final = 5.0
INCOMPLETE_FILE_WAIT_S: Final = 300
"""How long to wait before importing a CSV statement whose last row has no line ending.

The file may still be uploading, and it states no balance that would reveal a truncated amount.
"""
PAUSE_FACTOR: Final = 2
"""The pause after each poll of the statement folder is at least this multiple of the poll's duration, which limits the
load from a busy account.
"""
STATEMENT_VERSION_SLICE: Final = slice(-2, None)
"""Selects the statement-related values of the tuple that the folder watcher polls to detect changes.

These values change if another process imports or withdraws statement files.
"""
FileStamp = tuple[int, int]
"""A file's modification time in nanoseconds and its size in bytes."""


class FolderWatcher:
    """Watches a folder and reports each file after it is completely written, and again if it changes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen: dict[Path, FileStamp] = {}
        self._reported: dict[Path, FileStamp] = {}
        self._waiting: set[Path] = set()
        self._is_unreadable = False

    def poll(self) -> list[Path]:
        """Return the new or changed files that have not changed since the previous poll, and so are no longer being
        written.
        """
        try:
            stamps = dict(self._list_files())
        except OSError as error:  # For example, a network share is being remounted.
            if not self._is_unreadable:
                print_note(f"{self._folder} cannot be read, and will be retried: {error.strerror}")
            self._is_unreadable = True
            return []
        self._is_unreadable = False
        ready_paths = [
            path for path, stamp in stamps.items() if self._seen.get(path) == stamp != self._reported.get(path)
        ]
        incomplete_paths = {path for path in ready_paths if _may_be_incomplete(path, stamps[path])}
        for path in sorted(incomplete_paths - self._waiting):
            message = (
                f"{path} may be incomplete, because its last row has no newline; it will be imported when it has one, "
                f"or after {INCOMPLETE_FILE_WAIT_S} s"
            )
            print_note(message)
        ready_paths = [path for path in ready_paths if path not in incomplete_paths]
        self._seen, self._waiting = stamps, incomplete_paths
        self._reported |= {path: stamps[path] for path in ready_paths}
        return sorted(ready_paths)

    def _list_files(self) -> Iterator[tuple[Path, FileStamp]]:
        for path in self._folder.iterdir():
            try:
                status = path.stat()
            except FileNotFoundError:  # The file was moved away after the listing.
                continue
            if is_file(path) and not path.name.startswith("."):
                yield path, (status.st_mtime_ns, status.st_size)


def _may_be_incomplete(path: Path, stamp: FileStamp) -> bool:
    changed_ns, size = stamp
    if path.suffix.lower() not in (".csv", ".tsv") or abs(time.time() - changed_ns / 1e9) > INCOMPLETE_FILE_WAIT_S:
        return False
    try:
        with path.open("rb") as file:
            file.seek(max(size - 2, 0))
            return not file.read(2).rstrip(b"\0").endswith((b"\n", b"\r"))  # Also works for UTF-16.
    except OSError:  # The import will report the error.
        return False


class Reporter(Protocol):
    """Receives the complete state of a reconciliation whenever that state may have changed."""

    def report_items(self, reconciliation: Reconciliation) -> None:
        """Report the unmatched statement lines and ledger entries."""

    def report_missing_statements(self, missing: Sequence[StatementGap]) -> None:
        """Report the gaps in the bank's statement numbers."""

    def report_balance_gaps(self, reconciliation: Reconciliation, gaps: Sequence[BalanceGap]) -> None:
        """Report the periods in which the bank's stated balances show that statement lines are missing."""


def watch_folder(
    session: MatchingSession,
    folder: Path,
    reporter: Reporter,
    pause: Callable[[float], None] = time.sleep,
    on_current: Callable[[], None] = lambda: None,
) -> None:
    """Import bank statement files as they arrive in a folder, and report changes to the unmatched items until the
    process is stopped.

    A refused file is reported once, and retried after another file arrives. `on_current` is called whenever the
    reported state is confirmed to be current.
    """
    watcher, refusals = FolderWatcher(folder), dict[Path, str]()
    version: tuple[object, ...] = ()
    while True:
        start_s = time.monotonic()
        try:
            paths, current_version = watcher.poll(), _load_version(session)
            is_changed = current_version[STATEMENT_VERSION_SLICE] != version[STATEMENT_VERSION_SLICE]
            if is_changed:  # Another process imported or withdrew files.
                session.read_lines()
            if paths or (refusals and is_changed):
                errors = session.import_files(sorted({*paths, *filter(Path.exists, refusals)}))  # Some may be gone.
                for path, error in errors.items():
                    if refusals.get(path) != str(error):
                        for line in (f"not imported: {error}", *list_details(error)):
                            print_note(line)
                refusals = {path: str(error) for path, error in errors.items()}
                previous_version, current_version = current_version, _load_version(session)
                if current_version[STATEMENT_VERSION_SLICE] != previous_version[STATEMENT_VERSION_SLICE]:
                    session.read_lines()
            if current_version != version:
                if current_version[:1] != version[:1]:  # A cross-group entry may have been posted after later entries.
                    session.clear_entries()
                reconciliation = session.reconcile()
                reporter.report_items(reconciliation)
                reporter.report_balance_gaps(reconciliation, session.find_balance_gaps())
                reporter.report_missing_statements(session.find_missing_statements())
                version = current_version
            on_current()
        except (Fault, EngineStopped) as poll_error:
            print_note(f"the cluster did not answer; retrying: {poll_error}")
            watcher, version = FolderWatcher(folder), ()  # An interrupted import is repeated, and posts only once.
            pause(RETRY_DELAY_S)
        pause(max(POLL_INTERVAL_S, PAUSE_FACTOR * (time.monotonic() - start_s)))


def _load_version(session: MatchingSession) -> tuple[object, ...]:
    return (datetime.now(UTC).date(), *session.statement_ledger.load_version())  # Items age even if nothing is posted.
