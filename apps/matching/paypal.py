"""Interprets PayPal reports in any language.

Columns are recognized by their titles or their contents, and the balance column shows which rows moved money.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import groupby, islice, pairwise
from typing import Final, NamedTuple

from operations.files.amounts import DECIMAL_SEPARATORS, parse_signed_units
from operations.files.dates import parse_day

MAPPING_NAME: Final = "paypal"
"""The name of the built-in CSV column mapping for PayPal reports.

The constants below are its column titles, in lower case.
"""
DATE, COUNTERPARTY, TYPE, STATUS = "date", "name", "type", "status"
MONEY_TITLES: Final = ("currency", "gross", "fee", "net")
ID, RELATED_ID, INVOICE, BALANCE = "transaction id", "reference txn id", "invoice number", "balance"
IMPACT: Final = "balance impact"
TITLE_TRANSLATIONS: Final = {
    DATE: "datum|fecha|data|dato|päiväys|dátum",
    COUNTERPARTY: "nom|nombre|nome|naam|nazwa|namn|navn",
    TYPE: "typ|tipo|description|beschreibung|descripción|descrizione|descrição|omschrijving|opis",
    STATUS: "état|estado|stato|stan",
    "currency": "währung|devise|divisa|moneda|moeda|valuta|waluta",
    "gross": "brutto|bruto|brut|avant commission|lordo",
    "fee": "gebühr|entgelt|commission|frais|comisión|tarifa|tariffa|kosten|opłata|avgift|gebyr",
    "net": "netto|neto|líquido",
    ID: "transaktionscode|numéro de transaction|id\\.? de transacción|codice transazione|transactiereferentie"
    "|id da transação|numer transakcji|transaktions-id",
    RELATED_ID: "zugehöriger transaktionscode|numéro de la transaction de référence|id\\.? de referencia de trans.*"
    "|codice transazione di riferimento|pomocniczy numer transakcji",
    INVOICE: "invoice id|rechnungsnummer|(numéro|identifiant) de facture|(número|id\\.?) de factura|numero fattura"
    "|n° ordine commerciante|n\\. fattura pro-forma|factuurnummer|numer faktury",
    BALANCE: "guthaben|solde|saldo",
    IMPACT: "auswirkung auf guthaben|(impact|impatto|impacto|repercusi|effect|wpływ).* (solde|saldo)",
}
"""Patterns for the translations of each English title. Files in these languages may have their columns in any order."""
_MEMO: Final = re.compile(r"m[eé]mo|promemoria|nota", re.IGNORECASE)
_CREDIT_OR_DEBIT: Final = re.compile(r"cr[eé]dit|d[eé]b[ie]t|soll|haben|addebito|accredito|abono|cargo", re.IGNORECASE)
"""Matches a value of the balance impact column that means that the row changed the balance."""
MONTHLY_LEADING_COLUMNS_MAX: Final = 4
"""Most columns that precede the currency column in a PayPal monthly statement.

A PayPal activity report has more, because it has a type and a status.
"""
TYPE_CACHE_SIZE: Final = 1000
TIME_COLUMNS: Final = 3
"""The number of leading columns that hold the date, the time and the time zone."""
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
"""Matches the transaction event codes of holds and their releases."""
_HOLD_WORDS: Final = re.compile(
    r"\bhold\b|\brelease\b|einbehalt|zahlungsfreigabe|blocage|retenue|suspension de compte|retenci|retenid|retenç"
    r"|trattenut|blocco|bloqueio|vastgehouden|vasthoud|inhouding|wstrzyman|blokad|bloka[cč]|zadrž|bloke|spärr|zárol"
    r"|tilba[gk]ehold|pidäty|penahanan|удерж|δέσμευσ|παρακράτ|עיכוב|ระงับ|冻结|凍結|保留|보류",
    re.IGNORECASE,
)
"""Matches the words for a hold on funds or its release, in many languages, in the type column of a PayPal report."""


def translate_titles(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str] | None:
    """Return the column titles of a PayPal report in lower-case English, or None if the file is not a PayPal report.

    `rows` are its first data rows.
    """
    translated_titles = _translate_known_titles(titles)
    inferred_titles = _infer_titles(titles, rows)
    if {DATE, ID, *MONEY_TITLES} <= set(translated_titles):
        additional_titles = {
            column: title
            for column, title in (inferred_titles or {}).items()
            if title not in translated_titles and translated_titles[column] not in TITLE_TRANSLATIONS
        }
        return [additional_titles.get(column, title) for column, title in enumerate(translated_titles)]
    if inferred_titles is None:
        return None
    return [inferred_titles.get(column, title.lower()) for column, title in enumerate(titles)]


def _translate_known_titles(titles: Sequence[str]) -> list[str]:
    translated_titles = [title.lower() for title in titles]
    for english, pattern in TITLE_TRANSLATIONS.items():
        column = next((column for column, title in enumerate(translated_titles) if re.fullmatch(pattern, title)), None)
        if column is not None and english not in translated_titles:
            translated_titles[column] = english
    return translated_titles


def _infer_titles(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> dict[int, str] | None:
    """Infer English titles, by column index, from the order and the contents of the columns.

    Return None if the layout is not PayPal's.
    """
    rows = [row for row in rows if len(row) >= len(titles)]
    if not rows or any(map(_DIGITS.fullmatch, titles)):
        return None
    currency_column = next(
        (index for index in range(3, len(titles) - len(MONEY_TITLES)) if _is_money(rows, index)), None
    )
    if currency_column is None or not all(map(_is_day, (row[0] for row in rows))):
        return None
    title_by_column = dict(enumerate(MONEY_TITLES, currency_column))
    leading_titles: tuple[str, ...] = (
        (COUNTERPARTY, TYPE, STATUS) if currency_column > MONTHLY_LEADING_COLUMNS_MAX else (TYPE,)
    )
    # The name column may have been removed.
    leading_titles = leading_titles[max(0, len(leading_titles) + TIME_COLUMNS - currency_column) :]
    title_by_column |= dict(enumerate(leading_titles, currency_column - len(leading_titles))) | {0: DATE}
    later_columns = range(currency_column + len(MONEY_TITLES), len(titles))
    id_column = next((index for index in later_columns if _are_ids(row[index] for row in rows)), None)
    if id_column is None:
        return None
    transaction_ids = {row[id_column] for row in rows}
    for index in later_columns:
        cells = {row[index] for row in rows if row[index]}
        if index == id_column:
            title_by_column[index] = ID
        elif _INVOICE.search(titles[index]) and INVOICE not in title_by_column.values():
            title_by_column[index] = INVOICE
        elif cells & transaction_ids and RELATED_ID not in title_by_column.values():
            title_by_column[index] = RELATED_ID
        elif _BALANCE.search(titles[index]) and BALANCE not in title_by_column.values() and _are_amounts(rows, index):
            title_by_column[index] = BALANCE
    if BALANCE not in title_by_column.values():
        # Each currency has its own balance.
        same_currency = [row for row in rows if row[currency_column] == rows[0][currency_column]]
        balance_columns = (
            index
            for index in reversed(later_columns)
            if index not in title_by_column and _is_balance(same_currency, currency_column + 3, index)
        )
        title_by_column |= dict.fromkeys(islice(balance_columns, 1), BALANCE)
    return title_by_column


def _is_balance(rows: Sequence[Sequence[str]], net: int, index: int) -> bool:
    """Return whether a column changes by the net amount in at least half of the rows, as a running balance does."""
    for sign in DECIMAL_SEPARATORS:
        pairs = [pair for pair in _parse_columns(rows, (net, index), sign) if pair and pair[0]]
        steps = sum(
            next_pair[1] - previous_pair[1] in (next_pair[0], -previous_pair[0])
            for previous_pair, next_pair in pairwise(pairs)
        )
        if steps and 2 * steps >= len(pairs) - 1:
            return True
    return False


def _is_money(rows: Sequence[Sequence[str]], column: int) -> bool:
    """Return whether a CSV column holds currency codes, and the next three columns hold amounts for which gross + fee =
    net.
    """
    with_net = [row for row in rows if row[column + 3]]  # Cart items have no net amount.
    if not with_net or not all(_CURRENCY.fullmatch(row[column]) for row in rows):
        return False
    readings = (_parse_columns(with_net, range(column + 1, column + 4), sign) for sign in DECIMAL_SEPARATORS)
    return any(all(sums and sums[0] + sums[1] == sums[2] for sums in reading) for reading in readings)


def _parse_columns(
    rows: Sequence[Sequence[str]], columns: Sequence[int], sign: str
) -> Iterator[tuple[int, ...] | None]:
    for row in rows:
        try:
            yield tuple(parse_signed_units(row[index], 3, sign) for index in columns)
        except ValueError:
            yield None


def _is_day(cell: str) -> bool:
    with suppress(ValueError):
        return bool(parse_day(cell))
    with suppress(ValueError):
        return bool(parse_day(cell, "mdy"))
    return False


def _are_ids(cells: Iterator[str]) -> bool:
    """Return whether the cells of a CSV column look like PayPal transaction ids.

    Only consecutive rows may share an id, as a payment and its cart items do.
    """
    distinct_runs = [cell for cell, _ in groupby(cells)]
    return len(set(distinct_runs)) == len(distinct_runs) and all(map(_ID.fullmatch, distinct_runs))


def _are_amounts(rows: Sequence[Sequence[str]], index: int) -> bool:
    return any(None not in _parse_columns(rows, (index,), sign) for sign in DECIMAL_SEPARATORS)


class PayPalRow(NamedTuple):
    """The fields of a PayPal row that show whether it moved money. Amounts are minor units of one currency."""

    id: str
    related_id: str
    """The id of the transaction that this row refers to."""
    status: str
    net_amount: int
    balance: int | None
    """The PayPal balance after this row, in minor units, or None if the report does not give it."""
    has_impact: bool | None
    """Whether the row changed the balance, if the report has a column that says so."""
    is_pending_or_failed: bool
    """Whether the row's status is a known word for pending or failed."""
    is_hold: bool
    """Whether the row's type or event code denotes a hold or a release."""
    is_refund: bool
    """Whether the row's type is a known word for a refund."""
    counterparty: str
    """The name of the counterparty."""


def find_unmoved_rows(rows: Sequence[PayPalRow]) -> tuple[set[int], set[int]]:
    """Return the indexes of the rows that moved no money, and of the rows for which only the status can decide that.

    Rows that left the balance unchanged, holds and releases moved no money. A pending row counts as moved if the
    balance changed, as it does for withdrawals and deposits.
    """
    steps = _compute_balance_changes(rows)
    is_consistent = all(step in (0, rows[index].net_amount) for index, step in steps.items())
    indexes, unproven_indexes = set[int](), set[int]()
    for index, row in enumerate(rows):
        step = steps.get(index, row.net_amount if row.balance == row.net_amount or row.has_impact else None)
        is_unchanged = row.has_impact is None and is_consistent and step == 0 and row.net_amount
        is_moved = row.balance is not None and (step == row.net_amount or (row.has_impact and step))
        is_sent = row.balance is None and row.has_impact and row.net_amount < 0
        if row.has_impact is False or is_unchanged or (row.is_pending_or_failed and not (is_moved or is_sent)):
            indexes.add(index)
        elif row.net_amount and not (is_moved or is_sent):
            unproven_indexes.add(index)
    indexes |= _find_holds(rows, indexes)
    # The oldest row has no balance to compare with, so a status counts as proven if the balance confirms it elsewhere.
    confirmed = {rows[index].status for index, step in steps.items() if step and step == rows[index].net_amount}
    return indexes, {
        index for index in unproven_indexes - indexes if index in steps or rows[index].status not in confirmed
    }


def find_balance_only_rows(rows: Sequence[PayPalRow], unmoved_indexes: set[int]) -> set[int]:
    """Return the indexes of the PayPal rows that changed the balance although they are not payments, such as holds.

    Only the rows in `unmoved_indexes` are considered.
    """
    steps = _compute_balance_changes(rows)
    presumed_indexes = {
        index
        for index in unmoved_indexes
        if steps.get(index) is None and (rows[index].has_impact or rows[index].is_hold)
    }
    indexes = presumed_indexes | {index for index in unmoved_indexes if steps.get(index)}
    return {index for index in indexes if rows[index].has_impact is not False}


def find_rows_after_gaps(rows: Sequence[PayPalRow]) -> list[int]:
    """Return the indexes of the PayPal rows whose balance does not follow from any other row's, which shows that rows
    before them are missing.

    The oldest row is never returned. Rows with the same timestamp may be in any order.
    """
    balances = {row.balance for row in rows if row.balance is not None}
    unexplained_balances = balances - {
        row.balance
        for row in rows
        if row.net_amount and row.balance is not None and row.balance - row.net_amount in balances
    }
    steps = _compute_balance_changes(rows) if len(unexplained_balances) > 1 else {}
    return sorted(index for index, step in steps.items() if step and rows[index].balance in unexplained_balances)


def _compute_balance_changes(rows: Sequence[PayPalRow]) -> dict[int, int | None]:
    """Return the change in balance at each row except the oldest. The rows may be newest first."""
    orders = (range(len(rows)), range(len(rows) - 1, -1, -1))
    candidates = [
        {current: _balance_change(rows[previous], rows[current]) for previous, current in pairwise(order)}
        for order in orders
    ]
    return max(candidates, key=lambda steps: sum(step in (0, rows[index].net_amount) for index, step in steps.items()))


def _find_holds(rows: Sequence[PayPalRow], unmoved_indexes: set[int]) -> set[int]:
    """Return the indexes of the PayPal rows that place or release a temporary hold on funds.

    Holds can be recognized in any language. A hold refers to an authorization and has the same pending status as that
    authorization. The actual payment refers to the authorization too, but has the status of completed rows.
    """
    moving_rows = {index: row for index, row in enumerate(rows) if index not in unmoved_indexes}
    ids = {row.id for row in moving_rows.values()}
    authorizations = {(rows[index].id, rows[index].status) for index in unmoved_indexes if rows[index].id not in ids}
    dependent_indexes = {
        index for index, row in moving_rows.items() if row.related_id and (row.related_id, row.status) in authorizations
    }
    completed_statuses = {
        row.status
        for index, row in moving_rows.items()
        if index not in dependent_indexes and not row.is_pending_or_failed
    }
    indexes = {index for index, row in moving_rows.items() if row.is_hold}
    indexes |= {
        index
        for index in dependent_indexes
        if rows[index].is_pending_or_failed or (completed_statuses and rows[index].status not in completed_statuses)
    }
    offsetting_indexes: dict[tuple[str, int], list[int]] = defaultdict(list)
    for index in sorted(moving_rows, key=lambda index: rows[index].is_hold):
        offsetting_indexes[rows[index].related_id, -rows[index].net_amount].append(index)
    usual_statuses = {row.status for row in moving_rows.values() if not (row.related_id or row.is_pending_or_failed)}
    for index, row in enumerate(rows):
        if (
            row.net_amount >= 0
            or row.has_impact is False
            or (index in unmoved_indexes and not row.is_pending_or_failed)
        ):
            continue
        offsets = offsetting_indexes.get((row.id, row.net_amount)) or (
            index in indexes and row.related_id and offsetting_indexes.get((row.related_id, row.net_amount))
        )
        if offsets and (
            index in indexes or index in unmoved_indexes or _is_released(row, rows[offsets[-1]], usual_statuses)
        ):
            indexes |= {index, offsets.pop()}
    return indexes


def _is_released(debit: PayPalRow, credit: PayPalRow, usual: Collection[str]) -> bool:
    """Return whether a PayPal debit and the credit that offsets it can only be a temporary hold on funds and its
    release.

    A purchase with its funding or refund looks different: it has the usual status and another counterparty, or it
    overdraws the balance, or the offsetting row is pending.
    """
    is_pending = debit.status != credit.status and debit.status not in usual
    is_held = (
        bool(debit.related_id)
        and (is_pending or debit.counterparty.lower() == MAPPING_NAME)
        and (debit.balance or 0) >= 0
    )
    return is_held and not (credit.is_pending_or_failed or credit.is_refund)


def has_impact(cell: str) -> bool | None:
    """Return whether a PayPal row changed the balance, according to its "Balance Impact" cell.

    Return None if the cell is empty or its word is unknown.
    """
    return False if _MEMO.match(cell) else True if _CREDIT_OR_DEBIT.match(cell) else None


@lru_cache(TYPE_CACHE_SIZE)
def is_hold(kind: str, code: str) -> bool:
    """Return whether a row's type or transaction event code denotes a hold or a release."""
    return bool(_HOLD_WORDS.search(kind) or _HOLD_CODE.fullmatch(code))


def _balance_change(previous: PayPalRow, current: PayPalRow) -> int | None:
    return None if previous.balance is None or current.balance is None else current.balance - previous.balance
