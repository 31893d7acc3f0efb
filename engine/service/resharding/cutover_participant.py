"""What a group's leader logs while accounts move: that they are about to, that they have, or that they do not.

The source decides. It logs each attempt before the other groups agree to it, and the end of an attempt before it tells
anybody that nothing has moved: `tests/model/cuts.py` has the protocol, and what each rule is good for.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from engine.core.settings_change import AwaitCut, Awaited, Change, CutSlots, changed, encode_change
from engine.replication.interface import NotProposed
from engine.rpc.faults import CallFailed, Fault, overloaded
from engine.service.background_tasks import begun, ended
from engine.service.replica import Replica


async def await_cut(replica: Replica, new: int, source: int, identity: str, patience_s: float) -> int:
    """Log that accounts are about to go to a new group, and return the time of that once nothing is open between this
    group and others; raises `CallFailed`. The source waits for that when it gives them away."""
    pause, is_source = replica.chain_pause, source == replica.place.group
    async with pause.logging:
        pause.await_anew(patience_s)
        if not is_source:
            await pause.begin(new)
        await replica.batcher.change(encode_change(AwaitCut(new, source=source)), identity)
        awaited = replica.machine.book.awaited
        if not is_source:
            await pause.begin(new)  # what nobody waits for any more may have been logged before
    if awaited is None or awaited.group != new:
        raise CallFailed(overloaded(f"group {new} has its accounts, or will get them later: look again"))
    return awaited.since_ns


async def give_up(replica: Replica, awaited: Awaited, identity: str) -> None:
    """Log that accounts do not go, unless that was announced anew; raises `CallFailed`."""
    async with replica.chain_pause.logging:
        if replica.machine.book.awaited == awaited:
            change = encode_change(AwaitCut(awaited.group, is_over=True, source=awaited.source))
            await replica.batcher.change(change, identity, frees=True)
    replica.chain_pause.end(awaited.group)


async def end_attempt(replica: Replica, new: int, identity: str) -> None:
    """Return once it is certain that no accounts have gone from this group to a new one, nor will before it is asked to
    await that again; raises `CallFailed`."""
    if replica.chain_pause.is_making:
        raise CallFailed(overloaded("accounts are just moving: ask again shortly"))
    awaited = replica.machine.book.awaited
    if awaited is not None and awaited.group == new:
        await give_up(replica, awaited, identity)
    if replica.machine.book.has_slots_of(new):
        raise CallFailed(overloaded("accounts have moved: refresh the placement"))


async def make_cut(
    replica: Replica, change: CutSlots, identity: str, not_before_ns: int = 0, attempt_ns: int = 0
) -> None:
    """Log a cut, and return once it holds here; raises `CallFailed` if something is open that it has to wait for.
    not_before_ns: when the source has logged it; followed unless it is too far ahead. attempt_ns: for the source, what
    it named the attempt; 0: any.

    Who asks may have no time left on a busy machine: the cut goes on, and who asks again waits for the same one.
    """
    if not replica.is_leader:
        raise CallFailed(replica.not_leading())
    settings = replica.settings()
    pause, new = replica.chain_pause, change.cut.group
    if any(one.group == new for one in settings.cuts):
        pause.end(new)
        return _require_made(replica, change)
    if changed(settings, change) is None:
        pause.end(new)
        raise CallFailed(overloaded("this group has not heard yet of a group that was added before; ask again shortly"))
    if change.cut.source != replica.place.group:
        pause.told_of = new
    if pause.making is None or pause.making.done():
        pause.making = asyncio.create_task(_make(replica, change, identity, not_before_ns, attempt_ns))
        pause.makes_for = new
    elif pause.makes_for != new:
        raise CallFailed(overloaded("accounts are just moving to another new group: ask again shortly"))
    await asyncio.shield(pause.making)
    return _require_made(replica, change)


def _require_made(replica: Replica, change: CutSlots) -> None:
    """Who is answered tells the other groups of the cut that it asked for, and an earlier leader of the new group may
    have asked for another one."""
    if any(one.group == change.cut.group and one.slots != change.cut.slots for one in replica.settings().cuts):
        raise CallFailed(overloaded(f"group {change.cut.group} has got other accounts: refresh the placement"))


async def _make(replica: Replica, change: CutSlots, identity: str, not_before_ns: int, attempt_ns: int) -> None:
    pause, new = replica.chain_pause, change.cut.group
    async with pause.logging:
        if change.cut.source == replica.place.group:
            _require_attempt(replica, new, attempt_ns)
        await pause.begin(new)
        try:
            if not_before_ns > replica.now_ns():
                await replica.batcher.advance(not_before_ns)
            await replica.batcher.replace_placement(encode_change(change), identity)
        finally:
            pause.resume()
    if changed(replica.settings(), change) is not None:
        raise CallFailed(overloaded("a transaction with another group came in between; ask again"))
    pause.end(new, is_cut=True)
    with suppress(NotProposed):  # a follower, from which the new group copies, hears at once what is committed
        replica.log.barrier(lambda _: None)


def _require_attempt(replica: Replica, new: int, attempt_ns: int) -> None:
    awaited = replica.machine.book.awaited
    if awaited is None or awaited.group != new or attempt_ns not in (0, awaited.since_ns):
        raise CallFailed(overloaded("the other groups do not wait for this any more; ask them again"))


LOG: Final = logging.getLogger(__name__)
AGAIN_S: Final = 0.05

Ask = Callable[[int, Change], Awaitable[Fault | None]]
"""Asks a group's leader by this one's placement; returns why it does not say that nothing has moved."""


class Asking:
    """Of one replica. While that leads, and has awaited for long that accounts go, it asks whoever was to give them
    away whether they do."""

    def __init__(self, replica: Replica, ask: Ask) -> None:
        self._replica, self._ask = replica, ask
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to look."""
        self._task = begun(self._run(), "asking whether accounts have moved")

    async def stop(self) -> None:
        """Ask no more."""
        await ended(self._task)

    async def _run(self) -> None:
        pause = self._replica.chain_pause
        while True:
            await asyncio.sleep(AGAIN_S)
            if self._replica.is_leader and (awaited := pause.due()) is not None:
                await self.settle(awaited)

    async def settle(self, awaited: Awaited) -> None:
        """Go on, if nothing has moved."""
        fault = None
        if awaited.source != self._replica.place.group:
            fault = await self._ask(awaited.source, AwaitCut(awaited.group, is_over=True, source=awaited.source))
        if fault is None:
            try:
                await give_up(self._replica, awaited, f"group {self._replica.place.group}")
            except CallFailed as failed:
                LOG.info("group %d may still get accounts: %s", awaited.group, failed)
