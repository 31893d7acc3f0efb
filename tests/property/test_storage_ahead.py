"""Tests that preloading records and packing them separately changes no response, row, hash or later lookup."""

import numpy as np
import pytest

from engine.core.formats.log_record import decode_log_record
from engine.storage.apply.state_machine import StateMachine
from tests.support.seeds import seeds
from tests.support.storage.histories import ROOMY, TINY, apply_all, make_records, opened, scratch_folder

RECORDS = 30


def prepare_something(machine: StateMachine, records: list[bytes], at: int, rng: np.random.Generator) -> None:
    """Prepare the record at hand; or the one after it, one of before, or its bytes elsewhere: all in vain."""
    draw = rng.random()
    if draw < 0.5:
        machine.prepare(records[at])
    elif draw < 0.7:
        machine.prepare(records[min(at + 1, len(records) - 1)])
    elif draw < 0.8:
        machine.prepare(records[int(rng.integers(0, at + 1))])
    elif draw < 0.9:
        machine.prepare(bytes(bytearray(records[at])))


def apply_with_care(machine: StateMachine, records: list[bytes], rng: np.random.Generator) -> list[object]:
    results: list[object] = []
    for at, record in enumerate(records):
        for _ in range(int(rng.integers(0, 3))):
            prepare_something(machine, records, at, rng)
            if rng.random() < 0.2:
                machine.save()
        found = machine.begin_apply(at + 1, 1, record)
        assert isinstance(found, np.ndarray)
        results.append(found.tolist())
        machine.finish_apply()
        if rng.random() < 0.1:
            machine.apply(at + 1, 1, record)  # delivered again
    return results


@pytest.mark.quick_cases(1, long=3)
@pytest.mark.parametrize("seed", seeds(15, 200))
def test_preloading_records_changes_no_response_or_stored_state(seed: int) -> None:
    records = make_records(seed, RECORDS)
    with scratch_folder() as scratch, opened(scratch / "a", TINY) as plain, opened(scratch / "b", TINY) as careful:
        assert apply_with_care(careful, records, np.random.default_rng((seed, 1))) == apply_all(plain, records)
        assert careful.head == plain.head
        assert np.array_equal(careful.ledger_state.account_rows(), plain.ledger_state.account_rows())
        assert np.array_equal(careful.ledger_state.open_reservations(), plain.ledger_state.open_reservations())


def test_transfer_id_filter_is_updated_when_a_log_record_is_applied_not_when_prefetched() -> None:
    records = make_records(7, 20)
    with scratch_folder() as scratch, opened(scratch / "a", ROOMY) as machine:
        segment = machine._ids._filter._current
        for log_index, record in enumerate(records, start=1):
            before = segment.copy()
            machine.prepare(record)
            assert np.array_equal(segment, before)
            ids = decode_log_record(record).rows[:, :2]
            machine.apply(log_index, 1, record)
            assert machine._ids._filter.probe(machine._ids._fingerprint_ids(np.array(ids))).all() or log_index < 3


def test_preloaded_data_is_valid_only_for_the_next_log_record() -> None:
    records = make_records(7, 2)
    with scratch_folder() as scratch, opened(scratch / "a", TINY) as machine:
        apply_all(machine, records[:-2])
        machine.prepare(records[-1])
        stage = machine._records.stage
        assert (ahead := stage(records[-1])).is_loaded
        assert stage(records[-1]) is ahead
        assert stage(bytes(bytearray(records[-1]))) is not ahead
        ahead = stage(records[-1])
        apply_all(machine, records[-2:-1])
        assert stage(records[-1]) is not ahead
