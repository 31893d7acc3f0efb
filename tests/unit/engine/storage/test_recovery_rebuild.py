"""Tests that damaged derived data is rebuilt from the journal, and that no id is posted twice in the meantime."""

import logging
from pathlib import Path

import numpy as np
import pytest

from engine.core.formats.log_record import decode_log_record
from engine.core.formats.records import Kind
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.ids.index import IdIndexLimits
from engine.storage.verify.verify import verify
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened
from tests.support.storage.id_index import Ids, entries_address, flip_bit, rows_of
from tests.support.storage.tampering import database


@pytest.mark.long
@pytest.mark.parametrize("at", [0, 1, 8, 16, 30])
def test_corrupt_journal_head_pointer_is_rebuilt_without_skipping_records(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, at: int
) -> None:
    """Its fields are log index, term, position and hash: what the log delivers again begins behind the first."""
    records = make_records(4, 60)
    with opened(tmp_path) as machine:
        apply_all(machine, records[:-1])
        machine.close()
        head = machine.head
    with database(tmp_path, b"state") as cursor:
        assert cursor.set_key(b"head")
        data = bytearray(cursor.value())
        data[at] ^= 4
        cursor.put(b"head", bytes(data))
    with caplog.at_level(logging.WARNING), opened(tmp_path) as machine:
        assert machine.head == head
        assert "the pointer to the journal's end in" in caplog.text
        apply_all(machine, records[-1:])
        assert machine.applied_index == len(records)
        machine.close()
    verify(tmp_path)


def test_head_pointer_past_the_last_block_raises_data_damaged(tmp_path: Path) -> None:
    with opened(tmp_path) as machine:
        apply_all(machine, make_records(4, 60))
        machine.close()
    with database(tmp_path, b"journal") as cursor:
        cursor.last()
        cursor.delete()
    with (
        pytest.raises(EngineStopped, match="ends at log index 61, but the store's metadata says 62") as stopped,
        opened(tmp_path),
    ):
        pass
    assert stopped.value.code == ExitCode.DATA_DAMAGED


@pytest.mark.long
@pytest.mark.parametrize("byte", [0, 8, 14])
def test_id_index_corruption_at_runtime_does_not_cause_a_double_post(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, byte: int
) -> None:
    """The bytes are of its fingerprint, its position, and a position behind the end."""
    monkeypatch.setattr("engine.storage.recovery.STARTUP_CHECK_BYTES", 0)  # As if the run were too old to be checked.
    limits = ROOMY._replace(recent_rows=8, ids=IdIndexLimits(newest_entries=8192, part_bytes=1 << 18))
    records = make_records(4, 20, rows_max=2000)
    with opened(tmp_path, limits) as machine:
        for record in records:
            apply_all(machine, [record])
            machine.save()
        head = machine.head
        run = machine._ids.stored_runs.runs[EntryFamily.IDS][0]
        keys, wanted = (
            machine.store.runs.read_entries(run, 0)[:, 0],
            machine._ids._fingerprint_ids(decode_log_record(records[2]).rows[-1:, :2].copy()),
        )
        flip_bit(
            tmp_path / "store",
            entries_address(machine.store.runs, run) + 16 * int(np.searchsorted(keys, wanted[0])) + byte,
        )
        with pytest.raises(EngineStopped, match="restart this replica") as stopped:
            apply_all(machine, records[2:3])
        assert stopped.value.code == ExitCode.INDEX_DAMAGED
    with opened(tmp_path, limits) as machine:
        apply_all(machine, records[2:3])
        assert machine.head.next_position == head.next_position
        machine.store.runs.require_no_reported_damage()


def test_corrupt_reversed_total_in_the_index_stops_the_replica(tmp_path: Path) -> None:
    ids = Ids(tmp_path, IdIndexLimits(newest_entries=8192, part_bytes=1 << 18))
    for first in (1, 8001):
        names = np.arange(first, first + 8000, dtype=np.uint64)
        ids.add(rows_of(names + np.uint64(1 << 20), Kind.REVERSE, names))
    while ids.known.stored_runs._unsaved_generations:
        ids.save()
    reversed_ids = rows_of(np.arange(1, 8001, dtype=np.uint64))[:, :2].copy()
    assert ids.known.read_dependent_totals(reversed_ids).reversed[:, 0].all()
    run = ids.known.stored_runs.runs[EntryFamily.FOLLOWED][0]
    flip_bit(tmp_path, entries_address(ids.store, run) + 8 * (ENTRY_WORDS[EntryFamily.FOLLOWED] * 3000 + 3))
    with pytest.raises(EngineStopped, match="restart this replica"):
        ids.known.read_dependent_totals(reversed_ids)
    ids.close()
