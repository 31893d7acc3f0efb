"""Recognizes already imported bank statement lines that a new file repeats with different wording.

The wording can differ because of another format, language or time zone, or because another version parsed the file. If
such a line were imported again, it would show as `missing here`, and a repair would book it twice.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date
from itertools import chain, filterfalse, islice, takewhile
from typing import Final

from apps.matching.deduplicate import compute_running_balances, iterate_lines, list_numbered_lines
from apps.matching.lines import (
    DAY_CHARACTERS,
    LineKind,
    ParsedLine,
    ParsedLines,
    ParsedStatement,
    StoredLine,
    hash_line,
    have_compatible_references,
    is_bank_line,
    to_stored_line,
)
from apps.matching.matcher import NEAR_DAYS
from apps.matching.ordering import StatementNumber, collect_statement_numbers, last_covered_day
from operations.files.amounts import normalize_counter
from operations.files.errors import MatchingError

ZONE_DAYS_MAX: Final = 1
"""Most days by which a different time zone can shift a row's date."""
MONTHS: Final = 12
_FORGET_ADVICE: Final = "withdraw the earlier file with --forget, and import a file that covers all of its days"
_STRIPE_ROW_ID: Final = re.compile(r"txn_\w+|(?:ch|py|po)_[0-9A-Za-z]{14,}")
"""Matches Stripe's id for a balance transaction or its source.

Every Stripe report has one as a row's first or second reference.
"""


def reword_repeated_lines(
    account: bytes,
    statements: Sequence[ParsedStatement],
    imported_lines: Sequence[StoredLine],
    withdrawn: Collection[StoredLine],
    numbers: Collection[StatementNumber] = (),
) -> list[ParsedStatement]:
    """Return the statements with each line that repeats an earlier import rewritten to the earlier wording, so that it
    is recognized as a duplicate.

    Lines of withdrawn imports count too.
    """
    if not (imported_lines or withdrawn):
        return list(statements)
    unmatched_by_hash = _index_nearby_lines(
        account, (line for item in statements for line in item.lines), chain(withdrawn, imported_lines)
    )
    if not unmatched_by_hash:
        return list(statements)
    renumbered_count = len(
        list(takewhile(lambda item: _is_renumbered(account, item, imported_lines, numbers), statements))
    )
    statements = [
        *(item._replace(sequence=None) for item in statements[:renumbered_count]),
        *statements[renumbered_count:],
    ]
    lines = [line for item in statements for line in item.lines]
    new_indexes, withdrawn_ids = list[int](), {item.id for item in withdrawn}
    for index, line in enumerate(lines):
        legacy_variants = [line._replace(charge_marker="")] if line.charge_marker else []
        if line.legacy_fields:
            references, text = line.legacy_fields
            legacy_variants.append(line._replace(references=references, text=text, charge_marker=""))
        for variant in (line, *legacy_variants):
            if candidates := unmatched_by_hash.get(hash_line(account, to_stored_line(variant))):
                lines[index] = variant
                if candidates.pop().id in withdrawn_ids and statements[0].opening is not None:
                    new_indexes.append(index)  # The withdrawn line may have been imported again with different wording.
                break
        else:
            new_indexes += [index] if line.amount else []
    if statements[0].opening is None:
        unmatched_lines = chain.from_iterable(unmatched_by_hash.values())
        current_lines = (stored_line for stored_line in unmatched_lines if stored_line.id not in withdrawn_ids)
        pairs = _pair_by_provider_id(lines, new_indexes, current_lines)
    else:
        overlaps = new_indexes and (renumbered_count or _starts_within_imported(statements, imported_lines, numbers))
        pairs = _pair_by_balance(statements[0].opening, lines, new_indexes, imported_lines) if overlaps else iter(())
    for index, original in list(pairs):
        lines[index] = ParsedLine(
            original.day,
            original.amount,
            (original.reference,),
            original.description[DAY_CHARACTERS:],
            LineKind(original.kind),
        )
    reworded_lines = iter(lines)
    return [item._replace(lines=ParsedLines(islice(reworded_lines, len(item.lines)))) for item in statements]


def _index_nearby_lines(
    account: bytes, lines: Iterable[ParsedLine], imported_lines: Iterable[StoredLine]
) -> dict[bytes, list[StoredLine]]:
    """Return the imported statement lines dated within `ZONE_DAYS_MAX` days of any of `lines`, keyed by the hash of
    their contents.
    """
    line_days = {line.day.toordinal() for line in lines}
    days = {day + shift for day in line_days for shift in range(-ZONE_DAYS_MAX, ZONE_DAYS_MAX + 1)}
    by_digest: dict[bytes, list[StoredLine]] = defaultdict(list)
    for stored_line in imported_lines:
        if stored_line.day.toordinal() in days:
            by_digest[hash_line(account, stored_line)].append(stored_line)
    return by_digest


def _pair_by_provider_id(
    lines: Sequence[ParsedLine], new_indexes: Sequence[int], others: Iterable[StoredLine]
) -> Iterator[tuple[int, StoredLine]]:
    """Pair new lines of a payment provider's report with imported lines that have the same provider id and amount.

    Yield the index of the new line and the imported line.
    """
    index_by_key = {
        (word, lines[index].amount): index for index in new_indexes for word in lines[index].provider_ids.split()
    }
    for stored_line in others if index_by_key else ():
        if is_bank_line(stored_line) or stored_line.batch:
            continue
        for word in (stored_line.reference, *stored_line.text.split()):
            index = index_by_key.get((word, stored_line.amount))
            if index is not None and abs((stored_line.day - lines[index].day).days) <= ZONE_DAYS_MAX:
                for provider_id in lines[index].provider_ids.split():
                    index_by_key.pop((provider_id, stored_line.amount), None)
                yield index, stored_line
                break


def _is_renumbered(
    account: bytes,
    statement: ParsedStatement,
    imported_lines: Sequence[StoredLine],
    numbers: Collection[StatementNumber],
) -> bool:
    """Return whether a bank statement whose lines add up to zero was already imported under another statement number.

    The balance check cannot detect this, because such a statement leaves the balance unchanged. If it has the next
    number, it counts as a new statement unless its references show otherwise, because a bank may sweep an account twice
    a day.
    """
    own_numbers = collect_statement_numbers([statement])
    has_new_number = own_numbers and own_numbers.isdisjoint(numbers)
    if statement.opening is None or statement.opening != statement.closing or not has_new_number:
        return False
    lines = [line for line in statement.lines if line.amount]
    if not lines or max(line.day for line in lines) > (last_covered_day(numbers) or date.min):
        return False
    is_next = any(
        known_number.number + 1 == statement.sequence and known_number < min(own_numbers) for known_number in numbers
    )
    if is_next and not any(map(str.isdigit, "".join(chain(*(line.references for line in lines))))):
        return False
    ids = {stored_line.id for stored_line in imported_lines}
    if any(stored_line.id in ids for stored_line in list_numbered_lines(account, [statement], ids)):
        return False  # An interrupted import is being retried.
    pairs = list(_pair_by_balance(statement.opening, lines, range(len(lines)), imported_lines))
    is_same = all(
        hash_line(account, to_stored_line(lines[index])) == hash_line(account, stored_line)
        for index, stored_line in pairs
    )
    return len(pairs) == len(lines) and (is_same or not is_next)


def _starts_within_imported(
    statements: Sequence[ParsedStatement], imported_lines: Iterable[StoredLine], numbers: Collection[StatementNumber]
) -> bool:
    """Return whether the file's first statement overlaps the bank statements that are already imported.

    Its opening balance may fit both an overlap and the next statement in sequence. The bank's statement numbers and
    their dates then settle the question.
    """
    balance = sum(stored_line.amount for stored_line in imported_lines if is_bank_line(stored_line))
    own_numbers, last_number = collect_statement_numbers(statements[:1]), max(numbers, default=None)
    skips = last_number and any(
        own_number > last_number and own_number.number > last_number.number + 1 for own_number in own_numbers
    )
    is_past = statements[0].opening not in (balance, statements[-1].closing) and not skips
    goes_back = last_number is not None and any(line.day < last_number.day for line in statements[0].lines)
    return is_past or (goes_back and statements[0].opening == balance) or not own_numbers.isdisjoint(numbers)


def _pair_by_balance(
    opening: int, lines: Sequence[ParsedLine], new_indexes: Sequence[int], imported_lines: Iterable[StoredLine]
) -> Iterator[tuple[int, StoredLine]]:
    """Pair a file's bank statement lines with imported lines of the same date and amount, starting where the imported
    running balance equals `opening`.

    Yield the index of the file's line and the imported line.
    """
    bank_lines = [stored_line for stored_line in imported_lines if is_bank_line(stored_line)]
    running_balances = compute_running_balances(bank_lines)
    nonzero_indexes = [
        *sorted({index for index, line in enumerate(lines) if line.amount} - {*new_indexes}),
        *new_indexes,
    ]
    days = {line.day for line in lines}
    for start, first_line in enumerate(bank_lines):
        if running_balances[start] != opening or first_line.kind == LineKind.OPENING or first_line.day not in days:
            continue
        unpaired_indexes: dict[tuple[date, int], list[int]] = defaultdict(list)
        for index in reversed(nonzero_indexes):
            unpaired_indexes[lines[index].day, lines[index].amount].append(index)
        consecutive_lines = bank_lines[start : start + len(nonzero_indexes)]
        pairs = [
            (candidates.pop(), stored_line)
            for stored_line in consecutive_lines
            if (candidates := unpaired_indexes[stored_line.day, stored_line.amount])
        ]
        if len(pairs) == len(consecutive_lines) and all(
            have_compatible_references(to_stored_line(lines[index]), stored_line) for index, stored_line in pairs
        ):
            yield from pairs
            return


def require_no_duplicates(
    account: bytes,
    statements: Sequence[ParsedStatement],
    new_lines: Sequence[StoredLine],
    imported_lines: Sequence[StoredLine],
    numbers: Collection[StatementNumber] = (),
) -> None:
    """Raise `MatchingError` if new statement lines look like duplicates of lines imported from other files for the same
    days.

    This check covers the cases that a balance check cannot decide. Examples are a bank's CSV export that overlaps its
    statement, and a CSV file whose texts were edited.
    """
    if new_lines:
        _require_statements_once(statements)
        _require_rows_once(new_lines, imported_lines)
        if statements[0].opening is None:
            _require_same_date_order(account, statements, new_lines, imported_lines)
    new_lines = [
        stored_line for stored_line in new_lines if stored_line.kind != LineKind.OPENING and not stored_line.batch
    ]
    if not new_lines or not imported_lines or _has_provider_ids(statements):
        return
    is_repeat = statements[0].opening == statements[-1].closing and not collect_statement_numbers(
        statements
    ).isdisjoint(numbers)
    if statements[0].opening is None or is_repeat:
        _require_uncorrected(account, statements, new_lines, imported_lines, is_repeat=is_repeat)
    days = {stored_line.day for stored_line in new_lines}
    same_day_lines = [
        stored_line
        for stored_line in imported_lines
        if stored_line.kind != LineKind.OPENING and stored_line.day in days and not stored_line.batch
    ]
    if is_bank_line(new_lines[0]):
        same_day_lines = [stored_line for stored_line in same_day_lines if not is_bank_line(stored_line)]
    digests = (
        {hash_line(account, stored_line) for stored_line in iterate_lines(statements)} if same_day_lines else set()
    )
    for of_bank in (True, False):
        candidates = [
            stored_line
            for stored_line in same_day_lines
            if is_bank_line(stored_line) == of_bank and hash_line(account, stored_line) not in digests
        ]
        is_alike = of_bank == is_bank_line(new_lines[0])  # Files of the same type have comparable references.
        imported_counts, new_counts = (
            Counter(
                (stored_line.day, stored_line.amount, is_alike and normalize_counter(stored_line.reference))
                for stored_line in lines
            )
            for lines in (candidates, new_lines)
        )
        if candidates and (
            imported_counts <= new_counts if is_alike else 2 * (imported_counts & new_counts).total() > len(candidates)
        ):
            reason = (
                f"lines of {candidates[0].day} with the same amounts were imported from another file, with "
                "different wording"
            )
            advice = f"export from a later date, or {_FORGET_ADVICE}"
            raise MatchingError(f"{reason}, and would be imported twice: {advice}")
    if statements[0].is_plain_csv:
        _require_uncovered_days(new_lines, imported_lines, numbers)


def _has_provider_ids(statements: Iterable[ParsedStatement]) -> bool:
    return any(line.provider_ids for statement in statements for line in statement.lines)


def _require_uncovered_days(
    new_lines: Iterable[StoredLine], imported_lines: Iterable[StoredLine], numbers: Collection[StatementNumber]
) -> None:
    """Raise `MatchingError` if a bank's CSV export has new lines on days that imported statements cover completely."""
    covered_days = {item.day for item in imported_lines if is_bank_line(item)} | {item.day for item in numbers}
    first_day, last_day = min(covered_days, default=date.max), max(covered_days, default=date.min)
    if day := next((item.day for item in new_lines if first_day <= item.day <= last_day), None):
        reason = (
            f"statements already cover {first_day} to {last_day}, and this file's lines of {day} would be imported "
            "twice"
        )
        raise MatchingError(
            f"{reason}: export from a later date, or use another --account if the file is from another bank"
        )


def _require_statements_once(statements: Sequence[ParsedStatement]) -> None:
    """Raise `MatchingError` if the file contains the same bank statement twice.

    The balance check misses this if the statement's lines add up to zero.
    """
    statement_by_key = dict[tuple[object, ...], ParsedStatement]()
    for statement in statements:
        if statement.sequence and statement.lines:
            first_statement = statement_by_key.setdefault(
                (statement.last_day, statement.sequence, statement.opening, len(statement.lines), statement.lines[0]),
                statement,
            )
            if first_statement is not statement and first_statement.lines == statement.lines:
                reason = f"statement {statement.sequence} of {statement.last_day} appears twice in the file"
                raise MatchingError(f"{reason}: remove one, or if the bank issued two, give the second the next number")


def _require_same_date_order(
    account: bytes,
    statements: Sequence[ParsedStatement],
    new_lines: Sequence[StoredLine],
    imported_lines: Sequence[StoredLine],
) -> None:
    """Raise `MatchingError` if all new lines were already imported with day and month swapped."""

    def turned(stored_line: StoredLine) -> bytes:
        description = stored_line.description
        swapped = f"{description[:5]}{description[8:10]}-{description[5:7]}{description[10:]}"
        return hash_line(account, stored_line._replace(description=swapped))

    if any(stored_line.day.day > MONTHS or stored_line.day.day == stored_line.day.month for stored_line in new_lines):
        return
    days = {(stored_line.day.month, stored_line.day.day) for stored_line in new_lines}
    swapped_digests = {
        hash_line(account, stored_line)
        for stored_line in imported_lines
        if (stored_line.day.day, stored_line.day.month) in days
    }
    if swapped_digests and (len(new_lines) > 1 or _has_provider_ids(statements)):
        swapped_digests.difference_update(hash_line(account, stored_line) for stored_line in iterate_lines(statements))
        if swapped_digests.issuperset(map(turned, new_lines)):
            reason = "the file's rows were already imported with day and month swapped, and would be imported twice"
            raise MatchingError(
                f"{reason}: if the earlier import was wrong, withdraw it with --forget and the --dates that it used"
            )


def _require_rows_once(new_lines: Iterable[StoredLine], imported_lines: Iterable[StoredLine]) -> None:
    """Raise `MatchingError` if a provider's row id shows that the row would be imported twice."""

    def named(lines: Iterable[StoredLine]) -> Iterator[tuple[str, int, int]]:
        for stored_line in filterfalse(is_bank_line, lines):
            for match in filter(None, map(_STRIPE_ROW_ID.match, (stored_line.reference, stored_line.text))):
                if match[0].startswith("txn_") or (
                    match.string == stored_line.reference and stored_line.kind in (LineKind.PAYMENT, LineKind.PAYOUT)
                ):
                    yield match[0], stored_line.kind, stored_line.amount

    rows = Counter(named(new_lines))
    if duplicate_row := next((row for row, count in rows.items() if count > 1), None):
        raise MatchingError(f"the row {duplicate_row[0]} appears twice in the file: remove one")
    if imported_row := next((row for row in named(imported_lines if rows else ()) if row in rows), None):
        reason = f"the row {imported_row[0]} was imported from another file, with another payout, day or text"
        raise MatchingError(f"{reason}, and would be imported twice: if this file is right, {_FORGET_ADVICE}")


def _require_uncorrected(
    account: bytes,
    statements: Sequence[ParsedStatement],
    new_lines: Sequence[StoredLine],
    imported_lines: Sequence[StoredLine],
    *,
    is_repeat: bool,
) -> None:
    """Raise `MatchingError` if the file seems to contain a corrected version of an already imported statement line.

    That is the case if the file omits an imported line of its period, but has the same reference with another date or
    amount. `is_repeat` says whether the statement's number shows that it overlaps imported statements.
    """
    new_by_reference: dict[tuple[str, int], list[StoredLine]] = defaultdict(list)
    for stored_line in new_lines:
        if any(map(str.isdigit, stored_line.reference)):
            new_by_reference[stored_line.reference, stored_line.kind].append(stored_line)
    candidates = [
        stored_line
        for stored_line in imported_lines
        if (stored_line.reference, stored_line.kind) in new_by_reference and not stored_line.batch
    ]
    if not candidates:
        return
    lines = list(iterate_lines(statements))
    digests = {hash_line(account, stored_line) for stored_line in lines}
    overlaps = is_repeat or len(new_lines) < len(lines)
    first_day, last_day = min(stored_line.day for stored_line in lines), max(stored_line.day for stored_line in lines)
    for old_line in candidates:
        if (
            not first_day <= old_line.day <= last_day
            or (old_line.day == first_day and not overlaps)
            or hash_line(account, old_line) in digests
        ):
            continue
        for stored_line in new_by_reference[old_line.reference, old_line.kind]:
            is_like = stored_line.amount == old_line.amount or (overlaps and stored_line.amount * old_line.amount > 0)
            is_other = (stored_line.day, stored_line.amount) != (old_line.day, old_line.amount)
            if is_like and is_other and abs((stored_line.day - old_line.day).days) <= NEAR_DAYS:
                reason = (
                    f"{old_line.reference} of {old_line.day} was imported from another file, and has another day or "
                    "amount here"
                )
                advice = f"if they are two payments, put both into this file; otherwise {_FORGET_ADVICE}"
                raise MatchingError(f"{reason}, and would be imported twice: {advice}")
