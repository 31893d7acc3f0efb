"""Accounts as upstream services make and read them."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntFlag
from typing import Any, Final, NamedTuple, TypeAlias

from postingengine.amounts import AMOUNT_MAX, Amount, LedgerName, minor_units, whole_units
from postingengine.faults import InvalidItem, invalid
from postingengine.ids import NO_ID, Id, IdBytes, new_returned_id
from postingengine.shared import Extended, read_when_shorter
from postingengine.texts import Reference
from postingengine.v1.outcomes import Outcome


class AccountFlag(IntFlag):
    """Flags of an account."""

    NONE = 0
    DEBITS_MUST_NOT_EXCEED_CREDITS = 1
    """Limited on its debit side: available never falls below 0."""
    CREDITS_MUST_NOT_EXCEED_DEBITS = 2
    """Limited on its credit side. Never together with the other limit."""
    FROZEN = 4
    CLOSED = 8
    TRANSIT = 16
    """The engine's own."""
    BUCKET = 32
    """The engine's own: a split account's in one group."""
    SHARE = 64
    """The engine's own."""


NO_LIMIT: Final = AMOUNT_MAX
"""In the `Limits` of an update: takes that limit off."""


class Limits(NamedTuple):
    """Limits over time of one side of an account; None: there is none, or in an update, as it was."""

    payment_max: Amount | None = None
    day_max: Amount | None = None
    """`Account.limits_time_zone` says when days and months begin."""
    month_max: Amount | None = None


class _Allowance(NamedTuple):
    left_today: int | None
    """By the limits of day and month; None: there are none."""
    left_this_month: int | None
    spent_today: int
    spent_this_month: int
    next_day_at: int
    """When more is free, nanoseconds UTC."""
    next_month_at: int


class Allowance(Extended, _Allowance):
    """What limits over time leave to one side of an account, minor units."""

    counts_from: int | None = None
    """Payments before this time are in neither sum, nanoseconds UTC. For a new limit, it is when the side got its first
    limit. None from an older engine. It is not a member of the tuple, because programs unpack the tuple."""


@read_when_shorter
@dataclass(frozen=True, slots=True)
class Account:
    """An account to create. Creating it again with the same fields is REPLAYED."""

    id: Id
    ledger: LedgerName
    code: int = 0
    """Chart of accounts, 0 to 65535."""
    flags: AccountFlag = AccountFlag.NONE
    overdraft_limit: Amount = 0
    """How far below zero a limited account may go."""
    reference: Reference = NO_ID
    """The business key."""
    description: str = ""
    """For people to read. One line of up to 256 bytes."""
    name: str = ""
    """What people call it. One line of up to 256 bytes. Left out, an id made by `id_of_name` gives it."""
    kept_by: str = ""
    """Of an account that a program makes for itself: the program. Searches leave it out."""
    debit_limits: Limits | None = None
    """Limits over time on what leaves it."""
    credit_limits: Limits | None = None
    """On what reaches it."""
    limits_time_zone: str = ""
    """The zone whose calendar days and months the limits count, such as "Europe/Berlin", or "business" for business
    days. The default is the zone of the cluster's calendar, or "business" if no calendar was ever set."""


@read_when_shorter
@dataclass(frozen=True, slots=True)
class AccountUpdate:
    """Replaces an account's overdraft limit and its frozen and closed marks, if it has the expected version.

    Left out, these are taken off: `AccountState.changed` makes an update that keeps them.
    """

    account: Id
    ledger: LedgerName
    expected_version: int
    overdraft_limit: Amount = 0
    frozen: bool = False
    closed: bool = False
    """For ever; only with equal debits and credits and nothing reserved."""
    id: Id = field(default_factory=new_returned_id)
    """The idempotency key of the update."""
    reference: Id = NO_ID
    code: int = 0
    name: str | None = None
    """Its name from now on; None: as it was."""
    debit_limits: Limits | None = None
    """Limits over time on what leaves it, from now on."""
    credit_limits: Limits | None = None
    """On what reaches it."""
    limits_time_zone: str = ""
    """As in `Account`; empty keeps the zone. A change keeps the sums of the current day and month."""


class ReadPoint(NamedTuple):
    """What an answer is true at."""

    group: int
    log_index: int
    as_of: int
    """Nanoseconds UTC."""
    stale_ms: int | None = None
    """Of a stale read: how old it is at most, milliseconds; None where the replica has had no leader yet."""


class _Balance(NamedTuple):
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int
    posted: int
    """Credits less debits posted; signed."""
    available: int
    """What a limit check may spend; signed."""
    scale: int
    """Decimal places of one whole unit."""
    read_at: ReadPoint


class Balance(Extended, _Balance):
    """What an account holds, minor units."""

    debit_allowance: Allowance | None = None
    """What may still leave it, if it has limits over time. No member of the tuple, which programs take apart."""
    credit_allowance: Allowance | None = None
    """What may still reach it."""

    def whole(self, minor: int) -> Decimal:
        """Return minor units as whole units: `balance.whole(balance.available)`."""
        return whole_units(minor, self.scale)


class _AccountState(NamedTuple):
    id: IdBytes
    ledger: int
    code: int
    flags: AccountFlag
    overdraft_limit: int
    """Minor units."""
    reference: IdBytes
    """16 bytes; zeros if it has none. Where it is a text, `reference.text` is that."""
    version: int
    """What the next update must expect."""
    created_at: int
    """Nanoseconds UTC."""
    balance: Balance


class AccountState(Extended, _AccountState):
    """An account as it stands."""

    description: str = ""
    """No member of the tuple, which programs take apart."""
    name: str = ""
    """What people call it."""
    kept_by: str = ""
    """Of an account that a program made for itself: the program."""
    debit_limits: Limits | None = None
    """Limits over time on what leaves it, minor units."""
    credit_limits: Limits | None = None
    """On what reaches it."""
    limits_time_zone: str = ""
    """The zone whose calendar days the limits count, or "business". Empty if the account has no limits."""

    def changed(self, **changes: Any) -> AccountUpdate:
        """Return the update that changes these fields of `AccountUpdate` alone: what is frozen stays so."""
        frozen = AccountFlag.FROZEN in self.flags
        return replace(AccountUpdate(self.id, self.ledger, self.version, self.overdraft_limit, frozen), **changes)


LIMITED_SIDES: Final[Mapping[int, str]] = {
    Outcome[f"{side}_{span}_EXCEEDED".upper()]: side for side in ("debit", "credit") for span in Limits._fields
}
"""By the outcomes of limits over time: whose account refused."""


def _second(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns // 10**9, UTC):%Y-%m-%dT%H:%M:%SZ}"


class Left(NamedTuple):
    """What a limit over time leaves after a refusal, minor units; `str` says it in a sentence."""

    account: AccountState
    side: str
    """"debit" or "credit"."""
    limit: str
    """Which of `Limits`: the one that refused; "month_max" also where that leaves no more than "day_max" does."""
    most: int
    left: int
    free_at: int | None
    """When more is free, nanoseconds UTC; None where waiting frees nothing."""

    def said(self, account: str, time: Callable[[int], str] = _second) -> str:
        """Say it, with your own words for the account and for times."""
        most, left = (f"{self.account.balance.whole(one):f}" for one in (self.most, self.left))
        way = f"{'leave' if self.side == 'debit' else 'reach'} {account}"
        if self.free_at is not None:
            return f"{left} of {most} may still {way}; more is free at {time(self.free_at)}"
        day = "a business day" if self.account.limits_time_zone in ("", "business") else "a day"
        spans = {"payment_max": "one payment", "day_max": day, "month_max": "a month"}
        return f"at most {left} may {way} in {spans[self.limit]}"

    def __str__(self) -> str:
        """Say it of the account by its name, or its id."""
        return self.said(self.account.name or str(self.account.id))


def left_after(outcome: int, account: AccountState) -> Left | None:
    """Return what is left to the account that refused by one of `LIMITED_SIDES`; None if it has no such limit now."""
    side = LIMITED_SIDES[outcome]
    limits, told = getattr(account, f"{side}_limits") or Limits(), getattr(account.balance, f"{side}_allowance")
    if "PAYMENT" in Outcome(outcome).name:
        most: Any = limits.payment_max
        return None if most is None else Left(account, side, "payment_max", most, most, None)
    if told is None or told.left_today is None:
        return None
    left = told.left_today
    if left == limits.day_max:
        return Left(account, side, "day_max", left, left, None)
    limit, free_at = "day_max", told.next_day_at
    # The next day frees nothing where the month refused, or leaves no more than the day does.
    if told.left_this_month == left or ("MONTH" in Outcome(outcome).name and told.left_this_month is not None):
        limit, left, free_at = "month_max", told.left_this_month, told.next_month_at
    most = getattr(limits, limit)
    return Left(account, side, limit, most, left, None if left == most else free_at)


class Ledger(NamedTuple):
    """A currency or asset."""

    ledger: int
    code: str
    """ISO 4217 code, ticker, or any name."""
    scale: int
    """Decimal places of one whole unit."""


Ledgers: TypeAlias = Mapping[LedgerName, Ledger]
"""By number, by its digits, and by code."""


def by_name(ledgers: Iterable[Ledger]) -> Ledgers:
    """Return ledgers by all that may name them, as on the command line."""
    known = tuple(ledgers)
    numbers: dict[LedgerName, Ledger] = {name: one for one in known for name in (one.ledger, str(one.ledger))}
    return numbers | {one.code: one for one in known}


def measured(amount: Amount, ledger: LedgerName, known: Ledgers) -> tuple[int, int] | None:
    """Return an amount in minor units, and the number of its ledger; None if that is not known and has to be. Raises
    `InvalidItem` for an amount that cannot be."""
    if isinstance(amount, int) and not isinstance(ledger, str):
        return minor_units(amount, 0), ledger
    found = known.get(ledger)
    return None if found is None else (minor_units(amount, found.scale), found.ledger)


def no_ledger(ledger: LedgerName, known: Ledgers) -> InvalidItem:
    """Return the fault of a ledger that the cluster does not have."""
    codes = ", ".join(dict.fromkeys(one.code for one in known.values()))
    return invalid(f"the cluster has no ledger {ledger}; it has {codes}", "ledger", "LEDGER_UNKNOWN")
