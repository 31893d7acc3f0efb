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

from apps.jobs.statements.monthly_statement import MonthlyStatement
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.files import link_unnamed_file, open_unnamed_file
from engine.storage.files import sync_descriptor, write_and_rename
from operations.common.child_process import exit_with_parent, is_fork_safe
from operations.common.extras import import_extra

ERROR_BYTES_MAX: Final = 1 << 12
"""Longest error message from a rendering process. This many bytes always fit into a pipe."""


class PdfWorkerPool:
    """A pool of PDF worker processes. A new worker starts if there is work and no worker is idle, up to a limit."""

    def __init__(self, workers_max: int) -> None:
        self._workers_max, self._started, self._idle = workers_max, list[PdfWorker](), SimpleQueue[PdfWorker]()
        self._starting = Lock()

    def write(self, path: Path, statement: MonthlyStatement) -> None:
        """Render a statement and return after it is on disk.

        Raise `EngineStopped` on failure. Safe to call from any thread.
        """
        worker = self._acquire_worker()
        try:
            worker.write(path, statement)
        finally:
            self._idle.put(worker)

    def _acquire_worker(self) -> PdfWorker:
        with self._starting:
            if self._idle.empty() and len(self._started) < self._workers_max:
                self._started.append(PdfWorker())
                return self._started[-1]
        return self._idle.get()

    def close(self) -> None:
        """Stop all worker processes."""
        for worker in self._started:
            worker.close()


class PdfWorker:
    """A process that renders statements one at a time, each in a forked child that inherits the loaded fonts.

    If forking is unsafe, the process loads the fonts again for each statement instead.
    """

    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self._connection, worker_end = context.Pipe()
        self._process = context.Process(target=_serve, args=(os.getpid(), worker_end), daemon=True)
        self._process.start()
        worker_end.close()

    def write(self, path: Path, statement: MonthlyStatement) -> None:
        """Render a statement and return after it is on disk. Raise `EngineStopped` on failure."""
        try:
            self._connection.send((path, statement))
            fault = self._connection.recv()
        except EOFError, OSError:
            fault = "a process that renders PDF statements ended unexpectedly"
        if fault:
            raise EngineStopped(ExitCode.FAILED, f"{path}: {fault}; run the same command again to continue")

    def close(self) -> None:
        """Stop the worker process and wait for it to exit."""
        self._connection.close()
        self._process.join()


def _serve(parent: int, connection: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    exit_with_parent(parent)
    import_extra("apps.jobs.statements.pdf", "pdf")
    from apps.jobs.statements import pdf  # noqa: PLC0415

    fonts = None
    if is_fork_safe():
        fonts = pdf.Fonts()
        fonts.shrink()
        gc.freeze()  # Garbage collection would touch pages that forked children share.
        gc.disable()
    while True:
        try:
            path, statement = connection.recv()
        except EOFError:
            return
        if fonts is None:
            connection.send(_write_or_describe_error(path, partial(pdf.render_pdf, statement)))
            continue
        read_fd, write_fd = os.pipe()
        child_pid = os.fork()
        if child_pid == 0:
            _write_and_exit(path, partial(pdf.render_pdf, statement, fonts), write_fd)
        os.close(write_fd)
        with open(read_fd, "rb") as error_pipe:  # noqa: PTH123
            error_message = error_pipe.read().decode()
        _, status = os.waitpid(child_pid, 0)
        connection.send(error_message or (f"the PDF renderer exited with status {status}" if status else ""))


def _write_and_exit(path: Path, draw: Callable[[], bytes], error_fd: int) -> NoReturn:
    """Render and write a file in the forked child, report any error through the pipe, and exit."""
    os.write(error_fd, _write_or_describe_error(path, draw).encode()[:ERROR_BYTES_MAX])
    os._exit(0)


def _write_or_describe_error(path: Path, draw: Callable[[], bytes]) -> str:
    """Render and write a file. Return the message of any error, or an empty text."""
    try:
        write_atomically(path, draw())
    except Exception as error:
        return str(error) if isinstance(error, EngineStopped) else f"{type(error).__name__}: {error}"
    return ""


def write_atomically(path: Path, content: bytes) -> None:
    """Write a file atomically, like `write_and_rename` in `engine.storage.files`.

    The data has no file name until it is complete, so a crash leaves no partial file behind.
    """
    temporary_path = path.with_suffix(f"{path.suffix}.{os.getpid()}")
    if (file := open_unnamed_file(path.parent)) is None:
        write_and_rename(path, content, temporary_path)
        return
    try:
        with open(file, "wb", closefd=False) as stream:
            stream.write(content)
        sync_descriptor(file, path)
        try:
            link_unnamed_file(file, path)
        except FileExistsError:
            link_unnamed_file(file, temporary_path)
            temporary_path.replace(path)
    finally:
        os.close(file)
