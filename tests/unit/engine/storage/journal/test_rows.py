"""Tests which saved blocks the cache of recent blocks keeps for background readers."""

from engine.storage.journal.rows import BLOCK_OVERHEAD_ROWS, PackedBlock, RecentBlocks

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


def test_a_reader_that_stopped_holds_blocks_only_up_to_twice_the_capacity():
    recent = RecentBlocks(0, 0, THREE_BLOCKS)
    recent.note_progress("stopped", 0)
    assert [save_block(recent) for _ in range(9)] == [1, 2, 3, 4, 5, 6, 6, 3, 3]
