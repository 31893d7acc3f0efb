"""Replaces a running router without closing its ports, so that no client's connection attempt is refused.

The old router first allows the new router to bind the same ports. The new router starts serving, steers all new
connections to itself, and then stops the old router. The steering is needed because Linux resets the connections that
are still queued at a socket when it closes.
"""

import asyncio
import contextlib
import ctypes
import os
import select
import signal
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from engine.config import RouterConfig, metrics_address, split_address
from engine.exit_codes import ExitCode, require
from engine.rpc.security.tls_listener import bind_sockets

SHARE_PORTS_SIGNAL: Final = signal.SIGUSR2
"""The signal that asks a router to share its ports with its successor."""
SHARE_PORTS_WAIT_S_MAX: Final = 2.0
PORT_POLL_S: Final = 0.01
ACCEPT_GRACE_S: Final = 0.25
"""The time for the old router to accept connections already in transit, allowing for a round trip and scheduling."""
_PROCESSES: Final = Path("/proc")
_SO_ATTACH_REUSEPORT_CBPF: Final = 51
_BPF_RETURN: Final = 6


class Predecessor:
    """The running router process that this router replaces."""

    def __init__(self, process: int) -> None:
        """Open a handle to the process. Raises `EngineStopped` (USAGE) if it is running but is not a router."""
        self._folder, self._pidfd = _PROCESSES / str(process), -1
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            self._pidfd = os.pidfd_open(process)
            arguments = (self._folder / "cmdline").read_bytes().replace(b"\0", b" ").split()
            is_router = not arguments or b"router" in arguments  # An exiting process has an empty command line.
            require(
                is_router,
                ExitCode.USAGE,
                f"process {process} is not a router; give the process id of the router to replace",
            )

    async def request_port_sharing(self, section: RouterConfig, end_s_max: float) -> bool:
        """Ask the old router to share the ports in `section`, and return whether it is now sharing them.

        A router that cannot share its ports is stopped, and is given `end_s_max` to exit.
        """
        if self._pidfd < 0:
            return False
        if self._handles_signal(SHARE_PORTS_SIGNAL):
            self._send_signal(SHARE_PORTS_SIGNAL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SHARE_PORTS_WAIT_S_MAX):
                    for address in filter(None, (section.grpc, section.link, metrics_address(section), section.tokens)):
                        while not await _can_share_port(address):
                            await asyncio.sleep(PORT_POLL_S)
                return True
        self._send_signal(signal.SIGTERM)
        await asyncio.to_thread(select.select, [self._pidfd], [], [], end_s_max)
        return False

    async def take_over(self, descriptors: Iterable[int]) -> None:
        """Steer new connections to this process's listening sockets, and then tell the old router to drain and exit."""
        _steer_connections(descriptors, listener_index=1)
        await asyncio.sleep(ACCEPT_GRACE_S)
        self._send_signal(signal.SIGTERM)

    def _send_signal(self, number: signal.Signals) -> None:
        if self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, number)

    def _handles_signal(self, number: signal.Signals) -> bool:
        """Return whether the process handles a signal.

        The signal would kill an older router or one that is still starting.
        """
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            status = dict(line.split(":", 1) for line in (self._folder / "status").read_text().splitlines())
            return bool(int(status["SigCgt"], 16) >> (number - 1) & 1)
        return False


def find_listening_sockets() -> list[int]:
    """Return the descriptors of this process's listening TCP sockets.

    They come from /proc, because gRPC hides its own.
    """
    descriptors = []
    for descriptor in [int(entry.name) for entry in (_PROCESSES / "self" / "fd").iterdir()]:
        with contextlib.suppress(OSError), _borrow_socket(descriptor) as sock:
            is_port = sock.family in {socket.AF_INET, socket.AF_INET6}
            if is_port and sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                descriptors.append(descriptor)
    return descriptors


def share_ports(descriptors: Sequence[int]) -> None:
    """Allow other processes of this user to listen on the same ports."""
    _steer_connections(descriptors, listener_index=0)  # Reset any steering from this router's own takeover.
    for descriptor in descriptors:
        with contextlib.suppress(OSError), _borrow_socket(descriptor) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def _steer_connections(descriptors: Iterable[int], listener_index: int) -> None:
    """Direct all new connections on shared ports to the listener at `listener_index`, in the order of binding.

    The kernel chooses a listener itself if that index does not exist or steering is unsupported.
    """
    program = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, listener_index))
    for descriptor in descriptors:
        with contextlib.suppress(OSError), _borrow_socket(descriptor) as sock:
            sock.setsockopt(
                socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, struct.pack("HP", 1, ctypes.addressof(program))
            )


@contextlib.contextmanager
def _borrow_socket(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a borrowed file descriptor as a socket without closing it afterwards.

    Raises OSError if it is not a socket.
    """
    sock = socket.socket(fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()


async def _can_share_port(address: str) -> bool:
    """Return whether `address` can be bound next to its current listener.

    The probe does not listen, so it gets no clients.
    """
    try:
        sockets = await bind_sockets(*split_address(address), joins=True, listens=False)
    except OSError:
        return False
    for sock in sockets:
        sock.close()
    return True
