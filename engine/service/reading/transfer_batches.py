"""Serves a batch of GetTransfers requests with one leadership confirmation and one job."""

from functools import partial
from typing import Final

from engine.rpc.message_codec import ids_to_words
from engine.rpc.reads.queue import BatchHandler, DivideBatch, Read
from engine.service.reading.accounts import SHORT_IDS_MAX, require_ids
from engine.service.reading.batches import parse_batches, run_shared_job
from engine.service.reading.transfers import encode_results, encode_transfers, read_in_steps
from engine.service.replica import Replica
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse

BATCH_IDS_MAX: Final = 256
"""Maximum number of transfers in one job, so that the job delays payments by only about a millisecond."""


def build_transfers_handler(replica: Replica) -> BatchHandler:
    """Return the batch handler of GetTransfers."""
    return parse_batches(GetTransfersRequest, lambda request: require_ids(request.ids[:]), partial(_serve, replica))


async def _serve(replica: Replica, reads: list[Read], requests: list[GetTransfersRequest]) -> None:
    """Serve reads of one consistency. A read leaves the batch if it is large or must wait for an expiry."""
    batch, ids, consistency = list[tuple[Read, GetTransfersRequest, slice]](), list[bytes](), requests[0].consistency
    for read, request in zip(reads, requests, strict=True):
        if len(own_ids := request.ids[:]) > SHORT_IDS_MAX:
            read.continue_with(read_in_steps(replica, request, read.deadline_s))
        else:
            batch.append((read, request, slice(len(ids), len(ids) + len(own_ids))))
            ids += own_ids
    if len(ids) > BATCH_IDS_MAX:
        raise DivideBatch
    if not batch:
        return
    job = partial(encode_transfers, replica, ids_to_words(ids))
    transfers = await run_shared_job(replica, [read for read, _, _ in batch], consistency, job)
    read_at = GetTransfersResponse(read_at=[transfers.read_at]).SerializeToString()
    may_expire = transfers.may_expire_remotely if len(transfers.overdue) and not consistency.HasField("stale") else None
    for read, request, items in batch:
        if may_expire is not None and may_expire[items].any():
            read.continue_with(read_in_steps(replica, request, read.deadline_s))
        else:
            read.finish(encode_results(transfers.messages[items]) + read_at)
