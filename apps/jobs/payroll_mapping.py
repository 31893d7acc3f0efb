"""Reads and proposes the mapping of a payroll whose titles are not the usual ones, or whose columns need a decision."""

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from operations.files.csv_tables import HeaderRow
from operations.files.decisions import Decisions, pop_decisions, read_mapping_file
from operations.files.errors import MatchingError
from operations.files.proposals import Proposal, Role

FIELDS: Final = ("account", "amount", "amount_minor", "reference", "description", "currency")


class PayrollMapping(NamedTuple):
    """The columns of a payroll, and the decisions about its lines. All titles are in lower case."""

    field_by_title: Mapping[str, str] = {}
    """The field of each mapped column, which is `amount` for minor units too."""
    has_minor_units: bool = False
    decisions: Decisions = Decisions()
    proposed_lines: tuple[str, ...] = ()
    """The text of the mapping, if it was proposed for the file."""


def read_payroll_mapping(path: Path) -> PayrollMapping:
    """Load a TOML file. Raises `MatchingError` if it is invalid."""
    try:
        return _parse_mapping(read_mapping_file(path))
    except ValueError as error:
        raise MatchingError(f"the mapping {path} cannot be used: {error}; correct it") from error


def _parse_mapping(document: dict[str, Any]) -> PayrollMapping:
    if not isinstance(columns := document.pop("columns", {}), dict):
        raise ValueError("[columns] must be a table")
    decisions = pop_decisions([document, columns])
    if unknown_keys := document.keys() | columns.keys() - FIELDS:
        raise ValueError(
            f"{min(unknown_keys)!r} is unknown here, and [columns] may have {', '.join(FIELDS)}, skip and keep"
        )
    if not all(isinstance(title, str) for title in columns.values()):
        raise ValueError("each field needs one title")
    if "amount_minor" in columns:
        columns.pop("amount", None)
    fields = {title.lower(): field.removesuffix("_minor") for field, title in columns.items()}
    if len(fields) < len(columns):
        raise ValueError("two fields have the same column")
    return PayrollMapping(fields, "amount_minor" in columns, decisions)


def propose_payroll_mapping(header: HeaderRow, refusal: str) -> PayrollMapping:
    """Return the only mapping that fits a header. Raises `MatchingError` with a proposal if there is a choice."""
    proposal = Proposal.for_header("columns", header)
    proposal.add_amount("amount", "amount_minor")
    proposal.add("account", proposal.find(Role.ACCOUNT), proposal.list_unused())
    proposal.add_optional("reference", Role.REFERENCE)
    proposal.add_optional("description", Role.DESCRIPTION)
    if not proposal.is_certain:
        raise MatchingError(
            refusal, ["# Check these lines, complete them, and save them as the mapping:", *proposal.lines]
        )
    return _parse_mapping(tomllib.loads(proposal.text))._replace(proposed_lines=tuple(proposal.lines))
