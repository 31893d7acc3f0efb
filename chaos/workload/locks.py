"""Locks one day after another while payments are dated in those days.

A lock applies to all ledgers and outlasts the run, so only a cluster that the run has started gets any.
"""

import asyncio
import random
from typing import Final

from chaos.history import RecordedLeg
from chaos.workload.races import PostPayment
from chaos.workload.recorder import NS_PER_S, CallRecorder
from postingengine import new_id

DAY_NS: Final = 86_400 * NS_PER_S
FIRST_DAY: Final = 365
"""The first day to lock, in days since 1970. No other scenario dates a payment in that decade."""
RACING_PAYMENTS: Final = 4
RACE_S: Final = 0.02
"""The period in which the racing payments start, which is about as long as a lock takes."""
TIMEOUT_S: Final = 10.0


class LockScenario:
    """Moves the period lock forward, one request at a time."""

    def __init__(self, recorder: CallRecorder, post: PostPayment, names: list[str], rng: random.Random) -> None:
        """Set up the scenario. The first account pays the others, and has no limit."""
        self._recorder, self._post, self._names, self._rng = recorder, post, names, rng
        self._day, self._is_running = FIRST_DAY, False

    async def lock_next_day(self) -> None:
        """Lock a day during payments into it, read the accounts, and then pay into that day and the next."""
        if self._is_running:
            return
        day, server, self._is_running = self._day, self._rng.randrange(len(self._recorder.servers)), True

        async def lock_and_read() -> None:
            self._day += await self._recorder.lock_period((day + 1) * DAY_NS, server, TIMEOUT_S)
            await self._recorder.read_balances("locks", self._names, server, TIMEOUT_S)
            await asyncio.gather(self._pay(day), self._pay(day + 1))

        try:
            await asyncio.gather(lock_and_read(), *(self._pay(day) for _ in range(RACING_PAYMENTS)))
        finally:
            self._is_running = False

    async def _pay(self, day: int) -> None:
        rng, (payer, *payees) = self._rng, self._names
        await asyncio.sleep(rng.uniform(0, RACE_S))
        effective_at = day * DAY_NS + rng.choice((0, DAY_NS - 1))
        leg = RecordedLeg(new_id().hex, "POST", payer, rng.choice(payees), 1, flags="LATE", effective_at=effective_at)
        await self._post([leg])
