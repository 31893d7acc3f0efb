"""Generates small random scenarios.

Each seed enables a random subset of the features, so that some scenarios repeat a few features often. The generator
applies its own operations to the one-group model, and picks amounts near the balances that result, because most faults
show only when an account has just enough or just too little.
"""

import random
from collections.abc import Callable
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
    "reservations": 0.4,
    "reversals": 0.5,
    "chains": 0.4,
    "batches": 0.3,
    "balancing": 0.15,
    "force": 0.1,
    "reused ids": 0.15,
    "updates": 0.2,
    "rounds": 0.25,
    "merges": 0.1,
    "growth": 0.15,
}
"""The probability with which a seed enables each feature."""
ACTIONS: Final = {
    Action.STOP: 5,
    Action.DELAY: 3,
    Action.KILL: 5,
    Action.RESTART: 1,
    Action.LOSE_REQUEST: 1,
    Action.LOSE_RESPONSE: 1,
    Action.DELIVER_LATE: 1,
    Action.STORM: 1,
}
"""The weight of each action."""
ROUND_S: Final = 15.0
"""The interval of the servers' maintenance. All maps of split accounts are also fresh after this time."""
INTERRUPTIONS_MAX: Final = 4


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed. Its interruptions have no position yet."""
    return _Generator(seed).generate()


class _Generator:
    """The state of the generation of one scenario."""

    def __init__(self, seed: int) -> None:
        self._random = rng = random.Random(seed)
        self._features = {name for name, chance in FEATURES.items() if rng.random() < chance}
        self._groups = rng.choice((2, 2, 3))
        self._hot = ["pool", "fund"][: rng.choice((1, 2) if "chains" in self._features else (1, 1, 1, 2))]
        self._plain = ["ann", "bob", "cy"]
        self._model = OneGroup()
        self._operations: list[Operation] = []
        self._posted: list[Leg] = []
        self._followable: list[Leg] = []
        self._split: list[str] = []
        self._ids = self._rounds = self._interruptions = 0

    def generate(self) -> Scenario:
        rng = self._random
        self._open_accounts()
        for name in self._hot:
            if rng.random() < 0.8:
                self._add(Batch(((self._payment(name, is_spending=False),),)))
        for _ in range(rng.choice((0, 0, 1, 2))):
            self._add(self._write())
        for name in self._hot:
            if rng.random() < 0.9:
                self._split.append(name)
                self._add(Split(name), interruption_chance=0.15)
        if "rounds" in self._features:
            self._wait_for_round(is_just_before=False)
        length = rng.randint(3, 5)
        for position in range(length):
            if "rounds" in self._features and self._rounds < 3 and position and rng.random() < 0.25:
                self._wait_for_round(is_just_before=rng.random() < 0.6)
            self._add(self._command(), interruption_chance=1.0 if position == length - 1 else 0.5)
        if "updates" in self._features and rng.random() < 0.7:
            self._close_account(rng.choice(self._hot))
        return Scenario(self._groups, tuple(self._operations))

    def _open_accounts(self) -> None:
        rng = self._random
        for name in self._hot:
            limit = rng.choice(("debits",) * 5 + ("credits",) * 2 + ("",))
            overdraft = rng.choice((0, 0, 0, 0, 5)) if limit else 0
            self._add(Opening(name, rng.randrange(self._groups), limit, overdraft), ROUTER)
        for index, name in enumerate(self._plain):
            home = index % self._groups if rng.random() < 0.7 else rng.randrange(self._groups)
            is_limited = name == "cy" and rng.random() < (0.8 if "batches" in self._features else 0.3)
            self._add(Opening(name, home, "debits" * is_limited), ROUTER)

    def _add(self, command: Command, router: str = "", interruption_chance: float = 0.0) -> None:
        """Append an operation, and possibly an interruption with rivals."""
        rng = self._random
        router = router or rng.choice((ROUTER, OTHER_ROUTER))
        follows_pause = bool(self._operations) and self._is_just_before_round(self._operations[-1].command)
        interruption = None
        if follows_pause or (self._interruptions < INTERRUPTIONS_MAX and rng.random() < interruption_chance):
            self._interruptions += 1
            (action,) = rng.choices(list(ACTIONS), list(ACTIONS.values()))
            rivals = [self._rival(command, router, action) for _ in range(rng.choice((1, 1, 2)))]
            if follows_pause:
                action, rivals = rng.choice((Action.STOP, action)), [Operation(Wait(1.0)), *rivals[1:]]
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
        self._add(self._update(name, frozen=True), interruption_chance=0.3)
        if "rounds" in self._features:
            self._wait_for_round(is_just_before=True)
        self._interruptions = 0
        self._add(self._update(name, frozen=True, closed=True), interruption_chance=1.0)

    # ---- Commands ----

    def _command(self) -> Command:
        rng = self._random
        choices: list[tuple[float, Callable[[], Command]]] = [(10, self._write), (1, self._read)]
        unsplit = [name for name in self._hot if name not in self._split]
        if unsplit:
            choices.append((1, lambda: self._split_account(unsplit[0])))
        if "growth" in self._features:
            choices.append((3, self._grow))
        if "merges" in self._features and self._split:
            choices.append((2, lambda: Merge(rng.choice(self._split))))
        if "updates" in self._features:
            choices.append((1, self._change_account))
        weights, makers = zip(*choices, strict=True)
        command: Command = rng.choices(makers, weights)[0]()
        return command

    def _rival(self, target: Command, target_router: str, action: Action) -> Operation:
        """Return an operation that competes with `target` or observes it."""
        rng, legs = self._random, legs_of(target)
        router = OTHER_ROUTER if target_router == ROUTER else ROUTER
        if action is not Action.STOP and rng.random() < 0.25:
            router = target_router
        draw = rng.random()
        if draw < 0.05:
            return Operation(Wait(rng.choice((1.0, 4.0, 4.0, 35.0))))
        if legs and draw < (0.45 if action is Action.KILL else 0.15):
            return Operation(Transfer(rng.choice(legs).id), router)
        if legs and draw < 0.6 and rng.random() < 0.15:
            return Operation(target, router)  # An impatient caller retries before the first attempt has ended.
        if isinstance(target, Batch) and len(target.chains[0]) > 1 and draw < 0.6:
            mirrored = tuple(replace(leg, id=self._new_id()) for leg in reversed(target.chains[0]))
            return Operation(Batch((tuple(map(self._vary, mirrored)),)), router)
        names = [name for leg in legs for name in (leg.debit, leg.credit) if name in self._hot]
        if names and draw < 0.75:
            return Operation(Batch(((self._payment(rng.choice(names), is_spending=True),),)), router)
        return Operation(self._command(), router)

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
        if "reused ids" in self._features and rng.random() < 0.25 and (reused := self._reuse_id()):
            return Batch(((reused,),))
        if "batches" in self._features and rng.random() < 0.5:
            chains = [self._chain()]
            for _ in range(rng.choice((1, 1, 2))):
                chains.append((self._dependent_leg(chains[-1][-1]),) if rng.random() < 0.75 else self._chain())
            return Batch(tuple(chains))
        return Batch((self._chain(),))

    def _chain(self) -> Chain:
        rng = self._random
        if "chains" not in self._features or rng.random() < 0.5:
            return (self._leg(),)
        if len(self._hot) > 1 and rng.random() < 0.4:
            return tuple(self._payment(name, is_spending=True) for name in rng.sample(self._hot, 2))
        legs = [self._leg(is_linked=True)]
        for _ in range(rng.choice((1, 1, 1, 2))):
            is_dependent = rng.random() < 0.3 and legs[-1].kind is Kind.POST
            legs.append(self._forward(legs[-1]) if is_dependent else self._leg(is_linked=True))
        return tuple(legs)

    # ---- Transfers ----

    def _leg(self, *, is_linked: bool = False) -> Leg:
        rng = self._random
        if self._followable and rng.random() < 0.4:
            reservations = [leg for leg in self._followable[-3:] if leg.kind is Kind.RESERVE]
            return self._follow(rng.choice(reservations or self._followable))
        name = rng.choice(self._hot if rng.random() < 0.9 else self._plain)
        leg = self._payment(name, is_spending=rng.random() < (0.6 if self._available(name) else 0.25))
        if "reservations" in self._features and rng.random() < 0.45:
            return replace(leg, kind=Kind.RESERVE)
        if "balancing" in self._features and not is_linked and rng.random() < 0.4:
            flag = Flag.BALANCING_DEBIT if leg.debit == name else Flag.BALANCING_CREDIT
            return replace(leg, flags=flag, amount=rng.choice((leg.amount, 99)))
        if "force" in self._features and rng.random() < 0.3:
            return replace(leg, flags=Flag.FORCE)
        return leg

    def _payment(self, name: str, *, is_spending: bool) -> Leg:
        """Return a transfer that uses up or adds to the amount that an account has available."""
        rng = self._random
        other = rng.choice([other for other in self._plain * 4 + self._hot if other != name])
        available, amount = self._available(name), rng.randint(2, 12)
        if is_spending and available > 0:
            amount = rng.choice(
                (available, available + 1, (available + 1) // 2, *rng.choices(range(1, available + 1), k=2))
            )
        is_debit = is_spending != (self._limit(name) == "credits")
        return Leg(Kind.POST, *((name, other) if is_debit else (other, name)), amount, self._new_id())

    def _can_follow(self, leg: Leg) -> bool:
        return leg.kind is Kind.RESERVE or (leg.kind in (Kind.POST, Kind.COMMIT) and "reversals" in self._features)

    def _follow(self, original: Leg) -> Leg:
        """Return a commit, release or reversal of a transfer."""
        rng = self._random
        kind = rng.choice((Kind.COMMIT, Kind.COMMIT, Kind.RELEASE)) if original.kind is Kind.RESERVE else Kind.REVERSE
        whole = min(original.amount, 12)
        amount = (
            0 if kind is Kind.RELEASE else rng.choice((AMOUNT_ALL, AMOUNT_ALL, whole, rng.randint(1, max(1, whole))))
        )
        flags = Flag.KEEP_REST if kind is Kind.COMMIT and amount < whole and rng.random() < 0.5 else Flag.NONE
        return Leg(kind, original.debit, original.credit, amount, self._new_id(), original.id, flags)

    def _dependent_leg(self, earlier: Leg) -> Leg:
        """Return a transfer that needs an earlier transfer of its batch, as its original or for its money."""
        if earlier.kind is Kind.RESERVE or (self._can_follow(earlier) and self._random.random() < 0.3):
            return self._follow(earlier)
        return self._forward(earlier)

    def _forward(self, earlier: Leg) -> Leg:
        """Return a payment that passes on the money of an earlier transfer."""
        payer = earlier.debit if earlier.kind in (Kind.REVERSE, Kind.RELEASE) else earlier.credit
        payee = self._random.choice([name for name in self._plain + self._hot if name != payer])
        return Leg(Kind.POST, payer, payee, min(earlier.amount, 12) or 1, self._new_id())

    def _reuse_id(self) -> Leg | None:
        """Return a different payment with the id and the hot account of a posted one, which nothing refers to."""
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
        varied = self._vary(original)
        return varied if varied != original else replace(original, amount=original.amount + 1)

    def _limit(self, name: str) -> str:
        openings = (operation.command for operation in self._operations)
        return next(command.limit for command in openings if isinstance(command, Opening) and command.name == name)

    def _available(self, name: str) -> int:
        account = self._model.ledger.accounts[id_of(name)]
        return account.available_to_credit() if self._limit(name) == "credits" else account.available_to_debit()

    def _new_id(self) -> str:
        self._ids += 1
        return f"t{self._ids}"
