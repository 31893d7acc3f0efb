"""Tests which format levels a group may log during a reversible upgrade."""

from unittest.mock import Mock

from engine.core.format_pin import PIN_PREFIX
from engine.core.settings_change import SubscriptionCursor
from engine.rpc.upgrade_gate.levels import LEVEL_4, LEVEL_7, LEVEL_8, infer_level
from engine.rpc.upgrade_gate.log_gate import UpgradeGate


def test_reversible_upgrade_allows_the_pinned_formats_and_refuses_newer_ones_until_finalized() -> None:
    read_cursors = Mock(return_value=(SubscriptionCursor(f"{PIN_PREFIX}{LEVEL_7}", 0, 0),))
    gate = UpgradeGate(0, Mock(read_peer_levels=dict), lambda: 0.0, read_cursors)
    assert (gate.allows(LEVEL_7), gate.allows(LEVEL_8)) == (True, False)
    read_cursors.return_value = ()
    assert gate.allows(LEVEL_8)


def test_only_a_handshake_without_all_tags_keeps_a_group_below_level_4():
    levels = {"b": infer_level(0)}
    gate = UpgradeGate(0, Mock(read_peer_levels=lambda: levels), lambda: 0.0)
    gate.note_backup(0)
    assert (gate.allows(LEVEL_4), gate.allows(LEVEL_7)) == (True, False)
    levels["b"] = infer_level(LEVEL_8, is_missing_tags=True)
    assert not gate.allows(LEVEL_4)
