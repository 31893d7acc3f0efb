"""The recovery worker's clients: RPC to the leaders of other groups, and direct calls to its own group."""

import asyncio
import time
from collections import defaultdict
from functools import partial
from typing import Final

from engine.config import group_config
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import StepAnswers
from engine.core.texts import names_in
from engine.exit_codes import EngineStopped
from engine.rpc.adaptive_timeout import Lateness
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.rpc.group_client import GroupClient, client_of
from engine.rpc.steps import ANY_PLACEMENT, SentAs, reserves, send_steps
from engine.rpc.texts import GroupTexts
from engine.service.api.callers import IDENTITY_KEY
from engine.service.api.transaction_steps import step
from engine.service.background_tasks import begun, ended
from engine.service.recovery.outbox import Send
from engine.service.replica import Replica
from engine.service.writing.submission import Caller

CALL_S: Final = 2.0
"""Base timeout for the recovery worker's requests.

It adapts to slow groups, and the next scan retries a request that timed out.
"""
LOOK_AROUND_S: Final = 60.0
"""Interval between refreshes of each group's replica addresses, so that replicas can move one at a time without being
lost.
"""
AGAIN: Final = 2
"""Attempt number sent with recovery steps.

It marks them as retries, because a router has usually logged some already.
"""


class Neighbours:
    """Holds one client per group for sending protocol steps. Connections are opened on first use."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._caller = Caller(f"courier of group {replica.place.group}", AGAIN)
        self._sent_as = SentAs(((IDENTITY_KEY, self._caller.identity),), ANY_PLACEMENT, AGAIN)
        self._clients: dict[int, GroupClient] = {}
        self._lateness = defaultdict[int, Lateness](Lateness)
        self._texts = GroupTexts(replica.place.config.cluster_id, self.client)
        self._looking: asyncio.Task[None] | None = None

    def way_to(self, group: int) -> Send:
        """Return the function that sends steps to a group."""
        return partial(self._send, group)

    def client(self, group: int) -> GroupClient:
        """Return the client for a group's leader. Raises `CallFailed` if cluster.yml has no such group."""
        if group not in self._clients:
            try:
                section = group_config(self._replica.place.config, group)
            except EngineStopped as error:
                raise CallFailed(unavailable(Reason.GROUP_UNKNOWN, str(error))) from error
            identity = self._replica.place
            self._clients[group] = client_of(identity.config, section, identity.security)
        return self._clients[group]

    def start(self) -> None:
        """Start refreshing the replica addresses of other groups, including groups that receive no requests."""
        self._looking = begun(self._look_around(), "keeping track of the other groups' replicas")

    async def stop(self) -> None:
        """Stop refreshing replica addresses."""
        await ended(self._looking)

    async def _look_around(self) -> None:
        while True:
            await asyncio.sleep(LOOK_AROUND_S)
            for group in self._replica.place.other_groups:
                await self.client(group).look_around()

    async def close(self) -> None:
        """Close every connection."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))

    async def _send(self, group: int, record: StepRecord) -> StepAnswers:
        started_s, adaptive_timeout = time.monotonic(), self._lateness[group]
        try:
            responses = await self._answers(group, record, started_s + adaptive_timeout.patience_s(CALL_S))
        except CallFailed:
            adaptive_timeout.missed(time.monotonic() - started_s)
            raise
        adaptive_timeout.answered(time.monotonic() - started_s)
        return responses

    async def _answers(self, group: int, record: StepRecord, deadline_s: float) -> StepAnswers:
        identity = self._replica.place
        if group == identity.group:
            return (await step(self._replica, record, self._caller, deadline_s, looks_first=True)).answers
        await self._give_texts(group, record, deadline_s)
        client = self.client(group)
        return (await send_steps(client, identity.config.cluster_id, record, self._sent_as, deadline_s)).answers

    async def _give_texts(self, group: int, record: StepRecord, deadline_s: float) -> None:
        """Send a group the texts that the steps refer to, because the router may have crashed before it did."""
        names = names_in(record.rows)
        if names:
            replica = self._replica
            texts = await replica.applier.run(lambda: replica.machine.store.texts.kept(names))
            if missing := self._texts.unknown(group, texts):
                await self._texts.keep(group, missing, deadline_s, frees=not reserves(record))
