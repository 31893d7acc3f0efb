"""A batch whose transfers run in one group has the same outcomes whether or not its busy account is split."""

from random import Random

import pytest

from tests.support.router.split_cluster import SplitCluster, run_scenario

USERS = ("ann", "ben", "cat", "dan")
HOMES = {"bank": 1, "shop": 0, "nobody": 0} | dict.fromkeys(USERS, 0)
ACCOUNTS = "\n".join(
    ["account bank", "account shop", "account pool limit=debits", *(f"account {user} limit=debits" for user in USERS)]
)


def draw_batch(random: Random, count: int) -> str:
    """Return a batch in which the pool pays users, who spend that money or return it."""
    rows = list[str]()
    payouts = list[tuple[str, str]]()
    for number in range(count):
        user, amount, choice = random.choice(USERS), random.randint(1, 40), random.random()
        if choice < 0.5 or not payouts:
            rows.append(f"post pool {user} {amount} id=t{number}")
            payouts.append((user, f"t{number}"))
        elif choice < 0.7:
            rows.append(f"post {user} shop {amount} id=t{number}")
        elif choice < 0.8:
            rows.append(f"post {user} pool {amount} id=t{number}")
        elif choice < 0.9:
            rows.append(f"post pool nobody {amount} id=t{number}")
        else:
            user, original = random.choice(payouts)
            rows.append(f"reverse pool {user} {amount // 4 + 1} id=t{number} of={original}")
    return " ; ".join(rows)


def post_batch(batch: str, funds: int, *, is_split: bool) -> tuple[str, int]:
    """Return the batch's outcomes, and the number of rounds that the recalls needed."""

    async def scenario(cluster: SplitCluster) -> tuple[str, int]:
        return await cluster.send(batch), cluster.count_rounds()

    history = f"{ACCOUNTS}\n{'split pool' if is_split else ''}\npost bank pool {funds} id=in\nwait 11"
    return run_scenario(HOMES | {"pool": 2 if is_split else 0}, history, scenario)


@pytest.mark.quick_cases(0, long=3)
@pytest.mark.parametrize("seed", range(8))
def test_batch_that_drains_a_split_account_has_the_same_outcomes_as_on_an_unsplit_account(seed: int) -> None:
    batch = draw_batch(Random(seed), 40)
    outcomes, _ = post_batch(batch, 150, is_split=True)
    assert outcomes == post_batch(batch, 150, is_split=False)[0]
    assert "INSUFFICIENT_FUNDS" in outcomes


def test_payroll_batch_from_a_split_account_needs_at_most_four_rebalancing_rounds() -> None:
    batch = " ; ".join(f"post pool {USERS[number % len(USERS)]} 10 id=t{number}" for number in range(200))
    outcomes, rounds = post_batch(batch, 1000, is_split=True)
    assert outcomes.split(", ") == ["POSTED"] * 100 + ["INSUFFICIENT_FUNDS"] * 100
    assert rounds <= 4
