"""The `upgrade` command, which restarts a cluster's processes one at a time with the installed version."""

import asyncio
import shlex
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final, NamedTuple

import click

from cli.admin.replicas import transfer_leadership
from cli.cluster.preflight import find_omitted_members, find_restart_problems, wait_until_spare
from cli.cluster.up import reload_cluster
from cli.cluster.upgrade_steps import find_required_steps, read_policy
from engine.config import ClusterConfig, split_address
from engine.core.format_pin import find_pinned_level
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.process.process import installed_version
from engine.rpc.grpc.server import CAUGHT_UP
from engine.service.health.store_size import is_store_limit
from engine.upgrade_gate.levels import FORMAT_LEVEL
from operations.common.cluster_file import load_folder_config
from operations.common.cluster_reader import cluster_reader
from operations.common.cluster_warnings import get_voters
from operations.common.connection import Server, wait_until_serving
from operations.common.output import print_line
from operations.common.reversible_upgrade import (
    choose_pin_level,
    delete_pin,
    describe_pin,
    find_release_problem,
    find_router_problem,
    list_finalizable_pins,
    pin_formats,
)
from operations.common.target import ClusterTarget
from operations.local_cluster.up_state import (
    LOGS_FOLDER,
    find_supervisor_pid,
    read_running_cluster,
)
from operations.options.common import server_options
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
)

RESTART_S_MAX: Final = 3600.0
"""Timeout for one process to restart. It is long because a store of a billion transfers takes minutes to load."""
SPARE_LEADER_TIMEOUT_S: Final = 2.0
"""How long the pre-upgrade check waits until a group could keep its majority without its leader.

A new leader needs a moment to contact its followers.
"""
POLL_INTERVAL_S: Final = 0.2
_NOT_RESTARTED: Final = (
    "the remaining processes were not restarted. Fix the cause, and run this command again to continue"
)


class UpgradeChecks(NamedTuple):
    """The result of the checks before an upgrade: reasons to refuse it, and notes for the operator."""

    refused: list[str]
    notes: list[str]


@click.command()
@click.option(
    "--check",
    "only_checks",
    is_flag=True,
    help="Only report problems that would block the upgrade, without restarting anything.",
)
@click.option(
    "--restart",
    metavar="COMMAND",
    help="Command that restarts one process, for clusters that `up` does not run. It receives the arguments "
    "`node GROUP REPLICA HOST` or `router NUMBER HOST`.",
)
@click.option(
    "--reversible",
    is_flag=True,
    help="Write nothing that the running release cannot read until --finalize, so that you can roll back.",
)
@click.option(
    "--no-restart",
    is_flag=True,
    help="With --reversible: only prepare the cluster, because another tool restarts the processes afterwards.",
)
@click.option(
    "--finalize",
    is_flag=True,
    help="End a reversible upgrade and allow the new formats. No rollback is possible afterwards.",
)
@server_options
def upgrade(
    target: ClusterTarget, only_checks: bool, restart: str | None, reversible: bool, no_restart: bool, finalize: bool
) -> None:
    """Upgrade the cluster with a rolling restart.

    The cluster must run the previous release, or this one.

    Install the new version on every machine first. The command then restarts one process at a time, and waits for each
    replica to catch up before it restarts the next. A group's leader goes last, after it has transferred leadership to
    a replica that can serve.

    If the command is interrupted or a process fails to start, the remaining processes keep running unchanged. Run it
    again to continue.

    To roll back a reversible upgrade, install the previous version again and run its `upgrade` command.
    """
    if finalize and (reversible or no_restart):
        raise click.UsageError("--finalize ends a reversible upgrade: pass it without --reversible and --no-restart")
    if no_restart and (restart or not reversible):
        raise click.UsageError("--no-restart needs --reversible, and cannot be combined with --restart")
    if finalize:
        _finalize(target, only_checks=only_checks)
        return
    if no_restart:
        _make_reversible(target, only_checks=only_checks)
        return
    config, target_version = load_folder_config(target.folder), installed_version()
    supervisor = find_supervisor_pid(target.folder / LOGS_FOLDER)
    _require_restartable(target, config, target_version, supervisor, restart, only_checks=only_checks)
    if reversible:
        _make_reversible(target, only_checks=only_checks)
    if only_checks:
        print_line(f"Nothing stands in the way: all would be restarted with version {target_version}.")
        return
    if supervisor is not None:
        _restart_under_supervisor(target, config, target_version)
    else:
        with target.connect() as server:
            _restart_all(server, target, config, shlex.split(restart or ""), target_version)
    print_line(f"All processes run version {target_version}.")
    if reversible:
        print_line("To keep it, run `posting-engine upgrade --finalize`.")
        print_line("To roll back, install the previous version and run its `posting-engine upgrade`.")


def _make_reversible(target: ClusterTarget, *, only_checks: bool) -> None:
    with target.connect() as server:
        level = choose_pin_level(server)
        if not only_checks:
            pin_formats(server, level)
    print_line(f"The cluster {'would keep' if only_checks else 'keeps'} to format level {level} until --finalize.")
    if level == FORMAT_LEVEL:
        print_line("note: the cluster already uses this version's formats, so it cannot return to a lower level")


def _finalize(target: ClusterTarget, *, only_checks: bool) -> None:
    with target.connect() as server:
        pins = list_finalizable_pins(server, installed_version())
        for name in () if only_checks else pins:
            delete_pin(server, name)
    if not pins:
        print_line("No reversible upgrade is open, so there is nothing to finalize.")
    elif only_checks:
        print_line("The upgrade can be finalized.")
    else:
        print_line("The upgrade is final. The cluster may now use the new formats, and cannot be rolled back.")


def _require_restartable(
    target: ClusterTarget,
    config: ClusterConfig,
    target_version: str,
    supervisor: int | None,
    restart: str | None,
    *,
    only_checks: bool,
) -> None:
    """Print the notes of the checks before an upgrade, and raise `EngineStopped` if a check fails."""
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        checks = check_upgrade(cluster.description, target_version)
        for address in () if checks.refused else (router.grpc for router in config.routers):
            with Server(address, target.deadline, target.credentials()) as router:
                checks.refused.extend(filter(None, [find_router_problem(router)]))
        checks.refused.extend(find_omitted_members(config, cluster.description))
        checks.refused.extend(find_required_steps(config, read_policy(cluster)))
        groups = () if checks.refused else cluster.description.groups
        checks.refused.extend(
            filter(
                None, [_wait_until_spare(section, section.leader, target, SPARE_LEADER_TIMEOUT_S) for section in groups]
            )
        )
    no_restarter = (
        f"`posting-engine up` is not running for {target.folder} on this machine: pass --restart with a command that "
        "restarts a process"
    )
    if supervisor is None and restart is None:
        (checks.notes if only_checks else checks.refused).append(no_restarter)
    if supervisor is not None:  # This also covers replicas that are down and cannot report a problem.
        running_cluster = read_running_cluster(target.folder / LOGS_FOLDER, supervisor)
        checks.refused.extend(islice(find_restart_problems(config, running_cluster, config.groups), 1))
    for note in checks.notes:
        print_line(f"note: {note}")
    if checks.refused:
        raise EngineStopped(ExitCode.REFUSED, "nothing is restarted: " + "; ".join(checks.refused))


def _restart_under_supervisor(target: ClusterTarget, config: ClusterConfig, target_version: str) -> None:
    """Make `up` restart every process, and check that each then runs `target_version`."""
    start_s = time.monotonic()
    reload_cluster(target.folder)
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        description = cluster.description
    if stale_replicas := find_unrestarted_replicas(description, time.monotonic() - start_s):
        problem = (
            f"the upgrade is incomplete: {' and '.join(stale_replicas)} kept running without a restart, for example "
            "because a new group was being loaded"
        )
        raise EngineStopped(ExitCode.INCOMPLETE, f"{problem}: run this again")
    for group in description.groups:
        for replica in group.replicas:
            require_version(replica, group.group, target_version)
    for router in config.routers:
        require_router_version(router.grpc, target, target_version)


def check_upgrade(description: DescribeClusterResponse, version: str) -> UpgradeChecks:
    """Check whether every process can be restarted in turn while the cluster keeps serving."""
    if problem := find_release_problem(description):
        return UpgradeChecks([problem], [])
    checks = UpgradeChecks([], list(filter(None, [describe_pin(description)])))
    for group in description.groups:
        checks.refused.extend(_find_group_problems(group))
        if (count := len(_get_quorum_members(group))) <= 2:
            size = "one replica" if count == 1 else "two replicas, and needs both"
            checks.notes.append(f"group {group.group} has {size}: its callers wait while one restarts")
        if (pinned_level := find_pinned_level(group.subscriptions)) is not None and pinned_level <= FORMAT_LEVEL:
            continue  # A newer release may be rolled back to this one.
        for replica in group.replicas:
            if replica.format_level > FORMAT_LEVEL or _parse_version(replica.version) > _parse_version(version):
                problem = f"replica {replica.replica} of group {group.group} runs version {replica.version}"
                checks.refused.append(
                    f"{problem}, but the installed version {version} may be unable to read that replica's data: "
                    "install at least the replica's version"
                )
    return checks


def find_unrestarted_replicas(description: DescribeClusterResponse, elapsed_s: float) -> list[str]:
    """Return the names of replicas whose uptime exceeds `elapsed_s`, the duration of the upgrade."""
    return [
        f"replica {replica.replica} of group {group.group}"
        for group in description.groups
        for replica in group.replicas
        if replica.uptime_ms / 1000 > elapsed_s
    ]


def require_version(replica: ReplicaDescription, group: int, installed: str) -> None:
    """Raise `EngineStopped` if a restarted replica runs a different version than this command."""
    if replica.version not in {"", installed}:
        problem = f"replica {replica.replica} of group {group} was restarted with version {replica.version}"
        raise _build_version_error(problem, installed)


def require_router_version(address: str, target: ClusterTarget, installed: str) -> None:
    """Raise `EngineStopped` unless a router reports the installed version within the deadline.

    The check is retried because the router's previous process may still respond for a while.
    """
    deadline_s, request = time.monotonic() + target.deadline, DescribeClusterRequest(return_partial_success=True)
    with Server(address, target.deadline, target.credentials()) as router:
        while (running_version := router.call(router.admin.DescribeCluster, request).router_version) != installed:
            if time.monotonic() > deadline_s:
                raise _build_version_error(f"the router at {address} runs version {running_version}", installed)
            time.sleep(POLL_INTERVAL_S)


def _build_version_error(problem: str, installed: str) -> EngineStopped:
    remedy = "install this version where that process is started, restart any `up` that runs it, then run this again"
    return EngineStopped(ExitCode.INCOMPLETE, f"{problem}, but this command is version {installed}: {remedy}")


def _get_quorum_members(group: GroupDescription) -> list[str]:
    """Return the names of a group's voting replicas, or of all its replicas if the voters are unknown.

    A replica that has never responded is named by its address.
    """
    return get_voters(group) or [replica.replica or replica.address for replica in group.replicas]


def _find_group_problems(group: GroupDescription) -> Iterator[str]:
    name, voters = f"group {group.group}", _get_quorum_members(group)
    unresponsive = [
        voter for voter in voters if not any(member.version for member in group.replicas if member.replica == voter)
    ]
    if unresponsive and 2 * (len(voters) - len(unresponsive) - 1) <= len(voters):
        cause = f"{' and '.join(unresponsive)} {'is' if len(unresponsive) == 1 else 'are'} silent"
        effect = "would stop with one more replica down" if 2 * len(unresponsive) < len(voters) else "has no majority"
        yield f"{name} {effect}, because {cause}: start the missing replicas first"
    elif not group.leader and not any(member.HasField("standby") for member in group.replicas):
        yield f"{name} has no leader: see `posting-engine describe`"
    for replica in group.replicas:
        replica_name = f"replica {replica.replica} of {name}"
        if replica.copying:
            yield f"{replica_name} {replica.copying}: wait until the new group has its accounts"
        if replica.damage:
            problem = (
                f"{replica_name} is damaged, and may not start again: stop it, name an empty folder in cluster.yml"
            )
            yield f"{problem}, and run `posting-engine replace --group {group.group} --replica {replica.replica}`"
        if replica.shortage and not is_store_limit(
            replica.shortage
        ):  # A raised limit takes effect only after a restart.
            yield f"{replica_name} is low on storage: {replica.shortage}"


def _parse_version(version: str) -> tuple[int, ...]:
    """Parse a version into its numbers for comparison. The result is empty if it has none."""
    return tuple(int(component) for component in version.split("+", maxsplit=1)[0].split(".") if component.isdigit())


def _restart_all(
    server: Server, target: ClusterTarget, config: ClusterConfig, command: list[str], installed: str
) -> None:
    """Restart every process by running the operator's `--restart` command.

    This is for a cluster that `posting-engine up` does not supervise.
    """
    for section in config.groups:
        names = [member.id for member in section.replicas]
        restarted_names: list[str] = []
        while remaining_names := [name for name in names if name not in restarted_names]:
            group = _describe_group(server, section.group)
            name = next((candidate for candidate in remaining_names if candidate != group.leader), remaining_names[0])
            problem = _wait_until_spare(group, name, target, target.deadline)
            require(not problem, ExitCode.REFUSED, f"{problem}; {_NOT_RESTARTED}")
            if name == group.leader and (successor := choose_next_leader(group, restarted_names)):
                transfer_leadership(server, successor, section.group)
            replica = next(member for member in section.replicas if member.id == name)
            start_s = time.monotonic()
            _run_restart_command([*command, "node", str(section.group), name, split_address(replica.grpc)[0]])
            replica_name = f"replica {name} of group {section.group}"
            with _report_if_slow(f"{replica_name} to start again, now that --restart has finished", target.deadline):
                status = _wait_until_restarted(server, section.group, name, start_s)
            with _report_if_slow(f"{replica_name} to catch up: `describe` shows its progress", target.deadline):
                # A standby only advances with its archive, which may be idle, so just wait until it serves.
                _wait_for_health(replica.grpc, target, CAUGHT_UP if config.standby is None else "")
            require_version(status, section.group, installed)
            restarted_names.append(name)
            print_line(f"{replica_name} is restarted")
    for router_number, router in enumerate(config.routers):
        _run_restart_command([*command, "router", str(router_number), split_address(router.grpc)[0]])
        with _report_if_slow(f"router {router_number} to serve", target.deadline):
            _wait_for_health(router.grpc, target, "")
        require_router_version(router.grpc, target, installed)
        print_line(f"router {router_number} is restarted")


def _wait_until_spare(group: GroupDescription, replica: str, target: ClusterTarget, timeout_s: float) -> str:
    leader_addresses = [member.address for member in group.replicas if member.replica == group.leader]
    return asyncio.run(wait_until_spare(group.group, replica, leader_addresses, target.credentials(), timeout_s))


@contextmanager
def _report_if_slow(subject: str, after_s: float) -> Iterator[None]:
    """Print what the command is waiting for if the block takes longer than `after_s`."""
    message = f"Waiting, for up to an hour, for {subject}. Press Ctrl-C to skip the remaining restarts."
    timer = threading.Timer(after_s, click.echo, [message], {"err": True})
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def choose_next_leader(group: GroupDescription, restarted_replicas: list[str]) -> str:
    """Return a healthy, already restarted voter to take over leadership.

    The result is empty if there is none. The leader then attempts its own handover when it stops.
    """
    healthy = {
        replica.replica
        for replica in group.replicas
        if not (replica.clock_warning or replica.shortage or replica.damage)
    }
    return next((name for name in reversed(restarted_replicas) if name in healthy and name in get_voters(group)), "")


def _run_restart_command(command: list[str]) -> None:
    try:
        process = subprocess.run(command, check=False)
    except OSError as error:
        raise EngineStopped(
            ExitCode.USAGE, f"the restart command {command[0]} cannot be run ({error.strerror}): correct --restart"
        ) from error
    if process.returncode:
        problem = f"`{shlex.join(command)}` exited with status {process.returncode}"
        raise EngineStopped(ExitCode.REFUSED, f"{problem}: {_NOT_RESTARTED}")


def _wait_until_restarted(server: Server, group: int, name: str, start_s: float) -> ReplicaDescription:
    """Wait until the replica reports an uptime shorter than the time since `start_s`, and return its status."""
    while True:
        status = next(
            (replica for replica in _describe_group(server, group).replicas if replica.replica == name),
            ReplicaDescription(),
        )
        elapsed_s = time.monotonic() - start_s
        if status.version and status.uptime_ms / 1000 < elapsed_s:
            return status
        if elapsed_s > RESTART_S_MAX:
            problem = f"replica {name} of group {group} was not started again"
            raise EngineStopped(ExitCode.REFUSED, f"{problem}: see its log; the remaining processes were not restarted")
        time.sleep(POLL_INTERVAL_S)


def _wait_for_health(address: str, target: ClusterTarget, condition: str) -> None:
    try:
        asyncio.run(asyncio.wait_for(wait_until_serving(address, target.credentials(), condition), RESTART_S_MAX))
    except TimeoutError:
        problem = f"{address} is not serving requests after its restart"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{problem}: {_NOT_RESTARTED}") from None


def _describe_group(server: Server, group: int) -> GroupDescription:
    request = DescribeClusterRequest(return_partial_success=True)
    groups = server.call(server.admin.DescribeCluster, request).groups
    return next((description for description in groups if description.group == group), GroupDescription(group=group))
