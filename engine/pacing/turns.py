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
single sender is never awaited. Neither is a sender that only reads, because reads must not delay payments.

**Under load.** While routers run rounds, a leader is *loaded* after a large round or a large turn of several senders.
It then takes one turn at a time, because requests that started during a turn would keep the senders divided into sets
that each pay all fixed costs. A round gets the next turn alone, because it also blocks callers in every other group.
Turns still overlap if commits are slow, and after a turn has taken `RUN_TURNS_MAX` times its usual duration.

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

from engine import short_path
from engine.pacing.waits import LOAD_LIFETIME_S, SAMPLE_WEIGHT, RoundTime, create_load_time

WAIT_FRACTION: Final = 0.5
"""The longest wait for awaited senders, as a fraction of a turn's average duration."""
WAIT_S_MIN: Final = 0.001
"""A shorter wait is skipped, because the event loop's timers are no more precise."""
WAIT_S_MAX: Final = 0.01
LOADED_WAIT_S_MAX: Final = 0.02
PROMPT_TURNS_MAX: Final = 2
"""A prompt sender usually returns within this many turns. A busy leader sees its request up to one turn late."""
BATCH_FACTOR: Final = 2
"""Multiplies both limits after a turn with batches, because their senders must first wake many callers."""
PROMPT_WAITS_MAX: Final = 2
"""A prompt sender also returns within this multiple of the longest wait."""
ACTIVE_S: Final = 0.1
"""A sender counts as single after no other sender has posted for this long."""
MISSING_SHARE_MAX: Final = 0.2
"""A turn starts without this share of the awaited senders, because one of many senders is nearly always late."""
SENDERS_MAX: Final = 8192
"""The number of remembered senders at which all are forgotten."""
LOADED_ROWS_MIN: Final = 16
LOADED_ROWS_MAX: Final = 2048
"""Only a turn of this size makes a leader loaded. A larger turn overlaps with the next, because it uses two threads."""
RUN_TURNS_MAX: Final = 3
RUN_S_MAX: Final = 0.05
"""The longest time for which a turn's missing responses delay the next turn."""

Step = Callable[[], None]


def is_large(row_count: int) -> bool:
    """Return whether a turn with this many rows can make a leader loaded."""
    return row_count >= LOADED_ROWS_MIN or short_path.forces_load()


class Turns:
    """Starts the reads and writes of one server. A sender is any name of a connection. Use it on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, are_commits_slow: Callable[[], bool] = lambda: False) -> None:
        self._loop, self._are_commits_slow = loop, are_commits_slow
        self._variables = contextvars.copy_context()  # A turn must not inherit the trace of one of its callers.
        self._read_steps: dict[Step, None] = {}
        self._write_steps: dict[Step, None] = {}
        self._round_step: Step | None = None
        self._is_scheduled = self._is_running = self._is_responding = self._follows_round = False
        self._open_batches, self._row_count = set[object](), 0
        """The batches of the latest turn that have no response yet, and the size of all its batches."""
        self._started_s = self._run_until_s = self._loaded_until_s = 0.0
        self._round_s = -inf
        """The time of the latest round. Without rounds a leader is not loaded, because its clients stay in step."""
        self.round_time = create_load_time(loop.time)
        """The time from one round of the routers to the next, while the leader is loaded."""
        self.run_time = RoundTime(RUN_S_MAX)
        """The time from the start of a loaded leader's turn to its last response."""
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
        self._newest_arrival_s = self._wait_until_s = 0.0
        self._response_time = RoundTime(ACTIVE_S)
        """The time from the newest request of a turn to its responses."""
        self._latest_start_s = inf
        """The time at which the requested turn starts even if responses keep extending the wait."""

    @property
    def is_requested(self) -> bool:
        """Whether any work waits for the next turn."""
        return bool(self._read_steps or self._write_steps or self._round_step)

    @property
    def is_loaded(self) -> bool:
        """Whether a recent turn had enough work for the leader to take one turn at a time."""
        return self._loop.time() < self._loaded_until_s

    @property
    def is_busy(self) -> bool:
        """Whether new work must wait for the responses of the latest turn."""
        return bool(self._open_batches) and not self._is_running and self._loop.time() < self._run_until_s

    @property
    def _wait_s_max(self) -> float:
        return LOADED_WAIT_S_MAX if self.is_loaded else WAIT_S_MAX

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

    def record_round(self) -> None:
        """Record that a round of routers is due, whether or not it waits for a turn."""
        previous_s, self._round_s = self._round_s, self._loop.time()
        if self._round_s < self._loaded_until_s:
            self.round_time.record(self._round_s - previous_s)

    def request_round(self, log_steps: Step) -> None:
        """Call `log_steps` once in the next turn, which awaits no sender."""
        self._round_step = log_steps
        self._cancel_timer()
        self._schedule()

    def open_batch(self, request: object, row_count: int) -> None:
        """Record that the running turn has started a request. `close_batch` must follow its response."""
        if self._is_running:
            self._open_batches.add(request)
            self._row_count += row_count

    def close_batch(self, request: object) -> None:
        """Record the response to any request."""
        if request in self._open_batches:
            self._open_batches.remove(request)
            if not (self._open_batches or self._is_running):
                self._record_run()
                self._cancel_timer()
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
        prompt_s = min(
            self._factor * PROMPT_TURNS_MAX * self._response_time.usual_s, PROMPT_WAITS_MAX * self._wait_s_max
        )
        if self._pauses_s.get(sender, inf) <= prompt_s:
            if not self._awaited_senders:
                self._returned_count = 0
            self._awaited_senders.add(sender)

    def _take_turn(self) -> None:
        """Do the waiting work of all senders.

        The reads start first, because the commit of a later record also confirms the leadership for them. They delay
        that record only while they are parsed, because starting a read never waits. A round goes alone, unless it would
        make the other work wait for a second turn.
        """
        if self._open_batches:
            self._record_run()
        round_step, self._round_step = self._round_step, None
        steps = [] if round_step is None else [round_step]
        self._follows_round = round_step is not None and not self._follows_round
        if not self._follows_round:
            steps[:0], self._read_steps, self._write_steps = (*self._read_steps, *self._write_steps), {}, {}
            self._awaited_senders.clear()
        self._is_scheduled, self._latest_start_s = False, inf
        self._is_running, self._open_batches, self._row_count, self._started_s = True, set(), 0, self._loop.time()
        for step in steps:
            self._run(step)
        self._is_running = False
        has_rounds = self._started_s < self._round_s + LOAD_LIFETIME_S
        is_shared = round_step is not None or (len(self._open_batches) > 1 and has_rounds)
        if (
            is_shared
            and is_large(self._row_count)
            and self._row_count <= LOADED_ROWS_MAX
            and not self._are_commits_slow()
        ):
            self._loaded_until_s = self._started_s + ACTIVE_S
        if self._started_s < self._loaded_until_s and self._row_count <= LOADED_ROWS_MAX:
            self._run_until_s = self._started_s + min(RUN_TURNS_MAX * self.run_time.usual_s, RUN_S_MAX)
        else:
            self._open_batches.clear()
        self._schedule()

    def _record_run(self) -> None:
        self.run_time.record(self._loop.time() - self._started_s)

    def _run(self, step: Step) -> None:
        try:
            step()
        except Exception as error:
            self._loop.call_exception_handler({"message": "a step of a turn failed", "exception": error})

    def _start_waiting(self) -> None:
        """Start the wait after a record's last response, because writing many responses would otherwise use it up."""
        now_s, self._is_responding = self._loop.time(), False
        self._response_time.record(now_s - self._newest_arrival_s)
        wait_s = min(self._factor * WAIT_FRACTION * self._response_time.usual_s, self._wait_s_max)
        self._wait_until_s = now_s + wait_s
        if wait_s < WAIT_S_MIN:
            self._awaited_senders.clear()
        self._cancel_timer()
        self._schedule()

    def _schedule(self) -> None:
        """Start a requested turn in the next iteration of the event loop, or else at the end of the wait."""
        if self._is_scheduled or self._is_running or not self.is_requested:
            return
        if self.is_busy:
            self._timer = self._timer or self._loop.call_at(self._run_until_s, self._time_out)
        elif self._round_step is not None or not self.is_awaiting_senders():
            self._is_scheduled = True
            self._cancel_timer()
            self._loop.call_soon(self._take_turn, context=self._variables)
        elif self._timer is None and not self._is_responding:
            self._latest_start_s = min(self._latest_start_s, self._loop.time() + self._wait_s_max)
            self._timer = self._loop.call_at(min(self._wait_until_s, self._latest_start_s), self._time_out)

    def _time_out(self) -> None:
        self._timer, self._run_until_s = None, 0.0
        self._awaited_senders.clear()
        self._schedule()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
