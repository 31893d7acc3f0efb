"""Stores and reads the tables of annotations (`engine.storage.annotations.tables`).

The tables are written in the transaction that appends the records' journal blocks, and are in memory until then. They
never refer to those blocks, so they stay complete after the blocks have moved to cold storage. Any thread may read.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice, takewhile
from pathlib import Path
from typing import Final

import lmdb
import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.annotations import TRANSFER_KEY_BYTES, AnnotationResults, AnnotationState, Revision, Target
from engine.core.formats.annotation_pairs import TERM_PREFIX, list_index_digests
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import KIND_BYTE, Kind, Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.annotations import tables
from engine.storage.environment import RecordTableStore, read_prefixed_items
from engine.storage.erasure.annotation_sealing import PairOpener, decrypt_terms, hash_for_directory
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.pair_directory import DecryptedPairs, PairDirectory, StoredItem

DATABASE: Final = b"annotations"
PLAIN_SEARCH_VERSIONS: Final = 32
"""How many of a transfer's first changes are searched for older formats, which precede its newer ones."""
_KEY_DTYPE: Final = np.dtype(f"V{TRANSFER_KEY_BYTES}")


def list_transfer_keys(rows: Words) -> list[bytes]:
    """Return the transfer key of each journal row, shape (n, 16)."""
    keys: list[bytes] = np.ascontiguousarray(rows[:, : TRANSFER_KEY_BYTES // 8]).view(_KEY_DTYPE).ravel().tolist()
    return keys


class AnnotationStore(RecordTableStore):
    """Holds the annotations and redactions of the transfers that one group stores."""

    def __init__(self, environment: lmdb.Environment, folder: Path, keys: KeyFile) -> None:
        super().__init__(environment, DATABASE, folder)
        scan_states = partial(self.scan_saved, prefix=tables.STATES)
        self._directory = PairDirectory(keys, scan_states, lambda: _select_states(self.list_unsaved()), _decrypt_states)
        self.has_states = self._has_saved(tables.STATES)
        """Whether any transfer was annotated or redacted. Until then, reads skip all lookups."""
        self.has_redactions = self._has_saved(tables.REDACTED)
        self.may_have_undelivered = self._has_saved(tables.UNDELIVERED)
        """False if `list_undelivered` would certainly find nothing."""
        self.uses_keys = self._has_saved(tables.USES_KEYS)
        """Whether a sealed pair was applied, so that the store needs a key ring."""
        self.has_erasable = self._has_saved(tables.ERASABLE)
        """Whether `list_obsolete_leaves` can find anything."""
        self.new_erasable = set[bytes]()
        """The keys of the transfers for which a save has made leaves obsolete. The eraser empties this set."""

    def apply(self, payload: bytes, time_ns: int, rules: int) -> tuple[Words, AnnotationResults]:
        """Apply an ANNOTATIONS record in memory, and return its journal rows and results. Raises `EngineStopped`."""
        with self._translate_decode_errors():
            writes, rows, results = tables.compute_effects(payload, time_ns, rules, self.read_value)
        prefixes = {key[:1] for key, value in writes.items() if value is not None}
        self.has_states |= tables.STATES in prefixes
        self.has_redactions |= tables.REDACTED in prefixes
        self.may_have_undelivered |= tables.UNDELIVERED in prefixes
        self.uses_keys |= tables.USES_KEYS in prefixes
        self._unsaved.update(writes)
        self._directory.note_applied(_select_states(writes.items()))
        return rows, results

    def save(self, transaction: lmdb.Transaction) -> None:
        """Write the changes up to the last `begin_save`, within the caller's LMDB transaction."""
        self._directory.absorb()
        super().save(transaction)
        self.new_erasable.update(key[1:] for key in self._saving if key.startswith(tables.ERASABLE))
        self.has_erasable |= bool(self.new_erasable)

    def list_obsolete_leaves(self, transfer_keys: Iterable[bytes] | None) -> list[bytes]:
        """Return the tree and leaf of each change that a saved redaction hides, for these transfers or for all."""
        addresses = list[bytes]()
        with self._environment.begin(db=self._database) as transaction:
            if transfer_keys is None:
                transfer_keys = [key[1:] for key, _ in read_prefixed_items(transaction, tables.ERASABLE)]
            for transfer_key in transfer_keys:
                redaction, prefix = transaction.get(tables.REDACTED + transfer_key), tables.LEAVES + transfer_key
                version_end = len(prefix) + tables.VERSION_BYTES
                for key, _ in read_prefixed_items(transaction, prefix):
                    if tables.is_revision_hidden(int.from_bytes(key[len(prefix) : version_end], "big"), redaction):
                        addresses.append(key[version_end:])
        return addresses

    def list_saving_redactions(self) -> list[Target]:
        """Return the redacted transfers with texts whose state the current save writes."""
        keys = [tables.STATES + key[1:] for key in self._saving if key.startswith(tables.REDACTED)]
        targets = (tables.decode_state(self._saving[key] or b"").target for key in keys)
        return [target for target in targets if target.text_key]

    def list_redacted_ids(self, transaction: lmdb.Transaction) -> list[bytes]:
        """Return the ids of all transfers whose redaction is saved, within a save's transaction."""
        with transaction.cursor(db=self._database) as cursor:
            keys = map(bytes, cursor.iternext(values=False)) if cursor.set_range(tables.REDACTED) else ()
            return [key[1:17] for key in takewhile(lambda key: key.startswith(tables.REDACTED), keys)]

    def mask_redacted(self, rows: Words) -> npt.NDArray[np.bool_]:
        """Return which journal rows or packed events, shape (n, 16), belong to a redacted transfer. Shape (n,)."""
        if not self.has_redactions:
            return np.zeros(len(rows), np.bool_)
        keys = list_transfer_keys(rows)
        redacted_keys = self._read(keys, tables.REDACTED)
        return np.fromiter(map(redacted_keys.__contains__, keys), np.bool_, len(keys))

    def read_states(self, transfer_keys: Collection[bytes]) -> dict[bytes, AnnotationState]:
        """Return the states of transfers by key, with sealed pairs. Transfers that were never changed are omitted."""
        if not (values := self._read(transfer_keys, tables.STATES)):
            return {}
        with self._translate_decode_errors():
            return {key: tables.decode_state(value) for key, value in values.items()}

    def find_index_digests(self, plain_pairs: Sequence[bytes]) -> list[list[bytes]]:
        """Return the digests under which the index may list each pair. Raises `EngineStopped`."""
        term_lists = self._directory.find_terms(hash_for_directory(plain_pairs))
        return [
            [*list_index_digests(pair), *(TERM_PREFIX + term for term in terms.view("V8").tolist())]
            for pair, terms in zip(plain_pairs, term_lists, strict=True)
        ]

    def read_digests(self, change_ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the digest to which each known id of a change is bound."""
        values = self._read(change_ids, tables.RECEIPTS)
        with self._translate_decode_errors():
            return {id: tables.decode_receipt(value).digest for id, value in values.items()}

    def select_decided(self, change_ids: Collection[bytes]) -> set[bytes]:
        """Return the ids of the changes that have a stored outcome."""
        values = self._read(change_ids, tables.RECEIPTS)
        with self._translate_decode_errors():
            return {id for id, value in values.items() if tables.decode_receipt(value).outcome}

    def select_with_older_texts(
        self, states: Mapping[bytes, AnnotationState], has_format: Callable[[bytes], bool]
    ) -> set[bytes]:
        """Return the keys of the transfers whose history has a pair or a removed key from before a format."""
        keys = [
            tables.build_history_key(key, version)
            for key, state in states.items()
            for version in range(1, min(state.version, PLAIN_SEARCH_VERSIONS) + 1)
        ]
        with self._translate_decode_errors():
            revisions = {key: tables.decode_revision(value) for key, value in self._read(keys).items()}
        return {
            key[len(tables.HISTORY) : -tables.VERSION_BYTES]
            for key, revision in revisions.items()
            if not all(map(has_format, revision.pairs + revision.removed_keys))
        }

    def read_revisions(self, versions: Collection[tuple[bytes, int]], ring: KeyRing) -> list[Revision]:
        """Return the decrypted change for each transfer key and version. The changes before a redaction have no pairs.

        This group must have decided those changes.
        """
        keys = [tables.build_history_key(*version) for version in versions]
        values, redacted_keys = self._read(keys), self._read({key for key, _ in versions}, tables.REDACTED)
        with self._translate_decode_errors():
            revisions = [tables.decode_revision(values.get(key, b"")) for key in keys]
        revisions = [
            msgspec.structs.replace(revision, pairs=(), removed_keys=())
            if tables.is_revision_hidden(version, redacted_keys.get(key))
            else revision
            for (key, version), revision in zip(versions, revisions, strict=True)
        ]
        opener = PairOpener((text for revision in revisions for text in revision.pairs + revision.removed_keys), ring)
        return [
            msgspec.structs.replace(
                revision, pairs=opener.show_pairs(revision.pairs), removed_keys=opener.show_keys(revision.removed_keys)
            )
            for revision in revisions
        ]

    def read_row_revisions(self, rows: Words, ring: KeyRing) -> tuple[tuple[int, Revision], ...]:
        """Return the index and the change of each ANNOTATE row among journal rows, shape (n, 16)."""
        indexes = np.flatnonzero(rows.view(np.uint8)[:, KIND_BYTE] == Kind.ANNOTATE)
        versions = [(row.followed + row.debit + row.credit, row.timeout_s) for row in unpack(rows[indexes].tobytes())]
        return tuple(zip(indexes.tolist(), self.read_revisions(versions, ring), strict=True))

    def list_undelivered(self, after_key: bytes, count: int) -> list[AnnotationState]:
        """Return up to `count` undelivered states after a transfer key, in key order. Runs on the apply thread."""
        keys = self.scan(tables.UNDELIVERED, after_key + b"\0", b"\xff" * (TRANSFER_KEY_BYTES + 1), count)
        self.may_have_undelivered = bool(keys or after_key)
        states = self.read_states(keys)
        return [states[key] for key in keys]

    def select_existing(self, prefix: bytes, suffixes: list[bytes]) -> list[bytes]:
        """Return the `suffixes` that form a stored key with `prefix`, in the same order."""
        values = self._read(suffixes, prefix)
        return [suffix for suffix in suffixes if suffix in values]

    def scan(self, prefix: bytes, start: bytes, end: bytes, count: int, *, backwards: bool = False) -> list[bytes]:
        """Return the first or last `count` keys under `prefix` from `start` up to `end`, without that prefix."""
        start, end = prefix + start, prefix + end
        # Copy the newer changes first, because a value moves from them to the older changes, and then to the database.
        newer = self._unsaved.copy()
        changes = {key: value for key, value in (self._saving | newer).items() if start <= key < end}
        saved_keys = self._scan_saved(start, end, count + len(changes), backwards=backwards)
        keys = [key for key in saved_keys if key not in changes]
        keys += [key for key, value in changes.items() if value is not None]
        return [key[len(prefix) :] for key in sorted(keys, reverse=backwards)[:count]]

    def _scan_saved(self, start: bytes, end: bytes, count: int, *, backwards: bool) -> list[bytes]:
        if self._database is None:
            return []
        with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
            if backwards:
                has_key = cursor.prev() if cursor.set_range(end) else cursor.last()
            else:
                has_key = cursor.set_range(start)
            if not has_key:
                return []
            keys = (cursor.iterprev if backwards else cursor.iternext)(values=False)
            return list(takewhile(lambda key: start <= key < end, islice(keys, count)))

    def _has_saved(self, prefix: bytes) -> bool:
        return self.has_any and bool(self._scan_saved(prefix, bytes([prefix[0] + 1]), 1, backwards=False))

    def _read(self, suffixes: Collection[bytes], prefix: bytes = b"") -> dict[bytes, bytes]:
        """Return the stored values under `prefix`, by the rest of their keys."""
        in_memory, saved_items = self._look_up([prefix + suffix for suffix in suffixes])
        items = (*saved_items, *in_memory.items())
        return {key[len(prefix) :]: value for key, value in items if value is not None}

    @contextmanager
    def _translate_decode_errors(self) -> Iterator[None]:
        try:
            yield
        except msgspec.MsgspecError as error:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"{self._folder} has annotations that this release cannot decode ({error}): if a newer release wrote "
                "them, upgrade this server; otherwise restore or replace this replica",
            ) from error


def _select_states(items: Iterable[tuple[bytes, bytes | None]]) -> Iterator[StoredItem]:
    return ((key, value) for key, value in items if value and key.startswith(tables.STATES))


def _decrypt_states(items: Sequence[StoredItem], ring: KeyRing) -> DecryptedPairs:
    return decrypt_terms((pair for _, value in items for pair in tables.decode_state(value).pairs), ring)
