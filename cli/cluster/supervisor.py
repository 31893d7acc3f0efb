"""A whole cluster on this machine: every node and router of `cluster.yml` as a supervised process."""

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

# What keeps a replica down, and whether an operator has mended it since: then `up` starts it again by itself.

MENDED_LOOK_S: Final = 1.0
LOG_FOLDER: Final = "log"


class Place(NamedTuple):
    """A replica, by the file that describes it."""

    config_path: Path
    group: int
    replica: str


Look = Callable[[Path, ClusterConfig, ReplicaConfig], object]
"""What an operator would change; None while nothing there would let the replica start."""


def _successor(_: Path, __: ClusterConfig, replica: ReplicaConfig) -> object:
    identity = decode_identity((Path(replica.folder) / LOG_FOLDER / IDENTITY_FILE).read_bytes())
    return identity.incarnation if identity.replaces else None


def _room(_: Path, config: ClusterConfig, replica: ReplicaConfig) -> object:
    return True if disk_bytes_free(Path(replica.folder)) > config.limits.disk_free_bytes_min else None


def _files(config_path: Path, config: ClusterConfig, _: ReplicaConfig) -> object:
    certificates = Path(config.security.folder).glob("*") if isinstance(config.security, SecurityConfig) else ()
    return {(found.st_ino, found.st_mtime_ns) for found in map(Path.stat, (config_path, *certificates))}


class Way(NamedTuple):
    """How a replica is mended."""

    words: str
    look: Look
    is_news: bool = True
    """Whether what is seen at the first look is what the replica ended with, and mends nothing."""


_REPLACED: Final = Way("its folder was replaced", _successor)
_EDITED: Final = Way("cluster.yml or a certificate was changed", _files)
WAYS: Final = {
    ExitCode.CONFIG_INVALID: _EDITED,
    ExitCode.MAP_FULL: _EDITED,
    ExitCode.DISK_FULL: Way("there is room again", _room, is_news=False),
    # Not once a folder is copied back: it would look whole too early.
    ExitCode.CLUSTER_MISMATCH: _REPLACED,
    ExitCode.DATA_DAMAGED: _REPLACED,
    ExitCode.DATA_MISSING: _REPLACED,
    ExitCode.SYNC_FAILED: _REPLACED,
    ExitCode.HASH_DIVERGED: _REPLACED,
}
"""By the code with which it ended; after any other one somebody must start it."""


async def until_mended(place: Place, code: ExitCode) -> str | None:
    """Return in a few words what was mended, once it is; None if that cannot be seen."""
    way = WAYS.get(code)
    if way is None:
        return None
    before = await asyncio.to_thread(_seen, way.look, place) if way.is_news else None
    while True:
        await asyncio.sleep(MENDED_LOOK_S)
        now = await asyncio.to_thread(_seen, way.look, place)
        if now is not None and now != before:
            return way.words
        before = now


def _seen(look: Look, place: Place) -> object:
    """Look by the file as it is now: a lost replica may get another folder."""
    try:
        config = load_config(place.config_path)
        return look(place.config_path, config, replica_config(config, place.group, place.replica))
    except (OSError, EngineStopped):
        return None


# Which groups of a cluster have served with data. One that has lost all of it must not begin again as an empty ledger,
# which would post anew what was acknowledged.

BEGUN_FILE: Final = "groups-begun.json"
"""In the cluster's folder, beside its logs."""


class Begun(msgspec.Struct, frozen=True):
    """What the file holds."""

    cluster_id: str
    groups: tuple[int, ...]


def note_begun(logs: Path, config: ClusterConfig, serving: Iterable[int]) -> None:
    """Remember the groups that serve, where their data can be seen from here; without a place to write it, go on."""
    path, before = logs.parent / BEGUN_FILE, _begun(logs, config)
    serving = set(serving)
    now = [one.group for one in config.groups if one.group in before or (one.group in serving and _has_data(one))]
    if set(now) != before:
        with contextlib.suppress(OSError, EngineStopped):
            write_durably(path, msgspec.json.encode(Begun(config.cluster_id, tuple(now))))


def lost_data(logs: Path, config: ClusterConfig, group: int | None = None) -> EngineStopped | None:
    """Say which groups, or whether this one, had data of which nothing is left; None if there is none. A standby gets
    its data from its archive again."""
    begun = set[int]() if config.standby is not None else _begun(logs, config)
    wanted = begun if group is None else begun & {group}
    lost = [one for one in config.groups if one.group in wanted and not _has_data(one)]
    if not lost:
        return None
    numbers = " and ".join(str(one.group) for one in lost)
    folders = ", ".join(replica.folder for one in lost for replica in one.replicas)
    words = f"all data of group {numbers} is gone, which was in {folders}"
    mend = "mount the disk again, or restore a backup; for a new, empty cluster name another --folder"
    return EngineStopped(ExitCode.DATA_MISSING, f"{words}: {mend}")


def _begun(logs: Path, config: ClusterConfig) -> set[int]:
    try:
        found = msgspec.json.decode((logs.parent / BEGUN_FILE).read_bytes(), type=Begun)
    except (OSError, msgspec.DecodeError):  # of an earlier version, or it could not be written
        return set()
    return set(found.groups) if found.cluster_id == config.cluster_id else set()


def _has_data(group: GroupConfig) -> bool:
    return any(has_data(Path(replica.folder)) for replica in group.replicas)


READY_S_MAX: Final = 120
"""From start to serving, when all is compiled."""
START_S_MAX: Final = 3600
"""The same of a node that has not ended meanwhile: a store of a thousand million transfers takes it minutes."""
LEADERLESS_S_MAX: Final = 5.0
"""The next restart waits for a replica to get what it missed, unless for so long nobody leads its group, of whom it
would get that: as while ports change from plain text to TLS."""
START_PACE_S: Final = 1.0
"""So long at most a new process has the processors before the next one starts: callers need them, too."""
LOOK_S: Final = 0.1
"""How often to look whether a process that does not serve will be started again."""
RELOAD: Final = READ_AGAIN
KNOWS_S_MAX: Final = 5.0
"""A process that does not know a new group by then is restarted, and reads of it so; one that does not answer
is down."""
SPARED_S_MAX: Final = 30.0
"""So long a reload waits for a group to do without the replica that is next."""
TELL_AGAIN_S: Final = 2.0
STOP_SLACK_S: Final = 10
"""Beyond the time that a process may take to drain."""

DESCRIBE_S_MAX: Final = 5.0
"""The cluster may be stopped meanwhile, and waits for this."""
LISTENS_S_MAX: Final = 1.0
"""To find out whether a process of this machine listens."""

Announce = Callable[[str], None]


class Supervisor:
    """Runs a cluster until it is told to stop."""

    def __init__(
        self,
        config: ClusterConfig,
        config_path: Path,
        logs: Path,
        announce: Announce,
        hosts: Mapping[str, Host] = MappingProxyType({}),
    ) -> None:
        """`logs` is the folder of the processes' outputs; `announce` gets one sentence for each event; `hosts`: of
        processes, by name, that are to run elsewhere than here."""
        logs.mkdir(parents=True, exist_ok=True)
        self.config, self.credentials = config, own_credentials(config)
        self._fork_servers = ForkServers(logs, hosts)
        self._announce = announce
        self._config_path, self._logs = config_path, logs
        self._steps = WeakKeyDictionary[Child, int]()
        """Of each process the step towards TLS that it was first started with."""
        self._router_addresses = set[str]()
        """All that any of its routers was to listen at."""
        self.nodes, self.routers = self._children_of(config)
        self._reloading: asyncio.Task[None] | None = None
        self._reload_again = False
        self._reloaded = Reloaded(os.getpid(), begun_ns=0, loads_anew=True)
        self._serving: set[Child] = set()
        """Those that have served once."""
        self._over = asyncio.Event()
        self._failure: EngineStopped | None = None
        self._tell: Callable[[str], None] | None = None
        self._untold: asyncio.TimerHandle | None = None
        self._replicas = _replicas_of(config)

    def _children_of(self, config: ClusterConfig) -> tuple[list[Child], list[Child]]:
        """Describe the nodes and the routers of a file; nothing is started."""
        launch_of = self._fork_servers.launch
        nodes = list(_nodes(config, self._config_path, self._logs, launch_of, self._mended))
        routers = list(_routers(config, self._config_path, self._logs, launch_of))
        self._steps.update(dict.fromkeys((*nodes, *routers), step_of(config)))
        self._router_addresses |= router_addresses(config)
        return nodes, routers

    @property
    def children(self) -> list[Child]:
        """Nodes, then routers."""
        return [*self.nodes, *self.routers]

    def start(self) -> None:
        """Start every process; returns at once."""
        for child in self.children:
            child.start(self._fell, self._changed)

    async def until_ready(self) -> bool:
        """Wait until every process serves, but for those that stay down, or take long: a group does without a minority
        of replicas, and a cluster without some routers.

        False if told to stop before; `EngineStopped` for a failure.
        """
        serving = asyncio.create_task(self._all_serve())
        over = asyncio.create_task(self._over.wait())
        until_s = time.monotonic() + START_S_MAX
        while True:
            await asyncio.wait({serving, over}, timeout=READY_S_MAX, return_when=asyncio.FIRST_COMPLETED)
            ready = serving.done()
            starting = ", ".join(child.name for child in self.silent if _still_starts(child))
            if ready or self._over.is_set() or self._is_led or not starting or time.monotonic() > until_s:
                break
            self._announce(f"still starting, as a large store takes minutes: {starting}")
        serving.cancel()
        over.cancel()
        if not ready and not self._over.is_set() and self._is_led:
            return True
        if not ready and not self._over.is_set():
            silent = ", ".join(child.name for child in self.children if child.gave_up is not None)
            down = f" ({silent} stayed down, and a group needs a majority of its replicas)" if silent else ""
            words = f"not every process serves after {READY_S_MAX} s{down}: see {self.children[0].log.parent}"
            raise EngineStopped(ExitCode.UNREACHABLE, words)
        return ready

    @property
    def silent(self) -> list[Child]:
        """Those that stay down, or have never served."""
        return [child for child in self.children if child.gave_up is not None or child not in self._serving]

    @property
    def serving_groups(self) -> set[int]:
        """Those of which a node serves, or did until a moment ago."""
        silent = self.silent
        return {child.group for child in self.nodes if child.group is not None and child not in silent}

    @property
    def _is_led(self) -> bool:
        """Whether a router serves, and a majority of each group."""
        silent = set(self.silent)

        def serve(children: list[Child]) -> int:
            return sum(child not in silent for child in children)

        groups = [[node for node in self.nodes if node.group == one.group] for one in self.config.groups]
        return all(2 * serve(nodes) > len(nodes) for nodes in groups) and (not self.routers or serve(self.routers) > 0)

    async def _all_serve(self) -> bool:
        await asyncio.gather(*(self._settle(child, START_S_MAX) for child in self.children))
        return True

    async def _settle(self, child: Child, within_s: float | None = None) -> None:
        """Wait until a process serves, or stays down, or takes too long: without `within_s`, as long as one may take
        that still starts."""
        settled, begun_s = asyncio.ensure_future(until_settled(child, self.credentials)), time.monotonic()
        try:
            while not settled.done():
                await asyncio.wait({settled}, timeout=READY_S_MAX if within_s is None else within_s)
                if within_s is not None or not _still_starts(child) or time.monotonic() - begun_s > START_S_MAX:
                    break
            if settled.done() and settled.result():
                self._serving.add(child)
        finally:
            settled.cancel()

    async def until_over(self) -> None:
        """Wait until `request_stop`, or until no node has a process left, before all served also one group's or the
        routers; raises `EngineStopped` for the latter."""
        await self._over.wait()
        if self._failure is not None:
            raise self._failure

    async def _catch_up(self, child: Child) -> None:
        """Wait until a replica that serves has what its group has, as long as it runs and somebody leads that."""
        if child.group is None or child not in self._serving:
            return
        group = [one for one in self.nodes if one.group == child.group]
        caught_up, begun_s = (
            asyncio.ensure_future(until_serving(child.address, self.credentials, CAUGHT_UP)),
            time.monotonic(),
        )
        led_s = begun_s
        self._note(doing=f"{child.name} gets what it has missed")
        try:
            while not caught_up.done() and time.monotonic() < min(led_s + LEADERLESS_S_MAX, begun_s + START_S_MAX):
                await asyncio.wait({caught_up}, timeout=LOOK_S)
                # Its peers may refuse it only once it serves.
                if child.gave_up is not None or (self._logs / HALT_FILE).exists():
                    return
                if not child.is_frozen and any(await asyncio.gather(*(self._holds(one, LEADS) for one in group))):
                    led_s = time.monotonic()
        finally:
            caught_up.cancel()

    def request_stop(self) -> None:
        """End `until_over`; for signal handlers."""
        self._over.set()

    def reload_soon(self) -> None:
        """Go by cluster.yml as it is now; for signal handlers. Once at a time: asked meanwhile, it is done again."""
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
            except EngineStopped as wrong:
                said = fault = f"the cluster runs on as it was: {wrong}"
                is_refused = True
            else:
                fault = await self._fault_going_by(config)
                said = fault or f"all processes go by {self._config_path} as it is now"
            if not self._reload_again:
                forget_halt(self._logs)
            self._announce(said)
            self._note(begun_ns=begun_ns, fault=fault, is_refused=is_refused, doing="")

    async def _fault_going_by(self, config: ClusterConfig) -> str:
        """Go by a file; return what did not go as it should."""
        try:
            failed = await self._go_by(config)
        except EngineStopped as halted:
            return str(halted)
        if failed is not None:
            words = f"{failed.name} does not serve by {self._config_path} as it is now"
            return f"{words}, so all not restarted yet run on as they were: see {failed.log}"
        silent = ", ".join(child.name for child in self.silent)
        return silent and f"all go by {self._config_path} but {silent}, which cannot serve: see {self._logs}"

    async def _require_fit(self, config: ClusterConfig) -> None:
        """Refuse a file by which the cluster would not serve as it does."""
        kept = len(self.config.groups) if only_adds_groups(self.config, config) else 0
        running = self._running()
        obstacle = next(obstacles(config, running, config.groups[kept:]), "")
        is_short = not {one.name for one in self.nodes} <= _replicas_of(config).keys()
        if not obstacle and is_short and running.processes:
            with contextlib.suppress(EngineStopped):  # a new file may be just what lets them answer
                obstacle = "; ".join(left_out(config, await asyncio.to_thread(self._described)))
        require(not obstacle, ExitCode.REFUSED, obstacle)

    def _described(self) -> DescribeClusterResponse:
        """Ask the nodes themselves: no router need be up."""
        from apps.common.direct_nodes import Nodes  # here: few reloads need all that a router does

        with Nodes(self.config, DESCRIBE_S_MAX, self.credentials) as nodes:
            return ClusterReader(nodes.ask, DESCRIBE_S_MAX).description

    def _running(self) -> Running:
        processes = list[Runs]()
        for child in (one for one in self.children if one.pid is not None):
            runs = Runs(child.name, child.address, self._steps[child], child in self._serving, child.restarts)
            if (replica := self._replicas.get(child.name)) is not None:
                place = {"peer": replica.peer, "folder": str(Path(replica.folder).absolute())}
                runs = msgspec.structs.replace(runs, group=child.group, replica=replica.id, **place)
            processes.append(runs)
        is_known = not any(one.restarts for one in self.routers)
        return Running(tuple(processes), tuple(sorted(self._router_addresses)) if is_known else None)

    async def _go_by(self, config: ClusterConfig) -> Child | None:
        """Start what the file names anew, and restart all else one by one, what is down first, so that no caller misses
        it; what it names no longer ends. Return the process that served before and does not now, if there is one: what
        ends it may end the others, too, which are left as they are. Likewise one that is down, where its group would
        stop without the next one.

        Where the file has new groups, and is else as it was, who hears of them need not be restarted."""
        informed = await self._inform(config) if only_adds_groups(self.config, config) else set()
        if not informed:  # all is restarted: with what is installed by now
            self._fork_servers.renew()
        nodes, routers = self._children_of(config)
        self.config, self._replicas = config, self._replicas | _replicas_of(config)
        running = {child.name: child for child in self.children}
        new = [child for child in (*routers, *nodes) if child.name not in running]
        # Routers before new nodes, whose start would take the processors that callers wait for.
        for group, named in ((self.routers, routers), (self.nodes, nodes)):
            for child in (one for one in named if one in new):
                group.append(child)
                child.start(self._fell, self._changed)
                await self._settle(child, START_PACE_S)
            known = [child for child in named if child not in new and child.name not in informed]
            while known:
                child = await self._next_of(known, running)
                kept = [one for one in self.nodes if one not in new and any(one.name == each.name for each in nodes)]
                if (lacking := await self._lacking_without(running[child.name], kept)) is not None:
                    return lacking
                await self._begin_restart(child)
                known.remove(child)
                before = running.pop(child.name)
                has_served = before.pid is not None and before in self._serving
                group[group.index(before)] = child
                if not await self._replace(before, child):
                    group[group.index(child)] = before
                    self._changed()
                    return child
                await self._settle(child)
                await self._catch_up(child)
                if has_served and child in self.silent:
                    return child
        for child in new:  # their groups know them only now
            await self._settle(child)
        for child in (one for name, one in running.items() if name not in informed):
            self._note(doing=f"{child.name} is being stopped: cluster.yml names it no longer")
            await child.stop(self._stop_s)
            (self.routers if child.group is None else self.nodes).remove(child)
        if not informed:
            self._fork_servers.leave_earlier()
        self._changed()
        return None

    async def _begin_restart(self, child: Child) -> None:
        """Raises `EngineStopped` where the reload is to end before it."""
        if child.group is not None:
            peers = [one for one in self.nodes if one.group == child.group and one.pid is not None]
            addresses, replica = [one.address for one in peers if not one.is_frozen], self._replicas[child.name].id
            needed = await why_needed(child.group, replica, addresses, self.credentials, SPARED_S_MAX)
            require(not needed, ExitCode.REFUSED, f"{needed}; all not restarted yet run on as they were")
        words = f"interrupted before {child.name}: all not restarted yet run on as they were"
        require(not (self._logs / HALT_FILE).exists(), ExitCode.INCOMPLETE, words)
        self._note(doing=f"{child.name} is being restarted")

    async def _inform(self, config: ClusterConfig) -> set[str]:
        """Have all that serves read the file again; return the names of those that know its groups now."""
        asked = [child for child in self.children if child in self._serving and child.pid is not None]
        for child in asked:
            child.read_again()
        answers = await asyncio.gather(*(self._holds_soon(child, knows(config)) for child in asked))
        return {child.name for child, answer in zip(asked, answers, strict=True) if answer}

    async def _next_of(self, known: Sequence[Child], running: Mapping[str, Child]) -> Child:
        """Return which process to restart next: one that is down or frozen, else one that leads no group, and of
        those one that is behind. So each group gets another leader once, and not with each of its replicas."""
        answer = await asyncio.gather(*(self._holds(running[one.name]) for one in known))
        if not all(answer):
            return known[answer.index(False)]
        following = [one for one in known if not await self._holds(running[one.name], LEADS)]
        behind = [one for one in following if not await self._holds(running[one.name], CAUGHT_UP)]
        return (behind or following or known)[0]

    async def _lacking_without(self, child: Child, nodes: Iterable[Child]) -> Child | None:
        """Return a replica that is down, if for that its group has a majority only with this one. Groups of one or two
        never do without any."""
        group = [one for one in nodes if one.group == child.group]
        if len(group) <= 2:
            return None
        answer = await asyncio.gather(*map(self._holds_soon, group))
        down = [one for one, serves in zip(group, answer, strict=True) if not serves]
        return down[0] if child not in down and len(group) - len(down) == len(group) // 2 + 1 else None

    async def _holds_soon(self, child: Child, what: str = "") -> bool:
        """The same as `_holds`, with patience for a process that is busy."""
        if child.pid is not None and not child.is_frozen:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(until_serving(child.address, self.credentials, what), KNOWS_S_MAX)
                return True
        return False

    async def _holds(self, child: Child, what: str = "") -> bool:
        """Ask a process whether it serves, or whether something else holds."""
        return child.pid is not None and not child.is_frozen and await holds(child.address, self.credentials, what)

    async def _replace(self, before: Child, child: Child) -> bool:
        """Start a process in the place of another one. A router's serves before the other one ends: there may be no
        second router, and callers would wait for as long as a process takes to start. Return whether it is in its
        place: a router that does not start leaves the other one there."""
        if child.group is not None or before.pid is None:
            await before.stop(self._stop_s)
            child.start(self._fell, self._changed)
            return True
        try:
            child.start(self._fell, self._changed, after=before.pid)
            has_followed = await before.until_followed(child, READY_S_MAX)
        except BaseException:  # all is stopped, and this one is in nobody's list any more
            await before.stop(self._stop_s)
            raise
        await (before if has_followed else child).stop(self._stop_s)
        return has_followed

    def note_reloads(self) -> None:
        """Let `up --reload` know that it will be told."""
        forget_halt(self._logs)
        self._note()

    def _note(self, **changed: int | str) -> None:
        self._reloaded = msgspec.structs.replace(self._reloaded, running=self._running(), **changed)
        note_reloaded(self._logs, self._reloaded)

    @property
    def _stop_s(self) -> float:
        return self.config.limits.drain_ms_max / 1000 + STOP_SLACK_S

    async def stop(self) -> bool:
        """Stop routers, then nodes. Return whether all of them ended by themselves."""
        if self._reloading is not None:
            self._reloading.cancel()
            await asyncio.wait({self._reloading})
        clean = [await _stop_all(self.routers, self._stop_s), await _stop_all(self.nodes, self._stop_s)]
        self._fork_servers.close()
        return all(clean)

    def keep_told(self, tell: Callable[[str], None]) -> None:
        """Call `tell` with the ready text now, and again whenever a process fell or was started: its id is another."""
        self._tell = tell
        self._changed()

    def _changed(self) -> None:
        """Tell the ready text; what cannot be written now, on a full disk for example, is told again later."""
        if self._tell is None:
            return
        self._note()
        before, self._untold = self._untold, None
        if before is not None:
            before.cancel()
        try:
            self._tell(self.ready_text())
        except OSError as error:
            self._untold = asyncio.get_running_loop().call_later(TELL_AGAIN_S, self._changed)
            if before is None:
                words = f"the ready file cannot be written ({error.strerror})"
                self._announce(f"{words}: the cluster runs on, and this is tried again")

    def ready_text(self) -> str:
        """Return what the ready file holds: where everything serves, and its process ids, as JSON."""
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
        ended = f"was killed by {signal.Signals(-status).name}" if status < 0 else f"ended with {_status_name(status)}"
        words = f": {child.last_words()}" if status > 0 and child.last_words() else ""
        if (
            child.gave_up is None
            and child.group is not None
            and (lost := lost_data(self._logs, self.config, child.group))
        ):
            child.gave_up, words = lost.code, f": {lost}"
        self._changed()
        if child.gave_up is None:
            self._announce(f"{child.name} {ended}{words}; it is started again")
            return
        until = "that is mended" if child.group is not None and child.gave_up in WAYS else "you act and start again"
        if child.group is not None and WAYS.get(child.gave_up) is _REPLACED:
            until += ": it starts once it is replaced, or, with its folder back, by `posting-engine up --reload`"
        self._announce(f"{child.name} {ended}{words}; it stays down until {until}")
        alike = [other for other in self.children if other.group == child.group]
        if self._tell is not None and child.group is not None:  # one group is away, and the others serve on
            alike = self.nodes
        # What was only added to a cluster that runs, or cannot go by a new file, ends nothing else.
        needed = self._tell is None or (child.group is not None and not self._serving.isdisjoint(alike))
        # One disk may be that of all, who start again once it has room.
        waits = self._tell is not None and any(other.gave_up is ExitCode.DISK_FULL for other in alike)
        if needed and not waits and all(other.gave_up is not None for other in alike):
            self._failure = EngineStopped(child.gave_up, f"no process is left like {child.name}, which {ended}{words}")
            self._over.set()

    async def _mended(self, child: Child, code: ExitCode) -> bool:
        """Wait until a replica can be started again; False if that takes another start of all."""
        replica = self._replicas[child.name]
        place = Place(self._config_path, child.group or 0, replica.id)
        if (what := await until_mended(place, code)) is None:
            return False
        with contextlib.suppress(EngineStopped, KeyError):  # who was replaced may have moved
            self._replicas[child.name] = replica = _replicas_of(load_config(self._config_path))[child.name]
            child.address, child.metrics = replica.grpc, metrics_address(replica)
        self._announce(f"{child.name} is started again: {what}")
        return True


async def run(supervisor: Supervisor, tell: Callable[[str], None], greet: Callable[[], None]) -> bool:
    """Start; once all serves, `tell` the ready text, now and at each change, and `greet`; stop at SIGTERM or SIGINT.
    At RELOAD go by cluster.yml as it is then.

    Return whether all stopped clean.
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
    """Whether this is a node that runs, has not ended since it was first started, and does not listen yet: that comes
    once its store is loaded. Who listens and is not known to serve has something else."""
    if child.group is None or child.pid is None or child.restarts:
        return False
    try:
        with socket.create_connection(split_address(child.address), LISTENS_S_MAX):
            return False
    except OSError:
        return True


async def until_settled(child: Child, credentials: grpc.ChannelCredentials | None = None) -> bool:
    """Wait until a process serves, or is known to stay down; return whether it serves."""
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
            place = ["--group", str(group.group), "--replica", replica.id]
            command = ["node", "--config", str(config_path), *place]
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
    """Return the file's replicas by the names of their nodes."""
    return {_node_name(group.group, replica): replica for group in config.groups for replica in group.replicas}


async def _stop_all(children: list[Child], deadline_s: float) -> bool:
    return all(await asyncio.gather(*(child.stop(deadline_s) for child in children)))


def _node_name(group: int, replica: ReplicaConfig) -> str:
    return f"node-{group}-{replica.id}"


def _description(child: Child, replica: ReplicaConfig | None = None) -> dict[str, object]:
    metrics = {} if child.metrics is None else {"metrics": child.metrics}
    place: dict[str, object] = {}
    if replica is not None:
        place = {"group": child.group, "replica": replica.id, "peer": replica.peer, "folder": replica.folder}
    return {
        "name": child.name,
        "address": child.address,
        "pid": child.pid,
        "restarts": child.restarts,
        **({} if child.gave_up is None else {"stays_down": child.gave_up.name}),
        **metrics,
        **place,
    }


def _status_name(status: int) -> str:
    known = status in ExitCode.__members__.values()
    return f"{status} ({ExitCode(status).name})" if known else str(status)
