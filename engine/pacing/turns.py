"""Lets a leader work in turns, so that the requests of all senders share one log record and one batch per read method.

**The problem.** A log record or a batch of reads costs as much as dozens of the requests in it. A leader that starts
one for each arrival divides its senders into small sets, and spends its time on those fixed costs.

**The steps.**

1. The read queues and the write pipeline do not start work themselves. They request a turn.
2. After the leader has responded to the posts of several senders, it *awaits* those senders that usually return
   promptly.
3. The next turn starts after nearly all awaited senders have sent again. It starts without them after half a turn's
   usual duration, or a whole one if the senders post batches, and after `WAIT_S_MAX` at the latest.
4. The turn starts the waiting reads, and then logs the waiting posts (`Pipeline._take_turn`).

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
from typing import Final, Protocol

from engine import short_path
from engine.core.formats.records import RECORD_BYTES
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
        self._loop, self.are_commits_slow = loop, are_commits_slow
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
            and not self.are_commits_slow()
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


WAIT_TURNS: Final = 2
ROUND_WAIT_S_MAX: Final = 0.04
ACTIVE_TURNS: Final = 8
DURATION_S_MAX: Final = 0.05
FULL_BYTES: Final = 8192 * RECORD_BYTES
"""The size of the waiting requests from which they fill a record, so that a longer wait would save none."""


class WaitingRequest(Protocol):
    """A request that has not been parsed yet."""

    def submit(self) -> bool:
        """Queue the request's work without waking the pipeline, and return whether all of it is queued."""


class RoundTurns:
    """Lets a leader log the `Step` requests of all routers together. Use it only on the event loop.

    Routers return later than clients, so their requests have turns of their own. A loaded leader takes both kinds of
    turns one after the other.

    **The problem.** Each router sends each group one request per round. A leader that logged every request on arrival
    would pay for a log record per router and round, so every added router would make the records smaller.

    **The steps.**

    1. A request waits while an *active* router has no request in the next turn. A router is active if it has sent a
       request within `ACTIVE_TURNS` usual durations of a turn.
    2. The turn starts after the last active router has sent, or after enough rows have arrived to be worth a record. It
       starts without the missing routers after `WAIT_TURNS` usual durations, and after `ROUND_WAIT_S_MAX` at the
       latest.
    3. The turn starts all requests in their order of arrival, and only then lets the pipeline build records.

    The routers get their responses together, so their next rounds start together too. They stay in step without a
    clock.

    **The invariant.** A turn changes only when a request starts. A single router never waits, and a router that has
    missed a turn is not awaited again until it sends, so a stalled router or group delays the others once. Nothing
    waits while commits are slow, because records then overlap anyway.

    **Example.** Routers A and B each have 60 payments for this group. A's request arrives 2 ms before B's and waits.
    One record reserves all 120 payments, and both routers send their decisions in the same round.
    """

    def __init__(self, turns: Turns, loop: asyncio.AbstractEventLoop, wake: Callable[..., None]) -> None:
        """`wake` is `Pipeline.wake`."""
        self._turns, self._loop, self._wake = turns, loop, wake
        self._variables = contextvars.copy_context()  # A turn must not inherit the trace of one of its callers.
        self._requests, self._waiting_bytes = list[WaitingRequest](), 0
        self._awaited: dict[str, float] = {}
        """The time of the latest request of each sender that has no request in the next turn."""
        self._arrived: dict[str, float] = {}
        self._handle: asyncio.Handle | None = None
        self._is_due = False
        self._started_s = self._responded_s = 0.0
        self._turn_time = RoundTime(DURATION_S_MAX)

    def add(self, sender: str, request: WaitingRequest, size_bytes: int) -> None:
        """Start a request in the next turn. The turn is taken before this returns if no other sender is active."""
        now_s, awaited = self._loop.time(), self._awaited
        self._requests.append(request)
        self._waiting_bytes += size_bytes
        self._arrived[sender] = now_s
        awaited.pop(sender, None)
        if self._is_due:
            return
        if not awaited and self._handle is None:
            self._start_turn()
            return
        active_from_s = now_s - ACTIVE_TURNS * max(turn_s := self._turn_time.usual_s, WAIT_S_MIN)
        for name in [name for name, sent_s in awaited.items() if sent_s < active_from_s]:
            del awaited[name]
        wait_s = min(WAIT_TURNS * turn_s, ROUND_WAIT_S_MAX)
        is_full = self._waiting_bytes >= FULL_BYTES
        if not awaited or is_full or wait_s < WAIT_S_MIN or self._turns.are_commits_slow():
            if self._handle is not None:
                self._handle.cancel()
            # The requests that have already reached their sockets join before the next iteration.
            self._is_due, self._handle = True, self._loop.call_soon(self._start_turn, context=self._variables)
        elif self._handle is None:
            self._handle = self._loop.call_later(wait_s, self._time_out, context=self._variables)

    def record_response(self, request: WaitingRequest) -> None:
        """Record that a request has ended. A turn lasts until the last response before the next turn."""
        self._responded_s = self._loop.time()
        self._turns.close_batch(request)

    def _start_turn(self) -> None:
        """Take the turn at once if it is small, and otherwise between two turns of the clients."""
        turns = self._turns
        turns.record_round()
        if turns.is_loaded or is_large(self._waiting_bytes // RECORD_BYTES):
            self._is_due = True
            turns.request_round(self._take_turn)
        else:
            self._take_turn()

    def _take_turn(self) -> None:
        """Queue the work of all waiting requests, and then propose its records."""
        requests, row_count = self._requests, self._waiting_bytes // RECORD_BYTES
        self._requests, self._waiting_bytes = [], 0
        for request in requests:
            self._turns.open_batch(request, row_count // len(requests))
        self._awaited.update(self._arrived)
        self._arrived.clear()
        self._is_due, self._handle = False, None
        if self._responded_s > self._started_s > 0:
            self._turn_time.record(self._responded_s - self._started_s)
        self._started_s = self._loop.time()
        are_queued = [request.submit() for request in requests]
        # Work that needs a task first runs in the next iteration, and should still share the records.
        self._wake(at_once=all(are_queued))

    def _time_out(self) -> None:
        self._awaited.clear()
        self._start_turn()


INTERVAL_S_MIN: Final = 0.005
"""The shortest interval between pipelined records, which bounds their CPU cost."""
SLOW_COMMIT_S: Final = 2 * INTERVAL_S_MIN
SLOW_COMMITS_MIN: Final = 8
"""Pipelining starts after this many consecutive small records each took `SLOW_COMMIT_S` to commit."""


class RecordPacer:
    """Decides whether a leader proposes small records while earlier ones are still in flight.

    A record has a fixed cost on every replica. If records wait mostly for the CPU, writes should therefore gather
    behind the record in flight. If records wait for a distant replica or a slow disk, gathering would make each caller
    wait for another caller's round trip. The two cases differ in their fastest commits: a busy CPU delays some records,
    but distance delays all of them. Use it only on the event loop.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None], *, small_bytes_max: int, in_flight_max: int
    ) -> None:
        """`wake` starts a pass. At most `in_flight_max` records can be in flight."""
        self._loop, self._wake, self._small_bytes_max, self._in_flight_max = loop, wake, small_bytes_max, in_flight_max
        self._slow_count, self._commit_s, self._next_pass_s = 0, 0.0, 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.is_pipelining = False
        """Whether the current pass may propose all queued requests, however few they are."""

    @property
    def are_commits_slow(self) -> bool:
        """Whether records wait for a distant replica or a slow disk."""
        return self._slow_count >= SLOW_COMMITS_MIN

    def record_commit(self, record_bytes: int, duration_s: float) -> None:
        """Record how long a record took from its proposal to its commit.

        A large record ends pipelining, because large records overlap anyway and carry small requests along.
        """
        is_slow = duration_s >= SLOW_COMMIT_S and record_bytes <= self._small_bytes_max
        self._slow_count, self._commit_s = self._slow_count + 1 if is_slow else 0, duration_s

    def begin_pass(self) -> None:
        """Set `is_pipelining` before the leader builds records."""
        self.is_pipelining = self.are_commits_slow and self._loop.time() >= self._next_pass_s

    def end_pass(self, record_count: int, *, has_queued_work: bool) -> None:
        """Schedule the next pass after the leader has proposed `record_count` records."""
        if self.is_pipelining:
            if record_count:  # Spread the records over a round trip, or the last callers would find no room in flight.
                interval_s = max(INTERVAL_S_MIN, self._commit_s * record_count / self._in_flight_max)
                self._next_pass_s = self._loop.time() + interval_s
        elif has_queued_work and self.are_commits_slow and self._timer is None:
            self._timer = self._loop.call_at(self._next_pass_s, self._start_pass, self._next_pass_s)

    def _start_pass(self, due_s: float) -> None:
        self._timer = None
        if due_s == self._next_pass_s:
            self._next_pass_s = 0.0  # A timer may fire slightly early.
        self._wake()
