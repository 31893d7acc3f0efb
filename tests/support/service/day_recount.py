"""Independently recomputes a business day's report from the events that the public client returns.

It shares no code with the engine or with the day report command.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from datetime import UTC, date, datetime
from typing import Final, NamedTuple

from postingengine import Event, EventKind, Flag, Outcome

AGES: Final = {"0-1": 1, "2-7": 7, "8-30": 30}
OLDEST: Final = "31 or more"
ASKED: Final = (EventKind.POST, EventKind.RESERVE, EventKind.COMMIT, EventKind.RELEASE, EventKind.REVERSE)
MOVING: Final = (EventKind.POST, EventKind.COMMIT, EventKind.REVERSE)
_SECOND_NS: Final = 10**9


class Day(NamedTuple):
    """A closed business day."""

    date: date
    begin_ns: int
    """The cutoff of the previous business day."""
    cut_ns: int

    def had(self, event: Event) -> bool:
        return self.begin_ns < event.timestamp <= self.cut_ns


def age(days: int) -> str:
    """Return the report's age column for an age in days."""
    return next((name for name, most in AGES.items() if days <= most), OLDEST)


def recount(day: Day, events: Iterable[Event]) -> dict[str, object]:
    """Return the day's totals, keyed by the names that the report uses."""
    all_ = sorted(events, key=lambda event: event.timestamp)
    within = [event for event in all_ if day.had(event)]
    asked = [event for event in within if event.kind in ASKED]
    effective = Counter(event.kind.name for event in asked if event.outcome is Outcome.POSTED)
    if expired := sum(event.kind is EventKind.EXPIRE for event in within):
        effective["EXPIRED"] = expired
    refused = Counter(event.outcome.name for event in asked if event.outcome is not Outcome.POSTED)
    posted = sum(event.outcome is Outcome.POSTED for event in asked)
    return {
        "took_effect": dict(effective),
        "refused": dict(refused),
        "approval_percent": f"{posted * 1000 // len(asked) / 10:.1f}",
        "open_reservations": dict(Counter(_reserved(day, all_))),
    }


def late(day: Day, before: Day | None, events: Iterable[Event]) -> int:
    """Count the transfers that were booked during the day but dated in an earlier day."""
    return sum(before is not None and day.had(one) and _moves(one) and _is_dated(one, before) for one in events)


def _moves(event: Event) -> bool:
    return event.kind in MOVING and event.posted


def _is_dated(event: Event, before: Day) -> bool:
    """Return whether the caller dated the event in a business day that was already closed."""
    at = datetime.fromtimestamp(event.effective_at // _SECOND_NS, UTC)
    if event.effective_at == event.timestamp:
        return False
    is_date = event.effective_at % (24 * 3600 * _SECOND_NS) == 0
    return at.date() <= before.date if is_date else event.effective_at <= before.cut_ns


def _reserved(day: Day, events: Iterable[Event]) -> list[str]:
    """Return the age column of each reservation that was open at the day's cutoff."""
    left: dict[bytes, Event] = {}
    for event in events:
        if event.timestamp > day.cut_ns or not (event.posted or event.kind is EventKind.EXPIRE):
            continue
        if event.kind is EventKind.RESERVE:
            left[event.id] = event
        elif event.kind is EventKind.EXPIRE:
            left.pop(event.id, None)
        elif event.kind is EventKind.RELEASE or (event.kind is EventKind.COMMIT and not event.flags & Flag.KEEP_REST):
            left.pop(event.followed, None)
    return [age((day.cut_ns - one.timestamp) // (24 * 3600 * _SECOND_NS)) for one in left.values()]


def balances(day: Day, events: Iterable[Event]) -> dict[tuple[int, int], tuple[int, int, int]]:
    """Return the day's debits, credits and closing balance, keyed by ledger and account code."""
    codes: dict[bytes, int] = {}
    found: dict[tuple[int, int], list[int]] = defaultdict(lambda: [0, 0, 0])
    every = [*events]
    codes = {event.id: event.code for event in every if event.kind is EventKind.CREATE_ACCOUNT and event.posted}
    for event in every:
        if not _moves(event) or event.timestamp > day.cut_ns:
            continue
        back = event.kind is EventKind.REVERSE
        debit, credit = (event.credit, event.debit) if back else (event.debit, event.credit)
        for place, account in enumerate((debit, credit)):
            line = found[event.ledger, codes[account]]
            line[place] += event.amount if day.had(event) else 0
            line[2] += event.amount if place else -event.amount
    return {key: (sums[0], sums[1], sums[2]) for key, sums in sorted(found.items())}


def unmatched(
    day: date, ours: Mapping[str, tuple[int, date]], theirs: Mapping[str, tuple[int, date]]
) -> tuple[dict[str, int], int]:
    """Compare our incoming payments with the bank's by reference.

    Returns the number of differences per age column and the total amount of the differences.
    """
    ages, amount = Counter[str](dict.fromkeys([*AGES, OLDEST], 0)), 0
    for reference in {*ours, *theirs}:
        here, there = ours.get(reference, (0, None)), theirs.get(reference, (0, None))
        if here[0] != there[0]:
            since = there[1] or here[1]
            assert since is not None
            ages[age((day - since).days)] += 1
            amount += abs(here[0] - there[0])
    return dict(ages), amount
