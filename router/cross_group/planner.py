"""Assigns the legs of a transaction to groups, using the places where its original transfers ran."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import numpy as np

from engine.commit_driver.items import OriginalsItem
from engine.core.cross_group.bounded_legs import is_variable
from engine.core.cross_group.excerpts import PROBE_ATTEMPT
from engine.core.cross_group.move_legs import read_caller_rows
from engine.core.cross_group.plan import (
    NO_ORIGINALS,
    LegGroups,
    OriginalPlacement,
    PlanFault,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    check_plan,
    leg_ids,
    original_ids,
    originals_within_chain,
    plan_for_refusal,
    plan_in_one_group,
    plan_transaction,
)
from engine.core.cross_group.resolved_plan import plan_resolved, relies_on_returned_amount
from engine.core.cross_group.states import REFUSED_STATES, State, TransactionState
from engine.core.cross_group.step_record import Sides
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import RECORD_BYTES, Flag, Kind
from engine.core.split.buckets import choose_anchor_account
from engine.rpc.faults import (
    invalid,
)
from router.cross_group.lookups import query_group, start_lookups
from router.posting.batch import BatchContext
from router.posting.network import ReadRemainingAmounts
from router.split.split_map import SplitMap

_STATES_WITHOUT_ORIGINAL: Final = REFUSED_STATES | {State.RELEASED, State.WITHDRAWN}
LOOKUP_AT_ONCE_MAX: Final = 32
"""The most original transfers of one chain that are always looked up in a single round trip."""
_RESOLVABLE_FAULTS: Final = (PlanFault.CHAIN_OF_SEVERAL_DECIDERS, PlanFault.BALANCING_IN_CHAIN)


class TransactionPlanner:
    """Assigns a transaction's legs to groups, and revises that plan as groups reveal where its original
    transfers ran.
    """

    def __init__(self, rows: bytes, sides: Iterable[LegGroups], anchor_group: int | None = None) -> None:
        """Start from `sides`, which holds each leg's groups under the current placement.

        A chain with an `anchor_group` runs on that group's buckets, unless one of its originals involves another group.
        Its `sides` must be its home groups, so that routers with different maps choose the same cross-group plan.
        """
        self.rows, self._sides, self._anchor_group = rows, list(sides), anchor_group
        self._originals_within_chain = originals_in_chain = originals_within_chain(rows)
        self.original_ids: Mapping[int, bytes] = {
            leg: original_id for leg, original_id in original_ids(rows).items() if leg not in originals_in_chain
        }
        self._legs_by_original = dict[bytes, list[int]]()
        for leg, original_id in self.original_ids.items():
            self._legs_by_original.setdefault(original_id, []).append(leg)
        self._place_inner_dependents(self._sides)
        self.moved_legs = dict[int, LegGroups]()
        """The new groups of legs that were moved to use the same split-account bucket as a commit, release or reversal.

        The keys are leg indexes. See `place_with_dependents`.
        """
        self._originals: dict[int, OriginalPlacement] = {}
        self._decided_legs = set[int]()
        """The legs whose originals were reported by their coordinators. A participant's plan may be superseded."""
        self._accounts = {leg: _leg_account_ids(rows, original) for leg, original in originals_in_chain.items()}
        """For each leg that commits, releases or reverses a transfer, the two account ids of that original transfer."""
        self._remaining_amounts: dict[bytes, int] = {}
        """How much was left of each original transfer at the latest `read_remaining_amounts`, by id."""
        self.doubted_digest = b""
        """The digest of the plan that was withdrawn last. If the next plan is the same, its amounts were current."""

    @property
    def leg_count(self) -> int:
        """The number of transfers in the transaction."""
        return len(self._sides)

    @property
    def sides(self) -> Sides:
        """The groups of each leg before its original is considered, shape (n, 2)."""
        return np.array(self._sides, np.uint16)

    @property
    def local_group(self) -> int | None:
        """The group on whose buckets the whole chain runs, given the originals found so far, or None."""
        group = self._anchor_group
        is_local = group is not None and all(
            original == (LegGroups(group, group), group) for original in self._originals.values()
        )
        return group if is_local else None

    @property
    def has_all_originals(self) -> bool:
        """Whether every original transfer has been found."""
        return len(self._originals) == len(self.original_ids)

    def list_unexplained_accounts(self) -> list[bytes]:
        """Return the accounts whose split could explain why an original is missing, or ran in another group."""
        return sorted(
            {
                account
                for leg in self.original_ids
                for side, account in enumerate(_leg_account_ids(self.rows, leg))
                if leg not in self._originals or self._originals[leg].side[side] != self._sides[leg][side]
            }
        )

    def list_legs_to_search(self, splits: SplitMap) -> list[int]:
        """Return the legs between two split accounts whose originals no coordinator has reported."""
        legs = (leg for leg in self.original_ids if leg not in self._decided_legs)
        return [leg for leg in legs if all(account in splits for account in _leg_account_ids(self.rows, leg))]

    def list_missing_legs(self) -> list[int]:
        """Return the legs whose originals have not been found."""
        return [leg for leg in self.original_ids if leg not in self._originals]

    def list_originals_outside(self, group: int) -> list[int]:
        """Return the legs whose originals ran without `group`."""
        return [leg for leg, original in self._originals.items() if group not in (*original.side, original.coordinator)]

    def forget_originals(self, legs: Iterable[int]) -> None:
        """Treat the originals of some legs as missing."""
        for leg in self._originals.keys() & legs:
            del self._originals[leg], self._accounts[leg]
            self._decided_legs.discard(leg)

    def record_originals(self, transaction: PlannedTransaction, group: int | None = None) -> None:
        """Record the groups and accounts of any original transfers that `transaction` contains.

        `group` is the group in which a lookup found the transaction, or None if the response to a step has named it.
        """
        for index, original_id in enumerate(leg_ids(transaction)):
            if original_id in self._legs_by_original:
                placement = OriginalPlacement(transaction.plan.sides[index], transaction.coordinator)
                self._record(original_id, placement, _leg_account_ids(transaction.rows, index), group)

    def _record(
        self, original_id: bytes, placement: OriginalPlacement, accounts: tuple[bytes, bytes], group: int | None
    ) -> None:
        for leg in self._legs_by_original[original_id]:
            if group is None or leg not in self._decided_legs:
                self._originals[leg], self._accounts[leg] = placement, accounts
            if group == placement.coordinator:
                self._decided_legs.add(leg)

    def build_plan(self, *, must_resolve: bool = False) -> PlannedTransaction | PlanFault:
        """Assign the legs to groups, using the original transfers found so far, or return why that is impossible.

        An original transfer that was not found is assumed to be unlinked. The amounts in a resolved plan are meaningful
        only after `read_remaining_amounts`.
        """
        if (group := self.local_group) is not None:
            return plan_in_one_group(self.rows, [LegGroups(group, group)] * self.leg_count)
        sides = self._place_legs()
        if not must_resolve:
            transaction = plan_transaction(self.rows, sides, self._originals or NO_ORIGINALS)
            if not isinstance(transaction, PlanFault):
                if not (self._can_lock_first() and relies_on_returned_amount(transaction)):
                    return transaction
            elif self.missing_leg is not None:
                return plan_for_refusal(self.rows, self._sides)
            elif transaction not in _RESOLVABLE_FAULTS:
                return transaction
        return plan_resolved(self.rows, sides, self._originals, self._remaining_amounts)

    def _place_legs(self) -> list[LegGroups]:
        placed_sides = self.moved_legs | {leg: original.side for leg, original in self._originals.items()}
        sides = [placed_sides.get(leg, side) for leg, side in enumerate(self._sides)]
        self._place_inner_dependents(sides)
        return sides

    async def resolve_refusal(
        self, plan: TransactionPlan, read_remaining: ReadRemainingAmounts, deadline_s: float
    ) -> PlannedTransaction | None:
        """Return a resolved plan under which to refuse a chain for a missing original, or None to keep `plan`.

        Under `plan`, a group that took no part in the original of an earlier leg would report that original as missing.
        A resolved plan names each original's coordinator, so the other groups do not look for it. The transaction's
        coordinator must not change, because its log excludes concurrent attempts. Raises `CallFailed`.
        """
        missing_leg = self.missing_leg
        if missing_leg is None or all(
            leg > missing_leg or {*plan.sides[leg], plan.coordinator} <= {*original.side, original.coordinator}
            for leg, original in self._originals.items()
        ):
            return None
        return await self.resolve_under(plan.coordinator, read_remaining, deadline_s)

    async def resolve_under(
        self, coordinator: int, read_remaining: ReadRemainingAmounts, deadline_s: float
    ) -> PlannedTransaction | None:
        """Return a resolved plan with a given coordinator, or None if there is none. Raises `CallFailed`."""
        await self.read_remaining_amounts(read_remaining, deadline_s)
        chain = plan_resolved(self.rows, self._place_legs(), self._originals, self._remaining_amounts)
        if isinstance(chain, PlanFault):
            return None
        resolved_legs = tuple(
            resolved if resolved.leg in self._originals else resolved._replace(coordinator=coordinator)
            for resolved in chain.plan.resolved
        )
        resolved_plan = TransactionPlan(chain.plan.sides, coordinator, resolved_legs)
        return None if check_plan(self.rows, resolved_plan) else build_transaction(self.rows, resolved_plan)

    def _can_lock_first(self) -> bool:
        """Return whether a resolved plan would lock all originals before any other group prepares."""
        return self.leg_count > 1 and bool(self._originals) and not self._originals_within_chain and self._is_valid

    @property
    def _is_valid(self) -> bool:
        """Whether every original transfer was found, and has the accounts that its leg names."""
        return self.missing_leg is None and self.mismatched_leg is None

    async def read_remaining_amounts(self, read_remaining: ReadRemainingAmounts, deadline_s: float) -> None:
        """Read how much is left of each original transfer from its coordinator. Raises `CallFailed`.

        An original that its coordinator has not decided yet counts as missing from then on.
        """
        ids_by_group = defaultdict[int, set[bytes]](set)
        for leg, original in self._originals.items():
            ids_by_group[original.coordinator].add(self.original_ids[leg])
        reads = (read_remaining(group, sorted(ids), deadline_s) for group, ids in ids_by_group.items())
        self._remaining_amounts = dict(item for amounts in await asyncio.gather(*reads) for item in amounts.items())
        self._originals = {
            leg: original
            for leg, original in self._originals.items()
            if self.original_ids[leg] in self._remaining_amounts
        }

    async def resolve(self, read_remaining: ReadRemainingAmounts, deadline_s: float) -> PlannedTransaction | PlanFault:
        """Return the chain with the amount that each leg would move now. Raises `CallFailed`."""
        await self.read_remaining_amounts(read_remaining, deadline_s)
        return self.build_plan(must_resolve=self.missing_leg is None)

    def accounts_off_home(self) -> list[bytes]:
        """Return the accounts that an original transfer used outside their home groups.

        An original transfer is one that this chain commits, releases or reverses. The result is empty if every leg is a
        commit, release or reversal, or if the chain is certain to be refused.
        """
        if len(self._originals) + len(self._originals_within_chain) == self.leg_count or not self._is_valid:
            return []
        placements = (
            zip(_leg_account_ids(self.rows, leg), original.side, self._sides[leg], strict=True)
            for leg, original in self._originals.items()
        )
        return sorted(
            {account for leg_placements in placements for account, group, home in leg_placements if group != home}
        )

    def place_with_dependents(self, splits: SplitMap) -> dict[int, LegGroups]:
        """Return the independent legs that should run on the same bucket as a dependent leg, with their new groups.

        This applies to split accounts that have a limit or that a leg balances. A leg uses the bucket of the last
        dependent leg before it, or else of the first dependent leg. One group then sees all the money that the chain
        frees, pays in and spends on that account.

        The original's coordinator takes part in every plan, so the id still has one outcome. Each leg also keeps one
        side in the group where a single transfer between its accounts would run, because its own dependent transfers
        look for it there. If a variable leg needs that side's account in another bucket, the leg's other account uses
        its bucket in that group instead. It has one, because it was split earlier (`choose_anchor_account`).
        """
        one_bucket_accounts = set(_list_one_bucket_accounts(self.rows, splits))
        buckets, moved_legs = dict[bytes, int](), dict[int, LegGroups]()
        for leg in (*sorted(self._originals, reverse=True), *range(self.leg_count)):
            accounts, homes = _leg_account_ids(self.rows, leg), self._sides[leg]
            if leg in self._originals:
                buckets.update(zip(accounts, self._originals[leg].side, strict=True))
            elif leg not in self._originals_within_chain:
                anchor = choose_anchor_account(*map(splits.account_placement, accounts, homes, strict=True))
                other, groups = 1 - anchor, list(homes)
                wanted_groups = [buckets.get(account, home) for account, home in zip(accounts, homes, strict=True)]
                if wanted_groups[anchor] != homes[anchor] and accounts[anchor] in one_bucket_accounts:
                    groups[anchor], groups[other] = wanted_groups[anchor], homes[anchor]
                elif splits.limited_side(accounts[other]) or accounts[other] in one_bucket_accounts:
                    groups[other] = wanted_groups[other]
                if groups != list(homes):
                    moved_legs[leg] = LegGroups(*groups)
        return moved_legs

    def _place_inner_dependents(self, sides: list[LegGroups]) -> None:
        """Give each leg that commits, releases or reverses an earlier leg of this chain the same groups as that leg."""
        for leg, original in self._originals_within_chain.items():
            sides[leg] = sides[original]

    @property
    def missing_leg(self) -> int | None:
        """The index of the first leg that commits, releases or reverses a transfer that has not been found.

        None if there is no such leg or the chain has only one leg.
        """
        unknown_legs = self.list_missing_legs()
        return unknown_legs[0] if unknown_legs and self.leg_count > 1 else None

    @property
    def mismatched_leg(self) -> int | None:
        """The index of the first leg that names different accounts than its original transfer, or None."""
        legs = (leg for leg, accounts in self._accounts.items() if accounts != _leg_account_ids(self.rows, leg))
        return min(legs, default=None)

    async def find_earlier_attempt(self, context: BatchContext) -> tuple[int, TransactionState] | None:
        """Return a group that has logged an earlier attempt to post the same transfers, and its state, or None.

        However that attempt was routed, one of the queried groups has logged it. Raises `CallFailed`.
        """
        originals = self._originals.values()
        groups = {group for side in (*self._sides, *(original.side for original in originals)) for group in side}
        groups.update(original.coordinator for original in originals)
        for group in sorted(groups):
            plan = TransactionPlan((LegGroups(group, group),) * self.leg_count, group)
            logged = await query_group(context, group, build_transaction(self.rows, plan))
            if logged and logged.state is not State.WITHDRAWN and read_caller_rows(logged.transaction) == self.rows:
                return group, logged
        return None

    async def look_up_originals(self, context: BatchContext) -> None:
        """Find out where the original transfers ran that have not been found yet. Raises `CallFailed`.

        Each original is looked up in the groups of its leg.
        """
        await self.look_up_in_groups(
            context, [(leg, group) for leg in self.list_missing_legs() for group in self._sides[leg]]
        )

    async def look_up_in_groups(self, context: BatchContext, lookups: list[tuple[int, int]]) -> None:
        """Look up originals. Each lookup is a leg's index and the group to ask. Raises `CallFailed`."""
        distinct_lookups = dict.fromkeys((self.original_ids[leg], group) for leg, group in lookups)
        unclear_ids = set[bytes]()
        for group, item in start_lookups(context, OriginalsItem, distinct_lookups):
            if (entries := await item.wait()) is None:
                unclear_ids.update(item.ids)
                continue
            for original_id, (status, debit_group, credit_group, coordinator, debit, credit) in zip(
                item.ids, entries, strict=True
            ):
                if status == OriginalsItem.FOUND:
                    placement = OriginalPlacement(LegGroups(debit_group, credit_group), coordinator)
                    self._record(original_id, placement, (debit, credit), group)
                elif status != OriginalsItem.MISSING:
                    unclear_ids.add(original_id)
        if unclear_ids:
            await self._probe_originals(
                context, [(leg, group) for leg, group in lookups if self.original_ids[leg] in unclear_ids]
            )

    async def _probe_originals(self, context: BatchContext, lookups: list[tuple[int, int]]) -> None:
        """Find the originals of some legs with queries, which a group answers for any transfer.

        A long chain first requests the whole transaction of its first original, because it usually commits or reverses
        one other chain. It then asks one home per original, and the other groups only if that fails.
        """
        if len(self._legs_by_original) > LOOKUP_AT_ONCE_MAX:
            await self._look_up(context, lookups[:2], 0)
            credit_lookups = [(leg, group) for leg, group in lookups if group == self._sides[leg].credit]
            await self._look_up(context, credit_lookups, PROBE_ATTEMPT)
            lookups = [(leg, group) for leg, group in lookups if group != self._sides[leg].credit]
        await self._look_up(context, lookups, PROBE_ATTEMPT)

    async def _look_up(self, context: BatchContext, lookups: Iterable[tuple[int, int]], attempt: int) -> None:
        """Ask for the originals that are still unknown. Each lookup is a leg's index and the group to ask."""
        probed_legs = {(self.original_ids[leg], group): leg for leg, group in lookups if leg not in self._originals}
        queries = [
            query_group(context, group, self._build_probe(leg, group), attempt)
            for (_, group), leg in probed_legs.items()
        ]
        transactions = {
            (logged.transaction.digest, group): logged.transaction
            for (_, group), logged in zip(probed_legs, await asyncio.gather(*queries), strict=True)
            if logged is not None and logged.state not in _STATES_WITHOUT_ORIGINAL
        }
        for (_, group), transaction in transactions.items():
            self.record_originals(transaction, group)

    def _build_probe(self, leg: int, group: int) -> PlannedTransaction:
        """Build a dummy transaction with the id of a leg's original transfer, in order to query a group for that id.

        A group that knows the id responds with the transaction that contains the original.
        """
        row = bytearray(self.rows[leg * RECORD_BYTES : (leg + 1) * RECORD_BYTES])
        row[:16], row[64:80] = row[64:80], bytes(16)
        row[48:64], row[122:124] = (1).to_bytes(16, "little"), bytes((Kind.POST, 0))
        row[116:120] = bytes(4)  # An adjustment's timeout is invalid on a POST.
        return build_transaction(bytes(row), TransactionPlan((LegGroups(group, group),), group))


def _list_one_bucket_accounts(rows: bytes, splits: SplitMap) -> Iterator[bytes]:
    """Yield the split accounts that a chain must use in a single bucket, because a variable leg depends on them."""
    for event in filter(is_variable, unpack(rows)):
        for account, balancing_flag in ((event.debit, Flag.BALANCING_DEBIT), (event.credit, Flag.BALANCING_CREDIT)):
            if account in splits and (event.flags & balancing_flag or splits.limited_side(account)):
                yield account


def _leg_account_ids(rows: bytes, leg: int) -> tuple[bytes, bytes]:
    start = leg * RECORD_BYTES
    return rows[start + 16 : start + 32], rows[start + 32 : start + 48]


ENTANGLED_AMOUNTS: Final = invalid(
    PlanFault.BALANCING_IN_CHAIN,
    "no single group can compute the amounts of this chain's balancing legs, because they depend on more than one "
    "group, or on several buckets of a split account; give the balanced accounts one placement key, or split the chain",
)
PLAN_FAULT_MESSAGES: Final[Mapping[PlanFault, str]] = {
    PlanFault.CHAIN_TOO_LONG: "the chain has too many legs; split it into shorter chains",
    PlanFault.CHAIN_OVER_TOO_MANY_GROUPS: (
        "the chain's accounts are in more groups than one chain may touch; split it into shorter chains"
    ),
    PlanFault.GROUP_UNKNOWN: "an account of the chain belongs to a group that is not part of this cluster",
}
