"""What stands in the way of restarting a cluster by a cluster.yml: for its supervisor, and for `upgrade --check`."""

import asyncio
import contextlib
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

import grpc

from apps.common.cluster_file import is_free
from apps.common.connection import holds
from cli.admin.describe import voters_of
from cli.cluster.up_state import LOOK_S, Running
from engine.config import ClusterConfig, GroupConfig, PlainText, SecurityConfig, metrics_address, split_address
from engine.exit_codes import EngineStopped
from engine.rpc.security.certificates import node_name, router_name, security_of
from engine.rpc.server import NEEDS
from engine.service.data_marker import has_data
from engine.storage.environment import disk_bytes_free
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from router.replicas import electors

TO_TLS: Final = {
    None: "no `security`",
    PlainText.PREFERRED: "`security: {plain: preferred}`",
    PlainText.ACCEPTED: "`security: {plain: accepted}`",
    PlainText.REFUSED: "`security: {}`",
}
"""The steps from plain text to TLS, as cluster.yml has them. Processes reach each other over one step at most."""


def obstacles(config: ClusterConfig, running: Running, started: Iterable[GroupConfig]) -> Iterator[str]:
    """Say what can be seen on this machine; `started`: the groups whose replicas would be."""
    yield from _moved(config, running)
    yield from _lacking_room(config, started)
    yield from _lacking_certificates(config)
    yield from _out_of_step(config, running)
    yield from _misplaced(config, running)


def left_out(config: ClusterConfig, described: DescribeClusterResponse) -> Iterator[str]:
    """Name the groups with accounts, and the replicas with a vote, that a file lacks."""
    named = {group.group: [one.id for one in group.replicas] for group in config.groups}
    for group in described.groups if described.cluster_id == config.cluster_id else ():
        voters = voters_of(group) or electors(group.replicas).voters
        if group.group not in named:
            if group.slots:
                yield f"cluster.yml lacks group {group.group}, which has accounts: put its section back"
        elif lacking := [one for one in voters if one not in named[group.group]]:
            able = {*voters, *(one.replica for one in group.replicas if one.version)}
            kept = " ".join([one for one in named[group.group] if one in able] or named[group.group])
            words = f"cluster.yml lacks {' and '.join(lacking)} of group {group.group}, who can still vote"
            yield f"{words}: put that back, or first run `posting-engine replicas {kept} --group {group.group}`"


async def why_needed(
    group: int, replica: str, addresses: Collection[str], credentials: grpc.ChannelCredentials | None, within_s: float
) -> str:
    """Say so if a leader among these says, for so long, that its group would stop without a replica."""
    until_s = time.monotonic() + within_s
    while any(await asyncio.gather(*(holds(one, credentials, NEEDS + replica) for one in addresses))):
        if time.monotonic() > until_s:
            words = f"group {group} would stop without replica {replica}, as too few others keep up with its leader"
            return f"{words}: see `posting-engine describe`"
        await asyncio.sleep(LOOK_S)
    return ""


def router_addresses(config: ClusterConfig) -> set[str]:
    """Return all at which the routers of a file listen."""
    named = (address for one in config.routers for address in (one.grpc, one.link, one.tokens, metrics_address(one)))
    return set(filter(None, named))


def step_of(config: ClusterConfig) -> int:
    """Return the place of a file in `TO_TLS`."""
    return list(TO_TLS).index(config.security.plain if isinstance(config.security, SecurityConfig) else None)


def _moved(config: ClusterConfig, running: Running) -> Iterator[str]:
    """Several running replicas of a group: the first one to go by the file would look for the others where they are not
    yet, and they for it where it is no more."""
    for group in config.groups:
        runs = running.replicas_of(group)
        moved = [now.id for now, was in runs if was.has_served and (now.grpc, now.peer) != (was.grpc, was.peer)]
        if len(moved) > 1:
            words = f"replicas {' and '.join(moved)} of group {group.group} have other addresses in cluster.yml"
            mend = "change one replica's with each reload, or stop `up` and start it again"
            yield f"{words}, and would not find each other meanwhile: {mend}"


def _lacking_room(config: ClusterConfig, groups: Iterable[GroupConfig]) -> Iterator[str]:
    """Replicas that would take no writes, or not start, while one is taken away that their group needs instead."""
    for group in groups:
        for replica in group.replicas:
            folder = Path(replica.folder).absolute()
            with contextlib.suppress(OSError):  # its start says what is wrong with it
                free = disk_bytes_free(next(one for one in (folder, *folder.parents) if one.exists()))
                if free < config.limits.disk_free_bytes_min:
                    words = f"replica {replica.id} of group {group.group} has {free >> 20} MiB left for {folder}"
                    yield f"{words}: free some space, or lower `disk_free_bytes_min`"


def _lacking_certificates(config: ClusterConfig) -> Iterator[str]:
    nodes = [node_name(group.group, replica.id) for group in config.groups for replica in group.replicas]
    for name in (*map(router_name, range(len(config.routers))), *nodes):
        try:
            security_of(config, name)
        except EngineStopped as wrong:
            yield str(wrong)


def _out_of_step(config: ClusterConfig, running: Running) -> Iterator[str]:
    """Processes that would not speak with one that goes by the file. One that was started again has read the file by
    itself, as it was then."""
    wanted, steps = step_of(config), list(TO_TLS.values())
    for one in running.processes:
        if abs(wanted - one.step) > 1 and one.has_served and not one.restarts:
            words = f"{one.name} runs with {steps[one.step]}, and would not reach one with {steps[wanted]}"
            mend = f"first reload with {steps[one.step + 1 if wanted > one.step else one.step - 1]}"
            yield f"{words}: {mend}, or stop `up` and start it again"


def _misplaced(config: ClusterConfig, running: Running) -> Iterator[str]:
    """Replicas that would be stopped for a folder without their data, and routers for an address that is taken."""
    for group in config.groups if config.standby is None else ():
        for now, was in running.replicas_of(group):
            if has_data(Path(was.folder)) and not has_data(Path(now.folder)):
                words = f"{was.name} has its data in {was.folder}, and none in {now.folder}"
                yield f"{words}: correct its folder in cluster.yml"
    if running.router_addresses is not None:
        for address in sorted(router_addresses(config).difference(running.router_addresses)):
            host, port = split_address(address)
            if not is_free(port, host):
                yield f"a router cannot listen at {address}: name a free address of this machine in cluster.yml"
