"""The state of a cluster at one poll, including the last known state of each unresponsive process."""

from collections.abc import Iterator
from typing import NamedTuple

from operations.cluster_watch.metrics import ScrapedMetrics
from operations.common.cluster_reader import MergedReservation, MergedTransaction
from operations.common.connection import enum_value_name, format_age
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, GroupHeat, ReplicaDescription, ReplicaRole


class ProcessStatus(NamedTuple):
    """The status of a replica or a router at one poll."""

    name: str
    """Display name, such as `replica 0/a` or `router 0`."""
    address: str
    """Address of the process's gRPC API."""
    fault: str
    """The reason that the process is unresponsive, or "" if it responds."""
    heard_s: float | None
    """Seconds since the process last responded, or None if it never has."""
    said: ReplicaDescription | None
    """The replica's last description of itself. None for a router, or for a replica that has never responded."""
    figures: ScrapedMetrics | None
    """The metrics from this poll, or None if the scrape failed or the process has no metrics address."""

    @property
    def role(self) -> str:
        """The replica's last known Raft role in lowercase, or "" if it is unknown."""
        return enum_value_name(ReplicaRole, self.said.role).lower() if self.said else ""


class GroupStatus(NamedTuple):
    """The status of a group, as reported by its leader or else by its most up-to-date replica."""

    number: int
    leader: str
    """Name of the leading replica, or "" if no leader responds."""
    fault: str
    """The reason that the group cannot post transfers, or "" if it has a leader."""
    accounts: int | None
    """Number of accounts, or None if the group has never reported it."""
    open_reservations: int | None
    heard_s: float | None
    """Age of `accounts` and `open_reservations` in seconds, or None if the group has never reported them."""
    replicas: tuple[ProcessStatus, ...]

    @property
    def figures(self) -> ScrapedMetrics | None:
        """The Prometheus metrics of the group's leader, which represent the entire group, or None if they are
        unavailable.
        """
        return next(
            (replica.figures for replica in self.replicas if self.leader and replica.name == self.leader_name), None
        )

    @property
    def leader_name(self) -> str:
        """The leader's process name, such as `replica 0/a`."""
        return f"replica {self.number}/{self.leader}"


class OpenList(NamedTuple):
    """The open cross-group transactions and reservations, merged across groups, oldest first."""

    transactions: list[MergedTransaction]
    holds: list[MergedReservation]
    missing: tuple[int, ...]
    """The groups whose open transactions and reservations could not be read."""
    more_transactions: bool
    more_holds: bool

    @property
    def more_follow(self) -> bool:
        """Whether either list is cut off."""
        return self.more_transactions or self.more_holds


class ClusterSnapshot(NamedTuple):
    """The state of the entire cluster at one poll."""

    at_s: float
    """Time of the poll, in seconds since 1970."""
    description: DescribeClusterResponse
    """The most recent description of the cluster."""
    groups: tuple[GroupStatus, ...]
    routers: tuple[ProcessStatus, ...]
    """The status of each router in cluster.yml. If the user named a server, only that server is listed."""
    heat: list[GroupHeat] | None = None
    """The hot accounts of the responding groups. None if they were not requested or could not be read."""
    opened: OpenList | None = None
    """The open transactions and reservations. None if they were not requested or could not be read."""
    is_blind: bool = False
    """Whether the only server that the user named does not respond, so that nothing is known about the replicas."""

    @property
    def processes(self) -> Iterator[ProcessStatus]:
        """All replicas, followed by all routers."""
        for group in self.groups:
            yield from group.replicas
        yield from self.routers

    @property
    def silent_alone(self) -> list[ProcessStatus]:
        """The unresponsive routers and replicas.

        Replicas of an unavailable group are left out, because the group's own error message already names them.
        """
        replicas = [replica for group in self.groups if not group.fault for replica in group.replicas]
        return [process for process in (*replicas, *self.routers) if process.fault]

    @property
    def outage_messages(self) -> list[str]:
        """A message for each unavailable group and then each unresponsive process, with the time since last contact."""
        groups = [_with_age(group.fault, group.heard_s) for group in self.groups if group.fault]
        return groups + [_with_age(process.fault, process.heard_s) for process in self.silent_alone]


def _with_age(fault: str, last_contact_s: float | None) -> str:
    return fault if last_contact_s is None else f"{fault} (last response {format_age(int(last_contact_s * 1000))})"
