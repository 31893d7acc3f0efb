"""`posting-engine ledgers`: the cluster's currencies and assets, and new ones."""

import getpass
import socket
from collections.abc import Sequence
from typing import Final

import click
import msgspec
from click.core import ParameterSource

from apps.common.cluster_file import parse_ledgers
from apps.common.cluster_reader import ClusterReader
from apps.common.connection import Server, missing_json, missing_sentence
from apps.common.output import json_option, print_json, print_table, say
from apps.common.target import Target
from cli.options import NEW_LEDGER, server_options, with_cluster
from engine.config import ledger_entry
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import Reason, fault_of
from engine.settings.ledgers import CHANGED_BY_BYTES_MAX
from postingengine.v1.admin_service_pb2 import (
    AddLedgerRequest,
    AddLedgerResponse,
    RenameLedgerRequest,
    RenameLedgerResponse,
    UnreachableGroup,
)
from postingengine.v1.types_pb2 import Ledger as LedgerMessage

# Adding a ledger to a running cluster: who asks for it, and what to say where a group is away.


def operator() -> str:
    """Return this user and machine, as far as the system knows them, for the history of the settings."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # as in containers
        user = "somebody"
    return f"{user}@{socket.gethostname()}".encode()[:CHANGED_BY_BYTES_MAX].decode(errors="ignore")


def add_request(ledger: Ledger, by: str | None = None) -> AddLedgerRequest:
    """Return the request for a ledger, whose number may be 0: the next one."""
    changed_by = operator() if by is None else by
    return AddLedgerRequest(code=ledger.code, scale=ledger.scale, ledger=ledger.ledger, changed_by=changed_by)


def require_in_use(answer: AddLedgerResponse) -> None:
    """Raise `EngineStopped` if some group does not know the ledger yet."""
    if not answer.in_use:
        raise unfinished(f"{answer.ledger.code} is not in use yet", answer.unreachable)


def unfinished(words: str, missing: Sequence[UnreachableGroup], then: str = "repeat this command") -> EngineStopped:
    """Return what names the groups that are away, and why; of a standby, all of which refuses, what to do."""
    faults = [fault_of(one.fault) for one in missing]
    if standing_by := [one for one in faults if one is not None and one.reason == Reason.STANDBY]:
        return EngineStopped(ExitCode.REFUSED, standing_by[0].message)
    whose = "; ".join(map(missing_sentence, missing))
    return EngineStopped(ExitCode.INCOMPLETE, f"{words}: {whose}; then {then}, which finishes the work")


NUMBER_MAX: Final = (1 << 32) - 1

by_option = click.option(
    "--by", default=operator, show_default="you and this machine", help="Who asks, for `posting-engine settings`."
)


@click.group(invoke_without_command=True)
@json_option
@server_options
@click.pass_context
def ledgers(ctx: click.Context, target: Target, as_json: bool) -> None:
    """List the ledgers with their code and scale, or add one."""
    if ctx.invoked_subcommand is None:
        with target.connect() as connection:
            _list(connection, as_json)
        return
    for name in ctx.params:
        if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            option = "--json" if name == "as_json" else f"--{name}"
            raise click.UsageError(f"write {option} behind {ctx.invoked_subcommand!r}, not before it")


def _list(server: Server, as_json: bool) -> None:
    known = sorted(server.ledgers.values())
    if as_json:
        print_json([{"ledger": one.number, "code": one.code, "scale": one.scale} for one in known])
        return
    rows = [(str(one.number), one.code, str(one.scale)) for one in known]
    print_table(["ledger", "code", "scale"], rows, numbers=["ledger", "scale"])


@ledgers.command()
@click.argument("ledger", type=NEW_LEDGER, nargs=-1, required=True)
@click.option("--number", type=click.IntRange(1, NUMBER_MAX), help="The ledger's number; without it, the next one.")
@by_option
@json_option
@with_cluster
def add(cluster: ClusterReader, ledger: tuple[str, ...], number: int | None, by: str, as_json: bool) -> None:
    """Add a currency or asset to the running cluster, such as GBP:2.

    LEDGER is CODE:SCALE. The scale, how many decimal places a whole unit has, is for ever, and so is the ledger. Every
    group has to answer. Repeating the command changes nothing, or finishes what was begun.
    """
    wanted = parse_ledgers(ledger)
    if number is not None and len(wanted) > 1:
        raise click.UsageError("--number is for one ledger")
    added = []
    for one in wanted:
        answer = cluster.ask("AddLedger", add_request(msgspec.structs.replace(one, ledger=number or 0), by))
        added.append(_json(answer) | {"in_use": answer.in_use})
        if as_json and (len(added) == len(wanted) or not answer.in_use):
            print_json(added)
        require_in_use(answer)
        if not as_json:
            say(_sentence(answer.ledger))
            say(f"for cluster.yml: {ledger_entry(Ledger(answer.ledger.ledger, one.code, one.scale))}")


@ledgers.command()
@click.argument("ledger")
@click.argument("code")
@by_option
@json_option
@with_cluster
def rename(cluster: ClusterReader, ledger: str, code: str, by: str, as_json: bool) -> None:
    """Give LEDGER, a number or code, another CODE: nothing that is booked refers to it."""
    known = cluster.description.ledgers
    number = next((one.ledger for one in known if ledger in (one.code, str(one.ledger))), None)
    if number is None:
        codes = ", ".join(one.code for one in known)
        raise EngineStopped(ExitCode.USAGE, f"the cluster has no ledger {ledger}; it has {codes}")
    answer = cluster.ask("RenameLedger", RenameLedgerRequest(ledger=number, code=code, changed_by=by))
    if as_json:
        print_json(_json(answer))
    if answer.unreachable:
        raise unfinished(f"some groups may still have ledger {number} under its old code", answer.unreachable)
    if not as_json:
        say(_sentence(answer.ledger))


def _sentence(one: LedgerMessage) -> str:
    return f"ledger {one.ledger} is {one.code} with {one.scale} decimal places, in every group"


def _json(answer: AddLedgerResponse | RenameLedgerResponse) -> dict[str, object]:
    return {
        "ledger": answer.ledger.ledger,
        "code": answer.ledger.code,
        "scale": answer.ledger.scale,
        "missing": [missing_json(one) for one in answer.unreachable],
    }
