"""Tests waiting for open cross-group transactions to finish, including backoff and timeouts."""

import asyncio
import time
from collections.abc import Callable

import numpy as np
import pytest

from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    RESERVATION_COUNT,
    RESERVATION_HIGH_WATER,
    TRANSACTION_COUNT,
    TRANSACTION_HIGH_WATER,
)
from engine.core.kernel.reservations import rebuild_deadline_heaps
from engine.core.ledger_state import LedgerState
from engine.pacing.waits import RoundTime, create_load_time
from engine.rpc.faults import CallFailed
from engine.service.in_doubt import transaction_waiters
from engine.service.in_doubt.transaction_waiters import RecoveryBackoff, TransactionWaiter
from engine.storage.cross_group.open_queries import OpenTransactionQueries
from engine.storage.cross_group.open_transactions import (
    AccountTransactionFinder,
    OpenReferences,
    OpenTransaction,
    check_still_open,
    find_overdue_on,
)
from engine.storage.journal.rows import allocate_stored_rows
from tests.simulation.virtual_loop import virtually


class _Here:
    """A book whose jobs run at once, and that ends a chain after so many looks."""

    def __init__(self, looks: int) -> None:
        self.ledger_state, self.looks = _ledger_state(), looks
        self.driven, self.record_arrived = list[int](), asyncio.Event()

    async def run[T](self, job: Callable[[], T], is_short: bool = False) -> T:
        return job()

    @property
    def open_queries(self):
        return self

    def check_still_open(self, references: OpenReferences) -> np.ndarray[tuple[int], np.dtype[np.bool_]]:
        self.looks -= 1
        if self.looks == 0:
            self.ledger_state.tables.transactions[0, 15] = 0
        return check_still_open(self.ledger_state, references)

    def describe_oldest_open(self, references: OpenReferences, count: int) -> list[OpenTransaction]:
        opened = references[check_still_open(self.ledger_state, references)]
        self.driven += opened[:count, 1].tolist()
        return []


class _Journal:
    """Legs by position: the chain of three legs that `_ledger_state` has at 40 has sides in accounts 7 and 8."""

    def __init__(self, ledger_state: LedgerState) -> None:
        self._ledger_state, self.read = ledger_state, 0

    def stored_rows_at(self, positions: np.ndarray[tuple[int], np.dtype[np.uint64]]) -> object:
        self.read += len(positions)
        stored = allocate_stored_rows(len(positions))
        assert positions.tolist() == [40, 41, 42]
        stored.rows[:] = 99
        stored.rows[1, 2:4] = self._ledger_state.tables.accounts[7, :2]
        stored.rows[2, 4:6] = self._ledger_state.tables.accounts[8, :2]
        return stored


def _ledger_state() -> LedgerState:
    """Ten accounts; a chain of one leg from 1 to 2, decided by group 3; one that has ended; one of three legs."""
    ledger_state = LedgerState(0)
    for row in range(10):
        ledger_state.tables.accounts[row, :2] = 1000 + row
    for row, (position, legs, sides, is_open) in enumerate(
        ((20, 1 | 3 << 16, 1 | 2 << 32, 1), (30, 1, 1 | 3 << 32, 0), (40, 3 | 5 << 16, 0, 1))
    ):
        chain = ledger_state.tables.transactions[row]
        chain[6], chain[7], chain[9], chain[10], chain[15] = position, legs, position + 1, sides, is_open
    ledger_state.tables.counters[TRANSACTION_HIGH_WATER], ledger_state.tables.counters[TRANSACTION_COUNT] = 3, 2
    return ledger_state


def test_in_flight_cross_group_transactions_are_found_by_the_accounts_they_touch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ledger_state = _ledger_state()
    ids = {ledger_state.tables.accounts[row, :2].tobytes(): row for row in range(10)}
    monkeypatch.setattr(
        ledger_state, "find_accounts", lambda sides: np.array([ids.get(one.tobytes(), -1) for one in sides])
    )
    journal = _Journal(ledger_state)
    chains = AccountTransactionFinder(ledger_state, journal)  # type: ignore[arg-type]
    on = {row: chains.find(np.array([row])).tolist() for row in range(10)}
    one, three = [0, 20, 3, 21], [2, 40, 5, 41]
    assert on == {0: [], 1: [one], 2: [one], 3: [], 4: [], 5: [], 6: [], 7: [three], 8: [three], 9: []}
    assert chains.find(np.array([8, 4, 1])).tolist() == [one, three]
    assert journal.read == 3, "the legs of a chain are read once"
    accounts = np.array([1, 8, -1, 1, 3, 7])
    for times_ns, expected_references, expected_items in (
        ([20, 40, 99, 21, 99, 40], [one], [3]),
        ([21, 40, 99, 20, 99, 41], [one, three], [0, 5]),
        ([20, 40, 99, 20, 99, 40], [], []),
    ):
        references, is_matched = chains.match(accounts, np.array(times_ns, np.uint64))
        assert (references.tolist(), is_matched.nonzero()[0].tolist()) == (expected_references, expected_items)


async def test_waiter_checks_after_a_log_record_arrives_and_not_in_between(monkeypatch):
    monkeypatch.setattr(transaction_waiters, "RECOVERY_CHECK_INTERVAL_S", 3600)
    here = _Here(looks=2)
    waiter, deadline_s = (
        TransactionWaiter(here, here, time.time_ns, RoundTime(0)),
        asyncio.get_running_loop().time() + 5,
    )
    wait = asyncio.create_task(waiter.wait_until_finished(np.array([[0, 20, 3, 21]]), deadline_s))
    while here.looks == 2:
        await asyncio.sleep(0.02)
    assert here.looks == 1
    here.record_arrived.set()
    assert not len(await wait)


async def test_waiter_returns_after_its_transactions_finish() -> None:
    here = _Here(looks=3)
    ended = TransactionWaiter(here, here, time.time_ns, RoundTime(0))
    deadline_s = asyncio.get_running_loop().time() + 30
    left = await ended.wait_until_finished(np.array([[0, 20, 3, 21], [1, 30, 0, 31], [2, 39, 5, 40]]), deadline_s)
    assert not len(left)
    assert here.looks == 0
    assert here.driven[:1] == [20], "what is open is driven on"


def test_recovery_of_a_long_open_transaction_backs_off() -> None:
    patience, chain, hold = RecoveryBackoff(), [0, 20, 3, 0], [-1, 20, 3, 0]
    together = np.array([chain, chain, hold])
    driven = {ms: patience.select_due(together, ms * 1_000_000).tolist() for ms in range(0, 1000, 50)}
    assert {ms for ms, found in driven.items() if chain in found} == {100, 200, 400, 800}
    assert {ms for ms, found in driven.items() if hold in found} == {0, 50, 100, 200, 400, 800}
    assert sum(map(len, driven.values())) == 10, "once each, however many wait"
    assert patience.select_due(np.array([[1, 30, 3, 0]]), 500_000_000).tolist() == [[1, 30, 3, 0]], (
        "abandoned for some time"
    )


async def test_waiter_returns_the_still_open_transactions_at_its_deadline() -> None:
    here = _Here(looks=-1)
    ended = TransactionWaiter(here, here, time.time_ns, RoundTime(0))
    loop = asyncio.get_running_loop()
    chains = np.array([[0, 20, 3, 21], [1, 30, 0, 31], [2, 40, 5, 41]])
    waits = [
        ended.wait_until_finished(chains, loop.time() + 0.05),
        ended.wait_until_finished(chains[:1], loop.time() + 0.05),
    ]
    assert [left[:, 0].tolist() for left in await asyncio.gather(*waits)] == [[0, 2], [0]]


class _Noting(TransactionWaiter):
    """Notes until when it waits."""

    until_s = 0.0

    async def wait_until_finished(self, chains: OpenReferences, deadline_s: float) -> OpenReferences:
        self.until_s = deadline_s
        return await super().wait_until_finished(chains, deadline_s)


async def test_wait_for_open_transactions_fails_before_the_deadline_and_names_the_blocking_groups() -> None:
    here = _Here(looks=-1)
    ended, deadline_s = _Noting(here, here, time.time_ns, RoundTime(0)), asyncio.get_running_loop().time() + 0.2
    with pytest.raises(CallFailed) as raised:
        await ended.require_finished(np.array([[0, 20, 3, 21], [2, 40, 5, 41]]), deadline_s)
    assert 0 < ended.until_s < deadline_s
    assert "groups 3, 5 have not reported its outcome" in raised.value.fault.message


def test_overdue_cross_group_reservations_are_found_by_account() -> None:
    ledger_state = LedgerState(0)
    ledger_state.tables.counters[ACCOUNT_COUNT] = 10
    ledger_state.tables.accounts[:10, 6] = 1
    holds = ((50, 3, 1, 1), (50, 1, 1, 1), (50, 3, 4, 1), (0, 3, 1, 1), (70, 3, 1, 1), (50, 3, 1, 0), (50, 0, 1, 1))
    for row, (deadline, decider, account, is_open) in enumerate(holds):
        hold = ledger_state.tables.reservations[row]
        hold[10], hold[11], hold[12], hold[13] = deadline, 5, 100 + row, account | 2 << 32
        hold[14], hold[15] = 1 | decider << 32, is_open
    ledger_state.tables.counters[RESERVATION_HIGH_WATER] = ledger_state.tables.counters[RESERVATION_COUNT] = len(holds)
    rebuild_deadline_heaps(ledger_state.tables, len(holds))
    assert find_overdue_on(ledger_state, np.array([1]), 60).tolist() == [[-1, 100, 2, 5]]
    assert find_overdue_on(ledger_state, np.array([2]), 60).tolist() == [[-1, 100, 2, 5], [-3, 102, 2, 5]]
    assert not len(find_overdue_on(ledger_state, np.array([1]), 49))
    _, is_matched = OpenTransactionQueries(ledger_state, None, None).match_unresolved(np.array([4, 3, -1, 2]), 50)
    assert is_matched.tolist() == [True, False, False, True]
    found = find_overdue_on(ledger_state, np.array([2]), 60)
    assert check_still_open(ledger_state, found).tolist() == [True, True]
    ledger_state.tables.reservations[0, 15] = 0
    assert check_still_open(ledger_state, found).tolist() == [False, True]
    assert find_overdue_on(ledger_state, np.array([2]), 60).tolist() == [[-3, 102, 2, 5]], (
        "its deadline is still listed"
    )


@pytest.mark.parametrize(("round_s", "recovery_s"), [(0.0, 0.1), (0.04, 0.38), (60.0, 0.8)])
def test_recovery_for_a_blocked_request_starts_later_under_load_but_within_a_bound(round_s, recovery_s):
    async def run():
        here, loop, round_time = _Here(looks=-1), asyncio.get_running_loop(), create_load_time(float)
        for _ in range(40):
            round_time.record(round_s)
        started_s = loop.time()
        waiter = TransactionWaiter(here, here, lambda: int((loop.time() - started_s) * 1e9), round_time)
        wait = asyncio.create_task(waiter.wait_until_finished(np.array([[0, 20, 3, 21]]), started_s + 5))
        await asyncio.sleep(recovery_s - 0.01)
        assert not here.driven
        await asyncio.sleep(0.07)
        assert here.driven == [20]
        wait.cancel()

    virtually(run())
