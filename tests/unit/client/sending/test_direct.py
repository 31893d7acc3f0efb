"""Tests that a single blocking post is sent on the caller's thread, and falls back to the normal path on failure."""

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import grpc
import pytest

from engine.rpc import faults
from engine.rpc.grpc.server import CallLimiter, Context
from engine.rpc.streams import Streams
from postingengine import Client, DeadlineExceeded, InvalidItem, InvalidRequest, Transfer, Unavailable, new_id
from postingengine.sending import direct
from postingengine.sending.endpoints import GRPC_PROXY
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from tests.support.clients.fake_server import WAIT_S_MAX, Served, until
from tests.support.ports import free_address

A, B = bytes([1]) * 16, bytes([2]) * 16
INVALID = faults.invalid("AMOUNT_ZERO", "amount is 0", field="amount")
BUSY = faults.overloaded("too much")


@pytest.fixture
def served() -> Iterator[Served]:
    with Served() as running:
        yield running


def rows_of(client: Client) -> int:
    """Those that wait for an answer by the loop."""
    running = client._client._loop_state
    return 0 if running is None else running.coalescer._rows


def has_loop(client: Client) -> bool:
    return client._running_loop is not None


def test_single_posts_use_one_connection_and_no_background_thread(served: Served) -> None:
    with Client(served.address) as client:
        ids = [new_id() for _ in range(20)]
        results = [client.post(A, B, 5, ledger=1, id=id) for id in ids]
        chain = client.post_chain([Transfer(A, B, 5, 1), Transfer(B, A, 5, 1)])
        assert not has_loop(client)
    assert [result.id for result in results] == ids
    assert [result.position for result in (*results, *chain)] == list(range(22))
    assert (served.proxy.connections, served.fake.streams_opened) == (1, 1)


@pytest.mark.parametrize(("failure", "is_lost"), [(None, True), (BUSY, False)])
def test_failed_post_is_retried_with_the_same_id(served: Served, failure: faults.Fault | None, is_lost: bool) -> None:
    with Client(served.address) as client:
        served.fake.call_faults.append(failure)
        result = client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX)
    assert result.posted and result.replayed is is_lost
    assert len(served.fake.stored) == 1
    assert served.fake.attempts == [1, 2]


def test_response_without_a_result_is_retried(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    def answer_nothing(_: object) -> PostTransfersResponse:
        monkeypatch.undo()
        return PostTransfersResponse()

    monkeypatch.setattr(served.fake, "_answer", answer_nothing)
    with Client(served.address) as client:
        assert client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX).posted
    assert served.fake.attempts == [1, 2]


def test_raised_faults_carry_the_server_reason_and_message(served: Served) -> None:
    bad = new_id()
    with Client(served.address) as client:
        served.fake.item_faults = {bad.bytes: deque([INVALID])}
        with pytest.raises(InvalidItem, match="amount is 0") as caught:
            client.post(A, B, 5, ledger=1, id=bad)
        assert (caught.value.reason, caught.value.field, caught.value.attempts) == ("AMOUNT_ZERO", "amount", 1)
        served.fake.call_faults.append(INVALID)
        with pytest.raises(InvalidRequest, match="amount is 0") as refused:
            client.post(A, B, 5, ledger=1, id=bad)
        assert not refused.value.outcome_unknown
        assert client.post(A, B, 5, ledger=1, id=bad).posted


def test_timeout_error_names_the_id_and_the_late_response_is_discarded(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct, "UNRESPONSIVE_S_MAX", WAIT_S_MAX)
    late, next_one = new_id(), new_id()
    opened = asyncio.Event()
    with Client(served.address) as client:
        client.post(A, B, 5, ledger=1)
        served.fake.gate = opened.wait
        with pytest.raises(DeadlineExceeded) as caught:
            client.post(A, B, 5, ledger=1, id=late, timeout_s=0.1)
        assert caught.value.outcome_unknown and caught.value.ids == (late.bytes,)
        served.call(opened.set)
        until(lambda: client._client.posts_nothing)
        assert client.post(A, B, 5, ledger=1, id=next_one, timeout_s=WAIT_S_MAX).id == next_one
    assert served.proxy.connections == 1


def test_unresponsive_connection_is_replaced_within_one_attempt(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct, "ATTEMPT_S_MAX", 0.5)
    monkeypatch.setattr(direct, "UNRESPONSIVE_S_MAX", 0.3)
    with Client(served.address) as client:
        assert client.post(A, B, 5, ledger=1).posted
        served.call(served.proxy.hush)
        assert client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX).posted
    assert served.proxy.connections >= 2
    assert len(served.fake.stored) == 2


def test_stream_closed_by_the_server_while_idle_causes_no_duplicate_send(served: Served) -> None:
    with Client(served.address) as client:
        client.post(A, B, 5, ledger=1)
        served.call(served.server.streams.end)
        until(lambda: served.fake.streams_ended)
        time.sleep(2 * direct.POLL_AFTER_IDLE_S)
        served.server.streams = Streams(CallLimiter(100), 16)
        assert client.post(A, B, 5, ledger=1).posted
        assert not has_loop(client)
    assert served.fake.attempts == [1, 1]


def test_client_reconnects_after_the_idle_timeout(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    with Client(served.address) as client:
        client.post(A, B, 5, ledger=1)
        monkeypatch.setattr(direct, "IDLE_S_MAX", 0.0)
        client.post(A, B, 5, ledger=1)
        assert not has_loop(client)
    assert served.proxy.connections == 2


def test_posts_do_not_wait_for_stream_headers_that_a_proxy_holds(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    released, serve_stream = asyncio.Event(), served.fake.by_stream

    async def hold_headers(streams: Streams, context: Context) -> None:
        await released.wait()
        await serve_stream(streams, context)

    monkeypatch.setattr(served.fake, "by_stream", hold_headers)
    monkeypatch.setattr(direct, "IDLE_S_MAX", WAIT_S_MAX)
    with mock.patch.object(direct, "HEADERS_WAIT_S_MAX", 0.01), Client(served.address, timeout_s=WAIT_S_MAX) as client:
        for _ in range(3):
            assert client.post(A, B, 5, ledger=1).posted
        assert served.fake.attempts == [1, 1, 1], "no attempt was spent on the held stream"
        assert served.proxy.connections == 2, "the held stream and gRPC each connected once"
        served.call(released.set)
        until(lambda: client.post(A, B, 5, ledger=1).posted and client._direct._call is not None)


def test_post_fails_over_to_the_next_server_if_the_first_is_down(served: Served) -> None:
    with Client([free_address(), served.address]) as client:
        first = client.post(A, B, 5, ledger=1, timeout_s=WAIT_S_MAX)
        assert first.posted and not first.replayed
        until(client._direct.try_acquire)
        client._direct.release()
        assert served.proxy.connections == 1
        assert client.post(A, B, 5, ledger=1).posted
        assert served.proxy.connections == 2


def test_read_your_writes_index_includes_direct_posts(served: Served) -> None:
    with Client(served.address) as client:
        for _ in range(3):
            client.post(A, B, 5, ledger=1)
        client.ledgers()
        assert client._client.seen_log_indexes == {0: 3}


def test_posts_from_many_threads_each_get_their_own_result(served: Served) -> None:
    ids = [new_id() for _ in range(200)]
    with Client(served.address) as client, ThreadPoolExecutor(8) as threads:
        results = list(threads.map(lambda id: client.post(A, B, 5, ledger=1, id=id, timeout_s=WAIT_S_MAX), ids))
    assert [result.id for result in results] == ids
    assert set(served.fake.stored) == {id.bytes for id in ids}


def test_post_uses_the_batching_path_while_other_posts_are_in_flight(served: Served) -> None:
    opened = asyncio.Event()
    with Client(served.address) as client, ThreadPoolExecutor(3) as threads:
        served.fake.gate = opened.wait
        posts = [threads.submit(client.post, A, B, 5, ledger=1, timeout_s=WAIT_S_MAX)]
        until(lambda: served.fake.calls_now == 1)
        assert client._client.posts_nothing
        posts.append(threads.submit(client.post, A, B, 5, ledger=1, timeout_s=WAIT_S_MAX))
        until(lambda: served.fake.calls_now == 2)
        assert not client._client.posts_nothing
        client._direct._lock.release()  # as if the first had its answer
        posts.append(threads.submit(client.post, A, B, 5, ledger=1, timeout_s=WAIT_S_MAX))
        until(lambda: rows_of(client) == 2)
        client._direct._lock.acquire()
        served.call(opened.set)
        assert all(post.result(WAIT_S_MAX).posted for post in posts)


def test_sync_client_fast_path_is_disabled_by_grpc_style_addresses_and_proxies(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client(f"ipv4:{served.address}") as client:
        assert client.post(A, B, 5, ledger=1).posted and has_loop(client)
    assert not direct.parse_direct_targets(["127.0.0.1:1", "dns:books:2"])
    assert direct.parse_direct_targets(["[::1]:7000"]) == (direct.DirectTarget("[::1]:7000", "::1", 7000),)
    monkeypatch.setenv(GRPC_PROXY, "")
    assert not direct.parse_direct_targets(["127.0.0.1:1"])


def test_sync_client_fast_path_is_disabled_by_grpc_channel_credentials() -> None:
    with Client("127.0.0.1:1", credentials=grpc.ssl_channel_credentials()) as client:
        assert not client._direct.try_acquire()


def test_close_waits_for_an_in_flight_post(served: Served) -> None:
    opened = asyncio.Event()
    client = Client(served.address)
    client.post(A, B, 5, ledger=1)
    served.fake.gate = opened.wait
    with ThreadPoolExecutor(2) as threads:
        post = threads.submit(client.post, A, B, 5, ledger=1)
        until(lambda: served.fake.calls_now)
        closed = threads.submit(client.close)
        until(lambda: client._is_closed)
        served.call(opened.set)
        assert post.result(WAIT_S_MAX).posted
        closed.result(WAIT_S_MAX)
    with pytest.raises(Unavailable, match="closed"):
        client.post(A, B, 5, ledger=1)
