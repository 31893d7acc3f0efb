"""Works out which lines of a file are new, and which lines to reverse when a file is withdrawn.

Each line is imported once, however files overlap. Identical lines that are separate payments are all kept.
"""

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
    """Return the file's lines that the statement ledger does not have yet, in file order and with ids.

    Normally a line counts as imported if the ledger has as many identical lines on that day. If a bank issues several
    statements a day, identical lines may be different payments. The imported statement `numbers` then decide, or the
    balances if the bank gives no numbers. Withdrawn lines may be imported again.

    Raise `MatchingError` if a statement is missing between the imported lines and the file.
    """
    opening, closing = statements[0].opening, statements[-1].closing
    ids = {stored_line.id for stored_line in known}
    if opening is None or closing is None:
        lines = lines_in(statements)
        new = _lacking(account, lines, known)
        _require_same_batches(account, lines, new, known)
        return numbered(account, new, ids, gone)
    bank_lines = [stored_line for stored_line in known if is_of_bank(stored_line)]
    if not bank_lines:
        return numbered(account, chain(opening_of(statements[0]), each_line(statements)), ids, gone)
    running_balances = held_by(bank_lines)
    if later := next_of(statements, numbers):
        numbered_lines = counted_lines(account, later, gone)
        # An interrupted import is being retried.
        new = [stored_line for stored_line in numbered_lines if stored_line.id not in ids]
        balance_before = (
            running_balances[-1]
            - sum(stored_line.amount for stored_line in numbered_lines)
            + sum(stored_line.amount for stored_line in new)
        )
        if balance_before == later[0].opening and not _tells_again(
            account, later[0], numbered_lines, bank_lines, max(numbers)
        ):
            return new
    lines = lines_in(statements)
    # The lines may have been posted in a different order.
    for index in (*places_of(lines, bank_lines, running_balances, opening), 0):
        new = _lacking(account, lines, bank_lines[index:])
        fits = (
            running_balances[-1] + sum(stored_line.amount for stored_line in new) == closing
            if new
            else _is_past(running_balances, opening, closing)
        )
        is_late = opening == closing and len(new) == len(lines)
        if fits or (is_late and _is_between(new, bank_lines, running_balances, opening)):
            return numbered(account, new, ids, gone)
    reason = f"{statements[0].name} opens with {wanted.shown(opening)}, and the last one that was matched closed with"
    advice = "a statement is missing in between, or this one is older than the first"
    if lines and any(
        index < len(bank_lines) and bank_lines[index].day == lines[0].day
        for index in places_of(lines, bank_lines, running_balances, opening)
    ):
        advice = (
            f"other lines of {lines[0].day} were imported from that balance on: --forget their file, or "
            "export from a later date"
        )
    raise Refused(f"{reason} {wanted.shown(running_balances[-1])}: {advice}")


def _tells_again(
    account: bytes, first: Statement, lines: Sequence[Stored], banks: Iterable[Stored], last: Numbered
) -> bool:
    """Return whether statements that end after the last imported one repeat imported lines of completed days.

    This happens with a multi-day export whose opening balance fits only because the account is swept to the same
    balance every day.
    """
    is_other_series = first.sequence != last.number + 1 and first.last_day != last.day
    past_lines = [
        stored_line
        for stored_line in lines
        if stored_line.day < last.day or (is_other_series and stored_line.day == last.day)
    ]
    ids = {stored_line.id for stored_line in lines}
    return bool(past_lines) and len(
        _lacking(account, past_lines, (stored_line for stored_line in banks if stored_line.id not in ids))
    ) < len(past_lines)


def lines_in(statements: Iterable[Statement]) -> list[Stored]:
    """Return the file's lines that have a non-zero amount, without ids."""
    return list(each_line(statements))


def each_line(statements: Iterable[Statement]) -> Iterator[Stored]:
    """Yield the file's lines that have a non-zero amount, without ids."""
    return (stored(line) for statement in statements for line in statement.lines if line.amount)


def counted_lines(account: bytes, statements: Iterable[Statement], gone: Collection[bytes] = ()) -> list[Stored]:
    """Return the lines of numbered statements, with the ids that they get if these statements are imported next."""
    keyed_lines = (
        (f"{statement.last_day} {statement.sequence}", line)
        for statement in statements
        for line in each_line([statement])
    )
    return numbered_in(account, keyed_lines, gone)


def beginning_of(first: Statement) -> date | None:
    """Return the first day that the statement covers completely."""
    day = first.first_day or min((line.day for line in first.lines), default=None)
    return day + timedelta(days=1) if day and first.is_first_day_over else day


def opening_of(first: Statement) -> list[Stored]:
    """Return the first statement's opening balance as a line, so that balances agree from then on.

    A zero balance gives no line.
    """
    day = beginning_of(first)
    return [stored(Line(day, first.opening, (), "opening balance", Kind.OPENING))] if first.opening and day else []


def is_opening_of(account: bytes, first: Statement, rest: Sequence[Stored]) -> bool:
    """Return whether the lines are exactly the opening balance line of the first statement.

    Earlier versions always dated that line on the statement's first day, so both dates are accepted.
    """
    variants, digests = (
        (first, first._replace(is_first_day_over=False)),
        [digest_of(account, stored_line) for stored_line in rest],
    )
    return digests in [[digest_of(account, stored_line) for stored_line in opening_of(variant)] for variant in variants]


def held_by(banks: Iterable[Stored]) -> list[int]:
    """Return the bank balance before the first line and after each line."""
    return list(accumulate((stored_line.amount for stored_line in banks), initial=0))


def places_of(lines: Sequence[Stored], banks: Sequence[Stored], held: Sequence[int], opening: int) -> Iterator[int]:
    """Yield the indexes among the imported bank lines at which a file could start.

    At such an index the running balance equals the file's opening balance, and the line there, if any, is not dated
    before the file's first day.
    """
    first_day = min((line.day for line in lines), default=date.max)
    for index, (balance, line) in enumerate(zip_longest(held, banks)):
        if balance == opening and (line is None or (line.kind != Kind.OPENING and line.day >= first_day)):
            yield index


def _lacking(account: bytes, lines: Sequence[Stored], known: Iterable[Stored]) -> list[Stored]:
    """Return the lines that are not imported yet. Of several identical lines, the last ones count as new."""
    days = {stored_line.day for stored_line in lines}
    unmatched_counts = Counter(digest_of(account, stored_line) for stored_line in known if stored_line.day in days)
    if not unmatched_counts:
        return list(lines)
    new = []
    for line in lines:
        digest = digest_of(account, line)
        if unmatched_counts[digest]:
            unmatched_counts[digest] -= 1
        else:
            new.append(line)
    return new


def _require_same_batches(
    account: bytes, lines: Sequence[Stored], new: Sequence[Stored], known: Iterable[Stored]
) -> None:
    """Raise `MatchingError` if a payout was imported with different lines than this file has.

    Saving a file in a spreadsheet can change its texts, and every payment would then be imported twice.
    """
    batches = {counted_number(stored_line.batch) for stored_line in new if stored_line.batch}
    if not batches:
        return
    digests = {digest_of(account, stored_line) for stored_line in lines}
    payouts = {
        (counted_number(stored_line.batch), stored_line.amount)
        for stored_line in lines
        if stored_line.kind == Kind.PAYOUT
    }
    imported_batch_lines = [
        (counted_number(stored_line.batch), stored_line)
        for stored_line in known
        if stored_line.batch and not is_of_bank(stored_line)
    ]
    changed_batches = {
        batch
        for batch, stored_line in imported_batch_lines
        if batch in batches and digest_of(account, stored_line) not in digests
    }
    for batch, stored_line in imported_batch_lines:
        if stored_line.kind == Kind.PAYOUT and batch in changed_batches and (batch, stored_line.amount) in payouts:
            reason = (
                f"batch {stored_line.batch} was imported before, and its lines had other references, dates or texts"
            )
            advice = "import the unedited file, or withdraw the earlier one with --forget"
            raise Refused(f"{reason}: {advice}; another merchant account needs an account of its own")
    shared = {
        batch
        for batch, stored_line in imported_batch_lines
        if batch in changed_batches and digest_of(account, stored_line) in digests
    }
    for stored_line in new:
        if stored_line.kind == Kind.PAYOUT and counted_number(stored_line.batch) in shared:
            reason = (
                f"batch {stored_line.batch} was imported with some of these rows and another sum, and would be paid "
                "out twice"
            )
            raise Refused(f"{reason}: withdraw the partial file with --forget, then import the file that has all rows")


def _is_past(held: Sequence[int], opening: int, closing: int) -> bool:
    """Return whether the running balance was once the opening balance and, then or later, the closing balance."""
    return opening in held and closing in held[held.index(opening) :]


def _is_between(new: Sequence[Stored], banks: Sequence[Stored], held: Sequence[int], opening: int) -> bool:
    """Return whether the new lines fit between two imported lines, at a point where the balance was `opening`.

    A statement that adds up to zero can arrive late, because later statements fit without it.
    """
    days = [stored_line.day for stored_line in new]
    if not days:
        return False
    indexes = (index for index in range(1, len(banks)) if held[index] == opening)
    return any(banks[index - 1].day <= min(days) and max(days) <= banks[index].day for index in indexes)


# Finding a file's lines in order to withdraw them, without touching identical lines of other statements.


def found_of(account: bytes, statements: Sequence[Statement], known: Sequence[Stored]) -> list[Stored] | None:
    """Return the imported lines of a file, or None if some of its lines are not imported."""
    searches = _tried(account, statements, known, set())
    return next((search.lines for search in searches if search.is_whole), None)


class _Found(NamedTuple):
    """The result of searching for a file's lines among the imported lines from some index onwards."""

    lines: list[Stored]
    others: list[Stored]
    """The searched lines that belong to other files."""
    is_whole: bool
    is_gone: bool
    """Whether every line that was not found had been withdrawn."""


def lines_of(
    account: bytes, statements: Sequence[Statement], known: Sequence[Stored], gone: Mapping[bytes, Stored]
) -> list[Stored]:
    """Return the imported lines of a file, found by their contents, so that they can be withdrawn.

    `withdrawn` maps ids to withdrawn lines. It holds part of the file if an earlier withdrawal was interrupted. Raise
    `MatchingError` if the file was not imported, or if later files were.
    """
    lines = lines_in(statements)
    withdrawn_digests = {digest_of(account, stored_line) for stored_line in gone.values()}
    searches = list(_tried(account, statements, known, withdrawn_digests))
    if statements[0].opening is None:
        return _required(searches[0]).lines
    bank_lines = [stored_line for stored_line in known if is_of_bank(stored_line)]
    search = next((candidate for candidate in searches if candidate.is_whole), None)
    if search is None:  # The file was already withdrawn, completely or in part.
        partial = (candidate for candidate in searches if candidate.is_gone and not _later(candidate, lines))
        search = max(partial, key=lambda candidate: len(candidate.lines), default=None)
    if search is None:  # A line was reversed by hand, so the running balances have changed.
        search = _required(_among(account, _told(account, lines), withdrawn_digests, bank_lines))
        if not search.is_whole:
            return []
        last_day = max(stored_line.day for stored_line in lines)
        search = search._replace(others=[stored_line for stored_line in search.others if stored_line.day > last_day])
    if later := _later(search, lines):
        raise Refused(f"lines of {later.day} were imported after it: forget the files that have them first")
    ids = {stored_line.id for stored_line in search.lines}
    remaining = [stored_line for stored_line in bank_lines if stored_line.id not in ids]
    return [*search.lines, *remaining] if is_opening_of(account, statements[0], remaining) else search.lines


def _tried(
    account: bytes, statements: Sequence[Statement], known: Sequence[Stored], taken_back: set[bytes]
) -> Iterator[_Found]:
    """Search for a file's lines from each index at which the file could start, latest index first."""
    lines, opening = lines_in(statements), statements[0].opening
    digests = _told(account, lines)
    if opening is None:
        yield _among(account, digests, taken_back, known)
        return
    bank_lines = [stored_line for stored_line in known if is_of_bank(stored_line)]
    for index in reversed(list(places_of(lines, bank_lines, held_by(bank_lines), opening))):
        yield _among(account, digests, taken_back, bank_lines[index:])


def _told(account: bytes, lines: Iterable[Stored]) -> Counter[bytes]:
    return Counter(digest_of(account, stored_line) for stored_line in lines)


def _among(account: bytes, told: Counter[bytes], taken_back: set[bytes], known: Sequence[Stored]) -> _Found:
    """Search the imported lines for a file's lines, which are given as counts of their hashes."""
    unmatched_counts = told.copy()
    lines, others = list[Stored](), list[Stored]()
    for stored_line in known:
        digest = digest_of(account, stored_line)
        (lines if unmatched_counts[digest] > 0 else others).append(stored_line)
        unmatched_counts[digest] -= 1
    missing = +unmatched_counts
    return _Found(lines, others, not missing, missing.keys() <= taken_back)


def _required(found: _Found) -> _Found:
    if not found.is_gone:
        raise Refused("not all of its lines were imported: name the file that was imported")
    return found


def _later(found: _Found, lines: Iterable[Stored]) -> Stored | None:
    """Return a line that was imported after the file, or None.

    An older statement that adds up to zero and arrived late does not count.
    """
    first = min((stored_line.day for stored_line in lines), default=None)
    others = [stored_line for stored_line in found.others if stored_line.kind != Kind.OPENING]
    is_late = (
        first is not None
        and all(stored_line.day < first for stored_line in others)
        and not sum(stored_line.amount for stored_line in others)
    )
    return None if is_late else next(iter(others), None)


# The lines of each file are recorded, because files overlap and a withdrawal must keep the lines that another file
# contains.

_FILE: Final = b"posting-engine file of statements\0"
Files = dict[bytes, frozenset[bytes]]
"""Maps the id of each imported file to the ids of its lines."""


class Own(NamedTuple):
    """The effect of withdrawing a file: the lines to reverse and the statements that remain."""

    lines: list[Stored]
    kept: list[Statement]
    """The file's statements that remain because another file also contains them."""


def file_id(account: bytes, statements: Sequence[Statement]) -> bytes:
    """Return a 16-byte id derived from the file's balances and lines, independent of its name and layout."""
    digest = hashlib.sha256(_FILE + account)
    for statement in statements:
        digest.update(f"{statement.opening}\0{statement.closing}\0{statement.last_day}\0".encode())
    for line in each_line(statements):
        digest.update(f"{line.amount}\0{line.reference}\0{line.description}\0".encode())
    return custom(digest.digest())


def covered(
    account: bytes, statements: Sequence[Statement], known: Sequence[Stored], new: Sequence[Stored]
) -> frozenset[bytes]:
    """Return the ids of all lines of a file that was just imported. `new` holds the lines that this import added."""
    line_ids = [stored_line.id for stored_line in new if stored_line.kind != Kind.OPENING]
    if len(line_ids) < sum(1 for statement in statements for line in statement.lines if line.amount):
        file_lines = found_of(account, statements, known)
        line_ids = line_ids if file_lines is None else [stored_line.id for stored_line in file_lines]
    return frozenset(line_ids)


def is_told(
    account: bytes,
    statements: Sequence[Statement],
    told: Collection[bytes],
    known: Iterable[Stored],
    gone: Mapping[bytes, Stored],
) -> bool:
    """Return whether the recorded ids are the lines of this file, some of which may have been withdrawn.

    The record can be incomplete, because earlier versions stored id ranges in file order while the engine had posted
    the lines in another order.
    """
    if not told:
        return next(each_line(statements), None) is None
    file_digests = Counter(digest_of(account, stored_line) for stored_line in each_line(statements))
    imported_digests = Counter(digest_of(account, stored_line) for stored_line in known if stored_line.id in told)
    return (
        imported_digests
        <= file_digests
        <= imported_digests + Counter(digest_of(account, gone[id]) for id in told if id in gone)
    )


def own_lines(
    account: bytes,
    statements: Sequence[Statement],
    known: Sequence[Stored],
    gone: Mapping[bytes, Stored],
    files: Files,
) -> Own:
    """Return the lines that only this file contains, so that they can be withdrawn.

    If the file's lines were not recorded, or were recorded wrongly, they are found by their contents. Raise
    `MatchingError` if later files depend on them.
    """
    file = file_id(account, statements)
    line_ids = files.get(file, frozenset())
    numbered_ids = frozenset(stored_line.id for stored_line in counted_lines(account, statements, gone))
    if numbered_ids and numbered_ids <= {stored_line.id for stored_line in known}:
        line_ids = numbered_ids  # Another statement may have identical lines.
    elif file not in files or not is_told(account, statements, line_ids, known, gone):
        line_ids = frozenset(
            stored_line.id
            for stored_line in lines_of(account, statements, known, gone)
            if stored_line.kind != Kind.OPENING
        )
    others = frozenset[bytes]().union(*(lines for id, lines in files.items() if id != file))
    own = [stored_line for stored_line in known if stored_line.id in line_ids - others]
    shared_statements = _within(
        account, statements, [stored_line for stored_line in known if stored_line.id in line_ids & others]
    )
    remaining = _rest_of(own, known)
    if is_opening_of(account, statements[0], remaining):
        own += remaining
    return Own(own, shared_statements)


def _within(account: bytes, statements: Iterable[Statement], lines: Iterable[Stored]) -> list[Statement]:
    """Return the statements whose lines are all among `lines`."""
    unmatched_counts, contained = Counter(digest_of(account, stored_line) for stored_line in lines), list[Statement]()
    for statement in statements:
        digests = Counter(digest_of(account, line) for line in lines_in([statement]))
        if digests and digests <= unmatched_counts:
            unmatched_counts -= digests
            contained.append(statement)
    return contained


def _rest_of(own: Sequence[Stored], known: Sequence[Stored]) -> list[Stored]:
    """Return the bank lines that remain after a withdrawal.

    Raise `MatchingError` if the running balance at any of them would change.
    """
    ids, removed_amount = {stored_line.id for stored_line in own}, 0
    remaining = list[Stored]()
    for stored_line in filter(is_of_bank, known):
        if stored_line.id in ids:
            removed_amount += stored_line.amount
        elif removed_amount:
            raise Refused(f"lines of {stored_line.day} were imported after it: forget the files that have them first")
        else:
            remaining.append(stored_line)
    return remaining


def spans_of(lines: Collection[bytes], order: Iterable[bytes]) -> Iterator[str]:
    """Encode a set of line ids as text ranges, each holding the first and last id of a run in posting order."""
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
    """Decode the ranges written by `encode_spans` into line ids. Raise `ValueError` for any other text."""
    for span in spans:
        ids = base64.urlsafe_b64decode(span + "=")
        first, last = ids[:ID_BYTES], ids[ID_BYTES:]
        if first not in places or last not in places:
            raise ValueError(f"{span} names no lines")
        yield from order[places[first] : places[last] + 1]


def _span(first: bytes, last: bytes) -> str:
    return base64.urlsafe_b64encode(first + last).decode().rstrip("=")
