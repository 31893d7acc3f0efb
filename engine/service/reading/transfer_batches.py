"""Serves a batch of GetTransfers requests with one leadership confirmation and one job."""

from functools import partial
from typing import Final

from engine.rpc.group_client import ROUTER_CALLER
from engine.rpc.message_codec import ids_to_words
from engine.rpc.reads.queue import BatchHandler, DivideBatch, Read
from engine.service.reading.accounts import SHORT_IDS_MAX, require_ids
from engine.service.reading.batches import parse_batches, run_shared_job
from engine.service.reading.transfers import encode_ignoring_locks, encode_results, encode_transfers, read_in_steps
from engine.service.replica import Replica
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse

BATCH_IDS_MAX: Final = 256
"""Maximum number of transfers in one job, so that the job delays payments by only about a millisecond."""


def build_transfers_handler(replica: Replica) -> BatchHandler:
    """Return the batch handler of GetTransfers."""
    return parse_batches(GetTransfersRequest, lambda request: require_ids(request.ids[:]), partial(_serve, replica))


async def _serve(replica: Replica, reads: list[Read], requests: list[GetTransfersRequest]) -> None:
    """Serve reads of one consistency. A read leaves the batch if it is large or must wait for another group."""
    batch, ids, consistency = list[tuple[Read, GetTransfersRequest, slice]](), list[bytes](), requests[0].consistency
    encode = encode_ignoring_locks if ROUTER_CALLER in reads[0].metadata else encode_transfers
    for read, request in zip(reads, requests, strict=True):
        if len(own_ids := request.ids[:]) > SHORT_IDS_MAX:
            read.continue_with(read_in_steps(replica, request, read.deadline_s, encode))
        else:
            batch.append((read, request, slice(len(ids), len(ids) + len(own_ids))))
            ids += own_ids
    if len(ids) > BATCH_IDS_MAX:
        raise DivideBatch
    if not batch:
        return
    job = partial(encode, replica, ids_to_words(ids))
    transfers = await run_shared_job(replica, [read for read, _, _ in batch], consistency, job)
    read_at = GetTransfersResponse(read_at=[transfers.read_at]).SerializeToString()
    must_wait = None
    if transfers.may_be_outdated and not consistency.HasField("stale"):
        must_wait = transfers.may_expire_remotely & bool(len(transfers.overdue))
        must_wait[list(transfers.locks)] = True
    for read, request, items in batch:
        if must_wait is not None and must_wait[items].any():
            read.continue_with(read_in_steps(replica, request, read.deadline_s, encode))
        else:
            read.finish(encode_results(transfers.messages[items]) + read_at)
