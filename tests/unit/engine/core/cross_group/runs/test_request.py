"""Tests the encoding and validation of runs and settlements, and pins the bytes of steps 4 and log record 8."""

from collections.abc import Callable

import numpy as np
import pytest

from engine.core.bounds import GROUPS_MAX
from engine.core.cross_group.runs.request import (
    SETTLED_ROWS_MAX,
    are_reserve_runs,
    decode_runs,
    encode_requests,
    require_valid_runs,
)
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepsDecodeError, decode_steps, is_run_payload
from engine.core.formats.log_record import RUN_RULES, Caller, decode_log_record
from engine.core.formats.records import Flag, Kind
from tests.support.core.protocol_rows import row
from tests.support.core.run_requests import (
    Run,
    Settlement,
    build_request,
    describe_as_steps,
    encode_payload,
    encode_run_record,
    list_runs,
    list_settlements,
)
from tests.support.paths import TESTS

GOLDEN = TESTS / "golden"
RESERVE = Run(Step.RESERVE, 0, 1, [row("t1"), row("t2", amount=1 << 70)], 9_000)
DECIDE = Run(Step.DECIDE, 2, 0, [row("t3", flags=Flag.FORCE)], 700)
SETTLEMENTS = (Settlement(500, 600, 800, 2, 1), Settlement(1 << 40, 610, 650, 1, 2))
REQUEST = build_request(RESERVE, DECIDE, *SETTLEMENTS)


def read_golden(name: str) -> bytes:
    return bytes.fromhex((GOLDEN / name).read_text())


def test_cross_group_batch_wire_format_v4_matches_its_golden_bytes() -> None:
    assert encode_payload(REQUEST) == read_golden("steps_4.hex")
    decoded = decode_runs(REQUEST.rows, read_golden("steps_4.hex"))
    assert (list_runs(decoded), list_settlements(decoded)) == ([RESERVE, DECIDE], list(SETTLEMENTS))


def test_cross_group_batch_log_record_format_v8_matches_its_golden_bytes() -> None:
    callers = (Caller(0, 3, "cards", 990, 1), Caller(3, 3, "payroll", 995, 2))
    assert encode_run_record(REQUEST, 1_000, callers) == read_golden("log_record_8.hex")
    record = decode_log_record(read_golden("log_record_8.hex"))
    assert (record.version, record.timestamp_ns, record.callers) == (RUN_RULES, 1_000, callers)
    assert (record.rows.tobytes(), record.extra) == (REQUEST.rows.tobytes(), read_golden("steps_4.hex"))


def test_only_wire_format_v4_is_recognized_as_a_bulk_cross_group_request() -> None:
    assert is_run_payload(read_golden("steps_4.hex"))
    assert not any(map(is_run_payload, (b"", b"\x04", b"\x04\x01", read_golden("steps_3.hex"))))


def test_cross_group_batch_is_decoded_from_an_unaligned_buffer() -> None:
    decoded = decode_runs(REQUEST.rows, memoryview(b"---" + encode_payload(REQUEST))[3:])
    assert require_valid_runs(decoded, 0) == 3


def test_cross_group_batch_with_a_wrong_length_or_transfer_count_is_rejected() -> None:
    payload = encode_payload(REQUEST)
    for wrong_payload in (*(payload[:length] for length in range(len(payload))), payload + b"\0"):
        with pytest.raises(StepsDecodeError):
            decode_runs(REQUEST.rows, wrong_payload)
    with pytest.raises(StepsDecodeError):
        decode_runs(REQUEST.rows[:2], payload)


def test_journal_decoder_rejects_a_cross_group_request_that_contains_range_commits() -> None:
    with pytest.raises(StepsDecodeError):
        decode_steps(REQUEST.rows, encode_payload(REQUEST))


def test_cross_group_batch_reports_its_protocol_phases_groups_and_encoded_size() -> None:
    assert REQUEST.step_kinds == {Step.RESERVE, Step.DECIDE, Step.COMMIT}
    assert build_request(DECIDE).step_kinds == {Step.DECIDE}
    assert REQUEST.sides.tolist() == [[0, 1], [0, 1], [2, 0]]
    assert (REQUEST.settled_count, REQUEST.encoded_bytes) == (3, 3 * 128 + 2 * 24 + 2 * 32)
    assert build_request(*SETTLEMENTS).sides.shape == (0, 2)


def test_cross_group_batch_exposes_prepare_and_commit_times_but_not_deadlines_for_clock_sync() -> None:
    assert REQUEST.list_remote_times() == [700, 801, 650]
    assert build_request(RESERVE).list_remote_times() == []


def join_requests(requests):
    return decode_runs(np.concatenate([request.rows for request in requests]), encode_requests(requests))


def test_merging_cross_group_batch_requests_preserves_their_order() -> None:
    parts = (SETTLEMENTS[0], RESERVE, SETTLEMENTS[1], DECIDE)
    joined = join_requests([build_request(part) for part in parts])
    assert (list_runs(joined), list_settlements(joined)) == ([RESERVE, DECIDE], list(SETTLEMENTS))
    assert list_runs(join_requests([build_request(part) for part in SETTLEMENTS])) == []


def test_cross_group_batch_expands_to_one_two_phase_commit_message_per_transfer() -> None:
    steps = describe_as_steps(REQUEST).steps
    assert steps[["step", "decider", "time"]].tolist() == [
        (Step.RESERVE, 1, 9_000),
        (Step.RESERVE, 1, 9_000),
        (Step.DECIDE, 0, 700),
        (Step.COMMIT, 1, 800),
        (Step.COMMIT, 1, 801),
        (Step.COMMIT, 2, 650),
    ]


@pytest.mark.parametrize("flags", [Flag.FORCE, Flag.LATE, Flag.LIMIT_EXEMPT])
def test_cross_group_batch_accepts_transfer_flags_that_keep_the_amount_fixed(flags: Flag) -> None:
    assert require_valid_runs(build_request(RESERVE._replace(rows=[row(flags=flags)])), 0) == 0


@pytest.mark.parametrize(
    "run",
    [
        RESERVE._replace(rows=[]),
        RESERVE._replace(debit_group=2),
        RESERVE._replace(credit_group=0),
        RESERVE._replace(credit_group=GROUPS_MAX),
        RESERVE._replace(debit_group=1, credit_group=0),
        DECIDE._replace(credit_group=1),
        DECIDE._replace(debit_group=GROUPS_MAX),
        DECIDE._replace(debit_group=0, credit_group=1),
        *(RESERVE._replace(step=step) for step in Step if step not in (Step.RESERVE, Step.DECIDE)),
        *(RESERVE._replace(rows=[row(kind=kind), row()]) for kind in Kind if kind is not Kind.POST),
        *(
            RESERVE._replace(rows=[row(), row(flags=flag)])
            for flag in (Flag.LINKED, Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)
        ),
    ],
)
def test_cross_group_batch_is_rejected_unless_it_holds_only_simple_transfers_for_this_group(run: Run) -> None:
    with pytest.raises(StepsDecodeError, match="only plain posts that debit or credit an account of group 0"):
        require_valid_runs(build_request(DECIDE, run), 0)


def test_any_bit_flip_in_a_cross_group_batchs_count_phase_or_coordinator_is_rejected() -> None:
    for word in (0, 1):
        for bit in range(64):
            request = build_request(RESERVE)
            request.runs[0, word] ^= np.uint64(1 << bit)
            with pytest.raises(StepsDecodeError):
                require_valid_runs(request, 0)


@pytest.mark.parametrize(
    "change",
    [
        lambda valid: [valid._replace(length=0)],
        lambda valid: [valid._replace(coordinator=0)],
        lambda valid: [valid._replace(coordinator=GROUPS_MAX)],
        lambda valid: [valid._replace(position=1 << 63)],
        lambda valid: [valid._replace(prepared_ns=1 << 63)],
        lambda valid: [valid._replace(decided_ns=1 << 63)],
        lambda valid: [valid._replace(decided_ns=0)],
        lambda valid: [valid._replace(length=(1 << 32) - 1)] * 2,
        lambda valid: [valid._replace(length=SETTLED_ROWS_MAX), valid],
    ],
)
def test_invalid_commit_message_for_a_range_of_prepared_transfers_is_rejected(
    change: Callable[[Settlement], list[Settlement]],
) -> None:
    with pytest.raises(StepsDecodeError, match="settlements in a cross-group batch must name"):
        require_valid_runs(build_request(*change(SETTLEMENTS[0])), 0)


def test_commit_message_for_the_largest_allowed_range_of_prepared_transfers_is_accepted() -> None:
    request = build_request(SETTLEMENTS[0]._replace(length=SETTLED_ROWS_MAX))
    assert require_valid_runs(request, 0) == SETTLED_ROWS_MAX


def test_journal_block_counts_as_a_prepare_batch_only_if_it_holds_nothing_but_prepares() -> None:
    assert are_reserve_runs(encode_payload(build_request(RESERVE, RESERVE._replace(credit_group=2))), 4)
    assert not are_reserve_runs(encode_payload(build_request(RESERVE, DECIDE)), 3)
    assert not are_reserve_runs(encode_payload(build_request(RESERVE, RESERVE._replace(step=Step.COMMIT))), 4)
    assert not are_reserve_runs(encode_payload(build_request(RESERVE)), 3), "the first row is an expiry"
