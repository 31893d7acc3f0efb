"""Reads the journal as events for subscribers: the requests that callers made and the reservations that expired.

Every group that takes part in a cross-group transaction has rows for it, but only the coordinator publishes the event,
from its DECIDE or its ABORT. The exception is a posted leg whose original has another coordinator. That group publishes
the leg when it applies the decision, so that one journal reports the whole life of a reservation. Buckets of split
accounts and moves between them are internal and produce no events, and neither do conditions.

Such a leg was booked at the time of the decision, before its row was written here. The packed event keeps the row's
timestamp, its journal time, because cursors and relays need a time that increases along the journal. The booking time
is reported separately.

An event is permanently identified by its group, its position and the cluster that logged it (`event_origins`). Its
contents depend only on its block, and for an EXPIRE on one earlier block, so every replica reads it identically every
time. Only a redaction changes an event: `attach_texts` omits a redacted transfer's texts, and the publisher hides those
of a redacted account.
"""

import contextlib
import sys
from collections.abc import Mapping
from time import monotonic
from types import MappingProxyType
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.velocity_limits import SETS_LIMITS_FLAG, find_limit_commands, without_limits
from engine.core.annotations import Revision
from engine.core.bounds import ID_BYTES
from engine.core.caller_names import find_original_caller
from engine.core.conditions import mask_conditions
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import has_resolved_legs
from engine.core.formats.log_record import RESOLVED_PLAN_RULES
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import (
    AMOUNT,
    ANNOTATION_KINDS,
    CREDIT,
    DEBIT,
    LAST_WORD,
    LEDGER,
    RECORD_BYTES,
    REFERENCE,
    STEP_SHIFT,
    TIMESTAMP,
    Kind,
    Words,
    as_words,
    extract_codes,
    extract_flags,
    extract_kinds,
    extract_outcomes,
    to_signed,
)
from engine.core.formats.tagged_settings import AccountSettings
from engine.core.formats.texts import ResolvedReference, may_have_texts
from engine.core.formats.words import LOW_32_MASK
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, FIRST_CONFLICT, LAST_CONFLICT, Outcome
from engine.core.scheme_options import remove_expectations
from engine.storage.apply.tagged_settings import read_owners, read_tagged_settings
from engine.storage.journal.block_span import SPAN_BYTES, BlockSpan
from engine.storage.journal.journal import Journal, Spans
from engine.storage.journal.row_reader import BOOKED_NS
from engine.storage.journal.span_sections import decode_span_steps, find_blocks, read_span_details
from engine.storage.journal.step_rows import IS_LATER_STEP, read_row_steps
from engine.storage.journal.texts import StoredTexts
from engine.storage.reading.row_callers import read_span_callers

EVENTS_MAX: Final = 8190
"""Maximum number of events in one response, which is about 1 MiB."""
TEXTS_BYTES_MAX: Final = 1500
"""The approximate size of the largest description, reference and metadata of one event together."""
SCANNED_ROWS_MAX: Final = 1 << 16
"""Approximate limit on the journal rows scanned for one response, however few of them match the filter."""
SCANNED_BLOCKS_MAX: Final = 1 << 14
"""Approximate limit on the blocks scanned for one response, which is needed because blocks may have no rows."""
SCAN_TIME_S_MAX: Final = 0.5
"""Time limit on scanning for one response.

Without it, a subscriber of an overloaded replica would time out and retry the same long scan indefinitely.
"""
UNKNOWN_LOG_INDEX: Final = -1
"""The value of a cursor's log index when that index is unknown."""

EVENT_KINDS: Final = frozenset(
    {
        *(Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE, Kind.ADJUST),
        *(Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT, Kind.EXPIRE, Kind.SETTINGS),
    }
)
"""The kinds of journal row that are published as events to a subscriber that names no kinds."""
PUBLISHED_KINDS: Final = EVENT_KINDS | ANNOTATION_KINDS

_ACCOUNT_KINDS: Final = (Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT)
_EFFECT_MAX: Final = np.uint64(EFFECTIVE_OUTCOME_MAX)
PYTHON_LOOP_ROWS_MAX: Final = 256
"""For a span of up to this many rows, a Python loop matches accounts faster than NumPy calls do."""
_WITHOUT_STEP_MASK: Final = np.uint64((1 << int(STEP_SHIFT)) - 1)
_SYSTEM_ACCOUNT_WORD: Final = np.uint64(0xFFFFFFFFFFFFFFFF)
"""The first 64 bits of the id of every system-owned account."""
_IS_DECISION_STEP: Final = np.isin(np.arange(256), [Step.DECIDE, Step.ABORT])
"""For each two-phase commit `Step` value, whether it is a coordinator's final decision. Shape (256,)."""


class JournalEventFilter(NamedTuple):
    """Selects the events that a subscriber receives. An empty set of ledgers, accounts or codes matches everything."""

    ledgers: frozenset[int] = frozenset()
    accounts: frozenset[bytes] = frozenset()
    kinds: frozenset[int] = EVENT_KINDS
    codes: frozenset[int] = frozenset()
    """The transfer codes that the subscriber wants events for.

    An expiry's journal row has no code, so `EventReader` passes it and `engine.storage.reading.ending_events` filters
    it later.
    """
    with_refusals: bool = False
    from_ns: int = 0
    """Events with an earlier journal time are skipped. Journal times increase along the journal."""


class JournalEventCursor(NamedTuple):
    """The point in the journal at which a subscriber continues reading."""

    position: int
    """The position of the next journal row to read."""
    log_index: int = UNKNOWN_LOG_INDEX
    """The Raft log index of the last journal block read completely, or `UNKNOWN_LOG_INDEX` to seek by `position`."""
    before_ns: int = 0
    """The timestamp of the row before `position`, or 0 if there is none."""


class JournalEvents(NamedTuple):
    """A batch of n events in journal order, with the cursor for the next read."""

    packed: bytes
    """The events as one 128-byte row each (`engine.core.formats.records`), with the internal two-phase commit bits
    cleared."""
    positions: npt.NDArray[np.uint64]
    """Shape (n,): the journal position of each event."""
    callers: tuple[str, ...]
    """The identities of the callers that requested these events."""
    caller_numbers: npt.NDArray[np.uint16]
    """For each of the `n` events, its 1-based index into `callers`, or 0 if it has no known caller. Shape (n,)."""
    requested: tuple[tuple[int, int, int], ...]
    """The requested amount of each event that moved a different amount, as (event index, low 64 bits, high 64 bits)."""
    cursor: JournalEventCursor
    """The cursor at which the next read continues."""
    as_of_ns: int
    """The time at which the last journal block read was applied, or 0 if no block was read."""
    is_end: bool
    """Whether the read reached the end of the journal."""
    kinds: frozenset[int]
    """A superset of the kinds of event in this batch."""
    texts: Mapping[int, ResolvedReference] = MappingProxyType({})
    """The texts of each event that has any, by event index."""
    tagged_settings: Mapping[int, AccountSettings] = MappingProxyType({})
    """The tagged settings of the `limit_commands` that have any, by the command's timestamp."""
    limit_commands: tuple[tuple[int, Event], ...] = ()
    """(event index, stored row) for each account command that sets velocity limits, because `packed` omits the
    limits.
    """
    adjusted: tuple[tuple[int, int], ...] = ()
    """(event index, signed change) for each adjustment that took effect, because `packed` holds the new total."""
    booked: tuple[tuple[int, int], ...] = ()
    """(event index, booking time in nanoseconds) for each event that was not booked at its timestamp in `packed`."""
    annotations: tuple[tuple[int, Revision], ...] = ()
    """(event index, change) for each ANNOTATE event."""
    redacted: frozenset[int] = frozenset()
    """The indexes of the events whose description or metadata a transfer's redaction hides. All are in `texts`."""
    owners: tuple[tuple[int, str], ...] = ()
    """(event index, owner) for each account command that took effect and names an owner."""


class EventReader:
    """Reads filtered events from one group's journal for one subscriber. Use it on one thread at a time."""

    def __init__(self, group: int, event_filter: JournalEventFilter) -> None:
        self._group, self._filter, self.codes = np.uint16(group), event_filter, event_filter.codes
        self._kinds = np.isin(np.arange(256), list(event_filter.kinds & PUBLISHED_KINDS))
        self._codes = np.zeros(1 << 16, np.bool_)
        self._codes[list(event_filter.codes)] = True
        self._ledgers = np.array(sorted(event_filter.ledgers), np.uint64)
        self._account_high_words = np.frombuffer(b"".join(sorted(event_filter.accounts)), np.uint64)[1::2]

    def read(self, journal: Journal, cursor: JournalEventCursor, bytes_max: int = sys.maxsize) -> JournalEvents:
        """Return up to `EVENTS_MAX` applied events from `cursor` on. The scan is bounded in rows, blocks and time.

        The events fit in `bytes_max` even with the largest texts, except that one event always fits.
        """
        collector, deadline_s = _EventCollector(cursor, bytes_max), monotonic() + SCAN_TIME_S_MAX
        row_count = block_count = 0
        with contextlib.closing(_read_spans_from(journal, cursor)) as spans:
            for span in spans:
                if (
                    row_count >= SCANNED_ROWS_MAX
                    or block_count >= SCANNED_BLOCKS_MAX
                    or (block_count and monotonic() > deadline_s)
                ):
                    return collector.build(is_end=False)
                last_words = _last_words(span.rows)
                if not collector.add(span, last_words, self._select_rows(span, last_words, cursor)):
                    return collector.build(is_end=False)
                row_count, block_count = row_count + len(span.rows), block_count + len(span)
        return collector.build(is_end=True)

    def _select_rows(
        self, span: BlockSpan, last_words: npt.NDArray[np.uint64], cursor: JournalEventCursor
    ) -> npt.NDArray[np.int64]:
        """Return the indexes of a span's rows that are at or after `cursor` and match the subscriber's
        filter.
        """
        first_row = max(0, cursor.position - span.first_position)
        rows = span.rows
        if cursor.before_ns < self._filter.from_ns:
            first_row = max(first_row, int((rows[:, TIMESTAMP] < np.uint64(self._filter.from_ns)).sum()))
        if first_row >= len(rows):
            return np.empty(0, np.int64)
        matches, has_steps = self._matches_filter(last_words), bool((last_words >> STEP_SHIFT).any())
        if len(matches) == 1 and not (has_steps or len(self._ledgers) or len(self._account_high_words)):
            return np.arange(first_row, len(rows)) if matches[0] else np.empty(0, np.int64)
        is_selected = np.broadcast_to(matches, len(rows)).copy()
        is_selected[:first_row] = False
        if has_steps:
            is_selected &= self._is_published_here(span)
            is_selected &= (rows[:, DEBIT] != _SYSTEM_ACCOUNT_WORD) & (
                rows[:, CREDIT] != _SYSTEM_ACCOUNT_WORD
            )  # Exclude moves between buckets.
        if len(self._ledgers):
            ledgers = rows[:, LEDGER] & LOW_32_MASK  # A binary search is much faster than np.isin for a few rows.
            is_selected &= self._ledgers.take(self._ledgers.searchsorted(ledgers), mode="clip") == ledgers
        if len(self._account_high_words):
            is_selected &= self._matches_accounts(rows)
        return np.flatnonzero(is_selected)

    def _matches_filter(self, last_words: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
        """Return which journal rows match the subscriber's filter on kind, outcome and transfer code.

        `last_words` holds the final 64-bit word of each row, which contains those three fields.
        """
        kinds = extract_kinds(last_words)
        matches: npt.NDArray[np.bool_] = self._kinds[kinds] & ~mask_conditions(last_words)
        if not self._filter.with_refusals:
            matches &= extract_outcomes(last_words) <= _EFFECT_MAX
        if self._filter.codes:
            matches &= self._codes[extract_codes(last_words)] | (kinds == Kind.EXPIRE)
        return matches

    def _is_published_here(self, span: BlockSpan) -> npt.NDArray[np.bool_]:
        """Return which rows of a span this group publishes as events.

        It publishes local rows, and the decisions of the cross-group transactions that it coordinates. A posted
        resolved leg is published by the coordinator of its original instead. A conflict is not published, because its
        id belongs to another transfer.
        """
        steps = read_row_steps(span.rows)
        is_decision = _IS_DECISION_STEP[steps]
        may_publish = is_decision.any() or span.versions.max() >= RESOLVED_PLAN_RULES
        if may_publish and (record := decode_span_steps(span)) is not None:
            is_decision &= np.repeat(record.steps["decider"], record.steps["rows"]) == self._group
            outcomes = extract_outcomes(record.rows[:, LAST_WORD])
            is_conflict = (outcomes >= FIRST_CONFLICT) & (outcomes <= LAST_CONFLICT)
            is_decision &= (outcomes != Outcome.WITHDRAWN) & ~is_conflict
            if has_resolved_legs(record.amounts):
                is_posted = outcomes[record.amounts["row"]] == Outcome.POSTED
                posted = record.amounts[is_posted & (record.amounts["original_coordinator"] != 0)]
                is_decision[posted["row"]] = posted["original_coordinator"] - 1 == self._group
        is_published: npt.NDArray[np.bool_] = is_decision | (steps == Step.NONE)
        return is_published

    def _matches_accounts(self, rows: Words) -> npt.NDArray[np.bool_]:
        """Return which journal rows debit, credit or create an account that the subscriber's filter lists."""
        creates = extract_kinds(rows[:, LAST_WORD]) == Kind.CREATE_ACCOUNT
        if len(rows) <= PYTHON_LOOP_ROWS_MAX:
            data, accounts = rows.tobytes(), self._filter.accounts
            sides = (
                (data[offset + 16 : offset + 32], data[offset + 32 : offset + 48])
                for offset in range(0, len(data), RECORD_BYTES)
            )
            row_matches = [not accounts.isdisjoint(account_pair) for account_pair in sides]
            for row in np.flatnonzero(creates).tolist():
                row_matches[row] |= data[row * RECORD_BYTES :][:ID_BYTES] in accounts
            return np.array(row_matches, np.bool_)
        matches = np.zeros(len(rows), np.bool_)
        for word, is_account in ((0, creates), (2, True), (4, True)):
            # Compare the second half of the id first, because ids differ most there, and then the whole id.
            candidates = np.flatnonzero(np.isin(rows[:, word + 1], self._account_high_words) & is_account)
            ids = np.ascontiguousarray(rows[candidates, word : word + 2]).tobytes()
            is_wanted = [
                ids[offset : offset + ID_BYTES] in self._filter.accounts for offset in range(0, len(ids), ID_BYTES)
            ]
            matches[candidates] |= np.array(is_wanted, np.bool_)
        return matches


def _last_words(rows: Words) -> npt.NDArray[np.uint64]:
    """Return the final 64-bit word of each journal row, which holds its kind, outcome, code and flags.

    `rows` has shape (k, 16). If all the words are equal, as in bulk loads, only one is returned, shape (1,).
    """
    last_words = np.ascontiguousarray(rows[:, LAST_WORD])
    return last_words[:1] if len(last_words) and (last_words == last_words[0]).all() else last_words


def attach_texts(events: JournalEvents, texts: StoredTexts) -> JournalEvents:
    """Return the events with their descriptions, text references and metadata attached.

    The reference field of each event is also restored to the value that the caller sent. The events of a redacted
    transfer, including its expiry, keep only that reference.
    """
    stored_rows = as_words(events.packed)
    rows = texts.hide_redacted(stored_rows)
    references, texts_by_reference = rows[:, REFERENCE : REFERENCE + 2], texts.read_row_texts(rows)
    redacted = frozenset[int]()
    if rows is not stored_rows:
        is_hidden = (references != stored_rows[:, REFERENCE : REFERENCE + 2]).any(axis=1)
        redacted = frozenset(np.flatnonzero(is_hidden).tolist())
    if not (texts_by_reference or redacted):
        return events
    event_texts = {event: ResolvedReference(references[event].tobytes(), "", "") for event in redacted}
    for event in np.flatnonzero(may_have_texts(references)).tolist():
        text = texts_by_reference.get(references[event].tobytes())
        if text is not None:
            event_texts[event] = text
    return events._replace(packed=texts.restore_references(rows).tobytes(), texts=event_texts, redacted=redacted)


class _EventCollector:
    """Collects the events for one response. It copies the rows, because a span's memory is valid only briefly."""

    def __init__(self, cursor: JournalEventCursor, bytes_max: int) -> None:
        self._cursor, self._as_of_ns, self._count = cursor, 0, 0
        self._free_bytes = bytes_max
        self._rows: list[bytes] = []
        self._positions: list[npt.NDArray[np.uint64]] = []
        self._caller_numbers: list[npt.NDArray[np.uint16]] = []
        self._callers: dict[str, int] = {}
        self._kinds: set[int] = set()
        self._requested: list[tuple[int, int, int]] = []
        self._limit_commands: list[tuple[int, Event]] = []
        self._tagged_settings: dict[int, AccountSettings] = {}
        self._adjusted: list[tuple[int, int]] = []
        self._booked: list[tuple[int, int]] = []
        self._owners: list[tuple[int, str]] = []

    def add(self, span: BlockSpan, last_words: npt.NDArray[np.uint64], row_indexes: npt.NDArray[np.int64]) -> bool:
        """Add the selected rows of a span to the response as events.

        Return False if they do not all fit, and leave the cursor where reading stopped. A response ends within a block
        only if that block alone has too many events.
        """
        free_slots = self._claim_slots(span, row_indexes[: EVENTS_MAX - self._count])
        if len(row_indexes) <= free_slots:
            self._append_rows(span, last_words, row_indexes)
            self._pass_blocks(span, len(span))
            return True
        first_omitted, block_count = row_indexes.item(free_slots), find_blocks(span, row_indexes[free_slots]).item()
        self._append_rows(span, last_words, row_indexes[: row_indexes.searchsorted(span.row_starts[block_count])])
        if block_count:
            self._pass_blocks(span, block_count)
        if not self._count:
            self._append_rows(span, last_words, row_indexes[:free_slots])
            before_ns = span.rows.item(first_omitted - 1, TIMESTAMP)
            self._cursor = JournalEventCursor(span.first_position + first_omitted, before_ns=before_ns)
        return False

    def _claim_slots(self, span: BlockSpan, row_indexes: npt.NDArray[np.int64]) -> int:
        """Return how many of a span's selected rows fit in the free bytes, and subtract their size from those."""
        if self._free_bytes >= EVENTS_MAX * (RECORD_BYTES + TEXTS_BYTES_MAX) or not len(row_indexes):
            return len(row_indexes)
        has_texts = may_have_texts(span.rows[row_indexes, REFERENCE : REFERENCE + 2])
        sizes = (RECORD_BYTES + TEXTS_BYTES_MAX * has_texts).cumsum()
        slots = max(int(sizes.searchsorted(self._free_bytes, "right")), int(not self._count))
        self._free_bytes -= sizes.item(slots - 1) if slots else 0
        return slots

    def _pass_blocks(self, span: BlockSpan, block_count: int) -> None:
        """Move the cursor past the first blocks of a span, unless its position is in a later block."""
        header = span.header(block_count - 1)
        if header.end_position >= self._cursor.position:
            row_count = header.end_position - span.first_position
            before_ns = span.rows.item(row_count - 1, TIMESTAMP) if row_count else self._cursor.before_ns
            self._cursor = JournalEventCursor(header.end_position, header.log_index, before_ns)
        self._as_of_ns = header.timestamp_ns

    def build(self, *, is_end: bool) -> JournalEvents:
        """Return the collected events and the cursor after them."""
        return JournalEvents(
            b"".join(self._rows),
            np.concatenate(self._positions) if self._positions else np.empty(0, np.uint64),
            tuple(self._callers),
            np.concatenate(self._caller_numbers) if self._caller_numbers else np.empty(0, np.uint16),
            tuple(self._requested),
            self._cursor,
            self._as_of_ns,
            is_end,
            frozenset(self._kinds),
            tagged_settings=self._tagged_settings,
            limit_commands=tuple(self._limit_commands),
            adjusted=tuple(self._adjusted),
            booked=tuple(self._booked),
            owners=tuple(self._owners),
        )

    def _append_rows(
        self, span: BlockSpan, last_words: npt.NDArray[np.uint64], row_indexes: npt.NDArray[np.int64]
    ) -> None:
        if not len(row_indexes):
            return
        self._kinds.update(np.flatnonzero(np.bincount(extract_kinds(last_words).astype(np.int64))).tolist())
        rows = span.rows if len(row_indexes) == len(span.rows) else span.rows[row_indexes]
        if (last_words >> STEP_SHIFT).any():
            if IS_LATER_STEP[read_row_steps(rows)].any():
                self._append_booking_times(span, row_indexes)
            rows = rows.copy()
            rows[:, LAST_WORD] &= _WITHOUT_STEP_MASK
        if extract_flags(last_words).max() >= SETS_LIMITS_FLAG:
            limit_rows = find_limit_commands(rows)
            self._limit_commands += zip(
                (self._count + limit_rows).tolist(), unpack(rows[limit_rows].tobytes()), strict=True
            )
            self._append_tagged_settings(span, row_indexes[limit_rows])
            rows = without_limits(rows)
        if not self._kinds.isdisjoint(_ACCOUNT_KINDS):
            self._append_owners(span, rows, row_indexes)
        if Kind.ADJUST in self._kinds:
            self._append_adjustments(rows)
        if span.requested_counts.any():
            rows = self._append_requested_amounts(span, rows, row_indexes)
        if not self._kinds.isdisjoint((Kind.ADJUST, Kind.REVERSE)):
            remove_expectations(rows := rows.copy())
        self._rows.append(rows.tobytes())
        self._positions.append(row_indexes.astype(np.uint64) + np.uint64(span.first_position))
        names, span_numbers = read_span_callers(span)
        self._caller_numbers.append(self._renumber_callers(names, span_numbers[row_indexes]))
        self._count += len(row_indexes)

    def _append_adjustments(self, rows: Words) -> None:
        """Record the signed change of each successful adjustment among the selected journal rows."""
        last_words = rows[:, LAST_WORD]
        is_adjustment = (extract_kinds(last_words) == Kind.ADJUST) & (extract_outcomes(last_words) <= _EFFECT_MAX)
        for index in np.flatnonzero(is_adjustment).tolist():
            low, high = rows[index, AMOUNT : AMOUNT + 2].tolist()
            self._adjusted.append((self._count + index, to_signed(low | high << 64)))

    def _append_booking_times(self, span: BlockSpan, row_indexes: npt.NDArray[np.int64]) -> None:
        """Record the booking time of each selected row that another group decided."""
        times = read_span_details(span).details[row_indexes, BOOKED_NS]
        indexes = np.flatnonzero(times != span.rows[row_indexes, TIMESTAMP])
        self._booked += zip((self._count + indexes).tolist(), times[indexes].tolist(), strict=True)

    def _append_requested_amounts(self, span: BlockSpan, rows: Words, row_indexes: npt.NDArray[np.int64]) -> Words:
        """Record the requested amounts that differ, and return the selected `rows` with each adjustment's new total."""
        amounts, rows = read_span_details(span).requested[row_indexes], rows.copy()
        differs = (amounts != span.rows[row_indexes, AMOUNT : AMOUNT + 2]).any(axis=1)
        is_adjustment = extract_kinds(rows[:, LAST_WORD]) == Kind.ADJUST
        rows[is_adjustment, AMOUNT : AMOUNT + 2] = amounts[is_adjustment]
        indexes = np.flatnonzero(differs & ~is_adjustment)
        self._requested += zip((self._count + indexes).tolist(), *amounts[indexes].T.tolist(), strict=True)
        return rows

    def _append_owners(self, span: BlockSpan, rows: Words, row_indexes: npt.NDArray[np.int64]) -> None:
        """Record the owners that the accepted account commands among the selected `rows` name."""
        last_words = rows[:, LAST_WORD]
        is_command = np.isin(extract_kinds(last_words), _ACCOUNT_KINDS) & (extract_outcomes(last_words) <= _EFFECT_MAX)
        (events,) = is_command.nonzero()
        blocks = find_blocks(span, row_indexes[events])
        for index in np.unique(blocks[span.extra_sizes[blocks] != 0]).tolist():
            block_events = events[blocks == index]
            owners = read_owners(span.block(index), (row_indexes[block_events] - span.row_starts[index]).tolist())
            self._owners += (
                pair for pair in zip((self._count + block_events).tolist(), owners, strict=True) if pair[1]
            )

    def _append_tagged_settings(self, span: BlockSpan, row_indexes: npt.NDArray[np.int64]) -> None:
        blocks = find_blocks(span, row_indexes)
        for index in np.unique(blocks[span.extra_sizes[blocks] != 0]).tolist():
            block_rows = row_indexes[blocks == index] - span.row_starts[index]
            self._tagged_settings |= read_tagged_settings(span.block(index), block_rows.tolist())

    def _renumber_callers(self, names: list[str], span_numbers: npt.NDArray[np.int64]) -> npt.NDArray[np.uint16]:
        """Convert indexes into a span's list of callers to indexes into this response's list of callers.

        Only the callers in `span_numbers` are listed, because the subscriber may not be allowed to read other rows.
        """
        numbers = np.zeros(len(names) + 1, np.uint16)
        for index in np.flatnonzero(np.bincount(span_numbers)[1:]).tolist():
            if name := find_original_caller(names[index]):
                numbers[index + 1] = self._callers.setdefault(name, len(self._callers) + 1)
        return numbers[span_numbers]


def _read_spans_from(journal: Journal, cursor: JournalEventCursor) -> Spans:
    position, log_index, _ = cursor
    if log_index == UNKNOWN_LOG_INDEX:
        last_header = journal.last_header()
        if last_header is None or position < last_header.first_position:
            return journal.spans_from(position, applied=True, bytes_max=SPAN_BYTES, needs_hashes=False)
        # Even at the end of the journal, one block must be read to complete the cursor.
        position, log_index = last_header.first_position, last_header.log_index - 1
    return journal.spans_after(position, log_index, applied=True, bytes_max=SPAN_BYTES, needs_hashes=False)
