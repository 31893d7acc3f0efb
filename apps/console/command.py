"""The `console` command, which serves a read-only web view of the cluster."""

import asyncio
import logging
from functools import partial
from pathlib import Path
from typing import Final

import click

from engine.config import is_loopback, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.allocator import ONE_HEAP, configure_allocator
from engine.process.logs import set_up_logs
from engine.process.process import ProcessLifetime
from engine.process.request_log import LOG_REQUESTS_HELP
from operations.common.chart import load_chart
from operations.common.extras import import_extra
from operations.common.output import print_line
from operations.common.target import ClusterTarget
from operations.options.common import chart_option, reporting_bad_value, server_options

LISTEN_DEFAULT: Final = "127.0.0.1:7080"
LOOPBACK_HOSTS: Final = ("127.0.0.1", "::1", "localhost")
HEALTH: Final = "health"


@click.command()
@click.option("--listen", default=LISTEN_DEFAULT, show_default=True, help="Address (host:port) to serve browsers on.")
@click.option("--port", type=click.IntRange(1, 65535), help="Port to serve on, in place of the port in --listen.")
@click.option("--host", "hosts", multiple=True, help="Additional host name that browsers may use. May be repeated.")
@click.option("--only", type=click.Choice([HEALTH]), help="Show only cluster health, without accounts or amounts.")
@click.option(
    "--plain",
    is_flag=True,
    help="Listen on an address other than loopback although the cluster is not secure. Anyone who reaches that address "
    "can then read every account, so use it only in a container that publishes the port on loopback.",
)
@click.option("--log-requests", "logs_requests", is_flag=True, help=LOG_REQUESTS_HELP)
@chart_option
@partial(server_options, waits=False)
def console(
    target: ClusterTarget,
    listen: str,
    port: int | None,
    hosts: tuple[str, ...],
    only: str | None,
    plain: bool,
    logs_requests: bool,
    chart_path: Path | None,
) -> None:
    """Serve a read-only web view of the cluster.

    The console shows health, load, accounts, trial balances and the history of each transfer. It queries each node
    directly, so it keeps working while part of the cluster is down.

    In a secure cluster, visitors present a certificate or token and see what their roles allow. The console's own
    certificate needs the read and audit roles. In any other cluster, the console listens only on loopback, unless you
    pass --plain.

    Install its dependencies with `make console` in a checkout, or with `pip install 'posting-engine[console]'`.
    """
    with reporting_bad_value("--listen"):
        host, listen_port = split_address(listen)
    port = port or listen_port
    listen = f"{f'[{host}]' if ':' in host else host}:{port}"
    import_extra("apps.console.server", "console")
    from apps.console import server as console_server

    configure_allocator([ONE_HEAP])  # Each of about 30 threads would otherwise keep the memory of its largest page.
    chart = load_chart(chart_path, target.folder)
    secure = console_server.secure_config(target)
    if secure is None and not plain and not is_loopback(host):
        message = (
            "the cluster is not secure, so visitors cannot be authenticated and the console listens only on loopback"
        )
        raise EngineStopped(ExitCode.USAGE, f"{message}; reach it by `ssh -L {port}:127.0.0.1:{port}`")

    def print_address() -> None:
        print_line(f"The console is at {'http' if secure is None else 'https'}://{listen}/. Ctrl-C stops it.")

    async def serve() -> None:
        lifetime = ProcessLifetime()
        lifetime.watch_signals()
        endpoint = console_server.ConsoleEndpoint(
            host, port, {*LOOPBACK_HOSTS, host.lower(), *(name.lower() for name in hosts)}
        )
        await console_server.serve(
            target,
            endpoint,
            lifetime,
            print_address,
            only_health=only == HEALTH,
            chart=chart,
            prefers_file=chart_path is not None,
            logs_requests=logs_requests,
        )

    set_up_logs({"console": listen})
    logging.getLogger("uvicorn").setLevel(logging.WARNING)
    asyncio.run(serve())
