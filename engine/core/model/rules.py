"""The reference model of validating and executing one transfer or account command (docs/concepts/).

`LedgerRules` holds the state of one group. `engine.core.model.model` adds log records, chains and retries.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from engine.core.accounts.controls import (
    BUCKET_BLOCK_SHIFT,
    COPIED_BLOCK_SHIFT,
    CREDITS_BLOCKED,
    DEBITS_BLOCKED,
    NO_CONTROLS,
    decode_control_changes,
)
from engine.core.accounts.limit_zones import SELECT_BUSINESS_DAYS, LimitZones, default_zone, find_zone_period_ends
from engine.core.accounts.velocity_limits import (
    NO_LIMIT,
    VELOCITY_FLAGS,
    ZONE_FLAGS,
    ZONE_SHIFT,
    PeriodUsage,
    VelocityLimit,
    decode_limits,
    decode_zone_number,
    is_payment,
    sets_controls,
)
from engine.core.business_days import CalendarState, DayEnds, find_day_start, find_month_end, find_period_ends
from engine.core.conditions import is_condition, is_met
from engine.core.formats.log_record import (
    FORMAT_VERSION,
    IN_DOUBT_RULES,
    ISOLATION_RULES,
    MARK_RULES,
    PAYMENT_RULES,
    ROUTE_RULES,
)
from engine.core.formats.record_objects import Event
from engine.core.formats.records import (
    AMOUNT_ALL,
    BALANCE_BITS,
    DEPENDENT_KINDS,
    RECORD_WORDS,
    VARIABLE_FLAGS,
    AccountFlag,
    Flag,
    Kind,
    to_signed,
)
from engine.core.kernel.arrays import CEILING, FLOOR, SETTLING, TESTED
from engine.core.model.state import NS_PER_S, ModelAccount, StoredRecord
from engine.core.outcomes import Outcome, took_effect
from engine.core.placement import compute_account_slot
from engine.core.scheme_options import (
    PREVENTING_OUTCOMES,
    compute_returned_amount,
    encode_reversed_total,
    find_funding_kind,
    is_forced_commit,
    is_recall,
    may_prevent,
    split_totals,
)
from engine.core.settings import Settings
from engine.core.split.buckets import BUCKET_COPIED_FLAGS, PAUSED_FLAG, PAUSING_FLAG
from engine.core.split.marks import AccountMark, ResolvedMark, resolve_mark
from engine.core.split.pools import AccountCounters, BucketBalances

BALANCE_BOUND: Final = 1 << BALANCE_BITS
LIMIT_FLAGS: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
_U128: Final = 1 << 128
PREPARED_AMOUNT_MAX: Final = 1 << 110
"""The fallback amount that two-phase commit reserves on an account without a balance limit.

It applies if reserving the requested amount would overflow the account's counters.
"""
STATUS_FLAGS: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
_DEBIT_REFUSALS: Final = (Outcome.DEBIT_ACCOUNT_UNKNOWN, Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER)
_CREDIT_REFUSALS: Final = (Outcome.CREDIT_ACCOUNT_UNKNOWN, Outcome.CREDIT_ACCOUNT_OF_ANOTHER_LEDGER)
_BALANCING_FLAGS: Final = (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)
SIDE_LIMIT_FLAGS: Final = (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
LIMIT_OUTCOMES: Final = (Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED)
_VELOCITY_OUTCOMES: Final = (
    (Outcome.DEBIT_PAYMENT_MAX_EXCEEDED, Outcome.DEBIT_DAY_MAX_EXCEEDED, Outcome.DEBIT_MONTH_MAX_EXCEEDED),
    (Outcome.CREDIT_PAYMENT_MAX_EXCEEDED, Outcome.CREDIT_DAY_MAX_EXCEEDED, Outcome.CREDIT_MONTH_MAX_EXCEEDED),
)


def is_internal_account(account_id: bytes) -> bool:
    """Return whether an id belongs to an internal account, such as a transit account, which callers cannot use."""
    return account_id[:8] == b"\xff" * 8


def build_share_id(group: int, row: int) -> bytes:
    """Return the id of the share account at index `row` of a group's account table.

    A share account is the internal account that books money moved between the buckets of a split account.
    """
    return b"\xff" * 8 + (2).to_bytes(2, "little") + group.to_bytes(2, "little") + row.to_bytes(4, "little")


class Underfunded(NamedTuple):
    """A provisional refusal: this group's bucket of a split account cannot cover the amount, but other buckets may."""

    reason: Outcome
    """The outcome with which to refuse the transfer if all buckets of the split account together prove insufficient."""


class BalancingSide(NamedTuple):
    """An account side whose available balance caps the amount of a balancing transfer."""

    account: ModelAccount
    available: int
    """The available balance on this side, or 0 if it is overdrawn."""
    used: int
    reason: Outcome
    """The outcome that an amount above the available balance would get."""
    is_complete: bool = True
    """False if `available` is only the part of a split account's balance that the local bucket is sure of."""


class InDoubt(NamedTuple):
    """A provisional refusal, whose reason may no longer apply after other groups decide their open transactions."""

    reason: Outcome


class UndecidedAmounts(NamedTuple):
    """The part of an account's reserved debits and credits that other groups may still post or return."""

    debits: int = 0
    credits: int = 0


Refusal = Outcome | Underfunded | InDoubt


class LedgerRules:
    """The accounts, history and settings of one group, with the rules for validating and executing one record."""

    def __init__(self, group: int) -> None:
        """Create an empty group without settings."""
        self.group = group
        self.settings: Settings | None = None
        self.slot_owners: list[int] = []
        self.pinned_homes: Mapping[bytes, int] = {}
        self.ledgers: set[int] = set()
        self.accounts: dict[bytes, ModelAccount] = {}
        self.history: dict[bytes, StoredRecord] = {}
        self.bound_ids: dict[bytes, StoredRecord] = {}
        """The legs of the prepares that earlier log records have withdrawn, by id, while no record owns that id."""
        self.preventions: dict[bytes, frozenset[tuple[bytes, bytes]]] = {}
        """The debit and credit accounts between which a reservation is prevented, by the reservation's id."""
        self.deadlines: list[tuple[int, int, StoredRecord]] = []
        self.time = 0
        """The time of the log record that is being applied, in nanoseconds."""
        self.rules = FORMAT_VERSION
        """The format version of the current log record, which selects the rules."""
        self.in_doubt: dict[bytes, UndecidedAmounts] = {}
        """The amounts that undecided cross-group transactions have prepared, by account id."""
        self.locks = Counter[tuple[bytes, int]]()
        """The number of locks by account id and column (`engine.core.cross_group.balance_locks`). No count is zero."""
        self.remote_reservations: list[StoredRecord] = []
        """The reservations that another group expires. The list may include some that have already ended."""
        self.day_ends: DayEnds | None = None
        self.zones: LimitZones = ()
        self.velocity_account_count = 0
        """The number of accounts that have ever had velocity limits."""
        self.chain_totals = Counter[tuple[bytes, int]]()
        """What the earlier legs of the chain that is being validated have paid, by account id and side."""
        self.marks: dict[bytes, ResolvedMark] = {}
        """The marks of split accounts in the current log record, by account id."""

    def set_marks(self, marks: Iterable[AccountMark]) -> None:
        """Adopt the marks of the log record that is applied next. They stay in force until the next call."""
        self.marks = {}
        for mark in marks:
            if (head := self.accounts.get(mark.account)) is not None and head.is_head:
                counters, returned_total = AccountCounters(*head.counters), self.accounts[head.partner].returned_total
                bucket = BucketBalances(
                    self.group, head.flags, counters, overdraft=head.overdraft, given_back=returned_total
                )
                self.marks[mark.account] = resolve_mark(mark, bucket)

    # ---- Validation ----

    def check_transfer(self, event: Event) -> Refusal | None:
        """Return the first reason to refuse a record, in the order of `outcomes.PRECEDENCE`, or None to accept it."""
        if event.kind == Kind.UPDATE_ACCOUNT:
            return self._check_update_with_doubt(event)
        refusal: Refusal | None = self.check_business_day(event) or self._check_accounts(event)
        if refusal is None and event.kind in DEPENDENT_KINDS:
            refusal = self._check_original(event)
        if refusal is None and event.kind == Kind.ADJUST:
            return self._check_adjustment(event)
        if refusal is Outcome.FOLLOWED_MISSING and may_prevent(event):
            return Outcome.RESERVATION_PREVENTED
        if refusal is None and event.kind != Kind.RELEASE:
            refusal = (
                self.check_prevention(event) or self._check_account_status(event) or self._check_velocity_limits(event)
            )
        if refusal is None and is_recall(event):
            return self.check_recall(event, self._cap_at_unreversed(event))[0]
        if refusal is None and find_funding_kind(event) not in (Kind.COMMIT, Kind.RELEASE):
            refusal = self._check_balance_limits(event)
        return refusal

    def check_prevention(self, event: Event) -> Outcome | None:
        """Refuse a RESERVE that a RELEASE has overtaken."""
        is_prevented = event.kind == Kind.RESERVE and (event.debit, event.credit) in self.preventions.get(event.id, ())
        return Outcome.RESERVATION_ALREADY_RELEASED if is_prevented else None

    def record_prevention(self, record: StoredRecord) -> None:
        """Remember the reservation that a stored record prevents, if there is one."""
        if record.outcome in PREVENTING_OUTCOMES and may_prevent(event := record.event):
            earlier_accounts = self.preventions.get(event.followed, frozenset())
            self.preventions[event.followed] = earlier_accounts | {(event.debit, event.credit)}

    def check_recall(self, event: Event, amount: int) -> tuple[Refusal | None, int]:
        """Cap a recall of `amount` at what the local accounts allow. Return its refusal or None, and its amount."""
        for side, account_id in enumerate((event.credit, event.debit)):
            account, available, used, reason, is_complete = self._describe_balancing_side(account_id, side)
            if account.flags & AccountFlag.TRANSIT:
                continue
            if available < amount and (side == 0 or (account.limits_side(side) and not event.flags & Flag.FORCE)):
                if not is_complete:
                    return Underfunded(reason), amount
                if any(self.sum_undecided(account_id)):
                    return InDoubt(reason), amount
                amount = available
            amount = min(amount, BALANCE_BOUND - 1 - used)
        return self._check_balance_limits(event._replace(amount=amount, flags=event.flags & Flag.FORCE)), amount

    def _cap_at_unreversed(self, reversal: Event) -> int:
        original = self.history[reversal.followed]
        return min(reversal.amount, original.moved - original.reversed)

    def check_locks(self, event: Event, amount: int) -> InDoubt | None:
        """Return a provisional refusal if an otherwise accepted request, which would move `amount`, must wait."""
        if not self.locks or (event.kind <= Kind.RESERVE and not amount):
            return None
        if event.kind == Kind.UPDATE_ACCOUNT:
            sets_max = decode_control_changes(event).balance_max is not None
            changes_limit = sets_max or event.amount != self.accounts[event.debit].overdraft
            is_locked = any(self.locks[event.debit, column] for column in range(SETTLING))
            return InDoubt(Outcome.DEBIT_ACCOUNT_OVERFLOW) if is_locked and changes_limit else None
        if (self.accounts[event.debit].flags | self.accounts[event.credit].flags) & AccountFlag.SHARE:
            return None
        is_settling = event.kind in (Kind.COMMIT, Kind.RELEASE) or (
            event.kind == Kind.ADJUST and to_signed(amount) <= 0
        )
        for field, account_id in enumerate((event.debit, event.credit)):
            side = field ^ (event.kind == Kind.REVERSE)
            columns = [CEILING + 1 - side, TESTED + side]
            if self.rules < PAYMENT_RULES or (is_settling and side == 0):
                columns.append(TESTED + 1 - side)
            if is_settling:
                columns.append(CEILING + side)
            takes_funds = not is_settling or is_forced_commit(event)
            if takes_funds and amount > max(0, self.local_available(self.accounts[account_id], side)):
                columns.append(FLOOR + side)
            if any(self.locks[account_id, column] for column in columns):
                return InDoubt(Outcome.CREDIT_ACCOUNT_OVERFLOW if field else Outcome.DEBIT_ACCOUNT_OVERFLOW)
        return None

    def check_business_day(self, event: Event) -> Outcome | None:
        """Refuse a transfer that is dated in a locked period, or in a closed business day without the LATE flag."""
        if self.settings is None or not event.effective_at:
            return None
        if self.settings.books.lock.through.covers(event.effective_at):
            return Outcome.PERIOD_LOCKED
        is_closed = self.settings.days.last_closed.covers(event.effective_at)
        return Outcome.DAY_CLOSED if is_closed and not event.flags & Flag.LATE else None

    def has_remote_home(self, account_id: bytes) -> bool:
        """Return whether an account's home is another group: the owner of its slot, unless a cutover has pinned it.

        The result is always False for internal accounts.
        """
        settings = self.settings
        if is_internal_account(account_id):
            return False
        if settings is None:
            return True
        slot = compute_account_slot(account_id, settings.hash_seed, settings.placement_hash)
        return self.pinned_homes.get(account_id, self.slot_owners[slot]) != self.group

    def is_remote(self, account_id: bytes) -> bool:
        """Return whether an account belongs to another group, and is not a split account of which this group has a
        bucket.
        """
        account = self.accounts.get(account_id)
        return self.has_remote_home(account_id) and not (account is not None and account.is_head)

    def _check_accounts(self, event: Event) -> Outcome | None:
        """Check that a transfer's ledger, original transfer and accounts exist in this group."""
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        if event.kind in DEPENDENT_KINDS and self._is_original_missing(event):
            return Outcome.FOLLOWED_MISSING
        return self._check_account_placement(event, (True, True))

    def _check_account_placement(
        self,
        event: Event,
        is_local: Sequence[bool],
        *,
        is_share_transfer: bool = False,
        is_original_missing: bool = False,
    ) -> Outcome | None:
        """Check that a transfer's debit and credit accounts exist in this group, skipping any not marked in `is_local`.

        `is_share_transfer` allows internal accounts. A commit, release or reversal is routed to its original's groups,
        so an account that belongs to another group is reported as differing from the original's account.
        """
        both_sides = ((event.debit, *_DEBIT_REFUSALS), (event.credit, *_CREDIT_REFUSALS))
        sides = [side for side, is_side_local in zip(both_sides, is_local, strict=True) if is_side_local]
        if any(
            is_internal_account(account_id) and not (is_share_transfer and account_id in self.accounts)
            for account_id, _, _ in sides
        ):
            return Outcome.ACCOUNT_ID_RESERVED
        foreign_sides = [side for side in sides if self.is_remote(side[0])]
        if foreign_sides and (event.kind not in DEPENDENT_KINDS or self.rules < IN_DOUBT_RULES):
            return Outcome.ACCOUNT_IN_ANOTHER_GROUP
        refusal = self._check_accounts_exist([side for side in sides if side not in foreign_sides], event.ledger)
        if refusal is not None or not foreign_sides or is_original_missing:
            return refusal
        return self._explain_mismatch(event, self.history[event.followed]) or Outcome.ACCOUNT_IN_ANOTHER_GROUP

    def _check_accounts_exist(self, sides: Sequence[tuple[bytes, Outcome, Outcome]], ledger: int) -> Outcome | None:
        """Check that these accounts exist and belong to the ledger."""
        for account_id, unknown, _ in sides:
            if account_id not in self.accounts:
                return unknown
        for account_id, _, other_ledger in sides:
            if self.accounts[account_id].ledger != ledger:
                return other_ledger
        return None

    def _is_original_missing(self, event: Event) -> bool:
        """Return whether the transfer that a commit, release or reversal refers to is unknown or never took effect.

        This is checked before account ownership, because a transfer without an original may be routed to any group.
        """
        original = self.history.get(event.followed)
        return original is None or not self.is_usable_original(event, original)

    def is_usable_original(self, event: Event, original: StoredRecord) -> bool:
        """Return whether an original transfer took effect, so that it can be committed, released or reversed."""
        return took_effect(original.outcome)

    def _check_original(self, event: Event) -> Outcome | InDoubt | None:
        """Check that a commit, release or reversal matches its original transfer, and that enough of the original's
        amount remains.
        """
        original = self.history[event.followed]
        refusal = self._explain_mismatch(event, original)
        if refusal is None and (original.is_locked or (original.is_being_adjusted and event.kind != Kind.REVERSE)):
            return InDoubt(Outcome.AMOUNT_EXCEEDS_RESERVATION)
        if refusal is not None or event.kind != Kind.REVERSE:
            return refusal or self._check_open_reservation(event, original)
        if event.timeout_s not in (0, encode_reversed_total(original.reversed)):
            return Outcome.TOTAL_DIFFERS
        remaining_amount, may_shrink = (
            original.moved - original.reversed,
            self.is_full_reversal(event) or is_recall(event),
        )
        exceeds_original = remaining_amount == 0 if may_shrink else event.amount > remaining_amount
        return Outcome.AMOUNT_EXCEEDS_ORIGINAL if exceeds_original else None

    def is_full_reversal(self, event: Event) -> bool:
        """Return whether a transfer is a REVERSE of the whole remaining amount of its original."""
        return event.kind == Kind.REVERSE and event.amount == AMOUNT_ALL and self.rules >= IN_DOUBT_RULES

    def _explain_mismatch(self, event: Event, original: StoredRecord) -> Outcome | None:
        """Check that a commit, release or reversal matches its original transfer's kind, ledger and accounts.

        The transfer may name an account that the original does not. If that account belongs to this group but is
        unknown or in another ledger, that reason takes precedence. This holds even if another group was assigned to
        book that side of the transfer.
        """
        refusal = self._check_matches_original(event, original)
        if refusal is None or self.rules < IN_DOUBT_RULES:
            return refusal
        original_event = original.event
        sides = ((event.debit, *_DEBIT_REFUSALS), (event.credit, *_CREDIT_REFUSALS))
        differing_sides = [
            side
            for side in sides
            if side[0] not in (original_event.debit, original_event.credit) and not is_internal_account(side[0])
        ]
        local_sides = [side for side in differing_sides if not self.is_remote(side[0])]
        return self._check_accounts_exist(local_sides, event.ledger) or refusal

    def _check_matches_original(self, event: Event, original: StoredRecord) -> Outcome | None:
        allowed_kinds = (Kind.POST, Kind.COMMIT) if event.kind == Kind.REVERSE else (Kind.RESERVE,)
        if original.event.kind not in allowed_kinds:
            return Outcome.FOLLOWED_OF_WRONG_KIND
        if original.event.ledger != event.ledger:
            return Outcome.FOLLOWED_OF_ANOTHER_LEDGER
        if original.event.debit != event.debit:
            return Outcome.FOLLOWED_DEBIT_ACCOUNT_DIFFERS
        return Outcome.FOLLOWED_CREDIT_ACCOUNT_DIFFERS if original.event.credit != event.credit else None

    def _check_open_reservation(self, event: Event, original: StoredRecord) -> Outcome | None:
        """Check that a reservation is still open, and that its remaining amount covers a COMMIT."""
        if is_forced_commit(event):
            return None if original.ended is Outcome.RESERVATION_EXPIRED else original.ended
        if original.ended is not None:
            return original.ended
        decided_here = original.placement is None or original.placement.coordinator == self.group
        if decided_here and original.deadline is not None and original.deadline <= self.time:
            return Outcome.RESERVATION_EXPIRED
        if event.kind != Kind.ADJUST and event.amount != AMOUNT_ALL and event.amount > original.remaining:
            return Outcome.AMOUNT_EXCEEDS_RESERVATION
        return None

    def _check_adjustment(self, event: Event, *, has_local_side: bool = True) -> Refusal | None:
        """Check the new total of an open reservation. Only an increase is checked against the accounts."""
        original = self.history[event.followed]
        new_total, expected_total = split_totals(event)
        if expected_total not in (None, original.total):
            return Outcome.TOTAL_DIFFERS
        event = event._replace(amount=new_total, flags=event.flags & Flag.FORCE)
        if event.amount <= original.total - original.remaining:
            return Outcome.AMOUNT_ALREADY_COMMITTED
        if event.amount <= original.total:
            return None
        overflow = Outcome.DEBIT_ACCOUNT_OVERFLOW if event.amount >= BALANCE_BOUND else None
        if not has_local_side:
            return overflow
        reservation = event._replace(kind=Kind.RESERVE)
        return (
            self._check_account_status(reservation)
            or self._check_velocity_limits(reservation, counted_amount=original.total)
            or overflow
            or self._check_balance_limits(reservation._replace(amount=event.amount - original.total))
        )

    def _check_account_status(self, event: Event) -> Outcome | Underfunded | None:
        """Check that neither account is closed, frozen or blocked.

        A paused bucket does not know its status, so the transfer must wait.
        """
        debit, credit = self.accounts[event.debit], self.accounts[event.credit]
        if debit.flags & PAUSED_FLAG and debit.is_head:
            return Underfunded(Outcome.DEBIT_ACCOUNT_FROZEN)
        if credit.flags & PAUSED_FLAG and credit.is_head:
            return Underfunded(Outcome.CREDIT_ACCOUNT_FROZEN)
        if debit.flags & AccountFlag.CLOSED:
            return Outcome.DEBIT_ACCOUNT_CLOSED
        if credit.flags & AccountFlag.CLOSED:
            return Outcome.CREDIT_ACCOUNT_CLOSED
        if is_forced_commit(event):
            return None
        if debit.flags & AccountFlag.FROZEN:
            return Outcome.DEBIT_ACCOUNT_FROZEN
        if credit.flags & AccountFlag.FROZEN:
            return Outcome.CREDIT_ACCOUNT_FROZEN
        if event.kind == Kind.COMMIT or event.flags & Flag.FORCE:
            return None
        debited, credited = (credit, debit) if event.kind == Kind.REVERSE else (debit, credit)
        if debited.blocks & DEBITS_BLOCKED:
            return Outcome.DEBITS_BLOCKED
        return Outcome.CREDITS_BLOCKED if credited.blocks & CREDITS_BLOCKED else None

    def _check_balance_limits(self, event: Event) -> Refusal | None:
        """Check a transfer's amount against counter overflow and the accounts' balance limits.

        Overflow outcomes name the account field of the record. Limit outcomes name the side that is debited or
        credited, which a REVERSE swaps.
        """
        if (refusal := self._check_balancing_sides(event)) is not None:
            return refusal
        debit, credit, amount = self.accounts[event.debit], self.accounts[event.credit], self.amount_to_move(event)
        if amount == 0 and self.rules >= IN_DOUBT_RULES:
            return None
        is_reversal = event.kind == Kind.REVERSE
        if self._overflows(debit, (debit.credits if is_reversal else debit.debits).used + amount):
            return self._build_overflow_refusal(
                event.debit, "credits" if is_reversal else "debits", amount, Outcome.DEBIT_ACCOUNT_OVERFLOW
            )
        if self._overflows(credit, (credit.debits if is_reversal else credit.credits).used + amount):
            return self._build_overflow_refusal(
                event.credit, "debits" if is_reversal else "credits", amount, Outcome.CREDIT_ACCOUNT_OVERFLOW
            )
        if event.flags & Flag.FORCE:
            return None
        debited_id, credited_id = (event.credit, event.debit) if is_reversal else (event.debit, event.credit)
        return self._check_limit(debited_id, 0, amount) or self._check_limit(credited_id, 1, amount)

    def _check_balancing_sides(self, event: Event) -> Underfunded | InDoubt | None:
        """Return a provisional refusal if the balance that caps a balancing transfer is not certain yet."""
        tightest_side = min(self._list_balancing_sides(event), key=lambda side: side.available, default=None)
        if tightest_side is None or tightest_side.available >= event.amount:
            return None
        if not tightest_side.is_complete:
            return Underfunded(tightest_side.reason)  # Other buckets may have the remaining amount.
        account_id = event.debit if tightest_side.reason == Outcome.INSUFFICIENT_FUNDS else event.credit
        return InDoubt(tightest_side.reason) if any(self.sum_undecided(account_id)) else None

    def check_variable_leg(self, event: Event, wanted_amount: int) -> tuple[Refusal | None, int]:
        """Validate a balancing or REMAINDER leg of a local chain, and return its refusal or None, and its amount."""
        refusal = self.check_business_day(event) or self._check_accounts(event) or self.check_prevention(event)
        if refusal is not None:
            return refusal, 0
        measuring_refusal, amount = self.measure_leg(event._replace(amount=wanted_amount))
        return measuring_refusal or self.check_leg_amount(event, amount), amount

    def measure_leg(self, event: Event) -> tuple[Refusal | None, int]:
        """Check the status of a variable leg's accounts, and cap its amount by its balancing sides in this group."""
        if is_condition(event):
            return self._check_condition(event), 0
        return self._check_account_status(event) or self._check_balancing_sides(event), self.amount_to_move(event)

    def _check_condition(self, event: Event) -> Refusal | None:
        """Test the balance of a condition's account, unless another group has that account."""
        account = self.accounts[event.debit]
        if account.flags & AccountFlag.TRANSIT:
            return None
        if account.is_head:
            return Outcome.CONDITION_ON_SPLIT_ACCOUNT
        debits, credits = self.sum_undecided(event.debit)
        posted, available = account.credits.posted - account.debits.posted, account.available_to_debit()
        is_met_at_lowest = is_met(event, posted - debits, available)
        is_met_at_highest = is_met(event, posted + credits, available + debits + credits)
        if is_met_at_lowest != is_met_at_highest or (self.rules < PAYMENT_RULES and (debits or credits)):
            return InDoubt(Outcome.INSUFFICIENT_FUNDS)
        return None if is_met_at_lowest else Outcome.CONDITION_FAILED

    def check_leg_amount(self, event: Event, amount: int) -> Refusal | None:
        """Check a variable leg against velocity and balance limits, as if it had the fixed amount `amount`."""
        fixed_event = event._replace(amount=amount, flags=event.flags & ~VARIABLE_FLAGS)
        return self._check_velocity_limits(fixed_event) or self._check_balance_limits(fixed_event) if amount else None

    def _check_limit(self, account_id: bytes, side: int, amount: int) -> Refusal | None:
        """Check an amount against the balance limit of an account's debits (side 0) or credits (side 1).

        The refusal is provisional if undecided cross-group transactions, or a split account's other buckets, could
        cover the shortfall.
        """
        account, reason = self.accounts[account_id], LIMIT_OUTCOMES[side]
        if not account.limits_side(side):
            return None
        available = self.whole_available(account_id, side)
        if available is not None and amount > available:
            return InDoubt(reason) if amount - available <= sum(self.sum_undecided(account_id)) else reason
        return Underfunded(reason) if amount > self.local_available(account, side) else None

    def local_available(self, account: ModelAccount, side: int) -> int:
        """Return what this group can spend of an account's debits (side 0) or credits (side 1)."""
        return self.available_to_credit(account) if side else self.available_to_debit(account)

    def whole_available(self, account_id: bytes, side: int) -> int | None:
        """Return what a whole account can spend on one side, or None if the account is split and has no mark."""
        account = self.accounts[account_id]
        if not account.is_head:
            return self.local_available(account, side)
        if account_id not in self.marks:
            return None
        head_amount = account.available_to_credit() if side else account.available_to_debit()
        return head_amount + self.marks[account_id].elsewhere[side]

    def _overflows(self, account: ModelAccount, used_amount: int) -> bool:
        """Return whether a posted plus reserved total overflows an account side.

        Transit accounts wrap around instead.
        """
        return used_amount >= BALANCE_BOUND and not (
            account.flags & AccountFlag.TRANSIT and self.rules >= IN_DOUBT_RULES
        )

    def _build_overflow_refusal(self, account_id: bytes, side: str, amount: int, reason: Outcome) -> Outcome | InDoubt:
        """Return the refusal for a transfer that would overflow an account's counters.

        The refusal is provisional (`InDoubt`) if aborting the undecided cross-group transactions would avoid the
        overflow.
        """
        used_amount = getattr(self.accounts[account_id], side).used - getattr(self.sum_undecided(account_id), side)
        return InDoubt(reason) if used_amount + amount < BALANCE_BOUND else reason

    def sum_undecided(self, account_id: bytes) -> UndecidedAmounts:
        """Return the reserved amounts of an account that other groups may still post or return.

        The amounts are zero for a bucket without a mark, because the other buckets matter too. They are also
        zero under format version 1, which had no in-doubt results.
        """
        if self.rules < IN_DOUBT_RULES or (self.accounts[account_id].partner and account_id not in self.marks):
            return UndecidedAmounts()
        prepared_amounts, overdue = self.in_doubt.get(account_id, UndecidedAmounts()), self._sum_overdue(account_id)
        return self._add_settling(
            account_id, prepared_amounts.debits + overdue.debits, prepared_amounts.credits + overdue.credits
        )

    def _add_settling(self, account_id: bytes, debit_amount: int, credit_amount: int) -> UndecidedAmounts:
        """Raise an account's undecided amounts to its reserved total, on each side that has a SETTLING lock."""
        account = self.accounts[account_id]
        return UndecidedAmounts(
            account.debits.reserved if self.locks[account_id, SETTLING] else debit_amount,
            account.credits.reserved if self.locks[account_id, SETTLING + 1] else credit_amount,
        )

    def _sum_overdue(self, account_id: bytes) -> UndecidedAmounts:
        """Return the remaining amounts of an account's overdue reservations that another group must expire."""
        total = UndecidedAmounts()
        self.remote_reservations = [record for record in self.remote_reservations if record.remaining]
        for reservation in self.remote_reservations:
            if (
                reservation.accounts is not None
                and reservation.deadline is not None
                and reservation.deadline <= self.time
            ):
                debit, credit = reservation.accounts
                total = UndecidedAmounts(
                    total.debits + reservation.remaining * (debit == account_id),
                    total.credits + reservation.remaining * (credit == account_id),
                )
        return total

    def _list_pooled_accounts(self, account: ModelAccount) -> list[ModelAccount]:
        """Return the accounts whose balances count together against this account's balance limit.

        For a bucket of a split account, these are its head account and its internal share account. Any other account
        stands alone.
        """
        return [account, self.accounts[account.partner]] if account.partner else [account]

    def copy_accounts(self, account_ids: Iterable[bytes]) -> dict[bytes, ModelAccount]:
        """Copy accounts so that a chain of linked transfers can be rolled back.

        For a split account, both accounts that form its local bucket are copied.
        """
        pool = {row for account_id in account_ids for row in (account_id, self.accounts[account_id].partner) if row}
        return {account_id: self.accounts[account_id].copy() for account_id in pool}

    def available_to_debit(self, account: ModelAccount) -> int:
        """Return the amount that can be debited from an account, which is negative if it is overdrawn.

        For a split account, the two accounts that form its local bucket are summed.
        """
        return sum(member.available_to_debit() for member in self._list_pooled_accounts(account))

    def available_to_credit(self, account: ModelAccount) -> int:
        """Return the amount that can be credited to an account, which is negative if it is overdrawn.

        For a split account, the two accounts that form its local bucket are summed.
        """
        return sum(member.available_to_credit() for member in self._list_pooled_accounts(account))

    def amount_to_move(self, event: Event) -> int:
        """Return the amount that a transfer moves.

        A balancing transfer is capped at the available balance. A COMMIT or REVERSE of AMOUNT_ALL moves the remaining
        amount. An ADJUST moves the difference from the reservation's total, modulo 2^128.
        """
        if event.kind == Kind.ADJUST:
            return (split_totals(event)[0] - self.history[event.followed].total) % _U128
        if is_recall(event):
            return self.check_recall(event, self._cap_at_unreversed(event))[1]
        if event.kind == Kind.COMMIT and event.amount == AMOUNT_ALL:
            return self.history[event.followed].remaining
        if self.is_full_reversal(event):
            original = self.history[event.followed]
            return original.moved - original.reversed
        if not (sides := self._list_balancing_sides(event)):
            return event.amount
        if self.rules < IN_DOUBT_RULES:
            return min([event.amount, *(side.available for side in sides)])
        return min([event.amount, *(min(side.available, BALANCE_BOUND - 1 - side.used) for side in sides)])

    def _list_balancing_sides(self, event: Event) -> list[BalancingSide]:
        """Return the account sides whose available balance caps a balancing transfer's amount.

        An account in another group is omitted, because that group checks it.
        """
        if not event.flags & VARIABLE_FLAGS:
            return []
        sides = [
            self._describe_balancing_side(account_id, side)
            for side, account_id in enumerate((event.debit, event.credit))
            if event.flags & _BALANCING_FLAGS[side] and event.kind <= Kind.RESERVE
        ]
        return [side for side in sides if not side.account.flags & AccountFlag.TRANSIT]

    def _describe_balancing_side(self, account_id: bytes, side: int) -> BalancingSide:
        account = self.accounts[account_id]
        available, is_complete = max(0, self.local_available(account, side)), not account.is_head
        if account.is_head and self.rules >= MARK_RULES:
            if not account.flags & SIDE_LIMIT_FLAGS[side]:
                available = 0  # The other buckets may be negative.
            if (whole_amount := self.whole_available(account_id, side)) is not None:
                is_complete = self.marks[account_id].is_exact or whole_amount <= 0
                available = max(0, whole_amount) if is_complete else min(available, whole_amount)
        used_amount = (account.credits if side else account.debits).used
        return BalancingSide(account, available, used_amount, LIMIT_OUTCOMES[side], is_complete)

    # ---- Execution ----

    def execute(self, record: StoredRecord) -> None:
        """Apply an accepted transfer or account command to the accounts."""
        event = record.event
        if is_payment(event):
            self.add_velocity_usage(record.accounts, record.moved)
        if event.kind == Kind.POST:
            self._post(event.debit, event.credit, record.moved)
        elif event.kind == Kind.REVERSE:
            self._post(event.credit, event.debit, record.moved)
            self.history[event.followed].reversed += record.moved
            self.refund_velocity_usage(record.accounts, self.history[event.followed], record.moved)
        elif event.kind == Kind.RESERVE:
            self._reserve(record)
        elif event.kind == Kind.COMMIT:
            self._commit(record, self.history[event.followed])
        elif event.kind == Kind.RELEASE:
            self.end_reservation(self.history[event.followed], Outcome.RESERVATION_ALREADY_RELEASED)
        elif event.kind == Kind.ADJUST:
            self.apply_adjustment(event, record.moved, record.timestamp)
        elif event.kind == Kind.BUCKET:
            self._create_bucket(record)
        else:
            self._update_account(event)
            self.set_limits(self.accounts[event.debit], record)

    def _post(self, debit: bytes, credit: bytes, amount: int) -> None:
        self.accounts[debit].debits.posted += amount
        self.accounts[credit].credits.posted += amount

    def _adjust_reservation(self, record: StoredRecord, amount: int) -> None:
        if record.accounts is not None:
            debit, credit = record.accounts
            self.accounts[debit].debits.reserved += amount
            self.accounts[credit].credits.reserved += amount
        record.remaining += amount

    def _reserve(self, record: StoredRecord) -> None:
        self._adjust_reservation(record, record.moved)
        if record.deadline is not None:
            heapq.heappush(self.deadlines, (record.deadline, record.position, record))

    def apply_adjustment(self, event: Event, amount: int, since_ns: int) -> None:
        """Change a reservation by the signed `amount`, modulo 2^128. A new timeout counts from `since_ns`."""
        original, change = self.history[event.followed], to_signed(amount)
        is_decided_here = original.placement is None or original.placement.coordinator == self.group
        self._adjust_reservation(original, change)
        original.adjusted_by += change
        if change < 0:
            self.add_returned_amount(original.accounts, -change)
            self.refund_velocity_usage(original.accounts, original, -change)
        elif change and is_decided_here:  # A participant counted the increase when it prepared it.
            self.add_velocity_usage(original.accounts, change)
        if not event.timeout_s:
            return
        original.adjusted_deadline = since_ns + event.timeout_s * NS_PER_S
        if is_decided_here:
            position = (original.reservation_start or original).position
            heapq.heappush(self.deadlines, (original.adjusted_deadline, position, original))
        elif original not in self.remote_reservations:
            self.remote_reservations.append(original)

    def _commit(self, record: StoredRecord, original: StoredRecord) -> None:
        """Post part of a reservation. The reservation ends unless KEEP_REST is set and an amount remains."""
        self._post(record.event.debit, record.event.credit, record.moved)
        if not is_forced_commit(record.event):
            self._adjust_reservation(original, -record.moved)
        elif original.ended is None:
            self._return_amount(original, compute_returned_amount(record.event, record.moved, original.remaining))
        else:
            return
        if not (record.event.flags & Flag.KEEP_REST and original.remaining):
            self.end_reservation(original, Outcome.RESERVATION_ALREADY_COMMITTED)

    def end_reservation(self, original: StoredRecord, outcome: Outcome) -> None:
        """End a reservation and return its remaining amount. Later commits and releases are refused with `outcome`."""
        self._return_amount(original, original.remaining)
        original.ended = outcome

    def _return_amount(self, reservation: StoredRecord, amount: int) -> None:
        self.add_returned_amount(reservation.accounts, amount)
        self.refund_velocity_usage(reservation.accounts, reservation, amount)
        self._adjust_reservation(reservation, -amount)

    def add_returned_amount(self, account_ids: Iterable[bytes] | None, amount: int) -> None:
        """For each split account among these, add to the local bucket's total of amounts that were reserved and then
        returned.

        The total only grows. A recall uses it to bound the funds from bucket balances read at different times.
        """
        for account_id in account_ids or ():
            account = self.accounts[account_id]
            if account.is_head:
                share = self.accounts[account.partner]
                share.returned_total = (share.returned_total + amount) % _U128

    # ---- Velocity limits (`engine.core.accounts.velocity_limits`) ----

    def _check_velocity_limits(self, event: Event, counted_amount: int = 0) -> Refusal | None:
        """Check a payment against the velocity limits of both accounts.

        The monthly limit is reported before the daily limit, because it determines when a retry can succeed. Neither
        checks `counted_amount`, which is the old total of a reservation that is being raised.
        """
        if not is_payment(event) or event.flags & Flag.FORCE:
            return None
        for side, account_id, account, velocity_limit in self._list_velocity_limits((event.debit, event.credit)):
            amount, reasons, limits = event.amount, _VELOCITY_OUTCOMES[side], velocity_limit.limits
            if event.flags & _BALANCING_FLAGS[side]:
                amount = min(amount, max(0, account.available_to_credit() if side else account.available_to_debit()))
            if limits[0] != NO_LIMIT and amount > max(0, limits[0] - self.chain_totals[account_id, side]):
                return reasons[0]
            amount -= counted_amount
            for period, limit, reason in (
                (velocity_limit.month, limits[2], reasons[2]),
                (velocity_limit.day, limits[1], reasons[1]),
            ):
                spent_amount = period.spent_at(self.time)
                if limit != NO_LIMIT and amount > max(0, limit - spent_amount):
                    returnable = self._add_settling(account_id, *self._sum_overdue(account_id))[side]
                    if self.rules >= ROUTE_RULES:  # The amounts on the opposite side may be reversals.
                        returnable += self.in_doubt.get(account_id, UndecidedAmounts())[1 - side]
                    decided_usage = max(0, spent_amount - (velocity_limit.undecided + returnable) % _U128)
                    return reason if amount > max(0, limit - decided_usage) else InDoubt(reason)
        return None

    def add_to_chain_totals(self, event: Event, account_ids: Iterable[bytes] | None, amount: int) -> None:
        """Count an accepted leg toward the limits per payment that the later legs of its chain must keep."""
        if is_payment(event) and self.rules >= PAYMENT_RULES:
            for side, account_id in enumerate(account_ids or ()):
                self.chain_totals[account_id, side] += amount

    def _list_velocity_limits(
        self, account_ids: Iterable[bytes] | None
    ) -> list[tuple[int, bytes, ModelAccount, VelocityLimit]]:
        """Return the velocity limits on a payment's debit account and credit account, each as (side, account id,
        account, limit).
        """
        if not self.velocity_account_count:
            return []
        sides = [(side, account_id, self.accounts[account_id]) for side, account_id in enumerate(account_ids or ())]
        return [
            (side, account_id, account, velocity_limit)
            for side, account_id, account in sides
            if (velocity_limit := account.velocity_limits[side])
        ]

    def _calendar(self) -> tuple[CalendarState, DayEnds | None]:
        return CalendarState() if self.settings is None else self.settings.days, self.day_ends

    def _find_period_ends(self, account: ModelAccount | None = None) -> tuple[int, int]:
        """Return the ends of the current day and month, in the account's time zone or else by the business calendar."""
        zone = 0 if account is None else (account.flags & ZONE_FLAGS) >> ZONE_SHIFT
        if 0 < zone <= len(self.zones):
            return find_zone_period_ends(self.zones[zone - 1], self.time)
        return find_period_ends(*self._calendar(), self.time)

    def add_velocity_usage(self, account_ids: Iterable[bytes] | None, amount: int, undecided: int = 0) -> None:
        """Count a payment against its accounts' velocity limits, starting a new day or month if the last has ended."""
        for side, _, account, velocity_limit in self._list_velocity_limits(account_ids):
            limits, day, month, undecided_usage = velocity_limit
            if self.time > day.until_ns:
                day = PeriodUsage(0, self.time, self._find_period_ends(account)[0])
                if self.time > month.until_ns:
                    month, undecided_usage = PeriodUsage(0, self.time, self._find_period_ends(account)[1]), 0
            day, month = (period._replace(spent=(period.spent + amount) % _U128) for period in (day, month))
            account.set_velocity_limit(side, VelocityLimit(limits, day, month, (undecided_usage + undecided) % _U128))

    def refund_velocity_usage(
        self, account_ids: Iterable[bytes] | None, payment: StoredRecord, amount: int, decided: int = 0
    ) -> None:
        """Subtract an amount from the daily and monthly velocity limit usage in which a payment was counted.

        A period's usage is left alone if a later period has replaced it.
        """
        if payment.event.flags & Flag.LIMIT_EXEMPT:
            return
        for side, _, account, velocity_limit in self._list_velocity_limits(account_ids):
            limits, day, month, undecided_usage = velocity_limit
            time_ns = (
                self.history[payment.event.followed] if find_funding_kind(payment.event) == Kind.COMMIT else payment
            ).timestamp
            if time_ns >= day.since_ns:
                day = day._replace(spent=(day.spent - amount) % _U128)
            if time_ns >= month.since_ns:
                month, undecided_usage = (
                    month._replace(spent=(month.spent - amount) % _U128),
                    (undecided_usage - decided) % _U128,
                )
            account.set_velocity_limit(side, VelocityLimit(limits, day, month, undecided_usage))

    def has_day_ended(self, account_ids: Iterable[bytes] | None, time_ns: int) -> bool:
        """Return whether the velocity limit day that contains `time_ns` has ended for either account."""
        return any(
            time_ns < velocity_limit.day.since_ns or self.time > velocity_limit.day.until_ns
            for *_, velocity_limit in self._list_velocity_limits(account_ids)
        )

    def _set_zone(self, account: ModelAccount, command: Event) -> None:
        """Set the time zone of an account's velocity limits from an account command.

        If the command sets the account's first limit and names no zone, the default zone applies.
        """
        zone = decode_zone_number(command)
        if not any(account.velocity_limits):
            zone = (zone or default_zone(self.zones)) if _has_limit(decode_limits(command)) else 0
        zone_flags = 0 if zone == SELECT_BUSINESS_DAYS else zone << ZONE_SHIFT
        if not zone or account.flags & ZONE_FLAGS == zone_flags:
            return
        account.flags = account.flags & ~ZONE_FLAGS | zone_flags
        for side, velocity_limit in enumerate(account.velocity_limits):
            if velocity_limit is not None:
                day, month = (
                    period._replace(until_ns=until_ns) if self.time <= period.until_ns else period
                    for period, until_ns in zip(
                        (velocity_limit.day, velocity_limit.month), self._find_period_ends(account), strict=True
                    )
                )
                account.set_velocity_limit(side, velocity_limit._replace(day=day, month=month))

    def set_limits(self, account: ModelAccount, command: StoredRecord) -> None:
        """Set an account's velocity limits and controls from an account command.

        After the debit or credit side gets its first limit, the usage of that side is always counted.
        """
        changes = decode_control_changes(command.event)
        account.flags |= changes.added_limit
        account.set_controls(changes.apply_to(account.controls._replace(blocks=account.blocks)))
        self._set_zone(account, command.event)
        command_limits = decode_limits(command.event)
        for side, velocity_limit in enumerate(account.velocity_limits):
            limits = command_limits[3 * side : 3 * side + 3]
            if velocity_limit is None and not _has_limit(limits):
                continue
            if not account.velocity_pair_number:
                self.velocity_account_count = account.velocity_pair_number = self.velocity_account_count + 1
            periods = (PeriodUsage(0, command.timestamp, until_ns) for until_ns in self._find_period_ends(account))
            old_limit = velocity_limit or VelocityLimit((NO_LIMIT,) * 3, next(periods), next(periods))
            new_limits = tuple(
                old_value if new_value is None else new_value
                for old_value, new_value in zip(old_limit.limits, limits, strict=True)
            )
            account.set_velocity_limit(side, old_limit._replace(limits=new_limits))
            account.flags |= VELOCITY_FLAGS[side]

    def control_rows(self) -> list[list[int]]:
        """Return the accounts' controls encoded as the rows of `LedgerState.control_rows`."""
        return [account.controls.to_words() for account in self.accounts.values() if account.controls != NO_CONTROLS]

    def velocity_rows(self) -> list[list[int]]:
        """Return the velocity limits encoded as the rows of `LedgerState.velocity_rows`."""
        rows = [[0] * RECORD_WORDS] * (2 * self.velocity_account_count)
        for account in self.accounts.values():
            for side, velocity_limit in enumerate(account.velocity_limits):
                if velocity_limit is not None:
                    rows[2 * account.velocity_pair_number - 2 + side] = velocity_limit.to_words()
        return rows

    def realign_velocity_periods(self) -> None:
        """Move the ends of the current velocity limit periods to match a changed business calendar.

        Each month stays the same calendar month, and no day ends after its month. A day that had ended is reopened if
        it started within the current business day of the new calendar.
        """
        since_ns, until_ns = find_day_start(*self._calendar(), self.time), self._find_period_ends()[0]
        for account in self.accounts.values():
            for side, velocity_limit in enumerate(account.velocity_limits):
                if velocity_limit is not None and not account.flags & ZONE_FLAGS:
                    _, day, month, _ = velocity_limit
                    month = month._replace(until_ns=find_month_end(*self._calendar(), month.until_ns))
                    if day.until_ns >= self.time or day.since_ns >= since_ns:
                        day = day._replace(until_ns=min(until_ns, month.until_ns))
                    account.set_velocity_limit(side, velocity_limit._replace(day=day, month=month))

    # ---- Account commands ----

    def _check_update_with_doubt(self, event: Event) -> Refusal | None:
        """Validate an account update, and mark a refusal as provisional if undecided cross-group transactions could
        change it.

        ACCOUNT_NOT_EMPTY is certain if the account has a reservation that is not in doubt, or has no undecided amounts.
        """
        refusal = self._check_account_update(event)
        if refusal is not Outcome.ACCOUNT_NOT_EMPTY and refusal is not Outcome.LIMIT_BELOW_USE:
            return refusal
        account, undecided_amounts = self.accounts[event.debit], self.sum_undecided(event.debit)
        has_decided_reservation = (account.debits.reserved, account.credits.reserved) != undecided_amounts
        is_certain = not any(undecided_amounts) or (has_decided_reservation and refusal == Outcome.ACCOUNT_NOT_EMPTY)
        return refusal if is_certain else InDoubt(refusal)

    def _check_account_update(self, event: Event) -> Refusal | None:
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        if self.has_remote_home(event.debit):
            return Outcome.ACCOUNT_IN_ANOTHER_GROUP
        account = self.accounts.get(event.debit)
        if is_internal_account(event.debit):
            return Outcome.ACCOUNT_ID_RESERVED
        if account is None:
            return Outcome.ACCOUNT_UNKNOWN
        if account.ledger != event.ledger:
            return Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
        if account.version != event.expected_version:
            return Outcome.ACCOUNT_VERSION_DIFFERS
        return self._check_new_settings(event, account)

    def _check_new_settings(self, event: Event, account: ModelAccount) -> Refusal | None:
        """Validate the status, limits and controls that an update gives an account of the expected version."""
        changes, is_closed = decode_control_changes(event), account.flags & AccountFlag.CLOSED
        if is_closed and not (changes.redacts and event.flags & AccountFlag.CLOSED):
            return Outcome.ACCOUNT_CLOSED
        new_flags = account.flags | changes.added_limit
        has_max = changes.apply_to(account.controls).balance_max is not None
        if sets_controls(event) and new_flags & SIDE_LIMIT_FLAGS[1] and (new_flags & SIDE_LIMIT_FLAGS[0] or has_max):
            return Outcome.ACCOUNT_LIMITS_CONFLICT
        if not is_closed and (refusal := self._check_closing_and_overdraft(event, account)) is not None:
            return refusal
        if account.is_head:
            if self.rules >= ISOLATION_RULES:
                changes = changes._replace(blocks=(None, None))
            adds_controls = new_flags != account.flags or changes.apply_to(NO_CONTROLS) != NO_CONTROLS
            return Outcome.ACCOUNT_IS_SPLIT if adds_controls or _has_limit(decode_limits(event)) else None
        if new_flags == account.flags:
            return None
        own, opposite = account.debits, account.credits
        if changes.added_limit == SIDE_LIMIT_FLAGS[1]:
            own, opposite = opposite, own
        return Outcome.LIMIT_BELOW_USE if own.used > opposite.posted + event.amount else None

    def _check_closing_and_overdraft(self, event: Event, account: ModelAccount) -> Refusal | None:
        if account.is_head and self.rules >= MARK_RULES:
            return self._check_split_update(event, account)
        if event.flags & AccountFlag.CLOSED and not self._is_empty(account):
            return Outcome.ACCOUNT_NOT_EMPTY
        lowered_by = account.overdraft - event.amount
        headroom = self.headroom(account)
        return Outcome.LIMIT_BELOW_USE if headroom is not None and headroom < lowered_by > 0 else None

    def _check_split_update(self, event: Event, head: ModelAccount) -> Refusal | None:
        """Validate a closing and a lower overdraft against a whole split account."""
        if event.flags & AccountFlag.CLOSED:
            if event.debit not in self.marks or not self.marks[event.debit].is_exact:
                return Underfunded(Outcome.ACCOUNT_NOT_EMPTY)
            for side, limit_flag in enumerate(SIDE_LIMIT_FLAGS):
                if self.whole_available(event.debit, side) != (head.overdraft if head.flags & limit_flag else 0):
                    return Outcome.ACCOUNT_NOT_EMPTY
        lowered_by, limited_side = head.overdraft - event.amount, int(bool(head.flags & SIDE_LIMIT_FLAGS[1]))
        if lowered_by > 0 and (refusal := self._check_limit(event.debit, limited_side, lowered_by)) is not None:
            return Underfunded(Outcome.LIMIT_BELOW_USE) if isinstance(refusal, Underfunded) else Outcome.LIMIT_BELOW_USE
        return None

    def headroom(self, account: ModelAccount) -> int | None:
        """Return how much more an account's balance limit allows to be debited or credited, or None if it has no such
        limit.
        """
        if account.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
            return self.available_to_debit(account)
        if account.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS:
            return self.available_to_credit(account)
        return None

    def _is_empty(self, account: ModelAccount) -> bool:
        """Return whether an account has a zero balance and nothing reserved, so that it can be closed."""
        pool = self._list_pooled_accounts(account)
        balance = sum(member.debits.posted - member.credits.posted for member in pool)
        return not balance and not any(member.debits.reserved or member.credits.reserved for member in pool)

    def _update_account(self, event: Event) -> None:
        account = self.accounts[event.debit]
        account.overdraft = event.amount
        # Inverting an IntFlag would also clear the bits that it does not define, such as the account's time zone.
        account.flags = account.flags & ~int(STATUS_FLAGS) | event.flags & STATUS_FLAGS
        account.version += 1

    def check_bucket(self, event: Event) -> Outcome | None:
        """Validate a command to create this group's bucket of a split account.

        In the account's home group, the account must already exist. Any other group creates its own copy.
        """
        account = self.accounts.get(event.debit)
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        if is_internal_account(event.debit):
            return Outcome.ACCOUNT_IS_INTERNAL
        if account is None or (self.is_remote(event.debit) and not account.is_head):
            return None if self.has_remote_home(event.debit) else Outcome.ACCOUNT_UNKNOWN
        if account.ledger != event.ledger:
            return Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
        if account.flags & AccountFlag.CLOSED and not account.is_head:
            return Outcome.ACCOUNT_CLOSED
        has_limits = any(limit and _has_limit(limit.limits) for limit in account.velocity_limits)
        return Outcome.ACCOUNT_HAS_LIMITS if has_limits or account.controls != NO_CONTROLS else None

    def _create_bucket(self, record: StoredRecord) -> None:
        """Create this group's bucket of a split account, or update an existing bucket's flags.

        A bucket consists of a head account, which books callers' transfers, and an internal share account. In the home
        group, the existing account becomes the head.
        """
        event = record.event
        account = self.accounts.get(event.debit)
        if account is not None and event.amount:  # A share account's version holds one plus the bucket's rank.
            self.accounts[account.partner].version = event.amount + 1
            return
        head_flags = event.flags & int(BUCKET_COPIED_FLAGS) | (PAUSED_FLAG if event.flags & PAUSING_FLAG else 0)
        blocks = int(event.flags) >> COPIED_BLOCK_SHIFT << BUCKET_BLOCK_SHIFT
        if account is not None and account.is_head:
            account.flags, account.version = head_flags | blocks | AccountFlag.BUCKET, event.timeout_or_version
            return
        if account is None:
            account = ModelAccount(event.ledger, event.code, head_flags, 0, record, event.timeout_or_version)
            self.accounts[event.debit] = account
        elif not account.version:
            # Resharding left this copy behind. Since then, the account may have lost its controls and gained a limit.
            account.set_controls(NO_CONTROLS)
            if not account.flags & LIMIT_FLAGS:
                account.flags |= head_flags & int(LIMIT_FLAGS)
        account_id = build_share_id(self.group, len(self.accounts))
        flags = account.flags & LIMIT_FLAGS | AccountFlag.SHARE
        self.accounts[account_id] = ModelAccount(account.ledger, account.code, flags, 0, record, partner=event.debit)
        account.flags, account.partner = (
            account.flags & ~(sum(VELOCITY_FLAGS) | ZONE_FLAGS) | blocks | AccountFlag.BUCKET,
            account_id,
        )
        account.velocity_limits, account.velocity_pair_number = (None, None), 0


def _has_limit(limits: Iterable[int | None]) -> bool:
    return any(limit not in (None, NO_LIMIT) for limit in limits)
