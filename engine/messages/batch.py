"""Parses a batch of transfers from a request, without decoding the records of a packed batch.

`engine.rpc.wire.post_requests` decodes the usual packed requests. Other messages fall back to the generated class,
which also detects malformed input.
"""

from collections.abc import Callable
from typing import Final

import msgspec
import numpy as np
from google.protobuf.message import DecodeError

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.formats.records import RECORD_BYTES, RECORD_WORDS, Words
from engine.messages.message_codec import transfers_to_rows
from engine.messages.texts import Texts, attach_packed_texts
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, unreadable
from engine.rpc.wire.post_requests import SINGLE_RECORD_PREFIX, decode_packed_request, decode_single_attempt
from postingengine.v1.posting_service_pb2 import PostTransfersRequest

_SINGLE_RECORD_OFFSET: Final = len(SINGLE_RECORD_PREFIX)
_WORD: Final = np.dtype("<u8")
ATTEMPT_MAX: Final = 65535
BALANCES_TRANSFERS_MAX: Final = 1000
"""The most transfers whose balances one call may request, because each costs reads of two statements."""
SHARED_BATCH_GRACE_S: Final = 0.05
"""Minimum time for which finished transfers wait for delayed ones before a partial response is sent.

This applies to a shared batch, whose transfers are independent of each other.
"""
SHARED_BATCH_WAIT_S: Final = 0.25
"""How long a batch of independent transfers waits for its first outcome if a group is unresponsive."""


class Batch(msgspec.Struct, frozen=True):
    """A parsed PostTransfers request: the transfer rows and the request's options."""

    words: Words
    """The batch's `n` transfers as 128-byte rows of sixteen 64-bit words, shape (n, 16).

    The array is C-contiguous. Unless `is_in_place` is true, it is also aligned, writable and owned by this batch.
    """
    is_packed: bool
    """Whether the request sent its transfers as packed 128-byte records, in which case the response is packed too."""
    attempt: int
    faults: list[Fault]
    """The errors of protobuf transfers that could not be converted to 128-byte rows, by ascending batch index.

    The rows of these transfers are zero except for the LINKED flag.
    """
    is_shared: bool = False
    """Whether the batch's transfers are independent, so that a delayed one must not hold up the others' response."""
    texts: Texts = {}
    """The text references and descriptions that belong to the batch's transfers."""
    with_balances: bool = False
    """Whether the caller wants the accounts' balances after each transfer."""
    is_in_place: bool = False
    """Whether the transfers were left in the request."""
    has_strict_order: bool = False
    """Whether every account must see its transfers in the order of the batch."""


def read_batch(data: bytes, *, stays_in_place: Callable[[Words], bool] | None = None) -> Batch:
    """Parse a serialized `PostTransfersRequest`. Raises `CallFailed` (INVALID_ARGUMENT).

    Packed transfers that `stays_in_place` accepts are left in `data`, where they may be read-only and unaligned
    (`REQUEST_ROWS_TYPE`). That suits a router, because it copies them into the requests for their groups anyway.
    """
    if attempt := decode_single_attempt(data):
        rows = np.frombuffer(data, _WORD, RECORD_WORDS, _SINGLE_RECORD_OFFSET).reshape(1, RECORD_WORDS).copy()
        return Batch(rows, True, attempt, [])
    if (fields := decode_packed_request(data)) is None:
        return _parse_with_generated_class(data)
    packed, attempt, is_shared = fields
    rows = _view_packed(packed)
    if stays_in_place is not None and stays_in_place(rows):
        return Batch(rows, True, clamp_attempt(attempt), [], is_shared, is_in_place=True)
    return Batch(_make_writable(rows), True, clamp_attempt(attempt), [], is_shared)


def batch_from_request(request: PostTransfersRequest) -> Batch:
    """Convert a decoded `PostTransfersRequest` to a batch. Raises `CallFailed` (INVALID_ARGUMENT)."""
    if request.packed and request.transfers:
        raise CallFailed(
            invalid(
                Reason.BATCH_BOTH_FORMS,
                "a batch must not have both typed items and `packed` bytes: send only one form",
                field="transfers",
            )
        )
    if request.with_balances and (request.packed or len(request.transfers) > BALANCES_TRANSFERS_MAX):
        message = (
            f"with_balances is allowed for at most {BALANCES_TRANSFERS_MAX} typed transfers; post this batch without"
            " it, and then call GetTransferBalances"
        )
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="with_balances"))
    if request.strict_order and request.shared:
        message = "strict_order cannot be combined with `shared`, whose transfers are independent: set only one of them"
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="strict_order"))
    attempt, is_strict = clamp_attempt(request.attempt), request.strict_order
    if request.packed:
        rows = _make_writable(_view_packed(request.packed))
        texts = attach_packed_texts(rows, request.texts) if request.texts else {}
        return Batch(rows, True, attempt, [], request.shared, texts, has_strict_order=is_strict)
    require_count(len(request.transfers), "transfers")
    texts = Texts()
    rows, faults = transfers_to_rows(request.transfers, texts)
    return Batch(rows, False, attempt, faults, request.shared, texts, request.with_balances, has_strict_order=is_strict)


def _view_packed(packed: bytes | memoryview) -> Words:
    """View packed 128-byte transfer records as 64-bit words, shape (n, 16).

    Raises `CallFailed` if there are no records, too many records or a partial record.
    """
    size = len(packed)
    records = size // RECORD_BYTES
    if size % RECORD_BYTES:
        message = f"packed has {size} bytes, which is not a multiple of {RECORD_BYTES}, the size of one record"
        raise CallFailed(invalid(Reason.BATCH_LENGTH_ODD, message, field="packed"))
    require_count(records, "packed")
    return np.frombuffer(packed, _WORD).reshape(records, RECORD_WORDS)


def _make_writable(rows: Words) -> Words:
    """Return `rows` as a writable and aligned array, which is a copy only if necessary."""
    # A protobuf field can start at any address, unless the binary transport aligned it.
    return rows if rows.flags.aligned and rows.flags.writeable else rows.copy()


def require_count(items: int, field: str) -> None:
    """Raise `CallFailed` unless a request has from 1 to `BATCH_TRANSFERS_MAX` items."""
    if items == 0:
        raise CallFailed(invalid(Reason.BATCH_EMPTY, f"{field} is empty; send at least one item", field=field))
    if items > BATCH_TRANSFERS_MAX:
        message = f"{field} has {items} items, more than {BATCH_TRANSFERS_MAX}; split it into several requests"
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message, field=field))


def clamp_attempt(attempt: int) -> int:
    """Clamp a request's retry attempt number to the valid range. Zero (an absent field) means the first attempt."""
    if 1 <= attempt <= ATTEMPT_MAX:
        return attempt
    return ATTEMPT_MAX if attempt else 1


def _parse_with_generated_class(data: bytes) -> Batch:
    try:
        request = PostTransfersRequest.FromString(data)
    except DecodeError as error:
        raise CallFailed(unreadable("PostTransfersRequest")) from error
    return batch_from_request(request)
