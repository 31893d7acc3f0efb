"""The option `--propose`, with which a command sends its request as a proposal instead of running it."""

from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, Final, NamedTuple

import click

from engine.core.proposals import LIFETIME_S_DEFAULT, LIFETIME_S_MAX
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_reader import ClusterReader, build_cluster_reader
from operations.common.connection import Server, format_status
from operations.common.output import print_json, print_line
from operations.common.values import format_timestamp, id_text
from postingengine import Fault, InvalidItem, Payment, Transfer, new_id
from postingengine.v1.admin_service_pb2 import Proposal, ProposedCommand, ProposeRequest

_S_PER_HOUR: Final = 3600
HOURS_DEFAULT: Final = LIFETIME_S_DEFAULT // _S_PER_HOUR
HOURS_MAX: Final = LIFETIME_S_MAX // _S_PER_HOUR


class Proposing(NamedTuple):
    """The options of a command that was run with `--propose`."""

    reason: str
    hours: int

    def submit(self, connection: Server | ClusterReader, *, as_json: bool, **command: Any) -> None:
        """Propose the request that `command` gives as a field of `ProposedCommand`. Raises `EngineStopped`."""
        cluster = build_cluster_reader(connection) if isinstance(connection, Server) else connection
        request = ProposeRequest(
            id=new_id().bytes,
            reason=self.reason,
            expires_after_s=self.hours * _S_PER_HOUR,
            command=ProposedCommand(**command),
        )
        proposal: Proposal = cluster.call("Propose", request).proposal
        _print_opened(proposal.id, proposal.digest.hex(), proposal.expires_at, as_json=as_json)

    def submit_posting(self, server: Server, command: Sequence[Transfer] | Payment, *, as_json: bool) -> None:
        """Propose a transfer, a chain or a payment. Raises `EngineStopped`, or `InvalidItem` for a usage error."""
        with server.build_client() as client:
            try:
                proposal = client.propose(command, reason=self.reason, expires_after_s=self.hours * _S_PER_HOUR)
            except Fault as fault:
                if isinstance(fault, InvalidItem) and not fault.attempts:
                    raise
                advice = "; `posting-engine proposals list` shows whether the proposal exists" * fault.outcome_unknown
                code = ExitCode.UNREACHABLE if fault.told.is_transient else ExitCode.REFUSED
                raise EngineStopped(code, f"nothing was posted: {format_status(fault.told)}{advice}") from fault
        _print_opened(proposal.id, proposal.digest, proposal.expires_at, as_json=as_json)


def _print_opened(proposal_id: bytes, digest: str, expires_ns: int, *, as_json: bool) -> None:
    id, expiry = id_text(proposal_id), format_timestamp(expires_ns)
    if as_json:
        print_json({"proposal": id, "digest": digest, "state": "open", "expires_at": expiry})
    else:
        print_line(f"proposal {id} is open until {expiry}, and nothing has changed yet")
        print_line(f"a caller with the role approve continues with `posting-engine proposals show {id}`")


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
