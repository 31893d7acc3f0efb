"""Tests merged calls against real groups, while a payer's funds depend on another group's decision."""

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest

from engine.core.outcomes import Outcome
from engine.service.cross_group.recovery.worker import RecoveryWorker
from engine.service.in_doubt.resolver import InDoubtResolver
from engine.service.pipeline.kinds import TRANSFERS
from engine.service.pipeline.leader import Pipeline
from engine.service.pipeline.transfers import Transfers
from engine.service.pipeline.write import Caller, Priority
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.transfer_pb2 import Transfer
from router.posting import pipeline
from router.posting.pipeline import FEW_TRANSACTIONS_MAX
from tests.support.clusters.running_cluster import CALL_S, running, two_groups, until
from tests.support.clusters.unresponsive_group import Waiting
from tests.support.service.peer_groups import NEVER_MS

PADDING_POSTED = [Outcome.POSTED] * FEW_TRANSACTIONS_MAX


@pytest.mark.quick_cases(1)
async def test_payer_awaiting_a_cross_group_decision_keeps_transfer_order_and_delays_no_other_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, may_decide = list[tuple[int, Caller]](), asyncio.Event()
    admit, step = Pipeline.admit, Pipeline.submit
    wait_for_change, waiting_sizes, is_undecided = InDoubtResolver._wait_for_change, list[int](), False

    async def record_wait(resolver: InDoubtResolver, accounts: Any, submission: Transfers, *arguments: Any) -> bool:
        waiting_sizes.append(submission.count)
        return await wait_for_change(resolver, accounts, submission, *arguments)

    def record_post(pipeline: Pipeline, submission: Any, *arguments: Any) -> Any:
        if submission.kind is TRANSFERS:
            requests.append((submission.count, submission.caller))
        return admit(pipeline, submission, *arguments)

    async def delay_decision(pipeline: Pipeline, submission: Any) -> Any:
        nonlocal is_undecided
        if submission.frees:
            is_undecided = True
            await may_decide.wait()
        return await step(pipeline, submission)

    monkeypatch.setattr(RecoveryWorker, "drive_now", lambda *_: None)
    async with running(two_groups(tmp_path, courier_grace_ms=NEVER_MS)) as cluster:
        (bank, payer, shop), (missing,) = cluster.accounts(0, 3), cluster.accounts(1)
        await cluster.node.make_accounts(bank, shop)
        await cluster.node.make_accounts(payer, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
        await cluster.post(cluster.pay(bank, payer, 10))
        monkeypatch.setattr("engine.service.api.step_requests.has_obstacle", lambda *_: True)
        monkeypatch.setattr(Pipeline, "submit", delay_decision)
        refused_later = asyncio.create_task(cluster.post(cluster.pay(payer, missing, 5)))
        await until(lambda: is_undecided, "the payer's money is reserved")
        monkeypatch.setattr(Pipeline, "admit", record_post)
        monkeypatch.setattr(InDoubtResolver, "_wait_for_change", record_wait)

        async def call(*transfers: Transfer) -> list[int]:
            padding = [cluster.pay(bank, shop) for _ in PADDING_POSTED]
            request = PostTransfersRequest(transfers=[*transfers, *padding]).SerializeToString()
            context: Any = Waiting(CALL_S)
            response = PostTransfersResponse.FromString(await cluster.router._posting.post_transfers(request, context))
            return [result.outcome for result in response.results]

        # The payment of 4 would fit now. It must not overtake the payment of 8, which fits after the refusal.
        in_doubt = asyncio.create_task(call(cluster.pay(payer, shop, 8), cluster.pay(payer, shop, 4)))
        unrelated = asyncio.create_task(call(cluster.pay(bank, shop)))
        await until(lambda: bool(waiting_sizes) and unrelated.done(), "the leader waits")
        assert waiting_sizes[0] == 2, "only the payer's own request may wait"
        assert requests[0][0] == 2 * FEW_TRANSACTIONS_MAX + 3 and not in_doubt.done()
        assert requests[0][1].priority is Priority.LIVE
        may_decide.set()
        assert await refused_later != [Outcome.POSTED]
        assert await in_doubt == [Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS, *PADDING_POSTED]
        assert await unrelated == [Outcome.POSTED, *PADDING_POSTED]
        assert await cluster.balance(payer) == 2


async def test_merged_bulk_calls_get_no_priority_over_live_payments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, admit = list[tuple[int, Caller]](), Pipeline.admit

    def record_post(pipeline: Pipeline, submission: Any, *arguments: Any) -> Any:
        if submission.kind is TRANSFERS:
            requests.append((submission.count, submission.caller))
        return admit(pipeline, submission, *arguments)

    monkeypatch.setattr(pipeline, "SMALL_CALL_ROWS_MAX", FEW_TRANSACTIONS_MAX)
    async with running(two_groups(tmp_path)) as cluster:
        (bank, shop), (abroad,) = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(bank, shop, abroad)
        monkeypatch.setattr(Pipeline, "admit", record_post)

        async def call() -> list[int]:
            transfers = [cluster.pay(bank, payee) for payee in (shop, abroad) for _ in PADDING_POSTED]
            request, context = PostTransfersRequest(transfers=transfers), cast(Any, Waiting(CALL_S))
            data = await cluster.router._posting.post_transfers(request.SerializeToString(), context)
            return [result.outcome for result in PostTransfersResponse.FromString(data).results]

        assert await asyncio.gather(call(), call()) == [2 * PADDING_POSTED] * 2
        ((size, caller),) = requests
        assert (size, caller.is_merged, caller.priority) == (2 * FEW_TRANSACTIONS_MAX, True, None)
        assert await cluster.balance(abroad) == await cluster.balance(shop) > 0
