"""Streams events from the engine, and resumes on another server without a gap after a failure."""

import asyncio
import itertools
import logging
import math
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from typing import Any, Final, Literal, TypeAlias, TypedDict, cast

import grpc
import grpc.aio

from postingengine.common.amounts import LedgerName, signed
from postingengine.common.faults import ErrorStatus, Fault, invalid, wrong_type
from postingengine.common.ids import Id, as_id
from postingengine.common.transfers import Time, time_ns
from postingengine.common.wire import read_answer
from postingengine.events import EventBatch, EventKind, Place, cursor_of, places_of
from postingengine.faults import NotAllowed, NotFound, Unavailable, decode_rpc_error, fault_of
from postingengine.finding import check_owners
from postingengine.messages import CODE_MAX, LEDGER_MAX, require_known, whole
from postingengine.reading import ClientReader, Consistency
from postingengine.sending.balancer import Endpoints
from postingengine.sending.coalescer import CLOSED, Coalescer
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.retry import pause_s
from postingengine.sending.stream import AttemptFailed
from postingengine.statements import Basis
from postingengine.subscriptions import STALL_WARNING, TAKEN, Subscription
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse

LOG: Final = logging.getLogger(__name__)

STREAM_IDLE_S_MAX: Final = 5.0
"""A server that sends nothing for this long is abandoned, because servers report progress every second or two."""
STREAM_START_S_MAX: Final = 40.0
"""Longest timeout for the first responses of an event stream.

The timeout doubles after every server has timed out, because the groups may be slow.
"""
STALL_WARNING_S: Final = 10.0
"""Time without any response on an event stream after which the client logs one warning."""
_GROUP_UNAVAILABLE_WARNING: Final = "group %s does not answer: its events are delayed until it does"
GROUP_MAX: Final = 1023
BALANCE_READS_MAX: Final = 32
"""Most balance reads that run concurrently while account balances are added to a batch of events."""
WITH_BALANCES_MAX: Final = 64
"""Most events per delivered batch if balances are requested, because all of a batch's balances are read before it is
delivered.
"""
TRANSFER_EVENT_KINDS: Final = frozenset(
    (
        EventKind.POST,
        EventKind.RESERVE,
        EventKind.COMMIT,
        EventKind.RELEASE,
        EventKind.REVERSE,
        EventKind.ADJUST,
        EventKind.EXPIRE,
    )
)
_STREAM_TIMED_OUT: Final = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "the server stopped responding on the event stream")
_STREAM_ENDED: Final = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "the server ended the stream of events")

Begin: TypeAlias = str | Time | None
"""Where an event stream starts: a cursor, a time (0 for the very first event), or None for new events only."""


class Wanted(TypedDict, total=False):
    """Keyword arguments of `events`. An event must pass every filter, and each filter takes at most 1024 items."""

    groups: Iterable[int]
    """The groups whose events to receive.

    The default is all groups, and a group that the cursor omits then starts at its first event.
    """
    ledgers: Iterable[LedgerName]
    accounts: Iterable[Id]
    """Only events with one of these accounts on either side."""
    owners: Iterable[str]
    """Only events with an account of one of these owners, including accounts that are created later.

    A caller whose role covers only some owners gets those by default, unless it names `accounts`.
    """
    kinds: Iterable[EventKind]
    codes: Iterable[int]
    """Only events with one of these codes. An EXPIRE has the code of its reservation."""
    refusals: bool
    """Whether to include refused requests."""
    entries: bool
    """Whether to receive each account's entries in order: every transfer and expiry once per side, with `Event.entry`.

    `accounts` then selects only the entries of those accounts. It cannot be combined with `refusals`.
    """
    balances: bool
    """Whether to add both accounts' balances after each transfer.

    Each balance is a separate read, so this suits hundreds of events per second but not bulk load. A stream by owner
    has only the balances of those owners' accounts.
    """
    payments: bool
    """Whether each transfer and expiry must have its `request_id` and `payment_id`, which costs the server lookups."""
    subscription: str
    """A name under which the engine stores the cursor, so that the next subscriber with this name resumes there."""
    binding: str
    """A text of up to 64 characters that identifies the target and the filter of a subscription's consumer.

    The engine stores it with the cursor, and refuses a later consumer that has another binding.
    """
    rebind: bool
    """Whether to take over a subscription that has another binding, and so to miss the events before its cursor."""
    wait_s: float
    """How long to wait for a server, or for another instance to release the subscription, before raising `Fault`.

    The default is to wait indefinitely.
    """


class EventStreams:
    """Runs the event streams of one client. Use it only on the client's event loop."""

    def __init__(self, endpoints: Endpoints, coalescer: Coalescer, reads: ClientReader, timeout_s: float) -> None:
        self._endpoints, self._coalescer, self._reads, self._timeout_s = endpoints, coalescer, reads, timeout_s
        self._now_s = asyncio.get_running_loop().time
        self._subscriptions: set[Subscription] = set()
        """The named subscriptions that this client currently holds."""
        self._reported_unavailable: frozenset[int] = frozenset()
        """Groups that were unavailable when the last stream started, remembered so that the warning is logged once."""

    async def close(self) -> None:
        """Release the named subscriptions, so that other instances can take over at once."""
        for subscription in tuple(self._subscriptions):
            await subscription.__aexit__(None, None, None)

    async def batches(self, begin: Begin, wanted: Wanted) -> AsyncGenerator[EventBatch]:
        """Yield event batches, as described in `AsyncClient.event_batches`."""
        ledgers = [*_filter_items(wanted, "ledgers")]
        if any(isinstance(ledger, str) for ledger in ledgers):
            until_s = self._now_s() + self._timeout_s
            ledgers = [(await self._reads.codes.resolve(0, ledger, until_s))[1] for ledger in ledgers]
        wanted["ledgers"], wanted["owners"] = ledgers, check_owners(wanted.get("owners", ()))
        name = wanted.get("subscription")
        if name is None:
            wait_s = wanted.get("wait_s", math.inf)
            async with aclosing(self._batches(request_of(begin, wanted), wait_s)) as batches:
                async for batch in batches:
                    for sub_batch in _split_for_balances(batch, wanted):
                        await self._add_balances(sub_batch, wanted)
                        yield sub_batch
            return
        for turn in itertools.count():
            try:
                async with aclosing(self._subscription_batches(name, begin, wanted, was_answered=turn > 0)) as batches:
                    async for batch in batches:
                        yield batch
            except Fault as fault:
                if fault.reason != TAKEN or "wait_s" in wanted:
                    raise
                # Another instance took over while this process was stalled or disconnected. Wait for the next turn.

    async def _subscription_batches(
        self, name: str, begin: Begin, wanted: Wanted, *, was_answered: bool
    ) -> AsyncGenerator[EventBatch]:
        """Acquire a named subscription and yield its batches.

        Raise `Fault` (`TAKEN`) if another instance takes over.
        """
        wait_s, ledgers = wanted.get("wait_s", math.inf), cast(list[int], wanted.get("ledgers", []))
        async with Subscription(
            self._endpoints,
            name,
            ledgers,
            wait_s,
            is_closed=lambda: self._coalescer.is_closed,
            was_answered=was_answered,
            timeout_s=self._timeout_s,
            binding=wanted.get("binding", ""),
            rebinds=wanted.get("rebind", False),
        ) as subscription:
            self._subscriptions.add(subscription)
            try:
                request = request_of(
                    await self._resume_cursor(subscription.places, begin, wanted) if subscription.places else begin,
                    wanted,
                )
                async with aclosing(self._batches(request, wait_s, was_answered=True)) as batches:
                    async for batch in batches:
                        await subscription.begin(batch.places)
                        for sub_batch in _split_for_balances(batch, wanted):
                            await self._add_balances(sub_batch, wanted)
                            subscription.require_held()
                            sub_batch.worked_on = subscription.worked_on
                            yield sub_batch
                            subscription.worked_on(sub_batch)
            finally:
                self._subscriptions.discard(subscription)

    async def _resume_cursor(self, stored: Mapping[int, Place], begin: Begin, wanted: Wanted) -> str:
        """Return the cursor from which a named subscription resumes. `stored` holds the journal position that the
        engine saved for each group.

        A group has no stored position if the first subscriber stopped before saving to every group. That group's events
        start at `begin`. Without `begin`, they start at the time that the other groups have reached, because starting
        at the present would skip events.
        """
        request = request_of(None, wanted)
        _add_places(request, {group: place for group, place in stored.items() if group in (request.groups or stored)})
        places = await self._start_positions(request, wanted)
        # A group at position zero was added later.
        missing_groups = {group for group, place in places.items() if group not in stored and any(place)}
        if missing_groups:
            start_point = max(place.time for place in stored.values()) if begin is None else begin
            start_places = await self._start_positions(request_of(start_point, wanted), wanted)
            places = {**places, **{group: start_places[group] for group in missing_groups & start_places.keys()}}
        return cursor_of({**places, **stored})

    async def _start_positions(self, request: SubscribeRequest, wanted: Wanted) -> Mapping[int, Place]:
        """Return the journal position at which each group's events would start for this subscribe request."""
        async with aclosing(self._batches(request, wanted.get("wait_s", math.inf), was_answered=True)) as batches:
            return (await anext(batches)).places

    async def _add_balances(self, batch: EventBatch, wanted: Wanted) -> None:
        """Add to an event batch both accounts' balances after each transfer, if the caller requested balances.

        The balances are historical, so redelivery gives the same values.
        """
        if not (batch and wanted.get("balances")):
            return
        until_s = self._now_s() + wanted.get("wait_s", math.inf)
        transfers = [event for event in batch if event.kind in TRANSFER_EVENT_KINDS]
        others = batch.list_other_owners_accounts()
        lookups = [
            *{(account, event.timestamp) for event in transfers for account in {event.debit, event.credit} - others}
        ]
        remaining_lookups, balances = iter(lookups), dict[tuple[bytes, int], int]()

        async def read() -> None:
            for account, time in remaining_lookups:
                try:
                    balance = await self._read_balance(account, time, until_s)
                except NotAllowed:
                    if not wanted.get("accounts"):
                        raise
                    continue  # The caller may read the named accounts, so this is another owner's account.
                if balance is not None:
                    balances[account, time] = balance

        readers = [asyncio.ensure_future(read()) for _ in range(min(BALANCE_READS_MAX, len(lookups)))]
        try:
            await asyncio.gather(*readers)
        finally:
            for reader in readers:
                reader.cancel()
        batch.balances = balances

    async def _read_balance(self, account: bytes, time: int, until_s: float) -> int | None:
        """Return an account's posted balance at `time`, or None if it does not exist.

        Retry until `until_s`, then raise.
        """
        failures = 0
        while True:
            try:
                deadline_s = self._now_s() + self._timeout_s
                response = await self._reads.read_balance_at(
                    account, time, Basis.BOOKED, Consistency.LINEARIZABLE, deadline_s
                )
                return signed(response.balance.balance)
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
    ) -> AsyncGenerator[EventBatch]:
        """Yield event batches from a server, reconnecting after failures.

        `wait_s` limits how long to keep reconnecting. It also applies to the first connection if `was_answered` is set,
        which means that a server has responded before.
        """
        places: Mapping[int, Place] = {}
        failures, until_s = 0, self._now_s() + max(self._timeout_s, wait_s if was_answered else 0.0)
        last_response_s, has_warned, stall_monitor = self._now_s(), False, _GroupStallMonitor()
        start_timeout_s = STREAM_IDLE_S_MAX
        while True:
            endpoint = self._endpoints.current
            status, has_started, requested_s = _STREAM_ENDED, False, self._now_s()
            try:
                async with aclosing(_stream_responses(endpoint, request, start_timeout_s)) as responses:
                    async for response, packed_events in responses:
                        batch = EventBatch(response, packed_events, places)
                        # The first response does not count, because a server may send it and then fail at once.
                        if has_started:
                            failures, start_timeout_s = 0, STREAM_IDLE_S_MAX
                        if has_started and has_warned:
                            has_warned = False
                            LOG.warning("the event stream has resumed")
                        is_progress, has_started = has_started, True
                        if not places:
                            self._warn_unavailable_groups(batch.places)
                        places = batch.places
                        stall_monitor.record_batch(batch, self._now_s() - requested_s)
                        yield batch
                        requested_s = self._now_s()
                        until_s, last_response_s = requested_s + wait_s, requested_s if is_progress else last_response_s
            except AttemptFailed as error:
                status = error.status
            failures += 1
            if status is _STREAM_TIMED_OUT and failures >= len(self._endpoints):
                start_timeout_s = max(start_timeout_s, min(2 * start_timeout_s, STREAM_START_S_MAX))
            pause = pause_s(status, failures, len(self._endpoints))
            if self._coalescer.is_closed:
                raise Unavailable(CLOSED, outcome_unknown=False)
            if not status.is_transient or self._now_s() + pause >= until_s:
                raise fault_of(status, outcome_unknown=False, attempts=failures)
            if not has_warned and self._now_s() - last_response_s >= STALL_WARNING_S:
                has_warned = True
                LOG.warning(STALL_WARNING, status.message)
            if places:
                request.ClearField("from_time")
                del request.begin[:]
                request.groups[:] = places
                _add_places(request, places)
            self._endpoints.fail_over(endpoint)
            await asyncio.sleep(pause)

    def _warn_unavailable_groups(self, places: Mapping[int, Place]) -> None:
        unavailable_groups = frozenset(group for group, place in places.items() if place.was_away)
        if not unavailable_groups <= self._reported_unavailable:
            LOG.warning(_GROUP_UNAVAILABLE_WARNING, ", ".join(map(str, sorted(unavailable_groups))))
        self._reported_unavailable = unavailable_groups


class _GroupStallMonitor:
    """Logs a warning if one group stops sending events while others continue, because the router retries silently."""

    def __init__(self) -> None:
        self._waited_s = 0.0
        """Total time spent waiting for responses, which excludes the application's processing time."""
        self._last_batch_s: dict[int, float] = {}
        self._stalled_groups: set[int] = set()

    def record_batch(self, batch: EventBatch, waited_s: float) -> None:
        self._waited_s += waited_s
        self._last_batch_s[batch.group] = self._waited_s
        if batch.group in self._stalled_groups:
            self._stalled_groups.remove(batch.group)
            LOG.warning("the events of group %d have resumed", batch.group)
        for group, place in batch.places.items():
            is_silent = self._waited_s - self._last_batch_s.setdefault(group, self._waited_s) > STALL_WARNING_S
            if is_silent and group not in self._stalled_groups:
                self._stalled_groups.add(group)
                if not place.was_away:  # An unavailable group was already reported at the start.
                    LOG.warning(_GROUP_UNAVAILABLE_WARNING, group)


def _split_for_balances(batch: EventBatch, wanted: Wanted) -> Iterable[EventBatch]:
    return batch.parts(WITH_BALANCES_MAX) if wanted.get("balances") else (batch,)


async def _stream_responses(
    endpoint: Endpoint, request: SubscribeRequest, start_timeout_s: float
) -> AsyncGenerator[tuple[SubscribeResponse, bytes]]:
    """Yield a server's decoded responses. Raise `AttemptFailed` if the stream fails or goes quiet.

    `start_timeout_s` is the timeout for each of the first two responses.
    """
    timeouts_s = itertools.chain((start_timeout_s, start_timeout_s), itertools.repeat(STREAM_IDLE_S_MAX))
    call = await endpoint.subscribe(request.SerializeToString())
    credentials_version = endpoint.version
    try:
        for timeout_s in timeouts_s:
            async with asyncio.timeout(timeout_s):
                data = await call.read()
            if not isinstance(data, bytes):  # This is gRPC's end-of-stream marker.
                return
            yield read_answer(data)
    except grpc.aio.AioRpcError as error:
        raise AttemptFailed(endpoint.reclassify_auth_failure(decode_rpc_error(error), credentials_version)) from None
    except TimeoutError:
        raise AttemptFailed(_STREAM_TIMED_OUT) from None
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        # Otherwise gRPC raised it because this client closed the channel.
    finally:
        call.cancel()


def request_of(begin: Begin, wanted: Wanted) -> SubscribeRequest:
    """Build the `SubscribeRequest`. Raise `InvalidItem` for an invalid argument."""
    require_known(wanted, Wanted, "events")
    request = SubscribeRequest(
        groups=_integer_filter(wanted, "groups", GROUP_MAX),
        ledgers=_integer_filter(wanted, "ledgers", LEDGER_MAX),
        accounts=[as_id(account, "accounts") for account in _filter_items(wanted, "accounts")],
        kinds=[f"EVENT_KIND_{EventKind(kind).name}" for kind in _filter_items(wanted, "kinds")],
        codes=_integer_filter(wanted, "codes", CODE_MAX),
        with_refusals=wanted.get("refusals", False),
        entries=wanted.get("entries", False),
        with_payments=wanted.get("payments", False),
        owners=check_owners(wanted.get("owners", ())),
    )
    if request.entries and (request.with_refusals or not TRANSFER_EVENT_KINDS.issuperset(request.kinds)):
        raise invalid("refusals and changes of accounts or settings have no entries: read them as events", "entries")
    if isinstance(begin, str):
        places = places_of(begin)
        unknown_groups = set(request.groups) - set(places)
        if unknown_groups:
            raise invalid(
                f"the cursor {begin!r} has no position for group {min(unknown_groups)}: omit `groups`, or list only "
                "the cursor's groups",
                "begin",
            )
        _add_places(request, {group: places[group] for group in request.groups or places})
        if not request.groups:
            request.from_time = 0  # Groups missing from the cursor start at their first event.
    elif begin is not None:
        request.from_time = time_ns(begin, "begin")
    return request


def _add_places(request: SubscribeRequest, places: Mapping[int, Place]) -> None:
    request.begin.extend(
        GroupPosition(group=group, position=position, time=time) for group, (position, time) in places.items()
    )


def _filter_items(wanted: Wanted, name: Literal["groups", "ledgers", "accounts", "kinds", "codes"]) -> Iterable[Any]:
    """Return the values of the event filter `name`.

    Raise `WrongType` for a single value outside a list, because an id would be iterated as bytes.
    """
    items = wanted.get(name, ())
    if isinstance(items, str | bytes) or not isinstance(items, Iterable):
        raise wrong_type(f"{name} is {items!r}; it must be a list, such as {name}=[{items!r}]", name)
    return items


def _integer_filter(wanted: Wanted, name: Literal["groups", "ledgers", "codes"], maximum: int) -> list[int]:
    return [whole(item, name, maximum) for item in _filter_items(wanted, name)]
