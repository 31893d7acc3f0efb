"""Tests how the router combines the records of several groups into one consistent read."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from engine.config import LimitsConfig
from engine.core.settings import Settings, SlotRange
from engine.reading.large_responses import MESSAGES_PER_YIELD
from engine.reading.page_tokens import make_token
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason
from postingengine.common.amounts import int128, uint128
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET, Account, AccountAnswer, AccountState, Balances
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
    TransferAnswer,
)
from postingengine.v1.statement_pb2 import Entry, EntrySide, PostedBalance
from postingengine.v1.transfer_pb2 import (
    StoredTransfer,
    Transfer,
)
from postingengine.v1.types_pb2 import Basis, Int128, ReadPoint
from router.directory import Placement
from router.reading.reads import ReadHandlers
from router.split.reads import SplitAccountReader

MISSING = faults.fault_to_status(faults.Fault(faults.NOT_FOUND, Reason.TRANSFER_NOT_FOUND, "no transfer of that id"))
DOWN = faults.unavailable(Reason.GROUP_UNREACHABLE, "group 1 is down")
HOT = [bytes([1] * 16)]
AT_HOME = [AccountAnswer(state=AccountState(account=Account(flags=[ACCOUNT_FLAG_BUCKET])))]


def said(group: int, outcome: int, coordinator: int | None = None, amount: int = 0) -> TransferAnswer:
    """Answer of a group; those of earlier engines name no coordinator."""
    transfer = Transfer(debit_account=b"here", credit_account=b"there", amount=uint128(amount))
    stored = StoredTransfer(transfer=transfer, group=group, outcome=outcome)  # type: ignore[arg-type]
    if coordinator is not None:
        stored.coordinator = coordinator
    return TransferAnswer(stored=stored)


def missing() -> TransferAnswer:
    return TransferAnswer(fault=MISSING)


def placed(*slots: SlotRange) -> Placement:
    return Placement(Settings(cluster_id="0" * 32, hash_seed=1, ledgers=(), slots=slots, placement_epoch=len(slots)))


async def test_transfer_lookup_tolerates_a_group_added_during_the_read() -> None:
    directory = SimpleNamespace(
        placement=placed(SlotRange(0, 0, 2047), SlotRange(1, 2048, 4095)), client=None, replicas=None
    )

    async def ask(*_: object) -> GetTransfersResponse:
        directory.placement = placed(SlotRange(0, 0, 1023), SlotRange(2, 1024, 2047), SlotRange(1, 2048, 4095))
        return GetTransfersResponse(transfers=[missing()])

    reading = ReadHandlers(cast(Any, directory), LimitsConfig(), cast(Any, None))
    found = await reading.read_transfers(GetTransfersRequest(ids=[bytes([1] * 16)]), ask)
    assert list(found.transfers) == [missing()]


async def test_large_transfer_lookup_yields_to_the_event_loop_while_merging_group_responses(monkeypatch):
    merged_without_yield, counts = [], []
    records = [said(0, outcome=1, amount=amount) for amount in range(300)]

    def merge_records(stored_transfers, *_):
        asyncio.get_running_loop().call_soon(merged_without_yield.clear)
        merged_without_yield.append(stored_transfers)
        counts.append(len(merged_without_yield))
        return TransferAnswer(stored=stored_transfers[0]), None

    async def call_group(*_):
        return GetTransfersResponse(transfers=records)

    monkeypatch.setattr("router.reading.transfer_batches.merge_transfer_records", merge_records)
    directory = SimpleNamespace(placement=placed(SlotRange(0, 0, 4095)), client=None, replicas=None)
    response = await ReadHandlers(directory, LimitsConfig(), None).read_transfers(GetTransfersRequest(), call_group)
    assert list(response.transfers) == records
    assert max(counts) == MESSAGES_PER_YIELD


async def test_split_account_read_fails_as_stale_if_its_home_group_changes() -> None:
    async def ask(*_: object) -> GetAccountsResponse:
        return GetAccountsResponse(accounts=[AccountAnswer()])

    moved = cast(Any, SimpleNamespace(home_group=lambda _: 2))
    with pytest.raises(CallFailed) as failed:
        await SplitAccountReader(moved, lambda: [0, 1]).read_accounts(GetAccountsRequest(ids=HOT), AT_HOME, ask, 0.0)
    assert failed.value.fault.reason == Reason.PLACEMENT_STALE


class Paying:
    """Two groups with a bucket each: 100 come into one, and then go out of the other, until it is quiet. They know
    of no moments, as those of an earlier release."""

    def __init__(self) -> None:
        self.asked, self.times = 0, set[int]()

    async def ask(self, rpc: str, group: int, request: Any, *_: object) -> Any:
        """Between any two answers three payments are made, up to 12."""
        if rpc == "GetAccounts":
            return GetAccountsResponse(accounts=[AccountAnswer(read_at=ReadPoint(as_of=1000 + group))])
        if rpc == "ListEntries":
            line = Entry(amount=uint128(5), side=EntrySide.ENTRY_SIDE_CREDIT, timestamp=900)
            return ListEntriesResponse(entries=[line] if group == 0 else [])
        self.times.add(request.time)
        payments = min(3 * self.asked, 12)
        self.asked += 1
        came, went = (100 * ((payments + 1) // 2), 0) if group == 0 else (0, 100 * (payments // 2))
        balance = PostedBalance(credits_posted=uint128(came), debits_posted=uint128(went), balance=int128(came - went))
        return GetBalanceAtResponse(balance=balance, read_at=ReadPoint(as_of=2000 + self.asked))


async def test_future_balance_of_a_split_account_uses_one_time_for_all_groups() -> None:
    groups, home = Paying(), cast(Any, SimpleNamespace(home_group=lambda _: 0))
    asked = GetBalanceAtRequest(account=bytes([1] * 16), time=1 << 62)
    await SplitAccountReader(home, lambda: [0, 1]).balance_at(asked, groups.ask)
    assert groups.times == {1001}, "each group's own now would be another one"


async def test_value_date_balance_of_a_split_account_is_consistent_across_its_groups() -> None:
    groups, home = Paying(), cast(Any, SimpleNamespace(home_group=lambda _: 0))
    asked = GetBalanceAtRequest(account=bytes([1] * 16), basis=Basis.BASIS_VALUE, time=1 << 62)
    found = await SplitAccountReader(home, lambda: [0, 1]).balance_at(asked, groups.ask)
    assert (found.balance.balance, groups.asked) == (Int128(), 8)


async def test_split_account_statement_opens_with_a_consistent_balance() -> None:
    groups, home = Paying(), cast(Any, SimpleNamespace(home_group=lambda _: 0))
    asked = ListEntriesRequest(account=bytes([1] * 16), basis=Basis.BASIS_VALUE, from_time=800)
    (line,) = (await SplitAccountReader(home, lambda: [0, 1]).list_entries(asked, groups.ask)).entries
    assert (line.running_balance, groups.times) == (Int128(low=5), {799})


async def test_current_balance_of_a_split_account_is_consistent_across_its_groups() -> None:
    groups, home = Paying(), cast(Any, SimpleNamespace(home_group=lambda _: 0))

    async def ask(_: str, group: int, *rest: object) -> GetAccountsResponse:
        told = await groups.ask("GetBalanceAt", group, GetBalanceAtRequest())
        had = told.balance
        balances = Balances(debits_posted=had.debits_posted, credits_posted=had.credits_posted)
        return GetAccountsResponse(
            accounts=[AccountAnswer(state=AccountState(balances=balances), read_at=told.read_at)]
        )

    (found,) = await SplitAccountReader(home, lambda: [0, 1]).read_accounts(
        GetAccountsRequest(ids=HOT), AT_HOME, ask, 0.0
    )
    assert (found.state.balances.balance, groups.asked) == (Int128(), 8)


async def test_statement_page_token_from_before_an_account_split_is_rejected() -> None:
    account = bytes([1] * 16)
    request = ListEntriesRequest(account=account, page_token=make_token((account, 0, 0, 0), (b"a place at home",)))
    with pytest.raises(CallFailed) as failed:
        await SplitAccountReader(cast(Any, None), lambda: [0, 1]).list_entries(request, cast(Any, None))
    assert failed.value.fault.reason == Reason.PAGE_TOKEN_INVALID


async def test_oversized_transfer_lookup_is_rejected_before_any_group_is_called() -> None:
    directory = SimpleNamespace(placement=placed(SlotRange(0, 0, 4095)), client=None, replicas=None)
    reading = ReadHandlers(cast(Any, directory), LimitsConfig(), cast(Any, None))
    reading.bind_caller = Mock()  # type: ignore[method-assign]
    with pytest.raises(CallFailed) as failed:
        await reading.get_transfers(GetTransfersRequest(ids=HOT * 8191), cast(Any, None))
    assert failed.value.fault.reason == Reason.BATCH_TOO_LARGE
    reading.bind_caller.return_value.assert_not_called()
