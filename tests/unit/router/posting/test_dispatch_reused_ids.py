"""Tests that the router checks an id that it sent to other groups earlier, and refuses reuse for a different
transfer.
"""

import asyncio

import numpy as np
import pytest

from engine.commit_driver.steps import StepRequestOptions
from engine.core.formats.records import as_words
from engine.core.outcomes import Outcome
from engine.core.routing.id_tables import RecentIds
from engine.rpc.faults import stale_placement
from router.posting.batch import Posting
from router.posting.network import GroupNetwork
from router.posting.state import PostingState
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_router import NAMES, as_request_rows, run, world
from tests.support.router.single_pass import SinglePass, list_stale

(A1, A2, *_), (B1, B2, *_) = NAMES[2]


async def post(router: GroupNetwork, recent: RecentIds, *rows: bytes) -> Posting:
    until_s = asyncio.get_running_loop().time() + 30.0
    return await SinglePass(
        as_request_rows(b"".join(rows)), router, StepRequestOptions((), 1), until_s, PostingState(recent)
    ).run()


def outcomes(batch: Posting) -> list[Outcome]:
    assert not batch.faults
    return [Outcome(outcome) for outcome in batch.results["outcome"].tolist()]


def test_id_reused_in_disjoint_groups_is_refused() -> None:
    async def work() -> None:
        net, recent = world(), RecentIds()
        router = net.router()
        first, second = row("t1", debit=A1, credit=A2), row("t1", debit=B1, credit=B2)
        assert outcomes(await post(router, recent, first)) == [Outcome.POSTED]
        told = await post(router, recent, second, row("t2", debit=B1, credit=B2))
        assert outcomes(told) == [Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT, Outcome.POSTED]
        assert told.results["timestamp"][0] == 0
        assert outcomes(await post(router, recent, first)) == [Outcome.POSTED]

    run(work())


@pytest.mark.parametrize("is_shared", [False, True])
def test_id_reused_in_disjoint_groups_within_one_batch_is_refused(is_shared: bool) -> None:
    async def work() -> None:
        net = world()
        words = as_words(bytearray(b"".join(row("t1", debit=one, credit=other) for one, other in ((A1, A2), (B1, B2)))))
        until_s = asyncio.get_running_loop().time() + 30.0
        posting = SinglePass(words, net.router(), StepRequestOptions((), 1), until_s, PostingState(RecentIds()))
        told = await (posting.run_shared() if is_shared else posting.run())
        assert outcomes(told) == [Outcome.POSTED, Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT]

    run(work())


def test_chain_with_a_reused_id_records_its_other_legs_as_refused() -> None:
    async def work() -> None:
        net, recent = world(), RecentIds()
        router = net.router()
        assert outcomes(await post(router, recent, row("t1", debit=A1, credit=A2))) == [Outcome.POSTED]
        chain = linked(row("t2", debit=B1, credit=B2), row("t1", debit=B1, credit=B2))
        assert outcomes(await post(router, recent, chain)) == [
            Outcome.CHAIN_FAILED,
            Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT,
        ]
        assert outcomes(await post(router, recent, row("t2", debit=B1, credit=B2))) != [Outcome.POSTED]

    run(work())


def test_stored_outcome_is_replayed_even_if_another_group_has_the_same_id() -> None:
    async def work() -> None:
        net = world()
        one, other = RecentIds(), RecentIds()  # of two routers
        router = net.router()
        first, second = row("t1", debit=A1, credit=A2), row("t1", debit=B1, credit=B2)
        assert outcomes(await post(router, one, first)) == [Outcome.POSTED]
        assert outcomes(await post(router, other, second)) == [Outcome.POSTED]  # found afterwards
        assert outcomes(await post(router, one, second)) == [Outcome.POSTED]
        assert outcomes(await post(router, other, first)) == [Outcome.POSTED]

    run(work())


def test_id_reuse_is_detected_despite_a_stale_placement() -> None:
    async def work() -> None:
        net, recent = world(), RecentIds()
        router = net.router()
        assert outcomes(await post(router, recent, row("t1", debit=A1, credit=A2))) == [Outcome.POSTED]
        net.intercept = lambda _, part: stale_placement("a group was added") if part.fields.placement_epoch else None
        told = await post(router, recent, row("t1", debit=B1, credit=B2))
        assert not list_stale(told), "it would be posted again, and nobody asked"
        assert outcomes(told) == [Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT]

    run(work())


def test_recent_ids_cache_remembers_the_groups_that_first_used_an_id() -> None:
    recent, words = RecentIds(), as_words(bytearray(row("t1") + row("t2")))
    assert recent.check_and_record(words, np.array([[0, 1], [2, 2]], np.uint16)) == {}
    assert recent.check_and_record(words, np.array([[1, 3], [2, 2]], np.uint16)) == {}
    assert recent.check_and_record(words, np.array([[0, 0], [2, 5]], np.uint16)) == {0: {1}}
    assert recent.check_and_record(words, np.array([[3, 4], [2, 2]], np.uint16)) == {0: {0, 1}}
