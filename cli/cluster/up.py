"""`posting-engine up`: a whole cluster on this machine, supervised."""

import asyncio
import contextlib
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import click
import grpc

from apps.common.child_process import end_with_parent
from apps.common.cluster_file import DEFAULT_LEDGERS, FILE_NAME, Shape, open_or_make, parse_ledgers, write_new_cluster
from apps.common.connection import Server
from apps.common.credentials import own_credentials
from cli.cluster.children import Child
from cli.cluster.fork_server.client import read_hosts
from cli.cluster.kernels import compile_once
from cli.cluster.preflight import left_out
from cli.cluster.supervisor import (
    DESCRIBE_S_MAX,
    READY_S_MAX,
    RELOAD,
    Supervisor,
    lost_data,
    note_begun,
    run,
)
from cli.cluster.up_state import (
    HALT_FILE,
    PROMOTING_FILE,
    forget_halt,
    only_supervisor,
    supervisor_of,
    tells_of_reloads,
    until_free,
    until_reloaded,
    write_atomically,
)
from cli.options import (
    config_option,
    folder_option,
    groups_option,
    ledger_option,
    port_option,
    replicas_option,
    routers_option,
    secure_option,
)
from cli.security.certs import secure_cluster
from engine.config import ClusterConfig, SecurityConfig, load_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import as_text
from engine.rpc.process.logs import utc_text
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest

LOGS_FOLDER: Final = "logs"
RELOAD_S_MAX: Final = 2.0 * READY_S_MAX
"""For each process."""
PROCESSES_FILE: Final = "processes.json"
"""Among the logs: what `--ready-file` has."""


@click.command()
@folder_option
@config_option
@groups_option
@replicas_option
@routers_option
@port_option
@ledger_option
@secure_option
@click.option(
    "--ready-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Have this file (JSON: addresses, process ids) while everything serves; it is written anew at each change.",
)
@click.option(
    "--hosts",
    "hosts_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    hidden=True,
    help="JSON: where processes run that are not to run here (`cli.cluster.fork_server.client`).",
)
@click.option(
    "--reload",
    "reloads",
    is_flag=True,
    help="Let the `up` that runs this folder go by cluster.yml as it is now, and wait until it does: it restarts one "
    "process after the other.",
)
def up(
    folder: Path,
    config_path: Path | None,
    groups: int,
    replicas: int,
    routers: int,
    port: int | None,
    ledgers: tuple[str, ...],
    secure: bool,
    ready_file: Path | None,
    hosts_file: Path | None,
    reloads: bool,
) -> None:
    """Start every node and router of a cluster on this machine, and keep them running.

    Without --config the folder's cluster.yml is used, or a new one is written. A process that falls is started again,
    unless its exit code says that this needs you (`posting-engine errors`). Ctrl-C or SIGTERM stops the cluster clean.
    """
    if reloads:
        reload_cluster(folder, secure=secure)
        return
    early = list[int]()
    signal.signal(RELOAD, lambda number, _: early.append(number))  # it would end this process until `run` hears it
    path, config = _config(folder, config_path, Shape(groups, replicas, routers, port), ledgers)
    logs = folder / LOGS_FOLDER

    hosts = {}
    if hosts_file is not None:
        hosts = read_hosts(hosts_file)
        end_with_parent(os.getppid())  # who made the hosts takes them away

    def tell(text: str) -> None:
        note_begun(logs, supervisor.config, supervisor.serving_groups)
        for path in filter(None, (logs / PROCESSES_FILE, ready_file)):
            write_atomically(path, text)

    def greet() -> None:
        _greet(supervisor, path)
        if early:
            supervisor.reload_soon()

    address = (config.routers or config.groups[0].replicas)[0].grpc
    with only_supervisor(logs, address), _there_while_serving(ready_file):
        _require_not_half_promoted(folder, config)
        until_free(address)
        if (lost := lost_data(logs, config)) is not None:
            raise lost
        if secure:
            config = secure_cluster(path)
        compile_once(lambda sentence: _say(sentence, err=True))
        supervisor = Supervisor(config, path, logs, _announce, hosts)
        if not asyncio.run(run(supervisor, tell, greet)):
            raise EngineStopped(ExitCode.FAILED, f"not every process stopped clean: see {logs}")
    _say("Stopped clean.")


def _require_not_half_promoted(folder: Path, config: ClusterConfig) -> None:
    """Until a promotion has given a folder to the new cluster, the standby may follow on."""
    if config.standby is not None and (folder / PROMOTING_FILE).exists():
        from engine.storage.folder import read_identity  # here: `--help` must not wait for the compiled kernels

        found = (read_identity(Path(one.folder)) for group in config.groups for one in group.replicas)
        if any(one is not None and one.cluster_id != config.cluster_id for one in found):
            words = f"a promotion of {folder} was interrupted: end it by `posting-engine promote --folder {folder}`"
            raise EngineStopped(ExitCode.REFUSED, words)


@contextlib.contextmanager
def _there_while_serving(ready_file: Path | None) -> Iterator[None]:
    """Remove it before and behind: whoever waits for it would take one of an earlier run for this one's."""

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
    """Have new replicas' certificates made, if asked for, and the supervisor restart what is to be restarted."""
    logs = folder / LOGS_FOLDER
    process = supervisor_of(logs)
    if process is None:
        raise EngineStopped(ExitCode.UNREACHABLE, f"no `posting-engine up` runs the cluster of {folder}: start it")
    config = load_config(folder / FILE_NAME)  # what is wrong with it is told here
    if secure and not isinstance(config.security, SecurityConfig):
        words = "a cluster that runs is made secure in three steps: see `posting-engine certs --help`"
        raise EngineStopped(ExitCode.REFUSED, f"{words}, or stop `up` and start it again with --secure")
    if secure:
        config = secure_cluster(folder / FILE_NAME)
    _require_named(config, logs)
    asked_ns, is_told = time.monotonic_ns(), tells_of_reloads(logs, process)
    forget_halt(logs)
    os.kill(process, RELOAD)
    if not is_told:
        _say(f"Process {process}, which runs the cluster, says when all go by {folder / FILE_NAME}.")
        return
    processes = sum(len(group.replicas) for group in config.groups) + len(config.routers)
    _say(f"{processes} processes take up the file one after the other; for new groups alone none is restarted.")
    wait = partial(until_reloaded, logs, process, asked_ns, RELOAD_S_MAX * (processes + 1), partial(_say, err=True))
    try:
        with _interrupted_by_sigterm():
            wait()
    except KeyboardInterrupt:  # which reaches this command, and not who restarts
        with contextlib.suppress(OSError):
            (logs / HALT_FILE).touch()
        _say("Waiting for the process that is being restarted; no other one will be.", err=True)
        wait()
        forget_halt(logs)
    _say(f"All go by {folder / FILE_NAME}.")


@contextlib.contextmanager
def _interrupted_by_sigterm() -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _require_named(config: ClusterConfig, logs: Path) -> None:
    """Raise `EngineStopped` for a file that lacks what the running cluster needs: those processes would end."""
    try:
        address = json.loads((logs / PROCESSES_FILE).read_text())["router"]
        with Server(address, DESCRIBE_S_MAX, own_credentials(config)) as server:
            described = server.ask(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))
    except (OSError, ValueError, EngineStopped):
        return  # a new file may be just what lets it answer
    if lacking := "; ".join(left_out(config, described)):
        raise EngineStopped(ExitCode.REFUSED, f"{lacking}; the cluster runs on as it was")


def _announce(event: str) -> None:
    _say(f"{utc_text(time.time())} {event}", err=True)


def _say(sentence: str, *, err: bool = False) -> None:
    """Print a line if that is possible: a full disk, or a reader that has gone, ends no cluster."""
    with contextlib.suppress(OSError):
        click.echo(sentence, err=err)


def _config(
    folder: Path, config_path: Path | None, shape: Shape, ledgers: tuple[str, ...]
) -> tuple[Path, ClusterConfig]:
    if config_path is not None:
        return config_path, load_config(config_path)
    wanted = parse_ledgers(ledgers)
    config = open_or_make(folder, wanted or DEFAULT_LEDGERS, shape)
    there = {(one.code, one.scale) for one in config.ledgers}
    if new := [f"{one.code}:{one.scale}" for one in wanted if (one.code, one.scale) not in there]:
        words = f"--ledger is for a new cluster.yml, and {folder / FILE_NAME} is there already"
        _say(f"note: {words}: once it serves, `posting-engine ledgers add {' '.join(new)}`", err=True)
    return folder / FILE_NAME, config


def _greet(supervisor: Supervisor, path: Path) -> None:
    """Say that the cluster serves, and where its settings are not those of the file."""
    _say(_greeting(supervisor, path))
    asyncio.get_running_loop().run_in_executor(
        None, _tell_differences, _server_of(supervisor).address, supervisor.credentials
    )


def _tell_differences(address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
    with contextlib.suppress(EngineStopped), Server(address, DESCRIBE_S_MAX, credentials) as server:
        for difference in server.ask(server.admin.DescribeCluster, DescribeClusterRequest()).differences:
            _say(as_text(f"note: {difference}"), err=True)


def _server_of(supervisor: Supervisor) -> Child:
    children, silent = supervisor.routers or supervisor.nodes, supervisor.silent
    return next((one for one in children if one not in silent), children[0])


def _greeting(supervisor: Supervisor, path: Path) -> str:
    silent = supervisor.silent
    nodes, routers = ([one for one in part if one not in silent] for part in (supervisor.nodes, supervisor.routers))
    counts = f"{_count(len(nodes), 'node')} and {_count(len(routers), 'router')}"
    without = f", without {', '.join(child.name for child in silent)}" if silent else ""
    return f"Serving at {_server_of(supervisor).address}: {counts} of {path}{without}. Ctrl-C stops them."


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


# `posting-engine init`: write a cluster.yml.


@click.command()
@folder_option
@groups_option
@replicas_option
@routers_option
@port_option
@ledger_option
def init(folder: Path, groups: int, replicas: int, routers: int, port: int | None, ledgers: tuple[str, ...]) -> None:
    """Write a cluster.yml for this machine: free ports, a cluster id of its own, the ledgers asked for.

    Nothing is overwritten. Start the cluster with `posting-engine up --folder FOLDER`.
    """
    write_new_cluster(folder, parse_ledgers(ledgers) or DEFAULT_LEDGERS, Shape(groups, replicas, routers, port))
    click.echo(f"Wrote {folder / FILE_NAME}. Start it with: posting-engine up --folder {folder}")
