"""The `errors` command, which lists all outcomes, faults and exit codes with their meanings."""

from enum import Enum, IntEnum
from typing import Final

import click

from apps.common.output import json_option, member_sentences, print_json, print_table
from engine.core.cross_group.plan import ChainFault
from engine.core.request_faults import FAULT_TEXTS
from engine.exit_codes import ExitCode
from engine.rpc.faults import Reason
from postingengine.v1.outcomes import Outcome

Row = dict[str, object]

KINDS: Final = ("outcomes", "faults", "exit-codes")


@click.command()
@click.argument("what", type=click.Choice(["all", *KINDS]), default="all")
@json_option
def errors(what: str, as_json: bool) -> None:
    """List outcomes, faults and exit codes.

    An outcome is the permanent result of a request. A fault is not permanent: after a fault, either the outcome is
    unknown or nothing was logged.
    """
    tables = {"outcomes": _numbered(Outcome), "faults": _faults(), "exit-codes": _numbered(ExitCode)}
    selected = {name: rows for name, rows in tables.items() if what in ("all", name)}
    if as_json:
        print_json(selected)
        return
    for name, rows in selected.items():
        columns = list(rows[0])
        click.echo(f"{name}:")
        print_table(columns, [[str(row[column]) for column in columns] for row in rows], numbers=["number"])


def _numbered(members: type[IntEnum]) -> list[Row]:
    meanings = member_sentences(members)
    return [
        {"number": int(member), "name": member.name, "meaning": meanings.get(member.name, _words(member.name))}
        for member in members
        if member.name != "UNSPECIFIED"
    ]


def _faults() -> list[Row]:
    """Return a row for each reason that a fault's ErrorInfo can carry, starting with the field validation faults."""
    field_faults: list[Row] = [
        {"reason": fault.name, "field": field, "meaning": message} for fault, (field, message) in FAULT_TEXTS.items()
    ]
    return field_faults + [
        {"reason": name, "field": "", "meaning": meaning}
        for members in (ChainFault, Reason)
        for name, meaning in _meanings(members).items()
    ]


def _meanings(members: type[Enum]) -> dict[str, str]:
    sentences = member_sentences(members)
    return {member.name: sentences.get(member.name, _words(member.name)) for member in members}


def _words(name: str) -> str:
    return name.replace("_", " ").capitalize() + "."
