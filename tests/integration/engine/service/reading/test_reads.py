import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import UUID

import grpc
import pytest

from engine.core.outcomes import Outcome
from engine.reading.large_responses import MESSAGES_PER_YIELD
from engine.rpc.faults import fault_from_rpc_error, fault_from_status
from engine.service.reading import accounts as account_reads
from engine.service.reading import transfers as transfer_reads
from engine.storage.views.indexer import ViewsIndexer
from engine.storage.views.views import Views
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import Account, AccountFlag, AccountUpdate
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.transfer_pb2 import ChainState, ReservationState, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Consistency, GroupLogIndex, Uint128
from tests.support.clusters.running_node import WAIT_S_MAX, Node, cluster, identity, running_node, transfer

ALICE, BOB = identity(0xA11CE), identity(0xB0B)
REFERENCE = b"customer-0000042"
STALE = Consistency(stale=Consistency.Stale())


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with running_node(cluster(tmp_path)) as running:
        await running.make_accounts(ALICE, code=7, reference=REFERENCE)
        await running.make_accounts(BOB, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
        yield running


def joined(number: Any) -> int:
    return int(number.low) | int(number.high) << 64


def signed(number: Any) -> int:
    value = joined(number)
    return value - (1 << 128) if value >> 127 else value


async def failed(call: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call
    fault = fault_from_rpc_error(error.value)
    assert fault is not None
    return error.value.code(), fault.reason


async def test_get_accounts_returns_the_full_state_and_read_point(node: Node) -> None:
    await node.post(
        transfer(1, ALICE, BOB, 30),
        transfer(2, BOB, ALICE, 10, kind=TransferKind.TRANSFER_KIND_RESERVE),
    )
    response = await node.posting.GetAccounts(
        posting.GetAccountsRequest(ids=[ALICE, BOB, identity(404)]), timeout=WAIT_S_MAX
    )
    alice, bob, nobody = response.accounts
    assert (alice.state.account.code, alice.state.account.reference) == (7, REFERENCE)
    assert signed(alice.state.balances.balance) == -30
    assert (joined(bob.state.balances.debits_reserved), signed(bob.state.balances.available)) == (10, 20)
    assert list(bob.state.account.flags) == [AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS]
    assert bob.state.version == 1
    assert fault_from_status(nobody.fault).reason == "ACCOUNT_NOT_FOUND"  # type: ignore[union-attr]
    assert alice.read_at.log_index > 0
    assert not alice.read_at.HasField("stale_ms")


@pytest.mark.long
async def test_stale_account_read_reports_its_staleness(node: Node) -> None:
    request = posting.GetAccountsRequest(ids=[ALICE], consistency=STALE)
    (alice,) = (await node.posting.GetAccounts(request, timeout=WAIT_S_MAX)).accounts
    assert alice.read_at.HasField("stale_ms")
    # A log without peers knows all that is committed.
    assert alice.read_at.stale_ms < 5000


@pytest.mark.long
async def test_stale_list_reports_the_lag_of_the_read_models(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = posting.ListEntriesRequest(account=ALICE)
    assert not (await node.posting.ListEntries(asked, timeout=WAIT_S_MAX)).read_at.HasField("stale_ms")
    monkeypatch.setattr(ViewsIndexer, "_index_next_blocks", lambda _: False)  # the read models stay behind
    monkeypatch.setattr(Views, "catch_up", lambda *_, **__: False)
    await node.post(transfer(1, ALICE, BOB))
    await asyncio.sleep(0.2)
    asked.consistency.CopyFrom(STALE)
    entries = await node.posting.ListEntries(asked, timeout=WAIT_S_MAX)
    balance = await node.posting.GetBalanceAt(
        posting.GetBalanceAtRequest(account=ALICE, time=time.time_ns(), consistency=STALE), timeout=WAIT_S_MAX
    )
    transfers = await node.posting.ListTransfers(
        ListTransfersRequest(account=ALICE, consistency=STALE), timeout=WAIT_S_MAX
    )
    assert not entries.entries and not transfers.transfers
    assert min(one.stale_ms for one in (entries.read_at, balance.read_at, *transfers.read_at)) >= 200


async def test_versioned_account_update_takes_effect_and_is_replayed_on_retry(node: Node) -> None:
    update = AccountUpdate(id=identity(50), account=ALICE, ledger=1, expected_version=1, frozen=True)
    request = posting.UpdateAccountsRequest(updates=[update])
    (first,) = (await node.posting.UpdateAccounts(request, timeout=WAIT_S_MAX)).results
    (again,) = (await node.posting.UpdateAccounts(request, timeout=WAIT_S_MAX)).results
    assert (first.outcome, again.outcome, again.replayed) == (*[Outcome.ACCOUNT_UPDATED] * 2, True)
    (refused,) = await node.post(transfer(1, ALICE, BOB))
    assert refused.outcome == Outcome.DEBIT_ACCOUNT_FROZEN


@pytest.mark.long
async def test_get_transfers_returns_chain_and_reservation_details(node: Node) -> None:
    linked = [TransferFlag.TRANSFER_FLAG_LINKED]
    await node.post(
        transfer(1, ALICE, BOB, 30, flags=linked),
        transfer(2, ALICE, BOB, 5),
        transfer(3, BOB, ALICE, 99, reference=REFERENCE),
        transfer(4, ALICE, BOB, 8, kind=TransferKind.TRANSFER_KIND_RESERVE),
        transfer(5, ALICE, BOB, (1 << 128) - 1, kind=TransferKind.TRANSFER_KIND_COMMIT, followed=identity(4)),
        transfer(6, ALICE, BOB, 3, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=identity(2)),
    )
    ids = [identity(number) for number in (1, 2, 3, 4, 5, 6, 404)]
    response = await node.posting.GetTransfers(posting.GetTransfersRequest(ids=ids), timeout=WAIT_S_MAX)
    first, second, refused, held, commit, _, missing = response.transfers
    assert first.stored.chain_state == second.stored.chain_state == ChainState.CHAIN_STATE_POSTED
    assert second.stored.leg == 1
    assert joined(second.stored.reversed) == 3
    assert (refused.stored.outcome, joined(refused.stored.moved)) == (Outcome.INSUFFICIENT_FUNDS, 0)
    assert refused.stored.transfer.reference == REFERENCE
    assert held.stored.reservation_state == ReservationState.RESERVATION_STATE_COMMITTED
    assert joined(commit.stored.transfer.amount) == (1 << 128) - 1
    assert joined(commit.stored.moved) == 8
    assert fault_from_status(missing.fault).reason == "TRANSFER_NOT_FOUND"  # type: ignore[union-attr]


async def test_read_with_a_minimum_log_index_sees_that_write(node: Node) -> None:
    response = await node.posting.PostTransfers(
        posting.PostTransfersRequest(transfers=[transfer(1, ALICE, BOB, 3)]), timeout=WAIT_S_MAX
    )
    at_least = Consistency(at_least=Consistency.AtLeast(log_indexes=response.log_indexes))
    read = await node.posting.GetAccounts(
        posting.GetAccountsRequest(ids=[ALICE], consistency=at_least), timeout=WAIT_S_MAX
    )
    assert signed(read.accounts[0].state.balances.balance) == -3
    assert read.accounts[0].read_at.log_index >= response.log_indexes[0].log_index
    far = Consistency(at_least=Consistency.AtLeast(log_indexes=[GroupLogIndex(group=0, log_index=10_000)]))
    late = node.posting.GetAccounts(posting.GetAccountsRequest(ids=[ALICE], consistency=far), timeout=0.3)
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await late
    assert error.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED


@pytest.mark.long
async def test_statements_page_with_running_balances(node: Node) -> None:
    for number in range(1, 8):
        await node.post(transfer(number, ALICE, BOB, number))
    request = posting.ListEntriesRequest(account=ALICE, page_size=3)
    amounts, balances, token = [], [], ""
    for _ in range(3):
        request.page_token = token
        page = await node.posting.ListEntries(request, timeout=10)
        amounts += [joined(entry.amount) for entry in page.entries]
        balances += [signed(entry.running_balance) for entry in page.entries]
        assert all(entry.counter_account == BOB for entry in page.entries)
        token = page.next_page_token
    assert (amounts, token) == ([1, 2, 3, 4, 5, 6, 7], "")
    assert balances == [-1, -3, -6, -10, -15, -21, -28]


@pytest.mark.long
async def test_statement_read_rejects_a_mismatched_page_token_and_other_invalid_arguments(node: Node) -> None:
    await node.post(*[transfer(number, ALICE, BOB, 1) for number in range(1, 5)])
    page = await node.posting.ListEntries(posting.ListEntriesRequest(account=ALICE, page_size=2), timeout=10)
    other = posting.ListEntriesRequest(account=BOB, page_size=2, page_token=page.next_page_token)
    wrong = (grpc.StatusCode.INVALID_ARGUMENT, "PAGE_TOKEN_INVALID")
    assert await failed(node.posting.ListEntries(other, timeout=WAIT_S_MAX)) == wrong
    garbage = posting.ListEntriesRequest(account=ALICE, page_token="AAAAAAAAAAAAAAAA")
    assert await failed(node.posting.ListEntries(garbage, timeout=WAIT_S_MAX)) == wrong
    below = posting.ListEntriesRequest(account=ALICE, page_size=-1)
    assert (await failed(node.posting.ListEntries(below, timeout=WAIT_S_MAX)))[1] == "VALUE_OUT_OF_RANGE"
    nobody = posting.ListEntriesRequest(account=identity(404))
    assert (await failed(node.posting.ListEntries(nobody, timeout=WAIT_S_MAX)))[1] == "ACCOUNT_NOT_FOUND"
    with pytest.raises(grpc.aio.AioRpcError, match=f"there is no account {UUID(bytes=identity(404))}"):
        await node.posting.ListEntries(nobody, timeout=WAIT_S_MAX)


@pytest.mark.long
async def test_past_balance_uses_booking_time_or_value_date_as_requested(node: Node) -> None:
    day = 86_400_000_000_000
    (first,) = await node.post(transfer(1, ALICE, BOB, 5, effective_at=10 * day))
    await node.post(transfer(2, ALICE, BOB, 7, effective_at=5 * day))
    booked = posting.GetBalanceAtRequest(account=BOB, basis="BASIS_BOOKED", time=first.timestamp)
    assert signed((await node.posting.GetBalanceAt(booked, timeout=WAIT_S_MAX)).balance.balance) == 5
    value = posting.GetBalanceAtRequest(account=BOB, basis="BASIS_VALUE", time=6 * day)
    assert signed((await node.posting.GetBalanceAt(value, timeout=WAIT_S_MAX)).balance.balance) == 7


async def test_open_reservations_are_listed_oldest_first_in_pages(node: Node) -> None:
    kind = TransferKind.TRANSFER_KIND_RESERVE
    await node.post(*[transfer(number, ALICE, BOB, number, kind=kind) for number in range(1, 8)])
    await node.post(transfer(50, ALICE, BOB, 0, kind=TransferKind.TRANSFER_KIND_RELEASE, followed=identity(4)))
    request, found = admin.ListOpenRequest(page_size=4), []
    while True:
        page = await node.admin.ListOpen(request, timeout=WAIT_S_MAX)
        found += [joined(one.remaining) for one in page.reservations]
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token
    assert found == [1, 2, 3, 5, 6, 7]


async def test_audit_returns_a_balanced_trial_balance_per_ledger_and_a_state_hash(node: Node) -> None:
    await node.make_accounts(identity(1), identity(2), ledger=2)
    await node.post(
        transfer(1, ALICE, BOB, (1 << 100) + 5),
        transfer(2, identity(1), identity(2), 9, ledger=2),
        transfer(3, ALICE, BOB, 4, kind=TransferKind.TRANSFER_KIND_RESERVE),
    )
    (group,) = (await node.admin.Audit(admin.AuditRequest(), timeout=WAIT_S_MAX)).groups
    assert group.balanced
    euros, dollars = group.trial_balances
    assert joined(euros.debits_posted) == joined(euros.credits_posted) == (1 << 100) + 5
    assert joined(euros.reservations_remaining) == joined(euros.debits_reserved) == 4
    assert (dollars.ledger, dollars.accounts, joined(dollars.credits_posted)) == (2, 2, 9)
    assert len(group.state_hash) == 32


async def test_cluster_description_reports_the_leader_and_log_indexes(node: Node) -> None:
    await node.post(transfer(1, ALICE, BOB, 1))
    description = await node.admin.DescribeCluster(admin.DescribeClusterRequest(), timeout=WAIT_S_MAX)
    (group,) = description.groups
    (replica,) = group.replicas
    assert (group.leader, group.accounts, [ledger.code for ledger in description.ledgers]) == ("a", 2, ["EUR", "USD"])
    assert replica.applied_index == replica.commit_index == replica.durable_index == replica.last_log_index
    assert (replica.next_position, replica.lag_records) == (4, 0)
    assert not description.differences


async def test_an_id_of_the_wrong_length_fails_the_read(node: Node) -> None:
    wrong = (grpc.StatusCode.INVALID_ARGUMENT, "ID_LENGTH_INVALID")
    assert await failed(node.posting.GetAccounts(posting.GetAccountsRequest(ids=[b"x"]), timeout=WAIT_S_MAX)) == wrong
    assert (
        await failed(node.posting.GetTransfers(posting.GetTransfersRequest(ids=[b"x" * 17]), timeout=WAIT_S_MAX))
        == wrong
    )
    assert await failed(node.posting.ListEntries(posting.ListEntriesRequest(account=b"x"), timeout=WAIT_S_MAX)) == wrong


async def test_reads_show_a_reservation_as_expired_at_its_deadline_without_traffic(tmp_path: Path) -> None:
    ahead_ns = [0]
    config = cluster(tmp_path, tick_ms=60_000)
    async with running_node(config, clock_ns=lambda: time.time_ns() + ahead_ns[0]) as node:
        await node.make_accounts(ALICE, BOB)
        hold = transfer(1, ALICE, BOB, 5, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=600)
        await node.post(hold)
        read, known = posting.GetAccountsRequest(ids=[ALICE]), posting.GetTransfersRequest(ids=[hold.id])
        assert (
            joined(
                (await node.posting.GetAccounts(read, timeout=WAIT_S_MAX)).accounts[0].state.balances.debits_reserved
            )
            == 5
        )
        ahead_ns[0] = 601 * 10**9
        assert not (await node.admin.ListOpen(admin.ListOpenRequest(), timeout=WAIT_S_MAX)).reservations
        assert not joined(
            (await node.posting.GetAccounts(read, timeout=WAIT_S_MAX)).accounts[0].state.balances.debits_reserved
        )
        (answer,) = (await node.posting.GetTransfers(known, timeout=WAIT_S_MAX)).transfers
        assert answer.stored.reservation_state == ReservationState.RESERVATION_STATE_EXPIRED
        assert (joined(answer.stored.moved), joined(answer.stored.given_back)) == (5, 5)


async def test_available_balance_saturates_at_the_int128_maximum_instead_of_overflowing(node: Node) -> None:
    largest = Uint128(low=2**64 - 1, high=2**63 - 1)
    update = AccountUpdate(id=identity(50), account=BOB, ledger=1, expected_version=1, overdraft_limit=largest)
    await node.posting.UpdateAccounts(posting.UpdateAccountsRequest(updates=[update]), timeout=WAIT_S_MAX)
    assert [result.outcome for result in await node.post(transfer(1, ALICE, BOB, 5))] == [Outcome.POSTED]
    read = await node.posting.GetAccounts(posting.GetAccountsRequest(ids=[BOB]), timeout=WAIT_S_MAX)
    assert signed(read.accounts[0].state.balances.available) == 2**127 - 1


async def test_account_update_sets_an_enforced_overdraft_limit(node: Node) -> None:
    update = AccountUpdate(id=identity(50), account=BOB, ledger=1, expected_version=1, overdraft_limit=Uint128(low=100))
    await node.posting.UpdateAccounts(posting.UpdateAccountsRequest(updates=[update]), timeout=WAIT_S_MAX)
    (posted, refused) = await node.post(transfer(1, BOB, ALICE, 100), transfer(2, BOB, ALICE, 1))
    assert [posted.outcome, refused.outcome] == [Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS]
    read = await node.posting.GetAccounts(posting.GetAccountsRequest(ids=[BOB], consistency=STALE), timeout=WAIT_S_MAX)
    assert signed(read.accounts[0].state.balances.available) == 0
    assert read.accounts[0].state.version == 2


async def test_accounts_are_found_by_name_and_system_owned_accounts_are_hidden(node: Node) -> None:
    cash, note = identity(0xCA54), identity(0x407E)
    await node.make_accounts(cash, name="Assets:Cash")
    await node.make_accounts(note, name="seen", kept_by="match")

    async def listed(**search: Any) -> dict[bytes, str]:
        found = await node.posting.ListAccounts(ListAccountsRequest(**search), timeout=WAIT_S_MAX)
        return {one.state.account.id: one.state.account.name for one in found.accounts}

    assert await listed() == {ALICE: "", BOB: "", cash: "Assets:Cash"}
    assert await listed(with_kept=True, name="s*") == {note: "seen"}
    assert await listed(name="Assets:Cash") == await listed(name="Assets:*", ledger=1) == {cash: "Assets:Cash"}
    assert await listed(name="Assets") == await listed(name="Assets:*", codes=[5]) == await listed(name="seen") == {}
    await node.make_accounts(cash, name="another")  # again: it has a name
    await node.make_accounts(ALICE, code=7, reference=REFERENCE, name="alice")  # it had none
    updates = [
        AccountUpdate(id=identity(number), account=cash, ledger=1, expected_version=number, name=name)
        for number, name in ((1, "Assets:Till"), (2, ""), (3, "Till"))
    ]
    for update in (*updates, updates[0]):  # the first one once more, as after a timeout
        (told,) = (
            await node.posting.UpdateAccounts(posting.UpdateAccountsRequest(updates=[update]), timeout=WAIT_S_MAX)
        ).results
        assert told.outcome == Outcome.ACCOUNT_UPDATED
    assert await listed(name="*") == {ALICE: "alice", cash: "Till"}
    for name in ("two\nlines", "\u0958" * 85):  # each of these 85 letters is kept as two
        asked = posting.CreateAccountsRequest(accounts=[Account(id=identity(9), ledger=1, name=name)])
        (refused,) = (await node.posting.CreateAccounts(asked, timeout=WAIT_S_MAX)).results
        assert fault_from_status(refused.fault).field == "name"  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("module", "noun", "encoder", "items_argument"),
    [(account_reads, "Account", "encode_accounts", 2), (transfer_reads, "Transfer", "encode_results", 0)],
)
async def test_a_large_read_lets_other_work_run_while_it_builds_its_response(
    node, monkeypatch, module, noun, encoder, items_argument
):
    encode, built_without_yield, counts = getattr(module, encoder), [], []

    def encode_and_count(*arguments):
        asyncio.get_running_loop().call_soon(built_without_yield.clear)
        built_without_yield.extend(arguments[items_argument])
        counts.append(len(built_without_yield))
        return encode(*arguments)

    await node.post(transfer(1, ALICE, BOB, 30))
    monkeypatch.setattr(module, encoder, encode_and_count)
    request = getattr(posting, f"Get{noun}sRequest")(ids=[ALICE, identity(1)] * 600)
    response = await getattr(node.posting, f"Get{noun}s")(request, timeout=WAIT_S_MAX)
    results = getattr(response, f"{noun.lower()}s")
    assert [result.HasField("fault") for result in results] == [noun == "Transfer", noun == "Account"] * 600
    assert max(counts) == MESSAGES_PER_YIELD
