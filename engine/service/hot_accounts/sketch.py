"""A fixed-size heavy-hitters sketch of the accounts that occur most often in a group's journal rows.

The sketch is a Misra-Gries summary with the purge step of Anderson et al. (2017, "A High-Performance Algorithm for
Identifying Frequent Items in Data Streams"). It tracks at most `COUNTERS_MAX` accounts. When the table is full, the
median weight is subtracted from every weight, and accounts that reach zero are dropped. After n entries an account is
undercounted by at most 2n / `COUNTERS_MAX`, so every account with more entries than that is in the table.

A default sketch uses 128 KiB and about 10 us per log record. A record with more than `ROWS_COUNTED_MAX` rows is
sampled: one row per block of rows is counted, weighted by the block size. The row is chosen pseudo-randomly, so that
periodic traffic cannot bias the sample and the same input still gives the same sketch. The loop is compiled and
allocates no memory.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.compiler.jit import entry, helper, outlined
from engine.core.cross_group.states import Step
from engine.core.formats.records import CREDIT, DEBIT, KIND_SHIFT, LAST_WORD, LINKED_BIT, STEP_SHIFT, Kind, Words
from engine.core.formats.words import BYTE_MASK, SHIFT_32
from engine.core.kernel.tables import find_hashed, insert_entry
from engine.core.kernel.u128 import I64, ONE, U64, ZERO
from engine.core.placement import hash_id, slot_from_hash
from engine.core.settings import LEGACY_HASH_VERSION

COUNTERS_MAX: Final = 1536
MANY_COUNTERS_MAX: Final = 6144
"""The size for a cluster of several groups, whose customers would otherwise crowd out all but the largest merchants."""

ROWS_COUNTED_MAX: Final = 128
"""Maximum number of journal rows that are sampled from one log record to find hot accounts."""

COUNTER_WORDS: Final = 8
_WEIGHT: Final = 2
_DEBITS: Final = 3
_CREDITS: Final = 4
_CROSS_GROUP_ENTRIES: Final = 5
_SENT_SAMPLES: Final = 6
_RECEIVED_SAMPLES: Final = 7
"""Indexes of the 64-bit words in one account's counter.

Words 0 and 1 hold the account id. They are followed by the weight, the debits, the credits, the number of entries
that were part of a cross-group transaction, and the samples of `AccountActivity`. The counts start when the account
last entered the table.
"""

_COUNT: Final = 0
_OFFSET: Final = 1
_TRANSFERS: Final = 2
_CROSS_GROUP_TRANSFERS: Final = 3
_SAMPLES_DRAWN: Final = 4
_LINKED_LEGS: Final = 5
TOTALS_WORDS: Final = 6
"""Length of the sketch's array of 64-bit totals.

The totals are: counters in use, total weight subtracted by purges, transfers counted, cross-group transfers counted,
samples drawn, and legs that do not end their chains.
"""
_MIX_1: Final = np.uint64(0x9E3779B97F4A7C15)
_MIX_2: Final = np.uint64(0xC2B2AE3D27D4EB4F)

_POST: Final = np.uint64(Kind.POST)
_RESERVE: Final = np.uint64(Kind.RESERVE)
_REVERSE: Final = np.uint64(Kind.REVERSE)
_STEP_NONE: Final = np.uint64(Step.NONE)
_STEP_FIRST_MAX: Final = np.uint64(Step.DECIDE)
"""The highest two-phase commit step number at which a transfer is first written to the journal (RESERVE or DECIDE).

Later steps write the same transfer again, and must not be counted.
"""


class AccountActivity(NamedTuple):
    """The estimated activity of one account in a sketch."""

    account: bytes
    """The account's 16-byte id."""
    debits: int
    credits: int
    cross_group: int
    """The number of debits and credits whose other account is in another group."""
    missed_max: int
    """Upper bound of the number of this account's debits and credits that the sketch failed to count."""
    sent_samples: int = 0
    """The sampled posts and reservations that debit the account, without weights.

    A leg that passes on money from the previous leg of its chain, such as a fee, is omitted.
    """
    received_samples: int = 0
    """The sampled posts and reservations that credit the account, without weights."""

    @property
    def entries(self) -> int:
        """The number of debits plus the number of credits."""
        return self.debits + self.credits


@outlined
def _purge(counters: Words, slots: npt.NDArray[np.uint64], totals: npt.NDArray[np.uint64], seed: U64) -> None:
    """Make room in the full sketch: subtract the median weight from all account counters, drop those that reach zero,
    and rebuild the hash table.
    """
    count = np.int64(totals[_COUNT])
    median = _median(counters, count)
    totals[_OFFSET] += median
    for slot in range(len(slots)):
        slots[slot] = ZERO
    survivors = np.int64(0)
    for row in range(count):
        if counters[row, _WEIGHT] > median:
            counters[row, _WEIGHT] -= median
            for word in range(COUNTER_WORDS):
                counters[survivors, word] = counters[row, word]
            insert_entry(slots, hash_id(counters[survivors, 0], counters[survivors, 1], seed), survivors)
            survivors += 1
    totals[_COUNT] = np.uint64(survivors)


@helper
def _median(counters: Words, count: I64) -> U64:
    """Return the median weight of the counters, found by binary search over the range of weights."""
    low, high = ONE, ONE
    for row in range(count):
        high = max(high, counters[row, _WEIGHT])
    while low < high:
        middle = low + ((high - low) >> ONE)
        below = np.int64(0)
        for row in range(count):
            if counters[row, _WEIGHT] <= middle:
                below += 1
        if 2 * below >= count:
            high = middle
        else:
            low = middle + ONE
    return low


@helper
def _count_entry(
    counters: Words,
    slots: npt.NDArray[np.uint64],
    totals: npt.NDArray[np.uint64],
    digest: U64,
    low: U64,
    high: U64,
    side: I64,
    crossing: U64,
    sample_weight: U64,
    seed: U64,
) -> I64:
    """Count one debit or credit of an account with the weight `sample_weight`, and return its counter's row."""
    row = find_hashed(slots, counters, digest, low, high)
    if row < 0:
        if totals[_COUNT] == np.uint64(len(counters)):
            _purge(counters, slots, totals, seed)
        row = np.int64(totals[_COUNT])
        totals[_COUNT] += ONE
        counters[row, 0], counters[row, 1] = low, high
        for word in range(_WEIGHT, COUNTER_WORDS):
            counters[row, word] = ZERO
        insert_entry(slots, digest, row)
    counters[row, _WEIGHT] += sample_weight
    counters[row, side] += sample_weight
    counters[row, _CROSS_GROUP_ENTRIES] += crossing
    return row


@helper
def _next_random(totals: npt.NDArray[np.uint64]) -> U64:
    """Return the next number below 2^32 from a deterministic pseudo-random sequence."""
    totals[_SAMPLES_DRAWN] += ONE
    mixed_bits = totals[_SAMPLES_DRAWN] * _MIX_1
    mixed_bits ^= mixed_bits >> SHIFT_32
    mixed_bits *= _MIX_2
    return mixed_bits >> SHIFT_32


@entry("void(u8[:, ::1], b1[::1], u8, u8, u8[:, ::1], u8[::1], u8[::1])")
def _count_rows(
    rows: Words,
    slot_is_ours: npt.NDArray[np.bool_],
    seed: U64,
    placement_hash: U64,
    counters: Words,
    slots: npt.NDArray[np.uint64],
    totals: npt.NDArray[np.uint64],
) -> None:
    """Count the debits and credits of this group's accounts in a sample of the journal rows.

    A row counts only if it stores a transfer for the first time.
    """
    sample_weight = np.uint64(max(1, (len(rows) + ROWS_COUNTED_MAX - 1) // ROWS_COUNTED_MAX))
    for start_row in range(0, len(rows), np.int64(sample_weight)):
        row = start_row + np.int64((_next_random(totals) * sample_weight) >> SHIFT_32)
        if row >= len(rows):
            continue
        kind = (rows[row, LAST_WORD] >> KIND_SHIFT) & BYTE_MASK
        step = rows[row, LAST_WORD] >> STEP_SHIFT
        if kind < _POST or kind > _REVERSE or step > _STEP_FIRST_MAX:
            continue
        debit = hash_id(rows[row, DEBIT], rows[row, DEBIT + 1], seed)
        credit = hash_id(rows[row, CREDIT], rows[row, CREDIT + 1], seed)
        debit_here = slot_is_ours[slot_from_hash(debit, rows[row, DEBIT], rows[row, DEBIT + 1], seed, placement_hash)]
        credit_here = slot_is_ours[
            slot_from_hash(credit, rows[row, CREDIT], rows[row, CREDIT + 1], seed, placement_hash)
        ]
        # A row without a step ran in one group, because the other account has a bucket here. A leg between two
        # local accounts crosses groups if its chain does.
        cross_group_weight = sample_weight if step != _STEP_NONE else ZERO
        totals[_TRANSFERS] += sample_weight
        totals[_LINKED_LEGS] += sample_weight if rows[row, LAST_WORD] & LINKED_BIT else ZERO
        totals[_CROSS_GROUP_TRANSFERS] += cross_group_weight
        samples = ONE if kind <= _RESERVE else ZERO
        if debit_here:
            low, high = rows[row, DEBIT], rows[row, DEBIT + 1]
            counter = _count_entry(
                counters, slots, totals, debit, low, high, _DEBITS, cross_group_weight, sample_weight, seed
            )
            is_later_leg = row > 0 and rows[row - 1, LAST_WORD] & LINKED_BIT != ZERO
            if not (is_later_leg and rows[row - 1, CREDIT] == low and rows[row - 1, CREDIT + 1] == high):
                counters[counter, _SENT_SAMPLES] += samples
        if credit_here:
            low, high = rows[row, CREDIT], rows[row, CREDIT + 1]
            counter = _count_entry(
                counters, slots, totals, credit, low, high, _CREDITS, cross_group_weight, sample_weight, seed
            )
            counters[counter, _RECEIVED_SAMPLES] += samples


class HeavyHitterSketch:
    """Estimates the busiest accounts since the last `clear`. It is not thread-safe."""

    def __init__(self, counters_max: int = COUNTERS_MAX) -> None:
        """Allocate all of the sketch's memory."""
        self._counters = np.zeros((counters_max, COUNTER_WORDS), np.uint64)
        self._slots = np.zeros(2 << counters_max.bit_length(), np.uint64)  # The hash table stays less than half full.
        self._totals = np.zeros(TOTALS_WORDS, np.uint64)

    @property
    def nbytes(self) -> int:
        """The sketch's memory use in bytes."""
        return self._counters.nbytes + self._slots.nbytes + self._totals.nbytes

    @property
    def transfers(self) -> int:
        """The estimated number of transfers since the last `clear`."""
        return int(self._totals[_TRANSFERS])

    @property
    def linked_legs(self) -> int:
        """The estimated number of those transfers that another leg of their chain follows."""
        return int(self._totals[_LINKED_LEGS])

    @property
    def cross_group_transfers(self) -> int:
        """The estimated number of transfers that were part of a cross-group transaction."""
        return int(self._totals[_CROSS_GROUP_TRANSFERS])

    def count_rows(
        self, rows: Words, slot_is_ours: npt.NDArray[np.bool_], seed: int, placement_hash: int = LEGACY_HASH_VERSION
    ) -> None:
        """Count journal rows, shape (n, 16). Refused transfers count too, because they also cause load.

        `slot_is_ours`, shape (4096,), marks this group's slots. `seed` and `placement_hash` map an account id to its
        slot.
        """
        hash_arguments = np.uint64(seed), np.uint64(placement_hash)
        _count_rows(rows, slot_is_ours, *hash_arguments, self._counters, self._slots, self._totals)

    def top(self, accounts_max: int) -> tuple[AccountActivity, ...]:
        """Return the accounts with the most debits and credits, in descending order. Ties are ordered by id."""
        used_counters, offset = self._counters[: int(self._totals[_COUNT])], int(self._totals[_OFFSET])
        entries = used_counters[:, _DEBITS] + used_counters[:, _CREDITS]
        order = np.lexsort((used_counters[:, 1], used_counters[:, 0], ~entries))[:accounts_max]
        return tuple(_build_activity(counter, offset) for counter in used_counters[order].tolist())

    def clear(self) -> None:
        """Reset all counts."""
        self._slots[:] = 0
        self._totals[:] = 0


def _build_activity(counter: list[int], offset: int) -> AccountActivity:
    weight, debits, credits = counter[_WEIGHT], counter[_DEBITS], counter[_CREDITS]
    # The weight that purges subtracted while the account was tracked is still in its debits and credits. The rest of
    # the offset bounds the entries that were lost when it was dropped earlier.
    missed_max = weight + offset - (debits + credits)
    account = (counter[0] | counter[1] << 64).to_bytes(16, "little")
    return AccountActivity(
        account,
        debits,
        credits,
        counter[_CROSS_GROUP_ENTRIES],
        missed_max,
        counter[_SENT_SAMPLES],
        counter[_RECEIVED_SAMPLES],
    )
