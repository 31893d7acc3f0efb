"""Tests event subscriptions through the client against a real engine."""

import asyncio
import gc
import itertools
import signal
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, closing
from typing import Any

import grpc
import pytest
from google.protobuf.message import DecodeError

from postingengine import (
    AMOUNT_ALL,
    Account,
    AccountFlag,
    AsyncClient,
    Client,
    EventKind,
    InvalidRequest,
    Kind,
    Outcome,
    Unavailable,
    following,
    new_id,
    subscriptions,
)
from postingengine.common.amounts import int128
from postingengine.common.faults import ErrorStatus
from postingengine.common.wire import read_answer
from postingengine.events import EventBatch, Place
from postingengine.sending.stream import AttemptFailed
from postingengine.testing import Engine
from postingengine.v1.event_pb2 import GroupPosition, SubscribeResponse
from tests.simulation.virtual_loop import virtually

WAIT_S_MAX = 30.0


@pytest.fixture(scope="module")
def client(posting_engine: Engine) -> Iterator[Client]:
    with posting_engine.client() as one:
        yield one


@pytest.fixture
def pair(client: Client) -> tuple[uuid.UUID, uuid.UUID]:
    """Two accounts that nobody else uses; the first cannot be overdrawn."""
    ids = new_id(), new_id()
    flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.NONE
    client.create_accounts(Account(id, 1, flags=flag, code=7) for id, flag in zip(ids, flags, strict=True))
    return ids


@pytest.mark.parametrize("records", [0, 1, 200, 8190])
def test_packed_events_are_decoded_in_any_protobuf_field_order(records: int) -> None:
    packed, rest = bytes(range(128)) * records, SubscribeResponse(group=3, as_of=7, callers=["alice"])
    whole = SubscribeResponse(packed=packed)
    whole.MergeFrom(rest)
    for data in (
        whole.SerializeToString(),
        SubscribeResponse(packed=packed).SerializeToString() + rest.SerializeToString(),
    ):
        answer, found = read_answer(data)
        answer.ClearField("packed")
        assert (answer, found) == (rest, packed)


def test_truncated_subscribe_response_raises_a_decode_error() -> None:
    data = SubscribeResponse(packed=bytes(256)).SerializeToString()
    for end in range(1, len(data)):
        with pytest.raises(DecodeError):
            read_answer(data[:end])


@pytest.mark.long
def test_reservation_lifecycle_events_carry_all_their_fields(client: Client, pair: tuple[uuid.UUID, uuid.UUID]) -> None:
    alice, shop = pair
    order = new_id()
    client.post(shop, alice, 500, ledger=1)
    hold = client.reserve(alice, shop, 300, ledger=1, expires_after_s=3600, reference=order, code=5)
    paid = client.commit(hold.id, alice, shop, AMOUNT_ALL, ledger=1)
    refused = client.post(alice, shop, 900, ledger=1)
    told = list(itertools.islice(client.events(0, accounts=[alice], refusals=True), 5))
    assert [one.kind for one in told] == [
        *(EventKind.CREATE_ACCOUNT, EventKind.POST, EventKind.RESERVE, EventKind.COMMIT, EventKind.POST),
    ]
    reserve, commit = told[2:4]
    assert (reserve.id, reserve.debit, reserve.credit, reserve.reference) == (hold.id, alice, shop, order)
    assert (reserve.amount, reserve.ledger, reserve.code, reserve.expires_after_s) == (300, 1, 5, 3600)
    assert (reserve.timestamp, reserve.effective_at) == (hold.timestamp, hold.timestamp)
    assert (reserve.group, reserve.position, bool(reserve.asked_by)) == (hold.group, hold.position, True)
    assert (commit.id, commit.followed, commit.amount, commit.requested) == (paid.id, hold.id, 300, AMOUNT_ALL)
    assert (told[4].id, told[4].outcome, told[4].posted) == (refused.id, Outcome.INSUFFICIENT_FUNDS, False)


@pytest.mark.long
def test_resuming_from_any_cursor_returns_the_remaining_events(
    client: Client, pair: tuple[uuid.UUID, uuid.UUID]
) -> None:
    sent = [client.post(pair[1], pair[0], number, ledger=1).id for number in range(1, 6)]
    wanted = EventKind.POST, EventKind.REVERSE
    told = list(itertools.islice(client.events(0, accounts=[pair[0]], kinds=wanted), 5))
    assert [one.id for one in told] == sent
    for number, event in enumerate(told[:-1], 1):
        rest = itertools.islice(client.events(event.cursor, accounts=[pair[0]], kinds=wanted), 5 - number)
        assert list(rest) == told[number:]
    assert list(itertools.islice(client.events(told[2].timestamp, accounts=[pair[0]]), 3)) == told[2:]


async def test_subscription_without_a_cursor_delivers_only_new_events(
    posting_engine: Engine, client: Client, pair: tuple[uuid.UUID, uuid.UUID]
) -> None:
    async with asyncio.timeout(WAIT_S_MAX), posting_engine.async_client() as follower:
        batches = follower.event_batches(accounts=[pair[0]])
        begun = await anext(batches)
        assert not begun, "nothing yet, up to its cursor"
        result = await asyncio.to_thread(client.post, pair[1], pair[0], 5, ledger=1)
        async for batch in batches:
            if batch:
                break
        assert [one.id for one in batch] == [result.id]
        assert list(batch.positions) == [result.position]
        await batches.aclose()


def test_invalid_cursor_or_filter_is_rejected_with_a_clear_error(client: Client) -> None:
    with pytest.raises(TypeError, match="events has no option 'kind'; the options are groups, "):
        next(client.events(0, kind=EventKind.POST))  # type: ignore[call-arg]
    with pytest.raises(InvalidRequest, match="the start time is in the future"):
        next(client.events((time.time_ns() // 1000 + 60_000_000) * 1000))
    with pytest.raises(ValueError, match="'yesterday' is not a cursor: pass the cursor of an event, or a time"):
        next(client.events("yesterday"))
    with pytest.raises(InvalidRequest, match="position 99999999 is past the end of group 0"):
        next(client.events("0:99999999:1"))
    with pytest.raises(InvalidRequest, match="the cursor does not match the history of group 0 before position 1"):
        next(itertools.islice(client.event_batches("0:1:1"), 1, None))
    with pytest.raises(InvalidRequest, match="this cluster has no group 9"):
        next(client.events("9:1:1"))
    with pytest.raises(ValueError, match="codes is -1; it must be from 0 to 65535"):
        next(client.events(codes=[-1]))
    with pytest.raises(TypeError, match=r"kinds is <Kind.POST: 1>; it must be a list"):
        next(client.events(kinds=Kind.POST))  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"accounts is .*; it must be a list"):
        next(client.events(accounts=bytes(16)))


def test_event_iterator_raises_after_its_client_is_closed(posting_engine: Engine) -> None:
    with posting_engine.client() as one:
        batches = one.event_batches(0)
        next(batches)
    with pytest.raises(Unavailable, match="the client is closed"):
        next(batches)


async def test_backoff_grows_when_streams_fail_right_after_their_first_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failures = list[int]()

    async def answers(*_: object) -> AsyncIterator[tuple[SubscribeResponse, bytes]]:
        yield SubscribeResponse(next=[GroupPosition(position=1, time=1)]), b""
        raise AttemptFailed(ErrorStatus(grpc.StatusCode.UNKNOWN, "broken"))

    def pause_s(_: ErrorStatus, failed: int, __: int) -> float:
        failures.append(failed)
        return 0.0

    monkeypatch.setattr(following, "_stream_responses", answers)
    monkeypatch.setattr(following, "pause_s", pause_s)
    async with AsyncClient(["127.0.0.1:1", "127.0.0.1:2"]) as one:
        batches = one.event_batches()
        for _ in range(4):
            await anext(batches)
        await batches.aclose()
    assert failures == [1, 2, 3]


async def test_stalled_event_stream_is_logged_once_and_again_when_it_resumes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    counts = iter((1, 0, 0, 1, 2))

    async def answers(*_: object) -> AsyncIterator[tuple[SubscribeResponse, bytes]]:
        for __ in range(next(counts)):
            yield SubscribeResponse(next=[GroupPosition(position=1, time=1)]), b""
        raise AttemptFailed(ErrorStatus(grpc.StatusCode.UNAVAILABLE, "it wants a certificate"))

    monkeypatch.setattr(following, "_stream_responses", answers)
    monkeypatch.setattr(following, "pause_s", lambda *_: 0.0)
    monkeypatch.setattr(following, "STALL_WARNING_S", 0.0)
    async with AsyncClient(["127.0.0.1:1"]) as one:
        batches = one.event_batches()
        for _ in range(4):
            await anext(batches)
        await batches.aclose()
    said = [one.message for one in caplog.records if one.name == following.LOG.name]
    assert said == ["no events are arriving, still retrying: it wants a certificate", "the event stream has resumed"]


def test_unresponsive_group_in_a_live_event_stream_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def answers(*_: object) -> AsyncIterator[tuple[SubscribeResponse, bytes]]:
        for group in (0, 1, 0, 0, 0, 1, 0, 1, *[0] * 30, 1):
            await asyncio.sleep(1)
            yield SubscribeResponse(group=group, next=[GroupPosition(group=group, position=1, time=1)]), b""

    async def follow() -> None:
        async with AsyncClient(["127.0.0.1:1"]) as one, aclosing(one.event_batches()) as batches:
            for _ in range(39):
                await anext(batches)
                await asyncio.sleep(60)  # a slow program

    monkeypatch.setattr(following, "_stream_responses", answers)
    virtually(follow())
    assert [one.message for one in caplog.records if one.name == following.LOG.name] == [
        "group 1 does not answer: its events are delayed until it does",
        "the events of group 1 have resumed",
    ]


def stopped_while_it_waits(engine: Engine, **wanted: Any) -> None:
    """Follow with a client of its own until a signal ends that, as it ends a relay."""

    def stop(*_: object) -> None:
        raise SystemExit

    before = signal.signal(signal.SIGALRM, stop)
    try:
        with engine.client() as one, closing(one.event_batches(**wanted)) as batches:
            next(batches)
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            with pytest.raises(SystemExit):
                while True:
                    next(batches)
    finally:
        signal.signal(signal.SIGALRM, before)


def test_interrupted_idle_subscriber_releases_its_subscription(
    posting_engine: Engine, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask, name = subscriptions.Subscription._call_keep_place, str(new_id())

    async def asked(self: subscriptions.Subscription, action: Any, places: Any) -> dict[int, Place]:
        if action == subscriptions._LEAVE:  # on a busy machine
            await asyncio.sleep(0.5)
        return await ask(self, action, places)

    monkeypatch.setattr(subscriptions.Subscription, "_call_keep_place", asked)
    stopped_while_it_waits(posting_engine, subscription=name)
    with closing(client.event_batches(subscription=name, wait_s=0)) as batches:
        assert next(batches).places


@pytest.mark.long
def test_interrupted_idle_subscriber_logs_nothing(posting_engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(5):
        stopped_while_it_waits(posting_engine)
    gc.collect()
    assert not caplog.text


def test_events_include_both_running_balances_only_on_request(
    client: Client, pair: tuple[uuid.UUID, uuid.UUID], monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, shop = pair
    client.post(shop, alice, 500, ledger=1)
    client.reserve(alice, shop, 300, ledger=1)
    client.post(alice, shop, 120, ledger=1)
    client.post(alice, new_id(), 1, ledger=1)
    monkeypatch.setattr("postingengine.following.WITH_BALANCES_MAX", 2)
    asked = client.events(0, accounts=[alice], refusals=True, balances=True)
    told = [(one.debit_balance, one.credit_balance) for one in itertools.islice(asked, 5)]
    assert told == [(None, None), (-500, 500), (500, -500), (380, -380), (380, None)]
    (unasked,) = itertools.islice(client.events(0, accounts=[alice], kinds=[EventKind.POST]), 1)
    assert (unasked.debit_balance, unasked.credit_balance) == (None, None)


def test_splitting_an_event_batch_preserves_events_and_cursors(
    client: Client, pair: tuple[uuid.UUID, uuid.UUID]
) -> None:
    alice, shop = pair
    for number in range(9):
        client.post(shop, alice, 5, ledger=1, description=f"number {number}", reference=f"R{number}")
    with closing(client.event_batches(0, accounts=[alice])) as batches:
        whole = next(batch for batch in batches if len(batch) > 9)
    parts = list(whole.parts(4))
    assert {len(part) for part in parts[:-1]} == {4}
    assert [(*one, one.cursor) for part in parts for one in part] == [(*one, one.cursor) for one in whole]
    assert parts[-1].places == whole.places
    with closing(client.event_batches(parts[0].cursor, accounts=[alice])) as behind:
        assert next(iter(next(batch for batch in behind if batch))) == next(iter(parts[1]))


async def test_events_with_a_wait_limit_raise_if_balances_are_unavailable(
    posting_engine: Engine, pair: tuple[uuid.UUID, uuid.UUID], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def away(*_: object) -> int:
        raise Unavailable(ErrorStatus(grpc.StatusCode.UNAVAILABLE, "nobody leads group 1"), outcome_unknown=False)

    async with AsyncClient(posting_engine.address) as client, asyncio.timeout(WAIT_S_MAX):
        await client.post(*pair[::-1], 5, ledger=1)
        monkeypatch.setattr(client._get_loop_state().reads, "read_balance_at", away)
        events = client.events(0, accounts=[pair[0]], kinds=[EventKind.POST], balances=True, wait_s=1)
        with pytest.raises(Unavailable, match="nobody leads group 1"):
            await anext(events)
        await events.aclose()


def test_reservation_adjustment_event_reports_the_new_total_and_the_delta(
    client: Client, pair: tuple[uuid.UUID, uuid.UUID]
) -> None:
    wallet, bank = pair
    since_ns = client.post(bank, wallet, 100, ledger=1).timestamp
    reservation = client.reserve(wallet, bank, 30, ledger=1)
    raised = client.adjust(reservation.id, wallet, bank, 36, ledger=1, expires_after_s=3600)
    refused = client.adjust(reservation.id, wallet, bank, 101, ledger=1)
    client.adjust(reservation.id, wallet, bank, 35, ledger=1)
    released = client.release(reservation.id, wallet, bank, ledger=1)

    assert (raised.moved, refused.outcome, released.moved) == (36, Outcome.INSUFFICIENT_FUNDS, 35)
    (stored,) = client.transfers([reservation.id])
    assert (stored.moved, stored.adjusted_amount, stored.given_back) == (30, 35, 35)
    assert stored.expires_at == raised.timestamp + 3600 * 10**9
    with closing(client.events(since_ns, accounts=[wallet])) as events:
        reported = [(e.kind, e.amount, e.adjusted_by, e.expires_after_s) for e in itertools.islice(events, 2, 5)]
    assert reported == [(EventKind.ADJUST, 36, 6, 3600), (EventKind.ADJUST, 35, -1, 0), (EventKind.RELEASE, 35, 0, 0)]


def test_booking_times_and_adjustments_stay_with_their_events_when_a_batch_is_split() -> None:
    packed = b"".join(bytes(104) + time_ns.to_bytes(8, "little") + bytes(16) for time_ns in (50, 60))
    response = SubscribeResponse(positions=bytes(8) + (1).to_bytes(8, "little"))
    response.booked.add(event=1, time=40)
    response.adjusted.add(event=1, change=int128(-3))

    events = [event for part in EventBatch(response, packed, {}).parts(1) for event in part]

    assert [(event.timestamp, event.cursor, event.adjusted_by) for event in events] == [
        (50, "0:1:50", 0),
        (40, "0:2:60", -3),
    ]
