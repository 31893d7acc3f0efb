"""Refusals of this group that their coordinators have not heard of are carried there, whoever should have.

Nearly all are known there within milliseconds, by their routers. So the leader asks the coordinators by the thousand,
which costs them no log record, and has the recovery worker drive what they do not know. It sends what any router would
that finds the refusal on record, however late (`engine.core.cross_group.driver`), and asks again until they know.

A few stay without an outcome until their callers ask again: of those that no router carried, what more than `KEPT_MAX`
newer refusals, or a start of all replicas, came behind while the coordinator was away; one in thousands, as a group may
take a strange id for known; and what follows a transfer that its coordinator alone knows, as an account was split
since: sent again, that is posted.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import numpy as np

from engine.core.cross_group.states import ChainState, State
from engine.core.outcomes import EFFECT_MAX, Outcome
from engine.core.records import RECORD_BYTES, Words
from engine.core.settings import group_of_slots
from engine.rpc.faults import MILLISECOND_NS, CallFailed
from engine.service.background_tasks import Turns, begun, ended
from engine.service.recovery.worker import OpenChain
from engine.service.replica import Replica
from engine.service.reused_ids.worker import IDS_MAX, Groups
from engine.storage.cross_group.unreported_refusals import DECIDER, POSITION, Places, RefusedSteps

LOG: Final = logging.getLogger(__name__)

EVERY_S: Final = 1.0
DRIVEN_MAX: Final = 512
"""Chains that are driven for one coordinator at a time."""
JOB_CHAINS_MAX: Final = 64
"""Read by one job of the apply thread."""
_FOLLOWED: Final = slice(64, 80)


class Refusals:
    """One per replica: all note what is refused, and the leader sees to it."""

    def __init__(self, replica: Replica, groups: Groups, drive: Callable[[Iterable[OpenChain]], None]) -> None:
        """To be made before the replica starts. drive: begins to drive chains."""
        self._replica, self._groups, self._drive = replica, groups, drive
        self._grace_ns = replica.place.config.limits.courier_grace_ms * MILLISECOND_NS
        self._refused, machine = RefusedSteps(), replica.machine
        self._refused.read_end(machine.store.journal, machine.head.next_position)
        machine.on_rows.append(lambda rows: self._refused.note(rows, machine.book.next_position - len(rows)))
        self._running: asyncio.Task[None] | None = None
        self._turns = Turns()

    def start(self) -> None:
        """Begin to look."""
        self._running = begun(self._run(), "telling other groups what this one refused")

    async def stop(self) -> None:
        """Look no more."""
        await ended(self._running)
        await self._turns.stop()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(EVERY_S)
            try:
                if self._replica.is_leader:
                    await self.look()
            except Exception:
                LOG.exception("a look at what this group refused failed; the next one follows")

    async def look(self) -> None:
        """Ask each coordinator for what has had its grace."""
        places, entries, deciders = await self._replica.applier.run(self._due)
        groups = np.unique(deciders).tolist()
        await self._turns.take(groups, lambda one: self._ask(one, places[deciders == one], entries[deciders == one]))

    def _due(self) -> tuple[Places, Words, Places]:
        """Return what is not known to have been heard, and who decides it: the home of the last credit account, unless
        it was looked up."""
        book = self._replica.machine.book
        places, entries = self._refused.since(book.first_own_position, self._replica.now_ns() - self._grace_ns)
        deciders = entries[:, DECIDER].astype(np.int64) - 1
        if (deciders < 0).any() and book.settings is not None:
            homes = np.array(group_of_slots(book.settings))[book.slots_of(entries[:, 2:4])]
            deciders = np.where(deciders < 0, homes, deciders)
        return places, entries, deciders

    async def _ask(self, decider: int, places: Places, entries: Words) -> bool:
        known, run = np.zeros(len(places), np.bool_), self._replica.applier.run
        try:
            for first in range(0, len(places) if decider != self._replica.place.group else 0, IDS_MAX):
                ids = np.ascontiguousarray(entries[first : first + IDS_MAX, :2])
                known[[first + index for index in await self._groups.find_ids(decider, ids)]] = True
            if known.any():
                await run(partial(self._refused.forget, places[known], entries[known]))
            places, entries = places[~known][:DRIVEN_MAX], entries[~known][:DRIVEN_MAX]
            for first in range(0, len(places), JOB_CHAINS_MAX):
                part = slice(first, first + JOB_CHAINS_MAX)
                found = await run(partial(self._read, decider, places[part], entries[part]))
                self._drive([one for one in found if not await self._may_be_posted(one.logged)])
        except CallFailed as failed:
            LOG.debug("group %d did not say which refusals it knows: %s", decider, failed)
        return False  # the rest is for the next look

    def _read(self, decider: int, places: Places, entries: Words) -> list[OpenChain]:
        """Return the chains that a group decides indeed; of the others it is noted who does."""
        found = []
        for place, one in zip(places.tolist(), entries, strict=True):
            logged = self._replica.machine.loader.chain_states.state_at(int(one[POSITION]))
            self._refused.is_decided_by(place, one, logged.chain.decider)
            if logged.chain.decider == decider and logged.state is State.REFUSED:
                found.append(OpenChain(int(one[POSITION]), 0, logged))
        return found

    async def _may_be_posted(self, logged: ChainState) -> bool:
        """Whether this group lacks what the chain follows, and its coordinator has it."""
        if logged.reason != Outcome.FOLLOWED_MISSING:
            return False
        leg = logged.chain.rows[logged.leg * RECORD_BYTES :]
        found = await self._groups.transfers(logged.chain.decider, [leg[_FOLLOWED]])
        return any(one.outcome <= EFFECT_MAX for one in found.values())
