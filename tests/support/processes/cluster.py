"""Runs a cluster as real processes that the test starts and kills."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from string import ascii_lowercase
from typing import Any, Final

import msgspec

from tests.support.ports import LOOPBACK, free_address
from tests.support.processes import forked_servers
from tests.support.processes.forked_servers import Forked

START_S_MAX: Final = 120.0
STOP_S_MAX: Final = 120.0
LOOK_S: Final = 0.02
ASK_EVERY_S: Final = 0.1
VERIFY_S_MAX: Final = 300.0
SERVES: Final = re.compile(r'"message":"(serving|router serves at )')
"""Matches the log message that a node or router writes after it has started."""
COMMAND: Final = (sys.executable, "-m", "cli")


def run(*arguments: str, timeout_s: float = STOP_S_MAX) -> subprocess.CompletedProcess[str]:
    """Run a `posting-engine` command to completion."""
    return forked_servers.run(*arguments, timeout_s=timeout_s)


def started(
    arguments: list[str], output: Path, environment: Mapping[str, str], before: Sequence[str] = ()
) -> subprocess.Popen[bytes]:
    """Start `posting-engine` as a new program with extra environment variables, appending its output to a file.

    `before` is an optional wrapper command that runs the program.
    """
    with output.open("ab") as text:
        command, merged = [*before, *COMMAND, *arguments], {**os.environ, **environment}
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=text, stderr=text, env=merged)


class Cluster:
    """A cluster.yml in a folder, and the cluster's running processes by name.

    Replicas of group 0 are named ``a``, ``b`` and so on, and those of group 1 ``1a``, ``1b``. Routers are named
    ``router``, ``router1``.
    """

    def __init__(
        self,
        folder: Path,
        *,
        replicas: int = 3,
        groups: int = 1,
        routers: int = 1,
        limits: Mapping[str, int] | None = None,
        unique_ids: bool = False,
    ) -> None:
        """Write a new cluster.yml with free ports, without starting any process.

        `unique_ids` is off by default, so that a test of a named id involves only the groups of its accounts.
        """
        sizes = {"--replicas": replicas, "--groups": groups, "--routers": routers}
        options = [str(word) for pair in sizes.items() for word in pair] + ["--no-unique-ids"] * (not unique_ids)
        made = run("init", "--folder", str(folder), *options)
        if made.returncode:
            raise RuntimeError(made.stderr)
        self.folder = folder
        self.path = folder / "cluster.yml"
        address = re.compile(re.escape(LOOPBACK) + r":\d+")
        self.path.write_text(address.sub(lambda _: free_address(), self.path.read_text()))
        self._begin()
        if limits:
            self.config["limits"] = {**self.config.get("limits", {}), **limits}
            self.path.write_bytes(msgspec.yaml.encode(self.config))

    @classmethod
    def of(cls, folder: Path) -> Cluster:
        """Return the cluster that a folder's existing cluster.yml describes."""
        cluster = cls.__new__(cls)
        cluster.folder, cluster.path = folder, folder / "cluster.yml"
        cluster._begin()
        return cluster

    def _begin(self) -> None:
        self.running: dict[str, subprocess.Popen[bytes] | Forked] = {}
        self._said_before: dict[str, int] = {}
        """The length of each process's output file when the process was last started."""
        self.read()

    def read(self) -> None:
        """Reload cluster.yml."""
        self.config = msgspec.yaml.decode(self.path.read_bytes())
        self._places = {
            f"{group['group'] or ''}{replica['id']}": (group["group"], replica)
            for group in self.config["groups"]
            for replica in group["replicas"]
        }
        self.routers = ["router", *(f"router{number}" for number in range(1, len(self.config["routers"])))]

    @property
    def replicas(self) -> list[str]:
        """The names of the replicas of group 0."""
        return self.replicas_of(0)

    @property
    def nodes(self) -> list[str]:
        """The names of all replicas."""
        return list(self._places)

    def replicas_of(self, group: int) -> list[str]:
        """Return the names of the replicas of one group."""
        return [name for name, (number, _) in self._places.items() if number == group]

    @property
    def router(self) -> str:
        """host:port of the first router."""
        return self.address_of("router")

    def address_of(self, name: str) -> str:
        """Return the host:port of a process's gRPC listener."""
        if name in self.routers:
            return str(self.config["routers"][self.routers.index(name)]["grpc"])
        return str(self._places[name][1]["grpc"])

    def data_folder(self, replica: str) -> Path:
        """Return a replica's data folder."""
        folder: str = self._places[replica][1]["folder"]
        return self.folder / folder

    def start(self, *names: str, environment: Mapping[str, str] | None = None) -> None:
        """Start replicas or routers, each with an output file next to cluster.yml."""
        for name in names:
            place = ["router", "--number", str(self.routers.index(name))] if name in self.routers else self._node(name)
            arguments, output = [*place, "--config", str(self.path)], self.folder / f"{name}.txt"
            self._said_before[name] = output.stat().st_size if output.exists() else 0
            self.running[name] = self.start_process(name, arguments, environment or {})

    def follow(self, router: str) -> int:
        """Start a router that takes over from the running one, and return the old router's exit code."""
        place, before = ["router", "--number", str(self.routers.index(router))], self.running[router]
        output = self.folder / f"{router}.txt"
        self._said_before[router] = output.stat().st_size
        arguments = [*place, "--after", str(before.pid), "--config", str(self.path)]
        self.running[router] = self.start_process(router, arguments, {})
        self.until_serving(router)
        return before.wait(STOP_S_MAX)

    def start_alone(self, name: str, *command: str, config: Path) -> None:
        """Start a process with a different cluster.yml, keeping its output in this cluster's folder."""
        self._said_before[name] = 0
        self.running[name] = self.start_process(name, [*command, "--config", str(config)], {})

    def start_process(
        self, name: str, arguments: list[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes] | Forked:
        """Start a `posting-engine` command as the process with the given name."""
        return Forked(arguments, self.folder / f"{name}.txt", environment)

    def ask(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a `posting-engine` command from a place that can reach the cluster."""
        return run(*arguments)

    def _node(self, name: str) -> list[str]:
        group, replica = self._places[name]
        return ["node", "--group", str(group), "--replica", replica["id"]]

    def fallen(self) -> list[str]:
        """Remove the processes that exited on their own from `running`, and return their names."""
        ended = [name for name, process in self.running.items() if process.poll() is not None]
        for name in ended:
            del self.running[name]
        return ended

    def name_replicas(self, *replicas: str) -> None:
        """Set the replicas of group 0 in cluster.yml, keeping existing entries and creating new ones as needed."""
        group, known = self.config["groups"][0], {one["id"]: one for one in self.config["groups"][0]["replicas"]}
        group["replicas"] = [known.get(one) or self._new_replica(one) for one in replicas]
        self.path.write_bytes(msgspec.yaml.encode(self.config))
        self._places |= {one["id"]: (0, one) for one in group["replicas"]}

    def name_group(self, replicas: int, splits: int) -> list[str]:
        """Add a group to cluster.yml that takes half of group `splits`, and return the new replicas' names."""
        group = len(self.config["groups"])
        new = [self._new_replica(name, group) for name in ascii_lowercase[:replicas]]
        self.config["groups"].append({"group": group, "splits": splits, "replicas": new})
        self.path.write_bytes(msgspec.yaml.encode(self.config))
        self.read()
        return self.replicas_of(group)

    def move(self, replica: str) -> None:
        """Assign new addresses to a replica in cluster.yml."""
        self._places[replica][1].update(_new_addresses())
        self.path.write_bytes(msgspec.yaml.encode(self.config))

    def _new_replica(self, name: str, group: int = 0) -> dict[str, str]:
        return {"id": name, "folder": f"group-{group}/{name}", **_new_addresses()}

    def kill(self, *names: str) -> None:
        """Send SIGKILL to all named processes, then wait for them to exit."""
        for name in names:
            self.running[name].kill()
        for name in names:
            self.running.pop(name).wait()

    def stop(self, *names: str) -> list[int]:
        """Stop processes with SIGTERM and return their exit codes.

        Each process must be serving first, because a starting process may not have installed its signal handler yet.
        """
        for name in names:
            self.until_serving(name)
        for name in names:
            self.running[name].send_signal(signal.SIGTERM)
        return [self.running.pop(name).wait(STOP_S_MAX) for name in names]

    def until_serving(self, name: str) -> None:
        """Wait until a process is serving or has exited."""
        deadline, output = time.monotonic() + START_S_MAX, self.folder / f"{name}.txt"
        while self.running[name].poll() is None:
            if output.exists():  # A forked process creates the file itself.
                with output.open() as said:
                    said.seek(self._said_before[name])
                    if SERVES.search(said.read()):
                        return
            if time.monotonic() > deadline:
                raise RuntimeError(f"{name} does not serve\n{self.outputs()}")
            time.sleep(LOOK_S)

    def close(self) -> None:
        """Kill all processes that are still running."""
        self.kill(*self.running)

    def described(self) -> dict[str, dict[str, Any]]:
        """Return the `describe` output for each responsive replica, keyed by name."""
        groups: Any = self.describe()["groups"]
        named = ((f"{group['group'] or ''}{one['replica']}", one) for group in groups for one in group["replicas"])
        return {name: one for name, one in named if not one["fault"]}

    def leader(self) -> str:
        """Wait until all replicas respond and exactly one leads, and return the leader's name.

        Waiting for all replicas ensures that a quorum survives the loss of any one of them.
        """
        deadline = time.monotonic() + START_S_MAX
        while time.monotonic() < deadline:
            described = self.described()
            leaders = [name for name, one in described.items() if one["role"] == "leader"]
            if len(described) == len(self.replicas) and len(leaders) == 1:
                return leaders[0]
            time.sleep(ASK_EVERY_S)
        raise RuntimeError(f"no leader of a whole group: {described}\n{self.outputs()}")

    def until_level(self) -> None:
        """Wait until all replicas of each group have applied the same records."""
        deadline = time.monotonic() + START_S_MAX
        while True:
            described = self.described()
            applied = {name: one["applied_index"] for name, one in described.items()}
            groups = {(self._places[name][0], index) for name, index in applied.items()}
            if len(applied) == len(self.nodes) and len(groups) == len(self.config["groups"]):
                return
            if time.monotonic() > deadline:
                raise RuntimeError(f"the replicas stand at {applied}\n{self.outputs()}")
            time.sleep(ASK_EVERY_S)

    def applied(self) -> dict[str, int]:
        """Return the applied index of each responsive replica."""
        return {name: one["applied_index"] for name, one in self.described().items()}

    def heads(self, group: int = 0, *, outcomes: bool = True) -> set[tuple[int, str]]:
        """Verify the stopped replicas of a group, and return their distinct (log index, state hash) pairs.

        If `outcomes` is set, `verify` also recomputes every outcome.
        """
        heads, judge = set(), "--outcomes" if outcomes else "--no-outcomes"
        for replica in self.replicas_of(group):
            checked = run(
                "verify", str(self.data_folder(replica)), judge, "--json", *self._cold_options, timeout_s=VERIFY_S_MAX
            )
            if checked.returncode:
                raise RuntimeError(f"verify of replica {replica} ended with {checked.returncode}: {checked.stderr}")
            found = json.loads(checked.stdout)
            heads.add((found["log_index"], found["hash"]))
        return heads

    def output(self, name: str) -> str:
        """Return a process's whole output, or an empty string if it has not created its output file yet."""
        output = self.folder / f"{name}.txt"
        return output.read_text() if output.exists() else ""

    def describe(self) -> dict[str, object]:
        """Return the output of `describe`, retrying on failure. Raises RuntimeError after `START_S_MAX`."""
        deadline = time.monotonic() + START_S_MAX
        while True:
            asked = self.ask("describe", "--server", self.router, "--json")
            if not asked.returncode:
                described: dict[str, object] = json.loads(asked.stdout)
                return described
            if time.monotonic() > deadline:
                raise RuntimeError(f"the cluster does not answer: {asked.stderr}\n{self.outputs()}")
            time.sleep(0.2)

    @property
    def _cold_options(self) -> tuple[str, ...]:
        return ("--config", str(self.path)) if "cold_history" in self.config else ()

    def verify(self, replicas: Sequence[str], environment: Mapping[str, str] | None = None) -> list[str]:
        """Run `verify` on stopped replicas' data folders, and return a message for each failure."""
        folders = [str(self.data_folder(replica)) for replica in replicas]
        verify = partial(
            forked_servers.run, "verify", *self._cold_options, timeout_s=VERIFY_S_MAX, environment=environment
        )
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            checked = list(pool.map(verify, folders))
        return [
            f"verify of replica {replica} ended with {one.returncode}: {one.stderr}"
            for replica, one in zip(replicas, checked, strict=True)
            if one.returncode
        ]

    def outputs(self) -> str:
        """Return the last lines that each process printed, for a failing test's message."""
        return "\n".join(f"--- {path.stem}\n{path.read_text()[-2000:]}" for path in sorted(self.folder.glob("*.txt")))


def _new_addresses() -> dict[str, str]:
    return {key: free_address() for key in ("peer", "grpc", "link")}
