"""The `Transfer` type, and its encoding as a packed 128-byte record."""

import operator
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Final, SupportsIndex, TypeAlias

from postingengine.common.amounts import AMOUNT_ALL, AMOUNT_MAX, Amount, LedgerName
from postingengine.common.faults import InvalidItem, invalid, wrong_type
from postingengine.common.ids import NO_ID, Id, as_id, new_returned_id
from postingengine.common.metadata import NO_METADATA
from postingengine.common.rows import RECORD, Flag, Kind
from postingengine.common.texts import Record, Reference, is_text, with_texts

_MASK_64: Final = (1 << 64) - 1
TIME_NS_MAX: Final = (1 << 63) - 1
_SECONDS_MIN: Final = 10**8
"""Smallest timestamp that is suspected to be in Unix seconds instead of nanoseconds.

As seconds, it is a date in 1973.
"""
_MILLISECONDS_MIN: Final = 10**11
_MILLISECONDS_MAX: Final = 10**13
"""Upper bound on timestamps that are suspected to be in Unix milliseconds instead of nanoseconds.

As milliseconds, it is a date in 2286.
"""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)

Time: TypeAlias = int | datetime
"""A point in time: an int of nanoseconds since the Unix epoch, or a timezone-aware `datetime`."""
_FLAGS_BYTE_MAX: Final = 0xFF
_REVERSED_TOTAL_MODULUS: Final = (1 << 32) - 1
_OPTION_BITS: Final[dict[int, tuple[int, int]]] = {
    Kind.RELEASE: (Flag.OR_PREVENT.value, Flag.KEEP_REST.value),
    Kind.REVERSE: (Flag.UP_TO_AVAILABLE.value, Flag.BALANCING_CREDIT.value),
    Kind.ADJUST: (Flag.EXPECTS_TOTAL.value, Flag.KEEP_REST.value),
}
"""For some kinds, a flag above the flags byte, and the bit that stands for it in a packed record of that kind."""


@dataclass(frozen=True, slots=True)
class Transfer:
    """An immutable instruction to move an amount from a debit account to a credit account in one ledger.

    `id` defaults to a new id. If the outcome is unknown, post the same `Transfer` again, because its id prevents a
    second payment.
    """

    debit: Id
    """Id of the account that pays. For a reversal, the original transfer's debit account."""
    credit: Id
    """Id of the account that receives. For a reversal, the original transfer's credit account."""
    amount: Amount
    """The amount. An `int` is in minor units; see `Amount` for the other forms."""
    ledger: LedgerName
    """The ledger of both accounts, by number or by code such as "EUR"."""
    kind: Kind = Kind.POST
    """The operation to perform."""
    id: Id = field(default_factory=new_returned_id)
    """The idempotency key. Each id has one permanent outcome."""
    flags: Flag = Flag.NONE
    """Options that change how the transfer is checked or applied."""
    followed: Id = NO_ID
    """Id of the original transfer: the reservation to commit, release or adjust, or the transfer to reverse."""
    reference: Reference = NO_ID
    """Your business key, such as an invoice number. After a read, a text reference is in `reference.text`."""
    code: int = 0
    """Your category or reason for the transfer, 0 to 65535."""
    expires_after_s: int = 0
    """Seconds until a reservation is released automatically. 0 means never for RESERVE, and no change for ADJUST."""
    effective_at: Time = 0
    """The value date; 0 means the booking time."""
    description: str = ""
    """Free text such as the purpose: one line of up to 256 bytes. Only a redaction removes it."""
    metadata: Mapping[str, str] = field(default=NO_METADATA, hash=False)
    """Your own searchable pairs of strings, such as `{"order": "17"}`: up to 20 pairs and 1024 bytes in all."""
    expected_total: Amount | None = None
    """The reservation's current total for an ADJUST, or the total reversed so far for a REVERSE. If the ledger has
    another total, the outcome is TOTAL_DIFFERS."""

    def commit(
        self, amount: Amount = AMOUNT_ALL, *, keep_rest: bool = False, force: bool = False, id: Id | None = None
    ) -> Transfer:
        """Build a COMMIT of this reservation for `amount`, by default all that remains. Nothing is posted yet.

        With `keep_rest`, the remaining amount stays reserved. `force` sets `Flag.FORCE`, and needs an `amount`. `id` is
        the commit's own id, and defaults to a new one.
        """
        return self._build_dependent(Kind.COMMIT, amount, id, Flag.KEEP_REST * keep_rest | Flag.FORCE * force)

    def release(self, *, or_prevent: bool = False, id: Id | None = None) -> Transfer:
        """Build a RELEASE of this reservation. `or_prevent` sets `Flag.OR_PREVENT`. Nothing is posted yet."""
        return self._build_dependent(Kind.RELEASE, 0, id, Flag.OR_PREVENT * or_prevent)

    def adjust(
        self,
        new_amount: Amount,
        *,
        expected_total: Amount | None = None,
        expires_after_s: int = 0,
        force: bool = False,
        id: Id | None = None,
    ) -> Transfer:
        """Build an ADJUST that sets the total of this reservation, and optionally its expiry. Nothing is posted yet."""
        adjustment = self._build_dependent(Kind.ADJUST, new_amount, id, Flag.FORCE * force)
        return replace(adjustment, expires_after_s=expires_after_s, expected_total=expected_total)

    def reverse(self, amount: Amount | None = None, *, up_to_available: bool = False, id: Id | None = None) -> Transfer:
        """Build a REVERSE of this transfer for `amount`. Nothing is posted yet.

        The default is this transfer's stated amount, which is refused after a partial reversal. For a balancing or
        remainder leg, the default is `AMOUNT_ALL`, which reverses everything that is left. `up_to_available` sets
        `Flag.UP_TO_AVAILABLE`.
        """
        if amount is None:
            is_balancing = self.flags & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT | Flag.REMAINDER)
            amount = AMOUNT_ALL if is_balancing else self.amount
        return self._build_dependent(Kind.REVERSE, amount, id, Flag.UP_TO_AVAILABLE * up_to_available)

    def _build_dependent(self, kind: Kind, amount: Amount, id: Id | None, flags: int) -> Transfer:
        return follower(kind, self.id, self.debit, self.credit, amount, self.ledger, id, 0, NO_ID, "", Flag(flags))

    def linked(self) -> Transfer:
        """Return a copy with the LINKED flag, which chains it to the next transfer of a batch."""
        return replace(self, flags=self.flags | Flag.LINKED)


@dataclass(slots=True)
class TransferDraft:
    """A mutable transfer, for building a `Transfer` several times faster than its frozen constructor does.

    The fields must be those of `Transfer`, because `freeze` changes the object's class.
    """

    debit: Id
    credit: Id
    amount: Amount
    ledger: LedgerName
    kind: Kind
    id: Id
    flags: Flag
    followed: Id
    reference: Reference
    code: int
    expires_after_s: int
    effective_at: Time
    description: str
    metadata: Mapping[str, str]
    expected_total: Amount | None = None

    def freeze(self) -> Transfer:
        """Turn this object into a `Transfer`, and return it."""
        self.__class__ = Transfer  # type: ignore[assignment]
        return self  # type: ignore[return-value]


_get_fields: Final = operator.attrgetter(*TransferDraft.__slots__)


def copy_with(transfer: Transfer, **changes: object) -> Transfer:
    """Return a copy of a transfer with some fields changed, several times faster than `dataclasses.replace` does."""
    draft = TransferDraft(*_get_fields(transfer))
    for name, value in changes.items():
        setattr(draft, name, value)
    return draft.freeze()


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
    *,
    metadata: Mapping[str, str] = NO_METADATA,
) -> Transfer:
    """Build a dependent transfer (COMMIT, RELEASE or REVERSE) of the original transfer `followed`."""
    transfer_id = new_returned_id() if id is None else id
    fields = (debit, credit, amount, ledger, kind, transfer_id, flags, followed, reference, code)
    return TransferDraft(*fields, 0, 0, description, metadata).freeze()


def pack_transfer(transfer: Transfer, minor: int, ledger: int | None = None, is_linked: bool = False) -> bytes:
    """Encode a transfer as a 128-byte record, with `minor` as its amount in minor units.

    `ledger` replaces the transfer's ledger, and `is_linked` adds LINKED. An expected total must be in minor units
    already. Raise `InvalidItem` for an invalid field.
    """
    flags, expires_after_s = operator.index(transfer.flags) | is_linked, transfer.expires_after_s
    if transfer.kind in _OPTION_BITS or flags > _FLAGS_BYTE_MAX or transfer.expected_total is not None:
        flags, minor, expires_after_s = _encode_options(transfer, flags, minor)
    return pack(
        transfer.kind,
        transfer.id,
        transfer.debit,
        transfer.credit,
        minor,
        transfer.ledger if ledger is None else ledger,  # type: ignore[arg-type] # `pack` rejects a ledger code.
        transfer.followed,
        transfer.reference,
        transfer.code,
        flags,
        expires_after_s,
        transfer.effective_at,
        transfer.description,
        transfer.metadata,
    )


def _encode_options(transfer: Transfer, flags: int, minor: int) -> tuple[int, int, int]:
    """Return the flags, the amount and the timeout of a record, as `TransferFlag` in transfer.proto describes them."""
    kind, expected, expires_after_s = transfer.kind, transfer.expected_total, transfer.expires_after_s
    if kind == Kind.REVERSE and expires_after_s:
        raise invalid("a reversal has no expiry: leave expires_after_s out", "timeout_s", "TIMEOUT_UNEXPECTED")
    if expected is None:
        if flags & Flag.EXPECTS_TOTAL.value:
            raise invalid("flags has EXPECTS_TOTAL, so expected_total is required", "expected_total")
    elif kind not in (Kind.ADJUST, Kind.REVERSE):
        raise invalid("only an adjustment or a reversal has an expected_total: leave it out", "expected_total")
    elif not isinstance(expected, int) or expected < 0:
        raise invalid(f"expected_total must be a number of minor units; got {expected!r}", "expected_total")
    elif kind == Kind.REVERSE:
        flags, expires_after_s = flags & ~Flag.EXPECTS_TOTAL.value, expected % _REVERSED_TOTAL_MODULUS + 1
    elif max(minor, expected) > _MASK_64:
        problem = f"an adjustment with expected_total needs totals below 2^64; got {max(minor, expected)}"
        raise invalid(f"{problem}: leave expected_total out", "expected_total")
    else:
        flags, minor = flags | Flag.EXPECTS_TOTAL.value, minor | expected << 64
    named_flag, bit = _OPTION_BITS.get(kind, (0, 0))
    if invalid_flags := flags & (bit | ~(_FLAGS_BYTE_MAX | named_flag)):
        problem = f"flags has {Flag(invalid_flags).name or invalid_flags}, which is not valid for this kind of transfer"
        raise invalid(f"{problem}: leave it out", "flags", "FLAG_UNKNOWN")
    return flags ^ (named_flag | bit if flags & named_flag else 0), minor, expires_after_s


def decode_flags(kind: int, flags: int) -> int:
    """Return the bits of `Flag` for the flags byte of a packed record."""
    named_flag, bit = _OPTION_BITS.get(kind, (0, 0))
    return flags ^ (named_flag | bit) if flags & bit else flags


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
    metadata: Mapping[str, str] = NO_METADATA,
) -> bytes:
    """Encode one 128-byte record, with `amount` in minor units. Raise `InvalidItem` for an invalid field."""
    has_metadata = metadata is not NO_METADATA and metadata != NO_METADATA  # `with_texts` rejects other types.
    if description or has_metadata or (reference is not NO_ID and is_text(reference)):
        reference_key, texts = with_texts(reference, description, metadata)
        other_fields = (code, flags, expires_after_s, effective_at)
        return Record(pack(kind, id, debit, credit, amount, ledger, followed, reference_key, *other_fields), texts)
    try:
        return RECORD.pack(
            # Ids that are already bytes skip the conversion, because a call per field would double the cost of a post.
            id if type(id) is bytes and len(id) == 16 else as_id(id, "id"),
            debit if type(debit) is bytes and len(debit) == 16 else as_id(debit, "debit"),
            credit if type(credit) is bytes and len(credit) == 16 else as_id(credit, "credit"),
            amount & _MASK_64,
            amount >> 64,
            followed if followed is NO_ID else as_id(followed, "followed"),
            reference if reference is NO_ID else as_id(reference, "reference"),
            effective_at if effective_at == 0 else time_ns(effective_at, "effective_at"),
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


def time_ns(value: Time, field_name: str) -> int:
    """Convert a time to nanoseconds since the Unix epoch. Raise `InvalidItem` if it is invalid.

    An int that looks like current Unix seconds or milliseconds is rejected, because as nanoseconds it would mean the
    first hours of 1970.
    """
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise invalid(f"{field_name} has no time zone: give it one, such as datetime.UTC", field_name)
        value = (value - _EPOCH) // _MICROSECOND * 1000
    elif not isinstance(value, (int, SupportsIndex)) or isinstance(value, bool):  # A protocol check is slow.
        message = f"{field_name} is a {type(value).__name__}; it must be a datetime or an int of nanoseconds"
        raise wrong_type(message, field_name)
    elif _SECONDS_MIN <= value < _MILLISECONDS_MAX:
        unit = "seconds" if value < _MILLISECONDS_MIN else "milliseconds"
        raise invalid(f"{field_name} is {value}, which looks like {unit}: give nanoseconds, or a datetime", field_name)
    if not 0 <= value <= TIME_NS_MAX:
        message = f"{field_name} is out of range: it must be a time from 1970 to 2262; got {value} ns since 1970"
        raise invalid(message, field_name)
    return value


def _out_of_range(
    amount: int, ledger: int, expires_after_s: int, code: int, flags: int, effective_at: Time
) -> InvalidItem:
    """Build the fault that names the out-of-range field after packing has failed."""
    bounds = (
        ("amount", amount, AMOUNT_MAX),
        ("ledger", ledger, (1 << 32) - 1),
        ("expires_after_s", expires_after_s, (1 << 32) - 1),
        ("code", code, 0xFFFF),
        ("flags", flags, 0xFF),
        ("effective_at", effective_at, TIME_NS_MAX),
    )
    for name, value, maximum in bounds:
        fault = misfit_of(value, name, maximum)
        if fault is not None:
            return fault
    return invalid(
        "a field of the transfer has an invalid type or is out of range: check its ids, amount, ledger, code and flags"
    )


def misfit_of(value: object, name: str, most: int) -> InvalidItem | None:
    """Return the fault for a value that is not an integer from 0 to `most`, or None if the value is valid."""
    if not isinstance(value, int) or isinstance(value, bool):
        hint = ", the ledger's number: see ledgers()" if name == "ledger" else ""
        return wrong_type(f"{name} is a {type(value).__name__}; it must be an int{hint}", name)
    if not 0 <= value <= most:
        return invalid(f"{name} is {value}; it must be from 0 to {most}", name)
    return None
