"""Looks up the texts of stored transfers, to tell a retry from a conflict (`engine.messages.opaque_keys`)."""

from functools import partial

from engine.core.formats.records import REFERENCE, Words, copy_word_pairs
from engine.core.formats.texts import TextKind, extract_reference, is_opaque_key, may_have_text
from engine.messages.opaque_keys import StoredKey
from engine.messages.texts import compute_text_key
from engine.service.reading.accounts import SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.transfers import BATCH_IDS_MAX
from engine.service.replica import Replica
from engine.storage.reading.transfer_lookup import look_up_ids
from postingengine.v1.types_pb2 import Consistency


async def read_stored_keys(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float
) -> list[StoredKey | None]:
    """Return the keys of the transfers with `ids`, shape (n, 2), or None for an unknown id. Raises `CallFailed`."""
    keys = list[StoredKey | None]()
    for start in range(0, len(ids), BATCH_IDS_MAX):
        job = partial(_look_up, replica, part := ids[start : start + BATCH_IDS_MAX].copy())
        is_short = len(part) <= SHORT_IDS_MAX
        keys += await replica.read(CURRENT_STATE if start else consistency, deadline_s, job, is_short=is_short)
    return keys


def _look_up(replica: Replica, ids: Words) -> list[StoredKey | None]:
    """Do one part of `read_stored_keys`. Runs on the apply thread."""
    texts, records = replica.machine.store.texts, look_up_ids(replica.machine, ids)
    keys: list[bytes] = copy_word_pairs(records.rows, REFERENCE).view("V16").ravel().tolist()
    stored_values = texts.read_raw_values(set(filter(may_have_text, keys)))
    plain_values = texts.read_stored_values(set(filter(is_opaque_key, keys)), has_placeholders=False)
    are_redacted = texts.annotations.mask_redacted(records.rows).tolist()
    results = list[StoredKey | None]([None] * len(ids))
    for item, key, is_redacted in zip(records.items.tolist(), keys, are_redacted, strict=True):
        value = stored_values.get(key)
        if value is None or value[0] == TextKind.REFERENCE:
            results[item] = StoredKey(key, None if is_opaque_key(key) else key, key)
        elif is_redacted or (is_opaque_key(key) and key not in plain_values):
            results[item] = StoredKey(key, None, extract_reference(value))
        else:
            sent_key = compute_text_key(plain_values[key]) if is_opaque_key(key) else key
            results[item] = StoredKey(key, sent_key, extract_reference(value))
    return results
