"""The router's AdminService: cluster-wide status and settings, and leadership and membership changes of a group."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from engine.config import LimitsConfig
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.group_client import GroupClient
from engine.rpc.process.process import installed_version
from engine.rpc.security.callers import get_caller_identity
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1.day_report_pb2 import ReportDayRequest
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest
from router.cluster_status import ClusterStatusReader
from router.directory import ClusterDirectory
from router.fan_out import ADMIN_METHOD_PREFIX, CallerContext
from router.request_context import Handler, ServerContext, caller_metadata, parse_request, request_deadline_s
from router.settings import ClusterSettingsHandlers

M = TypeVar("M", bound=Message)
GroupCommand = messages.TransferLeadershipRequest | messages.ChangeReplicasRequest
VERSION: Final = installed_version()
"""The running version. It is read once, because an upgrade changes the installed version while this process runs."""


class AdminHandlers:
    """Serves every AdminService method except SplitAccount and MergeAccount."""

    def __init__(self, directory: ClusterDirectory, limits: LimitsConfig) -> None:
        """Create the handlers for the groups in `directory`."""
        self._directory, self._limits = directory, limits
        self._status_reader = ClusterStatusReader(
            directory.clients, directory.replicas, self._group_client, directory.source_group
        )

    def handlers(self) -> dict[str, Handler]:
        """Return the request handlers by RPC name."""
        status_reader, directory = self._status_reader, self._directory
        settings = ClusterSettingsHandlers(status_reader, directory.config, lambda: directory.replicas.newest_placement)
        return {
            "DescribeCluster": self._wrap_handler(messages.DescribeClusterRequest, self._describe),
            "ListOpen": self._wrap_handler(messages.ListOpenRequest, status_reader.list_open),
            "Audit": self._wrap_handler(messages.AuditRequest, status_reader.audit),
            "ReportHeat": self._wrap_handler(messages.ReportHeatRequest, status_reader.report_heat),
            "TransferLeadership": partial(self._forward, "TransferLeadership", messages.TransferLeadershipRequest),
            "ChangeReplicas": partial(self._forward, "ChangeReplicas", messages.ChangeReplicasRequest),
            "AddLedger": self._wrap_handler(messages.AddLedgerRequest, settings.add_ledger),
            "RenameLedger": self._wrap_handler(messages.RenameLedgerRequest, settings.rename_ledger),
            "ReadDays": self._wrap_handler(messages.ReadDaysRequest, settings.read_days),
            "CloseDay": self._wrap_handler(messages.CloseDayRequest, settings.close_day),
            "ReportDay": self._wrap_handler(ReportDayRequest, status_reader.report_day),
            "SumEntries": self._wrap_handler(SumEntriesRequest, status_reader.sum_entries),
            "ChangeCalendar": self._wrap_handler(messages.ChangeCalendarRequest, settings.change_calendar),
            "ReadSettings": self._wrap_handler(messages.ReadSettingsRequest, settings.read),
            "ChangeRoles": partial(self._change_roles, settings),
        }

    async def _describe(
        self, request: messages.DescribeClusterRequest, caller: CallerContext
    ) -> messages.DescribeClusterResponse:
        description = await self._status_reader.describe(request, caller)
        description.router_version = VERSION
        return description

    async def _change_roles(self, settings: ClusterSettingsHandlers, request: bytes, context: ServerContext) -> bytes:
        """Change the roles in all groups, and refresh this router's copy so that the change applies immediately."""
        parsed_request = parse_request(messages.ChangeRolesRequest, request)
        response = await settings.change_roles(parsed_request, self._caller(context), get_caller_identity(context))
        await self._directory.refresh()
        return response.SerializeToString()

    async def _forward(self, rpc: str, query_type: type[GroupCommand], request: bytes, context: ServerContext) -> bytes:
        """Forward a request to the leader of the group that it names."""
        client, caller = self._group_client(parse_request(query_type, request).group), self._caller(context)
        return await client.call(ADMIN_METHOD_PREFIX + rpc, request, caller.deadline_s, caller.metadata)

    def _wrap_handler(self, request_type: type[M], serve: Callable[[M, CallerContext], Awaitable[Any]]) -> Handler:
        async def handle(request: bytes, context: ServerContext) -> bytes:
            response: Message = await serve(parse_request(request_type, request), self._caller(context))
            return response.SerializeToString()

        return handle

    def _caller(self, context: ServerContext) -> CallerContext:
        return CallerContext(
            request_deadline_s(context, self._limits.read_deadline_ms_default), caller_metadata(context)
        )

    def _group_client(self, group: int) -> GroupClient:
        groups = sorted({*self._directory.clients, *self._directory.placement.groups})
        if group not in groups:  # A group that is only missing from cluster.yml gets a retryable error below.
            message = f"there is no group {group}: the cluster's groups are {', '.join(map(str, groups))}"
            raise CallFailed(faults.invalid(Reason.GROUP_UNKNOWN, message, field="group"))
        return self._directory.client(group)
