"""Renders PDF statements in worker processes, so that rendering overlaps with reading and each worker loads the fonts
once.
"""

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
"""Longest error message from a rendering process. This many bytes always fit into a pipe."""


class Printers:
    """A pool of PDF worker processes. A new worker starts if there is work and no worker is idle, up to a limit."""

    def __init__(self, most: int) -> None:
        self._most, self._started, self._free = most, list[Printer](), SimpleQueue[Printer]()
        self._starting = Lock()

    def write(self, path: Path, statement: Statement) -> None:
        """Render a statement and return after it is on disk.

        Raise `EngineStopped` on failure. Safe to call from any thread.
        """
        worker = self._next()
        try:
            worker.write(path, statement)
        finally:
            self._free.put(worker)

    def _next(self) -> "Printer":
        with self._starting:
            if self._free.empty() and len(self._started) < self._most:
                self._started.append(Printer())
                return self._started[-1]
        return self._free.get()

    def close(self) -> None:
        """Stop all worker processes."""
        for worker in self._started:
            worker.close()


class Printer:
    """A process that renders statements one at a time, each in a forked child that inherits the loaded fonts."""

    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self._ours, worker_end = context.Pipe()
        self._process = context.Process(target=_serve, args=(os.getpid(), worker_end), daemon=True)
        self._process.start()
        worker_end.close()

    def write(self, path: Path, statement: Statement) -> None:
        """Render a statement and return after it is on disk. Raise `EngineStopped` on failure."""
        try:
            self._ours.send((path, statement))
            fault = self._ours.recv()
        except (EOFError, OSError):
            fault = "a process that draws statements was ended"
        if fault:
            raise EngineStopped(ExitCode.FAILED, f"{path}: {fault}; run the same command again to continue")

    def close(self) -> None:
        """Stop the worker process and wait for it to exit."""
        self._ours.close()
        self._process.join()


def _serve(parent: int, asked: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    end_with_parent(parent)
    import_extra("apps.statements.pdf", "pdf")
    from apps.statements import pdf  # noqa: PLC0415

    fonts = pdf.Fonts()
    fonts.shrink()
    gc.freeze()  # Garbage collection would touch pages that forked children share.
    gc.disable()
    while True:
        try:
            path, statement = asked.recv()
        except EOFError:
            return
        read_fd, write_fd = os.pipe()
        child_pid = os.fork()
        if child_pid == 0:
            _write(path, partial(pdf.pdf_of, statement, fonts), write_fd)
        os.close(write_fd)
        with open(read_fd, "rb") as error_pipe:  # noqa: PTH123
            error_message = error_pipe.read().decode()
        _, status = os.waitpid(child_pid, 0)
        asked.send(error_message or (f"drawing it ended with status {status}" if status else ""))


def _write(path: Path, draw: Callable[[], bytes], tell: int) -> NoReturn:
    """Render and write a file in the forked child, report any error through the pipe, and exit."""
    fault = ""
    try:
        write_unseen(path, draw())
    except Exception as error:
        fault = str(error) if isinstance(error, EngineStopped) else f"{type(error).__name__}: {error}"
    os.write(tell, fault.encode()[:SAID_BYTES_MAX])
    os._exit(0)


def write_unseen(path: Path, content: bytes) -> None:
    """Write a file atomically, like `write_whole` in `engine.storage.files`.

    The data has no file name until it is complete, so a crash leaves no partial file behind.
    """
    temporary_path = path.with_suffix(f"{path.suffix}.{os.getpid()}")
    try:
        file = os.open(path.parent, os.O_TMPFILE | os.O_WRONLY, 0o666)
    except OSError:  # The file system does not support O_TMPFILE, as with NFS.
        write_whole(path, content, temporary_path)
        return
    try:
        with open(file, "wb", closefd=False) as written:
            written.write(content)
        sync_descriptor(file, path)
        descriptor_path, any_folder = f"/proc/self/fd/{file}", file
        try:
            os.link(descriptor_path, path, src_dir_fd=any_folder)  # Follows the /proc symlink.
        except FileExistsError:
            os.link(descriptor_path, temporary_path, src_dir_fd=any_folder)
            temporary_path.replace(path)
    finally:
        os.close(file)
