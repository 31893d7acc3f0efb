"""Tests that large merges of the id index pause during a bulk load, but never fall behind without bound."""

from unittest.mock import patch

import pytest

from engine.core.formats.records import RECORD_BYTES
from engine.exit_codes import EngineStopped
from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.run_merger import RUNS_PER_MERGE
from engine.storage.ids.stored_runs import BULK_SAVE_BYTES_MIN, MERGE_LAG_RUNS, PARTS_PER_SAVE, PARTS_PER_SAVE_MAX
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened
from tests.support.storage.id_index import TINY, Ids, ordered_rows


@pytest.fixture
def ids(tmp_path):
    index = Ids(tmp_path, TINY._replace(unmerged_runs_max=0))  # Saves wait for the merge thread.
    yield index
    index.close()


def load_in_bulk(ids, merged_runs):
    """Add as many ids as fill `merged_runs` runs of level 1, with saves that all belong to a bulk load."""
    for _ in range(merged_runs):
        for _ in range(RUNS_PER_MERGE):
            ids.add(ordered_rows(1 + ids.end, TINY.newest_entries))
        ids.known.flush()
        for _ in range(20):
            ids.save(BULK_SAVE_BYTES_MIN)


def list_levels(ids):
    return sorted(run.level for run in ids.known.stored_runs.runs[EntryFamily.IDS])


@pytest.mark.long
def test_large_id_index_compaction_pauses_during_bulk_load_until_its_backlog_hits_a_limit(ids):
    load_in_bulk(ids, MERGE_LAG_RUNS)
    assert list_levels(ids) == [1] * MERGE_LAG_RUNS
    load_in_bulk(ids, 1)
    assert list_levels(ids) == [1] * (MERGE_LAG_RUNS + 1 - RUNS_PER_MERGE) + [2]
    assert ids.positions(ordered_rows(1, ids.end)[:, :2].copy()) == [{position} for position in range(ids.end)]


@pytest.mark.long
@pytest.mark.parametrize(("journal_bytes", "parts"), [(1000, 2 * PARTS_PER_SAVE), (0, PARTS_PER_SAVE_MAX)])
def test_large_id_index_compaction_progresses_under_light_load_and_fastest_when_idle(ids, journal_bytes, parts):
    load_in_bulk(ids, RUNS_PER_MERGE)  # The ids and their ranges now each have a full level.
    ids.save(journal_bytes)
    runs = [run for family_runs in ids.known.stored_runs.runs.values() for run in family_runs]
    assert sum(run.written_parts for run in runs if run.level == 2) == parts


def test_searched_bytes_cover_only_live_parts_that_lookups_have_used(ids):
    for _ in range(RUNS_PER_MERGE - 1):
        ids.add(ordered_rows(1 + ids.end, TINY.newest_entries))
    ids.known.flush()
    ids.settle()
    ids.restart()
    before = ids.store.searched_bytes
    ids.positions(ordered_rows(1, ids.end)[:, :2].copy())
    id_bytes = sum(run.parts * run.part_bytes for run in ids.known.stored_runs.runs[EntryFamily.IDS])
    assert ids.store.searched_bytes >= before + id_bytes > before + 16 * ids.end
    ids.add(ordered_rows(1 + ids.end, TINY.newest_entries))
    ids.known.flush()
    ids.settle()  # The merge replaces every searched run.
    assert ids.store.searched_bytes == 0


def test_lookup_in_a_closed_store_raises_an_error_instead_of_reading_unmapped_memory(ids):
    ids.add(rows := ordered_rows(1, TINY.newest_entries))
    ids.known.flush()
    ids.settle()
    ids.restart()
    assert all(ids.positions(rows[:, :2].copy()))
    ids.close()
    with pytest.raises(EngineStopped, match="closed"):
        ids.positions(rows[:, :2].copy())


def test_state_machine_reports_each_flush_size_to_the_id_index_for_compaction_pacing(tmp_path):
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(seed=1, records=3))
        runs = machine._ids.stored_runs
        with patch.object(runs, "take_pending_writes", wraps=runs.take_pending_writes) as take_pending_writes:
            machine.save()
        assert take_pending_writes.call_args.args[0] >= machine.head.next_position * RECORD_BYTES > 0
