"""Tests that no transfer is booked on an account after its freeze is acknowledged, in a two-group cluster."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.rpc.faults import Logged, fault_from_status
from engine.service.cross_group.recovery.worker import RecoveryWorker
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, UpdateAccountsRequest
from postingengine.v1.types_pb2 import Consistency
from tests.support.clusters.running_node import WAIT_S_MAX, identity
from tests.support.deadlines import fake_timeout
from tests.support.service.atomic_reads import decide, told
from tests.support.service.peer_groups import NEVER_MS, Groups, running


@pytest.fixture(autouse=True)
def nobody_drives(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is waited for is left to whoever began it."""
    monkeypatch.setattr(RecoveryWorker, "drive_now", lambda *_: None)


async def freeze(groups: Groups, timeout: float = 30) -> Any:
    """Freeze the debtor, always by the same update; its result."""
    update = AccountUpdate(id=identity(77), account=groups.debit, ledger=1, expected_version=1, frozen=True)
    request = UpdateAccountsRequest(updates=[update])
    return (await groups.nodes[0].posting.UpdateAccounts(request, timeout=timeout)).results[0]


async def until_frozen(groups: Groups) -> None:
    """Wait until the freeze is applied. The read is stale, because any other read waits for the open transaction."""
    request = GetAccountsRequest(ids=[groups.debit], consistency=Consistency(stale=Consistency.Stale()))
    async with asyncio.timeout(WAIT_S_MAX):
        while (await groups.nodes[0].posting.GetAccounts(request)).accounts[0].state.version == 1:
            await asyncio.sleep(0.01)


@pytest.mark.long
async def test_freeze_applies_at_once_but_responds_after_in_flight_transfers_finish(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        before, later = groups.chain(1), groups.chain(2)
        await groups.reserve(before)
        freezing = asyncio.create_task(freeze(groups))
        await until_frozen(groups)
        await asyncio.sleep(0.3)  # Gives a premature response the time to arrive.
        assert not freezing.done()
        assert list(await groups.send(0, StepCommand(Step.RESERVE, 0, later))) == [None]  # It is in doubt.
        decided = await decide(groups, before)
        await groups.send(0, StepCommand(Step.COMMIT, 0, before, (5,)), record=told(before, decided))
        frozen = await freezing
        assert frozen.outcome == Outcome.ACCOUNT_UPDATED
        assert decided <= frozen.timestamp <= time.time_ns()
        assert (await freeze(groups)).timestamp == frozen.timestamp
        (logged,) = await groups.send(0, StepCommand(Step.RESERVE, 0, later))
        assert (logged.state, logged.reason) == (State.REFUSED, Outcome.DEBIT_ACCOUNT_FROZEN)


@pytest.mark.long
async def test_timed_out_freeze_names_the_blocking_group_and_succeeds_on_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        chain, timeout_s = groups.chain(1), fake_timeout(monkeypatch, 1)
        await groups.reserve(chain)
        fault = fault_from_status((await freeze(groups, timeout=timeout_s)).fault)
        assert fault is not None
        assert (fault.logged, fault.item) == (Logged.UNKNOWN, 0)
        assert "group 1 has not reported the outcome" in fault.message
        assert (await freeze(groups, timeout=timeout_s)).HasField("fault")
        decided = await decide(groups, chain)
        await groups.send(0, StepCommand(Step.COMMIT, 0, chain, (5,)), record=told(chain, decided))
        frozen = await freeze(groups)
        assert frozen.outcome == Outcome.ACCOUNT_UPDATED
        assert frozen.timestamp >= decided


async def test_freeze_does_not_wait_for_open_reservations(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        hold = groups.chain(1, Kind.RESERVE)
        await groups.reserve(hold)
        await decide(groups, hold, State.HELD)
        await groups.send(0, StepCommand(Step.HOLD, 0, hold, (5,)))
        assert (await freeze(groups)).outcome == Outcome.ACCOUNT_UPDATED
