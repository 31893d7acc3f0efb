"""Runs the engine's read of a whole payment over the requests of an application."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, cast

from google.protobuf.message import Message

import postingengine
from engine.payments.caller_session import LedgerReads
from engine.payments.stored_payments import read_payment
from postingengine.amounts import LedgerName
from postingengine.v1.payment_pb2 import GetPaymentResponse
from postingengine.v1.types_pb2 import Ledger

SendRead = Callable[[Message], Awaitable[Any]]
"""Returns the response to a read of PostingService."""


class _ApplicationReads(LedgerReads):
    def __init__(self, send: SendRead) -> None:
        self._send = send

    async def call[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        return cast(Response, await self._send(request))


async def read_stored_payment(
    send: SendRead, id: bytes, ledgers: Mapping[int, Ledger], changes_max: int
) -> GetPaymentResponse:
    """Return the response of GetPayment, with up to `changes_max` changes. Raises `Fault`, and the errors of `send`.

    Use this in place of the RPC if each read must pass the roles of somebody other than the connection's caller.
    """

    async def find_ledger(name: LedgerName) -> postingengine.Ledger:
        number = cast(int, name)
        ledger = ledgers.get(number) or Ledger(code=f"ledger {number}")  # A refused transfer can name any number.
        return postingengine.Ledger(number, ledger.code, ledger.scale)

    return await read_payment(id, _ApplicationReads(send), find_ledger, changes_max)
