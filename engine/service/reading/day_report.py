"""ReportDay: builds this group's part of the report for a closed business day."""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import groupby
from typing import Final, cast

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import ReservationEnd
from engine.core.business_days import NO_CLOSED_DAY, CalendarState, ClosedDay, format_day_ordinal
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind, Words
from engine.core.settings import Ledger, Settings
from engine.rpc.faults import CallFailed, Reason, refused
from engine.service.reading.account_sums import copy_accounts, wait_until_decided
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.settings.days import parse_day
from engine.settings.ledgers import ledger_messages
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.sums.account_copy import AccountTotalsCopy
from engine.storage.sums.day_reservations import (
    AGE_RANGE_DAYS,
    RESERVATIONS_PER_SCAN,
    SettledReservations,
    count_reservations_by_age,
    scan_open_reservations,
    scan_settled_reservations,
)
from engine.storage.sums.day_totals import (
    DECIDED_STEPS,
    LISTED_LATE_TRANSFERS_MAX,
    AccountCodeTotals,
    ReportWindow,
    compute_day_totals,
)
from engine.storage.sums.settings_changes import replay_settings
from engine.storage.views.views import Views
from postingengine.common.amounts import int128, uint128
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

# The ages of the reservations that were open when a business day ended.


LOOKUP_IDS_MAX: Final = 4096
"""Maximum ids that one job on the apply thread looks up, because posts wait while the job runs."""
_INSTALLING_SNAPSHOT: Final = "this replica is installing a snapshot: retry shortly"


async def reservation_ages(
    replica: Replica,
    statements: StatementReader,
    still_open: npt.NDArray[np.uint64],
    bounds: tuple[int, int],
    deadline_s: float,
) -> list[tuple[int, int]]:
    """Count, by age, the reservations that were open at the end of a business day.

    Only reservations that this group decided are counted. Returns (minimum age in days, count) pairs. `bounds` is (the
    day's cutoff in ns, the journal position at which to stop reading). `still_open` holds the journal positions of the
    reservations that were still open at that stopping point. Raises `CallFailed`.
    """
    machine = replica.machine
    (cut_ns, end), position_chunks = bounds, [still_open]
    cutoff_position = await _read_journal(statements, lambda journal: journal.position_after_time(cut_ns))
    chunk: SettledReservations | None = None
    while (
        chunk := await _read_journal(
            statements, partial(scan_settled_reservations, previous=chunk, first=cutoff_position, end=end)
        )
    ) is not None:
        settled_ids = [chunk.ids]
        for start in range(0, len(chunk.forced_ids), LOOKUP_IDS_MAX):
            ids: Words = chunk.forced_ids[start : start + LOOKUP_IDS_MAX]
            totals = await replica.read(
                CURRENT_STATE, deadline_s, partial(machine.loader.ids.read_dependent_totals, ids)
            )
            settled_ids.append(
                ids[totals.ended != ReservationEnd.EXPIRED]
            )  # An expiry after the cutoff has its own row.
        all_ids = np.concatenate(settled_ids)
        for start in range(0, len(all_ids), LOOKUP_IDS_MAX):
            ids = all_ids[start : start + LOOKUP_IDS_MAX]
            reserve_positions = await replica.read(
                CURRENT_STATE, deadline_s, partial(machine.loader.find_positions, ids)
            )
            position_chunks.append(
                reserve_positions[(reserve_positions >= 0) & (reserve_positions < cutoff_position)].astype(np.uint64)
            )
    positions = np.concatenate(position_chunks)
    counts = await _read_journal(
        statements, lambda journal: count_reservations_by_age(journal, machine.ledger_state, positions, cut_ns)
    )
    return list(zip(AGE_RANGE_DAYS, counts, strict=True))


async def _read_journal[T](statements: StatementReader, job: Callable[[Journal], T]) -> T:
    """Run a job that reads the journal on a worker thread. Raises `CallFailed` while a snapshot is being installed."""
    return await statements.read_store_on_thread(lambda store: job(store.journal), _INSTALLING_SNAPSHOT)


def require_closed_day(days: CalendarState, text: str, field: str) -> ClosedDay:
    """Look up a closed day by its ISO date. Raises `CallFailed` if the day is not closed."""
    ordinal = parse_day(text, field)
    for day in days.closed:
        if day.day == ordinal:
            return day
    last_closed_text = (
        f"the last closed day is {format_day_ordinal(days.closed[-1].day)}" if days.closed else "no day is closed yet"
    )
    message = f"{format_day_ordinal(ordinal)} is not closed ({last_closed_text}): see `posting-engine day list`"
    if days.closed and ordinal < days.closed[0].day:
        first_day = format_day_ordinal(days.closed[0].day)
        message = (
            f"{format_day_ordinal(ordinal)} is not closed, because it precedes the first business day: use "
            f"{first_day} or a later day"
        )
    raise CallFailed(refused(Reason.DAY_NOT_CLOSED, message)._replace(field=field))


async def report_day(
    replica: Replica, statements: StatementReader, request: ReportDayRequest, deadline_s: float
) -> ReportDayResponse:
    """Serve ReportDay for this group. Raises `CallFailed`, for example if this group has not closed the day."""
    if request.groups and replica.identity.group not in request.groups:
        return ReportDayResponse()
    settings = await replica.read(Consistency(), deadline_s, replica.settings)
    day = require_closed_day(settings.days, request.date, "date")
    known_at = require_closed_day(settings.days, request.known_at, "known_at") if request.known_at else day
    if known_at.day < day.day:
        message = (
            f"known_at {format_day_ordinal(known_at.day)} is before the report's date {format_day_ordinal(day.day)}: "
            "choose a later day, or omit known_at"
        )
        raise CallFailed(refused(Reason.DAY_NOT_CLOSED, message)._replace(field="known_at"))
    earlier_days = [NO_CLOSED_DAY, *(closed_day for closed_day in settings.days.closed if closed_day.day < day.day)]
    window = ReportWindow(earlier_days[-1], day, known_at)
    await wait_until_decided(replica, known_at.cut_ns, deadline_s)
    accounts, reservation_positions = await _copy_accounts_and_reservations(replica, day, deadline_s)
    build_report = partial(_build_group_report, replica=replica, settings=settings, accounts=accounts, window=window)
    report: GroupDay = await statements.read_views(known_at.cut_ns, Consistency(), deadline_s, build_report)
    ages = await reservation_ages(
        replica, statements, reservation_positions, (day.cut_ns, accounts.position), deadline_s
    )
    report.open_reservations.extend(ReservationAge(days=days, count=count) for days, count in ages if count)
    return ReportDayResponse(groups=[report])


async def _copy_accounts_and_reservations(
    replica: Replica, day: ClosedDay, deadline_s: float
) -> tuple[AccountTotalsCopy, npt.NDArray[np.uint64]]:
    """Copy the account totals and find the open reservations for a business day's report.

    Returns the totals, and the journal positions of the open reservations that were made before the day's cutoff. The
    copy is made in small jobs, because posts wait while a job runs. Changes between the jobs can be reconstructed from
    the journal, up to the position at which the last accounts were copied.
    """
    position_chunks, is_last = list[npt.NDArray[np.uint64]](), False
    while not is_last:
        find_open = partial(
            scan_open_reservations,
            replica.machine.ledger_state,
            day.cut_ns,
            len(position_chunks) * RESERVATIONS_PER_SCAN,
        )
        positions, is_last = await replica.read(CURRENT_STATE, deadline_s, find_open)
        position_chunks.append(positions)
    accounts = AccountTotalsCopy(replica.machine.ledger_state.account_count)
    await copy_accounts(replica, accounts, range(accounts.part_count), deadline_s)
    return accounts, np.concatenate(position_chunks)


def _build_group_report(
    _: Views, _until_ns: int, replica: Replica, settings: Settings, accounts: AccountTotalsCopy, window: ReportWindow
) -> GroupDay:
    """Compute this group's totals for a business day's report.

    Runs on a reader thread, while the store cannot be replaced.
    """
    journal = replica.machine.store.journal
    day, ledger_state = window.day, replica.machine.ledger_state
    closing_block, ledgers = _find_closing_block(journal, settings, window)
    ledger_numbers = [ledger.ledger for ledger in ledgers]
    totals = compute_day_totals(
        journal, ledger_state, accounts, window, ledger_numbers, ledger_state.first_own_position
    )
    is_own = ledger_state.is_own_row(closing_block.header.first_position)
    late_transfers, late_count = _list_late_transfers(journal, totals.late)
    later_transfers, later_count = _list_late_transfers(journal, totals.later)
    return GroupDay(
        group=replica.identity.group,
        begin=window.previous_day.cut_ns,
        cut=day.cut_ns,
        log_index=closing_block.header.log_index if is_own else 0,
        state_hash=closing_block.header.hash if is_own else b"",
        lines=map(_build_day_line, totals.lines),
        counts=_build_counts(totals.counts),
        late=late_transfers,
        late_count=late_count,
        later=later_transfers,
        later_count=later_count,
        ledgers=ledger_messages(ledgers),
        duplicates=totals.duplicates.transfers,
        duplicates_partial=totals.duplicates.is_partial,
        is_unordered=bool(replica.clock.apart_groups),
        closed_at=closing_block.header.timestamp_ns if is_own else 0,
    )


def _build_counts(counts_by_key: Mapping[tuple[int, int, int], int]) -> list[DayCount]:
    """Return transfer counts by kind and outcome, each broken down by ledger."""
    return [
        DayCount(
            kind=cast("TransferKind", 0 if kind == Kind.EXPIRE else kind),
            outcome=cast("OutcomeMessage", outcome),
            count=sum(counts.values()),
            ledgers=[LedgerCount(ledger=ledger, count=count) for ledger, count in counts.items() if ledger],
        )
        for (kind, outcome), entries in groupby(sorted(counts_by_key.items()), lambda entry: entry[0][:2])
        for counts in [{ledger: count for (_, _, ledger), count in entries}]
    ]


def _find_closing_block(journal: Journal, settings: Settings, window: ReportWindow) -> tuple[Block, tuple[Ledger, ...]]:
    """Return the journal block that closed the reported business day, and the ledgers to use in its report.

    The ledgers are those at the close of the request's `known_at` day, the last day whose backdated transfers the
    report covers.
    """
    closing_block = None
    for block, settings_after in replay_settings(journal, (0, *settings.changes)):
        if closing_block is None and window.day.day <= settings_after.days.last_closed.day:
            closing_block = block
        if closing_block is not None and window.known.day <= settings_after.days.last_closed.day:
            return closing_block, settings_after.ledgers
    raise CallFailed(
        refused(
            Reason.DAY_NOT_CLOSED,
            "the journal is missing the record that closed the day: run `verify` on this replica's folder",
        )
    )


def _list_late_transfers(journal: Journal, positions: npt.NDArray[np.uint64]) -> tuple[list[LateTransfer], int]:
    """List the transfers at these journal positions that this group decided, for a day report's section on late
    bookings.

    Returns the first `LISTED_LATE_TRANSFERS_MAX` of them, and their total number.
    """
    rows = journal.rows_at(positions)
    rows = rows[np.isin(read_row_steps(rows), DECIDED_STEPS)]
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
        for event in unpack(rows[:LISTED_LATE_TRANSFERS_MAX].tobytes())
    ]
    return transfers, len(rows)


def _build_day_line(line: AccountCodeTotals) -> DayLine:
    return DayLine(
        ledger=line.ledger,
        code=line.code or 0,
        in_transit=line.code is None,
        opening=int128(line.opening),
        debits=uint128(line.debits),
        credits=uint128(line.credits),
        closing=int128(line.closing),
        later=int128(line.later),
    )
