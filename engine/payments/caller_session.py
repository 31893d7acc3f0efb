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
    CODES,
    INVALID_ARGUMENT,
    NOT_FOUND,
    CallFailed,
    Fault,
    Logged,
    fault_from_status,
    status_code_number,
)
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.read_batches.internal_reads import InnerCall
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.account_pb2 import AccountAnswer, AccountState
from postingengine.v1.transfer_pb2 import StoredTransfer


def to_client_fault(fault: Fault) -> client_faults.Fault:
    """Return a server's fault as the exception that the shared cache of ledgers expects."""
    retry_after_s = None if fault.retry_after_ms is None else fault.retry_after_ms / 1000
    fields = fault.message, fault.reason, str(fault.logged), None, fault.field, retry_after_s, fault.group
    return client_faults.Fault(client_faults.ErrorStatus(CODES[fault.code], *fields), outcome_unknown=False)


def to_server_fault(fault: client_faults.Fault) -> Fault:
    """Return an exception from a read or from the payment logic as a fault. Neither has logged anything."""
    status = fault.told
    code = INVALID_ARGUMENT if isinstance(fault, client_faults.InvalidRequest) else status_code_number(status.code)
    retry_after_ms = None if status.retry_after_s is None else round(status.retry_after_s * 1000)
    return Fault(
        code, status.reason, status.message, Logged.NO, None, status.field, retry_after_ms, group=status.down_group
    )


class LedgerReads(ABC):
    """Reads the ledger with the requests that `call` sends. Its coroutines raise `CallFailed`."""

    @abstractmethod
    async def call[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        """Return the response of an RPC. Raises `CallFailed`."""

    async def chain(self, id: bytes, *, hidden_as_missing: bool = False) -> list[StoredTransfer]:
        """Return the transfers of a transfer's chain."""
        request = api.GetChainRequest(id=id, hidden_as_missing=hidden_as_missing)
        return (await self.call("GetChain", request, api.GetChainResponse)).legs[:]

    async def transfers(self, ids: Iterable[bytes], *, hidden_as_missing: bool = False) -> list[api.TransferAnswer]:
        """Return the lookups of those ids that a transfer has."""
        transfers = list[api.TransferAnswer]()
        for chunk in batched(ids, BATCH_TRANSFERS_MAX, strict=False):
            request = api.GetTransfersRequest(ids=chunk, hidden_as_missing=hidden_as_missing)
            transfers += filter(
                _is_found, (await self.call("GetTransfers", request, api.GetTransfersResponse)).transfers[:]
            )
        return transfers

    async def read_legs(self, id: bytes, *, hidden_as_missing: bool = False) -> list[Leg]:
        """Return the legs of a transfer's chain, without its conditions. Raises `CallFailed`."""
        return convert_chain(await self.chain(id, hidden_as_missing=hidden_as_missing))

    async def read_legs_if_stored(self, id: bytes) -> list[Leg]:
        """Do the work of `read_legs`, but return no legs if the id is unused or hidden from the caller."""
        try:
            return await self.read_legs(id, hidden_as_missing=True)
        except CallFailed as error:
            if error.fault.code != NOT_FOUND:
                raise
            return []

    async def look_up(self, ids: Iterable[bytes]) -> list[Leg]:
        """Return every stored transfer that has one of the ids."""
        return [convert_leg(stored) for item in await self.transfers(ids) for stored in (item.stored, *item.duplicates)]

    async def accounts(self, ids: Iterable[bytes], *, hidden_as_missing: bool = False) -> list[AccountState | None]:
        """Return the accounts with these ids, and None for each unknown id."""
        accounts = list[AccountState | None]()
        for chunk in batched(ids, BATCH_TRANSFERS_MAX, strict=False):
            request = api.GetAccountsRequest(ids=chunk, hidden_as_missing=hidden_as_missing)
            for item in (await self.call("GetAccounts", request, api.GetAccountsResponse)).accounts[:]:
                accounts.append(item.state if _is_found(item) else None)
        return accounts


class CallerSession(LedgerReads):
    """The handlers of a server, bound to one call's credentials and deadline."""

    def __init__(self, handlers: Mapping[str, UnaryHandler], context: Context, deadline_s: float) -> None:
        """Bind the handlers that check roles, by RPC name. `deadline_s` is in event loop time."""
        self._handlers, self._context = handlers, cast(Context, InnerCall(context, deadline_s))
        self.deadline_s = deadline_s

    async def call[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        """Return the response of an RPC. Raises `CallFailed`."""
        return response_type.FromString(await self._handlers[rpc](request.SerializeToString(), self._context))


def _is_found(item: api.TransferAnswer | AccountAnswer) -> bool:
    """Return whether an item of a read exists. Raises `CallFailed` if that is unknown."""
    fault = fault_from_status(item.fault) if item.HasField("fault") else None
    if fault is not None and fault.code != NOT_FOUND:
        raise CallFailed(fault._replace(item=None, logged=Logged.NO))
    return fault is None
