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
from engine.core.cross_group.plan import Plan, Side, chain_of, chain_starts
from engine.core.cross_group.states import REFUSALS, ChainState, Step
from engine.core.cross_group.step_record import batched_steps
from engine.core.cross_group.step_responses import OTHER_CHAIN, answered_state
from engine.core.id_tables import REFUSED, ClaimedIds
from engine.core.outcomes import is_conflict
from engine.core.records import LINKED_BIT, RECORD_BYTES, Words
from engine.rpc.steps import ANY_PLACEMENT
from router.cross_group.classify import Rows
from router.cross_group.network import Errand

KEPT_S: Final = 5.0
"""How long an id with an unknown outcome stays claimed, because an abandoned request may still reach its group."""
KEPT_ROWS_MAX: Final = 1 << 16
"""The maximum number of claims retained for unknown outcomes. Further claims are released at once."""

Sides = npt.NDArray[np.uint16]
"""The debit group and credit group of each row, shape (n, 2)."""


class Claimed(NamedTuple):
    """The result of claiming the ids of a batch."""

    claim: "Claim"
    rivals: dict[int, set[int]]
    """Maps each row that could not be claimed to the groups of the transfer that holds, or may hold, its id."""


class Claims:
    """The ids of all transfers that are in progress in one router."""

    def __init__(self) -> None:
        """Create an empty registry with a random hash seed."""
        self.ids = ClaimedIds(int.from_bytes(os.urandom(8)))
        self.kept_rows = 0
        self.open: dict[int, Claim] = {}
        """The open claims, keyed by their Python `id()`."""

    def claim(self, words: Words, sides: Sides) -> Claimed:
        """Claim the ids of rows, shape (n, 16), for the groups in `sides`."""
        hashes, refused = self.ids.claim(words, sides)
        claim = Claim(self, words, sides, hashes)
        self.open[id(claim)] = claim
        return Claimed(claim, self._settled(claim) if refused else {})

    def _settled(self, claim: "Claim") -> dict[int, set[int]]:
        """Examine the ids that were already claimed, and return the rows that have a real conflict.

        An id is claimed after all if every other holder is the identical transfer or shares a group, because that group
        detects the duplicate. A row that repeats a contested id within this batch always counts as a conflict.
        """
        refused = np.flatnonzero(claim.hashes & REFUSED)
        wanted, numbers = np.unique(claim.hashes[refused] & ~REFUSED, return_inverse=True)
        rows_by_id = defaultdict[int, list[int]](list)
        for row, number in zip(refused.tolist(), numbers.tolist(), strict=True):
            rows_by_id[number].append(row)
        conflicts = defaultdict[int, set[int]](set)
        for other in self.open.values():
            for number, other_row in other.having(wanted):
                groups = set(other.sides[other_row].tolist())
                for row in rows_by_id[number]:
                    if (
                        groups.isdisjoint(claim.sides[row].tolist())
                        and (claim.words[row] != other.words[other_row]).any()
                    ):
                        conflicts[row] |= groups
        for first, *later_rows in rows_by_id.values():
            for row in later_rows:
                conflicts[row] |= set(claim.sides[first].tolist())
        harmless = np.setdiff1d(refused, list(conflicts))
        if len(harmless):
            claim.hashes[harmless] = self.ids.claim(claim.words[harmless], claim.sides[harmless], anyway=True)[0]
        return dict(conflicts)


class Claim:
    """The ids that one batch has claimed and not yet released."""

    def __init__(self, claims: Claims, words: Words, sides: Sides, hashes: npt.NDArray[np.uint64]) -> None:
        self.words, self.sides, self.hashes = words, sides, hashes
        """The hash of each row's id, shape (n,), with the `REFUSED` bit set if the row holds no claim."""
        self._claims = claims

    def having(self, wanted: npt.NDArray[np.uint64]) -> Iterator[tuple[int, int]]:
        """Yield (index into `wanted`, row) for the ids in `wanted` that this claim holds, once per pair of groups.

        `wanted` holds id hashes in ascending order.
        """
        numbers = np.minimum(np.searchsorted(wanted, self.hashes), len(wanted) - 1)
        rows = np.flatnonzero(wanted[numbers] == self.hashes)
        if len(rows):
            id_and_groups = np.column_stack((numbers[rows], self.sides[rows]))
            _, first = np.unique(id_and_groups, axis=0, return_index=True)
            yield from zip(numbers[rows[first]].tolist(), rows[first].tolist(), strict=True)

    def end(self, rows: Rows | None = None, in_doubt: Rows | None = None) -> None:
        """Release the claims of `rows`, or of all rows.

        The rows in `in_doubt` have an unknown outcome and stay claimed for `IN_DOUBT_CLAIM_S`.
        """
        if in_doubt is not None and len(in_doubt):
            self._keep(in_doubt)
        if rows is None or len(rows) == len(self.hashes):
            self._claims.ids.give_back(self.hashes)
            self.hashes |= REFUSED
        else:
            self._claims.ids.give_back(self.hashes[rows])
            self.hashes[rows] |= REFUSED
            if not (self.hashes & REFUSED).all():
                return
        self._claims.open.pop(id(self), None)

    def _keep(self, rows: Rows) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # The event loop has stopped, and its tasks are being cleaned up.
            return
        claims, retained = self._claims, rows[(self.hashes[rows] & REFUSED) == 0]
        if not len(retained) or claims.kept_rows + len(retained) > KEPT_ROWS_MAX:
            return
        claims.kept_rows += len(retained)
        retained_claim = Claim(claims, self.words[retained], self.sides[retained], self.hashes[retained])
        claims.open[id(retained_claim)] = retained_claim
        self.hashes[retained] |= REFUSED
        loop.call_later(KEPT_S, retained_claim.let_go)

    def let_go(self) -> None:
        """Release a claim that was retained because its outcome was unknown."""
        self._claims.kept_rows -= len(self.hashes)
        self.end()


# The functions below query the groups to which an id was sent earlier, because the row's current groups cannot know
# that the id is taken. This covers only ids that this router sent recently. The groups' leaders find other duplicates
# later.

ASKED_AT_ONCE: Final = 256
"""The maximum number of ids in one query, because the group reads each id's record separately."""


class Taken(NamedTuple):
    """A chain with an id that belongs to a different transfer."""

    rows: Rows
    logged: ChainState
    """The other transfer's state, from a group that has it on record."""


class Found(NamedTuple):
    """The result of looking up ids in the groups to which they were sent earlier."""

    taken: list[Taken]
    """The chains that cannot be posted because one of their ids is taken."""
    known: Set[int]
    """All rows whose ids those groups have on record, for the same transfer or a different one."""


async def find_taken(errand: Errand, asked: Mapping[int, Iterable[int]]) -> Found:
    """Look up ids in the groups that may have them on record for different transfers.

    `groups_by_row` maps a row index to the groups to query. Raises `CallFailed`.
    """
    in_other_groups = await _on_record(errand, asked)
    others = {row: _whose(logged) for row, logged in in_other_groups.items() if logged}
    in_own_groups = await _on_record(errand, {row: set(errand.sides[row].tolist()) for row in others})
    # If a row's own groups know its id, they detect the conflict themselves.
    taken = {row: state for row, state in others.items() if row not in in_own_groups}
    ends = np.append(chain_starts(errand.words), len(errand.words)) if taken else np.empty(0, np.int64)
    conflicts = dict[int, Taken]()
    for row, logged in sorted(taken.items()):
        index = int(np.searchsorted(ends, row, side="right")) - 1
        conflicts.setdefault(index, Taken(np.arange(ends[index], ends[index + 1]), logged))
    return Found(list(conflicts.values()), in_other_groups.keys())


def _whose(logged: Sequence[ChainState]) -> ChainState:
    """Return the state of the transfer that owns an id.

    If all states are refusals for a conflict, the first is returned, because it also proves that the id is taken.
    """
    return next((state for state in logged if not (state.state in REFUSALS and is_conflict(state.reason))), logged[0])


async def _on_record(errand: Errand, asked: Mapping[int, Iterable[int]]) -> dict[int, list[ChainState]]:
    """Map each row whose id is on record in one of its listed groups to the states of the different transfers found."""
    rows_by_group = defaultdict[int, list[int]](list)
    for row, groups in asked.items():
        for group in groups:
            rows_by_group[group].append(row)
    parts = [
        (group, np.array(rows[first : first + ASKED_AT_ONCE]))
        for group, rows in sorted(rows_by_group.items())
        for first in range(0, len(rows), ASKED_AT_ONCE)
    ]
    states_by_row = defaultdict[int, list[ChainState]](list)
    for part in await asyncio.gather(*(_ask(errand, group, rows) for group, rows in parts)):
        for row, other in part:
            states_by_row[row] += () if other is None else (other,)
    return states_by_row


async def _ask(errand: Errand, group: int, rows: Rows) -> list[tuple[int, ChainState | None]]:
    """Return the rows whose ids `group` has on record, each with the other transfer's state, or None if it is
    the same.
    """
    transfers, sides = errand.words[rows], np.full((len(rows), 2), group, np.uint16)
    transfers[:, 15] &= ~LINKED_BIT
    record = batched_steps(transfers, sides, batched_digests(transfers, sides), Step.ASK)
    # Skip the epoch check, because stale rows are posted again without repeating this lookup.
    sent_as = errand.sent_as._replace(placement_epoch=ANY_PLACEMENT)
    responses = (await errand.network.sender_of(group).insist(record, sent_as, errand.deadline_s)).answers
    matches = list[tuple[int, ChainState | None]]()
    for index in np.flatnonzero(responses.answers["state"]).tolist():
        other = None
        if responses.answers["flags"][index] & OTHER_CHAIN or errand.words[rows[index], 15] & LINKED_BIT:
            transaction = chain_of(transfers[index].tobytes(), Plan((Side(group, group),), group))
            other = answered_state(responses, index, transaction, group)
            if other is not None and errand.words[rows[index]].tobytes() in _legs(other.chain.rows):
                other = None
        matches.append((int(rows[index]), other))
    return matches


def _legs(rows: bytes) -> list[bytes]:
    return [rows[offset : offset + RECORD_BYTES] for offset in range(0, len(rows), RECORD_BYTES)]
