"""Amounts moved and balances in results, and GetTotals, for plain gRPC callers on one group and on two."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from itertools import count
from typing import Any, Final

import grpc
import msgspec
import numpy as np
import pytest
import pytest_asyncio

import postingengine
from engine.config import RouterConfig
from engine.messages.message_codec import transfers_to_rows
from engine.messages.texts import Texts
from engine.rpc.faults import CallFailed, Reason, fault_from_status, unavailable
from engine.service.api.posting import PostingServicer
from engine.service.reading import moved_amounts
from engine.service.reading import transfers as transfer_reads
from engine.service.reading.statements import StatementReader
from operations.common.connection import status_of
from postingengine.common.amounts import AMOUNT_ALL, signed, unsigned
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1 import transfer_pb2 as transfers
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.totals_pb2 import GetTotalsRequest
from postingengine.v1.transfer_pb2 import Transfer, TransferBalances, TransferResult
from tests.support.clusters.running_cluster import CALL_S, Running, routing, running, two_groups
from tests.support.clusters.running_node import Node, channel_to, cluster, identity, running_node, transfer
from tests.support.deadlines import fake_timeout
from tests.support.ports import free_address

pytestmark = pytest.mark.asyncio(loop_scope="module")

LAYOUTS: Final = ("node", "one group", "same group", "two groups", "split")
NUMBERS: Final = count(5_000_000)
Balances = tuple[int, int] | str | None


class Servers:
    """A cluster of two groups, and a cluster of one group that is reached directly or through its router."""

    def __init__(self, two: Running, one: Running, node: Node) -> None:
        self.two, self._one, self._node = two, one, node
        self._unused: list[Iterator[bytes]] = [iter(two.accounts(group, 100)) for group in (0, 1)]

    async def accounts(self, layout: str, **fields: Any) -> tuple[Node, bytes, bytes, bytes]:
        """Return a server with three new accounts: a bank, a payer who cannot overdraw, and a shop."""
        server = {"node": self._node, "one group": self._one.node}.get(layout, self.two.node)
        bank, payer, shop = (next(self._unused[group]) for group in (1, 0, int(layout != "same group")))
        await server.make_accounts(bank, shop, **fields)
        await server.make_accounts(payer, flags=[ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS], **fields)
        if layout == "split":
            await self.two.split(shop)
        return server, bank, payer, shop


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Servers]:
    single = cluster(tmp_path_factory.mktemp("one"))
    single = msgspec.structs.replace(single, routers=(RouterConfig(grpc=free_address(), link=free_address()),))
    async with AsyncExitStack() as stack:
        two = await stack.enter_async_context(running(two_groups(tmp_path_factory.mktemp("two"))))
        node = await stack.enter_async_context(running_node(single))
        yield Servers(two, await stack.enter_async_context(routing(single)), node)


def pay(debit: bytes, credit: bytes, amount: int, **fields: Any) -> Transfer:
    return transfer(next(NUMBERS), debit, credit, amount, **fields)


def follow(original: Transfer, kind: int, amount: int, **fields: Any) -> Transfer:
    return pay(original.debit_account, original.credit_account, amount, kind=kind, followed=original.id, **fields)


async def post(server: Node, *batch: Transfer) -> list[TransferResult]:
    request = api.PostTransfersRequest(transfers=batch, with_balances=True)
    return list((await server.posting.PostTransfers(request, timeout=CALL_S)).results)


async def post_packed(server: Node, *batch: Transfer) -> list[int]:
    """Post a packed batch, and return the amounts in `packed_moved`."""
    request = api.PostTransfersRequest(packed=transfers_to_rows(batch, Texts())[0].tobytes(), attempt=1)
    words = np.frombuffer((await server.posting.PostTransfers(request, timeout=CALL_S)).packed_moved, np.uint64)
    return [low | high << 64 for low, high in words.reshape(-1, 2).tolist()]


def decode(balances: TransferBalances) -> Balances:
    """Return both balances, the reason of their fault, or None if there is neither."""
    if balances.HasField("debit_balance"):
        return signed(balances.debit_balance), signed(balances.credit_balance)
    fault = fault_from_status(balances.fault)
    return None if fault is None else fault.reason


def summarize(result: TransferResult) -> tuple[int | None, Balances]:
    return unsigned(result.moved) if result.HasField("moved") else None, decode(result.balances)


async def reason_of(call: Any) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call
    fault = fault_from_status(status_of(error.value))
    assert fault is not None
    return fault.reason


@pytest.mark.long
@pytest.mark.parametrize("layout", LAYOUTS)
async def test_every_transfer_kind_returns_its_amount_and_balances_and_a_late_retry_repeats_them(
    servers: Servers, layout: str
) -> None:
    server, bank, payer, shop = await servers.accounts(layout)
    reserve, commit, release, reverse = range(transfers.TRANSFER_KIND_RESERVE, transfers.TRANSFER_KIND_REVERSE + 1)
    linked, balancing = [transfers.TRANSFER_FLAG_LINKED], [transfers.TRANSFER_FLAG_BALANCING_DEBIT]
    first, second = pay(payer, shop, 30, kind=reserve), pay(payer, shop, 20, kind=reserve)
    rest = follow(first, commit, AMOUNT_ALL)
    script: list[list[tuple[Transfer, int, Balances]]] = [
        [(pay(bank, payer, 100), 100, (-100, 100))],
        [(first, 30, (100, 0))],
        [(follow(first, commit, 12, flags=[transfers.TRANSFER_FLAG_KEEP_REST]), 12, (88, 12))],
        [(rest, 18, (70, 30))],
        [(follow(rest, reverse, 5), 5, (75, 25))],
        [(follow(rest, reverse, AMOUNT_ALL), 13, (88, 12))],
        [(pay(payer, shop, 8, flags=linked), 8, (80, 20)), (second, 20, (80, 20))],
        [(follow(second, commit, 1, flags=[transfers.TRANSFER_FLAG_KEEP_REST]), 1, (79, 21))],
        [(follow(second, transfers.TRANSFER_KIND_ADJUST, 26), 26, (79, 21))],
        [(follow(second, release, 0), 25, (79, 21))],
        [(pay(payer, shop, 4, flags=linked), 4, (75, 25)), (pay(shop, bank, 3), 3, (22, -97))],
        [(pay(payer, shop, 76), 0, None)],
        [(pay(payer, shop, 1, flags=linked), 0, None), (pay(payer, bank, 76), 0, None)],
        [(pay(payer, shop, 500, flags=balancing), 75, (0, 97))],
        [(pay(payer, shop, 500, flags=balancing), 0, (0, 97))],
    ]
    for step in script:
        results = await post(server, *(sent for sent, _, _ in step))
        assert [*map(summarize, results)] == [(moved, balances) for _, moved, balances in step], step[0][0]
    await post(server, pay(bank, payer, 1000), pay(bank, shop, 1000))

    batch, amounts, balances = zip(*(line for step in script for line in step), strict=True)
    retries = await post(server, *batch)
    assert all(result.replayed for result in retries)
    assert [*map(summarize, retries)] == [*zip(amounts, balances, strict=True)]
    assert await post_packed(server, *batch) == [*amounts]
    assert await post_packed(server, rest) == [18]
    assert await post_packed(server, batch[0], first) == []
    for groups in ([], [result.group for result in retries]):
        request = api.GetTransferBalancesRequest(ids=[sent.id for sent in batch], groups=groups)
        response = await server.posting.GetTransferBalances(request, timeout=CALL_S)
        assert [*map(decode, response.balances)] == [*balances]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", ["node", "two groups"])
async def test_releases_in_any_order_report_amounts_beyond_64_bits(servers: Servers, layout: str) -> None:
    server, bank, _, shop = await servers.accounts(layout)
    holds = [pay(bank, shop, amount, kind=transfers.TRANSFER_KIND_RESERVE) for amount in (1 << 64, 7, 3 << 64)]
    keep_rest = [transfers.TRANSFER_FLAG_KEEP_REST]
    await server.post(*holds, follow(holds[0], transfers.TRANSFER_KIND_COMMIT, 1, flags=keep_rest))
    releases = [follow(hold, transfers.TRANSFER_KIND_RELEASE, 0) for hold in reversed(holds)]
    assert await post_packed(server, *releases) == [3 << 64, 7, (1 << 64) - 1]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", ["one group", "two groups", "split"])
async def test_concurrent_payments_each_return_the_balance_right_after_their_own_posting(
    servers: Servers, layout: str
) -> None:
    server, bank, payer, shop = await servers.accounts(layout)
    await post(server, pay(bank, payer, 100))
    payments = [pay((bank, payer)[index % 2], shop, 1) for index in range(24)]
    results = await asyncio.gather(*(post(server, payment) for payment in payments))
    assert sorted(signed(result.balances.credit_balance) for (result,) in results) == [*range(1, 25)]
    assert [*map(summarize, await post(server, *payments))] == [summarize(result) for (result,) in results]


@pytest.mark.parametrize("layout", ["one group", "split"])
async def test_the_python_client_reports_amounts_and_balances_for_batches_and_concurrent_posts(
    servers: Servers, layout: str
) -> None:
    server, bank, payer, shop = await servers.accounts(layout)
    sweep = postingengine.Flag.BALANCING_DEBIT
    batch = [
        postingengine.Transfer(bank, payer, 50, 1),
        postingengine.Transfer(payer, shop, 51, 1),
        postingengine.Transfer(payer, shop, 20, 1, kind=postingengine.Kind.RESERVE),
    ]
    async with postingengine.AsyncClient(server.address, timeout_s=CALL_S) as client:
        results = (await client.post_batch([*batch, batch[2].commit()], balances=True)).results()
        expected = [(50, -50, 50), (0, None, None), (20, 50, 0), (20, 30, 20)]
        assert [(result.moved, result.debit_balance, result.credit_balance) for result in results] == expected
        sweeps = await asyncio.gather(*(client.post(payer, shop, 8, ledger=1, flags=sweep) for _ in range(6)))
        assert sorted(result.moved or 0 for result in sweeps) == [0, 0, 6, 8, 8, 8]
        ids = [results[3].id, results[1].id, identity(next(NUMBERS))]
        assert await client.transfer_balances(ids) == [(30, 20), None, None]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", ["one group", "two groups"])
@pytest.mark.parametrize("flags", [[], [transfers.TRANSFER_FLAG_BALANCING_DEBIT]], ids=["stated", "balancing"])
async def test_calls_coalesced_by_the_router_each_return_their_own_moved_amount(
    servers: Servers, layout: str, flags: list[int]
) -> None:
    server, bank, payer, shop = await servers.accounts(layout)
    await post(server, pay(bank, payer, 50))
    results = await asyncio.gather(*(server.post(pay(payer, shop, 7, flags=flags)) for _ in range(16)))
    expected = [7] * 7 + [1 if flags else 0] + [0] * 8
    assert sorted((summarize(result)[0] or 0 for (result,) in results), reverse=True) == expected
    assert all(result.HasField("moved") and not result.HasField("balances") for (result,) in results)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("layout", ["node", "two groups"])
@pytest.mark.parametrize("error", [CallFailed(unavailable(Reason.MOMENT_UNKNOWN, "test")), None], ids=["fault", "hang"])
async def test_post_still_returns_its_outcome_if_reading_the_resulting_balances_fails(
    servers: Servers, layout: str, error: CallFailed | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, bank, _, shop = await servers.accounts(layout)
    hold = pay(bank, shop, 9, kind=transfers.TRANSFER_KIND_RESERVE)
    batch = [pay(bank, shop, 5), follow(hold, transfers.TRANSFER_KIND_RELEASE, 0)]
    await server.post(hold, *batch)

    async def fail(*_: object, **__: object) -> None:
        await asyncio.sleep(0 if error else CALL_S)
        raise error or AssertionError

    with monkeypatch.context() as patch:
        patch.setattr(StatementReader, "catch_up", fail)
        patch.setattr(transfer_reads, "_read_chunks", fail)
        patch.setattr(transfer_reads, "run_shared_job", fail)
        patch.setattr(moved_amounts, "_copy_local_amounts", fail)
        request = api.PostTransfersRequest(transfers=batch, with_balances=True)
        payment, release = (await server.posting.PostTransfers(request, timeout=fake_timeout(patch, 1.5))).results
    assert (payment.outcome, release.outcome) == (OUTCOME_POSTED, OUTCOME_POSTED)
    assert [summarize(result)[0] for result in (payment, release)] == [5, None]
    assert all(isinstance(decode(result.balances), str) for result in (payment, release))
    assert [*map(summarize, await post(server, *batch))] == [(5, (-5, 5)), (9, (-5, 5))]


async def test_node_in_a_sharded_cluster_accepts_posts_but_requires_a_router_for_balances_and_totals(
    servers: Servers,
) -> None:
    router, bank, _, shop = await servers.accounts("split")
    address = servers.two.config.groups[1].replicas[0].grpc
    async with channel_to(address) as channel:
        node = Node(address, channel)
        (result,) = await post(node, payment := pay(bank, shop, 2))
        assert (result.outcome, summarize(result)) == (OUTCOME_POSTED, (2, Reason.ROUTER_REQUIRED))
        assert await reason_of(node.posting.GetTotals(GetTotalsRequest())) == Reason.ROUTER_REQUIRED
    assert summarize((await post(router, payment))[0]) == (2, (-2, 2))


@pytest.mark.parametrize("layout", ["node", "one group", "two groups"])
async def test_invalid_requests_for_post_transfer_balances_are_rejected_and_post_nothing(
    servers: Servers, layout: str
) -> None:
    server, bank, _, shop = await servers.accounts(layout)
    payment = pay(bank, shop, 1)
    for form in ({"transfers": [payment] * 1001}, {"packed": transfers_to_rows([payment], Texts())[0].tobytes()}):
        call = server.posting.PostTransfers(api.PostTransfersRequest(with_balances=True, **form))
        assert await reason_of(call) == Reason.REQUEST_INVALID
    read = server.posting.GetTransferBalances
    (unknown,) = (await read(api.GetTransferBalancesRequest(ids=[payment.id], groups=[0]))).balances
    assert decode(unknown) == Reason.TRANSFER_NOT_FOUND
    for ids, groups, reason in (
        ([], [], Reason.BATCH_EMPTY),
        ([identity(1)] * 1001, [], Reason.BATCH_TOO_LARGE),
        ([identity(1)], [0, 0], Reason.REQUEST_INVALID),
        ([b"short"], [0], Reason.ID_LENGTH_INVALID),
    ):
        assert await reason_of(read(api.GetTransferBalancesRequest(ids=ids, groups=groups))) == reason


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", ["node", "one group", "split"])
async def test_totals_report_debits_and_credits_for_a_period_and_reject_invalid_requests(
    servers: Servers, layout: str
) -> None:
    code = 100 + LAYOUTS.index(layout)
    server, bank, payer, shop = await servers.accounts(layout, code=code)
    (first,), (second,) = await server.post(pay(bank, payer, 1 << 100)), await server.post(pay(payer, shop, 30))
    await server.post(pay(bank, shop, 4))

    async def read(**fields: Any) -> Any:
        return await server.posting.GetTotals(GetTotalsRequest(codes=[code], **fields), timeout=CALL_S)

    now = await read()
    (total,) = now.ledgers
    assert (total.ledger.code, total.accounts, total.balance, len(now.accounts)) == ("EUR", 3, "0", 0)
    assert (total.debit_balance, total.credit_balance) == (str((1 << 100) + 4),) * 2
    period = await read(from_time=first.timestamp + 1, time=second.timestamp, with_accounts=True)
    assert period.time == second.timestamp
    assert {line.id: (int(line.opening), line.debits, line.credits) for line in period.accounts} == {
        bank: (-1 << 100, "0", "0"),
        payer: (1 << 100, "30", "0"),
        shop: (0, "0", "30"),
    }
    assert await reason_of(read(accounts_max=2)) == Reason.TOO_MANY_ACCOUNTS
    assert await reason_of(read(from_time=2, time=1)) == Reason.REQUEST_INVALID
    assert await reason_of(read(basis=7)) == Reason.VALUE_OUT_OF_RANGE


async def test_concurrent_post_transfer_balance_lookups_on_one_group_are_served_in_a_batch(servers, monkeypatch):
    server, bank, _, shop = await servers.accounts("node")
    batch = [pay(bank, shop, 5), pay(bank, shop, 9, kind=transfers.TRANSFER_KIND_RESERVE), pay(shop, bank, 2)]
    await server.post(*batch)
    monkeypatch.setattr(PostingServicer, "_read", None)
    requests = (api.GetTransferBalancesRequest(ids=[transfer.id]) for transfer in batch)
    responses = await asyncio.gather(
        *(server.posting.GetTransferBalances(request, timeout=CALL_S) for request in requests)
    )
    assert [decode(response.balances[0]) for response in responses] == [(-5, 5), (-5, 5), (3, -3)]
