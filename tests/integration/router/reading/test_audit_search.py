"""Tests that a search by flag or caller finds each override once, with its caller, in whichever group it ran."""

import asyncio
import json
import random

import grpc
import pytest
import pytest_asyncio

from engine.rpc.faults import fault_from_rpc_error
from engine.rpc.groups.group_client import CALLER_KEY
from engine.storage.views.queries import journal_scan
from postingengine import AsyncClient, Flag, InvalidItem
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse, TransferEvent
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.transfer_pb2 import TRANSFER_KIND_REVERSE, StoredTransfer, Transfer
from router.reading.audit_search import replace_recovery_callers
from tests.support.clusters.running_cluster import CALL_S, running, two_groups

pytestmark = pytest.mark.asyncio(loop_scope="module")
FORCE, EXEMPT = int(Flag.FORCE), int(Flag.LIMIT_EXEMPT)
PREFIX = "spiffe://0123/"
CALLERS = "client/cards", "client/desk", "client/fees"


async def post_as(cluster, caller, *transfers):
    request, metadata = PostTransfersRequest(transfers=transfers), [(CALLER_KEY, PREFIX + caller)]
    return (await cluster.node.posting.PostTransfers(request, timeout=CALL_S, metadata=metadata)).results


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    """Two groups with the posts of concurrent callers. `posted` maps each posted id to its transfer and caller."""
    async with running(two_groups(tmp_path_factory.mktemp("cluster"))) as made:
        (*first, empty), second, rng = made.accounts(0, 3), made.accounts(1, 2), random.Random(1)
        made.ids, made.posted = [*first, *second], {}
        await made.node.make_accounts(*made.ids)
        await made.node.make_accounts(empty, flags=[ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])

        async def send(caller):
            for round in range(4):
                flags = [rng.choice(([], [], [FORCE], [EXEMPT])) for _ in range(5)]
                transfers = [made.pay(*rng.sample(made.ids, 2), flags=each, reference_text="case") for each in flags]
                # A group skips a refused transfer of a run, which shifts the rows of the callers after it.
                transfers[:0] = [made.pay(empty, second[0])] * (round % 2)
                for transfer, result in zip(transfers, await post_as(made, caller, *transfers), strict=True):
                    if result.outcome == OUTCOME_POSTED:
                        made.posted[transfer.id] = transfer, caller

        await asyncio.gather(*map(send, CALLERS))
        yield made


async def search(cluster, **fields):
    request, found = ListTransfersRequest(**fields), []
    while True:
        page = await cluster.node.posting.ListTransfers(request, timeout=CALL_S)
        assert page.is_audit_search
        found += page.transfers
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


def check_result(cluster, found, flags=(), caller="", account=b"", newest_first=False, **_):
    """Require every matching transfer once and in order, and no other transfer unless its caller is unknown."""
    candidates = {
        id: sender
        for id, (transfer, sender) in cluster.posted.items()
        if (not flags or set(flags) & set(transfer.flags))
        and account in (b"", transfer.debit_account, transfer.credit_account)
    }
    expected = {id for id, sender in candidates.items() if caller.removeprefix(PREFIX) in ("", sender)}
    ids, times = [stored.transfer.id for stored in found], [stored.timestamp for stored in found]
    assert expected and expected <= set(ids) <= candidates.keys() and len(set(ids)) == len(ids)
    assert times == sorted(times, reverse=newest_first)
    assert any(stored.asked_by for stored in found)
    for stored in found:
        assert stored.asked_by in ("", PREFIX + candidates[stored.transfer.id])
        assert stored.transfer.id in expected or not stored.asked_by


@pytest.mark.parametrize(
    "fields",
    [
        {"flags": [FORCE]},
        {"flags": [FORCE, EXEMPT], "page_size": 7, "newest_first": True},
        {"caller": "client/desk", "page_size": 9},
        {"caller": PREFIX + "client/cards", "flags": [FORCE, EXEMPT]},
        {"caller": "client/fees", "reference_text": "case"},
    ],
)
async def test_a_search_without_an_account_finds_each_match_once(cluster, fields):
    check_result(cluster, await search(cluster, **fields), **fields)


async def test_a_search_of_one_account_names_the_callers_of_transfers_that_another_group_decided(cluster):
    for account in cluster.ids[1:3]:
        for fields in ({"flags": [FORCE, EXEMPT]}, {"caller": "client/desk", "page_size": 4}):
            check_result(cluster, await search(cluster, account=account, **fields), account=account, **fields)


@pytest.mark.parametrize("added", [{"from_time": 1}, {"from_time": 1, "amount_min": {}}, {"amount_min": {}}], ids=str)
async def test_a_cursor_of_an_earlier_client_resumes_without_the_filters_that_the_client_added(cluster, added):
    fields = {"caller": "client/desk"} if "from_time" in added else {"account": cluster.ids[0]}

    async def list_ids(**more):
        page = await cluster.node.posting.ListTransfers(ListTransfersRequest(**fields, **more), timeout=CALL_S)
        return [stored.transfer.id for stored in page.transfers], page.next_page_token

    first, token = await list_ids(page_size=2, **added)
    second, token = await list_ids(page_size=2, page_token=token)
    rest, _ = await list_ids(page_token=token)
    assert rest and first + second + rest == (await list_ids())[0]
    with pytest.raises(grpc.aio.AioRpcError, match="issued for a different request"):
        await list_ids(page_token=token, amount_min={"low": 2})


async def test_a_scan_resumes_after_pages_that_reached_their_limit(cluster, monkeypatch):
    monkeypatch.setattr(journal_scan, "SCANNED_ROWS_MAX", 1)
    monkeypatch.setattr(journal_scan, "CHUNK_ROWS_MAX", 16)
    request = ListTransfersRequest(caller="client/nobody")
    page = await cluster.node.posting.ListTransfers(request, timeout=CALL_S)
    assert page.next_page_token and not page.transfers
    check_result(cluster, await search(cluster, flags=[FORCE]), flags=[FORCE])


@pytest.mark.parametrize("fields", [{"flags": [3]}, {"flags": [0]}, {"caller": "x" * 5000}])
async def test_an_invalid_filter_is_rejected(cluster, fields):
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await search(cluster, **fields)
    assert error.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert fault_from_rpc_error(error.value).field in fields


async def test_a_transfer_that_a_recovery_worker_decided_belongs_to_its_original_caller():
    senders = {b"1": "desk", b"2": "cards", b"3": ""}

    async def read_history(request: GetTransferHistoryRequest):
        names = senders[request.id], "courier of group 0"
        return GetTransferHistoryResponse(events=[TransferEvent(transfer_id=request.id, asked_by=n) for n in names])

    listed = [StoredTransfer(transfer=Transfer(id=id), asked_by="courier of group 0") for id in senders]
    kept = await replace_recovery_callers(listed, ListTransfersRequest(caller="desk"), read_history)
    assert [(stored.transfer.id, stored.asked_by) for stored in kept] == [(b"1", "desk"), (b"3", "")]


async def test_the_client_and_the_commands_show_a_forced_reversal(cluster):
    payment = cluster.pay(cluster.ids[0], cluster.ids[-1])
    reversal = cluster.pay(cluster.ids[0], cluster.ids[-1], kind=TRANSFER_KIND_REVERSE, followed=payment.id)
    reversal.flags.append(FORCE)
    await post_as(cluster, "client/shop", payment)
    await post_as(cluster, "client/bailiff", reversal)
    async with AsyncClient(cluster.node.address) as client:
        (found,) = [one async for one in client.find_transfers(flags=Flag.FORCE | Flag.LATE, caller="client/bailiff")]
        assert (found.transfer.id, found.asked_by) == (reversal.id, PREFIX + "client/bailiff")
        steps = (await client.history(payment.id)).events
        assert {(step.transfer_id, step.flags) for step in steps} == {(payment.id, 0), (reversal.id, Flag.FORCE)}
        for bad in ({"caller": ""}, {"flags": ["force"]}, {"flags": 8}):
            with pytest.raises(InvalidItem):
                await anext(client.find_transfers(**bad))
    options = "transfers", "--flag", "force", "--flag", "limit-exempt", "--caller", "client/bailiff"
    (listed,) = json.loads(await cluster.command(*options, "--json"))
    assert (listed["flags"], listed["asked_by"]) == (["FORCE"], PREFIX + "client/bailiff")
    assert (await cluster.command(*options)).split()[-2:] == ["FORCE", PREFIX + "client/bailiff"]
    assert f"[FORCE by {PREFIX}client/bailiff]" in await cluster.command("events", "--kind", "reverse")
    assert "FORCE" in await cluster.command("transfer", payment.id.hex())
