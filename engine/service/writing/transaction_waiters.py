"""Lets reads and transfers wait until the cross-group transactions that they depend on have finished in this group.

A waiter names only the transactions that were open on its accounts when it arrived (`StateMachine.chains_on`), so later
transactions cannot delay it. One apply-thread job per poll serves all waiters.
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

# Backoff for handing awaited transactions to the recovery worker instead of leaving them to their router.
#
# Early recovery doubles a transaction's cost, typically under overload, which makes more transactions slow. The delay
# before the next attempt therefore grows with the transaction's age.

LEFT_NS: Final = 100_000_000
"""Age at which an awaited transaction is first handed to the recovery worker.

It is handed over again whenever its age has doubled.
"""
AGAIN_NS: Final = 50_000_000
"""Minimum interval between recovery attempts for one awaited transaction."""


class Patience:
    """Schedules recovery attempts, with exponential backoff, for the transactions that requests are waiting for."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[int, int]] = {}
        """The start of the wait and the time of the next attempt, keyed by journal position.

        Keys of reservations are negative.
        """

    def due(self, waited_for: OpenAt, now_ns: int) -> OpenAt:
        """Return the rows of `waited_for`, shape (n, 4), that need recovery now: slow transactions and overdue
        reservations.
        """
        previous, self._known, due = self._known, {}, list[int]()
        for number, (row, position, _, reserved_ns) in enumerate(waited_for.tolist()):
            key = position if row >= 0 else -1 - position
            if key in self._known:
                continue  # another waiter listed the same transaction
            since_ns, next_ns = previous.get(key) or (
                (reserved_ns, reserved_ns + LEFT_NS) if row >= 0 else (now_ns, now_ns)
            )
            if next_ns <= now_ns:
                due.append(number)
                next_ns = now_ns + max(now_ns - since_ns, AGAIN_NS)
            self._known[key] = since_ns, next_ns
        return waited_for[due]


LOOK_EVERY_S: Final = 0.002
"""Interval between checks of which awaited transactions are still open."""
DRIVE_EVERY_S: Final = 0.05
"""Interval between checks of which awaited transactions are due for recovery."""
DRIVEN_MAX: Final = 32
"""Maximum number of awaited transactions recovered per check.

Larger numbers come from big batches, which their routers finish sooner.
"""


_UNDER_WAY: Final = (
    "this request depends on an open cross-group transfer, and {} not reported its outcome; retry later, "
    "or use a stale read"
)


class _Waiting:
    """One waiting request: the transactions that are still open, and the future that wakes it."""

    __slots__ = ("chains", "done")

    def __init__(self, chains: OpenAt) -> None:
        self.chains = chains
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class ChainsEnded:
    """Waits for cross-group transactions to finish in this group. Use it only on the event loop."""

    def __init__(self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int]) -> None:
        """Start with no waiters. `now_ns` returns the group's time."""
        self._machine, self._applier, self._now_ns = machine, applier, now_ns
        self._patience = Patience()
        self.drive: Callable[[list[OpenChain]], None] = _nobody
        """Callback that starts recovery of awaited transactions.

        It may be called repeatedly for the same transaction.
        """
        self._drive_at_s = 0.0
        self._waiting: list[_Waiting] = []
        self._looking: asyncio.Task[None] | None = None

    async def until_ended(self, chains: OpenAt, deadline_s: float) -> OpenAt:
        """Wait until the given transactions have finished or `deadline_s` (event loop time) passes. Return those still
        open.

        `chains` has shape (n, 4), as returned by `StateMachine.chains_on` and `overdue_on`.
        """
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
        """Wait until the given transactions have finished.

        Shortly before the deadline, raise `CallFailed` naming the groups that have not reported an outcome.
        """
        now_s = asyncio.get_running_loop().time()
        still_open = await self.until_ended(chains, now_s + time_to_answer_s(deadline_s - now_s))
        if len(still_open):
            groups = sorted(set(still_open[:, 2].tolist()))
            names = f"group {groups[0]} has" if len(groups) == 1 else f"groups {', '.join(map(str, groups))} have"
            raise CallFailed(deadline_passed(_UNDER_WAY.format(names))._replace(group=groups[0]))

    async def _look(self) -> None:
        """Poll while any request is waiting. An error during a poll fails all of its waiters."""
        while self._waiting:
            waiting = [waiter for waiter in self._waiting if not waiter.done.done()]
            try:
                await self._look_once(waiting)
            except Exception as error:
                for waiter in waiting:
                    if not waiter.done.done():
                        waiter.done.set_exception(error)
            await asyncio.sleep(LOOK_EVERY_S)

    async def _look_once(self, waiting: list[_Waiting]) -> None:
        if not waiting:
            return
        awaited, now_s = np.concatenate([waiter.chains for waiter in waiting]), asyncio.get_running_loop().time()
        due = awaited[:0]
        if now_s >= self._drive_at_s:
            self._drive_at_s = now_s + DRIVE_EVERY_S
            due = self._patience.due(awaited, self._now_ns())
        opened, chains = await self._applier.run(partial(self._opened, awaited, due))
        ends = np.cumsum([len(waiter.chains) for waiter in waiting])[:-1]
        for waiter, is_open in zip(waiting, np.split(opened, ends), strict=True):
            waiter.chains = waiter.chains[is_open]
            if not len(waiter.chains) and not waiter.done.done():
                waiter.done.set_result(None)
        if chains:
            self.drive(chains)

    def _opened(self, chains: OpenAt, due: OpenAt) -> tuple[npt.NDArray[np.bool_], list[OpenChain]]:
        """Return a mask of the transactions that are still open, and load the `due` ones for recovery.

        Runs on the apply thread.
        """
        return self._machine.still_open(chains), self._machine.opened_at(due, DRIVEN_MAX) if len(due) else []


def _nobody(_: list[OpenChain]) -> None:
    """Leave the transactions to their routers. This is the default recovery callback."""
