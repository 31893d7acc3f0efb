"""Reports the balance errors in a replica's data folder to `describe` and to the metrics."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from engine.service.activity import sleep_aligned
from engine.service.background_tasks import EndlessTask
from engine.service.replica import Replica
from engine.storage.balance_errors import BALANCE_ERRORS_FILE, read_balance_errors

POLL_INTERVAL_S: Final = 1.0


class BalanceErrorMonitor(EndlessTask):
    """Keeps `Replica.balance_error` equal to the last recorded error. Use it only on the event loop."""

    def __init__(self, replica: Replica, folder: Path) -> None:
        """Read the record at once, so that the replica's first response already reports it."""
        super().__init__(self._run, "reporting balance errors")
        self._replica, self._folder, self._store = replica, folder, replica.machine.store
        replica.balance_error = self._describe()

    async def _run(self) -> None:
        """Wait for an operator to delete the record, and for an error in an installed snapshot."""
        replica = self._replica
        while True:
            await sleep_aligned(POLL_INTERVAL_S)
            if replica.balance_error or replica.machine.store is not self._store:
                self._store = replica.machine.store
                replica.balance_error = await asyncio.to_thread(self._describe)

    def _describe(self) -> str:
        with suppress(OSError):
            if not (errors := read_balance_errors(self._folder)):
                return ""
            return (
                f"its accounts did not balance, and were rebuilt from its journal ({errors[-1]}): stop the replica, "
                f"run `posting-engine verify FOLDER`, and delete {self._folder / BALANCE_ERRORS_FILE}"
            )
        return self._replica.balance_error
