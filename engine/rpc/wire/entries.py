"""Encodes statement lines as protobuf messages, without building each message field by field."""

import struct
from collections.abc import Callable
from functools import lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.amount_arrays import subtract_amounts
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import Kind, Words
from engine.rpc.wire.fields import encode_field_header, encode_varint
from postingengine.v1.posting_service_pb2 import ListEntriesResponse
from postingengine.v1.statement_pb2 import Entry, EntrySide
from postingengine.v1.transfer_pb2 import TransferKind

_ROW: Final = struct.Struct("<16s16s16sQQ16s16sQQI4xHB5x")
"""A journal row's id, accounts, amount, original, reference, value date, time, ledger, code and kind."""
_FIXED_FIELDS: Final = struct.Struct("<2s16s 3sQcQ 3sQcQ 2s16s cQ cQ c")
"""The tags and values of Entry's fields 1, 4, 5, 6, 11 and 12, and the tag of field 14."""
_REFERENCE_HEADER: Final = encode_field_header(Entry.REFERENCE_FIELD_NUMBER, len(NO_ID))
_FOLLOWED_HEADER: Final = encode_field_header(Entry.FOLLOWED_FIELD_NUMBER, len(NO_ID))
_REVERSE: Final = int(Kind.REVERSE)


def encode_entries(
    rows: Words,
    positions: npt.NDArray[np.uint64],
    debited: npt.NDArray[np.bool_],
    posted: Words,
    group_at: Callable[[int], int],
) -> ListEntriesResponse:
    """Return a response with the entries of these journal rows, shape (n, 16), without texts.

    `posted` holds the account's debits and credits after each entry, shape (n, 4). `group_at` returns the group that
    logged a position.
    """
    balances, parts = subtract_amounts(posted[:, 2:], posted[:, :2]).tolist(), list[bytes]()
    lines = zip(_ROW.iter_unpack(rows.tobytes()), positions.tolist(), debited.tolist(), balances, strict=True)
    for row, position, is_debit, (balance_low, balance_high) in lines:
        transfer_id, debit, credit, low, high, followed, reference, value_ns, booked_ns, ledger, code, kind = row
        entry = _FIXED_FIELDS.pack(
            b"\x0a\x10", transfer_id,
            b"\x22\x12\x09", low, b"\x11", high,
            b"\x2a\x12\x09", balance_low, b"\x11", balance_high,
            b"\x32\x10", credit if is_debit != (kind == _REVERSE) else debit,
            b"\x59", booked_ns,
            b"\x61", value_ns or booked_ns,
            b"\x70",
        )  # fmt: skip
        entry += encode_varint(position) + _encode_common_fields(kind, is_debit, ledger, code, group_at(position))
        if reference != NO_ID:
            entry += _REFERENCE_HEADER + reference
        if followed != NO_ID:
            entry += _FOLLOWED_HEADER + followed
        parts += _encode_entry_header(len(entry)), entry
    return ListEntriesResponse.FromString(b"".join(parts))


@lru_cache(1024)
def _encode_common_fields(kind: int, is_debit: int, ledger: int, code: int, group: int) -> bytes:
    side = EntrySide.ENTRY_SIDE_DEBIT if is_debit else EntrySide.ENTRY_SIDE_CREDIT
    return Entry(kind=TransferKind.Name(kind), side=side, ledger=ledger, code=code, group=group).SerializeToString()


@lru_cache(256)
def _encode_entry_header(size: int) -> bytes:
    return encode_field_header(ListEntriesResponse.ENTRIES_FIELD_NUMBER, size)
