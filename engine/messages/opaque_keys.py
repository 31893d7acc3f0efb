"""Replaces the hash of a transfer's texts with an *opaque key*, which does not depend on those texts.

A request's row holds an unsalted hash of its reference, description and metadata. In the journal, that hash would
outlast an erasure, and confirm a guess. The first server that knows the whole batch therefore proceeds as follows:

1. It derives each text's key from the other fields of the first leg that has this text in its chain (`choose_keys`).
   Every attempt thus has the same rows, digests and id claims. A store keeps the first text of a key.
2. It posts those rows.
3. Equal rows no longer prove equal texts, and a stored row may still have a hash. It therefore looks up each replayed
   or conflicting transfer that has texts (`mask_doubtful`, `StoredKey`).
4. If a stored key should have matched and did not, or the reverse, it posts that chain again (`plan_second_attempt`).
   The ledger rules then name the outcome.

The invariant is that step 4 changes only the reference field of a row, so each id still moves money at most once. No
step stores anything that a crash would have to undo.

A text that many pairs of accounts share in one request, such as that of a payroll, keeps its hash. It describes no
single customer, and bulk traffic must not store a text per transfer. A chain that also has a text of its own gets only
opaque keys, because a retry can find its id claims only under one of the two kinds (`switch_keys`).

For example, "Rent" is posted as T1, and a second request sends T1 with "Gift". Both rows are equal, so step 2 reports
a replay. Step 3 finds "Rent", and step 4 sends another key, which gets ID_REUSED_WITH_DIFFERENT_REFERENCE. After T1 is
redacted, step 3 compares only the reference, so both requests are replays.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.bounds import ID_BYTES
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    LAST_WORD,
    LINKED_BIT,
    RECORD_BYTES,
    REFERENCE,
    Flag,
    Words,
    as_words,
)
from engine.core.formats.texts import OPAQUE_STEM_BYTES, TextKind, derive_opaque_stem, extract_reference
from engine.core.outcomes import Outcome, ResultFlag
from engine.messages.batch import Batch, spread_over_chains
from engine.messages.responses import Results
from engine.messages.texts import Texts, select_referenced_texts

BULK_PAIRS_MIN: Final = 100
"""A text keeps its hash if this many transfers or chains of a request have it, each between other accounts."""
COPIES_BYTES_MAX: Final = 4 << 20
"""The most bytes of texts that a request may have after each chain has got its own, so that messages can hold them."""
LOOKUP_IDS_MAX: Final = 1024
_KEY_START, _KEY_END = 8 * REFERENCE, 8 * REFERENCE + ID_BYTES
_LEDGER_START, _FLAGS_BYTE = 112, 123
_PAIR_FACTORS: Final = np.array([1, 0x9E3779B97F4A7C15, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9], np.uint64)
_LINKED: Final = int(Flag.LINKED)
_REFERENCE_KIND: Final = int(TextKind.REFERENCE)
_MAY_DEPEND_ON_TEXTS: Final = np.isin(
    np.arange(256),
    (
        Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE,
        Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT,
        Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN,
    ),
)

type Mask = npt.NDArray[np.bool_]


class StoredKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The keys of the texts of a stored transfer. Servers exchange it, so only append fields."""

    key: bytes
    """The reference field of the row."""
    sent_key: bytes | None
    """The reference field as its request had it, or None if the texts are redacted or unreadable."""
    reference: bytes
    """The caller's reference, which a redaction keeps."""


class SecondAttempt(NamedTuple):
    """The chains that step 4 posts."""

    items: npt.NDArray[np.int64]
    """The index of each row in the batch."""
    rows: Words
    texts: Texts


def choose_keys(batch: Batch) -> Batch:
    """Return a batch in which the descriptions and metadata have opaque keys, unless they belong to bulk traffic."""
    descriptions = _select_descriptions(batch.texts)
    keys = set(descriptions)
    if keys and len(batch.words) >= BULK_PAIRS_MIN:
        keys -= _select_bulk_keys(batch.words, batch.texts)
    if not keys:
        return batch
    rows, copies = _replace_keys(batch.words, {key: batch.texts[key] for key in keys})
    texts = {key: value for key, value in batch.texts.items() if key not in keys}
    if len(keys) < len(descriptions):
        items = np.flatnonzero(spread_over_chains(rows, (rows != batch.words).any(axis=1)))
        opaque_rows, all_copies = _replace_keys(batch.words[items], descriptions)
        if sum(map(len, (texts | all_copies).values())) <= COPIES_BYTES_MAX:
            rows[items] = opaque_rows
            texts, copies = select_referenced_texts(rows, texts), all_copies
    return msgspec.structs.replace(batch, words=rows, texts=texts | copies, is_in_place=False)


def mask_doubtful(sent: Batch, rows: Words, results: Results) -> Mask:
    """Return which results of `rows`, which `choose_keys` has made from `sent`, need a lookup of the stored texts."""
    is_doubtful: Mask = _MAY_DEPEND_ON_TEXTS[results["outcome"]]
    if rows is not sent.words:
        is_replay = (results["flags"] & ResultFlag.REPLAYED != 0) & (results["outcome"] != 0)
        is_doubtful |= is_replay & (rows[:, REFERENCE + 1] != sent.words[:, REFERENCE + 1])
    for item in np.flatnonzero(is_doubtful).tolist():
        value = sent.texts.get(_read_key(sent.words, item))
        is_doubtful[item] = value is not None and value[0] != _REFERENCE_KIND
    return is_doubtful


def plan_second_attempt(
    sent: Batch, rows: Words, results: Results, stored_keys: Mapping[int, StoredKey | None], *, may_be_opaque: bool
) -> SecondAttempt | None:
    """Return the chains whose results rest on a wrong comparison of keys, with keys that compare as the texts do.

    `stored_keys` has an entry for each doubtful item. A conflict without a stored row is one with an id claim, whose
    first attempt may have had the other kind of key.
    """
    new_keys, texts, opaque_rows = dict[int, bytes](), Texts(), None
    for item, stored in stored_keys.items():
        sent_key, used_key = _read_key(sent.words, item), _read_key(rows, item)
        value = sent.texts[sent_key]
        if stored is not None and stored.key == used_key:
            if stored.sent_key not in (None, sent_key):
                new_keys[item] = used_key[:-1] + bytes((used_key[-1] ^ 1,))
            continue
        other_key = sent_key
        if used_key == sent_key and may_be_opaque:
            if opaque_rows is None:
                opaque_rows, _ = _replace_keys(sent.words, _select_descriptions(sent.texts))
            other_key = _read_key(opaque_rows, item)
        if stored is None:
            if other_key != used_key and results["outcome"][item] == Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE:
                new_keys[item] = other_key
        elif stored.sent_key == sent_key or (stored.sent_key is None and stored.reference == extract_reference(value)):
            new_keys[item] = stored.key
        if new_keys.get(item) == other_key:  # Another group of the transaction may still be missing the text.
            texts[other_key] = value
    if not new_keys:
        return None
    rows, is_changed = rows.copy(), np.zeros(len(rows), np.bool_)
    rows[list(new_keys), REFERENCE : REFERENCE + 2] = np.frombuffer(b"".join(new_keys.values()), np.uint64).reshape(
        -1, 2
    )
    is_changed[list(new_keys)] = True
    items = np.flatnonzero(spread_over_chains(rows, is_changed))
    return SecondAttempt(items, rows[items], select_referenced_texts(rows[items], sent.texts | texts))


def switch_keys(sent: Batch, items: npt.NDArray[np.int64], rows: Words) -> Words:
    """Return the complete chains `rows`, which were made from the `items` of `sent`, with their other kind of key."""
    hashed_rows = sent.words[items]
    is_opaque = spread_over_chains(rows, (rows != hashed_rows).any(axis=1))
    return np.where(is_opaque[:, None], hashed_rows, _replace_keys(hashed_rows, _select_descriptions(sent.texts))[0])


def _select_descriptions(texts: Texts) -> Texts:
    """Return the texts that have a description or metadata."""
    return {key: value for key, value in texts.items() if value[0] != _REFERENCE_KIND}


def _read_key(rows: Words, item: int) -> bytes:
    return rows[item, REFERENCE : REFERENCE + 2].tobytes()


def _replace_keys(rows: Words, texts: Texts) -> tuple[Words, Texts]:
    """Return a copy of `rows`, shape (n, 16), with opaque keys in place of those of `texts`, and the texts by them."""
    data, copies, chain_keys = bytearray(original := rows.tobytes()), Texts(), dict[bytes, bytes]()
    for start in range(0, len(data), RECORD_BYTES):
        if (value := texts.get(sent_key := original[start + _KEY_START : start + _KEY_END])) is not None:
            if (key := chain_keys.get(sent_key)) is None:
                key = chain_keys[sent_key] = _derive_key(original[start : start + RECORD_BYTES], value)
                copies.setdefault(key, value)
            data[start + _KEY_START : start + _KEY_END] = key
        if chain_keys and not original[start + _FLAGS_BYTE] & _LINKED:
            chain_keys.clear()
    return as_words(data), copies


def _derive_key(row: bytes, value: bytes) -> bytes:
    """Return the opaque key of a row's text. Retries rely on this derivation: never change it.

    The key covers the fields that a conflict names before the reference, so that a conflicting request cannot give its
    text to the transfer that wins the id.
    """
    fields = row[:_KEY_START], row[_LEDGER_START:_FLAGS_BYTE], bytes((row[_FLAGS_BYTE] & ~_LINKED,))
    digest = sha256(b"".join((*fields, extract_reference(value)))).digest()
    return derive_opaque_stem(row[:ID_BYTES]) + digest[: ID_BYTES - OPAQUE_STEM_BYTES]


def _select_bulk_keys(rows: Words, texts: Texts) -> set[bytes]:
    """Return the keys that at least `BULK_PAIRS_MIN` pairs of accounts share, or whose copies would be too large."""
    _, firsts, numbers = np.unique(rows[:, REFERENCE], return_index=True, return_inverse=True)
    is_last = rows[:, LAST_WORD] & LINKED_BIT == 0
    counts = np.minimum(np.bincount(numbers), is_last.sum())
    bulk_keys, copy_bytes = set[bytes](), dict[bytes, int]()
    for number in np.flatnonzero(counts > 1).tolist():
        if (key := _read_key(rows, firsts[number])) in texts:
            if counts[number] >= BULK_PAIRS_MIN and _has_many_pairs(rows[is_last & (numbers == number)]):
                bulk_keys.add(key)
            else:
                copy_bytes[key] = len(texts[key]) * (counts.item(number) - 1)
    excess_bytes = sum(map(len, texts.values())) + sum(copy_bytes.values()) - COPIES_BYTES_MAX
    for key in sorted(copy_bytes, key=copy_bytes.__getitem__, reverse=True) if excess_bytes > 0 else ():
        if excess_bytes > 0:
            bulk_keys.add(key)
            excess_bytes -= copy_bytes[key]
    return bulk_keys


def _has_many_pairs(rows: Words) -> bool:
    pair_hashes = rows[:, DEBIT : CREDIT + 2] @ _PAIR_FACTORS
    return len(np.unique(pair_hashes)) >= BULK_PAIRS_MIN
