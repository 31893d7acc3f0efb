"""Python client for the posting engine.

A refusal is returned as a `Result`, and a `Fault` is raised only if a request has no outcome. Retrying with the same id
never posts a transfer twice.

    async with AsyncClient("127.0.0.1:7400") as client:
        result = await client.post(alice, shop, Decimal("12.50"), ledger=1, id=id_of_name("order-17"))
        if not result.posted:
            print(result.outcome.name)

`Client` offers the same calls without asyncio. `postingengine.testing` starts an engine for your tests.
"""

from postingengine.account_history import AccountRevision
from postingengine.account_settings import list_all_controls, list_changed_controls
from postingengine.accounts import (
    Account,
    AccountFlag,
    AccountState,
    AccountStatus,
    AccountUpdate,
    Allowance,
    Balance,
    ControlChanges,
    Left,
    Limits,
    ReadPoint,
)
from postingengine.aio import AsyncClient, original_of
from postingengine.annotations import AnnotationChange, AnnotationOutcome, AnnotationResult, AnnotationRevision
from postingengine.balances import TransferBalances
from postingengine.books import BookSettings, ChartCode, FinancialLine, FinancialStatements
from postingengine.certificates import token_credentials
from postingengine.chain_amounts import amounts_moved
from postingengine.common.account_settings import CONTROLS, NO_LIMIT, AccountSetting
from postingengine.common.amounts import AMOUNT_ALL, Amount, minor_units, whole_units
from postingengine.common.certificates import read_key, read_pem
from postingengine.common.conditions import Condition, with_conditions
from postingengine.common.destinations import DESTINATIONS_MAX, Destination, legs_to_destinations
from postingengine.common.faults import Fault, InvalidItem, InvalidRequest
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import Id, as_id, id_of_name, parse_named_id
from postingengine.common.ledger_codes import LedgerCodes
from postingengine.common.ledgers import Ledger
from postingengine.common.leg_ids import id_for, leg_id
from postingengine.common.metadata import Metadata
from postingengine.common.payments import (
    Adjust,
    BasketItem,
    Commit,
    DestinationAmount,
    Fee,
    Part,
    Pay,
    Payment,
    Refund,
    Release,
)
from postingengine.common.periods import parse_period
from postingengine.common.rows import Flag, Kind
from postingengine.common.shares import key_legs, split_by_percentages, split_by_shares
from postingengine.common.sources import legs_from_sources
from postingengine.common.totals import AccountTotal
from postingengine.common.transfers import Time, Transfer
from postingengine.common.weights import Share
from postingengine.days import BusinessDay, BusinessDays, DayReport, GroupCutoff, LateTransfer, TrialBalanceLine
from postingengine.events import Event, EventBatch, EventEntry, EventKind
from postingengine.faults import DeadlineExceeded, NotAdmitted, NotAllowed, NotFound, Unavailable
from postingengine.finding import AccountSearch, Search, TransferPage
from postingengine.history import Step, TransferEvent, TransferHistory
from postingengine.ids import new_id
from postingengine.payments import (
    DestinationState,
    PaymentChange,
    PaymentLeg,
    PaymentResult,
    PaymentStatus,
    StoredPayment,
)
from postingengine.proposals import Proposal, ProposalState, Unlock
from postingengine.reading import Consistency
from postingengine.refunds import refund_backwards, refund_in_proportion
from postingengine.results import BatchResults, Result
from postingengine.shares import is_second_part
from postingengine.sources import commit_legs, has_hold_changed, read_hold, release_legs, second_source_id
from postingengine.statements import (
    Basis,
    ChainState,
    Entry,
    Page,
    PostedBalance,
    ReservationState,
    Side,
    StoredTransfer,
)
from postingengine.sync import Client
from postingengine.totals import Total, TotalLine, Totals
from postingengine.v1.outcomes import Outcome

__all__ = [
    "AMOUNT_ALL",
    "CONTROLS",
    "DESTINATIONS_MAX",
    "NO_LIMIT",
    "Account",
    "AccountFlag",
    "AccountRevision",
    "AccountSearch",
    "AccountSetting",
    "AccountState",
    "AccountStatus",
    "AccountTotal",
    "AccountUpdate",
    "Adjust",
    "Allowance",
    "Amount",
    "AnnotationChange",
    "AnnotationOutcome",
    "AnnotationResult",
    "AnnotationRevision",
    "AsyncClient",
    "Balance",
    "Basis",
    "BasketItem",
    "BatchResults",
    "BookSettings",
    "BusinessDay",
    "BusinessDays",
    "ChainState",
    "ChartCode",
    "Client",
    "Commit",
    "Condition",
    "Consistency",
    "ControlChanges",
    "DayReport",
    "DeadlineExceeded",
    "Destination",
    "DestinationAmount",
    "DestinationState",
    "Entry",
    "Event",
    "EventBatch",
    "EventEntry",
    "EventKind",
    "Fault",
    "Fee",
    "FinancialLine",
    "FinancialStatements",
    "Flag",
    "GroupCutoff",
    "Id",
    "IdBytes",
    "InvalidItem",
    "InvalidRequest",
    "Kind",
    "LateTransfer",
    "Ledger",
    "LedgerCodes",
    "Left",
    "Limits",
    "Metadata",
    "NotAdmitted",
    "NotAllowed",
    "NotFound",
    "Outcome",
    "Page",
    "Part",
    "Pay",
    "Payment",
    "PaymentChange",
    "PaymentLeg",
    "PaymentResult",
    "PaymentStatus",
    "PostedBalance",
    "Proposal",
    "ProposalState",
    "ReadPoint",
    "Refund",
    "Release",
    "ReservationState",
    "Result",
    "Search",
    "Share",
    "Side",
    "Step",
    "StoredPayment",
    "StoredTransfer",
    "Time",
    "Total",
    "TotalLine",
    "Totals",
    "Transfer",
    "TransferBalances",
    "TransferEvent",
    "TransferHistory",
    "TransferPage",
    "TrialBalanceLine",
    "Unavailable",
    "Unlock",
    "amounts_moved",
    "as_id",
    "commit_legs",
    "has_hold_changed",
    "id_for",
    "id_of_name",
    "is_second_part",
    "key_legs",
    "leg_id",
    "legs_from_sources",
    "legs_to_destinations",
    "list_all_controls",
    "list_changed_controls",
    "minor_units",
    "new_id",
    "original_of",
    "parse_named_id",
    "parse_period",
    "read_hold",
    "read_key",
    "read_pem",
    "refund_backwards",
    "refund_in_proportion",
    "release_legs",
    "second_source_id",
    "split_by_percentages",
    "split_by_shares",
    "token_credentials",
    "whole_units",
    "with_conditions",
]
