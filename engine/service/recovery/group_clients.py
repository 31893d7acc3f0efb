"""The groups as a recovery worker reaches them: the others by their leaders' rpc, its own without leaving the
process."""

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
"""A group that has not answered a recovery worker by then is left alone until the next scan, and is late."""
LOOK_AROUND_S: Final = 60.0
"""How often each group is asked where its replicas serve: one may move at a time, and be missed by nobody."""
AGAIN: Final = 2
"""Some router tried before: what it got done is mostly on record."""


class Neighbours:
    """Ways to send steps, one for each group; connections are opened when they are first needed."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._caller = Caller(f"courier of group {replica.place.group}", AGAIN)
        self._sent_as = SentAs(((IDENTITY_KEY, self._caller.identity),), ANY_PLACEMENT, AGAIN)
        self._clients: dict[int, GroupClient] = {}
        self._lateness = defaultdict[int, Lateness](Lateness)
        self._texts = GroupTexts(replica.place.config.cluster_id, self.client)
        self._looking: asyncio.Task[None] | None = None

    def way_to(self, group: int) -> Send:
        """Return how steps get to a group."""
        return partial(self._send, group)

    def client(self, group: int) -> GroupClient:
        """Return what calls a group's leader; raises `CallFailed` if cluster.yml has no such group."""
        if group not in self._clients:
            try:
                section = group_config(self._replica.place.config, group)
            except EngineStopped as unknown:
                raise CallFailed(unavailable(Reason.GROUP_UNKNOWN, str(unknown))) from unknown
            place = self._replica.place
            self._clients[group] = client_of(place.config, section, place.security)
        return self._clients[group]

    def start(self) -> None:
        """Keep track of where the other groups' replicas serve, also while nothing is sent there."""
        self._looking = begun(self._look_around(), "keeping track of the other groups' replicas")

    async def stop(self) -> None:
        """Look no more."""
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
        begun_s, lateness = time.monotonic(), self._lateness[group]
        try:
            answers = await self._answers(group, record, begun_s + lateness.patience_s(CALL_S))
        except CallFailed:
            lateness.missed(time.monotonic() - begun_s)
            raise
        lateness.answered(time.monotonic() - begun_s)
        return answers

    async def _answers(self, group: int, record: StepRecord, deadline_s: float) -> StepAnswers:
        place = self._replica.place
        if group == place.group:
            return (await step(self._replica, record, self._caller, deadline_s, looks_first=True)).answers
        await self._give_texts(group, record, deadline_s)
        client = self.client(group)
        return (await send_steps(client, place.config.cluster_id, record, self._sent_as, deadline_s)).answers

    async def _give_texts(self, group: int, record: StepRecord, deadline_s: float) -> None:
        """Let a group have what steps refer to: whoever sent them here may not have come so far."""
        names = names_in(record.rows)
        if names:
            replica = self._replica
            texts = await replica.applier.run(lambda: replica.machine.store.texts.kept(names))
            if missing := self._texts.unknown(group, texts):
                await self._texts.keep(group, missing, deadline_s, frees=not reserves(record))
