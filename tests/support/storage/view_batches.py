"""Compares the views' batched queries with the readers of a single account."""

from itertools import product

import numpy as np

from engine.storage.views.queries.account_pages import AccountRanges
from engine.storage.views.queries.past_totals import BalancePoints, KnownTotals, PastTotals
from engine.storage.views.queries.query_types import TIME_MAX, StatementBasis
from engine.storage.views.queries.transfer_search import SearchPageRequest, TransferSearchQuery


def list_caller_accounts(machine):
    ids = machine.ledger_state.account_rows()[:, :2]
    return ids[ids[:, 0] != 2**64 - 1]


def check_account_rows(views, machine, random):
    """Read random ranges of all accounts in batches, and compare them with each account's complete list."""
    query, cases = TransferSearchQuery(with_refusals=True), []
    for account in list_caller_accounts(machine):
        page = views.find_transfers(query._replace(account=account.tobytes()), SearchPageRequest(False, 8190))
        keys = list(zip(page.rows[:, 13].tolist(), page.positions.tolist(), strict=True))
        first, last = (0, 0), (TIME_MAX, 0)
        for _ in range(4):
            low, high = sorted(random.choices([first, *keys, *((time_ns, 0) for time_ns, _ in keys)], k=2))
            for start, end in product((first, low), (high, last)):
                cases.append((account, (*start, *end), [key for key in keys if start <= key < end]))
    ids, bounds = (np.array([case[column] for case in cases], np.uint64) for column in range(2))
    accounts = machine.ledger_state.find_accounts(ids)
    for limit, newest_first in product((1, 7, 200), (False, True)):
        limits = np.array([(limit, TIME_MAX)] * len(cases), np.uint64)
        ranges = AccountRanges(ids, accounts, np.hstack((bounds, limits)))
        found = views.read_account_pages(ranges, limit + 1, criteria=query, newest_first=newest_first)
        found_keys = list(zip(found.rows[:, 13].tolist(), found.positions.tolist(), strict=True))
        assert found_keys and (found.stored.rows[found.stored_indexes, :13] == found.rows[:, :13]).all()
        # A filter may need the entries beyond the limit too.
        deeper = views.read_account_pages(ranges, limit + 9, criteria=query, newest_first=newest_first)
        assert deeper.pages == found.pages and deeper.positions.tolist() == found.positions.tolist()
        for item, (_, _, keys) in enumerate(cases):
            expected, (page, cursor) = sorted(keys, reverse=newest_first), found.pages[item]
            assert found_keys[page] == expected[:limit] and (found.items[page] == item).all()
            assert cursor == (expected[limit - 1] if len(expected) > limit else None)


def check_past_totals(views, machine, *, is_short=False, stride=1):
    """Compare the totals around every entry with the statements, and return which points were computed."""
    cases = []
    for account in list_caller_accounts(machine):
        page = views.list_entries(account.tobytes(), StatementBasis.BOOKED, 0, TIME_MAX, 8190)
        times, totals = page.rows[:, 13].copy(), [[0] * 4, *page.posted.tolist()]
        for line, time_ns in enumerate(times):
            cases.append((account, time_ns, page.rows[line, :2], totals[line + 1], True))
            cases.append((account, time_ns, (1, 1), totals[times.searchsorted(time_ns, "right")], False))
            cases.append((account, time_ns - 1, (0, 0), totals[times.searchsorted(time_ns)], False))
    ids, times, transfer_ids, totals, has_entry = (
        np.array(column, np.uint64) for column in zip(*cases[::-stride], strict=True)
    )
    rows = machine.ledger_state.find_accounts(ids)
    known = KnownTotals(rows, machine.ledger_state.account_rows()[rows, 2:6], machine.ledger_state.next_position)
    points, older = BalancePoints(ids, times, transfer_ids), PastTotals.allocate(len(ids))
    result = views.compute_past_totals(points, known, is_short=is_short)
    views.fill_older_totals(30, points, known, list(range(len(ids)))[:300], older)
    assert (is_short or result.is_computed.all()) and older.is_computed.any()
    for computed in (result, older):
        assert (computed.totals == totals)[computed.is_computed].all()
        assert (computed.has_entry == has_entry)[computed.is_computed].all()
    return result.is_computed
