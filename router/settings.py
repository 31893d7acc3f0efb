"""Reads and changes the settings that every group logs: ledgers, roles and business days."""

from collections.abc import Callable
from itertools import product
from typing import Final, TypeVar

from google.protobuf.message import Message

from engine.config import ClusterConfig
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.rpc.faults import CallFailed, Fault, Reason, overloaded
from engine.rpc.group_client import by_epoch
from engine.rpc.security.callers import Asker
from engine.settings.days import DayChanges
from engine.settings.ledgers import CHANGE_LEDGERS, Ask, LedgerChanges
from engine.settings.roles import RoleChanges
from postingengine.v1 import admin_service_pb2 as messages
from router.cluster_status import Survey
from router.fan_out import A_PART_WILL_DO, ADMIN, WHILE_LED, Caller
from router.replicas import Placed

_JOINED: Final = overloaded("a group has just been added and must also receive this change; retry in 10 s")


M = TypeVar("M", bound=Message)


class LoggedSettings:
    """Applies settings requests to all groups. Routers use it, and so does the command line if no router responds."""

    def __init__(self, survey: Survey, config: ClusterConfig, placed: Callable[[], Placed]) -> None:
        """Create the handlers.

        `placed` returns the groups known to own accounts, some of which `config` may not list.
        """
        self._survey, self._config, self._placed = survey, config, placed

    async def add_ledger(self, request: messages.AddLedgerRequest, caller: Caller) -> messages.AddLedgerResponse:
        """Add a ledger in every group."""
        return await LedgerChanges(*self._changing(caller), request.changed_by).add(request)

    async def rename_ledger(
        self, request: messages.RenameLedgerRequest, caller: Caller
    ) -> messages.RenameLedgerResponse:
        """Rename a ledger in every group."""
        return await LedgerChanges(*self._changing(caller), request.changed_by).rename(request)

    async def change_roles(
        self, request: messages.ChangeRolesRequest, caller: Caller, asker: Asker | None
    ) -> messages.ChangeRolesResponse:
        """Change roles in every group."""
        return await RoleChanges(*self._changing(caller), asker).change(request)

    async def read_days(self, _: messages.ReadDaysRequest, caller: Caller) -> messages.ReadDaysResponse:
        """Read the business days of every group."""
        return messages.ReadDaysResponse(days=await DayChanges(*self._changing(caller)).read())

    async def close_day(self, request: messages.CloseDayRequest, caller: Caller) -> messages.CloseDayResponse:
        """Close a business day in every group."""
        days = await DayChanges(*self._changing(caller), request.changed_by).close(request)
        return messages.CloseDayResponse(days=days)

    async def change_calendar(
        self, request: messages.ChangeCalendarRequest, caller: Caller
    ) -> messages.ChangeCalendarResponse:
        """Change the cutoff time of business days in every group."""
        days = await DayChanges(*self._changing(caller), request.changed_by).change_calendar(request)
        return messages.ChangeCalendarResponse(days=days)

    async def read(self, request: messages.ReadSettingsRequest, caller: Caller) -> messages.ReadSettingsResponse:
        """Return the settings from the first group that responds, because all groups have the same settings."""
        call_arguments = ADMIN + "ReadSettings", request.SerializeToString(), caller, WHILE_LED
        return messages.ReadSettingsResponse.FromString(
            await self._survey.groups.ask_any(self._groups(), *call_arguments)
        )

    async def ask_any(self, rpc: str, answer: type[M], request: Message, caller: Caller) -> M:
        """Send a change to one group at a time until a group responds, so that the change never runs twice
        concurrently.

        If every group is unreachable on the first quick pass, a second pass gives each group more time.
        """
        faults: list[Fault] = []
        for wait_policy, group in product((A_PART_WILL_DO, WHILE_LED), self._groups()):
            if wait_policy is WHILE_LED and any(fault.reason != Reason.GROUP_UNREACHABLE for fault in faults):
                break
            result = await self._survey.ask(group, ADMIN + rpc, request.SerializeToString(), caller, wait_policy)
            if isinstance(result, bytes):
                return answer.FromString(result)
            faults.append(result)
        raise CallFailed(faults[0])

    def _changing(self, caller: Caller) -> tuple[str, list[int], Ask]:
        """Return the cluster id, the groups and the send function that a settings change needs.

        Changes carry the placement epoch. A source group therefore rejects a change after a cutover, because the new
        group would miss it.
        """
        epoch = self._placed().epoch
        caller_with_epoch = caller._replace(metadata=(*caller.metadata, *by_epoch(epoch))) if epoch else caller

        async def send(group: int, request: ChangeLedgersRequest) -> ChangeLedgersResponse | Fault:
            request_caller = caller_with_epoch if request.change else caller
            result = await self._survey.ask(group, CHANGE_LEDGERS, request.SerializeToString(), request_caller)
            if isinstance(result, Fault):
                return _JOINED if result.reason == Reason.PLACEMENT_STALE else result
            return ChangeLedgersResponse.FromString(result)

        return self._config.cluster_id, self._groups(), send

    def _groups(self) -> list[int]:
        """Return all groups except one that is still being added, which inherits its source group's settings at the
        cutover.
        """
        placed = self._placed()
        configured = (section.group for section in self._config.groups if section.splits is None or not placed.epoch)
        return sorted({*placed.groups, *configured})
