"""Serves batches of ListTransfers requests that search by a rare reference or a rare pair of metadata."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from functools import partial
from typing import NamedTuple

from engine.core.formats.records import TIMESTAMP
from engine.rpc.faults import CallFailed
from engine.rpc.page_tokens import resolve_page_size
from engine.rpc.reads.queue import Read
from engine.rpc.texts import resolve_search_reference
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.batches import get_snapshot_ns, serve_together
from engine.service.reading.inherited_references import find_chains_with_own_originals, read_inherited_references
from engine.service.reading.listed_transfers import select_listed_messages
from engine.service.reading.search import list_transfers, parse_transfer_criteria
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import encode_transfers_at
from engine.service.reading.view_batches import JOB_ROWS_MAX
from engine.service.replica import Replica
from engine.storage.cold.cold_blocks import limit_fetching
from engine.storage.views.query_types import TIME_MAX, ViewsProgress
from engine.storage.views.term_search import SearchTerms, TermMatches
from engine.storage.views.transfer_search import TransferSearchQuery
from engine.storage.views.views import Views
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse


class _Search(NamedTuple):
    read: Read
    request: ListTransfersRequest
    terms: SearchTerms
    page_size: int


def is_term_search(request: ListTransfersRequest) -> bool:
    """Return whether a request wants the first page of a search that needs only the index of references and pairs."""
    has_term = request.reference or request.reference_text or (request.metadata and not request.account)
    return bool(has_term) and not (request.page_token or request.open_holds or request.in_place_of)


class SearchBatchReader:
    """Serves together the searches whose results fit on one page. Use it only on the event loop."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        self._replica, self._statements = replica, statements

    async def serve(self, batch: Sequence[tuple[Read, ListTransfersRequest]]) -> None:
        """Serve requests of one consistency that satisfy `is_term_search`."""
        by_filter = defaultdict[TransferSearchQuery, list[_Search]](list)
        for read, request in batch:
            try:
                forms = resolve_search_reference(resolved := deepcopy(request))
                criteria, size = parse_transfer_criteria(resolved), resolve_page_size(request.page_size)
            except CallFailed as error:
                read.finish(error.fault)
                continue
            search = _Search(read, request, SearchTerms((*criteria.references, *forms), criteria.metadata), size)
            by_filter[criteria._replace(reference=None, metadata=frozenset(), from_ns=0)].append(search)
        await asyncio.gather(
            *(
                serve_together(
                    [(search.read, search) for search in searches],
                    partial(self._read_together, criteria),
                    self._read_alone,
                )
                for criteria, searches in by_filter.items()
            )
        )

    async def _read_together(
        self, criteria: TransferSearchQuery, searches: list[_Search], deadline_s: float
    ) -> dict[int, bytes]:
        replica, consistency = self._replica, searches[0].request.consistency

        def find(views: Views, final_ns: int) -> tuple[TermMatches | None, ViewsProgress, int]:
            with limit_fetching({}):
                return *views.find_by_terms([search.terms for search in searches], criteria), final_ns

        has_reference = any(search.terms.references for search in searches)
        matches, covered, until_ns = await self._statements.read_views(
            None,
            criteria.to_ns - 1,
            consistency,
            deadline_s,
            find,
            find_awaited=find_chains_with_own_originals if has_reference else None,
            needs_save=False,
        )
        if matches is None:
            return {}
        pages = await self._select_pages(searches, matches, until_ns, deadline_s)
        point, moment_ns = self._statements.build_read_point(covered, consistency), TIME_MAX
        if get_snapshot_ns(searches[0].read) or until_ns < criteria.to_ns - 1:
            point.as_of = moment_ns = until_ns
        messages = dict[int, bytes]()
        if listed := [index for page in pages.values() for index in page]:
            found = rows, positions = matches.rows[listed], matches.positions[listed]
            job = partial(encode_transfers_at, replica, positions, rows[:, TIMESTAMP])
            encoded = await replica.read(CURRENT_STATE, deadline_s, job, is_short=len(listed) <= JOB_ROWS_MAX)
            if encoded.may_be_outdated:
                return {}
            selected = await select_listed_messages(replica, encoded, found, criteria, moment_ns, deadline_s)
            messages = dict(zip(listed, selected, strict=True))
        ending = ListTransfersResponse(read_at=[point]).SerializeToString()
        return {item: b"".join([messages[index] for index in page]) + ending for item, page in pages.items()}

    async def _select_pages(
        self, searches: list[_Search], matches: TermMatches, until_ns: int, deadline_s: float
    ) -> dict[int, list[int]]:
        """Return the indexes of the rows on each search's only page. Searches with several pages are omitted."""
        first, times, pages = matches.first_dependent, matches.rows[:, TIMESTAMP].tolist(), dict[int, list[int]]()
        dependents = matches.rows[first:], matches.positions[first:]
        inherited = await read_inherited_references(self._replica, *dependents, deadline_s)
        for item, indexes in matches.indexes.items():
            _, request, terms, page_size = searches[item]
            page = [
                index
                for index in indexes
                if request.from_time <= times[index] <= until_ns
                and (index < first or inherited.get(index - first) in terms.references)
            ]
            if len(page) <= page_size:
                pages[item] = page[::-1] if request.newest_first else page
        return pages

    async def _read_alone(self, search: _Search, deadline_s: float) -> bytes:
        snapshot_ns = get_snapshot_ns(search.read)
        response = await list_transfers(self._replica, self._statements, search.request, deadline_s, snapshot_ns)
        return response.SerializeToString()
