"""Balances that files state beside their lines, held against each other. A statement with an opening and a closing one
is refused where it does not follow; of all other files it is told what lacks."""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from itertools import accumulate, groupby, pairwise
from typing import Final, NamedTuple

from apps.matching.lines import Kind, Stated, Statement, Stored, is_of_bank

STEPS_MIN: Final = 3
"""Fewer steps that do not fit say nothing against a column of balances."""


class Step(NamedTuple):
    """A row with the balance after it; minor units."""

    day: date
    moved: int
    balance: int
    is_line: bool = True
    """A hold moves a balance, and is none."""


class Hole(NamedTuple):
    """The known lines do not lead from one stated balance to the next."""

    first: date
    last: date
    amount: int
    """What the lines that lack add up to, minor units."""


def stated_by(steps: Sequence[Step], *, of_bank: bool) -> tuple[Stated, ...]:
    """Return what rows say of each of their days; nothing where theirs is no running balance. The newest may be
    first."""
    ways = Counter[bool]()
    forth = back = turned = 0
    for one, other in pairwise(steps):
        rise = other.balance - one.balance
        ways[one.day < other.day] += one.day != other.day
        forth, back = forth + (rise == other.moved), back + (rise == -one.moved)
        turned += rise in (-other.moved, one.moved)  # as of a card, whose balance is what is owed
    is_forth = ways[True] > 0 if +ways else forth >= back
    fits = forth if is_forth else back
    if len(+ways) > 1 or (turned and not fits) or len(steps) - 1 > max(2 * fits, STEPS_MIN - 1):
        return ()
    days = (list(some) for _, some in groupby(steps, lambda one: one.day))
    return tuple(_of_day(some if is_forth else some[::-1], of_bank=of_bank) for some in days)


def fitting(steps: Iterable[Step]) -> int:
    """Count the rows that lead from a neighbour's balance to their own."""
    return sum(other.balance - one.balance in (other.moved, -one.moved) for one, other in pairwise(steps))


def _of_day(steps: Sequence[Step], *, of_bank: bool) -> Stated:
    """Rows of one day may stand in any order, or all have the balance of its end."""
    before, after = Counter(one.balance - one.moved for one in steps), Counter(one.balance for one in steps)
    closing = next(reversed(after - before), steps[-1].balance)
    opening = next(iter(before - after), closing)
    if len(after) == 1:
        opening = closing - sum(one.moved for one in steps)
    return Stated(steps[0].day, opening, closing, of_bank, all(one.is_line for one in steps))


def stated_in(statements: Sequence[Statement]) -> list[Stated]:
    """Return what a file says of balances, unless these decide where it is placed."""
    if statements[0].opening is not None and statements[-1].closing is not None:
        return []
    found = [stated for one in statements for stated in one.stated]
    for one in statements:
        moved = 0 if one.opening is None and one.closing is None else sum(line.amount for line in one.lines)
        closing = one.closing if one.opening is None else one.opening + moved
        if closing is not None and one.first_day:
            found.append(Stated(one.first_day, closing - moved, closing))
    return found


def holes(
    stated: Collection[tuple[bytes, Stated]],
    lines: Sequence[Stored],
    files: Mapping[bytes, Collection[bytes]],
    since: date | None,
) -> list[Hole]:
    """Return where lines lack. An account may have files of its bank and of a provider, each with its own balance.

    stated: with the ids of their files, as they were taken. since: before that day the bank's account was empty.
    """
    found = list[Hole]()
    for of_bank in {one.of_bank for _, one in stated}:
        own, others = set[bytes](), set[bytes]()
        for file, is_own in {(file, one.of_bank == of_bank) for file, one in stated}:
            (own if is_own else others).update(files.get(file, ()))
        has_tables = not of_bank or any(one.id in own and not is_of_bank(one) for one in lines)
        counted = (one for one in lines if one.kind != Kind.OPENING and one.id not in others and not one.batch)
        told = [one for _, one in stated if one.of_bank == of_bank]
        if of_bank:
            told += _of_statements([one for one in lines if is_of_bank(one)], since, min(told).day)
        found += _holes(told, (one for one in counted if (of_bank if is_of_bank(one) else has_tables)))
    return sorted(found)


def _of_statements(banks: Sequence[Stored], since: date | None, first: date) -> list[Stated]:
    """Return what whole statements said last before a day; if they are later, what they open with."""
    opening = next((one for one in banks if one.kind == Kind.OPENING), None)
    if (begin := opening.day if opening else since) is None:
        return []
    day = max((one.day for one in banks if one.day < first), default=begin - timedelta(days=1))
    held = sum(one.amount for one in banks if one is opening or one.day <= day)
    moved = sum(one.amount for one in banks if one is not opening and one.day == day)
    return [Stated(day, held - moved, held, is_whole=False)]


def _holes(stated: Iterable[Stated], lines: Iterable[Stored]) -> Iterator[Hole]:
    """Yield where a balance less all lines before it changes. Files may begin and end within a day: it is enough that
    one of those of a day tells its beginning, and one its end."""
    moved, by_day = Counter[date](), defaultdict[date, list[Stated]](list)
    for line in lines:
        moved[line.day] += line.amount
    for one in stated:
        by_day[one.day].append(one)
    days = sorted(moved)
    sums = list(accumulate((moved[day] for day in days), initial=0))
    last, ended = date.min, list[int]()
    for day, told in sorted(by_day.items()):
        before = sums[bisect_left(days, day)]
        begins, ends = [one.opening - before for one in told], [one.closing - before - moved[day] for one in told]
        whole = [one for one in begins if one in ends]
        joined = [one for one in begins if one in ended]
        begin = (joined or whole or begins)[0]
        if ended and not joined:
            yield Hole(last, day, begin - ended[-1])
        last, ended = day, sorted(ends, key=lambda one: one in whole)
        if not whole and all(one.is_whole for one in told):
            end = next((one for one, its in zip(ends[::-1], begins[::-1], strict=True) if its != begin), ends[-1])
            yield Hole(day, day, end - begin)
