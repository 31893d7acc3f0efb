"""Sends batches until their outcomes are known, retrying with the same ids after every fault."""

import asyncio
import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple

import grpc
import numpy as np
import numpy.typing as npt

from apps.bench.scheduler import Scheduler, Start
from bench.bulk import CALL_S_MAX
from engine.core.batch_io import RESULT_DTYPE
from engine.core.formats.records import Words
from engine.rpc.sockets import open_channel
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from postingengine.wire import POST_TRANSFERS, packed_request

RETRYABLE_CODES: Final = frozenset(
    {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.DEADLINE_EXCEEDED}
)
PAUSE_S: Final = 0.02
OUTCOME_S_MAX: Final = 60.0
"""Deadline for learning a batch's outcomes. Exceeding it invalidates the run."""

Outcomes = npt.NDArray[np.uint16]


class RetryingSender:
    """Posts packed batches to a router, and retries each until it has its outcomes."""

    def __init__(self, address: str) -> None:
        self._channel = open_channel(address)
        self._post: Any = self._channel.unary_unary(POST_TRANSFERS)

    async def close(self) -> None:
        """Close the channel."""
        await self._channel.close()

    async def post(self, packed: bytes) -> Outcomes:
        """Post packed records and return their outcomes. Raise RuntimeError if an outcome stays unknown too long."""
        until_s = time.monotonic() + OUTCOME_S_MAX
        attempt = 1
        while time.monotonic() < until_s:
            response = await self._try_post(packed, attempt)
            if response is not None and not response.faults:
                return np.frombuffer(response.packed_results, RESULT_DTYPE)["outcome"]
            attempt += 1
            await asyncio.sleep(PAUSE_S)
        raise RuntimeError(f"a batch has no outcome after {OUTCOME_S_MAX:g} s and {attempt - 1} attempts: {response}")

    async def _try_post(self, packed: bytes, attempt: int) -> PostTransfersResponse | None:
        try:
            data: bytes = await self._post(packed_request(packed, attempt), timeout=CALL_S_MAX)
        except grpc.aio.AioRpcError as error:
            if error.code() in RETRYABLE_CODES:
                return None
            raise
        return PostTransfersResponse.FromString(data)


class SliceResult(NamedTuple):
    """Transfer count, duration and outcomes from posting one series of batches."""

    rows: int
    seconds: float
    outcomes: list[Outcomes]
    """The outcomes of each batch, in order."""

    @property
    def per_s(self) -> float:
        """Transfers per second over this series of batches."""
        return self.rows / self.seconds


async def post_all(
    sender: RetryingSender, batches: Sequence[Words], *, in_flight: int, rate: float = 0.0
) -> SliceResult:
    """Send batches with `in_flight` concurrent calls, at `rate` transfers per second or at full speed if `rate`
    is 0.
    """
    # A paced load packs each batch when it is due, because packing all of them would stall concurrent workloads.
    packed_batches = [] if rate > 0 else [batch.tobytes() for batch in batches]
    outcomes: list[Outcomes] = [np.empty(0, np.uint16)] * len(batches)

    async def post(index: int, _: Start) -> None:
        outcomes[index] = await sender.post(packed_batches[index] if packed_batches else batches[index].tobytes())

    started_s = time.monotonic()
    due_times_s = accumulate((len(batch) / rate for batch in batches), initial=started_s) if rate > 0 else None
    await Scheduler(in_flight).run(range(len(batches)), post, due_times_s)
    return SliceResult(sum(map(len, batches)), time.monotonic() - started_s, outcomes)
