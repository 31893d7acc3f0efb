"""The recovery worker's clients: RPC to the leaders of other groups, and direct calls to its own group."""

import asyncio
import time
from collections import defaultdict
from functools import partial
from typing import Final

from engine.config import group_config
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import StepResponses
from engine.core.formats.texts import list_text_keys
from engine.exit_codes import EngineStopped
from engine.rpc.adaptive_timeout import AdaptiveTimeout
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.rpc.group_client import GroupClient, create_group_client
from engine.rpc.steps import ANY_PLACEMENT, StepRequestOptions, has_reserve_step, send_steps
from engine.rpc.texts import GroupTexts
from engine.service.api.callers import IDENTITY_KEY
from engine.service.api.transaction_steps import handle_steps
from engine.service.background_tasks import cancel_and_wait, start_background_task
from engine.service.recovery.outbox import SendSteps
from engine.service.replica import Replica
from engine.service.writing.submission import Caller

REQUEST_TIMEOUT_S: Final = 2.0
"""Base timeout for the recovery worker's requests.

It adapts to slow groups, and the next scan retries a request that timed out.
"""
ADDRESS_REFRESH_INTERVAL_S: Final = 60.0
"""Interval between refreshes of each group's replica addresses, so that replicas can move one at a time without being
lost.
"""
RETRY_ATTEMPT_NUMBER: Final = 2
"""Attempt number that the recovery worker sends with its two-phase commit steps.

It marks them as retries, because a router has usually logged some already.
"""


class PeerGroupClients:
    """Holds one RPC client per group for sending two-phase commit steps. Connections are opened on first use."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._caller = Caller(f"courier of group {replica.identity.group}", RETRY_ATTEMPT_NUMBER)
        self._sent_as = StepRequestOptions(
            ((IDENTITY_KEY, self._caller.identity),), ANY_PLACEMENT, RETRY_ATTEMPT_NUMBER
        )
        self._clients: dict[int, GroupClient] = {}
        self._adaptive_timeouts = defaultdict[int, AdaptiveTimeout](AdaptiveTimeout)
        self._texts = GroupTexts(replica.identity.config.cluster_id, self.client)
        self._refresh_task: asyncio.Task[None] | None = None

    def get_sender(self, group: int) -> SendSteps:
        """Return the function that sends two-phase commit steps to a group."""
        return partial(self._send, group)

    def client(self, group: int) -> GroupClient:
        """Return the client for a group's leader. Raises `CallFailed` if cluster.yml has no such group."""
        if group not in self._clients:
            try:
                section = group_config(self._replica.identity.config, group)
            except EngineStopped as error:
                raise CallFailed(unavailable(Reason.GROUP_UNKNOWN, str(error))) from error
            identity = self._replica.identity
            self._clients[group] = create_group_client(identity.config, section, identity.security)
        return self._clients[group]

    def start(self) -> None:
        """Start refreshing the replica addresses of other groups, including groups that receive no requests."""
        self._refresh_task = start_background_task(
            self._refresh_addresses(), "keeping track of the other groups' replicas"
        )

    async def stop(self) -> None:
        """Stop refreshing replica addresses."""
        await cancel_and_wait(self._refresh_task)

    async def _refresh_addresses(self) -> None:
        while True:
            await asyncio.sleep(ADDRESS_REFRESH_INTERVAL_S)
            for group in self._replica.identity.other_groups:
                await self.client(group).refresh_addresses()

    async def close(self) -> None:
        """Close every connection."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def _send(self, group: int, record: StepRecord) -> StepResponses:
        started_s, adaptive_timeout = time.monotonic(), self._adaptive_timeouts[group]
        try:
            responses = await self._dispatch_steps(
                group, record, started_s + adaptive_timeout.timeout_s(REQUEST_TIMEOUT_S)
            )
        except CallFailed:
            adaptive_timeout.record_timeout(time.monotonic() - started_s)
            raise
        adaptive_timeout.record_response(time.monotonic() - started_s)
        return responses

    async def _dispatch_steps(self, group: int, record: StepRecord, deadline_s: float) -> StepResponses:
        identity = self._replica.identity
        if group == identity.group:
            return (
                await handle_steps(self._replica, record, self._caller, deadline_s, check_stored_first=True)
            ).answers
        await self._send_texts(group, record, deadline_s)
        client = self.client(group)
        return (await send_steps(client, identity.config.cluster_id, record, self._sent_as, deadline_s)).answers

    async def _send_texts(self, group: int, record: StepRecord, deadline_s: float) -> None:
        """Send a group the descriptions and text references of the transfers in `record`, because the router may have
        crashed before it sent them.
        """
        text_keys = list_text_keys(record.rows)
        if text_keys:
            replica = self._replica
            texts = await replica.applier.run(lambda: replica.machine.store.texts.read_stored_values(text_keys))
            if missing_texts := self._texts.select_missing(group, texts):
                await self._texts.store(group, missing_texts, deadline_s, frees=not has_reserve_step(record))
