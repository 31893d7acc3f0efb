"""Draws callers that post transfers and chains without pauses, while others read, split accounts and cause faults."""

import random
from itertools import count
from typing import Final

from tests.checker.scenario import Action, Scenario, parse_script

CALLERS: Final = 9
POSTS_PER_CALLER: Final = 8
CROSS_GROUP_CHANCE: Final = 0.2
CHAIN_CHANCES: Final = (0.0, 0.0, 0.3, 0.9)
"""The share of chains in each of the rounds. Only a batch without cross-group chains sends its posts as runs."""
READS_PER_ROUND: Final = 5


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed. It has four rounds, each with at most one interruption."""
    return parse_script("\n".join(_ScriptBuilder(seed).build()))


class _ScriptBuilder:
    """The state of the generation of one script."""

    def __init__(self, seed: int) -> None:
        self._rng, self._numbers = random.Random(seed), count()
        self._groups = range(self._rng.choice((2, 3, 3)))
        self._accounts = [[f"{name}{group}" for name in ("bank", "shop", "ann", "bob")] for group in self._groups]

    def build(self) -> list[str]:
        rng = self._rng
        lines = [f"groups {len(self._groups)}", "shared", f"jitter {rng.choice((0, 0, 10))}"]
        lines += ["unique-ids"] * (rng.random() < 0.15)
        for group, (bank, *wallets) in enumerate(self._accounts):
            lines.append(f"account {bank} home={group}")
            lines += (f"account {wallet} home={group} limit=debits" for wallet in wallets)
            lines += (f"post {bank} {wallet} {rng.choice((10, 500, 500))} id=in-{wallet}" for wallet in wallets)
        actions = [
            rng.choice((None, Action.KILL)),
            *rng.sample([Action.KILL, Action.RESTART, rng.choice([*Action])], 3),
        ]
        changes = rng.sample(["split shop0", "split shop1", "read bank0", rng.choice(("grow 0", "merge shop0"))], 4)
        for action, change, chain_chance in zip(actions, changes, rng.sample(CHAIN_CHANCES, 4), strict=True):
            lines += self._draw_round(action, change, chain_chance)
        return lines

    def _draw_round(self, action: Action | None, change: str, chain_chance: float) -> list[str]:
        rng, posts = self._rng, list[str]()
        lines = [self._draw_wait(), f"> {change}{self._draw_router()}"]
        if action is not None:
            lines += [f"| {self._draw_wait()}", f"> wait 0.05 ! {action} {rng.randint(1, 4)}", "& wait 0.05"]
        for _ in range(CALLERS):
            for index in range(POSTS_PER_CALLER):
                posts.append(self._draw_purchase() if rng.random() < chain_chance else self._draw_post())
                lines.append(f"{'>' if index else '|'} {posts[-1]}")
        for post in rng.sample(posts, READS_PER_ROUND):
            _, debit, credit, _, id_option = rng.choice(post.split(" + ")).split()
            reads = f"read {debit}", f"read {debit},{credit}", f"transfer {id_option.removeprefix('id=')}", "totals 1"
            lines += [f"| {self._draw_wait()}", f"> {rng.choice(reads)}{self._draw_router()}"]
        return [*lines, f"| {self._draw_wait()}", f"> {rng.choice(posts)}{self._draw_router()}", "audit"]

    def _draw_post(self) -> str:
        rng = self._rng
        if rng.random() < CROSS_GROUP_CHANCE:
            debit, credit = map(rng.choice, rng.sample(self._accounts, 2))
        else:
            debit, credit = rng.sample(rng.choice(self._accounts), 2)
        return f"post {debit} {credit} {rng.randint(1, 9)} id=t{next(self._numbers)}"

    def _draw_purchase(self) -> str:
        """Draw a payment with a fee, which either its payer or its payee pays."""
        rng = self._rng
        payer, payee, collector = rng.sample([name for accounts in self._accounts for name in accounts], 3)
        legs = (payer, payee, rng.randint(3, 30)), (rng.choice((payer, payee, payee)), collector, rng.randint(1, 4))
        return " + ".join(f"post {debit} {credit} {amount} id=t{next(self._numbers)}" for debit, credit, amount in legs)

    def _draw_wait(self) -> str:
        return f"wait {self._rng.randint(25, 80) / 1000}"

    def _draw_router(self) -> str:
        return self._rng.choice(("", " @other"))
