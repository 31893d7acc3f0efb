"""Slow and hung disks, network delay and partitions, all of which are entries in one shared table of delays.

An infinite delay hangs a disk or blocks one direction of a connection until the entry changes. The table is a
memory-mapped file, so a change takes effect at once in running and future processes.
"""

import math
import mmap
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from chaos.fault_injection.injector import FaultContext, InjectableFault
from chaos.fault_injection.processes import get_fault_scope

SYNC_DELAYS_S: Final = (0.005, 0.05, 0.2, 0.5)
NETWORK_DELAYS_S: Final = (0.005, 0.035, 0.2)
POLL_INTERVAL_S: Final = 0.02
"""How soon a delayed sync or message notices that its delay has changed."""
_ENTRY_BYTES: Final = 8


class DelayTable:
    """The delay of each host's syncs and of the traffic from each host to each other host, in seconds."""

    def __init__(self, path: Path, hosts: Sequence[str]) -> None:
        """Open the table, or create it without delays. `hosts` are process names such as `node 0/a` or `router 0`."""
        self.hosts, self._indexes = tuple(hosts), {host: index for index, host in enumerate(hosts)}
        with path.open("a+b") as file:
            if not file.tell():
                file.truncate(_ENTRY_BYTES * len(hosts) * (len(hosts) + 1))
            self._delays = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")

    def set_sync_delay(self, hosts: Iterable[str], delay_s: float) -> None:
        """Make every sync of these hosts take `delay_s` longer."""
        for host in hosts:
            self._delays[self._indexes[host]] = delay_s

    def set_network_delay(self, senders: Iterable[str], receivers: Iterable[str], delay_s: float) -> None:
        """Delay the traffic from the senders to the receivers, but not the traffic in the other direction."""
        for sender, receiver in product(senders, receivers):
            if sender != receiver:
                self._delays[self._locate(sender, receiver)] = delay_s

    def get_network_delay(self, sender: str, receiver: str) -> float:
        """Return the delay of the traffic from one host to another."""
        return self._delays[self._locate(sender, receiver)]

    def wait_for_disk(self, host: str) -> None:
        """Block the calling thread for a host's sync delay."""
        started_s = time.monotonic()
        while (remaining_s := started_s + self._delays[self._indexes[host]] - time.monotonic()) > 0:
            time.sleep(min(remaining_s, POLL_INTERVAL_S))

    def _locate(self, sender: str, receiver: str) -> int:
        return (self._indexes[sender] + 1) * len(self.hosts) + self._indexes[receiver]


class _NetworkFaults:
    """Combines the network faults of several hosts, so that the end of one does not repair a link of another."""

    def __init__(self, table: DelayTable) -> None:
        self._table = table
        self._outgoing_s, self._incoming_s = dict.fromkeys(table.hosts, 0.0), dict.fromkeys(table.hosts, 0.0)

    def set_delay(self, host: str, delay_s: float, *, outgoing: bool = True, incoming: bool = True) -> None:
        self._outgoing_s[host], self._incoming_s[host] = delay_s if outgoing else 0.0, delay_s if incoming else 0.0
        for sender, receiver in product(self._table.hosts, repeat=2):
            self._table.set_network_delay([sender], [receiver], self._outgoing_s[sender] + self._incoming_s[receiver])


def delay_faults(table: DelayTable, rng: random.Random) -> Iterator[InjectableFault]:
    """Yield the network faults of each node and router, and the slow and hung disk of each node."""

    def build_fault(
        kind: str, host: str, set_delay: Callable[[float], None], delays_s: Sequence[float] = (math.inf,)
    ) -> InjectableFault:
        async def inject(context: FaultContext) -> str:
            if math.isfinite(delay_s := rng.choice(delays_s)):
                context.remark(f"by {1000 * delay_s:g} ms")
            set_delay(delay_s)
            try:
                await context.sleep(context.duration_s)
            finally:
                set_delay(0.0)
            return ""

        return InjectableFault(kind, host, get_fault_scope(host), inject)

    network = _NetworkFaults(table)
    for host in table.hosts:
        yield build_fault("delay the traffic of", host, partial(network.set_delay, host), NETWORK_DELAYS_S)
        yield build_fault("cut off", host, partial(network.set_delay, host))
        yield build_fault("mute", host, partial(network.set_delay, host, incoming=False))
        yield build_fault("deafen", host, partial(network.set_delay, host, outgoing=False))
        if host.startswith("node"):
            yield build_fault("slow the disk of", host, partial(table.set_sync_delay, [host]), SYNC_DELAYS_S)
            yield build_fault("hang the disk of", host, partial(table.set_sync_delay, [host]))
