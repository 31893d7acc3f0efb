"""Generates client requests: transfers, chains, reservations, dependent and balancing transfers, and reused ids."""

import random
from typing import NamedTuple

from engine.core.formats.records import AMOUNT_ALL, RECORD_BYTES, Flag, Kind
from tests.support.core.protocol_rows import linked, row

HOLD_S_MAX = 3
FUNDS = 1_000


class Followable(NamedTuple):
    """A POST or RESERVE that a later transfer may name as its original."""

    name: str
    debit: str
    credit: str
    amount: int
    kind: Kind


class Plain(NamedTuple):
    """A single transfer whose id may be reused with different fields."""

    name: str
    debit: str
    credit: str
    amount: int


class Writer:
    """Generates chains as packed rows. Each id's first letter shows its kind, which makes failure logs readable."""

    def __init__(
        self, rng: random.Random, accounts: list[list[str]], other_bodies: float, too_much: float = 0.0
    ) -> None:
        """Create the generator for `accounts`, listed per group. The last account of each group has no limits.

        `other_bodies` is the probability of reusing an id with different fields. `too_much` is the probability that a
        transfer exceeds any possible balance.
        """
        self._other_bodies, self._too_much = other_bodies, too_much
        self._rng = rng
        self._accounts = [name for names in accounts for name in names]
        self._by_group = accounts
        self._number = 0
        self._followable: list[Followable] = []
        self._plain: list[Plain] = []
        self._asked: list[bytes] = []

    def batch(self) -> list[bytes]:
        """Return a few chains to send in one call."""
        chains = [self._chain() for _ in range(self._rng.choice((1, 1, 2, 3)))]
        self._asked += chains
        del self._asked[:-40]
        return chains

    def race(self) -> list[list[bytes]]:
        """Return two conflicting requests with one id, to be sent concurrently.

        The first is a transfer. The second either credits a different account, or links the same transfer to a second
        leg that will be refused, possibly after other groups have prepared.
        """
        debit, credit = self._pair()
        name, amount = self._name("t"), self._amount()
        plain = row(name, debit=debit, credit=credit, amount=amount)
        posts = [one for one in self._followable if one.kind is Kind.POST]
        if not posts or self._rng.random() < 0.5:
            others = [one for one in self._accounts if one not in (debit, credit)]
            return [[plain], [row(name, debit=debit, credit=self._rng.choice(others), amount=amount)]]
        one = self._rng.choice(posts)
        too_much = row(
            self._name("v"),
            debit=one.debit,
            credit=one.credit,
            amount=one.amount + 1,
            followed=one.name,
            kind=Kind.REVERSE,
        )
        return [[plain], [linked(plain, too_much)]]

    def burst(self) -> list[list[bytes]]:
        """Return a batch of plain posts between two groups, and sometimes a conflicting batch to send concurrently.

        Some ids were used before or occur twice, and some amounts exceed the funds, so that participants skip them. The
        conflicting batch credits the same accounts with the same ids from a third group, so that the coordinator skips
        transfers that are already reserved.
        """
        rng = self._rng
        debits, credits, *other_groups = rng.sample(self._by_group, len(self._by_group))
        transfers, conflicting = list[bytes](), list[bytes]()
        for _ in range(rng.randint(2, 6)):
            if self._asked and rng.random() < 0.1:
                transfers.append(rng.choice(transfers or self._asked))
                continue
            transfers.append(self._transfer((rng.choice(debits), rng.choice(credits))))
            if other_groups:
                name, _, credit, amount = self._plain[-1]
                conflicting.append(row(name, debit=rng.choice(other_groups[0]), credit=credit, amount=amount))
        self._asked = [*self._asked, *transfers][-40:]
        return [transfers, conflicting] if conflicting and rng.random() < 0.25 else [transfers]

    def _chain(self) -> bytes:
        if self._asked and self._rng.random() < 0.08:
            return self._rng.choice(self._asked)
        if self._plain and self._rng.random() < self._other_bodies:
            return self._other_body()
        kinds = (self._balancing, self._several, self._follower, self._hold, self._transfer)
        return self._rng.choices(kinds, (7, 23, 21, 12, 37))[0]() or self._transfer()

    def _several(self) -> bytes:
        return linked(*(self._leg() for _ in range(self._rng.choice((2, 2, 3, 4)))))

    def _leg(self) -> bytes:
        choice = self._rng.random()
        if choice < 0.12:
            return self._hold()
        if choice < 0.25:
            return self._follower() or self._transfer()
        return self._transfer()

    def _transfer(self, accounts: tuple[str, str] | None = None) -> bytes:
        debit, credit = accounts or self._pair()
        amount = self._amount()
        if self._too_much and self._rng.random() < self._too_much:
            amount += FUNDS * 10
        name = self._name("t")
        self._note(Followable(name, debit, credit, amount, Kind.POST))
        self._plain = [*self._plain[-11:], Plain(name, debit, credit, amount)]
        return row(name, debit=debit, credit=credit, amount=amount)

    def _hold(self) -> bytes:
        debit, credit = self._pair()
        amount, name = self._amount(), self._name("h")
        self._note(Followable(name, debit, credit, amount, Kind.RESERVE))
        timeout_s = self._rng.randint(1, HOLD_S_MAX)
        return row(name, debit=debit, credit=credit, amount=amount, kind=Kind.RESERVE, timeout_s=timeout_s)

    def _follower(self) -> bytes | None:
        if not self._followable:
            return None
        one, rng = self._rng.choice(self._followable), self._rng
        amount = rng.randint(1, one.amount)
        if one.kind is Kind.POST:
            name = self._name("v")
            return row(name, debit=one.debit, credit=one.credit, amount=amount, followed=one.name, kind=Kind.REVERSE)
        if rng.random() < 0.3:
            name = self._name("r")
            return row(name, debit=one.debit, credit=one.credit, amount=0, followed=one.name, kind=Kind.RELEASE)
        flags = Flag.KEEP_REST if rng.random() < 0.5 else Flag.NONE
        if rng.random() < 0.25:
            amount, flags = AMOUNT_ALL, Flag.NONE
        name = self._name("c")
        return row(
            name, debit=one.debit, credit=one.credit, amount=amount, followed=one.name, kind=Kind.COMMIT, flags=flags
        )

    def _balancing(self) -> bytes:
        debit, credit = self._pair()
        flag = self._rng.choice((Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT))
        return row(self._name("b"), debit=debit, credit=credit, amount=self._amount(), flags=flag)

    def _other_body(self) -> bytes:
        """Return a request that reuses an earlier id with one difference.

        A changed credit account stays in the same group. Changing the group is a caller error that no group can detect,
        unless the debit account's group sees both requests.
        """
        one, rng = self._rng.choice(self._plain), self._rng
        choice, plain = rng.random(), row(one.name, debit=one.debit, credit=one.credit, amount=one.amount)
        if choice < 0.25:
            return row(one.name, debit=one.debit, credit=one.credit, amount=one.amount + 1)
        if choice < 0.5:
            return row(one.name, debit=one.debit, credit=one.credit, amount=one.amount, code=7)
        if choice < 0.8:
            return linked(plain, self._transfer())
        others = next(names for names in self._by_group if one.credit in names)
        credit = rng.choice([name for name in others if name not in (one.debit, one.credit)])
        return row(one.name, debit=one.debit, credit=credit, amount=one.amount)

    def _pair(self) -> tuple[str, str]:
        debit, credit = self._rng.sample(self._accounts, 2)
        return debit, credit

    def _amount(self) -> int:
        return self._rng.choice((1, 10, 60, 250, 700))

    def _name(self, letter: str) -> str:
        self._number += 1
        return f"{letter}{self._number}"

    def _note(self, one: Followable) -> None:
        self._followable.append(one)
        del self._followable[:-16]


def names_of(chain: bytes) -> str:
    """Return the ids of a chain's legs as readable text."""
    ids = (chain[at : at + 16] for at in range(0, len(chain), RECORD_BYTES))
    return "+".join(one.rstrip(b"\0").decode() for one in ids)
