"""Tests that a fault says "not logged" only if the transfer is never stored."""

import asyncio
from unittest.mock import patch

import grpc
import pytest

from engine.rpc.faults import (
    CallFailed,
    Logged,
    Reason,
    fault_from_rpc_error,
    fault_from_status,
    invalid,
    overloaded,
    unavailable,
)
from engine.service.api import post_requests
from engine.service.cross_group import transaction_steps
from engine.service.pipeline.leader import Pipeline
from postingengine.common.amounts import uint128
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.transfer_pb2 import TRANSFER_KIND_POST, Transfer
from tests.equality.play import id_of
from tests.support.router.split_cluster import run_scenario

HOMES = {"payer": 0, "near": 0, "far": 1}
HISTORY = "account payer\naccount near\naccount far\n"
FAULTS = [
    overloaded("the queue is full"),
    unavailable(Reason.GROUP_UNREACHABLE, "a group is unavailable"),
    invalid(Reason.BATCH_TOO_LARGE, "the record is too large"),
]


def pay_with_fault(payee, injection):
    """Send a payment once while `injection` is active. Return its fault, and the payer's totals after recovery."""

    async def scenario(cluster):
        accounts = {"debit_account": id_of("payer"), "credit_account": id_of(payee)}
        payment = Transfer(id=id_of("p"), kind=TRANSFER_KIND_POST, amount=uint128(5), ledger=1, code=1, **accounts)
        request = PostTransfersRequest(transfers=[payment], attempt=1)
        with injection, patch("engine.short_path.is_taken", return_value=False):
            try:
                response = await cluster.simulated.call("PostTransfers", request, PostTransfersResponse, 0.04)
                fault = fault_from_status(response.results[0].fault)
            except grpc.aio.AioRpcError as error:
                fault = fault_from_rpc_error(error)
        await asyncio.sleep(3)
        return fault, await cluster.send("read payer")

    return run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.reason)
@pytest.mark.parametrize(
    ("payee", "module", "function"),
    [("near", post_requests, "post"), ("far", transaction_steps, "_log_new_steps")],
    ids=["local", "cross-group"],
)
def test_any_fault_after_the_log_reports_an_unknown_outcome(fault, payee, module, function):
    log = getattr(module, function)

    async def log_and_fail(*arguments):
        await log(*arguments)
        raise CallFailed(fault)

    reported, totals = pay_with_fault(payee, patch.object(module, function, log_and_fail))
    assert totals == "posted 5/0"
    assert reported.logged is Logged.UNKNOWN
    assert reported.reason != Reason.OVERLOADED


@pytest.mark.parametrize("payee", ["near", "far"])
def test_rejection_before_the_log_reports_that_nothing_was_logged(payee):
    reported, totals = pay_with_fault(payee, patch.object(Pipeline, "admit", side_effect=CallFailed(FAULTS[0])))
    assert (reported.reason, reported.logged, totals) == (Reason.OVERLOADED, Logged.NO, "posted 0/0")
