"""Tests which saved blocks the cache of recent blocks keeps for background readers."""

import gc
from unittest.mock import patch

from engine.storage.journal.rows import BLOCK_OVERHEAD_ROWS, PackedBlock, RecentBlocks
from tests.support.storage.histories import apply_all, make_records, opened
from tests.support.storage.views import covering, views_of

THREE_BLOCKS = 3 * (1 + BLOCK_OVERHEAD_ROWS)


def save_block(recent):
    """Append and save a block of one row, and return the number of cached blocks."""
    recent.append(PackedBlock(recent.end, recent.end + 1, b""), 1)
    recent.mark_saved(recent.end)
    return len(recent.cached.blocks)


def test_blocks_stay_cached_until_the_slowest_reader_has_read_them():
    recent = RecentBlocks(0, 0, THREE_BLOCKS)
    recent.note_progress("slow", 1)
    recent.note_progress("fast", 3)
    assert [save_block(recent) for _ in range(6)] == [1, 2, 3, 3, 4, 5]
    recent.note_progress("slow", 6)
    assert save_block(recent) == 4
    assert [block.log_index for block in recent.saved_blocks_after(3)] == [4, 5, 6, 7]


def test_stalled_reader_pins_journal_blocks_only_up_to_twice_the_cache_capacity():
    recent = RecentBlocks(0, 0, THREE_BLOCKS)
    recent.note_progress("stopped", 0)
    assert [save_block(recent) for _ in range(9)] == [1, 2, 3, 4, 5, 6, 6, 3, 3]


def test_read_model_indexer_reports_its_progress_to_the_journal_block_cache(tmp_path):
    *records, last_record = make_records(seed=1, records=3)
    with (
        patch.object(RecentBlocks, "note_progress") as note_progress,
        opened(tmp_path / "data") as machine,
        views_of(machine, tmp_path / "views") as views,
    ):
        for batch in (records, [last_record]):
            apply_all(machine, batch)
            covering(views, machine)
    note_progress.assert_any_call("read models", len(records))


def test_cached_journal_blocks_are_not_tracked_by_the_python_garbage_collector():
    assert not gc.is_tracked(PackedBlock(0, 1, memoryview(b"block")))
