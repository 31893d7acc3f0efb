"""Lets a node serve the payments of its own group, without a router."""

from collections.abc import Awaitable, Callable, Sequence

import numpy as np

from engine.access.callers import denied_transfers
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.messages.batch import Batch, find_item_faults
from engine.messages.moved_amounts import start_moved_amounts
from engine.messages.responses import BatchResponse
from engine.messages.row_results import PostedRows, Rows
from engine.messages.texts import packed_texts
from engine.rpc.faults import (
    INTERNAL_ERROR,
    CallFailed,
    Fault,
    Reason,
    deadline_passed,
    fault_from_status,
    with_item_index,
)
from engine.rpc.grpc.server import Context
from engine.rpc.tcp_transport.frames import READ_PAYMENTS
from engine.service.callers import build_router_fault
from engine.service.payments.log_writer import PaymentLogWriter
from engine.service.payments.state_reader import PaymentStateReader
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse

type PostPlanned = Callable[[bytes, Context, float, int], Awaitable[bytes]]
"""A handler of PostTransfers that also takes a deadline and plan flags."""


class OwnGroup:
    """The payment log of a replica's group. Implements `PaymentCluster`. Use it only on the event loop."""

    def __init__(self, replica: Replica, statements: StatementReader, post_transfers: PostPlanned) -> None:
        self._post_transfers = post_transfers
        self._replica, self.writer = replica, PaymentLogWriter(replica)
        self.reader = PaymentStateReader(replica, statements, self.writer)

    async def find_only_group(self, deadline_s: float) -> int | None:
        """Return this group if it owns every account."""
        return self._replica.settings().only_group

    async def run_at_owner[T](self, account: bytes, work: Callable[[int], Awaitable[T]], deadline_s: float) -> T:
        """Call `work` with this group, which must own the account's slot."""
        try:
            return await work(self._replica.identity.group)
        except CallFailed as error:
            if error.fault.reason == Reason.PLACEMENT_STALE:
                raise CallFailed(build_router_fault(self._replica, Reason.PLACEMENT_STALE)) from None
            raise

    async def send(self, group: int, method: str, operations: bytes, deadline_s: float) -> bytes:
        """Serve operations that are meant for this group."""
        if group != self._replica.identity.group:
            raise CallFailed(build_router_fault(self._replica))
        return await (self.reader if method == READ_PAYMENTS else self.writer).serve(operations, deadline_s)

    async def post(self, rows: Rows, attempt: int, deadline_s: float, context: Context) -> PostedRows:
        """Post rows with this node's handler of PostTransfers."""
        request = PostTransfersRequest(packed=rows.packed, attempt=attempt, texts=packed_texts(rows.texts))
        data = await self._post_transfers(request.SerializeToString(), context, deadline_s, rows.plan_flags)
        response = PostTransfersResponse.FromString(data)
        faults = [
            with_item_index(fault_from_status(item.status) or INTERNAL_ERROR, item.index) for item in response.faults
        ]
        results = np.frombuffer(response.packed_results, RESULT_DTYPE)
        moved = np.frombuffer(response.packed_moved, np.uint64).reshape(-1, 2)
        if not len(moved):
            moved, _ = start_moved_amounts(rows.to_batch().words, results, None)
        return BatchResponse(results, faults, [(item.group, item.log_index) for item in response.log_indexes]), moved

    async def claim(self, rows: Rows, deadline_s: float, context: Context) -> bool:
        """Claim nothing, because the only group sees every id. With several groups, only a router can claim ids."""
        if self._replica.settings().only_group is None:
            raise CallFailed(build_router_fault(self._replica))
        return True

    def build_timeout_fault(self, group: int) -> Fault:
        """Return the fault of an operation that has run out of time."""
        return deadline_passed("the deadline passed before the payment was planned; retry with a longer deadline")

    async def find_faults(self, batch: Batch, context: Context, deadline_s: float) -> list[Fault]:
        """Return the faults of the transfers that are invalid, or that a caller may not post."""
        return find_item_faults(batch.words, batch.faults) or denied_transfers(context, batch.words)

    def list_groups_with_overdue_plans(self) -> Sequence[int]:
        """Return this group if it is the only one and has overdue plans. Otherwise only a router can post them."""
        replica, settings = self._replica, self._replica.machine.ledger_state.settings
        is_responsible = replica.is_leader and settings is not None and settings.only_group is not None
        is_due = is_responsible and replica.identity.config.standby is None
        return (
            [replica.identity.group] if is_due and replica.machine.store.payments.list_overdue(replica.now_ns()) else []
        )
