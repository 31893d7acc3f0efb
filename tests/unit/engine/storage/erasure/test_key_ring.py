"""Tests that removing keys from a ring keeps all other keys, in any order of merges."""

import random

import numpy as np

from engine.storage.erasure.key_pages import build_page
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import NO_ACCOUNTS, NODE_DTYPE, KeyTree, pack_accounts
from engine.storage.erasure.sealing import NoKey, open_names
from engine.storage.erasure.transfer_sealing import TextSealer, list_pair_digests, open_transfer_texts
from engine.storage.views.index.pair_hashes import digest_pairs, hash_pair_digests, hash_pairs
from postingengine.v1.admin_service_pb2 import KeyRingRequest

FIXED_TREE = KeyTree(b"fixed id", np.array([(0, 0, (1, 2))], NODE_DTYPE))


def test_a_tree_loses_exactly_the_removed_keys_and_keeps_no_node_above_them() -> None:
    rng = random.Random(1)
    accounts = [rng.randbytes(16) for _ in range(200)]
    leaves = np.array([0, 1, 2**64 - 1, *range(2**63 - 100, 2**63 + 100)], np.uint64)
    account_keys, leaf_keys, tree = FIXED_TREE.derive_keys(accounts), FIXED_TREE.derive(leaves), FIXED_TREE
    assert len({*account_keys.values(), *leaf_keys}) == len(accounts) + len(leaves)
    for step in range(3):
        tree = tree.without(pack_accounts(accounts[step::7]), leaves[step::7])
    assert tree.derive_keys(accounts) == {id: account_keys[id] for index, id in enumerate(accounts) if index % 7 > 2}
    assert tree.derive(leaves) == [key if index % 7 > 2 else None for index, key in enumerate(leaf_keys)]
    covered = sum(1 << 64 - int(depth) for depth in tree.nodes["depth"])
    assert covered == 2**64 - len(tree.erased) - len(tree.erased_leaves)


def test_merged_rings_have_every_tree_and_no_key_that_either_has_removed() -> None:
    ann, bob, other = b"a" * 16, b"b" * 16, KeyTree.generate()
    first, second = (
        KeyRing([FIXED_TREE.without(pack_accounts([ann]))]),
        KeyRing([other, FIXED_TREE.without(pack_accounts([bob]))]),
    )
    merged = KeyRing.decode(first.merge(second).encoded)
    assert merged.fingerprint == second.merge(first).fingerprint != first.fingerprint
    assert merged.trees[FIXED_TREE.id].derive_keys([ann, bob]) == {}
    assert merged.merge(KeyRing([FIXED_TREE])) is merged
    assert merged.trees[other.id].derive_keys([ann]) == other.derive_keys([ann])


def test_the_fingerprint_and_the_encoding_are_those_of_the_previous_release() -> None:
    ring = KeyRing([FIXED_TREE.without(pack_accounts([b"b" * 15 + b"\0", b"a" * 16]), np.array([7, 3], np.uint64))])
    assert (ring.fingerprint.hex(), ring.encoded[:16].hex()) == (
        "1feb86a8d9c10ab705b72e777108e6fd",
        "f889d3562175273e505176d9837b8977",
    )


def test_a_peer_receives_only_the_removals_and_trees_that_it_is_missing() -> None:
    accounts = [bytes([number]) * 16 for number in range(200)]
    shared = KeyRing([FIXED_TREE]).without(accounts[:100])
    ours, theirs = shared.without(accounts[100:101]).without(accounts[101:102]), shared.without(accounts[102:103])

    def receive(sender: KeyRing, merged: bytes) -> tuple[int, KeyRing]:
        request = KeyRingRequest(fingerprint=theirs.fingerprint, trees=list(theirs.trees), merged=merged)
        data = build_page(sender, request).data
        return len(data), theirs.merge(KeyRing.decode(data))

    size, merged = receive(ours, shared.fingerprint)
    assert size < 100 and merged.erased == set(accounts[:103])
    size, merged = receive(ours, b"")
    assert size < 2000 and merged.erased == set(accounts[:103])
    larger = ours.merge(KeyRing([KeyTree.generate()]))
    assert receive(larger, shared.fingerprint)[1].fingerprint == theirs.merge(larger).fingerprint


def test_the_stored_forms_of_sealed_texts_do_not_change() -> None:
    ring, texts = KeyRing([FIXED_TREE]), [(b"k", b"\x04" + b"r" * 16 + b"Rent\0a=b")]
    assert TextSealer(FIXED_TREE, 5).seal(texts, 7) == [
        (
            b"k",
            bytes.fromhex(
                "0a72727272727272727272727272727272666978656420696405000000000000000401"
                "000000000000000000000000527be4b38f61430114939ec17d7181af98ba4b20"
            ),
        )
    ]
    assert open_transfer_texts(dict(TextSealer(FIXED_TREE).seal(texts, 7)), ring) == (dict(texts), {})
    with_full_digest = bytes.fromhex(
        "0a72727272727272727272727272727272666978656420696405000000000000000401"
        "6863878138a1e38013b47f4c75263e178f61430114939ec17d7181af98ba4b20"
    )
    assert open_transfer_texts({b"k": with_full_digest}, ring) == (dict(texts), {})
    assert hash_pair_digests(list_pair_digests(with_full_digest), 7).tolist() == [0xB3E47B52 << 32]
    name = "Zml4ZWQgaWT+EF2BaXw8j+e56h/JhgKD/kP/uXruRItMKvrxFg7L+aWQ4xjKS2ebSa0BsEulsnM="
    assert open_names([(b"a" * 16, name)], ring) == ["Ann"]
    assert open_names([(b"a" * 16, name)], ring.without([b"a" * 16])) == [NoKey.DESTROYED]
    assert open_names([(b"a" * 16, name)], KeyRing()) == [NoKey.MISSING]


def test_a_leaf_has_the_same_key_alone_and_among_its_neighbors() -> None:
    leaves = np.arange(2**40 - 5, 2**40 + 60, dtype=np.uint64)
    scattered = FIXED_TREE.derive(np.append(leaves, np.uint64(2**64 - 1)))[:-1]
    for tree, kept in ((FIXED_TREE, slice(None)), (FIXED_TREE.without(NO_ACCOUNTS, leaves[:20]), slice(20, None))):
        assert tree.derive(leaves[kept]) == scattered[kept]
        assert tree.derive(leaves[30:]) == scattered[30:]
        assert [tree.derive(leaves[index : index + 1])[0] for index in (20, 64)] == [scattered[20], scattered[64]]
    assert FIXED_TREE.without(NO_ACCOUNTS, leaves).derive(leaves[8:16]) == [None] * 8


def test_a_sealed_text_holds_only_the_search_hashes_of_its_pairs() -> None:
    pairs = [[b"name=Dana Roe", b"z=1"], [], [b"a=b"]]
    texts = [(b"k", b"\x04" + bytes(16) + b"\0".join((b"Rent", *own_pairs))) for own_pairs in pairs]
    for own_pairs, (_, value) in zip(pairs, TextSealer(FIXED_TREE).seal(texts, 7), strict=True):
        digests = list_pair_digests(value)
        assert [digest[:12] for digest in digests] == [bytes(12)] * len(own_pairs)
        assert not any(digest[:8] in value or digest[8:] in value for digest in digest_pairs(own_pairs))
        assert hash_pair_digests(digests, 7).tolist() == hash_pairs(own_pairs, 7).tolist()
