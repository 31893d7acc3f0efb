"""Tests that a single cross-group transfer gets the same response on the router's short path as on its general path."""

import asyncio
import time
import traceback
from collections import Counter
from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from engine import failpoints
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group.states import Step
from engine.core.formats.records import AMOUNT, Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.rpc.faults import CALLER_CANCELLED, CallFailed, Fault, Logged, overloaded
from engine.rpc.messages.message_codec import transfers_to_rows
from engine.rpc.messages.texts import Texts
from engine.rpc.short_calls import ShortCall
from engine.rpc.tcp_transport.frames import STEP
from engine.service.cross_group.api.step_requests import StepCall
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from postingengine.v1.transfer_pb2 import Transfer
from postingengine.wire import packed_request
from router.cross_group import single_calls
from router.cross_group.single_calls import SingleCall
from tests.support.clusters.running_cluster import CALL_S, GROUPS, Running, running, two_groups, until


class CallerContext:
    """The context of an unauthenticated stream."""

    def invocation_metadata(self) -> tuple[()]:
        return ()

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"


class ShortCaller:
    """Offers single transfers to a router's short path, and counts the stages that they pass."""

    def __init__(self, cluster: Running) -> None:
        self.cluster, self.stages = cluster, Counter[str]()
        (self.payer, self.missing_payer), (self.payee, self.missing_payee) = (cluster.accounts(g, 2) for g in (0, 1))

    def link(self, group: int) -> Any:
        """Return the router's connection to a group's leader, or None while it is being opened."""
        client = self.cluster.router._directory.client(group)
        return cast(Any, client._links).get_ready_connection(client.leader, STEP)

    def offer(self, transfer: Transfer) -> ShortCall | None:
        request = packed_request(transfers_to_rows([transfer], Texts())[0].tobytes(), 1, is_shared=True)
        return self.cluster.router._posting.accept_short_call(request, cast(Any, CallerContext()))

    async def start(self, transfer: Transfer) -> tuple[ShortCall, "asyncio.Future[bytes | Fault]"]:
        await until(lambda: all(map(self.link, range(GROUPS))), "the router is connected to both leaders")
        call, response = self.offer(transfer), asyncio.get_running_loop().create_future()
        assert call is not None
        call.start(time.monotonic() + CALL_S, response.set_result)
        return call, response

    async def post(self, transfer: Transfer) -> np.void:
        return read_result(await (await self.start(transfer))[1])


def read_result(response: bytes | Fault) -> np.void:
    assert isinstance(response, bytes), response
    message = PostTransfersResponse.FromString(response)
    assert [entry.group for entry in message.log_indexes if entry.log_index] == [0, 1]
    return cast(np.void, np.frombuffer(message.packed_results, RESULT_DTYPE)[0])


@pytest.fixture
async def caller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ShortCaller]:
    def count_stage(owner: type, name: str) -> None:
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: (short.stages.update([name]), method(*arguments))[1])

    monkeypatch.setattr(single_calls, "HANDOVER_S", CALL_S)
    async with running(two_groups(tmp_path)) as cluster:
        short = ShortCaller(cluster)
        await cluster.node.make_accounts(short.payer, short.payee)
        count_stage(SingleCall, "hand_over")
        count_stage(SingleCall, "_on_end")
        yield short
        await cluster.router._posting.background.drain()
        assert (cluster.router._posting.background.rows, cluster.router._posting.background.left_to_recovery) == (0, 0)
        assert not cluster.router._posting.state.handed_over


@pytest.mark.long
async def test_single_cross_group_transfers_and_reservations_complete_on_the_router_fast_path(
    caller: ShortCaller,
) -> None:
    cluster, amounts = caller.cluster, count(1)
    transfers = [cluster.pay(caller.payer, caller.payee, next(amounts)) for _ in range(7)]
    transfers.append(cluster.pay(caller.payer, caller.payee, 100, kind=Kind.RESERVE))
    results = [await caller.post(transfer) for transfer in transfers]
    assert caller.stages["_on_end"] > 0 and not caller.stages["hand_over"]
    assert not cluster.router._posting.state.claims.open and cluster.router._posting.state.claims.postponed is None
    assert (await cluster.balance(caller.payer), await cluster.balance(caller.payee)) == (-28, 28)
    for transfer, result in zip(transfers, results, strict=True):
        (retry,) = await cluster.node.post(transfer)
        assert retry.replayed
        assert result.item() == (retry.position, retry.timestamp, retry.outcome, 0, retry.group)


@pytest.mark.long
async def test_id_of_an_in_flight_fast_path_transfer_conflicts_with_its_reuse_on_other_groups(
    caller: ShortCaller,
) -> None:
    claims, transfer = caller.cluster.router._posting.state.claims, caller.cluster.pay(caller.payer, caller.payee)
    _, response = await caller.start(transfer)
    other_transfer = transfers_to_rows([transfer], Texts())[0]
    other_transfer[0, AMOUNT] += 1
    claim, conflicts = claims.claim(other_transfer, np.array([[2, 3]], np.uint16))
    claim.release()
    assert conflicts == {0: {0, 1}}
    assert read_result(await response)["outcome"] == Outcome.POSTED
    assert not claims.open and not claims.ids.claim_count


@pytest.mark.long
async def test_transfer_id_recently_sent_to_other_groups_bypasses_the_router_fast_path(caller: ShortCaller) -> None:
    transfer, earlier_groups = caller.cluster.pay(caller.payer, caller.payee), np.array([[2, 3]], np.uint16)
    caller.cluster.router._posting.state.recent.check_and_record(
        transfers_to_rows([transfer], Texts())[0], earlier_groups
    )
    call, _ = await caller.start(transfer)
    assert caller.stages["hand_over"] == 1
    call.cancel()


@pytest.mark.long
async def test_fast_path_transfer_falls_back_to_the_slow_path_after_a_timeout(
    caller: ShortCaller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(single_calls, "HANDOVER_S", 0.0)
    assert (await caller.post(caller.cluster.pay(caller.payer, caller.payee)))["outcome"] == Outcome.POSTED
    assert caller.stages["hand_over"] == 1


@pytest.mark.long
async def test_router_fast_path_reports_refusals_and_retries_like_the_slow_path(caller: ShortCaller) -> None:
    for debit, credit, outcome in (
        (caller.missing_payer, caller.payee, Outcome.DEBIT_ACCOUNT_UNKNOWN),
        (caller.payer, caller.missing_payee, Outcome.CREDIT_ACCOUNT_UNKNOWN),
        (caller.payer, caller.payee, Outcome.POSTED),
    ):
        transfer = caller.cluster.pay(debit, credit, 5)
        for flags in (0, ResultFlag.REPLAYED):
            result = await caller.post(transfer)
            assert (result["outcome"], result["flags"]) == (outcome, flags)
    assert not caller.stages["hand_over"]
    assert await caller.cluster.balance(caller.payee) == 5
    assert caller.offer(caller.cluster.pay(caller.payer, caller.payee, 0)) is None
    assert caller.offer(caller.cluster.pay(caller.payer, caller.missing_payer)) is None


async def test_fast_path_transfer_moves_money_once_if_a_group_request_is_slow_lost_or_cancelled(
    caller: ShortCaller,
) -> None:
    cluster = caller.cluster
    call, response = await caller.start(cluster.pay(caller.payer, caller.payee, 1))
    cast(SingleCall, call).hand_over()  # The timer fires while the RESERVE step is pending.
    assert read_result(await response).item()[2:4] == (Outcome.POSTED, 0)

    _, response = await caller.start(cluster.pay(caller.payer, caller.payee, 10))
    caller.link(0).abort()
    assert read_result(await response)["outcome"] == Outcome.POSTED

    call, response = await caller.start(transfer := cluster.pay(caller.payer, caller.payee, 100))
    call.cancel()
    assert response.result() == CALLER_CANCELLED
    assert cluster.router._posting.state.claims.retained_rows == 1
    assert await cluster.post(transfer) == [Outcome.POSTED]
    assert (await cluster.balance(caller.payer), await cluster.balance(caller.payee)) == (-111, 111)


async def test_leader_releases_its_counts_after_a_single_step_is_answered_repeated_or_cancelled(caller, monkeypatch):
    cluster, calls, start = caller.cluster, [], StepCall.start

    def start_and_cancel_every_third(call, deadline_s, reply):
        start(call, deadline_s, reply)
        if call._parts[0]._submission.scan.kinds in (1 << Step.RESERVE, 1 << Step.DECIDE):
            calls.append(call)
            if len(calls) % 3 == 0:
                call.cancel()

    monkeypatch.setattr(StepCall, "start", start_and_cancel_every_third)
    transfers = [cluster.pay(caller.payer, caller.payee, 1) for _ in range(8)]
    for transfer in transfers * 2:
        await (await caller.start(transfer))[1]
    monkeypatch.setattr(StepCall, "start", start)
    parts = [part for call in calls for part in call._parts]
    assert any(part.continuation for part in parts) and any(part.response is CALLER_CANCELLED for part in parts)
    assert await cluster.post(*transfers) == [Outcome.POSTED] * 8
    assert (await cluster.balance(caller.payer), await cluster.balance(caller.payee)) == (-8, 8)

    def is_released(replica):
        budget, counters = replica.batcher.map_budget, replica.cross_group_pause._in_flight_counters
        has_bytes = budget._unmeasured_bytes != budget._finished_bytes + budget._saving_bytes
        return not (has_bytes or replica._step_deadlines._watched or any(counter[0] for counter in counters))

    await until(lambda: all(is_released(call._replica) for call in calls), "no step is counted as in flight")


async def test_failure_after_fast_path_fallback_reports_an_unknown_outcome_if_a_request_was_sent(
    caller: ShortCaller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reject(*_: object) -> None:
        raise CallFailed(overloaded("the router is busy"))

    call, response = await caller.start(caller.cluster.pay(caller.payer, caller.payee))
    monkeypatch.setattr(caller.cluster.router._posting, "_post_over_groups", reject)
    cast(SingleCall, call).hand_over()
    fault = await response
    assert isinstance(fault, Fault) and fault.logged is Logged.UNKNOWN


@pytest.mark.long
async def test_router_fast_paths_trigger_each_enabled_crash_injection_point(
    caller: ShortCaller, monkeypatch: pytest.MonkeyPatch
) -> None:
    crashed_modules = list[str]()

    def record_crash(*_: int) -> None:
        crashed_modules.append(Path(traceback.extract_stack()[-3].filename).stem)

    monkeypatch.setattr(failpoints, "os", SimpleNamespace(getpid=int, kill=record_crash))
    monkeypatch.setattr(failpoints._ArmedFailpoint, "passes", 0)
    for point in ("before-reserve-sent", "before-decide-sent", "after-decide-sent", "before-reply", "after-reply"):
        monkeypatch.setattr(failpoints._ArmedFailpoint, "name", failpoints.Failpoint(f"router-{point}"))
        await caller.post(caller.cluster.pay(caller.payer, caller.payee))
        await caller.cluster.router._posting.background.drain()
        if point.endswith("sent"):
            await caller.cluster.node.post(caller.cluster.pay(caller.payer, caller.payee))
            await caller.cluster.router._posting.background.drain()
    assert crashed_modules == ["sender"] * 6 + ["single_calls"] * 2
