"""Tests when a waiting transaction steps back, including the reports of leaders of earlier releases."""

import pytest

from engine.core.cross_group.states import State, TransactionState
from engine.service.in_doubt import deadlocks
from engine.service.in_doubt.deadlocks import (
    AGE_UNIT_NS,
    NO_WAITING_BLOCKER,
    UNKNOWN_BLOCKER,
    UNKNOWN_WAIT_NS_MAX,
    WAIT_TTL_NS,
    DeadlockPreventer,
    Priority,
    compute_priority,
)
from engine.service.in_doubt.prepare_gate import PrepareGate
from tests.support.core.protocol_rows import laid_out, row

PAYMENT = laid_out(row(), sides=((0, 1),))
OLDER, OWN, YOUNGER = (compute_priority(PAYMENT, age * AGE_UNIT_NS) for age in range(3))


class Leader:
    """A leader that has prepared `PAYMENT`, with a clock that the test sets."""

    def __init__(self, *, has_waiter: bool = True) -> None:
        self.now_ns = 1
        gate = PrepareGate(lambda: self.now_ns)
        gate.add_waiter(bytes(16), {PAYMENT.rows[16:32]}, meets_lock=False, is_prepared=has_waiter)
        self.preventer = DeadlockPreventer(lambda: self.now_ns, gate)

    def react(self, oldest: Priority, *, position: int = 0) -> bool:
        prepared = TransactionState(PAYMENT, State.RESERVED, position=position)
        return self.preventer.must_withdraw(prepared, AGE_UNIT_NS, oldest, 0)


@pytest.mark.parametrize(
    ("oldest", "at_first", "later"),
    [
        (OLDER, True, True),
        (YOUNGER, False, False),
        (NO_WAITING_BLOCKER, False, False),
        (UNKNOWN_BLOCKER, False, True),
    ],
)
def test_transaction_steps_back_only_for_an_older_or_unknown_blocker(
    oldest: Priority, at_first: bool, later: bool
) -> None:
    leader = Leader()
    assert leader.react(oldest) is at_first
    leader.now_ns += UNKNOWN_WAIT_NS_MAX
    assert leader.react(oldest) is later


def test_transaction_that_blocks_no_prepared_transaction_keeps_waiting() -> None:
    assert Leader(has_waiter=False).react(OLDER) is False


def test_leader_reports_only_a_bounded_number_of_recent_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlocks, "WAITS_MAX", 2)
    leader = Leader()
    for position in range(3):
        leader.react(YOUNGER, position=position)
    assert leader.preventer.build_report([0], ()) == NO_WAITING_BLOCKER
    assert leader.preventer.build_report([0, 2], ()) == OWN
    leader.now_ns += WAIT_TTL_NS + 1
    assert leader.preventer.build_report([0, 2], ()) == NO_WAITING_BLOCKER
