"""An in-memory ledger with the `postingengine.AsyncClient` methods that `chaos` uses.

By default the ledger is correct, but it is sometimes slow and loses responses, like a cluster under fault injection. It
can also have one deliberate bug from `Lie`, which the checker must detect from the responses alone.
"""

import asyncio
import copy
import random
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from enum import StrEnum
from types import SimpleNamespace
from typing import Any, NamedTuple

import grpc

from engine.core.conditions import AT_MOST, AVAILABLE, NEGATIVE
from postingengine import (
    AMOUNT_ALL,
    NO_LIMIT,
    Account,
    AccountFlag,
    Consistency,
    Flag,
    IdBytes,
    Kind,
    Outcome,
    Result,
    Side,
    Transfer,
)
from postingengine.common.conditions import is_condition
from postingengine.common.faults import ErrorStatus
from postingengine.events import Place, cursor_of, places_of
from postingengine.faults import fault_of
from postingengine.results import NO_POSITION
from postingengine.statements import ReservationState

BEGAN_NS = 1_700_000_000 * 10**9
NS = 10**9
OPEN, COMMITTED = ReservationState.OPEN, ReservationState.COMMITTED
RELEASED, EXPIRED = ReservationState.RELEASED, ReservationState.EXPIRED
ENDS = {
    COMMITTED: Outcome.RESERVATION_ALREADY_COMMITTED,
    RELEASED: Outcome.RESERVATION_ALREADY_RELEASED,
    EXPIRED: Outcome.RESERVATION_EXPIRED,
}


class Lie(StrEnum):
    """The deliberate bugs that the fake ledger can have."""

    NONE = "honest"
    NO_SYNC = "forgets what it has just answered"
    NO_IDS = "posts again what is asked again"
    NEW_OUTCOME = "judges a refused payment anew"
    STALE_READ = "a deposed leader answers reads"
    OLDER_READ = "a stale read is older than it says"
    OWN_FORGOTTEN = "a read lacks what its own caller was answered"
    EARLY_EXPIRY = "holds expire early"
    NO_EXPIRY = "holds never expire"
    STAYS_RESERVED = "money stays reserved when a hold has ended"
    LOST_DECISION = "one group never hears what another one decided"
    MONEY_ON_ITS_WAY = "refuses while money is on its way back"
    TWO_TIMES = "each group books by its own clock"
    OVERDRAWN = "two checks of a limit at a time"
    FLOATS = "reckons in floating point"
    HALF_A_CHAIN = "a chain ends after its first leg"
    NEW_PAST = "books into the past"
    LATE_JOURNAL = "a journal is not in the order of its answers"
    FALSE_AVAILABLE = "tells more to spend than there is"
    FALSE_RESERVED = "tells holds for an account that nobody made"
    FALSE_REST = "tells more left of a hold than it was for"
    FALSE_END = "tells another end of a hold than it had"
    NEW_TIME = "gives a refusal a new time whenever it is asked again"
    USED_TWICE = "commits a hold that has ended"
    FORGOTTEN = "forgets for a moment what is reserved"
    NEW_REASON = "judges what is sent under a taken id"
    FALSE_REASON = "takes a hold that was committed in part for one that has ended"
    NEW_PLACE = "tells another position when it is asked again"
    ONE_PLACE = "gives two payments one position"
    NOT_MARKED = "tells a known outcome as a new one"
    ALL_MARKED = "tells new outcomes as known"
    EVENT_SKIPPED = "leaves out an event now and then"
    EVENT_TWICE = "tells an event again that was told"
    EVENT_MOVED = "tells an event at another time than the time before"
    METADATA_DROPPED = "omits the metadata of an event"
    ADJUSTMENT_IGNORED = "acknowledges an adjustment but keeps the old total"
    REMAINDER_IGNORED = "charges the last source of a payment in full"
    REFUND_TOO_LARGE = "reverses more than the original moved"
    FREEZE_IGNORED = "acknowledges a freeze but goes on paying"
    STAYS_FROZEN = "acknowledges an unfreeze but goes on refusing"
    DEBIT_BLOCK_IGNORED = "acknowledges a block but goes on debiting"
    CREDIT_BLOCK_IGNORED = "acknowledges a block but goes on crediting"
    STAYS_BLOCKED = "acknowledges the end of a block but goes on refusing"
    BLOCK_WITHOUT_EXEMPTIONS = "applies a block to commits and forced transfers"
    MAXIMUM_IGNORED = "acknowledges a maximum balance but does not enforce it"
    MAXIMUM_TOO_LOW = "refuses credits that fit under the maximum balance"
    ADDED_LIMIT_IGNORED = "acknowledges a balance limit but does not enforce it"
    CLOSING_IGNORED = "acknowledges a closing but goes on paying"
    REDACTION_IGNORED = "acknowledges a redaction but keeps the name"
    CONDITION_IGNORED = "posts a chain whose condition is not met"
    CONDITION_TOO_STRICT = "refuses a balance that equals the bound of a condition"
    DEBT_SKIPPED = "pays a later destination before an earlier debt"
    LOCK_IGNORED = "acknowledges a lock but goes on posting into its days"
    LOCK_TOO_LONG = "locks one day too many"
    LIMIT_PER_LEG = "applies a limit per payment to each leg alone"
    PAYMENT_LIMIT_TOO_LOW = "refuses a chain whose total equals the limit per payment"


class Line(NamedTuple):
    """The debit or credit entry of a transfer on one account."""

    id: bytes
    side: Side
    amount: int
    timestamp: int
    position: int


@dataclass
class Hold:
    """A reservation with its deadline, remaining amount and state."""

    transfer: Transfer
    until_ns: int
    left: int
    state: ReservationState = OPEN
    committed: int = 0


@dataclass
class Book:
    """The entries and balances of one account."""

    is_limited: bool
    lines: list[Line] = field(default_factory=list)
    reserved: int = 0
    debits: int = 0
    credits: int = 0
    on_its_way: int = 0
    version: int = 1
    is_frozen: bool = False
    is_closed: bool = False
    debit_block: str = ""
    credit_block: str = ""
    balance_max: int = NO_LIMIT
    reserved_credits: int = 0
    name: str = ""
    payment_max: int | None = None


class PlainLedger:
    """A fake ledger with two groups. The last bit of the credit account's id selects a transfer's group."""

    def __init__(self, lie: Lie = Lie.NONE, *, seed: int = 1, lost_answers: float = 0.02) -> None:
        self.lie, self.rng, self.lost = lie, random.Random(seed), lost_answers
        self.is_away = False
        self.books: dict[bytes, Book] = {}
        self.holds: dict[bytes, Hold] = {}
        self.open: list[Hold] = []
        self.reversible: dict[bytes, int] = {}
        self.bodies: dict[bytes, tuple[tuple[Transfer, ...], list[Result]]] = {}
        self.journals: list[list[Any]] = [[], []]
        """The journal of each group, indexed by position."""
        self.lies = self.locked_before_ns = 0

    # -- client methods

    async def create_accounts(self, accounts: Iterable[Account], *, timeout_s: float | None = None) -> Any:
        for one in accounts:
            assert isinstance(one.id, bytes)
            self.books.setdefault(one.id, Book(bool(one.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)))
            self.books[one.id].payment_max = one.debit_limits and one.debit_limits.payment_max
        return SimpleNamespace(results=lambda: [SimpleNamespace(timestamp=self.now_ns())])

    async def update_account(self, update, *, timeout_s):
        async with self.answering(timeout_s, [update.id]):
            book = self.books[update.account]
            if is_new := book.version == update.expected_version:
                if update.add_balance_limit and book.debits + book.reserved > book.credits:
                    return Result(IdBytes(update.id), Outcome.LIMIT_BELOW_USE, self.now_ns(), 0, NO_POSITION, 0)
                self.apply_update(book, update)
            return Result(IdBytes(update.id), Outcome.ACCOUNT_UPDATED, self.now_ns(), 0, NO_POSITION, int(not is_new))

    async def lock_period(self, last_day: date, *, timeout_s: float) -> None:
        async with self.answering(timeout_s):
            day_count = (last_day - date(1970, 1, 1)).days + 1 + self.lies_now(Lie.LOCK_TOO_LONG, 1.0)
            if not self.lies_now(Lie.LOCK_IGNORED, 1.0):
                self.locked_before_ns = max(self.locked_before_ns, day_count * 86_400 * NS)

    async def post_chain(self, transfers: Sequence[Transfer], *, timeout_s: float | None = None) -> list[Result]:
        assert timeout_s is not None
        ids = [one.id for one in transfers if isinstance(one.id, bytes)]
        async with self.answering(timeout_s, ids):
            return self.post(tuple(transfers))

    async def post_batch(self, transfers: Sequence[Transfer], *, timeout_s: float) -> list[Result]:
        async with self.answering(timeout_s, [transfer.id for transfer in transfers]):
            return [result for transfer in transfers for result in self.post((transfer,))]

    async def accounts(
        self, ids: Iterable[bytes], *, consistency: Consistency, timeout_s: float | None = None
    ) -> list[Any]:
        lie = {Consistency.STALE: Lie.OLDER_READ, Consistency.OWN_WRITES: Lie.OWN_FORGOTTEN}.get(consistency)
        async with self.answering(timeout_s):
            return [self.balance(one, lie or Lie.STALE_READ) for one in ids]

    async def balance_at(self, account: bytes, time: int, *, timeout_s: float | None = None) -> Any:
        async with self.answering(timeout_s):
            lines = [one for one in self.books[account].lines if one.timestamp <= time]
            debits, credits = (sum(one.amount for one in lines if one.side is side) for side in Side)
            read_at = SimpleNamespace(as_of=self.now_ns())
            return SimpleNamespace(debits_posted=debits, credits_posted=credits, read_at=read_at)

    async def transfers(self, ids: Iterable[bytes], *, timeout_s: float | None = None) -> list[Any]:
        async with self.answering(timeout_s):
            self.expire()
            return [self.look_up(id) if id in self.bodies else None for id in ids]

    async def statement_pages(
        self, account: bytes, *, page_entries: int, timeout_s: float | None = None
    ) -> AsyncIterator[list[Any]]:
        async with self.answering(timeout_s):
            balance, page = 0, []
            for one in sorted(self.books[account].lines, key=lambda line: line.timestamp):
                balance += one.amount if one.side is Side.CREDIT else -one.amount
                page.append(
                    SimpleNamespace(
                        transfer_id=one.id,
                        side=one.side,
                        amount=one.amount,
                        running_balance=balance,
                        timestamp=one.timestamp,
                        group=0,
                        position=one.position,
                    )
                )
        yield page

    async def event_batches(
        self, begin: str | int, *, accounts: Iterable[bytes], refusals: bool
    ) -> AsyncGenerator[Any]:
        assert refusals
        async with self.answering(10.0):
            places = dict(enumerate([Place(0, 0)] * 2)) if isinstance(begin, int) else places_of(begin)
        while True:
            for group, journal in enumerate(self.journals):
                at = places[group].position
                events = [self.retold(one) for one in journal[at:] if not self.lies_now(Lie.EVENT_SKIPPED, 0.01)]
                places[group] = Place(len(journal), 0)
                yield Batch(events, dict(places))
                if events and self.lies_now(Lie.EVENT_TWICE):
                    yield Batch(events[-1:], dict(places))
            await asyncio.sleep(0.1)
            while self.is_away:
                await asyncio.sleep(0.1)

    # -- implementation

    def look_up(self, id: bytes) -> Any:
        hold, result = self.holds.get(id), next(result for result in self.bodies[id][1] if result.id == id)
        return SimpleNamespace(
            outcome=result.outcome,
            reversed=result.moved - self.reversible.get(id, result.moved),
            reservation_state=self.told(hold) if hold else ReservationState.NONE,
            remaining=self.rest(hold) if hold else 0,
        )

    def apply_update(self, book: Book, update: Any) -> None:
        book.version += 1
        for attribute, value, lie in (
            ("is_frozen", update.frozen, Lie.FREEZE_IGNORED if update.frozen else Lie.STAYS_FROZEN),
            ("is_closed", update.closed, Lie.CLOSING_IGNORED),
            ("debit_block", update.debit_block, Lie.DEBIT_BLOCK_IGNORED if update.debit_block else Lie.STAYS_BLOCKED),
            ("credit_block", update.credit_block, Lie.CREDIT_BLOCK_IGNORED),
            ("balance_max", update.balance_max, Lie.MAXIMUM_IGNORED),
            ("is_limited", bool(update.add_balance_limit) or None, Lie.ADDED_LIMIT_IGNORED),
            ("name", "" if update.redact else None, Lie.REDACTION_IGNORED),
        ):
            if value is not None and not self.lies_now(lie, 1.0):
                setattr(book, attribute, value)
        book.name = update.name or book.name

    def retold(self, event: Any) -> Any:
        moved_ns = self.lies_now(Lie.EVENT_MOVED, 0.01)
        return SimpleNamespace(**{**vars(event), "timestamp": event.timestamp + moved_ns})

    def now_ns(self) -> int:
        return BEGAN_NS + int(asyncio.get_running_loop().time() * NS)

    def answering(self, timeout_s: float | None, ids: Sequence[bytes] = ()) -> Answering:
        return Answering(self, timeout_s or 10.0, ids)

    def lies_now(self, lie: Lie, share: float = 0.1) -> bool:
        """Return whether to trigger this bug now. If it is the ledger's bug, it triggers with probability `share`."""
        lied = self.lie is lie and self.rng.random() < share
        self.lies += lied
        return lied

    def told(self, hold: Hold) -> ReservationState:
        others = [state for state in ENDS if state is not hold.state]
        is_false = hold.state is not OPEN and self.lies_now(Lie.FALSE_END)
        return self.rng.choice(others) if is_false else hold.state

    def rest(self, hold: Hold) -> int:
        return hold.left + int(hold.transfer.amount) * self.lies_now(Lie.FALSE_REST) * 2

    def balance(self, account: bytes, stale: Lie) -> Any:
        self.expire()
        book = self.books[account]
        debits, credits = book.debits, book.credits
        if self.lies_now(stale, 0.5 if stale is not Lie.STALE_READ else 0.1):
            old = [one for one in book.lines if one.timestamp < self.now_ns() - NS]
            debits, credits = (sum(one.amount for one in old if one.side is side) for side in Side)
        reserved = 0 if self.lies_now(Lie.FORGOTTEN) else book.reserved
        held = (debits, credits, reserved, book.reserved_credits + 500_000 * self.lies_now(Lie.FALSE_RESERVED))
        available = credits - debits - reserved + self.lies_now(Lie.FALSE_AVAILABLE)
        balance = (*held, credits - debits, available, 2, SimpleNamespace(stale_ms=0, group=account[-1] & 1))
        names = (
            *("debits_posted", "credits_posted", "debits_reserved", "credits_reserved"),
            *("posted", "available", "scale", "read_at"),
        )
        told = _Balance(balance, dict(zip(names, balance, strict=False)))
        return SimpleNamespace(
            balance=told,
            flags=AccountFlag.NONE,
            overdraft_limit=0,
            name=book.name,
            description="",
            metadata={},
            version=book.version,
        )

    def expire(self) -> None:
        for hold in list(self.open):
            if self.now_ns() >= hold.until_ns and self.lie is not Lie.NO_EXPIRY:
                self.end(hold, EXPIRED)

    def end(self, hold: Hold, state: ReservationState) -> None:
        if not self.lies_now(Lie.STAYS_RESERVED):
            self.books[_bytes(hold.transfer.debit)].reserved -= hold.left
        self.books[hold.transfer.credit].reserved_credits -= hold.left
        hold.left, hold.state = 0, state
        self.open.remove(hold)

    def post(self, legs: tuple[Transfer, ...]) -> list[Result]:
        """Validate and post a chain, or replay its earlier results if its ids are known."""
        self.expire()
        known = [self.bodies.get(_bytes(one.id)) for one in legs]
        if all(found is not None and found[0] == legs for found in known):
            assert known[0] is not None
            told = known[0][1]
            is_anew = (told[0].posted and self.lies_now(Lie.NO_IDS, 0.5)) or (
                not told[0].posted and self.lies_now(Lie.NEW_OUTCOME, 0.5)
            )
            if not is_anew:
                later_ns = not told[0].posted and self.lies_now(Lie.NEW_TIME, 0.5)
                moved, mark = self.lies_now(Lie.NEW_PLACE), 1 - self.lies_now(Lie.NOT_MARKED)
                return [
                    _change_result(
                        one,
                        result_flags=mark,
                        timestamp=one.timestamp + later_ns,
                        journal_position=one.journal_position + moved,
                    )
                    for one in told
                ]
        elif any(known):
            if self.lies_now(Lie.NEW_REASON, 0.5):
                return self.refused(legs, Outcome.INSUFFICIENT_FUNDS, 0)
            place = known.index(next(filter(None, known)))
            told = self.refused(legs, Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT, place, is_stored=False)
            return [one._replace(journal_position=NO_POSITION) for one in told]
        results = self.judged(legs)
        for one in legs:
            self.bodies[_bytes(one.id)] = (legs, results)
        return results

    def copy_for(self, legs: tuple[Transfer, ...]) -> PlainLedger:
        """Return a copy of the state that a chain can change, on which that chain can be tried."""
        trial, originals = copy.copy(self), {leg.followed for leg in legs}
        trial.books = {key: replace(self.books[key], lines=[]) for leg in legs for key in (leg.debit, leg.credit)}
        trial.holds = {key: replace(self.holds[key]) for key in originals if key in self.holds}
        trial.reversible = {key: self.reversible[key] for key in originals if key in self.reversible}
        trial.open, trial.lies_now = list(trial.holds.values()), self.lies_now
        return trial

    def resolve_amount(self, leg: Transfer, wanted: int) -> int:
        """Return the amount that a leg moves if it is posted."""
        if is_condition(leg) or (leg.flags & Flag.BALANCING_CREDIT and self.lies_now(Lie.DEBT_SKIPPED, 0.5)):
            return 0
        if wanted == AMOUNT_ALL:
            return self.holds[leg.followed].left if leg.followed in self.holds else self.reversible.get(leg.followed, 0)
        debit, credit = self.books[leg.debit], self.books[leg.credit]
        if leg.flags & Flag.BALANCING_DEBIT:
            wanted = min(wanted, debit.credits - debit.debits - debit.reserved)
        if leg.flags & Flag.BALANCING_CREDIT:
            balance_max = 0 if credit.balance_max == NO_LIMIT else credit.balance_max
            wanted = min(wanted, balance_max + credit.debits - credit.credits - credit.reserved_credits)
        return max(0, wanted)

    def judged(self, legs: tuple[Transfer, ...]) -> list[Result]:
        trial, resolved, unpaid = self.copy_for(legs), [], 0
        for number, leg in enumerate(legs):
            is_remainder = leg.flags & Flag.REMAINDER and not self.lies_now(Lie.REMAINDER_IGNORED, 0.5)
            wanted = unpaid if is_remainder else leg.amount
            resolved.append(replace(leg, amount=trial.resolve_amount(leg, wanted)))
            unpaid = wanted - resolved[-1].amount
            reason = trial.check_frozen(leg) or trial.reason(resolved[-1]) or trial.check_controls(resolved[-1])
            reason = reason or self.check_payment_limit(resolved)
            if is_condition(leg):
                reason = self.check_condition(leg)
            elif 0 < leg.effective_at < self.locked_before_ns:
                reason = Outcome.PERIOD_LOCKED
            if reason is not None:
                if reason is Outcome.INSUFFICIENT_FUNDS:
                    self.hold_up(legs[0])
                return self.refused(legs, reason, number)
            trial.take_effect(resolved[-1], self.now_ns())
        legs = tuple(resolved)
        timestamp, group = self.now_ns(), _bytes(legs[-1].credit)[-1] & 1
        if self.lies_now(Lie.NEW_PAST):
            timestamp -= 3 * NS
        if self.lies_now(Lie.HALF_A_CHAIN) and len(legs) > 1:
            self.take_effect(legs[0], timestamp)
            first, *others = self.results(legs, [Outcome.POSTED] * len(legs), timestamp, group)
            return [first, *(_change_result(one, outcome=Outcome.CHAIN_FAILED) for one in others)]
        if not self.lies_now(Lie.NO_SYNC, 0.02):
            for one in legs:
                self.take_effect(one, timestamp)
        return self.results(legs, [Outcome.POSTED] * len(legs), timestamp, group)

    def check_payment_limit(self, legs: list[Transfer]) -> Outcome | None:
        """Check the last of a chain's legs so far. Only the card has such a limit, and all its legs count."""
        if (limit := self.books[legs[-1].debit].payment_max) is None:
            return None
        total = sum(leg.amount for leg in legs[-1 if self.lies_now(Lie.LIMIT_PER_LEG, 1.0) else 0 :])
        is_refused = total + self.lies_now(Lie.PAYMENT_LIMIT_TOO_LOW, 1.0) > limit
        return Outcome.DEBIT_PAYMENT_MAX_EXCEEDED if is_refused else None

    def check_condition(self, leg: Transfer) -> Outcome | None:
        book = self.books[leg.debit]
        balance = book.credits - book.debits - book.reserved * bool(leg.code & AVAILABLE)
        excess = balance - (-leg.amount if leg.code & NEGATIVE else leg.amount)
        is_met = (-excess if leg.code & AT_MOST else excess) >= self.lies_now(Lie.CONDITION_TOO_STRICT, 1.0)
        return None if is_met or self.lies_now(Lie.CONDITION_IGNORED, 1.0) else Outcome.CONDITION_FAILED

    def check_frozen(self, leg: Transfer) -> Outcome | None:
        if leg.kind in (Kind.RELEASE, Kind.ADJUST):
            return None
        if self.books[leg.debit].is_frozen:
            return Outcome.DEBIT_ACCOUNT_FROZEN
        return Outcome.CREDIT_ACCOUNT_FROZEN if self.books[leg.credit].is_frozen else None

    def check_controls(self, leg: Transfer) -> Outcome | None:
        payer, payee, amount = self.books[leg.debit], self.books[leg.credit], leg.amount
        if leg.kind is Kind.REVERSE:
            payer, payee = payee, payer
        elif leg.kind is Kind.ADJUST:
            amount -= self.holds[leg.followed].committed + self.holds[leg.followed].left
        if payee.is_closed:
            return Outcome.CREDIT_ACCOUNT_CLOSED
        is_exempt = leg.kind in (Kind.COMMIT, Kind.RELEASE) or leg.flags & Flag.FORCE or amount <= 0
        is_blocked = payer.debit_block or payee.credit_block
        if is_blocked and (not is_exempt or self.lies_now(Lie.BLOCK_WITHOUT_EXEMPTIONS, 1.0)):
            return Outcome.DEBITS_BLOCKED if payer.debit_block else Outcome.CREDITS_BLOCKED
        if is_exempt or payee.balance_max == NO_LIMIT:
            return None
        room = payee.balance_max - payee.credits + payee.debits - payee.reserved_credits
        return Outcome.CREDIT_LIMIT_EXCEEDED if amount > room or self.lies_now(Lie.MAXIMUM_TOO_LOW, 1.0) else None

    def check_funds(self, leg: Transfer, payer: bytes, needed: int) -> Outcome | None:
        book = self.books[payer]
        available = max(0, book.credits - book.debits - book.reserved - book.on_its_way)
        is_short = book.is_limited and available < needed and not leg.flags & Flag.FORCE
        return Outcome.INSUFFICIENT_FUNDS if is_short and not self.lies_now(Lie.OVERDRAWN) else None

    def reason(self, leg: Transfer) -> Outcome | None:
        if leg.kind in (Kind.POST, Kind.RESERVE):
            return self.check_funds(leg, leg.debit, leg.amount)
        if leg.followed in self.holds:
            return self.check_reservation(leg, self.holds[leg.followed])
        if leg.followed not in self.reversible:
            return Outcome.FOLLOWED_MISSING
        if leg.amount > self.reversible[leg.followed] and not self.lies_now(Lie.REFUND_TOO_LARGE, 1.0):
            return Outcome.AMOUNT_EXCEEDS_ORIGINAL
        return self.check_funds(leg, leg.credit, leg.amount)

    def check_reservation(self, leg: Transfer, hold: Hold) -> Outcome | None:
        if hold.state is not OPEN:
            return None if leg.kind is not Kind.ADJUST and self.lies_now(Lie.USED_TWICE, 0.5) else ENDS[hold.state]
        if hold.committed and self.lies_now(Lie.FALSE_REASON, 0.5):
            return ENDS[COMMITTED]
        if leg.kind is not Kind.ADJUST:
            return Outcome.AMOUNT_EXCEEDS_RESERVATION if leg.amount > hold.left else None
        if leg.amount <= hold.committed:
            return Outcome.AMOUNT_ALREADY_COMMITTED
        return self.check_funds(leg, leg.debit, leg.amount - hold.committed - hold.left)

    def adjust(self, leg: Transfer, timestamp: int) -> None:
        hold = self.holds[leg.followed]
        change = 0 if self.lies_now(Lie.ADJUSTMENT_IGNORED, 1.0) else leg.amount - hold.committed - hold.left
        hold.left += change
        self.books[leg.debit].reserved += change
        self.books[leg.credit].reserved_credits += change
        if leg.expires_after_s:
            hold.until_ns = timestamp + leg.expires_after_s * NS

    def hold_up(self, leg: Transfer) -> None:
        """Inject the bug in which a refused payment blocks the account's funds for a while and causes false
        refusals.
        """
        book = self.books[_bytes(leg.debit)]
        if self.lie is Lie.MONEY_ON_ITS_WAY:
            self.lies += 1
            back = book.credits - book.debits
            book.on_its_way += back
            asyncio.get_running_loop().call_later(1.5, lambda: setattr(book, "on_its_way", book.on_its_way - back))

    def take_effect(self, one: Transfer, timestamp: int) -> None:
        debit, credit, amount = _bytes(one.debit), _bytes(one.credit), int(one.amount)
        if one.kind is Kind.RESERVE:
            lasts_ns = one.expires_after_s * NS // (2 if self.lie is Lie.EARLY_EXPIRY else 1)
            self.holds[_bytes(one.id)] = Hold(one, timestamp + lasts_ns, amount)
            self.open.append(self.holds[_bytes(one.id)])
            self.books[debit].reserved += amount
            self.books[credit].reserved_credits += amount
            return
        if one.kind is Kind.ADJUST:
            self.adjust(one, timestamp)
            return
        self.reversible[one.id] = amount
        if one.kind is Kind.REVERSE:
            debit, credit = credit, debit
            self.reversible[one.followed] -= amount
        elif one.kind is not Kind.POST and (hold := self.holds[one.followed]).state is OPEN:
            hold.left, hold.committed = hold.left - amount, hold.committed + amount
            self.books[debit].reserved -= amount
            self.books[credit].reserved_credits -= amount
            if not (one.flags & Flag.KEEP_REST and hold.left):
                self.end(hold, COMMITTED if one.kind is Kind.COMMIT else RELEASED)
        if one.kind is Kind.RELEASE:
            return
        self.book(debit, _bytes(one.id), Side.DEBIT, amount, timestamp)
        if self.lies_now(Lie.LOST_DECISION):
            return
        if self.lie is Lie.FLOATS:
            amount = int(amount / 100 * 100)
        self.book(credit, _bytes(one.id), Side.CREDIT, amount, timestamp + self.lies_now(Lie.TWO_TIMES) * NS)

    def book(self, account: bytes, id: bytes, side: Side, amount: int, timestamp: int) -> None:
        book = self.books[account]
        book.lines.append(Line(id, side, amount, timestamp, len(book.lines)))
        book.debits += amount * (side is Side.DEBIT)
        book.credits += amount * (side is Side.CREDIT)

    def refused(
        self, legs: tuple[Transfer, ...], reason: Outcome, number: int, *, is_stored: bool = True
    ) -> list[Result]:
        outcomes = [Outcome.CHAIN_FAILED] * len(legs)
        outcomes[number] = reason
        group = _bytes(legs[-1].credit)[-1] & 1
        return self.results(legs, outcomes, self.now_ns(), group, is_stored=is_stored)

    def results(
        self,
        legs: tuple[Transfer, ...],
        outcomes: list[Outcome],
        timestamp: int,
        group: int,
        *,
        is_stored: bool = True,
    ) -> list[Result]:
        results, journal = [], self.journals[group]
        for one, outcome in zip(legs, outcomes, strict=True):
            position, id = len(journal), IdBytes(_bytes(one.id))
            if is_stored:
                event = {"id": id, "kind": one.kind, "outcome": outcome, "amount": int(one.amount)}
                reference = SimpleNamespace(text=one.reference if isinstance(one.reference, str) else "")
                metadata = {} if self.lies_now(Lie.METADATA_DROPPED) else one.metadata
                event |= {
                    "code": one.code,
                    "reference": reference,
                    "description": one.description,
                    "metadata": metadata,
                }
                journal.append(
                    SimpleNamespace(**event, timestamp=timestamp, group=group, position=position, redacted=False)
                )
            if self.lies_now(Lie.LATE_JOURNAL):
                position += 1000
            position -= bool(position) and self.lies_now(Lie.ONE_PLACE)
            mark = int(self.lies_now(Lie.ALL_MARKED, 1.0))
            results.append(Result(id, outcome, timestamp, group, position, mark))
            results[-1].moved = one.amount if outcome is Outcome.POSTED else 0
        return results


class Batch(list[Any]):
    """A stand-in for `postingengine.EventBatch`."""

    def __init__(self, events: list[Any], places: dict[int, Place]) -> None:
        super().__init__(events)
        self.places, self.cursor = places, cursor_of(places)


class Answering:
    """Simulates the network delay of a request and of its response, either of which may be lost."""

    def __init__(self, ledger: PlainLedger, timeout_s: float, ids: Sequence[bytes]) -> None:
        self.ledger, self.left_s, self.ids = ledger, timeout_s, ids

    async def __aenter__(self) -> None:
        await self.travel()

    async def __aexit__(self, *_: object) -> None:
        await self.travel()

    async def travel(self) -> None:
        rng = self.ledger.rng
        takes_s = rng.choice((0.001, 0.002, 0.005, 0.2))
        if self.ledger.is_away or rng.random() < self.ledger.lost:
            takes_s = self.left_s
        await asyncio.sleep(min(takes_s, self.left_s))
        self.left_s -= takes_s
        if self.left_s <= 0:
            told = ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer came within the deadline")
            raise fault_of(told, outcome_unknown=bool(self.ids), ids=self.ids)


class _Balance(tuple[Any, ...]):
    """A stand-in for `postingengine.Balance`."""

    def __new__(cls, values: tuple[Any, ...], names: dict[str, Any]) -> _Balance:
        made = super().__new__(cls, values)
        made.__dict__.update(names)
        return made


def _change_result(result: Result, **fields: Any) -> Result:
    changed = result._replace(**fields)
    changed.moved = result.moved
    return changed


def _bytes(id: Any) -> bytes:
    assert isinstance(id, bytes)
    return bytes(id)
