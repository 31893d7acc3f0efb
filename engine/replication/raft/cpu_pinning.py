"""Keeps a leader and its follower on different CPUs while they replicate single requests on one two-CPU machine.

Linux often runs the receiver of a loopback message on the sender's CPU, because it expects the sender to sleep next. A
leader continues with its own log write instead. The two replicas then take turns on one CPU and evict each other's
caches, while the other CPU is idle.

Only the event loop's thread is pinned, and only during a stream of single requests, because bulk load needs the
scheduler to balance the CPUs. The replicas need no coordination, because the role and the group determine the CPU.

A pinned thread cannot move away from a program that keeps its CPU busy, which would double the latency. The thread
therefore watches how long it waits for the CPU, and gives up pinning for a while if it waits too long.
"""

import contextlib
import os
import time
from io import FileIO
from math import inf
from typing import Final, NamedTuple

from engine.host.threads import list_native_thread_ids
from engine.short_path import SINGLE_REQUEST_BYTES_MAX

SWITCH_VARIABLE: Final = "POSTING_ENGINE_CPU_PINNING"
"""The environment variable that prevents the pinning if its value is `off`."""
CPU_COUNT: Final = 2
"""The thread is pinned only if it may use exactly this many CPUs, because no gain has been measured with more."""
RECORDS_PER_TICK_MIN: Final = 3
"""The number of single requests within one Raft tick at which the thread is pinned."""
WAIT_SHARE_MAX: Final = 0.15
"""The share of the time that a pinned thread may spend waiting for its CPU."""
EXCESS_WAIT_S_MAX: Final = 0.025
"""The waiting time above that share at which the CPU counts as busy. This allowance covers short disturbances."""
PAUSE_S_MIN: Final = 1.0
PAUSE_S_MAX: Final = 64.0
"""Bounds on the time without pinning after the CPU was found busy. The pause doubles while the CPU stays busy."""
STILL_BUSY_S_MAX: Final = 5.0
"""The CPU has stayed busy if it is found busy again within this time after a pause."""
_CALLING_THREAD: Final = 0
_STATISTICS_FILE: Final = "/proc/thread-self/schedstat"


class _Pin(NamedTuple):
    """The chosen CPU, and the state of the process before the thread was pinned to that CPU."""

    cpu: int
    allowed_cpus: set[int]
    thread_ids: set[int]


def is_pinning_enabled() -> bool:
    """Return whether the operating system supports pinning and the operator has not switched it off."""
    return hasattr(os, "sched_setaffinity") and os.environ.get(SWITCH_VARIABLE) != "off"


class EventLoopPinner:
    """Pins and releases a replica's event loop, ignoring failed system calls. Use it only on the event loop."""

    def __init__(self, group: int) -> None:
        self._group = group
        self._records_in_tick = 0
        self._pin: _Pin | None = None
        self._sampled_at_s = self._waited_s = 0.0
        """The monotonic time of the last sample, and the thread's total waiting time at that point."""
        self._excess_wait_s, self._pause_s, self._paused_until_s = 0.0, PAUSE_S_MIN, -inf

    def count_record(self, size_bytes: int, *, is_leader: bool) -> None:
        """Count a record that the short path has written, and pin the thread if single requests are frequent."""
        if size_bytes > SINGLE_REQUEST_BYTES_MAX:
            return
        self._records_in_tick += 1
        if self._records_in_tick == RECORDS_PER_TICK_MIN and self._pin is None:
            with contextlib.suppress(OSError):
                self._pin_thread(is_leader)

    def tick(self) -> None:
        """Release the thread if single requests have become rare since the previous tick, or if its CPU is busy."""
        if self._pin is not None and (self._detect_busy_cpu() or self._records_in_tick < RECORDS_PER_TICK_MIN):
            self.release()
        self._records_in_tick = 0

    def release(self) -> None:
        """Restore the CPUs of the pinned thread, and of the new threads that have inherited its single CPU."""
        pin, self._pin = self._pin, None
        if pin is None:
            return
        _restore_cpus(_CALLING_THREAD, pin)
        with contextlib.suppress(OSError):
            for thread_id in list_native_thread_ids() - pin.thread_ids:
                _restore_cpus(thread_id, pin)

    def _pin_thread(self, is_leader: bool) -> None:
        allowed_cpus = os.sched_getaffinity(_CALLING_THREAD)
        if len(allowed_cpus) == CPU_COUNT and time.monotonic() >= self._paused_until_s:
            self._sampled_at_s, self._waited_s = time.monotonic(), read_cpu_wait_s()
            # The leaders of neighboring groups get different CPUs, because a leader works more than a follower.
            cpu = sorted(allowed_cpus)[(self._group + is_leader) % CPU_COUNT]
            self._pin = _Pin(cpu, allowed_cpus, list_native_thread_ids())
            os.sched_setaffinity(_CALLING_THREAD, {cpu})

    def _detect_busy_cpu(self) -> bool:
        """Sample the waiting time. Return True, and pause the pinning, if the thread has waited too long."""
        try:
            now_s, waited_s = time.monotonic(), read_cpu_wait_s()
        except OSError:
            return True
        excess_s = waited_s - self._waited_s - WAIT_SHARE_MAX * (now_s - self._sampled_at_s)
        self._sampled_at_s, self._waited_s = now_s, waited_s
        self._excess_wait_s = max(self._excess_wait_s + excess_s, 0.0)
        if self._excess_wait_s <= EXCESS_WAIT_S_MAX:
            return False
        is_still_busy = now_s <= self._paused_until_s + STILL_BUSY_S_MAX
        self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX) if is_still_busy else PAUSE_S_MIN
        self._excess_wait_s, self._paused_until_s = 0.0, now_s + self._pause_s
        return True


def read_cpu_wait_s() -> float:
    """Return the total time for which the calling thread was ready to run but had no CPU. Raises OSError."""
    with FileIO(_STATISTICS_FILE) as statistics:
        return int(statistics.read(128).split()[1]) / 1e9


def _restore_cpus(thread_id: int, pin: _Pin) -> None:
    """Let a thread use its earlier CPUs, unless the thread has exited or an operator has moved it to other CPUs."""
    with contextlib.suppress(OSError):
        if os.sched_getaffinity(thread_id) == {pin.cpu}:
            os.sched_setaffinity(thread_id, pin.allowed_cpus)
