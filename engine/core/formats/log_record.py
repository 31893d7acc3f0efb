"""The binary format of a log record, which is the batch of rows that Raft replicates as one entry.

Layout, little-endian::

    header   64 bytes; see `HEADER`
    callers  24 bytes each; see `CALLER`
    names    the callers' identities in UTF-8, concatenated in caller order
    padding  zeros up to a multiple of 8, so that the rows are aligned
    marks    192 bytes each (`engine.core.split.marks`); the header counts them as padding
    texts    only in version 20, which has no marks; the header counts them as padding too
    rows     count x 128 bytes (`engine.core.formats.records`)
    extra    a payload that depends on the `RecordKind`

The payload is msgpack for SETTINGS (`engine.core.settings`) and CHANGE (`engine.core.settings_change`).
`engine.core.cross_group.step_record` defines it for STEPS, `engine.core.formats.texts` for TEXTS,
`engine.core.cross_group.id_claims` for CLAIMS, `engine.core.annotations` for ANNOTATIONS, and
`engine.core.payment_log` for PAYMENTS.

The caller table is the only source for these parts of a transfer's history: the caller, the time at which the leader
first saw the request, and the attempt number. The checksum covers all bytes after it.

The last 16 bytes of the header count the retries that the leader answered with a stored outcome since the previous
record, because retries write no rows. No rule reads them, and older engines leave them zero.

The format version also selects the rules, so that a record has the same outcomes on every later engine. Leaders now
write version 23 or 24 for all transfers, account commands and ordinary steps. Older records have these versions:

1. The original rules.
2. An amount of zero passes every limit. A REVERSE can reverse the whole remaining amount. A cross-group transaction
   gets the refusal that a single group would give. A group prepares as much as it can of a transfer whose amount
   another group determines. A limit that fails only because of undecided cross-group amounts puts the transfer in
   doubt, and nothing is stored (`engine.core.cross_group.kernel.in_doubt`). Transit accounts never overflow. A record
   without rows advances the group's time. A reservation that another group decided is booked at that group's time.
3. A cross-group transaction prepares each account's peak need over all legs, not only its final need. Later legs may
   spend what earlier legs return from reservations (`engine.core.cross_group.kernel.prepare`).
4. The rules of version 3, used only for records that set velocity limits. Older engines stop at such a record, because
   they would accept transfers that newer engines refuse (`engine.core.accounts.velocity_limits`).
5. Used only for records with a *measured* step, whose amount the router determined. A RESERVE step prepares that
   amount, even on the credit side of a BALANCING_CREDIT transfer. A bucket keeps enough to cover the deficits of other
   buckets (`engine.core.cross_group.step_record`).
6. Used only for records in which a caller's rows must stay in order. A transfer that depends on an earlier in-doubt
   transfer of that caller is also in doubt (`engine.core.cross_group.kernel.in_doubt`).
7. Used only for records that validate a LIMIT_EXEMPT transfer, because earlier engines would check and count it. The
   rules need not test the version, because earlier leaders refuse the flag and never log it
   (`engine.core.accounts.velocity_limits`).
8. Used only for STEPS records that hold runs and settlements (`engine.core.cross_group.runs`). The caller table lists a
   caller's settled transfers after the record's last row, because they become journal rows too.
9. Used only in groups that have a bucket of a split account. A transfer that depends on an earlier transfer of its
   caller also waits if that transfer found a bucket underfunded. A bucket that cannot cover a full reversal reports
   that, instead of preparing a part. A bucket stores no refusal for a step that was routed without knowledge of the
   split (`engine.core.cross_group.kernel.steps`).
10. Used only for STEPS records with a resolved leg, whose amounts and original's coordinator are part of the plan
    (`engine.core.cross_group.resolved_plan`). The rules need not test the version, because earlier leaders reject the
    digest of such a plan.
11. Used only for records in which a caller's transfers are *tentative*. A tentative transfer that would be refused is
    reported as in doubt instead, and nothing is stored (`engine.core.cross_group.kernel.in_doubt`).
12. Used only for records with marks of split accounts, or with a balancing transfer or an update that may concern a
    bucket. A mark lets the group validate a request against the whole account. Without a mark, a bucket closes no
    account, refuses no lower overdraft, and balances no side without a limit (`engine.core.split.kernel.marks`).
13. Used only for CLAIMS records (`engine.core.cross_group.id_claims`), and in place of version 10. A participant that
    coordinates all originals of an outdated resolved plan stores no refusal (`engine.core.cross_group.resolved_plan`).
14. Used only for records with a balancing leg of a chain or a balancing reservation, which earlier leaders reject
    (`engine.core.cross_group.kernel.variable_legs`), and for STEPS records that prepare a chain. A participant relies
    on the amount that a leg returns from a reservation only if a later leg can use it
    (`engine.core.cross_group.kernel.prepare`). The records that pause or resume a bucket have this version too
    (`engine.service.recall.pauses`).
15. Used only for records that adjust a reservation. The rules need not test the version, because earlier leaders refuse
    that kind of transfer (`engine.core.kernel.adjustments`).
16. Used only for COLD records, which change no rule (`engine.storage.cold.records`).
17. Used only for STEPS records with a step of a chain. An ABORT or RELEASE that names an attempt withdraws it, and
    lets the chain run again. A plan that may be out of date is reported as in doubt instead of being refused
    (`engine.core.cross_group.withdrawal`).
18. Used only for records with an account command that sets controls, which earlier leaders never log
    (`engine.core.accounts.controls`), and for STEPS records with an ABORT whose reason is a block. The coordinator
    replaces that reason with its own refusal if that takes precedence.
19. Used only for records with tagged account settings (`engine.core.formats.tagged_settings`), and for STEPS records
    that take locks (`engine.core.cross_group.balance_locks`) or withdraw a single transfer. All versions obey the
    locks. A split account can be blocked, and BUCKET rows copy its blocks.
20. Used only for combined records, whose parts keep their own versions (`engine.core.formats.combined_record`).
21. Used only in a group that does not own all slots. The group stores nothing for a transfer or an account command
    unless it is on the request's route (`engine.core.kernel.routes`). A BUCKET row can give a bucket its rank.
    A cutover that pins split accounts has this version too (`engine.core.pinned_accounts`). So do all
    records of ordinary steps, because controls wait for prepared legs
    (`engine.core.cross_group.kernel.prepared_legs`). ANNOTATIONS records have this version in every group.
22. Used for steps that carry a time far ahead of the record's. A RESERVE can name a fence, and its prepare then
    counts as later than that fence (`engine.core.cross_group.withdrawal`). If the time of a decision is later than its
    row, the timeouts of its reservations count from the prepare. Records with `UNCLAIMED` transfers have this
    version too, unless they hold only runs. Such a transfer stores nothing under an id that has a claim
    (`engine.core.cross_group.id_claims`). So has a CHANGE that suspends deadlines
    (`engine.core.cross_group.suspended_deadlines`), and every record with a condition. The rules need not test the
    version for conditions, because earlier leaders reject their flags (`engine.core.conditions`).
23. A limit per payment applies to the sum of a chain's legs on one side of an account, instead of to each leg
    (`engine.core.kernel.chain_totals`). A subscription's cursor may have a binding (`engine.core.cursor_bindings`).
    A condition waits only for amounts that could change its result, and locks one side (`engine.core.conditions`).
    Rows may have the options of `engine.core.scheme_options`, and a REMAINDER leg may cap its part of a payment.
24. The rules of version 23. Leaders write it after their group has reached format level 13. PAYMENTS records need it.
    An ANNOTATIONS record also lists the leaves of its copies (`engine.storage.annotations.tables`). A caller can have
    the flags of `engine.core.replanning`, and the ids of a withdrawn prepare are free for a chain and for a single
    transfer alike (`engine.core.cross_group.withdrawal`).
"""

import struct
from collections.abc import Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import xxhash

from engine.core.formats.records import RECORD_BYTES, Words, as_words
from engine.core.replanning import WITHHOLDING_FLAGS

FORMAT_VERSION: Final = 3
IN_DOUBT_RULES: Final = 2
PEAK_NEED_RULES: Final = 3
MEASURED_STEP_RULES: Final = 5
CALL_ORDER_RULES: Final = 6
LIMIT_EXEMPT_RULES: Final = 7
RUN_RULES: Final = 8
BUCKET_RULES: Final = 9
RESOLVED_PLAN_RULES: Final = 10
TENTATIVE_RULES: Final = 11
MARK_RULES: Final = 12
REPLANNING_RULES: Final = 13
VARIABLE_LEG_RULES: Final = 14
ADJUSTMENT_RULES: Final = 15
COLD_HISTORY_RULES: Final = 16
WITHDRAWAL_RULES: Final = 17
CONTROL_RULES: Final = 18
ISOLATION_RULES: Final = 19
ROUTE_RULES: Final = 21
FAR_TIME_RULES: Final = 22
TENANT_RULES: Final = 22
BOOKS_RULES: Final = 22
PAYMENT_RULES: Final = 23
STORED_PAYMENT_RULES: Final = 24
"""The RULES constants are the format versions that changed the rules. The module docstring lists the changes."""
CLAIMS_VERSION: Final = 13
COMBINED_VERSION: Final = 20
PREVIOUS_VERSION: Final = 23
"""The newest version that the previous release can read."""
NEWEST_VERSION: Final = STORED_PAYMENT_RULES
READABLE_VERSIONS: Final = range(1, NEWEST_VERSION + 1)
"""The log record format versions that this engine can read."""

HEADER: Final = struct.Struct("<QHHIQIIIIQ16s")
"""The 64-byte header of a log record.

Its fields are the xxh3-64 checksum of all later bytes, the format version, the kind, the row count, the leader's
timestamp (ns), the caller count, the sizes of names, padding and extra, `PARTS` (0 before version 20) and the
duplicate count.
"""
HEADER_BYTES: Final = 64
VERSION_OFFSET: Final = 8
PARTS: Final = struct.Struct("<HHI")
"""The version of a combined record's local transfers, the version of its steps, and the size of its texts.

A part that is absent has the value 0.
"""
PARTS_OFFSET: Final = 40
_ROW_COUNT: Final = struct.Struct("<I")
_ROW_COUNT_OFFSET: Final = 12
DUPLICATES: Final = struct.Struct("<QII")
"""The layout of the log record header field that counts retried transfers.

It holds the time of the first retry (ns), the count, and 1 if the leader counts retries.
"""
DUPLICATES_NOT_COUNTED: Final = bytes(DUPLICATES.size)
NO_DUPLICATES: Final = DUPLICATES.pack(0, 0, 1)
CALLER: Final = struct.Struct("<IIHHIQ")
"""The binary layout of one entry in a log record's caller table, which says who submitted each range of rows.

Its fields are the first row, the row count, the request's attempt number, the size of the caller's identity, the flags
below, and the time at which the request was first seen (ns UTC).
"""
_FLAGS_OFFSET: Final = 12
IN_ORDER: Final = 1
"""The caller flag, from version 6 on, for rows that must stay in order."""
TENTATIVE: Final = 2
"""The caller flag, from version 11 on, for transfers that must not be refused. It requires `IN_ORDER`."""
UNROUTED: Final = 4
"""The caller flag, from version 21 on, for rows whose sender cannot follow a redirect. It requires `IN_ORDER`."""
UNCLAIMED: Final = 8
"""The caller flag, from version 22 on and in runs, for transfers that must not take an id that has a claim."""
NO_ORDERED_RANGES: Final[Words] = np.empty((0, 3), np.uint64)

if HEADER.size != HEADER_BYTES:
    raise AssertionError("a log record's header must be 64 bytes")


class RecordKind(IntEnum):
    """The type of a log record. This format is replicated: append members, and never renumber them."""

    EVENTS = 1
    """Transfers and account commands, in order. A record without rows only expires the reservations that are due."""
    SETTINGS = 2
    """Replaces the replicated settings. The first record of every group (genesis) has this kind."""
    STEPS = 3
    """Steps of cross-group transactions. `extra` holds the payload of `engine.core.cross_group.step_record`."""
    CHANGE = 4
    """Changes one replicated setting. A redundant or invalid change has no effect. Older engines stop at this kind."""
    TEXTS = 5
    """Carries the descriptions and reference texts that later rows refer to. Older engines stop at this kind."""
    CLAIMS = 6
    """Binds ids to the transfers that may use them (`engine.core.cross_group.id_claims`). Older engines stop at this
    kind.
    """
    COLD = 7
    """Records that history is in cold storage, or brings a part of it back. Older engines stop at this kind."""
    ANNOTATIONS = 8
    """Annotates or redacts stored transfers (`engine.core.annotations`). Older engines stop at this kind."""
    PAYMENTS = 9
    """Stores the terms and plans of payments (`engine.core.payment_log`). It needs version 24."""


_EVENTS: Final = int(RecordKind.EVENTS)
_STEPS: Final = int(RecordKind.STEPS)
_COPIED_BYTES_MAX: Final = 4096
CACHED_CALLERS_MAX: Final = 256
_pack_word: Final = struct.Struct("<Q").pack
_KINDS: Final = {int(kind): kind for kind in RecordKind}
_UNKNOWN_VERSION: Final = f"log record format {{}} is unknown to this engine, which reads up to {READABLE_VERSIONS[-1]}"
_UNKNOWN_KIND: Final = "log records of kind {} are unknown to this engine: upgrade this server"


class Caller(NamedTuple):
    """The caller that submitted one contiguous range of a log record's rows."""

    first_row: int
    rows: int
    identity: str
    first_seen_ns: int
    attempt: int = 1
    is_in_order: bool = False
    """Whether the caller's transfers must stay in order, even if an earlier one has to wait for a cross-group
    decision.
    """
    is_tentative: bool = False
    """Whether a transfer that would be refused is left without an outcome. It requires `is_in_order`."""
    is_unrouted: bool = False
    """Whether the transfers after a redirected transfer are left without outcomes too. It requires `is_in_order`."""
    has_unclaimed_ids: bool = False
    """Whether a transfer is left without an outcome if its id has a claim (`engine.core.cross_group.id_claims`)."""
    plan_flags: int = 0
    """The caller's `WITHHOLDING_FLAGS`."""


class LogRecord(NamedTuple):
    """A decoded log record. `rows` is a read-only view of the encoded bytes."""

    kind: RecordKind
    timestamp_ns: int
    rows: Words
    extra: bytes
    preamble: bytes
    """The bytes before the rows: header, callers, and marks or texts. The journal renumbers the callers of runs."""
    version: int = FORMAT_VERSION
    """The format version that selects the rules. In a combined record, it is that of the first rows."""

    @property
    def callers(self) -> tuple[Caller, ...]:
        """The clients that submitted the log record's transfers and account commands.

        They are decoded on demand, because applying a record does not need them.
        """
        return read_callers(self.preamble)

    @property
    def ordered_ranges(self) -> Words:
        """The ranges of the log record's transfers that must be applied in the order in which their caller sent them.

        Each of the `r` ranges holds the first row, the row count and the caller's flags. Shape (r, 3).
        """
        if self.version < CALL_ORDER_RULES:
            return NO_ORDERED_RANGES
        ranges = list_ordered_ranges(self.preamble)
        return np.array(ranges, np.uint64) if ranges else NO_ORDERED_RANGES


class LogRecordDamaged(ValueError):
    """Raised if bytes are corrupt, or are not a log record of a known version."""


def encode_log_record(
    kind: RecordKind,
    rows: bytes | memoryview | Sequence[memoryview],
    *,
    timestamp_ns: int,
    callers: list[Caller],
    extra: bytes = b"",
    version: int = FORMAT_VERSION,
    duplicates: bytes = DUPLICATES_NOT_COUNTED,
    marks: bytes = b"",
) -> bytes:
    """Encode a log record from packed 128-byte transfers or account commands.

    `rows` may come in several pieces. `duplicates` is the count of retried transfers, packed with `DUPLICATES`.
    `marks` holds encoded account marks, which need format version 12.
    """
    row_pieces = (rows,) if isinstance(rows, (bytes, bytearray, memoryview)) else rows
    table, names = bytearray(), bytearray()
    for first_row, count, identity, first_seen_ns, attempt, in_order, tentative, unrouted, unclaimed, plan in callers:
        name = identity.encode()
        names += name
        flags = IN_ORDER * in_order | TENTATIVE * tentative | UNROUTED * unrouted | UNCLAIMED * unclaimed | plan
        table += CALLER.pack(first_row, count, min(attempt, 0xFFFF), len(name), flags, first_seen_ns)
    padding = -(len(table) + len(names)) % 8
    header = HEADER.pack(
        0,
        version,
        kind,
        sum(map(len, row_pieces)) // RECORD_BYTES,
        timestamp_ns,
        len(callers),
        len(names),
        padding + len(marks),
        len(extra),
        0,
        duplicates,
    )
    preamble = header[8:] + table + names + bytes(padding) + marks
    checksum = xxhash.xxh3_64(preamble)
    # The parts are hashed separately, because joining them first would copy the rows twice.
    for row_piece in row_pieces:
        checksum.update(row_piece)
    checksum.update(extra)
    return b"".join((checksum.intdigest().to_bytes(8, "little"), preamble, *row_pieces, extra))


def encode_single_transfer(
    row: bytes,
    identity: str,
    attempt: int,
    time_ns: int,
    duplicates: bytes,
    version: int = FORMAT_VERSION,
    flags: int = 0,
) -> bytes:
    """Return the same bytes as `encode_log_record`, for an EVENTS record of one transfer that is first seen now."""
    head, middle, caller, name = _encode_fixed_fields(version, _EVENTS, 0, identity, attempt, flags)
    time_bytes = _pack_word(time_ns)
    body = b"".join((head, time_bytes, middle, duplicates, caller, time_bytes, name, row))
    return _pack_word(xxhash.xxh3_64_intdigest(body)) + body


def encode_single_step(
    row: bytes, payload: bytes, caller: tuple[str, int, int], time_ns: int, version: int, duplicates: bytes
) -> bytes:
    """Return the same bytes as `encode_log_record`, for a STEPS record of one transfer.

    `caller` holds the caller's identity, its attempt number and the time at which the step was first seen.
    """
    identity, attempt, first_seen_ns = caller
    head, middle, entry, name = _encode_fixed_fields(version, _STEPS, len(payload), identity, attempt)
    body = b"".join(
        (head, _pack_word(time_ns), middle, duplicates, entry, _pack_word(first_seen_ns), name, row, payload)
    )
    return _pack_word(xxhash.xxh3_64_intdigest(body)) + body


@lru_cache(CACHED_CALLERS_MAX)
def _encode_fixed_fields(
    version: int, kind: int, extra_bytes: int, identity: str, attempt: int, flags: int = 0
) -> tuple[bytes, bytes, bytes, bytes]:
    """Encode the parts that all of one caller's records with a single row have in common.

    They are the header's fields before and after the timestamp, the caller's entry without its time, and the padded
    name.
    """
    name = identity.encode()
    padding = -len(name) % 8
    header = HEADER.pack(0, version, kind, 1, 0, 1, len(name), padding, extra_bytes, 0, NO_DUPLICATES)
    entry = CALLER.pack(0, 1, min(attempt, 0xFFFF), len(name), flags, 0)
    return header[8:16], header[24 : -len(NO_DUPLICATES)], entry[:-8], name + bytes(padding)


def decode_log_record(data: bytes | bytearray | memoryview) -> LogRecord:
    """Decode a log record and verify its checksum. Raises `LogRecordDamaged` if the bytes are invalid."""
    # Slicing a few bytes is faster than slicing a view.
    view = data if isinstance(data, bytes) and len(data) <= _COPIED_BYTES_MAX else memoryview(data)
    if len(view) < HEADER_BYTES:
        raise LogRecordDamaged(f"a log record of {len(view)} bytes is shorter than its header of {HEADER_BYTES} bytes")
    checksum, version, kind, row_count, timestamp_ns, caller_count, names_bytes, padding, extra_bytes, _, _ = (
        HEADER.unpack_from(view)
    )
    if version not in READABLE_VERSIONS:
        raise LogRecordDamaged(_UNKNOWN_VERSION.format(version))
    names_offset = HEADER_BYTES + caller_count * CALLER.size
    rows_offset = names_offset + names_bytes + padding
    extra_offset = rows_offset + row_count * RECORD_BYTES
    if extra_offset + extra_bytes != len(view):
        raise LogRecordDamaged(
            f"a log record has {len(view)} bytes, but its header specifies {extra_offset + extra_bytes}"
        )
    if xxhash.xxh3_64_intdigest(view[8:]) != checksum:
        raise LogRecordDamaged("a log record's checksum does not match its bytes")
    record_kind = _KINDS.get(kind)  # A dict lookup is faster than calling the enum.
    if record_kind is None:
        raise LogRecordDamaged(_UNKNOWN_KIND.format(kind))
    if version == COMBINED_VERSION:
        transfer_rules, step_rules, _ = read_parts(view)
        version = transfer_rules or step_rules
    return LogRecord(
        record_kind,
        timestamp_ns,
        as_words(view[rows_offset:extra_offset]) if row_count else np.empty((0, 16), np.uint64),
        bytes(view[extra_offset:]),
        bytes(view[:rows_offset]),
        version,
    )


def read_record_kind(preamble: bytes | memoryview) -> RecordKind:
    """Return the kind of a log record, read from its encoded header.

    Raises `LogRecordDamaged` if this engine does not know the version or kind.
    """
    _, version, kind, *_ = HEADER.unpack_from(preamble)
    if version not in READABLE_VERSIONS:
        raise LogRecordDamaged(_UNKNOWN_VERSION.format(version))
    if kind not in _KINDS:
        raise LogRecordDamaged(_UNKNOWN_KIND.format(kind))
    return _KINDS[kind]


def read_format_version(preamble: bytes | memoryview) -> int:
    """Return the format version of a log record, read from its encoded header."""
    return int(HEADER.unpack_from(preamble)[1])


def read_parts(preamble: bytes | memoryview) -> tuple[int, int, int]:
    """Return the fields of `PARTS` for an EVENTS or STEPS record of any version."""
    _, version, kind = HEADER.unpack_from(preamble)[:3]
    if version == COMBINED_VERSION:
        return PARTS.unpack_from(preamble, PARTS_OFFSET)
    return version * (kind == _EVENTS), version * (kind == _STEPS), 0


def list_ordered_ranges(preamble: bytes) -> list[tuple[int, int, int]]:
    """Return the first row, the row count and the flags of each caller whose flags the kernel reads."""
    return list_flagged_ranges(preamble, IN_ORDER | WITHHOLDING_FLAGS)


def list_flagged_ranges(preamble: bytes, flag: int) -> list[tuple[int, int, int]]:
    """Return the first row, the row count and the flags of each caller that has `flag`."""
    table = preamble[HEADER_BYTES : HEADER_BYTES + HEADER.unpack_from(preamble)[5] * CALLER.size]
    if not table[_FLAGS_OFFSET :: CALLER.size].strip(b"\0"):
        return []
    return [(first_row, count, flags) for first_row, count, _, _, flags, _ in CALLER.iter_unpack(table) if flags & flag]


def read_encoded_marks(preamble: bytes) -> bytes:
    """Return the account marks of a log record, which are stored at the end of its preamble."""
    marks_bytes = 0 if preamble[VERSION_OFFSET] == COMBINED_VERSION else HEADER.unpack_from(preamble)[7] // 8 * 8
    return preamble[len(preamble) - marks_bytes :]


def renumber_caller_rows(preamble: bytes, row_count: int, is_skipped: npt.NDArray[np.bool_] | None) -> bytes:
    """Return the preamble of a record of runs, changed to describe the `row_count` rows that it left in the journal.

    Each of those rows can then be attributed to its caller. `is_skipped` marks the transfers that left no row, or is
    None if there are none. The checksum stays that of the log record.
    """
    renumbered = bytearray(preamble)
    _ROW_COUNT.pack_into(renumbered, _ROW_COUNT_OFFSET, row_count)
    if is_skipped is not None:
        caller_count = HEADER.unpack_from(preamble)[5]
        words = np.frombuffer(renumbered, "<u4", caller_count * CALLER.size // 4, HEADER_BYTES)
        table = words.reshape(caller_count, CALLER.size // 4)
        stored_before = np.concatenate(([0], np.cumsum(~is_skipped)))
        starts = stored_before.take(table[:, 0], mode="clip")
        table[:, 1] = stored_before.take(table[:, 0] + table[:, 1], mode="clip") - starts
        table[:, 0] = starts
    return bytes(renumbered)


def read_callers(preamble: bytes | memoryview) -> tuple[Caller, ...]:
    """Decode the table that says which client submitted each range of a log record's rows, in row order."""
    view, (_, _, _, _, _, caller_count, *_) = memoryview(preamble), HEADER.unpack_from(preamble)
    callers, name_offset = [], HEADER_BYTES + caller_count * CALLER.size
    for caller_index in range(caller_count):
        first_row, row_count, attempt, name_bytes, flags, first_seen_ns = CALLER.unpack_from(
            view, HEADER_BYTES + caller_index * CALLER.size
        )
        callers.append(
            Caller(
                first_row,
                row_count,
                bytes(view[name_offset : name_offset + name_bytes]).decode(),
                first_seen_ns,
                attempt,
                bool(flags & IN_ORDER),
                bool(flags & TENTATIVE),
                bool(flags & UNROUTED),
                bool(flags & UNCLAIMED),
                flags & WITHHOLDING_FLAGS,
            )
        )
        name_offset += name_bytes
    return tuple(callers)
