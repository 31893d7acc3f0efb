"""Machines on this one: network namespaces, joined by a switch in one more, whose cables can be cut.

What is cut here is silent: nothing resets a connection, as nothing does when a machine loses its power. Needs root and
iproute2; all is gone once the namespaces are.
"""

import asyncio
import os
import random
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from chaos.fault_injection.injector import Do, Fault, Hurt
from chaos.fault_injection.processes import LASTS_S, place_of

NETWORK: Final = "10.77.0."
IP_S_MAX: Final = 60.0
NOBODY: Final = "02:00:00:00:00:01"
"""A hardware address that no machine has."""


class Machines:
    """Machines by name, each with an address on the same network."""

    def __init__(self, names: Iterable[str], here: str | None = None) -> None:
        """Make the namespaces; raises RuntimeError, saying why, where that cannot be.

        `here`: the machine that this process is on, whose namespace is there already, and nobody else's.
        """
        self.names, self._here = tuple(names), here
        self._switch = f"pe{os.getpid()}-switch"
        try:
            self._make()
        except RuntimeError:
            self.close()
            raise

    def address(self, name: str) -> str:
        """Return a machine's address, without a port."""
        return f"{NETWORK}{self.names.index(name) + 1}"

    def on(self, name: str) -> list[str]:
        """Return the words before a command that make it run on a machine."""
        return [] if name == self._here else ["ip", "netns", "exec", self._namespace(name)]

    def cut(self, name: str) -> None:
        """Nothing gets to a machine or from it any more."""
        _ip("-n", self._switch, "link", "set", f"to-{name}", "down")

    def mute(self, name: str) -> None:
        """Nothing gets from a machine to the others any more; it still hears them."""
        for other in self.names:
            self._aim(name, other, NOBODY)

    def deafen(self, name: str) -> None:
        """Nothing gets to a machine any more; the others still hear it."""
        for other in self.names:
            self._aim(other, name, NOBODY)

    def mend(self, name: str) -> None:
        """Undo whatever was done to a machine."""
        _ip("-n", self._switch, "link", "set", f"to-{name}", "up")
        for other in self.names:
            self._aim(name, other, self._hardware[other])
            self._aim(other, name, self._hardware[name])

    def close(self) -> None:
        """End the namespaces; what still runs in them has no network then."""
        for namespace in (self._switch, *map(self._namespace, self.names)):
            subprocess.run(["ip", "netns", "del", namespace], capture_output=True, check=False, timeout=IP_S_MAX)

    def _make(self) -> None:
        if os.geteuid() != 0:
            raise RuntimeError("network namespaces need root")
        if shutil.which("ip") is None:
            raise RuntimeError("network namespaces need the program ip, of iproute2")
        self._hardware = {name: f"02:00:00:00:01:{number:02x}" for number, name in enumerate(self.names, 1)}
        _ip("netns", "add", self._switch)
        _ip("-n", self._switch, "link", "add", "switch", "type", "bridge")
        _ip("-n", self._switch, "link", "set", "switch", "up")
        for name, hardware in self._hardware.items():
            namespace, port = self._namespace(name), f"to-{name}"
            _ip(
                *(
                    ("netns", "attach", namespace, str(os.getpid()))
                    if name == self._here
                    else ("netns", "add", namespace)
                )
            )
            cable = ("type", "veth", "peer", "name", "eth0", "address", hardware, "netns", namespace)
            _ip("-n", self._switch, "link", "add", port, *cable)
            _ip("-n", self._switch, "link", "set", port, "master", "switch")
            _ip("-n", self._switch, "link", "set", port, "up")
            _ip("-n", namespace, "address", "add", f"{self.address(name)}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                _ip("-n", namespace, "link", "set", device, "up")

    def _namespace(self, name: str) -> str:
        return f"pe{os.getpid()}-{name}"

    def _aim(self, sender: str, receiver: str, hardware: str) -> None:
        """Have a machine send what is for another one to a hardware address."""
        if sender != receiver:
            neighbour = (self.address(receiver), "lladdr", hardware, "dev", "eth0", "nud", "permanent")
            _ip("-n", self._namespace(sender), "neighbour", "replace", *neighbour)


def _ip(*words: str) -> None:
    # In a session of its own: Ctrl-C must leave no cable cut.
    done = subprocess.run(
        ["ip", *words], capture_output=True, text=True, check=False, timeout=IP_S_MAX, start_new_session=True
    )
    if done.returncode:
        raise RuntimeError(f"no network namespaces here: 'ip {' '.join(words)}' says {done.stderr.strip()!r}")


def network_faults(machines: Machines, nodes: Mapping[str, str], rng: random.Random) -> Iterator[Fault]:
    """`nodes`: the machine of each."""
    for name, machine in nodes.items():
        ways = {"cut off": machines.cut, "mute": machines.mute, "deafen": machines.deafen}
        for kind, way in ways.items():
            yield Fault(kind, name, place_of(name), _cut(machines, machine, way, rng))


def _cut(machines: Machines, machine: str, way: Callable[[str], None], rng: random.Random) -> Do:
    async def cut(hurt: Hurt) -> str:
        try:
            await asyncio.to_thread(way, machine)
            await hurt.rest(rng.choice(LASTS_S))
        finally:
            await asyncio.shield(asyncio.to_thread(machines.mend, machine))
        return ""

    return cut
