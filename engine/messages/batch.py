"""Parses and validates the batch of transfers in a request, without decoding the records of a packed batch.

`engine.rpc.wire.posts` decodes the usual packed requests. Other messages fall back to the generated class,
which also detects malformed input.
"""

from collections.abc import Callable
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.checks.validation import fault_text, faults_of
from engine.core.formats.records import LAST_WORD, RECORD_BYTES, RECORD_WORDS, REFERENCE, Flag, Kind, Words
from engine.core.formats.texts import OPAQUE_MARK, find_text_keys
from engine.core.routing.batch_routing import has_account_commands
from engine.messages.message_codec import transfers_to_rows
from engine.messages.texts import TextRefused, Texts, attach_packed_texts, refuse_opaque_reference
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, parse_request
from engine.rpc.wire.posts import decode_packed_request
from postingengine.v1.posting_service_pb2 import PostTransfersRequest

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
    plan_flags: int = 0
    """The bits of `engine.core.replanning.PlanFlag`. Only the server of a payment sets them."""


def read_batch(
    data: bytes, *, stays_in_place: Callable[[Words], bool] | None = None, has_final_keys: bool = False
) -> Batch:
    """Parse a serialized `PostTransfersRequest`. Raises `CallFailed` (INVALID_ARGUMENT).

    Packed transfers that `stays_in_place` accepts are left in `data`, where they may be read-only and unaligned
    (`REQUEST_ROWS_TYPE`). That suits a router, because it copies them into the requests for their groups anyway.
    `has_final_keys` means that a router has chosen the keys of the texts (`engine.messages.opaque_keys`).
    """
    batch = _decode_batch(data, stays_in_place, has_final_keys)
    return batch if has_final_keys else refuse_opaque_references(batch)


def refuse_opaque_references(batch: Batch) -> Batch:
    """Give a fault to each row whose reference could name the texts of another caller's transfer."""
    if OPAQUE_MARK not in batch.words[:, REFERENCE : REFERENCE + 2].tobytes():
        return batch
    rows, faults = batch.words.copy(), list(batch.faults)
    for item, key in find_text_keys(rows).items():
        try:
            if key not in batch.texts:
                refuse_opaque_reference(key)
        except TextRefused as error:
            faults.append(invalid(Reason.TEXT_INVALID, str(error), field=error.field, item=item))
            rows[item, :LAST_WORD], rows[item, LAST_WORD] = 0, rows[item, LAST_WORD] & _LINKED
    faults.sort(key=lambda fault: fault.item or 0)
    return msgspec.structs.replace(batch, words=rows, faults=faults, is_in_place=False)


def _decode_batch(data: bytes, stays_in_place: Callable[[Words], bool] | None, has_final_keys: bool) -> Batch:
    if (fields := decode_packed_request(data)) is None:
        return batch_from_request(parse_request(PostTransfersRequest, data), has_final_keys=has_final_keys)
    packed, attempt, is_shared = fields
    rows = _view_packed(packed)
    if stays_in_place is not None and stays_in_place(rows):
        return Batch(rows, True, clamp_attempt(attempt), [], is_shared, is_in_place=True)
    return Batch(_make_writable(rows), True, clamp_attempt(attempt), [], is_shared)


def batch_from_request(request: PostTransfersRequest, *, has_final_keys: bool = False) -> Batch:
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
        texts = attach_packed_texts(rows, request.texts, has_final_keys=has_final_keys) if request.texts else {}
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


# The checks of single items, which need no ledger state.

_COMMAND_KINDS = np.uint64((0x100 - Kind.CREATE_ACCOUNT) << 16)
"""Bit mask that detects account commands in the final 64-bit word of a 128-byte row.

It covers the bits of the kind field that are set only for commands (CREATE_ACCOUNT, 64, and above) and never for
transfers.
"""
_WITHOUT_KIND = ~np.uint64(0xFF << 16)
_LINKED: Final = np.uint64(Flag.LINKED << 24)


def find_item_faults(rows: Words, unreadable: list[Fault]) -> list[Fault]:
    """Validate a batch of 128-byte transfer or command rows, and return a fault per invalid row in batch order.

    `rows` has shape (n, 16). `unreadable` holds the faults of items that could not be converted to rows, or that this
    group cannot accept. These faults take precedence. An item that could not be converted also invalidates the rest of
    its linked chain.
    """
    codes = faults_of(rows)
    if len(codes) == 1 and not codes.item(0):
        return unreadable
    (items,) = codes.nonzero()
    if not items.size:
        return unreadable
    faults_by_item = {int(item): _build_item_fault(codes, int(item)) for item in items} | {
        fault.item or 0: fault for fault in unreadable
    }
    return [faults_by_item[item] for item in sorted(faults_by_item)]


def spread_over_chains(rows: Words, mask: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Extend a boolean mask over `n` transfers so that marking one transfer marks its whole linked chain.

    `mask` has shape (n,), and `rows` has shape (n, 16).
    """
    if not mask.any():
        return mask
    kind_words = rows[:, LAST_WORD]
    links_to_next = ((kind_words & _LINKED) != 0) & ((kind_words & _COMMAND_KINDS) == 0)
    chain_numbers = np.concatenate(([0], np.cumsum(~links_to_next[:-1])))
    extended_mask: npt.NDArray[np.bool_] = np.isin(chain_numbers, chain_numbers[mask])
    return extended_mask


def refuse_commands(rows: Words) -> None:
    """Make validation reject any account command in a batch of transfers, by clearing its kind field in place.

    Account commands must use their own RPCs, which require their own roles.
    """
    if has_account_commands(rows):
        rows[rows[:, LAST_WORD] & _COMMAND_KINDS != 0, LAST_WORD] &= _WITHOUT_KIND


def _build_item_fault(codes: npt.NDArray[np.uint16], item: int) -> Fault:
    reason, field, message = fault_text(int(codes[item]))
    return invalid(reason, message, field=field, item=item)
