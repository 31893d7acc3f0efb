"""Tests a node's responses when available funds depend on a decision that another group has yet to make."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from engine.core.cross_group.states import Step, StepCommand
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.rpc.faults import CallFailed, Logged, Reason, fault_from_status, overloaded
from engine.service.cross_group.recovery.worker import RecoveryWorker
from engine.service.in_doubt.resolver import InDoubtResolver
from engine.service.pipeline.kinds import RUNS, STEPS
from engine.service.pipeline.leader import Pipeline
from engine.service.pipeline.transfers import Transfers
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import transfer
from tests.support.core.in_doubt import Doubts
from tests.support.core.steps import OURS
from tests.support.service.peer_groups import NEVER_MS, running

LONG_S = 3600
SOON_S = 60


@pytest.mark.long
async def test_in_doubt_transfer_does_not_delay_others_in_a_shared_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RecoveryWorker, "drive_now", lambda *_: None)
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        bank, node = groups.debit, groups.nodes[0]
        _, payer, shop = accounts_of(groups.config, 0, 3)
        await node.make_accounts(payer, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
        await node.make_accounts(shop)
        await node.post(transfer(1, bank, payer, 10))
        groups.debit = payer
        await groups.reserve(groups.chain(1))
        transfers = [transfer(2, payer, shop, 8), transfer(3, bank, shop, 1)]
        for rows, outcomes in ((transfers, [0, Outcome.POSTED]), (transfers[:1], [0])):
            request = PostTransfersRequest(transfers=rows, shared=True)
            async with asyncio.timeout(SOON_S):
                answer = await node.posting.PostTransfers(request, timeout=LONG_S)
            assert [one.outcome for one in answer.results] == outcomes
            fault = fault_from_status(answer.results[0].fault)
            assert fault is not None and (fault.reason, fault.logged) == (Reason.ROUTER_REQUIRED, Logged.NO)
            assert "must wait for another group" in fault.message


@pytest.mark.long
async def test_failed_retry_of_an_in_doubt_transfer_preserves_other_batch_outcomes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RecoveryWorker, "drive_now", lambda *_: None)
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        bank, node = groups.debit, groups.nodes[0]
        _, payer, shop = accounts_of(groups.config, 0, 3)
        await node.make_accounts(payer, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
        await node.make_accounts(shop)
        await node.post(transfer(1, bank, payer, 10))
        groups.debit = payer
        await groups.reserve(groups.chain(1))
        post, calls = Pipeline.post, 0

        async def post_once(*arguments: Any) -> Transfers:
            nonlocal calls
            calls += 1
            if calls == 2:
                raise CallFailed(overloaded("too much waits"))
            return await post(*arguments)

        async def at_once(*_: Any) -> bool:
            return True

        monkeypatch.setattr(Pipeline, "post", post_once)
        monkeypatch.setattr(InDoubtResolver, "_wait_for_change", at_once)
        request = PostTransfersRequest(transfers=[transfer(2, payer, shop, 8), transfer(3, bank, shop, 1)])
        answer = await node.posting.PostTransfers(request, timeout=SOON_S)
        assert [one.outcome for one in answer.results] == [0, Outcome.POSTED]
        fault = fault_from_status(answer.results[0].fault)
        assert fault is not None and (fault.reason, fault.logged) == (Reason.OVERLOADED, Logged.NO)


@pytest.mark.parametrize("reason", ["none", "steps", "term", "chain", "hold"])
def test_ordered_log_record_is_needed_only_while_funds_may_await_a_cross_group_decision(reason: str) -> None:
    story = Doubts()
    if reason in ("chain", "hold"):
        story.reserve(hold := story.out(1, Kind.RESERVE, timeout_or_version=1))
    if reason == "hold":
        story.run(StepCommand(Step.HOLD, OURS, hold, (1,)), time_ns=story.now)
        story.wait(0.5)
    machine: Any = SimpleNamespace(ledger_state=story.twins.ledger_state, head=SimpleNamespace(term=1))
    queues = {kind: SimpleNamespace(records_in_flight=reason == "steps" and kind is STEPS) for kind in (STEPS, RUNS)}
    log = SimpleNamespace(status=lambda: SimpleNamespace(term=1 + (reason == "term")))
    pipeline = SimpleNamespace(
        _machine=machine, _log=log, queues=queues, _has_buckets=bool, _clock_ns=lambda: story.now
    )
    assert Pipeline._may_block(pipeline) == (reason != "none")
