"""Legs of cross-group transactions in plain Python: judging, securing and running what one group runs."""

import heapq
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Final, NamedTuple

from engine.core.cross_group.plan import Side
from engine.core.cross_group.required_funds import Taken, needs
from engine.core.cross_group.states import ChainState, State
from engine.core.log_record import RULES_2, RULES_5
from engine.core.model.rules import (
    BALANCE_BOUND,
    SECURED_MAX,
    Doubt,
    Refusal,
    Rules,
    Short,
    UnderWay,
    share_id,
)
from engine.core.model.state import NS_PER_S, Account, Chain, Held, Place, Stored
from engine.core.outcomes import Outcome, took_effect
from engine.core.record_objects import Event
from engine.core.records import AMOUNT_ALL, FOLLOWERS, AccountFlag, Flag, Kind, signed
from engine.core.velocity_limits import is_payment

_ENDED_BY: Final = {
    Kind.COMMIT: Outcome.RESERVATION_ALREADY_COMMITTED,
    Kind.RELEASE: Outcome.RESERVATION_ALREADY_RELEASED,
}
_BALANCING: Final = Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT
_DEBITS_LIMITED: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
_CREDITS_LIMITED: Final = AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
Moved = tuple[bytes, bytes]
"""(debited, credited) account as this group books it."""


class Part(Enum):
    """What a group does about the amount of a leg."""

    GIVEN = "it moves what was asked for, or what the other groups have secured"
    SECURES = "only another group can say how much moves: it secures as much of it as it can"
    FINDS = "it says how much moves; what the others have secured must suffice for that"


class Leg(NamedTuple):
    """One leg of a chain, as a step has it."""

    event: Event
    """As its caller sent it."""
    side: Side
    number: int
    amount: int
    given_back: int = 0
    """Of the hold that it follows."""


def transit_id(other: int, ledger: int) -> bytes:
    """Return the id of the account that balances money on its way to or from another group."""
    return b"\xff" * 8 + (1).to_bytes(2, "little") + other.to_bytes(2, "little") + ledger.to_bytes(4, "little")


def _is_move(event: Event, side: Side) -> bool:
    """Whether money goes from share account to share account, each in the group that its id names."""
    named = [int.from_bytes(name[10:12], "little") for name in (event.debit, event.credit)]
    shares = [share_id(group, 0)[:12] for group in named]
    return [event.debit[:12], event.credit[:12]] == shares and named == list(side) and side.debit != side.credit


class Legs(Rules):
    """What one group does with legs."""

    states: dict[bytes, ChainState]
    """By chain id."""

    def accounts_of(self, event: Event, side: Side) -> tuple[bytes, bytes] | None:
        """Return a leg's debit and credit account as this group books them, the far side being the transit account."""
        if self.group not in side:
            return None
        debit = event.debit if side.debit == self.group else transit_id(side.debit, event.ledger)
        return debit, event.credit if side.credit == self.group else transit_id(side.credit, event.ledger)

    def place_of(self, leg: Leg, chain_id: bytes, decider: int) -> Place:
        """Return where a leg runs."""
        return Place(chain_id, leg.side, decider, self.accounts_of(leg.event, leg.side))

    def make_transit(self, other: int, ledger: int, position: int) -> bytes:
        """Make the transit account, if there is none yet and the ledger is known."""
        name = transit_id(other, ledger)
        if name not in self.accounts and ledger in self.ledgers:
            row = position - self.next_position
            made = Stored(Event(id=name), Outcome.ACCOUNT_CREATED, position, self.time + row, Chain(), 0)
            self.accounts[name] = Account(ledger, 0, AccountFlag.TRANSIT, 0, made)
        return name

    next_position: int

    # Judging ----------------------------------------------------------------------------------------------------------

    def can_follow(self, event: Event, original: Stored) -> bool:
        """A leg of a cross-group transaction can be followed unless that is released; a hold, once its coordinator's
        decision is known."""
        if original.place is None or not took_effect(original.outcome):
            return took_effect(original.outcome)
        if original.place.chain_id not in self.states:
            return True  # an earlier leg of the chain that is being judged
        state = self.states[original.place.chain_id].state
        return state is not State.RELEASED and (state is not State.RESERVED or event.kind == Kind.REVERSE)

    def judge_leg(self, leg: Leg, decides: bool) -> tuple[Refusal | None, int]:
        """Return (the first reason to refuse, or that a bucket is short, or doubt, or None; the amount to move).

        The coordinator judges what a leg follows, wherever that runs; every group judges the accounts that it has.
        """
        accounts, part = self.accounts_of(leg.event, leg.side), self._part_in(leg, decides)
        event = leg.event._replace(amount=leg.amount) if part is Part.GIVEN else leg.event
        local = event._replace(debit=accounts[0], credit=accounts[1]) if accounts else event
        refusal: Refusal | None = self.refuse_day(event)
        if refusal is None and accounts:
            refusal = self._refuse_leg_places(event, leg.side, decides)
        if refusal is None and event.kind in FOLLOWERS and (accounts or decides):
            refusal = self._refuse_original(event, decides)
        if refusal is None and accounts and event.kind != Kind.RELEASE:
            refusal = self._refuse_state(local) or self._refuse_allowances(local._replace(amount=leg.event.amount))
        if refusal is None and accounts and part is Part.SECURES:
            local = local._replace(amount=leg.amount)
            return self._doubt_securing(local), self._securable(local)
        if refusal is None and accounts and event.kind not in (Kind.COMMIT, Kind.RELEASE):
            refusal = self._refuse_amount(local)
        amount = leg.amount if refusal else self._amount_of(local, accounts is not None, decides)
        may_lack = part is Part.FINDS and refusal in (None, Outcome.CREDIT_LIMIT_EXCEEDED)
        if may_lack and self.amount_to_move(local) > leg.amount:
            return self._short_elsewhere(leg), leg.amount
        return refusal, amount

    def judge_left(self, leg: Leg, reason: Outcome) -> Short | None:
        """Judge a measured transfer by the bucket that `reason` names: it must have what moves, and what other buckets
        owe."""
        accounts, by_credit = self.accounts_of(leg.event, leg.side), reason is Outcome.CREDIT_LIMIT_EXCEEDED
        if self.rules < RULES_5 or accounts is None or not (bucket := self.accounts[accounts[by_credit]]).is_head:
            return None
        most = self.available_to_credit(bucket) if by_credit else self.available_to_debit(bucket)
        return Short(reason) if max(0, most) < leg.amount + leg.given_back else None

    def _part_in(self, leg: Leg, decides: bool) -> Part:
        """Return what this group does about a leg's amount."""
        event, side = leg.event, leg.side
        if self.reverses_rest(event):
            return Part.FINDS if decides else Part.SECURES
        by_credit = event.kind == Kind.POST and event.flags & _BALANCING == Flag.BALANCING_CREDIT
        if not by_credit or self.rules < RULES_2 or side.debit == side.credit:
            return Part.GIVEN
        if side.credit == self.group:
            return Part.FINDS if decides or self.rules < RULES_5 else Part.GIVEN
        return Part.SECURES if side.debit == self.group and not decides else Part.GIVEN

    def _securable(self, local: Event) -> int:
        """Return how much a leg can take at most: a limit is no reason to refuse what may move less."""
        debited, credited = (self.accounts[name] for name in self._direction(local))
        amount = self._most_to_secure(local)
        for account, used, limit, available in (
            (debited, debited.debits.used, _DEBITS_LIMITED, self.available_to_debit(debited)),
            (credited, credited.credits.used, _CREDITS_LIMITED, self.available_to_credit(credited)),
        ):
            if account.flags & AccountFlag.TRANSIT:
                continue
            is_limited, room = account.flags & limit and not local.flags & Flag.FORCE, BALANCE_BOUND - 1 - used
            if is_limited:
                amount = min(amount, max(0, available))
            if amount > room:
                amount = room if is_limited else min(room, SECURED_MAX)
        return amount

    def _doubt_securing(self, local: Event) -> Doubt | None:
        """Return why it is in doubt how much this group can secure."""
        debited, credited = self._direction(local)
        for name, limit, available, reason in (
            (debited, _DEBITS_LIMITED, self.available_to_debit, Outcome.INSUFFICIENT_FUNDS),
            (credited, _CREDITS_LIMITED, self.available_to_credit, Outcome.CREDIT_LIMIT_EXCEEDED),
        ):
            account = self.accounts[name]
            is_limited = account.flags & limit and not local.flags & Flag.FORCE
            lacks = max(0, available(account)) < self._most_to_secure(local)
            if is_limited and lacks and any(self.under_way(name)):
                return Doubt(reason)
        return None

    def _direction(self, local: Event) -> Moved:
        """Return (debited, credited) account."""
        return (local.credit, local.debit) if local.kind == Kind.REVERSE else (local.debit, local.credit)

    def _most_to_secure(self, local: Event) -> int:
        return self.history[local.followed].moved if local.kind == Kind.REVERSE else local.amount

    def _short_elsewhere(self, leg: Leg) -> Outcome:
        """Return why another group could not secure what is to move."""
        debited = leg.side.credit if leg.event.kind == Kind.REVERSE else leg.side.debit
        return Outcome.CREDIT_LIMIT_EXCEEDED if debited == self.group else Outcome.INSUFFICIENT_FUNDS

    def _amount_of(self, local: Event, runs: bool, decides: bool) -> int:
        """Only the coordinator knows what is left of a hold."""
        if local.kind == Kind.COMMIT or self.reverses_rest(local):
            return self.amount_to_move(local) if decides else local.amount
        return self.amount_to_move(local) if runs else local.amount

    def _refuse_leg_places(self, event: Event, side: Side, decides: bool) -> Outcome | None:
        """That what it follows is missing comes first, but only its coordinator is sure of it: another group tells what
        it knows of the accounts, if that is a reason too."""
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        misses = event.kind in FOLLOWERS and self._is_missing(event)
        if misses and (decides or self.rules < RULES_2):
            return Outcome.FOLLOWED_MISSING
        own = [group == self.group for group in side]
        refusal = self._refuse_accounts(event, own, moves=_is_move(event, side), misses=misses)
        return refusal or (Outcome.FOLLOWED_MISSING if misses else None)

    def _refuse_original(self, event: Event, decides: bool) -> Outcome | None:
        """What another group decides has at most as much left there: what is refused here would be refused there."""
        if self._is_missing(event):
            return Outcome.FOLLOWED_MISSING
        if event.kind == Kind.REVERSE and not decides:
            original = self.history[event.followed]
            is_empty = self.reverses_rest(event) and original.moved == 0
            return self._refuse_unlike(event, original) or (Outcome.AMOUNT_EXCEEDS_ORIGINAL if is_empty else None)
        return self._refuse_followed(event)

    @contextmanager
    def scratch(self, legs: Iterable[Leg]) -> Iterator[None]:
        """Take back, in the end, whatever happens to the legs' accounts and to what they follow."""
        names = {name for leg in legs for name in self.accounts_of(leg.event, leg.side) or () if name in self.accounts}
        originals = [self.history[leg.event.followed] for leg in legs if leg.event.followed in self.history]
        accounts, copies = self.copies(names), [old.copy() for old in originals]
        yield
        self.accounts.update(accounts)
        for original, copy in zip(originals, copies, strict=True):
            vars(original).update(vars(copy))
        for tried in self._tried:
            del self.history[tried.event.id]
        self._tried = []

    _tried: tuple[Stored, ...] | list[Stored] = ()
    """Legs of the chain that is being judged, which later ones can follow."""

    def try_leg(self, leg: Leg, chain_id: bytes, decider: int) -> None:
        """Let a leg take effect as far as later legs can see it, and follow it."""
        accounts, kind, decides = self.accounts_of(leg.event, leg.side), leg.event.kind, decider == self.group
        if is_payment(leg.event):
            self.count(accounts, leg.amount)
        if self.rules >= RULES_2:
            tried = Stored(leg.event, Outcome.POSTED, 0, self.time, Chain(), leg.amount)
            tried.place = self.place_of(leg, chain_id, decider)
            self.history[leg.event.id] = tried
            self._tried = [*self._tried, tried]
            if kind == Kind.RESERVE and (accounts or decides):
                tried.held = self.held_since(leg, 0, self.time, self.time)
                self._hold(tried, leg.amount)
                return
        if accounts is None and not decides:
            return
        if kind == Kind.RESERVE and accounts:
            self.accounts[accounts[0]].debits.reserved += leg.amount
            self.accounts[accounts[1]].credits.reserved += leg.amount
        elif kind == Kind.COMMIT and leg.amount == AMOUNT_ALL:
            self._follow(leg._replace(amount=0), accounts, True)
        elif kind != Kind.RESERVE:
            self._run(leg, accounts, True)

    # Taking effect ----------------------------------------------------------------------------------------------------

    def run_leg(self, leg: Leg, stored: Stored | None, place: Place, held: Held) -> int:
        """Let a decided leg take effect; return what it gave back of its hold. stored: of a RESERVE, its first row."""
        decides = place.decider == self.group
        if place.accounts is None and not decides:
            return 0
        if decides and is_payment(leg.event):  # others counted it when they secured it
            self.count(place.accounts, leg.amount)
        if stored is None or leg.event.kind != Kind.RESERVE:
            back = self._run(leg, place.accounts, decides)
            if leg.event.kind in (Kind.POST, Kind.REVERSE):
                for name in place.accounts or ():
                    self.accounts[name].ease()
            return back
        is_late = not decides and self.has_new_day(place.accounts, stored.timestamp)
        stored.held = held._replace(timestamp=stored.timestamp) if is_late else held
        self._hold(stored, leg.amount)
        if decides and held.deadline is not None:
            heapq.heappush(self.deadlines, (held.deadline, held.position, stored))
        elif held.deadline is not None:
            self.ended_elsewhere.append(stored)
        return 0

    def _run(self, leg: Leg, accounts: Moved | None, decides: bool) -> int:
        if leg.event.kind in (Kind.COMMIT, Kind.RELEASE):
            return self._follow(leg, accounts, decides) if accounts or decides else 0
        if accounts:
            debited, credited = reversed(accounts) if leg.event.kind == Kind.REVERSE else accounts
            self._post(debited, credited, leg.amount)
        if leg.event.kind == Kind.REVERSE and leg.event.followed in self.history:
            self.history[leg.event.followed].reversed += leg.amount if decides else 0
            self.uncount(accounts, self.history[leg.event.followed], leg.amount)
        return 0

    def _follow(self, leg: Leg, accounts: Moved | None, decides: bool) -> int:
        """Post a part of a hold. Where another group decides, its decisions may come in any order."""
        original, kind = self.history.get(leg.event.followed), leg.event.kind
        if original is None:
            return leg.given_back
        keeps, back = bool(leg.event.flags & Flag.KEEP_REST and kind == Kind.COMMIT), leg.given_back
        if decides:
            back = 0 if keeps else original.remaining - leg.amount
        self._hold(original, -(leg.amount + back))
        self.give_back(original.accounts, back)
        self.uncount(original.accounts, original, back)
        if accounts:
            self._post(*accounts, leg.amount)
        if original.ended is None and not (keeps and original.remaining):
            original.ended = _ENDED_BY[Kind(kind)]
        return back

    def held_since(self, leg: Leg, position: int, timestamp: int, since_ns: int) -> Held:
        """Return since when, and until when, a RESERVE leg is a hold here."""
        timeout_s = leg.event.timeout_s
        return Held(position, timestamp, since_ns + timeout_s * NS_PER_S if timeout_s else None, leg.amount)

    # Securing ---------------------------------------------------------------------------------------------------------

    def secure(self, legs: Iterable[Leg], decider: int, sign: int, position: int, *, by_need: bool) -> None:
        """Reserve (+1) or free (-1) what a chain needs of each account of this group."""
        unbalanced: dict[int, int] = {}
        for name, (debits, credits) in self.needs_of(legs, by_need).items():
            account = self.accounts[name]
            account.debits.reserved += sign * debits
            account.credits.reserved += sign * credits
            self._note_in_doubt(name, sign * debits, sign * credits)
            unbalanced[account.ledger] = unbalanced.get(account.ledger, 0) + debits - credits
        for ledger, amount in ((one, signed(net)) for one, net in unbalanced.items()):
            if amount:  # a hold that spends what an earlier leg brings
                name = self.make_transit(decider, ledger, position)
                transit = self.accounts[name]
                self._note_in_doubt(name, sign * max(-amount, 0), sign * max(amount, 0))
                transit.debits.reserved += sign * max(-amount, 0)
                transit.credits.reserved += sign * max(amount, 0)

    def _note_in_doubt(self, name: bytes, debits: int, credits_: int) -> None:
        before = self.in_doubt.get(name, UnderWay())
        self.in_doubt[name] = UnderWay(before.debits + debits, before.credits + credits_)

    def needs_of(self, legs: Iterable[Leg], by_need: bool) -> dict[bytes, tuple[int, int]]:
        """Return, by account, the debits and the credits to reserve."""
        own = ((leg, self.accounts_of(leg.event, leg.side)) for leg in legs)
        placed = [(leg, leg.event._replace(debit=both[0], credit=both[1])) for leg, both in own if both is not None]
        taken = [(Taken(event.kind, leg.amount, leg.given_back), *self._direction(event)) for leg, event in placed]
        return needs(taken, each=by_need)
