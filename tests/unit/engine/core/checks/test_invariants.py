"""Tests that a replica stops, and saves nothing, after a fault is planted in its kernel or in its counters."""

from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from engine.core.cross_group import apply_steps
from engine.core.cross_group.states import State
from engine.core.kernel import arrays
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.journal.block import HASH_BYTES, HASH_OFFSET, compute_block_hash
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened, texts_record
from tests.support.storage.step_histories import world

NEXT_RECORD = texts_record([])


@pytest.mark.parametrize(
    ("counter", "change", "rule"),
    [
        (arrays.NEXT_POSITION, 1, "positions leave no gap"),
        (arrays.LAST_TIMESTAMP, -2, "later than all earlier rows"),
        (arrays.FREE_RESERVATION_COUNT, 1, "reservation table is either open or free"),
        (arrays.TRANSACTION_COUNT, 1, "transaction table is either open or free"),
        (arrays.ACCOUNT_COUNT, 1, "without journal rows changes no table"),
        (arrays.REMOTE_DEADLINE_COUNT, 1 << 30, "deadlines fit their heap"),
    ],
)
def test_wrong_counter_stops_the_replica_before_the_next_record_is_saved(
    tmp_path: Path, counter: int, change: int, rule: str
) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 5))
        machine.save()
        head = machine.head
        machine.ledger_state.counter_words[counter] += change

        def apply_and_save() -> None:
            apply_all(machine, [NEXT_RECORD])
            machine.save()

        with pytest.raises(EngineStopped, match=rule) as stopped:
            apply_and_save()
        assert stopped.value.code == ExitCode.APPLY_FAILED
        with pytest.raises(EngineStopped):
            machine.save()
        assert machine.store.head() == head


@pytest.mark.parametrize(("lost_block", "rule"), [(0, "hash chain"), (-1, "every applied record")])
def test_save_that_misses_a_block_stops_the_replica(tmp_path: Path, lost_block: int, rule: str) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 5))
        del machine.store.journal.recent.cached.blocks[lost_block]
        with pytest.raises(EngineStopped, match=rule):
            machine.save()


def test_checkpoint_that_misses_a_reservation_stops_the_replica(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 30))
        assert machine.ledger_state.open_reservation_count
        machine.ledger_state.tables.reservations[:, 15] = 0
        with pytest.raises(EngineStopped, match="every open reservation"):
            machine.checkpoint()


@pytest.mark.parametrize("rule", ["state of the protocol's table", "all of its legs or none", "opens one transaction"])
def test_step_with_an_illegal_effect_stops_the_replica(tmp_path: Path, rule: str) -> None:
    apply_step_batch = apply_steps._apply_step_batch

    def apply_wrongly(tables, work, steps):
        stored_count = apply_step_batch(tables, work, steps)
        if rule.startswith("state"):
            steps.responses[:, 0] = State.EXPIRED
        tables.counters[arrays.TRANSACTION_COUNT] += np.uint64(rule.startswith("opens"))
        return stored_count - (stored_count > 0 and rule.startswith("all"))

    with (
        mock.patch.object(apply_steps, "_apply_step_batch", apply_wrongly),
        pytest.raises(EngineStopped, match=rule),
        world(tmp_path, 3, 10),
    ):
        pass


def test_copied_block_at_a_wrong_position_is_refused_before_it_can_trip_a_check(tmp_path: Path) -> None:
    with opened(tmp_path / "source", ROOMY) as source:
        apply_all(source, make_records(1, 1))
        first, second, *_ = (block.data for block in source.store.journal.recent.unsaved_blocks())
    shifted = bytearray(second)
    shifted[40] += 1  # This is the low byte of the block's first position.
    shifted[HASH_OFFSET : HASH_OFFSET + HASH_BYTES] = compute_block_hash(bytes(shifted))
    with opened(tmp_path / "copy", ROOMY) as machine:
        machine.replay_blocks([first])
        with pytest.raises(EngineStopped, match="does not follow the previous block"):
            machine.replay_blocks([bytes(shifted)])
        machine.replay_blocks([second])
        machine.checkpoint()
