"""Tracks which transfers use each sealed text, and finds the texts that only redacted transfers use.

The legs of a chain, and the transfers of a bulk request, share one stored text. A leader logs a *copy* of that text,
sealed with a leaf of its own, at most `TEXT_REUSE_S` before it admits a transfer that uses it. A copy's leaf may
therefore be destroyed if every transfer that used the text is redacted, and if the copy is older than
`ERASURE_DELAY_NS`, because a later transfer brings a new copy.

Most texts have one copy and one user, which arrive in the same save. That user's 8-byte hash is appended to the stored
text, because a second entry would double the cost of the save. All other uses, and the redactions, are entries that
follow the text's 16-byte key in the database `texts`:

=================  =====================================================================================================
key suffix         value
=================  =====================================================================================================
`u` log index      `_USE_HEADER`, the copies of one save, and the 8-byte hashes of its transfers that use the text
`r` transfer hash  empty: that transfer is redacted
`w` transfer hash  empty: that leg was withdrawn, and has no later row. Only opaque keys have such entries.
=================  =====================================================================================================

A request that stores no transfer, such as a conflict or a retry of a row that has a hash, leaves a text without a user
under an opaque key. That key has the stem of the transfer's id, so a redaction examines all keys with that stem. It
also stores the stem followed by `r`, for the texts that arrive later. The key `r` says that earlier redactions have
their stems too.

A payment can be planned again without one of its withdrawn legs. No caller can redact that leg, because the leg never
becomes a transfer. It therefore counts as redacted after the stem of its text is redacted, until it has another row.

The database `erasure` lists the work that is left:

=================  =====================================================================================================
key                value
=================  =====================================================================================================
`d` time, key      empty: the text must be examined when the journal reaches this time
`l` key            the copies of a text whose leaves must be destroyed
`s`                empty: the journal has a sealed text of a transfer
=================  =====================================================================================================

For example, the legs T1 and T2 both have the description "Rent". A redaction of T1 hides it there, and the text
stays for T2. After a redaction of T2, the leaves of all copies are destroyed.
"""

import struct
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse, pairwise, takewhile
from pathlib import Path
from typing import Final

import lmdb
import numpy as np
import numpy.typing as npt

from engine.core.annotations import TRANSFER_KEY_BYTES, Target
from engine.core.bounds import ID_BYTES
from engine.core.formats.records import LAST_WORD, REFERENCE, Words, extract_outcomes
from engine.core.formats.texts import OPAQUE_STEM_BYTES, derive_opaque_stem, is_opaque_key, may_have_texts
from engine.core.outcomes import Outcome
from engine.formatting import NS_PER_S
from engine.storage.environment import open_optional_database, read_prefixed_items, write_transaction
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.transfer_sealing import (
    COPY,
    COPY_DTYPE,
    ERASED_TEXT,
    SEALED_TRANSFER_KIND,
    USER_BYTES,
    split_first_user,
)

DATABASE: Final = b"erasure"
TEXT_REUSE_S: Final = 5.0
ERASURE_DELAY_NS: Final = 20 * NS_PER_S
BATCH_NS: Final = 10 * NS_PER_S
"""Texts are examined at multiples of this time, because each batch syncs the key file on every replica."""
STEP_S: Final = 0.05
USE_WORDS: Final = 3
_USE_HEADER: Final = struct.Struct("<QI")
"""The journal's time at the save, and the size of the copies in bytes."""
_USES, _REDACTED, _WITHDRAWN, _DUE, _DOOMED, _IN_USE = b"u", b"r", b"w", b"d", b"l", b"s"
_TRANSFER_WORDS: Final = TRANSFER_KEY_BYTES // 8
_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)


def hash_transfers(rows: Words) -> npt.NDArray[np.uint64]:
    """Return a hash of the id and the accounts of each row, shape (n, 6) or (n, 16). It is stored: never change it."""
    hashes = np.zeros(len(rows), np.uint64)
    for word in range(_TRANSFER_WORDS):
        hashes = (hashes ^ rows[:, word]) * _MULTIPLIER
        hashes ^= hashes >> np.uint64(32)
    return hashes


def list_uses(parts: Iterable[Words]) -> Words:
    """Return the key and the transfer's hash for each journal row that may refer to a text. Shape (n, `USE_WORDS`)."""
    selected = [rows[may_have_texts(rows[:, REFERENCE : REFERENCE + 2])] for rows in parts]
    if not any(map(len, selected)):
        return np.empty((0, USE_WORDS), np.uint64)
    rows = np.concatenate(selected)
    return np.column_stack((rows[:, REFERENCE : REFERENCE + 2], hash_transfers(rows)))


def list_withdrawals(parts: Sequence[Words]) -> dict[bytes, set[bytes]]:
    """Return the opaque keys of the chains that some journal rows withdraw, each with the users that follow."""
    if not any((extract_outcomes(rows[:, LAST_WORD]) == Outcome.WITHDRAWN).any() for rows in parts):
        return {}
    rows = np.concatenate([rows[may_have_texts(rows[:, REFERENCE : REFERENCE + 2])] for rows in parts])
    is_withdrawn = extract_outcomes(rows[:, LAST_WORD]) == Outcome.WITHDRAWN
    is_affected, later_users = np.isin(rows[:, REFERENCE], rows[is_withdrawn, REFERENCE]), dict[bytes, set[bytes]]()
    uses = list_uses([rows[is_affected]])
    users = zip(_list_keys(uses), uses[:, 2].view("V8").tolist(), is_withdrawn[is_affected].tolist(), strict=True)
    for key, user, withdraws in users:
        if withdraws and is_opaque_key(key):
            later_users[key] = set()
        elif key in later_users:
            later_users[key].add(user)
    return later_users


class TextUses:
    """The uses of one store's sealed texts. Any thread may read attributes, and only the thread that saves may
    write."""

    def __init__(
        self,
        environment: lmdb.Environment,
        folder: Path,
        texts_name: bytes,
        keys: KeyFile,
        list_redacted_ids: Callable[[lmdb.Transaction], Iterable[bytes]] = lambda _: (),
    ) -> None:
        self._list_redacted_ids = list_redacted_ids
        self._environment, self._folder, self._keys = environment, folder, keys
        self._texts, self._work = (open_optional_database(environment, name) for name in (texts_name, DATABASE))
        self.is_in_use = self._has_doomed = False
        """Whether the saved journal has a sealed text of a transfer."""
        self.next_due_ns: int | None = None
        """The journal time at which the next text must be examined, if any."""
        self.last_due_ns = 0
        """The latest journal time at which a text must be examined. It may have passed."""
        self._now_ns = 0
        self._tried_ring: KeyRing | None = None
        """The ring in which the listed leaves could not all be destroyed, because a tree is missing."""
        if self._work is not None:
            with environment.begin(db=self._work) as transaction:
                self.is_in_use = transaction.get(_IN_USE) is not None
                self._has_doomed = any(read_prefixed_items(transaction, _DOOMED))
                self._find_next_due(transaction)
                with transaction.cursor() as cursor:
                    if self.next_due_ns is not None and cursor.set_range(_DOOMED) and cursor.prev():
                        self.last_due_ns = _decode_due_ns(bytes(cursor.key()))

    @property
    def has_work(self) -> bool:
        """Whether `work` has something to do at the time of the last save."""
        can_destroy = self._has_doomed and self._tried_ring is not self._keys.ring
        return can_destroy or (self.next_due_ns is not None and self.next_due_ns <= self._now_ns)

    def save(
        self,
        transaction: lmdb.Transaction,
        texts: Mapping[bytes, bytes],
        copies: Sequence[tuple[bytes, bytes]],
        uses: Words,
        end: tuple[int, int],
    ) -> None:
        """Write the new `texts` of a save, with their sealed `copies` and some `uses` (`list_uses`).

        `end` is the log index and the time of the save's last block.
        """
        log_index, self._now_ns = end
        if copies and not self.is_in_use:
            transaction.put(_IN_USE, b"", db=self._work)
            self.is_in_use = True
        users, only_copies = _group_users(uses), dict(copies)
        if len(only_copies) < len(copies):
            only_copies = {key: value for key, value in dict(reversed(copies)).items() if value is only_copies[key]}
        with transaction.cursor(db=self._texts) as cursor:
            single_uses = {
                key: value + hashes
                for key, hashes in users.items()
                if len(hashes) == USER_BYTES and (value := only_copies.get(key)) and value is texts[key]
            }
            _, added_count = cursor.putmulti(single_uses.items(), overwrite=False)
            if added_count < len(single_uses):
                single_uses = dict(single_uses.items() & set(cursor.getmulti(list(single_uses))))
            if len(single_uses) == len(texts) == len(users):
                return
            # Unlike a set, a dictionary keeps the order of the keys, which are often sorted already.
            keys = sorted(filterfalse(single_uses.__contains__, {**texts, **users}))
            copies_by_key = dict[bytes, bytes]()
            for key, value in copies:
                if key not in single_uses:
                    copies_by_key[key] = copies_by_key.get(key, b"") + value[COPY]
            stored = dict(cursor.getmulti(keys))
            cursor.putmulti(self._build_entries(keys, texts, copies_by_key, users, stored, log_index))
            for key in filter(is_opaque_key, users.keys() & stored.keys()):
                for user in _split_users(users[key]):
                    transaction.delete(key + _WITHDRAWN + user, db=self._texts)
        self._schedule_late_copies(
            transaction, copies_by_key.keys() & stored.keys(), filterfalse(users.__contains__, copies_by_key)
        )

    def save_withdrawals(self, transaction: lmdb.Transaction, withdrawals: Mapping[bytes, set[bytes]]) -> None:
        """Write the result of `list_withdrawals`, after `save` has written the uses of the same rows.

        All earlier users of a key are withdrawn, because a participant's withdrawal has rows only for its own legs.
        """
        for key, later_users in withdrawals.items():
            users = {user for use in self._scan_uses(transaction, key) for user in _split_users(_skip_copies(use))}
            for user in sorted(users - later_users):
                transaction.put(key + _WITHDRAWN + user, b"", db=self._texts)
            if self._is_stem_redacted(transaction, key[:OPAQUE_STEM_BYTES]):
                self._schedule(transaction, key, self._now_ns)

    def _build_entries(
        self,
        keys: Iterable[bytes],
        texts: Mapping[bytes, bytes],
        copies: Mapping[bytes, bytes],
        users: Mapping[bytes, bytes],
        stored: Mapping[bytes | memoryview, bytes | memoryview],
        log_index: int,
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the texts that must be written and their `u` entries, in the order of `keys`."""
        suffix = _USES + log_index.to_bytes(8, "big")
        for key in keys:
            own_copies, own_users, previous = copies.get(key, b""), users.get(key, b""), stored.get(key)
            is_sealed = previous is not None and previous[0] == SEALED_TRANSFER_KIND
            # The users of a plain text are not tracked, so no erasable copy may replace it.
            if key in texts and (previous is None or (previous == ERASED_TEXT if is_opaque_key(key) else is_sealed)):
                yield key, texts[key]
                if previous and (first_user := split_first_user(bytes(previous))[1]):
                    own_copies, own_users = own_copies + previous[COPY], own_users + first_user
            if own_copies or (own_users and is_sealed):
                yield key + suffix, _USE_HEADER.pack(self._now_ns, len(own_copies)) + own_copies + own_users

    def _schedule_late_copies(
        self, transaction: lmdb.Transaction, known_keys: set[bytes], unused_keys: Iterable[bytes]
    ) -> None:
        """Schedule the texts that a retry or a conflict has logged after the redaction of its transfer."""
        with transaction.cursor(db=self._texts) as cursor:
            for key in known_keys:
                if cursor.set_range(key + _REDACTED) and bytes(cursor.key()).startswith(key + _REDACTED):
                    self._schedule(transaction, key, self._now_ns)
        for key in sorted(filter(is_opaque_key, unused_keys)):
            if self._is_stem_redacted(transaction, key[:OPAQUE_STEM_BYTES]):
                self._schedule(transaction, key, self._now_ns)

    def _is_stem_redacted(self, transaction: lmdb.Transaction, stem: bytes) -> bool:
        if transaction.put(_REDACTED, b"", overwrite=False, db=self._texts):
            for id in self._list_redacted_ids(transaction):
                transaction.put(derive_opaque_stem(id) + _REDACTED, b"", db=self._texts)
        return transaction.get(stem + _REDACTED, db=self._texts) is not None

    def save_redactions(self, transaction: lmdb.Transaction, targets: Sequence[Target], time_ns: int) -> None:
        """Record that transfers are redacted, and schedule the examination of their texts."""
        transfers = np.frombuffer(b"".join(target.key for target in targets), np.uint64).reshape(-1, _TRANSFER_WORDS)
        hashes, keys = hash_transfers(transfers).view("V8").tolist(), {target.text_key for target in targets}
        with transaction.cursor(db=self._texts) as cursor:
            marks, keys_by_stem = list[bytes](), dict[bytes, list[bytes]]()
            for target, digest in zip(targets, hashes, strict=True):
                own_stem, own_keys = derive_opaque_stem(target.key[:ID_BYTES]), {target.text_key}
                for stem in (
                    {own_stem, target.text_key[:OPAQUE_STEM_BYTES]} if is_opaque_key(target.text_key) else {own_stem}
                ):
                    if stem not in keys_by_stem:
                        keys_by_stem[stem] = _list_keys_with_stem(cursor, stem)
                    own_keys.update(keys_by_stem[stem])
                marks += (own_stem + _REDACTED, *(key + _REDACTED + digest for key in own_keys))
                keys |= own_keys
            stored_keys = {bytes(key) for key, _ in cursor.getmulti(sorted(keys))}
            # The stand-in makes `save` notice a copy that arrives after the redaction.
            stand_ins = [(key, ERASED_TEXT) for key in keys - stored_keys]
            cursor.putmulti(sorted([*stand_ins, *((mark, b"") for mark in marks)]))
        for key in sorted(stored_keys):
            self._schedule(transaction, key, time_ns)

    def work(self) -> None:
        """Examine some due texts, or destroy their leaves after all are examined. Raises `EngineStopped` or
        `OSError`."""
        if self.next_due_ns is not None and self.next_due_ns <= self._now_ns:
            self._examine_due_texts()
        elif self.has_work:
            with self._environment.begin(db=self._work) as transaction:
                copies = b"".join(value for _, value in read_prefixed_items(transaction, _DOOMED))
            ring = self._keys.ring
            if self._keys.destroy_copies(np.frombuffer(copies, COPY_DTYPE)):
                self._forget_doomed()
            self._tried_ring = ring

    def _schedule(self, transaction: lmdb.Transaction, key: bytes, time_ns: int) -> None:
        due_ns = (time_ns + ERASURE_DELAY_NS) // BATCH_NS * BATCH_NS + BATCH_NS
        transaction.put(_DUE + due_ns.to_bytes(8, "big") + key, b"", db=self._work)
        self.next_due_ns, self.last_due_ns = min(self.next_due_ns or due_ns, due_ns), max(self.last_due_ns, due_ns)

    def _find_next_due(self, transaction: lmdb.Transaction) -> bytes:
        """Set `next_due_ns`, and return the entry that is due first."""
        with transaction.cursor(db=self._work) as cursor:
            entry = bytes(cursor.key()) if cursor.first() and bytes(cursor.key()).startswith(_DUE) else b""
        self.next_due_ns = _decode_due_ns(entry) if entry else None
        return entry

    def _examine_due_texts(self) -> None:
        until_s = time.monotonic() + STEP_S
        with write_transaction(self._environment, self._folder) as transaction:
            while (entry := self._find_next_due(transaction)) and (self.next_due_ns or 0) <= self._now_ns:
                if time.monotonic() > until_s:
                    break
                transaction.delete(entry, db=self._work)
                self._examine(transaction, entry[-ID_BYTES:])

    def _examine(self, transaction: lmdb.Transaction, key: bytes) -> None:
        """List a text's copies for destruction, unless a transfer that is not redacted uses it or may soon use it."""
        copies, newest_copy_ns = bytearray(), 0
        for use in self._scan_uses(transaction, key):
            if not all(self._is_redacted(transaction, key, user) for user in _split_users(_skip_copies(use))):
                return
            time_ns, size = _USE_HEADER.unpack_from(use)
            copies += use[_USE_HEADER.size : _USE_HEADER.size + size]
            newest_copy_ns = time_ns if size else newest_copy_ns
        if newest_copy_ns + ERASURE_DELAY_NS > self._now_ns:
            self._schedule(transaction, key, newest_copy_ns)
        elif copies:
            transaction.put(_DOOMED + key, bytes(copies), db=self._work)
            self._has_doomed, self._tried_ring = True, None

    def _is_redacted(self, transaction: lmdb.Transaction, key: bytes, user: bytes) -> bool:
        if transaction.get(key + _REDACTED + user, db=self._texts) is not None:
            return True
        is_withdrawn = transaction.get(key + _WITHDRAWN + user, db=self._texts) is not None
        return is_withdrawn and self._is_stem_redacted(transaction, key[:OPAQUE_STEM_BYTES])

    def _scan_uses(self, transaction: lmdb.Transaction, key: bytes) -> Iterator[bytes]:
        """Yield a text's uses in the order of their saves, each with the layout of a `u` entry."""
        text, first_user = split_first_user(bytes(transaction.get(key, ERASED_TEXT, db=self._texts)))
        if first_user:  # This copy needs no time, because it is older than any redaction that schedules its text.
            yield _USE_HEADER.pack(0, COPY_DTYPE.itemsize) + text[COPY] + first_user
        with transaction.cursor(db=self._texts) as cursor:
            for entry, value in cursor if cursor.set_range(key + _USES) else ():
                if not bytes(entry).startswith(key + _USES):
                    return
                yield bytes(value)

    def _forget_doomed(self) -> None:
        with write_transaction(self._environment, self._folder) as transaction:
            if self.next_due_ns is None:  # Emptying the database is much faster than deleting its entries.
                transaction.drop(self._work, delete=False)  # type: ignore[arg-type]
                transaction.put(_IN_USE, b"", db=self._work)
            with transaction.cursor(db=self._work) as cursor:
                while cursor.set_range(_DOOMED) and bytes(cursor.key()).startswith(_DOOMED):
                    cursor.delete()
        self._has_doomed = False


def _skip_copies(use: bytes) -> bytes:
    return use[_USE_HEADER.size + _USE_HEADER.unpack_from(use)[1] :]


def _split_users(hashes: bytes) -> Iterator[bytes]:
    return (hashes[offset : offset + USER_BYTES] for offset in range(0, len(hashes), USER_BYTES))


def _list_keys_with_stem(cursor: lmdb.Cursor, stem: bytes) -> list[bytes]:
    entries = map(bytes, cursor.iternext(values=False)) if cursor.set_range(stem) else ()
    return [entry for entry in takewhile(lambda entry: entry.startswith(stem), entries) if len(entry) == ID_BYTES]


def _decode_due_ns(entry: bytes) -> int:
    return int.from_bytes(entry[len(_DUE) : -ID_BYTES], "big")


def _group_users(uses: Words) -> dict[bytes, bytes]:
    """Return the concatenated distinct hashes of the transfers that use each key, in key order."""
    if not len(uses):
        return {}
    uses = uses[uses[:, 0].byteswap().argsort()]
    if (uses[1:, 0] != uses[:-1, 0]).all():
        return dict(zip(_list_keys(uses), uses[:, 2].view("V8").tolist(), strict=True))
    uses = uses[np.lexsort(uses.byteswap().T[::-1])]
    uses = uses[np.append(True, (uses[1:] != uses[:-1]).any(axis=1))]
    starts = np.flatnonzero(np.append(True, (uses[1:, :2] != uses[:-1, :2]).any(axis=1)))
    hashes = uses[:, 2].tobytes()
    bounds = pairwise([*(USER_BYTES * starts).tolist(), len(hashes)])
    return {key: hashes[start:end] for key, (start, end) in zip(_list_keys(uses[starts]), bounds, strict=True)}


def _list_keys(uses: Words) -> list[bytes]:
    keys: list[bytes] = uses[:, :2].view("V16").ravel().tolist()
    return keys
