"""Tests posting through the router, including response order, per-item faults and a stale placement."""

import asyncio
import time
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from engine.commit_driver.sender import DEADLINE_MARGIN_S
from engine.config import LimitsConfig
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.outcomes import Outcome
from engine.core.settings import ChainRouting, Settings, SlotRange
from engine.messages.batch import read_batch
from engine.pacing.waits import RoundTime
from engine.peer.v1.peer_service_pb2 import StepResponse
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Reason,
    fault_from_status,
    stale_placement,
    unavailable,
    unreachable_fault,
)
from engine.rpc.groups.group_client import EPOCH_KEY, LeaderResponse
from engine.rpc.streams import NumberedBatch, PostBatch
from engine.rpc.tcp_transport.frames import STEP, join_parts
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.types_pb2 import GroupLogIndex
from router.directory import Placement
from router.post_handlers import PostHandlers
from router.posting.network import SMALL_CALL_ROWS_MAX
from router.posting.pipeline import ACCOUNTS_MOVING, BULK_MARGIN_S_MAX
from router.split.buckets import BucketManager
from tests.support.core.protocol_rows import row
from tests.support.router.fake_network import HASH_SEED, names_in
from tests.support.router.step_requests import list_parts

(A1, A2), (B1, B2) = names_in(0, 2, 2, "account"), names_in(1, 2, 2, "account")


def placement(epoch: int, boundary: int = 2048) -> Placement:
    slots = (SlotRange(0, 0, boundary - 1), SlotRange(1, boundary, 4095))
    settings = Settings(cluster_id="0" * 32, hash_seed=HASH_SEED, ledgers=(), slots=slots, placement_epoch=epoch)
    return Placement(settings)


class Client:
    """A group that posts what it is sent, unless it was placed by an old epoch, or the group is down."""

    def __init__(self, directory: Directory, group: int) -> None:
        self.directory, self.group = directory, group
        self.sent: list[int] = []
        self.left_s: list[float] = []
        """Of each request: how long its answer was waited for."""
        self.is_free, self.is_unresponsive = asyncio.Event(), False
        self.is_free.set()
        self.outage = SimpleNamespace(is_suspected=False, is_down=False)

    round_time = RoundTime(0)

    def build_timeout_fault(self) -> Fault:
        return unreachable_fault(self.group)

    def expect_prompt_response(self) -> nullcontext[None]:
        return nullcontext()

    def start_request(self, *_):
        return None

    async def request(self, method, request, deadline_s, metadata=(), _started=None):
        if method != STEP:
            return await self._post(request, deadline_s, metadata)
        (part,) = list_parts(join_parts(request))
        request = PostTransfersRequest(packed=part.rows).SerializeToString()
        response = await self._post(request, deadline_s, [(EPOCH_KEY, part.fields.placement_epoch)])
        return response._replace(data=StepResponse(parts=[{"answers": response.data}]).SerializeToString())

    async def _post(self, request: bytes, deadline_s: float, metadata: Any) -> LeaderResponse:
        self.left_s.append(deadline_s - time.monotonic())
        await self.is_free.wait()
        if self.group in self.directory.down:
            raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "down"))
        if int(dict(metadata)[EPOCH_KEY]) < self.directory.newest.epoch or self.group in self.directory.moving:
            raise CallFailed(stale_placement("old"))
        rows = len(PostTransfersRequest.FromString(request).packed) // 128
        self.sent.append(rows)
        results = np.zeros(rows, RESULT_DTYPE)
        results["outcome"], results["group"] = Outcome.POSTED, self.group
        indexes = [GroupLogIndex(group=self.group, log_index=5)]
        answer = PostTransfersResponse(packed_results=results.tobytes(), log_indexes=indexes)
        return LeaderResponse(answer.SerializeToString(), follows_lost_attempt=False)


class Directory:
    """What the router looks things up in."""

    def __init__(self, known: Placement, newest: Placement) -> None:
        self.placement, self.newest, self.unique_ids = known, newest, False
        self.chain_routing, self.routing_metadata = ChainRouting.OFF, ()
        self.config, self.replicas = SimpleNamespace(cluster_id="test"), None
        self.clients = [Client(self, group) for group in (0, 1)]
        self.loaded = SimpleNamespace(is_set=lambda: True)
        self.down: set[int] = set()
        self.moving: set[int] = set()
        """Groups whose accounts are about to move."""

    def client(self, group: int) -> Client:
        return self.clients[group]

    async def refresh_shared(self) -> None:
        self.placement = self.newest


class Context:
    """A call without a deadline of its own, or with one."""

    def __init__(self, left_s: float | None = None) -> None:
        self.left_s = left_s

    def time_remaining(self) -> float | None:
        return self.left_s

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return ()

    def peer(self) -> str:
        return "test"


class NoSplits(BucketManager):
    """No account was ever split."""

    async def refresh(self) -> None:
        pass


async def post(
    directory: Directory, *rows: bytes, left_s: float | None = None, shared: bool = False
) -> PostTransfersResponse:
    buckets = NoSplits(directory)  # type: ignore[arg-type]
    posting = PostHandlers(directory, LimitsConfig(), buckets)  # type: ignore[arg-type]
    request = PostTransfersRequest(packed=b"".join(rows), shared=shared).SerializeToString()
    return PostTransfersResponse.FromString(await posting.post_transfers(request, Context(left_s)))  # type: ignore[arg-type]


def groups_of(answer: PostTransfersResponse) -> list[int]:
    return np.frombuffer(answer.packed_results, RESULT_DTYPE)["group"].tolist()  # type: ignore[no-any-return]


async def test_results_from_several_groups_keep_the_batch_order() -> None:
    directory = Directory(placement(1), placement(1))
    rows = [row("t1", debit=B1, credit=B2), row("t2", debit=A1, credit=A2), row("t3", debit=B2, credit=B1)]
    answer = await post(directory, *rows)
    assert groups_of(answer) == [1, 0, 1]
    assert [(one.group, one.log_index) for one in answer.log_indexes] == [(0, 5), (1, 5)]


@pytest.mark.parametrize("has_one_group", [False, True])
async def test_parsed_rows_get_their_results_and_amounts(has_one_group: bool) -> None:
    directory = Directory(placement(1), placement(1))
    directory.placement.single_group = 0 if has_one_group else None
    rows = row("t1", debit=A1, credit=A2, amount=7) + row("t2", debit=B1, credit=B2, amount=9)
    batch = read_batch(PostTransfersRequest(packed=rows).SerializeToString())
    posting = PostHandlers(directory, LimitsConfig(), NoSplits(directory))
    response, moved = await posting.post_batch(batch, time.monotonic() + 10, Context())
    assert response.results["group"].tolist() == [0, 0 if has_one_group else 1]
    assert moved.tolist() == [[7, 0], [9, 0]]


async def test_invalid_item_is_reported_at_its_index_and_the_others_are_posted() -> None:
    directory = Directory(placement(1), placement(1))
    rows = [row("t1", debit=A1, credit=A2), row("t2", debit=A1, credit=A1), row("t3", debit=B1, credit=B2)]
    answer = await post(directory, *rows)
    assert np.frombuffer(answer.packed_results, RESULT_DTYPE)["outcome"].tolist() == [1, 0, 1]
    (fault,) = answer.faults
    found = fault_from_status(fault.status)
    assert fault.index == 1 and found is not None and found.item == 1


async def test_shared_batch_does_not_wait_for_accounts_being_resharded() -> None:
    directory = Directory(placement(1), placement(1))
    directory.moving = {1}
    rows = row("t1", debit=A1, credit=A2), row("t2", debit=B1, credit=B2)
    answer = await post(directory, *rows, left_s=3, shared=True)
    assert np.frombuffer(answer.packed_results, RESULT_DTYPE)["outcome"].tolist() == [1, 0]
    (fault,) = answer.faults
    assert fault_from_status(fault.status) == ACCOUNTS_MOVING._replace(item=1), "not what is told once all time is over"


async def test_unavailable_group_fails_only_the_transfers_routed_to_it() -> None:
    directory = Directory(placement(1), placement(1))
    directory.down.add(1)
    answer = await post(directory, row("t1", debit=A1, credit=A2), row("t2", debit=B1, credit=B2))
    assert [fault.index for fault in answer.faults] == [1]
    with pytest.raises(CallFailed) as failed:
        await post(directory, row("t2", debit=B1, credit=B2))
    assert (failed.value.fault.reason, failed.value.fault.item) == (Reason.GROUP_UNREACHABLE, None)


async def test_transfer_deferred_from_a_multi_caller_batch_posts_on_retry_and_is_not_counted_as_failed() -> None:
    directory, told = Directory(placement(1), placement(1)), list[object]()
    buckets = NoSplits(directory)  # type: ignore[arg-type]
    failures = SimpleNamespace(transfers=lambda *failed: told.append(failed))
    posting = PostHandlers(directory, LimitsConfig(), buckets, failures)  # type: ignore[arg-type]
    rows = row("t1", debit=A1, credit=A2) + row("t2", debit=B1, credit=B2)
    request = PostTransfersRequest(packed=rows, shared=True).SerializeToString()
    busy = directory.clients[1]
    busy.is_free.clear()
    answer = PostTransfersResponse.FromString(await posting.post_transfers(request, Context()))  # type: ignore[arg-type]
    (fault,) = answer.faults
    found = fault_from_status(fault.status)
    assert fault.index == 1 and found is not None and found.retry_after_ms == 0
    busy.is_free.set()
    answer = PostTransfersResponse.FromString(await posting.post_transfers(request, Context()))  # type: ignore[arg-type]
    assert np.frombuffer(answer.packed_results, RESULT_DTYPE)["outcome"].tolist() == [1, 1]
    assert not told
    missing = next(one for one in posting.transfer_counters.metrics() if one.name.endswith("unanswered"))
    assert not any(sample.value for sample in missing.samples)


async def test_a_router_with_an_old_placement_refreshes_it_and_posts_again() -> None:
    """All slots have moved to group 1 but the first few."""
    directory = Directory(placement(1), placement(2, boundary=1))
    answer = await post(directory, row("t1", debit=A1, credit=A2), row("t2", debit=B1, credit=B2))
    assert groups_of(answer) == [1, 1]
    assert directory.placement.epoch == 2
    assert directory.clients[0].sent == [] and sum(directory.clients[1].sent) == 2


async def test_post_fails_with_placement_stale_if_the_router_cannot_refresh_before_the_deadline() -> None:
    directory = Directory(placement(1), placement(2))
    directory.refresh_shared = _nothing  # type: ignore[method-assign]
    with pytest.raises(CallFailed) as failed:
        await post(directory, row("t1", debit=A1, credit=A2), left_s=0.2)
    assert failed.value.fault.reason == Reason.PLACEMENT_STALE


async def _nothing() -> None:
    return None


class OneByOne:
    """A stream of two batches, of which the first has a time of its own."""

    def __init__(self, request: bytes) -> None:
        self.request = request

    async def serve(self, _: Context, post: PostBatch, short_handler: object = None) -> None:
        for timeout_ms in (700, 0):
            await post(NumberedBatch(1, self.request, timeout_ms))


async def test_streamed_batch_uses_the_caller_timeout_or_the_default_deadline() -> None:
    directory = Directory(placement(1), placement(1))
    buckets = NoSplits(directory)  # type: ignore[arg-type]
    posting = PostHandlers(directory, LimitsConfig(post_deadline_ms_default=9000), buckets)  # type: ignore[arg-type]
    stream = OneByOne(PostTransfersRequest(packed=row("t1", debit=A1, credit=A2)).SerializeToString())
    await posting.stream_transfers(stream, Context())  # type: ignore[arg-type]
    timed, by_default = directory.clients[0].left_s
    assert timed <= 0.7 < by_default <= 9


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("count", "margin_s"), [(SMALL_CALL_ROWS_MAX, 0.0), (SMALL_CALL_ROWS_MAX + 1, BULK_MARGIN_S_MAX)]
)
async def test_router_shortens_group_deadlines_of_a_bulk_call_to_leave_time_for_per_transfer_faults(count, margin_s):
    directory, deadlines_s = Directory(placement(1), placement(1)), []

    async def fail(_method, _request, deadline_s, *_):
        deadlines_s.append(deadline_s)
        raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "down"))

    directory.clients[1].request = fail
    rows = [row(debit=A1, credit=A2), *(row(f"b{number}", debit=B1, credit=B2) for number in range(1, count))]
    request, deadline_s = PostTransfersRequest(packed=b"".join(rows)).SerializeToString(), time.monotonic() + 600
    handlers = PostHandlers(directory, LimitsConfig(), NoSplits(directory))
    response = PostTransfersResponse.FromString(await handlers.post(request, deadline_s, Context()))
    assert set(deadlines_s) == {deadline_s - margin_s - DEADLINE_MARGIN_S}
    assert [fault_from_status(fault.status).item for fault in response.faults] == list(range(1, count))
