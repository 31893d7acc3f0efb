"""Waiting until chains between groups have ended here: for reads, and for transfers, that must know what came of them.

Who waits names the chains that were open on its accounts when it came (`StateMachine.chains_on`), so that later ones
keep nobody waiting. All who wait are looked after together: one job of the apply thread a look, however many they are.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.rpc.faults import CallFailed, deadline_passed, time_to_answer_s
from engine.service.writing.applier import Applier
from engine.storage.cross_group.open_transactions import OpenAt, OpenChain
from engine.storage.state_machine import StateMachine

# When chains between groups that somebody waits for are driven on, rather than left to the router that began them.
#
# Driven too soon, each costs its groups as much again, just where chains take long because there is too much to do:
# then more of them are waited for, and driven. So how long each has taken already says when it is driven next.

LEFT_NS: Final = 100_000_000
"""How old a chain becomes before it is driven on; then whenever its age has doubled, and"""
AGAIN_NS: Final = 50_000_000
"""no sooner than after this."""


class Patience:
    """Remembers what was driven, as long as that is waited for."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[int, int]] = {}
        """By position, negative for holds: since when each is to end, and when to drive it next."""

    def due(self, waited_for: OpenAt, now_ns: int) -> OpenAt:
        """Return what is to be driven now, shape (n, 4) as given: chains that take long, and holds past their deadline,
        which nobody else ends."""
        before, self._known, due = self._known, {}, list[int]()
        for number, (row, position, _, reserved_ns) in enumerate(waited_for.tolist()):
            key = position if row >= 0 else -1 - position
            if key in self._known:
                continue  # several wait for it
            since_ns, next_ns = before.get(key) or (
                (reserved_ns, reserved_ns + LEFT_NS) if row >= 0 else (now_ns, now_ns)
            )
            if next_ns <= now_ns:
                due.append(number)
                next_ns = now_ns + max(now_ns - since_ns, AGAIN_NS)
            self._known[key] = since_ns, next_ns
        return waited_for[due]


LOOK_EVERY_S: Final = 0.002
"""Between two looks at what is open still."""
DRIVE_EVERY_S: Final = 0.05
"""How often what is waited for is driven on, where `Patience` is over; and"""
DRIVEN_MAX: Final = 32
"""how much of it: where more is under way, it is in large batches, which end sooner by themselves."""


_UNDER_WAY: Final = (
    "this depends on a transfer between groups that is under way, and {} not said how it ended: ask again later, or "
    "read stale"
)


class _Waiting:
    """Somebody who waits, and for what."""

    __slots__ = ("chains", "done")

    def __init__(self, chains: OpenAt) -> None:
        self.chains = chains
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class ChainsEnded:
    """Waits until chains have ended. On the event loop's thread."""

    def __init__(self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int]) -> None:
        """`now_ns` is the group's clock."""
        self._machine, self._applier, self._now_ns = machine, applier, now_ns
        self._patience = Patience()
        self.drive: Callable[[list[OpenChain]], None] = _nobody
        """Told what is waited for, again and again: drives it on."""
        self._drive_at_s = 0.0
        self._waiting: list[_Waiting] = []
        self._looking: asyncio.Task[None] | None = None

    async def until_ended(self, chains: OpenAt, deadline_s: float) -> OpenAt:
        """Return once none of this, shape (n, 4) as `StateMachine.chains_on` and `overdue_on` give it, is open here any
        more, or at the deadline, on the loop's clock, what still is: `OpenAt` says which group each waits for."""
        if not len(chains):
            return chains
        waiting = _Waiting(chains)
        self._waiting.append(waiting)
        if self._looking is None or self._looking.done():
            self._looking = asyncio.create_task(self._look(), name="chains that are waited for")
        try:
            async with asyncio.timeout_at(deadline_s):
                await waiting.done
        except TimeoutError:
            pass
        finally:
            self._waiting.remove(waiting)
        return waiting.chains

    async def ended(self, chains: OpenAt, deadline_s: float) -> None:
        """Return once none of this is open here any more; raises `CallFailed`, before the deadline has passed, naming
        the groups that have not said how it ended."""
        now_s = asyncio.get_running_loop().time()
        left = await self.until_ended(chains, now_s + time_to_answer_s(deadline_s - now_s))
        if len(left):
            groups = sorted(set(left[:, 2].tolist()))
            names = f"group {groups[0]} has" if len(groups) == 1 else f"groups {', '.join(map(str, groups))} have"
            raise CallFailed(deadline_passed(_UNDER_WAY.format(names))._replace(group=groups[0]))

    async def _look(self) -> None:
        """Look again and again while anybody waits; what fails there fails everybody."""
        while self._waiting:
            waiting = [one for one in self._waiting if not one.done.done()]
            try:
                await self._look_once(waiting)
            except Exception as error:
                for one in waiting:
                    if not one.done.done():
                        one.done.set_exception(error)
            await asyncio.sleep(LOOK_EVERY_S)

    async def _look_once(self, waiting: list[_Waiting]) -> None:
        if not waiting:
            return
        together, now_s = np.concatenate([one.chains for one in waiting]), asyncio.get_running_loop().time()
        due = together[:0]
        if now_s >= self._drive_at_s:
            self._drive_at_s = now_s + DRIVE_EVERY_S
            due = self._patience.due(together, self._now_ns())
        opened, chains = await self._applier.run(partial(self._opened, together, due))
        ends = np.cumsum([len(one.chains) for one in waiting])[:-1]
        for one, still in zip(waiting, np.split(opened, ends), strict=True):
            one.chains = one.chains[still]
            if not len(one.chains) and not one.done.done():
                one.done.set_result(None)
        if chains:
            self.drive(chains)

    def _opened(self, chains: OpenAt, due: OpenAt) -> tuple[npt.NDArray[np.bool_], list[OpenChain]]:
        """Look on the apply thread."""
        return self._machine.still_open(chains), self._machine.opened_at(due, DRIVEN_MAX) if len(due) else []


def _nobody(_: list[OpenChain]) -> None:
    """Whoever began it drives it on."""
