"""Which lines of a file are new: each is taken once, however files overlap, and equal ones stay as many as they are."""

import base64
import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from itertools import accumulate, chain, zip_longest
from typing import Final, NamedTuple

from apps.matching.amounts import counted_number
from apps.matching.lines import (
    Kind,
    Line,
    Refused,
    Statement,
    Stored,
    Wanted,
    digest_of,
    is_of_bank,
    numbered,
    numbered_in,
    stored,
)
from apps.matching.ordering import Numbered, next_of
from postingengine.ids import ID_BYTES, custom


def new_lines(
    account: bytes,
    statements: Sequence[Statement],
    known: Sequence[Stored],
    wanted: Wanted,
    gone: Collection[bytes] = (),
    numbers: Collection[Numbered] = (),
) -> list[Stored]:
    """Return what the ledger of statements lacks of a file, in its order; raises `Refused` where a statement is missing
    between the file and what is known.

    Usually a line is known if as many equal ones of its day are. Where a bank writes several statements a day, equal
    lines may be others: then the `numbers` of the statements that were taken decide, and where a bank gives none, the
    balances. Lines that are `gone` were taken back, and may come again.
    """
    opening, closing = statements[0].opening, statements[-1].closing
    ids = {one.id for one in known}
    if opening is None or closing is None:
        lines = lines_in(statements)
        new = _lacking(account, lines, known)
        _require_same_batches(account, lines, new, known)
        return numbered(account, new, ids, gone)
    banks = [one for one in known if is_of_bank(one)]
    if not banks:
        return numbered(account, chain(opening_of(statements[0]), each_line(statements)), ids, gone)
    held = held_by(banks)
    if later := next_of(statements, numbers):
        found = counted_lines(account, later, gone)
        new = [one for one in found if one.id not in ids]  # who was cut off asks again
        before = held[-1] - sum(one.amount for one in found) + sum(one.amount for one in new)
        if before == later[0].opening and not _tells_again(account, later[0], found, banks, max(numbers)):
            return new
    lines = lines_in(statements)
    for place in (*places_of(lines, banks, held, opening), 0):  # lines may have been booked in another order
        new = _lacking(account, lines, banks[place:])
        fits = held[-1] + sum(one.amount for one in new) == closing if new else _is_past(held, opening, closing)
        is_late = opening == closing and len(new) == len(lines)
        if fits or (is_late and _is_between(new, banks, held, opening)):
            return numbered(account, new, ids, gone)
    words = f"{statements[0].name} opens with {wanted.shown(opening)}, and the last one that was matched closed with"
    why = "one is missing in between, or this is older than the first"
    if lines and any(
        place < len(banks) and banks[place].day == lines[0].day for place in places_of(lines, banks, held, opening)
    ):
        why = f"other lines of {lines[0].day} were taken from that balance on: --forget their file, or begin behind it"
    raise Refused(f"{words} {wanted.shown(held[-1])}: {why}")


def _tells_again(
    account: bytes, first: Statement, lines: Sequence[Stored], banks: Iterable[Stored], last: Numbered
) -> bool:
    """Whether statements that end after the last one have known lines of days that were over: an export of several
    days, whose opening balance fits because the account is swept."""
    is_other_series = first.sequence != last.number + 1 and first.last_day != last.day
    past = [one for one in lines if one.day < last.day or (is_other_series and one.day == last.day)]
    ids = {one.id for one in lines}
    return bool(past) and len(_lacking(account, past, (one for one in banks if one.id not in ids))) < len(past)


def lines_in(statements: Iterable[Statement]) -> list[Stored]:
    """Return the lines of a file that move money, without ids."""
    return list(each_line(statements))


def each_line(statements: Iterable[Statement]) -> Iterator[Stored]:
    """Yield them."""
    return (stored(line) for one in statements for line in one.lines if line.amount)


def counted_lines(account: bytes, statements: Iterable[Statement], gone: Collection[bytes] = ()) -> list[Stored]:
    """Return the lines of statements that the bank counts, with the ids that they get where these come next."""
    told = ((f"{one.last_day} {one.sequence}", line) for one in statements for line in each_line([one]))
    return numbered_in(account, told, gone)


def beginning_of(first: Statement) -> date | None:
    """Return the first day of which a statement tells all."""
    day = first.first_day or min((line.day for line in first.lines), default=None)
    return day + timedelta(days=1) if day and first.is_first_day_over else day


def opening_of(first: Statement) -> list[Stored]:
    """Return what the account held before the first statement, as a line, so that balances agree from then on."""
    day = beginning_of(first)
    return [stored(Line(day, first.opening, (), "opening balance", Kind.OPENING))] if first.opening and day else []


def is_opening_of(account: bytes, first: Statement, rest: Sequence[Stored]) -> bool:
    """Whether lines are the opening balance of a first statement, and no more; earlier versions dated all on its first
    day."""
    told, found = (first, first._replace(is_first_day_over=False)), [digest_of(account, one) for one in rest]
    return found in [[digest_of(account, one) for one in opening_of(each)] for each in told]


def held_by(banks: Iterable[Stored]) -> list[int]:
    """Return what the account held before the first line, and after each."""
    return list(accumulate((one.amount for one in banks), initial=0))


def places_of(lines: Sequence[Stored], banks: Sequence[Stored], held: Sequence[int], opening: int) -> Iterator[int]:
    """Yield where a file may begin among the lines that are known: from its first day on, or at the end, where the
    account held its opening balance."""
    first_day = min((line.day for line in lines), default=date.max)
    for place, (balance, line) in enumerate(zip_longest(held, banks)):
        if balance == opening and (line is None or (line.kind != Kind.OPENING and line.day >= first_day)):
            yield place


def _lacking(account: bytes, lines: Sequence[Stored], known: Iterable[Stored]) -> list[Stored]:
    """Return lines without those that are known: of equal ones the last."""
    days = {one.day for one in lines}
    left = Counter(digest_of(account, one) for one in known if one.day in days)
    if not left:
        return list(lines)
    new = []
    for line in lines:
        digest = digest_of(account, line)
        if left[digest]:
            left[digest] -= 1
        else:
            new.append(line)
    return new


def _require_same_batches(
    account: bytes, lines: Sequence[Stored], new: Sequence[Stored], known: Iterable[Stored]
) -> None:
    """Raise `Refused` where a payout is known with other lines than a file has: a spreadsheet that saves a file again
    may change its texts, and each payment would be there twice."""
    batches = {counted_number(one.batch) for one in new if one.batch}
    if not batches:
        return
    told = {digest_of(account, one) for one in lines}
    payouts = {(counted_number(one.batch), one.amount) for one in lines if one.kind == Kind.PAYOUT}
    before = [(counted_number(one.batch), one) for one in known if one.batch and not is_of_bank(one)]
    others = {batch for batch, one in before if batch in batches and digest_of(account, one) not in told}
    for batch, one in before:
        if one.kind == Kind.PAYOUT and batch in others and (batch, one.amount) in payouts:
            words = f"batch {one.batch} was taken before, and its lines had other references, dates or texts"
            how = "take the file as it came, or the earlier one back with --forget"
            raise Refused(f"{words}: {how}; another merchant account needs an account of its own")
    shared = {batch for batch, one in before if batch in others and digest_of(account, one) in told}
    for one in new:
        if one.kind == Kind.PAYOUT and counted_number(one.batch) in shared:
            words = f"batch {one.batch} was taken with some of these rows and another sum, and would be paid out twice"
            raise Refused(f"{words}: take the file that has all of its rows, after --forget of one that has a part")


def _is_past(held: Sequence[int], opening: int, closing: int) -> bool:
    """Whether the account held the opening balance at some time, and the closing one then or later."""
    return opening in held and closing in held[held.index(opening) :]


def _is_between(new: Sequence[Stored], banks: Sequence[Stored], held: Sequence[int], opening: int) -> bool:
    """Whether the account held a balance just before these lines: a statement that adds up to nothing is missed by no
    later one, and comes late."""
    days = [one.day for one in new]
    if not days:
        return False
    places = (place for place in range(1, len(banks)) if held[place] == opening)
    return any(banks[place - 1].day <= min(days) and max(days) <= banks[place].day for place in places)


# Which lines a file brought, to take them back: its own, and not equal ones that another statement has.


def found_of(account: bytes, statements: Sequence[Statement], known: Sequence[Stored]) -> list[Stored] | None:
    """Return the lines of a file that is known as a whole; None if it is not."""
    tried = _tried(account, statements, known, set())
    return next((one.lines for one in tried if one.is_whole), None)


class _Found(NamedTuple):
    """A file among the lines behind some place."""

    lines: list[Stored]
    others: list[Stored]
    """Of other files."""
    is_whole: bool
    is_gone: bool
    """Whether all that is not there was taken back."""


def lines_of(
    account: bytes, statements: Sequence[Statement], known: Sequence[Stored], gone: Mapping[bytes, Stored]
) -> list[Stored]:
    """Return what is known of a file, to take it back; raises `Refused` if it was not taken, or if later ones were.

    gone: lines that were taken back, by ids; a file may be among them in part, where that was cut off.
    """
    lines = lines_in(statements)
    taken_back = {digest_of(account, one) for one in gone.values()}
    tried = list(_tried(account, statements, known, taken_back))
    if statements[0].opening is None:
        return _required(tried[0]).lines
    banks = [one for one in known if is_of_bank(one)]
    found = next((one for one in tried if one.is_whole), None)
    if found is None:  # taken back before, or in part
        partly = (one for one in tried if one.is_gone and not _later(one, lines))
        found = max(partly, key=lambda one: len(one.lines), default=None)
    if found is None:  # somebody reversed a line, and the balances are others
        found = _required(_among(account, _told(account, lines), taken_back, banks))
        if not found.is_whole:
            return []
        last = max(one.day for one in lines)
        found = found._replace(others=[one for one in found.others if one.day > last])
    if later := _later(found, lines):
        raise Refused(f"lines of {later.day} were matched after it: forget the files that have them first")
    ids = {one.id for one in found.lines}
    rest = [one for one in banks if one.id not in ids]
    return [*found.lines, *rest] if is_opening_of(account, statements[0], rest) else found.lines


def _tried(
    account: bytes, statements: Sequence[Statement], known: Sequence[Stored], taken_back: set[bytes]
) -> Iterator[_Found]:
    """Look for the lines of a file behind each place where it may begin, the latest first."""
    lines, opening = lines_in(statements), statements[0].opening
    told = _told(account, lines)
    if opening is None:
        yield _among(account, told, taken_back, known)
        return
    banks = [one for one in known if is_of_bank(one)]
    for place in reversed(list(places_of(lines, banks, held_by(banks), opening))):
        yield _among(account, told, taken_back, banks[place:])


def _told(account: bytes, lines: Iterable[Stored]) -> Counter[bytes]:
    return Counter(digest_of(account, one) for one in lines)


def _among(account: bytes, told: Counter[bytes], taken_back: set[bytes], known: Sequence[Stored]) -> _Found:
    """Look for the lines of a file, by their digests, among others."""
    left = told.copy()
    lines, others = list[Stored](), list[Stored]()
    for one in known:
        digest = digest_of(account, one)
        (lines if left[digest] > 0 else others).append(one)
        left[digest] -= 1
    missing = +left
    return _Found(lines, others, not missing, missing.keys() <= taken_back)


def _required(found: _Found) -> _Found:
    if not found.is_gone:
        raise Refused("not all of its lines were matched: name the file that was")
    return found


def _later(found: _Found, lines: Iterable[Stored]) -> Stored | None:
    """Return a line that came after a file. An earlier statement that adds up to nothing may have come late."""
    first = min((one.day for one in lines), default=None)
    others = [one for one in found.others if one.kind != Kind.OPENING]
    is_late = first is not None and all(one.day < first for one in others) and not sum(one.amount for one in others)
    return None if is_late else next(iter(others), None)


# Which lines each file told: files overlap, and one that is forgotten takes back only what no other one has.

_FILE: Final = b"posting-engine file of statements\0"
Files = dict[bytes, frozenset[bytes]]
"""By the id of each file that was taken: the ids of its lines."""


class Own(NamedTuple):
    """What goes with a file."""

    lines: list[Stored]
    kept: list[Statement]
    """Its statements that another file has too."""


def file_id(account: bytes, statements: Sequence[Statement]) -> bytes:
    """Return 16 bytes that stand for what a file says of an account, however it is called or laid out."""
    digest = hashlib.sha256(_FILE + account)
    for one in statements:
        digest.update(f"{one.opening}\0{one.closing}\0{one.last_day}\0".encode())
    for line in each_line(statements):
        digest.update(f"{line.amount}\0{line.reference}\0{line.description}\0".encode())
    return custom(digest.digest())


def covered(
    account: bytes, statements: Sequence[Statement], known: Sequence[Stored], new: Sequence[Stored]
) -> frozenset[bytes]:
    """Return the lines of a file that was just taken, by ids; `new` are those that it brought."""
    own = [one.id for one in new if one.kind != Kind.OPENING]
    if len(own) < sum(1 for one in statements for line in one.lines if line.amount):
        found = found_of(account, statements, known)
        own = own if found is None else [one.id for one in found]
    return frozenset(own)


def is_told(
    account: bytes,
    statements: Sequence[Statement],
    told: Collection[bytes],
    known: Iterable[Stored],
    gone: Mapping[bytes, Stored],
) -> bool:
    """Whether these are the lines of a file, by ids; some may have been taken back.

    Earlier versions kept them in the file's order, and the engine had booked them in another one: then some lack.
    """
    if not told:
        return next(each_line(statements), None) is None
    wanted = Counter(digest_of(account, one) for one in each_line(statements))
    here = Counter(digest_of(account, one) for one in known if one.id in told)
    return here <= wanted <= here + Counter(digest_of(account, gone[id]) for id in told if id in gone)


def own_lines(
    account: bytes,
    statements: Sequence[Statement],
    known: Sequence[Stored],
    gone: Mapping[bytes, Stored],
    files: Files,
) -> Own:
    """Return what of the lines of a file no other one has, to take it back; raises `Refused` if later ones need them.

    What was taken before files were kept, or kept wrongly, is found by what its lines say.
    """
    file = file_id(account, statements)
    told = files.get(file, frozenset())
    counted = frozenset(one.id for one in counted_lines(account, statements, gone))
    if counted and counted <= {one.id for one in known}:
        told = counted  # another statement may say the same
    elif file not in files or not is_told(account, statements, told, known, gone):
        told = frozenset(one.id for one in lines_of(account, statements, known, gone) if one.kind != Kind.OPENING)
    others = frozenset[bytes]().union(*(lines for id, lines in files.items() if id != file))
    own = [one for one in known if one.id in told - others]
    kept = _within(account, statements, [one for one in known if one.id in told & others])
    rest = _rest_of(own, known)
    if is_opening_of(account, statements[0], rest):
        own += rest
    return Own(own, kept)


def _within(account: bytes, statements: Iterable[Statement], lines: Iterable[Stored]) -> list[Statement]:
    """Return the statements all of whose lines are there."""
    left, found = Counter(digest_of(account, one) for one in lines), list[Statement]()
    for one in statements:
        told = Counter(digest_of(account, line) for line in lines_in([one]))
        if told and told <= left:
            left -= told
            found.append(one)
    return found


def _rest_of(own: Sequence[Stored], known: Sequence[Stored]) -> list[Stored]:
    """Return the bank's lines that stay. Each has to stay where the account holds what it held."""
    ids, lacking = {one.id for one in own}, 0
    rest = list[Stored]()
    for one in filter(is_of_bank, known):
        if one.id in ids:
            lacking += one.amount
        elif lacking:
            raise Refused(f"lines of {one.day} were matched after it: forget the files that have them first")
        else:
            rest.append(one)
    return rest


def spans_of(lines: Collection[bytes], order: Iterable[bytes]) -> Iterator[str]:
    """Yield lines as text: the first and the last of each run in the order of booking."""
    first = last = b""
    for id in order:
        if id in lines:
            first, last = first or id, id
        elif first:
            yield _span(first, last)
            first = b""
    if first:
        yield _span(first, last)


def lines_in_spans(spans: Sequence[str], places: Mapping[bytes, int], order: Sequence[bytes]) -> Iterator[bytes]:
    """Inverse of `spans_of`; raises ValueError for other texts."""
    for span in spans:
        ids = base64.urlsafe_b64decode(span + "=")
        first, last = ids[:ID_BYTES], ids[ID_BYTES:]
        if first not in places or last not in places:
            raise ValueError(f"{span} names no lines")
        yield from order[places[first] : places[last] + 1]


def _span(first: bytes, last: bytes) -> str:
    return base64.urlsafe_b64encode(first + last).decode().rstrip("=")
