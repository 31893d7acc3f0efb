"""Converts protobuf transfers to the engine's 128-byte rows.

It handles one item at a time, so it suits interactive use and low rates. `engine.messages.account_codec` shares its
checks.
"""

from collections.abc import Callable, Container, Sequence
from typing import Final, TypeAlias

import numpy as np

from engine.core.bounds import CODE_MAX, ID_BYTES
from engine.core.formats.record_objects import NO_ID, RECORD_STRUCT
from engine.core.formats.records import RECORD_BYTES, Flag, Kind, Words, as_words
from engine.core.formats.texts import NO_BLOCK_REASONS, BlockReasons, is_opaque_key
from engine.core.scheme_options import NAMED_FLAG_BITS, NamedFlag, encode_reversed_total
from engine.messages.texts import TextRefused, Texts, register_item_texts
from engine.rpc.faults import Fault, Reason, invalid
from postingengine.common.amounts import int128, unsigned
from postingengine.v1.account_pb2 import Account
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag
from postingengine.v1.types_pb2 import Int128

KIND_MAX: Final = 0xFF
_FLAGS_BYTE_MAX: Final = 0xFF
_RESERVE: Final = int(Kind.RESERVE)
_REVERSE: Final = int(Kind.REVERSE)
_TRANSFER_FLAGS: Final = frozenset(TransferFlag.values())
_MetadataKeys: TypeAlias = dict[tuple[bytes, str, str, frozenset[tuple[str, str]]], bytes]
"""The reference field of the rows with a reference, a text reference, a description and metadata."""


class UnencodableField(Exception):
    """Raised when a field of a transfer or account command cannot be encoded in its 128-byte record."""

    def __init__(self, reason: Reason, field: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.field = field


def transfers_to_rows(transfers: Sequence[Transfer], texts: Texts) -> tuple[Words, list[Fault]]:
    """Convert `n` protobuf transfers to 128-byte rows, and return the rows with a fault per unconvertible transfer.

    The rows have shape (n, 16). Descriptions and text references are added to `texts`.
    """
    keys = _MetadataKeys()
    return items_to_rows(transfers, lambda transfer: _encode_transfer(transfer, texts, keys), _linked_flag)


def encode_transfers(transfers: Sequence[Transfer], texts: Texts) -> bytes:
    """Return the packed rows of a few transfers, and add their texts to `texts`. Raises `UnencodableField`."""
    keys = _MetadataKeys()
    return b"".join([_encode_transfer(transfer, texts, keys) for transfer in transfers])


def ids_to_words(ids: Sequence[bytes]) -> Words:
    """Convert 16-byte ids to pairs of 64-bit words, shape (n, 2)."""
    return np.frombuffer(b"".join(ids), "<u8").reshape(len(ids), 2).astype(np.uint64)


def encode_available(amount: int) -> Int128:
    """Encode an available amount, capped at 2^127 - 1 because a balance plus an overdraft limit can exceed that."""
    return int128(min(amount, (1 << 127) - 1))


def id_or_empty(identity: bytes) -> bytes:
    """Return an id as a protobuf field value, which is empty for the all-zero id."""
    return b"" if identity == NO_ID else identity


def items_to_rows[Item](
    items: Sequence[Item], encode_item: Callable[[Item], bytes], fallback_flags: Callable[[Item], int]
) -> tuple[Words, list[Fault]]:
    """Encode `n` items as rows of shape (n, 16). An item that raises `UnencodableField` gets a fault."""
    row_bytes, faults = bytearray(len(items) * RECORD_BYTES), list[Fault]()
    for index, item in enumerate(items):
        try:
            record = encode_item(item)
        except UnencodableField as error:
            faults.append(invalid(error.reason, str(error), field=error.field, item=index))
            record = RECORD_STRUCT.pack(
                NO_ID, NO_ID, NO_ID, 0, 0, NO_ID, NO_ID, 0, 0, 0, 0, 0, 0, fallback_flags(item), 0, 0
            )
        row_bytes[index * RECORD_BYTES : (index + 1) * RECORD_BYTES] = record
    return as_words(row_bytes), faults


def _encode_metadata_reference(transfer: Transfer, texts: Texts, keys: _MetadataKeys) -> bytes:
    """Do the work of `encode_reference` once for all legs of a payment, because checking metadata is slow."""
    fields = transfer.reference, transfer.reference_text, transfer.description, frozenset(transfer.metadata.items())
    if (key := keys.get(fields)) is None:
        key = keys[fields] = encode_reference(transfer, texts)
    return key


def _encode_transfer(transfer: Transfer, texts: Texts, keys: _MetadataKeys) -> bytes:
    amount, kind = transfer.amount, transfer.kind
    flags, high, timeout_s = encode_flags(transfer.flags, _TRANSFER_FLAGS), amount.high, transfer.timeout_s
    if kind > _RESERVE or flags > _FLAGS_BYTE_MAX or transfer.HasField("expected_total"):
        flags, high, timeout_s = _encode_options(transfer, flags)
    return RECORD_STRUCT.pack(
        require_id(transfer.id, "id"),
        require_id(transfer.debit_account, "debit_account"),
        require_id(transfer.credit_account, "credit_account"),
        amount.low,
        high,
        optional_id(transfer.followed, "followed"),
        _encode_metadata_reference(transfer, texts, keys) if transfer.metadata else encode_reference(transfer, texts),
        transfer.effective_at,
        0,
        transfer.ledger,
        timeout_s,
        require_at_most(transfer.code, CODE_MAX, "code"),
        require_at_most(kind, KIND_MAX, "kind"),
        flags,
        0,
        0,
    )


def _encode_options(transfer: Transfer, flags: int) -> tuple[int, int, int]:
    """Return the flags, the upper word of the amount and the timeout of a row (`engine.core.scheme_options`)."""
    kind, high, timeout_s, bits = transfer.kind, transfer.amount.high, transfer.timeout_s, flags & _FLAGS_BYTE_MAX
    for named_flag in NamedFlag:
        bit = NAMED_FLAG_BITS.get((kind, named_flag))
        if flags & (named_flag if bit is None else bit):
            name = named_flag.name if bit is None else Flag(bit).name
            message = f"flag {name} is not valid for this kind of transfer: leave it out"
            raise UnencodableField(Reason.FLAGS_INVALID, "flags", message)
        bits |= bit if bit and flags & named_flag else 0
    if transfer.HasField("expected_total") != bool(flags & NamedFlag.EXPECTS_TOTAL):
        message = "expected_total and the flag EXPECTS_TOTAL belong together: set both or neither"
        raise UnencodableField(Reason.FLAGS_INVALID, "expected_total", message)
    if kind == _REVERSE and timeout_s:
        raise UnencodableField(Reason.VALUE_OUT_OF_RANGE, "timeout_s", "a REVERSE has no timeout: leave it zero")
    if not flags & NamedFlag.EXPECTS_TOTAL:
        return bits, high, timeout_s
    if kind == _REVERSE:
        return bits, high, encode_reversed_total(unsigned(transfer.expected_total))
    if high or transfer.expected_total.high:
        largest = max(unsigned(transfer.amount), unsigned(transfer.expected_total))
        message = f"an ADJUST with expected_total needs totals below 2^64; got {largest}: leave expected_total out"
        raise UnencodableField(Reason.VALUE_OUT_OF_RANGE, "expected_total", message)
    return bits, transfer.expected_total.low, timeout_s


def _linked_flag(transfer: Transfer) -> int:
    """Return the LINKED flag if a transfer has it, or else 0.

    An invalid transfer keeps this flag, so that its own chain fails with it and neighboring chains do not.
    """
    return int(Flag.LINKED) if TransferFlag.TRANSFER_FLAG_LINKED in transfer.flags else 0


def encode_reference(item: Transfer | Account, texts: Texts, reasons: BlockReasons = NO_BLOCK_REASONS) -> bytes:
    """Return the reference field of an item's row, and add the item's texts to `texts`."""
    reference = optional_id(item.reference, "reference")
    has_texts = item.reference_text or item.description or item.metadata or reasons[0] or reasons[1]
    if not (has_texts or is_opaque_key(reference)):
        return reference
    try:
        return register_item_texts(reference, item, texts, reasons)
    except TextRefused as error:
        raise UnencodableField(Reason.TEXT_INVALID, error.field, str(error)) from error


def require_id(value: bytes, field: str) -> bytes:
    """Return an id if it has 16 bytes."""
    if len(value) != ID_BYTES:
        raise UnencodableField(
            Reason.ID_LENGTH_INVALID, field, f"{field} must be {ID_BYTES} bytes; got {len(value)} bytes"
        )
    return value


def optional_id(value: bytes, field: str) -> bytes:
    """Return an id of 16 bytes, or zeros for an empty field."""
    return require_id(value, field) if value else NO_ID


def require_at_most(value: int, maximum: int, field: str) -> int:
    """Return a number if it is from 0 to `maximum`."""
    if not 0 <= value <= maximum:
        raise UnencodableField(Reason.VALUE_OUT_OF_RANGE, field, f"{field} is {value}; it must be from 0 to {maximum}")
    return value


def encode_flags(flags: Sequence[int], known_flags: Container[int]) -> int:
    """Return the bits of a list of distinct, known flags."""
    bits = 0
    for flag in flags[:]:  # Iterating over a protobuf list is slower than copying it.
        if flag and (flag not in known_flags or flag & bits):
            message = f"flag {flag} is unknown, or set twice: list each known flag at most once"
            raise UnencodableField(Reason.FLAGS_INVALID, "flags", message)
        bits |= flag
    return bits
