"""Runs blocking callers, each in its own process, as most services are written.

The processes are forked from a server that has imported the clients but opened no connection, so they start quickly.
"""

import multiprocessing
import time
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from apps.bench.histograms import build_histogram
from apps.bench.scheduler import create_precise_runner
from bench.cluster import exit_quietly_on_interrupt
from bench.peers.mixes import PeerWorkload
from bench.peers.pace import LoadResult, Pace
from bench.peers.peer import DEADLINE_S, Peer
from bench.peers.sending import send_steps
from engine.core.formats.records import Words

START_DELAY_S: Final = 0.1
"""Delay from the start signal to the first call, so that every process has received the signal."""
PRELOADED_MODULES: Final = (
    "bench.peers.calling",
    "bench.peers.engine",
    "bench.peers.postgres",
    "bench.peers.tigerbeetle",
)


class _CallerWork(NamedTuple):
    """The work assigned to one caller process."""

    peer: Peer
    rows: Words
    pace: Pace
    number: int
    """Zero-based index of the caller."""
    callers: int
    warm_up_posts: int


class _CallerReport(NamedTuple):
    """The measurements that a caller process sends back."""

    steps: int
    seconds: float
    latencies: bytes
    """The caller's call latencies, as an encoded HDR histogram of microseconds."""
    cpu_s: float


class _CallerProcess:
    """The benchmark's handle on one caller process."""

    def __init__(self, context: "multiprocessing.context.ForkServerContext", share: _CallerWork) -> None:
        self._pipe, child_pipe = context.Pipe()
        self._process = context.Process(target=_run_caller, args=(child_pipe, share), daemon=True)
        self._process.start()
        child_pipe.close()

    def send(self, started_s: float) -> None:
        self._pipe.send(started_s)

    def receive(self, wait_s: float) -> Any:
        """Return the process's next message. Re-raise its error, or raise RuntimeError on a timeout or exit."""
        if not self._pipe.poll(wait_s):
            raise RuntimeError(f"a caller has not responded for {wait_s:g} s: check the servers")
        try:
            message = self._pipe.recv()
        except EOFError:
            raise RuntimeError("a caller process exited without a result: see its output for the cause") from None
        if isinstance(message, BaseException):
            raise message
        return message

    def close(self) -> None:
        """Terminate the process."""
        self._pipe.close()
        self._process.terminate()
        self._process.join(DEADLINE_S)


def run_blocking_callers(peer: Peer, mix: PeerWorkload, words: Words, pace: Pace) -> LoadResult:
    """Divide the transfers among blocking callers and post until time runs out.

    Raise RuntimeError if a caller fails.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(PRELOADED_MODULES))
    rows_by_caller = [words[caller_index :: mix.callers] for caller_index in range(mix.callers)]
    callers = [
        _CallerProcess(context, _CallerWork(peer, caller_rows, pace, caller_index, mix.callers, mix.warm_up_posts))
        for caller_index, caller_rows in enumerate(rows_by_caller)
    ]
    try:
        for caller in callers:
            caller.receive(DEADLINE_S)
        started_s = time.monotonic() + START_DELAY_S
        for caller in callers:
            caller.send(started_s)
        reports = [caller.receive(pace.seconds + DEADLINE_S) for caller in callers]
    finally:
        for caller in callers:
            caller.close()
    latencies = build_histogram()
    for report in reports:
        latencies.decode_and_add(report.latencies)
    return LoadResult(
        tuple(report.steps for report in reports),
        max(report.seconds for report in reports),
        latencies,
        sum(report.cpu_s for report in reports),
    )


def _run_caller(pipe: Connection, share: _CallerWork) -> None:
    """Run one caller process: connect, report readiness, wait for the start signal, post, and send the results."""
    exit_quietly_on_interrupt()
    try:
        calls = [share.peer.prepare_call(share.rows[row : row + 1]) for row in range(len(share.rows))]
        warm_up_calls, steps = calls[: share.warm_up_posts], [(call,) for call in calls[share.warm_up_posts :]]

        async def post_and_block(call: Any) -> None:
            post(call)

        with share.peer.blocking_caller() as post, create_precise_runner() as runner:
            for call in warm_up_calls:
                post(call)
            pipe.send("ready")
            time.sleep(max(0.0, (started_s := pipe.recv()) - time.monotonic()))
            load = runner.run(send_steps([post_and_block], steps, share.pace, started_s, share.number, share.callers))
        pipe.send(_CallerReport(len(warm_up_calls) + load.steps[0], load.seconds, load.latencies.encode(), load.cpu_s))
    except Exception as error:
        pipe.send(RuntimeError(f"a caller failed: {type(error).__name__}: {error}"))
