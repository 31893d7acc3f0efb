"""The steps that a replica's batch handlers share: parsing the requests, and running one job for all of them."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from engine.rpc.faults import CallFailed, unreadable
from engine.rpc.groups.group_client import SNAPSHOT_TIME_KEY
from engine.rpc.read_batches.queue import BatchHandler, DivideBatch, Read, serve_batch
from engine.service.replica import Replica
from engine.storage.cold.cold_blocks import ChunksMissing
from postingengine.v1.types_pb2 import Consistency

SHARED_ATTEMPT_S_MAX: Final = 0.25
"""How long one search can delay the other searches of its batch, before each continues alone."""
_LINEARIZABLE: Final = Consistency(linearizable=Consistency.Linearizable()).SerializeToString()


def parse_batches[Request: Message](
    request_type: type[Request],
    check: Callable[[Request], object],
    serve: Callable[[list[Read], list[Request]], Awaitable[None]],
) -> BatchHandler:
    """Return a batch handler that passes the valid reads and their parsed requests to `serve`.

    `check` raises `CallFailed` for an invalid request. Each consistency gets its own call of `serve`, because a stale
    read must not wait for a quorum.
    """

    async def handle(reads: list[Read]) -> None:
        batches: dict[bytes, tuple[list[Read], list[Request]]] = {}
        for read in reads:
            try:
                request: Any = request_type.FromString(read.request)
                check(request)
            except DecodeError:
                read.finish(unreadable(request_type.DESCRIPTOR.name))
            except CallFailed as error:
                read.finish(error.fault)
            else:
                consistency = request.consistency.SerializeToString() or _LINEARIZABLE
                batch = batches.get(consistency) or batches.setdefault(consistency, ([], []))
                batch[0].append(read)
                batch[1].append(request)
        if len(batches) == 1:
            await serve(*batch)
        else:
            await asyncio.gather(*(serve_batch(handle, batch_reads) for batch_reads, _ in batches.values()))

    return handle


async def run_shared_job[T](
    replica: Replica, reads: Sequence[Read], consistency: Consistency, job: Callable[[], T]
) -> T:
    """Run a job of at most about a millisecond for several reads, as `Replica.read` does. Raises `CallFailed`.

    If the job needs cold storage, this raises `DivideBatch`, so that only the read concerned waits for the fetch.
    """

    def run() -> T:
        try:
            return job()
        except ChunksMissing:
            if len(reads) > 1:
                raise DivideBatch from None
            raise

    return await replica.read(consistency, max([read.deadline_s for read in reads]), run, is_short=True)


async def serve_together[T](
    batch: Sequence[tuple[Read, T]],
    read_together: Callable[[list[T], float], Awaitable[dict[int, bytes]]],
    read_alone: Callable[[T, float], Coroutine[Any, Any, bytes]],
) -> None:
    """Make one short attempt for all reads, and let each read that gets no response continue alone.

    Both functions receive a deadline. `read_together` returns responses by index. Its failure is not reported, because
    the cause may be any one of the reads.
    """
    now_s, responses = asyncio.get_running_loop().time(), dict[int, bytes]()
    remaining_s = min(read.deadline_s for read, _ in batch) - now_s
    with contextlib.suppress(CallFailed, ChunksMissing):
        until_s = now_s + min(SHARED_ATTEMPT_S_MAX, remaining_s / 4)
        responses = await read_together([query for _, query in batch], until_s)
    for index, (read, query) in enumerate(batch):
        if index in responses:
            read.finish(responses[index])
        else:
            read.continue_with(read_alone(query, read.deadline_s))


def get_snapshot_ns(read: Read) -> int:
    """Return the point in time at which a router wants the state, or 0. All reads of a batch have the same value."""
    return int(dict(read.metadata).get(SNAPSHOT_TIME_KEY, 0))
