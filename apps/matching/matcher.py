"""Decides which bank statement lines and ledger entries describe the same payment.

Matches are based on payment references. An equal amount alone only produces a suggestion. The result is deterministic:
the same lines and entries give the same reconciliation states. Lines and entries are identified by their index in the
input.
"""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date
from enum import Enum
from itertools import accumulate, islice
from typing import Final, NamedTuple

from apps.matching.entries import EntryTable, ReferenceKey, derive_reference_keys, extract_text_keys
from apps.matching.lines import LineKind, StoredLine, is_bank_line, is_batch_end, is_fee_of
from apps.matching.suggestions import (
    SEARCHED_TERMS_MAX,
    SUGGESTION_WINDOW_DAYS,
    ExhaustiveSumSearch,
    LooseReferenceIndex,
    SumSearch,
    SumTerm,
)

# References link a line to an entry, a provider's payout to the bank's line, and a repair to the item that it repairs.

PAYOUT_WORD_CHARACTERS_MIN: Final = 6

AcceptedPairs = Sequence[tuple[bytes, bytes]]
"""The (line id, entry id) pairs that a user accepted as the same payment."""


class Component(NamedTuple):
    """A set of statement lines and ledger entries that references or accepted matches link to each other, given as
    indexes.
    """

    lines: list[int]
    entries: list[int]


def index_accepted_pairs(
    lines: Sequence[StoredLine], entries: EntryTable, accepted: AcceptedPairs
) -> list[tuple[int, int]]:
    """Convert accepted matches from ids to (line index, entry index) pairs, skipping lines and entries that no longer
    exist.
    """
    if not accepted:
        return []
    index_by_id = {id: index for index, line in enumerate(lines) for id in (line.id, *line.previous_ids)}
    candidates = (
        (index_by_id[line], entries.find_by_key(transfer)[:1]) for line, transfer in accepted if line in index_by_id
    )
    return [(line, entry) for line, entry_indexes in candidates for entry in entry_indexes]


def inherit_repairs(
    lines: Sequence[StoredLine], entries: EntryTable, withdrawn: Iterable[StoredLine]
) -> Iterator[tuple[int, int]]:
    """Link the correcting transfers of withdrawn statement lines to the lines that replace them.

    A line is withdrawn if its import was undone. Its replacement is dated within `NEAR_DAYS` of it, and has the same
    reference or, without a reference, the same date and text. Yield (replacement line index, correcting entry index)
    pairs.
    """
    repaired_lines = [candidate for candidate in withdrawn if candidate.id in entries]
    if not repaired_lines:
        return
    reimported_ids = {id for candidate in lines for id in candidate.previous_ids}
    successors: dict[str, list[int]] = {_correction_key(candidate): [] for candidate in repaired_lines}
    for index, line in enumerate(lines):
        if line.kind != LineKind.OPENING and _correction_key(line) in successors:
            successors[_correction_key(line)].append(index)
    already_repaired = {
        index
        for indexes in successors.values()
        for index in indexes
        if any(id in entries for id in lines[index].previous_ids)
    }
    for withdrawn_line in (candidate for candidate in repaired_lines if candidate.id not in reimported_ids):
        ranked_successors = [
            (days_apart, index in already_repaired, abs(lines[index].amount - withdrawn_line.amount), index)
            for index in successors[_correction_key(withdrawn_line)]
            if lines[index].kind == withdrawn_line.kind
            and (days_apart := abs((lines[index].day - withdrawn_line.day).days)) <= NEAR_DAYS
        ]
        if ranked_successors:
            successor = min(ranked_successors)[-1]
            already_repaired.add(successor)
            yield from ((successor, entry) for entry in entries.find_by_key(withdrawn_line.id))


def _correction_key(line: StoredLine) -> str:
    return (line.reference or line.description).casefold()


def link_by_reference(
    lines: Sequence[StoredLine], entries: EntryTable, accepted: Sequence[tuple[int, int]]
) -> tuple[list[Component], list[int]]:
    """Group statement lines and ledger entries into sets that are linked by references or by accepted matches.

    Return the sets and the indexes of the lines that are in no set. A line of a payment provider's batch is always in a
    set, even if nothing links to it. Entries that are linked to nothing appear in neither result. `accepted` holds
    (line index, entry index) pairs.
    """
    links = _UnionFind()
    payouts, accepted_lines = _index_payouts(lines), {line for line, _ in accepted}
    for index, line in enumerate(lines):
        if line.kind != LineKind.OPENING:
            if line.batch or line.kind == LineKind.PAYOUT or index in accepted_lines:
                links.find_root(index)  # Add the line now, so that components keep the order of the lines.
            _link_line(links, index, lines, entries, payouts)
    for entry, original_entry in entries.list_dependent_pairs():
        links.join(~entry, ~original_entry)
    for accepted_line, entry in accepted:
        links.join(accepted_line, ~entry)
    unlinked_lines = [index for index, line in enumerate(lines) if index not in links and line.kind != LineKind.OPENING]
    return links.components(), unlinked_lines


class _UnionFind:
    """A union-find structure over statement lines and ledger entries.

    A line's node is its index, and an entry's node is the bitwise complement of its index.
    """

    def __init__(self) -> None:
        self._parents: dict[int, int] = {}
        self.joined_keys: set[ReferenceKey] = set()
        """The references whose ledger entries have already been merged into one set."""

    def __contains__(self, node: int) -> bool:
        """Return whether a statement line or ledger entry has been added to the union-find structure."""
        return node in self._parents

    def find_root(self, node: int) -> int:
        """Return the representative of the node's set, adding the node if it is new."""
        parents = self._parents
        parents.setdefault(node, node)
        while parents[node] != node:
            parents[node] = parents[parents[node]]
            node = parents[node]
        return node

    def join(self, node: int, other: int) -> None:
        """Merge the sets of two nodes."""
        self._parents[self.find_root(other)] = self.find_root(node)

    def components(self) -> list[Component]:
        """Return each set of linked statement lines and ledger entries as a `Component`."""
        by_root: dict[int, Component] = defaultdict(lambda: Component([], []))
        for node in list(self._parents):
            component = by_root[self.find_root(node)]
            if node >= 0:
                component.lines.append(node)
            else:
                component.entries.append(~node)
        return list(by_root.values())


def _link_line(
    links: _UnionFind,
    index: int,
    lines: Sequence[StoredLine],
    entries: EntryTable,
    payouts: Mapping[ReferenceKey, Sequence[int]],
) -> None:
    line = lines[index]
    if not is_bank_line(line):
        payouts = {}
    for key in _list_line_keys(line, entries.words_max):
        if key in entries:
            entry_indexes = entries.find_by_key(key)
            for entry in entry_indexes[:1] if key in links.joined_keys else entry_indexes:
                links.join(index, ~entry)
            links.joined_keys.add(key)
        for payout in payouts.get(key, ()) if payouts else ():
            if lines[payout].amount == -line.amount:
                links.join(index, payout)


def _list_line_keys(line: StoredLine, words_max: int) -> Iterator[ReferenceKey]:
    yield line.id
    yield from line.previous_ids
    yield from derive_reference_keys(line.reference)
    yield from extract_text_keys(f"{line.reference} {line.text}", words_max)
    if line.batch:
        yield f"batch {line.batch}".casefold()


def _index_payouts(lines: Sequence[StoredLine]) -> dict[ReferenceKey, list[int]]:
    """Index a payment provider's payout lines by the words in their text, because the bank's statement line for the
    payout may repeat those words.
    """
    payouts_by_word: dict[ReferenceKey, list[int]] = defaultdict(list)
    for index, line in enumerate(lines):
        if line.kind == LineKind.PAYOUT:
            for key in set(extract_text_keys(f"{line.reference} {line.text}")):
                if isinstance(key, str) and len(key) >= PAYOUT_WORD_CHARACTERS_MIN:
                    payouts_by_word[key].append(index)
    return payouts_by_word


# Pairing of lines and entries that have the same amount. Closer dates pair first, and nothing is paired twice.


def pair_by_date(
    lines: list[int],
    entries: list[int],
    days: tuple[Sequence[int], Sequence[int]],
    windows: Sequence[int | None],
) -> Iterator[tuple[int, int]]:
    """Pair statement lines with ledger entries by closeness of date, and yield the (line index, entry index) pairs.

    Paired indexes are removed from the two lists, which are left sorted by date. All the lines and entries must have
    the same amount. `days` holds the dates of all lines and of all entries. `windows` gives the largest distance in
    days for each pass, where None means any distance.
    """
    line_days, entry_days = days
    lines.sort(key=line_days.__getitem__)
    entries.sort(key=entry_days.__getitem__)
    for window in windows:
        if not (lines and entries):
            return
        unpaired_lines, skipped_entries, cursor = list[int](), list[int](), 0
        for line in lines:
            while (
                window is not None and cursor < len(entries) and entry_days[entries[cursor]] < line_days[line] - window
            ):
                skipped_entries.append(entries[cursor])
                cursor += 1
            if cursor < len(entries) and (window is None or entry_days[entries[cursor]] <= line_days[line] + window):
                yield line, entries[cursor]
                cursor += 1
            else:
                unpaired_lines.append(line)
        lines[:], entries[:] = unpaired_lines, [*skipped_entries, *entries[cursor:]]


# An equal amount without a linking reference is only ever a suggestion.

NEAR_DAYS: Final = 5
"""Most days between the bank's booking and our ledger's booking of one payment.

A later booking with the same reference and amount is a new payment.
"""
EARLY_DAYS: Final = 21
"""Most days by which a ledger entry dated before the first statement may precede its statement line.

Such an entry may still have been in transit, whatever the opening balance is.
"""
SUGGESTIONS_MAX: Final = 3
DatedIndexes = list[tuple[int, int]]
"""A sorted list of (day ordinal, index) pairs."""


class AmountSuggestions:
    """Suggests matches by amount for lines and entries that no reference links.

    Lines with equal amounts get different first suggestions while there are enough entries, so a user who always
    accepts the first suggestion never uses an entry twice.
    """

    def __init__(
        self, missing_amounts: Mapping[int, int], days: Sequence[int], entries: EntryTable, free_entries: Sequence[int]
    ) -> None:
        """Index unmatched statement lines and ledger entries by amount and date.

        `missing_amounts` maps each open line to the amount that no entry explains, `days` holds the dates of all lines,
        and `free_entries` lists the entries that belong to no line.
        """
        self._missing_amounts, self._days, self._all_entries = missing_amounts, days, entries
        self._lines: dict[int, DatedIndexes] = defaultdict(list)
        amounts = {entries.amounts[index] for index in free_entries}
        for index, amount in missing_amounts.items():
            if amount in amounts:
                self._lines[amount].append((days[index], index))
        self._entries: dict[int, DatedIndexes] = defaultdict(list)
        for index in free_entries:
            if entries.amounts[index] in self._lines:
                self._entries[entries.amounts[index]].append((entries.days[index], index))
        for dated_indexes in (*self._lines.values(), *self._entries.values()):
            dated_indexes.sort()
        self._first_entry_by_line = dict(self._pair_first_choices())
        self._first_line_by_entry = {entry: line for line, entry in self._first_entry_by_line.items()}

    def _pair_first_choices(self) -> Iterator[tuple[int, int]]:
        """Yield (line index, entry index) pairs that give statement lines their first suggested ledger entry, each
        entry at most once.
        """
        for amount, dated_entries in self._entries.items():
            lines, entries = [index for _, index in self._lines[amount]], [index for _, index in dated_entries]
            yield from pair_by_date(
                lines, entries, (self._days, self._all_entries.days), (0, NEAR_DAYS, SUGGESTION_WINDOW_DAYS)
            )

    def entries_for(self, line: int) -> Iterator[int]:
        """Yield up to `SUGGESTIONS_MAX` ledger entries that could match the statement line by amount and date."""
        return _list_suggestions(
            self._first_entry_by_line.get(line), self._entries.get(self._missing_amounts[line], []), self._days[line]
        )

    def lines_for(self, entry: int) -> Iterator[int]:
        """Yield up to `SUGGESTIONS_MAX` statement lines that could match the ledger entry by amount and date."""
        return _list_suggestions(
            self._first_line_by_entry.get(entry),
            self._lines.get(self._all_entries.amounts[entry], []),
            self._all_entries.days[entry],
        )

    def is_first_choice(self, entry: int) -> bool:
        """Return whether the ledger entry is the first suggested match of some statement line."""
        return entry in self._first_line_by_entry

    def has_first_choice(self, line: int) -> bool:
        """Return whether a ledger entry was set aside as the first suggested match of this statement line and of no
        other.
        """
        return line in self._first_entry_by_line

    def has_line(self, entry: int) -> bool:
        """Return whether any unmatched statement line could match the ledger entry by amount and date."""
        return self._all_entries.amounts[entry] in self._lines and next(self.lines_for(entry), None) is not None


def _list_suggestions(first: int | None, dated: DatedIndexes, day: int) -> Iterator[int]:
    if first is not None:
        yield first
    other_indexes = (index for index in _find_near_day(dated, day) if index != first)
    yield from islice(other_indexes, SUGGESTIONS_MAX - (first is not None))


def _find_near_day(dated: DatedIndexes, day: int) -> Iterator[int]:
    start = bisect_left(dated, (day - SUGGESTION_WINDOW_DAYS, -1))
    for candidate_day, index in dated[start : start + SUGGESTIONS_MAX]:
        if candidate_day <= day + SUGGESTION_WINDOW_DAYS:
            yield index


# Each line and each entry has exactly one state.


class MatchState(Enum):
    """The reconciliation state of a statement line or a ledger entry."""

    MATCHED = "matched"
    """A reference links one line and one entry with the same amount."""
    GROUPED = "grouped"
    """References link several lines or entries, and both sides have the same total."""
    TIMING = "timing"
    """The entry has no line yet, but a later statement may still contain it."""
    MISSING_HERE = "missing here"
    """The line has no entry, and is certainly not a sum of open entries."""
    MISSING_THERE = "missing there"
    """The bank should have reported the entry by now."""
    AMOUNT_DIFFERS = "amount differs"
    """References link the lines and entries, but their totals differ."""
    DUPLICATE = "duplicate"
    """One side has the same reference and amount a second time within a few days."""
    AMBIGUOUS = "ambiguous"
    """No reference links the item, but the other side may contain it: as an equal amount, as a sum, or under a
    reference that the text mentions.
    """
    EARLIER = "earlier"
    """The opening balance of the first statement, or an entry from before that statement."""


SETTLED_STATES: Final = frozenset({MatchState.MATCHED, MatchState.GROUPED, MatchState.EARLIER})
NO_ACTION_STATES: Final = SETTLED_STATES | {MatchState.TIMING}
"""States that need no action from the user."""


GRACE_DAYS: Final = 3


class OpenItem(NamedTuple):
    """A discrepancy that needs the user's attention: the indexes of statement lines and ledger entries that do not
    reconcile, and their shared state.
    """

    state: MatchState
    lines: tuple[int, ...]
    entries: tuple[int, ...]
    difference: int
    """The bank's amount minus our ledger's amount, in minor units.

    `match repair` posts this amount to correct the ledger.
    """
    suggested: tuple[int, ...] = ()
    """The indexes of unmatched ledger entries whose amount equals this discrepancy.

    If the discrepancy has no statement line, these are indexes of statement lines instead.
    """
    combination: tuple[int, ...] = ()
    """The indexes of ledger entries that add up to this discrepancy or that the statement line's text mentions, if no
    single entry fits.

    If the discrepancy has no statement line, these are indexes of statement lines instead.
    """
    candidate_count: int = 0
    """The number of unmatched ledger entries that could explain this discrepancy, if the search could neither find a
    match nor rule one out.

    Otherwise 0.
    """


class MatchResult(NamedTuple):
    """The result of reconciling an account: a state for each statement line and each ledger entry, by index."""

    lines: list[MatchState]
    entries: list[MatchState]
    linked_items: list[OpenItem]
    """The discrepancies that contain a statement line, or ledger entries that are linked by a reference.

    The `items` method also yields the discrepancies that consist of a single unlinked ledger entry.
    """
    suggested: AmountSuggestions
    amounts: Sequence[int]
    """The amount of each entry, in minor units."""
    settled_lines_by_entry: Mapping[int, Sequence[int]]
    """Maps each reconciled ledger entry to the statement lines that it was matched with, by index."""
    payout_line_by_batch: Mapping[str, int]
    """Maps a payment provider's batch number to the bank statement line for its payout, if the ledger may have booked
    that payout as a single entry.
    """
    sum_lines_by_entry: Mapping[int, Sequence[int]]
    """Maps the index of a ledger entry to the indexes of the statement lines that may pay it together with other
    entries.
    """
    candidate_count: int
    """The number of unmatched ledger entries that could be part of a combined payment that was not identified.

    It is 0 unless the search for entries that add up to a statement line was inconclusive for some line.
    """

    def items(self) -> Iterator[OpenItem]:
        """Yield every discrepancy between the statements and the ledger that needs the user's attention."""
        yield from self.linked_items
        linked_entries = {index for item in self.linked_items for index in item.entries}
        for index, state in enumerate(self.entries):
            if state not in NO_ACTION_STATES and index not in linked_entries:
                suggestions = tuple(self.suggested.lines_for(index)) if state is MatchState.AMBIGUOUS else ()
                summing_lines = () if suggestions else tuple(self.sum_lines_by_entry.get(index, ()))
                candidate_count = 0 if suggestions or summing_lines else self.candidate_count
                yield OpenItem(state, (), (index,), -self.amounts[index], suggestions, summing_lines, candidate_count)


def match_lines(
    lines: Sequence[StoredLine],
    entries: EntryTable,
    grace_days: int = GRACE_DAYS,
    accepted: AcceptedPairs = (),
    covered_until: date | None = None,
    *,
    withdrawn: Iterable[StoredLine] = (),
    since: date | None = None,
) -> MatchResult:
    """Match bank statement lines with ledger entries, and return the reconciliation state of each.

    - `grace_days`: how many days after an entry's date the bank may still report it.
    - `covered_until`: the last day that the statements cover, if known. The last statements may have no lines.
    - `withdrawn`: the lines whose import was undone.
    - `since`: the first day of the first statement, if its opening balance is zero.
    """
    return _Matcher(lines, entries, accepted, withdrawn, since).run(grace_days, covered_until)


class _BookingDates:
    """The dates on which each amount was booked, for detecting duplicate payments.

    A booking that an opposite amount cancelled is left out, because a returned payment may legitimately be paid again.
    """

    def __init__(self, booked: Iterable[tuple[int, int]]) -> None:
        self._days: dict[int, list[int]] = defaultdict(list)
        for amount, day in sorted(booked):
            self._days[amount].append(day)
        return_counts = {amount: len(self._days.get(-amount, ())) for amount in self._days}
        self._days = {
            amount: remaining_days
            for amount, days in self._days.items()
            if (remaining_days := days[return_counts[amount] :])
        }

    def has(self, amount: int) -> bool:
        """Return whether the amount was booked on any day."""
        return amount in self._days

    def has_near(self, amount: int, day: int) -> bool:
        """Return whether the amount was booked within `NEAR_DAYS` of the day."""
        days = self._days.get(amount, [])
        index = bisect_left(days, day - NEAR_DAYS)
        return index < len(days) and days[index] <= day + NEAR_DAYS


def _flatten_indexes(parts: Iterable[SumTerm]) -> tuple[int, ...]:
    return tuple(index for term in parts for index in term.indexes)


def _find_with_deduction(sums: Iterable[SumSearch], amount: int, day: int) -> tuple[int, ...] | None:
    """Return the indexes of ledger entries whose total equals `amount` plus a small deduction, such as a bank charge.

    Return an empty tuple if there are none. Return None if so many entries are close to `amount` that a match could be
    a coincidence.
    """
    near_matches = [(search, terms) for search in sums if (terms := search.find_with_deduction(amount, day))]
    if not near_matches:
        return ()
    return next((_flatten_indexes(terms) for search, terms in near_matches if not search.is_crowded(amount, day)), None)


class _Matcher:
    """The working state while one account's statement lines are matched with its ledger entries."""

    def __init__(
        self,
        lines: Sequence[StoredLine],
        entries: EntryTable,
        accepted: AcceptedPairs,
        withdrawn: Iterable[StoredLine],
        since: date | None,
    ) -> None:
        self._lines, self._entries = lines, entries
        self._accepted = index_accepted_pairs(lines, entries, accepted)
        accepted_entries = {entry for _, entry in self._accepted}
        inherited_repairs = {
            entry: line for line, entry in inherit_repairs(lines, entries, withdrawn) if entry not in accepted_entries
        }
        self._days = array("i", (stored_line.day.toordinal() for stored_line in lines))
        self._line_states = [
            MatchState.EARLIER if stored_line.kind == LineKind.OPENING else MatchState.MISSING_HERE
            for stored_line in lines
        ]
        self._entry_states = [MatchState.TIMING] * len(entries)
        self._open_items: list[OpenItem] = []
        self._original_by_entry = dict(entries.list_dependent_pairs())
        """Maps an entry to the entry that it reverses or repairs."""
        self._repairs = inherited_repairs | {
            entry: index
            for index, stored_line in enumerate(lines)
            for id in (stored_line.id, *stored_line.previous_ids)
            for entry in entries.find_by_key(id)
        }
        """Maps each correcting entry posted by `match repair` to the statement line that it corrects, by index."""
        self._accepted_line_by_entry = {entry: line for line, entry in reversed(self._accepted)}
        """Maps a ledger entry to the first statement line that a user accepted as its match, by index."""
        self._accepted += [(line, entry) for entry, line in inherited_repairs.items()]
        self._settled_lines_by_entry: dict[int, Sequence[int]] = {}
        self._batch_by_payout_line: dict[int, str] = {}
        """Maps each bank statement line that matches a provider's payout, but has no ledger entry, to the payout's
        batch number.
        """
        self._sum_lines_by_entry: dict[int, list[int]] = defaultdict(list)
        self._candidate_count = 0
        self._covered_days = {
            day for day, stored_line in zip(self._days, lines, strict=True) if is_bank_line(stored_line)
        }
        self._covered_days = (
            self._covered_days
            or {stored_line.day.toordinal() for stored_line in lines if not is_batch_end(stored_line)}
            or set(self._days)
        )
        """The days that the statements cover.

        Provider lines count only if there are no bank lines, because they may cover a different period.
        """
        if since and not any(stored_line.kind == LineKind.OPENING for stored_line in lines):
            self._covered_days = {since.toordinal(), *(self._covered_days if any(map(is_bank_line, lines)) else ())}

    def run(self, grace_days: int, covered_until: date | None) -> MatchResult:
        """Run the reconciliation and return its result.

        First match the statement lines and ledger entries that references link. Then match the provider batches that
        add up to their payout, and classify everything that remains.
        """
        components, unlinked_lines = link_by_reference(self._lines, self._entries, self._accepted)
        remainders = [
            (linked_set, remainder)
            for linked_set in components
            if any(remainder := self._match_equal_amounts(linked_set))
        ]
        del components
        self._close_batches(remainders)
        for component, remainder in remainders:
            if not component.entries and len(component.lines) == 1:
                unlinked_lines += remainder.lines
            elif remainder.lines or remainder.entries:
                self._classify_unbalanced(component, remainder)
        self._record_open_items(Component(sorted(unlinked_lines), []))
        unlinked_entries = [index for index, state in enumerate(self._entry_states) if state is MatchState.TIMING]
        duplicate_entries = [index for item in self._open_items if not item.lines for index in item.entries]
        missing_amounts = self._compute_missing_amounts()
        free_entries = [*unlinked_entries, *duplicate_entries]
        suggestions = AmountSuggestions(missing_amounts, self._days, self._entries, free_entries)
        items = [self._add_suggestions(item, suggestions) for item in self._open_items]
        items = self._add_combinations(items, free_entries, suggestions)
        self._classify_by_date(unlinked_entries, suggestions, grace_days, covered_until)
        payouts = ((batch, line) for line, batch in self._batch_by_payout_line.items() if line in missing_amounts)
        sums = {batch: line for batch, line in payouts if next(suggestions.entries_for(line), None) is not None}
        states, amounts = (self._line_states, self._entry_states), self._entries.amounts
        return MatchResult(
            *states,
            items,
            suggestions,
            amounts,
            self._settled_lines_by_entry,
            sums,
            self._sum_lines_by_entry,
            self._candidate_count,
        )

    def _compute_missing_amounts(self) -> dict[int, int]:
        """Return the amount that the ledger has not booked yet for each statement line, keyed by line index.

        The result covers the lines of discrepancies. It also covers a payment provider's payout if none of its payments
        is booked, because the ledger may have booked the payout as one sum.
        """
        missing_amounts = {item.lines[0]: item.difference for item in self._open_items if item.lines}
        open_by_batch = Counter[str]()
        for index, amount in missing_amounts.items() if self._batch_by_payout_line else ():
            open_by_batch[self._lines[index].batch] += amount
        amounts = {index: self._lines[index].amount for index in self._batch_by_payout_line}
        return missing_amounts | {
            index: payout_amount
            for index, payout_amount in amounts.items()
            if open_by_batch[self._batch_by_payout_line[index]] == payout_amount
        }

    def _add_suggestions(self, item: OpenItem, suggestions: AmountSuggestions) -> OpenItem:
        if not item.lines:
            return item._replace(suggested=tuple(suggestions.lines_for(item.entries[0])))
        entries = tuple(suggestions.entries_for(item.lines[0]))
        return self._mark_ambiguous(item._replace(suggested=entries)) if entries else item

    def _mark_ambiguous(self, item: OpenItem) -> OpenItem:
        """Note that the ledger may contain an item's statement line, if that line counts as missing so far."""
        if item.state is not MatchState.MISSING_HERE:
            return item
        self._line_states[item.lines[0]] = MatchState.AMBIGUOUS
        return item._replace(state=MatchState.AMBIGUOUS)

    def _add_combinations(
        self, items: Sequence[OpenItem], free_entries: Sequence[int], suggestions: AmountSuggestions
    ) -> list[OpenItem]:
        """Return the discrepancies, adding a combination of ledger entries to each statement line that no single entry
        explains.

        If such a combination exists, posting a correction for the line would book the money twice. `free_entries` are
        the entries that belong to no line. An entry that is already linked to a smaller line can contribute its
        remaining amount to a combination.
        """
        amounts, days = self._entries.amounts, self._entries.days
        differing_items = [open_item for open_item in items if open_item.lines and open_item.entries]
        unexplained_items = {item.lines[0]: item for item in items if item.lines and not item.suggested}
        if not unexplained_items or not (free_entries or differing_items):
            return list(items)
        open_parts = [SumTerm(days[index], amounts[index], (index,)) for index in free_entries]
        first_day = min(self._days)
        # The wider searches use fewer entries, because all entries together would give too many chance matches.
        spare_parts = [
            open_part
            for open_part in open_parts
            if open_part.day >= first_day - EARLY_DAYS and not suggestions.is_first_choice(open_part.indexes[0])
        ]
        recent_sums = SumSearch(open_part for open_part in spare_parts if open_part.day >= first_day)
        open_parts += [
            SumTerm(self._days[open_item.lines[0]], -open_item.difference, open_item.entries)
            for open_item in differing_items
        ]
        reference_index = LooseReferenceIndex(self._entries, free_entries, _flatten_indexes(spare_parts))
        sums = SumSearch(open_parts)
        spare_sums = SumSearch(spare_parts)
        line_sums = SumSearch(
            SumTerm(self._days[index], open_item.difference, (index,)) for index, open_item in unexplained_items.items()
        )
        part_of = dict[int, tuple[int, ...]]()
        for open_part in open_parts if len(unexplained_items) > 1 else ():
            for term in line_sums.find_instalments(open_part.amount, open_part.day, len(open_parts)):
                part_of.setdefault(term.indexes[0], open_part.indexes)
        explanations = dict[int, tuple[int, ...]]()
        inconclusive_lines = set[int]()
        totals = spare_sums.build_day_totals()
        for index, item in unexplained_items.items():
            line, own_entries, day = self._lines[index], set(item.entries), self._days[index]
            mentioned_entries = self._find_mentioned_entries(item, reference_index)
            combined_entries = _flatten_indexes(sums.find(item.difference, day, several=False))
            if own_entries & set(combined_entries):
                combined_entries = ()
            if mentioned_entries and (
                not combined_entries
                or sum(amounts[entry_index] for entry_index in mentioned_entries) == item.difference
            ):
                combined_entries = mentioned_entries
            any_day_sum = spare_sums.find_on_any_day(item.difference) if day <= first_day + EARLY_DAYS else ()
            if not any_day_sum or any_day_sum[0].day < day - EARLY_DAYS:
                any_day_sum = recent_sums.find_on_any_day(item.difference)
            explanations[index] = (
                combined_entries
                or part_of.get(index)
                or _flatten_indexes(any_day_sum or spare_sums.find_large_subset(item.difference, day))
            )
            if not (explanations[index] or own_entries):
                quoted_entries = _flatten_indexes(spare_sums.find_quoted_amount(line.text, item.difference, day))
                near_match = quoted_entries or _find_with_deduction(
                    (spare_sums, totals, spare_sums.build_close_sums(item.difference, day)), item.difference, day
                )
                explanations[index] = near_match or ()
                inconclusive_lines.update([index] if near_match is None else [])
        in_parts = {index for index, whole_entry in part_of.items() if explanations[index] is whole_entry}
        summed_entries = {
            entry
            for index, combined_entries in explanations.items()
            if index not in in_parts
            for entry in combined_entries
        }
        # These entries already explain another line.
        explanations |= {index: () for index in in_parts if not summed_entries.isdisjoint(explanations[index])}
        remaining_lines = [index for index, combined_entries in explanations.items() if not combined_entries]
        # Try several lines against several entries.
        if len(remaining_lines) > 1 and (
            total := sum(unexplained_items[index].difference for index in remaining_lines)
        ):
            explanations |= dict.fromkeys(
                remaining_lines, _flatten_indexes(spare_sums.find(total, self._days[remaining_lines[-1]]))
            )
        remaining_lines = [index for index in remaining_lines if not explanations[index]]
        open_parts = self._drop_opening_entries(open_parts)
        remaining_items = [unexplained_items[index] for index in remaining_lines]
        for index, certain_entries in self._search_exhaustively(remaining_items, items, open_parts, suggestions):
            explanations[index] = certain_entries or ()
            inconclusive_lines.update([] if certain_entries else [index])
        self._candidate_count = (
            max(len(open_parts), 1) if any(not explanations[index] for index in inconclusive_lines) else 0
        )
        return [
            self._apply_explanation(open_item, explanations, inconclusive_lines) if open_item.lines else open_item
            for open_item in items
        ]

    def _find_mentioned_entries(self, item: OpenItem, names: LooseReferenceIndex) -> tuple[int, ...]:
        """Return the unlinked ledger entries whose references appear in the text of a discrepancy's statement line.

        If the line already has linked entries, return the new ones only if they would reduce the difference.
        """
        line, linked_keys = self._lines[item.lines[0]], (self._entries.keys[entry] for entry in item.entries)
        mentioned_entries = tuple(
            entry
            for entry in names.find_mentioned(f"{line.reference} {line.text}", linked_keys)
            if entry not in item.entries
        )
        remaining_difference = item.difference - sum(self._entries.amounts[entry] for entry in mentioned_entries)
        return () if item.entries and abs(remaining_difference) >= abs(item.difference) else mentioned_entries

    def _drop_opening_entries(self, open_parts: list[SumTerm]) -> list[SumTerm]:
        """Drop the unmatched ledger entries dated before the first statement, if they add up to its opening balance.

        This keeps last month's fee from being suggested for this month's. If the totals differ, any of those entries
        may still be in transit, so all are kept.
        """
        first_day = min(self._covered_days)
        opening_balance = sum(line.amount for line in self._lines if line.kind == LineKind.OPENING)
        is_in_opening = opening_balance == sum(term.amount for term in open_parts if term.day < first_day)
        return [term for term in open_parts if term.day >= first_day] if is_in_opening else open_parts

    def _search_exhaustively(
        self,
        unexplained_items: Sequence[OpenItem],
        items: Sequence[OpenItem],
        open_parts: Sequence[SumTerm],
        suggestions: AmountSuggestions,
    ) -> Iterator[tuple[int, tuple[int, ...] | None]]:
        """Yield the index of each unexplained statement line that may be a combined payment or an instalment.

        A combined payment is a sum of unmatched ledger entries. An instalment adds up to one entry together with other
        lines. Each index is paired with the indexes of the entries, or with None if the search could not identify them.
        """
        if not unexplained_items or not open_parts:
            return
        entries = ExhaustiveSumSearch(open_parts)
        lines = ExhaustiveSumSearch(
            SumTerm(0, open_item.difference, open_item.lines[:1]) for open_item in items if open_item.lines
        )
        amounts = sorted({term.amount for term in open_parts if not suggestions.is_first_choice(term.indexes[0])})
        reachable_amounts = [total for total in amounts if lines.find(total) != ()]
        """The amounts of unmatched ledger entries that some set of statement lines may add up to."""
        is_few = len(lines.parts) <= SEARCHED_TERMS_MAX and len(reachable_amounts) <= SEARCHED_TERMS_MAX
        for item in unexplained_items:
            amount, combination = item.difference, entries.find(item.difference)
            # The sum includes the item's own difference.
            if combination and item.entries in [term.indexes for term in combination]:
                other_parts = (term for term in open_parts if term.indexes != item.entries)
                is_tried = len(open_parts) <= SEARCHED_TERMS_MAX
                combination = ExhaustiveSumSearch(other_parts).find(amount) if is_tried else None
            if combination != ():
                yield item.lines[0], None if combination is None else _flatten_indexes(combination)
            elif is_few:
                if any(lines.find(total - amount) != () for total in reachable_amounts):
                    yield item.lines[0], None
            elif any(lines.may_include(total, amount) for total in (*reachable_amounts[:1], *reachable_amounts[-1:])):
                yield item.lines[0], None

    def _apply_explanation(
        self, item: OpenItem, explanations: Mapping[int, tuple[int, ...]], unsure: Collection[int]
    ) -> OpenItem:
        line = item.lines[0]
        combined_entries = explanations.get(line, ())
        if not combined_entries and line not in unsure:
            return item
        for entry in combined_entries:
            self._sum_lines_by_entry[entry].append(line)
        candidate_count = 0 if combined_entries else self._candidate_count
        return self._mark_ambiguous(item._replace(combination=combined_entries, candidate_count=candidate_count))

    def _match(self, line: int, entry: int) -> None:
        self._line_states[line] = self._entry_states[entry] = MatchState.MATCHED
        self._settled_lines_by_entry[entry] = (line,)

    def _match_equal_amounts(self, component: Component) -> Component:
        """Match the statement lines and ledger entries of a linked set one to one by equal amount, and return those
        that stay unmatched.

        If the leftover lines and entries have the same total, they are matched as a group.
        """
        # The most common case.
        if len(component.lines) == 1 and len(component.entries) == 1 and not self._difference(component):
            self._match(component.lines[0], component.entries[0])
            return Component([], [])
        if len(component.lines) == 1 and not component.entries:
            return component
        by_amount: dict[int, Component] = defaultdict(lambda: Component([], []))
        remainder, entries = Component([], []), self._drop_reversed_repairs(component.entries)
        in_transit = self._find_excess_reversals(Component(component.lines, entries))
        for index in (entry for entry in entries if entry not in in_transit):
            amount, repaired_line = self._entries.amounts[index], self._repairs.get(index)
            if repaired_line is None:
                by_amount[amount].entries.append(index)
            elif self._lines[repaired_line].amount == amount and not self._is_matched(repaired_line):
                self._match(repaired_line, index)
            else:
                remainder.entries.append(index)  # This repair balances a group, so it must not pair with another line.
        for index in component.lines:
            if self._line_states[index] is not MatchState.MATCHED:
                by_amount[self._lines[index].amount].lines.append(index)
        for same_amount in by_amount.values():
            self._match_accepted(same_amount)
            for line, entry in pair_by_date(*same_amount, (self._days, self._entries.days), (NEAR_DAYS, None)):
                self._match(line, entry)
            remainder.lines.extend(same_amount.lines)
            remainder.entries.extend(same_amount.entries)
        return self._settle_if_balanced(self._settle_reversals(remainder))

    def _settle_reversals(self, remainder: Component) -> Component:
        """Return a set of lines and entries without the reversals that are reported, in transit or cancelled.

        A reversal cancels its original only if the bank reports neither. Otherwise the bank's line would seem to be
        missing from the ledger, and its repair would book the payment again.
        """
        if not (reversals := self._list_reversals(remainder.entries)) or not remainder.lines:
            self._cancel_reversed_entries(remainder.entries)
            return remainder
        directions = {self._entries.amounts[index] > 0 for index in reversals}
        refund_lines = [index for index in remainder.lines if (self._lines[index].amount > 0) in directions]
        if not refund_lines:
            # A reversal that precedes another payment corrects our own booking, and the bank never reports it.
            last_payment = max(set(remainder.entries).difference(reversals, self._entries.repairs), default=-1)
            is_balanced = not self._difference(remainder)
            in_transit = {index for index in reversals if index > last_payment and not is_balanced}
            entries = [index for index in remainder.entries if index not in in_transit]
            self._cancel_reversed_entries(entries)
            return Component(remainder.lines, entries)
        in_transit = self._find_excess_reversals(Component(refund_lines, reversals))
        reported = Component(refund_lines, [index for index in reversals if index not in in_transit])
        if not self._difference(remainder) or self._settle_if_balanced(reported).lines:
            return remainder
        other_lines = sorted(set(remainder.lines).difference(refund_lines))
        return Component(other_lines, sorted(set(remainder.entries).difference(reversals)))

    def _list_reversals(self, entries: Iterable[int]) -> list[int]:
        """Return those ledger entries that reverse a payment completely or in part, in posting order."""
        amounts = self._entries.amounts
        return sorted(
            index
            for index in entries
            if index in self._entries.original_ids
            and (original := self._original_by_entry.get(index)) is not None
            and original not in self._repairs
            and amounts[index] * amounts[original] < 0
        )

    def _find_excess_reversals(self, linked_set: Component) -> set[int]:
        """Return the latest run of reversals without which a set's lines and entries have the same total.

        The bank has yet to report these reversals.
        """
        reversals = self._list_reversals(linked_set.entries) if linked_set.lines else []
        if not reversals or not (excess := -self._difference(linked_set)):
            return set()
        sums = list(accumulate((self._entries.amounts[index] for index in reversals), initial=0))
        start_by_sum = {total: start for start, total in enumerate(sums)}
        for end in range(len(reversals), 0, -1):
            if (start := start_by_sum.get(sums[end] - excess, end)) < end:
                return set(reversals[start:end])
        return set()

    def _drop_reversed_repairs(self, entries: Sequence[int]) -> list[int]:
        """Return the ledger entries without any reversed repair transfers and their reversals, so that the statement
        lines that they corrected are unmatched again.
        """
        cancelled_entries = set[int]()
        for index in entries:
            original = self._original_by_entry.get(index)
            if original in self._repairs and self._entries.amounts[index] == -self._entries.amounts[original]:
                self._entry_states[index] = self._entry_states[original] = MatchState.GROUPED
                cancelled_entries |= {index, original}
        return [index for index in entries if index not in cancelled_entries]

    def _cancel_reversed_entries(self, remainder: list[int]) -> None:
        """Remove from `remainder` each ledger entry that appears together with its reversal, and mark both as
        reconciled, because the bank reported neither.
        """
        remaining_entries = set(remainder)
        for index in remainder:
            original = self._original_by_entry.get(index)
            if (
                index in remaining_entries
                and original in remaining_entries
                and self._entries.amounts[index] == -self._entries.amounts[original]
            ):
                self._entry_states[index] = self._entry_states[original] = MatchState.GROUPED
                remaining_entries -= {index, original}
        remainder[:] = [index for index in remainder if index in remaining_entries]

    def _match_accepted(self, same_amount: Component) -> None:
        """Match the statement lines and ledger entries that a user accepted as pairs.

        This runs before the others of the same amount are paired by date.
        """
        if not self._accepted_line_by_entry:
            return
        lines = set(same_amount.lines)
        for entry in same_amount.entries:
            if (line := self._accepted_line_by_entry.get(entry)) in lines:
                self._match(line, entry)
                lines.remove(line)
        same_amount.lines[:] = [index for index in same_amount.lines if not self._is_matched(index)]
        same_amount.entries[:] = [index for index in same_amount.entries if not self._is_matched(~index)]

    def _settle_if_balanced(self, remainder: Component, *, is_booked: bool = False) -> Component:
        """Mark a set of statement lines and ledger entries as reconciled if the lines and the entries have the same
        total.

        Return an empty set if they were reconciled, and otherwise the unchanged set.

        Lines that add up to zero without any entry are reconciled in only two cases. Either they itemize a payout that
        the ledger has booked (`is_booked`), or they are the bank's and the provider's line for the same payout.
        """
        if self._difference(remainder) or not (remainder.lines or remainder.entries):
            return remainder
        kinds = {self._lines[index].kind for index in remainder.lines}
        if remainder.lines and not (remainder.entries or is_booked or kinds == {LineKind.BANK, LineKind.PAYOUT}):
            return remainder
        state = MatchState.MATCHED if self._is_payment_with_fee(remainder) else MatchState.GROUPED
        for index in remainder.lines:
            self._line_states[index] = state
        for index in remainder.entries:
            self._entry_states[index] = state
        if remainder.lines and remainder.entries:
            self._settled_lines_by_entry |= dict.fromkeys(remainder.entries, tuple(remainder.lines))
        elif kinds == {LineKind.BANK, LineKind.PAYOUT}:
            batch = next(self._lines[index].batch for index in remainder.lines if not is_bank_line(self._lines[index]))
            self._batch_by_payout_line |= {
                index: batch for index in remainder.lines if is_bank_line(self._lines[index])
            }
        return Component([], [])

    def _is_payment_with_fee(self, remainder: Component) -> bool:
        """Return whether the set consists of a provider's payment line, the fee line from the same CSV row, and one
        ledger entry for the net amount.
        """
        lines = [self._lines[index] for index in sorted(remainder.lines)]
        return len(remainder.entries) == 1 and len(lines) == 2 and is_fee_of(lines[1], lines[0])

    def _difference(self, remainder: Component) -> int:
        entry_total = sum(self._entries.amounts[index] for index in remainder.entries)
        return sum(self._lines[index].amount for index in remainder.lines) - entry_total

    def _close_batches(self, remainders: Iterable[tuple[Component, Component]]) -> None:
        """Reconcile the unmatched lines of each payment provider batch together, if their total equals that of their
        ledger entries.

        This happens if the ledger booked the batch's payout as one sum. `remainders` pairs each linked set of lines and
        entries with its unmatched part.
        """
        batches: dict[str, list[Component]] = defaultdict(list)
        booked_batches = set[str]()
        for component, remainder in remainders:
            for index in remainder.lines:
                line = self._lines[index]
                if is_bank_line(line) or not line.batch:
                    continue
                if not batches[line.batch] or batches[line.batch][-1] is not remainder:
                    batches[line.batch].append(remainder)
                if line.kind == LineKind.PAYOUT and self._is_received(component):
                    booked_batches.add(line.batch)
        for batch, members in batches.items():
            # Payments that are booked net of fees add up without the payout, which may come later.
            payment_members = [
                member
                for member in members
                if all(self._lines[index].kind != LineKind.PAYOUT for index in member.lines)
            ]
            for selection, is_booked in ((members, batch in booked_batches), (payment_members, False)):
                lines = [index for member in selection for index in member.lines]
                entries = [index for member in selection for index in member.entries]
                if not self._settle_if_balanced(Component(lines, entries), is_booked=is_booked).lines:
                    for member in selection:
                        member.lines.clear()
                        member.entries.clear()

    def _is_received(self, payout: Component) -> bool:
        """Return whether the bank statement line for a provider's payout has a matching ledger entry."""
        return any(self._lines[index].kind == LineKind.BANK and self._is_matched(index) for index in payout.lines)

    def _classify_unbalanced(self, component: Component, remainder: Component) -> None:
        """Classify linked statement lines and ledger entries whose totals differ as duplicates, differing amounts or
        missing entries.
        """
        amounts, days = self._entries.amounts, self._entries.days
        lines = _BookingDates(
            (self._lines[member].amount, self._days[member]) for member in component.lines if self._is_matched(member)
        )
        matched_entries = [member for member in component.entries if self._is_matched(~member)]
        # A repair is dated when it was made, but it stands for an entry on the date of its line.
        repairs = [
            (amounts[member], self._days[self._repairs[member]])
            for member in matched_entries
            if member in self._repairs
        ]
        entries = _BookingDates([*((amounts[member], days[member]) for member in matched_entries), *repairs])
        unexplained_set = Component([], [])
        for index in self._drop_reversed_duplicates(remainder.lines, lines):
            amount = self._lines[index].amount
            if lines.has_near(amount, self._days[index]):
                self._line_states[index] = MatchState.DUPLICATE
                self._open_items.append(OpenItem(MatchState.DUPLICATE, (index,), (), amount))
            else:
                unexplained_set.lines.append(index)
        for index in remainder.entries:
            is_duplicate = (
                entries.has(amounts[index])
                if index in self._accepted_line_by_entry
                else entries.has_near(amounts[index], days[index])
            )
            if is_duplicate and index not in self._repairs:
                self._entry_states[index] = MatchState.DUPLICATE
                self._open_items.append(OpenItem(MatchState.DUPLICATE, (), (index,), -amounts[index]))
            else:
                unexplained_set.entries.append(index)
        unexplained_set = self._settle_if_balanced(unexplained_set)
        # If a reference recurs, an entry that is much later, or that only widens the difference, is the next payment.
        if unexplained_set.lines:
            last_day = max(self._days[member] for member in unexplained_set.lines)
            within_window, up_to_last_day = (
                self._drop_later_entries(unexplained_set, day)
                for day in (last_day + (NEAR_DAYS if matched_entries else EARLY_DAYS), last_day)
            )
            is_nearer = up_to_last_day.entries and abs(self._difference(up_to_last_day)) < abs(
                self._difference(within_window)
            )
            unexplained_set = self._settle_if_balanced(up_to_last_day if is_nearer else within_window)
        self._record_open_items(unexplained_set)

    def _drop_later_entries(self, component: Component, day: int) -> Component:
        """Return a linked set of statement lines and ledger entries without the entries dated after `day`.

        Later entries stay if they are accepted matches or repairs, or if they reverse, commit or refer to another
        entry.
        """
        days = self._entries.days
        explicit_links = (self._accepted_line_by_entry, self._repairs, self._original_by_entry)
        entries = [
            entry
            for entry in component.entries
            if days[entry] <= day or any(entry in links for links in explicit_links)
        ]
        return Component(component.lines, entries)

    def _drop_reversed_duplicates(self, indexes: Sequence[int], matched_bookings: _BookingDates) -> list[int]:
        """Mark each statement line that the bank booked twice and then reversed as reconciled, together with the
        reversal.

        Return the other lines.
        """
        by_amount: dict[int, list[int]] = defaultdict(list)
        for index in indexes:
            by_amount[self._lines[index].amount].append(index)
        cancelled_lines = set[int]()
        for amount, same_amount in by_amount.items():
            duplicates = [
                line
                for line in same_amount
                if line not in cancelled_lines and matched_bookings.has_near(amount, self._days[line])
            ]
            reversals = [line for line in by_amount.get(-amount, ()) if line not in cancelled_lines]
            for pair in pair_by_date(duplicates, reversals, (self._days, self._days), (NEAR_DAYS, None)):
                cancelled_lines.update(pair)
        for index in cancelled_lines:
            self._line_states[index] = MatchState.GROUPED
        return [line for line in indexes if line not in cancelled_lines]

    def _is_matched(self, node: int) -> bool:
        """Return whether a statement line (given by its index) or a ledger entry (given by the bitwise complement of
        its index) is matched.
        """
        return (self._line_states[node] if node >= 0 else self._entry_states[~node]) is MatchState.MATCHED

    def _record_open_items(self, unmatched: Component) -> None:
        """Record unmatched statement lines and ledger entries as discrepancies for the user to resolve."""
        if unmatched.lines and unmatched.entries:
            for index in unmatched.lines:
                self._line_states[index] = MatchState.AMOUNT_DIFFERS
            for index in unmatched.entries:
                self._entry_states[index] = MatchState.AMOUNT_DIFFERS
            difference = self._difference(unmatched)
            self._open_items.append(
                OpenItem(MatchState.AMOUNT_DIFFERS, tuple(unmatched.lines), tuple(unmatched.entries), difference)
            )
            return
        for index in unmatched.lines:
            self._open_items.append(OpenItem(MatchState.MISSING_HERE, (index,), (), self._lines[index].amount))

    def _classify_by_date(
        self,
        unlinked_entries: Iterable[int],
        suggestions: AmountSuggestions,
        grace_days: int,
        covered_until: date | None,
    ) -> None:
        """Classify each ledger entry that has no statement line by its date: the bank may still report it, or should
        have done so already.
        """
        covered_days = self._covered_days
        if not covered_days:
            return
        first_day, days = min(covered_days), self._entries.days
        last_due_day = max([*covered_days, covered_until.toordinal() if covered_until else 0]) - grace_days
        for index in unlinked_entries:
            if suggestions.has_line(index):
                self._entry_states[index] = MatchState.AMBIGUOUS
            elif days[index] < first_day or (index == 0 and self._is_first_entry_opening_balance()):
                self._entry_states[index] = MatchState.EARLIER
            elif days[index] <= last_due_day or index in self._entries.repairs:
                self._entry_states[index] = (
                    MatchState.AMBIGUOUS if index in self._sum_lines_by_entry else MatchState.MISSING_THERE
                )

    def _is_first_entry_opening_balance(self) -> bool:
        """Return whether the account's first entry is an opening balance that was posted without a business date.

        Such an entry has the amount of the bank's opening balance and no payment number as its reference.
        """
        key = self._entries.keys[0]
        is_numbered = bool(key) if isinstance(key, bytes) else any(map(str.isdigit, key))
        if is_numbered or min(self._entries.days) < min(self._covered_days):
            return False
        return any(line.kind == LineKind.OPENING and line.amount == self._entries.amounts[0] for line in self._lines)


# An entry counts once, so an entry that is settled with one line cannot be accepted for another.

UNMATCHED_STATES: Final = frozenset(
    {MatchState.TIMING, MatchState.MISSING_THERE, MatchState.DUPLICATE, MatchState.AMBIGUOUS}
)
"""The reconciliation states of ledger entries that are not matched to any statement line."""


class EntryConflict(NamedTuple):
    """The reason why a ledger entry cannot be matched as requested: it is already matched with another statement line.

    All fields are indexes.
    """

    entry: int
    line: int
    alternatives: list[int]
    """A few unmatched entries with the same amount, nearest date first."""


def find_entry_conflict(
    result: MatchResult, entries: EntryTable, line: int, requested: Collection[int]
) -> EntryConflict | None:
    """Return a conflict for the first requested ledger entry that is already matched with other statement lines, or
    None if `line` may use all of them.
    """
    for entry in requested:
        lines = result.settled_lines_by_entry.get(entry, ())
        if lines and line not in lines:
            return EntryConflict(entry, lines[0], _find_alternative_entries(result, entries, entry, requested))
    return None


def _find_alternative_entries(
    result: MatchResult, entries: EntryTable, entry: int, requested: Collection[int]
) -> list[int]:
    amount, day = entries.amounts[entry], entries.days[entry]
    same_amount = (
        index for index, entry_amount in enumerate(entries.amounts) if entry_amount == amount and index not in requested
    )
    free_entries = [index for index in same_amount if result.entries[index] in UNMATCHED_STATES]
    return sorted(free_entries, key=lambda index: (abs(entries.days[index] - day), index))[:SUGGESTIONS_MAX]
