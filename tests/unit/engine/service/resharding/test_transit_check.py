"""Tests which pairs of groups the source group compares before a cutover."""

from types import SimpleNamespace
from typing import Any

import pytest

from engine.core.ledger_state import LedgerState
from engine.core.settings import Settings, SlotRange
from engine.peer.v1.peer_service_pb2 import TransitReport
from engine.rpc.faults import CallFailed
from engine.service.resharding.transit_check import require_matching_transits
from postingengine.common.amounts import int128


async def compare(balances: dict[int, int]) -> None:
    """Compare the balances that groups 1 and 2 have with each other."""
    ledger_state = LedgerState(0)
    slots = SlotRange(0, 0, 9), SlotRange(1, 10, 19), SlotRange(2, 20, 4095)
    ledger_state.adopt_settings(Settings(cluster_id="", hash_seed=0, ledgers=(), slots=slots))

    async def fetch(group: int, _: float) -> TransitReport:
        report = TransitReport()
        report.balances.add(peer_group=3 - group, ledger=1, balance=int128(balances[group]))
        return report

    async def run(job: Any) -> Any:
        return job()

    replica: Any = SimpleNamespace(
        identity=SimpleNamespace(group=0),
        machine=SimpleNamespace(ledger_state=ledger_state),
        applier=SimpleNamespace(run=run),
        fetch_transit_report=fetch,
    )
    await require_matching_transits(replica, 1)


async def test_two_other_groups_are_compared() -> None:
    await compare({1: 300, 2: -300})
    with pytest.raises(CallFailed, match="groups 1 and 2 differ by 100 minor units"):
        await compare({1: 300, 2: -200})
