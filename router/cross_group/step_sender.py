"""Sends two-phase commit steps to a group, combining the steps of concurrent batches into shared requests.

Every step is idempotent, so a request can be retried until it gets a response or its deadline passes.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord, join_steps
from engine.core.cross_group.step_responses import split_step_responses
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
from engine.rpc.steps import ANY_PLACEMENT, StepReplies, StepRequestOptions, send_steps
from router.directory import ClusterDirectory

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
"""No more two-phase commit steps are added to a request after it carries this many transfers.

The steps of one call are never divided, so the target leaves room below a group's limit (`STEPS_MAX`).
"""
WAITING_ROWS_MAX: Final = 1 << 17
"""The maximum number of transfers whose two-phase commit steps may be queued for one group.

Further callers get an overload fault, and nothing of theirs is sent.
"""
DEADLINE_MARGIN_S: Final = 0.005
"""A request ends this long before its callers' last deadline, so that they receive the transport's more
specific error.
"""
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


class Sender(Protocol):
    """The interface for sending two-phase commit steps to one group. `StepSender` is the main implementation."""

    group: int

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
    if remaining_s <= 0:
        return False
    await asyncio.sleep(min(remaining_s, max(STUCK_PAUSE_S, (now_s - since_s) / STUCK_PAUSE_DIVISOR)))
    return True


def may_be_caller_specific(fault: Fault) -> bool:
    """Return whether a group may have rejected a combined request because of only one caller's transfers.

    The two-phase commit steps of each call must then be sent separately, so that one call does not fail the others.
    """
    return fault.code == INVALID_ARGUMENT or (fault.reason == Reason.DISK_NEARLY_FULL and fault.logged is Logged.NO)


class _PendingSteps:
    """The two-phase commit steps of one call, waiting for the group's responses."""

    __slots__ = ("answered", "deadline_s", "is_sent", "record", "sent_as")

    def __init__(self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> None:
        self.record, self.sent_as, self.deadline_s = record, sent_as, deadline_s
        self.answered: asyncio.Future[StepReplies] = asyncio.get_running_loop().create_future()
        self.is_sent = False

    @property
    def is_continuation(self) -> bool:
        """Whether these two-phase commit steps continue transactions that a group has already logged."""
        return self.sent_as.placement_epoch == ANY_PLACEMENT


class StepSender:
    """Queues two-phase commit steps for one group and sends them in combined requests, open transactions first."""

    def __init__(self, group: int, send: SendSteps) -> None:
        """Create an idle sender. `send` is called for up to `REQUESTS_IN_FLIGHT_MAX` requests at a time."""
        self.group = group
        self._send = send
        self._new_queue: deque[_PendingSteps] = deque()
        self._continuation_queue: deque[_PendingSteps] = deque()
        """Queued two-phase commit steps of transactions that a group has already logged.

        They are sent before the steps of new transactions.
        """
        self._waiting_rows = 0
        self._requests: set[asyncio.Task[None]] = set()
        self._new_requests = self._new_rows = 0
        self._flushing = False

    async def send_once(self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> StepReplies:
        """Send two-phase commit steps once and return the group's responses. `deadline_s` is on the event loop's clock.

        Raises `CallFailed`, whose fault says whether anything may have been logged.
        """
        if self._waiting_rows and self._waiting_rows + len(record.rows) > WAITING_ROWS_MAX:
            raise CallFailed(
                overloaded(f"{self._waiting_rows} steps are already queued for group {self.group}; slow down and retry")
            )
        pending_steps = _PendingSteps(record, sent_as, deadline_s)
        (self._continuation_queue if pending_steps.is_continuation else self._new_queue).append(pending_steps)
        self._waiting_rows += len(record.rows)
        self._flush_soon()
        # `asyncio.timeout_at` would cost several times as much.
        expiry = asyncio.get_running_loop().call_at(deadline_s, self._expire, pending_steps)
        try:
            return await pending_steps.answered
        finally:
            expiry.cancel()

    async def send_with_retries(
        self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float
    ) -> StepReplies:
        """Send two-phase commit steps, retrying until the group responds.

        Raises `CallFailed` at the deadline or if a retry cannot help.
        """
        loop, pause_s = asyncio.get_running_loop(), PAUSE_S_MIN
        while True:
            try:
                return await self.send_once(record, sent_as, deadline_s)
            except CallFailed as error:
                is_retryable = error.fault.retry_after_ms is not None and error.fault.reason != Reason.PLACEMENT_STALE
                if not is_retryable or loop.time() + pause_s >= deadline_s:
                    raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            sent_as = sent_as._replace(attempt=sent_as.attempt + 1)

    async def close(self) -> None:
        """Wait for the requests in flight to finish."""
        while self._requests:
            await asyncio.wait(self._requests)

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

        They must have the same caller, placement epoch and attempt number.
        """
        combined_steps: list[_PendingSteps] = []
        rows = 0
        while step_queue and rows < REQUEST_ROWS_TARGET:
            pending_steps = step_queue[0]
            if combined_steps and pending_steps.sent_as != combined_steps[0].sent_as:
                break
            step_queue.popleft()
            self._waiting_rows -= len(pending_steps.record.rows)
            if not pending_steps.answered.done():  # Skip steps whose deadline has passed.
                pending_steps.is_sent = True
                combined_steps.append(pending_steps)
                rows += len(pending_steps.record.rows)
        return combined_steps

    async def _run_request(self, step_batch: list[_PendingSteps]) -> None:
        try:
            await self._deliver(step_batch)
        finally:
            self._count_new_transactions(step_batch, -1)

    async def _deliver(self, step_batch: list[_PendingSteps]) -> None:
        record = (
            step_batch[0].record
            if len(step_batch) == 1
            else join_steps([pending_steps.record for pending_steps in step_batch])
        )
        try:
            deadline_s = max(pending_steps.deadline_s for pending_steps in step_batch) - DEADLINE_MARGIN_S
            replies = await self._send(record, step_batch[0].sent_as, deadline_s)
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
            _distribute_responses(step_batch, replies)

    def _expire(self, pending: _PendingSteps) -> None:
        if not pending.answered.done():
            pending.answered.set_exception(CallFailed(self._deadline_fault(pending.is_sent)))

    def _deadline_fault(self, is_sent: bool) -> Fault:
        if is_sent:
            message = f"group {self.group} did not answer within the deadline; retry with the same ids"
            return outcome_unknown(message)._replace(group=self.group)
        message = f"group {self.group} was not reached within the deadline; try again shortly"
        return unavailable(Reason.GROUP_UNREACHABLE, message, logged=Logged.NO)._replace(group=self.group)


def _distribute_responses(step_batch: list[_PendingSteps], replies: StepReplies) -> None:
    responses_by_call = [replies.answers]
    if len(step_batch) > 1:
        responses_by_call = split_step_responses(
            replies.answers, [len(pending_steps.record.steps) for pending_steps in step_batch]
        )
    for pending_steps, call_responses in zip(step_batch, responses_by_call, strict=True):
        if not pending_steps.answered.done():
            pending_steps.answered.set_result(StepReplies(call_responses, replies.log_index))


def _fail(step_batch: list[_PendingSteps], failed: CallFailed) -> None:
    for pending_steps in step_batch:
        if not pending_steps.answered.done():
            pending_steps.answered.set_exception(CallFailed(failed.fault))


# The step senders for all groups of a cluster. `engine.rpc.steps` provides the transport.


class StepSenders:
    """Holds one `StepSender` per group in the router's cluster.yml, each created on first use."""

    def __init__(self, directory: ClusterDirectory) -> None:
        """Create an empty set of senders that will use the group clients of `directory`."""
        self._directory = directory
        self._senders: dict[int, StepSender] = {}

    def sender(self, group: int) -> StepSender:
        """Return a group's sender. Raises `CallFailed` (GROUP_UNKNOWN) if cluster.yml does not list the group."""
        if group not in self._senders:
            client = self._directory.client(group)
            self._senders[group] = StepSender(group, _make_send_function(client, self._directory.config.cluster_id))
        return self._senders[group]


def _make_send_function(client: GroupClient, cluster_id: str) -> SendSteps:
    async def send(record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> StepReplies:
        _reach_failpoints(_FAILPOINTS_BEFORE_SEND, record)
        with client.expect_prompt_response():
            replies = await send_steps(client, cluster_id, record, sent_as, deadline_s)
        _reach_failpoints(_FAILPOINTS_AFTER_SEND, record)
        return replies

    return send


def _reach_failpoints(points: tuple[tuple[Step, Failpoint], ...], record: StepRecord) -> None:
    if not is_armed():
        return
    steps = set(record.steps["step"].tolist())
    for step, point in points:
        if step in steps:
            reach(point)


_FAILPOINTS_BEFORE_SEND: Final = (
    (Step.RESERVE, Failpoint.ROUTER_BEFORE_RESERVE_SENT),
    (Step.DECIDE, Failpoint.ROUTER_BEFORE_DECIDE_SENT),
    (Step.COMMIT, Failpoint.ROUTER_BEFORE_COMMIT_SENT),
)
_FAILPOINTS_AFTER_SEND: Final = (
    (Step.DECIDE, Failpoint.ROUTER_AFTER_DECIDE_SENT),
    (Step.COMMIT, Failpoint.ROUTER_AFTER_COMMIT_SENT),
)
