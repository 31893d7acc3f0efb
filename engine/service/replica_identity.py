"""Identifies the replica that a process runs, and tracks the addresses of the other replicas in its group."""

import logging
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec
from prometheus_client.metrics_core import Metric

from engine.config import ClusterConfig, ReplicaConfig, group_config, metrics_address, split_address
from engine.replication.transport.transport import Address
from engine.rpc.faults import Fault
from engine.rpc.responses import Results
from engine.rpc.security.certificates import Security, is_loopback
from engine.rpc.server import Context

# Replica addresses come from cluster.yml until each replica announces its own.

LOG: Final = logging.getLogger(__name__)


class Members:
    """The current addresses of a group's replicas. Implements `interface.KnownAddresses`."""

    def __init__(self, config: ClusterConfig, group: int, replica: str) -> None:
        """Load the group's addresses from `config`. `replica` is the id of this replica."""
        self._replica = replica
        self._known = {member.id: member for member in group_config(config, group).replicas}
        self._heard = {replica}
        self.peers = {member.id: _peer(member) for member in self._known.values()}
        """The replication address of each replica, by id.

        It is updated in place when a replica announces a new address.
        """

    @property
    def replicas(self) -> Sequence[ReplicaConfig]:
        """The group's replicas with their current addresses, in the order of cluster.yml."""
        return tuple(self._known.values())

    @property
    def own(self) -> Sequence[str]:
        """This replica's peer, API, binary transport, direct caller and metrics addresses, for announcing to peers."""
        own = self._known[self._replica]
        return own.peer, own.grpc, own.link or "", own.callers or "", metrics_address(own) or ""

    def has_heard(self, replica: str) -> bool:
        """Return whether a replica is connected and has announced its own addresses."""
        return replica in self._heard

    def address_of(self, replica: str | None) -> str:
        """Return a replica's API address, or an empty string for an unknown replica."""
        return "" if replica is None or replica not in self._known else self._known[replica].grpc

    def heard(self, peer: str, addresses: Sequence[str]) -> None:
        """Adopt the addresses that a peer announced, unless they are usable only on the peer's own machine."""
        current, addresses = self._known.get(peer), addresses[: len(self.own)]
        if current is None or len(addresses) < len(self.own) or not _reaches(current.grpc, addresses):
            return
        peer_address, api, link, callers, metrics = addresses
        announced = msgspec.structs.replace(
            current, peer=peer_address, grpc=api, link=link or None, callers=callers or None, metrics=metrics or None
        )
        if announced.grpc != current.grpc:
            LOG.info("replica %s serves at %s now", peer, announced.grpc)
        self._known[peer], self.peers[peer] = announced, _peer(announced)
        self._heard.add(peer)

    def left(self, peer: str) -> None:
        """Record that a peer has disconnected. Its last addresses stay in use."""
        self._heard.discard(peer)


def _peer(replica: ReplicaConfig) -> Address:
    return Address(*split_address(replica.peer))


def _reaches(known: str, addresses: Sequence[str]) -> bool:
    """Return whether a peer's announced addresses are usable from this machine, given its currently known API
    address.
    """
    try:
        hosts = [split_address(address)[0] for address in addresses if address]
    except ValueError:
        return False
    is_remote = not is_loopback(split_address(known)[0])
    return bool(addresses[0] and addresses[1]) and not any(
        _is_any(host) or (is_remote and is_loopback(host)) for host in hosts[:2]
    )


def _is_any(host: str) -> bool:
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False


# Metrics for batches that clients post directly to a replica, where no router counts them.


class CallerFigures(Protocol):
    """Records metrics for batches that clients post directly to this replica."""

    def watch(self, began_s: float, fault: Fault | None, batch: bytes, context: Context) -> None:
        """Record a finished batch's duration and fault (`engine.rpc.server.Watch`)."""

    def transfers(self, results: Results, faults: list[Fault]) -> None:
        """Count the outcomes and faults of a batch's transfers."""

    def metrics(self) -> Iterable[Metric]:
        """Return the collected metrics."""


class NotCounted:
    """A `DirectPostRecorder` that records nothing, for nodes that are not started from the command line."""

    def watch(self, began_s: float, fault: Fault | None, batch: bytes, context: Context) -> None:
        """Ignore the finished batch."""

    def transfers(self, results: Results, faults: list[Fault]) -> None:
        """Ignore the batch's outcomes."""

    def metrics(self) -> Iterable[Metric]:
        """Return no metrics."""
        return ()


class Place(NamedTuple):
    """The replica that this process runs: its cluster configuration, group number and own configuration section."""

    config: ClusterConfig
    group: int
    replica: ReplicaConfig
    security: Security | None = None
    """The TLS credentials, which are loaded at startup. None if security is off."""
    caller_figures: CallerFigures = NotCounted()
    members: Members | None = None
    """The group's current addresses, which the log keeps up to date. If None, those in cluster.yml apply."""
    file: Path | None = None
    """The path of cluster.yml, which is reloaded to learn of new groups. If None, the configuration never changes."""

    @property
    def other_groups(self) -> list[int]:
        """The numbers of all other groups in cluster.yml."""
        return [group_section.group for group_section in self.config.groups if group_section.group != self.group]
