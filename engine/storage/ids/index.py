"""Looks up and adds ids in the id index, across the Bloom filter, the memtables and the sorted runs.

The package docstring explains the design. Use this module only on the apply thread. Every lookup raises
`EngineStopped(INDEX_DAMAGED)` if it reads damaged data.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import as_kernel_array
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.id_claims import decode_claims
from engine.core.cross_group.step_record import step_words
from engine.core.formats.log_record import RecordKind
from engine.core.formats.records import FOLLOWED, LAST_WORD, Kind, Words, copy_word_pairs, extract_outcomes
from engine.core.outcomes import Outcome
from engine.storage.ids.claims import ClaimDecision, decide_claims
from engine.storage.ids.dependent_totals import DependentTotals, allocate_totals, split_dependent_sums
from engine.storage.ids.entries import (
    ENTRY_WORDS,
    POSITION_SHIFT,
    EntryFamily,
    build_dependent_entries,
    build_id_entries,
    convert_to_committed_keys,
    fingerprint_batch,
    fingerprint_ids,
    list_later_steps,
)
from engine.storage.ids.filter import SEGMENT_KEYS, RecentIdFilter
from engine.storage.ids.later_legs import find_non_first_legs, number_ids
from engine.storage.ids.memtable import MEMTABLE_ENTRIES, ClaimMemtable, Memtable, sum_dependent_entries
from engine.storage.ids.parts import OLD, RECENT
from engine.storage.ids.preventions import build_prevention_entries, build_reservation_entries
from engine.storage.ids.ranges import IdRanges
from engine.storage.ids.run_store import IdRunStore
from engine.storage.ids.runs import PART_BYTES
from engine.storage.ids.settlements import (
    MEMTABLE_ENTRIES_MIN,
    build_settled_entries,
    find_commit_distances,
    list_span_keys,
)
from engine.storage.ids.stored_runs import UNMERGED_RUNS_MAX, StoredRuns
from engine.storage.journal.block import Block
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.span_sections import decode_span_steps, find_blocks, find_payloads, split_before
from engine.storage.journal.step_rows import decode_block_steps

_SPARE_MATCH_SLOTS: Final = 64
BACKLOG_RECORDS_MAX: Final = 1 << 18
"""Number of log records after which the memtables are flushed even if they are not full."""
_STARTUP_RUN_SIZE_FACTOR: Final = 16
"""Factor by which the id index's sorted runs are larger than usual when they are built during startup.

Larger runs mean that fewer runs need searching and merging.
"""
_FILTERED: Final = (EntryFamily.IDS, EntryFamily.CLAIMS)
"""The kinds of entry whose keys are in the Bloom filter."""
_ENTRY_ID_WORD: Final = 1
"""Offset of the id in a `FOLLOWED` entry."""
_ANY_SCOPE: Final = RECENT | OLD
_NO_KEY: Final = np.uint64(0)
_NO_KEYS: Final = np.empty(0, np.uint64)
_EXPIRE: Final = int(Kind.EXPIRE)


class IdIndexLimits(NamedTuple):
    """Size limits of the id index. Tests make them tiny to force the index to write and merge sorted runs."""

    newest_entries: int = MEMTABLE_ENTRIES
    part_bytes: int = PART_BYTES
    filter_keys: int = SEGMENT_KEYS
    unmerged_runs_max: int = UNMERGED_RUNS_MAX


class IndexMatches(NamedTuple):
    """The id index entries that matched the keys of one lookup, each with the index of the key that it matched."""

    key_indexes: npt.NDArray[np.int64]
    """For each of the `r` matching id index entries, the index of the search key that it matched. Shape (r,)."""
    entries: Words
    """The `r` id index entries that matched, each `width` 64-bit words long. Shape (r, width)."""

    def select(self, is_selected: npt.NDArray[np.bool_]) -> IndexMatches:
        """Return the matches that a mask of shape (r,) selects."""
        return IndexMatches(self.key_indexes[is_selected], self.entries.compress(is_selected, 0))


class Adjustments(NamedTuple):
    """The combined effect of all adjustments of each of `n` reservations."""

    is_adjusted: npt.NDArray[np.bool_]
    changes: Words
    """The sum of the signed changes to the reserved amount, modulo 2^128. Shape (n, 2)."""
    timeout_positions: npt.NDArray[np.uint64]
    """The journal position of the latest adjustment that set a timeout, or 0 if there is none. Shape (n,)."""


class BatchLookup(NamedTuple):
    """The result of looking up the ids of a batch of `n` transfers in the id index."""

    own_matches: IndexMatches
    """The id index entries that match the ids of the batch's transfers. `key_indexes` are indexes into the batch."""
    original_keys: npt.NDArray[np.uint64]
    """For each of the batch's `n` rows, the hash of the id of the earlier transfer that it refers to. Shape (n,).

    It is empty if the batch has no commit, release or reversal.
    """
    create_count: int
    """Number of CREATE_ACCOUNT rows in the batch. Their ids are account ids, which the index does not hold."""
    keys: npt.NDArray[np.uint64]
    """For each of the batch's `n` rows, the hash of its transfer id, or 0 if it has no such id. Shape (n,)."""
    dependent_count: int
    """Number of dependent transfers (COMMIT, RELEASE or REVERSE) in the batch."""


class LaterSteps(NamedTuple):
    """The two-phase commit steps in a journal block that commit or abort transactions prepared earlier.

    These are the COMMIT, HOLD and RELEASE steps.
    """

    transaction_ids: Words
    """The cross-group transaction id of each of the `s` commit or abort steps. Shape (s, 2)."""
    positions: npt.NDArray[np.uint64]
    """The journal position of the first row of each of the `s` commit or abort steps. Shape (s,)."""


IdSearch: TypeAlias = Callable[[Words], IndexMatches]
"""`IdempotencyIndex.find_ids`."""
StoredIdCheck: TypeAlias = Callable[[Words, IndexMatches, IdSearch], npt.NDArray[np.bool_]]
"""A function that takes ids, shape (n, 2), and their matches, and returns which ids are certainly in use."""
_NO_FAMILY_MATCHES: Final = {
    family: IndexMatches(np.empty(0, np.int64), np.empty((0, width), np.uint64))
    for family, width in ENTRY_WORDS.items()
}
NO_MATCHES: Final = _NO_FAMILY_MATCHES[EntryFamily.IDS]


_fingerprint_single: Final = skip_type_checks(fingerprint_batch)


class IdempotencyIndex:
    """Maps every transfer id in one journal to its position. Use it only on the apply thread."""

    def __init__(
        self, store: IdRunStore, limits: IdIndexLimits | None = None, mask_stored: StoredIdCheck | None = None
    ) -> None:
        """Open the id index's saved sorted runs. The caller must then index the newer journal blocks with `add_spans`.

        Those start at `covered_position`. Without `mask_stored`, an id that is stored a second time gets a second
        entry.
        """
        limits, self._mask_stored = limits or IdIndexLimits(), mask_stored
        self.stored_runs = StoredRuns(store, limits.part_bytes, limits.unmerged_runs_max)
        self._seed = np.uint64(self.stored_runs.seed)
        self._claim_seed = self._seed ^ np.uint64(1)
        self.has_claims = bool(self.stored_runs.runs[EntryFamily.CLAIMS])
        """Whether any id has been claimed in this journal."""
        self._filter, self._ranges = RecentIdFilter(limits.filter_keys), IdRanges(self._seed, self._find_old_ranges)
        self._segment_keys, self._segment_keys_max = 0, limits.filter_keys
        self._first_segment_generation = self.stored_runs.generation
        """The first generation that has all its keys in the Bloom filter's current segment."""
        self._id_memtable = Memtable(ENTRY_WORDS[EntryFamily.IDS], limits.newest_entries)
        self._id_memtable.page_in()
        self._dependent_memtable = Memtable(ENTRY_WORDS[EntryFamily.FOLLOWED], limits.newest_entries)
        self._claim_memtable = ClaimMemtable(limits.newest_entries)
        self._settled_memtable = Memtable(ENTRY_WORDS[EntryFamily.SETTLED], MEMTABLE_ENTRIES_MIN)
        self._prevention_memtable = Memtable(ENTRY_WORDS[EntryFamily.PREVENTED], MEMTABLE_ENTRIES_MIN)
        self.has_preventions = bool(self.stored_runs.runs[EntryFamily.PREVENTED])
        """Whether any reservation has been prevented in this journal."""
        self._memtables: dict[EntryFamily, Memtable | ClaimMemtable] = {
            EntryFamily.IDS: self._id_memtable,
            EntryFamily.FOLLOWED: self._dependent_memtable,
            EntryFamily.CLAIMS: self._claim_memtable,
            EntryFamily.SETTLED: self._settled_memtable,
            EntryFamily.PREVENTED: self._prevention_memtable,
        }
        self._has_settled_ranges = bool(self.stored_runs.runs[EntryFamily.SETTLED])
        self._unused_keys = np.empty(1, np.uint64)
        self._single_scope = np.zeros(1, np.uint8)
        self._single_scope_view = self._single_scope.data
        self._entries_max = limits.newest_entries
        self._end_position = self.stored_runs.covered_position
        self._backlog_start = 0
        """About the first log index after the last flush, or 0 if no record has been seen since."""
        self._scratch = {family: np.empty((0, width), np.uint64) for family, width in ENTRY_WORDS.items()}

    @property
    def covered_position(self) -> int:
        """The journal position below which the ids of all rows are in the part of the index that is saved on disk."""
        return self.stored_runs.covered_position

    def close(self) -> None:
        """Stop the background merge thread."""
        self.stored_runs.close()

    def add(
        self,
        rows: Words,
        first_position: int,
        later_steps: LaterSteps | None = None,
        lookup: BatchLookup | None = None,
        settled_ranges: Words | None = None,
    ) -> None:
        """Add the ids in one journal block's rows, shape (k, 16), to the index. Blocks must be added in journal order.

        `lookup` is the result of `find_and_register` for the batch that produced the rows, which come after any EXPIRE
        rows. `later_steps` lists the block's two-phase commit and abort steps. It may be omitted if the rows are
        exactly the rows of that batch. `settled_ranges` holds the (first position, count) of the RESERVE rows that the
        last rows commit, shape (s, 2). It only makes the index smaller.
        """
        largest_count = max(self._id_memtable.count, self._dependent_memtable.count)
        if largest_count and largest_count + len(rows) > self._entries_max:
            self._flush_memtables(first_position)
        self._end_position = first_position + len(rows)
        self._ranges.record(rows)
        if lookup is not None and is_entire_batch(rows, lookup):
            keys = lookup.keys
            if settled_ranges is not None:
                keys = self._add_settled_ranges(settled_ranges, first_position, keys)
            self._id_memtable.insert_ids(keys, first_position)
            if not lookup.dependent_count:
                return
        else:
            self._add_ids(rows, first_position, lookup)
            self._add_later_steps(later_steps)
        self.add_dependent_entries(rows, first_position)

    def _add_settled_ranges(
        self, ranges: Words, first_position: int, keys: npt.NDArray[np.uint64]
    ) -> npt.NDArray[np.uint64]:
        """Index a block's COMMIT rows by range, and return a copy of `keys` with 0 for each row that is now indexed."""
        entries, keys = self._get_scratch_array(EntryFamily.SETTLED, len(keys)), keys.copy()
        if count := build_settled_entries(ranges, np.uint64(first_position), keys, entries):
            self._settled_memtable.insert(entries, count)
            self._has_settled_ranges = True
        return keys

    def is_certainly_new(self, batch: Words, keys: npt.NDArray[np.uint64]) -> bool:
        """Hash the id of a single transfer into `keys`, and return true only if the index does not have that id.

        The arguments must be C-contiguous uint64 arrays of the shapes (1, 16) and (1,).
        """
        _fingerprint_single(batch, self._seed, keys, self._unused_keys)
        self._filter.probe_into(keys, self._single_scope)
        if self.stored_runs.first_recent_generation:
            self._ranges.mark_old_single(batch, keys, self._single_scope)
        if (scope := self._single_scope_view[0]) == OLD:
            return not self.stored_runs.find(EntryFamily.IDS, keys, self._single_scope, *NO_MATCHES)
        return not scope

    def are_all_new(self, ids: Words, keys: npt.NDArray[np.uint64], scopes: npt.NDArray[np.uint8]) -> bool:
        """Return whether no nonzero hash in `keys` has an entry. `ids` has shape (n, 2), and `scopes` is scratch space.

        The arrays must be C-contiguous.
        """
        self._filter.probe_into(keys, scopes)
        if self.stored_runs.first_recent_generation or any(scopes.tobytes()):
            return not len(self._search(EntryFamily.IDS, ids, keys, scopes).entries)
        return True

    def add_hashed(
        self, ids: Words, first_position: int, keys: npt.NDArray[np.uint64], settled_ranges: Words | None
    ) -> None:
        """Do the work of `add` except `add_dependent_entries`, given each row's id and hash or 0."""
        largest_count = max(self._id_memtable.count, self._dependent_memtable.count)
        if largest_count and largest_count + len(keys) > self._entries_max:
            self._flush_memtables(first_position)
        self._end_position = first_position + len(keys)
        if settled_ranges is not None:
            keys = self._add_settled_ranges(settled_ranges, first_position, keys)
        self._filter.insert(keys)
        self._ranges.record(ids)
        self._id_memtable.insert_ids(keys, first_position)

    def find_claims(self, ids: Words) -> tuple[npt.NDArray[np.int64], Words]:
        """Return the indexes of those `ids`, shape (n, 2), that were claimed, and their claims, shape (m, 7)."""
        keys = np.empty(len(ids), np.uint64)
        fingerprint_ids(ids, self._claim_seed, keys)
        hits = self._filter.probe(keys, should_insert=False)
        indexes, entries = self._search(EntryFamily.CLAIMS, ids, keys, hits)
        if not len(indexes):
            return indexes, entries[:, 1:]
        is_same_id = (entries[:, 1:3] == ids[indexes]).all(axis=1)
        return indexes[is_same_id], entries[is_same_id, 1:]

    def add_dependent_entries(self, rows: Words, first_position: int) -> None:
        """Index the dependent transfers and expiries among the latest block's rows under their originals' ids."""
        dependent_entries = self._get_scratch_array(EntryFamily.FOLLOWED, 2 * len(rows))
        count = build_dependent_entries(rows, np.uint64(first_position), self._seed, dependent_entries)
        if count:
            self._dependent_memtable.insert(dependent_entries, count)
            self._ranges.record(dependent_entries[:count], _ENTRY_ID_WORD)
        prevention_entries = self._get_scratch_array(EntryFamily.PREVENTED, len(rows))
        if count := build_prevention_entries(rows, self._seed, prevention_entries):
            self._prevention_memtable.insert(prevention_entries, count)
            self.has_preventions = True

    def find_prevented(self, rows: Words) -> npt.NDArray[np.int64]:
        """Return the indexes of the prevented reservations among `rows`, shape (n, 16). An index may repeat."""
        entries, indexes = self._get_scratch_array(EntryFamily.PREVENTED, len(rows)), np.empty(len(rows), np.int64)
        if not (count := build_reservation_entries(as_kernel_array(rows, np.uint64), self._seed, entries, indexes)):
            return indexes[:0]
        matches = self._collect_matches(
            EntryFamily.PREVENTED, entries[:count, 0].copy(), _repeat_scope(_ANY_SCOPE, count)
        )
        is_exact = matches.entries[:, 1] == entries[matches.key_indexes, 1]
        prevented_indexes: npt.NDArray[np.int64] = indexes[matches.key_indexes[is_exact]]
        return prevented_indexes

    def add_claims(self, claims: Words) -> ClaimDecision:
        """Decide the id claims of one log record, shape (n, 7), and store each claim that is the first of its id.

        Adding the same claims again changes nothing.
        """
        memtable, self.has_claims = self._claim_memtable, True
        if memtable.count and memtable.count + len(claims) > self._entries_max:
            self._flush_memtables(self._end_position)
        keys = np.empty(len(claims), np.uint64)
        fingerprint_ids(copy_word_pairs(claims, 0), self._claim_seed, keys)
        scopes = self._filter.probe(keys, should_insert=True)
        may_repeat = bool(scopes.any())  # The filter has each key by the time that its id occurs again.
        matches = self._search(EntryFamily.CLAIMS, claims, keys, scopes)
        decision = decide_claims(claims, keys, *matches, may_repeat=may_repeat)
        if np.count_nonzero(decision.is_first) < len(claims):
            keys, claims = keys[decision.is_first], claims[decision.is_first]
        memtable.append(keys, claims)
        self._ranges.record(claims)
        return decision

    def flush(self) -> None:
        """Queue the memtables as runs, so that `covered_position` reaches the journal's end after the next saves."""
        self._flush_memtables(self._end_position)

    def _flush_memtables(self, end_position: int) -> None:
        entries = {family: memtable.drain() for family, memtable in self._memtables.items()}
        entries[EntryFamily.RANGES] = self._ranges.drain(self.stored_runs.generation)
        self.stored_runs.queue(entries, end_position)
        self._backlog_start = 0
        self._segment_keys += sum(len(entries[family]) for family in _FILTERED)
        if self._segment_keys >= self._segment_keys_max:
            self._rotate_filter()

    def _rotate_filter(self) -> None:
        """Drop the older segment of the Bloom filter, and mark the generations that depend on it as old."""
        self._filter.rotate()
        self.stored_runs.mark_old_before(self._first_segment_generation)
        self._ranges.forget_ceilings()
        # The generation that starts now does not count, because its first batch was registered before this rotation.
        # See `test_idempotency_index_finds_every_id_while_ids_age_out_of_the_bloom_filter`.
        self._segment_keys, self._first_segment_generation = 0, self.stored_runs.generation + 1

    def add_spans(self, spans: Iterable[BlockSpan]) -> None:
        """During startup, index the journal from `covered_position` on, which the saved runs do not cover."""
        entries_max, self._entries_max = self._entries_max, _STARTUP_RUN_SIZE_FACTOR * self._entries_max
        for span in spans:
            self.add_span(span)
            self._backlog_start = self._backlog_start or span.log_indexes.item(0)
            self.stored_runs.spill()
        self._entries_max = entries_max
        if any(memtable.count > entries_max for memtable in self._memtables.values()):
            self.flush()
        if self._end_position - self.covered_position > 2 * entries_max:
            self.stored_runs.spill(0)  # Otherwise the first start after a restore would index the same blocks again.

    def limit_backlog(self, log_index: int) -> None:
        """Flush the memtables if a start would read too many log records, of which `log_index` is the last.

        The memtables' size is no such limit, because many records store no id.
        """
        self._backlog_start = self._backlog_start or log_index
        if log_index - self._backlog_start >= BACKLOG_RECORDS_MAX and self._end_position > self.covered_position:
            self.flush()

    def add_span(self, span: BlockSpan) -> None:
        """Add the ids and claims of the journal's next blocks, which `mask_stored` must be able to read."""
        for part in split_before(span, self._find_dependent_blocks(span)):
            if payloads := part.extras(find_payloads(part, RecordKind.CLAIMS)):
                self.add_claims(decode_claims(b"".join(payloads)))
            record = decode_span_steps(part)
            later_steps = None if record is None else select_later_steps(record.steps, part.end_position)
            self.add(np.array(part.rows), part.first_position, later_steps)

    def _find_dependent_blocks(self, span: BlockSpan) -> list[int]:
        """Return the blocks before which `_find_duplicate_rows` needs the span's earlier rows in the index.

        Those blocks repeat an id in a later leg, or follow a withdrawal.
        """
        rows = span.rows
        if len(span) == 1 or not len(leg_rows := find_non_first_legs(rows)):
            return []
        is_repeated = number_ids(np.array(rows), np.arange(len(rows)), self._seed)[2]
        withdrawals = find_blocks(span, np.flatnonzero(extract_outcomes(rows[:, LAST_WORD]) == Outcome.WITHDRAWN))
        return [*find_blocks(span, leg_rows[is_repeated[leg_rows]]).tolist(), *(withdrawals + 1).tolist()]

    def find(self, batch: Words, skipped_rows: npt.NDArray[np.bool_] | None = None) -> BatchLookup:
        """Look up the ids of a batch of transfers, shape (n, 16), without changing the index.

        Two ids can have the same hash, so the caller must compare the ids of the matching journal rows. `skipped_rows`,
        shape (n,), marks rows whose own id needs no lookup. It is ignored if the batch has a commit, release or
        reversal.
        """
        own_keys, original_keys = np.empty(len(batch), np.uint64), np.empty(len(batch), np.uint64)
        dependent_count, create_count = fingerprint_batch(batch, self._seed, own_keys, original_keys)
        if skipped_rows is not None and not dependent_count:
            own_keys[skipped_rows] = 0  # A key of 0 never matches.
        matches = self._search(EntryFamily.IDS, batch, own_keys, self._filter.probe(own_keys))
        return BatchLookup(
            matches, original_keys if dependent_count else _NO_KEYS, create_count, own_keys, dependent_count
        )

    def find_and_register(self, batch: Words, skipped_rows: npt.NDArray[np.bool_] | None = None) -> BatchLookup:
        """Look up the ids of the batch that is applied next, and add them to the Bloom filter in the same pass.

        The ids of `skipped_rows` must already be in the index, and `BatchLookup.keys` still includes them.

        If the batch comes from two-phase commit steps, each step must have exactly one row, which carries the
        transaction id. Only RESERVE, DECIDE, ABORT, COMMIT, HOLD and RELEASE steps are allowed.
        """
        own_keys, original_keys = np.empty(len(batch), np.uint64), np.empty(len(batch), np.uint64)
        dependent_count, create_count = fingerprint_batch(batch, self._seed, own_keys, original_keys)
        lookup_keys = own_keys if skipped_rows is None or dependent_count else np.where(skipped_rows, _NO_KEY, own_keys)
        matches = self._search(EntryFamily.IDS, batch, lookup_keys, self._filter.probe(lookup_keys, should_insert=True))
        return BatchLookup(
            matches, original_keys if dependent_count else _NO_KEYS, create_count, own_keys, dependent_count
        )

    def find_originals(self, batch: Words, keys: npt.NDArray[np.uint64]) -> IndexMatches:
        """Return the entries that match the original transfers to which a batch, shape (n, 16), refers.

        `keys` is `BatchLookup.original_keys`, with 0 for the rows that need no lookup.
        """
        return self._search(EntryFamily.IDS, batch, keys, self._filter.probe(keys), FOLLOWED)

    def find_ids(self, ids: Words) -> IndexMatches:
        """Return the (id hash, journal position) entries that match the hashes of `ids`, shape (n, 2).

        The caller must compare the full ids in the journal rows, because two ids can have the same hash.
        """
        keys = self._fingerprint_ids(ids)
        return self._search(EntryFamily.IDS, ids, keys, self._filter.probe(keys))

    def read_dependent_totals(self, ids: Words) -> DependentTotals:
        """Return the reversed amount, expired amount and end state of the transfers with `ids`, shape (n, 2)."""
        totals = allocate_totals(len(ids))
        self.fill_dependent_totals(ids, np.arange(len(ids)), totals)
        return totals

    def fill_dependent_totals(self, ids: Words, targets: npt.NDArray[np.int64], totals: DependentTotals) -> None:
        """Write the result of `read_dependent_totals` at the indexes `targets` of `totals`, which must be zero."""
        split_dependent_sums(self._sum_entries(ids, key_shifts=0), targets, *totals)

    def read_committed_amounts(self, ids: Words) -> Words:
        """Return the total committed amount, shape (n, 2), of each reservation in `ids`, shape (n, 2).

        The total omits commits whose amounts have no entry in the index.
        """
        return self._sum_entries(ids, key_shifts=1)[:, 3:5]

    def read_adjustments(self, ids: Words) -> Adjustments:
        """Return the combined effect of the adjustments of each reservation in `ids`, shape (n, 2)."""
        sums = self._sum_entries(ids, key_shifts=2)
        return Adjustments(sums[:, 5] != 0, sums[:, 3:5], sums[:, 5] >> POSITION_SHIFT)

    def find_dependent_entries(self, ids: Words, keys: npt.NDArray[np.uint64]) -> IndexMatches:
        """Return the `FOLLOWED` entries under `keys`, which belong to `ids`, shape (n, 2). Ids can share a key."""
        return self._search(EntryFamily.FOLLOWED, ids, keys, _repeat_scope(RECENT, len(ids)))

    def _sum_entries(self, ids: Words, key_shifts: int) -> Words:
        """Add up each id's `FOLLOWED` entries under its fingerprint plus `key_shifts` times `COMMITTED_KEY_OFFSET`."""
        keys = self._fingerprint_ids(ids)
        for _ in range(key_shifts):
            convert_to_committed_keys(keys)
        matches = self.find_dependent_entries(ids, keys)
        totals = np.zeros((len(ids), ENTRY_WORDS[EntryFamily.FOLLOWED]), np.uint64)
        sum_dependent_entries(ids, matches.key_indexes, matches.entries, totals)
        return totals

    def _fingerprint_ids(self, ids: Words) -> npt.NDArray[np.uint64]:
        keys = np.empty(len(ids), np.uint64)
        fingerprint_ids(ids, self._seed, keys)
        return keys

    def _add_ids(self, rows: Words, first_position: int, lookup: BatchLookup | None) -> None:
        entries = self._get_scratch_array(EntryFamily.IDS, len(rows))
        count = build_id_entries(rows, np.uint64(first_position), self._seed, entries)
        if len(duplicate_rows := self._find_duplicate_rows(rows)):
            unique_entries = entries[:count][
                ~np.isin(entries[:count, 1], duplicate_rows.astype(np.uint64) + np.uint64(first_position))
            ]
            entries, count = unique_entries, len(unique_entries)
        if lookup is None:
            self._filter.insert(np.ascontiguousarray(entries[:count, 0]))
        self._id_memtable.insert(entries, count)

    def _find_duplicate_rows(self, rows: Words) -> npt.NDArray[np.int64]:
        """Return the indexes of the rows whose id is already indexed or occurs earlier in `rows`.

        Such rows get no entry. Otherwise an id that a caller reuses as a leg of many transactions would gain an entry
        each time, and every lookup of that id would read all of them. An id that was part of a withdrawn attempt is
        exempt, because a later row may own it.
        """
        leg_rows = find_non_first_legs(rows)
        if not len(leg_rows) or self._mask_stored is None:
            return leg_rows[:0]
        ids, id_index, is_duplicate = number_ids(rows, leg_rows, self._seed)
        if len((matches := self.find_ids(ids)).key_indexes):
            # After a withdrawal, the new owner of an id need not be its first occurrence in `rows`.
            is_indexed = np.isin(id_index, matches.key_indexes)
            is_duplicate[is_indexed] = self._mask_stored(ids, matches, self.find_ids)[id_index[is_indexed]]
        duplicate_rows: npt.NDArray[np.int64] = leg_rows[is_duplicate]
        return duplicate_rows

    def _add_later_steps(self, later_steps: LaterSteps | None) -> None:
        """Index the two-phase commit steps that commit or abort a transaction under that transaction's id.

        Those ids need no place in the Bloom filter, because a search first finds the entry of the prepare step.
        """
        if later_steps is not None and len(later_steps.positions):
            entries = np.empty((len(later_steps.positions), 2), np.uint64)
            entries[:, 0], entries[:, 1] = self._fingerprint_ids(later_steps.transaction_ids), later_steps.positions
            self._id_memtable.insert(entries, len(entries))
            self._ranges.record(later_steps.transaction_ids)

    def _search(
        self,
        family: EntryFamily,
        rows: Words,
        keys: npt.NDArray[np.uint64],
        scopes: npt.NDArray[np.uint8],
        word: int = 0,
    ) -> IndexMatches:
        """Return the entries with `keys`, which belong to the ids at offset `word` of `rows`.

        `scopes` is `RECENT` for the keys that the Bloom filter has not ruled out, and otherwise 0. It is modified.
        """
        if self.stored_runs.first_recent_generation:
            self._ranges.mark_old(rows, word, keys, scopes)
        if not (candidate_count := np.count_nonzero(scopes)):
            return _NO_FAMILY_MATCHES[family]
        if candidate_count == len(keys):
            matches = self._collect_matches(family, keys, scopes)
        else:
            candidates = scopes.astype(np.bool_).nonzero()[0]
            key_indexes, entries = self._collect_matches(family, keys[candidates], scopes[candidates])
            matches = IndexMatches(candidates[key_indexes], entries)
        if self._has_settled_ranges and family == EntryFamily.IDS and len(matches.entries):
            return self._include_settled_commits(matches)
        return matches

    def _include_settled_commits(self, matches: IndexMatches) -> IndexMatches:
        """Return `matches`, followed by a match for the COMMIT row of each matching row that was settled by range."""
        key_indexes, entries = matches
        span_keys, starts = np.empty(len(entries), np.uint64), np.empty(len(entries) + 1, np.int64)
        count = list_span_keys(entries, span_keys, starts)
        ranges = self._collect_matches(EntryFamily.SETTLED, span_keys[:count], _repeat_scope(_ANY_SCOPE, count))
        if not len(ranges.entries):
            return matches
        distances = np.zeros(len(entries), np.uint64)
        find_commit_distances(entries, starts, *ranges, distances)
        settled_indexes = distances.nonzero()[0]
        commit_entries = entries.take(settled_indexes, 0)
        commit_entries[:, 1] += distances[settled_indexes]
        return IndexMatches(
            np.concatenate((key_indexes, key_indexes[settled_indexes])), np.concatenate((entries, commit_entries))
        )

    def _find_old_ranges(self, keys: npt.NDArray[np.uint64]) -> IndexMatches:
        key_indexes, entries = self._collect_matches(EntryFamily.RANGES, keys, _repeat_scope(OLD, len(keys)))
        is_old = entries[:, 3] < self.stored_runs.first_recent_generation
        return IndexMatches(key_indexes[is_old], entries[is_old])

    def _collect_matches(
        self, family: EntryFamily, keys: npt.NDArray[np.uint64], scopes: npt.NDArray[np.uint8]
    ) -> IndexMatches:
        capacity = 2 * len(keys) + _SPARE_MATCH_SLOTS  # A prepared transaction that has ended has two entries.
        while True:
            key_indexes, entries = np.empty(capacity, np.int64), np.empty((capacity, ENTRY_WORDS[family]), np.uint64)
            end = self.stored_runs.find(family, keys, scopes, key_indexes, entries)
            if family in self._memtables:
                end = self._memtables[family].find(keys, key_indexes, entries, end)
            if end <= capacity:
                return IndexMatches(key_indexes[:end], entries[:end])
            capacity = end

    def _get_scratch_array(self, family: EntryFamily, row_count: int) -> Words:
        if len(self._scratch[family]) < row_count:
            self._scratch[family] = np.empty((2 * row_count, ENTRY_WORDS[family]), np.uint64)
        return self._scratch[family]


def _repeat_scope(scope: int | np.uint8, count: int) -> npt.NDArray[np.uint8]:
    scopes = np.empty(count, np.uint8)
    scopes.fill(scope)
    return scopes


def is_entire_batch(rows: Words, lookup: BatchLookup) -> bool:
    """Return whether a journal block's `rows` are exactly the batch of transfers that `lookup` was made for.

    That is the case if every transfer was stored and no reservation expiry (EXPIRE row) precedes them.
    """
    return len(rows) == len(lookup.keys) > 0 and (rows.item(LAST_WORD) >> 16) & 0xFF != _EXPIRE


def read_later_steps(block: Block) -> LaterSteps | None:
    """Return the two-phase commit steps in a journal block that commit or abort a prepared transaction.

    These are COMMIT, HOLD and RELEASE. Returns None if the block has no two-phase commit steps at all.
    """
    record = decode_block_steps(block)
    return None if record is None else select_later_steps(record.steps, block.header.end_position)


def select_later_steps(changed_steps: npt.NDArray[np.void], end_position: int) -> LaterSteps:
    """Select the two-phase commit steps that commit or abort a prepared transaction: COMMIT, HOLD and RELEASE.

    `changed_steps` has dtype `STEP`, and the journal rows of those steps end at `end_position`.
    """
    steps = as_kernel_array(step_words(changed_steps), np.uint64)
    transaction_ids, positions = np.empty((len(steps), 2), np.uint64), np.empty(len(steps), np.uint64)
    count = list_later_steps(steps, np.uint64(end_position), transaction_ids, positions)
    return LaterSteps(transaction_ids[:count], positions[:count])
