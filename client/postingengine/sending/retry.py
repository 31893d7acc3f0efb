"""The retry policy: backoff with jitter, server pushback and the caller's deadline. Retries reuse the same ids."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

import grpc

from postingengine.backoff import Backoff
from postingengine.common.faults import ErrorStatus
from postingengine.faults import fault_of
from postingengine.sending.balancer import Endpoints, is_still_posting
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.outages import PROBE_PAUSE_S
from postingengine.sending.stream import AttemptFailed

BACKOFF_FIRST_S: Final = 0.02
BACKOFF_S_MAX: Final = 0.5
PUSHBACK_S_MAX: Final = 5.0
ATTEMPT_S_MAX: Final = 3.0
"""Initial timeout for one attempt. After it, the client tries the next server with a longer timeout."""
ATTEMPT_S_MIN: Final = 0.01
"""Minimum time that must remain before the deadline for an attempt to start.

A shorter attempt would only make the outcome unknown.
"""
ATTEMPT_MAX: Final = 65535
SHORT_ATTEMPT_S: Final = 0.25
"""In an attempt with less time than this, even a healthy group may be reported as unreachable."""


def pause_s(status: ErrorStatus, failures: int, servers: int) -> float:
    """Return the seconds to wait after `failures` consecutive failures.

    A delay requested by the engine takes precedence. Otherwise the next server is tried at once, and the pause doubles
    after each round over all servers. Jitter spreads out callers that failed together.
    """
    if status.retry_after_s is not None:
        return min(status.retry_after_s, PUSHBACK_S_MAX) * random.uniform(1.0, 1.5)
    rounds, remainder = divmod(failures, servers)
    if remainder:
        return 0.0
    return Backoff(BACKOFF_FIRST_S, BACKOFF_S_MAX, failures=rounds - 1).next_pause_s() * random.uniform(0.5, 1.0)


def may_retry(status: ErrorStatus, wait_s: float, left_s: float) -> bool:
    """Return whether to retry a failed call after a pause of `wait_s`, with `left_s` remaining until its deadline."""
    return status.is_transient and wait_s + ATTEMPT_S_MIN < left_s


def plan_retry_s(status: ErrorStatus, failures: int, left_s: float) -> float | None:
    """Return the pause before the next attempt of a caller that has its own connection, or None if it must give up.

    The pause is never zero, because such a caller has no other server to try.
    """
    wait_s = max(pause_s(status, failures, 1), BACKOFF_FIRST_S) if status.down_group is None else PROBE_PAUSE_S
    return wait_s if may_retry(status, wait_s, left_s) else None


def describe_timeout(status: ErrorStatus, before: ErrorStatus | None) -> ErrorStatus:
    """Return the status to report for a timed-out attempt, adding the engine's error from an earlier attempt."""
    if status.reason or status.code is not grpc.StatusCode.DEADLINE_EXCEEDED:
        return status
    earlier_error = f"; an earlier attempt failed: {before.message}" if before is not None else ""
    return status._replace(message=f"no answer came within the deadline{earlier_error}")


class Attempts:
    """Runs and counts the attempts of one call. `deadline_s` uses the event loop's clock."""

    on_outage: Callable[[Attempts], None] | None = None
    """Called before the call starts to wait for a group that is down."""

    def __init__(
        self,
        endpoints: Endpoints,
        deadline_s: float,
        *,
        changes: bool,
        is_small_post: bool = False,
        first_attempt_s: float | None = None,
    ) -> None:
        """Prepare the retries of one call.

        `changes` says whether the call is a write, because only a write can have an unknown outcome.
        `is_small_post` is passed to `Endpoints.choose`. `first_attempt_s` replaces `ATTEMPT_S_MAX`.
        """
        self._is_small_post = is_small_post
        self._last_endpoint: Endpoint | None = None
        self._next_endpoint: Endpoint | None = None
        """The connection to a router that is still posting the call's items, which the next attempt must use."""
        self._endpoints, self._deadline_s, self._is_write = endpoints, deadline_s, changes
        self._loop = asyncio.get_running_loop()
        self.count, self.may_be_logged = 0, False
        self._attempt_s_max = first_attempt_s or ATTEMPT_S_MAX
        """The timeout of the next attempt. It outlives `run`, because a server can report a timeout per item."""
        self._last_engine_status: ErrorStatus | None = None
        self._connection_error: ErrorStatus | None = None
        """The error of the previous attempt, if that attempt did not reach a server."""

    async def call(self, path: str, request: bytes) -> bytes:
        """Call an idempotent unary method with retries, using serialized messages. Raise `Fault` if it fails."""
        return await self.run(lambda endpoint, _, timeout_s: endpoint.call(path, request, timeout_s))

    async def run[A](self, attempt: Callable[[Endpoint, int, float], Awaitable[A]]) -> A:
        """Try the servers in turn until one responds. Raise `Fault` on a permanent error or at the deadline.

        `attempt` receives the endpoint, the attempt number and a timeout in seconds, and raises `AttemptFailed` on
        failure.
        """
        failures = 0
        while True:
            endpoint = self._next_endpoint or self._endpoints.choose(is_small_post=self._is_small_post)
            self._last_endpoint, self._next_endpoint = endpoint, None
            limit_s = min(self.left_s(), self._attempt_s_max)
            self.count += 1
            started_s = self._loop.time()
            try:
                return await attempt(endpoint, min(self.count, ATTEMPT_MAX), limit_s)
            except AttemptFailed as error:
                status = error.status
            finally:
                self.record_duration(self._loop.time() - started_s, limit_s)
            failures += 1
            # Outside the `except` block, so that the fault has no chained exception.
            await self._back_off_or_raise(status, endpoint, failures, limit_s)

    def record_duration(self, duration_s: float, limit_s: float) -> None:
        """Double the timeout after a slow attempt, because a large batch or a slow read may otherwise never finish."""
        if duration_s > limit_s / 2:
            self._attempt_s_max *= 2

    async def back_off_after_item_error(self, status: ErrorStatus, pause: float) -> bool:
        """Wait after the last response had the error `status` for an item, and return whether to retry.

        The next attempt prefers another server, unless this one is still posting the item. If that attempt times out,
        the fault still reports this error.
        """
        if not may_retry(status, pause, self.left_s()):
            return False
        self._last_engine_status, self._connection_error = status, None
        if self._last_endpoint is not None:
            self._endpoints.handle_item_error(self._last_endpoint, status)
        self._next_endpoint = self._last_endpoint if is_still_posting(status) else None
        return await self._wait(status, pause)

    async def _wait(self, status: ErrorStatus, pause: float) -> bool:
        """Wait for `pause` seconds, and then for a group that is down. Return whether to retry."""
        if status.down_group is None:
            return await asyncio.sleep(pause, True)
        if self._endpoints.outages is None:
            return False
        if self.on_outage is not None:
            self.on_outage(self)
        await asyncio.sleep(pause)
        return await self._endpoints.outages[status.down_group].wait(self._deadline_s)

    def left_s(self) -> float:
        """Return the seconds left until the deadline."""
        return max(self._deadline_s - self._loop.time(), 0.0)

    def _choose_status(self, status: ErrorStatus, limit_s: float) -> ErrorStatus:
        """Return an earlier error instead of `status` if a read attempt was too short to find a cause."""
        has_timed_out = not status.reason and status.code is grpc.StatusCode.DEADLINE_EXCEEDED
        if has_timed_out and limit_s < SHORT_ATTEMPT_S and not self._is_write:
            return self._connection_error or status
        was_too_short = status.reason == "DEADLINE_PASSED" or (
            status.reason == "GROUP_UNREACHABLE" and limit_s < SHORT_ATTEMPT_S
        )
        return (self._last_engine_status or status) if was_too_short and not self._is_write else status

    async def _back_off_or_raise(self, status: ErrorStatus, endpoint: Endpoint, failures: int, limit_s: float) -> None:
        """Back off and switch to the next server, or raise the fault if it is permanent or time has run out."""
        self.may_be_logged |= self._is_write and status.may_be_logged
        pause = pause_s(status, failures, len(self._endpoints))
        if status.down_group is None:
            status = self._choose_status(status, limit_s)
        else:
            pause = 0.0
        self._connection_error = status if not status.reason and status.code is grpc.StatusCode.UNAVAILABLE else None
        if status.reason:
            self._last_engine_status = status
        has_no_router = status.reason == "ROUTER_REQUIRED" and len(self._endpoints) == 1
        if may_retry(status, pause, self.left_s()) and not has_no_router:
            self._endpoints.fail_over(endpoint)
            if await self._wait(status, pause):
                return
        status = describe_timeout(status, self._last_engine_status)
        raise fault_of(status, outcome_unknown=self.may_be_logged, attempts=self.count)
