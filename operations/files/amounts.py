"""Parses the amounts in files into minor units. An amount is never rounded, and an ambiguous amount is refused."""

import re
from collections.abc import Iterable
from decimal import Decimal
from typing import Final, NamedTuple

from operations.files.currencies import CURRENCIES_BY_DECIMALS, is_currency, names_currency
from postingengine.common.amounts import minor_units, whole_units

_PLAIN: Final = re.compile(r"[0-9]+(\.[0-9]*)?|\.[0-9]+", re.ASCII)
_IGNORED_CHARACTERS: Final = re.compile(r"[\s'’_$€£¥\u200e\u200f\u202a-\u202e]")
"""Characters that are ignored within an amount, including currency symbols."""
_NEGATIVE: Final = re.compile(r"[-−](.*)|(.*[0-9])[-−]|\((.*)\)")
"""Matches a negative amount. A dash after the decimal separator means zero cents, so `12,-` is not negative."""
_ZERO_CELLS: Final = frozenset({"", "-", "−"})
"""CSV cell values that mean an amount of zero. Accounting formats in spreadsheets show zero as a dash."""
SCIENTIFIC_NOTATION: Final = re.compile(r"[0-9][.,][0-9]+E\+[0-9]+", re.IGNORECASE)
"""Matches the scientific notation to which a spreadsheet shortens a long number."""
_EXPONENT: Final = re.compile(r"[0-9]+(?:[.,][0-9]+)?(?P<letter>[eE])(?P<power>[-+]?[0-9]{1,3})")
_PRINTF_DIGITS: Final = 6
"""The number of digits to which `%g`, awk and MySQL round a floating-point number."""
ROUNDED_MARK: Final = "≈"
"""Precedes a workbook's number if its cell shows fewer digits than it stores."""
_FORMATTED_COUNTER: Final = re.compile(r"([0-9]{1,3}(?:[., '’][0-9]{3})+|[0-9]+)(?:[.,]0+)?", re.ASCII)
DECIMAL_SEPARATORS: Final = (".", ",")
THOUSAND_DIGITS: Final = 3
_FIRST_GROUP: Final = re.compile(r"[1-9][0-9]{0,2}", re.ASCII)
"""Matches the digits before a first thousands separator, which `0,123` and `1234,567` do not have."""
_AMBIGUITY_ADVICE: Final = "write it with two decimals, or pass --decimal . or --decimal ,"
_CURRENCY: Final = re.compile(r"[A-Z]{3}")
_PLAIN_SIGNED: Final = re.compile(r"[-+0-9.,]*", re.ASCII)
_CURRENCY_MARK: Final = re.compile(r"[A-Z]*\$|[^\W\d_]{2,}(?:\.(?!\d))?|[^\w\s.,()+-]")
_LAKHS: Final = re.compile(r"[1-9][0-9]?(?:,[0-9]{2})+,[0-9]{3}", re.ASCII)
"""Matches Indian digit grouping, such as 1,23,456."""
_NO_CENTS: Final = frozenset({"-", "--", "–", "—"})
"""Dashes that mean zero cents after the decimal separator, as in 12.- and 12,–."""
_FAST_PATH_DIGITS_MAX: Final = 38
"""Any number with this many digits fits into a 128-bit amount, and needs no range check."""


def normalize_counter(text: str) -> str:
    """Undo a spreadsheet's formatting of a counter, so that 1380, 01380, 1,380 and 1.380,00 compare equal."""
    match = _FORMATTED_COUNTER.fullmatch(text)
    return re.sub("[^0-9]", "", match[1]).lstrip("0") if match else text


def parse_units(text: str, scale: int, decimal: str = ".") -> int:
    """Parse an unsigned number into minor units. Raises `ValueError`, as for 18.155 but not 18.150 at a scale of 2."""
    plain_text = "" if decimal != "." and "." in text else text.strip().replace(decimal, ".")
    if not _PLAIN.fullmatch(plain_text):
        if match := _EXPONENT.fullmatch(plain_text):
            return _parse_exponent(match, scale)
        raise ValueError(f"{text!r} is not an amount: expected a number such as 12.50")
    integer_part, _, fraction = plain_text.partition(".")
    # The fast path, taken by nearly all rows.
    if len(fraction) <= scale and len(integer_part) + scale <= _FAST_PATH_DIGITS_MAX:
        return int(integer_part + fraction.ljust(scale, "0") or "0")
    return minor_units(Decimal(plain_text), scale)


def _parse_exponent(match: re.Match[str], scale: int) -> int:
    """Return the minor units of a number such as 1.25E7. Raises `ValueError` if a program may have rounded it.

    Spreadsheets and `%g` round the numbers that they shorten, and both write a plus sign and two digits as the power.
    Such a number is exact only if its digits reach the minor unit, or if `%g` would have written it in full.
    """
    number = Decimal(match[0])
    _, digits, last_power = number.as_tuple()
    is_shortened = match["letter"] == "E" or len(digits) <= _PRINTF_DIGITS <= number.adjusted()
    if number and is_shortened and re.fullmatch(r"\+[0-9]{2,}", match["power"]) and int(last_power) > -scale:
        raise ValueError(f"{match[0]!r} is in a scientific notation that may be rounded: export plain numbers")
    return minor_units(number, scale)


def parse_signed_units(text: str, scale: int, decimal: str) -> int:
    """Parse an amount with a sign or brackets and thousands separators. An empty cell is 0."""
    if (bare := _IGNORED_CHARACTERS.sub("", text)) in _ZERO_CELLS:
        return 0
    if negative := _NEGATIVE.fullmatch(bare):
        bare = next(capture for capture in negative.groups() if capture is not None)
    if bare.startswith(ROUNDED_MARK) and len((bare := bare[1:]).partition(".")[2]) < scale:
        raise ValueError(f"the cell shows {bare}, which is rounded: give it a format with {scale} decimals")
    thousands = DECIMAL_SEPARATORS[decimal == "."]
    integer_part, _, fraction = bare.removeprefix("+").partition(decimal)
    groups = [integer_part.replace(thousands, "")] if _LAKHS.fullmatch(integer_part) else integer_part.split(thousands)
    is_grouped = len(groups) == 1 or _FIRST_GROUP.fullmatch(groups[0])
    if thousands in fraction or not is_grouped or any(len(group) != THOUSAND_DIGITS for group in groups[1:]):
        raise ValueError(f"{text!r} is not an amount with the decimal separator {decimal!r}")
    has_cents = fraction and not (integer_part and fraction in _NO_CENTS)
    units = parse_units("".join(groups) + (f".{fraction}" if has_cents else ""), scale)
    return -units if negative else units


class AmountParser:
    """Parses all amounts of one file with a single decimal separator, which is never guessed."""

    def __init__(self, cells: Iterable[tuple[int, str]], currency: str, scale: int, decimal: str | None = None) -> None:
        """Find the `decimal` separator in the file's lines and `cells`. Raises `ValueError` if it is ambiguous."""
        self._currency, self._scale = currency, scale
        self.decimal = decimal or self._detect_separator(cells)

    def parse(self, text: str) -> int:
        """Parse a cell into minor units. Raises `ValueError` unless it is an amount in the account's currency."""
        has_marks = not _PLAIN_SIGNED.fullmatch(text) and _CURRENCY.fullmatch(self._currency) and text[:1] != "#"
        for mark in _CURRENCY_MARK.findall(text) if has_marks else ():
            if is_currency(mark) or _CURRENCY.fullmatch(mark):
                if not names_currency(mark, self._currency):
                    raise ValueError(f"{text!r} is in {mark}, but the account is in {self._currency}")
                text = text.replace(mark, "?" if re.search(rf"\d\s*{re.escape(mark)}\s*\d", text) else "")
        return parse_signed_units(text, self._scale, self.decimal)

    def _detect_separator(self, cells: Iterable[tuple[int, str]]) -> str:
        """Return the file's decimal separator. Raises `ValueError` if the amounts are ambiguous or use both."""
        # An ambiguous mark precedes exactly three digits. `long_marks` are known to precede three or more decimals.
        examples, ambiguous, long_marks = dict[str, tuple[int, str]](), dict[str, tuple[int, str]](), set[str]()
        for line, text in cells:
            bare = _CURRENCY_MARK.sub("", _IGNORED_CHARACTERS.sub("", text)).strip("-+()SHDC")
            if not (marks := [character for character in bare if character in DECIMAL_SEPARATORS]):
                continue
            before, mark, after = bare.rpartition(marks[-1])
            if len(set(marks)) > 1 or _EXPONENT.fullmatch(bare):
                examples.setdefault(mark, (line, text))
            elif len(marks) > 1:
                examples.setdefault(DECIMAL_SEPARATORS[mark == "."], (line, text))
            elif len(after) == THOUSAND_DIGITS and _FIRST_GROUP.fullmatch(before):
                ambiguous.setdefault(mark, (line, text))
            else:
                examples.setdefault(mark, (line, text))
                long_marks.update(mark * (len(after) >= THOUSAND_DIGITS))
        if len(examples) > 1:
            (line, text), (other_line, other_text) = examples["."], examples[","]
            reason = f"{text!r} and {other_text!r} (line {other_line}) use different number formats"
            raise ValueError(f"line {line}: {reason}: use one format for all amounts")
        if (mark := next(iter(examples or ambiguous), ".")) in ambiguous and mark not in long_marks:
            line, text = ambiguous[mark]
            raise ValueError(f"line {line}: {text!r} could have decimals or thousands separators: {_AMBIGUITY_ADVICE}")
        return mark


def get_currency_decimals(commodity: str, default: int = 0) -> int:
    """Return the decimal places of a currency, or `default` if the commodity does not look like a currency code."""
    unusual = (digits for digits, codes in CURRENCIES_BY_DECIMALS.items() if commodity in codes.split())
    return next(unusual, 2) if _CURRENCY.fullmatch(commodity) else default


class AccountCurrency(NamedTuple):
    """The currency and scale of the account for which a file is parsed."""

    currency: str
    scale: int
    """The number of decimal places of the account's ledger."""

    def format_amount(self, units: int) -> str:
        """Format an amount in minor units as a decimal number."""
        return str(whole_units(units, self.scale))
