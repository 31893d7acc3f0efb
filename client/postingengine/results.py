"""Result types for writes. A refusal is a result like any other, not an exception."""

import struct
import uuid
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, overload

from postingengine.common.amounts import AMOUNT_ALL
from postingengine.common.faults import Fault
from postingengine.common.id_bytes import IdBytes
from postingengine.common.rows import RECORD_BYTES, Flag, Kind
from postingengine.shared import Extended
from postingengine.v1.outcomes import Outcome

PACKED_RESULT: Final = struct.Struct("<QQHHI")
"""Layout of a packed 24-byte result: position, timestamp, outcome, flags, group."""
_OUTCOME_OFFSET: Final = 16
"""Offset of the outcome's low byte in a packed result."""
NO_POSITION: Final = (1 << 64) - 1
REPLAYED: Final = 1
IN_FLIGHT: Final = 2
TOOK_EFFECT_MAX: Final = 9
CONFLICT_MIN: Final = 10
CONFLICT_MAX: Final = 39

MOVED_BYTES: Final = 16
UNREPORTED: Final = AMOUNT_ALL
"""The amount in `packed_moved` of a transfer whose group stopped responding right after the outcome."""
_AMOUNT_KIND_AND_FLAGS: Final = struct.Struct("<48xQQ58xBB")
_STATED_KINDS: Final = frozenset({Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.REVERSE, Kind.ADJUST})
_STATED_FLAGS: Final = int(Flag.LINKED | Flag.FORCE | Flag.KEEP_REST | Flag.LATE | Flag.LIMIT_EXEMPT)
"""The flags that have no influence on the amount."""

OUTCOMES: Final = {member.value: member for member in Outcome}


class _Result(NamedTuple):
    """The tuple fields of `Result`."""

    id: IdBytes
    """The request's id as 16 bytes.

    It compares equal to its `uuid.UUID`, but use `uuid` as a key in a dict of UUIDs.
    """
    outcome: Outcome
    """Whether the request took effect, or why it was refused."""
    timestamp: int
    """Booking time in nanoseconds since the Unix epoch."""
    group: int
    """The group that stored the outcome."""
    journal_position: int
    """Position of the outcome in the journal of `group`, or 2^64-1 if nothing was stored. Prefer `position`."""
    result_flags: int
    """Bit flags from which the properties `replayed` (1) and `in_flight` (2) are read."""


class Result(Extended, _Result):
    """The permanent outcome of a transfer or account request. A retry with the same id returns the same outcome.

    The amount and the balances are attributes outside the tuple, because programs unpack the tuple.
    """

    moved: int | None = None
    """For a transfer, the minor units that it moved, reserved or released; 0 if it was refused.
    For an adjustment, it is the reservation's new total.

    It is None if the request does not determine the amount and the engine did not report it, as older engines do not.
    """
    debit_balance: int | None = None
    """With `balances=True`, the debit account's posted balance right after this transfer, in minor units.

    Reserved amounts are not deducted. It is None if the transfer was refused, or if `balances_fault` is set.
    """
    credit_balance: int | None = None
    """With `balances=True`, the credit account's posted balance right after this transfer, like `debit_balance`."""
    balances_fault: Fault | None = None
    """The reason that requested balances are missing, such as a missing role. It does not affect the outcome."""

    @property
    def posted(self) -> bool:
        """Whether the request took effect. This is also True for a successful reservation or account request."""
        return 1 <= self.outcome <= TOOK_EFFECT_MAX

    @property
    def reserved(self) -> bool:
        """Whether this is a successful reservation. Always False in the results of `post_batch`."""
        return False

    @property
    def refused(self) -> bool:
        """Whether the request was refused. Test `conflict` first, because the id's first use may have moved money.

        `outcome` gives the reason, and a retry with this id gives the same reason.
        """
        return not self.posted

    @property
    def conflict(self) -> bool:
        """Whether the id was already used for a request with different fields, which is a bug in the caller."""
        return CONFLICT_MIN <= self.outcome <= CONFLICT_MAX

    @property
    def replayed(self) -> bool:
        """Whether this is the stored outcome of an earlier, identical request. Nothing was applied again."""
        return bool(self.result_flags & REPLAYED)

    @property
    def in_flight(self) -> bool:
        """Whether the debit side still shows the amount as reserved. Only older engines set this flag."""
        return bool(self.result_flags & IN_FLIGHT)

    @property
    def position(self) -> int | None:
        """The gapless position in the group's journal, or None if nothing was stored, as for a conflict."""
        return None if self.journal_position == NO_POSITION else self.journal_position

    @property
    def uuid(self) -> uuid.UUID:
        """The id as a `uuid.UUID`, for looking up data that you keyed by `new_id()`."""
        return uuid.UUID(bytes=self.id)

    def __repr__(self) -> str:
        """Show the outcome, the id as a UUID, the journal position and any flags."""
        marks = [name for name in ("replayed", "in_flight") if getattr(self, name)]
        location = [f"group={self.group}", f"position={self.position}"]
        outcome = "RESERVED" if self.reserved else self.outcome.name
        return f"Result({', '.join([outcome, f'id={self.uuid}', *location, *marks])})"


class Reserved(Result):
    """The result of a successful reservation. Its outcome is POSTED, as for every transfer that takes effect."""

    @property
    def reserved(self) -> bool:
        """Always True, because the amount was reserved."""
        return True


def result_of(id: bytes, position: int, timestamp: int, outcome: int, flags: int, group: int) -> Result:
    """Build a `Result` from an id and the fields of a packed result."""
    fields = IdBytes(id), OUTCOMES.get(outcome) or Outcome(outcome), timestamp, group, position, flags
    return tuple.__new__(Result, fields)  # This skips the Python-level constructor of the named tuple.


def as_reserved(result: Result) -> Reserved:
    """Return the result of a successful reservation as `Reserved`."""
    reserved = tuple.__new__(Reserved, result)
    reserved.__dict__.update(result.__dict__)
    return reserved


def read_moved(packed_moved: bytes, index: int) -> int:
    """Return one transfer's amount from `PostTransfersResponse.packed_moved`, which may be `UNREPORTED`."""
    return int.from_bytes(packed_moved[index * MOVED_BYTES : (index + 1) * MOVED_BYTES], "little")


def stated_amount(record: bytes | bytearray, offset: int = 0) -> int | None:
    """Return what the packed transfer at `offset` moves if it takes effect, or None if only the engine knows."""
    low, high, kind, flags = _AMOUNT_KIND_AND_FLAGS.unpack_from(record, offset)
    amount: int = low if kind == Kind.ADJUST and flags & Flag.KEEP_REST else low | high << 64  # See `EXPECTS_TOTAL`.
    return None if kind not in _STATED_KINDS or flags & ~_STATED_FLAGS or amount == AMOUNT_ALL else amount


def list_rows_without_outcome(packed: bytes) -> list[int]:
    """Return the indexes of the packed results that have no outcome."""
    if 0 not in packed[_OUTCOME_OFFSET :: PACKED_RESULT.size]:
        return []
    return [row for row, (_, _, outcome, _, _) in enumerate(PACKED_RESULT.iter_unpack(packed)) if not outcome]


def require_answers(packed: bytes, faults: int) -> None:
    """Raise ValueError if an item of a batch response has neither an outcome nor an error, because its caller would
    never get a result.
    """
    missing_count = packed[_OUTCOME_OFFSET :: PACKED_RESULT.size].count(0)
    if missing_count > faults:
        missing_count = sum(not outcome for _, _, outcome, _, _ in PACKED_RESULT.iter_unpack(packed))
    if missing_count > faults:
        raise ValueError(
            f"the server's response is invalid: {missing_count - faults} items have neither an outcome nor a fault; "
            "they may have taken effect, so retry with the same ids, and report this as a bug"
        )


class BatchResults(Sequence[Result | Fault]):
    """The results of a batch call, in request order: a `Result` per item, or a `Fault` if the item has no outcome.

    Results are decoded on access, so a bulk caller that reads only `packed` creates no objects.
    """

    def __init__(
        self, ids: Sequence[bytes], packed: bytes, faults: dict[int, Fault], packed_moved: bytes = b""
    ) -> None:
        self._ids, self._packed_moved = ids, packed_moved
        self._kept: dict[int, Result] = {}
        self.packed = packed
        """24 bytes per item: position 8, timestamp 8, outcome 2, flags 2, group 4. The outcome is 0 for a fault."""
        self.faults = faults
        """The faults of the items without an outcome, by index."""

    def __len__(self) -> int:
        """Return the number of items."""
        return len(self._ids)

    @overload
    def __getitem__(self, index: int) -> Result | Fault: ...

    @overload
    def __getitem__(self, index: slice) -> list[Result | Fault]: ...

    def __getitem__(self, index: int | slice) -> Result | Fault | list[Result | Fault]:
        """Return the result or fault of one item, or a list of them for a slice."""
        if isinstance(index, slice):
            return [self._result_or_fault(position) for position in range(*index.indices(len(self)))]
        return self._result_or_fault(range(len(self))[index])

    def __iter__(self) -> Iterator[Result | Fault]:
        """Iterate over the results and faults in request order."""
        return (self._result_or_fault(index) for index in range(len(self)))

    def outcomes(self) -> Iterator[Outcome | None]:
        """Yield each item's outcome; None for a fault."""
        for _, _, outcome, _, _ in PACKED_RESULT.iter_unpack(self.packed):
            yield OUTCOMES.get(outcome) or Outcome(outcome) if outcome else None

    def results(self) -> list[Result]:
        """Return a `Result` for every item, or raise the first fault if any item has no outcome.

        A fault with an unknown outcome takes precedence, and its `ids` lists every id in the batch that must be
        retried.
        """
        faults = [self.faults[index] for index in sorted(self.faults)]
        unknown_outcome_faults = [fault for fault in faults if fault.outcome_unknown]
        if unknown_outcome_faults:
            first_fault, ids = unknown_outcome_faults[0], [id for fault in unknown_outcome_faults for id in fault.ids]
            raise type(first_fault)(first_fault.told, outcome_unknown=True, attempts=first_fault.attempts, ids=ids)
        if faults:
            raise faults[0]
        return [self._result(index) for index in range(len(self))]

    def _result_or_fault(self, index: int) -> Result | Fault:
        return self.faults.get(index) or self._result(index)

    def _result(self, index: int) -> Result:
        if index in self._kept:
            return self._kept[index]
        result = result_of(self._ids[index], *PACKED_RESULT.unpack_from(self.packed, index * PACKED_RESULT.size))
        if isinstance(self._ids, PackedIds):  # The items are transfers.
            moved = read_moved(self._packed_moved, index) if self._packed_moved else UNREPORTED
            if moved != UNREPORTED:
                result.moved = moved
            else:
                result.moved = stated_amount(self._ids.records, index * RECORD_BYTES) if result.posted else 0
        return result

    def _keep_results(self) -> list[Result]:
        """Decode the results now and return the same objects from then on, so that balances can be added to them."""
        self._kept = {index: self._result(index) for index in range(len(self)) if index not in self.faults}
        return [*self._kept.values()]


class PackedIds(Sequence[bytes]):
    """A lazy sequence of the ids in a buffer of packed records."""

    def __init__(self, packed: bytes | bytearray, record_bytes: int) -> None:
        self.records, self._record_bytes = packed, record_bytes

    def __len__(self) -> int:
        """Return the number of items."""
        return len(self.records) // self._record_bytes

    @overload
    def __getitem__(self, index: int) -> bytes: ...

    @overload
    def __getitem__(self, index: slice) -> list[bytes]: ...

    def __getitem__(self, index: int | slice) -> bytes | list[bytes]:
        """Return the id of one record, or a list of ids for a slice."""
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        start = range(len(self))[index] * self._record_bytes
        return bytes(self.records[start : start + 16])


def results_of_chain(answers: Sequence[Result | BaseException]) -> list[Result]:
    """Return the results of a chain of linked transfers.

    If any of them failed with an error, raise an error instead, preferring one that names an invalid field.
    """
    faults = [answer for answer in answers if isinstance(answer, BaseException)]
    if faults:
        first_fault = next((fault for fault in faults if isinstance(fault, Fault) and fault.field), faults[0])
        if isinstance(first_fault, Fault):
            first_fault.ids = tuple(id for fault in faults if isinstance(fault, Fault) for id in fault.ids)
        try:
            raise first_fault
        finally:
            # The traceback refers to this frame. Under overload, a reference cycle per failed chain would keep the
            # garbage collector so busy that further chains time out.
            del answers, faults, first_fault
    return [answer for answer in answers if isinstance(answer, Result)]
