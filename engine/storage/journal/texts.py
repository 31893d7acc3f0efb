"""What references stand for (`engine.core.texts`): found by 16 bytes, in a database of its own beside the journal.

The journal has every text in the block of the log record that brought it. Whoever appends such a block puts its texts
here in the same transaction, so that the two never differ. What is applied and not saved yet is in memory. Any thread
may read.
"""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

import lmdb
import numpy as np

from engine.core.log_record import RecordKind, kind_of
from engine.core.record_objects import NO_ID
from engine.core.records import REFERENCE, Words
from engine.core.texts import Said, Sort, TextsDamaged, beside, decode_texts, may_have_texts, names_in, said_by
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import Brought
from engine.storage.journal.block import HEADER_BYTES, Block, peek_header
from engine.storage.journal.rows import PackedBlock

DATABASE: Final = b"texts"


class StoredTexts(Brought[bytes]):
    """The texts of one group."""

    def __init__(self, environment: lmdb.Environment, folder: Path) -> None:
        super().__init__(environment, DATABASE, folder)

    def take(self, payload: bytes) -> None:
        """Know the texts of a log record that is being applied. Raises `EngineStopped(DATA_DAMAGED)`."""
        self._unsaved.update(self._decoded(payload))
        self.has_any = True

    def save(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock]) -> None:
        """Put the texts of blocks that are being appended into the caller's transaction."""
        found = [one for block in blocks for one in self._texts_of(block.data)]
        if found:
            self.has_any = True
            with transaction.cursor(db=self._database) as cursor:
                cursor.putmulti(sorted(found))

    def kept(self, references: Collection[bytes]) -> dict[bytes, bytes]:
        """Return what is kept of the texts that references stand for, and of those beside these, by what they are found
        by."""
        values = self._values(references)
        others = {beside(value) for value in values.values()} - {NO_ID} - values.keys()
        return values | self._values(others) if others else values

    def said(self, references: Iterable[bytes]) -> dict[bytes, Said]:
        """Return what references stand for, by these; those that stand for nothing but themselves are left out."""
        asked = set(references)
        kept = self.kept(asked)
        return {name: said_by(name, kept) for name in kept.keys() & asked}

    def said_in(self, rows: Words) -> dict[bytes, Said]:
        """Return the same for the references in rows, shape (n, 16)."""
        names = names_in(rows) if self.has_any else []
        return self.said(names) if names else {}

    def as_found(self, rows: Words) -> Words:
        """Return rows, shape (n, 16), each with the reference by which it is found: that which was given beside its
        description, if it has one."""
        values = self._values(names_in(rows)) if self.has_any else {}
        given = {name: beside(value) for name, value in values.items() if value[0] != Sort.REFERENCE}
        if not given:
            return rows
        found, references = rows.copy(), rows[:, REFERENCE : REFERENCE + 2]
        for row in np.flatnonzero(may_have_texts(references)).tolist():
            name = references[row].tobytes()
            if name in given:
                found[row, REFERENCE : REFERENCE + 2] = np.frombuffer(given[name], np.uint64)
        return found

    def block_as_found(self, block: Block) -> Block:
        """Return a block with its rows `as_found`."""
        rows = self.as_found(block.rows)
        return block if rows is block.rows else block._replace(rows=rows)

    def has(self, block: Block) -> bool:
        """Tell whether all texts that a block brought are here as they are there."""
        if kind_of(block.preamble) != RecordKind.TEXTS:
            return True
        brought = dict(self._decoded(block.extra))
        return self._values(brought) == brought

    def _values(self, names: Collection[bytes]) -> dict[bytes, bytes]:
        found, saved = self._look_up(names)
        found.update(saved)
        return found

    def _texts_of(self, block: bytes | memoryview) -> list[tuple[bytes, bytes]]:
        if kind_of(memoryview(block)[HEADER_BYTES:]) != RecordKind.TEXTS:
            return []
        return self._decoded(bytes(memoryview(block)[peek_header(block).extra_at :]))

    def _decoded(self, payload: bytes) -> list[tuple[bytes, bytes]]:
        try:
            return decode_texts(payload)
        except TextsDamaged as error:
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{self._folder}: {error}") from error
