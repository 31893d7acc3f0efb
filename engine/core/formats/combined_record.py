"""Joins log records that are due together into one *combined* record, which has format version 20.

**The problem.** A record costs every replica as much as hundreds of transfers. A few cross-group payments or one
description would therefore double the cost of a round.

**The steps.** A leader builds its records as usual, and then joins them in two ways.

1. `join_runs` puts local transfers before the rows of a record of runs. The payload describes only the last rows.
2. `attach_texts` puts the payload of a TEXTS record at the end of another record's preamble.

**The invariant.** Each part keeps the rules of its own version (`log_record.PARTS`). The parts share one time, one pass
over the due reservations and one journal block. A run skips an id that a local transfer of the record also has.

**After a crash.** The log has either all parts or none.

**Example.** A round has 400 local transfers, 25 prepares and 25 settlements. Its STEPS record has 425
rows, and its journal block has 450.
"""

from typing import Final

import xxhash

from engine.core.bounds import BATCH_BYTES_MAX
from engine.core.cross_group.step_record import PAYLOAD_HEADER
from engine.core.formats.log_record import (
    CALLER,
    COMBINED_VERSION,
    HEADER,
    HEADER_BYTES,
    NO_DUPLICATES,
    PARTS,
    RUN_RULES,
    LogRecord,
    RecordKind,
    read_parts,
)
from engine.core.formats.records import CALLER_TRANSFER_KINDS, KIND_BYTE, RECORD_BYTES

PARTS_BYTES_MAX: Final = BATCH_BYTES_MAX
"""The most bytes of the records that one combined record replaces. A log record has room for these and their texts."""
TEXTS_BYTES_MAX: Final = 32 << 10
"""More texts get their own record, because readers of a journal block copy its preamble."""
_TRANSFER_KINDS: Final = bytes(CALLER_TRANSFER_KINDS)
_EVENTS, _STEPS = int(RecordKind.EVENTS), int(RecordKind.STEPS)


def can_combine(record: bytes, other_bytes: int = 0) -> bool:
    """Return whether a record without texts holds steps or transfers, but no marks or account commands.

    The record must also leave room for another one of `other_bytes`.
    """
    _, _, kind, row_count, _, _, _, padding, extra_bytes, _, _ = HEADER.unpack_from(record)
    if len(record) + other_bytes > PARTS_BYTES_MAX or padding // 8:
        return False
    if kind != _EVENTS or extra_bytes:
        return bool(kind == _STEPS)
    return not record[len(record) - row_count * RECORD_BYTES + KIND_BYTE :: RECORD_BYTES].strip(_TRANSFER_KINDS)


def join_runs(transfers: bytes, runs: bytes) -> bytes:
    """Combine a record of local transfers with one of runs. At most one of them may count retried transfers."""
    table, names, bodies = bytearray(), bytearray(), list[memoryview]()
    row_count, latest_ns, duplicates = 0, 0, NO_DUPLICATES
    for record in (transfers, runs):
        _, _, _, rows, time_ns, callers, names_bytes, padding, extra_bytes, _, retries = HEADER.unpack_from(record)
        names_offset = HEADER_BYTES + callers * CALLER.size
        for first_row, *fields in CALLER.iter_unpack(record[HEADER_BYTES:names_offset]):
            table += CALLER.pack(row_count + first_row, *fields)
        names += record[names_offset : names_offset + names_bytes]
        bodies.append(memoryview(record)[names_offset + names_bytes + padding :])
        row_count, latest_ns = row_count + rows, max(latest_ns, time_ns)
        duplicates = retries if duplicates == NO_DUPLICATES else duplicates
    padding, parts = -len(names) % 8, _pack_parts(read_parts(transfers)[0], RUN_RULES, 0)
    sizes = len(table) // CALLER.size, len(names), padding, extra_bytes
    header = HEADER.pack(0, COMBINED_VERSION, _STEPS, row_count, latest_ns, *sizes, parts, duplicates)
    return _seal(header, table, names, bytes(padding), *bodies)


def attach_texts(record: bytes, texts: bytes) -> bytes:
    """Combine a record that `can_combine` accepts with the payload of a TEXTS record."""
    _, _, kind, rows, time_ns, callers, names_bytes, _, extra_bytes, _, duplicates = HEADER.unpack_from(record)
    transfer_rules, step_rules, _ = read_parts(record)
    parts, padding = _pack_parts(transfer_rules, step_rules, len(texts)), bytes(-(names_bytes + len(texts)) % 8) + texts
    sizes = callers, names_bytes, len(padding), extra_bytes
    header = HEADER.pack(0, COMBINED_VERSION, kind, rows, time_ns, *sizes, parts, duplicates)
    names_end = HEADER_BYTES + callers * CALLER.size + names_bytes
    return _seal(header, record[HEADER_BYTES:names_end], padding, memoryview(record)[names_end + -names_bytes % 8 :])


def count_local_rows(record: LogRecord) -> int:
    """Return the number of local transfers with which a STEPS record starts."""
    if not read_parts(record.preamble)[0] or len(record.extra) < PAYLOAD_HEADER.size:
        return 0
    return max(0, len(record.rows) - int(PAYLOAD_HEADER.unpack_from(record.extra)[3]))


def _pack_parts(transfer_rules: int, step_rules: int, texts_bytes: int) -> int:
    return int.from_bytes(PARTS.pack(transfer_rules, step_rules, texts_bytes), "little")


def _seal(header: bytes, *pieces: bytes | bytearray | memoryview) -> bytes:
    """Return a record with its checksum. The pieces are hashed separately, so that they are copied only once."""
    checksum = xxhash.xxh3_64(header[8:])
    for piece in pieces:
        checksum.update(piece)
    return b"".join((checksum.intdigest().to_bytes(8, "little"), header[8:], *pieces))
