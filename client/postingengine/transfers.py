"""Transfers as upstream services make them, and the 128 bytes that carry one."""

import struct
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import IntEnum, IntFlag
from typing import Final, SupportsIndex, TypeAlias

from postingengine.amounts import AMOUNT_ALL, AMOUNT_MAX, Amount, LedgerName
from postingengine.faults import InvalidItem, each, invalid, wrong_type
from postingengine.ids import NO_ID, Id, as_id, new_returned_id
from postingengine.shared import read_when_shorter
from postingengine.texts import Record, Reference, is_text, with_texts

RECORD: Final = struct.Struct("<16s16s16sQQ16s16sQQIIHBBI")
"""id, debit, credit, amount low, high, followed, reference, effective_at, 0, ledger, timeout_s, code, kind, flags."""
EVENT_RECORD: Final = struct.Struct("<16s16s16sQQ16s16sQQIIHBBHH")
"""The same as the journal has it: with the time of booking, the outcome and the number within the chain."""
RECORD_BYTES: Final = 128
REFERENCE_AT: Final = 80
FLAGS_AT: Final = 123
"""The offsets of the reference and of the flags byte in a record."""
BATCH_TRANSFERS_MAX: Final = 8190

_MASK_64: Final = (1 << 64) - 1
_TIME_NS_MAX: Final = (1 << 63) - 1
_SECONDS_MIN: Final = 10**8
"""Seconds since 1970 of a time in 1973."""
_MILLISECONDS_MIN: Final = 10**11
_MILLISECONDS_MAX: Final = 10**13
"""Milliseconds since 1970 of a time in 2286."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)

Time: TypeAlias = int | datetime
"""An int counts nanoseconds since 1970, UTC; a `datetime` must know its time zone."""


class Kind(IntEnum):
    """What a transfer does."""

    POST = 1
    RESERVE = 2
    COMMIT = 3
    RELEASE = 4
    REVERSE = 5


class Flag(IntFlag):
    """Flags of a transfer."""

    NONE = 0
    LINKED = 1
    """This transfer and the next transfer of the same call are legs of one chain. `post_chain` sets the flag. It is
    invalid on the last transfer of a call."""
    BALANCING_DEBIT = 2
    """Move what is available on the debit account, up to the amount."""
    BALANCING_CREDIT = 4
    FORCE = 8
    """Skip limits and nothing else."""
    KEEP_REST = 16
    """COMMIT only: what is left stays reserved and allows further commits."""
    LATE = 32
    """Book it in the open business day even if `effective_at` lies in a closed one."""
    LIMIT_EXEMPT = 64
    """POST only, for the bank's own fees and interest: payment, day and month limits neither check nor count it."""


_LINKED: Final = int(Flag.LINKED)
"""A plain int, because arithmetic on an `IntFlag` is too slow for every post."""


@read_when_shorter
@dataclass(frozen=True, slots=True)
class Transfer:
    """One immutable instruction that moves an amount from a debit account to a credit account of one ledger.

    A new id is made where none is given: keep it, and ask again with it whenever the outcome is unknown.
    """

    debit: Id
    credit: Id
    amount: Amount
    ledger: LedgerName
    kind: Kind = Kind.POST
    id: Id = field(default_factory=new_returned_id)
    flags: Flag = Flag.NONE
    followed: Id = NO_ID
    """Followers only: the reservation to commit or release, or the transfer to reverse."""
    reference: Reference = NO_ID
    """The business key; of a transfer that was read, `reference.text` is its text."""
    code: int = 0
    """Chart of accounts, or the reason, 0 to 65535."""
    expires_after_s: int = 0
    """RESERVE only: seconds until what is left is released by itself; 0: never."""
    effective_at: Time = 0
    """The business date; 0: when the engine books it."""
    description: str = ""
    """For people to read: payee, purpose. One line of up to 256 bytes."""

    def commit(self, amount: Amount = AMOUNT_ALL, *, keep_rest: bool = False, id: Id | None = None) -> "Transfer":
        """Return the COMMIT of this reservation: of an amount up to what is left of it; of all that is left."""
        return self._followed_by(Kind.COMMIT, amount, id, Flag.KEEP_REST if keep_rest else Flag.NONE)

    def release(self, *, id: Id | None = None) -> "Transfer":
        """Return the RELEASE of what is left of this reservation."""
        return self._followed_by(Kind.RELEASE, 0, id)

    def reverse(self, amount: Amount | None = None, *, id: Id | None = None) -> "Transfer":
        """Return the REVERSE of this transfer: of an amount of it; of the whole, or of what a balancing one moved."""
        whole = AMOUNT_ALL if self.flags & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) else self.amount
        return self._followed_by(Kind.REVERSE, whole if amount is None else amount, id)

    def _followed_by(self, kind: Kind, amount: Amount, id: Id | None, flags: Flag = Flag.NONE) -> "Transfer":
        return Transfer(
            self.debit,
            self.credit,
            amount,
            self.ledger,
            kind,
            new_returned_id() if id is None else id,
            flags,
            followed=self.id,
        )

    def linked(self) -> "Transfer":
        """Return this transfer as a leg of a chain that goes on."""
        return replace(self, flags=self.flags | Flag.LINKED)


def follower(
    kind: Kind,
    followed: Id,
    debit: Id,
    credit: Id,
    amount: Amount,
    ledger: LedgerName,
    id: Id | None,
    code: int,
    reference: Reference,
    description: str,
    flags: Flag = Flag.NONE,
) -> Transfer:
    """Return a COMMIT, RELEASE or REVERSE; a new id is made where none is given."""
    new = new_returned_id() if id is None else id
    return Transfer(debit, credit, amount, ledger, kind, new, flags, followed, reference, code, description=description)


def pack_transfer(transfer: Transfer, minor: int) -> bytes:
    """Return the record of a transfer whose amount is `minor` units; raises `InvalidItem` naming the field."""
    return pack(
        transfer.kind,
        transfer.id,
        transfer.debit,
        transfer.credit,
        minor,
        transfer.ledger,  # type: ignore[arg-type] # else it says so
        transfer.followed,
        transfer.reference,
        transfer.code,
        transfer.flags,
        transfer.expires_after_s,
        transfer.effective_at,
        transfer.description,
    )


def pack(
    kind: int,
    id: Id,
    debit: Id,
    credit: Id,
    amount: int,
    ledger: int,
    followed: Id = NO_ID,
    reference: Reference = NO_ID,
    code: int = 0,
    flags: int = 0,
    expires_after_s: int = 0,
    effective_at: Time = 0,
    description: str = "",
) -> bytes:
    """Return one record, 128 bytes, `amount` in minor units; raises `InvalidItem` naming the field."""
    if description or (reference is not NO_ID and is_text(reference)):
        name, texts = with_texts(reference, description)
        rest = (code, flags, expires_after_s, effective_at)
        return Record(pack(kind, id, debit, credit, amount, ledger, followed, name, *rest), texts)
    try:
        return RECORD.pack(
            # A call per field would double the cost of a post: ids that are bytes already pass at once.
            id if type(id) is bytes and len(id) == 16 else as_id(id, "id"),
            debit if type(debit) is bytes and len(debit) == 16 else as_id(debit, "debit"),
            credit if type(credit) is bytes and len(credit) == 16 else as_id(credit, "credit"),
            amount & _MASK_64,
            amount >> 64,
            followed if followed is NO_ID else as_id(followed, "followed"),
            reference if reference is NO_ID else as_id(reference, "reference"),  # type: ignore[arg-type]
            effective_at if effective_at == 0 else time_ns(effective_at, "effective_at", is_of_old=True),
            0,
            ledger,
            expires_after_s,
            code,
            kind,
            flags,
            0,
        )
    except struct.error:
        raise _out_of_range(amount, ledger, expires_after_s, code, flags, effective_at) from None


def chain_records(legs: Sequence[Transfer], minors: Sequence[int]) -> list[bytes]:
    """Return the records of one chain, all but the last leg LINKED, with these amounts in minor units."""
    if not 1 <= len(legs) <= BATCH_TRANSFERS_MAX:
        raise invalid(f"a chain has 1 to {BATCH_TRANSFERS_MAX} legs, not {len(legs)}", reason="CHAIN_TOO_LONG")
    linked = [*(leg.linked() for leg in legs[:-1]), legs[-1]]
    return each(pack_transfer, linked, minors)


def require_chain_end(record: bytes, item: int) -> None:
    """Raise `InvalidItem` if the last record of a call, at index `item`, has the LINKED flag.

    The client merges concurrent calls into one batch, where the flag would link this record to another call's transfer.
    The engine cannot detect that, because a batch does not mark where each call ends.
    """
    if record[FLAGS_AT] & _LINKED:
        fault = invalid(
            "flags has LINKED on the last transfer of the call, so the chain has no end and nothing was sent: "
            "remove the flag, and pass all legs of a chain to one post_chain call",
            "flags",
            "CHAIN_OPEN",
        )
        fault.of_item(item)
        raise fault


def chain_of(packed: bytes | bytearray, row: int) -> range:
    """Return the rows of the chain that a row of packed records is a leg of."""
    first, last, rows = row, row, len(packed) // RECORD_BYTES
    while first > 0 and _is_linked(packed, first - 1):
        first -= 1
    while last + 1 < rows and _is_linked(packed, last):
        last += 1
    return range(first, last + 1)


def _is_linked(packed: bytes | bytearray, row: int) -> bool:
    return bool(packed[row * RECORD_BYTES + FLAGS_AT] & Flag.LINKED)


def time_ns(value: Time, field_name: str, *, is_of_old: bool = False) -> int:
    """Return a time as nanoseconds since 1970, UTC; raises `InvalidItem` naming the field.

    Seconds and milliseconds of today would be the first hours of 1970: to mean these, give a `datetime`. `is_of_old`:
    for what has always taken them, and must go on: who asked for a payment so has to ask for it so again.
    """
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise invalid(f"{field_name} has no time zone: give it one, such as datetime.UTC", field_name)
        value = (value - _EPOCH) // _MICROSECOND * 1000
    elif not isinstance(value, SupportsIndex) or isinstance(value, bool):
        words = f"{field_name} is a {type(value).__name__}; it may be a datetime or an int of nanoseconds"
        raise wrong_type(words, field_name)
    elif _SECONDS_MIN <= value < _MILLISECONDS_MAX:
        unit = "seconds" if value < _MILLISECONDS_MIN else "milliseconds"
        if not is_of_old:
            words = f"{field_name} is {value}, which looks like {unit}: give nanoseconds, or a datetime"
            raise invalid(words, field_name)
        words = f"{field_name} looks like {unit}, and is read as nanoseconds, in 1970: give those, or a datetime"
        warnings.warn(words, RuntimeWarning, stacklevel=2)
    if not 0 <= value <= _TIME_NS_MAX:
        raise invalid(f"{field_name} is out of range: 1970 to 2262", field_name)
    return value


def _out_of_range(
    amount: int, ledger: int, expires_after_s: int, code: int, flags: int, effective_at: Time
) -> InvalidItem:
    """Say which field does not fit; only asked once one does not."""
    bounds = (
        ("amount", amount, AMOUNT_MAX),
        ("ledger", ledger, (1 << 32) - 1),
        ("expires_after_s", expires_after_s, (1 << 32) - 1),
        ("code", code, 0xFFFF),
        ("flags", flags, 0xFF),
        ("effective_at", effective_at, _TIME_NS_MAX),
    )
    for name, value, most in bounds:
        misfit = misfit_of(value, name, most)
        if misfit is not None:
            return misfit
    return invalid("a field does not fit the record")


def misfit_of(value: object, name: str, most: int) -> InvalidItem | None:
    """Say what keeps a value out of the field of a whole number from 0 to `most`; None if nothing does."""
    if not isinstance(value, int) or isinstance(value, bool):
        what = ", the ledger's number: see ledgers()" if name == "ledger" else ""
        return wrong_type(f"{name} is a {type(value).__name__}; it must be an int{what}", name)
    if not 0 <= value <= most:
        return invalid(f"{name} is {value}; it may be 0 to {most}", name)
    return None
