"""The reference model of how one group validates, prepares and executes the transfers (legs) of a cross-group
transaction.
"""

import heapq
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Final, NamedTuple

from engine.core.accounts.velocity_limits import is_payment
from engine.core.cross_group.plan import LegGroups
from engine.core.cross_group.required_funds import LegAmounts, required_reservations
from engine.core.cross_group.states import State, TransactionState
from engine.core.formats.log_record import BUCKET_RULES, IN_DOUBT_RULES, MARK_RULES, MEASURED_STEP_RULES
from engine.core.formats.record_objects import Event
from engine.core.formats.records import AMOUNT_ALL, DEPENDENT_KINDS, AccountFlag, Flag, Kind, to_signed
from engine.core.model.rules import (
    BALANCE_BOUND,
    LIMIT_OUTCOMES,
    PREPARED_AMOUNT_MAX,
    SIDE_LIMIT_FLAGS,
    InDoubt,
    LedgerRules,
    Refusal,
    UndecidedAmounts,
    Underfunded,
    build_share_id,
)
from engine.core.model.state import NS_PER_S, LegPlacement, ModelAccount, RecordedChain, ReservationStart, StoredRecord
from engine.core.outcomes import Outcome, took_effect
from engine.core.scheme_options import (
    compute_returned_amount,
    find_funding_kind,
    is_forced_commit,
    is_recall,
    may_prevent,
    split_totals,
)

_END_OUTCOME_BY_KIND: Final = {
    Kind.COMMIT: Outcome.RESERVATION_ALREADY_COMMITTED,
    Kind.RELEASE: Outcome.RESERVATION_ALREADY_RELEASED,
}
_BALANCING: Final = Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT
AccountPair = tuple[bytes, bytes]
"""The ids of the debited and the credited account, as this group books them."""


class AmountRole(Enum):
    """A group's role in determining the amount of a cross-group transfer, such as a balancing transfer or a full
    reversal.
    """

    GIVEN = "the group moves the requested amount, or the amount that the other groups prepared"
    SECURES = "another group determines the amount, so this group prepares as much as it can"
    FINDS = "the group determines the amount, which the amounts that the other groups prepared must cover"


class StepLeg(NamedTuple):
    """One transfer (leg) of a cross-group transaction, as carried by a two-phase commit step."""

    event: Event
    """The transfer as the caller sent it."""
    side: LegGroups
    number: int
    amount: int
    returned: int = 0
    """The unused amount that this transfer frees from the reservation that it commits or releases."""
    original_coordinator: int | None = None
    """The coordinator of the original transfer if this is a resolved leg, whose amounts are part of the plan."""
    is_bounded: bool = False
    """Whether this participant knows only an upper bound of the amount (`engine.core.cross_group.bounded_legs`)."""
    groups_using_return: tuple[int, ...] = ()
    """The groups in which a later leg of the step can use the amount that this leg returns from its reservation."""

    @property
    def is_resolved(self) -> bool:
        """Whether this is a resolved leg (`engine.core.cross_group.resolved_plan`)."""
        return self.original_coordinator is not None


def build_transit_id(other_group: int, ledger: int) -> bytes:
    """Return the id of the transit account, which balances money moving to or from another group in one ledger."""
    return b"\xff" * 8 + (1).to_bytes(2, "little") + other_group.to_bytes(2, "little") + ledger.to_bytes(4, "little")


def is_share_transfer(event: Event, side: LegGroups) -> bool:
    """Return whether a transfer moves money between two groups' buckets of a split account.

    Such a transfer is between two internal share accounts. The group in each account's id must match the group given
    for that side of the transfer.
    """
    id_groups = [int.from_bytes(account_id[10:12], "little") for account_id in (event.debit, event.credit)]
    share_prefixes = [build_share_id(group, 0)[:12] for group in id_groups]
    return (
        [event.debit[:12], event.credit[:12]] == share_prefixes
        and id_groups == list(side)
        and side.debit != side.credit
    )


class LegRules(LedgerRules):
    """Extends the reference model's ledger rules with one group's handling of cross-group transfers (legs)."""

    states: dict[bytes, TransactionState]
    """The state of each cross-group transaction, by transaction id."""

    def find_leg_accounts(self, event: Event, side: LegGroups) -> tuple[bytes, bytes] | None:
        """Return the accounts on which this group books a cross-group transfer, as (debit, credit).

        A transit account stands in for an account of another group. Returns None if other groups own both accounts.
        """
        if self.group not in side:
            return None
        debit = event.debit if side.debit == self.group else build_transit_id(side.debit, event.ledger)
        return debit, event.credit if side.credit == self.group else build_transit_id(side.credit, event.ledger)

    def build_placement(self, leg: StepLeg, transaction_id: bytes, coordinator: int) -> LegPlacement:
        """Describe which transaction, groups and local accounts a cross-group transfer involves."""
        return LegPlacement(transaction_id, leg.side, coordinator, self.find_leg_accounts(leg.event, leg.side))

    def ensure_transit_account(self, other_group: int, ledger: int, position: int) -> bytes:
        """Return the id of a transit account, and create the account if it is missing and its ledger is known."""
        account_id = build_transit_id(other_group, ledger)
        if account_id not in self.accounts and ledger in self.ledgers:
            row = position - self.next_position
            creation_record = StoredRecord(
                Event(id=account_id), Outcome.ACCOUNT_CREATED, position, self.time + row, RecordedChain(), 0
            )
            self.accounts[account_id] = ModelAccount(ledger, 0, AccountFlag.TRANSIT, 0, creation_record)
        return account_id

    next_position: int

    # ---- Validation ----

    def is_usable_original(self, event: Event, original: StoredRecord) -> bool:
        """Return whether an original transfer can be committed, released or reversed.

        The result is False if the original's cross-group transaction was prepared and then aborted (state RELEASED). An
        original that is only prepared can be reversed, but not committed or released.
        """
        if original.placement is None or not took_effect(original.outcome):
            return took_effect(original.outcome)
        if original.placement.transaction_id not in self.states:
            return True  # The original is an earlier leg of the transaction being validated.
        state = self.states[original.placement.transaction_id].state
        return state not in (State.RELEASED, State.WITHDRAWN) and (
            state is not State.RESERVED or event.kind == Kind.REVERSE
        )

    def check_leg(self, leg: StepLeg, is_coordinator: bool) -> tuple[Refusal | None, int]:
        """Validate one transfer of a cross-group transaction, and return its first refusal (or None) and the amount to
        move.

        The coordinator always checks the original transfer, and every group checks the accounts that it owns.
        """
        accounts, amount_role = self.find_leg_accounts(leg.event, leg.side), self._find_amount_role(leg, is_coordinator)
        event = leg.event._replace(amount=leg.amount) if amount_role is AmountRole.GIVEN else leg.event
        local_event = event._replace(debit=accounts[0], credit=accounts[1]) if accounts else event
        refusal: Refusal | None = self.check_business_day(event)
        if refusal is None and accounts:
            refusal = self._check_leg_accounts(event, leg.side, is_coordinator)
        if refusal is None and event.kind in DEPENDENT_KINDS and (accounts or is_coordinator):
            refusal = self._check_leg_original(event, is_coordinator)
        if refusal is None and event.kind == Kind.ADJUST:
            return self._check_adjusting_leg(local_event._replace(amount=leg.event.amount), accounts, is_coordinator)
        if refusal is Outcome.FOLLOWED_MISSING and may_prevent(event):
            return self._prevent_reservation(event, is_coordinator), leg.amount
        if refusal is None and accounts and event.kind != Kind.RELEASE:
            refusal = (
                self.check_prevention(event)
                or self._check_account_status(local_event)
                or self._check_velocity_limits(local_event._replace(amount=leg.event.amount))
            )
        if refusal is None and is_recall(event):
            original = self.history[event.followed]
            amount = min(leg.amount, original.moved - (original.reversed if is_coordinator else 0))
            return self.check_recall(local_event, amount) if accounts else (None, amount)
        if refusal is None and accounts and amount_role is AmountRole.SECURES:
            local_event = local_event._replace(amount=leg.amount)
            refusal = self._check_buckets_can_prepare(local_event) or self._check_prepare_in_doubt(local_event)
            return refusal, self._compute_preparable_amount(local_event)
        if refusal is None and accounts and find_funding_kind(event) not in (Kind.COMMIT, Kind.RELEASE):
            refusal = self._check_balance_limits(local_event)
        amount = leg.amount if refusal else self._compute_leg_amount(local_event, accounts is not None, is_coordinator)
        may_exceed_prepared = amount_role is AmountRole.FINDS and refusal in (None, Outcome.CREDIT_LIMIT_EXCEEDED)
        if may_exceed_prepared and self.amount_to_move(local_event) > leg.amount:
            return self._choose_remote_refusal(leg), leg.amount
        return refusal, amount

    def _prevent_reservation(self, release: Event, is_coordinator: bool) -> Refusal:
        """Return the refusal of a RELEASE that prevents its missing reservation."""
        if is_coordinator:
            return Outcome.RESERVATION_PREVENTED
        original = self.history.get(release.followed)
        state = self.states[original.placement.transaction_id].state if original and original.placement else None
        return InDoubt(Outcome.AMOUNT_EXCEEDS_RESERVATION) if state is State.RESERVED else Outcome.FOLLOWED_MISSING

    def _check_adjusting_leg(
        self, local_event: Event, accounts: AccountPair | None, is_coordinator: bool
    ) -> tuple[Refusal | None, int]:
        """Validate an adjustment of an open reservation. A participant prepares only an increase."""
        if not is_coordinator and self._is_reservation_in_use(local_event.followed):
            return InDoubt(Outcome.AMOUNT_EXCEEDS_RESERVATION), 0
        increase = max(0, split_totals(local_event)[0] - self.history[local_event.followed].total)
        refusal = self._check_adjustment(local_event, has_local_side=accounts is not None)
        return refusal, self.amount_to_move(local_event) if is_coordinator else increase

    def _is_reservation_in_use(self, reservation_id: bytes) -> bool:
        """Return whether an open transaction may commit or release this reservation. `StepModel` overrides it."""
        return False

    def check_resolved_leg(self, leg: StepLeg) -> Refusal | None:
        """Validate a resolved leg, and return its first refusal or None.

        The original's coordinator validates the transfer as the caller sent it, and then compares the result with the
        plan. Every other group validates a transfer of the planned amount.
        """
        event, coordinates_original = leg.event, leg.original_coordinator == self.group
        takes_all = event.amount == AMOUNT_ALL
        if not coordinates_original and takes_all and event.kind == Kind.REVERSE and not leg.amount:
            return Outcome.AMOUNT_EXCEEDS_ORIGINAL
        amount = event.amount if coordinates_original else leg.amount
        refusal, actual_amount = self.check_leg(
            leg._replace(event=event._replace(amount=amount), amount=amount), coordinates_original
        )
        if refusal is not None:
            return Outcome.CHAIN_ABORTED if takes_all and refusal is Outcome.AMOUNT_EXCEEDS_RESERVATION else refusal
        is_current = actual_amount == leg.amount
        if event.kind != Kind.REVERSE and (coordinates_original or self.group in leg.side):
            left = compute_returned_amount(event, leg.amount, self.history[event.followed].open_amount)
            is_current &= left == leg.returned if coordinates_original else left >= leg.returned
        return None if is_current else Outcome.CHAIN_ABORTED

    def set_original_locks(self, legs: Iterable[StepLeg], *, is_locked: bool) -> None:
        """Lock or unlock the originals that this participant coordinates, for a transaction's resolved legs."""
        for original in (self.history[leg.event.followed] for leg in legs if leg.original_coordinator == self.group):
            original.is_locked = is_locked and (original.event.kind != Kind.RESERVE or original.is_open)
            if not is_locked and original.is_open and original.deadline is not None:
                position = (original.reservation_start or original).position
                heapq.heappush(self.deadlines, (original.deadline, position, original))

    def _coordinates_original(self, leg: StepLeg, coordinator: int) -> bool:
        """Return whether this group coordinates the original of a leg, given the coordinator of its transaction."""
        return (leg.original_coordinator if leg.is_resolved else coordinator) == self.group

    def check_bucket_covers(self, leg: StepLeg, reason: Outcome) -> Underfunded | None:
        """Check that this group's bucket of a split account covers a transfer plus any deficits of the other buckets.

        This applies to a transfer whose amount the router determined from the buckets' balances. `reason` selects the
        debit or the credit side.
        """
        accounts, by_credit = self.find_leg_accounts(leg.event, leg.side), reason is Outcome.CREDIT_LIMIT_EXCEEDED
        if (
            self.rules < MEASURED_STEP_RULES
            or accounts is None
            or not (bucket := self.accounts[accounts[by_credit]]).is_head
        ):
            return None
        if self.rules >= BUCKET_RULES and leg.event.kind == Kind.REVERSE:
            return None  # `_check_buckets_can_prepare` has checked it.
        available = self.available_to_credit(bucket) if by_credit else self.available_to_debit(bucket)
        return Underfunded(reason) if max(0, available) < leg.amount + leg.returned else None

    def _check_buckets_can_prepare(self, local_event: Event) -> Underfunded | None:
        """Check that a participant's limited buckets cover a transfer whose amount the coordinator determines.

        A bucket need not cover more than a marked account has.
        """
        if (
            self.rules < (BUCKET_RULES if local_event.kind == Kind.REVERSE else MARK_RULES)
            or local_event.flags & Flag.FORCE
        ):
            return None
        amount = self._amount_to_prepare_max(local_event)
        for side, account_id in enumerate(self._order_accounts(local_event)):
            account = self.accounts[account_id]
            if account.is_head and account.flags & SIDE_LIMIT_FLAGS[side]:
                amount = self._cap_at_whole_available(account_id, side, amount)
                if max(0, self.local_available(account, side)) < amount:
                    return Underfunded(LIMIT_OUTCOMES[side])
        return None

    def _cap_at_whole_available(self, account_id: bytes, side: int, amount: int) -> int:
        available = self.whole_available(account_id, side)
        return amount if available is None else min(amount, max(0, available))

    def has_outdated_route(self, leg: StepLeg) -> bool:
        """Return whether a single transfer reached this participant only because its router does not know of a split.

        A router that knows of the split runs the transfer in one group, unless it follows an original transfer that
        ran here. Before format version 12, a balancing transfer was exempt too.
        """
        event = leg.event
        if self.rules < (MARK_RULES if event.flags & _BALANCING else BUCKET_RULES):
            return False
        accounts = (self.accounts.get(account_id) for account_id in self.find_leg_accounts(event, leg.side) or ())
        has_bucket = any(account is not None and account.is_head for account in accounts)
        return has_bucket and not (event.kind in DEPENDENT_KINDS and event.followed in self.history)

    def _find_amount_role(self, leg: StepLeg, is_coordinator: bool) -> AmountRole:
        """Return whether a cross-group transfer's amount is fixed, determined by this group or determined by another
        group.
        """
        event, side = leg.event, leg.side
        if self.is_full_reversal(event) and not is_recall(event):
            return AmountRole.FINDS if is_coordinator else AmountRole.SECURES
        by_credit = event.kind <= Kind.RESERVE and event.flags & _BALANCING == Flag.BALANCING_CREDIT
        if not by_credit or self.rules < IN_DOUBT_RULES or side.debit == side.credit:
            return AmountRole.GIVEN
        if side.credit == self.group:
            return AmountRole.FINDS if is_coordinator or self.rules < MEASURED_STEP_RULES else AmountRole.GIVEN
        return AmountRole.SECURES if side.debit == self.group and not is_coordinator else AmountRole.GIVEN

    def _compute_preparable_amount(self, local_event: Event) -> int:
        """Return the largest amount that this group can reserve for a cross-group transfer in the prepare phase.

        A balance limit caps the amount instead of refusing the transfer.
        """
        amount = self._amount_to_prepare_max(local_event)
        for side, account_id in enumerate(self._order_accounts(local_event)):
            if self.accounts[account_id].flags & SIDE_LIMIT_FLAGS[side] and not local_event.flags & Flag.FORCE:
                amount = self._cap_at_whole_available(account_id, side, amount)
        for side, account_id in enumerate(self._order_accounts(local_event)):
            account = self.accounts[account_id]
            if account.flags & AccountFlag.TRANSIT:
                continue
            is_limited = account.limits_side(side) and not local_event.flags & Flag.FORCE
            headroom = BALANCE_BOUND - 1 - (account.credits if side else account.debits).used
            if is_limited:
                amount = min(amount, max(0, self.local_available(account, side)))
            if amount > headroom:
                amount = headroom if is_limited else min(headroom, PREPARED_AMOUNT_MAX)
        return amount

    def _check_prepare_in_doubt(self, local_event: Event) -> InDoubt | None:
        """Return a provisional refusal (`InDoubt`) if undecided transactions could change how much this group can
        reserve.

        Otherwise return None.
        """
        for side, account_id in enumerate(self._order_accounts(local_event)):
            account = self.accounts[account_id]
            is_limited = account.limits_side(side) and not local_event.flags & Flag.FORCE
            is_insufficient = max(0, self.local_available(account, side)) < self._amount_to_prepare_max(local_event)
            if is_limited and is_insufficient and any(self.sum_undecided(account_id)):
                return InDoubt(LIMIT_OUTCOMES[side])
        return None

    def _order_accounts(self, local_event: Event) -> AccountPair:
        """Return the debited and the credited account, which a REVERSE swaps."""
        return (
            (local_event.credit, local_event.debit)
            if local_event.kind == Kind.REVERSE
            else (local_event.debit, local_event.credit)
        )

    def _amount_to_prepare_max(self, local_event: Event) -> int:
        """Return the most that a transfer can move. For a full reversal, the router may have measured that amount."""
        if local_event.kind != Kind.REVERSE:
            return local_event.amount
        original_amount = self.history[local_event.followed].moved
        return min(original_amount, local_event.amount) if self.rules >= BUCKET_RULES else original_amount

    def _choose_remote_refusal(self, leg: StepLeg) -> Outcome:
        """Return the refusal reason for a cross-group transfer whose amount exceeds what the other group could
        reserve.
        """
        debited_group = leg.side.credit if leg.event.kind == Kind.REVERSE else leg.side.debit
        return Outcome.CREDIT_LIMIT_EXCEEDED if debited_group == self.group else Outcome.INSUFFICIENT_FUNDS

    def _compute_leg_amount(self, local_event: Event, has_local_side: bool, is_coordinator: bool) -> int:
        """Return the amount that a cross-group transfer moves.

        Only the coordinator can resolve a request to commit or reverse the whole remaining amount.
        """
        if local_event.kind == Kind.COMMIT or self.is_full_reversal(local_event):
            return self.amount_to_move(local_event) if is_coordinator else local_event.amount
        return self.amount_to_move(local_event) if has_local_side else local_event.amount

    def _check_leg_accounts(self, event: Event, side: LegGroups, is_coordinator: bool) -> Outcome | None:
        """Check a leg's ledger and its accounts in this group.

        A missing original transfer takes precedence, but only the coordinator can be sure that it is missing. A
        participant therefore reports a problem with its accounts first.
        """
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        is_original_missing = event.kind in DEPENDENT_KINDS and self._is_original_missing(event)
        if is_original_missing and (is_coordinator or self.rules < IN_DOUBT_RULES):
            return Outcome.FOLLOWED_MISSING
        is_local = [group == self.group for group in side]
        refusal = self._check_account_placement(
            event, is_local, is_share_transfer=is_share_transfer(event, side), is_original_missing=is_original_missing
        )
        return refusal or (Outcome.FOLLOWED_MISSING if is_original_missing else None)

    def _check_leg_original(self, event: Event, is_coordinator: bool) -> Outcome | InDoubt | None:
        """Check a cross-group commit, release or reversal against its original transfer.

        A participant can refuse safely, because the original's remaining amount is never larger in the coordinator than
        in the participant.
        """
        if self._is_original_missing(event):
            return Outcome.FOLLOWED_MISSING
        if event.kind == Kind.REVERSE and not is_coordinator:
            original = self.history[event.followed]
            is_empty = (self.is_full_reversal(event) or is_recall(event)) and original.moved == 0
            return self._explain_mismatch(event, original) or (Outcome.AMOUNT_EXCEEDS_ORIGINAL if is_empty else None)
        refusal = self._check_original(event)
        # Only the coordinator knows whether a reservation has expired before it was committed.
        is_unknown = is_forced_commit(event) and not is_coordinator and refusal in _END_OUTCOME_BY_KIND.values()
        return None if is_unknown else refusal

    @contextmanager
    def tentatively(self, legs: Iterable[StepLeg]) -> Iterator[None]:
        """Return a context that, on exit, undoes all changes to the legs' accounts and original transfers."""
        account_ids = {
            account_id
            for leg in legs
            for account_id in self.find_leg_accounts(leg.event, leg.side) or ()
            if account_id in self.accounts
        }
        originals = [self.history[leg.event.followed] for leg in legs if leg.event.followed in self.history]
        accounts, copies = self.copy_accounts(account_ids), [original.copy() for original in originals]
        yield
        self.chain_totals.clear()
        self.accounts.update(accounts)
        for original, copy in zip(originals, copies, strict=True):
            vars(original).update(vars(copy))
        for tentative_record in self._tentative_legs:
            del self.history[tentative_record.event.id]
        self._tentative_legs = []

    _tentative_legs: tuple[StoredRecord, ...] | list[StoredRecord] = ()
    """The legs executed tentatively so far, which later legs of the same transaction can refer to."""

    def execute_tentatively(self, leg: StepLeg, transaction_id: bytes, coordinator: int) -> None:
        """Execute a leg tentatively, so that later legs of the transaction are validated against its effects."""
        accounts, kind, is_coordinator = (
            self.find_leg_accounts(leg.event, leg.side),
            leg.event.kind,
            self._coordinates_original(leg, coordinator),
        )
        if is_payment(leg.event):
            self.add_velocity_usage(accounts, leg.amount)
        self.add_to_chain_totals(leg.event, accounts, leg.amount)
        if self.rules >= IN_DOUBT_RULES:
            tentative_record = StoredRecord(leg.event, Outcome.POSTED, 0, self.time, RecordedChain(), leg.amount)
            tentative_record.placement = self.build_placement(leg, transaction_id, coordinator)
            self.history[leg.event.id] = tentative_record
            self._tentative_legs = [*self._tentative_legs, tentative_record]
            if kind == Kind.RESERVE and (accounts or is_coordinator):
                tentative_record.reservation_start = self.build_reservation_start(leg, 0, self.time, self.time)
                self._adjust_reservation(tentative_record, leg.amount)
                return
        if accounts is None and not is_coordinator:
            return
        if (kind == Kind.RESERVE or leg.is_bounded) and accounts:
            self.accounts[accounts[0]].debits.reserved += leg.amount
            self.accounts[accounts[1]].credits.reserved += leg.amount
        elif kind == Kind.COMMIT and leg.amount == AMOUNT_ALL:
            self._settle_original(leg._replace(amount=0), accounts, True)
        elif kind != Kind.RESERVE:
            self._execute_non_reserve(leg, accounts, is_coordinator or not leg.is_resolved)

    # ---- Execution ----

    def execute_leg(
        self, leg: StepLeg, record: StoredRecord | None, placement: LegPlacement, start: ReservationStart
    ) -> int:
        """Apply one transfer of a decided cross-group transaction, and return the unused amount that it freed from a
        reservation.

        If the transfer is a RESERVE, `record` is its first stored record.
        """
        is_coordinator = self._coordinates_original(leg, placement.coordinator)
        if placement.accounts is None and not is_coordinator:
            return leg.returned
        if is_coordinator and is_payment(leg.event):  # Participants counted the payment when they prepared it.
            self.add_velocity_usage(placement.accounts, leg.amount)
        if record is None or leg.event.kind != Kind.RESERVE:
            returned_amount = self._execute_non_reserve(leg, placement.accounts, is_coordinator)
            if leg.event.kind in (Kind.POST, Kind.REVERSE):
                for account_id in placement.accounts or ():
                    self.accounts[account_id].net_share_counters()
            return returned_amount
        is_late = not is_coordinator and self.has_day_ended(placement.accounts, record.timestamp)
        record.reservation_start = start._replace(timestamp=record.timestamp) if is_late else start
        self._adjust_reservation(record, leg.amount)
        if is_coordinator and start.deadline is not None:
            heapq.heappush(self.deadlines, (start.deadline, start.position, record))
        elif start.deadline is not None:
            self.remote_reservations.append(record)
        return 0

    def _execute_non_reserve(self, leg: StepLeg, accounts: AccountPair | None, is_coordinator: bool) -> int:
        if leg.event.kind in (Kind.COMMIT, Kind.RELEASE):
            return self._settle_original(leg, accounts, is_coordinator) if accounts or is_coordinator else 0
        if accounts:
            debited_id, credited_id = reversed(accounts) if leg.event.kind == Kind.REVERSE else accounts
            self._post(debited_id, credited_id, leg.amount)
        if leg.event.kind == Kind.REVERSE and leg.event.followed in self.history:
            self.history[leg.event.followed].reversed += leg.amount if is_coordinator else 0
            self.refund_velocity_usage(accounts, self.history[leg.event.followed], leg.amount)
        return 0

    def _settle_original(self, leg: StepLeg, accounts: AccountPair | None, is_coordinator: bool) -> int:
        """Commit or release a reservation, and return the amount returned from it.

        In a participant, the coordinator's decisions on one reservation can arrive in any order.
        """
        original, kind = self.history.get(leg.event.followed), leg.event.kind
        if original is None:
            return leg.returned
        keeps_remaining, returned_amount = bool(leg.event.flags & Flag.KEEP_REST and kind == Kind.COMMIT), leg.returned
        if is_coordinator:
            returned_amount = compute_returned_amount(leg.event, leg.amount, original.open_amount)
        if accounts:
            self._post(*accounts, leg.amount)
        if (is_forced := is_forced_commit(leg.event)) and not returned_amount and original.remaining:
            return 0  # The coordinator has ended the reservation, and its report is still to come.
        self._adjust_reservation(original, -(returned_amount + (0 if is_forced else leg.amount)))
        self.add_returned_amount(original.accounts, returned_amount)
        self.refund_velocity_usage(original.accounts, original, returned_amount)
        if original.ended is None and not (keeps_remaining and original.remaining):
            original.ended = _END_OUTCOME_BY_KIND[Kind(kind)]
        return returned_amount

    def build_reservation_start(self, leg: StepLeg, position: int, timestamp: int, since_ns: int) -> ReservationStart:
        """Return the start and the deadline of the reservation that a RESERVE leg opens in this group."""
        timeout_s = leg.event.timeout_s
        return ReservationStart(position, timestamp, since_ns + timeout_s * NS_PER_S if timeout_s else None, leg.amount)

    # ---- Preparing ----

    def adjust_prepared_needs(
        self, legs: Iterable[StepLeg], coordinator: int, sign: int, position: int, *, uses_peak_need: bool
    ) -> None:
        """Reserve (`sign` +1) or free (-1) the amounts that a transaction needs on this group's accounts."""
        imbalance_by_ledger: dict[int, int] = {}
        for account_id, (debits, credits) in self.compute_required_funds(legs, uses_peak_need).items():
            account = self.accounts[account_id]
            account.debits.reserved += sign * debits
            account.credits.reserved += sign * credits
            self._adjust_in_doubt(account_id, sign * debits, sign * credits)
            imbalance_by_ledger[account.ledger] = imbalance_by_ledger.get(account.ledger, 0) + debits - credits
        for ledger, amount in ((ledger_number, to_signed(net)) for ledger_number, net in imbalance_by_ledger.items()):
            if amount:  # A reservation spends money that an earlier leg provides.
                account_id = self.ensure_transit_account(coordinator, ledger, position)
                transit = self.accounts[account_id]
                self._adjust_in_doubt(account_id, sign * max(-amount, 0), sign * max(amount, 0))
                transit.debits.reserved += sign * max(-amount, 0)
                transit.credits.reserved += sign * max(amount, 0)

    def _adjust_in_doubt(self, account_id: bytes, debits: int, credits_: int) -> None:
        old_amounts = self.in_doubt.get(account_id, UndecidedAmounts())
        self.in_doubt[account_id] = UndecidedAmounts(old_amounts.debits + debits, old_amounts.credits + credits_)

    def compute_required_funds(self, legs: Iterable[StepLeg], uses_peak_need: bool) -> dict[bytes, tuple[int, int]]:
        """Return the debits and credits that preparing a cross-group transaction must reserve here, by account id."""
        legs_with_accounts = ((leg, self.find_leg_accounts(leg.event, leg.side)) for leg in legs)
        local_legs = [
            (leg, leg.event._replace(debit=accounts[0], credit=accounts[1]))
            for leg, accounts in legs_with_accounts
            if accounts is not None
        ]
        movements = [
            (
                LegAmounts(Kind.RESERVE, leg.amount, 0)
                if leg.is_bounded
                else LegAmounts(find_funding_kind(event), leg.amount, leg.returned),
                *self._order_accounts(event),
            )
            for leg, event in local_legs
        ]
        if any(leg.number or leg.event.flags & Flag.LINKED for leg, _ in local_legs):
            find = self._find_reserving_account
            movements = [(amounts, find(debited), find(credited)) for amounts, debited, credited in movements]
        return required_reservations(movements, each=uses_peak_need)

    def has_move_leg(self, legs: Iterable[StepLeg]) -> bool:
        """Return whether this group books one of a chain's legs on a share account."""
        account_ids = (account for leg in legs for account in self.find_leg_accounts(leg.event, leg.side) or ())
        return any(self.accounts[account_id].flags & AccountFlag.SHARE for account_id in account_ids)

    def _find_reserving_account(self, account_id: bytes) -> bytes:
        """Return the account that reserves for a leg of a chain. A bucket's head reserves for its share account too."""
        account = self.accounts[account_id]
        return account.partner if account.flags & AccountFlag.SHARE else account_id
