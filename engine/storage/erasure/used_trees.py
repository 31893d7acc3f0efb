"""Finds the key trees with which a journal's texts are sealed, so that the loss of a tree is noticed."""

from base64 import b64decode
from collections.abc import Iterable, Set
from contextlib import closing
from typing import TYPE_CHECKING, Final

import lmdb
import msgspec
import numpy as np

from engine.core.annotations import AnnotationPayload, list_texts
from engine.core.formats.annotation_pairs import list_leaf_addresses
from engine.core.formats.log_record import RecordKind
from engine.core.formats.tagged_settings import SEALED_NAME, decode_settings_payload, decode_tagged_settings
from engine.core.formats.texts import decode_texts
from engine.storage.erasure.key_file import LOST_FILE, RECOVERED_FILE, KeyFile
from engine.storage.erasure.key_tree import TREE_ID_BYTES
from engine.storage.erasure.sealing import BOX_TREE, SEALED_KIND
from engine.storage.erasure.transfer_sealing import COPY_TREE, SEALED_TRANSFER_KIND
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import Journal
from engine.storage.journal.span_sections import find_payloads, read_span_texts

if TYPE_CHECKING:
    from lmdb import _Database

_STATE_KEY: Final = b"used key trees"
_TREE_BY_KIND: Final = {SEALED_KIND: BOX_TREE, SEALED_TRANSFER_KIND: COPY_TREE}
_TREE_CHARACTERS: Final = 12
"""The start of a sealed name that encodes its tree."""


def list_used_trees(span: BlockSpan) -> set[bytes]:
    """Return the ids of the trees that seal the texts, names and annotations of some journal blocks."""
    return _list_text_trees(decode_texts(read_span_texts(span))) | _list_name_and_annotation_trees(span)


def _list_text_trees(texts: Iterable[tuple[bytes, bytes]]) -> set[bytes]:
    return {value[tree] for _, value in texts if (tree := _TREE_BY_KIND.get(value[0]))} - {b""}


def _list_name_and_annotation_trees(span: BlockSpan) -> set[bytes]:
    trees = set[bytes]()
    for payload in span.extras(find_payloads(span, RecordKind.EVENTS)):
        settings = decode_settings_payload(payload)
        for encoded in (*settings.by_row.values(), *(labels for _, labels in settings.adopted)):
            if name := decode_tagged_settings(encoded).get(SEALED_NAME):
                trees.add(b64decode(str(name)[:_TREE_CHARACTERS])[:TREE_ID_BYTES])
    for payload in span.extras(find_payloads(span, RecordKind.ANNOTATIONS)):
        entries = msgspec.msgpack.decode(payload, type=AnnotationPayload).entries
        trees.update(address[:TREE_ID_BYTES] for entry in entries for address in list_leaf_addresses(list_texts(entry)))
    return trees - {b""}


def describe_lost_keys(keys: KeyFile) -> str:
    """Return the message for a store whose ring is missing a tree that its texts use."""
    return (
        f"{keys.path} has lost keys, so some names, descriptions and metadata are unreadable: unless a running peer "
        f"sends those keys, copy the file `keys` of an earlier archive to {keys.path.with_name(RECOVERED_FILE)}, and "
        f"let no archive expire until then; if no copy exists, create the file {keys.path.with_name(LOST_FILE)}"
    )


class UsedTrees:
    """The trees that one store's saved texts use. Any thread may read, and only the thread that saves may write."""

    def __init__(self, environment: lmdb.Environment, state: _Database, keys: KeyFile) -> None:
        self._state, self._keys = state, keys
        with environment.begin(db=state) as transaction:
            value = transaction.get(_STATE_KEY)
        self.ids: Set[bytes] = frozenset(np.frombuffer(value or b"", f"V{TREE_ID_BYTES}").tolist())
        self._saved_ids = self.ids

    @property
    def are_missing(self) -> bool:
        """Whether the ring is missing one of these trees, and that loss is not acknowledged."""
        return bool(self._keys.ring.select_lost(self.ids))

    def reconstruct(self, journal: Journal) -> None:
        """Find the trees of a store that has not listed them. Only a lost ring needs a scan."""
        self.ids = frozenset(self._keys.ring.trees)
        if not self.ids:
            with closing(journal.spans_after(*journal.cold_catalog.hot_start, needs_hashes=False)) as spans:
                self.ids = frozenset[bytes]().union(*map(list_used_trees, spans))

    def save(
        self, transaction: lmdb.Transaction, spans: Iterable[BlockSpan], texts: Iterable[tuple[bytes, bytes]]
    ) -> None:
        """Add the trees of the blocks that a transaction appends, given the keys and values of their sealed `texts`."""
        self.ids = frozenset(self.ids).union(_list_text_trees(texts), *map(_list_name_and_annotation_trees, spans))
        if self.ids != self._saved_ids:
            transaction.put(_STATE_KEY, b"".join(sorted(self.ids)), db=self._state)
            self._saved_ids = self.ids
