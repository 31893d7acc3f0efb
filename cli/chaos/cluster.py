"""A cluster that `up` runs on this machine, broken and mended as its operator would."""

import asyncio
import json
import random
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from apps.common.cluster_file import FILE_NAME
from apps.common.connection import Server
from apps.common.credentials import own_credentials
from chaos.fault_injection.folders import folder_faults
from chaos.fault_injection.injector import EVERYTHING, Breaker, Fault, Hurt
from chaos.fault_injection.processes import command_faults, place_of, process_faults, send
from cli.chaos.sandbox_cluster import OwnCluster
from cli.cluster.supervisor import RELOAD
from cli.cluster.up import LOGS_FOLDER, PROCESSES_FILE
from cli.cluster.up_state import serving_processes, supervisor_of, until_reloaded
from engine.config import load_config
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, GroupDescription, ReplicaDescription

LOOK_S: Final = 0.1
FOUND_S: Final = 3.0
"""How long a replica that runs on a damaged folder may take to find that, before it is stopped."""
REPLACED_S_MAX: Final = 60.0
RESTARTED_S_MAX: Final = 180.0
ASK_S_MAX: Final = 3.0
LAG_MAX: Final = 100
"""In log records: under load a replica is always a few behind."""


class RunningCluster:
    """Of one folder; raises `EngineStopped` where no `up` runs it."""

    def __init__(self, folder: Path) -> None:
        """Find its supervisor."""
        self._logs, self._path = folder / LOGS_FOLDER, folder / FILE_NAME
        supervisor = supervisor_of(self._logs)
        if supervisor is None:
            words = f"no `posting-engine up` runs the cluster of {folder}: name its --folder, or break it by --fault"
            raise EngineStopped(ExitCode.USAGE, words)
        self._supervisor, self._config = supervisor, load_config(self._path)
        self._credentials = own_credentials(self._config)
        self.folders = {
            f"node {group.group}/{one.id}": Path(one.folder)
            for group in self._config.groups
            for one in group.replicas
            if len(group.replicas) > 1  # nothing stands in for the data of one alone
        }

    def processes(self) -> dict[str, int]:
        """Return what runs now, by name."""
        return serving_processes(self._supervisor)

    def restart(self) -> Fault:
        """Return the restart of everything, one process after the other."""

        async def restart_all(_: Hurt) -> str:
            asked_ns = time.monotonic_ns()
            send(self._supervisor, RELOAD)
            try:
                await asyncio.to_thread(until_reloaded, self._logs, self._supervisor, asked_ns, RESTARTED_S_MAX)
            except EngineStopped as stopped:
                return str(stopped)
            return ""

        return Fault("restart all", "", EVERYTHING, restart_all)

    async def replace(self, node: str) -> str:
        """Give up a node's folder, and have another one stand in for it; return what went wrong."""
        if not await self._until_down(node):
            return f"it does not stay down without its folder for {REPLACED_S_MAX:g} s"
        folder, (group, replica) = self.folders[node], node.removeprefix("node ").split("/")
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        words = ["replace", "--config", str(self._path), "--group", group, "--replica", replica]
        done = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "cli", *words),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,  # Ctrl-C ends the load, not what is being mended
        )
        _, said = await done.communicate()
        return said.decode(errors="replace").strip() if done.returncode else ""

    async def _until_down(self, node: str) -> bool:
        """Wait until `up` leaves a node down; one that runs on loses its folder, so that it must end."""
        for number in range(round(REPLACED_S_MAX / LOOK_S)):
            if self._stays_down(node):
                return True
            if number and number % round(FOUND_S / LOOK_S) == 0 and (process := self.processes().get(node)):
                await asyncio.to_thread(shutil.rmtree, self.folders[node], ignore_errors=True)
                send(process, signal.SIGKILL)
            await asyncio.sleep(LOOK_S)
        return False

    def _stays_down(self, node: str) -> bool:
        told: dict[str, Any] = json.loads((self._logs / PROCESSES_FILE).read_bytes())
        return any("stays_down" in one for one in told["nodes"] if f"node {one['group']}/{one['replica']}" == node)

    async def lacks(self, place: str) -> str:
        """Say what a place lacks to be whole."""
        wanted = {f"router {number}" for number in range(len(self._config.routers))} | self.folders.keys()
        missing = sorted(name for name in wanted - self.processes().keys() if place in (EVERYTHING, place_of(name)))
        if missing:
            return f"{missing[0]} does not run"
        return await asyncio.to_thread(self._lacking, place)

    def _lacking(self, place: str) -> str:
        for router in self._config.routers:
            try:
                with Server(router.grpc, ASK_S_MAX, self._credentials) as server:
                    request = DescribeClusterRequest(return_partial_success=True)
                    groups = server.ask(server.admin.DescribeCluster, request).groups
            except EngineStopped as stopped:
                return str(stopped)
            found = (_lack_of(one) for one in groups if place in (EVERYTHING, f"group {one.group}"))
            if lack := next(filter(None, found), ""):
                return lack
        return ""


def _lack_of(group: GroupDescription) -> str:
    leader = next((one for one in group.replicas if one.replica == group.leader), None)
    if leader is None:
        return f"nobody leads group {group.group}"
    found = (f"node {group.group}/{one.replica} {lack}" for one in group.replicas if (lack := _lack(one, leader)))
    return next(found, "")


def _lack(one: ReplicaDescription, leader: ReplicaDescription) -> str:
    if one.HasField("fault"):
        return f"does not answer: {one.fault.message}"
    if one.replica not in leader.voters:
        return "has no vote"
    if one.lag_records > LAG_MAX:
        return f"is {one.lag_records} log records behind"
    return one.clock_warning or one.shortage or one.damage


# Everything that `posting-engine chaos` may break of a cluster on this machine.


def breaker_of(
    folder: Path | None, own: OwnCluster | None, commands: Sequence[str], every_s: float, seed: int
) -> Breaker | None:
    """Return what breaks the cluster by itself; None if the tester does.

    `folder`: of the cluster to break; None: by `commands` alone. `own`: its machines, if they are ours.
    """
    rng = random.Random(seed)
    if folder is None:
        return Breaker(list(command_faults(commands)), every_s, rng) if commands else None
    cluster = RunningCluster(folder)
    faults = [
        *command_faults(commands),
        *process_faults(cluster.processes, rng),
        *folder_faults(cluster.folders, cluster.processes, cluster.replace, rng),
        cluster.restart(),
        *(own.faults(cluster.replace, rng) if own else ()),
    ]
    return Breaker(faults, every_s, rng, cluster.lacks)
