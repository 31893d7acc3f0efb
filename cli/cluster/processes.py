"""The `node` and `router` commands, which each run one server process, and the `warm-up` command."""

import signal
from pathlib import Path

import click

from cli.cluster.server_imports import import_without_collections
from engine.access.start_checks import require_safe_config
from engine.config import ROUTER_PROCESSES_MAX, SecurityConfig, load_config, replica_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.clock_offset import follow_test_clock
from engine.process.logs import set_up_logs, start_stderr_filter
from engine.process.new_groups import RELOAD_SIGNAL
from operations.local_cluster.kernels import compile_with_progress, write_byte_code
from operations.options.common import process_config_option


@click.command()
@process_config_option
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="Number of the group.")
@click.option("--replica", required=True, help="The replica's name in that group.")
@click.option(
    "--prepare",
    is_flag=True,
    help="Only create the data folder of a new cluster's replica, and exit. A group's only replica needs this once if "
    "it cannot write next to cluster.yml. After a lost volume, restore a backup instead, or old ids would post again.",
)
def node(config_path: Path, group: int, replica: str, prepare: bool) -> None:
    """Run one replica in the foreground.

    On SIGTERM, the replica finishes the requests that it has admitted and shuts down cleanly.
    """
    signal.signal(RELOAD_SIGNAL, signal.SIG_IGN)
    config = load_config(config_path)
    compile_with_progress()
    if prepare:
        from engine.service.health.data_marker import prepare_folder
        from engine.service.replica_identity import ReplicaIdentity

        section = replica_config(config, group, replica)
        prepare_folder(ReplicaIdentity(config, group, section, config_path=config_path))
        click.echo(f"Prepared {section.folder}. Start the replica without --prepare.")
        return
    # Imported late so that `--help` does not load the compiled kernels.
    with import_without_collections():
        from engine.process.process import run_process
        from engine.service.node import run_node

    follow_test_clock(config.cluster_id, config_path.parent)
    set_up_logs({"cluster": config.cluster_id, "group": group, "replica": replica})
    if isinstance(config.security, SecurityConfig):
        start_stderr_filter()
    run_process(run_node(config, group, replica, config_path))


@click.command()
@process_config_option
@click.option(
    "--number",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    help="Index of the router in cluster.yml, starting at 0.",
)
@click.option(
    "--after",
    type=click.IntRange(1),
    metavar="PROCESS",
    help="Process id of a running instance of this router. The new process takes over and stops it without "
    "interrupting callers.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, ROUTER_PROCESSES_MAX),
    help="Number of worker processes that serve the router's ports. Each uses about one core. The default is the "
    "router's `processes` in cluster.yml, or 1.",
)
def router(config_path: Path, number: int, after: int | None, processes: int | None) -> None:
    """Run one router in the foreground.

    SIGTERM shuts the router down cleanly. A router holds no state, so killing it loses nothing.

    With several processes, this command supervises the workers. It restarts a worker that dies, and passes on signals.
    """
    signal.signal(RELOAD_SIGNAL, signal.SIG_IGN)
    config = load_config(config_path)
    if number >= len(config.routers):
        message = f"{config_path} has no router {number}: it lists {len(config.routers)}, and --number counts from 0"
        raise EngineStopped(ExitCode.CONFIG_INVALID, message)
    require_safe_config(config)
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    with import_without_collections():
        from engine.process.process import run_process
        from router.server import run_router
        from router.workers.supervisor import WorkerSupervisor

    follow_test_clock(config.cluster_id, config_path.parent)
    set_up_logs({"cluster": config.cluster_id, "router": number})
    if isinstance(config.security, SecurityConfig):
        start_stderr_filter()
    processes = processes or config.routers[number].processes
    if processes > 1:
        WorkerSupervisor(config, number, config_path, processes).run(after)
        return
    run_process(run_router(config, config.routers[number], after, config_path))


@click.command(name="warm-up")
def warm_up() -> None:
    """Compile the kernels before the first start.

    Without this command, the first start compiles any kernels that the wheel did not include, which can take
    minutes. The command also compiles the Python sources to byte code.
    """
    compile_with_progress()
    write_byte_code()
    click.echo("The kernels are compiled.")
