"""Tests that timeouts adapt to a slow group so that patient callers get a response. The tests use virtual time."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, closing
from types import SimpleNamespace
from typing import Any
from unittest import mock

import grpc
import pytest

from apps.jobs.input_fingerprint import record_input
from engine.config import LimitsConfig
from engine.rpc import faults, sockets
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.groups.group_client import DESCRIBE_CLUSTER, GroupClient
from engine.rpc.grpc import server
from engine.service.callers import require_epoch
from operations.common.cluster_reader import ClusterReader
from postingengine import following, subscriptions
from postingengine.common.faults import ErrorStatus
from postingengine.faults import fault_of
from postingengine.sending import retry
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse
from router.admin.cluster_status import ClusterStatusReader
from router.admin.replicas import ReplicaStatusCache, now_s
from router.reading.fan_out import ADMIN_METHOD_PREFIX, CallerContext
from router.subscriptions import SubscribeHandler
from tests.simulation.groups.virtual_time import virtual_time
from tests.simulation.groups.wire import failed
from tests.simulation.virtual_loop import VirtualLoop

LATEST_S = 5.5
LATE = pytest.mark.parametrize("late_s", [1.2, 3.2, LATEST_S])
PART = messages.AuditRequest(return_partial_success=True)
WHOLE = messages.AuditResponse(groups=[messages.GroupAudit(balanced=True)]).SerializeToString()


class Group(GroupClient):
    """The real client of replicas, each of which answers after a time of its own; the first one leads."""

    def __init__(self, group: int, *late_s: float) -> None:
        self.late_s = {f"{name}{group}:1": one for name, one in zip("abc", late_s, strict=False)}
        self.leads = next(iter(self.late_s))
        with mock.patch("engine.rpc.groups.channels.open_channel", lambda *_: None):
            super().__init__(group, list(self.late_s))

    async def call_replica(self, address: str, method: str, request: bytes, timeout_s: float, *_: object) -> bytes:
        await asyncio.sleep(min(late_s := self.late_s[address], timeout_s))
        if late_s > timeout_s:
            raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline")
        if method != DESCRIBE_CLUSTER:
            return WHOLE
        roles = {self.leads: messages.REPLICA_ROLE_LEADER}
        replicas = [messages.ReplicaDescription(replica=at, address=at, role=roles.get(at)) for at in self.addresses]
        own = messages.GroupDescription(group=self.group, leader=self.leads, replicas=replicas)
        return messages.DescribeClusterResponse(groups=[own]).SerializeToString()

    def stream(self, address: str, *_: object) -> Any:
        told = SubscribeResponse(next=[GroupPosition(position=7)]).SerializeToString()
        return SimpleNamespace(read=lambda: asyncio.sleep(self.late_s[address], told), cancel=lambda: None)


def play(work: Callable[[], Awaitable[None]]) -> None:
    async def to_the_end() -> None:
        try:
            await work()
        finally:
            left = asyncio.all_tasks() - {asyncio.current_task()}
            for task in left:
                task.cancel()
            await asyncio.gather(*left, return_exceptions=True)

    with closing(VirtualLoop()) as loop, virtual_time(loop):
        loop.run_until_complete(to_the_end())


def survey_of(*groups: Group) -> ClusterStatusReader:
    return ClusterStatusReader({one.group: one for one in groups}, ReplicaStatusCache())


async def missing(survey: ClusterStatusReader, within_s: float = 45.0) -> list[int]:
    return [one.group for one in (await survey.audit(PART, CallerContext(now_s() + within_s))).unreachable]


@LATE
def test_slow_group_times_out_once_and_then_gets_a_longer_timeout(late_s: float) -> None:
    async def work() -> None:
        survey = survey_of(Group(0, 0.001), Group(1, late_s, late_s, late_s))
        assert await missing(survey) == [1]
        await asyncio.sleep(late_s)
        assert await missing(survey) == []
        assert not (await survey.describe(messages.DescribeClusterRequest(), CallerContext(now_s() + 15))).unreachable
        assert await missing(survey, 2.0) == [1], "who has no time for it is told of the others"

    play(work)


def test_extended_timeout_resets_after_a_slow_group_hangs() -> None:
    async def work() -> None:
        survey = survey_of(Group(0, 0.001), late := Group(1, LATEST_S))
        await late.describe(late.leads, 60)
        late.late_s[late.leads] = math.inf
        assert await missing(survey) == [1]
        assert late.probe_timeout_s(late.leads, 1.0) == 1.0

    play(work)


@LATE
def test_long_deadline_waits_for_a_slow_group_on_the_first_request(late_s: float) -> None:
    asked = list[Any]()
    ClusterReader(lambda _, request: asked.append(request), 15.0).wait_for_slow_groups()
    assert not asked
    ClusterReader(lambda _, request: asked.append(request), 45.0).wait_for_slow_groups()

    async def work() -> None:
        survey = survey_of(Group(0, 0.001, 0.001, math.inf), Group(1, late_s))
        assert not (await survey.describe(asked[0], CallerContext(now_s() + 45))).unreachable
        assert now_s() <= 1.1 + late_s, "in virtual time: nobody waits for a follower"
        assert await missing(survey) == []

    play(work)


@pytest.mark.parametrize(("others_s", "within_s"), [((LATEST_S, LATEST_S), 25.0), ((0.001, LATEST_S), 1.0)])
def test_call_fails_over_from_a_hung_leader_after_another_replica_reports_a_new_leader(
    others_s: tuple[float, float], within_s: float
) -> None:
    async def work() -> None:
        group = Group(0, math.inf, *others_s)
        group.leads = group.addresses[1]
        if within_s < LATEST_S:
            await group.describe(group.addresses[2], 60)
        assert await group.call(ADMIN_METHOD_PREFIX + "Audit", b"", now_s() + within_s) == WHOLE

    play(work)


@pytest.mark.parametrize(("rpc", "reason"), [("Audit", Reason.PLACEMENT_STALE), ("Step", Reason.FATE_UNKNOWN)])
def test_group_client_stops_retrying_on_a_stale_routing_error_after_a_connection_reset(
    rpc: str, reason: Reason
) -> None:
    with pytest.raises(CallFailed) as old:
        require_epoch(1, mock.Mock(settings=lambda: SimpleNamespace(placement_epoch=2)))
    stale = faults.fault_to_status(old.value.fault).SerializeToString()
    errors = [failed(grpc.StatusCode.UNAVAILABLE, "connection reset")]

    async def refuses(*_: object) -> bytes:
        raise errors.pop() if errors else failed(grpc.StatusCode.ABORTED, "old", [(faults.DETAILS_KEY, stale)])

    async def work() -> None:
        group: Any = Group(0, 0.0)
        group.call_replica = refuses
        with pytest.raises(CallFailed) as told:
            await group.call(ADMIN_METHOD_PREFIX + rpc, b"", now_s() + 5)
        assert told.value.fault.reason == reason
        assert now_s() < 1, "in virtual time"

    play(work)


@LATE
def test_subscription_to_a_slow_group_succeeds_on_retry(late_s: float) -> None:
    async def write(_: bytes) -> None:
        raise EOFError

    async def work() -> None:
        group = Group(0, late_s)
        directory: Any = SimpleNamespace(groups=[0], added_groups=set(), client=lambda _: group)
        directory.ensure_current = lambda _: asyncio.sleep(0)
        context: Any = SimpleNamespace(time_remaining=lambda: None, invocation_metadata=tuple, peer=str, write=write)
        with pytest.raises(EOFError):
            for _ in range(3):
                with pytest.raises(CallFailed):
                    await SubscribeHandler(directory, LimitsConfig()).stream_events(SubscribeRequest(), context)

    play(work)


def test_event_stream_client_extends_its_timeout_for_a_slow_group() -> None:
    told = SubscribeResponse(next=[GroupPosition(position=7, time=7)]).SerializeToString()

    async def subscribe(_: bytes) -> Any:
        return SimpleNamespace(read=lambda: asyncio.sleep(2 * LATEST_S, told), cancel=lambda: None)

    class Endpoints(list[Any]):
        current, fail_over = SimpleNamespace(subscribe=subscribe, version=0), staticmethod(lambda _: None)

    async def work() -> None:
        parts: Any = Endpoints([None]), SimpleNamespace(is_closed=False), None
        batches: AsyncIterator[Any]
        async with aclosing(following.EventStreams(*parts, 45.0).batches(None, {})) as batches:
            assert (await anext(batches)).places[0].position == 7

    play(work)


def test_named_subscription_is_acquired_even_if_the_first_group_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    def attempts(_: object, until_s: float, **__: object) -> Any:
        async def call(*_: object) -> bytes:
            """The first attempt is in vain, and the second one has the rest."""
            await asyncio.sleep(min(retry.ATTEMPT_S_MAX + LATEST_S, left_s := until_s - now_s()))
            if left_s < retry.ATTEMPT_S_MAX + LATEST_S:
                raise fault_of(
                    ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "late"), outcome_unknown=False, attempts=2
                )
            return b""

        return SimpleNamespace(call=call)

    async def work() -> None:
        async with subscriptions.Subscription(mock.Mock(), "books", timeout_s=10.0):
            pass

    monkeypatch.setattr(subscriptions, "Attempts", attempts)
    monkeypatch.setattr(retry, "ATTEMPT_S_MAX", 3.0)
    play(work)


def test_connection_timeouts_exceed_three_worst_case_round_trips() -> None:
    """Connecting takes three round trips: TCP, TLS, HTTP/2."""
    bounds = [value for name, value in (*sockets.CHANNEL_OPTIONS, *server.OPTIONS) if name.endswith("timeout_ms")]
    bounds += [dict(sockets.CHANNEL_OPTIONS)["grpc.min_reconnect_backoff_ms"], 1000 * sockets.HANDSHAKE_S_MAX]
    assert len(bounds) == 4
    assert min(bounds) > 3000 * LATEST_S


@pytest.mark.parametrize(
    ("was_there", "took_s", "is_first"), [(False, LATEST_S, True), (True, LATEST_S, False), (False, 0.01, False)]
)
def test_job_does_not_mistake_its_own_retry_for_an_earlier_run(was_there: bool, took_s: float, is_first: bool) -> None:
    replayed = SimpleNamespace(posted=True, replayed=True, conflict=False)
    client: Any = SimpleNamespace(accounts=lambda _: asyncio.sleep(0, [replayed if was_there else None]))
    client.create_account = lambda _: asyncio.sleep(took_s, replayed)

    async def work() -> None:
        assert (
            await record_input(client, mock.Mock(kind="payroll", ledger=1, key=lambda _: bytes(15) + b"7"), "", "")
            is is_first
        )

    play(work)
