"""Tests that a subscription through a router delivers each transfer once, regardless of account placement."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import grpc
import msgspec
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import LimitsConfig
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import Kind
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.groups.group_client import create_group_client
from postingengine import AsyncClient, Unavailable, events
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, GroupDescription, SubscriptionPlace
from postingengine.v1.event_pb2 import EventKind, GroupPosition, SubscribeRequest, SubscribeResponse
from router.group_events import GroupEventStream, compute_placeholder_time
from router.subscriptions import START_WAIT_S_MAX, SubscribeHandler
from tests.simulation.groups.virtual_time import virtual_time
from tests.simulation.groups.wire import failed
from tests.simulation.virtual_loop import VirtualLoop, virtually
from tests.support.clusters.running_cluster import GROUPS, Running, routing, running, two_groups, until
from tests.support.clusters.running_node import cluster as one_group
from tests.support.clusters.running_node import running_node

WAIT_S_MAX = 20.0


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Running]:
    async with running(two_groups(tmp_path)) as made:
        yield made


class Follower:
    """One subscription, and by group where it is."""

    def __init__(self, cluster: Running, **asked: Any) -> None:
        self.call = cluster.node.posting.Subscribe(SubscribeRequest(**asked))
        self.events: list[tuple[int, Event]] = []
        self.places: dict[int, int] = {}

    async def until(self, count: int) -> list[tuple[int, Event]]:
        async with asyncio.timeout(WAIT_S_MAX):
            while len(self.events) < count:
                await self.one()
        return self.events

    async def one(self) -> None:
        answer = await self.call.read()
        assert answer is not grpc.aio.EOF
        self.events += ((answer.group, event) for event in unpack(answer.packed))
        self.places |= {one.group: one.position for one in answer.next}


@pytest.mark.long
async def test_each_transfer_is_published_once_by_its_coordinator(cluster: Running) -> None:
    (here, other), (there, last) = cluster.accounts(0, 2), cluster.accounts(1, 2)
    await cluster.node.make_accounts(here, other, there, last)
    followed = Follower(cluster)
    await followed.one()
    assert followed.places.keys() == set(range(GROUPS)), "the first answer names all groups"
    begin = [GroupPosition(group=group, position=position) for group, position in followed.places.items()]

    sent = [cluster.pay(*pair) for pair in ((here, other), (there, last), (here, there), (there, here))]
    for one in sent:
        await cluster.post(one)
    told = await followed.until(4)
    assert {(group, event.id) for group, event in told} == {
        (group, one.id) for group, one in zip((0, 1, 1, 0), sent, strict=True)
    }
    again = Follower(cluster, begin=begin)
    assert sorted(await again.until(4)) == sorted(told)
    # What is not asked for leaves no gap, and nothing comes twice.
    chosen = Follower(cluster, from_time=0, accounts=[here], kinds=[EventKind.EVENT_KIND_POST])
    while any(chosen.places.get(group, 0) < position for group, position in followed.places.items()):
        await asyncio.wait_for(chosen.one(), WAIT_S_MAX)
    assert sorted(event.id for _, event in chosen.events) == sorted(sent[at].id for at in (0, 2, 3))


@pytest.mark.long
async def test_single_group_cursor_starts_the_other_groups_from_their_beginning(cluster: Running) -> None:
    async with AsyncClient(cluster.node.address) as client, asyncio.timeout(WAIT_S_MAX):
        async with aclosing(client.events(0, groups=[0])) as told:
            cursor = (await anext(told)).cursor
        async with aclosing(client.events(cursor)) as told:
            event = await anext(told)
    assert (event.group, event.kind) == (1, events.EventKind.SETTINGS)


@pytest.mark.long
async def test_subscription_can_be_limited_to_one_group(cluster: Running) -> None:
    told = await Follower(cluster, groups=[1], from_time=0).until(1)
    assert [(group, event.kind) for group, event in told] == [(1, Kind.SETTINGS)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("asked", "said"),
    [
        ({"groups": [5]}, "this cluster has no group 5, only 0, 1"),
        (
            {"groups": [0], "begin": [GroupPosition(group=1)]},
            "the start positions in `begin` must list each group at most once, and only groups that the "
            "subscription includes",
        ),
        ({"begin": [GroupPosition(group=1, position=900)]}, "position 900 is past the end of group 1, which is at 1"),
    ],
)
async def test_invalid_subscribe_request_is_rejected_with_a_clear_error(
    cluster: Running, asked: Any, said: str
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await Follower(cluster, **asked).until(1)
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert said in str(refused.value.details())


@pytest.mark.parametrize("late_s", [1.4, 5.5])
def test_subscription_waits_for_a_slow_groups_start_position(late_s: float) -> None:
    place = GroupPosition(position=7)

    async def describe(_: str, timeout_s: float) -> None:
        await asyncio.sleep(min(late_s, timeout_s))
        if late_s > timeout_s:
            raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline")

    async def read() -> bytes:
        return await asyncio.sleep(late_s, SubscribeResponse(next=[place]).SerializeToString())

    async def write(answer: bytes) -> None:
        raise EOFError(*SubscribeResponse.FromString(answer).next)

    call = SimpleNamespace(read=read, cancel=lambda: None)
    client = SimpleNamespace(group=0, leader="a", addresses=("a",), next_address=str, describe=describe)
    client.stream, client.probe_timeout_s = lambda *_: call, lambda _, least_s: least_s
    directory: Any = SimpleNamespace(groups=[0], added_groups=set(), client=lambda _: client)
    directory.ensure_current = lambda _: asyncio.sleep(0)
    context: Any = SimpleNamespace(time_remaining=lambda: 30.0, invocation_metadata=tuple, peer=str, write=write)
    with closing(VirtualLoop()) as loop, virtual_time(loop), pytest.raises(EOFError) as first:
        loop.run_until_complete(SubscribeHandler(directory, LimitsConfig()).stream_events(SubscribeRequest(), context))
    assert first.value.args == (place,)


def test_event_stream_tolerates_slow_events_after_a_fast_initial_position_response() -> None:
    def stream(*_: object) -> SimpleNamespace:
        told = (SubscribeResponse(next=[GroupPosition(position=7)], packed=b"e" * bool(at)) for at in range(99))

        async def read() -> bytes:
            answer = next(told)
            return await asyncio.sleep(3.5 if answer.packed else 0.0, answer.SerializeToString())

        return SimpleNamespace(read=read, cancel=lambda: None)

    async def follow() -> list[bytes]:
        client: Any = SimpleNamespace(group=0, leader="a", addresses=("a",), next_address=str, stream=stream)
        client.describe, client.probe_timeout_s = lambda *_: asyncio.sleep(0), lambda _, least_s: least_s
        source = GroupEventStream(client, SubscribeRequest(), ())
        return [SubscribeResponse.FromString(await source.next()).packed for _ in range(5)]

    assert virtually(follow()) == [b"", b"", b"e", b"e", b"e"]


def test_stored_cursor_is_resolved_from_an_up_to_date_replica() -> None:
    kept, asked = SubscriptionPlace(subscription="books", position=7, time=9), list[GroupPosition]()

    async def describe(address: str, _: float) -> DescribeClusterResponse:
        return DescribeClusterResponse(groups=[GroupDescription(subscriptions=[kept] * (address == "leads"))])

    async def read_fresh(address: str, *_: object) -> None:
        if address != "leads":
            raise failed(grpc.StatusCode.UNAVAILABLE, "this replica does not lead its group")

    def stream(_: str, __: str, request: bytes, ___: object) -> SimpleNamespace:
        asked.extend(SubscribeRequest.FromString(request).begin)
        return SimpleNamespace(read=lambda: asyncio.sleep(0, b""))

    client: Any = SimpleNamespace(group=0, leader="leads", addresses=("leads", "behind"), stream=stream)
    client.probe_timeout_s = lambda _, least_s: least_s
    client.next_address, client.describe, client.call_replica = (
        {"leads": "behind", "behind": "leads"}.get,
        describe,
        read_fresh,
    )
    virtually(
        GroupEventStream(
            client, SubscribeRequest(begin=[GroupPosition(time=compute_placeholder_time("books"))]), ()
        ).next()
    )
    assert asked == [GroupPosition(position=7, time=9)]


@pytest.mark.parametrize(
    ("source_cursor", "own_position", "expected_groups"),
    [
        ({}, 21, [0, 0, 1, 0]),
        ({"position": 20}, 21, [1, 0]),
        ({"time": 5}, 21, [0, 0, 1, 0]),
        ({"time": 5}, 25, [1, 0, 0, 0]),
    ],
    ids=["before the cutover", "after the cutover", "unknown position", "unknown position after own events"],
)
def test_subscription_delivers_pre_resharding_events_before_those_of_the_new_group(
    source_cursor: dict[str, int], own_position: int, expected_groups: list[int]
) -> None:
    cursors, groups = [GroupPosition(**source_cursor), GroupPosition(group=1, position=own_position)], list[int]()

    async def publish(group: int) -> AsyncIterator[bytes]:
        """Send ten positions per response up to position 30. Only the source group is slow."""
        start = GroupPosition(group=group, position=cursors[group].position)
        await asyncio.sleep(1 - group)
        yield SubscribeResponse(next=[start], cutovers=[GroupPosition(position=20)] * group).SerializeToString()
        for position in range(start.position, 30, 10):
            await asyncio.sleep(1 - group)
            end = GroupPosition(group=group, position=position + 10)
            yield SubscribeResponse(group=group, packed=b"events", next=[end]).SerializeToString()
        await asyncio.Event().wait()

    def connect(group: int) -> SimpleNamespace:
        call = SimpleNamespace(read=publish(group).__anext__, cancel=lambda: None)
        client = SimpleNamespace(group=group, leader="a", addresses=("a",), next_address=str, stream=lambda *_: call)
        client.describe = client.call_replica = AsyncMock(return_value=DescribeClusterResponse())
        client.probe_timeout_s = lambda *_: 60
        return client

    async def write(data: bytes) -> None:
        if (response := SubscribeResponse.FromString(data)).packed:
            groups.append(response.group)

    directory: Any = SimpleNamespace(groups=[0, 1], added_groups={1}, ensure_current=AsyncMock(), client=connect)
    context: Any = SimpleNamespace(write=write, time_remaining=lambda: None, invocation_metadata=tuple, peer=str)
    streaming = SubscribeHandler(directory, LimitsConfig()).stream_events(SubscribeRequest(begin=cursors), context)
    with pytest.raises(TimeoutError):
        virtually(asyncio.wait_for(streaming, 10))
    assert groups == expected_groups


@pytest.mark.long
async def test_subscriber_with_a_wait_limit_gets_unavailable_after_the_cluster_stops(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    async with AsyncClient(config.routers[0].grpc) as client:
        batches = client.event_batches(wait_s=0.1)
        async with running(config):
            await anext(batches)
        with pytest.raises(Unavailable):
            async with asyncio.timeout(WAIT_S_MAX):
                async for _ in batches:
                    pass


@pytest.mark.long
async def test_unavailable_group_does_not_block_events_from_other_groups(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = two_groups(tmp_path)
    async with running_node(config):
        async with running_node(config, group=1), routing(config) as cluster:
            (here, other), (there, last) = cluster.accounts(0, 2), cluster.accounts(1, 2)
            await cluster.node.make_accounts(here, other, there, last)
        async with routing(config) as cluster, AsyncClient(cluster.node.address) as client:
            told = client.events(kinds=[events.EventKind.POST])
            first = asyncio.create_task(anext(told))
            await until(
                lambda: "group 1 does not answer: its events are delayed until it does" in caplog.text, "a word"
            )
            local, later = cluster.pay(here, other), cluster.pay(there, last)
            await cluster.post(local)
            assert (await asyncio.wait_for(first, WAIT_S_MAX)).id == local.id
            asked = ["events", "--server", cluster.node.address, "--kind", "post"]
            shown = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
            assert local.id.hex() in shown.output.replace("-", "")
            assert isinstance(shown.exception, EngineStopped)
            assert (shown.exception.code, "group 1 is missing" in str(shown.exception)) == (ExitCode.INCOMPLETE, True)
            async with running_node(config, group=1):
                await cluster.post(later)
                assert (await asyncio.wait_for(anext(told), WAIT_S_MAX)).id == later.id
                await told.aclose()


@pytest.mark.long
async def test_event_stream_ignores_a_different_cluster_at_the_same_address(tmp_path: Path) -> None:
    own = one_group(tmp_path)
    async with running_node(msgspec.structs.replace(own, cluster_id="f" * 32)):
        client = create_group_client(own, own.groups[0])
        source = GroupEventStream(client, SubscribeRequest(), ())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(source.begin(), START_WAIT_S_MAX)
        source.close()
        await client.close()


async def test_client_receives_an_entry_from_each_group(cluster: Running) -> None:
    (payer,), (payee,) = cluster.accounts(0, 1), cluster.accounts(1, 1)
    await cluster.node.make_accounts(payer, payee)
    await cluster.post(cluster.pay(payer, payee))
    async with AsyncClient(cluster.node.address) as client, asyncio.timeout(WAIT_S_MAX):
        async with aclosing(client.events(0, entries=True)) as stream:
            entries = [await anext(stream) for _ in range(2)]
        assert {event.group: event.entry.account for event in entries} == {0: payer, 1: payee}
