"""Recognizes the CSV columns that the safety checks need by their cells, because banks title them in countless ways.

The functions that take `cells` see only the first rows of a file. They select the columns that are worth reading, and
the checks then examine all rows.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from operations.files.amounts import CURRENCIES, CURRENCIES_BY_SYMBOL
from operations.files.cell_kinds import FAILED_STATUS
from operations.files.csv_tables import CsvRow
from operations.files.dates import looks_like_date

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
_AMOUNT: Final = re.compile(r"[^0-9]{0,6}[0-9][0-9.,'’\s]*[^0-9]{0,6}")
_STATUS: Final = re.compile(
    rf"ok|done|paid|(?:{FAILED_STATUS.pattern}|complet|succe|booked|posted|settled|cleared|approved|processed|executed"
    r"|pending|gebucht|ausgeführt|abgeschlossen|erfolgreich|exécuté|effectué|terminé|comptabilisé|eseguit"
    r"|realizad|voltooid)\w*",
    re.IGNORECASE,
)


def has_currencies(cells: Iterable[str]) -> bool:
    """Return whether most of a column's filled cells are currency codes or symbols."""
    return _is_majority([cell.upper() in _CURRENCIES_BY_CELL for cell in cells if cell])


def has_amounts(cells: Iterable[str]) -> bool:
    """Return whether most of a column's filled cells could be amounts, such as a running balance."""
    return _is_majority(
        [bool(_AMOUNT.fullmatch(cell)) and (cell.isdecimal() or not looks_like_date(cell)) for cell in cells if cell]
    )


def has_statuses(cells: Iterable[str]) -> bool:
    """Return whether most of a column's filled cells are payment statuses, such as `Completed` or `Declined`."""
    return _is_majority([bool(_STATUS.fullmatch(cell)) for cell in cells if cell])


def names_currency(cell: str, currency: str) -> bool:
    """Return whether a cell is the code or a symbol of this currency."""
    return currency.upper() in _CURRENCIES_BY_CELL.get(cell.upper(), (cell.upper(),))


def choose_currency_column(rows: Iterable[CsvRow], titles: Sequence[str], currency: str) -> str | None:
    """Return which of these columns of currencies applies to the amounts of `rows`, or None if none seems to.

    A card's export may also give the original currency of foreign purchases. Such a column is mostly empty or varies,
    so a column with a single currency is preferred. If two such columns disagree, the one that is not in the account's
    `currency` is chosen, so that the file is refused until the mapping settles the question.
    """
    cells_by_title = {title: Counter[str]() for title in titles}
    for row in rows if titles else ():
        for title, cells in cells_by_title.items():
            cells[row.cell(title).upper()] += 1
    ranks = {
        title: ("" in cells, len(cells) > 1, all(names_currency(cell, currency) for cell in cells if cell))
        for title, cells in cells_by_title.items()
        if 2 * cells[""] <= cells.total()
    }
    return min(ranks, key=ranks.__getitem__, default=None)


def _is_majority(votes: Sequence[bool]) -> bool:
    return 2 * sum(votes) > len(votes)
