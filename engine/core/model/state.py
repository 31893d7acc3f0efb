"""What the plain model remembers: records in Python values, accounts, and stored records with their outcomes."""

from dataclasses import dataclass, field
from dataclasses import replace as replace_fields
from typing import Final, NamedTuple

from engine.core.cross_group import plan
from engine.core.outcomes import Outcome, took_effect
from engine.core.record_objects import Event
from engine.core.records import EASED_FROM, TURN, AccountFlag, Kind
from engine.core.velocity_limits import Allowance

NS_PER_S: Final = 1_000_000_000


@dataclass
class Side:
    """One side of an account."""

    posted: int = 0
    reserved: int = 0

    @property
    def used(self) -> int:
        """What counts against a limit."""
        return self.posted + self.reserved


@dataclass
class Chain:
    """What was stored together: the legs of a chain, or one record alone."""

    legs: list["Stored"] = field(default_factory=list)
    burned: bool = False
    """It met a known id: only its new legs are here, each CHAIN_FAILED."""


class Place(NamedTuple):
    """Where a leg of a cross-group transaction runs."""

    chain_id: bytes
    side: plan.Side
    decider: int
    accounts: tuple[bytes, bytes] | None
    """Debit and credit account as this group books them, the far side being the transit account; None if it runs
    neither side."""


class Held(NamedTuple):
    """Since when a leg of a cross-group transaction is a hold here."""

    position: int
    timestamp: int
    deadline: int | None
    amount: int


@dataclass(eq=False)
class Stored:
    """A record with its final outcome."""

    event: Event
    outcome: Outcome
    position: int
    timestamp: int
    chain: Chain
    moved: int
    """If it took effect, the amount that moved; else the amount asked for."""
    reversed: int = 0
    remaining: int = 0
    ended: Outcome | None = None
    """Of a RESERVE that is no longer open: what its followers are told."""
    place: Place | None = None
    """Of a leg of a cross-group transaction. Its `Hold` may be done and still have something remaining."""
    held: Held | None = None

    @property
    def accounts(self) -> tuple[bytes, bytes] | None:
        """The accounts that it is booked on here."""
        return (self.event.debit, self.event.credit) if self.place is None else self.place.accounts

    @property
    def deadline(self) -> int | None:
        """When a RESERVE expires; it is expired at, and past, this time."""
        if self.held is not None:
            return self.held.deadline
        return self.timestamp + self.event.timeout_s * NS_PER_S if self.event.timeout_s else None

    @property
    def is_open(self) -> bool:
        """Whether this is a RESERVE that still holds, or may hold, something."""
        if self.place is not None:
            return self.held is not None and self.remaining > 0
        return self.event.kind == Kind.RESERVE and took_effect(self.outcome) and self.ended is None

    def copy(self) -> "Stored":
        """Return a copy of the same chain."""
        return replace_fields(self)

    def undo(self, outcome: Outcome) -> None:
        """Turn a leg that took effect into a refusal."""
        self.outcome, self.moved, self.reversed, self.remaining, self.ended = outcome, self.event.amount, 0, 0, None

    def row(self, leg: int) -> Event:
        """Return the journal row."""
        return self.event._replace(amount=self.moved, timestamp=self.timestamp, outcome=self.outcome, leg=leg)


@dataclass
class Account:
    """An account and its balances."""

    ledger: int
    code: int
    flags: int
    overdraft: int
    created: Stored
    version: int = 1
    debits: Side = field(default_factory=Side)
    credits: Side = field(default_factory=Side)
    partner: bytes = b""
    """Of a bucket's head and share account: the other's id."""
    given_back: int = 0
    """Of a share account: what reservations on its head ever gave back, modulo 2^128."""
    allowances: tuple[Allowance | None, ...] = (None, None)
    """Of its debits and its credits."""
    pair: int = 0
    """Which of the accounts that ever had allowances it is, from 1."""

    def copy(self) -> "Account":
        """Return a copy with balances of its own."""
        return replace_fields(self, debits=replace_fields(self.debits), credits=replace_fields(self.credits))

    @property
    def counters(self) -> tuple[int, int, int, int]:
        """Posted debits and credits, reserved debits and credits, as a book keeps them: those of transit accounts,
        which are exact here, turn over there."""
        debits, credits_ = self.debits, self.credits
        return debits.posted % TURN, credits_.posted % TURN, debits.reserved % TURN, credits_.reserved % TURN

    def allow(self, side: int, allowance: Allowance) -> None:
        """Replace the allowance of its debits (0) or credits (1)."""
        self.allowances = (allowance, self.allowances[1]) if side == 0 else (self.allowances[0], allowance)

    def ease(self) -> None:
        """Take what a share account got and gave alike off both counters before they fill: only the balance counts."""
        common = min(self.debits.posted, self.credits.posted)
        if self.flags & AccountFlag.SHARE and common >= EASED_FROM:
            self.debits.posted -= common
            self.credits.posted -= common

    def available_to_debit(self) -> int:
        """Signed; the overdraft limit counts where debits are limited."""
        limited = self.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        return self.credits.posted + (self.overdraft if limited else 0) - self.debits.used

    def available_to_credit(self) -> int:
        """Signed; the mirror image."""
        limited = self.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
        return self.debits.posted + (self.overdraft if limited else 0) - self.credits.used

    @property
    def is_head(self) -> bool:
        """Whether callers' entries on a split account are booked here."""
        return bool(self.flags & AccountFlag.BUCKET)
