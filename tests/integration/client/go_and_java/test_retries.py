"""Tests what the Go and Java clients resend and report, against a router that follows a script."""

import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import grpc
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status
from grpc import StatusCode
from grpc_status import rpc_status

from postingengine import new_id
from postingengine.common.rows import EVENT_RECORD
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.posting_service_pb2_grpc import PostingServiceServicer, add_PostingServiceServicer_to_server
from postingengine.v1.transfer_pb2 import TransferResult
from postingengine.v1.types_pb2 import Ledger
from tests.conformance.driver import CALL_TIMEOUT_MS, Driver, Json
from tests.support.clusters.gateway_cluster import wait_for
from tests.support.ports import free_address

pytestmark = pytest.mark.long

SHORT_TIMEOUT_MS: Final = 2000
POSTED: Final = TransferResult(outcome=OUTCOME_POSTED)
NO_RESPONSE: Final = Status(message="the router never responds")
Step = Status | list[TransferResult]


def fault(code: StatusCode, logged: str | None = None, **metadata: str) -> Status:
    """Return a status from the engine, or one from a proxy if `logged` is None."""
    status = Status(code=code.value[0], message="scripted fault")
    if logged is not None:
        info = ErrorInfo(domain="postingengine", reason="SCRIPTED", metadata={"logged": logged, **metadata})
        status.details.add().Pack(info)
    return status


def item_fault(code: StatusCode, logged: str, **metadata: str) -> TransferResult:
    return TransferResult(fault=fault(code, logged, **metadata))


def transfer(**fields: object) -> Json:
    ids = {name: str(new_id()) for name in ("id", "debit", "credit")}
    return {**ids, "amount": "1.00", "ledger": "EUR", **fields}


class ScriptedRouter(PostingServiceServicer):
    """Responds to each post with the next of `steps`, and repeats the last step."""

    def __init__(self) -> None:
        self.address = free_address()
        self.ledgers = [Ledger(ledger=1, code="EUR", scale=2)]
        self.steps: list[Step] = []
        self.posts: list[api.PostTransfersRequest] = []
        self.streams: list[list[SubscribeResponse]] = []
        self.subscriptions: list[SubscribeRequest] = []
        self.server = grpc.server(ThreadPoolExecutor(4))
        add_PostingServiceServicer_to_server(self, self.server)
        self.server.add_insecure_port(self.address)
        self.server.start()

    def sent_ids(self) -> list[list[str]]:
        return [[str(uuid.UUID(bytes=transfer.id)) for transfer in post.transfers] for post in self.posts]

    def ListLedgers(self, *_: object) -> api.ListLedgersResponse:  # noqa: N802
        return api.ListLedgersResponse(ledgers=self.ledgers)

    def PostTransfers(self, request: api.PostTransfersRequest, context: grpc.ServicerContext) -> object:  # noqa: N802
        step = self.steps[min(len(self.posts), len(self.steps) - 1)]
        self.posts.append(request)
        if step is NO_RESPONSE:
            ended = threading.Event()
            if context.add_callback(ended.set):
                ended.wait(CALL_TIMEOUT_MS / 1000)
        elif isinstance(step, Status):
            context.abort_with_status(rpc_status.to_status(step))
        return api.PostTransfersResponse(results=step if isinstance(step, list) else [])

    def Subscribe(self, request: SubscribeRequest, context: grpc.ServicerContext) -> object:  # noqa: N802
        self.subscriptions.append(request)
        if not self.streams:
            context.abort_with_status(rpc_status.to_status(fault(StatusCode.PERMISSION_DENIED, "no")))
        yield from self.streams.pop(0)


@pytest.fixture
def router(driver: Driver) -> Iterator[ScriptedRouter]:
    router = ScriptedRouter()
    assert driver.call("connect", servers=[router.address], timeout_ms=CALL_TIMEOUT_MS) == {}
    yield router
    router.server.stop(None).wait()


def test_client_retries_resend_the_same_transfer_with_an_incremented_attempt_number(
    driver: Driver, router: ScriptedRouter
) -> None:
    malformed_responses = [[], [TransferResult()]]
    router.steps = [fault(StatusCode.UNAVAILABLE), fault(StatusCode.ABORTED, "no"), *malformed_responses, [POSTED]]
    assert driver.call("post", transfer=transfer(description="rent"))["class"] == "success"
    assert [post.attempt for post in router.posts] == [1, 2, 3, 4, 5]
    assert all(post.transfers == router.posts[0].transfers for post in router.posts)


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([[TransferResult(outcome=70)]], "refused"),
        ([[TransferResult(outcome=14)]], "conflict"),
        ([[TransferResult(outcome=9)]], "success"),
        ([[TransferResult(outcome=39)]], "conflict"),
        ([[TransferResult(outcome=999)]], "refused"),
        ([fault(StatusCode.PERMISSION_DENIED, "no")], "not_allowed"),
        ([fault(StatusCode.PERMISSION_DENIED)], "outcome_unknown"),
        ([fault(StatusCode.UNAVAILABLE), fault(StatusCode.UNAUTHENTICATED, "no")], "outcome_unknown"),
        (
            [[item_fault(StatusCode.UNAVAILABLE, "unknown")], [item_fault(StatusCode.FAILED_PRECONDITION, "no")]],
            "outcome_unknown",
        ),
        ([fault(StatusCode.RESOURCE_EXHAUSTED, "no"), fault(StatusCode.PERMISSION_DENIED, "no")], "not_allowed"),
        ([fault(StatusCode.UNAVAILABLE), fault(StatusCode.INVALID_ARGUMENT, "no")], "invalid_request"),
    ],
    ids=[
        *("refusal", "conflict", "newer-success", "newer-conflict", "newer-refusal", "denied", "denied-by-a-proxy"),
        *("denied-after-a-lost-response", "rejected-after-an-unknown-item", "denied-after-overload", "invalid"),
    ],
)
def test_client_error_class_reflects_every_retry_attempt_not_only_the_last(
    driver: Driver, router: ScriptedRouter, steps: list[Step], expected: str
) -> None:
    router.steps, payment = steps, transfer()
    response = driver.call("post", transfer=payment)
    assert response["class"] == expected
    assert len(router.posts) == len(steps)
    if expected == "outcome_unknown":
        assert response["ids"] == [payment["id"]]
        assert payment["id"] in response["message"]


def test_client_retries_only_the_complete_chains_of_a_batch_that_had_transient_faults(
    driver: Driver, router: ScriptedRouter
) -> None:
    batch = [transfer(), transfer(linked=True), transfer(), transfer(), transfer(linked=True), transfer()]
    ids = [payment["id"] for payment in batch]
    unknown = item_fault(StatusCode.UNAVAILABLE, "unknown")
    invalid = item_fault(StatusCode.INVALID_ARGUMENT, "no", field="amount")
    overloaded = item_fault(StatusCode.RESOURCE_EXHAUSTED, "no")
    router.steps = [[POSTED, POSTED, unknown, invalid, overloaded, invalid], [POSTED, POSTED]]
    results = driver.call("batch", transfers=batch)["results"]
    assert router.sent_ids() == [ids, ids[1:3]]
    assert [result["id"] for result in results] == ids
    classes = ["success", "success", "success", "invalid_request", "unavailable", "invalid_request"]
    assert [result["class"] for result in results] == classes
    assert (results[3]["field"], results[3]["item"]) == ("amount", 3)


def test_client_keeps_earlier_batch_outcomes_if_the_retry_request_fails(driver: Driver, router: ScriptedRouter) -> None:
    faults = [item_fault(StatusCode.UNAVAILABLE, logged) for logged in ("unknown", "no")]
    router.steps = [[POSTED, *faults], fault(StatusCode.UNAUTHENTICATED, "no")]
    results = driver.call("batch", transfers=[transfer() for _ in range(3)])["results"]
    assert [result["class"] for result in results] == ["success", "outcome_unknown", "not_allowed"]


def test_a_chain_reports_the_leg_that_caused_its_refusal(driver: Driver, router: ScriptedRouter) -> None:
    router.steps = [[TransferResult(outcome=outcome) for outcome in (130, 70, 130)]]
    cause = driver.call("chain", transfers=[transfer() for _ in range(3)])["cause"]
    assert (cause["class"], cause["item"]) == ("refused", 1)
    assert "INSUFFICIENT_FUNDS" in cause["message"]


def test_client_reports_the_ids_of_all_legs_if_a_chains_outcome_is_unknown(
    driver: Driver, router: ScriptedRouter
) -> None:
    router.steps = [[item_fault(StatusCode.FAILED_PRECONDITION, logged) for logged in ("no", "unknown")]]
    legs = [transfer(), transfer()]
    response = driver.call("chain", transfers=legs)
    assert (response["class"], response["ids"]) == ("outcome_unknown", [leg["id"] for leg in legs])


def test_client_fails_over_to_the_next_router_if_the_first_hangs(driver: Driver, router: ScriptedRouter) -> None:
    other = ScriptedRouter()
    try:
        router.steps, other.steps = [NO_RESPONSE], [[POSTED]]
        driver.connect(router.address, other.address)
        payments = [transfer(), transfer()]
        assert [driver.call("post", transfer=payment)["class"] for payment in payments] == ["success"] * 2
        assert router.sent_ids() == [[payments[0]["id"]]]
        assert other.sent_ids() == [[payment["id"]] for payment in payments]
    finally:
        other.server.stop(None).wait()


def test_a_post_that_is_cancelled_in_flight_has_an_unknown_outcome(driver: Driver, router: ScriptedRouter) -> None:
    router.steps, payment = [NO_RESPONSE], transfer()
    for _ in range(20):  # On a busy machine, the call may be cancelled before it is sent.
        response = driver.call("post", transfer=payment, cancel_after_ms=500)
        if router.posts:
            break
    assert (response["class"], response["ids"]) == ("outcome_unknown", [payment["id"]])


def test_a_closed_client_sends_nothing(driver: Driver, router: ScriptedRouter) -> None:
    router.steps = [[POSTED]]
    assert driver.call("post", transfer=transfer())["class"] == "success"
    assert driver.call("close") == {}
    response = driver.call("post", transfer=transfer())
    assert (response["class"], len(router.posts)) == ("unavailable", 1)
    assert "the client is closed" in response["message"]


@pytest.mark.parametrize("amount", ["1e999999999", "1e-999999999", "-0.01"])
def test_client_rejects_a_negative_or_out_of_range_commit_amount_before_sending(
    driver: Driver, router: ScriptedRouter, amount: str
) -> None:
    response = driver.call("commit", id=str(new_id()), original=transfer(), amount=amount)
    assert (response["class"], response["field"], router.posts) == ("invalid_request", "amount", [])


def test_post_that_reached_no_router_fails_as_unavailable_instead_of_outcome_unknown(
    driver: Driver, router: ScriptedRouter
) -> None:
    router.steps = [[POSTED]]
    driver.connect(router.address, timeout_ms=SHORT_TIMEOUT_MS)
    payment = transfer()
    assert any(driver.call("post", transfer=payment)["class"] == "success" for _ in range(20))  # Caches the ledgers.
    router.server.stop(None).wait()
    # The first attempt may still be written to the dead connection, so its outcome can be unknown.
    assert any(driver.call("post", transfer=transfer())["class"] == "unavailable" for _ in range(10))


@pytest.mark.parametrize(
    ("mistake", "field"),
    [
        ({"id": str(uuid.UUID(int=0))}, "id"),
        ({"ledger": "XXX"}, "ledger"),
        *(({"amount": amount}, "amount") for amount in ("", "1e3", "1,00", " 1", ".5", "0.005", "\u0661", "9" * 37)),
        ({"effective_at": "1969-12-31T23:59:59Z"}, "effective_at"),
        ({"effective_at": "2263-01-01T00:00:00Z"}, "effective_at"),
        ({"expires_after_ms": 500}, "timeout_s"),
        ({"expires_after_ms": -1000}, "timeout_s"),
        ({"linked": True}, "flags"),
    ],
    ids=ascii,
)
def test_client_rejects_an_invalid_field_by_name_before_sending(
    driver: Driver, router: ScriptedRouter, mistake: Json, field: str
) -> None:
    router.steps = [[POSTED]]
    response = driver.call("reserve", transfer=transfer(**mistake))
    assert (response["class"], response.get("field")) == ("invalid_request", field)
    assert not router.posts


def test_running_client_uses_the_decimal_scale_of_a_newly_added_ledger(driver: Driver, router: ScriptedRouter) -> None:
    router.steps = [[POSTED]]
    driver.call("post", transfer=transfer(amount="12.500"))
    router.ledgers += [Ledger(ledger=2**32 - 1, code="JPY", scale=0), Ledger(ledger=3, code="ETH", scale=18)]
    driver.call("post", transfer=transfer(amount="7", ledger="JPY"))
    driver.call("post", transfer=transfer(amount="20.000000000000000001", ledger="ETH"))
    sent = [(sent.ledger, sent.amount.high << 64 | sent.amount.low) for post in router.posts for sent in post.transfers]
    assert sent == [(1, 1250), (2**32 - 1, 7), (3, 20 * 10**18 + 1)]


def events_response(group: int, positions: list[int], next_position: int) -> SubscribeResponse:
    """Return events whose amount in cents and booking time equal their journal position."""
    no_id = bytes(16)
    records = (
        EVENT_RECORD.pack(new_id().bytes, no_id, no_id, position, 0, no_id, no_id, 0, position, 1, 0, 0, 1, 0, 1, 0)
        for position in positions
    )
    return SubscribeResponse(
        group=group,
        packed=b"".join(records),
        positions=b"".join(position.to_bytes(8, "little") for position in positions),
        next=[GroupPosition(group=group, position=next_position, time=next_position - 1)],
    )


def test_a_broken_event_stream_resumes_at_the_position_of_every_group(driver: Driver, router: ScriptedRouter) -> None:
    start = SubscribeResponse(next=[GroupPosition(group=0), GroupPosition(group=1)])
    router.streams = [
        [start, events_response(1, [3, 5], 8), events_response(0, [], 20)],
        [events_response(0, [21, 22], 30)],
    ]
    events = driver.call("events", account=str(new_id()), count=3)["events"]
    assert [event["amount"] for event in events] == ["0.03", "0.05", "0.21"]
    assert [event["cursor"] for event in events] == ["0:0:0,1:4:3", "0:0:0,1:6:5", "0:22:21,1:8:7"]
    first, resumed = router.subscriptions
    assert [(place.group, place.position, place.time) for place in resumed.begin] == [(0, 20, 19), (1, 8, 7)]
    assert resumed.accounts == first.accounts


def test_an_event_stream_ends_at_a_permanent_error(driver: Driver, router: ScriptedRouter) -> None:
    assert driver.call("events", account=str(new_id()), count=1, cursor="0:1")["class"] == "invalid_request"
    router.streams = [[events_response(0, [], 1)]]
    assert driver.call("events", account=str(new_id()), count=1)["class"] == "not_allowed"


def test_running_client_notices_that_a_currency_code_now_maps_to_another_ledger(
    driver: Driver, router: ScriptedRouter
) -> None:
    def post_in_euros() -> int:
        assert driver.call("post", transfer=transfer())["class"] == "success"
        return router.posts[-1].transfers[0].ledger

    router.steps = [[POSTED]]
    assert post_in_euros() == 1
    router.ledgers = [Ledger(ledger=1, code="OLD", scale=2), Ledger(ledger=2, code="EUR", scale=4)]
    wait_for(lambda: post_in_euros() == 2)
