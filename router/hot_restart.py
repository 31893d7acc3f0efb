"""A router in the place of a running one: for a moment both listen at its ports, so that no caller finds nobody there.

The running one lets the new one in, which ends it as soon as it serves itself. Linux resets the connections that wait
at a socket when that closes: so none is to come to a socket that is about to.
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
from engine.rpc.security.tls_listener import bound

LET_IN: Final = signal.SIGUSR2
"""Asks a router to let its successor listen at its ports."""
LET_IN_S_MAX: Final = 2.0
LOOK_S: Final = 0.01
ACCEPTS_S: Final = 0.25
"""For the connections that were on their way to the one that ends: a round trip, and its turn at a processor."""
_PROCESSES: Final = Path("/proc")
_SO_ATTACH_REUSEPORT_CBPF: Final = 51
_BPF_RETURN: Final = 6


class Predecessor:
    """The router whose place another one takes."""

    def __init__(self, process: int) -> None:
        """Raises `EngineStopped` (USAGE) for a process that is no router; one that has ended needs nothing."""
        self._folder, self._file = _PROCESSES / str(process), -1
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            self._file = os.pidfd_open(process)
            words = (self._folder / "cmdline").read_bytes().replace(b"\0", b" ").split()
            is_router = not words or b"router" in words  # one that is just ending has none
            require(is_router, ExitCode.USAGE, f"process {process} is no router: name the one to take over from")

    async def lets_in(self, section: RouterConfig, end_s_max: float) -> bool:
        """Have it share its ports, which `section` names; return whether it serves on there.

        One that cannot is ended first, within `end_s_max`.
        """
        if self._file < 0:
            return False
        if self._takes(LET_IN):
            self._send(LET_IN)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LET_IN_S_MAX):
                    for address in filter(None, (section.grpc, section.link, metrics_address(section), section.tokens)):
                        while not await _is_open(address):
                            await asyncio.sleep(LOOK_S)
                return True
        self._send(signal.SIGTERM)
        await asyncio.to_thread(select.select, [self._file], [], [], end_s_max)
        return False

    async def end(self, files: Iterable[int]) -> None:
        """Take all new connections, by the files at which this process listens; then have it answer what it was asked,
        and end."""
        _steer(files, place=1)
        await asyncio.sleep(ACCEPTS_S)
        self._send(signal.SIGTERM)

    def _send(self, number: signal.Signals) -> None:
        if self._file >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._file, number)

    def _takes(self, number: signal.Signals) -> bool:
        """Whether it handles a signal, which ends a router of an earlier release, or one that is only starting."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            said = dict(line.split(":", 1) for line in (self._folder / "status").read_text().splitlines())
            return bool(int(said["SigCgt"], 16) >> (number - 1) & 1)
        return False


def listening() -> list[int]:
    """Return the files by which this process listens at ports: gRPC shows nobody its own."""
    found = []
    for file in [int(one.name) for one in (_PROCESSES / "self" / "fd").iterdir()]:
        with contextlib.suppress(OSError), _socket(file) as one:
            is_port = one.family in {socket.AF_INET, socket.AF_INET6}
            if is_port and one.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                found.append(file)
    return found


def let_in(files: Sequence[int]) -> None:
    """Let other processes of this user listen at the same ports from now on."""
    _steer(files, place=0)  # it may have followed another one itself
    for file in files:
        with contextlib.suppress(OSError), _socket(file) as one:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def _steer(files: Iterable[int], place: int) -> None:
    """Have all connections to shared ports go to one listener, by the order in which they came. Where there is none at
    that place, or the system cannot do this, it chooses by itself."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, place))
    for file in files:
        with contextlib.suppress(OSError), _socket(file) as one:
            one.setsockopt(
                socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, struct.pack("HP", 1, ctypes.addressof(program))
            )


@contextlib.contextmanager
def _socket(file: int) -> Iterator[socket.socket]:
    """Use the socket of a file that belongs to somebody else; raises OSError if it is none."""
    one = socket.socket(fileno=file)
    try:
        yield one
    finally:
        one.detach()


async def _is_open(address: str) -> bool:
    """Whether one can listen at an address, beside who does. It is not tried out: callers would come."""
    try:
        sockets = await bound(*split_address(address), joins=True, listens=False)
    except OSError:
        return False
    for one in sockets:
        one.close()
    return True
