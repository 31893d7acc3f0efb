"""Checks that the lifecycle checker's histories read packs, in stores, archives and cold objects."""

from unittest import mock

import pytest

from engine.storage.archive import block_files
from engine.storage.cold import chunks
from engine.storage.journal import saved_blocks
from tests.checker.lifecycle.histories import generate_scenario
from tests.checker.lifecycle.runner import find_violation


@pytest.mark.long
def test_lifecycle_seeds_read_packs_from_stores_archives_and_cold_objects(monkeypatch):
    readers = {}
    for module, name in ((saved_blocks, "read_pack"), (block_files, "expand_pack"), (chunks, "restore_hashes")):
        monkeypatch.setattr(module, name, readers.setdefault(name, mock.Mock(wraps=getattr(module, name))))
    for seed in range(5, 20):
        assert find_violation(generate_scenario(seed), seed) is None
        counts = {name: reader.call_count for name, reader in readers.items()}
        print(f"calls after seed {seed}: {counts}")
        if all(counts.values()):
            return
    pytest.fail(f"the seeds do not exercise packs: {counts}")
