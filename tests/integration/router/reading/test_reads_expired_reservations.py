"""Tests that no read shows a cross-group reservation as holding money after a read reported it expired."""

import asyncio
from pathlib import Path

import pytest

from engine.core.outcomes import Outcome
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from postingengine.v1.transfer_pb2 import ReservationState, TransferKind
from tests.support.clusters.running_cluster import running, two_groups

WAIT_S = 20.0


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("payer", [0, 1])
async def test_no_read_shows_reserved_funds_after_a_read_reported_the_expiry(tmp_path: Path, payer: int) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (debit,), (credit,) = cluster.accounts(payer), cluster.accounts(1 - payer)
        await cluster.node.make_accounts(debit, credit)
        hold = cluster.pay(debit, credit, 5, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=1)
        assert await cluster.post(hold) == [Outcome.POSTED]
        outcomes = [0]
        while outcomes != [Outcome.RESERVATION_EXPIRED]:  # the payee is asked, who cannot tell before that
            commit = cluster.pay(debit, credit, 1, kind=TransferKind.TRANSFER_KIND_COMMIT, followed=hold.id)
            commit.flags.append(16)  # the rest stays
            outcomes = await cluster.post(commit)
            assert outcomes[0] in (Outcome.POSTED, Outcome.RESERVATION_EXPIRED, Outcome.RESERVATION_ALREADY_COMMITTED)
            await asyncio.sleep(0.3)
        posting = cluster.node.posting
        listed = await posting.ListTransfers(ListTransfersRequest(account=debit, open_holds=True), timeout=WAIT_S)
        told = await posting.GetTransfers(GetTransfersRequest(ids=[hold.id]), timeout=WAIT_S)
        assert not listed.transfers
        assert told.transfers[0].stored.reservation_state == ReservationState.RESERVATION_STATE_EXPIRED
