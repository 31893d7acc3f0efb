"""Converts the lines of a general ledger's journal entries to chains of transfers.

The debits and credits of an entry are paired in the order of their lines. For example, an entry that debits wages 100
and credits Ann 80 and taxes 20 becomes two linked transfers from wages: 80 to Ann, and 20 to taxes.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Final, NamedTuple

from engine.core.bounds import CHAIN_LEGS_MAX
from engine.core.settings import Ledger
from operations.common.values import format_amount
from operations.files.csv_tables import SIGN_BY_SIDE
from operations.files.errors import MatchingError
from operations.history_import.cells import AmountColumn, choose_values, require_no_total, require_unformatted_ids
from operations.history_import.mapping import METADATA_PREFIX, Layout, Source
from operations.history_import.rows import AccountDirectory
from operations.history_import.tables import Chunk, FileFormats, Table
from postingengine.common.ids import NAME_PREFIX

_COPIED_FIELDS: Final = ("booked_at", "value_date", "code", "reference", "force", "description")
_LEG_FIELDS: Final = ("id", "debit", "credit", "amount_minor", "linked")


class EntryLine(NamedTuple):
    """One line of a journal entry."""

    line: int
    entry: str
    account: str
    account_id: bytes
    ledger: Ledger
    debit: int
    credit: int
    """The amounts are in minor units, and not negative."""
    cells: tuple[str, ...]
    """The cells of `EntryConverter.fields`."""


class Leg(NamedTuple):
    """A transfer between two lines of an entry."""

    debit: EntryLine
    credit: EntryLine
    amount: int


class EntryConverter:
    """Converts one file of entries. Its methods raise `ValueError` for a bad line or entry."""

    def __init__(self, table: Table, formats: FileFormats, directory: AccountDirectory) -> None:
        """Prepare the conversion. Raises `MatchingError` if the file does not say which amounts are debits."""
        sources, self._directory = table.layout.sources, directory
        self._has_two_columns = table.layout.has_two_amounts
        if not self._has_two_columns and "side" not in sources:
            raise MatchingError(
                "a positive amount could be a debit or a credit: map the column that says which as `side`, or write "
                'side = { value = "debit" } or side = { value = "credit" } under [entries] in --mapping'
            )
        amount_fields = ("debit", "credit") if self._has_two_columns else ("amount",)
        self._amounts = [AmountColumn(table, field, formats) for field in amount_fields]
        self.fields = [field for field in _COPIED_FIELDS if field in sources]
        self.fields += [field for field in sources if field.startswith(METADATA_PREFIX)]
        self._layout = Layout(table.layout.kind, {field: Source(field) for field in (*_LEG_FIELDS, *self.fields)})

    def parse_lines(self, chunk: Chunk) -> list[EntryLine]:
        """Parse lines of any entries. By default, a negative amount counts for the other side."""
        require_unformatted_ids(chunk)
        if not all(chunk.read("account")) or not all(chunk.read("entry")):
            require_no_total(chunk)
        entries = chunk.read("entry")
        if any(time and not entry for entry, time in zip(entries, chunk.read("booked_at"), strict=True)):
            raise ValueError("the entry is empty: repeat the entry's id in each of its lines")
        accounts = self._directory.find_accounts(chunk.read("account"))
        self._directory.require_ledgers(chunk.read("ledger"), accounts, "account")
        ledgers = [self._directory.ledgers_by_number[number] for number in accounts["ledger"].tolist()]
        is_absolute = chunk.layout.negative_amounts == "absolute"
        if self._has_two_columns:
            debits, credits = (
                list(map(column.parse, [cell or "0" for cell in chunk.read(column.field)], ledgers, strict=True))
                for column in self._amounts
            )
            if is_absolute:
                debits, credits = list(map(abs, debits)), list(map(abs, credits))
        else:
            amounts = map(self._amounts[0].parse, chunk.read(self._amounts[0].field), ledgers, strict=True)
            amounts = map(abs, amounts) if is_absolute else amounts
            signs = choose_values(SIGN_BY_SIDE, chunk.read("side"), "side")
            debits, credits = [0] * len(signs), [amount * sign for amount, sign in zip(amounts, signs, strict=True)]
        sides = [
            (max(debit, 0) - min(credit, 0), max(credit, 0) - min(debit, 0))
            for debit, credit in zip(debits, credits, strict=True)
        ]
        columns = (
            chunk.lines,
            entries,
            chunk.read("account"),
            accounts["id"].tolist(),
            ledgers,
            *zip(*sides, strict=True),
        )
        return list(map(EntryLine, *columns, zip(*map(chunk.read, self.fields), strict=True), strict=True))

    def build_rows(self, lines: Sequence[EntryLine]) -> list[tuple[str, ...]]:
        """Return the cells of the transfers of one entry, for `build_chunk`."""
        entry, times = lines[0].entry, sorted({line.cells[0] for line in lines} - {""})
        if times[1:]:
            raise ValueError(
                f"the entry {entry!r} has the times {times[0]!r} and {times[1]!r}: give its lines one time"
            )
        legs = [leg for ledger in dict.fromkeys(line.ledger for line in lines) for leg in _pair_lines(lines, ledger)]
        if len(legs) > CHAIN_LEGS_MAX:
            raise ValueError(
                f"the entry {entry!r} needs {len(legs)} transfers: divide it into parts of {CHAIN_LEGS_MAX}"
            )
        legs = _fund_first(legs)
        return [
            (
                f"{NAME_PREFIX}{entry.removeprefix(NAME_PREFIX)}/{number}" if number > 1 else entry,
                *(leg.debit.account, leg.credit.account, str(leg.amount), "true" * (number < len(legs))),
                "".join(times),
                *(self._join_cells(leg, index) for index in range(1, len(self.fields))),
            )
            for number, leg in enumerate(legs, 1)
        ]

    def build_chunk(self, lines: Sequence[int], rows: Sequence[tuple[str, ...]]) -> Chunk:
        """Return transfers as if a file had them in these lines."""
        return Chunk(lines, dict(zip(self._layout.sources, zip(*rows, strict=True), strict=True)), self._layout)

    def _join_cells(self, leg: Leg, index: int) -> str:
        field = self.fields[index]
        cells = dict.fromkeys(filter(None, (leg.debit.cells[index], leg.credit.cells[index])))
        if len(cells) > 1 and field != "description" and not field.startswith(METADATA_PREFIX):
            raise ValueError(
                f"lines {leg.debit.line} and {leg.credit.line} become one transfer, but their {field} is "
                f"{' and '.join(map(repr, cells))}: make them equal, or map that column as metadata and set "
                f'{field} = {{ value = "" }}'
            )
        return " / ".join(cells)


def continue_entries(lines: Iterable[EntryLine]) -> Iterator[EntryLine]:
    """Add each line that has neither an entry nor a date to the previous entry, as GnuCash and many reports mean it."""
    entry = ""
    for line in lines:
        yield line if line.entry else line._replace(entry=entry)
        entry = line.entry or entry


def _pair_lines(all_lines: Sequence[EntryLine], ledger: Ledger) -> Iterator[Leg]:
    """Yield the transfers for an entry's lines in one ledger.

    A debit and a credit of the same account cancel out if they meet, because a transfer needs two accounts.
    """
    lines = [line for line in all_lines if line.ledger is ledger]
    debit_total, credit_total = sum(line.debit for line in lines), sum(line.credit for line in lines)
    if debit_total != credit_total:
        raise ValueError(
            f"the entry {lines[0].entry!r} debits {format_amount(debit_total, ledger.scale)} {ledger.code} but credits "
            f"{format_amount(credit_total, ledger.scale)}: look for a missing line, and keep an entry's lines together"
        )
    open_credits = deque((line, line.credit) for line in lines if line.credit)
    for line in lines:
        remaining = line.debit
        while remaining:
            partner, credit = open_credits.popleft()
            amount = min(remaining, credit)
            remaining -= amount
            if credit > amount:
                open_credits.appendleft((partner, credit - amount))
            if partner.account_id != line.account_id:
                yield Leg(line, partner, amount)


def _fund_first(legs: list[Leg]) -> list[Leg]:
    """Order an entry's transfers so that an account can pass on the money that it receives.

    The transfers keep the order of their lines, except that each waits for all credits to its payer. If the money
    moves in a circle, the first waiting transfer goes ahead.
    """
    open_credits = Counter(leg.credit.account_id for leg in legs)
    ready, waiting, ordered = list[int](), defaultdict[bytes, list[int]](list), dict[int, Leg]()
    for index, leg in enumerate(legs):
        (waiting[leg.debit.account_id] if leg.debit.account_id in open_credits else ready).append(index)
    unordered = (index for index in range(len(legs)) if index not in ordered)
    while len(ordered) < len(legs):
        if (index := heappop(ready) if ready else next(unordered)) not in ordered:
            ordered[index], payee = legs[index], legs[index].credit.account_id
            open_credits[payee] -= 1
            for funded in () if open_credits[payee] else waiting[payee]:
                heappush(ready, funded)
    return list(ordered.values())
