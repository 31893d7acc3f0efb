"""Repeats the requests of a command while a bucket is throttled or unavailable.

The bucket's library cannot do this, because it reports no progress, cannot be interrupted, and repeats a conditional
write without checking whether the write has taken effect.
"""

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple

from engine.pacing.backoff import Backoff
from engine.storage.buckets import BucketUnavailable, BucketUnresponsive

LOG: Final = logging.getLogger(__name__)

RETRY_S_MAX: Final = 300.0
"""The time for which one request is repeated."""
FIRST_CONTACT_S_MAX: Final = 10.0
"""The time for which a server that has never responded is tried, because its URL is probably wrong."""
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 5.0
FIRST_REPORT_S: Final = 1.0
REPORT_INTERVAL_S: Final = 10.0


class _RetryScope(NamedTuple):
    timeout_s: float
    has_ended: threading.Event


_SCOPE: Final = ContextVar[_RetryScope | None]("bucket_retry_scope", default=None)


@contextmanager
def limit_retries(timeout_s: float | None = None) -> Iterator[None]:
    """End the retries of the threads that inherit this context when the block exits, so that no exit waits for them.

    A caller that polls passes `timeout_s`, which replaces `RETRY_S_MAX`.
    """
    scope = _RetryScope(RETRY_S_MAX if timeout_s is None else timeout_s, threading.Event())
    with _SCOPE.set(scope):
        try:
            yield
        finally:
            scope.has_ended.set()


class BucketRetries:
    """Repeats the requests to one server. Any thread may call it."""

    def __init__(self, location: str) -> None:
        self._location, self._has_responded = location, False

    def run[T](self, request: Callable[[], T]) -> T:
        """Return the result of a request that is safe to repeat. Raises the request's last error."""
        scope = _SCOPE.get() or _RetryScope(RETRY_S_MAX, threading.Event())
        started_s, report_s, pauses = time.monotonic(), FIRST_REPORT_S, Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        while True:
            try:
                result = request()
            except OSError as error:
                self._has_responded |= not isinstance(error, BucketUnresponsive)
                timeout_s = scope.timeout_s if self._has_responded else min(scope.timeout_s, FIRST_CONTACT_S_MAX)
                elapsed_s = time.monotonic() - started_s
                if not isinstance(error, BucketUnavailable) or elapsed_s >= timeout_s:
                    raise
                if elapsed_s >= report_s:
                    report_s = elapsed_s + REPORT_INTERVAL_S
                    message = "%s is unavailable (%s): retrying for up to %.0f more seconds"
                    LOG.warning(message, self._location, error, timeout_s - elapsed_s)
                if scope.has_ended.wait(pauses.take_s() * random.uniform(0.5, 1)):
                    raise
            else:
                self._has_responded = True
                return result
