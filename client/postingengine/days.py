"""Types for business days and their reports, and the combination of the groups' parts into one report."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import date, datetime
from typing import Final, NamedTuple

from postingengine.common.amounts import signed, unsigned
from postingengine.common.faults import wrong_type
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ledgers import Ledger
from postingengine.common.rows import Kind
from postingengine.common.totals import STATEMENT_LEDGER_SUFFIX
from postingengine.shared import Extended
from postingengine.v1 import admin_service_pb2, day_report_pb2
from postingengine.v1.outcomes import Outcome

AGE_RANGE_LABELS: Final = {0: "0-1", 2: "2-7", 8: "8-30"}
"""Maps the minimum age in days of each reservation age range to its label. The oldest range has no upper bound."""
_EXPIRED: Final = "EXPIRED"
_SHARED_TIME_GAP_NS_MAX: Final = 60 * 10**9
_PER_MILLE: Final = 1000


class BusinessDay(NamedTuple):
    """One business day and its cutoff."""

    date: str
    """The date, such as "2026-12-17"."""
    until: int | None
    """The end of the day, exclusive, in nanoseconds since the Unix epoch.

    It is None only for the next day to close, if the server does not know the calendar's time zone.
    """


class _BusinessDays(NamedTuple):
    """The tuple fields of `BusinessDays`."""

    closed: tuple[BusinessDay, ...]
    """The closed days, oldest first."""
    next: BusinessDay
    """The next day to close, which may not have ended yet."""
    time_zone: str
    """The time zone of the business calendar."""
    missing: tuple[int, ...]
    """The groups that are unavailable, or that have not closed all of these days yet."""


class BusinessDays(Extended, _BusinessDays):
    """The closed business days of a cluster, the next day to close, and the current business calendar."""

    cutoff_minutes: int = 24 * 60
    """The time at which a business day ends, in minutes after local midnight."""
    weekend: tuple[int, ...] = ()
    """The ISO weekdays that are not business days. Saturday is 6."""
    holidays: tuple[str, ...] = ()
    """The dates that are not business days, such as "2026-12-25"."""
    earlier_calendars: tuple[tuple[str, str, int, tuple[int, ...], tuple[str, ...]], ...] = ()
    """The replaced calendars that still apply to locked days, oldest first.

    Each is the last of those days, followed by its `time_zone`, `cutoff_minutes`, `weekend` and `holidays`.
    """


class TrialBalanceLine(NamedTuple):
    """The trial balance of one account code in one ledger, in minor units. Balances are credits minus debits."""

    ledger: Ledger
    """The ledger, with the code that it had when the day was closed."""
    code: int
    """The account code."""
    opening: int
    """The balance at the start of the day."""
    debits: int
    """The total debited during the day."""
    credits: int
    """The total credited during the day."""
    closing: int
    """The balance at the end of the day."""
    restatement: int
    """The net amount that was booked later, up to the end of `known_at`, with a value date in this day or before."""


class LateTransfer(NamedTuple):
    """A backdated transfer, whose value date lies in an earlier business day than its booking time."""

    id: IdBytes
    """The transfer's id."""
    kind: Kind
    """The transfer's operation."""
    debit: IdBytes
    """The debit account. A reversal has the original's debit account, to which the money returns."""
    credit: IdBytes
    """The credit account. A reversal has the original's credit account."""
    amount: int
    """The amount moved, in minor units."""
    ledger: Ledger
    """The transfer's ledger."""
    effective_at: int
    """Value date in nanoseconds since the Unix epoch."""
    timestamp: int
    """Booking time in nanoseconds since the Unix epoch."""


class GroupCutoff(NamedTuple):
    """Identifies the state of one group at the end of a business day."""

    group: int
    """The group."""
    log_index: int
    """Index of the log record that closed the day in this group."""
    state_hash: bytes
    """The head of the group's audit hash chain after that record."""


class _DayReport(NamedTuple):
    """The tuple fields of `DayReport`."""

    date: str
    """The reported day, such as "2026-12-17"."""
    known_at: str
    """The last day whose backdated bookings are included. It equals `date` unless the report is restated."""
    from_time: int
    """The start of the day, inclusive, in nanoseconds since the Unix epoch. It is 0 for the first closed day."""
    until: int
    """The end of the day, exclusive, in nanoseconds since the Unix epoch."""
    groups: Sequence[GroupCutoff]
    """The groups that existed on that day."""
    lines: Sequence[TrialBalanceLine]
    """The trial balance, sorted by ledger and account code."""
    kinds: Mapping[str, int]
    """Number of posted transfers of each kind, and of expired reservations under the key "EXPIRED"."""
    refused: Mapping[str, int]
    """Number of refused transfers per reason, most frequent first."""
    late: Sequence[LateTransfer]
    """The transfers that were booked in this day with an earlier value date. Each group lists at most 10,000."""
    later: Sequence[LateTransfer]
    """The transfers that restate the day. Each group lists at most 10,000."""
    late_count: int
    """The number of late transfers, even if `late` is truncated."""
    later_count: int
    """The number of restating transfers, even if `later` is truncated."""
    reserved: Mapping[str, int]
    """Number of reservations open at the cutoff, per age range in days."""
    ledgers: Mapping[int, Ledger]
    """All ledgers by number, with the codes that they had when the day was closed."""
    duplicates: int | None
    """Number of duplicate requests that moved no money, or None if no group counted them."""
    duplicates_partial: bool
    """Whether `duplicates` is only a lower bound, because a leader changed or ran an older version."""
    is_balanced: bool
    """Whether each ledger sums to zero and the transit balances between groups cancel out."""


class DayReport(Extended, _DayReport):
    """The report of one closed business day, combined from all groups."""

    is_unordered: bool = False
    """Whether the groups' times are or were over a minute apart, so that the day may have only one side of a transfer.

    A day that does not balance is marked too if the groups closed it at times that are so far apart.
    """

    @property
    def posted(self) -> int:
        """Number of transfers that were posted, excluding expired reservations."""
        return sum(count for kind, count in self.kinds.items() if kind != _EXPIRED)

    @property
    def approval_percent(self) -> str:
        """Percentage of transfers that were posted, rounded down to one decimal. Empty if there were no transfers."""
        total = self.posted + sum(self.refused.values())
        return "{}.{}".format(*divmod(self.posted * _PER_MILLE // total, 10)) if total else ""


def format_day(day: date | str, field: str) -> str:
    """Return a date as the text that requests carry. Raise `InvalidItem` for a `datetime` or any other type."""
    if isinstance(day, datetime) or not isinstance(day, date | str):
        raise wrong_type(f'{field} must be a date or a text such as "2026-12-17"; got {day!r}', field)
    return str(day)


def decode_days(days: admin_service_pb2.BusinessDays) -> BusinessDays:
    """Decode the business days of a response."""
    *closed, next_day = (BusinessDay(day.date, day.cut + 1 if day.cut else None) for day in (*days.closed, days.next))
    missing = tuple(unreachable.group for unreachable in days.unreachable)
    calendar = days.calendar
    decoded = BusinessDays(tuple(closed), next_day, calendar.time_zone, missing)
    decoded.cutoff_minutes = calendar.ends
    decoded.weekend, decoded.holidays = tuple(calendar.weekend), tuple(calendar.holidays)
    decoded.earlier_calendars = tuple(
        (earlier.through, rules.time_zone, rules.ends, tuple(rules.weekend), tuple(rules.holidays))
        for earlier in days.earlier_calendars
        for rules in [earlier.calendar]
    )
    return decoded


def build_day_report(
    day: str, known_at: str, groups: Sequence[day_report_pb2.GroupDay], current_ledgers: Mapping[int, Ledger]
) -> DayReport:
    """Combine the groups' data for a business day into one report.

    `current_ledgers` supplies the ledger definitions if the groups do not report them as of that day. Groups may report
    different definitions if a ledger changed while they were closing the day. The first group's definition is then
    used.

    The internal ledgers in which the `match` command stores bank statements are left out of the counts and the trial
    balance, because they are not business activity. They must still balance.
    """
    ledgers = dict(current_ledgers) | {
        ledger.ledger: Ledger(ledger.ledger, ledger.code, ledger.scale)
        for group in reversed(groups)
        for ledger in group.ledgers
    }
    internal_ledgers = {number for number, ledger in ledgers.items() if ledger.code.endswith(STATEMENT_LEDGER_SUFFIX)}
    kinds, refusals = _count_transfers((count for group in groups for count in group.counts), internal_ledgers)
    duplicate_counts = [group.duplicates for group in groups if group.HasField("duplicates")]
    lines, closing_sums = [line for group in groups for line in group.lines], Counter[tuple[int, bool]]()
    for line in lines:
        closing_sums[line.ledger, line.in_transit] += signed(line.closing)
    existing_groups = [group for group in groups if group.state_hash]
    first_group = existing_groups[0] if existing_groups else day_report_pb2.GroupDay()
    is_balanced, closed_ns = not any(closing_sums.values()), [group.closed_at for group in groups if group.closed_at]
    was_apart = max(closed_ns, default=0) - min(closed_ns, default=0) > _SHARED_TIME_GAP_NS_MAX
    report = DayReport(
        date=day,
        known_at=known_at,
        from_time=first_group.begin and first_group.begin + 1,
        until=first_group.cut + 1,
        groups=[GroupCutoff(group.group, group.log_index, group.state_hash) for group in existing_groups],
        lines=_sum_trial_balance(
            (line for line in lines if not line.in_transit and line.ledger not in internal_ledgers), ledgers
        ),
        kinds=dict(sorted(kinds.items())),
        refused=dict(sorted(refusals.items(), key=lambda entry: (-entry[1], entry[0]))),
        late=_decode_late_transfers((transfer for group in groups for transfer in group.late), ledgers),
        later=_decode_late_transfers((transfer for group in groups for transfer in group.later), ledgers),
        late_count=sum(group.late_count for group in groups),
        later_count=sum(group.later_count for group in groups),
        reserved=_count_by_age(age for group in groups for age in group.open_reservations),
        ledgers=ledgers,
        duplicates=sum(duplicate_counts) if duplicate_counts else None,
        duplicates_partial=any(group.duplicates_partial for group in groups) or 0 < len(duplicate_counts) < len(groups),
        is_balanced=is_balanced,
    )
    report.is_unordered = any(group.is_unordered for group in groups) or (was_apart and not is_balanced)
    return report


def _count_transfers(
    tallies: Iterable[day_report_pb2.DayCount], internal_ledgers: Collection[int]
) -> tuple[Counter[str], Counter[str]]:
    """Return the number of posted transfers per kind, and the number of refused transfers per reason."""
    kinds, refusals = Counter[str](), Counter[str]()
    for tally in tallies:
        count = tally.count - sum(part.count for part in tally.ledgers if part.ledger in internal_ledgers)
        if not count:
            continue
        if (outcome := Outcome(tally.outcome)) is Outcome.POSTED:
            kinds[Kind(tally.kind).name if tally.kind else _EXPIRED] += count
        else:
            refusals[outcome.name] += count
    return kinds, refusals


def _sum_trial_balance(
    lines: Iterable[day_report_pb2.DayLine], ledgers: Mapping[int, Ledger]
) -> list[TrialBalanceLine]:
    sums = defaultdict[tuple[int, int], list[int]](lambda: [0] * 5)
    for line in lines:
        amounts = (
            signed(line.opening),
            unsigned(line.debits),
            unsigned(line.credits),
            signed(line.closing),
            signed(line.later),
        )
        key = line.ledger, line.code
        sums[key] = [total + amount for total, amount in zip(sums[key], amounts, strict=True)]
    # An all-zero line is only an effect of resharding.
    return [
        TrialBalanceLine(ledgers[ledger], code, *totals)
        for (ledger, code), totals in sorted(sums.items())
        if any(totals)
    ]


def _count_by_age(ages: Iterable[day_report_pb2.ReservationAge]) -> dict[str, int]:
    counts = Counter[int]()
    for age in ages:
        counts[age.days] += age.count
    return {AGE_RANGE_LABELS.get(days, f"{days} or more"): count for days, count in sorted(counts.items())}


def _decode_late_transfers(
    transfers: Iterable[day_report_pb2.LateTransfer], ledgers: Mapping[int, Ledger]
) -> list[LateTransfer]:
    return [
        LateTransfer(
            IdBytes(transfer.id),
            Kind(transfer.kind),
            IdBytes(transfer.debit_account),
            IdBytes(transfer.credit_account),
            unsigned(transfer.amount),
            ledgers[transfer.ledger],
            transfer.effective_at,
            transfer.timestamp,
        )
        for transfer in sorted(transfers, key=lambda transfer: (transfer.timestamp, transfer.id))
    ]
