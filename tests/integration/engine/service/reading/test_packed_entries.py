"""Tests that a statement returned as packed journal rows equals the statement returned as one message per entry."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import grpc
import pytest

from apps.matching.entries import EntryPage, read_entry_pages, to_entry_page
from engine.rpc.faults import fault_from_rpc_error
from postingengine.messages import entry_of
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import WAIT_S_MAX, Node, cluster, identity, running_node, transfer

ALICE, BOB = identity(0xA11CE), identity(0xB0B)
DAY_NS = 86_400_000_000_000


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with running_node(cluster(tmp_path)) as running:
        await running.make_accounts(ALICE, BOB)
        yield running


async def read_all(node: Node, *, packed: bool, size: int) -> list[ListEntriesResponse]:
    request, found = ListEntriesRequest(account=ALICE, packed=packed, page_size=size), []
    while not found or request.page_token:
        found.append(await node.posting.ListEntries(request, timeout=10))
        request.page_token = found[-1].next_page_token
    return found


def answering(pages: list[ListEntriesResponse]) -> Callable[[ListEntriesRequest], ListEntriesResponse]:
    answers = iter(pages)
    return lambda _: next(answers)


async def test_packed_statement_equals_the_unpacked_statement(node: Node) -> None:
    await node.post(
        transfer(1, ALICE, BOB, (1 << 100) + 5, reference=b"invoice-00000042"),
        transfer(2, BOB, ALICE, 7, reference_text="invoice 43", effective_at=10 * DAY_NS),
        transfer(3, BOB, ALICE, 9, reference=identity(5), description="rent for January", code=12),
        transfer(4, ALICE, BOB, 8, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=60),
        transfer(5, ALICE, BOB, 6, kind=TransferKind.TRANSFER_KIND_COMMIT, followed=identity(4)),
        transfer(6, BOB, ALICE, 3, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=identity(3)),
        transfer(7, BOB, ALICE, 1, reference_text="invoice 43", description="again"),
    )
    listed = [entry_of(one, 2) for page in await read_all(node, packed=False, size=100) for one in page.entries]
    packed = await read_all(node, packed=True, size=4)
    assert [page.HasField("packed") for page in packed] == [True, True]
    assert not any(page.entries for page in packed)
    first, second = read_entry_pages(answering(packed), ALICE)
    whole = to_entry_page(listed)
    assert first == to_entry_page(listed[:4])
    assert second == to_entry_page(listed[4:])
    assert whole.amounts == [-((1 << 100) + 5), 7, 9, -6, -3, 1]
    assert whole.keys == [b"invoice-00000042", "invoice 43", identity(5), b"", b"", "invoice 43"]


async def test_packed_statement_rejects_an_invalid_or_unknown_account(node: Node) -> None:
    for account, reason in ((b"x", "ID_LENGTH_INVALID"), (b"", "ID_LENGTH_INVALID"), (BOB[::-1], "ACCOUNT_NOT_FOUND")):
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await node.posting.ListEntries(ListEntriesRequest(account=account, packed=True), timeout=WAIT_S_MAX)
        fault = fault_from_rpc_error(error.value)
        assert fault is not None
        assert fault.reason == reason


def test_entry_page_drops_duplicate_and_already_known_entries() -> None:
    twice = EntryPage([b"a", b"b", b"a"], [1, 2, 1], [0, 0, 0], [0, 0, 0], ["x", "y", "x"], {1: "told"}, {1: b"z"}, 5)
    assert twice.select_new({b"a"}) == EntryPage([b"b"], [2], [0], [0], ["y"], {0: "told"}, {0: b"z"}, 5)
    assert twice.select_new(()).ids == [b"a", b"b"]


@pytest.mark.long
@pytest.mark.money
async def test_split_account_statement_is_returned_unpacked(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (split, here), (there,) = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(split, here, there)
        await cluster.split(split)
        assert await cluster.post(cluster.pay(here, split, 5), cluster.pay(there, split, 7)) == [1, 1]
        answers = {
            account: await cluster.node.posting.ListEntries(
                ListEntriesRequest(account=account, packed=True), timeout=10
            )
            for account in (split, here)
        }
        amounts = {one: [page.amounts for page in read_entry_pages(answering([answers[one]]), one)] for one in answers}
        assert [sorted(page) for page in amounts[split]] == [[5, 7]]
        assert amounts[here] == [[-5]]
        assert [answers[one].HasField("packed") for one in (split, here)] == [False, True]
