"""Posts continuously while a test performs operator actions on the cluster."""

import asyncio

from postingengine import Account, AsyncClient, Result, new_id

CALLERS = 16
POSTS_BETWEEN = 200
WAIT_S_MAX = 120


class Load:
    """Concurrent callers that repeatedly post an amount of 1. Any exception from a call fails the test."""

    def __init__(self, client: AsyncClient) -> None:
        self.client, self.results = client, list[Result]()
        self.debit, self.credit = new_id().bytes, new_id().bytes
        self._stopped = False

    async def begin(self) -> None:
        await self.client.create_accounts([Account(self.debit, 1), Account(self.credit, 1)], timeout_s=WAIT_S_MAX)
        self._callers = [asyncio.create_task(self._post()) for _ in range(CALLERS)]

    async def _post(self) -> None:
        while not self._stopped:
            self.results.append(await self.client.post(self.debit, self.credit, 1, ledger=1, timeout_s=WAIT_S_MAX))

    async def go_on(self) -> None:
        """Wait until another `POSTS_BETWEEN` transfers have completed."""
        wanted = len(self.results) + POSTS_BETWEEN
        async with asyncio.timeout(WAIT_S_MAX):
            while len(self.results) < wanted:
                for caller in self._callers:
                    if caller.done():
                        caller.result()
                await asyncio.sleep(0.01)

    async def end(self) -> None:
        self._stopped = True
        await asyncio.gather(*self._callers)
