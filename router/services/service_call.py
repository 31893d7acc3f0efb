"""The context of one call of PaymentService, with the lookups that all of its handlers share."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import batched
from typing import Final, cast

from google.protobuf.message import Message

import postingengine.common.faults as client_faults
from engine.access.owner_scope import is_condition_message
from engine.reading.page_tokens import resolve_page_size
from engine.rpc.faults import CODES, CallFailed, Reason, invalid
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.read_batches.internal_reads import InnerCall, InternalContext
from postingengine.common.amounts import LedgerName
from postingengine.common.ids import NO_ID
from postingengine.common.ledger_codes import LedgerCodes
from postingengine.common.ledgers import Ledger
from postingengine.common.spelling import format_id, parse_id, parse_reference, parse_time, spell_reference
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.transfer_pb2 import TRANSFER_KIND_POST, TRANSFER_KIND_REVERSE, StoredTransfer
from postingengine.v1.types_pb2 import Consistency

NAMES_S_MAX: Final = 1.0
"""How long a response waits for names, so that another account's unavailable group cannot make a read fail."""
NAMES_PER_READ: Final = 1000
_STALE: Final = Consistency(stale=Consistency.Stale())


class ServiceBackend:
    """The handlers and the cache of ledgers that all calls share. Use it only on the event loop."""

    def __init__(self, handlers: Mapping[str, UnaryHandler], timeout_s: float) -> None:
        """`timeout_s` applies to a call without a deadline, and to the lookups for one response of a stream."""
        self.ledgers, self.timeout_s = LedgerCodes(self._read_ledgers), timeout_s
        self.handlers = handlers
        """The handlers of PostingService by RPC name, without their checks. Those of payments check their own steps."""
        self.secured_handlers: Mapping[str, UnaryHandler] = {}
        """The handlers of PostingService with their checks of the caller, by RPC name."""

    async def _read_ledgers(self, until_s: float) -> None:
        try:
            data = await self.handlers["ListLedgers"](b"", cast(Context, InternalContext(until_s)))
        except CallFailed as error:  # `LedgerCodes` keeps its codes after this type of exception.
            status = client_faults.ErrorStatus(CODES[error.fault.code], error.fault.message)
            raise client_faults.Fault(status, outcome_unknown=False) from error
        ledgers = posting.ListLedgersResponse.FromString(data).ledgers
        self.ledgers.store_all(Ledger(ledger.ledger, ledger.code, ledger.scale) for ledger in ledgers)


class ServiceCall:
    """One call, with its caller and its deadline in event loop time. Its coroutines raise `CallFailed`."""

    def __init__(self, backend: ServiceBackend, context: Context, deadline_s: float) -> None:
        self.backend, self.context, self.deadline_s = backend, context, deadline_s

    async def send[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        """Call an RPC of PostingService as this call's caller."""
        context = cast(Context, InnerCall(self.context, self.deadline_s))
        return response_type.FromString(await self.backend.secured_handlers[rpc](request.SerializeToString(), context))

    async def find_ledger(self, name: LedgerName) -> Ledger:
        """Return a ledger. A refused request can name a number that no ledger has, which then serves as its code."""
        if name == "":
            raise CallFailed(invalid(Reason.REQUEST_INVALID, 'ledger is required, such as "EUR"', field="ledger"))
        try:
            return await self.backend.ledgers.find(name, self.deadline_s)
        except client_faults.InvalidItem as error:
            if isinstance(name, int):
                return Ledger(name, str(name), 0)
            raise CallFailed(invalid(error.told.reason, error.told.message, field="ledger")) from None
        except client_faults.Fault as error:
            raise cast(CallFailed, error.__cause__) from None

    async def find_payment_ids(self, leg_id: bytes) -> tuple[bytes, bytes]:
        """Return the ids of a leg's request and payment, for a leg that its group has reported without them.

        That happens during an upgrade from 0.5.0, and if another bucket of a split account stores the original. The
        caller must be allowed to read the leg, which entitles it to both ids.
        """
        request_id, leg = await self._read_leg(leg_id)
        if leg.transfer.kind == TRANSFER_KIND_POST and leg_id != request_id:  # It may be the kept fee of a refund.
            _, first_leg = await self._read_leg(request_id)
            leg = first_leg if first_leg.transfer.kind == TRANSFER_KIND_REVERSE else leg
        payment_id = request_id
        while leg.transfer.followed and leg.outcome == OUTCOME_POSTED:
            payment_id, leg = await self._read_leg(leg.transfer.followed)
        return request_id, payment_id

    async def _read_leg(self, id: bytes) -> tuple[bytes, StoredTransfer]:
        """Return the id of a leg's request, and the leg."""
        request, context = posting.GetChainRequest(id=id), cast(Context, InternalContext(self.deadline_s))
        data = await self.backend.handlers["GetChain"](request.SerializeToString(), context)
        legs = posting.GetChainResponse.FromString(data).legs
        request_id = next((leg.transfer.id for leg in legs if not is_condition_message(leg.transfer)), id)
        return request_id, next((leg for leg in legs if leg.transfer.id == id), StoredTransfer())

    async def read_names(self, accounts: Iterable[str]) -> dict[str, str]:
        """Return the name of each account by its UUID, without the names that the caller cannot read in time.

        Names are not cached, because an erasure must remove them at once, and because roles limit who may read them.
        """
        now_s, names = asyncio.get_running_loop().time(), dict[str, str]()
        call = ServiceCall(self.backend, self.context, now_s + min(NAMES_S_MAX, (self.deadline_s - now_s) / 2))
        ids = (parse_id(account, "account") for account in dict.fromkeys(accounts) if account)
        for chunk in batched(ids, NAMES_PER_READ, strict=False):
            request = posting.GetAccountsRequest(
                ids=chunk, consistency=_STALE, return_partial_success=True, hidden_as_missing=True
            )
            with suppress(CallFailed):
                results = (await call.send("GetAccounts", request, posting.GetAccountsResponse)).accounts[:]
                names.update(zip(map(format_id, chunk), (result.state.account.name for result in results), strict=True))
        return names


def choose_page_size(requested: int, default: int, size_max: int) -> int:
    """Return the size of a page. Raises `CallFailed` if the requested size is negative."""
    return min(resolve_page_size(requested or default), size_max)


def parse_period(start_time: str, end_time: str) -> tuple[int, int]:
    """Return the bounds of a period in nanoseconds, with 0 for an open end. Raises `MisspelledField`."""
    return parse_time(start_time or None, "start_time", is_lower_bound=True), parse_time(end_time or None, "end_time")


def spell_stored_reference(reference: bytes, text: str) -> str:
    """Spell the reference of a stored row, whose 16 bytes are a digest if it has a text, and zeros if it is unset."""
    return spell_reference(b"" if text or reference == NO_ID else reference, text)


def parse_reference_fields(text: str) -> tuple[bytes, str]:
    """Return the fields `reference` and `reference_text` for a spelled reference. Raises `MisspelledField`."""
    reference = parse_reference(text) if text else b""
    return (b"", reference) if isinstance(reference, str) else (reference, "")
