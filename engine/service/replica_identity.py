"""Which replica a process is, and what it was told of its cluster."""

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

# Where the replicas of the own group serve: as cluster.yml has it, until they say otherwise themselves.

LOG: Final = logging.getLogger(__name__)


class Members:
    """One per replica; implements `interface.KnownAddresses`."""

    def __init__(self, config: ClusterConfig, group: int, replica: str) -> None:
        """`replica` is this one."""
        self._replica = replica
        self._known = {one.id: one for one in group_config(config, group).replicas}
        self._heard = {replica}
        self.peers = {one.id: _peer(one) for one in self._known.values()}
        """Of each replica where the others reach it; kept up to date."""

    @property
    def replicas(self) -> Sequence[ReplicaConfig]:
        """All of them, in the order of cluster.yml."""
        return tuple(self._known.values())

    @property
    def own(self) -> Sequence[str]:
        """See `KnownAddresses`."""
        own = self._known[self._replica]
        return own.peer, own.grpc, own.link or "", own.callers or "", metrics_address(own) or ""

    def has_heard(self, replica: str) -> bool:
        """Whether a replica that is connected has said itself where it serves."""
        return replica in self._heard

    def address_of(self, replica: str | None) -> str:
        """Return the API address of a replica; empty if there is none of that name."""
        return "" if replica is None or replica not in self._known else self._known[replica].grpc

    def heard(self, peer: str, addresses: Sequence[str]) -> None:
        """See `KnownAddresses`. An address that only its own machine can use says nothing here."""
        known, addresses = self._known.get(peer), addresses[: len(self.own)]
        if known is None or len(addresses) < len(self.own) or not _reaches(known.grpc, addresses):
            return
        at, api, link, callers, metrics = addresses
        said = msgspec.structs.replace(
            known, peer=at, grpc=api, link=link or None, callers=callers or None, metrics=metrics or None
        )
        if said.grpc != known.grpc:
            LOG.info("replica %s serves at %s now", peer, said.grpc)
        self._known[peer], self.peers[peer] = said, _peer(said)
        self._heard.add(peer)

    def left(self, peer: str) -> None:
        """See `KnownAddresses`."""
        self._heard.discard(peer)


def _peer(replica: ReplicaConfig) -> Address:
    return Address(*split_address(replica.peer))


def _reaches(known: str, addresses: Sequence[str]) -> bool:
    """Whether addresses that a replica named lead to it from here too."""
    try:
        hosts = [split_address(one)[0] for one in addresses if one]
    except ValueError:
        return False
    away = not is_loopback(split_address(known)[0])
    return bool(addresses[0] and addresses[1]) and not any(
        _is_any(host) or (away and is_loopback(host)) for host in hosts[:2]
    )


def _is_any(host: str) -> bool:
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False


# What is counted of the batches that callers bring to a replica itself, without a router that would count them.


class CallerFigures(Protocol):
    """Whatever counts them."""

    def watch(self, began_s: float, fault: Fault | None, batch: bytes, context: Context) -> None:
        """Hear of a batch once it is over (`engine.rpc.server.Watch`)."""

    def transfers(self, results: Results, faults: list[Fault]) -> None:
        """Hear what became of its transfers."""

    def metrics(self) -> Iterable[Metric]:
        """Return what was counted."""


class NotCounted:
    """For nodes that are not started by the command line."""

    def watch(self, began_s: float, fault: Fault | None, batch: bytes, context: Context) -> None:
        """Count nothing."""

    def transfers(self, results: Results, faults: list[Fault]) -> None:
        """Count nothing."""

    def metrics(self) -> Iterable[Metric]:
        """Return nothing."""
        return ()


class Place(NamedTuple):
    """One replica of one group."""

    config: ClusterConfig
    group: int
    replica: ReplicaConfig
    security: Security | None = None
    """Read when it starts."""
    caller_figures: CallerFigures = NotCounted()
    members: Members | None = None
    """What the log keeps up to date; None: they are those of cluster.yml."""
    file: Path | None = None
    """Where `config` was read, and may name more groups later; None: it stays as it is."""

    @property
    def other_groups(self) -> list[int]:
        """All that the file names but its own."""
        return [one.group for one in self.config.groups if one.group != self.group]
