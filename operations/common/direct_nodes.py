"""Sends admin requests directly to the nodes in cluster.yml, for use when no router is serving."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any

import grpc
from google.protobuf.message import Message

from engine.config import ClusterConfig, GroupConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import UNAVAILABLE, CallFailed, fault_to_status
from engine.rpc.groups.group_client import GroupClient, create_group_client
from engine.settings.admin_methods import SETTINGS_METHODS
from operations.common.connection import diagnose_tls_problem
from postingengine.certificates import Shown
from postingengine.faults import decode_status
from postingengine.sending.retry import plan_retry_s
from postingengine.v1 import admin_service_pb2
from postingengine.v1.admin_service_pb2 import (
    ChangeRolesResponse,
    DescribeClusterRequest,
    RouteChainsResponse,
)
from router.admin.cluster_status import ClusterStatusReader
from router.admin.replicas import ReplicaStatusCache
from router.admin.settings import ClusterSettingsHandlers
from router.reading.fan_out import CallerContext


class DirectNodeClient:
    """Serves cluster-wide admin requests without a router, by running the router's handlers in this process on a
    private event loop.

    Use it in a `with` statement. Several threads may call it concurrently.
    """

    def __init__(
        self, config: ClusterConfig, deadline_s: float, credentials: grpc.ChannelCredentials | Shown | None = None
    ) -> None:
        """Prepare the event loop. `deadline_s` is the timeout for each request, including retries."""
        self._config, self._deadline_s = config, deadline_s
        self._identity = Shown(credentials) if isinstance(credentials, grpc.ChannelCredentials) else credentials
        self._credentials = None if self._identity is None else self._identity.channel
        self._is_cluster_verified = False
        self._closing_tasks = set[asyncio.Task[None]]()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="survey", daemon=True)

    def __enter__(self) -> DirectNodeClient:
        """Start the event loop and open the channels, without sending any request."""
        self._thread.start()
        self._run(self._open())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the channels and stop the event loop."""
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def call(self, rpc: str, request: Message) -> Any:
        """Call an AdminService RPC by name. Raises `EngineStopped`."""
        if rpc not in self._handlers:
            message = f"nothing was sent, because only a router serves {rpc}: start one, or name one with --server"
            raise EngineStopped(ExitCode.UNREACHABLE, message)
        if rpc != "DescribeCluster" and not self._is_cluster_verified:
            # A `GroupClient` ignores the nodes of another cluster only after they have described themselves.
            self.call("DescribeCluster", DescribeClusterRequest())
        response = self._run(self._call_with_retries(self._handlers[rpc], request))
        self._is_cluster_verified = True
        return response

    def use_config(self, config: ClusterConfig) -> None:
        """Switch to the nodes of a newer cluster.yml. Requests in progress may finish on the old connections."""
        self._run(self._use_config(config))

    async def _use_config(self, config: ClusterConfig) -> None:
        close_task = self._loop.create_task(self._close_after_deadline(self._clients.values()))
        self._closing_tasks.add(close_task)
        close_task.add_done_callback(self._closing_tasks.discard)
        self._config = config
        await self._open()

    async def _close_after_deadline(self, clients: Iterable[GroupClient]) -> None:
        try:
            await asyncio.sleep(self._deadline_s)
        finally:
            await asyncio.gather(*(client.close() for client in clients))

    async def _open(self) -> None:
        self._clients = {section.group: self._build_group_client(section) for section in self._config.groups}
        replicas = ReplicaStatusCache()
        sources = {section.group: section.splits for section in self._config.groups}
        status_reader = ClusterStatusReader(
            self._clients, replicas, source_of=lambda group: replicas.source_groups.get(group, sources.get(group))
        )
        settings = ClusterSettingsHandlers(status_reader, self._config, lambda: replicas.newest_placement)
        self._handlers: dict[str, Callable[[Any, CallerContext], Awaitable[Any]]] = {
            "DescribeCluster": status_reader.describe,
            "ListOpen": status_reader.list_open,
            "Audit": status_reader.audit,
            "ReportHeat": status_reader.report_heat,
            "ReportDay": status_reader.report_day,
            "SumEntries": status_reader.sum_entries,
            **settings.get_settings_handlers(),
            "ReadSettings": settings.read,
            "RouteChains": partial(settings.send_to_one_group, "RouteChains", RouteChainsResponse),
            "ChangeRoles": partial(settings.send_to_one_group, "ChangeRoles", ChangeRolesResponse),
        }
        if self._credentials is not None:  # Only nodes and routers may write to another group's log.
            for rpc in SETTINGS_METHODS:
                response_type = getattr(admin_service_pb2, f"{rpc}Response")
                self._handlers[rpc] = partial(settings.send_to_one_group, rpc, response_type)

    def _build_group_client(self, section: GroupConfig) -> GroupClient:
        """Return a client for a group.

        In a secure cluster the client uses only gRPC, because the binary transport is reserved for nodes and routers.
        """
        if self._credentials is None:
            return create_group_client(self._config, section)
        return GroupClient(section.group, [replica.grpc for replica in section.replicas], credentials=self._credentials)

    async def _close(self) -> None:
        for task in self._closing_tasks:
            task.cancel()
        await asyncio.gather(*self._closing_tasks, return_exceptions=True)
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def _call_with_retries(
        self, handler: Callable[[Any, CallerContext], Awaitable[Any]], request: Message
    ) -> Any:
        self._refresh_credentials()
        caller, failures = CallerContext(time.monotonic() + self._deadline_s), 0
        while True:
            try:
                return await handler(request, caller)
            except CallFailed as error:
                status, failures = decode_status(fault_to_status(error.fault)), failures + 1
                pause_s = plan_retry_s(status, failures, caller.deadline_s - time.monotonic())
                if pause_s is None and error.fault.code != UNAVAILABLE:
                    raise EngineStopped(ExitCode.REFUSED, str(error)) from error
                if pause_s is None:
                    raise EngineStopped(ExitCode.UNREACHABLE, await self._explain_no_response()) from error
            await asyncio.sleep(pause_s)

    async def _explain_no_response(self) -> str:
        """Explain why no node responded. Probing one group is enough, because all nodes share their TLS settings."""
        addresses = [replica.grpc for replica in self._config.groups[0].replicas]
        tls_problems = await asyncio.gather(
            *(asyncio.to_thread(diagnose_tls_problem, address, self._credentials) for address in addresses)
        )
        message = f"neither a router nor a node answered within {self._deadline_s:g} s; is the cluster up?"
        return next(filter(None, tls_problems), message)

    def _refresh_credentials(self) -> None:
        """Reconnect if the credentials have changed."""
        if self._identity is not None:
            self._identity.look()
            if self._identity.channel is not self._credentials:
                self._credentials = self._identity.channel
                for client in self._clients.values():
                    client.reconnect(self._credentials)

    def _run(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()
