"""Runs every node and router of a cluster.yml on this machine as a supervised process.

A process that crashes is restarted. A replica that exits with a fatal code stays down until the supervisor detects that
an operator has repaired the cause.

A reload applies a changed cluster.yml, or a newly installed version, while the cluster keeps serving:

1. Check the new file, and refuse it if the cluster could not serve with it.
2. If the file only adds groups, signal the running processes to reread it instead of restarting them.
3. Start the new processes and restart the others one at a time, routers first and leaders last.
4. Stop the processes that the file no longer lists.

The reload stops at the first process that does not come back, and the remaining processes keep running unchanged.
"""

import asyncio
import contextlib
import json
import os
import signal
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import grpc
import msgspec

from cli.cluster.children import SupervisedProcess
from cli.cluster.fork_server.client import ForkServers
from cli.cluster.preflight import (
    find_cold_history_problems,
    find_omitted_members,
    find_restart_problems,
    get_tls_step,
    list_router_addresses,
    wait_until_spare,
)
from engine.access.start_checks import find_start_problems
from engine.config import (
    ClusterConfig,
    GroupConfig,
    ReplicaConfig,
    RouterConfig,
    SecurityConfig,
    load_config,
    metrics_address,
    replica_config,
    split_address,
)
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists
from engine.process.new_groups import file_health_name, groups_health_name, only_adds_groups
from engine.replication.raft.identity import IDENTITY_FILE, decode_identity
from engine.rpc.grpc.server import CAUGHT_UP, LEADS
from engine.service.health.data_marker import has_data
from engine.storage.environment import disk_bytes_free
from engine.storage.files import write_durably
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import check_health, wait_until_serving
from operations.common.credentials import load_operator_credentials
from operations.local_cluster.hosts import Host
from operations.local_cluster.kernels import Announce
from operations.local_cluster.up_state import (
    HALT_FILE,
    READY_S_MAX,
    RELOAD,
    ReloadState,
    RunningCluster,
    RunningProcess,
    clear_halt_marker,
    write_reload_state,
)
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse

# Detection of repairs, after which `up` restarts a replica that had exited with a fatal code.

REPAIR_POLL_INTERVAL_S: Final = 1.0
LOG_FOLDER: Final = "log"


class ReplicaLocator(NamedTuple):
    """Identifies a replica by its cluster.yml, group and name."""

    config_path: Path
    group: int
    replica: str


RepairProbe = Callable[[Path, ClusterConfig, ReplicaConfig], object]
"""A function that checks a failed replica for a repair.

It returns a comparable summary of the relevant state, such as file modification times, or None while the replica still
cannot start.
"""


def _probe_replacement(_: Path, __: ClusterConfig, replica: ReplicaConfig) -> object:
    identity = decode_identity((Path(replica.folder) / LOG_FOLDER / IDENTITY_FILE).read_bytes())
    return identity.incarnation if identity.replaces else None


def _probe_disk_space(_: Path, config: ClusterConfig, replica: ReplicaConfig) -> object:
    return True if disk_bytes_free(Path(replica.folder)) > config.limits.disk_free_bytes_min else None


def _probe_config_files(config_path: Path, config: ClusterConfig, _: ReplicaConfig) -> object:
    certificates = Path(config.security.folder).glob("*") if isinstance(config.security, SecurityConfig) else ()
    return {(stat.st_ino, stat.st_mtime_ns) for stat in map(Path.stat, (config_path, *certificates))}


class RepairCheck(NamedTuple):
    """Describes how to detect that the cause of one fatal exit code has been repaired."""

    description: str
    probe: RepairProbe
    requires_change: bool = True
    """Whether the replica counts as repaired only after the probe's result has changed since the failure."""


_FOLDER_REPLACED: Final = RepairCheck("its folder was replaced", _probe_replacement)
_CONFIG_EDITED: Final = RepairCheck("cluster.yml or a certificate was changed", _probe_config_files)
REPAIR_CHECKS: Final = {
    ExitCode.CONFIG_INVALID: _CONFIG_EDITED,
    ExitCode.MAP_FULL: _CONFIG_EDITED,
    ExitCode.DISK_FULL: RepairCheck("there is room again", _probe_disk_space, requires_change=False),
    # These require `replace`. Copying a folder back is not detected, because it would look complete too early.
    ExitCode.CLUSTER_MISMATCH: _FOLDER_REPLACED,
    ExitCode.DATA_DAMAGED: _FOLDER_REPLACED,
    ExitCode.DATA_MISSING: _FOLDER_REPLACED,
    ExitCode.SYNC_FAILED: _FOLDER_REPLACED,
    ExitCode.HASH_DIVERGED: _FOLDER_REPLACED,
}
"""The way to detect an operator's repair, for each fatal exit code of a replica.

After any other fatal code, an operator must start the replica.
"""


async def wait_until_repaired(locator: ReplicaLocator, code: ExitCode) -> str | None:
    """Wait until an operator has repaired the cause of a replica's fatal exit, and return a short description of the
    repair.

    Returns None if a repair cannot be detected for this exit code.
    """
    check = REPAIR_CHECKS.get(code)
    if check is None:
        return None
    previous = await asyncio.to_thread(_run_probe, check.probe, locator) if check.requires_change else None
    while True:
        await asyncio.sleep(REPAIR_POLL_INTERVAL_S)
        current = await asyncio.to_thread(_run_probe, check.probe, locator)
        if current is not None and current != previous:
            return check.description
        previous = current


def _run_probe(probe: RepairProbe, locator: ReplicaLocator) -> object:
    """Probe a failed replica for signs of a repair.

    The probe uses the current cluster.yml, because a lost replica may have been given another folder.
    """
    try:
        config = load_config(locator.config_path)
        return probe(locator.config_path, config, replica_config(config, locator.group, locator.replica))
    except OSError, EngineStopped:
        return None


# The supervisor records which groups have served with data. A group that has lost all of its data must not start again
# as an empty ledger, because it would post acknowledged transfers a second time.

BOOTSTRAPPED_GROUPS_FILE: Final = "groups-begun.json"
"""Name of the file in the cluster's folder that lists the groups that have ever served with data, so that a total loss
of their data can be detected.
"""


class BootstrappedGroups(msgspec.Struct, frozen=True):
    """The contents of groups-begun.json: the groups of a cluster that have served with data."""

    cluster_id: str
    groups: tuple[int, ...]


def record_bootstrapped_groups(logs: Path, config: ClusterConfig, serving: Iterable[int]) -> None:
    """Record the serving groups whose data is on this machine. A failure to write the record is ignored."""
    path, recorded_groups = logs.parent / BOOTSTRAPPED_GROUPS_FILE, _read_bootstrapped_groups(logs, config)
    serving = set(serving)
    groups = [
        group.group
        for group in config.groups
        if group.group in recorded_groups or (group.group in serving and _has_data(group))
    ]
    if set(groups) != recorded_groups:
        with contextlib.suppress(OSError, EngineStopped):
            write_durably(path, msgspec.json.encode(BootstrappedGroups(config.cluster_id, tuple(groups))))


def detect_lost_data(logs: Path, config: ClusterConfig, group: int | None = None) -> EngineStopped | None:
    """Return an error if a group that has served before has lost all of its data, otherwise None.

    If `group` is given, only that group is checked. A standby is exempt, because it reloads its data from the archive.
    """
    bootstrapped_groups = set[int]() if config.standby is not None else _read_bootstrapped_groups(logs, config)
    checked_groups = bootstrapped_groups if group is None else bootstrapped_groups & {group}
    lost_groups = [section for section in config.groups if section.group in checked_groups and not _has_data(section)]
    if not lost_groups:
        return None
    numbers = " and ".join(str(section.group) for section in lost_groups)
    folders = ", ".join(replica.folder for section in lost_groups for replica in section.replicas)
    problem = f"all data of group {numbers} is missing from {folders}"
    remedy = "mount the disk again, or restore a backup; for a new, empty cluster name another --folder"
    return EngineStopped(ExitCode.DATA_MISSING, f"{problem}: {remedy}")


def _read_bootstrapped_groups(logs: Path, config: ClusterConfig) -> set[int]:
    try:
        record = msgspec.json.decode((logs.parent / BOOTSTRAPPED_GROUPS_FILE).read_bytes(), type=BootstrappedGroups)
    except OSError, msgspec.DecodeError:  # The file was never written, or only in part.
        return set()
    return set(record.groups) if record.cluster_id == config.cluster_id else set()


def _has_data(group: GroupConfig) -> bool:
    return any(has_data(Path(replica.folder)) for replica in group.replicas)


START_S_MAX: Final = 3600
"""Extended startup timeout for a node that is still loading, because a store of a billion transfers takes minutes."""
LEADERLESS_S_MAX: Final = 5.0
"""How long a reload waits for a restarted replica to catch up while its group has no leader.

A group can be without a leader while its ports change from plain text to TLS, for example.
"""
START_PACE_S: Final = 1.0
"""Longest wait for a new process before the next one starts. Starts are staggered to leave CPU time for callers."""
POLL_INTERVAL_S: Final = 0.1
"""How often to check whether a process that is not yet serving has failed fatally."""
HEALTH_CHECK_TIMEOUT_S: Final = 5.0
"""Timeout for a health check of a busy process.

A process that does not respond in time counts as down. After a reload adds a group, a process that does not know the
new group within this time is restarted.
"""
SPARE_REPLICA_TIMEOUT_S: Final = 30.0
"""How long a rolling restart waits until the next replica can stop without costing its group the majority."""
PUBLISH_RETRY_S: Final = 2.0
STOP_SLACK_S: Final = 10
"""Time that a process gets to stop, in addition to its drain timeout."""

DESCRIBE_S_MAX: Final = 5.0
"""Timeout for the supervisor's own status requests. It is short because a shutdown waits for them."""
CONNECT_TIMEOUT_S: Final = 1.0
"""Timeout for checking whether a local process accepts connections."""


class Supervisor:
    """Starts, restarts, reloads and stops all processes of a cluster on this machine."""

    def __init__(
        self,
        config: ClusterConfig,
        config_path: Path,
        logs: Path,
        announce: Announce,
        hosts: Mapping[str, Host] = MappingProxyType({}),
    ) -> None:
        """Prepare the cluster's processes without starting them.

        `logs` is the folder for their output. `announce` receives one message per event. `hosts` maps the names of
        processes that run in another environment, such as a network namespace, to that environment.
        """
        logs.mkdir(parents=True, exist_ok=True)
        self.config, self.credentials = config, load_operator_credentials(config)
        self._fork_servers = ForkServers(logs, hosts)
        self._announce = announce
        self._config_path, self._logs = config_path, logs
        self._tls_steps = WeakKeyDictionary[SupervisedProcess, int]()
        """The stage of the migration from plain text to TLS with which each process was first started."""
        self._router_addresses = set[str]()
        """Every address that any router has been configured to listen on."""
        self.nodes, self.routers = self._build_children(config)
        self._reloading: asyncio.Task[None] | None = None
        self._reload_again = False
        self._reload_state = ReloadState(os.getpid(), begun_ns=0)
        self._serving: set[SupervisedProcess] = set()
        """The processes that have served at least once."""
        self._stop_requested = asyncio.Event()
        self._failure: EngineStopped | None = None
        self._publish: Callable[[str], None] | None = None
        self._publish_retry: asyncio.TimerHandle | None = None
        self._replicas = _map_replicas_by_name(config)

    def _build_children(self, config: ClusterConfig) -> tuple[list[SupervisedProcess], list[SupervisedProcess]]:
        """Build the nodes and routers of a configuration without starting them."""
        nodes = [self._build_node(group.group, replica) for group in config.groups for replica in group.replicas]
        routers = [self._build_router(number, router) for number, router in enumerate(config.routers)]
        self._tls_steps.update(dict.fromkeys((*nodes, *routers), get_tls_step(config)))
        self._router_addresses |= list_router_addresses(config)
        return nodes, routers

    def _build_node(self, group: int, replica: ReplicaConfig) -> SupervisedProcess:
        name = _node_name(group, replica)
        return SupervisedProcess(
            name,
            ["node", "--config", str(self._config_path), "--group", str(group), "--replica", replica.id],
            group=group,
            address=replica.grpc,
            log=self._logs / f"{name}.log",
            metrics=metrics_address(replica),
            launch=self._fork_servers.get_launcher(name),
            wait_for_repair=self._wait_for_repair,
        )

    def _build_router(self, number: int, router: RouterConfig) -> SupervisedProcess:
        name = f"router-{number}"
        command = ["router", "--config", str(self._config_path), "--number", str(number)]
        log, metrics = self._logs / f"{name}.log", metrics_address(router)
        launch = self._fork_servers.get_launcher(name)
        return SupervisedProcess(
            name, command, group=None, address=router.grpc, log=log, metrics=metrics, launch=launch
        )

    @property
    def children(self) -> list[SupervisedProcess]:
        """All supervised processes: first the nodes, then the routers."""
        return [*self.nodes, *self.routers]

    def start(self) -> None:
        """Start every process without waiting for it to serve."""
        for child in self.children:
            # A reload omits this check, because it may start the previous release, which does not know it.
            child.identity_check = file_health_name(self._config_path)
            child.start(self._handle_crash, self._publish_state)

    async def wait_until_ready(self) -> bool:
        """Wait until the cluster serves. Return False if a stop was requested first.

        The wait skips processes that stay down or start slowly, because a group needs only a majority of its replicas
        and a cluster only one router. Raises `EngineStopped` if too few processes serve.
        """
        serving_task = asyncio.create_task(self._wait_for_all())
        stop_task = asyncio.create_task(self._stop_requested.wait())
        deadline_s = time.monotonic() + START_S_MAX
        while True:
            await asyncio.wait({serving_task, stop_task}, timeout=READY_S_MAX, return_when=asyncio.FIRST_COMPLETED)
            is_ready = serving_task.done()
            loading_names = ", ".join(child.name for child in self.unavailable_children if _is_still_loading(child))
            is_decided = is_ready or self._stop_requested.is_set() or self._has_quorum
            if is_decided or not loading_names or time.monotonic() > deadline_s:
                break
            self._announce(f"still starting, as a large store takes minutes: {loading_names}")
        serving_task.cancel()
        stop_task.cancel()
        if self._stop_requested.is_set():
            return False
        if is_ready or self._has_quorum:
            return True
        down_names = ", ".join(child.name for child in self.children if child.gave_up is not None)
        detail = f" ({down_names} stayed down, and a group needs a majority of its replicas)" if down_names else ""
        message = f"some processes are still not ready after {READY_S_MAX} s{detail}: see {self.children[0].log.parent}"
        raise EngineStopped(ExitCode.UNREACHABLE, message)

    @property
    def unavailable_children(self) -> list[SupervisedProcess]:
        """The processes that have never served, or that are not being restarted because they failed fatally."""
        return [child for child in self.children if child.gave_up is not None or child not in self._serving]

    @property
    def serving_groups(self) -> set[int]:
        """The groups that have at least one node that has served and has not failed fatally."""
        unavailable = self.unavailable_children
        return {child.group for child in self.nodes if child.group is not None and child not in unavailable}

    @property
    def _has_quorum(self) -> bool:
        """Whether a majority of each group serves, and at least one router if any is configured."""
        unavailable = set(self.unavailable_children)

        def count_serving(children: list[SupervisedProcess]) -> int:
            return sum(child not in unavailable for child in children)

        groups = [[node for node in self.nodes if node.group == section.group] for section in self.config.groups]
        return all(2 * count_serving(nodes) > len(nodes) for nodes in groups) and (
            not self.routers or count_serving(self.routers) > 0
        )

    async def _wait_for_all(self) -> None:
        await asyncio.gather(*(self._wait_for_start(child, START_S_MAX) for child in self.children))

    async def _wait_for_start(self, child: SupervisedProcess, timeout_s: float | None = None) -> None:
        """Wait until a process serves, fails fatally or times out.

        Without `timeout_s`, the wait is extended for as long as the node is still loading its store.
        """
        start_task, start_s = asyncio.ensure_future(wait_until_settled(child, self.credentials)), time.monotonic()
        try:
            while not start_task.done():
                await asyncio.wait({start_task}, timeout=READY_S_MAX if timeout_s is None else timeout_s)
                if timeout_s is not None or not _is_still_loading(child) or time.monotonic() - start_s > START_S_MAX:
                    break
            if start_task.done() and start_task.result():
                self._serving.add(child)
        finally:
            start_task.cancel()

    async def wait_until_stopped(self) -> None:
        """Wait until `request_stop` is called or the cluster has failed. A failure raises `EngineStopped`.

        The cluster has failed if every node is down and will not be restarted. During startup, it has also failed if
        that is true of all nodes of one group, or of all routers.
        """
        await self._stop_requested.wait()
        if self._failure is not None:
            raise self._failure

    async def _wait_until_caught_up(self, child: SupervisedProcess) -> None:
        """Wait until a restarted replica has caught up. The wait ends early if it fails or its group has no leader."""
        if child.group is None or child not in self._serving:
            return
        peers = [node for node in self.nodes if node.group == child.group]
        catch_up_task = asyncio.ensure_future(wait_until_serving(child.address, self.credentials, CAUGHT_UP))
        start_s = time.monotonic()
        leader_seen_s = start_s
        self._update_reload_state(doing=f"{child.name} is catching up")
        try:
            while not catch_up_task.done() and time.monotonic() < min(
                leader_seen_s + LEADERLESS_S_MAX, start_s + START_S_MAX
            ):
                await asyncio.wait({catch_up_task}, timeout=POLL_INTERVAL_S)
                # Its peers may reject it only after it has started serving.
                if child.gave_up is not None or exists(self._logs / HALT_FILE):
                    return
                if not child.is_frozen and any(
                    await asyncio.gather(*(self._check_health(node, LEADS) for node in peers))
                ):
                    leader_seen_s = time.monotonic()
        finally:
            catch_up_task.cancel()

    def request_stop(self) -> None:
        """Make `wait_until_stopped` return. Signal handlers may call this."""
        self._stop_requested.set()

    def reload_soon(self) -> None:
        """Schedule a reload of cluster.yml. Signal handlers may call this.

        Reloads run one at a time. A request during a reload causes another one afterwards.
        """
        self._reload_again = True
        if self._reloading is None or self._reloading.done():
            self._reloading = asyncio.get_running_loop().create_task(self._reload())

    async def _reload(self) -> None:
        while self._reload_again:
            self._reload_again, begun_ns, is_refused = False, time.monotonic_ns(), False
            try:
                config = load_config(self._config_path)
                await self._validate_new_config(config)
                self.credentials = load_operator_credentials(config)
            except EngineStopped as error:
                message = fault = f"the running cluster is unchanged: {error}"
                is_refused = True
            else:
                fault = await self._try_apply_config(config)
                message = fault or f"all processes use the current {self._config_path}"
            if not self._reload_again:
                clear_halt_marker(self._logs)
            self._announce(message)
            self._update_reload_state(begun_ns=begun_ns, fault=fault, is_refused=is_refused, doing="")

    async def _try_apply_config(self, config: ClusterConfig) -> str:
        """Apply a configuration and return a description of what failed, or an empty string on success."""
        try:
            failed_child = await self._apply_config(config)
        except EngineStopped as error:
            return str(error)
        if failed_child is not None:
            problem = f"{failed_child.name} failed to start with the current {self._config_path}"
            return f"{problem}, so the remaining processes were not restarted: see {failed_child.log}"
        down_names = ", ".join(child.name for child in self.unavailable_children)
        return down_names and (
            f"all processes use {self._config_path} except {down_names}, which cannot serve: see {self._logs}"
        )

    async def _validate_new_config(self, config: ClusterConfig) -> None:
        """Raise `EngineStopped` if the cluster could not keep serving with this configuration."""
        unchanged_groups = len(self.config.groups) if only_adds_groups(self.config, config) else 0
        running_cluster = self._snapshot_processes()
        obstacle = (
            next(find_start_problems(config), "")
            or next(find_restart_problems(config, running_cluster, config.groups[unchanged_groups:]), "")
            or next(find_cold_history_problems(self.config, config), "")
        )
        omits_nodes = not {node.name for node in self.nodes} <= _map_replicas_by_name(config).keys()
        if not obstacle and omits_nodes and running_cluster.processes:
            with contextlib.suppress(EngineStopped):  # The new file may be the fix for nodes that do not respond.
                obstacle = "; ".join(find_omitted_members(config, await asyncio.to_thread(self._describe_cluster)))
        require(not obstacle, ExitCode.REFUSED, obstacle)

    def _describe_cluster(self) -> DescribeClusterResponse:
        """Fetch the cluster's description directly from the nodes, because the routers may be down."""
        from operations.common.direct_nodes import (
            DirectNodeClient,  # Imported late because few reloads need the router's code.
        )

        with DirectNodeClient(self.config, DESCRIBE_S_MAX, self.credentials) as nodes:
            return ClusterReader(nodes.call, DESCRIBE_S_MAX).description

    def _snapshot_processes(self) -> RunningCluster:
        processes = list[RunningProcess]()
        for child in (candidate for candidate in self.children if candidate.pid is not None):
            process = RunningProcess(
                child.name, child.address, self._tls_steps[child], child in self._serving, child.restarts
            )
            if (replica := self._replicas.get(child.name)) is not None:
                locations = {"peer": replica.peer, "folder": str(Path(replica.folder).absolute())}
                process = msgspec.structs.replace(process, group=child.group, replica=replica.id, **locations)
            processes.append(process)
        are_addresses_known = not any(router.restarts for router in self.routers)
        return RunningCluster(tuple(processes), tuple(sorted(self._router_addresses)) if are_addresses_known else None)

    async def _apply_config(self, config: ClusterConfig) -> SupervisedProcess | None:
        """Apply a configuration with a rolling restart, so that callers are not interrupted.

        New processes are started, existing ones are restarted one at a time (those that are down first), and those no
        longer listed are stopped. If the file only adds groups, processes that reread it are not restarted.

        Returns None on success. Otherwise the restart stops, and the result is the process that caused this: either one
        that served before and no longer does, because the others might fail in the same way, or one that is down and
        leaves its group unable to spare the next replica.
        """
        informed_names = await self._announce_new_groups(config) if only_adds_groups(self.config, config) else set()
        if not informed_names:  # Everything restarts, with the version installed now.
            self._fork_servers.renew()
        nodes, routers = self._build_children(config)
        self.config, self._replicas = config, self._replicas | _map_replicas_by_name(config)
        running_by_name = {child.name: child for child in self.children}
        node_names = {node.name for node in nodes}
        new_children = [child for child in (*routers, *nodes) if child.name not in running_by_name]
        # Routers go first, because starting new nodes would take CPU time from waiting callers.
        for supervised_children, configured_children in ((self.routers, routers), (self.nodes, nodes)):
            for child in (candidate for candidate in configured_children if candidate in new_children):
                supervised_children.append(child)
                child.start(self._handle_crash, self._publish_state)
                await self._wait_for_start(child, START_PACE_S)
            to_restart = [
                child for child in configured_children if child not in new_children and child.name not in informed_names
            ]
            while to_restart:
                child = await self._choose_next_restart(to_restart, running_by_name)
                retained_nodes = [node for node in self.nodes if node not in new_children and node.name in node_names]
                if down_replica := await self._find_blocking_replica(running_by_name[child.name], retained_nodes):
                    return down_replica
                await self._begin_restart(child)
                to_restart.remove(child)
                old_child = running_by_name.pop(child.name)
                has_served = old_child.pid is not None and old_child in self._serving
                supervised_children[supervised_children.index(old_child)] = child
                if not await self._replace(old_child, child):
                    supervised_children[supervised_children.index(child)] = old_child
                    self._publish_state()
                    return child
                await self._wait_for_start(child)
                await self._wait_until_caught_up(child)
                if has_served and child in self.unavailable_children:
                    return child
        for child in new_children:  # Their groups know them only after the restarts.
            await self._wait_for_start(child)
        for child in (leftover for name, leftover in running_by_name.items() if name not in informed_names):
            self._update_reload_state(doing=f"{child.name} is being stopped: cluster.yml no longer lists it")
            await child.stop(self._stop_timeout_s)
            (self.routers if child.group is None else self.nodes).remove(child)
        if not informed_names:
            self._fork_servers.close_retired()
        self._publish_state()
        return None

    async def _begin_restart(self, child: SupervisedProcess) -> None:
        """Wait until `child` can stop without costing its group the majority, and record that its restart has begun.

        Raises `EngineStopped` if the reload must stop.
        """
        if child.group is not None:
            peers = [node for node in self.nodes if node.group == child.group and node.pid is not None]
            addresses, replica = [node.address for node in peers if not node.is_frozen], self._replicas[child.name].id
            problem = await wait_until_spare(child.group, replica, addresses, self.credentials, SPARE_REPLICA_TIMEOUT_S)
            require(
                not problem,
                ExitCode.REFUSED,
                f"{problem}; the remaining processes were not restarted"
                ". Fix the cause, and run this command again to continue",
            )
        message = f"interrupted before {child.name}: the remaining processes were not restarted"
        require(not exists(self._logs / HALT_FILE), ExitCode.INCOMPLETE, message)
        self._update_reload_state(doing=f"{child.name} is being restarted")

    async def _announce_new_groups(self, config: ClusterConfig) -> set[str]:
        """Signal the serving processes to reread cluster.yml, and return the names of those that now know all its
        groups.
        """
        signaled_children = [child for child in self.children if child in self._serving and child.pid is not None]
        for child in signaled_children:
            child.signal_config_reload()
        results = await asyncio.gather(
            *(self._wait_for_health(child, groups_health_name(config)) for child in signaled_children)
        )
        return {child.name for child, knows_groups in zip(signaled_children, results, strict=True) if knows_groups}

    async def _choose_next_restart(
        self, candidates: Sequence[SupervisedProcess], running: Mapping[str, SupervisedProcess]
    ) -> SupervisedProcess:
        """Choose the next process to restart: an unresponsive one first, then a lagging follower, any follower, and a
        leader last.

        This order changes each group's leader only once.
        """
        is_serving = await asyncio.gather(*(self._check_health(running[candidate.name]) for candidate in candidates))
        if not all(is_serving):
            return candidates[is_serving.index(False)]
        followers = [
            candidate for candidate in candidates if not await self._check_health(running[candidate.name], LEADS)
        ]
        lagging_followers = [
            candidate for candidate in followers if not await self._check_health(running[candidate.name], CAUGHT_UP)
        ]
        return (lagging_followers or followers or candidates)[0]

    async def _find_blocking_replica(
        self, child: SupervisedProcess, nodes: Iterable[SupervisedProcess]
    ) -> SupervisedProcess | None:
        """Return a replica that is down and therefore blocks the restart of `child`, because the group would lose its
        majority. Returns None if the restart is safe.

        Groups of one or two replicas are exempt, because they can never spare a replica.
        """
        peers = [node for node in nodes if node.group == child.group]
        if len(peers) <= 2:
            return None
        results = await asyncio.gather(*map(self._wait_for_health, peers))
        down_nodes = [node for node, serves in zip(peers, results, strict=True) if not serves]
        return (
            down_nodes[0] if child not in down_nodes and len(peers) - len(down_nodes) == len(peers) // 2 + 1 else None
        )

    async def _wait_for_health(self, child: SupervisedProcess, condition: str = "") -> bool:
        """Return whether a process passes a health check, retrying for a few seconds in case it is busy."""
        if child.pid is not None and not child.is_frozen:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HEALTH_CHECK_TIMEOUT_S):
                    await wait_until_serving(child.address, self.credentials, condition)
                return True
        return False

    async def _check_health(self, child: SupervisedProcess, condition: str = "") -> bool:
        """Run one gRPC health check of a process, and return whether it passed.

        By default, the check is whether the process serves.
        """
        return (
            child.pid is not None
            and not child.is_frozen
            and await check_health(child.address, self.credentials, condition)
        )

    async def _replace(self, old_child: SupervisedProcess, child: SupervisedProcess) -> bool:
        """Replace a process with a new one, and return whether the new one took over.

        A new router starts serving before the old one stops, because it may be the only router and callers would
        otherwise wait for its start. If the new router fails to start, the old one keeps running.
        """
        if child.group is not None or old_child.pid is None:
            await old_child.stop(self._stop_timeout_s)
            child.start(self._handle_crash, self._publish_state)
            return True
        try:
            child.start(self._handle_crash, self._publish_state, after=old_child.pid)
            has_taken_over = await old_child.wait_for_successor(child, READY_S_MAX)
        except BaseException:  # The cluster is stopping, and no list holds the old router any more.
            await old_child.stop(self._stop_timeout_s)
            raise
        await (old_child if has_taken_over else child).stop(self._stop_timeout_s)
        return has_taken_over

    def init_reload_state(self) -> None:
        """Write the initial reload state file, from which `up --reload` learns that this supervisor reports the
        progress of reloads.
        """
        clear_halt_marker(self._logs)
        self._update_reload_state()

    def _update_reload_state(self, **changed: int | str) -> None:
        self._reload_state = msgspec.structs.replace(self._reload_state, running=self._snapshot_processes(), **changed)
        write_reload_state(self._logs, self._reload_state)

    @property
    def _stop_timeout_s(self) -> float:
        return self.config.limits.drain_ms_max / 1000 + STOP_SLACK_S

    async def stop(self) -> bool:
        """Stop the routers and then the nodes. Return whether all of them exited cleanly."""
        if self._reloading is not None:
            self._reloading.cancel()
            await asyncio.wait({self._reloading})
        clean = [await _stop_all(self.routers, self._stop_timeout_s), await _stop_all(self.nodes, self._stop_timeout_s)]
        self._fork_servers.close()
        return all(clean)

    def start_publishing(self, publish: Callable[[str], None]) -> None:
        """Call `publish` with a JSON list of the cluster's addresses and process ids (the ready file) now, and again
        whenever a process exits or starts.
        """
        self._publish = publish
        self._publish_state()

    def _publish_state(self) -> None:
        """Publish the current addresses and process ids of the cluster's processes.

        If the write fails, for example on a full disk, it is retried later.
        """
        if self._publish is None:
            return
        self._update_reload_state()
        pending_retry, self._publish_retry = self._publish_retry, None
        if pending_retry is not None:
            pending_retry.cancel()
        try:
            self._publish(self.format_ready_file())
        except OSError as error:
            self._publish_retry = asyncio.get_running_loop().call_later(PUBLISH_RETRY_S, self._publish_state)
            if pending_retry is None:
                problem = f"the ready file cannot be written ({error.strerror})"
                self._announce(f"{problem}: the cluster keeps running, and the write will be retried")

    def format_ready_file(self) -> str:
        """Return the JSON for `up --ready-file`, which lists the address and process id of every process."""
        return json.dumps(
            {
                "cluster_id": self.config.cluster_id,
                "pid": os.getpid(),
                "router": self.routers[0].address if self.routers else self.nodes[0].address,
                "routers": [_child_to_json(child) for child in self.routers],
                "nodes": [_child_to_json(child, self._replicas[child.name]) for child in self.nodes],
            },
            indent=2,
        )

    def _handle_crash(self, child: SupervisedProcess, status: int) -> None:
        exit_text = _describe_exit(status)
        detail = f": {child.read_last_log_line()}" if status > 0 and child.read_last_log_line() else ""
        if (
            child.gave_up is None
            and child.group is not None
            and (data_loss_error := detect_lost_data(self._logs, self.config, child.group))
        ):
            child.gave_up, detail = data_loss_error.code, f": {data_loss_error}"
        self._publish_state()
        if child.gave_up is None:
            self._announce(f"{child.name} {exit_text}{detail}; it is started again")
            return
        restart_condition = "you fix the cause and restart it"
        if child.group is not None and child.gave_up in REPAIR_CHECKS:
            restart_condition = "the cause is fixed"
            if REPAIR_CHECKS[child.gave_up] is _FOLDER_REPLACED:
                restart_condition += (
                    ": it starts once it is replaced, or, with its folder back, by `posting-engine up --reload`"
                )
        self._announce(f"{child.name} {exit_text}{detail}; it stays down until {restart_condition}")
        peers = [other_child for other_child in self.children if other_child.group == child.group]
        # One group is unavailable, but the others keep serving.
        if self._publish is not None and child.group is not None:
            peers = self.nodes
        # The failure of a process that was just added, or that cannot use a new file, does not stop the cluster.
        is_essential = self._publish is None or (child.group is not None and not self._serving.isdisjoint(peers))
        # All replicas may share one disk, and they restart after it has space again.
        awaits_disk_space = self._publish is not None and any(
            other_child.gave_up is ExitCode.DISK_FULL for other_child in peers
        )
        if is_essential and not awaits_disk_space and all(other_child.gave_up is not None for other_child in peers):
            self._failure = EngineStopped(
                child.gave_up,
                f"the cluster stops, because all of its nodes or all of its routers are down; "
                f"the last was {child.name}, which {exit_text}{detail}",
            )
            self._stop_requested.set()

    async def _wait_for_repair(self, child: SupervisedProcess, code: ExitCode) -> bool:
        """Wait until a replica's failure is repaired. Return False if a repair cannot be detected."""
        replica = self._replicas[child.name]
        locator = ReplicaLocator(self._config_path, child.group or 0, replica.id)
        if (repair := await wait_until_repaired(locator, code)) is None:
            return False
        with contextlib.suppress(EngineStopped, KeyError):  # A replaced replica may have new addresses.
            self._replicas[child.name] = replica = _map_replicas_by_name(load_config(self._config_path))[child.name]
            child.address, child.metrics = replica.grpc, metrics_address(replica)
        self._announce(f"{child.name} is started again: {repair}")
        return True


async def run_supervisor(supervisor: Supervisor, publish: Callable[[str], None], on_ready: Callable[[], None]) -> bool:
    """Run the cluster until SIGTERM or SIGINT, and return whether every process stopped cleanly.

    After the cluster serves, `on_ready` is called once, and `publish` receives the ready file's text then and after
    each change. The signal `RELOAD_SIGNAL` reloads cluster.yml.
    """
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, supervisor.request_stop)
    loop.add_signal_handler(RELOAD, supervisor.reload_soon)
    supervisor.init_reload_state()
    supervisor.start()
    try:
        if await supervisor.wait_until_ready():
            supervisor.start_publishing(publish)
            on_ready()
        await supervisor.wait_until_stopped()
    finally:
        clean = await supervisor.stop()
    return clean


def _is_still_loading(child: SupervisedProcess) -> bool:
    """Return whether a node is still loading its store: it runs, has never been restarted and does not listen yet."""
    if child.group is None or child.pid is None or child.restarts:
        return False
    try:
        with socket.create_connection(split_address(child.address), CONNECT_TIMEOUT_S):
            return False
    except OSError:
        return True


async def wait_until_settled(child: SupervisedProcess, credentials: grpc.ChannelCredentials | None = None) -> bool:
    """Wait until a process either serves or has failed fatally, and return whether it serves."""

    async def wait_for_checks() -> None:
        for name in dict.fromkeys((child.identity_check, "")):
            await wait_until_serving(child.address, credentials, name)

    serving_task = asyncio.create_task(wait_for_checks())
    try:
        while not serving_task.done() and child.gave_up is None:
            await asyncio.wait({serving_task}, timeout=POLL_INTERVAL_S)
        return serving_task.done()
    finally:
        serving_task.cancel()


def _map_replicas_by_name(config: ClusterConfig) -> dict[str, ReplicaConfig]:
    """Map the process name of each node to its replica's configuration."""
    return {_node_name(group.group, replica): replica for group in config.groups for replica in group.replicas}


async def _stop_all(children: list[SupervisedProcess], deadline_s: float) -> bool:
    return all(await asyncio.gather(*(child.stop(deadline_s) for child in children)))


def _node_name(group: int, replica: ReplicaConfig) -> str:
    return f"node-{group}-{replica.id}"


def _child_to_json(child: SupervisedProcess, replica: ReplicaConfig | None = None) -> dict[str, object]:
    fields = dict[str, object](name=child.name, address=child.address, pid=child.pid, restarts=child.restarts)
    if child.gave_up is not None:
        fields["stays_down"] = child.gave_up.name
    if child.metrics is not None:
        fields["metrics"] = child.metrics
    if replica is not None:
        fields |= {"group": child.group, "replica": replica.id, "peer": replica.peer, "folder": replica.folder}
    return fields


def _describe_exit(status: int) -> str:
    if status < 0:
        return f"was killed by {signal.Signals(-status).name}"
    return f"ended with {status} ({ExitCode(status).name})" if status in ExitCode else f"ended with {status}"
