"""Tests that the hash tables publish their entries with barriers, which no run on x86-64 could show."""

import re

import numba
import numpy as np

from engine.core.kernel.tables import find_hashed, insert_entry


def test_hash_table_entries_are_stored_with_release_order_and_loaded_with_acquire_order():
    @numba.njit
    def insert_and_find(slots, rows, id_hash):
        insert_entry(slots, id_hash, 1)
        return find_hashed(slots, rows, id_hash, rows[1, 0], rows[1, 1])

    rows = np.arange(32, dtype=np.uint64).reshape(2, 16)
    assert insert_and_find(np.zeros(4, np.uint64), rows, np.uint64(7 << 40 | 3)) == 1
    (code,) = insert_and_find.inspect_llvm().values()
    assert re.search(r"store atomic i64 .* release", code)
    assert re.search(r"load atomic i64, .* acquire", code)
