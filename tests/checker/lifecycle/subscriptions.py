"""Checks that a named subscription keeps its cursors while the cluster changes, and receives each event once."""

import asyncio
from collections import Counter

from chaos.generator.limits import SUBSCRIPTION_NAME_MAX
from engine.rpc.faults import Reason
from engine.service.subscriptions.cursors import LEASE_S
from postingengine.events import EventBatch, EventKind
from postingengine.v1 import event_pb2
from tests.checker.caller import Rejected, call
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.events import read_events
from tests.checker.violations import require_equal


class Consumer:
    """The only instance of one named subscription."""

    def __init__(self, cluster: Deployment, name: str) -> None:
        self._cluster, self._name = cluster, name
        self._positions, self._batches = dict[int, int](), list[EventBatch]()

    async def consume(self, router: str) -> None:
        """Take the subscription, read all events after its cursors, and leave it with the new cursors."""
        try:
            cursors = await self._take(router)
        except Rejected:
            require_equal("acceptance of a subscription", False, len(self._name) <= SUBSCRIPTION_NAME_MAX)
            return
        require_equal("acceptance of a subscription", True, len(self._name) <= SUBSCRIPTION_NAME_MAX)
        stored = {cursor.group: cursor.position for cursor in cursors if cursor.group in self._positions}
        require_equal("stored cursors", stored, self._positions)
        self._batches += await read_events(self._cluster, cursors)
        places = self._batches[-1].places.items()
        cursors = [event_pb2.GroupPosition(group=group, position=place[0], time=place[1]) for group, place in places]
        await self._send(router, event_pb2.SUBSCRIPTION_ACTION_LEAVE, cursors)
        self._positions = {cursor.group: cursor.position for cursor in cursors}

    def compare(self, all_batches: list[EventBatch]) -> None:
        """Require that the subscription has received the same events as one uninterrupted stream."""
        if self._batches:
            require_equal("events of a subscription", _count_events(self._batches), _count_events(all_batches))

    async def _take(self, router):
        try:
            return await self._send(router, event_pb2.SUBSCRIPTION_ACTION_TAKE)
        except Rejected as rejection:
            if rejection.fault.reason != Reason.SUBSCRIPTION_TAKEN:
                raise
        await asyncio.sleep(LEASE_S + 1)  # a new leader keeps the subscription for its previous instance
        return await self._send(router, event_pb2.SUBSCRIPTION_ACTION_TAKE)

    async def _send(self, router, action, cursors=()):
        request = event_pb2.KeepPlaceRequest(subscription=self._name, action=action, instance=b"1" * 16, places=cursors)
        return (await call(self._cluster, router, request)).places


def _count_events(batches):
    events = (event for batch in batches for event in batch if event.kind is not EventKind.SETTINGS)
    return dict(Counter((event.event_id, event.id) for event in events))
