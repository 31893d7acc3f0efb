"""Tests the growable Bloom filter of a checking group's leader."""

from pathlib import Path

import numpy as np

from engine.service.reused_ids.fingerprint_filter import FingerprintFilter


def test_the_filter_grows_in_files_and_misses_no_key(tmp_path: Path) -> None:
    keys = np.random.default_rng(4).integers(1, 1 << 64, 60_000, dtype=np.uint64)
    fingerprints = FingerprintFilter(tmp_path, memory_keys_max=1 << 12)
    assert sum(len(fingerprints.find_and_insert(batch)) for batch in np.split(keys, 60)) < 60
    for _ in range(3):  # Repeated keys take no room.
        assert len(fingerprints.find_and_insert(keys)) == len(keys)
    assert fingerprints.segment_count == 4
    assert Path("/proc/self/maps").read_text().count(str(tmp_path)) == 3
    assert not list(tmp_path.iterdir())


def test_a_key_that_is_repeated_within_a_batch_is_reported(tmp_path: Path) -> None:
    keys = np.array([5 << 40, 9 << 50, 5 << 40], np.uint64)
    assert FingerprintFilter(tmp_path).find_and_insert(keys).tolist() == [2]
