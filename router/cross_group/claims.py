"""Detects one id being used for two different transfers that have no group in common.

A group knows only the ids of its own transfers, so no group could refuse such a duplicate. The router therefore
*claims* each id of a batch, together with its groups, until the outcome is known. A transfer whose id is claimed for
unrelated groups waits for that outcome, and those groups are then queried for the id.

Claimed ids are normally kept in a hash table. A large batch of ascending ids instead claims the span from its first id
to its last, if no other claim reaches into that span. Its ids enter the table only if a later claim overlaps the span,
or if the batch releases a part of them. Both forms report the same conflicts.
"""

import asyncio
import os
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import cached_property, partial
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.commit_driver.items import Origin, QueriesItem
from engine.commit_driver.lanes import Lane, Lanes
from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.driver import leg_outcomes
from engine.core.cross_group.excerpts import PROBE_ATTEMPT, join_excerpts
from engine.core.cross_group.move_legs import read_caller_rows
from engine.core.cross_group.plan import (
    LegGroups,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    chain_starts,
    conflict_outcomes,
)
from engine.core.cross_group.states import REFUSED_STATES, State, Step, TransactionState
from engine.core.cross_group.step_record import Sides, build_batched_steps
from engine.core.cross_group.step_responses import OTHER_TRANSACTION, StepResponses, encode_step_responses, read_replies
from engine.core.formats.records import LAST_WORD, LINKED_BIT, RECORD_BYTES, Words
from engine.core.outcomes import Outcome, is_conflict
from engine.core.replanning import PlanFlag
from engine.core.routing.id_span import IdSpan, find_id_span
from engine.core.routing.id_tables import CLAIM_REFUSED, ClaimedIds
from router.posting.batch import BatchContext
from router.posting.classify import RowIndexes

IN_DOUBT_CLAIM_S: Final = 5.0
"""How long a transfer id stays claimed after an unknown outcome, because the request may still reach its group."""
IN_DOUBT_CLAIMS_MAX: Final = 1 << 16
"""The maximum number of transfer ids that stay claimed after an unknown outcome. Further ids are released at once."""
SPAN_CLAIM_ROWS_MIN: Final = 1000
"""A smaller batch always uses the hash table, because comparing its span with all others would save nothing."""
COMPARED_SPANS_MAX: Final = 128
"""A batch also uses the hash table if this many claims are open, which bounds the comparisons per claim."""
_NO_HASHES: Final = np.empty(0, np.uint64)


class IdClaimRegistry:
    """The ids of all transfers that are in progress in one router."""

    def __init__(self) -> None:
        """Create an empty registry with a random hash seed."""
        self.ids = ClaimedIds(int.from_bytes(os.urandom(8)))
        self.retained_rows = 0
        self.open: dict[int, IdClaim] = {}
        """The claims on transfer ids that batches have not yet released, keyed by each claim's Python `id()`."""
        self.span_claims: dict[int, IdClaim] = {}
        """Those claims of `open` whose ids are not in the hash table. No other open claim overlaps their spans."""

    def claim(self, transfers: Words, sides: Sides) -> tuple[IdClaim, dict[int, set[int]]]:
        """Mark the ids of these transfers, shape (n, 16), as in use in the groups in `sides`.

        Returns the claim, and for each index whose id could not be claimed, the groups that have or may have that id.
        """
        claim, refused_count = IdClaim(self, transfers, sides, _NO_HASHES), 0
        if self._can_claim_span(claim):
            self.span_claims[id(claim)] = claim
        else:
            for other_claim in list(self.span_claims.values()):
                if other_claim.span.overlaps(claim.span):
                    other_claim.move_to_table()
            claim.hashes, refused_count = self.ids.claim(transfers, sides)
        self.open[id(claim)] = claim
        return claim, self._find_conflicts(claim) if refused_count else {}

    def _can_claim_span(self, claim: IdClaim) -> bool:
        return (
            len(claim.transfers) >= SPAN_CLAIM_ROWS_MIN
            and len(self.open) < COMPARED_SPANS_MAX
            and claim.span.is_ascending
            and not any(other_claim.span.overlaps(claim.span) for other_claim in self.open.values())
        )

    def _find_conflicts(self, claim: IdClaim) -> dict[int, set[int]]:
        """Examine the transfers whose ids were already in use, and return those that have a real conflict.

        Another use of an id is harmless if it is for the identical transfer. It is also harmless if the two transfers
        share a group, because that group detects the duplicate. An id with only harmless uses is claimed for this batch
        too. If several of the examined transfers have the same id, all but the first always count as conflicts.
        """
        refused_rows = np.flatnonzero(claim.hashes & CLAIM_REFUSED)
        contested_hashes, numbers = np.unique(claim.hashes[refused_rows] & ~CLAIM_REFUSED, return_inverse=True)
        rows_by_id = defaultdict[int, list[int]](list)
        for row, hash_index in zip(refused_rows.tolist(), numbers.tolist(), strict=True):
            rows_by_id[hash_index].append(row)
        conflicts = defaultdict[int, set[int]](set)
        for other_claim in self.open.values():
            for hash_index, other_row in other_claim.find_rows(contested_hashes):
                groups = set(other_claim.sides[other_row].tolist())
                for row in rows_by_id[hash_index]:
                    if (
                        groups.isdisjoint(claim.sides[row].tolist())
                        and (claim.transfers[row] != other_claim.transfers[other_row]).any()
                    ):
                        conflicts[row] |= groups
        for first_row, *later_rows in rows_by_id.values():
            for row in later_rows:
                conflicts[row] |= set(claim.sides[first_row].tolist())
        harmless_rows = np.setdiff1d(refused_rows, list(conflicts))
        if len(harmless_rows):
            claim.hashes[harmless_rows] = self.ids.claim(
                claim.transfers[harmless_rows], claim.sides[harmless_rows], force=True
            )[0]
        return dict(conflicts)


class IdClaim:
    """The transfer ids that one batch has marked as in use in this router and has not yet released."""

    def __init__(self, claims: IdClaimRegistry, transfers: Words, sides: Sides, hashes: npt.NDArray[np.uint64]) -> None:
        self.transfers, self.sides, self.hashes = transfers, sides, hashes
        """The hash of each transfer's id, shape (n,), with the `CLAIM_REFUSED` bit set if this batch does not hold the
        id. The array is empty while the batch claims a span.
        """
        self._claims = claims

    @cached_property
    def span(self) -> IdSpan:
        """The span of all ids of the batch, including those that it has released."""
        return find_id_span(self.transfers)

    def move_to_table(self) -> None:
        """Replace a claim on a span with a claim on each id. Any other claim stays as it is."""
        if self._claims.span_claims.pop(id(self), None) is not None:
            # No other batch has these ids, so `force` only overrides a collision of two hashes.
            self.hashes, _ = self._claims.ids.claim(self.transfers, self.sides, force=True)

    def find_rows(self, wanted: npt.NDArray[np.uint64]) -> Iterator[tuple[int, int]]:
        """Yield (index into `wanted`, index in the batch) for each transfer whose id is in `wanted` and held by this
        claim.

        `wanted` holds id hashes in ascending order. An id is reported once per pair of groups.
        """
        numbers = np.minimum(np.searchsorted(wanted, self.hashes), len(wanted) - 1)
        rows = np.flatnonzero(wanted[numbers] == self.hashes)
        if len(rows):
            id_and_groups = np.column_stack((numbers[rows], self.sides[rows]))
            _, first_indexes = np.unique(id_and_groups, axis=0, return_index=True)
            yield from zip(numbers[rows[first_indexes]].tolist(), rows[first_indexes].tolist(), strict=True)

    def release(self, rows: RowIndexes | None = None, in_doubt: RowIndexes | None = None) -> None:
        """Release the ids of the transfers at the indexes `rows`, or of the whole batch, for use by other batches.

        The transfers in `in_doubt` have an unknown outcome, and their ids stay claimed for `IN_DOUBT_CLAIM_S`.
        """
        if id(self) not in self._claims.open:
            return
        if in_doubt is not None and len(in_doubt):
            self.move_to_table()
            self._retain(in_doubt)
        if rows is None or len(rows) == len(self.transfers):
            self._claims.span_claims.pop(id(self), None)
            self._claims.ids.release(self.hashes)
            self.hashes |= CLAIM_REFUSED
        else:
            self.move_to_table()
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
        claims, retained_rows = self._claims, rows[(self.hashes[rows] & CLAIM_REFUSED) == 0]
        if not len(retained_rows) or claims.retained_rows + len(retained_rows) > IN_DOUBT_CLAIMS_MAX:
            return
        claims.retained_rows += len(retained_rows)
        retained_claim = IdClaim(
            claims, self.transfers[retained_rows], self.sides[retained_rows], self.hashes[retained_rows]
        )
        claims.open[id(retained_claim)] = retained_claim
        self.hashes[retained_rows] |= CLAIM_REFUSED
        loop.call_later(IN_DOUBT_CLAIM_S, retained_claim.release_retained)

    def release_retained(self) -> None:
        """Release transfer ids that stayed claimed for a while because their outcome was unknown."""
        self._claims.retained_rows -= len(self.hashes)
        self.release()


# The functions below query the groups to which an id was sent earlier, because the row's current groups cannot know
# that the id is taken. This covers only ids that this router sent recently. The groups' leaders find other duplicates
# later.

LOOKUP_IDS_MAX: Final = 256
"""The maximum number of transfer ids in one lookup request, because the group reads each id's record separately."""
KNOWN_LOOKUP_IDS_MAX: Final = 1024
"""The maximum number of ids in one query of `find_known_rows` or `find_decided_rows`.

It exceeds `LOOKUP_IDS_MAX`, because the group reads most of those records together.
"""


_UNDECIDED_STATES: Final = (State.RESERVED, State.RELEASED)


class IdConflict(NamedTuple):
    """A chain with an id that belongs to a different transfer."""

    rows: range
    logged: TransactionState
    """The other transfer's state, from a group that has it on record."""


class IdLookupResult(NamedTuple):
    """The result of looking up ids in the groups to which they were sent earlier."""

    conflicts: list[IdConflict]
    """The chains that cannot be posted because one of their ids is taken."""
    known_rows: Set[int]
    """The batch indexes of all transfers whose ids the queried groups have logged, for the same transfer or another."""


async def find_id_conflicts(context: BatchContext, groups_by_row: Mapping[int, Iterable[int]]) -> IdLookupResult:
    """Look up a batch's transfer ids in the groups that may have logged them for different transfers.

    `groups_by_row` maps a transfer's index in the batch to the groups to query. Raises `CallFailed`.
    """
    look_up = partial(look_up_ids, context.transfers, context.network.lanes, _build_query_origin(context))
    in_other_groups, other_states = await look_up(groups_by_row), dict[int, TransactionState]()
    ends = [*chain_starts(context.transfers).tolist(), len(context.transfers)] if in_other_groups else []
    is_replanned = context.origin.plan_flags & PlanFlag.REPLANNED  # Its earlier plans have had other legs.
    # An excerpt cannot show whether a chain with the same first leg has the same other legs.
    first_legs = [start for start, end in pairwise(ends) if end > start + 1 and start in in_other_groups]
    for whole_states in await asyncio.gather(*(look_up({row: groups_by_row[row]}, attempt=0) for row in first_legs)):
        in_other_groups.update(whole_states)
    for row, states in in_other_groups.items():
        start, end = ends[(index := bisect_right(ends, row)) - 1], ends[index]
        chain = context.transfers[start:end]
        others = [state for state in states if state and not _is_attempt_of(chain, row - start, state)]
        if others := [state for state in others if not (is_replanned and state.state in _UNDECIDED_STATES)]:
            other_states[row] = _choose_id_owner(others)
    in_own_groups = await look_up({row: set(context.sides[row].tolist()) for row in other_states})
    # If a row's own groups know its id, they detect the conflict themselves.
    owner_by_row = {row: state for row, state in other_states.items() if row not in in_own_groups}
    conflicts, groups_by_leg = dict[int, IdConflict](), dict[int, Iterable[int]]()
    for row, owner_state in sorted(owner_by_row.items()):
        if (index := bisect_right(ends, row) - 1) not in conflicts:
            rows = range(ends[index], ends[index + 1])
            conflicts[index] = IdConflict(rows, owner_state)
            groups_by_leg.update(dict.fromkeys(rows if len(rows) > 1 else (), groups_by_row[row]))
    states_by_leg = await look_up(groups_by_leg)  # The owner may have more of a chain's ids than its excerpt shows.
    for index, conflict in conflicts.items() if states_by_leg else ():
        excerpts = (state for row in conflict.rows for state in states_by_leg.get(row, ()) if state)
        conflicts[index] = conflict._replace(logged=join_excerpts(conflict.logged, excerpts))
    return IdLookupResult(list(conflicts.values()), in_other_groups.keys())


def _is_attempt_of(chain: Words, leg: int, state: TransactionState) -> bool:
    """Return whether the state under the id of a leg belongs to an attempt to post the same chain, shape (n, 16).

    The leg's own bytes do not show that, because the last leg of a chain looks like a single transfer. The state must
    be complete for the first leg, and may be an excerpt for the others.
    """
    if not leg:
        return read_caller_rows(state.transaction) == chain.tobytes()
    rows = _split_rows(state.transaction.rows)
    return rows[0] == chain[0].tobytes() and chain[leg].tobytes() in rows


async def find_known_rows(context: BatchContext, rows: RowIndexes, *, is_debit_only: bool = False) -> RowIndexes:
    """Return those of `rows` whose ids one of their own groups, or their debit group, has logged. Raises `CallFailed`.

    All `rows` must have the same pair of groups. The query names that pair, because a group responds with arrays if it
    has logged the same transfer and plan, and otherwise one transfer at a time.
    """
    if len(rows) > KNOWN_LOOKUP_IDS_MAX:
        halves = await asyncio.gather(
            *(find_known_rows(context, half, is_debit_only=is_debit_only) for half in np.array_split(rows, 2))
        )
        return np.concatenate(halves)
    transfers, sides = context.transfers.take(rows, axis=0), context.sides.take(rows, axis=0)
    lanes = [context.network.lanes[group] for group in sorted(set(sides[0, : 2 - is_debit_only].tolist()))]
    responses = await _request_states(transfers, sides, lanes, _build_query_origin(context))
    is_known: npt.NDArray[np.bool_] = np.logical_or.reduce([response.entries["state"] != 0 for response in responses])
    return rows[is_known]


async def find_decided_rows(context: BatchContext, rows: RowIndexes) -> RowIndexes:
    """Return those of `rows` that their credit group has already posted or refused. Raises `CallFailed`.

    All `rows` must be unlinked posts between the same two groups. Another transfer under the same id does not count.
    """
    decided_rows = []
    for part in np.array_split(rows, -(-len(rows) // KNOWN_LOOKUP_IDS_MAX)):
        transfers, sides = context.transfers.take(part, axis=0), context.sides.take(part, axis=0)
        lanes = [context.network.lanes[int(sides[0, 1])]]
        (responses,) = await _request_states(transfers, sides, lanes, _build_query_origin(context))
        is_decided = np.isin(responses.entries["state"], (State.POSTED, State.REFUSED))
        decided_rows.append(part[is_decided & (responses.entries["flags"] & OTHER_TRANSACTION == 0)])
    return np.concatenate(decided_rows)


class ClaimReview(NamedTuple):
    """The result of comparing chains that have lost claims with the transfers that groups store, by batch index."""

    logged_rows: list[int]
    """The transfers whose whole chain is logged."""
    conflicts: dict[int, Outcome]
    """The conflict of each other lost row whose id belongs to a logged transfer."""
    unused_legs: list[int]
    """The conflicting rows that are themselves on record, as unused ids of a chain that had a conflict."""


async def review_lost_claims(
    transfers: Words, lost_rows: Sequence[int], groups: Sequence[int], lanes: Lanes, origin: Origin
) -> ClaimReview:
    """Compare chains, shape (n, 16), whose `lost_rows` have lost their claims, with the transfers that `groups` store.

    Raises `CallFailed`.
    """
    starts, logged_rows = chain_starts(transfers).tolist(), list[int]()
    look_up = partial(look_up_ids, transfers, lanes, origin)
    states_by_row = await look_up(dict.fromkeys((*starts, *lost_rows), groups))
    linked_starts = [start for start in starts if start in states_by_row and transfers[start, 15] & LINKED_BIT]
    for whole_states in await asyncio.gather(*(look_up({start: groups}, attempt=0) for start in linked_starts)):
        states_by_row.update(whole_states)
    for start, end in pairwise([*starts, len(transfers)]):
        chain = transfers[start:end].tobytes()
        if any(state is None or read_caller_rows(state.transaction) == chain for state in states_by_row.get(start, ())):
            logged_rows += range(start, end)
    conflicting_rows = (states_by_row.keys() & lost_rows).difference(logged_rows)
    conflicts = {row: _name_conflict(transfers[row].tobytes(), states_by_row[row]) for row in conflicting_rows}
    unused_legs = [
        row
        for row, conflict in conflicts.items()
        if conflict is Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
        and all(state is not None and state.reason == Outcome.CHAIN_FAILED for state in states_by_row[row])
    ]
    return ClaimReview(logged_rows, conflicts, unused_legs)


async def name_reused_legs(context: BatchContext, rows: range) -> dict[int, Outcome]:
    """Return the conflict of each later leg of a chain whose id the chain's groups have for another transfer.

    A group that validates a chain stops at the first such leg, and compares no fields. Raises `CallFailed`.
    """
    chain, groups = context.transfers[rows.start : rows.stop], set(context.sides[rows].reshape(-1).tolist())
    groups_by_leg = dict.fromkeys(range(1, len(chain)), groups)
    states_by_leg = await look_up_ids(chain, context.network.lanes, _build_query_origin(context), groups_by_leg)
    return {
        rows[leg]: _name_conflict(chain[leg].tobytes(), others)
        for leg, states in states_by_leg.items()
        if (others := [state for state in states if state and not _is_attempt_of(chain, leg, state)])
    }


async def find_first_owner(
    context: BatchContext, rows: range, own: PlannedTransaction, owner: TransactionState
) -> TransactionState:
    """Return the transaction with which a chain's earlier attempt has conflicted, or else `owner`.

    That attempt has recorded the chain's other ids as refused (`record_unused_ids`), and a group may report this record
    to the retry. The retry must still name the same conflicts. Raises `CallFailed`.
    """
    outcomes, unused = leg_outcomes(own, owner), Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
    if owner.reason != Outcome.CHAIN_FAILED or set(outcomes) != {Outcome.CHAIN_FAILED, unused}:
        return owner
    groups_by_leg = {outcomes.index(Outcome.CHAIN_FAILED): own.groups}
    chain, origin = context.transfers[rows.start : rows.stop], _build_query_origin(context)
    states_by_leg = await look_up_ids(chain, context.network.lanes, origin, groups_by_leg, attempt=0)
    is_recorded = [outcome is unused for outcome in outcomes]
    first_owners = [
        state
        for states in states_by_leg.values()
        for state in filter(None, states)
        if [outcome is Outcome.CHAIN_FAILED for outcome in leg_outcomes(own, state)] == is_recorded
    ]
    return _choose_id_owner(first_owners) if first_owners else owner


def _name_conflict(transfer: bytes, states: Sequence[TransactionState | None]) -> Outcome:
    """Return the first field in which a transfer differs from the owner of its id. See `look_up_ids` for `states`."""
    if None in states:
        return Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
    owner = _choose_id_owner([state for state in states if state])
    own = build_transaction(transfer, TransactionPlan((LegGroups(0, 0),), 0))  # The plan is not compared.
    return conflict_outcomes(own, owner.transaction)[0]


async def _request_states(
    transfers: Words,
    sides: Sides,
    lanes: Sequence[Lane],
    origin: Origin,
    attempt: int = PROBE_ATTEMPT,
) -> list[StepResponses]:
    """Query each lane's group for the state under each transfer's id. This clears the LINKED flags in `transfers`."""
    transfers[:, LAST_WORD] &= ~LINKED_BIT
    record = build_batched_steps(transfers, sides, batched_digests(transfers, sides), Step.ASK)
    record.steps["attempt"] = attempt
    # Skip the epoch check, because stale rows are posted again without repeating this lookup.
    items = [QueriesItem(origin, record, is_open=True) for _ in lanes]
    for lane, item in zip(lanes, items, strict=True):
        lane.put(item)
    return [await item.wait() for item in items]


def _build_query_origin(context: BatchContext) -> Origin:
    """Return an origin with the context's deadline, which is earlier than the call's for reads that only save time."""
    origin = Origin(context.origin.sent_as, context.deadline_s)
    origin.is_bulk = context.origin.is_bulk
    return origin


def _choose_id_owner(logged: Sequence[TransactionState]) -> TransactionState:
    """Return the state of the transfer that owns an id, given the states that several groups have logged under that id.

    A reuse of the id can leave a prepare or a refusal behind. Such a state is returned only if there is no other,
    because it also proves that the id is taken.
    """
    return min(
        logged,
        key=lambda state: (
            state.state in REFUSED_STATES and is_conflict(state.reason),
            state.state in _UNDECIDED_STATES,
            state.state in REFUSED_STATES,
        ),
    )


async def look_up_ids(
    transfers: Words,
    lanes: Lanes,
    origin: Origin,
    groups_by_row: Mapping[int, Iterable[int]],
    attempt: int = PROBE_ATTEMPT,
) -> dict[int, list[TransactionState | None]]:
    """Query the listed groups for each transfer's id, and return the states that they have logged, by batch index.

    None stands for the same unlinked transfer, logged within one group. That usual case of a retry is not decoded.
    The states may be excerpts, unless `attempt` is 0.
    """
    rows_by_group = defaultdict[int, list[int]](list)
    for row, groups in groups_by_row.items():
        for group in groups:
            rows_by_group[group].append(row)

    async def query(group: int, rows: list[int]) -> Iterator[tuple[int, TransactionState | None]]:
        probes, plan = transfers[rows], TransactionPlan((LegGroups(group, group),), group)
        sides = np.full((len(rows), 2), group, np.uint16)
        (responses,) = await _request_states(probes, sides, [lanes[group]], origin, attempt)
        indexes = np.flatnonzero(responses.entries["state"]).tolist()
        is_other = responses.entries["flags"] & OTHER_TRANSACTION != 0
        previous_rows = np.maximum(np.array(rows) - 1, 0)
        is_linked = (transfers[rows, LAST_WORD] | transfers[previous_rows, LAST_WORD]) & LINKED_BIT != 0
        if not (is_decoded := is_other | is_linked)[indexes].any():
            return ((rows[index], None) for index in indexes)
        # Only a response that reports the probe itself needs the probe's transaction.
        requested = [build_transaction(probes[0].tobytes(), plan)] * len(rows)
        for index in np.flatnonzero(is_linked & ~is_other).tolist():
            requested[index] = build_transaction(probes[index].tobytes(), plan)
        replies = read_replies(encode_step_responses(responses), requested, group)
        return ((rows[index], replies[index].logged if is_decoded[index] else None) for index in indexes)

    queries = (
        query(group, rows[start : start + LOOKUP_IDS_MAX])
        for group, rows in sorted(rows_by_group.items())
        for start in range(0, len(rows), LOOKUP_IDS_MAX)
    )
    states_by_row = defaultdict[int, list[TransactionState | None]](list)
    for matches in await asyncio.gather(*queries):
        for row, state in matches:
            states_by_row[row].append(state)
    return states_by_row


def _split_rows(rows: bytes) -> list[bytes]:
    return [rows[offset : offset + RECORD_BYTES] for offset in range(0, len(rows), RECORD_BYTES)]
