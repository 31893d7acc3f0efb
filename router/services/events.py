"""Serves FollowEvents by turning the packed responses of Subscribe into typed events with one cursor."""

import asyncio
from collections.abc import Iterator
from itertools import batched
from typing import Any, Final, cast

import numpy as np

from engine.core.formats.records import Kind
from engine.core.outcomes import took_effect
from engine.rpc.grpc.server import Context
from engine.rpc.read_batches.internal_reads import NestedCall
from postingengine.common.event_cursors import format_cursor, format_event_id, parse_cursor
from postingengine.common.ids import NO_ID
from postingengine.common.rows import EVENT_RECORD
from postingengine.common.spelling import MisspelledField, format_amount, format_id, format_time, parse_id, parse_time
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.event_pb2 import EventOrigin, EventPayment, EventTexts, SubscribeRequest, SubscribeResponse
from postingengine.v1.transfer_pb2 import TRANSFER_KIND_RELEASE
from router.services.payments import add_names
from router.services.service_call import ServiceCall, spell_stored_reference

EVENTS_PER_RESPONSE: Final = 200
"""The most events that are converted without a pause, so that a long backlog does not delay payments."""
_ACCOUNT_KINDS: Final = (Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT)
_KINDS: Final = (Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE, Kind.ADJUST, Kind.EXPIRE)
_NO_TEXTS: Final = EventTexts()


async def follow_events(call: ServiceCall, request: api.FollowEventsRequest) -> None:
    """Serve FollowEvents. Raises `CallFailed` or `MisspelledField`."""
    query = SubscribeRequest(
        accounts=[parse_id(account, f"accounts[{index}]") for index, account in enumerate(request.accounts)],
        ledgers=[(await call.find_ledger(code)).ledger for code in request.ledgers],
        kinds=cast(Any, [*_KINDS, *_ACCOUNT_KINDS]),
        with_refusals=request.with_refusals,
        with_payments=True,
    )
    if (places := parse_cursor(request.cursor) if request.cursor else {}) is None:
        raise MisspelledField("cursor", "must be the cursor of an earlier event or response")
    for group, (position, time_ns) in places.items():
        query.begin.add(group=group, position=position, time=time_ns)
    if request.start_time and not places:
        query.from_time = parse_time(request.start_time, "start_time", is_lower_bound=True)
    subscribe = call.backend.secured_handlers["Subscribe"]
    await subscribe(query.SerializeToString(), cast(Context, _EventStream(call, places, request.omit_names)))


class _EventStream(NestedCall):
    """The context of the nested Subscribe call, which passes each of its responses on to the caller."""

    def __init__(self, call: ServiceCall, places: dict[int, tuple[int, int]], omit_names: bool) -> None:
        super().__init__(call.context, call.deadline_s)
        self._backend, self._context, self._places, self._omit_names = call.backend, call.context, places, omit_names

    def time_remaining(self) -> Any:
        """Return the seconds until the caller's deadline, or None if the stream has none."""
        return self._context.time_remaining()

    async def write(self, data: bytes) -> None:
        """Send the events of a serialized SubscribeResponse. Raises `CallFailed`."""
        page = SubscribeResponse.FromString(data)
        texts, ids = {item.event: item for item in page.texts}, {item.event: item for item in page.payments}
        response = api.FollowEventsResponse()
        for chunk in batched(enumerate(self._start_events(page)), EVENTS_PER_RESPONSE, strict=False):
            if response.events:
                response.cursor = response.events[-1].cursor
                await self._context.write(response.SerializeToString())
                await asyncio.sleep(0)
            until_s = asyncio.get_running_loop().time() + self._backend.timeout_s
            call, response = ServiceCall(self._backend, self._context, until_s), api.FollowEventsResponse()
            for index, (event, row) in chunk:
                await _add_subject(call, event, row, texts.get(index, _NO_TEXTS), ids.get(index))
            events = [event for _, (event, _) in chunk]
            if not self._omit_names:
                await _add_event_names(call, events)
            response.events.extend(events)
        self._places |= {place.group: (place.position, place.time) for place in page.next}
        response.cursor = format_cursor(self._places)
        await self._context.write(response.SerializeToString())

    def _start_events(self, page: SubscribeResponse) -> Iterator[tuple[api.LedgerEvent, tuple[Any, ...]]]:
        """Yield each event without its subject, together with the fields of its packed record."""
        booked, origins = {item.event: item.time for item in page.booked}, [EventOrigin(), *page.origins]
        rows = zip(EVENT_RECORD.iter_unpack(page.packed), np.frombuffer(page.positions, "<u8").tolist(), strict=True)
        for index, (row, position) in enumerate(rows):
            journal_ns, _, _, _, kind, _, outcome, _ = row[8:]
            origin = next(origin for origin in reversed(origins) if origin.position <= position)
            self._places[page.group] = position + 1, journal_ns
            event = api.LedgerEvent(
                id=format_event_id(page.group, position, origin.position, origin.cluster_id),
                cursor=format_cursor(self._places),
                kind=kind,
                outcome=outcome,
                booked_at=format_time(booked.get(index, journal_ns)),
            )
            yield event, row


async def _add_subject(
    call: ServiceCall, event: api.LedgerEvent, row: tuple[Any, ...], texts: EventTexts, ids: EventPayment | None
) -> None:
    id, debit, credit, low, high, original, reference, value_ns, _, number, _, code, kind, _, outcome, leg_index = row
    ledger = await call.find_ledger(number)
    if kind in _ACCOUNT_KINDS:
        event.account.id, event.account.ledger = format_id(id if kind == Kind.CREATE_ACCOUNT else debit), ledger.code
        return
    request_id, payment_id = (id, id) if ids is None else (ids.request_id, ids.payment_id)
    if not payment_id or (ids is None and (leg_index or kind > Kind.RESERVE)):
        request_id, payment_id = await call.find_payment_ids(id)
    leg = api.PaymentLeg(
        id=format_id(id),
        kind=TRANSFER_KIND_RELEASE if kind == Kind.EXPIRE else kind,
        debit=format_id(debit),
        credit=format_id(credit),
        amount=format_amount(low | high << 64 if took_effect(outcome) else 0, ledger.scale),
        ledger=ledger.code,
        original=None if original == NO_ID else format_id(original),
        outcome=outcome,
        booked_at=event.booked_at,
    )
    subject = api.LedgerEvent.PaymentEvent(
        payment_id=format_id(payment_id),
        request_id=None if kind == Kind.EXPIRE else format_id(request_id),
        leg=leg,
        effective_at=format_time(value_ns) if value_ns else event.booked_at,
        code=code,
        reference=spell_stored_reference(reference, texts.reference_text),
        description=texts.description,
        metadata=texts.metadata,
    )
    event.payment.CopyFrom(subject)


async def _add_event_names(call: ServiceCall, events: list[api.LedgerEvent]) -> None:
    accounts = [event.account for event in events if event.HasField("account")]
    legs = [event.payment.leg for event in events if event.HasField("payment")]
    names = await add_names(call, legs, [account.id for account in accounts])
    for account in accounts:
        account.name = names.get(account.id, "")
