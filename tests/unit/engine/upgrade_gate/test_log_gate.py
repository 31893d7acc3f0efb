"""Tests which format levels a leader may log."""

from unittest.mock import Mock

import pytest

from engine.core.format_pin import PIN_PREFIX
from engine.core.settings_change import SubscriptionCursor
from engine.rpc.faults import CallFailed
from engine.upgrade_gate.levels import FORMAT_LEVEL, PREVIOUS_LEVEL
from engine.upgrade_gate.log_gate import UpgradeGate


def test_reversible_upgrade_allows_the_pinned_formats_and_refuses_newer_ones_until_finalized() -> None:
    read_cursors = Mock(return_value=(SubscriptionCursor(f"{PIN_PREFIX}{PREVIOUS_LEVEL}", 0, 0),))
    gate = UpgradeGate(0, Mock(read_peer_levels=dict), lambda: 0.0, read_cursors)
    assert (gate.allows(PREVIOUS_LEVEL), gate.allows(FORMAT_LEVEL)) == (True, False)
    read_cursors.return_value = ()
    assert gate.allows(FORMAT_LEVEL)


def test_only_a_replica_that_has_reported_the_previous_release_holds_back_the_newest_formats() -> None:
    levels = {"b": FORMAT_LEVEL}
    gate = UpgradeGate(0, Mock(read_peer_levels=lambda: levels), lambda: 0.0)
    for level, usable_level in ((0, FORMAT_LEVEL), (PREVIOUS_LEVEL, PREVIOUS_LEVEL), (FORMAT_LEVEL, FORMAT_LEVEL)):
        levels["c"] = level
        assert gate.allows(PREVIOUS_LEVEL) and gate.find_usable_level() == usable_level


def test_required_feature_is_refused_with_the_next_step_until_the_last_peer_is_upgraded():
    levels = {"b": PREVIOUS_LEVEL}
    gate = UpgradeGate(0, Mock(read_peer_levels=lambda: levels), lambda: 0.0)
    with pytest.raises(CallFailed, match="does not support a feature: finish `posting-engine upgrade`"):
        gate.require("a feature", FORMAT_LEVEL)
    levels["b"] = FORMAT_LEVEL
    gate.require("a feature", FORMAT_LEVEL)
