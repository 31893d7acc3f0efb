"""Tests that a transfer's history combines the events from every group that took part in the transfer."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio

from engine.exit_codes import EngineStopped
from engine.rpc.faults import fault_from_rpc_error
from engine.storage.verify.verify import AuditedHead, verify
from postingengine import Client, Event
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse, TransferStep
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.transfer_pb2 import ReservationState, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Uint128
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import cluster as one_group
from tests.support.clusters.running_node import identity, running_node, transfer

pytestmark = pytest.mark.asyncio(loop_scope="module")
WAIT_S = 20.0
RESERVE, COMMIT = TransferKind.TRANSFER_KIND_RESERVE, TransferKind.TRANSFER_KIND_COMMIT
REVERSE = TransferKind.TRANSFER_KIND_REVERSE
KEEP_REST = TransferFlag.TRANSFER_FLAG_KEEP_REST


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Running]:
    async with running(two_groups(tmp_path_factory.mktemp("cluster"))) as made:
        await made.node.make_accounts(*made.accounts(0, 2), *made.accounts(1, 1))
        yield made


async def history(cluster: Running, transfer: bytes, until: int) -> GetTransferHistoryResponse:
    """What is told once so many events are: groups book what another one decided behind the answer."""
    for _ in range(200):
        request = GetTransferHistoryRequest(id=transfer)
        told: GetTransferHistoryResponse = await cluster.node.posting.GetTransferHistory(request, timeout=WAIT_S)
        if len(told.events) >= until and not told.waits_for:
            return told
        await asyncio.sleep(0.02)
    raise AssertionError(f"only {len(told.events)} events were told")


def named(told: GetTransferHistoryResponse) -> list[tuple[int, str, str]]:
    return [(one.group, EventKind.Name(one.kind)[11:], TransferStep.Name(one.step)[14:]) for one in told.events]


def held(value: Any) -> int:
    return int(value.low) - (int(value.high) >> 63 << 64)


async def test_single_group_payment_history_is_one_event_with_caller_and_balances(cluster: Running) -> None:
    *_, alice, shop = cluster.accounts(0, 14)  # No other test changes these balances.
    await cluster.node.make_accounts(alice, shop)
    payment = cluster.pay(alice, shop, 7)
    await cluster.node.posting.PostTransfers(PostTransfersRequest(transfers=[payment], attempt=3), timeout=WAIT_S)
    before = await history(cluster, payment.id, 1)
    await cluster.post(cluster.pay(alice, shop, 100))
    told = await history(cluster, payment.id, 1)
    assert told.events == before.events, "balances are those of then"
    (event,) = told.events
    assert named(told) == [(0, "POST", "JUDGED")]
    assert (event.attempt, event.timestamp, event.position) == (3, told.transfer.timestamp, told.transfer.position)
    assert event.asked_by
    assert 0 < event.asked_at <= event.timestamp
    assert (held(event.debit_balance), held(event.credit_balance)) == (-7, 7)
    assert len(event.block_hash) == 32
    assert event.log_index > 0


async def test_cross_group_reservation_history_covers_reserve_commit_and_reversal(
    cluster: Running,
) -> None:
    (*_, alice, shop), (*_, bob) = cluster.accounts(0, 12), cluster.accounts(1, 11)  # no other test has these
    await cluster.node.make_accounts(alice, shop, bob)
    assert await cluster.post(cluster.pay(alice, shop, 107)) == [1]
    hold = cluster.pay(alice, bob, 50, kind=RESERVE)
    commit = cluster.pay(alice, bob, 30, kind=COMMIT, followed=hold.id)
    reversal = cluster.pay(alice, bob, 10, kind=REVERSE, followed=commit.id)
    assert [await cluster.post(one) for one in (hold, commit, reversal)] == [[1]] * 3
    told = await history(cluster, hold.id, 9)
    assert told.transfer.reservation_state == ReservationState.RESERVATION_STATE_COMMITTED
    assert sorted({one.transfer_id for one in told.events}) == [hold.id, commit.id, reversal.id]
    assert named(told) == [
        *((0, "RESERVE", "RESERVED"), (1, "RESERVE", "DECIDED"), (0, "RESERVE", "HELD")),
        *((0, "COMMIT", "RESERVED"), (1, "COMMIT", "DECIDED"), (0, "COMMIT", "COMMITTED")),
        *((0, "REVERSE", "RESERVED"), (1, "REVERSE", "DECIDED"), (0, "REVERSE", "COMMITTED")),
    ]
    decided, booked = told.events[4], told.events[5]
    assert not decided.HasField("debit_balance")
    assert held(booked.debit_balance) + held(decided.credit_balance) == -107, "as what alice paid before"
    whole = await history(cluster, commit.id, 6)
    assert {one.transfer_id for one in whole.events} == {commit.id, reversal.id}


async def test_release_event_shows_the_remaining_amount_of_its_reservation(cluster: Running) -> None:
    (alice, shop), (bob,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
    for credit, steps in ((shop, 1), (bob, 3)):
        hold = cluster.pay(alice, credit, 50, kind=RESERVE)
        part = cluster.pay(alice, credit, 20, kind=COMMIT, followed=hold.id, flags=[KEEP_REST])
        rest = cluster.pay(alice, credit, 0, kind=TransferKind.TRANSFER_KIND_RELEASE, followed=hold.id)
        assert [await cluster.post(one) for one in (hold, part, rest)] == [[1]] * 3
        for asked, events in ((hold.id, 3 * steps), (rest.id, steps)):
            told = await history(cluster, asked, events)
            freed = [one.amount.low for one in told.events if one.transfer_id == rest.id and one.outcome]
            assert freed and set(freed) == {30}, named(told)
        with Client(cluster.node.address) as client:
            event = await asyncio.to_thread(_event, client, rest.id)
        assert (event.amount, event.kind.name) == (30, "RELEASE")


def _event(client: Client, transfer: bytes) -> Event:
    return next(one for one in client.events(0) if one.id == transfer)


@pytest.mark.long
async def test_history_shows_a_reservations_expiry_in_both_groups(cluster: Running) -> None:
    (alice, _), (bob,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
    hold = cluster.pay(alice, bob, 50, kind=RESERVE, timeout_s=1)
    assert await cluster.post(hold) == [1]
    told = await history(cluster, hold.id, 5)
    assert [one for one in named(told) if one[1] == "EXPIRE"] == [(1, "EXPIRE", "EXPIRED"), (0, "EXPIRE", "EXPIRED")]
    assert [one.amount for one in told.events if one.kind == EventKind.EVENT_KIND_EXPIRE] == [Uint128(low=50)] * 2


@pytest.mark.long
async def test_history_lists_retries_with_caller_and_time(cluster: Running) -> None:
    (alice, shop), (bob,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
    for credit, moved in ((shop, 0), (bob, 1)):  # one within a group, and one between two
        payment = cluster.pay(alice, credit, 3)
        for attempt in (1, 2, 1):
            request = PostTransfersRequest(transfers=[payment], attempt=attempt)
            answer = await cluster.node.posting.PostTransfers(request, timeout=WAIT_S)
            assert [one.outcome for one in answer.results] == [1]
        await history(cluster, payment.id, 1 + 2 * moved)
        request = GetTransferHistoryRequest(id=payment.id, with_repeats=True)
        told = await cluster.node.posting.GetTransferHistory(request, timeout=WAIT_S)
        again = [one for one in told.events if one.step == TransferStep.TRANSFER_STEP_REPEATED]
        of_payer = [one for one in again if one.group == 0]
        assert len(of_payer) == 2 or (moved and len(of_payer) == 1), "between groups, two may come in one record"
        assert len(again) - len(of_payer) <= 2 * moved, "the payee's is asked until the payer's has booked"
        assert {one.transfer_id for one in again} == {payment.id}
        assert all(one.timestamp > told.events[0].timestamp and one.amount == Uint128(low=3) for one in again)
        logged = [one for one in again if one.log_index]
        assert logged and all(one.asked_by and len(one.block_hash) == 32 for one in logged)
        shown = await cluster.command("transfer", payment.id.hex())
        assert re.search(r"caller +ipv\S+, first at 20\S+Z", shown), shown
        assert shown.count(" repeated ") == len(again)
        proof = f"verify --head {again[-1].log_index}:{again[-1].block_hash.hex()}"
        assert again[-1].log_index == 0 or proof in shown, "the newest block vouches for those before it"
        unasked = await history(cluster, payment.id, 1 + 2 * moved)
        assert "REPEATED" not in [step for _, _, step in named(unasked)], "an older caller does not know it"


@pytest.mark.long
async def test_history_does_not_list_the_capture_of_a_linked_reservation_as_a_retry_of_its_chain(
    cluster: Running,
) -> None:
    """The router first assumes that the leg is unlinked, and a group corrects it by returning the stored chain."""
    (alice, shop), (bob,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
    holds = [
        cluster.pay(alice, bob, 5, kind=RESERVE, flags=[TransferFlag.TRANSFER_FLAG_LINKED]),
        cluster.pay(bob, shop, 7, kind=RESERVE),
    ]
    assert await cluster.post(*holds) == [1, 1]
    for hold in holds:
        commit = cluster.pay(hold.debit_account, hold.credit_account, 2, kind=COMMIT, followed=hold.id)
        assert await cluster.post(commit) == [1]
    for hold in holds:
        await history(cluster, hold.id, 6)
        request = GetTransferHistoryRequest(id=hold.id, with_repeats=True)
        response = await cluster.node.posting.GetTransferHistory(request, timeout=WAIT_S)
        assert "REPEATED" not in [step for _, _, step in named(response)]


@pytest.mark.long
async def test_replica_lists_a_retry_after_an_earlier_reversal(tmp_path: Path) -> None:
    alice, bob = identity(1), identity(2)
    async with running_node(one_group(tmp_path)) as node:
        await node.make_accounts(alice, bob)
        payment, reversal = transfer(10, alice, bob, 5), transfer(11, alice, bob, 5)
        reversal.kind, reversal.followed = TransferKind.TRANSFER_KIND_REVERSE, payment.id
        for sent in (payment, reversal, payment):
            await node.post(sent)
        history = await node.posting.GetTransferHistory(GetTransferHistoryRequest(id=payment.id, with_repeats=True))
    assert [event.transfer_id for event in history.events] == [payment.id, reversal.id, payment.id]


@pytest.mark.long
async def test_history_block_hash_can_be_verified_offline_against_the_journal(tmp_path: Path) -> None:
    alice, bob = identity(1), identity(2)
    async with running_node(one_group(tmp_path)) as node:
        await node.make_accounts(alice, bob)
        for number in (10, 11):
            await node.post(transfer(number, alice, bob, number))
        request = GetTransferHistoryRequest(id=identity(10))
        told = await node.posting.GetTransferHistory(request, timeout=WAIT_S)
    (event,) = told.events
    verify(tmp_path / "data", audited_head=AuditedHead(event.log_index, event.block_hash))
    with pytest.raises(EngineStopped, match=f"log index {event.log_index}"):
        verify(tmp_path / "data", audited_head=AuditedHead(event.log_index, bytes(32)))


async def test_history_request_fails_for_an_unknown_or_malformed_id(cluster: Running) -> None:
    for unknown, reason in ((identity(987654321), "TRANSFER_NOT_FOUND"), (b"short", "ID_LENGTH_INVALID")):
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await cluster.node.posting.GetTransferHistory(GetTransferHistoryRequest(id=unknown), timeout=WAIT_S)
        fault = fault_from_rpc_error(error.value)
        assert fault is not None
        assert fault.reason == reason
