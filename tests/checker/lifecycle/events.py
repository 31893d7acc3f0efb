"""Reads all events through a router's real subscription code, and compares them and their mirror with the model."""

import asyncio
import math
from collections import Counter
from dataclasses import replace
from unittest import mock

from apps.relay.postgres import TableChanges
from apps.relay.runner import EventMerger, SinkUnavailable
from chaos.generator.operations import Update, parse_metadata
from engine.core.formats.texts import REDACTED_TEXT
from engine.core.outcomes import Outcome
from engine.service.subscriptions.feed import JournalFeed
from engine.service.subscriptions.publisher import EventPublisher
from postingengine import AccountFlag, ControlChanges, Flag
from postingengine.common.wire import read_answer
from postingengine.events import Event, EventBatch, EventKind
from postingengine.v1.event_pb2 import SubscribeRequest
from router.subscriptions import SubscribeHandler
from tests.checker.caller import GIVE_UP_S
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.optional_refusals import drop_superseded_refusals
from tests.checker.lifecycle.reads import PUBLIC_FLAGS, describe_request, expect_account, get_value_ns
from tests.checker.model import LedgerModel
from tests.checker.violations import Violation, require_equal
from tests.equality.acts import LIMITS
from tests.equality.play import name_of, parse_balance_max
from tests.simulation.groups.wire import CLIENTS, Context, SimulatedClient

STREAM_DELAY_S_MAX = 0.1
"""The delay of group 0's responses. Later groups are faster, so that a new group can overtake its source."""
QUIET_S = 1.0
"""The time without an event after which a subscriber has all events."""


class _ReplicaStream:
    """Both ends of a Subscribe call from a router to a replica."""

    def __init__(self, cluster: Deployment, address: str, request: bytes) -> None:
        node = next(node for node in cluster.nodes if node.address == address)
        self._responses, self._delay_s = asyncio.Queue[bytes](1), STREAM_DELAY_S_MAX / (1 + node.group)
        publisher = EventPublisher(node.replica, JournalFeed(node.replica), node.group_clients.client)
        self._task = node.process.spawn(publisher.publish(SubscribeRequest.FromString(request), self))
        self.write, self.cancel = self._responses.put, self._task.cancel

    async def read(self) -> bytes:
        await asyncio.sleep(self._delay_s)
        return self._task.result() if self._task.done() else await self._responses.get()


class _Subscriber(Context):
    """The caller's end of a Subscribe call to a router."""

    def __init__(self, cluster: Deployment) -> None:
        super().__init__(cluster.wire, CLIENTS, math.inf, ())
        self.batches: list[EventBatch] = []

    def time_remaining(self) -> None:
        return None

    def has_reached(self, other: EventBatch) -> bool:
        places = self.batches[-1].places if self.batches else {}
        return all(group in places and places[group].position >= end.position for group, end in other.places.items())

    async def write(self, data: bytes) -> None:
        self.batches.append(EventBatch(*read_answer(data), self.batches[-1].places if self.batches else {}))


async def read_events(
    cluster: Deployment, cursors=(), *, entries: bool = False, kinds=(), owners=(), until: EventBatch | None = None
) -> list[EventBatch]:
    """Return an idle cluster's events with refusals, or its entries, from the beginning or from `cursors`.

    A stream by owner pauses while the groups reject its lookups, so it needs `until`: another stream's last batch.
    """
    router, subscriber, event_count = cluster.routers[0], _Subscriber(cluster), -1
    handler = SubscribeHandler(router.posting.buckets._directory, router.config.limits, router.owners)

    def open_stream(_client, address, _method, request, _metadata):
        return _ReplicaStream(cluster, address, request)

    with mock.patch.object(SimulatedClient, "stream", open_stream):
        task = router.process.spawn(
            handler.stream_events(
                SubscribeRequest(
                    begin=cursors,
                    from_time=None if cursors else 0,
                    with_refusals=not entries,
                    entries=entries,
                    kinds=kinds,
                    owners=owners,
                ),
                subscriber,
            )
        )
        deadline_s = cluster.loop.time() + GIVE_UP_S
        while until is not None and not task.done() and not subscriber.has_reached(until):
            if cluster.loop.time() > deadline_s:
                raise Violation("Subscribe stalls", f"the stream of the owners {owners} has not reached {until.places}")
            await asyncio.sleep(STREAM_DELAY_S_MAX)
        while event_count != (event_count := sum(map(len, subscriber.batches))):
            await asyncio.sleep(QUIET_S)
        if task.done():
            raise Violation("Subscribe fails", repr(task.exception())) from task.exception()
        task.cancel()
    return subscriber.batches


def check_events(batches: list[EventBatch], model: LedgerModel) -> None:
    """Require one correct event per transfer, expiry, account and update."""
    events = [event for batch in batches for event in batch if event.kind is not EventKind.SETTINGS]
    events = [event for event in events if event.posted or event.kind is not EventKind.UPDATE_ACCOUNT]
    events = drop_superseded_refusals(events, model, lambda event: event.id)
    expected = [(transfer.leg.kind.name, name) for name, transfer in model.listed_transfers.items()]
    expected += [("CREATE_ACCOUNT", name) for name in model.account_texts]
    expected += [("UPDATE_ACCOUNT", name) for name in model.updates]
    transfers = model.transfers.items()
    expected += [("EXPIRE", name) for name, other in transfers if other.record.ended == Outcome.RESERVATION_EXPIRED]
    counts = Counter((event.kind.name, name_of(event.id)) for event in events)
    require_equal("number of events", dict(counts), dict.fromkeys(expected, 1))
    for event in events:
        observed, expected = _pair_fields(event, model)
        require_equal(f"{event.kind.name} event", {name_of(event.id): observed}, {name_of(event.id): expected})


def _pair_fields(event: Event, model: LedgerModel) -> tuple[object, object]:
    """Return an event's fields and the values that they must have."""
    name = name_of(event.id)
    if event.kind is EventKind.CREATE_ACCOUNT:
        creation = model.ledger.accounts[event.id].created.event
        texts = _list_texts(event) - {REDACTED_TEXT} if _is_redacted(model, name) else set()
        return (event.amount, event.flags & PUBLIC_FLAGS, texts), (
            creation.amount,
            creation.flags & PUBLIC_FLAGS,
            set(),
        )
    if event.kind is EventKind.UPDATE_ACCOUNT:
        update = (
            _hide_texts(model.updates[name]) if _is_redacted(model, name_of(event.account)) else model.updates[name]
        )
        observed = name_of(event.account), event.amount, dict(event.metadata), event.new_description or ""
        expected_fields = update.name, update.overdraft, parse_metadata(update.meta), update.description
        return (observed, event.controls or ControlChanges()), (expected_fields, _expect_controls(update))
    transfer = model.transfers[name]
    leg = model.annotations.show(transfer.leg)
    if event.kind is EventKind.EXPIRE:
        return (event.amount, event.code), (model.compute_expired_amount(name), leg.code)
    names = map(name_of, (event.debit, event.credit, event.followed))
    requested = 0 if event.kind is EventKind.RELEASE else event.requested
    numbers = requested, int(event.flags & ~Flag.LINKED), event.code, event.expires_after_s
    texts = event.reference.text or name_of(event.reference), event.description, dict(event.metadata)
    observed = {"request": (event.kind, *names, *numbers, *texts), "is posted": event.posted}
    leg = replace(leg, flags=leg.flags & ~Flag.EXPECTS_TOTAL)  # Events omit the expected total.
    expected = {"request": describe_request(leg), "is posted": transfer.is_posted}
    if transfer.is_posted:
        observed |= {"amount": event.amount, "times": (event.timestamp, event.effective_at)}
        expected |= {"amount": transfer.moved, "times": (transfer.booked_ns, get_value_ns(transfer))}
    if transfer.is_posted and event.kind is EventKind.ADJUST:
        adjustments = [other for other in model.list_dependents(leg.of) if other.leg.kind == leg.kind]
        previous = [model.transfers[leg.of], *adjustments][adjustments.index(transfer)]
        observed["change"], expected["change"] = event.adjusted_by, transfer.moved - previous.moved
    return observed, expected


def _is_redacted(model: LedgerModel, account: str) -> bool:
    return any(update.redact and update.name == account for update in model.updates.values())


def _list_texts(creation: Event) -> set[str]:
    controls = creation.controls or ControlChanges()
    return {creation.description, *creation.metadata.values(), controls.debit_block, controls.credit_block} - {"", None}


def _hide_texts(update: Update) -> Update:
    """Return an update as the events of a redacted account show it."""
    fields = "description", "debit_block", "credit_block"
    hidden = {field: REDACTED_TEXT for field in fields if getattr(update, field) not in ("", "none")}
    return replace(update, meta=update.meta and f"redacted:{REDACTED_TEXT}", **hidden)


def _expect_controls(update: Update) -> ControlChanges:
    """Return the controls that the event of an update must report."""
    if update.redact:
        return ControlChanges("", "", redacted=True)
    debit_block, credit_block = (
        "" if reason == "none" else reason or None for reason in (update.debit_block, update.credit_block)
    )
    return ControlChanges(debit_block, credit_block, parse_balance_max(update), AccountFlag(LIMITS[update.limit]))


def check_mirror(batches: list[EventBatch], model: LedgerModel) -> None:
    """Compute the account rows as the PostgreSQL relay does, without a database, and compare them."""
    merger, tables, events = EventMerger(), TableChanges({}, {}), list[Event]()
    for batch in batches:
        events += merger.take()[0] if merger.add(batch) else []
    try:
        for event in events + merger.take(flush_all=True)[0]:
            tables.apply_event(event)
    except SinkUnavailable as error:
        raise Violation("mirror stops", error) from error
    observed = {
        name_of(key): {
            "totals": (row.debits_posted, row.credits_posted, row.debits_reserved, row.credits_reserved),
            "settings": (int(row.flags & PUBLIC_FLAGS), row.overdraft_limit, row.version),
            "texts": (dict(row.metadata or {}), row.description or ""),
        }
        for key, row in tables.accounts.items()
    }
    require_equal("mirror", observed, {name: expect_account(model, name) for name in model.account_texts})
