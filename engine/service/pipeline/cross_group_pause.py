"""Briefly pauses new cross-group transactions, so that a cutover can move accounts while none is open.

The announcement of a cutover is in the group's log, so it binds every future leader. The group starts no transaction
with the source group until it logs the cutover or the source group confirms that the attempt is over. The state that
the leader keeps in memory only speeds this up. See `engine.service.resharding` for the protocol.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

import numpy as np

from engine.config import ClusterConfig
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import RecordKind, read_record_kind
from engine.core.formats.records import CREDIT, DEBIT
from engine.core.settings import Settings
from engine.core.settings_change import MoveSlots, PendingCutover, decode_change
from engine.host.eager_tasks import enter_task
from engine.rpc.faults import CallFailed, Reason, overloaded, stale_placement, unavailable
from engine.service.applying.applier import Applier
from engine.service.pipeline.steps import Runs, Steps
from engine.service.pipeline.write import AnyWrite, MustWait
from engine.storage.apply.state_machine import StateMachine

PAUSE_S_MAX: Final = 3.0
"""Default limit on how long new cross-group transactions are paused for a resharding cutover.

After this time the cutover is presumed to have failed. Transactions then resume, except those with the source group,
which is queried for the outcome (`CrossGroupPause.overdue_attempt`).
"""
DRAIN_S_MAX: Final = 0.7
"""Timeout for open transactions to finish before a cutover.

They normally take milliseconds. If a group is unavailable, the attempt fails and is retried later.
"""
BASE_CUTOVER_TIMEOUT_S: Final = 2.0
"""The cutover driver's timeout when all groups respond quickly.

If the driver uses a longer timeout, `PAUSE_S_MAX` and `DRAIN_S_MAX` grow by the same factor.
"""
TIMEOUT_MULTIPLIER_MAX: Final = 50.0
"""Largest factor by which a cutover can extend the pause of cross-group transactions and the wait for open ones."""
DRAIN_POLL_INTERVAL_S: Final = 0.005
ACCOUNTS_WAIT_S_MAX: Final = 0.5
"""How long a new group's leader holds a request for accounts that it has not finished copying."""
SETTINGS_FREEZE_S: Final = 10.0
"""How long settings changes are refused after a cutover, because their sender may not know of the new group yet."""
_ABOUT_TO_MOVE_MESSAGE: Final = "some accounts are about to move to another group; retry"
_MOVED_MESSAGE: Final = "some accounts have moved to another group; retry with the current map of accounts to groups"
_NEW_GROUP_UNKNOWN_FAULT: Final = unavailable(
    Reason.NOT_READY, "this group has not yet learned which accounts the new group owns; retry now"
)


class CrossGroupPause:
    """Holds back new cross-group transactions on a leader during a cutover. Use it only on the event loop."""

    def __init__(
        self, machine: StateMachine, applier: Applier, config: ClusterConfig, admitted: Collection[AnyWrite]
    ) -> None:
        """Start unpaused. `config` may list new groups that own no accounts yet. `admitted` is `Pipeline.admitted`."""
        self.update_groups(config)
        self._machine, self._applier, self._admitted = machine, applier, admitted
        self._paused_until_s = self._settings_frozen_until_s = self._overdue_at_s = 0.0
        self._timeout_multiplier = 1.0
        self._oldest_open_position: int | None = None
        """Journal position of the oldest open cross-group transaction when the wait for open transactions last timed
        out.
        """
        self._paused_for_group: int | None = None
        """The new group whose cutover caused the latest pause of cross-group transactions."""
        self.cutover_task: asyncio.Task[None] | None = None
        """The task that is logging a cutover, if any."""
        self.cutover_group: int | None = None
        """The new group whose cutover `cutover_task` is logging."""
        self.reported_new_group: int | None = None
        """The latest new group that was reported to have taken over accounts from a group other than this one."""
        self.log_lock = asyncio.Lock()
        """Serializes the logging of cutover records, because each record depends on the previous one."""
        self._resumed, self._accounts_arrived = asyncio.Event(), asyncio.Event()

    def update_groups(self, config: ClusterConfig) -> None:
        """Adopt the list of groups from a reloaded cluster.yml."""
        self._sources = {group_config.group: group_config.splits for group_config in config.groups}
        self._groups, self._groups_without_slots = (
            frozenset(group_config.group for group_config in config.groups),
            frozenset[int](),
        )
        self._settings: Settings | None = None

    async def require_no_recent_cutover(self, now_ns: int) -> None:
        """Raise `CallFailed` if a cutover is so recent that a settings change might miss the new group.

        `now_ns` is the group's current time.
        """
        is_settling = self.is_logging_cutover or asyncio.get_running_loop().time() < self._settings_frozen_until_s
        if is_settling or await self._applier.run(
            partial(self._has_cutover_since, now_ns - int(SETTINGS_FREEZE_S * 10**9))
        ):
            raise CallFailed(overloaded("a group has just been added and must receive this change too; retry in 10 s"))

    def _has_cutover_since(self, since_ns: int) -> bool:
        """Return whether any leader logged a cutover after `since_ns`. Runs on the apply thread."""
        settings, journal = self._machine.ledger_state.settings, self._machine.store.journal
        for position in reversed(() if settings is None else settings.changes):
            block = journal.block_at(position)
            if block is None or block.header.timestamp_ns <= since_ns:
                return False
            if read_record_kind(block.preamble) == RecordKind.CHANGE and isinstance(
                decode_change(block.extra), MoveSlots
            ):
                return True
        return False

    @property
    def is_active(self) -> bool:
        """Whether some or all new cross-group transactions are currently held back."""
        return self._paused_until_s > 0 or self._machine.ledger_state.pending_cutover is not None

    async def wait_until_resumed(self, write: AnyWrite) -> None:
        """Hold a write during a pause, unless that would delay steps on which other groups depend.

        Raises `MustWait` for a caller that never waits.
        """
        if write.can_be_paused and write.caller.epoch is not None and self._paused_until_s:
            if write.caller.never_waits:
                raise MustWait
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(self._paused_until_s, write.deadline_s)):
                    await self._resumed.wait()

    def require_allowed(self, write: Steps | Runs) -> None:
        """Raise `CallFailed` or `MustWait` if resharding forbids some steps or runs.

        A pause does not affect steps that start no transaction, or that come from a recovery worker.
        """
        if (settings := self._machine.ledger_state.settings) is not None:
            self._require_current_placement(write, settings)
        if write.caller.epoch is None or write.frees or not self.is_active:
            return
        if asyncio.get_running_loop().time() >= self._paused_until_s and not self.log_lock.locked():
            self.resume()
        if self._paused_until_s or self._may_use_old_placement(write, write.caller.epoch):
            raise CallFailed(stale_placement(_ABOUT_TO_MOVE_MESSAGE))

    def _may_use_old_placement(self, write: Steps | Runs, epoch: int) -> bool:
        """Return whether a call's cross-group transactions may have been routed by an outdated account placement.

        Only transactions that involve the source group of an announced resharding cutover count. That group is giving
        up accounts, and would reject such a transaction permanently.
        """
        ledger_state = self._machine.ledger_state
        if (
            ledger_state.pending_cutover is None
            or ledger_state.settings is None
            or epoch > ledger_state.settings.placement_epoch
        ):
            return False
        source = ledger_state.pending_cutover.source
        return source != ledger_state.group and bool((write.items.record.sides == source).any())

    def find_source_group(self, new_group: int) -> int | None:
        """Return the source group of a new group, or None if cluster.yml does not name one."""
        return self._sources.get(new_group)

    def restart_overdue_timer(self, driver_timeout_s: float = 0.0) -> None:
        """Restart the timer after which an announced cutover counts as overdue.

        Call this after an announcement or a leader change. `driver_timeout_s` is the timeout that the cutover driver
        derived from its latency probe.
        """
        self._timeout_multiplier, self._oldest_open_position = (
            min(max(1.0, driver_timeout_s / BASE_CUTOVER_TIMEOUT_S), TIMEOUT_MULTIPLIER_MAX),
            None,
        )
        self._overdue_at_s = asyncio.get_running_loop().time() + self._timeout_multiplier * PAUSE_S_MAX

    def overdue_attempt(self) -> PendingCutover | None:
        """Return the announced cutover if it is overdue, so that the source group must be queried.

        Otherwise return None.
        """
        is_due = asyncio.get_running_loop().time() >= self._overdue_at_s and not self.is_logging_cutover
        return self._machine.ledger_state.pending_cutover if is_due else None

    def mark_overdue(self, new_group: int) -> None:
        """Mark this new group's announced cutover as overdue, because the attempt has probably ended."""
        pending_cutover = self._machine.ledger_state.pending_cutover
        if pending_cutover is not None and pending_cutover.group == new_group:
            self._overdue_at_s = 0.0

    def _require_current_placement(self, write: Steps | Runs, settings: Settings) -> None:
        """Raise `CallFailed` if two-phase commit steps assume a different account placement than this group has.

        That is the case if a transaction involves a new group whose cutover is not logged here yet, or if a step starts
        a transaction that was planned before a cutover. Such a transaction could never finish here.
        """
        if settings is not self._settings:
            self._settings, self._groups_without_slots = (
                settings,
                self._groups - {slot_range.group for slot_range in settings.slots},
            )
        if self._groups_without_slots and np.isin(write.items.record.sides, tuple(self._groups_without_slots)).any():
            raise MustWait if write.caller.never_waits else CallFailed(_NEW_GROUP_UNKNOWN_FAULT)
        is_resharded = self._machine.ledger_state.reshard_view is not None
        if is_resharded and not write.frees and self._uses_old_placement(write.items.record):
            raise CallFailed(stale_placement(_MOVED_MESSAGE))

    def _uses_old_placement(self, record: StepRecord | RunRequest) -> bool:
        """Return whether a cross-group transaction expects an account in a group that the account left during
        resharding.

        A split account does not count, because it may still have a bucket in that group.
        """
        ledger_state = self._machine.ledger_state
        if (reshard_view := ledger_state.reshard_view) is None:
            return False
        sides = record.sides
        is_remapped = reshard_view.remap_unlogged_sides(record.rows, sides) != sides
        accounts = record.rows[:, DEBIT : CREDIT + 2].reshape(-1, 2)[is_remapped.reshape(-1)]
        return len(accounts) > 0 and bool((ledger_state.locate_accounts(accounts) < -1).any())

    async def wait_for_accounts(self, deadline_s: float) -> None:
        """Wait until this new group owns its accounts, for at most `ACCOUNTS_WAIT_S_MAX` and no later than the
        deadline.
        """
        await enter_task()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(min(deadline_s, asyncio.get_running_loop().time() + ACCOUNTS_WAIT_S_MAX)):
                await self._accounts_arrived.wait()

    def notify_accounts_arrived(self) -> None:
        """Wake the requests that are waiting for this new group to take over its accounts."""
        self._accounts_arrived.set()

    @property
    def is_logging_cutover(self) -> bool:
        """Whether a cutover is being logged."""
        return self.cutover_task is not None and not self.cutover_task.done()

    def is_missing_cutover(self) -> bool:
        """Return whether another group has completed a cutover that this group has not logged yet."""
        settings = self._machine.ledger_state.settings
        return (
            self.reported_new_group is not None
            and settings is not None
            and all(cutover.group != self.reported_new_group for cutover in settings.cuts)
        )

    def require_no_other_cutover(self, group: int) -> None:
        """Raise `CallFailed` if accounts are being moved to a new group other than `group`.

        Resharding must add one group at a time, because two groups added together would not learn of each other.
        """
        pending_cutover, is_paused = (
            self._machine.ledger_state.pending_cutover,
            asyncio.get_running_loop().time() < self._paused_until_s,
        )
        other_new_groups = {
            self.cutover_group if self.is_logging_cutover else None,
            self._paused_for_group if is_paused else None,
            pending_cutover and pending_cutover.group,
        } - {None, group}
        if other_new_groups:
            raise CallFailed(overloaded(f"accounts are moving to group {other_new_groups.pop()}; retry shortly"))

    async def pause_and_drain(self, group: int) -> None:
        """Pause new cross-group transactions for the cutover to `group`, and wait until the open ones have finished.

        Resumes and raises `CallFailed` if they do not finish in time.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_multiplier * DRAIN_S_MAX
        self._pause(group)
        earlier_writes = [write for write in self._admitted if write.kind.list_remote_times and not write.frees]
        while not all(write.has_ended for write in earlier_writes) or await self._count_open_transactions():
            if loop.time() >= deadline_s:
                self.resume()
                await self._adapt_drain_timeout()
                raise CallFailed(
                    overloaded(
                        "accounts cannot move to a new group while cross-group transactions are still open; check "
                        "that all groups are available, then retry"
                    )
                )
            await asyncio.sleep(DRAIN_POLL_INTERVAL_S)

    async def _adapt_drain_timeout(self) -> None:
        """Double the time that a cutover waits for open transactions, if the oldest one has changed since the last
        timeout.

        If the same transaction still blocks, a group is unavailable rather than slow, and a longer pause would not
        help.
        """
        # The job looks the queries up itself, because installing a snapshot replaces them.
        ages = await self._applier.run(lambda: self._machine.open_queries.list_open_transaction_ages())  # noqa: PLW0108
        previous_oldest, self._oldest_open_position = (
            self._oldest_open_position,
            int(ages[:, 0].min()) if len(ages) else None,
        )
        if previous_oldest not in (None, self._oldest_open_position):
            self._timeout_multiplier = min(2 * self._timeout_multiplier, TIMEOUT_MULTIPLIER_MAX)

    async def _count_open_transactions(self) -> int:
        return await self._applier.run(lambda: self._machine.ledger_state.open_transaction_count)

    def _pause(self, group: int) -> None:
        self._paused_for_group, now_s = group, asyncio.get_running_loop().time()
        self._paused_until_s = self._overdue_at_s = now_s + self._timeout_multiplier * PAUSE_S_MAX
        self._resumed.clear()

    def resume(self) -> None:
        """Resume new cross-group transactions.

        During resharding, transactions with the group that gives up accounts stay blocked while its cutover is
        announced.
        """
        self._paused_until_s = 0.0
        self._resumed.set()

    def end(self, group: int, *, is_cutover: bool = False) -> None:
        """Resume new cross-group transactions if they were paused for the cutover to `group`.

        `is_cutover` means that the accounts have moved.
        """
        if group == self._paused_for_group:
            self.resume()
        if is_cutover:
            self._settings_frozen_until_s = asyncio.get_running_loop().time() + SETTINGS_FREEZE_S
