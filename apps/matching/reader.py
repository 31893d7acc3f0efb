"""Reads a statement file in any supported format. A file is either read completely or refused."""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from apps.matching.bai2 import read_bai2
from apps.matching.camt import read_camt
from apps.matching.lines import ParsedStatement
from apps.matching.mt940 import read_mt940
from apps.matching.ordering import sort_files
from apps.matching.settlement import (
    BUILT_IN_MAPPINGS,
    ColumnMapping,
    FormatHints,
    load_built_in_mapping,
    read_settlement,
)
from operations.files.amounts import AccountCurrency
from operations.files.decoding import decode_file, get_first_chunk
from operations.files.errors import MatchingError
from operations.files.formats import BAI2, CAMT, MT940, detect_format, explain_wrong_format
from operations.files.input_files import InputFile, InputFileError, read_input_file, require_short_lines

ERROR_END_CHARACTERS_MAX: Final = 500
"""Characters kept at each end of a long error message, which may quote a field of any length."""
START_CHARACTERS: Final = 5000
"""Number of leading characters that are used to detect the format."""


class ReadOptions(NamedTuple):
    """The user's options for reading a statement file, such as its encoding and number format, which the file may not
    state itself.
    """

    encoding: str | None = None
    spelling: FormatHints = FormatHints()
    mapping: ColumnMapping | None = None
    """The description of which CSV column holds which field, or None to try the built-in layouts of known payment
    providers.
    """
    account_number: str | None = None
    """The account number to select if the file covers several accounts."""


def read_file(path: Path, account_currency: AccountCurrency, options: ReadOptions) -> list[ParsedStatement]:
    """Return the file's statements for one account, oldest first.

    Raise `MatchingError`, naming the file, if it is invalid.
    """
    try:
        statements = _read_statements(path, account_currency, options)
        return _check_balances(
            _sort_oldest_first(_select_account(statements, options.account_number)), account_currency
        )
    except (MatchingError, InputFileError) as error:
        reason = str(error)
        if len(reason) > 2 * ERROR_END_CHARACTERS_MAX:
            reason = f"{reason[:ERROR_END_CHARACTERS_MAX]} ... {reason[-ERROR_END_CHARACTERS_MAX:]}"
        raise MatchingError(f"{path}: {reason}") from error


def _read_statements(path: Path, account_currency: AccountCurrency, options: ReadOptions) -> list[ParsedStatement]:
    data = read_input_file(path)
    try:
        return _parse(path, data, account_currency, options)
    except (MatchingError, InputFileError) as error:
        if reason := explain_wrong_format(
            data.first_chunk, "camt.053, MT940, BAI2 or CSV", str(error), {CAMT, MT940, BAI2}
        ):
            raise MatchingError(reason) from error
        raise


def _parse(
    path: Path, data: InputFile, account_currency: AccountCurrency, options: ReadOptions
) -> list[ParsedStatement]:
    # XML declares its own encoding.
    if data.first_chunk[:START_CHARACTERS].lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<?xml"):
        detect_format(path.name, "<")
        return _parse_xml(data, account_currency, options.encoding)
    text = decode_file(data, options.encoding, options.spelling.dialect.sheet)
    file_format = detect_format(path.name, get_first_chunk(text)[:START_CHARACTERS])
    if file_format == CAMT:
        return _parse_xml(data, account_currency, options.encoding)
    require_short_lines(data, data.line_end)
    if file_format == MT940:
        return list(read_mt940(text, account_currency))
    if file_format == BAI2:
        return list(read_bai2(text, account_currency))
    mappings = (
        [load_built_in_mapping(name) for name in BUILT_IN_MAPPINGS] if options.mapping is None else [options.mapping]
    )
    return list(read_settlement(text, mappings, account_currency, options.spelling, options.account_number))


def _parse_xml(data: InputFile, account_currency: AccountCurrency, encoding: str | None) -> list[ParsedStatement]:
    require_short_lines(data, b">")
    return list(read_camt(data, account_currency, encoding))


def _select_account(statements: Sequence[ParsedStatement], number: str | None) -> list[ParsedStatement]:
    """Return the statements of the selected account. Statements in other currencies belong to other accounts."""
    if not statements:
        raise MatchingError("the file has no statement: export an end-of-day statement from the bank")
    numbers = sorted({statement.account_number for statement in statements})
    if number is not None and number not in numbers:
        raise MatchingError(
            f"the file is for the account {', '.join(numbers) or 'of no number'}, not {number}: "
            "correct --number, or use another file"
        )
    chosen_statements = [statement for statement in statements if number in (None, statement.account_number)]
    in_currency = [statement for statement in chosen_statements if statement.currency_mismatch is None]
    if not in_currency and chosen_statements[0].currency_mismatch is not None:
        raise chosen_statements[0].currency_mismatch
    numbers = sorted({statement.account_number for statement in in_currency})
    if len(numbers) > 1:
        raise MatchingError(f"the file covers the accounts {', '.join(numbers)}: choose one with --number")
    if other_numbers := sorted({statement.account_number for statement in statements} - set(numbers)):
        skipped_parts = filter(None, (in_currency[0].skipped_note, f"the statements of {', '.join(other_numbers)}"))
        in_currency[0] = in_currency[0]._replace(skipped_note=", ".join(skipped_parts))
    return in_currency


def _sort_oldest_first(statements: list[ParsedStatement]) -> list[ParsedStatement]:
    """Return the statements in chronological order, because some banking sites export the newest first."""
    if all(_is_continuous(*pair) for pair in pairwise(statements)):
        return statements
    return [statements[index] for index in sort_files([[statement] for statement in statements])]


def _is_continuous(before: ParsedStatement, after: ParsedStatement) -> bool:
    return before.closing is None or after.opening is None or before.closing == after.opening


def _check_balances(statements: list[ParsedStatement], account_currency: AccountCurrency) -> list[ParsedStatement]:
    """Check that each statement's lines lead from its opening to its closing balance, and that no statement is missing
    between two others.

    Return the statements unchanged.
    """
    format_amount = account_currency.format_amount
    for statement in statements:
        if statement.opening is None or statement.closing is None:
            continue
        total = statement.opening + sum(line.amount for line in statement.lines)
        if total != statement.closing:
            sums = f"opens with {format_amount(statement.opening)} and adds up to {format_amount(total)}"
            reason = f"{statement.name} {sums}, but closes with {format_amount(statement.closing)}"
            raise MatchingError(f"{reason}: lines are missing, or were changed; download the file again")
    for previous_statement, next_statement in pairwise(statements):
        if _is_continuous(previous_statement, next_statement):
            continue
        reason = f"{previous_statement.name} closes with {format_amount(previous_statement.closing or 0)}"
        reason += f", and {next_statement.name} opens with {format_amount(next_statement.opening or 0)}"
        raise MatchingError(f"{reason}: a statement is missing in between, so import that statement first")
    return statements
