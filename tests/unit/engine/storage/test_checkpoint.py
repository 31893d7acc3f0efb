"""Tests that a checkpoint copied while records are being applied captures the ledger state at one point in time."""

import weakref
from pathlib import Path

import numpy as np
import pytest

from engine.core.formats.records import RECORD_DTYPE, Kind, Words
from engine.core.ledger_state import CHUNK_ROWS, LedgerState
from engine.storage import checkpoint as copied_book
from engine.storage.checkpoint import Checkpoints, LedgerStateCopy
from engine.storage.verify.verify import verify
from tests.support.storage.checked_copy import CheckedCopy, joined
from tests.support.storage.histories import (
    GENESIS_NS,
    ROOMY,
    apply_all,
    make_records,
    number_id,
    opened,
    record_of,
    settings_record,
)
from tests.support.storage.step_histories import world

ACCOUNTS = 5 * CHUNK_ROWS


def test_loading_a_checkpoint_keeps_few_chunks_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, [settings_record()])
        for first in range(1, ACCOUNTS, CHUNK_ROWS):
            rows = np.zeros(CHUNK_ROWS, RECORD_DTYPE)
            rows["id"] = list(map(number_id, range(first, first + CHUNK_ROWS)))
            rows["kind"], rows["ledger"] = Kind.CREATE_ACCOUNT, 1
            apply_all(machine, [record_of(rows, GENESIS_NS + first)])
        machine.close()
    read_chunk, chunks = Checkpoints._read_chunk, list[weakref.ref[Words]]()

    def read_and_count(*arguments):
        assert sum(chunk() is not None for chunk in chunks) <= 2
        chunks.append(weakref.ref(chunk := read_chunk(*arguments).copy()))
        return chunk

    monkeypatch.setattr(Checkpoints, "_read_chunk", read_and_count)
    with opened(tmp_path, ROOMY) as machine:
        assert machine.ledger_state.account_count == ACCOUNTS <= len(chunks) * CHUNK_ROWS


@pytest.mark.quick_cases(0, long=2)
@pytest.mark.parametrize("seed", range(4))
def test_every_state_change_by_a_log_record_is_marked_dirty_for_the_next_checkpoint(tmp_path: Path, seed: int) -> None:
    with opened(tmp_path, ROOMY) as machine:
        check = CheckedCopy(lambda: machine.ledger_state)
        for record in make_records(seed, 200, rows_max=3):
            apply_all(machine, [record])
            check()


@pytest.mark.quick_cases(0, long=2)
@pytest.mark.parametrize("seed", range(4))
def test_every_state_change_by_a_cross_group_transaction_is_marked_dirty_for_checkpointing(
    tmp_path: Path, seed: int
) -> None:
    with world(tmp_path, seed, 0, splits=True) as made:
        checks = [CheckedCopy(lambda machine=machine: machine.ledger_state) for machine in made.machines]  # type: ignore[misc]
        for _ in range(100):
            made.run(1)
            for check in checks:
                check()


@pytest.mark.long
@pytest.mark.parametrize("patience", [0, 8])
def test_incrementally_copied_checkpoint_is_consistent_at_one_log_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, patience: int
) -> None:
    monkeypatch.setattr(copied_book, "RECOPIES_PER_FIRST_COPY", 1)
    monkeypatch.setattr(copied_book, "EXTRA_COPY_STEPS", patience)
    monkeypatch.setattr("engine.storage.saver.CHUNKS_COPIED_PER_SAVE", 1)
    records = make_records(4, 40, accounts=ACCOUNTS)
    copied = []
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, records[:2])
        machine._checkpoints.begin(machine.ledger_state)
        for number, record in enumerate(records[2:]):
            copied.append(machine._checkpoints.state_copy is None)
            apply_all(machine, [record])
            if number % 3 == 0:
                machine.save()
        assert 1 < copied.index(True) < len(copied) - 1
        while machine._checkpoints.in_progress:
            machine.save()
        head, accounts = machine.head, machine.ledger_state.account_rows().copy()
        assert 2 < machine._checkpoints.manifest.log_index < head.log_index
    with opened(tmp_path, ROOMY) as machine:
        assert machine.head == head
        assert np.array_equal(machine.ledger_state.account_rows(), accounts)
        machine.close()
    verify(tmp_path, outcomes=False)


def test_checkpoint_copy_finishes_even_if_every_chunk_keeps_changing() -> None:
    ledger_state = LedgerState(0, accounts=ACCOUNTS)
    ledger_state.tables.counters[0] = ACCOUNTS
    copy, steps = LedgerStateCopy(ledger_state), 0
    ledger_state.tables.dirty_accounts[:] = 1
    while not copy.step(ledger_state, 1):
        ledger_state.tables.dirty_accounts[:] = 1
        ledger_state.tables.accounts[:ACCOUNTS, 2] += np.uint64(1)
        steps += 1
    assert 0 < steps < 100
    assert np.array_equal(joined(list(copy.rows(ledger_state).accounts.values())), ledger_state.account_rows())


def test_many_small_records_trigger_a_checkpoint_and_an_id_run(tmp_path, monkeypatch):
    monkeypatch.setattr("engine.storage.checkpoint.CHECKPOINT_INTERVAL_RECORDS", 20)
    monkeypatch.setattr("engine.storage.ids.index.BACKLOG_RECORDS_MAX", 20)
    with opened(tmp_path, ROOMY) as machine:
        for record in make_records(1, 30, rows_max=1):
            apply_all(machine, [record])
            machine.save()
        assert machine._checkpoints.manifest.log_index == 20
        assert machine._ids.covered_position >= machine._checkpoints.manifest.next_position
