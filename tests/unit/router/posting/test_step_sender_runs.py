"""Tests how the step sender combines runs, lets settlements travel with them, and falls back for old groups."""

import asyncio

import numpy as np
import pytest

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.cross_group.step_responses import blank_step_responses
from engine.core.runs.request import SETTLED_ROWS_MAX, RunRequest
from engine.core.runs.results import RunResults
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, invalid, overloaded, refused
from engine.rpc.steps import ANY_PLACEMENT, RunReplies, StepReplies, StepRequestOptions
from engine.service.writing.run_queue import REQUEST_BYTES_MAX
from router.posting.merge_queue import MERGE_WAIT_S_MAX
from router.posting.merged_batch import BULK_REQUEST_ROWS_MAX, VECTORIZED_ROWS_MAX
from router.posting.step_sender import BULK_ROWS_MIN, IDLE_SETTLEMENT_WAIT_S, RUNS_RETRY_S, StepSender
from tests.support.core.protocol_rows import laid_out, row
from tests.support.core.run_requests import Run, Settlement, build_request
from tests.support.router.fake_router import run

STARTING = StepRequestOptions((("caller", "alice"),), 1)
CONTINUING = STARTING._replace(placement_epoch=ANY_PLACEMENT)
OTHER_CALLER = CONTINUING._replace(caller=(("caller", "bob"),))


def reserve(count: int = 1) -> Run:
    return Run(Step.RESERVE, 0, 1, [row()] * count)


def decide(count: int = 1) -> Run:
    return Run(Step.DECIDE, 1, 0, [row()] * count)


def settle(count: int = 1) -> Settlement:
    return Settlement(5, 50, 60, count)


class Group:
    """A group that skips the rows at the indexes `skipped`, with the sender that talks to it."""

    def __init__(self, *faults: Fault) -> None:
        self.faults, self.skipped = list(faults), list[int]()
        self.requests: list[RunRequest] = []
        self.options: list[StepRequestOptions] = []
        self.sender = StepSender(0, self._receive_steps, self._receive_runs)

    @property
    def sizes(self) -> list[tuple[int, int]]:
        """The number of rows and of settled transfers in each request."""
        return [(len(request.rows), request.settled_count) for request in self.requests]

    async def _receive_steps(self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> StepReplies:
        return StepReplies(blank_step_responses(len(record.steps)), 6)

    async def _receive_runs(self, request: RunRequest, sent_as: StepRequestOptions, deadline_s: float) -> RunReplies:
        self.requests.append(request)
        self.options.append(sent_as)
        if self.faults:
            raise CallFailed(self.faults.pop(0))
        return RunReplies(RunResults(100, 900, np.array(self.skipped, np.int64)), 7)

    def send(
        self, *parts: Run | Settlement, sent_as: StepRequestOptions = CONTINUING, timeout_s: float = 5
    ) -> "asyncio.Task[RunReplies]":
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        return asyncio.create_task(self.sender.send_runs(build_request(*parts), sent_as, deadline_s))


async def read_fault(task: "asyncio.Task[RunReplies]") -> Fault:
    with pytest.raises(CallFailed) as failure:
        await task
    return failure.value.fault


def test_calls_share_a_request_and_each_gets_its_own_positions_and_skips() -> None:
    async def work() -> None:
        group = Group()
        group.skipped = [1, 2]
        replies = await asyncio.gather(*(group.send(reserve(count), sent_as=STARTING) for count in (2, 3, 1)))
        assert group.sizes == [(6, 0)]
        assert [(*reply.results[:2], reply.results.skipped.tolist(), reply.log_index) for reply in replies] == [
            (100, 900, [1], 7),
            (101, 901, [0], 7),
            (103, 903, [], 7),
        ]

    run(work())


def test_runs_and_ordinary_steps_never_share_a_request() -> None:
    async def work() -> None:
        group, steps = Group(), build_steps([StepCommand(Step.ASK, 0, laid_out(row(), sides=((0, 1),)))])
        ordinary = asyncio.create_task(group.sender.send_once(steps, CONTINUING, asyncio.get_running_loop().time() + 5))
        assert [(await task).log_index for task in (group.send(decide()), ordinary)] == [7, 6]

    run(work())


def test_settlements_that_find_no_runs_share_a_request_of_their_own() -> None:
    async def work() -> None:
        group = Group()
        first = group.send(settle(2))
        await asyncio.sleep(0.001)
        await asyncio.gather(first, group.send(settle(3)))
        await group.send(settle(4))
        assert group.sizes == [(0, 5), (0, 4)]

    run(work())


def test_bulk_settlements_wait_while_a_saturated_router_gathers_its_next_batch() -> None:
    async def work() -> None:
        group = Group()
        settled = group.send(settle(BULK_ROWS_MIN))
        await asyncio.sleep(MERGE_WAIT_S_MAX)
        await group.send(reserve(BULK_ROWS_MIN), sent_as=STARTING)
        await asyncio.gather(settled, group.send(decide(BULK_ROWS_MIN)))
        assert group.sizes == [(BULK_ROWS_MIN, 0), (BULK_ROWS_MIN, BULK_ROWS_MIN)]

    run(work())


@pytest.mark.parametrize("is_busy", [True, False])
def test_bulk_settlements_wait_longer_for_decide_runs_while_the_group_has_traffic(is_busy: bool) -> None:
    async def work() -> None:
        group = Group()
        settled = group.send(settle(BULK_ROWS_MIN))
        for _ in range(3):
            await asyncio.sleep(IDLE_SETTLEMENT_WAIT_S / 2)
            if is_busy:
                await group.send(reserve(), sent_as=STARTING)
        await asyncio.gather(settled, group.send(decide(BULK_ROWS_MIN)))
        assert group.sizes[-1] == (BULK_ROWS_MIN, BULK_ROWS_MIN if is_busy else 0)

    run(work())


@pytest.mark.parametrize(
    ("settled_count", "runs", "sent_as", "travels_along"),
    [
        (2, decide(), CONTINUING, True),
        (BULK_ROWS_MIN, decide(BULK_ROWS_MIN), CONTINUING, True),
        (BULK_ROWS_MIN, decide(), CONTINUING, False),
        (2, decide(), OTHER_CALLER, False),
        (2, reserve(), STARTING, False),
    ],
    ids=["small", "bulk", "bulk with live payments", "another caller", "reservations"],
)
def test_a_settlement_travels_only_with_suitable_decide_runs(
    settled_count: int, runs: Run, sent_as: StepRequestOptions, travels_along: bool
) -> None:
    async def work() -> None:
        group, row_count = Group(), len(runs.rows)
        settling = group.send(settle(settled_count))
        await asyncio.sleep(0.001)
        await asyncio.gather(settling, group.send(runs, sent_as=sent_as))
        await asyncio.sleep(1)
        assert group.sizes == ([(row_count, settled_count)] if travels_along else [(row_count, 0), (0, settled_count)])

    run(work())


@pytest.mark.parametrize(
    "decided_counts", [(), (BULK_ROWS_MIN,), (3071, VECTORIZED_ROWS_MAX), (3071, BULK_REQUEST_ROWS_MAX)]
)
def test_combined_requests_stay_within_a_groups_limits(decided_counts: tuple[int, ...]) -> None:
    async def work() -> None:
        group, settled_counts = (
            Group(),
            (VECTORIZED_ROWS_MAX, 6143 - VECTORIZED_ROWS_MAX, *[BULK_REQUEST_ROWS_MAX] * 4),
        )
        tasks = [group.send(settle(count)) for count in settled_counts]
        await asyncio.gather(*tasks, *(group.send(decide(count)) for count in decided_counts))
        assert sum(request.settled_count for request in group.requests) == sum(settled_counts)
        for request in group.requests:
            assert request.settled_count <= SETTLED_ROWS_MAX and len(request.rows) <= BATCH_TRANSFERS_MAX
            assert request.encoded_bytes <= REQUEST_BYTES_MAX

    run(work())


def test_decide_runs_and_their_settlements_are_retried_but_reserve_runs_are_not() -> None:
    async def work() -> None:
        group = Group(overloaded("busy"), overloaded("busy"))
        assert (await read_fault(group.send(reserve(), sent_as=STARTING))).reason == Reason.OVERLOADED
        await asyncio.gather(group.send(settle(2)), group.send(decide()))
        assert group.sizes[:2] == [(1, 0), (1, 2)]
        assert tuple(map(sum, zip(*group.sizes[2:], strict=True))) == (1, 2)
        assert {options.attempt for options in group.options[2:]} == {2}
        assert group.sender.accepts_runs

    run(work())


def test_runs_and_settlements_that_are_too_large_together_are_sent_separately() -> None:
    async def work() -> None:
        fault = invalid(Reason.BATCH_TOO_LARGE, "too large")
        group = Group(fault)
        settling, deciding = group.send(settle(2)), group.send(decide())
        await asyncio.gather(settling, deciding)
        assert group.sizes == [(1, 2), (1, 0), (0, 2)]

    run(work())


def test_a_settlement_whose_deadline_passes_while_it_waits_is_not_sent() -> None:
    async def work() -> None:
        group = Group()
        assert (await read_fault(group.send(settle(), timeout_s=0.001))).logged is Logged.NO
        await asyncio.sleep(1)
        assert group.sizes == []

    run(work())


@pytest.mark.parametrize(
    "fault", [invalid(Reason.STEPS_UNREADABLE, "unknown format"), refused(Reason.CALL_UNKNOWN, "an old follower")]
)
def test_a_group_that_is_not_upgraded_is_offered_runs_again_later(fault: Fault) -> None:
    async def work() -> None:
        group, observed = Group(fault), list[bool]()
        assert await read_fault(group.send(decide())) == fault
        for _ in range(2):
            await asyncio.sleep(0.6 * RUNS_RETRY_S)
            observed.append(group.sender.accepts_runs)
        assert observed == [False, True] and len(group.requests) == 1

    run(work())
