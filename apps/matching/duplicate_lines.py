"""Lines that were taken, and that a file tells in other words: in another format, language or time zone, or read by
another version. Taken again they would be missing here, and a repair would book them twice."""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date
from itertools import chain, islice, takewhile
from typing import Final

from apps.matching.amounts import counted_number
from apps.matching.deduplicate import counted_lines, each_line, held_by
from apps.matching.lines import (
    DAY_CHARACTERS,
    Kind,
    Line,
    Lines,
    Refused,
    Statement,
    Stored,
    digest_of,
    is_named,
    is_of_bank,
    stored,
)
from apps.matching.matcher import NEAR_DAYS
from apps.matching.ordering import Numbered, numbers_of, told_until

ZONE_DAYS_MAX: Final = 1
"""By how much time zones move a row."""
MONTHS: Final = 12
_FORGET: Final = "--forget that file, which takes back all of its days, and take one that has them all"
_ONCE: Final = re.compile(r"txn_\w+|(?:ch|py|po)_[0-9A-Za-z]{14,}")
"""What Stripe calls a row, or what it is of, in each report: the first or second of its references."""


def as_taken(
    account: bytes,
    statements: Sequence[Statement],
    known: Sequence[Stored],
    gone: Collection[Stored],
    numbers: Collection[Numbered] = (),
) -> list[Statement]:
    """Return statements whose lines say what the same ones do that were taken, or taken back."""
    if not (known or gone):
        return list(statements)
    left = _told_about(account, (line for one in statements for line in one.lines), chain(gone, known))
    if not left:
        return list(statements)
    again = len(list(takewhile(lambda one: _is_renumbered(account, one, known, numbers), statements)))
    statements = [*(one._replace(sequence=None) for one in statements[:again]), *statements[again:]]
    lines = [line for one in statements for line in one.lines]
    new, taken_back = list[int](), {one.id for one in gone}
    for place, line in enumerate(lines):
        earlier = [line._replace(own="")] if line.own else []
        earlier += [line._replace(references=line.before[0], text=line.before[1], own="")] if line.before else []
        for one in (line, *earlier):
            if same := left.get(digest_of(account, stored(one))):
                lines[place] = one
                if same.pop().id in taken_back and statements[0].opening is not None:
                    new.append(place)  # it may have come again in other words
                break
        else:
            new += [place] if line.amount else []
    if statements[0].opening is None:
        found = _by_keys(lines, new, (one for same in left.values() for one in same if one.id not in taken_back))
    else:
        is_told = new and (again or _is_told(statements, known, numbers))
        found = _by_balances(statements[0].opening, lines, new, known) if is_told else iter(())
    for place, was in list(found):
        lines[place] = Line(was.day, was.amount, (was.reference,), was.description[DAY_CHARACTERS:], Kind(was.kind))
    told = iter(lines)
    return [one._replace(lines=Lines(islice(told, len(one.lines)))) for one in statements]


def _told_about(account: bytes, lines: Iterable[Line], known: Iterable[Stored]) -> dict[bytes, list[Stored]]:
    """Return what is known of about the days of some lines, by digests."""
    told = {line.day.toordinal() for line in lines}
    days = {day + by for day in told for by in range(-ZONE_DAYS_MAX, ZONE_DAYS_MAX + 1)}
    found: dict[bytes, list[Stored]] = defaultdict(list)
    for one in known:
        if one.day.toordinal() in days:
            found[digest_of(account, one)].append(one)
    return found


def _by_keys(lines: Sequence[Line], new: Sequence[int], others: Iterable[Stored]) -> Iterator[tuple[int, Stored]]:
    """Yield the places of a provider's lines with the known ones that have their key and their amount."""
    wanted = {(word, lines[place].amount): place for place in new for word in lines[place].key.split()}
    for one in others if wanted else ():
        if is_of_bank(one) or one.batch:
            continue
        for word in (one.reference, *one.text.split()):
            place = wanted.get((word, one.amount))
            if place is not None and abs((one.day - lines[place].day).days) <= ZONE_DAYS_MAX:
                for each in lines[place].key.split():
                    wanted.pop((each, one.amount), None)
                yield place, one
                break


def _is_renumbered(account: bytes, told: Statement, known: Sequence[Stored], numbers: Collection[Numbered]) -> bool:
    """Whether a statement that adds up to nothing was taken under another number: its balances fit any number of times.

    With the next number it is another one, unless references say otherwise: a bank may sweep twice a day.
    """
    own = numbers_of([told])
    if told.opening is None or told.opening != told.closing or not own or not own.isdisjoint(numbers):
        return False
    lines = [line for line in told.lines if line.amount]
    if not lines or max(line.day for line in lines) > (told_until(numbers) or date.min):
        return False
    is_next = any(one.number + 1 == told.sequence and one < min(own) for one in numbers)
    if is_next and not any(map(str.isdigit, "".join(chain(*(line.references for line in lines))))):
        return False
    ids = {one.id for one in counted_lines(account, [told])}
    if any(one.id in ids for one in known):  # who was cut off asks again
        return False
    found = list(_by_balances(told.opening, lines, range(len(lines)), known))
    is_same = all(digest_of(account, stored(lines[place])) == digest_of(account, one) for place, one in found)
    return len(found) == len(lines) and (is_same or not is_next)


def _is_told(statements: Sequence[Statement], known: Iterable[Stored], numbers: Collection[Numbered]) -> bool:
    """Whether a file begins among what is known. Where it could also be one more statement, its number must say so."""
    held = sum(one.amount for one in known if is_of_bank(one))
    own, last = numbers_of(statements[:1]), max(numbers, default=None)
    skips = last and any(one > last and one.number > last.number + 1 for one in own)
    is_past = statements[0].opening not in (held, statements[-1].closing) and not skips
    goes_back = last is not None and any(line.day < last.day for line in statements[0].lines)
    return is_past or (goes_back and statements[0].opening == held) or not own.isdisjoint(numbers)


def _by_balances(
    opening: int, lines: Sequence[Line], new: Sequence[int], known: Iterable[Stored]
) -> Iterator[tuple[int, Stored]]:
    """Yield the places of a bank's lines with the known ones of their days and amounts, from an opening balance on."""
    banks = [one for one in known if is_of_bank(one)]
    held = held_by(banks)
    moving = [*sorted({place for place, line in enumerate(lines) if line.amount} - {*new}), *new]
    days = {line.day for line in lines}
    for start, first in enumerate(banks):
        if held[start] != opening or first.kind == Kind.OPENING or first.day not in days:
            continue
        free: dict[tuple[date, int], list[int]] = defaultdict(list)
        for place in reversed(moving):
            free[lines[place].day, lines[place].amount].append(place)
        run = banks[start : start + len(moving)]
        found = [(same.pop(), one) for one in run if (same := free[one.day, one.amount])]
        if len(found) == len(run) and all(is_named(stored(lines[place]), one) for place, one in found):
            yield from found
            return


def require_untold(
    account: bytes,
    statements: Sequence[Statement],
    new: Sequence[Stored],
    known: Sequence[Stored],
    numbers: Collection[Numbered] = (),
) -> None:
    """Raise `Refused` where new lines look like what other files told of their days, and no balance can decide: a
    bank's CSV beside its statement, or a CSV whose texts were changed."""
    if new:
        _require_statements_once(statements)
        _require_rows_once(new, known)
        if statements[0].opening is None:
            _require_same_order(account, statements, new, known)
    new = [one for one in new if one.kind != Kind.OPENING and not one.batch]
    if not new or not known or any(line.key for one in statements for line in one.lines):
        return
    is_again = statements[0].opening == statements[-1].closing and not numbers_of(statements).isdisjoint(numbers)
    if statements[0].opening is None or is_again:
        _require_uncorrected(account, statements, new, known, is_again=is_again)
    days = {one.day for one in new}
    others = [one for one in known if one.kind != Kind.OPENING and one.day in days and not one.batch]
    if is_of_bank(new[0]):
        others = [one for one in others if not is_of_bank(one)]
    told = {digest_of(account, one) for one in each_line(statements)} if others else set()
    for of_bank in (True, False):
        same = [one for one in others if is_of_bank(one) == of_bank and digest_of(account, one) not in told]
        is_alike = of_bank == is_of_bank(new[0])  # then references are in the same place
        here, there = (
            Counter((one.day, one.amount, is_alike and counted_number(one.reference)) for one in some)
            for some in (same, new)
        )
        if same and (here <= there if is_alike else 2 * (here & there).total() > len(same)):
            words = f"lines of {same[0].day} with the same amounts were taken from another file, in other words"
            how = f"begin behind them, or {_FORGET}"
            raise Refused(f"{words}, and would be there twice: {how}")
    if statements[0].is_plain:
        _require_other_days(new, known, numbers)


def _require_other_days(new: Iterable[Stored], known: Iterable[Stored], numbers: Collection[Numbered]) -> None:
    """Raise `Refused` where a bank's CSV has lines of days that statements have told, as their balances prove."""
    told = {one.day for one in known if is_of_bank(one)} | {one.day for one in numbers}
    first, last = min(told, default=date.max), max(told, default=date.min)
    if day := next((one.day for one in new if first <= one.day <= last), None):
        words = f"statements have told all from {first} to {last}, and its lines of {day} would be there twice"
        raise Refused(f"{words}: begin behind them, or if it is not this bank's, give it an account of its own")


def _require_statements_once(statements: Sequence[Statement]) -> None:
    """Raise `Refused` where a file has a statement twice: if it adds up to nothing, the balances fit."""
    before = dict[tuple[object, ...], Statement]()
    for one in statements:
        if one.sequence and one.lines:
            other = before.setdefault((one.last_day, one.sequence, one.opening, len(one.lines), one.lines[0]), one)
            if other is not one and other.lines == one.lines:
                words = f"statement {one.sequence} of {one.last_day} stands twice in it"
                raise Refused(f"{words}: take one out, or if the bank wrote two, give the second the next number")


def _require_same_order(
    account: bytes, statements: Sequence[Statement], new: Sequence[Stored], known: Sequence[Stored]
) -> None:
    """Raise `Refused` where all new lines are known with day and month the other way round."""

    def turned(one: Stored) -> bytes:
        told = one.description
        return digest_of(account, one._replace(description=f"{told[:5]}{told[8:10]}-{told[5:7]}{told[10:]}"))

    if any(one.day.day > MONTHS or one.day.day == one.day.month for one in new):
        return
    days = {(one.day.month, one.day.day) for one in new}
    there = {digest_of(account, one) for one in known if (one.day.day, one.day.month) in days}
    if there and (len(new) > 1 or any(line.key for one in statements for line in one.lines)):
        there.difference_update(digest_of(account, one) for one in each_line(statements))
        if there.issuperset(map(turned, new)):
            words = "its rows were taken with day and month the other way round, and would be there twice"
            raise Refused(f"{words}: if that was wrong, take them back with --forget and the other --dates")


def _require_rows_once(new: Iterable[Stored], known: Iterable[Stored]) -> None:
    """Raise `Refused` where a provider's own name of a row says that it would be there twice."""

    def named(lines: Iterable[Stored]) -> Iterator[tuple[str, int, int]]:
        for one in lines:
            for found in () if is_of_bank(one) else filter(None, map(_ONCE.match, (one.reference, one.text))):
                if found[0].startswith("txn_") or (
                    found.string == one.reference and one.kind in (Kind.PAYMENT, Kind.PAYOUT)
                ):
                    yield found[0], one.kind, one.amount

    rows = Counter(named(new))
    if twice := next((row for row, count in rows.items() if count > 1), None):
        raise Refused(f"the row {twice[0]} stands twice in it: take one out")
    if again := next((row for row in named(known if rows else ()) if row in rows), None):
        words = f"the row {again[0]} was taken from another file, with another payout, day or text"
        raise Refused(f"{words}, and would be there twice: if this one is right, {_FORGET}")


def _require_uncorrected(
    account: bytes, statements: Sequence[Statement], new: Sequence[Stored], known: Sequence[Stored], *, is_again: bool
) -> None:
    """Raise `Refused` where a file lacks a known line of its days, and has its reference with another day or amount.

    is_again: whether its number says that it overlaps with what is known.
    """
    named: dict[tuple[str, int], list[Stored]] = defaultdict(list)
    for one in new:
        if any(map(str.isdigit, one.reference)):
            named[one.reference, one.kind].append(one)
    same = [one for one in known if (one.reference, one.kind) in named and not one.batch]
    if not same:
        return
    lines = list(each_line(statements))
    told, overlaps = {digest_of(account, one) for one in lines}, is_again or len(new) < len(lines)
    first, last = min(one.day for one in lines), max(one.day for one in lines)
    for old in same:
        if not first <= old.day <= last or (old.day == first and not overlaps) or digest_of(account, old) in told:
            continue
        for one in named[old.reference, old.kind]:
            is_like = one.amount == old.amount or (overlaps and one.amount * old.amount > 0)
            is_other = (one.day, one.amount) != (old.day, old.amount)
            if is_like and is_other and abs((one.day - old.day).days) <= NEAR_DAYS:
                words = f"{old.reference} of {old.day} was taken from another file, and has another day or amount here"
                how = f"if they are two payments, put both into this one; else {_FORGET}"
                raise Refused(f"{words}, and would be there twice: {how}")
