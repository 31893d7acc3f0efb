"""Tests that a key file survives crashes, notices damage, and writes only what a removal changes."""

import os
import random
from pathlib import Path

import numpy as np
import pytest

from engine.storage.erasure import paged_rows
from engine.storage.erasure.key_entries import ENTRY_BYTES, has_entries
from engine.storage.erasure.key_file import RECOVERED_FILE, KeyFile
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import NODE_DTYPE, KeyTree
from engine.storage.erasure.transfer_sealing import COPY_DTYPE

TREES = [KeyTree(b"tree %3d" % number, np.array([(0, 0, (1001, 77 + number))], NODE_DTYPE)) for number in range(2)]
ACCOUNTS = [random.Random(number).randbytes(15) + b"\0" for number in range(300)]


def create(folder: Path, *, may_use_entries: bool = True) -> KeyFile:
    key_file = KeyFile(folder)
    key_file.may_use_entries = may_use_entries
    key_file.merge(KeyRing(TREES))
    return key_file


def list_entries(data: bytes) -> list[bytes]:
    return [data[start : start + ENTRY_BYTES] for start in range(0, len(data), ENTRY_BYTES)]


def list_node_keys(ring: KeyRing) -> set[bytes]:
    return {key.tobytes() for tree in ring.trees.values() for key in tree.nodes["key"]}


@pytest.mark.parametrize("seed", range(3))
def test_the_file_has_exactly_the_remaining_keys_after_any_removals_and_starts(tmp_path, monkeypatch, seed) -> None:
    monkeypatch.setattr(paged_rows, "PAGE_ROWS_MAX", 50)
    rng, key_file, earlier_keys = random.Random(seed), create(tmp_path), set()
    accounts, copies = [], np.empty(0, COPY_DTYPE)
    for step in range(12):
        earlier_keys |= list_node_keys(key_file.ring)
        if step % 2:
            key_file.destroy_keys(new_accounts := rng.sample(ACCOUNTS, rng.choice((1, 20))))
            accounts += new_accounts
        else:
            leaves = [rng.choice((0, 2**64 - 9)) + rng.randrange(9) for _ in range(3)]
            key_file.destroy_copies(new_copies := np.array([(TREES[1].id, leaf) for leaf in leaves], COPY_DTYPE))
            copies = np.append(copies, new_copies)
        key_file = KeyFile(tmp_path) if rng.random() < 0.3 else key_file
    expected = KeyRing(TREES).without(accounts).without_copies(copies)
    assert key_file.ring.encoded == KeyFile(tmp_path).ring.encoded == expected.encoded
    assert key_file.ring.trees[TREES[0].id].derive_keys(ACCOUNTS) == TREES[0].derive_keys(set(ACCOUNTS) - set(accounts))
    data = key_file.path.read_bytes()
    assert not any(key in data for key in earlier_keys - list_node_keys(expected))
    key_file.repair()
    assert (key_file.path.read_bytes(), key_file.copies) == (data, [])


def test_a_removal_changes_no_more_entries_after_many_earlier_ones(tmp_path: Path) -> None:
    key_file, counts = create(tmp_path), []
    for accounts in (ACCOUNTS[:1], ACCOUNTS[1:-1], ACCOUNTS[-1:]):
        before, inode = set(list_entries(key_file.path.read_bytes())), key_file.path.stat().st_ino
        key_file.destroy_keys(accounts)
        assert key_file.path.stat().st_ino == inode
        counts.append(len(before ^ set(list_entries(key_file.path.read_bytes()))))
    assert counts[2] <= counts[0]


@pytest.mark.parametrize("seed", range(8))
def test_a_crash_during_a_removal_loses_no_other_key_and_the_removal_can_be_repeated(tmp_path, seed) -> None:
    rng, key_file = random.Random(seed), create(tmp_path)
    key_file.destroy_keys(ACCOUNTS[:5])
    before = list_entries(key_file.path.read_bytes())
    key_file.destroy_keys(ACCOUNTS[5:8])
    after = list_entries(key_file.path.read_bytes())
    if seed % 2:  # Some of the replaced nodes are overwritten.
        data = b"".join([*map(rng.choice, zip(before, after, strict=False)), *after[len(before) :]])
    else:  # Some of the new entries are written.
        tail = b"".join(rng.choice((entry, entry, bytes(32), rng.randbytes(32))) for entry in after[len(before) :])
        data = b"".join(before) + tail[: rng.randrange(len(tail))]
    key_file.path.write_bytes(data)
    (restarted := KeyFile(tmp_path)).destroy_keys(ACCOUNTS[:8])
    assert restarted.ring.encoded == key_file.ring.encoded
    stored_keys = {entry[8:24] for entry in list_entries(key_file.path.read_bytes())[3:]}
    assert stored_keys - {*ACCOUNTS, bytes(16)} == list_node_keys(key_file.ring)


@pytest.mark.parametrize("may_use_entries", [False, True])
def test_a_flipped_bit_or_a_lost_end_never_yields_other_keys(tmp_path: Path, may_use_entries: bool) -> None:
    (key_file := create(tmp_path, may_use_entries=may_use_entries)).destroy_keys(ACCOUNTS[:1])
    data, rng = key_file.path.read_bytes(), random.Random(1)
    assert has_entries(data) == may_use_entries
    for offset in (*range(0, 160, 7), *rng.sample(range(len(data)), 40)):
        flipped = data[:offset] + bytes([data[offset] ^ 1 << rng.randrange(8)]) + data[offset + 1 :]
        for damaged in (flipped, data[: offset // ENTRY_BYTES * ENTRY_BYTES]):
            key_file.path.write_bytes(damaged)
            assert KeyFile(tmp_path).ring.encoded in (key_file.ring.encoded, KeyRing().encoded)


@pytest.mark.parametrize("may_use_entries", [False, True])
def test_a_damaged_file_is_kept_and_a_recovered_file_is_merged(tmp_path: Path, may_use_entries: bool) -> None:
    path = create(tmp_path, may_use_entries=may_use_entries).path
    intact = path.read_bytes()
    path.write_bytes(damaged := intact[:-1])
    (key_file := KeyFile(tmp_path)).merge(KeyRing([new_tree := KeyTree.generate()]))
    assert [copy.read_bytes() for copy in key_file.copies] == [damaged]
    (tmp_path / RECOVERED_FILE).write_bytes(intact)
    key_file.repair()
    assert KeyFile(tmp_path).ring.trees.keys() == {new_tree.id, *(tree.id for tree in TREES)}
    assert [copy.read_bytes() for copy in key_file.copies] == [damaged]
    key_file.delete_copies()
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("may_use_entries", [False, True])
@pytest.mark.parametrize("harm", [Path.unlink, lambda path: os.truncate(path, 40)])
def test_a_running_process_writes_a_lost_file_again(tmp_path: Path, may_use_entries: bool, harm) -> None:
    key_file = create(tmp_path, may_use_entries=may_use_entries)
    for change in (key_file.repair, lambda: key_file.destroy_keys(ACCOUNTS[:1])):
        harm(key_file.path)
        change()
        assert KeyFile(tmp_path).ring.encoded == key_file.ring.encoded
