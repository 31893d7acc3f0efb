"""Delivers this group's refusals of cross-group transactions to coordinators that have not received them.

Routers deliver nearly every refusal within milliseconds. The leader therefore first looks the ids up at each
coordinator in bulk, which logs nothing there, and passes only the unknown ones to the recovery worker. The worker sends
the same steps as a router that finds the refusal on record (`engine.core.cross_group.driver`). The check repeats until
the coordinator knows the id.

In four cases an undelivered refusal has no outcome until its caller retries:

* The coordinator was unavailable while more than `REFUSALS_MAX` newer refusals arrived or all replicas restarted.
* An earlier attempt of the chain was withdrawn, so the id lookup finds the coordinator's fence.
* The id lookup returned a false positive, which affects one id in thousands.
* The refused transfer depends on an original transfer that only the coordinator knows, because an account was split in
  between. A retry posts that transfer.
"""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import numpy as np

from engine.core.cross_group.states import State, TransactionState
from engine.core.formats.records import RECORD_BYTES, Words
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.rpc.faults import MILLISECOND_NS, CallFailed
from engine.service.activity import sleep_aligned
from engine.service.background_tasks import EndlessTask, PerGroupTasks
from engine.service.cross_group.recovery.worker import RecoverableTransaction
from engine.service.cross_group.reused_ids.worker import LOOKUP_IDS_MAX, GroupLookup
from engine.service.replica import Replica
from engine.storage.cross_group.unreported_refusals import (
    COORDINATOR_WORD,
    POSITION_WORD,
    RefusalSlots,
    UnreportedRefusals,
)

LOG: Final = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 1.0
DELIVERIES_PER_CHECK_MAX: Final = 512
"""Maximum number of refusals delivered to one coordinator per check."""
TRANSACTIONS_PER_JOB_MAX: Final = 64
"""Maximum number of refused transactions that one job on the apply thread loads from the journal."""
_ORIGINAL_ID_BYTES: Final = slice(64, 80)


class RefusalReporter(EndlessTask):
    """Tracks the cross-group transactions that this group refused and whose coordinators may not know of the refusal.

    Every replica records these refusals, and the leader delivers them.
    """

    def __init__(
        self, replica: Replica, groups: GroupLookup, drive: Callable[[Iterable[RecoverableTransaction]], None]
    ) -> None:
        """Start recording refusals from applied journal rows. Create the reporter before the replica starts.

        `drive` starts recovery of transactions.
        """
        super().__init__(self._run, "delivering refusals to their coordinators")
        self._replica, self._groups, self._drive = replica, groups, drive
        self._grace_ns = replica.identity.config.limits.courier_grace_ms * MILLISECOND_NS
        self._refused, machine = UnreportedRefusals(), replica.machine
        self._refused.scan_journal_end(machine.store.journal, machine.head.next_position)
        machine.on_rows.append(
            lambda rows: self._refused.record_rows(rows, machine.ledger_state.next_position - len(rows))
        )
        self._turns = PerGroupTasks()

    async def stop(self) -> None:
        """Stop checking, and cancel the lookups in progress."""
        await super().stop()
        await self._turns.stop()

    async def _run(self) -> None:
        while True:
            await sleep_aligned(CHECK_INTERVAL_S)
            try:
                if self._replica.is_leader:
                    await self.check_refusals()
            except Exception:
                LOG.exception(
                    "the check for refused cross-group transactions that their coordinators do not know yet failed "
                    "and will be repeated; if it keeps failing, report this as a bug"
                )

    async def check_refusals(self) -> None:
        """Check whether each coordinator knows of this group's refusals, and deliver the unknown ones.

        Refusals within the grace period are left to their routers.
        """
        indexes, entries, coordinators = await self._replica.applier.run(self._list_unconfirmed)
        groups = np.unique(coordinators).tolist()
        await self._turns.run_round(
            groups,
            lambda group: self._check_coordinator(
                group, indexes[coordinators == group], entries[coordinators == group]
            ),
        )

    def _list_unconfirmed(self) -> tuple[RefusalSlots, Words, RefusalSlots]:
        """List the cross-group transactions that this group refused and whose coordinator has not confirmed the
        refusal.

        Refusals within the grace period are omitted, because routers deliver those. Returns the table indexes, table
        entries and coordinator groups. Until a coordinator has been read from the journal, it is assumed to be the
        group that the transaction's last credit account hashes to.
        """
        ledger_state = self._replica.machine.ledger_state
        indexes, entries = self._refused.list_refusals(
            ledger_state.first_own_position, self._replica.now_ns() - self._grace_ns
        )
        coordinators = entries[:, COORDINATOR_WORD].astype(np.int64) - 1
        if (coordinators < 0).any() and ledger_state.settings is not None:
            home_groups = ledger_state.find_homes(entries[:, 2:4])
            coordinators = np.where(coordinators < 0, home_groups, coordinators)
        return indexes, entries, coordinators

    async def _check_coordinator(self, coordinator: int, indexes: RefusalSlots, entries: Words) -> bool:
        is_known, run = np.zeros(len(indexes), np.bool_), self._replica.applier.run
        try:
            for start_index in range(
                0, len(indexes) if coordinator != self._replica.identity.group else 0, LOOKUP_IDS_MAX
            ):
                ids = np.ascontiguousarray(entries[start_index : start_index + LOOKUP_IDS_MAX, :2])
                is_known[[start_index + index for index in await self._groups.find_ids(coordinator, ids)]] = True
            if is_known.any():
                await run(partial(self._refused.remove, indexes[is_known], entries[is_known]))
            indexes, entries = (
                indexes[~is_known][:DELIVERIES_PER_CHECK_MAX],
                entries[~is_known][:DELIVERIES_PER_CHECK_MAX],
            )
            for start_index in range(0, len(indexes), TRANSACTIONS_PER_JOB_MAX):
                index_slice = slice(start_index, start_index + TRANSACTIONS_PER_JOB_MAX)
                transactions = await run(
                    partial(self._load_refused, coordinator, indexes[index_slice], entries[index_slice])
                )
                self._drive(
                    [transaction for transaction in transactions if not await self._may_be_posted(transaction.logged)]
                )
        except CallFailed as error:
            LOG.debug(
                "could not check which refused cross-group transactions group %d has recorded: %s", coordinator, error
            )
        return False  # the next check handles the remaining refusals

    def _load_refused(self, coordinator: int, indexes: RefusalSlots, entries: Words) -> list[RecoverableTransaction]:
        """Load refused transactions and record their actual coordinators. Return those that `coordinator` decides."""
        transactions = []
        for index, entry in zip(indexes.tolist(), entries, strict=True):
            state = self._replica.machine.loader.transaction_states.state_at(int(entry[POSITION_WORD]))
            self._refused.set_coordinator(index, entry, state.transaction.coordinator)
            if state.transaction.coordinator == coordinator and state.state is State.REFUSED:
                transactions.append(RecoverableTransaction(int(entry[POSITION_WORD]), 0, state))
        return transactions

    async def _may_be_posted(self, logged: TransactionState) -> bool:
        """Return whether a refused commit, release or reversal could succeed on a retry.

        That is the case if this group refused it because the original transfer was missing, but that transfer took
        effect at the coordinator.
        """
        if logged.reason != Outcome.FOLLOWED_MISSING:
            return False
        leg = logged.transaction.rows[logged.leg * RECORD_BYTES :]
        originals = await self._groups.fetch_transfers(logged.transaction.coordinator, [leg[_ORIGINAL_ID_BYTES]])
        return any(original.outcome <= EFFECTIVE_OUTCOME_MAX for original in originals.values())
