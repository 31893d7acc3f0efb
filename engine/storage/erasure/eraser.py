"""Destroys the keys of a store's redacted accounts and transfers, after its saves."""

import logging
from collections import deque
from typing import Final

import numpy as np

from engine.storage.accounts.account_metadata import AccountMetadataStore
from engine.storage.annotations.annotation_store import AnnotationStore
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.text_uses import TextUses
from engine.storage.erasure.transfer_sealing import COPY_DTYPE

LOG: Final = logging.getLogger(__name__)

PENDING_SAVES_MAX: Final = 16


class Eraser:
    """The erasure work of one store. Only the thread that saves may call `work`. Any thread may read."""

    def __init__(
        self, keys: KeyFile, accounts: AccountMetadataStore, uses: TextUses, annotations: AnnotationStore
    ) -> None:
        self._keys, self._accounts, self._uses, self._annotations = keys, accounts, uses, annotations
        self._settled: tuple[frozenset[bytes], int] = frozenset(), 0
        """The key trees that have lost the keys of the redacted accounts, and the number of those accounts."""
        self._annotation_trees = frozenset[bytes]()
        """The key trees that have lost the leaves of all redacted annotations, except those of `new_erasable`."""
        self._pending_saves = deque[tuple[int, int]](maxlen=PENDING_SAVES_MAX)
        """Pairs of a time and a save's log index. That save's texts are erased after all that are due by that time."""
        self._erased_index, self._has_warned = 0, False

    @property
    def has_work(self) -> bool:
        """Whether a save should run even without new records."""
        return self._uses.has_work or self._has_account_work(self._describe_state()) or self._has_annotation_work()

    def find_erased_index(self, saved_index: int) -> int:
        """Return a log index up to which the keys of all redacted texts are destroyed, given that of a finished
        save."""
        return saved_index if self._uses.next_due_ns is None and not self.has_work else self._erased_index

    def work(self, saved_index: int) -> None:
        """Do a bounded amount of work after a save. A key file that cannot be written is tried again.

        Raises `EngineStopped`.
        """
        try:
            if self._has_account_work(state := self._describe_state()):
                first = self._settled[1] if state[0] == self._settled[0] else 0
                self._keys.destroy_keys(self._accounts.redacted_accounts[first : state[1]])
                self._settled = state
            if self._has_annotation_work():
                self._destroy_annotation_leaves()
            self._uses.work()
        except OSError as error:
            if not self._has_warned:
                LOG.warning("%s cannot be replaced (%s), so redacted texts stay recoverable", self._keys.path, error)
            self._has_warned = True
        else:
            self._has_warned = False
        self._track_progress(saved_index)

    def _track_progress(self, saved_index: int) -> None:
        pending, next_due_ns, last_due_ns = self._pending_saves, self._uses.next_due_ns, self._uses.last_due_ns
        if pending and pending[-1][0] == last_due_ns:
            pending.pop()
        pending.append((last_due_ns, saved_index))
        while pending and (next_due_ns is None or pending[0][0] < next_due_ns) and not self.has_work:
            self._erased_index = pending.popleft()[1]

    def _describe_state(self) -> tuple[frozenset[bytes], int]:
        return frozenset(self._keys.ring.trees), len(self._accounts.redacted_accounts)

    def _has_account_work(self, state: tuple[frozenset[bytes], int]) -> bool:
        return all(state) and state != self._settled

    def _has_annotation_work(self) -> bool:
        annotations = self._annotations
        has_new_trees = self._keys.ring.trees.keys() != self._annotation_trees
        return annotations.has_erasable and (has_new_trees or bool(annotations.new_erasable))

    def _destroy_annotation_leaves(self) -> None:
        trees, annotations = frozenset(self._keys.ring.trees), self._annotations
        leaves = annotations.list_obsolete_leaves(annotations.new_erasable if trees == self._annotation_trees else None)
        self._keys.destroy_copies(np.frombuffer(b"".join(leaves), COPY_DTYPE))
        annotations.new_erasable.clear()
        self._annotation_trees = trees
