"""Stores descriptions, text references and metadata (`engine.core.formats.texts`) by their 16-byte key.

The journal holds each text in the block of the log record that introduced it. The transaction that appends the block
also writes the texts to this database, so the two always agree. Texts that are applied but not yet saved are in memory.
Any thread may read.
"""

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

import lmdb
import numpy as np

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import REFERENCE, Words
from engine.core.formats.texts import (
    ResolvedReference,
    TextKind,
    TextsDamaged,
    decode_texts,
    extract_reference,
    list_text_keys,
    may_have_texts,
    resolve_reference,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.annotations.annotation_store import AnnotationStore
from engine.storage.environment import RecordPayloadStore

DATABASE: Final = b"texts"


class StoredTexts(RecordPayloadStore[bytes]):
    """Looks up the descriptions and text references of one group's transfers."""

    def __init__(self, environment: lmdb.Environment, folder: Path) -> None:
        super().__init__(environment, DATABASE, folder)
        self.annotations = AnnotationStore(environment, folder)
        """The later changes of transfers, which say whose texts are redacted."""

    def add_payload(self, payload: bytes) -> None:
        """Keep a log record's descriptions and text references in memory until they are saved.

        Raises `EngineStopped(DATA_DAMAGED)`.
        """
        self._unsaved.update(self._decode_payload(payload))
        self.has_any = True

    def save(self, transaction: lmdb.Transaction) -> None:
        """Write the texts that were added before the last `begin_save`, within the caller's LMDB transaction."""
        if self._saving:
            with transaction.cursor(db=self._database) as cursor:
                cursor.putmulti(sorted(self._saving.items()))

    def read_stored_values(self, references: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the encoded descriptions and text references that are stored under the 16-byte `references`.

        The result is keyed by reference. If a description was stored with a caller's reference, the result also
        includes the value for that reference.
        """
        values = self._read_values(references)
        linked_references = {extract_reference(value) for value in values.values()} - {NO_ID} - values.keys()
        return values | self._read_values(linked_references) if linked_references else values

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
        """Return the encoded text of each row that has one, by ascending row index. `rows` has shape (n, 16)."""
        if not self.has_any:
            return {}
        references = rows[:, REFERENCE : REFERENCE + 2]
        indexes = np.flatnonzero(may_have_texts(references))
        if not len(indexes):
            return {}
        keys = references[indexes].view("V16").reshape(-1).tolist()
        values = self._read_values(set(keys))
        return {index: values[key] for index, key in zip(indexes.tolist(), keys, strict=True) if key in values}

    def _read_values(self, text_keys: Collection[bytes]) -> dict[bytes, bytes]:
        values, saved_items = self._look_up(text_keys)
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
    indexes = [index for index, value in values.items() if value[0] != TextKind.REFERENCE]
    if not indexes:
        return rows
    restored_rows, references = rows.copy(), b"".join([extract_reference(values[index]) for index in indexes])
    restored_rows[indexes, REFERENCE : REFERENCE + 2] = np.frombuffer(references, np.uint64).reshape(-1, 2)
    return restored_rows
