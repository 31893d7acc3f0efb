"""Tests chains that free money in one bucket of a split account and spend it in another."""

import asyncio
import math
import random
import re

import pytest

from engine.core.cross_group import plan
from engine.core.cross_group.move_legs import Effect, plan_moves
from engine.core.cross_group.states import Step
from router.split import bucket_chains
from tests.equality.cluster import OTHER_ROUTER
from tests.support.router.split_cluster import NO_ANSWER, SplitCluster, run_scenario

HOMES = {"a": 0, "c": 1, "z": 2}
HISTORY = """
account a
account z
account c limit=debits
post a c 20 id=t1
reserve c a 9 id=h1
{split}
reserve c a 9 id=h2
"""
"""After the split, h1 is in the home group of c, and h2 is in the bucket of group 0."""
RELEASES = ("release c a id=r1 of=h1", "release c a id=r2 of=h2")


def respond(lines: list[str], split: str = "split c", *, is_mirrored: bool = False) -> list[str]:
    """Send each line, and return the responses. A mirrored history swaps all sides, and limits the credits of c."""

    def mirror(text: str) -> str:
        words = text.replace("limit=debits", "limit=credits").replace("\n", " \n ").split(" ")
        for index in (index for index, word in enumerate(words) if word in ("post", "reserve", "release", "commit")):
            words[index + 1], words[index + 2] = words[index + 2], words[index + 1]
        return " ".join(words)

    async def scenario(cluster: SplitCluster) -> list[str]:
        responses = [await cluster.send(mirror(line) if is_mirrored else line) for line in lines]
        return [re.sub(r"leg \d+", "leg", response) for response in responses]  # Move legs leave gaps in the numbers.

    history = HISTORY.format(split=split)
    return run_scenario(HOMES, mirror(history) if is_mirrored else history, scenario)


@pytest.mark.long
@pytest.mark.parametrize("is_mirrored", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "chain",
    [
        f"{RELEASES[0]} + {RELEASES[1]} + reserve c z 20 id=last",
        f"{RELEASES[1]} + {RELEASES[0]} + reserve c z 21 id=last",
        f"post c z 2 id=t2 + {RELEASES[0]} + post c a 4 id=t3 + {RELEASES[1]} + post c z 14 id=last",
        f"{RELEASES[0]} + post c z 15 id=t2 flags=FORCE + {RELEASES[1]} + post c a 6 id=last",
    ],
)
def test_linked_transfers_get_the_same_responses_on_split_and_unsplit_accounts(chain: str, is_mirrored: bool) -> None:
    reads = ["read c", "statement c", "chain last", "open 10"]
    reads += ["close 1", "sums c", "day 1"] if is_mirrored and "reserve" in chain else []
    lines = [chain, chain, chain.replace("id=last", "id=other"), *reads]
    assert respond(lines, is_mirrored=is_mirrored) == respond(lines, "", is_mirrored=is_mirrored)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("rival_amount", "outcome"), [(1, "POSTED"), (2, "INSUFFICIENT_FUNDS")])
def test_concurrent_payment_makes_linked_transfers_fail_only_if_funds_become_insufficient(
    rival_amount: int, outcome: str
) -> None:
    async def scenario(cluster: SplitCluster) -> str:
        async def pay() -> None:
            assert await cluster.send(f"post c z {rival_amount} id=rival", OTHER_ROUTER) == "POSTED"

        cluster.before(lambda call: call.has_step(Step.DECIDE, "r1") or call.has_step(Step.RESERVE, "r1"), pay)
        return await cluster.send(f"{RELEASES[0]} + {RELEASES[1]} + reserve c z 19 id=last")

    assert run_scenario(HOMES, HISTORY.format(split="split c"), scenario).endswith(outcome)


@pytest.mark.long
def test_split_account_can_spend_funds_of_a_chain_committed_on_only_some_groups() -> None:
    async def scenario(cluster: SplitCluster) -> str:
        cluster.crash_router_before(lambda call: call.has_step(Step.COMMIT, "r1") or call.has_step(Step.HOLD, "r1"))
        chain = asyncio.create_task(cluster.send(f"{RELEASES[0]} + {RELEASES[1]} + reserve c a 18 id=last"))
        await asyncio.sleep(0.5)
        assert await cluster.send("post c z 99 id=sweep flags=BALANCING_DEBIT", OTHER_ROUTER) == "POSTED"
        assert NO_ANSWER in await chain
        return await cluster.send("read c", OTHER_ROUTER)

    history = HISTORY.format(split="split c") + "wait 11"
    assert run_scenario(HOMES, history, scenario) == "posted 2/20, reserved 18/0, available 0"


@pytest.mark.long
@pytest.mark.parametrize("is_mirrored", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(("creditor", "debt", "amount"), [("z", 10, 9), ("a", 5, 9), ("z", 5, 13), ("z", 5, 14)])
def test_funds_released_within_a_chain_cover_an_overdraft_before_they_can_be_spent(creditor, debt, amount, is_mirrored):
    chain = f"{RELEASES[0]} + {RELEASES[1]} + post c z {amount} id=last"
    lines = [f"post c {creditor} {debt + 2} id=forced flags=FORCE", chain, chain, "read c"]
    assert respond(lines, is_mirrored=is_mirrored) == respond(lines, "", is_mirrored=is_mirrored)


SPENT_DEPOSITS = ["wait 11", "post a c 8 id=in0", "post z c 8 id=in2", "post c a 18 id=spent"]
"""Leaves nothing available, and a deposit to reverse in each of the groups 0 and 2."""
DEBTS = ["post c a 3 id=debt0 flags=FORCE", "post c z 4 id=debt2 flags=FORCE"]


def build_refunds(last_amount):
    return " + ".join((*RELEASES, "reverse a c 8 id=out0 of=in0", f"reverse z c {last_amount} id=last of=in2"))


@pytest.mark.long
@pytest.mark.parametrize(("last_amount", "outcome"), [(3, "POSTED"), (4, "INSUFFICIENT_FUNDS")])
def test_chain_debiting_two_overdrawn_groups_of_an_account_must_cover_both_overdrafts(last_amount, outcome):
    lines = [*SPENT_DEPOSITS, *DEBTS, build_refunds(last_amount), "read c"]
    responses = respond(lines)
    assert responses[-2].endswith(outcome)
    assert responses == respond(lines, "")


@pytest.mark.long
def test_chain_is_replanned_if_an_account_group_is_overdrawn_after_planning():
    async def scenario(cluster):
        async def overdraw():
            for line in DEBTS:
                assert await cluster.send(line, OTHER_ROUTER) == "POSTED"

        cluster.before(lambda call: call.has_step(Step.RESERVE, "r1"), overdraw)
        return await cluster.send(build_refunds(3))

    history = HISTORY.format(split="split c") + "\n".join(SPENT_DEPOSITS)
    assert run_scenario(HOMES, history, scenario) == "POSTED, POSTED, POSTED, POSTED"


@pytest.mark.long
def test_the_legs_of_a_refused_chain_are_listed_in_their_order():
    chain = f"{RELEASES[0]} + {RELEASES[1]} + reverse a c 1 id=back of=t1 + post c z 99 id=last"
    for listing, order in zip(respond([chain, "list c refusals", "list c refusals newest"])[1:], (1, -1), strict=True):
        assert re.findall(r"\b(?:r1|r2|back|last)\b", listing) == ["r1", "r2", "back", "last"][::order]


@pytest.mark.long
def test_prepared_chain_that_rebalances_an_overdrawn_split_account_is_not_blocked():
    chain = f"{RELEASES[1]} + {RELEASES[0]} + post c z 13 id=last"
    assert respond(["post c z 7 id=forced flags=FORCE", "wait 2", chain])[-1] == "POSTED, POSTED, POSTED"


@pytest.mark.long
def test_chain_waits_for_an_unavailable_overdrawn_group_then_gets_insufficient_funds():
    chain = f"{RELEASES[0]} + {RELEASES[1]} + post c a 9 id=last"

    async def scenario(cluster):
        cluster.simulated.be_late(2, math.inf)
        assert NO_ANSWER in await cluster.send(chain)
        cluster.simulated.be_late(2, 0)
        assert (await cluster.send_with_retries(chain)).endswith("INSUFFICIENT_FUNDS")

    run_scenario(HOMES, HISTORY.format(split="split c") + "post c z 12 id=forced flags=FORCE", scenario)


@pytest.mark.long
def test_chain_at_the_leg_limit_fails_as_too_long_only_if_it_needs_rebalancing_legs(monkeypatch):
    for module in (plan, bucket_chains):
        monkeypatch.setattr(module, "CHAIN_LEGS_MAX", 3)
    chain = f"{RELEASES[0]} + {RELEASES[1]} + post c z 20 id=last"
    too_much = chain.replace("20", "21").replace("id=", "id=other")
    refusal, fault, _, funded, retry = respond([too_much, chain, "post a c 9 id=funds", chain, chain])
    assert refusal.endswith("INSUFFICIENT_FUNDS")
    assert "CHAIN_TOO_LONG" in fault
    assert funded.count("POSTED") == retry.count("POSTED replayed") == 3


def test_chain_rebalancing_plan_needs_funds_on_one_group_and_no_more_than_if_unsplit() -> None:
    rng = random.Random(1)
    for _ in range(2000):
        amounts = [rng.choice((-1, 1)) * rng.randint(1, 9) for _ in range(rng.randint(2, 6))]
        effects = [
            Effect(leg, rng.randrange(3), amount, amount < 0 and rng.random() < 0.8)
            for leg, amount in enumerate(amounts)
        ]
        moves, balances, needs = list(plan_moves(effects)), [0, 0, 0], [0, 0, 0]
        for effect in effects:
            for move in (move for move in moves if move.leg == effect.leg):
                balances[move.source] -= move.amount
                balances[move.destination] += move.amount
                needs[move.source] = max(needs[move.source], -balances[move.source] * move.is_checked)
            balances[effect.group] += effect.amount
            needs[effect.group] = max(needs[effect.group], -balances[effect.group] * effect.is_checked)
        whole_need = max(0, *(-sum(amounts[: effect.leg + 1]) * effect.is_checked for effect in effects))
        assert sorted(needs) == [0, 0, whole_need], effects
        assert all(move.leg > 0 and move.amount > 0 for move in moves)
