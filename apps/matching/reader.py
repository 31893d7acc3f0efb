"""Reads a statement file in any supported format. A file is either read completely or refused."""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from apps.matching.bai2 import read_bai2
from apps.matching.camt import Misread, read_camt, read_text
from apps.matching.decoding import BAI2, CAMT, MT940, format_of, start_of, text_of
from apps.matching.formats import wrong_format
from apps.matching.input_files import Given, NotRead, read_given, require_short
from apps.matching.lines import Refused, Statement, Wanted
from apps.matching.mt940 import read_mt940
from apps.matching.ordering import in_order
from apps.matching.settlement import READY, Mapping, Spelling, read_settlement, ready_mapping

SHOWN_MAX: Final = 500
"""Characters kept at each end of a long error message, which may quote a field of any length."""
START_CHARACTERS: Final = 5000
"""Number of leading characters that are used to detect the format."""


class Told(NamedTuple):
    """Options from the user for facts that a file does not state itself."""

    encoding: str | None = None
    spelling: Spelling = Spelling()
    mapping: Mapping | None = None
    """The CSV column mapping, or None to try the built-in mappings."""
    number: str | None = None
    """The account number to select if the file covers several accounts."""


def read_file(path: Path, wanted: Wanted, told: Told) -> list[Statement]:
    """Return the file's statements for one account, oldest first.

    Raise `MatchingError`, naming the file, if it is invalid.
    """
    try:
        statements = _statements(path, wanted, told)
        return _checked(_oldest_first(_of_one_account(statements, told.number)), wanted)
    except (Refused, NotRead) as refused:
        reason = str(refused)
        if len(reason) > 2 * SHOWN_MAX:
            reason = f"{reason[:SHOWN_MAX]} ... {reason[-SHOWN_MAX:]}"
        raise Refused(f"{path}: {reason}") from refused


def _statements(path: Path, wanted: Wanted, told: Told) -> list[Statement]:
    data = read_given(path)
    try:
        return _parse(path, data, wanted, told)
    except (Refused, NotRead) as refused:
        if reason := wrong_format(data.start, "camt.053, MT940, BAI2 or CSV", str(refused), {CAMT, MT940, BAI2}):
            raise Refused(reason) from refused
        raise


def _parse(path: Path, data: Given, wanted: Wanted, told: Told) -> list[Statement]:
    # XML declares its own encoding.
    if data.start[:START_CHARACTERS].lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<?xml"):
        format_of(path.name, "<")
        return _statements_of_xml(data, wanted, told.encoding)
    text = text_of(data, told.encoding)
    file_format = format_of(path.name, start_of(text)[:START_CHARACTERS])
    if file_format == CAMT:
        return _statements_of_xml(data, wanted, told.encoding)
    require_short(data, data.line_end)
    if file_format == MT940:
        return list(read_mt940(text, wanted))
    if file_format == BAI2:
        return list(read_bai2(text, wanted))
    mappings = [ready_mapping(name) for name in READY] if told.mapping is None else [told.mapping]
    return list(read_settlement(text, mappings, wanted, told.spelling, told.number))


def _statements_of_xml(data: Given, wanted: Wanted, encoding: str | None) -> list[Statement]:
    require_short(data, b">")
    try:
        return list(read_camt(data, wanted))
    except Misread:  # The file may have been saved in another encoding without updating its declaration.
        return list(read_text(text_of(data, encoding), wanted))


def _of_one_account(statements: Sequence[Statement], number: str | None) -> list[Statement]:
    """Return the statements of the selected account. Statements in other currencies belong to other accounts."""
    if not statements:
        raise Refused("it has no statement")
    numbers = sorted({statement.number for statement in statements})
    if number is not None and number not in numbers:
        raise Refused(f"it is about the account {', '.join(numbers) or 'of no number'}, not {number}")
    chosen = [statement for statement in statements if number in (None, statement.number)]
    in_currency = [statement for statement in chosen if statement.other is None]
    if not in_currency and chosen[0].other is not None:
        raise chosen[0].other
    numbers = sorted({statement.number for statement in in_currency})
    if len(numbers) > 1:
        raise Refused(f"it is about the accounts {', '.join(numbers)}: choose one with --number")
    if others := sorted({statement.number for statement in statements} - set(numbers)):
        left_out = filter(None, (in_currency[0].left_out, f"the statements of {', '.join(others)}"))
        in_currency[0] = in_currency[0]._replace(left_out=", ".join(left_out))
    return in_currency


def _oldest_first(statements: list[Statement]) -> list[Statement]:
    """Return the statements in chronological order, because some banking sites export the newest first."""
    if all(_follows(*pair) for pair in pairwise(statements)):
        return statements
    return [statements[index] for index in in_order([[statement] for statement in statements])]


def _follows(before: Statement, after: Statement) -> bool:
    return before.closing is None or after.opening is None or before.closing == after.opening


def _checked(statements: list[Statement], wanted: Wanted) -> list[Statement]:
    """Check that each statement adds up and that no statement is missing between two others, and return the
    statements.
    """
    for statement in statements:
        if statement.opening is None or statement.closing is None:
            continue
        total = statement.opening + sum(line.amount for line in statement.lines)
        if total != statement.closing:
            sums = f"opens with {wanted.shown(statement.opening)} and adds up to {wanted.shown(total)}"
            reason = f"{statement.name} {sums}, but closes with {wanted.shown(statement.closing)}"
            raise Refused(f"{reason}: lines are missing, or were changed")
    for before, after in pairwise(statements):
        if _follows(before, after):
            continue
        reason = f"{before.name} closes with {wanted.shown(before.closing or 0)}"
        reason += f", and {after.name} opens with {wanted.shown(after.opening or 0)}"
        raise Refused(f"{reason}: a statement is missing in between")
    return statements
