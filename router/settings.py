"""The settings that every group's log has: read, and changed where that is safe."""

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

_JOINED: Final = overloaded("a group has just been added, and must hear of this too: ask again in 10 s")


M = TypeVar("M", bound=Message)


class LoggedSettings:
    """What is asked of the settings of a whole cluster; in routers, and where none answers."""

    def __init__(self, survey: Survey, config: ClusterConfig, placed: Callable[[], Placed]) -> None:
        """placed: the groups that have accounts, as far as they are known; the file may lack some."""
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
        """Change when business days end in every group."""
        days = await DayChanges(*self._changing(caller), request.changed_by).change_calendar(request)
        return messages.ChangeCalendarResponse(days=days)

    async def read(self, request: messages.ReadSettingsRequest, caller: Caller) -> messages.ReadSettingsResponse:
        """Ask whichever group answers: they agree."""
        asked = ADMIN + "ReadSettings", request.SerializeToString(), caller, WHILE_LED
        return messages.ReadSettingsResponse.FromString(await self._survey.groups.ask_any(self._groups(), *asked))

    async def ask_any(self, rpc: str, answer: type[M], request: Message, caller: Caller) -> M:
        """Have one group after another make a change, never two at once, until one answers; where none shows soon that
        it is led, each has more time."""
        faults: list[Fault] = []
        for patience, group in product((A_PART_WILL_DO, WHILE_LED), self._groups()):
            if patience is WHILE_LED and any(one.reason != Reason.GROUP_UNREACHABLE for one in faults):
                break
            found = await self._survey.ask(group, ADMIN + rpc, request.SerializeToString(), caller, patience)
            if isinstance(found, bytes):
                return answer.FromString(found)
            faults.append(found)
        raise CallFailed(faults[0])

    def _changing(self, caller: Caller) -> tuple[str, list[int], Ask]:
        """Return what changes settings. A group to which accounts have gone meanwhile would lack what its source gets
        from then on, so that this one refuses it."""
        epoch = self._placed().epoch
        changing = caller._replace(metadata=(*caller.metadata, *by_epoch(epoch))) if epoch else caller

        async def ask(group: int, request: ChangeLedgersRequest) -> ChangeLedgersResponse | Fault:
            asker = changing if request.change else caller
            found = await self._survey.ask(group, CHANGE_LEDGERS, request.SerializeToString(), asker)
            if isinstance(found, Fault):
                return _JOINED if found.reason == Reason.PLACEMENT_STALE else found
            return ChangeLedgersResponse.FromString(found)

        return self._config.cluster_id, self._groups(), ask

    def _groups(self) -> list[int]:
        """All groups, but for one that is to come: it begins with what its source has by then."""
        placed = self._placed()
        named = (one.group for one in self._config.groups if one.splits is None or not placed.epoch)
        return sorted({*placed.groups, *named})
