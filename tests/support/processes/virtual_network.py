"""Simulates separate machines with network namespaces that are joined by a virtual switch.

A partition drops packets silently and resets no connection, just like a machine that loses power. This requires root
and iproute2. Deleting the namespaces removes every change.
"""

import os
import shutil
import subprocess
from collections.abc import Iterable
from typing import Final

SUBNET_PREFIX: Final = "10.77.0."
IP_COMMAND_TIMEOUT_S: Final = 60.0
UNUSED_MAC_ADDRESS: Final = "02:00:00:00:00:01"
"""An unused MAC address. Packets that are sent to it are lost."""


class VirtualNetwork:
    """A set of named network namespaces, each with an address on the same virtual network."""

    def __init__(self, names: Iterable[str]) -> None:
        """Create the namespaces. Raises RuntimeError with the reason if that is not possible."""
        self.names = tuple(names)
        self._switch = f"pe{os.getpid()}-switch"
        try:
            self._make()
        except RuntimeError:
            self.close()
            raise

    def address(self, name: str) -> str:
        """Return a machine's IP address."""
        return f"{SUBNET_PREFIX}{self.names.index(name) + 1}"

    def command_prefix(self, name: str) -> list[str]:
        """Return the command prefix that runs a program on the named machine."""
        return ["ip", "netns", "exec", self._namespace(name)]

    def isolate(self, name: str) -> None:
        """Drop all traffic to and from a machine."""
        _run_ip("-n", self._switch, "link", "set", f"to-{name}", "down")

    def mute(self, name: str) -> None:
        """Drop a machine's outgoing traffic. It still receives traffic from the others."""
        for other_name in self.names:
            self._set_neighbour_mac(name, other_name, UNUSED_MAC_ADDRESS)

    def deafen(self, name: str) -> None:
        """Drop a machine's incoming traffic. The others still receive its traffic."""
        for other_name in self.names:
            self._set_neighbour_mac(other_name, name, UNUSED_MAC_ADDRESS)

    def reconnect(self, name: str) -> None:
        """Restore all traffic to and from a machine."""
        _run_ip("-n", self._switch, "link", "set", f"to-{name}", "up")
        for other_name in self.names:
            self._set_neighbour_mac(name, other_name, self._mac_addresses[other_name])
            self._set_neighbour_mac(other_name, name, self._mac_addresses[name])

    def close(self) -> None:
        """Delete the namespaces. Processes that still run in them lose their network."""
        for namespace in (self._switch, *map(self._namespace, self.names)):
            subprocess.run(
                ["ip", "netns", "del", namespace], capture_output=True, check=False, timeout=IP_COMMAND_TIMEOUT_S
            )

    def _make(self) -> None:
        if os.geteuid() != 0:
            raise RuntimeError("network namespaces need root")
        if shutil.which("ip") is None:
            raise RuntimeError("network namespaces need the program ip, of iproute2")
        self._mac_addresses = {
            name: f"02:00:00:00:01:{machine_number:02x}" for machine_number, name in enumerate(self.names, 1)
        }
        _run_ip("netns", "add", self._switch)
        _run_ip("-n", self._switch, "link", "add", "switch", "type", "bridge")
        _run_ip("-n", self._switch, "link", "set", "switch", "up")
        for name, hardware in self._mac_addresses.items():
            namespace, port = self._namespace(name), f"to-{name}"
            _run_ip("netns", "add", namespace)
            cable = ("type", "veth", "peer", "name", "eth0", "address", hardware, "netns", namespace)
            _run_ip("-n", self._switch, "link", "add", port, *cable)
            _run_ip("-n", self._switch, "link", "set", port, "master", "switch")
            _run_ip("-n", self._switch, "link", "set", port, "up")
            _run_ip("-n", namespace, "address", "add", f"{self.address(name)}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                _run_ip("-n", namespace, "link", "set", device, "up")

    def _namespace(self, name: str) -> str:
        return f"pe{os.getpid()}-{name}"

    def _set_neighbour_mac(self, sender: str, receiver: str, hardware: str) -> None:
        """Make `sender` address its packets for `receiver` to the given MAC address."""
        if sender != receiver:
            neighbour = (self.address(receiver), "lladdr", hardware, "dev", "eth0", "nud", "permanent")
            _run_ip("-n", self._namespace(sender), "neighbour", "replace", *neighbour)


def _run_ip(*arguments: str) -> None:
    # Use a separate session, so that Ctrl-C cannot interrupt the command and leave a partition in place.
    result = subprocess.run(
        ["ip", *arguments],
        capture_output=True,
        text=True,
        check=False,
        timeout=IP_COMMAND_TIMEOUT_S,
        start_new_session=True,
    )
    if result.returncode:
        raise RuntimeError(f"no network namespaces here: 'ip {' '.join(arguments)}' says {result.stderr.strip()!r}")
