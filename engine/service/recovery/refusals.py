"""Delivers this group's refusals of cross-group transactions to coordinators that have not received them.

Routers deliver nearly every refusal within milliseconds. The leader therefore first looks the ids up at each
coordinator in bulk, which logs nothing there, and passes only the unknown ones to the recovery worker. The worker sends
the same steps as a router that finds the refusal on record (`engine.core.cross_group.driver`). The check repeats until
the coordinator knows the id.

In three cases an undelivered refusal has no outcome until its caller retries:

* The coordinator was unavailable while more than `KEPT_MAX` newer refusals arrived or all replicas restarted.
* The id lookup returned a false positive, which affects one id in thousands.
* The refused transfer depends on an original transfer that only the coordinator knows, because an account was split in
  between. A retry posts that transfer.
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
"""Maximum number of refusals delivered to one coordinator per check."""
JOB_CHAINS_MAX: Final = 64
"""Maximum number of transactions read per apply-thread job."""
_FOLLOWED: Final = slice(64, 80)


class Refusals:
    """Tracks refusals that their coordinators may not know.

    Every replica records them, and the leader delivers them.
    """

    def __init__(self, replica: Replica, groups: Groups, drive: Callable[[Iterable[OpenChain]], None]) -> None:
        """Subscribe to applied rows, which must happen before the replica starts.

        `drive` starts recovery of transactions.
        """
        self._replica, self._groups, self._drive = replica, groups, drive
        self._grace_ns = replica.place.config.limits.courier_grace_ms * MILLISECOND_NS
        self._refused, machine = RefusedSteps(), replica.machine
        self._refused.read_end(machine.store.journal, machine.head.next_position)
        machine.on_rows.append(lambda rows: self._refused.note(rows, machine.book.next_position - len(rows)))
        self._running: asyncio.Task[None] | None = None
        self._turns = Turns()

    def start(self) -> None:
        """Start the periodic check for undelivered refusals."""
        self._running = begun(self._run(), "delivering refusals to their coordinators")

    async def stop(self) -> None:
        """Stop checking, and cancel the lookups in progress."""
        await ended(self._running)
        await self._turns.stop()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(EVERY_S)
            try:
                if self._replica.is_leader:
                    await self.look()
            except Exception:
                LOG.exception("the check for undelivered refusals failed and will be repeated")

    async def look(self) -> None:
        """Check every refusal past its grace period with its coordinator."""
        indexes, entries, coordinators = await self._replica.applier.run(self._due)
        groups = np.unique(coordinators).tolist()
        await self._turns.take(
            groups, lambda group: self._ask(group, indexes[coordinators == group], entries[coordinators == group])
        )

    def _due(self) -> tuple[Places, Words, Places]:
        """Return the indexes, entries and coordinators of the unconfirmed refusals that are past their grace period.

        Until a refusal's coordinator has been read from the journal, it is assumed to be the home group of the last
        credit account.
        """
        book = self._replica.machine.book
        indexes, entries = self._refused.since(book.first_own_position, self._replica.now_ns() - self._grace_ns)
        coordinators = entries[:, DECIDER].astype(np.int64) - 1
        if (coordinators < 0).any() and book.settings is not None:
            homes = np.array(group_of_slots(book.settings))[book.slots_of(entries[:, 2:4])]
            coordinators = np.where(coordinators < 0, homes, coordinators)
        return indexes, entries, coordinators

    async def _ask(self, decider: int, places: Places, entries: Words) -> bool:
        is_known, run = np.zeros(len(places), np.bool_), self._replica.applier.run
        try:
            for first in range(0, len(places) if decider != self._replica.place.group else 0, IDS_MAX):
                ids = np.ascontiguousarray(entries[first : first + IDS_MAX, :2])
                is_known[[first + index for index in await self._groups.find_ids(decider, ids)]] = True
            if is_known.any():
                await run(partial(self._refused.forget, places[is_known], entries[is_known]))
            places, entries = places[~is_known][:DRIVEN_MAX], entries[~is_known][:DRIVEN_MAX]
            for first in range(0, len(places), JOB_CHAINS_MAX):
                part = slice(first, first + JOB_CHAINS_MAX)
                transactions = await run(partial(self._read, decider, places[part], entries[part]))
                self._drive(
                    [transaction for transaction in transactions if not await self._may_be_posted(transaction.logged)]
                )
        except CallFailed as error:
            LOG.debug("could not check which refusals group %d knows: %s", decider, error)
        return False  # the next check handles the remaining refusals

    def _read(self, decider: int, places: Places, entries: Words) -> list[OpenChain]:
        """Load refused transactions and record their actual coordinators. Return those that `coordinator` decides."""
        transactions = []
        for index, entry in zip(places.tolist(), entries, strict=True):
            logged = self._replica.machine.loader.chain_states.state_at(int(entry[POSITION]))
            self._refused.is_decided_by(index, entry, logged.chain.decider)
            if logged.chain.decider == decider and logged.state is State.REFUSED:
                transactions.append(OpenChain(int(entry[POSITION]), 0, logged))
        return transactions

    async def _may_be_posted(self, logged: ChainState) -> bool:
        """Return whether a retry could succeed, because the coordinator has the original transfer that this group is
        missing.
        """
        if logged.reason != Outcome.FOLLOWED_MISSING:
            return False
        leg = logged.chain.rows[logged.leg * RECORD_BYTES :]
        originals = await self._groups.transfers(logged.chain.decider, [leg[_FOLLOWED]])
        return any(original.outcome <= EFFECT_MAX for original in originals.values())
