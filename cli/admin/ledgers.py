"""The `ledgers` commands, which list, add and rename the cluster's currencies and assets."""

from typing import Final

import click
import msgspec

from cli.security.proposing import Proposing, proposal_options
from engine.config import format_ledger_entry
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_file import parse_ledgers
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import Server, unreachable_group_json
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.settings_changes import (
    build_add_ledger_request,
    build_incomplete_error,
    by_option,
    require_in_use,
)
from operations.options.common import NEW_LEDGER, unless_subcommand, with_cluster, with_server
from postingengine.v1.admin_service_pb2 import (
    AddLedgerResponse,
    RenameLedgerRequest,
    RenameLedgerResponse,
)
from postingengine.v1.types_pb2 import Ledger as LedgerMessage

LEDGER_NUMBER_MAX: Final = (1 << 32) - 1


@click.group(invoke_without_command=True)
@json_option
@unless_subcommand
@with_server
def ledgers(server: Server, as_json: bool) -> None:
    """List, add and rename ledgers.

    Without a subcommand, lists each ledger's number, code and scale.
    """
    all_ledgers = sorted(server.ledgers.values())
    if as_json:
        print_json([{"ledger": ledger.number, "code": ledger.code, "scale": ledger.scale} for ledger in all_ledgers])
        return
    rows = [(str(ledger.number), ledger.code, str(ledger.scale)) for ledger in all_ledgers]
    print_table(["ledger", "code", "scale"], rows, numbers=["ledger", "scale"])


@ledgers.command()
@click.argument("ledger", type=NEW_LEDGER, nargs=-1, required=True)
@click.option(
    "--number",
    type=click.IntRange(1, LEDGER_NUMBER_MAX),
    help="Number of the new ledger. Defaults to the next free number.",
)
@by_option
@json_option
@with_cluster
def add(cluster: ClusterReader, ledger: tuple[str, ...], number: int | None, by: str, as_json: bool) -> None:
    """Add a currency or asset to the running cluster.

    LEDGER has the form CODE:SCALE, where the scale is the number of decimal places. A ledger cannot be removed, and its
    scale cannot change. Every group must respond. Repeating the command is safe and completes an interrupted attempt.

    Example: `posting-engine ledgers add GBP:2`
    """
    new_ledgers = parse_ledgers(ledger)
    if number is not None and len(new_ledgers) > 1:
        raise click.UsageError("--number cannot be used with several ledgers: add them one at a time")
    added_ledgers = []
    for new_ledger in new_ledgers:
        response = cluster.call(
            "AddLedger", build_add_ledger_request(msgspec.structs.replace(new_ledger, ledger=number or 0), by)
        )
        added_ledgers.append(_response_to_json(response) | {"in_use": response.in_use})
        if as_json and (len(added_ledgers) == len(new_ledgers) or not response.in_use):
            print_json(added_ledgers)
        require_in_use(response)
        if not as_json:
            print_line(_describe_ledger(response.ledger))
            entry = format_ledger_entry(Ledger(response.ledger.ledger, new_ledger.code, new_ledger.scale))
            print_line(f"for cluster.yml: {entry}")


@ledgers.command()
@click.argument("ledger")
@click.argument("code")
@by_option
@proposal_options
@json_option
@with_cluster
def rename(cluster: ClusterReader, ledger: str, code: str, by: str, proposing: Proposing | None, as_json: bool) -> None:
    """Change a ledger's code.

    LEDGER is the ledger's number or current code. Accounts and transfers are unaffected, because they refer to the
    ledger by number. Running clients and gateways may use the former code for 10 more seconds, so wait that long before
    you give it to another ledger. If every administrator needs approval, this command needs --propose.
    """
    ledger_number = resolve_ledger_number(cluster, ledger)
    request = RenameLedgerRequest(ledger=ledger_number, code=code, changed_by=by)
    if proposing is not None:
        proposing.submit(cluster, rename=request, as_json=as_json)
        return
    response = cluster.call("RenameLedger", request)
    if as_json:
        print_json(_response_to_json(response))
    if response.unreachable:
        raise build_incomplete_error(
            f"some groups may still have ledger {ledger_number} under its old code", response.unreachable
        )
    if not as_json:
        print_line(_describe_ledger(response.ledger))


def resolve_ledger_number(cluster: ClusterReader, ledger: str) -> int:
    """Return the number of the ledger with this code or number. Raises `EngineStopped` if there is none."""
    for candidate in cluster.description.ledgers:
        if ledger in (candidate.code, str(candidate.ledger)):
            return candidate.ledger
    codes = ", ".join(candidate.code for candidate in cluster.description.ledgers)
    raise EngineStopped(ExitCode.USAGE, f"the cluster has no ledger {ledger}; it has {codes}")


def _describe_ledger(ledger: LedgerMessage) -> str:
    return f"ledger {ledger.ledger} is {ledger.code} with {ledger.scale} decimal places, in every group"


def _response_to_json(response: AddLedgerResponse | RenameLedgerResponse) -> dict[str, object]:
    return {
        "ledger": response.ledger.ledger,
        "code": response.ledger.code,
        "scale": response.ledger.scale,
        "missing": [unreachable_group_json(unreachable) for unreachable in response.unreachable],
    }
