"""Amounts as files spell them: exact, never rounded, and asked about where they could mean two things."""

import re
from collections.abc import Iterable
from decimal import Decimal
from string import ascii_uppercase
from typing import Final

from postingengine.amounts import minor_units

_PLAIN: Final = re.compile(r"[0-9]+(\.[0-9]*)?|\.[0-9]+", re.ASCII)
_BLANKS: Final = re.compile(r"[\s'’_$€£¥\u200e\u200f\u202a-\u202e]")
"""What may stand in an amount and means nothing; its currency has a column of its own."""
_NEGATIVE: Final = re.compile(r"[-−](.*)|(.*[0-9])[-−]|\((.*)\)")
"""Behind a decimal sign a dash stands for no cents: `12,-` is not below zero."""
_NOTHING: Final = frozenset({"", "-", "−"})
"""Spreadsheets that keep accounts show zero as a dash."""
SHORTENED: Final = re.compile(r"[0-9][.,][0-9]+E\+[0-9]+", re.IGNORECASE)
"""What a spreadsheet makes of a long number."""
_COUNTED: Final = re.compile(r"([0-9]{1,3}(?:[., '’][0-9]{3})+|[0-9]+)(?:[.,]0+)?", re.ASCII)
SIGNS: Final = (".", ",")
THOUSAND_DIGITS: Final = 3
_FIRST_GROUP: Final = re.compile(r"[1-9][0-9]{0,2}", re.ASCII)
"""Before thousands: `0,123` and `1234,567` are typed otherwise than somebody says."""
_FIX: Final = "write it with two decimals, or say --decimal . or --decimal ,"
_CURRENCY: Final = re.compile(r"[A-Z]{3}")
_PLAIN_SIGNED: Final = re.compile(r"[-+0-9.,]*", re.ASCII)
_NAMED: Final = re.compile(r"([A-Z]{3})?([^A-Za-z]*)([A-Z]{3})?")
_LAKHS: Final = re.compile(r"[1-9][0-9]?(?:,[0-9]{2})+,[0-9]{3}", re.ASCII)
"""As India groups digits: 1,23,456."""
_NO_CENTS: Final = frozenset({"-", "--", "–", "—"})
"""Behind the decimal sign, as in 12.- and 12,–."""
_DOLLARS: Final = (
    "USD ARS AUD BBD BMD BND BRL BSD BZD CAD CLP COP FJD GYD HKD JMD KYD LRD MXN NAD NZD SBD SGD SRD TTD TWD UYU XCD"
)
SYMBOLS: Final = {
    "€": frozenset({"EUR"}),
    "£": frozenset({"GBP", "EGP", "FKP", "GIP", "LBP", "SHP", "SYP"}),
    "¥": frozenset({"JPY", "CNY"}),
    "$": frozenset(_DOLLARS.split()),
}
"""Signs that amounts may have, and the currencies that use them."""
_AROUND: Final = "-−+()" + ascii_uppercase
_QUICK_DIGITS: Final = 38
"""So many always fit into an amount."""


def counted_number(text: str) -> str:
    """Return what a number that counts something, such as a batch, has in common with the amount that a spreadsheet may
    make of it: 1380, 01380, 1,380 and 1.380,00 are one. Other texts stay."""
    found = _COUNTED.fullmatch(text)
    return re.sub("[^0-9]", "", found[1]).lstrip("0") if found else text


def units_of(text: str, scale: int, decimal: str = ".") -> int:
    """Return the minor units of a number without a sign; raises ValueError with one sentence.

    18.150 has a zero more than cents need, and is read; 18.155 is refused.
    """
    plain = "" if decimal != "." and "." in text else text.strip().replace(decimal, ".")
    if not _PLAIN.fullmatch(plain):
        raise ValueError(f"{text!r} is not an amount")
    whole, _, rest = plain.partition(".")
    if len(rest) <= scale and len(whole) + scale <= _QUICK_DIGITS:  # as nearly all of a long file
        return int(whole + rest.ljust(scale, "0") or "0")
    return minor_units(Decimal(plain), scale)


def signed_units(text: str, scale: int, decimal: str) -> int:
    """Likewise, as spreadsheets write it: with a sign, thousands apart, negative in brackets; 0 where it is empty."""
    bare = _BLANKS.sub("", text)
    if bare in _NOTHING:
        return 0
    negative = _NEGATIVE.fullmatch(bare)
    if negative:
        bare = next(part for part in negative.groups() if part is not None)
    thousands = SIGNS[decimal == "."]
    whole, _, rest = bare.removeprefix("+").partition(decimal)
    groups = [whole.replace(thousands, "")] if _LAKHS.fullmatch(whole) else whole.split(thousands)
    is_grouped = len(groups) == 1 or _FIRST_GROUP.fullmatch(groups[0])
    if thousands in rest or not is_grouped or any(len(group) != THOUSAND_DIGITS for group in groups[1:]):
        raise ValueError(f"{text!r} is not an amount whose decimals stand behind {decimal!r}")
    units = units_of("".join(groups) + (f".{rest}" if rest and not (whole and rest in _NO_CENTS) else ""), scale)
    return -units if negative else units


class Amounts:
    """How the amounts of one file are read: all by one decimal sign, and none is guessed."""

    def __init__(self, cells: Iterable[tuple[int, str]], currency: str, scale: int, decimal: str | None = None) -> None:
        """cells: all of them, each with its line. decimal: what precedes decimals, where somebody said so.

        Raises ValueError with one sentence that names the line, the value and what to do.
        """
        self._currency, self._scale = currency, scale
        self.decimal = decimal or self._found(cells)

    def units(self, text: str) -> int:
        """Return the minor units of a cell; raises ValueError."""
        return signed_units(self._bare(text), self._scale, self.decimal)

    def _bare(self, text: str) -> str:
        """Return an amount without its currency, which must be that of the account."""
        if _PLAIN_SIGNED.fullmatch(text) or not _CURRENCY.fullmatch(self._currency):
            return text
        named = _NAMED.fullmatch(text.strip())
        code = next((one for one in named.groups()[::2] if one), "") if named else ""
        others = [sign for sign, codes in SYMBOLS.items() if sign in text and self._currency not in codes]
        if others or code not in ("", self._currency):
            raise ValueError(f"{text!r} is in {code or others[0]}, and the account in {self._currency}")
        return named[2] if named and code else text

    def _found(self, cells: Iterable[tuple[int, str]]) -> str:
        """Return what stands before the decimals; raises ValueError where the file leaves that open, or says both."""
        found: dict[str, tuple[int, str]] = {}
        decimals = set[str]()
        """Signs behind which three digits are known to be decimals."""
        open_: dict[str, tuple[int, str]] = {}
        """Signs with three digits behind them, where these could be thousands."""
        for place, text in cells:
            bare = _BLANKS.sub("", text).strip(_AROUND)
            marks = [one for one in bare if one in SIGNS]
            if not marks:
                continue
            last = marks[-1]
            behind = len(bare) - 1 - bare.rindex(last)
            if len(set(marks)) > 1:
                found.setdefault(last, (place, text))
            elif len(marks) > 1:
                found.setdefault(SIGNS[last == "."], (place, text))
            elif behind != THOUSAND_DIGITS or not 1 <= bare.index(last) <= THOUSAND_DIGITS or bare.startswith("0"):
                found.setdefault(last, (place, text))
                if behind >= THOUSAND_DIGITS:
                    decimals.add(last)
            else:
                open_.setdefault(last, (place, text))
        if len(found) > 1:
            (place, text), (other, told) = found["."], found[","]
            words = f"{text!r} and {told!r} (line {other}) cannot both be amounts of one file"
            raise ValueError(f"line {place}: {words}: write all of them alike")
        sign = next(iter(found), None)
        if sign is None and not open_:
            return "."
        if sign is None or (sign in open_ and sign not in decimals):
            place, text = open_[sign] if sign else next(iter(open_.values()))
            raise ValueError(f"line {place}: {text!r} could have decimals or thousands: {_FIX}")
        return sign


# How many decimal places a currency has, whatever a file shows of them: whole euros today, cents tomorrow.

DIGITS: Final = {
    0: "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF",
    3: "BHD IQD JOD KWD LYD OMR TND",
    4: "CLF UYW",
}
"""Of ISO 4217 what has other than two."""
CURRENCIES: Final = frozenset(
    " ".join([*DIGITS.values(), "CHF SEK NOK DKK PLN CZK HUF RON BGN TRY RUB UAH INR IDR THB ZAR AED SAR ILS"]).split()
).union(*SYMBOLS.values())
"""Those that files are known to name."""
DIGITS_MOST: Final = 2
_BY_CODE: Final = {code: digits for digits, codes in DIGITS.items() for code in codes.split()}


def digits_of(commodity: str, otherwise: int = 0) -> int:
    """Return the decimal places of a currency, and `otherwise` for what is not named as one: it may well come in whole
    pieces."""
    return _BY_CODE.get(commodity, DIGITS_MOST) if _CURRENCY.fullmatch(commodity) else otherwise
