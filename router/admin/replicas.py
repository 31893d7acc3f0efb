"""Queries replicas for their status, and caches each replica's last report for when it stops responding."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import grpc
import msgspec

from engine.core.roles import Roles, decode_roles
from engine.rpc import faults
from engine.rpc.faults import Fault, Reason
from engine.rpc.groups.group_client import DESCRIBE_CLUSTER, GroupClient
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
    ReplicaRole,
)

REPLICA_TIMEOUT_S: Final = 1.0
"""The time after which a replica counts as unresponsive, unless it is known to be slow.

That result is then cached for the same length of time.
"""

CONNECT_RETRY_S_MAX: Final = 0.3
"""How long a refused connection to a replica is retried, because the replica may be starting or reconnecting."""
CONNECT_RETRY_PAUSE_S: Final = 0.05


def now_s() -> float:
    """Return the event loop's time in seconds, which is the monotonic clock except in tests."""
    return asyncio.get_running_loop().time()


class ReplicaReport(NamedTuple):
    """A replica's description of the cluster, with the time at which it was received."""

    received_s: float
    """The time of receipt on the monotonic clock."""
    description: DescribeClusterResponse

    @property
    def age_ms(self) -> int:
        """The time since the report was received, in milliseconds."""
        return int((now_s() - self.received_s) * 1000)


class PlacementSummary(NamedTuple):
    """The groups that own accounts in one version (epoch) of the assignment of accounts to groups."""

    epoch: int
    """The version of the assignment of accounts to groups, or 0 if no assignment is known yet."""
    groups: frozenset[int]


class ReplicaStatusCache:
    """Queries replicas and caches their reports and timeouts.

    All requests share one instance, so that only one of them has to wait for an unresponsive replica.
    """

    def __init__(self) -> None:
        self._reports: dict[str, ReplicaReport] = {}
        self._unresponsive_until_s: dict[str, float] = {}
        self.source_groups: dict[int, int] = {}
        """The logged source of each added group. The cluster.yml of a restored cluster does not name these sources."""

    async def fetch_description(self, client: GroupClient, address: str, timeout_s: float) -> DescribeClusterResponse:
        """Fetch and cache one replica's description of the cluster. Raises `grpc.aio.AioRpcError`."""
        try:
            description = await client.describe(address, timeout_s)
        except grpc.aio.AioRpcError as error:
            # Only a full timeout marks a replica as unresponsive. A short timeout proves nothing, and a refused
            # connection may come from a process that is about to start.
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and timeout_s >= REPLICA_TIMEOUT_S:
                self._unresponsive_until_s[address] = now_s() + REPLICA_TIMEOUT_S
            raise
        self._unresponsive_until_s.pop(address, None)
        self._reports[address] = ReplicaReport(now_s(), description)
        self.source_groups |= {
            group.group: group.source_group for group in description.groups if group.HasField("source_group")
        }
        return description

    async def _describe(self, client: GroupClient, address: str, timeout_s: float) -> DescribeClusterResponse | None:
        """Return a replica's description, or None if it does not respond.

        A replica that timed out recently yields None immediately, unless `timeout_s` is longer than the standard
        timeout.
        """
        if timeout_s <= REPLICA_TIMEOUT_S and now_s() < self._unresponsive_until_s.get(address, 0.0):
            return None
        until_s = now_s() + min(timeout_s, CONNECT_RETRY_S_MAX)
        while True:
            try:
                return await self.fetch_description(client, address, timeout_s)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE or now_s() >= until_s:
                    return None
            await asyncio.sleep(CONNECT_RETRY_PAUSE_S)

    async def describe_group(
        self, client: GroupClient, timeout_s_min: float, timeout_s_max: float = 0.0
    ) -> dict[str, DescribeClusterResponse | None]:
        """Query all replicas of a group concurrently, and return their descriptions by address, with None for no
        response.

        A replica that is known to be slow gets more than `timeout_s_min`, if the time that it needs is within
        `timeout_s_max`.
        """

        def timeout_for(address: str) -> float:
            needed_s = client.probe_timeout_s(address, timeout_s_min)
            return needed_s if needed_s <= timeout_s_max else timeout_s_min

        addresses = client.addresses  # The list can change during the requests.
        descriptions = await asyncio.gather(
            *(self._describe(client, address, timeout_for(address)) for address in addresses)
        )
        return dict(zip(addresses, descriptions, strict=True))

    def last_report(self, address: str) -> ReplicaReport | None:
        """Return a replica's most recent report, or None if it never responded."""
        return self._reports.get(address)

    @property
    def newest_placement(self) -> PlacementSummary:
        """The newest assignment of accounts to groups that any replica has reported, as its version and its groups."""
        descriptions = (report.description for report in self._reports.values())
        newest = max(descriptions, key=lambda report: report.placement_epoch, default=DescribeClusterResponse())
        return PlacementSummary(
            newest.placement_epoch, frozenset(group.group for group in newest.groups if group.slots)
        )


def read_roles(description: DescribeClusterResponse, *, with_grants: bool = True) -> Roles | None:
    """Return the access-control roles in a cluster description, or None if a later release wrote them unreadably.

    Without `with_grants`, only the version and the policy are valid, and every description has them.
    """
    summary = b"" if with_grants else description.roles_summary
    try:
        return decode_roles(summary or description.roles)
    except msgspec.DecodeError:
        return None


async def add_private_cursors(
    description: DescribeClusterResponse, client: GroupClient, address: str, suffix: str, timeout_s: float
) -> None:
    """Add the private subscriptions with a suffix that a description omits for one group, as a replica reports them.

    Raises `grpc.aio.AioRpcError`.
    """
    if (group := find_group(description, client.group)) is not None and group.omits_subscriptions:
        request = DescribeClusterRequest(private_suffix=suffix, known_roles_version=GroupClient.known_roles_version)
        data = await client.call_replica(address, DESCRIBE_CLUSTER, request.SerializeToString(), timeout_s)
        if (complete := find_group(DescribeClusterResponse.FromString(data), client.group)) is not None:
            del group.subscriptions[:], group.consumers[:]
            group.consumers.extend(complete.consumers)
            group.subscriptions.extend(complete.subscriptions)
            group.omits_subscriptions = False


def find_group(description: DescribeClusterResponse | None, group: int) -> GroupDescription | None:
    """Return a group's entry in a cluster description, or None."""
    return next((entry for entry in description.groups if entry.group == group), None) if description else None


def find_replica(description: DescribeClusterResponse | None, group: int, address: str) -> ReplicaDescription | None:
    """Return the entry of the replica at `address` in a cluster description, or None."""
    group_entry = find_group(description, group) or GroupDescription()
    return next((replica for replica in group_entry.replicas if replica.address == address), None)


def is_leader(description: DescribeClusterResponse | None, group: int, address: str) -> bool:
    """Return whether the replica at `address` reports itself as the leader of `group`."""
    replica = find_replica(description, group, address)
    return replica is not None and replica.role == ReplicaRole.REPLICA_ROLE_LEADER


def includes_leader(group: int, descriptions: Mapping[str, DescribeClusterResponse | None]) -> bool:
    """Return whether a replica reports itself as the leader of `group`. `descriptions` is keyed by address."""
    return any(is_leader(description, group, address) for address, description in descriptions.items())


def collect_self_reports(
    group: int, descriptions: Mapping[str, DescribeClusterResponse | None]
) -> list[ReplicaDescription]:
    """Return each responding replica's entry for itself. `descriptions` is keyed by address."""
    replicas = (find_replica(description, group, address) for address, description in descriptions.items())
    return [replica for replica in replicas if replica is not None]


class VoterStatus(NamedTuple):
    """The voting replicas of a group, and those among them that have lost their data."""

    voters: tuple[str, ...]
    """The voters according to the replica with the newest log. Empty if they are not known."""
    empty: tuple[str, ...]
    """The voters that respond but have an empty log although others have records. Only a leader could refill them."""


def assess_voters(self_reports: Sequence[ReplicaDescription]) -> VoterStatus:
    """Determine a group's voters from the replicas' own reports.

    A replica whose log is not open yet lists no voters.
    """
    newest_replica = max(
        (replica for replica in self_reports if replica.last_log_index),
        key=lambda replica: (replica.term, replica.last_log_index),
        default=None,
    )
    voters = () if newest_replica is None else tuple(newest_replica.voters)
    empty_replicas = {replica.replica for replica in self_reports if replica.voters and not replica.last_log_index}
    return VoterStatus(voters, tuple(voter for voter in voters if voter in empty_replicas))


def diagnose_no_leader(group: int, descriptions: Mapping[str, DescribeClusterResponse | None]) -> Fault:
    """Return a fault that explains why a group has no leader and what the operator should do.

    `descriptions` is keyed by replica address, with None for a replica that did not respond.
    """
    self_reports = collect_self_reports(group, descriptions)
    voters, empty_voters = assess_voters(self_reports)
    down_voters = [voter for voter in voters if all(replica.replica != voter for replica in self_reports)]
    down_addresses = [address for address, description in descriptions.items() if description is None]
    count, responding_count = len(descriptions), len(descriptions) - len(down_addresses)
    unresponsive = ", ".join(down_addresses)
    if not responding_count:
        subject = f"its replica at {unresponsive} is" if count == 1 else f"its replicas at {unresponsive} are"
        message = (
            f"group {group} does not answer: {subject} unresponsive; start the replicas that are down, and restart "
            "any that hang"
        )
    elif (
        voters and 2 * (len(down_voters) + len(empty_voters)) >= len(voters) and (empty_voters or len(voters) != count)
    ):
        requirement = f"{len(voters) // 2 + 1} of the voters {', '.join(voters)} must be running with their data"
        problems = ", ".join(
            (
                *(f"{voter} is unresponsive" for voter in down_voters),
                *(f"{voter} has no data" for voter in empty_voters),
            )
        )
        remedy = "start the replicas that are down; if " if down_voters else "because "
        message = (
            f"group {group} has no leader: {requirement}, and {problems}; {remedy}too many are lost, `restore` a backup"
        )
    elif 2 * responding_count <= count:
        requirement = f"only {responding_count} of its {count} replicas can be reached, and {count // 2 + 1} are needed"
        message = f"group {group} has no leader: {requirement}; start the replicas that are down at {unresponsive}"
    else:
        message = f"group {group} has no leader yet, although enough of its replicas answer; retry shortly"
        if unresponsive:
            message += f"; if this persists, check {unresponsive}, which does not answer"
    return faults.unavailable(Reason.GROUP_UNREACHABLE, message)
