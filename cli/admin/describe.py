"""`posting-engine describe`: groups, replicas, leaders, indexes and lag."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from apps.common.cluster_file import FILE_NAME
from apps.common.cluster_reader import ClusterReader
from apps.common.connection import age_text, fault_sentence, missing_json, missing_sentence, require_complete
from apps.common.output import json_option, print_json, print_table, say
from apps.common.values import time_text
from cli.cluster.up_state import write_atomically
from cli.options import config_option, folder_option, with_cluster
from engine.config import (
    ADDED_SINCE,
    ClusterConfig,
    ReplicaConfig,
    RouterConfig,
    SecurityConfig,
    load_config,
    metrics_address,
    split_address,
)
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    ReadSettingsRequest,
    ReadSettingsResponse,
    ReplicaDescription,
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

OUT_OF_REACH: Final = "unreachable"
STARTING: Final = "starting"
STANDBY: Final = "standby"
BEHIND_MS_MAX: Final = 10_000
FIGURES: Final = (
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
)


@click.command()
@json_option
@with_cluster
def describe(cluster: ClusterReader, as_json: bool) -> None:
    """Show the cluster: each group's replicas with role, term, log indexes and lag, and where their metrics are.

    What is not known is left out. Ends with INCOMPLETE where a group has no leader that answers.
    """
    answer = cluster.description
    if as_json:
        print_json(_json(answer, cluster))
    else:
        _print(answer, cluster)
    require_complete(answer.unreachable)


def _print(answer: DescribeClusterResponse, cluster: ClusterReader) -> None:
    say(f"cluster {answer.cluster_id}, placement epoch {answer.placement_epoch}")
    led = {one.group for one in answer.groups} - {one.group for one in answer.unreachable}
    rows = [_row(group, replica, group.group in led) for group in answer.groups for replica in group.replicas]
    print_table(COLUMNS, rows, numbers=COLUMNS[4:-1])
    known = [group for group in answer.groups if _is_known(group)]
    for group in known:
        say(f"group {group.group}: {group.accounts} accounts, {group.open_reservations} open reservations")
    if known:
        say("Accounts count with the engine's own, which `audit` leaves out; a reservation between groups, in each.")
    for missing in answer.unreachable:
        say(f"missing: {missing_sentence(missing)}")
    for elsewhere in cluster.elsewhere:
        say(f"note: {elsewhere.fault.message}")
    for group in answer.groups:
        for replica in group.replicas:
            if replica.HasField("last") or (replica.HasField("fault") and _is_known(group)):
                say(f"note: {_silence(replica)}")
    for group in answer.groups:
        for said in (*_standbys(group), *_warnings(group)):
            say(f"note: {said}")
    for address in (one for one, answers in cluster.routers.items() if not answers):
        say(f"note: the router at {address} does not serve")
    for difference in answer.differences:
        if not difference.startswith(ADDED_SINCE):  # `up` and `settings` tell of it
            say(f"note: {difference}")


def _is_known(group: GroupDescription) -> bool:
    """Whether any replica reported what the group holds."""
    return any(_is_described(one) for one in group.replicas)


def _is_described(replica: ReplicaDescription) -> bool:
    """Whether a replica spoke for itself: of its peers, a node knows little."""
    return bool(replica.version)


def _role(replica: ReplicaDescription) -> str:
    if replica.HasField("standby"):
        return STANDBY
    return ReplicaRole.Name(replica.role).removeprefix("REPLICA_ROLE_").lower()


def _standbys(group: GroupDescription) -> Iterator[str]:
    """Say how far each standby is."""
    for replica in (one for one in group.replicas if one.HasField("standby")):
        place, whose = replica.standby, f"replica {replica.replica} of group {group.group}"
        if place.has_until:
            behind = f"{time_text(place.has_until)}, {place.behind_ms / 1000:.1f} s ago"
            yield f"{whose} has all that was logged until {behind}"
        else:
            yield f"{whose} has nothing yet of the archive that it follows"
        if place.stays:
            yield f"{whose} stays there: {place.stays}"


def _silence(replica: ReplicaDescription) -> str:
    """Say why a replica does not answer, and what its last answer was."""
    if not replica.HasField("last"):
        return str(replica.fault.message)
    last = replica.last
    was = f"{_role(last)} in term {last.term}, with log index {last.applied_index} applied"
    return f"{replica.fault.message} (heard {age_text(replica.last_heard_ms)}: {was})"


def _warnings(group: GroupDescription) -> list[str]:
    """Return what the replicas of a group say is wrong with them."""
    found = []
    for replica in group.replicas:
        whose = f"replica {replica.replica} of group {group.group}"
        found += [replica.clock_warning] if replica.clock_warning else []
        found += [f"{whose}: {one}" for one in (replica.shortage, replica.damage, replica.copying) if one]
    versions = sorted({one.version for one in group.replicas} - {""})
    mixed = [f"group {group.group} runs versions {' and '.join(versions)}: end its upgrade"] * (len(versions) > 1)
    return found + _left_behind(group) + mixed + _without_vote(group) + _vote_without_replica(group)


def _left_behind(group: GroupDescription) -> list[str]:
    """Name those that answer here and have long not been level with a leader that answers, too."""
    if not any(one.role == ReplicaRole.REPLICA_ROLE_LEADER for one in group.replicas):
        return []
    return [
        f"replica {one.replica} of group {group.group} has been behind its leader for "
        f"{one.stale_ms // 1000} s: if it gets no further, see to the line between their `peer` addresses"
        for one in group.replicas
        if one.stale_ms > BEHIND_MS_MAX and one.role != ReplicaRole.REPLICA_ROLE_LEADER
    ]


def _without_vote(group: GroupDescription) -> list[str]:
    """Name the replicas that decide nothing, by their leader's word. One command is for all: it takes the votes of
    those whom it leaves out."""
    voters = voters_of(group)
    without = [one.replica for one in group.replicas if voters and one.replica not in {"", *voters}]
    return [
        f"replica {name} of group {group.group} has no vote: it gets one by "
        f"`posting-engine replicas {' '.join([*voters, *without])} --group {group.group}`"
        for name in without
    ]


def _vote_without_replica(group: GroupDescription) -> list[str]:
    """Name those that still decide though cluster.yml has them no longer: the group needs them as if they were down."""
    names = [one.replica for one in group.replicas]
    others = " ".join(name for name in names if name in voters_of(group))
    return [
        f"replica {voter} of group {group.group} has a vote and is not in cluster.yml: put it back, or run "
        f"`posting-engine replicas {others} --group {group.group}`"
        for voter in voters_of(group)
        if voter not in names
    ]


def voters_of(group: GroupDescription) -> list[str]:
    """Return who decides, by the leader's word; nobody where that is not known."""
    return next((list(one.voters) for one in group.replicas if one.replica == group.leader), [])


def _row(group: GroupDescription, replica: ReplicaDescription, led: bool) -> list[str]:
    """Leave out what nobody said: without a leader, nobody knows how far a replica is behind."""
    place = [str(group.group), replica.replica, replica.address]
    figures = dict.fromkeys(FIGURES, "")
    if replica.HasField("fault"):
        role = OUT_OF_REACH
    elif not _is_described(replica):
        role, figures["durable_index"] = "", str(replica.durable_index or "")
    elif replica.role == ReplicaRole.REPLICA_ROLE_UNSPECIFIED:
        role, figures["applied_index"] = STARTING, str(replica.applied_index)
    else:
        role, figures = _role(replica), {name: str(getattr(replica, name)) for name in FIGURES}
        figures["lag_records"] = figures["lag_records"] if led else ""
    shown = ("term", "last_log_index", "commit_index", "durable_index", "applied_index", "lag_records")
    return [*place, role, *(figures[name] for name in shown), figures["read_model_lag"], replica.metrics_address]


def _json(answer: DescribeClusterResponse, cluster: ClusterReader) -> dict[str, object]:
    return {
        "cluster_id": answer.cluster_id,
        "placement_epoch": answer.placement_epoch,
        "ledgers": [{"ledger": one.ledger, "code": one.code, "scale": one.scale} for one in answer.ledgers],
        "groups": [_group_json(group) for group in answer.groups],
        "differences": list(answer.differences),
        "missing": [missing_json(one) for one in answer.unreachable],
        "routers": [{"address": address, "serves": serves} for address, serves in cluster.routers.items()],
    }


def _group_json(group: GroupDescription) -> dict[str, object]:
    known = _is_known(group)
    return {
        "group": group.group,
        "leader": group.leader,
        "slots": [[one.first, one.last] for one in group.slots],
        "accounts": group.accounts if known else None,
        "open_reservations": group.open_reservations if known else None,
        "replicas": [_replica_json(replica) for replica in group.replicas],
    }


def _replica_json(replica: ReplicaDescription) -> dict[str, object]:
    is_described = _is_described(replica)
    return {
        "replica": replica.replica,
        "address": replica.address,
        "metrics_address": replica.metrics_address,
        "fault": fault_sentence(replica.fault) if replica.HasField("fault") else None,
        "role": _role(replica),
        **{name: getattr(replica, name) if is_described else None for name in FIGURES},
        "version": replica.version,
        "clock_ahead_ms": replica.clock_ahead_ms if is_described else None,
        "clock_warning": replica.clock_warning,
        "shortage": replica.shortage,
        "damage": replica.damage,
        "copying": replica.copying,
        "standby": _standby_json(replica.standby) if replica.HasField("standby") else None,
        "voters": list(replica.voters),
        "last": _last_json(replica) if replica.HasField("last") else None,
    }


def _standby_json(place: StandbyPlace) -> dict[str, object]:
    return {"has_until": time_text(place.has_until), "behind_ms": place.behind_ms, "stays": place.stays}


def _last_json(replica: ReplicaDescription) -> dict[str, object]:
    last = replica.last
    figures = {"role": _role(last), "term": last.term, "applied_index": last.applied_index}
    return {"heard_ms_ago": replica.last_heard_ms, **figures}


# `posting-engine targets`: where Prometheus finds the metrics of a cluster.

JOB: Final = "posting-engine"
"""Which the rules of monitoring/alerts.yml ask for, whatever the scrape configuration is called."""
EVERYWHERE: Final = ("0.0.0.0", "::")

Target = dict[str, list[str] | dict[str, str]]


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), required=False)
@folder_option
@config_option
def targets(file: Path | None, folder: Path, config_path: Path | None) -> None:
    """Write Prometheus's targets of a cluster, from its cluster.yml: into FILE, or to the terminal.

    Prometheus reads FILE by `file_sd_configs`, and again when it changes: see monitoring/prometheus.yml. Its labels are
    cluster, and group and replica, or router; those of a standby have standby, too.
    """
    path = config_path or folder / FILE_NAME
    config = load_config(path)
    found = list(targets_of(config))
    if not found:
        message = f"no process in {path} has a metrics address: give each one, such as metrics: 9100, and restart it"
        raise EngineStopped(ExitCode.CONFIG_INVALID, message)
    if file is None:
        print_json(found)
        return
    try:
        write_atomically(file, json.dumps(found, indent=2) + "\n")
    except OSError as error:
        raise EngineStopped(
            ExitCode.USAGE, f"{file} cannot be written ({error.strerror}): name another file"
        ) from error


def targets_of(config: ClusterConfig) -> Iterator[Target]:
    """Return a target for each process that serves metrics, as `file_sd_configs` wants them."""
    common = {"job": JOB, "cluster": config.cluster_id}
    if config.standby is not None:  # which has the id of the cluster that it follows, and no leader
        common["standby"] = "yes"
    if isinstance(config.security, SecurityConfig):
        common["__scheme__"] = "https"
    for group in config.groups:
        for replica in group.replicas:
            yield from _target(replica, common | {"group": str(group.group), "replica": replica.id})
    for number, router in enumerate(config.routers):
        yield from _target(router, common | {"router": str(number)})


def _target(section: ReplicaConfig | RouterConfig, labels: dict[str, str]) -> Iterator[Target]:
    address = metrics_address(section)
    if address is None:
        return
    host, port = split_address(address)
    if host in EVERYWHERE:  # it is reached where its API is
        address = f"{section.grpc.rpartition(':')[0]}:{port}"
    yield {"targets": [address], "labels": labels}


# `posting-engine settings`: what the cluster's log has settled, and how that came about.


@click.command()
@json_option
@with_cluster
def settings(cluster: ClusterReader, as_json: bool) -> None:
    """Show the settings that every replica obeys, who changed them, when, from what to what.

    They are in the log. cluster.yml gives a new cluster its first ones, and changes none: what differs is noted.
    """
    found, differences = cluster.ask("ReadSettings", ReadSettingsRequest()), cluster.description.differences
    if as_json:
        print_json(_settings_json(found) | {"differences": list(differences)})
        return
    print_table(["setting", "value"], [(one.name, one.value) for one in found.settings])
    say("")
    changes = [one for one in found.history if one.changed_by]
    for first in (one for one in found.history[:1] if not one.changed_by):
        say(f"The first settings came from cluster.yml at {time_text(first.timestamp)}.")
    if changes:
        rows = [(time_text(one.timestamp), one.name, one.before, one.after, one.changed_by) for one in changes]
        print_table(["changed", "setting", "from", "to", "by"], rows)
    for difference in differences:
        say(f"note: {difference}")


def _settings_json(found: ReadSettingsResponse) -> dict[str, object]:
    return {
        "settings": {one.name: one.value for one in found.settings},
        "history": [
            {
                "time": time_text(one.timestamp),
                "by": one.changed_by or None,
                "setting": one.name,
                "from": one.before or None,
                "to": one.after,
                "log_index": one.log_index,
            }
            for one in found.history
        ],
        "group": found.read_at.group,
    }
