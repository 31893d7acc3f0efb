"""Runs `Caller` in a separate process, for tests whose caller must be on another machine.

The process reads one command per line from standard input and responds to each with a line of JSON.
"""

import asyncio
import json
import sys
import time

from tests.support.processes.caller import Caller

BATCH_TRANSFERS = 2


class Driven:
    """The commands that the process accepts, one method per command."""

    def __init__(self, address: str, seed: int) -> None:
        self._caller = Caller(address, seed=seed)
        self._resting = asyncio.Event()
        self._load: asyncio.Task[None] | None = None

    async def create(self) -> object:
        """Create the accounts."""
        await self._caller.create_accounts()
        return None

    async def load(self) -> object:
        """Start posting continuously from several tasks."""
        self._resting.clear()
        self._load = asyncio.create_task(self._caller.post_until(self._resting, batch=BATCH_TRANSFERS))
        return None

    async def again(self) -> object:
        """Wait until a transfer sent from now on is acknowledged, and return the wait in seconds."""
        assert self._load is not None
        begun_s = time.monotonic()
        await self._caller.until_acknowledged(self._load, begun_s=begun_s)
        return time.monotonic() - begun_s

    async def rest(self) -> object:
        """Stop posting and return the number of acknowledged transfers."""
        self._resting.set()
        if self._load is not None:
            await self._load
        return len(self._caller.books.acknowledged)

    async def differences(self) -> object:
        """Resolve every unanswered transfer, then compare the cluster with the caller's record."""
        await self._caller.settle()
        return await self._caller.differences()


async def main(address: str, seed: int) -> None:
    driven, loop = Driven(address, seed), asyncio.get_running_loop()
    while command := await loop.run_in_executor(None, sys.stdin.readline):
        print(json.dumps(await getattr(driven, command.strip())()), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
