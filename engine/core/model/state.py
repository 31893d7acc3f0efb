"""The data classes of the reference model: accounts, and stored records with their outcomes."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from engine.core.accounts.controls import (
    BUCKET_BLOCK_FLAGS,
    BUCKET_BLOCK_SHIFT,
    CONTROLLED_FLAG,
    NO_CONTROLS,
    Controls,
    extract_bucket_blocks,
)
from engine.core.accounts.velocity_limits import VelocityLimit
from engine.core.cross_group import plan
from engine.core.formats.record_objects import Event
from engine.core.formats.records import COUNTER_MODULUS, SHARE_NETTING_THRESHOLD, AccountFlag, Kind
from engine.core.outcomes import Outcome, took_effect

NS_PER_S: Final = 1_000_000_000


@dataclass
class SideTotals:
    """The posted and reserved totals of an account's debit or credit side."""

    posted: int = 0
    reserved: int = 0

    @property
    def used(self) -> int:
        """The posted plus the reserved amount, which is the total that a balance limit applies to."""
        return self.posted + self.reserved


@dataclass
class RecordedChain:
    """The records that were stored together: a chain of linked transfers, or a single transfer or account command."""

    legs: list[StoredRecord] = field(default_factory=list)
    had_conflict: bool = False
    """Whether the chain of linked transfers reused an id.

    If so, only its new transfers are stored, each as CHAIN_FAILED.
    """
    rules: int = 0
    """For a cross-group transaction, the format version of the log record that stored it."""


class LegPlacement(NamedTuple):
    """The transaction that a cross-group transfer belongs to, and the groups and local accounts that it involves."""

    transaction_id: bytes
    side: plan.LegGroups
    coordinator: int
    accounts: tuple[bytes, bytes] | None
    """The debit and credit accounts on which this group books the transfer, or None if other groups own both.

    A transit account stands in for an account of another group.
    """


class ReservationStart(NamedTuple):
    """The journal position, time, deadline and amount with which a cross-group reservation was opened in this group."""

    position: int
    timestamp: int
    deadline: int | None
    amount: int


@dataclass(eq=False)
class StoredRecord:
    """A transfer or account command in the model's history, with its permanent outcome."""

    event: Event
    outcome: Outcome
    position: int
    timestamp: int
    chain: RecordedChain
    moved: int
    """The amount that moved, or the requested amount if the transfer was refused."""
    reversed: int = 0
    remaining: int = 0
    ended: Outcome | None = None
    """For a RESERVE that has ended, the outcome with which later commits and releases are refused."""
    placement: LegPlacement | None = None
    """The transaction, groups and local accounts of a cross-group transfer, or None for a local record.

    A cross-group reservation can have ended and still have a remaining amount.
    """
    reservation_start: ReservationStart | None = None
    is_locked: bool = False
    """Whether a prepared transaction will commit, release or reverse this transfer, which this group coordinates."""
    adjusted_by: int = 0
    """The sum of the changes that adjustments have made to this reservation's amount."""
    adjusted_deadline: int | None = None
    is_being_adjusted: bool = False
    """Whether this participant has prepared an adjustment of this reservation."""

    @property
    def total(self) -> int:
        """The committed plus the remaining amount of an open reservation."""
        return (self.reservation_start.amount if self.reservation_start else self.moved) + self.adjusted_by

    @property
    def open_amount(self) -> int:
        """The remaining amount of a reservation that has not ended, or else 0."""
        return 0 if self.ended else self.remaining

    @property
    def accounts(self) -> tuple[bytes, bytes] | None:
        """The debit and credit account on which this group books the record, or None if both are remote."""
        return (self.event.debit, self.event.credit) if self.placement is None else self.placement.accounts

    @property
    def deadline(self) -> int | None:
        """The time at which a RESERVE expires, or None if it never does. It is already expired at exactly this time."""
        if self.adjusted_deadline is not None:
            return self.adjusted_deadline
        if self.reservation_start is not None:
            return self.reservation_start.deadline
        return self.timestamp + self.event.timeout_s * NS_PER_S if self.event.timeout_s else None

    @property
    def is_open(self) -> bool:
        """Whether this record is a reservation that still reserves an amount."""
        if self.placement is not None:
            return self.reservation_start is not None and (self.remaining > 0 or self.ended is None)
        return self.event.kind == Kind.RESERVE and took_effect(self.outcome) and self.ended is None

    def copy(self) -> StoredRecord:
        """Return a shallow copy, which belongs to the same chain."""
        return StoredRecord(**vars(self))

    def undo(self, outcome: Outcome) -> None:
        """Change this transfer from successful to refused with the given outcome, after its linked chain is rolled
        back.
        """
        self.outcome, self.moved, self.reversed, self.remaining, self.ended = outcome, self.event.amount, 0, 0, None

    def to_journal_row(self, leg: int) -> Event:
        """Build the journal row of this record as leg number `leg` of its chain."""
        return self.event._replace(amount=self.moved, timestamp=self.timestamp, outcome=self.outcome, leg=leg)


@dataclass
class ModelAccount:
    """An account of the reference model, with its balances and limits."""

    ledger: int
    code: int
    flags: int
    overdraft: int
    created: StoredRecord
    version: int = 1
    debits: SideTotals = field(default_factory=SideTotals)
    credits: SideTotals = field(default_factory=SideTotals)
    partner: bytes = b""
    """The id of the other account in this group's bucket of a split account, or empty if the account is not in a
    bucket.

    A bucket consists of a head account, which books callers' transfers, and an internal share account.
    """
    returned_total: int = 0
    """The running total, modulo 2^128, of amounts that were reserved and then returned in one bucket of a split
    account.

    It is kept on the bucket's internal share account.
    """
    velocity_limits: tuple[VelocityLimit | None, ...] = (None, None)
    """The velocity limits of the debit side and the credit side."""
    velocity_pair_number: int = 0
    """The 1-based number of the account's pair of rows (debit and credit) in the velocity limit table, or 0 if it has
    none.
    """
    controls: Controls = NO_CONTROLS

    def limits_side(self, side: int) -> bool:
        """Return whether a balance limit or a maximum balance bounds the debits (side 0) or the credits (side 1)."""
        if side:
            return (
                bool(self.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS) or self.controls.balance_max is not None
            )
        return bool(self.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)

    @property
    def blocks(self) -> int:
        """The sum of `DEBITS_BLOCKED` and `CREDITS_BLOCKED`. A bucket keeps its blocks in its flags."""
        return self.controls.blocks | extract_bucket_blocks(self.flags)

    def set_controls(self, controls: Controls) -> None:
        """Replace the blocks and the maximum balance, and the flag that shows whether there are any."""
        if self.is_head:
            self.flags = int(self.flags) & ~BUCKET_BLOCK_FLAGS | controls.blocks << BUCKET_BLOCK_SHIFT
        elif controls != self.controls:
            self.flags = int(self.flags) & ~CONTROLLED_FLAG | (0 if controls == NO_CONTROLS else CONTROLLED_FLAG)
            self.controls = controls

    def copy(self) -> ModelAccount:
        """Return a copy whose balances can change independently."""
        copy = ModelAccount(*vars(self).values())
        copy.debits = SideTotals(self.debits.posted, self.debits.reserved)
        copy.credits = SideTotals(self.credits.posted, self.credits.reserved)
        return copy

    @property
    def counters(self) -> tuple[int, int, int, int]:
        """The posted debits, posted credits, reserved debits and reserved credits, modulo 2^128 as in the kernel."""
        debits, credits_ = self.debits, self.credits
        return (
            debits.posted % COUNTER_MODULUS,
            credits_.posted % COUNTER_MODULUS,
            debits.reserved % COUNTER_MODULUS,
            credits_.reserved % COUNTER_MODULUS,
        )

    def set_velocity_limit(self, side: int, velocity_limit: VelocityLimit) -> None:
        """Replace the velocity limit of the debit side (0) or the credit side (1)."""
        self.velocity_limits = (
            (velocity_limit, self.velocity_limits[1]) if side == 0 else (self.velocity_limits[0], velocity_limit)
        )

    def net_share_counters(self) -> None:
        """Subtract the smaller of posted debits and posted credits from both if both are near overflow, keeping the
        balance.

        This applies only to a share account, which books the money moved between the buckets of a split account.
        """
        common = min(self.debits.posted, self.credits.posted)
        if self.flags & AccountFlag.SHARE and common >= SHARE_NETTING_THRESHOLD:
            self.debits.posted -= common
            self.credits.posted -= common

    def available_to_debit(self) -> int:
        """Return the amount that can be debited, including any overdraft limit on debits.

        It is negative if overdrawn.
        """
        is_limited = self.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        return self.credits.posted + (self.overdraft if is_limited else 0) - self.debits.used

    def available_to_credit(self) -> int:
        """Return the amount that can be credited, including any overdraft limit on credits or maximum balance.

        It is negative if overdrawn.
        """
        if self.controls.balance_max is not None:
            return self.debits.posted + self.controls.balance_max - self.credits.used
        is_limited = self.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
        return self.debits.posted + (self.overdraft if is_limited else 0) - self.credits.used

    @property
    def is_head(self) -> bool:
        """Whether this account is the head of a bucket, on which callers' transfers to a split account are booked."""
        return bool(self.flags & AccountFlag.BUCKET)
