"""Calls the cluster through the public client, recording each request before it is sent and each response after."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from functools import partial
from itertools import cycle
from typing import Any, Final

from chaos.generator.operations import parse_metadata
from chaos.history import (
    BALANCES,
    EVENTS,
    HOLDS,
    LOCK,
    LOOKUPS,
    ORDER_BALANCES,
    OWN,
    PAST,
    PAYMENT,
    POST,
    STALE,
    STATEMENT,
    UPDATE,
    Control,
    HistoricalBalance,
    HistoryWriter,
    LegResult,
    ObservedBalance,
    ObservedPaymentResult,
    ObservedReservation,
    ObservedTransfer,
    RecordedEvent,
    RecordedLeg,
    RecordedPayment,
    RecordedStatementLine,
    RecordedUpdate,
    RunAccount,
)
from postingengine import (
    NO_LIMIT,
    AccountFlag,
    AccountState,
    AccountUpdate,
    AsyncClient,
    Consistency,
    Fault,
    Flag,
    Kind,
    Payment,
    Result,
    Transfer,
)
from postingengine import Event as Happened
from postingengine.events import Place
from postingengine.faults import fault_of

Send = Callable[[], Awaitable[list[Result]]]
"""Sends one payment, and returns its results or raises its `Fault`."""

NS_PER_S: Final = 10**9
PAGE_LINES: Final = 4000
SUBSCRIPTION_DURATIONS_S: Final = (0.5, 5.0, 20.0)
"""The successive durations, in seconds, for which an event subscriber stays with one server.

It then resumes from its cursor on the next server.
"""
PAUSE_S: Final = 0.5
_CONSISTENCIES: Final = {
    BALANCES: Consistency.LINEARIZABLE,
    OWN: Consistency.OWN_WRITES,
    STALE: Consistency.STALE,
}


class CallRecorder:
    """Makes and records the calls of one run. A failed read returns None, and a failed post returns its `Fault`."""

    def __init__(
        self,
        servers: Sequence[AsyncClient],
        writer: HistoryWriter,
        accounts: dict[str, RunAccount],
        ledger: int,
        after_ns: int = 0,
    ) -> None:
        """Set up the recorder. `servers` are clients of one cluster that each prefer a different server.

        `after_ns` is the initial value of the run's clock, in nanoseconds.
        """
        self.servers, self._writer, self._ledger = servers, writer, ledger
        self._ids = {name: bytes.fromhex(account.id) for name, account in accounts.items()}
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time() - after_ns / NS_PER_S
        self.highest_positions: dict[int, int] = {}
        """Per group, the highest journal position in any response to a post."""

    def now_ns(self) -> int:
        """Return the nanoseconds since the start of the run."""
        return int((self._loop.time() - self._began_s) * NS_PER_S)

    def note(self, text: str, kind: str) -> None:
        """Record a note about a fault. For `kind`, see `history.HistoryNote`."""
        self._writer.write_note(self.now_ns(), text, kind)

    def record_load_end(self) -> None:
        """Record in the history that the run has stopped generating load."""
        self._writer.write_load_end(self.now_ns())

    async def post(
        self, by: str, legs: Sequence[RecordedLeg], client_number: int, timeout_s: float, send: Send | None = None
    ) -> list[LegResult] | Fault:
        """Post a transfer or chain through client `client_number`, and return its results or its `Fault`.

        `send` replaces the call for a transfer that belongs to a batch (see `prepare_batch`).
        """
        transfers = [self._build_transfer(leg) for leg in legs]
        call_number = self._writer.write_request(self.now_ns(), POST, by, client_number, legs=legs, timeout_s=timeout_s)
        try:
            results = await (send or partial(self.servers[client_number].post_chain, transfers, timeout_s=timeout_s))()
            amounts = await _read_moved_amounts(self.servers[client_number], results, timeout_s)
        except Fault as fault:
            self._fail(call_number, fault, unsupported=is_unsupported(legs, fault))
            return fault
        leg_results = [
            LegResult(result.outcome.name, result.timestamp, result.group, result.position, result.replayed, moved)
            for result, moved in zip(results, amounts, strict=True)
        ]
        self._writer.write_response(call_number, self.now_ns(), leg_results)
        self.track_positions(leg_results)
        return leg_results

    async def post_payment(
        self,
        recorded: RecordedPayment,
        payment: Payment,
        ids: Mapping[str, bytes],
        client_number: int,
        timeout_s: float,
    ) -> bool:
        """Send a request of an order, and return whether it has an outcome. `ids` has the order's accounts by name."""
        number = self._writer.write_request(
            self.now_ns(), PAYMENT, "orders", client_number, names=[recorded.id], timeout_s=timeout_s, payment=recorded
        )
        try:
            result = await self.servers[client_number].post_payment(payment, timeout_s=timeout_s)
        except Fault as fault:
            self._fail(number, fault)
            return False
        names = {id: name for name, id in ids.items()}
        # An amount has all decimals of its ledger, so its digits are its minor units.
        legs = [(names[leg.debit], names[leg.credit], int(f"{leg.amount:f}".replace(".", ""))) for leg in result.legs]
        self._writer.write_response(number, self.now_ns(), [ObservedPaymentResult(result.outcome.name, legs)])
        return True

    async def read_order_balances(self, ids: Mapping[str, bytes], client_number: int, timeout_s: float) -> bool:
        """Read the accounts of the orders, which `ids` has by name, and return whether the read has succeeded."""

        async def read() -> list[ObservedBalance]:
            states = await self.servers[client_number].accounts(list(ids.values()), timeout_s=timeout_s)
            return [_to_observed_balance(state) if state else ObservedBalance(0, 0, 0, 0, 0) for state in states]

        return await self._read(ORDER_BALANCES, "orders", client_number, list(ids), read) is not None

    def prepare_batch(self, legs: Sequence[RecordedLeg], client_number: int, timeout_s: float) -> list[Send]:
        """Return a `send` for each transfer of one batch. The batch leaves after all of them have been called."""
        waiting_count, sent = len(legs), self._loop.create_future()

        async def send(index: int) -> list[Result]:
            nonlocal waiting_count
            waiting_count -= 1
            if not waiting_count:  # Every request is now in the history.
                transfers = list(map(self._build_transfer, legs))
                try:
                    sent.set_result(await self.servers[client_number].post_batch(transfers, timeout_s=timeout_s))
                except Fault as fault:
                    sent.set_result([fault] * len(legs))
            if isinstance(result := (await sent)[index], Fault):
                raise result
            return [result]

        return [partial(send, index) for index in range(len(legs))]

    async def update_account(
        self, name: str, update: RecordedUpdate, client_number: int, timeout_s: float
    ) -> str | Fault:
        """Set or lift an account's control, and return the outcome or the `Fault`."""
        request = AccountUpdate(
            self._ids[name], self._ledger, update.version, id=bytes.fromhex(update.id), **_build_changes(name, update)
        )
        number = self._writer.write_request(
            self.now_ns(), UPDATE, "controls", client_number, names=[name], update=update
        )
        try:
            result = await self.servers[client_number].update_account(request, timeout_s=timeout_s)
        except Fault as fault:
            self._fail(number, fault)
            return fault
        response = LegResult(result.outcome.name, result.timestamp, result.group, result.position, result.replayed)
        self._writer.write_response(number, self.now_ns(), [response])
        return response.outcome

    async def lock_period(self, end_ns: int, client_number: int, timeout_s: float) -> bool:
        """Lock the days before the midnight `end_ns`, and return whether every group has the lock."""

        async def lock() -> list[LegResult]:
            last_day = datetime.fromtimestamp(end_ns // NS_PER_S - 1, UTC).date()
            await self.servers[client_number].lock_period(last_day, timeout_s=timeout_s)
            return []

        return await self._read(LOCK, "locks", client_number, (), lock, end_ns) is not None

    def track_positions(self, results: Iterable[LegResult]) -> None:
        """Update the highest known journal position of each group from `results`."""
        for result in results:
            if result.position is not None:
                self.highest_positions[result.group] = max(result.position, self.highest_positions.get(result.group, 0))

    async def read_balances(
        self, by: str, names: Sequence[str], client_number: int, timeout_s: float, do: str = BALANCES
    ) -> list[ObservedBalance] | None:
        """Read account balances. `do` selects the consistency level: BALANCES, OWN or STALE."""

        async def read() -> list[ObservedBalance]:
            ids, consistency = [self._ids[name] for name in names], _CONSISTENCIES[do]
            states = await self.servers[client_number].accounts(ids, consistency=consistency, timeout_s=timeout_s)
            return [_to_observed_balance(state) if state else ObservedBalance(0, 0, 0, 0, 0) for state in states]

        return await self._read(do, by, client_number, names, read)

    async def read_historical_balances(
        self, by: str, names: Sequence[str], time: int, client_number: int, timeout_s: float
    ) -> list[HistoricalBalance] | None:
        """Read the balances of accounts at a past time, with one concurrent request per account."""

        async def one(name: str) -> HistoricalBalance:
            balance = await self.servers[client_number].balance_at(self._ids[name], time, timeout_s=timeout_s)
            return HistoricalBalance(balance.debits_posted, balance.credits_posted, balance.read_at.as_of)

        async def read() -> list[HistoricalBalance]:
            return list(await asyncio.gather(*map(one, names)))

        return await self._read(PAST, by, client_number, names, read, time)

    async def read_reservations(
        self, by: str, ids: Sequence[str], client_number: int, timeout_s: float
    ) -> list[ObservedReservation] | None:
        """Read the state and remaining amount of reservations."""

        async def read() -> list[ObservedReservation]:
            transfers = await self.servers[client_number].transfers(map(bytes.fromhex, ids), timeout_s=timeout_s)
            return [
                ObservedReservation(transfer.reservation_state.name, transfer.remaining)
                if transfer
                else ObservedReservation("NONE", 0)
                for transfer in transfers
            ]

        return await self._read(HOLDS, by, client_number, ids, read)

    async def look_up_transfers(
        self, by: str, ids: Sequence[str], client_number: int, timeout_s: float
    ) -> list[ObservedTransfer] | None:
        """Read the outcome and the reversed amount of transfers."""

        async def read() -> list[ObservedTransfer]:
            transfers = await self.servers[client_number].transfers(map(bytes.fromhex, ids), timeout_s=timeout_s)
            return [
                ObservedTransfer(transfer.outcome.name, transfer.reversed) if transfer else ObservedTransfer("NONE", 0)
                for transfer in transfers
            ]

        return await self._read(LOOKUPS, by, client_number, ids, read)

    async def read_statement(self, by: str, name: str, client_number: int, timeout_s: float) -> int | None:
        """Read an account's complete statement, and return its number of lines."""
        call_number = self._writer.write_request(self.now_ns(), STATEMENT, by, client_number, names=[name])
        count = 0
        pages = self.servers[client_number].statement_pages(
            self._ids[name], page_entries=PAGE_LINES, timeout_s=timeout_s
        )
        try:
            async for page in pages:
                lines = [
                    RecordedStatementLine(
                        entry.transfer_id.hex(),
                        entry.side.name,
                        entry.amount,
                        entry.running_balance,
                        entry.timestamp,
                        entry.group,
                        entry.position,
                    )
                    for entry in page
                ]
                self._writer.write_page(call_number, lines)
                count += len(lines)
        except Fault as fault:
            self._fail(call_number, fault)
            return None
        self._writer.write_response(call_number, self.now_ns(), count)
        return count

    async def follow_events(self, by: str, begin_ns: int, stop_event: asyncio.Event) -> int | None:
        """Subscribe to the run's accounts from `begin_ns`, and return the number of events received.

        The subscription ends after `stop_event` is set and the stream has passed every acknowledged payment.
        """
        call_number = self._writer.write_request(self.now_ns(), EVENTS, by, names=self._ids, time=begin_ns)
        cursor: str | int = begin_ns
        count = 0
        for server, duration_s in zip(cycle(self.servers), cycle(SUBSCRIPTION_DURATIONS_S), strict=False):
            switch_at_s = self._loop.time() + duration_s
            try:
                async with aclosing(
                    server.event_batches(cursor, accounts=self._ids.values(), refusals=True)
                ) as batches:
                    async for batch in batches:
                        cursor = batch.cursor
                        if batch:
                            self._writer.write_page(call_number, [_to_recorded_event(event) for event in batch])
                            count += len(batch)
                        if stop_event.is_set() and self._has_caught_up(batch.places):
                            self._writer.write_response(call_number, self.now_ns(), count)
                            return count
                        if self._loop.time() > switch_at_s:
                            break
            except Fault as fault:
                # a permanent error after the first batch means that a valid cursor was refused
                if not fault.told.is_transient:
                    self._writer.write_failure(call_number, self.now_ns(), str(fault), unknown=cursor == begin_ns)
                    return None
                await asyncio.sleep(PAUSE_S)
        return None

    def _has_caught_up(self, places: Mapping[int, Place]) -> bool:
        """Return whether the event stream has passed the last acknowledged payment in every group."""
        return all(group in places and places[group].position > end for group, end in self.highest_positions.items())

    async def _read[ReadResult](
        self,
        do: str,
        by: str,
        client_number: int,
        names: Sequence[str],
        read: Callable[[], Awaitable[list[ReadResult]]],
        time: int = 0,
    ) -> list[ReadResult] | None:
        call_number = self._writer.write_request(self.now_ns(), do, by, client_number, names=names, time=time)
        try:
            results = await read()
        except Fault as fault:
            self._fail(call_number, fault)
            return None
        self._writer.write_response(call_number, self.now_ns(), results)
        return results

    def _fail(self, number: int, fault: Fault, *, unsupported: bool = False) -> None:
        # A chain's fault lists the ids of all legs whose outcome is unknown.
        is_outcome_unknown = fault.outcome_unknown or bool(fault.ids)
        self._writer.write_failure(
            number, self.now_ns(), str(fault), unknown=is_outcome_unknown, unsupported=unsupported
        )

    def _build_transfer(self, leg: RecordedLeg) -> Transfer:
        flags = Flag.KEEP_REST if leg.keep_rest else Flag.NONE
        for name in filter(None, leg.flags.split(",")):
            flags |= Flag[name]
        optional_fields: dict[str, Any] = {"followed": bytes.fromhex(leg.of)} if leg.of else {}
        if leg.reference:
            optional_fields["reference"] = leg.reference
        return Transfer(
            self._ids[leg.debit],
            self._ids[leg.credit],
            leg.amount,
            self._ledger,
            Kind[leg.kind],
            bytes.fromhex(leg.id),
            flags,
            expires_after_s=leg.expires_s,
            code=leg.code,
            effective_at=leg.effective_at,
            description=leg.description,
            metadata=parse_metadata(leg.metadata),
            **optional_fields,
        )


def is_unsupported(legs: Sequence[RecordedLeg], fault: Fault) -> bool:
    """Return whether a payment is invalid or cannot span its groups, so that no attempt can succeed."""
    if fault.reason in ("BALANCING_IN_CHAIN", "CHAIN_OF_SEVERAL_DECIDERS"):  # Other chains only need an upgrade.
        return any("BALANCING" in leg.flags for leg in legs)
    return fault.code.name == "INVALID_ARGUMENT"


def format_metadata(metadata: Mapping[str, str]) -> str:
    """Format metadata as the history stores it."""
    return ",".join(f"{key}:{value}" for key, value in sorted(metadata.items()))


def _build_changes(name: str, update: RecordedUpdate) -> dict[str, Any]:
    """Return the fields of the `AccountUpdate` that sets or lifts a control."""
    block_reason = "" if update.lifts else "chaos test"
    changes: dict[str, dict[str, Any]] = {
        Control.FREEZE: {"frozen": not update.lifts},
        Control.DEBIT_BLOCK: {"debit_block": block_reason},
        Control.CREDIT_BLOCK: {"credit_block": block_reason},
        Control.BALANCE_MAX: {"balance_max": NO_LIMIT if update.lifts else update.balance_max},
        Control.BALANCE_LIMIT: {"add_balance_limit": AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS},
        Control.TEXTS: {"name": name, "description": "A former customer", "metadata": {"customer": name}},
        Control.REDACTION: {"closed": True, "redact": True},
    }
    return changes[update.control]


async def _read_moved_amounts(server: AsyncClient, results: Sequence[Result], timeout_s: float) -> list[int | None]:
    """Return the amounts that a payment moved, and look them up if its results omit any.

    Raises a `Fault` with an unknown outcome if that lookup fails, so that the payment is retried.
    """
    if all(result.moved is not None or not result.posted for result in results):
        return [result.moved for result in results]
    try:
        transfers = await server.transfers([result.id for result in results], timeout_s=timeout_s)
    except Fault as fault:
        raise fault_of(fault.told, outcome_unknown=True) from fault
    return [transfer.moved if transfer else None for transfer in transfers]


def _to_recorded_event(event: Happened) -> RecordedEvent:
    return RecordedEvent(
        event.id.hex(),
        event.kind.name,
        event.outcome.name,
        event.amount,
        event.timestamp,
        event.group,
        event.position,
        event.code,
        event.reference.text or "",
        event.description,
        format_metadata(event.metadata),
        event.redacted,
    )


def _to_observed_balance(state: AccountState) -> ObservedBalance:
    is_split = bool(state.flags & AccountFlag.BUCKET)
    overdraft = None if is_split else state.overdraft_limit
    balance, has_texts = state.balance, bool(state.name or state.description or state.metadata)
    return ObservedBalance(
        *balance[:4],
        balance.available,
        overdraft,
        balance.read_at.stale_ms,
        has_texts,
        balance.read_at.group,
        state.version,
    )
