"""Draws transfers, chains and batches on a few accounts.

Amounts lie near the accounts' balances, because most faults show only if an account has just enough or just too little.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any, Final, NamedTuple, Protocol

from chaos.generator.conditions import CONDITION_FLAGS, encode_condition
from chaos.generator.features import FOCUS_CHANCE, Feature, FeatureSet
from chaos.generator.limits import AMOUNT_LIMITS, draw_size
from chaos.generator.operations import Batch, Chain, Leg, Opening, build_request, legs_of
from postingengine import (
    AMOUNT_ALL,
    Condition,
    Destination,
    Flag,
    Id,
    Kind,
    Transfer,
    legs_to_destinations,
)

EXPIRY_PERIOD_S: Final = 1000
"""The unit of generated timeouts. It outlasts all requests of a history, so only `Expire` ends a reservation."""
METADATA: Final = ("shop:north", "shop:south", "order:17,shop:north")
ORIGINAL_KINDS: Final = (Kind.POST, Kind.RESERVE, Kind.COMMIT)


class AccountEstimate(NamedTuple):
    """The probable state of an account. A wrong estimate only causes other outcomes than the generator intended."""

    available: int
    balance: int
    version: int = 1
    overdraft: int = 0
    is_frozen: bool = False


class LedgerEstimate(Protocol):
    """A checker's knowledge of the effects of the operations so far."""

    def estimate_account(self, name: str) -> AccountEstimate:
        """Return the probable state of an account."""

    def get_moved(self, transfer_id: str) -> int | None:
        """Return the amount that a transfer moved or reserved, or None unless it is known to be posted."""


class AccountSet(NamedTuple):
    """The accounts of a history."""

    hot: tuple[Opening, ...]
    """The accounts for whose money the transfers compete."""
    plain: tuple[Opening, ...]
    """Their counterparties. The first two have no limits."""
    price_max: int = 12
    """The largest amount of an ordinary payment, in minor units."""


def draw_accounts(rng: random.Random, features: FeatureSet, groups: int) -> AccountSet:
    """Draw the limits and home groups of up to five accounts."""
    limits = ("debits",) * 6 + ("credits",) * 3 + ("",)
    limit, home, hot = rng.choice(limits), rng.randrange(groups), list[Opening]()
    needs_two = features.enabled & {Feature.CHAINS, Feature.BATCHES}
    for name in ("pool", "fund")[: 1 + (rng.random() < (0.8 if needs_two else 0.2))]:
        meta = rng.choice(METADATA) if Feature.TEXTS in features.enabled else ""
        hot.append(Opening(name, home, limit, 5 if limit and rng.random() < 0.15 else 0, meta=meta))
        limit, home = limit if rng.random() < 0.7 else rng.choice(limits), (home + (rng.random() < 0.6)) % groups
    third = Opening("cy", rng.randrange(groups), hot[0].limit if rng.random() < 0.4 else "")
    if Feature.VELOCITY_LIMITS in features.enabled:
        velocity_limits = ("", "8/-/-", "-/15/-", "10/30/20")
        third = replace(third, most=rng.choice(velocity_limits), most_in=rng.choice(velocity_limits))
    third = replace(third, frozen=Feature.UPDATES in features.enabled and rng.random() < 0.15)
    if Feature.CONTROLS in features.enabled:
        balance_max: int | str = "" if third.limit == "credits" or rng.random() < 0.3 else rng.choice((0, 8, 20))
        third = replace(third, balance_max=balance_max, credit_block="review" if rng.random() < 0.15 else "")
    return AccountSet(tuple(hot), (Opening("al", 0), Opening("bob", 1 % groups), third))


class TransferGenerator:
    """Draws the transfers of one history."""

    def __init__(
        self,
        rng: random.Random,
        features: FeatureSet,
        accounts: AccountSet,
        ledger: LedgerEstimate,
        new_id: Callable[[], str] | None = None,
    ) -> None:
        """Start a history. By default, the ids are t1, t2 and so on."""
        self.rng, self.features, self.ledger, self.price_max = rng, features, ledger, accounts.price_max
        self.accounts = {account.name: account for account in (*accounts.hot, *accounts.plain)}
        self.hot, self.plain = ([account.name for account in part] for part in (accounts.hot, accounts.plain))
        numbers, self._days = count(1), count(1)
        self.new_id = new_id or (lambda: f"t{next(numbers)}")
        self.sent: list[Chain] = []
        """The chains that later requests may refer to."""
        self.avoided_group: int | None = None
        """An unavailable group. Payments prefer other counterparties, so that they can get outcomes."""
        self.tested = self.plain[2:] if Feature.SPLITS in features.enabled else self.plain
        """The accounts that conditions test. By default, they are never split, so that a model can predict outcomes."""
        self._last_allocation: Chain = ()
        self._exhaustion_chance = rng.choice((0.1, 0.3, 0.9))

    def uses(self, feature: Feature, chance: float = 1.0) -> bool:
        """Decide whether to use a feature now. `chance` applies if the feature is enabled but is not the focus."""
        chance = max(chance, FOCUS_CHANCE) if feature is self.features.focus else chance
        return feature in self.features.enabled and self.rng.random() < chance

    def note_sent(self, operation: object) -> None:
        """Let later requests refer to an operation's transfers. A sample stands for a large batch."""
        if isinstance(operation, Batch):
            used_ids = {leg.id for chain in self.sent for leg in chain}
            self.sent += [chain for chain in operation.chains[:3] if used_ids.isdisjoint(leg.id for leg in chain)]

    def list_sent_legs(self) -> list[Leg]:
        """Return the transfers that later requests may refer to. The two ends stand for a long chain."""
        return [leg for chain in self.sent for leg in (*chain[:2], *chain[2:][-2:])]

    def get_available(self, name: str) -> int:
        """Return the amount that an account can probably spend, or a modest amount if that is huge."""
        return min(self.ledger.estimate_account(name).available, 10 * self.price_max)

    # Requests.

    def draw_batch(self) -> Batch:
        """Return a request with up to three transfers or chains, which often depend on each other."""
        rng = self.rng
        if self.uses(Feature.REUSED_IDS, 0.25) and (reused := self._reuse_id()):
            return build_request(reused)
        if self.sent and self.uses(Feature.MISTAKES, 0.3):
            return build_request(*self._draw_mistake())
        chains = [self._draw_chain()]
        for _ in range(rng.choice((1, 1, 2)) if self.uses(Feature.BATCHES, 0.4) else 0):
            chains.append((self._depend_on(chains[-1][-1]),) if rng.random() < 0.75 else self._draw_chain())
        return Batch(tuple(chains), strict=len(chains) > 1 and len(self.sent) % 4 == 0)

    def draw_conflicting(self, target: object) -> Batch | None:
        """Return a request that competes with an operation for its id or its money, or sometimes None."""
        rng, legs = self.rng, legs_of(target)
        is_single_post = len(legs) == 1 and legs[0].kind == Kind.POST
        if is_single_post and self.uses(Feature.UNIQUE_IDS) and self.uses(Feature.REUSED_IDS, 0.5):
            return build_request(self._change_accounts(legs[0]))
        if len(legs) == 1 and legs[0].kind == Kind.RESERVE and self.uses(Feature.SCHEMES, 0.3):
            return build_request(self.prevent(legs[0]))
        if isinstance(target, Batch) and len(target.chains[0]) > 1 and rng.random() < 0.65:
            return build_request(*self._mirror(target.chains[0]))
        contested = [(name, leg) for leg in legs for name in (leg.debit, leg.credit) if name in self.hot]
        if not contested or rng.random() < 0.4:
            return None
        name, leg = rng.choice(contested)
        needed = self.ledger.get_moved(leg.of) or leg.amount
        return build_request(self.spend(name, spared=needed if rng.random() < 0.6 else 0))

    # Chains.

    def _draw_chain(self) -> Chain:
        legs = self._draw_unconditional_chain()
        stands_alone = legs[0].kind == Kind.ADJUST or legs[0].flags & (Flag.OR_PREVENT | Flag.UP_TO_AVAILABLE)
        if stands_alone or not self.uses(Feature.CONDITIONS, 0.25):
            return legs
        return (*(self.draw_condition(legs[0]) for _ in range(self.rng.choice((1, 1, 2)))), *legs)

    def draw_condition(self, first_leg: Leg, name: str = "") -> Leg:
        """Return a condition that an account probably just meets or just misses, as the client builds it."""
        rng, name = self.rng, name or self.rng.choice(self.tested)
        is_available, is_upper = rng.random() < 0.4, rng.random() < 0.5
        estimate = self.ledger.estimate_account(name)
        bound = estimate.available if is_available and self.accounts[name].limit == "debits" else estimate.balance
        bound += rng.choice((-1, 0, 0, 0, 3)) * (1 if is_upper else -1)
        condition = Condition(1, None if is_upper else bound, bound if is_upper else None, is_available)
        return self.build_condition(name, condition, first_leg)

    def build_condition(self, name: str, condition: Condition, first_leg: Leg) -> Leg:
        """Return the leg that precedes `first_leg`, and tests the account `name` against the bound of `condition`."""
        amount, code = encode_condition(condition)
        other = first_leg.debit if first_leg.credit == name else first_leg.credit
        return Leg(Kind.POST, name, other, amount, self.new_id(), flags=CONDITION_FLAGS, code=code)

    def _draw_unconditional_chain(self) -> Chain:
        rng = self.rng
        if self.uses(Feature.DESTINATIONS, 0.25):
            return self._refund_backwards() or self.pay_to_destinations()
        if self.uses(Feature.SOURCES, 0.3):
            return self.pay_from_sources(Kind.RESERVE if self.uses(Feature.RESERVATIONS, 0.5) else Kind.POST)
        if not self.uses(Feature.CHAINS, 0.4):
            return (self.vary_single_leg(self._draw_leg(is_linked=False)),)
        if len(self.hot) > 1 and rng.random() < 0.4:
            return tuple(map(self.spend, rng.sample(self.hot, 2)))
        legs = [self._draw_leg(is_linked=True)]
        for _ in range(rng.choice((1, 1, 1, 2, 2, 5))):
            legs.append(self._depend_on(legs[-1]) if rng.random() < 0.3 else self._draw_leg(is_linked=True))
        return tuple(legs)

    def pay_from_sources(self, kind: Kind) -> Chain:
        """Return a payment or reservation that takes what some accounts have, and the remainder from another."""
        rng, name = self.rng, self.rng.choice(self.hot)
        payee = rng.choice(self.plain[:2])
        others = [other for other in (*self.hot, *self.plain) if other not in (name, payee)]
        sources = [name, *rng.sample(others, rng.choice((1, 1, 2)))]
        rng.shuffle(sources)
        amount = max(1, self.get_available(name) + rng.randint(-2, 3))
        flags = [Flag.BALANCING_DEBIT, *[Flag.BALANCING_DEBIT | Flag.REMAINDER] * (len(sources) - 2), Flag.REMAINDER]
        legs = [
            self.build_leg(kind, source, payee, amount, flags=flag) for source, flag in zip(sources, flags, strict=True)
        ]
        if len(legs) > 2 and self.uses(Feature.SCHEMES, 0.5):  # The second source pays at most a part.
            cap_flags = legs[1].flags & ~rng.choice((Flag.NONE, Flag.BALANCING_DEBIT))
            legs[1] = replace(legs[1], amount=rng.randint(1, 4), flags=cap_flags)
        return tuple(legs)

    def pay_to_destinations(self, *accounts: str) -> Chain:
        """Return a payment that fills debts and caps in order, with the legs that the client builds.

        `accounts` are the payer and the destinations. By default, they are random.
        """
        rng = self.rng
        payer, *names = accounts or rng.sample([*self.hot, *self.plain], rng.choice((3, 4, 4)))
        caps = [rng.choice((None, None, rng.randint(1, 4))) for _ in names[1:]]
        debt = max(0, -self.ledger.estimate_account(names[0]).balance)
        amount = max(1, min(rng.choice((debt, self.get_available(payer))), 10 * self.price_max) + rng.randint(-2, 5))
        destinations = [Destination(number, cap) for number, cap in enumerate([*caps, None], 1)]
        legs = legs_to_destinations(destinations, Transfer(len(names) + 1, 0, amount, 1, id=1))
        name_by_number: dict[Id, str] = dict(enumerate(names, 1))
        self._last_allocation = tuple(
            self.build_leg(Kind.POST, payer, name_by_number[leg.credit], int(leg.amount), flags=leg.flags)
            for leg in legs
        )
        return self._last_allocation

    def _refund_backwards(self) -> Chain:
        """Return reversals of the last legs of the latest payment to several destinations, or sometimes none."""
        paid = [(leg, moved) for leg in self._last_allocation if (moved := self.ledger.get_moved(leg.id))]
        if not paid or self.rng.random() < 0.6:
            return ()
        *whole_legs, (last_leg, last_moved) = paid[::-1][: self.rng.randint(1, len(paid))]
        parts = [*whole_legs, (last_leg, self.rng.randint(1, last_moved))]
        return tuple(self.build_leg(Kind.REVERSE, leg.debit, leg.credit, part, of=leg.id) for leg, part in parts)

    def _mirror(self, chain: Chain) -> Chain:
        """Return a chain that uses the same hot accounts in the opposite order."""
        if chain[0].kind == Kind.POST and chain[0].flags & Flag.KEEP_REST:  # This changes the condition's account.
            accounts = self.rng.sample((chain[0].debit, self._draw_counterparty(chain[0].debit, 0.5)), 2)
            payment = self.build_leg(Kind.POST, accounts[0], accounts[1], self.rng.randint(1, 4))
            return (self.draw_condition(payment), payment) if self.rng.random() < 0.5 else (payment,)
        legs = [replace(leg, id=self.new_id(), day=0) for leg in reversed(chain)]
        if any(leg.flags & Flag.REMAINDER for leg in chain):
            return tuple(
                replace(leg, flags=original.flags, amount=original.amount)
                for leg, original in zip(legs, chain, strict=True)
            )
        return tuple(map(self._vary_counterparty, legs))

    def _draw_mistake(self) -> Chain:
        """Return a transfer with a wrong field, or a retry with a changed, missing or additional leg."""
        rng, legs = self.rng, list(self.rng.choice(self.sent))
        index, choice = rng.randrange(len(legs)), rng.random()
        if choice < 0.5 or self.uses(Feature.SPLITS):  # Buckets may miss a reused id, as the manual says.
            return (self._change_field(self._draw_leg(is_linked=False)),)
        if choice < 0.8:
            legs[index] = self._change_field(legs[index])
        elif choice < 0.9 and len(legs) > 1:
            del legs[index]
        else:
            legs.insert(index, self._draw_leg(is_linked=True))
        return tuple(legs)

    # Transfers.

    def build_leg(self, kind: Kind, debit: str, credit: str, amount: int, of: str = "", flags: Flag = Flag.NONE) -> Leg:
        """Return a transfer with a new id and random optional fields."""
        rng = self.rng
        ledger = self.accounts[debit].ledger if debit in self.accounts else 1
        leg = Leg(kind, debit, credit, amount, self.new_id(), of, flags, ledger=ledger)
        if self.uses(Feature.TEXTS, 0.7):
            ref, ref_text = ("", "") if of and rng.random() < 0.8 else rng.choice((("r", ""), ("s", ""), ("", "order")))
            leg = replace(leg, ref=ref, ref_text=ref_text, code=rng.choice((0, 7)))
            if rng.random() < 0.4:
                leg = replace(leg, meta=rng.choice(("", *METADATA)), description=rng.choice(("", "café")))
        if self.uses(Feature.VALUE_DATES, 0.3):
            # No date repeats, because the order of entries with one date depends on the placement.
            day, late_flag = next(self._days) * rng.choice((-1, 1)), rng.choice((Flag.NONE, Flag.LATE))
            leg = replace(leg, day=day, flags=leg.flags | late_flag)
        if kind == Kind.POST and self.uses(Feature.VELOCITY_LIMITS) and rng.random() < 0.15:
            leg = replace(leg, flags=leg.flags | Flag.LIMIT_EXEMPT)
        if kind in (Kind.RESERVE, Kind.ADJUST) and self.uses(Feature.EXPIRY, 0.6):
            leg = replace(leg, timeout=rng.randint(1, 3) * EXPIRY_PERIOD_S)
        return leg

    def _draw_leg(self, *, is_linked: bool) -> Leg:
        rng = self.rng
        posted = [leg for leg in self.list_sent_legs() if self.ledger.get_moved(leg.id) is not None]
        reservations = [leg for leg in posted if leg.kind == Kind.RESERVE]
        postings = [leg for leg in posted if leg.kind in (Kind.POST, Kind.COMMIT)]
        if reservations and not is_linked and self.uses(Feature.ADJUSTMENTS, 0.4) and rng.random() < 0.75:
            return self.adjust(reservations[-1])
        if reservations and self.uses(Feature.RESERVATIONS, 0.4):
            return self.settle(reservations[-1] if rng.random() < 0.7 else rng.choice(reservations))
        if postings and self.uses(Feature.REVERSALS, 0.4):
            return self.settle(postings[0] if rng.random() < 0.3 else rng.choice(postings))
        name = rng.choice(self.hot if rng.random() < 0.9 else self.plain)
        kind = Kind.RESERVE if self.uses(Feature.RESERVATIONS, 0.4) else Kind.POST
        is_spending = rng.random() < (0.75 if self.get_available(name) > 0 else 0.4)
        leg = self.spend(name, kind) if is_spending else self.deposit(name, kind)
        if self.uses(Feature.BALANCING_IN_CHAINS if is_linked else Feature.BALANCING, 0.4):
            flag = Flag.BALANCING_DEBIT if leg.debit == name else Flag.BALANCING_CREDIT
            flag = flag if rng.random() < 0.8 else Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT
            return replace(leg, flags=leg.flags | flag, amount=rng.choice((leg.amount, 8 * self.price_max)))
        if self.uses(Feature.HUGE_AMOUNTS, 0.2):
            return replace(leg, amount=draw_size(rng, *AMOUNT_LIMITS))
        is_forced = self.avoided_group is None and self.uses(Feature.FORCE, 0.3) and rng.random() < 0.6
        return replace(leg, flags=leg.flags | Flag.FORCE) if is_forced else leg

    def spend(self, name: str, kind: Kind = Kind.POST, *, spared: int = 0, other: str = "") -> Leg:
        """Return a transfer that uses an account's available amount, except for `spared`, or slightly more."""
        rng, available = self.rng, self.get_available(name) - spared
        amount = rng.randint(2, self.price_max)
        if available > 0:
            amount = available if rng.random() < self._exhaustion_chance else rng.randint(1, available)
            amount = available + 1 if not spared and rng.random() < 0.3 else amount
        return self.build_leg(kind, *self._orient(name, other or self._draw_counterparty(name, 0.55)), amount)

    def deposit(self, name: str, kind: Kind = Kind.POST, *, other: str = "") -> Leg:
        """Return a transfer that adds to an account's available amount.

        Deposits mostly arrive in other groups than the account's home, so that its buckets become underfunded.
        """
        credit, debit = self._orient(name, other or self._draw_counterparty(name, 0.2, is_unlimited=True))
        return self.build_leg(kind, debit, credit, self.rng.randint(2, self.price_max))

    def _orient(self, name: str, other: str) -> tuple[str, str]:
        """Return the debit and credit account of a transfer that uses up the available amount of `name`."""
        return (other, name) if self.accounts[name].limit == "credits" else (name, other)

    def _draw_counterparty(self, name: str, home_chance: float, *, is_unlimited: bool = False) -> str:
        others = [self.accounts[other] for other in self.plain * 4 + self.hot if other != name]
        others = [other for other in others if not (is_unlimited and other.limit)]
        others = [other for other in others if (other.home or 0) != self.avoided_group] or others
        prefers_home = self.rng.random() < home_chance
        preferred = [other for other in others if (other.home == self.accounts[name].home) == prefers_home]
        return self.rng.choice(preferred or others).name

    def settle(self, original: Leg) -> Leg:
        """Return a commit or release of a reservation, or a reversal of another transfer."""
        rng = self.rng
        kind = rng.choice((Kind.COMMIT,) * 3 + (Kind.RELEASE,)) if original.kind == Kind.RESERVE else Kind.REVERSE
        total = self._estimate_amount(original)
        (amount,) = rng.choices((AMOUNT_ALL, total, rng.randint(1, total), total + 1), (8, 4, 7, 1))
        flags = Flag.KEEP_REST if kind == Kind.COMMIT and amount <= total and rng.random() < 0.5 else Flag.NONE
        if kind == Kind.REVERSE and self.avoided_group is None and self.uses(Feature.FORCE, 0.2):
            flags = Flag.FORCE
        amount = 0 if kind == Kind.RELEASE else amount
        leg = self.build_leg(kind, original.debit, original.credit, amount, original.id, flags)
        if kind == Kind.COMMIT and self.avoided_group is None and self.uses(Feature.SCHEMES, 0.3):
            return replace(leg, amount=rng.randint(1, total + 3), flags=leg.flags | Flag.FORCE)
        if kind == Kind.REVERSE and self.uses(Feature.SCHEMES, 0.3) and rng.random() < 0.5:
            return replace(leg, flags=leg.flags | Flag.EXPECTS_TOTAL, expects=rng.choice((0, 0, 0, 1, 2)))
        return leg

    def vary_single_leg(self, leg: Leg) -> Leg:
        """Sometimes give a release or a reversal the option that is valid only outside chains."""
        option = {Kind.RELEASE: Flag.OR_PREVENT, Kind.REVERSE: Flag.UP_TO_AVAILABLE}.get(leg.kind)
        return replace(leg, flags=leg.flags | option) if option and self.uses(Feature.SCHEMES, 0.4) else leg

    def prevent(self, reservation: Leg) -> Leg:
        """Return a release that prevents a reservation if it arrives first."""
        return self.build_leg(Kind.RELEASE, reservation.debit, reservation.credit, 0, reservation.id, Flag.OR_PREVENT)

    def adjust(self, reservation: Leg) -> Leg:
        """Return an adjustment that lowers a reservation, or raises it by about the available amount."""
        name = reservation.credit if reservation.credit in self.hot else reservation.debit
        available = self.get_available(name) if self.accounts[name].limit else self.price_max
        highest = self._estimate_amount(reservation) + max(0, available)
        total = self.rng.choice((highest, highest + 1, self.rng.randint(1, highest)))
        leg = self.build_leg(Kind.ADJUST, reservation.debit, reservation.credit, total, reservation.id)
        if not self.uses(Feature.SCHEMES, 0.5):
            return leg
        flags = self.rng.choice((Flag.EXPECTS_TOTAL, Flag.EXPECTS_TOTAL, Flag.FORCE, Flag.EXPECTS_TOTAL | Flag.FORCE))
        flags &= ~Flag.NONE if self.avoided_group is None else ~Flag.FORCE
        expected_total = self._estimate_amount(reservation) if flags & Flag.EXPECTS_TOTAL else 0
        return replace(leg, flags=leg.flags | flags, expects=expected_total)

    def forward(self, earlier: Leg) -> Leg:
        """Return a payment that passes on the money of an earlier transfer."""
        source, target = earlier.debit, earlier.credit
        if earlier.kind in (Kind.REVERSE, Kind.RELEASE):
            source, target = target, source
        # With a credit limit, the debit side of the earlier transfer gains room.
        is_mirrored = self.accounts[source].limit == "credits"
        name = source if is_mirrored else target
        others = [source, target, *(self.plain if earlier.ledger == 1 else ())]
        other = self.rng.choice([other for other in others if other != name])
        debit, credit = (other, name) if is_mirrored else (name, other)
        return self.build_leg(Kind.POST, debit, credit, self._estimate_amount(earlier))

    def _estimate_amount(self, leg: Leg) -> int:
        return self.ledger.get_moved(leg.id) or min(leg.amount, self.price_max) or 1

    def _depend_on(self, earlier: Leg) -> Leg:
        """Return a transfer that needs an earlier transfer of its request, as its original or for its money."""
        if earlier.kind == Kind.RESERVE or (earlier.kind in ORIGINAL_KINDS and self.uses(Feature.REVERSALS, 0.3)):
            return self.settle(earlier)
        return self.forward(earlier)

    def _reuse_id(self) -> Leg | None:
        """Return another payment with the id of a posted payment, if there is one."""
        singles = [chain[0] for chain in self.sent if len(chain) == 1]
        posts = [leg for leg in singles if leg.kind == Kind.POST and self.ledger.get_moved(leg.id) == leg.amount]
        if not posts:
            return None
        post = self.rng.choice(posts)
        if self.uses(Feature.UNIQUE_IDS):
            return self._change_accounts(post)
        return replace(post, meta="try:2") if self.uses(Feature.TEXTS, 0.3) else replace(post, amount=post.amount + 1)

    def _vary_counterparty(self, leg: Leg) -> Leg:
        if leg.of or (leg.debit in self.hot) == (leg.credit in self.hot):
            return leg
        other = self.rng.choice(self.plain)
        return replace(leg, credit=other) if leg.debit in self.hot else replace(leg, debit=other)

    def _change_accounts(self, original: Leg) -> Leg:
        """Return a payment with the same id and other accounts, which only `unique_ids` is sure to refuse."""
        varied = self._vary_counterparty(original)
        while (varied.debit, varied.credit) == (original.debit, original.credit):
            debit, credit = self.rng.sample(self.plain, 2)
            varied = replace(original, debit=debit, credit=credit)
        return varied

    def _change_field(self, leg: Leg) -> Leg:
        rng, names = self.rng, [*self.accounts, "nobody"]
        values: dict[str, Any] = {
            "amount": rng.choice((0, 1, AMOUNT_ALL)),
            "debit": rng.choice(names),
            "credit": rng.choice(names),
            "kind": rng.choice(list(Kind)),
            "ledger": rng.randint(2, 3),
            "of": rng.choice(("never", rng.choice(self.sent)[0].id)),
            "flags": leg.flags ^ rng.choice((Flag.FORCE, Flag.KEEP_REST, Flag.BALANCING_DEBIT, Flag.REMAINDER)),
            "timeout": EXPIRY_PERIOD_S,
            "code": 2,
            "description": "changed",
            "day": next(self._days),
        }
        field = rng.choice(list(values))
        return replace(leg, **{field: values[field]})
