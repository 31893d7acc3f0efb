"""Serves ListTransfers with a filter by owner, by masking the pages of the same search without that filter.

Another owner's match must change neither the pages nor their tokens. The router therefore reads on until its page is
full, and the token names only the last transfer that the caller has received. The next page restarts at that transfer's
time. Only if half of the deadline has passed does a page end early, with a token that also holds the groups' progress.
"""

import asyncio
import operator
from collections.abc import Awaitable, Callable, Sequence
from copy import deepcopy
from typing import Final, NamedTuple

import numpy as np

from engine.access.owner_directory import OWNER_SHIFT, OwnerDirectory
from engine.messages.message_codec import ids_to_words
from engine.reading.page_tokens import make_token, read_token, resolve_page_size, token_arguments
from engine.reading.read_checks import find_owners_fault
from engine.rpc.faults import CallFailed
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.reading.paging import TokenCount, convert_token_state

SCAN_PAGE_SIZE_MIN: Final = 256
SEARCH_TIME_SHARE: Final = 0.5
SEARCH_S_MAX: Final = 5.0


class _Progress(NamedTuple):
    """The contents of a page token."""

    last_ns: int = 0
    """The booking time of the last transfer that the caller has received, or 0."""
    last_id: bytes = b""
    restart_ns: int = 0
    """The booking time at which the unfiltered search starts, or 0 to use the request's own time range."""
    token: str = ""
    """The page token of the unfiltered search."""


class OwnerSearch:
    """Reads one page of a search for transfers by owner."""

    def __init__(
        self,
        request: ListTransfersRequest,
        directory: OwnerDirectory,
        list_page: Callable[[ListTransfersRequest], Awaitable[ListTransfersResponse]],
        remove_transfer_ids: Callable[[ListTransfersRequest], str],
    ) -> None:
        """`list_page` serves a search without owners, and `remove_transfer_ids` makes its token safe to show."""
        if (fault := find_owners_fault(request.owners)) is not None:
            raise CallFailed(fault)
        self._request, self._directory = request, directory
        self._list_page, self._remove_transfer_ids = list_page, remove_transfer_ids
        self._query = deepcopy(request)
        del self._query.owners[:], self._query.in_place_of[:]

    async def read_page(self, deadline_s: float) -> ListTransfersResponse:
        """Return the page by a deadline in event loop time. Raises `CallFailed`."""
        if self._request.account:  # The caller may read all of that account's transfers, so its token hides nothing.
            page = await self._list_page(self._query)
            return _replace_transfers(page, await self._select(page.transfers, deadline_s), page.next_page_token)
        request, arguments, loop = self._request, token_arguments(self._request), asyncio.get_running_loop()
        until_s = loop.time() + min(SEARCH_S_MAX, SEARCH_TIME_SHARE * (deadline_s - loop.time()))
        progress, size = _Progress(), resolve_page_size(request.page_size)
        if request.page_token:
            state = read_token(request.page_token, arguments)
            progress = _Progress(*convert_token_state(state, tuple[TokenCount, bytes, TokenCount, str]))
        query, matches, missing, undecided = self._start_query(progress), list[StoredTransfer](), set[int](), set[int]()
        while True:
            page = await self._list_page(query)
            matches = self._drop_received(matches + await self._select(page.transfers, deadline_s), progress)
            missing, undecided = missing.union(page.missing), undecided.union(page.undecided)
            query.page_token = page.next_page_token
            # Matches at the time of the last received transfer may be repeats, until the search has passed that time.
            is_settled = not page.transfers or page.transfers[-1].timestamp != progress.last_ns
            if not query.page_token or (is_settled and (len(matches) >= size or loop.time() >= until_s)):
                break
        page.missing[:], page.undecided[:] = sorted(missing), sorted(undecided)
        if matches := matches[:size]:
            progress = progress._replace(last_ns=matches[-1].timestamp, last_id=matches[-1].transfer.id)
        if len(matches) == size:
            progress = progress._replace(restart_ns=progress.last_ns, token="")
        elif query.page_token:
            progress = progress._replace(token=self._remove_transfer_ids(query))
        else:
            return _replace_transfers(page, matches, "")
        return _replace_transfers(page, matches, make_token(arguments, tuple(progress)))

    def _start_query(self, progress: _Progress) -> ListTransfersRequest:
        query = self._query
        query.page_size, query.page_token = max(resolve_page_size(query.page_size), SCAN_PAGE_SIZE_MIN), progress.token
        if progress.restart_ns and query.newest_first:
            query.to_time = progress.restart_ns + 1
        elif progress.restart_ns:
            query.from_time = progress.restart_ns
        elif not (query.reference or query.reference_text or query.metadata or query.annotations):
            query.from_time = query.from_time or 1  # The owners are this search's required filter.
        return query

    def _drop_received(self, transfers: list[StoredTransfer], progress: _Progress) -> list[StoredTransfer]:
        """Return the transfers after the last one that the caller has received."""
        if not progress.last_ns:
            return transfers
        for index, stored in enumerate(transfers):
            if (stored.timestamp, stored.transfer.id) == (progress.last_ns, progress.last_id):
                return transfers[index + 1 :]
        is_later = operator.le if self._request.newest_first else operator.ge
        return [stored for stored in transfers if is_later(stored.timestamp, progress.last_ns)]

    async def _select(self, transfers: Sequence[StoredTransfer], deadline_s: float) -> list[StoredTransfer]:
        """Return the transfers with an account of the request's owners. Raises `CallFailed`."""
        if not transfers:
            return []
        accounts = [
            side for stored in transfers for side in (stored.transfer.debit_account, stored.transfer.credit_account)
        ]
        keys, faults = await self._directory.look_up(ids_to_words(accounts), deadline_s)
        for fault in faults.values():
            raise CallFailed(fault)
        numbers = [self._directory.owner_numbers[owner] for owner in self._request.owners]
        is_match = np.isin(keys >> np.uint64(OWNER_SHIFT), numbers).reshape(-1, 2).any(axis=1)
        return [transfers[index] for index in np.flatnonzero(is_match).tolist()]


def _replace_transfers(
    page: ListTransfersResponse, transfers: list[StoredTransfer], token: str
) -> ListTransfersResponse:
    return ListTransfersResponse(
        transfers=transfers,
        next_page_token=token,
        read_at=page.read_at,
        missing=page.missing,
        undecided=page.undecided,
        has_only_refusals=page.has_only_refusals,
        is_audit_search=page.is_audit_search,
        is_filtered_by_owner=True,
    )
