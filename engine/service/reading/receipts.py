"""Serves a batch of GetTransferBalances requests in a cluster's only group, with one lookup and one balance read."""

import struct
from functools import partial
from itertools import chain, compress
from typing import Any, Final

from google.protobuf.message import DecodeError

from engine.access.callers import denied_read
from engine.core.formats.amount_arrays import subtract_amounts
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import CALLER_TRANSFER_KINDS
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.messages.message_codec import ids_to_words
from engine.reading.transfer_balances import Point, Receipts, check_balances_request, get_transfer_balances
from engine.rpc.faults import CallFailed, unreadable
from engine.rpc.read_batches.internal_reads import ReadRpc
from engine.rpc.read_batches.queue import DivideBatch, Read
from engine.service.reading.accounts import BATCH_IDS_MAX, require_ids
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.batches import run_shared_job
from engine.service.reading.finality import Attempt, ReadScope, read_final_accounts
from engine.service.reading.past_balances import compute_short_totals
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.storage.reading.transfer_lookup import look_up_ids
from engine.storage.views.queries.past_totals import BalancePoints
from postingengine.v1.posting_service_pb2 import GetTransferBalancesRequest, GetTransfersRequest, GetTransfersResponse

_ROW: Final = struct.Struct("<16s16s16s16s40xQI6xBxH2x")
"""A journal row's id, accounts, amount, time, ledger, kind and outcome."""
_ZERO_AMOUNT: Final = bytes(16)


async def serve_receipts(replica: Replica, statements: StatementReader, read_rpc: ReadRpc, reads: list[Read]) -> None:
    """Supply the reads' `Receipts` with the transfers that took effect, and with the balances that need no wait.

    These values never change, so they need no leadership confirmation. The lookup of any other transfer needs one.
    """
    ids_by_read, count = dict[Read, list[bytes]](), 0
    for read in reads:
        try:
            request = GetTransferBalancesRequest.FromString(read.request)
            check_balances_request(request)
            require_ids(ids := request.ids[:])
        except DecodeError:
            read.finish(unreadable(GetTransferBalancesRequest.DESCRIPTOR.name))
        except CallFailed as error:
            read.finish(error.fault)
        else:
            ids_by_read[read], count = ids, count + len(ids)
    if count > BATCH_IDS_MAX and len(ids_by_read) > 1:
        raise DivideBatch
    transfers = await _find_effective_transfers(replica, reads, [*chain.from_iterable(ids_by_read.values())])
    batch = dict[Read, Receipts]()
    for read, ids in ids_by_read.items():
        if not all(map(transfers.__contains__, ids)):
            read.continue_with(_respond_after_lookup(ids, read, read_rpc))
            continue
        receipts = batch[read] = Receipts(partial(denied_read, read.context))
        for transfer_id, debit, credit, amount, time_ns, ledger, kind, outcome in map(transfers.__getitem__, ids):
            receipts.add((transfer_id, debit, credit, ledger, kind), outcome, time_ns, has_moved=amount != _ZERO_AMOUNT)
    wanted = [(receipts, point) for receipts in batch.values() for point in receipts.balances]
    attempt = Attempt(CURRENT_STATE, max([read.deadline_s for read in reads]))
    for first in range(0, len(wanted), 2 * BATCH_IDS_MAX):
        await _supply_balances(replica, statements, wanted[first : first + 2 * BATCH_IDS_MAX], attempt)
    for read, receipts in batch.items():
        receipts.finish(read, read_rpc)


async def _find_effective_transfers(
    replica: Replica, reads: list[Read], ids: list[bytes]
) -> dict[bytes, tuple[Any, ...]]:
    """Return the fields of `_ROW` for the transfers that took effect, by id."""
    transfers = {}
    for first in range(0, len(ids), BATCH_IDS_MAX):
        job = partial(_read_rows, replica, ids[first : first + BATCH_IDS_MAX])
        for fields in _ROW.iter_unpack(await run_shared_job(replica, reads, CURRENT_STATE, job)):
            if fields[-1] <= EFFECTIVE_OUTCOME_MAX and fields[-2] in CALLER_TRANSFER_KINDS:
                transfers[fields[0]] = fields
    return transfers


def _read_rows(replica: Replica, ids: list[bytes]) -> bytes:
    return look_up_ids(replica.machine, ids_to_words(ids)).rows.tobytes()


async def _respond_after_lookup(ids: list[bytes], read: Read, read_rpc: ReadRpc) -> bytes:
    lookup = await read_rpc("GetTransfers", GetTransfersRequest(ids=ids), GetTransfersResponse, read.deadline_s)
    return await get_transfer_balances(lookup.transfers, read, read_rpc)


async def _supply_balances(
    replica: Replica, statements: StatementReader, wanted: list[tuple[Receipts, Point]], attempt: Attempt
) -> None:
    """Supply the balances that are final and need only short jobs. Raises `CallFailed`."""
    epoch = replica.placement_epoch
    accounts = await read_final_accounts(replica, [ReadScope(point[0], point[1]) for _, point in wanted], attempt)
    if accounts.waiting or not await statements.cover(accounts, attempt):
        return
    points = BalancePoints(accounts.ids, accounts.times_ns, ids_to_words([point[2] or NO_ID for _, point in wanted]))
    # A receipt ends a payment. If it gave way to the turn's record, its caller would be idle while the log syncs.
    totals, has_entry, is_computed = await compute_short_totals(statements, points, accounts.known, gives_way=False)
    if replica.placement_epoch != epoch:  # A cutover during the read may have hidden entries.
        return
    balances, is_known = subtract_amounts(totals[:, 2:], totals[:, :2]), is_computed & ~accounts.mask_split()
    results = zip(wanted, balances.tolist(), has_entry.tolist(), strict=True)
    for (receipts, point), balance, is_at_entry in compress(results, is_known.tolist()):
        receipts.accept(point, balance, has_entry=is_at_entry)
