"""Predicts the results of a batch of transfers, and stores nothing.

The dry run reads everything that the ledger rules look at: the accounts, the original transfers, the transfers that
already have one of the ids, and the closed days. It loads them into the reference model (`engine.core.model`) as if one
group owned them all, and applies the batch there. The rules are therefore those that the kernel is tested against.

All reads need the caller's roles, so a dry run shows nothing that its caller could not read.
"""

import asyncio
from collections.abc import Sequence
from datetime import date
from typing import Any, Final, cast

from engine.access.callers import denied_transfers, get_owner_scope
from engine.core.accounts.controls import CREDITS_BLOCKED, DEBITS_BLOCKED, Controls
from engine.core.accounts.velocity_limits import NO_LIMIT, PeriodUsage, VelocityLimit
from engine.core.books import Books, PeriodLock
from engine.core.business_days import NO_CLOSED_DAY, CalendarState, ClosedDay
from engine.core.conditions import is_condition
from engine.core.formats.log_record import NEWEST_VERSION
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import DEPENDENT_KINDS, Kind, Words
from engine.core.model.model import Model, split_into_chains
from engine.core.model.routes import Route
from engine.core.model.rules import LIMIT_FLAGS, STATUS_FLAGS
from engine.core.model.state import ModelAccount, RecordedChain, SideTotals, StoredRecord
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.roles import Role
from engine.core.settings import Settings
from engine.messages.batch import batch_from_request, find_item_faults
from engine.payments.caller_session import CallerSession
from engine.rpc.faults import Fault, fault_to_status
from engine.rpc.grpc.server import Context
from postingengine.accounts import AccountState, Allowance, Limits
from postingengine.common.amounts import uint128, unsigned
from postingengine.common.ids import as_id
from postingengine.common.rows import Flag as ClientFlag
from postingengine.messages import transfer_message
from postingengine.statements import ReservationState, StoredTransfer
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse, PostTransfersRequest
from postingengine.v1.transfer_pb2 import Transfer, TransferResult

_ENDINGS: Final = {
    ReservationState.COMMITTED: Outcome.RESERVATION_ALREADY_COMMITTED,
    ReservationState.RELEASED: Outcome.RESERVATION_ALREADY_RELEASED,
    ReservationState.EXPIRED: Outcome.RESERVATION_EXPIRED,
}
_END_OF_TIME_NS: Final = 1 << 63
_RULE_FLAGS: Final = int(LIMIT_FLAGS | STATUS_FLAGS)
"""The flags that the model needs. A split account becomes an ordinary account with the sum of its buckets."""


class _ScratchLedger(Model):
    """A model that owns every account. Its time stays at the start, because the reads have applied all expiries."""

    def __init__(self) -> None:
        super().__init__(0)
        self.rules = NEWEST_VERSION
        self.split_accounts = set[bytes]()

    def has_remote_home(self, account_id: bytes) -> bool:
        """Return False, because there is no other group."""
        return False

    def check_route(self, events: Sequence[Event]) -> Route:
        """Keep every chain in this model."""
        return Route.HERE

    def measure_leg(self, event: Event) -> tuple[Any, int]:
        """Refuse a condition on a split account, whose buckets this model has added up."""
        if is_condition(event) and event.debit in self.split_accounts:
            return Outcome.CONDITION_ON_SPLIT_ACCOUNT, 0
        return super().measure_leg(event)

    def add_account(self, state: AccountState) -> None:
        """Load an account with its balances, limits and controls."""
        balance, blocks = (
            state.balance,
            DEBITS_BLOCKED * bool(state.debit_block) | CREDITS_BLOCKED * bool(state.credit_block),
        )
        account = ModelAccount(
            state.ledger, state.code, state.flags & _RULE_FLAGS, state.overdraft_limit, cast(Any, None)
        )
        account.debits = SideTotals(balance.debits_posted, balance.debits_reserved)
        account.credits = SideTotals(balance.credits_posted, balance.credits_reserved)
        account.set_controls(Controls(blocks, state.balance_max))
        account.velocity_limits = (
            _convert_limits(state.debit_limits, balance.debit_allowance),
            _convert_limits(state.credit_limits, balance.credit_allowance),
        )
        self.accounts[bytes(state.id)] = account
        self.velocity_account_count += any(account.velocity_limits)

    def add_chain(self, legs: Sequence[StoredTransfer], sent_events: dict[bytes, Event]) -> None:
        """Load a stored chain. A redacted leg takes its texts from the event that has its id, if there is one."""
        chain = RecordedChain()
        messages = [transfer_message(leg.transfer, is_linked=ClientFlag.LINKED in leg.transfer.flags) for leg in legs]
        for leg, event in zip(legs, unpack(_convert_to_rows(messages)[0].tobytes()), strict=True):
            if leg.redacted and event.id in sent_events:
                event = event._replace(reference=sent_events[event.id].reference)  # noqa: PLW2901
            record = StoredRecord(event, Outcome(leg.outcome), leg.position, leg.timestamp, chain, leg.moved)
            record.reversed, record.remaining = leg.reversed or 0, leg.remaining
            record.ended, record.adjusted_deadline = _ENDINGS.get(leg.reservation_state), _END_OF_TIME_NS
            record.adjusted_by = 0 if leg.adjusted_amount is None else leg.adjusted_amount - leg.moved
            chain.legs.append(record)
            self.history[event.id] = record


def _convert_limits(limits: Limits | None, allowance: Allowance | None) -> VelocityLimit | None:
    if limits is None or allowance is None:
        return None
    day, month = (
        PeriodUsage(spent, 0, _END_OF_TIME_NS) for spent in (allowance.spent_today, allowance.spent_this_month)
    )
    return VelocityLimit(tuple(NO_LIMIT if limit is None else int(limit) for limit in limits), day, month)


def _convert_day(day: str, cutoff_ns: int) -> ClosedDay:
    return ClosedDay(date.fromisoformat(day).toordinal(), cutoff_ns) if day else NO_CLOSED_DAY


def _convert_to_rows(transfers: Sequence[Transfer]) -> tuple[Words, list[Fault]]:
    batch = batch_from_request(PostTransfersRequest(transfers=transfers))
    return batch.words, batch.faults


class DryRun:
    """Predicts one batch for one caller."""

    def __init__(self, session: CallerSession, context: Context) -> None:
        self._session, self._context, self._ledger = session, context, _ScratchLedger()

    async def predict(self, transfers: Sequence[Transfer]) -> list[TransferResult]:
        """Return the result that each transfer would have now. Raises `CallFailed` or the client's `Fault`."""
        rows, unreadable = _convert_to_rows(transfers)
        faults = {fault.item: fault for fault in self._find_denials(rows) + find_item_faults(rows, unreadable)}
        events = [event for index, event in enumerate(unpack(rows.tobytes())) if index not in faults]
        await self._load(events)
        predictions = iter(
            self._apply([transfer for index, transfer in enumerate(transfers) if index not in faults], events)
        )
        return [
            TransferResult(fault=fault_to_status(faults[index])) if index in faults else next(predictions)
            for index in range(len(transfers))
        ]

    def _find_denials(self, rows: Words) -> list[Fault]:
        """Return the faults of a missing role. The reads check a caller whose roles are limited to owners."""
        is_limited_to_owners = get_owner_scope(self._context, Role.POST, self._session.deadline_s) is not None
        return [] if is_limited_to_owners else denied_transfers(self._context, rows)

    async def _load(self, events: Sequence[Event]) -> None:
        ledger, events_by_id = self._ledger, {event.id: event for event in events}
        account_ids = list({account: None for event in events for account in (event.debit, event.credit)})
        original_ids = {event.followed: None for event in events if event.kind in DEPENDENT_KINDS}
        ledger.ledgers = {event.ledger for event in events}
        for account in filter(None, await self._session.accounts(account_ids)):
            ledger.add_account(account)
        if tested_ids := {
            event.debit: None for event in events if is_condition(event) and event.debit in ledger.accounts
        }:
            request = GetAccountsRequest(ids=tested_ids, with_buckets=True, only_balances=True)
            tested = (await self._session.call("GetAccounts", request, GetAccountsResponse)).accounts
            ledger.split_accounts = {id for id, account in zip(tested_ids, tested, strict=True) if account.buckets}
        while original_ids:  # The velocity limits of a reversed commit depend on its reservation.
            originals = list(filter(None, await self._session.transfers(original_ids)))
            for original in originals:
                ledger.add_chain([original], events_by_id)
            commits = (leg.transfer for leg in originals if int(leg.transfer.kind) == Kind.COMMIT)
            original_ids = {id: None for commit in commits if (id := as_id(commit.followed)) not in ledger.history}
        for stored in filter(None, await self._session.transfers(events_by_id, hidden_as_missing=True)):
            if as_id(stored.transfer.id) not in ledger.history:
                ledger.add_chain(await self._session.chain(stored.transfer.id), events_by_id)
        if any(event.effective_at for event in events):
            await self._load_closed_days()

    async def _load_closed_days(self) -> None:
        call = self._session.call
        days, books = await asyncio.gather(
            call("ReadDays", admin.ReadDaysRequest(), admin.ReadDaysResponse),
            call("ReadBookSettings", admin.ReadBookSettingsRequest(), admin.ReadBookSettingsResponse),
        )
        closed_days = tuple(_convert_day(day.date, day.cut) for day in days.days.closed[-1:])
        lock = PeriodLock(through=_convert_day(books.settings.locked_through, books.settings.locked_until))
        self._ledger.settings = Settings("", 0, (), (), days=CalendarState(closed=closed_days), books=Books(lock=lock))

    def _apply(self, transfers: Sequence[Transfer], events: Sequence[Event]) -> list[TransferResult]:
        history = self._ledger.history
        remaining_amounts = {id: record.remaining for id, record in history.items()}
        results, predictions = self._ledger.apply_chains(split_into_chains(events), 0).results, []
        for transfer, event, result in zip(transfers, events, results, strict=True):
            is_replayed, moved = bool(result.flags & ResultFlag.REPLAYED), 0
            if result.outcome == Outcome.POSTED:
                # The model records no amount for a release, and only the difference for an adjustment.
                reported: dict[int, int] = {
                    Kind.RELEASE: remaining_amounts.get(event.followed, 0),
                    Kind.ADJUST: unsigned(transfer.amount),
                }
                moved = history[event.id].moved if is_replayed else reported.get(event.kind, history[event.id].moved)
            predictions.append(
                TransferResult(outcome=cast(Any, result.outcome), replayed=is_replayed, moved=uint128(moved))
            )
        return predictions
