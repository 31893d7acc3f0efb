"""The reads behind a transfer's page, which is about the whole payment that the transfer belongs to."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from google.protobuf.message import Message

from apps.console.paging import Page
from apps.console.reading import PageReader, list_parties
from apps.console.visitors import ReadDenied
from operations.common.stored_payments import read_stored_payment
from operations.common.transfer_history import PayerFunds, funds_at_refusal
from postingengine import Fault
from postingengine.v1.account_pb2 import Account
from postingengine.v1.annotation_pb2 import AnnotationRevision
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse, TransferEvent
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.payment_pb2 import GetPaymentResponse, PaymentChange, PaymentLeg
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind
from postingengine.v1.types_pb2 import Ledger

GROUP_EVENTS_MAX: Final = 1000
"""The number of steps at which a group cuts off a transfer's history."""
_PAYMENT: Final = "the payment as a whole, with its other legs and its refunds"


class PaymentDetails(NamedTuple):
    """A whole payment as the engine reports it, with one page of each of its lists."""

    state: GetPaymentResponse
    changes: Page[PaymentChange]
    """The commits, releases, adjustments and refunds, oldest first."""
    legs: Page[StoredTransfer]
    """The legs, apart from those that took effect without moving anything."""
    empty_leg_count: int

    @property
    def kind(self) -> TransferKind:
        """The kind of the request. A commit can start with a leg that releases an unused source."""
        kinds = [leg.kind for leg in self.state.legs]
        return TransferKind.TRANSFER_KIND_COMMIT if TransferKind.TRANSFER_KIND_COMMIT in kinds else kinds[0]

    @property
    def refused_leg(self) -> tuple[int, PaymentLeg] | None:
        """The leg that has refused a payment of several legs, with its number from 1."""
        state = self.state
        if state.outcome <= OUTCOME_POSTED or len(state.legs) == 1 or state.HasField("failed_condition"):
            return None
        return next(((number, leg) for number, leg in enumerate(state.legs, 1) if leg.outcome == state.outcome), None)

    @property
    def mentioned_accounts(self) -> set[bytes]:
        """The accounts of the listed legs, of the conditions and of the refused leg."""
        texts = [condition.account for condition in self.state.conditions]
        texts += (self.refused_leg[1].debit, self.refused_leg[1].credit) if self.refused_leg else ()
        return list_parties(self.legs.items) | {UUID(text).bytes for text in texts}


class TransferDetails(NamedTuple):
    """The data for a transfer's page."""

    stored: list[StoredTransfer]
    """The transfers with the requested id. There are several if the id was reused in different groups."""
    funds: list[PayerFunds | None]
    """For each of those transfers, the payer's funds if they explain a refusal."""
    payment: PaymentDetails | None
    """The whole payment, or None if it could not be read."""
    history: GetTransferHistoryResponse
    events: Page[TransferEvent]
    annotation_changes: Page[AnnotationRevision]
    accounts: dict[bytes, Account]


class _PaymentUnavailable(Exception):
    """Raised internally if a read for the whole payment got no response."""


async def read_transfer(reader: PageReader, transfer_id: bytes, ledgers: Mapping[int, Ledger]) -> TransferDetails:
    """Read a transfer, its history and its payment."""
    if not (stored := await reader.get_transfers("the transfer", [transfer_id])):
        raise reader.build_not_found(
            "nothing is stored under this id, but the transfer may still arrive: resend it only with the same id"
        )
    response, payment = await asyncio.gather(
        reader.call("the history", GetTransferHistoryRequest(id=transfer_id)),
        _read_payment(reader, transfer_id, ledgers),
    )
    history = response or GetTransferHistoryResponse()
    sides = list_parties(stored)
    accounts = await reader.read_names(sides | (payment.mentioned_accounts if payment else set()))
    funds: list[PayerFunds | None] = [None] * len(stored)
    if reader.visitor.owner_rights is None or sides <= accounts.keys():
        reads = (partial(funds_at_refusal, reader.server, record, history, reader.consistency) for record in stored)
        funds = await asyncio.gather(*(reader.run("the payer's funds", read) for read in reads))
    is_complete, changes = response is not None and not history.missing, history.annotation_changes
    is_cut = GROUP_EVENTS_MAX in Counter(event.group for event in history.events).values()
    return TransferDetails(
        stored,
        funds,
        payment,
        history,
        reader.pager.slice("history", history.events, is_cut=is_cut, is_complete=is_complete),
        reader.pager.slice("annotations", changes[::-1], is_cut=bool(changes) and changes[0].version > 1),
        accounts,
    )


async def _read_payment(reader: PageReader, transfer_id: bytes, ledgers: Mapping[int, Ledger]) -> PaymentDetails | None:
    """Read a whole payment. A failure is only a gap, because the visitor may still read the leg itself."""

    async def call(request: Message) -> Any:
        if (response := await reader.call(_PAYMENT, request)) is None:
            raise _PaymentUnavailable
        return response

    try:
        state = await read_stored_payment(call, transfer_id, ledgers, reader.pager.count_needed("changes"))
    except _PaymentUnavailable:
        return None
    except ReadDenied:
        reader.gaps.add(_PAYMENT, "your role does not cover all accounts of this payment")
        return None
    except Fault as fault:
        reader.gaps.add(_PAYMENT, reader.outage or fault.message)
        return None
    listed = [leg for leg in state.legs if leg.outcome != OUTCOME_POSTED or Decimal(leg.amount)]
    page = reader.pager.slice("legs", listed)
    # The stored transfers have the texts and flags of the legs, and the requested amounts of refused legs.
    debit_by_id = {UUID(leg.id).bytes: UUID(leg.debit).bytes for leg in page.items if len(state.legs) > 1}
    records = await reader.get_transfers("the legs", debit_by_id)
    legs = [record for record in records if record.transfer.debit_account == debit_by_id[record.transfer.id]]
    return PaymentDetails(
        state,
        reader.pager.slice("changes", state.changes, is_cut=state.has_more_changes, is_complete=not reader.outage),
        Page(page.name, legs, page.offset, page.total, page.first_link, page.next_link, len(legs) >= len(debit_by_id)),
        len(state.legs) - len(listed),
    )
