"""Tests what a node of one of two groups does with a caller's request that needs the other group."""

import grpc
import pytest

from engine.core.outcomes import Outcome
from engine.rpc.faults import UNAVAILABLE, Logged, Reason, fault_from_rpc_error, fault_from_status
from postingengine.v1.account_pb2 import Account
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, GetTransfersRequest, PostTransfersRequest
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import transfer
from tests.support.service.peer_groups import NEVER_MS, running


async def read_fault(call):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    return fault_from_rpc_error(raised.value)


async def test_node_posts_a_callers_batch_only_up_to_the_first_transfer_of_another_group(tmp_path):
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        node, far, here = groups.nodes[1], groups.debit, groups.credit
        await node.make_accounts(other := accounts_of(groups.config, 1, 2)[1])
        batch = transfer(1, here, other), transfer(2, far, here), transfer(3, here, other)
        results = (await node.posting.PostTransfers(PostTransfersRequest(transfers=batch))).results
        assert [result.outcome for result in results] == [Outcome.POSTED, 0, 0]
        faults = [fault_from_status(result.fault) for result in results[1:]]
        faults.append(await read_fault(node.posting.PostTransfers(PostTransfersRequest(transfers=batch[1:2]))))
        creation = CreateAccountsRequest(accounts=[Account(id=far, ledger=1)])
        faults.append(await read_fault(node.posting.CreateAccounts(creation)))
        assert {(fault.code, fault.reason, fault.logged) for fault in faults} == {
            (UNAVAILABLE, Reason.PLACEMENT_STALE, Logged.NO)
        }
        assert all("send it to a router" in fault.message for fault in faults)
        (retry,) = (await node.posting.PostTransfers(PostTransfersRequest(transfers=batch[2:]))).results
        assert (retry.outcome, retry.replayed) == (Outcome.POSTED, False)


async def test_node_does_not_tell_a_caller_that_a_transfer_is_missing(tmp_path):
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        node, here = groups.nodes[1], groups.credit
        await node.make_accounts(other := accounts_of(groups.config, 1, 2)[1])
        await node.posting.PostTransfers(PostTransfersRequest(transfers=[payment := transfer(1, here, other)]))
        (found,) = (await node.posting.GetTransfers(GetTransfersRequest(ids=[payment.id]))).transfers
        assert found.stored.outcome == Outcome.POSTED
        fault = await read_fault(node.posting.GetTransfers(GetTransfersRequest(ids=[transfer(2, here, other).id])))
        assert (fault.code, fault.reason) == (UNAVAILABLE, Reason.ROUTER_REQUIRED)
