"""Generates small random scenarios.

Each seed has one feature as its focus and enables a few others, so that a scenario repeats its features often enough
for them to meet. The generator applies its own operations to the one-group model, and picks amounts near the balances
that result, because most faults show only when an account has just enough or just too little.
"""

import random
from dataclasses import replace
from typing import Final

from engine.core.records import AMOUNT_ALL, AccountFlag, Flag, Kind
from tests.equality.acts import Batch, Chain, Grow, Leg, Opening, Read, Split, Transfer, Update, Wait
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of
from tests.interleavings.caller import items_of
from tests.interleavings.model import POSTED, OneGroup
from tests.interleavings.scenario import Action, Command, Interruption, Merge, Operation, Scenario, Until, legs_of

FEATURES: Final = {
    "payments": 2,
    "reservations": 4,
    "reversals": 5,
    "chains": 4,
    "batches": 3,
    "updates": 3,
    "balancing": 1,
    "adjustments": 3,
    "several sources": 2,
    "several buckets": 2,
    "force": 1,
    "reused ids": 1,
    "merges": 1,
    "growth": 2,
}
"""The weight with which each feature becomes the focus of a seed."""
EXTRA_FEATURE_CHANCE: Final = 0.15
FOCUS_CHANCE: Final = 0.85
"""The probability that the generator uses the focus feature wherever it has the choice."""
ACTIONS: Final = {
    Action.STOP: 5,
    Action.DELAY: 3,
    Action.KILL: 6,
    Action.RESTART: 1,
    Action.LOSE_REQUEST: 1,
    Action.LOSE_RESPONSE: 1,
    Action.DELIVER_LATE: 1,
    Action.STORM: 1,
}
"""The weight of each action."""
ROUND_S: Final = 15.0
"""The interval of the servers' maintenance. All maps of split accounts are also fresh after this time."""


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed. Its interruptions have no position yet."""
    return _Generator(seed).generate()


class _Generator:
    """The state of the generation of one scenario."""

    def __init__(self, seed: int) -> None:
        self._random = rng = random.Random(seed)
        (self._focus,) = rng.choices(list(FEATURES), list(FEATURES.values()))
        self._features = {self._focus} | {name for name in FEATURES if rng.random() < EXTRA_FEATURE_CHANCE}
        self._features |= {"reservations"} if "adjustments" in self._features else set()
        self._has_rounds = rng.random() < (0.6 if self._focus == "updates" else 0.15)
        self._unique_ids = random.Random(-seed).random() < (0.85 if "reused ids" in self._features else 0.1)
        self._groups = rng.choice((2, 2, 3))
        self._hot = ["pool", "fund"][: 2 if rng.random() < (0.7 if self._focus == "chains" else 0.15) else 1]
        self._exhaustion_chance = rng.choice((0.1, 0.3, 0.9))
        self._accounts: dict[str, Opening] = {}
        self._plain = ["ann", "bob", "cy"]
        self._model = OneGroup()
        self._operations: list[Operation] = []
        self._posted: list[Leg] = []
        self._followable: list[Leg] = []
        self._split: list[str] = []
        self._ids = self._rounds = 0

    def generate(self) -> Scenario:
        """Fund the hot accounts, split them, move money on their buckets, and end with two interrupted operations."""
        rng = self._random
        self._open_accounts()
        for name in self._hot:
            self._add(self._deposit(name))
        for _ in range(rng.choice((0, 1, 1))):
            self._add(self._preparation())
        # One router keeps its old map if it gets no request between the splits and the last operations.
        keeps_old_map = not self._has_rounds and rng.random() < 0.55
        early_router, late_router = (OTHER_ROUTER, ROUTER) if keeps_old_map else ("", "")
        for name in self._hot:
            if rng.random() < 0.95:
                self._add(self._split_account(name), early_router, 0.0 if keeps_old_map else 0.2)
        if rng.random() < (0.4 if len(self._hot) > 1 else 0.8):
            self._add(self._deposit(rng.choice(self._hot)), early_router)
        if self._has_rounds:
            self._wait_for_round(is_just_before=False)
        for _ in range(rng.choice((0, 1, 1, 2)) or self._focus in ("reservations", "adjustments", "updates")):
            self._add(self._preparation(), early_router, 0.0 if keeps_old_map else 0.2)
        self._add_last_operations(late_router)
        return Scenario(self._groups, tuple(map(self._vary_interruption, self._operations)), self._unique_ids)

    def _add_last_operations(self, late_router: str) -> None:
        rng = self._random
        if self._uses("several buckets", 0.5):
            self._add(self._chain_over_buckets(rng.choice(self._hot)), late_router, 1.0)
        elif self._uses("updates", 0.5):
            if rng.random() < 0.4:
                self._add(self._command(), late_router, 1.0)
            self._close_account(rng.choice(self._hot))
        else:
            for _ in range(2):
                if self._has_rounds and rng.random() < 0.5:
                    self._wait_for_round(is_just_before=rng.random() < 0.5)
                self._add(self._command(), late_router, 1.0)

    def _vary_interruption(self, operation: Operation) -> Operation:
        """Sometimes replace an interruption by a crash that the caller follows with an immediate retry."""
        if operation.interruption is None or self._random.random() > 0.2:
            return operation
        return replace(operation, interruption=Interruption(Action.KILL))

    def _uses(self, feature: str, chance: float) -> bool:
        """Decide whether to use a feature. `chance` applies if the feature is enabled but is not the focus."""
        return feature in self._features and self._random.random() < (
            FOCUS_CHANCE if feature == self._focus else chance
        )

    def _open_accounts(self) -> None:
        rng, limits = self._random, ("debits",) * 5 + ("credits",) * 4 + ("",)
        limit, home = rng.choice(limits), rng.randrange(self._groups)
        for name in self._hot:
            self._accounts[name] = Opening(name, home, limit, 5 if limit and rng.random() < 0.15 else 0)
            limit = limit if rng.random() < 0.7 else rng.choice(limits)
            home = (home + (rng.random() < 0.8)) % self._groups
        for index, name in enumerate(self._plain):
            home = index % self._groups if name != "cy" else rng.randrange(self._groups)
            is_limited = name == "cy" and (self._uses("batches", 0.7) or rng.random() < 0.2)
            self._accounts[name] = Opening(name, home, self._limit("pool") if is_limited else "")
        for opening in self._accounts.values():
            self._add(opening, ROUTER)

    def _add(self, command: Command, router: str = "", interruption_chance: float = 0.0) -> None:
        """Append an operation, and possibly an interruption with rivals."""
        rng = self._random
        router = router or rng.choice((ROUTER, OTHER_ROUTER))
        follows_pause = bool(self._operations) and self._is_just_before_round(self._operations[-1].command)
        interruption = None
        if follows_pause or rng.random() < interruption_chance:
            (action,) = rng.choices(list(ACTIONS), list(ACTIONS.values()))
            rivals = [self._rival(command, router, action) for _ in range(rng.choice((1, 1, 2)))]
            if follows_pause:
                action, rivals = rng.choice((Action.STOP, action)), [Operation(Wait(1.0)), *rivals[1:]]
            if action is Action.KILL and legs_of(command):  # A caller often looks a transfer up before it retries.
                rivals.insert(0, Operation(Transfer(legs_of(command)[-1].id), rng.choice((ROUTER, OTHER_ROUTER))))
            interruption = Interruption(action, None, tuple(rivals))
        self._operations.append(Operation(command, router, interruption))
        for applied in (command, *(rival.command for rival in self._operations[-1].rivals)):
            self._apply(applied)

    def _apply(self, command: Command) -> None:
        for item in items_of(command):
            if self._model.apply(item).startswith(POSTED) and isinstance(item, tuple):
                self._posted += item
                self._followable += [leg for leg in item if self._can_follow(leg)]

    @staticmethod
    def _is_just_before_round(command: Command) -> bool:
        return isinstance(command, Until) and command.time_s % ROUND_S > ROUND_S / 2

    def _wait_for_round(self, *, is_just_before: bool) -> None:
        self._rounds += 1
        time_s = self._rounds * ROUND_S + (-0.2 if is_just_before else 1.0)
        self._add(Until(time_s), ROUTER, interruption_chance=0.3 * (not is_just_before and self._rounds > 1))

    def _close_account(self, name: str) -> None:
        account = self._model.ledger.accounts[id_of(name)]
        balance = account.credits.posted - account.debits.posted
        if balance and self._random.random() < 0.4:
            pair = (name, "ann") if balance > 0 else ("ann", name)
            self._add(Batch(((Leg(Kind.POST, *pair, abs(balance), self._new_id()),),)))
        if is_frozen := self._random.random() < 0.5:
            self._add(self._update(name, frozen=True), interruption_chance=0.5)
        if self._has_rounds:
            self._wait_for_round(is_just_before=True)
        self._add(self._update(name, frozen=is_frozen, closed=True), interruption_chance=1.0)

    # ---- Commands ----

    def _deposit(self, name: str) -> Batch:
        """Return a payment that adds to a hot account's available amount, possibly as part of a chain."""
        deposit = self._payment(name, is_spending=False)
        if self._random.random() < 0.25:
            other = Leg(Kind.POST, *self._random.sample(self._plain[:2], 2), 1, self._new_id())
            return Batch(((deposit, other),))
        return Batch(((deposit,),))

    def _preparation(self) -> Command:
        """Return an operation that changes the state on which the last operations work."""
        if self._rounds and self._posted and self._random.random() < 0.5:
            # Paying the latest transfer back leaves a bucket with demand but no money, which needs a recall.
            latest = self._posted[-1]
            amount = min(latest.amount, 12) or 1  # A release has no amount.
            return Batch(((Leg(Kind.POST, latest.credit, latest.debit, amount, self._new_id()),),))
        if self._random.random() < 0.25:
            return self._command()
        leg = self._payment(self._random.choice(self._hot), is_spending=self._random.random() < 0.8, spared=1)
        is_reserved = self._uses("reservations", 0.5) or self._uses("adjustments", 0.5)
        return Batch(((replace(leg, kind=Kind.RESERVE) if is_reserved else leg,),))

    def _command(self) -> Command:
        rng = self._random
        unsplit = [name for name in self._hot if name not in self._split]
        if unsplit and rng.random() < 0.2:
            return self._split_account(unsplit[0])
        if self._uses("growth", 0.4) and rng.random() < 0.6:
            return self._grow()
        if self._split and self._uses("merges", 0.3) and rng.random() < 0.5:
            return Merge(rng.choice(self._split))
        if self._uses("updates", 0.3) and rng.random() < 0.6:
            return self._change_account()
        return self._read() if rng.random() < 0.08 else self._write()

    def _rival(self, target: Command, target_router: str, action: Action) -> Operation:
        """Return an operation that competes with `target` or observes it."""
        rng, legs = self._random, legs_of(target)
        router = OTHER_ROUTER if target_router == ROUTER else ROUTER
        if action is not Action.STOP and rng.random() < 0.25:
            router = target_router
        if rng.random() < 0.05:
            return Operation(Wait(rng.choice((1.0, 4.0, 4.0, 4.0, 35.0))))
        if self._unique_ids and len(legs) == 1 and legs[0].kind is Kind.POST and self._uses("reused ids", 0.5):
            return Operation(Batch(((self._change_accounts(legs[0]),),)), router)
        if legs and rng.random() < 0.15:  # An impatient caller retries or looks before the first attempt has ended.
            return Operation(rng.choice((target, Transfer(rng.choice(legs).id))), router)
        if isinstance(target, Batch) and len(target.chains[0]) > 1 and rng.random() < 0.65:
            return Operation(Batch((self._mirror(target.chains[0]),)), router)
        contested = [(name, leg) for leg in legs for name in (leg.debit, leg.credit) if name in self._hot]
        if contested and rng.random() < 0.6:
            name, leg = rng.choice(contested)
            needed = next((posted.amount for posted in self._posted if posted.id == leg.of), leg.amount)
            payment = self._payment(name, is_spending=True, spared=needed if rng.random() < 0.6 else 0)
            return Operation(Batch(((payment,),)), router)
        return Operation(self._command(), router)

    def _mirror(self, chain: Chain) -> Chain:
        """Return a chain that uses the same hot accounts in the opposite order."""
        legs = [replace(leg, id=self._new_id()) for leg in reversed(chain)]
        if chain[-1].flags & Flag.REMAINDER:
            return tuple(replace(leg, flags=original.flags) for leg, original in zip(legs, chain, strict=True))
        return tuple(map(self._vary, legs))

    def _vary(self, leg: Leg) -> Leg:
        """Return a transfer with the same hot account, and possibly another counterparty."""
        if leg.of or (leg.debit in self._hot) == (leg.credit in self._hot):
            return leg
        other = self._random.choice(self._plain)
        return replace(leg, credit=other) if leg.debit in self._hot else replace(leg, debit=other)

    def _read(self) -> Command:
        return Read(self._random.choice(self._hot * 3 + self._plain))

    def _split_account(self, name: str) -> Command:
        self._split.append(name)
        return Split(name)

    def _grow(self) -> Command:
        self._features.remove("growth")
        return Grow(str(self._random.randrange(self._groups)))

    def _change_account(self) -> Command:
        name = self._random.choice(self._hot)
        account = self._model.ledger.accounts[id_of(name)]
        is_frozen = not account.flags & AccountFlag.FROZEN and self._random.random() < 0.4
        update = self._update(name, frozen=is_frozen)
        return replace(update, overdraft=self._random.choice((0, 2, 5))) if self._limit(name) else update

    def _update(self, name: str, *, frozen: bool, closed: bool = False) -> Update:
        account = self._model.ledger.accounts[id_of(name)]
        return Update(name, self._new_id(), account.version, account.overdraft, frozen, closed)

    def _write(self) -> Batch:
        rng = self._random
        if self._uses("reused ids", 0.25) and (reused := self._reuse_id()):
            return Batch(((reused,),))
        if self._uses("batches", 0.4):
            chains = [self._chain()]
            for _ in range(rng.choice((1, 1, 2))):
                chains.append((self._dependent_leg(chains[-1][-1]),) if rng.random() < 0.75 else self._chain())
            return Batch(tuple(chains))
        return Batch((self._chain(),))

    def _chain(self) -> Chain:
        rng = self._random
        if self._uses("several sources", 0.4):
            return self._pay_from_sources()
        if not self._uses("chains", 0.4):
            return (self._leg(),)
        if len(self._hot) > 1 and rng.random() < 0.6:
            return tuple(self._payment(name, is_spending=True) for name in rng.sample(self._hot, 2))
        legs = [self._leg(is_linked=True)]
        for _ in range(rng.choice((1, 1, 1, 2))):
            is_dependent = rng.random() < 0.3 and legs[-1].kind is Kind.POST
            legs.append(self._forward(legs[-1]) if is_dependent else self._leg(is_linked=True))
        return tuple(legs)

    def _pay_from_sources(self) -> Chain:
        """Return a payment that takes what one account has, and the rest from another. One of them is hot."""
        rng, name = self._random, self._random.choice(self._hot)
        payee, other = rng.sample(self._plain[:2], 2)
        sources = rng.sample([name, rng.choice([other, "cy", *(hot for hot in self._hot if hot != name)])], 2)
        kind = Kind.RESERVE if self._uses("reservations", 0.5) else Kind.POST
        amount = max(1, self._available(name) + rng.randint(-2, 3))
        return tuple(
            Leg(kind, source, payee, amount, self._new_id(), flags=flag)
            for source, flag in zip(sources, (Flag.BALANCING_DEBIT, Flag.REMAINDER), strict=True)
        )

    def _chain_over_buckets(self, name: str) -> Batch:
        """Reserve in two buckets, and return a chain that ends both reservations and spends about what they free."""
        rng, legs, freed = self._random, list[Leg](), 0
        for other in rng.sample(self._plain[:2], 2):
            pair = (other, name) if self._limit(name) == "credits" else (name, other)
            amount = rng.randint(1, max(1, self._available(name) - 1))
            self._add(Batch(((reservation := Leg(Kind.RESERVE, *pair, amount, self._new_id()),),)))
            legs.append(self._follow(reservation, is_linked=True))
            freed += 0 if legs[-1].flags else max(0, amount - legs[-1].amount)
        amount = max(1, self._available(name) + freed + rng.choice((-2, 0, 0, 1)))
        legs.append(replace(self._payment(name, is_spending=True), amount=amount))
        return Batch((tuple(legs),))

    # ---- Transfers ----

    def _leg(self, *, is_linked: bool = False) -> Leg:
        rng = self._random
        reservations = [leg for leg in self._followable if leg.kind is Kind.RESERVE]
        postings = [
            leg for leg in self._followable if leg.kind is not Kind.RESERVE and {leg.debit, leg.credit} & {*self._hot}
        ]
        if reservations and not is_linked and self._uses("adjustments", 0.4) and rng.random() < 0.75:
            return self._adjust(reservations[-1])
        if reservations and self._uses("reservations", 0.5):
            return self._follow(
                reservations[-1] if rng.random() < 0.7 else rng.choice(reservations), is_linked=is_linked
            )
        if postings and self._uses("reversals", 0.4):
            return self._follow(postings[0] if rng.random() < 0.5 else rng.choice(postings), is_linked=is_linked)
        name = rng.choice(self._hot if rng.random() < 0.9 else self._plain)
        leg = self._payment(name, is_spending=rng.random() < (0.75 if self._available(name) else 0.4))
        if self._uses("reservations", 0.4):
            return replace(leg, kind=Kind.RESERVE)
        if not is_linked and self._uses("balancing", 0.4):
            flag = Flag.BALANCING_DEBIT if leg.debit == name else Flag.BALANCING_CREDIT
            return replace(leg, flags=flag, amount=rng.choice((leg.amount, 99)))
        return replace(leg, flags=Flag.FORCE) if self._uses("force", 0.3) and rng.random() < 0.6 else leg

    def _payment(self, name: str, *, is_spending: bool, spared: int = 0) -> Leg:
        """Return a transfer that adds to an account's available amount, or spends from all but `spared` of it."""
        rng = self._random
        # Deposits mostly arrive in other groups and spending mostly starts at the home, so that buckets run short.
        prefers_home = rng.random() < (0.55 if is_spending else 0.2)
        others = [
            other for other in self._plain * 4 + self._hot if other != name and (is_spending or not self._limit(other))
        ]
        preferred = [
            other for other in others if (self._accounts[other].home == self._accounts[name].home) == prefers_home
        ]
        other = rng.choice(preferred or others)
        available, amount = self._available(name) - spared, rng.randint(2, 12)
        if is_spending and available > 0:
            amount = available if rng.random() < self._exhaustion_chance else rng.randint(1, available)
            amount = available + 1 if not spared and rng.random() < 0.3 else amount
        is_debit = is_spending != (self._limit(name) == "credits")
        return Leg(Kind.POST, *((name, other) if is_debit else (other, name)), amount, self._new_id())

    def _can_follow(self, leg: Leg) -> bool:
        return leg.kind is Kind.RESERVE or (leg.kind in (Kind.POST, Kind.COMMIT) and "reversals" in self._features)

    def _follow(self, original: Leg, *, is_linked: bool = False) -> Leg:
        """Return a commit, release or reversal of a transfer."""
        rng = self._random
        kind = rng.choice((Kind.COMMIT, Kind.COMMIT, Kind.RELEASE)) if original.kind is Kind.RESERVE else Kind.REVERSE
        whole = min(original.amount, 12)
        amount = (
            AMOUNT_ALL if rng.random() < (0.2 if is_linked else 0.6) else rng.choice((whole, rng.randint(1, whole)))
        )
        amount = 0 if kind is Kind.RELEASE else amount
        flags = Flag.KEEP_REST if kind is Kind.COMMIT and amount < whole and rng.random() < 0.5 else Flag.NONE
        return Leg(kind, original.debit, original.credit, amount, self._new_id(), original.id, flags)

    def _adjust(self, reservation: Leg) -> Leg:
        """Return an adjustment that lowers a reservation, or raises it by about the available amount."""
        name = next((name for name in (reservation.debit, reservation.credit) if name in self._hot), reservation.debit)
        highest = reservation.amount + max(0, self._available(name))
        total = self._random.choice((highest, highest + 1, self._random.randint(1, highest)))
        return Leg(Kind.ADJUST, reservation.debit, reservation.credit, total, self._new_id(), reservation.id)

    def _dependent_leg(self, earlier: Leg) -> Leg:
        """Return a transfer that needs an earlier transfer of its batch, as its original or for its money."""
        if earlier.kind is Kind.RESERVE or (self._can_follow(earlier) and self._random.random() < 0.3):
            return self._follow(earlier)
        return self._forward(earlier)

    def _forward(self, earlier: Leg) -> Leg:
        """Return a payment that passes on the money of an earlier transfer."""
        source, target = earlier.debit, earlier.credit
        if earlier.kind in (Kind.REVERSE, Kind.RELEASE):
            source, target = target, source
        # With a credit limit, it is the debit side of the earlier transfer that gains room.
        is_mirrored = self._limit(source) == "credits"
        name = source if is_mirrored else target
        other = self._random.choice([source, target, *self._plain])
        other = other if other != name else (target if is_mirrored else source)
        pair = (other, name) if is_mirrored else (name, other)
        return Leg(Kind.POST, *pair, min(earlier.amount, 12) or 1, self._new_id())

    def _reuse_id(self) -> Leg | None:
        """Return a different payment with the id of a posted one, which nothing refers to."""
        commands = [operation.command for parent in self._operations for operation in (parent, *parent.rivals)]
        singles = [command.chains[0][0] for command in commands if len(legs_of(command)) == 1]  # type: ignore[union-attr]
        followed = {leg.of for command in commands for leg in legs_of(command)}
        originals = [leg for leg in singles if leg in self._posted and leg.id not in followed]
        originals = [leg for leg in originals if leg.kind is Kind.POST and not leg.flags]
        if not originals:
            return None
        original = self._random.choice(originals)
        self._posted.remove(original)
        self._followable = [leg for leg in self._followable if leg != original]
        return self._change_accounts(original) if self._unique_ids else replace(original, amount=original.amount + 1)

    def _change_accounts(self, original: Leg) -> Leg:
        """Return a payment with the same id and other accounts, which only `unique_ids` is sure to refuse."""
        varied = self._vary(original)
        while (varied.debit, varied.credit) == (original.debit, original.credit):
            debit, credit = self._random.sample(self._plain, 2)
            varied = replace(original, debit=debit, credit=credit)
        return varied

    def _limit(self, name: str) -> str:
        return self._accounts[name].limit

    def _available(self, name: str) -> int:
        account = self._model.ledger.accounts[id_of(name)]
        return account.available_to_credit() if self._limit(name) == "credits" else account.available_to_debit()

    def _new_id(self) -> str:
        self._ids += 1
        return f"t{self._ids}"
