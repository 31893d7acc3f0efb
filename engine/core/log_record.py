"""A log record: what Raft replicates, one batch with its header. Format version 7 (docs/internals.md has all formats).

Layout, little-endian::

    header   64 bytes   see `HEADER`
    callers  24 bytes each: who asked, for which run of rows, when first seen, which attempt, whether kept in order
    names    the callers' identities, UTF-8, concatenated in caller order
    padding  zeros up to a multiple of 8, so that the rows are aligned
    rows     count x 128 bytes (`engine.core.records`)
    extra    SETTINGS: msgpack of `engine.core.settings.Settings`; STEPS: what to do with the rows (`step_record`);
             CHANGE: msgpack of a change of the settings (`engine.core.settings_change`); TEXTS: what references
             stand for (`engine.core.texts`)

The caller table holds what the history of a transfer tells, and nothing else could: who asked, when the request was
first seen by the leader, how often it was retried. The checksum covers everything behind it.

The last 16 bytes of the header take along what leaves no rows: how many transfers the leader has answered from the
record since the record before (`Duplicates`). No rule looks at them; engines that do not know them leave them zero.

The version also says by which rules the record is judged, on whatever engine and however late:

1. As of the first engines.
2. An amount of zero passes every limit. A REVERSE takes all that is left. Groups tell the refusals that one group
   would, and secure as much as they can of a transfer that only another one can measure. A limit that fails only for
   what other groups may still give back is in doubt: nothing is stored (`engine.core.kernel.in_doubt`). No transit
   account is full. A record that stores no row moves the group's time, and what another group decided to hold is booked
   at its time.
3. A chain between groups secures what it needs after each of its legs, not only in the end, and counts on what it frees
   of holds (`engine.core.kernel.prepare`).
4. As 3, of just those records in which a command names limits over time: earlier engines stop at them, and would
   otherwise let pass what others refuse (`engine.core.velocity_limits`).
5. Of just those records with a *measured* step: a RESERVE secures the amount beside it, also on the credit side of a
   transfer that balances that side, and a bucket keeps what others owe (`engine.core.cross_group.step_record`).
6. Of just those records in which a caller's run is *kept in order*: what depends on a unit in doubt before it in that
   run is in doubt, too (`engine.core.kernel.in_doubt`).
7. Only of records that judge a LIMIT_EXEMPT transfer, because earlier engines would check and count it. The rules need
   not test the version, because earlier leaders refuse the flag and never log it (`engine.core.velocity_limits`).
"""

import struct
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np
import xxhash

from engine.core.records import RECORD_BYTES, Words, as_words

FORMAT_VERSION: Final = 3
WITH_LIMITS: Final = 4
RULES_2: Final = 2
RULES_3: Final = 3
RULES_5: Final = 5
RULES_6: Final = 6
RULES_7: Final = 7
"""The versions from which on records are judged by other rules: see above."""
READS: Final = range(1, RULES_7 + 1)
"""Versions that this engine reads."""

HEADER: Final = struct.Struct("<QHHIQIIIIQ16s")
"""checksum (xxh3-64 of all that follows it), format version, kind, rows, leader's timestamp ns, callers, names bytes,
padding bytes, extra bytes, term (0 until consensus knows it), duplicates: 64 in all."""
HEADER_BYTES: Final = 64
DUPLICATES: Final = struct.Struct("<QII")
"""since when ns, how many, 1: they are counted."""
_DUPLICATES_AT: Final = HEADER_BYTES - DUPLICATES.size
NOT_COUNTED: Final = bytes(DUPLICATES.size)
NO_DUPLICATES: Final = DUPLICATES.pack(0, 0, 1)
CALLER: Final = struct.Struct("<IIHHIQ")
"""first row, rows, attempt, bytes of identity, 1: kept in order (from version 6 on), first seen (ns UTC)."""
NO_RUNS: Final[Words] = np.empty((0, 2), np.uint64)

if HEADER.size != HEADER_BYTES:
    raise AssertionError("the header is 64 bytes")


class RecordKind(IntEnum):
    """Replicated format: append members, never renumber."""

    EVENTS = 1
    """Rows of transfers and account commands, in order. With no rows: a tick, so that due reservations expire."""
    SETTINGS = 2
    """Replaces the replicated settings; the first record of a group is one (genesis)."""
    STEPS = 3
    """Steps of cross-group transactions; the payload of `engine.core.cross_group.step_record` is the extra."""
    CHANGE = 4
    """Changes one of the replicated settings, or nothing where it is so already or cannot be. Engines that do not know
    it stop at it."""
    TEXTS = 5
    """Brings texts that later rows refer to. Engines that do not know it stop at it."""


_KINDS: Final = {int(kind): kind for kind in RecordKind}
_UNKNOWN_VERSION: Final = f"log record format {{}} is unknown to this engine, which reads up to {READS[-1]}"
_UNKNOWN_KIND: Final = "log records of kind {} are unknown to this engine: upgrade it"


class Caller(NamedTuple):
    """Who asked for one run of rows of a record."""

    first_row: int
    rows: int
    identity: str
    first_seen_ns: int
    attempt: int = 1
    is_in_order: bool = False
    """Whether none of them overtakes an earlier one that is in doubt."""


class Duplicates(NamedTuple):
    """Transfers that came again and were answered from the record, so that nothing moved."""

    since_ns: int
    """When the first of them was answered."""
    transfers: int


class LogRecord(NamedTuple):
    """A decoded record; `rows` is a read-only view of the bytes."""

    kind: RecordKind
    timestamp_ns: int
    rows: Words
    extra: bytes
    preamble: bytes
    """Header, callers and names as they stand in the bytes: the journal keeps them."""
    version: int = FORMAT_VERSION
    """By whose rules it is judged."""

    @property
    def callers(self) -> tuple[Caller, ...]:
        """Who asked for which rows: read when somebody wants to know, not for each record that is applied."""
        return callers_of(self.preamble)

    @property
    def in_order(self) -> Words:
        """First row and count of each run that is kept in order, shape (r, 2)."""
        if self.version < RULES_6:
            return NO_RUNS
        words, count = CALLER.size // 4, HEADER.unpack_from(self.preamble)[5]
        table = np.frombuffer(self.preamble, "<u4", count * words, HEADER_BYTES).reshape(count, words)
        return np.ascontiguousarray(table[table[:, 3] != 0, :2], np.uint64)


class LogRecordDamaged(ValueError):
    """The bytes are not a log record of a known version, or were altered."""


def encode_log_record(
    kind: RecordKind,
    rows: bytes | memoryview,
    *,
    timestamp_ns: int,
    callers: list[Caller],
    extra: bytes = b"",
    version: int = FORMAT_VERSION,
    duplicates: bytes = NOT_COUNTED,
) -> bytes:
    """Build the bytes of one record from packed rows (n x 128 bytes). duplicates: as `DUPLICATES` packs them."""
    table, names = bytearray(), bytearray()
    for first_row, count, identity, first_seen_ns, attempt, is_in_order in callers:
        name = identity.encode()
        names += name
        table += CALLER.pack(first_row, count, min(attempt, 0xFFFF), len(name), is_in_order, first_seen_ns)
    padding = -(len(table) + len(names)) % 8
    header = HEADER.pack(
        0,
        version,
        kind,
        len(rows) // RECORD_BYTES,
        timestamp_ns,
        len(callers),
        len(names),
        padding,
        len(extra),
        0,
        duplicates,
    )
    preamble = header[8:] + table + names + bytes(padding)
    checksum = xxhash.xxh3_64(preamble)
    checksum.update(rows)  # piece by piece, because joining them first would copy the rows twice
    checksum.update(extra)
    return b"".join((checksum.intdigest().to_bytes(8, "little"), preamble, rows, extra))


def decode_log_record(data: bytes | bytearray | memoryview) -> LogRecord:
    """Read and check one record; raise `LogRecordDamaged` with one sentence if it cannot be one."""
    view = memoryview(data)
    if len(view) < HEADER_BYTES:
        raise LogRecordDamaged(f"a log record of {len(view)} bytes is shorter than its header of {HEADER_BYTES}")
    checksum, version, kind, count, timestamp_ns, callers, names_bytes, padding, extra_bytes, *_ = HEADER.unpack_from(
        view
    )
    if version not in READS:
        raise LogRecordDamaged(_UNKNOWN_VERSION.format(version))
    names_at = HEADER_BYTES + callers * CALLER.size
    rows_at = names_at + names_bytes + padding
    extra_at = rows_at + count * RECORD_BYTES
    if extra_at + extra_bytes != len(view):
        raise LogRecordDamaged(f"a log record of {len(view)} bytes should have {extra_at + extra_bytes}")
    if xxhash.xxh3_64_intdigest(view[8:]) != checksum:
        raise LogRecordDamaged("a log record's checksum does not fit its bytes")
    found = _KINDS.get(kind)  # quicker than to call the enum
    if found is None:
        raise LogRecordDamaged(_UNKNOWN_KIND.format(kind))
    return LogRecord(
        found,
        timestamp_ns,
        as_words(view[rows_at:extra_at]) if count else np.empty((0, 16), np.uint64),
        bytes(view[extra_at:]),
        bytes(view[:rows_at]),
        version,
    )


def kind_of(preamble: bytes | memoryview) -> RecordKind:
    """Return the kind of the record that a preamble was taken from; raise `LogRecordDamaged` for a later engine's."""
    _, version, kind, *_ = HEADER.unpack_from(preamble)
    if version not in READS:
        raise LogRecordDamaged(_UNKNOWN_VERSION.format(version))
    if kind not in _KINDS:
        raise LogRecordDamaged(_UNKNOWN_KIND.format(kind))
    return _KINDS[kind]


def version_of(preamble: bytes | memoryview) -> int:
    """Return the format version of the record that a preamble was taken from."""
    return int(HEADER.unpack_from(preamble)[1])


def duplicates_of(preamble: bytes | memoryview) -> Duplicates | None:
    """Return what the record that a preamble was taken from says of duplicates; None: its leader did not count them."""
    since_ns, count, is_counted = DUPLICATES.unpack_from(preamble, _DUPLICATES_AT)
    return Duplicates(since_ns, count) if is_counted else None


def callers_of(preamble: bytes | memoryview) -> tuple[Caller, ...]:
    """Return the callers of the record that a preamble was taken from, in the order of their rows."""
    view, (_, _, _, _, _, count, *_) = memoryview(preamble), HEADER.unpack_from(preamble)
    callers, at = [], HEADER_BYTES + count * CALLER.size
    for number in range(count):
        first, rows, attempt, length, in_order, seen = CALLER.unpack_from(view, HEADER_BYTES + number * CALLER.size)
        callers.append(Caller(first, rows, bytes(view[at : at + length]).decode(), seen, attempt, bool(in_order)))
        at += length
    return tuple(callers)
