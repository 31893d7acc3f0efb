"""Handles the reservations whose deadline in this group's time differs from their coordinator's deadline.

If this group's deadline comes first, `DeadlineSuspender` suspends it (`engine.core.cross_group.suspended_deadlines`).
If the coordinator's deadline may come first, only a query can find the expiry, and `PollRotation` schedules those.
"""

import asyncio
import logging
from collections.abc import Iterable
from itertools import islice
from typing import Final

import numpy as np

from engine.core.caller_names import RECOVERY_CALLER_PREFIX
from engine.core.cross_group.suspended_deadlines import SuspendDeadlines
from engine.core.formats.log_record import FAR_TIME_RULES
from engine.core.settings_change import encode_change
from engine.formatting import NS_PER_S
from engine.rpc.faults import CallFailed
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import REFERENCE_COLUMNS, OpenReferences, find_unpredictable

LOG: Final = logging.getLogger(__name__)

APART_DELAY_NS: Final = NS_PER_S
"""How long a reservation must be overdue before its deadline is suspended, if the coordinator's time is apart."""
SHARED_DELAY_NS: Final = 5 * NS_PER_S
"""The same delay if the groups share their time. The coordinator is then probably just slow to log its expiries."""
SUSPENDED_IDS_MAX: Final = 1 << 14
"""Maximum number of reservations in one log record. The next scan reports the others again."""
LOGGING_TIMEOUT_S: Final = 5.0
POLL_PAGE_INTERVAL_S: Final = 0.5
POLL_CYCLE_S_MIN: Final = 2.0
"""The shortest interval between two queries about one reservation."""
POLLED_RESERVATIONS_MAX: Final = 256
"""Maximum number of reservations that are queried per `POLL_PAGE_INTERVAL_S`."""


class DeadlineSuspender:
    """Logs that overdue reservations are still open in their coordinators. Use it only on the event loop."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._ids, self._due_ns = set[bytes](), 0
        self._logging: asyncio.Task[None] | None = None

    def record_open(self, coordinator: int, ids: Iterable[bytes], deadline_ns: int, queried_ns: int) -> None:
        """Record that a coordinator reported reservations as open, in response to a query from the time `queried_ns`.

        `deadline_ns` is their earliest deadline in this group.
        """
        is_apart = coordinator in self._replica.clock.apart_groups
        due_ns = queried_ns - (APART_DELAY_NS if is_apart else SHARED_DELAY_NS)
        if deadline_ns > due_ns:
            return
        self._due_ns = min(self._due_ns, due_ns) if self._ids else due_ns
        self._ids.update(islice(ids, SUSPENDED_IDS_MAX - len(self._ids)))
        if self._ids and (self._logging is None or self._logging.done()):
            self._logging = asyncio.create_task(self._log_changes(), name="suspend deadlines")

    async def _log_changes(self) -> None:
        replica = self._replica
        while self._ids:
            change, self._ids = SuspendDeadlines(b"".join(sorted(self._ids)), self._due_ns), set()
            if not replica.is_leader:
                return
            identity = f"{RECOVERY_CALLER_PREFIX}{replica.identity.group}"
            try:
                async with asyncio.timeout(LOGGING_TIMEOUT_S):
                    await replica.pipeline.log_change(
                        encode_change(change), identity, frees=True, version=FAR_TIME_RULES
                    )
            except (CallFailed, TimeoutError) as error:
                LOG.info("suspending the deadlines of open reservations failed, and will be repeated: %r", error)


class PollRotation:
    """Selects, page by page, the reservations that may have expired before this group's deadline.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._next_row, self._next_page_s, self._next_cycle_s = 0, 0.0, 0.0
        self._apart_until_ns: dict[int, int] = {}
        """When each other group's time was last seen to be apart. Deadlines still differ after the times have met."""

    async def select_page(self) -> OpenReferences:
        """Return the reservations to query now, in journal order."""
        replica, now_s, now_ns = self._replica, asyncio.get_running_loop().time(), self._replica.now_ns()
        if now_s < self._next_page_s or not replica.machine.ledger_state.open_reservation_count:
            return np.empty((0, REFERENCE_COLUMNS), np.int64)
        if not self._next_row:
            self._next_cycle_s = now_s + POLL_CYCLE_S_MIN
        self._apart_until_ns |= dict.fromkeys(replica.clock.apart_groups, now_ns)
        references, self._next_row = await replica.applier.run(
            lambda: find_unpredictable(
                replica.machine.ledger_state, self._next_row, POLLED_RESERVATIONS_MAX, now_ns, self._apart_until_ns
            )
        )
        self._next_page_s = max(now_s + POLL_PAGE_INTERVAL_S, 0.0 if self._next_row else self._next_cycle_s)
        return references
