"""Tests that the id index finds the COMMIT rows that it stores by range."""

from contextlib import closing

import numpy as np
import pytest

from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.settlements import RANGE_ROWS_MIN, build_settled_entries, count_settled_rows
from tests.support.storage.id_index import Ids, rows_of


def add_block(ids, new_count, ranges=()):
    """Add new rows and then the COMMIT rows of `ranges`, and return each row's position by its first position."""
    origins = [*range(ids.end, ids.end + new_count)]
    origins += [position for first, count in ranges for position in range(first, first + count)]
    rows = rows_of(np.array(origins, np.uint64) + np.uint64(1))
    lookup = ids.known.find_and_register(rows, np.arange(len(rows)) >= new_count)
    ids.known.add(rows, ids.end, None, lookup, np.array(ranges, np.uint64).reshape(-1, 2))
    ids.blocks.append((ids.end, rows))
    ids.end += len(rows)
    return zip(origins, range(ids.end - len(rows), ids.end), strict=True)


def find_positions(ids, origins):
    key_indexes, entries = ids.known.find_ids(rows_of(np.array(origins, np.uint64) + np.uint64(1))[:, :2].copy())
    positions = {origin: [] for origin in origins}
    for index, position in zip(key_indexes.tolist(), entries[:, 1].tolist(), strict=True):
        positions[origins[index]].append(position)
    return {origin: sorted(found) for origin, found in positions.items()}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_id_index_finds_each_range_encoded_commit_once_across_compactions_and_restarts(tmp_path, seed):
    rng, expected, open_ranges = np.random.default_rng(seed), {}, []
    with closing(Ids(tmp_path)) as ids:
        for _ in range(40):
            ranges = [open_ranges.pop(rng.integers(len(open_ranges))) for _ in range(len(open_ranges) // 2)]
            counts = rng.choice([1, RANGE_ROWS_MIN - 1, RANGE_ROWS_MIN, 20, 128, 260], 2).tolist()
            open_ranges += [(ids.end, counts[0]), (ids.end + counts[0], counts[1])]
            for origin, position in add_block(ids, sum(counts) + int(rng.integers(2)), ranges):
                expected.setdefault(origin, []).append(position)
            ids.save()
            if rng.random() < 0.15:
                ids.restart()
            assert find_positions(ids, list(expected)) == expected
        ids.settle()
        ids.restart()
        assert find_positions(ids, rng.permutation(list(expected)).tolist()) == expected
        assert any(run.level for run in ids.known.stored_runs.runs[EntryFamily.SETTLED])


def test_id_index_stores_consecutive_commits_as_range_entries_instead_of_one_per_transfer(tmp_path):
    with closing(Ids(tmp_path)) as ids:
        add_block(ids, 900)
        add_block(ids, 0, [(100, 100)])
        ids.known.flush()
        ids.settle()
        runs = ids.known.stored_runs
        assert sum(map(len, runs.read_saved_entries(EntryFamily.IDS))) == 900
        (entries,) = runs.read_saved_entries(EntryFamily.SETTLED)
        assert (len(entries), count_settled_rows(entries)) == (2, 100)
        assert find_positions(ids, [99, 150, 200]) == {99: [99], 150: [150, 950], 200: [200]}


def test_commits_are_indexed_individually_if_too_far_from_their_prepares_for_a_range_entry():
    keys, entries = np.ones(50, np.uint64), np.empty((50, 2), np.uint64)
    assert build_settled_entries(np.array([[0, 50]], np.uint64), np.uint64(1 << 48), keys, entries) == 0
    assert keys.all()
