"""The AdminService methods that read or change the settings of every group. Routers and nodes both serve them."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any, Final

from google.protobuf.message import Message

from engine.settings.books import BookChanges
from engine.settings.chain_routing import ChainRoutingChange
from engine.settings.days import DayChanges
from engine.settings.ledgers import LedgerChanges, SendSettingsRequest
from postingengine.v1.admin_service_pb2 import (
    AddLedgerRequest,
    AddLedgerResponse,
    ChangeCalendarRequest,
    ChangeCalendarResponse,
    CloseDayRequest,
    CloseDayResponse,
    LockPeriodRequest,
    LockPeriodResponse,
    ReadBookSettingsRequest,
    ReadBookSettingsResponse,
    ReadDaysRequest,
    ReadDaysResponse,
    RenameLedgerRequest,
    RenameLedgerResponse,
    RouteChainsRequest,
    RouteChainsResponse,
    SetChartRequest,
    SetChartResponse,
    UnlockPeriodRequest,
    UnlockPeriodResponse,
)

SETTINGS_METHODS: Final = (
    *("AddLedger", "RenameLedger", "RouteChains", "ReadDays", "CloseDay", "ChangeCalendar"),
    *("ReadBookSettings", "SetChart", "LockPeriod", "UnlockPeriod"),
)
"""The names of the RPCs that `SettingsMethods` serves."""


class SettingsMethods[Context](ABC):
    """Serves the requests for ledgers, chain routing, business days and books. `Context` describes the caller."""

    @abstractmethod
    def build_change_arguments(self, context: Context, /) -> tuple[str, list[int], SendSettingsRequest]:
        """Return the cluster id, the groups, and a function that sends one group a change on the caller's behalf."""

    def get_settings_handlers(self) -> dict[str, Callable[[Any, Context], Awaitable[Message]]]:
        """Return the methods of `SETTINGS_METHODS` by RPC name."""
        return {rpc: getattr(self, rpc) for rpc in SETTINGS_METHODS}

    async def AddLedger(self, request: AddLedgerRequest, context: Context) -> AddLedgerResponse:  # noqa: N802
        """Add a ledger in every group."""
        return await LedgerChanges(*self.build_change_arguments(context), request.changed_by).add(request)

    async def RenameLedger(self, request: RenameLedgerRequest, context: Context) -> RenameLedgerResponse:  # noqa: N802
        """Rename a ledger in every group."""
        return await LedgerChanges(*self.build_change_arguments(context), request.changed_by).rename(request)

    async def RouteChains(self, request: RouteChainsRequest, context: Context) -> RouteChainsResponse:  # noqa: N802
        """Turn on chain routing in every group."""
        await ChainRoutingChange(*self.build_change_arguments(context), request.changed_by).turn_on()
        return RouteChainsResponse()

    async def ReadDays(self, _: ReadDaysRequest, context: Context) -> ReadDaysResponse:  # noqa: N802
        """Read the business days of every group."""
        return ReadDaysResponse(days=await DayChanges(*self.build_change_arguments(context)).read())

    async def CloseDay(self, request: CloseDayRequest, context: Context) -> CloseDayResponse:  # noqa: N802
        """Close a business day in every group."""
        days = await DayChanges(*self.build_change_arguments(context), request.changed_by).close(request)
        return CloseDayResponse(days=days)

    async def ChangeCalendar(self, request: ChangeCalendarRequest, context: Context) -> ChangeCalendarResponse:  # noqa: N802
        """Change when business days end in every group."""
        days = await DayChanges(*self.build_change_arguments(context), request.changed_by).change_calendar(request)
        return ChangeCalendarResponse(days=days)

    async def ReadBookSettings(self, request: ReadBookSettingsRequest, context: Context) -> ReadBookSettingsResponse:  # noqa: N802
        """Read the chart of accounts and the period lock of every group."""
        return await BookChanges(*self.build_change_arguments(context)).read(request)

    async def SetChart(self, request: SetChartRequest, context: Context) -> SetChartResponse:  # noqa: N802
        """Replace the chart of accounts in every group."""
        return await BookChanges(*self.build_change_arguments(context), request.changed_by).set_chart(request)

    async def LockPeriod(self, request: LockPeriodRequest, context: Context) -> LockPeriodResponse:  # noqa: N802
        """Lock a period in every group."""
        return await BookChanges(*self.build_change_arguments(context), request.changed_by).lock(request)

    async def UnlockPeriod(self, request: UnlockPeriodRequest, context: Context) -> UnlockPeriodResponse:  # noqa: N802
        """Unlock a period in every group."""
        return await BookChanges(*self.build_change_arguments(context), request.changed_by).unlock(request)
