"""Runs a server process: interpreter tuning, open file limits, signal handling and exit codes."""

import asyncio
import gc
import hashlib
import logging
import os
import signal
import sys
from collections.abc import Coroutine
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final, NoReturn

from engine import failpoints, short_path
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.allocator import configure_allocator
from engine.host.huge_pages import mark_heap_growth, move_heap_to_huge_pages
from engine.host.unix import resource
from engine.process import logs as log_file


def installed_version() -> str:
    """Return the version of the installed server code, such as 0.2.0+5f3a9c1e.

    The suffix is a digest of the sources, because many commits share one version number.
    """
    root, digest = Path(__file__).parents[2], hashlib.sha256()
    for path in sorted(path for package in ("engine", "router") for path in (root / package).rglob("*.py")):
        digest.update(path.read_bytes())
    try:
        return f"{version('posting-engine')}+{digest.hexdigest()[:8]}"
    except PackageNotFoundError:  # A wheel build imports these modules before the package is installed.
        return "not installed"


# Open file limits. Connections use file descriptors too, and must leave enough for the log and the store.

OPEN_FILES_MAX: Final = 1 << 16
"""The highest open file limit that the process requests."""
RESERVED_FILES: Final = 200
"""File descriptors that a node reserves for its log, store, peers and binary transport."""


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files to the hard limit, but not above `OPEN_FILES_MAX`."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    target_limit = OPEN_FILES_MAX if hard_limit == resource.RLIM_INFINITY else min(hard_limit, OPEN_FILES_MAX)
    if soft_limit != resource.RLIM_INFINITY and soft_limit < target_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (target_limit, hard_limit))


def open_files_limit() -> int:
    """Return how many files this process may open, at most `OPEN_FILES_MAX`."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_MAX if soft_limit == resource.RLIM_INFINITY else min(soft_limit, OPEN_FILES_MAX)


def connections_max() -> int:
    """Return how many callers may be connected at a time."""
    return max(open_files_limit() - RESERVED_FILES, open_files_limit() // 2)


LOG: Final = logging.getLogger(__name__)

SWITCH_INTERVAL_S: Final = 0.0005
"""How long a thread may hold the GIL while another waits. The default of 5 ms is as long as an entire post."""


class ProcessLifetime:
    """Tracks when a process must shut down, either on a signal or after a fatal failure."""

    def __init__(self) -> None:
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.first_failure: EngineStopped | None = None
        """The first fatal failure, even if it came after a clean shutdown was requested."""

    def watch_signals(self) -> None:
        """Request a clean shutdown on SIGTERM and SIGINT."""
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signal_number, self.end)

    def end(self) -> None:
        """Request a clean shutdown."""
        if not self._ended.done():
            self._ended.set_result(None)

    def fail(self, stopped: EngineStopped) -> None:
        """Log a fatal failure and request shutdown. The first shutdown request determines the exit code."""
        LOG.critical("%s", stopped)
        self.first_failure = self.first_failure or stopped
        if not self._ended.done():
            self._ended.set_exception(stopped)

    async def wait_for_shutdown(self) -> None:
        """Wait until shutdown is requested. Raises `EngineStopped` if a failure caused it."""
        await self._ended


def freeze_live_objects() -> None:
    """Exclude all live objects from later garbage collections."""
    gc.collect()
    gc.freeze()


def finish_startup() -> None:
    """Exclude all live objects from later garbage collections, and let the heap grow in huge pages from now on."""
    freeze_live_objects()
    mark_heap_growth()


def run_process(main: Coroutine[object, object, None]) -> NoReturn:
    """Run a server and exit with code 0, or log its fatal error and exit with that error's code.

    After a failure the process exits immediately, without cleanup, because the disk or the state may be damaged.
    """
    import uvloop  # noqa: PLC0415 - Windows has no uvloop, and the commands that run there import this module

    sys.setswitchinterval(SWITCH_INTERVAL_S)
    raise_open_files_limit()
    configure_allocator()
    move_heap_to_huge_pages()  # This comes first, because it would stall heartbeats and requests.
    try:
        failpoints.arm()
        short_path.configure()
        try:
            uvloop.run(main)
        finally:
            log_file.PROCESS_LOG_FILE.rotate_if_needed(sys.stderr)  # Rotate the log before the final message.
    except EngineStopped as error:
        log_file.write_fatal_error(str(error), error.code)
        os._exit(error.code)
    sys.exit(ExitCode.OK)
