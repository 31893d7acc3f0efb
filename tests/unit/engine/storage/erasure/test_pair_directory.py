"""Tests that the directory finds every readable pair's terms, and that an erasure ends the use of a secret."""

import threading
from pathlib import Path

import numpy as np
import pytest

from engine.core.formats.texts import derive_opaque_stem
from engine.exit_codes import EngineStopped
from engine.storage.erasure import pair_directory
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import NO_ACCOUNTS, KeyTree
from engine.storage.erasure.pair_directory import PairDirectory
from engine.storage.erasure.transfer_sealing import TextSealer, decrypt_pairs, list_pair_digests, shorten_for_directory


def seal(sealer: TextSealer, number: int, pair: bytes) -> tuple[bytes, bytes]:
    key = derive_opaque_stem(bytes([number])) + bytes(5)
    return sealer.seal([(key, b"\x04" + bytes(16) + b"\0" + pair)], 7)[0]


def read_term(item: tuple[bytes, bytes]) -> int:
    return int.from_bytes(list_pair_digests(item[1])[0][12:], "little")


def find(directory: PairDirectory, pair: bytes) -> set[int]:
    return set(directory.find_terms(shorten_for_directory([pair]))[0].tolist())


def test_a_large_store_is_decrypted_in_the_background_and_misses_no_later_text(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(pair_directory, "SCAN_ENTRIES", 4)
    (keys := KeyFile(tmp_path)).merge(KeyRing([tree := KeyTree.generate()]))
    sealers, may_continue = [TextSealer(tree) for _ in range(4)], threading.Event()
    saved = sorted(seal(sealers[number % 2], number, b"shop=north") for number in range(20))
    unsaved, later = seal(sealers[2], 20, b"shop=north"), seal(sealers[3], 21, b"shop=north")

    def scan(first_key: bytes, count: int) -> list[tuple[bytes, bytes]]:
        assert not first_key or may_continue.wait(30)
        return [item for item in saved if item[0] >= first_key][:count]

    directory = PairDirectory(keys, scan, lambda: [unsaved], decrypt_pairs)
    with pytest.raises(EngineStopped, match="retry"):
        find(directory, b"shop=north")
    directory.note_applied([later])
    threads = [thread for thread in threading.enumerate() if thread.name == "pair-directory"]
    may_continue.set()
    for thread in threads:
        thread.join(30)
    terms = find(directory, b"shop=north")
    assert terms == set(map(read_term, [*saved, unsaved, later])) and len(terms) == len(sealers)
    assert find(directory, b"shop=south") == set()


def test_pairs_are_found_after_their_tree_arrives_unless_they_are_erased(tmp_path: Path) -> None:
    sealer, keys = TextSealer(tree := KeyTree.generate(), 0), KeyFile(tmp_path)
    items = [seal(sealer, 0, b"a=erased"), seal(sealer, 1, b"a=kept")]
    directory = PairDirectory(keys, lambda *_: items, list, decrypt_pairs)
    assert find(directory, b"a=kept") == set()
    keys.merge(KeyRing([later_tree := tree.without(NO_ACCOUNTS, np.array([0], np.uint64))]))
    assert (find(directory, b"a=erased"), find(directory, b"a=kept")) == (set(), {read_term(items[1])})
    unrelated_tree = tree.without(NO_ACCOUNTS, np.array([2**63], np.uint64))
    assert list(map(sealer.has_erased_text, (tree, unrelated_tree, later_tree))) == [False, False, True]
