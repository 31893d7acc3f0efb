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
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from engine.config import RouterConfig, metrics_address, split_address
from engine.exit_codes import ExitCode, require
from engine.host.files import list_open_descriptors
from engine.host.process_handles import HAS_PROCESS_HANDLES, open_process, send_signal
from engine.rpc.tls.tls_listener import bind_sockets

SHARE_PORTS_SIGNAL: Final = signal.SIGUSR2
"""The signal that asks a router to share its ports with its successor."""
SHARE_PORTS_WAIT_S_MAX: Final = 2.0
PORT_POLL_S: Final = 0.01
ACCEPT_GRACE_S: Final = 0.25
"""The time for the old router to accept connections already in transit, allowing for a round trip and scheduling."""
_PROCESSES: Final = Path("/proc")
_SO_ATTACH_REUSEPORT_CBPF: Final = 51
_BPF_LOAD: Final = 0x20
_BPF_MODULO: Final = 0x94
_BPF_ADD: Final = 0x04
_BPF_RETURN_RESULT: Final = 0x16
_BPF_RANDOM_NUMBER: Final = (1 << 32) - 0x1000 + 56
"""The offset from which a classic BPF program loads a random number."""
_NO_LISTENER: Final = range(1 << 30, (1 << 30) + 1)
"""An index that no listener has, which makes the kernel choose a listener itself."""
_LISTENING_STATE: Final = "0A"
STEERING_POLL_S: Final = 0.005
STEERING_S_MAX: Final = 5.0
"""How long new connections are steered away from an old router that keeps listening."""


class Predecessor:
    """The running router process that this router replaces."""

    def __init__(self, process: int) -> None:
        """Open a handle to the process. Raises `EngineStopped` (USAGE) if it is running but is not a router."""
        message = "--after needs Linux: stop the old router first, and then start the new router without --after"
        require(HAS_PROCESS_HANDLES, ExitCode.USAGE, message)
        self._folder, self._pidfd = _PROCESSES / str(process), -1
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            self._pidfd = open_process(process)
            arguments = (self._folder / "cmdline").read_bytes().replace(b"\0", b" ").split()
            is_router = not arguments or b"router" in arguments  # An exiting process has an empty command line.
            require(
                {b"(worker", b"(metrics)", b"(log)"}.isdisjoint(arguments),
                ExitCode.USAGE,
                f"process {process} is a child process of a router; give the process id of its parent",
            )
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
                    for address in list_addresses(section):
                        while not await _can_share_port(address):
                            await asyncio.sleep(PORT_POLL_S)
                return True
        self._send_signal(signal.SIGTERM)
        await asyncio.to_thread(select.select, [self._pidfd], [], [], end_s_max)
        return False

    async def take_over(self, descriptors: Iterable[int]) -> None:
        """Steer new connections to this process's listening sockets, and then tell the old router to drain and exit."""
        for descriptor in descriptors:
            _steer_to_newest(descriptor, 1)
        await asyncio.sleep(ACCEPT_GRACE_S)
        self.stop()

    def stop(self) -> None:
        """Tell the old router to drain and exit."""
        self._send_signal(signal.SIGTERM)

    def _send_signal(self, number: signal.Signals) -> None:
        if self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                send_signal(self._pidfd, number)

    def _handles_signal(self, number: signal.Signals) -> bool:
        """Return whether the process handles a signal.

        The signal would kill an older router or one that is still starting.
        """
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            status = dict(line.split(":", 1) for line in (self._folder / "status").read_text().splitlines())
            return bool(int(status["SigCgt"], 16) >> (number - 1) & 1)
        return False


def list_addresses(section: RouterConfig) -> list[str]:
    """Return every address on which a router listens."""
    return list(filter(None, (section.grpc, section.link, metrics_address(section), section.tokens)))


def find_listening_sockets() -> list[int]:
    """Return the descriptors of this process's listening TCP sockets.

    All open descriptors are examined, because gRPC hides its own.
    """
    descriptors = []
    for descriptor in list_open_descriptors():
        with contextlib.suppress(OSError), _borrow_socket(descriptor) as sock:
            is_port = sock.family in {socket.AF_INET, socket.AF_INET6}
            if is_port and sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                descriptors.append(descriptor)
    return descriptors


def share_ports(descriptors: Sequence[int]) -> None:
    """Allow other processes of this user to listen on the same ports."""
    for descriptor in descriptors:
        # Keep new connections with this router's listeners until the successor takes over.
        _steer_connections(descriptor, range(_count_listeners(descriptor)))
        with contextlib.suppress(OSError), _borrow_socket(descriptor) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


async def attract_connections(descriptors: Sequence[int], own_listeners: int) -> None:
    """Steer new connections to a new router that has `own_listeners` per port, until the old router stops listening.

    The steering must end then, because the kernel renumbers the remaining listeners, and some would get no connections.
    """
    for descriptor in descriptors:
        _steer_to_newest(descriptor, own_listeners)
    steered, deadline_s = set(descriptors), time.monotonic() + STEERING_S_MAX
    while steered:
        await asyncio.sleep(STEERING_POLL_S)
        for descriptor in list(steered):
            if _count_listeners(descriptor) <= own_listeners or time.monotonic() > deadline_s:
                _steer_connections(descriptor, _NO_LISTENER)
                steered.remove(descriptor)


def _steer_to_newest(descriptor: int, listeners: int) -> None:
    total = _count_listeners(descriptor)
    _steer_connections(descriptor, range(max(total - listeners, 0), total))


def _steer_connections(descriptor: int, listener_indexes: range) -> None:
    """Direct each new connection on a shared port to a random one of these listeners, counted in the order of binding.

    The kernel chooses a listener itself if the index does not exist or steering is unsupported.
    """
    indexes = listener_indexes or _NO_LISTENER
    instructions = (
        (_BPF_LOAD, _BPF_RANDOM_NUMBER),
        (_BPF_MODULO, len(indexes)),
        (_BPF_ADD, indexes.start),
        (_BPF_RETURN_RESULT, 0),
    )
    program = ctypes.create_string_buffer(
        b"".join(struct.pack("HBBI", operation, 0, 0, operand) for operation, operand in instructions)
    )
    with contextlib.suppress(OSError), _borrow_socket(descriptor) as sock:
        reference = struct.pack("HP", len(instructions), ctypes.addressof(program))
        sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, reference)


def _count_listeners(descriptor: int) -> int:
    """Return how many sockets of all processes listen on the address of this socket, or 0 if that is unknown."""
    addresses_by_inode = {}
    with contextlib.suppress(OSError), _borrow_socket(descriptor) as sock:
        table_path = _PROCESSES / "self" / "net" / ("tcp6" if sock.family == socket.AF_INET6 else "tcp")
        with table_path.open() as table:
            for row in islice(table, 1, None):
                _, address, _, state, _, _, _, _, _, inode, *_ = row.split()
                if state != _LISTENING_STATE:
                    break  # The kernel lists the listening sockets first.
                addresses_by_inode[int(inode)] = address
        return list(addresses_by_inode.values()).count(addresses_by_inode.get(os.fstat(descriptor).st_ino, ""))
    return 0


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
