"""Follows every repair that `match` recommends, and checks that the ledger then has exactly the bank's payments."""

import random
from datetime import date
from itertools import count, pairwise
from typing import NamedTuple

import pytest

from apps.matching.entries import REPAIR_PREFIX, EntryTable
from apps.matching.matcher import GRACE_DAYS, MatchState, match_lines
from postingengine import Entry
from tests.support.apps.matching_samples import entry, lines
from tests.support.seeds import seeds

LAST_DAY = 28
REPAIRED_STATES = (MatchState.MISSING_HERE, MatchState.MISSING_THERE, MatchState.AMOUNT_DIFFERS)


class Booking(NamedTuple):
    """A payment or a refund, as the ledger and the bank record it."""

    day: int
    entries: list[Entry]
    line: tuple[int, int, str]
    """The bank's day, amount and reference."""


def divide(generator: random.Random, amount: int, parts: int) -> list[int]:
    cuts = [0, *sorted(generator.sample(range(1, amount), parts - 1)), amount]
    return [end - start for start, end in pairwise(cuts)]


def generate_bookings(generator: random.Random) -> list[Booking]:
    """Return payments of one to three legs with their refunds. A few are unbooked, or reach the bank less a charge."""
    bookings, ids = list[Booking](), (number.to_bytes(16, "little") for number in count(1))
    for number in range(generator.randint(1, 8)):
        day, sign, reference = generator.randint(2, 12), generator.choice((1, 1, -1)), f"INV-1000{number}"
        amounts = [12 * part for part in divide(generator, generator.choice((1000, 7919)), generator.randint(1, 3))]
        legs = [entry(day, sign * amount, reference, id=next(ids)) for amount in amounts]
        bank_day, is_booked = day + generator.randint(0, GRACE_DAYS - 1), generator.random() < 0.9
        charge = generator.choice((0, 0, 0, 7))
        bookings.append(Booking(day, legs if is_booked else [], (bank_day, sign * sum(amounts) - charge, reference)))
        for divisor in generator.choice(((), (1,), (1,), (2, 2), (3,), (4, 2), (3, 3, 3))) if is_booked else ():
            day += generator.randint(0, 3)
            bank_day = max(bank_day, day + generator.randint(0, GRACE_DAYS - 1))
            reversals = [
                entry(day, -sign * amount // divisor, b"\0" * 16, id=next(ids), followed=leg.transfer_id)
                for leg, amount in zip(legs, amounts, strict=True)
            ]
            bookings.append(Booking(day, reversals, (bank_day, -sign * sum(amounts) // divisor, reference)))
    return bookings


@pytest.mark.quick_cases(20)
@pytest.mark.parametrize("seed", seeds(300, 3000))
def test_recommended_repairs_book_only_what_the_ledger_is_missing(seed: int) -> None:
    generator, posted, reported = random.Random(seed), list[Entry](), list[Booking]()
    bookings, covered_day = generate_bookings(generator), 0
    for today in range(1, LAST_DAY + 1):
        posted += [leg for booking in bookings if booking.day == today for leg in booking.entries]
        if today == LAST_DAY or generator.random() < 0.6:  # Statements arrive late, and some days not at all.
            covered_day = max(covered_day, today - generator.randint(0, 3) * (today < LAST_DAY))
            reported = [booking for booking in bookings if booking.line[0] <= covered_day]
        if not reported:
            continue
        bank = lines(*sorted((booking.line for booking in reported), key=lambda line: line[0]))
        table = EntryTable(posted)
        result = match_lines(bank, table, covered_until=date(2027, 1, covered_day), since=date(2027, 1, 1))
        for item in result.items():
            if item.state in REPAIRED_STATES and not (item.suggested or item.combination or item.candidate_count):
                posted.append(
                    entry(today, item.difference, bank[item.lines[0]].id if item.lines else table.id(item.entries[0]))
                )
                posted[-1].description = REPAIR_PREFIX
        # The repairs so far may cover only charges and unbooked payments, and none of them twice.
        table = EntryTable(posted)
        missing = [booking.line[1] - sum(EntryTable(booking.entries).amounts) for booking in reported]
        assert sum(abs(table.amounts[index]) for index in table.repairs) <= sum(map(abs, missing))
    open_items = list(match_lines(bank, table, covered_until=date(2027, 1, LAST_DAY), since=date(2027, 1, 1)).items())
    assert sum(table.amounts) + sum(item.difference for item in open_items) == sum(line.amount for line in bank)
    assert all(item.suggested or item.combination or item.candidate_count for item in open_items)
