"""A group's responses to protocol steps, as arrays and as bytes. Each response is the state of one transaction.

The encoding is little-endian, format version 1::

    header        16 bytes: version u16, zero u16, responses u32, amounts u32, reservations u32
    responses     48 bytes each, `STEP_RESPONSE`, in the order of the steps
    amounts       40 bytes each, `STEP_AMOUNT` with the leg's index in `row`. Present only for legs whose prepared
                  or decided amount differs from the request, or that return part of a reservation.
    reservations  40 bytes each, `STEP_RESERVATION`, for states that are HELD. Omitted right after DECIDE or HOLD,
                  when each of the group's reservations still has its full amount.
    transactions  encoded as in `plan`. Present only if the transaction on record differs from the step's.

The last three sections are in the order of the responses. The fast paths read the arrays directly, and `read_state`
builds a `TransactionState` for the driver.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import Chain, decode_chain, encode_chain
from engine.core.cross_group.states import REFUSALS, ChainState, Hold, State, fresh_holds
from engine.core.cross_group.step_record import STEP_AMOUNT, dense_amounts, join_tables
from engine.core.records import RECORD_BYTES, Words

ANSWERS_VERSION: Final = 1

ANSWER: Final = np.dtype(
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
"""The dtype of one 48-byte response.

- `state` is a `State`, and NONE if the group has no state.
- `flags` combines `ON_RECORD`, `OTHER_TRANSACTION`, `SHORT` and `IN_DOUBT`.
- `reason` and `leg` describe a refusal or an underfunded bucket.
- `position` and `timestamp` belong to the state's first row.
- `digest` identifies the transaction on record.
- `holds`, `amounts` and `chain_bytes` count this response's entries, or bytes, in the later sections.
"""

STEP_HOLD: Final = np.dtype(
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
"""Response flag: the step changed nothing, and the state was already on record."""
OTHER_CHAIN: Final = 2
"""Response flag: a different transaction is on record, and the response includes its encoding.

That transaction has the same id with other rows or another plan, shares a leg's id, or contains the original transfer
under a plan that the step did not expect.
"""
SHORT: Final = 4
"""Response flag: this group's bucket of a split account cannot cover `leg`, although other buckets might.

Nothing was logged and the state is NONE. `reason` is the refusal to log if the whole account proves to have too little.
"""
IN_DOUBT: Final = 8
"""Response flag: whether `reason` applies to `leg` depends on open transactions, so the driver must retry.

Nothing was logged and the state is NONE.
"""

_HEADER: Final = struct.Struct("<HHIII")
_LOW: Final = (1 << 64) - 1


class AnswersDamaged(ValueError):
    """Raised if bytes are not encoded step responses of a known format version."""


class StepAnswers(NamedTuple):
    """A group's responses to a sequence of steps, as arrays."""

    answers: npt.NDArray[np.void]
    """One response per step, shape (s,), dtype `STEP_RESPONSE`."""
    amounts: npt.NDArray[np.void]
    """The amount entries in the order of the responses, shape (a,), dtype `STEP_AMOUNT`."""
    holds: npt.NDArray[np.void]
    """The reservation entries in the order of the responses, shape (h,), dtype `STEP_RESERVATION`."""
    chains: bytes
    """The encoded transactions of the responses that have `OTHER_TRANSACTION` set, concatenated in order."""


def encode_answers(answers: StepAnswers) -> bytes:
    """Encode step responses for sending."""
    entries, amounts, reservations, transactions = answers
    header = _HEADER.pack(ANSWERS_VERSION, 0, len(entries), len(amounts), len(reservations))
    return b"".join((header, entries.tobytes(), amounts.tobytes(), reservations.tobytes(), transactions))


def decode_answers(data: bytes | memoryview) -> StepAnswers:
    """Decode step responses as read-only views. Raises `StepResponsesDecodeError` if the bytes are invalid."""
    if len(data) < _HEADER.size:
        raise AnswersDamaged(f"answers of {len(data)} bytes are shorter than their header of {_HEADER.size}")
    version, _, count, amounts, reservations = _HEADER.unpack_from(data)
    if version != ANSWERS_VERSION:
        raise AnswersDamaged(f"answers of format {version} are unknown to this engine, which reads {ANSWERS_VERSION}")
    amounts_offset = _HEADER.size + count * ANSWER.itemsize
    reservations_offset = amounts_offset + amounts * STEP_AMOUNT.itemsize
    transactions_offset = reservations_offset + reservations * STEP_HOLD.itemsize
    if transactions_offset > len(data):
        raise AnswersDamaged(f"{count} answers need {transactions_offset} bytes, and there are {len(data)}")
    responses = StepAnswers(
        np.frombuffer(data, ANSWER, count, _HEADER.size),
        np.frombuffer(data, STEP_AMOUNT, amounts, amounts_offset),
        np.frombuffer(data, STEP_HOLD, reservations, reservations_offset),
        bytes(data[transactions_offset:]),
    )
    if not _add_up(responses):
        raise AnswersDamaged("the counts in the step responses do not match the sections that follow them")
    return responses


def _add_up(answers: StepAnswers) -> bool:
    """Return whether the later sections have as many entries and bytes as the responses declare."""
    entries, section_sizes = answers.answers, (len(answers.amounts), len(answers.holds), len(answers.chains))
    if len(entries) == 1:  # This shortcut for a single transfer takes a third of the time.
        *_, reservations, _, _, _, amounts, chain_bytes = entries[0].item()
        return (amounts, reservations, chain_bytes) == section_sizes
    return (
        tuple(int(entries[field].sum(dtype=np.int64)) for field in ("amounts", "holds", "chain_bytes")) == section_sizes
    )


def blank_answers(count: int) -> StepAnswers:
    """Return `count` responses that report no state on record."""
    responses = np.zeros(count, ANSWER)
    return StepAnswers(responses, np.empty(0, STEP_AMOUNT), np.empty(0, STEP_HOLD), b"")


def split_answers(answers: StepAnswers, counts: Sequence[int]) -> list[StepAnswers]:
    """Split responses into parts of the given sizes, one part for each caller whose steps shared a log record."""
    edges = np.concatenate(([0], np.cumsum(np.array(counts, np.int64))))
    ends = {field: _ends(answers, field)[edges] for field in ("amounts", "holds", "chain_bytes")}
    return [
        StepAnswers(
            answers.answers[edges[index] : edges[index + 1]],
            answers.amounts[ends["amounts"][index] : ends["amounts"][index + 1]],
            answers.holds[ends["holds"][index] : ends["holds"][index + 1]],
            answers.chains[ends["chain_bytes"][index] : ends["chain_bytes"][index + 1]],
        )
        for index in range(len(counts))
    ]


def join_answers(parts: Sequence[StepAnswers]) -> StepAnswers:
    """Concatenate several sets of responses."""
    if not parts:
        return blank_answers(0)
    return StepAnswers(
        join_tables([part.answers for part in parts]),
        join_tables([part.amounts for part in parts]),
        join_tables([part.holds for part in parts]),
        b"".join(part.chains for part in parts),
    )


def _ends(answers: StepAnswers, field: str) -> npt.NDArray[np.int64]:
    """Return the offset of each response's entries in a section, followed by the section's length, shape (s + 1,)."""
    return np.concatenate(([0], np.cumsum(answers.answers[field].astype(np.int64))))


def batched_amounts(answers: StepAnswers, asked: Words) -> tuple[Words, Words]:
    """Return the moved and the returned amounts of one-leg transactions, each of shape (s, 2).

    `requested` has shape (s, 2) and holds the amounts in the transactions' rows.
    """
    response_indexes = np.repeat(np.arange(len(answers.answers)), answers.answers["amounts"])
    by_row = answers.amounts.copy()
    by_row["row"] = response_indexes
    return dense_amounts(asked, by_row)


class AnsweredState(NamedTuple):
    """A transaction's state together with the other fields of its response, before encoding."""

    logged: ChainState | None
    flags: int = ON_RECORD
    """The response flags. `OTHER_TRANSACTION` is added automatically if the state's digest differs from `digest`."""
    digest: bytes = b""
    """The digest in the request, or b"" to skip the comparison with the state's digest."""
    reason: int = 0
    """The refusal reason of a `SHORT` response, which has no state to carry it. `leg` serves the same purpose."""
    leg: int = 0


def answers_of(words: Iterable[AnsweredState]) -> StepAnswers:
    """Build the response arrays from individual states."""
    return join_answers([_answer_of(state) for state in words])


def _answer_of(one: AnsweredState) -> StepAnswers:
    blank, logged = blank_answers(1), one.logged
    response = blank.answers
    response["flags"], response["reason"], response["leg"] = one.flags, one.reason, one.leg
    if logged is None:
        return blank
    is_other_transaction = one.digest not in (b"", logged.chain.digest)
    transaction = encode_chain(logged.chain) if is_other_transaction else b""
    amounts, reservations = _amount_entries(logged), _hold_entries(logged)
    response["state"], response["reason"], response["leg"] = logged.state, logged.reason, logged.leg
    response["flags"] |= OTHER_CHAIN if is_other_transaction else 0
    response["position"], response["timestamp"] = logged.position, logged.timestamp_ns
    response["digest"] = np.void(logged.chain.digest)
    response["holds"], response["amounts"], response["chain_bytes"] = len(reservations), len(amounts), len(transaction)
    return StepAnswers(response, amounts, reservations, transaction)


def _amount_entries(logged: ChainState) -> npt.NDArray[np.void]:
    if logged.state is State.RELEASED:
        return np.empty(0, STEP_AMOUNT)  # No money moved.
    returned = logged.given_back or (0,) * len(logged.amounts)
    entries = [
        (leg, 0, amount & _LOW, amount >> 64, returned_amount & _LOW, returned_amount >> 64)
        for leg, (amount, returned_amount) in enumerate(zip(logged.amounts, returned, strict=True))
        if returned_amount or amount != asked_amount(logged.chain, leg)
    ]
    return np.array(entries, STEP_AMOUNT)


def _hold_entries(logged: ChainState) -> npt.NDArray[np.void]:
    entries = (
        [
            (
                leg,
                reservation.state,
                0,
                0,
                reservation.rest & _LOW,
                reservation.rest >> 64,
                reservation.expired & _LOW,
                reservation.expired >> 64,
            )
            for leg, reservation in zip(logged.chain.holds, logged.holds, strict=True)
        ]
        if logged.holds
        else []
    )
    return np.array(entries, STEP_HOLD)


def asked_amount(chain: Chain, leg: int) -> int:
    """Return the amount that the caller requested for a leg."""
    offset = leg * RECORD_BYTES + 48
    return int.from_bytes(chain.rows[offset : offset + 16], "little")


def answered_states(answers: StepAnswers, chains: Sequence[Chain], group: int) -> list[ChainState | None]:
    """Return the state that `group` reported for each of `transactions`, or None where the group has no state."""
    ends = [_ends(answers, field).tolist() for field in ("amounts", "holds", "chain_bytes")]
    return [
        _answered_state(answers, number, transaction, group, *(slice(end[number], end[number + 1]) for end in ends))
        for number, transaction in enumerate(chains)
    ]


def answered_state(answers: StepAnswers, number: int, chain: Chain, group: int) -> ChainState | None:
    """Return the state in the response at index `number`. `read_states` is faster for many responses."""
    ends = [_ends(answers, field) for field in ("amounts", "holds", "chain_bytes")]
    return _answered_state(answers, number, chain, group, *(slice(end[number], end[number + 1]) for end in ends))


def _answered_state(
    answers: StepAnswers, number: int, asked: Chain, group: int, amounts: slice, holds: slice, chain_bytes: slice
) -> ChainState | None:
    response = answers.answers[number]
    state = State(response["state"])
    if state is State.NONE:
        return None
    transaction = decode_chain(answers.chains[chain_bytes]) if response["flags"] & OTHER_CHAIN else asked
    moved, returned = _amounts_of(transaction, answers.amounts[amounts]) if state not in REFUSALS else ((), ())
    logged = ChainState(transaction, state, moved, returned, int(response["reason"]), int(response["leg"]))
    logged = logged._replace(position=int(response["position"]), timestamp_ns=int(response["timestamp"]))
    return logged._replace(holds=_holds_of(logged, group, answers.holds[holds])) if state is State.HELD else logged


def _amounts_of(chain: Chain, entries: npt.NDArray[np.void]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    moved, returned = [asked_amount(chain, leg) for leg in range(chain.legs)], [0] * chain.legs
    for leg, _, low, high, back_low, back_high in entries.tolist():
        moved[leg], returned[leg] = low | high << 64, back_low | back_high << 64
    return tuple(moved), tuple(returned) if any(returned) else ()


def _holds_of(logged: ChainState, group: int, entries: npt.NDArray[np.void]) -> tuple[Hold, ...]:
    if not len(entries):
        return fresh_holds(logged.chain, logged.amounts, None if group == logged.chain.decider else group)
    return tuple(
        Hold(State(state), low | high << 64, expired_low | expired_high << 64)
        for _, state, _, _, low, high, expired_low, expired_high in entries.tolist()
    )
