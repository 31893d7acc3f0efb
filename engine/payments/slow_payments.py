"""Lets the slow payments of a shared request continue after its response, so that they delay no other caller.

Such a payment gets a fault, and its client retries it. The ledger reports that retry as a replay, although no caller
has seen the outcome. The server therefore remembers the attempt, and reports its outcome to one retry as new.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from engine.messages.batch import SHARED_BATCH_WAIT_S

SLOW_FACTOR: Final = 6
"""A payment of a shared request may take this many times as long as the fastest, because a refund takes more rounds."""
SLOW_PAYMENTS_MAX: Final = 4096
"""While a server remembers this many ids, a shared request waits for all of its payments."""
RETENTION_S: Final = 5.0
"""How long a finished attempt waits for its retry."""
FINISH_WAIT_S_MAX: Final = 1.0
"""How long a replayed retry waits for the slow attempt, which has nearly finished if it has stored the outcome."""

type Attempt = asyncio.Task[bool | None]
"""A task that posts a payment by its deadline. It returns whether the outcome is new, or None after a fault."""


class SlowPayments:
    """The attempts that one server has left running. Use it only on the event loop."""

    def __init__(self) -> None:
        self._attempts = dict[bytes, set[Attempt]]()

    async def wait(self, attempts: Sequence[tuple[bytes, Attempt]]) -> None:
        """Wait for the attempts of a request, each with its payment's id, except for those that are much slower."""
        loop, running = asyncio.get_running_loop(), {attempt for _, attempt in attempts}
        started_s, has_outcome = loop.time(), False
        try:
            while running and not has_outcome:
                finished, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                has_outcome = any(attempt.result() is not None for attempt in finished)
            if running:
                took_s, has_room = loop.time() - started_s, len(self._attempts) < SLOW_PAYMENTS_MAX
                wait_s = max(SHARED_BATCH_WAIT_S, SLOW_FACTOR * took_s) - took_s
                await asyncio.wait(running, timeout=wait_s if has_room else None)
            for _, attempt in attempts:
                if attempt.done():
                    attempt.result()  # An unexpected error must fail the request.
        except BaseException:
            for _, attempt in attempts:
                attempt.cancel()
            raise
        for id, attempt in attempts:
            if not attempt.done():
                self._remember(id, attempt)

    def _remember(self, id: bytes, attempt: Attempt) -> None:
        self._attempts.setdefault(id, set()).add(attempt)
        attempt.add_done_callback(lambda _: attempt.get_loop().call_later(RETENTION_S, self._forget, id, attempt))

    def _forget(self, id: bytes, attempt: Attempt) -> None:
        self._attempts.get(id, set()).discard(attempt)
        if not self._attempts.get(id):
            self._attempts.pop(id, None)

    async def take_new_outcome(self, id: bytes, deadline_s: float) -> bool:
        """Return whether a slow attempt has stored the outcome of an id. This is true at most once per outcome."""
        if id not in self._attempts:
            return False
        wait_s = min(FINISH_WAIT_S_MAX, deadline_s - asyncio.get_running_loop().time())
        await asyncio.wait(self._attempts[id], timeout=max(wait_s, 0.0))
        for attempt in self._attempts.get(id, ()):
            if attempt.done() and not attempt.cancelled() and attempt.result():
                self._forget(id, attempt)
                return True
        return False
