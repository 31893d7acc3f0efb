"""JSON logs: one object a line on stderr, its time in UTC, with what it is about where that applies."""

import contextlib
import fcntl
import logging
import os
import signal
import sys
import time
from collections import deque
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Final, NoReturn, TextIO

import msgspec
from setproctitle import getproctitle, setproctitle

from engine.formatting import plain_json
from postingengine.certificates import why_by_grpc

# The file that gets the output of a process of `up`, kept within bounds: a full one is renamed, and a new one begins.
#
# Each process does so for itself, so that no line comes between two files. It happens before a line is written, never
# behind: what a process said last stands in the newest file.

BYTES_MAX: Final = 10 << 20
"""A file that has so many is full."""
OLD_FILES_MAX: Final = 5
"""Beside the newest one: `node-0-a.log.1`, which was full last, to `.5`."""
STDOUT: Final = 1
STDERR: Final = 2


class LogFile:
    """The log file of a process. One that nobody keeps, as of a process that runs by itself, is left alone."""

    def __init__(self) -> None:
        self._path: Path | None = None

    def keep(self, path: Path) -> None:
        """Keep the file within its bounds to which this process writes from now on."""
        self._path = path

    def make_room(self, output: TextIO | int) -> None:
        """Have a stream, or a descriptor, that writes to the file write to a new one if that is full, or if another
        process of the same log, or an operator, has renamed it; standard output and error go along. Where that cannot
        be, all stays as it is until the next line."""
        if self._path is None:
            return
        with contextlib.suppress(OSError):
            descriptor = output if isinstance(output, int) else output.fileno()
            if os.fstat(descriptor).st_size >= BYTES_MAX:
                rename_if_full(self._path)
            if not _is_at(self._path, descriptor):
                _follow(self._path, descriptor)


OWN: Final = LogFile()
"""Of this process."""


def open_log(path: Path) -> int:
    """Open a log file to add to it, made if missing; return its descriptor."""
    return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o666)


def rename_if_full(path: Path) -> None:
    """Give a full file the number 1, and each older one the next; the oldest goes. Where that cannot be, or another
    process is at it, it stays."""
    with contextlib.suppress(OSError):
        if path.stat().st_size < BYTES_MAX:
            return
        descriptor = open_log(path)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if _is_at(path, descriptor):  # no other process was quicker
                _rename(path)
        finally:
            os.close(descriptor)


def _rename(path: Path) -> None:
    names = [path, *(path.with_name(f"{path.name}.{number}") for number in range(1, OLD_FILES_MAX + 1))]
    for newer, older in reversed(list(pairwise(names))):
        with contextlib.suppress(FileNotFoundError):
            newer.replace(older)


def _is_at(path: Path, descriptor: int) -> bool:
    """Whether a descriptor writes to the file that has this name now."""
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def _follow(path: Path, descriptor: int) -> None:
    before, newest = os.fstat(descriptor), open_log(path)
    try:
        for one in {descriptor, STDOUT, STDERR}:
            if os.path.samestat(os.fstat(one), before):
                os.dup2(newest, one, inheritable=os.get_inheritable(one))
    finally:
        os.close(newest)


FIELDS: Final = (
    *("cluster", "group", "replica", "term", "log_index", "position", "transfer_id", "address", "seconds"),
    *("caller", "reason", "silent_group", "trace_id", "withheld"),
)
"""What `extra=` may carry into a line."""


class JsonFormatter(logging.Formatter):
    """Formats one record as one line of JSON."""

    def __init__(self, common: dict[str, object]) -> None:
        super().__init__()
        self._common = common

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, without its end."""
        line: dict[str, object] = {
            "time": utc_text(record.created),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self._common,
        }
        line.update({name: getattr(record, name) for name in FIELDS if hasattr(record, name)})
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return plain_json(msgspec.json.encode(line, enc_hook=str).decode())


def utc_text(seconds: float) -> str:
    """Write a time, seconds since 1970, to the millisecond."""
    return datetime.fromtimestamp(seconds, UTC).replace(tzinfo=None).isoformat(timespec="milliseconds") + "Z"


class LogHandler(logging.StreamHandler[TextIO]):
    """Writes lines to stderr, and sees to the room of the file behind it."""

    def emit(self, record: logging.LogRecord) -> None:
        """Write one line."""
        OWN.make_room(self.stream)
        super().emit(record)


def set_up_logs(common: dict[str, object], level: int = logging.INFO) -> None:
    """Send every log of this process to stderr as JSON; `common` (group, replica) goes into each line."""
    handler = LogHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(common))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level)


# How many lines a log gets of what may happen thousands of times a second.

LINES_MAX: Final = 10
WINDOW_S: Final = 10.0


class Ration:
    """Lets `lines_max` lines pass in any `window_s`, and counts the others."""

    def __init__(self, lines_max: int = LINES_MAX, window_s: float = WINDOW_S) -> None:
        self._passed_s, self._window_s = deque[float](maxlen=lines_max), window_s
        self.withheld = 0
        """Since the last line that passed."""

    def allows(self, now_s: float | None = None) -> bool:
        """Whether one more line may pass, at a time on the monotonic clock; without one, now."""
        now_s = time.monotonic() if now_s is None else now_s
        if len(self._passed_s) == self._passed_s.maxlen and now_s - self._passed_s[0] < self._window_s:
            self.withheld += 1
            return False
        self._passed_s.append(now_s)
        return True

    def take_withheld(self) -> int:
        """Return how many were withheld, and begin to count anew."""
        withheld, self.withheld = self.withheld, 0
        return withheld


# Connections that came to nothing: why, once in a while, however many there are.

LOG: Final = logging.getLogger(__name__)

TELL_AGAIN_S: Final = 60.0
"""The same reason is not logged more often."""


class Refused:
    """Logs the reasons for which a process refuses connections: a few dozen different ones at most."""

    def __init__(self) -> None:
        self._told_s: dict[str, float] = {}
        self._untold: dict[str, int] = {}
        """How many connections were refused for a reason since that was logged."""

    def tell(self, reason: str, whose: str = "") -> None:
        """Log why a connection was refused, and whose where that is known, unless the reason was said just now: then it
        is counted."""
        now_s = time.monotonic()
        if now_s - self._told_s.get(reason, -TELL_AGAIN_S) < TELL_AGAIN_S:
            self._untold[reason] = self._untold.get(reason, 0) + 1
            return
        self._told_s[reason] = now_s
        untold = self._untold.pop(reason, 0)
        more = f" ({untold} more since this was said)" if untold else ""
        LOG.warning("a connection was refused: %s%s%s", reason, whose and f", which {whose} showed", more)


REFUSED: Final = Refused()
"""Of this process."""


# What compiled libraries write to stderr, made fit for a server's log.
#
# gRPC writes a line of its own about each handshake that fails, as often as somebody tries. Another process reads what
# comes there, and says it in a sentence, now and then; all else it hands on. It outlives this one, so that what a
# library says of its own end is not lost: a thread would be gone by then.

STDIN: Final = 0
FIRST_OTHER: Final = 3
READ_BYTES: Final = 1 << 16
LINE_BYTES_MAX: Final = 1 << 16
"""What is longer is handed on in parts."""
HANDSHAKE: Final = b"] Handshake failed with error "
"""In gRPC's line, behind the place in its source."""


def narrate() -> None:
    """Have what libraries write to stderr read from now on; Python's own goes there as before.

    To be called behind `set_up_logs`, and before there are threads.
    """
    reads, writes = os.pipe()
    if os.fork() == 0:
        _read_to_the_end(reads)
    os.close(reads)
    os.set_blocking(writes, False)  # a library may write while it holds what others wait for: it rather loses a line
    sys.stderr.flush()
    own = os.dup(STDERR)
    os.dup2(writes, STDERR)
    os.close(writes)
    sys.stderr = os.fdopen(own, "w", buffering=1, errors="backslashreplace")
    for handler in logging.getLogger().handlers:
        if isinstance(handler, logging.StreamHandler):
            handler.setStream(sys.stderr)


def retell(line: bytes) -> bytes:
    """Return what to write of a line; nothing of what is logged instead."""
    if HANDSHAKE not in line:
        return line
    REFUSED.tell(why_by_grpc(line.decode(errors="replace")))
    return b""


def _read_to_the_end(reads: int) -> NoReturn:
    """Be the reader, until nobody can write any more."""
    status = 1
    try:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # the last words come behind them
        os.dup2(reads, STDIN)
        newest = max(int(one.name) for one in Path("/proc/self/fd").iterdir())  # where a billion may be allowed
        os.closerange(FIRST_OTHER, newest + 1)
        setproctitle(f"{getproctitle()} (log)")
        _retell_all()
        status = 0
    finally:
        os._exit(status)


def _retell_all() -> None:
    rest = b""
    while read := os.read(STDIN, READ_BYTES):
        *lines, rest = (rest + read).split(b"\n")
        for line in lines:
            _write(retell(line + b"\n"))
        if len(rest) > LINE_BYTES_MAX:
            _write(rest)
            rest = b""
    _write(rest)


def _write(data: bytes) -> None:
    """Write all of it, as far as there is room on the disk."""
    OWN.make_room(STDERR)
    try:
        while data:
            data = data[os.write(STDERR, data) :]
    except OSError:
        return
