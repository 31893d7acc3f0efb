"""Tests which changes of the settings a caller may request."""

import pytest

from engine.core.business_days import DayEnds
from engine.core.settings_change import BecomeCluster, DeleteCursor, OpenLedger, RequireUniqueIds, encode_change
from engine.rpc.faults import CallFailed
from engine.service.api.ledgers import _parse_change


@pytest.mark.parametrize("change", [BecomeCluster("1" * 32), DayEnds(()), DeleteCursor("mail"), RequireUniqueIds()])
def test_change_that_only_a_leader_logs_is_refused(change) -> None:
    with pytest.raises(CallFailed, match=f"the change {type(change).__name__} cannot be requested"):
        _parse_change(encode_change(change))


def test_change_of_a_command_is_accepted() -> None:
    assert _parse_change(encode_change(OpenLedger(2))) == OpenLedger(2)
