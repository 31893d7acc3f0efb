"""Runs the engine's read of a whole payment over the requests of an application."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, cast

from google.protobuf.message import Message

import postingengine
from engine.payments.caller_session import LedgerReads
from engine.payments.public_state import read_public_state
from engine.payments.results import sum_legs
from engine.payments.stored_legs import Leg
from engine.payments.stored_payments import read_payment
from engine.payments.terms import Terms, derive_terms
from engine.rpc.faults import CallFailed, fault_to_status
from operations.common.transfer_display import display_amount
from postingengine.common.amounts import LedgerName
from postingengine.faults import decode_status, fault_of
from postingengine.v1.payment_pb2 import GetPaymentResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Ledger

SendRead = Callable[[Message], Awaitable[Any]]
"""Returns the response to a read of PostingService."""


class _ApplicationReads(LedgerReads):
    def __init__(self, send: SendRead) -> None:
        self._send = send

    async def call[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        return cast(Response, await self._send(request))


def sum_stored_legs(records: Sequence[StoredTransfer]) -> int:
    """Return the minor units of successful legs in one ledger, counted as GetPayment counts its amount."""
    transfers = ((record.transfer, display_amount(record)) for record in records)
    return sum_legs([(leg.kind, leg.debit_account, leg.credit_account, amount) for leg, amount in transfers])


async def read_stored_payment(
    send: SendRead, id: bytes, ledgers: Mapping[int, Ledger], changes_max: int
) -> GetPaymentResponse:
    """Return the response of GetPayment, with up to `changes_max` changes. Raises `Fault`, and the errors of `send`.

    Use this in place of the RPC for stale reads, for more changes, or for the roles of a visitor who is not the
    connection's caller. The public reads do not return stored terms, so `requested_amount` is derived from the legs.
    """

    async def find_ledger(name: LedgerName) -> postingengine.Ledger:
        number = cast(int, name)
        ledger = ledgers.get(number) or Ledger(code=f"ledger {number}")  # A refused transfer can name any number.
        return postingengine.Ledger(number, ledger.code, ledger.scale)

    async def read_terms(legs: Sequence[Leg]) -> Terms:
        return derive_terms(legs)

    reads = _ApplicationReads(send)
    try:
        return await read_payment(
            id,
            reads,
            find_ledger,
            lambda legs, operation: read_public_state(reads, operation, legs),
            read_terms,
            changes_max,
        )
    except CallFailed as error:
        status = decode_status(fault_to_status(error.fault._replace(item=None)))
        raise fault_of(status, outcome_unknown=status.may_be_logged) from None
