"""Joins consecutive small journal blocks into one for indexing, without decoding each of them.

Single requests leave one block each. Decoding and indexing a block has a fixed cost of a few hundred rows, so the read
models would otherwise take more processor time than the requests themselves.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from engine.core.apply.batch import NO_REQUESTED_AMOUNTS
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import COMPACT_VERSION, PAYLOAD_HEADER
from engine.core.formats.log_record import IN_DOUBT_RULES, RecordKind
from engine.core.formats.records import RECORD_BYTES, as_words
from engine.core.kernel.step_payload import RUN_WORDS
from engine.storage.journal.block import HEADER_BYTES, Block, decode_block, peek_header
from engine.storage.journal.rows import PackedBlock

SMALL_BLOCK_ROWS: Final = 64
"""A journal block with fewer rows than this counts as small: the fixed cost per block dominates its indexing."""

_SIZES: Final = struct.Struct("<12xI32xI4xI68x8xHH")
"""Reads a block's preamble size, row count and payload size, and the version and kind of its log record."""
_STEP_AND_TIME: Final = struct.Struct("<4xB11xQ")
"""Reads the step and the time of one run in a payload."""
_STEPS_WITH_DECISION_TIME: Final = (int(Step.COMMIT), int(Step.HOLD))
_DIGEST_BYTES: Final = 16
_TEXTS: Final = int(RecordKind.TEXTS)
_STEPS: Final = int(RecordKind.STEPS)


def join_small_blocks(blocks: Iterable[PackedBlock], rows_max: int) -> Iterator[Block]:
    """Decode journal blocks, joining consecutive small ones until they have `rows_max` rows.

    Blocks with the steps of single cross-group transfers are joined only with each other, because a payload describes
    all of its block's last rows. Any other block is not joined if indexing needs its payload. A joined block has the
    header of its last block, except for the first position and the row count.
    """
    rows, runs, digests, last_data = bytearray(), bytearray(), bytearray(), None
    for block in blocks:
        data = block.data
        preamble_bytes, row_count, extra_bytes, version, kind = _SIZES.unpack_from(data)
        rows_start = HEADER_BYTES + preamble_bytes
        rows_end = rows_start + row_count * RECORD_BYTES
        has_steps = (
            kind == _STEPS
            and version >= IN_DOUBT_RULES
            and 0 < row_count < SMALL_BLOCK_ROWS
            and _has_joinable_steps(data, rows_end, row_count, extra_bytes)
        )
        is_small = row_count < SMALL_BLOCK_ROWS and (has_steps or not extra_bytes or kind == _TEXTS)
        can_join = is_small and has_steps == bool(runs) and len(rows) < rows_max * RECORD_BYTES
        if last_data is not None and not can_join:
            yield build_joined_block(decode_block(last_data), rows, _encode_payload(runs, digests))
            rows, runs, digests, last_data = bytearray(), bytearray(), bytearray(), None
        if not is_small:
            yield decode_block(data)
            continue
        rows += data[rows_start:rows_end]
        last_data = data
        if has_steps:
            digests_start = len(data) - row_count * _DIGEST_BYTES
            runs += data[rows_end + PAYLOAD_HEADER.size : digests_start]
            digests += data[digests_start:]
    if last_data is not None:
        yield build_joined_block(decode_block(last_data), rows, _encode_payload(runs, digests))


def _has_joinable_steps(data: bytes | memoryview, rows_end: int, row_count: int, extra_bytes: int) -> bool:
    """Return whether a block's rows are followed only by a payload with one step per row and no amounts.

    No decision may be later than the block, because its booking time would change with the time of the joined block.
    """
    if not extra_bytes or len(data) != rows_end + extra_bytes:
        return False
    version, _, _, step_row_count, amount_count = PAYLOAD_HEADER.unpack_from(data, rows_end)
    if (version, step_row_count, amount_count) != (COMPACT_VERSION, row_count, 0):
        return False
    runs = _STEP_AND_TIME.iter_unpack(data[rows_end + PAYLOAD_HEADER.size : -row_count * _DIGEST_BYTES])
    decision_times_ns = [time_ns for step, time_ns in runs if step in _STEPS_WITH_DECISION_TIME]
    return not decision_times_ns or max(decision_times_ns) <= peek_header(data).timestamp_ns


def _encode_payload(runs: bytearray, digests: bytearray) -> bytes:
    if not runs:
        return b""
    header = PAYLOAD_HEADER.pack(COMPACT_VERSION, 0, len(runs) // (8 * RUN_WORDS), len(digests) // _DIGEST_BYTES, 0)
    return b"".join((header, runs, digests))


def build_joined_block(last: Block, rows: bytearray, payload: bytes = b"") -> Block:
    """Return a block that ends where `last` ends, and holds a copy of `rows` and the `payload` of their steps."""
    words = as_words(bytes(rows))
    header = last.header._replace(first_position=last.header.end_position - len(words), row_count=len(words))
    return Block(header, last.preamble, words, *NO_REQUESTED_AMOUNTS, payload)
