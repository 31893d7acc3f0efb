"""The accountant's replicated settings: the chart of accounts and the period lock.

Each setting has a version, and a group adopts only a higher version. Repeated and reordered changes are therefore
harmless, and a restore can give every group the newest value. Both settings need format level 11.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, Literal, TypeAlias

import msgspec

from engine.core.business_days import NO_CLOSED_DAY, ClosedDay, format_day_ordinal

CHART_DEPTH_MAX: Final = 8
"""The most levels of parents and children in a chart."""

NUMBER_CHARACTERS_MAX: Final = 32
ACCOUNT_NUMBER: Final = re.compile(r"[0-9][0-9A-Za-z./-]*")
"""The form of an account number. It starts with a digit, so that no spreadsheet takes it for a formula."""

AccountType: TypeAlias = Literal["", "asset", "liability", "equity", "income", "expense"]
"""The section of the financial statements that lists a code. The empty text stands for a code without a type."""
DEBIT_TYPES: Final = ("asset", "expense")
RESULT_TYPES: Final = ("income", "expense")


class ChartCode(msgspec.Struct, frozen=True, array_like=True):
    """One account code in the chart of accounts."""

    code: int
    name: str = ""
    type: AccountType = ""
    normal: Literal["", "debit", "credit"] = ""
    """The side on which the accounts normally have their balance. `complete_chart` replaces the empty text."""
    parent: int | None = None


class CodeDetails(msgspec.Struct, frozen=True, array_like=True):
    """The fields of an account code that need log record version 23."""

    code: int
    number: str = ""
    """The account number that people use in place of the code, or empty."""
    closing: bool | None = None
    """Whether the chains that touch this equity code are closing entries, or None if the chart does not say."""


class Chart(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A cluster's chart of accounts. No ledger rule reads it."""

    version: int = 0
    codes: tuple[ChartCode, ...] = ()
    """The output of `complete_chart`."""
    details: tuple[CodeDetails, ...] | msgspec.UnsetType = msgspec.UNSET
    """The details of the codes that have any, in order. The field is unset if there are none."""

    @property
    def needs_record_23(self) -> bool:
        """Whether this chart has fields that log record 23 has added."""
        return bool(self.details)

    def map_details(self) -> dict[int, CodeDetails]:
        """Return the details of every code in the chart."""
        empty = {entry.code: CodeDetails(entry.code) for entry in self.codes}
        return empty | {details.code: details for details in self.details or ()}


class PeriodLock(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The days in which no transfer may be dated."""

    version: int = 0
    through: ClosedDay = NO_CLOSED_DAY
    """The last locked day with its last nanosecond, or `NO_CLOSED_DAY`. All earlier days are locked too."""


class Books(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A cluster's chart of accounts and period lock. Every group logs its own copy."""

    chart: Chart = Chart()
    lock: PeriodLock = PeriodLock()


class SetChart(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set chart"):
    """A logged change that replaces the chart of accounts if the new chart has a higher version."""

    chart: Chart


class SetPeriodLock(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set period lock"):
    """A logged change that locks or unlocks days if the new lock has a higher version."""

    lock: PeriodLock


BooksChange: TypeAlias = SetChart | SetPeriodLock


def build_chart(version: int, codes: Iterable[ChartCode], details: Iterable[CodeDetails] = ()) -> Chart:
    """Complete a chart, and drop the details that say nothing. Raises ValueError if the chart is invalid."""
    by_code = {entry.code: entry for entry in details}
    completed = complete_chart(codes, {code: entry.number for code, entry in by_code.items()})
    numbers, stated = set[str](), list[CodeDetails]()
    for entry in completed:
        own = by_code.get(entry.code, CodeDetails(entry.code))
        if not ACCOUNT_NUMBER.fullmatch(number := own.number or str(entry.code)) or len(number) > NUMBER_CHARACTERS_MAX:
            raise ValueError(
                f"the account number {number[:40]!r} must start with a digit, and have up to "
                f"{NUMBER_CHARACTERS_MAX} letters, digits, dots, hyphens and slashes"
            )
        if number in numbers:
            raise ValueError(f"two codes have the account number {number}")
        if own.closing is not None and entry.type != "equity":
            raise ValueError(f"{number} has `closing`, but only an equity code can receive closing entries")
        numbers.add(number)
        own = CodeDetails(entry.code, "" if number == str(entry.code) else number, own.closing)
        stated += [own] if own.number or own.closing is not None else []
    return Chart(version, completed, tuple(stated) or msgspec.UNSET)


def find_reclassified_codes(before: Chart, after: Chart) -> list[int]:
    """Return the codes whose amounts a new chart would move within the statements of past periods.

    A new type for a code without one does not count, and neither does a first `closing`, because reports call the
    statements incomplete until the chart has them.
    """
    entries, old_details, new_details = (
        {entry.code: entry for entry in after.codes},
        *map(Chart.map_details, (before, after)),
    )
    return [
        old.code
        for old in before.codes
        if old.type
        and (
            (new := entries.get(old.code)) is None
            or (new.type, new.normal) != (old.type, old.normal)
            or old_details[old.code].closing not in (None, new_details[old.code].closing)
        )
    ]


def complete_chart(codes: Iterable[ChartCode], numbers: Mapping[int, str] = {}) -> tuple[ChartCode, ...]:
    """Return the codes in order, with inherited types and default sides.

    Raises ValueError if they conflict. The message names a code by its account number in `numbers`, if it has one.
    """
    by_code = dict[int, ChartCode]()
    for entry in codes:
        if by_code.setdefault(entry.code, entry) is not entry:
            raise ValueError(f"code {entry.code} is listed twice")
    return tuple(_complete_code(by_code[code], by_code, numbers) for code in sorted(by_code))


def _complete_code(entry: ChartCode, by_code: Mapping[int, ChartCode], numbers: Mapping[int, str]) -> ChartCode:
    def name(own: ChartCode) -> str:
        return f"code {numbers.get(own.code) or own.code}"

    lineage = [entry]
    while (parent := lineage[-1].parent) is not None:
        if parent not in by_code:
            raise ValueError(f"{name(lineage[-1])} has the parent {parent}, which is not in the chart")
        if len(lineage) == CHART_DEPTH_MAX:
            raise ValueError(f"the parents of {name(entry)} form a loop, or more than {CHART_DEPTH_MAX} levels")
        lineage.append(by_code[parent])
    root = lineage[-1]
    if entry.type not in ("", root.type):
        raise ValueError(
            f"{name(entry)} has the type {entry.type}, but is listed under {name(root)}, which has "
            f"{f'the type {root.type}' if root.type else 'no type'}"
        )
    normal = entry.normal or ("debit" if root.type in DEBIT_TYPES else "credit")
    return ChartCode(entry.code, entry.name, root.type, normal, entry.parent)


def apply_books_change(books: Books, change: BooksChange, time_ns: int) -> Books:
    """Return the settings after a change at `time_ns`. An outdated or invalid change leaves them as they are.

    A group locks only days that have ended by its own time, because it could otherwise still book into those days.
    """
    if isinstance(change, SetPeriodLock):
        is_valid = change.lock.version > books.lock.version and 0 <= change.lock.through.cut_ns < time_ns
        return Books(books.chart, change.lock) if is_valid else books
    chart = change.chart
    try:
        is_valid = (
            chart.version > books.chart.version
            and build_chart(chart.version, chart.codes, chart.details or ()) == chart
        )
    except ValueError:
        return books
    return Books(change.chart, books.lock) if is_valid else books


def merge_books(copies: Iterable[Books]) -> Books:
    """Return the newest chart and the newest lock among the groups' copies. The earlier copy wins a tie."""
    candidates = [*copies, Books()]
    chart = max((books.chart for books in candidates), key=lambda chart: chart.version)
    return Books(chart, max((books.lock for books in candidates), key=lambda lock: lock.version))


def plan_books_changes(before: Books, after: Books) -> list[BooksChange]:
    """Return the changes that give a group those parts of `after` that are newer than its own."""
    changes: list[BooksChange] = [SetChart(after.chart)] if after.chart.version > before.chart.version else []
    return [*changes, SetPeriodLock(after.lock)] if after.lock.version > before.lock.version else changes


def encode_books(books: Books) -> bytes:
    """Encode the chart and the lock as msgpack for other nodes and routers."""
    return msgspec.msgpack.encode(books)


def decode_books(data: bytes) -> Books:
    """Decode the output of `encode_books`. Empty input, which older engines send, gives the default value."""
    return msgspec.msgpack.decode(data, type=Books) if data else Books()


def describe_books(books: Books) -> dict[str, str]:
    """Return the lock and each code of the chart as text, keyed by setting name. Unset values are omitted."""
    details = books.chart.map_details()
    descriptions = {
        f"account code {entry.code}": _describe_code(entry, details[entry.code]) for entry in books.chart.codes
    }
    if books.lock.version:
        day = books.lock.through.day
        descriptions["locked through"] = format_day_ordinal(day) if day else "no day"
    return descriptions


def _describe_code(entry: ChartCode, details: CodeDetails) -> str:
    parent = "" if entry.parent is None else f"under {entry.parent}"
    number = details.number and f"number {details.number}"
    closing = {None: "", True: "closing entries", False: "no closing entries"}[details.closing]
    return ", ".join(filter(None, (entry.name, entry.type, entry.normal, parent, number, closing)))
