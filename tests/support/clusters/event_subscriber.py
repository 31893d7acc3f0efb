"""A subscriber that records the events of a real cluster."""

import asyncio

from postingengine import AsyncClient, new_id

WAIT_S_MAX = 120.0
CALLERS = 16
POSTS_BETWEEN = 200
"""The number of acknowledged posts to wait for after each kill."""


class Load:
    """Posts transfers until it is stopped, and records the acknowledged ids."""

    def __init__(self, client: AsyncClient) -> None:
        self.client, self.accounts = client, (new_id(), new_id())
        self.posted: dict[bytes, int] = {}
        self.is_over = False

    async def run(self) -> None:
        await asyncio.gather(*(self._post() for _ in range(CALLERS)))

    async def _post(self) -> None:
        while not self.is_over:
            result = await self.client.post(*self.accounts, 1, ledger=1, timeout_s=WAIT_S_MAX)
            assert result.position is not None
            self.posted[result.id] = result.position

    async def go_on(self) -> None:
        """Wait until another `POSTS_BETWEEN` transfers have been acknowledged."""
        enough = len(self.posted) + POSTS_BETWEEN
        while len(self.posted) < enough:
            await asyncio.sleep(0.01)
