"""Reads whole payments for the pages that show or list their legs."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple
from uuid import UUID

from google.protobuf.message import Message

from apps.console.reading import NothingFound, PageReader
from apps.console.visitors import ReadDenied
from engine.exit_codes import EngineStopped
from operations.common.stored_payments import read_stored_payment
from operations.common.transfer_display import describe_condition
from postingengine import Fault
from postingengine.v1.payment_pb2 import GetPaymentRequest, GetPaymentResponse
from postingengine.v1.posting_service_pb2 import GetChainRequest, GetChainResponse
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Ledger

PAYMENT_SUBJECT: Final = "the payment as a whole, with its other legs and its refunds"


class WholePayment(NamedTuple):
    """A payment's state, with its stored transfers."""

    state: GetPaymentResponse
    chain: list[StoredTransfer]
    """The conditions that the visitor may read, and all legs."""

    @property
    def legs(self) -> list[StoredTransfer]:
        """The transfers of `state.legs`."""
        return [record for record in self.chain if not describe_condition(record, str)] or self.chain

    @property
    def kinds(self) -> list[TransferKind]:
        """The kinds of the legs, each once. A commit can start with a leg that releases an unused source."""
        kinds = list(dict.fromkeys(leg.kind for leg in self.state.legs))
        is_commit = set(kinds) == {TransferKind.TRANSFER_KIND_COMMIT, TransferKind.TRANSFER_KIND_RELEASE}
        return [TransferKind.TRANSFER_KIND_COMMIT] if is_commit else kinds

    @property
    def sides(self) -> tuple[list[bytes], list[bytes]]:
        """The payers and the payees. An account that passes the money on is a payee only."""
        pairs = [(UUID(leg.debit).bytes, UUID(leg.credit).bytes) for leg in self.state.legs]
        if self.kinds == [TransferKind.TRANSFER_KIND_REVERSE]:
            pairs = [(credit, debit) for debit, credit in pairs]
        payers, payees = (dict.fromkeys(side) for side in zip(*pairs, strict=True))
        return [payer for payer in payers if payer not in payees] or list(payers), list(payees)


class _PaymentUnavailable(Exception):
    """Raised internally if a read for the whole payment got no response."""


def is_linked(record: StoredTransfer) -> bool:
    """Return whether a transfer may have other legs or conditions."""
    return bool(record.leg) or TransferFlag.TRANSFER_FLAG_LINKED in record.transfer.flags


class PaymentReader:
    """Reads the payments of one page with the visitor's roles. Use it only on the event loop."""

    def __init__(self, reader: PageReader, ledgers: Mapping[int, Ledger]) -> None:
        self._reader, self._ledgers = reader, ledgers
        self._chains = dict[bytes, GetChainResponse]()
        self.by_leg = dict[bytes, WholePayment | None]()
        """The payments that `read_listed` has read, by the id of each leg. None stands for an unreadable payment."""

    async def read_chain(self, id: bytes) -> list[StoredTransfer] | None:
        """Return a transfer's chain, or None after a gap. Raises `ReadDenied`, and the errors of `PageReader.call`."""
        with suppress(_PaymentUnavailable):
            return list((await self._call(GetChainRequest(id=id))).legs)
        return None

    async def read(self, id: bytes, changes_max: int = 0) -> WholePayment | None:
        """Return a transfer's payment with at least its first `changes_max` changes, or None after a gap.

        Raises the errors of `read_chain`.
        """
        # The server checks only the console's roles for GetPayment, so this read checks those of the visitor.
        if not (chain := await self.read_chain(id)):
            return None
        try:
            return WholePayment(await self._read_state(id, chain, changes_max), chain)
        except _PaymentUnavailable:
            return None
        except Fault as fault:
            self._reader.gaps.add(PAYMENT_SUBJECT, self._reader.outage or fault.message)
            return None

    async def _read_state(self, id: bytes, chain: list[StoredTransfer], changes_max: int) -> GetPaymentResponse:
        """Return the response of GetPayment.

        The RPC makes no stale read, lists only 100 changes, and includes the conditions that are hidden from the
        visitor. If any of that matters, the state is computed from the visitor's own reads.
        """
        served: GetPaymentResponse | None = None
        with suppress(EngineStopped, NothingFound):
            request = GetPaymentRequest(id=str(UUID(bytes=id)))
            served = None if self._reader.outage else await self._reader.call(PAYMENT_SUBJECT, request)
        if served is not None:
            needs_changes = served.has_more_changes and changes_max > len(served.changes)
            if not needs_changes and len(served.conditions) + len(served.legs) == len(chain):
                return served
        state = await read_stored_payment(self._call, id, self._ledgers, changes_max)
        if len(state.legs) > 1:  # Only the server can read the stored terms.
            state.requested_amount = "" if served is None else served.requested_amount
        return state

    async def _call(self, request: Message) -> Any:
        if isinstance(request, GetChainRequest) and request.id in self._chains:
            return self._chains[request.id]
        if (response := await self._reader.call(PAYMENT_SUBJECT, request)) is None:
            raise _PaymentUnavailable
        if isinstance(response, GetChainResponse):
            self._chains |= {leg.transfer.id: response for leg in response.legs}
        return response

    async def read_listed(self, records: Iterable[StoredTransfer]) -> None:
        """Add the payments of linked transfers to `by_leg`. A payment that the visitor may not read is no gap."""

        async def read(id: bytes) -> None:
            payment = None
            with suppress(ReadDenied, NothingFound):
                payment = await self.read(id)
            self.by_leg |= {id: payment} | {leg.transfer.id: payment for leg in (payment.chain if payment else ())}

        waiting = list(filter(is_linked, records))
        while waiting := [record for record in waiting if record.transfer.id not in self.by_leg]:
            # The legs of a chain are usually adjacent in the journal, so each round reads most chains only once.
            ids = {(record.group, record.position - record.leg): record.transfer.id for record in waiting}
            await asyncio.gather(*map(read, ids.values()))
