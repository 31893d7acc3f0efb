"""Tests the Subscribe RPC of a running node, including starting positions and rejected requests."""

import asyncio
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.replication.raft.log import RaftLog
from engine.service.subscriptions import publisher
from postingengine.v1.event_pb2 import EventKind, GroupPosition, SubscribeRequest, SubscribeResponse
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Uint128
from tests.support.clusters.running_node import Node, cluster, identity, running_node, transfer

WAIT_S_MAX = 20.0
ALICE, BOB, CARL = (identity(number) for number in (1, 2, 3))


class Told:
    """What one subscription told until now."""

    def __init__(self, node: Node, **asked: Any) -> None:
        self.call = node.posting.Subscribe(SubscribeRequest(**asked))
        self.events: list[Event] = []
        self.positions: list[int] = []
        self.answers: list[SubscribeResponse] = []
        self.next = -1

    async def until(self, count: int) -> Told:
        """Read until so many events were told."""
        async with asyncio.timeout(WAIT_S_MAX):
            while len(self.events) < count:
                await self.one()
        return self

    async def one(self) -> SubscribeResponse:
        """Read one answer."""
        answer: SubscribeResponse = await self.call.read()
        assert answer is not grpc.aio.EOF
        self.answers.append(answer)
        self.events += unpack(answer.packed)
        self.positions += [
            int.from_bytes(answer.positions[at : at + 8], "little") for at in range(0, len(answer.positions), 8)
        ]
        self.next = answer.next[0].position
        return answer


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with running_node(cluster(tmp_path)) as made:
        await made.make_accounts(ALICE, BOB, CARL, code=7)
        yield made


@pytest.mark.long
async def test_subscribe_delivers_all_events_and_replays_them_identically(node: Node) -> None:
    payment, hold = (
        transfer(11, ALICE, BOB, 5, code=3),
        transfer(12, BOB, CARL, 9, kind=TransferKind.TRANSFER_KIND_RESERVE),
    )
    commit = transfer(13, BOB, CARL, 0, kind=TransferKind.TRANSFER_KIND_COMMIT, followed=identity(12))
    commit.amount.CopyFrom(Uint128(low=(1 << 64) - 1, high=(1 << 64) - 1))
    for one in (payment, payment, hold, commit):
        await node.post(one)
    told = await Told(node, from_time=0).until(7)
    assert [one.kind for one in told.events] == [
        *(Kind.SETTINGS, Kind.CREATE_ACCOUNT, Kind.CREATE_ACCOUNT, Kind.CREATE_ACCOUNT),
        *(Kind.POST, Kind.RESERVE, Kind.COMMIT),
    ]
    assert told.positions == list(range(7)) and told.next == 7
    last = told.events[-1]
    assert (last.amount, last.followed, last.outcome) == (9, identity(12), Outcome.POSTED)
    asked = [(one.event, one.amount.high) for answer in told.answers for one in answer.requested]
    assert asked == [(6, (1 << 64) - 1)], "what was asked for, where another amount moved"
    again = await Told(node, begin=[GroupPosition(group=0, position=4)]).until(3)
    assert (again.events, again.positions) == (told.events[4:], told.positions[4:])


@pytest.mark.long
async def test_events_include_the_identity_of_the_caller(node: Node) -> None:
    told = await Told(node, from_time=0).until(4)
    names = [answer.callers for answer in told.answers if answer.packed]
    assert all(len(one) == 1 and one[0].startswith("ipv") for one in names)
    assert told.answers[1].asked_by == bytes([0, 0, 1, 0, 1, 0, 1, 0]), "nobody asked for the first settings"


@pytest.mark.long
async def test_default_subscription_gets_only_new_events_and_heartbeats_while_idle(node: Node) -> None:
    told = Told(node)
    begun = await told.one()
    assert (begun.packed, begun.next[0].position) == (b"", 4)
    mark = await asyncio.wait_for(told.one(), WAIT_S_MAX)
    assert (mark.packed, mark.next[0].position, mark.as_of > 0) == (b"", 4, True)
    await node.post(transfer(21, ALICE, BOB))
    assert [one.id for one in (await told.until(1)).events] == [identity(21)]


@pytest.mark.long
async def test_events_booked_before_a_future_start_time_are_skipped(node: Node) -> None:
    ahead_ns = publisher.START_TIME_AHEAD_NS_MAX * 9 // 10
    early = [Told(node, from_time=time.time_ns() + ahead_ns)]
    early.append(Told(node, begin=[GroupPosition(group=0, time=time.time_ns() + ahead_ns)]))
    for told in early:
        assert (await told.one()).next[0].position == 4
    await node.post(transfer(22, ALICE, BOB))
    for told in early:
        while told.next < 5:
            await asyncio.wait_for(told.one(), WAIT_S_MAX)
        assert not told.events


async def test_replica_catches_up_before_resolving_a_recent_start_time(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    ages_s = [1.0] * 5
    monkeypatch.setattr(publisher, "CATCH_UP_S_MAX", 3600.0)
    monkeypatch.setattr(RaftLog, "staleness_s", lambda _: ages_s.pop() if ages_s else 0.0)
    assert (await Told(node, from_time=time.time_ns()).one()).next[0].position == 4
    assert not ages_s


async def test_replica_without_leader_contact_refuses_new_subscriptions(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RaftLog, "staleness_s", lambda _: publisher.STALE_S_MAX + 1)
    told = Told(node, begin=[GroupPosition(group=0, position=1)])
    with pytest.raises(grpc.aio.AioRpcError, match="has lost contact with its group's leader"):
        await told.one()
    assert not told.answers, "who was told something would come back at once, again and again"


async def test_event_stream_sends_a_heartbeat_as_soon_as_the_subscriber_has_caught_up(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publisher, "PROGRESS_MARK_INTERVAL_S", 3600.0)
    told = Told(node, from_time=0, codes=[9])
    assert (await told.one()).next[0].position == 0
    end = await asyncio.wait_for(told.one(), WAIT_S_MAX)
    assert (end.packed, end.next[0].position) == (b"", 4)


@pytest.mark.long
async def test_subscribe_delivers_only_events_that_match_its_filters(node: Node) -> None:
    await node.post(transfer(31, ALICE, BOB, code=3), transfer(32, BOB, CARL, code=4))
    await node.post(transfer(34, ALICE, identity(99)))
    last = transfer(35, CARL, ALICE, code=4)
    await node.post(last)

    async def ids(**asked: Any) -> list[int]:
        told = Told(node, from_time=0, **asked)
        while told.next < 8:
            await asyncio.wait_for(told.one(), WAIT_S_MAX)
        return [int.from_bytes(one.id, "big") for one in told.events]

    assert await ids(codes=[4]) == [32, 35]
    assert await ids(accounts=[BOB]) == [2, 31, 32]
    assert await ids(kinds=[EventKind.EVENT_KIND_POST], accounts=[ALICE]) == [31, 35]
    assert await ids(ledgers=[2]) == []
    assert 34 in await ids(with_refusals=True) and 34 not in await ids()


@pytest.mark.long
async def test_reservation_expiry_is_published_as_an_event(node: Node) -> None:
    hold = partial(transfer, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=1)
    told = Told(node, codes=[5])
    await told.one()
    await node.post(hold(40, ALICE, BOB, 1, code=6), hold(41, ALICE, BOB, 8, code=5, reference_text="order 41"))
    reserved, expired = (await told.until(2)).events
    assert (reserved.kind, expired.kind, expired.id, expired.amount) == (Kind.RESERVE, Kind.EXPIRE, identity(41), 8)
    assert (expired.code, expired.reference) == (5, reserved.reference)
    assert [one.reference_text for one in told.answers[-1].texts] == ["order 41"]
    every = await Told(node, from_time=0).until(7)
    ended = [one for one in every.events if one.kind == Kind.EXPIRE]
    assert {one.id: one.code for one in ended} == {identity(40): 6, identity(41): 5}
    assert expired in ended
    assert (await Told(node, from_time=0, codes=[6]).until(2)).events[1].id == identity(40)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("asked", "said"),
    [
        ({"begin": [GroupPosition(group=0, position=500)]}, "position 500 is past the end of group 0, which is at 4"),
        ({"begin": [GroupPosition(group=0, position=1 << 63)]}, "position 9223372036854775808 is past the end of any"),
        ({"begin": [GroupPosition(group=0)] * 2}, "`begin` names group 0 twice"),
        ({"groups": [7]}, "no events of group 7"),
        ({"accounts": [b"short"]}, "an account id must be 16 bytes"),
        ({"kinds": [77]}, "a kind that this release does not know"),
        ({"codes": [1 << 16]}, "each code in the event filter must be from 0 to 65535"),
        ({"ledgers": range(2000)}, "ledgers has more than 1024 items"),
    ],
)
async def test_invalid_subscribe_request_is_rejected_with_a_clear_error(node: Node, asked: Any, said: str) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await Told(node, **asked).until(1)
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert said in str(refused.value.details())
