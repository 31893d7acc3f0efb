"""Tests concurrent calls of the generated stub against real groups."""

import asyncio
from pathlib import Path

import pytest

from engine.core.outcomes import Outcome
from postingengine.v1.history_pb2 import GetTransferHistoryRequest
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from router import gathered_calls
from tests.support.running_cluster import CALL_S, running, two_groups

CALLS = 200


async def test_concurrent_calls_share_log_records_and_keep_their_callers_and_outcomes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The caller, the router and both groups share one event loop here, so calls arrive slowly.
    monkeypatch.setattr(gathered_calls, "SEPARATE_CALLS_MAX", 0)
    monkeypatch.setattr(gathered_calls, "GATHER_S_PER_CALL", 1.0)
    monkeypatch.setattr(gathered_calls, "GATHER_S_MAX", 1.0)
    async with running(two_groups(tmp_path)) as cluster:
        (payer, near, missing), (far,) = cluster.accounts(0, 3), cluster.accounts(1)
        await cluster.node.make_accounts(payer, near, far)
        credits = (near, far, missing)
        transfers = [cluster.pay(payer, credits[number % 3], description=f"order {number}") for number in range(CALLS)]
        records_before = await cluster.log_records()
        responses = await asyncio.gather(
            *(
                cluster.node.posting.PostTransfers(
                    PostTransfersRequest(transfers=[transfer]),
                    timeout=CALL_S,
                    metadata=(("postingengine-caller", f"service-{number % 2}"),),
                )
                for number, transfer in enumerate(transfers)
            )
        )
        assert await cluster.log_records() - records_before < CALLS
        for transfer, response in zip(transfers, responses, strict=True):
            (result,) = response.results
            assert (result.outcome == Outcome.POSTED) is (transfer.credit_account != missing)
            assert result.outcome and not result.replayed
        assert (await cluster.balance(near), await cluster.balance(far)) == (67, 67)
        for number in range(100, 106):
            request = GetTransferHistoryRequest(id=transfers[number].id)
            history = str(await cluster.node.posting.GetTransferHistory(request, timeout=CALL_S))
            assert f"service-{number % 2}" in history and f"service-{1 - number % 2}" not in history
            assert f"order {number}" in history
