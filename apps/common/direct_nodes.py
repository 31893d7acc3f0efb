"""Sends admin requests directly to the nodes in cluster.yml, for use when no router is serving."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from apps.common.connection import tls_mismatch
from engine.config import ClusterConfig, GroupConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import UNAVAILABLE, CallFailed
from engine.rpc.group_client import GroupClient, client_of
from postingengine.certificates import Shown
from postingengine.v1.admin_service_pb2 import (
    AddLedgerResponse,
    ChangeCalendarResponse,
    ChangeRolesResponse,
    CloseDayResponse,
    ReadDaysResponse,
    RenameLedgerResponse,
)
from router.cluster_status import Survey
from router.fan_out import Caller
from router.replicas import Replicas
from router.settings import LoggedSettings

RETRY_PAUSE_S: Final = 0.1


class Nodes:
    """Runs the router's cluster-wide admin requests in this process, on a private event loop.

    Use it in a `with` statement. Several threads may call it concurrently.
    """

    def __init__(
        self, config: ClusterConfig, deadline_s: float, credentials: grpc.ChannelCredentials | Shown | None = None
    ) -> None:
        """Prepare the event loop. `deadline_s` is the timeout for each request, including retries."""
        self._config, self._deadline_s = config, deadline_s
        self._shown = Shown(credentials) if isinstance(credentials, grpc.ChannelCredentials) else credentials
        self._credentials = None if self._shown is None else self._shown.channel
        self._retiring = set[asyncio.Task[None]]()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="survey", daemon=True)

    def __enter__(self) -> "Nodes":
        """Start the event loop and open the channels, without sending any request."""
        self._thread.start()
        self._run(self._open())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Close the channels and stop the event loop."""
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def ask(self, rpc: str, request: Message) -> Any:
        """Call an AdminService RPC by name. Raises `EngineStopped`."""
        return self._run(self._asked(self._answers[rpc], request))

    def go_by(self, config: ClusterConfig) -> None:
        """Switch to the nodes of a newer cluster.yml. Requests in progress may finish on the old connections."""
        self._run(self._go_by(config))

    async def _go_by(self, config: ClusterConfig) -> None:
        retiring = self._loop.create_task(self._retire(self._clients.values()))
        self._retiring.add(retiring)
        retiring.add_done_callback(self._retiring.discard)
        self._config = config
        await self._open()

    async def _retire(self, clients: Iterable[GroupClient]) -> None:
        try:
            await asyncio.sleep(self._deadline_s)
        finally:
            await asyncio.gather(*(client.close() for client in clients))

    async def _open(self) -> None:
        self._clients = {section.group: self._client_of(section) for section in self._config.groups}
        replicas = Replicas()
        sources = {section.group: section.splits for section in self._config.groups}
        survey = Survey(self._clients, replicas, source_of=sources.get)
        settings = LoggedSettings(survey, self._config, lambda: replicas.placed)
        self._answers: dict[str, Callable[[Any, Caller], Awaitable[Any]]] = {
            "DescribeCluster": survey.describe,
            "ListOpen": survey.list_open,
            "Audit": survey.audit,
            "ReportHeat": survey.report_heat,
            "AddLedger": settings.add_ledger,
            "RenameLedger": settings.rename_ledger,
            "ReadDays": settings.read_days,
            "ReportDay": survey.report_day,
            "SumEntries": survey.sum_entries,
            "CloseDay": settings.close_day,
            "ChangeCalendar": settings.change_calendar,
            "ReadSettings": settings.read,
            "ChangeRoles": partial(settings.ask_any, "ChangeRoles", ChangeRolesResponse),
        }
        if self._credentials is not None:  # Only nodes and routers may write to another group's log.
            self._answers["AddLedger"] = partial(settings.ask_any, "AddLedger", AddLedgerResponse)
            self._answers["RenameLedger"] = partial(settings.ask_any, "RenameLedger", RenameLedgerResponse)
            self._answers["ReadDays"] = partial(settings.ask_any, "ReadDays", ReadDaysResponse)
            self._answers["CloseDay"] = partial(settings.ask_any, "CloseDay", CloseDayResponse)
            self._answers["ChangeCalendar"] = partial(settings.ask_any, "ChangeCalendar", ChangeCalendarResponse)

    def _client_of(self, section: GroupConfig) -> GroupClient:
        """Return a client for a group.

        In a secure cluster the client uses only gRPC, because the binary transport is reserved for nodes and routers.
        """
        if self._credentials is None:
            return client_of(self._config, section)
        return GroupClient(section.group, [replica.grpc for replica in section.replicas], credentials=self._credentials)

    async def _close(self) -> None:
        for task in self._retiring:
            task.cancel()
        await asyncio.gather(*self._retiring, return_exceptions=True)
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def _asked(self, answer: Callable[[Any, Caller], Awaitable[Any]], request: Message) -> Any:
        self._renew()
        caller = Caller(time.monotonic() + self._deadline_s)
        while True:
            try:
                return await answer(request, caller)
            except CallFailed as error:
                if error.fault.code != UNAVAILABLE:
                    raise EngineStopped(ExitCode.REFUSED, str(error)) from error
                if time.monotonic() + RETRY_PAUSE_S > caller.deadline_s:
                    raise EngineStopped(ExitCode.UNREACHABLE, await self._why_silent()) from error
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _why_silent(self) -> str:
        """Explain why no node responded. Probing one group is enough, because all nodes share their TLS settings."""
        addresses = [replica.grpc for replica in self._config.groups[0].replicas]
        tls_problems = await asyncio.gather(
            *(asyncio.to_thread(tls_mismatch, address, self._credentials) for address in addresses)
        )
        message = f"neither a router nor a node answered within {self._deadline_s:g} s; is the cluster up?"
        return next(filter(None, tls_problems), message)

    def _renew(self) -> None:
        """Reconnect if the credentials have changed."""
        if self._shown is not None:
            self._shown.look()
            if self._shown.channel is not self._credentials:
                self._credentials = self._shown.channel
                for client in self._clients.values():
                    client.reconnect(self._credentials)

    def _run(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()
