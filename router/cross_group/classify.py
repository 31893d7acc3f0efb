"""Classifies the rows of a batch by posting path, using pure array functions.

A *local* transfer or chain has every side in one group. A *batched* transfer is a single transfer between two groups,
and is driven together with the others for the same pair of groups. A chain of several legs that spans groups takes the
*general* path.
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
"""The first 64-bit word of the id of every system-owned account."""
_INTERNAL: Final = np.uint64(_INTERNAL_ID)
_NO_ROWS: Final = np.empty(0, np.int64)

Rows = npt.NDArray[np.int64]
"""Indexes of rows in a batch, in ascending order."""


class BatchedPart(NamedTuple):
    """The single transfers of a batch that have the same participant and the same coordinator."""

    other: int
    decider: int
    rows: Rows


class Sorted(NamedTuple):
    """The rows of a batch by posting path. Every row appears in exactly one field."""

    local: dict[int, Rows]
    """Maps each group to the rows of the transfers and chains that run entirely in that group."""
    batched: list[BatchedPart]
    """The single cross-group transfers, with one entry per ordered pair of groups."""
    individual: list[Rows]
    """The rows of each chain of several legs that spans groups."""


def sort_chains(words: Words, sides: npt.NDArray[np.uint16]) -> Sorted:
    """Classify a batch, shape (n, 16), given each row's debit group and credit group in `sides`, shape (n, 2)."""
    if len(words) == 1:
        return _sort_one(sides)
    starts = chain_starts(words)
    lowest, highest = sides.min(axis=1), sides.max(axis=1)
    if len(starts) == len(words):
        return Sorted(_by_group(lowest, lowest == highest), _batched(sides, lowest != highest), [])
    legs = np.diff(starts, append=len(words))
    local = np.minimum.reduceat(lowest, starts) == np.maximum.reduceat(highest, starts)
    crosses = np.repeat(~local, legs)
    is_single = np.repeat(legs == 1, legs)
    general = [np.arange(starts[index], starts[index] + legs[index]) for index in np.flatnonzero(~local & (legs > 1))]
    return Sorted(_by_group(lowest, ~crosses), _batched(sides, crosses & is_single), general)


def without(found: Sorted, rows: Rows) -> Sorted:
    """Return the classification without `rows`, which must consist of complete chains."""
    if not len(rows):
        return found
    local = {group: np.setdiff1d(path_rows, rows) for group, path_rows in found.local.items()}
    batched = [part._replace(rows=np.setdiff1d(part.rows, rows)) for part in found.batched]
    excluded = set(rows.tolist())
    return Sorted(
        {group: path_rows for group, path_rows in local.items() if len(path_rows)},
        [part for part in batched if len(part.rows)],
        [path_rows for path_rows in found.individual if int(path_rows[0]) not in excluded],
    )


def balancing(words: Words) -> Rows:
    """Return the indexes of the balancing transfers, whose amount depends on an account's balance."""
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
    """Return the indexes of all rows of the chains that contain any of `rows`."""
    chains = np.cumsum(np.isin(np.arange(len(words)), chain_starts(words)))
    return np.flatnonzero(np.isin(chains, chains[rows]))


def internal_alone(words: Words, sides: npt.NDArray[np.uint16]) -> npt.NDArray[np.uint16]:
    """Return `sides` with every chain that names a system-owned account assigned to one group, which then refuses it.

    Such an id has no home group by hash. In a cross-group step, a group could not distinguish the caller's transfer
    from one of the engine's own.
    """
    if len(words) == 1 and _INTERNAL_ID not in (words.item(0, 2), words.item(0, 4)):
        return sides
    is_internal = (words[:, 2] == _INTERNAL) | (words[:, 4] == _INTERNAL)
    if not is_internal.any():
        return sides
    starts = chain_starts(words)
    legs = np.diff(starts, append=len(words))
    needs_one_group = np.repeat(np.logical_or.reduceat(is_internal, starts), legs)
    last_credit_group = np.repeat(sides[starts + legs - 1, 1], legs)
    return np.where(needs_one_group[:, None], last_credit_group[:, None], sides).astype(np.uint16)


def _sort_one(sides: npt.NDArray[np.uint16]) -> Sorted:
    """Classify a batch of one transfer, which is the most common batch in live traffic."""
    (debit, credit), row = sides[0].tolist(), np.zeros(1, np.int64)
    return Sorted({debit: row}, [], []) if debit == credit else Sorted({}, [BatchedPart(debit, credit, row)], [])


def _by_group(groups: npt.NDArray[np.uint16], chosen: npt.NDArray[np.bool_]) -> dict[int, Rows]:
    rows = np.flatnonzero(chosen)
    return {int(group): rows[groups[rows] == group] for group in np.unique(groups[rows])}


def _batched(sides: npt.NDArray[np.uint16], chosen: npt.NDArray[np.bool_]) -> list[BatchedPart]:
    rows = np.flatnonzero(chosen)
    pairs = sides[rows, 0].astype(np.int64) << 16 | sides[rows, 1]
    return [BatchedPart(int(pair) >> 16, int(pair) & 0xFFFF, rows[pairs == pair]) for pair in np.unique(pairs)]
