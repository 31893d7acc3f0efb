"""Tests the search of a single run of the id index."""

import numpy as np
import pytest

from engine.core.formats.records import Words
from engine.storage.ids import runs
from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.parts import RECENT, first_key_of_part, part_of_key
from engine.storage.ids.runs import PART_BYTES, RunDirectory, allocate_address_cache, plan_run


def search(entries: Words, keys: np.ndarray, capacity: int) -> tuple[int, np.ndarray, Words]:
    run = plan_run(EntryFamily.IDS, 1, len(entries), 0, part_bytes=1024)
    parts = [run.encode(run.select_entries(entries, part), part) for part in run.live_parts]
    directory = RunDirectory([run], {1: allocate_address_cache(run)}, 0, lambda _, part: parts[part].ctypes.data)
    key_indexes, matches = np.empty(capacity, np.int64), np.empty((capacity, 2), np.uint64)
    return directory.find(keys, np.full(len(keys), RECENT, np.uint8), key_indexes, matches), key_indexes, matches


@pytest.mark.quick_cases(9)
@pytest.mark.parametrize("spread", [200, 1 << 20, 1 << 64])
@pytest.mark.parametrize("size", [1, 2, 9, 300, 5000])
def test_id_index_segment_search_finds_every_stored_key_and_no_adjacent_key(
    monkeypatch: pytest.MonkeyPatch, spread: int, size: int
) -> None:
    monkeypatch.setattr(runs, "CACHED_ADDRESSES_MAX", 4)
    rng = np.random.default_rng(1)
    keys = np.sort(rng.integers(1, spread, size, dtype=np.uint64))
    entries = np.stack((keys, np.arange(size, dtype=np.uint64)), axis=1)
    wanted_keys = rng.permutation(np.unique(np.concatenate((keys, keys + 1, keys - 1))))
    count, key_indexes, matches = search(entries, wanted_keys, size)
    assert count == size
    assert sorted(matches.tolist()) == entries.tolist()
    assert (wanted_keys[key_indexes] == matches[:, 0]).all()


def test_id_index_finds_keys_on_both_sides_of_a_block_boundary() -> None:
    boundaries = [first_key_of_part(part, 7) for part in range(8)]
    keys = np.array([key for edge in boundaries for key in range(edge - 32, edge + 32) if 0 < key < 1 << 64], np.uint64)
    assert search(np.stack((keys, keys), axis=1), keys, len(keys))[0] == len(keys)


def test_id_index_search_with_a_too_small_result_buffer_returns_the_required_size() -> None:
    entries = np.array([[5, position] for position in range(9)], np.uint64)
    assert search(entries, np.array([5], np.uint64), 2)[0] == 9


def test_each_part_of_a_run_with_four_billion_ids_is_located_only_once() -> None:
    run = plan_run(EntryFamily.IDS, 1, 1 << 32, 0, PART_BYTES)
    parts = range(0, run.parts, run.parts // 64)
    values, located_parts = {part: run.encode(np.empty((0, 2), np.uint64), part) for part in parts}, []

    def locate(_: object, part: int) -> int:
        located_parts.append(part)
        return values[part].ctypes.data

    directory = RunDirectory([run], {1: allocate_address_cache(run)}, 0, locate)
    keys = np.array([first_key_of_part(part, run.parts) for part in parts] * 3, np.uint64)
    no_room = np.empty(0, np.int64), np.empty((0, 2), np.uint64)
    assert directory.find(keys, np.full(len(keys), RECENT, np.uint8), *no_room) == 0
    assert located_parts == list(parts)


def test_index_segment_for_a_trillion_ids_needs_little_memory_and_under_19_bytes_per_id() -> None:
    run = plan_run(EntryFamily.IDS, 1, 10**12, 0, PART_BYTES)
    last_part, count = run.parts - 1, 10**12 // run.parts
    first_key = first_key_of_part(last_part, run.parts)
    assert [part_of_key(key, run.parts) for key in (first_key - 1, first_key)] == [last_part - 1, last_part]
    keys = np.sort(np.random.default_rng(1).integers(first_key, 1 << 64, count, np.uint64))
    value, cache = run.encode(np.stack((keys, keys), axis=1), last_part), allocate_address_cache(run)
    assert value.nbytes < 19 * count
    assert cache.nbytes <= 16 << 20
    directory = RunDirectory([run], {1: cache}, 0, lambda *_: value.ctypes.data)
    no_room = np.empty(0, np.int64), np.empty((0, 2), np.uint64)
    assert directory.find(keys, np.full(count, RECENT, np.uint8), *no_room) == count
