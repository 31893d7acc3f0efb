"""The fork server, which imports the node and router code once, forks a process per request and reports its exit.

The server has one thread and no other connections, because a fork copies only the calling thread. Modules that use
threads or gRPC are imported here but started only in the forks.

If forking is unsafe (`engine.host.forking`), the server starts a new interpreter for each request instead.
"""

import contextlib
import os
import selectors
import signal
import socket
import sys
from pathlib import Path

import msgspec

from cli.cluster.fork_server.client import REQUEST_BYTES_MAX, ForkRequest
from cli.cluster.server_imports import has_started_threads, import_without_collections
from engine.exit_codes import ExitCode, require
from engine.host.forking import IS_FORK_SAFE
from engine.host.local_messages import receive_message
from engine.host.parent_exit import signal_on_parent_exit
from engine.host.process_title import set_process_title
from engine.process import logs as log_file
from operations.common.child_process import exit_with_parent


def serve(parent: int) -> bool:
    """Fork processes until the parent closes the control socket, then return False.

    In a forked child, return True with the request's arguments in `sys.argv`.
    """
    signal_on_parent_exit(parent, signal.SIGTERM, may_start_thread=False)  # The control socket closes too.
    set_process_title("posting-engine fork-server")
    if IS_FORK_SAFE:
        _preload_modules()
    server = _ForkLoop(socket.socket(fileno=0))
    return server.run()


def _preload_modules() -> None:
    """Import everything that nodes and routers need, and freeze the garbage collector so that forks share those pages.

    Importing up front also prevents a process from mixing modules from before and after an upgrade.
    """
    with import_without_collections():
        import cli.cluster.processes  # noqa: F401
        import engine.service.node  # noqa: F401
        import router.workers.supervisor  # noqa: F401
        from operations.local_cluster.kernels import pin_loaded_kernels

    pin_loaded_kernels()
    require(
        not has_started_threads(),
        ExitCode.FAILED,
        "the fork server has threads, which its forks would lack: report this as a defect",
    )


class _ForkLoop:
    """The fork server's event loop, which handles fork requests and reaps exited children."""

    def __init__(self, control: socket.socket) -> None:
        """Set up the event loop.

        Each request on `control` carries a socket for reporting the pid and the exit status.
        """
        self._control, self._pid = control, os.getpid()
        self._channels: dict[int, socket.socket] = {}
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_reader.setblocking(False)
        self._wakeup_writer.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(control, selectors.EVENT_READ, self._fork)
        self._selector.register(self._wakeup_reader, selectors.EVENT_READ, self._reap)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)

    def run(self) -> bool:
        """Handle events. Return True in a forked child, and False when the parent is gone."""
        while True:
            for key, _ in self._selector.select():
                is_fork = key.data()
                if is_fork is not None:
                    return bool(is_fork)

    def _fork(self) -> bool | None:
        """Handle one request to fork a process.

        Return True in the child, False if the supervisor is gone, and None to keep serving.
        """
        message, descriptor = receive_message(self._control, REQUEST_BYTES_MAX)
        if not message:
            return False
        if descriptor is None:  # No file descriptor was free, so the requester sees its socket close.
            return None
        request, channel = msgspec.json.decode(message, type=ForkRequest), socket.socket(fileno=descriptor)
        try:
            pid = os.fork() if IS_FORK_SAFE else _spawn(request)
        # For example, out of memory. Keep serving, because exiting would end every child.
        except OSError as error:
            channel.close()
            with contextlib.suppress(OSError):
                sys.stderr.write(f"no process could be started: {error.strerror}\n")
                sys.stderr.flush()
            return None
        if pid == 0:
            channel.close()
            self._init_child(request)
            return True
        self._channels[pid] = channel
        if not _send_number(channel, pid):
            os.kill(pid, signal.SIGTERM)
        return None

    def _reap(self) -> None:
        """Collect the children that have exited, and report each exit status."""
        self._wakeup_reader.recv(4096)
        while self._channels:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            with self._channels.pop(pid) as channel:
                _send_number(channel, os.waitstatus_to_exitcode(status))

    def _init_child(self, request: ForkRequest) -> None:
        """Detach a newly forked child from the fork server's sockets and signals, and let it adopt the request."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._selector.close()
        for inherited_socket in (self._wakeup_reader, self._wakeup_writer, *self._channels.values()):
            inherited_socket.close()
        # Descriptor 0 is about to be replaced, so the control socket's object must not close it.
        self._control.detach()
        adopt_request(request, self._pid)


def _spawn(request: ForkRequest) -> int:
    """Start a new interpreter that adopts a request, and return its pid."""
    encoded_request = msgspec.json.encode(msgspec.structs.replace(request, environment={})).decode()
    return os.posix_spawn(
        sys.executable,
        [sys.executable, "-m", "cli.cluster.fork_server", str(os.getpid()), encoded_request],
        {**os.environ, **request.environment},  # Other users can read a command line, but not the environment.
        file_actions=[(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)],
    )


def adopt_request(request: ForkRequest, parent: int) -> None:
    """Give a child of the fork server its own session, and the requested output, arguments and environment."""
    os.setsid()
    log_file.rename_if_full(Path(request.output))
    for standard_fd, path in enumerate((os.devnull, request.output, request.errors or request.output)):
        descriptor = log_file.open_log(Path(path))
        os.dup2(descriptor, standard_fd)
        os.close(descriptor)
    if request.errors is None:
        log_file.PROCESS_LOG_FILE.enable_rotation(Path(request.output))
    os.environ.update(request.environment)
    sys.argv = ["posting-engine", *request.arguments]
    set_process_title(" ".join(sys.argv))
    exit_with_parent(parent)


def _send_number(channel: socket.socket, number: int) -> bool:
    """Send a number as one line. Return False if the requester has disconnected."""
    try:
        channel.sendall(b"%d\n" % number)
    except OSError:
        return False
    return True
