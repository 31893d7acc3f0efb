"""Sends two-phase commit steps to a group, combining the steps of concurrent batches into shared requests.

Every step is idempotent, so a request can be retried until it gets a response or its deadline passes. A request holds
either ordinary steps, or runs and settlements (`engine.core.runs`). No caller waits for a settlement, so it waits
briefly for DECIDE runs to the same group, and then needs no request or log record of its own.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol, TypeVar, cast

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord, join_steps
from engine.core.cross_group.step_responses import split_step_responses
from engine.core.runs.request import RunRequest, join_requests
from engine.core.runs.results import split_results
from engine.failpoints import Failpoint, is_armed, reach
from engine.rpc.faults import (
    INVALID_ARGUMENT,
    CallFailed,
    Fault,
    Logged,
    Reason,
    outcome_unknown,
    overloaded,
    unavailable,
)
from engine.rpc.group_client import GroupClient
from engine.rpc.steps import ANY_PLACEMENT, RunReplies, StepReplies, StepRequestOptions, means_runs_unsupported

REQUESTS_IN_FLIGHT_MAX: Final = 8
"""The maximum number of concurrent requests to one group. Further two-phase commit steps wait and are sent together."""
NEW_TRANSACTION_REQUESTS_MAX: Final = 4
"""The maximum number of concurrent requests that start new transactions.

Under load, new transactions then wait in the router, where they reserve no money, and open transactions finish quickly.
"""
NEW_TRANSACTION_ROWS_MAX: Final = 10_000
"""The limit on transfers in flight to one group in requests that start new cross-group transactions.

At this limit, further requests of that kind wait.
"""
REQUEST_ROWS_TARGET: Final = 3072
"""No more two-phase commit steps are added to a request after it carries this many transfers."""
WAITING_ROWS_MAX: Final = 1 << 17
"""The maximum number of transfers whose two-phase commit steps may be queued for one group.

Further callers get an overload fault, and nothing of theirs is sent.
"""
DEADLINE_MARGIN_S: Final = 0.005
"""A request ends this long before its callers' last deadline, so that they receive the transport's more
specific error.
"""
SETTLEMENT_WAIT_S_MAX: Final = 0.05
"""How long settlements wait for DECIDE runs that they can travel with, or for other settlements."""
IDLE_SETTLEMENT_WAIT_S: Final = 0.025
"""Bulk settlements stop waiting if the group was sent no runs during this time, because none is likely to follow.

The time exceeds the pause in which a saturated router gathers its next batch (`merge_queue.MERGE_WAIT_S_MAX`).
"""
BULK_ROWS_MIN: Final = 256
"""The number of transfers from which runs or settlements count as bulk.

Bulk settlements travel only with bulk runs, because they would noticeably delay a few live payments.
"""
REQUEST_SETTLED_ROWS_TARGET: Final = 6144
"""No more settlements are added to a request after it settles this many transfers (see `SETTLED_ROWS_MAX`)."""
RUNS_RETRY_S: Final = 5.0
"""How long a group gets only ordinary steps after it rejected runs because its upgrade is not finished."""
PAUSE_S_MIN: Final = 0.01
PAUSE_S_MAX: Final = 0.2
STUCK_PAUSE_S: Final = 0.02
STUCK_PAUSE_DIVISOR: Final = 4
"""A two-phase commit step that made no progress is retried after the time waited so far, divided by this number.

A long wait then causes little load and little extra delay.
"""

logger = logging.getLogger(__name__)


SendSteps = Callable[[StepRecord, StepRequestOptions, float], Awaitable[StepReplies]]
"""A function that sends one request of two-phase commit steps to a group by a deadline on the event loop's clock.

It raises `CallFailed`.
"""
SendRuns = Callable[[RunRequest, StepRequestOptions, float], Awaitable[RunReplies]]
"""The counterpart of `SendSteps` for runs and settlements."""


class Sender(Protocol):
    """The interface for sending two-phase commit steps to one group. `StepSender` is the main implementation."""

    group: int

    @property
    def accepts_runs(self) -> bool:
        """Whether the group is believed to accept runs and settlements."""

    async def send_runs(self, request: RunRequest, sent_as: StepRequestOptions, deadline_s: float) -> RunReplies:
        """Send runs or settlements, with retries unless they start transactions."""

    async def send_once(self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> StepReplies:
        """Send two-phase commit steps once and return the group's responses."""

    async def send_with_retries(
        self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float
    ) -> StepReplies:
        """Send two-phase commit steps, retrying until the group responds or the deadline passes."""


async def wait_before_retry(since_s: float, sent_s: float, deadline_s: float) -> bool:
    """Sleep before retrying two-phase commit steps that made no progress. Return False if there is no time to retry.

    `since_s` is the time of the last progress and `sent_s` the time of the last request. All times are on the event
    loop's clock.
    """
    now_s = asyncio.get_running_loop().time()
    remaining_s = deadline_s - now_s - max(STUCK_PAUSE_S, 2 * (now_s - sent_s))
    if remaining_s < 1e-6:  # A shorter sleep may not advance the clock, and the caller would retry without end.
        return False
    await asyncio.sleep(min(remaining_s, max(STUCK_PAUSE_S, (now_s - since_s) / STUCK_PAUSE_DIVISOR)))
    return True


def may_be_caller_specific(fault: Fault) -> bool:
    """Return whether a group may have rejected a combined request because of only one caller's transfers.

    The two-phase commit steps of each call must then be sent separately, so that one call does not fail the others.
    """
    if fault.reason == Reason.COLD_HISTORY_UNAVAILABLE:
        return True
    return fault.code == INVALID_ARGUMENT or (fault.reason == Reason.DISK_NEARLY_FULL and fault.logged is Logged.NO)


class _PendingSteps:
    """The two-phase commit steps of one call, waiting for the group's responses."""

    __slots__ = ("answered", "deadline_s", "is_sent", "record", "sent_as", "settled_count")

    def __init__(self, record: StepRecord | RunRequest, sent_as: StepRequestOptions, deadline_s: float) -> None:
        self.record, self.sent_as, self.deadline_s = record, sent_as, deadline_s
        self.settled_count = record.settled_count if isinstance(record, RunRequest) else 0
        self.answered: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        """Resolves to `StepReplies` for a `StepRecord`, and to `RunReplies` for a `RunRequest`."""
        self.is_sent = False

    @property
    def is_continuation(self) -> bool:
        """Whether these two-phase commit steps continue transactions that a group has already logged."""
        return self.sent_as.placement_epoch == ANY_PLACEMENT

    def can_join(self, other: "_PendingSteps") -> bool:
        """Return whether these steps may share a request with the steps of another call."""
        return self.sent_as == other.sent_as and type(self.record) is type(other.record)


class StepSender:
    """Queues two-phase commit steps for one group and sends them in combined requests, open transactions first."""

    def __init__(self, group: int, send: SendSteps, send_runs: SendRuns | None = None) -> None:
        """Create an idle sender, which has up to `REQUESTS_IN_FLIGHT_MAX` requests in flight.

        Without `send_runs`, the sender does not accept runs.
        """
        self.group = group
        self._send, self._send_runs, self._runs_rejected_until_s = send, send_runs, 0.0
        self._settlements: deque[_PendingSteps] = deque()
        """Settlements that wait for DECIDE runs until `_settlement_timer` fires."""
        self._settlement_timer: asyncio.TimerHandle | None = None
        self._waiting_settled_count = 0
        self._has_recent_runs = False
        """Whether the group has answered runs since `_settlement_timer` was set."""
        self._new_queue: deque[_PendingSteps] = deque()
        self._continuation_queue: deque[_PendingSteps] = deque()
        """Queued two-phase commit steps of transactions that a group has already logged.

        They are sent before the steps of new transactions.
        """
        self._waiting_rows = 0
        self._requests: set[asyncio.Task[None]] = set()
        self._new_requests = self._new_rows = 0
        self._flushing = False

    @property
    def accepts_runs(self) -> bool:
        """Whether the group is believed to accept runs and settlements."""
        return self._send_runs is not None and asyncio.get_running_loop().time() >= self._runs_rejected_until_s

    async def send_once(self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> StepReplies:
        """Send two-phase commit steps once and return the group's responses. `deadline_s` is on the event loop's clock.

        Raises `CallFailed`, whose fault says whether anything may have been logged.
        """
        return cast(StepReplies, await self._submit(record, sent_as, deadline_s))

    async def send_with_retries(
        self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float
    ) -> StepReplies:
        """Send two-phase commit steps, retrying until the group responds.

        Raises `CallFailed` at the deadline or if a retry cannot help.
        """
        return cast(StepReplies, await self._submit_with_retries(record, sent_as, deadline_s))

    async def send_runs(self, request: RunRequest, sent_as: StepRequestOptions, deadline_s: float) -> RunReplies:
        """Send RESERVE runs once, or send DECIDE runs or settlements with retries. Raises `CallFailed`."""
        submit = self._submit_with_retries if sent_as.placement_epoch == ANY_PLACEMENT else self._submit
        return cast(RunReplies, await submit(request, sent_as, deadline_s))

    async def _submit(self, record: StepRecord | RunRequest, sent_as: StepRequestOptions, deadline_s: float) -> Any:
        if self._waiting_rows and self._waiting_rows + len(record.rows) > WAITING_ROWS_MAX:
            raise CallFailed(
                overloaded(f"{self._waiting_rows} steps are already queued for group {self.group}; slow down and retry")
            )
        pending_steps = _PendingSteps(record, sent_as, deadline_s)
        if pending_steps.settled_count:
            self._hold_settlements(pending_steps)
        else:
            (self._continuation_queue if pending_steps.is_continuation else self._new_queue).append(pending_steps)
            self._waiting_rows += len(record.rows)
            self._flush_soon()
        # `asyncio.timeout_at` would cost several times as much.
        expiry = asyncio.get_running_loop().call_at(deadline_s, self._expire, pending_steps)
        try:
            return await pending_steps.answered
        finally:
            expiry.cancel()

    async def _submit_with_retries(
        self, record: StepRecord | RunRequest, sent_as: StepRequestOptions, deadline_s: float
    ) -> Any:
        loop, pause_s = asyncio.get_running_loop(), PAUSE_S_MIN
        while True:
            try:
                return await self._submit(record, sent_as, deadline_s)
            except CallFailed as error:
                is_retryable = error.fault.retry_after_ms is not None and error.fault.reason != Reason.PLACEMENT_STALE
                if not is_retryable or loop.time() + pause_s >= deadline_s:
                    raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            sent_as = sent_as._replace(attempt=sent_as.attempt + 1)

    # ---- Settlements ----

    def _hold_settlements(self, pending_steps: _PendingSteps) -> None:
        """Keep settlements until DECIDE runs take them along, or until their wait ends."""
        self._settlements.append(pending_steps)
        self._waiting_settled_count += pending_steps.settled_count
        if self._settlement_timer is None:
            self._wait_for_runs(asyncio.get_running_loop().time() + SETTLEMENT_WAIT_S_MAX)

    def _wait_for_runs(self, until_s: float) -> None:
        loop, self._has_recent_runs = asyncio.get_running_loop(), False
        check_s = min(until_s, loop.time() + IDLE_SETTLEMENT_WAIT_S)
        self._settlement_timer = loop.call_at(check_s, self._release_settlements_if_due, check_s, until_s)

    def _release_settlements_if_due(self, check_s: float, until_s: float) -> None:
        """Queue the held settlements for requests of their own, unless they should wait longer."""
        is_busy = self._has_recent_runs or bool(self._requests)
        if check_s < until_s and (is_busy or self._waiting_settled_count < BULK_ROWS_MIN):
            self._wait_for_runs(until_s)
            return
        self._continuation_queue += self._settlements
        self._settlements.clear()
        self._settlement_timer, self._waiting_settled_count = None, 0
        self._flush_soon()

    def _take_settlements(self, combined_steps: list[_PendingSteps]) -> None:
        """Add held settlements of the same caller to a request of DECIDE runs."""
        rows = sum(len(pending_steps.record.rows) for pending_steps in combined_steps)
        if rows < BULK_ROWS_MIN <= self._waiting_settled_count:
            return
        settled_count = sum(pending_steps.settled_count for pending_steps in combined_steps)
        while (
            self._settlements
            and settled_count < REQUEST_SETTLED_ROWS_TARGET
            and self._settlements[0].sent_as == combined_steps[0].sent_as
        ):
            pending_steps = self._settlements.popleft()
            self._waiting_settled_count -= pending_steps.settled_count
            settled_count += pending_steps.settled_count
            pending_steps.is_sent = True
            combined_steps.append(pending_steps)
        if not self._settlements and self._settlement_timer is not None:
            self._settlement_timer.cancel()
            self._settlement_timer = None

    # ---- Requests ----

    def _flush_soon(self) -> None:
        """Schedule sending for the next turn of the event loop, so that all steps queued in this turn share
        requests.
        """
        if not self._flushing and len(self._requests) < REQUESTS_IN_FLIGHT_MAX:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        while len(self._requests) < REQUESTS_IN_FLIGHT_MAX and (queue := self._next_queue()):
            combined_steps = self._next_request(queue)
            if combined_steps:
                self._count_new_transactions(combined_steps, +1)
                task = asyncio.create_task(self._run_request(combined_steps))
                self._requests.add(task)
                task.add_done_callback(self._on_request_done)

    def _on_request_done(self, task: asyncio.Task[None]) -> None:
        self._requests.discard(task)
        self._flush_soon()

    def _next_queue(self) -> deque[_PendingSteps] | None:
        if self._continuation_queue:
            return self._continuation_queue
        has_capacity = self._new_requests < NEW_TRANSACTION_REQUESTS_MAX and self._new_rows < NEW_TRANSACTION_ROWS_MAX
        return self._new_queue if self._new_queue and has_capacity else None

    def _count_new_transactions(self, step_batch: list[_PendingSteps], sign: int) -> None:
        if not step_batch[0].is_continuation:
            self._new_requests += sign
            self._new_rows += sign * sum(len(pending_steps.record.rows) for pending_steps in step_batch)

    def _next_request(self, step_queue: deque[_PendingSteps]) -> list[_PendingSteps]:
        """Dequeue the two-phase commit steps for one request.

        They must have the same caller, placement epoch and attempt number, and be all ordinary steps or all runs.
        """
        combined_steps: list[_PendingSteps] = []
        rows = settled_count = 0
        while step_queue and rows < REQUEST_ROWS_TARGET and settled_count < REQUEST_SETTLED_ROWS_TARGET:
            pending_steps = step_queue[0]
            if combined_steps and (
                rows + len(pending_steps.record.rows) > BATCH_TRANSFERS_MAX
                or not pending_steps.can_join(combined_steps[0])
            ):
                break
            step_queue.popleft()
            self._waiting_rows -= len(pending_steps.record.rows)
            if not pending_steps.answered.done():  # Skip steps whose deadline has passed.
                pending_steps.is_sent = True
                combined_steps.append(pending_steps)
                rows, settled_count = rows + len(pending_steps.record.rows), settled_count + pending_steps.settled_count
        if self._settlements and combined_steps and isinstance(combined_steps[0].record, RunRequest):
            self._take_settlements(combined_steps)
        return combined_steps

    async def _run_request(self, step_batch: list[_PendingSteps]) -> None:
        try:
            await self._deliver(step_batch)
        finally:
            self._count_new_transactions(step_batch, -1)

    async def _deliver(self, step_batch: list[_PendingSteps]) -> None:
        records, sent_as = [pending_steps.record for pending_steps in step_batch], step_batch[0].sent_as
        deadline_s = max(pending_steps.deadline_s for pending_steps in step_batch) - DEADLINE_MARGIN_S
        try:
            replies_by_call: Sequence[StepReplies | RunReplies] = await (
                self._exchange_runs(cast(list[RunRequest], records), sent_as, deadline_s)
                if isinstance(records[0], RunRequest)
                else self._exchange_steps(cast(list[StepRecord], records), sent_as, deadline_s)
            )
        except CallFailed as error:
            if may_be_caller_specific(error.fault) and len(step_batch) > 1:
                for pending_steps in step_batch:
                    await self._deliver([pending_steps])
            else:
                _fail(step_batch, error)
        except Exception:
            logger.exception("steps for group %d could not be sent", self.group)
            _fail(step_batch, CallFailed(outcome_unknown(f"steps for group {self.group} could not be sent")))
        else:
            for pending_steps, replies in zip(step_batch, replies_by_call, strict=True):
                if not pending_steps.answered.done():
                    pending_steps.answered.set_result(replies)

    async def _exchange_steps(
        self, records: list[StepRecord], sent_as: StepRequestOptions, deadline_s: float
    ) -> list[StepReplies]:
        """Send the ordinary steps of several calls in one request, and return the responses for each call."""
        if len(records) == 1:
            return [await self._send(records[0], sent_as, deadline_s)]
        replies = await self._send(join_steps(records), sent_as, deadline_s)
        responses_by_call = split_step_responses(replies.answers, [len(record.steps) for record in records])
        return [StepReplies(responses, replies.log_index) for responses in responses_by_call]

    async def _exchange_runs(
        self, requests: list[RunRequest], sent_as: StepRequestOptions, deadline_s: float
    ) -> list[RunReplies]:
        """Send the runs and settlements of several calls in one request, and return the results for each call."""
        try:
            replies = await cast(SendRuns, self._send_runs)(join_requests(requests), sent_as, deadline_s)
        except CallFailed as error:
            if means_runs_unsupported(error.fault):
                self._runs_rejected_until_s = asyncio.get_running_loop().time() + RUNS_RETRY_S
            raise
        self._has_recent_runs = True
        results_by_call = split_results(replies.results, [len(request.rows) for request in requests])
        return [RunReplies(results, replies.log_index) for results in results_by_call]

    def _expire(self, pending: _PendingSteps) -> None:
        if pending.is_sent:
            fault = outcome_unknown(f"group {self.group} did not answer within the deadline; retry with the same ids")
        else:
            message = f"group {self.group} was not reached within the deadline; try again shortly"
            fault = unavailable(Reason.GROUP_UNREACHABLE, message, logged=Logged.NO)
        _fail([pending], CallFailed(fault._replace(group=self.group)))


def _fail(step_batch: list[_PendingSteps], failed: CallFailed) -> None:
    for pending_steps in step_batch:
        if not pending_steps.answered.done():
            pending_steps.answered.set_exception(CallFailed(failed.fault))


Request = TypeVar("Request", bound=StepRecord | RunRequest)
Replies = TypeVar("Replies")


async def send_to_group(
    send: Callable[[GroupClient, str, Request, StepRequestOptions, float], Awaitable[Replies]],
    client: GroupClient,
    cluster_id: str,
    request: Request,
    sent_as: StepRequestOptions,
    deadline_s: float,
) -> Replies:
    """Send one request with a transport function of `engine.rpc.steps`, and reach the failpoints around it."""
    _reach_failpoints(FAILPOINTS_BEFORE_STEP, request)
    with client.expect_prompt_response():
        replies = await send(client, cluster_id, request, sent_as, deadline_s)
    _reach_failpoints(FAILPOINTS_AFTER_STEP, request)
    return replies


def _reach_failpoints(points: dict[int, Failpoint], request: StepRecord | RunRequest) -> None:
    if not is_armed():
        return
    steps = request.step_kinds if isinstance(request, RunRequest) else frozenset(request.steps["step"].tolist())
    for step, point in points.items():
        if step in steps:
            reach(point)


FAILPOINTS_BEFORE_STEP: Final[dict[int, Failpoint]] = {
    Step.RESERVE: Failpoint.ROUTER_BEFORE_RESERVE_SENT,
    Step.DECIDE: Failpoint.ROUTER_BEFORE_DECIDE_SENT,
    Step.COMMIT: Failpoint.ROUTER_BEFORE_COMMIT_SENT,
}
FAILPOINTS_AFTER_STEP: Final[dict[int, Failpoint]] = {
    Step.DECIDE: Failpoint.ROUTER_AFTER_DECIDE_SENT,
    Step.COMMIT: Failpoint.ROUTER_AFTER_COMMIT_SENT,
}
