"""Replays the minimized histories of faults that the mode `disasters` has found."""

import pytest

from tests.checker.modes import MODES
from tests.checker.scenario import parse_script


def find_violation(script: str) -> Exception | None:
    return MODES["disasters"].check(parse_script(script), seed=1).violation


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("recovery", ["restore", "promote", "plan"])
def test_recovery_on_a_machine_whose_clock_is_a_year_ahead_expires_no_reservation(recovery: str) -> None:
    script = f"""
        replicas 3,1
        account ann home=0
        account bob home=1
        reserve ann bob 5 id=t1 timeout=3000
        archive wait
        skew 0a 31000000
        recover {recovery} 1
    """
    assert find_violation(script) is None


def test_replica_whose_folder_was_created_with_a_clock_a_year_ahead_can_be_replaced() -> None:
    script = """
        replicas 3,1
        tasks
        account ann home=0
        archive wait
        skew 0a 31000000
        recover restore 3
        skew all 0
        replace 0b
    """
    assert find_violation(script) is None


@pytest.mark.long
@pytest.mark.parametrize("lost_group", [0, 1])
def test_standby_starts_although_one_journal_ends_before_another_begins(lost_group: int) -> None:
    script = f"""
        replicas 3,3
        account ann home={1 - lost_group}
        lose {lost_group} leader
        archive wait
        recover promote 1
    """
    assert find_violation(script) is None
