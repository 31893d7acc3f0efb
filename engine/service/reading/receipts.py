"""Serves a batch of GetTransferBalances requests in a cluster's only group, with one lookup and one balance read."""

import struct
from collections.abc import Callable, Coroutine
from typing import Any, Final

import numpy as np
from google.protobuf.message import DecodeError

from engine.core.code_sets import is_one_of
from engine.core.formats.records import CALLER_TRANSFER_KINDS, CREDIT, DEBIT, ID, RECORD_DTYPE, TIMESTAMP, Words
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.rpc.faults import CallFailed, unreadable
from engine.rpc.message_codec import ids_to_words
from engine.rpc.reads.queue import DivideBatch, Read
from engine.rpc.security.callers import may_read_all_ledgers
from engine.rpc.transfer_balances import check_balances_request
from engine.service.reading.account_batches import BATCH_IDS_MAX
from engine.service.reading.accounts import require_ids
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.batches import run_shared_job
from engine.service.reading.past_balances import PointState, read_past_balances
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.storage.transfer_lookup import look_up_ids
from engine.storage.views.past_totals import BalancePoints
from postingengine.v1.posting_service_pb2 import GetTransferBalancesRequest

_TRANSFER_KINDS: Final = tuple(sorted(CALLER_TRANSFER_KINDS))
_pack_balances: Final = struct.Struct("<5sQcQ3sQcQ").pack
_DEBIT_START, _CREDIT_START, _HIGH_TAG = b"\x0a\x28\x0a\x12\x09", b"\x12\x12\x09", b"\x11"
"""The protobuf tags and sizes that precede the words of one entry of `GetTransferBalancesResponse.balances`."""


async def serve_receipts(
    replica: Replica,
    statements: StatementReader,
    read_alone: Callable[[GetTransferBalancesRequest, Read], Coroutine[Any, Any, bytes]],
    reads: list[Read],
) -> None:
    """Finish the reads whose transfers took effect and whose balances are available without waiting.

    These values never change, so they need no leadership confirmation. Any other read continues with `read_alone`,
    which may wait, checks ledger roles, and explains why a transfer has no balances.
    """
    batch, ids = list[tuple[Read, GetTransferBalancesRequest, int, int]](), list[bytes]()
    for read in reads:
        try:
            request = GetTransferBalancesRequest.FromString(read.request)
            check_balances_request(request)
            require_ids(own_ids := request.ids[:])
        except DecodeError:
            read.finish(unreadable(GetTransferBalancesRequest.DESCRIPTOR.name))
        except CallFailed as error:
            read.finish(error.fault)
        else:
            if may_read_all_ledgers(read.context):
                batch.append((read, request, len(ids), len(ids) + len(own_ids)))
                ids += own_ids
            else:
                read.continue_with(read_alone(request, read))
    if len(ids) > BATCH_IDS_MAX and len(batch) > 1:
        raise DivideBatch
    results = list[bytes]()
    for first in range(0, len(ids), BATCH_IDS_MAX):
        results += await _encode_balances(replica, statements, reads, ids_to_words(ids[first : first + BATCH_IDS_MAX]))
    for read, request, start, end in batch:
        if all(own_results := results[start:end]):
            read.finish(b"".join(own_results))
        else:
            read.continue_with(read_alone(request, read))


async def _encode_balances(replica: Replica, statements: StatementReader, reads: list[Read], ids: Words) -> list[bytes]:
    """Return the serialized balances after each transfer, or empty bytes if they are not readily available."""
    records = await run_shared_job(replica, reads, CURRENT_STATE, lambda: look_up_ids(replica.machine, ids))
    results, fields = [b""] * len(ids), records.rows.view(RECORD_DTYPE).reshape(-1)
    took_effect = (fields["outcome"] <= EFFECTIVE_OUTCOME_MAX) & is_one_of(fields["kind"], _TRANSFER_KINDS)
    rows = records.rows[took_effect]
    if not len(rows):
        return results
    accounts = np.ascontiguousarray(rows[:, DEBIT : CREDIT + 2]).reshape(-1, 2)
    points = BalancePoints(accounts, rows[:, TIMESTAMP].repeat(2), rows[:, ID : ID + 2].repeat(2, axis=0))
    deadline_s = max([read.deadline_s for read in reads])
    past = await read_past_balances(replica, statements, points, deadline_s, may_wait=False)
    is_known = (past.states == PointState.FOUND.value) & ~past.is_bucket
    is_complete = is_known[::2] & is_known[1::2]
    items, balances = (
        records.items[took_effect][is_complete].tolist(),
        past.balances.reshape(-1, 4)[is_complete].tolist(),
    )
    for item, (debit_low, debit_high, credit_low, credit_high) in zip(items, balances, strict=True):
        results[item] = _pack_balances(
            _DEBIT_START, debit_low, _HIGH_TAG, debit_high, _CREDIT_START, credit_low, _HIGH_TAG, credit_high
        )
    return results
