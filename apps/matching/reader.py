"""A file of any format that is known here, read whole or refused whole."""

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
"""Characters at each end of a reason, which may quote a field of any length."""
START_CHARACTERS: Final = 5000
"""By which a format is known."""


class Told(NamedTuple):
    """What a file cannot say itself."""

    encoding: str | None = None
    spelling: Spelling = Spelling()
    mapping: Mapping | None = None
    """None: one of those that are ready."""
    number: str | None = None
    """Of the account, where the file is about several."""


def read_file(path: Path, wanted: Wanted, told: Told) -> list[Statement]:
    """Return a file's statements of one account, oldest first; raises `Refused`, which names the file."""
    try:
        found = _statements(path, wanted, told)
        return _checked(_oldest_first(_of_one_account(found, told.number)), wanted)
    except (Refused, NotRead) as refused:
        why = str(refused)
        if len(why) > 2 * SHOWN_MAX:
            why = f"{why[:SHOWN_MAX]} ... {why[-SHOWN_MAX:]}"
        raise Refused(f"{path}: {why}") from refused


def _statements(path: Path, wanted: Wanted, told: Told) -> list[Statement]:
    data = read_given(path)
    try:
        return _parse(path, data, wanted, told)
    except (Refused, NotRead) as refused:
        if reason := wrong_format(data.start, "camt.053, MT940, BAI2 or CSV", str(refused), {CAMT, MT940, BAI2}):
            raise Refused(reason) from refused
        raise


def _parse(path: Path, data: Given, wanted: Wanted, told: Told) -> list[Statement]:
    if data.start[:START_CHARACTERS].lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<?xml"):  # names its encoding itself
        format_of(path.name, "<")
        return _statements_of_xml(data, wanted, told.encoding)
    text = text_of(data, told.encoding)
    found = format_of(path.name, start_of(text)[:START_CHARACTERS])
    if found == CAMT:
        return _statements_of_xml(data, wanted, told.encoding)
    require_short(data, data.line_end)
    if found == MT940:
        return list(read_mt940(text, wanted))
    if found == BAI2:
        return list(read_bai2(text, wanted))
    mappings = [ready_mapping(one) for one in READY] if told.mapping is None else [told.mapping]
    return list(read_settlement(text, mappings, wanted, told.spelling, told.number))


def _statements_of_xml(data: Given, wanted: Wanted, encoding: str | None) -> list[Statement]:
    require_short(data, b">")
    try:
        return list(read_camt(data, wanted))
    except Misread:  # who saved it again in another encoding may have left the old one's name
        return list(read_text(text_of(data, encoding), wanted))


def _of_one_account(statements: Sequence[Statement], number: str | None) -> list[Statement]:
    """Return the statements of an account: those in other currencies are of others."""
    if not statements:
        raise Refused("it has no statement")
    numbers = sorted({one.number for one in statements})
    if number is not None and number not in numbers:
        raise Refused(f"it is about the account {', '.join(numbers) or 'of no number'}, not {number}")
    chosen = [one for one in statements if number in (None, one.number)]
    found = [one for one in chosen if one.other is None]
    if not found and chosen[0].other is not None:
        raise chosen[0].other
    numbers = sorted({one.number for one in found})
    if len(numbers) > 1:
        raise Refused(f"it is about the accounts {', '.join(numbers)}: choose one with --number")
    if others := sorted({one.number for one in statements} - set(numbers)):
        left_out = filter(None, (found[0].left_out, f"the statements of {', '.join(others)}"))
        found[0] = found[0]._replace(left_out=", ".join(left_out))
    return found


def _oldest_first(statements: list[Statement]) -> list[Statement]:
    """Return statements in the bank's order: web pages also save them with the newest first."""
    if all(_follows(*pair) for pair in pairwise(statements)):
        return statements
    return [statements[place] for place in in_order([[one] for one in statements])]


def _follows(before: Statement, after: Statement) -> bool:
    return before.closing is None or after.opening is None or before.closing == after.opening


def _checked(statements: list[Statement], wanted: Wanted) -> list[Statement]:
    """Check that each statement adds up, and that none is missing between two of them."""
    for one in statements:
        if one.opening is None or one.closing is None:
            continue
        total = one.opening + sum(line.amount for line in one.lines)
        if total != one.closing:
            sums = f"opens with {wanted.shown(one.opening)} and adds up to {wanted.shown(total)}"
            words = f"{one.name} {sums}, but closes with {wanted.shown(one.closing)}"
            raise Refused(f"{words}: lines are missing, or were changed")
    for before, after in pairwise(statements):
        if _follows(before, after):
            continue
        words = f"{before.name} closes with {wanted.shown(before.closing or 0)}"
        words += f", and {after.name} opens with {wanted.shown(after.opening or 0)}"
        raise Refused(f"{words}: a statement is missing in between")
    return statements
