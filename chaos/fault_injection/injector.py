"""Schedules faults in rounds. Each round mixes a few kinds of fault and ends with a quiet period for recovery."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from chaos.history import REMARK, UNMENDED

EVERYTHING: Final = ""
"""The scope of a fault that may affect any process. No other fault runs at the same time."""
KINDS_AT_ONCE: Final = 3
FAULTS_A_MIXTURE: Final = 6
QUIET: Final = 2.0
"""Length of the quiet period between rounds, as a multiple of the mean interval between faults."""
WHOLE_S_MAX: Final = 60.0
LOOK_S: Final = 0.25


class Hurt(NamedTuple):
    """The services that the injector provides to a running fault."""

    rest: Callable[[float], Awaitable[None]]
    """Sleeps for the given number of seconds, but returns early when fault injection ends."""
    tell: Callable[[str], None]
    """Adds a remark with details of the fault to the history."""


Do = Callable[[Hurt], Awaitable[str]]
"""Injects one fault and undoes it. Returns an error message, or an empty string on success."""


class Fault(NamedTuple):
    """A fault that can be injected into one target, together with the action that injects and undoes it."""

    kind: str
    """The name of the fault type, such as "kill", by which reports group faults."""
    victim: str
    place: str
    """The scope in which only one fault may be active at a time: a group, the routers or `CLUSTER_SCOPE`."""
    do: Do

    def __str__(self) -> str:
        """Describe the fault as it appears in the history, for example "kill node 0/a"."""
        return f"{self.kind} {self.victim}".rstrip()


Note = Callable[[str, str], None]
"""Callback that records a note's text and kind in the history (see `chaos.history.HistoryNote`)."""
Lacks = Callable[[str], Awaitable[str]]
"""Returns the reason why a scope has not recovered, or an empty string if it is healthy."""


async def _lacks_nothing(_: str) -> str:
    return ""


class Breaker:
    """Injects random faults into a cluster until `end` is called."""

    def __init__(
        self, faults: Sequence[Fault], every_s: float, rng: random.Random, lacks: Lacks = _lacks_nothing
    ) -> None:
        """`every_s` is the mean interval between faults. `check_health` must pass before a scope gets another fault."""
        self._faults, self._every_s, self._rng, self._lacks = faults, every_s, rng, lacks
        self._over = asyncio.Event()
        self._under_way: dict[asyncio.Task[None], str] = {}
        """The running fault tasks, each with its scope."""

    def end(self) -> None:
        """Stop starting new faults, and make the active ones undo themselves."""
        self._over.set()

    async def go_on(self, note: Note) -> None:
        """Inject faults until `end` is called and all are undone. `note` records each fault before it starts."""
        kinds = list(dict.fromkeys(fault.kind for fault in self._faults))
        deck: list[str] = []
        try:
            while kinds and not self._over.is_set():
                # draw from a shuffled deck, so every kind is used
                while len(deck) < min(KINDS_AT_ONCE, len(kinds)):
                    deck += self._rng.sample(kinds, len(kinds))
                mixture, deck = deck[:KINDS_AT_ONCE], deck[KINDS_AT_ONCE:]
                for number in range(FAULTS_A_MIXTURE):
                    await self._pause(self._every_s * self._rng.uniform(0.5, 1.5))
                    await self._begin(mixture[number % len(mixture)], note)
                await self._until(lambda: not self._under_way)
                await self._pause(self._every_s * QUIET)
            await self._until(lambda: not self._under_way)
        finally:
            for task in self._under_way:
                task.cancel()
            await asyncio.gather(*self._under_way, return_exceptions=True)

    async def _begin(self, kind: str, note: Note) -> None:
        """Start a fault of this kind as soon as one of its scopes is free."""
        faults = [fault for fault in self._faults if fault.kind == kind]
        await self._until(lambda: self._over.is_set() or any(self._is_free(fault.place) for fault in faults))
        if not self._over.is_set():
            fault = self._rng.choice([fault for fault in faults if self._is_free(fault.place)])
            task = asyncio.create_task(self._do(fault, note))
            self._under_way[task] = fault.place
            task.add_done_callback(self._under_way.pop)

    def _is_free(self, place: str) -> bool:
        busy = self._under_way.values()
        return not busy if place == EVERYTHING else place not in busy and EVERYTHING not in busy

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            await asyncio.wait(self._under_way, return_when=asyncio.FIRST_COMPLETED)

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._over.wait(), seconds)

    async def _do(self, fault: Fault, note: Note) -> None:
        note(str(fault), fault.kind)
        try:
            error_message = await fault.do(Hurt(self._pause, lambda remark: note(f"{fault}: {remark}", REMARK)))
        except (OSError, RuntimeError) as error:
            error_message = str(error)
        if error_message:
            note(f"{fault}: {error_message}", UNMENDED)
        problem = await self._still_lacking(fault.place)
        if problem:
            note(f"{fault}: {WHOLE_S_MAX:g} s later {problem}", UNMENDED)

    async def _still_lacking(self, place: str) -> str:
        """Wait up to `RECOVERY_S_MAX` for a scope to recover. Return the remaining problem, or an empty string."""
        end_s, problem = asyncio.get_running_loop().time() + WHOLE_S_MAX, "?"
        while problem and asyncio.get_running_loop().time() < end_s:
            problem = await self._lacks(place)
            if problem:
                await asyncio.sleep(LOOK_S)
        return problem
