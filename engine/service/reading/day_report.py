"""ReportDay: this group's part of a closed business day."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from itertools import groupby
from typing import Final, TypeVar, cast

import numpy as np
import numpy.typing as npt

from engine.core.business_days import NEVER, ClosedDay, Days, day_text
from engine.core.record_objects import unpack
from engine.core.records import Kind, Words
from engine.core.settings import Ledger, Settings
from engine.rpc.faults import CallFailed, Reason, refused, unavailable
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.reading.statements import Statements
from engine.service.replica import Replica
from engine.settings.days import day_of
from engine.storage.cross_group.open_transactions import reserved_until
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import steps_of_rows
from engine.storage.store import Store
from engine.storage.sums.day_reservations import AGES, HOLDS_AT_ONCE, Followed, ages_at, followed_after, still_open
from engine.storage.sums.day_totals import (
    ACCOUNTS_AT_ONCE,
    DECIDED,
    ITEMS_MAX,
    Accounts,
    Line,
    Window,
    accounts_of,
    day_books,
    joined_accounts,
)
from engine.storage.sums.settings_changes import settings_behind
from engine.storage.views.views import Views
from postingengine.amounts import int128, uint128
from postingengine.v1.day_report_pb2 import (
    DayCount,
    DayLine,
    GroupDay,
    LateTransfer,
    LedgerCount,
    ReportDayRequest,
    ReportDayResponse,
    ReservationAge,
)
from postingengine.v1.outcome_pb2 import Outcome as OutcomeMessage
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Consistency
from postingengine.v1.types_pb2 import Ledger as LedgerMessage

# How old the reservations were that were open when a business day ended.

T = TypeVar("T")

NAMES_AT_ONCE: Final = 4096
"""Ids that the apply thread looks up while posts wait."""
_REPLACED: Final = "this replica is taking over a snapshot: ask again"


async def reservation_ages(
    replica: Replica,
    statements: Statements,
    still_open: npt.NDArray[np.uint64],
    within: tuple[int, int],
    deadline_s: float,
) -> list[tuple[int, int]]:
    """Return how many reservations this group had decided that were open at a cut, by least days of age.

    still_open: positions of those that nothing ended yet, as they were when the journal ended where it is read to.
    within: the cut, in ns, and that position. Raises `CallFailed`."""
    machine = replica.machine
    (cut_ns, end), found = within, [still_open]
    first = await _read_journal(statements, lambda journal: journal.position_behind(cut_ns))
    piece: Followed | None = None
    while (
        piece := await _read_journal(statements, partial(followed_after, after=piece, first=first, end=end))
    ) is not None:
        for start in range(0, len(piece.names), NAMES_AT_ONCE):
            names: Words = piece.names[start : start + NAMES_AT_ONCE]
            at = await replica.read(AS_IT_IS, deadline_s, partial(machine.loader.positions_of, names))
            found.append(at[(at >= 0) & (at < first)].astype(np.uint64))
    positions = np.concatenate(found)
    counts = await _read_journal(statements, lambda journal: ages_at(journal, machine.book, positions, cut_ns))
    return list(zip(AGES, counts, strict=True))


async def _read_journal(statements: Statements, job: Callable[[Journal], T]) -> T:
    """Read the journal on a thread of its own."""

    def read(store: Store) -> tuple[T]:
        return (job(store.journal),)

    found = await asyncio.to_thread(statements.read_store, read)
    if found is None:
        raise CallFailed(unavailable(Reason.NOT_READY, _REPLACED))
    return found[0]


# What reads about closed business days have in common: which day is meant, and whether all of it is decided.


def closed_day(days: Days, text: str, field: str) -> ClosedDay:
    """Return a closed day; raises `CallFailed` for another."""
    wanted = day_of(text, field)
    for one in days.closed:
        if one.day == wanted:
            return one
    last = f"the last one that is, is {day_text(days.closed[-1].day)}" if days.closed else "none is"
    message = f"{day_text(wanted)} is not closed, {last}: see `posting-engine day list`"
    raise CallFailed(refused(Reason.DAY_NOT_CLOSED, message)._replace(field=field))


async def until_decided(replica: Replica, until_ns: int, deadline_s: float) -> None:
    """Return once nothing that was reserved here until then waits for another group: that may have decided it in time.
    Raises `CallFailed`, naming that group."""
    opened = await replica.read(AS_IT_IS, deadline_s, lambda: reserved_until(replica.machine.book, until_ns))
    await replica.chains_ended.ended(opened, deadline_s)


async def report_day(
    replica: Replica, statements: Statements, request: ReportDayRequest, deadline_s: float
) -> ReportDayResponse:
    """Report a day; raises `CallFailed`, also where it is not closed here."""
    if request.groups and replica.place.group not in request.groups:
        return ReportDayResponse()
    settings = await replica.read(Consistency(), deadline_s, replica.settings)
    day = closed_day(settings.days, request.date, "date")
    known = closed_day(settings.days, request.known_at, "known_at") if request.known_at else day
    if known.day < day.day:
        message = f"{day_text(day.day)} was not over on {day_text(known.day)}: name a later day, or none"
        raise CallFailed(refused(Reason.DAY_NOT_CLOSED, message)._replace(field="known_at"))
    before = [NEVER, *(one for one in settings.days.closed if one.day < day.day)]
    window = Window(before[-1], day, known)
    await until_decided(replica, known.cut_ns, deadline_s)
    accounts, reserved = await _copied(replica, day, deadline_s)
    read = partial(_read, replica=replica, settings=settings, accounts=accounts, window=window)
    found: GroupDay = await statements.read_views(None, known.cut_ns, Consistency(), deadline_s, read)
    ages = await reservation_ages(replica, statements, reserved, (day.cut_ns, accounts.position), deadline_s)
    found.open_reservations.extend(ReservationAge(days=days, count=count) for days, count in ages if count)
    return ReportDayResponse(groups=[found])


async def _copied(replica: Replica, day: ClosedDay, deadline_s: float) -> tuple[Accounts, npt.NDArray[np.uint64]]:
    """Copy the positions of reservations made until the day's end that are open, then the accounts: a little at a time,
    as posts wait meanwhile. Whatever changes in between, the journal has until the accounts' last position."""
    reserved, parts, is_last = list[npt.NDArray[np.uint64]](), list[Accounts](), False
    while not is_last:
        look = partial(still_open, replica.machine.book, day.cut_ns, len(reserved) * HOLDS_AT_ONCE)
        found, is_last = await replica.read(AS_IT_IS, deadline_s, look)
        reserved.append(found)
    while not parts or len(parts[-1].posted) == ACCOUNTS_AT_ONCE:
        copy = partial(accounts_of, replica.machine.book, len(parts) * ACCOUNTS_AT_ONCE)
        parts.append(await replica.read(AS_IT_IS, deadline_s, copy))
    return joined_accounts(parts), np.concatenate(reserved)


def _read(
    _: Views, _until_ns: int, replica: Replica, settings: Settings, accounts: Accounts, window: Window
) -> GroupDay:
    """Add the day up. On a thread of the statements', while the store keeps its place."""
    journal = replica.machine.store.journal
    day, book = window.day, replica.machine.book
    closing, ledgers = _closing(journal, settings, window)
    numbers = [one.ledger for one in ledgers]
    books = day_books(journal, book, accounts, window, numbers, book.first_own_position)
    is_own = book.tells(closing.header.first_position)
    late, late_count = _items(journal, books.late)
    later, later_count = _items(journal, books.later)
    return GroupDay(
        group=replica.place.group,
        begin=window.before.cut_ns,
        cut=day.cut_ns,
        log_index=closing.header.log_index if is_own else 0,
        state_hash=closing.header.hash if is_own else b"",
        lines=map(_line, books.lines),
        counts=_counts(books.counts),
        late=late,
        late_count=late_count,
        later=later,
        later_count=later_count,
        ledgers=[LedgerMessage(ledger=one.ledger, code=one.code, scale=one.scale) for one in ledgers],
        duplicates=books.duplicates.transfers,
        duplicates_partial=books.duplicates.is_partial,
    )


def _counts(found: Mapping[tuple[int, int, int], int]) -> list[DayCount]:
    """Return counts by kind and outcome, each with those of the ledgers."""
    return [
        DayCount(
            kind=cast("TransferKind", 0 if kind == Kind.EXPIRE else kind),
            outcome=cast("OutcomeMessage", outcome),
            count=sum(counts.values()),
            ledgers=[LedgerCount(ledger=ledger, count=count) for ledger, count in counts.items() if ledger],
        )
        for (kind, outcome), alike in groupby(sorted(found.items()), lambda one: one[0][:2])
        for counts in [{ledger: count for (_, _, ledger), count in alike}]
    ]


def _closing(journal: Journal, settings: Settings, window: Window) -> tuple[Block, tuple[Ledger, ...]]:
    """Return the block of the record that closed a day, and the ledgers as they were when the day until which later
    bookings are told was closed."""
    found = None
    for block, behind in settings_behind(journal, (0, *settings.changes)):
        if found is None and window.day in behind.days.closed[-1:]:
            found = block
        if found is not None and window.known in behind.days.closed[-1:]:
            return found, behind.ledgers
    raise CallFailed(refused(Reason.DAY_NOT_CLOSED, "the journal lacks the record that closed the day: run `verify`"))


def _items(journal: Journal, positions: npt.NDArray[np.uint64]) -> tuple[list[LateTransfer], int]:
    """Return transfers that this group decided, the first ones, and how many there are."""
    rows = journal.rows_at(positions)
    rows = rows[np.isin(steps_of_rows(rows), DECIDED)]
    found = [
        LateTransfer(
            id=event.id,
            kind=cast("TransferKind", event.kind),
            debit_account=event.debit,
            credit_account=event.credit,
            ledger=event.ledger,
            amount=uint128(event.amount),
            code=event.code,
            effective_at=event.effective_at,
            timestamp=event.timestamp,
        )
        for event in unpack(rows[:ITEMS_MAX].tobytes())
    ]
    return found, len(rows)


def _line(one: Line) -> DayLine:
    return DayLine(
        ledger=one.ledger,
        code=one.code or 0,
        in_transit=one.code is None,
        opening=int128(one.opening),
        debits=uint128(one.debits),
        credits=uint128(one.credits),
        closing=int128(one.closing),
        later=int128(one.later),
    )
