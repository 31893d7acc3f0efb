"""The retry policy: backoff with jitter, server pushback and the caller's deadline. Retries reuse the same ids."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import grpc

from postingengine.faults import Told, fault_of
from postingengine.sending.endpoints import Endpoint, Endpoints
from postingengine.sending.stream import NotAnswered

A = TypeVar("A")

BACKOFF_FIRST_S: Final = 0.02
BACKOFF_S_MAX: Final = 0.5
BACKOFF_DOUBLINGS_MAX: Final = 5
PUSHBACK_S_MAX: Final = 5.0
ATTEMPT_S_MAX: Final = 3.0
"""Initial timeout for one attempt. After it, the client tries the next server with a longer timeout."""
ATTEMPT_S_MIN: Final = 0.01
"""No attempt starts with less time than this left, because it would only make the outcome unknown."""
ATTEMPT_MAX: Final = 65535


def pause_s(told: Told, failures: int, servers: int) -> float:
    """Return the seconds to wait after `failures` consecutive failures.

    A delay requested by the engine takes precedence. Otherwise the next server is tried at once, and the pause doubles
    after each round over all servers. Jitter spreads out callers that failed together.
    """
    if told.retry_after_s is not None:
        return min(told.retry_after_s, PUSHBACK_S_MAX) * random.uniform(1.0, 1.5)
    rounds, remainder = divmod(failures, servers)
    if remainder:
        return 0.0
    doublings = min(rounds - 1, BACKOFF_DOUBLINGS_MAX)
    return min(BACKOFF_FIRST_S * 2.0**doublings, BACKOFF_S_MAX) * random.uniform(0.5, 1.0)


def without_answer(told: Told, before: Told | None) -> Told:
    """Return the status to report for a timed-out attempt, adding the engine's error from an earlier attempt."""
    if told.reason or told.code is not grpc.StatusCode.DEADLINE_EXCEEDED:
        return told
    earlier_error = f"; an earlier attempt failed: {before.message}" if before is not None else ""
    return told._replace(message=f"no answer came within the deadline{earlier_error}")


class Attempts:
    """Runs and counts the attempts of one call. `deadline_s` uses the event loop's clock."""

    def __init__(self, endpoints: Endpoints, deadline_s: float, *, changes: bool) -> None:
        """`changes` says whether the call is a write. A read never has an unknown outcome."""
        self._endpoints, self._deadline_s, self._changes = endpoints, deadline_s, changes
        self._loop = asyncio.get_running_loop()
        self.count, self.may_be_logged = 0, False
        self._engine_told: Told | None = None

    async def call(self, path: str, request: bytes) -> bytes:
        """Call an idempotent unary method with retries, using serialized messages. Raise `Fault` if it fails."""
        return await self.ask(lambda endpoint, _, timeout_s: endpoint.call(path, request, timeout_s))

    async def ask(self, ask: Callable[[Endpoint, int, float], Awaitable[A]]) -> A:
        """Try the servers in turn until one responds. Raise `Fault` on a permanent error or at the deadline.

        `attempt` receives the endpoint, the attempt number and a timeout in seconds, and raises `NotAnswered` on
        failure.
        """
        failures, attempt_s_max = 0, ATTEMPT_S_MAX
        while True:
            endpoint, limit_s = self._endpoints.current, min(self.left_s(), attempt_s_max)
            self.count += 1
            started_s = self._loop.time()
            try:
                return await ask(endpoint, min(self.count, ATTEMPT_MAX), limit_s)
            except NotAnswered as failed:
                status = failed.told
            failures += 1
            if self._loop.time() - started_s > limit_s / 2:
                attempt_s_max *= 2  # A large batch may need more time and would otherwise never finish.
            # Outside the `except` block, so that the fault has no chained exception.
            await self._failed(status, endpoint, failures)

    def left_s(self) -> float:
        """Return the seconds left until the deadline."""
        return max(self._deadline_s - self._loop.time(), 0.0)

    async def _failed(self, told: Told, endpoint: Endpoint, failures: int) -> None:
        """Back off and switch to the next server, or raise the fault if it is permanent or time has run out."""
        self.may_be_logged |= self._changes and told.may_be_logged
        pause = pause_s(told, failures, len(self._endpoints))
        if not self._changes and told.reason == "DEADLINE_PASSED" and self._engine_told is not None:
            told = self._engine_told  # The last attempt was too short to be informative.
        if told.reason:
            self._engine_told = told
        if not told.is_transient or pause + ATTEMPT_S_MIN >= self.left_s():
            told = without_answer(told, self._engine_told)
            raise fault_of(told, outcome_unknown=self.may_be_logged, attempts=self.count)
        self._endpoints.leave(endpoint)
        await asyncio.sleep(pause)
