"""Stores descriptions, text references and metadata (`engine.core.formats.texts`) by their 16-byte key.

The journal holds each text in the block of the log record that introduced it. The transaction that appends the block
also writes the texts to this database, so the two always agree. Texts that are applied but not yet saved are in memory.
Any thread may read.

An opaque key keeps its first text, because a later request with the same row may have another text.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from operator import itemgetter
from pathlib import Path
from typing import Final

import lmdb
import numpy as np

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import REFERENCE, Words
from engine.core.formats.texts import (
    OPAQUE_MARK,
    ResolvedReference,
    TextKind,
    TextsDamaged,
    decode_texts,
    extract_reference,
    is_opaque_key,
    list_text_keys,
    may_have_texts,
    resolve_reference,
)
from engine.core.formats.words import SHIFT_32
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.annotations.annotation_store import AnnotationStore
from engine.storage.environment import RecordPayloadStore
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.pair_directory import PairDirectory
from engine.storage.erasure.sealing import SEALED_KIND, open_texts
from engine.storage.erasure.text_use_spool import TextUseSpool
from engine.storage.erasure.text_uses import TextUses, list_uses, list_withdrawals
from engine.storage.erasure.transfer_sealing import (
    ERASED_TEXT,
    SEALED_TRANSFER_KIND,
    decrypt_pairs,
    open_transfer_texts,
    shorten_for_directory,
)
from engine.storage.journal.block import peek_header
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.rows import PackedBlock
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.pair_hashes import hash_pairs

DATABASE: Final = b"texts"
_REFERENCE_KIND: Final = int(TextKind.REFERENCE)


class StoredTexts(RecordPayloadStore[bytes]):
    """Looks up the descriptions and text references of one group's transfers."""

    def __init__(self, environment: lmdb.Environment, folder: Path, keys: KeyFile) -> None:
        super().__init__(environment, DATABASE, folder)
        self.annotations = AnnotationStore(environment, folder, keys)
        """The later changes of transfers, which say whose texts are redacted."""
        self.keys, self.uses = keys, TextUses(environment, folder, DATABASE, keys, self.annotations.list_redacted_ids)
        self._unsaved_copies, self._saving_copies = list[tuple[bytes, bytes]](), list[tuple[bytes, bytes]]()
        """The keys and values of the sealed texts of transfers, of which several may have one key."""
        self.imported_uses: TextUseSpool | None = None
        """While an imported batch is saved: the uses by all of its rows, which replace those of a save's rows."""
        self._directory = PairDirectory(keys, self.scan_saved, self.list_unsaved, decrypt_pairs)
        self.has_opaque_keys = False
        """Whether a text with an opaque key was applied since the store was opened."""
        self.has_sealed_account_texts = False
        """Whether a sealed text of an account was applied since the store was opened."""

    def add_payload(self, payload: bytes) -> None:
        """Keep a log record's descriptions and text references in memory until they are saved.

        Raises `EngineStopped(DATA_DAMAGED)`.
        """
        texts, unsaved, saving = self._decode_payload(payload), self._unsaved, self._saving
        if OPAQUE_MARK not in payload:
            unsaved.update(texts)
        else:
            for key, value in texts:
                is_opaque = is_opaque_key(key) and value[0] == SEALED_TRANSFER_KIND
                unsaved[key] = (unsaved.get(key) or saving.get(key) or value) if is_opaque else value
                self.has_opaque_keys |= is_opaque
            self._directory.note_applied(texts)
        self._unsaved_copies += (copies := [text for text in texts if text[1][0] == SEALED_TRANSFER_KIND])
        if len(copies) < len(texts):
            self.has_sealed_account_texts |= any(value[0] == SEALED_KIND for _, value in texts)
        self.keys.is_needed |= self.has_sealed_account_texts or bool(self._unsaved_copies)
        self.has_any = True

    def begin_save(self) -> None:
        """Mark all texts so far as part of the background write to disk that is about to start."""
        super().begin_save()
        self._saving_copies, self._unsaved_copies = self._unsaved_copies, []

    def list_saving_sealed(self) -> Iterable[tuple[bytes, bytes]]:
        """Return the keys and values of all sealed texts of the current save, and perhaps of its other texts."""
        return chain(self._saving_copies, self._saving.items() if self.has_sealed_account_texts else ())

    def save(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock], spans: Iterable[BlockSpan]) -> None:
        """Write the texts that were added before the last `begin_save`, and their uses by the save's `blocks`.

        `spans` holds the same blocks.
        """
        self._directory.absorb()
        if blocks and (self._saving_copies or self.uses.is_in_use):
            parts = [span.rows for span in spans] if self.imported_uses is None else []
            if self.imported_uses is None:
                uses = list_uses(parts)
            else:
                uses = self.imported_uses.read(map(itemgetter(0), self._saving_copies))
            last = peek_header(blocks[-1].data)
            self.uses.save(transaction, self._saving, self._saving_copies, uses, (last.log_index, last.timestamp_ns))
            self.uses.save_withdrawals(transaction, list_withdrawals(parts))
            if targets := self.annotations.list_saving_redactions():
                self.uses.save_redactions(transaction, targets, last.timestamp_ns)
        elif self._saving:
            with transaction.cursor(db=self._database) as cursor:
                cursor.putmulti(sorted(self._saving.items()))

    def read_stored_values(self, references: Collection[bytes], *, has_placeholders: bool = True) -> dict[bytes, bytes]:
        """Return the encoded descriptions and text references that are stored under the 16-byte `references`.

        The result is keyed by reference. If a description was stored with a caller's reference, the result also
        includes the value for that reference. Sealed texts are opened. A text without its key gets a placeholder,
        or is omitted.
        """
        values = self._open(self.read_raw_values(references), has_placeholders=has_placeholders)
        linked_references = {extract_reference(value) for value in values.values()} - {NO_ID} - values.keys()
        return values | self.read_raw_values(linked_references) if linked_references else values

    def read_texts(self, references: Iterable[bytes]) -> dict[bytes, ResolvedReference]:
        """Return the description and text reference behind each of the 16-byte `references`, keyed by reference.

        References that have neither are omitted.
        """
        requested_references = set(references)
        values = self.read_stored_values(requested_references)
        return {reference: resolve_reference(reference, values) for reference in values.keys() & requested_references}

    def read_row_texts(self, rows: Words) -> dict[bytes, ResolvedReference]:
        """Return the descriptions and text references of the transfers in `rows`, shape (n, 16), keyed by reference."""
        text_keys = list_text_keys(rows) if self.has_any else []
        return self.read_texts(text_keys) if text_keys else {}

    def find_pair_terms(self, encoded_pairs: Sequence[bytes], hash_seed: int) -> list[U64Array]:
        """Return the hashes under which the search index may list each `key=value`. Raises `EngineStopped`."""
        if not encoded_pairs:
            return []
        random_terms, hashes = (
            self._directory.find_terms(shorten_for_directory(encoded_pairs)),
            hash_pairs(encoded_pairs, hash_seed),
        )
        return [
            np.union1d(terms.astype(np.uint64) << SHIFT_32, own)
            for terms, own in zip(random_terms, hashes, strict=True)
        ]

    def restore_references(self, rows: Words) -> Words:
        """Return the transfer `rows`, shape (n, 16), with each reference field restored to the value that the caller
        sent.

        A transfer with a description stores the key of that description in its reference field. Searches use the
        caller's value.
        """
        return restore_references(rows, self.read_row_values(rows))

    def hide_redacted(self, rows: Words) -> Words:
        """Return journal rows, shape (n, 16), in which redacted transfers lead to no description and no metadata.

        Every read for a caller must pass its rows through this method before it looks up their texts. Each redacted
        row gets the reference that its caller sent, in place of the key of its texts. The argument is not changed.
        """
        if not self.annotations.has_redactions:
            return rows
        indexes = np.flatnonzero(may_have_texts(rows[:, REFERENCE : REFERENCE + 2]))
        if not len(indexes := indexes[self.annotations.mask_redacted(rows[indexes])]):
            return rows
        visible_rows = rows.copy()
        visible_rows[indexes] = self.restore_references(rows[indexes])
        return visible_rows

    def read_row_values(self, rows: Words) -> dict[int, bytes]:
        """Return the encoded text of each row that has one, by ascending row index. `rows` has shape (n, 16).

        Sealed texts stay sealed, so that no index depends on a key.
        """
        if not self.has_any:
            return {}
        references = rows[:, REFERENCE : REFERENCE + 2]
        indexes = np.flatnonzero(may_have_texts(references))
        if not len(indexes):
            return {}
        keys = references[indexes].view("V16").reshape(-1).tolist()
        values = self.read_raw_values(set(keys))
        return {index: values[key] for index, key in zip(indexes.tolist(), keys, strict=True) if key in values}

    def open_row_values(self, rows: Words) -> dict[int, bytes]:
        """Do the work of `read_row_values`, and open the sealed texts."""
        return self._open(self.read_row_values(rows))

    def _open[K](self, values: dict[K, bytes], *, has_placeholders: bool = True) -> dict[K, bytes]:
        if not values or max(values.values())[0] < TextKind.SEALED:
            return values
        for open_kind in (open_texts, open_transfer_texts):
            opened, failures = open_kind(values, self.keys.ring)
            values |= opened
            for key in () if has_placeholders else failures:
                del values[key]
        return values

    def read_raw_values(self, text_keys: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the encoded texts under these keys, exactly as the journal has them."""
        values, saved_items = self._look_up(text_keys)
        if opaque_keys := [key for key in values if is_opaque_key(key)]:
            with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
                values.update(item for item in cursor.getmulti(opaque_keys) if item[1] != ERASED_TEXT)
        values.update(saved_items)
        return values

    def _decode_payload(self, payload: bytes) -> list[tuple[bytes, bytes]]:
        try:
            return decode_texts(payload)
        except TextsDamaged as error:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"{self._folder}: {error}; if a newer release wrote this folder, upgrade this server; otherwise "
                "restore or replace this replica",
            ) from error


def restore_references(rows: Words, values: Mapping[int, bytes]) -> Words:
    """Do the work of `StoredTexts.restore_references`, given the result of `StoredTexts.read_row_values`."""
    indexes = [index for index, value in values.items() if value[0] != _REFERENCE_KIND]
    if not indexes:
        return rows
    restored_rows, references = rows.copy(), b"".join([extract_reference(values[index]) for index in indexes])
    restored_rows[indexes, REFERENCE : REFERENCE + 2] = np.frombuffer(references, np.uint64).reshape(-1, 2)
    return restored_rows
