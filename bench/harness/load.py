"""Sends the load of one process and measures it.

A generator that waits for a response before its next call sends less while the cluster stalls, so the stall shows up in
only a few samples. This is called coordinated omission. At a fixed rate, this module avoids it in three ways:

1. Every call has a due time that is fixed in advance, and its latency counts from that time.
2. A call that fails counts with the time until its failure.
3. A call that is still unsent when the run ends counts with the time that it has waited so far.

For example, if the cluster stalls for 2 s at 100 calls per second, 200 calls have latencies from 0 to 2 s, even if only
one call may be in flight.
"""

import asyncio
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from bench.harness.accounts import RunAccounts, derive_seed
from bench.harness.balances import ExpectedBalances
from bench.harness.batches import Outcomes, extract_outcomes
from bench.harness.plan import Plan, Stream
from bench.harness.recorder import Recorder
from bench.harness.results import ProcessResult
from bench.harness.schedule import Schedule
from bench.harness.scheduler import Scheduler, Start
from bench.harness.traffic import Call, generate_calls
from postingengine import Fault, Outcome
from postingengine.results import BatchResults

PostBatch = Callable[[bytes], Awaitable[BatchResults]]

POSTED: Final = int(Outcome.POSTED)
NO_OUTCOME: Final = 0
SEND_GRACE_S: Final = 1.0
"""Time after the end of the load in which calls that were due before the end are still sent."""
UNSENT_SAMPLES_MAX: Final = 1000
"""Unsent calls are recorded in at most this many groups of similar due times, because there can be billions."""
UNKNOWN_TRANSFERS_MAX: Final = 500_000
"""The load stops early if this many transfers with an unknown outcome are waiting for the final retries."""
RETRY_CONCURRENCY: Final = 16
RETRY_PAUSE_S: Final = 0.2


class Share(NamedTuple):
    """Identifies one load process among all processes of all generators."""

    generator: int
    """Numbered from 1."""
    process: int
    """Numbered from 0."""
    processes: int
    """Number of load processes of this generator."""

    def build_schedule(self, plan: Plan, stream: Stream) -> Schedule | None:
        """Return this process's part of a stream's schedule, or None if the stream has no fixed rate."""
        if stream.rate is None:
            return None
        parts, turn = plan.generators * self.processes, self.process * plan.generators + self.generator - 1
        return Schedule(stream.rate / stream.batch / parts, stream.begin_s, stream.end_s, turn / parts)


class _Response(NamedTuple):
    outcomes: Outcomes
    """The outcome of each transfer, or `NO_OUTCOME`."""
    faults: list[tuple[Fault, int]]
    """Each fault with the number of transfers that it affects."""


class _StreamState(NamedTuple):
    stream: Stream
    recorder: Recorder
    calls: Iterator[Call]
    schedule: Schedule | None
    arrivals_rng: np.random.Generator
    scheduler: Scheduler


class Load:
    """Runs all streams of a plan on one event loop, and predicts the balances from the responses."""

    def __init__(
        self,
        post: PostBatch,
        plan: Plan,
        accounts: RunAccounts,
        share: Share,
        retry_s: float,
        *,
        calls_max: int | None = None,
    ) -> None:
        """Prepare the load. `retry_s` is the time allowed after the load for learning unknown outcomes.

        With `calls_max`, each stream ends after that many calls, even if its time is not over. Those calls are
        generated now, so that generating them takes no CPU time from a cluster on the same machine.
        """
        self._post, self._plan, self._retry_s = post, plan, retry_s
        self._expected = ExpectedBalances(accounts.ids)
        self.changes = self._expected.posted
        """The change of each account's balance that the posted transfers should have caused."""
        self._streams = []
        for number, stream in enumerate(plan.streams):
            identity = (share.generator, share.process, number)
            traffic_rng, arrivals_rng = np.random.default_rng([plan.seed, *identity]).spawn(2)
            calls = generate_calls(stream, accounts, traffic_rng, derive_seed(plan.run, "transfers", *identity))
            if calls_max is not None:
                calls = iter(list(itertools.islice(calls, calls_max)))
            schedule = share.build_schedule(plan, stream)
            end_s, grace_s = (stream.end_s, 0.0) if schedule is None else (plan.duration_s, SEND_GRACE_S)
            scheduler = Scheduler(stream.concurrency, min(end_s, plan.duration_s), grace_s, self._now_s)
            self._streams.append(_StreamState(stream, Recorder(plan), calls, schedule, arrivals_rng, scheduler))
        self._origin_s, self._end_s = 0.0, plan.duration_s
        self._unknown_calls: list[Call] = []
        self._unknown_transfers = 0

    @property
    def posted(self) -> int:
        """The number of transfers posted so far."""
        return sum(state.recorder.counts.posted for state in self._streams)

    async def run(self, start_in_s: float) -> ProcessResult:
        """Begin the warm-up after `start_in_s`, send the load, and then retry the calls with unknown outcomes."""
        self._origin_s = asyncio.get_running_loop().time() + start_in_s + self._plan.warm_up_s
        cpu_before_s = time.process_time()
        async with asyncio.TaskGroup() as tasks:
            for state in self._streams:
                tasks.create_task(self._run_stream(state))
        cpu_share = (time.process_time() - cpu_before_s) / max(self._now_s() + self._plan.warm_up_s, SEND_GRACE_S)
        await self._retry_unknown_calls()
        streams = [state.recorder.result() for state in self._streams]
        return ProcessResult(streams, self._end_s, round(cpu_share, 3), self._unknown_transfers)

    def stop(self) -> None:
        """End the load now. Calls in flight still finish. Use this only after `run` has begun."""
        self._end_s = min(self._end_s, self._now_s())
        for state in self._streams:
            state.scheduler.stop()

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time() - self._origin_s

    async def _run_stream(self, state: _StreamState) -> None:
        """Send the calls of one stream until the stream or the load ends."""
        schedule, send = state.schedule, partial(self._send, state)
        if schedule is None:  # With due times, the next batch is generated while all callers are still busy.
            await state.scheduler.run(state.calls, send, itertools.repeat(state.stream.begin_s))
            return
        is_even = self._plan.arrivals == "even"
        due_times_s = schedule.even_times() if is_even else schedule.poisson_times(state.arrivals_rng)
        if backlog := await state.scheduler.run(state.calls, send, due_times_s):
            self._record_unsent(state, schedule, *backlog)

    def _record_unsent(self, state: _StreamState, schedule: Schedule, sent_count: int, first_due_s: float) -> None:
        end_s, now_s = min(schedule.end_s, self._end_s), self._end_s + SEND_GRACE_S
        count = max(1, schedule._replace(end_s=end_s).count_calls() - sent_count)
        state.recorder.counts.unsent += count * state.stream.batch
        samples = min(count, UNSENT_SAMPLES_MAX)
        for first, last in itertools.pairwise(count * sample // samples for sample in range(samples + 1)):
            state.recorder.record_latency(first_due_s + (end_s - first_due_s) * first / count, now_s, last - first)

    async def _send(self, state: _StreamState, call: Call, start: Start) -> None:
        sent_s = self._now_s()
        due_s, ready_s = start.due_s, start.ready_s
        if state.schedule is None:  # A call that was admitted just before the end still belongs to the last phase.
            due_s = ready_s = min(sent_s, math.nextafter(self._end_s, -math.inf))
        outcomes, faults = await self._request(call)
        ended_s, recorder, counts = self._now_s(), state.recorder, state.recorder.counts
        is_posted = outcomes == POSTED
        posted = int(np.count_nonzero(is_posted))
        recorder.record_latency(due_s, ended_s)
        recorder.record_send(due_s, ready_s, sent_s, ended_s)
        if ended_s < self._end_s:
            recorder.record_response(ended_s, posted, len(outcomes) - posted)
        counts.posted += posted
        counts.crossed += int(np.count_nonzero(call.crosses & is_posted))
        self._expected.move(call.pairs, call.amounts * is_posted)
        if posted == len(outcomes):
            return
        refusals = outcomes[~is_posted & (outcomes != NO_OUTCOME)]
        for outcome, count in zip(*np.unique(refusals, return_counts=True), strict=True):
            name = Outcome(int(outcome)).name
            counts.refused[name] = counts.refused.get(name, 0) + int(count)
        for fault, count in faults:
            name = fault.reason or fault.code.name
            counts.failed[name] = counts.failed.get(name, 0) + count
        if any(fault.outcome_unknown for fault, _ in faults):
            self._keep_for_retry(call, outcomes)
            if self._unknown_transfers > UNKNOWN_TRANSFERS_MAX:
                self.stop()

    async def _request(self, call: Call) -> _Response:
        try:
            results = await self._post(call.packed)
        except Fault as fault:
            return _Response(np.full(len(call.amounts), NO_OUTCOME, np.uint16), [(fault, len(call.amounts))])
        faults = [(fault, 1) for fault in results.faults.values()]
        return _Response(extract_outcomes(results), faults)

    def _keep_for_retry(self, call: Call, outcomes: Outcomes) -> None:
        """Keep the transfers that have no outcome, because their money may have moved."""
        if (is_unknown := outcomes == NO_OUTCOME).any():
            rows = np.frombuffer(call.packed, np.uint8).reshape(len(outcomes), -1)[is_unknown]
            self._unknown_calls.append(
                Call(rows.tobytes(), call.pairs[is_unknown], call.amounts[is_unknown], call.crosses[is_unknown])
            )
            self._unknown_transfers += len(rows)

    async def _retry_unknown_calls(self) -> None:
        """Send the kept transfers again with the same ids. Give up after `retry_s` without any new outcome."""
        deadline_s = self._now_s() + self._retry_s

        async def retry() -> None:
            nonlocal deadline_s
            while self._unknown_calls and self._now_s() < deadline_s:
                call = self._unknown_calls.pop()
                outcomes, _ = await self._request(call)
                self._unknown_transfers -= len(outcomes)
                self._expected.move(call.pairs, call.amounts * (outcomes == POSTED))
                self._keep_for_retry(call, outcomes)
                if outcomes.any():
                    deadline_s = self._now_s() + self._retry_s
                else:
                    await asyncio.sleep(RETRY_PAUSE_S)

        await asyncio.gather(*(retry() for _ in range(RETRY_CONCURRENCY)))
