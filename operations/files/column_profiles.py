"""Summarizes the columns of a table in bounded memory, for the check of columns."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, repeat
from typing import Final, NamedTuple

from operations.files.cell_kinds import CellKind, classify_cell, is_set, is_true, list_unset
from operations.files.currencies import names_currency
from operations.files.dates import is_epoch_time
from operations.files.vocabulary import BALANCE_TITLE_WORDS, split_words

VALUES_MAX: Final = 1000
"""The number of distinct values that are counted per column, and of further values that differ in more than digits."""
CATEGORIES_MAX: Final = 24
"""More distinct numbers than this are no status codes, unless one of them fills most rows."""
STATUSES_MAX: Final = 8
"""More distinct values than this are no statuses if they hardly repeat."""
_NUMBERED_ID: Final = re.compile(r"(?=(?:\D*\d){3}).{6,}|\d{1,2}:\d\d.*|\d{5}")
WORDLESS_ID: Final = re.compile(
    r"\S+@\S+|[A-Z]{2}\d\d[A-Z\d ]{11,38}|[\da-fA-F-]{16,}"
    r"|(?:[a-z]{2,4}_)?(?=(?:[a-zA-Z]*\d+[a-zA-Z]){2})[a-zA-Z\d]{8,}"
)
"""Matches an email address, an IBAN or a random token, whose letters spell no word about the row."""
_NAME: Final = re.compile(r"(?!(?:.* )?[a-zß-öø-ÿа-я](?:\S{3}|\S*$))\S+ .+|(?=(?:\D*\d){6})[^a-z]*")
_PREFIX_LETTERS_MAX: Final = 3
_WITHOUT_DIGITS: Final = str.maketrans("", "", "0123456789")
_CONTRADICTION_WEIGHT: Final = 20
"""The number of confirming rows that outweigh a contradicting row, which rows out of order can produce by chance."""
_SAMPLE_ROWS_MIN: Final = 3
"""Fewer rows than this cannot show that a column's values never repeat."""


class RowBlock(NamedTuple):
    """Consecutive rows that would be booked."""

    lines: Sequence[int]
    columns: Mapping[str, Sequence[str]]


class ColumnProfile:
    """The counts of a column's first distinct values, and of the values that mean "not set"."""

    def __init__(self) -> None:
        self.counts, self.row_count, self._has_unset = Counter[str](), 0, False
        self._wordings = set[str]()
        """The values without their digits, so that `Failed 10:00` is counted after a thousand of `Settled 09:59`."""

    def add(self, cells: Sequence[str]) -> None:
        """Count the next cells."""
        self.row_count += len(cells)
        counts = Counter(cells)
        if not self.is_complete:
            new_values = [] if self._has_unset else list_unset(counts)
            self._has_unset |= bool(new_values)
            new_values += self._list_new_wordings(counts)
            counts = Counter({value: counts[value] for value in (counts.keys() & self.counts.keys()).union(new_values)})
        self.counts.update(counts)

    def _list_new_wordings(self, values: Collection[str]) -> list[str]:
        """Return one value for each wording that has not occurred since the column became incomplete."""
        wordings = "\0".join(values).translate(_WITHOUT_DIGITS).split("\0")
        if len(self._wordings) >= VALUES_MAX or self._wordings.issuperset(wordings):
            return []
        examples = {value.translate(_WITHOUT_DIGITS): value for value in values}
        new_values = [value for wording, value in examples.items() if wording not in self._wordings]
        self._wordings.update(examples)
        return new_values

    @property
    def is_complete(self) -> bool:
        """Whether all distinct values are counted."""
        return len(self.counts) < VALUES_MAX

    @property
    def has_amounts(self) -> bool:
        """Whether the column holds numbers, of which some have decimals."""
        kinds = {classify_cell(value.strip("$€£¥ ")) for value in islice(self.counts, CATEGORIES_MAX)}
        return CellKind.DECIMAL in kinds and not kinds & {CellKind.TEXT, CellKind.DATE}

    @property
    def is_flag(self) -> bool:
        """Whether the column says yes in some rows, and no or nothing in the others."""
        set_values = list(filter(is_set, self.counts))
        return 0 < len(set_values) < len(self.counts) and all(map(is_true, set_values))

    @property
    def has_dates(self) -> bool:
        """Whether all cells that are set are dates, or times since 1970 that fall between 2001 and 2033."""
        others = (value for value in self.counts if is_set(value) and classify_cell(value) is not CellKind.DATE)
        return all(value.startswith("1") and value[9:] and is_epoch_time(value) for value in others)

    @property
    def has_words(self) -> bool:
        """Whether the cells have other letters than those of random ids, or than one short prefix for all rows."""
        values = (value for value in self.counts if is_set(value) and not WORDLESS_ID.fullmatch(value))
        letters = {"".join(filter(str.isalpha, value)) for value in values}
        return len(letters) > 1 or any(len(prefix) > _PREFIX_LETTERS_MAX for prefix in letters)

    @property
    def is_free_text(self) -> bool:
        """Whether neither the first nor the last words of the filled cells divide the rows into a few classes.

        `Approved auth 8100` and `Declined ref 8101` are no free text, however many numbers there are.
        """
        first_words, last_words = Counter[str](), Counter[str]()
        for value, count in ((value, count) for value, count in self.counts.items() if is_set(value)):
            words = split_words(value) or [""]
            first_words[words[0]] += count
            last_words[words[-1]] += count
        rows = first_words.total()
        return all(
            (len(words) > CATEGORIES_MAX or (len(words) > STATUSES_MAX and 4 * len(words) >= 3 * rows))
            and 4 * max(words.values()) <= rows
            for words in (first_words, last_words)
        )

    def list_outliers(self) -> list[str]:
        """Return the values that have none of the words that most rows have, as `Salary` in `Salary Ann`."""
        rows = Counter(word for value, count in self.counts.items() for word in [*{*split_words(value)}] * count)
        usual_words = {word for word, count in rows.items() if 2 * count > self.counts.total()}
        return [value for value in self.counts if usual_words and usual_words.isdisjoint(split_words(value))]

    def list_non_names(self) -> list[str]:
        """Return the set values other than ids, numbers, and names of several words that do not start in lower case."""
        pattern = _NAME if self.has_words else re.compile(".{3,}")
        values = filter(is_set, self.counts)
        return [value for value in values if not (pattern.fullmatch(value) or WORDLESS_ID.fullmatch(value))]

    @property
    def has_names(self) -> bool:
        """Whether most values are names or ids."""
        has_figures = self.has_dates or self.has_amounts
        return not has_figures and 2 * len(self.list_non_names()) < sum(map(is_set, self.counts))

    @property
    def wordings(self) -> Counter[str]:
        """The number of rows per value without its digits. Short codes and empty cells count as they are."""
        wordings = Counter[str]()
        for value, count in self.counts.items():
            wordings[value.translate(_WITHOUT_DIGITS) if value[3:] else value] += count
        return wordings

    @property
    def is_data(self) -> bool:
        """Whether every row has a date, an id or an amount, and not one of a few codes.

        A few whole numbers are no data, because they can give a status, a currency or the scale of the amounts.
        A column that is set in only some rows is none, because it singles those rows out, as `replaced_by` does.
        """
        values = list(self.counts)
        return all(map(is_set, values)) and (self.has_dates or (not self.has_words and self._has_no_codes(values)))

    def _has_no_codes(self, values: Sequence[str]) -> bool:
        if len(values) > CATEGORIES_MAX:
            return 2 * max(self.counts.values()) <= self.row_count
        if self.has_amounts or len(values) == self.row_count > STATUSES_MAX:
            return True
        if len(values) < self.row_count:
            return all(sum(map(str.isdigit, value)) >= 8 for value in values)
        if all(_NUMBERED_ID.fullmatch(value) or WORDLESS_ID.fullmatch(value) for value in values):
            return True
        numbers = sorted(int(value) for value in values if value.isdecimal() and len(value) < 10)
        return len(numbers) == len(values) >= _SAMPLE_ROWS_MIN and numbers[-1] - numbers[0] == len(numbers) - 1


@dataclass(slots=True)
class ValueTally:
    """The rows that have one value in a column. Amounts are signed as they would be booked."""

    first_line: int = 0
    rows: int = 0
    total: int = 0
    positives: int = 0
    negatives: int = 0
    foreign_rows: int = 0
    """The number of rows whose account is not in the currency that the value names."""

    def add(self, line: int, cell: str, amount: int, currency: str) -> None:
        """Count a row. `currency` is that of its account, or empty."""
        self.first_line = self.first_line or line
        self.rows += 1
        self.total += amount
        self.positives += amount > 0
        self.negatives += amount < 0
        self.foreign_rows += bool(currency) and not names_currency(cell, currency)


class BalanceEvidence:
    """Finds the values whose rows changed a running balance by their amounts, and so were booked as they are read.

    The file may start with its oldest or its newest row, and may mix the rows of several accounts.
    """

    def __init__(self, balance_title: str, titles: Sequence[str], parse: Callable[[str], int | None]) -> None:
        """Prepare to verify the values in the columns `titles`. `parse` reads a cell in the unit of the amounts."""
        self._balance_title, self._titles, self._parse = balance_title, titles, parse
        # Any copy of the amounts equals the amount in the first row, as a balance that starts at zero does.
        self._confirmed_rows_min = 2 if BALANCE_TITLE_WORDS.isdisjoint(split_words(balance_title)) else 1
        self._last_rows: dict[Hashable, tuple[int, int, tuple[str, ...]]] = {}
        """The balance, the amount and the cells of each account's last row."""
        self._first_cells, self._row_count = list[tuple[str, ...]](), 0
        self._votes = [defaultdict[tuple[int, str], int](int) for _ in range(2)]
        """For each order of rows, the confirming minus the contradicting rows, by column number and value."""
        self._confirmed_rows, self._reversed_rows = [0, 0], [0, 0]

    def add(self, block: RowBlock, amounts: Sequence[int], accounts: Iterable[Hashable]) -> None:
        """Compare the next rows with their predecessors."""
        balances = map(self._parse, block.columns[self._balance_title])
        rows = zip(*(block.columns[title] for title in self._titles), strict=True) if self._titles else repeat(())
        self._row_count += len(amounts)
        for account, balance, amount, cells in zip(accounts, balances, amounts, rows, strict=False):
            if balance is None:
                self._vote(0, cells, amount, 0)
                self._vote(1, cells, amount, 0)
                continue
            if previous := self._last_rows.get(account):
                self._vote(0, cells, amount, balance - previous[0])
                self._vote(1, previous[2], previous[1], previous[0] - balance)
            elif balance == amount:
                self._vote(0, cells, amount, balance)
            else:
                self._first_cells.append(cells)
            self._last_rows[account] = balance, amount, cells

    def _vote(self, order: int, cells: tuple[str, ...], amount: int, change: int) -> None:
        """Count a row. Any other change than these three means only that rows are missing or out of order."""
        if amount and change in (amount, 0, -amount):
            votes = self._votes[order]
            self._confirmed_rows[order] += change == amount
            self._reversed_rows[order] += change == -amount
            for key in enumerate(cells):
                if key in votes or len(votes) < VALUES_MAX * len(cells):
                    votes[key] += 1 if change == amount else -_CONTRADICTION_WEIGHT

    def count_reversed_rows(self) -> int:
        """Return the number of rows that changed the balance the other way, or 0 if it is no running balance."""
        fits = zip(self._confirmed_rows, self._reversed_rows, strict=True)
        confirmed, reversed_rows = max(fits, key=lambda counts: (sum(counts), counts[0]))
        is_balance = 3 * (confirmed + reversed_rows) >= self._row_count
        return reversed_rows if is_balance and _CONTRADICTION_WEIGHT * reversed_rows >= confirmed else 0

    @property
    def confirms_all_rows(self) -> bool:
        """Whether at least two rows changed the balance by their amounts, as did all but each account's oldest row."""
        return max(self._confirmed_rows) >= max(2, self._row_count - len(self._first_cells))

    def list_confirmed(self, title: str) -> set[str]:
        """Return the confirmed values of a column, which are none unless the balance fits a third of all rows.

        An account's oldest row has no balance to compare with. Its value counts as confirmed if two other values are
        and none is contradicted, because the column is then no status.
        """
        order, number = int(self._confirmed_rows[1] > self._confirmed_rows[0]), self._titles.index(title)
        if 3 * self._confirmed_rows[order] < max(self._row_count, 3 * self._confirmed_rows_min):
            return set()
        votes = {value: count for (column, value), count in self._votes[order].items() if column == number}
        confirmed = {value for value, count in votes.items() if count > 0}
        if len(confirmed) == len(votes) > 1:
            oldest_rows = [row[2] for row in self._last_rows.values()] if order else self._first_cells
            confirmed.update(cells[number] for cells in oldest_rows)
        return confirmed
