"""Serves ReadPayments. All reads of a request share one job on the apply thread. Use it only on the event loop."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, cast

import numpy as np

from engine.core import payment_log
from engine.messages.message_codec import ids_to_words
from engine.payments.group_messages import (
    EndTurn,
    ListOverduePlans,
    MustWait,
    PaymentState,
    ReadFact,
    ReadPayment,
    ReadText,
    Result,
    Text,
    Values,
    decode_reads,
    encode_message,
)
from engine.payments.stored_legs import convert_chain, has_several_payees
from engine.payments.terms import name_stored_terms
from engine.rpc.faults import CallFailed, deadline_passed
from engine.service.payments.histories import Histories, JournalEnd
from engine.service.payments.log_writer import PaymentLogWriter
from engine.service.payments.turns import RequestQueues
from engine.service.reading.accounts import SHORT_IDS_MAX
from engine.service.reading.chains import find_leg_ids
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import encode_transfers
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenReferences
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Consistency

SHARED_HISTORY_S_MAX: Final = 0.05
"""How long the reads of histories may delay the other reads of their request."""
OVERDUE_BYTES_MAX: Final = 1 << 20
OVERDUE_PLANS_MAX: Final = 256
_LINEARIZABLE: Final = Consistency()
_MUST_WAIT: Final = MustWait()
_TIME_IS_UP: Final = deadline_passed(
    "the deadline passed while earlier requests of the same payment were running; retry with the same id"
)


class _Reading(NamedTuple):
    """The result of a `ReadPayment` before its history is added."""

    state: PaymentState
    end: JournalEnd
    locks: list[OpenReferences]
    """The prepared transactions that change the payment. Another group may already have decided them."""


class PaymentStateReader:
    """Reads payments for the servers that plan their later requests. Its coroutines raise `CallFailed`."""

    def __init__(self, replica: Replica, statements: StatementReader, writer: PaymentLogWriter) -> None:
        self._replica, self._writer = replica, writer
        self._queues, self._histories = RequestQueues(), Histories(replica, statements)

    async def serve(self, operations: bytes, deadline_s: float) -> bytes:
        """Serve some encoded operations, and return their encoded results."""
        await self._writer.require_leader(deadline_s)
        items = decode_reads(operations)
        if isinstance(items[0], ReadPayment) and items[0].may_wait:
            return encode_message([await self._read_alone(items[0], deadline_s)])
        for item in items:
            if isinstance(item, EndTurn):
                self._writer.note_finished(item.finished)
                self._queues.end(item.id, item.request)
        results: list[Result] = [_MUST_WAIT if isinstance(item, ReadPayment) else Values() for item in items]
        reads = {
            index: item for index, item in enumerate(items) if isinstance(item, ReadPayment) and self._may_read(item)
        }
        others = {index: item for index, item in enumerate(items) if not isinstance(item, ReadPayment | EndTurn)}
        if not (reads or others):
            return encode_message(results)

        def run_job() -> list[_Reading | None]:
            for index, item in others.items():
                results[index] = self._read_value(item)
            return self._read_states(list(reads.values()), SHORT_IDS_MAX) if reads else []

        readings = await self._replica.read(_LINEARIZABLE, deadline_s, run_job, is_short=True)
        ready = {
            index: (item, reading)
            for (index, item), reading in zip(reads.items(), readings, strict=True)
            if reading is not None and not reading.locks
        }
        if incomplete := [(item, reading) for item, reading in ready.values() if _needs_history(item, reading.state)]:
            await self._try_to_add_histories(incomplete, deadline_s)
        for index, (item, reading) in ready.items():
            if not _needs_history(item, reading.state):
                results[index] = reading.state
        return encode_message(results)

    def _may_read(self, operation: ReadPayment) -> bool:
        return not operation.takes_turn or self._queues.try_take(operation.id, operation.request)

    async def _try_to_add_histories(self, reads: Sequence[tuple[ReadPayment, _Reading]], deadline_s: float) -> None:
        """Add as many histories as `SHARED_HISTORY_S_MAX` allows. The readings must come from one job."""
        until_s, end = min(deadline_s, asyncio.get_running_loop().time() + SHARED_HISTORY_S_MAX), reads[0][1].end
        with suppress(CallFailed, TimeoutError):
            async with asyncio.timeout_at(until_s):
                payments = [(operation, reading.state.legs) for operation, reading in reads]
                prefetched = await self._histories.prefetch(payments, end, until_s)
                for operation, (state, _, _) in reads:
                    state.history = await self._histories.read(operation, state.legs, end, until_s, prefetched)

    async def _read_alone(self, operation: ReadPayment, deadline_s: float) -> PaymentState:
        replica, job = self._replica, partial(self._read_states, [operation], None)
        try:
            if operation.takes_turn:
                await self._queues.take(operation.id, operation.request, deadline_s)
            while True:
                reading = cast(_Reading, (await replica.read(_LINEARIZABLE, deadline_s, job))[0])
                if reading.locks:
                    await replica.transaction_waiter.require_finished(np.concatenate(reading.locks), deadline_s)
                    continue
                if _needs_history(operation, state := reading.state):
                    async with asyncio.timeout_at(deadline_s):
                        state.history = await self._histories.read(operation, state.legs, reading.end, deadline_s)
                if not _needs_history(operation, state):
                    return state
        except TimeoutError:
            raise CallFailed(_TIME_IS_UP) from None

    def _read_value(self, operation: ReadFact | ReadText | ListOverduePlans) -> Result:
        """Serve an operation that needs no leg. Runs on the apply thread."""
        store = self._replica.machine.store
        if isinstance(operation, ReadFact):
            self._writer.require_slots([operation.account])
            value = payment_log.read_fact(store.payments.read_value, operation.payment, operation.name)
            return Values(() if value is None else (value,))
        if isinstance(operation, ReadText):
            text = store.texts.read_texts([operation.key]).get(operation.key)
            return Text() if text is None else Text(text.description, text.metadata)
        plans, size_bytes = list[bytes](), 0
        overdue = map(self._read_open_plan, store.payments.list_overdue(self._replica.now_ns()))
        for plan in islice(filter(None, overdue), OVERDUE_PLANS_MAX):
            plans.append(plan)
            if (size_bytes := size_bytes + len(plan)) > OVERDUE_BYTES_MAX:
                break
        return Values(tuple(plans))

    def _read_open_plan(self, payment: bytes) -> bytes | None:
        open_plan = self._writer.find_open_plan(payment)
        return None if open_plan is None else self._read_plan(payment, open_plan.request)

    def _read_plan(self, payment: bytes, request: bytes) -> bytes | None:
        return payment_log.read_plan(self._replica.machine.store.payments.read_value, payment, request)

    def _read_states(self, operations: Sequence[ReadPayment], legs_max: int | None) -> list[_Reading | None]:
        """Read payments, with None for a payment of more than `legs_max` legs. Runs on the apply thread."""
        replica, machine, count = self._replica, self._replica.machine, len(operations)
        named = encode_transfers(replica, ids_to_words([item.id for item in operations]))
        chains: list[list[StoredTransfer] | None] = [[] if stored is None else [stored] for stored in named.parse()]
        locks = [[named.locks[index]] if index in named.locks else [] for index in range(count)]
        linked_ids = {
            index: operations[index].id for index, chain in enumerate(chains) if chain and chain[0].chain_state
        }
        leg_ids = dict(
            zip(linked_ids, find_leg_ids(replica, list(linked_ids.values())) if linked_ids else (), strict=True)
        )
        for index in [index for index, ids in leg_ids.items() if legs_max is not None and len(ids) > legs_max]:
            chains[index] = None
            del leg_ids[index]
        if leg_ids:
            linked, start = encode_transfers(replica, np.concatenate(list(leg_ids.values()))), 0
            transfers = linked.parse()
            for index, ids in leg_ids.items():
                items = range(start, start := start + len(ids))
                chains[index] = [stored for item in items if (stored := transfers[item]) is not None]
                locks[index] = [linked.locks[item] for item in items if item in linked.locks]
        request_ids = ids_to_words([item.request or item.id for item in operations])
        has_requests = (machine.loader.find_positions(request_ids) >= 0).tolist()
        end = JournalEnd(machine.applied_index, machine.ledger_state.next_position)
        return [
            None if chain is None else _Reading(self._build_state(item, chain, has_request), end, own_locks)
            for item, chain, has_request, own_locks in zip(operations, chains, has_requests, locks, strict=True)
        ]

    def _build_state(self, operation: ReadPayment, chain: Sequence[StoredTransfer], has_request: bool) -> PaymentState:
        state, read = PaymentState(convert_chain(chain), 0), self._replica.machine.store.payments.read_value
        if state.legs and operation.request:
            payment = state.legs[0].id
            state.version, state.has_request = payment_log.read_version(read, payment), has_request
            if state.version:
                state.own_plan, state.open_plan = (
                    self._read_plan(payment, operation.request),
                    self._read_open_plan(payment),
                )
        if has_several_payees(state.legs):
            state.terms = payment_log.read_fact(read, state.legs[0].id, name_stored_terms(state.legs))
        return state


def _needs_history(operation: ReadPayment, state: PaymentState) -> bool:
    if state.history is not None:
        return False
    if operation.changes_max:
        return any(leg.has_changed for leg in state.legs)
    return (
        bool(operation.commits_max) and not state.own_plan and any(leg.state and leg.has_changed for leg in state.legs)
    )
