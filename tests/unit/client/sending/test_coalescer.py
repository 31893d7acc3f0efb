"""Tests that single posts are combined into bounded packed calls, and that each post gets its own result."""

import asyncio
import gc
import weakref
from collections import deque
from concurrent.futures import Future
from decimal import Decimal

import pytest
from opentelemetry.trace import SpanContext

from engine.rpc import faults
from postingengine import AsyncClient, Fault, Flag, Kind, NotAdmitted, Outcome, Result, Transfer, Unavailable, new_id
from postingengine.common.transfers import pack
from postingengine.results import PACKED_RESULT
from postingengine.sending import gathering
from postingengine.sending.batch import Batch
from postingengine.sending.coalescer import Coalescer
from postingengine.texts import texts_of
from postingengine.v1 import posting_service_pb2
from tests.support.clients.fakes import TIMESTAMP, FakePosting, serving

pytestmark = pytest.mark.usefixtures("patient_client")
A, B = bytes([1]) * 16, bytes([2]) * 16


def sizes(fake: FakePosting) -> list[int]:
    return [len(records) for records in fake.batches]


async def test_posts_from_one_event_loop_iteration_are_sent_in_one_call() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        results = await asyncio.gather(*(client.post(A, B, 5, ledger=1) for _ in range(100)))
    assert sizes(fake) == [100]
    assert [result.position for result in results] == list(range(100))


async def test_batch_is_flagged_as_shared_only_if_it_combines_several_callers() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        await client.post(A, B, 5, ledger=1)
        await asyncio.gather(*(client.post(A, B, 5, ledger=1) for _ in range(2)))
        await client.post_batch([Transfer(A, B, 5, 1) for _ in range(2)])
    assert fake.shared == [False, True, False], "nobody else waits for the first, and the last is one caller's own"


async def test_retries_do_not_starve_new_posts() -> None:
    fake, answers = FakePosting(), asyncio.Event()

    async def hold_up_retries() -> None:
        if fake.attempts[-1] > 1:
            await answers.wait()

    fake.gate = hold_up_retries
    async with serving(fake) as address, AsyncClient(address, timeout_s=60, calls_in_flight_max=4) as client:
        failing = []
        for _ in range(6):
            id = new_id().bytes
            fake.item_faults[id] = deque([faults.outcome_unknown("group 1 does not answer")])
            failing.append(asyncio.create_task(client.post(A, B, 5, ledger=1, id=id)))
            await asyncio.sleep(0.1)
        async with asyncio.timeout(30):
            assert (await client.post(A, B, 5, ledger=1)).posted
        answers.set()
        assert all(one.posted for one in await asyncio.gather(*failing))


async def test_each_coalesced_post_gets_its_own_result() -> None:
    fake, ids = FakePosting(), [new_id().bytes for _ in range(50)]
    fake.refuse = {ids[7]: Outcome.INSUFFICIENT_FUNDS}
    async with serving(fake) as address, AsyncClient(address) as client:
        results = await asyncio.gather(*(client.post(A, B, 5, ledger=1, id=one) for one in ids))
    assert [result.id for result in results] == ids
    assert [result.posted for result in results] == [number != 7 for number in range(50)]
    assert results[7].refused
    assert results[7].outcome is Outcome.INSUFFICIENT_FUNDS
    assert {result.timestamp for result in results} == {TIMESTAMP}


async def test_posts_queued_at_the_in_flight_limit_are_sent_as_one_batch() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    fake.gate = gate.wait
    async with serving(fake) as address, AsyncClient(address, calls_in_flight_max=2) as client:
        tasks = []
        for _ in range(20):
            tasks.append(asyncio.create_task(client.post(A, B, 5, ledger=1)))
            await asyncio.sleep(0.002)
        while fake.calls_now < 2:
            await asyncio.sleep(0.002)
        gate.set()
        await asyncio.gather(*tasks)
    assert sizes(fake) == [1, 1, 18], "two calls in flight, no more"


@pytest.mark.long
async def test_burst_of_posts_is_split_into_full_sequential_batches() -> None:
    fake = FakePosting()
    fake.gate = lambda: asyncio.sleep(0.01)
    async with serving(fake) as address, AsyncClient(address, timeout_s=300, calls_in_flight_max=1) as client:
        await asyncio.gather(*(client.post(A, B, 5, ledger=1) for _ in range(20_000)))
    assert sizes(fake) == [8190, 8190, 3620]
    assert fake.calls_at_once == 1


@pytest.mark.long
async def test_batch_respects_the_size_limit_without_splitting_a_chain() -> None:
    fake = FakePosting()
    chain = [Transfer(A, B, 5, 1) for _ in range(3)]
    async with serving(fake) as address, AsyncClient(address, timeout_s=300) as client:
        posts = [client.post(A, B, 5, ledger=1) for _ in range(8189)]
        await asyncio.gather(*posts, client.post_chain(chain))
    assert sorted(sizes(fake)) == [3, 8189]


async def test_chain_legs_are_linked_and_results_keep_their_order() -> None:
    fake = FakePosting()
    legs = [Transfer(A, B, amount, 1) for amount in (1, 2, 3)]
    async with serving(fake) as address, AsyncClient(address) as client:
        results = await client.post_chain(legs)
    assert [record[123] for record in fake.batches[0]] == [1, 1, 0]
    assert [result.id for result in results] == [leg.id for leg in legs]


@pytest.mark.long
async def test_posts_wait_if_the_queue_is_full_and_none_is_lost() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address, queue_transfers_max=10) as client:
        results = await asyncio.gather(*(client.post(A, B, 5, ledger=1) for _ in range(500)))
    assert len({result.id for result in results}) == 500
    assert max(sizes(fake)) <= 10


async def test_post_that_times_out_on_a_full_queue_is_never_sent() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    fake.gate = gate.wait
    async with serving(fake) as address, AsyncClient(address, queue_transfers_max=1) as client:
        first = asyncio.create_task(client.post(A, B, 5, ledger=1))
        await asyncio.sleep(0)
        with pytest.raises(NotAdmitted) as caught:
            await client.post(A, B, 5, ledger=1, timeout_s=0.1)
        assert not caught.value.outcome_unknown
        gate.set()
        assert (await first).posted
    assert sizes(fake) == [1]


async def test_queue_slot_of_a_cancelled_waiter_passes_to_the_next_waiter(monkeypatch: pytest.MonkeyPatch) -> None:
    leave = Coalescer._release_rows
    async with serving(FakePosting()) as address, AsyncClient(address, queue_transfers_max=1, timeout_s=60) as client:
        first, second, third = (asyncio.create_task(client.post(A, B, 5, ledger=1)) for _ in range(3))
        monkeypatch.setattr(Coalescer, "_release_rows", lambda self, rows: (leave(self, rows), second.cancel()))
        async with asyncio.timeout(30):
            assert (await first).posted and (await third).posted
    assert second.cancelled()


async def test_cancelling_one_post_does_not_affect_others_in_its_batch() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    fake.gate = gate.wait
    async with serving(fake) as address, AsyncClient(address) as client:
        tasks = [asyncio.create_task(client.post(A, B, 5, ledger=1)) for _ in range(3)]
        await asyncio.sleep(0.05)
        tasks[1].cancel()
        gate.set()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(results[1], asyncio.CancelledError)
    assert [one.posted for one in results if not isinstance(one, BaseException)] == [True, True]


async def test_close_waits_for_submitted_posts_and_rejects_new_ones() -> None:
    fake = FakePosting()
    async with serving(fake) as address:
        client = AsyncClient(address)
        post = asyncio.create_task(client.post(A, B, 5, ledger=1))
        await asyncio.sleep(0)
        await client.close()
        assert (await post).posted
        with pytest.raises(Unavailable, match="closed"):
            await client.post(A, B, 5, ledger=1)


async def test_close_fails_posts_that_are_waiting_for_queue_space() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    fake.gate = gate.wait
    async with serving(fake) as address:
        client = AsyncClient(address, queue_transfers_max=1, timeout_s=600)
        first, *others = (asyncio.create_task(client.post(A, B, 5, ledger=1)) for _ in range(4))
        await asyncio.sleep(0)
        closing = asyncio.create_task(client.close())
        async with asyncio.timeout(30):
            told = await asyncio.gather(*others, return_exceptions=True)
            gate.set()
            assert (await first).posted
            await closing
    assert [str(one) for one in told] == ["the client is closed"] * 3


async def test_close_waits_for_an_in_flight_batch() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    fake.gate = gate.wait
    async with serving(fake) as address:
        client = AsyncClient(address, timeout_s=60)
        batch = asyncio.create_task(client.post_batch([Transfer(A, B, 5, 1)]))
        while not fake.calls_now:
            await asyncio.sleep(0.01)
        closing = asyncio.create_task(client.close())
        await asyncio.sleep(0.1)
        gate.set()
        assert (await batch).results()[0].posted
        await closing
    assert fake.attempts == [1]


class Forgetful(FakePosting):
    """Leaves the last transfer out of its first answer."""

    def _answer(self, records: list[bytes]) -> posting_service_pb2.PostTransfersResponse:
        answer = super()._answer(records)
        if len(self.batches) == 1:
            answer.packed_results = answer.packed_results[: -PACKED_RESULT.size] + bytes(PACKED_RESULT.size)
        return answer


async def test_results_missing_from_a_response_are_retried() -> None:
    for is_batch in (False, True):
        async with serving(Forgetful()) as address, AsyncClient(address, timeout_s=600) as client, asyncio.timeout(30):
            if is_batch:
                answers = (await client.post_batch([Transfer(A, B, 5, 1) for _ in range(3)])).results()
            else:
                answers = await client.post_chain([Transfer(A, B, 5, 1) for _ in range(3)])
        assert [(one.posted, one.replayed) for one in answers][-1] == (True, True)


async def test_decimal_amounts_use_the_ledger_scale_fetched_once() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        for ledger, amount in ((1, "12.50"), (2, "12"), (3, "1"), (1, "0.01")):
            await client.post(A, B, Decimal(amount), ledger=ledger)
    moved = [int.from_bytes(records[0][48:64], "little") for records in fake.batches]
    assert moved == [1250, 12, 10**18, 1]
    assert fake.ledger_calls == 2, "one reading, of two pages"


async def test_post_rejects_an_overprecise_decimal_an_unknown_ledger_or_a_float_before_sending() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        with pytest.raises(ValueError, match="not exact"):
            await client.post(A, B, Decimal("0.001"), ledger=1)
        with pytest.raises(ValueError, match="no ledger 9"):
            await client.post(A, B, Decimal("1"), ledger=9)
        with pytest.raises(TypeError, match="float"):
            await client.post(A, B, 1.5, ledger=1)  # type: ignore[arg-type]
    assert not fake.batches


async def test_client_tracks_the_highest_log_index_for_read_your_writes() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        for _ in range(3):
            await client.post(A, B, 5, ledger=1)
        assert client.seen_log_indexes == {0: 3}


def test_a_chain_is_sent_whole_although_one_of_its_legs_is_no_longer_awaited() -> None:
    records = [pack(Kind.POST, new_id(), A, B, 5, 1, flags=flags) for flags in (0, Flag.LINKED, 0)]
    batch, waiters = Batch(), [Future[Result]() for _ in records]
    for record, waiter in zip(records, waiters, strict=True):
        batch.add(record, waiter, 0.0)
    waiters[0].cancel()
    waiters[1].cancel()
    assert batch.without_finished_chains().packed == b"".join(records[1:])


def test_retry_batch_carries_only_the_descriptions_and_trace_spans_of_the_retried_transfers() -> None:
    """Else the requests of a client would grow for as long as a group is away."""
    spans = [SpanContext(1, number, is_remote=False) for number in range(1, 11)]
    records = [pack(Kind.POST, new_id(), A, B, 5, 1, description=f"payment {number}") for number in range(20)]
    batch = Batch()
    for record in records:
        batch.add(record, Future[Result](), 0.0)
    batch.above += spans
    for rows in (20, 15, 10):
        again = Batch()
        for chain in batch.chains(range(rows)):
            again.extend(batch, chain)
        batch = again
    assert batch.packed == b"".join(records[:10])
    assert [*batch.texts.values()] == [*texts_of(records[:10])]
    assert batch.above == spans


class TwoGroups(FakePosting):
    """Reports log indexes of two groups, and holds each call until the test releases it."""

    def __init__(self) -> None:
        super().__init__()
        self.releases = asyncio.Semaphore(1)
        self.gate = self._hold

    async def _hold(self) -> None:
        await self.releases.acquire()

    def _answer(self, records: list[bytes]) -> posting_service_pb2.PostTransfersResponse:
        answer = super()._answer(records)
        answer.log_indexes.add(group=1, log_index=1)
        return answer

    async def wait_for_calls(self, count: int) -> None:
        while len(self.batches) < count:
            await asyncio.sleep(0.001)


@pytest.fixture
def endless_gathering(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make posts wait so long for each other that a test hangs if a post waits without need."""
    for name in ("CALL_WAIT_S_MIN", "CALL_WAIT_S_MAX", "SHORT_WAIT_S_MAX", "RETURN_WAIT_S_MAX"):
        monkeypatch.setattr(gathering, name, 100)
    monkeypatch.setattr(gathering, "RETURN_WAIT_FRACTION", 1e6)


def start_posts(client: AsyncClient, count: int, timeout_s: float = 600) -> list[asyncio.Task[Result]]:
    return [asyncio.create_task(client.post(A, B, 5, ledger=1, timeout_s=timeout_s)) for _ in range(count)]


@pytest.mark.usefixtures("endless_gathering")
async def test_single_group_client_sends_queued_posts_as_soon_as_the_in_flight_batch_returns():
    class OneGroup(TwoGroups):
        _answer = FakePosting._answer

    async with serving(fake := OneGroup()) as address, AsyncClient(address) as client, asyncio.timeout(30):
        await client.post(A, B, 5, ledger=1)
        posts = start_posts(client, 5)
        await fake.wait_for_calls(2)
        for _ in range(3):
            posts += start_posts(client, 1)
            await asyncio.sleep(0.002)
        for _ in posts:
            fake.releases.release()
        await asyncio.gather(*posts)
    assert sizes(fake) == [1, 5, 3]


@pytest.mark.usefixtures("endless_gathering")
async def test_multi_group_client_holds_queued_posts_until_the_previous_batchs_callers_post_again() -> None:
    fake = TwoGroups()
    async with serving(fake) as address, AsyncClient(address) as client, asyncio.timeout(30):
        await client.post(A, B, 5, ledger=1)
        first = start_posts(client, 5)
        await fake.wait_for_calls(2)
        later = []
        for _ in range(3):
            later += start_posts(client, 1)
            await asyncio.sleep(0.002)
        fake.releases.release()
        await asyncio.gather(*first)
        for _ in first:
            later += start_posts(client, 1)
            await asyncio.sleep(0.002)
        for _ in later:
            fake.releases.release()
        await asyncio.gather(*later)
    assert sizes(fake) == [1, 5, 8]


@pytest.mark.usefixtures("endless_gathering")
async def test_client_gathers_a_full_batch_for_each_group() -> None:
    async with serving(fake := TwoGroups()) as address, AsyncClient(address) as client, asyncio.timeout(30):
        await client.post(A, B, 5, ledger=1)
        posts = start_posts(client, 5)
        await fake.wait_for_calls(2)
        for _ in range(2):
            posts += start_posts(client, gathering.GATHERED_TRANSFERS_MAX)
            await asyncio.sleep(0.01)
        for _ in range(3):
            fake.releases.release()
        await asyncio.gather(*posts)
    assert sizes(fake) == [1, 5, 2 * gathering.GATHERED_TRANSFERS_MAX]


@pytest.mark.usefixtures("endless_gathering")
async def test_client_batching_never_delays_a_single_sequential_caller() -> None:
    fake = TwoGroups()
    fake.releases = asyncio.Semaphore(100)
    async with serving(fake) as address, AsyncClient(address, timeout_s=600) as client, asyncio.timeout(30):
        for legs in (1, 9, 6, 1):
            await client.post_chain([Transfer(A, B, 5, 1) for _ in range(legs)])
    assert sizes(fake) == [1, 9, 6, 1]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("stalled", "later", "timeout_s", "wait_s"),
    [(5, 2, 600, gathering.CALL_WAIT_S_MAX), (2, 2, 600, 100), (5, 512, 600, 100), (5, 2, 50, 100)],
    ids=["after the longest wait", "few posts", "large batch", "near deadline"],
)
async def test_client_sends_queued_posts_without_waiting_for_a_stalled_in_flight_batch(
    monkeypatch: pytest.MonkeyPatch, stalled: int, later: int, timeout_s: float, wait_s: float
) -> None:
    for name in ("CALL_WAIT_S_MIN", "CALL_WAIT_S_MAX"):
        monkeypatch.setattr(gathering, name, wait_s)
    fake = TwoGroups()
    async with serving(fake) as address, AsyncClient(address) as client, asyncio.timeout(30):
        await client.post(A, B, 5, ledger=1)
        posts = start_posts(client, stalled)
        await fake.wait_for_calls(2)
        posts += start_posts(client, later, timeout_s)
        await fake.wait_for_calls(3)
        for _ in range(2):
            fake.releases.release()
        await asyncio.gather(*posts)
    assert sizes(fake) == [1, stalled, later]


async def test_posts_with_no_time_for_a_retry_fail_without_a_scan_of_the_batch_for_each(monkeypatch):
    fake, scans, expire = FakePosting(), [], Batch.expire
    monkeypatch.setattr(Batch, "expire", lambda *arguments, **options: scans.append(expire(*arguments, **options)))
    monkeypatch.setattr("postingengine.sending.coalescer.pause_s", lambda *_: 3600)
    ids = [new_id().bytes for _ in range(50)]
    fake.item_faults.update({id: deque([faults.overloaded("the lane is full")]) for id in ids})
    async with serving(fake) as address, AsyncClient(address, timeout_s=600) as client, asyncio.timeout(30):
        errors = await asyncio.gather(*(client.post(A, B, 5, ledger=1, id=id) for id in ids), return_exceptions=True)
    assert [type(error) for error in errors] == [NotAdmitted] * len(ids)
    assert not scans


@pytest.mark.parametrize("leg_count", [1, 2])
async def test_failed_post_is_freed_without_the_garbage_collector(leg_count):
    fake, legs = FakePosting(), [Transfer(A, B, 5, 1, id=new_id().bytes) for _ in range(leg_count)]
    fake.item_faults.update({leg.id: deque([faults.invalid("REQUEST_INVALID", "a leg is invalid")]) for leg in legs})
    gc.disable()
    try:
        async with serving(fake) as address, AsyncClient(address) as client:
            try:
                await client.post_chain(legs)
            except Fault as fault:
                reference = weakref.ref(fault)
        assert reference() is None
    finally:
        gc.enable()
