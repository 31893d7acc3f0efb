"""Finds the random terms under which the indexes list a pair of metadata or annotations.

A hash of a pair in the journal or in an index would outlast the pair's erasure, and confirm a guess.

1. A leader derives the *term* of each pair with a secret that exists only in its memory (`TermSecret`). It takes a new
   secret after a text under the current one was erased. The journal and the indexes hold only those terms.
2. A replica's first search decrypts the stored pairs, and lists each pair's terms in memory (`PairDirectory`).
3. A search looks up all terms of its pair. A common pair has one term per secret, and not one per transfer.

The invariant is that only a text's key links a term to its pair. After a crash the directory is gone, and the next one
is missing the erased pairs.

For example, two leaders have logged `order=17` with the terms 5 and 9. A search finds both terms in the directory, and
then both transfers in the index. After the first transfer is erased, no file says what the term 5 stood for.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import lmdb
import numpy as np
import numpy.typing as npt

from engine.exit_codes import EngineStopped, ExitCode
from engine.host import threads
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KeyRing

SCAN_ENTRIES: Final = 2048
"""The number of stored entries that are decrypted in one step. A search does the first step itself."""
MERGED_PAIRS_MAX: Final = 1 << 20
"""Larger runs are not merged, because sorting them would stall the searches."""

type Numbers = npt.NDArray[np.unsignedinteger]
type StoredItem = tuple[bytes, bytes]


class TermSecret:
    """Derives terms from the digests of pairs. Use it on one thread."""

    def __init__(self) -> None:
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # noqa: PLC0415 - slow to import

        self._encrypt = Cipher(algorithms.AES(os.urandom(16)), modes.ECB()).encryptor().update

    def derive_terms(self, digests: Iterable[bytes]) -> npt.NDArray[np.uint64]:
        """Return 64 bits for each 16-byte digest."""
        return np.frombuffer(self._encrypt(b"".join(digests)), np.uint64)[::2]


class DecryptedPairs(NamedTuple):
    """A hash of each of n pairs, and its term."""

    hashes: Numbers
    terms: Numbers
    are_complete: bool = True
    """False if a pair was left out because the ring is missing its tree."""


class PairDirectory:
    """The terms of one kind of pairs in one store. Any thread may use it."""

    def __init__(
        self,
        keys: KeyFile,
        scan: Callable[[bytes, int], list[StoredItem]],
        list_unsaved: Callable[[], Iterable[StoredItem]],
        decrypt: Callable[[Sequence[StoredItem], KeyRing], DecryptedPairs],
    ) -> None:
        """`scan` returns a number of saved items from a key on. `decrypt` skips the items that have no terms."""
        self._keys, self._scan, self._list_unsaved, self._decrypt = keys, scan, list_unsaved, decrypt
        self._lock, self._new_items, self._runs = threading.Lock(), deque[StoredItem](), list[DecryptedPairs]()
        self._is_active = self._is_scanning = False
        self._incomplete_trees: set[bytes] | None = None
        """The trees of a ring with which some pairs could not be decrypted."""

    def note_applied(self, items: Iterable[StoredItem]) -> None:
        """Record items after `list_unsaved` has begun to return them."""
        if self._is_active:
            self._new_items.extend(items)

    def absorb(self) -> None:
        """Decrypt the recorded items, so that they do not pile up between two searches."""
        if self._new_items:
            with self._lock:
                self._absorb()

    def find_terms(self, hashes: Numbers) -> list[Numbers]:
        """Return the distinct terms for each hash of a pair. Raises `EngineStopped` while the directory is built."""
        if not self._is_scanning:
            with self._lock:
                if not self._is_scanning and (not self._is_active or self._has_new_trees()):
                    self._begin_scan()
                if not self._is_scanning:
                    self._absorb()
                    return [self._look_up(pair_hash) for pair_hash in hashes]
        message = "this replica is still decrypting its index of metadata and annotations; retry shortly"
        raise EngineStopped(ExitCode.UNREACHABLE, message)

    def _has_new_trees(self) -> bool:
        return self._incomplete_trees is not None and self._incomplete_trees != self._keys.ring.trees.keys()

    def _look_up(self, pair_hash: np.unsignedinteger) -> Numbers:
        parts = [
            run.terms[run.hashes.searchsorted(pair_hash) : run.hashes.searchsorted(pair_hash, "right")]
            for run in self._runs
        ]
        return np.unique(np.concatenate(parts)) if parts else np.empty(0, pair_hash.dtype)

    def _begin_scan(self) -> None:
        self._runs, self._incomplete_trees, self._is_active = [], None, True
        self._new_items.extend(self._list_unsaved())  # An item leaves memory only after it is saved.
        try:
            next_key = self._scan_step(b"")
        except BaseException:
            self._is_active = False
            raise
        if next_key is not None:
            self._is_scanning = True
            threads.create_thread("pair-directory", lambda: self._finish_scan(next_key), gives_way=True).start()

    def _finish_scan(self, first_key: bytes) -> None:
        next_key: bytes | None = first_key
        slicer = threads.TimeSlicer()
        try:
            with suppress(lmdb.Error):  # The store was closed.
                while next_key is not None:
                    with self._lock:
                        next_key = self._scan_step(next_key)
                    slicer.pause_if_due()
        finally:
            self._is_active, self._is_scanning = next_key is None, False

    def _scan_step(self, first_key: bytes) -> bytes | None:
        """Add the saved items from a key on, and return the next key unless they were the last."""
        self._add(items := self._scan(first_key, SCAN_ENTRIES))
        return items[-1][0] + b"\0" if len(items) == SCAN_ENTRIES else None

    def _absorb(self) -> None:
        if items := [self._new_items.popleft() for _ in range(len(self._new_items))]:
            self._add(items)

    def _add(self, items: Sequence[StoredItem]) -> None:
        hashes, terms, are_complete = self._decrypt(items, ring := self._keys.ring)
        if not are_complete and self._incomplete_trees is None:
            self._incomplete_trees = set(ring.trees)
        if not len(hashes):
            return
        while self._runs and len(self._runs[-1].hashes) <= min(2 * len(hashes), MERGED_PAIRS_MAX - len(hashes)):
            earlier = self._runs.pop()
            hashes, terms = np.concatenate((earlier.hashes, hashes)), np.concatenate((earlier.terms, terms))
        order = hashes.argsort(kind="stable")
        hashes, terms = hashes[order], terms[order]
        is_new = np.append(True, (hashes[1:] != hashes[:-1]) | (terms[1:] != terms[:-1]))
        self._runs.append(DecryptedPairs(hashes[is_new], terms[is_new]))
