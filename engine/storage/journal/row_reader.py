"""Copies scattered journal rows, and the details of their own steps, out of encoded blocks in one compiled loop.

1. The caller finds the block of each wanted row, in the cache of recent blocks, in LMDB or in a cold chunk.
2. The loop reads only the words that those rows need, and records the pages that hold these words. It runs without the
   GIL, so a page that must come from the disk blocks no other thread.
3. The caller verifies those pages before it uses the rows.

The loop therefore sees unverified bytes. It checks every offset against the length of the block, and marks a block as
malformed instead of reading outside it. The formats are described in `block`, `compact_block` and
`engine.core.cross_group.step_record`.

For example, one cross-group row of a block of 1 MiB needs three of its 256 pages: the header, the row, and the step.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.compiler.jit import entry, helper, outlined
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import COMPACT_VERSION, RUNS_VERSION, STEPS_VERSION
from engine.core.formats.log_record import IN_DOUBT_RULES
from engine.core.formats.records import AMOUNT, ID, LAST_WORD, RECORD_BYTES, RECORD_WORDS, TIMESTAMP, Kind, Words
from engine.core.outcomes import Outcome
from engine.storage.jit import load_word
from engine.storage.journal.block import HEADER_BYTES
from engine.storage.journal.compact_block import COMPACT_VERSION_FLAG, RANGE_BYTES, Indexes
from engine.storage.journal.page_checksums import PAGE_BYTES, PAGE_HEADER_BYTES
from engine.storage.read_ahead import find_buffer_address

# The columns of a row's details. `engine.storage.journal.step_rows.StepRows` explains those that it shares. Ids,
# digests and amounts take two words, and so do the debit and credit groups in `SIDES`.
TRANSACTION_ID: Final = 0
DIGEST: Final = 2
"""Zeros if the block stores no digests."""
RELEASED_AMOUNT: Final = 4
SIDES: Final = 6
COORDINATOR: Final = 8
FIRST_POSITION: Final = 9
LEG_COUNT: Final = 10
STEP_ROW_COUNT: Final = 11
"""The number of rows of the step, which is less than `LEG_COUNT` if the step omits other groups' legs."""
HAS_RESERVATION: Final = 12
BOOKED_NS: Final = 13
"""The booking time (`engine.storage.journal.step_rows.read_booking_times`)."""
RECORD_VERSION: Final = 14
"""The format version of the log record that produced the row."""
DETAIL_WORDS: Final = 15

_PAYLOAD_HEADER_BYTES, _STEP_BYTES, _RUN_BYTES, _STEP_AMOUNT_BYTES = 16, 64, 24, 40
_COMMIT_STEP, _HOLD_STEP, _RESERVE_KIND = int(Step.COMMIT), int(Step.HOLD), int(Kind.RESERVE)
_CODE_KIND_FLAGS_MASK: Final = np.uint64(0xFFFF_FFFF)
_POSTED_COMMIT_BITS: Final = np.uint64(Outcome.POSTED << 32 | Step.COMMIT << 61)
_BLOCK_COLUMNS: Final = 4
_NO_DETAILS: Final = np.empty((0, DETAIL_WORDS), np.uint64)


Mask: TypeAlias = npt.NDArray[np.bool_]
_Memory: TypeAlias = tuple[int, int, Mask]
"""A block's address, length and marks. Mark 0 means that it is malformed, and mark 1 + i that page i was read."""


class RowBuffers(NamedTuple):
    """The arrays that receive m journal rows. The first three are those of `engine.storage.journal.rows.StoredRows`."""

    rows: Words
    requested: Words
    is_last_leg: Mask
    details: Words
    """Shape (m, `DETAIL_WORDS`), or empty if the details are not wanted. The step columns of a local row are zeros."""
    source_positions: Indexes
    """For a row that a compact block omits, the position of its source row, and otherwise -1. Shape (m,)."""


def allocate_row_buffers(count: int, *, with_details: bool) -> RowBuffers:
    """Allocate the arrays for a read of `count` rows."""
    return RowBuffers(
        np.empty((count, RECORD_WORDS), np.uint64),
        np.empty((count, 2), np.uint64),
        np.empty(count, np.bool_),
        np.zeros((count, DETAIL_WORDS), np.uint64) if with_details else _NO_DETAILS,
        np.empty(count, np.int64),
    )


class RowReader:
    """Reads the rows at some ascending journal positions, after the caller has added their blocks in order."""

    def __init__(self, positions: Indexes, targets: Indexes) -> None:
        """Prepare to copy the row at each of `positions` to the corresponding index in `targets`."""
        self._positions, self._targets, self._position_view = positions, targets, positions.data
        self._blocks: list[bytes | memoryview] = []
        self._table: list[int] = []
        self._located_count = self._mark_count = 0

    def iterate_unlocated_positions(self) -> Iterator[int]:
        """Yield each position that the blocks added so far do not hold. The caller must then add its block."""
        positions = self._position_view
        while self._located_count < len(positions):
            yield positions[self._located_count]

    def add_block(self, data: bytes | memoryview, end_position: int) -> int:
        """Add the full or compact block that ends at `end_position`, and return the number of its wanted rows."""
        start, size = self._located_count, len(data)
        self._located_count = end = bisect_left(self._position_view, end_position, start + 1)
        self._blocks.append(data)  # This keeps the address valid.
        self._table += find_buffer_address(data), size, self._mark_count, end
        self._mark_count += (size + PAGE_HEADER_BYTES) // PAGE_BYTES + 2
        return end - start

    def copy_rows(self, output: RowBuffers, *, are_sources: bool = False) -> int | None:
        """Copy the rows to `output`. Return the first position that a malformed block could not supply, or None.

        A row that a compact block omits gets only its timestamp, its step and its source position. A second read, with
        `are_sources`, completes it from that position.
        """
        self._marks, table = np.zeros(self._mark_count, np.bool_), np.array(self._table, np.int64)
        failed_index = _copy_rows(table, self._marks, self._positions, self._targets, *output, are_sources)
        return None if failed_index < 0 else self._position_view[failed_index]

    def list_read_pages(self) -> Iterator[list[int]]:
        """Yield, for each block, the numbers of the LMDB pages that `copy_rows` has read."""
        marked, starts = self._marks.nonzero()[0].tolist(), self._table[2::_BLOCK_COLUMNS]
        for start, end in zip(starts, [*starts[1:], self._mark_count], strict=True):
            yield [mark - start - 1 for mark in marked[bisect_left(marked, start + 1) : bisect_left(marked, end)]]


def copy_located_rows(
    table: Indexes, block_bytes_max: int, positions: Indexes, targets: Indexes, output: RowBuffers, are_sources: bool
) -> int | None:
    """Do the work of `RowReader.copy_rows` for verified blocks, given the table of `_copy_rows` with shared marks."""
    marks = np.zeros((block_bytes_max + PAGE_HEADER_BYTES) // PAGE_BYTES + 2, np.bool_)
    failed_index = _copy_rows(table.reshape(-1), marks, positions, targets, *output, are_sources)
    return None if failed_index < 0 else positions.item(failed_index)


class _Sections(NamedTuple):
    """The counts and byte offsets that a block's header implies."""

    first_position: int
    timestamp_ns: np.uint64
    stored_count: int
    row_count: int
    """The number of stored and omitted rows."""
    requested_count: int
    rows_offset: int
    rows_end: int
    """The offset of the requested amounts, or of a compact block's ranges."""
    extra_offset: int


@helper
def extract_bits(word: np.uint64, shift: int, count: int) -> int:
    """Return `count` bits of a word, from bit `shift` on, as a signed number. Only compiled code may call this."""
    return np.int64(word >> np.uint64(shift)) & ((1 << count) - 1)  # type: ignore[return-value]


@helper
def _mark_read(memory: _Memory, offset: int, length: int) -> bool:
    """Mark the pages of a range of at most one page, and return whether that range is inside the block."""
    _, size, marks = memory
    if offset < 0 or offset > size - length:
        marks[0] = True
        return False
    marks[1 + (PAGE_HEADER_BYTES + offset) // PAGE_BYTES] = True
    marks[1 + (PAGE_HEADER_BYTES + offset + length - 1) // PAGE_BYTES] = True
    return True


@outlined
def _read_word(memory: _Memory, offset: int) -> np.uint64:
    return load_word(np.uint64(memory[0] + offset), 0) if _mark_read(memory, offset, 8) else np.uint64(0)


@helper
def _read_number(memory: _Memory, offset: int, bit_count: int) -> int:
    """Read an unsigned field that lies within one word."""
    return extract_bits(_read_word(memory, offset & ~7), 8 * (offset & 7), bit_count)


@outlined
def _find_last_up_to(memory: _Memory, offset: int, stride: int, count: int, bit_count: int, key: int) -> int:
    """Return the index of the last of `count` ascending fields that is at most `key`, or 0 if there is none."""
    low, high = 0, count - 1
    while low < high:
        middle = (low + high + 1) // 2
        if _read_number(memory, offset + middle * stride, bit_count) <= key:
            low = middle
        else:
            high = middle - 1
    return low


@helper
def _read_sections(memory: _Memory) -> _Sections:
    stored_count, rows_offset = _read_number(memory, 48, 32), HEADER_BYTES + _read_number(memory, 12, 32)
    rows_end, extra_offset = rows_offset + stored_count * RECORD_BYTES, memory[1] - _read_number(memory, 56, 32)
    requested_count, omitted_count = _read_number(memory, 52, 32), 0
    if _read_number(memory, 8, 16) & COMPACT_VERSION_FLAG:
        # The number of ranges follows from the block's length, which only the checksum of the last page can confirm.
        _mark_read(memory, memory[1] - 1, 1)
        omitted_count = _read_number(memory, 60, 32)
    else:
        optional_bytes = 8 * ((requested_count + 1) // 2) + 16 * (requested_count + _read_number(memory, 60, 32))
        memory[2][0] |= rows_end + optional_bytes != extra_offset
    return _Sections(
        _read_number(memory, 40, 63),
        _read_word(memory, 32),
        stored_count,
        stored_count + omitted_count,
        requested_count,
        rows_offset,
        rows_end,
        extra_offset,
    )


@helper
def _copy_pair(memory: _Memory, offset: int, words: Words, column: int) -> None:
    words[column], words[column + 1] = _read_word(memory, offset), _read_word(memory, offset + 8)


@helper
def _read_last_word(memory: _Memory, sections: _Sections, row_index: int) -> np.uint64:
    """Return the last word of a row, or 0 for a row that the block does not store."""
    offset = sections.rows_offset + row_index * RECORD_BYTES + 8 * LAST_WORD
    return _read_word(memory, offset) if row_index < sections.stored_count else np.uint64(0)


@helper
def _copy_stored_row(memory: _Memory, sections: _Sections, row_index: int, row: Words, requested: Words) -> None:
    offset, count = sections.rows_offset + row_index * RECORD_BYTES, sections.requested_count
    if _mark_read(memory, offset, RECORD_BYTES):
        for word in range(RECORD_WORDS):
            row[word] = load_word(np.uint64(memory[0] + offset), word)
    requested[0], requested[1] = row[AMOUNT], row[AMOUNT + 1]
    if count:
        slot = _find_last_up_to(memory, sections.rows_end, 4, count, 32, row_index)
        if _read_number(memory, sections.rows_end + 4 * slot, 32) == row_index:
            _copy_pair(memory, sections.rows_end + 8 * ((count + 1) // 2) + 16 * slot, requested, 0)


@helper
def _find_source_position(memory: _Memory, sections: _Sections, position: int) -> int:
    """Return the position of the source row of a row that a compact block omits."""
    count = (sections.extra_offset - sections.rows_end) // RANGE_BYTES
    slot = _find_last_up_to(memory, sections.rows_end, 8, count, 63, position)
    source_position = position - _read_number(memory, sections.rows_end + 8 * (count + slot), 63)
    memory[2][0] |= not 0 <= source_position < sections.first_position
    return source_position


@helper
def _describe_only_leg(row: Words, details: Words) -> None:
    """Write the details that follow from the row of a transaction with one leg."""
    details[TRANSACTION_ID], details[TRANSACTION_ID + 1] = row[ID], row[ID + 1]
    details[HAS_RESERVATION] = extract_bits(row[LAST_WORD], 16, 8) == _RESERVE_KIND


@helper
def _copy_listed_step(memory: _Memory, payload: int, step_row: int, details: Words) -> tuple[int, np.uint64]:
    """Copy the step of a row from a payload of version 1, and return the step's first row and its time."""
    steps, count = payload + _PAYLOAD_HEADER_BYTES, _read_number(memory, payload + 4, 32)
    step = steps + _STEP_BYTES * _find_last_up_to(memory, steps + 40, _STEP_BYTES, count, 32, step_row)
    sides = steps + _STEP_BYTES * count + 4 * step_row
    _copy_pair(memory, step, details, TRANSACTION_ID)
    _copy_pair(memory, step + 16, details, DIGEST)
    details[SIDES], details[SIDES + 1] = _read_number(memory, sides, 16), _read_number(memory, sides + 2, 16)
    details[STEP_ROW_COUNT] = _read_number(memory, step + 44, 16)
    details[COORDINATOR] = _read_number(memory, step + 46, 16)
    details[LEG_COUNT] = _read_number(memory, step + 52, 16)
    return _read_number(memory, step + 40, 32), _read_word(memory, step + 32)


@helper
def _advance_to_run(memory: _Memory, payload: int, step_row: int, run: int, first_row: int) -> tuple[int, int]:
    """Return the offset and the first row of the run that holds a row, given those of a run that is not later."""
    end = payload + _PAYLOAD_HEADER_BYTES + _RUN_BYTES * _read_number(memory, payload + 4, 32)
    while run < min(end, memory[1]):
        length = _read_number(memory, run, 32)
        if step_row < first_row + length:
            return run, first_row
        run, first_row = run + _RUN_BYTES, first_row + length
    memory[2][0] = True
    return run, first_row


@helper
def _copy_run(memory: _Memory, payload: int, step_row: int, run: int, first_row: int, details: Words) -> np.uint64:
    """Copy the step of a row from the run at offset `run`, and return the step's time."""
    version = _read_number(memory, payload, 16)
    if version != RUNS_VERSION:
        digests = payload + _PAYLOAD_HEADER_BYTES + _RUN_BYTES * _read_number(memory, payload + 4, 32)
        _copy_pair(memory, digests + 16 * step_row, details, DIGEST)
    details[COORDINATOR] = _read_number(memory, run + 6, 16)
    details[SIDES], details[SIDES + 1] = _read_number(memory, run + 8, 16), _read_number(memory, run + 10, 16)
    details[STEP_ROW_COUNT] = details[LEG_COUNT] = 1
    increment_ns = 0 if version == COMPACT_VERSION else _read_number(memory, run + 14, 16)
    return _read_word(memory, run + 16) + np.uint64(increment_ns * (step_row - first_row))


@helper
def _copy_released_amount(memory: _Memory, payload: int, step_row: int, details: Words) -> None:
    count = _read_number(memory, payload + 12, 32)
    if count:
        amounts = memory[1] - count * _STEP_AMOUNT_BYTES
        amount = amounts + _STEP_AMOUNT_BYTES * _find_last_up_to(
            memory, amounts, _STEP_AMOUNT_BYTES, count, 32, step_row
        )
        if _read_number(memory, amount, 32) == step_row:
            _copy_pair(memory, amount + 24, details, RELEASED_AMOUNT)


@helper
def _has_reservation(memory: _Memory, sections: _Sections, first_row: int, row_count: int) -> bool:
    row_index, end = first_row, first_row + row_count
    while row_index < end and extract_bits(_read_last_word(memory, sections, row_index), 16, 8) != _RESERVE_KIND:
        row_index += 1
    return row_index < end


@helper
def _copy_details(
    memory: _Memory, sections: _Sections, positions: Indexes, targets: Indexes, rows: Words, all_details: Words
) -> None:
    """Write the details of one block's wanted rows, which must already be in `rows`."""
    payload, record_version = sections.extra_offset, _read_number(memory, HEADER_BYTES + 8, 16)
    run, run_first_row, scanned_first_row, has_reservation = payload + _PAYLOAD_HEADER_BYTES, 0, -1, False
    for index in range(len(positions)):
        row, details = rows[targets[index]], all_details[targets[index]]
        step, leg = extract_bits(row[LAST_WORD], 61, 3), extract_bits(row[LAST_WORD], 48, 13)
        details[RECORD_VERSION], details[BOOKED_NS] = record_version, row[TIMESTAMP]
        if not step:
            continue
        version = _read_number(memory, payload, 16)
        local_count = sections.row_count - _read_number(memory, payload + 8, 32)
        first_row = step_row = positions[index] - sections.first_position - local_count
        memory[2][0] |= step_row < 0 or not STEPS_VERSION <= version <= RUNS_VERSION
        if version == STEPS_VERSION:
            first_row, time_ns = _copy_listed_step(memory, payload, step_row, details)
            if first_row != scanned_first_row:  # Scan a long chain only once.
                scanned_first_row, row_count = first_row, extract_bits(details[STEP_ROW_COUNT], 0, 16)
                has_reservation = _has_reservation(memory, sections, local_count + first_row, row_count)
            details[HAS_RESERVATION] = has_reservation
        else:
            run, run_first_row = _advance_to_run(memory, payload, step_row, run, run_first_row)
            time_ns = _copy_run(memory, payload, step_row, run, run_first_row, details)
            _describe_only_leg(row, details)
        details[FIRST_POSITION] = sections.first_position + local_count + first_row
        _copy_released_amount(memory, payload, step_row, details)
        carries_decision = step == _COMMIT_STEP or (step == _HOLD_STEP and record_version >= IN_DOUBT_RULES)
        if carries_decision and np.uint64(0) < time_ns <= sections.timestamp_ns:
            details[BOOKED_NS] = time_ns + np.uint64(leg)


@helper
def _restore_commit(memory: _Memory, sections: _Sections, row_index: int, row: Words, requested: Words) -> None:
    """Complete an omitted COMMIT row, which has only its timestamp, from its source row."""
    timestamp_ns = row[TIMESTAMP]
    _copy_stored_row(memory, sections, row_index, row, requested)
    memory[2][0] |= row_index >= sections.stored_count or extract_bits(row[LAST_WORD], 61, 3) == _COMMIT_STEP
    row[TIMESTAMP], row[LAST_WORD] = timestamp_ns, row[LAST_WORD] & _CODE_KIND_FLAGS_MASK | _POSTED_COMMIT_BITS
    requested[0], requested[1] = row[AMOUNT], row[AMOUNT + 1]


@helper
def _is_last_leg(last_word: np.uint64, next_last_word: np.uint64) -> bool:
    has_same_step = extract_bits(last_word, 61, 3) == extract_bits(next_last_word, 61, 3)
    return not has_same_step or extract_bits(next_last_word, 48, 13) <= extract_bits(last_word, 48, 13)


@entry("i8(i8[::1], b1[::1], i8[::1], i8[::1], u8[:, ::1], u8[:, ::1], b1[::1], u8[:, ::1], i8[::1], b1)")
def _copy_rows(
    table: Indexes,
    marks: Mask,
    positions: Indexes,
    targets: Indexes,
    rows: Words,
    requested: Words,
    is_last_leg: Mask,
    details: Words,
    source_positions: Indexes,
    are_sources: bool,
) -> int:
    """Copy the wanted rows of all blocks. Return the index of a position whose block is malformed, or -1.

    `table` has four numbers per block: its address, its length, its first mark, and the end of its `positions`.
    """
    end = 0
    for block in range(0, len(table), _BLOCK_COLUMNS):
        memory = table[block], table[block + 1], marks[table[block + 2] :]
        sections, start, end = _read_sections(memory), end, table[block + 3]
        for index in range(start, end):
            row_index, target = positions[index] - sections.first_position, targets[index]
            if not 0 <= row_index < sections.row_count:
                return index
            row, source_positions[target] = rows[target], -1
            if are_sources:
                _restore_commit(memory, sections, row_index, row, requested[target])
                if len(details) and details[target, LEG_COUNT] == np.uint64(1):
                    _describe_only_leg(row, details[target])
            elif row_index < sections.stored_count:
                _copy_stored_row(memory, sections, row_index, row, requested[target])
                is_last_leg[target] = _is_last_leg(row[LAST_WORD], _read_last_word(memory, sections, row_index + 1))
            else:
                row[TIMESTAMP], row[LAST_WORD] = sections.timestamp_ns + np.uint64(row_index), _POSTED_COMMIT_BITS
                source_positions[target] = _find_source_position(memory, sections, positions[index])
                is_last_leg[target] = True
        if len(details) and not are_sources:
            _copy_details(memory, sections, positions[start:end], targets[start:end], rows, details)
        if memory[2][0]:
            return start
    return -1
