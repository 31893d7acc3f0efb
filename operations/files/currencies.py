"""Recognizes currencies in the cells and the titles of a table."""

import re
import unicodedata
from collections.abc import Collection
from typing import Final

_DOLLARS = "USD ARS AUD BBD BMD BND BRL BSD BZD CAD CLP COP FJD GYD HKD JMD KYD LRD MXN NAD NZD SBD SGD SRD TTD TWD UYU"
_SHARED_SYMBOLS: Final = {"€": "EUR", "£": "GBP EGP FKP GIP LBP SHP SYP", "¥": "JPY CNY", "$": f"{_DOLLARS} XCD"}
CURRENCIES_BY_SYMBOL: Final = {symbol: frozenset(codes.split()) for symbol, codes in _SHARED_SYMBOLS.items()}
"""The currencies that use each currency symbol."""
CURRENCIES_BY_DECIMALS: Final = {
    0: "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF",
    3: "BHD IQD JOD KWD LYD OMR TND",
    4: "CLF UYW",
}
"""The ISO 4217 currencies that do not have two decimal places, by their number of places."""
_OTHER_CURRENCIES: Final = "CHF SEK NOK DKK PLN CZK HUF RON BGN TRY RUB UAH INR IDR THB ZAR AED SAR ILS"
CURRENCIES: Final = frozenset(_OTHER_CURRENCIES.split()).union(
    *map(str.split, CURRENCIES_BY_DECIMALS.values()), *CURRENCIES_BY_SYMBOL.values()
)
"""The currency codes that are recognized in the text above a CSV header row and in CSV column mappings."""
_RARE_CURRENCIES: Final = """
AFN ALL AMD ANG AOA AWG AZN BAM BDT BOB BTN BWP BYN CDF CNH CRC CUP CVE DOP DZD ERN ETB GEL GHS GMD GTQ HNL HRK HTG IRR
KES KGS KHR KPW KZT LAK LKR LSL MAD MDL MGA MKD MMK MNT MOP MRU MUR MVR MWK MYR MZN NGN NIO NPR PAB PEN PGK PHP PKR QAR
RSD SCR SDG SLE SOS SSP STN SVC SZL TJS TMT TOP TZS UZS VES WST XCG YER ZMW ZWG
"""
"""Currency codes that count only as complete cells, because some of them are also words."""
_SYMBOLS: Final = {"EUR": "EURO EUROS", "USD": "US$", "BRL": "R$", "CHF": "FR. SFR SFR.", "PLN": "ZŁ", "CZK": "KČ"}
_SYMBOLS.update(CNY="RMB", INR="₹", HUF="FT", RON="LEI", RUB="₽", TRY="₺", UAH="₴", ILS="₪", KRW="₩", NGN="₦", THB="฿")
_CURRENCIES_BY_CELL: Final[dict[str, Collection[str]]] = {
    **{code: {code} for code in (*CURRENCIES, *_RARE_CURRENCIES.split())},
    **CURRENCIES_BY_SYMBOL,
    **{symbol: {code} for code, symbols in _SYMBOLS.items() for symbol in symbols.split()},
    **{symbol: {"SEK", "NOK", "DKK", "ISK"} for symbol in ("KR", "KR.")},
}
_ENGLISH_WORDS: Final = frozenset({"ALL", "BOB", "CUP", "GEL", "MAD", "MOP", "PEN", "SOS", "TOP", "TRY"})
"""The currency codes that count in a title only if they are written in capitals."""


def _normalize(cell: str) -> str:
    """Return a cell in capitals, and without the full-width characters of East Asian keyboards."""
    return unicodedata.normalize("NFKC", cell).upper().removeprefix("CURRENCY::")  # GnuCash writes that prefix.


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
