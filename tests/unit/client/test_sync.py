"""Tests the synchronous client, which serves any number of threads from one background event loop."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import pytest

from engine.rpc import faults
from postingengine import (
    AsyncClient,
    Client,
    DeadlineExceeded,
    InvalidItem,
    NotAdmitted,
    Transfer,
    Unavailable,
    new_id,
    sync,
)
from postingengine.sending.direct import IncompleteAttempt
from postingengine.sending.stream import BATCH_TIMED_OUT
from tests.support.clients.fakes import FakePosting, serving

A, B = bytes([1]) * 16, bytes([2]) * 16
WAIT_S_MAX = 30.0
INVALID = faults.invalid("AMOUNT_ZERO", "amount is 0", field="amount")


class Background:
    """A fake served by a thread of its own."""

    def __init__(self, fake: FakePosting | None = None) -> None:
        self.fake, self.address = fake or FakePosting(), ""
        self._ready, self._loop = threading.Event(), asyncio.new_event_loop()
        self._stop, self._gate = asyncio.Event(), asyncio.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._serve(),))

    def __enter__(self) -> Background:
        self._thread.start()
        assert self._ready.wait(WAIT_S_MAX)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(WAIT_S_MAX)
        self._loop.close()

    def shut(self) -> None:
        """Let no post be answered any more until `open`."""
        self.fake.gate = self._gate.wait

    def open(self) -> None:
        self._loop.call_soon_threadsafe(self._gate.set)

    async def _serve(self) -> None:
        async with serving(self.fake) as self.address:
            self._ready.set()
            await self._stop.wait()


@pytest.fixture
def background() -> Iterator[Background]:
    with Background() as running:
        yield running


def test_sync_post_blocks_and_returns_the_outcome(background: Background) -> None:
    with Client(background.address) as client:
        result = client.post(A, B, Decimal("1.25"), ledger=1)
    assert result.posted
    assert background.fake.batches[0][0][48] == 125


def until(met: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not met():
        assert time.monotonic() < deadline_s
        time.sleep(0.002)


def rows_of(client: Client) -> int:
    """Those that wait for an answer."""
    running = client._client._loop_state
    return 0 if running is None else running.coalescer._rows


@pytest.mark.usefixtures("patient_client")
def test_posts_from_concurrent_threads_are_batched(background: Background) -> None:
    background.shut()
    with Client(background.address, calls_in_flight_max=1) as client, ThreadPoolExecutor(32) as threads:
        posts = [threads.submit(client.post, A, B, 5, ledger=1)]
        until(lambda: background.fake.calls_now)
        posts += [threads.submit(client.post, A, B, 5, ledger=1) for _ in range(31)]
        until(lambda: rows_of(client) == 32)
        background.open()
        assert len({post.result().id for post in posts}) == 32
    assert [len(records) for records in background.fake.batches] == [1, 31]


def test_sync_client_sends_chain_reserve_commit_release_and_reverse(background: Background) -> None:
    hold = new_id()
    with Client(background.address) as client:
        results = client.post_chain([Transfer(A, B, 5, 1), Transfer(B, A, 5, 1)])
        client.reserve(A, B, 5, ledger=1, id=hold, expires_after_s=60)
        client.commit(hold, A, B, 3, ledger=1, keep_rest=True)
        client.release(hold, A, B, ledger=1)
        client.reverse(hold, A, B, 1, ledger=1)
    assert [result.posted for result in results] == [True, True]
    records = [records[0] for records in background.fake.batches[1:]]
    assert [record[122] for record in records] == [2, 3, 4, 5]
    assert [record[64:80] for record in records[1:]] == [hold.bytes] * 3
    assert records[1][123] == 16


def test_sync_client_posts_a_batch_and_lists_ledgers(background: Background) -> None:
    with Client(background.address) as client:
        assert len(client.post_batch([Transfer(A, B, 5, 1) for _ in range(10)]).results()) == 10
        assert {one.code: one.scale for one in client.ledgers().values()} == {"EUR": 2, "JPY": 0, "WEI": 18}


def test_fault_is_raised_in_the_calling_thread(background: Background) -> None:
    bad = new_id().bytes
    background.fake.item_faults = {bad: deque([INVALID])}
    with Client(background.address) as client:
        with pytest.raises(InvalidItem):
            client.post(A, B, 5, ledger=1, id=bad)
        with pytest.raises(ValueError, match="no ledger"):
            client.post(A, B, Decimal(1), ledger=77)


def test_slow_server_raises_deadline_exceeded_with_an_unknown_outcome(background: Background) -> None:
    background.fake.gate = lambda: asyncio.sleep(1)
    with Client(background.address) as client, pytest.raises(DeadlineExceeded) as caught:
        client.post(A, B, 5, ledger=1, timeout_s=0.1)
    assert caught.value.outcome_unknown


def test_close_leaves_no_background_task_for_a_cancelled_post(background: Background) -> None:
    async def tasks_left() -> set[asyncio.Task[object]]:
        async with AsyncClient(background.address) as client:
            posting = asyncio.create_task(client.post(A, B, 5, ledger=1))
            await asyncio.to_thread(until, lambda: background.fake.calls_now)
            posting.cancel()
            await asyncio.wait({posting})
        return asyncio.all_tasks() - {asyncio.current_task()}

    background.shut()
    assert not asyncio.run(tasks_left())
    background.open()


def test_thread_waits_for_queue_space_until_its_deadline(background: Background) -> None:
    background.shut()
    with Client(background.address, queue_transfers_max=1) as client, ThreadPoolExecutor(4) as threads:
        posts = [threads.submit(client.post, A, B, 5, ledger=1) for _ in range(3)]
        until(lambda: background.fake.calls_now)
        with pytest.raises(NotAdmitted):
            client.post(A, B, 5, ledger=1, timeout_s=0.1)
        background.open()
        assert all(post.result().posted for post in posts)


def test_closing_the_sync_client_stops_its_background_thread_and_rejects_later_posts(background: Background) -> None:
    of_others = set(threading.enumerate())
    client = Client(background.address)
    client.post(A, B, 5, ledger=1)
    client.close()
    client.close()
    left = set(threading.enumerate()) - of_others
    assert not [thread for thread in left if thread.name == "posting-engine-client"]
    with pytest.raises(Unavailable, match="closed"):
        client.post(A, B, 5, ledger=1)


def test_close_fails_a_pending_read_instead_of_blocking_its_thread() -> None:
    asked, never = threading.Event(), asyncio.Event()

    class Silent(FakePosting):
        async def ListLedgers(self, request: Any, context: Any) -> Any:  # noqa: N802 - the contract names it
            asked.set()
            await never.wait()

    with Background(Silent()) as background, ThreadPoolExecutor(1) as threads:
        client = Client(background.address, timeout_s=600)
        reading = threads.submit(client.ledgers)
        assert asked.wait(WAIT_S_MAX)
        client.close()
        with pytest.raises(Unavailable, match="the client was closed before the response arrived"):
            reading.result(WAIT_S_MAX)


def test_post_racing_with_close_raises_unavailable(background: Background) -> None:
    client = Client(background.address, timeout_s=600)
    client.ledgers()  # starts the loop
    client.close()
    client._is_closed = False  # as a thread saw it that has stood still since
    with ThreadPoolExecutor(1) as threads, pytest.raises(Unavailable, match="the client is closed"):
        threads.submit(client.post, A, B, 5, ledger=1).result(WAIT_S_MAX)


def test_close_from_a_signal_handler_during_a_post_does_not_deadlock(
    background: Background, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync, "STOP_S_MAX", 600.0)
    client, told = Client(background.address, timeout_s=60), list[object]()

    def post(records: list[bytes], _: float) -> IncompleteAttempt:
        client.close()  # as a handler does that runs in this thread
        return IncompleteAttempt(background.address, BATCH_TIMED_OUT)

    def posting() -> None:
        try:
            told.append(client.post(A, B, 5, ledger=1, id=A))
        except Unavailable as fault:
            told.append((fault.outcome_unknown, fault.ids))

    client.ledgers()  # starts the loop
    monkeypatch.setattr(client._direct, "post", post)
    thread = threading.Thread(target=posting, daemon=True)
    thread.start()
    thread.join(WAIT_S_MAX)
    assert told == [(True, (A,))]
