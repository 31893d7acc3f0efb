"""Tests summarizing batched steps from their runs, and when the journal may store a payload unchanged."""

import numpy as np
import pytest

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    PAYLOAD_HEADER,
    StepRecord,
    StepsDecodeError,
    decode_steps,
    encode_steps,
    is_canonical,
)
from engine.core.cross_group.step_summary import decision_times, sides_of_payload
from tests.support.core.step_samples import decided_one_after_another, runs_of_batched_steps

RUN_BYTES = 24


def as_asked() -> StepRecord:
    """Three runs of five batched steps; each moves what it asks for."""
    record = runs_of_batched_steps()
    return record._replace(amounts=record.amounts[:0])


def changed(payload: bytes, at: int, byte: int) -> bytes:
    return payload[:at] + bytes((byte,)) + payload[at + 1 :]


def test_encoded_steps_are_journaled_without_reencoding() -> None:
    for record in (as_asked(), runs_of_batched_steps(), as_asked()._replace(compact=False)):
        assert is_canonical(encode_steps(record))


def test_steps_in_format_v1_with_nonzero_padding_are_reencoded_for_the_journal() -> None:
    payload = encode_steps(as_asked()._replace(compact=False))
    assert not is_canonical(changed(payload, len(payload) - 1, 1))


@pytest.mark.parametrize("at", [2, PAYLOAD_HEADER.size + 5, PAYLOAD_HEADER.size + RUN_BYTES + 14])
def test_two_phase_commit_batch_with_nonzero_unused_bytes_is_reencoded_for_the_journal(at: int) -> None:
    payload = changed(encode_steps(as_asked()), at, 1)
    record = decode_steps(as_asked().rows, payload)
    assert not is_canonical(payload)
    assert encode_steps(record) == encode_steps(as_asked())


def test_two_phase_commit_batch_with_non_minimal_run_length_encoding_is_reencoded() -> None:
    whole = encode_steps(as_asked())
    runs = np.frombuffer(whole, "<u8", 9, PAYLOAD_HEADER.size).reshape(3, 3)
    first = runs[:1].copy()
    first[0, 0] -= np.uint64(1)
    second = runs[:1].copy()
    second[0, 0] -= first[0, 0] & np.uint64(0xFFFFFFFF)
    header = PAYLOAD_HEADER.pack(2, 0, 4, 5, 0)
    payload = b"".join((header, first, second, runs[1:], whole[PAYLOAD_HEADER.size + 3 * RUN_BYTES :]))
    record = decode_steps(as_asked().rows, payload)
    assert encode_steps(record) == whole
    assert not is_canonical(payload)


def test_commit_batch_with_consecutive_timestamps_is_journaled_as_is_and_yields_commit_times() -> None:
    record = decided_one_after_another()
    payload = encode_steps(record)
    assert is_canonical(payload)
    for told in (payload, encode_steps(record._replace(compact=False))):
        times = decision_times(record.rows, told)
        assert times is not None
        assert times.tolist() == [50, 51, 52, 53, 60, 70, 70, 0]
    reserves = as_asked()._replace(steps=as_asked().steps.copy())
    reserves.steps["step"] = Step.RESERVE
    assert decision_times(reserves.rows, encode_steps(reserves)) is None


@pytest.mark.parametrize(("run", "first", "times"), [(0, 1, 51), (0, 3, 53), (2, 1, 70)])
def test_commit_batch_with_non_minimal_encoding_of_consecutive_timestamps_is_reencoded(
    run: int, first: int, times: int
) -> None:
    record = decided_one_after_another()
    whole = encode_steps(record)
    runs = np.frombuffer(whole, "<u8", 12, PAYLOAD_HEADER.size).reshape(4, 3)
    parts = np.repeat(runs[run : run + 1], 2, axis=0)
    length = int(parts[0, 0]) & 0xFFFFFFFF
    parts[0, 0] -= np.uint64(length - first)
    parts[1, 0] -= np.uint64(first)
    parts[1, 2] = times
    for part, steps in zip(parts, (first, length - first), strict=True):
        if steps == 1:
            part[1] &= np.uint64((1 << 48) - 1)
    header = PAYLOAD_HEADER.pack(3, 0, 5, 8, 0)
    payload = b"".join((header, np.concatenate((runs[:run], parts, runs[run + 1 :])), whole[16 + 4 * RUN_BYTES :]))
    assert decode_steps(record.rows, payload).steps["time"].tolist() == record.steps["time"].tolist()
    assert not is_canonical(payload)
    assert encode_steps(decode_steps(record.rows, payload)) == whole


def test_debit_and_credit_groups_are_read_from_compact_and_plain_two_phase_commit_batches() -> None:
    for record in (as_asked(), runs_of_batched_steps(), as_asked()._replace(compact=False)):
        sides = sides_of_payload(record.rows, encode_steps(record))
        assert sides.tolist() == record.sides.tolist()
        assert sides.flags.carray


def test_run_length_encoded_batch_that_disagrees_with_its_transfer_count_fails_to_decode() -> None:
    with pytest.raises(StepsDecodeError):
        sides_of_payload(as_asked().rows[:4], encode_steps(as_asked()))
