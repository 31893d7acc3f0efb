"""Tests looking up blocks by position or log index, and rows by position, both in LMDB and in memory."""

from collections.abc import Iterator
from pathlib import Path

import lmdb
import numpy as np
import numpy.typing as npt
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE, BatchResult
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import open_environment, write_transaction
from engine.storage.journal.block import GENESIS_HASH, encode_block
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import BLOCK_OVERHEAD_ROWS, PackedBlock, RecentBlocks, StoredRows
from tests.support.storage.journal_scans import read_blocks_from

BLOCK_ROWS = (3, 0, 0, 5, 1, 0, 40, 2, 0, 0)
"""Rows of each block; those without are ticks, or batches of which every id was known."""
LOG_INDICES = (1, 2, 5, 6, 7, 9, 10, 11, 14, 15)


def applied(first_position: int, rows: int, rng: np.random.Generator) -> BatchResult:
    words = rng.integers(0, 1 << 63, (rows, 16), dtype=np.uint64)
    words[:, 0] = np.arange(first_position, first_position + rows)
    words[:, 15] = legs_of(rows, rng) << np.uint64(48)
    index = np.flatnonzero(rng.random(rows) < 0.3).astype(np.uint32)
    return BatchResult(words, index, rng.integers(0, 9, (len(index), 2), dtype=np.uint64), np.empty(0, RESULT_DTYPE), 7)


def legs_of(rows: int, rng: np.random.Generator) -> npt.NDArray[np.uint64]:
    """Chains of some legs, local ones and those of steps: the three top bits say which step."""
    legs: list[int] = []
    while len(legs) < rows:
        step, count = int(rng.choice([0, 0, 1, 2])), int(rng.integers(1, 4))
        legs += [step << 13 | leg for leg in range(count)]
    return np.array(legs[:rows], np.uint64)


class Sample:
    """A journal of `BLOCK_COST_ROWS`, and what it should give."""

    def __init__(self, environment: lmdb.Environment, folder: Path, recent_rows: int | None = None) -> None:
        rng = np.random.default_rng(5)
        self.environment, self.folder = environment, folder
        self.journal = Journal(environment, folder)
        if recent_rows is not None:
            self.journal.recent = RecentBlocks(0, 0, recent_rows)
        self.expected: list[tuple[list[int], list[int], bool]] = []
        for log_index, count in zip(LOG_INDICES, BLOCK_ROWS, strict=True):
            self.append(applied(len(self.expected), count, rng), log_index)

    def append(self, block: BatchResult, log_index: int) -> None:
        first = len(self.expected)
        data, _ = encode_block(
            block,
            preamble=b"",
            extra=b"",
            log_index=log_index,
            term=1,
            first_position=first,
            previous_hash=GENESIS_HASH,
        )
        with write_transaction(self.environment, self.folder) as transaction:
            self.journal.append(transaction, [PackedBlock(first, log_index, data)])
        if self.journal.recent.end == first:
            self.journal.recent.append(PackedBlock(first, log_index, data), len(block.rows))
            self.journal.recent.mark_saved(log_index)
        requested = dict(zip(block.requested_index.tolist(), block.requested_amount.tolist(), strict=True))
        legs = [*(block.rows[:, 15] >> np.uint64(48)).tolist(), 0]
        for number, row in enumerate(block.rows.tolist()):
            is_last = legs[number + 1] != legs[number] + 1
            self.expected.append((row, requested.get(number, row[6:8]), is_last))

    def check(self, positions: list[int], found: StoredRows) -> None:
        assert found.rows.tolist() == [self.expected[at][0] for at in positions]
        assert found.requested.tolist() == [self.expected[at][1] for at in positions]
        assert found.is_last_leg.tolist() == [self.expected[at][2] for at in positions]


@pytest.fixture
def sample(tmp_path: Path) -> Iterator[Sample]:
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment:
        yield Sample(environment, tmp_path)


def positions_of(count: int, below: int, seed: int) -> list[int]:
    return [int(one) for one in np.random.default_rng(seed).integers(0, below, count)]


def test_journal_lookup_returns_rows_in_request_order_with_amounts_and_chain_boundaries(sample: Sample) -> None:
    for seed in range(20):
        positions = positions_of(30, len(sample.expected), seed)
        sample.check(positions, sample.journal.stored_rows_at(np.array(positions, np.uint64)))


def test_sparse_row_lookups_in_large_blocks_return_the_right_rows(sample: Sample) -> None:
    rng = np.random.default_rng(6)
    for log_index in (16, 17):
        sample.append(applied(len(sample.expected), 1000, rng), log_index)
    count = len(sample.expected)
    edges = [[count - 1], [0], [count - 1001, count - 1000], [count - 2000]]
    for positions in (*edges, *(positions_of(number % 12, count, number) for number in range(60))):
        sample.check(positions, sample.journal.stored_rows_at(np.array(positions, np.uint64)))


def test_journal_lookup_with_an_empty_position_list_returns_no_rows(sample: Sample) -> None:
    assert sample.journal.rows_at(np.empty(0, np.uint64)).shape == (0, 16)


def test_position_past_the_journal_end_raises_data_damaged(sample: Sample) -> None:
    with pytest.raises(EngineStopped, match="position 51") as stopped:
        sample.journal.rows_at(np.array([3, len(sample.expected)], np.uint64))
    assert stopped.value.code == ExitCode.DATA_DAMAGED


@pytest.mark.parametrize("rows", [0, 8, 16, 32, 200])
def test_journal_rows_are_identical_whether_read_from_the_cache_or_from_disk(tmp_path: Path, rows: int) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment:
        sample = Sample(environment, tmp_path, rows)
        positions = positions_of(200, len(sample.expected), 1)
        sample.check(positions, sample.journal.stored_rows_at(np.array(positions, np.uint64)))


def test_block_cache_keeps_only_the_newest_blocks_within_its_capacity(tmp_path: Path) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment:
        sample = Sample(environment, tmp_path, 3 * BLOCK_OVERHEAD_ROWS + 2)
        kept = sample.journal.recent.cached
        assert [block.log_index for block in kept.blocks] == [11, 14, 15]
        assert (kept.start, kept.preceding_log_index) == (49, 10)


def test_journal_cache_never_evicts_unflushed_blocks_or_reports_them_as_flushed(tmp_path: Path) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment:
        whole = Sample(environment, tmp_path, 1000).journal.recent.cached.blocks
        recent = RecentBlocks(0, 0, 1)
        for block, rows in zip(whole, BLOCK_ROWS, strict=True):
            recent.append(block, rows)
        assert recent.unsaved_blocks() == whole
        assert recent.saved_blocks_after(0) == []
        recent.mark_saved(6)
        assert recent.unsaved_blocks() == whole[4:]
        assert recent.saved_blocks_after(6) == []
        recent.mark_saved(15)
        assert recent.saved_blocks_after(9) is None
        assert recent.saved_blocks_after(15) == recent.unsaved_blocks() == []


@pytest.mark.parametrize("rows", [8, 200])
def test_journal_scan_returns_the_same_blocks_for_any_cache_size(tmp_path: Path, rows: int) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment:
        sample = Sample(environment, tmp_path, rows)
        position = 0
        for number, (log_index, count) in enumerate(zip(LOG_INDICES, BLOCK_ROWS, strict=True)):
            position += count
            found = [block.header.log_index for block in sample.journal.blocks_after(position, log_index)]
            assert found == list(LOG_INDICES[number + 1 :])


def test_lookup_by_log_index_returns_the_block_or_none(sample: Sample) -> None:
    for log_index in range(17):
        block = sample.journal.block_for_log_index(log_index)
        assert (block.header.log_index if block else None) == (log_index if log_index in LOG_INDICES else None)


def test_lookup_by_position_returns_the_containing_block(sample: Sample) -> None:
    for position in range(len(sample.expected)):
        block = sample.journal.block_at(position)
        assert block is not None
        assert block.header.first_position <= position < block.header.end_position
    assert sample.journal.block_at(len(sample.expected)) is None


def test_journal_scan_returns_all_later_blocks_including_empty_ones(sample: Sample) -> None:
    position = 0
    for number, (log_index, rows) in enumerate(zip(LOG_INDICES, BLOCK_ROWS, strict=True)):
        position += rows
        found = [block.header.log_index for block in sample.journal.blocks_after(position, log_index)]
        assert found == list(LOG_INDICES[number + 1 :])


def test_journal_scan_from_a_position_starts_with_the_block_that_contains_it(sample: Sample) -> None:
    for position in range(len(sample.expected)):
        headers = [block.header for block in read_blocks_from(sample.journal, position)]
        assert headers[0].first_position <= position < headers[0].end_position
        assert headers[-1].log_index == LOG_INDICES[-1]


def test_lookups_in_an_empty_journal_return_nothing(tmp_path: Path) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 20) as environment:
        journal = Journal(environment, tmp_path)
        assert journal.last_header() is None
        assert journal.block_for_log_index(1) is None
        assert journal.block_at(0) is None
        assert list(read_blocks_from(journal, 0)) == []
