"""The `up` command, which runs a supervised cluster on this machine, and the `init` command, which writes its
cluster.yml.
"""

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import click
import grpc

from cli.cluster.children import SupervisedProcess
from cli.cluster.gateway_supervisor import GatewaySupervisor
from cli.cluster.preflight import find_omitted_members
from cli.cluster.supervisor import (
    DESCRIBE_S_MAX,
    Supervisor,
    detect_lost_data,
    record_bootstrapped_groups,
    run_supervisor,
)
from engine.access.start_checks import require_own_cluster_id, require_safe_config
from engine.config import PORT_MAX, ROUTER_PROCESSES_MAX, ClusterConfig, SecurityConfig, load_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal
from engine.host.clock_offset import create_offset_file, has_test_clock
from engine.host.paths import exists
from engine.process.logs import format_utc_time
from engine.service.health.data_marker import has_data
from operations.common.child_process import exit_with_parent
from operations.common.cluster_file import (
    DEFAULT_LEDGERS,
    FILE_NAME,
    LOOPBACK,
    PROMOTING_FILE,
    ClusterShape,
    load_or_create_config,
    parse_ledgers,
    write_new_cluster,
)
from operations.common.connection import Server
from operations.common.credentials import load_operator_credentials
from operations.common.output import format_count
from operations.common.signals import interrupt_on_signals
from operations.local_cluster.hosts import read_hosts
from operations.local_cluster.kernels import compile_once
from operations.local_cluster.security import secure_cluster
from operations.local_cluster.up_state import (
    HALT_FILE,
    LOGS_FOLDER,
    PROCESSES_FILE,
    READY_S_MAX,
    RELOAD,
    clear_halt_marker,
    find_supervisor_pid,
    hold_supervisor_lock,
    wait_until_port_free,
    wait_until_reloaded,
    write_atomically,
)
from operations.options.common import (
    config_option,
    folder_option,
    groups_option,
    ledger_option,
    port_option,
    replicas_option,
    routers_option,
    secure_option,
    unique_ids_option,
)
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest

RELOAD_S_MAX: Final = 2.0 * READY_S_MAX
"""Time per process that `up --reload` waits for the reload to finish."""

router_processes_option = click.option(
    "--router-processes",
    type=click.IntRange(1, ROUTER_PROCESSES_MAX),
    default=1,
    show_default=True,
    metavar="N",
    help="Number of worker processes per router in a new cluster.yml.",
)


@click.command()
@folder_option
@config_option
@groups_option
@replicas_option
@routers_option
@router_processes_option
@port_option
@ledger_option
@unique_ids_option
@secure_option
@click.option(
    "--http",
    "http_port",
    type=click.IntRange(1, PORT_MAX),
    metavar="PORT",
    help="Also run an HTTP gateway on this loopback port. In a secure cluster, it serves HTTPS and requires tokens.",
)
@click.option(
    "--ready-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Keep this JSON file of addresses and process ids while the cluster serves. It is rewritten after "
    "each change.",
)
@click.option(
    "--hosts",
    "hosts_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    hidden=True,
    help="JSON file that assigns processes to other environments (`cli.cluster.fork_server.client`).",
)
@click.option(
    "--test-clock",
    is_flag=True,
    help="Create a cluster for tests, whose clock the pytest fixtures can advance. An existing cluster that was "
    "created without this flag is refused.",
)
@click.option(
    "--reload",
    "reloads",
    is_flag=True,
    help="Make the running `up` of this folder apply the current cluster.yml, and wait until it has. "
    "Processes restart one at a time.",
)
def up(
    folder: Path,
    config_path: Path | None,
    groups: int,
    replicas: int,
    routers: int,
    router_processes: int,
    port: int | None,
    ledgers: tuple[str, ...],
    unique_ids: bool,
    secure: bool,
    http_port: int | None,
    ready_file: Path | None,
    hosts_file: Path | None,
    test_clock: bool,
    reloads: bool,
) -> None:
    """Run a whole cluster on this machine.

    Starts every node and router and keeps them running. Without --config, the command uses the folder's cluster.yml, or
    writes a new one if there is none.

    A process that crashes is restarted, unless its exit code calls for an operator (see `posting-engine errors`).
    Ctrl-C or SIGTERM shuts the cluster down cleanly.

    Example: `posting-engine up --folder data --ledger EUR:2`
    """
    if reloads and http_port is not None:
        raise click.UsageError("--reload cannot add a gateway: run `posting-engine gateway`, or restart `up --http`")
    if reloads:
        reload_cluster(folder, secure=secure)
        return
    early_reloads = list[int]()
    # Otherwise an early reload would kill this process.
    signal.signal(RELOAD, lambda signal_number, _: early_reloads.append(signal_number))
    shape = ClusterShape(groups, replicas, routers, port, router_processes, http_port, test_clock, unique_ids)
    path, config = _load_or_create_config(folder, config_path, shape, ledgers)
    if test_clock:
        _prepare_test_clock(path, config)
    logs = folder / LOGS_FOLDER

    hosts = {}
    if hosts_file is not None:
        hosts = read_hosts(hosts_file)
        exit_with_parent(os.getppid())  # The parent created the hosts and will remove them.

    def publish(text: str) -> None:
        record_bootstrapped_groups(logs, supervisor.config, supervisor.serving_groups)
        for path in filter(None, (logs / PROCESSES_FILE, ready_file)):
            write_atomically(path, text)

    def on_ready() -> None:
        _announce_ready(supervisor, path)
        if early_reloads:
            supervisor.reload_soon()

    address = (config.routers or config.groups[0].replicas)[0].grpc
    with hold_supervisor_lock(logs, address), _clear_ready_file(ready_file):
        _require_not_half_promoted(folder, config)
        wait_until_port_free(address)
        if http_port is not None:
            wait_until_port_free(f"{LOOPBACK}:{http_port}")
        if (data_loss_error := detect_lost_data(logs, config)) is not None:
            raise data_loss_error
        if secure:
            config = secure_cluster(path)
        require_safe_config(config)
        if not any(has_data(Path(replica.folder)) for group in config.groups for replica in group.replicas):
            require_own_cluster_id(config)
        compile_once(lambda message: _print_safely(message, err=True))
        supervisor = (
            Supervisor(config, path, logs, _announce, hosts)
            if http_port is None
            else GatewaySupervisor(config, path, logs, _announce, hosts, http_port)
        )
        if not asyncio.run(run_supervisor(supervisor, publish, on_ready)):
            raise EngineStopped(ExitCode.FAILED, f"some processes did not stop cleanly: see {logs}")
    _print_safely("Stopped clean.")


def _prepare_test_clock(config_path: Path, config: ClusterConfig) -> None:
    """Create the file with the clock's offset. Raises `EngineStopped` if the cluster was not created for tests."""
    if not has_test_clock(config.cluster_id):
        problem = f"the cluster of {config_path} was created without --test-clock, so its clock can never be advanced"
        raise EngineStopped(ExitCode.REFUSED, f"{problem}: omit --test-clock, or pass an empty --folder")
    create_offset_file(config_path.parent)


def _require_not_half_promoted(folder: Path, config: ClusterConfig) -> None:
    """Refuse to start a standby if an interrupted promotion has already given any data folder the new cluster id."""
    if config.standby is not None and exists(folder / PROMOTING_FILE):
        from engine.storage.folder import read_identity  # Imported late because it loads the kernels.

        identities = (read_identity(Path(replica.folder)) for group in config.groups for replica in group.replicas)
        if any(identity is not None and identity.cluster_id != config.cluster_id for identity in identities):
            message = (
                f"a promotion of {folder} was interrupted: finish it with `posting-engine promote --folder {folder}`"
            )
            raise EngineStopped(ExitCode.REFUSED, message)


@contextlib.contextmanager
def _clear_ready_file(ready_file: Path | None) -> Iterator[None]:
    """Delete the `--ready-file` before the cluster starts and after it stops, so that a waiting script never sees a
    stale file.
    """

    def remove() -> None:
        with contextlib.suppress(OSError):
            if ready_file is not None:
                ready_file.unlink()

    remove()
    try:
        yield
    finally:
        remove()


def reload_cluster(folder: Path, *, secure: bool = False) -> None:
    """Make the running supervisor apply cluster.yml, and wait for it.

    With `secure`, first create missing certificates.
    """
    logs = folder / LOGS_FOLDER
    pid = find_supervisor_pid(logs)
    if pid is None:
        raise EngineStopped(ExitCode.UNREACHABLE, f"`posting-engine up` is not running for {folder}: start it")
    config = load_config(folder / FILE_NAME)  # Reports an invalid file before the supervisor is signaled.
    if secure and not isinstance(config.security, SecurityConfig):
        message = "enabling TLS on a running cluster takes three steps: see `posting-engine certs --help`"
        raise EngineStopped(ExitCode.REFUSED, f"{message}, or stop `up` and start it again with --secure")
    if secure:
        config = secure_cluster(folder / FILE_NAME)
    _require_no_omitted_members(config, logs)
    requested_ns = time.monotonic_ns()
    clear_halt_marker(logs)
    os.kill(pid, RELOAD)
    processes = sum(len(group.replicas) for group in config.groups) + len(config.routers)
    _print_safely(
        f"{processes} processes will apply the file one at a time. If it only adds groups, none is restarted."
    )
    wait = partial(
        wait_until_reloaded, logs, pid, requested_ns, RELOAD_S_MAX * (processes + 1), partial(_print_safely, err=True)
    )
    try:
        with interrupt_on_signals([signal.SIGTERM]):
            wait()
    except KeyboardInterrupt:  # Ctrl-C reaches this command, not the supervisor.
        with contextlib.suppress(OSError):
            (logs / HALT_FILE).touch()
        _print_safely("Waiting for the current restart to finish; no further process will be restarted.", err=True)
        wait()
        clear_halt_marker(logs)
    _print_safely(f"All processes use {folder / FILE_NAME}.")


def _require_no_omitted_members(config: ClusterConfig, logs: Path) -> None:
    """Raise `EngineStopped` if cluster.yml omits a group or voting replica that the cluster needs, because a reload
    would stop its processes.
    """
    try:
        address = json.loads((logs / PROCESSES_FILE).read_text())["router"]
        with Server(address, DESCRIBE_S_MAX, load_operator_credentials(config)) as server:
            description = server.call(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))
    except OSError, ValueError, EngineStopped:
        return  # The new file may be the fix for a cluster that does not respond.
    if problems := "; ".join(find_omitted_members(config, description)):
        raise EngineStopped(ExitCode.REFUSED, f"{problems}; the running cluster is unchanged")


def _announce(event: str) -> None:
    _print_safely(f"{format_utc_time(time.time())} {event}", err=True)


def _print_safely(message: str, *, err: bool = False) -> None:
    """Print a line, ignoring errors, because a full disk or a closed pipe must not stop the cluster."""
    with contextlib.suppress(OSError):
        click.echo(message, err=err)


def _load_or_create_config(
    folder: Path, config_path: Path | None, shape: ClusterShape, ledgers: tuple[str, ...]
) -> tuple[Path, ClusterConfig]:
    if config_path is not None:
        return config_path, load_config(config_path)
    requested_ledgers = parse_ledgers(ledgers)
    config = load_or_create_config(folder, requested_ledgers or DEFAULT_LEDGERS, shape)
    existing_ledgers = {(ledger.code, ledger.scale) for ledger in config.ledgers}
    if new_ledgers := [
        f"{ledger.code}:{ledger.scale}"
        for ledger in requested_ledgers
        if (ledger.code, ledger.scale) not in existing_ledgers
    ]:
        message = f"--ledger applies only to a new cluster, but {folder / FILE_NAME} already exists"
        _print_safely(
            f"note: {message}: after the cluster has started, run `posting-engine ledgers add {' '.join(new_ledgers)}`",
            err=True,
        )
    return folder / FILE_NAME, config


def _announce_ready(supervisor: Supervisor, path: Path) -> None:
    """Print that the cluster is serving. Then print any differences between the cluster's settings and cluster.yml."""
    _print_safely(_format_ready_message(supervisor, path))
    if isinstance(supervisor, GatewaySupervisor):
        _print_safely(
            f"The HTTP API is at {supervisor.gateway_url}, and its reference at {supervisor.gateway_url}/docs."
        )
    asyncio.get_running_loop().run_in_executor(
        None, _print_setting_differences, _choose_entry_point(supervisor).address, supervisor.credentials
    )


def _print_setting_differences(address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
    with contextlib.suppress(EngineStopped), Server(address, DESCRIBE_S_MAX, credentials) as server:
        for difference in server.call(server.admin.DescribeCluster, DescribeClusterRequest()).differences:
            _print_safely(escape_for_terminal(f"note: {difference}"), err=True)


def _choose_entry_point(supervisor: Supervisor) -> SupervisedProcess:
    children, unavailable = supervisor.routers or supervisor.nodes, supervisor.unavailable_children
    return next((child for child in children if child not in unavailable), children[0])


def _format_ready_message(supervisor: Supervisor, path: Path) -> str:
    unavailable = supervisor.unavailable_children
    nodes, routers = (
        [process for process in children if process not in unavailable]
        for children in (supervisor.nodes, supervisor.routers)
    )
    counts = f"{format_count(len(nodes), 'node')} and {format_count(len(routers), 'router')}"
    suffix = f", without {', '.join(child.name for child in unavailable)}" if unavailable else ""
    return f"Serving at {_choose_entry_point(supervisor).address}: {counts} of {path}{suffix}. Ctrl-C stops them."


@click.command()
@folder_option
@groups_option
@replicas_option
@routers_option
@router_processes_option
@port_option
@ledger_option
@unique_ids_option
def init(
    folder: Path,
    groups: int,
    replicas: int,
    routers: int,
    router_processes: int,
    port: int | None,
    ledgers: tuple[str, ...],
    unique_ids: bool,
) -> None:
    """Write a cluster.yml for this machine.

    The file gets free ports, a new cluster id and the ledgers that you name. An existing file is never overwritten.
    Start the cluster with `posting-engine up --folder FOLDER`.
    """
    write_new_cluster(
        folder,
        parse_ledgers(ledgers) or DEFAULT_LEDGERS,
        ClusterShape(groups, replicas, routers, port, router_processes, unique_ids=unique_ids),
    )
    click.echo(f"Wrote {folder / FILE_NAME}. Start it with: posting-engine up --folder {folder}")
