"""Drives the resharding cutover from the new group's leader, and then notifies the other groups.

These are steps 2 to 7 in `engine.service.resharding`. The log of the source group, which gives up the accounts, decides
the outcome. Nothing has moved until the cutover record is in that log, and from then on the new group owns the
accounts, regardless of crashes. Any later leader of the new group can safely repeat every other step.
"""

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from engine.config import group_config, parse_share
from engine.core.settings import Settings, SlotCutover
from engine.core.settings_change import AwaitCutover, MoveSlots, SettingsChange
from engine.pacing.backoff import Backoff
from engine.rpc.faults import CallFailed, Fault
from engine.service.pipeline.cross_group_pause import BASE_CUTOVER_TIMEOUT_S
from engine.service.replica import Replica
from engine.service.resharding.cutover_plan import plan_cutover
from engine.service.resharding.journal_copy import JournalCopier
from engine.service.resharding.transit_check import TRANSIT_FIELD

LOG: Final = logging.getLogger(__name__)
POLL_INTERVAL_S: Final = 0.01
NOTIFY_RETRY_INTERVAL_S: Final = 0.05
FOLLOWER_POLL_INTERVAL_S: Final = 0.2
"""Polling interval of a follower, which notifies other groups of the cutover only if it becomes leader."""
RETRY_BACKOFF_RANGE_S: Final = (1.0, 30.0)
"""Initial and maximum backoff after a failed cutover attempt."""
RETRY_JITTER_RANGE: Final = (0.75, 1.0)
"""Range of the random factor on each backoff, without which two new groups would block each other at every retry."""

COPY_LAG_RECORDS_MAX: Final = 1 << 8
"""Largest lag, in log records, at which a new group may start a cutover.

The lag is how far the new group's journal copy is behind the source group. The margin covers records that arrive while
earlier ones are being saved and sent.
"""
BACKGROUND_TIMEOUT_S: Final = 20.0
"""Timeout for cutover requests that do not block client traffic."""
PROBE_LATENCY_MULTIPLIER: Final = 10
"""Timeout for cutover requests that block client traffic, as a multiple of the slowest group's probe latency.

The timeout is at least `BASE_CUTOVER_TIMEOUT_S`.
"""
TIMEOUT_FLOOR_S_MAX: Final = 8.0
"""Cap on the minimum timeout for cutover requests.

That minimum doubles after each cutover attempt in which all groups responded to the latency probe.
"""

SendChange = Callable[[int, SettingsChange, float], Awaitable[Fault | None]]
"""Sends a settings change to a group's leader with a timeout in seconds. Returns the fault, or None on success."""
FetchSourceIndex = Callable[[], Awaitable[int]]
"""Fetches the latest log index from the source group's leader. Raises `CallFailed`."""


class CutoverDriver:
    """Runs the cutover protocol for a new group.

    Every replica has a driver, but only the leader's driver sends requests.
    """

    def __init__(
        self,
        replica: Replica,
        source: int,
        copier: JournalCopier | None,
        send_change: SendChange,
        fetch_source_index: FetchSourceIndex | None = None,
    ) -> None:
        """Prepare to take accounts from the group `source`.

        If `copier` is None, the cutover has already happened and only the other groups remain to be notified. If
        `fetch_source_index` is None, the driver trusts the copier's own estimate of its lag.
        """
        self._replica, self._source, self._copier, self._send_change = replica, source, copier, send_change
        self._fetch_source_index = fetch_source_index
        self._timeout_floor = Backoff(BASE_CUTOVER_TIMEOUT_S, TIMEOUT_FLOOR_S_MAX)
        self._transit_problem = ""
        """The difference between transit accounts that an attempt has found last."""
        self._task: asyncio.Task[None] | None = None
        self._notify_task: asyncio.Task[bool] | None = None

    def start(self) -> None:
        """Start the background task that waits for the journal copy to catch up, and then drives the cutover."""
        self._task = asyncio.create_task(self._run(), name="cut")

    async def stop(self) -> None:
        """Cancel the driver's tasks and wait for them to exit."""
        tasks = [task for task in (self._task, self._notify_task) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _run(self) -> None:
        now_s, backoff, next_attempt_s = asyncio.get_running_loop().time, Backoff(*RETRY_BACKOFF_RANGE_S), 0.0
        jitter = random.Random(self._replica.identity.group)
        while self._copier is not None and not self._copier.is_done:
            if self._replica.leads_log and self._copier.is_caught_up and now_s() >= next_attempt_s:
                self._copier.is_urgent = await self._attempt_cutover()
                # the copy will soon reach the cutover; another attempt would pause clients
                if self._copier.is_urgent:
                    backoff.next_s = RETRY_BACKOFF_RANGE_S[1]
                next_attempt_s = now_s() + backoff.take_s() * jitter.uniform(*RETRY_JITTER_RANGE)
            await asyncio.sleep(POLL_INTERVAL_S)
        self._replica.cutover_error = ""
        while not await self._notify_if_leader():
            await asyncio.sleep(NOTIFY_RETRY_INTERVAL_S if self._replica.is_leader else FOLLOWER_POLL_INTERVAL_S)

    async def _attempt_cutover(self) -> bool:
        """Make one cutover attempt. Return whether the source group confirmed that it logged the cutover."""
        settings = self._replica.machine.ledger_state.settings
        if settings is None:
            return False
        group = self._replica.identity.group
        other_groups = sorted({slot_range.group for slot_range in settings.slots} - {self._source})
        announcement, attempt_over = (
            AwaitCutover(group, is_over=is_over, source=self._source) for is_over in (False, True)
        )
        now_s, probe_latency_s = asyncio.get_running_loop().time, math.inf
        for _ in range(2):  # Probe twice, so that one brief outage does not lengthen the clients' pause.
            started_s = now_s()
            # "The attempt is over" doubles as a latency probe, because it pauses no client traffic.
            if fault := await self._send_to_groups((self._source, *other_groups), attempt_over, BACKGROUND_TIMEOUT_S):
                LOG.warning("group %d cannot take over its accounts yet: %s", group, fault.message)
                return False
            probe_latency_s = min(probe_latency_s, now_s() - started_s)
        timeout_s = max(self._timeout_floor.take_s(), PROBE_LATENCY_MULTIPLIER * probe_latency_s)
        if not await self._wait_for_catch_up(timeout_s / 4):
            return False
        # Plan as late as possible, because the source group rejects the plan if an account of its slots is split first.
        if (cutover := await self._replica.applier.run(self._plan_cutover)) is None or not cutover.slots:
            return False
        fault = (
            # The source group goes first, or it could report to the others that no attempt is in progress.
            await self._send_change(self._source, announcement, timeout_s)
            or await self._send_to_groups(other_groups, announcement, timeout_s)
            or await self._send_change(self._source, MoveSlots(cutover), timeout_s)
        )
        if fault is None:
            self._notify_task = asyncio.create_task(
                self._notify_other_groups(settings, cutover), name="announce cutover"
            )
            return True
        LOG.warning("group %d cannot take over its accounts yet: %s", group, fault.message)
        if fault.field == TRANSIT_FIELD:
            if fault.message == self._transit_problem:
                self._replica.cutover_error = fault.message
            self._transit_problem = fault.message
        # Without this confirmation the source group may still log the cutover, so the others must query it later.
        if await self._send_change(self._source, attempt_over, timeout_s) is None:
            await self._send_to_groups(other_groups, attempt_over, timeout_s)
        return False

    async def _send_to_groups(self, groups: Iterable[int], change: SettingsChange, timeout_s: float) -> Fault | None:
        """Send a settings change to several groups concurrently. Return the first fault, or None if all succeeded."""
        faults = await asyncio.gather(*(self._send_change(group, change, timeout_s) for group in groups))
        return next(filter(None, faults), None)

    async def _wait_for_catch_up(self, timeout_s: float) -> bool:
        """Wait until the new group's journal copy is close to the source leader's log. Return False on a timeout or
        failure.

        The replica that serves the copy may lag far behind its leader. After a cutover, clients of the moved accounts
        would have to wait until all of that lag was copied.
        """
        try:
            source_index = 0 if self._fetch_source_index is None else await self._fetch_source_index()
            async with asyncio.timeout(timeout_s):
                while source_index - self._replica.machine.applied_index > COPY_LAG_RECORDS_MAX:
                    await asyncio.sleep(POLL_INTERVAL_S)
        except (CallFailed, TimeoutError) as error:
            LOG.info("postponing the cutover because the copy may lag far behind group %d: %r", self._source, error)
            return False
        return True

    def _plan_cutover(self) -> SlotCutover | None:
        """On the apply thread, choose the slots to move. Return None if the copy is not at the source group's state."""
        identity, ledger_state = self._replica.identity, self._replica.machine.ledger_state
        share = parse_share(group_config(identity.config, identity.group).share)
        return plan_cutover(ledger_state, identity.group, share) if ledger_state.group == self._source else None

    async def _notify_if_leader(self) -> bool:
        """Notify the other groups of this group's cutover, if this replica is the leader.

        Returns True if all groups have confirmed or there is no cutover to report. A follower returns False.
        """
        settings = self._replica.machine.ledger_state.settings
        cutover = None if settings is None else find_own_cutover(settings, self._replica.identity.group)
        if settings is None or cutover is None:
            return True
        if not self._replica.is_leader:
            return False
        return await self._notify_other_groups(settings, cutover)

    async def _notify_other_groups(self, settings: Settings, cutover: SlotCutover) -> bool:
        """Send the cutover to every group except the source group and the new group.

        Return whether all confirmed it.
        """
        groups = {slot_range.group for slot_range in settings.slots} - {self._source, cutover.group}
        return await self._send_to_groups(sorted(groups), MoveSlots(cutover), BACKGROUND_TIMEOUT_S) is None


def find_own_cutover(settings: Settings, group: int) -> SlotCutover | None:
    """Return the cutover that created `group`, or None if the group has existed since the cluster was created."""
    return next((cutover for cutover in settings.cuts if cutover.group == group), None)
