"""Tests how the level of a peer follows its reports and rejections."""

from engine.rpc.upgrade_gate.levels import LEVEL_7, LEVEL_8, LEVEL_9
from engine.rpc.upgrade_gate.peer_gate import PeerGate, RequestForm


def test_rollback_lowers_the_reported_level_but_not_the_level_in_use():
    gate = PeerGate()
    assert not gate.allows(LEVEL_7)
    gate.note_used(LEVEL_7)
    gate.note_reported(LEVEL_9)
    assert gate.allows(LEVEL_9)
    gate.note_reported(0)
    assert (gate.allows(LEVEL_7), gate.allows(LEVEL_8)) == (True, False)


async def test_rejection_pauses_only_its_form_and_outdates_the_report():
    gate = PeerGate()
    gate.note_reported(LEVEL_8)
    gate.note_rejected(RequestForm.RUNS)
    assert [form for form in RequestForm if gate.may_try(form)] == [RequestForm.COMBINED]
    assert not gate.allows(LEVEL_8)
