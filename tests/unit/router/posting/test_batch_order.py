"""Tests the retry of a large batch in which each cross-group post depends on an earlier one."""

import asyncio

import pytest

from engine.commit_driver.steps import StepRequestOptions
from engine.core.outcomes import Outcome, ResultFlag
from router.posting.state import PostingState
from tests.support.core.protocol_rows import row
from tests.support.router import fake_router
from tests.support.router.fake_router import FUNDS, NAMES, as_request_rows, post, run
from tests.support.router.single_pass import SinglePass

RELAY = [
    row(f"hop-{hop}-{pair}", debit=NAMES[2][hop % 2][pair], credit=NAMES[2][1 - hop % 2][pair], amount=amount)
    for hop, amount in enumerate([FUNDS] + [2 * FUNDS] * 13)
    for pair in range(2)
]
"""Two pairs of limited accounts each pass all of their money back and forth."""


def retry_relay(posted_count, attempt):
    """Post the first hops and then the whole relay. Return the network, which lists only the last call's requests."""

    async def work():
        network = fake_router.world(2)
        router = network.router()
        for hop in RELAY[:posted_count]:
            await post(router, hop)
        await router.lanes.background.drain()
        network.requests.clear()
        network.run_requests.clear()
        transfers, deadline_s = as_request_rows(b"".join(RELAY)), asyncio.get_running_loop().time() + 30
        sent_as = StepRequestOptions((), 1, attempt)
        retry = await SinglePass(transfers, router, sent_as, deadline_s, PostingState()).run()
        await router.lanes.background.drain()
        expected_flags = [ResultFlag.REPLAYED] * posted_count + [0] * (len(RELAY) - posted_count)
        assert retry.results[["outcome", "flags"]].tolist() == [(Outcome.POSTED, flags) for flags in expected_flags]
        return network

    return run(work())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("attempt", [1, 2])
def test_retry_of_a_posted_batch_of_dependent_transfers_needs_few_requests_per_group(attempt):
    # Each group gets at most the tentative pass, the lookup, and one request per phase.
    assert len(retry_relay(len(RELAY), attempt).requests) <= 2 * 4


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("posted_count", [0, 10, 22])
def test_retry_of_a_partly_posted_batch_sends_the_remainder_in_order_as_bulk_requests(posted_count, monkeypatch):
    monkeypatch.setattr("router.posting.pipeline.FEW_TRANSACTIONS_MAX", 1)
    sent_rows = b"".join(request.rows.tobytes() for _, request in retry_relay(posted_count, 2).run_requests)
    assert all(hop[:16] in sent_rows for hop in RELAY[posted_count:])
