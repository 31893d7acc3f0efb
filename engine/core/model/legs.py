"""The reference model of one group's legs of a cross-group transaction: validating, preparing and executing them."""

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
"""The ids of the debited and the credited account, as this group books them."""


class Part(Enum):
    """A group's role in determining the amount of a leg."""

    GIVEN = "the group moves the requested amount, or the amount that the other groups prepared"
    SECURES = "another group determines the amount, so this group prepares as much as it can"
    FINDS = "the group determines the amount, which the amounts that the other groups prepared must cover"


class Leg(NamedTuple):
    """One leg of a cross-group transaction, as carried by a step."""

    event: Event
    """The transfer as the caller sent it."""
    side: Side
    number: int
    amount: int
    given_back: int = 0
    """The amount that the leg returns from the reservation that it commits or releases."""


def transit_id(other: int, ledger: int) -> bytes:
    """Return the id of the transit account, which balances money moving to or from another group in one ledger."""
    return b"\xff" * 8 + (1).to_bytes(2, "little") + other.to_bytes(2, "little") + ledger.to_bytes(4, "little")


def _is_move(event: Event, side: Side) -> bool:
    """Return whether a transfer is between the share accounts of two groups, each on the side that its id names."""
    id_groups = [int.from_bytes(account_id[10:12], "little") for account_id in (event.debit, event.credit)]
    share_prefixes = [share_id(group, 0)[:12] for group in id_groups]
    return (
        [event.debit[:12], event.credit[:12]] == share_prefixes
        and id_groups == list(side)
        and side.debit != side.credit
    )


class Legs(Rules):
    """Extends the rules with the handling of cross-group legs in one group."""

    states: dict[bytes, ChainState]
    """The state of each cross-group transaction, by transaction id."""

    def accounts_of(self, event: Event, side: Side) -> tuple[bytes, bytes] | None:
        """Return a leg's debit and credit account, with the transit account for a remote side.

        None if both are remote.
        """
        if self.group not in side:
            return None
        debit = event.debit if side.debit == self.group else transit_id(side.debit, event.ledger)
        return debit, event.credit if side.credit == self.group else transit_id(side.credit, event.ledger)

    def place_of(self, leg: Leg, chain_id: bytes, decider: int) -> Place:
        """Build the record of which groups and local accounts a leg involves."""
        return Place(chain_id, leg.side, decider, self.accounts_of(leg.event, leg.side))

    def make_transit(self, other: int, ledger: int, position: int) -> bytes:
        """Return the id of a transit account, and create the account if it is missing and its ledger is known."""
        account_id = transit_id(other, ledger)
        if account_id not in self.accounts and ledger in self.ledgers:
            row = position - self.next_position
            created = Stored(Event(id=account_id), Outcome.ACCOUNT_CREATED, position, self.time + row, Chain(), 0)
            self.accounts[account_id] = Account(ledger, 0, AccountFlag.TRANSIT, 0, created)
        return account_id

    next_position: int

    # ---- Validation ----

    def can_follow(self, event: Event, original: Stored) -> bool:
        """Return whether an original transfer can be committed, released or reversed.

        A leg of a released transaction cannot. A leg that is only prepared can be reversed, but not committed or
        released.
        """
        if original.place is None or not took_effect(original.outcome):
            return took_effect(original.outcome)
        if original.place.chain_id not in self.states:
            return True  # The original is an earlier leg of the transaction being validated.
        state = self.states[original.place.chain_id].state
        return state is not State.RELEASED and (state is not State.RESERVED or event.kind == Kind.REVERSE)

    def judge_leg(self, leg: Leg, decides: bool) -> tuple[Refusal | None, int]:
        """Validate a leg, and return its first refusal (None if it is accepted) and the amount to move.

        The coordinator always checks the original transfer, and every group checks the accounts that it owns.
        """
        accounts, amount_role = self.accounts_of(leg.event, leg.side), self._part_in(leg, decides)
        event = leg.event._replace(amount=leg.amount) if amount_role is Part.GIVEN else leg.event
        local_event = event._replace(debit=accounts[0], credit=accounts[1]) if accounts else event
        refusal: Refusal | None = self.refuse_day(event)
        if refusal is None and accounts:
            refusal = self._refuse_leg_places(event, leg.side, decides)
        if refusal is None and event.kind in FOLLOWERS and (accounts or decides):
            refusal = self._refuse_original(event, decides)
        if refusal is None and accounts and event.kind != Kind.RELEASE:
            refusal = self._refuse_state(local_event) or self._refuse_allowances(
                local_event._replace(amount=leg.event.amount)
            )
        if refusal is None and accounts and amount_role is Part.SECURES:
            local_event = local_event._replace(amount=leg.amount)
            return self._doubt_securing(local_event), self._securable(local_event)
        if refusal is None and accounts and event.kind not in (Kind.COMMIT, Kind.RELEASE):
            refusal = self._refuse_amount(local_event)
        amount = leg.amount if refusal else self._amount_of(local_event, accounts is not None, decides)
        may_exceed_prepared = amount_role is Part.FINDS and refusal in (None, Outcome.CREDIT_LIMIT_EXCEEDED)
        if may_exceed_prepared and self.amount_to_move(local_event) > leg.amount:
            return self._short_elsewhere(leg), leg.amount
        return refusal, amount

    def judge_left(self, leg: Leg, reason: Outcome) -> Short | None:
        """Check that a bucket covers a measured transfer's amount plus the deficits of the account's other buckets.

        `reason` selects the debit or the credit side.
        """
        accounts, by_credit = self.accounts_of(leg.event, leg.side), reason is Outcome.CREDIT_LIMIT_EXCEEDED
        if self.rules < RULES_5 or accounts is None or not (bucket := self.accounts[accounts[by_credit]]).is_head:
            return None
        available = self.available_to_credit(bucket) if by_credit else self.available_to_debit(bucket)
        return Short(reason) if max(0, available) < leg.amount + leg.given_back else None

    def _part_in(self, leg: Leg, decides: bool) -> Part:
        """Return this group's role in determining a leg's amount."""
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
        """Return the largest amount that this group can prepare.

        A limit caps the amount instead of refusing the leg.
        """
        debited, credited = (self.accounts[account_id] for account_id in self._direction(local))
        amount = self._most_to_secure(local)
        for account, used, limit, available in (
            (debited, debited.debits.used, _DEBITS_LIMITED, self.available_to_debit(debited)),
            (credited, credited.credits.used, _CREDITS_LIMITED, self.available_to_credit(credited)),
        ):
            if account.flags & AccountFlag.TRANSIT:
                continue
            is_limited, headroom = account.flags & limit and not local.flags & Flag.FORCE, BALANCE_BOUND - 1 - used
            if is_limited:
                amount = min(amount, max(0, available))
            if amount > headroom:
                amount = headroom if is_limited else min(headroom, SECURED_MAX)
        return amount

    def _doubt_securing(self, local: Event) -> Doubt | None:
        """Return an `InDoubt` if undecided amounts could change how much this group can prepare, otherwise None."""
        debited, credited = self._direction(local)
        for account_id, limit, available, reason in (
            (debited, _DEBITS_LIMITED, self.available_to_debit, Outcome.INSUFFICIENT_FUNDS),
            (credited, _CREDITS_LIMITED, self.available_to_credit, Outcome.CREDIT_LIMIT_EXCEEDED),
        ):
            account = self.accounts[account_id]
            is_limited = account.flags & limit and not local.flags & Flag.FORCE
            is_insufficient = max(0, available(account)) < self._most_to_secure(local)
            if is_limited and is_insufficient and any(self.under_way(account_id)):
                return Doubt(reason)
        return None

    def _direction(self, local: Event) -> Moved:
        """Return the debited and the credited account, which a REVERSE swaps."""
        return (local.credit, local.debit) if local.kind == Kind.REVERSE else (local.debit, local.credit)

    def _most_to_secure(self, local: Event) -> int:
        return self.history[local.followed].moved if local.kind == Kind.REVERSE else local.amount

    def _short_elsewhere(self, leg: Leg) -> Outcome:
        """Return the refusal reason for a leg whose amount exceeds what another group could prepare."""
        debited = leg.side.credit if leg.event.kind == Kind.REVERSE else leg.side.debit
        return Outcome.CREDIT_LIMIT_EXCEEDED if debited == self.group else Outcome.INSUFFICIENT_FUNDS

    def _amount_of(self, local: Event, runs: bool, decides: bool) -> int:
        """Return the amount that a leg moves.

        Only the coordinator can resolve a request for the whole remaining amount.
        """
        if local.kind == Kind.COMMIT or self.reverses_rest(local):
            return self.amount_to_move(local) if decides else local.amount
        return self.amount_to_move(local) if runs else local.amount

    def _refuse_leg_places(self, event: Event, side: Side, decides: bool) -> Outcome | None:
        """Check a leg's ledger and its accounts in this group.

        A missing original transfer takes precedence, but only the coordinator can be sure that it is missing. A
        participant therefore reports a problem with its accounts first.
        """
        if event.ledger not in self.ledgers:
            return Outcome.LEDGER_UNKNOWN
        is_original_missing = event.kind in FOLLOWERS and self._is_missing(event)
        if is_original_missing and (decides or self.rules < RULES_2):
            return Outcome.FOLLOWED_MISSING
        is_local = [group == self.group for group in side]
        refusal = self._refuse_accounts(event, is_local, moves=_is_move(event, side), misses=is_original_missing)
        return refusal or (Outcome.FOLLOWED_MISSING if is_original_missing else None)

    def _refuse_original(self, event: Event, decides: bool) -> Outcome | None:
        """Check a dependent leg against its original transfer.

        A participant can refuse safely, because the coordinator never has more of the original remaining than it does.
        """
        if self._is_missing(event):
            return Outcome.FOLLOWED_MISSING
        if event.kind == Kind.REVERSE and not decides:
            original = self.history[event.followed]
            is_empty = self.reverses_rest(event) and original.moved == 0
            return self._refuse_unlike(event, original) or (Outcome.AMOUNT_EXCEEDS_ORIGINAL if is_empty else None)
        return self._refuse_followed(event)

    @contextmanager
    def scratch(self, legs: Iterable[Leg]) -> Iterator[None]:
        """Return a context that, on exit, undoes all changes to the legs' accounts and original transfers."""
        account_ids = {
            account_id
            for leg in legs
            for account_id in self.accounts_of(leg.event, leg.side) or ()
            if account_id in self.accounts
        }
        originals = [self.history[leg.event.followed] for leg in legs if leg.event.followed in self.history]
        accounts, copies = self.copies(account_ids), [original.copy() for original in originals]
        yield
        self.accounts.update(accounts)
        for original, copy in zip(originals, copies, strict=True):
            vars(original).update(vars(copy))
        for tried in self._tried:
            del self.history[tried.event.id]
        self._tried = []

    _tried: tuple[Stored, ...] | list[Stored] = ()
    """The legs executed tentatively so far, which later legs of the same transaction can refer to."""

    def try_leg(self, leg: Leg, chain_id: bytes, decider: int) -> None:
        """Execute a leg tentatively, so that later legs of the transaction are validated against its effects."""
        accounts, kind, is_coordinator = self.accounts_of(leg.event, leg.side), leg.event.kind, decider == self.group
        if is_payment(leg.event):
            self.count(accounts, leg.amount)
        if self.rules >= RULES_2:
            tried = Stored(leg.event, Outcome.POSTED, 0, self.time, Chain(), leg.amount)
            tried.place = self.place_of(leg, chain_id, decider)
            self.history[leg.event.id] = tried
            self._tried = [*self._tried, tried]
            if kind == Kind.RESERVE and (accounts or is_coordinator):
                tried.held = self.held_since(leg, 0, self.time, self.time)
                self._hold(tried, leg.amount)
                return
        if accounts is None and not is_coordinator:
            return
        if kind == Kind.RESERVE and accounts:
            self.accounts[accounts[0]].debits.reserved += leg.amount
            self.accounts[accounts[1]].credits.reserved += leg.amount
        elif kind == Kind.COMMIT and leg.amount == AMOUNT_ALL:
            self._follow(leg._replace(amount=0), accounts, True)
        elif kind != Kind.RESERVE:
            self._run(leg, accounts, True)

    # ---- Execution ----

    def run_leg(self, leg: Leg, stored: Stored | None, place: Place, held: Held) -> int:
        """Execute a decided leg, and return the amount that it returned from its reservation.

        For a RESERVE leg, `record` is the leg's first stored record.
        """
        is_coordinator = place.decider == self.group
        if place.accounts is None and not is_coordinator:
            return 0
        if is_coordinator and is_payment(leg.event):  # Participants counted the payment when they prepared it.
            self.count(place.accounts, leg.amount)
        if stored is None or leg.event.kind != Kind.RESERVE:
            returned = self._run(leg, place.accounts, is_coordinator)
            if leg.event.kind in (Kind.POST, Kind.REVERSE):
                for account_id in place.accounts or ():
                    self.accounts[account_id].ease()
            return returned
        is_late = not is_coordinator and self.has_new_day(place.accounts, stored.timestamp)
        stored.held = held._replace(timestamp=stored.timestamp) if is_late else held
        self._hold(stored, leg.amount)
        if is_coordinator and held.deadline is not None:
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
        """Commit or release a reservation, and return the amount returned from it.

        In a participant, the coordinator's decisions on one reservation can arrive in any order.
        """
        original, kind = self.history.get(leg.event.followed), leg.event.kind
        if original is None:
            return leg.given_back
        keeps_remaining, returned = bool(leg.event.flags & Flag.KEEP_REST and kind == Kind.COMMIT), leg.given_back
        if decides:
            returned = 0 if keeps_remaining else original.remaining - leg.amount
        self._hold(original, -(leg.amount + returned))
        self.give_back(original.accounts, returned)
        self.uncount(original.accounts, original, returned)
        if accounts:
            self._post(*accounts, leg.amount)
        if original.ended is None and not (keeps_remaining and original.remaining):
            original.ended = _ENDED_BY[Kind(kind)]
        return returned

    def held_since(self, leg: Leg, position: int, timestamp: int, since_ns: int) -> Held:
        """Return the start and the deadline of the reservation that a RESERVE leg opens in this group."""
        timeout_s = leg.event.timeout_s
        return Held(position, timestamp, since_ns + timeout_s * NS_PER_S if timeout_s else None, leg.amount)

    # ---- Preparing ----

    def secure(self, legs: Iterable[Leg], decider: int, sign: int, position: int, *, by_need: bool) -> None:
        """Reserve (`sign` +1) or free (-1) the amounts that a transaction needs on this group's accounts."""
        unbalanced: dict[int, int] = {}
        for account_id, (debits, credits) in self.needs_of(legs, by_need).items():
            account = self.accounts[account_id]
            account.debits.reserved += sign * debits
            account.credits.reserved += sign * credits
            self._note_in_doubt(account_id, sign * debits, sign * credits)
            unbalanced[account.ledger] = unbalanced.get(account.ledger, 0) + debits - credits
        for ledger, amount in ((ledger_number, signed(net)) for ledger_number, net in unbalanced.items()):
            if amount:  # A reservation spends money that an earlier leg provides.
                account_id = self.make_transit(decider, ledger, position)
                transit = self.accounts[account_id]
                self._note_in_doubt(account_id, sign * max(-amount, 0), sign * max(amount, 0))
                transit.debits.reserved += sign * max(-amount, 0)
                transit.credits.reserved += sign * max(amount, 0)

    def _note_in_doubt(self, name: bytes, debits: int, credits_: int) -> None:
        before = self.in_doubt.get(name, UnderWay())
        self.in_doubt[name] = UnderWay(before.debits + debits, before.credits + credits_)

    def needs_of(self, legs: Iterable[Leg], by_need: bool) -> dict[bytes, tuple[int, int]]:
        """Return the debits and credits that the legs must reserve, by account id."""
        legs_with_accounts = ((leg, self.accounts_of(leg.event, leg.side)) for leg in legs)
        local_legs = [
            (leg, leg.event._replace(debit=accounts[0], credit=accounts[1]))
            for leg, accounts in legs_with_accounts
            if accounts is not None
        ]
        movements = [
            (Taken(event.kind, leg.amount, leg.given_back), *self._direction(event)) for leg, event in local_legs
        ]
        return needs(movements, each=by_need)
