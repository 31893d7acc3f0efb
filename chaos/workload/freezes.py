"""Freezes and unfreezes a few of a run's accounts while payments use them."""

import asyncio
import random
from collections import deque
from collections.abc import Iterable
from typing import Final

from chaos.history import ACCOUNT_UPDATED, RecordedUpdate
from chaos.workload.recorder import CallRecorder
from postingengine import Fault, new_id

FROZEN_S_MAX: Final = 0.5
RETRY_PAUSE_S: Final = 0.2
UPDATE_TIMEOUT_S: Final = 10.0


class Freezer:
    """Sends the updates of each account one at a time, so that the checker knows their order."""

    def __init__(self, recorder: CallRecorder, names: Iterable[str], rng: random.Random) -> None:
        self._recorder, self._rng = recorder, rng
        self._idle_accounts = deque((name, 1) for name in names)
        """The name and version of each account that no scenario is updating."""

    async def freeze_briefly(self) -> None:
        """Freeze an account and unfreeze it. An account whose update is refused or rejected gets no further update."""
        if not self._idle_accounts:
            return
        name, version = self._idle_accounts.popleft()
        if await self._update(name, RecordedUpdate(new_id().hex, version, frozen=True)):
            await asyncio.sleep(self._rng.uniform(0, FROZEN_S_MAX))
            if await self._update(name, RecordedUpdate(new_id().hex, version + 1, frozen=False)):
                self._idle_accounts.append((name, version + 2))

    async def _update(self, name: str, update: RecordedUpdate) -> bool:
        """Send an update until it has an outcome or a final fault, or the run ends. Return whether it took effect."""
        while True:
            server = self._rng.randrange(len(self._recorder.servers))
            response = await self._recorder.update_account(name, update, server, UPDATE_TIMEOUT_S)
            if not isinstance(response, Fault):
                return response == ACCOUNT_UPDATED
            if not (response.outcome_unknown or response.told.is_transient):
                return False
            await asyncio.sleep(RETRY_PAUSE_S)
