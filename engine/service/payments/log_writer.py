"""Serves LogPayments, and logs which plans are finished. Use it only on the event loop."""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from engine.core.payment_log import OPEN_PLANS_MAX, AppendPlan, Entry, Finish, OpenPlan
from engine.messages.message_codec import ids_to_words
from engine.messages.texts import Texts, read_texts
from engine.payments.group_messages import Values, decode_log_entries, encode_message
from engine.rpc.faults import CallFailed, overloaded, stale_placement
from engine.service.background_tasks import start_background_task
from engine.service.pipeline.kinds import wrap_payment_entries
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica

LOG: Final = logging.getLogger(__name__)

FINISH_DELAY_S: Final = 0.5
"""How long the entries of finished plans wait for company. Reads see them earlier, in memory."""
FINISH_S_MAX: Final = 5.0
FINISHES_PER_RECORD_MAX: Final = 4096


class PaymentLogWriter:
    """Logs the entries of the payment log at a leader. Its coroutines raise `CallFailed`."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._finished = replica, dict[bytes, Finish]()
        """The latest finished plan of each payment, until its entry is logged."""
        self._flush_task: asyncio.Task[None] | None = None

    async def serve(self, operations: bytes, deadline_s: float) -> bytes:
        """Log some encoded `LogEntry` operations, and return their encoded results."""
        replica, items, texts = self._replica, decode_log_entries(operations), Texts()
        await self.require_leader(deadline_s)
        self.require_slots([item.account for item in items if item.account])
        entries: list[Entry] = [item.entry for item in items if item.entry is not None]
        has_plans = any(isinstance(entry, AppendPlan) for entry in entries)
        if has_plans and len(replica.machine.store.payments.open_plans) >= OPEN_PLANS_MAX:
            raise CallFailed(overloaded("too many commits and refunds have no outcome yet; retry with the same ids"))
        for item in items:
            texts |= read_texts(item.texts) if item.texts else {}
        if entries:
            values = iter(await self._log(entries, texts, deadline_s))
        else:
            await replica.log_texts(texts, deadline_s, frees=False)
        return encode_message([Values(() if item.entry is None else (next(values),)) for item in items])

    async def require_leader(self, deadline_s: float) -> None:
        """Fail unless this replica leads a group that owns accounts."""
        await self._replica.wait_for_accounts(deadline_s)
        self._replica.require_leader()

    def require_slots(self, accounts: Sequence[bytes]) -> None:
        """Fail unless this group owns the slots of the accounts, and therefore the facts of their payments."""
        replica = self._replica
        is_only_group = replica.settings().only_group == replica.identity.group
        if accounts and not is_only_group and not replica.machine.ledger_state.owns_ids(ids_to_words(accounts)):
            raise CallFailed(stale_placement("another group stores the terms of this payment; retry at a router"))

    def find_open_plan(self, payment: bytes) -> OpenPlan | None:
        """Return a payment's newest plan unless it is finished. Any thread may call this."""
        # Read this first, because an entry leaves memory only after it is applied.
        finish = self._finished.get(payment)
        plan = self._replica.machine.store.payments.open_plans.get(payment)
        return None if plan is None or (finish is not None and finish.version == plan.version) else plan

    def note_finished(self, finishes: Iterable[Finish]) -> None:
        """Treat plans as finished from now on. After a crash, they are posted again, which is harmless."""
        for finish in finishes:
            plan = self._replica.machine.store.payments.open_plans.get(finish.payment)
            if plan is not None and (plan.version, plan.request) == (finish.version, finish.request):
                self._finished[finish.payment] = finish
        if self._finished and self._flush_task is None:
            self._flush_task = start_background_task(self._flush(), "log the finished plans of payments")

    async def _flush(self) -> None:
        try:
            await asyncio.sleep(FINISH_DELAY_S)
            while self._finished:
                finishes = list(islice(self._finished.values(), FINISHES_PER_RECORD_MAX))
                await self._log(list(finishes), {}, asyncio.get_running_loop().time() + FINISH_S_MAX)
                for finish in finishes:
                    if self._finished.get(finish.payment) is finish:
                        del self._finished[finish.payment]
                if len(finishes) < FINISHES_PER_RECORD_MAX:
                    break
        except CallFailed as error:
            LOG.info("finished plans of payments were not logged, so they will be repeated: %s", error)
            self._finished.clear()
        finally:
            self._flush_task = None
        self.note_finished(())

    async def _log(self, entries: list[Entry], texts: Texts, deadline_s: float) -> list[bytes]:
        caller = Caller("", 1, epoch=self._replica.settings().placement_epoch, texts=texts)
        write = wrap_payment_entries(entries, caller, deadline_s)
        write.frees = all(isinstance(entry, Finish) for entry in entries)
        return (await self._replica.submit(write)).results
