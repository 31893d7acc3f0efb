"""Tests the ages, paged listing and per-account lookup of open cross-group transactions."""

import numpy as np
import pytest

from engine.core.kernel.arrays import RESERVATION_HIGH_WATER, TRANSACTION_COUNT, TRANSACTION_HIGH_WATER
from engine.core.ledger_state import LedgerState
from engine.storage.cross_group.open_transactions import (
    AccountTransactionFinder,
    check_still_open,
    find_prepared_until,
    list_open_transaction_ages,
    list_reservations_after,
)
from engine.storage.journal.rows import StoredRows, allocate_stored_rows


def test_transaction_ages_cover_only_open_transactions() -> None:
    ledger_state, high = LedgerState(0), 1000
    rows = np.random.default_rng(1).integers(1, 1 << 60, (high, 16), dtype=np.uint64)
    rows[:, 15] = np.arange(high) % 3 == 0
    ledger_state.tables.transactions[:high] = rows
    ledger_state.tables.transactions[high] = 1  # behind what was ever in use
    assert not len(list_open_transaction_ages(ledger_state))
    ledger_state.tables.counters[TRANSACTION_HIGH_WATER] = high
    assert list_open_transaction_ages(ledger_state).tolist() == ledger_state.open_transactions()[:, [6, 9]].tolist()
    moment_ns = int(np.median(rows[:, 9]))
    waiting = find_prepared_until(ledger_state, moment_ns)
    since = ledger_state.open_transactions()[:, [6, 9]]
    assert waiting[:, [1, 3]].tolist() == since[since[:, 1] <= moment_ns].tolist()
    assert waiting[:, 2].tolist() == (rows[waiting[:, 0], 7] >> np.uint64(16) & np.uint64(0xFFFF)).tolist()
    assert check_still_open(ledger_state, waiting).all()


def test_open_reservations_are_paged_in_journal_order() -> None:
    ledger_state, high = LedgerState(0), 1000
    rows = np.random.default_rng(2).integers(0, 1 << 60, (high, 16), dtype=np.uint64)
    rows[:, 12], rows[:, 15] = np.random.default_rng(3).permutation(high), np.arange(high) % 3 != 0
    ledger_state.tables.reservations[:high], ledger_state.tables.counters[RESERVATION_HIGH_WATER] = rows, high
    found, after = [], -1
    while len(page := list_reservations_after(ledger_state, after, 7)):
        found += page.tolist()
        after = int(page[-1, 12])
    opened = ledger_state.open_reservations()
    assert found == opened[np.argsort(opened[:, 12])].tolist()


class _Journal:
    """Rows by position, whose accounts have their numbers in the book as ids."""

    def __init__(self) -> None:
        self.rows = np.zeros((1, 16), np.uint64)

    def stored_rows_at(self, positions: np.ndarray[tuple[int], np.dtype[np.uint64]]) -> StoredRows:
        assert (positions[1:] > positions[:-1]).all()
        return allocate_stored_rows(len(positions))._replace(rows=self.rows[positions])


@pytest.mark.long
def test_lookup_of_open_transactions_by_account_stays_correct_as_they_open_and_close(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rng, ledger_state, journal = np.random.default_rng(4), LedgerState(0), _Journal()
    chains, sides, elsewhere = ledger_state.tables.transactions, dict[int, set[int]](), 99
    monkeypatch.setattr(
        ledger_state, "find_accounts", lambda ids: np.where(ids[:, 0] == elsewhere, -1, ids[:, 0].view("i8"))
    )
    found_by = AccountTransactionFinder(ledger_state, journal)  # type: ignore[arg-type]
    for high in range(1, 400):
        ledger_state.tables.counters[TRANSACTION_HIGH_WATER] = min(high, 60)
        for row in rng.integers(0, min(high, 60), 5).tolist():
            legs, position = int(rng.integers(1, 5)), len(journal.rows)
            rows = np.zeros((legs, 16), np.uint64)
            rows[:, [2, 4]] = rng.choice([*range(30), elsewhere], (legs, 2))
            journal.rows = np.concatenate((journal.rows, rows))
            debit, credit = rows[0, [2, 4]].tolist()
            chains[row, [6, 7, 9, 10]] = position, legs | 3 << 16, position + 1, debit | credit << 32
            chains[row, 15] = rng.random() < 0.8
            sides[row] = set(rows[:, [2, 4]].flatten().tolist()) if chains[row, 15] else set()
        ledger_state.tables.counters[TRANSACTION_COUNT] = sum(map(bool, sides.values()))
        asked = rng.integers(-1, 30, int(rng.integers(0, 4)))
        expected = [row for row in sorted(sides) if not sides[row].isdisjoint(asked.tolist())]
        assert found_by.find(asked).tolist() == [[row, int(chains[row, 6]), 3, int(chains[row, 9])] for row in expected]
    assert len(found_by._leg_accounts) < 4 * 2 * 60 * 4, "what is open no more is forgotten"
