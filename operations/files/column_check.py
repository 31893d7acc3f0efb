"""Refuses a table unless every column that could change the meaning of a row is understood.

A column that a mapping ignores can say that a row failed, is a test, has another currency or unit, or moved its money
the other way. The words for that cannot be listed, so the import, `match` and a payroll all work the other way round:

1. Count the values of each column that gives no id, time, account, side or amount.
2. Pass the columns that only describe rows. Either the title is known as descriptive, or every row has a date, an id,
   an amount or free text. A value that is a known status, refund, side or currency remains in doubt.
3. In every other column, pass the values that `vocabulary` knows as harmless, or that the mapping decides. A payroll
   treats notes in this way too, whereas `match` passes each column that cannot divide the rows into kinds.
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
from itertools import filterfalse, islice, repeat
from typing import Final, NamedTuple

from operations.files import vocabulary as known
from operations.files.cell_kinds import ANY_SET_CELL, NULL_WORDS, CellKind, classify_cell, is_false, is_set, is_true
from operations.files.column_profiles import (
    CATEGORIES_MAX,
    STATUSES_MAX,
    WORDLESS_ID,
    BalanceEvidence,
    ColumnProfile,
    RowBlock,
    ValueTally,
)
from operations.files.csv_tables import quote_toml
from operations.files.currencies import find_title_currency, is_currency, names_currency
from operations.files.dates import is_epoch_time
from operations.files.decisions import Decisions, format_rule
from operations.files.errors import MatchingError
from operations.files.vocabulary import RowKind, consists_of, find_sign, split_words
from postingengine.common.amounts import whole_units

VALUE_CHARACTERS_MAX: Final = 40
BALANCE_CANDIDATES_MAX: Final = 3
SIGN_ROWS_MIN: Final = 8
"""The number of rows from which an unknown value that always has one sign is taken to repeat that sign."""
_DECIMALS: Final = re.compile(r"[.,](?:[0-9]{2,}|[1-9])")
_THOUSANDS: Final = re.compile(r"(?:\bin |[(\[]|[^\d\s]['’]|\s['’])[$€£]?['’]?000s?\b")
_UNIT_WORDS: Final = known.MINOR_TITLE_WORDS | known.MULTIPLE_TITLE_WORDS
_AMOUNT_ENDINGS: Final = tuple(known.AMOUNT_TITLE_WORDS)
_CODE: Final = re.compile(r"\S*[0-9]\S*|[A-Z]{1,3}")
_DETAILS: Final = re.compile(r"[0-9]|(?: .+){2}")
_FIGURES: Final = (CellKind.DATE, CellKind.DECIMAL)
_KINDS_MAX: Final = 4
"""A bank's statement has at most this many statuses."""
_NAME_TITLE: Final = re.compile(r"(?:name|naam|namn|navn|nimi|neve|naz[ew][va]|houder|iban|rachunek|referen\w+)\b")
_TYPE_TITLE: Final = re.compile(r"\bt[iy]p|(?:typ|soort|art|laji|slag)\b|^[ck]ode?$|rodzaj|druh|вид|тип|[ck]ategor")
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
    is_only_compared: bool = False
    """Whether the rows move no customer's money, so that only a column that divides them into kinds is in doubt."""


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
        message = f"{findings[0].reason}{others}: decide with the lines below, under [{table.section}] in --mapping"
        kind = UnprovenRowsError if all(finding.is_about_rows for finding in findings) else MatchingError
        raise kind(message, (line for finding in findings for line in finding.details))


def _check_amount_titles(table: CheckedTable) -> Iterator[_Finding]:
    """Yield each column of amounts whose title names another currency, or whose title or heading may name a unit."""
    for title, name, minor_line in table.amount_titles:
        if table.decisions.is_kept(title):
            continue
        keep_line, currency = format_rule("keep", title), find_title_currency(name)
        codes = table.currencies if currency else ()
        if codes and table.read_currencies:
            codes = {code for block in table.read_blocks() for code in table.read_currencies(block)}
        if others := {code for code in codes if code and not names_currency(currency, code)}:
            reason = f"the column {name!r} is in {currency}, but the accounts are in {', '.join(sorted(others))}"
            yield _Finding(reason, [_describe_total(table, name), f"{keep_line}  # only if its title is wrong"])
        if reason := _find_multiple(name, table.heading):
            advice = "# No mapping multiplies amounts. Write the full amounts into the file, and remove that unit."
            yield _Finding(reason, [_describe_total(table, name), advice, f"{keep_line}  # only if they are in full"])
            continue
        words = {word for word in split_words(name) if not is_currency(word)}
        has_unit = not known.MINOR_TITLE_WORDS.isdisjoint(words.union(*map(split_words, table.heading)))
        is_major = not has_unit and (words <= known.MAJOR_TITLE_WORDS or _has_evident_unit(table))
        if minor_line and table.scale and not is_major:
            minor, major = "if they are in minor units, such as cents", "if they are in major units"
            details = [_describe_total(table, name), f"{minor_line}  # {minor}", f"{keep_line}  # {major}"]
            yield _Finding(f"the amounts under {name!r} may not be in major units", details)


def _has_evident_unit(table: CheckedTable) -> bool:
    """Return whether the mapping or the decimals of the amounts rule out that minor units are read as major units."""
    titles = [amount.title for amount in table.amount_titles if amount.minor_line and table.scale]
    cells = (cell for block in table.read_blocks() for title in titles for cell in block.columns[title])
    return not titles or any(map(_DECIMALS.search, cells))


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


def _describe_total(table: CheckedTable, name: str) -> str:
    rows = total = 0
    for block in table.read_blocks():
        rows, total = rows + len(block.lines), total + sum(table.read_amounts(block))
    return f"# The column {name!r} has {rows} {'row' if rows == 1 else 'rows'}, sum {whole_units(total, table.scale):f}"


def _names_exception(name: str) -> bool:
    """Return whether a title names exceptional rows, as `is_test`, `amount_refunded` and `_etl_deleted` do."""
    *qualifiers, last_word = split_words(name) or [""]
    is_event = last_word in known.EXCEPTION_WORDS and last_word.endswith("ed")
    fillers = known.STATUS_FILLERS | known.TITLE_FILLERS | known.WORDING_TITLE_WORDS | {"amount", "reason", "mode"}
    return (is_event and {"not", "no"}.isdisjoint(qualifiers)) or consists_of(name, known.EXCEPTION_WORDS, fillers)


class _ColumnCheck:
    """One check of the columns that give no amounts."""

    def __init__(self, table: CheckedTable) -> None:
        self._table = table
        self._profiles = {title: ColumnProfile() for title in table.titles}
        self._tallies: dict[str, dict[str, ValueTally]] = {}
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
                # A column with one value may give the unit or currency of all amounts, including the balances.
                has_unit = len(self._tallies[title]) == 1 or any(consists_of(value, _UNIT_WORDS) for value in values)
                is_about_rows = doubt.subject is not _Subject.CURRENCY and not has_unit
                yield _Finding(
                    self._describe_first(title, remaining), [*self._explain(title, remaining)], is_about_rows
                )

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
                reason = (
                    f"no amount is negative, but {self._get_name(title)!r} falls by the amount in {count} of the rows"
                )
                side = 'side = "?"  # the title of a column that says debit or credit, unless you export the signs'
                yield _Finding(reason, [side, f"{format_rule('keep', title)}  # if all amounts arrive in the account"])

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
                profile.add(block.columns[title])
                if not profile.is_complete and self._table.kind is not RowKind.PAYROLL and self._is_descriptive(title):
                    del profiles[title]  # So many values are no statuses, sides or currencies.
            if not profiles:
                return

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
            return _Doubt(_Subject.OTHER, [])
        if self._has_currencies(title, filled):
            is_known = len(table.currencies) == 1
            values = [value for value in filled if not (is_known and names_currency(value, *table.currencies))]
            subject, values = _Subject.CURRENCY, [] if self._has_original_currencies(title) else values
        elif not self._is_descriptive(title) and consists_of(self._get_name(title), harmless, known.STATUS_FILLERS):
            # A flag such as `is_active`, or a time such as `settled_at`, must be set in every row.
            figures = {value for value in filled if classify_cell(value) in _FIGURES or is_epoch_time(value)}
            others = (value for value in profile.counts if not (is_true(value) or (value in figures and is_set(value))))
            subject, values = _Subject.STATUS, [value for value in others if not consists_of(value, harmless)]
        elif self._has_statuses(title):
            values = [value for value in profile.counts if not consists_of(value, harmless, known.STATUS_FILLERS)]
            subject = _Subject.STATUS
        else:
            subject, values = _Subject.OTHER, self._list_unknown_values(title, filled)
        return _Doubt(subject, [value for value in values if not table.decisions.is_kept(title, value)])

    def _has_currencies(self, title: str, filled: Sequence[str]) -> bool:
        is_descriptive = self._is_descriptive(title)
        symbols = {value for value in filled if is_currency(value) and not (is_descriptive and value.istitle())}
        codes = symbols | set(filled).intersection(self._table.currencies)
        return title == self._table.currency_title or 2 * len(codes) >= len(filled) + is_descriptive

    def _has_original_currencies(self, title: str) -> bool:
        """Return whether a column of currencies belongs to other amounts than the booked ones."""
        table = self._table
        words = {other: set(split_words(self._get_name(other))) for other in self._profiles}
        originals = [other for other in words if known.is_original_title(self._get_name(other))]
        amount_titles = {other for other, profile in self._profiles.items() if profile.has_amounts}
        if title in originals:
            if any(known.is_original_title(amount.name) for amount in table.amount_titles):
                return False
            # If only `Billing amount` stands beside `Amount`, either of them can be in the original currency.
            rivals = (other for other in amount_titles if words[other].isdisjoint(known.FEE_TITLE_WORDS))
            has_rival = any(word.endswith(_AMOUNT_ENDINGS) for other in rivals for word in words[other])
            return not has_rival or any(word.endswith(_AMOUNT_ENDINGS) for other in originals for word in words[other])
        is_stated = table.states_currency or any(find_title_currency(amount.name) for amount in table.amount_titles)
        if not is_stated or title == table.currency_title:
            return False
        # `Local currency` belongs to `Local amount`, unless that is the booked amount.
        own_words = words[title] - {"currency", "ccy", "code"}
        has_partner = any(words[other] == own_words | {"amount"} for other in amount_titles)
        is_booked = any(own_words.issubset(split_words(amount.name)) for amount in table.amount_titles)
        return (has_partner and not is_booked) or (bool(originals) and amount_titles.issuperset(originals))

    def _has_statuses(self, title: str) -> bool:
        values = self._profiles[title].counts
        if self._has_status_title(title):
            return True
        if self._is_descriptive(title):
            settled = (value for value in values if consists_of(value, known.SETTLED_WORDS, known.STATUS_FILLERS))
            is_categorical = len(values) <= STATUSES_MAX and "" not in values
            return is_categorical and STATUSES_MAX * sum(values[value] for value in settled) >= values.total()
        statuses = frozenset[str]().union(*known.HARMLESS_STATUSES.values())
        return any(consists_of(value, statuses, ("umsatz",)) for value in values)

    def _list_unknown_values(self, title: str, filled: Sequence[str]) -> list[str]:
        """Return the doubtful values of a column that holds neither statuses nor currencies."""
        profile, table = self._profiles[title], self._table
        is_payroll, is_full = table.kind is RowKind.PAYROLL, table.is_only_compared or all(map(is_set, profile.counts))
        sides = [value for value in profile.counts if find_sign(value) and (value != "-" or "+" in profile.counts)]
        if self._is_descriptive(title):
            is_text = title in table.text_titles
            has_sides = len(sides) == len(profile.counts) and (len(sides) > 1 or not is_text)
            has_sides |= len(sides) == 1 and len(filled) == len(profile.counts) == 2 and not is_text
            if not (has_sides or (profile.is_flag and not (is_text and table.kind is RowKind.ACCOUNTS))):
                return (is_payroll and self._list_notes(title, filled)) or self._list_meaningful_values(title, sides)
        elif _names_exception(self._get_name(title)):
            return list(filter(is_set, profile.counts))
        elif self._cannot_single_out_rows(title):
            return []
        elif profile.is_free_text and is_full and not self._has_event_title(title):
            statuses = [text for text in filled if known.states_status(text, table.kind)]
            return profile.list_non_names() if is_payroll else statuses
        harmless = known.PAYMENT_WORDS | (known.REFUND_WORDS if table.direction is Direction.SIDE else set())
        if is_payroll or (table.direction is Direction.SIGN and len(filled) > 1):
            harmless = known.PAY_WORDS if is_payroll else known.CHANNEL_WORDS
        if any(value not in sides and not consists_of(value, harmless) for value in filled):
            # A letter is no side in a column that is not understood, and an empty cell may be its "no".
            signed = sides if table.direction in (Direction.SIGN, Direction.FIXED) else ()
            return [value for value in profile.counts if not consists_of(value, harmless) or value in signed]
        has_both_sides = is_payroll and len(set(map(find_sign, sides))) > 1
        return sides if table.direction is Direction.SIGN or has_both_sides else []

    def _list_notes(self, title: str, filled: Sequence[str]) -> list[str]:
        """Return the texts of a payroll's descriptive column that could say why a line must not be paid."""
        profile, words = self._profiles[title], split_words(self._get_name(title))
        (usual, count), is_text = profile.wordings.most_common(1)[0], title in self._table.text_titles
        has_usual_text = is_text and 2 * count > profile.counts.total()
        has_ids = _NAME_TITLE.search(" ".join(words)) or (profile.has_names and not profile.has_words)
        is_sparse = len(filled) < len(profile.counts) and not has_ids
        is_note = not is_text and not known.NOTE_TITLE_WORDS.isdisjoint(words)
        harmless = known.PAY_WORDS | known.HARMLESS_STATUSES[RowKind.PAYROLL]
        kinds = harmless | known.CHANNEL_WORDS | known.REFUND_WORDS
        is_kind = known.KIND_TITLE_WORDS.intersection(words) and any(map(kinds.intersection, map(split_words, filled)))
        if not (is_note or has_usual_text or is_sparse or is_kind):
            filled = profile.list_outliers() if is_text else []
        harmless |= {*split_words(usual) * has_usual_text}
        notes = (value for value in filled if split_words(value) and not (is_text and _CODE.fullmatch(value)))
        return [note for note in notes if not consists_of(note, harmless)]

    def _list_meaningful_values(self, title: str, sides: Collection[str]) -> list[str]:
        """Return the values of a descriptive column that are known to say more than a description does."""
        table, values = self._table, self._profiles[title].counts
        if known.KIND_TITLE_WORDS.isdisjoint(split_words(self._get_name(title))):
            return [text for text in values if title not in table.text_titles and known.states_status(text, table.kind)]

        def is_meaningful(value: str) -> bool:
            currencies = [word for word in value.split() if word.isupper() and is_currency(word)]
            is_foreign = not all(names_currency(word, code) for word in currencies for code in table.currencies)
            if is_foreign or known.mentions_status(value, table.kind):
                return True
            if value in sides:
                return table.direction is Direction.SIGN
            tags = re.split("[,;|]", value)
            has_refund = any(consists_of(tag, known.REFUND_WORDS, known.PAYMENT_WORDS) for tag in tags)
            return has_refund and table.direction is not Direction.SIDE

        return list(filter(is_meaningful, values))

    def _has_event_title(self, title: str) -> bool:
        """Return whether a title names an event that may have happened to all rows, as `Paid on` does in a payroll."""
        paid_words = known.HARMLESS_STATUSES[RowKind.PAYMENTS] if self._table.kind is RowKind.PAYROLL else ()
        return not known.EXCEPTION_WORDS.union(paid_words).isdisjoint(split_words(self._get_name(title)))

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
        self._tallies = {title: {value: ValueTally() for value in self._profiles[title].counts} for title in doubts}
        for block in table.read_blocks():
            amounts = table.read_amounts(block)
            self._positives += sum(amount > 0 for amount in amounts)
            self._negatives += sum(amount < 0 for amount in amounts)
            for title, doubt in doubts.items():
                read_currencies = table.read_currencies if doubt.subject is _Subject.CURRENCY else None
                currencies = read_currencies(block) if read_currencies else [""] * len(amounts)
                for row in zip(block.lines, block.columns[title], amounts, currencies, strict=True):
                    if tally := self._tallies[title].get(row[1]):
                        tally.add(*row)
            for evidence in balances:
                evidence.add(block, amounts, self._list_accounts(block))
        return balances

    def _drop_proven(self, title: str, doubt: _Doubt, balances: Sequence[BalanceEvidence]) -> list[str]:
        """Return the doubtful values that neither the accounts, the signs nor a running balance prove harmless."""
        tallies, table = self._tallies[title], self._table
        is_balanced = any(evidence.confirms_all_rows for evidence in balances)
        if doubt.subject is _Subject.CURRENCY:
            # One balance that adds up the rows of several currencies shows that their amounts have been converted.
            is_secondary = table.states_currency or known.is_original_title(self._get_name(title))
            is_overruled = is_secondary and title != table.currency_title and not table.account_titles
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
        if table.is_only_compared and not self._divides_rows(title) and (len(tallies) > 1 or _has_evident_unit(table)):
            return [
                text for text in values if known.states_status(text, table.kind) and not WORDLESS_ID.fullmatch(text)
            ]
        return [] if self._is_file_label(title) or (is_signed and self._is_proven_by_signs(title, values)) else values

    def _divides_rows(self, title: str) -> bool:
        """Return whether a column of a bank's statement could give a status, a side or a unit."""
        profile, name = self._profiles[title], " ".join(split_words(self._get_name(title)))
        wordings, is_type = profile.wordings, bool(_TYPE_TITLE.search(name))
        is_boolean = all(is_true(value) or is_false(value) or not value for value in profile.counts)
        has_dates = profile.has_dates and not any(map(is_epoch_time, profile.counts))
        if has_dates or is_boolean or self._has_known_meaning(title):
            return not (self._has_direction() and all(map(str.isdecimal, profile.counts)) and len(profile.counts) == 1)
        if _NAME_TITLE.search(name) or (profile.has_names and not is_type and len(profile.counts) > 1):
            return False
        kinds = sum(consists_of(value, known.PAYMENT_WORDS | known.REFUND_WORDS) for value in wordings)
        is_explained = is_type or 2 * kinds > len(wordings) or profile.has_amounts or profile.has_names
        is_explained |= not known.DESCRIPTIVE_TITLE_WORDS.isdisjoint(name.split())
        # A status repeats, and a mark in only some rows is a word or two.
        is_explained |= len(wordings) == profile.row_count > 2
        is_explained |= "" in wordings and all(map(_DETAILS.search, filter(None, profile.counts)))
        return not self._has_direction() or (1 < len(wordings) <= _KINDS_MAX and not is_explained)

    def _has_known_meaning(self, title: str) -> bool:
        """Return whether the mapping, the title or one of a few values speaks of a status, a side or a unit."""
        table, profile, words = self._table, self._profiles[title], split_words(self._get_name(title))
        values = [*filterfalse(WORDLESS_ID.fullmatch, profile.counts)] if len(profile.wordings) <= STATUSES_MAX else []
        words += (word for value in values for word in split_words(value))
        sides = filter(find_sign, () if table.direction is Direction.SIDE else values)
        return (
            title in (*table.decisions.skipped, *table.decisions.kept)
            or self._has_event_title(title)
            or not (known.MEASURE_WORDS | _UNIT_WORDS - {"k"} | known.BALANCE_TITLE_WORDS).isdisjoint(words)
            or any(known.mentions_status(value, table.kind) or is_true(value) > value.isdecimal() for value in values)
            or not all(self._is_explained_by_sign(side, self._tallies[title][side]) for side in sides)
            or (len(values) == 1 and bool(find_title_currency(*values) or known.REFUND_WORDS.intersection(words)))
        )

    def _has_direction(self) -> bool:
        """Return whether the amounts or their sides show which way each row's money moves."""
        has_signs = self._negatives and (self._positives or self._table.is_only_compared)
        return self._table.direction is not Direction.SIGN or bool(has_signs)

    def _is_file_label(self, title: str) -> bool:
        """Return whether a column has one text, such as a company's name, that gives no side, unit or known status."""
        profile, name = self._profiles[title], self._get_name(title)
        words = split_words(f"{name} {(value := next(iter(profile.counts)))}")
        is_text = sum(map(str.isalpha, value)) > 1 and is_set(value) and not any(map(find_sign, words))
        if not (is_text and profile.counts[value] == profile.row_count > 2) or self._has_known_meaning(title):
            return False
        is_cash = self._table.kind is RowKind.PAYROLL and (known.CHANNEL_WORDS - known.PAY_WORDS).intersection(words)
        is_kind = is_cash or known.KIND_TITLE_WORDS.intersection(split_words(name))
        return not is_kind and self._has_direction() and _has_evident_unit(self._table)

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
        profile, is_payroll = self._profiles[title], table.kind is RowKind.PAYROLL
        has_names = doubt.values[CATEGORIES_MAX:] or (
            not is_payroll and (profile.has_names or doubt.values[STATUSES_MAX:])
        )
        if doubt.subject is _Subject.OTHER and has_names and not (profile.has_dates or self._has_event_title(title)):
            yield f"{format_rule('keep', title)}  # if it only describes the rows; otherwise list values in `skip`"
            return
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
        table, counts, name = self._table, self._profiles[title].counts, self._get_name(title)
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
        is_sparse = unset and (len(counts) > CATEGORIES_MAX or profile.has_amounts)
        has_events = any(map(is_set, values)) and (profile.has_dates or is_sparse or _names_exception(name))
        if doubt.subject is _Subject.OTHER and has_events:
            yield f"{format_rule('skip', title)}  # to leave out the rows in which the column is set"
            yield f"{format_rule('keep', title)}  # or this line, to book all rows"
            if unset:
                yield f"# To leave out the other rows, write the second line and {format_list('skip', unset)}"
            return
        condition = "amounts are in the account's currency" if doubt.subject is _Subject.CURRENCY else "rows count"
        yield f"{format_list('skip', values)}  # list only the values whose rows must be left out"
        yield f"{format_list('keep', values)}  # list only the values whose {condition} as they are"
        if doubt.subject is _Subject.OTHER:
            yield f"# If the column only describes the rows, write {format_rule('keep', title)}"
        can_turn = table.direction in (Direction.SIGN, Direction.ACCOUNTS) and table.kind is not RowKind.ACCOUNTS
        if any(consists_of(value, known.MINOR_TITLE_WORDS) for value in values):
            yield from (f"{line}  # needed too, for minor units" for *_, line in table.amount_titles if line)
        elif doubt.subject is _Subject.OTHER and can_turn and len(counts) <= STATUSES_MAX and "" not in counts:
            # Between two accounts, a word such as `deposit` does not say whether they are listed in the right order.
            sides = {-1: "debit", 0: "?", 1: "credit"} if table.direction is Direction.SIGN else {}
            names = {value: sides.get(find_sign(value), "?") for value in counts}
            pairs = (f'{quote_toml(value, is_key=True)} = "{name}"' for value, name in names.items())
            yield '# If the column gives the direction, write this instead, with "debit" or "credit" for each "?":'
            yield from table.side_lines
            yield f"side = {{ column = {quote_toml(title)}, values = {{ {', '.join(pairs)} }} }}"
