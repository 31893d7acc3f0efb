"""Statements are drawn as PDF in processes of their own: meanwhile others are read, and fonts are loaded once."""

import gc
import multiprocessing
import os
import signal
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from threading import Lock
from typing import Final, NoReturn

from apps.common.child_process import end_with_parent
from apps.common.extras import import_extra
from apps.statements.monthly_statement import Statement
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import sync_descriptor, write_whole

SAID_BYTES_MAX: Final = 1 << 12
"""So much always fits into a pipe."""


class Printers:
    """Some processes, of which each is started when there is something to draw, and none is free."""

    def __init__(self, most: int) -> None:
        self._most, self._started, self._free = most, list[Printer](), SimpleQueue[Printer]()
        self._starting = Lock()

    def write(self, path: Path, statement: Statement) -> None:
        """Write a statement, and return when it is on disk; raises `EngineStopped`. Any thread may call."""
        printer = self._next()
        try:
            printer.write(path, statement)
        finally:
            self._free.put(printer)

    def _next(self) -> "Printer":
        with self._starting:
            if self._free.empty() and len(self._started) < self._most:
                self._started.append(Printer())
                return self._started[-1]
        return self._free.get()

    def close(self) -> None:
        """End all of them."""
        for one in self._started:
            one.close()


class Printer:
    """One process that writes a statement after the other; each is drawn in a copy of it, which has the fonts."""

    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self._ours, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(os.getpid(), theirs), daemon=True)
        self._process.start()
        theirs.close()

    def write(self, path: Path, statement: Statement) -> None:
        """Write a statement, and return when it is on disk; raises `EngineStopped`."""
        try:
            self._ours.send((path, statement))
            fault = self._ours.recv()
        except (EOFError, OSError):
            fault = "a process that draws statements was ended"
        if fault:
            raise EngineStopped(ExitCode.FAILED, f"{path}: {fault}; run the same again, and it goes on")

    def close(self) -> None:
        """End the process."""
        self._ours.close()
        self._process.join()


def _serve(parent: int, asked: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # of a terminal: the parent hears it, too
    end_with_parent(parent)
    page = import_extra("apps.statements.pdf", "pdf")
    fonts = page.Fonts()
    fonts.shrink()
    gc.freeze()  # a copy of this process shares its memory until something is written there
    gc.disable()
    while True:
        try:
            path, statement = asked.recv()
        except EOFError:
            return
        told, tell = os.pipe()
        copy = os.fork()
        if copy == 0:
            _write(path, partial(page.pdf_of, statement, fonts), tell)
        os.close(tell)
        with open(told, "rb") as answer:  # noqa: PTH123
            said = answer.read().decode()
        _, status = os.waitpid(copy, 0)
        asked.send(said or (f"drawing it ended with status {status}" if status else ""))


def _write(path: Path, draw: Callable[[], bytes], tell: int) -> NoReturn:
    """Write a file, tell what went wrong, and end this copy of the process."""
    fault = ""
    try:
        write_unseen(path, draw())
    except Exception as error:
        fault = str(error) if isinstance(error, EngineStopped) else f"{type(error).__name__}: {error}"
    os.write(tell, fault.encode()[:SAID_BYTES_MAX])
    os._exit(0)


def write_unseen(path: Path, content: bytes) -> None:
    """Put a file at `path` as `engine.storage.files.write_whole` does. Nothing of it has a name before it is whole, and
    so nothing is left of it, however this process ends."""
    beside = path.with_suffix(f"{path.suffix}.{os.getpid()}")
    try:
        file = os.open(path.parent, os.O_TMPFILE | os.O_WRONLY, 0o666)
    except OSError:  # a file system that cannot, such as NFS
        write_whole(path, content, beside)
        return
    try:
        with open(file, "wb", closefd=False) as written:
            written.write(content)
        sync_descriptor(file, path)
        where, any_folder = f"/proc/self/fd/{file}", file
        try:
            os.link(where, path, src_dir_fd=any_folder)  # follows the link that `where` is
        except FileExistsError:
            os.link(where, beside, src_dir_fd=any_folder)
            beside.replace(path)
    finally:
        os.close(file)
