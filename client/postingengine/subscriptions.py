"""Named subscriptions, for which the engine stores the cursor and grants a lease to one instance at a time."""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final

import grpc

from postingengine.common import wire
from postingengine.common.faults import Fault
from postingengine.common.ids import new_id_bytes
from postingengine.events import Event, EventBatch, Place, places_of
from postingengine.faults import Unavailable
from postingengine.sending.balancer import Endpoints
from postingengine.sending.coalescer import CLOSED
from postingengine.sending.retry import Attempts
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, KeepPlaceResponse, SubscriptionAction

LOG: Final = logging.getLogger(__name__)

RENEW_INTERVAL_S: Final = 1.0
"""Interval at which the cursor is saved and the lease is renewed."""
CALL_S: Final = 8.0
"""Timeout for one call that acquires, renews or releases a subscription's lease.

It is shorter than the 10 s after which servers revoke the lease.
"""
CALL_S_MAX: Final = 16.0
"""Longest timeout for a call that acquires or renews a subscription's lease.

It applies if the client's own timeout was raised for slow groups. Attempts stay under 10 s apart.
"""
ACQUIRE_INTERVAL_S: Final = 1.0
"""Interval between attempts to acquire a subscription that another instance holds."""
TAKEN: Final = "SUBSCRIPTION_TAKEN"
DIFFERS: Final = "SUBSCRIPTION_DIFFERS"
STALL_WARNING: Final = "no events are arriving, still retrying: %s"
_STANDBY_WARNING: Final = "another instance holds the subscription %s: waiting until it is released"
_TAKE: Final = SubscriptionAction.SUBSCRIPTION_ACTION_TAKE
_KEEP: Final = SubscriptionAction.SUBSCRIPTION_ACTION_KEEP
_LEAVE: Final = SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE


class Subscription:
    """One subscriber's exclusive lease on a named event subscription.

    It waits for the lease, and then saves the cursor periodically.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        name: str,
        ledgers: Iterable[int] = (),
        wait_s: float = math.inf,
        *,
        is_closed: Callable[[], bool] = lambda: False,
        was_answered: bool = False,
        timeout_s: float = 0.0,
        binding: str = "",
        rebinds: bool = False,
    ) -> None:
        """Prepare the subscription's lease. No request is sent before `__aenter__`.

        `wait_s` limits the wait for another subscriber to release the lease. It also limits the wait for an unavailable
        server, if a server has responded before. Waiting ends early when `is_closed` returns True. `timeout_s` is the
        client's timeout for one call. `binding` and `rebinds` are those of `KeepPlaceRequest`.
        """
        self._binding, self._rebinds = binding, rebinds
        self._call_s = max(CALL_S, min(timeout_s, CALL_S_MAX))
        self._is_closed, self._was_answered = is_closed, was_answered
        self._endpoints, self._name, self._ledgers, self._wait_s = endpoints, name, tuple(ledgers), wait_s
        self._instance = new_id_bytes()
        self._last_processed: Event | EventBatch | None = None
        self.places: Mapping[int, Place] = {}
        """For each group, the journal position that the engine has stored for this subscription."""
        self._renewal_task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Subscription:
        """Wait for the lease and start renewing it. Raise `Fault` if it cannot be acquired."""
        self.places = await self._call_until_granted(_TAKE, {})
        self._renewal_task = asyncio.create_task(self._renew_periodically())
        return self

    async def __aexit__(self, *_: object) -> None:
        """Save the final cursor and release the lease."""
        renewal_task, self._renewal_task = self._renewal_task, None
        if renewal_task is None:
            return
        renewal_task.cancel()
        await asyncio.wait((renewal_task,))
        with suppress(Fault):  # On failure the lease expires, and the next instance receives a few events again.
            await self._call_keep_place(_LEAVE, await self._positions_to_save())

    def worked_on(self, done: Event | EventBatch) -> None:
        """Mark an event or batch, and everything before it, as processed. Safe to call from any thread."""
        self._last_processed = done

    async def begin(self, places: Mapping[int, Place]) -> None:
        """Save the starting journal position of any group that is new to this subscription, before its events are
        processed.

        May raise `Fault`.
        """
        if not places.keys() <= self.places.keys():
            self.places = {**self.places, **await self._call_until_granted(_KEEP, places)}

    def require_held(self) -> None:
        """Raise `Fault` if another subscriber has taken over the subscription's lease."""
        if self._renewal_task is not None and self._renewal_task.done():
            self._renewal_task.result()

    async def _renew_periodically(self) -> None:
        """Save the cursor and renew the lease periodically, until another instance takes over."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL_S)
            try:
                changed_places = await self._positions_to_save()
                stored_places = await self._call_keep_place(_KEEP, changed_places)
                # The first group always responds. If it has no position, the subscription was deleted in all groups.
                self.places = (
                    {**self.places, **changed_places}
                    if stored_places.keys() >= {*sorted(self.places)[:1]}
                    else stored_places
                )
            except Fault as fault:
                if fault.reason == TAKEN or fault.code is grpc.StatusCode.INVALID_ARGUMENT:
                    raise

    async def _positions_to_save(self) -> dict[int, Place]:
        """Return, by group, the journal positions that the engine must store for this subscription. May raise `Fault`.

        If the subscription was deleted, all positions must be saved again. The lowest-numbered group reports a deletion
        only if the request has no position for that group. So before that group's position is saved, a request without
        positions checks for a deletion.
        """
        changed_places = self._changed_positions()
        if changed_places.keys() & {*sorted(self.places)[:1]} and not await self._call_keep_place(_KEEP, {}):
            self.places = {}
            return self._changed_positions()
        return changed_places

    def _changed_positions(self) -> dict[int, Place]:
        """Return, by group, the journal position up to which events were processed, if it differs from the position
        that the engine has stored.
        """
        last_processed = self._last_processed
        if last_processed is None:
            return {}
        places = places_of(last_processed.cursor)
        return {group: place for group, place in places.items() if self.places.get(group) != place}

    async def _call_until_granted(self, action: SubscriptionAction, places: Mapping[int, Place]) -> dict[int, Place]:
        """Retry a call that acquires or renews the subscription's lease until it succeeds, logging each reason for
        waiting once.

        Raise `Fault` if the error is not retryable, `wait_s` has passed or the client is closed.
        """
        now_s, logged_reasons = asyncio.get_running_loop().time, set[bool]()
        until_s = now_s() + self._wait_s
        while True:
            try:
                stored_places = await self._call_keep_place(action, places)
            except Fault as fault:
                is_taken = fault.reason == TAKEN
                self._was_answered |= is_taken
                may_retry = action == _TAKE if is_taken else self._was_answered and fault.told.is_transient
                if not may_retry or now_s() >= until_s:
                    raise
                if is_taken not in logged_reasons:
                    logged_reasons.add(is_taken)
                    LOG.warning(*((_STANDBY_WARNING, self._name) if is_taken else (STALL_WARNING, fault.told.message)))
            else:
                self._was_answered = True
                return stored_places
            await asyncio.sleep(ACQUIRE_INTERVAL_S)
            if self._is_closed():
                raise Unavailable(CLOSED, outcome_unknown=False)

    async def _call_keep_place(self, action: SubscriptionAction, places: Mapping[int, Place]) -> dict[int, Place]:
        request = KeepPlaceRequest(
            subscription=self._name,
            action=action,
            instance=self._instance,
            places=[
                GroupPosition(group=group, position=position, time=time) for group, (position, time) in places.items()
            ],
            ledgers=self._ledgers,
            binding=self._binding,
            rebinds=self._rebinds and action == _TAKE,
        ).SerializeToString()
        call_s = CALL_S if action == _LEAVE else self._call_s
        attempts = Attempts(self._endpoints, asyncio.get_running_loop().time() + call_s, changes=False)
        response = KeepPlaceResponse.FromString(await attempts.call(wire.KEEP_PLACE, request))
        return {stored_place.group: Place(stored_place.position, stored_place.time) for stored_place in response.places}
