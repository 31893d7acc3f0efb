"""Runs a scenario with concurrent callers and interruptions on a new cluster, and checks its history."""

import asyncio
import math
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Final

from chaos.generator.operations import Wait
from engine.exit_codes import EngineStopped
from tests.checker.audit import Auditor
from tests.checker.clocks.booking_times import check_booking_times, set_up_clocks
from tests.checker.direct.client import DirectClient
from tests.checker.history import History
from tests.checker.order import check_order
from tests.checker.patches import cheap_processes, deterministic, serve_short_calls
from tests.checker.recorder import Recorder
from tests.checker.scenario import Action, Audit, Interruption, Operation, Scenario, Until
from tests.checker.scheduler import Scheduler
from tests.checker.shared.client import share_batches
from tests.checker.violations import Violation
from tests.equality import cluster as simulated
from tests.equality.cluster import Cluster
from tests.support.router.old_routing import start_with_routing

TRAILING_CALLS_S: Final = 0.03
"""How long a trap stays armed after the response, because a router sends its last commits in the background."""
BLOCKED_RIVAL_S: Final = 2.0
"""An interruption ends after a rival has waited this long, because the rival may need the interrupted operation."""
CALLS_MAX: Final = 16
"""The last position of a sweep. Later calls are nearly always retries and polls."""


def check(scenario: Scenario, seed: int) -> History:
    """Run a scenario whose interruptions all have a position. `seed` determines the delays of all messages."""
    history = History(scenario)
    try:
        with (
            cheap_processes(),
            start_with_routing(scenario.initial_routing),
            serve_short_calls(scenario.is_direct),
            simulated.cluster(seed, scenario.layout()) as cluster,
            deterministic(cluster, seed),
            share_batches(cluster) if scenario.is_shared else nullcontext(),
        ):
            set_up_clocks(cluster, scenario)
            if scenario.is_direct:
                DirectClient(cluster, claims_ids=scenario.unique_ids)
            cluster.loop.run_until_complete(_Run(cluster, history).play())
            cluster.judge_again()
        check_order(history)
        check_booking_times(history)
    except Violation as violation:
        history.violation = violation
    except EngineStopped as error:
        history.violation = Violation("journal differs from the model", error)
    return history


def sweep(scenario: Scenario, seed: int) -> Iterator[History]:
    """Check a scenario with its interruptions at call 1, 2 and so on, until no operation makes that many calls."""
    for call_number in range(1, CALLS_MAX + 1):
        history = check(scenario.at_call(call_number), seed)
        yield history
        interrupted = [request.operation for request in history.requests if request.interrupted_call]
        if history.scenario == scenario or not interrupted:
            return
        # Later operations have been interrupted at all of their calls, so the next runs keep only one of them.
        last = max(index for index, operation in enumerate(history.scenario.operations) if operation in interrupted)
        scenario = replace(scenario, operations=scenario.operations[: last + 2])


class _Run:
    """The callers and the scheduler of one run."""

    def __init__(self, cluster: Cluster, history: History) -> None:
        self._loop, self._scenario = cluster.loop, history.scenario
        self._scheduler, self._recorder = (
            Scheduler(cluster, history.scenario.jitter_ms / 1000),
            Recorder(cluster, history),
        )
        self._auditor = Auditor(cluster, history, self._recorder)
        cluster.wire.cancels_handlers = any(operation.cancel_ms for operation in self._scenario.operations)

    async def play(self) -> None:
        await self._scheduler.start_cluster()
        for callers in self._scenario.list_rounds():
            with self._scheduler.overload(self._scenario.overload_percent / 100 * (len(callers) > 1)):
                await asyncio.gather(*map(self._play_caller, callers))
        await self._auditor.audit(is_last=True)

    async def _play_caller(self, operations: Sequence[Operation]) -> None:
        for operation in operations:
            if isinstance(operation.command, Audit):
                await self._auditor.audit()
            elif operation.interruption is None:
                await self._recorder.complete(self._recorder.begin(operation))
            else:
                await self._interrupt(operation, operation.interruption)

    async def _interrupt(self, operation: Operation, interruption: Interruption) -> None:
        """Run an operation with its interruption. If it makes too few calls, the rivals run after it."""
        assert interruption.call_number is not None
        trap = self._scheduler.arm(interruption.action, interruption.call_number)
        request = self._recorder.begin(operation)
        may_retry = trap.released if interruption.action is Action.KILL else None
        sending = asyncio.create_task(self._recorder.complete(request, may_retry))
        sprung = asyncio.create_task(trap.sprung.wait())
        # A caller that waits for `may_retry` needs the timeout if its first attempt failed without the trap.
        timeout_s = None if isinstance(operation.command, Until | Wait) else 2 * BLOCKED_RIVAL_S
        await asyncio.wait([sending, sprung], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([sprung], timeout=TRAILING_CALLS_S)
        sprung.cancel()
        if trap.sprung.is_set():
            request.interrupted_call = str(trap)
            self._recorder.calm_s = math.inf  # The callers keep retrying for as long as the interruption lasts.
            await self._scheduler.strike(trap)
        else:
            await self._scheduler.release(trap)

        async def end_interruption() -> None:
            if not trap.released.is_set():
                self._recorder.calm_s = self._loop.time()
                await self._scheduler.release(trap)

        for rival in interruption.rivals:
            rival_sending = asyncio.create_task(self._recorder.complete(self._recorder.begin(rival)))
            if not isinstance(rival.command, Until | Wait):
                await asyncio.wait([rival_sending], timeout=BLOCKED_RIVAL_S)
                if not rival_sending.done():
                    await end_interruption()
            await rival_sending
        await end_interruption()
        await sending
