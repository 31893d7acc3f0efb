"""Reads the machine's clocks even while an application's test has replaced them with freezegun or time-machine.

Deadlines must use real time, because the servers and gRPC's C library do. Neither package is imported here.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType
from typing import Final

IGNORED_SHIFT_S_MAX: Final = 0.05
"""A smaller difference between two readings of the clock is only the time that passed between them."""

# freezegun replaces every module attribute that is one of these functions, but it does not look inside a `partial`.
_FREEZEGUN: Final = sys.modules.get("freezegun.api")
monotonic: Callable[[], float] = partial(getattr(_FREEZEGUN, "real_monotonic", time.monotonic))
_time_ns: Callable[[], int] = partial(getattr(_FREEZEGUN, "real_time_ns", time.time_ns))


def time_ns() -> int:
    """Return the real time in nanoseconds since 1970."""
    escape_hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    if escape_hatch is not None and escape_hatch.is_travelling():
        return int(escape_hatch.time.time_ns())
    return _time_ns()


def to_grpc_timeout(timeout_s: float) -> float:
    """Return the `timeout` argument that gives a gRPC call `timeout_s`, although grpcio adds it to `time.time()`."""
    if "freezegun" not in sys.modules and "time_machine" not in sys.modules:
        return timeout_s
    shift_s = -time.time() + time_ns() / 1e9  # In this order, a pause between the readings cannot shorten the call.
    return timeout_s + shift_s if abs(shift_s) > IGNORED_SHIFT_S_MAX else timeout_s


def use_real_clock(loop: asyncio.AbstractEventLoop) -> None:
    """Make the timers of the client's own event loop ignore a test's clock. A loop of uvloop already does."""
    if isinstance(loop, asyncio.BaseEventLoop):
        vars(loop)["time"] = monotonic


def keep_clock_running(loop: asyncio.AbstractEventLoop) -> None:
    """Add real time to the clock of an application's event loop whenever freezegun has stopped that clock.

    No retry or deadline would otherwise become due. The test can still move the clock forward.
    """
    if "freezegun" not in sys.modules or type(loop).time is not asyncio.BaseEventLoop.time or "time" in vars(loop):
        return
    started_s = monotonic()

    def read_clock() -> float:
        now_s = type(loop).time(loop)
        is_stopped = not isinstance(time.monotonic, BuiltinFunctionType) and now_s == type(loop).time(loop)
        return now_s + monotonic() - started_s if is_stopped else now_s

    vars(loop)["time"] = read_clock
