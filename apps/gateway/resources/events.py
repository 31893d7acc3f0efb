"""The event stream, as server-sent events whose `id` is the engine's cursor.

The gateway keeps no position. A caller that reconnects to any gateway with its last cursor misses no event.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import islice
from typing import Any, Final

import msgspec
from starlette.types import Receive, Send

from apps.gateway import inputs, outputs
from apps.gateway.operations import Call, Operation
from apps.gateway.problems import invalid_field, problem_of_fault, quote_value
from apps.gateway.sessions import Session
from apps.gateway.values import (
    format_amount,
    format_id,
    format_optional_id,
    format_reference,
    format_time,
    parse_id,
    parse_time,
)
from postingengine import AMOUNT_ALL, Event, EventBatch, EventKind, Fault, Outcome
from postingengine.events import places_of
from postingengine.following import GROUP_MAX, TRANSFER_EVENT_KINDS

LAST_EVENT_ID: Final = "Last-Event-ID"
MEDIA_TYPE: Final = "text/event-stream"
RECONNECT_S_MAX: Final = 30.0
"""How long a stream waits for an unavailable cluster before it ends with an error."""
CANCEL_INTERVAL_S: Final = 0.1
EVENTS_PER_WRITE: Final = 64
"""Most events that are converted before other requests get a turn."""

_ACCOUNT_EVENT_KINDS: Final = (EventKind.CREATE_ACCOUNT, EventKind.UPDATE_ACCOUNT)
_HEADERS: Final = [
    (b"content-type", MEDIA_TYPE.encode()),
    (b"x-accel-buffering", b"no"),  # Otherwise nginx holds the events back.
]


class EventStream:
    """An open subscription that is ready to be sent to one caller."""

    def __init__(
        self, session: Session, first: EventBatch, batches: AsyncGenerator[EventBatch, None], duration_s: float | None
    ) -> None:
        self._session, self._first, self._batches, self._duration_s = session, first, batches, duration_s

    async def run(
        self, receive: Receive, send: Send, headers: list[tuple[bytes, bytes]], stopping: asyncio.Event
    ) -> None:
        """Send events until the caller disconnects, the duration has passed or `stopping` is set."""
        async with aclosing(self._batches):
            await send({"type": "http.response.start", "status": 200, "headers": [*_HEADERS, *headers]})
            await self._send_batch(self._first, send)
            forwarding = asyncio.create_task(self._forward(send))
            tasks = {
                forwarding,
                asyncio.create_task(_wait_for_disconnect(receive)),
                asyncio.create_task(stopping.wait()),
            }
            try:
                await asyncio.wait(tasks, timeout=self._duration_s, return_when=asyncio.FIRST_COMPLETED)
            finally:
                await _cancel_all(tasks)
            if not forwarding.cancelled():
                forwarding.result()
            await send({"type": "http.response.body", "body": b""})

    async def _forward(self, send: Send) -> None:
        try:
            async for batch in self._batches:
                await self._send_batch(batch, send)
        except Fault as fault:
            await _write(send, b"event: problem\ndata: %s\n\n" % msgspec.json.encode(problem_of_fault(fault)))

    async def _send_batch(self, batch: EventBatch, send: Send) -> None:
        events = iter(batch)
        while rendered := [await _render_event(self._session, event) for event in islice(events, EVENTS_PER_WRITE)]:
            messages = (
                b"id: %s\ndata: %s\n\n" % (event.cursor.encode(), msgspec.json.encode(event)) for event in rendered
            )
            await _write(send, b"".join(messages))
            await asyncio.sleep(0)
        if not batch:
            # A message without data is not dispatched. It advances the caller's cursor and keeps the connection alive.
            await _write(send, b"id: %s\n\n" % batch.cursor.encode())


async def stream_events(call: Call, query: inputs.EventQuery) -> EventStream:
    """Stream events as they happen.

    The response is a stream of server-sent events. Each message has a cursor as its `id` and one event as its `data`.
    Messages without `data` only advance the cursor. To resume without a gap, send the last cursor in the
    `Last-Event-ID` header, as `EventSource` does, or in `after`. If the stream fails, its last message has the type
    `problem`.
    """
    if query.after is not None and query.from_time is not None:
        raise invalid_field("from", "cannot be combined with after: send only one of them")
    begin: str | int | None = None
    if last_event_id := call.request.header(b"last-event-id"):
        begin = _check_cursor(last_event_id, LAST_EVENT_ID)
    elif query.after is not None:
        begin = _check_cursor(query.after, "after")
    elif query.from_time is not None:
        begin = parse_time(query.from_time, "from", is_lower_bound=True)
    batches = call.session.client.event_batches(
        begin,
        accounts=[parse_id(account, "account") for account in query.account],
        ledgers=[(await call.session.ledger_by_code(code)).ledger for code in query.ledger],
        kinds=[EventKind[kind.upper()] for kind in query.kind],
        codes=query.code,
        refusals=query.refusals,
        wait_s=RECONNECT_S_MAX,
    )
    # Wait for the engine's first response, so that a missing role or a bad cursor gets a proper status.
    return EventStream(call.session, await anext(batches), batches, query.duration_s)


def _check_cursor(cursor: str, field: str) -> str:
    try:
        is_valid = max(places_of(cursor)) <= GROUP_MAX
    except ValueError:
        is_valid = False
    if not is_valid:
        raise invalid_field(field, f"must be the cursor of an event; got {quote_value(cursor)}")
    return cursor


async def _cancel_all(tasks: "set[asyncio.Task[Any]]") -> None:
    """Cancel the tasks until they have ended.

    One request is not enough. In Python 3.11, the client's `asyncio.wait_for` ignores a cancellation that arrives
    together with a batch of events, and the stream would then never end.
    """
    while tasks:
        for task in tasks:
            task.cancel()
        _, tasks = await asyncio.wait(tasks, timeout=CANCEL_INTERVAL_S)


async def _write(send: Send, data: bytes) -> None:
    await send({"type": "http.response.body", "body": data, "more_body": True})


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


async def _render_event(session: Session, event: Event) -> outputs.Event:
    is_transfer, is_account = event.kind in TRANSFER_EVENT_KINDS, event.kind in _ACCOUNT_EVENT_KINDS
    has_ledger = (is_transfer or is_account) and event.ledger != 0
    ledger = await session.ledger_by_number(
        event.ledger, may_exist=has_ledger and event.outcome is not Outcome.LEDGER_UNKNOWN
    )
    return outputs.Event(
        id=format_id(event.id),
        kind=event.kind.name.lower(),
        outcome=event.outcome.name,
        account=format_id(event.account) if is_account else None,
        debit=format_id(event.debit) if is_transfer else None,
        credit=format_id(event.credit) if is_transfer else None,
        amount=format_amount(event.amount, ledger.scale) if is_transfer and event.amount != AMOUNT_ALL else None,
        ledger=ledger.code if has_ledger else None,
        code=event.code,
        reference=format_reference(event.reference),
        description=event.description or None,
        original=format_optional_id(event.followed) if is_transfer else None,
        caller=event.asked_by or None,
        booked_at=format_time(event.timestamp),
        effective_at=format_time(event.effective_at if is_transfer else event.timestamp),
        event_id=f"{event.group}:{event.position}",
        cursor=event.cursor,
    )


OPERATIONS: Final = (Operation("GET", "/v1/events", stream_events, inputs.EventQuery, outputs.Event, is_stream=True),)
