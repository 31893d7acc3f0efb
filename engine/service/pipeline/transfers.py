"""Validates, packs and answers writes of transfers and account commands, which go into EVENTS records.

The items of such a write are packed 128-byte rows, and its results are packed `RESULT_DTYPE` entries. Both are bytes,
because a single payment then needs no array.

A chain of linked transfers is never split between records. A write is not split either if an undecided cross-group
transaction or the route rule may block one of its transfers. Its later transfers must wait for that one, and a record
cannot see which transfers the previous record left blocked.

A *marked* write belongs to a recall (`engine.service.recall`). It is never split, and shares a record only with writes
of equal marks, because a mark is true only for the requests that were waiting when its round began.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from engine.config import LimitsConfig
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.bounds import (
    BATCH_BYTES_MAX,
    BATCH_TRANSFERS_MAX,
    IDENTITY_BYTES_MAX,
    LOG_RECORD_CALLERS_MAX,
    SHARED_RECORD_BYTES_MAX,
)
from engine.core.cross_group.runs.results import CombinedResults
from engine.core.formats.log_record import CALLER, HEADER_BYTES
from engine.core.formats.records import (
    KIND_BYTE,
    LAST_WORD,
    RECORD_BYTES,
    Flag,
    Kind,
    Words,
    as_words,
    extract_kinds,
)
from engine.core.formats.tagged_settings import SettingsPayload, encode_settings_payload
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import ResultFlag
from engine.messages.texts import Texts
from engine.rpc.faults import CallFailed, Fault, invalid
from engine.service.pipeline.write import (
    SETTINGS_BYTES_TARGET,
    Caller,
    MissingRows,
    Packed,
    Priority,
    RouteCheck,
    Slice,
    Write,
    WriteKind,
    WriteQueue,
    list_callers,
)
from engine.storage.apply.record_applier import Results

Transfers: TypeAlias = Write[bytes | memoryview, bytearray]
Indexes: TypeAlias = npt.NDArray[np.int64]

LIVE_RECORDS_PER_BULK_RECORD: Final = 3
"""Maximum number of consecutive log records that take small, latency-sensitive batches first while bulk batches are
waiting, so that bulk batches are not starved.
"""
BULK_TARGET_MULTIPLIER: Final = 4
"""Size of a log record while only bulk batches are queued, as a multiple of the normal target size.

Larger records cost less per transfer, and no latency-sensitive batch is waiting.
"""
BULK_ONLY_TARGET_MULTIPLIER: Final = 8
"""Replaces `BULK_TARGET_MULTIPLIER` in a group without live calls. By default, the largest batch is then one record."""
LIVE_CALL_MEMORY_S: Final = 2.0
"""How long after a live call the leader expects another one."""
LOG_RECORD_ROWS_MAX: Final = SHARED_RECORD_BYTES_MAX // RECORD_BYTES
CALLER_BYTES_MAX: Final = CALLER.size + IDENTITY_BYTES_MAX
"""Maximum space that one caller's entry takes in a log record."""
PADDING_BYTES_MAX: Final = 7
MARKED_CALLERS_MAX: Final = 512
"""The most caller entries in a record of several marked writes. They must fit next to a full batch and its marks."""
_RESULT_BYTES: Final = RESULT_DTYPE.itemsize
_RESULT_FLAGS_BYTE: Final = cast(Any, RESULT_DTYPE.fields)["flags"][1]
_LINKED: Final = int(Flag.LINKED)
_FIRST_COMMAND: Final = int(Kind.CREATE_ACCOUNT)
"""The lowest kind of row that is an account command. In a command, the bit of LINKED is a balance limit flag."""
_CHAIN_OPEN: Final = invalid(
    "CHAIN_OPEN",
    "the last transfer of the batch has the LINKED flag, so its chain has no end: remove the flag",
    field="flags",
)


def wrap_rows(kind: WriteKind, rows: Words | bytes, caller: Caller, deadline_s: float, texts: Texts) -> Transfers:
    """Return a write of valid rows, which are packed or a C-contiguous array of shape (n, 16), with n > 0."""
    packed = rows if isinstance(rows, bytes) else rows.data.cast("B")
    count = len(packed) // RECORD_BYTES
    write = Write(kind, packed, bytearray(count * _RESULT_BYTES), caller, deadline_s, (count, count, len(packed)))
    write.texts = texts
    return write


def ends_in_open_chain(packed: bytes | memoryview) -> bool:
    """Return whether the last of some packed rows is a transfer with the LINKED flag."""
    return bool(packed[KIND_BYTE + 1 - RECORD_BYTES] & _LINKED) and packed[KIND_BYTE - RECORD_BYTES] < _FIRST_COMMAND


def validate_transfers(write: Transfers, _state: LedgerState) -> None:
    """Raise `CallFailed` if the rows cannot share a record with other writes."""
    if ends_in_open_chain(write.items):  # The record would link the last row to the next caller's first row.
        raise CallFailed(_CHAIN_OPEN)


def is_live(write: Transfers, limits: LimitsConfig) -> bool:
    """Return whether a write goes ahead of bulk batches."""
    priority = write.caller.priority
    return write.count <= limits.live_batch_transfers_max if priority is None else priority is Priority.LIVE


def fill_transfers(queue: WriteQueue) -> list[Slice]:
    """Take the transfers of the next record, with live calls ahead of bulk calls."""
    lanes, live_rows = (queue.urgent, queue.ordinary), queue.target_rows
    if queue.urgent and queue.ordinary:
        queue.urgent_streak += 1
        if queue.urgent_streak > LIVE_RECORDS_PER_BULK_RECORD:
            queue.urgent_streak, lanes = 0, (queue.ordinary, queue.urgent)
    target = bulk_rows = live_rows
    if not queue.urgent:
        target = bulk_rows = max(live_rows, min(BULK_TARGET_MULTIPLIER * live_rows, LOG_RECORD_ROWS_MAX // 2))
        if queue.loop.time() >= queue.urgent_s + LIVE_CALL_MEMORY_S:
            target = min(BULK_ONLY_TARGET_MULTIPLIER * live_rows, BATCH_BYTES_MAX // RECORD_BYTES)
    slices: list[Slice] = []
    rows = callers = settings_bytes = 0
    while rows < target and settings_bytes < SETTINGS_BYTES_TARGET and (write := queue.peek(*lanes)):
        caller, waiting_rows = write.caller, write.count - write.next_item
        callers += _count_caller_entries(write) if caller.row_identities else 1
        overhead_bytes = HEADER_BYTES + callers * CALLER_BYTES_MAX + PADDING_BYTES_MAX
        rows_max = (SHARED_RECORD_BYTES_MAX - overhead_bytes) // RECORD_BYTES
        if rows >= rows_max or callers > LOG_RECORD_CALLERS_MAX:
            break
        room, is_in_order = min(target, rows_max) - rows, caller.is_tentative
        if not is_in_order and write.count > 1 and _needs_ordering(write):
            is_in_order = caller.route_check is RouteCheck.IN_KERNEL or queue.may_block()
        if rows and target > bulk_rows and room < waiting_rows <= target:
            break  # No live call needs a small record, and the write fits in the next one.
        # A router merges calls to save log records, so its request is split only for the sake of live batches.
        if is_in_order or (caller.is_merged and target > live_rows):
            if rows and waiting_rows > min(target, rows_max - rows):
                break  # The rows of this record would otherwise wait for the whole write.
            room = waiting_rows
        count = waiting_rows if waiting_rows <= room else _count_whole_chains(write, room)
        if rows and count > room and rows + count > rows_max:
            break
        slices.append(_take_rows(queue, write, count, is_in_order))
        rows += count
        settings_bytes += 0 if caller.settings is None else caller.settings.record_bytes
    return slices


def fill_marked(queue: WriteQueue) -> list[Slice]:
    """Take the next writes that have equal marks."""
    slices, rows, callers = list[Slice](), 0, 0
    while write := queue.peek():
        rows, callers = rows + write.count, callers + _count_caller_entries(write)
        is_full = rows > BATCH_TRANSFERS_MAX or callers > MARKED_CALLERS_MAX
        if slices and (is_full or write.marks != slices[0].write.marks):
            break
        is_in_order = write.caller.is_tentative or (write.count > 1 and _needs_ordering(write))
        slices.append(_take_rows(queue, write, write.count, is_in_order))
        if write.caller.settings is not None:  # This bounds the settings, and no transfer follows them.
            break
    return slices


def _take_rows(queue: WriteQueue, write: Transfers, count: int, is_in_order: bool) -> Slice:
    piece = queue.take(
        write, count, count * RECORD_BYTES, write.caller.list_ranges(write.next_item, count, write.count)
    )
    piece.is_in_order = is_in_order
    return piece


def _count_caller_entries(write: Transfers) -> int:
    return len(write.caller.list_ranges(0, write.count, write.count))


def _needs_ordering(write: Transfers) -> bool:
    """Return whether a row may have to wait behind an earlier one. New accounts and shared batches never wait."""
    return not write.caller.is_shared and write.items[KIND_BYTE] not in (Kind.CREATE_ACCOUNT, Kind.BUCKET)


def _count_whole_chains(write: Transfers, rows_max: int) -> int:
    """Return how many of the next rows fit in `rows_max` without splitting a chain, or else the first chain's size."""
    rows = np.frombuffer(write.items, np.uint8).reshape(-1, RECORD_BYTES)[write.next_item :]
    ends = np.flatnonzero((rows[:, KIND_BYTE + 1] & _LINKED == 0) | (rows[:, KIND_BYTE] >= _FIRST_COMMAND)) + 1
    return int(ends[max(0, int(ends.searchsorted(rows_max, "right")) - 1)])


def pack_transfers(slices: list[Slice]) -> Packed:
    """Return the rows of the slices, with the tagged settings of their account commands as the payload."""
    pieces, settings_by_row, first_row = list[memoryview](), dict[int, bytes](), 0
    for piece in slices:
        rows = memoryview(piece.write.items)[piece.first * RECORD_BYTES : (piece.first + piece.count) * RECORD_BYTES]
        if (settings := piece.write.caller.settings) is not None:
            for row, offset in enumerate(range(0, len(rows), RECORD_BYTES), first_row):
                if encoded := settings.by_command.get(bytes(rows[offset : offset + RECORD_BYTES])):
                    settings_by_row[row] = encoded
        pieces.append(rows)
        first_row += piece.count
    payload = encode_settings_payload(SettingsPayload(settings_by_row)) if settings_by_row else b""
    return Packed(pieces, payload, list_callers(slices))


def store_transfer_results(slices: list[Slice], results: Results) -> None:
    """Copy the results of a record's rows into their writes."""
    packed, start = (
        cast(np.ndarray, results.transfers if isinstance(results, CombinedResults) else results).tobytes(),
        0,
    )
    for piece in slices:
        offset, size_bytes = piece.first * _RESULT_BYTES, piece.count * _RESULT_BYTES
        piece.write.results[offset : offset + size_bytes] = packed[start : start + size_bytes]
        start += size_bytes


def view_results(write: Transfers) -> npt.NDArray[np.void]:
    """View a write's results as `RESULT_DTYPE`, without copying. A row without a result is all zeros."""
    return np.frombuffer(write.results, RESULT_DTYPE)


def has_flags(write: Transfers) -> bool:
    """Return whether a result is flagged as in doubt, duplicate or decided by another group, which is rare."""
    return write.results[_RESULT_FLAGS_BYTE::_RESULT_BYTES].count(0) != write.count


def fail_rows(write: Transfers, rows: Indexes, fault: Fault) -> None:
    """Replace the results at the indexes `rows` with a fault."""
    view_results(write)[rows] = np.zeros(1, RESULT_DTYPE)
    write.missing += [MissingRows(int(row), 1, fault) for row in rows]


def merge_retry(write: Transfers, rows: Indexes, retry: Transfers) -> None:
    """Copy in the results of `retry`, which has logged the write's rows at the ascending indexes `rows`."""
    view_results(write)[rows] = view_results(retry)
    write.missing += [
        MissingRows(int(row), 1, fault) for first, count, fault in retry.missing for row in rows[first : first + count]
    ]
    write.log_index = max(write.log_index, retry.log_index)


async def submit_other_rows(
    write: Transfers, is_held: npt.NDArray[np.bool_], fault: Fault, submit: Callable[[Transfers], Awaitable[object]]
) -> None:
    """Give a fault to the rows that a mask selects, and let `submit` log the others. Raises `CallFailed`."""
    fail_rows(write, np.flatnonzero(is_held), fault)
    if len(indexes := np.flatnonzero(~is_held)):
        caller = write.caller.select_rows(~is_held)
        others = wrap_rows(write.kind, as_words(write.items)[indexes], caller, write.deadline_s, write.texts)
        others.marks = write.marks
        await submit(others)
        merge_retry(write, indexes, others)


def words_of_results(results: npt.NDArray[np.void]) -> Words:
    """View n transfer results of dtype `RESULT_DTYPE` as 64-bit integers of shape (n, 3), without copying."""
    return results.view(np.uint64).reshape(-1, RESULT_DTYPE.itemsize // 8)


def count_duplicate_transfers(rows: Words, results: npt.NDArray[np.void]) -> int:
    """Count the transfers in a batch, shape (n, 16), whose results are replays of stored outcomes."""
    is_replayed = results["flags"] & ResultFlag.REPLAYED != 0
    return int(np.count_nonzero(is_replayed & (extract_kinds(rows[:, LAST_WORD]) < _FIRST_COMMAND)))
