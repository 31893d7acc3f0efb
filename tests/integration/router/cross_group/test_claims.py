"""Tests that only one of several concurrent transfers with the same id is posted, even if they involve different
groups.
"""

import asyncio
from pathlib import Path

import numpy as np
import pytest

from engine.commit_driver.steps import StepRequestOptions
from engine.core.formats.records import as_words
from engine.core.outcomes import Outcome
from engine.core.routing.id_tables import CLAIM_REFUSED, ClaimedIds, RecentIds
from engine.rpc.faults import Logged
from router.cross_group import claims as chains_claims
from router.cross_group.claims import IdClaimRegistry
from router.posting.background_work import BackgroundWork
from router.posting.batch import Posting
from router.posting.network import GroupNetwork
from router.posting.state import PostingState
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_network import FakeNetwork, Weather
from tests.support.router.fake_router import FINE, NAMES, run, world
from tests.support.router.single_pass import SinglePass
from tests.support.seeds import seeds

(A1, A2, *_), (B1, B2, *_), (C1, C2, *_) = NAMES[3]
WITHIN_S = 30.0
DIFFERS = Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT


class Router:
    """What one router keeps from batch to batch."""

    def __init__(self, net: FakeNetwork) -> None:
        self.network: GroupNetwork = net.router()
        self.recent, self.claims = RecentIds(), IdClaimRegistry()
        self.unfinished = BackgroundWork(net.down.__contains__)

    async def post(self, *rows: bytes, shared: bool = False, within_s: float = WITHIN_S) -> Posting:
        until_s = asyncio.get_running_loop().time() + within_s
        words = as_words(bytearray(b"".join(rows)))
        batch = SinglePass(
            words,
            self.network,
            StepRequestOptions((), 1),
            until_s,
            PostingState(self.recent, self.claims, self.unfinished),
        )
        return await (batch.run_shared() if shared else batch.run())


def outcomes(batch: Posting) -> list[Outcome]:
    assert not batch.faults
    return [Outcome(outcome) for outcome in batch.results["outcome"].tolist()]


BODIES = [row("t1", debit=one, credit=other) for one, other in ((A1, A2), (B1, B2), (C1, C2), (A1, B1))]


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("bodies", [BODIES[:3], BODIES], ids=["apart", "mixed"])
@pytest.mark.parametrize("seed", seeds(2, 20))
def test_only_one_of_several_concurrent_transfers_with_the_same_id_posts(
    is_shared: bool, bodies: list[bytes], seed: int
) -> None:
    async def work() -> None:
        router = Router(world(3, Weather(late_s_max=0.1), seed))
        told = await asyncio.gather(*(router.post(body, shared=is_shared) for body in bodies))
        while any(one.faults for one in told):  # held up, and asked for again
            told = [await router.post(body) for body in bodies]
        assert [outcomes(one)[0] == Outcome.POSTED for one in told].count(True) == 1
        again = [await router.post(body) for body in bodies]
        assert [outcomes(one) for one in again] == [outcomes(one) for one in told]
        assert not router.claims.ids.claim_count and not router.claims.open

    run(work())


def test_id_conflict_within_a_batch_is_detected_without_the_recent_id_cache() -> None:
    async def work() -> None:
        router = Router(world(3))
        router.recent.check_and_record = lambda *_: {}  # type: ignore[method-assign]
        told = await router.post(*BODIES[:3], row("t2", debit=C1, credit=C2))
        assert outcomes(told) == [Outcome.POSTED, DIFFERS, DIFFERS, Outcome.POSTED]

    run(work())


def test_second_transfer_with_the_same_id_posts_if_the_first_was_never_logged() -> None:
    async def work() -> None:
        net = world(3)
        router = Router(net)
        net.down.add(0)
        first = asyncio.create_task(router.post(BODIES[0], within_s=1.0))
        await asyncio.sleep(0.1)
        second = asyncio.create_task(router.post(BODIES[1]))
        assert (await first).faults[0].logged is Logged.NO
        net.down.clear()
        assert outcomes(await second) == [Outcome.POSTED]
        assert outcomes(await router.post(BODIES[0])) == [DIFFERS]
        assert outcomes(await router.post(BODIES[2])) == [DIFFERS]

    run(work())


def test_wait_for_an_in_flight_transfer_with_the_same_id_times_out_with_nothing_posted() -> None:
    async def work() -> None:
        net, loop = world(3), asyncio.get_running_loop()
        router, begun_s = Router(net), loop.time()
        claim, _ = router.claims.claim(as_words(bytearray(BODIES[0])), np.array([[0, 0]], np.uint16))
        fault = (await router.post(BODIES[1], within_s=2.0)).faults[0]
        assert loop.time() <= begun_s + 2.1, "in virtual time"
        assert fault.logged is Logged.NO and fault.retry_after_ms is not None and "is in progress" in fault.message
        claim.release()
        assert outcomes(await router.post(BODIES[1])) == [Outcome.POSTED]

    run(work())


def test_id_with_an_unknown_outcome_stays_claimed_until_the_in_doubt_timeout() -> None:
    async def work() -> None:
        net = world(3, Weather(answer_lost=1.0))
        router = Router(net)
        router.recent.check_and_record = lambda *_: {}  # type: ignore[method-assign]
        assert (await router.post(BODIES[0], within_s=1.0)).faults[0].logged is Logged.UNKNOWN
        net.weather = FINE
        assert outcomes(await router.post(BODIES[1])) == [DIFFERS]
        await asyncio.sleep(chains_claims.IN_DOUBT_CLAIM_S)
        assert not router.claims.ids.claim_count and not router.claims.open and not router.claims.retained_rows

    run(work())


def test_chains_that_claim_the_same_ids_in_opposite_order_do_not_deadlock() -> None:
    async def work() -> None:
        router, loop = Router(world(3)), asyncio.get_running_loop()
        begun_s = loop.time()
        one = linked(row("t1", debit=A1, credit=A2), row("t2", debit=A1, credit=A2))
        other = linked(row("t2", debit=B1, credit=B2), row("t1", debit=B1, credit=B2))
        third = linked(row("t2", debit=C1, credit=C2), row("t3", debit=C1, credit=C2))
        told = await asyncio.gather(*map(router.post, (one, other, third)))
        assert outcomes(told[0]) == [Outcome.POSTED, Outcome.POSTED]
        assert Outcome.POSTED not in outcomes(told[1]) + outcomes(told[2])
        assert loop.time() < begun_s + 1.0, "in virtual time"

    run(work())


@pytest.mark.long
def test_router_in_flight_id_table_keeps_locked_ids_and_drops_released_ones() -> None:
    generator, ids = np.random.default_rng(7), ClaimedIds(5)
    held: list[tuple[np.ndarray, np.ndarray]] = []  # type: ignore[type-arg]
    for turn in range(400):
        words = np.zeros((int(generator.integers(1, 60)), 16), np.uint64)
        words[:, 0] = generator.integers(0, 3000, len(words))
        sides = np.stack((words[:, 0] % 3, words[:, 0] % 5), axis=1).astype(np.uint16)
        hashes, refused = ids.claim(words, sides)
        assert not refused
        held.append((words, hashes))
        if turn % 3:
            ids.release(held.pop(int(generator.integers(len(held))))[1])
        claimed = {int(one) for words, _ in held for one in words[:, 0]}
        words = np.zeros((3000, 16), np.uint64)
        words[:, 0] = np.arange(3000)
        found, count = ids.claim(words, np.full((3000, 2), 9, np.uint16))
        assert set(np.flatnonzero(found & CLAIM_REFUSED).tolist()) == claimed and count == len(claimed)
        ids.release(found)
    for _, hashes in held:
        ids.release(hashes)
    assert not ids.claim_count and not ids.claim(words, np.full((3000, 2), 1, np.uint16))[1]


@pytest.mark.long
async def test_only_one_of_two_transfers_sharing_an_id_across_groups_posts_singly_or_in_bulk(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        pairs = [cluster.accounts(group, 2) for group in (0, 1)]
        await cluster.node.make_accounts(*pairs[0], *pairs[1])
        firsts = [cluster.pay(*pairs[0]) for _ in range(1200)]
        seconds = [cluster.pay(*pairs[1]) for _ in firsts]
        for first, second in zip(firsts, seconds, strict=True):
            second.id = first.id
        lone = await asyncio.gather(
            *(cluster.post(one) for pair in zip(firsts[:100], seconds[:100], strict=True) for one in pair)
        )
        bulk = await asyncio.gather(cluster.post(*firsts[100:]), cluster.post(*seconds[100:]))
        told = [(first, second) for (first,), (second,) in zip(lone[::2], lone[1::2], strict=True)]
        told += zip(*bulk, strict=True)
        assert {pair.count(Outcome.POSTED) for pair in told} == {1}


def test_releasing_a_transfer_id_lock_works_without_a_running_event_loop() -> None:
    claims = IdClaimRegistry()
    claim, _ = claims.claim(as_words(bytearray(BODIES[0])), np.zeros((1, 2), np.uint16))
    claim.release(None, np.array([0]))
    assert (claims.ids.claim_count, claims.open) == (0, {})
