"""Creates the sandbox cluster for `chaos --start`, in which each process's network, disk and clock can fail."""

import random
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from chaos.commands.simulated_hosts import HOSTS_FILE, format_file_name, simulate_hosts
from chaos.fault_injection.bad_machine import FaultyMachine, compile_fault_library, disk_and_clock_faults
from chaos.fault_injection.delays import DelayTable, delay_faults
from chaos.fault_injection.folders import ReplaceNode
from chaos.fault_injection.injector import InjectableFault
from chaos.fault_injection.kinds import FAULT_KINDS, Requirement
from engine.config import ClusterConfig, load_config, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import folder_contents
from operations.common.cluster_file import (
    DEFAULT_LEDGERS,
    FILE_NAME,
    LOOPBACK,
    ClusterShape,
    is_port_free,
    load_or_create_config,
)
from operations.common.output import print_line
from operations.local_cluster.up_process import UpProcess
from operations.local_cluster.up_state import LOGS_FOLDER, write_atomically

SHAPE: Final = ClusterShape(groups=2, replicas=3, routers=2)
GROUPS_MAX: Final = 8
HOT_ACCOUNTS_KEY: Final = "hot_accounts"
HOT_ACCOUNTS_CONFIG: Final = f"""
# So that the busiest of the run's accounts are split while it lasts.
{HOT_ACCOUNTS_KEY}:
  {{policy: automatic, window_s: 2, share_percent_min: 5, transfers_per_s_min: 1, windows_min: 2, accounts_max: 4}}
"""
_NAMESPACE_ADDRESS: Final = re.compile(r"\b10\.77\.0\.\d+\b")
"""An address in a stored sandbox whose replicas were configured for network namespaces."""


class SandboxCluster(NamedTuple):
    """The simulated hosts of a sandbox cluster, which allow network, disk and clock faults."""

    delays: DelayTable
    faulty_machines: Mapping[str, FaultyMachine]
    """The injector of disk errors and clock faults for each node. It is empty if the run has no such faults."""

    def faults(self, replace: ReplaceNode, rng: random.Random) -> Iterator[InjectableFault]:
        """Yield the network, disk and clock faults that are available on this host."""
        yield from delay_faults(self.delays, rng)
        yield from disk_and_clock_faults(self.faulty_machines, replace, rng)


@contextmanager
def run_sandbox_cluster(
    folder: Path, groups: int | None, kinds: Sequence[str], port: int | None = None
) -> Iterator[SandboxCluster]:
    """Run a cluster on simulated hosts, and print which of the `kinds` of fault this machine cannot simulate.

    `folder` must be new or come from an earlier `chaos --start`. Raises `EngineStopped`.
    """
    logs = folder / LOGS_FOLDER
    if folder_contents(folder) and not (logs / HOSTS_FILE).exists():
        raise EngineStopped(
            ExitCode.USAGE, f"{folder} is not empty, and faults would damage its contents: name a new folder"
        )
    if port is not None and not is_port_free(port):
        raise EngineStopped(ExitCode.ADDRESS_IN_USE, f"port {port} is in use: choose another --port, or omit it")
    logs.mkdir(parents=True, exist_ok=True)
    config = _prepare_config(folder, groups, port)
    machines = _create_faulty_machines(logs, config, kinds)
    environments = {name: machine.environment for name, machine in machines.items()}
    with simulate_hosts(config, logs, environments) as hosts, UpProcess(folder, *hosts.up_options):
        yield SandboxCluster(hosts.delays, machines)


def _prepare_config(folder: Path, groups: int | None, port: int | None) -> ClusterConfig:
    """Load or create the sandbox's cluster.yml, with loopback addresses and automatic splitting of accounts."""
    config = load_or_create_config(folder, DEFAULT_LEDGERS, SHAPE._replace(groups=groups or SHAPE.groups, port=port))
    if port not in (None, split_address(address := config.routers[0].grpc)[1]):
        message = f"the cluster in {folder} serves at {address}: name a new folder for --port {port}"
        raise EngineStopped(ExitCode.USAGE, message)
    if groups not in (None, len(config.groups)):
        message = f"the cluster in {folder} has {len(config.groups)} groups: name a new folder for --groups {groups}"
        raise EngineStopped(ExitCode.USAGE, message)
    text = _NAMESPACE_ADDRESS.sub(LOOPBACK, (folder / FILE_NAME).read_text())
    write_atomically(folder / FILE_NAME, text if f"\n{HOT_ACCOUNTS_KEY}" in text else text + HOT_ACCOUNTS_CONFIG)
    return load_config(folder / FILE_NAME)


def _create_faulty_machines(folder: Path, config: ClusterConfig, kinds: Sequence[str]) -> dict[str, FaultyMachine]:
    """Create each node's injector of disk errors and clock faults, if `kinds` need them and they can be built."""
    options = [FAULT_KINDS[kind].option for kind in kinds if FAULT_KINDS[kind].requirement is Requirement.COMPILER]
    if not options:
        return {}
    try:
        library = compile_fault_library(folder)
    except (OSError, RuntimeError) as error:
        print_line(f"Skipped: {', '.join(options)}, because their library could not be built: {error}")
        return {}
    nodes = (f"node {group.group}/{replica.id}" for group in config.groups for replica in group.replicas)
    return {name: FaultyMachine(library, folder / f"{format_file_name(name)}.troubles") for name in nodes}
