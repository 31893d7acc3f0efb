"""Identifies the replica that a process runs, and tracks the addresses of the other replicas in its group."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from engine.config import (
    ClusterConfig,
    ReplicaConfig,
    group_config,
    is_loopback,
    is_wildcard_host,
    list_hosts,
    metrics_address,
    split_address,
)
from engine.replication.transport.transport import PeerAddress
from engine.rpc.tls.certificates import Security
from engine.telemetry.requests import RequestMetrics, TransferCounters

# Replica addresses come from cluster.yml until each replica announces its own.

LOG: Final = logging.getLogger(__name__)

LOG_FOLDER: Final = "log"
"""The name of the folder that holds the group's log, within a replica's data folder."""


class GroupAddresses:
    """The current addresses of a group's replicas. Implements `interface.KnownAddresses`."""

    def __init__(self, config: ClusterConfig, group: int, replica: str) -> None:
        """Load the group's addresses from `config`. `replica` is the id of this replica."""
        self._replica = replica
        self._replica_configs = {member.id: member for member in group_config(config, group).replicas}
        self._announced = {replica}
        self.peers = {member.id: _peer_address(member) for member in self._replica_configs.values()}
        """The replication address of each replica, by id.

        It is updated in place when a replica announces a new address.
        """

    @property
    def replicas(self) -> Sequence[ReplicaConfig]:
        """The group's replicas with their current addresses, in the order of cluster.yml."""
        return tuple(self._replica_configs.values())

    @property
    def own(self) -> Sequence[str]:
        """This replica's peer, API, binary transport, direct caller and metrics addresses, for announcing to peers."""
        own_config = self._replica_configs[self._replica]
        return (
            own_config.peer,
            own_config.grpc,
            own_config.link or "",
            own_config.callers or "",
            metrics_address(own_config) or "",
        )

    def has_announced(self, replica: str) -> bool:
        """Return whether a replica is connected and has announced its own addresses."""
        return replica in self._announced

    def address_of(self, replica: str | None) -> str:
        """Return a replica's API address, or an empty string for an unknown replica."""
        return "" if replica is None or replica not in self._replica_configs else self._replica_configs[replica].grpc

    def record_peer_addresses(self, peer: str, addresses: Sequence[str]) -> None:
        """Adopt the addresses that a peer announced, unless they are usable only on the peer's own machine."""
        current_config, addresses = self._replica_configs.get(peer), addresses[: len(self.own)]
        if (
            current_config is None
            or len(addresses) < len(self.own)
            or not _are_usable_addresses(current_config.grpc, addresses)
        ):
            return
        peer_address, api, link, callers, metrics = addresses
        announced_config = msgspec.structs.replace(
            current_config,
            peer=peer_address,
            grpc=api,
            link=link or None,
            callers=callers or None,
            metrics=metrics or None,
        )
        if announced_config.grpc != current_config.grpc:
            LOG.info("replica %s serves at %s now", peer, announced_config.grpc)
        self._replica_configs[peer], self.peers[peer] = announced_config, _peer_address(announced_config)
        self._announced.add(peer)

    def on_peer_disconnected(self, peer: str) -> None:
        """Record that a peer has disconnected. Its last addresses stay in use."""
        self._announced.discard(peer)


def _peer_address(replica: ReplicaConfig) -> PeerAddress:
    return PeerAddress(*split_address(replica.peer))


def _are_usable_addresses(known_address: str, addresses: Sequence[str]) -> bool:
    """Return whether a peer's announced addresses are usable from this machine, given its currently known API
    address.
    """
    try:
        hosts = [split_address(address)[0] for address in addresses if address]
    except ValueError:
        return False
    is_remote = not is_loopback(split_address(known_address)[0])
    return bool(addresses[0] and addresses[1]) and not any(
        is_wildcard_host(host) or (is_remote and is_loopback(host)) for host in hosts[:2]
    )


class ReplicaIdentity(NamedTuple):
    """The replica that this process runs: its cluster configuration, group number and own configuration section."""

    config: ClusterConfig
    group: int
    replica: ReplicaConfig
    security: Security | None = None
    """The TLS credentials, which are loaded at startup. None if security is off."""
    direct_post_metrics: RequestMetrics = RequestMetrics(TransferCounters())
    """The counters of the requests that bypass the routers. By default they are those of the whole process."""
    members: GroupAddresses | None = None
    """The group's current addresses, which the log keeps up to date. If None, those in cluster.yml apply."""
    config_path: Path | None = None
    """The path of cluster.yml, which is reloaded to learn of new groups. If None, the configuration never changes."""

    @property
    def other_groups(self) -> list[int]:
        """The numbers of all other groups in cluster.yml."""
        return [group_section.group for group_section in self.config.groups if group_section.group != self.group]

    @property
    def local_replica_count(self) -> int:
        """The number of replicas that share this replica's memory, because they all listen on loopback, or else 1."""
        if not is_loopback(split_address(self.replica.peer)[0]):
            return 1
        peers = [replica.peer for group in self.config.groups for replica in group.replicas]
        return max(1, sum(is_loopback(split_address(peer)[0]) for peer in peers))

    @property
    def witness_groups(self) -> list[int]:
        """The other groups that have a replica on another host or, if no group has one, all other groups."""
        own_host = split_address(self.replica.peer)[0]
        remote_groups = [group.group for group in self.config.groups if list_hosts([group]) != {own_host}]
        return [group for group in remote_groups if group != self.group] or self.other_groups
