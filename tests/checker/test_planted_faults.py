"""Checks quickly that the planted faults still fit the code, because only the full run searches for all of them."""

from pkgutil import resolve_name

from tests.checker.modes import PLANTED_FAULTS


def test_every_target_of_a_planted_fault_exists():
    targets = [target.rpartition(".") for replacements in PLANTED_FAULTS.values() for target in replacements]
    assert targets
    assert [f"{owner}.{name}" for owner, _, name in targets if not hasattr(resolve_name(owner), name)] == []
