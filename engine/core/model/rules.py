"""The reference model of validating and executing one transfer or account command (docs/concepts/).

`LedgerRules` holds the state of one group. `engine.core.model.model` adds log records, chains and retries.
"""

import heapq
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from engine.core.business_days import DayEnds, Days, day_begins, month_ends, periods_at
from engine.core.limit_zones import SELECT_BUSINESS_DAYS, LimitZones, calendar_periods_at, default_zone
from engine.core.log_record import FORMAT_VERSION, RULES_2
from engine.core.model.state import Account, Stored
from engine.core.outcomes import Outcome, took_effect
from engine.core.placement import slot_of
from engine.core.record_objects import Event
from engine.core.records import AMOUNT_ALL, BALANCE_BITS, FOLLOWERS, RECORD_WORDS, AccountFlag, Flag, Kind
from engine.core.settings import Settings
from engine.core.velocity_limits import (
    COUNTED,
    NO_LIMIT,
    ZONE_FLAGS,
    ZONE_SHIFT,
    Allowance,
    Period,
    is_payment,
    limits_in,
    zone_in,
)

BALANCE_BOUND: Final = 1 << BALANCE_BITS
LIMIT_FLAGS: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
_U128: Final = 1 << 128
SECURED_MAX: Final = 1 << 110
"""The amount prepared on an account without a limit, if the requested amount would overflow the account."""
LIFE_FLAGS: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
_DEBIT_REFUSALS: Final = (Outcome.DEBIT_ACCOUNT_UNKNOWN, Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER)
_CREDIT_REFUSALS: Final = (Outcome.CREDIT_ACCOUNT_UNKNOWN, Outcome.CREDIT_ACCOUNT_OF_ANOTHER_LEDGER)
_BALANCES: Final = (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)
_EXCEEDED: Final = (
    (Outcome.DEBIT_PAYMENT_MAX_EXCEEDED, Outcome.DEBIT_DAY_MAX_EXCEEDED, Outcome.DEBIT_MONTH_MAX_EXCEEDED),
    (Outcome.CREDIT_PAYMENT_MAX_EXCEEDED, Outcome.CREDIT_DAY_MAX_EXCEEDED, Outcome.CREDIT_MONTH_MAX_EXCEEDED),
)


def is_own_account(account_id: bytes) -> bool:
    """Return whether an id belongs to an internal account, such as a transit account, which callers cannot use."""
    return account_id[:8] == b"\xff" * 8


def share_id(group: int, row: int) -> bytes:
    """Return the id of the share account in this row of a group's account table."""
    return b"\xff" * 8 + (2).to_bytes(2, "little") + group.to_bytes(2, "little") + row.to_bytes(4, "little")


class Short(NamedTuple):
    """A provisional refusal: this group's bucket cannot cover the amount, but the account's other buckets may."""

    reason: Outcome
    """The outcome to refuse with if all buckets together prove insufficient."""


class Balanced(NamedTuple):
    """An account side whose available balance caps the amount of a balancing transfer."""

    account: Account
    most: int
    """The available balance on this side, or 0 if it is overdrawn."""
    used: int
    reason: Outcome
    """The outcome that an amount above the available balance would get."""


class Doubt(NamedTuple):
    """A provisional refusal, whose reason may no longer apply after other groups decide their open transactions."""

    reason: Outcome


class UnderWay(NamedTuple):
    """The part of an account's reserved debits and credits that other groups may still post or return."""

    debits: int = 0
    credits: int = 0


Refusal = Outcome | Short | Doubt


class Rules:
    """The accounts, history and settings of one group, with the rules for validating and executing one record."""

    def __init__(self, group: int) -> None:
        """Create an empty group without settings."""
        self.group = group
        self.settings: Settings | None = None
        self.owners: list[int] = []
        self.ledgers: set[int] = set()
        self.accounts: dict[bytes, Account] = {}
        self.history: dict[bytes, Stored] = {}
        self.deadlines: list[tuple[int, int, Stored]] = []
        self.time = 0
        """The time of the log record that is being applied, in nanoseconds."""
        self.rules = FORMAT_VERSION
        """The format version of the current log record, which selects the rules."""
        self.in_doubt: dict[bytes, UnderWay] = {}
        """The amounts that undecided cross-group transactions have prepared, by account id."""
        self.ended_elsewhere: list[Stored] = []
        """The reservations that another group expires. The list may include some that have already ended."""
        self.day_ends: DayEnds | None = None
        self.zones: LimitZones = ()
        self.pairs = 0
        """The number of accounts that have ever had velocity limits."""

    # ---- Validation ----

    def refusal(self, event: Event) -> Refusal | None:
        """Return the first reason to refuse a record, in the order of `outcomes.PRECEDENCE`, or None to accept it."""
        if event.kind == Kind.UPDATE_ACCOUNT:
            return self._refuse_update(event)
        refusal: Refusal | None = self.refuse_day(event) or self._refuse_places(event)
        if refusal is None and event.kind in FOLLOWERS:
            refusal = self._refuse_followed(event)
        if refusal is None and event.kind != Kind.RELEASE:
            refusal = self._refuse_state(event) or self._refuse_allowances(event)
        if refusal is None and event.kind not in (Kind.COMMIT, Kind.RELEASE):
            refusal = self._refuse_amount(event)
        return refusal

    def refuse_day(self, event: Event) -> Outcome | None:
        """Return DAY_CLOSED if a transfer is dated in a closed business day and does not have the LATE flag."""
        if self.settings is None or not self.settings.days.closed or not event.effective_at:
            return None
        is_closed = self.settings.days.last.has(event.effective_at)
        return Outcome.DAY_CLOSED if is_closed and not event.flags & Flag.LATE else None

    def is_away(self, account_id: bytes) -> bool:
        """Return whether the slot map assigns an account to another group. Internal accounts are never assigned."""
        settings = self.settings
        if is_own_account(account_id):
            return False
        if settings is None:
            return True
        return self.owners[slot_of(account_id, settings.hash_seed, settings.placement_hash)] != self.group

    def is_elsewhere(self, account_id: bytes) -> bool:
        """Return whether an account belongs to another group, and this group has no bucket of it."""
        account = self.accounts.get(account_id)
        return self.is_away(account_id) and not (account is not None and account.is_head)

    def _refuse_places(self, event: Event) -> Outcome | None:
        """Check that a transfer's ledger, original transfer and accounts exist in this group."""
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        if event.kind in FOLLOWERS and self._is_missing(event):
            return Outcome.FOLLOWED_MISSING
        return self._refuse_accounts(event, (True, True))

    def _refuse_accounts(
        self, event: Event, own: Sequence[bool], *, moves: bool = False, misses: bool = False
    ) -> Outcome | None:
        """Check that the accounts on the sides marked in `is_local` exist in this group.

        `is_share_transfer` allows internal accounts. A dependent transfer is routed to its original's groups, so an
        account that belongs to another group is reported as differing from the original's account.
        """
        both_sides = ((event.debit, *_DEBIT_REFUSALS), (event.credit, *_CREDIT_REFUSALS))
        sides = [side for side, is_side_local in zip(both_sides, own, strict=True) if is_side_local]
        if any(
            is_own_account(account_id) and not (moves and account_id in self.accounts) for account_id, _, _ in sides
        ):
            return Outcome.ACCOUNT_ID_RESERVED
        foreign_sides = [side for side in sides if self.is_elsewhere(side[0])]
        if foreign_sides and (event.kind not in FOLLOWERS or self.rules < RULES_2):
            return Outcome.ACCOUNT_IN_ANOTHER_GROUP
        refusal = self._refuse_unknown([side for side in sides if side not in foreign_sides], event.ledger)
        if refusal is not None or not foreign_sides or misses:
            return refusal
        return self._refuse_unlike(event, self.history[event.followed]) or Outcome.ACCOUNT_IN_ANOTHER_GROUP

    def _refuse_unknown(self, sides: Sequence[tuple[bytes, Outcome, Outcome]], ledger: int) -> Outcome | None:
        """Check that these accounts exist and belong to the ledger."""
        for account_id, unknown, _ in sides:
            if account_id not in self.accounts:
                return unknown
        for account_id, _, other_ledger in sides:
            if self.accounts[account_id].ledger != ledger:
                return other_ledger
        return None

    def _is_missing(self, event: Event) -> bool:
        """Return whether a dependent transfer's original never took effect.

        This is checked before the slot map, because a transfer without an original may be routed to any group.
        """
        original = self.history.get(event.followed)
        return original is None or not self.can_follow(event, original)

    def can_follow(self, event: Event, original: Stored) -> bool:
        """Return whether an original transfer took effect, so that it can be committed, released or reversed."""
        return took_effect(original.outcome)

    def _refuse_followed(self, event: Event) -> Outcome | None:
        """Check that a dependent transfer matches its original, and that enough of the original's amount remains."""
        original = self.history[event.followed]
        refusal = self._refuse_unlike(event, original)
        if refusal is not None or event.kind != Kind.REVERSE:
            return refusal or self._refuse_ending(event, original)
        remaining = original.moved - original.reversed
        exceeds = remaining == 0 if self.reverses_rest(event) else event.amount > remaining
        return Outcome.AMOUNT_EXCEEDS_ORIGINAL if exceeds else None

    def reverses_rest(self, event: Event) -> bool:
        """Return whether a transfer is a REVERSE of the whole remaining amount of its original."""
        return event.kind == Kind.REVERSE and event.amount == AMOUNT_ALL and self.rules >= RULES_2

    def _refuse_unlike(self, event: Event, original: Stored) -> Outcome | None:
        """Check that a dependent transfer matches its original's kind, ledger and accounts.

        If a differing account is unknown here or in another ledger, that reason takes precedence, even for a remote
        side.
        """
        refusal = self._unlike(event, original)
        if refusal is None or self.rules < RULES_2:
            return refusal
        original_event = original.event
        sides = ((event.debit, *_DEBIT_REFUSALS), (event.credit, *_CREDIT_REFUSALS))
        differing_sides = [
            side
            for side in sides
            if side[0] not in (original_event.debit, original_event.credit) and not is_own_account(side[0])
        ]
        local_sides = [side for side in differing_sides if not self.is_elsewhere(side[0])]
        return self._refuse_unknown(local_sides, event.ledger) or refusal

    def _unlike(self, event: Event, original: Stored) -> Outcome | None:
        allowed_kinds = (Kind.POST, Kind.COMMIT) if event.kind == Kind.REVERSE else (Kind.RESERVE,)
        if original.event.kind not in allowed_kinds:
            return Outcome.FOLLOWED_OF_WRONG_KIND
        if original.event.ledger != event.ledger:
            return Outcome.FOLLOWED_OF_ANOTHER_LEDGER
        if original.event.debit != event.debit:
            return Outcome.FOLLOWED_DEBIT_ACCOUNT_DIFFERS
        return Outcome.FOLLOWED_CREDIT_ACCOUNT_DIFFERS if original.event.credit != event.credit else None

    def _refuse_ending(self, event: Event, original: Stored) -> Outcome | None:
        """Check that a reservation is still open, and that its remaining amount covers a COMMIT."""
        if original.ended is not None:
            return original.ended
        decided_here = original.place is None or original.place.decider == self.group
        if decided_here and original.deadline is not None and original.deadline <= self.time:
            return Outcome.RESERVATION_EXPIRED
        if event.amount != AMOUNT_ALL and event.amount > original.remaining:
            return Outcome.AMOUNT_EXCEEDS_RESERVATION
        return None

    def _refuse_state(self, event: Event) -> Outcome | None:
        """Check that neither account is closed or frozen."""
        debit, credit = self.accounts[event.debit], self.accounts[event.credit]
        if debit.flags & AccountFlag.CLOSED:
            return Outcome.DEBIT_ACCOUNT_CLOSED
        if credit.flags & AccountFlag.CLOSED:
            return Outcome.CREDIT_ACCOUNT_CLOSED
        if debit.flags & AccountFlag.FROZEN:
            return Outcome.DEBIT_ACCOUNT_FROZEN
        return Outcome.CREDIT_ACCOUNT_FROZEN if credit.flags & AccountFlag.FROZEN else None

    def _refuse_amount(self, event: Event) -> Refusal | None:
        """Check a transfer's amount against counter overflow and the accounts' balance limits.

        Overflow outcomes name the account field of the record. Limit outcomes name the side that is debited or
        credited, which a REVERSE swaps.
        """
        tightest_side = min(self._balanced(event), key=lambda side: side.most, default=None)
        if tightest_side is not None and tightest_side.most < event.amount and tightest_side.account.is_head:
            return Short(tightest_side.reason)  # Other buckets may have the remaining amount.
        if tightest_side is not None and tightest_side.most < event.amount:
            account_id = event.debit if tightest_side.reason == Outcome.INSUFFICIENT_FUNDS else event.credit
            if any(self.under_way(account_id)):
                return Doubt(tightest_side.reason)
        debit, credit, amount = self.accounts[event.debit], self.accounts[event.credit], self.amount_to_move(event)
        if amount == 0 and self.rules >= RULES_2:
            return None
        is_reversal = event.kind == Kind.REVERSE
        if self._is_full(debit, (debit.credits if is_reversal else debit.debits).used + amount):
            return self._full(
                event.debit, "credits" if is_reversal else "debits", amount, Outcome.DEBIT_ACCOUNT_OVERFLOW
            )
        if self._is_full(credit, (credit.debits if is_reversal else credit.credits).used + amount):
            return self._full(
                event.credit, "debits" if is_reversal else "credits", amount, Outcome.CREDIT_ACCOUNT_OVERFLOW
            )
        if event.flags & Flag.FORCE:
            return None
        debited, credited = (credit, debit) if is_reversal else (debit, credit)
        account_ids = (event.credit, event.debit) if is_reversal else (event.debit, event.credit)
        if debited.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS and amount > self.available_to_debit(debited):
            shortfall = amount - self.available_to_debit(debited)
            return self._lacking(account_ids[0], shortfall, Outcome.INSUFFICIENT_FUNDS)
        if credited.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS and amount > self.available_to_credit(credited):
            shortfall = amount - self.available_to_credit(credited)
            return self._lacking(account_ids[1], shortfall, Outcome.CREDIT_LIMIT_EXCEEDED)
        return None

    def _is_full(self, account: Account, used: int) -> bool:
        """Return whether a posted plus reserved total overflows an account side.

        Transit accounts wrap around instead.
        """
        return used >= BALANCE_BOUND and not (account.flags & AccountFlag.TRANSIT and self.rules >= RULES_2)

    def _full(self, name: bytes, side: str, amount: int, reason: Outcome) -> Outcome | Doubt:
        """Return the refusal for an overflow, which is in doubt if returning the undecided amounts would avoid it."""
        used = getattr(self.accounts[name], side).used - getattr(self.under_way(name), side)
        return Doubt(reason) if used + amount < BALANCE_BOUND else reason

    def _lacking(self, name: bytes, lacks: int, reason: Outcome) -> Refusal:
        """Return the refusal for a failed balance limit, which is in doubt if undecided amounts could cover the
        shortfall.
        """
        return Doubt(reason) if lacks <= sum(self.under_way(name)) else _short_if(self.accounts[name], reason)

    def under_way(self, name: bytes) -> UnderWay:
        """Return the reserved amounts of an account that other groups may still post or return.

        The amounts are zero for a bucket, because the router checks a split account across all groups. They are also
        zero under format version 1, which had no in-doubt results.
        """
        if self.rules < RULES_2 or self.accounts[name].partner:
            return UnderWay()
        prepared, overdue = self.in_doubt.get(name, UnderWay()), self._overdue(name)
        return UnderWay(prepared.debits + overdue.debits, prepared.credits + overdue.credits)

    def _overdue(self, name: bytes) -> UnderWay:
        """Return the remaining amounts of an account's overdue reservations that another group must expire."""
        total = UnderWay()
        self.ended_elsewhere = [record for record in self.ended_elsewhere if record.remaining]
        for reservation in self.ended_elsewhere:
            if (
                reservation.accounts is not None
                and reservation.deadline is not None
                and reservation.deadline <= self.time
            ):
                debit, credit = reservation.accounts
                total = UnderWay(
                    total.debits + reservation.remaining * (debit == name),
                    total.credits + reservation.remaining * (credit == name),
                )
        return total

    def _pool(self, account: Account) -> list[Account]:
        """Return the accounts that share one balance limit: a bucket's head and share account, or else just the
        account.
        """
        return [account, self.accounts[account.partner]] if account.partner else [account]

    def copies(self, names: Iterable[bytes]) -> dict[bytes, Account]:
        """Copy accounts, together with the other account of each bucket, so that a chain can be rolled back."""
        pool = {row for account_id in names for row in (account_id, self.accounts[account_id].partner) if row}
        return {account_id: self.accounts[account_id].copy() for account_id in pool}

    def available_to_debit(self, account: Account) -> int:
        """Return the amount that can be debited, which is negative if overdrawn. A bucket's two accounts are summed."""
        return sum(member.available_to_debit() for member in self._pool(account))

    def available_to_credit(self, account: Account) -> int:
        """Return the amount that can be credited, which is negative if overdrawn.

        A bucket's two accounts are summed.
        """
        return sum(member.available_to_credit() for member in self._pool(account))

    def amount_to_move(self, event: Event) -> int:
        """Return the amount that a transfer moves.

        A balancing transfer is capped at the available balance. A COMMIT or REVERSE of AMOUNT_ALL moves the remaining
        amount.
        """
        if event.kind == Kind.COMMIT and event.amount == AMOUNT_ALL:
            return self.history[event.followed].remaining
        if self.reverses_rest(event):
            original = self.history[event.followed]
            return original.moved - original.reversed
        sides = self._balanced(event)
        if self.rules < RULES_2:
            return min([event.amount, *(side.most for side in sides)])
        return min([event.amount, *(min(side.most, BALANCE_BOUND - 1 - side.used) for side in sides)])

    def _balanced(self, event: Event) -> list[Balanced]:
        """Return the sides that cap a balancing transfer. A remote side is omitted, because its own group checks it."""
        sides = []
        if event.flags & Flag.BALANCING_DEBIT and event.kind == Kind.POST:
            debit = self.accounts[event.debit]
            available = max(0, self.available_to_debit(debit))
            sides.append(Balanced(debit, available, debit.debits.used, Outcome.INSUFFICIENT_FUNDS))
        if event.flags & Flag.BALANCING_CREDIT and event.kind == Kind.POST:
            credit = self.accounts[event.credit]
            available = max(0, self.available_to_credit(credit))
            sides.append(Balanced(credit, available, credit.credits.used, Outcome.CREDIT_LIMIT_EXCEEDED))
        return [side for side in sides if not side.account.flags & AccountFlag.TRANSIT]

    # ---- Execution ----

    def execute(self, record: Stored) -> None:
        """Apply an accepted transfer or account command to the accounts."""
        event = record.event
        if is_payment(event):
            self.count(record.accounts, record.moved)
        if event.kind == Kind.POST:
            self._post(event.debit, event.credit, record.moved)
        elif event.kind == Kind.REVERSE:
            self._post(event.credit, event.debit, record.moved)
            self.history[event.followed].reversed += record.moved
            self.uncount(record.accounts, self.history[event.followed], record.moved)
        elif event.kind == Kind.RESERVE:
            self._reserve(record)
        elif event.kind == Kind.COMMIT:
            self._commit(record, self.history[event.followed])
        elif event.kind == Kind.RELEASE:
            self.end(self.history[event.followed], Outcome.RESERVATION_ALREADY_RELEASED)
        elif event.kind == Kind.BUCKET:
            self._make_bucket(record)
        else:
            self._update_account(event)
            self.set_limits(self.accounts[event.debit], record)

    def _post(self, debit: bytes, credit: bytes, amount: int) -> None:
        self.accounts[debit].debits.posted += amount
        self.accounts[credit].credits.posted += amount

    def _hold(self, record: Stored, amount: int) -> None:
        if record.accounts is not None:
            debit, credit = record.accounts
            self.accounts[debit].debits.reserved += amount
            self.accounts[credit].credits.reserved += amount
        record.remaining += amount

    def _reserve(self, record: Stored) -> None:
        self._hold(record, record.moved)
        if record.deadline is not None:
            heapq.heappush(self.deadlines, (record.deadline, record.position, record))

    def _commit(self, record: Stored, original: Stored) -> None:
        """Post part of a reservation. The reservation ends unless KEEP_REST is set and an amount remains."""
        self._hold(original, -record.moved)
        self._post(record.event.debit, record.event.credit, record.moved)
        if not (record.event.flags & Flag.KEEP_REST and original.remaining):
            self.end(original, Outcome.RESERVATION_ALREADY_COMMITTED)

    def end(self, original: Stored, outcome: Outcome) -> None:
        """End a reservation and return its remaining amount. Later commits and releases are refused with `outcome`."""
        self.give_back(original.accounts, original.remaining)
        self.uncount(original.accounts, original, original.remaining)
        self._hold(original, -original.remaining)
        original.ended = outcome

    def give_back(self, names: Iterable[bytes] | None, amount: int) -> None:
        """Add to each bucket's running total of amounts that were reserved and then returned.

        The total only grows. A router uses it to prove insufficient funds from bucket balances read at different times.
        """
        for account_id in names or ():
            account = self.accounts[account_id]
            if account.is_head:
                share = self.accounts[account.partner]
                share.given_back = (share.given_back + amount) % _U128

    # ---- Velocity limits (`engine.core.velocity_limits`) ----

    def _refuse_allowances(self, event: Event) -> Refusal | None:
        """Check a payment against the velocity limits of both accounts.

        The monthly limit is reported before the daily limit, because it determines when a retry can succeed.
        """
        if not is_payment(event) or event.flags & Flag.FORCE:
            return None
        for side, account_id, account, velocity_limit in self._allowances((event.debit, event.credit)):
            amount, reasons, limits = event.amount, _EXCEEDED[side], velocity_limit.limits
            if event.flags & _BALANCES[side]:
                amount = min(amount, max(0, account.available_to_credit() if side else account.available_to_debit()))
            if amount > limits[0]:
                return reasons[0]
            for period, limit, reason in (
                (velocity_limit.month, limits[2], reasons[2]),
                (velocity_limit.day, limits[1], reasons[1]),
            ):
                spent = period.spent_at(self.time)
                if limit != NO_LIMIT and amount > max(0, limit - spent):
                    decided_usage = max(0, spent - (velocity_limit.undecided + self._overdue(account_id)[side]) % _U128)
                    return reason if amount > max(0, limit - decided_usage) else Doubt(reason)
        return None

    def _allowances(self, names: Iterable[bytes] | None) -> list[tuple[int, bytes, Account, Allowance]]:
        """Return (side, account id, account, limit) for the debit account's debits and the credit account's credits."""
        sides = [(side, account_id, self.accounts[account_id]) for side, account_id in enumerate(names or ())]
        return [
            (side, account_id, account, velocity_limit)
            for side, account_id, account in sides
            if (velocity_limit := account.allowances[side])
        ]

    def _calendar(self) -> tuple[Days, DayEnds | None]:
        return Days() if self.settings is None else self.settings.days, self.day_ends

    def _periods(self, account: Account | None = None) -> tuple[int, int]:
        """Return the ends of the current day and month, in the account's time zone or else by the business calendar."""
        zone = 0 if account is None else (account.flags & ZONE_FLAGS) >> ZONE_SHIFT
        if 0 < zone <= len(self.zones):
            return calendar_periods_at(self.zones[zone - 1], self.time)
        return periods_at(*self._calendar(), self.time)

    def count(self, names: Iterable[bytes] | None, amount: int, undecided: int = 0) -> None:
        """Count a payment against its accounts' velocity limits, starting a new day or month if the last has ended."""
        for side, _, account, velocity_limit in self._allowances(names):
            limits, day, month, undecided_usage = velocity_limit
            if self.time > day.until_ns:
                day = Period(0, self.time, self._periods(account)[0])
                if self.time > month.until_ns:
                    month, undecided_usage = Period(0, self.time, self._periods(account)[1]), 0
            day, month = (period._replace(spent=(period.spent + amount) % _U128) for period in (day, month))
            account.allow(side, Allowance(limits, day, month, (undecided_usage + undecided) % _U128))

    def uncount(self, names: Iterable[bytes] | None, payment: Stored, amount: int, decided: int = 0) -> None:
        """Refund part of a payment to the day and month in which it was counted, if those periods are still current."""
        if payment.event.flags & Flag.LIMIT_EXEMPT:
            return
        for side, _, account, velocity_limit in self._allowances(names):
            limits, day, month, undecided_usage = velocity_limit
            time_ns = (self.history[payment.event.followed] if payment.event.kind == Kind.COMMIT else payment).timestamp
            if time_ns >= day.since_ns:
                day = day._replace(spent=(day.spent - amount) % _U128)
            if time_ns >= month.since_ns:
                month, undecided_usage = (
                    month._replace(spent=(month.spent - amount) % _U128),
                    (undecided_usage - decided) % _U128,
                )
            account.allow(side, Allowance(limits, day, month, undecided_usage))

    def has_new_day(self, names: Iterable[bytes] | None, time_ns: int) -> bool:
        """Return whether the velocity limit day that contains `time_ns` has ended for either account."""
        return any(
            time_ns < velocity_limit.day.since_ns or self.time > velocity_limit.day.until_ns
            for *_, velocity_limit in self._allowances(names)
        )

    def _set_zone(self, account: Account, command: Event) -> None:
        """Apply the time zone that a command names, or the default zone with an account's first limit."""
        zone = zone_in(command)
        if not any(account.allowances):
            zone = (zone or default_zone(self.zones)) if _has_limit(limits_in(command)) else 0
        zone_flags = 0 if zone == SELECT_BUSINESS_DAYS else zone << ZONE_SHIFT
        if not zone or account.flags & ZONE_FLAGS == zone_flags:
            return
        account.flags = account.flags & ~ZONE_FLAGS | zone_flags
        for side, velocity_limit in enumerate(account.allowances):
            if velocity_limit is not None:
                day, month = (
                    period._replace(until_ns=until_ns) if self.time <= period.until_ns else period
                    for period, until_ns in zip(
                        (velocity_limit.day, velocity_limit.month), self._periods(account), strict=True
                    )
                )
                account.allow(side, velocity_limit._replace(day=day, month=month))

    def set_limits(self, account: Account, command: Stored) -> None:
        """Apply the velocity limits in an account command. After its first limit, a side's usage is always counted."""
        self._set_zone(account, command.event)
        command_limits = limits_in(command.event)
        for side, velocity_limit in enumerate(account.allowances):
            limits = command_limits[3 * side : 3 * side + 3]
            if velocity_limit is None and not _has_limit(limits):
                continue
            if not account.pair:
                self.pairs = account.pair = self.pairs + 1
            periods = (Period(0, command.timestamp, until_ns) for until_ns in self._periods(account))
            old_limit = velocity_limit or Allowance((NO_LIMIT,) * 3, next(periods), next(periods))
            new_limits = tuple(old if new is None else new for old, new in zip(old_limit.limits, limits, strict=True))
            account.allow(side, old_limit._replace(limits=new_limits))
            account.flags |= COUNTED[side]

    def allowance_rows(self) -> list[list[int]]:
        """Return the velocity limits encoded as the rows of `LedgerState.velocity_rows`."""
        rows = [[0] * RECORD_WORDS] * (2 * self.pairs)
        for account in self.accounts.values():
            for side, velocity_limit in enumerate(account.allowances):
                if velocity_limit is not None:
                    rows[2 * account.pair - 2 + side] = velocity_limit.words()
        return rows

    def follow_calendar(self) -> None:
        """Move the ends of the current velocity limit periods to match a changed business calendar.

        Each month stays the same calendar month, and no day ends after its month. A day that had ended is reopened if
        it started within the current business day of the new calendar.
        """
        since_ns, until_ns = day_begins(*self._calendar(), self.time), self._periods()[0]
        for account in self.accounts.values():
            for side, velocity_limit in enumerate(account.allowances):
                if velocity_limit is not None and not account.flags & ZONE_FLAGS:
                    _, day, month, _ = velocity_limit
                    month = month._replace(until_ns=month_ends(*self._calendar(), month.until_ns))
                    if day.until_ns >= self.time or day.since_ns >= since_ns:
                        day = day._replace(until_ns=min(until_ns, month.until_ns))
                    account.allow(side, velocity_limit._replace(day=day, month=month))

    # ---- Account commands ----

    def _refuse_update(self, event: Event) -> Refusal | None:
        """Validate an UPDATE_ACCOUNT, and mark the refusal as in doubt if undecided amounts could change it.

        ACCOUNT_NOT_EMPTY is certain if the account has a reservation that is not in doubt, or has no undecided amounts.
        """
        refusal = self._refuse_change(event)
        if refusal not in (Outcome.ACCOUNT_NOT_EMPTY, Outcome.LIMIT_BELOW_USE):
            return refusal
        account, undecided = self.accounts[event.debit], self.under_way(event.debit)
        has_decided_reservation = (account.debits.reserved, account.credits.reserved) != undecided
        is_certain = not any(undecided) or (has_decided_reservation and refusal == Outcome.ACCOUNT_NOT_EMPTY)
        return refusal if is_certain else Doubt(refusal)

    def _refuse_change(self, event: Event) -> Outcome | None:
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        if self.is_away(event.debit):
            return Outcome.ACCOUNT_IN_ANOTHER_GROUP
        account = self.accounts.get(event.debit)
        if is_own_account(event.debit):
            return Outcome.ACCOUNT_ID_RESERVED
        if account is None:
            return Outcome.ACCOUNT_UNKNOWN
        if account.ledger != event.ledger:
            return Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
        if account.version != event.expected_version:
            return Outcome.ACCOUNT_VERSION_DIFFERS
        if account.flags & AccountFlag.CLOSED:
            return Outcome.ACCOUNT_CLOSED
        if event.flags & AccountFlag.CLOSED and not self._is_empty(account):
            return Outcome.ACCOUNT_NOT_EMPTY
        lowered_by = account.overdraft - event.amount
        headroom = self.headroom(account)
        if headroom is not None and headroom < lowered_by > 0:
            return Outcome.LIMIT_BELOW_USE
        return Outcome.ACCOUNT_IS_SPLIT if account.is_head and _has_limit(limits_in(event)) else None

    def headroom(self, account: Account) -> int | None:
        """Return the amount available on an account's limited side, or None if neither side is limited."""
        if account.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
            return self.available_to_debit(account)
        if account.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS:
            return self.available_to_credit(account)
        return None

    def _is_empty(self, account: Account) -> bool:
        """Return whether an account has a zero balance and nothing reserved, so that it can be closed."""
        pool = self._pool(account)
        balance = sum(member.debits.posted - member.credits.posted for member in pool)
        return not balance and not any(member.debits.reserved or member.credits.reserved for member in pool)

    def _update_account(self, event: Event) -> None:
        account = self.accounts[event.debit]
        account.overdraft = event.amount
        # Inverting an IntFlag would also clear the bits that it does not define, such as the account's time zone.
        account.flags = account.flags & ~int(LIFE_FLAGS) | event.flags & LIFE_FLAGS
        account.version += 1

    def refuse_bucket(self, event: Event) -> Outcome | None:
        """Validate a BUCKET command. The account must exist in its home group, and any other group creates its head."""
        account = self.accounts.get(event.debit)
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        if is_own_account(event.debit):
            return Outcome.ACCOUNT_IS_INTERNAL
        if account is None or (self.is_elsewhere(event.debit) and not account.is_head):
            return None if self.is_away(event.debit) else Outcome.ACCOUNT_UNKNOWN
        if account.ledger != event.ledger:
            return Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
        if account.flags & AccountFlag.CLOSED and not account.is_head:
            return Outcome.ACCOUNT_CLOSED
        return (
            Outcome.ACCOUNT_HAS_LIMITS
            if any(velocity_limit and _has_limit(velocity_limit.limits) for velocity_limit in account.allowances)
            else None
        )

    def _make_bucket(self, record: Stored) -> None:
        """Create a bucket's share account, and outside the home group also its head.

        An existing bucket's flags are updated.
        """
        event = record.event
        account = self.accounts.get(event.debit)
        if account is not None and account.is_head:
            account.flags, account.version = event.flags | AccountFlag.BUCKET, event.timeout_or_version
            return
        if account is None:
            account = Account(event.ledger, event.code, event.flags, 0, record, event.timeout_or_version)
            self.accounts[event.debit] = account
        account_id = share_id(self.group, len(self.accounts))
        flags = account.flags & LIMIT_FLAGS | AccountFlag.SHARE
        self.accounts[account_id] = Account(account.ledger, account.code, flags, 0, record, partner=event.debit)
        account.flags, account.partner = account.flags & ~(sum(COUNTED) | ZONE_FLAGS) | AccountFlag.BUCKET, account_id
        account.allowances, account.pair = (None, None), 0


def _has_limit(limits: Iterable[int | None]) -> bool:
    return any(limit not in (None, NO_LIMIT) for limit in limits)


def _short_if(account: Account, reason: Outcome) -> Outcome | Short:
    """Return the refusal reason, or an `Underfunded` if the account is a bucket whose siblings may cover the amount."""
    return Short(reason) if account.is_head else reason
