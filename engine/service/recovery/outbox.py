"""The recovery worker's way to one group: orders that wait for it go together, one request at a time.

A group that does not answer is tried with a few orders at most until it does, so that the chains that touch it keep
nobody else waiting. One whose disk is nearly full answers: it refuses what reserves, and takes what frees. So these two
never share a request. What it refuses for some step in it is sent again in halves, until that step fails alone.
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

# Transactions that wait for each other's money are found here, so that one of each circle can end.
#
# A group that cannot judge a step yet, as other transactions have reserved what it needs, tells the worker that sent it
# the greatest digest on the way from there: of those transactions, and of what they wait for in turn, as far as this
# group's own worker has heard. Whoever hears its own digest waits for itself, and is the greatest of its circle:
#
#     group A cannot decide x, as y has reserved the money; group B cannot decide y, as x has. Say x < y.
#     A's worker drives y, and hears from B: x.   B's worker drives x, and hears from A: y.
#     A's worker drives y again, and hears from B: y, for x waits for that.   So y ends, and x goes on.
#
# A transaction that waits for a group that is down is in no circle by that, and goes on waiting. Nor is who waits on
# one of its accounts: what it gives back may be enough.

HEARD_MAX: Final = 4096
"""Transactions remembered at a time."""
HEARD_FOR_NS: Final = 2_000_000_000
"""A worker asks again several times within it;"""
HEARD_TIMES: Final = 3
"""or within so many times as long as a slow group took to answer."""
CLOSED_FOR_NS: Final = 1_000_000_000
"""So long a transaction must wait for itself before it ends: what it heard may have been over already."""
HOPS_MAX: Final = 16
"""What is told on more often than that may long be over."""
DIGEST_BYTES: Final = 16


class Ahead(NamedTuple):
    """The greatest transaction that another one waits for, and how often that was told on."""

    digest: bytes
    hops: int


class _Heard(NamedTuple):
    ahead: Ahead
    until_ns: int
    closed_ns: int
    """Since when it waits for itself; 0: it does not."""


class Circles:
    """What one group's worker has heard. On the event loop's thread."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        """Nothing is heard yet."""
        self._clock_ns = clock_ns
        self._heard: dict[bytes, _Heard] = {}
        self.waited_for: Callable[[bytes], frozenset[int]] = lambda _: frozenset()
        """The worker's: the silent groups that a transaction waits for, by its id."""

    def hear(self, digest: bytes, ahead: Ahead, took_ns: int = 0) -> None:
        """Take in what a transaction waits for, which took so long to find out."""
        now_ns, before = self._clock_ns(), self._fresh(digest)
        if before is None and len(self._heard) >= HEARD_MAX:
            self._heard = {one: heard for one, heard in self._heard.items() if self._is_fresh(heard)}
            if len(self._heard) >= HEARD_MAX:
                return
        closed_ns = (before.closed_ns if before else 0) or now_ns if ahead.digest == digest else 0
        self._heard[digest] = _Heard(ahead, now_ns + max(HEARD_FOR_NS, HEARD_TIMES * took_ns), closed_ns)

    def ahead(self, blocking: Iterable[bytes]) -> Ahead | None:
        """Return the greatest of these, and of what they wait for."""
        found = [Ahead(digest, 0) for digest in blocking]
        known = (self._fresh(one.digest) for one in list(found))
        further = (heard.ahead for heard in known if heard is not None)
        found += [Ahead(one.digest, one.hops + 1) for one in further if one.hops < HOPS_MAX]
        return max(found, key=lambda one: (one.digest, -one.hops), default=None)

    def is_closed(self, digest: bytes) -> bool:
        """Whether a transaction waits for itself, and is the one of its circle to end."""
        heard = self._fresh(digest)
        return heard is not None and 0 < heard.closed_ns <= self._clock_ns() - CLOSED_FOR_NS

    def _fresh(self, digest: bytes) -> _Heard | None:
        heard = self._heard.get(digest)
        return heard if heard is not None and self._is_fresh(heard) else None

    def _is_fresh(self, heard: _Heard) -> bool:
        return heard.until_ns >= self._clock_ns()


LOG: Final = logging.getLogger(__name__)

REQUEST_ORDERS_MAX: Final = 1024
REQUEST_ROWS_MAX: Final = 8190
"""A request is closed before more rows; one chain alone may have as many."""
PROBE_ORDERS_MAX: Final = 16
"""Orders that a group gets at a time while it has not answered the last ones."""

Send = Callable[[StepRecord], Awaitable[StepAnswers]]
"""Sends steps to the group and returns its answers; raises `CallFailed`."""


class Hindrance(NamedTuple):
    """Why a group has logged nothing, and must be asked again."""

    short: bool
    """Its bucket of a split account is short."""
    ahead: Ahead | None
    """What others have reserved would do; the greatest of those that are waited for."""


class Errand(NamedTuple):
    """An order, and who waits for the group's state."""

    order: Order
    time_ns: int
    """Of the step: see `engine.core.cross_group.step_record.STEP`."""
    learn: Callable[["Errand", ChainState | None, "Hindrance | None"], None]
    fail: Callable[["Errand"], None]


class Outbox:
    """Orders for one group. On the event loop's thread."""

    def __init__(self, group: int, send: Send) -> None:
        self.group, self._send = group, send
        self._waiting: deque[Errand] = deque()
        self._reserving: deque[Errand] = deque()
        """What reserves takes turns with what frees, which goes first: to a slow group there is always more of that."""
        self._orders_max = {False: REQUEST_ORDERS_MAX, True: REQUEST_ORDERS_MAX}
        """Of the next request, by whether it reserves: halved by one that is refused, doubled by one that is taken."""
        self._sending: asyncio.Task[None] | None = None
        self.answers = True
        """Whether the group answered the last request."""

    def put(self, errand: Errand) -> None:
        """Let an order wait for the next request; it fails at once while the group does not answer and has enough."""
        queue = self._reserving if errand.order.step is Step.RESERVE else self._waiting
        if not self.answers and len(queue) >= PROBE_ORDERS_MAX:
            errand.fail(errand)
            return
        queue.append(errand)
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send_all(), name=f"orders for group {self.group}")

    def close(self) -> None:
        """Send nothing more."""
        if self._sending is not None:
            self._sending.cancel()

    async def _send_all(self) -> None:
        await asyncio.sleep(0)  # what else is put in this turn of the loop goes along
        first, second = self._waiting, self._reserving
        while queue := first or second:
            first, second = second if queue is first else first, queue
            together, reserves = self._next_request(queue), queue is self._reserving
            try:
                answered = await self._words(together)
            except (CallFailed, AnswersDamaged, ChainDamaged) as failed:
                is_silent = isinstance(failed, CallFailed) and failed.fault.group is not None  # the log has that once
                level = logging.DEBUG if is_silent else logging.INFO
                LOG.log(level, "group %d did not answer the recovery worker: %s", self.group, failed)
                if isinstance(failed, CallFailed) and failed.fault.reason == Reason.DISK_NEARLY_FULL:
                    self._fail(together, queue)
                elif isinstance(failed, CallFailed) and _is_of_some(failed.fault):
                    self._halve(together, queue)
                else:
                    self._give_up(together)
                continue
            except Exception:  # whatever it was, the chains of this request must not stay in flight for ever
                LOG.exception("steps for group %d could not be sent", self.group)
                self._give_up(together)
                continue
            self.answers, self._orders_max[reserves] = True, min(2 * self._orders_max[reserves], REQUEST_ORDERS_MAX)
            for errand, (logged, hindrance) in zip(together, answered, strict=True):
                errand.learn(errand, logged, hindrance)

    def _halve(self, together: list[Errand], queue: deque[Errand]) -> None:
        self.answers, self._orders_max[queue is self._reserving] = True, max(1, len(together) // 2)
        if len(together) > 1:
            queue.extendleft(reversed(together))
        else:
            self._fail(together)

    def _give_up(self, together: list[Errand]) -> None:
        """What waits longer would wait in vain."""
        self.answers = False
        self._fail(together, self._waiting, self._reserving)

    def _fail(self, together: list[Errand], *queues: deque[Errand]) -> None:
        failed = [*together, *(errand for queue in queues for errand in queue)]
        for queue in queues:
            queue.clear()
        for errand in failed:
            errand.fail(errand)

    def _next_request(self, queue: deque[Errand]) -> list[Errand]:
        orders_max = self._orders_max[queue is self._reserving] if self.answers else PROBE_ORDERS_MAX
        together = [queue.popleft()]
        rows = together[0].order.chain.legs
        while queue and len(together) < orders_max:
            rows += queue[0].order.chain.legs
            if rows > REQUEST_ROWS_MAX:
                break
            together.append(queue.popleft())
        return together

    async def _words(self, together: list[Errand]) -> list[tuple[ChainState | None, Hindrance | None]]:
        orders = [errand.order for errand in together]
        failpoints.reach(Failpoint.COURIER_BEFORE_SENT)
        answers = await self._send(steps_of(orders, [errand.time_ns for errand in together]))
        failpoints.reach(Failpoint.COURIER_AFTER_SENT)
        if len(answers.answers) != len(orders):
            raise AnswersDamaged(f"{len(orders)} steps got {len(answers.answers)} answers")
        hindrances = map(_hindrance, answers.answers)
        return list(
            zip(answered_states(answers, [order.chain for order in orders], self.group), hindrances, strict=True)
        )


def _is_of_some(fault: Fault) -> bool:
    """Whether a group may take the other steps of a request that it has refused so."""
    return fault.code == INVALID_ARGUMENT or fault.reason == Reason.PLACEMENT_STALE


def _hindrance(answer: np.void) -> Hindrance | None:
    flags = int(answer["flags"])
    if not flags & (SHORT | IN_DOUBT):
        return None
    digest = answer["digest"].tobytes()
    return Hindrance(bool(flags & SHORT), Ahead(digest, int(answer["timestamp"])) if any(digest) else None)
