"""Draws payments between the changes that give a chain another route: splits, `route-chains` and a new group."""

import random
from dataclasses import replace
from itertools import count
from typing import Final, NamedTuple

from tests.checker.scenario import Scenario, parse_script

CUSTOMERS: Final = ("ann", "bob")
HOT_ACCOUNTS: Final = ("shop", "fees", "tax")
ACTIONS: Final = ("kill", "kill", "stop", "stop", "delay", "deliver-late", "restart")


class _Leg(NamedTuple):
    kind: str
    accounts: str
    amount: str
    id: str
    options: str = ""


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed, in which many requests are interrupted at one of their first calls."""
    return parse_script("\n".join(_ScriptBuilder(seed).build()))


def generate_sequential_scenario(seed: int) -> Scenario:
    """Return the same operations without interruptions, followed by reads of the accounts' histories."""
    scenario = generate_scenario(seed)
    operations = [
        replace(operation, interruption=None) for first in scenario.operations for operation in (first, *first.rivals)
    ]
    reads = "".join(f"statement {name}\nlist {name} refusals\n" for name in (*CUSTOMERS, *HOT_ACCOUNTS))
    return replace(scenario, operations=(*operations, *parse_script(reads).operations))


class _ScriptBuilder:
    """The state of the generation of one script."""

    def __init__(self, seed: int) -> None:
        self._rng, self._lines, self._chains = random.Random(seed), list[str](), list[list[_Leg]]()
        self._ids = (f"t{number}" for number in count())

    def build(self) -> list[str]:
        rng, lines = self._rng, self._lines
        lines += ["groups 3", "account bank home=0"]
        groups = rng.sample(range(3), 3)  # Most hot accounts are not in their customers' group.
        homes = {name: rng.choices(groups, (6, 1, 1))[0] for name in CUSTOMERS}
        homes |= {name: rng.choices(groups, (1, 3, 3))[0] for name in HOT_ACCOUNTS}
        for name, home in homes.items():
            lines.append(f"account {name} home={home}" + " limit=debits" * (name in CUSTOMERS or rng.random() < 0.6))
        lines += (f"post bank {name} {90 if name in CUSTOMERS else 7} id=in-{name}" for name in homes)
        changes = [f"split {name}" for name in HOT_ACCOUNTS]
        optional_changes = {"route-chains": 0.5, "split bob": 0.3, f"grow {homes['ann']}": 0.4}
        changes += [change for change, chance in optional_changes.items() if rng.random() < chance]
        rng.shuffle(changes)
        self._add_payment([])
        while changes:
            lines.append(self._choose_router(self._take_change(changes)))
            for _ in range(rng.randrange(3)):
                self._add_payment(changes)
        for _ in range(10):
            self._add_payment([])
        if rng.random() < 0.5:  # Before the splits, such a refusal would not be permanent.
            sale = self._draw_sale()
            self._add_interrupted(self._draw_dependents(sale[-1:]), [_format(sale)])
        return [*lines, *(f"read {name}" for name in homes)]

    def _take_change(self, changes: list[str]) -> str:
        if changes[-1] == "route-chains" and any("grow" in line for line in self._lines):
            self._lines.append("wait 11")  # Settings cannot change just after a cutover.
        return changes.pop()

    def _add_payment(self, changes: list[str]) -> None:
        """Add a sale, a retry, or some dependents of an earlier chain. One of `changes` may interrupt it."""
        rng = self._rng
        originals = [chain for chain in self._chains if chain[0].kind not in ("reverse", "release")]
        if not originals or rng.random() < 0.35:
            chain = self._draw_sale()
        elif rng.random() < 0.15:
            chain = rng.choice(self._chains)
        else:
            chain = rng.choice((originals[-1], rng.choice(originals)))
            chain = self._draw_dependents(chain[rng.randrange(len(chain)) :])
        self._chains.append(chain)
        if not changes and chain[0].kind in ("post", "reserve", "commit") and rng.random() < 0.2:
            self._lines.append(self._choose_router(f"{_format(chain)} ; {_format(self._draw_dependents(chain[-1:]))}"))
        elif rng.random() < 0.5:
            self._lines.append(self._choose_router(_format(chain)))
        elif changes and rng.random() < 0.4:
            self._add_interrupted(chain, [self._take_change(changes)])
        else:
            self._add_interrupted(chain, [f"transfer {chain[0].id}", f"post bank shop 9 id={next(self._ids)}"])

    def _add_interrupted(self, chain: list[_Leg], rivals: list[str]) -> None:
        """Interrupt a chain in one router, while the other router runs some rivals and then retries the chain."""
        first, second = self._rng.sample(("", " @other"), 2)
        self._lines.append(f"{_format(chain)}{first} ! {self._rng.choice(ACTIONS)} {self._rng.randint(1, 5)}")
        self._lines += (f"& {rival}{second}" for rival in (*rivals, _format(chain)))

    def _draw_sale(self) -> list[_Leg]:
        rng = self._rng
        kind, (payer, friend) = rng.choice(("post", "post", "reserve")), rng.sample(CUSTOMERS, 2)
        parts = [(f"{payer} shop", 99 if rng.random() < 0.1 else 9), ("shop fees", 20 if rng.random() < 0.15 else 3)]
        parts += rng.choice(([], [], [("fees tax", 1)], [("fees tax", 1)], [(f"shop {friend}", 1)]))
        return [_Leg(kind, accounts, str(amount), next(self._ids)) for accounts, amount in parts]

    def _draw_dependents(self, originals: list[_Leg]) -> list[_Leg]:
        rng, amount = self._rng, self._rng.choice(("1", "all"))
        kind = rng.choice(("commit", "commit", "release")) if originals[0].kind == "reserve" else "reverse"
        chain = [
            _Leg(kind, original.accounts, "" if kind == "release" else amount, next(self._ids), f"of={original.id}")
            for original in originals[:: -1 if kind == "reverse" else 1]
        ]
        if rng.random() < 0.3:
            options = "flags=BALANCING_DEBIT" * (rng.random() < 0.2)
            chain.append(_Leg("post", rng.choice(("shop tax", "fees ann")), "2", next(self._ids), options))
        return chain

    def _choose_router(self, line: str) -> str:
        return line + self._rng.choice(("", " @other"))


def _format(chain: list[_Leg]) -> str:
    return " + ".join(f"{leg.kind} {leg.accounts} {leg.amount} id={leg.id} {leg.options}".strip() for leg in chain)
