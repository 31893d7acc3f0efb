"""Tests deadlock detection between cross-group transactions, and the choice of the transaction to end."""

from engine.service.recovery.outbox import (
    BLOCKER_REPORTS_MAX,
    DEADLOCK_CONFIRMATION_NS,
    HOPS_MAX,
    REPORT_TTL_NS_MIN,
    BlockingTransaction,
    DeadlockDetector,
)

X, Y, Z = (bytes([number]) * 16 for number in (1, 2, 3))


class Clock:
    now_ns = REPORT_TTL_NS_MIN

    def __call__(self) -> int:
        return self.now_ns


def rounds(groups: dict[bytes, DeadlockDetector], waits: dict[bytes, list[bytes]], count: int, clock: Clock) -> None:
    """Each worker asks again and again. groups: by transaction, where it has reserved; waits: for what."""
    for _ in range(count):
        clock.now_ns += DEADLOCK_CONFIRMATION_NS // 4
        for one, blocking in waits.items():
            ahead = groups[blocking[0]].find_greatest_blocker(blocking)
            assert ahead is not None
            groups[one].record_blocker(one, ahead)


def test_the_greatest_of_a_circle_ends() -> None:
    clock = Clock()
    groups = {one: DeadlockDetector(clock) for one in (X, Y, Z)}
    rounds(groups, {X: [Y], Y: [Z], Z: [X]}, 8, clock)
    assert [groups[one].is_deadlock_victim(one) for one in (X, Y, Z)] == [False, False, True]


def test_who_waits_in_a_row_ends_not() -> None:
    clock = Clock()
    groups = {one: DeadlockDetector(clock) for one in (X, Y, Z)}
    rounds(groups, {X: [Y], Y: [Z]}, 8, clock)
    assert not any(groups[one].is_deadlock_victim(one) for one in (X, Y, Z))


def test_a_circle_must_last() -> None:
    clock = Clock()
    groups = {one: DeadlockDetector(clock) for one in (X, Y)}
    rounds(groups, {X: [Y], Y: [X]}, 3, clock)
    assert not groups[Y].is_deadlock_victim(Y)
    rounds(groups, {X: [Y], Y: [X]}, 4, clock)
    assert groups[Y].is_deadlock_victim(Y)
    clock.now_ns += REPORT_TTL_NS_MIN + 1
    assert not groups[Y].is_deadlock_victim(Y)


def test_what_was_waited_for_once_does_not_hide_a_circle_for_ever() -> None:
    clock = Clock()
    groups = {one: DeadlockDetector(clock) for one in (X, Y, Z)}
    rounds(groups, {X: [Y], Y: [X, Z]}, 4, clock)
    assert not groups[Y].is_deadlock_victim(Y)
    rounds(groups, {X: [Y], Y: [X]}, HOPS_MAX + 8, clock)
    assert groups[Y].is_deadlock_victim(Y)


def test_so_many_are_remembered_at_most() -> None:
    clock = Clock()
    circles = DeadlockDetector(clock)
    for number in range(BLOCKER_REPORTS_MAX):
        circles.record_blocker(number.to_bytes(16, "big"), BlockingTransaction(Z, 0))
    circles.record_blocker(Y, BlockingTransaction(Y, 0))
    assert circles.find_greatest_blocker([Y]) == BlockingTransaction(Y, 0)
    clock.now_ns += REPORT_TTL_NS_MIN + 1
    circles.record_blocker(Y, BlockingTransaction(Z, 0))
    assert circles.find_greatest_blocker([Y]) == BlockingTransaction(Z, 1)
