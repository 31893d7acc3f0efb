"""Does one fault after another: a few kinds for a while, then quiet until the cluster is whole, then other kinds."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from chaos.history import REMARK, UNMENDED

EVERYTHING: Final = ""
"""The place of what may befall any process: nothing else is broken meanwhile."""
KINDS_AT_ONCE: Final = 3
FAULTS_A_MIXTURE: Final = 6
QUIET: Final = 2.0
"""How long nothing is broken between two mixtures, in times from fault to fault."""
WHOLE_S_MAX: Final = 60.0
LOOK_S: Final = 0.25


class Hurt(NamedTuple):
    """What a fault may ask of who does it."""

    rest: Callable[[float], Awaitable[None]]
    """Lets the fault last so many seconds; no longer than the cluster is to be broken."""
    tell: Callable[[str], None]
    """Adds to the history what exactly it does."""


Do = Callable[[Hurt], Awaitable[str]]
"""Does a fault and mends it; returns what went wrong with that, or nothing."""


class Fault(NamedTuple):
    """Something that can be done to a cluster, and that mends it again."""

    kind: str
    """What it does, as reports count it."""
    victim: str
    place: str
    """In which only one fault at a time may be: a group, the routers, or `EVERYTHING`."""
    do: Do

    def __str__(self) -> str:
        """Say it as the history has it."""
        return f"{self.kind} {self.victim}".rstrip()


Note = Callable[[str, str], None]
"""Is told what is done to the cluster, and of which kind that is, as in `chaos.history.Note`."""
Lacks = Callable[[str], Awaitable[str]]
"""Says what a place lacks to be whole, or nothing."""


async def _lacks_nothing(_: str) -> str:
    return ""


class Breaker:
    """Breaks a cluster until `end`."""

    def __init__(
        self, faults: Sequence[Fault], every_s: float, rng: random.Random, lacks: Lacks = _lacks_nothing
    ) -> None:
        """`every_s`: the mean time from one fault to the next; `lacks`: asked before a place is broken again."""
        self._faults, self._every_s, self._rng, self._lacks = faults, every_s, rng, lacks
        self._over = asyncio.Event()
        self._under_way: dict[asyncio.Task[None], str] = {}
        """With the place of each."""

    def end(self) -> None:
        """Begin no other fault, and mend what is broken."""
        self._over.set()

    async def go_on(self, note: Note) -> None:
        """Break until `end`, and until all is mended; `note` is told of each fault before it is done."""
        kinds = list(dict.fromkeys(fault.kind for fault in self._faults))
        deck: list[str] = []
        try:
            while kinds and not self._over.is_set():
                while len(deck) < min(KINDS_AT_ONCE, len(kinds)):  # each kind has its turn
                    deck += self._rng.sample(kinds, len(kinds))
                mixture, deck = deck[:KINDS_AT_ONCE], deck[KINDS_AT_ONCE:]
                for number in range(FAULTS_A_MIXTURE):
                    await self._pause(self._every_s * self._rng.uniform(0.5, 1.5))
                    await self._begin(mixture[number % len(mixture)], note)
                await self._until(lambda: not self._under_way)
                await self._pause(self._every_s * QUIET)
            await self._until(lambda: not self._under_way)
        finally:
            for one in self._under_way:
                one.cancel()
            await asyncio.gather(*self._under_way, return_exceptions=True)

    async def _begin(self, kind: str, note: Note) -> None:
        """Do a fault of this kind as soon as its place is whole."""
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
            failed = await fault.do(Hurt(self._pause, lambda words: note(f"{fault}: {words}", REMARK)))
        except (OSError, RuntimeError) as error:
            failed = str(error)
        if failed:
            note(f"{fault}: {failed}", UNMENDED)
        lacking = await self._still_lacking(fault.place)
        if lacking:
            note(f"{fault}: {WHOLE_S_MAX:g} s later {lacking}", UNMENDED)

    async def _still_lacking(self, place: str) -> str:
        """Wait until a place is whole; return what it lacks in the end."""
        end_s, lacking = asyncio.get_running_loop().time() + WHOLE_S_MAX, "?"
        while lacking and asyncio.get_running_loop().time() < end_s:
            lacking = await self._lacks(place)
            if lacking:
                await asyncio.sleep(LOOK_S)
        return lacking
