"""Per-caller limits, which keep one caller's retry storm from raising the latency of other callers.

Callers are identified by their authenticated names. A request over a limit is rejected before it is parsed, and the
fault says when to retry.
"""

import time
from collections.abc import Callable, Iterator
from math import ceil
from typing import Final, NamedTuple

from prometheus_client.metrics_core import CounterMetricFamily, Metric

from engine.access.authorization import AccessControl
from engine.access.owner_directory import OwnerDirectory
from engine.config import LimitsConfig
from engine.core.formats.records import RECORD_BYTES
from engine.core.roles import Policy
from engine.process.metrics import PREFIX, counter, gauge
from engine.rpc.faults import PUSHBACK_OVERLOADED_MS, RESOURCE_EXHAUSTED, CallFailed, Fault, Reason

TRACKED_CALLERS_MAX: Final = 4096
"""Size at which the table of usage per caller is pruned. Pruning drops the callers that have no calls in flight."""

RETRY_DELAY_STEPS: Final = 5
"""Number of distinct retry delays, so that callers that were rejected together do not retry together."""


class _CallerUsage:
    """One caller's calls and bytes in flight, and its token bucket for transfers."""

    __slots__ = ("allowance", "at_s", "calls", "request_bytes")

    def __init__(self, tokens: float, refilled_at_s: float) -> None:
        self.calls = self.request_bytes = 0
        self.allowance, self.at_s = tokens, refilled_at_s
        """The tokens left in the caller's rate limit bucket, one per transfer, and the monotonic time of that count."""


class CallerLimits:
    """Limits each caller's calls in flight, request bytes in flight and transfers per second."""

    def __init__(self, limits: LimitsConfig, now_s: Callable[[], float] = time.monotonic) -> None:
        self._calls_max, self._bytes_max = limits.caller_calls_max, limits.caller_queue_bytes_max
        self._transfers_per_s_max, self._now_s = limits.caller_transfers_per_s_max, now_s
        self._usage_by_caller: dict[str, _CallerUsage] = {}
        self.refused = 0
        """Number of calls and batches rejected so far."""

    def enter(self, name: str, request_bytes: int) -> None:
        """Admit a request and count it as in flight. Raises `CallFailed` (RESOURCE_EXHAUSTED) if it exceeds a limit."""
        usage = self._usage_by_caller.get(name) or self._track_caller(name)
        if usage.calls >= self._calls_max:
            self._refuse(f"{name} has {usage.calls} calls in flight on this server and has reached its limit")
        if usage.calls and usage.request_bytes + request_bytes > self._bytes_max:
            mebibytes = usage.request_bytes >> 20
            self._refuse(f"{name} has {mebibytes} MiB of requests in flight on this server and has reached its limit")
        self._take_tokens(usage, name, max(1, request_bytes // RECORD_BYTES))
        usage.calls += 1
        usage.request_bytes += request_bytes

    def charge(self, name: str, transfers: int) -> None:
        """Take the transfers of an admitted request from its caller's token bucket, which may go into debt."""
        self._usage_by_caller[name].allowance -= transfers

    def leave(self, name: str, request_bytes: int) -> None:
        """Stop counting a finished request against its caller's limits on calls and bytes in flight."""
        usage = self._usage_by_caller[name]
        usage.calls -= 1
        usage.request_bytes -= request_bytes

    def _track_caller(self, name: str) -> _CallerUsage:
        if len(self._usage_by_caller) >= TRACKED_CALLERS_MAX:
            self._usage_by_caller = {caller: usage for caller, usage in self._usage_by_caller.items() if usage.calls}
        usage = self._usage_by_caller[name] = _CallerUsage(self._transfers_per_s_max, self._now_s())
        return usage

    def _take_tokens(self, usage: _CallerUsage, name: str, transfers: int) -> None:
        """Take transfers from the caller's token bucket, or raise `CallFailed` if the bucket is empty.

        The bucket holds the transfers of one second. A larger batch is admitted and leaves the bucket in debt.
        """
        now_s = self._now_s()
        usage.allowance = min(
            self._transfers_per_s_max, usage.allowance + (now_s - usage.at_s) * self._transfers_per_s_max
        )
        usage.at_s = now_s
        if usage.allowance <= 0:
            wait_ms = ceil((1 - usage.allowance) * 1000 / self._transfers_per_s_max)
            self._refuse(f"{name} exceeds its limit of {self._transfers_per_s_max} transfers per second", wait_ms)
        self.charge(name, transfers)

    def _refuse(self, problem: str, wait_ms: int = 0) -> None:
        wait_ms = wait_ms or PUSHBACK_OVERLOADED_MS * (1 + self.refused % RETRY_DELAY_STEPS)
        self.refused += 1
        message = f"{problem}: retry in {wait_ms} ms"
        raise CallFailed(Fault(RESOURCE_EXHAUSTED, Reason.OVERLOADED, message, retry_after_ms=wait_ms))


# The roles and limits that a server applies to authenticated callers, and their metrics.

_DENIED_HELP: Final = "Calls and batches whose caller was missing a role, by role and policy."
_ENFORCED_HELP: Final = "1 if the policy of roles is `enforced`, and otherwise 0. Only a router with TLS reports it."
_REFUSED_HELP: Final = "Calls and batches rejected because their caller exceeded a per-caller limit."


class CallerRules(NamedTuple):
    """The access control and the per-caller limits of one server."""

    access: AccessControl
    limits: CallerLimits
    owners: OwnerDirectory | None = None
    """The owners of accounts, which only a router can look up. Without them, a grant for an owner allows nothing."""

    def metrics(self) -> Iterator[Metric]:
        """Yield the counters of calls that were denied for a missing role or rejected by a limit."""
        denied_metric = CounterMetricFamily(PREFIX + "denied", _DENIED_HELP, labels=("role", "policy"))
        for labels, count in self.access.denied.items():
            denied_metric.add_metric(labels, count)
        yield denied_metric
        yield counter("refused_by_share", _REFUSED_HELP, self.limits.refused)

    def policy_metrics(self) -> Iterator[Metric]:
        """Yield whether roles are enforced, after they have been loaded."""
        if self.access.has_roles:
            yield gauge("roles_enforced", _ENFORCED_HELP, int(self.access.policy is Policy.ENFORCED))
