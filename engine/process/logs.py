"""JSON logging to stderr, one object per line with a UTC time, plus log rotation and rate limiting."""

import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections import deque
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Final, NoReturn, TextIO

import msgspec

from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_json_for_terminal
from engine.host.files import list_open_descriptors
from engine.host.forking import IS_FORK_SAFE
from engine.host.process_title import add_role_to_title
from engine.host.unix import fcntl
from postingengine.common.certificates import why_by_grpc

# Rotation of the log files of processes started by `up`. A full file is renamed and a new file is opened.
#
# Each process rotates its own log, so that no line is lost between two files. Rotation happens before a line is
# written, never after, so that a process's last message is always in the newest file.

LOG_FILE_BYTES_MAX: Final = 10 << 20
"""Size at which a log file is rotated."""
OLD_FILES_MAX: Final = 5
"""Number of rotated files to keep, from `node-0-a.log.1` (the most recent) to `node-0-a.log.5`."""
STDOUT: Final = 1
STDERR: Final = 2


class LogFile:
    """Rotates the log file of a process.

    It does nothing until a path is set, which never happens in a process started without `posting-engine up`.
    """

    def __init__(self) -> None:
        self._path: Path | None = None

    def enable_rotation(self, path: Path) -> None:
        """Enable rotation for `path`, the file to which this process writes."""
        self._path = path

    def rotate_if_needed(self, output: TextIO | int) -> None:
        """Point `output` to a new log file if the current file is full or was renamed by another process or an
        operator.

        Standard output and standard error follow if they write to the same file. If rotation fails, it is retried at
        the next line.
        """
        if self._path is None:
            return
        with contextlib.suppress(OSError):
            descriptor = output if isinstance(output, int) else output.fileno()
            if os.fstat(descriptor).st_size >= LOG_FILE_BYTES_MAX:
                rename_if_full(self._path)
            if not _is_same_file(self._path, descriptor):
                _reopen_log(self._path, descriptor)


PROCESS_LOG_FILE: Final = LogFile()
"""The log file of this process."""


def open_log(path: Path) -> int:
    """Open a log file for appending, creating it if needed, and return its descriptor."""
    return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o666)


def rename_if_full(path: Path) -> None:
    """Rotate a full log file: rename it to `.1`, shift the older files up by one and drop the oldest.

    Does nothing if rotation fails or another process is rotating the file.
    """
    with contextlib.suppress(OSError):
        if path.stat().st_size < LOG_FILE_BYTES_MAX:
            return
        descriptor = open_log(path)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if _is_same_file(path, descriptor):  # No other process rotated the file first.
                _shift_log_files(path)
        finally:
            os.close(descriptor)


def _shift_log_files(path: Path) -> None:
    names = [path, *(path.with_name(f"{path.name}.{file_number}") for file_number in range(1, OLD_FILES_MAX + 1))]
    for newer_path, older_path in reversed(list(pairwise(names))):
        with contextlib.suppress(FileNotFoundError):
            newer_path.replace(older_path)


def _is_same_file(path: Path, descriptor: int) -> bool:
    """Return whether `descriptor` refers to the file that is currently at `path`."""
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def _reopen_log(path: Path, descriptor: int) -> None:
    old_status, new_descriptor = os.fstat(descriptor), open_log(path)
    try:
        for candidate in {descriptor, STDOUT, STDERR}:
            if os.path.samestat(os.fstat(candidate), old_status):
                os.dup2(new_descriptor, candidate, inheritable=os.get_inheritable(candidate))
    finally:
        os.close(new_descriptor)


EXTRA_FIELDS: Final = (
    *("cluster", "group", "replica", "term", "log_index", "position", "transfer_id", "address", "seconds"),
    *("caller", "reason", "silent_group", "trace_id", "withheld", "exit_code"),
    *("method", "path", "status", "granted", "revoked", "policy"),
    *("proposal", "kind", "digest", "proposer", "outcomes"),
)
"""The keys of `extra=` that are copied into a log line."""


class JsonFormatter(logging.Formatter):
    """Formats one record as one line of JSON."""

    def __init__(self, common: dict[str, object]) -> None:
        super().__init__()
        self.common = common

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as JSON, without a trailing newline."""
        line: dict[str, object] = {
            "time": format_utc_time(record.created),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self.common,
        }
        line.update({name: getattr(record, name) for name in EXTRA_FIELDS if hasattr(record, name)})
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return escape_json_for_terminal(msgspec.json.encode(line, enc_hook=str).decode())


def format_utc_time(seconds: float) -> str:
    """Format seconds since 1970 as an ISO 8601 UTC time with milliseconds."""
    return datetime.fromtimestamp(seconds, UTC).replace(tzinfo=None).isoformat(timespec="milliseconds") + "Z"


class LogHandler(logging.StreamHandler[TextIO]):
    """Writes log lines to stderr and rotates the underlying file."""

    def emit(self, record: logging.LogRecord) -> None:
        """Rotate the log file if needed, then write the record."""
        PROCESS_LOG_FILE.rotate_if_needed(self.stream)
        super().emit(record)


LEVEL_VARIABLE: Final = "POSTING_ENGINE_LOG_LEVEL"
LEVELS: Final = ("debug", "info", "warning", "error")
OWN_PACKAGES: Final = ("apps", "engine", "operations", "postingengine", "router")


def set_up_logs(common: dict[str, object]) -> None:
    """Send all logging of this process, and its uncaught exceptions, to stderr as JSON.

    The `common` fields, such as group, appear in every line. Raises `EngineStopped` if the level is unknown.
    """
    level = os.environ.get(LEVEL_VARIABLE, "").lower() or "info"
    if level not in LEVELS:
        raise EngineStopped(ExitCode.USAGE, f"{LEVEL_VARIABLE} must be one of {', '.join(LEVELS)}; got {level!r}")
    handler = LogHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(common))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    # The debug lines of other libraries could show credentials.
    root.setLevel("INFO" if level == "debug" else level.upper())
    for package in OWN_PACKAGES:
        logging.getLogger(package).setLevel(level.upper())
    sys.excepthook = lambda _, error, __: _log_uncaught(error)
    threading.excepthook = lambda failure: _log_uncaught(failure.exc_value)


def _log_uncaught(error: BaseException | None) -> None:
    if not isinstance(error, SystemExit):
        LOG.critical("an unexpected error ended a thread: %r", error, exc_info=error)


def get_audit_logger(name: str) -> logging.Logger:
    """Return a logger whose lines are written at every level, because a quieter log must not hide who did what."""
    logger = logging.getLogger(f"audit.{name}")
    logger.setLevel(logging.INFO)
    return logger


def write_fatal_error(message: str, exit_code: int) -> None:
    """Write the last line of a server's log, which says why it exits. It works before `set_up_logs` too."""
    formatters = (handler.formatter for handler in logging.getLogger().handlers)
    formatter = next((item for item in formatters if isinstance(item, JsonFormatter)), JsonFormatter({}))
    record = logging.makeLogRecord(
        {"name": LOG.name, "levelname": "CRITICAL", "msg": message, "exit_code": int(exit_code)}
    )
    with contextlib.suppress(OSError):  # On a full disk, only the exit code reports the cause.
        sys.stderr.write(f"{formatter.format(record)}\n")
        sys.stderr.flush()


def extract_message(line: str) -> str:
    """Return the message of a log line, or the whole line if it is not JSON, as from a native library."""
    try:
        return str(msgspec.json.decode(line, type=dict).get("message", line))
    except msgspec.DecodeError:
        return line


def add_log_fields(**fields: object) -> None:
    """Add fields to every later log line of this process."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler.formatter, JsonFormatter):
            handler.formatter.common = handler.formatter.common | fields


# Rate limiting for log lines about events that can occur thousands of times per second.

LINES_MAX: Final = 10
WINDOW_S: Final = 10.0


class LogRateLimiter:
    """Allows at most `lines_max` log lines in any `window_s` seconds, and counts the suppressed lines."""

    def __init__(self, lines_max: int = LINES_MAX, window_s: float = WINDOW_S) -> None:
        self._logged_at_s, self._window_s = deque[float](maxlen=lines_max), window_s
        self.withheld = 0
        """Number of lines suppressed since the count was last taken."""

    def allows(self, now_s: float | None = None) -> bool:
        """Return whether another line may be logged at the monotonic time `now_s`, which defaults to now."""
        now_s = time.monotonic() if now_s is None else now_s
        if len(self._logged_at_s) == self._logged_at_s.maxlen and now_s - self._logged_at_s[0] < self._window_s:
            self.withheld += 1
            return False
        self._logged_at_s.append(now_s)
        return True

    def take_withheld(self) -> int:
        """Return the number of suppressed lines and reset the count."""
        suppressed_count, self.withheld = self.withheld, 0
        return suppressed_count


# Rate-limited logging of refused connections.

LOG: Final = logging.getLogger(__name__)

REFUSAL_LOG_INTERVAL_S: Final = 60.0
"""Minimum interval between log lines about the same reason for refusing a connection."""


class RefusedConnectionLog:
    """Logs why connections were refused, at a limited rate per reason. There are at most a few dozen reasons."""

    def __init__(self) -> None:
        self._logged_at_s: dict[str, float] = {}
        self._suppressed_counts: dict[str, int] = {}
        """Number of connections refused for each reason since that reason was last logged."""

    def report(self, reason: str, peer: str = "") -> None:
        """Log why a connection was refused, and the peer if it is known. A recently logged reason is only counted."""
        now_s = time.monotonic()
        if now_s - self._logged_at_s.get(reason, -REFUSAL_LOG_INTERVAL_S) < REFUSAL_LOG_INTERVAL_S:
            self._suppressed_counts[reason] = self._suppressed_counts.get(reason, 0) + 1
            return
        self._logged_at_s[reason] = now_s
        suppressed_count = self._suppressed_counts.pop(reason, 0)
        suffix = f" ({suppressed_count} more since this was last logged)" if suppressed_count else ""
        LOG.warning("a connection was refused: %s%s%s", reason, peer and f", presented by {peer}", suffix)


REFUSED_CONNECTIONS: Final = RefusedConnectionLog()
"""The log of refused connections for this process."""


# Filtering of the output that native libraries write to stderr.
#
# gRPC writes a line for every failed handshake. A child process reads that output, replaces those lines with
# rate-limited warnings and forwards everything else. The filter is a process rather than a thread because it must
# outlive the server to record a library's crash message.

STDIN: Final = 0
FIRST_NONSTANDARD_DESCRIPTOR: Final = 3
READ_BYTES: Final = 1 << 16
LINE_BYTES_MAX: Final = 1 << 16
"""A line longer than this is forwarded in pieces."""
HANDSHAKE_FAILURE_MARKER: Final = b"] Handshake failed with error "
"""The text that identifies gRPC's log line about a failed handshake. It follows the source location."""


def start_stderr_filter() -> None:
    """Route the stderr output of native libraries through a filter process. Python's own output bypasses the filter.

    Call this after `set_up_logs` and before any thread starts, because it forks. If forking is unsafe, the output stays
    unfiltered.
    """
    if not IS_FORK_SAFE:
        return
    read_end, write_end = os.pipe()
    if os.fork() == 0:
        _run_filter_process(read_end)
    os.close(read_end)
    # Drop a line rather than block, because a library may write while it holds a lock.
    os.set_blocking(write_end, False)
    sys.stderr.flush()
    original_stderr = os.dup(STDERR)
    os.dup2(write_end, STDERR)
    os.close(write_end)
    sys.stderr = os.fdopen(original_stderr, "w", buffering=1, errors="backslashreplace")
    for handler in logging.getLogger().handlers:
        if isinstance(handler, logging.StreamHandler):
            handler.setStream(sys.stderr)


def filter_native_line(line: bytes) -> bytes:
    """Return a line that a native library wrote to stderr, unless it reports a failed TLS handshake.

    Such a line is logged as a rate-limited warning instead, and empty bytes are returned.
    """
    if HANDSHAKE_FAILURE_MARKER not in line:
        return line
    REFUSED_CONNECTIONS.report(why_by_grpc(line.decode(errors="replace")))
    return b""


def _run_filter_process(read_end: int) -> NoReturn:
    """Run the child process that filters native libraries' stderr output, until every writer has closed the pipe."""
    status = 1
    try:
        for signal_number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(signal_number, signal.SIG_IGN)  # The server's last output follows these signals.
        os.dup2(read_end, STDIN)
        os.closerange(FIRST_NONSTANDARD_DESCRIPTOR, max(list_open_descriptors()) + 1)
        add_role_to_title("log")
        _filter_stdin()
        status = 0
    finally:
        os._exit(status)


def _filter_stdin() -> None:
    partial_line = b""
    while chunk := os.read(STDIN, READ_BYTES):
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        for line in lines:
            _write(filter_native_line(line + b"\n"))
        if len(partial_line) > LINE_BYTES_MAX:
            _write(partial_line)
            partial_line = b""
    _write(partial_line)


def _write(data: bytes) -> None:
    """Write all of `data` to stderr, ignoring errors such as a full disk."""
    PROCESS_LOG_FILE.rotate_if_needed(STDERR)
    try:
        while data:
            data = data[os.write(STDERR, data) :]
    except OSError:
        return
