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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import grpc
import msgspec

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import holds, until_serving
from apps.common.credentials import own_credentials
from cli.cluster.children import Child, Launch, Mended
from cli.cluster.fork_server.client import ForkServers, Host
from cli.cluster.preflight import left_out, obstacles, router_addresses, step_of, why_needed
from cli.cluster.up_state import HALT_FILE, Reloaded, Running, Runs, forget_halt, note_reloaded
from engine.config import (
    ClusterConfig,
    GroupConfig,
    ReplicaConfig,
    SecurityConfig,
    load_config,
    metrics_address,
    replica_config,
    split_address,
)
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.replication.raft.identity import IDENTITY_FILE, decode_identity
from engine.rpc.process.new_groups import READ_AGAIN, knows, only_adds_groups
from engine.rpc.server import CAUGHT_UP, LEADS
from engine.service.data_marker import has_data
from engine.storage.environment import disk_bytes_free
from engine.storage.files import write_durably
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse

# Detection of repairs, after which `up` restarts a replica that had exited with a fatal code.

MENDED_LOOK_S: Final = 1.0
LOG_FOLDER: Final = "log"


class Place(NamedTuple):
    """Identifies a replica by its cluster.yml, group and name."""

    config_path: Path
    group: int
    replica: str


Look = Callable[[Path, ClusterConfig, ReplicaConfig], object]
"""Returns a fingerprint of the state that an operator would repair, or None while the replica still cannot start."""


def _successor(_: Path, __: ClusterConfig, replica: ReplicaConfig) -> object:
    identity = decode_identity((Path(replica.folder) / LOG_FOLDER / IDENTITY_FILE).read_bytes())
    return identity.incarnation if identity.replaces else None


def _room(_: Path, config: ClusterConfig, replica: ReplicaConfig) -> object:
    return True if disk_bytes_free(Path(replica.folder)) > config.limits.disk_free_bytes_min else None


def _files(config_path: Path, config: ClusterConfig, _: ReplicaConfig) -> object:
    certificates = Path(config.security.folder).glob("*") if isinstance(config.security, SecurityConfig) else ()
    return {(stat.st_ino, stat.st_mtime_ns) for stat in map(Path.stat, (config_path, *certificates))}


class Way(NamedTuple):
    """Describes how to detect that the cause of one fatal exit code has been repaired."""

    words: str
    look: Look
    is_news: bool = True
    """Whether the fingerprint must differ from its first value, which is the state in which the replica failed."""


_REPLACED: Final = Way("its folder was replaced", _successor)
_EDITED: Final = Way("cluster.yml or a certificate was changed", _files)
WAYS: Final = {
    ExitCode.CONFIG_INVALID: _EDITED,
    ExitCode.MAP_FULL: _EDITED,
    ExitCode.DISK_FULL: Way("there is room again", _room, is_news=False),
    # These require `replace`. Copying a folder back is not detected, because it would look complete too early.
    ExitCode.CLUSTER_MISMATCH: _REPLACED,
    ExitCode.DATA_DAMAGED: _REPLACED,
    ExitCode.DATA_MISSING: _REPLACED,
    ExitCode.SYNC_FAILED: _REPLACED,
    ExitCode.HASH_DIVERGED: _REPLACED,
}
"""The repair check for each exit code. After any other fatal code, an operator must start the replica."""


async def until_mended(place: Place, code: ExitCode) -> str | None:
    """Wait for a repair and return a short description of it. Returns None if this exit code has no repair check."""
    check = WAYS.get(code)
    if check is None:
        return None
    previous = await asyncio.to_thread(_seen, check.look, place) if check.is_news else None
    while True:
        await asyncio.sleep(MENDED_LOOK_S)
        current = await asyncio.to_thread(_seen, check.look, place)
        if current is not None and current != previous:
            return check.words
        previous = current


def _seen(look: Look, place: Place) -> object:
    """Run a repair probe against the current cluster.yml, because a lost replica may have been given another folder."""
    try:
        config = load_config(place.config_path)
        return look(place.config_path, config, replica_config(config, place.group, place.replica))
    except (OSError, EngineStopped):
        return None


# The supervisor records which groups have served with data. A group that has lost all of its data must not start again
# as an empty ledger, because it would post acknowledged transfers a second time.

BEGUN_FILE: Final = "groups-begun.json"
"""Name of the file in the cluster's folder that lists the bootstrapped groups."""


class Begun(msgspec.Struct, frozen=True):
    """The contents of groups-begun.json: the groups of a cluster that have served with data."""

    cluster_id: str
    groups: tuple[int, ...]


def note_begun(logs: Path, config: ClusterConfig, serving: Iterable[int]) -> None:
    """Record the serving groups whose data is on this machine. A failure to write the record is ignored."""
    path, recorded = logs.parent / BEGUN_FILE, _begun(logs, config)
    serving = set(serving)
    groups = [
        group.group
        for group in config.groups
        if group.group in recorded or (group.group in serving and _has_data(group))
    ]
    if set(groups) != recorded:
        with contextlib.suppress(OSError, EngineStopped):
            write_durably(path, msgspec.json.encode(Begun(config.cluster_id, tuple(groups))))


def lost_data(logs: Path, config: ClusterConfig, group: int | None = None) -> EngineStopped | None:
    """Return an error if a bootstrapped group has lost all of its data, otherwise None.

    If `group` is given, only that group is checked. A standby is exempt, because it reloads its data from the archive.
    """
    bootstrapped = set[int]() if config.standby is not None else _begun(logs, config)
    checked = bootstrapped if group is None else bootstrapped & {group}
    lost = [section for section in config.groups if section.group in checked and not _has_data(section)]
    if not lost:
        return None
    numbers = " and ".join(str(section.group) for section in lost)
    folders = ", ".join(replica.folder for section in lost for replica in section.replicas)
    problem = f"all data of group {numbers} is gone, which was in {folders}"
    remedy = "mount the disk again, or restore a backup; for a new, empty cluster name another --folder"
    return EngineStopped(ExitCode.DATA_MISSING, f"{problem}: {remedy}")


def _begun(logs: Path, config: ClusterConfig) -> set[int]:
    try:
        record = msgspec.json.decode((logs.parent / BEGUN_FILE).read_bytes(), type=Begun)
    except (OSError, msgspec.DecodeError):  # An older version ran, or the file could not be written.
        return set()
    return set(record.groups) if record.cluster_id == config.cluster_id else set()


def _has_data(group: GroupConfig) -> bool:
    return any(has_data(Path(replica.folder)) for replica in group.replicas)


READY_S_MAX: Final = 120
"""Timeout for a process to start serving, once the kernels are compiled."""
START_S_MAX: Final = 3600
"""Extended startup timeout for a node that is still loading, because a store of a billion transfers takes minutes."""
LEADERLESS_S_MAX: Final = 5.0
"""How long a reload waits for a restarted replica to catch up while its group has no leader.

A group can be without a leader while its ports change from plain text to TLS, for example.
"""
START_PACE_S: Final = 1.0
"""Longest wait for a new process before the next one starts. Starts are staggered to leave CPU time for callers."""
LOOK_S: Final = 0.1
"""How often to check whether a process that is not yet serving has failed fatally."""
RELOAD: Final = READ_AGAIN
KNOWS_S_MAX: Final = 5.0
"""Timeout for a health check of a busy process.

A process that does not know a new group by then is restarted, and one that does not respond counts as down.
"""
SPARED_S_MAX: Final = 30.0
"""How long a reload waits until a group can spare the next replica to restart."""
TELL_AGAIN_S: Final = 2.0
STOP_SLACK_S: Final = 10
"""Time that a process gets to stop, in addition to its drain timeout."""

DESCRIBE_S_MAX: Final = 5.0
"""Timeout for the supervisor's own status requests. It is short because a shutdown waits for them."""
LISTENS_S_MAX: Final = 1.0
"""Timeout for checking whether a local process accepts connections."""

Announce = Callable[[str], None]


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
        self.config, self.credentials = config, own_credentials(config)
        self._fork_servers = ForkServers(logs, hosts)
        self._announce = announce
        self._config_path, self._logs = config_path, logs
        self._steps = WeakKeyDictionary[Child, int]()
        """The TLS migration step with which each process was first started."""
        self._router_addresses = set[str]()
        """Every address that any router has been configured to listen on."""
        self.nodes, self.routers = self._children_of(config)
        self._reloading: asyncio.Task[None] | None = None
        self._reload_again = False
        self._reloaded = Reloaded(os.getpid(), begun_ns=0, loads_anew=True)
        self._serving: set[Child] = set()
        """The processes that have served at least once."""
        self._over = asyncio.Event()
        self._failure: EngineStopped | None = None
        self._tell: Callable[[str], None] | None = None
        self._untold: asyncio.TimerHandle | None = None
        self._replicas = _replicas_of(config)

    def _children_of(self, config: ClusterConfig) -> tuple[list[Child], list[Child]]:
        """Build the nodes and routers of a configuration without starting them."""
        get_launcher = self._fork_servers.launch
        nodes = list(_nodes(config, self._config_path, self._logs, get_launcher, self._mended))
        routers = list(_routers(config, self._config_path, self._logs, get_launcher))
        self._steps.update(dict.fromkeys((*nodes, *routers), step_of(config)))
        self._router_addresses |= router_addresses(config)
        return nodes, routers

    @property
    def children(self) -> list[Child]:
        """All supervised processes: first the nodes, then the routers."""
        return [*self.nodes, *self.routers]

    def start(self) -> None:
        """Start every process without waiting for it to serve."""
        for child in self.children:
            child.start(self._fell, self._changed)

    async def until_ready(self) -> bool:
        """Wait until the cluster serves. Return False if a stop was requested first.

        The wait skips processes that stay down or start slowly, because a group needs only a majority of its replicas
        and a cluster only one router. Raises `EngineStopped` if too few processes serve.
        """
        serving = asyncio.create_task(self._all_serve())
        stop_task = asyncio.create_task(self._over.wait())
        deadline_s = time.monotonic() + START_S_MAX
        while True:
            await asyncio.wait({serving, stop_task}, timeout=READY_S_MAX, return_when=asyncio.FIRST_COMPLETED)
            ready = serving.done()
            starting = ", ".join(child.name for child in self.silent if _still_starts(child))
            if ready or self._over.is_set() or self._is_led or not starting or time.monotonic() > deadline_s:
                break
            self._announce(f"still starting, as a large store takes minutes: {starting}")
        serving.cancel()
        stop_task.cancel()
        if not ready and not self._over.is_set() and self._is_led:
            return True
        if not ready and not self._over.is_set():
            down_names = ", ".join(child.name for child in self.children if child.gave_up is not None)
            detail = f" ({down_names} stayed down, and a group needs a majority of its replicas)" if down_names else ""
            message = f"not every process serves after {READY_S_MAX} s{detail}: see {self.children[0].log.parent}"
            raise EngineStopped(ExitCode.UNREACHABLE, message)
        return ready

    @property
    def silent(self) -> list[Child]:
        """The processes that stay down or have never served."""
        return [child for child in self.children if child.gave_up is not None or child not in self._serving]

    @property
    def serving_groups(self) -> set[int]:
        """The groups that have at least one node that has served and has not failed fatally."""
        unavailable = self.silent
        return {child.group for child in self.nodes if child.group is not None and child not in unavailable}

    @property
    def _is_led(self) -> bool:
        """Whether a majority of each group serves, and at least one router if any is configured."""
        unavailable = set(self.silent)

        def count_serving(children: list[Child]) -> int:
            return sum(child not in unavailable for child in children)

        groups = [[node for node in self.nodes if node.group == section.group] for section in self.config.groups]
        return all(2 * count_serving(nodes) > len(nodes) for nodes in groups) and (
            not self.routers or count_serving(self.routers) > 0
        )

    async def _all_serve(self) -> bool:
        await asyncio.gather(*(self._settle(child, START_S_MAX) for child in self.children))
        return True

    async def _settle(self, child: Child, within_s: float | None = None) -> None:
        """Wait until a process serves, fails fatally or times out.

        Without `timeout_s`, the wait is extended for as long as the node is still loading its store.
        """
        settled, start_s = asyncio.ensure_future(until_settled(child, self.credentials)), time.monotonic()
        try:
            while not settled.done():
                await asyncio.wait({settled}, timeout=READY_S_MAX if within_s is None else within_s)
                if within_s is not None or not _still_starts(child) or time.monotonic() - start_s > START_S_MAX:
                    break
            if settled.done() and settled.result():
                self._serving.add(child)
        finally:
            settled.cancel()

    async def until_over(self) -> None:
        """Wait until `request_stop` is called or the cluster has failed. A failure raises `EngineStopped`.

        The cluster has failed if every node stays down. During startup, it has also failed if all nodes of one group or
        all routers stay down.
        """
        await self._over.wait()
        if self._failure is not None:
            raise self._failure

    async def _catch_up(self, child: Child) -> None:
        """Wait until a restarted replica has caught up. The wait ends early if it fails or its group has no leader."""
        if child.group is None or child not in self._serving:
            return
        peers = [node for node in self.nodes if node.group == child.group]
        caught_up, start_s = (
            asyncio.ensure_future(until_serving(child.address, self.credentials, CAUGHT_UP)),
            time.monotonic(),
        )
        leader_seen_s = start_s
        self._note(doing=f"{child.name} is catching up")
        try:
            while not caught_up.done() and time.monotonic() < min(
                leader_seen_s + LEADERLESS_S_MAX, start_s + START_S_MAX
            ):
                await asyncio.wait({caught_up}, timeout=LOOK_S)
                # Its peers may reject it only after it has started serving.
                if child.gave_up is not None or (self._logs / HALT_FILE).exists():
                    return
                if not child.is_frozen and any(await asyncio.gather(*(self._holds(node, LEADS) for node in peers))):
                    leader_seen_s = time.monotonic()
        finally:
            caught_up.cancel()

    def request_stop(self) -> None:
        """Make `wait_until_stopped` return. Signal handlers may call this."""
        self._over.set()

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
                await self._require_fit(config)
                self.credentials = own_credentials(config)
            except EngineStopped as error:
                message = fault = f"the running cluster is unchanged: {error}"
                is_refused = True
            else:
                fault = await self._fault_going_by(config)
                message = fault or f"all processes use the current {self._config_path}"
            if not self._reload_again:
                forget_halt(self._logs)
            self._announce(message)
            self._note(begun_ns=begun_ns, fault=fault, is_refused=is_refused, doing="")

    async def _fault_going_by(self, config: ClusterConfig) -> str:
        """Apply a configuration and return a description of what failed, or an empty string on success."""
        try:
            failed = await self._go_by(config)
        except EngineStopped as halted:
            return str(halted)
        if failed is not None:
            problem = f"{failed.name} does not serve with the current {self._config_path}"
            return f"{problem}, so the remaining processes were not restarted: see {failed.log}"
        down_names = ", ".join(child.name for child in self.silent)
        return down_names and (
            f"all processes use {self._config_path} except {down_names}, which cannot serve: see {self._logs}"
        )

    async def _require_fit(self, config: ClusterConfig) -> None:
        """Raise `EngineStopped` if the cluster could not keep serving with this configuration."""
        unchanged_groups = len(self.config.groups) if only_adds_groups(self.config, config) else 0
        running = self._running()
        obstacle = next(obstacles(config, running, config.groups[unchanged_groups:]), "")
        omits_nodes = not {node.name for node in self.nodes} <= _replicas_of(config).keys()
        if not obstacle and omits_nodes and running.processes:
            with contextlib.suppress(EngineStopped):  # The new file may be the fix for nodes that do not respond.
                obstacle = "; ".join(left_out(config, await asyncio.to_thread(self._described)))
        require(not obstacle, ExitCode.REFUSED, obstacle)

    def _described(self) -> DescribeClusterResponse:
        """Fetch the cluster's description directly from the nodes, because the routers may be down."""
        from apps.common.direct_nodes import Nodes  # Imported late because few reloads need the router's code.

        with Nodes(self.config, DESCRIBE_S_MAX, self.credentials) as nodes:
            return ClusterReader(nodes.ask, DESCRIBE_S_MAX).description

    def _running(self) -> Running:
        processes = list[Runs]()
        for child in (candidate for candidate in self.children if candidate.pid is not None):
            process = Runs(child.name, child.address, self._steps[child], child in self._serving, child.restarts)
            if (replica := self._replicas.get(child.name)) is not None:
                locations = {"peer": replica.peer, "folder": str(Path(replica.folder).absolute())}
                process = msgspec.structs.replace(process, group=child.group, replica=replica.id, **locations)
            processes.append(process)
        are_addresses_known = not any(router.restarts for router in self.routers)
        return Running(tuple(processes), tuple(sorted(self._router_addresses)) if are_addresses_known else None)

    async def _go_by(self, config: ClusterConfig) -> Child | None:
        """Apply a configuration with a rolling restart, so that callers are not interrupted.

        New processes are started, existing ones are restarted one at a time (those that are down first), and those no
        longer listed are stopped. If the file only adds groups, processes that reread it are not restarted.

        Returns None on success. Otherwise the restart stops, and the result is the process that caused this: either one
        that served before and no longer does, because the others might fail in the same way, or one that is down and
        leaves its group unable to spare the next replica.
        """
        informed = await self._inform(config) if only_adds_groups(self.config, config) else set()
        if not informed:  # Everything restarts, with the version installed now.
            self._fork_servers.renew()
        nodes, routers = self._children_of(config)
        self.config, self._replicas = config, self._replicas | _replicas_of(config)
        running = {child.name: child for child in self.children}
        new = [child for child in (*routers, *nodes) if child.name not in running]
        # Routers go first, because starting new nodes would take CPU time from waiting callers.
        for group, configured in ((self.routers, routers), (self.nodes, nodes)):
            for child in (candidate for candidate in configured if candidate in new):
                group.append(child)
                child.start(self._fell, self._changed)
                await self._settle(child, START_PACE_S)
            to_restart = [child for child in configured if child not in new and child.name not in informed]
            while to_restart:
                child = await self._next_of(to_restart, running)
                retained_nodes = [
                    node
                    for node in self.nodes
                    if node not in new and any(node.name == configured_node.name for configured_node in nodes)
                ]
                if (down_replica := await self._lacking_without(running[child.name], retained_nodes)) is not None:
                    return down_replica
                await self._begin_restart(child)
                to_restart.remove(child)
                old_child = running.pop(child.name)
                has_served = old_child.pid is not None and old_child in self._serving
                group[group.index(old_child)] = child
                if not await self._replace(old_child, child):
                    group[group.index(child)] = old_child
                    self._changed()
                    return child
                await self._settle(child)
                await self._catch_up(child)
                if has_served and child in self.silent:
                    return child
        for child in new:  # Their groups know them only after the restarts.
            await self._settle(child)
        for child in (leftover for name, leftover in running.items() if name not in informed):
            self._note(doing=f"{child.name} is being stopped: cluster.yml no longer lists it")
            await child.stop(self._stop_s)
            (self.routers if child.group is None else self.nodes).remove(child)
        if not informed:
            self._fork_servers.leave_earlier()
        self._changed()
        return None

    async def _begin_restart(self, child: Child) -> None:
        """Wait until the group can spare `child`, and record its restart.

        Raises `EngineStopped` if the reload must stop.
        """
        if child.group is not None:
            peers = [node for node in self.nodes if node.group == child.group and node.pid is not None]
            addresses, replica = [node.address for node in peers if not node.is_frozen], self._replicas[child.name].id
            problem = await why_needed(child.group, replica, addresses, self.credentials, SPARED_S_MAX)
            require(not problem, ExitCode.REFUSED, f"{problem}; the remaining processes were not restarted")
        message = f"interrupted before {child.name}: the remaining processes were not restarted"
        require(not (self._logs / HALT_FILE).exists(), ExitCode.INCOMPLETE, message)
        self._note(doing=f"{child.name} is being restarted")

    async def _inform(self, config: ClusterConfig) -> set[str]:
        """Signal the serving processes to reread cluster.yml, and return the names of those that now know all its
        groups.
        """
        signaled = [child for child in self.children if child in self._serving and child.pid is not None]
        for child in signaled:
            child.read_again()
        results = await asyncio.gather(*(self._holds_soon(child, knows(config)) for child in signaled))
        return {child.name for child, knows_groups in zip(signaled, results, strict=True) if knows_groups}

    async def _next_of(self, known: Sequence[Child], running: Mapping[str, Child]) -> Child:
        """Choose the next process to restart: an unresponsive one first, then a lagging follower, any follower, and a
        leader last.

        This order changes each group's leader only once.
        """
        is_serving = await asyncio.gather(*(self._holds(running[candidate.name]) for candidate in known))
        if not all(is_serving):
            return known[is_serving.index(False)]
        followers = [candidate for candidate in known if not await self._holds(running[candidate.name], LEADS)]
        lagging = [candidate for candidate in followers if not await self._holds(running[candidate.name], CAUGHT_UP)]
        return (lagging or followers or known)[0]

    async def _lacking_without(self, child: Child, nodes: Iterable[Child]) -> Child | None:
        """If restarting `child` would cost its group the majority, return a replica that is down. Otherwise return
        None.

        Groups of one or two replicas are exempt, because they can never spare a replica.
        """
        peers = [node for node in nodes if node.group == child.group]
        if len(peers) <= 2:
            return None
        results = await asyncio.gather(*map(self._holds_soon, peers))
        down = [node for node, serves in zip(peers, results, strict=True) if not serves]
        return down[0] if child not in down and len(peers) - len(down) == len(peers) // 2 + 1 else None

    async def _holds_soon(self, child: Child, what: str = "") -> bool:
        """Return whether a process passes a health check, retrying for a few seconds in case it is busy."""
        if child.pid is not None and not child.is_frozen:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(until_serving(child.address, self.credentials, what), KNOWS_S_MAX)
                return True
        return False

    async def _holds(self, child: Child, what: str = "") -> bool:
        """Run one health check of a process. The default `condition` is that it serves."""
        return child.pid is not None and not child.is_frozen and await holds(child.address, self.credentials, what)

    async def _replace(self, before: Child, child: Child) -> bool:
        """Replace a process with a new one, and return whether the new one took over.

        A new router starts serving before the old one stops, because it may be the only router and callers would
        otherwise wait for its start. If the new router fails to start, the old one keeps running.
        """
        if child.group is not None or before.pid is None:
            await before.stop(self._stop_s)
            child.start(self._fell, self._changed)
            return True
        try:
            child.start(self._fell, self._changed, after=before.pid)
            has_taken_over = await before.until_followed(child, READY_S_MAX)
        except BaseException:  # The cluster is stopping, and no list holds the old router any more.
            await before.stop(self._stop_s)
            raise
        await (before if has_taken_over else child).stop(self._stop_s)
        return has_taken_over

    def note_reloads(self) -> None:
        """Write the initial state file, which shows `up --reload` that this supervisor reports its progress."""
        forget_halt(self._logs)
        self._note()

    def _note(self, **changed: int | str) -> None:
        self._reloaded = msgspec.structs.replace(self._reloaded, running=self._running(), **changed)
        note_reloaded(self._logs, self._reloaded)

    @property
    def _stop_s(self) -> float:
        return self.config.limits.drain_ms_max / 1000 + STOP_SLACK_S

    async def stop(self) -> bool:
        """Stop the routers and then the nodes. Return whether all of them exited cleanly."""
        if self._reloading is not None:
            self._reloading.cancel()
            await asyncio.wait({self._reloading})
        clean = [await _stop_all(self.routers, self._stop_s), await _stop_all(self.nodes, self._stop_s)]
        self._fork_servers.close()
        return all(clean)

    def keep_told(self, tell: Callable[[str], None]) -> None:
        """Call `publish` with the ready file's text now, and again whenever a process exits or starts."""
        self._tell = tell
        self._changed()

    def _changed(self) -> None:
        """Publish the current process state. If the write fails, for example on a full disk, it is retried later."""
        if self._tell is None:
            return
        self._note()
        pending_retry, self._untold = self._untold, None
        if pending_retry is not None:
            pending_retry.cancel()
        try:
            self._tell(self.ready_text())
        except OSError as error:
            self._untold = asyncio.get_running_loop().call_later(TELL_AGAIN_S, self._changed)
            if pending_retry is None:
                problem = f"the ready file cannot be written ({error.strerror})"
                self._announce(f"{problem}: the cluster runs on, and this is tried again")

    def ready_text(self) -> str:
        """Return the ready file's JSON, which lists the address and process id of every process."""
        return json.dumps(
            {
                "cluster_id": self.config.cluster_id,
                "pid": os.getpid(),
                "router": self.routers[0].address if self.routers else self.nodes[0].address,
                "routers": [_description(child) for child in self.routers],
                "nodes": [_description(child, self._replicas[child.name]) for child in self.nodes],
            },
            indent=2,
        )

    def _fell(self, child: Child, status: int) -> None:
        exit_text = (
            f"was killed by {signal.Signals(-status).name}" if status < 0 else f"ended with {_status_name(status)}"
        )
        detail = f": {child.last_words()}" if status > 0 and child.last_words() else ""
        if (
            child.gave_up is None
            and child.group is not None
            and (lost := lost_data(self._logs, self.config, child.group))
        ):
            child.gave_up, detail = lost.code, f": {lost}"
        self._changed()
        if child.gave_up is None:
            self._announce(f"{child.name} {exit_text}{detail}; it is started again")
            return
        until = "the cause is fixed" if child.group is not None and child.gave_up in WAYS else "you act and start again"
        if child.group is not None and WAYS.get(child.gave_up) is _REPLACED:
            until += ": it starts once it is replaced, or, with its folder back, by `posting-engine up --reload`"
        self._announce(f"{child.name} {exit_text}{detail}; it stays down until {until}")
        peers = [other for other in self.children if other.group == child.group]
        # One group is unavailable, but the others keep serving.
        if self._tell is not None and child.group is not None:
            peers = self.nodes
        # The failure of a process that was just added, or that cannot use a new file, does not stop the cluster.
        is_essential = self._tell is None or (child.group is not None and not self._serving.isdisjoint(peers))
        # All replicas may share one disk, and they restart after it has space again.
        awaits_disk_space = self._tell is not None and any(other.gave_up is ExitCode.DISK_FULL for other in peers)
        if is_essential and not awaits_disk_space and all(other.gave_up is not None for other in peers):
            self._failure = EngineStopped(
                child.gave_up,
                f"all processes of the same kind are down; the last was {child.name}, which {exit_text}{detail}",
            )
            self._over.set()

    async def _mended(self, child: Child, code: ExitCode) -> bool:
        """Wait until a replica's failure is repaired. Return False if a repair cannot be detected."""
        replica = self._replicas[child.name]
        locator = Place(self._config_path, child.group or 0, replica.id)
        if (repair := await until_mended(locator, code)) is None:
            return False
        with contextlib.suppress(EngineStopped, KeyError):  # A replaced replica may have new addresses.
            self._replicas[child.name] = replica = _replicas_of(load_config(self._config_path))[child.name]
            child.address, child.metrics = replica.grpc, metrics_address(replica)
        self._announce(f"{child.name} is started again: {repair}")
        return True


async def run(supervisor: Supervisor, tell: Callable[[str], None], greet: Callable[[], None]) -> bool:
    """Run the cluster until SIGTERM or SIGINT, and return whether every process stopped cleanly.

    After the cluster serves, `on_ready` is called once, and `publish` receives the ready file's text then and after
    each change. The signal `RELOAD_SIGNAL` reloads cluster.yml.
    """
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, supervisor.request_stop)
    loop.add_signal_handler(RELOAD, supervisor.reload_soon)
    supervisor.note_reloads()
    supervisor.start()
    try:
        if await supervisor.until_ready():
            supervisor.keep_told(tell)
            greet()
        await supervisor.until_over()
    finally:
        clean = await supervisor.stop()
    return clean


def _still_starts(child: Child) -> bool:
    """Return whether a node is still loading its store: it runs, has never been restarted and does not listen yet."""
    if child.group is None or child.pid is None or child.restarts:
        return False
    try:
        with socket.create_connection(split_address(child.address), LISTENS_S_MAX):
            return False
    except OSError:
        return True


async def until_settled(child: Child, credentials: grpc.ChannelCredentials | None = None) -> bool:
    """Wait until a process either serves or has failed fatally, and return whether it serves."""
    serving = asyncio.create_task(until_serving(child.address, credentials))
    try:
        while not serving.done() and child.gave_up is None:
            await asyncio.wait({serving}, timeout=LOOK_S)
        return serving.done()
    finally:
        serving.cancel()


def _nodes(
    config: ClusterConfig, config_path: Path, logs: Path, launch_of: Callable[[str], Launch], mended: Mended
) -> Iterator[Child]:
    for group in config.groups:
        for replica in group.replicas:
            name = _node_name(group.group, replica)
            identity_options = ["--group", str(group.group), "--replica", replica.id]
            command = ["node", "--config", str(config_path), *identity_options]
            log, metrics, address = logs / f"{name}.log", metrics_address(replica), replica.grpc
            yield Child(
                name,
                command,
                group=group.group,
                address=address,
                log=log,
                metrics=metrics,
                launch=launch_of(name),
                mended=mended,
            )


def _routers(
    config: ClusterConfig, config_path: Path, logs: Path, launch_of: Callable[[str], Launch]
) -> Iterator[Child]:
    for number, router in enumerate(config.routers):
        name = f"router-{number}"
        command = ["router", "--config", str(config_path), "--number", str(number)]
        log, metrics = logs / f"{name}.log", metrics_address(router)
        yield Child(name, command, group=None, address=router.grpc, log=log, metrics=metrics, launch=launch_of(name))


def _replicas_of(config: ClusterConfig) -> dict[str, ReplicaConfig]:
    """Map the process name of each node to its replica's configuration."""
    return {_node_name(group.group, replica): replica for group in config.groups for replica in group.replicas}


async def _stop_all(children: list[Child], deadline_s: float) -> bool:
    return all(await asyncio.gather(*(child.stop(deadline_s) for child in children)))


def _node_name(group: int, replica: ReplicaConfig) -> str:
    return f"node-{group}-{replica.id}"


def _description(child: Child, replica: ReplicaConfig | None = None) -> dict[str, object]:
    metrics = {} if child.metrics is None else {"metrics": child.metrics}
    replica_fields: dict[str, object] = {}
    if replica is not None:
        replica_fields = {"group": child.group, "replica": replica.id, "peer": replica.peer, "folder": replica.folder}
    return {
        "name": child.name,
        "address": child.address,
        "pid": child.pid,
        "restarts": child.restarts,
        **({} if child.gave_up is None else {"stays_down": child.gave_up.name}),
        **metrics,
        **replica_fields,
    }


def _status_name(status: int) -> str:
    is_exit_code = status in ExitCode.__members__.values()
    return f"{status} ({ExitCode(status).name})" if is_exit_code else str(status)
