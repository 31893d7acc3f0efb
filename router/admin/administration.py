"""The router's AdminService: cluster-wide status and settings, and leadership and membership changes of a group."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import grpc

from engine.access.callers import get_caller_identity
from engine.config import LimitsConfig
from engine.process.capacities import Capacity, build_capacity_messages
from engine.process.process import installed_version
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.groups.group_client import GroupClient
from postingengine.v1 import admin_service_pb2 as messages
from router.admin.cluster_status import ClusterStatusReader
from router.admin.replicas import add_private_cursors, now_s
from router.admin.settings import ClusterSettingsHandlers
from router.directory import ClusterDirectory
from router.reading.fan_out import ADMIN_METHOD_PREFIX, CallerContext
from router.request_context import (
    Handler,
    MessageHandler,
    ServerContext,
    build_handlers,
)

GroupCommand = messages.TransferLeadershipRequest | messages.ChangeReplicasRequest | messages.AcceptTimeRequest
VERSION: Final = installed_version()
"""The running version. It is read once, because an upgrade changes the installed version while this process runs."""


class AdminHandlers:
    """Serves every AdminService method except those of split accounts and proposals."""

    def __init__(
        self, directory: ClusterDirectory, limits: LimitsConfig, list_capacities: Callable[[], list[Capacity]] = list
    ) -> None:
        """Create the handlers for the groups in `directory`. `list_capacities` measures this router's resources."""
        self._directory, self._limits, self._list_capacities = directory, limits, list_capacities
        self._status_reader = ClusterStatusReader(
            directory.clients, directory.replicas, self._group_client, directory.source_group
        )
        self.settings = ClusterSettingsHandlers(
            self._status_reader, directory.config, lambda: directory.replicas.newest_placement
        )

    def handlers(self) -> dict[str, Handler]:
        """Return the request handlers by RPC name."""
        status_reader, settings = self._status_reader, self.settings
        by_name: dict[str, MessageHandler] = {
            "DescribeCluster": self._describe,
            "ListOpen": status_reader.list_open,
            "Audit": status_reader.audit,
            "ReportHeat": status_reader.report_heat,
            "TransferLeadership": partial(self._forward, "TransferLeadership"),
            "ChangeReplicas": partial(self._forward, "ChangeReplicas"),
            "AcceptTime": partial(self._forward, "AcceptTime"),
            "ReportDay": status_reader.report_day,
            "SumEntries": status_reader.sum_entries,
            **settings.get_settings_handlers(),
            "ReadSettings": settings.read,
        }
        return build_handlers(by_name, self._limits) | {"ChangeRoles": self._change_roles}

    async def _describe(
        self, request: messages.DescribeClusterRequest, caller: CallerContext
    ) -> messages.DescribeClusterResponse:
        description = await self._status_reader.describe(request, caller)
        for group in description.groups if request.HasField("private_suffix") else ():
            if group.omits_subscriptions:
                client, timeout_s = self._directory.client(group.group), max(0.0, caller.deadline_s - now_s()) / 2
                with suppress(grpc.aio.AioRpcError):  # The description then says that it omits subscriptions.
                    await add_private_cursors(description, client, client.leader, request.private_suffix, timeout_s)
        description.router_version = VERSION
        description.router_capacities.extend(build_capacity_messages(self._list_capacities()))
        return description

    async def _change_roles(self, request: bytes, context: ServerContext) -> bytes:
        """Change the roles in all groups, and refresh this router's copy so that the change applies immediately."""
        change = partial(self.settings.change_roles, asker=get_caller_identity(context))
        response = await build_handlers({"ChangeRoles": change}, self._limits)["ChangeRoles"](request, context)
        await self._directory.refresh()
        return response

    async def _forward(self, rpc: str, command: GroupCommand, caller: CallerContext) -> bytes:
        """Forward a request to the leader of the group that it names."""
        client, request = self._group_client(command.group), command.SerializeToString()
        return await client.call(ADMIN_METHOD_PREFIX + rpc, request, caller.deadline_s, caller.metadata)

    def _group_client(self, group: int) -> GroupClient:
        groups = sorted({*self._directory.clients, *self._directory.placement.groups})
        if group not in groups:  # A group that is only missing from cluster.yml gets a retryable error below.
            message = f"there is no group {group}: the cluster's groups are {', '.join(map(str, groups))}"
            raise CallFailed(faults.invalid(Reason.GROUP_UNKNOWN, message, field="group"))
        return self._directory.client(group)
