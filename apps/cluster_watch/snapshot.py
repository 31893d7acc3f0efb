"""A cluster as it was seen at one moment: what answered, and what is silent, each with the age of its last word."""

from collections.abc import Iterator
from typing import NamedTuple

from apps.cluster_watch.metrics import Figures
from apps.common.cluster_reader import Hold, Transaction
from apps.common.connection import age_text, name_of
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, GroupHeat, ReplicaDescription, ReplicaRole


class Process(NamedTuple):
    """A replica or a router."""

    name: str
    """`replica 0/a` or `router 0`."""
    address: str
    """Of its API."""
    fault: str
    """Why it is silent: one sentence; empty while it answers."""
    silent_s: float
    """For how long, as far as this watch knows; 0 while it answers."""
    heard_s: float | None
    """How old its last word is; None: nobody ever heard it."""
    said: ReplicaDescription | None
    """What a replica said last of itself; None: nothing yet, or it is a router."""
    figures: Figures | None
    """The metrics that it told now; None: it did not, or has no address for them."""

    @property
    def role(self) -> str:
        """Return Raft's role, in small letters, as it last was; empty if that is not known."""
        return name_of(ReplicaRole, self.said.role).lower() if self.said else ""


class Group(NamedTuple):
    """A group, by the word of its leader, or else of the replica that knows most."""

    number: int
    leader: str
    """The name of the replica that leads; empty: none that answers."""
    fault: str
    """Why it cannot post: one sentence; empty while somebody leads it."""
    accounts: int | None
    """None: nobody ever said."""
    open_reservations: int | None
    heard_s: float | None
    """How old these two are; None: nobody ever said."""
    replicas: tuple[Process, ...]

    @property
    def figures(self) -> Figures | None:
        """The metrics of its leader, which counts what the group does; None: there is a gap."""
        return next((one.figures for one in self.replicas if self.leader and one.name == self.leader_name), None)

    @property
    def leader_name(self) -> str:
        """The leader's name as a process."""
        return f"replica {self.number}/{self.leader}"


class OpenList(NamedTuple):
    """What holds funds, each once, oldest first."""

    transactions: list[Transaction]
    holds: list[Hold]
    missing: tuple[int, ...]
    """Groups whose part lacks."""
    more_follow: bool


class Snapshot(NamedTuple):
    """All of it."""

    at_s: float
    """Seconds since 1970."""
    description: DescribeClusterResponse
    """As the newest answer has it."""
    groups: tuple[Group, ...]
    routers: tuple[Process, ...]
    """Those of cluster.yml, or the one that was asked."""
    heat: list[GroupHeat] | None = None
    """The hot accounts of the groups that answered; None: nobody asked, or may not know."""
    opened: OpenList | None = None
    """Likewise."""

    @property
    def processes(self) -> Iterator[Process]:
        """Replicas, then routers."""
        for group in self.groups:
            yield from group.replicas
        yield from self.routers

    @property
    def silent_alone(self) -> list[Process]:
        """The silent processes, but for replicas of groups that are silent as a whole: these name them."""
        living = [one for group in self.groups if not group.fault for one in group.replicas]
        return [one for one in (*living, *self.routers) if one.fault]

    @property
    def silent(self) -> list[str]:
        """Name what does not answer, groups first: one sentence each, with the age of its last word."""
        groups = [_with_age(one.fault, one.heard_s) for one in self.groups if one.fault]
        return groups + [_with_age(one.fault, one.heard_s) for one in self.silent_alone]


def _with_age(fault: str, heard_s: float | None) -> str:
    return fault if heard_s is None else f"{fault} (heard {age_text(int(heard_s * 1000))})"
