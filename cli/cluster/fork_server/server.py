"""The fork server: loads what nodes and routers need, once, then forks one for each request and tells how it ended.

It has one thread and no connection but its own, so that a fork is a whole process: what runs threads or gRPC is
imported here, and started in the forks only.
"""

import contextlib
import gc
import os
import selectors
import signal
import socket
import sys
from pathlib import Path
from typing import Final

import msgspec
from setproctitle import setproctitle

from apps.common.child_process import end_with_parent
from cli.cluster.fork_server.client import REQUEST_BYTES_MAX, Request
from engine.exit_codes import ExitCode, require
from engine.rpc.process import logs as log_file

THREADS: Final = Path("/proc/self/task")


def serve(parent: int) -> bool:
    """Fork processes until the parent closes its socket. True in a fork, whose request is then in `sys.argv`."""
    end_with_parent(parent)
    setproctitle("posting-engine fork-server")
    _load()
    server = _Server(socket.socket(fileno=0))
    return server.run()


def _load() -> None:
    """Import what processes would import, and leave it out of their collections, which would copy its pages. One that
    is started after an upgrade must not have some of its modules from before that, and others from behind it."""
    import engine.service.node  # noqa: F401
    import router.direct_post_metrics
    import router.server  # noqa: F401
    from cli.cluster.kernels import keep_loaded

    keep_loaded()
    gc.collect()
    gc.freeze()
    one = not THREADS.exists() or len(list(THREADS.iterdir())) == 1
    require(one, ExitCode.FAILED, "the fork server has threads, which its forks would lack: report this as a defect")


class _Server:
    def __init__(self, control: socket.socket) -> None:
        """`control` brings requests, each with the socket on which its process is told of."""
        self._control, self._pid = control, os.getpid()
        self._channels: dict[int, socket.socket] = {}
        self._awake, self._waker = socket.socketpair()
        self._awake.setblocking(False)
        self._waker.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(control, selectors.EVENT_READ, self._fork)
        self._selector.register(self._awake, selectors.EVENT_READ, self._reap)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)

    def run(self) -> bool:
        """Serve. True in a fork, False when the parent is gone."""
        while True:
            for key, _ in self._selector.select():
                is_fork = key.data()
                if is_fork is not None:
                    return bool(is_fork)

    def _fork(self) -> bool | None:
        """Fork for one request. True in the fork; False if there is nobody to ask any more."""
        message, sockets, _, _ = socket.recv_fds(self._control, REQUEST_BYTES_MAX, 1)
        if not message:
            return False
        if not sockets:  # there was no file left for it: who asked hears that nobody is there
            return None
        request, channel = msgspec.json.decode(message, type=Request), socket.socket(fileno=sockets[0])
        try:
            pid = os.fork()
        except OSError as error:  # as without memory: whoever runs would end with this process, and must not
            channel.close()
            with contextlib.suppress(OSError):
                sys.stderr.write(f"no process could be started: {error.strerror}\n")
                sys.stderr.flush()
            return None
        if pid == 0:
            channel.close()
            self._become(request)
            return True
        self._channels[pid] = channel
        if not _tell(channel, pid):
            os.kill(pid, signal.SIGTERM)
        return None

    def _reap(self) -> None:
        """Tell how each process ended that has ended."""
        self._awake.recv(4096)
        while self._channels:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            with self._channels.pop(pid) as channel:
                _tell(channel, os.waitstatus_to_exitcode(status))

    def _become(self, request: Request) -> None:
        """Leave the fork server behind: its sockets, its signals, its session and its output."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._selector.close()
        for one in (self._awake, self._waker, *self._channels.values()):
            one.close()
        os.setsid()
        # Descriptor 0 is the fork server's socket: its object must not close what stands there from now on.
        self._control.detach()
        log_file.rename_if_full(Path(request.output))
        for number, path in enumerate((os.devnull, request.output, request.errors or request.output)):
            opened = log_file.open_log(Path(path))
            os.dup2(opened, number)
            os.close(opened)
        if request.errors is None:
            log_file.OWN.keep(Path(request.output))
        os.environ.update(request.environment)
        sys.argv = ["posting-engine", *request.arguments]
        setproctitle(" ".join(sys.argv))
        end_with_parent(self._pid)


def _tell(channel: socket.socket, number: int) -> bool:
    """Write one line; False if whoever started the process is gone by now."""
    try:
        channel.sendall(b"%d\n" % number)
    except OSError:
        return False
    return True
