"""The decrypted copy of the indexes of account names and metadata, from which searches are served.

The store holds only sealed names, because LMDB leaves the bytes of deleted entries in free pages and even copies them
into unrelated pages. The decrypted indexes are therefore in an LMDB file without a name, which ends with the process.
The first search builds them, and each later search brings the changed accounts up to date.
"""

import tempfile
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import batched
from pathlib import Path
from typing import Final

import lmdb
import msgspec

from engine.storage.environment import translate_storage_errors
from engine.storage.erasure.key_file import KeyFile

ACCOUNTS_PER_TRANSACTION: Final = 4096
FIRST_MAP_BYTES: Final = 64 << 20
MAP_BYTES_PER_ACCOUNT: Final = 1024
_BY_ACCOUNT: Final = b"a"
"""Precedes an account's id in the key whose value lists that account's index keys."""

type IndexEntries = Mapping[bytes, Mapping[bytes, bytes]]
"""The keys and values of the indexes, by the account that they name."""


class DecryptedIndex:
    """Holds the decrypted indexes of one store. Any thread may use it."""

    def __init__(
        self,
        folder: Path,
        keys: KeyFile,
        list_accounts: Callable[[], Sequence[bytes]],
        read_entries: Callable[[Sequence[bytes]], IndexEntries],
    ) -> None:
        """`list_accounts` returns every account that may have entries, and `read_entries` decrypts saved entries."""
        self._folder, self._keys, self._list_accounts, self._read_entries = folder, keys, list_accounts, read_entries
        self._environment: lmdb.Environment | None = None
        self._ring, self._map_bytes, self._lock = keys.ring, FIRST_MAP_BYTES, threading.Lock()
        self._changed_accounts: set[bytes] | None = None
        """The accounts whose entries are outdated. None until the first search."""

    def note_saved(self, accounts: Iterable[bytes]) -> None:
        """Record that the names or the metadata of accounts were saved."""
        if self._changed_accounts is not None:
            self._changed_accounts.update(accounts)

    def begin(self) -> lmdb.Transaction:
        """Begin a read of the indexes that covers every saved change. Raises `EngineStopped`."""
        with self._lock, translate_storage_errors(self._folder):
            while True:
                environment, self._environment = self._environment, None  # A failure discards it.
                try:
                    self._environment = self._refresh(environment)
                except lmdb.MapFullError:
                    self._map_bytes *= 4
                else:
                    return self._environment.begin()

    def _refresh(self, environment: lmdb.Environment | None) -> lmdb.Environment:
        previous_ring, self._ring = self._ring, self._keys.ring
        if self._changed_accounts is None:
            self._changed_accounts = set()
        accounts: Collection[bytes] = set(_drain(self._changed_accounts))
        if environment is None or self._ring.trees.keys() != previous_ring.trees.keys():
            accounts = self._list_accounts()
            self._map_bytes = max(self._map_bytes, MAP_BYTES_PER_ACCOUNT * len(accounts))
            with tempfile.TemporaryDirectory(dir=self._folder) as folder:
                environment = lmdb.open(folder, map_size=self._map_bytes, sync=False)
        elif self._ring is not previous_ring:
            accounts = {*accounts, *self._ring.list_removals([previous_ring.fingerprint]).erased}
        for part in batched(accounts, ACCOUNTS_PER_TRANSACTION, strict=False):
            _replace_entries(environment, part, self._read_entries(part))
        return environment


def _drain(accounts: set[bytes]) -> Iterator[bytes]:
    """Remove and yield the members of a set to which another thread adds."""
    return (accounts.pop() for _ in range(len(accounts)))


def _replace_entries(environment: lmdb.Environment, accounts: Sequence[bytes], entries: IndexEntries) -> None:
    items = [item for own_entries in entries.values() for item in own_entries.items()]
    items += ((_BY_ACCOUNT + account, msgspec.msgpack.encode(list(own))) for account, own in entries.items())
    with environment.begin(write=True) as transaction, transaction.cursor() as cursor:
        for list_key, keys in cursor.getmulti([_BY_ACCOUNT + account for account in accounts]):
            for key in (list_key, *msgspec.msgpack.decode(keys)):
                transaction.delete(key)
        cursor.putmulti(sorted(items))
