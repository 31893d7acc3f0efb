"""Tests that other threads see the ledger's tables only as they are between two kernel calls."""

from collections.abc import Callable

import numpy as np
import pytest

from engine.core.formats.records import OPEN, Kind
from engine.core.kernel.arrays import ACCOUNT_COUNT
from engine.core.kernel.reservations import POSITION
from engine.core.ledger_state import LedgerState
from engine.storage.sums.account_copy import get_account_rows
from engine.storage.views.queries import transfer_search
from tests.support.core.scenario import ALICE, BOB, CAROL, Story


class ScriptedLock:
    """A lock that runs another thread's work while the caller waits for it, and after the caller releases it."""

    def __init__(self, on_acquire: Callable[[], None], on_release: Callable[[], None] = lambda: None) -> None:
        self._on_acquire, self._on_release = on_acquire, on_release

    def __enter__(self) -> None:
        self._on_acquire()

    def __exit__(self, *_: object) -> None:
        self._on_release()


@pytest.fixture
def story(monkeypatch: pytest.MonkeyPatch) -> Story:
    """Two accounts with five open reservations, which a scan reads in three steps."""
    monkeypatch.setattr(transfer_search, "RESERVATIONS_PER_LOCK", 2)
    story = Story()
    story.create(ALICE, BOB)
    story.tell(*(story.event(Kind.RESERVE, ALICE, BOB, 1, timeout_or_version=10) for _ in range(5)))
    return story


def list_positions(ledger_state: LedgerState) -> list[int]:
    rows = transfer_search.list_open_reservations(ledger_state, np.zeros(1, np.uint64), ledger_state.next_position)
    return sorted(rows[:, POSITION].tolist())


def test_account_table_omits_an_account_that_a_running_kernel_removes_again(story):
    ledger_state = story.twins.ledger_state
    ledger_state.counter_words[ACCOUNT_COUNT] = 3
    ledger_state.kernel_lock = ScriptedLock(lambda: ledger_state.tables.counters.put(ACCOUNT_COUNT, 2))
    assert len(get_account_rows(ledger_state)) == 2


def test_scan_lists_a_reservation_that_a_running_kernel_opens_again(story):
    ledger_state = story.twins.ledger_state
    positions, is_open = list_positions(ledger_state), ledger_state.tables.reservations[:5, OPEN]
    is_open[0] = 0
    ledger_state.kernel_lock = ScriptedLock(lambda: is_open.fill(1))
    assert (list_positions(ledger_state), len(positions)) == (positions, 5)


def test_scan_starts_again_after_a_cutover_moves_the_reservations(story):
    ledger_state = story.twins.ledger_state
    positions, remaining_rows = list_positions(ledger_state), [ledger_state.open_reservations()[1:]]

    def cut_over_once() -> None:
        if remaining_rows:
            ledger_state.replace_reservations(remaining_rows.pop())

    ledger_state.kernel_lock = ScriptedLock(lambda: None, cut_over_once)
    assert list_positions(ledger_state) == positions[1:]


def test_kernels_change_accounts_and_reservations_only_under_the_lock(story):
    ledger_state = story.twins.ledger_state

    def count() -> tuple[int, int]:
        return ledger_state.account_count, ledger_state.open_reservation_count

    counts_at_release = [count()]

    def require_no_change() -> None:
        assert count() == counts_at_release[-1]

    ledger_state.kernel_lock = ScriptedLock(require_no_change, lambda: counts_at_release.append(count()))
    story.wait(11)
    story.create(CAROL)
    assert counts_at_release[-1] == (3, 0)
