"""Detects one id being used for two different transfers that have no group in common.

A group knows only the ids of its own transfers, so no group could refuse such a duplicate. The router therefore
*claims* each id of a batch, together with its groups, until the outcome is known. A transfer whose id is claimed for
unrelated groups waits for that outcome, and those groups are then queried for the id.
"""

import asyncio
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.plan import LegGroups, TransactionPlan, build_transaction, chain_starts
from engine.core.cross_group.states import REFUSED_STATES, Step, TransactionState
from engine.core.cross_group.step_record import build_batched_steps
from engine.core.cross_group.step_responses import OTHER_TRANSACTION, read_state
from engine.core.id_tables import CLAIM_REFUSED, ClaimedIds
from engine.core.outcomes import is_conflict
from engine.core.records import LINKED_BIT, RECORD_BYTES, Words
from engine.rpc.steps import ANY_PLACEMENT
from router.cross_group.classify import RowIndexes
from router.cross_group.network import BatchContext

IN_DOUBT_CLAIM_S: Final = 5.0
"""How long an id with an unknown outcome stays claimed, because an abandoned request may still reach its group."""
IN_DOUBT_CLAIMS_MAX: Final = 1 << 16
"""The maximum number of claims retained for unknown outcomes. Further claims are released at once."""

Sides = npt.NDArray[np.uint16]
"""The debit group and credit group of each row, shape (n, 2)."""


class ClaimResult(NamedTuple):
    """The result of claiming the ids of a batch."""

    claim: "IdClaim"
    conflicts: dict[int, set[int]]
    """Maps each row that could not be claimed to the groups of the transfer that holds, or may hold, its id."""


class IdClaimRegistry:
    """The ids of all transfers that are in progress in one router."""

    def __init__(self) -> None:
        """Create an empty registry with a random hash seed."""
        self.ids = ClaimedIds(int.from_bytes(os.urandom(8)))
        self.retained_rows = 0
        self.open: dict[int, IdClaim] = {}
        """The open claims, keyed by their Python `id()`."""

    def claim(self, transfers: Words, sides: Sides) -> ClaimResult:
        """Claim the ids of rows, shape (n, 16), for the groups in `sides`."""
        hashes, refused = self.ids.claim(transfers, sides)
        claim = IdClaim(self, transfers, sides, hashes)
        self.open[id(claim)] = claim
        return ClaimResult(claim, self._find_conflicts(claim) if refused else {})

    def _find_conflicts(self, claim: "IdClaim") -> dict[int, set[int]]:
        """Examine the ids that were already claimed, and return the rows that have a real conflict.

        An id is claimed after all if every other holder is the identical transfer or shares a group, because that group
        detects the duplicate. A row that repeats a contested id within this batch always counts as a conflict.
        """
        refused = np.flatnonzero(claim.hashes & CLAIM_REFUSED)
        wanted, numbers = np.unique(claim.hashes[refused] & ~CLAIM_REFUSED, return_inverse=True)
        rows_by_id = defaultdict[int, list[int]](list)
        for row, number in zip(refused.tolist(), numbers.tolist(), strict=True):
            rows_by_id[number].append(row)
        conflicts = defaultdict[int, set[int]](set)
        for other in self.open.values():
            for number, other_row in other.find_rows(wanted):
                groups = set(other.sides[other_row].tolist())
                for row in rows_by_id[number]:
                    if (
                        groups.isdisjoint(claim.sides[row].tolist())
                        and (claim.transfers[row] != other.transfers[other_row]).any()
                    ):
                        conflicts[row] |= groups
        for first, *later_rows in rows_by_id.values():
            for row in later_rows:
                conflicts[row] |= set(claim.sides[first].tolist())
        harmless = np.setdiff1d(refused, list(conflicts))
        if len(harmless):
            claim.hashes[harmless] = self.ids.claim(claim.transfers[harmless], claim.sides[harmless], force=True)[0]
        return dict(conflicts)


class IdClaim:
    """The ids that one batch has claimed and not yet released."""

    def __init__(self, claims: IdClaimRegistry, transfers: Words, sides: Sides, hashes: npt.NDArray[np.uint64]) -> None:
        self.transfers, self.sides, self.hashes = transfers, sides, hashes
        """The hash of each row's id, shape (n,), with the `CLAIM_REFUSED` bit set if the row holds no claim."""
        self._claims = claims

    def find_rows(self, wanted: npt.NDArray[np.uint64]) -> Iterator[tuple[int, int]]:
        """Yield (index into `wanted`, row) for the ids in `wanted` that this claim holds, once per pair of groups.

        `wanted` holds id hashes in ascending order.
        """
        numbers = np.minimum(np.searchsorted(wanted, self.hashes), len(wanted) - 1)
        rows = np.flatnonzero(wanted[numbers] == self.hashes)
        if len(rows):
            id_and_groups = np.column_stack((numbers[rows], self.sides[rows]))
            _, first = np.unique(id_and_groups, axis=0, return_index=True)
            yield from zip(numbers[rows[first]].tolist(), rows[first].tolist(), strict=True)

    def release(self, rows: RowIndexes | None = None, in_doubt: RowIndexes | None = None) -> None:
        """Release the claims of `rows`, or of all rows.

        The rows in `in_doubt` have an unknown outcome and stay claimed for `IN_DOUBT_CLAIM_S`.
        """
        if in_doubt is not None and len(in_doubt):
            self._retain(in_doubt)
        if rows is None or len(rows) == len(self.hashes):
            self._claims.ids.release(self.hashes)
            self.hashes |= CLAIM_REFUSED
        else:
            self._claims.ids.release(self.hashes[rows])
            self.hashes[rows] |= CLAIM_REFUSED
            if not (self.hashes & CLAIM_REFUSED).all():
                return
        self._claims.open.pop(id(self), None)

    def _retain(self, rows: RowIndexes) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # The event loop has stopped, and its tasks are being cleaned up.
            return
        claims, retained = self._claims, rows[(self.hashes[rows] & CLAIM_REFUSED) == 0]
        if not len(retained) or claims.retained_rows + len(retained) > IN_DOUBT_CLAIMS_MAX:
            return
        claims.retained_rows += len(retained)
        retained_claim = IdClaim(claims, self.transfers[retained], self.sides[retained], self.hashes[retained])
        claims.open[id(retained_claim)] = retained_claim
        self.hashes[retained] |= CLAIM_REFUSED
        loop.call_later(IN_DOUBT_CLAIM_S, retained_claim.release_retained)

    def release_retained(self) -> None:
        """Release a claim that was retained because its outcome was unknown."""
        self._claims.retained_rows -= len(self.hashes)
        self.release()


# The functions below query the groups to which an id was sent earlier, because the row's current groups cannot know
# that the id is taken. This covers only ids that this router sent recently. The groups' leaders find other duplicates
# later.

LOOKUP_IDS_MAX: Final = 256
"""The maximum number of ids in one query, because the group reads each id's record separately."""


class IdConflict(NamedTuple):
    """A chain with an id that belongs to a different transfer."""

    rows: RowIndexes
    logged: TransactionState
    """The other transfer's state, from a group that has it on record."""


class IdLookupResult(NamedTuple):
    """The result of looking up ids in the groups to which they were sent earlier."""

    conflicts: list[IdConflict]
    """The chains that cannot be posted because one of their ids is taken."""
    known_rows: Set[int]
    """All rows whose ids those groups have on record, for the same transfer or a different one."""


async def find_id_conflicts(context: BatchContext, groups_by_row: Mapping[int, Iterable[int]]) -> IdLookupResult:
    """Look up ids in the groups that may have them on record for different transfers.

    `groups_by_row` maps a row index to the groups to query. Raises `CallFailed`.
    """
    in_other_groups = await _look_up_ids(context, groups_by_row)
    others = {row: _choose_id_owner(logged) for row, logged in in_other_groups.items() if logged}
    in_own_groups = await _look_up_ids(context, {row: set(context.sides[row].tolist()) for row in others})
    # If a row's own groups know its id, they detect the conflict themselves.
    taken = {row: state for row, state in others.items() if row not in in_own_groups}
    ends = np.append(chain_starts(context.transfers), len(context.transfers)) if taken else np.empty(0, np.int64)
    conflicts = dict[int, IdConflict]()
    for row, logged in sorted(taken.items()):
        index = int(np.searchsorted(ends, row, side="right")) - 1
        conflicts.setdefault(index, IdConflict(np.arange(ends[index], ends[index + 1]), logged))
    return IdLookupResult(list(conflicts.values()), in_other_groups.keys())


def _choose_id_owner(logged: Sequence[TransactionState]) -> TransactionState:
    """Return the state of the transfer that owns an id.

    If all states are refusals for a conflict, the first is returned, because it also proves that the id is taken.
    """
    return next(
        (state for state in logged if not (state.state in REFUSED_STATES and is_conflict(state.reason))), logged[0]
    )


async def _look_up_ids(
    context: BatchContext, groups_by_row: Mapping[int, Iterable[int]]
) -> dict[int, list[TransactionState]]:
    """Map each row whose id is on record in one of its listed groups to the states of the different transfers found."""
    rows_by_group = defaultdict[int, list[int]](list)
    for row, groups in groups_by_row.items():
        for group in groups:
            rows_by_group[group].append(row)
    parts = [
        (group, np.array(rows[first : first + LOOKUP_IDS_MAX]))
        for group, rows in sorted(rows_by_group.items())
        for first in range(0, len(rows), LOOKUP_IDS_MAX)
    ]
    states_by_row = defaultdict[int, list[TransactionState]](list)
    for part in await asyncio.gather(*(_query_group(context, group, rows) for group, rows in parts)):
        for row, other in part:
            states_by_row[row] += () if other is None else (other,)
    return states_by_row


async def _query_group(
    context: BatchContext, group: int, rows: RowIndexes
) -> list[tuple[int, TransactionState | None]]:
    """Return the rows whose ids `group` has on record, each with the other transfer's state, or None if it is
    the same.
    """
    transfers, sides = context.transfers[rows], np.full((len(rows), 2), group, np.uint16)
    transfers[:, 15] &= ~LINKED_BIT
    record = build_batched_steps(transfers, sides, batched_digests(transfers, sides), Step.ASK)
    # Skip the epoch check, because stale rows are posted again without repeating this lookup.
    sent_as = context.sent_as._replace(placement_epoch=ANY_PLACEMENT)
    responses = (await context.network.sender_of(group).send_with_retries(record, sent_as, context.deadline_s)).answers
    matches = list[tuple[int, TransactionState | None]]()
    for index in np.flatnonzero(responses.entries["state"]).tolist():
        other = None
        if responses.entries["flags"][index] & OTHER_TRANSACTION or context.transfers[rows[index], 15] & LINKED_BIT:
            transaction = build_transaction(
                transfers[index].tobytes(), TransactionPlan((LegGroups(group, group),), group)
            )
            other = read_state(responses, index, transaction, group)
            if other is not None and context.transfers[rows[index]].tobytes() in _split_rows(other.transaction.rows):
                other = None
        matches.append((int(rows[index]), other))
    return matches


def _split_rows(rows: bytes) -> list[bytes]:
    return [rows[offset : offset + RECORD_BYTES] for offset in range(0, len(rows), RECORD_BYTES)]
