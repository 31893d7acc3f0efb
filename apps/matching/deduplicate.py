"""Works out which lines of a bank statement file are not imported yet, and which lines to reverse when an import is
withdrawn (undone).

Each line is imported once, however files overlap. Identical lines that are separate payments are all kept.

A line's id is a hash of the account, the line's outline (`hash_outline`) and the number of lines with that outline
before it. If the next statement follows by its number, its date and number are part of the hash too. An interrupted
import therefore derives the same ids when it is repeated. No id depends on a line's text, because an id outlasts
an erasure.

A hash alone cannot tell a repeated line from a second identical payment, so the import uses three kinds of evidence:

1. **Statement numbers.** A statement with a higher number and a fitting opening balance is new, even if its lines equal
   earlier ones. Numbers also reveal a missing statement whose lines add up to zero.
2. **Balances.** A file can start only where the running balance equals its opening balance, and its new lines must lead
   to its closing balance.
3. **Counts.** Without balances, a line is new if the file has more identical lines on that day than the ledger.

The same payment can also return with different wording. It is recognized by the provider's row id, or by its date,
amount and position among the balances. If new lines only resemble imported ones and no balance can decide, the file is
refused.

There is no lock between two imports. After posting bank lines, an import checks whether lines that it has not seen were
posted before its own. If so, it withdraws its later lines and asks the user to repeat the command.
"""

import base64
import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from itertools import accumulate, chain, zip_longest
from types import MappingProxyType
from typing import Final, NamedTuple

from apps.matching.lines import (
    LineKind,
    ParsedLine,
    ParsedStatement,
    StoredLine,
    assign_ids_per_statement,
    assign_line_ids,
    hash_line,
    hash_outline,
    is_bank_line,
    to_stored_line,
)
from apps.matching.ordering import StatementNumber, find_next_statements
from operations.files.amounts import AccountCurrency, normalize_counter
from operations.files.errors import MatchingError
from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.ids import custom


def find_new_lines(
    account: bytes,
    statements: Sequence[ParsedStatement],
    imported_lines: Sequence[StoredLine],
    account_currency: AccountCurrency,
    withdrawn: Mapping[bytes, StoredLine] = MappingProxyType({}),
    numbers: Collection[StatementNumber] = (),
) -> list[StoredLine]:
    """Return the file's lines that the statement ledger does not have yet, in file order and with ids.

    Normally a line counts as imported if the ledger has as many identical lines on that day. If a bank issues several
    statements a day, identical lines may be different payments. The imported statement `numbers` then decide, or the
    balances if the bank gives no numbers. Withdrawn lines may be imported again.

    Raise `MatchingError` if a statement is missing between the imported lines and the file.
    """
    opening_balance, closing_balance = statements[0].opening, statements[-1].closing
    ids = {stored_line.id for stored_line in imported_lines}
    if opening_balance is None or closing_balance is None:
        lines = list_lines(statements)
        new_lines = _drop_imported(account, lines, imported_lines)
        _require_same_batches(account, lines, new_lines, imported_lines)
        return assign_line_ids(account, new_lines, ids, withdrawn)
    bank_lines = [stored_line for stored_line in imported_lines if is_bank_line(stored_line)]
    if not bank_lines:
        all_lines = chain(build_opening_lines(statements[0]), iterate_lines(statements))
        return assign_line_ids(account, all_lines, ids, withdrawn)
    running_balances = compute_running_balances(bank_lines)
    if next_statements := find_next_statements(statements, numbers):
        numbered_lines = list_numbered_lines(account, next_statements, ids, withdrawn)
        # An interrupted import is being retried.
        new_lines = [stored_line for stored_line in numbered_lines if stored_line.id not in ids]
        balance_before = running_balances[-1] - sum(line.amount for line in numbered_lines if line.id in ids)
        if balance_before == next_statements[0].opening and not _repeats_past_days(
            account, next_statements[0], numbered_lines, bank_lines, max(numbers)
        ):
            return new_lines
    lines = list_lines(statements)
    # The lines may have been posted in a different order.
    start_indexes = list(find_start_indexes(lines, bank_lines, running_balances, opening_balance))
    for index in (*start_indexes, 0):
        new_lines = _drop_imported(account, lines, bank_lines[index:])
        fits = (
            running_balances[-1] + sum(stored_line.amount for stored_line in new_lines) == closing_balance
            if new_lines
            else _had_balances(running_balances, opening_balance, closing_balance)
        )
        is_late = opening_balance == closing_balance and len(new_lines) == len(lines)
        if fits or (is_late and _fits_between_lines(new_lines, bank_lines, running_balances, opening_balance)):
            return assign_line_ids(account, new_lines, ids, withdrawn)
    reason = (
        f"{statements[0].name} opens with {account_currency.format_amount(opening_balance)}, but the last imported "
        "statement closed with"
    )
    advice = "a statement is missing in between, or this statement is older than the first imported statement"
    if lines and any(index < len(bank_lines) and bank_lines[index].day == lines[0].day for index in start_indexes):
        advice = (
            f"other lines of {lines[0].day} were already imported with that opening balance: withdraw their file with "
            "--forget, or export from a later date"
        )
    raise MatchingError(f"{reason} {account_currency.format_amount(running_balances[-1])}: {advice}")


def _repeats_past_days(
    account: bytes,
    first: ParsedStatement,
    lines: Sequence[StoredLine],
    bank_lines: Iterable[StoredLine],
    last: StatementNumber,
) -> bool:
    """Return whether a file that seems to be the next bank statement in fact repeats already imported lines of earlier
    days.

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
    other_lines = (stored_line for stored_line in bank_lines if stored_line.id not in ids)
    return bool(past_lines) and len(_drop_imported(account, past_lines, other_lines)) < len(past_lines)


def list_lines(statements: Iterable[ParsedStatement]) -> list[StoredLine]:
    """Return the statement lines that have a non-zero amount, in stored form but without ids."""
    return list(iterate_lines(statements))


def iterate_lines(statements: Iterable[ParsedStatement]) -> Iterator[StoredLine]:
    """Yield the statement lines that have a non-zero amount, in stored form but without ids."""
    return (to_stored_line(line) for statement in statements for line in statement.lines if line.amount)


def list_numbered_lines(
    account: bytes,
    statements: Iterable[ParsedStatement],
    used_ids: Collection[bytes],
    withdrawn: Collection[bytes] = (),
) -> list[StoredLine]:
    """Return the lines of bank statements that have a statement number, with the ids that they would get if imported
    next.

    Each id is derived from the line's outline and from the statement's number and date.
    """
    keyed_lines = (
        (f"{statement.last_day} {statement.sequence}", line)
        for statement in statements
        for line in iterate_lines([statement])
    )
    return assign_ids_per_statement(account, keyed_lines, used_ids, withdrawn)


def first_complete_day(first: ParsedStatement) -> date | None:
    """Return the first day that the statement covers completely."""
    day = first.first_day or min((line.day for line in first.lines), default=None)
    return day + timedelta(days=1) if day and first.is_first_day_over else day


def build_opening_lines(first: ParsedStatement) -> list[StoredLine]:
    """Return the first statement's opening balance as a synthetic statement line, so that the imported lines add up to
    the bank balance.

    A zero balance gives no line.
    """
    day = first_complete_day(first)
    if not (first.opening and day):
        return []
    return [to_stored_line(ParsedLine(day, first.opening, (), "opening balance", LineKind.OPENING))]


def is_opening_balance(account: bytes, first: ParsedStatement, remaining: Sequence[StoredLine]) -> bool:
    """Return whether `remaining` consists only of the synthetic line for the first statement's opening balance.

    A stored line of that kind may be dated on the statement's first day, so that date is accepted too.
    """
    variants = (first, first._replace(is_first_day_over=False))
    digests = [hash_line(account, stored_line) for stored_line in remaining]
    return digests in [
        [hash_line(account, stored_line) for stored_line in build_opening_lines(variant)] for variant in variants
    ]


def compute_running_balances(bank_lines: Iterable[StoredLine]) -> list[int]:
    """Return the bank balance before the first statement line and after each one."""
    return list(accumulate((stored_line.amount for stored_line in bank_lines), initial=0))


def find_start_indexes(
    lines: Sequence[StoredLine], bank_lines: Sequence[StoredLine], running_balances: Sequence[int], opening: int
) -> Iterator[int]:
    """Yield the indexes in the imported bank statement lines at which a file's first line could belong.

    At such an index the running balance equals the file's opening balance, and the line there, if any, is not dated
    before the file's first day.
    """
    first_day = min((line.day for line in lines), default=date.max)
    for index, (balance, line) in enumerate(zip_longest(running_balances, bank_lines)):
        if balance == opening and (line is None or (line.kind != LineKind.OPENING and line.day >= first_day)):
            yield index


def _drop_imported(
    account: bytes, lines: Sequence[StoredLine], imported_lines: Iterable[StoredLine]
) -> list[StoredLine]:
    """Return the statement lines that are not imported yet. Of several identical lines, the last ones count as new."""
    days = {stored_line.day for stored_line in lines}
    unmatched_counts = _count_digests(account, (line for line in imported_lines if line.day in days))
    if not unmatched_counts:
        return list(lines)
    new_lines = []
    for line in lines:
        digest = hash_line(account, line)
        if unmatched_counts[digest]:
            unmatched_counts[digest] -= 1
        else:
            new_lines.append(line)
    return new_lines


def _require_same_batches(
    account: bytes, lines: Sequence[StoredLine], new_lines: Sequence[StoredLine], imported_lines: Iterable[StoredLine]
) -> None:
    """Raise `MatchingError` if a payment provider's payout batch was already imported with different rows than this
    file has.

    Saving a file in a spreadsheet can change its texts, and every payment would then be imported twice.
    """
    batches = {normalize_counter(stored_line.batch) for stored_line in new_lines if stored_line.batch}
    if not batches:
        return
    digests = {hash_line(account, stored_line) for stored_line in lines}
    payouts = {
        (normalize_counter(stored_line.batch), stored_line.amount)
        for stored_line in lines
        if stored_line.kind == LineKind.PAYOUT
    }
    imported_batch_lines = [
        (normalize_counter(stored_line.batch), stored_line)
        for stored_line in imported_lines
        if stored_line.batch and not is_bank_line(stored_line)
    ]
    changed_batches = {
        batch
        for batch, stored_line in imported_batch_lines
        if batch in batches and hash_line(account, stored_line) not in digests
    }
    for batch, stored_line in imported_batch_lines:
        if stored_line.kind == LineKind.PAYOUT and batch in changed_batches and (batch, stored_line.amount) in payouts:
            reason = (
                f"batch {stored_line.batch} was imported before, and its lines had other references, dates or texts"
            )
            advice = "import the unedited file, or withdraw the earlier one with --forget"
            raise MatchingError(
                f"{reason}: {advice}. If the batch belongs to another merchant account, import it with another "
                "--account"
            )
    shared_batches = {
        batch
        for batch, stored_line in imported_batch_lines
        if batch in changed_batches and hash_line(account, stored_line) in digests
    }
    for stored_line in new_lines:
        if stored_line.kind == LineKind.PAYOUT and normalize_counter(stored_line.batch) in shared_batches:
            reason = (
                f"batch {stored_line.batch} was imported before with only some of these rows and another sum, and "
                "would be paid out twice"
            )
            raise MatchingError(
                f"{reason}: withdraw the partial file with --forget, then import the file that has all rows"
            )


def _had_balances(running_balances: Sequence[int], opening: int, closing: int) -> bool:
    """Return whether the running balance of the imported lines reaches `opening` and then `closing`.

    Both may be reached at the same point.
    """
    return opening in running_balances and closing in running_balances[running_balances.index(opening) :]


def _fits_between_lines(
    new_lines: Sequence[StoredLine], bank_lines: Sequence[StoredLine], running_balances: Sequence[int], opening: int
) -> bool:
    """Return whether the new statement lines fit by date between two imported lines, at a point where the balance was
    `opening`.

    A statement that adds up to zero can arrive late, because later statements fit without it.
    """
    days = [stored_line.day for stored_line in new_lines]
    if not days:
        return False
    indexes = (index for index in range(1, len(bank_lines)) if running_balances[index] == opening)
    return any(bank_lines[index - 1].day <= min(days) and max(days) <= bank_lines[index].day for index in indexes)


# Finding a file's lines in order to withdraw them, without touching identical lines of other statements.


def find_complete_file(
    account: bytes, statements: Sequence[ParsedStatement], imported_lines: Sequence[StoredLine]
) -> list[StoredLine] | None:
    """Return the stored statement lines that correspond to a file, or None if some of the file's lines are not
    imported.
    """
    searches = _search_each_start(account, statements, imported_lines, set())
    return next((search.lines for search in searches if search.is_complete), None)


class _FileSearch(NamedTuple):
    """Which lines of one statement file were found among the lines imported earlier, in a search from one start
    index.
    """

    lines: list[StoredLine]
    others: list[StoredLine]
    """The imported statement lines in the searched range that do not belong to the file."""
    is_complete: bool
    is_remainder_withdrawn: bool
    """Whether every line of the file that the search did not find had been withdrawn earlier."""


def find_file_lines(
    account: bytes,
    statements: Sequence[ParsedStatement],
    imported_lines: Sequence[StoredLine],
    withdrawn: Mapping[bytes, StoredLine],
) -> list[StoredLine]:
    """Return the imported lines of a file, found by their contents, so that they can be withdrawn.

    `withdrawn` maps ids to withdrawn lines. It holds part of the file if an earlier withdrawal was interrupted. Raise
    `MatchingError` if the file was not imported, or if later files were.
    """
    lines = list_lines(statements)
    withdrawn_digests = {hash_line(account, stored_line) for stored_line in withdrawn.values()}
    searches = list(_search_each_start(account, statements, imported_lines, withdrawn_digests))
    if statements[0].opening is None:
        return _require_imported(searches[0]).lines
    bank_lines = [stored_line for stored_line in imported_lines if is_bank_line(stored_line)]
    search = next((candidate for candidate in searches if candidate.is_complete), None)
    if search is None:  # The file was already withdrawn, completely or in part.
        partial_searches = (
            candidate
            for candidate in searches
            if candidate.is_remainder_withdrawn and not _find_later_line(candidate, lines)
        )
        search = max(partial_searches, key=lambda candidate: len(candidate.lines), default=None)
    if search is None:  # A line was reversed by hand, so the running balances have changed.
        search = _require_imported(
            _search_lines(account, _count_digests(account, lines), withdrawn_digests, bank_lines)
        )
        if not search.is_complete:
            return []
        last_day = max(stored_line.day for stored_line in lines)
        search = search._replace(others=[stored_line for stored_line in search.others if stored_line.day > last_day])
    if later_line := _find_later_line(search, lines):
        raise _build_later_line_error(later_line)
    ids = {stored_line.id for stored_line in search.lines}
    remaining_lines = [stored_line for stored_line in bank_lines if stored_line.id not in ids]
    if is_opening_balance(account, statements[0], remaining_lines):
        return [*search.lines, *remaining_lines]
    return search.lines


def _build_later_line_error(line: StoredLine) -> MatchingError:
    reason = f"this file cannot be withdrawn, because lines of {line.day} were imported after this file"
    return MatchingError(f"{reason}: --forget the later files first")


def _search_each_start(
    account: bytes,
    statements: Sequence[ParsedStatement],
    imported_lines: Sequence[StoredLine],
    withdrawn_digests: set[bytes],
) -> Iterator[_FileSearch]:
    """Search the imported statement lines for a file's lines, once from each index at which the file could start,
    latest index first.
    """
    lines, opening_balance = list_lines(statements), statements[0].opening
    digests = _count_digests(account, lines)
    if opening_balance is None:
        yield _search_lines(account, digests, withdrawn_digests, imported_lines)
        return
    bank_lines = [stored_line for stored_line in imported_lines if is_bank_line(stored_line)]
    start_indexes = list(find_start_indexes(lines, bank_lines, compute_running_balances(bank_lines), opening_balance))
    for index in reversed(start_indexes):
        yield _search_lines(account, digests, withdrawn_digests, bank_lines[index:])


def _count_digests(account: bytes, lines: Iterable[StoredLine]) -> Counter[bytes]:
    return Counter(hash_line(account, stored_line) for stored_line in lines)


def _search_lines(
    account: bytes, digests: Counter[bytes], withdrawn_digests: set[bytes], imported_lines: Sequence[StoredLine]
) -> _FileSearch:
    """Search the imported statement lines for the lines of one file.

    `digests` maps the hash of each line in the file to the number of times that the line occurs.
    """
    unmatched_counts = digests.copy()
    lines, other_lines = list[StoredLine](), list[StoredLine]()
    for stored_line in imported_lines:
        digest = hash_line(account, stored_line)
        (lines if unmatched_counts[digest] > 0 else other_lines).append(stored_line)
        unmatched_counts[digest] -= 1
    missing_counts = +unmatched_counts
    return _FileSearch(lines, other_lines, not missing_counts, missing_counts.keys() <= withdrawn_digests)


def _require_imported(search: _FileSearch) -> _FileSearch:
    if not search.is_remainder_withdrawn:
        raise MatchingError(
            "--forget cannot withdraw this file, because not all lines of this file were imported: name the file "
            "that was imported"
        )
    return search


def _find_later_line(search: _FileSearch, lines: Iterable[StoredLine]) -> StoredLine | None:
    """Return a statement line that was imported after the searched file, or None.

    An older statement that adds up to zero and arrived late does not count.
    """
    first_day = min((stored_line.day for stored_line in lines), default=None)
    other_lines = [stored_line for stored_line in search.others if stored_line.kind != LineKind.OPENING]
    is_late = (
        first_day is not None
        and all(stored_line.day < first_day for stored_line in other_lines)
        and not sum(stored_line.amount for stored_line in other_lines)
    )
    return None if is_late else next(iter(other_lines), None)


# The lines of each file are recorded, because files overlap and a withdrawal must keep the lines that another file
# contains.

_FILE_HASH_PREFIX: Final = b"posting-engine file of statements\0"
LineIdsByFile = dict[bytes, frozenset[bytes]]
"""Maps the id of each imported statement file to the ids of its statement lines."""


class Withdrawal(NamedTuple):
    """The effect of undoing a file's import: the statement lines to reverse, and the statements that stay imported."""

    lines: list[StoredLine]
    shared_statements: list[ParsedStatement]
    """The file's statements that remain because another file also contains them."""


def derive_file_id(account: bytes, statements: Sequence[ParsedStatement], known_ids: Collection[bytes] = ()) -> bytes:
    """Return a 16-byte id derived from the file's balances and the outlines of its lines.

    A stored id may also cover the lines' texts. A file keeps such an id if it is among `known_ids`.
    """
    digest = hashlib.sha256(_FILE_HASH_PREFIX + account)
    for statement in statements:
        digest.update(f"{statement.opening}\0{statement.closing}\0{statement.last_day}\0".encode())
    earlier_digest = digest.copy()
    for line in iterate_lines(statements):
        digest.update(hash_outline(account, line))
        earlier_digest.update(f"{line.amount}\0{line.reference}\0{line.description}\0".encode())
    earlier_id = custom(earlier_digest.digest())
    return earlier_id if earlier_id in known_ids else custom(digest.digest())


def collect_file_line_ids(
    account: bytes,
    statements: Sequence[ParsedStatement],
    imported_lines: Sequence[StoredLine],
    new_lines: Sequence[StoredLine],
) -> frozenset[bytes]:
    """Return the ids of all lines of a file that was just imported. `new_lines` are those that this import added."""
    line_ids = [stored_line.id for stored_line in new_lines if stored_line.kind != LineKind.OPENING]
    if len(line_ids) < sum(1 for statement in statements for line in statement.lines if line.amount):
        file_lines = find_complete_file(account, statements, imported_lines)
        line_ids = line_ids if file_lines is None else [stored_line.id for stored_line in file_lines]
    return frozenset(line_ids)


def is_file_record_valid(
    account: bytes,
    statements: Sequence[ParsedStatement],
    recorded_ids: Collection[bytes],
    imported_lines: Iterable[StoredLine],
    withdrawn: Mapping[bytes, StoredLine],
) -> bool:
    """Return whether the line ids recorded for a statement file match the file's contents. Some of the lines may have
    been withdrawn.

    The recorded ids can be incomplete, because a stored id range may follow the file's order although the engine has
    posted the lines in another order.
    """
    if not recorded_ids:
        return next(iterate_lines(statements), None) is None
    file_digests = _count_digests(account, iterate_lines(statements))
    imported_digests = _count_digests(account, (line for line in imported_lines if line.id in recorded_ids))
    withdrawn_digests = _count_digests(account, (withdrawn[id] for id in recorded_ids if id in withdrawn))
    return imported_digests <= file_digests <= imported_digests + withdrawn_digests


def plan_withdrawal(
    account: bytes,
    statements: Sequence[ParsedStatement],
    imported_lines: Sequence[StoredLine],
    withdrawn: Mapping[bytes, StoredLine],
    files: LineIdsByFile,
) -> Withdrawal:
    """Return the lines that only this file contains, so that they can be withdrawn.

    If the file's lines were not recorded, or were recorded wrongly, they are found by their contents. Raise
    `MatchingError` if later files depend on them.
    """
    file_id = derive_file_id(account, statements, files)
    line_ids, imported_ids = files.get(file_id, frozenset()), {stored_line.id for stored_line in imported_lines}
    numbered_ids = frozenset(line.id for line in list_numbered_lines(account, statements, imported_ids, withdrawn))
    if numbered_ids and numbered_ids <= imported_ids:
        line_ids = numbered_ids  # Another statement may have identical lines.
    elif file_id not in files or not is_file_record_valid(account, statements, line_ids, imported_lines, withdrawn):
        line_ids = frozenset(
            stored_line.id
            for stored_line in find_file_lines(account, statements, imported_lines, withdrawn)
            if stored_line.kind != LineKind.OPENING
        )
    other_file_line_ids = frozenset[bytes]().union(*(lines for id, lines in files.items() if id != file_id))
    own_lines = [stored_line for stored_line in imported_lines if stored_line.id in line_ids - other_file_line_ids]
    shared_lines = [stored_line for stored_line in imported_lines if stored_line.id in line_ids & other_file_line_ids]
    shared_statements = _find_contained_statements(account, statements, shared_lines)
    remaining_lines = _list_remaining_bank_lines(own_lines, imported_lines)
    if is_opening_balance(account, statements[0], remaining_lines):
        own_lines += remaining_lines
    return Withdrawal(own_lines, shared_statements)


def _find_contained_statements(
    account: bytes, statements: Iterable[ParsedStatement], lines: Iterable[StoredLine]
) -> list[ParsedStatement]:
    """Return the statements whose lines are all among `lines`."""
    unmatched_counts = _count_digests(account, lines)
    contained_statements = list[ParsedStatement]()
    for statement in statements:
        digests = _count_digests(account, iterate_lines([statement]))
        if digests and digests <= unmatched_counts:
            unmatched_counts -= digests
            contained_statements.append(statement)
    return contained_statements


def _list_remaining_bank_lines(
    file_lines: Sequence[StoredLine], imported_lines: Sequence[StoredLine]
) -> list[StoredLine]:
    """Return the bank statement lines that stay imported after `file_lines` are withdrawn.

    Raise `MatchingError` if the running balance at any of them would change.
    """
    ids, removed_amount = {stored_line.id for stored_line in file_lines}, 0
    remaining_lines = list[StoredLine]()
    for stored_line in filter(is_bank_line, imported_lines):
        if stored_line.id in ids:
            removed_amount += stored_line.amount
        elif removed_amount:
            raise _build_later_line_error(stored_line)
        else:
            remaining_lines.append(stored_line)
    return remaining_lines


def encode_spans(lines: Collection[bytes], order: Iterable[bytes]) -> Iterator[str]:
    """Encode a set of statement line ids as text ranges.

    Each range holds the first and last id of lines that were posted consecutively.
    """
    first_id = last_id = b""
    for id in order:
        if id in lines:
            first_id, last_id = first_id or id, id
        elif first_id:
            yield _encode_span(first_id, last_id)
            first_id = b""
    if first_id:
        yield _encode_span(first_id, last_id)


def decode_spans(spans: Sequence[str], index_by_id: Mapping[bytes, int], order: Sequence[bytes]) -> Iterator[bytes]:
    """Decode the ranges written by `encode_spans` into line ids. Raise `ValueError` for any other text."""
    for span in spans:
        ids = base64.urlsafe_b64decode(span + "=")
        first_id, last_id = ids[:ID_BYTES], ids[ID_BYTES:]
        if first_id not in index_by_id or last_id not in index_by_id:
            raise ValueError(
                f"the record of an earlier import refers to unknown statement lines ({span}): report this as a bug"
            )
        yield from order[index_by_id[first_id] : index_by_id[last_id] + 1]


def _encode_span(first: bytes, last: bytes) -> str:
    return base64.urlsafe_b64encode(first + last).decode().rstrip("=")
