"""Refuses a table unless every column that could change the meaning of a row is understood.

A column that a mapping ignores can say that a row failed, is a test, has another currency or unit, or moved its money
the other way. The words for that cannot be listed, so the import, `match` and a payroll all work the other way round:

1. Count the values of each column that gives no id, time, account, side or amount.
2. Pass the columns that only describe rows. Either the title is known as descriptive, or every row has a date, an id,
   an amount or free text. A value that is a known status, refund, side or currency remains in doubt.
3. In every other column, pass the values that `vocabulary` knows as harmless, or that the mapping decides.
4. If values remain, read the amounts. Pass the values that the signs or a running balance prove harmless, and a text
   that is the same in all rows if the amounts show their own unit and direction.
5. Refuse the file with the remaining values, their counts and sums, and the lines of the mapping that decide them.

The invariant is that no column passes only because its values are missing from a list. The check writes nothing.

For example, `txn_status` has `posted` and `RJCT`. Step 3 passes `posted`. The file has no running balance, so it is
refused until the mapping lists `RJCT` in `skip` or in `keep`.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from itertools import islice, repeat
from typing import Final, NamedTuple

from operations.files import vocabulary as known
from operations.files.cell_kinds import ANY_SET_CELL, NULL_WORDS, CellKind, classify_cell, is_false, is_set, is_true
from operations.files.column_profiles import (
    CATEGORIES_MAX,
    STATUSES_MAX,
    BalanceEvidence,
    ColumnProfile,
    RowBlock,
    ValueTally,
    sample_wordings,
    tally_values,
)
from operations.files.csv_tables import quote_toml
from operations.files.currencies import find_title_currency, is_currency, names_currency
from operations.files.dates import is_epoch_time
from operations.files.decisions import Decisions, format_rule
from operations.files.errors import MatchingError
from operations.files.vocabulary import RowKind, consists_of, find_sign, split_words
from postingengine.amounts import whole_units

VALUE_CHARACTERS_MAX: Final = 40
BALANCE_CANDIDATES_MAX: Final = 3
SIGN_ROWS_MIN: Final = 8
"""The number of rows from which an unknown value that always has one sign is taken to repeat that sign."""
_DECIMALS: Final = re.compile(r"[.,](?:[0-9]{2,}|[1-9])")
_THOUSANDS: Final = re.compile(r"(?:\bin |[(\[]|[^\d\s]['’]|\s['’])[$€£]?['’]?000s?\b")
_UNIT_WORDS: Final = known.MINOR_TITLE_WORDS | known.MULTIPLE_TITLE_WORDS
_EMPTY_CELLS: Final = NULL_WORDS | {"", "-"}


class Direction(Enum):
    """The part of a row that says which way its money moves."""

    SIGN = auto()
    SIDE = auto()
    """A mapped side, or separate columns for debits and credits."""
    ACCOUNTS = auto()
    """A payer and a payee. Some systems list them for a refund as for its payment."""
    FIXED = auto()
    """Nothing, because all rows are paid out."""


class AmountTitle(NamedTuple):
    """A column that is read as amounts."""

    title: str
    name: str
    """The title as the file writes it."""
    minor_line: str
    """The mapping's line that reads the column in minor units, or empty if the mapping already does."""


class CheckedTable(NamedTuple):
    """A reader's view of one table. Titles are spelled as in `decisions` and in the blocks."""

    kind: RowKind
    direction: Direction
    titles: Sequence[str]
    """The columns that the mapping ignores, or stores only as text."""
    text_titles: Collection[str]
    amount_titles: Sequence[AmountTitle]
    decisions: Decisions
    read_blocks: Callable[[], Iterable[RowBlock]]
    """Starts a pass over the rows that the mapping does not skip."""
    read_amounts: Callable[[RowBlock], Sequence[int]]
    """Returns the signed amounts as they would be booked, with 0 for an unreadable amount."""
    parse_amount: Callable[[str], int | None]
    scale: int
    """The number of decimal places in the results of `read_amounts` and `parse_amount`."""
    currencies: Collection[str]
    """The currencies of the accounts."""
    section: str = "columns"
    """The table of the mapping in which the user decides."""
    states_currency: bool = False
    """Whether the mapping gives the currency, as a column or as a code."""
    currency_title: str | None = None
    """The one of `titles` that is known to give each row's currency, whatever its cells are."""
    read_currencies: Callable[[RowBlock], Sequence[str]] | None = None
    """Returns the currency of each row's account. It is needed only if there are several `currencies`."""
    account_titles: Sequence[str] = ()
    """The columns that identify the account to which a running balance belongs."""
    side_lines: Sequence[str] = ()
    """The lines that a mapping needs in addition to `side`, to turn some rows around."""
    names: Mapping[str, str] = {}
    """The titles as the file writes them, if that differs."""
    heading: Sequence[str] = ()
    """The lines above the header."""


class _Subject(Enum):
    """The aspect of a row that a column could change."""

    STATUS = "whether a row moved money"
    CURRENCY = "the currency of a row"
    OTHER = "the meaning of a row"


class _Doubt(NamedTuple):
    subject: _Subject
    values: list[str]
    """The values that are neither known as harmless nor decided."""


class _Finding(NamedTuple):
    """A column that needs a decision."""

    reason: str
    details: list[str]
    """Lines of TOML. The comments show the column's values, and the other lines can decide them."""
    is_about_rows: bool = False
    """Whether the doubt is only which rows count and in which direction, and not their currency or unit."""


class UnprovenRowsError(MatchingError):
    """A table has columns that could leave out or turn around some rows. An independent balance can refute that."""


def require_understood_columns(table: CheckedTable) -> None:
    """Raise `MatchingError` unless the table passes the check. Its details show the values, and the deciding lines."""
    if findings := [*_check_amount_titles(table), *_ColumnCheck(table).run()]:
        others = f" ({len(findings)} columns need a decision)" * bool(findings[1:])
        raise (UnprovenRowsError if all(finding.is_about_rows for finding in findings) else MatchingError)(
            f"{findings[0].reason}{others}: decide with the lines below, under [{table.section}] in --mapping",
            (line for finding in findings for line in finding.details),
        )


def _check_amount_titles(table: CheckedTable) -> Iterator[_Finding]:
    """Yield each column of amounts whose title names another currency, or whose title or heading may name a unit."""
    for amount in table.amount_titles:
        title, name, minor_line = amount
        if table.decisions.is_kept(title):
            continue
        keep_line, currency = format_rule("keep", title), find_title_currency(name)
        others = {code for code in (_list_currencies(table) if currency else ()) if not names_currency(currency, code)}
        if others:
            yield _Finding(
                f"the column {name!r} is in {currency}, but the accounts are in {', '.join(sorted(others))}",
                [_describe_total(table, name), f"{keep_line}  # only if its title names the wrong currency"],
            )
        if reason := _find_multiple(name, table.heading):
            advice = "# No mapping multiplies amounts. Write the full amounts into the file, and remove that unit."
            yield _Finding(reason, [_describe_total(table, name), advice, f"{keep_line}  # only if they are in full"])
            continue
        words = {word for word in split_words(name) if not is_currency(word)}
        has_unit = not known.MINOR_TITLE_WORDS.isdisjoint(words.union(*map(split_words, table.heading)))
        if (
            minor_line
            and table.scale
            and (has_unit or not (words <= known.MAJOR_TITLE_WORDS or _has_evident_unit(table, amount)))
        ):
            choices = [
                f"{minor_line}  # if they are in minor units, such as cents",
                f"{keep_line}  # if they are in major units",
            ]
            yield _Finding(
                f"the amounts under {name!r} may not be in major units", [_describe_total(table, name), *choices]
            )


def _has_evident_unit(table: CheckedTable, amount: AmountTitle) -> bool:
    """Return whether the mapping or the decimals of the amounts rule out that minor units are read as major units."""
    cells = (cell for block in table.read_blocks() for cell in block.columns[amount.title])
    return not (amount.minor_line and table.scale) or any(map(_DECIMALS.search, cells))


def _find_multiple(name: str, heading: Iterable[str]) -> str:
    """Return why the amounts under the title `name` may be in a unit such as thousands, or an empty string."""
    plain_words = known.MAJOR_TITLE_WORDS | known.MINOR_TITLE_WORDS | known.HEADING_AMOUNT_WORDS | known.HEADING_FILLERS
    if _THOUSANDS.search(name) or not known.MULTIPLE_TITLE_WORDS.isdisjoint(split_words(name)):
        return f"the amounts under {name!r} may be in a unit such as thousands"
    for line in heading:
        words = {word for word in split_words(line) if not is_currency(word)}
        is_about_amounts = not words.isdisjoint(known.HEADING_AMOUNT_WORDS | known.MULTIPLE_TITLE_WORDS)
        has_only_unit = words - plain_words <= known.MULTIPLE_TITLE_WORDS
        states_unit = has_only_unit or (is_about_amounts and not words.isdisjoint(("in", "en")))
        if _THOUSANDS.search(line) or (states_unit and not words <= plain_words):
            return f"the heading {line[: 2 * VALUE_CHARACTERS_MAX]!r} may give the unit of the amounts under {name!r}"
    return ""


def _list_currencies(table: CheckedTable) -> Collection[str]:
    if len(table.currencies) == 1 or table.read_currencies is None:
        return table.currencies
    return {code for block in table.read_blocks() for code in table.read_currencies(block)} - {""}


def _describe_total(table: CheckedTable, name: str) -> str:
    rows = total = 0
    for block in table.read_blocks():
        rows, total = rows + len(block.lines), total + sum(table.read_amounts(block))
    return f"# The column {name!r} has {rows} {'row' if rows == 1 else 'rows'}, sum {whole_units(total, table.scale):f}"


def _names_exception(name: str) -> bool:
    """Return whether a title names exceptional rows, as `is_test`, `amount_refunded` and `_etl_deleted` do."""
    *qualifiers, last_word = split_words(name) or [""]
    if last_word in known.EXCEPTION_WORDS and last_word.endswith("ed") and known.NEGATIONS.isdisjoint(qualifiers):
        return True
    fillers = known.STATUS_FILLERS | known.TITLE_FILLERS | known.WORDING_TITLE_WORDS | {"amount", "reason", "mode"}
    return consists_of(name, known.EXCEPTION_WORDS, fillers)


class _ColumnCheck:
    """One check of the columns that give no amounts."""

    def __init__(self, table: CheckedTable) -> None:
        self._table = table
        self._profiles = {title: ColumnProfile() for title in table.titles}
        self._tallies: dict[str, dict[str, ValueTally]] = {}
        self._late_statuses = {title: dict[str, None]() for title in table.titles}
        """The statuses in a payroll's columns that have more distinct values than their profiles count."""
        self._positives = self._negatives = 0

    def run(self) -> Iterator[_Finding]:
        """Yield each column that has undecided values."""
        titles = [title for title in self._table.titles if not self._table.decisions.is_kept(title)]
        if titles:
            self._count_values()
            yield from self._check_unsigned_amounts(titles)
        doubts = {title: doubt for title in titles if (doubt := self._find_doubt(title)).values}
        balances = self._read_amounts(doubts) if doubts else []
        for title, doubt in doubts.items():
            if values := self._drop_proven(title, doubt, balances):
                remaining = doubt._replace(values=values)
                has_unit = any(consists_of(value, _UNIT_WORDS) for value in values)
                # A column with one value may give the unit or currency of all amounts, including the balances.
                is_about_rows = (
                    doubt.subject is not _Subject.CURRENCY and not has_unit and len(self._tallies[title]) > 1
                )
                reason = self._describe_first(title, remaining)
                yield _Finding(reason, list(self._explain(title, remaining)), is_about_rows)

    def _check_unsigned_amounts(self, titles: Collection[str]) -> Iterator[_Finding]:
        """Yield a running balance that shows withdrawals in a statement whose amounts are all positive."""
        table = self._table
        candidates = self._list_balance_titles() if table.direction is Direction.SIGN else []
        balances = {title: BalanceEvidence(title, (), table.parse_amount) for title in candidates if title in titles}
        for block in table.read_blocks() if balances else ():
            if min(amounts := table.read_amounts(block), default=0) < 0:
                return
            for evidence in balances.values():
                evidence.add(block, amounts, self._list_accounts(block))
        for title, evidence in balances.items():
            if count := evidence.count_reversed_rows():
                yield _Finding(
                    f"no amount is negative, but {self._get_name(title)!r} falls by the amount in {count} of the rows",
                    [
                        "# Export the amounts with their signs, or write one of these lines:",
                        'side = "?"  # the title of a column that says debit or credit',
                        f"{format_rule('keep', title)}  # if all amounts arrive in the account",
                    ],
                )

    def _list_balance_titles(self) -> list[str]:
        """Return the columns that may be a running balance, the likeliest first."""
        if self._table.kind is not RowKind.PAYMENTS or self._table.direction not in (Direction.SIGN, Direction.SIDE):
            return []
        titled = [title for title in self._profiles if not known.BALANCE_TITLE_WORDS.isdisjoint(split_words(title))]
        others = [title for title, profile in self._profiles.items() if profile.has_amounts and title not in titled]
        return (titled + others)[:BALANCE_CANDIDATES_MAX]

    def _list_accounts(self, block: RowBlock) -> Iterable[tuple[str, ...]]:
        return zip(repeat(""), *(block.columns[title] for title in self._table.account_titles), strict=False)

    def _count_values(self) -> None:
        profiles = dict(self._profiles)
        for block in self._table.read_blocks():
            for title, profile in list(profiles.items()):
                profile.add(cells := block.columns[title])
                if profile.is_complete:
                    continue
                if self._table.kind is RowKind.PAYROLL:
                    self._late_statuses[title] |= dict.fromkeys(self._list_stated_statuses(title, cells))
                elif self._is_descriptive(title):
                    del profiles[title]  # So many values are no statuses, sides or currencies.
            if not profiles:
                return

    def _list_stated_statuses(self, title: str, values: Sequence[str]) -> list[str]:
        """Return the free texts that state a status. A text that is stored on the payment can only forbid paying."""
        kind, is_text = self._table.kind, title in self._table.text_titles
        if is_text and kind is not RowKind.PAYROLL:
            return []
        is_status = known.denies_status if is_text else known.states_status
        wordings = {wording for wording, value in sample_wordings(values).items() if is_status(value, kind)}
        return [value for value in values if not wordings.isdisjoint(sample_wordings([value]))] if wordings else []

    def _get_name(self, title: str) -> str:
        return self._table.names.get(title, title)

    def _has_status_title(self, title: str) -> bool:
        words = split_words(self._get_name(title))
        if words == ["state"] and all(re.fullmatch("[A-Z]{2}|", value) for value in self._profiles[title].counts):
            return {"city", "zip", "address"}.isdisjoint(split_words(" ".join(self._table.titles)))
        return any(word in known.STATUS_TITLE_WORDS or word.endswith("status") for word in words)

    def _is_descriptive(self, title: str) -> bool:
        name = self._get_name(title)
        words = [word for word in split_words(name) if len(word) > 1 and not is_currency(word)]
        descriptive_words = known.DESCRIPTIVE_TITLE_WORDS | {"state"}
        fillers = known.TITLE_FILLERS | known.KIND_TITLE_WORDS
        if self._table.kind is RowKind.ACCOUNTS:
            descriptive_words |= known.ACCOUNT_TITLE_WORDS
        elif not known.CATEGORY_TITLE_WORDS.isdisjoint(words):
            descriptive_words |= known.CATEGORY_TITLE_WORDS
        elif consists_of(name, known.PROVIDER_TITLE_WORDS, ("payment", "name", "id")):
            descriptive_words |= known.PROVIDER_TITLE_WORDS
        elif not known.KIND_TITLE_WORDS.isdisjoint(words):
            descriptive_words -= known.WORDING_TITLE_WORDS
        return not self._has_status_title(title) and (
            title in self._table.text_titles
            or name == "#"
            or consists_of(" ".join(words), descriptive_words, fillers)
            or (known.ID_TITLE_WORDS.issuperset(words) and not {"id", "no", "nr", "number"}.isdisjoint(words))
        )

    def _find_doubt(self, title: str) -> _Doubt:
        profile, table = self._profiles[title], self._table
        filled = [value for value in profile.counts if value not in _EMPTY_CELLS]
        harmless = known.HARMLESS_STATUSES[table.kind]
        if not filled:
            subject, values = _Subject.OTHER, []
        elif self._has_currencies(title, filled):
            is_known = len(table.currencies) == 1
            values = [value for value in filled if not (is_known and names_currency(value, *table.currencies))]
            subject, values = _Subject.CURRENCY, [] if self._has_original_currencies(title) else values
        elif not self._is_descriptive(title) and consists_of(self._get_name(title), harmless, known.STATUS_FILLERS):
            # A flag such as `is_active`, or a time such as `settled_at`, must be set in every row.
            values = [value for value in profile.counts if not (_is_set_flag(value) or consists_of(value, harmless))]
            subject = _Subject.STATUS
        elif self._has_statuses(title):
            values = [value for value in profile.counts if not consists_of(value, harmless, known.STATUS_FILLERS)]
            subject = _Subject.STATUS
        else:
            subject, values = _Subject.OTHER, self._list_unknown_values(title, filled)
            values += [note for note in self._late_statuses[title] if note not in values]
        return _Doubt(subject, [value for value in values if not table.decisions.is_kept(title, value)])

    def _has_currencies(self, title: str, filled: Sequence[str]) -> bool:
        if title == self._table.currency_title:
            return True
        is_descriptive = self._is_descriptive(title)
        codes = [
            value
            for value in filled
            if (is_currency(value) and not (is_descriptive and value.istitle())) or value in self._table.currencies
        ]
        return 2 * len(codes) >= len(filled) + is_descriptive

    def _has_original_currencies(self, title: str) -> bool:
        """Return whether a column of currencies belongs to other amounts than the booked ones."""
        table = self._table
        originals = {
            other: profile.has_amounts
            for other, profile in self._profiles.items()
            if not known.ORIGINAL_TITLE_WORDS.isdisjoint(split_words(self._get_name(other)))
        }
        is_stated = table.states_currency or any(find_title_currency(amount.name) for amount in table.amount_titles)
        if title in originals or not is_stated or title == table.currency_title:
            return title in originals
        # `Local currency` belongs to `Local amount`, unless that is the booked amount.
        own_words = set(split_words(self._get_name(title))) - {"currency", "ccy", "code"}
        partners = (other for other, profile in self._profiles.items() if profile.has_amounts)
        has_partner = any(set(split_words(self._get_name(other))) == own_words | {"amount"} for other in partners)
        is_booked = any(own_words.issubset(split_words(amount.name)) for amount in table.amount_titles)
        return (has_partner and not is_booked) or (bool(originals) and all(originals.values()))

    def _has_statuses(self, title: str) -> bool:
        values = self._profiles[title].counts
        if self._has_status_title(title):
            return True
        if self._is_descriptive(title):
            settled_rows = sum(
                count
                for value, count in values.items()
                if consists_of(value, known.SETTLED_WORDS, known.STATUS_FILLERS)
            )
            is_categorical = len(values) <= STATUSES_MAX and "" not in values
            return is_categorical and STATUSES_MAX * settled_rows >= values.total()
        statuses = frozenset[str]().union(*known.HARMLESS_STATUSES.values())
        return any(consists_of(value, statuses, ("umsatz",)) for value in values)

    def _list_unknown_values(self, title: str, filled: Sequence[str]) -> list[str]:
        """Return the doubtful values of a column that holds neither statuses nor currencies."""
        profile, table = self._profiles[title], self._table
        sides = [value for value in profile.counts if find_sign(value) and (value != "-" or "+" in profile.counts)]
        if self._is_descriptive(title):
            is_text = title in table.text_titles
            has_sides = len(sides) == len(profile.counts) and (len(sides) > 1 or not is_text)
            has_sides |= len(sides) == 1 and len(filled) == len(profile.counts) == 2 and not is_text
            if not (has_sides or (profile.is_flag and not (is_text and table.kind is RowKind.ACCOUNTS))):
                return self._list_meaningful_values(title, filled, sides)
        elif _names_exception(self._get_name(title)):
            return list(filter(is_set, profile.counts))
        elif self._cannot_single_out_rows(title):
            return []
        elif profile.is_free_text and not self._has_event_title(title):
            return self._list_stated_statuses(title, filled)
        if table.kind is RowKind.PAYROLL:
            harmless = known.PAY_WORDS
        elif table.direction is Direction.SIGN:
            harmless = known.CHANNEL_WORDS if len(filled) > 1 else known.PAYMENT_WORDS
        else:
            harmless = known.PAYMENT_WORDS | (known.REFUND_WORDS if table.direction is Direction.SIDE else set())
        unknown = [value for value in filled if value not in sides and not consists_of(value, harmless)]
        if unknown:
            # A letter is no side in a column that is not understood, and an empty cell may be its "no".
            signed = sides if table.direction in (Direction.SIGN, Direction.FIXED) else ()
            return [value for value in profile.counts if not consists_of(value, harmless) or value in signed]
        has_one_side = len(set(map(find_sign, sides))) == 1
        return (
            sides
            if table.direction is Direction.SIGN or (table.direction is Direction.FIXED and not has_one_side)
            else []
        )

    def _list_meaningful_values(self, title: str, filled: Sequence[str], sides: Collection[str]) -> list[str]:
        """Return the values of a descriptive column that are known to say more than a description does."""
        table = self._table
        if known.KIND_TITLE_WORDS.isdisjoint(split_words(self._get_name(title))):
            return self._list_stated_statuses(title, filled)

        def is_meaningful(value: str) -> bool:
            if table.kind is RowKind.PAYROLL and not known.CASH_WORDS.isdisjoint(split_words(value)):
                return True
            if known.mentions_status(value, table.kind):
                return True
            currencies = [word for word in value.split() if word.isupper() and is_currency(word)]
            if not all(names_currency(word, code) for word in currencies for code in table.currencies):
                return True
            if value in sides and table.direction is Direction.FIXED:
                return not consists_of(value, known.PAY_WORDS)
            if value in sides:
                return table.direction is Direction.SIGN
            has_refund = any(
                consists_of(tag, known.REFUND_WORDS, known.PAYMENT_WORDS) for tag in re.split("[,;|]", value)
            )
            return has_refund and table.direction is not Direction.SIDE

        return list(filter(is_meaningful, filled))

    def _has_event_title(self, title: str) -> bool:
        """Return whether a title names an event that may have happened to all rows, as `Paid on` does in a payroll."""
        words = set(split_words(self._get_name(title)))
        is_paid = self._table.kind is RowKind.PAYROLL and not words.isdisjoint(
            known.HARMLESS_STATUSES[RowKind.PAYMENTS]
        )
        return is_paid or not words.isdisjoint(known.EXCEPTION_WORDS)

    def _cannot_single_out_rows(self, title: str) -> bool:
        """Return whether a column with an unknown title treats all rows alike."""
        profile, words = self._profiles[title], split_words(self._get_name(title))
        if not any(map(is_set, profile.counts)):
            # "No" in every row is harmless for `is_test`, but not for `livemode`. A placeholder date answers nothing.
            return not any(map(is_false, profile.counts))
        if not known.VERSION_TITLE_WORDS.isdisjoint(words):
            return len(profile.counts) == 1
        return profile.is_data and not self._has_event_title(title)

    def _read_amounts(self, doubts: Mapping[str, _Doubt]) -> list[BalanceEvidence]:
        """Tally the rows of the doubtful columns, and return the evidence of each possible running balance."""
        table = self._table
        balances = [BalanceEvidence(title, list(doubts), table.parse_amount) for title in self._list_balance_titles()]
        self._tallies = {
            title: {value: ValueTally() for value in (*self._profiles[title].counts, *doubt.values)}
            for title, doubt in doubts.items()
        }
        for block in table.read_blocks():
            amounts = table.read_amounts(block)
            self._positives += sum(amount > 0 for amount in amounts)
            self._negatives += sum(amount < 0 for amount in amounts)
            for title, doubt in doubts.items():
                read_currencies = table.read_currencies if doubt.subject is _Subject.CURRENCY else None
                currencies = read_currencies(block) if read_currencies else [""] * len(amounts)
                tally_values(self._tallies[title], block.lines, block.columns[title], amounts, currencies)
            for evidence in balances:
                evidence.add(block, amounts, self._list_accounts(block))
        return balances

    def _drop_proven(self, title: str, doubt: _Doubt, balances: Sequence[BalanceEvidence]) -> list[str]:
        """Return the doubtful values that neither the accounts, the signs nor a running balance prove harmless."""
        tallies, table = self._tallies[title], self._table
        is_balanced = any(evidence.confirms_all_rows for evidence in balances)
        if doubt.subject is _Subject.CURRENCY:
            # One balance that adds up the rows of several currencies shows that their amounts have been converted.
            is_overruled = table.states_currency and title != table.currency_title and not table.account_titles
            if is_balanced and is_overruled and len(doubt.values) < len(tallies):
                return []
            return [value for value in doubt.values if not table.read_currencies or tallies[value].foreign_rows]
        if is_balanced and len(tallies) > CATEGORIES_MAX:
            return []
        confirmed = {value for evidence in balances for value in evidence.list_confirmed(title)}
        values = [value for value in doubt.values if value not in confirmed]
        if doubt.subject is _Subject.STATUS:
            return values
        is_signed = table.direction is Direction.SIGN
        return [] if self._is_file_label(title) or (is_signed and self._is_proven_by_signs(title, values)) else values

    def _is_file_label(self, title: str) -> bool:
        """Return whether a column has one text, such as a company's name, that gives no side, unit or known status."""
        table, name = self._table, self._get_name(title)
        # A list in the mapping shows that the column has other values too.
        if not self._profiles[title].is_label or title in table.decisions.skipped or title in table.decisions.kept:
            return False
        (value,) = self._profiles[title].counts
        words = {*split_words(name), *split_words(value)}
        meanings = (known.MEASURE_WORDS, _UNIT_WORDS, known.REFUND_WORDS, known.KIND_TITLE_WORDS & {*split_words(name)})
        if any(map(words.intersection, meanings)) or any(map(find_sign, (value, *words))) or find_title_currency(value):
            return False
        if known.mentions_status(value, table.kind) or self._has_event_title(title):
            return False
        if table.kind is RowKind.PAYROLL and not words.isdisjoint(known.CASH_WORDS):
            return False
        has_direction = table.direction is not Direction.SIGN or bool(self._positives and self._negatives)
        return has_direction and all(_has_evident_unit(table, amount) for amount in table.amount_titles)

    def _is_proven_by_signs(self, title: str, values: Sequence[str]) -> bool:
        """Return whether the doubtful values of a column say nothing that the signs of the amounts do not say."""
        tallies = self._tallies[title]
        if self._profiles[title].has_amounts and consists_of(self._get_name(title), known.MAJOR_TITLE_WORDS):
            return bool(self._negatives)  # A column such as `Money out` can only give the side.
        if any(known.mentions_status(value, self._table.kind) for value in values):
            return False
        unexplained = [value for value in values if not self._is_explained_by_sign(value, tallies[value])]
        has_only_gaps = _EMPTY_CELLS.issuperset(unexplained) and len(unexplained) < len(values) and "+" not in tallies
        return not unexplained or has_only_gaps or self._repeats_signs(tallies)

    def _is_explained_by_sign(self, value: str, tally: ValueTally) -> bool:
        """Return whether a value names a side or a kind of payment that agrees with the signs of its rows."""
        if sign := find_sign(value):
            return not tally.positives if sign < 0 else bool(self._positives) or not tally.negatives
        if consists_of(value, known.REFUND_WORDS, known.PAYMENT_WORDS):
            are_others_positive = self._positives - tally.positives > self._negatives - tally.negatives
            return bool(self._negatives) and not (tally.positives if are_others_positive else tally.negatives)
        return bool(self._negatives) and consists_of(value, known.PAYMENT_WORDS)

    def _repeats_signs(self, tallies: Mapping[str, ValueTally]) -> bool:
        """Return whether a column has one value for all positive amounts, and another for all negative amounts."""
        signs = {value: bool(tally.positives) - bool(tally.negatives) for value, tally in tallies.items()}
        if sorted(signs.values()) != [-1, 1] or any(find_sign(value) == -sign for value, sign in signs.items()):
            return False
        return any(map(find_sign, signs)) or min(tally.rows for tally in tallies.values()) >= SIGN_ROWS_MIN

    def _describe_first(self, title: str, doubt: _Doubt) -> str:
        """Name the line of the rarest undecided value, which is the likeliest to be an exception."""
        tallies, name = self._tallies[title], self._get_name(title)
        value = min(doubt.values, key=lambda value: (tallies[value].rows, find_sign(value) > 0, not is_set(value)))
        line = tallies[value].first_line
        if doubt.subject is _Subject.CURRENCY:
            own = " or ".join(self._table.currencies)
            reason = "its account is not" if self._table.read_currencies else f"the account is in {own}"
            return f"line {line} is in {value}, but {reason}, according to {name!r}"
        return f"line {line} has {value[:VALUE_CHARACTERS_MAX]!r} under {name!r}, which is not known as harmless"

    def _explain(self, title: str, doubt: _Doubt) -> Iterator[str]:
        """Yield a column's values as TOML comments, and then the lines that can decide them."""
        table, tallies, undecided = self._table, self._tallies[title], set(doubt.values)
        yield f"# The column {self._get_name(title)!r} could change {doubt.subject.value}:"
        shown = sorted(tallies, key=lambda value: (value not in undecided, -tallies[value].rows))[:CATEGORIES_MAX]
        width = max(len(repr(value[:VALUE_CHARACTERS_MAX])) for value in shown)
        for value, tally in ((value, tallies[value]) for value in shown):
            total = f", sum {whole_units(tally.total, table.scale):f}" * (table.kind is not RowKind.ACCOUNTS)
            decision = f"undecided, first in line {tally.first_line}" if value in undecided else "harmless"
            rows = f"{tally.rows} {'row' if tally.rows == 1 else 'rows'}"
            yield f"#   {value[:VALUE_CHARACTERS_MAX]!r:{width}}  {rows}{total}: {decision}"
        if len(shown) < len(tallies):
            yield "#   and further values"
        yield from self._list_choices(title, doubt)

    def _list_choices(self, title: str, doubt: _Doubt) -> Iterator[str]:
        table, counts = self._table, self._profiles[title].counts
        values = list(islice(doubt.values, CATEGORIES_MAX))

        def format_list(rule: str, cells: Iterable[str]) -> str:
            lists = table.decisions.skipped if rule == "skip" else table.decisions.kept
            return format_rule(rule, title, [*sorted(lists.get(title, frozenset()) - {ANY_SET_CELL}), *cells])

        if table.kind is RowKind.ACCOUNTS and doubt.subject is not _Subject.CURRENCY and len(counts) <= STATUSES_MAX:
            states = ", ".join(f'{quote_toml(value, is_key=True)} = "?"' for value in counts)
            yield '# If the column gives the state, write "open", "frozen", "blocked" or "closed" for each "?":'
            yield f"status = {{ column = {quote_toml(title)}, values = {{ {states} }} }}"
        profile, unset = self._profiles[title], [value for value in counts if not is_set(value)]
        # A list of dates or ids fits no later file. An unknown flag gets lists, because `true` may mean good.
        has_events = any(map(is_set, values)) and (
            profile.has_dates
            or _names_exception(self._get_name(title))
            or (unset and (len(counts) > CATEGORIES_MAX or profile.has_amounts))
        )
        if doubt.subject is _Subject.OTHER and has_events:
            yield f"{format_rule('skip', title)}  # to leave out the rows in which the column is set"
            yield f"{format_rule('keep', title)}  # or this line, to book all rows"
            if unset:
                yield f"# To leave out the other rows, write the second line and {format_list('skip', unset)}"
            return
        yield f"{format_list('skip', values)}  # list only the values whose rows must be left out"
        if doubt.subject is _Subject.CURRENCY:
            yield f"{format_list('keep', values)}  # list only the values whose amounts are in the account's currency"
            return
        yield f"{format_list('keep', values)}  # list only the values whose rows count as they are"
        if doubt.subject is _Subject.OTHER:
            yield f"# If the column only describes the rows, write {format_rule('keep', title)}"
        can_turn = table.direction in (Direction.SIGN, Direction.ACCOUNTS) and table.kind is not RowKind.ACCOUNTS
        if any(consists_of(value, known.MINOR_TITLE_WORDS) for value in values):
            yield from (
                f"{amount.minor_line}  # needed too, for minor units"
                for amount in table.amount_titles
                if amount.minor_line
            )
        elif doubt.subject is _Subject.OTHER and can_turn and len(counts) <= STATUSES_MAX and "" not in counts:
            # Between two accounts, a word such as `deposit` does not say whether they are listed in the right order.
            sides = {-1: "debit", 0: "?", 1: "credit"} if table.direction is Direction.SIGN else {}
            names = {value: sides.get(find_sign(value), "?") for value in counts}
            pairs = (f'{quote_toml(value, is_key=True)} = "{name}"' for value, name in names.items())
            yield '# If the column gives the direction, write this instead, with "debit" or "credit" for each "?":'
            yield from table.side_lines
            yield f"side = {{ column = {quote_toml(title)}, values = {{ {', '.join(pairs)} }} }}"


def _is_set_flag(value: str) -> bool:
    """Return whether a value is true, a time, or an amount other than zero."""
    is_data = classify_cell(value) in (CellKind.DATE, CellKind.DECIMAL) or is_epoch_time(value)
    return is_true(value) or (is_data and is_set(value))
