"""Schedules faults in rounds. Each round mixes a few kinds of fault and ends with a quiet period for recovery."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from chaos.fault_injection.kinds import GRACEFUL_RESTART
from chaos.history import RECOVERED, REMARK, UNDONE, UNREPAIRED

CLUSTER_SCOPE: Final = ""
"""The scope of a fault that may affect any process. No other fault runs at the same time."""
KINDS_PER_ROUND: Final = 3
FAULTS_PER_ROUND: Final = 6
QUIET_PERIOD_INTERVALS: Final = 2.0
"""Length of the quiet period between rounds, as a multiple of the mean interval between faults."""
FAULT_DURATIONS_S: Final = (0.2, 1.0, 5.0)
"""The default durations of a fault: shorter than a Raft leader election, about as long, and much longer."""
RECOVERY_S_MAX: Final = 60.0
POLL_INTERVAL_S: Final = 0.25


class FaultContext(NamedTuple):
    """The callbacks and the duration that the fault injector gives to a running fault."""

    sleep: Callable[[float], Awaitable[None]]
    """Sleeps for the given number of seconds, but returns early when fault injection ends."""
    remark: Callable[[str], None]
    """Adds a remark with details of the fault to the history."""
    duration_s: float


FaultAction = Callable[[FaultContext], Awaitable[str]]
"""Injects one fault and undoes it. Returns an error message, or an empty string on success."""


class InjectableFault(NamedTuple):
    """A fault that can be injected into one target, together with the action that injects and undoes it."""

    kind: str
    """The name of the fault type, such as "kill", by which reports group faults."""
    target: str
    scope: str
    """The part of the cluster that the fault affects: a group, the routers, or `CLUSTER_SCOPE` for everything.

    Only one fault may be active in each part at a time.
    """
    action: FaultAction

    def __str__(self) -> str:
        """Describe the fault as it appears in the history, for example "kill node 0/a"."""
        return f"{self.kind} {self.target}".rstrip()


NoteCallback = Callable[[str, str], None]
"""Callback that records a note's text and kind in the history (see `chaos.history.HistoryNote`)."""
HealthCheck = Callable[[str], Awaitable[str]]
"""Checks a part of the cluster, such as one group or the routers.

Returns the reason why it has not recovered from a fault, or an empty string if it is healthy.
"""


async def _assume_healthy(_: str) -> str:
    return ""


class FaultInjector:
    """Injects random faults into a cluster until `end` is called."""

    def __init__(
        self,
        faults: Sequence[InjectableFault],
        every_s: float,
        rng: random.Random,
        check_health: HealthCheck = _assume_healthy,
        durations_s: Sequence[float] = FAULT_DURATIONS_S,
    ) -> None:
        """Set up the injector.

        `every_s` is the mean interval between faults. `check_health` must pass before a group, or the routers, get
        another fault.
        """
        self._faults, self._every_s, self._rng, self._check_health = faults, every_s, rng, check_health
        self._durations_s, self._ended = durations_s, asyncio.Event()
        self.kinds = list(dict.fromkeys(fault.kind for fault in faults))
        self._active_faults: dict[asyncio.Task[None], str] = {}
        """The running fault tasks, each with the part of the cluster that it affects, such as one group."""

    def end(self) -> None:
        """Stop starting new faults, and make the active ones undo themselves."""
        self._ended.set()

    async def run(self, note: NoteCallback) -> None:
        """Inject faults until `end` is called and all are undone. `note` records each fault before it starts."""
        kinds, deck = self.kinds, list[str]()
        try:
            while kinds and not self._ended.is_set():
                # A shuffled deck uses every kind. The restart comes last, because it could take all of a short run.
                while len(deck) < min(KINDS_PER_ROUND, len(kinds)):
                    deck += sorted(self._rng.sample(kinds, len(kinds)), key=lambda kind: kind == GRACEFUL_RESTART)
                mixture, deck = deck[:KINDS_PER_ROUND], deck[KINDS_PER_ROUND:]
                for fault_index in range(FAULTS_PER_ROUND):
                    await self._pause(self._every_s * self._rng.uniform(0.5, 1.5))
                    await self._start_fault(mixture[fault_index % len(mixture)], note)
                await self._wait_until(lambda: not self._active_faults)
                await self._pause(self._every_s * QUIET_PERIOD_INTERVALS)
            await self._wait_until(lambda: not self._active_faults)
        finally:
            for task in self._active_faults:
                task.cancel()
            await asyncio.gather(*self._active_faults, return_exceptions=True)

    async def _start_fault(self, kind: str, note: NoteCallback) -> None:
        """Start a fault of this kind as soon as a part of the cluster that it can affect, such as one group, has no
        active fault.
        """
        faults = [fault for fault in self._faults if fault.kind == kind]
        await self._wait_until(lambda: self._ended.is_set() or any(self._is_free(fault.scope) for fault in faults))
        if not self._ended.is_set():
            fault = self._rng.choice([fault for fault in faults if self._is_free(fault.scope)])
            task = asyncio.create_task(self._run_fault(fault, note))
            self._active_faults[task] = fault.scope
            task.add_done_callback(self._active_faults.pop)

    def _is_free(self, place: str) -> bool:
        busy_scopes = self._active_faults.values()
        return (
            not busy_scopes if place == CLUSTER_SCOPE else place not in busy_scopes and CLUSTER_SCOPE not in busy_scopes
        )

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await asyncio.wait(self._active_faults, return_when=asyncio.FIRST_COMPLETED)

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._ended.wait()

    async def _run_fault(self, fault: InjectableFault, note: NoteCallback) -> None:
        def remark(text: str) -> None:
            note(f"{fault}: {text}", REMARK)

        note(str(fault), fault.kind)
        try:
            error_message = await fault.action(FaultContext(self._pause, remark, self._rng.choice(self._durations_s)))
        except (OSError, RuntimeError) as error:
            error_message = str(error)
        if error_message:
            note(f"{fault}: {error_message}", UNREPAIRED)
        remark(UNDONE)
        problem = await self._wait_for_recovery(fault.scope)
        if problem:
            note(f"{fault}: {RECOVERY_S_MAX:g} s later {problem}", UNREPAIRED)
        else:
            remark(RECOVERED)

    async def _wait_for_recovery(self, place: str) -> str:
        """Wait up to `RECOVERY_S_MAX` for a part of the cluster, such as one group, to recover from a fault.

        Return the remaining problem, or an empty string.
        """
        end_s, problem = asyncio.get_running_loop().time() + RECOVERY_S_MAX, "?"
        while problem and asyncio.get_running_loop().time() < end_s:
            problem = await self._check_health(place)
            if problem:
                await asyncio.sleep(POLL_INTERVAL_S)
        return problem
