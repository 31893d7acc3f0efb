"""Connects each read method of a replica to its queue and its batch handler."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from google.protobuf.message import Message

from engine.rpc.group_client import SNAPSHOT_TIME_KEY
from engine.rpc.grpc.server import Context, deadline_s, with_message_parsing
from engine.rpc.reads.queue import LOOKUPS, PAGES, SCANS, BatchHandler, QueueLimits, ReadQueue, serve_each
from engine.rpc.tcp_transport.frames import Metadata
from engine.service.api.callers import parse_request_metadata
from engine.service.reading.account_batches import AccountBatchReader
from engine.service.reading.chains import get_chain
from engine.service.reading.history import get_history
from engine.service.reading.list_batches import ListBatchReader
from engine.service.reading.search import list_accounts
from engine.service.reading.statement_batches import BalanceBatchReader, StatementBatchReader
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfer_batches import build_transfers_handler
from engine.service.replica import Replica
from postingengine.v1 import finding_pb2
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.history_pb2 import GetTransferHistoryRequest


def build_read_queues(replica: Replica, statements: StatementReader) -> dict[str, ReadQueue]:
    """Return the queues of the reads that one group can serve, by RPC name."""
    timeout_s = replica.identity.config.limits.read_deadline_ms_default / 1000

    def queue(handler: BatchHandler, limits: QueueLimits) -> ReadQueue:
        return ReadQueue(handler, limits, timeout_s, _select_metadata)

    def queue_each(
        request_type: type[Message], read: Callable[..., Awaitable[Message]], *, has_snapshot: bool = False
    ) -> ReadQueue:
        def call(request: Any, context: Context) -> Awaitable[Message]:
            snapshot = (parse_request_metadata(context).snapshot_ns,) if has_snapshot else ()
            return read(request, deadline_s(context, timeout_s), *snapshot)

        return queue(serve_each(with_message_parsing(call, request_type)), SCANS)

    return {
        "GetTransfers": queue(build_transfers_handler(replica), LOOKUPS),
        "GetAccounts": queue(AccountBatchReader(replica).handler, LOOKUPS),
        "GetChain": queue_each(api.GetChainRequest, partial(get_chain, replica)),
        "GetTransferHistory": queue_each(GetTransferHistoryRequest, partial(get_history, replica, statements)),
        "ListAccounts": queue_each(
            finding_pb2.ListAccountsRequest, partial(list_accounts, replica, statements), has_snapshot=True
        ),
        "ListEntries": queue(StatementBatchReader(replica, statements).handler, PAGES),
        "GetBalanceAt": queue(BalanceBatchReader(replica, statements).handler, PAGES),
        "ListTransfers": queue(ListBatchReader(replica, statements).handler, PAGES),
    }


def _select_metadata(context: Context) -> Metadata:
    snapshot_ns = parse_request_metadata(context).snapshot_ns
    return ((SNAPSHOT_TIME_KEY, str(snapshot_ns)),) if snapshot_ns else ()
