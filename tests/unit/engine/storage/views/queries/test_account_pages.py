"""Tests that the batched pages and past totals equal what the readers of a single account return."""

from random import Random

import numpy as np
import pytest

from engine.storage.views import views as views_module
from engine.storage.views.queries import account_pages
from engine.storage.views.queries.account_pages import AccountRanges
from engine.storage.views.queries.query_types import TIME_MAX
from tests.support.storage.histories import ROOMY, History, apply_all, opened
from tests.support.storage.step_histories import world
from tests.support.storage.view_batches import check_account_rows, check_past_totals, list_caller_accounts
from tests.support.storage.views import covering, views_of


@pytest.fixture(scope="module", params=["one group", "several groups"])
def machine(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("store")
    if request.param == "several groups":
        with world(folder, seed=9, records=150, splits=True) as groups:
            yield groups.machines[0]
        return
    history = History(11, accounts=6)
    with opened(folder, ROOMY) as machine:
        apply_all(machine, [*history.first_records(), *(history.record() for _ in range(60))])
        yield machine


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("run_rows", [60, 10_000], ids=["runs", "tail"])
def test_batched_statement_pages_and_historical_balances_equal_per_account_reads(machine, tmp_path, run_rows):
    with views_of(machine, tmp_path, run_rows) as views:
        check_account_rows(covering(views, machine), machine, Random(1))
        check_past_totals(views, machine)


def test_historical_balance_fast_path_serves_recent_times_within_its_work_limit(machine, tmp_path, monkeypatch):
    with views_of(machine, tmp_path, 10_000) as views:
        assert check_past_totals(covering(views, machine), machine, is_short=True).mean() > 0.9
        monkeypatch.setattr(views_module, "UNDONE_ENTRIES_MAX", 1)
        assert not check_past_totals(views, machine, is_short=True, stride=10).all()


@pytest.mark.parametrize(("limit", "run_rows"), [("WALKED_LINKS_MAX", 10_000), ("CACHED_RUNS_MAX", 60)])
def test_batched_statement_read_leaves_out_accounts_that_exceed_its_work_limit(
    machine, tmp_path, monkeypatch, limit, run_rows
):
    monkeypatch.setattr(account_pages, limit, 1)
    ids = list_caller_accounts(machine)
    bounds = np.array([(0, 0, TIME_MAX, 0, 199, TIME_MAX)] * len(ids), np.uint64)
    with views_of(machine, tmp_path, run_rows) as views:
        ranges = AccountRanges(ids, machine.ledger_state.find_accounts(ids), bounds)
        found = covering(views, machine).read_account_pages(ranges, 200)
    assert len(found.pages) < len(ids)
    assert set(found.items.tolist()) <= found.pages.keys()
