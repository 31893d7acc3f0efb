"""Batches the recovery worker's commands for one group, with one request in flight, and detects deadlocks.

An unresponsive group gets only a few probe commands until it responds, so that its transactions delay no others.
Commands that reserve money never share a request with other commands, because a group with a nearly full disk refuses
only the former. If a group rejects a request because of one step, the request is halved until that step fails alone.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

import numpy as np

from engine import failpoints
from engine.core.cross_group.plan import ChainDamaged
from engine.core.cross_group.states import ChainState, Order, Step
from engine.core.cross_group.step_record import StepRecord, steps_of
from engine.core.cross_group.step_responses import IN_DOUBT, SHORT, AnswersDamaged, StepAnswers, answered_states
from engine.failpoints import Failpoint
from engine.rpc.faults import INVALID_ARGUMENT, CallFailed, Fault, Reason

# Deadlock detection: finds transactions that wait for each other's reserved money, so that one of them can be aborted.
#
# If a group cannot validate a step because other transactions have reserved the money, it returns the greatest digest
# among those transactions and the transactions that they wait for, as far as its own worker knows. A transaction that
# gets back its own digest is waiting for itself, and has the greatest digest in the cycle. For example, with x < y:
#
# 1. Group A cannot decide x because y has reserved the money. Group B cannot decide y because x has.
# 2. A's worker drives y and receives x from B. B's worker drives x and receives y from A.
# 3. A's worker drives y again and receives y from B, because x waits for y. So y is aborted and x proceeds.
#
# Waiting for an unavailable group is not a deadlock, so such a transaction keeps waiting. The same holds for a
# transaction that waits on one of its accounts, because the money that it releases may be enough.

HEARD_MAX: Final = 4096
"""Maximum number of transactions whose blocker the deadlock detector remembers."""
HEARD_FOR_NS: Final = 2_000_000_000
"""Minimum lifetime of a remembered blocker. The worker retries several times within this period."""
HEARD_TIMES: Final = 3
"""Lifetime of a remembered blocker as a multiple of the response time, which applies if a group is slow."""
CLOSED_FOR_NS: Final = 1_000_000_000
"""How long a transaction must wait for itself before it is aborted, because a single report may be outdated."""
HOPS_MAX: Final = 16
"""Maximum number of times that a blocker is forwarded. After more hops, it may have finished long ago."""
DIGEST_BYTES: Final = 16


class Ahead(NamedTuple):
    """The greatest digest among the transactions that one transaction waits for, and how often it has been
    forwarded.
    """

    digest: bytes
    hops: int


class _Heard(NamedTuple):
    """The latest blocker reported for a transaction, and the time at which that report expires."""

    ahead: Ahead
    until_ns: int
    closed_ns: int
    """The time since which the transaction has been waiting for itself, or 0 if it is not."""


class Circles:
    """Detects deadlocks from the blockers reported to one group's recovery worker. Use it only on the event loop."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        """Start with no known blockers. `clock_ns` returns the group's time."""
        self._clock_ns = clock_ns
        self._heard: dict[bytes, _Heard] = {}
        self.waited_for: Callable[[bytes], frozenset[int]] = lambda _: frozenset()
        """Returns the unresponsive groups that a transaction is waiting for, given its id.

        The recovery worker sets this callback.
        """

    def hear(self, digest: bytes, ahead: Ahead, took_ns: int = 0) -> None:
        """Record the blocker of the transaction `digest`. `latency_ns` is how long the response took."""
        now_ns, previous = self._clock_ns(), self._fresh(digest)
        if previous is None and len(self._heard) >= HEARD_MAX:
            self._heard = {key: report for key, report in self._heard.items() if self._is_fresh(report)}
            if len(self._heard) >= HEARD_MAX:
                return
        cycle_since_ns = (previous.closed_ns if previous else 0) or now_ns if ahead.digest == digest else 0
        self._heard[digest] = _Heard(ahead, now_ns + max(HEARD_FOR_NS, HEARD_TIMES * took_ns), cycle_since_ns)

    def ahead(self, blocking: Iterable[bytes]) -> Ahead | None:
        """Return the greatest digest among the `blocking` transactions and the transactions that they wait for."""
        candidates = [Ahead(digest, 0) for digest in blocking]
        reports = (self._fresh(candidate.digest) for candidate in list(candidates))
        indirect = (report.ahead for report in reports if report is not None)
        candidates += [
            Ahead(candidate.digest, candidate.hops + 1) for candidate in indirect if candidate.hops < HOPS_MAX
        ]
        return max(candidates, key=lambda candidate: (candidate.digest, -candidate.hops), default=None)

    def is_closed(self, digest: bytes) -> bool:
        """Return whether a transaction is deadlocked and is the member of its cycle that must be aborted."""
        report = self._fresh(digest)
        return report is not None and 0 < report.closed_ns <= self._clock_ns() - CLOSED_FOR_NS

    def _fresh(self, digest: bytes) -> _Heard | None:
        report = self._heard.get(digest)
        return report if report is not None and self._is_fresh(report) else None

    def _is_fresh(self, heard: _Heard) -> bool:
        return heard.until_ns >= self._clock_ns()


LOG: Final = logging.getLogger(__name__)

REQUEST_ORDERS_MAX: Final = 1024
REQUEST_ROWS_MAX: Final = 8190
"""Maximum number of rows per request. A single transaction can be this large."""
PROBE_ORDERS_MAX: Final = 16
"""Maximum number of commands per request to a group that did not respond to the previous request."""

Send = Callable[[StepRecord], Awaitable[StepAnswers]]
"""Sends steps to one group and returns its responses. Raises `CallFailed`."""


class Hindrance(NamedTuple):
    """The reason why a group could not process a step yet. The group logged nothing, so the step must be retried."""

    short: bool
    """Whether the group's bucket of a split account is underfunded."""
    ahead: Ahead | None
    """The blocking transaction with the greatest digest, if money reserved by other transactions would cover
    the step.
    """


class Errand(NamedTuple):
    """A queued protocol command, with the callbacks that receive its response or failure."""

    order: Order
    time_ns: int
    """The timestamp to send with the step. See `engine.core.cross_group.step_record.STEP`."""
    learn: Callable[["Errand", ChainState | None, "Hindrance | None"], None]
    fail: Callable[["Errand"], None]


class Outbox:
    """Queues and batches the recovery worker's commands for one group. Use it only on the event loop."""

    def __init__(self, group: int, send: Send) -> None:
        self.group, self._send = group, send
        self._waiting: deque[Errand] = deque()
        self._reserving: deque[Errand] = deque()
        """Commands that reserve money.

        They alternate with the other commands, because a slow group always has more of those waiting and would
        otherwise starve this queue.
        """
        self._orders_max = {False: REQUEST_ORDERS_MAX, True: REQUEST_ORDERS_MAX}
        """Size limit of the next request, keyed by whether it reserves.

        It halves after a rejection and doubles after a success.
        """
        self._sending: asyncio.Task[None] | None = None
        self.answers = True
        """Whether the group responded to the last request."""

    def put(self, errand: Errand) -> None:
        """Queue a command for the next request.

        It fails immediately if the group is unresponsive and enough probes are queued.
        """
        queue = self._reserving if errand.order.step is Step.RESERVE else self._waiting
        if not self.answers and len(queue) >= PROBE_ORDERS_MAX:
            errand.fail(errand)
            return
        queue.append(errand)
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send_all(), name=f"recovery commands for group {self.group}")

    def close(self) -> None:
        """Cancel the request in flight and stop sending."""
        if self._sending is not None:
            self._sending.cancel()

    async def _send_all(self) -> None:
        await asyncio.sleep(0)  # let commands queued in this event loop iteration join the request
        first, second = self._waiting, self._reserving
        while queue := first or second:
            first, second = second if queue is first else first, queue
            batch, reserves = self._next_request(queue), queue is self._reserving
            try:
                responses = await self._words(batch)
            except (CallFailed, AnswersDamaged, ChainDamaged) as error:
                # The group client already logs an unresponsive group once.
                is_unresponsive = isinstance(error, CallFailed) and error.fault.group is not None
                level = logging.DEBUG if is_unresponsive else logging.INFO
                LOG.log(level, "the recovery worker's request to group %d failed: %s", self.group, error)
                if isinstance(error, CallFailed) and error.fault.reason == Reason.DISK_NEARLY_FULL:
                    self._fail(batch, queue)
                elif isinstance(error, CallFailed) and _is_of_some(error.fault):
                    self._halve(batch, queue)
                else:
                    self._give_up(batch)
                continue
            except Exception:  # after any error, the transactions of this request must not stay in flight forever
                LOG.exception("steps for group %d could not be sent", self.group)
                self._give_up(batch)
                continue
            self.answers, self._orders_max[reserves] = True, min(2 * self._orders_max[reserves], REQUEST_ORDERS_MAX)
            for pending, (logged, blocker) in zip(batch, responses, strict=True):
                pending.learn(pending, logged, blocker)

    def _halve(self, together: list[Errand], queue: deque[Errand]) -> None:
        self.answers, self._orders_max[queue is self._reserving] = True, max(1, len(together) // 2)
        if len(together) > 1:
            queue.extendleft(reversed(together))
        else:
            self._fail(together)

    def _give_up(self, together: list[Errand]) -> None:
        """Mark the group as unresponsive, and fail this batch and every queued command."""
        self.answers = False
        self._fail(together, self._waiting, self._reserving)

    def _fail(self, together: list[Errand], *queues: deque[Errand]) -> None:
        failed = [*together, *(pending for queue in queues for pending in queue)]
        for queue in queues:
            queue.clear()
        for pending in failed:
            pending.fail(pending)

    def _next_request(self, queue: deque[Errand]) -> list[Errand]:
        commands_max = self._orders_max[queue is self._reserving] if self.answers else PROBE_ORDERS_MAX
        batch = [queue.popleft()]
        rows = batch[0].order.chain.legs
        while queue and len(batch) < commands_max:
            rows += queue[0].order.chain.legs
            if rows > REQUEST_ROWS_MAX:
                break
            batch.append(queue.popleft())
        return batch

    async def _words(self, together: list[Errand]) -> list[tuple[ChainState | None, Hindrance | None]]:
        commands = [pending.order for pending in together]
        failpoints.reach(Failpoint.COURIER_BEFORE_SENT)
        responses = await self._send(steps_of(commands, [pending.time_ns for pending in together]))
        failpoints.reach(Failpoint.COURIER_AFTER_SENT)
        if len(responses.answers) != len(commands):
            raise AnswersDamaged(f"sent {len(commands)} steps but received {len(responses.answers)} responses")
        blockers = map(_hindrance, responses.answers)
        return list(
            zip(answered_states(responses, [command.chain for command in commands], self.group), blockers, strict=True)
        )


def _is_of_some(fault: Fault) -> bool:
    """Return whether a fault may concern only some steps of a request, so that the group could accept the others."""
    return fault.code == INVALID_ARGUMENT or fault.reason == Reason.PLACEMENT_STALE


def _hindrance(answer: np.void) -> Hindrance | None:
    flags = int(answer["flags"])
    if not flags & (SHORT | IN_DOUBT):
        return None
    digest = answer["digest"].tobytes()
    return Hindrance(bool(flags & SHORT), Ahead(digest, int(answer["timestamp"])) if any(digest) else None)
