"""Gives a transaction a plan that its groups accept, and plans it again if a group shows that plan to be wrong."""

import asyncio
from collections.abc import Sequence, Set
from functools import partial
from typing import Final

import numpy as np

from engine.commit_driver.transaction import OriginalElsewhere, PlanWithdrawn, RouteDoubted, TransactionDriver
from engine.core.bounds import TRANSACTION_GROUPS_MAX
from engine.core.cross_group.move_legs import list_caller_legs
from engine.core.cross_group.plan import (
    LEG_SUMMARY,
    LegGroups,
    PlanFault,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
)
from engine.core.cross_group.states import State, TransactionState
from engine.core.cross_group.withdrawal import is_attempt_of
from engine.core.formats.records import AMOUNT_ALL, CREDIT, DEBIT, KIND_BYTE, RECORD_BYTES, VARIABLE_FLAGS, Kind
from engine.core.replanning import WITHHOLDING_FLAGS, PlanFlag
from engine.core.routing.id_tables import RecentIds
from engine.rpc.faults import MONEY_MAY_HAVE_MOVED, CallFailed, Fault, invalid, outcome_unknown
from router.cross_group.claims import find_id_conflicts
from router.cross_group.coordinator_choice import choose_coordinator, order_groups
from router.cross_group.lookups import query_groups, read_account_flags
from router.cross_group.original_search import ROUTE_OUTDATED, search_originals
from router.cross_group.planner import ENTANGLED_AMOUNTS, PLAN_FAULT_MESSAGES, TransactionPlanner
from router.cross_group.refusals import check_credit_limit, refuse_missing_original
from router.posting.batch import BatchContext
from router.posting.classify import list_accounts
from router.posting.local_driver import LocalDriver
from router.split.bucket_chains import drive_on_buckets

PLAN_ATTEMPTS_MAX: Final = 8
"""The maximum number of attempts to assign a transaction's legs to groups.

Another attempt is needed if an original transfer ran elsewhere, or if a concurrent request has changed its remainder.
"""
ORIGINAL_CHANGING: Final = outcome_unknown(
    f"the original transfer of this chain is being changed by another request; {MONEY_MAY_HAVE_MOVED}"
)
_SEPARATED_GROUPS_MIN: Final = 4
_REPLANNED, _HOME_ROUTE = int(PlanFlag.REPLANNED), int(PlanFlag.HOME_ROUTE)
_RESERVE, _REVERSE, _VARIABLE_FLAGS = int(Kind.RESERVE), int(Kind.REVERSE), int(VARIABLE_FLAGS)


def plan_from_rows(rows: bytes, sides: tuple[LegGroups, ...]) -> PlannedTransaction | None:
    """Plan a cross-group transaction without asking any group, or return None if it needs a `PlanningSession`.

    The original of a single transfer is assumed to have run in the home groups of its accounts.
    """
    is_chain = len(sides) > 1
    if (
        2 * len(sides) > TRANSACTION_GROUPS_MAX
        or _has_variable_leg(rows)
        or (is_chain and max(rows[KIND_BYTE::RECORD_BYTES]) > _RESERVE)
    ):
        return None
    transaction = build_transaction(rows, TransactionPlan(sides, sides[-1].credit))
    return order_groups(transaction) if is_chain else transaction


def may_have_earlier_route(context: BatchContext, chain: PlannedTransaction, *, misses_original: bool = False) -> bool:
    """Return whether a cross-group chain must look for an attempt from before a cutover, or with other legs.

    A withdrawn attempt can continue only under its own coordinator (`engine.core.cross_group.withdrawal`).

    If the cutover has separated the chain's anchors, only their two groups know an attempt that ran on buckets. A third
    group could refuse the retry, and a fourth could log that refusal as its coordinator. A chain with a missing
    original can be refused by the coordinator alone.
    """
    if context.origin.plan_flags & _REPLANNED:
        return True
    if len(chain.groups) > context.network.unqueried_groups_max and chain.leg_count > 1:
        return True
    if len(chain.groups) < _SEPARATED_GROUPS_MIN - misses_original or context.origin.sent_as.placement_epoch <= 1:
        return False
    accounts = [account for summary in LEG_SUMMARY.iter_unpack(chain.rows) for account in summary[:2]]
    return bool(context.network.chain_routing) and not context.network.splits.map.has_none_of(accounts)


def may_have_other_payees(context: BatchContext) -> bool:
    """Return whether a batch holds a plan of a payment whose other plans can credit other accounts."""
    return bool(context.origin.plan_flags & _HOME_ROUTE)


def limit_unqueried_groups(context: BatchContext) -> int:
    """Return the most groups for which `may_have_earlier_route` is certainly false, whatever a chain's accounts."""
    network = context.network
    may_have_moved = context.origin.sent_as.placement_epoch > 1 and network.chain_routing and network.splits.map.splits
    return min(network.unqueried_groups_max, _SEPARATED_GROUPS_MIN - 1 if may_have_moved else TRANSACTION_GROUPS_MAX)


def build_driver(context: BatchContext, own: PlannedTransaction) -> TransactionDriver:
    """Return the driver of one of a batch's transactions."""
    driver = TransactionDriver(own, context.network.lanes, context.origin)
    if own.rows[KIND_BYTE] == _REVERSE and own.requested_amounts == (AMOUNT_ALL,):
        driver.revise_decision = partial(check_credit_limit, context.network.splits)
    return driver


def needs_other_legs(driver: TransactionDriver, doubted_digest: bytes = b"") -> bool:
    """Return whether a driver has withdrawn its plan for a reason that only the payment's server can examine.

    A resolved plan is first made again, because its own amounts may be the reason. See `engine.core.replanning`.
    """
    is_withheld = driver.origin.plan_flags & WITHHOLDING_FLAGS and driver.context.must_withdraw
    return bool(is_withheld and (not driver.own.plan.resolved or driver.own.digest == doubted_digest))


def _has_variable_leg(rows: bytes) -> bool:
    """Return whether a transaction is a balancing reservation, or a chain with a variable leg."""
    may_vary = len(rows) > RECORD_BYTES or rows[KIND_BYTE] == _RESERVE
    return may_vary and any(flags & _VARIABLE_FLAGS for flags in rows[KIND_BYTE + 1 :: RECORD_BYTES])


class PlanningSession:
    """Plans and drives one transaction whose plan depends on its originals or its accounts."""

    def __init__(
        self,
        context: BatchContext,
        recent: RecentIds | None,
        rows: range,
        planner: TransactionPlanner,
    ) -> None:
        """`rows` are the transaction's indexes in its batch."""
        self._context, self._recent, self._rows, self._planner = context, recent, rows, planner
        self._splits, self._deadline_s = context.network.splits, context.deadline_s
        self._has_read_flags = False

    async def drive(
        self, *, is_redirected: bool, replayed: bool | None
    ) -> tuple[TransactionDriver, TransactionState] | None:
        """Return the last driver and its decision, or None if the rows have their results. Raises `CallFailed`.

        `replayed` comes from an earlier driver of this request.
        """
        context, planner = self._context, self._planner
        if planner.original_ids and (is_redirected or planner.leg_count > 1):
            await planner.look_up_originals(context)
        for _ in range(PLAN_ATTEMPTS_MAX):
            await self._place_legs()
            driver = await self._create_driver(is_redirected)
            own, driver.is_begun = driver.own, replayed is False
            driver.replayed = driver.replayed if replayed is None else replayed
            if not driver.states and not own.is_cross_group and not is_redirected:
                is_redirected = await LocalDriver(context).post_chain(np.array(self._rows), own)
                if not is_redirected:
                    return None
                await planner.look_up_originals(context)
                continue
            try:
                if planner.original_ids and own.is_cross_group:
                    await self._ensure_buckets(own, own.groups if planner.moved_legs else own.participants)
                return driver, await drive_on_buckets(driver, planner, self._splits, self._deadline_s)
            except OriginalElsewhere as elsewhere:
                planner.record_originals(elsewhere.transaction)
            except RouteDoubted:
                context.posting.newly_logged.update(self._rows if driver.replayed is False else ())
                await self._splits.fetch_map(list_accounts(context.transfers[self._rows]), self._deadline_s)
                raise CallFailed(ROUTE_OUTDATED) from None
            except PlanWithdrawn:
                if needs_other_legs(driver, planner.doubted_digest):
                    context.posting.store_withdrawal(self._rows)
                    return None
                planner.doubted_digest, context.posting.has_retried_chain = driver.own.digest, True
            except CallFailed as error:
                raise CallFailed(driver.mark_in_doubt(error).fault) from error
            finally:
                if driver.may_be_on_record:
                    context.posting.mark_logged(self._rows)
        raise CallFailed(ORIGINAL_CHANGING)

    async def _place_legs(self) -> None:
        if self._planner.original_ids and self._context.network.chain_routing:
            await search_originals(self._context, self._context.transfers[self._rows], self._planner)
        await self._move_legs_to_original_buckets()

    async def _move_legs_to_original_buckets(self) -> None:
        """Move a chain's legs to the split-account buckets that its original transfers used.

        The move can remove home groups from the transaction. If such a group already has one of the chain's ids, from
        another transfer or an earlier attempt, the legs stay in their home groups. Raises `CallFailed`.
        """
        planner = self._planner
        planner.moved_legs = {}
        if planner.original_ids and planner.local_group is None and (accounts := planner.accounts_off_home()):
            planner.moved_legs = planner.place_with_dependents(await self._splits.fetch_map(accounts, self._deadline_s))
        if not planner.moved_legs or isinstance(own := planner.build_plan(), PlanFault):
            return
        dropped_groups = set(planner.sides.reshape(-1).tolist()).difference(own.groups)
        if (await find_id_conflicts(self._context, dict.fromkeys(self._rows, dropped_groups))).known_rows:
            planner.moved_legs = {}
        elif self._recent:
            self._recent.overwrite(self._context.transfers[self._rows], np.array(own.plan.sides, np.uint16))

    async def _ensure_buckets(self, own: PlannedTransaction, groups: Sequence[int]) -> None:
        """Create buckets in `groups` for the split accounts that this transaction uses outside their home groups.

        A dependent transfer can run on such a bucket because its original did. A group without its own bucket would
        conclude that the account has moved and that the plan is stale. Raises `CallFailed`.
        """
        span = slice(self._rows.start, self._rows.stop)
        if own.packed_sides == (homes := self._planner.sides).tobytes():
            return
        is_off_home = np.array([own.plan.sides[leg] for leg in list_caller_legs(own)], np.uint16) != homes
        ids = self._context.transfers[span, DEBIT : CREDIT + 2].reshape(-1, 2)[is_off_home.reshape(-1)]
        accounts = sorted({id_words.tobytes() for id_words in ids})
        newest_map = await self._splits.fetch_map(accounts, self._deadline_s)
        split_accounts = [account for account in accounts if account in newest_map]
        await asyncio.gather(
            *(self._splits.ensure_buckets(group, split_accounts, self._deadline_s) for group in groups)
        )

    async def _create_driver(self, is_redirected: bool) -> TransactionDriver:
        planner = self._planner
        transaction = planner.build_plan()
        if isinstance(transaction, PlanFault):
            return await self._find_earlier_driver(invalid(transaction, PLAN_FAULT_MESSAGES[transaction]))
        if transaction.plan.resolved:
            return await self._create_resolved_driver() or await self._create_driver(is_redirected)
        if transaction.is_cross_group and transaction.leg_count > 1 and planner.missing_leg is None:
            is_fixed, has_other_payees = bool(planner.original_ids), may_have_other_payees(self._context)
            chosen = await choose_coordinator(
                transaction, self._read_flags, is_fixed=is_fixed, has_other_payees=has_other_payees
            )
            if chosen is None:
                return await self._find_earlier_driver(ENTANGLED_AMOUNTS)
            transaction = chosen
        driver = build_driver(self._context, transaction)
        driver.mismatched_leg = planner.mismatched_leg
        if self._must_query_first(transaction):
            await query_groups(driver)
            driver = await self._keep_first_coordinator(driver)
        if planner.missing_leg is not None and (
            transaction.is_cross_group or (is_redirected and planner.local_group is None)
        ):
            if resolved := await planner.resolve_refusal(
                transaction.plan, self._splits.read_remaining, self._deadline_s
            ):
                driver = build_driver(self._context, resolved)
                await query_groups(driver)
            await refuse_missing_original(driver, planner.missing_leg)
        return driver

    async def _keep_first_coordinator(self, driver: TransactionDriver) -> TransactionDriver:
        """Return the driver to use after `driver` has queried its groups. Raises `CallFailed`.

        An earlier attempt may have been prepared before its original arrived, and so under another coordinator. Its
        ids stay bound to that coordinator, under which only a resolved plan can run
        (`tests/checker/interleavings/regressions/original-arrives-after-its-commit-was-prepared.txt`).
        """
        planner, own, driver.knows_attempts = self._planner, driver.own, True
        coordinators = {
            logged.transaction.coordinator
            for logged in driver.states.values()
            if logged.state in (State.RESERVED, State.RELEASED)
            and is_attempt_of(logged.transaction, own, may_be_replanned=driver.context.may_be_replanned)
        }
        is_bound_elsewhere = len(coordinators) == 1 and own.coordinator not in coordinators
        if not (is_bound_elsewhere and own.leg_count > 1 and planner.original_ids and planner.has_all_originals):
            return driver
        chain = await planner.resolve_under(coordinators.pop(), self._splits.read_remaining, self._deadline_s)
        if chain is None or not planner.has_all_originals:
            return driver
        driver = build_driver(self._context, chain)
        driver.mismatched_leg = planner.mismatched_leg
        await query_groups(driver)
        return driver

    async def _create_resolved_driver(self) -> TransactionDriver | None:
        """Return a driver of a resolved plan, or None if an original is missing."""
        planner = self._planner
        await planner.read_remaining_amounts(self._splits.read_remaining, self._deadline_s)
        if isinstance(transaction := planner.build_plan(), PlanFault) or not transaction.plan.resolved:
            return None
        driver = build_driver(self._context, transaction)
        driver.mismatched_leg = planner.mismatched_leg
        await query_groups(driver)
        if not driver.states and await choose_coordinator(transaction, self._read_flags, is_fixed=True) is None:
            raise CallFailed(ENTANGLED_AMOUNTS)
        return driver

    def _must_query_first(self, transaction: PlannedTransaction) -> bool:
        """Return whether a group might have a retry's earlier coordinator on record.

        The coordinator of variable legs depends on the accounts' limits, which can change between attempts. The
        coordinator of a chain with originals depends on whether those had arrived.
        """
        if may_have_earlier_route(self._context, transaction, misses_original=self._planner.missing_leg is not None):
            return True
        context, has_originals = self._context, bool(self._planner.original_ids) and transaction.leg_count > 1
        if has_originals and (context.expects_replays or context.posting.has_retried_chain):
            return transaction.is_cross_group
        may_have_changed = context.expects_replays or self._has_read_flags  # A retry need not state its attempt.
        may_vary = _has_variable_leg(transaction.rows) or may_have_other_payees(context)
        return transaction.is_cross_group and may_have_changed and may_vary

    async def _read_flags(self, accounts: Set[bytes]) -> dict[bytes, int]:
        homes, self._has_read_flags = self._planner.sides.tolist(), True
        legs = zip(LEG_SUMMARY.iter_unpack(self._planner.rows), homes, strict=True)
        ends = (end for summary, groups in legs for end in zip(summary[:2], groups, strict=True))
        return await read_account_flags(
            self._context, {account: group for account, group in ends if account in accounts}
        )

    async def _find_earlier_driver(self, fault: Fault) -> TransactionDriver:
        """Return a driver for an earlier attempt of a chain that cannot be planned now, or else raise `fault`.

        That attempt may have been planned when less was known, or before accounts moved or got limits.
        """
        if (attempt := await self._planner.find_earlier_attempt(self._context)) is None:
            raise CallFailed(fault)
        group, logged = attempt
        driver = build_driver(self._context, logged.transaction)
        driver.replayed, driver.states[group] = True, logged
        return driver
