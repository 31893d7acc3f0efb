"""Decodes a group's responses to steps (`step_responses`) into the objects that a driver needs, without arrays."""

import struct
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

import msgspec

from engine.core.cross_group.plan import PlannedTransaction, decode_transaction
from engine.core.cross_group.states import (
    REFUSED_STATES,
    ReservationState,
    State,
    TransactionState,
    initial_reservations,
)
from engine.core.cross_group.step_record import AMOUNT_LAYOUT, PAYLOAD_HEADER
from engine.core.cross_group.step_responses import (
    OTHER_TRANSACTION,
    STEP_RESPONSES_VERSION,
    StepResponses,
    StepResponsesDecodeError,
    encode_step_responses,
)
from engine.core.outcomes import Outcome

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
