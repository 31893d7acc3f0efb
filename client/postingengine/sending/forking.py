"""Keeps clients working across `fork`, which open gRPC channels do not survive.

gRPC's fork handlers work only while none of its threads is polling, and its asyncio poller runs as long as any channel
exists. A child that used gRPC anyway would hang and steal its parent's wake-ups. Each `Client` therefore closes its
connections before a fork, and afterwards retries pending calls with the same ids. An `AsyncClient` cannot be paused
from outside, so if one is connected, calls in the child raise an error that explains this.
"""

import asyncio
import atexit
import gc
import os
import threading
from typing import Final, Protocol
from weakref import WeakSet

import grpc

from postingengine.common import real_time
from postingengine.common.faults import ErrorStatus
from postingengine.faults import Unavailable
from postingengine.sending import greenlets

DISCONNECT_S_MAX: Final = 2.0
"""Longest time that a fork waits for the clients to disconnect."""
POLL_INTERVAL_S: Final = 0.001
UNUSED_ADDRESS: Final = "127.0.0.1:1"
_POLLER: Final = "_poll_wrapper"
"""Name of the function that polls all asyncio gRPC channels. It appears in the poller thread's name."""
_GRPC_UNUSABLE_AFTER_FORK: Final = ErrorStatus(
    grpc.StatusCode.UNAVAILABLE,
    "this process was forked while its parent had an AsyncClient or another asyncio gRPC channel open, so gRPC "
    "cannot work here: close that client or channel before the fork, or start the process with multiprocessing's "
    "`spawn`",
    "FORKED",
    "no",
)


_CALL: Final = "_AioCall."
"""Name of grpcio's call class. It appears in the name of the coroutine that awaits a call's status."""
_inherited_loops: Final[list[object]] = []


class Forkable(Protocol):
    """A client whose connections and thread must be paused around a fork."""

    def let_go(self, until_s: float) -> None:
        """Close all connections by the monotonic time `until_s`, and open none before `go_on`."""

    def leave_grpc(self, until_s: float) -> None:
        """Wait until the client's background thread has no gRPC call left. Called before a fork, after every client has
        disconnected.

        gRPC shuts down when the last channel is released. A lock that it held during the fork would stay locked in the
        child.
        """

    def go_on(self) -> None:
        """Allow new connections in the parent after the fork."""

    def begin_anew(self) -> None:
        """Reset the client in the child, which has no background thread and must not use the parent's connections."""


class _ForkHooks:
    """The fork hooks of this process, and the clients that they pause."""

    def __init__(self) -> None:
        self.clients: WeakSet[Forkable] = WeakSet()
        self.is_grpc_unusable = False
        self._is_polling = False
        self._idle_channel: grpc.Channel | None = None
        """A gRPC channel that never connects, and exists only to keep gRPC initialized.

        This is necessary because gRPC's fork handlers do nothing while gRPC is shutting down.
        """
        self._fork_lock = threading.RLock()
        self._paused_clients: list[Forkable] = []

    def disconnect_clients(self) -> None:
        """Disconnect all clients. This also runs at exit, because asyncio would warn about unclosed clients' calls."""
        until_s = real_time.monotonic() + DISCONNECT_S_MAX
        self._paused_clients = list(self.clients)
        for client in self._paused_clients:
            client.let_go(until_s)
        for client in self._paused_clients:
            client.leave_grpc(until_s)

    def before(self) -> None:
        self._fork_lock.acquire()
        if self.clients and self._idle_channel is None:
            self._idle_channel = grpc.insecure_channel(UNUSED_ADDRESS)
        self.disconnect_clients()
        self._is_polling = _is_polling()
        if self._paused_clients and self._is_polling:
            gc.collect()  # The last reference to a channel may be in a reference cycle.
            self._is_polling = _is_polling()

    def after_in_parent(self) -> None:
        paused_clients, self._paused_clients = self._paused_clients, []
        for client in paused_clients:
            client.go_on()
        self._fork_lock.release()

    def after_in_child(self) -> None:
        paused_clients, self._paused_clients = self._paused_clients, []
        for client in paused_clients:
            client.begin_anew()
        self.is_grpc_unusable |= self._is_polling
        self._fork_lock = threading.RLock()


def _is_polling() -> bool:
    return greenlets.is_polling() or any(_POLLER in thread.name for thread in threading.enumerate())


_forks: Final = _ForkHooks()
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(
        before=_forks.before, after_in_parent=_forks.after_in_parent, after_in_child=_forks.after_in_child
    )


async def wait_for_calls_to_end() -> None:
    """Wait until no gRPC call on this event loop still holds a reference to a channel.

    A cancelled call keeps its reference for a short time.
    """
    until_s = real_time.monotonic() + DISCONNECT_S_MAX
    while real_time.monotonic() < until_s and any(
        _CALL in getattr(task.get_coro(), "__qualname__", "") for task in asyncio.all_tasks()
    ):
        await asyncio.sleep(POLL_INTERVAL_S)


def retain_inherited_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Keep a parent's event loop and tasks referenced in the child, so that they are never finalized.

    Closing the loop would remove its file descriptors from a selector that both processes share.
    """
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task._log_destroy_pending = False  # type: ignore[attr-defined]
    _inherited_loops.append((loop, tasks))


atexit.register(_forks.disconnect_clients)

register_client = _forks.clients.add
"""Register a client with the fork hooks for as long as it exists."""


def require_grpc() -> None:
    """Raise `Unavailable` in a process that was forked while gRPC was in use."""
    if _forks.is_grpc_unusable:
        raise Unavailable(_GRPC_UNUSABLE_AFTER_FORK, outcome_unknown=False, attempts=0)
