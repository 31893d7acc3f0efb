"""A batch sorted by how its chains are posted: inside one group, batched across two, or individually.

Pure functions over arrays. A *local* chain has every side in one group, and is that group's own business. A *batched*
one is a single transfer between two groups: thousands of them go together as arrays
(`router.cross_group.vectorized_driver`). An
*individual* one is everything else: laid out and driven by itself (`router.cross_group.general_driver`).
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import chain_starts
from engine.core.records import AMOUNT, AMOUNT_ALL, LAST, Flag, Kind, Words, kinds_of

_BALANCING_BITS: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) << 24
_AMOUNT_HIGH_WORD: Final = AMOUNT + 1
_ALL_HIGH: Final = AMOUNT_ALL >> 64
"""The high word of `AMOUNT_ALL`. No other valid amount has it, because amounts are below 2^127."""
_INTERNAL_ID: Final = (1 << 64) - 1
"""The first word of the ids of the engine's own accounts."""
_INTERNAL: Final = np.uint64(_INTERNAL_ID)
_NO_ROWS: Final = np.empty(0, np.int64)

Rows = npt.NDArray[np.int64]
"""Numbers of rows of a batch, ascending."""


class BatchedPart(NamedTuple):
    """Single transfers that are reserved in one group and decided by another."""

    other: int
    decider: int
    rows: Rows


class Sorted(NamedTuple):
    """What becomes of each row of a batch; every row is in exactly one of these."""

    local: dict[int, Rows]
    """By group: the rows of chains that lie in it whole."""
    batched: list[BatchedPart]
    """One for each pair of groups."""
    individual: list[Rows]
    """One for each chain of several legs over several groups."""


def sort_chains(words: Words, sides: npt.NDArray[np.uint16]) -> Sorted:
    """Sort a batch, shape (n, 16), whose accounts lie in `sides`, shape (n, 2)
    (`engine.core.cross_group.plan.sides_of`)."""
    if len(words) == 1:
        return _sort_one(sides)
    starts = chain_starts(words)
    lowest, highest = sides.min(axis=1), sides.max(axis=1)
    if len(starts) == len(words):
        return Sorted(_by_group(lowest, lowest == highest), _batched(sides, lowest != highest), [])
    legs = np.diff(starts, append=len(words))
    local = np.minimum.reduceat(lowest, starts) == np.maximum.reduceat(highest, starts)
    crosses = np.repeat(~local, legs)
    alone = np.repeat(legs == 1, legs)
    individual = [np.arange(starts[at], starts[at] + legs[at]) for at in np.flatnonzero(~local & (legs > 1))]
    return Sorted(_by_group(lowest, ~crosses), _batched(sides, crosses & alone), individual)


def without(found: Sorted, rows: Rows) -> Sorted:
    """Leave out rows that make whole chains."""
    if not len(rows):
        return found
    local = {group: np.setdiff1d(one, rows) for group, one in found.local.items()}
    batched = [part._replace(rows=np.setdiff1d(part.rows, rows)) for part in found.batched]
    gone = set(rows.tolist())
    return Sorted(
        {group: one for group, one in local.items() if len(one)},
        [part for part in batched if len(part.rows)],
        [one for one in found.individual if int(one[0]) not in gone],
    )


def balancing(words: Words) -> Rows:
    """Return the transfers that move as much as one of their accounts has, or takes."""
    if len(words) == 1 and not words.item(0, 15) & _BALANCING_BITS:
        return _NO_ROWS
    return np.flatnonzero(words[:, 15] & np.uint64(_BALANCING_BITS))


def full_reversals(words: Words) -> Rows:
    """Return the rows of a batch, shape (n, 16), that reverse all that is left of their original transfer."""
    if len(words) == 1 and words.item(0, _AMOUNT_HIGH_WORD) != _ALL_HIGH:
        return _NO_ROWS
    rows = np.flatnonzero(words[:, _AMOUNT_HIGH_WORD] == np.uint64(_ALL_HIGH))
    reversals: Rows = rows[kinds_of(words[rows, LAST]) == np.uint64(Kind.REVERSE)]
    return reversals


def whole_chains(words: Words, rows: Rows) -> Rows:
    """Return all rows of the chains that some of a batch's rows are of."""
    chains = np.cumsum(np.isin(np.arange(len(words)), chain_starts(words)))
    return np.flatnonzero(np.isin(chains, chains[rows]))


def internal_alone(words: Words, sides: npt.NDArray[np.uint16]) -> npt.NDArray[np.uint16]:
    """Lay every chain that names one of the engine's own accounts on one group, which refuses it by name.

    Such an id has no home by its hash, and no group could tell a caller's step on it from the engine's own.
    """
    if len(words) == 1 and _INTERNAL_ID not in (words.item(0, 2), words.item(0, 4)):
        return sides
    names_one = (words[:, 2] == _INTERNAL) | (words[:, 4] == _INTERNAL)
    if not names_one.any():
        return sides
    starts = chain_starts(words)
    legs = np.diff(starts, append=len(words))
    alone = np.repeat(np.logical_or.reduceat(names_one, starts), legs)
    last = np.repeat(sides[starts + legs - 1, 1], legs)
    return np.where(alone[:, None], last[:, None], sides).astype(np.uint16)


def _sort_one(sides: npt.NDArray[np.uint16]) -> Sorted:
    """Sort a single transfer, as most batches of live traffic are."""
    (debit, credit), row = sides[0].tolist(), np.zeros(1, np.int64)
    return Sorted({debit: row}, [], []) if debit == credit else Sorted({}, [BatchedPart(debit, credit, row)], [])


def _by_group(groups: npt.NDArray[np.uint16], chosen: npt.NDArray[np.bool_]) -> dict[int, Rows]:
    rows = np.flatnonzero(chosen)
    return {int(group): rows[groups[rows] == group] for group in np.unique(groups[rows])}


def _batched(sides: npt.NDArray[np.uint16], chosen: npt.NDArray[np.bool_]) -> list[BatchedPart]:
    rows = np.flatnonzero(chosen)
    pairs = sides[rows, 0].astype(np.int64) << 16 | sides[rows, 1]
    return [BatchedPart(int(pair) >> 16, int(pair) & 0xFFFF, rows[pairs == pair]) for pair in np.unique(pairs)]
