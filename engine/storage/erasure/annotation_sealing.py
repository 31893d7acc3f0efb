"""Encrypts and decrypts the pairs and removed keys of annotations (`engine.core.formats.annotation_pairs`).

Each logged change has an unused leaf of a key tree, and the coordinator lists that leaf under the change's transfer
(`engine.storage.annotations.tables`). The journal's order therefore decides which leaves a redaction destroys, even if
a change races with it. For example, the bank annotates a transfer just as its owners redact it. If the bank's change is
logged second, its leaf survives until the bank's own redaction.
"""

import os
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b, sha256
from typing import TYPE_CHECKING, Final

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from engine.core.annotations import Change
from engine.core.formats.annotation_pairs import (
    LEAF_ADDRESS,
    TERM_PREFIX,
    build_sealed_pair,
    digest_for_index,
    digest_key,
    has_random_term,
    is_sealed,
    list_index_digests,
    list_leaf_addresses,
)
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import TREE_ID_BYTES, KeyTree, has_leaf_between
from engine.storage.erasure.pair_directory import DecryptedPairs, TermSecret
from engine.storage.erasure.sealing import NoKey

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

CHOSEN_DIGESTS_MAX: Final = 1 << 15
_LEAF_BYTES: Final = 8
_SECRET_BYTES: Final = 32


class KeyDigests:
    """Chooses the digests by which the rules match the keys of one transfer, and which confirm no guess of a key.

    A key that the transfer has keeps its digest. Any other key gets a digest from a secret that exists only in the
    memory of one leader, so that concurrent changes agree. Use one instance per term, and only on one thread.
    """

    def __init__(self) -> None:
        self._secret, self._chosen = os.urandom(_SECRET_BYTES), OrderedDict[bytes, bytes]()
        """The latest choices. Without them, a key would get two digests if two changes set it while a third removes it,
        and the second change is planned after that removal (`test_a_key_keeps_its_digest_during_its_removal`)."""

    def choose(
        self, change: Change, stored_pairs: Iterable[bytes], opened: Mapping[bytes, bytes | NoKey], *, is_secret: bool
    ) -> dict[bytes, bytes]:
        """Return the digest for each text of a change. `opened` is `open_pairs` of the transfer's current pairs."""
        stored = {
            digest_key(text if isinstance(text := opened.get(pair), bytes) else pair): digest_key(pair)
            for pair in stored_pairs
        }
        digests = dict[bytes, bytes]()
        for text in change.texts:
            plain = digest_key(text)
            keyed = blake2b(change.target.key + plain, key=self._secret, digest_size=len(plain)).digest()
            digests[text] = self._chosen.setdefault(keyed, stored.get(plain, keyed if is_secret else plain))
            self._chosen.move_to_end(keyed)
            if len(self._chosen) > CHOSEN_DIGESTS_MAX:
                self._chosen.popitem(last=False)
        return digests


class ChangeSealer:
    """Encrypts changes with consecutive leaves from a random start, so that destroyed leaves share their nodes.

    Use it on one thread.
    """

    def __init__(self) -> None:
        self._first_leaf = self._next_leaf = int.from_bytes(os.urandom(_LEAF_BYTES)) // 2
        self._secret = TermSecret()

    def seal(
        self,
        changes: Sequence[Change],
        key_digests: Sequence[Mapping[bytes, bytes]],
        tree: KeyTree,
        *,
        has_random_terms: bool,
    ) -> list[Change]:
        """Return changes in which each pair and removed key is sealed. Each change has its `KeyDigests.choose`."""
        if has_leaf_between(tree.erased_leaves, *np.array([[self._first_leaf], [self._next_leaf]], np.uint64)):
            self._first_leaf, self._secret = self._next_leaf, TermSecret()
        keys = list[tuple[bytes, bytes]]()
        while count := len(changes) - len(keys):
            leaves = np.uint64(self._next_leaf) + np.arange(count, dtype=np.uint64)
            self._next_leaf += count
            derived = zip(leaves.view("V8").tolist(), tree.derive(leaves), strict=True)
            keys += [(tree.id + leaf, key) for leaf, key in derived if key is not None]
        secret = self._secret if has_random_terms else None
        return [
            _seal_change(change, digests, *key, secret)
            for change, digests, key in zip(changes, key_digests, keys, strict=True)
        ]


def open_pairs(pairs: Iterable[bytes], ring: KeyRing) -> dict[bytes, bytes | NoKey]:
    """Return the plain form of each sealed one among stored pairs or removed keys, or the reason why it has none."""
    if not (sealed_pairs := set(filter(is_sealed, pairs))):
        return {}
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415 - slow to import

    leaves_by_tree = defaultdict[bytes, list[bytes]](list)
    for address in list_leaf_addresses(sealed_pairs):
        leaves_by_tree[address[:TREE_ID_BYTES]].append(address[TREE_ID_BYTES:])
    ciphers = {
        tree_id + leaf: _create_cipher(key)
        for tree_id in leaves_by_tree.keys() & ring.trees.keys()
        for leaf, key in ring.trees[tree_id].derive_leaf_keys(leaves_by_tree[tree_id]).items()
    }
    opened = dict[bytes, bytes | NoKey]()
    for pair in sealed_pairs:
        if (cipher := ciphers.get(address := pair[LEAF_ADDRESS])) is None:
            opened[pair] = NoKey.DESTROYED if address[:TREE_ID_BYTES] in ring.trees else NoKey.MISSING
            continue
        try:
            opened[pair] = cipher.decrypt(pair[LEAF_ADDRESS.stop :], None)
        except InvalidTag:  # The stored copy is damaged, which must not fail the read of a transfer.
            opened[pair] = NoKey.MISSING
    return opened


def decrypt_terms(pairs: Iterable[bytes], ring: KeyRing) -> DecryptedPairs:
    """Return a hash and the term of each readable one among stored pairs that has a random term."""
    opened = open_pairs(filter(has_random_term, pairs), ring)
    plain_pairs = {pair: text for pair, text in opened.items() if not isinstance(text, NoKey)}
    terms = np.frombuffer(b"".join(map(digest_for_index, plain_pairs)), np.uint64)[1::2]
    return DecryptedPairs(hash_for_directory(plain_pairs.values()), terms, NoKey.MISSING not in opened.values())


def hash_for_directory(plain_pairs: Iterable[bytes]) -> npt.NDArray[np.uint64]:
    """Return the hash under which the directory lists each pair."""
    return np.frombuffer(b"".join(list_index_digests(pair)[1] for pair in plain_pairs), np.uint64)[::2]


class PairOpener:
    """Decrypts the stored pairs and removed keys of one read together. A text without its key gets a placeholder."""

    def __init__(self, pairs: Iterable[bytes], ring: KeyRing) -> None:
        self._opened = open_pairs(pairs, ring)

    def show_pairs(self, pairs: Iterable[bytes]) -> tuple[bytes, ...]:
        """Return the sorted plain forms of some of the pairs."""
        texts = {self._opened.get(pair, pair) for pair in pairs}
        return tuple(sorted(text.pair.encode() if isinstance(text, NoKey) else text for text in texts))

    def show_keys(self, keys: Iterable[bytes]) -> tuple[bytes, ...]:
        """Return the sorted plain forms of some of the removed keys."""
        texts = {self._opened.get(key, key) for key in keys}
        return tuple(sorted(text.value.encode() if isinstance(text, NoKey) else text for text in texts))


def _seal_change(
    change: Change, key_digests: Mapping[bytes, bytes], leaf_address: bytes, leaf_key: bytes, secret: TermSecret | None
) -> Change:
    def build_index_digest(text: bytes) -> bytes:
        digest = list_index_digests(text)[1]
        return digest if secret is None else TERM_PREFIX + secret.derive_terms([digest]).tobytes()

    cipher = _create_cipher(leaf_key)
    pairs, removed_keys = (
        tuple(
            build_sealed_pair(
                text, leaf_address, cipher.encrypt(text, None), key_digests[text], build_index_digest(text)
            )
            for text in texts
        )
        for texts in (change.pairs, change.removed_keys)
    )
    return replace(change, pairs=pairs, removed_keys=removed_keys)


def _create_cipher(leaf_key: bytes) -> AESSIV:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415 - slow to import

    return AESSIV(sha256(leaf_key).digest())
