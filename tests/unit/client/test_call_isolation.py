"""The client merges concurrent calls into one batch, and one call's mistake must not reach the other calls."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from engine.rpc import faults
from postingengine import AsyncClient, Client, Fault, Flag, InvalidItem, InvalidRequest, Result, Transfer, new_id
from postingengine.faults import decode_rpc_error
from postingengine.v1 import posting_service_pb2_grpc
from tests.support.clients.fake_server import Served
from tests.support.clients.fakes import FakePosting, serving

pytestmark = pytest.mark.usefixtures("patient_client")
A, B = bytes([1]) * 16, bytes([2]) * 16
MESSAGE_BYTES_MAX = 1000
"""A request with seven transfers fits."""

OPEN_CHAINS: dict[str, Any] = {
    "post": lambda client: client.post(A, B, 5, ledger=1, flags=Flag.LINKED),
    "post with text": lambda client: client.post(A, B, 5, ledger=1, flags=Flag.LINKED | Flag.LATE, description="rent"),
    "reserve": lambda client: client.reserve(A, B, 5, ledger=1, flags=Flag.LINKED),
    "post_transfer": lambda client: client.post_transfer(Transfer(A, B, 5, 1).release().linked()),
    "post_chain": lambda client: client.post_chain([Transfer(A, B, 5, 1), Transfer(B, A, 5, 1).linked()]),
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("call", OPEN_CHAINS)
async def test_client_rejects_an_unterminated_chain_before_batching_it_with_another_call(call: str) -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        answers: Any = await asyncio.gather(
            OPEN_CHAINS[call](client), client.post(A, B, 7, ledger=1), return_exceptions=True
        )
    fault, neighbor = answers
    assert isinstance(fault, InvalidItem)
    assert (fault.reason, fault.field, fault.outcome_unknown) == ("CHAIN_OPEN", "flags", False)
    assert fault.item == (1 if call == "post_chain" else 0)
    assert isinstance(neighbor, Result)
    assert list(fake.stored) == [neighbor.id]


def test_sync_client_rejects_a_linked_flag_on_the_last_transfer_without_sending() -> None:
    with Served() as served, Client(served.address) as client:
        for call in OPEN_CHAINS.values():
            with pytest.raises(InvalidItem, match="LINKED on the last transfer"):
                call(client)
    assert served.fake.batches == []


class RejectingWholeBatches(FakePosting):
    """Rejects every batch that contains one id, as the engine does for a batch with an invalid text."""

    invalid_id = new_id().bytes

    async def PostTransfers(self, request: Any, context: Any) -> Any:  # noqa: N802 - the contract names it
        if self.invalid_id in request.packed:
            await faults.abort(context, faults.invalid("TEXT_INVALID", "texts[0] is invalid", field="texts"))
        return await super().PostTransfers(request, context)


async def test_server_rejection_of_an_entire_coalesced_batch_fails_only_the_invalid_call() -> None:
    fake, ids = RejectingWholeBatches(), [new_id().bytes for _ in range(9)]
    ids[3] = fake.invalid_id
    async with serving(fake) as address, AsyncClient(address) as client:
        answers = await asyncio.gather(*(client.post(A, B, 5, ledger=1, id=id) for id in ids), return_exceptions=True)
    assert [type(answer) for answer in answers] == [*[Result] * 3, InvalidRequest, *[Result] * 5]
    assert set(fake.stored) == set(ids) - {fake.invalid_id}


@pytest.mark.long
async def test_timed_out_call_does_not_inherit_the_error_of_another_call_in_its_batch() -> None:
    fake = RejectingWholeBatches()
    fake.gate = asyncio.Event().wait
    async with serving(fake) as address, AsyncClient(address, timeout_s=1) as client:
        _, unanswered = await asyncio.gather(
            client.post(A, B, 5, ledger=1, id=fake.invalid_id), client.post(A, B, 5, ledger=1), return_exceptions=True
        )
    assert isinstance(unanswered, Fault)
    assert (unanswered.code, unanswered.outcome_unknown) == (grpc.StatusCode.DEADLINE_EXCEEDED, True)


@asynccontextmanager
async def client_of_size_limited_server(fake: FakePosting) -> AsyncIterator[AsyncClient]:
    server = grpc.aio.server(options=(("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),))
    posting_service_pb2_grpc.add_PostingServiceServicer_to_server(fake, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with AsyncClient(f"127.0.0.1:{port}") as client:
            yield client
    finally:
        await server.stop(0)


@pytest.mark.long
async def test_chain_above_the_grpc_size_limit_fails_without_affecting_concurrent_posts() -> None:
    fake = FakePosting()
    async with client_of_size_limited_server(fake) as client:
        oversized, *neighbors = await asyncio.gather(
            client.post_chain([Transfer(A, B, 5, 1) for _ in range(20)]),
            *(client.post(A, B, 5, ledger=1) for _ in range(20)),
            return_exceptions=True,
        )
    assert isinstance(oversized, InvalidRequest)
    assert (oversized.reason, oversized.retryable) == ("MESSAGE_TOO_LARGE", False)
    assert [type(neighbor) for neighbor in neighbors] == [Result] * 20
    assert len(fake.stored) == 20


@pytest.mark.long
async def test_request_above_the_client_or_server_message_size_limit_is_not_retried() -> None:
    async with client_of_size_limited_server(FakePosting()) as client:
        with pytest.raises(InvalidRequest, match="too large for gRPC") as by_server:
            await client.post_batch([Transfer(A, B, 5, 1) for _ in range(20)])
        with pytest.raises(InvalidRequest, match="too large for gRPC") as by_client:
            await client.accounts([A] * 1_000_000)
    faults_raised: list[Fault] = [by_server.value, by_client.value]
    assert [(fault.attempts, fault.retryable) for fault in faults_raised] == [(1, False)] * 2


@pytest.mark.parametrize(
    ("details", "is_transient"),
    [
        ("CLIENT: Received message larger than max (90 vs. 64)", False),
        ("grpc: received message larger than max (90 vs. 64)", False),
        ("Concurrent RPC limit exceeded!", True),
    ],
)
def test_resource_exhausted_means_an_unknown_outcome_unless_the_request_was_too_large(
    details: str, is_transient: bool
) -> None:
    metadata = grpc.aio.Metadata()
    told = decode_rpc_error(grpc.aio.AioRpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, metadata, metadata, details))
    assert (told.may_be_logged, told.is_transient) == (True, is_transient)


async def test_a_chain_that_is_cancelled_in_the_queue_is_not_sent() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        await client.post(A, B, 7, ledger=1)
        chain = asyncio.create_task(client.post_chain([Transfer(A, B, 5, 1), Transfer(B, A, 5, 1)]))
        await asyncio.sleep(0)
        chain.cancel()
        await client.post(A, B, 7, ledger=1)
    assert chain.cancelled()
    assert len(fake.stored) == 2
