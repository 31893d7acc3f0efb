"""The `errors` command, which lists all outcomes, faults and exit codes with their meanings."""

from enum import Enum, IntEnum
from typing import Final

import click

from engine.core.checks.request_faults import FAULT_TEXTS
from engine.core.cross_group.plan import PlanFault
from engine.exit_codes import ExitCode
from engine.rpc.faults import Reason
from operations.common.output import json_option, print_json, print_table, read_member_docstrings
from postingengine.v1.outcomes import Outcome

ErrorTableRow = dict[str, object]

TABLE_NAMES: Final = ("outcomes", "faults", "exit-codes")


@click.command()
@click.argument("what", type=click.Choice(["all", *TABLE_NAMES]), default="all")
@json_option
def errors(what: str, as_json: bool) -> None:
    """List outcomes, faults and exit codes.

    An outcome is the permanent result of a request. A fault is not permanent: after a fault, either the outcome is
    unknown or nothing was logged.
    """
    tables = {
        "outcomes": _build_enum_rows(Outcome),
        "faults": _build_fault_rows(),
        "exit-codes": _build_enum_rows(ExitCode),
    }
    selected_tables = {name: rows for name, rows in tables.items() if what in ("all", name)}
    if as_json:
        print_json(selected_tables)
        return
    for name, rows in selected_tables.items():
        columns = list(rows[0])
        click.echo(f"{name}:")
        print_table(columns, [[str(row[column]) for column in columns] for row in rows], numbers=["number"])


def _build_enum_rows(members: type[IntEnum]) -> list[ErrorTableRow]:
    meanings = _get_member_meanings(members)
    return [
        {"number": int(member), "name": member.name, "meaning": meanings[member.name]}
        for member in members
        if member.name != "UNSPECIFIED"
    ]


def _build_fault_rows() -> list[ErrorTableRow]:
    """Return one table row per fault reason that the API can report, starting with the field validation faults.

    If several layers report one reason, the last definition counts, because it is the most general.
    """
    rows: dict[str, ErrorTableRow] = {
        fault.name: {"reason": fault.name, "field": field, "meaning": message}
        for fault, (field, message) in FAULT_TEXTS.items()
    }
    for name, meaning in (_get_member_meanings(PlanFault) | _get_member_meanings(Reason)).items():
        rows[name] = {"reason": name, "field": "", "meaning": meaning}
    return list(rows.values())


def _get_member_meanings(members: type[Enum]) -> dict[str, str]:
    sentences = read_member_docstrings(members)
    return {member.name: sentences.get(member.name, _name_to_sentence(member.name)) for member in members}


def _name_to_sentence(name: str) -> str:
    return name.replace("_", " ").capitalize() + "."
