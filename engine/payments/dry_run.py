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

from google.protobuf.message import Message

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
from engine.core.scheme_options import NAMED_FLAG_BITS, NamedFlag
from engine.core.settings import Settings
from engine.messages.batch import Batch, find_item_faults
from engine.messages.message_codec import transfers_to_rows
from engine.messages.row_results import RowResult
from engine.payments.caller_session import CallerSession
from engine.rpc.faults import Fault
from engine.rpc.grpc.server import Context
from postingengine.common.amounts import unsigned
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.account_pb2 import AccountState, Allowance, Limits
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.transfer_pb2 import (
    RESERVATION_STATE_COMMITTED,
    RESERVATION_STATE_EXPIRED,
    RESERVATION_STATE_RELEASED,
    StoredTransfer,
)

_ENDINGS: Final = {
    RESERVATION_STATE_COMMITTED: Outcome.RESERVATION_ALREADY_COMMITTED,
    RESERVATION_STATE_RELEASED: Outcome.RESERVATION_ALREADY_RELEASED,
    RESERVATION_STATE_EXPIRED: Outcome.RESERVATION_EXPIRED,
}
_END_OF_TIME_NS: Final = 1 << 63
_EXPECTS_TOTAL_BIT: Final = NAMED_FLAG_BITS[Kind.ADJUST, NamedFlag.EXPECTS_TOTAL]
"""Marks an adjustment whose amount has the expected total in its upper word."""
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
        settings, balances = state.account, state.balances
        blocks = DEBITS_BLOCKED * bool(settings.debit_block) | CREDITS_BLOCKED * bool(settings.credit_block)
        flags, overdraft = sum(settings.flags) & _RULE_FLAGS, unsigned(settings.overdraft_limit)
        account = ModelAccount(settings.ledger, settings.code, flags, overdraft, cast(Any, None))
        account.debits = SideTotals(unsigned(balances.debits_posted), unsigned(balances.debits_reserved))
        account.credits = SideTotals(unsigned(balances.credits_posted), unsigned(balances.credits_reserved))
        account.set_controls(Controls(blocks, _read_amount(settings, "balance_max")))
        account.velocity_limits = (
            _convert_limits(settings.debit_limits, balances.debit_allowance)
            if settings.HasField("debit_limits")
            else None,
            _convert_limits(settings.credit_limits, balances.credit_allowance)
            if settings.HasField("credit_limits")
            else None,
        )
        self.accounts[settings.id] = account
        self.velocity_account_count += any(account.velocity_limits)

    def add_chain(self, legs: Sequence[StoredTransfer], sent_events: dict[bytes, Event]) -> None:
        """Load a stored chain. A redacted leg takes its texts from the event that has its id, if there is one."""
        chain, (rows, _) = RecordedChain(), transfers_to_rows([leg.transfer for leg in legs], {})
        for leg, event in zip(legs, unpack(rows.tobytes()), strict=True):
            if leg.redacted and event.id in sent_events:
                event = event._replace(reference=sent_events[event.id].reference)  # noqa: PLW2901
            moved, adjusted = unsigned(leg.moved), _read_amount(leg, "adjusted_amount")
            record = StoredRecord(event, Outcome(leg.outcome), leg.position, leg.timestamp, chain, moved)
            record.reversed, record.remaining = unsigned(leg.reversed), unsigned(leg.remaining)
            record.ended, record.adjusted_deadline = _ENDINGS.get(leg.reservation_state), _END_OF_TIME_NS
            record.adjusted_by = 0 if adjusted is None else adjusted - moved
            chain.legs.append(record)
            self.history[event.id] = record


def _read_amount(message: Message, field: str) -> int | None:
    return unsigned(getattr(message, field)) if message.HasField(field) else None


def _convert_limits(limits: Limits, allowance: Allowance) -> VelocityLimit:
    spent = allowance.spent_today, allowance.spent_this_month
    day, month = (PeriodUsage(unsigned(amount), 0, _END_OF_TIME_NS) for amount in spent)
    bounds = (_read_amount(limits, field) for field in ("payment_max", "day_max", "month_max"))
    return VelocityLimit(tuple(NO_LIMIT if bound is None else bound for bound in bounds), day, month)


def _convert_day(day: str, cutoff_ns: int) -> ClosedDay:
    return ClosedDay(date.fromisoformat(day).toordinal(), cutoff_ns) if day else NO_CLOSED_DAY


class DryRun:
    """Predicts one batch for one caller."""

    def __init__(self, session: CallerSession, context: Context) -> None:
        self._session, self._context, self._ledger = session, context, _ScratchLedger()

    async def predict(self, batch: Batch) -> list[RowResult]:
        """Return the result that each row would have now. Raises `CallFailed`."""
        rows = batch.words
        faults = {fault.item: fault for fault in self._find_denials(rows) + find_item_faults(rows, batch.faults)}
        events = [event for index, event in enumerate(unpack(rows.tobytes())) if index not in faults]
        await self._load(events)
        predictions = iter(self._apply(events))
        return [RowResult(fault=faults[index]) if index in faults else next(predictions) for index in range(len(rows))]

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
            originals = [item.stored for item in await self._session.transfers(original_ids)]
            for original in originals:
                ledger.add_chain([original], events_by_id)
            commits = (leg.transfer for leg in originals if leg.transfer.kind == Kind.COMMIT.value)
            original_ids = {commit.followed: None for commit in commits if commit.followed not in ledger.history}
        for item in await self._session.transfers(events_by_id, hidden_as_missing=True):
            if (id := item.stored.transfer.id) not in ledger.history:
                ledger.add_chain(await self._session.chain(id), events_by_id)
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

    def _apply(self, events: Sequence[Event]) -> list[RowResult]:
        history = self._ledger.history
        remaining_amounts = {id: record.remaining for id, record in history.items()}
        results, predictions = self._ledger.apply_chains(split_into_chains(events), 0).results, []
        for event, result in zip(events, results, strict=True):
            is_replayed, moved = bool(result.flags & ResultFlag.REPLAYED), 0
            if result.outcome == Outcome.POSTED:
                # The model records no amount for a release, and only the difference for an adjustment.
                reported: dict[int, int] = {
                    Kind.RELEASE: remaining_amounts.get(event.followed, 0),
                    Kind.ADJUST: event.amount % (1 << 64) if event.flags & _EXPECTS_TOTAL_BIT else event.amount,
                }
                moved = history[event.id].moved if is_replayed else reported.get(event.kind, history[event.id].moved)
            predictions.append(RowResult(result.outcome, is_replayed, moved))
        return predictions
