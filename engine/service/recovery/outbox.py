"""Batches the two-phase commit commands that the recovery worker sends to one group.

One request per group is in flight at a time. An unresponsive group gets only a few probe commands until it responds, so
that its transactions delay no others. Commands that reserve money never share a request with other commands, because a
group with a nearly full disk refuses only the former. If a group rejects a request because of one command, the request
is halved until that command fails alone.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import numpy as np

from engine import failpoints
from engine.core.cross_group.plan import TransactionDecodeError
from engine.core.cross_group.states import Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.cross_group.step_responses import (
    IN_DOUBT,
    SHORT,
    StepResponses,
    StepResponsesDecodeError,
    doubts_plan,
    read_states,
)
from engine.failpoints import Failpoint
from engine.rpc.faults import INVALID_ARGUMENT, CallFailed, Fault, Reason
from engine.service.recovery.deadlocks import BlockerReport, read_blocker_report

LOG: Final = logging.getLogger(__name__)

REQUEST_COMMANDS_MAX: Final = 1024
REQUEST_ROWS_MAX: Final = 8190
"""Maximum number of transfers per recovery request. A single cross-group transaction can have this many."""
PROBE_COMMANDS_MAX: Final = 16
"""Maximum number of commands per request to a group that did not respond to the previous request."""

SendSteps = Callable[[StepRecord], Awaitable[StepResponses]]
"""A function that sends two-phase commit steps to one group and returns its responses. Raises `CallFailed`."""


class RetryReason(NamedTuple):
    """The reason why a group could not process a two-phase commit step yet.

    The group logged nothing, so the step must be retried.
    """

    is_underfunded: bool
    """Whether the group's bucket of a split account is underfunded."""
    blocker: BlockerReport | None
    """The report for deadlock detection, if the step depends on open transactions."""
    doubts_plan: bool = False
    """Whether the chain's plan may be out of date, which only a router can check."""


class PendingCommand(NamedTuple):
    """A queued two-phase commit command, with the callbacks that receive its response or failure."""

    command: StepCommand
    time_ns: int
    """The timestamp to send with the two-phase commit command. See `engine.core.cross_group.step_record.STEP`."""
    on_response: Callable[["PendingCommand", TransactionState | None, "RetryReason | None"], None]
    on_failure: Callable[["PendingCommand"], None]


class Outbox:
    """Queues and batches the recovery worker's commands for one group. Use it only on the event loop."""

    def __init__(self, group: int, send: SendSteps) -> None:
        self.group, self._send = group, send
        self._waiting: deque[PendingCommand] = deque()
        self._reserving: deque[PendingCommand] = deque()
        """The queued commands that reserve money.

        Requests alternate between these commands and all other commands. Otherwise this queue would starve, because a
        slow group always has other commands waiting.
        """
        self._commands_max = {False: REQUEST_COMMANDS_MAX, True: REQUEST_COMMANDS_MAX}
        """Maximum number of commands in the next request, keyed by whether the request reserves money.

        The limit halves after a rejection and doubles after a success.
        """
        self._send_task: asyncio.Task[None] | None = None
        self.is_responsive = True
        """Whether the group responded to the last request."""

    def put(self, pending: PendingCommand) -> None:
        """Queue a two-phase commit command for the next request to the group.

        The command fails immediately if the group is unresponsive and `PROBE_COMMANDS_MAX` commands are already queued.
        """
        queue = self._reserving if pending.command.step is Step.RESERVE else self._waiting
        if not self.is_responsive and len(queue) >= PROBE_COMMANDS_MAX:
            pending.on_failure(pending)
            return
        queue.append(pending)
        if self._send_task is None or self._send_task.done():
            self._send_task = asyncio.create_task(self._send_all(), name=f"recovery commands for group {self.group}")

    def close(self) -> None:
        """Cancel the request in flight and stop sending."""
        if self._send_task is not None:
            self._send_task.cancel()

    async def _send_all(self) -> None:
        await asyncio.sleep(0)  # let commands queued in this event loop iteration join the request
        first_queue, second_queue = self._waiting, self._reserving
        while queue := first_queue or second_queue:
            first_queue, second_queue = second_queue if queue is first_queue else first_queue, queue
            batch, reserves = self._next_request(queue), queue is self._reserving
            try:
                responses = await self._send_batch(batch)
            except (CallFailed, StepResponsesDecodeError, TransactionDecodeError) as error:
                # The group client already logs an unresponsive group once.
                is_unresponsive = isinstance(error, CallFailed) and error.fault.group is not None
                level = logging.DEBUG if is_unresponsive else logging.INFO
                LOG.log(level, "the recovery worker's request to group %d failed: %s", self.group, error)
                if isinstance(error, CallFailed) and error.fault.reason == Reason.DISK_NEARLY_FULL:
                    self._fail(batch, queue)
                elif isinstance(error, CallFailed) and _is_step_specific(error.fault):
                    self._retry_in_halves(batch, queue)
                else:
                    self._mark_unresponsive(batch)
                continue
            except Exception:  # after any error, the transactions of this request must not stay in flight forever
                LOG.exception("steps for group %d could not be sent", self.group)
                self._mark_unresponsive(batch)
                continue
            self.is_responsive, self._commands_max[reserves] = (
                True,
                min(2 * self._commands_max[reserves], REQUEST_COMMANDS_MAX),
            )
            for pending_command, (state, blocker) in zip(batch, responses, strict=True):
                pending_command.on_response(pending_command, state, blocker)

    def _retry_in_halves(self, batch: list[PendingCommand], queue: deque[PendingCommand]) -> None:
        self.is_responsive, self._commands_max[queue is self._reserving] = True, max(1, len(batch) // 2)
        if len(batch) > 1:
            queue.extendleft(reversed(batch))
        else:
            self._fail(batch)

    def _mark_unresponsive(self, batch: list[PendingCommand]) -> None:
        """Mark the group as unresponsive, and fail this batch and every queued command."""
        self.is_responsive = False
        self._fail(batch, self._waiting, self._reserving)

    def _fail(self, batch: list[PendingCommand], *queues: deque[PendingCommand]) -> None:
        failed_commands = [*batch, *(pending_command for queue in queues for pending_command in queue)]
        for queue in queues:
            queue.clear()
        for pending_command in failed_commands:
            pending_command.on_failure(pending_command)

    def _next_request(self, queue: deque[PendingCommand]) -> list[PendingCommand]:
        commands_max = self._commands_max[queue is self._reserving] if self.is_responsive else PROBE_COMMANDS_MAX
        batch = [queue.popleft()]
        rows = _count_rows(batch[0].command)
        while queue and len(batch) < commands_max:
            rows += _count_rows(queue[0].command)
            if rows > REQUEST_ROWS_MAX:
                break
            batch.append(queue.popleft())
        return batch

    async def _send_batch(
        self, batch: list[PendingCommand]
    ) -> list[tuple[TransactionState | None, RetryReason | None]]:
        commands = [pending_command.command for pending_command in batch]
        failpoints.reach(Failpoint.COURIER_BEFORE_SENT)
        responses = await self._send(build_steps(commands, [pending_command.time_ns for pending_command in batch]))
        failpoints.reach(Failpoint.COURIER_AFTER_SENT)
        if len(responses.entries) != len(commands):
            raise StepResponsesDecodeError(
                f"sent {len(commands)} steps but received {len(responses.entries)} responses"
            )
        blockers = map(_parse_retry_reason, responses.entries)
        return list(
            zip(
                read_states(responses, [command.transaction for command in commands], self.group), blockers, strict=True
            )
        )


def _count_rows(command: StepCommand) -> int:
    """Return the most transfers that a command can carry."""
    return 1 if command.step is Step.EXPIRE else command.transaction.leg_count


def _is_step_specific(fault: Fault) -> bool:
    """Return whether a fault may concern only some of a request's two-phase commit steps, so that the group could
    accept the others.
    """
    return fault.code == INVALID_ARGUMENT or fault.reason == Reason.PLACEMENT_STALE


def _parse_retry_reason(response: np.void) -> RetryReason | None:
    flags = int(response["flags"])
    if not flags & (SHORT | IN_DOUBT):
        return None
    return RetryReason(bool(flags & SHORT), read_blocker_report(response), bool(doubts_plan(response)))
