"""The reads behind a transfer's page, which is about the whole payment that the transfer belongs to."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from apps.console.paging import Page
from apps.console.payment_annotations import RELATED_REQUESTS_MAX, PaymentAnnotations, read_annotations
from apps.console.payment_reading import PAYMENT_SUBJECT, PaymentReader, WholePayment
from apps.console.reading import PageReader, list_parties
from apps.console.visitors import ReadDenied
from operations.common.transfer_display import is_empty_leg
from operations.common.transfer_history import PayerFunds, funds_at_refusal
from postingengine.v1.account_pb2 import Account
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse, TransferEvent
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.payment_pb2 import GetPaymentResponse, PaymentChange, PaymentLeg
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Ledger

GROUP_EVENTS_MAX: Final = 1000
"""The number of steps at which a group cuts off a transfer's history."""


class PaymentDetails(NamedTuple):
    """A whole payment as the engine reports it, with one page of each of its lists."""

    whole: WholePayment
    changes: Page[PaymentChange]
    """The commits, releases, adjustments and refunds, oldest first."""
    legs: Page[StoredTransfer]
    """The legs, apart from those that took effect without moving anything."""
    empty_leg_count: int

    @property
    def state(self) -> GetPaymentResponse:
        """The response of GetPayment."""
        return self.whole.state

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
    annotations: PaymentAnnotations
    accounts: dict[bytes, Account]


async def read_transfer(reader: PageReader, transfer_id: bytes, ledgers: Mapping[int, Ledger]) -> TransferDetails:
    """Read a transfer, its history and its payment."""
    if not (stored := await reader.get_transfers("the transfer", [transfer_id])):
        raise reader.build_not_found(
            "nothing is stored under this id, but the transfer may still arrive: resend it only with the same id"
        )
    payments = PaymentReader(reader, ledgers)
    response, payment = await asyncio.gather(
        reader.call("the history", GetTransferHistoryRequest(id=transfer_id)),
        _read_payment(reader, payments, transfer_id),
    )
    history = response or GetTransferHistoryResponse()
    sides = list_parties(stored)
    accounts, annotations = await asyncio.gather(
        reader.read_names(sides | (payment.mentioned_accounts if payment else set())),
        read_annotations(reader, payments, transfer_id, payment.whole if payment else None, history),
    )
    funds: list[PayerFunds | None] = [None] * len(stored)
    if reader.visitor.owner_rights is None or sides <= accounts.keys():
        reads = (partial(funds_at_refusal, reader.server, record, history, reader.consistency) for record in stored)
        funds = await asyncio.gather(*(reader.run("the payer's funds", read) for read in reads))
    is_complete = response is not None and not history.missing
    is_cut = GROUP_EVENTS_MAX in Counter(event.group for event in history.events).values()
    return TransferDetails(
        stored,
        funds,
        payment,
        history,
        reader.pager.slice("history", history.events, is_cut=is_cut, is_complete=is_complete),
        annotations,
        accounts,
    )


async def _read_payment(reader: PageReader, payments: PaymentReader, transfer_id: bytes) -> PaymentDetails | None:
    """Read a whole payment. A failure is only a gap, because the visitor may still read the leg itself."""
    try:
        payment = await payments.read(transfer_id, max(RELATED_REQUESTS_MAX, reader.pager.count_needed("changes")))
    except ReadDenied:
        reader.gaps.add(PAYMENT_SUBJECT, "your role does not cover all accounts of this payment")
        return None
    if payment is None:
        return None
    state, listed = payment.state, [leg for leg in payment.legs if not is_empty_leg(leg)]
    return PaymentDetails(
        payment,
        reader.pager.slice("changes", state.changes, is_cut=state.has_more_changes, is_complete=not reader.outage),
        reader.pager.slice("legs", listed),
        len(state.legs) - len(listed),
    )
