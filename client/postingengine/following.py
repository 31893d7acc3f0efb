"""Following the engine: events as they happen, from one server after another, without a gap."""

import asyncio
import itertools
import logging
import math
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from typing import Any, Final, Literal, TypeAlias, TypedDict, cast

import grpc
import grpc.aio

from postingengine.amounts import LedgerName, signed
from postingengine.events import EventBatch, EventKind, Place, cursor_of, places_of, read_answer
from postingengine.faults import Fault, NotFound, Told, Unavailable, fault_of, invalid, told_by_error, wrong_type
from postingengine.ids import Id, as_id
from postingengine.messages import CODE_MAX, LEDGER_MAX, require_known, whole
from postingengine.reading import Consistency, Reads
from postingengine.sending.coalescer import CLOSED, Coalescer
from postingengine.sending.endpoints import Endpoint, Endpoints
from postingengine.sending.retry import pause_s
from postingengine.sending.stream import NotAnswered
from postingengine.statements import Basis
from postingengine.subscriptions import TAKEN, UNTOLD, Subscription
from postingengine.transfers import Time, time_ns
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse

LOG: Final = logging.getLogger(__name__)

SILENT_S_MAX: Final = 5.0
"""Servers tell how far they are every second or two: one that says nothing for so long is left."""
BEGINS_S_MAX: Final = 40.0
"""Where all of them were, the groups may be late: each has twice as long for its first words, up to this."""
UNTOLD_S: Final = 10.0
"""Who waits on for longer than this says why, once."""
_AWAY: Final = "group %s does not answer: its events are missing until it does"
GROUP_MAX: Final = 1023
READS_MAX: Final = 32
"""Balances read at a time."""
WITH_BALANCES_MAX: Final = 64
"""Events that wait for each other's balances."""
TRANSFERS: Final = frozenset(
    (EventKind.POST, EventKind.RESERVE, EventKind.COMMIT, EventKind.RELEASE, EventKind.REVERSE, EventKind.EXPIRE)
)
_SILENT: Final = Told(grpc.StatusCode.UNAVAILABLE, "the server that tells events fell silent")
_ENDED: Final = Told(grpc.StatusCode.UNAVAILABLE, "the server ended the stream of events")
_OLDER: Final = "the server is of a version that tells no events: upgrade it"

Begin: TypeAlias = str | Time | None
"""A cursor; or a time, 0 for the very first event; or None, for what happens from now on."""


class Wanted(TypedDict, total=False):
    """Which events to tell: what passes every filter given. Each takes at most 1024 items."""

    groups: Iterable[int]
    """All, if none is named: those of which a cursor says nothing from their beginning."""
    ledgers: Iterable[LedgerName]
    accounts: Iterable[Id]
    """On either side."""
    kinds: Iterable[EventKind]
    codes: Iterable[int]
    """An EXPIRE has that of its reservation."""
    refusals: bool
    """Whether to tell of refusals too."""
    balances: bool
    """Whether each transfer comes with what its accounts held after it: that is read one by one, so it is for hundreds
    of events a second, not for bulk."""
    subscription: str
    """A name under which the engine keeps how far the work is: whoever follows under it next goes on there."""
    wait_s: float
    """How long to wait while nobody answers, or another instance has the subscription: then a `Fault` says so. Without
    it, for ever."""


class Following:
    """The events of one client. Lives on its event loop."""

    def __init__(self, endpoints: Endpoints, coalescer: Coalescer, reads: Reads, timeout_s: float) -> None:
        self._endpoints, self._coalescer, self._reads, self._timeout_s = endpoints, coalescer, reads, timeout_s
        self._now_s = asyncio.get_running_loop().time
        self._kept: set[Subscription] = set()
        """The named subscriptions that this client has."""
        self._told_away: frozenset[int] = frozenset()
        """The groups that were silent when somebody last began to follow: that is said once."""

    async def close(self) -> None:
        """Let go of the named subscriptions: the next instance need not wait then."""
        for kept in tuple(self._kept):
            await kept.__aexit__(None, None, None)

    async def batches(self, begin: Begin, wanted: Wanted) -> AsyncGenerator[EventBatch, None]:
        """See `AsyncClient.event_batches`."""
        ledgers = [*_several(wanted, "ledgers")]
        if any(isinstance(one, str) for one in ledgers):
            until_s = self._now_s() + self._timeout_s
            ledgers = [(await self._reads.measured(0, one, until_s))[1] for one in ledgers]
        wanted["ledgers"] = ledgers
        name = wanted.get("subscription")
        if name is None:
            wait_s = wanted.get("wait_s", math.inf)
            async with aclosing(self._batches(request_of(begin, wanted), wait_s)) as batches:
                async for batch in batches:
                    for part in _parts(batch, wanted):
                        await self._add_balances(part, wanted)
                        yield part
            return
        for turn in itertools.count():
            try:
                async with aclosing(self._kept_batches(name, begin, wanted, was_answered=turn > 0)) as batches:
                    async for batch in batches:
                        yield batch
            except Fault as fault:
                if fault.reason != TAKEN or "wait_s" in wanted:
                    raise
                # This process stood still, or was cut off, for so long that another one took over: it is the next.

    async def _kept_batches(
        self, name: str, begin: Begin, wanted: Wanted, *, was_answered: bool
    ) -> AsyncGenerator[EventBatch, None]:
        """Yield batches under a name, once no other instance has it; raises `Fault` (`TAKEN`) where one took over."""
        wait_s, ledgers = wanted.get("wait_s", math.inf), cast(list[int], wanted.get("ledgers", []))
        async with Subscription(
            self._endpoints,
            name,
            ledgers,
            wait_s,
            is_closed=lambda: self._coalescer.is_closed,
            was_answered=was_answered,
            timeout_s=self._timeout_s,
        ) as kept:
            self._kept.add(kept)
            try:
                request = request_of(await self._behind(kept.places, begin, wanted) if kept.places else begin, wanted)
                async with aclosing(self._batches(request, wait_s, was_answered=True)) as batches:
                    async for batch in batches:
                        await kept.begin(batch.places)
                        for part in _parts(batch, wanted):
                            await self._add_balances(part, wanted)
                            kept.require_held()
                            part.worked_on = kept.worked_on
                            yield part
                            kept.worked_on(part)
            finally:
                self._kept.discard(kept)

    async def _behind(self, kept: Mapping[int, Place], begin: Begin, wanted: Wanted) -> str:
        """Return the cursor of a subscription behind what the engine has kept. That may lack a group, where the first
        instance ended before all had heard of it: there it begins as if it were new, and not now, but at the time that
        the others have reached. What came since would be missed."""
        request = request_of(None, wanted)
        _add_places(request, {group: place for group, place in kept.items() if group in (request.groups or kept)})
        places = await self._first_places(request, wanted)
        lacking = {group for group, place in places.items() if group not in kept and any(place)}  # else it was added
        if lacking:
            since = max(place.time for place in kept.values()) if begin is None else begin
            begun = await self._first_places(request_of(since, wanted), wanted)
            places = {**places, **{group: begun[group] for group in lacking & begun.keys()}}
        return cursor_of({**places, **kept})

    async def _first_places(self, request: SubscribeRequest, wanted: Wanted) -> Mapping[int, Place]:
        """Return where events would begin."""
        async with aclosing(self._batches(request, wanted.get("wait_s", math.inf), was_answered=True)) as batches:
            return (await anext(batches)).places

    async def _add_balances(self, batch: EventBatch, wanted: Wanted) -> None:
        """Read what accounts held after each transfer, if that is wanted: of the past, so it is the same each time."""
        if not (batch and wanted.get("balances")):
            return
        until_s = self._now_s() + wanted.get("wait_s", math.inf)
        transfers = [event for event in batch if event.kind in TRANSFERS]
        asked = [*{(one, event.timestamp) for event in transfers for one in (event.debit, event.credit)}]
        waiting, found = iter(asked), dict[tuple[bytes, int], int]()

        async def read() -> None:
            for account, time in waiting:
                held = await self._held(account, time, until_s)
                if held is not None:
                    found[account, time] = held

        readers = [asyncio.ensure_future(read()) for _ in range(min(READS_MAX, len(asked)))]
        try:
            await asyncio.gather(*readers)
        finally:
            for reader in readers:
                reader.cancel()
        batch.balances = found

    async def _held(self, account: bytes, time: int, until_s: float) -> int | None:
        """Return what an account held, as soon as its group says so; None if there is none. Raises `Fault` where nobody
        has said so at a time of the loop."""
        failures = 0
        while True:
            try:
                deadline_s = self._now_s() + self._timeout_s
                found = await self._reads.posted_at(account, time, Basis.BOOKED, Consistency.LINEARIZABLE, deadline_s)
                return signed(found.balance.balance)
            except NotFound:
                return None
            except Fault as fault:
                failures += 1
                pause = pause_s(fault.told, failures, 1)
                if self._coalescer.is_closed or not fault.told.is_transient or self._now_s() + pause >= until_s:
                    raise
                await asyncio.sleep(pause)

    async def _batches(
        self, request: SubscribeRequest, wait_s: float, *, was_answered: bool = False
    ) -> AsyncGenerator[EventBatch, None]:
        """`was_answered`: whether a server is known to be there, so that its absence is waited out from the first."""
        places: Mapping[int, Place] = {}
        failures, until_s = 0, self._now_s() + max(self._timeout_s, wait_s if was_answered else 0.0)
        heard_s, has_warned, silences = self._now_s(), False, _Silences()
        begins_s = SILENT_S_MAX
        while True:
            endpoint = self._endpoints.current
            told, begun, asked_s = _ENDED, False, self._now_s()
            try:
                async with aclosing(_answers(endpoint, request, begins_s)) as answers:
                    async for answer, packed in answers:
                        batch = EventBatch(answer, packed, places)
                        if begun:  # one may say where it begins, and fail again at once
                            failures, begins_s = 0, SILENT_S_MAX
                        if begun and has_warned:
                            has_warned = False
                            LOG.warning("events are told again")
                        is_heard, begun = begun, True
                        if not places:
                            self._tell_away(batch.places)
                        places = batch.places
                        silences.heard(batch, self._now_s() - asked_s)
                        yield batch
                        asked_s = self._now_s()
                        until_s, heard_s = asked_s + wait_s, asked_s if is_heard else heard_s
            except NotAnswered as failed:
                told = failed.told
            failures += 1
            if told is _SILENT and failures >= len(self._endpoints):
                begins_s = max(begins_s, min(2 * begins_s, BEGINS_S_MAX))
            pause = pause_s(told, failures, len(self._endpoints))
            if self._coalescer.is_closed:
                raise Unavailable(CLOSED, outcome_unknown=False)
            if not told.is_transient or self._now_s() + pause >= until_s:
                raise fault_of(told, outcome_unknown=False, attempts=failures)
            if not has_warned and self._now_s() - heard_s >= UNTOLD_S:
                has_warned = True
                LOG.warning(UNTOLD, told.message)
            if places:
                request.ClearField("from_time")
                del request.groups[:], request.begin[:]
                _begin_at(request, places)
            self._endpoints.leave(endpoint)
            await asyncio.sleep(pause)

    def _tell_away(self, places: Mapping[int, Place]) -> None:
        away = frozenset(group for group, place in places.items() if place.was_away)
        if not away <= self._told_away:
            LOG.warning(_AWAY, ", ".join(map(str, sorted(away))))
        self._told_away = away


class _Silences:
    """Says when one group tells nothing while others do: their router goes on, and asks for it without a word."""

    def __init__(self) -> None:
        self._waited_s = 0.0
        """For answers: the time that a program takes to work on them does not count."""
        self._heard_s: dict[int, float] = {}
        self._silent: set[int] = set()

    def heard(self, batch: EventBatch, waited_s: float) -> None:
        self._waited_s += waited_s
        self._heard_s[batch.group] = self._waited_s
        if batch.group in self._silent:
            self._silent.remove(batch.group)
            LOG.warning("group %d tells events again", batch.group)
        for group, place in batch.places.items():
            is_silent = self._waited_s - self._heard_s.setdefault(group, self._waited_s) > UNTOLD_S
            if is_silent and group not in self._silent:
                self._silent.add(group)
                if not place.was_away:  # that was said at the start
                    LOG.warning(_AWAY, group)


def _parts(batch: EventBatch, wanted: Wanted) -> Iterable[EventBatch]:
    return batch.parts(WITH_BALANCES_MAX) if wanted.get("balances") else (batch,)


async def _answers(
    endpoint: Endpoint, request: SubscribeRequest, begins_s: float
) -> AsyncGenerator[tuple[SubscribeResponse, bytes], None]:
    """Yield what a server tells, as `read_answer`; raises `NotAnswered`. begins_s: how long it may take to say where it
    begins, and to tell something."""
    patience_s = itertools.chain((begins_s, begins_s), itertools.repeat(SILENT_S_MAX))
    call = await endpoint.subscribe(request.SerializeToString())
    shown = endpoint.version
    try:
        while isinstance(data := await asyncio.wait_for(call.read(), next(patience_s)), bytes):  # else gRPC's mark
            yield read_answer(data)
    except grpc.aio.AioRpcError as error:
        told = endpoint.refused(told_by_error(error), shown)
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            told = told._replace(message=_OLDER)
        raise NotAnswered(told) from None
    except TimeoutError:
        raise NotAnswered(_SILENT) from None
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        # else gRPC says so of a call whose channel was closed here
    finally:
        call.cancel()


def request_of(begin: Begin, wanted: Wanted) -> SubscribeRequest:
    """Return a subscription as a message; raises `InvalidItem` naming what does not fit."""
    require_known(wanted, Wanted, "events")
    request = SubscribeRequest(
        groups=_whole(wanted, "groups", GROUP_MAX),
        ledgers=_whole(wanted, "ledgers", LEDGER_MAX),
        accounts=[as_id(one, "accounts") for one in _several(wanted, "accounts")],
        kinds=[f"EVENT_KIND_{EventKind(one).name}" for one in _several(wanted, "kinds")],
        codes=_whole(wanted, "codes", CODE_MAX),
        with_refusals=wanted.get("refusals", False),
    )
    if isinstance(begin, str):
        places = places_of(begin)
        strange = set(request.groups) - set(places)
        if strange:
            raise invalid(f"the cursor {begin!r} says nothing of group {min(strange)}: leave groups out", "begin")
        _add_places(request, {group: places[group] for group in request.groups or places})
        if not request.groups:
            request.from_time = 0  # groups of which it says nothing: it is of some, or they were added since
    elif begin is not None:
        request.from_time = time_ns(begin, "begin")
    return request


def _begin_at(request: SubscribeRequest, places: Mapping[int, Place]) -> None:
    """Go on where others ended, and follow no other group."""
    request.groups[:] = places
    _add_places(request, places)


def _add_places(request: SubscribeRequest, places: Mapping[int, Place]) -> None:
    request.begin.extend(GroupPosition(group=group, position=at, time=time) for group, (at, time) in places.items())


def _several(wanted: Wanted, name: Literal["groups", "ledgers", "accounts", "kinds", "codes"]) -> Iterable[Any]:
    """Return what was given for a filter; raises `WrongType` for one item without a list, also for an id: its bytes
    would be taken for many."""
    found = wanted.get(name, ())
    if isinstance(found, str | bytes) or not isinstance(found, Iterable):
        raise wrong_type(f"{name} is {found!r}; it must be a list, such as {name}=[{found!r}]", name)
    return found


def _whole(wanted: Wanted, name: Literal["groups", "ledgers", "codes"], most: int) -> list[int]:
    return [whole(one, name, most) for one in _several(wanted, name)]
