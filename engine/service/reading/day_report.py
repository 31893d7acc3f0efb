"""ReportDay: builds this group's part of the report for a closed business day."""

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

# The ages of the reservations that were open when a business day ended.

T = TypeVar("T")

NAMES_AT_ONCE: Final = 4096
"""Maximum ids that one job on the apply thread looks up, because posts wait while the job runs."""
_REPLACED: Final = "this replica is installing a snapshot: retry shortly"


async def reservation_ages(
    replica: Replica,
    statements: Statements,
    still_open: npt.NDArray[np.uint64],
    within: tuple[int, int],
    deadline_s: float,
) -> list[tuple[int, int]]:
    """Count the reservations that this group decided and that were open at a day's cutoff, as (minimum age in days,
    count) pairs.

    `bounds` is (the cutoff in ns, the journal position at which to stop reading). `still_open` holds the positions of
    the reservations that were still open at that journal position. Raises `CallFailed`.
    """
    machine = replica.machine
    (cut_ns, end), position_chunks = within, [still_open]
    first = await _read_journal(statements, lambda journal: journal.position_behind(cut_ns))
    chunk: Followed | None = None
    while (
        chunk := await _read_journal(statements, partial(followed_after, after=chunk, first=first, end=end))
    ) is not None:
        for start in range(0, len(chunk.names), NAMES_AT_ONCE):
            ids: Words = chunk.names[start : start + NAMES_AT_ONCE]
            reserve_positions = await replica.read(AS_IT_IS, deadline_s, partial(machine.loader.positions_of, ids))
            position_chunks.append(
                reserve_positions[(reserve_positions >= 0) & (reserve_positions < first)].astype(np.uint64)
            )
    positions = np.concatenate(position_chunks)
    counts = await _read_journal(statements, lambda journal: ages_at(journal, machine.book, positions, cut_ns))
    return list(zip(AGES, counts, strict=True))


async def _read_journal(statements: Statements, job: Callable[[Journal], T]) -> T:
    """Run a job that reads the journal on a worker thread. Raises `CallFailed` while a snapshot is being installed."""

    def read(store: Store) -> tuple[T]:
        return (job(store.journal),)

    result = await asyncio.to_thread(statements.read_store, read)
    if result is None:
        raise CallFailed(unavailable(Reason.NOT_READY, _REPLACED))
    return result[0]


# Shared by all reads of closed business days: looking up the day, and waiting until all of its transfers are decided.


def closed_day(days: Days, text: str, field: str) -> ClosedDay:
    """Look up a closed day by its ISO date. Raises `CallFailed` if the day is not closed."""
    ordinal = day_of(text, field)
    for day in days.closed:
        if day.day == ordinal:
            return day
    last = f"the last closed day is {day_text(days.closed[-1].day)}" if days.closed else "no day is closed yet"
    message = f"{day_text(ordinal)} is not closed ({last}): see `posting-engine day list`"
    raise CallFailed(refused(Reason.DAY_NOT_CLOSED, message)._replace(field=field))


async def until_decided(replica: Replica, until_ns: int, deadline_s: float) -> None:
    """Wait until every transaction that this group prepared up to `until_ns` has ended, because its coordinator may
    have decided it before that time.

    On a timeout, raises `CallFailed` with the group that it was waiting for.
    """
    open_transactions = await replica.read(AS_IT_IS, deadline_s, lambda: reserved_until(replica.machine.book, until_ns))
    await replica.chains_ended.ended(open_transactions, deadline_s)


async def report_day(
    replica: Replica, statements: Statements, request: ReportDayRequest, deadline_s: float
) -> ReportDayResponse:
    """Serve ReportDay for this group. Raises `CallFailed`, for example if this group has not closed the day."""
    if request.groups and replica.place.group not in request.groups:
        return ReportDayResponse()
    settings = await replica.read(Consistency(), deadline_s, replica.settings)
    day = closed_day(settings.days, request.date, "date")
    known_at = closed_day(settings.days, request.known_at, "known_at") if request.known_at else day
    if known_at.day < day.day:
        message = f"{day_text(day.day)} was not over on {day_text(known_at.day)}: name a later day, or none"
        raise CallFailed(refused(Reason.DAY_NOT_CLOSED, message)._replace(field="known_at"))
    earlier_days = [NEVER, *(closed for closed in settings.days.closed if closed.day < day.day)]
    window = Window(earlier_days[-1], day, known_at)
    await until_decided(replica, known_at.cut_ns, deadline_s)
    accounts, reserved = await _copied(replica, day, deadline_s)
    read = partial(_read, replica=replica, settings=settings, accounts=accounts, window=window)
    report: GroupDay = await statements.read_views(None, known_at.cut_ns, Consistency(), deadline_s, read)
    ages = await reservation_ages(replica, statements, reserved, (day.cut_ns, accounts.position), deadline_s)
    report.open_reservations.extend(ReservationAge(days=days, count=count) for days, count in ages if count)
    return ReportDayResponse(groups=[report])


async def _copied(replica: Replica, day: ClosedDay, deadline_s: float) -> tuple[Accounts, npt.NDArray[np.uint64]]:
    """Copy the accounts, and the positions of the open reservations that were made before the day's cutoff.

    The copy is made in small jobs, because posts wait while a job runs. Changes between the jobs can be reconstructed
    from the journal, up to the position of the last account chunk.
    """
    reserved, parts, is_last = list[npt.NDArray[np.uint64]](), list[Accounts](), False
    while not is_last:
        find_open = partial(still_open, replica.machine.book, day.cut_ns, len(reserved) * HOLDS_AT_ONCE)
        positions, is_last = await replica.read(AS_IT_IS, deadline_s, find_open)
        reserved.append(positions)
    while not parts or len(parts[-1].posted) == ACCOUNTS_AT_ONCE:
        copy = partial(accounts_of, replica.machine.book, len(parts) * ACCOUNTS_AT_ONCE)
        parts.append(await replica.read(AS_IT_IS, deadline_s, copy))
    return joined_accounts(parts), np.concatenate(reserved)


def _read(
    _: Views, _until_ns: int, replica: Replica, settings: Settings, accounts: Accounts, window: Window
) -> GroupDay:
    """Compute the day's totals. Runs on a statement thread, while the store cannot be replaced."""
    journal = replica.machine.store.journal
    day, book = window.day, replica.machine.book
    closing, ledgers = _closing(journal, settings, window)
    ledger_numbers = [ledger.ledger for ledger in ledgers]
    totals = day_books(journal, book, accounts, window, ledger_numbers, book.first_own_position)
    is_own = book.tells(closing.header.first_position)
    late, late_count = _items(journal, totals.late)
    later, later_count = _items(journal, totals.later)
    return GroupDay(
        group=replica.place.group,
        begin=window.before.cut_ns,
        cut=day.cut_ns,
        log_index=closing.header.log_index if is_own else 0,
        state_hash=closing.header.hash if is_own else b"",
        lines=map(_line, totals.lines),
        counts=_counts(totals.counts),
        late=late,
        late_count=late_count,
        later=later,
        later_count=later_count,
        ledgers=[LedgerMessage(ledger=ledger.ledger, code=ledger.code, scale=ledger.scale) for ledger in ledgers],
        duplicates=totals.duplicates.transfers,
        duplicates_partial=totals.duplicates.is_partial,
    )


def _counts(found: Mapping[tuple[int, int, int], int]) -> list[DayCount]:
    """Return transfer counts by kind and outcome, each broken down by ledger."""
    return [
        DayCount(
            kind=cast("TransferKind", 0 if kind == Kind.EXPIRE else kind),
            outcome=cast("OutcomeMessage", outcome),
            count=sum(counts.values()),
            ledgers=[LedgerCount(ledger=ledger, count=count) for ledger, count in counts.items() if ledger],
        )
        for (kind, outcome), entries in groupby(sorted(found.items()), lambda entry: entry[0][:2])
        for counts in [{ledger: count for (_, _, ledger), count in entries}]
    ]


def _closing(journal: Journal, settings: Settings, window: Window) -> tuple[Block, tuple[Ledger, ...]]:
    """Return the journal block that closed the reported day, and the ledgers as of the close of the `known_at` day."""
    closing_block = None
    for block, settings_after in settings_behind(journal, (0, *settings.changes)):
        if closing_block is None and window.day in settings_after.days.closed[-1:]:
            closing_block = block
        if closing_block is not None and window.known in settings_after.days.closed[-1:]:
            return closing_block, settings_after.ledgers
    raise CallFailed(
        refused(Reason.DAY_NOT_CLOSED, "the journal is missing the record that closed the day: run `verify`")
    )


def _items(journal: Journal, positions: npt.NDArray[np.uint64]) -> tuple[list[LateTransfer], int]:
    """Return the first `ITEMS_MAX` transfers at `positions` that this group decided, and the total number of them."""
    rows = journal.rows_at(positions)
    rows = rows[np.isin(steps_of_rows(rows), DECIDED)]
    transfers = [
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
    return transfers, len(rows)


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
