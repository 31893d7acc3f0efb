"""Creates the sandbox cluster for `chaos --start`, in which each replica's network, disk and clock can fail.

The command first re-executes itself in private network and mount namespaces. The replicas' namespaces are nested inside
those, so they are invisible to the host and disappear however the command ends.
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

from apps.common.cluster_file import DEFAULT_LEDGERS, FILE_NAME, LOOPBACK, ClusterShape, load_or_create_config
from apps.common.output import print_line
from chaos.fault_injection.bad_machine import FaultyMachine, compile_fault_library, disk_and_clock_faults
from chaos.fault_injection.folders import ReplaceNode
from chaos.fault_injection.injector import InjectableFault
from chaos.fault_injection.machines import VirtualNetwork, network_faults
from cli.cluster.fork_server.client import Host
from cli.cluster.up import LOGS_FOLDER
from cli.cluster.up_process import UpProcess
from cli.cluster.up_state import write_atomically
from engine.config import ClusterConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import folder_contents

SHAPE: Final = ClusterShape(groups=2, replicas=3, routers=2)
CLIENT_MACHINE: Final = "callers"
"""The name of the simulated machine that runs the routers and this process."""
NETWORK_STATE_VARIABLE: Final = "POSTING_ENGINE_CHAOS_NETWORK"
"""Environment variable that holds "own" after the command has re-executed itself in a private network namespace, or
else the reason why it could not.
"""
PRIVATE_NETWORK: Final = "own"
UNSHARE_COMMANDS: Final = (
    ("unshare", "--net", "--mount"),
    ("unshare", "--user", "--map-root-user", "--net", "--mount"),
)
"""The `unshare` commands to try: first as root, then with a user namespace for unprivileged users."""
MOUNT_PRIVATE_RUN: Final = "mount -t tmpfs tmpfs /run"
"""Mounts a private /run, so that the namespace files created there are hidden from the host."""
PROBE_SCRIPT: Final = " && ".join(
    (
        MOUNT_PRIVATE_RUN,
        "ip netns add other",
        "ip link add switch type bridge",
        "ip link add name here type veth peer name there",
    )
)
REEXEC_SCRIPT: Final = f'{MOUNT_PRIVATE_RUN} && exec "$@"'
PROBE_TIMEOUT_S: Final = 30.0
HOSTS_FILE: Final = "hosts.json"
HOT_ACCOUNTS_KEY: Final = "hot_accounts"
HOT_ACCOUNTS_CONFIG: Final = f"""
# So that the busiest of the run's accounts are split while it lasts.
{HOT_ACCOUNTS_KEY}:
  {{policy: automatic, window_s: 2, share_percent_min: 5, transfers_per_s_min: 1, windows_min: 2, accounts_max: 4}}
"""
_GROUP: Final = re.compile(r" *- group: (\d+)$")
_REPLICA: Final = re.compile(r" *- \{id: (\w+),")
_ADDRESS: Final = re.compile(r'"[\d.]+:')


def assign_machine_names(config: ClusterConfig) -> dict[str, str]:
    """Return the name of each node's simulated machine, keyed by node name."""
    return {
        f"node {group.group}/{replica.id}": f"{group.group}{replica.id}"
        for group in config.groups
        for replica in group.replicas
    }


class SandboxCluster(NamedTuple):
    """The simulated machines of a sandbox cluster, which allow network, disk and clock faults."""

    nodes: Mapping[str, str]
    """The name of each node's simulated machine, keyed by node name."""
    machines: VirtualNetwork | None
    faulty_machines: Mapping[str, FaultyMachine]
    """The injector of disk and clock faults for each node.

    Empty if the LD_PRELOAD library that simulates them could not be compiled.
    """

    def faults(self, replace: ReplaceNode, rng: random.Random) -> Iterator[InjectableFault]:
        """Yield the network, disk and clock faults that are available on this host."""
        if self.machines is not None:
            yield from network_faults(self.machines, self.nodes, rng)
        yield from disk_and_clock_faults(self.faulty_machines, replace, rng)


def enter_private_network() -> None:
    """Re-execute this command in a private network namespace. If that is not possible, note why and return."""
    if NETWORK_STATE_VARIABLE in os.environ:
        return
    reason = ""
    for unshare in UNSHARE_COMMANDS:
        try:
            probe = subprocess.run(
                [*unshare, "sh", "-c", PROBE_SCRIPT], capture_output=True, timeout=PROBE_TIMEOUT_S, check=False
            )
        except OSError as error:
            reason = f"{unshare[0]}: {error.strerror}"
            break
        if not probe.returncode:
            os.environ[NETWORK_STATE_VARIABLE] = PRIVATE_NETWORK
            sys.stdout.flush()
            os.execvp(
                unshare[0], [*unshare, "sh", "-c", REEXEC_SCRIPT, "sh", sys.executable, "-m", "cli", *sys.argv[1:]]
            )
        reason = reason or probe.stderr.decode(errors="replace").strip()
    os.environ[NETWORK_STATE_VARIABLE] = reason


@contextmanager
def run_sandbox_cluster(folder: Path) -> Iterator[SandboxCluster]:
    """Run a cluster on simulated machines for `chaos --start`, and print which kinds of fault this host cannot
    simulate.

    `folder` must be new or come from an earlier `chaos --start`.
    """
    logs = folder / LOGS_FOLDER
    if folder_contents(folder) and not (logs / HOSTS_FILE).exists():
        raise EngineStopped(
            ExitCode.USAGE, f"{folder} is not empty, and faults would damage its contents: name a new folder"
        )
    logs.mkdir(parents=True, exist_ok=True)
    config = load_or_create_config(folder, DEFAULT_LEDGERS, SHAPE)
    nodes = assign_machine_names(config)
    machines = _create_network(list(nodes.values()))
    try:
        _rewrite_config(folder / FILE_NAME, machines)
        faulty_machines = _create_faulty_machines(logs, nodes)
        hosts = {
            _file_name(name): Host(
                machines.command_prefix(machine) if machines else [],
                faulty_machines[name].environment if faulty_machines else {},
            )
            for name, machine in nodes.items()
        }
        (logs / HOSTS_FILE).write_bytes(msgspec.json.encode(hosts))
        with UpProcess(folder, "--hosts", str(logs / HOSTS_FILE)):
            yield SandboxCluster(nodes, machines, faulty_machines)
    finally:
        if machines is not None:
            machines.close()


def _create_network(names: Sequence[str]) -> VirtualNetwork | None:
    """Create a network namespace for each replica, or print the reason and return None if that is not possible."""
    network = os.environ.get(NETWORK_STATE_VARIABLE)
    if network != PRIVATE_NETWORK:
        print_line(f"Skipped: network faults, because network namespaces are not available here: {network}")
        return None
    try:
        return VirtualNetwork([*names, CLIENT_MACHINE], here=CLIENT_MACHINE)
    except RuntimeError as error:
        raise EngineStopped(ExitCode.FAILED, str(error)) from error


def _create_faulty_machines(folder: Path, nodes: Iterable[str]) -> dict[str, FaultyMachine]:
    """Create an injector of disk and clock faults for each node.

    If that fails, print the reason and return an empty dictionary.
    """
    try:
        library = compile_fault_library(folder)
    except (OSError, RuntimeError) as error:
        print_line(
            f"Skipped: disk and clock faults, because the library that simulates them could not be built: {error}"
        )
        return {}
    return {name: FaultyMachine(library, folder / f"{_file_name(name)}.troubles") for name in nodes}


def _rewrite_config(path: Path, machines: VirtualNetwork | None) -> None:
    """Rewrite cluster.yml to give each replica its machine's address and to enable automatic account splitting."""
    group, lines = "", []
    for line in path.read_text().splitlines():
        if match := _GROUP.match(line):
            group = match[1]
        if match := _REPLICA.match(line):
            host = machines.address(f"{group}{match[1]}") if machines else LOOPBACK
            lines.append(_ADDRESS.sub(f'"{host}:', line))
        else:
            lines.append(line)
    splits = "" if any(line.startswith(HOT_ACCOUNTS_KEY) for line in lines) else HOT_ACCOUNTS_CONFIG
    write_atomically(path, "\n".join(lines) + "\n" + splits)


def _file_name(node: str) -> str:
    """Convert a node name to the form that `up` uses for files, such as `node-0-a`."""
    return node.replace(" ", "-").replace("/", "-")
