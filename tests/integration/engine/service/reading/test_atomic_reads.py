"""Tests that reads see a cross-group transfer either on both sides or on neither side."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest

from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.formats.records import Kind
from engine.rpc.faults import fault_from_rpc_error
from engine.rpc.groups.group_client import FROM_SERVER
from engine.service.cross_group.recovery.worker import RecoveryWorker
from engine.service.reading import snapshot_reads
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, TransferEvent
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetBalanceAtRequest, ListEntriesRequest
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Basis, Consistency
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import identity, running_node, transfer
from tests.support.deadlines import fake_timeout
from tests.support.service.atomic_reads import decide, told
from tests.support.service.peer_groups import NEVER_MS, Groups, running, signed, two_groups

STALE = Consistency(stale=Consistency.Stale())
S = 1_000_000_000
CALL_S = 30


async def lines(groups: Groups, group: int, account: bytes, **fields: Any) -> list[tuple[int, int]]:
    """Time and running balance of each line of a statement."""
    request = ListEntriesRequest(account=account, **fields)
    page = await groups.nodes[group].posting.ListEntries(request, timeout=CALL_S)
    return [(line.timestamp, signed(line.running_balance)) for line in page.entries]


async def balance_at(groups: Groups, group: int, account: bytes, moment: int, **fields: Any) -> int:
    request = GetBalanceAtRequest(account=account, time=moment, **fields)
    answer = await groups.nodes[group].posting.GetBalanceAt(request, timeout=CALL_S)
    return signed(answer.balance.balance)


@pytest.mark.long
@pytest.mark.parametrize("basis", [Basis.BASIS_BOOKED, Basis.BASIS_VALUE])
async def test_decided_transfer_is_visible_on_both_sides_before_the_commit_is_sent(tmp_path: Path, basis: int) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        for number in range(3):
            chain = groups.chain(number)
            await groups.reserve(chain)
            decided = await decide(groups, chain)
            if number == 0:
                assert await groups.balance(0, groups.debit) == (-5, 0)
            if number == 1:
                assert (await lines(groups, 0, groups.debit, basis=basis))[-1] == (decided, -10)
            both = [await balance_at(groups, 0, groups.debit, decided, basis=basis)]
            both += [await balance_at(groups, 1, groups.credit, decided, basis=basis)]
            assert both == [-5 * number - 5, 5 * number + 5]
            assert await groups.are(chain, State.COMMITTED, State.POSTED)
        assert await lines(groups, 0, groups.debit) == [
            (at, -balance) for at, balance in await lines(groups, 1, groups.credit)
        ]


@pytest.fixture
def nobody_drives(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is waited for is left to whoever began it."""
    monkeypatch.setattr(RecoveryWorker, "drive_now", lambda *_: None)


@pytest.mark.usefixtures("nobody_drives")
async def test_read_waits_for_in_flight_transfers_at_most_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_snapshot_waiting, read_accounts = asyncio.Event(), snapshot_reads.read_accounts

    def read_and_report(replica, *arguments):
        replica.transaction_waiter.on_next_wait[is_snapshot_waiting.set] = None
        return read_accounts(replica, *arguments)

    monkeypatch.setattr(snapshot_reads, "read_accounts", read_and_report)
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        first, second, third = map(groups.chain, (1, 2, 3))
        await groups.reserve(first)
        reads = [
            asyncio.create_task(groups.balance(0, groups.debit)),
            asyncio.create_task(balance_at(groups, 0, groups.debit, time.time_ns() + 3600 * S)),
        ]
        await asyncio.sleep(0.3)
        assert not any(read.done() for read in reads)
        assert await stale_balance(groups) == (0, 0)
        await groups.reserve(second)
        decided = await decide(groups, first)
        await groups.send(0, StepCommand(Step.COMMIT, 0, first, (5,)), record=told(first, decided))
        await is_snapshot_waiting.wait()  # The second transfer may have been decided before the first one.
        assert not reads[0].done()
        await groups.reserve(third)
        await groups.send(0, StepCommand(Step.RELEASE, 0, second))
        assert await reads[0] == (-5, 0)
        assert not reads[1].done() or reads[1].result() == -5
        await groups.send(0, StepCommand(Step.RELEASE, 0, third))
        assert await reads[1] == -5


async def life(groups: Groups, number: int) -> TransferEvent:
    """What group 0 alone did for a transfer."""
    request = GetTransferHistoryRequest(id=identity(number))
    (event,) = (
        await groups.nodes[0].posting.GetTransferHistory(request, timeout=CALL_S, metadata=[FROM_SERVER])
    ).events
    return event


@pytest.mark.long
async def test_history_balances_include_earlier_decided_cross_group_transfers(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        neighbour = accounts_of(groups.config, 0, 2)[1]
        await groups.nodes[0].make_accounts(neighbour)
        chain = groups.chain(1)
        await groups.reserve(chain)
        await decide(groups, chain)  # and nobody has told group 0
        await groups.nodes[0].post(transfer(9, groups.debit, neighbour, 7))
        told = await life(groups, 9)
        assert (signed(told.debit_balance), signed(told.credit_balance)) == (-12, 7)


@pytest.mark.long
@pytest.mark.usefixtures("nobody_drives")
async def test_history_omits_balances_that_depend_on_an_undecided_transfer(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        neighbour = accounts_of(groups.config, 0, 2)[1]
        await groups.nodes[0].make_accounts(neighbour)
        await groups.nodes[0].post(transfer(8, groups.debit, neighbour, 1))
        chain = groups.chain(1)
        await groups.reserve(chain)
        await groups.nodes[0].post(transfer(9, groups.debit, neighbour, 7))
        assert signed((await life(groups, 8)).debit_balance) == -1
        assert not (await life(groups, 9)).HasField("debit_balance")
        decided = await decide(groups, chain)
        await groups.send(0, StepCommand(Step.COMMIT, 0, chain, (5,)), record=told(chain, decided))
        assert (await life(groups, 9)).HasField("debit_balance")


@pytest.mark.long
async def test_reserved_balance_includes_reservations_but_not_in_flight_payments(tmp_path: Path) -> None:
    held = (1 << 64) - 3
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        neighbour = accounts_of(groups.config, 0, 2)[1]
        await groups.nodes[0].make_accounts(neighbour)
        reserve = transfer(9, groups.debit, neighbour, held, kind=TransferKind.TRANSFER_KIND_RESERVE)
        await groups.nodes[0].post(reserve)
        await groups.reserve(groups.chain(1))
        assert await stale_balance(groups) == (0, held)


@pytest.mark.long
async def test_stale_read_lists_in_flight_debits_separately_and_as_unavailable(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        neighbour = accounts_of(groups.config, 0, 2)[1]
        await groups.nodes[0].make_accounts(neighbour)
        reserve = transfer(9, groups.debit, neighbour, 2, kind=TransferKind.TRANSFER_KIND_RESERVE)
        await groups.nodes[0].post(reserve)
        await groups.reserve(groups.chain(1))
        request = GetAccountsRequest(ids=[groups.debit, neighbour], consistency=STALE)
        payer, other = (await groups.nodes[0].posting.GetAccounts(request, timeout=CALL_S)).accounts
        balances = payer.state.balances
        assert (balances.debits_reserved.low, balances.debits_under_way.low, signed(balances.available)) == (2, 5, -7)
        assert other.state.balances.HasField("debits_under_way")
        assert not other.state.balances.debits_under_way.low
        request = GetAccountsRequest(ids=[neighbour])
        (fresh,) = (await groups.nodes[0].posting.GetAccounts(request, timeout=CALL_S)).accounts
        assert not fresh.state.balances.HasField("debits_under_way")


async def stale_balance(groups: Groups) -> tuple[int, int]:
    request = GetAccountsRequest(ids=[groups.debit], consistency=STALE)
    answer = await groups.nodes[0].posting.GetAccounts(request, timeout=CALL_S)
    balances = answer.accounts[0].state.balances
    return signed(balances.balance), signed(balances.debits_reserved)


@pytest.mark.long
@pytest.mark.usefixtures("nobody_drives")
async def test_blocked_read_times_out_naming_the_group_while_stale_reads_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        await groups.nodes[0].post(transfer(9, groups.debit, accounts_of(groups.config, 0, 2)[1], 0))
        before = time.time_ns()
        await groups.reserve(groups.chain(1))
        posting, timeout_s = groups.nodes[0].posting, fake_timeout(monkeypatch, 1)
        for call in (
            lambda: posting.GetAccounts(GetAccountsRequest(ids=[groups.debit]), timeout=timeout_s),
            lambda: posting.ListEntries(ListEntriesRequest(account=groups.debit), timeout=timeout_s),
            lambda: posting.GetBalanceAt(
                GetBalanceAtRequest(account=groups.debit, time=time.time_ns()), timeout=timeout_s
            ),
        ):
            assert "group 1 has not reported its outcome" in await failure(call)
        assert await balance_at(groups, 0, groups.debit, before - S) == 0, "that moment is final"
        assert await balance_at(groups, 0, groups.debit, time.time_ns(), consistency=STALE) == 0
        assert await lines(groups, 0, groups.debit, consistency=STALE) == []


async def failure(call: Callable[[], Any]) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call()
    fault = fault_from_rpc_error(raised.value)
    assert fault is not None
    return fault.message


@pytest.mark.long
async def test_group_books_no_transfer_earlier_than_the_timestamp_of_a_read_it_has_served(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        config = two_groups(tmp_path, courier_grace_ms=NEVER_MS)
        ahead = running_node(config, group=1, clock_ns=lambda: time.time_ns() + 3 * S)
        nodes = [await stack.enter_async_context(one) for one in (running_node(config), ahead)]
        groups = Groups(config, nodes)
        await groups.open_accounts()
        chain = groups.chain(1)
        await groups.reserve(chain)
        decided = await decide(groups, chain)
        mine, others = accounts_of(groups.config, 0, 3)[1:]
        await groups.nodes[0].make_accounts(mine, others)
        assert decided > time.time_ns()
        assert await balance_at(groups, 0, mine, decided) == 0
        (result,) = await groups.nodes[0].post(transfer(5, mine, others, 7))
        assert result.timestamp > decided
        assert await balance_at(groups, 0, mine, decided) == 0
        for client in groups.clients:
            await client.close()


@pytest.mark.long
async def test_read_at_a_future_time_does_not_advance_expiries_or_booking_times(tmp_path: Path) -> None:
    async with running(tmp_path) as groups:
        mine, others = accounts_of(groups.config, 0, 3)[1:]
        await groups.nodes[0].make_accounts(mine, others)
        hold = transfer(8, mine, others, 7, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=CALL_S)
        await groups.nodes[0].post(hold)
        reading = asyncio.create_task(balance_at(groups, 0, mine, time.time_ns() + 2 * S))
        await asyncio.sleep(0.2)
        assert not reading.done(), "it waits for that moment"
        (result,) = await groups.nodes[0].post(transfer(9, mine, others, 5))
        assert result.timestamp < time.time_ns()
        assert await reading == -5, "and has all that came until then"


@pytest.mark.long
async def test_cross_group_reservation_is_gone_from_both_balances_at_its_deadline(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        hold = groups.chain(1, Kind.RESERVE, timeout_s=1)
        await groups.reserve(hold)
        (logged,) = await groups.send(1, StepCommand(Step.DECIDE, 1, hold, (5,)))
        assert logged is not None
        record = build_steps([StepCommand(Step.HOLD, 0, hold, (5,))], [logged.timestamp_ns])
        await groups.send(0, StepCommand(Step.HOLD, 0, hold, (5,)), record=record)
        assert await groups.balance(0, groups.debit) == (0, 5)
        await asyncio.sleep((logged.timestamp_ns + S - time.time_ns()) / S)
        assert [await groups.balance(0, groups.debit), await groups.balance(1, groups.credit)] == [(0, 0), (0, 0)]
