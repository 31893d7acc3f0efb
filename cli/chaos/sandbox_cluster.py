"""A cluster of its own for `chaos --start`: each replica on a machine whose network, disk and clock can fail.

The machines are network namespaces within one that the whole command is moved to, so that nothing of them is seen
outside, or left behind whatever ends it.
"""

import os
import random
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from apps.common.cluster_file import DEFAULT_LEDGERS, FILE_NAME, LOOPBACK, Shape, open_or_make
from apps.common.output import say
from chaos.fault_injection.bad_machine import BadMachine, compiled, disk_and_clock_faults
from chaos.fault_injection.folders import Replace
from chaos.fault_injection.injector import Fault
from chaos.fault_injection.machines import Machines, network_faults
from cli.cluster.fork_server.client import Host
from cli.cluster.up import LOGS_FOLDER
from cli.cluster.up_process import UpProcess
from cli.cluster.up_state import write_atomically
from engine.config import ClusterConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import folder_contents

SHAPE: Final = Shape(groups=2, replicas=3, routers=2)
HERE: Final = "callers"
"""The machine of the routers, and of this process."""
NETWORK: Final = "POSTING_ENGINE_CHAOS_NETWORK"
"""In the environment of a command that has been moved: to a network of its own, or why it was not."""
OWN: Final = "own"
MOVES: Final = (("unshare", "--net", "--mount"), ("unshare", "--user", "--map-root-user", "--net", "--mount"))
"""As root, and as anybody else where the system lets them."""
MOUNT: Final = "mount -t tmpfs tmpfs /run"
"""Names of namespaces are files there: others on this machine are not to see them."""
TRY: Final = " && ".join(
    (MOUNT, "ip netns add other", "ip link add switch type bridge", "ip link add name here type veth peer name there")
)
MOVE: Final = f'{MOUNT} && exec "$@"'
MOVED_S_MAX: Final = 30.0
HOSTS_FILE: Final = "hosts.json"
HOT: Final = "hot_accounts"
SPLITS: Final = f"""
# So that the busiest of the run's accounts are split while it lasts.
{HOT}: {{policy: automatic, window_s: 2, share_percent_min: 5, transfers_per_s_min: 1, windows_min: 2, accounts_max: 4}}
"""
_GROUP: Final = re.compile(r" *- group: (\d+)$")
_REPLICA: Final = re.compile(r" *- \{id: (\w+),")
_ADDRESS: Final = re.compile(r'"[\d.]+:')


def machines_of(config: ClusterConfig) -> dict[str, str]:
    """Return the name of each node's machine."""
    return {
        f"node {one.group}/{replica.id}": f"{one.group}{replica.id}"
        for one in config.groups
        for replica in one.replicas
    }


class OwnCluster(NamedTuple):
    """What can be broken of it beyond what any `up` offers."""

    nodes: Mapping[str, str]
    """The machine of each."""
    machines: Machines | None
    bad: Mapping[str, BadMachine]
    """By node; none where they cannot be had."""

    def faults(self, replace: Replace, rng: random.Random) -> Iterator[Fault]:
        """Return what befalls a machine."""
        if self.machines is not None:
            yield from network_faults(self.machines, self.nodes, rng)
        yield from disk_and_clock_faults(self.bad, replace, rng)


def move_to_own_network() -> None:
    """Begin this command anew in a network that nobody else has; where that cannot be, go on here."""
    if NETWORK in os.environ:
        return
    said = ""
    for move in MOVES:
        try:
            tried = subprocess.run([*move, "sh", "-c", TRY], capture_output=True, timeout=MOVED_S_MAX, check=False)
        except OSError as error:
            said = f"{move[0]}: {error.strerror}"
            break
        if not tried.returncode:
            os.environ[NETWORK] = OWN
            sys.stdout.flush()
            os.execvp(move[0], [*move, "sh", "-c", MOVE, "sh", sys.executable, "-m", "cli", *sys.argv[1:]])
        said = said or tried.stderr.decode(errors="replace").strip()
    os.environ[NETWORK] = said


@contextmanager
def own_cluster(folder: Path) -> Iterator[OwnCluster]:
    """Run a cluster in a folder, which is new, or was made by this before. Say what cannot be broken, and why."""
    logs = folder / LOGS_FOLDER
    if folder_contents(folder) and not (logs / HOSTS_FILE).exists():
        raise EngineStopped(ExitCode.USAGE, f"{folder} has something in it, which would be broken: name a new folder")
    logs.mkdir(parents=True, exist_ok=True)
    config = open_or_make(folder, DEFAULT_LEDGERS, SHAPE)
    nodes = machines_of(config)
    machines = _machines(list(nodes.values()))
    try:
        _put_on_machines(folder / FILE_NAME, machines)
        bad = _bad_machines(logs, nodes)
        hosts = {
            _file_name(name): Host(machines.on(machine) if machines else [], bad[name].environment if bad else {})
            for name, machine in nodes.items()
        }
        (logs / HOSTS_FILE).write_bytes(msgspec.json.encode(hosts))
        with UpProcess(folder, "--hosts", str(logs / HOSTS_FILE)):
            yield OwnCluster(nodes, machines, bad)
    finally:
        if machines is not None:
            machines.close()


def _machines(names: Sequence[str]) -> Machines | None:
    """Make a machine for each replica; say why not where that cannot be."""
    network = os.environ.get(NETWORK)
    if network != OWN:
        say(f"Skipped: networks are neither cut nor one-way, as there are no network namespaces here: {network}")
        return None
    try:
        return Machines([*names, HERE], here=HERE)
    except RuntimeError as error:
        raise EngineStopped(ExitCode.FAILED, str(error)) from error


def _bad_machines(folder: Path, nodes: Iterable[str]) -> dict[str, BadMachine]:
    """Give each node a disk and a clock that can fail; say why not where that cannot be."""
    try:
        library = compiled(folder)
    except (OSError, RuntimeError) as error:
        say(f"Skipped: disks are neither full, slow nor failing, and clocks right, as that cannot be had here: {error}")
        return {}
    return {name: BadMachine(library, folder / f"{_file_name(name)}.troubles") for name in nodes}


def _put_on_machines(path: Path, machines: Machines | None) -> None:
    """Give each replica in a cluster.yml the address of its machine; and have routers split accounts."""
    group, lines = "", []
    for line in path.read_text().splitlines():
        if found := _GROUP.match(line):
            group = found[1]
        if found := _REPLICA.match(line):
            host = machines.address(f"{group}{found[1]}") if machines else LOOPBACK
            lines.append(_ADDRESS.sub(f'"{host}:', line))
        else:
            lines.append(line)
    splits = "" if any(line.startswith(HOT) for line in lines) else SPLITS
    write_atomically(path, "\n".join(lines) + "\n" + splits)


def _file_name(node: str) -> str:
    """As `up` names it: `node-0-a`."""
    return node.replace(" ", "-").replace("/", "-")
