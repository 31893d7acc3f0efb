"""Parses money amounts in imported files into minor units.

Amounts are never rounded, and an ambiguous amount is refused.
"""

import re
from collections.abc import Iterable
from decimal import Decimal
from string import ascii_uppercase
from typing import Final, NamedTuple

from postingengine.amounts import minor_units, whole_units

_PLAIN: Final = re.compile(r"[0-9]+(\.[0-9]*)?|\.[0-9]+", re.ASCII)
_IGNORED_CHARACTERS: Final = re.compile(r"[\s'’_$€£¥\u200e\u200f\u202a-\u202e]")
"""Characters that are ignored within an amount, including currency symbols."""
_NEGATIVE: Final = re.compile(r"[-−](.*)|(.*[0-9])[-−]|\((.*)\)")
"""Matches a negative amount. A dash after the decimal separator means zero cents, so `12,-` is not negative."""
_ZERO_CELLS: Final = frozenset({"", "-", "−"})
"""CSV cell values that mean an amount of zero. Accounting formats in spreadsheets show zero as a dash."""
SCIENTIFIC_NOTATION: Final = re.compile(r"[0-9][.,][0-9]+E\+[0-9]+", re.IGNORECASE)
"""Matches the scientific notation to which a spreadsheet shortens a long number."""
_EXPONENT: Final = re.compile(r"(?P<digits>[0-9]+(?:[.,][0-9]+)?)(?P<letter>[eE])(?P<power>[-+]?[0-9]{1,3})")
_PRINTF_DIGITS: Final = 6
"""The number of digits to which `%g`, awk and MySQL round a floating-point number."""
INEXACT_MARK: Final = "≈"
"""Precedes a workbook's floating-point number that could stand for several decimal numbers."""
_FORMATTED_COUNTER: Final = re.compile(r"([0-9]{1,3}(?:[., '’][0-9]{3})+|[0-9]+)(?:[.,]0+)?", re.ASCII)
DECIMAL_SEPARATORS: Final = (".", ",")
THOUSAND_DIGITS: Final = 3
_FIRST_GROUP: Final = re.compile(r"[1-9][0-9]{0,2}", re.ASCII)
"""Matches the digits that may precede an amount's first thousands separator.

In `0,123` and `1234,567`, the digits do not match, so the comma must be a decimal separator.
"""
_AMBIGUITY_ADVICE: Final = "write it with two decimals, or pass --decimal . or --decimal ,"
_CURRENCY: Final = re.compile(r"[A-Z]{3}")
_PLAIN_SIGNED: Final = re.compile(r"[-+0-9.,]*", re.ASCII)
_WITH_CURRENCY_CODE: Final = re.compile(r"([A-Z]{3})?([^A-Za-z]*)([A-Z]{3})?")
_LAKHS: Final = re.compile(r"[1-9][0-9]?(?:,[0-9]{2})+,[0-9]{3}", re.ASCII)
"""Matches Indian digit grouping, such as 1,23,456."""
_NO_CENTS: Final = frozenset({"-", "--", "–", "—"})
"""Dashes that mean zero cents after the decimal separator, as in 12.- and 12,–."""
_DOLLARS: Final = (
    "USD ARS AUD BBD BMD BND BRL BSD BZD CAD CLP COP FJD GYD HKD JMD KYD LRD MXN NAD NZD SBD SGD SRD TTD TWD UYU XCD"
)
CURRENCIES_BY_SYMBOL: Final = {
    "€": frozenset({"EUR"}),
    "£": frozenset({"GBP", "EGP", "FKP", "GIP", "LBP", "SHP", "SYP"}),
    "¥": frozenset({"JPY", "CNY"}),
    "$": frozenset(_DOLLARS.split()),
}
"""The currencies that use each currency symbol."""
_SURROUNDING_CHARACTERS: Final = "-−+()" + ascii_uppercase
_FAST_PATH_DIGITS_MAX: Final = 38
"""Largest digit count for which `parse_units` skips the range check, because any such number fits into a 128-bit
amount.
"""


def normalize_counter(text: str) -> str:
    """Undo spreadsheet formatting of a counter such as a batch number, so that 1380, 01380, 1,380 and 1.380,00 compare
    equal.

    Other texts are returned unchanged.
    """
    match = _FORMATTED_COUNTER.fullmatch(text)
    return re.sub("[^0-9]", "", match[1]).lstrip("0") if match else text


def parse_units(text: str, scale: int, decimal: str = ".") -> int:
    """Parse an unsigned decimal number into minor units. Raise `ValueError` with a message for the user if it is
    invalid.

    With a scale of 2, 18.150 is accepted because the extra digit is zero, and 18.155 is refused.
    """
    plain_text = "" if decimal != "." and "." in text else text.strip().replace(decimal, ".")
    if not _PLAIN.fullmatch(plain_text):
        if match := _EXPONENT.fullmatch(plain_text):
            return _parse_exponent(match, scale)
        if text.startswith(INEXACT_MARK):
            raise ValueError(
                f"{text[1:]} is a floating-point number that does not identify one amount: round it in the workbook, "
                "as with ROUND(..., 2), or store it as text"
            )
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
    """Parse an amount as spreadsheets write it, with a sign or brackets and thousands separators.

    An empty cell is 0.
    """
    bare = _IGNORED_CHARACTERS.sub("", text)
    if bare in _ZERO_CELLS:
        return 0
    negative = _NEGATIVE.fullmatch(bare)
    if negative:
        bare = next(capture for capture in negative.groups() if capture is not None)
    if bare.startswith(INEXACT_MARK):
        return parse_units(bare, scale)
    thousands = DECIMAL_SEPARATORS[decimal == "."]
    integer_part, _, fraction = bare.removeprefix("+").partition(decimal)
    groups = [integer_part.replace(thousands, "")] if _LAKHS.fullmatch(integer_part) else integer_part.split(thousands)
    is_grouped = len(groups) == 1 or _FIRST_GROUP.fullmatch(groups[0])
    if thousands in fraction or not is_grouped or any(len(group) != THOUSAND_DIGITS for group in groups[1:]):
        raise ValueError(f"{text!r} is not an amount with the decimal separator {decimal!r}")
    units = parse_units(
        "".join(groups) + (f".{fraction}" if fraction and not (integer_part and fraction in _NO_CENTS) else ""), scale
    )
    return -units if negative else units


class AmountParser:
    """Parses all amounts of one file with a single decimal separator, which is never guessed."""

    def __init__(self, cells: Iterable[tuple[int, str]], currency: str, scale: int, decimal: str | None = None) -> None:
        """Determine the decimal separator from `cells`, all (line number, text) pairs of the file, unless `decimal`
        gives it.

        Raise `ValueError` with the line, the value and the next step if the separator is ambiguous.
        """
        self._currency, self._scale = currency, scale
        self.decimal = decimal or self._detect_separator(cells)

    def parse(self, text: str) -> int:
        """Parse a cell into minor units. Raise `ValueError` if it is not a valid amount."""
        return parse_signed_units(self._strip_currency(text), self._scale, self.decimal)

    def _strip_currency(self, text: str) -> str:
        """Return the amount without its currency code. Raise `ValueError` if the currency is not the account's."""
        if _PLAIN_SIGNED.fullmatch(text) or not _CURRENCY.fullmatch(self._currency):
            return text
        match = _WITH_CURRENCY_CODE.fullmatch(text.strip())
        code = next((group for group in match.groups()[::2] if group), "") if match else ""
        foreign_symbols = [
            sign for sign, codes in CURRENCIES_BY_SYMBOL.items() if sign in text and self._currency not in codes
        ]
        if foreign_symbols or code not in ("", self._currency):
            raise ValueError(f"{text!r} is in {code or foreign_symbols[0]}, but the account is in {self._currency}")
        return match[2] if match and code else text

    def _detect_separator(self, cells: Iterable[tuple[int, str]]) -> str:
        """Return the file's decimal separator.

        Raise `ValueError` if the amounts are ambiguous or use both separators.
        """
        example_by_separator: dict[str, tuple[int, str]] = {}
        decimals = set[str]()
        """The characters (`.` or `,`) that the file unambiguously uses as a decimal separator before three or more
        digits.
        """
        ambiguous: dict[str, tuple[int, str]] = {}
        """Separators that are followed by exactly three digits and so could be thousands separators, each with an
        example cell.
        """
        for line_number, text in cells:
            bare = _IGNORED_CHARACTERS.sub("", text).strip(_SURROUNDING_CHARACTERS)
            marks = [character for character in bare if character in DECIMAL_SEPARATORS]
            if not marks:
                continue
            last_mark = marks[-1]
            digits_after = len(bare) - 1 - bare.rindex(last_mark)
            if len(set(marks)) > 1 or _EXPONENT.fullmatch(bare):
                example_by_separator.setdefault(last_mark, (line_number, text))
            elif len(marks) > 1:
                example_by_separator.setdefault(DECIMAL_SEPARATORS[last_mark == "."], (line_number, text))
            elif (
                digits_after != THOUSAND_DIGITS
                or not 1 <= bare.index(last_mark) <= THOUSAND_DIGITS
                or bare.startswith("0")
            ):
                example_by_separator.setdefault(last_mark, (line_number, text))
                if digits_after >= THOUSAND_DIGITS:
                    decimals.add(last_mark)
            else:
                ambiguous.setdefault(last_mark, (line_number, text))
        if len(example_by_separator) > 1:
            (line_number, text), (other_line, other_text) = example_by_separator["."], example_by_separator[","]
            reason = f"{text!r} and {other_text!r} (line {other_line}) use different number formats"
            raise ValueError(f"line {line_number}: {reason}: use one format for all amounts")
        sign = next(iter(example_by_separator), None)
        if sign is None and not ambiguous:
            return "."
        if sign is None or (sign in ambiguous and sign not in decimals):
            line_number, text = ambiguous[sign] if sign else next(iter(ambiguous.values()))
            raise ValueError(
                f"line {line_number}: {text!r} could have decimals or thousands separators: {_AMBIGUITY_ADVICE}"
            )
        return sign


# The decimal places come from the currency and not from the file, because a file may happen to show only whole amounts.

CURRENCIES_BY_DECIMALS: Final = {
    0: "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF",
    3: "BHD IQD JOD KWD LYD OMR TND",
    4: "CLF UYW",
}
"""The ISO 4217 currencies that do not have two decimal places, by their number of places."""
CURRENCIES: Final = frozenset(
    " ".join(
        [
            *CURRENCIES_BY_DECIMALS.values(),
            "CHF SEK NOK DKK PLN CZK HUF RON BGN TRY RUB UAH INR IDR THB ZAR AED SAR ILS",
        ]
    ).split()
).union(*CURRENCIES_BY_SYMBOL.values())
"""The currency codes that are recognized in the text above a CSV header row and in CSV column mappings."""
DEFAULT_DECIMALS: Final = 2
_DECIMALS_BY_CURRENCY: Final = {
    code: digits for digits, codes in CURRENCIES_BY_DECIMALS.items() for code in codes.split()
}


def get_currency_decimals(commodity: str, default: int = 0) -> int:
    """Return the decimal places of a currency, or `default` if the commodity does not look like a currency code."""
    return _DECIMALS_BY_CURRENCY.get(commodity, DEFAULT_DECIMALS) if _CURRENCY.fullmatch(commodity) else default


class AccountCurrency(NamedTuple):
    """The currency and scale of the account for which a file is parsed."""

    currency: str
    scale: int
    """The number of decimal places of the account's ledger."""

    def format_amount(self, units: int) -> str:
        """Format an amount in minor units as a decimal number."""
        return str(whole_units(units, self.scale))
