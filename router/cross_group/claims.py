"""Ids on their way: of two transfers under one id, which no group sees both, one waits until the other has its outcome.

Groups know the ids of what they take part in. So a router claims the ids of each batch for the groups that they go to,
until it is known what became of them. Where an id is claimed for quite other groups, its transfer is kept back: it may
be that nobody could refuse it.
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
"""So long an id stays claimed whose fate is unknown: a request that nobody waits for any more may still arrive."""
KEPT_ROWS_MAX: Final = 1 << 16
"""Beyond it they are given back at once."""

Sides = npt.NDArray[np.uint16]
"""Shape (n, 2): the groups of each row's accounts."""


class Claimed(NamedTuple):
    """What came of claiming the ids of some rows."""

    claim: "Claim"
    rivals: dict[int, set[int]]
    """By row that is not claimed, as its id is for another transfer, or may be: that one's groups."""


class Claims:
    """Those of one router."""

    def __init__(self) -> None:
        """Nothing is on its way."""
        self.ids = ClaimedIds(int.from_bytes(os.urandom(8)))
        self.kept_rows = 0
        self.open: dict[int, Claim] = {}
        """By `id`."""

    def claim(self, words: Words, sides: Sides) -> Claimed:
        """Claim the ids of rows, shape (n, 16)."""
        hashes, refused = self.ids.claim(words, sides)
        claim = Claim(self, words, sides, hashes)
        self.open[id(claim)] = claim
        return Claimed(claim, self._settled(claim) if refused else {})

    def _settled(self, claim: "Claim") -> dict[int, set[int]]:
        """Claim what was refused after all, where each other transfer is the very same one, or has a group in common:
        that decides between them. Return the others, and who comes behind another one of this batch."""
        refused = np.flatnonzero(claim.hashes & REFUSED)
        wanted, numbers = np.unique(claim.hashes[refused] & ~REFUSED, return_inverse=True)
        rows_of = defaultdict[int, list[int]](list)
        for row, number in zip(refused.tolist(), numbers.tolist(), strict=True):
            rows_of[number].append(row)
        rivals = defaultdict[int, set[int]](set)
        for other in self.open.values():
            for number, their in other.having(wanted):
                groups = set(other.sides[their].tolist())
                for row in rows_of[number]:
                    if groups.isdisjoint(claim.sides[row].tolist()) and (claim.words[row] != other.words[their]).any():
                        rivals[row] |= groups
        for first, *behind in rows_of.values():
            for row in behind:
                rivals[row] |= set(claim.sides[first].tolist())
        alike = np.setdiff1d(refused, list(rivals))
        if len(alike):
            claim.hashes[alike] = self.ids.claim(claim.words[alike], claim.sides[alike], anyway=True)[0]
        return dict(rivals)


class Claim:
    """Ids that one batch has claimed, until they are given back."""

    def __init__(self, claims: Claims, words: Words, sides: Sides, hashes: npt.NDArray[np.uint64]) -> None:
        self.words, self.sides, self.hashes = words, sides, hashes
        """`hashes`: shape (n,), with `REFUSED` where nothing is claimed."""
        self._claims = claims

    def having(self, wanted: npt.NDArray[np.uint64]) -> Iterator[tuple[int, int]]:
        """Yield, for each of some ids, ascending hashes, that is claimed here, its number there and a row that has it:
        one for each pair of groups."""
        numbers = np.minimum(np.searchsorted(wanted, self.hashes), len(wanted) - 1)
        rows = np.flatnonzero(wanted[numbers] == self.hashes)
        if len(rows):
            found = np.column_stack((numbers[rows], self.sides[rows]))
            _, first = np.unique(found, axis=0, return_index=True)
            yield from zip(numbers[rows[first]].tolist(), rows[first].tolist(), strict=True)

    def end(self, rows: Rows | None = None, in_doubt: Rows | None = None) -> None:
        """Give back what is claimed of some rows, or of all; of those `in_doubt` later: nobody knows what became of
        them."""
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
        except RuntimeError:  # it has ended, and what waited on it is being cleared away
            return
        claims, kept = self._claims, rows[(self.hashes[rows] & REFUSED) == 0]
        if not len(kept) or claims.kept_rows + len(kept) > KEPT_ROWS_MAX:
            return
        claims.kept_rows += len(kept)
        later = Claim(claims, self.words[kept], self.sides[kept], self.hashes[kept])
        claims.open[id(later)] = later
        self.hashes[kept] |= REFUSED
        loop.call_later(KEPT_S, later.let_go)

    def let_go(self) -> None:
        """Give back what was kept."""
        self._claims.kept_rows -= len(self.hashes)
        self.end()


# Ids that went to quite other groups before: those groups know whether they are taken, and the groups of now do not.
#
# What this router has not sent of late, or another one has, the groups' leaders find afterwards.

ASKED_AT_ONCE: Final = 256
"""Ids in one request: reading what a group has on record takes a moment for each."""


class Taken(NamedTuple):
    """A chain with an id that is another transfer's."""

    rows: Rows
    logged: ChainState
    """Of a group that knows that transfer."""


class Found(NamedTuple):
    """What other groups say of some ids."""

    taken: list[Taken]
    """The chains that cannot be posted."""
    known: Set[int]
    """Rows whose ids they have on record at all."""


async def find_taken(errand: Errand, asked: Mapping[int, Iterable[int]]) -> Found:
    """Ask for ids where others may have gone under them; raises `CallFailed`.

    asked: by row, the groups.
    """
    there = await _on_record(errand, asked)
    others = {row: _whose(logged) for row, logged in there.items() if logged}
    here = await _on_record(errand, {row: set(errand.sides[row].tolist()) for row in others})
    taken = {row: one for row, one in others.items() if row not in here}  # its own groups answer for themselves
    ends = np.append(chain_starts(errand.words), len(errand.words)) if taken else np.empty(0, np.int64)
    found = dict[int, Taken]()
    for row, logged in sorted(taken.items()):
        at = int(np.searchsorted(ends, row, side="right")) - 1
        found.setdefault(at, Taken(np.arange(ends[at], ends[at + 1]), logged))
    return Found(list(found.values()), there.keys())


def _whose(logged: Sequence[ChainState]) -> ChainState:
    """Return, of others under one id, the one whose it is; one that was refused for that says as well that it is
    taken."""
    return next((one for one in logged if not (one.state in REFUSALS and is_conflict(one.reason))), logged[0])


async def _on_record(errand: Errand, asked: Mapping[int, Iterable[int]]) -> dict[int, list[ChainState]]:
    """Return, by row whose id some of its groups have on record, what they have of other transfers."""
    rows_of = defaultdict[int, list[int]](list)
    for row, groups in asked.items():
        for group in groups:
            rows_of[group].append(row)
    parts = [
        (group, np.array(rows[first : first + ASKED_AT_ONCE]))
        for group, rows in sorted(rows_of.items())
        for first in range(0, len(rows), ASKED_AT_ONCE)
    ]
    found = defaultdict[int, list[ChainState]](list)
    for part in await asyncio.gather(*(_ask(errand, group, rows) for group, rows in parts)):
        for row, other in part:
            found[row] += () if other is None else (other,)
    return found


async def _ask(errand: Errand, group: int, rows: Rows) -> list[tuple[int, ChainState | None]]:
    """Return the rows whose ids one group has on record, each with the other transfer; None: it is the row's own."""
    words, sides = errand.words[rows], np.full((len(rows), 2), group, np.uint16)
    words[:, 15] &= ~LINKED_BIT
    record = batched_steps(words, sides, batched_digests(words, sides), Step.ASK)
    # What was placed by an old placement is posted again by the new one, and nobody is asked then.
    sent_as = errand.sent_as._replace(placement_epoch=ANY_PLACEMENT)
    answers = (await errand.network.sender_of(group).insist(record, sent_as, errand.deadline_s)).answers
    found = list[tuple[int, ChainState | None]]()
    for at in np.flatnonzero(answers.answers["state"]).tolist():
        other = None
        if answers.answers["flags"][at] & OTHER_CHAIN or errand.words[rows[at], 15] & LINKED_BIT:
            chain = chain_of(words[at].tobytes(), Plan((Side(group, group),), group))
            other = answered_state(answers, at, chain, group)
            if other is not None and errand.words[rows[at]].tobytes() in _legs(other.chain.rows):
                other = None
        found.append((int(rows[at]), other))
    return found


def _legs(rows: bytes) -> list[bytes]:
    return [rows[at : at + RECORD_BYTES] for at in range(0, len(rows), RECORD_BYTES)]
