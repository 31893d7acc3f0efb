"""Simulated machines, which have their own clocks and can be paused, and the Raft network between them."""

import asyncio
import contextvars
import random
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from engine.formatting import NS_PER_S
from tests.simulation.groups.process import CURRENT, Process
from tests.simulation.groups.raft_group import RaftGroup
from tests.simulation.groups.virtual_time import BEGIN_NS
from tests.simulation.network import SimulatedTransport
from tests.simulation.virtual_loop import VirtualLoop

UPTIME_S_MAX: Final = 100_000


class _ReadyQueue(deque[asyncio.Handle]):
    """An event loop's queue of due callbacks, which sets the callbacks of paused processes aside."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.parked: dict[Process, list[asyncio.Handle]] = {}
        self._placeholder = asyncio.Handle(int, (), loop)
        self._placeholder.cancel()

    def popleft(self) -> asyncio.Handle:
        handle = super().popleft()
        if self.parked and (handles := self.parked.get(handle._context.get(CURRENT))) is not None:
            handles.append(handle)
            return self._placeholder
        return handle


class PausingLoop(VirtualLoop):
    """A virtual event loop that can pause the timers and tasks of one simulated process."""

    def __init__(self) -> None:
        super().__init__()
        self._ready = _ReadyQueue(self)
        self.suspended_ns = 0
        """How long the host of all machines has slept."""

    def read_true_ns(self) -> int:
        """Return the time that a correct wall clock shows."""
        return BEGIN_NS + int(self.time() * NS_PER_S) + self.suspended_ns

    def pause(self, process: Process) -> None:
        """Run no callback of a process until `resume`."""
        self._ready.parked.setdefault(process, [])

    def resume(self, process: Process) -> None:
        """Run the callbacks that have become due during a process's pause."""
        self._ready.extend(self._ready.parked.pop(process, ()))

    def run_in(self, process: Process, callback: Callable[..., None], *arguments: object) -> None:
        """Run a callback as a part of a process: at once, or after the process has resumed."""
        if process in self._ready.parked:
            self.call_soon(lambda: process.alive and callback(*arguments), context=process.context.copy())
        else:
            process.context.copy().run(callback, *arguments)


class Machine:
    """The clocks of one machine. They outlast its processes and its cluster."""

    def __init__(self, loop: PausingLoop, rng: random.Random) -> None:
        self._loop, self._uptime_s = loop, rng.uniform(0, UPTIME_S_MAX)
        self._frozen_at_s: float | None = None
        self.ahead_s = 0.0
        """The error of the wall clock."""

    def read_wall_ns(self) -> int:
        """Return the time of the wall clock."""
        return self._loop.read_true_ns() + int(self.ahead_s * NS_PER_S)

    def read_steady_s(self) -> float:
        """Return the time of the monotonic clock."""
        return self._uptime_s + (self._loop.time() if self._frozen_at_s is None else self._frozen_at_s)

    def read_steady_ns(self) -> int:
        """Return the time of the monotonic clock in nanoseconds."""
        return int(self.read_steady_s() * NS_PER_S)

    def freeze(self) -> None:
        """Stop the monotonic clock."""
        if self._frozen_at_s is None:
            self._frozen_at_s = self._loop.time()

    def thaw(self) -> None:
        """Let the monotonic clock continue from the time at which it stopped."""
        if self._frozen_at_s is not None:
            self._uptime_s, self._frozen_at_s = self._uptime_s - (self._loop.time() - self._frozen_at_s), None


class _NetworkLoop:
    """The event loop as the network uses it. The network's timers belong to no process, so they never pause."""

    def __init__(self, loop: PausingLoop) -> None:
        self.time, context = loop.time, contextvars.Context()
        self.call_at = partial(loop.call_at, context=context)
        self.call_later = partial(loop.call_later, context=context)


class _ProcessReceiver:
    """Passes the network's notifications to a replica as a part of its own process, and not of the sender's."""

    def __init__(self, receiver: Any) -> None:
        run = partial(asyncio.get_running_loop().run_in, CURRENT.get())
        for name in ("connected", "disconnected", "receiving", "received"):
            setattr(self, name, partial(run, getattr(receiver, name)))


class _ProcessTransport(SimulatedTransport):
    """A transport whose receiver pauses with its process."""

    async def start(self, receiver: Any, handshake: Any) -> None:
        await super().start(_ProcessReceiver(receiver), handshake)


class MachineGroup(RaftGroup):
    """The Raft logs of one group whose replicas run on separate machines."""

    transport_type = _ProcessTransport

    def __init__(self, group: int, members: Sequence[str], loop: PausingLoop, rng: random.Random) -> None:
        super().__init__(group, members, loop, rng)
        self.network.loop = _NetworkLoop(loop)

    def set_isolated(self, names: set[str]) -> None:
        """Cut exactly these replicas off from all others."""
        self.network.cut.clear()
        for name in sorted(names):
            self.isolate(name)
