"""Tests which payments each client puts into a shared call, and how that call fails, with a fake router."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import grpc
import pytest
from grpc_status import rpc_status

from engine.rpc.faults import PERMISSION_DENIED, Reason, fault_to_status, invalid, outcome_unknown
from postingengine import new_id
from postingengine.v1.payment_pb2 import Payment, PaymentResult, PostPaymentsRequest, PostPaymentsResponse
from postingengine.v1.posting_service_pb2 import ListLedgersResponse
from postingengine.v1.posting_service_pb2_grpc import PostingServiceServicer, add_PostingServiceServicer_to_server
from tests.conformance.driver import Driver, Json
from tests.support.ports import free_address

pytestmark = [pytest.mark.long, pytest.mark.parametrize("client", ["go", "java", "python", "typescript"])]

CALLS_MAX: Final = 64
ROUNDS_MAX: Final = 10
"""On a busy machine, the callers may not overlap as a test needs them to. The test then starts another round."""
INVALID: Final = invalid(Reason.TEXT_INVALID, "the payment is invalid")
TOO_MANY_LEGS: Final = invalid(Reason.BATCH_TOO_LARGE, "the other payments have too many legs")


class PaymentRouter(PostingServiceServicer):
    """Records requests. The reference of a payment selects its fault and the duration of its call."""

    def __init__(self) -> None:
        self.address, self.requests = free_address(), list[PostPaymentsRequest]()
        self.overtaking_call, self.was_overtaken = threading.Event(), False
        self.server = grpc.server(ThreadPoolExecutor(CALLS_MAX))
        add_PostingServiceServicer_to_server(self, self.server)
        self.server.add_insecure_port(self.address)
        self.server.start()

    def list_shared_references(self) -> list[set[str]]:
        return [{payment.reference for payment in request.payments} for request in self.requests if request.shared]

    def list_attempts(self, id: str) -> list[bool]:
        """Return whether each call with a payment was shared."""
        return [request.shared for request in self.requests for payment in request.payments if payment.id == id]

    def ListLedgers(self, *_: object) -> object:  # noqa: N802
        return ListLedgersResponse(ledgers=[{"ledger": 1, "code": "EUR", "scale": 2}])

    def PostPayments(self, request: PostPaymentsRequest, context: grpc.ServicerContext) -> object:  # noqa: N802
        self.requests.append(request)
        references = {payment.reference for payment in request.payments}
        if request.shared and references == {"blocks"}:
            self.was_overtaken |= self.overtaking_call.wait(2)
        elif request.shared and references == {"overtakes"}:
            self.overtaking_call.set()
        time.sleep(0.5 if references == {"first"} else 0.05)
        if "rejects" in references:
            context.abort_with_status(rpc_status.to_status(fault_to_status(INVALID)))
        if "lost" in references and request.shared:
            context.abort(grpc.StatusCode.UNAVAILABLE, "the connection was reset")
        if "proxied" in references and request.shared:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "a proxy has rejected the response")
        if references & {"lost", "proxied", "slow, then denied"} and not request.shared:
            context.abort_with_status(rpc_status.to_status(fault_to_status(INVALID._replace(code=PERMISSION_DENIED))))
        return PostPaymentsResponse(results=[self._respond(item, request.shared) for item in request.payments])

    def _respond(self, payment: Payment, is_shared: bool) -> PaymentResult:
        faults = {"invalid": INVALID}
        if is_shared:
            faults |= dict.fromkeys(["slow", "slow, then denied"], outcome_unknown("the payment is slow"))
            faults["crowded"] = TOO_MANY_LEGS
        if fault := faults.get(payment.reference):
            return PaymentResult(id=payment.id, fault=fault_to_status(fault))
        return PaymentResult(id=payment.id, outcome=1, amount=payment.amount, ledger="EUR")


@pytest.fixture
def router(running_driver: Driver) -> Iterator[PaymentRouter]:
    router = PaymentRouter()
    running_driver.connect(router.address)
    yield router
    router.server.stop(None).wait()


def pay(reference: str, sources: int = 1, **options: object) -> Json:
    action = {"sources": [str(new_id()) for _ in range(sources)], "destinations": [{"account": str(new_id())}]}
    payment = {"id": str(new_id()), "ledger": "EUR", "amount": "1.00", "reference": reference, "pay": action}
    return {"op": "post_payment", "payment": payment, **options}


def run_behind_other_payments(driver: Driver, commands: list[Json]) -> list[Json]:
    """Run the commands while four payments are unfinished, so that the commands may share calls."""
    delayed = [{"delay_ms": 100} | command for command in commands]
    return driver.call("together", commands=[*(pay("first") for _ in range(4)), *delayed])["responses"][4:]


def test_a_single_caller_gets_its_own_calls(running_driver: Driver, router: PaymentRouter) -> None:
    for _ in range(6):
        assert running_driver.call(**pay("alone"))["outcome"] == "POSTED"
    assert [request.shared for request in router.requests] == [False] * 6


def test_only_small_payments_with_equal_options_share_a_call(running_driver: Driver, router: PaymentRouter) -> None:
    for _ in range(ROUNDS_MAX):
        kinds = {"plain": {}, "balances": {"balances": True}, "dry": {"dry_run": True}, "large": {"sources": 65}}
        commands = [pay(reference, **options) for reference, options in kinds.items() for _ in range(8)]
        responses = run_behind_other_payments(running_driver, commands)
        assert [response.get("id") for response in responses] == [command["payment"]["id"] for command in commands]
        if {request.with_balances for request in router.requests if len(request.payments) > 1} == {False, True}:
            break
    else:
        pytest.fail("the payments never shared a call")
    for request in router.requests:
        for payment in request.payments:
            assert (request.with_balances, request.dry_run) == (
                payment.reference == "balances",
                payment.reference == "dry",
            )
    assert set().union(*router.list_shared_references()) <= {"first", "plain", "balances"}


@pytest.mark.parametrize(
    ("reference", "expected"),
    [
        ("invalid", "invalid"),
        ("rejects", "invalid"),
        ("crowded", "POSTED"),
        ("slow", "POSTED"),
        ("slow, then denied", "unknown_outcome"),
        ("lost", "unknown_outcome"),
        ("proxied", "unknown_outcome"),
    ],
)
def test_a_payment_with_a_fault_in_a_shared_call_is_retried_alone_and_spares_the_others(
    running_driver: Driver, router: PaymentRouter, reference: str, expected: str
) -> None:
    for _ in range(ROUNDS_MAX):
        commands = [pay(reference if index == 4 else "other") for index in range(9)]
        responses = run_behind_other_payments(running_driver, commands)
        id, response = commands[4]["payment"]["id"], responses.pop(4)
        assert [response.get("outcome") for response in responses] == ["POSTED"] * 8
        if router.list_attempts(id)[0] and {reference, "other"} <= router.list_shared_references()[-1]:
            break
    else:
        pytest.fail("the payments never shared a call")
    assert router.list_attempts(id) == [True, False]
    assert (response.get("error") or response["outcome"]) == expected
    assert expected != "unknown_outcome" or response["ids"] == [id]


def test_a_shared_call_has_at_most_128_payments(running_driver: Driver, router: PaymentRouter) -> None:
    responses = run_behind_other_payments(running_driver, [pay("plain") for _ in range(400)])
    assert {response.get("outcome") for response in responses} == {"POSTED"}
    assert 1 < max(len(request.payments) for request in router.requests) <= 128


def test_a_slow_shared_call_does_not_hold_back_the_next_one(running_driver: Driver, router: PaymentRouter) -> None:
    for _ in range(ROUNDS_MAX):
        router.overtaking_call.clear()
        commands = [*(pay("blocks") for _ in range(6)), pay("overtakes", delay_ms=400)]
        assert {response["outcome"] for response in run_behind_other_payments(running_driver, commands)} == {"POSTED"}
        if router.was_overtaken:
            return
    pytest.fail("no shared call started while another was unfinished")


def test_a_caller_who_times_out_in_a_shared_call_affects_nobody(running_driver: Driver, router: PaymentRouter) -> None:
    for _ in range(ROUNDS_MAX):
        commands = [pay("blocks", timeout_ms=900), *(pay("blocks") for _ in range(5))]
        hurried, *others = run_behind_other_payments(running_driver, commands)
        assert {response["outcome"] for response in others} == {"POSTED"}
        if router.list_attempts(commands[0]["payment"]["id"])[:1] == [True]:
            assert hurried["error"] == "unknown_outcome"
            return
    pytest.fail("the payment never shared a call")
