"""A caller with a threshold posts small requests alone, and finds no form in which a larger request passes."""

import asyncio

import grpc
import pytest

from engine.rpc.faults import fault_from_rpc_error
from postingengine import AMOUNT_ALL, Account, Commit, Fault, Flag, Kind, Pay, Payment, Transfer, new_id
from postingengine.v1.payment_pb2 import PostPaymentsRequest
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from tests.support.security.approval_cluster import DOLLARS, MORE_DOLLARS, approval_cluster
from tests.support.security.owned_cluster import connect, pay, run_command

pytestmark = pytest.mark.long


async def find_reason(call):
    with pytest.raises(Fault) as error:
        await call
    return error.value.reason


async def test_only_requests_above_the_threshold_need_approval(tmp_path):
    async with approval_cluster(tmp_path) as bank:
        teller, payer, payee = bank.clients["teller"], bank.payer, bank.payee

        async def grant(*options):
            command = "roles", "grant", "client/teller", "post", "--needs-approval", "--ledger", "EUR"
            await run_command(bank.cluster, "operator", *command, *options)

        await grant("--above", "10")
        hold = Transfer(payer, payee, 1000, "EUR", Kind.RESERVE)
        assert (await teller.post_transfer(hold)).posted
        assert all(
            result.posted
            for result in await asyncio.gather(*(teller.post(payer, payee, 900, ledger="EUR") for _ in range(9)))
        )
        assert (await teller.post_payment(Payment(Commit(hold.id, keep_rest=True), 400, "EUR"))).posted
        for legs in (
            [Transfer(payer, payee, 1001, "EUR")],
            [Transfer(payer, payee, (1 << 64) + 1, "EUR")],
            [Transfer(payer, payee, 1 << 63, "EUR") for _ in range(2)],
            [Transfer(payer, payee, 600, "EUR") for _ in range(2)],
            [Transfer(payer, payee, 1001, "EUR", flags=Flag.BALANCING_DEBIT)],
            [Transfer(payer, payee, 1001, "EUR", Kind.ADJUST, followed=hold.id)],
            [Transfer(payer, payee, AMOUNT_ALL, "EUR", Kind.COMMIT, followed=hold.id)],
        ):
            assert await find_reason(teller.post_chain(legs)) == "APPROVAL_REQUIRED", legs
        assert await find_reason(teller.post(DOLLARS, MORE_DOLLARS, 1, ledger="USD")) == "ROLE_MISSING"
        large = Payment(Pay([payer], [payee]), 1001, "EUR")
        assert await find_reason(teller.post_payment(large)) == "APPROVAL_REQUIRED"
        proposal = await teller.propose(large)
        assert (await bank.checker.approve(proposal.id, proposal.digest)).outcomes == ("POSTED",)

        leader = bank.cluster.config.groups[0].replicas[0].grpc
        for address, count, reason in (("", 2, "APPROVAL_REQUIRED"), (leader, 1, "ROUTER_REQUIRED")):
            async with connect(bank.cluster, "teller", address) as node:
                transfers = [pay(new_id().bytes, payer, payee, 600) for _ in range(count)]
                with pytest.raises(grpc.aio.AioRpcError) as error:
                    await node.posting.PostTransfers(PostTransfersRequest(transfers=transfers))
                assert fault_from_rpc_error(error.value).reason == reason
        holds = [await bank.operator.post_transfer(Transfer(payer, payee, 600, "EUR", Kind.RESERVE)) for _ in range(2)]
        commits = [{"id": str(new_id()), "amount": "6.00", "commit": {"payment": str(item.id)}} for item in holds]
        async with connect(bank.cluster, "teller") as node:
            results = (await node.posting.PostPayments(PostPaymentsRequest(payments=commits))).results
        assert sorted("approval" in result.fault.message for result in results) == [False, True]

        first, second = (Account(new_id(), "EUR", owner="treasury") for _ in range(2))
        await bank.operator.create_accounts([first, second])
        await grant()
        await grant("--above", "50", "--owner", "treasury")
        assert (await teller.post(first.id, second.id, 5000, ledger="EUR")).posted
        for debit, credit, amount in ((first.id, second.id, 5001), (first.id, payee, 1), (payer, payee, 1)):
            assert await find_reason(teller.post(debit, credit, amount, ledger="EUR")) == "APPROVAL_REQUIRED"
        await run_command(bank.cluster, "operator", "roles", "revoke", "client/teller", "post", "--ledger", "EUR")
        assert await find_reason(teller.post(first.id, second.id, 1, ledger="EUR")) == "ROLE_MISSING"
