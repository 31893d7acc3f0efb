"""Tests that long cross-group chains get the outcomes of one group, with work in proportion to their length.

Work is counted in Python calls and in bytes of responses, which do not depend on the machine's load.
"""

import asyncio
import cProfile
import math
from collections import Counter

import pytest

from engine.core.bounds import CHAIN_LEGS_MAX
from engine.storage.cross_group import stored_responses
from router.cross_group import transactions
from tests.equality.cluster import OTHER_ROUTER
from tests.support.router.split_cluster import run_scenario

HOMES = {"a": 0, "b": 1, "c": 2, "d": 2}
ACCOUNTS = "\n".join(f"account {name}" for name in HOMES)
CHAIN, BATCH = " + ", " ; "
POSTS, HOLDS = "post a b 5 id=t{0}", "reserve a b 5 id=t{0}"


def repeat(template, count, separator=CHAIN):
    return separator.join(map(template.format, range(count)))


def count_outcomes(response):
    return Counter(outcome.split()[0] for outcome in response.split(", "))


def measure_work(history, scenario):
    """Return the number of calls and of response bytes that a scenario needs."""

    async def measure(cluster):
        deliver, sizes = cluster.simulated.wire.call, []

        async def count_bytes(*arguments):
            sizes.append(len(response := await deliver(*arguments)))
            return response

        cluster.simulated.wire.call = count_bytes
        with cProfile.Profile() as profile:
            await scenario(cluster)
        return sum(entry.callcount for entry in profile.getstats()), sum(sizes)

    return run_scenario(HOMES, f"{ACCOUNTS}\n{history}", measure)


def assert_proportional(measure):
    for small, large in zip(measure(20), measure(200), strict=True):
        assert large <= 12 * small


REQUESTS_ON_A_CHAIN = {
    "refund": (POSTS, "reverse a b all id=r{0} of=t{0}", CHAIN, "POSTED"),
    "refund of later legs": (f"{POSTS} + post b c 5 id=u{{0}}", "reverse b c 5 id=r{0} of=u{0}", CHAIN, "POSTED"),
    "commits": (HOLDS, "commit a b 3 id=r{0} of=t{0}", CHAIN, "POSTED"),
    "renewals": (HOLDS, "release a b 0 id=r{0} of=t{0} + reserve a b 5 id=n{0}", CHAIN, "POSTED"),
    "single refunds": (f"{POSTS} + post a c 1 id=u{{0}}", "reverse a b 5 id=r{0} of=t{0}", BATCH, "POSTED"),
    "reused ids": (POSTS, "post a b 6 id=t{0}", BATCH, "ID_REUSED_WITH_DIFFERENT_AMOUNT"),
    "chains with reused ids": (
        f"post a b 1 id=v{{0}} + {POSTS} + post a b 5 id=u{{0}}",
        "post a b 6 id=t{0} + post a b 6 id=u{0}",
        BATCH,
        "ID_REUSED_WITH_DIFFERENT_AMOUNT",
    ),
    "repeated first id": (POSTS, "post a b 1{0} id=t0", BATCH, "ID_REUSED_WITH_DIFFERENT_AMOUNT"),
    "repeated first id within a group": (
        f"post a c 1 id=u{{0}} + {HOLDS}",
        "post c d 1{0} id=u0",
        BATCH,
        "ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT",
    ),
    "reused ids in another group": (POSTS, "post c d 5 id=t{0}", CHAIN, "ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT"),
}


@pytest.mark.long
@pytest.mark.parametrize("name", REQUESTS_ON_A_CHAIN)
def test_work_for_a_request_on_every_leg_of_a_chain_grows_linearly_with_chain_length(name, monkeypatch):
    monkeypatch.setattr("router.cross_group.stored_outcomes.ROWS_MIN", 10)  # Both sizes must take the same path.
    original, request, separator, outcome = REQUESTS_ON_A_CHAIN[name]

    def measure(count):
        async def scenario(cluster):
            assert count_outcomes(await cluster.send(repeat(request, count, separator))).keys() == {outcome}

        return measure_work(repeat(original, count), scenario)

    assert_proportional(measure)


@pytest.mark.long
def test_work_to_expire_linked_reservations_grows_linearly_with_chain_length():
    async def scenario(cluster):
        await asyncio.sleep(3)
        assert not any(node.replica.machine.ledger_state.open_reservation_count for node in cluster.simulated.nodes)

    assert_proportional(lambda count: measure_work(repeat(f"{HOLDS} timeout=1", count), scenario))


@pytest.mark.long
def test_work_to_expire_one_reservation_does_not_grow_with_chain_length():
    async def scenario(cluster):
        ledger_state = cluster.simulated.nodes[0].replica.machine.ledger_state
        open_count = ledger_state.open_reservation_count
        await asyncio.sleep(3)
        assert ledger_state.open_reservation_count == open_count - 3

    def measure(count):
        chain = CHAIN.join(f"{HOLDS.format(leg)} timeout={leg + 1}" for leg in range(count))
        return measure_work(f"{chain}\nwait 3", scenario)

    for short, long in zip(measure(10), measure(1000), strict=True):
        assert long <= 1.2 * short


@pytest.mark.parametrize("reports_whole_chain", [False, True], ids=["this release", "earlier coordinator"])
def test_each_reservation_in_a_long_chain_releases_its_remainder_at_its_own_timeout(monkeypatch, reports_whole_chain):
    if reports_whole_chain:
        monkeypatch.setattr(stored_responses, "RESERVATION_QUERY_ATTEMPT", 99)
        monkeypatch.setattr(stored_responses, "SHORT_CHAIN_LEGS_MAX", CHAIN_LEGS_MAX)  # It sends no excerpts either.
    holds = [f"reserve {'ac'[leg % 2]} b {leg + 1} id=t{leg} timeout={3 if leg < 6 else 60}" for leg in range(10)]
    history = f"post a b 1 id=first + {CHAIN.join(holds)}\ncommit a b 2 id=part of=t4 flags=KEEP_REST"

    async def scenario(cluster):
        await asyncio.sleep(3.01)
        assert "reserved 16/0" in await cluster.send("read a")
        await asyncio.sleep(1)
        assert [node.replica.machine.ledger_state.open_reservation_count for node in cluster.simulated.nodes] == [
            2,
            4,
            2,
        ]

    run_scenario(HOMES, f"{ACCOUNTS}\n{history}", scenario)


@pytest.mark.long
def test_cross_group_outcomes_that_overflow_one_response_are_fetched_by_retries(monkeypatch):
    monkeypatch.setattr(stored_responses, "LONG_CHAIN_LEGS_PER_CALL_MAX", 20)

    async def scenario(cluster):
        chains = repeat("post a b 6 id=c{0}t0 + post a b 1 id=new{0}", 10, BATCH)
        return count_outcomes(await cluster.send(chains, OTHER_ROUTER))

    long_chains = "\n".join(repeat(f"post a b 5 id=c{chain}t{{0}}", 20) for chain in range(10))
    outcomes = run_scenario(HOMES, f"{ACCOUNTS}\n{long_chains}", scenario)
    assert outcomes == {"ID_REUSED_WITH_DIFFERENT_AMOUNT": 10, "CHAIN_FAILED": 10}


@pytest.mark.long
def test_maximum_length_chain_replays_and_its_reservations_expire_after_resharding():
    homes = {f"p{number}": 0 for number in range(8)}
    holds = repeat("reserve a p{0} 5 id=h{0} timeout=5", len(homes))
    chain = holds + CHAIN + repeat(POSTS, CHAIN_LEGS_MAX - len(homes))

    async def scenario(cluster):
        await cluster.simulated.grow()
        assert (await cluster.send(chain)).count("POSTED replayed") == CHAIN_LEGS_MAX
        await asyncio.sleep(8)
        assert not any(node.replica.machine.ledger_state.open_reservation_count for node in cluster.simulated.nodes)

    run_scenario(homes, "\n".join((ACCOUNTS, *(f"account {name}" for name in homes), chain)), scenario, grows=(0,))


@pytest.mark.long
@pytest.mark.parametrize(("few_count", "prepared_count"), [(math.inf, 2), (11, 6)], ids=["drivers", "rounds"])
def test_batch_limits_its_drivers_for_an_unavailable_group_and_posts_the_other_chains(
    monkeypatch, few_count, prepared_count
):
    monkeypatch.setattr(transactions, "RUNNING_MAX", 2)
    monkeypatch.setattr("tests.simulation.groups.scenario.FEW_TRANSACTIONS_MAX", few_count)
    batch = repeat("post a b 1 id=t{0} + post a b 1 id=u{0} ; post a c 1 id=v{0} + post a c 1 id=w{0}", 6, BATCH)

    async def scenario(cluster):
        cluster.simulated.be_late(1, math.inf)
        assert (await cluster.send(batch)).count("POSTED") == 12
        assert cluster.simulated.nodes[0].replica.machine.ledger_state.open_transaction_count == prepared_count
        cluster.simulated.be_late(1, 0)
        assert count_outcomes(await cluster.send_with_retries(batch)) == {"POSTED": 24}

    run_scenario(HOMES, ACCOUNTS, scenario)
