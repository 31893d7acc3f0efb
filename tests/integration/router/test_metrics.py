"""Tests that a router counts requests by result and logs the requests that fail."""

from pathlib import Path

import grpc
import msgspec
import numpy as np
import pytest

from engine.config import ClusterConfig, RouterConfig
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.outcomes import Outcome, ResultFlag
from engine.process.logs import LogRateLimiter
from engine.rpc.faults import (
    CALLER_CANCELLED,
    INTERNAL_ERROR,
    Reason,
    fault_from_status,
    invalid,
    unavailable,
    with_item_index,
)
from engine.rpc.groups import group_client as silence
from engine.rpc.groups.group_client import ResponsivenessTracker
from engine.telemetry.requests import TransferCounters
from operations.common.connection import status_of
from postingengine import AsyncClient, Transfer
from postingengine.common.spelling import format_id
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.payment_pb2 import GetAccountRequest
from postingengine.v1.payment_pb2_grpc import PaymentServiceStub
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetBalanceAtRequest,
    PostTransfersRequest,
    StreamTransfersRequest,
)
from router.request_context import FailureLog, first_id
from tests.support.clusters.metrics_scrape import Figures, figures
from tests.support.clusters.running_cluster import routing, running, two_groups
from tests.support.clusters.running_node import cluster, identity, running_node, transfer
from tests.support.clusters.unresponsive_group import CALLER, without
from tests.support.deadlines import fake_timeout
from tests.support.ports import free_address

REQUESTS, TRANSFERS = "posting_engine_router_requests_total", "posting_engine_router_transfers_total"
BANK, SHOP, POOR = identity(0xBA27), identity(0x5409), identity(0x9002)


def one_group(folder: Path) -> ClusterConfig:
    router = RouterConfig(grpc=free_address(), link=free_address(), metrics=free_address())
    return msgspec.structs.replace(cluster(folder), routers=(router,))


async def told(config: ClusterConfig) -> Figures:
    (router,) = config.routers
    assert isinstance(router.metrics, str)
    return await figures(router.metrics)


@pytest.mark.long
async def test_each_request_and_transfer_is_counted_once_by_result(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    async with running(config) as here:
        (bank,), (shop,) = here.accounts(0), here.accounts(1)
        await here.node.make_accounts(bank, shop)
        await here.node.make_accounts(POOR, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
        await here.post(transfer(1, bank, shop), transfer(2, bank, shop), transfer(3, POOR, shop))
        await here.post(transfer(1, bank, shop), transfer(4, bank, b"short"))
        batches = [PostTransfersRequest(transfers=[transfer(number, bank, shop)] * 2) for number in (5, 6, 7)]
        stream = here.node.posting.StreamTransfers(StreamTransfersRequest(batch=one) for one in batches)
        assert len([answer async for answer in stream]) == 3
        await PaymentServiceStub(here.node.channel).GetAccount(GetAccountRequest(id=format_id(bank)))
        found = await told(config)
    assert (found[REQUESTS, "GetAccount", "answered"], found.get((REQUESTS, "GetAccounts", "answered"), 0)) == (1, 0)
    assert found[REQUESTS, "CreateAccounts", "answered"] == 2
    assert found[REQUESTS, "PostTransfers", "answered"] == 2
    assert found[REQUESTS, "StreamTransfers", "answered"] == 3
    assert found["posting_engine_router_request_seconds_bucket", "+Inf", "PostTransfers"] == 2
    assert found["posting_engine_router_request_seconds_sum", "PostTransfers"] > 0
    assert {name[1]: count for name, count in found.items() if name[0] == TRANSFERS and count} == {
        "posted": 5,
        "insufficient_funds": 1,
    }
    assert found["posting_engine_router_duplicates_total",] == 4
    assert found["posting_engine_router_transfers_unanswered_total", "id_length_invalid"] == 1


@pytest.mark.long
async def test_single_group_pass_through_responses_are_counted_by_outcome(tmp_path: Path) -> None:
    config = one_group(tmp_path)
    async with running_node(config), routing(config) as here:
        await here.node.make_accounts(BANK, SHOP)
        await here.post(transfer(1, BANK, SHOP), transfer(2, BANK, identity(404)))
        await here.post(transfer(1, BANK, SHOP), transfer(3, BANK, b"short"))
        async with AsyncClient(config.routers[0].grpc) as client:
            await client.post_batch([Transfer(BANK, SHOP, 1, 1) for _ in range(5)])
        found = await told(config)
    assert {name[1]: count for name, count in found.items() if name[0] == TRANSFERS and count} == {
        "posted": 6,
        "credit_account_unknown": 1,
    }
    assert found["posting_engine_router_duplicates_total",] == 1
    assert found["posting_engine_router_transfers_unanswered_total", "id_length_invalid"] == 1


@pytest.mark.long
async def test_unresponsive_group_failure_is_counted_and_logged_with_the_first_id(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups(tmp_path)
    async with without(config, 1) as (here, near, there):
        payment = transfer(0xABC, near, there)
        request = PostTransfersRequest(transfers=[payment]).SerializeToString()
        with pytest.raises(grpc.aio.AioRpcError, match="group 1") as failure:
            await here.node.raw("PostTransfers")(request, timeout=fake_timeout(monkeypatch, 1.5))
        found = await told(config)
    # The reason depends on whether the router notices the outage before the request's deadline.
    reason = fault_from_status(status_of(failure.value)).reason
    assert reason in ("FATE_UNKNOWN", "GROUP_UNREACHABLE")
    assert found[REQUESTS, "PostTransfers", reason.lower()] == 1
    assert found["posting_engine_router_transfers_unanswered_total", reason.lower()] == 1
    lines = [vars(record) for record in caplog.records if record.name == "router.request_context"]
    assert [(one["transfer_id"], one["silent_group"], one["reason"]) for one in lines] == [
        (identity(0xABC).hex(), 1, reason)
    ]
    assert "127.0.0.1" in lines[0]["caller"]
    silent = [record.getMessage() for record in caplog.records if record.name == "engine.rpc.groups.group_client"]
    assert silent.count("group 1 does not answer") == 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("parts", [1, 3, 4], ids=["batches", "single transfers", "with an empty batch"])
def test_router_metrics_count_transfers_per_outcome_and_count_duplicates(parts: int) -> None:
    posted, results = TransferCounters(), np.zeros(3, RESULT_DTYPE)
    results["outcome"] = [Outcome.POSTED, Outcome.POSTED, Outcome.DEBIT_ACCOUNT_FROZEN]
    results["flags"] = [0, ResultFlag.REPLAYED, 0]
    for _ in range(512):
        for batch in np.array_split(results, parts):
            posted.count_results(batch, [])
    samples = {(one.name, *one.labels.values()): one.value for each in posted.metrics() for one in each.samples}
    assert samples[TRANSFERS, "posted"] == samples[TRANSFERS, "debit_account_frozen"] == 512
    assert samples["posting_engine_router_duplicates_total",] == 512


def test_failure_log_is_rate_limited_and_reports_the_suppressed_count(caplog: pytest.LogCaptureFixture) -> None:
    ration = LogRateLimiter(lines_max=2, window_s=10.0)
    assert [ration.allows(now_s) for now_s in (0.0, 1.0, 2.0, 9.9, 10.0, 10.5, 11.0)] == [1, 1, 0, 0, 1, 0, 1]
    assert (ration.take_withheld(), ration.take_withheld()) == (3, 0)
    failures = FailureLog()
    failures._rate_limit = LogRateLimiter(lines_max=1, window_s=0.0)
    failures._rate_limit.withheld = 7
    failures.log_request("GetAccounts", INTERNAL_ERROR, b"", CALLER)
    assert vars(caplog.records[-1])["withheld"] == 7


def test_invalid_request_errors_are_left_out_of_the_failure_log(caplog: pytest.LogCaptureFixture) -> None:
    failures, words = FailureLog(), np.zeros((2, 16), np.uint64)
    wrong = invalid(Reason.REQUEST_INVALID, "no")
    failures.log_request("GetAccounts", wrong, b"", CALLER)
    failures.log_transfers(words, [with_item_index(wrong, 0)], CALLER)
    assert not caplog.records
    words[1, 0] = 5
    failures.log_transfers(
        words, [with_item_index(wrong, 0), with_item_index(unavailable(Reason.NOT_READY, "wait"), 1)], CALLER
    )
    failures.log_request("GetAccounts", CALLER_CANCELLED, b"", CALLER)
    assert vars(caplog.records[0])["transfer_id"] == "05" + "00" * 15
    assert "1 of 2 transfers" in caplog.records[0].getMessage() and len(caplog.records) == 2


def test_failure_log_extracts_the_first_id_of_a_request_and_none_from_a_malformed_one() -> None:
    packed = PostTransfersRequest(transfers=[transfer(9, BANK, SHOP)]).SerializeToString()
    assert first_id("StreamTransfers", packed) == identity(9)
    assert first_id("GetAccounts", GetAccountsRequest(ids=[SHOP, BANK]).SerializeToString()) == SHOP
    assert first_id("GetBalanceAt", GetBalanceAtRequest(account=SHOP).SerializeToString()) == SHOP
    assert first_id("GetAccounts", b"\xff") == first_id("ListLedgers", b"") == first_id("PostTransfers", b"") == b""


def test_group_outage_is_logged_once_at_its_start_and_once_at_recovery(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now_s = 100.0
    monkeypatch.setattr(silence.time, "monotonic", lambda: now_s)
    group = ResponsivenessTracker(3)
    group.record_timeout(99.9)  # a caller without patience
    group.record_response()
    assert not caplog.records
    group.record_timeout(99.9)
    now_s = 102.0
    for _ in range(5):
        group.record_timeout(101.9)
    group.record_response(is_call=False)  # it says how it is, and still serves nobody
    now_s = 130.0
    group.record_response()
    group.record_response()
    assert [one.getMessage() for one in caplog.records] == [
        "group 3 does not answer",
        "group 3 answers again after 30.1 s",
    ]
