"""Reads from the cluster for one page, with the visitor's roles and within the page's deadline."""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import batched
from typing import Any, Final

from google.protobuf.message import Message

from apps.console.gaps import TOO_SLOW, Gaps, describe_unavailable
from apps.console.paging import Page, Pager
from apps.console.visitors import UNRESTRICTED_VISITOR, Visitor
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import INVALID_ARGUMENT, NOT_FOUND
from operations.common.account_names import IDS_PER_CALL_MAX
from operations.common.connection import STALE, Server, require_state_filters, underlying_fault
from postingengine.v1.account_pb2 import Account, AccountAnswer
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetTransfersRequest
from postingengine.v1.transfer_pb2 import StoredTransfer

READS_TIMEOUT_S: Final = 3.5
"""Time for all reads of a page while a part of the cluster does not respond."""
NAME_LOOKUP_TIMEOUT_S: Final = 0.4
"""Timeout for reading account names while a part of the cluster does not respond."""
UNAVAILABLE_CODES: Final = (ExitCode.INCOMPLETE, ExitCode.UNREACHABLE)


class NothingFound(Exception):
    """Raised if the requested page, account or transfer does not exist. The message is shown to the visitor."""


class PageReader:
    """Makes the reads of one page. Use it only on the event loop, where any number of its reads can run at once.

    A read that gets no response returns None, and adds its `subject` to the page's gaps. A read that is invalid or
    denied raises `EngineStopped`.
    """

    def __init__(self, server: Server, visitor: Visitor, pager: Pager, gaps: Gaps, outage: str, start_s: float) -> None:
        """`outage` comes from `describe_outage`. `start_s` is the event loop time at which the page was requested."""
        self.server, self.visitor, self.pager, self.gaps, self.outage = server, visitor, pager, gaps, outage
        self._deadline_s = start_s + READS_TIMEOUT_S
        self.consistency = STALE if outage else None
        """Reads are stale during an outage, because even an available group waits for its transfers in flight."""
        gaps.outage = outage
        if outage:
            gaps.add("anything that is stored or decided there", outage)

    async def run[Result](self, subject: str, read: Callable[[], Result]) -> Result | None:
        """Return the result of a blocking read."""
        self.visitor.require_roles_loaded()  # Below, this failure would pass for an unavailable group.
        try:
            async with asyncio.timeout_at(self._deadline_s if self.gaps else None):
                return await asyncio.to_thread(read)
        except TimeoutError:
            self.gaps.add(subject, self.outage or TOO_SLOW)
        except EngineStopped as error:
            if (fault := underlying_fault(error)) and fault.code == INVALID_ARGUMENT:  # Such as a page token.
                raise EngineStopped(ExitCode.USAGE, str(error)) from error.__cause__
            if fault and fault.code == NOT_FOUND:
                raise self.build_not_found(fault.message) from error
            if error.code not in UNAVAILABLE_CODES:
                raise
            self.gaps.add(subject, self.outage or str(error))
        return None

    async def call(self, subject: str, request: Any) -> Any:
        """Return the response to a read of PostingService. The request's type names the RPC."""
        fields = request.DESCRIPTOR.fields_by_name
        if self.consistency is not None and "consistency" in fields:
            request.consistency.CopyFrom(self.consistency)
        if self.outage and "return_partial_success" in fields:
            request.return_partial_success = True
        response = await self.run(subject, partial(self._send, self.visitor, request))
        if missing := getattr(response, "missing", ()):
            self.gaps.add(subject, describe_unavailable(missing))
            self.gaps.outage = self.gaps.outage or describe_unavailable(missing)
        return response

    def _send(self, visitor: Visitor, request: Message) -> Any:
        rpc = request.DESCRIPTOR.name.removesuffix("Request")
        return visitor.read(rpc, request, partial(self.server.call, getattr(self.server.posting, rpc)), self.server)

    async def read_list[Item](
        self, name: str, subject: str, request: Any, extract: Callable[[Any], Sequence[Item]]
    ) -> Page[Item]:
        """Return a page of the items that `extract` takes from the responses to a request with page tokens."""

        async def fetch(token: str, size: int) -> tuple[Sequence[Item], str] | None:
            request.page_token, request.page_size = token, size
            response = await self.call(subject, request)
            return None if response is None else (extract(response), response.next_page_token)

        return await self.pager.read(name, fetch, is_complete=not self.outage)

    async def list_transfers(self, name: str, subject: str, request: ListTransfersRequest) -> Page[StoredTransfer]:
        """Return a page of a search for transfers."""
        return await self.read_list(name, subject, request, lambda response: response.transfers)

    async def list_accounts(self, name: str, subject: str, request: ListAccountsRequest) -> Page[AccountAnswer]:
        """Return a page of a search for accounts."""

        def extract(response: Any) -> list[AccountAnswer]:
            require_state_filters(request, response)
            return self._select_found(subject, response.accounts)

        return await self.read_list(name, subject, request, extract)

    async def get_account(self, account_id: bytes) -> AccountAnswer | None:
        """Return an account with its buckets, or None if it does not exist or could not be read."""
        response = await self.call("the account", GetAccountsRequest(ids=[account_id], with_buckets=True))
        return next(iter(self._select_found("the account", response.accounts if response else ())), None)

    async def get_transfers(self, subject: str, ids: Iterable[bytes]) -> list[StoredTransfer]:
        """Return the transfers that were found. An id that was reused in different groups has several."""
        requests = (
            GetTransfersRequest(ids=batch) for batch in batched(dict.fromkeys(ids), IDS_PER_CALL_MAX, strict=False)
        )
        responses = await asyncio.gather(*(self.call(subject, request) for request in requests))
        results = self._select_found(subject, (item for page in filter(None, responses) for item in page.transfers))
        return [record for result in results for record in (result.stored, *result.duplicates)]

    def _select_found(self, subject: str, results: Iterable[Any]) -> list[Any]:
        found = []
        for result in results:
            if not result.HasField("fault"):
                found.append(result)
            elif result.fault.code != NOT_FOUND:
                self.gaps.add(subject, self.outage or result.fault.message)
        return found

    def build_not_found(self, message: str) -> Exception:
        """Return the error for an item that no read has returned. It claims absence only if all groups responded."""
        if self.gaps:
            return EngineStopped(ExitCode.INCOMPLETE, "it may exist: check again after the cluster responds")
        return NothingFound(message)

    async def read_names(self, ids: Iterable[bytes]) -> dict[bytes, Account]:
        """Return the accounts that the visitor may read, for their names.

        An account that cannot be read is left out without a gap, because the page then shows its id.
        """
        unique_ids = sorted(set(filter(any, ids)))
        # The two sides of a transfer are read separately, because an unavailable group fails a whole request.
        batches = batched(unique_ids, 1 if len(unique_ids) <= 2 else IDS_PER_CALL_MAX, strict=False)

        async def read(batch: Sequence[bytes]) -> Sequence[AccountAnswer]:
            request = GetAccountsRequest(ids=batch, consistency=STALE)
            try:
                async with asyncio.timeout(NAME_LOOKUP_TIMEOUT_S if self.gaps else None):
                    return list((await asyncio.to_thread(self._send, UNRESTRICTED_VISITOR, request)).accounts)
            except TimeoutError, EngineStopped:
                return []

        results = (result for page in await asyncio.gather(*map(read, batches)) for result in page)
        accounts = (result.state.account for result in results if result.HasField("state"))
        return select_readable(self.visitor, {account.id: account for account in accounts})


def select_readable(visitor: Visitor, accounts: Mapping[bytes, Account]) -> dict[bytes, Account]:
    """Return the accounts that a visitor may read. An auditor without the read role sees ids, but no names."""
    return {id: account for id, account in accounts.items() if visitor.may_read(account)}


def list_parties(records: Iterable[StoredTransfer]) -> set[bytes]:
    """Return the ids of the payers and payees of transfers."""
    return {side for record in records for side in (record.transfer.debit_account, record.transfer.credit_account)}
