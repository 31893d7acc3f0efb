"""Keeps a redacted statement line in the reconciliation.

A redaction removes the description, which holds the line's date, batch and text. The id, the amount, the kind, the
reference and the position remain, and stand in for the description:

1. The line takes its batch from its neighbors in the statement ledger. Its date is the day between theirs whose stated
   balances need its amount, or otherwise the date of a neighbor.
2. If neither its reference nor an accepted match links the line, it settles an unmatched entry of the same amount.
3. The id is a hash of the line's outline, so the import of a file recognizes the line, and does not store its text
   again.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from functools import cache
from typing import Final

from apps.matching.entries import EntryTable
from apps.matching.lines import (
    DayBalances,
    StoredLine,
    derive_hashed_id,
    derive_line_id,
    hash_line,
    hash_outline,
    is_bank_line,
)
from apps.matching.matcher import MatchResult, MatchState
from apps.matching.ordering import StatementNumber

REDACTED_TEXT: Final = "(redacted)"
DAYS_APART_MAX: Final = timedelta(days=7)
"""How far an entry's date may be outside the dates of a redacted line's neighbors."""
DayRanges = Mapping[bytes, tuple[date, date]]
"""The earliest and the latest possible date of each redacted line, by id."""
_UNLINKED_STATES: Final = (MatchState.MISSING_HERE, MatchState.AMBIGUOUS)
_FREE_STATES: Final = (MatchState.MISSING_THERE, MatchState.AMBIGUOUS, MatchState.TIMING, MatchState.EARLIER)


def describe_redacted(
    lines: dict[bytes, StoredLine], import_days: Mapping[bytes, date], balances: Iterable[DayBalances]
) -> DayRanges:
    """Give descriptions to the redacted `lines`, which are in posting order and are the keys of `import_days`."""
    neighbors, batch_sums = defaultdict[bytes, list[StoredLine | None]](list), Counter[str]()
    for ordered in (lines.values(), reversed(lines.values())):
        neighbor = None
        for line in ordered:
            if line.id in import_days:
                neighbors[line.id].append(neighbor)
            else:
                neighbor = line
                batch_sums[line.batch] += line.amount
    unexplained = {stated.day: stated.closing - stated.opening for stated in balances}
    for line in lines.values():
        if line.id not in import_days and line.day in unexplained:
            unexplained[line.day] -= line.amount
    ranges = {}
    for id, (before, after) in neighbors.items():
        known = [line for line in (before, after) if line]
        # The lines of a complete batch add up to zero.
        batches = [f"[{line.batch}] " for line in known if line.batch and batch_sums[line.batch]]
        batch = batches[0] if batches and not is_bank_line(lines[id]) else ""
        days = (before.day if before else date.min + DAYS_APART_MAX, after.day if after else import_days[id])
        ranges[id], line = (min(days), max(days)), lines[id]
        day = known[0].day if known else import_days[id]
        open_days = (other for other, amount in unexplained.items() if amount and min(days) <= other <= max(days))
        if fits := [(unexplained[other] != line.amount, other) for other in open_days]:
            day = min(fits)[1]
            unexplained[day] -= line.amount
            ranges[id] = day, day
        lines[id] = line._replace(description=f"{day} {batch}{REDACTED_TEXT}")
    return ranges


def pair_redacted(
    lines: Sequence[StoredLine], ranges: DayRanges, entries: EntryTable, decision: MatchResult
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the id of each unlinked redacted line with the id of the nearest unmatched entry of the same amount."""
    unlinked = [
        line
        for line, state in zip(lines, decision.lines, strict=True)
        if line.id in ranges and state in _UNLINKED_STATES
    ]
    free_entries = {line.amount: list[int]() for line in unlinked}
    for index, state in enumerate(decision.entries if unlinked else ()):
        if state in _FREE_STATES and entries.amounts[index] in free_entries:
            free_entries[entries.amounts[index]].append(index)
    for line in unlinked:
        first_day, last_day = ranges[line.id]
        candidates = (
            (max(first_day - day, day - last_day, timedelta()), abs(day - line.day), index)
            for index in free_entries[line.amount]
            for day in [entries.day(index)]
        )
        if (nearest := min(candidates, default=None)) and nearest[0] <= DAYS_APART_MAX:
            free_entries[line.amount].remove(nearest[2])
            yield line.id, entries.id(nearest[2])


def recognize_redacted(
    account: bytes,
    file_lines: Iterator[StoredLine],
    lines: Sequence[StoredLine],
    redacted_ids: Collection[bytes],
    withdrawn: Iterable[StoredLine],
    numbers: Collection[StatementNumber],
) -> list[StoredLine]:
    """Return `lines` with the descriptions that a file has for the redacted ones. Never store or show the result."""
    redacted = {(line.id, *line.previous_ids)[-1]: line for line in lines if line.id in redacted_ids}
    amounts, descriptions = {line.amount for line in redacted.values()}, dict[bytes, str]()
    others = [line for line in (*lines, *withdrawn) if line.amount in amounts]
    hidden_counts = Counter(line.amount for line in others if line.description.endswith(REDACTED_TEXT))
    digest_counts = Counter(
        hash_contents(account, line) for line in others for hash_contents in (hash_line, hash_outline)
    )

    @cache
    def find_ids(digest: bytes, derive: Callable[[bytes, int, str], bytes], day: date, amount: int) -> list[bytes]:
        statements = [
            "",
            *(f"{number.day} {number.number}" for number in numbers if number.day >= day - DAYS_APART_MAX),
        ]
        counts = range(digest_counts[digest] + hidden_counts[amount])
        ids = (derive(digest, count, statement) for statement in statements for count in counts)
        return [redacted[id].id for id in ids if id in redacted]

    file_counts = Counter(line for line in file_lines if line.amount in amounts)
    visible_counts = Counter(hash_line(account, line) for line in lines if line.amount in amounts)
    fallbacks = dict[bytes, str]()
    for line, file_count in file_counts.items():
        exact_ids = find_ids(digest := hash_line(account, line), derive_hashed_id, line.day, line.amount)
        # Several texts can share an outline. A text that no visible line accounts for is the likeliest.
        ids = [
            id
            for id in find_ids(hash_outline(account, line), derive_line_id, line.day, line.amount)
            if id not in descriptions
        ]
        missing_count = max(file_count - visible_counts[digest] - len(exact_ids), 0)
        descriptions |= dict.fromkeys([*exact_ids, *ids[:missing_count]], line.description)
        fallbacks |= dict.fromkeys(ids, line.description)
    descriptions = fallbacks | descriptions
    return [line._replace(description=descriptions[line.id]) if line.id in descriptions else line for line in lines]
