"""Tests that queries can index applied blocks before they are saved, while stored runs cover only saved blocks."""

from contextlib import closing
from random import Random

import numpy as np
import pytest

from engine.storage.verify.derived import check_views
from engine.storage.views import indexer
from engine.storage.views.queries.past_totals import BalancePoints, KnownTotals
from engine.storage.views.queries.query_types import TIME_MAX, StatementBasis
from engine.storage.views.queries.transfer_search import SearchPageRequest, TransferSearchQuery
from engine.storage.views.views import Views
from tests.support.storage.histories import ROOMY, History, apply_all, opened
from tests.support.storage.view_batches import check_account_rows, check_past_totals, list_caller_accounts
from tests.support.storage.views import covering, lines_of, views_of


@pytest.fixture
def history():
    return History(4, accounts=6)


@pytest.fixture
def machine(history, tmp_path):
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, history.first_records())
        yield machine


@pytest.fixture
def views(machine, tmp_path):
    """Views whose thread does not run."""
    views = Views(tmp_path / "views", machine.store, machine.ledger_state, map_bytes_max=1 << 26, run_rows=16)
    with closing(views.indexer._store):
        yield views


def post_and_catch_up(history, machine, views, record_count=8):
    for _ in range(record_count):
        machine.apply(machine.applied_index + 1, 1, history.record())
    assert views.catch_up(machine.applied_index)


def check_statements(history, machine, views):
    for account in history.accounts:
        page = views.list_entries(account, StatementBasis.BOOKED, 0, TIME_MAX, 8190)
        assert page.positions.tolist() == [line.position for line in lines_of(machine, account, StatementBasis.BOOKED)]


def test_unflushed_transfers_appear_in_statements_and_time_range_searches(history, machine, views):
    post_and_catch_up(history, machine, views)
    assert machine.synced_log_index < machine.applied_index
    check_statements(history, machine, views)
    page_request = SearchPageRequest(False, 999)
    times = views.find_transfers(TransferSearchQuery(), page_request).rows[:, 13].tolist()
    page = views.find_transfers(TransferSearchQuery(from_ns=times[2], to_ns=times[-2]), page_request)
    assert page.rows[:, 13].tolist() == times[2:-2]


def test_statement_index_is_persisted_only_after_the_journal_flush_but_serves_reads_before(history, machine, views):
    post_and_catch_up(history, machine, views)
    run_end = machine.ledger_state.next_position
    assert not views.indexer._make_run()
    assert not views.indexer._store.read_manifest().runs
    machine.save()
    post_and_catch_up(history, machine, views)
    assert views.indexer._make_run()
    assert views.indexer._manifest.end_position == run_end < views.covered.position
    check_statements(history, machine, views)
    check_account_rows(views, machine, Random(2))
    check_past_totals(views, machine)
    machine.save()
    assert views.indexer._make_run()
    assert check_views(views.indexer._store, machine.store, machine.ledger_state) == machine.ledger_state.next_position


@pytest.mark.long
def test_each_journal_block_is_indexed_once_if_queries_race_the_background_indexer(history, machine, tmp_path):
    with views_of(machine, tmp_path / "views", run_rows=50) as views:
        for _ in range(40):
            machine.apply(machine.applied_index + 1, 1, history.record())
            machine.save()
            views.indexer.wake()
            post_and_catch_up(history, machine, views, 1)
        check_statements(history, machine, covering(views, machine))


def test_read_model_catch_up_with_a_small_work_budget_declines_a_large_backlog(history, machine, views, monkeypatch):
    monkeypatch.setattr(indexer, "SHORT_CATCH_UP_BYTES", 100)
    assert not views.catch_up(machine.applied_index, is_short=True)
    assert views.catch_up(machine.applied_index)
    assert views.catch_up(machine.applied_index, is_short=True)


def test_historical_balance_does_not_subtract_entries_newer_than_its_balance_snapshot(history, machine, views):
    post_and_catch_up(history, machine, views)
    ledger_state, ids = machine.ledger_state, list_caller_accounts(machine)
    rows = ledger_state.find_accounts(ids)
    known = KnownTotals(rows, ledger_state.account_rows()[rows, 2:6], ledger_state.next_position)
    points = BalancePoints(ids, np.full(len(ids), ledger_state.last_timestamp_ns, np.uint64), np.zeros_like(ids))
    post_and_catch_up(history, machine, views)
    result = views.compute_past_totals(points, known, is_short=True)
    assert result.totals.tolist() == known.totals.tolist() != ledger_state.account_rows()[rows, 2:6].tolist()
