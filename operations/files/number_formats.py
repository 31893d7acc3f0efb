"""Writes a workbook's value as its number format shows it, in a spelling that has only one reading."""

import re
from datetime import datetime, time
from decimal import ROUND_HALF_UP, Decimal
from functools import lru_cache
from typing import Final

from operations.files.amounts import ROUNDED_MARK, THOUSAND_DIGITS
from operations.files.currencies import is_currency

EXACT_DIGITS: Final = 15
"""The number of digits that a spreadsheet keeps."""
_GENERAL_DECIMALS: Final = 9
_TOKEN: Final = re.compile(
    r'"(?P<quoted>[^"]*)"|\\(?P<escaped>.)|\[\$(?P<symbol>[^-\]]*)[^\]]*\]|(?P<padding>[_*].)'
    r"|(?i:\[(?:black|blue|cyan|green|magenta|red|yellow)\])|(?P<plain>[-+−()$€£¥₹:'\s]|[^\x00-\x7f])"
    r"|(?P<code>(?i:general)|.)"
)
_DIGITS: Final = re.compile(r"(?P<integer>[#?0]*(?:,[#?0]+)*)(?:\.(?P<fraction>[#?0]*))?(?P<percent>%?)")
_DATE: Final = re.compile(r"(?i)(?:[dmyhs./,]|am/pm|\[[hms]+\]|(?<=[.0])0)*[dmyhs][0.\]]*|[dmyhs./,]+am/pm")


@lru_cache(256)
def _parse_format(number_format: str) -> list[tuple[str, list[str]]]:
    """Return each section's codes, and its literal texts before, between and after the characters of those codes."""
    sections = [("", [""])]
    for token in _TOKEN.finditer(number_format):
        codes, literals = sections[-1]
        if token["code"] == ";":
            sections.append(("", [""]))
        elif token["code"]:
            sections[-1] = codes + ("@" if token["code"][1:] else token["code"]), [*literals, ""]
        elif token.lastgroup:
            literals[-1] += " " if token["padding"] else token[token.lastgroup]
    return sections


def format_text(text: str, number_format: str) -> str:
    """Return a text as it is shown. Raises `ValueError` if the format hides it."""
    codes, literals = (sections := _parse_format(number_format))[-1]
    # Spreadsheets disagree about whether a format adds its words to a text of several lines.
    if (sections[3:] and codes != "@") or ("\n" in text and "@" in number_format and "".join(literals).strip()):
        raise ValueError(f"has the format {number_format!r}, which hides or changes its text")
    return text.join(literals).strip() if codes == "@" and (sections[3:] or "@" in number_format) else text


def format_number(value: float, number_format: str, epoch: datetime) -> str:
    """Return a number or a date as it is shown. Raises `ValueError` unless the format is understood."""
    from openpyxl.utils.datetime import from_excel  # noqa: PLC0415 - Other files need not wait for this import.

    sections = [section for section in _parse_format(number_format) if section[0] != "@" or "@" not in number_format]
    index = 1 if value < 0 and sections[1:] else 2 if value == 0 and sections[2:] else 0
    codes, literals = sections[index] if sections else ("@", ["", ""])
    if _DATE.fullmatch(codes) and not re.search(r"[^\W\d]{4}", " ".join(literals)):
        moment = from_excel(value, epoch, timedelta="[" in codes)
        return str(moment.date() if isinstance(moment, datetime) and moment.time() == time.min else moment)
    if abs(value) >= 10**EXACT_DIGITS:
        return f"{value:.5E}"  # All readers refuse this notation, to which spreadsheets shorten long numbers.
    prefix, suffix = literals[0], literals[-1] if codes else ""
    word, digits = re.sub(r"[-+−()\s]", "", prefix + suffix), _format_digits(abs(value), codes, literals)
    has_minus = re.search(r"[-−]|\(.*\)", prefix + suffix) is not None
    is_plain = not word or is_currency(word)
    if digits is None or (is_plain and value and (not codes or (index == 1 and not has_minus))):
        raise ValueError(f"has the format {number_format!r}, which hides or changes its value")
    sign = "-" * (value < 0 and index == 0)
    if not is_plain:
        return f"{sign}{prefix}{digits}{suffix}".strip()
    return f"{sign}{'-' * bool(has_minus and value)}{digits or 0} {word}".rstrip()


def _format_digits(value: float, codes: str, literals: list[str]) -> str | None:
    """Return the digits of an unsigned number, or None unless the codes are understood."""
    number = Decimal(f"{value:.{EXACT_DIGITS}g}")
    if len(repr(value)) > EXACT_DIGITS + 1 and 0.001 < value < 10**6:  # The last digits are the error of a calculation.
        number = round(number, _GENERAL_DECIMALS)
    if (match := _DIGITS.fullmatch(codes)) is None and codes != "@":
        return None
    shown = number = number * (100 if "%" in codes else 1)
    if match and -int(number.as_tuple().exponent) > len(match["fraction"] or ""):
        shown = number.quantize(Decimal(1).scaleb(-len(match["fraction"] or "")), ROUND_HALF_UP)
    is_rounded = shown != number or abs(float(number) - value) > 0.001 > codes.count("%")
    integer, point, fraction = f"{shown if is_rounded else shown.normalize():f}".partition(".")
    integer = integer.zfill(match["integer"].count("0") if match else 0)
    if any(literals[1 : len(codes.rstrip("%"))]):  # A format such as 00-00-00 groups the digits of an id.
        is_exact = not (codes.strip("0") or is_rounded or point) and len(integer) == len(codes)
        return "".join(map(str.__add__, integer, [*literals[1:-1], ""], strict=True)) if is_exact else None
    fraction += "0" * (len(fraction) == THOUSAND_DIGITS)  # Otherwise the point could be a thousands separator.
    return codes and f"{ROUNDED_MARK * is_rounded}{integer}{point}{fraction}{'%' * ('%' in codes)}"
