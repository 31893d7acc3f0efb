"""Tests that the steps of a single cross-group transfer bypass the queue of a quiet router."""

from pathlib import Path
from typing import Any

import pytest

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import decode_steps, encode_steps
from engine.core.outcomes import Outcome
from engine.peer.v1.peer_service_pb2 import StepResponse
from engine.rpc.faults import CallFailed, outcome_unknown
from router.posting import immediate_steps
from router.posting.immediate_steps import ImmediateStepSender
from tests.support.clusters.running_cluster import running, two_groups


async def test_immediate_steps_give_the_outcomes_of_queued_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, lost, send_now = list[int](), list[int](), ImmediateStepSender.send_now

    async def send_and_lose(sender: ImmediateStepSender, row: bytes, payload: bytes, *arguments: Any) -> StepResponse:
        record = decode_steps(row, payload)
        assert encode_steps(record) == payload
        sent.append(int(record.steps["step"][0]))
        response = await send_now(sender, row, payload, *arguments)
        if sent[-1] in lost:
            raise CallFailed(outcome_unknown("the response was lost"))
        return response

    monkeypatch.setattr(ImmediateStepSender, "send_now", send_and_lose)
    monkeypatch.setattr(immediate_steps, "BUSY_S", 0.0)
    async with running(two_groups(tmp_path)) as cluster:
        (payer, missing_payer), (payee, missing_payee) = cluster.accounts(0, 2), cluster.accounts(1, 2)
        await cluster.node.make_accounts(payer, payee)
        assert await cluster.post(cluster.pay(payer, payee, 5)) == [Outcome.POSTED]
        assert sent == [Step.RESERVE, Step.DECIDE]
        for debit, credit, outcome in (
            (missing_payer, payee, Outcome.DEBIT_ACCOUNT_UNKNOWN),
            (payer, missing_payee, Outcome.CREDIT_ACCOUNT_UNKNOWN),
        ):
            (result,) = await cluster.node.post(cluster.pay(debit, credit, 100))
            assert (result.outcome, result.replayed) == (outcome, False)
        await cluster.router._posting.background.drain()
        lost.append(Step.DECIDE)
        assert await cluster.post(cluster.pay(payer, payee, 7)) == [Outcome.POSTED]
        assert sent[-1] == Step.DECIDE
        assert (await cluster.balance(payer), await cluster.balance(payee)) == (-12, 12)
