"""Tests that a caller's batch is sent in one call, gets one result per item and retries only the failed items."""

import asyncio
from collections import deque

import pytest

from engine.rpc import faults
from engine.rpc.faults import Reason
from postingengine import AsyncClient, Fault, InvalidItem, Outcome, Result, Transfer, Unavailable
from postingengine.common.transfers import pack_transfer
from tests.support.clients.fakes import FakePosting, serving

pytestmark = pytest.mark.usefixtures("patient_client")
A, B = bytes([1]) * 16, bytes([2]) * 16
NO_LEADER = faults.unavailable(Reason.NOT_LEADER, "no leader is known")
INVALID = faults.invalid("AMOUNT_ZERO", "amount is 0", field="amount")


def transfers(count: int) -> list[Transfer]:
    return [Transfer(A, B, 5, 1) for _ in range(count)]


def id_of(transfer: Transfer) -> bytes:
    assert isinstance(transfer.id, bytes)
    return transfer.id


async def test_batch_sent_as_a_list_or_as_packed_bytes_produces_the_same_request() -> None:
    fake, batch = FakePosting(), transfers(5)
    packed = b"".join(pack_transfer(one, 5) for one in batch)
    async with serving(fake) as address, AsyncClient(address) as client:
        listed, again = await client.post_batch(batch), await client.post_batch(packed)
    assert fake.batches[0] == fake.batches[1]
    assert [one.replayed for one in listed.results()] == [False] * 5
    assert [one.replayed for one in again.results()] == [True] * 5


async def test_batch_results_keep_request_order_and_return_refusals_as_values() -> None:
    fake, batch = FakePosting(), transfers(4)
    fake.refuse = {id_of(batch[2]): Outcome.DEBIT_ACCOUNT_FROZEN}
    async with serving(fake) as address, AsyncClient(address) as client:
        answers = await client.post_batch(batch)
    assert [one.id for one in answers.results()] == [one.id for one in batch]
    assert list(answers.outcomes()) == [
        Outcome.POSTED,
        Outcome.POSTED,
        Outcome.DEBIT_ACCOUNT_FROZEN,
        Outcome.POSTED,
    ]
    assert [isinstance(one, Result) for one in answers[1:3]] == [True, True]
    assert answers[-1] == answers[3]


async def test_item_fault_does_not_affect_other_outcomes_in_the_batch() -> None:
    fake, batch = FakePosting(), transfers(3)
    fake.item_faults = {id_of(batch[1]): deque([INVALID])}
    async with serving(fake) as address, AsyncClient(address) as client:
        answers = await client.post_batch(batch)
    assert list(answers.outcomes()) == [Outcome.POSTED, None, Outcome.POSTED]
    fault = answers[1]
    assert isinstance(fault, InvalidItem)
    assert (fault.item, fault.field) == (1, "amount")
    assert list(answers.faults) == [1]
    with pytest.raises(InvalidItem):
        answers.results()


async def test_batch_results_method_raises_an_unknown_outcome_fault_in_preference_to_other_faults() -> None:
    fake, batch = FakePosting(), transfers(4)
    lost = faults.outcome_unknown("group 1 does not answer")._replace(retry_after_ms=60_000)
    fake.item_faults = {id_of(batch[0]): deque([INVALID])} | {id_of(one): deque([lost]) for one in batch[2:]}
    async with serving(fake) as address, AsyncClient(address, timeout_s=4) as client:
        answers = await client.post_batch(batch)
    with pytest.raises(Fault) as told:
        answers.results()
    assert (told.value.outcome_unknown, told.value.ids) == (True, (id_of(batch[2]), id_of(batch[3])))
    assert answers.faults[2].ids == (id_of(batch[2]),)


async def test_only_items_with_transient_faults_are_retried() -> None:
    fake, batch = FakePosting(), transfers(6)
    fake.item_faults = {
        id_of(batch[1]): deque([NO_LEADER]),
        id_of(batch[4]): deque([NO_LEADER, NO_LEADER]),
        id_of(batch[5]): deque([INVALID]),
    }
    async with serving(fake) as address, AsyncClient(address) as client:
        answers = await client.post_batch(batch)
    assert [len(records) for records in fake.batches] == [6, 2, 1]
    assert fake.attempts == [1, 2, 3]
    assert list(answers.faults) == [5]
    assert [one.id for one in answers if isinstance(one, Result)] == [one.id for one in batch[:5]]


async def test_batch_item_still_failing_at_the_deadline_returns_its_last_fault_as_its_result() -> None:
    fake, batch = FakePosting(), transfers(2)
    fake.item_faults = {id_of(batch[0]): deque([NO_LEADER, NO_LEADER._replace(retry_after_ms=60_000)])}
    async with serving(fake) as address, AsyncClient(address, timeout_s=4) as client:
        answers = await client.post_batch(batch)
    assert isinstance(answers[0], Unavailable)
    assert not answers[0].outcome_unknown
    assert isinstance(answers[1], Result)


async def test_transient_fault_on_one_leg_retries_the_entire_chain() -> None:
    fake, batch = FakePosting(), transfers(5)
    batch[1], batch[2] = batch[1].linked(), batch[2].linked()
    fake.item_faults = {id_of(batch[2]): deque([NO_LEADER])}
    async with serving(fake) as address, AsyncClient(address) as client:
        await client.post_batch(batch)
    assert [[record[:16] for record in records] for records in fake.batches[1:]] == [[id_of(one) for one in batch[1:4]]]


async def test_batch_raises_unavailable_if_every_attempt_fails() -> None:
    fake = FakePosting()
    fake.call_faults = deque([NO_LEADER, NO_LEADER._replace(retry_after_ms=60_000)])
    async with serving(fake) as address, AsyncClient(address, timeout_s=4) as client:
        with pytest.raises(Unavailable, match="no leader") as caught:
            await client.post_batch(transfers(2))
    assert (caught.value.attempts, caught.value.outcome_unknown) == (2, False)


@pytest.mark.parametrize(("size", "message"), [(0, "1 to 8190"), (8191 * 128, "1 to 8190"), (129, "multiple of 128")])
async def test_empty_oversized_or_misaligned_packed_batch_is_rejected_before_sending(size: int, message: str) -> None:
    async with AsyncClient("127.0.0.1:1") as client:
        with pytest.raises(ValueError, match=message):
            await client.post_batch(bytes(size))


@pytest.mark.long
async def test_bulk_batch_runs_concurrently_with_a_single_post() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address, timeout_s=300) as client:
        bulk, single = await asyncio.gather(client.post_batch(transfers(8190)), client.post(A, B, 5, ledger=1))
    assert len(bulk.results()) == 8190
    assert single.posted
