"""Handles resharding on an existing group, whose leader logs each cutover attempt's announcement and outcome.

The source group, which gives up accounts to the new group, decides the outcome. It logs each attempt before the other
groups agree to wait for that attempt. It also logs the end of an attempt before it reports that no accounts have moved.
`tests/model/cuts.py` shows why each rule is needed.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from engine.core.formats.log_record import FORMAT_VERSION, ROUTE_RULES
from engine.core.settings_change import (
    AwaitCutover,
    MoveSlots,
    PendingCutover,
    RequireUniqueIds,
    SettingsChange,
    apply_settings_change,
    encode_change,
)
from engine.host.shared_tasks import join_shared_task, start_shared_task
from engine.replication.interface import NotProposed
from engine.rpc.faults import CallFailed, Fault, overloaded
from engine.service.activity import sleep_aligned
from engine.service.background_tasks import EndlessTask
from engine.service.pipeline.cross_group_pause import BASE_CUTOVER_TIMEOUT_S, TIMEOUT_MULTIPLIER_MAX
from engine.service.replica import Replica
from engine.service.resharding.transit_check import require_matching_transits


async def log_cutover_announcement(
    replica: Replica, new_group: int, source: int, identity: str, timeout_s: float
) -> int:
    """Log that accounts are about to move to a new group, and return that record's timestamp, which is the attempt id.

    A group other than the source group first waits for its open cross-group transactions to finish. The source group
    does that later, when it logs the cutover. Raises `CallFailed`. The replica stops if its accounts do not balance.
    """
    pause, is_source = replica.cross_group_pause, source == replica.identity.group
    await replica.applier.run(replica.machine.check_all_balances)
    async with pause.log_lock:
        pause.restart_overdue_timer(timeout_s)
        if replica.identity.config.unique_ids and not replica.settings().unique_ids:
            # If this precedes the first cutover, the journal proves that no id was ever reused, and lookups stay short.
            await replica.pipeline.log_change(encode_change(RequireUniqueIds()), identity)
        if not is_source:
            await pause.pause_and_drain(new_group)
        await replica.pipeline.log_change(encode_change(AwaitCutover(new_group, source=source)), identity)
        pending_cutover = replica.machine.ledger_state.pending_cutover
        if not is_source:
            await pause.pause_and_drain(new_group)  # a transaction whose caller has given up may have been logged first
    if pending_cutover is None or pending_cutover.group != new_group:
        raise CallFailed(
            overloaded(
                f"the move of accounts to group {new_group} has already finished or was canceled; check "
                "`posting-engine groups list`, and retry"
            )
        )
    return pending_cutover.since_ns


async def log_attempt_abandoned(replica: Replica, awaited: PendingCutover, identity: str) -> None:
    """Log that a cutover attempt has ended without moving accounts, unless a newer attempt has been announced since.

    Raises `CallFailed`.
    """
    async with replica.cross_group_pause.log_lock:
        if replica.machine.ledger_state.pending_cutover == awaited:
            change = encode_change(AwaitCutover(awaited.group, is_over=True, source=awaited.source))
            await replica.pipeline.log_change(change, identity, frees=True)
    replica.cross_group_pause.end(awaited.group)


async def end_attempt(replica: Replica, new_group: int, identity: str) -> None:
    """On the source group, end the current cutover attempt so that no delayed request can complete it.

    A normal return guarantees that no accounts have moved to the new group, and that none will without a new
    announcement. Raises `CallFailed` if the cutover is being logged or has happened.
    """
    if replica.cross_group_pause.is_logging_cutover:
        raise CallFailed(overloaded("accounts are moving to a new group; retry shortly"))
    pending_cutover = replica.machine.ledger_state.pending_cutover
    if pending_cutover is not None and pending_cutover.group == new_group:
        await log_attempt_abandoned(replica, pending_cutover, identity)
    if replica.machine.ledger_state.group_has_slots(new_group):
        raise CallFailed(
            overloaded(
                "accounts have moved to another group since this request was made; retry with the current map of "
                "accounts to groups"
            )
        )


async def log_cutover(
    replica: Replica,
    change: MoveSlots,
    identity: str,
    not_before_ns: int = 0,
    attempt_ns: int = 0,
    timeout_s: float = 0.0,
) -> None:
    """Log a cutover in this group, and return after it has been applied.

    `not_before_ns` is the time of the source group's cutover record. This group's clock advances to that time unless it
    is too far ahead. `attempt_ns` is the attempt id that the source group must still be waiting for; 0 matches any
    attempt. `timeout_s` is the driver's timeout for this attempt.

    The work continues if the caller times out, and a retry waits for the same task. Raises `CallFailed` if open
    cross-group transactions do not finish in time, or if the groups' transit accounts differ.
    """
    replica.require_leader()
    settings = replica.settings()
    pause, new_group = replica.cross_group_pause, change.cut.group
    if any(cutover.group == new_group for cutover in settings.cuts):
        pause.end(new_group)
        return _require_same_cutover(replica, change)
    if apply_settings_change(settings, change) is None:
        pause.end(new_group)
        raise CallFailed(overloaded("this group has not yet learned of a group that was added earlier; retry shortly"))
    if change.cut.source != replica.identity.group:
        pause.reported_new_group = new_group
    if pause.cutover_task is None or pause.cutover_task.done():
        pause.cutover_task = start_shared_task(
            _drain_and_log_cutover(replica, change, identity, not_before_ns, attempt_ns, timeout_s)
        )
        pause.cutover_group = new_group
    elif pause.cutover_group != new_group:
        raise CallFailed(overloaded("accounts are moving to a different new group; retry shortly"))
    await join_shared_task(pause.cutover_task)
    return _require_same_cutover(replica, change)


def _require_same_cutover(replica: Replica, change: MoveSlots) -> None:
    """Raise `CallFailed` if this group has already logged a cutover that moved other accounts to the new group.

    This can happen if an earlier leader of the new group requested other slots. The request must fail, because the
    caller would otherwise pass its own list of slots on to the other groups.
    """
    requested = change.cut.slots, change.cut.pinned_accounts
    if any(
        cutover.group == change.cut.group and (cutover.slots, cutover.pinned_accounts) != requested
        for cutover in replica.settings().cuts
    ):
        raise CallFailed(
            overloaded(
                f"group {change.cut.group} has already taken over other accounts than this request names; check "
                "`posting-engine groups list`"
            )
        )


async def _drain_and_log_cutover(
    replica: Replica, change: MoveSlots, identity: str, not_before_ns: int, attempt_ns: int, timeout_s: float
) -> None:
    """Wait for open cross-group transactions to finish, then log the cutover record."""
    pause, new_group = replica.cross_group_pause, change.cut.group
    async with pause.log_lock:
        if change.cut.source == replica.identity.group:
            _require_attempt(replica, new_group, attempt_ns)
        await pause.pause_and_drain(new_group)
        try:
            if change.cut.source == replica.identity.group:
                timeout_s = min(max(timeout_s, BASE_CUTOVER_TIMEOUT_S), TIMEOUT_MULTIPLIER_MAX * BASE_CUTOVER_TIMEOUT_S)
                await require_matching_transits(replica, timeout_s)
                _require_attempt(replica, new_group, attempt_ns)  # Another leader may have ended it meanwhile.
            if not_before_ns > replica.now_ns():
                await replica.pipeline.advance_time(not_before_ns)
            version = ROUTE_RULES if change.cut.pinned_accounts else FORMAT_VERSION
            await replica.pipeline.replace_placement(encode_change(change), identity, version)
        finally:
            pause.resume()
    if apply_settings_change(replica.settings(), change) is not None:
        raise CallFailed(
            overloaded(
                "accounts cannot move to the new group yet, because a cross-group transaction has just started or an "
                "account was just split; retry"
            )
        )
    pause.end(new_group, is_cutover=True)
    # The new group copies from a follower, so the barrier sends followers the commit index immediately.
    with suppress(NotProposed):
        replica.log.barrier(lambda _: None)


def _require_attempt(replica: Replica, new_group: int, attempt_ns: int) -> None:
    """Raise `CallFailed` unless the source group is still waiting for this cutover attempt."""
    pending_cutover = replica.machine.ledger_state.pending_cutover
    if pending_cutover is None or pending_cutover.group != new_group or attempt_ns not in (0, pending_cutover.since_ns):
        raise CallFailed(
            overloaded(
                "this attempt to move accounts to a new group has ended; the new group must start another attempt"
            )
        )


LOG: Final = logging.getLogger(__name__)
POLL_INTERVAL_S: Final = 0.05
IDLE_POLL_INTERVAL_S: Final = 0.5
"""The interval while no cutover is announced. It is well below the time after which a cutover becomes overdue."""

QuerySourceGroup = Callable[[int, SettingsChange], Awaitable[Fault | None]]
"""A function that asks the source group's leader to end a cutover attempt, using this group's placement epoch.

Returns None if the leader confirms that no accounts have moved, and the fault otherwise.
"""


class StalledCutoverMonitor(EndlessTask):
    """Ends cutover attempts that have stalled, for example because the new group's leader crashed.

    If this replica leads and an announced cutover is overdue, the monitor asks the source group to end the attempt.
    """

    def __init__(self, replica: Replica, query_source: QuerySourceGroup) -> None:
        super().__init__(self._run, "checking for stalled cutovers")
        self._replica, self._query_source = replica, query_source

    async def _run(self) -> None:
        pause = self._replica.cross_group_pause
        while True:
            is_announced = self._replica.machine.ledger_state.pending_cutover is not None
            await sleep_aligned(POLL_INTERVAL_S if is_announced else IDLE_POLL_INTERVAL_S)
            if self._replica.is_leader and (overdue_attempt := pause.overdue_attempt()) is not None:
                await self.resolve_attempt(overdue_attempt)

    async def resolve_attempt(self, awaited: PendingCutover) -> None:
        """End this group's wait for a cutover if the source group confirms that no accounts have moved."""
        fault = None
        if awaited.source != self._replica.identity.group:
            fault = await self._query_source(
                awaited.source, AwaitCutover(awaited.group, is_over=True, source=awaited.source)
            )
        if fault is None:
            try:
                await log_attempt_abandoned(self._replica, awaited, f"group {self._replica.identity.group}")
            except CallFailed as error:
                LOG.info("could not end the cutover attempt of group %d: %s", awaited.group, error)
