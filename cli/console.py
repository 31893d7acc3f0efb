"""`posting-engine console`: the cluster in a browser."""

import asyncio
from functools import partial
from typing import Final

import click

from apps.common.extras import import_extra
from apps.common.output import say
from apps.common.target import Target
from cli.options import server_options
from engine.config import split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.process.process import Lifetime
from engine.rpc.security.certificates import is_loopback

LISTEN_DEFAULT: Final = "127.0.0.1:7080"
LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")
HEALTH: Final = "health"


@click.command()
@click.option("--listen", default=LISTEN_DEFAULT, show_default=True, help="host:port for browsers.")
@click.option("--port", type=click.IntRange(1, 65535), help="The port alone, of the host that --listen names.")
@click.option("--host", "hosts", multiple=True, help="Another name by which browsers reach it; repeat it for more.")
@click.option("--only", type=click.Choice([HEALTH]), help="Show no account and no amount.")
@partial(server_options, waits=False)
def console(target: Target, listen: str, port: int | None, hosts: tuple[str, ...], only: str | None) -> None:
    """Show the cluster in a browser: health, load, books, the life of each transfer. It changes nothing.

    It asks every node by itself, so that it works while a part of the cluster does not. In a secure cluster visitors
    show a certificate or token, and see what their roles allow; elsewhere it stays on the loopback. Its own certificate
    needs the roles read and audit.

    `make console` installs what it needs in a checkout, `pip install 'posting-engine[console]'` elsewhere.
    """
    try:
        host, port_given = split_address(listen)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--listen") from error
    port = port or port_given
    listen = f"{f'[{host}]' if ':' in host else host}:{port}"
    serving = import_extra("apps.console.server", "console")
    secure = serving.secure_config(target)
    if secure is None and not is_loopback(host):
        words = "nobody would ask who looks: the console of a cluster that is not secure stays on the loopback"
        raise EngineStopped(ExitCode.USAGE, f"{words}; reach it by `ssh -L {port}:127.0.0.1:{port}`")

    def greet() -> None:
        say(f"The console is at {'http' if secure is None else 'https'}://{listen}/. Ctrl-C stops it.")

    async def serve() -> None:
        lifetime = Lifetime()
        lifetime.watch_signals()
        place = serving.Place(host, port, {*LOOPBACK, host.lower(), *(one.lower() for one in hosts)})
        await serving.serve(target, place, lifetime, greet, only_health=only == HEALTH)

    asyncio.run(serve())
