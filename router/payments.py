"""Connects the logic of whole payments (`engine.payments`) to the groups behind a router."""

from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from engine.core.placement import compute_account_slot
from engine.messages.batch import Batch
from engine.messages.row_results import PostedRows, Rows
from engine.peer.v1.peer_service_pb2 import ReadPaymentsRequest, ReadPaymentsResponse
from engine.process.capacities import OVERDUE_PLANS_RESOURCE
from engine.rpc.faults import Fault
from engine.rpc.grpc.server import Context
from router.directory import ClusterDirectory
from router.post_handlers import PostHandlers
from router.request_context import ServerContext


class RoutedGroups:
    """The groups of a router's cluster. Implements `PaymentCluster`. Its methods raise `CallFailed`."""

    def __init__(self, directory: ClusterDirectory, posting: PostHandlers) -> None:
        self._directory, self._posting = directory, posting

    async def find_only_group(self, deadline_s: float) -> int | None:
        """Return the group that owns every account, or None if there are several groups."""
        await self._directory.wait_until_loaded(deadline_s)
        return self._directory.placement.single_group

    async def run_at_owner[T](self, account: bytes, work: Callable[[int], Awaitable[T]], deadline_s: float) -> T:
        """Call `work` with the group that owns an account's slot, and again if that slot has moved."""
        return await self._directory.run_with_placement(lambda: work(self._find_owner(account)), deadline_s)

    def _find_owner(self, account: bytes) -> int:
        placement = self._directory.placement
        if placement.single_group is not None:
            return placement.single_group
        return int(
            placement.group_of_slot[compute_account_slot(account, placement.hash_seed, placement.placement_hash)]
        )

    async def send(self, group: int, method: str, operations: bytes, deadline_s: float) -> bytes:
        """Send encoded operations to a group's leader. Both methods have messages with the same fields."""
        request = ReadPaymentsRequest(cluster_id=self._directory.config.cluster_id, group=group, operations=operations)
        response = await self._directory.client(group).call(method, request.SerializeToString(), deadline_s)
        return ReadPaymentsResponse.FromString(response).results

    async def post(self, rows: Rows, attempt: int, deadline_s: float, context: Context) -> PostedRows:
        """Post rows together with those of concurrent calls."""
        return await self._posting.gatherer.post_rows(rows, attempt, deadline_s, cast(ServerContext, context))

    async def claim(self, rows: Rows, deadline_s: float, context: Context) -> bool:
        """Claim the ids of a chain if the cluster needs claims, and return whether the chain holds them all."""
        return await self._posting.pipeline.claim_only(rows.to_batch(), deadline_s, cast(ServerContext, context))

    def build_timeout_fault(self, group: int) -> Fault:
        """Return the fault of a request to a group that has run out of time."""
        return self._directory.client(group).build_timeout_fault()

    async def find_faults(self, batch: Batch, context: Context, deadline_s: float) -> list[Fault]:
        """Return the faults of the transfers that are invalid, or that a caller may not post."""
        return await self._posting.find_faults(batch, cast(ServerContext, context), deadline_s)

    def list_groups_with_overdue_plans(self) -> Sequence[int]:
        """Return the groups of which a replica has reported overdue plans, which costs a healthy cluster no request."""
        groups = self._directory.clients if self._directory.config.standby is None else ()
        return [group for group in groups if self._directory.reports_resource(group, OVERDUE_PLANS_RESOURCE)]
