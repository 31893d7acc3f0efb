"""Compiled loops over consecutive encoded journal blocks (`block`), which may start at any address."""

from collections.abc import Callable
from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numba.extending import intrinsic

from engine.core.formats.records import RECORD_BYTES
from engine.storage.jit import entry, helper
from engine.storage.journal.block import (
    FORMAT_VERSION,
    FORMAT_VERSION_WITH_ORIGINS,
    HASH_BYTES,
    HASH_OFFSET,
    HEADER_BYTES,
    MAGIC,
    PREVIOUS_HASH_OFFSET,
)
from engine.storage.journal.compact_block import Indexes

# The fields of `scan_headers`, which `engine.storage.journal.block_span.BlockSpan` explains. Byte offsets come first.
OFFSET, ROWS_OFFSET, EXTRA_OFFSET, END, LOG_INDEX, TERM, TIMESTAMP_NS, FIRST_POSITION = range(8)
ROW_COUNT, REQUESTED_COUNT, EXTRA_SIZE, ORIGIN_COUNT, RECORD_VERSION, RECORD_KIND, COLUMN_COUNT = range(8, 15)

# The byte offsets of a header's fields.
_VERSION_AT, _PREAMBLE_SIZE_AT, _LOG_INDEX_AT, _TERM_AT, _TIMESTAMP_AT, _POSITION_AT = 8, 12, 16, 24, 32, 40
_ROW_COUNT_AT, _REQUESTED_COUNT_AT, _EXTRA_SIZE_AT, _ORIGIN_COUNT_AT = 48, 52, 56, 60
_MAGIC_WORD: Final = int.from_bytes(MAGIC, "little")


@intrinsic
def _load_unaligned(typing_context: Any, address: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.load(builder.inttoptr(arguments[0], ir.IntType(64).as_pointer()), align=1)

    return types.int64(types.int64), generate


@intrinsic
def _copy_memory(typing_context: Any, target: Any, source: Any, size: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = ir.IntType(8).as_pointer()
        memcpy = builder.module.declare_intrinsic("llvm.memcpy", [pointer, pointer, ir.IntType(64)])
        pointers = [builder.inttoptr(address, pointer) for address in arguments[:2]]
        builder.call(memcpy, [*pointers, arguments[2], ir.IntType(1)(0)])
        return context.get_dummy_value()

    return types.void(types.int64, types.int64, types.int64), generate


load_i64: Final[Callable[[int], int]] = cast(Any, _load_unaligned)
_copy_bytes: Final[Callable[[int, int, int], None]] = cast(Any, _copy_memory)


@helper
def load_u32(address: int) -> int:
    """Load an unsigned field that at least 4 more bytes follow. Only compiled code may call this."""
    return load_i64(address) & 0xFFFF_FFFF


@helper
def _measure_block(block: int) -> int:
    """Return the length that the header at address `block` specifies."""
    requested_count = load_u32(block + _REQUESTED_COUNT_AT)
    optional_bytes = 8 * ((requested_count + 1) // 2) + 16 * (requested_count + load_u32(block + _ORIGIN_COUNT_AT))
    rows_end = HEADER_BYTES + load_u32(block + _PREAMBLE_SIZE_AT) + load_u32(block + _ROW_COUNT_AT) * RECORD_BYTES
    return rows_end + optional_bytes + load_u32(block + _EXTRA_SIZE_AT)


@helper
def _is_complete(block: int, end: int) -> bool:
    """Return whether a full block with a valid header lies between the addresses `block` and `end`."""
    if end - block < HEADER_BYTES or load_i64(block) != _MAGIC_WORD:
        return False
    version = load_u32(block + _VERSION_AT)
    is_plain = version == FORMAT_VERSION and load_u32(block + _ORIGIN_COUNT_AT) == 0
    return (is_plain or version == FORMAT_VERSION_WITH_ORIGINS) and _measure_block(block) <= end - block


@entry("i8(i8, i8)")
def count_blocks(address: int, size: int) -> int:
    """Return the number of complete blocks that start a buffer."""
    block, count = address, 0
    while _is_complete(block, address + size):
        block, count = block + _measure_block(block), count + 1
    return count


@entry("i8(i8, i8[:, ::1])")
def scan_headers(address: int, table: Indexes) -> int:
    """Fill `table`, shape (`COLUMN_COUNT`, n), for n complete blocks, and return their total length."""
    end = 0
    for index in range(table.shape[1]):
        block, preamble_bytes = address + end, load_u32(address + end + _PREAMBLE_SIZE_AT)
        table[OFFSET, index], table[ROWS_OFFSET, index] = end, end + HEADER_BYTES + preamble_bytes
        for field in range(4):
            table[LOG_INDEX + field, index] = load_i64(block + _LOG_INDEX_AT + 8 * field)
            table[ROW_COUNT + field, index] = load_u32(block + _ROW_COUNT_AT + 4 * field)
        end += _measure_block(block)
        table[END, index], table[EXTRA_OFFSET, index] = end, end - table[EXTRA_SIZE, index]
        record_type = load_u32(block + HEADER_BYTES + 8) if preamble_bytes // 16 else 0
        table[RECORD_VERSION, index], table[RECORD_KIND, index] = record_type & 0xFFFF, record_type >> 16
    return end


@entry("i8(i8, i8[::1])")
def count_linked(address: int, offsets: Indexes) -> int:
    """Return the index of the first block that does not follow its predecessor, or else the number of blocks."""
    for index in range(1, len(offsets)):
        previous, block = address + offsets[index - 1], address + offsets[index]
        end_position = load_i64(previous + _POSITION_AT) + load_u32(previous + _ROW_COUNT_AT)
        differences = end_position ^ load_i64(block + _POSITION_AT)
        for offset in range(0, HASH_BYTES, 8):
            differences |= load_i64(previous + HASH_OFFSET + offset) ^ load_i64(block + PREVIOUS_HASH_OFFSET + offset)
        if differences or load_i64(block + _LOG_INDEX_AT) <= load_i64(previous + _LOG_INDEX_AT):
            return index
    return len(offsets)


@entry("void(i8, i8[::1], i8[::1], u1[::1])")
def gather_ranges(address: int, offsets: Indexes, sizes: Indexes, output: npt.NDArray[np.uint8]) -> None:
    """Copy ranges of a buffer to `output`, back to back."""
    target: Any = np.int64(output.ctypes.data)
    for index in range(len(offsets)):
        _copy_bytes(target, address + offsets[index], sizes[index])
        target += sizes[index]


@entry("UniTuple(i8, 2)(i8[:, ::1], i8[::1], i8[:, ::1])")
def locate_rows(buffers: Indexes, positions: Indexes, table: Indexes) -> tuple[int, int]:
    """List the blocks that hold the ascending `positions`, for `row_reader.copy_located_rows`.

    `buffers` holds addresses, lengths and end positions, shape (3, b). Returns the numbers of listed blocks and of
    located positions.
    """
    block_count = located_count = 0
    for buffer in range(buffers.shape[1]):
        block, end = buffers[0, buffer], buffers[0, buffer] + buffers[1, buffer]
        while (
            located_count < len(positions)
            and positions[located_count] < buffers[2, buffer]
            and _is_complete(block, end)
        ):
            end_position, first = load_i64(block + _POSITION_AT) + load_u32(block + _ROW_COUNT_AT), located_count
            while located_count < len(positions) and positions[located_count] < end_position:
                located_count += 1
            size = _measure_block(block)
            if located_count > first:
                listed, block_count = table[block_count], block_count + 1
                listed[0], listed[1], listed[2], listed[3] = block, size, 0, located_count
            block += size
    return block_count, located_count


# An entry of `engine.storage.journal.verified_blocks` has a block's first position, end position, address and length.


@helper
def _count_ended_blocks(entries: Indexes, count: int, position: int) -> int:
    """Return how many of the first `count` entries end at or before `position`."""
    low, high = 0, count
    while low < high:
        middle = (low + high) // 2
        low, high = (middle + 1, high) if entries[middle, 1] <= position else (low, middle)
    return low


@entry("i8(i8[:, ::1], i8, i8, i8, i8, i8)")
def insert_block(entries: Indexes, count: int, first_position: int, end_position: int, address: int, size: int) -> int:
    """Insert a block among `count` entries unless it is listed, and return the new count. There must be room."""
    index = _count_ended_blocks(entries, count, first_position)
    if index < count and entries[index, 0] == first_position:
        return count
    words = entries.reshape(-1)
    for word in range(4 * count - 1, 4 * index - 1, -1):
        words[word + 4] = words[word]
    inserted = entries[index]
    inserted[0], inserted[1], inserted[2], inserted[3] = first_position, end_position, address, size
    return count + 1


@entry("UniTuple(i8, 2)(i8[:, ::1], i8, i8[::1], i8[:, ::1], i8[::1])")
def find_blocks(
    entries: Indexes, stored_position: int, positions: Indexes, table: Indexes, order: Indexes
) -> tuple[int, int]:
    """Fill the arrays of `verified_blocks.LocatedRows`, and return the numbers of blocks and of located positions.

    Blocks that start before `stored_position` are ignored.
    """
    block_count = located_count = missing_count = 0
    for index in range(len(positions)):
        found = _count_ended_blocks(entries, len(entries), positions[index])
        if found == len(entries) or not stored_position <= entries[found, 0] <= positions[index]:
            missing_count += 1
            order[len(order) - missing_count] = index
            continue
        order[located_count] = index
        located_count += 1
        if not block_count or table[block_count - 1, 0] != entries[found, 2]:
            block_count += 1
        listed = table[block_count - 1]
        listed[0], listed[1], listed[2], listed[3] = entries[found, 2], entries[found, 3], 0, located_count
    for offset in range(missing_count // 2):
        left, right = located_count + offset, len(order) - 1 - offset
        order[left], order[right] = order[right], order[left]
    return block_count, located_count
