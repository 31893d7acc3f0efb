"""Shows annotations and redactions in the responses of reads."""

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core import annotations
from engine.core.formats.records import Words
from engine.core.formats.texts import decode_pairs
from engine.rpc.wire.transfers import extend_record
from engine.storage.annotations.annotation_store import list_transfer_keys
from engine.storage.erasure.annotation_sealing import PairOpener
from engine.storage.store import Store
from postingengine.v1.admin_service_pb2 import OpenLeg, OpenReservation
from postingengine.v1.annotation_pb2 import AnnotationRevision
from postingengine.v1.transfer_pb2 import StoredTransfer

REVISIONS_MAX: Final = 1000


def add_annotations(messages: list[bytes], items: npt.NDArray[np.int64], rows: Words, store: Store) -> None:
    """Extend the results of `encode_records` in place, given the index in `messages` of each row, shape (m, 16)."""
    keys = list_transfer_keys(rows)
    if not (states := store.annotations.read_states(keys)):
        return
    opener = _open_states(states.values(), store)
    for item, key in zip(items.tolist(), keys, strict=True):
        if (state := states.get(key)) is not None and messages[item]:
            fields = StoredTransfer(
                annotations=dict(decode_pairs(opener.show_pairs(state.pairs))),
                annotations_version=state.version,
                redacted=state.is_redacted,
            )
            messages[item] = extend_record(messages[item], fields.SerializeToString())


def update_open_items(items: Sequence[OpenReservation | OpenLeg], store: Store) -> None:
    """Remove the texts of the redacted transfers among open items, and add the reservations' annotations, in place."""
    keys = [item.id + item.debit_account + item.credit_account for item in items]
    states = store.annotations.read_states(keys)
    opener = _open_states(states.values(), store)
    for item, key in zip(items, keys, strict=True):
        if key in states and states[key].is_redacted:
            item.ClearField("description")
            item.ClearField("metadata")
        if key in states and isinstance(item, OpenReservation):
            item.annotations.update(decode_pairs(opener.show_pairs(states[key].pairs)))


def list_revisions(stored: StoredTransfer, store: Store) -> list[AnnotationRevision]:
    """Return the latest changes up to the version of a transfer that this group coordinates, oldest first."""
    transfer, last_version = stored.transfer, stored.annotations_version
    key = transfer.id + transfer.debit_account + transfer.credit_account
    versions = range(max(0, last_version - REVISIONS_MAX) + 1, last_version + 1)
    revisions = store.annotations.read_revisions([(key, version) for version in versions], store.keys.ring)
    return list(map(build_revision, revisions))


def build_revision(revision: annotations.Revision) -> AnnotationRevision:
    """Convert a decrypted change to its message."""
    return AnnotationRevision(
        id=revision.id,
        version=revision.version,
        timestamp=revision.time_ns,
        asked_by=revision.caller,
        set=dict(decode_pairs(revision.pairs)),
        remove=[key.decode() for key in revision.removed_keys],
        redact=revision.redacts,
    )


def _open_states(states: Iterable[annotations.AnnotationState], store: Store) -> PairOpener:
    return PairOpener((pair for state in states for pair in state.pairs), store.keys.ring)
