"""Checks whether a running cluster can safely restart with a new cluster.yml, for `up --reload` and `upgrade`."""

import asyncio
import contextlib
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

import grpc

from engine.config import (
    ClusterConfig,
    ColdHistoryConfig,
    GroupConfig,
    PlainTextMode,
    SecurityConfig,
    metrics_address,
    split_address,
)
from engine.exit_codes import EngineStopped
from engine.host.paths import exists
from engine.rpc.grpc.server import NEEDS_REPLICA_PREFIX
from engine.rpc.tls.certificates import load_security, node_name, router_name
from engine.service.health.data_marker import has_data
from engine.storage.cold.object_stores import open_object_store
from engine.storage.environment import disk_bytes_free
from operations.common.cluster_file import is_port_free
from operations.common.cluster_warnings import get_voters
from operations.common.connection import check_health
from operations.local_cluster.up_state import POLL_INTERVAL_S, RunningCluster
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from router.admin.replicas import assess_voters

TLS_MIGRATION_STEPS: Final = {
    None: "no `security`",
    PlainTextMode.PREFERRED: "`security: {plain: preferred}`",
    PlainTextMode.ACCEPTED: "`security: {plain: accepted}`",
    PlainTextMode.REFUSED: "`security: {}`",
}
"""The stages of a cluster's migration from plain text to TLS, in order, as written in cluster.yml.

Two processes can connect only if they are at most one stage apart.
"""


def find_restart_problems(
    config: ClusterConfig, running: RunningCluster, restarting_groups: Iterable[GroupConfig]
) -> Iterator[str]:
    """Yield each problem, visible from this machine, that would break a restart.

    `restarting_groups` are the groups whose replicas would be started.
    """
    yield from _check_address_changes(config, running)
    yield from _check_disk_space(config, restarting_groups)
    yield from _check_certificates(config)
    yield from _check_tls_steps(config, running)
    yield from _check_folders_and_ports(config, running)


def find_cold_history_problems(running_config: ClusterConfig, config: ClusterConfig) -> Iterator[str]:
    """Yield each reason why a replica with this process's environment would not start with the new `cold_history`."""
    if isinstance(config.cold_history, ColdHistoryConfig):
        try:
            open_object_store(config.cold_history)
        except EngineStopped as error:
            yield f"{error}, and then restart `up`, because the replicas inherit its environment"
    elif isinstance(running_config.cold_history, ColdHistoryConfig):
        yield (
            "cluster.yml no longer has `cold_history`, which the replicas need after history has moved: put the section"
            " back. If nothing has moved yet, stop `up` and start it again"
        )


def find_omitted_members(config: ClusterConfig, description: DescribeClusterResponse) -> Iterator[str]:
    """Yield a problem for each group with accounts, and each voting replica, that is missing from cluster.yml."""
    configured_ids = {group.group: [replica.id for replica in group.replicas] for group in config.groups}
    for group in description.groups if description.cluster_id == config.cluster_id else ():
        voters = get_voters(group) or assess_voters(group.replicas).voters
        if group.group not in configured_ids:
            if group.slots:
                yield f"cluster.yml is missing group {group.group}, which has accounts: put its section back"
        elif missing_voters := [voter for voter in voters if voter not in configured_ids[group.group]]:
            eligible = {*voters, *(replica.replica for replica in group.replicas if replica.version)}
            remaining_replicas = " ".join(
                [replica_id for replica_id in configured_ids[group.group] if replica_id in eligible]
                or configured_ids[group.group]
            )
            problem = (
                f"cluster.yml is missing replica {' and '.join(missing_voters)} of group {group.group}, which can "
                "still vote"
            )
            yield (
                f"{problem}: restore the entry, or first run `posting-engine replicas {remaining_replicas} --group "
                f"{group.group}`"
            )


async def wait_until_spare(
    group: int, replica: str, addresses: Collection[str], credentials: grpc.ChannelCredentials | None, timeout_s: float
) -> str:
    """Wait up to `timeout_s` until a replica can stop without costing its group the majority. Return an error message
    on timeout, and otherwise "".

    The group's leader, which is among `addresses`, reports whether it would lose its majority without the replica.
    """
    deadline_s = time.monotonic() + timeout_s
    while any(
        await asyncio.gather(
            *(check_health(address, credentials, NEEDS_REPLICA_PREFIX + replica) for address in addresses)
        )
    ):
        if time.monotonic() > deadline_s:
            problem = (
                f"group {group} would stop without replica {replica}, because too few other replicas are caught up "
                "with its leader"
            )
            return f"{problem}: see `posting-engine describe`"
        await asyncio.sleep(POLL_INTERVAL_S)
    return ""


def list_router_addresses(config: ClusterConfig) -> set[str]:
    """Return every address on which the routers in cluster.yml listen."""
    addresses = (
        address
        for router in config.routers
        for address in (router.grpc, router.link, router.tokens, metrics_address(router))
    )
    return set(filter(None, addresses))


def get_tls_step(config: ClusterConfig) -> int:
    """Return a configuration's stage in the migration from plain text to TLS, as an index into
    `TLS_MIGRATION_STEPS`.
    """
    return list(TLS_MIGRATION_STEPS).index(
        config.security.plain if isinstance(config.security, SecurityConfig) else None
    )


def _check_address_changes(config: ClusterConfig, running: RunningCluster) -> Iterator[str]:
    """Yield a problem for each group in which more than one running replica changes its address.

    The first replica to restart would look for the others at their new addresses, while they look for it at its old
    one.
    """
    for group in config.groups:
        pairs = running.pair_replicas(group)
        moved_replicas = [
            replica_config.id
            for replica_config, process in pairs
            if process.has_served and (replica_config.grpc, replica_config.peer) != (process.grpc, process.peer)
        ]
        if len(moved_replicas) > 1:
            problem = (
                f"replicas {' and '.join(moved_replicas)} of group {group.group} have new addresses in cluster.yml"
            )
            remedy = "change one replica's addresses per reload, or stop `up` and start it again"
            yield f"{problem}, and could not reach each other during the reload: {remedy}"


def _check_disk_space(config: ClusterConfig, groups: Iterable[GroupConfig]) -> Iterator[str]:
    """Yield a problem for each replica that has too little disk space to keep its group serving while another replica
    restarts.
    """
    for group in groups:
        for replica in group.replicas:
            folder = Path(replica.folder).absolute()
            with contextlib.suppress(OSError):  # The replica reports an unusable folder when it starts.
                free_bytes = disk_bytes_free(next(path for path in (folder, *folder.parents) if exists(path)))
                if free_bytes < config.limits.disk_free_bytes_min:
                    problem = (
                        f"replica {replica.id} of group {group.group} has {free_bytes >> 20} MiB left for {folder}"
                    )
                    yield f"{problem}: free some space, or lower `disk_free_bytes_min`"


def _check_certificates(config: ClusterConfig) -> Iterator[str]:
    nodes = [node_name(group.group, replica.id) for group in config.groups for replica in group.replicas]
    for name in (*map(router_name, range(len(config.routers))), *nodes):
        try:
            load_security(config, name)
        except EngineStopped as error:
            yield str(error)


def _check_tls_steps(config: ClusterConfig, running: RunningCluster) -> Iterator[str]:
    """Yield a problem for each running process that is more than one TLS migration stage away from the new
    configuration, because the two could not connect.

    Restarted processes are skipped, because they reread cluster.yml and their stage is unknown.
    """
    target_step, steps = get_tls_step(config), list(TLS_MIGRATION_STEPS.values())
    for process in running.processes:
        if abs(target_step - process.step) > 1 and process.has_served and not process.restarts:
            problem = (
                f"{process.name} runs with {steps[process.step]}, and could not connect to a process with "
                f"{steps[target_step]}"
            )
            remedy = f"first reload with {steps[process.step + 1 if target_step > process.step else process.step - 1]}"
            yield f"{problem}: {remedy}, or stop `up` and start it again"


def _check_folders_and_ports(config: ClusterConfig, running: RunningCluster) -> Iterator[str]:
    """Yield a problem for each replica whose new folder has no data, and each new router address that is in use."""
    for group in config.groups if config.standby is None else ():
        for replica_config, process in running.pair_replicas(group):
            if has_data(Path(process.folder)) and not has_data(Path(replica_config.folder)):
                problem = (
                    f"{process.name} has its data in {process.folder}, but its new folder {replica_config.folder} has "
                    "no data"
                )
                yield f"{problem}: correct its folder in cluster.yml"
    if running.router_addresses is not None:
        for address in sorted(list_router_addresses(config).difference(running.router_addresses)):
            host, port = split_address(address)
            if not is_port_free(port, host):
                yield f"a router cannot listen at {address}: name a free address of this machine in cluster.yml"
