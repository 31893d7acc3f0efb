"""The queries on one replica's read models. Each query reads one snapshot of the indexes that `indexer` builds."""

import contextlib
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Final

import numpy as np

from engine.core.formats.records import Words
from engine.core.kernel.tables import find_rows
from engine.core.ledger_state import LedgerState
from engine.core.reshard_history import POSITION_INFINITY
from engine.exit_codes import ExitCode, require
from engine.storage.cold.records import Chunk
from engine.storage.store import Store
from engine.storage.views.index.account_updates import are_updates_of, find_stored_updates
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.run import RunSections
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.tail import RUN_ROWS
from engine.storage.views.indexer import TAIL_ROWS_MAX, ViewsIndexer
from engine.storage.views.queries.account_pages import (
    AccountPageReader,
    AccountPages,
    AccountRanges,
    RowSource,
    have_plain_history,
)
from engine.storage.views.queries.annotation_search import AnnotationSearcher
from engine.storage.views.queries.dependents import DependentFinder
from engine.storage.views.queries.journal_scan import scan_journal
from engine.storage.views.queries.past_reservations import compute_reserved_at
from engine.storage.views.queries.past_totals import (
    UNDONE_ENTRIES_MAX,
    BalancePoints,
    KnownTotals,
    PastTotals,
    compute_fresh_totals,
    fill_from_later_rows,
    fill_from_statement,
)
from engine.storage.views.queries.query_types import (
    SideTotals,
    StatementBasis,
    StatementCursor,
    StatementPage,
    StatementQuery,
    ViewsProgress,
    ViewsSnapshot,
)
from engine.storage.views.queries.statements import StatementReader
from engine.storage.views.queries.term_search import SearchTerms, TermMatches, TermSearcher
from engine.storage.views.queries.transfer_search import (
    SearchPageRequest,
    TransferSearcher,
    TransferSearchPage,
    TransferSearchQuery,
)

STATEMENT_LINES_MAX: Final = 8190
"""Maximum number of lines on one statement page."""


class Views:
    """Serves statements, past balances and searches from the indexes of its `indexer`. Any thread may query."""

    def __init__(
        self,
        folder: Path,
        store: Store,
        ledger_state: LedgerState,
        *,
        map_bytes_max: int | None = None,
        run_rows: int = RUN_ROWS,
    ) -> None:
        """Open the read models in `folder`, by default with the size limit of `store`. Raises `EngineStopped`."""
        self.indexer = ViewsIndexer(folder, store, ledger_state, map_bytes_max or store.map_bytes_max, run_rows)
        self._folder, self._journal, self._texts, self._ledger_state = folder, store.journal, store.texts, ledger_state

    def start(self) -> None:
        """Start indexing the journal."""
        self.indexer.start()

    def stop(self) -> None:
        """Stop indexing, and close the read models. The journal's store must still be open."""
        self.indexer.stop()

    def wait(self, log_index: int, deadline_s: float) -> bool:
        """Wait until queries cover `log_index`. See `ViewsIndexer.wait`."""
        return self.indexer.wait(log_index, deadline_s)

    def catch_up(self, log_index: int, *, is_short: bool = False) -> bool:
        """Make queries cover `log_index` without waiting. See `ViewsIndexer.catch_up`."""
        return self.indexer.catch_up(log_index, is_short=is_short)

    @property
    def covered(self) -> ViewsProgress:
        """How much of the journal the queries cover."""
        return self.indexer.covered

    @property
    def run_count(self) -> int:
        """The number of stored runs."""
        return len(self.indexer.snapshot.runs)

    def find_runs_dated_after(self, time_ns: int) -> tuple[list[ViewRunInfo], int]:
        """Return the runs that have an entry with a later value date, and the position at which all runs end."""
        with self.indexer.open_snapshot() as (snapshot, _):
            return list(snapshot.runs.select(lambda run: run.last_value_ns > time_ns)), snapshot.tail_position

    @contextlib.contextmanager
    def open_run(self, position: int) -> Iterator[tuple[ViewRunInfo | None, RunSections | None]]:
        """Yield the stored run that holds a journal position, if there is one, and its arrays unless it is cold."""
        with self.indexer.open_snapshot() as (snapshot, reader):
            run = snapshot.runs.find(position)
            yield run, None if run is None or reader.is_cold(run) else reader.sections(run)

    def balance_at(
        self, account_id: bytes, basis: StatementBasis, time_ns: int, row_position: int = POSITION_INFINITY
    ) -> tuple[SideTotals, ViewsProgress] | None:
        """Return an account's posted totals up to and including `time_ns`, or None if the account does not exist.

        To get the balance for a specific journal row, pass that row's position as `row_position`. The row may precede
        the resharding cutover from which this group reports the account.
        """
        account = self._find_account_row(account_id)
        if account is None:
            return None
        with self._open_statement_reader(account_id, row_position) as (statements, snapshot):
            return statements.balance_before(account, basis, time_ns + 1), snapshot.covered

    def compute_past_totals(self, points: BalancePoints, known: KnownTotals, *, is_short: bool = False) -> PastTotals:
        """Return the posted totals at points in booking order. With `is_short`, expensive points are not computed."""
        plain = known._replace(rows=np.where(have_plain_history(self._ledger_state, points.accounts), known.rows, -1))
        self.indexer.raise_if_failed()
        steps_max = UNDONE_ENTRIES_MAX if is_short else TAIL_ROWS_MAX
        result = compute_fresh_totals(self.indexer.snapshot, self._journal, points, plain, steps_max)
        if not is_short:
            remaining = np.flatnonzero(~result.is_computed & (known.rows >= 0))
            remaining = remaining[np.lexsort((points.times_ns[remaining], known.rows[remaining]))]
            for account, account_items in groupby(remaining.tolist(), known.rows.item):
                items = list(account_items)
                with self._open_statement_reader(points.accounts[items[0]].tobytes()) as (statements, _):
                    fill_from_statement(statements, account, points, items, result)
        return result

    def fill_older_totals(
        self, depth: int, points: BalancePoints, known: KnownTotals, items: list[int], result: PastTotals
    ) -> None:
        """Add to the result of a short `compute_past_totals`. See `fill_from_later_rows`."""
        with self.indexer.open_snapshot() as (snapshot, reader):
            pages = AccountPageReader(snapshot, reader, self._journal, self._ledger_state)
            fill_from_later_rows(pages, depth, points, known, items, result)

    def read_account_pages(
        self,
        ranges: AccountRanges,
        depth: int,
        source: RowSource = RowSource.TRANSFERS,
        criteria: TransferSearchQuery | None = None,
        *,
        newest_first: bool = False,
    ) -> AccountPages:
        """Return one page of each of many accounts' ranges. See `AccountPageReader.read`."""
        with self.indexer.open_snapshot() as (snapshot, reader):
            pages = AccountPageReader(snapshot, reader, self._journal, self._ledger_state)
            return pages.read(ranges, depth, source, criteria, newest_first=newest_first)

    def reserved_at(self, account_id: bytes, time_ns: int) -> SideTotals | None:
        """Return an account's reserved debits and credits up to and including `time_ns`.

        Returns None if resharding moved the account, or if it has too many reservations.
        """
        reshard_history = self._ledger_state.reshard_view
        if reshard_history is not None and reshard_history.first_reported_position(account_id_to_words(account_id)):
            return None  # Another group has the earlier reservations.
        with self._open_searcher() as searcher:
            return compute_reserved_at(searcher, account_id, time_ns + 1)

    def list_entries(
        self,
        account_id: bytes,
        basis: StatementBasis,
        from_ns: int,
        to_ns: int,
        limit: int,
        cursor: StatementCursor | None = None,
        *,
        newest_first: bool = False,
    ) -> StatementPage | None:
        """Return up to `limit` statement lines from `from_ns` up to but excluding `to_ns`, or None if the account does
        not exist.

        `cursor` comes from the previous page of the same statement.
        """
        account = self._find_account_row(account_id)
        if account is None:
            return None
        with self._open_statement_reader(account_id) as (statements, _):
            query = StatementQuery(account, basis, from_ns, to_ns, min(limit, STATEMENT_LINES_MAX), cursor)
            return statements.read_page_backwards(query) if newest_first else statements.read_page(query)

    def find_transfers(self, query: TransferSearchQuery, page_request: SearchPageRequest) -> TransferSearchPage | None:
        """Return one page of the transfers that match `query`, or None if the query's account does not exist."""
        if query.annotations:
            by_annotations = AnnotationSearcher(self._journal, self._texts, self._ledger_state.group, query)
            return by_annotations.search_page(page_request, self.indexer.covered)
        if query.account is None and query.reference is None and not query.metadata:
            self.indexer.raise_if_failed()
            return scan_journal(
                self._journal, self._texts, self._ledger_state, self.indexer.covered, query, page_request
            )
        account = self._find_account_row(query.account) if query.account and not query.is_by_reference else 0
        if account is None:
            return None
        with self._open_searcher(None if query.is_by_reference else query.account) as searcher:
            return searcher.search_page(query, account, page_request)

    def find_by_terms(
        self, searches: list[SearchTerms], criteria: TransferSearchQuery
    ) -> tuple[TermMatches, ViewsProgress]:
        """Return the result of `TermSearcher.find`, and the views' progress."""
        with self.indexer.open_snapshot() as (snapshot, reader):
            searcher = TermSearcher(snapshot, reader, self._journal, self._ledger_state, self._texts)
            return searcher.find(searches, criteria), snapshot.covered

    def find_accounts(
        self, references: Iterable[bytes], after_position: int, limit: int
    ) -> tuple[U64Array, int | None, ViewsProgress]:
        """Return the creation positions of up to `limit` accounts with any of the references, oldest first.

        The result also has the next cursor, or None at the end, and the views' progress.
        """
        with self._open_searcher() as searcher:
            return *searcher.find_accounts(references, after_position, limit), self.indexer.covered

    def find_dependents(self, transfer_id: bytes, limit: int) -> tuple[Words, U64Array]:
        """Return up to `limit` commits, releases, reversals and expiries of a transfer, and their journal positions."""
        with self._open_searcher() as searcher:
            return searcher.find_dependents(transfer_id, limit)

    def list_dependent_ids(self, original_ids: Words, first_position: int, end_position: int) -> list[bytes]:
        """Return the result of `DependentFinder.list_ids`."""
        with self.indexer.open_snapshot() as (snapshot, reader):
            finder = DependentFinder(snapshot, reader, self._journal, self._ledger_state)
            return finder.list_ids(original_ids, first_position, end_position)

    def find_account_updates(self, account: int, end_position: int, count: int) -> U64Array:
        """Return the ascending positions of an account's last `count` updates before `end_position`.

        `account` is its row in the account table. Raises `EngineStopped(DATA_DAMAGED)` if some updates are missing.
        """
        with self.indexer.open_snapshot() as (snapshot, reader):
            positions: U64Array = snapshot.account_updates[snapshot.account_updates[:, 0] == account, 1]
            positions = positions[positions < end_position]
            for run in reversed(snapshot.runs):
                if len(positions) >= count or not are_updates_of(run, stored := reader.read_account_updates(run)):
                    break
                earlier = find_stored_updates(run, stored, account)
                positions = np.concatenate((earlier[earlier < end_position], positions))
        message = f"{self._folder} is missing updates of an account: stop this replica, delete that folder and restart"
        require(len(positions) >= count, ExitCode.DATA_DAMAGED, message)
        return positions[len(positions) - count :]

    def find_cold_chunks(self, position: int) -> tuple[Chunk, ...]:
        """Return the slices of the run that covers a journal position, or none if that run is not cold."""
        with self.indexer.open_snapshot() as (snapshot, reader):
            run = snapshot.runs.find(position)
            return reader.read_cold_run(run).chunks if run is not None and reader.is_cold(run) else ()

    @contextlib.contextmanager
    def _open_searcher(self, account_id: bytes | None = None) -> Iterator[TransferSearcher]:
        with self.indexer.open_snapshot() as (complete, reader):
            snapshot = self._clip_to_reported(complete, account_id)
            yield TransferSearcher(snapshot, reader, self._journal, self._ledger_state, self._texts)

    @contextlib.contextmanager
    def _open_statement_reader(
        self, account_id: bytes, row_position: int = POSITION_INFINITY
    ) -> Iterator[tuple[StatementReader, ViewsSnapshot]]:
        with self.indexer.open_snapshot() as (complete, reader):
            snapshot = self._clip_to_reported(complete, account_id, row_position)
            yield StatementReader(snapshot, reader, self._journal), snapshot

    def _find_account_row(self, account_id: bytes) -> int | None:
        # Read this once, because the apply thread replaces the whole object when a table grows.
        tables = self._ledger_state.tables
        ids, rows = account_id_to_words(account_id), np.empty(1, np.int64)
        find_rows(tables.account_slots, tables.accounts, ids, np.uint64(self._ledger_state.hash_seed), rows)
        return None if rows[0] < 0 else int(rows[0])

    def _clip_to_reported(
        self, snapshot: ViewsSnapshot, account_id: bytes | None, row_position: int = POSITION_INFINITY
    ) -> ViewsSnapshot:
        """Omit the runs before the cutover from which this group reports an account, unless the row is among them."""
        reshard_history = self._ledger_state.reshard_view
        if not account_id or reshard_history is None:
            return snapshot
        first_position = reshard_history.first_reported_position(account_id_to_words(account_id))
        return snapshot.from_position(first_position) if first_position <= row_position else snapshot


def account_id_to_words(account_id: bytes) -> Words:
    """Convert a 16-byte account id to two 64-bit words, shape (1, 2), as the ledger's tables store it."""
    return np.frombuffer(account_id, np.uint64).reshape(1, 2).copy()
