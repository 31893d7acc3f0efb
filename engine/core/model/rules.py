"""Judging one event, and letting it take effect: the rules of the ledger (docs/concepts/) in plain Python.

`Rules` is the state of one group and what a single event may do to it; `engine.core.model.model` makes of that log
records, chains, and answers to known ids.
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
"""Secured on an account without a limit, where the amount asked for is more than an account can hold."""
LIFE_FLAGS: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
_DEBIT_REFUSALS: Final = (Outcome.DEBIT_ACCOUNT_UNKNOWN, Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER)
_CREDIT_REFUSALS: Final = (Outcome.CREDIT_ACCOUNT_UNKNOWN, Outcome.CREDIT_ACCOUNT_OF_ANOTHER_LEDGER)
_BALANCES: Final = (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)
_EXCEEDED: Final = (
    (Outcome.DEBIT_PAYMENT_MAX_EXCEEDED, Outcome.DEBIT_DAY_MAX_EXCEEDED, Outcome.DEBIT_MONTH_MAX_EXCEEDED),
    (Outcome.CREDIT_PAYMENT_MAX_EXCEEDED, Outcome.CREDIT_DAY_MAX_EXCEEDED, Outcome.CREDIT_MONTH_MAX_EXCEEDED),
)


def is_own_account(account_id: bytes) -> bool:
    """Whether this is the engine's own account, as those of transit are; callers' requests never reach them."""
    return account_id[:8] == b"\xff" * 8


def share_id(group: int, row: int) -> bytes:
    """Return the id of the share account at this row of a group's account table."""
    return b"\xff" * 8 + (2).to_bytes(2, "little") + group.to_bytes(2, "little") + row.to_bytes(4, "little")


class Short(NamedTuple):
    """Not refused: this group's bucket does not suffice, but those of other groups may."""

    reason: Outcome
    """Why to refuse it once that is proven."""


class Balanced(NamedTuple):
    """A side that a transfer balances."""

    account: Account
    most: int
    """What is available there, and not below zero."""
    used: int
    reason: Outcome
    """Why to refuse more."""


class Doubt(NamedTuple):
    """Not refused: the reason holds only until it is known what other groups give back."""

    reason: Outcome


class UnderWay(NamedTuple):
    """What others may still give back, or post, of an account's reserved amounts."""

    debits: int = 0
    credits: int = 0


Refusal = Outcome | Short | Doubt


class Rules:
    """One group's accounts, stored records and settings."""

    def __init__(self, group: int) -> None:
        """Start an empty group without settings."""
        self.group = group
        self.settings: Settings | None = None
        self.owners: list[int] = []
        self.ledgers: set[int] = set()
        self.accounts: dict[bytes, Account] = {}
        self.history: dict[bytes, Stored] = {}
        self.deadlines: list[tuple[int, int, Stored]] = []
        self.time = 0
        """Of the log record that is being applied."""
        self.rules = FORMAT_VERSION
        """The format version of that record: by which rules it is judged."""
        self.in_doubt: dict[bytes, UnderWay] = {}
        """By account."""
        self.ended_elsewhere: list[Stored] = []
        """Reservations whose deadline another group watches; some have ended."""
        self.day_ends: DayEnds | None = None
        self.zones: LimitZones = ()
        self.pairs = 0
        """Accounts that ever had allowances."""

    # Judging ----------------------------------------------------------------------------------------------------------

    def refusal(self, event: Event) -> Refusal | None:
        """Return the first reason to refuse, in the precedence of `outcomes.PRECEDENCE`; None to accept."""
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
        """Refuse what is to take effect in a closed day, unless its caller knows that it is late."""
        if self.settings is None or not self.settings.days.closed or not event.effective_at:
            return None
        is_closed = self.settings.days.last.has(event.effective_at)
        return Outcome.DAY_CLOSED if is_closed and not event.flags & Flag.LATE else None

    def is_away(self, account_id: bytes) -> bool:
        """Whether the slot map gives this account to another group; the engine's own have no home by their hash."""
        settings = self.settings
        if is_own_account(account_id):
            return False
        if settings is None:
            return True
        return self.owners[slot_of(account_id, settings.hash_seed, settings.placement_hash)] != self.group

    def is_elsewhere(self, account_id: bytes) -> bool:
        """Whether another group has this account, and this one has no bucket of it."""
        account = self.accounts.get(account_id)
        return self.is_away(account_id) and not (account is not None and account.is_head)

    def _refuse_places(self, event: Event) -> Outcome | None:
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        if event.kind in FOLLOWERS and self._is_missing(event):
            return Outcome.FOLLOWED_MISSING
        return self._refuse_accounts(event, (True, True))

    def _refuse_accounts(
        self, event: Event, own: Sequence[bool], *, moves: bool = False, misses: bool = False
    ) -> Outcome | None:
        """Judge where the accounts are, of those sides that this group runs.

        moves: between share accounts. misses: what the event follows is not on record here.

        A follower goes where its original went: its account that is not there differs from the original's.
        """
        both = ((event.debit, *_DEBIT_REFUSALS), (event.credit, *_CREDIT_REFUSALS))
        sides = [side for side, here in zip(both, own, strict=True) if here]
        if any(is_own_account(name) and not (moves and name in self.accounts) for name, _, _ in sides):
            return Outcome.ACCOUNT_ID_RESERVED
        strays = [side for side in sides if self.is_elsewhere(side[0])]
        if strays and (event.kind not in FOLLOWERS or self.rules < RULES_2):
            return Outcome.ACCOUNT_IN_ANOTHER_GROUP
        refusal = self._refuse_unknown([side for side in sides if side not in strays], event.ledger)
        if refusal is not None or not strays or misses:
            return refusal
        return self._refuse_unlike(event, self.history[event.followed]) or Outcome.ACCOUNT_IN_ANOTHER_GROUP

    def _refuse_unknown(self, sides: Sequence[tuple[bytes, Outcome, Outcome]], ledger: int) -> Outcome | None:
        """Judge whether these accounts are there, and of this ledger."""
        for name, unknown, _ in sides:
            if name not in self.accounts:
                return unknown
        for name, _, other_ledger in sides:
            if self.accounts[name].ledger != ledger:
                return other_ledger
        return None

    def _is_missing(self, event: Event) -> bool:
        """Whether what it follows never took effect. Told before the map is asked: a follower goes where its original
        is, and if that is nowhere it may be laid out on any group."""
        original = self.history.get(event.followed)
        return original is None or not self.can_follow(event, original)

    def can_follow(self, event: Event, original: Stored) -> bool:
        """Whether there is something to follow."""
        return took_effect(original.outcome)

    def _refuse_followed(self, event: Event) -> Outcome | None:
        original = self.history[event.followed]
        refusal = self._refuse_unlike(event, original)
        if refusal is not None or event.kind != Kind.REVERSE:
            return refusal or self._refuse_ending(event, original)
        left = original.moved - original.reversed
        exceeds = left == 0 if self.reverses_rest(event) else event.amount > left
        return Outcome.AMOUNT_EXCEEDS_ORIGINAL if exceeds else None

    def reverses_rest(self, event: Event) -> bool:
        """Whether it gives back all that is left of what it follows."""
        return event.kind == Kind.REVERSE and event.amount == AMOUNT_ALL and self.rules >= RULES_2

    def _refuse_unlike(self, event: Event, original: Stored) -> Outcome | None:
        """Judge whether the original is of the right kind, and its places those of its follower.

        First told is what this group knows of an account that differs, though another group may run that side.
        """
        refusal = self._unlike(event, original)
        if refusal is None or self.rules < RULES_2:
            return refusal
        own = original.event
        sides = ((event.debit, *_DEBIT_REFUSALS), (event.credit, *_CREDIT_REFUSALS))
        others = [side for side in sides if side[0] not in (own.debit, own.credit) and not is_own_account(side[0])]
        here = [side for side in others if not self.is_elsewhere(side[0])]
        return self._refuse_unknown(here, event.ledger) or refusal

    def _unlike(self, event: Event, original: Stored) -> Outcome | None:
        wanted = (Kind.POST, Kind.COMMIT) if event.kind == Kind.REVERSE else (Kind.RESERVE,)
        if original.event.kind not in wanted:
            return Outcome.FOLLOWED_OF_WRONG_KIND
        if original.event.ledger != event.ledger:
            return Outcome.FOLLOWED_OF_ANOTHER_LEDGER
        if original.event.debit != event.debit:
            return Outcome.FOLLOWED_DEBIT_ACCOUNT_DIFFERS
        return Outcome.FOLLOWED_CREDIT_ACCOUNT_DIFFERS if original.event.credit != event.credit else None

    def _refuse_ending(self, event: Event, original: Stored) -> Outcome | None:
        if original.ended is not None:
            return original.ended
        decided_here = original.place is None or original.place.decider == self.group
        if decided_here and original.deadline is not None and original.deadline <= self.time:
            return Outcome.RESERVATION_EXPIRED
        if event.amount != AMOUNT_ALL and event.amount > original.remaining:
            return Outcome.AMOUNT_EXCEEDS_RESERVATION
        return None

    def _refuse_state(self, event: Event) -> Outcome | None:
        debit, credit = self.accounts[event.debit], self.accounts[event.credit]
        if debit.flags & AccountFlag.CLOSED:
            return Outcome.DEBIT_ACCOUNT_CLOSED
        if credit.flags & AccountFlag.CLOSED:
            return Outcome.CREDIT_ACCOUNT_CLOSED
        if debit.flags & AccountFlag.FROZEN:
            return Outcome.DEBIT_ACCOUNT_FROZEN
        return Outcome.CREDIT_ACCOUNT_FROZEN if credit.flags & AccountFlag.FROZEN else None

    def _refuse_amount(self, event: Event) -> Refusal | None:
        """Bounds are told by the field; limits by what is debited and credited, which REVERSE turns round."""
        least = min(self._balanced(event), key=lambda side: side.most, default=None)
        if least is not None and least.most < event.amount and least.account.is_head:
            return Short(least.reason)  # other buckets may have the rest
        if least is not None and least.most < event.amount:
            name = event.debit if least.reason == Outcome.INSUFFICIENT_FUNDS else event.credit
            if any(self.under_way(name)):
                return Doubt(least.reason)
        debit, credit, amount = self.accounts[event.debit], self.accounts[event.credit], self.amount_to_move(event)
        if amount == 0 and self.rules >= RULES_2:
            return None
        backwards = event.kind == Kind.REVERSE
        if self._is_full(debit, (debit.credits if backwards else debit.debits).used + amount):
            return self._full(event.debit, "credits" if backwards else "debits", amount, Outcome.DEBIT_ACCOUNT_OVERFLOW)
        if self._is_full(credit, (credit.debits if backwards else credit.credits).used + amount):
            return self._full(
                event.credit, "debits" if backwards else "credits", amount, Outcome.CREDIT_ACCOUNT_OVERFLOW
            )
        if event.flags & Flag.FORCE:
            return None
        debited, credited = (credit, debit) if backwards else (debit, credit)
        names = (event.credit, event.debit) if backwards else (event.debit, event.credit)
        if debited.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS and amount > self.available_to_debit(debited):
            lacks = amount - self.available_to_debit(debited)
            return self._lacking(names[0], lacks, Outcome.INSUFFICIENT_FUNDS)
        if credited.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS and amount > self.available_to_credit(credited):
            lacks = amount - self.available_to_credit(credited)
            return self._lacking(names[1], lacks, Outcome.CREDIT_LIMIT_EXCEEDED)
        return None

    def _is_full(self, account: Account, used: int) -> bool:
        """Whether one side of an account cannot hold so much. Transit accounts turn over: they refuse nothing."""
        return used >= BALANCE_BOUND and not (account.flags & AccountFlag.TRANSIT and self.rules >= RULES_2)

    def _full(self, name: bytes, side: str, amount: int, reason: Outcome) -> Outcome | Doubt:
        """Refuse what would bring a side to its bound, unless what is open may make room."""
        used = getattr(self.accounts[name], side).used - getattr(self.under_way(name), side)
        return Doubt(reason) if used + amount < BALANCE_BOUND else reason

    def _lacking(self, name: bytes, lacks: int, reason: Outcome) -> Refusal:
        """Refuse for a limit, unless what is open may bring as much as is lacking."""
        return Doubt(reason) if lacks <= sum(self.under_way(name)) else _short_if(self.accounts[name], reason)

    def under_way(self, name: bytes) -> UnderWay:
        """Return what may still change of an account's limits. Buckets of split accounts are judged over all groups, by
        the router's own proof; records of format 1 knew no doubt."""
        if self.rules < RULES_2 or self.accounts[name].partner:
            return UnderWay()
        secured, overdue = self.in_doubt.get(name, UnderWay()), self._overdue(name)
        return UnderWay(secured.debits + overdue.debits, secured.credits + overdue.credits)

    def _overdue(self, name: bytes) -> UnderWay:
        """Return what is left of an account's reservations past their deadline that other groups end."""
        found = UnderWay()
        self.ended_elsewhere = [one for one in self.ended_elsewhere if one.remaining]
        for held in self.ended_elsewhere:
            if held.accounts is not None and held.deadline is not None and held.deadline <= self.time:
                debit, credit = held.accounts
                found = UnderWay(
                    found.debits + held.remaining * (debit == name), found.credits + held.remaining * (credit == name)
                )
        return found

    def _pool(self, account: Account) -> list[Account]:
        """Return the accounts that a limit looks at together: of a bucket, its head and its share account."""
        return [account, self.accounts[account.partner]] if account.partner else [account]

    def copies(self, names: Iterable[bytes]) -> dict[bytes, Account]:
        """Copy accounts, and the other rows of their buckets: what a chain may change."""
        pool = {row for name in names for row in (name, self.accounts[name].partner) if row}
        return {name: self.accounts[name].copy() for name in pool}

    def available_to_debit(self, account: Account) -> int:
        """Signed; of a bucket, what both its rows have."""
        return sum(one.available_to_debit() for one in self._pool(account))

    def available_to_credit(self, account: Account) -> int:
        """Signed; the mirror image."""
        return sum(one.available_to_credit() for one in self._pool(account))

    def amount_to_move(self, event: Event) -> int:
        """BALANCING moves what is available, up to the amount; COMMIT and REVERSE of AMOUNT_ALL what is left."""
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
        """Return the sides that a transfer balances. A transit account is balanced by nothing: that account's own group
        does it."""
        sides = []
        if event.flags & Flag.BALANCING_DEBIT and event.kind == Kind.POST:
            debit = self.accounts[event.debit]
            most = max(0, self.available_to_debit(debit))
            sides.append(Balanced(debit, most, debit.debits.used, Outcome.INSUFFICIENT_FUNDS))
        if event.flags & Flag.BALANCING_CREDIT and event.kind == Kind.POST:
            credit = self.accounts[event.credit]
            most = max(0, self.available_to_credit(credit))
            sides.append(Balanced(credit, most, credit.credits.used, Outcome.CREDIT_LIMIT_EXCEEDED))
        return [side for side in sides if not side.account.flags & AccountFlag.TRANSIT]

    # Taking effect ----------------------------------------------------------------------------------------------------

    def execute(self, record: Stored) -> None:
        """Let an accepted record take effect."""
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
        """Post a part; the rest is given back unless it is to be kept. With nothing left a reservation is done."""
        self._hold(original, -record.moved)
        self._post(record.event.debit, record.event.credit, record.moved)
        if not (record.event.flags & Flag.KEEP_REST and original.remaining):
            self.end(original, Outcome.RESERVATION_ALREADY_COMMITTED)

    def end(self, original: Stored, outcome: Outcome) -> None:
        """Give back what is left of a reservation; `outcome` is what its followers are answered from now on."""
        self.give_back(original.accounts, original.remaining)
        self.uncount(original.accounts, original, original.remaining)
        self._hold(original, -original.remaining)
        original.ended = outcome

    def give_back(self, names: Iterable[bytes] | None, amount: int) -> None:
        """Count, of buckets, what was reserved and is not posted: it only grows, so that a sum over groups that read
        their logs at different moments can be proven too small."""
        for name in names or ():
            account = self.accounts[name]
            if account.is_head:
                share = self.accounts[account.partner]
                share.given_back = (share.given_back + amount) % _U128

    # Limits over time (`engine.core.velocity_limits`)
    # ----------------------------------------------------------------------

    def _refuse_allowances(self, event: Event) -> Refusal | None:
        """The month is told before the day: it says rightly when more is free."""
        if not is_payment(event) or event.flags & Flag.FORCE:
            return None
        for side, name, account, allowance in self._allowances((event.debit, event.credit)):
            amount, reasons, limits = event.amount, _EXCEEDED[side], allowance.limits
            if event.flags & _BALANCES[side]:
                amount = min(amount, max(0, account.available_to_credit() if side else account.available_to_debit()))
            if amount > limits[0]:
                return reasons[0]
            for period, limit, reason in (
                (allowance.month, limits[2], reasons[2]),
                (allowance.day, limits[1], reasons[1]),
            ):
                spent = period.spent_at(self.time)
                if limit != NO_LIMIT and amount > max(0, limit - spent):
                    certain = max(0, spent - (allowance.undecided + self._overdue(name)[side]) % _U128)
                    return reason if amount > max(0, limit - certain) else Doubt(reason)
        return None

    def _allowances(self, names: Iterable[bytes] | None) -> list[tuple[int, bytes, Account, Allowance]]:
        """Return those of a debit account's debits and a credit account's credits, each with its side and account."""
        sides = [(side, name, self.accounts[name]) for side, name in enumerate(names or ())]
        return [(side, name, one, allowance) for side, name, one in sides if (allowance := one.allowances[side])]

    def _calendar(self) -> tuple[Days, DayEnds | None]:
        return Days() if self.settings is None else self.settings.days, self.day_ends

    def _periods(self, account: Account | None = None) -> tuple[int, int]:
        """Return when the current day and month end: in the account's time zone, or by the business calendar."""
        zone = 0 if account is None else (account.flags & ZONE_FLAGS) >> ZONE_SHIFT
        if 0 < zone <= len(self.zones):
            return calendar_periods_at(self.zones[zone - 1], self.time)
        return periods_at(*self._calendar(), self.time)

    def count(self, names: Iterable[bytes] | None, amount: int, undecided: int = 0) -> None:
        """Count a payment on its accounts, in a new day and month if the last ones are over."""
        for side, _, account, allowance in self._allowances(names):
            limits, day, month, waiting = allowance
            if self.time > day.until_ns:
                day = Period(0, self.time, self._periods(account)[0])
                if self.time > month.until_ns:
                    month, waiting = Period(0, self.time, self._periods(account)[1]), 0
            day, month = (one._replace(spent=(one.spent + amount) % _U128) for one in (day, month))
            account.allow(side, Allowance(limits, day, month, (waiting + undecided) % _U128))

    def uncount(self, names: Iterable[bytes] | None, payment: Stored, amount: int, decided: int = 0) -> None:
        """Give some of a payment back to the day and the month that it counts in, if these are still the account's."""
        if payment.event.flags & Flag.LIMIT_EXEMPT:
            return
        for side, _, account, allowance in self._allowances(names):
            limits, day, month, waiting = allowance
            time_ns = (self.history[payment.event.followed] if payment.event.kind == Kind.COMMIT else payment).timestamp
            if time_ns >= day.since_ns:
                day = day._replace(spent=(day.spent - amount) % _U128)
            if time_ns >= month.since_ns:
                month, waiting = month._replace(spent=(month.spent - amount) % _U128), (waiting - decided) % _U128
            account.allow(side, Allowance(limits, day, month, waiting))

    def has_new_day(self, names: Iterable[bytes] | None, time_ns: int) -> bool:
        """Whether the day that a time counts in is over, for either account."""
        return any(time_ns < one.day.since_ns or self.time > one.day.until_ns for *_, one in self._allowances(names))

    def _set_zone(self, account: Account, command: Event) -> None:
        """Apply the time zone that a command names, or the default zone with an account's first limit."""
        zone = zone_in(command)
        if not any(account.allowances):
            zone = (zone or default_zone(self.zones)) if _has_limit(limits_in(command)) else 0
        zone_flags = 0 if zone == SELECT_BUSINESS_DAYS else zone << ZONE_SHIFT
        if not zone or account.flags & ZONE_FLAGS == zone_flags:
            return
        account.flags = account.flags & ~ZONE_FLAGS | zone_flags
        for side, allowance in enumerate(account.allowances):
            if allowance is not None:
                day, month = (
                    period._replace(until_ns=until_ns) if self.time <= period.until_ns else period
                    for period, until_ns in zip((allowance.day, allowance.month), self._periods(account), strict=True)
                )
                account.allow(side, allowance._replace(day=day, month=month))

    def set_limits(self, account: Account, command: Stored) -> None:
        """Take over the limits that a command names. A side counts from its first one on, whatever becomes of it."""
        self._set_zone(account, command.event)
        named = limits_in(command.event)
        for side, allowance in enumerate(account.allowances):
            limits = named[3 * side : 3 * side + 3]
            if allowance is None and not _has_limit(limits):
                continue
            if not account.pair:
                self.pairs = account.pair = self.pairs + 1
            periods = (Period(0, command.timestamp, until_ns) for until_ns in self._periods(account))
            before = allowance or Allowance((NO_LIMIT,) * 3, next(periods), next(periods))
            after = tuple(old if new is None else new for old, new in zip(before.limits, limits, strict=True))
            account.allow(side, before._replace(limits=after))
            account.flags |= COUNTED[side]

    def allowance_rows(self) -> list[list[int]]:
        """Return the allowances as a book has them."""
        rows = [[0] * RECORD_WORDS] * (2 * self.pairs)
        for account in self.accounts.values():
            for side, allowance in enumerate(account.allowances):
                if allowance is not None:
                    rows[2 * account.pair - 2 + side] = allowance.words()
        return rows

    def follow_calendar(self) -> None:
        """Let days and months end by a calendar that was just changed. Each month remains the month that it was, and no
        day outlasts it. A day that was over goes on if it began in what is today now."""
        since_ns, until_ns = day_begins(*self._calendar(), self.time), self._periods()[0]
        for account in self.accounts.values():
            for side, allowance in enumerate(account.allowances):
                if allowance is not None and not account.flags & ZONE_FLAGS:
                    _, day, month, _ = allowance
                    month = month._replace(until_ns=month_ends(*self._calendar(), month.until_ns))
                    if day.until_ns >= self.time or day.since_ns >= since_ns:
                        day = day._replace(until_ns=min(until_ns, month.until_ns))
                    account.allow(side, allowance._replace(day=day, month=month))

    # Accounts ---------------------------------------------------------------------------------------------------------

    def _refuse_update(self, event: Event) -> Refusal | None:
        """An account is not empty for certain if somebody holds money on it, or nothing is under way."""
        refusal = self._refuse_change(event)
        if refusal not in (Outcome.ACCOUNT_NOT_EMPTY, Outcome.LIMIT_BELOW_USE):
            return refusal
        account, under_way = self.accounts[event.debit], self.under_way(event.debit)
        held = (account.debits.reserved, account.credits.reserved) != under_way
        is_certain = not any(under_way) or (held and refusal == Outcome.ACCOUNT_NOT_EMPTY)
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
        """Return what is available on the limited side; None if there is none."""
        if account.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
            return self.available_to_debit(account)
        if account.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS:
            return self.available_to_credit(account)
        return None

    def _is_empty(self, account: Account) -> bool:
        """Whether it may be closed."""
        pool = self._pool(account)
        balance = sum(one.debits.posted - one.credits.posted for one in pool)
        return not balance and not any(one.debits.reserved or one.credits.reserved for one in pool)

    def _update_account(self, event: Event) -> None:
        account = self.accounts[event.debit]
        account.overdraft = event.amount
        # Inverting an IntFlag would also clear the bits that it does not define, such as the account's time zone.
        account.flags = account.flags & ~int(LIFE_FLAGS) | event.flags & LIFE_FLAGS
        account.version += 1

    def refuse_bucket(self, event: Event) -> Outcome | None:
        """Judge a BUCKET, which routers send: at home the account must be there, elsewhere its head is made."""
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
        return Outcome.ACCOUNT_HAS_LIMITS if any(one and _has_limit(one.limits) for one in account.allowances) else None

    def _make_bucket(self, record: Stored) -> None:
        """Give the account its share account, and elsewhere than at home its head; or bring its flags up to date."""
        event = record.event
        account = self.accounts.get(event.debit)
        if account is not None and account.is_head:
            account.flags, account.version = event.flags | AccountFlag.BUCKET, event.timeout_or_version
            return
        if account is None:
            account = Account(event.ledger, event.code, event.flags, 0, record, event.timeout_or_version)
            self.accounts[event.debit] = account
        name = share_id(self.group, len(self.accounts))
        flags = account.flags & LIMIT_FLAGS | AccountFlag.SHARE
        self.accounts[name] = Account(account.ledger, account.code, flags, 0, record, partner=event.debit)
        account.flags, account.partner = account.flags & ~(sum(COUNTED) | ZONE_FLAGS) | AccountFlag.BUCKET, name
        account.allowances, account.pair = (None, None), 0


def _has_limit(limits: Iterable[int | None]) -> bool:
    return any(limit not in (None, NO_LIMIT) for limit in limits)


def _short_if(account: Account, reason: Outcome) -> Outcome | Short:
    """Refuse, unless other groups may have what this account lacks here."""
    return Short(reason) if account.is_head else reason
