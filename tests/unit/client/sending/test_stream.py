"""Tests that single posts use one open stream if the server supports it, and fall back to unary calls on failure."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

import grpc
import pytest
import uvloop

from engine.rpc import faults
from engine.rpc.faults import Fault, Reason
from postingengine import AsyncClient, DeadlineExceeded, Outcome, Transfer, new_id
from postingengine import Fault as ClientFault
from postingengine.common.rows import Kind
from postingengine.common.transfers import pack
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.stream import AttemptFailed, PostingStream
from postingengine.v1 import posting_service_pb2
from postingengine.wire import ACCEPTS, ACCEPTS_KEY, numbered_request, packed_request
from tests.support.clients.fakes import FakePosting, ServingStreams, serving
from tests.support.fake_time import let_pass, standing_still
from tests.support.fixtures import ATTEMPT_S_MAX

pytestmark = pytest.mark.usefixtures("patient_client")
A, B = bytes([1]) * 16, bytes([2]) * 16
WAIT_S_MAX = 30.0


def transfers(count: int) -> list[Transfer]:
    return [Transfer(A, B, 5, 1) for _ in range(count)]


async def until(met: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while not met():
            await asyncio.sleep(0.002)


def endpoint_of(client: AsyncClient) -> Endpoint:
    assert client._loop_state is not None
    return client._loop_state.endpoints.current


async def open_stream(client: AsyncClient) -> None:
    """Post once, by a call; return once the stream that it opened is ready."""
    assert (await client.post(A, B, 5, ledger=1)).posted
    await until(lambda: endpoint_of(client).stream)


async def test_first_post_is_unary_and_opens_the_stream_for_later_posts() -> None:
    fake = FakePosting()
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        assert fake.timeouts_ms == []
        results = [await client.post(A, B, 5, ledger=1) for _ in range(20)]
        assert len(fake.timeouts_ms) == 20 and fake.streams_opened == 1
        assert [result.position for result in results] == list(range(1, 21))
        assert client.seen_log_indexes == {0: 21}


async def test_batch_timeout_is_the_caller_timeout_capped_at_the_attempt_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postingengine.sending.coalescer.ATTEMPT_S_MAX", 3.0)
    fake = FakePosting()
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        with standing_still():
            await client.post(A, B, 5, ledger=1, timeout_s=1.5)
            await client.post(A, B, 5, ledger=1, timeout_s=60)
    assert fake.timeouts_ms == [pytest.approx(1500, abs=1), pytest.approx(3000, abs=1)]


async def test_batches_in_flight_on_a_stream_are_answered_in_any_order() -> None:
    fake, gates = FakePosting(), deque([asyncio.Event(), asyncio.Event()])
    first, second = gates
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        fake.gate = lambda: gates.popleft().wait()
        slow = asyncio.create_task(client.post(A, B, 5, ledger=1))
        await until(lambda: fake.calls_now == 1)
        quick = asyncio.create_task(client.post(A, B, 5, ledger=1))
        await until(lambda: fake.calls_now == 2)
        second.set()
        assert (await quick).posted and not slow.done()
        first.set()
        assert (await slow).posted


async def test_partial_response_completes_a_post_before_the_rest_of_its_batch() -> None:
    fake, gate, ids = FakePosting(), asyncio.Event(), [new_id().bytes for _ in range(3)]
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        fake.gate, fake.first = gate.wait, {ids[1]}
        posts = [asyncio.create_task(client.post(A, B, 5, ledger=1, id=id)) for id in ids]
        async with asyncio.timeout(WAIT_S_MAX):
            quick = await posts[1]
        assert (quick.id, quick.outcome, quick.replayed) == (ids[1], Outcome.POSTED, False)
        assert len(fake.timeouts_ms) == 1 and not (posts[0].done() or posts[2].done())
        gate.set()
        results = await asyncio.gather(*posts)
    assert [result.id for result in results] == ids
    assert [result.replayed for result in results] == [False] * 3


async def test_late_response_is_discarded_and_the_stream_stays_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("engine.rpc.streams.TIMEOUT_GRACE_S", 3600.0)  # here, the server gives up no batch
    fake, gate = FakePosting(), asyncio.Event()
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        fake.gate = gate.wait
        late = asyncio.create_task(client.post(A, B, 5, ledger=1, timeout_s=100))
        await until(lambda: fake.calls_now == 1)
        let_pass(101)
        with pytest.raises(DeadlineExceeded) as caught:
            await late
        assert caught.value.outcome_unknown
        gate.set()
        assert (await client.post(A, B, 5, ledger=1)).position == 2
        assert (len(fake.timeouts_ms), fake.streams_opened) == (2, 1)


async def test_each_batch_on_a_stream_times_out_independently() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        stream, request = endpoint_of(client).stream, packed_request(bytes(128), 1)
        assert stream is not None
        fake.gate = gate.wait
        patient, hasty = (asyncio.create_task(stream.post(request, within_s)) for within_s in (200, 100))
        await until(lambda: fake.calls_now == 2)
        for task in (hasty, patient):
            assert not patient.done()
            let_pass(101)
            with pytest.raises(
                AttemptFailed, match="the server did not respond in time"
            ):  # not the server's word for it
                await task
        assert stream.is_ready
        gate.set()


async def test_unresponsive_stream_falls_back_to_unary_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postingengine.sending.stream.UNRESPONSIVE_S_MAX", ATTEMPT_S_MAX / 2)
    fake, gates = FakePosting(), deque([asyncio.Event()])
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        stream = endpoint_of(client).stream
        fake.gate = lambda: gates.popleft().wait() if gates else asyncio.sleep(0)
        post = asyncio.create_task(client.post(A, B, 5, ledger=1, timeout_s=2 * ATTEMPT_S_MAX))
        await until(lambda: fake.calls_now == 1)
        let_pass(ATTEMPT_S_MAX + 1)
        assert (await post).posted
        assert stream is not None and stream.ended_s is not None
        assert fake.attempts == [1, 1, 2] and len(fake.timeouts_ms) == 1


async def test_batch_on_a_broken_stream_is_retried_and_posted_once() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        fake.gate = gate.wait
        posts = [asyncio.create_task(client.post(A, B, 5, ledger=1)) for _ in range(3)]
        await until(lambda: fake.calls_now == 1)
        for one in list(server.streams._open):
            one._finished.set_exception(RuntimeError("a proxy ended it"))
        gate.set()
        results = await asyncio.gather(*posts)
    assert {result.outcome for result in results} == {Outcome.POSTED}
    assert len(fake.stored) == 4
    assert fake.batches[1] == fake.batches[2], "the same batch again"
    assert fake.attempts == [1, 1, 2] and len(fake.timeouts_ms) == 1, "by a call"


async def test_client_reopens_a_stream_that_the_server_ended() -> None:
    fake = FakePosting()
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        for one in list(server.streams._open):
            one.end()
        await until(lambda: endpoint_of(client).stream is None)
        for _ in range(1000):
            assert (await client.post(A, B, 5, ledger=1)).posted
            if fake.timeouts_ms:
                break
            await asyncio.sleep(0.005)
        assert fake.streams_opened == 2


async def test_posts_use_unary_calls_if_the_server_has_no_streaming() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        for _ in range(20):
            assert (await client.post(A, B, 5, ledger=1)).posted
            await asyncio.sleep(0.01)
        assert endpoint_of(client).stream is None
    assert fake.attempts == [1] * 20, "none was asked again"


async def test_posts_use_unary_calls_if_the_server_has_no_stream_timeouts() -> None:
    """An older one: it has streams, and says nothing of timeout_ms."""
    fake, opened = FakePosting(), asyncio.Event()

    async def older(context: Any) -> None:
        await context.send_initial_metadata(())
        opened.set()
        while isinstance(await context.read(), bytes):
            pass

    async with ServingStreams(fake, older) as server, AsyncClient(server.address) as client:
        assert (await client.post(A, B, 5, ledger=1)).posted
        await until(opened.is_set)
        for _ in range(20):
            assert (await client.post(A, B, 5, ledger=1)).posted
            await asyncio.sleep(0.01)
        assert endpoint_of(client).stream is None
    assert fake.attempts == [1] * 21


FAULTS = [
    faults.invalid(Reason.BATCH_LENGTH_ODD, "odd", field="packed"),
    faults.overloaded("the queue is full")._replace(retry_after_ms=5000),
    faults.unavailable(Reason.NOT_LEADER, "no leader")._replace(retry_after_ms=5000),
    faults.outcome_unknown("leadership changed")._replace(retry_after_ms=5000),
    Fault(grpc.StatusCode.PERMISSION_DENIED.value[0], "ROLE_MISSING", "the role post is needed"),
]


@pytest.mark.parametrize("fault", FAULTS, ids=[fault.reason for fault in FAULTS])
async def test_batch_fault_is_identical_over_stream_and_unary_call(fault: Fault) -> None:
    told = []
    fake = FakePosting()
    async with ServingStreams(fake) as server:
        for by_stream in (False, True):
            async with AsyncClient(server.address, timeout_s=5) as client:
                if by_stream:
                    await open_stream(client)
                fake.call_faults = deque([fault])
                with pytest.raises(ClientFault) as caught:
                    await client.post(A, B, 5, ledger=1)
                told.append((type(caught.value), caught.value.told, caught.value.outcome_unknown))
                let_pass(10)  # so long a client that is closed would wait: it was asked to
    assert told[0] == told[1]
    assert len(fake.timeouts_ms) == 1


async def test_failed_stream_batch_is_retried_with_the_same_ids() -> None:
    fake, id = FakePosting(), new_id().bytes
    async with ServingStreams(fake) as server, AsyncClient(server.address) as client:
        await open_stream(client)
        fake.call_faults = deque([faults.unavailable(Reason.NOT_LEADER, "no leader"), None])
        result = await client.post(A, B, 5, ledger=1, id=id)
    assert (result.posted, result.replayed) == (True, True)
    assert fake.attempts == [1, 1, 2, 3] and len(fake.timeouts_ms) == 3


async def test_oversized_coalesced_batch_uses_a_unary_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postingengine.sending.endpoints.SHARED_REQUEST_BYTES_MAX", 200_000)
    fake = FakePosting()
    async with ServingStreams(fake) as server, AsyncClient(server.address, timeout_s=300) as client:
        await open_stream(client)
        await asyncio.gather(*(client.post(A, B, 5, ledger=1) for _ in range(2000)))
        assert fake.timeouts_ms == []
        await asyncio.gather(*(client.post(A, B, 5, ledger=1) for _ in range(1100)))
        assert len(fake.timeouts_ms) == 1


async def test_post_batch_uses_the_stream_only_for_small_batches() -> None:
    fake = FakePosting()
    async with ServingStreams(fake) as server, AsyncClient(server.address, timeout_s=300) as client:
        assert len((await client.post_batch(transfers(2000))).results()) == 2000
        assert endpoint_of(client)._stream is None
        assert len((await client.post_batch(transfers(3))).results()) == 3
        await until(lambda: endpoint_of(client).stream)
        assert fake.timeouts_ms == []
        assert [one.position for one in (await client.post_batch(transfers(3))).results()] == [2003, 2004, 2005]
        assert len(fake.timeouts_ms) == 1


async def test_closing_the_client_ends_its_stream_on_the_server() -> None:
    fake = FakePosting()
    async with ServingStreams(fake) as server:
        async with AsyncClient(server.address) as client:
            await open_stream(client)
            assert len(server.streams._open) == 1
        await until(lambda: fake.streams_ended)


@pytest.mark.long
async def test_streamed_posts_fail_over_without_errors_when_a_server_stops() -> None:
    first, second = FakePosting(), FakePosting()
    async with (
        ServingStreams(second) as other,
        ServingStreams(first) as server,
        AsyncClient([server.address, other.address]) as client,
    ):
        await open_stream(client)
        callers = [asyncio.create_task(_post_some(client, 50)) for _ in range(8)]
        await until(lambda: len(first.batches) > 10)
        server.streams.end()
        await server.server.stop(WAIT_S_MAX)
        await asyncio.gather(*callers)
    assert second.batches
    assert len(first.stored | second.stored) == 401


async def _post_some(client: AsyncClient, count: int) -> None:
    for _ in range(count):
        assert (await client.post(A, B, 5, ledger=1)).posted


def test_hand_encoded_stream_request_parses_with_generated_protobuf() -> None:
    data = numbered_request(300, packed_request(b"x" * 128, 7), 70_000)
    read = posting_service_pb2.StreamTransfersRequest.FromString(data)
    assert (read.batch_number, read.timeout_ms, read.batch.attempt) == (300, 70_000, 7)
    assert read.batch.packed == b"x" * 128


class SlowToWrite:
    """A call of gRPC that says only later that a message has left, as on a busy machine."""

    def __init__(self) -> None:
        self.numbers, self.has_left, self.answers = list[int](), asyncio.Event(), asyncio.Queue[bytes | None]()
        self.read = self.answers.get

    async def initial_metadata(self) -> tuple[tuple[str, str]]:
        return ((ACCEPTS_KEY, ACCEPTS),)

    async def write(self, message: bytes) -> None:
        self.numbers.append(number := posting_service_pb2.StreamTransfersRequest.FromString(message).batch_number)
        await self.has_left.wait()
        answer = posting_service_pb2.StreamTransfersResponse(batch_number=number, results={})
        self.answers.put_nowait(answer.SerializeToString())

    async def done_writing(self) -> None:
        self.cancel()

    def cancel(self) -> None:
        self.answers.put_nowait(None)
        self.has_left.set()


@pytest.mark.parametrize("responds", [True, False])
async def test_leaders_stream_survives_a_blocked_event_loop_only_if_the_leader_responds(responds):
    call = SlowToWrite()
    stream = PostingStream(call, stall_timeout_s=100)
    post = asyncio.create_task(stream.post(packed_request(bytes(128), 1), 3600))
    await until(lambda: call.numbers)
    let_pass(600)
    await asyncio.sleep(0.01)
    assert stream.is_ready
    if responds:
        call.has_left.set()
        await post
    let_pass(51)
    (response,) = await asyncio.gather(post, return_exceptions=True)
    assert stream.is_ready == responds != isinstance(response, AttemptFailed)
    await stream.close()


@pytest.mark.parametrize("late_s", [100, ATTEMPT_S_MAX + 100])
async def test_timeout_of_an_unsent_batch_closes_only_an_unresponsive_stream(late_s: float) -> None:
    call: Any = SlowToWrite()
    stream, request = PostingStream(call), packed_request(bytes(128), 1)
    leaving, behind, patient = (asyncio.create_task(stream.post(request, one)) for one in (late_s, late_s, 3600))
    await until(lambda: call.numbers)
    let_pass(late_s + 1)
    assert [type(one) for one in await asyncio.gather(leaving, behind, return_exceptions=True)] == [AttemptFailed] * 2
    assert stream.is_ready == (late_s < ATTEMPT_S_MAX)
    call.has_left.set()
    await asyncio.wait({patient})
    assert (call.numbers, patient.exception() is None) == (([1, 3], True) if late_s < ATTEMPT_S_MAX else ([1], False))
    await stream.close()


def test_batch_can_follow_an_expired_batch_on_uvloop() -> None:
    """A timer that is already due is a plain handle in uvloop, so the stream cannot read the time from it."""

    async def post_after_expired_batch() -> None:
        async with ServingStreams(FakePosting()) as server, AsyncClient(server.address) as client:
            await open_stream(client)
            stream, request = endpoint_of(client).stream, packed_request(pack(Kind.POST, new_id(), A, B, 5, 1), 1)
            _, response = await asyncio.gather(
                stream.post(request, 0.0), stream.post(request, WAIT_S_MAX), return_exceptions=True
            )
            assert isinstance(response, posting_service_pb2.PostTransfersResponse)

    uvloop.run(post_after_expired_batch())
