"""Calls a server's own handlers on behalf of the caller of a payment, so that each step passes its usual checks."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from itertools import batched
from typing import cast

from google.protobuf.message import Message

import postingengine.common.faults as client_faults
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.payments.stored_legs import Leg, convert_chain, convert_leg
from engine.rpc.faults import (
    INVALID_ARGUMENT,
    NOT_FOUND,
    CallFailed,
    Fault,
    Logged,
    fault_from_status,
    fault_to_status,
    status_code_number,
)
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.read_batches.internal_reads import NestedCall
from postingengine.accounts import AccountState
from postingengine.common.ids import Id, as_id
from postingengine.faults import decode_status, fault_of
from postingengine.messages import account_state, stored_transfer
from postingengine.statements import StoredTransfer
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.account_pb2 import AccountAnswer


def to_client_fault(fault: Fault) -> client_faults.Fault:
    """Return a server's fault as the exception that the shared payment logic expects."""
    status = decode_status(fault_to_status(fault._replace(item=None)))
    return fault_of(status, outcome_unknown=status.may_be_logged)


def to_server_fault(fault: client_faults.Fault) -> Fault:
    """Return an exception from a read or from the payment logic as a fault. Neither has logged anything."""
    status = fault.told
    code = INVALID_ARGUMENT if isinstance(fault, client_faults.InvalidRequest) else status_code_number(status.code)
    retry_after_ms = None if status.retry_after_s is None else round(status.retry_after_s * 1000)
    return Fault(
        code, status.reason, status.message, Logged.NO, None, status.field, retry_after_ms, group=status.down_group
    )


class LedgerReads(ABC):
    """Reads the ledger with the requests that `call` sends. Reads of the client's types raise the client's `Fault`."""

    @abstractmethod
    async def call[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        """Return the response of an RPC. Raises `CallFailed`."""

    async def _read[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        try:
            return await self.call(rpc, request, response_type)
        except CallFailed as error:
            raise to_client_fault(error.fault) from None

    async def chain(self, transfer: Id, *, hidden_as_missing: bool = False) -> list[StoredTransfer]:
        """Return the legs of a transfer's chain."""
        request = api.GetChainRequest(id=as_id(transfer), hidden_as_missing=hidden_as_missing)
        return list(map(stored_transfer, (await self._read("GetChain", request, api.GetChainResponse)).legs))

    async def transfers(self, ids: Iterable[Id], *, hidden_as_missing: bool = False) -> list[StoredTransfer | None]:
        """Return the transfers with these ids, and None for each unused id."""
        transfers = list[StoredTransfer | None]()
        for chunk in _divide_ids(ids):
            request = api.GetTransfersRequest(ids=chunk, hidden_as_missing=hidden_as_missing)
            for item in (await self._read("GetTransfers", request, api.GetTransfersResponse)).transfers:
                transfers.append(stored_transfer(item.stored, item.duplicates) if _is_found(item) else None)
        return transfers

    async def read_legs(self, id: bytes, *, hidden_as_missing: bool = False) -> list[Leg]:
        """Return the legs of a transfer's chain, without its conditions. Raises `CallFailed`."""
        request = api.GetChainRequest(id=id, hidden_as_missing=hidden_as_missing)
        return convert_chain((await self.call("GetChain", request, api.GetChainResponse)).legs[:])

    async def read_legs_if_stored(self, id: bytes) -> list[Leg]:
        """Do the work of `read_legs`, but return no legs if the id is unused or hidden from the caller."""
        try:
            return await self.read_legs(id, hidden_as_missing=True)
        except CallFailed as error:
            if error.fault.code != NOT_FOUND:
                raise
            return []

    async def look_up(self, ids: Iterable[Id]) -> list[Leg]:
        """Return every stored transfer that has one of the ids. Raises `CallFailed` if a group does not respond."""
        legs = list[Leg]()
        for chunk in _divide_ids(ids):
            request = api.GetTransfersRequest(ids=chunk)
            for item in (await self.call("GetTransfers", request, api.GetTransfersResponse)).transfers:
                if (fault := _find_item_fault(item)) is None:
                    legs += map(convert_leg, (item.stored, *item.duplicates))
                elif fault.code != NOT_FOUND:
                    raise CallFailed(fault._replace(item=None))
        return legs

    async def accounts(self, ids: Iterable[Id], *, hidden_as_missing: bool = False) -> list[AccountState | None]:
        """Return the accounts with these ids, and None for each unknown id. Their balances have the scale 0."""
        accounts = list[AccountState | None]()
        for chunk in _divide_ids(ids):
            request = api.GetAccountsRequest(ids=chunk, hidden_as_missing=hidden_as_missing)
            for item in (await self._read("GetAccounts", request, api.GetAccountsResponse)).accounts:
                accounts.append(account_state(item.state, item.read_at, 0) if _is_found(item) else None)
        return accounts


class CallerSession(LedgerReads):
    """The handlers of a server, bound to one call's credentials and deadline."""

    def __init__(self, handlers: Mapping[str, UnaryHandler], context: Context, deadline_s: float) -> None:
        """Bind the handlers that check roles, by RPC name. `deadline_s` is in event loop time."""
        self._handlers, self._context = handlers, cast(Context, NestedCall(context, deadline_s))
        self.deadline_s = deadline_s

    async def call[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        """Return the response of an RPC. Raises `CallFailed`."""
        return response_type.FromString(await self._handlers[rpc](request.SerializeToString(), self._context))


def _divide_ids(ids: Iterable[Id]) -> Iterable[tuple[bytes, ...]]:
    return batched(map(as_id, ids), BATCH_TRANSFERS_MAX, strict=False)


def _find_item_fault(item: api.TransferAnswer | AccountAnswer) -> Fault | None:
    return fault_from_status(item.fault) if item.HasField("fault") else None


def _is_found(item: api.TransferAnswer | AccountAnswer) -> bool:
    """Return whether an item of a read exists. Raises the client's `Fault` if that is unknown."""
    fault = _find_item_fault(item)
    if fault is not None and fault.code != NOT_FOUND:
        raise to_client_fault(fault)
    return fault is None
