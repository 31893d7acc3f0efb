"""Processes that fork: gRPC does not survive it, so clients let go of it before, and begin anew behind it.

gRPC's own fork handlers do their work only while none of its threads waits for events, and asyncio's always does while
a channel lives. A child that used gRPC all the same would wait for ever, and take its parent's wake-ups. So each
`Client` closes its connections before a fork; what is under way is asked again behind it, with the same ids. An
`AsyncClient` cannot be held up from outside: where one has connections, the children are without gRPC, and are told so.
"""

import asyncio
import atexit
import gc
import os
import threading
import time
from typing import Final, Protocol
from weakref import WeakSet

import grpc

from postingengine.faults import Told, Unavailable
from postingengine.sending import greenlets

LET_GO_S_MAX: Final = 2.0
"""How long a fork may wait for the clients."""
LOOK_S: Final = 0.001
NOWHERE: Final = "127.0.0.1:1"
_POLLER: Final = "_poll_wrapper"
"""The function of the thread that waits for the events of all asyncio channels; in the thread's name."""
_LEFT_WITHOUT: Final = Told(
    grpc.StatusCode.UNAVAILABLE,
    "this process was forked while its parent had an AsyncClient open, or another gRPC channel of asyncio, which gRPC"
    " does not survive: close it before the fork, or start the process by multiprocessing's `spawn`",
    "FORKED",
    "no",
)


_CALL: Final = "_AioCall."
"""The class of a call within grpcio; in the name of the task that hears how it ended."""
_left_behind: Final[list[object]] = []


class Forkable(Protocol):
    """What has connections, and a thread that would not live in a child."""

    def let_go(self, until_s: float) -> None:
        """Close the connections, at the latest by then on the monotonic clock, and make none before `go_on`."""

    def leave_grpc(self, until_s: float) -> None:
        """Once all have let go: return when the thread is out of gRPC, which ends with the last reference to a channel.
        A lock that is held there at the fork would be held in the child for ever."""

    def go_on(self) -> None:
        """In the parent: connect again as needed."""

    def begin_anew(self) -> None:
        """In the child: there is no thread and no connection."""


class _Forks:
    """What this process knows about forks."""

    def __init__(self) -> None:
        self.clients: WeakSet[Forkable] = WeakSet()
        self.is_left_without_grpc = False
        self._is_polling = False
        self._idle: grpc.Channel | None = None
        """Never connected. Without any channel gRPC would be ending at the fork, and its handlers do nothing then."""
        self._one_at_a_time = threading.RLock()
        self._held: list[Forkable] = []

    def let_go(self) -> None:
        """Also at the end of a process: else asyncio complains of calls that a client without `close` left."""
        until_s = time.monotonic() + LET_GO_S_MAX
        self._held = list(self.clients)
        for client in self._held:
            client.let_go(until_s)
        for client in self._held:
            client.leave_grpc(until_s)

    def before(self) -> None:
        self._one_at_a_time.acquire()
        if self.clients and self._idle is None:
            self._idle = grpc.insecure_channel(NOWHERE)
        self.let_go()
        self._is_polling = _is_polling()
        if self._held and self._is_polling:
            gc.collect()  # a channel ends with the last reference to it, which may be within a cycle
            self._is_polling = _is_polling()

    def after_in_parent(self) -> None:
        held, self._held = self._held, []
        for client in held:
            client.go_on()
        self._one_at_a_time.release()

    def after_in_child(self) -> None:
        held, self._held = self._held, []
        for client in held:
            client.begin_anew()
        self.is_left_without_grpc |= self._is_polling
        self._one_at_a_time = threading.RLock()


def _is_polling() -> bool:
    return greenlets.is_polling() or any(_POLLER in thread.name for thread in threading.enumerate())


_forks: Final = _Forks()
os.register_at_fork(before=_forks.before, after_in_parent=_forks.after_in_parent, after_in_child=_forks.after_in_child)


async def calls_ended() -> None:
    """Return when no call of this event loop holds on to its channel; those that were cancelled do for a moment."""
    until_s = time.monotonic() + LET_GO_S_MAX
    while time.monotonic() < until_s and any(
        _CALL in getattr(task.get_coro(), "__qualname__", "") for task in asyncio.all_tasks()
    ):
        await asyncio.sleep(LOOK_S)


def leave_behind(loop: asyncio.AbstractEventLoop) -> None:
    """Keep the event loop of a parent's thread, and its tasks, as they are for ever.

    To close it would take its file descriptors from a selector that both processes share.
    """
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task._log_destroy_pending = False  # type: ignore[attr-defined]
    _left_behind.append((loop, tasks))


atexit.register(_forks.let_go)

watch = _forks.clients.add
"""Let go of a client's connections before forks, for as long as it lives."""


def require_grpc() -> None:
    """Raise `Unavailable` in a process that was forked while gRPC was in use."""
    if _forks.is_left_without_grpc:
        raise Unavailable(_LEFT_WITHOUT, outcome_unknown=False, attempts=0)
