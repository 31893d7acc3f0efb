"""Reads one page of a list from a cursor, so that any gateway can serve the next page."""

from postingengine import AccountState, AsyncClient, Basis, Entry, StoredTransfer, wire
from postingengine.finding import AccountSearch, Search, accounts_request, transfers_request
from postingengine.messages import entry_of, stored_transfer
from postingengine.v1.finding_pb2 import ListAccountsResponse, ListTransfersResponse
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse


class PagingClient(AsyncClient):
    """A client whose lists take and return the engine's page tokens. An empty token means the first or last page."""

    async def read_transfer_page(self, search: Search, ledger: int, cursor: str) -> tuple[list[StoredTransfer], str]:
        """Return one page of a search for transfers, and the cursor of the next page."""
        request = transfers_request(search, ledger)
        request.page_token = cursor
        reads = self._get_loop_state().reads
        page = await reads.read(wire.LIST_TRANSFERS, request, ListTransfersResponse, self._deadline_s(None))
        return [stored_transfer(transfer) for transfer in page.transfers], page.next_page_token

    async def read_account_page(
        self, search: AccountSearch, ledger: int, cursor: str
    ) -> tuple[list[AccountState], str]:
        """Return one page of a search for accounts, and the cursor of the next page."""
        request = accounts_request(search, ledger)
        request.page_token = cursor
        reads, deadline_s = self._get_loop_state().reads, self._deadline_s(None)
        page = await reads.read(wire.LIST_ACCOUNTS, request, ListAccountsResponse, deadline_s)
        states = await reads.decode_accounts(page.accounts, deadline_s)
        # A group that runs a release without account names ignores the name filter, so drop its unnamed accounts.
        return [state for state in states if state and (state.name or not request.name)], page.next_page_token

    async def read_statement_page(
        self, account: bytes, basis: Basis, period_ns: tuple[int, int], limit: int, cursor: str
    ) -> tuple[list[Entry], str]:
        """Return one page of a statement, and the cursor of the next page."""
        request = ListEntriesRequest(
            account=account,
            basis=f"BASIS_{basis.name}",
            from_time=period_ns[0],
            to_time=period_ns[1],
            page_size=limit,
            page_token=cursor,
        )
        reads, deadline_s = self._get_loop_state().reads, self._deadline_s(None)
        page = await reads.read(wire.LIST_ENTRIES, request, ListEntriesResponse, deadline_s)
        scales = await reads.scales({entry.ledger for entry in page.entries}, deadline_s)
        return [entry_of(entry, scales[entry.ledger]) for entry in page.entries], page.next_page_token
