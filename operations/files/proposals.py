"""Proposes a mapping for a table from its titles and its first rows.

A proposal is the text of a mapping file. A reader that finds it certain parses that text like any other mapping, so the
saved file gives the same result. The check of columns runs in either case.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from itertools import pairwise, permutations
from typing import Final

from operations.files.amounts import AmountParser
from operations.files.cell_kinds import CellKind, classify_cell
from operations.files.csv_tables import SIGN_BY_SIDE, HeaderRow, quote_toml
from operations.files.currencies import is_currency
from operations.files.dates import is_epoch_time
from operations.files.vocabulary import FEE_TITLE_WORDS, MINOR_TITLE_WORDS, find_sign, is_original_title, split_words

PLACEHOLDER: Final = "?"
_BALANCE_COLUMNS_MAX: Final = 12
_CHOICES_MAX: Final = 6
_IGNORED_WORDS: Final = MINOR_TITLE_WORDS | {"in", "utc", "units"}


class Role(Enum):
    """The meaning of a column. Each value lists the usual titles of such a column."""

    ID = (
        "id, transaction id, txn id, tx id, trans id, transfer id, payment id, transaction no, transaction number, uuid"
    )
    ENTRY = (
        "entry, entry id, entry no, journal, journal id, journal no, journal number, voucher, voucher no, belegnummer"
    )
    BOOKING_DATE = (
        "booked at, booking date, booked, posted at, posted, posted date, posting date, post date, buchungstag, "
        "buchungsdatum, date comptable, boekingsdatum, data contabile"
    )
    DATE = (
        "date, day, time, timestamp, datetime, date time, transaction date, txn date, trans date, created, created at, "
        "datum, fecha, data, dato, date operation"
    )
    VALUE_DATE = "value date, valuta, wertstellung, valutadatum, date de valeur, date valeur, fecha valor, data valuta"
    AMOUNT = (
        "amount, amt, transaction amount, net, net amount, net pay, value, betrag, umsatz, montant, importe, monto, "
        "importo, valor, bedrag, kwota, belopp, beløb, beløp, částka"
    )
    MONEY_IN = "credit, credits, credit amount, paid in, money in, deposit, deposits, inflow, haben, eingang"
    MONEY_OUT = "debit, debits, debit amount, paid out, money out, withdrawal, withdrawals, outflow, soll, ausgang"
    GROSS = "gross, gross amount, brutto"
    FEE = "fee, fees, commission, gebühr, frais"
    BALANCE = "balance, running balance, closing balance, saldo, solde, kontostand, zůstatek"
    PAYER = "debit account, debit account id, from, from account, from account id, source account, payer, sender"
    PAYEE = "credit account, credit account id, to, to account, to account id, destination account, payee, recipient"
    ACCOUNT = "account, account id, account no, account number, payee account, konto, kontonummer, compte, cuenta"
    COUNTERPARTY = "counterparty, counterparty account, counterparty id, contra account, gegenkonto"
    NAME = (
        "name, account name, partner name, merchant, beneficiary, counter party, empfänger, auftraggeber, naam, nom, "
        "nombre, naam omschrijving, beguenstigter zahlungspflichtiger"
    )
    REFERENCE = (
        "reference, ref, payment reference, end to end id, referenz, kundenreferenz, kundenreferenz end to end, "
        "référence, referencia"
    )
    DESCRIPTION = (
        "description, transaction description, details, narrative, narration, memo, text, purpose, particulars, "
        "verwendungszweck, buchungstext, beschreibung, libellé, concepto, descripción, causale, descrizione, "
        "descrição, omschrijving, mededelingen, opis, tytuł, popis, beskrivning, beskrivelse"
    )
    CURRENCY = "currency, currency code, ccy, währung, devise, moneda"


def _simplify_title(title: str) -> str:
    words = [word for word in split_words(title) if not is_currency(word)]
    is_direction = words[-2:] in (["paid", "in"], ["money", "in"])
    return " ".join(word for word in words if is_direction or word not in _IGNORED_WORDS)


_ROLE_BY_TITLE: Final = {_simplify_title(title): role for role in Role for title in role.value.split(", ")}
_DATE_ROLES: Final = (Role.BOOKING_DATE, Role.DATE, Role.VALUE_DATE)
_MONEY_ROLES: Final = (Role.AMOUNT, Role.MONEY_IN, Role.MONEY_OUT, Role.GROSS, Role.FEE, Role.BALANCE)


def _find_role(title: str, cells: Sequence[str]) -> Role | None:
    """Return the role that a title names, unless the column's filled cells contradict it.

    For example, `Valuta` is the value date in German, but the currency in Swedish and Dutch.
    """
    role = _ROLE_BY_TITLE.get(_simplify_title(title))
    if cells and role in _DATE_ROLES + _MONEY_ROLES and all(is_currency(cell) for cell in cells):
        return Role.CURRENCY
    if cells and role in _MONEY_ROLES and all(_is_date(cell) and not cell.isdecimal() for cell in cells):
        return None
    return role


def _is_date(cell: str) -> bool:
    return classify_cell(cell) is CellKind.DATE or is_epoch_time(cell)


def choose_header(candidates: Iterable[HeaderRow]) -> HeaderRow | None:
    """Return the likeliest header of a table with unknown titles, or None if no row has the form of a header."""

    def rank(header: HeaderRow) -> tuple[int, int, int]:
        titles = list(filter(None, header.cells))
        is_as_wide = len(header.sample_rows[0]) == len(header.cells)
        known_count = sum(_simplify_title(title) in _ROLE_BY_TITLE for title in titles)
        return known_count, len(titles) * is_as_wide, -header.number

    filled = (header for header in candidates if header.sample_rows)
    headers = (header for header in filled if {CellKind.TEXT} == set(map(classify_cell, filter(None, header.cells))))
    return max(headers, key=rank, default=None)


def is_minor_title(title: str) -> bool:
    """Return whether a title says that its amounts are in minor units."""
    return not MINOR_TITLE_WORDS.isdisjoint(split_words(title))


def _is_secondary_amount(title: str) -> bool:
    """Return whether a title names a fee, a rate or an original amount. `Amount (after fees)` names none of them."""
    words = split_words(title.partition("(")[0])
    return is_original_title(title) or not (FEE_TITLE_WORDS | {"rate", "kurs"}).isdisjoint(words)


class Proposal:
    """The lines of one table of a mapping."""

    def __init__(self, section: str, samples: Mapping[str, Sequence[str]]) -> None:
        """Start the table `section`, given the first cells of each column by title."""
        self._samples = {title: list(filter(None, cells)) for title, cells in samples.items() if title}
        self._roles = {title: _find_role(title, cells) for title, cells in self._samples.items()}
        self.lines, self._used = [f"[{section}]"], set[str]()
        self.is_certain = True
        """Whether the file leaves no choice for any field."""

    @classmethod
    def for_header(cls, section: str, header: HeaderRow) -> Proposal:
        """Start a proposal for a CSV file."""
        return cls(section, {title: header.list_samples(index) for index, title in enumerate(header.cells)})

    @property
    def text(self) -> str:
        """The contents of the mapping file."""
        return "\n".join(self.lines)

    def find(self, *roles: Role) -> list[str]:
        """Return the unused titles of the first role that has any."""
        role_by_title = {title: self._roles[title] for title in self.list_unused()}
        first_role = next((role for role in roles if role in role_by_title.values()), None)
        return [title for title, role in role_by_title.items() if role and role is first_role]

    def list_unused(self) -> list[str]:
        """Return the titles that no field has taken."""
        return [title for title in self._samples if title not in self._used]

    def add(self, field: str, titles: Sequence[str], guesses: Sequence[str] = ()) -> str:
        """Map a required field, and return its title. The field is certain only if there is one of `titles`."""
        first, *others = titles or guesses or [PLACEHOLDER]
        comment = "" if titles else "  # a guess" if guesses else "  # the title of its column"
        comment += f"{',' if comment else '  #'} or {', '.join(map(quote_toml, others[:5]))}" if others else ""
        self.add_line(f"{field} = {quote_toml(first)}{comment}", [first], is_certain=not comment)
        return first

    def add_money(self, field: str, titles: Sequence[str], guesses: Sequence[str] = ()) -> str:
        """Map a column of money as `add` does, but leave a choice open, because a wrong column still gives numbers."""
        if len(choices := titles or guesses) <= 1:
            return self.add(field, titles, guesses)
        return self._add_choice(field, choices)

    def _add_choice(self, field: str, titles: Sequence[str]) -> str:
        choices = " or ".join(map(quote_toml, titles[:_CHOICES_MAX]))
        self.add_line(f'{field} = "{PLACEHOLDER}"  # the title of its column, such as {choices}', is_certain=False)
        return PLACEHOLDER

    def add_optional(self, field: str, *roles: Role) -> None:
        """Map a field if exactly one column has its role."""
        if len(titles := self.find(*roles)) == 1:
            self.add(field, titles)

    def add_list(self, field: str, titles: Sequence[str]) -> None:
        """Map a field that takes several columns, unless there are none."""
        if titles:
            self.add_line(f"{field} = [{', '.join(map(quote_toml, titles))}]", titles)

    def add_line(self, line: str, titles: Iterable[str] = (), *, is_certain: bool = True) -> None:
        """Add a line that uses the columns `titles`."""
        self.lines.append(line)
        self._used.update(titles)
        self.is_certain &= is_certain

    def add_date(self, field: str) -> None:
        """Map the booking date, which a file's only column of dates gives under any title."""
        dates = self._select(_is_date)
        titled = [self.find(role) for role in _DATE_ROLES]
        if dates:  # A title counts only if its column has a date, unless no date has a known form.
            titled = [[title for title in titles if any(map(_is_date, self._samples[title]))] for titles in titled]
        titles = next(filter(None, ([title for title in titles if title in dates] or titles for titles in titled)), [])
        self.add(field, titles or [title for title in dates if not self._samples[title][0].isdecimal()], dates)

    def add_amount(self, field: str, minor_field: str) -> str:
        """Map the amount and return its title, or `PLACEHOLDER` if neither a title nor a running balance shows it.

        A fee or an original amount is never proposed. The latter equals the booked amount until a payment is foreign.
        """
        numbers = [title for title in self.list_numbers() if self._roles[title] in (None, *_MONEY_ROLES[:-1])]
        guesses = [title for title in numbers if not _is_secondary_amount(title)]
        titled, balanced = self.find(Role.AMOUNT), [*dict.fromkeys(self._find_balanced_amounts())]
        balanced = [title for title in balanced if not is_original_title(title)]
        titles = [title for title in titled if title in balanced] or titled + balanced
        if not titles and numbers and len(guesses) != 1:
            return self._add_choice(field, guesses + [title for title in numbers if title not in guesses])
        choices = titles or guesses
        is_minor = bool(choices) and all(map(is_minor_title, choices))
        return self.add_money(minor_field if is_minor else field, titles, guesses)

    def add_side(self, amount_title: str) -> None:
        """Map the only column that names both sides, if the amounts have no signs."""
        titles = [title for title in self.list_unused() if set(map(find_sign, self._samples[title])) == {-1, 1}]
        if len(titles) != 1 or not self.is_unsigned(amount_title):
            return
        cells = dict.fromkeys(self._samples[titles[0]])
        if all(cell.lower() in SIGN_BY_SIDE for cell in cells):
            self.add("side", titles)
            return
        sides = {cell: "credit" if find_sign(cell) > 0 else "debit" for cell in cells}
        values = ", ".join(f'{quote_toml(cell, is_key=True)} = "{side}"' for cell, side in sides.items())
        self.add_line(f"side = {{ column = {quote_toml(titles[0])}, values = {{ {values} }} }}", titles)

    def is_unsigned(self, title: str) -> bool:
        """Return whether a column has only numbers, of which none is negative."""
        return min(self._parse_numbers(title), default=-1) >= 0

    def has_field(self, field: str) -> bool:
        """Return whether a line maps the field."""
        return any(line.startswith(f"{field} = ") for line in self.lines)

    def list_numbers(self) -> list[str]:
        """Return the unused columns of numbers, starting with those that have decimals."""
        titles = [title for title in self.list_unused() if self._parse_numbers(title)]
        return sorted(titles, key=lambda title: all(map(str.isdecimal, self._samples[title])))

    def list_texts(self) -> list[str]:
        """Return the unused columns of words in which most rows differ."""
        titles = self._select(lambda cell: classify_cell(cell) is CellKind.TEXT and not is_currency(cell))
        return [title for title in titles if 2 * len(set(self._samples[title])) > len(self._samples[title])]

    def _select(self, fits: Callable[[str], bool]) -> list[str]:
        return [title for title in self.list_unused() if self._samples[title] and all(map(fits, self._samples[title]))]

    def _parse_numbers(self, title: str) -> list[int]:
        with suppress(ValueError):
            parser = AmountParser(enumerate(cells := self._samples.get(title, [])), "", 8)
            return [parser.parse(cell) for cell in cells]
        return []

    def _find_balanced_amounts(self) -> Iterator[str]:
        columns = {title: self._parse_numbers(title) for title in self.list_numbers()[:_BALANCE_COLUMNS_MAX]}
        for (title, amounts), (_, balances) in permutations(columns.items(), 2):
            changes = [after - before for before, after in pairwise(balances)]
            if len(set(amounts)) > 1 and (changes == amounts[1:] or [-change for change in changes] == amounts[:-1]):
                yield title
