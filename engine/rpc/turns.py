"""Lets a leader work in turns, so that the requests of all senders share one log record and one batch per read method.

**The problem.** A log record or a batch of reads costs as much as dozens of the requests in it. A leader that starts
one for each arrival divides its senders into small sets, and spends its time on those fixed costs.

**The steps.**

1. The read queues and the batcher do not start work themselves. They request a turn.
2. After the leader has responded to the posts of several senders, it *awaits* those senders that usually return
   promptly.
3. The next turn starts after nearly all awaited senders have sent again. It starts without them after half a turn's
   usual duration, or a whole one if the senders post batches, and after `WAIT_S_MAX` at the latest.
4. The turn starts the waiting reads, and then logs the waiting posts (`Turns._take_turn`).

**The invariant.** A turn changes only when a request starts, so every request keeps its own checks and its deadline. A
single sender is never awaited. Neither is a sender that only reads, because reads must not delay payments. A turn
does not wait for the previous turn to end, so records and reads still overlap if the replicas are far apart.

**After a crash.** Nothing needs recovery, because a request that waits for its turn has not been logged.

**Example.** Clients A and B each keep one message in flight. B's message arrives while the leader logs A's. After the
response to A, the leader awaits A, and logs both messages in one record. From then on, A and B stay in step.

A router has no awaited senders, so its turns start in the next iteration of the event loop.
"""

import asyncio
import contextvars
from collections.abc import Callable
from math import inf
from typing import Final

WAIT_FRACTION: Final = 0.5
"""The longest wait for awaited senders, as a fraction of a turn's average duration."""
WAIT_S_MIN: Final = 0.001
"""A shorter wait is skipped, because the event loop's timers are no more precise."""
WAIT_S_MAX: Final = 0.01
PROMPT_TURNS_MAX: Final = 2
"""A prompt sender usually returns within this many turns. A busy leader sees its request up to one turn late."""
BATCH_FACTOR: Final = 2
"""Multiplies both limits after a turn with batches, because their senders must first wake many callers."""
PROMPT_S_MAX: Final = 2 * WAIT_S_MAX
ACTIVE_S: Final = 0.1
"""A sender counts as single after no other sender has posted for this long."""
SAMPLE_WEIGHT: Final = 0.25
"""The weight of the newest sample in the averages of the turns' durations and of each sender's pauses."""
MISSING_SHARE_MAX: Final = 0.2
"""A turn starts without this share of the awaited senders, because one of many senders is nearly always late."""
SENDERS_MAX: Final = 8192
"""The number of remembered senders at which all are forgotten."""

Step = Callable[[], None]


class Turns:
    """Starts the reads and writes of one server. A sender is any name of a connection. Use it on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._variables = contextvars.copy_context()  # A turn must not inherit the trace of one of its callers.
        self._read_steps: dict[Step, None] = {}
        self._write_steps: dict[Step, None] = {}
        self._is_scheduled = self._is_running = self._is_responding = False
        self._timer: asyncio.TimerHandle | None = None
        self._post_counts: dict[str, int] = {}
        """The number of each sender's requests to post that have no response yet."""
        self._responded_s: dict[str, float] = {}
        """The time of the last response to each sender that has not returned yet."""
        self._pauses_s: dict[str, float] = {}
        """The average time from a response to each sender's next request."""
        self._awaited_senders = set[str]()
        self._last_sender, self._single_from_s, self._factor = "", 0.0, 1
        self._returned_count = 0
        """The number of awaited senders that have sent again."""
        self._newest_arrival_s = self._duration_s = self._wait_until_s = 0.0
        self._latest_start_s = inf
        """The time at which the requested turn starts even if responses keep extending the wait."""

    @property
    def is_requested(self) -> bool:
        """Whether any work waits for the next turn."""
        return bool(self._read_steps or self._write_steps)

    def is_awaiting_senders(self) -> bool:
        """Return whether new work should wait for the next turn, because more senders are about to join it."""
        if not (missing_count := len(self._awaited_senders)) or self._is_running:
            return False
        if missing_count <= MISSING_SHARE_MAX * (missing_count + self._returned_count):
            return False
        if self._is_responding or self._loop.time() < self._wait_until_s:
            return True
        self._awaited_senders.clear()
        return False

    def request_reads(self, start_reads: Step) -> None:
        """Call `start_reads` once in the next turn."""
        self._read_steps[start_reads] = None
        self._schedule()

    def request_writes(self, log_posts: Step) -> None:
        """Call `log_posts` once in the next turn, after its reads have started."""
        self._write_steps[log_posts] = None
        self._schedule()

    def stop_awaiting(self) -> None:
        """Start the next turn without the awaited senders, because some work gains nothing from waiting."""
        if self._awaited_senders:
            self._awaited_senders.clear()
            self._returned_count = 0
            self._schedule()

    def record_request(self, sender: str) -> None:
        """Record that a sender has sent reads or posts."""
        if (responded_s := self._responded_s.pop(sender, None)) is None:
            return
        pause_s = min(self._loop.time() - responded_s, ACTIVE_S)
        average_s = self._pauses_s.get(sender, pause_s)
        self._pauses_s[sender] = average_s + SAMPLE_WEIGHT * (pause_s - average_s)
        if sender in self._awaited_senders:
            self._awaited_senders.remove(sender)
            self._returned_count += 1
            self._schedule()

    def begin_post(self, sender: str) -> float:
        """Record the arrival of a request to post, and return its time for the matching call of `end_post`."""
        self.record_request(sender)
        self._post_counts[sender] = self._post_counts.get(sender, 0) + 1
        now_s = self._loop.time()
        if sender != self._last_sender:
            self._last_sender, self._single_from_s = sender, now_s + ACTIVE_S if self._last_sender else 0.0
        return now_s

    def end_post(self, sender: str, arrived_s: float, row_count: int = 1) -> None:
        """Record the response to a request to post."""
        if other_count := self._post_counts.pop(sender) - 1:
            self._post_counts[sender] = other_count
            return
        # The open requests would not show other senders, because a busy leader has not read their sockets yet.
        if arrived_s >= self._single_from_s:
            return
        if not self._is_responding:
            self.is_awaiting_senders()  # The senders of an expired wait must not join the new one.
            self._is_responding, self._newest_arrival_s, self._factor = True, arrived_s, 1
            self._loop.call_soon(self._start_waiting, context=self._variables)
        if len(self._responded_s) + len(self._pauses_s) >= SENDERS_MAX:
            self._responded_s.clear()
            self._pauses_s.clear()
            self.stop_awaiting()
        self._responded_s[sender], self._newest_arrival_s = self._loop.time(), max(self._newest_arrival_s, arrived_s)
        self._factor = BATCH_FACTOR if row_count > 1 else self._factor
        if self._pauses_s.get(sender, inf) <= min(self._factor * PROMPT_TURNS_MAX * self._duration_s, PROMPT_S_MAX):
            if not self._awaited_senders:
                self._returned_count = 0
            self._awaited_senders.add(sender)

    def _take_turn(self) -> None:
        """Do the waiting work of all senders.

        The reads start first, because the commit of a later record also confirms the leadership for them. They delay
        that record only while they are parsed, because starting a read never waits.
        """
        read_steps, self._read_steps = self._read_steps, {}
        write_steps, self._write_steps = self._write_steps, {}
        self._is_scheduled, self._latest_start_s = False, inf
        self._awaited_senders.clear()
        self._is_running = True
        for start_reads in read_steps:
            self._run(start_reads)
        for log_posts in write_steps:
            self._run(log_posts)
        self._is_running = False

    def _run(self, step: Step) -> None:
        try:
            step()
        except Exception as error:
            self._loop.call_exception_handler({"message": "a step of a turn failed", "exception": error})

    def _start_waiting(self) -> None:
        """Start the wait after a record's last response, because writing many responses would otherwise use it up."""
        now_s, self._is_responding = self._loop.time(), False
        duration_s = min(now_s - self._newest_arrival_s, ACTIVE_S)
        self._duration_s += SAMPLE_WEIGHT * (duration_s - self._duration_s)
        wait_s = min(self._factor * WAIT_FRACTION * self._duration_s, WAIT_S_MAX)
        self._wait_until_s = now_s + wait_s
        if wait_s < WAIT_S_MIN:
            self._awaited_senders.clear()
        self._cancel_timer()
        self._schedule()

    def _schedule(self) -> None:
        """Start a requested turn in the next iteration of the event loop, or else at the end of the wait."""
        if self._is_scheduled or not (self._read_steps or self._write_steps):
            return
        if not self.is_awaiting_senders():
            self._is_scheduled = True
            self._cancel_timer()
            self._loop.call_soon(self._take_turn, context=self._variables)
        elif self._timer is None and not self._is_responding:
            self._latest_start_s = min(self._latest_start_s, self._loop.time() + WAIT_S_MAX)
            self._timer = self._loop.call_at(min(self._wait_until_s, self._latest_start_s), self._time_out)

    def _time_out(self) -> None:
        self._timer = None
        self._awaited_senders.clear()
        self._schedule()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
