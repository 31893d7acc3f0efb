"""A group's responses to protocol steps, as arrays and as bytes. Each response is the state of one transaction.

The encoding is little-endian, format version 1::

    header        16 bytes: version u16, zero u16, responses u32, amounts u32, reservations u32
    responses     48 bytes each, `STEP_RESPONSE`, in the order of the steps
    amounts       40 bytes each, `STEP_AMOUNT` with the leg's index in `row`. Present only for legs whose prepared
                  or decided amount differs from the request, or that return part of a reservation.
    reservations  40 bytes each, `STEP_RESERVATION`, for states that are HELD. Omitted right after DECIDE or HOLD,
                  when each of the group's reservations still has its full amount.
    transactions  encoded as in `plan`. Present only if the transaction on record differs from the step's.

The last three sections are in the order of the responses. The fast paths read the arrays directly, and `read_replies`
builds a `TransactionState` for the driver.
"""

import struct
from collections.abc import Iterable, Sequence
from itertools import accumulate, islice, pairwise
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.compiler.jit import entry
from engine.core.cross_group.plan import (
    PlannedTransaction,
    decode_transaction,
    encode_transaction,
)
from engine.core.cross_group.states import (
    REFUSED_STATES,
    ReservationState,
    State,
    TransactionState,
    initial_reservations,
)
from engine.core.cross_group.step_record import (
    AMOUNT_LAYOUT,
    PAYLOAD_HEADER,
    STEP_AMOUNT,
    U16_COLUMN,
    U32_COLUMN,
    join_tables,
)
from engine.core.formats.words import LOW_64_BITS
from engine.core.outcomes import Outcome

STEP_RESPONSES_VERSION: Final = 1

STEP_RESPONSE: Final = np.dtype(
    [
        ("state", "u1"),
        ("flags", "u1"),
        ("reason", "<u2"),
        ("leg", "<u2"),
        ("holds", "<u2"),
        ("position", "<u8"),
        ("timestamp", "<u8"),
        ("digest", "V16"),
        ("amounts", "<u4"),
        ("chain_bytes", "<u4"),
    ]
)
"""The dtype of a group's 48-byte response to one two-phase commit step.

- `state` is a `State`, and NONE if the group has no state.
- `flags` combines `ON_RECORD`, `OTHER_TRANSACTION`, `SHORT` and `IN_DOUBT`.
- `reason` and `leg` describe a refusal or an underfunded bucket.
- `position` and `timestamp` belong to the state's first journal row.
- `digest` is the hash that identifies the logged transaction.
- `holds`, `amounts` and `chain_bytes` count this response's entries, or bytes, in the later sections.

A coordinator reports a fence as the state NONE with the reason WITHDRAWN and the fence in `timestamp`, so that
drivers of earlier releases see no outcome (`engine.core.cross_group.withdrawal`).
"""

STEP_RESERVATION: Final = np.dtype(
    [
        ("leg", "<u2"),
        ("state", "u1"),
        ("zero", "u1"),
        ("zero_2", "<u4"),
        ("rest_low", "<u8"),
        ("rest_high", "<u8"),
        ("expired_low", "<u8"),
        ("expired_high", "<u8"),
    ]
)
"""The dtype of one 40-byte entry that encodes the `ReservationState` of a RESERVE leg."""

ON_RECORD: Final = 1
"""Response flag: the two-phase commit step changed nothing, and the group had logged the reported state before."""
OTHER_TRANSACTION: Final = 2
"""Response flag: the group has logged a different transaction, and the response includes its encoding.

There are three cases. The logged transaction has the same id, but other transfers or other groups. Or it shares the id
of one leg. Or it contains the transfer to commit, release or reverse, in groups that the request did not expect.
"""
SHORT: Final = 4
"""Response flag: this group's bucket of a split account cannot cover `leg`, although other buckets might.

Nothing was logged and the state is NONE. `reason` is the refusal to log if the whole account proves to have too little.
"""
IN_DOUBT: Final = 8
"""Response flag: whether `reason` applies to `leg` depends on open transactions, so the driver must retry.

Nothing was logged and the state is NONE. The reason CHAIN_ABORTED means that the chain's plan may be out of date.
"""

_HEADER: Final = struct.Struct("<HHIII")
_COUNT_FIELDS: Final = ("amounts", "holds", "chain_bytes")
"""The fields in which a response counts its share of each later section."""


class StepResponsesDecodeError(ValueError):
    """Raised if bytes are not encoded responses to two-phase commit steps in a known format version."""


class StepResponses(NamedTuple):
    """A group's responses to a sequence of two-phase commit steps, as arrays."""

    entries: npt.NDArray[np.void]
    """One response for each of the `s` two-phase commit steps, shape (s,), dtype `STEP_RESPONSE`."""
    amounts: npt.NDArray[np.void]
    """One entry per leg whose amount differs from the request or that returns reserved money.

    The entries are in the order of the responses, with dtype `STEP_AMOUNT`.
    """
    reservations: npt.NDArray[np.void]
    """The states of the callers' reservations that the responses report, in their order, dtype `STEP_RESERVATION`."""
    transactions: bytes
    """The encoded transactions of the responses that have `OTHER_TRANSACTION` set, concatenated in order."""


def encode_step_responses(responses: StepResponses) -> bytes:
    """Encode a group's responses to two-phase commit steps for sending."""
    entries, amounts, reservations, transactions = responses
    header = _HEADER.pack(STEP_RESPONSES_VERSION, 0, len(entries), len(amounts), len(reservations))
    return b"".join((header, entries.tobytes(), amounts.tobytes(), reservations.tobytes(), transactions))


def decode_step_responses(data: bytes | memoryview) -> StepResponses:
    """Decode a group's responses to two-phase commit steps as read-only views.

    Raises `StepResponsesDecodeError` if the bytes are invalid.
    """
    if len(data) < _HEADER.size:
        raise StepResponsesDecodeError(
            f"the responses to two-phase commit commands are truncated: their {len(data)} bytes are shorter than "
            f"their header of {_HEADER.size} bytes"
        )
    version, _, count, amounts, reservations = _HEADER.unpack_from(data)
    if version != STEP_RESPONSES_VERSION:
        raise StepResponsesDecodeError(
            f"cross-group responses of format {version} are unknown to this engine, which reads format "
            f"{STEP_RESPONSES_VERSION}, so the sender may run a newer release"
        )
    amounts_offset = _HEADER.size + count * STEP_RESPONSE.itemsize
    reservations_offset = amounts_offset + amounts * STEP_AMOUNT.itemsize
    transactions_offset = reservations_offset + reservations * STEP_RESERVATION.itemsize
    if transactions_offset > len(data):
        raise StepResponsesDecodeError(
            f"the responses to two-phase commit commands are truncated: {count} responses need {transactions_offset} "
            f"bytes; got {len(data)}"
        )
    responses = StepResponses(
        np.frombuffer(data, STEP_RESPONSE, count, _HEADER.size),
        np.frombuffer(data, STEP_AMOUNT, amounts, amounts_offset),
        np.frombuffer(data, STEP_RESERVATION, reservations, reservations_offset),
        bytes(data[transactions_offset:]),
    )
    sizes = _sum_section_sizes(*[responses.entries[field] for field in _COUNT_FIELDS])
    if sizes != (amounts, reservations, len(responses.transactions)):
        raise StepResponsesDecodeError(
            "the responses to two-phase commit commands are malformed: the counts in their header do not match their "
            "contents"
        )
    return responses


def blank_step_responses(count: int) -> StepResponses:
    """Return `count` responses to two-phase commit steps, each saying that the group has not logged the transaction."""
    responses = np.zeros(count, STEP_RESPONSE)
    return StepResponses(responses, np.empty(0, STEP_AMOUNT), np.empty(0, STEP_RESERVATION), b"")


def split_step_responses(responses: StepResponses, counts: Sequence[int]) -> list[StepResponses]:
    """Split a group's responses into sets of the given sizes, one per caller whose steps shared a log record."""
    if len(counts) == 1:
        return [responses]
    edges = [0, *accumulate(counts)]
    sections: list[list[Any]] = [[responses.entries[start:end] for start, end in pairwise(edges)]]
    section: Any
    for field, section in zip(_COUNT_FIELDS, responses[1:], strict=True):
        if len(section):
            ranges = pairwise(_section_offsets(responses, field)[edges].tolist())
            sections.append([section[start:end] for start, end in ranges])
        else:
            sections.append([section] * len(counts))
    return list(map(StepResponses, *sections, strict=True))


def take_responses(responses: StepResponses, indexes: npt.NDArray[np.int64]) -> StepResponses:
    """Return a copy of the responses at `indexes`, in that order."""
    entries, amounts, reservations, transactions = responses
    if len(amounts):
        amounts = amounts.take(_locate_section_entries(entries["amounts"], indexes))
    if len(reservations):
        reservations = reservations.take(_locate_section_entries(entries["holds"], indexes))
    if transactions:  # The size of an encoded transaction is a multiple of 4.
        offsets = _locate_section_entries(entries["chain_bytes"] // 4, indexes)
        transactions = np.frombuffer(transactions, np.uint32).take(offsets).tobytes()
    return StepResponses(entries.take(indexes), amounts, reservations, transactions)


def _locate_section_entries(counts: npt.NDArray[Any], indexes: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return the offsets of the entries of the responses at `indexes`, given every response's number of entries."""
    taken_counts = counts[indexes].astype(np.int64)
    offsets: npt.NDArray[np.int64] = (counts.cumsum(dtype=np.int64)[indexes] - taken_counts.cumsum()).repeat(
        taken_counts
    )
    return offsets + np.arange(len(offsets))


def merge_responses(
    responses: StepResponses, indexes: npt.NDArray[np.int64], replacements: StepResponses
) -> StepResponses:
    """Return `responses` with the k entries at the ascending `indexes` replaced by the k `replacements`."""
    if len(indexes) in (0, count := len(responses.entries)):
        return replacements if len(indexes) else responses
    sources = np.arange(count)
    sources[indexes] = np.arange(count, count + len(indexes))
    return take_responses(join_step_responses((responses, replacements)), sources)


def join_step_responses(parts: Sequence[StepResponses]) -> StepResponses:
    """Concatenate several sets of responses to two-phase commit steps."""
    if not parts:
        return blank_step_responses(0)
    return StepResponses(
        join_tables([responses.entries for responses in parts]),
        join_tables([responses.amounts for responses in parts]),
        join_tables([responses.reservations for responses in parts]),
        b"".join(responses.transactions for responses in parts),
    )


def _section_offsets(responses: StepResponses, field: str) -> npt.NDArray[np.int64]:
    """Return the offset of each response's entries in one variable-length section of `responses`.

    `field` names the response field that holds the number of entries. The section's length follows as the last element,
    so `s` responses give shape (s + 1,).
    """
    return np.concatenate(([0], np.cumsum(responses.entries[field].astype(np.int64))))


class ReportedState(NamedTuple):
    """A group's response to one two-phase commit step before encoding: the transaction's state and the other fields."""

    logged: TransactionState | None
    flags: int = ON_RECORD
    """The response flags. `OTHER_TRANSACTION` is added automatically if the state's digest differs from `digest`."""
    digest: bytes = b""
    """The transaction hash in the request, or b"" to skip the comparison with the hash of the logged transaction."""
    reason: int = 0
    """The refusal reason if the response reports an underfunded bucket (`SHORT`), in which case no state carries it.

    The `leg` field holds the affected leg in the same way.
    """
    leg: int = 0


def build_step_responses(states: Iterable[ReportedState]) -> StepResponses:
    """Build the arrays of responses to two-phase commit steps from individual transaction states."""
    entries, transactions = list[tuple[object, ...]](), list[bytes]()
    all_amounts, all_reservations = list[tuple[int, ...]](), list[tuple[int, ...]]()
    for logged, flags, digest, reason, leg in states:
        if logged is None:
            entries.append((State.NONE, flags, reason, leg, 0, 0, 0, b"", 0, 0))
            continue
        transaction = b"" if digest in (b"", logged.transaction.digest) else encode_transaction(logged.transaction)
        amounts, reservations = _list_amount_entries(logged), _list_reservation_entries(logged)
        state = State.NONE if logged.state is State.WITHDRAWN else logged.state
        outcome = state, flags | OTHER_TRANSACTION * bool(transaction), logged.reason, logged.leg
        identity = logged.position, logged.timestamp_ns, logged.transaction.digest
        entries.append((*outcome, len(reservations), *identity, len(amounts), len(transaction)))
        all_amounts += amounts
        all_reservations += reservations
        transactions.append(transaction)
    return StepResponses(
        np.array(entries, STEP_RESPONSE),
        np.array(all_amounts, STEP_AMOUNT),
        np.array(all_reservations, STEP_RESERVATION),
        b"".join(transactions),
    )


def _list_amount_entries(logged: TransactionState) -> list[tuple[int, ...]]:
    if logged.state in (State.RELEASED, State.WITHDRAWN):
        return []  # No money moved.
    returned_amounts = logged.given_back or (0,) * len(logged.amounts)
    return [
        (leg, 0, amount & LOW_64_BITS, amount >> 64, returned_amount & LOW_64_BITS, returned_amount >> 64)
        for leg, (amount, returned_amount) in enumerate(zip(logged.amounts, returned_amounts, strict=True))
        if returned_amount or amount != logged.transaction.requested_amounts[leg]
    ]


def _list_reservation_entries(logged: TransactionState) -> list[tuple[int, ...]]:
    legs = logged.transaction.reservation_legs if logged.reservations else ()
    return [
        (leg, state, 0, 0, remaining & LOW_64_BITS, remaining >> 64, expired & LOW_64_BITS, expired >> 64)
        for leg, (state, remaining, expired) in zip(legs, logged.reservations, strict=True)
    ]


def doubts_plan(responses: npt.NDArray[np.void] | np.void) -> npt.NDArray[np.bool_]:
    """Return which responses, of dtype `STEP_RESPONSE`, say that their plan or their route may be out of date."""
    is_doubted: npt.NDArray[np.bool_] = (responses["flags"] & IN_DOUBT != 0) & (
        (responses["reason"] == Outcome.CHAIN_ABORTED) | (responses["reason"] == Outcome.ACCOUNT_IS_SPLIT)
    )
    return is_doubted


@entry((U32_COLUMN, U16_COLUMN, U32_COLUMN))
def _sum_section_sizes(
    amounts: npt.NDArray[np.uint32], reservations: npt.NDArray[np.uint16], transaction_bytes: npt.NDArray[np.uint32]
) -> tuple[int, int, int]:
    """Return the sizes of the three sections that some responses declare."""
    amount_count = reservation_count = size_bytes = 0
    for index in range(len(amounts)):
        amount_count += amounts[index]
        reservation_count += reservations[index]
        size_bytes += transaction_bytes[index]
    return amount_count, reservation_count, size_bytes


# Decoding into the objects that a driver needs, without arrays.

_RESPONSE: Final = struct.Struct("<BBHHHQQ16sII")
_RESERVATION: Final = struct.Struct("<2xB5xQQQQ")
_STATES: Final = tuple(State)
_HELD: Final = State.HELD
_NO_AMOUNTS: Final[tuple[int, ...]] = ()


class StepReply(msgspec.Struct, gc=False):
    """One group's response to one step. The fields after `logged` are those of `STEP_RESPONSE`."""

    logged: TransactionState | None
    flags: int = 0
    reason: int = 0
    leg: int = 0
    position: int = 0
    timestamp_ns: int = 0
    digest: bytes = b""


def read_replies(data: bytes, transactions: Sequence[PlannedTransaction], group: int) -> list[StepReply]:
    """Decode the responses of `group` to one step of each transaction. Raises `ValueError` if they are invalid."""
    try:
        version, _, count, amount_count, reservation_count = PAYLOAD_HEADER.unpack_from(data)
        if version != STEP_RESPONSES_VERSION or count != len(transactions):
            raise StepResponsesDecodeError(
                f"expected responses to {len(transactions)} two-phase commit commands in format "
                f"{STEP_RESPONSES_VERSION}; got {count} responses of format {version}"
            )
        return _read_sections(data, transactions, group, amount_count, reservation_count)
    except (struct.error, IndexError) as error:
        raise StepResponsesDecodeError(f"the responses to two-phase commit commands are damaged: {error}") from error


def read_states(
    responses: StepResponses, transactions: Sequence[PlannedTransaction], group: int
) -> list[TransactionState | None]:
    """Return the state that `group` reported for each of `transactions`, or None where the group has no state."""
    return [reply.logged for reply in read_replies(encode_step_responses(responses), transactions, group)]


def _read_sections(
    data: bytes, transactions: Sequence[PlannedTransaction], group: int, amounts_left: int, reservations_left: int
) -> list[StepReply]:
    amounts_start = PAYLOAD_HEADER.size + len(transactions) * _RESPONSE.size
    reservations_start = amounts_start + amounts_left * AMOUNT_LAYOUT.size
    offset = reservations_start + reservations_left * _RESERVATION.size
    amount_entries = AMOUNT_LAYOUT.iter_unpack(data[amounts_start:reservations_start])
    reservation_entries = _RESERVATION.iter_unpack(data[reservations_start:offset])
    responses, replies = _RESPONSE.iter_unpack(data[PAYLOAD_HEADER.size : amounts_start]), []
    for requested, response in zip(transactions, responses, strict=True):
        number, flags, reason, leg, reservation_count, position, time_ns, digest, amount_count, size = response
        transaction, state, logged = requested, _STATES[number], None
        if number and flags & OTHER_TRANSACTION:
            transaction = decode_transaction(data[offset : offset + size])
        offset += size
        amounts, given_back = transaction.requested_amounts, _NO_AMOUNTS
        if amount_count:
            amounts, given_back = _overlay_amounts(amounts, islice(amount_entries, amount_count))
            amounts_left -= amount_count
        reservations: tuple[ReservationState, ...] = ()
        if reservation_count:
            reservations = _read_reservations(islice(reservation_entries, reservation_count))
            reservations_left -= reservation_count
        elif state is _HELD:
            reservations = initial_reservations(
                transaction, amounts, None if group == transaction.coordinator else group
            )
        if state in REFUSED_STATES:
            amounts = given_back = _NO_AMOUNTS
        if number:
            logged = TransactionState(
                transaction, state, amounts, given_back, reason, leg, reservations, position, time_ns
            )
        elif reason == Outcome.WITHDRAWN:
            logged = TransactionState(requested, State.WITHDRAWN, timestamp_ns=time_ns)
        replies.append(StepReply(logged, flags, reason, leg, position, time_ns, digest))
    if amounts_left or reservations_left or offset != len(data):
        raise StepResponsesDecodeError(
            "the responses to two-phase commit commands are malformed: the counts in their header do not match their "
            "contents"
        )
    return replies


def _overlay_amounts(
    requested: tuple[int, ...], entries: Iterable[tuple[int, ...]]
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    moved_amounts, returned_amounts = list(requested), [0] * len(requested)
    for leg, _, low, high, returned_low, returned_high in entries:
        moved_amounts[leg], returned_amounts[leg] = low | high << 64, returned_low | returned_high << 64
    return tuple(moved_amounts), tuple(returned_amounts) if any(returned_amounts) else ()


def _read_reservations(entries: Iterable[tuple[int, ...]]) -> tuple[ReservationState, ...]:
    return tuple(
        ReservationState(_STATES[state], low | high << 64, expired_low | expired_high << 64)
        for state, low, high, expired_low, expired_high in entries
    )
