"""Briefly pauses new cross-group transactions, so that a cutover can move accounts while none is open.

The announcement of a cutover is in the group's log, so it binds every future leader. The group starts no transaction
with the source group until it logs the cutover or the source group confirms that the attempt is over. The state that
the leader keeps in memory only speeds this up. See `engine.service.resharding` for the protocol.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

import numpy as np

from engine.config import ClusterConfig
from engine.core.cross_group.step_record import StepRecord
from engine.core.log_record import RecordKind, kind_of
from engine.core.settings import Settings
from engine.core.settings_change import Awaited, CutSlots, decode_change
from engine.rpc.faults import CallFailed, Reason, overloaded, stale_placement, unavailable
from engine.service.writing.applier import Applier
from engine.service.writing.step_queue import StepSubmission
from engine.storage.state_machine import StateMachine

PAUSE_S_MAX: Final = 3.0
"""Duration of the pause before the cutover is presumed to have failed.

Transactions then resume, except those with the source group, which is queried for the outcome
(`CrossGroupPause.overdue_attempt`).
"""
DRAIN_S_MAX: Final = 0.7
"""Timeout for open transactions to finish before a cutover.

They normally take milliseconds. If a group is unavailable, the attempt fails and is retried later.
"""
ASKED_S: Final = 2.0
"""The cutover driver's timeout when all groups respond quickly.

If the driver uses a longer timeout, `PAUSE_S_MAX` and `DRAIN_S_MAX` grow by the same factor.
"""
TIMES_MAX: Final = 50.0
"""Largest factor by which the pause and drain timeouts can grow."""
LOOK_S: Final = 0.005
COMING_S_MAX: Final = 0.5
"""How long a new group's leader holds a request for accounts that it has not finished copying."""
SETTLES_S: Final = 10.0
"""How long settings changes are refused after a cutover, because their sender may not know of the new group yet."""
_MOVES: Final = "some accounts are about to move to another group; retry"
_MOVED: Final = "some accounts have moved to another group; refresh the placement and retry"
_UNKNOWN: Final = unavailable(
    Reason.NOT_READY, "this group has not yet learned which accounts the new group owns; retry now"
)


class ChainPause:
    """Holds back new cross-group transactions on a leader during a cutover. Use it only on the event loop."""

    def __init__(self, machine: StateMachine, applier: Applier, config: ClusterConfig) -> None:
        """Start unpaused. `config` may list new groups that own no accounts yet."""
        self.know_groups(config)
        self._machine, self._applier = machine, applier
        self._until_s = self._settles_until_s = self._ask_from_s = 0.0
        self._times = 1.0
        self._oldest: int | None = None
        """Journal position of the oldest open transaction when draining last timed out."""
        self._new: int | None = None
        """The new group for which the latest pause was started."""
        self.making: asyncio.Task[None] | None = None
        """The task that is logging a cutover, if any."""
        self.makes_for: int | None = None
        """The new group whose cutover `cutover_task` is logging."""
        self.told_of: int | None = None
        """The latest new group that was reported to have taken over accounts from a group other than this one."""
        self.logging = asyncio.Lock()
        """Serializes the logging of cutover records, because each record depends on the previous one."""
        self._under_way = [[0]]
        """Counters of admitted, unanswered submissions that start a transaction. Each pause appends a new counter."""
        self._over, self._have_come = asyncio.Event(), asyncio.Event()

    def know_groups(self, config: ClusterConfig) -> None:
        """Adopt the list of groups from a reloaded cluster.yml."""
        self._sources = {group_config.group: group_config.splits for group_config in config.groups}
        self._groups, self._unknown = frozenset(group_config.group for group_config in config.groups), frozenset[int]()
        self._settings: Settings | None = None

    async def require_settled(self, now_ns: int) -> None:
        """Raise `CallFailed` if a cutover is so recent that a settings change might miss the new group.

        `now_ns` is the group's current time.
        """
        is_settling = self.is_making or asyncio.get_running_loop().time() < self._settles_until_s
        if is_settling or await self._applier.run(partial(self._was_cut_behind, now_ns - int(SETTLES_S * 10**9))):
            raise CallFailed(overloaded("a group has just been added and must receive this change too; retry in 10 s"))

    def _was_cut_behind(self, moment_ns: int) -> bool:
        """Return whether any leader logged a cutover after `since_ns`. Runs on the apply thread."""
        settings, journal = self._machine.book.settings, self._machine.store.journal
        for position in reversed(() if settings is None else settings.changes):
            block = journal.block_at(position)
            if block is None or block.header.timestamp_ns <= moment_ns:
                return False
            if kind_of(block.preamble) == RecordKind.CHANGE and isinstance(decode_change(block.extra), CutSlots):
                return True
        return False

    @property
    def is_on(self) -> bool:
        """Whether some or all new cross-group transactions are currently held back."""
        return self._until_s > 0 or self._machine.book.awaited is not None

    def let_pass(self, *, begins: bool) -> list[int]:
        """Count an admitted submission if it starts a transaction, and return the counter.

        The caller must decrement the counter after the submission is answered.
        """
        self._under_way[-1][0] += begins
        return self._under_way[-1]

    async def over(self, submission: StepSubmission) -> None:
        """Wait until a submission may start its transactions.

        Returns immediately for steps that start nothing or come from a recovery worker. Raises `CallFailed` if the
        pause outlasts the wait, or if waiting would delay steps that other groups depend on.
        """
        if submission.caller.epoch is None or not submission.begins:
            return
        if submission.only_begins and self._until_s:
            until_s = min(self._until_s, submission.deadline_s)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until_s):
                    await self._over.wait()
        if asyncio.get_running_loop().time() >= self._until_s and not self.logging.locked():
            self.resume()
        if self._until_s or self._may_be_old(submission, submission.caller.epoch):
            raise CallFailed(stale_placement(_MOVES))

    def _may_be_old(self, submission: StepSubmission, epoch: int) -> bool:
        """Return whether a plan may rely on an outdated placement, which the source group would reject permanently."""
        book = self._machine.book
        if book.awaited is None or book.settings is None or epoch > book.settings.placement_epoch:
            return False
        source = book.awaited.source
        return source != book.group and bool((submission.record.sides == source).any())

    def source_of(self, new: int) -> int | None:
        """Return the source group of a new group, or None if cluster.yml does not name one."""
        return self._sources.get(new)

    def await_anew(self, patience_s: float = 0.0) -> None:
        """Restart the timer after which an announced cutover counts as overdue.

        Call this after an announcement or a leader change. `driver_timeout_s` is the timeout that the cutover driver
        derived from its latency probe.
        """
        self._times, self._oldest = min(max(1.0, patience_s / ASKED_S), TIMES_MAX), None
        self._ask_from_s = asyncio.get_running_loop().time() + self._times * PAUSE_S_MAX

    def due(self) -> Awaited | None:
        """Return the announced cutover if it is overdue, so that the source group must be queried.

        Otherwise return None.
        """
        is_due = asyncio.get_running_loop().time() >= self._ask_from_s and not self.is_making
        return self._machine.book.awaited if is_due else None

    def ask_now(self, new: int) -> None:
        """Mark this new group's announced cutover as overdue, because the attempt has probably ended."""
        awaited = self._machine.book.awaited
        if awaited is not None and awaited.group == new:
            self._ask_from_s = 0.0

    def require_known(self, submission: StepSubmission, settings: Settings) -> None:
        """Raise `CallFailed` for steps whose placement differs from this group's placement.

        That is the case if a plan names a new group whose cutover is not logged here yet, or if a step starts a
        transaction that was planned before a cutover. Such a transaction could never finish here.
        """
        if settings is not self._settings:
            self._settings, self._unknown = settings, self._groups - {slot_range.group for slot_range in settings.slots}
        if self._unknown and np.isin(submission.record.sides, tuple(self._unknown)).any():
            raise CallFailed(_UNKNOWN)
        if submission.begins and self._is_old(submission.record):
            raise CallFailed(stale_placement(_MOVED))

    def _is_old(self, record: StepRecord) -> bool:
        """Return whether a plan places an account in the group that it has left.

        A split account may still have a bucket there, so it does not count.
        """
        book = self._machine.book
        if (relaid := book.relaid) is None:
            return False
        differ = relaid.new_sides(record.rows, record.sides) != record.sides
        accounts = record.rows[:, 2:6].reshape(-1, 2)[differ.reshape(-1)]
        return len(accounts) > 0 and bool((book.place_accounts(accounts) < -1).any())

    async def accounts_come(self, deadline_s: float) -> None:
        """Wait until this new group owns its accounts, for at most `ACCOUNTS_WAIT_S_MAX` and no later than the
        deadline.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout_at(min(deadline_s, asyncio.get_running_loop().time() + COMING_S_MAX)):
                await self._have_come.wait()

    def have_come(self) -> None:
        """Wake the requests that are waiting for this new group to take over its accounts."""
        self._have_come.set()

    @property
    def is_making(self) -> bool:
        """Whether a cutover is being logged."""
        return self.making is not None and not self.making.done()

    def lacks_cut(self) -> bool:
        """Return whether another group has completed a cutover that this group has not logged yet."""
        settings = self._machine.book.settings
        return (
            self.told_of is not None
            and settings is not None
            and all(cutover.group != self.told_of for cutover in settings.cuts)
        )

    def require_free(self, group: int) -> None:
        """Raise `CallFailed` if a cutover to a different new group is in progress, because two groups added at the same
        time would not learn of each other.
        """
        awaited, is_paused = self._machine.book.awaited, asyncio.get_running_loop().time() < self._until_s
        others = {
            self.makes_for if self.is_making else None,
            self._new if is_paused else None,
            awaited and awaited.group,
        } - {None, group}
        if others:
            raise CallFailed(overloaded(f"accounts are moving to group {others.pop()}; retry shortly"))

    async def begin(self, group: int) -> None:
        """Pause new cross-group transactions for the cutover to `group`, and wait until the open ones have finished.

        Resumes and raises `CallFailed` if they do not finish in time.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._times * DRAIN_S_MAX
        self._stop(group)
        self._under_way.append([0])
        while any(count for (count,) in self._under_way[:-1]) or await self._are_open():
            if loop.time() >= deadline_s:
                self.resume()
                await self._learn_patience()
                raise CallFailed(
                    overloaded(
                        "cross-group transactions are still open; check that all groups are available, then retry"
                    )
                )
            await asyncio.sleep(LOOK_S)
        self._under_way = self._under_way[-1:]

    async def _learn_patience(self) -> None:
        """Double the drain timeout if the oldest open transaction has changed since the last failed drain.

        If the same transaction still blocks, a group is unavailable rather than slow, and a longer pause would not
        help.
        """
        ages = await self._applier.run(self._machine.open_ages)
        previous_oldest, self._oldest = self._oldest, int(ages[:, 0].min()) if len(ages) else None
        if previous_oldest not in (None, self._oldest):
            self._times = min(2 * self._times, TIMES_MAX)

    async def _are_open(self) -> int:
        return await self._applier.run(lambda: self._machine.book.open_chain_count)

    def _stop(self, group: int) -> None:
        self._new, now_s = group, asyncio.get_running_loop().time()
        self._until_s = self._ask_from_s = now_s + self._times * PAUSE_S_MAX
        self._over.clear()

    def resume(self) -> None:
        """End the pause. Transactions with the source group stay blocked while a cutover is announced."""
        self._until_s = 0.0
        self._over.set()

    def end(self, group: int, *, is_cut: bool = False) -> None:
        """End the pause if it was started for the new group `group`.

        `is_cutover` means that the accounts have moved.
        """
        if group == self._new:
            self.resume()
        if is_cut:
            self._settles_until_s = asyncio.get_running_loop().time() + SETTLES_S
