"""The map budget counts a write until a measurement of the store includes it."""

import pytest

from engine.rpc.faults import CallFailed
from engine.service.health.store_size import is_store_limit
from engine.service.pipeline.capacity import MapBudget

MIB = 1 << 20


def test_write_counts_against_the_lmdb_size_budget_until_it_is_persisted_and_measured() -> None:
    budget = MapBudget(8 * MIB)
    budget.begin(3 * MIB)
    budget.finish(3 * MIB)
    for saved_index in (0, 4):
        budget.record_measurement(0, saved_index=saved_index, applied_index=5)
        with pytest.raises(CallFailed, match="retry shortly"):
            budget.require_room(MIB)
    budget.record_measurement(3 * MIB, saved_index=5, applied_index=5)
    assert not budget.needs_measurement
    budget.require_room(MIB)


def test_nearly_full_lmdb_map_refuses_large_writes_first_and_then_reports_the_store_as_full() -> None:
    budget = MapBudget(8 * MIB)
    budget.record_measurement(6 * MIB, saved_index=0, applied_index=0)
    with pytest.raises(CallFailed, match="store_map_bytes_max"):
        budget.require_room(MIB)
    budget.require_room(128)
    assert not budget.shortage
    budget.record_measurement(7 * MIB + 1, saved_index=0, applied_index=0)
    assert is_store_limit(budget.shortage)
