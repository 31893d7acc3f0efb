"""Generates random histories with few accounts, few ids and small amounts, so that operations often collide."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from engine.core.records import AMOUNT_ALL, Flag, Kind
from tests.equality.acts import (
    Act,
    Balance,
    Batch,
    Chain,
    Leg,
    Line,
    Mark,
    Opening,
    Read,
    Statement,
    Transfer,
    Update,
    Wait,
)
from tests.equality.cluster import Layout

NAMES = "abcdef"
EDGES = (1 << 64, (1 << 126) + 5, (1 << 127) - 1, 1 << 127, AMOUNT_ALL, 0)
BURST = 4
"""Approximate maximum number of actions between two waits. Together they take less than `STEP_S`."""
STEP_S = 0.5
KINDS = (Kind.POST,) * 8 + (Kind.RESERVE,) * 5 + (Kind.COMMIT,) * 4 + (Kind.RELEASE,) * 2 + (Kind.REVERSE,) * 3
FOLLOWS = {Kind.COMMIT: (Kind.RESERVE,), Kind.RELEASE: (Kind.RESERVE,), Kind.REVERSE: (Kind.POST, Kind.COMMIT)}


class Writer:
    """Generates one random history."""

    def __init__(self, seed: int, callers: int = 1) -> None:
        """Create a generator that is deterministic for `seed` and uses at most `callers` concurrent callers."""
        self.rng, self._callers = random.Random(seed), callers
        self._lines: list[Line] = []
        self._accounts: dict[str, Opening] = {}
        self._versions: dict[str, int] = {}
        self._legs: list[Leg] = []
        self._chains: list[Chain] = []
        self._marks: list[str] = []
        self._count = 0
        self._steps = 0
        """The time since the start of the history, in units of `STEP_S`."""
        self._ends: set[int] = set()
        """The steps at which reservations expire."""

    def history(self, acts: int) -> list[Line]:
        """Generate `acts` actions with reads in between, followed by reads of every account and transfer."""
        for name in NAMES[: self.rng.randint(3, len(NAMES))]:
            self._open(name)
        for number in range(acts):
            self._say(self._act())
            for _ in range(self.rng.randrange(self._callers)):
                self._say(self._look() if self.rng.random() < 0.2 else self._act(), beside=True)
            if self.rng.random() < 0.3:
                self._say(self._look())
            if number % BURST == BURST - 1 or self.rng.random() < 0.15:
                self._wait()
        self._wait()
        for name in self._accounts:
            for act in (Read(name), Statement(name), Statement(name, "value")):
                self._say(act)
            if self._marks:
                self._say(Balance(name, self.rng.choice(self._marks), self.rng.choice(("booked", "value"))))
        for identity in dict.fromkeys(leg.id for leg in self._legs):
            self._say(Transfer(identity))
        return self._lines

    def _say(self, act: Act, *, beside: bool = False) -> None:
        self._lines.append(Line(act, beside))

    def _open(self, name: str) -> None:
        rng = self.rng
        account = Opening(
            name,
            limit=rng.choice(("", "debits", "debits", "credits")),
            overdraft=rng.choice((0, 0, 5, 40)),
            ledger=rng.choice((1, 1, 1, 1, 1, 1, 2)),
            frozen=rng.random() < 0.04,
        )
        self._accounts[name], self._versions[name] = account, 1
        self._say(account)

    def _wait(self) -> None:
        """Add a wait that ends at a time when no reservation is about to expire."""
        steps = self.rng.choice((1, 1, 2, 3, 6))
        while self._steps + steps in self._ends:
            steps += 1
        self._steps += steps
        self._say(Wait(steps * STEP_S))

    def _look(self) -> Act:
        rng = self.rng
        name, by = rng.choice(list(self._accounts)), rng.choice(("booked", "value"))
        choice = rng.random()
        if choice < 0.4:
            return Read(name)
        if choice < 0.6 or not self._legs:
            return Statement(name, by)
        if choice < 0.7:
            self._marks.append(f"m{len(self._marks) + 1}")
            return Mark(self._marks[-1])
        if choice < 0.85:
            return Balance(name, rng.choice([*self._marks, rng.choice(self._legs).id, str(rng.randint(-2, 2))]), by)
        return Transfer(rng.choice(self._legs).id)

    def _act(self) -> Act:
        if self.rng.random() < 0.08:
            return self._update()
        chains = [self._chain() for _ in range(self.rng.choice((1, 1, 1, 1, 2, 3)))]
        if self._callers > 1 or not _are_apart(chains):  # concurrent batches have too many possible orders
            del chains[1:]
        self._chains += chains
        return Batch(tuple(chains))

    def _update(self) -> Update:
        rng = self.rng
        name = rng.choice(list(self._accounts))
        version = self._versions[name] if rng.random() < 0.9 else rng.randint(1, 3)
        self._versions[name] += version == self._versions[name]
        return Update(
            name,
            self._name("u"),
            version,
            overdraft=rng.choice((0, 5, 40)),
            frozen=rng.random() < 0.3,
            closed=rng.random() < 0.1,
            ledger=self._accounts[name].ledger,
        )

    def _chain(self) -> Chain:
        rng = self.rng
        if self._chains and rng.random() < 0.15:
            return self._again(rng.choice(self._chains))
        legs = rng.choice((1, 1, 1, 1, 2, 3))
        chain = [self._leg() for _ in range(legs)]
        if legs > 1:
            chain = [replace(leg, flags=leg.flags & ~(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)) for leg in chain]
        return tuple(chain)

    def _again(self, chain: Chain) -> Chain:
        """Return a retry of a chain: unchanged, or with one field changed, one leg removed or one leg added."""
        rng, legs = self.rng, list(chain)
        choice, at = rng.random(), rng.randrange(len(chain))
        if choice < 0.4:
            return chain
        if choice < 0.8:
            legs[at] = self._changed(legs[at])
        elif choice < 0.9 and len(legs) > 1:
            del legs[at]
        else:
            legs.insert(at, self._leg())
        return tuple(legs)

    def _changed(self, leg: Leg) -> Leg:
        rng = self.rng
        changes: tuple[Callable[[], dict[str, Any]], ...] = (
            lambda: {"amount": self._amount()},
            lambda: {"debit": rng.choice(NAMES)},
            lambda: {"credit": rng.choice(NAMES)},
            lambda: {"kind": rng.choice(KINDS)},
            lambda: {"ledger": rng.randint(1, 3)},
            lambda: {"of": rng.choice(self._legs).id},
            lambda: {"flags": leg.flags ^ rng.choice((Flag.FORCE, Flag.KEEP_REST, Flag.BALANCING_DEBIT))},
            lambda: {"timeout": rng.randint(0, 3)},
            lambda: {"code": rng.randint(0, 2)},
            lambda: {"ref": rng.choice(("", "r", "s"))},
            lambda: {"day": self._day()},
        )
        return replace(leg, **rng.choice(changes)())

    def _leg(self) -> Leg:
        rng = self.rng
        kind = rng.choice(KINDS)
        debit, credit = self._pair()
        leg = Leg(
            kind,
            debit,
            credit,
            0 if kind is Kind.RELEASE else self._amount(),
            self._name("t"),
            ledger=self._ledger(debit),
            code=rng.choice((0, 0, 0, 7)),
            ref=rng.choice(("", "", "", "r")),
            day=self._day(),
            flags=self._flags(kind),
        )
        if kind in FOLLOWS:
            leg = self._following(leg)
        elif kind is Kind.RESERVE and rng.random() < 0.6:
            leg = replace(leg, timeout=rng.randint(1, 3))
            self._ends |= {self._steps + round(leg.timeout / STEP_S)}
        self._legs.append(leg)
        return leg

    def _day(self) -> int:
        """Return a value day, usually 0 for none.

        Value days do not repeat, because the order of entries with the same value date depends on their group's
        journal.
        """
        return self.rng.choice((0, 0, 0, -self._count, self._count))

    def _pair(self) -> tuple[str, str]:
        """Choose a debit and a credit account, usually from the same ledger."""
        rng, names = self.rng, list(self._accounts)
        if rng.random() < 0.03:
            names = list(NAMES)
        debit, credit = rng.sample(names, 2)
        fitting = [one for one in self._accounts if one != debit and self._ledger(one) == self._ledger(debit)]
        return debit, rng.choice(fitting) if fitting and rng.random() < 0.95 else credit

    def _ledger(self, name: str) -> int:
        return self._accounts[name].ledger if name in self._accounts else 1

    def _flags(self, kind: Kind) -> Flag:
        choice = self.rng.random()
        if kind is Kind.POST and choice < 0.15:
            return self.rng.choice((Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT))
        if kind is Kind.COMMIT and choice < 0.4:
            return Flag.KEEP_REST
        return Flag.FORCE if kind in (Kind.POST, Kind.RESERVE, Kind.REVERSE) and choice > 0.9 else Flag.NONE

    def _following(self, leg: Leg) -> Leg:
        """Make a leg depend on an earlier transfer, usually a valid original whose accounts the leg copies."""
        rng = self.rng
        fitting = [one for one in self._legs if one.kind in FOLLOWS[leg.kind]]
        if not fitting or rng.random() < 0.08:
            return replace(leg, of=rng.choice(self._legs).id if self._legs and self._callers == 1 else "never")
        one = rng.choice(fitting[-6:])
        leg = replace(leg, of=one.id)
        if rng.random() < 0.05 and self._callers == 1:  # concurrent callers make the refusal reason unpredictable
            return leg
        amount = leg.amount
        if leg.kind is not Kind.RELEASE and rng.random() < 0.6:
            amount = rng.choice((one.amount, AMOUNT_ALL if leg.kind is Kind.COMMIT else one.amount))
        return replace(leg, debit=one.debit, credit=one.credit, ledger=one.ledger, amount=amount)

    def _amount(self) -> int:
        return self.rng.choice(EDGES) if self.rng.random() < 0.03 else self.rng.randint(1, 12)

    def _name(self, letter: str) -> str:
        self._count += 1
        return f"{letter}{self._count}"


def _are_apart(chains: list[Chain]) -> bool:
    """Return whether no two chains share an account or id. Chains in one batch have no order across groups."""
    names = [{name for leg in chain for name in (leg.debit, leg.credit, leg.id, leg.of) if name} for chain in chains]
    return sum(map(len, names)) == len(set().union(*names))


def layouts(lines: list[Line], seed: int) -> tuple[Layout, ...]:
    """Return the single-group reference layout, followed by layouts with two and three groups.

    The multi-group layouts plan one additional group if the history adds a group between pages.
    """
    names, rng = [line.act.name for line in lines if isinstance(line.act, Opening)], random.Random(seed)
    grows = (0,) if any(getattr(line.act, "then", "") == "grow" for line in lines) else ()
    apart = (_spread(names, groups, rng)._replace(grows=grows) for groups in (2, 3))
    return (Layout(1, tuple((name, 0) for name in names)), *apart)


def _spread(names: list[str], groups: int, rng: random.Random) -> Layout:
    while True:
        homes = [rng.randrange(groups) for _ in names]
        if len(set(homes)) == min(groups, len(names)):
            return Layout(groups, tuple(zip(names, homes, strict=True)))
