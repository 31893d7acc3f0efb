"""Tests the pinned byte formats of steps and their responses, and their round trip through encoding and decoding."""

import struct

import numpy as np
import pytest

from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import ReservationState, State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import (
    STEP,
    STEP_AMOUNT,
    StepRecord,
    StepsDecodeError,
    build_batched_steps,
    build_steps,
    decode_steps,
    encode_steps,
    join_steps,
    select_steps,
    sparse_amounts,
    split_into_words,
    step_time_ns,
)
from engine.core.cross_group.step_responses import (
    ON_RECORD,
    OTHER_TRANSACTION,
    STEP_RESERVATION,
    STEP_RESPONSE,
    ReportedState,
    StepResponses,
    StepResponsesDecodeError,
    blank_step_responses,
    build_step_responses,
    decode_step_responses,
    encode_step_responses,
    join_step_responses,
    read_states,
    split_step_responses,
)
from engine.core.formats.records import AMOUNT_ALL, Kind, as_words
from engine.core.outcomes import Outcome
from tests.support.core.protocol_rows import laid_out, row
from tests.support.core.step_samples import A, B, C, decided_one_after_another, runs_of_batched_steps
from tests.support.paths import TESTS

GOLDEN = TESTS / "golden"
PLAIN = laid_out(row("plain"), sides=((A, B),))
HOLDS = laid_out(
    row("holds", kind=Kind.RESERVE, amount=9),
    row("post", amount=4),
    row("far", kind=Kind.RESERVE),
    sides=((A, C), (B, A), (B, C)),
)
COMMIT = laid_out(row("commit", kind=Kind.COMMIT, followed="holds", amount=AMOUNT_ALL), sides=((A, C),))
ORDERS = (
    StepCommand(Step.RESERVE, A, PLAIN),
    StepCommand(Step.DECIDE, B, PLAIN, (30,)),
    StepCommand(Step.COMMIT, A, PLAIN, (20,)),
    StepCommand(Step.HOLD, A, HOLDS, (9, 4, 30)),
    StepCommand(Step.COMMIT, A, COMMIT, (6,), (3,)),
    StepCommand(Step.ABORT, C, HOLDS, reason=Outcome.INSUFFICIENT_FUNDS, leg=1),
    StepCommand(Step.EXPIRE, B, HOLDS, given_back=(1 << 70,), leg=2),
    StepCommand(Step.RELEASE, B, HOLDS),
    StepCommand(Step.ASK, C, HOLDS),
)
TIMES = (77, 0, 0, 1 << 62, 0, 0, 0, 0, 0)
WORDS = (
    ReportedState(TransactionState(PLAIN, State.RESERVED, (20,), position=5, timestamp_ns=6), 0),
    ReportedState(None),
    ReportedState(
        TransactionState(
            HOLDS,
            State.HELD,
            (9, 4, 30),
            reservations=(ReservationState(State.EXPIRED, 2, 7), ReservationState(State.NONE, 0)),
        )
    ),
    ReportedState(TransactionState(COMMIT, State.POSTED, (6,), (3,), position=1 << 40), 0),
    ReportedState(
        TransactionState(HOLDS, State.REFUSED, reason=Outcome.DEBIT_ACCOUNT_FROZEN, leg=1), digest=PLAIN.digest
    ),
)


def same(one: StepRecord | StepResponses, other: StepRecord | StepResponses) -> bool:
    parts = [part.tobytes() if isinstance(part, np.ndarray) else part for both in (one, other) for part in both]
    return parts[: len(one)] == parts[len(one) :]


def test_two_phase_commit_message_timestamp_is_derived_from_the_groups_logged_timestamps() -> None:
    words = {
        A: TransactionState(HOLDS, State.RESERVED, timestamp_ns=40),
        B: TransactionState(HOLDS, State.RESERVED, timestamp_ns=50),
        C: TransactionState(HOLDS, State.HELD, timestamp_ns=45),
    }
    told = {order.step: order for order in ORDERS} | {Step.HOLD: StepCommand(Step.HOLD, A, HOLDS)}
    told[Step.DECIDE] = StepCommand(Step.DECIDE, C, HOLDS)
    times = {step: step_time_ns(order, words, 77) for step, order in told.items()}
    assert {step: time_ns for step, time_ns in times.items() if time_ns} == {
        Step.RESERVE: 77,
        Step.DECIDE: 50,
        Step.COMMIT: 45,
        Step.HOLD: 45,
    }
    assert step_time_ns(StepCommand(Step.HOLD, B, HOLDS), words, 77) == 50, "not before it was reserved"
    assert step_time_ns(StepCommand(Step.HOLD, B, HOLDS), {}, 77) == 0


def test_two_phase_commit_wire_structs_keep_their_byte_sizes() -> None:
    assert [dtype.itemsize for dtype in (STEP, STEP_AMOUNT, STEP_RESPONSE, STEP_RESERVATION)] == [64, 40, 48, 40]


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("steps_1.hex", encode_steps(build_steps(ORDERS, TIMES))),
        ("step_answers_1.hex", encode_step_responses(build_step_responses(WORDS))),
    ],
)
def test_two_phase_commit_wire_format_v1_matches_its_golden_bytes(name: str, data: bytes) -> None:
    assert data.hex(" ", 8).split() == (GOLDEN / name).read_text().split()


def test_two_phase_commit_wire_format_v2_matches_its_golden_bytes() -> None:
    record = runs_of_batched_steps()
    payload = encode_steps(record)
    assert payload.hex(" ", 8).split() == (GOLDEN / "steps_2.hex").read_text().split()
    assert len(payload) == 16 + 3 * 24 + 5 * 16 + 40


def test_two_phase_commit_wire_format_v3_matches_its_golden_bytes() -> None:
    record = decided_one_after_another()
    payload = encode_steps(record)
    assert payload.hex(" ", 8).split() == (GOLDEN / "steps_3.hex").read_text().split()
    assert len(payload) == 16 + 4 * 24 + 8 * 16
    assert same(decode_steps(record.rows, payload), record)


def test_two_phase_commit_format_v2_decoder_ignores_the_timestamp_increment_field() -> None:
    record = decided_one_after_another()
    payload = bytearray(encode_steps(record))
    payload[0] = 2
    assert decode_steps(record.rows, bytes(payload)).steps["time"].tolist() == [50, 50, 50, 50, 60, 70, 70, 0]


def test_two_phase_commit_batch_decodes_identically_from_compact_and_plain_encodings() -> None:
    record = runs_of_batched_steps()
    payload = encode_steps(record)
    assert same(decode_steps(record.rows.tobytes(), payload), record)
    unaligned = memoryview(b"---" + payload)[3:]
    assert same(decode_steps(record.rows, unaligned), record)
    loose = decode_steps(record.rows, encode_steps(record._replace(compact=False)))
    assert same(loose, record._replace(compact=False))
    assert encode_steps(loose._replace(compact=True)) == payload


def test_two_phase_commit_batch_that_cannot_be_compacted_is_encoded_in_format_v1() -> None:
    for record in (build_steps(ORDERS, TIMES), join_steps([])):
        assert encode_steps(record._replace(compact=True)) == encode_steps(record)
    renamed = runs_of_batched_steps()
    renamed.steps["chain_id"][4] = renamed.steps["chain_id"][0]
    assert encode_steps(renamed) == encode_steps(renamed._replace(compact=False))


def test_two_phase_commit_messages_round_trip_through_their_encoding() -> None:
    record = build_steps(ORDERS, TIMES)
    assert same(decode_steps(record.rows.tobytes(), encode_steps(record)), record)
    assert same(decode_steps(record.rows, encode_steps(record)), record)
    assert same(decode_steps(b"", encode_steps(join_steps([]))), join_steps([]))


def test_two_phase_commit_messages_carry_the_transfers_and_amounts_their_group_needs() -> None:
    record = build_steps(ORDERS, TIMES)
    assert record.steps["rows"].tolist() == [1, 1, 1, 2, 1, 3, 1, 2, 3]
    assert record.steps["legs"].tolist() == [1, 1, 1, 3, 1, 3, 3, 3, 3]
    legs = (record.rows[:, 15] >> np.uint64(48)).tolist()
    assert legs == [0, 0, 0, 0, 1, 0, 0, 0, 0, 2, 1, 2, 0, 0, 0]
    assert record.sides[3:5].tolist() == [[A, C], [B, A]]
    assert record.amounts.tolist() == [(2, 0, 20, 0, 0, 0), (5, 0, 6, 0, 3, 0), (9, 0, 30, 0, 0, 1 << 6)]


def test_two_phase_commit_messages_built_in_bulk_equal_those_built_one_by_one() -> None:
    chains = [laid_out(row(f"t{number}", amount=number + 1), sides=((A, B),)) for number in range(4)]
    rows, sides = as_words(b"".join(chain.rows for chain in chains)), np.array([(A, B)] * 4, np.uint16)
    orders = [StepCommand(Step.COMMIT, A, chain, (2,), (number,)) for number, chain in enumerate(chains)]
    made = build_batched_steps(
        rows,
        sides,
        batched_digests(rows, sides),
        Step.COMMIT,
        amounts=split_into_words([2] * 4),
        given_back=split_into_words(range(4)),
    )
    assert same(made, build_steps(orders))


def test_batches_of_two_phase_commit_messages_can_be_concatenated_and_filtered() -> None:
    parts = [build_steps([order], [time_ns]) for order, time_ns in zip(ORDERS, TIMES, strict=True)]
    assert same(join_steps(parts), build_steps(ORDERS, TIMES))
    wanted = np.array([number % 2 == 0 for number in range(len(ORDERS))])
    assert same(select_steps(build_steps(ORDERS, TIMES), wanted), build_steps(ORDERS[::2], TIMES[::2]))
    assert len(select_steps(build_steps(ORDERS), np.zeros(len(ORDERS), np.bool_)).rows) == 0


def spoiled(field: str, value: int) -> StepRecord:
    record = build_steps(ORDERS)
    steps = record.steps.copy()
    steps[field][3] = value
    return record._replace(steps=steps)


@pytest.mark.parametrize(
    ("record", "why"),
    [
        (spoiled("first_row", 1), "must cover consecutive rows"),
        (spoiled("rows", 1), "must cover consecutive rows"),
        (spoiled("rows", 0), "must cover consecutive rows"),
        (build_steps(ORDERS)._replace(amounts=np.array([(15, 0, 0, 0, 0, 0)], STEP_AMOUNT)), "missing row"),
        (build_steps(ORDERS)._replace(amounts=np.array([(1, 0, 0, 0, 0, 0)] * 2, STEP_AMOUNT)), "out of order"),
    ],
)
def test_decoder_rejects_two_phase_commit_messages_inconsistent_with_their_transfers(
    record: StepRecord, why: str
) -> None:
    with pytest.raises(StepsDecodeError, match=why):
        decode_steps(record.rows, encode_steps(record))


def test_decoder_rejects_corrupt_two_phase_commit_requests() -> None:
    record = build_steps(ORDERS)
    payload = encode_steps(record)
    for rows, data in ((record.rows, payload[:-1]), (record.rows[1:], payload), (record.rows, b"\x03" + payload[1:])):
        with pytest.raises(StepsDecodeError):
            decode_steps(rows, data)
    with pytest.raises(StepsDecodeError, match="must be a multiple"):
        decode_steps(record.rows.tobytes()[:-1], payload)
    with pytest.raises(StepsDecodeError, match="shorter than its header"):
        decode_steps(record.rows, b"")


def test_decoder_rejects_corrupt_two_phase_commit_requests_in_format_v2() -> None:
    record = runs_of_batched_steps()
    payload = encode_steps(record)
    longer = payload[:16] + (5).to_bytes(4, "little") + payload[20:]
    empty = payload[:16] + bytes(4) + payload[20:]
    shorter = payload[:16] + (1).to_bytes(4, "little") + payload[20:]
    for data in (payload[:-1], longer, empty, shorter):
        with pytest.raises(StepsDecodeError, match=r"batches of transfers|one two-phase commit command for each"):
            decode_steps(record.rows, data)
    with pytest.raises(StepsDecodeError, match=r"batches of transfers|one two-phase commit command for each"):
        decode_steps(record.rows[1:], payload)
    beyond = payload[:-40] + (5).to_bytes(4, "little") + payload[-36:]
    with pytest.raises(StepsDecodeError, match="missing row"):
        decode_steps(record.rows, beyond)


def asked() -> list[PlannedTransaction]:
    return [PLAIN, PLAIN, HOLDS, COMMIT, PLAIN]


def test_two_phase_commit_responses_round_trip_to_transaction_states() -> None:
    answers = decode_step_responses(encode_step_responses(build_step_responses(WORDS)))
    found = read_states(answers, asked(), C)
    for number, (one, logged) in enumerate(zip(WORDS, found, strict=True)):
        again = read_states(split_step_responses(answers, [1] * len(WORDS))[number], [asked()[number]], C)[0]
        if one.logged is None or logged is None or again is None:
            assert logged is again is one.logged
        else:
            assert again._replace(transaction=logged.transaction) == logged
            assert logged._replace(transaction=one.logged.transaction) == one.logged
            assert (logged.transaction.rows, logged.transaction.plan) == (
                one.logged.transaction.rows,
                one.logged.transaction.plan,
            )
    assert answers.entries["flags"].tolist() == [0, ON_RECORD, ON_RECORD, 0, ON_RECORD | OTHER_TRANSACTION]


def test_state_of_untouched_reservations_is_inferred_if_the_group_response_omits_it() -> None:
    for group, far in ((A, ReservationState(State.NONE, 0)), (C, ReservationState(State.HELD, 30))):
        (logged,) = read_states(
            build_step_responses([ReportedState(TransactionState(HOLDS, State.HELD, (9, 4, 30)))]), [HOLDS], group
        )
        assert logged is not None
        assert logged.reservations == (ReservationState(State.HELD, 9), far)


def test_batched_two_phase_commit_responses_can_be_split_per_caller_and_rejoined() -> None:
    answers = build_step_responses(WORDS)
    parts = split_step_responses(answers, [2, 0, 1, 2])
    assert [len(part.entries) for part in parts] == [2, 0, 1, 2]
    assert same(join_step_responses(parts), answers)
    assert (
        encode_step_responses(parts[1])
        == encode_step_responses(blank_step_responses(0))
        == encode_step_responses(join_step_responses([]))
    )
    assert read_states(parts[3], asked()[3:], C)[0] == read_states(answers, asked(), C)[3]


def test_decoder_rejects_corrupt_two_phase_commit_responses() -> None:
    data = encode_step_responses(build_step_responses(WORDS))
    for damaged in (
        data[:-1],
        data + b"x",
        b"\x02" + data[1:],
        data[:10],
        data[:16],
        struct.pack("<HHIII", 1, 0, 9, 0, 0),
    ):
        with pytest.raises(StepResponsesDecodeError):
            decode_step_responses(damaged)


def test_sparse_amount_encoding_lists_only_transfers_that_differ_from_the_requested_amount() -> None:
    asked_for = split_into_words([1, 2, 3])
    assert sparse_amounts(asked_for, asked_for)["row"].tolist() == []
    assert sparse_amounts(asked_for, split_into_words([1, 2 << 64, 3]), split_into_words([0, 0, 5]))[
        "row"
    ].tolist() == [1, 2]


def test_group_response_about_a_conflicting_transaction_carries_that_transactions_digest() -> None:
    other = build_transaction(PLAIN.rows, TransactionPlan((LegGroups(B, B),), B))
    answers = build_step_responses([ReportedState(TransactionState(other, State.POSTED, (30,)), digest=PLAIN.digest)])
    (logged,) = read_states(answers, [PLAIN], B)
    assert logged is not None
    assert logged.transaction.digest == other.digest == bytes(answers.entries["digest"][0])
