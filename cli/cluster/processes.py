"""`posting-engine node`, `router` and `warm-up`: one process each."""

import signal
from pathlib import Path

import click

from cli.cluster.kernels import compile_in_sight, write_byte_code
from cli.options import process_config_option
from engine.config import SecurityConfig, load_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.process.logs import narrate, set_up_logs
from engine.rpc.process.new_groups import READ_AGAIN


@click.command()
@process_config_option
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="The group.")
@click.option("--replica", required=True, help="The replica's name in that group.")
def node(config_path: Path, group: int, replica: str) -> None:
    """Run one replica in the foreground. SIGTERM lets it finish what it admitted, and stops it clean."""
    signal.signal(READ_AGAIN, signal.SIG_IGN)
    config = load_config(config_path)
    compile_in_sight()
    # Imported here: `--help` must not wait for the compiled kernels.
    from engine.rpc.process.process import run_process
    from engine.service.node import run_node
    from router.direct_post_metrics import LeadersFigures

    set_up_logs({"cluster": config.cluster_id, "group": group, "replica": replica})
    if isinstance(config.security, SecurityConfig):
        narrate()
    run_process(run_node(config, group, replica, LeadersFigures(), config_path))


# `posting-engine router`: one router process.


@click.command()
@process_config_option
@click.option("--number", type=click.IntRange(0), default=0, show_default=True, help="Which router of the file.")
@click.option(
    "--after",
    type=click.IntRange(1),
    metavar="PROCESS",
    help="The id of the same router's process that runs: takes its place, and ends it, without a pause for callers.",
)
def router(config_path: Path, number: int, after: int | None) -> None:
    """Run one router in the foreground. It holds no state: SIGTERM stops it clean, and killing it loses nothing."""
    signal.signal(READ_AGAIN, signal.SIG_IGN)
    config = load_config(config_path)
    if number >= len(config.routers):
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{config_path} lists {len(config.routers)} routers, no {number}")
    compile_in_sight()
    # Imported here: `--help` must not wait for the compiled kernels.
    from engine.rpc.process.process import run_process
    from router.server import run_router

    set_up_logs({"cluster": config.cluster_id, "router": number})
    if isinstance(config.security, SecurityConfig):
        narrate()
    run_process(run_router(config, config.routers[number], after, config_path))


# `posting-engine warm-up`: compile the kernels before the first start, and for others than the one who installs.


@click.command(name="warm-up")
def warm_up() -> None:
    """Compile the kernels into their cache, and the Python code into byte code.

    The first start compiles what no wheel brought along, which takes a minute or more; this command does it beforehand.
    """
    compile_in_sight()
    write_byte_code()
    click.echo("The kernels are compiled.")
