"""Tests that a run of the statement index lists each account's entries in journal order."""

import numpy as np
import pytest

from engine.storage.views.index.run import JOURNAL_ORDER, build_run, find_account_entries
from engine.storage.views.index.tail import allocate_movements


@pytest.mark.parametrize("highest_account", [0, 1, (1 << 14) - 1, 1 << 14, (1 << 22) - 1, 1 << 22, (1 << 32) - 1])
def test_statement_index_groups_entries_by_account_for_any_number_of_radix_sort_passes(highest_account):
    random, movements = np.random.default_rng(1), allocate_movements(500)
    accounts = [0, highest_account, *random.integers(0, highest_account + 1, 20).tolist()]
    for column in movements:
        column[:] = 0
    movements.offsets[:] = range(500)
    movements.debited[:], movements.credited[:] = random.choice(accounts, (2, 500))
    sections = build_run(movements)
    account_by_entry = np.column_stack((movements.credited, movements.debited)).reshape(-1)
    for account in accounts:
        entries = find_account_entries(sections, account, JOURNAL_ORDER).entries
        assert entries.tolist() == np.flatnonzero(account_by_entry == account).tolist()
