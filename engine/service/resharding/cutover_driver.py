"""The leader of a new group has the accounts cut over to it once it has copied nearly all, and tells every group.

The source's log decides: until the cut is in it nothing has happened, and from there on the new group has the accounts,
whoever dies. All other steps may be repeated, by whichever replica leads.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import numpy as np

from engine.core.records import AccountFlag
from engine.core.reshard_history import has_slots
from engine.core.settings import Cut, Settings, group_of_slots
from engine.core.settings_change import AwaitCut, Change, CutSlots
from engine.rpc.faults import CallFailed, Fault
from engine.service.replica import Replica
from engine.service.resharding.journal_copy import Copying
from engine.service.writing.cross_group_pause import ASKED_S

LOG: Final = logging.getLogger(__name__)
LOOK_S: Final = 0.01
SPREAD_PAUSE_S: Final = 0.05
FOLLOWS_PAUSE_S: Final = 0.2
"""Of a replica that would only act if it led."""
AGAIN_S: Final = (1.0, 30.0)
"""Pauses after a cut that did not come about: the first, and the longest."""

BEHIND_RECORDS_MAX: Final = 1 << 8
"""Of the source's log that a copy may lack when the accounts are cut over: what comes while it is saved and sent."""
ANSWER_S_MAX: Final = 20.0
"""So long a group may take for what holds up nobody."""
ROUNDS: Final = 10
"""What holds up callers gets so many times as long as the slowest group took for that; at least `ASKED_S`,"""
REPEATED_S_MAX: Final = 8.0
"""and twice as long after each attempt that failed though all groups were there, up to this."""

Tell = Callable[[int, Change, float], Awaitable[Fault | None]]
"""Asks a group's leader for a change within some seconds, and returns why it did not come about."""
Newest = Callable[[], Awaitable[int]]
"""Asks the source's leader how far its log is; raises `CallFailed`."""


class Taking:
    """Of one replica of the new group; acts while that leads."""

    def __init__(
        self, replica: Replica, source: int, copying: Copying | None, tell: Tell, newest: Newest | None = None
    ) -> None:
        """`source`: the group that is split; without `copying` it was, and it is left to tell the others. Without
        `newest` the copy is as near as it says."""
        self._replica, self._source, self._copying, self._tell = replica, source, copying, tell
        self._newest, self._least_s = newest, ASKED_S
        self._task: asyncio.Task[None] | None = None
        self._telling: asyncio.Task[bool] | None = None

    def start(self) -> None:
        """Begin to look."""
        self._task = asyncio.create_task(self._run(), name="cut")

    async def stop(self) -> None:
        """End at once."""
        tasks = [one for one in (self._task, self._telling) if one is not None]
        for one in tasks:
            one.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _run(self) -> None:
        now_s, pause_s, again_s = asyncio.get_running_loop().time, AGAIN_S[0], 0.0
        while self._copying is not None and not self._copying.is_done:
            if self._replica.leads_log and self._copying.is_near and now_s() >= again_s:
                self._copying.hurries = await self._cut()
                if self._copying.hurries:  # the copy will have it in a moment; to ask again would hold everybody up
                    pause_s = AGAIN_S[1]
                again_s, pause_s = now_s() + pause_s, min(2 * pause_s, AGAIN_S[1])
            await asyncio.sleep(LOOK_S)
        while not await self._spread():
            await asyncio.sleep(SPREAD_PAUSE_S if self._replica.is_leader else FOLLOWS_PAUSE_S)

    async def _cut(self) -> bool:
        """Ask the source for the cut; return whether it may have made it."""
        settings = self._replica.machine.book.settings
        cut = None if settings is None else await self._replica.applier.run(self._proposal)
        if settings is None or cut is None:
            return False
        others = sorted({one.group for one in settings.slots} - {self._source})
        awaits, over = (AwaitCut(cut.group, is_over=is_over, source=self._source) for is_over in (False, True))
        now_s, took_s = asyncio.get_running_loop().time, math.inf
        for _ in range(2):  # a group that was away for a moment is not slow, and callers would pause for its sake
            began_s = now_s()
            if fault := await self._tell_all((self._source, *others), over, ANSWER_S_MAX):  # nobody pauses in vain
                LOG.warning("group %d does not get its accounts yet: %s", cut.group, fault.message)
                return False
            took_s = min(took_s, now_s() - began_s)
        within_s = max(self._least_s, ROUNDS * took_s)
        self._least_s = min(2 * self._least_s, REPEATED_S_MAX)
        if not await self._has_nearly_all(within_s / 4):
            return False
        fault = (
            await self._tell(self._source, awaits, within_s)  # first: else they may hear that it knows of none
            or await self._tell_all(others, awaits, within_s)
            or await self._tell(self._source, CutSlots(cut), within_s)
        )
        if fault is None:
            self._telling = asyncio.create_task(self._tell_others(settings, cut), name="telling of a cut")
            return True
        LOG.warning("group %d does not get its accounts yet: %s", cut.group, fault.message)
        if await self._tell(self._source, over, within_s) is None:  # else it may log the cut yet: they ask it later
            await self._tell_all(others, over, within_s)
        return False

    async def _tell_all(self, groups: Iterable[int], change: Change, within_s: float) -> Fault | None:
        """Ask several groups at once; return the first fault."""
        faults = await asyncio.gather(*(self._tell(group, change, within_s) for group in groups))
        return next(filter(None, faults), None)

    async def _has_nearly_all(self, within_s: float) -> bool:
        """Whether the copy soon has nearly all that the source's leader has now: the replica that it reads may be far
        behind, and callers would wait for accounts that have moved until all the rest is copied."""
        try:
            newest = 0 if self._newest is None else await self._newest()
            async with asyncio.timeout(within_s):
                while newest - self._replica.machine.applied_index > BEHIND_RECORDS_MAX:
                    await asyncio.sleep(LOOK_S)
        except (CallFailed, TimeoutError) as failed:
            LOG.info("the copy may be far behind group %d: %r", self._source, failed)
            return False
        return True

    def _proposal(self) -> Cut | None:
        """Return half of the source's slots, but for those of split accounts. On the apply thread."""
        book = self._replica.machine.book
        settings, rows = book.settings, book.account_rows()
        if settings is None or not book.is_copied:
            return None
        owned = np.array(group_of_slots(settings)) == self._source
        heads = rows[rows[:, 14] & np.uint64(AccountFlag.BUCKET << 16) != 0, :2]
        goes = owned.copy()
        goes[np.flatnonzero(owned)[: (int(owned.sum()) + 1) // 2]] = False
        goes[book.slots_of(heads)] = False
        cut = Cut(self._source, self._replica.place.group, _ranges(goes))
        return cut if cut.slots and has_slots(cut).any() else None

    async def _spread(self) -> bool:
        """Tell every group of the cut that does not know it; return whether all do, or another replica sees to it."""
        settings = self._replica.machine.book.settings
        cut = None if settings is None else own_cut(settings, self._replica.place.group)
        if settings is None or cut is None:
            return True
        if not self._replica.is_leader:
            return False
        return await self._tell_others(settings, cut)

    async def _tell_others(self, settings: Settings, cut: Cut) -> bool:
        """Tell the groups of a cut that hold up callers for it; return whether all of them know."""
        groups = {one.group for one in settings.slots} - {self._source, cut.group}
        return await self._tell_all(sorted(groups), CutSlots(cut), ANSWER_S_MAX) is None


def own_cut(settings: Settings, group: int) -> Cut | None:
    """Return the cut that gave a group its accounts; None for one that was there from the beginning."""
    return next((cut for cut in settings.cuts if cut.group == group), None)


def _ranges(slots: "np.typing.NDArray[np.bool_]") -> tuple[tuple[int, int], ...]:
    edges: Sequence[int] = np.flatnonzero(np.diff(slots, prepend=False, append=False)).tolist()
    return tuple((first, end - 1) for first, end in zip(edges[::2], edges[1::2], strict=True))
