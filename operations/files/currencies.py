"""Recognizes currencies in the cells and the titles of a table."""

import re
import unicodedata
from collections.abc import Collection
from typing import Final

from operations.files.amounts import CURRENCIES, CURRENCIES_BY_SYMBOL

_RARE_CURRENCIES: Final = """
AFN ALL AMD ANG AOA AWG AZN BAM BDT BOB BTN BWP BYN CDF CNH CRC CUP CVE DOP DZD ERN ETB GEL GHS GMD GTQ HNL HRK HTG IRR
KES KGS KHR KPW KZT LAK LKR LSL MAD MDL MGA MKD MMK MNT MOP MRU MUR MVR MWK MYR MZN NGN NIO NPR PAB PEN PGK PHP PKR QAR
RSD SCR SDG SLE SOS SSP STN SVC SZL TJS TMT TOP TZS UZS VES WST XCG YER ZMW ZWG
"""
"""Currency codes that count only as complete cells, because some of them are also words."""
_CURRENCIES_BY_CELL: Final[dict[str, Collection[str]]] = {
    **{code: {code} for code in (*CURRENCIES, *_RARE_CURRENCIES.split())},
    **CURRENCIES_BY_SYMBOL,
    "EURO": {"EUR"},
    "EUROS": {"EUR"},
    "US$": {"USD"},
    "R$": {"BRL"},
    "FR.": {"CHF"},
    "SFR": {"CHF"},
    "SFR.": {"CHF"},
    "KR": {"SEK", "NOK", "DKK", "ISK"},
    "KR.": {"SEK", "NOK", "DKK", "ISK"},
    "ZŁ": {"PLN"},
    "KČ": {"CZK"},
    "RMB": {"CNY"},
    "₹": {"INR"},
}
_ENGLISH_WORDS: Final = frozenset({"ALL", "BOB", "CUP", "GEL", "MAD", "MOP", "PEN", "SOS", "TOP", "TRY"})
"""The currency codes that count in a title only if they are written in capitals."""


def _normalize(cell: str) -> str:
    """Return a cell in capitals, and without the full-width characters of East Asian keyboards."""
    return unicodedata.normalize("NFKC", cell).upper()


def is_currency(cell: str) -> bool:
    """Return whether a cell is the code or a symbol of any currency."""
    return _normalize(cell) in _CURRENCIES_BY_CELL


def names_currency(cell: str, currency: str) -> bool:
    """Return whether a cell is the code or a symbol of this currency."""
    return currency.upper() in _CURRENCIES_BY_CELL.get(_normalize(cell), (_normalize(cell),))


def find_title_currency(title: str) -> str:
    """Return the currency in a title such as `Amount (USD)`, `amount_usd` or `amountUsd`, or an empty string."""
    for word in re.findall(r"(?:US|R)\$|[$€£¥₹]|[A-Z]{3}(?![a-z])|[A-Z]?[^\W\dA-Z_]+", title):
        if is_currency(word) and (word.isupper() or word.upper() not in _ENGLISH_WORDS):
            return str(word).upper()
    return ""
