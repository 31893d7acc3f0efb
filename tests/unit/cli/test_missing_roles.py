"""Tests that a command omits optional data that the caller's roles do not allow, and reports the omission."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from apps.jobs.statements.monthly_statement import load_ledgers_at
from apps.matching.session.aging import find_unmatched_at_cutoff
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import PERMISSION_DENIED, CallFailed, Fault, Reason, fault_to_status, unavailable
from operations.common.connection import LedgerInfo, Server
from postingengine import Client, Ledger, NotAllowed, Unavailable
from postingengine.faults import decode_status
from postingengine.v1.admin_service_pb2 import ReadSettingsResponse, SettingChange
from tests.support.service.business_days import SOME_DAY

DENIED = Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, "you lack the role")
AWAY = unavailable(Reason.NOT_READY, "starting")
OF_BANKS = [Ledger(ledger=2, code="EUR-STATEMENTS", scale=2)]


def raising(error: Exception) -> Any:
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail


def serving(ask: Any) -> Server:
    ledgers = {1: LedgerInfo(1, "EUZ", 2), 2: LedgerInfo(2, "USD", 2)}
    stubs = {"admin": SimpleNamespace(ReadSettings=1), "posting": SimpleNamespace(ListEntries=2)}
    return cast(Server, SimpleNamespace(address="here", ledgers=ledgers, call=ask, is_tenant=False, **stubs))


def test_day_report_omits_unmatched_items_without_the_read_role(capsys: pytest.CaptureFixture[str]) -> None:
    server = serving(raising(AssertionError()))
    for fault, kind in ((DENIED, NotAllowed), (AWAY, Unavailable)):
        error = kind(decode_status(fault_to_status(fault)), outcome_unknown=False)
        client = cast(Client, SimpleNamespace(find_accounts=raising(error)))
        if fault is DENIED:
            assert find_unmatched_at_cutoff(server, client, OF_BANKS, SOME_DAY, 5) == []
            assert "are left out, because they require the role read" in capsys.readouterr().err
        else:
            with pytest.raises(EngineStopped, match="starting"):
                find_unmatched_at_cutoff(server, client, OF_BANKS, SOME_DAY, 5)


def test_historical_ledger_codes_are_used_if_the_caller_has_the_audit_role(capsys: pytest.CaptureFixture[str]) -> None:
    changes = [
        SettingChange(timestamp=3, name="ledger 1", before="", after="EUR:2"),
        SettingChange(timestamp=5, name="ledger 1", before="EUR:2", after="EUX:2"),
        SettingChange(timestamp=6, name="ledger 1", before="EUX:2", after="EUY:2"),
        SettingChange(timestamp=7, name="ledger 2", before="", after="USD:2, not in use yet"),
        SettingChange(timestamp=8, name="ledger 1", before="EUY:2", after="EUZ:2"),
    ]
    server = serving(lambda *_: ReadSettingsResponse(history=changes))
    codes = {time: [one.code for one in load_ledgers_at(server, time).values()] for time in (2, 4, 5, 9)}
    assert codes == {2: ["EUR", "USD"], 4: ["EUR", "USD"], 5: ["EUX", "USD"], 9: ["EUZ", "USD"]}
    stopped = EngineStopped(ExitCode.REFUSED, "refused")
    stopped.__cause__ = CallFailed(DENIED)
    assert load_ledgers_at(serving(raising(stopped)), 5)[1].code == "EUZ"
    assert "needs the role audit" in capsys.readouterr().err
    with pytest.raises(EngineStopped, match="away"):
        load_ledgers_at(serving(raising(EngineStopped(ExitCode.UNREACHABLE, "away"))), 5)
