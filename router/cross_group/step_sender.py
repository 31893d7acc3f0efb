"""Steps on their way to one group: what waits at the same time, of whatever callers, is sent together.

Every step may be repeated, so that a request is sent until it is answered or nobody waits for it any more.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord, join_steps
from engine.core.cross_group.step_responses import split_answers
from engine.failpoints import Failpoint, is_armed, reach
from engine.rpc.faults import INVALID_ARGUMENT, CallFailed, Fault, Logged, Reason, fate_unknown, overloaded, unavailable
from engine.rpc.group_client import GroupClient
from engine.rpc.steps import ANY_PLACEMENT, Replies, SentAs, send_steps
from router.directory import Directory

REQUESTS_IN_FLIGHT_MAX: Final = 8
"""Requests to one group at a time; what comes meanwhile waits, and goes together."""
FRESH_REQUESTS_MAX: Final = 4
"""Of these, so many with first steps: under load chains wait here, where nothing is reserved for them, and those that
are on record come to their end soon."""
FRESH_ROWS_MAX: Final = 10_000
"""No request of first steps is begun while those on their way have so many rows."""
REQUEST_ROWS_TARGET: Final = 3072
"""A request is closed at about so many rows; what one caller sends at once is never cut, so that it is below what a
group takes (`engine.service.api.peers.STEPS_MAX`)."""
WAITING_ROWS_MAX: Final = 1 << 17
"""Rows that wait for one group; beyond it callers are told so, and nothing of theirs is sent."""
HEARD_S: Final = 0.005
"""So long before the last deadline of a request it ends, as whoever sent it knows best why it has no answer."""
PAUSE_S_MIN: Final = 0.01
PAUSE_S_MAX: Final = 0.2
STUCK_PAUSE_S: Final = 0.02
STUCK_ONE_IN: Final = 4
"""What groups cannot tell yet is asked again after so small a part of the time that it has taken: a long wait costs
them little, and ends hardly later for it."""

logger = logging.getLogger(__name__)


Send = Callable[[StepRecord, SentAs, float], Awaitable[Replies]]
"""Sends one request to the group by a deadline on the loop's clock; raises `CallFailed`."""


class Sender(Protocol):
    """The way to one group, of whatever sort: see `StepSender`."""

    group: int

    async def ask(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Send steps once."""

    async def insist(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Send steps until they are answered."""


async def stuck(since_s: float, asked_s: float, deadline_s: float) -> bool:
    """Wait before groups are asked again for what they could not tell; False: there is no time left for that.

    All on the loop's clock: since when they are asked for it, and when they were asked last."""
    now_s = asyncio.get_running_loop().time()
    left_s = deadline_s - now_s - max(STUCK_PAUSE_S, 2 * (now_s - asked_s))
    if left_s <= 0:
        return False
    await asyncio.sleep(min(left_s, max(STUCK_PAUSE_S, (now_s - since_s) / STUCK_ONE_IN)))
    return True


class _Asked:
    """Steps that wait for their answers."""

    __slots__ = ("answered", "deadline_s", "is_sent", "record", "sent_as")

    def __init__(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> None:
        self.record, self.sent_as, self.deadline_s = record, sent_as, deadline_s
        self.answered: asyncio.Future[Replies] = asyncio.get_running_loop().create_future()
        self.is_sent = False

    @property
    def is_later(self) -> bool:
        """Whether some group has these chains on record."""
        return self.sent_as.placement_epoch == ANY_PLACEMENT


class StepSender:
    """The way to one group."""

    def __init__(self, group: int, send: Send) -> None:
        """`send` is called with up to `REQUESTS_IN_FLIGHT_MAX` requests at a time."""
        self.group = group
        self._send = send
        self._fresh: deque[_Asked] = deque()
        self._later: deque[_Asked] = deque()
        """Steps of chains that are on record: they go before first steps."""
        self._waiting_rows = 0
        self._requests: set[asyncio.Task[None]] = set()
        self._fresh_requests = self._fresh_rows = 0
        self._flushing = False

    async def ask(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Send steps, and return what the group answers to them; `deadline_s` is on the loop's clock.

        Raises `CallFailed`, which says whether anything may have been logged.
        """
        if self._waiting_rows and self._waiting_rows + len(record.rows) > WAITING_ROWS_MAX:
            raise CallFailed(overloaded(f"{self._waiting_rows} steps wait for group {self.group}; slow down"))
        asked = _Asked(record, sent_as, deadline_s)
        (self._later if asked.is_later else self._fresh).append(asked)
        self._waiting_rows += len(record.rows)
        self._flush_soon()
        # `asyncio.timeout_at` would cost several times as much.
        expiry = asyncio.get_running_loop().call_at(deadline_s, self._expire, asked)
        try:
            return await asked.answered
        finally:
            expiry.cancel()

    async def insist(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Send steps until they are answered; raises `CallFailed` at the deadline, or where repeating cannot help."""
        loop, pause_s = asyncio.get_running_loop(), PAUSE_S_MIN
        while True:
            try:
                return await self.ask(record, sent_as, deadline_s)
            except CallFailed as failed:
                helps = failed.fault.retry_after_ms is not None and failed.fault.reason != Reason.PLACEMENT_STALE
                if not helps or loop.time() + pause_s >= deadline_s:
                    raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            sent_as = sent_as._replace(attempt=sent_as.attempt + 1)

    async def close(self) -> None:
        """Wait for the requests that are on their way."""
        while self._requests:
            await asyncio.wait(self._requests)

    def _flush_soon(self) -> None:
        """Not at once: what else is asked in this turn of the loop shall go along."""
        if not self._flushing and len(self._requests) < REQUESTS_IN_FLIGHT_MAX:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        while len(self._requests) < REQUESTS_IN_FLIGHT_MAX and (waiting := self._next_queue()):
            together = self._next_request(waiting)
            if together:
                self._count_fresh(together, +1)
                task = asyncio.create_task(self._request(together))
                self._requests.add(task)
                task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._requests.discard(task)
        self._flush_soon()

    def _next_queue(self) -> deque[_Asked] | None:
        if self._later:
            return self._later
        has_place = self._fresh_requests < FRESH_REQUESTS_MAX and self._fresh_rows < FRESH_ROWS_MAX
        return self._fresh if self._fresh and has_place else None

    def _count_fresh(self, together: list[_Asked], sign: int) -> None:
        if not together[0].is_later:
            self._fresh_requests += sign
            self._fresh_rows += sign * sum(len(asked.record.rows) for asked in together)

    def _next_request(self, waiting: deque[_Asked]) -> list[_Asked]:
        """Take what goes into one request: of one caller, and laid out by one placement."""
        together: list[_Asked] = []
        rows = 0
        while waiting and rows < REQUEST_ROWS_TARGET:
            asked = waiting[0]
            if together and asked.sent_as != together[0].sent_as:
                break
            waiting.popleft()
            self._waiting_rows -= len(asked.record.rows)
            if not asked.answered.done():  # else its deadline has passed
                asked.is_sent = True
                together.append(asked)
                rows += len(asked.record.rows)
        return together

    async def _request(self, together: list[_Asked]) -> None:
        try:
            await self._deliver(together)
        finally:
            self._count_fresh(together, -1)

    async def _deliver(self, together: list[_Asked]) -> None:
        record = together[0].record if len(together) == 1 else join_steps([asked.record for asked in together])
        try:
            deadline_s = max(asked.deadline_s for asked in together) - HEARD_S
            replies = await self._send(record, together[0].sent_as, deadline_s)
        except CallFailed as failed:
            is_full = failed.fault.reason == Reason.DISK_NEARLY_FULL and failed.fault.logged is Logged.NO
            is_of_some = failed.fault.code == INVALID_ARGUMENT or is_full
            if is_of_some and len(together) > 1:  # what is wrong with one, or not taken, is no matter of the others
                for asked in together:
                    await self._deliver([asked])
            else:
                _fail(together, failed)
        except Exception:
            logger.exception("steps for group %d could not be sent", self.group)
            _fail(together, CallFailed(fate_unknown(f"steps for group {self.group} could not be sent")))
        else:
            _answer(together, replies)

    def _expire(self, asked: _Asked) -> None:
        if not asked.answered.done():
            asked.answered.set_exception(CallFailed(self._out_of_time(asked.is_sent)))

    def _out_of_time(self, is_sent: bool) -> Fault:
        if is_sent:
            words = f"group {self.group} did not answer within the deadline; ask again with the same ids"
            return fate_unknown(words)._replace(group=self.group)
        words = f"group {self.group} was not reached within the deadline; try again shortly"
        return unavailable(Reason.GROUP_UNREACHABLE, words, logged=Logged.NO)._replace(group=self.group)


def _answer(together: list[_Asked], replies: Replies) -> None:
    parts = [replies.answers]
    if len(together) > 1:
        parts = split_answers(replies.answers, [len(asked.record.steps) for asked in together])
    for asked, part in zip(together, parts, strict=True):
        if not asked.answered.done():
            asked.answered.set_result(Replies(part, replies.log_index))


def _fail(together: list[_Asked], failed: CallFailed) -> None:
    for asked in together:
        if not asked.answered.done():
            asked.answered.set_exception(CallFailed(failed.fault))


# The senders to the groups of a cluster: steps of cross-group transactions over gRPC (`engine.rpc.steps`).


class StepSenders:
    """One sender to each group that the router's file names, made when it is first needed."""

    def __init__(self, directory: Directory) -> None:
        """Reach the groups through the clients of `directory`."""
        self._directory = directory
        self._senders: dict[int, StepSender] = {}

    def sender(self, group: int) -> StepSender:
        """Return the sender to a group; raises `CallFailed` (GROUP_UNKNOWN) for one that the file does not name."""
        if group not in self._senders:
            client = self._directory.client(group)
            self._senders[group] = StepSender(group, _sender(client, self._directory.config.cluster_id))
        return self._senders[group]


def _sender(client: GroupClient, cluster_id: str) -> Send:
    async def send(record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        _reach(_BEFORE, record)
        with client.answers_soon():
            replies = await send_steps(client, cluster_id, record, sent_as, deadline_s)
        _reach(_AFTER, record)
        return replies

    return send


def _reach(points: tuple[tuple[Step, Failpoint], ...], record: StepRecord) -> None:
    if not is_armed():
        return
    steps = set(record.steps["step"].tolist())
    for step, point in points:
        if step in steps:
            reach(point)


_BEFORE: Final = (
    (Step.RESERVE, Failpoint.ROUTER_BEFORE_RESERVE_SENT),
    (Step.DECIDE, Failpoint.ROUTER_BEFORE_DECIDE_SENT),
    (Step.COMMIT, Failpoint.ROUTER_BEFORE_COMMIT_SENT),
)
_AFTER: Final = (
    (Step.DECIDE, Failpoint.ROUTER_AFTER_DECIDE_SENT),
    (Step.COMMIT, Failpoint.ROUTER_AFTER_COMMIT_SENT),
)
