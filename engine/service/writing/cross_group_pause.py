"""A group begins nothing with other groups for a moment, so that accounts can move while nothing is open.

That a group awaits this is in its log: whoever leads it begins nothing with the group that gives the accounts away,
until they have gone, or that group says that they do not (`tests/model/cuts.py` has the protocol). What a leader alone
remembers only makes it quick.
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
"""Then what was announced has probably failed: all goes on as before, but with the group that was to give accounts
away. That one is asked whether it did (`ChainPause.due`)."""
DRAIN_S_MAX: Final = 0.7
"""What is open ends within milliseconds, unless a group is away: then accounts move another time."""
ASKED_S: Final = 2.0
"""Both hold where the new group waits so long for an answer, as it does where all groups are quick. Else they are as
many times as long as it waits,"""
TIMES_MAX: Final = 50.0
"""but no more than this."""
LOOK_S: Final = 0.005
COMING_S_MAX: Final = 0.5
"""How long a new group's leader keeps callers for accounts that it does not have yet."""
SETTLES_S: Final = 10.0
"""Behind a cut: somebody who changes the settings of all groups may not know of the new one yet."""
_MOVES: Final = "some accounts are about to move to another group; send again"
_MOVED: Final = "some accounts are in another group by now; refresh the placement, then send again"
_UNKNOWN: Final = unavailable(Reason.NOT_READY, "this group has not heard yet what the new one has; ask again at once")


class ChainPause:
    """Of one leader. On the event loop's thread."""

    def __init__(self, machine: StateMachine, applier: Applier, config: ClusterConfig) -> None:
        """Of the groups in the file some may have no accounts yet."""
        self.know_groups(config)
        self._machine, self._applier = machine, applier
        self._until_s = self._settles_until_s = self._ask_from_s = 0.0
        self._times = 1.0
        self._oldest: int | None = None
        """Position of the oldest open chain when that was last waited for in vain."""
        self._new: int | None = None
        """The group for which it was begun last."""
        self.making: asyncio.Task[None] | None = None
        """Of the cut that is being logged,"""
        self.makes_for: int | None = None
        """and the new group."""
        self.told_of: int | None = None
        """The last new group of which this one was told that it has another group's accounts."""
        self.logging = asyncio.Lock()
        """One thing at a time is logged of accounts that move: what follows goes by it."""
        self._under_way = [[0]]
        """How much that begins something was let pass and has no answer yet: before the last pause, and since."""
        self._over, self._have_come = asyncio.Event(), asyncio.Event()

    def know_groups(self, config: ClusterConfig) -> None:
        """Go by the groups that the file has now."""
        self._sources = {one.group: one.splits for one in config.groups}
        self._groups, self._unknown = frozenset(one.group for one in config.groups), frozenset[int]()
        self._settings: Settings | None = None

    async def require_settled(self, now_ns: int) -> None:
        """Raise `CallFailed` where a change of the settings might not reach the new group; now_ns: the group's time."""
        settles = self.is_making or asyncio.get_running_loop().time() < self._settles_until_s
        if settles or await self._applier.run(partial(self._was_cut_behind, now_ns - int(SETTLES_S * 10**9))):
            raise CallFailed(overloaded("a group has just been added, and must hear of this too: ask again in 10 s"))

    def _was_cut_behind(self, moment_ns: int) -> bool:
        """Whether accounts have moved since, also under another leader. On the apply thread."""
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
        """Whether not everything is begun at the moment."""
        return self._until_s > 0 or self._machine.book.awaited is not None

    def let_pass(self, *, begins: bool) -> list[int]:
        """Count what goes into the log, if it begins something; whoever gets this takes it off again once that has an
        answer."""
        self._under_way[-1][0] += begins
        return self._under_way[-1]

    async def over(self, submission: StepSubmission) -> None:
        """Return once what would begin now may; at once for what another group has on record. Raises `CallFailed` for
        what other groups would have to wait for."""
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
        """Whether a plan may be by an old placement, which another group would refuse for ever."""
        book = self._machine.book
        if book.awaited is None or book.settings is None or epoch > book.settings.placement_epoch:
            return False
        source = book.awaited.source
        return source != book.group and bool((submission.record.sides == source).any())

    def source_of(self, new: int) -> int | None:
        """Return the group that is to give accounts to a new one; None if the file does not say."""
        return self._sources.get(new)

    def await_anew(self, patience_s: float = 0.0) -> None:
        """Wait before it is asked whether what is awaited is over: it has just been announced, or this leader has taken
        over from one that awaited it. patience_s: of the new group, which has found out how slow groups are."""
        self._times, self._oldest = min(max(1.0, patience_s / ASKED_S), TIMES_MAX), None
        self._ask_from_s = asyncio.get_running_loop().time() + self._times * PAUSE_S_MAX

    def due(self) -> Awaited | None:
        """Return what has been awaited for so long that its source is to be asked."""
        is_due = asyncio.get_running_loop().time() >= self._ask_from_s and not self.is_making
        return self._machine.book.awaited if is_due else None

    def ask_now(self, new: int) -> None:
        """What is awaited for this new group is probably over."""
        awaited = self._machine.book.awaited
        if awaited is not None and awaited.group == new:
            self._ask_from_s = 0.0

    def require_known(self, submission: StepSubmission, settings: Settings) -> None:
        """Raise `CallFailed` for plans with a new group of which this one has not logged yet whose accounts it has, and
        for what would begin by a plan from before accounts moved: nothing could end it here."""
        if settings is not self._settings:
            self._settings, self._unknown = settings, self._groups - {one.group for one in settings.slots}
        if self._unknown and np.isin(submission.record.sides, tuple(self._unknown)).any():
            raise CallFailed(_UNKNOWN)
        if submission.begins and self._is_old(submission.record):
            raise CallFailed(stale_placement(_MOVED))

    def _is_old(self, record: StepRecord) -> bool:
        """Whether a plan has accounts where they were before they moved. Split ones may be there, too."""
        book = self._machine.book
        if (relaid := book.relaid) is None:
            return False
        differ = relaid.new_sides(record.rows, record.sides) != record.sides
        accounts = record.rows[:, 2:6].reshape(-1, 2)[differ.reshape(-1)]
        return len(accounts) > 0 and bool((book.place_accounts(accounts) < -1).any())

    async def accounts_come(self, deadline_s: float) -> None:
        """Return once a new group has its accounts, or they are long in coming."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(min(deadline_s, asyncio.get_running_loop().time() + COMING_S_MAX)):
                await self._have_come.wait()

    def have_come(self) -> None:
        """This group's own accounts have."""
        self._have_come.set()

    @property
    def is_making(self) -> bool:
        """Whether a cut is being logged."""
        return self.making is not None and not self.making.done()

    def lacks_cut(self) -> bool:
        """Whether another group has given accounts away, and this one has not logged that yet."""
        settings = self._machine.book.settings
        return (
            self.told_of is not None
            and settings is not None
            and all(one.group != self.told_of for one in settings.cuts)
        )

    def require_free(self, group: int) -> None:
        """Raise `CallFailed` while accounts are about to move to another new group than this: of two that came at once,
        neither would hear of the other."""
        awaited, is_paused = self._machine.book.awaited, asyncio.get_running_loop().time() < self._until_s
        others = {
            self.makes_for if self.is_making else None,
            self._new if is_paused else None,
            awaited and awaited.group,
        } - {None, group}
        if others:
            raise CallFailed(overloaded(f"accounts are just moving to group {others.pop()}: ask again shortly"))

    async def begin(self, group: int) -> None:
        """Begin nothing more, and return once nothing is open; raises `CallFailed` if that takes long. group: the new
        one."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._times * DRAIN_S_MAX
        self._stop(group)
        self._under_way.append([0])
        while any(one for (one,) in self._under_way[:-1]) or await self._are_open():
            if loop.time() >= until_s:
                self.resume()
                await self._learn_patience()
                raise CallFailed(overloaded("transactions with other groups stay open: is a group away? ask again"))
            await asyncio.sleep(LOOK_S)
        self._under_way = self._under_way[-1:]

    async def _learn_patience(self) -> None:
        """Wait twice as long next time, unless the same one keeps it waiting as before: then a group is away, not slow,
        and callers would pause for nothing."""
        ages = await self._applier.run(self._machine.open_ages)
        before, self._oldest = self._oldest, int(ages[:, 0].min()) if len(ages) else None
        if before not in (None, self._oldest):
            self._times = min(2 * self._times, TIMES_MAX)

    async def _are_open(self) -> int:
        return await self._applier.run(lambda: self._machine.book.open_chain_count)

    def _stop(self, group: int) -> None:
        self._new, now_s = group, asyncio.get_running_loop().time()
        self._until_s = self._ask_from_s = now_s + self._times * PAUSE_S_MAX
        self._over.clear()

    def resume(self) -> None:
        """Go on, but for what is begun with another group that may have given accounts away."""
        self._until_s = 0.0
        self._over.set()

    def end(self, group: int, *, is_cut: bool = False) -> None:
        """Go on, if it was for this new group; is_cut: accounts have moved."""
        if group == self._new:
            self.resume()
        if is_cut:
            self._settles_until_s = asyncio.get_running_loop().time() + SETTLES_S
