"""Sends the requests of flows through the generated gRPC stubs, as a service without one of our clients does."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple
from uuid import UUID

import grpc

from bench.harness.flows.ledger import DESCRIPTION, METADATA_KEY, PAGE_ITEMS, FlowLedger, Leg, RequestFailed
from engine.core.outcomes import took_effect
from engine.rpc.faults import fault_from_rpc_error, fault_from_status
from operations.common.target import ClusterTarget
from postingengine.common import amounts
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.payment_pb2 import Payment, PostPaymentsRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Uint128


class GrpcConnector(NamedTuple):
    """Connects to one router with a single channel."""

    target: ClusterTarget
    address: str
    ledger: str

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[FlowLedger]:
        """Yield a ledger with a new channel."""
        credentials = self.target.credentials()
        async with (
            grpc.aio.secure_channel(self.address, credentials)
            if credentials
            else grpc.aio.insecure_channel(self.address)
        ) as channel:
            stub = PostingServiceStub(channel)
            ledgers = (await _call(stub.ListLedgers, api.ListLedgersRequest(), self.target.deadline)).ledgers
            ledger = next(ledger for ledger in ledgers if ledger.code == self.ledger)
            yield _GrpcLedger(stub, ledger, self.target.deadline)


async def _call(method: Any, request: object, timeout_s: float) -> Any:
    try:
        return await method(request, timeout=timeout_s)
    except grpc.aio.AioRpcError as error:
        fault = fault_from_rpc_error(error)
        raise RequestFailed(error.code().name if fault is None else fault.reason) from error


def _require_no_fault(item: Any) -> Any:
    """Return an item of a response, or raise `RequestFailed` for its fault."""
    if item.HasField("fault"):
        fault = fault_from_status(item.fault)
        raise RequestFailed(item.fault.message if fault is None else fault.reason)
    return item


class _GrpcLedger:
    """Implements `FlowLedger` with one unary call per request."""

    def __init__(self, stub: Any, ledger: Any, timeout_s: float) -> None:
        self._stub, self._ledger, self._timeout_s = stub, ledger, timeout_s

    async def post(self, leg: Leg, order: str = "") -> bool:
        texts: dict[str, Any] = {"reference_text": order, "description": DESCRIPTION, "metadata": {METADATA_KEY: order}}
        return await self._post([self._encode(leg, **(texts if order else {}))]) is not None

    async def post_with_balances(self, leg: Leg) -> int | None:
        result = await self._post([self._encode(leg)], with_balances=True)
        return None if result is None else amounts.signed(_require_no_fault(result.balances).debit_balance)

    async def post_chain(self, legs: Sequence[Leg], originals: Sequence[UUID] = ()) -> bool:
        transfers = [self._encode(leg) for leg in legs]
        for transfer in transfers[:-1]:
            transfer.flags.append(TransferFlag.TRANSFER_FLAG_LINKED)
        for transfer, original in zip(transfers, originals, strict=False):
            transfer.kind, transfer.followed = TransferKind.TRANSFER_KIND_REVERSE, original.bytes
        return await self._post(transfers) is not None

    async def reserve(self, leg: Leg, expires_after_s: int) -> bool:
        transfer = self._encode(leg, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=expires_after_s)
        return await self._post([transfer]) is not None

    async def commit(self, reservation: UUID, leg: Leg) -> bool:
        transfer = self._encode(leg, kind=TransferKind.TRANSFER_KIND_COMMIT, followed=reservation.bytes)
        return await self._post([transfer]) is not None

    async def post_from(self, first_source: UUID, leg: Leg) -> int | None:
        destination = Payment.Destination(account=str(leg.credit))
        payment = Payment(
            id=str(leg.id),
            ledger=self._ledger.code,
            amount=f"{amounts.whole_units(leg.amount, self._ledger.scale):f}",
            pay=Payment.Pay(sources=[str(first_source), str(leg.debit)], destinations=[destination]),
        )
        (result,) = (await self._call("PostPayments", PostPaymentsRequest(payments=[payment]))).results
        return int(result.legs[0].amount.replace(".", "")) if took_effect(_require_no_fault(result).outcome) else None

    async def read_balance(self, account: UUID) -> int:
        request = api.GetAccountsRequest(ids=[account.bytes], only_balances=True)
        (answer,) = (await self._call("GetAccounts", request)).accounts
        return amounts.signed(_require_no_fault(answer).state.balances.balance)

    async def read_past_balance(self, account: UUID, time_ns: int) -> int:
        response = await self._call("GetBalanceAt", api.GetBalanceAtRequest(account=account.bytes, time=time_ns))
        return amounts.signed(response.balance.balance)

    async def read_amount(self, transfer: UUID) -> int | None:
        (answer,) = (await self._call("GetTransfers", api.GetTransfersRequest(ids=[transfer.bytes]))).transfers
        return amounts.unsigned(_require_no_fault(answer).stored.moved)

    async def list_recent(self, account: UUID) -> Sequence[int]:
        return await self._list_amounts(account=account.bytes, newest_first=True)

    async def list_entries(self, account: UUID) -> Sequence[int]:
        page = await self._call("ListEntries", api.ListEntriesRequest(account=account.bytes, page_size=PAGE_ITEMS))
        return [amounts.signed(entry.running_balance) for entry in page.entries]

    async def list_holds(self, account: UUID) -> Sequence[int]:
        return await self._list_amounts(account=account.bytes, open_holds=True)

    async def search(self, order: str, *, by_metadata: bool) -> Sequence[int]:
        if by_metadata:
            return await self._list_amounts(metadata={METADATA_KEY: order}, ledger=self._ledger.ledger)
        return await self._list_amounts(reference_text=order, ledger=self._ledger.ledger)

    async def _list_amounts(self, **search: Any) -> Sequence[int]:
        """Return the first `PAGE_ITEMS` amounts. A page can be short without being the last."""
        request, moved_amounts = ListTransfersRequest(page_size=PAGE_ITEMS, **search), list[int]()
        while True:
            page = await self._call("ListTransfers", request)
            moved_amounts += [amounts.unsigned(stored.moved) for stored in page.transfers]
            if len(moved_amounts) >= PAGE_ITEMS or not page.next_page_token:
                return moved_amounts[:PAGE_ITEMS]
            request.page_token = page.next_page_token

    async def _post(self, transfers: Sequence[Transfer], *, with_balances: bool = False) -> Any:
        """Return the first transfer's result, or None if the transfers were refused."""
        request = api.PostTransfersRequest(transfers=transfers, with_balances=with_balances)
        results = [*map(_require_no_fault, (await self._call("PostTransfers", request)).results)]
        return results[0] if all(took_effect(result.outcome) for result in results) else None

    async def _call(self, name: str, request: object) -> Any:
        return await _call(getattr(self._stub, name), request, self._timeout_s)

    def _encode(self, leg: Leg, kind: TransferKind = TransferKind.TRANSFER_KIND_POST, **fields: Any) -> Transfer:
        return Transfer(
            id=leg.id.bytes,
            debit_account=leg.debit.bytes,
            credit_account=leg.credit.bytes,
            amount=Uint128(low=leg.amount),
            ledger=self._ledger.ledger,
            kind=kind,
            **fields,
        )
