"""Generates random histories that spend from split accounts with limits, often from an underfunded bucket."""

from dataclasses import replace

from engine.core.records import AMOUNT_ALL, Flag, Kind
from tests.equality.acts import Act, Batch, Chain, Leg, Line, Opening, Read, Split, Transfer
from tests.equality.histories import Writer

NAMES = "abcde"
FUNDS = 20
BALANCING = Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT


class SplitWriter(Writer):
    """Generates a history with split accounts. The first account has no limit and funds the others."""

    def history(self, acts: int) -> list[Line]:
        """Open and fund accounts, then generate `acts` actions with splits at random positions."""
        rng = self.rng
        for name in NAMES[: rng.randint(3, len(NAMES))]:
            self._open(name)
        names = list(self._accounts)
        for name in names[1:]:
            if rng.random() < 0.8:
                self._say(Batch(((self._funding(self._accounts[name]),),)))
        splits = {rng.randint(-2, acts // 2): Split(name, rng.choice(("own", "other"))) for name in names[1:]}
        for at in range(-2, acts):
            if at in splits:
                self._say(splits[at])
            if at >= 0:
                self._say(self._act())
                for _ in range(rng.randrange(self._callers)):
                    self._say(self._act(), beside=True)
            if rng.random() < 0.2:
                self._say(Read(rng.choice(names)))
        for act in (*map(Read, names), *map(Transfer, dict.fromkeys(leg.id for leg in self._legs))):
            self._say(act)
        return self._lines

    def _open(self, name: str) -> None:
        limit = self.rng.choice(("debits", "debits", "credits")) if self._accounts else ""
        account = Opening(name, limit=limit, overdraft=self.rng.choice((0, 0, 5)) if limit else 0)
        self._accounts[name] = account
        self._say(account)

    def _funding(self, account: Opening) -> Leg:
        debit, credit = (NAMES[0], account.name) if account.limit == "debits" else (account.name, NAMES[0])
        leg = Leg(Kind.POST, debit, credit, FUNDS, self._name("f"))
        self._legs.append(leg)
        return leg

    def _act(self) -> Act:
        chain = self._chain()
        self._chains.append(chain)
        return Batch((chain,))

    def _chain(self) -> Chain:
        legs = self.rng.choice((1, 1, 1, 1, 1, 2, 3))
        chain = tuple(self._leg() for _ in range(legs))
        if legs == 1 and self._callers == 1:
            return chain
        # Two accounts are not read atomically, so with concurrent callers a balancing transfer may move less.
        return tuple(replace(leg, flags=leg.flags & ~BALANCING) for leg in chain)

    def _flags(self, kind: Kind) -> Flag:
        choice = self.rng.random()
        if kind is Kind.POST and choice < 0.3:
            return self.rng.choice((Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT, BALANCING))
        # FORCE is left out because the other buckets keep spending while one bucket is below zero.
        return Flag.KEEP_REST if kind is Kind.COMMIT and choice < 0.4 else Flag.NONE

    def _following(self, leg: Leg) -> Leg:
        leg = super()._following(leg)
        takes_all = leg.kind is not Kind.RELEASE and self.rng.random() < 0.4
        return replace(leg, amount=AMOUNT_ALL) if takes_all else leg

    def _amount(self) -> int:
        return self.rng.randint(1, self.rng.choice((5, 12, 40)))


class FreeingWriter(SplitWriter):
    """Generates a history whose chains spend money that they have just released or paid into the same account."""

    def _chain(self) -> Chain:
        rng, (bank, name, *others) = self.rng, self._accounts
        other, chain = rng.choice((bank, bank, *others)), list[Leg]()
        for _ in range(rng.choice((1, 1, 2, 2, 3))):
            kind = rng.choice((Kind.RESERVE,) * 3 + (Kind.POST,))
            spends = (self._accounts[name].limit == "debits") == (kind is Kind.RESERVE or rng.random() < 0.5)
            debit, credit = (name, other) if spends else (other, name)
            leg = Leg(kind, debit, credit, rng.randint(1, FUNDS), self._name("t"))
            earlier = [one for one in self._legs[-5:] if one.kind in (Kind.POST, Kind.RESERVE)]
            if earlier and rng.random() < (0.2 if chain else 0.6):
                one = rng.choice(earlier)
                kind = Kind.REVERSE if one.kind is Kind.POST else rng.choice((Kind.RELEASE, Kind.COMMIT))
                amount = 0 if kind is Kind.RELEASE else rng.randint(1, one.amount)
                leg = Leg(kind, one.debit, one.credit, amount, leg.id, of=one.id)
            chain.append(leg)
        self._legs += chain
        return tuple(chain)


class BalancingWriter(SplitWriter):
    """Generates a history in which half of the posts are balancing transfers and split accounts may have no limit."""

    def _open(self, name: str) -> None:
        limit = self.rng.choice(("", "", "debits", "credits")) if self._accounts else ""
        self._accounts[name] = Opening(name, limit=limit, overdraft=self.rng.choice((0, 60)) if limit else 0)
        self._say(self._accounts[name])

    def _chain(self) -> Chain:
        kind, (debit, credit) = self.rng.choice((Kind.POST,) * 5 + (Kind.RESERVE,)), self._pair()
        sides = (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT, *[BALANCING] * (self._callers == 1))
        flags = self.rng.choice(sides) if kind is Kind.POST and self.rng.random() < 0.5 else Flag.NONE
        self._legs.append(Leg(kind, debit, credit, self._amount(), self._name("t"), flags=flags))
        return (self._legs[-1],)
