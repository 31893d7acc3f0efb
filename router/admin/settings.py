"""Reads and changes the settings that every group logs: ledgers, roles, business days and books."""

from collections.abc import Callable
from itertools import product
from typing import Final

from google.protobuf.message import Message

from engine.access.callers import CallerIdentity
from engine.config import ClusterConfig, requires_tls
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.rpc.faults import CallFailed, Fault, Reason, overloaded
from engine.settings.admin_methods import SettingsMethods
from engine.settings.ledgers import CHANGE_LEDGERS, SendSettingsRequest
from engine.settings.roles import RoleChanges
from postingengine.v1 import admin_service_pb2 as messages
from router.admin.cluster_status import ClusterStatusReader
from router.admin.replicas import PlacementSummary
from router.reading.fan_out import ADMIN_METHOD_PREFIX, ALLOW_PARTIAL, WAIT_WHILE_LED, CallerContext, result_or_fault

_GROUP_JUST_ADDED: Final = overloaded("a group has just been added and must also receive this change; retry in 10 s")


class ClusterSettingsHandlers(SettingsMethods[CallerContext]):
    """Applies settings requests to all groups. Routers use it, and so does the command line if no router responds."""

    def __init__(
        self, status_reader: ClusterStatusReader, config: ClusterConfig, get_placement: Callable[[], PlacementSummary]
    ) -> None:
        """Create the handlers.

        `get_placement` returns the groups known to own accounts, some of which `config` may not list.
        """
        self._fan_out, self._config, self._placed = status_reader.fan_out, config, get_placement

    async def change_roles(
        self, request: messages.ChangeRolesRequest, caller: CallerContext, asker: CallerIdentity | None
    ) -> messages.ChangeRolesResponse:
        """Change roles in every group."""
        changes = RoleChanges(*self.build_change_arguments(caller), asker)
        return await changes.change(request, can_enforce=requires_tls(self._config))

    async def read(self, request: messages.ReadSettingsRequest, caller: CallerContext) -> messages.ReadSettingsResponse:
        """Return the settings from the first group that responds, because all groups have the same settings."""
        method, data = ADMIN_METHOD_PREFIX + "ReadSettings", request.SerializeToString()
        response = await self._fan_out.call_any_group(self._groups(), method, data, caller, WAIT_WHILE_LED)
        return messages.ReadSettingsResponse.FromString(response)

    async def send_to_one_group[M: Message](
        self, rpc: str, response_type: type[M], request: Message, caller: CallerContext
    ) -> M:
        """Send a change to one group at a time until a group responds, so that the change never runs twice
        concurrently.

        If every group is unreachable on the first quick pass, a second pass gives each group more time.
        """
        method, data, faults = ADMIN_METHOD_PREFIX + rpc, request.SerializeToString(), list[Fault]()
        for wait_policy, group in product((ALLOW_PARTIAL, WAIT_WHILE_LED), self._groups()):
            if wait_policy is WAIT_WHILE_LED and any(fault.reason != Reason.GROUP_UNREACHABLE for fault in faults):
                break
            result = await result_or_fault(self._fan_out.call_leader(group, method, data, caller, wait_policy))
            if isinstance(result, bytes):
                return response_type.FromString(result)
            faults.append(result)
        raise CallFailed(faults[0])

    def build_change_arguments(self, caller: CallerContext) -> tuple[str, list[int], SendSettingsRequest]:
        """Return the cluster id, the groups and the send function that a settings change needs.

        Changes carry the placement epoch, which is the version of the assignment of accounts to groups. A group that
        has since handed accounts to a new group therefore rejects the change, because the new group would miss it.
        """
        epoch = self._placed().epoch
        caller_with_epoch = caller.with_placement_epoch(epoch) if epoch else caller

        async def send(group: int, request: ChangeLedgersRequest) -> ChangeLedgersResponse | Fault:
            data, sender = request.SerializeToString(), caller_with_epoch if request.change else caller
            result = await result_or_fault(
                self._fan_out.call_leader(group, CHANGE_LEDGERS, data, sender, WAIT_WHILE_LED)
            )
            if isinstance(result, Fault):
                return _GROUP_JUST_ADDED if result.reason == Reason.PLACEMENT_STALE else result
            return ChangeLedgersResponse.FromString(result)

        return self._config.cluster_id, self._groups(), send

    def _groups(self) -> list[int]:
        """Return the groups that must log a settings change.

        A group that is still being added is left out, because it inherits its source group's settings when it takes
        over its accounts.
        """
        placement = self._placed()
        configured_groups = (
            section.group for section in self._config.groups if section.splits is None or not placement.epoch
        )
        return sorted({*placement.groups, *configured_groups})
