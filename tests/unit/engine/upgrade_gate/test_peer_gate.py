"""Tests what may be sent to a group."""

from engine.upgrade_gate.levels import FORMAT_LEVEL, PREVIOUS_LEVEL
from engine.upgrade_gate.peer_gate import PeerGate


def test_group_allows_only_the_level_of_its_latest_report() -> None:
    gate = PeerGate()
    assert (gate.allows(PREVIOUS_LEVEL), gate.may_allow(FORMAT_LEVEL)) == (False, True)
    gate.note_reported(FORMAT_LEVEL)
    assert gate.allows(FORMAT_LEVEL)
    gate.note_reported(PREVIOUS_LEVEL)
    assert not gate.allows(FORMAT_LEVEL)
