"""`posting-engine probe`: a readiness probe for platforms whose own probes cannot present a certificate."""

import asyncio
from pathlib import Path

import click

from engine.config import load_config, replica_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.grpc.server import CAUGHT_UP
from engine.rpc.tls.certificates import load_security, node_name
from operations.common.connection import check_health
from operations.options.common import process_config_option


@click.command()
@process_config_option
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="The replica's group.")
@click.option("--replica", required=True, help="The replica's name in that group.")
def probe(config_path: Path, group: int, replica: str) -> None:
    """Check that a replica has caught up with its leader.

    Exits with 0 if it has, and with 74 if it is behind or does not respond. In a secure cluster the command presents
    the replica's own certificate, so run it where the replica runs, for example as a Kubernetes readiness probe.
    """
    config = load_config(config_path)
    address = replica_config(config, group, replica).grpc
    security = load_security(config, node_name(group, replica))
    credentials = None if security is None else security.channel_credentials
    name = f"replica {replica} of group {group}"
    if not asyncio.run(check_health(address, credentials, CAUGHT_UP)):
        message = f"{name} at {address} has not caught up with a leader, or does not respond"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{message}: see `posting-engine describe`")
    click.echo(f"{name} has caught up")
