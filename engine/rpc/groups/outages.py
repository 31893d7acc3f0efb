"""Detects that a group is down, so that its requests cost little and reserve no money in other groups.

1. A group is *suspected* after a call has failed, or has hung while no other call got a response. Each replica is then
   probed with a linearizable read. A router starts no cross-group transaction with a suspected group.
2. The group is *down* if no leader responds for `DOWN_AFTER_S`. A request with a short deadline is then rejected at
   once. The clients' attempts have such deadlines, so their calls wait in the clients.
3. A bounded number of other requests may wait. Each is sent once, because the group may only be slow.
4. A leader's first response to a probe or to a write ends both states.

The detector only withholds requests, so a wrong guess cannot change an outcome. It stores nothing, and a restarted
process detects the outage again. For example, Alice's payment into a group that crashed a minute ago gets a fault, and
her own group never hears of it.
"""

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from typing import Final

from engine.pacing.waits import ADAPTIVE_TIMEOUT_S_MAX
from engine.rpc.faults import UNAVAILABLE, CallFailed, Fault, Logged, Reason
from postingengine.common.faults import OUTAGE_RETRY_MS

DOWN_AFTER_S: Final = 1.0
"""This is longer than a usual election. A group that is known to be slow gets more time."""
PROBE_INTERVAL_S: Final = 0.2
SHORT_PROBE_S: Final = 0.5
"""The timeout of the probes that are sent while a replica's long probe is pending, because that probe may be lost."""
SHORT_DEADLINE_S_MAX: Final = 3.0
BLOCKED_GRACE_S: Final = 0.2
"""How long a transfer that an outage blocks still waits, because a healthy group's transaction may decide it too."""
DOWN_GROUP_BASE: Final = 1 << 32
"""A step that an outage blocks is in doubt, and its response has this number plus the group in `position`."""
WAITING_CALLS_MAX: Final = 256
"""The most calls that wait for one group that is down. This is a quarter of a client's read stream."""


class ProbeResult(Enum):
    """The ways in which a probe of one replica can end."""

    LEADS = auto()
    FOLLOWS = auto()
    """The replica responds, but cannot serve a linearizable read."""
    REFUSED = auto()
    """The connection was refused, so the probe was never sent."""
    LOST = auto()


class OutageDetector:
    """One process's view of whether a group is down. Use it only on the event loop."""

    def __init__(
        self,
        group: int,
        list_addresses: Callable[[], Sequence[str]],
        probe: Callable[[str, float], Coroutine[None, None, ProbeResult]],
        adapt_timeout_s: Callable[[float], float],
    ) -> None:
        """`probe` takes an address and a timeout. `adapt_timeout_s` lengthens a timeout if the group is slow."""
        self.group, self._list_addresses, self._probe = group, list_addresses, probe
        self._adapt_timeout_s = adapt_timeout_s
        self.is_enabled = self.is_suspected = self.is_down = False
        self._results: dict[str, ProbeResult] = {}
        self._probes: dict[tuple[str, float], asyncio.Task[None]] = {}
        """The latest probe for each address and timeout."""
        self._timer: asyncio.Handle | None = None
        self._changed, self._waiting_calls = asyncio.Event(), Counter[Hashable]()
        self._variables = contextvars.copy_context()  # A probe must not inherit the trace of a caller.

    @property
    def has_follower(self) -> bool:
        """Whether a replica of the suspected group could serve a read that needs no leader."""
        return ProbeResult.FOLLOWS in self._results.values()

    def suspect(self) -> None:
        """Start probing the group, unless it is already suspected."""
        if self.is_enabled and not self.is_suspected:
            self.is_suspected = True
            self._timer = asyncio.get_running_loop().call_soon(self._send_probes, 0, context=self._variables)

    def end(self) -> None:
        """Stop probing, and wake the waiting calls."""
        self.is_suspected = self.is_down = False
        if self._timer is not None:
            self._timer.cancel()
        while self._probes:
            self._probes.popitem()[1].cancel()
        self._results.clear()
        self._wake_calls()

    def rejects(self, deadline_s: float, call: Hashable = None) -> bool:
        """Return whether a call must fail at once, instead of waiting for the group."""
        if not self.is_down or call in self._waiting_calls:
            return False
        is_short = deadline_s - asyncio.get_running_loop().time() <= SHORT_DEADLINE_S_MAX
        return is_short or len(self._waiting_calls) >= WAITING_CALLS_MAX

    @contextmanager
    def admit(self, deadline_s: float, fault: Fault, call: Hashable = None) -> Iterator[None]:
        """Count a call as waiting, or raise `CallFailed` with `fault`. Blocks with the same `call` count once."""
        if self.rejects(deadline_s, call):
            raise CallFailed(fault)
        call = call or object()
        self._waiting_calls[call] += 1
        try:
            yield
        finally:
            self._waiting_calls[call] -= 1
            if not self._waiting_calls[call]:
                del self._waiting_calls[call]

    async def wait_for_change(self, deadline_s: float) -> bool:
        """Wait until the group goes down or responds again. Return False if the deadline passes first."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                return await self._changed.wait()
        return False

    def build_fault(self, *, is_write: bool = False, may_be_logged: bool = False) -> Fault:
        """Return the fault of a request that needs the group.

        A write has an unknown outcome if a replica hangs, because that replica may hold an earlier attempt.
        """
        is_hung = not self._results or ProbeResult.LOST in self._results.values()
        problem = f"group {self.group} {'does not answer' if is_hung else 'has no leader that can be reached'}"
        advice, logged = "retry when it is back", Logged.NO
        if is_write and (is_hung or may_be_logged):
            advice, logged = "an earlier attempt may have taken effect: retry with the same ids", Logged.UNKNOWN
        fault = Fault(UNAVAILABLE, Reason.GROUP_UNREACHABLE, f"{problem}; {advice}", logged)
        return fault._replace(retry_after_ms=OUTAGE_RETRY_MS, group=self.group)

    def _send_probes(self, round_count: int) -> None:
        # Rounds are counted instead of seconds, because a pause of this process says nothing about the group.
        if not self.is_down and round_count * PROBE_INTERVAL_S >= self._adapt_timeout_s(DOWN_AFTER_S):
            self.is_down = True
            self._wake_calls()
        for address in self._list_addresses():
            for key in (address, ADAPTIVE_TIMEOUT_S_MAX), (address, SHORT_PROBE_S):
                if key not in self._probes or self._probes[key].done():
                    self._probes[key] = asyncio.create_task(self._run_probe(*key))
                    break
        self._timer = asyncio.get_running_loop().call_later(PROBE_INTERVAL_S, self._send_probes, round_count + 1)

    async def _run_probe(self, address: str, timeout_s: float) -> None:
        self._results[address] = result = await self._probe(address, timeout_s)
        if result is ProbeResult.LEADS:
            self.end()

    def _wake_calls(self) -> None:
        self._changed.set()
        self._changed.clear()


def has_blocked_wait_ended(since_s: float, deadline_s: float) -> bool:
    """Return whether a transfer must stop waiting for an open transaction with a group that is down."""
    is_short = deadline_s - since_s <= SHORT_DEADLINE_S_MAX
    return is_short and asyncio.get_running_loop().time() >= since_s + BLOCKED_GRACE_S


def build_blocked_fault(group: int) -> Fault:
    """Return the fault of a transfer whose outcome depends on an open transaction with a group that is down."""
    message = (
        f"this request depends on a transfer that group {group} has not decided yet, and that group is down; retry "
        "with the same ids"
    )
    return Fault(UNAVAILABLE, Reason.GROUP_UNREACHABLE, message, retry_after_ms=OUTAGE_RETRY_MS, group=group)


def is_outage(fault: Fault) -> bool:
    """Return whether a fault says that its group is down, so that only the caller should retry."""
    return fault.reason == Reason.GROUP_UNREACHABLE and fault.retry_after_ms == OUTAGE_RETRY_MS
