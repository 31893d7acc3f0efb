"""A server process: its interpreter's tuning, its signals, and its end with a named exit code."""

import asyncio
import contextlib
import gc
import hashlib
import logging
import os
import resource
import signal
import sys
from collections.abc import Coroutine
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final, NoReturn

import uvloop

from engine import failpoints
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.process import logs as log_file


def installed_version() -> str:
    """Return the version of nodes and routers that start now, such as 0.1.0+5f3a9c1e: many commits share a number, and
    the digest of their sources tells them apart."""
    root, digest = Path(__file__).parents[3], hashlib.sha256()
    for path in sorted(path for package in ("engine", "router") for path in (root / package).rglob("*.py")):
        digest.update(path.read_bytes())
    try:
        return f"{version('posting-engine')}+{digest.hexdigest()[:8]}"
    except PackageNotFoundError:  # a wheel is being built, and compiles what its modules have
        return "not installed"


# How many files a process may open: connections are files too, and must leave enough for the log and the store.

OPEN_FILES_MAX: Final = 1 << 16
"""More is not asked for."""
OWN_FILES: Final = 200
"""What a node keeps for its log, its store, its peers and its links."""


def raise_limit() -> None:
    """Raise this process's limit of open files as far as it may."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def limit() -> int:
    """Return how many files this process may open, at most `OPEN_FILES_MAX`."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_MAX if soft == resource.RLIM_INFINITY else min(soft, OPEN_FILES_MAX)


def connections_max() -> int:
    """Return how many callers may be connected at a time."""
    return max(limit() - OWN_FILES, limit() // 2)


LOG: Final = logging.getLogger(__name__)

SWITCH_INTERVAL_S: Final = 0.0005
"""How long a thread keeps the interpreter while another one waits for it: the default of 5 ms is a whole post."""


class Lifetime:
    """When a process is to end: at a signal, or at a failure that ends it."""

    def __init__(self) -> None:
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def watch_signals(self) -> None:
        """End at SIGTERM and SIGINT."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self.end)

    def end(self) -> None:
        """End well."""
        if not self._ended.done():
            self._ended.set_result(None)

    def fail(self, stopped: EngineStopped) -> None:
        """End with a failure; the first one counts."""
        LOG.critical("%s", stopped)
        if not self._ended.done():
            self._ended.set_exception(stopped)

    async def over(self) -> None:
        """Return when the process is to end; raises `EngineStopped` where it failed."""
        await self._ended


def settle_memory() -> None:
    """After start-up: leave everything that lives as long as the process out of every later collection."""
    gc.collect()
    gc.freeze()


def run_process(main: Coroutine[object, object, None]) -> NoReturn:
    """Run a server to its end and exit: 0, or the code of what ended it after one sentence on stderr.

    A failure exits at once, without another write: what failed may be the disk, or the state itself.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    raise_limit()
    try:
        failpoints.arm()
        try:
            uvloop.run(main)
        finally:
            log_file.OWN.make_room(sys.stderr)  # for what it ends with
    except EngineStopped as stopped:
        with contextlib.suppress(OSError):  # on a full disk, the code alone says why
            sys.stderr.write(f"{stopped}\n")
            sys.stderr.flush()
        os._exit(stopped.code)
    sys.exit(ExitCode.OK)
