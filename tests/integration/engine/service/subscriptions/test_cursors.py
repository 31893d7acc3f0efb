"""Tests that the cursors of named subscriptions are replicated state, from which the next subscriber resumes."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.core.roles import Policy
from engine.core.settings_change import (
    SUBSCRIPTIONS_MAX,
    DeleteCursor,
    SaveCursor,
    SubscriptionCursor,
    apply_cursor_change,
    encode_change,
)
from engine.rpc.faults import CallFailed, Reason, fault_from_rpc_error, unavailable
from engine.service.replica import Replica
from engine.service.subscriptions import cursors
from engine.storage.folder import open_folder
from engine.storage.snapshot import install_snapshot, write_snapshot
from engine.storage.verify.verify import verify
from postingengine import AsyncClient, Client, EventKind, Fault, following, subscriptions
from postingengine.common.faults import ErrorStatus
from postingengine.events import Place as EventPlace
from postingengine.events import cursor_of
from postingengine.sending.stream import AttemptFailed
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    ListOpenRequest,
    SubscriptionPlace,
)
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, KeepPlaceResponse, SubscribeResponse
from router.group_events import resolve_placeholder
from router.subscriptions import keep_place
from tests.simulation.virtual_loop import virtually
from tests.support.clusters.running_cluster import Running, running, two_groups, until
from tests.support.clusters.running_node import identity
from tests.support.storage.histories import IDENTITY, TINY, History, apply_all, change_record, opened

BOOKS, MAIL = SubscriptionCursor("books", 7, 70), SubscriptionCursor("mail", 9, 90)
WAIT_S = 20.0


def test_cursors_can_be_advanced_and_deleted_and_their_number_is_capped() -> None:
    both = apply_cursor_change(apply_cursor_change((), SaveCursor(MAIL)), SaveCursor(BOOKS))
    assert both == (BOOKS, MAIL)
    later = SubscriptionCursor("books", 8, 80)
    assert apply_cursor_change(both, SaveCursor(later)) == (later, MAIL)
    assert apply_cursor_change(both, DeleteCursor("books")) == (MAIL,)
    assert apply_cursor_change(both, DeleteCursor("nobody")) == both
    full = tuple(SubscriptionCursor(f"s{number:03}", 0, 0) for number in range(SUBSCRIPTIONS_MAX))
    assert apply_cursor_change(full, SaveCursor(MAIL)) == full
    assert apply_cursor_change(full, SaveCursor(SubscriptionCursor("s001", 5, 5)))[1].position == 5


@pytest.mark.long
@pytest.mark.parametrize("checkpoint", [False, True], ids=["from the journal", "from a checkpoint"])
def test_cursors_survive_restarts_without_adding_journal_rows(tmp_path: Path, checkpoint: bool) -> None:
    history = History(3)
    with opened(tmp_path / "data", TINY) as machine:
        apply_all(machine, history.first_records())
        for change in (
            SaveCursor(BOOKS),
            SaveCursor(MAIL),
            DeleteCursor("mail"),
            SaveCursor(SubscriptionCursor("books", 8, 80)),
        ):
            apply_all(machine, [history.record() for _ in range(3)])
            rows = machine.head.next_position
            apply_all(machine, [change_record(change, history.time_ns)])
            assert machine.head.next_position == rows
        machine.save()
        head = machine.head
        if checkpoint:
            machine.checkpoint()
        write_snapshot(machine.store, IDENTITY, tmp_path / "snapshot")
    with open_folder(tmp_path / "other", IDENTITY) as folder:
        install_snapshot(tmp_path / "snapshot", folder, IDENTITY)
    for folder_path in (tmp_path / "data", tmp_path / "other"):
        with opened(folder_path, TINY) as machine:
            assert machine.head == head
            assert machine.ledger_state.cursors == (SubscriptionCursor("books", 8, 80),)
            machine.close()
        verify(folder_path)


class OneAway:
    """What asks three groups, the last of which is silent."""

    def bind_caller(self, _: object) -> Any:
        async def ask(_: str, group: int, request: KeepPlaceRequest, __: object) -> KeepPlaceResponse:
            if group == 2:
                await asyncio.sleep(7.0)
                raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "group 2 is silent"))
            return KeepPlaceResponse(places=[GroupPosition(group=group, position=70 + group, time=5)])

        return ask


def test_subscription_starts_during_a_group_outage_and_resumes_there_later() -> None:
    directory: Any = SimpleNamespace(groups=[0, 1, 2])

    async def take() -> tuple[Any, float]:
        request = KeepPlaceRequest(subscription="books", action=cursors.TAKE, instance=bytes(16))
        answer = await keep_place(directory, cast(Any, OneAway()), request, cast(Any, None))
        return answer.places, asyncio.get_running_loop().time()

    (*there, away), took_s = virtually(take())
    assert ([one.position for one in there], away.group, took_s) == ([70, 71], 2, 0.5)
    own = [SubscriptionPlace(subscription=name, position=at, time=9) for at, name in enumerate(("mail", "books"))]
    said = DescribeClusterResponse(groups=[GroupDescription(group=2, subscriptions=own)])
    assert resolve_placeholder(away, said) == GroupPosition(group=2, position=1, time=9)
    assert resolve_placeholder(there[0], said) == there[0]


def test_deleting_a_subscription_removes_its_cursor_from_group_zero_after_all_other_groups() -> None:
    """Whoever follows learns it there, and then keeps all places anew: none of these may be forgotten after that."""
    asked = list[int]()

    async def ask(_: str, group: int, *__: object) -> KeepPlaceResponse:
        await asyncio.sleep(group)
        asked.append(group)
        return KeepPlaceResponse()

    groups: Any = SimpleNamespace(groups=[0, 1, 2], bind_caller=lambda _: ask)
    request = KeepPlaceRequest(subscription="books", action=cursors.FORGET, instance=bytes(16))
    virtually(keep_place(groups, groups, request, cast(Any, None)))
    assert asked == [1, 2, 0]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Running]:
    async with running(two_groups(tmp_path)) as made:
        yield made


async def paid(cluster: Running, times: int) -> list[bytes]:
    """Payments within and between groups."""
    (here, other), (there,) = cluster.accounts(0, 2), cluster.accounts(1)
    await cluster.node.make_accounts(here, other, there)
    sent = [cluster.pay(here, (other, there)[number % 2]) for number in range(times)]
    for one in sent:
        assert await cluster.post(one) == [1]
    return [one.id for one in sent]


async def told(client: AsyncClient, count: int, begin: Any = 0) -> list[bytes]:
    """The next payments of a subscription, of which the last is not worked on when it ends."""
    found = list[bytes]()
    async with (
        asyncio.timeout(WAIT_S),
        aclosing(client.events(begin, subscription="books", kinds=[EventKind.POST])) as events,
    ):
        async for event in events:
            found.append(bytes(event.id))
            if len(found) == count:
                break
    return found


@pytest.mark.long
async def test_next_subscriber_resumes_at_the_previous_subscribers_cursor(cluster: Running) -> None:
    sent = await paid(cluster, 10)
    async with AsyncClient(cluster.node.address) as client:
        first = await told(client, 4)
        assert "subscription books" in await cluster.command("settings")
        second = await told(client, 7, begin=None)
        assert await cluster.command("events", "--forget", "books") == ""
        assert "subscription books" not in await cluster.command("settings")
        assert "no subscription books; it has none" in await cluster.command("events", "--forget", "books")
    assert sorted([*first[:3], *second]) == sorted(sent), "what was not worked on is told again, and nothing else"


@pytest.mark.long
async def test_subscription_also_starts_in_a_group_that_has_no_cursor_for_it(cluster: Running) -> None:
    await paid(cluster, 6)
    for action in (cursors.KEEP, cursors.LEAVE):  # and then its first instance ended
        begin = KeepPlaceRequest(subscription="books", instance=identity(1), action=action, places=[GroupPosition()])
        await cluster.node.posting.KeepPlace(begin, timeout=WAIT_S)
    async with AsyncClient(cluster.node.address) as client, asyncio.timeout(WAIT_S):
        followed = client.event_batches(0, subscription="books")
        assert set((await anext(followed)).places) == {0, 1}
        groups = set[int]()
        while groups != {0, 1}:
            groups |= {event.group for event in await anext(followed)}
        await followed.aclose()


@pytest.mark.long
async def test_group_without_a_cursor_delivers_events_since_the_subscription_began(
    cluster: Running,
) -> None:
    await paid(cluster, 2)
    await at_rest(cluster)
    async with AsyncClient(cluster.node.address) as client, asyncio.timeout(WAIT_S):
        async with aclosing(client.event_batches()) as followed:
            position, time = (await anext(followed)).places[0]
        for action in (cursors.KEEP, cursors.LEAVE):  # its first instance ended while group 1 was away
            kept = KeepPlaceRequest(subscription="books", instance=identity(1), action=action)
            kept.places.add(group=0, position=position, time=time)
            await cluster.node.posting.KeepPlace(kept, timeout=WAIT_S)
        there, other = cluster.accounts(1, 2)
        await cluster.node.make_accounts(other)
        meanwhile = cluster.pay(there, other)
        assert await cluster.post(meanwhile) == [1]
        async with aclosing(client.events(subscription="books", kinds=[EventKind.POST])) as events:
            while (await anext(events)).id != meanwhile.id:
                pass


async def at_rest(cluster: Running) -> list[int]:
    """Return how many journal rows groups have, once they have booked what others decided behind the answers."""
    while (await cluster.node.admin.ListOpen(ListOpenRequest(), timeout=WAIT_S)).chains:
        await asyncio.sleep(0.02)
    return await cluster.journal_rows()


async def test_cli_lists_subscriptions_with_their_lag_and_deletes_them(cluster: Running) -> None:
    assert "There is no named subscription" in await cluster.command("subscriptions", "list")
    await paid(cluster, 10)
    async with AsyncClient(cluster.node.address) as client:
        await told(client, 4)
    ends = await at_rest(cluster)
    listed = json.loads(await cluster.command("subscriptions", "list", "--json"))
    assert listed["missing"] == []
    assert [(one["subscription"], one["group"]) for one in listed["subscriptions"]] == [("books", 0), ("books", 1)]
    behind = [one["behind"] for one in listed["subscriptions"]]
    assert behind == [end - one["position"] for end, one in zip(ends, listed["subscriptions"], strict=True)]
    assert sum(behind) > 0
    assert f" {behind[0]} " in await cluster.command("subscriptions", "list")
    assert await cluster.command("subscriptions", "forget", "books") == "Subscription books is forgotten.\n"
    assert json.loads(await cluster.command("subscriptions", "list", "--json"))["subscriptions"] == []
    asked = ["subscriptions", "forget", "--server", cluster.node.address, "books"]
    again = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
    assert str(again.exception) == "the cluster has no subscription books; it has none"


@pytest.mark.long
async def test_second_subscriber_waits_until_the_first_subscribers_lease_expires(
    cluster: Running, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hold = cursors.SubscriptionCursors._update_lease

    def held(self: cursors.SubscriptionCursors, request: KeepPlaceRequest, caller: str) -> None:
        try:
            hold(self, request, caller)
        except CallFailed:  # its time is up once the other one was refused thrice
            refused.append(request)
            if len(refused) == 3:
                self._leases["books"] = self._leases["books"]._replace(until_s=0.0)
            raise

    refused = list[KeepPlaceRequest]()
    monkeypatch.setattr(cursors, "LEASE_S", 3600.0)
    monkeypatch.setattr(cursors.SubscriptionCursors, "_update_lease", held)
    monkeypatch.setattr(subscriptions, "ACQUIRE_INTERVAL_S", 0.1)
    monkeypatch.setattr(subscriptions, "RENEW_INTERVAL_S", 3600.0)  # the first one is never heard of again
    sent = await paid(cluster, 6)
    async with AsyncClient(cluster.node.address) as client:
        events = client.events(0, subscription="books", kinds=[EventKind.POST])
        seen = [bytes((await anext(events)).id) for _ in range(3)]
        found = await told(client, 6)
        assert caplog.text.count("another instance holds the subscription books: waiting until it is released") == 1
        assert len(seen) == 3
        assert sorted(found) == sorted(sent), "nothing of the first one's was kept"
        await events.aclose()


async def test_subscriber_gets_a_fault_after_another_instance_takes_its_lease(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cursors, "LEASE_S", 0.0)
    monkeypatch.setattr(subscriptions, "RENEW_INTERVAL_S", 0.05)
    hold = cursors.SubscriptionCursors._update_lease
    async with AsyncClient(cluster.node.address) as client:
        endpoints = client._get_loop_state().endpoints
        async with subscriptions.Subscription(endpoints, "books") as first:

            def held(self: cursors.SubscriptionCursors, request: KeepPlaceRequest, caller: str) -> None:
                if request.instance != first._instance:  # no sooner: the first one would hold on for ever
                    monkeypatch.setattr(cursors, "LEASE_S", 3600.0)
                hold(self, request, caller)

            monkeypatch.setattr(cursors.SubscriptionCursors, "_update_lease", held)
            async with subscriptions.Subscription(endpoints, "books"):
                with pytest.raises(Fault, match="another instance holds the subscription books"):
                    for _ in range(400):
                        first.require_held()
                        await asyncio.sleep(0.05)


@pytest.mark.long
async def test_subscriber_that_lost_its_lease_waits_and_then_resumes(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a machine stood still, while another instance took over."""
    monkeypatch.setattr(cursors, "LEASE_S", 0.0)
    monkeypatch.setattr(subscriptions, "RENEW_INTERVAL_S", 0.05)
    hold, instances, lost = cursors.SubscriptionCursors._update_lease, list[bytes](), list[bytes]()

    def held(self: cursors.SubscriptionCursors, request: KeepPlaceRequest, caller: str) -> None:
        instances.append(request.instance)
        if request.instance in lost:
            raise CallFailed(cursors._lease_taken_fault(request.subscription, 0.0))
        hold(self, request, caller)

    monkeypatch.setattr(cursors.SubscriptionCursors, "_update_lease", held)
    sent = await paid(cluster, 6)
    async with AsyncClient(cluster.node.address) as client, asyncio.timeout(WAIT_S):
        events = client.events(0, subscription="books", kinds=[EventKind.POST])
        found = [bytes((await anext(events)).id) for _ in range(2)]
        lost.append(instances[-1])
        asked = len(instances)
        while lost[0] not in instances[asked:]:
            await asyncio.sleep(0.01)
        sent += await paid(cluster, 1)
        while set(found) != set(sent):
            found.append(bytes((await anext(events)).id))
        assert instances[-1] != lost[0]
        await events.aclose()


async def followed(client: AsyncClient) -> None:
    async for _ in client.events(0, subscription="books"):
        pass


@pytest.mark.long
async def test_idle_subscriber_restores_all_cursors_after_its_subscription_is_deleted(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the next instance would miss what comes in a group at rest until it begins."""
    monkeypatch.setattr(subscriptions, "RENEW_INTERVAL_S", 0.05)
    await paid(cluster, 6)
    await at_rest(cluster)
    async with AsyncClient(cluster.node.address) as client, asyncio.timeout(WAIT_S):
        told = asyncio.create_task(followed(client))

        async def behind() -> list[int]:
            listed = json.loads(await cluster.command("subscriptions", "list", "--json"))["subscriptions"]
            return [one["behind"] for one in listed]

        while await behind() != [0, 0]:
            pass
        await cluster.command("subscriptions", "forget", "books")
        while await behind() != [0, 0]:
            pass
        told.cancel()
        await asyncio.wait((told,))


@pytest.mark.long
async def test_busy_subscriber_restores_all_cursors_after_its_subscription_is_deleted(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They come in the first group alone, whose place was there again each time it was asked."""
    monkeypatch.setattr(subscriptions, "RENEW_INTERVAL_S", 3600.0)
    begin = {0: EventPlace(1, 1), 1: EventPlace(1, 1)}
    later: Any = SimpleNamespace(cursor=cursor_of({**begin, 0: EventPlace(2, 2)}))
    await paid(cluster, 6)
    async with AsyncClient(cluster.node.address) as client:
        async with subscriptions.Subscription(client._get_loop_state().endpoints, "books") as kept:
            await kept.begin(begin)
            said = await cluster.command("subscriptions", "forget", "books")
            assert said.startswith("A consumer is using subscription books")
            kept.worked_on(later)
        listed = json.loads(await cluster.command("subscriptions", "list", "--json"))["subscriptions"]
    assert [(one["group"], one["position"]) for one in listed] == [(0, 2), (1, 1)]


@pytest.mark.long
async def test_frequent_cursor_saves_are_coalesced_into_few_log_records(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await paid(cluster, 2)
    logged = list[SubscriptionCursor]()

    async def log(self: cursors.SubscriptionCursors, change: SaveCursor, identity: str) -> None:
        logged.append(change.place)
        await self._replica.pipeline.log_change(encode_change(change), identity)

    async def moved(self: cursors.SubscriptionCursors, to: SubscriptionCursor, *more: Any, **options: Any) -> None:
        came.append(to.position)
        await move(self, to, *more, **options)

    async def until_due(_: float) -> None:
        await until(lambda: len(came) == 31, "all have come")

    came, move = list[int](), cursors.SubscriptionCursors._log_cursor
    monkeypatch.setattr(cursors.SubscriptionCursors, "_log_change", log)
    monkeypatch.setattr(cursors.SubscriptionCursors, "_log_cursor", moved)
    monkeypatch.setattr(cursors, "LOG_INTERVAL_S_MIN", 3600.0)
    monkeypatch.setattr(cursors, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": until_due}))

    async def keep(position: int) -> int:
        place = GroupPosition(group=0, position=position)
        request = KeepPlaceRequest(subscription="books", instance=identity(1), action=cursors.KEEP, places=[place])
        answer = await cluster.node.posting.KeepPlace(request, timeout=WAIT_S)
        return int(answer.places[0].position)

    assert await keep(1) == 1
    answers = await asyncio.gather(*(keep(2 + number % 2) for number in range(30)))
    assert [one.position for one in logged] == [1, came[-1]], "the first at once, then the newest of thirty"
    assert set(answers) == {came[-1]}


@pytest.mark.long
async def test_cursor_save_waits_until_the_leader_has_applied_that_position(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await paid(cluster, 2)
    here, other = cluster.accounts(0, 2)
    (end, _), still_to_come, read = await at_rest(cluster), [cluster.pay(here, other)], Replica.read

    async def with_what_is_committed(self: Replica, *asked: Any) -> Any:
        while still_to_come:  # a follower has it already
            assert await cluster.post(still_to_come.pop()) == [1]
        return await read(self, *asked)

    monkeypatch.setattr(Replica, "read", with_what_is_committed)
    asked = KeepPlaceRequest(subscription="books", instance=identity(1), action=cursors.KEEP)
    asked.places.append(GroupPosition(group=0, position=end + 1))
    answer = await cluster.node.posting.KeepPlace(asked, timeout=WAIT_S)
    assert answer.places[0].position == end + 1
    assert not still_to_come


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        ({"subscription": ""}, "VALUE_OUT_OF_RANGE"),
        ({"subscription": "a\nb"}, "VALUE_OUT_OF_RANGE"),
        ({"action": 0}, "VALUE_OUT_OF_RANGE"),
        ({"instance": b"me"}, "ID_LENGTH_INVALID"),
        ({"places": [GroupPosition(group=9)]}, "GROUP_UNKNOWN"),
        ({"places": [GroupPosition(group=0, position=1 << 40)]}, "VALUE_OUT_OF_RANGE"),
        ({"instance": identity(2)}, "SUBSCRIPTION_TAKEN"),
    ],
)
async def test_invalid_cursor_request_is_rejected_with_its_reason(
    cluster: Running, asked: dict[str, Any], reason: str
) -> None:
    good = {"subscription": "books", "instance": identity(1), "action": 2}
    await cluster.node.posting.KeepPlace(KeepPlaceRequest(**good), timeout=WAIT_S)  # type: ignore[arg-type]
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await cluster.node.posting.KeepPlace(KeepPlaceRequest(**{**good, **asked}), timeout=WAIT_S)  # type: ignore[arg-type]
    fault = fault_from_rpc_error(error.value)
    assert fault is not None
    assert fault.reason == reason


@pytest.mark.long
async def test_subscriptions_beyond_the_limit_are_refused_and_leave_no_state(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cursors, "SUBSCRIPTIONS_MAX", 3)
    monkeypatch.setattr(cursors, "LEASE_S", 0.0)
    made = list[cursors.SubscriptionCursors]()
    hold = cursors.SubscriptionCursors._update_lease

    def seen(self: cursors.SubscriptionCursors, request: KeepPlaceRequest, caller: str) -> None:
        made.append(self)
        hold(self, request, caller)

    monkeypatch.setattr(cursors.SubscriptionCursors, "_update_lease", seen)

    async def ask(name: str, action: int, *at: GroupPosition) -> str:
        request = KeepPlaceRequest(subscription=name, instance=identity(1), action=action, places=at)  # type: ignore[arg-type]
        try:
            await cluster.node.posting.KeepPlace(request, timeout=WAIT_S)
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            assert fault is not None
            return fault.message
        return ""

    for number in range(20):
        assert await ask(f"taken {number}", cursors.TAKE) == ""
        assert await ask(f"left {number}", cursors.LEAVE) == ""
        assert await ask(f"kept and ended {number}", cursors.KEEP, GroupPosition()) == ""
        assert await ask(f"kept and ended {number}", cursors.FORGET) == ""
    assert len(made[0]._leases) <= 3
    assert len(made[0]._updates) <= 3
    for number in range(3):
        assert await ask(f"kept {number}", cursors.KEEP, GroupPosition()) == ""
    head = made[0]._replica.machine.head
    for action in (cursors.TAKE, cursors.KEEP):
        assert "the limit of 3 named subscriptions is reached" in await ask("one more", action, GroupPosition())
    assert made[0]._replica.machine.head == head, "what is refused is not logged"
    assert await ask("kept 1", cursors.KEEP, GroupPosition()) == ""


async def test_new_leader_catches_up_before_deleting_a_subscription() -> None:
    """Before it has, it knows of no such subscription, and would say that there is nothing to forget."""
    logged: list[bytes] = []

    async def read(*_: object) -> None:
        ledger_state.cursors = (BOOKS,)

    async def change(data: bytes, _: str, version: int) -> None:
        logged.append(data)

    ledger_state, place = SimpleNamespace(cursors=()), SimpleNamespace(group=0)
    machine, pipeline = SimpleNamespace(ledger_state=ledger_state), SimpleNamespace(log_change=change)
    leader: Any = SimpleNamespace(machine=machine, pipeline=pipeline, identity=place, is_leader=True, read=read)
    leader.settings = lambda: SimpleNamespace(roles=SimpleNamespace(policy=Policy.OFF))
    leader.consumers = SimpleNamespace(forget=lambda _: None)
    leader.require_leader = lambda: None
    request = KeepPlaceRequest(subscription="books", instance=identity(1), action=cursors.FORGET)
    await cursors.SubscriptionCursors(leader).handle_request(
        request, "alice", asyncio.get_running_loop().time() + WAIT_S
    )
    assert logged == [encode_change(DeleteCursor("books"))]


@pytest.mark.long
async def test_sync_client_releases_its_subscription_on_close(cluster: Running) -> None:
    sent = await paid(cluster, 6)

    def follow(count: int) -> list[bytes]:
        with Client(cluster.node.address) as client:
            events, found = client.events(0, subscription="mail", kinds=[EventKind.POST]), list[bytes]()
            for event in events:
                found.append(bytes(event.id))
                if len(found) == count:
                    events.close()
            return found

    first, second = await asyncio.to_thread(follow, 3), await asyncio.to_thread(follow, 4)
    assert sorted([*first[:2], *second]) == sorted(sent)


class Outages:
    """A server that answers question after question by a script, and grants all behind it. `away` lasts a minute."""

    def __init__(self, script: str, kept: list[GroupPosition]) -> None:
        self.script, self.kept, self.back_s = script.split(), kept, 0.0
        self.current, self.is_closed = self, False

    def __len__(self) -> int:
        return 1

    def choose(self, **_: object) -> Outages:
        return self

    def fail_over(self, _: object) -> None:
        pass

    async def call(self, *_: object) -> bytes:
        now_s = asyncio.get_running_loop().time()
        step = self.script.pop(0) if self.script and now_s >= self.back_s else "granted"
        self.back_s, self.is_closed = now_s + 60 if step == "away" else self.back_s, self.is_closed or step == "closed"
        if now_s < self.back_s:
            raise AttemptFailed(ErrorStatus(grpc.StatusCode.UNAVAILABLE, "group 0 has no leader"))
        if step in ("taken", "closed"):
            raise AttemptFailed(ErrorStatus(grpc.StatusCode.FAILED_PRECONDITION, "taken", subscriptions.TAKEN))
        return KeepPlaceResponse(places=self.kept).SerializeToString()

    async def answers(self, *_: object) -> AsyncIterator[tuple[SubscribeResponse, bytes]]:
        await self.call()
        yield SubscribeResponse(next=[GroupPosition(position=7, time=70)]), b""


@pytest.mark.parametrize(
    ("script", "is_new", "wanted", "ends"),
    [
        ("taken away", False, {}, ""),
        ("taken away", False, {"wait_s": 100}, ""),
        ("taken granted away", False, {}, ""),
        ("taken granted granted away", False, {}, ""),
        ("granted granted away", True, {}, ""),
        ("granted granted taken away", True, {}, ""),
        ("away", False, {}, "has no leader"),
        ("taken away", False, {"wait_s": 30}, "has no leader"),
        ("taken closed", False, {}, "the client is closed"),
    ],
)
def test_subscriber_retries_outages_at_every_step_after_its_first_response(
    script: str, is_new: bool, wanted: Any, ends: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "RENEW_INTERVAL_S", 3600.0)
    monkeypatch.setattr(following, "_stream_responses", Outages.answers)
    server: Any = Outages(script, [] if is_new else [GroupPosition(position=7, time=70)])

    async def first() -> str:
        told = following.EventStreams(server, server, server, 10.0).batches(None, {"subscription": "books", **wanted})
        async with aclosing(told):
            return (await anext(told)).cursor

    with pytest.raises(Fault, match=ends) if ends else nullcontext():
        assert virtually(first()) == "0:7:70"
    assert not server.script


async def test_cursor_without_a_binding_adopts_the_binding_of_its_next_consumer(tmp_path: Path) -> None:
    async def follow(binding: str) -> None:
        async with aclosing(client.event_batches(subscription="books", binding=binding)) as batches:
            await anext(batches)

    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        await follow("")
        await follow("second:filter")
        with pytest.raises(Fault, match="belongs to another target") as refusal:
            await follow("first:filter")
        assert refusal.value.reason == Reason.SUBSCRIPTION_DIFFERS
        with pytest.raises(Fault, match="at most 64 printable characters"):
            await follow("x" * 65)
