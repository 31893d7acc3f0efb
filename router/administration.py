"""AdminService through the router: what it is asked of the whole cluster, and the handing over of a group."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from engine.config import LimitsConfig
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.group_client import GroupClient
from engine.rpc.process.process import installed_version
from engine.rpc.security.callers import asker_of
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1.day_report_pb2 import ReportDayRequest
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest
from router.cluster_status import Survey
from router.directory import Directory
from router.fan_out import ADMIN, Caller
from router.request_context import Handler, ServerContext, caller_of, deadline_of, parsed
from router.settings import LoggedSettings

M = TypeVar("M", bound=Message)
VERSION: Final = installed_version()
"""Read once: an upgrade changes what is installed, not what runs."""


class Administration:
    """All of AdminService but the splitting of accounts."""

    def __init__(self, directory: Directory, limits: LimitsConfig) -> None:
        """Ask the groups of `directory`."""
        self._directory, self._limits = directory, limits
        self._survey = Survey(directory.clients, directory.replicas, self._client_of, directory.source_of)

    def handlers(self) -> dict[str, Handler]:
        """Return the handlers by rpc name."""
        survey, directory = self._survey, self._directory
        settings = LoggedSettings(survey, directory.config, lambda: directory.replicas.placed)
        return {
            "DescribeCluster": self._handler(messages.DescribeClusterRequest, self._describe),
            "ListOpen": self._handler(messages.ListOpenRequest, survey.list_open),
            "Audit": self._handler(messages.AuditRequest, survey.audit),
            "ReportHeat": self._handler(messages.ReportHeatRequest, survey.report_heat),
            "TransferLeadership": self.transfer_leadership,
            "ChangeReplicas": self.change_replicas,
            "AddLedger": self._handler(messages.AddLedgerRequest, settings.add_ledger),
            "RenameLedger": self._handler(messages.RenameLedgerRequest, settings.rename_ledger),
            "ReadDays": self._handler(messages.ReadDaysRequest, settings.read_days),
            "CloseDay": self._handler(messages.CloseDayRequest, settings.close_day),
            "ReportDay": self._handler(ReportDayRequest, survey.report_day),
            "SumEntries": self._handler(SumEntriesRequest, survey.sum_entries),
            "ChangeCalendar": self._handler(messages.ChangeCalendarRequest, settings.change_calendar),
            "ReadSettings": self._handler(messages.ReadSettingsRequest, settings.read),
            "ChangeRoles": partial(self._change_roles, settings),
        }

    async def _describe(
        self, request: messages.DescribeClusterRequest, caller: Caller
    ) -> messages.DescribeClusterResponse:
        described = await self._survey.describe(request, caller)
        described.router_version = VERSION
        return described

    async def _change_roles(self, settings: LoggedSettings, request: bytes, context: ServerContext) -> bytes:
        """Change roles, and go by them from now on."""
        asked = parsed(messages.ChangeRolesRequest, request)
        changed = await settings.change_roles(asked, self._caller(context), asker_of(context))
        await self._directory.refresh()
        return changed.SerializeToString()

    async def transfer_leadership(self, request: bytes, context: ServerContext) -> bytes:
        """Ask the group's leader to hand over."""
        group = parsed(messages.TransferLeadershipRequest, request).group
        client, caller = self._client_of(group), self._caller(context)
        return await client.call(ADMIN + "TransferLeadership", request, caller.deadline_s, caller.metadata)

    async def change_replicas(self, request: bytes, context: ServerContext) -> bytes:
        """Ask the group's leader for the next step."""
        client, caller = self._client_of(parsed(messages.ChangeReplicasRequest, request).group), self._caller(context)
        return await client.call(ADMIN + "ChangeReplicas", request, caller.deadline_s, caller.metadata)

    def _handler(self, kind: type[M], answer: Callable[[M, Caller], Awaitable[Any]]) -> Handler:
        async def handle(request: bytes, context: ServerContext) -> bytes:
            answered: Message = await answer(parsed(kind, request), self._caller(context))
            return answered.SerializeToString()

        return handle

    def _caller(self, context: ServerContext) -> Caller:
        return Caller(deadline_of(context, self._limits.read_deadline_ms_default), caller_of(context))

    def _client_of(self, group: int) -> GroupClient:
        groups = sorted({*self._directory.clients, *self._directory.placement.groups})
        if group not in groups:  # else the router's file may be too old, and asking again later may help
            message = f"there is no group {group}: the cluster's groups are {', '.join(map(str, groups))}"
            raise CallFailed(faults.invalid(Reason.GROUP_UNKNOWN, message, field="group"))
        return self._directory.client(group)
