"""The event stream, as server-sent events whose `id` is the engine's cursor.

The gateway keeps no position. A caller that reconnects to any gateway with its last cursor misses no event.

The format allows for libraries that depart from the standard:

- The `id` line follows the data, because version 2 of npm's `eventsource` keeps a cursor before its message is
  complete.
- A stream without a start sends its first cursor with empty data, because versions 3 and 4 ignore a message without
  data. That message has its own type, and its `data` line has no colon, so that other readers skip it.
- The data is ASCII, because Python's `requests` and `httpx` also split lines at Unicode line separators.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice
from typing import Final

import msgspec
from starlette.types import Receive, Send

from apps.gateway import inputs, outputs
from apps.gateway.incoming import IncomingRequest
from apps.gateway.operations import Call, Operation
from apps.gateway.problems import ProblemError, invalid_field, problem_of_fault
from apps.gateway.resources.annotations import render_change
from apps.gateway.sessions import Session
from apps.gateway.values import format_flags, format_optional_id, format_reference
from operations.common.account_changes import name_balance_limit
from operations.common.event_stream import ACCOUNT_EVENT_KINDS, ANNOTATION_EVENT_KINDS
from postingengine import (
    AMOUNT_ALL,
    NO_LIMIT,
    AccountFlag,
    ControlChanges,
    Event,
    EventBatch,
    EventKind,
    Fault,
    Flag,
    Kind,
    Limits,
    Outcome,
    Side,
    list_changed_controls,
)
from postingengine.common.spelling import format_amount, format_id, format_time, parse_id, parse_time

LAST_EVENT_ID: Final = "Last-Event-ID"
MEDIA_TYPE: Final = "text/event-stream"
CONTENT_TYPE: Final = f"{MEDIA_TYPE}; charset=utf-8"
RECONNECT_S_MAX: Final = 30.0
"""How long a stream waits for an unavailable cluster before it ends with an error."""
CURSOR_CHECK_S_MAX: Final = 1.0
"""How long a stream waits for an unavailable group to accept its cursor before it starts with the other groups."""
EVENTS_PER_WRITE: Final = 64
"""Most events that are converted before other requests get a turn."""
STALLED_WRITE_S: Final = 1.0
"""Time after which a blocked write closes the stream from the cluster, so that a stalled caller holds no backlog."""

_TRANSFER_EVENT_KINDS: Final = frozenset({EventKind.EXPIRE, *(EventKind[kind.name] for kind in Kind)})
_HEADERS: Final = [
    (b"content-type", CONTENT_TYPE.encode()),
    (b"x-accel-buffering", b"no"),  # Otherwise nginx holds the events back.
]


class EventStream:
    """An open subscription that is ready to be sent to one caller."""

    def __init__(
        self,
        session: Session,
        first: EventBatch,
        batches: AsyncGenerator[EventBatch],
        resume: Callable[[str], AsyncGenerator[EventBatch]],
        duration_s: float | None,
        *,
        announces_start: bool,
    ) -> None:
        """`batches` follows `first`. `resume` opens the same stream again after a cursor."""
        self._announces_start, self._resume = announces_start, resume
        self._session, self._first, self._batches, self._duration_s = session, first, batches, duration_s

    async def run(
        self, receive: Receive, send: Send, headers: list[tuple[bytes, bytes]], stopping: asyncio.Event
    ) -> None:
        """Send events until the caller disconnects, the duration has passed or `stopping` is set."""
        async with aclosing(self._batches):
            await send({"type": "http.response.start", "status": 200, "headers": [*_HEADERS, *headers]})
            if self._announces_start and not self._first:
                await _write(send, b"event: cursor\ndata\nid: %s\n\n" % self._first.cursor.encode())
            else:
                async for data, _ in self._encode_batch(self._first):
                    await _write(send, data)
            forwarding = asyncio.create_task(self._forward(send))
            tasks = {
                forwarding,
                asyncio.create_task(_wait_for_disconnect(receive)),
                asyncio.create_task(stopping.wait()),
            }
            try:
                await asyncio.wait(tasks, timeout=self._duration_s, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
            if not forwarding.cancelled():
                forwarding.result()
            await send({"type": "http.response.body", "body": b""})

    async def send_headers_only(self, send: Send, headers: list[tuple[bytes, bytes]]) -> None:
        """Respond to a HEAD request, and close the subscription."""
        await self._batches.aclose()
        await send({"type": "http.response.start", "status": 200, "headers": [*_HEADERS, *headers]})
        await send({"type": "http.response.body", "body": b""})

    async def _forward(self, send: Send) -> None:
        batches = self._batches
        try:
            while (stalled := await self._forward_until_stalled(batches, send)) is not None:
                data, cursor = stalled
                await _write(send, data)
                batches = self._resume(cursor)
        except Fault as fault:
            await _write(send, format_problem(self._session.describe_fault(fault)))

    async def _forward_until_stalled(self, batches: AsyncGenerator[EventBatch], send: Send) -> tuple[bytes, str] | None:
        """Send events, and close `batches`. If a write stalls, return its unsent data and the cursor after that data.

        Cancelling a write sends nothing, because the server waits for room before it takes any of the data.
        """
        async with aclosing(batches):
            async for batch in batches:
                async for data, cursor in self._encode_batch(batch):
                    try:
                        async with asyncio.timeout(STALLED_WRITE_S):
                            await _write(send, data)
                    except TimeoutError:
                        return data, cursor
        return None

    async def _encode_batch(self, batch: EventBatch) -> AsyncIterator[tuple[bytes, str]]:
        """Yield the data of each write for a batch, with the cursor after that data."""
        events = iter(batch)
        while rendered := [await _render_event(self._session, event) for event in islice(events, EVENTS_PER_WRITE)]:
            messages = (b"data: %s\nid: %s\n\n" % (_encode_ascii(event), event.cursor.encode()) for event in rendered)
            yield b"".join(messages), rendered[-1].cursor
            await asyncio.sleep(0)
        if not batch:
            # A message without data is not dispatched. It advances the caller's cursor and keeps the connection alive.
            yield b"id: %s\n\n" % batch.cursor.encode(), batch.cursor


async def stream_events(call: Call, query: inputs.EventQuery) -> EventStream:
    """Stream events as they happen.

    The response is a stream of server-sent events. Each message has a cursor as its `id` and one event as its `data`.
    Messages without `data`, or of the type `cursor`, only advance the cursor. To resume without a gap, send the last
    cursor in the `Last-Event-ID` header, as `EventSource` does, or in `after`. If the stream fails, its last message
    has the type `problem`. If the `Accept` header names `text/event-stream`, a retryable error is also sent as such a
    message with status 200, because `EventSource` never reconnects after another status.
    """
    if query.after is not None and query.from_time is not None:
        raise invalid_field("from", "cannot be combined with the parameter `after`: send only one of them")
    open_stream = partial(
        call.session.client.event_batches,
        accounts=[parse_id(account, "account") for account in query.account],
        ledgers=[(await call.session.ledger_by_code(code)).ledger for code in query.ledger],
        kinds=[EventKind[kind.upper()] for kind in query.kind],
        codes=query.code,
        owners=query.owner,
        refusals=query.refusals,
        entries=query.entries,
        payments=True,
        wait_s=RECONNECT_S_MAX,
    )
    last_event_id = call.request.header(b"last-event-id")
    cursor = last_event_id or query.after
    if cursor is not None:
        await _check_cursor(open_stream(cursor), LAST_EVENT_ID if last_event_id else "after")
        batches = open_stream(cursor)
    elif query.from_time is not None:
        batches = open_stream(parse_time(query.from_time, "from", is_lower_bound=True))
    else:
        batches = open_stream(None)
    announces_start = cursor is None and query.from_time is None and is_event_source(call.request)
    # Wait for the engine's first response, so that a missing role gets a proper status.
    return EventStream(
        call.session, await anext(batches), batches, open_stream, query.duration_s, announces_start=announces_start
    )


def is_event_source(request: IncomingRequest) -> bool:
    """Return whether the request's `Accept` header names server-sent events, as that of `EventSource` does."""
    return any(name == b"accept" and MEDIA_TYPE.encode() in value for name, value in request.scope["headers"])


async def _check_cursor(batches: AsyncGenerator[EventBatch], field: str) -> None:
    """Read a trial stream until every group has accepted its cursor. Raises `ProblemError` or `Fault`.

    A router starts a stream before the groups have seen the cursor, and by then the caller would have got status 200.
    """
    try:
        async with aclosing(batches):
            unconfirmed_groups = set((await anext(batches)).places)
            with suppress(TimeoutError):
                async with asyncio.timeout(CURSOR_CHECK_S_MAX):
                    while unconfirmed_groups:
                        unconfirmed_groups.discard((await anext(batches)).group)
    except Fault as fault:
        problem = problem_of_fault(fault)
        if problem.field != "after":
            raise
        problem.field = field
        raise ProblemError(problem) from None


def format_problem(problem: outputs.Problem) -> bytes:
    """Format the message that ends a failed stream."""
    return b"event: problem\ndata: %s\n\n" % _encode_ascii(problem)


def _encode_ascii(data: msgspec.Struct) -> bytes:
    encoded = msgspec.json.encode(data)
    return encoded if encoded.isascii() else json.dumps(msgspec.to_builtins(data), separators=(",", ":")).encode()


async def _write(send: Send, data: bytes) -> None:
    await send({"type": "http.response.body", "body": data, "more_body": True})


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


async def _render_event(session: Session, event: Event) -> outputs.Event:
    is_transfer, is_account = event.kind in _TRANSFER_EVENT_KINDS, event.kind in ACCOUNT_EVENT_KINDS
    names_transfer = is_transfer or event.kind in ANNOTATION_EVENT_KINDS
    has_ledger = (names_transfer or is_account) and event.ledger != 0
    ledger = await session.ledger_by_number(
        event.ledger, may_exist=has_ledger and event.outcome is not Outcome.LEDGER_UNKNOWN
    )
    keeps_metadata = event.kind is EventKind.UPDATE_ACCOUNT and not event.replaces_metadata
    controls = event.controls or ControlChanges()
    return outputs.Event(
        id=format_id(event.id),
        kind=event.kind.name.lower(),
        outcome=event.outcome.name,
        account=format_id(event.account) if is_account else None,
        debit=format_id(event.debit) if names_transfer else None,
        credit=format_id(event.credit) if names_transfer else None,
        amount=format_amount(event.amount, ledger.scale) if is_transfer and event.amount != AMOUNT_ALL else None,
        ledger=ledger.code if has_ledger else None,
        code=event.code,
        reference=format_reference(event.reference),
        description=event.description or None,
        metadata=None if keeps_metadata else dict(event.metadata),
        flags=format_flags(Flag(event.flags)) if is_transfer else [],
        redacted=event.redacted,
        new_description=event.new_description,
        limit=name_balance_limit(
            event.flags if event.kind is EventKind.CREATE_ACCOUNT else controls.added_balance_limit
        ),
        overdraft_limit=format_amount(event.amount, ledger.scale) if is_account else None,
        frozen=bool(event.flags & AccountFlag.FROZEN) if is_account else None,
        closed=bool(event.flags & AccountFlag.CLOSED) if is_account else None,
        debit_limits=_render_changed_limits(event.debit_limits, ledger.scale),
        credit_limits=_render_changed_limits(event.credit_limits, ledger.scale),
        controls=_render_controls(controls, ledger.scale) or None,
        owner=event.owner or None,
        adjusted_by=format_amount(event.adjusted_by, ledger.scale) if event.kind is EventKind.ADJUST else None,
        original=format_optional_id(event.followed) if names_transfer else None,
        request_id=format_optional_id(event.request_id),
        payment_id=format_optional_id(event.payment_id),
        annotation=None if event.annotation is None else render_change(event.annotation),
        caller=event.asked_by or None,
        booked_at=format_time(event.timestamp),
        effective_at=format_time(event.effective_at if is_transfer else event.timestamp),
        entry=_render_entry(event, ledger.scale),
        event_id=event.event_id,
        cursor=event.cursor,
    )


def _render_entry(event: Event, scale: int) -> outputs.EventEntry | None:
    if (entry := event.entry) is None:
        return None
    return outputs.EventEntry(
        account=format_id(entry.account),
        counterparty=format_id(entry.counterparty),
        side="debit" if entry.side is Side.DEBIT else "credit",
        change=format_amount(entry.change, scale),
        group=event.group,
        sequence=entry.sequence,
    )


def _render_controls(controls: ControlChanges, scale: int) -> dict[str, str | bool | None]:
    fields = list_changed_controls(controls, lambda amount: format_amount(amount, scale))
    return fields | {"redacted": True} if controls.redacted else fields


def _render_changed_limits(limits: Limits | None, scale: int) -> dict[str, str | None] | None:
    if limits is None:
        return None
    return {
        name: None if limit == NO_LIMIT else format_amount(int(limit), scale)
        for name, limit in zip(Limits._fields, limits, strict=True)
        if limit is not None
    }


OPERATIONS: Final = (Operation("GET", "/v1/events", stream_events, inputs.EventQuery, outputs.Event, is_stream=True),)
