"""Types for creating, updating and reading accounts, balances and ledgers."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum, IntFlag
from typing import Any, Final, NamedTuple

from postingengine.common.amounts import Amount, LedgerName, whole_units
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID, Id, new_returned_id
from postingengine.common.metadata import NO_METADATA, Metadata
from postingengine.common.texts import Reference
from postingengine.shared import Extended
from postingengine.v1.outcomes import Outcome


class AccountFlag(IntFlag):
    """Balance rules and status flags of an account."""

    NONE = 0
    """No balance rule applies, and the account is neither frozen nor closed."""
    DEBITS_MUST_NOT_EXCEED_CREDITS = 1
    """Refuse debits that would take the available balance below zero, as for a customer's deposit account."""
    CREDITS_MUST_NOT_EXCEED_DEBITS = 2
    """Refuse credits that would exceed the debits. This flag cannot be combined with the debit rule."""
    FROZEN = 4
    """The account refuses transfers until it is unfrozen. Its reservations can be lowered, be released or expire."""
    CLOSED = 8
    """The account is closed permanently and refuses transfers."""
    TRANSIT = 16
    """An internal account that holds money in transit between groups."""
    BUCKET = 32
    """One group's bucket of a split account. Only the engine sets this flag."""
    SHARE = 64
    """An internal account through which money moves between the buckets of a split account."""


class AccountStatus(IntEnum):
    """A status by which `find_accounts` selects accounts. An account can have several statuses at once."""

    ACTIVE = 1
    """The account is not frozen, closed or blocked."""
    FROZEN = 2
    """The account is frozen."""
    CLOSED = 3
    """The account is closed."""
    DEBITS_BLOCKED = 4
    """The account's debits are blocked."""
    CREDITS_BLOCKED = 5
    """The account's credits are blocked."""


class Limits(NamedTuple):
    """Velocity limits for one side of an account: per payment, per day and per month.

    None means no limit when creating an account, and no change when updating one.
    """

    payment_max: Amount | None = None
    """Largest amount of one transfer, or of all legs of one chain together."""
    day_max: Amount | None = None
    """Largest total amount of payments per day. `Account.limits_time_zone` defines when days and months begin."""
    month_max: Amount | None = None
    """Largest total amount of payments per month."""


class _Allowance(NamedTuple):
    """The tuple fields of `Allowance`."""

    left_today: int | None
    """Amount still allowed today under the day and month limits, or None if there are no such limits."""
    left_this_month: int | None
    """Amount still allowed this month, or None if there is no month limit."""
    spent_today: int
    """Amount counted toward the day limit so far."""
    spent_this_month: int
    """Amount counted toward the month limit so far."""
    next_day_at: int
    """When the daily total resets, in nanoseconds since the Unix epoch."""
    next_month_at: int
    """When the monthly total resets, in nanoseconds since the Unix epoch."""


class Allowance(Extended, _Allowance):
    """The used and remaining amounts under the velocity limits of one side of an account, in minor units."""

    counts_from: int | None = None
    """Time from which payments count towards the velocity limits, in nanoseconds since the Unix epoch.

    For a new limit, this is when the account's debit or credit side got its first limit.
    The attribute is not a tuple field, because programs unpack the tuple.
    """


@dataclass(frozen=True, slots=True)
class Account:
    """An account to create. Creating it again with the same fields is safe, and is reported as `replayed`."""

    id: Id
    """The account's permanent id, which you choose."""
    ledger: LedgerName
    """The ledger, by number or by code such as "EUR"."""
    code: int = 0
    """A category from your chart of accounts, 0 to 65535."""
    flags: AccountFlag = AccountFlag.NONE
    """The account's balance rule and initial status."""
    overdraft_limit: Amount = 0
    """How far past zero the account may go. If `flags` has no balance rule, a positive value implies
    DEBITS_MUST_NOT_EXCEED_CREDITS."""
    reference: Reference = NO_ID
    """Your business key for the account, such as a customer number."""
    description: str = ""
    """Free text for people to read: one line of up to 256 bytes."""
    name: str = ""
    """Display name: one line of up to 256 bytes. If the id comes from `id_of_name`, that name is the default."""
    kept_by: str = ""
    """Name of the program that owns the account for its own bookkeeping. Searches hide such accounts by default."""
    debit_limits: Limits | None = None
    """Velocity limits on money leaving the account."""
    credit_limits: Limits | None = None
    """Velocity limits on money entering the account."""
    limits_time_zone: str = ""
    """The zone whose calendar days and months the limits count, such as "Europe/Berlin", or "business" for business
    days. The default is the zone of the cluster's calendar, or "business" if no calendar was ever set."""
    metadata: Mapping[str, str] = field(default=NO_METADATA, hash=False)
    """Your own searchable pairs of strings, with the limits of `Transfer.metadata`."""
    debit_block: str = ""
    """The reason why debits are blocked, or "" if they are not: one line of up to 256 bytes.

    A block refuses new debits with DEBITS_BLOCKED. Commits of earlier reservations and transfers with FORCE pass.
    """
    credit_block: str = ""
    """The reason why credits are blocked, as in `debit_block`. The refusal is CREDITS_BLOCKED."""
    balance_max: Amount | None = None
    """The maximum balance including incoming reservations, or None for no maximum.

    A transfer without FORCE that would exceed it is refused with CREDIT_LIMIT_EXCEEDED.
    """
    owner: str = ""
    """The permanent owner, such as a tenant or a service, to which roles can be limited, or "" for no owner.

    It has up to 64 ASCII letters, digits and the signs `._:/@-`. If the account exists with another owner or with none,
    the request fails with the reason OWNER_DIFFERS.
    """


@dataclass(frozen=True, slots=True)
class AccountUpdate:
    """A change to an account, applied only if the account still has `expected_version`.

    Every setting that you omit stays unchanged. `AccountState.changed` fills in the first three fields.
    """

    account: Id
    """Id of the account to update."""
    ledger: LedgerName
    """The account's ledger, by number or by code."""
    expected_version: int
    """The `AccountState.version` that you read. The update is refused if the account has changed since."""
    overdraft_limit: Amount | None = None
    """The new overdraft limit, or None to keep it. A new value above zero needs a balance rule."""
    frozen: bool | None = None
    """True to freeze the account, False to unfreeze it, or None to keep it as it is."""
    closed: bool = False
    """Close the account permanently. Its debits and credits must be equal, with nothing reserved."""
    id: Id = field(default_factory=new_returned_id)
    """The idempotency key of the update."""
    reference: Id = NO_ID
    """Your business key for the update. It does not replace the account's reference."""
    code: int = 0
    """Your reason for the update, 0 to 65535. It does not replace the account's code."""
    name: str | None = None
    """The new display name, or None to keep the current name."""
    debit_limits: Limits | None = None
    """New velocity limits on money leaving the account, or None to keep them."""
    credit_limits: Limits | None = None
    """New velocity limits on money entering the account, or None to keep them."""
    limits_time_zone: str = ""
    """New time zone in which the velocity limits count days and months, as in `Account`.

    Empty keeps the current zone. A change keeps the amounts already counted for the current day and month.
    """
    description: str | None = None
    """The new description, or None to keep the current description."""
    metadata: Mapping[str, str] | None = field(default=None, hash=False)
    """The new metadata, which replaces all current pairs, or None to keep them. An empty mapping removes them."""
    debit_block: str | None = None
    """A reason to block debits as in `Account`, "" to lift the block, or None to keep it as it is."""
    credit_block: str | None = None
    """A reason to block credits as in `Account`, "" to lift the block, or None to keep it as it is."""
    balance_max: Amount | None = None
    """The new maximum balance, `NO_LIMIT` to remove it, or None to keep it. It may be below the current balance."""
    add_balance_limit: AccountFlag = AccountFlag.NONE
    """A balance rule to give the account permanently. The update is refused if the account already breaks the rule."""
    redact: bool = False
    """Remove the name, description, metadata and blocks from all reads and searches of accounts. It requires `closed`.

    Those texts are then erased. This is the only update that a closed account accepts.
    """
    owner: str = ""
    """The owner to give an account that has none, or "" to keep the owner. Another owner fails with OWNER_DIFFERS."""


class ControlChanges(NamedTuple):
    """The controls that the event of an account's creation or update sets. None means that a control is unchanged."""

    debit_block: str | None = None
    """The reason for the block on debits, or "" if the block was lifted."""
    credit_block: str | None = None
    """The reason for the block on credits, or "" if the block was lifted."""
    balance_max: int | None = None
    """The new maximum balance in minor units, or `NO_LIMIT` if the maximum was removed."""
    added_balance_limit: AccountFlag = AccountFlag.NONE
    """The balance rule that an update added."""
    redacted: bool = False
    """Whether the update removed the account's name, description, metadata and blocks. Delete your copies of them."""


class ReadPoint(NamedTuple):
    """The point in a replica group's log up to which a read includes writes."""

    group: int
    """The group that served the read."""
    log_index: int
    """Index of the last log record that the read reflects."""
    as_of: int
    """Timestamp of the log record at `log_index`, in nanoseconds since the Unix epoch."""
    stale_ms: int | None = None
    """For a stale read, its maximum age in milliseconds. None if the replica has not had a leader yet."""

    @property
    def is_unordered(self) -> bool:
        """Whether the group's time is far from another group's, so that reads of several groups are unordered."""
        return isinstance(self, UnorderedReadPoint)


class UnorderedReadPoint(ReadPoint):
    """A `ReadPoint` with `is_unordered`. It is a subclass, because a fifth field would break callers that unpack it."""

    __slots__ = ()


class _Balance(NamedTuple):
    """The tuple fields of `Balance`."""

    debits_posted: int
    """Total of all posted debits, in minor units."""
    credits_posted: int
    """Total of all posted credits, in minor units."""
    debits_reserved: int
    """Minor units that open reservations may still debit."""
    credits_reserved: int
    """Minor units that open reservations may still credit."""
    posted: int
    """Posted credits minus posted debits. May be negative."""
    available: int
    """Amount that can still be spent, after reservations and including the overdraft limit. May be negative."""
    scale: int
    """Number of decimal places of the ledger, such as 2 for EUR."""
    read_at: ReadPoint
    """The point in the group's log that this read reflects."""


class Balance(Extended, _Balance):
    """An account's posted, reserved and available amounts, in minor units."""

    debit_allowance: Allowance | None = None
    """Remaining velocity limits for debits, if any. Not a tuple field, because programs unpack the tuple."""
    credit_allowance: Allowance | None = None
    """Remaining velocity limits for credits, if any."""
    debits_undecided: int = 0
    """In a stale read, the minor units that open cross-group transactions may debit. `available` excludes them."""
    credits_undecided: int = 0
    """In a stale read, the minor units that open cross-group transactions may credit."""
    missing_groups: tuple[int, ...] = ()
    """With `Consistency.PARTIAL`, the groups whose buckets are left out of all amounts."""

    def whole(self, minor: int) -> Decimal:
        """Convert minor units to an exact `Decimal` of major units, such as 1250 to 12.50. Nothing is rounded.

        Example: `balance.whole(balance.available)`.
        """
        return whole_units(minor, self.scale)


class _AccountState(NamedTuple):
    """The tuple fields of `AccountState`."""

    id: IdBytes
    """The account's id as 16 bytes."""
    ledger: int
    """Number of the account's ledger."""
    code: int
    """The category from your chart of accounts, 0 to 65535."""
    flags: AccountFlag
    """The account's balance rule and current status."""
    overdraft_limit: int
    """Overdraft limit in minor units."""
    reference: IdBytes
    """The business key as 16 bytes, all zeros if there is none. A text reference is in `reference.text`."""
    version: int
    """The account's version for optimistic locking. Pass it as `expected_version` in the next update."""
    created_at: int
    """Creation time in nanoseconds since the Unix epoch."""
    balance: Balance
    """The account's balance at the time of the read."""


class AccountState(Extended, _AccountState):
    """An account's settings and balance at the time of a read."""

    description: str = ""
    """Free text for people to read. Not a tuple field, because programs unpack the tuple."""
    name: str = ""
    """The account's display name."""
    kept_by: str = ""
    """Name of the program that owns the account for its own bookkeeping, or "" for an ordinary account."""
    debit_limits: Limits | None = None
    """Velocity limits on money leaving the account, in minor units."""
    credit_limits: Limits | None = None
    """Velocity limits on money entering the account, in minor units."""
    limits_time_zone: str = ""
    """The time zone in which the velocity limits count calendar days, or "business" for business days.

    Empty if the account has no limits.
    """
    metadata: Metadata = NO_METADATA
    """The account's current metadata."""
    debit_block: str = ""
    """The reason why debits are blocked, or "" if they are not."""
    credit_block: str = ""
    """The reason why credits are blocked, or "" if they are not."""
    balance_max: int | None = None
    """The maximum balance in minor units, or None if there is no maximum."""
    redacted: bool = False
    """Whether the account's name, description and metadata were removed by `AccountUpdate.redact`."""
    owner: str = ""
    """The account's permanent owner, or "" if it has none yet."""

    def changed(self, **changes: Any) -> AccountUpdate:
        """Build an `AccountUpdate` that changes only the given fields, such as `state.changed(frozen=True)`."""
        closed = AccountFlag.CLOSED in self.flags and bool(changes.get("redact"))
        return replace(AccountUpdate(self.id, self.ledger, self.version, closed=closed), **changes)


LIMITED_SIDES: Final[Mapping[int, str]] = {
    Outcome[f"{side}_{span}_EXCEEDED".upper()]: side for side in ("debit", "credit") for span in Limits._fields
}
"""For each velocity-limit outcome, the side ("debit" or "credit") whose account refused the transfer."""


def _format_utc_seconds(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns // 10**9, UTC):%Y-%m-%dT%H:%M:%SZ}"


class Left(NamedTuple):
    """The remaining amount under the velocity limit that refused a transfer, in minor units.

    `most` is the limit and `left` is the amount that it still allows. `str()` gives a sentence for display.
    """

    account: AccountState
    """The account whose limit refused the transfer, as read after the refusal."""
    side: str
    """The side that the limit applies to: "debit" or "credit"."""
    limit: str
    """Name of the `Limits` field whose limit refused the transfer.

    If the day limit refused it but the month limit has no more room left than the day limit, this is "month_max".
    """
    most: int
    """The maximum amount of the velocity limit that refused the transfer, in minor units."""
    left: int
    """Minor units that the limit still allows."""
    free_at: int | None
    """When the limit resets, in nanoseconds since the Unix epoch, or None if waiting would not help."""

    def said(self, account: str, time: Callable[[int], str] = _format_utc_seconds) -> str:
        """Describe in a sentence how much the velocity limit still allows.

        `account` is the label to show for the account, and `time` formats the time at which the limit resets.
        """
        limit_amount, remaining_amount = (f"{self.account.balance.whole(minor):f}" for minor in (self.most, self.left))
        direction = f"{'leave' if self.side == 'debit' else 'reach'} {account}"
        if self.free_at is not None:
            return f"{remaining_amount} of {limit_amount} may still {direction}; more is free at {time(self.free_at)}"
        day = "a business day" if self.account.limits_time_zone in ("", "business") else "a day"
        spans = {"payment_max": "one payment", "day_max": day, "month_max": "a month"}
        return f"at most {remaining_amount} may {direction} in {spans[self.limit]}"

    def __str__(self) -> str:
        """Describe how much the velocity limit still allows, identifying the account by its name or id."""
        return self.said(self.account.name or str(self.account.id))


def left_after(outcome: int, account: AccountState) -> Left | None:
    """Return how much is left under the velocity limit that caused the refusal `outcome`, or None if the account no
    longer has that limit.
    """
    side = LIMITED_SIDES[outcome]
    limits, allowance = getattr(account, f"{side}_limits") or Limits(), getattr(account.balance, f"{side}_allowance")
    if "PAYMENT" in Outcome(outcome).name:
        payment_max: Any = limits.payment_max
        return None if payment_max is None else Left(account, side, "payment_max", payment_max, payment_max, None)
    if allowance is None or allowance.left_today is None:
        return None
    remaining_amount = allowance.left_today
    if remaining_amount == limits.day_max:
        return Left(account, side, "day_max", remaining_amount, remaining_amount, None)
    limit, free_at = "day_max", allowance.next_day_at
    # Waiting for the next day does not help if the month limit refused, or if it allows no more than the day limit.
    if allowance.left_this_month == remaining_amount or (
        "MONTH" in Outcome(outcome).name and allowance.left_this_month is not None
    ):
        limit, remaining_amount, free_at = "month_max", allowance.left_this_month, allowance.next_month_at
    payment_max = getattr(limits, limit)
    return Left(
        account, side, limit, payment_max, remaining_amount, None if remaining_amount == payment_max else free_at
    )
