"""Finds everything in a cluster's description that needs an operator, for `describe` and the console."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from engine.config import LEDGERS_ADDED_PREFIX
from operations.common.connection import enum_value_name
from operations.common.reversible_upgrade import describe_pin
from operations.common.subscription_status import list_subscriptions
from postingengine.v1.admin_service_pb2 import (
    Capacity,
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
    ReplicaEventKind,
    ReplicaRole,
)

LAG_MS_MAX: Final = 10_000
FILLING_PERCENT: Final = 80
"""The use of a resource from which it gets a warning, and above which `PostingEngineCapacityFilling` fires."""
CRASH_WARNING_MS: Final = 3_600_000
"""Time for which a replica's crash gets a warning."""
BALANCE_ERROR_SUMMARY: Final = "its accounts did not balance: run `posting-engine describe` for the details"
"""Replaces a replica's own message, which can contain accounts and amounts."""


class ClusterWarning(NamedTuple):
    """A problem, as a sentence without a period."""

    text: str
    is_severe: bool = False
    """Whether money or data is at risk, or writes are refused."""


class ReplicaHappening(NamedTuple):
    """A restart or an election."""

    age_ms: int
    group: int
    replica: str
    kind: str
    """One of "restarted", "crashed" and "elected"."""


def list_warnings(
    description: DescribeClusterResponse, *, with_subscriptions: bool = True, with_amounts: bool = True
) -> Iterator[ClusterWarning]:
    """Yield all warnings, apart from those about groups and processes that do not respond."""
    yield from list_capacity_warnings(list_capacities(description))
    for group in description.groups:
        yield from _warn_group(group, with_amounts=with_amounts)
    if pin_note := describe_pin(description):
        yield ClusterWarning(pin_note)
    for subscription in list_subscriptions(description) if with_subscriptions else ():
        yield from map(ClusterWarning, subscription.list_problems())
    for difference in description.differences:
        if not difference.startswith(LEDGERS_ADDED_PREFIX):  # `up` and `settings` report these differences.
            yield ClusterWarning(difference)


def list_replica_events(description: DescribeClusterResponse) -> list[ReplicaHappening]:
    """Return the recent restarts and elections that the responding replicas report, newest first."""
    return sorted(
        ReplicaHappening(
            event.age_ms, group.group, replica.replica, enum_value_name(ReplicaEventKind, event.kind).lower()
        )
        for group in description.groups
        for replica in group.replicas
        for event in replica.events
    )


def has_all_replica_events(description: DescribeClusterResponse) -> bool:
    """Return whether every replica has described itself, including its restarts and elections."""
    replicas = [replica for group in description.groups for replica in group.replicas]
    return bool(replicas) and all(replica.version for replica in replicas)


def list_capacities(description: DescribeClusterResponse) -> list[tuple[Capacity, str]]:
    """Return each limited resource with the name of its process."""
    return [(capacity, "the router") for capacity in description.router_capacities] + [
        (capacity, f"replica {replica.replica} of group {group.group}")
        for group in description.groups
        for replica in group.replicas
        for capacity in replica.capacities
    ]


def rank_capacities(capacities: Iterable[tuple[Capacity, str]]) -> list[tuple[int, str]]:
    """Return the percentage and a phrase for the fullest process of each resource, fullest first."""
    usages = dict[str, tuple[int, str]]()
    for capacity, process in sorted(capacities, key=lambda entry: -entry[0].used / max(1, entry[0].limit)):
        percent = 100 * capacity.used // max(1, capacity.limit)
        usage = f"{capacity.resource} at {percent}% ({capacity.used} of {capacity.limit}) in {process}"
        usages.setdefault(capacity.resource, (percent, usage))
    return list(usages.values())


def list_capacity_warnings(capacities: Iterable[tuple[Capacity, str]]) -> list[ClusterWarning]:
    """Return a warning for each resource that is filling."""
    usages = rank_capacities(capacities)
    return [ClusterWarning(usage, is_severe=percent >= 100) for percent, usage in usages if percent >= FILLING_PERCENT]


def _warn_group(group: GroupDescription, *, with_amounts: bool) -> Iterator[ClusterWarning]:
    for replica in group.replicas:
        yield from _warn_replica(
            replica, f"replica {replica.replica} of group {group.group}", with_amounts=with_amounts
        )
    if reused_ids := max((member.reused_ids for member in group.replicas), default=0):
        yield ClusterWarning(
            f"group {group.group} and another group have posted different transfers under one id (ids: {reused_ids}): "
            "list them with `posting-engine reconcile`, and make sure that cluster.yml has `unique_ids: true`",
            is_severe=True,
        )
    yield from map(ClusterWarning, _warn_lagging_replicas(group))
    if len(versions := sorted({member.version for member in group.replicas} - {""})) > 1:
        yield ClusterWarning(f"group {group.group} runs versions {' and '.join(versions)}: finish its upgrade")
    yield from map(ClusterWarning, _warn_non_voters(group) + _warn_unconfigured_voters(group))


def _warn_replica(replica: ReplicaDescription, name: str, *, with_amounts: bool) -> Iterator[ClusterWarning]:
    if replica.standby.stays:
        yield ClusterWarning(f"{name} stays there: {replica.standby.stays}", is_severe=True)
    if replica.clock_warning:
        yield ClusterWarning(replica.clock_warning)
    if replica.shortage:
        condition = "" if replica.role == ReplicaRole.REPLICA_ROLE_LEADER else " if this replica leads"
        yield ClusterWarning(f"{name}: {replica.shortage}; until then, writes are refused{condition}", is_severe=True)
    balance_error = replica.balance_error if with_amounts else replica.balance_error and BALANCE_ERROR_SUMMARY
    for problem in filter(None, (replica.damage, replica.key_error, balance_error)):
        yield ClusterWarning(f"{name}: {problem}", is_severe=True)
    if replica.copying:
        yield ClusterWarning(f"{name}: {replica.copying}")
    if replica.sync_stall_ms:
        yield ClusterWarning(
            f"{name}: its disk has not finished a sync for {replica.sync_stall_ms // 1000} s: check the disk and its "
            "I/O quota, and restart no other replica of the group",
            is_severe=True,
        )
    crashes = (event for event in replica.events if event.kind == ReplicaEventKind.REPLICA_EVENT_KIND_CRASHED)
    if crash_count := sum(event.age_ms < CRASH_WARNING_MS for event in crashes):
        times = "once" if crash_count == 1 else f"{crash_count} times"
        yield ClusterWarning(f"{name} has restarted after a crash {times} in the last hour: check its log")


def _warn_lagging_replicas(group: GroupDescription) -> list[str]:
    """Return a warning for each reachable replica that has lagged behind a reachable leader for too long."""
    if not any(replica.role == ReplicaRole.REPLICA_ROLE_LEADER for replica in group.replicas):
        return []
    return [
        f"replica {replica.replica} of group {group.group} has been behind its leader for "
        f"{replica.stale_ms // 1000} s: if it makes no progress, check the network between their `peer` addresses"
        for replica in group.replicas
        if replica.stale_ms > LAG_MS_MAX
        and not replica.sync_stall_ms
        and replica.role != ReplicaRole.REPLICA_ROLE_LEADER
    ]


def _warn_non_voters(group: GroupDescription) -> list[str]:
    """Return a warning for each replica that the leader does not list as a voter.

    The suggested command names every replica, because `replicas` removes the vote of any replica that it omits.
    """
    voters = get_voters(group)
    non_voters = [replica.replica for replica in group.replicas if voters and replica.replica not in {"", *voters}]
    return [
        f"replica {name} of group {group.group} has no vote: make it a voter with `posting-engine replicas "
        f"{' '.join([*voters, *non_voters])} --group {group.group}`"
        for name in non_voters
    ]


def _warn_unconfigured_voters(group: GroupDescription) -> list[str]:
    """Return a warning for each voter that is missing from cluster.yml. The quorum counts such a voter as down."""
    names = [replica.replica for replica in group.replicas]
    configured_voters = " ".join(name for name in names if name in get_voters(group))
    return [
        f"replica {voter} of group {group.group} has a vote and is not in cluster.yml: put it back, or run "
        f"`posting-engine replicas {configured_voters} --group {group.group}`"
        for voter in get_voters(group)
        if voter not in names
    ]


def get_voters(group: GroupDescription) -> list[str]:
    """Return the group's voters according to its leader, or an empty list if the leader is unknown."""
    return next((list(replica.voters) for replica in group.replicas if replica.replica == group.leader), [])
