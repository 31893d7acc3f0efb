"""Sends the writes of the wallet mix through `post_payment` of the asyncio client."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple, cast
from uuid import UUID

from bench.commands.clusters import LEDGER_SCALE
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.ledger import DESCRIPTION, METADATA_KEY, FlowLedger, Leg
from postingengine import AMOUNT_ALL, AsyncClient, Commit, Destination, Pay, Payment, PaymentResult, Refund


class PaymentConnector(NamedTuple):
    """Connects one client for payments, and another for the reads."""

    transfers: ClientConnector

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[FlowLedger]:
        """Yield a ledger with new clients."""
        async with self.transfers.connect() as other_requests, self.transfers.create_client() as client:
            yield cast(FlowLedger, _PaymentLedger(client, self.transfers.ledger, other_requests))


class _PaymentLedger:
    """Builds the same payments as `go/payments.go`, and delegates all other methods of `FlowLedger`."""

    def __init__(self, client: AsyncClient, code: str, other_requests: FlowLedger) -> None:
        self._client, self._code, self._other_requests = client, code, other_requests

    def __getattr__(self, name: str) -> Any:
        return getattr(self._other_requests, name)

    async def _send(self, action: Pay | Commit | Refund, leg: Leg, **texts: Any) -> PaymentResult:
        return await self._client.post_payment(Payment(action, leg.amount, self._code, id=leg.id, **texts))

    async def post(self, leg: Leg, order: str = "") -> bool:
        texts = {"reference": order, "description": DESCRIPTION, "metadata": {METADATA_KEY: order}} if order else {}
        return (await self._send(Pay([leg.debit], [leg.credit]), leg, **texts)).posted

    async def post_chain(self, legs: Sequence[Leg], originals: Sequence[UUID] = ()) -> bool:
        if originals:
            return (await self._send(Refund(originals[-1]), legs[-1]._replace(amount=AMOUNT_ALL))).posted
        sale, fee = legs
        return (await self._send(Pay([sale.debit], [Destination(fee.credit, fee.amount), sale.credit]), sale)).posted

    async def reserve(self, leg: Leg, expires_after_s: int) -> bool:
        action = Pay([leg.debit], [leg.credit], reserve=True, expires_after_s=expires_after_s)
        return (await self._send(action, leg)).posted

    async def commit(self, reservation: UUID, leg: Leg) -> bool:
        return (await self._send(Commit(reservation), leg)).posted

    async def post_from(self, first_source: UUID, leg: Leg) -> int | None:
        result = await self._send(Pay([first_source, leg.debit], [leg.credit]), leg)
        return int(result.legs[0].amount.scaleb(LEDGER_SCALE)) if result.posted else None
