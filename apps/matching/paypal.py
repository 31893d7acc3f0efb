"""PayPal's reports in any language: columns are known by their titles or their cells, and what moved by the balance."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import groupby, islice, pairwise
from typing import Final, NamedTuple

from apps.matching.amounts import SIGNS, signed_units
from apps.matching.dates import day_of

NAME: Final = "paypal"
"""Of the mapping whose titles these are, in small letters:"""
DATE, NAMED, TYPE, STATUS = "date", "name", "type", "status"
MONEY: Final = ("currency", "gross", "fee", "net")
ID, FOLLOWS, INVOICE, BALANCE = "transaction id", "reference txn id", "invoice number", "balance"
IMPACT: Final = "balance impact"
TITLES: Final = {
    DATE: "datum|fecha|data|dato|päiväys|dátum",
    NAMED: "nom|nombre|nome|naam|nazwa|namn|navn",
    TYPE: "typ|tipo|description|beschreibung|descripción|descrizione|descrição|omschrijving|opis",
    STATUS: "état|estado|stato|stan",
    "currency": "währung|devise|divisa|moneda|moeda|valuta|waluta",
    "gross": "brutto|bruto|brut|avant commission|lordo",
    "fee": "gebühr|entgelt|commission|frais|comisión|tarifa|tariffa|kosten|opłata|avgift|gebyr",
    "net": "netto|neto|líquido",
    ID: "transaktionscode|numéro de transaction|id\\.? de transacción|codice transazione|transactiereferentie"
    "|id da transação|numer transakcji|transaktions-id",
    FOLLOWS: "zugehöriger transaktionscode|numéro de la transaction de référence|id\\.? de referencia de trans.*"
    "|codice transazione di riferimento|pomocniczy numer transakcji",
    INVOICE: "invoice id|rechnungsnummer|(numéro|identifiant) de facture|(número|id\\.?) de factura|numero fattura"
    "|n° ordine commerciante|n\\. fattura pro-forma|factuurnummer|numer faktury",
    BALANCE: "guthaben|solde|saldo",
    IMPACT: "auswirkung auf guthaben|(impact|impatto|impacto|repercusi|effect|wpływ).* (solde|saldo)",
}
"""In languages whose files are read with their columns in any order."""
_MEMO: Final = re.compile(r"m[eé]mo|promemoria|nota", re.IGNORECASE)
_MOVES: Final = re.compile(r"cr[eé]dit|d[eé]b[ie]t|soll|haben|addebito|accredito|abono|cargo", re.IGNORECASE)
"""Of a row's impact on the balance."""
ACTIVITY_BEFORE_MIN: Final = 4
"""So many columns stand before the currency where a row has a type and a status; a monthly statement describes it."""
WORDS_KEPT: Final = 1000
TIME_COLUMNS: Final = 3
"""Date, time and time zone: the first ones."""
_CURRENCY: Final = re.compile(r"[A-Z]{3}")
_DIGITS: Final = re.compile(r"[0-9.,:/ -]+")
_ID: Final = re.compile(r"(?=.*[0-9])[0-9A-Z]{2,}")
_INVOICE: Final = re.compile(
    r"invoice|rechnung|fa[ck]t|fatt|fatura|lasku|számla|τιμολ|ใบแจ้งหนี้|인보이스|송장|сч[её]т|发票|账单|帳單|חשבונית|發票|請求書",
    re.IGNORECASE,
)
_BALANCE: Final = re.compile(
    r"balance|guthaben|sald|solde|stand|z[ůo]stat|egyenleg|bakiye|баланс|остат|υπόλοιπ|יתרה|残高|余额|餘額|잔액",
    re.IGNORECASE,
)
EVENT_CODE: Final = re.compile(r"T[0-9]{4}", re.ASCII)
_HOLD_CODE: Final = re.compile(r"T1105|T15[0-9]{2}|T21[0-9]{2}", re.ASCII)
"""Transaction event codes of money that is held, and given back."""
_HOLD: Final = re.compile(
    r"\bhold\b|\brelease\b|einbehalt|zahlungsfreigabe|blocage|retenue|suspension de compte|retenci|retenid|retenç"
    r"|trattenut|blocco|bloqueio|vastgehouden|vasthoud|inhouding|wstrzyman|blokad|bloka[cč]|zadrž|bloke|spärr|zárol"
    r"|tilba[gk]ehold|pidäty|penahanan|удерж|δέσμευσ|παρακράτ|עיכוב|ระงับ|冻结|凍結|保留|보류",
    re.IGNORECASE,
)
"""In their types."""


def in_english(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str] | None:
    """Return the titles that a report has in English, in small letters, or None if it is none of PayPal's. rows: the
    first ones below."""
    named = _by_titles(titles)
    if {DATE, ID, *MONEY} <= set(named):
        placed = _by_places(titles, rows) or {}
        more = {at: one for at, one in placed.items() if one not in named and named[at] not in TITLES}
        return [more.get(at, one) for at, one in enumerate(named)]
    found = _by_places(titles, rows)
    return None if found is None else [found.get(at, one.lower()) for at, one in enumerate(titles)]


def _by_titles(titles: Sequence[str]) -> list[str]:
    found = [one.lower() for one in titles]
    for english, others in TITLES.items():
        at = next((at for at, one in enumerate(found) if re.fullmatch(others, one)), None)
        if at is not None and english not in found:
            found[at] = english
    return found


def _by_places(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> dict[int, str] | None:
    """Return the English titles of those columns that their order and their cells tell."""
    rows = [row for row in rows if len(row) >= len(titles)]
    if not rows or any(map(_DIGITS.fullmatch, titles)):
        return None
    at = next((place for place in range(3, len(titles) - len(MONEY)) if _is_money(rows, place)), None)
    if at is None or not all(map(_is_day, (row[0] for row in rows))):
        return None
    found = dict(enumerate(MONEY, at))
    before: tuple[str, ...] = (NAMED, TYPE, STATUS) if at > ACTIVITY_BEFORE_MIN else (TYPE,)
    before = before[max(0, len(before) + TIME_COLUMNS - at) :]  # somebody may have left the name out
    found |= dict(enumerate(before, at - len(before))) | {0: DATE}
    rest = range(at + len(MONEY), len(titles))
    ids = next((place for place in rest if _are_ids(row[place] for row in rows)), None)
    if ids is None:
        return None
    known = {row[ids] for row in rows}
    for place in rest:
        cells = {row[place] for row in rows if row[place]}
        if place == ids:
            found[place] = ID
        elif _INVOICE.search(titles[place]) and INVOICE not in found.values():
            found[place] = INVOICE
        elif cells & known and FOLLOWS not in found.values():
            found[place] = FOLLOWS
        elif _BALANCE.search(titles[place]) and BALANCE not in found.values() and _are_amounts(rows, place):
            found[place] = BALANCE
    if BALANCE not in found.values():
        same = [row for row in rows if row[at] == rows[0][at]]  # each currency has its own
        runs = (place for place in reversed(rest) if place not in found and _is_balance(same, at + 3, place))
        found |= dict.fromkeys(islice(runs, 1), BALANCE)
    return found


def _is_balance(rows: Sequence[Sequence[str]], net: int, place: int) -> bool:
    """Whether a column moves by the net amounts of most rows, whatever its title."""
    for sign in SIGNS:
        told = [one for one in _units(rows, (net, place), sign) if one and one[0]]
        steps = sum(after[1] - before[1] in (after[0], -before[0]) for before, after in pairwise(told))
        if steps and 2 * steps >= len(told) - 1:
            return True
    return False


def _is_money(rows: Sequence[Sequence[str]], at: int) -> bool:
    """Whether a currency stands in a column, and behind it an amount, its fee, and what both add up to."""
    told = [row for row in rows if row[at + 3]]  # items of a cart have no net amount
    return (
        bool(told)
        and all(_CURRENCY.fullmatch(row[at]) for row in rows)
        and any(
            all(one is not None and one[0] + one[1] == one[2] for one in _units(told, range(at + 1, at + 4), sign))
            for sign in SIGNS
        )
    )


def _units(rows: Sequence[Sequence[str]], places: Sequence[int], sign: str) -> Iterator[tuple[int, ...] | None]:
    for row in rows:
        try:
            yield tuple(signed_units(row[place], 3, sign) for place in places)
        except ValueError:
            yield None


def _is_day(cell: str) -> bool:
    try:
        return bool(day_of(cell))
    except ValueError:
        return _is_month_first(cell)


def _is_month_first(cell: str) -> bool:
    with suppress(ValueError):
        return bool(day_of(cell, "mdy"))
    return False


def _are_ids(cells: Iterator[str]) -> bool:
    """Whether cells are ids; the items of a cart follow their payment, and have its own."""
    found = [cell for cell, _ in groupby(cells)]
    return len(set(found)) == len(found) and all(map(_ID.fullmatch, found))


def _are_amounts(rows: Sequence[Sequence[str]], place: int) -> bool:
    return any(None not in _units(rows, (place,), sign) for sign in SIGNS)


class Row(NamedTuple):
    """What of a report says whether money moved; all of one currency, minor units."""

    id: str
    follows: str
    """The id of another row."""
    status: str
    moved: int
    balance: int | None
    """After it."""
    has_impact: bool | None
    """On the balance, where a column says so."""
    is_open: bool
    """Whether it is pending or failed, as far as its words are known."""
    is_hold: bool
    """Likewise: whether it holds money, or gives that back."""
    is_refund: bool
    """Likewise."""
    name: str
    """Of the other party."""


def unmoved(rows: Sequence[Row]) -> set[int]:
    """Return the places of rows that moved nothing: those that left the balance as it was, and what is held, and given
    back. What is pending did move where the balance did, as withdrawals and deposits do."""
    steps = _steps(rows)
    is_whole = all(step in (0, rows[place].moved) for place, step in steps.items())
    found = set[int]()
    for place, one in enumerate(rows):
        step = steps.get(place, one.moved if one.balance == one.moved or one.has_impact else None)
        is_still = one.has_impact is None and is_whole and step == 0 and one.moved
        is_moved = one.balance is not None and (step == one.moved or (one.has_impact and step))
        is_sent = one.balance is None and one.has_impact and one.moved < 0
        if one.has_impact is False or is_still or (one.is_open and not (is_moved or is_sent)):
            found.add(place)
    return found | _held(rows, found)


def held_aside(rows: Sequence[Row], still: set[int]) -> set[int]:
    """Return the places of those rows that are no lines, and changed the balance all the same."""
    steps = _steps(rows)
    first = {place for place in still if steps.get(place) is None and (rows[place].has_impact or rows[place].is_hold)}
    found = first | {place for place in still if steps.get(place)}
    return {place for place in found if rows[place].has_impact is not False}


def behind_gaps(rows: Sequence[Row]) -> list[int]:
    """Return the places of rows to whose balance no other row leads, but the oldest. Rows of one second may stand in
    any order."""
    balances = {one.balance for one in rows if one.balance is not None}
    unknown = balances - {
        one.balance for one in rows if one.moved and one.balance is not None and one.balance - one.moved in balances
    }
    steps = _steps(rows) if len(unknown) > 1 else {}
    return sorted(place for place, step in steps.items() if step and rows[place].balance in unknown)


def _steps(rows: Sequence[Row]) -> dict[int, int | None]:
    """Return by how much the balance moved with each row but the oldest; the newest may come first."""
    orders = (range(len(rows)), range(len(rows) - 1, -1, -1))
    both = [{other: _step(rows[one], rows[other]) for one, other in pairwise(places)} for places in orders]
    return max(both, key=lambda steps: sum(step in (0, rows[place].moved) for place, step in steps.items()))


def _held(rows: Sequence[Row], still: set[int]) -> set[int]:
    """Return the places of holds, and of what gives them back. Whatever its words, a hold follows an authorisation, and
    is pending as that is; the payment follows it too, and is done as others are."""
    moving = {place: one for place, one in enumerate(rows) if place not in still}
    ids = {one.id for one in moving.values()}
    asked = {(rows[place].id, rows[place].status) for place in still if rows[place].id not in ids}
    following = {place for place, one in moving.items() if one.follows and (one.follows, one.status) in asked}
    done = {one.status for place, one in moving.items() if place not in following and not one.is_open}
    found = {place for place, one in moving.items() if one.is_hold}
    found |= {place for place in following if rows[place].is_open or (done and rows[place].status not in done)}
    back: dict[tuple[str, int], list[int]] = defaultdict(list)
    for place in sorted(moving, key=lambda place: rows[place].is_hold):
        back[rows[place].follows, -rows[place].moved].append(place)
    usual = {one.status for one in moving.values() if not (one.follows or one.is_open)}
    for place, one in enumerate(rows):
        if one.moved >= 0 or one.has_impact is False or (place in still and not one.is_open):
            continue
        same = back.get((one.id, one.moved)) or (place in found and one.follows and back.get((one.follows, one.moved)))
        if same and (place in found or place in still or _is_released(one, rows[same[-1]], usual)):
            found |= {place, same.pop()}
    return found


def _is_released(one: Row, back: Row, usual: Collection[str]) -> bool:
    """Whether a row and what makes up for it can only be a hold and its release, and no purchase with its funding or
    refund: those are done as usual and with somebody else, or take more than is there, or what follows is pending."""
    is_pending = one.status != back.status and one.status not in usual
    is_held = bool(one.follows) and (is_pending or one.name.lower() == NAME) and (one.balance or 0) >= 0
    return is_held and not (back.is_open or back.is_refund)


def has_impact(cell: str) -> bool | None:
    """Whether a row moved the balance, by the column that says so; None where there is none, or a word is unknown."""
    return False if _MEMO.match(cell) else True if _MOVES.match(cell) else None


@lru_cache(WORDS_KEPT)
def is_hold(kind: str, code: str) -> bool:
    """Whether a row only holds money, or gives it back, by its type or its transaction event code."""
    return bool(_HOLD.search(kind) or _HOLD_CODE.fullmatch(code))


def _step(one: Row, other: Row) -> int | None:
    return None if one.balance is None or other.balance is None else other.balance - one.balance
