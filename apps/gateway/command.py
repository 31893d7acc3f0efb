"""The `gateway` command, which serves the engine's API as JSON over HTTP."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from engine.config import is_loopback, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.process.logs import set_up_logs
from engine.process.request_log import LOG_REQUESTS_HELP, log_requests
from operations.common.child_process import exit_with_parent
from operations.common.cluster_file import load_folder_config
from operations.common.connection import Server, check_routers
from operations.common.output import print_line
from operations.local_cluster.security import find_routers
from operations.options.common import DEADLINE_S_DEFAULT, FOLDER_DEFAULT, SERVER_VARIABLE

if TYPE_CHECKING:
    from apps.gateway.server import EngineAddress, ServerCertificate

LOG: Final = logging.getLogger(__name__)

LISTEN_DEFAULT: Final = "127.0.0.1:8080"
TOKENS_MAX_DEFAULT: Final = 256
DEADLINE_S_MAX: Final = 600
_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command()
@click.option(
    "--server",
    envvar=SERVER_VARIABLE,
    help="Addresses (host:port) of the routers, separated by commas. In a secure cluster, name their `tokens` ports. "
    f"[env: {SERVER_VARIABLE}]",
)
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=FOLDER_DEFAULT,
    show_default=True,
    help="Connect to the routers in this folder's cluster.yml, unless --server is given.",
)
@click.option("--listen", default=LISTEN_DEFAULT, show_default=True, help="Address (host:port) to serve HTTP on.")
@click.option(
    "--ca",
    type=_FILE,
    envvar="POSTING_ENGINE_CA",
    help="CA certificate of a secure cluster. It implies --tokens. [env: POSTING_ENGINE_CA]",
)
@click.option(
    "--tokens",
    is_flag=True,
    help="Require a bearer token on every request, and pass it to the routers over TLS. This is the default for the "
    "folder of a secure cluster.",
)
@click.option("--tls-cert", type=_FILE, help="Certificate for serving HTTPS. A renewed file is loaded within seconds.")
@click.option("--tls-key", type=_FILE, help="Private key of --tls-cert.")
@click.option(
    "--plain",
    is_flag=True,
    help="Listen on an address other than loopback without TLS, or for a cluster without tokens. Anyone on the "
    "network can then read payments and tokens, or post, so use it only behind a proxy that protects the port.",
)
@click.option(
    "--host",
    "host_names",
    multiple=True,
    help="Host name that callers may use if no tokens are required, besides localhost and IP addresses. May be "
    "repeated.",
)
@click.option(
    "--deadline",
    type=click.FloatRange(0, DEADLINE_S_MAX, min_open=True),
    default=DEADLINE_S_DEFAULT,
    show_default=True,
    help="Seconds to retry a call to the engine before responding with 503 or 504.",
)
@click.option(
    "--tokens-max",
    type=click.IntRange(1),
    default=TOKENS_MAX_DEFAULT,
    show_default=True,
    help="Most tokens that have a connection to the engine at the same time.",
)
@click.option("--log-requests", "logs_requests", is_flag=True, help=LOG_REQUESTS_HELP)
@click.option("--parent", type=int, hidden=True, help="Process id of the `up` command with which to exit.")
def gateway(
    server: str | None,
    folder: Path,
    listen: str,
    ca: Path | None,
    tokens: bool,
    tls_cert: Path | None,
    tls_key: Path | None,
    plain: bool,
    host_names: tuple[str, ...],
    deadline: float,
    tokens_max: int,
    logs_requests: bool,
    parent: int | None,
) -> None:
    """Serve the API as JSON over HTTP.

    The gateway stores nothing, so you can run several and kill any of them. Its reference page is at /docs, and its
    OpenAPI document at /openapi.json. SIGTERM lets the requests in progress finish.

    The gateway has no credentials of its own. In a secure cluster, each caller sends a bearer token, and the engine
    checks that token and its roles.

    Example: `posting-engine gateway --server 127.0.0.1:7000 --listen 127.0.0.1:8080`
    """
    if parent is not None:
        exit_with_parent(parent)
    # Imported late so that `--help` does not load the HTTP server.
    from apps.gateway.server import EngineAddress, ServerCertificate
    from engine.process.process import run_process
    from postingengine.sending.endpoints import parse_addresses

    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key must be used together: pass both")
    try:
        host, _ = split_address(listen)
        config = None if server else load_folder_config(folder)
        routers, cluster_ca = (parse_addresses(server or ""), None) if config is None else find_routers(config)
        certificate = ServerCertificate(tls_cert, tls_key) if tls_cert and tls_key else None
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    if not routers or not deadline > 0:
        raise click.UsageError("--server must name a router, and --deadline must be a number of seconds")
    if certificate is None and not plain and not is_loopback(host):
        message = f"without TLS the gateway listens only on loopback, not on {host}"
        raise EngineStopped(ExitCode.USAGE, f"{message}: pass --tls-cert and --tls-key, or --plain behind a proxy")
    ca = ca or cluster_ca
    engine = EngineAddress(routers, deadline, tokens or ca is not None, ca)
    if not (engine.needs_tokens or plain or is_loopback(host) or (config is not None and config.insecure)):
        message = f"the cluster requires no tokens, so anyone who reaches {listen} could read and post everything"
        remedy = "secure the cluster, or pass --plain if the network admits only trusted callers"
        raise EngineStopped(ExitCode.USAGE, f"{message}: {remedy}")
    if config is not None and not engine.needs_tokens:  # A token is valid in only one cluster.
        _reject_other_clusters(routers, config.cluster_id, deadline)
    set_up_logs({"gateway": listen})
    logging.getLogger("uvicorn").setLevel(logging.WARNING)
    run_process(_serve(engine, listen, certificate, host_names, tokens_max, logs_requests))


def _reject_other_clusters(routers: Sequence[str], cluster_id: str, deadline_s: float) -> None:
    """Raise `EngineStopped` if a serving router belongs to another cluster. The other routers may start later."""
    for address, is_serving in check_routers(routers).items():
        try:
            if is_serving:
                with Server(address, deadline_s, cluster_id=cluster_id) as router:
                    router.verify_cluster()
        except EngineStopped as error:
            if error.code is ExitCode.CLUSTER_MISMATCH:
                raise


async def _serve(
    engine: EngineAddress,
    listen: str,
    certificate: ServerCertificate | None,
    host_names: tuple[str, ...],
    tokens_max: int,
    logs_requests: bool,
) -> None:
    from apps.gateway.server import Listener, serve
    from engine.process.process import ProcessLifetime, finish_startup
    from engine.rpc.sockets import address_in_use
    from engine.rpc.tls.tls_listener import bind_sockets

    def announce() -> None:
        finish_startup()
        url = f"{'http' if certificate is None else 'https'}://{listen}"
        print_line(f"The HTTP API is at {url}, and its reference at {url}/docs. Ctrl-C stops it.")

    lifetime = ProcessLifetime()
    lifetime.watch_signals()
    host, port = split_address(listen)
    try:
        engine.anonymous_credentials()
        sockets = await bind_sockets(host, port)
    except ValueError as error:
        raise EngineStopped(ExitCode.CONFIG_INVALID, str(error)) from error
    except OSError as error:
        raise address_in_use(listen) from error
    listener = Listener(sockets, certificate, (host, *host_names), log_requests if logs_requests else None)
    await serve(engine, listener, tokens_max, announce, lifetime.wait_for_shutdown)
