"""Repeats the recorded effects of journal blocks on the ledger state, without validating anything.

One call of the kernel replays the rows of many blocks. Python acts between two calls only if the later rows depend on
it: after a change of the settings, after an amount in tagged settings, and at the end of a velocity limit's day. Python
also steps over the rows of annotations, which the kernel does not know.
"""

from collections.abc import Iterator

import numpy as np

from engine.core.accounts.amounts import has_amounts, write_tagged_amounts
from engine.core.accounts.metadata import SetAccountMetadata
from engine.core.apply.batch import advance_position, append_marker_rows, apply_change, apply_settings
from engine.core.apply.replay import enter_limit_day, replay_rows, replay_steps
from engine.core.formats.log_record import (
    IN_DOUBT_RULES,
    LogRecordDamaged,
    RecordKind,
    read_record_kind,
)
from engine.core.formats.tagged_settings import decode_settings_payload, decode_tagged_settings
from engine.core.ledger_state import LedgerState
from engine.core.settings import decode_settings
from engine.core.settings_change import DeleteCursor, SaveCursor, apply_cursor_change, decode_change
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.span_sections import (
    build_malformed_error,
    decode_span_steps,
    find_payloads,
    read_span_origins,
    read_span_rules,
)


def replay_span(ledger_state: LedgerState, span: BlockSpan) -> None:
    """Apply the recorded effects of verified blocks to a ledger state. Raises `EngineStopped(DATA_DAMAGED)`."""
    _require_known_records(span)
    first = 0
    for index in sorted(_find_python_blocks(span)):
        block, kind = span.block(index), span.kinds.item(index)
        change = decode_change(block.extra) if kind == RecordKind.CHANGE else None
        if isinstance(change, SaveCursor | DeleteCursor):  # These changes are frequent, and no row depends on them.
            ledger_state.cursors = apply_cursor_change(ledger_state.cursors, change)
            continue
        if isinstance(change, SetAccountMetadata) and not len(block.rows):
            continue
        _replay_in_kernel(ledger_state, span.slice(first, index + (kind == RecordKind.EVENTS)))
        first = index + 1
        if change is not None:
            apply_change(ledger_state, change, block.header.timestamp_ns)
        elif kind == RecordKind.ANNOTATIONS:
            append_marker_rows(ledger_state, block.rows, block.header.timestamp_ns)
        elif kind == RecordKind.EVENTS:
            write_tagged_amounts(ledger_state, block.rows, decode_settings_payload(block.extra).by_row)
        else:
            apply_settings(ledger_state, decode_settings(block.extra), block.header.timestamp_ns)
    _replay_in_kernel(ledger_state, span.slice(first, len(span)))


def _require_known_records(span: BlockSpan) -> None:
    """Raise `EngineStopped` if a block comes from a log record that only a later release knows."""
    for index in np.unique(span.versions << 16 | span.kinds, return_index=True)[1].tolist():
        try:
            read_record_kind(span.block(index).preamble)
        except LogRecordDamaged as error:
            raise build_malformed_error(span.slice(index, index + 1), error) from error


def _find_python_blocks(span: BlockSpan) -> Iterator[int]:
    """Yield the indexes of the blocks that may have an effect that the kernel does not replay."""
    yield from find_payloads(span, RecordKind.SETTINGS).tolist()
    yield from find_payloads(span, RecordKind.CHANGE).tolist()
    yield from np.flatnonzero((span.kinds == int(RecordKind.ANNOTATIONS)) & (span.row_counts != 0)).tolist()
    indexes = find_payloads(span, RecordKind.EVENTS)
    for index, payload in zip(indexes.tolist(), span.extras(indexes), strict=True):
        if any(map(has_amounts, map(decode_tagged_settings, decode_settings_payload(payload).by_row.values()))):
            yield index


def _replay_in_kernel(ledger_state: LedgerState, span: BlockSpan) -> None:
    """Replay the rows of some blocks day by day, and then the time of any final blocks without rows."""
    while len(indexes := span.row_counts.nonzero()[0]):
        times_ns = span.timestamps_ns[indexes]
        is_later = times_ns > enter_limit_day(ledger_state, times_ns.item(0))
        end = indexes.item(int(is_later.argmax()) - 1) + 1  # If no block is later, this selects the last one.
        day, span = span.slice(0, end), span.slice(end, len(span))
        row_times, origins = day.timestamps_ns.repeat(day.row_counts), read_span_origins(day)
        if (steps := decode_span_steps(day)) is None:
            replay_rows(ledger_state, day.rows, row_times, origins)
        else:
            replay_steps(ledger_state, steps, row_times, read_span_rules(day)[1].repeat(day.row_counts), origins)
    times_ns = span.timestamps_ns[(span.versions >= IN_DOUBT_RULES) | (span.kinds == int(RecordKind.CHANGE))]
    if len(times_ns):
        advance_position(ledger_state, span.rows, times_ns.item(-1), IN_DOUBT_RULES)
