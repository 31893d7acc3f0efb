"""Tests that an import posts batches of complete chains and retries unknown outcomes with the same ids."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from google.protobuf.any_pb2 import Any as AnyMessage
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from apps.beancount.connection import connect
from apps.beancount.plan import PlannedTransfer
from apps.beancount.posting import ChainPoster, PostingPace, PostingTally, split_into_batches
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import Reason, fault_to_status, invalid
from postingengine.common.rows import FLAGS_AT, RECORD_BYTES
from postingengine.results import PACKED_RESULT
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.posting_service_pb2_grpc import PostingServiceServicer, add_PostingServiceServicer_to_server

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE.value[0]


def chain(number: int, legs: int = 1) -> tuple[PlannedTransfer, ...]:
    return tuple(
        PlannedTransfer(bytes([number, leg]) * 8, b"d" * 16, b"c" * 16, "USD", 5, 7, b"r" * 16, leg + 1 < legs)
        for leg in range(legs)
    )


class FakeEngine(PostingServiceServicer):
    """Remembers ids, and fails as told: `faults` are given, one a batch, in place of answers."""

    def __init__(self, *faults: Any) -> None:
        self.posted: dict[bytes, bytes] = {}
        self.faults = list(faults)
        self.attempts: list[int] = []

    async def PostTransfers(self, request: PostTransfersRequest, context: Any) -> PostTransfersResponse:  # noqa: N802
        self.attempts.append(request.attempt)
        fault = self.faults.pop(0) if self.faults else None
        records = [
            request.packed[start : start + RECORD_BYTES] for start in range(0, len(request.packed), RECORD_BYTES)
        ]
        if isinstance(fault, Status):
            faults = [{"index": index, "status": fault} for index in range(len(records))]
            return PostTransfersResponse(packed_results=bytes(len(records) * PACKED_RESULT.size), faults=faults)
        results = b"".join(map(self._post, records))
        if fault is not None:  # The batch is logged, but its response is lost.
            await context.abort(fault, "the connection broke")
        return PostTransfersResponse(packed_results=results)

    def _post(self, record: bytes) -> bytes:
        is_replayed = record[:16] in self.posted
        self.posted[record[:16]] = record
        outcome = Outcome.OUTCOME_DEBIT_ACCOUNT_FROZEN if record[0] == 0xFF else Outcome.OUTCOME_POSTED
        return PACKED_RESULT.pack(0, 0, outcome, is_replayed, 0)


@asynccontextmanager
async def served(engine: FakeEngine, **pace: Any) -> AsyncIterator[ChainPoster]:
    server = grpc.aio.server()
    add_PostingServiceServicer_to_server(engine, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with connect(f"127.0.0.1:{port}") as endpoints:
        yield ChainPoster(endpoints, {"USD": 1}, PostingPace(**pace), lambda _: None)
    await server.stop(None)


def numbers(tally: PostingTally) -> tuple[int, int, int, int]:
    return tally.posted, tally.replayed, tally.refused, tally.unknown


def test_import_never_splits_a_linked_chain_across_batches() -> None:
    chains = [chain(1, 3), chain(2, 3), chain(3, 9), chain(4)]
    assert [[len(one) for one in batch] for batch in split_into_batches(chains, 5)] == [[3], [3], [9], [1]]
    assert [[len(one) for one in batch] for batch in split_into_batches(chains, 6)] == [[3, 3], [9], [1]]


async def test_import_retries_after_a_lost_response_and_counts_the_unknown_outcomes() -> None:
    engine = FakeEngine(grpc.StatusCode.UNAVAILABLE)
    async with served(engine, in_flight_batches=1) as poster:
        tally = await poster.post([chain(1, 2), chain(2)])
    assert numbers(tally) == (0, 3, 0, 3)
    assert engine.attempts == [1, 2]


async def test_import_retries_a_request_rejected_before_logging_and_counts_no_unknown_outcome() -> None:
    detail = AnyMessage()
    detail.Pack(ErrorInfo(reason="OVERLOADED", domain="postingengine", metadata={"logged": "no"}))
    engine = FakeEngine(Status(code=UNAVAILABLE, message="not now", details=[detail]))
    async with served(engine, in_flight_batches=1) as poster:
        assert numbers(await poster.post([chain(1, 2)])) == (2, 0, 0, 0)


async def test_repeated_import_gets_an_idempotent_replay_for_every_transfer() -> None:
    engine = FakeEngine()
    chains = [chain(number, 3) for number in range(1, 50)]
    async with served(engine, batch_transfers=10) as poster:
        assert numbers(await poster.post(chains)) == (147, 0, 0, 0)
    async with served(engine, batch_transfers=7) as poster:
        assert numbers(await poster.post(chains)) == (0, 147, 0, 0)


async def test_import_summary_counts_a_refused_transfer_and_records_its_reason() -> None:
    async with served(FakeEngine()) as poster:
        tally = await poster.post([chain(0xFF), chain(1)])
    assert numbers(tally) == (1, 0, 1, 0)
    assert [outcome for _, outcome in tally.refusals] == ["DEBIT_ACCOUNT_FROZEN"]


async def test_non_retryable_fault_stops_the_import() -> None:
    async with served(FakeEngine(fault_to_status(invalid(Reason.REQUEST_INVALID, "the amount is zero")))) as poster:
        with pytest.raises(EngineStopped, match="the amount is zero") as stopped:
            await poster.post([chain(1)])
    assert stopped.value.code == ExitCode.REFUSED


async def test_import_stops_after_the_retry_timeout_and_says_it_is_resumable() -> None:
    engine = FakeEngine(*[grpc.StatusCode.UNAVAILABLE] * 50)
    async with served(engine, retry_timeout_s=0.0) as poster:
        with pytest.raises(EngineStopped, match="it resumes") as stopped:
            await poster.post([chain(1)])
    assert stopped.value.code == ExitCode.UNREACHABLE


async def test_import_awaits_the_progress_callback_before_sending_the_next_batch() -> None:
    engine, asked = FakeEngine(), list[int]()

    async def look() -> None:
        await asyncio.sleep(0.02)
        asked.append(len(engine.attempts))

    async with served(engine, in_flight_batches=1, batch_transfers=1) as poster:
        poster._progress = lambda _: look()
        await poster.post([chain(1), chain(2), chain(3)])
    assert asked == [1, 2, 3]


async def test_import_sets_the_linked_flag_on_every_leg_of_a_transaction_except_the_last() -> None:
    engine = FakeEngine()
    async with served(engine) as poster:
        await poster.post([chain(1, 3)])
    assert [record[FLAGS_AT] for record in engine.posted.values()] == [1, 1, 0]


async def test_a_batch_above_the_message_size_limit_is_not_retried() -> None:
    server = grpc.aio.server(options=[("grpc.max_receive_message_length", 16)])
    add_PostingServiceServicer_to_server(FakeEngine(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with connect(f"127.0.0.1:{port}") as endpoints:
            poster = ChainPoster(endpoints, {"USD": 1}, PostingPace(retry_timeout_s=1), lambda _: None)
            with pytest.raises(EngineStopped, match="too large for gRPC") as stopped:
                await poster.post([chain(1)])
    finally:
        await server.stop(None)
    assert (stopped.value.code, poster.tally.unknown) == (ExitCode.REFUSED, 0)
