"""Keeps what a leader has heard from the consumers of subscriptions, and how long their events have waited."""

import asyncio
import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import numpy as np

from engine.core.formats.records import TIMESTAMP
from engine.core.settings_change import PRIVATE_SUFFIX, SUBSCRIPTIONS_MAX, SubscriptionCursor, find_cursor_index
from engine.exit_codes import EngineStopped
from engine.service.replica_core import ReplicaCore
from postingengine.v1.admin_service_pb2 import Consumer
from postingengine.v1.event_pb2 import ConsumerReport

CONNECTED_S: Final = 10.0
"""Time for which a consumer counts as connected after a report."""
READ_TIMEOUT_S: Final = 0.2
"""The longest wait for the apply thread, because routers need the replica's description at once."""
CACHED_TIMES_MAX: Final = 4096


@dataclass(slots=True)
class _Entry:
    """One subscription's consumer. Its times are event loop times."""

    lease_until_s: float = -math.inf
    report_until_s: float = -math.inf
    instance: bytes = b""
    """The instance that has sent `report`."""
    report: ConsumerReport | None = None

    @property
    def is_connected(self) -> bool:
        return max(self.lease_until_s, self.report_until_s) > _now_s()


class ConsumerBoard:
    """The consumers that have called since this replica's last change of role. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore) -> None:
        self._replica, self._entries, self._cleared_s = replica, dict[str, _Entry](), math.inf
        self._times_ns = dict[int, int]()
        """The journal times of the rows at which cursors have pointed, by position."""

    def clear(self) -> None:
        """Forget all consumers, because they call only the leader."""
        self._entries, self._cleared_s = {}, _now_s()

    @property
    def is_complete(self) -> bool:
        """Whether the consumers call this replica, and each running consumer has had the time to do so."""
        settings = self._replica.machine.ledger_state.settings
        is_first = settings is not None and self._replica.identity.group == min(part.group for part in settings.slots)
        return is_first and self._replica.is_leader and _now_s() >= self._cleared_s + CONNECTED_S

    def note_lease(self, name: str, until_s: float) -> None:
        """Record the end of a subscription's lease."""
        self._get_entry(name).lease_until_s = until_s

    def note_report(self, name: str, instance: bytes, report: ConsumerReport) -> None:
        """Record a consumer's report.

        An instance that stands by always reports a problem. It must not replace the report of the active instance.
        """
        entry = self._get_entry(name)
        has_other = entry.instance != instance and entry.report_until_s > _now_s()
        if not has_other or (entry.report is not None and entry.report.problem and not report.problem):
            entry.instance, entry.report, entry.report_until_s = instance, report, _now_s() + CONNECTED_S

    def forget(self, name: str) -> None:
        """Remove the consumer of a deleted subscription."""
        self._entries.pop(name, None)

    def list_consumers(self, listed_names: Collection[str], private_suffix: str | None) -> list[Consumer]:
        """Return the consumers of the listed subscriptions, and the reporting consumers that have no cursor yet."""
        return [
            Consumer(
                subscription=name,
                is_connected=entry.is_connected,
                problem=entry.report.problem if entry.report else None,
                dead_letters=entry.report.dead_letters if entry.report else None,
            )
            for name, entry in self._entries.items()
            if name in listed_names
            or (
                entry.report_until_s > _now_s()
                and not self._has_cursor(name)
                and (not PRIVATE_SUFFIX.search(name) or name.endswith(private_suffix or ""))
            )
        ]

    async def measure_waits(self, cursors: Iterable[SubscriptionCursor]) -> dict[str, int]:
        """Return the age in milliseconds of each subscription's first unprocessed row. An unknown age is left out."""
        machine, lagging, waits_ms = self._replica.machine, list[SubscriptionCursor](), dict[str, int]()
        for cursor in cursors:
            if cursor.position < machine.ledger_state.next_position:
                lagging.append(cursor)
            else:
                waits_ms[cursor.subscription] = 0
        if len(self._times_ns) > CACHED_TIMES_MAX:
            self._times_ns = {}
        if positions := {cursor.position for cursor in lagging} - self._times_ns.keys():
            with suppress(TimeoutError, EngineStopped):
                async with asyncio.timeout(READ_TIMEOUT_S):
                    times_ns = await self._replica.applier.run(lambda: self._read_times(positions), is_short=True)
                self._times_ns |= times_ns
        for cursor in lagging:
            # A row in cold storage is not fetched. It is old enough for the time of the previous row to serve.
            if time_ns := self._times_ns.get(cursor.position, 0) or cursor.before_ns * (
                cursor.position in self._times_ns
            ):
                waits_ms[cursor.subscription] = max(0, self._replica.now_ns() - time_ns) // 1_000_000
        return waits_ms

    def _read_times(self, positions: Collection[int]) -> dict[int, int]:
        """Return the journal time of each row, or 0 for a row in cold storage. Runs on the apply thread."""
        machine = self._replica.machine
        hot = sorted(position for position in positions if position >= machine.store.cold.hot_start.position)
        times_ns = machine.loader.stored_rows_at(np.array(hot, np.uint64)).rows[:, TIMESTAMP].tolist()
        return dict.fromkeys(positions, 0) | dict(zip(hot, times_ns, strict=True))

    def _has_cursor(self, name: str) -> bool:
        return find_cursor_index(self._replica.machine.ledger_state.cursors, name) is not None

    def _get_entry(self, name: str) -> _Entry:
        """Return a subscription's entry. Of the entries without a cursor, only the latest are kept."""
        if name not in self._entries:
            without_cursor = [other for other in self._entries if not self._has_cursor(other)]
            for other in without_cursor[:-SUBSCRIPTIONS_MAX]:
                del self._entries[other]
        return self._entries.setdefault(name, _Entry())


def _now_s() -> float:
    return asyncio.get_running_loop().time()
