"""Id claims, which keep two different transfers from posting under one id in a cluster with `unique_ids`.

Problem
-------
A group knows only the ids of its own transfers. Two different transfers under one id therefore both post if their
accounts have no group in common.

Steps
-----
1. An id hashes to a slot, as an account id does. The group that owns the slot is the id's *claim group*.
2. If the claim group is the first group to store a transfer, the transfer's row takes the id, and its sender claims
   nothing. The log record has the caller flag `UNCLAIMED` for such rows. While the group applies the record, it looks
   for claims on their ids. A transfer that meets one stores nothing, and goes on with step 3.
3. For any other transfer, a router first sends a *claim* to the claim group: the id and a digest of the transfer's
   chain. The first claim of an id in the log is permanent. The response reports a row that has the id and may
   belong to another chain.
4. The router posts a chain only if its own claims hold all of its ids, and no such row belongs to another transfer.
   Otherwise it reports a conflict.

Invariant
---------
An id belongs to the first claim or transfer that its claim group stores under it, and only that transfer is posted.
Transfers with equal digests are retries of each other, and their own groups post them once.

After a crash
-------------
A claim needs no recovery, because it reserves no money and never ends. A retry has the same digest and passes. Claims
are stored in the journal, so they reach snapshots, archives and new groups like any other block.

Example
-------
Id 7 belongs to group 2. One router claims it for a payment from Alice in group 0, and another router claims it for a
payment from Bob in group 1. Group 2 logs Alice's claim first. Her payment is posted in group 0. Bob's payment gets
ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT and never reaches group 1.

Format
------
The payload of a CLAIMS record is a sequence of claims, each of seven little-endian u64 words. A journal block keeps
only the claims that were the first for their id. The hashes are stored, so they must never change.

=====  ==========================================================================================================
words  field
=====  ==========================================================================================================
0,1    id
2,3    digest of all rows of the transfer's chain
4-6    twelve u16 values: a hash of each field in the order of `FIELD_CONFLICTS`, and a hint
=====  ==========================================================================================================

The digest alone decides whether two claims conflict. The field hashes only choose the name of the conflict. With a
probability of 1 in 65,536, two different values have the same hash, and the conflict then names a later field.

The hint is the number of the transfer's probable coordinator plus one, or zero. It only shortens lookups.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, cached_jit
from engine.core.formats.records import ID, LAST_WORD, LINKED_BIT, RECORD_WORDS, Words
from engine.core.outcomes import Outcome
from engine.core.placement import hash_id

CLAIM_WORDS: Final = 7
CLAIM_BYTES: Final = 8 * CLAIM_WORDS
DIGEST: Final = 2
FIELD_HASHES: Final = 4

_ALL_BITS: Final = (1 << 64) - 1
_LOW_HALF: Final = (1 << 32) - 1
_FIELDS: Final = (  # The outcome, the field's first word, and the field's bits in that word and in the next.
    (Outcome.ID_REUSED_WITH_DIFFERENT_KIND, 14, 0, 0xFF << 16),
    (Outcome.ID_REUSED_WITH_DIFFERENT_LEDGER, 14, _LOW_HALF, 0),
    (Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT, 2, _ALL_BITS, _ALL_BITS),
    (Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT, 4, _ALL_BITS, _ALL_BITS),
    (Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT, 6, _ALL_BITS, _ALL_BITS),
    (Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID, 8, _ALL_BITS, _ALL_BITS),
    (Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS, 14, 0, 0xFF << 24 & ~int(LINKED_BIT)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_TIMEOUT, 14, _LOW_HALF << 32, 0),
    (Outcome.ID_REUSED_WITH_DIFFERENT_CODE, 14, 0, 0xFFFF),
    (Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE, 10, _ALL_BITS, _ALL_BITS),
    (Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT, 12, _ALL_BITS, 0),
)
FIELD_CONFLICTS: Final = tuple(outcome for outcome, *_ in _FIELDS)
"""The conflict for each field of a transfer, in the order in which a group compares the fields."""

_FIELD_BITS: Final = np.array([location for _, *location in _FIELDS], np.uint64)
_CONFLICTS: Final = np.array([*FIELD_CONFLICTS, Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN], np.uint8)
_SEEDS: Final = (np.uint64(0x243F6A8885A308D3), np.uint64(0x13198A2E03707344))
_ZERO: Final = np.uint64(0)
_SIDES_TYPE: Final = types.Array(types.uint16, 2, "A", readonly=True)
_FIELD_HASH_SHIFT: Final = np.uint64(48)


class ClaimResults(NamedTuple):
    """The results of applying a CLAIMS record."""

    conflicts: npt.NDArray[np.uint8]
    """For each claim, 0 if it holds its id, and otherwise the `Outcome` that names the conflict. Shape (n,)."""
    stored_indexes: npt.NDArray[np.int64]
    """The indexes of the claims under whose ids the group may have stored a different transfer."""
    is_first: npt.NDArray[np.bool_]
    """Whether the group had neither a claim nor a row under each id. Shape (n,)."""


@cached_jit(types.void(CONTIGUOUS_REQUEST_ROWS_TYPE, types.uint64[:, ::1]), nogil=True)
def _fill_claims(transfers: Words, claims: Words) -> None:
    chain_start, digest_low, digest_high = 0, _SEEDS[0], _SEEDS[1]
    for row in range(len(transfers)):
        claims[row, 0], claims[row, 1] = transfers[row, ID], transfers[row, ID + 1]
        for word in range(0, RECORD_WORDS, 2):
            digest_low = hash_id(transfers[row, word], transfers[row, word + 1], digest_low)
            digest_high = hash_id(transfers[row, word + 1], transfers[row, word], digest_high)
        for field in range(len(_FIELD_BITS)):
            word = int(np.int64(_FIELD_BITS[field, 0]))
            low, high = transfers[row, word] & _FIELD_BITS[field, 1], transfers[row, word + 1] & _FIELD_BITS[field, 2]
            field_hash = hash_id(low, high, _SEEDS[0]) >> _FIELD_HASH_SHIFT
            claims[row, FIELD_HASHES + field // 4] |= field_hash << np.uint64(16 * (field % 4))
        if transfers[row, LAST_WORD] & LINKED_BIT == _ZERO:
            for leg in range(chain_start, row + 1):
                claims[leg, DIGEST], claims[leg, DIGEST + 1] = digest_low, digest_high
            chain_start, digest_low, digest_high = row + 1, _SEEDS[0], _SEEDS[1]


def build_claims(transfers: Words) -> Words:
    """Return the claims, shape (n, 7), of valid transfers that form complete chains, shape (n, 16)."""
    claims = np.zeros((len(transfers), CLAIM_WORDS), np.uint64)
    _fill_claims(np.require(transfers, requirements=("C", "A")), claims)
    return claims


@cached_jit((types.uint64[:, ::1], CONTIGUOUS_REQUEST_ROWS_TYPE, _SIDES_TYPE), nogil=True)
def add_coordinator_hints(claims: Words, transfers: Words, sides: npt.NDArray[np.uint16]) -> Words:
    """Store the group of each chain's last credit, which usually decides the chain, in its claims, and return those.

    `sides` has the debit group and the credit group of each transfer, shape (n, 2).
    """
    hint = _ZERO
    for row in range(len(claims) - 1, -1, -1):
        if transfers[row, LAST_WORD] & LINKED_BIT == _ZERO:
            hint = np.uint64(sides[row, 1] + 1) << _FIELD_HASH_SHIFT
        claims[row, CLAIM_WORDS - 1] |= hint
    return claims


def read_coordinator_hints(claims: Words) -> npt.NDArray[np.int64]:
    """Return the probable coordinator of each claim's transfer, or -1 if the claim has no hint."""
    return (claims[:, -1] >> _FIELD_HASH_SHIFT).astype(np.int64) - 1


def decode_claims(payload: bytes) -> Words:
    """Return a writable copy of the claims in a payload, shape (n, 7). Raises ValueError for an incomplete claim."""
    return np.frombuffer(bytearray(payload), "<u8").reshape(-1, CLAIM_WORDS)


def find_conflicts(claims: Words, holders: Words) -> npt.NDArray[np.uint8]:
    """Compare each claim with the claim that holds its id, and return `ClaimResults.conflicts`.

    Both arrays have shape (n, 7).
    """
    differences = claims ^ holders
    is_field_different = np.ascontiguousarray(differences[:, FIELD_HASHES:]).view("<u2") != 0
    is_field_different[:, -1] = True  # If all fields are equal, the chains differ.
    conflicts: npt.NDArray[np.uint8] = _CONFLICTS[is_field_different.argmax(axis=1)]
    conflicts[(differences[:, DIGEST] | differences[:, DIGEST + 1]) == 0] = 0
    return conflicts
