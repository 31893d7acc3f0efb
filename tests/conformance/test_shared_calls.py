"""Tests what the Go, Java and TypeScript clients put into a shared call and where they send it, with fake routers."""

import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import grpc
import pytest
from grpc_status import rpc_status

from engine.rpc.faults import Reason, fault_to_status, invalid
from postingengine import new_id
from postingengine.common.read_frames import CONTINUED, FAILED, decode_requests, encode_results
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.posting_service_pb2_grpc import PostingServiceServicer, add_PostingServiceServicer_to_server
from tests.conformance.driver import Driver, Json
from tests.support.clusters.gateway_cluster import wait_for
from tests.support.clusters.running_cluster import two_groups
from tests.support.ports import free_address
from tests.support.security.secure_cluster import secured

pytestmark = [pytest.mark.long, pytest.mark.parametrize("client", ["go", "java", "java_futures", "typescript"])]

CALLERS: Final = 24
ROUNDS_MAX: Final = 10
"""On a busy machine, the callers may not overlap as a test needs them to. The test then starts another round."""


class SlowRouter(PostingServiceServicer):
    """Records posts, and responds after `delay_s`. An account's balance is the last byte of its id."""

    def __init__(self, credentials: grpc.ServerCredentials | None) -> None:
        self.address, self.delay_s, self.is_down = free_address(), 0.2, False
        self.posts: list[tuple[str, api.PostTransfersRequest]] = []
        self.frame_count, self.second_frame = 0, threading.Event()
        self.has_overlapping_frames = False
        reads = {"StreamReads": grpc.stream_stream_rpc_method_handler(self._stream_reads)}
        handler = grpc.method_handlers_generic_handler("postingengine.v1.PostingService", reads)
        self.server = grpc.server(ThreadPoolExecutor(2 * CALLERS), handlers=[handler])
        add_PostingServiceServicer_to_server(self, self.server)
        self.server.add_secure_port(self.address, credentials or grpc.insecure_server_credentials())
        self.server.start()

    def list_shared_references(self) -> list[set[str]]:
        return [{leg.reference_text for leg in post.transfers} for _, post in self.posts if post.shared]

    def ListLedgers(self, _: object, context: grpc.ServicerContext) -> object:  # noqa: N802
        if self.is_down:
            context.abort(grpc.StatusCode.UNAVAILABLE, "the router is down")
        return api.ListLedgersResponse(ledgers=[{"ledger": 1, "code": "EUR", "scale": 2}])

    def PostTransfers(self, request: api.PostTransfersRequest, context: grpc.ServicerContext) -> object:  # noqa: N802
        self.ListLedgers(None, context)
        self.posts.append((dict(context.invocation_metadata()).get("authorization", ""), request))
        time.sleep(self.delay_s)
        if any(leg.reference_text == "invalid" for leg in request.transfers):
            context.abort_with_status(rpc_status.to_status(fault_to_status(invalid(Reason.TEXT_INVALID, "invalid"))))
        return api.PostTransfersResponse(results=[{"outcome": 1} for _ in request.transfers])

    def GetAccounts(self, request: api.GetAccountsRequest, context: object) -> api.GetAccountsResponse:  # noqa: N802
        time.sleep(self.delay_s if context else 0)
        assert request.consistency.HasField("stale")
        state = {"account": {"ledger": 1}, "balances": {"balance": {"low": 100 * request.ids[0][-1]}}}
        return api.GetAccountsResponse(accounts=[{"state": state}])

    def _stream_reads(self, frames: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        """Hold the first frame until a second one arrives. Then decline one read, and return the others in pieces."""
        context.send_initial_metadata(())
        self.frame_count += 1
        if self.frame_count == 1:
            self.has_overlapping_frames = self.second_frame.wait(2)
        self.second_frame.set()
        for number, request in reversed(list(enumerate(decode_requests(next(frames)).requests))[1:]):
            result = self.GetAccounts(api.GetAccountsRequest.FromString(request), None).SerializeToString()
            yield encode_results([number | CONTINUED], [result[:5]])
            yield encode_results([number], [result[5:]])
        yield encode_results([FAILED], [b""])


@pytest.fixture
def start_router() -> Iterator[Callable[..., SlowRouter]]:
    routers: list[SlowRouter] = []
    yield lambda credentials=None: routers.append(SlowRouter(credentials)) or routers[-1]
    for router in routers:
        router.server.stop(None).wait()


def transfer(reference: str, **fields: object) -> Json:
    ids = {name: str(new_id()) for name in ("id", "debit", "credit")}
    return {**ids, "amount": "1.00", "ledger": "EUR", "reference": reference, **fields}


def post(reference: str = "post", **options: object) -> Json:
    return {"op": "post", "transfer": transfer(reference), **options}


def run_together(driver: Driver, commands: list[Json]) -> list[str]:
    """Return the error or the outcome of each command."""
    responses = driver.call("together", commands=commands)["responses"]
    return [response.get("error") or response.get("results", [response])[0]["outcome"] for response in responses]


def repeat_until(condition: Callable[[], object]) -> Iterator[None]:
    for _ in range(ROUNDS_MAX):
        yield
        if condition():
            return
    pytest.fail("the requests never met in the way that the test needs")


def test_posts_and_complete_chains_share_a_call_whose_rejection_reaches_only_its_cause(
    running_driver: Driver, start_router: Callable[..., SlowRouter]
) -> None:
    router = start_router()
    running_driver.connect(router.address)
    chain, batch = ({"op": op, "transfers": [transfer(op), transfer(op)]} for op in ("chain", "batch"))
    open_chain = {"op": "post", "transfer": transfer("invalid", linked=True)}
    for _ in repeat_until(lambda: {"post", "chain", "invalid"} in router.list_shared_references()):
        outcomes = run_together(running_driver, [post(), chain, batch, post("invalid"), open_chain] * 6)
        assert outcomes == ["POSTED", "POSTED", "POSTED", "invalid", "invalid"] * 6
    shared_legs = [leg for _, request in router.posts if request.shared for leg in request.transfers]
    assert {leg.reference_text for leg in shared_legs if leg.flags} == {"chain"}
    assert "batch" not in {leg.reference_text for leg in shared_legs}


def test_a_caller_who_leaves_affects_nobody_and_learns_whether_the_post_was_sent(
    client: str, running_driver: Driver, start_router: Callable[..., SlowRouter]
) -> None:
    router, errors = start_router(), set[str]()
    router.delay_s = 0.5
    running_driver.connect(router.address)
    limit = "timeout_ms" if client == "java_futures" else "cancel_after_ms"
    for _ in repeat_until(
        lambda: {"failed", "unknown_outcome"} <= errors and {"post", "leaves"} in router.list_shared_references()
    ):
        # The first leaves while it waits behind a shared call, and the second during the next shared call.
        leaving = [post("leaves", delay_ms=200, **{limit: after_ms}) for after_ms in (100, 550)]
        outcomes = run_together(running_driver, [*(post() for _ in range(8)), post(delay_ms=200), *leaving])
        assert set(outcomes[:-2]) == {"POSTED"}
        sent_ids = {str(uuid.UUID(bytes=leg.id)) for _, request in router.posts for leg in request.transfers}
        for command, outcome in zip(leaving, outcomes[-2:], strict=True):
            assert outcome != "failed" or command["transfer"]["id"] not in sent_ids
            errors.add(outcome)


def test_each_transfer_is_sent_with_the_token_of_its_caller(
    running_driver: Driver, start_router: Callable[..., SlowRouter], tmp_path: Path
) -> None:
    secured(two_groups(tmp_path), tmp_path)
    (key,) = (tmp_path / "certificates").glob("router*.key")
    router = start_router(grpc.ssl_server_credentials([(key.read_bytes(), key.with_suffix(".pem").read_bytes())]))
    running_driver.connect(router.address, ca=str(key.with_name("ca.pem")), token="ann")
    for _ in repeat_until(lambda: all({name} in router.list_shared_references() for name in ("ann", "ben"))):
        assert set(run_together(running_driver, [post("ann"), post("ben", token="ben")] * 12)) == {"POSTED"}
    sent = {(token, leg.reference_text) for token, request in router.posts for leg in request.transfers}
    assert sent == {("Bearer ann", "ann"), ("Bearer ben", "ben")}


def test_reads_share_frames_that_do_not_wait_for_each_other(
    running_driver: Driver, start_router: Callable[..., SlowRouter]
) -> None:
    router, numbers = start_router(), range(1, CALLERS)
    running_driver.connect(router.address)
    read = {"op": "balance", "consistency": "stale"}
    commands = [read | {"account": str(uuid.UUID(int=number)), "delay_ms": number % 2 * 100} for number in numbers]
    for _ in repeat_until(lambda: router.has_overlapping_frames):
        router.frame_count, router.second_frame = 0, threading.Event()
        responses = running_driver.call("together", commands=commands)["responses"]
        assert [response["balance"]["posted"] for response in responses] == [f"{number}.00" for number in numbers]


def test_a_client_leaves_only_a_router_that_fails_and_returns_to_it(
    client: str, running_driver: Driver, start_router: Callable[..., SlowRouter]
) -> None:
    near, far = start_router(), start_router()

    def reaches_near_router() -> bool:
        far.posts.clear()
        assert running_driver.call(**post())["outcome"] == "POSTED"
        return not far.posts

    running_driver.connect(near.address, far.address)
    for limit in ["timeout_ms"] if client == "java_futures" else ["timeout_ms", "cancel_after_ms"]:
        wait_for(reaches_near_router)
        near.delay_s = 2
        assert "error" in running_driver.call(**post(**{limit: 100}))
        near.delay_s = 0
        assert reaches_near_router()
    near.is_down = True
    assert not reaches_near_router()
    near.is_down = False
    wait_for(reaches_near_router)
