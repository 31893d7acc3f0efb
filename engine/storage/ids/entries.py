"""Defines the six families of id index entries. An entry is a sequence of u64 words, sorted by its first word.

An original transfer is a transfer that a dependent transfer (COMMIT, RELEASE, REVERSE or ADJUST) refers to.

==========  =======  ==============================================================================================
family      words    meaning
==========  =======  ==============================================================================================
`IDS`       0        fingerprint: a seeded hash of the transfer's id, never 0
            1        journal position of the stored row
`FOLLOWED`  0        fingerprint of the original transfer's id
            1,2      the original transfer's id
            3,4      total amount reversed; for a reservation, the amount that its expiry released
            5        position of the latest dependent transfer << 8 | the resulting `ReservationEnd` value (0 for a
            REVERSE)
`FOLLOWED`  0        fingerprint of a reservation's id plus `COMMITTED_KEY_OFFSET`, modulo 2^64
            1,2      the reservation's id
            3,4      total amount that the reservation's COMMITs posted
            5        position of the latest COMMIT << 8
`FOLLOWED`  0        fingerprint of a reservation's id plus twice `COMMITTED_KEY_OFFSET`, modulo 2^64
            1,2      the reservation's id
            3,4      sum of the signed changes that the reservation's ADJUSTs made, modulo 2^128
            5        position of the latest ADJUST with a timeout << 8, or 0; plus 1, which marks the entry as present
`CLAIMS`    0        fingerprint of the claimed id, computed with another seed
            1-7      the claim (`engine.core.cross_group.id_claims`), which starts with the id
`RANGES`    0        fingerprint of the first four bytes of some ids (`engine.storage.ids.ranges`)
            1,2      the greatest of those ids, as the high and low word of a big-endian number
            3        the first generation that has an entry for one of those ids
`SETTLED`   0        key of a span of 128 journal positions (`engine.storage.ids.settlements`)
            1        distance to the COMMIT rows << 16 | number of RESERVE rows << 8 | offset of the first in the span
`PREVENTED` 0,1      two fingerprints of a prevented reservation's id and accounts (`engine.storage.ids.preventions`)
==========  =======  ==============================================================================================

Each transfer has one permanent `IDS` entry. A cross-group transaction that was prepared in this group has a second
entry under the transaction id, which points to the first row of its COMMIT, HOLD or RELEASE step. A `SETTLED` entry
replaces the second entries of a range of transfers that were committed together.

An id may have any number of `FOLLOWED` entries. Their amounts add up, and the greatest `ReservationEnd` value says how
a reservation ended. The order of the entries does not matter, because a reservation has at most one RELEASED or EXPIRED
entry, and that entry overrides its COMMITs. Committed amounts have separate entries, which early releases did not
write.

A `FOLLOWED` entry is written for each EXPIRE row, and for each dependent transfer that took effect in a group that runs
or decides it. The reversed total is complete only in the original's coordinator, because earlier releases wrote no
entry for a REVERSE in a participant.
"""

from enum import IntEnum
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import ReservationEnd
from engine.core.cross_group.states import Step
from engine.core.formats.records import (
    AMOUNT,
    DEPENDENT_KINDS,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    LEDGER,
    OUTCOME_SHIFT,
    STEP_SHIFT,
    Kind,
    Words,
)
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK, SHIFT_32, SHIFT_48
from engine.core.kernel.constants import (
    KIND_ADJUST,
    KIND_CREATE_ACCOUNT,
    KIND_EXPIRE,
    KIND_RELEASE,
    KIND_REVERSE,
    KIND_UPDATE_ACCOUNT,
    STEP_ABORT,
    STEP_COMMIT,
    STEP_DECIDE,
    STEP_HOLD,
    STEP_RELEASE,
    STEP_RESERVE,
)
from engine.core.kernel.u128 import ONE, ZERO
from engine.core.placement import hash_id
from engine.storage.jit import LAST_EFFECTIVE_OUTCOME, entry, helper


class EntryFamily(IntEnum):
    """The kinds of entry in the id index. The values are stored, so append new members and never renumber."""

    IDS = 1
    FOLLOWED = 2
    CLAIMS = 3
    RANGES = 4
    SETTLED = 5
    PREVENTED = 6


RANGE_WORDS: Final = 4
ENTRY_WORDS: Final = {
    EntryFamily.IDS: 2,
    EntryFamily.FOLLOWED: 6,
    EntryFamily.CLAIMS: 8,
    EntryFamily.RANGES: RANGE_WORDS,
    EntryFamily.SETTLED: 2,
    EntryFamily.PREVENTED: 2,
}
"""Number of 64-bit words in each kind of id index entry."""

COMMITTED_KEY_OFFSET: Final = np.uint64(0x9E3779B97F4A7C15)
"""Offset added to the hash of a reservation's id to get the index key under which its committed amount is stored.

It is odd and far from 0, so the two keys of one id always differ.
"""
POSITION_SHIFT: Final = np.uint64(8)
ENDED_MASK: Final = np.uint64(0xFF)

_FIRST_DEPENDENT_KIND: Final = np.uint64(Kind.COMMIT)
_LAST_DEPENDENT_KIND: Final = np.uint64(Kind.ADJUST)
_COMMITTED: Final = np.uint64(ReservationEnd.COMMITTED)
_RELEASED: Final = np.uint64(ReservationEnd.RELEASED)
_EXPIRED: Final = np.uint64(ReservationEnd.EXPIRED)
_FIRST_TRANSFER_KIND: Final = np.uint64(Kind.POST)
_STEP_NONE: Final = np.uint64(Step.NONE)

if frozenset(range(Kind.COMMIT, Kind.ADJUST + 1)) != DEPENDENT_KINDS or min(DEPENDENT_KINDS) != Kind.RESERVE + 1:
    raise AssertionError("the dependent kinds must be COMMIT to ADJUST, directly after POST and RESERVE")


@helper
def fingerprint(low: np.uint64, high: np.uint64, seed: np.uint64) -> np.uint64:
    """Hash a 128-bit id to a 64-bit index key. The result is never 0, because 0 marks an empty hash table slot."""
    key = hash_id(low, high, seed)
    return key if key != ZERO else ONE


@helper
def committed_key(key: np.uint64) -> np.uint64:
    """Return the index key of a reservation's total committed amount, given the hash of its id. It is never 0."""
    shifted_key = key + COMMITTED_KEY_OFFSET
    return shifted_key if shifted_key != ZERO else ONE


@helper
def has_own_id(kind: np.uint64) -> bool:
    """Return whether the id of a row of this kind belongs in the id index."""
    return bool((kind >= _FIRST_TRANSFER_KIND and kind <= _LAST_DEPENDENT_KIND) or kind == KIND_UPDATE_ACCOUNT)


@helper
def _is_local_or_first_step(last_word: np.uint64) -> bool:
    """Return whether a journal row is a local transfer or starts a cross-group transaction in this group.

    `last_word` is the final 64-bit word of the row, which says which two-phase commit step stored it.
    """
    step = last_word >> STEP_SHIFT
    return bool(step in (_STEP_NONE, STEP_RESERVE, STEP_DECIDE, STEP_ABORT))


@entry("UniTuple(i8, 2)(u8[:, ::1], u8, u8[::1], u8[::1])")
def fingerprint_batch(
    batch: Words, seed: np.uint64, own_keys: npt.NDArray[np.uint64], original_keys: npt.NDArray[np.uint64]
) -> tuple[int, int]:
    """Hash each transfer's id into `own_keys`, and the id of the earlier transfer it refers to into `original_keys`.

    Both arrays have one element per row of the batch, and a row whose kind has no such id gets 0. Returns the number of
    commits, releases and reversals, and the number of CREATE_ACCOUNT rows.
    """
    dependent_count, create_count = 0, 0
    for row in range(len(batch)):
        kind = (batch[row, LAST_WORD] >> KIND_SHIFT) & BYTE_MASK
        own_keys[row] = fingerprint(batch[row, ID], batch[row, ID + 1], seed) if has_own_id(kind) else ZERO
        original_keys[row] = ZERO
        if kind >= _FIRST_DEPENDENT_KIND and kind <= _LAST_DEPENDENT_KIND:
            original_keys[row] = fingerprint(batch[row, FOLLOWED], batch[row, FOLLOWED + 1], seed)
            dependent_count += 1
        create_count += int(kind == KIND_CREATE_ACCOUNT)
    return dependent_count, create_count


@entry("void(u8[:, ::1], u8, u8[::1])")
def fingerprint_ids(ids: Words, seed: np.uint64, keys: npt.NDArray[np.uint64]) -> None:
    """Fill `keys`, shape (n,), with the 64-bit hashes of the transfer ids in `ids`, shape (n, 2)."""
    for index in range(len(ids)):
        keys[index] = fingerprint(ids[index, 0], ids[index, 1], seed)


@entry("i8(u8[:, ::1], u8, u8, u8[:, ::1])")
def build_id_entries(rows: Words, first_position: np.uint64, seed: np.uint64, entries: Words) -> int:
    """Build the (id hash, journal position) index entries for the `k` rows of a journal block, and return their count.

    They are written into `entries`, shape (>= k, 2).
    """
    count = 0
    for row in range(len(rows)):
        if has_own_id((rows[row, LAST_WORD] >> KIND_SHIFT) & BYTE_MASK) and _is_local_or_first_step(
            rows[row, LAST_WORD]
        ):
            entries[count, 0] = fingerprint(rows[row, ID], rows[row, ID + 1], seed)
            entries[count, 1] = first_position + np.uint64(row)
            count += 1
    return count


@entry("i8(u8[:, ::1], u8, u8, u8[:, ::1])")
def build_dependent_entries(rows: Words, first_position: np.uint64, seed: np.uint64, entries: Words) -> int:
    """Build the index entries that record dependent transfers and expiries under the original transfer's id.

    Each of those that took effect gets one `FOLLOWED` entry, and a COMMIT gets a second entry for its amount. For a
    journal block of `k` rows, they are written into `entries`, shape (>= 2k, 6). Returns their count.
    """
    count = 0
    for row in range(len(rows)):
        kind = (rows[row, LAST_WORD] >> KIND_SHIFT) & BYTE_MASK
        outcome = (rows[row, LAST_WORD] >> OUTCOME_SHIFT) & LOW_16_MASK
        step = rows[row, LAST_WORD] >> STEP_SHIFT
        is_expiry = kind == KIND_EXPIRE
        is_dependent = (
            kind >= _FIRST_DEPENDENT_KIND
            and kind <= _LAST_DEPENDENT_KIND
            and outcome >= ONE
            and outcome <= LAST_EFFECTIVE_OUTCOME
        )
        if step == STEP_RESERVE:
            is_dependent = False
        if not is_expiry and not is_dependent:
            continue
        low, high = (rows[row, ID], rows[row, ID + 1]) if is_expiry else (rows[row, FOLLOWED], rows[row, FOLLOWED + 1])
        entry = entries[count]
        entry[0], entry[1], entry[2], entry[3], entry[4] = fingerprint(low, high, seed), low, high, ZERO, ZERO
        if kind == KIND_ADJUST:
            entry[0], entry[3], entry[4] = (
                committed_key(committed_key(entry[0])),
                rows[row, AMOUNT],
                rows[row, AMOUNT + 1],
            )
            has_timeout = rows[row, LEDGER] >> SHIFT_32 != ZERO
            entry[5] = ((first_position + np.uint64(row)) << POSITION_SHIFT if has_timeout else ZERO) | ONE
            count += 1
            continue
        end_state = _COMMITTED
        if is_expiry:
            end_state = _EXPIRED
            entry[3], entry[4] = rows[row, AMOUNT], rows[row, AMOUNT + 1]
        elif kind == KIND_RELEASE:
            end_state = _RELEASED
        elif kind == KIND_REVERSE:
            end_state = ZERO
            entry[3], entry[4] = rows[row, AMOUNT], rows[row, AMOUNT + 1]
        entry[5] = ((first_position + np.uint64(row)) << POSITION_SHIFT) | end_state
        count += 1
        if end_state == _COMMITTED:
            committed_entry = entries[count]
            committed_entry[0], committed_entry[1], committed_entry[2] = committed_key(entry[0]), low, high
            committed_entry[3], committed_entry[4] = rows[row, AMOUNT], rows[row, AMOUNT + 1]
            committed_entry[5] = (first_position + np.uint64(row)) << POSITION_SHIFT
            count += 1
    return count


@entry("void(u8[::1])")
def convert_to_committed_keys(keys: npt.NDArray[np.uint64]) -> None:
    """Replace the hash of each reservation's id with the index key under which its committed amount is stored."""
    for index in range(len(keys)):
        keys[index] = committed_key(keys[index])


@entry("i8(u8[:, ::1], u8, u8[:, ::1], u8[::1])")
def list_later_steps(
    steps: Words, end_position: np.uint64, transaction_ids: Words, positions: npt.NDArray[np.uint64]
) -> int:
    """List the transaction id and journal position of each two-phase commit step that commits or aborts a transaction.

    These are COMMIT, HOLD and RELEASE, and their count is returned. `steps` has shape (s, 8), and the journal rows of
    those steps end at `end_position`.
    """
    count, position = 0, end_position
    for index in range(len(steps)):
        position -= (steps[index, 5] >> SHIFT_32) & LOW_16_MASK
    for index in range(len(steps)):
        step = (steps[index, 6] >> SHIFT_48) & BYTE_MASK
        if step in (STEP_COMMIT, STEP_RELEASE, STEP_HOLD):
            transaction_ids[count, 0], transaction_ids[count, 1] = steps[index, 0], steps[index, 1]
            positions[count] = position
            count += 1
        position += (steps[index, 5] >> SHIFT_32) & LOW_16_MASK
    return count
