"""Packed ListEntries for long statements. It returns journal rows as bytes, without a Python object per entry."""

from typing import Final

import numpy as np

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import LAST_WORD, LEDGER, Words
from engine.core.formats.texts import ResolvedReference, list_text_keys
from engine.core.formats.words import LOW_32_MASK
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.replica import Replica
from postingengine.v1.posting_service_pb2 import ListEntriesResponse
from postingengine.v1.transfer_pb2 import PackedText

_CODE_AND_KIND_MASK: Final = np.uint64(0xFFFFFF)


async def pack_entries(replica: Replica, rows: Words, deadline_s: float) -> ListEntriesResponse:
    """Return a response with a page's journal rows, shape (n, 16), and their texts. Raises `CallFailed`."""
    texts_by_key = dict[bytes, ResolvedReference]()
    if keys := list_text_keys(rows):
        texts_by_key = await replica.read(
            CURRENT_STATE, deadline_s, lambda: replica.machine.store.texts.read_texts(keys)
        )
    return ListEntriesResponse(
        packed=_mask_internal_fields(rows).tobytes(),
        texts=[_build_packed_text(key, texts_by_key[key]) for key in keys if key in texts_by_key],
    )


def _mask_internal_fields(rows: Words) -> Words:
    """Return a copy of journal rows, shape (n, 16), in which every field that a statement entry does not show
    is zero.
    """
    entries = rows.copy()
    entries[:, LEDGER] &= LOW_32_MASK
    entries[:, LAST_WORD] &= _CODE_AND_KIND_MASK
    return entries


def _build_packed_text(key: bytes, texts: ResolvedReference) -> PackedText:
    raw_reference = b"" if texts.reference_text or texts.reference == NO_ID else texts.reference
    return PackedText(
        key=key,
        reference=raw_reference,
        reference_text=texts.reference_text,
        description=texts.description,
        metadata=dict(texts.metadata),
    )
