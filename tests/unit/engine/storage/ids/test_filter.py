"""Tests the vector code of the Bloom filter against the same bits computed in plain Python."""

import ctypes
import mmap

import numpy as np
import pytest

from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.ids.filter import WORDS_PER_BLOCK, RecentIdFilter, insert_keys, probe_segments, select_bit
from engine.storage.ids.memtable import Memtable

KEY = np.array([0x0123_4567_89AB_CDEF], np.uint64)


def probe(current, previous, keys, *, should_insert):
    hits = np.empty(len(keys), np.uint8)
    probe_segments(current, previous, keys, hits, should_insert)
    return hits.tolist()


def test_bloom_filter_insert_sets_one_bit_in_each_word_of_the_keys_block():
    keys = np.random.default_rng(1).integers(1, 1 << 64, 100, np.uint64)
    segment, expected = np.zeros((2, 7, WORDS_PER_BLOCK), np.uint64)
    with np.errstate(over="ignore"):
        for key in keys:
            for word in range(WORDS_PER_BLOCK):
                expected[(int(key) >> 32) * 7 >> 32, word] |= select_bit.py_func(key, word)
    insert_keys(segment, keys)
    assert segment.tolist() == expected.tolist()


@pytest.mark.parametrize("word", range(WORDS_PER_BLOCK))
def test_bloom_filter_reports_a_key_absent_if_any_one_of_its_bits_is_unset(word):
    segment = np.full((1, WORDS_PER_BLOCK), (1 << 64) - 1, np.uint64)
    segment[0, word] = 0
    assert probe(segment, segment, KEY.repeat(2), should_insert=False) == [0, 0]
    assert probe(segment, segment, KEY.repeat(2), should_insert=True) == [0, 1]


def test_bloom_filter_finds_a_key_of_the_previous_generation_and_adds_it_to_the_current_one():
    current, previous = np.zeros((2, 1, WORDS_PER_BLOCK), np.uint64)
    insert_keys(previous, KEY)
    assert probe(current, previous, KEY, should_insert=True) == [1]
    assert current.tolist() == previous.tolist()


def test_first_ids_find_the_filter_and_the_memtable_in_memory():
    id_filter, memtable = RecentIdFilter(), Memtable(ENTRY_WORDS[EntryFamily.IDS])
    memtable.page_in()
    assert all(is_resident(table) for table in (id_filter._current, id_filter._next, memtable._slots))


def is_resident(table):
    start = table.ctypes.data - table.ctypes.data % mmap.PAGESIZE
    pages = ctypes.create_string_buffer(table.nbytes // mmap.PAGESIZE)
    assert not ctypes.CDLL(None).mincore(ctypes.c_void_p(start), ctypes.c_size_t(len(pages) * mmap.PAGESIZE), pages)
    return all(page & 1 for page in pages.raw)
