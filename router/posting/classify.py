"""Finds the groups of a batch's transfers and ids, and classifies the transfers by posting path, with pure functions.

A *local* transfer or chain has every side in one group. All others are cross-group transactions.
"""

from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import chain_starts
from engine.core.cross_group.rounds.planning import NO_CLAIM
from engine.core.cross_group.rounds.table import Integers
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import CREDIT, DEBIT, ID, LAST_WORD, Flag, Words
from engine.core.placement import compute_account_slots
from engine.core.routing.batch_routing import (
    find_cross_group_chains,
    locate_transfers,
    mark_needed_claims,
    partition_unlinked,
)
from router.directory import Placement

CLAIMED_SHARE_MAX: Final = 1 / 3
"""The largest share of a batch that is claimed without its other transfers.

Transfers with and without claims start in different rounds, as separate parts. With ordinary named ids, half of a batch
or more needs claims, and claiming the rest too is then cheaper.
"""
_BALANCING_BITS: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) << 24
_INTERNAL_ID: Final = (1 << 64) - 1
"""The first 64-bit word of the id of every system-owned account."""
_INTERNAL: Final = np.uint64(_INTERNAL_ID)
NO_ROWS: Final = np.empty(0, np.int64)
_NO_CHAINS: Final = np.empty((0, 2), np.int64)

RowIndexes = npt.NDArray[np.int64]
"""Indexes of transfers in a batch, in ascending order."""


class ClassifiedBatch(NamedTuple):
    """The indexes of a batch's transfers, sorted into one-group work, unlinked cross-group work and cross-group chains.

    Every transfer appears in exactly one field.
    """

    local: dict[int, RowIndexes]
    """Maps each group to the batch indexes of the transfers and chains that run entirely in that group."""
    batched: RowIndexes
    """The batch indexes of the unlinked cross-group transfers."""
    chains: npt.NDArray[np.int64]
    """The start and the end of each of the `m` chains of several legs that span groups, shape (m, 2)."""


def locate_homes(transfers: Words, placement: Placement) -> tuple[Sides, int]:
    """Return the home groups of each transfer's accounts, shape (n, 2), and the batch's traits (`locate_transfers`)."""
    homes, seed = np.empty((len(transfers), 2), np.uint16), np.uint64(placement.hash_seed)
    traits = locate_transfers(transfers, placement.group_of_slot, seed, np.uint64(placement.placement_hash), homes)
    for side, word in enumerate((DEBIT, CREDIT)) if placement.pinned_accounts.homes else ():
        placement.pinned_accounts.correct_homes(transfers[:, word : word + 2], homes[:, side])
    return homes, traits


def locate_needed_claims(transfers: Words, sides: Sides, placement: Placement) -> Integers | None:
    """Return the claim group of each id, or `NO_CLAIM` if that group will probably be the first to store its chain.

    The result is None if no id needs a claim. A wrong guess costs only time, because each group checks this itself
    (`engine.service.pipeline.leader`).
    """
    needs_claim = np.empty(len(transfers), np.bool_)
    seed, version = np.uint64(placement.hash_seed), np.uint64(placement.placement_hash)
    if not (count := mark_needed_claims(transfers, sides, placement.group_of_slot, seed, version, needs_claim)):
        return None
    slots = compute_account_slots(transfers, ID, placement.hash_seed, placement.placement_hash)
    groups = placement.group_of_slot.take(slots).astype(np.int64)
    if count <= CLAIMED_SHARE_MAX * len(transfers):
        groups[~needs_claim] = NO_CLAIM
    return groups


def classify_batch(transfers: Words, sides: npt.NDArray[np.uint16]) -> ClassifiedBatch:
    """Sort a batch's transfers, shape (n, 16), into one-group work, unlinked cross-group work and cross-group chains.

    `sides`, shape (n, 2), holds each transfer's debit group and credit group.
    """
    if len(transfers) == 1:
        return _classify_single(sides)
    chains, other_rows = find_cross_group_chains(transfers, sides)
    if not len(other_rows):
        return ClassifiedBatch({}, NO_ROWS, chains)
    local, cross_group, _ = partition_unlinked(sides[other_rows] if len(chains) else sides)
    if len(chains):
        local, cross_group = {group: other_rows[rows] for group, rows in local.items()}, other_rows[cross_group]
    return ClassifiedBatch(local, cross_group, chains)


def split_by_key(rows: RowIndexes, keys: npt.NDArray[np.integer[Any]]) -> list[RowIndexes]:
    """Divide `rows` into one array per value of `keys`, which has the same shape. Each array keeps its rows' order."""
    if len(rows) <= 1:
        return [rows] if len(rows) else []
    order = keys.argsort(kind="stable")
    rows, keys = rows[order], keys[order]
    starts = (np.flatnonzero(keys[1:] != keys[:-1]) + 1).tolist()
    return [rows[start:end] for start, end in pairwise([0, *starts, len(rows)])]


def split_by_group_pair(rows: RowIndexes, sides: npt.NDArray[np.uint16]) -> list[RowIndexes]:
    """Divide transfer indexes into one array per (debit group, credit group) pair.

    `sides` holds those groups for the whole batch, shape (n, 2).
    """
    if len(rows) <= 1:
        return [rows] if len(rows) else []
    return split_by_key(rows, sides[rows, 0].astype(np.int64) << 16 | sides[rows, 1])


def list_chains(transfers: Words, rows: RowIndexes) -> list[range]:
    """Return the rows of each single transfer or chain among `rows`, which must hold complete chains."""
    starts = chain_starts(transfers.take(rows, axis=0)) if len(rows) else rows
    first_rows, leg_counts = rows[starts].tolist(), np.diff(starts, append=len(rows)).tolist()
    return [range(row, row + count) for row, count in zip(first_rows, leg_counts, strict=True)]


def find_balancing_rows(transfers: Words) -> RowIndexes:
    """Return the indexes of the balancing transfers, whose amount depends on an account's balance."""
    return np.flatnonzero(transfers[:, LAST_WORD] & np.uint64(_BALANCING_BITS))


def list_accounts(transfers: Words) -> list[bytes]:
    """Return the ids of the debit and credit accounts of transfers, shape (n, 16), sorted and without repetitions."""
    return sorted({account.tobytes() for account in transfers[:, DEBIT : CREDIT + 2].reshape(-1, 2)})


def expand_to_chains(transfers: Words, rows: RowIndexes) -> RowIndexes:
    """Extend the transfer indexes in `rows` to include every leg of the chains that they belong to."""
    chains = np.cumsum(np.isin(np.arange(len(transfers)), chain_starts(transfers)))
    return np.flatnonzero(np.isin(chains, chains[rows]))


def confine_internal_accounts(transfers: Words, sides: npt.NDArray[np.uint16]) -> npt.NDArray[np.uint16]:
    """Return `sides` with every chain that names a system-owned account assigned to one group, which then refuses it.

    Such an id has no home group by hash. In a cross-group step, a group could not distinguish the caller's transfer
    from one of the engine's own.
    """
    is_internal = (transfers[:, DEBIT] == _INTERNAL) | (transfers[:, CREDIT] == _INTERNAL)
    if not is_internal.any():
        return sides
    starts = chain_starts(transfers)
    legs = np.diff(starts, append=len(transfers))
    needs_one_group = np.repeat(np.logical_or.reduceat(is_internal, starts), legs)
    last_credit_group = np.repeat(sides[starts + legs - 1, 1], legs)
    return np.where(needs_one_group[:, None], last_credit_group[:, None], sides).astype(np.uint16)


def _classify_single(sides: npt.NDArray[np.uint16]) -> ClassifiedBatch:
    """Classify a batch of one transfer, which is the most common batch in live traffic."""
    (debit, credit), row = sides[0].tolist(), np.zeros(1, np.int64)
    if debit == credit:
        return ClassifiedBatch({debit: row}, NO_ROWS, _NO_CHAINS)
    return ClassifiedBatch({}, row, _NO_CHAINS)
