"""Named subscriptions: the engine keeps how far they are, and lets one instance at a time have them."""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final

import grpc

from postingengine import wire
from postingengine.events import Event, EventBatch, Place, places_of
from postingengine.faults import Fault, Unavailable
from postingengine.ids import new_id_bytes
from postingengine.sending.coalescer import CLOSED
from postingengine.sending.endpoints import Endpoints
from postingengine.sending.retry import Attempts
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, KeepPlaceResponse, SubscriptionAction

LOG: Final = logging.getLogger(__name__)

KEPT_S: Final = 1.0
"""Between two looks at how far the work is."""
CALL_S: Final = 8.0
"""Within this a call has to succeed, or the next one does: servers wait 10 s for whoever has a subscription."""
CALL_S_MAX: Final = 16.0
"""For a client that allows more, as a late group needs: its attempts are less than 10 s apart all the same."""
WAIT_S: Final = 1.0
"""Between two attempts to take what another instance has."""
TAKEN: Final = "SUBSCRIPTION_TAKEN"
UNTOLD: Final = "no events are told, and this asks on: %s"
_STANDS_BY: Final = "another instance follows under %s: this one waits until that ends"
_TAKE: Final = SubscriptionAction.SUBSCRIPTION_ACTION_TAKE
_KEEP: Final = SubscriptionAction.SUBSCRIPTION_ACTION_KEEP
_LEAVE: Final = SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE


class Subscription:
    """One instance of a named subscription: waits until it has it, then keeps its place while it is followed."""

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
    ) -> None:
        """Nothing is asked before `__aenter__`, which waits for another instance for `wait_s`; as long for a server,
        once one has answered, but not once the client `is_closed`. timeout_s: the client's, for one call."""
        self._call_s = max(CALL_S, min(timeout_s, CALL_S_MAX))
        self._is_closed, self._was_answered = is_closed, was_answered
        self._endpoints, self._name, self._ledgers, self._wait_s = endpoints, name, tuple(ledgers), wait_s
        self._instance = new_id_bytes()
        self._done: Event | EventBatch | None = None
        self.places: Mapping[int, Place] = {}
        """What the engine has."""
        self._keeping: asyncio.Task[None] | None = None

    async def __aenter__(self) -> "Subscription":
        """Return once no other instance has it; raises `Fault` where it cannot be had."""
        self.places = await self._insist(_TAKE, {})
        self._keeping = asyncio.create_task(self._keep_on())
        return self

    async def __aexit__(self, *_: object) -> None:
        """Keep the last place, and let the next instance have it."""
        keeping, self._keeping = self._keeping, None
        if keeping is None:
            return
        keeping.cancel()
        await asyncio.wait((keeping,))
        with suppress(Fault):  # whoever is next waits a little longer, and is told a little again
            await self._ask(_LEAVE, await self._to_keep())

    def worked_on(self, done: Event | EventBatch) -> None:
        """Note that something is worked on, and all before it. Any thread."""
        self._done = done

    async def begin(self, places: Mapping[int, Place]) -> None:
        """Keep where a new subscription begins, before anything is worked on; raises `Fault`."""
        if not places.keys() <= self.places.keys():
            self.places = {**self.places, **await self._insist(_KEEP, places)}

    def require_held(self) -> None:
        """Raise `Fault` if another instance has taken over."""
        if self._keeping is not None and self._keeping.done():
            self._keeping.result()

    async def _keep_on(self) -> None:
        """Tell the engine what is done, and that this instance is there, until another one has the subscription."""
        while True:
            await asyncio.sleep(KEPT_S)
            try:
                moved = await self._to_keep()
                kept = await self._ask(_KEEP, moved)
                # The first group always answers: without a place, somebody had the subscription forgotten in all.
                self.places = {**self.places, **moved} if kept.keys() >= {*sorted(self.places)[:1]} else kept
            except Fault as fault:
                if fault.reason == TAKEN or fault.code is grpc.StatusCode.INVALID_ARGUMENT:
                    raise

    async def _to_keep(self) -> dict[int, Place]:
        """Return the places that the engine lacks; raises `Fault`. Where somebody had the subscription forgotten, that
        is each of them, and the first group, which would tell, does so only while it is given none."""
        moved = self._moved()
        if moved.keys() & {*sorted(self.places)[:1]} and not await self._ask(_KEEP, {}):
            self.places = {}
            return self._moved()
        return moved

    def _moved(self) -> dict[int, Place]:
        """Return the places that are other than the engine's."""
        done = self._done
        if done is None:
            return {}
        places = places_of(done.cursor)
        return {group: place for group, place in places.items() if self.places.get(group) != place}

    async def _insist(self, action: SubscriptionAction, places: Mapping[int, Place]) -> dict[int, Place]:
        """Ask until it is granted, and say once what that waits for; raises `Fault` where the wait ends."""
        now_s, said = asyncio.get_running_loop().time, set[bool]()
        until_s = now_s() + self._wait_s
        while True:
            try:
                kept = await self._ask(action, places)
            except Fault as fault:
                is_taken = fault.reason == TAKEN
                self._was_answered |= is_taken
                may_pass = action == _TAKE if is_taken else self._was_answered and fault.told.is_transient
                if not may_pass or now_s() >= until_s:
                    raise
                if is_taken not in said:
                    said.add(is_taken)
                    LOG.warning(*((_STANDS_BY, self._name) if is_taken else (UNTOLD, fault.told.message)))
            else:
                self._was_answered = True
                return kept
            await asyncio.sleep(WAIT_S)
            if self._is_closed():
                raise Unavailable(CLOSED, outcome_unknown=False)

    async def _ask(self, action: SubscriptionAction, places: Mapping[int, Place]) -> dict[int, Place]:
        request = KeepPlaceRequest(
            subscription=self._name,
            action=action,
            instance=self._instance,
            places=[GroupPosition(group=group, position=at, time=time) for group, (at, time) in places.items()],
            ledgers=self._ledgers,
        ).SerializeToString()
        call_s = CALL_S if action == _LEAVE else self._call_s
        attempts = Attempts(self._endpoints, asyncio.get_running_loop().time() + call_s, changes=False)
        answer = KeepPlaceResponse.FromString(await attempts.call(wire.KEEP_PLACE, request))
        return {one.group: Place(one.position, one.time) for one in answer.places}
