"""Tests that a leader's filter of claims never clears a claimed id, and clears nearly all others."""

import numpy as np
import pytest

from engine.core.formats.log_record import CLAIMS_VERSION, RecordKind, encode_log_record
from engine.storage.ids.claim_filter import TRACKED_RANGES, ClaimFilter
from tests.support.storage.histories import GENESIS_NS, make_records, opened

RANGE = 0x01A00007


def build_claims(*numbers, range_number=RANGE):
    ids = b"".join((range_number << 96 | number).to_bytes(16) + bytes(40) for number in numbers)
    return np.frombuffer(ids, "<u8").reshape(-1, 7)


def is_doubtful(claim_filter, number, range_number=RANGE):
    return claim_filter.find_doubtful_id(build_claims(number, range_number=range_number)) == 0


def test_only_ids_above_the_floor_of_a_loaded_range_are_cleared():
    claim_filter = ClaimFilter(64)
    assert is_doubtful(claim_filter, 9)
    claim_filter.add_range(RANGE)
    claim_filter.record_claims(build_claims(7))
    assert is_doubtful(claim_filter, 9)
    claim_filter.set_floor(RANGE, RANGE << 96 | 5)
    assert [is_doubtful(claim_filter, number) for number in (5, 7, 8)] == [True, True, False]
    assert is_doubtful(claim_filter, 8, RANGE + TRACKED_RANGES)


@pytest.mark.parametrize("claims_max", [16, 1024])
def test_claimed_ids_stay_doubtful_after_the_filter_has_been_emptied(claims_max):
    claim_filter = ClaimFilter(claims_max)
    claim_filter.add_range(RANGE)
    claim_filter.set_floor(RANGE, 0)
    for number in range(1, 200, 2):
        claim_filter.record_claims(build_claims(number << 60))
    assert all(is_doubtful(claim_filter, number << 60) for number in range(1, 200, 2))
    assert not any(is_doubtful(claim_filter, number << 60) for number in range(200 if claims_max == 16 else 2, 300, 2))


def test_greatest_id_of_a_range_covers_its_claims_in_memory_on_disk_and_after_a_restart(tmp_path):
    def apply(machine, claims):
        record = encode_log_record(
            RecordKind.CLAIMS, b"", timestamp_ns=GENESIS_NS, callers=[], extra=claims.tobytes(), version=CLAIMS_VERSION
        )
        machine.apply(machine.applied_index + 1, 1, record)

    with opened(tmp_path) as machine:
        machine.apply(1, 1, next(iter(make_records(1, 1))))
        apply(machine, build_claims(5, 9 << 64, 7))
        for index in range(40):
            assert machine.find_greatest_id(RANGE) == RANGE << 96 | 9 << 64
            apply(machine, build_claims(*range(50 * index, 50 * index + 50), range_number=RANGE + 1))
            machine.save()
        assert machine.loader.ids.stored_runs.first_recent_generation
    with opened(tmp_path) as machine:
        assert [machine.find_greatest_id(RANGE + step) for step in (0, 2)] == [RANGE << 96 | 9 << 64, 0]
