"""The option `--propose`, with which a command sends its request as a proposal instead of running it."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import wraps
from typing import Any, Final, NamedTuple

import click

from operations.common.cluster_reader import ClusterReader, build_cluster_reader
from operations.common.connection import Server
from operations.common.output import print_json, print_line
from operations.common.values import format_timestamp, id_text
from postingengine import Transfer, new_id
from postingengine.amounts import minor_units
from postingengine.messages import transfer_message
from postingengine.v1.admin_service_pb2 import Proposal, ProposedCommand, ProposeRequest

HOURS_DEFAULT: Final = 24
HOURS_MAX: Final = 30 * 24


class Proposing(NamedTuple):
    """The options of a command that was run with `--propose`."""

    reason: str
    hours: int

    def submit(self, connection: Server | ClusterReader, *, as_json: bool, **command: Any) -> None:
        """Propose the request that `command` gives as a field of `ProposedCommand`. Raises `EngineStopped`."""
        cluster = build_cluster_reader(connection) if isinstance(connection, Server) else connection
        request = ProposeRequest(
            id=new_id().bytes, reason=self.reason, expires_after_s=self.hours * 3600, command=ProposedCommand(**command)
        )
        proposal: Proposal = cluster.call("Propose", request).proposal
        id, expiry = id_text(proposal.id), format_timestamp(proposal.expires_at)
        if as_json:
            print_json({"proposal": id, "digest": proposal.digest.hex(), "state": "open", "expires_at": expiry})
        else:
            print_line(f"proposal {id} is open until {expiry}, and nothing has changed yet")
            print_line(f"a caller with the role approve continues with `posting-engine proposals show {id}`")

    def submit_chain(self, server: Server, legs: Sequence[Transfer], *, as_json: bool) -> None:
        """Propose one transfer or one chain. Raises `EngineStopped`, or `InvalidItem` for a usage error."""
        legs = [replace(leg, amount=minor_units(leg.amount, server.scale(int(leg.ledger)))) for leg in legs]
        transfers = [transfer_message(leg, is_linked=leg is not legs[-1]) for leg in legs]
        self.submit(server, transfers={"transfers": transfers}, as_json=as_json)


def proposal_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add `--propose` and its options to a command, and pass it `proposing`, which is None without that flag."""

    @click.option("--propose", is_flag=True, help="Change nothing until another caller approves this request.")
    @click.option("--reason", default="", help="With --propose, one line for the approver.")
    @click.option(
        "--open-hours",
        type=click.IntRange(1, HOURS_MAX),
        help=f"With --propose, hours until the proposal expires. Defaults to {HOURS_DEFAULT}.",
    )
    @wraps(command)
    def run(*args: Any, propose: bool, reason: str, open_hours: int | None, **arguments: Any) -> Any:
        if not propose and (reason or open_hours):
            raise click.UsageError("--reason and --open-hours require --propose")
        return command(
            *args, proposing=Proposing(reason, open_hours or HOURS_DEFAULT) if propose else None, **arguments
        )

    return run  # type: ignore[return-value]
