"""Finds, checks and repairs the processes of a local cluster that `posting-engine up` supervises."""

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
"""How long a replica may keep running on a damaged folder before it is killed so that it can be replaced."""
REPLACED_S_MAX: Final = 60.0
RESTARTED_S_MAX: Final = 180.0
ASK_S_MAX: Final = 3.0
LAG_MAX: Final = 100
"""A replica counts as recovered if it lags by at most this many log records. Some lag is normal under load."""


class RunningCluster:
    """The cluster that `up` runs in one folder. Creating it raises `EngineStopped` if no `up` is running there."""

    def __init__(self, folder: Path) -> None:
        """Find the cluster's supervisor process, and load its configuration and credentials."""
        self._logs, self._path = folder / LOGS_FOLDER, folder / FILE_NAME
        supervisor = supervisor_of(self._logs)
        if supervisor is None:
            message = f"no `posting-engine up` runs the cluster of {folder}: name its --folder, or break it by --fault"
            raise EngineStopped(ExitCode.USAGE, message)
        self._supervisor, self._config = supervisor, load_config(self._path)
        self._credentials = own_credentials(self._config)
        self.folders = {
            f"node {group.group}/{replica.id}": Path(replica.folder)
            for group in self._config.groups
            for replica in group.replicas
            if len(group.replicas) > 1  # a group's only replica cannot be replaced
        }

    def processes(self) -> dict[str, int]:
        """Return the process ids of the running nodes and routers by name."""
        return serving_processes(self._supervisor)

    def restart(self) -> Fault:
        """Return the fault that performs a rolling restart of all processes."""

        async def restart_all(_: Hurt) -> str:
            requested_ns = time.monotonic_ns()
            send(self._supervisor, RELOAD)
            try:
                await asyncio.to_thread(until_reloaded, self._logs, self._supervisor, requested_ns, RESTARTED_S_MAX)
            except EngineStopped as stopped:
                return str(stopped)
            return ""

        return Fault("restart all", "", EVERYTHING, restart_all)

    async def replace(self, node: str) -> str:
        """Delete a node's folder and run `replace` for it. Return an error message, or an empty string on success."""
        if not await self._until_down(node):
            return f"it does not stay down without its folder for {REPLACED_S_MAX:g} s"
        folder, (group, replica) = self.folders[node], node.removeprefix("node ").split("/")
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        arguments = ["replace", "--config", str(self._path), "--group", group, "--replica", replica]
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "cli", *arguments),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,  # Ctrl-C must end the load but not the repair
        )
        _, stderr = await process.communicate()
        return stderr.decode(errors="replace").strip() if process.returncode else ""

    async def _until_down(self, node: str) -> bool:
        """Wait until `up` stops restarting a node. If the node keeps running, delete its folder and kill it."""
        for number in range(round(REPLACED_S_MAX / LOOK_S)):
            if self._stays_down(node):
                return True
            if number and number % round(FOUND_S / LOOK_S) == 0 and (process := self.processes().get(node)):
                await asyncio.to_thread(shutil.rmtree, self.folders[node], ignore_errors=True)
                send(process, signal.SIGKILL)
            await asyncio.sleep(LOOK_S)
        return False

    def _stays_down(self, node: str) -> bool:
        status: dict[str, Any] = json.loads((self._logs / PROCESSES_FILE).read_bytes())
        return any(
            "stays_down" in entry for entry in status["nodes"] if f"node {entry['group']}/{entry['replica']}" == node
        )

    async def lacks(self, place: str) -> str:
        """Return the reason why a fault scope has not recovered, or an empty string if it is healthy."""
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
            problems = (_lack_of(group) for group in groups if place in (EVERYTHING, f"group {group.group}"))
            if problem := next(filter(None, problems), ""):
                return problem
        return ""


def _lack_of(group: GroupDescription) -> str:
    leader = next((replica for replica in group.replicas if replica.replica == group.leader), None)
    if leader is None:
        return f"group {group.group} has no leader"
    problems = (
        f"node {group.group}/{replica.replica} {problem}"
        for replica in group.replicas
        if (problem := _lack(replica, leader))
    )
    return next(problems, "")


def _lack(one: ReplicaDescription, leader: ReplicaDescription) -> str:
    if one.HasField("fault"):
        return f"does not answer: {one.fault.message}"
    if one.replica not in leader.voters:
        return "has no vote"
    if one.lag_records > LAG_MAX:
        return f"is {one.lag_records} log records behind"
    return one.clock_warning or one.shortage or one.damage


# Building the set of faults for a run.


def breaker_of(
    folder: Path | None, own: OwnCluster | None, commands: Sequence[str], every_s: float, seed: int
) -> Breaker | None:
    """Build the fault injector for a run, or return None if the tester injects faults by hand.

    `folder` is the local cluster to attack, or None to run only `commands`. `sandbox` adds network, disk and clock
    faults for a cluster that `--start` created.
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
