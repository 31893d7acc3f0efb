"""`posting-engine upgrade`: one process after the other starts with the version that is installed now."""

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

from apps.common.cluster_file import config_of
from apps.common.cluster_reader import cluster_reader
from apps.common.connection import Server, until_serving
from apps.common.output import say
from apps.common.target import Target
from cli.admin.describe import voters_of
from cli.admin.replicas import hand_over
from cli.cluster.preflight import left_out, obstacles, why_needed
from cli.cluster.up import LOGS_FOLDER, reload_cluster
from cli.cluster.up_state import loads_anew, running_of, supervisor_of
from cli.options import server_options
from engine.config import ClusterConfig, split_address
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.rpc.process.process import installed_version
from engine.rpc.server import CAUGHT_UP
from engine.service.store_size import is_store_limit
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
)

RESTART_S_MAX: Final = 3600.0
"""A store of a thousand million transfers takes minutes to load."""
SPARED_S_MAX: Final = 2.0
"""A leader that is new needs a moment to hear of all."""
LOOK_S: Final = 0.2


class Found(NamedTuple):
    """What stands in the way of an upgrade, and what an operator should know."""

    refused: list[str]
    notes: list[str]


@click.command()
@click.option("--check", "only_checks", is_flag=True, help="Say what would be refused, and why; restart nothing.")
@click.option(
    "--restart",
    metavar="COMMAND",
    help="Where no `up` runs the cluster: what restarts one process. It gets `node GROUP REPLICA HOST`, or `router "
    "NUMBER HOST`, as further words.",
)
@server_options
def upgrade(target: Target, only_checks: bool, restart: str | None) -> None:
    """Restart the cluster process by process, each with the version that is installed by now.

    First install it on every machine. A group's leader comes last, once it has handed over to a replica that can serve;
    the next one is restarted when the last has what its group has. Interrupted, or ended by a process that does not
    start, the rest runs on as it was: run it again.
    """
    config, installed = config_of(target.folder), installed_version()
    supervisor = supervisor_of(target.folder / LOGS_FOLDER)
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        found = look_over(cluster.description, installed)
        found.refused.extend(left_out(config, cluster.description))
        groups = () if found.refused else cluster.description.groups
        found.refused.extend(filter(None, [_needed(one, one.leader, target, SPARED_S_MAX) for one in groups]))
    by_nobody = (
        f"no `posting-engine up` runs the cluster of {target.folder} here: say by --restart what restarts a process"
    )
    if supervisor is not None and not loads_anew(target.folder / LOGS_FOLDER, supervisor):
        words = f"the `up` that runs it, process {supervisor}, is of a version that starts processes with its own code"
        found.refused.append(f"{words}: stop it, and start it again, which upgrades all at once")
    elif supervisor is None and restart is None:
        (found.notes if only_checks else found.refused).append(by_nobody)
    if supervisor is not None:  # also of replicas that are down for it, and cannot say so
        running = running_of(target.folder / LOGS_FOLDER, supervisor)
        found.refused.extend(islice(obstacles(config, running, config.groups), 1))
    for note in found.notes:
        say(f"note: {note}")
    if found.refused:
        raise EngineStopped(ExitCode.REFUSED, "nothing is restarted: " + "; ".join(found.refused))
    if only_checks:
        say(f"Nothing stands in the way: all would be restarted with version {installed}.")
        return
    if supervisor is not None:
        began_s = time.monotonic()
        reload_cluster(target.folder)
        with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
            described = cluster.description
        if left := not_restarted(described, time.monotonic() - began_s):
            words = f"{' and '.join(left)} ran on, as where cluster.yml had new groups, which need no restart"
            raise EngineStopped(ExitCode.INCOMPLETE, f"{words}: run this again")
        for group in described.groups:
            for one in group.replicas:
                require_version(one, group.group, installed)
        for router in config.routers:
            require_router_version(router.grpc, target, installed)
    else:
        with target.connect() as server:
            _restart_all(server, target, config, shlex.split(restart or ""), installed)
    say(f"All processes run version {installed}.")


def look_over(described: DescribeClusterResponse, version: str) -> Found:
    """Judge whether each process can be restarted in turn while the cluster serves."""
    found = Found([], [])
    for group in described.groups:
        found.refused.extend(_in_the_way(group))
        if (count := len(_deciding(group))) <= 2:
            has = "one replica" if count == 1 else "two replicas, and needs both"
            found.notes.append(f"group {group.group} has {has}: its callers wait while one restarts")
        for one in group.replicas:
            if _numbers(one.version) > _numbers(version):
                words = f"replica {one.replica} of group {group.group} runs version {one.version}"
                found.refused.append(f"{words}, and {version} is installed here, which may not read what it wrote")
    return found


def not_restarted(described: DescribeClusterResponse, passed_s: float) -> list[str]:
    """Return the replicas that run for longer than an upgrade has taken."""
    return [
        f"replica {one.replica} of group {group.group}"
        for group in described.groups
        for one in group.replicas
        if one.uptime_ms / 1000 > passed_s
    ]


def require_version(replica: ReplicaDescription, group: int, installed: str) -> None:
    """Raise `EngineStopped` if a replica that was restarted runs other code than this command."""
    if replica.version not in {"", installed}:
        words = f"replica {replica.replica} of group {group} was restarted with version {replica.version}"
        raise _other_code(words, installed)


def require_router_version(address: str, target: Target, installed: str) -> None:
    """The same of a router, once the deadline has passed: until then the one before it may still answer."""
    until_s, request = time.monotonic() + target.deadline, DescribeClusterRequest(return_partial_success=True)
    with Server(address, target.deadline, target.credentials()) as router:
        while (runs := router.ask(router.admin.DescribeCluster, request).router_version) != installed:
            if time.monotonic() > until_s:
                version = f"version {runs}" if runs else "an older version"
                raise _other_code(f"the router at {address} runs {version}", installed)
            time.sleep(LOOK_S)


def _other_code(words: str, installed: str) -> EngineStopped:
    mend = "install that for whatever starts it, then run this again"
    return EngineStopped(ExitCode.INCOMPLETE, f"{words}, and this command is of {installed}: {mend}")


def _deciding(group: GroupDescription) -> list[str]:
    """Return the replicas of which a majority is needed; by their addresses those that nobody has heard yet."""
    return voters_of(group) or [one.replica or one.address for one in group.replicas]


def _in_the_way(group: GroupDescription) -> Iterator[str]:
    name, deciding = f"group {group.group}", _deciding(group)
    silent = [one for one in deciding if not any(each.version for each in group.replicas if each.replica == one)]
    if silent and 2 * (len(deciding) - len(silent) - 1) <= len(deciding):
        who = f"{' and '.join(silent)} {'is' if len(silent) == 1 else 'are'} silent"
        stops = "would stop with one more replica down" if 2 * len(silent) < len(deciding) else "has no majority"
        yield f"{name} {stops}, as {who}: start that first"
    elif not group.leader and not any(one.HasField("standby") for one in group.replicas):
        yield f"nobody leads {name}: see `posting-engine describe`"
    for one in group.replicas:
        whose = f"replica {one.replica} of {name}"
        if one.copying:
            yield f"{whose} {one.copying}: wait until the new group has its accounts"
        if one.damage:
            words = f"{whose} is damaged, and may not start again: stop it, name an empty folder in cluster.yml"
            yield f"{words}, and run `posting-engine replace --group {group.group} --replica {one.replica}`"
        if one.shortage and not is_store_limit(one.shortage):  # A raised limit takes effect only after a restart.
            yield f"{whose} lacks room: {one.shortage}"


def _numbers(version: str) -> tuple[int, ...]:
    """Return the numbers of a version, in order; nothing of what has none."""
    return tuple(int(one) for one in version.split("+", maxsplit=1)[0].split(".") if one.isdigit())


def _restart_all(server: Server, target: Target, config: ClusterConfig, command: list[str], installed: str) -> None:
    """Restart a cluster whose processes somebody else keeps running."""
    for section in config.groups:
        names = [one.id for one in section.replicas]
        restarted: list[str] = []
        while left := [name for name in names if name not in restarted]:
            group = _group(server, section.group)
            name = next((one for one in left if one != group.leader), left[0])
            needed = _needed(group, name, target, target.deadline)
            require(not needed, ExitCode.REFUSED, f"{needed}; all not restarted yet run on as they were")
            if name == group.leader and (heir := heir_of(group, restarted)):
                hand_over(server, heir, section.group)
            replica = next(one for one in section.replicas if one.id == name)
            began_s = time.monotonic()
            _run([*command, "node", str(section.group), name, split_address(replica.grpc)[0]])
            whose = f"replica {name} of group {section.group}"
            with _said_if_long(f"{whose} to run anew, as --restart has ended", target.deadline):
                started = _until_restarted(server, section.group, name, began_s)
            with _said_if_long(f"{whose} to get what it has missed: `describe` tells how far it is", target.deadline):
                # A standby's is as far as its archive, which may stand still.
                _until_there(replica.grpc, target, CAUGHT_UP if config.standby is None else "")
            require_version(started, section.group, installed)
            restarted.append(name)
            say(f"{whose} is restarted")
    for number, router in enumerate(config.routers):
        _run([*command, "router", str(number), split_address(router.grpc)[0]])
        with _said_if_long(f"router {number} to serve", target.deadline):
            _until_there(router.grpc, target, "")
        require_router_version(router.grpc, target, installed)
        say(f"router {number} is restarted")


def _needed(group: GroupDescription, replica: str, target: Target, within_s: float) -> str:
    leading = [one.address for one in group.replicas if one.replica == group.leader]
    return asyncio.run(why_needed(group.group, replica, leading, target.credentials(), within_s))


@contextmanager
def _said_if_long(what: str, after_s: float) -> Iterator[None]:
    """Say what is waited for, if that takes so long."""
    words = f"Waiting, for up to an hour, for {what}. Ctrl-C restarts no other one."
    timer = threading.Timer(after_s, click.echo, [words], {"err": True})
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def heir_of(group: GroupDescription, restarted: list[str]) -> str:
    """Return a restarted replica that its leader would hand over to; without one, that does what it can as it stops."""
    sound = {one.replica for one in group.replicas if not (one.clock_warning or one.shortage or one.damage)}
    return next((one for one in reversed(restarted) if one in sound and one in voters_of(group)), "")


def _run(command: list[str]) -> None:
    try:
        done = subprocess.run(command, check=False)
    except OSError as error:
        raise EngineStopped(ExitCode.USAGE, f"{command[0]} cannot be run: {error.strerror}") from error
    if done.returncode:
        words = f"`{shlex.join(command)}` ended with {done.returncode}"
        raise EngineStopped(ExitCode.REFUSED, f"{words}: all not restarted yet run on as they were")


def _until_restarted(server: Server, group: int, name: str, began_s: float) -> ReplicaDescription:
    """Wait until a replica answers that runs for less time than this asks for it."""
    while True:
        found = next((one for one in _group(server, group).replicas if one.replica == name), ReplicaDescription())
        passed_s = time.monotonic() - began_s
        if found.version and found.uptime_ms / 1000 < passed_s:
            return found
        if passed_s > RESTART_S_MAX:
            words = f"replica {name} of group {group} was not started again"
            raise EngineStopped(ExitCode.REFUSED, f"{words}: see its log; all not restarted yet run on as they were")
        time.sleep(LOOK_S)


def _until_there(address: str, target: Target, what: str) -> None:
    try:
        asyncio.run(asyncio.wait_for(until_serving(address, target.credentials(), what), RESTART_S_MAX))
    except TimeoutError:
        words = f"{address} does not serve again"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{words}: all not restarted yet run on as they were") from None


def _group(server: Server, group: int) -> GroupDescription:
    request = DescribeClusterRequest(return_partial_success=True)
    found = server.ask(server.admin.DescribeCluster, request).groups
    return next((one for one in found if one.group == group), GroupDescription(group=group))
