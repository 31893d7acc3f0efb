"""The `describe` and `settings` commands, which report a cluster's status and configuration."""

from collections.abc import Iterable, Iterator
from typing import Final

import click

from engine.core.format_pin import find_pinned_level
from engine.exit_codes import ExitCode, require
from operations.common.cluster_reader import ClusterReader
from operations.common.cluster_warnings import list_capacities, list_warnings, rank_capacities
from operations.common.connection import (
    enum_value_name,
    format_age,
    format_fault,
    format_unreachable_group,
    require_complete,
    unreachable_group_json,
)
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.values import format_timestamp
from operations.options.common import with_cluster
from postingengine.v1.admin_service_pb2 import (
    Capacity,
    DescribeClusterResponse,
    GroupDescription,
    ReadSettingsRequest,
    ReadSettingsResponse,
    ReplicaDescription,
    ReplicaEventKind,
    ReplicaRole,
    StandbyPlace,
)

COLUMNS: Final = (
    "group",
    "replica",
    "address",
    "role",
    "term",
    "last",
    "commit",
    "durable",
    "applied",
    "lag",
    "views lag",
    "metrics",
)

UNREACHABLE_LABEL: Final = "unreachable"
STARTING_LABEL: Final = "starting"
STANDBY_LABEL: Final = "standby"
REPLICA_STATUS_FIELDS: Final = (
    "term",
    "first_log_index",
    "last_log_index",
    "commit_index",
    "durable_index",
    "applied_index",
    "lag_records",
    "log_bytes",
    "next_position",
    "read_model_lag",
    "uptime_ms",
    "stale_ms",
    "sync_stall_ms",
)


@click.command()
@json_option
@with_cluster
def describe(cluster: ClusterReader, as_json: bool) -> None:
    """Show groups, replicas, leaders and lag.

    Lists each replica's role, term, log indexes, lag and metrics address. Unknown values are left blank. Also names
    the resource that is closest to its limit. Exits with CHECK_FAILED if a replica reports that accounts did not
    balance, and with INCOMPLETE if a group has no leader that responds.
    """
    description = cluster.description
    if as_json:
        print_json(_cluster_to_json(description, cluster))
    else:
        _print_description(description, cluster)
    require_no_balance_error(description.groups)
    require_complete(description.unreachable)


def require_no_balance_error(groups: Iterable[GroupDescription]) -> None:
    """Raise `EngineStopped(CHECK_FAILED)` if a replica of these groups reports that accounts did not balance."""
    for group in groups:
        for replica in group.replicas:
            message = f"replica {replica.replica} of group {group.group}: {replica.balance_error}"
            require(not replica.balance_error, ExitCode.CHECK_FAILED, message)


def _print_description(description: DescribeClusterResponse, cluster: ClusterReader) -> None:
    print_line(f"cluster {description.cluster_id}, placement epoch {description.placement_epoch}")
    groups_with_leader = {group.group for group in description.groups} - {
        group.group for group in description.unreachable
    }
    rows = [
        _format_replica_row(group, replica, group.group in groups_with_leader)
        for group in description.groups
        for replica in group.replicas
    ]
    print_table(COLUMNS, rows, numbers=COLUMNS[4:-1])
    reported_groups = [group for group in description.groups if _has_status(group)]
    for group in reported_groups:
        print_line(f"group {group.group}: {group.accounts} accounts, {group.open_reservations} open reservations")
    if reported_groups:
        print_line(
            "Account counts include the engine's own, which `audit` omits. Cross-group reservations count in "
            "each group."
        )
    for _, usage in rank_capacities(list_capacities(description))[:1]:
        print_line(f"fullest: {usage}")
    for unreachable_group in description.unreachable:
        print_line(f"missing: {format_unreachable_group(unreachable_group)}")
    _print_notes(description, cluster)


def _capacities_to_json(capacities: Iterable[Capacity]) -> dict[str, object]:
    return {capacity.resource: {"used": capacity.used, "limit": capacity.limit} for capacity in capacities}


def _print_notes(description: DescribeClusterResponse, cluster: ClusterReader) -> None:
    for unknown_group in cluster.unknown_groups:
        print_line(f"note: {unknown_group.fault.message}")
    for group in description.groups:
        for replica in group.replicas:
            if replica.HasField("last") or (replica.HasField("fault") and _has_status(group)):
                print_line(f"note: {_describe_unreachable_replica(replica)}")
    for group in description.groups:
        for note in _describe_standbys(group):
            print_line(f"note: {note}")
    for warning in list_warnings(description):
        print_line(f"note: {warning.text}")
    for address in (router for router, is_serving in cluster.routers.items() if not is_serving):
        print_line(f"note: the router at {address} does not serve requests")


def _has_status(group: GroupDescription) -> bool:
    """Return whether any replica of the group reported its status."""
    return any(_has_own_status(replica) for replica in group.replicas)


def _has_own_status(replica: ReplicaDescription) -> bool:
    """Return whether the replica reported its own status. A node knows only a few facts about its peers."""
    return bool(replica.version)


def _format_role(replica: ReplicaDescription) -> str:
    if replica.HasField("standby"):
        return STANDBY_LABEL
    return ReplicaRole.Name(replica.role).removeprefix("REPLICA_ROLE_").lower()


def _describe_standbys(group: GroupDescription) -> Iterator[str]:
    """Yield a note for each standby replica on how much of the primary cluster's log archive it has applied."""
    for replica in (candidate for candidate in group.replicas if candidate.HasField("standby")):
        progress, replica_name = replica.standby, f"replica {replica.replica} of group {group.group}"
        if progress.has_until:
            last_applied = f"{format_timestamp(progress.has_until)}, {progress.behind_ms / 1000:.1f} s ago"
            yield f"{replica_name} has all that was logged until {last_applied}"
        else:
            yield f"{replica_name} has not applied any of its archive yet"


def _describe_unreachable_replica(replica: ReplicaDescription) -> str:
    """Describe why a replica is unreachable, and its last known status."""
    if not replica.HasField("last"):
        return str(replica.fault.message)
    last_report = replica.last
    last_status = (
        f"{_format_role(last_report)} in term {last_report.term}, with log index {last_report.applied_index} applied"
    )
    return f"{replica.fault.message} (last response {format_age(replica.last_heard_ms)}: {last_status})"


def _format_replica_row(group: GroupDescription, replica: ReplicaDescription, has_leader: bool) -> list[str]:
    """Format a replica's table row, leaving unknown values blank. Lag is unknown if the group has no leader."""
    identity = [str(group.group), replica.replica, replica.address]
    values = dict.fromkeys(REPLICA_STATUS_FIELDS, "")
    if replica.HasField("fault"):
        role = UNREACHABLE_LABEL
    elif not _has_own_status(replica):
        role, values["durable_index"] = "", str(replica.durable_index or "")
    elif replica.role == ReplicaRole.REPLICA_ROLE_UNSPECIFIED:
        role, values["applied_index"] = STARTING_LABEL, str(replica.applied_index)
    else:
        role, values = _format_role(replica), {name: str(getattr(replica, name)) for name in REPLICA_STATUS_FIELDS}
        values["lag_records"] = values["lag_records"] if has_leader else ""
    indexes = ("last_log_index", "commit_index", "durable_index", "applied_index")
    cells = (values[name] for name in ("term", *indexes, "lag_records", "read_model_lag"))
    return [*identity, role, *cells, replica.metrics_address]


def _cluster_to_json(description: DescribeClusterResponse, cluster: ClusterReader) -> dict[str, object]:
    return {
        "cluster_id": description.cluster_id,
        "placement_epoch": description.placement_epoch,
        "unique_ids": description.unique_ids,
        "ledgers": [
            {"ledger": ledger.ledger, "code": ledger.code, "scale": ledger.scale} for ledger in description.ledgers
        ],
        "groups": [_group_to_json(group) for group in description.groups],
        "differences": list(description.differences),
        "missing": [unreachable_group_json(unreachable) for unreachable in description.unreachable],
        "routers": [{"address": address, "serves": serves} for address, serves in cluster.routers.items()],
        "router_capacities": _capacities_to_json(description.router_capacities),
    }


def _group_to_json(group: GroupDescription) -> dict[str, object]:
    has_status = _has_status(group)
    return {
        "group": group.group,
        "leader": group.leader,
        "pinned_format_level": find_pinned_level(group.subscriptions),
        "slots": [[slot_range.first, slot_range.last] for slot_range in group.slots],
        "accounts": group.accounts if has_status else None,
        "open_reservations": group.open_reservations if has_status else None,
        "replicas": [_replica_to_json(replica) for replica in group.replicas],
    }


def _replica_to_json(replica: ReplicaDescription) -> dict[str, object]:
    is_described = _has_own_status(replica)
    return {
        "replica": replica.replica,
        "address": replica.address,
        "metrics_address": replica.metrics_address,
        "fault": format_fault(replica.fault) if replica.HasField("fault") else None,
        "role": _format_role(replica),
        **{name: getattr(replica, name) if is_described else None for name in REPLICA_STATUS_FIELDS},
        "version": replica.version,
        "format_level": replica.format_level or None,
        "clock_ahead_ms": replica.clock_ahead_ms if is_described else None,
        "clock_warning": replica.clock_warning,
        "shortage": replica.shortage,
        "reused_ids": replica.reused_ids,
        "capacities": _capacities_to_json(replica.capacities),
        "damage": replica.damage,
        "key_error": replica.key_error,
        "balance_error": replica.balance_error,
        "copying": replica.copying,
        "standby": _standby_to_json(replica.standby) if replica.HasField("standby") else None,
        "voters": list(replica.voters),
        "backup_as_of": format_timestamp(replica.backup_as_of) if replica.backup_as_of else None,
        "events": [
            {"kind": enum_value_name(ReplicaEventKind, event.kind).lower(), "age_ms": event.age_ms}
            for event in replica.events
        ],
        "last": _last_status_to_json(replica) if replica.HasField("last") else None,
    }


def _standby_to_json(progress: StandbyPlace) -> dict[str, object]:
    return {"has_until": format_timestamp(progress.has_until), "behind_ms": progress.behind_ms, "stays": progress.stays}


def _last_status_to_json(replica: ReplicaDescription) -> dict[str, object]:
    last_report = replica.last
    status = {"role": _format_role(last_report), "term": last_report.term, "applied_index": last_report.applied_index}
    return {"heard_ms_ago": replica.last_heard_ms, **status}


@click.command()
@json_option
@with_cluster
def settings(cluster: ClusterReader, as_json: bool) -> None:
    """Show the cluster's settings and their history.

    The history shows who changed each setting, when, and from which value. Settings are stored in the replicated log.
    cluster.yml only supplies the initial values of a new cluster, so the command notes where the file now differs.
    """
    response, differences = cluster.call("ReadSettings", ReadSettingsRequest()), cluster.description.differences
    if as_json:
        print_json(_settings_to_json(response) | {"differences": list(differences)})
        return
    print_table(["setting", "value"], [(setting.name, setting.value) for setting in response.settings])
    print_line("")
    changes = [change for change in response.history if change.changed_by]
    for initial_change in (change for change in response.history[:1] if not change.changed_by):
        print_line(f"The first settings came from cluster.yml at {format_timestamp(initial_change.timestamp)}.")
    if changes:
        rows = [
            (format_timestamp(change.timestamp), change.name, change.before, change.after, change.changed_by)
            for change in changes
        ]
        print_table(["changed", "setting", "from", "to", "by"], rows)
    for difference in differences:
        print_line(f"note: {difference}")


def _settings_to_json(response: ReadSettingsResponse) -> dict[str, object]:
    return {
        "settings": {setting.name: setting.value for setting in response.settings},
        "history": [
            {
                "time": format_timestamp(change.timestamp),
                "by": change.changed_by or None,
                "setting": change.name,
                "from": change.before or None,
                "to": change.after,
                "log_index": change.log_index,
            }
            for change in response.history
        ],
        "group": response.read_at.group,
    }
