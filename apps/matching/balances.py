"""Finds missing bank statement lines by comparing the balances stated in imported files with the sum of the imported
lines.

A statement with both an opening and a closing balance is refused on import if it does not continue the imported
balance. This module handles all other files, whose gaps are only reported.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from itertools import accumulate, groupby, pairwise
from typing import Final, NamedTuple

from apps.matching.lines import DayBalances, LineKind, ParsedStatement, StoredLine, is_bank_line

STEPS_MIN: Final = 3
"""Fewest pairs of adjacent CSV rows that are needed to conclude that a balance column is not a running balance."""


class BalanceStep(NamedTuple):
    """The date and amount of one row of a statement file, and the running balance after that row, in minor units."""

    day: date
    amount: int
    balance: int
    is_line: bool = True
    """False for a row such as a provider's hold, which moves the balance but is not a statement line."""


class BalanceGap(NamedTuple):
    """A period in which statement lines are missing, because the imported lines do not explain the change between two
    reported balances.
    """

    first: date
    last: date
    amount: int
    """The total of the missing lines, in minor units."""


def derive_day_balances(steps: Sequence[BalanceStep], *, is_bank_balance: bool) -> tuple[DayBalances, ...]:
    """Return each day's opening and closing balance from the balance column of a CSV statement.

    The result is empty if the column is not a running balance. The rows may be newest first.
    """
    directions = Counter[bool]()
    forward_fits = backward_fits = inverted_fits = 0
    for step, next_step in pairwise(steps):
        rise = next_step.balance - step.balance
        directions[step.day < next_step.day] += step.day != next_step.day
        forward_fits, backward_fits = forward_fits + (rise == next_step.amount), backward_fits + (rise == -step.amount)
        # A credit card's balance is the amount owed, so it moves the other way.
        inverted_fits += rise in (-next_step.amount, step.amount)
    is_oldest_first = directions[True] > 0 if +directions else forward_fits >= backward_fits
    fits = forward_fits if is_oldest_first else backward_fits
    if len(+directions) > 1 or (inverted_fits and not fits) or len(steps) - 1 > max(2 * fits, STEPS_MIN - 1):
        return ()
    days = (list(day_steps) for _, day_steps in groupby(steps, lambda step: step.day))
    return tuple(
        _summarize_day(day_steps if is_oldest_first else day_steps[::-1], is_bank_balance=is_bank_balance)
        for day_steps in days
    )


def count_consistent_steps(steps: Iterable[BalanceStep]) -> int:
    """Count the pairs of adjacent statement rows in which the change in balance equals a row's amount."""
    return sum(
        next_step.balance - step.balance in (next_step.amount, -step.amount) for step, next_step in pairwise(steps)
    )


def _summarize_day(steps: Sequence[BalanceStep], *, is_bank_balance: bool) -> DayBalances:
    """Return the opening and closing balance of one day's statement rows.

    The rows may be in any order, or may all show the end-of-day balance.
    """
    balances_before = Counter(step.balance - step.amount for step in steps)
    balances_after = Counter(step.balance for step in steps)
    closing_balance = next(reversed(balances_after - balances_before), steps[-1].balance)
    opening_balance = next(iter(balances_before - balances_after), closing_balance)
    if len(balances_after) == 1:
        opening_balance = closing_balance - sum(step.amount for step in steps)
    return DayBalances(
        steps[0].day, opening_balance, closing_balance, is_bank_balance, all(step.is_line for step in steps)
    )


def collect_day_balances(statements: Sequence[ParsedStatement]) -> list[DayBalances]:
    """Return the daily opening and closing balances that a statement file reports.

    The result is empty if the file as a whole has both an opening and a closing balance, because the import already
    checks such files.
    """
    if statements[0].opening is not None and statements[-1].closing is not None:
        return []
    balances = [day_balances for statement in statements for day_balances in statement.day_balances]
    for statement in statements:
        if statement.opening is None and statement.closing is None:
            continue
        line_total = sum(line.amount for line in statement.lines)
        closing_balance = statement.closing if statement.opening is None else statement.opening + line_total
        if closing_balance is not None and statement.first_day:
            balances.append(DayBalances(statement.first_day, closing_balance - line_total, closing_balance))
    return balances


def find_balance_gaps(
    day_balances: Collection[tuple[bytes, DayBalances]],
    lines: Sequence[StoredLine],
    files: Mapping[bytes, Collection[bytes]],
    since: date | None,
) -> list[BalanceGap]:
    """Return the periods in which statement lines are missing. Files from banks and from payment providers are checked
    separately, because each reports its own balance.

    `day_balances` pairs each reported balance with its file's id, in import order. Before the day `since`, the bank
    account was empty.
    """
    gaps = list[BalanceGap]()
    for is_bank_balance in {balances.is_bank_balance for _, balances in day_balances}:
        own_lines, other_lines = set[bytes](), set[bytes]()
        for file, is_own in {(file, balances.is_bank_balance == is_bank_balance) for file, balances in day_balances}:
            (own_lines if is_own else other_lines).update(files.get(file, ()))
        has_csv_rows = not is_bank_balance or any(line.id in own_lines and not is_bank_line(line) for line in lines)
        counted_lines = (
            line for line in lines if line.kind != LineKind.OPENING and line.id not in other_lines and not line.batch
        )
        side_balances = [balances for _, balances in day_balances if balances.is_bank_balance == is_bank_balance]
        if is_bank_balance:
            side_balances += _derive_statement_balance(
                [line for line in lines if is_bank_line(line)], since, min(side_balances).day
            )
        gaps += _scan_for_gaps(
            side_balances, (line for line in counted_lines if (is_bank_balance if is_bank_line(line) else has_csv_rows))
        )
    return sorted(gaps)


def _derive_statement_balance(bank_lines: Sequence[StoredLine], since: date | None, first: date) -> list[DayBalances]:
    """Return the bank balance on the last booking day before `first`, computed from the imported bank statements.

    If those statements start later, return their opening balance.
    """
    opening_line = next((line for line in bank_lines if line.kind == LineKind.OPENING), None)
    if (begin := opening_line.day if opening_line else since) is None:
        return []
    day = max((line.day for line in bank_lines if line.day < first), default=begin - timedelta(days=1))
    balance = sum(line.amount for line in bank_lines if line is opening_line or line.day <= day)
    day_total = sum(line.amount for line in bank_lines if line is not opening_line and line.day == day)
    return [DayBalances(day, balance - day_total, balance, is_moved_by_lines_only=False)]


def _scan_for_gaps(day_balances: Iterable[DayBalances], lines: Iterable[StoredLine]) -> Iterator[BalanceGap]:
    """Yield each period in which the reported balance changes by a different amount than the imported statement lines
    add up to.

    Files may start and end within a day, so it is enough that one file gives the day's opening balance and another its
    closing balance.
    """
    day_totals, by_day = Counter[date](), defaultdict[date, list[DayBalances]](list)
    for line in lines:
        day_totals[line.day] += line.amount
    for balances in day_balances:
        by_day[balances.day].append(balances)
    days = sorted(day_totals)
    sums = list(accumulate((day_totals[day] for day in days), initial=0))
    previous_day, previous_ends = date.min, list[int]()
    for day, stated_on_day in sorted(by_day.items()):
        earlier_total = sums[bisect_left(days, day)]
        opening_offsets = [balances.opening - earlier_total for balances in stated_on_day]
        closing_offsets = [balances.closing - earlier_total - day_totals[day] for balances in stated_on_day]
        consistent_offsets = [offset for offset in opening_offsets if offset in closing_offsets]
        continuing_offsets = [offset for offset in opening_offsets if offset in previous_ends]
        begin = (continuing_offsets or consistent_offsets or opening_offsets)[0]
        if previous_ends and not continuing_offsets:
            yield BalanceGap(previous_day, day, begin - previous_ends[-1])
        previous_day, previous_ends = day, sorted(closing_offsets, key=lambda offset: offset in consistent_offsets)
        if not consistent_offsets and all(balances.is_moved_by_lines_only for balances in stated_on_day):
            offsets = zip(opening_offsets[::-1], closing_offsets[::-1], strict=True)
            end = next((closing for opening, closing in offsets if opening != begin), closing_offsets[-1])
            yield BalanceGap(day, day, end - begin)
