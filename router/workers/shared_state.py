"""The memory that the processes of one router share: heartbeats, readiness and each caller's transfer count.

Every word has a single writer, so a process that is killed cannot leave a lock held. The supervisor creates the memory
before it forks, and a restarted worker continues with the words of the worker that it replaces.
"""

import asyncio
import mmap
from collections.abc import Callable
from typing import Final, NamedTuple

import xxhash

from engine.access.caller_limits import CallerLimits, _CallerUsage
from engine.config import LimitsConfig
from engine.rpc.grpc.server import Server

WORD_BYTES: Final = 8
CALLER_SLOTS: Final = 1 << 14
"""The number of callers whose transfers each worker can report. The rate of a further caller is limited per worker."""
PROBES_MAX: Final = 16
READINESS_POLL_S: Final = 0.02


def _allocate_shared_words(count: int) -> memoryview:
    return memoryview(mmap.mmap(-1, count * WORD_BYTES)).cast("Q")


class TransferCounts:
    """A hash table of the transfers that one worker has admitted per caller. Only that worker may call `add`."""

    def __init__(self) -> None:
        self._keys, self._counts = _allocate_shared_words(CALLER_SLOTS), _allocate_shared_words(CALLER_SLOTS)

    def add(self, key: int, transfers: int) -> None:
        """Add to the count of the caller with this nonzero 64-bit key, unless the table has no room for the caller."""
        if (slot := self._find_slot(key)) is not None:
            self._keys[slot] = key
            self._counts[slot] += transfers

    def get(self, key: int) -> int:
        """Return the count of the caller with this key."""
        slot = self._find_slot(key)
        return self._counts[slot] if slot is not None and self._keys[slot] == key else 0

    def _find_slot(self, key: int) -> int | None:
        for probe in range(PROBES_MAX):
            slot = ((key >> 1) + probe) % CALLER_SLOTS
            if self._keys[slot] in (key, 0):
                return slot
        return None


class SharedState:
    """The shared memory of a router with `count` workers. Each array has one entry per worker."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.heartbeats = _allocate_shared_words(count + 1)
        """A counter that each event loop keeps incrementing. The last entry belongs to the metrics process."""
        self.known_groups = _allocate_shared_words(count)
        """The number of groups in the worker's cluster.yml, or 0 until the worker has been ready once."""
        self.is_listening = _allocate_shared_words(count + 1)
        """1 while the process listens. The supervisor clears the entry after the process has exited."""
        self.restarts = _allocate_shared_words(count)
        self.transfer_counts = [TransferCounts() for _ in range(count)]


class Worker(NamedTuple):
    """One worker's number, and the state that it shares with the other workers."""

    number: int
    shared: SharedState


class SharedHealth:
    """Delays a worker's positive health checks until they are true of all workers.

    A health check reaches only one worker, but its response must describe the whole router. A worker that dies later
    does not make the router unready, because the other workers take its callers.
    """

    def __init__(self, worker: Worker, server: Server, count_groups: Callable[[], int]) -> None:
        """`count_groups` returns the number of groups that this worker knows."""
        self._worker, self._server, self._count_groups = worker, server, count_groups
        self._pending_conditions: dict[str, asyncio.Task[None]] = {}

    async def mark_ready(self) -> None:
        """Report SERVING after every worker has been ready."""
        await self._wait_for_workers(groups_min=1)
        await self._server.mark_ready()

    async def set_health_condition(self, name: str, *, is_met: bool) -> None:
        """Set a condition about the known groups. It is met only after every worker knows as many groups."""
        if (pending_task := self._pending_conditions.pop(name, None)) is not None:
            pending_task.cancel()
        if not is_met:
            await self._server.set_health_condition(name, is_met=False)
            return
        groups = self._worker.shared.known_groups[self._worker.number] = self._count_groups()
        self._pending_conditions[name] = asyncio.create_task(self._meet_condition(name, groups))

    async def _meet_condition(self, name: str, groups: int) -> None:
        await self._wait_for_workers(groups)
        await self._server.set_health_condition(name, is_met=True)

    async def _wait_for_workers(self, groups_min: int) -> None:
        while min(self._worker.shared.known_groups) < groups_min:
            await asyncio.sleep(READINESS_POLL_S)


class SharedCallerLimits(CallerLimits):
    """Applies `caller_transfers_per_s_max` to the sum of a caller's transfers through all workers.

    Each worker has a token bucket for the full rate, and also takes from it the transfers that the other workers have
    admitted. The limits on calls and bytes in flight stay per worker, because they protect one event loop.
    """

    def __init__(self, limits: LimitsConfig, worker: Worker, now_s: Callable[[], float]) -> None:
        super().__init__(limits, now_s)
        self._other_counts = list(worker.shared.transfer_counts)
        self._own_counts = self._other_counts.pop(worker.number)
        self._charged: dict[str, int] = {}
        """For each tracked caller, the other workers' count that has already been taken from the token bucket."""

    def _track_caller(self, name: str) -> _CallerUsage:
        usage = super()._track_caller(name)
        self._charged[name] = self._count_elsewhere(_caller_key(name))
        if len(self._charged) > len(self._usage_by_caller):
            self._charged = {caller: self._charged[caller] for caller in self._usage_by_caller}
        return usage

    def _take_tokens(self, usage: _CallerUsage, name: str, transfers: int) -> None:
        key = _caller_key(name)
        count_elsewhere = self._count_elsewhere(key)
        usage.allowance -= count_elsewhere - self._charged[name]
        self._charged[name] = count_elsewhere
        super()._take_tokens(usage, name, transfers)

    def charge(self, name: str, transfers: int) -> None:
        """Also let the other workers know of the transfers."""
        super().charge(name, transfers)
        self._own_counts.add(_caller_key(name), transfers)

    def _count_elsewhere(self, key: int) -> int:
        return sum(counts.get(key) for counts in self._other_counts)


def _caller_key(name: str) -> int:
    return xxhash.xxh3_64_intdigest(name.encode(errors="surrogatepass")) | 1
