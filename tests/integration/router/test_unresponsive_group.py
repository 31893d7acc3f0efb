"""Tests that callers get partial results, and the name of the group, when a group accepts connections but hangs."""

import asyncio
import math
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import LimitsConfig
from engine.core.outcomes import Outcome
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Logged,
    Reason,
    deadline_passed,
    fault_from_status,
    fault_to_status,
    stale_placement,
)
from engine.rpc.groups.group_client import FROM_SERVER, LeaderResponse
from engine.rpc.grpc.server import deadline_s
from operations.common.values import id_text
from postingengine import AsyncClient, Consistency, DeadlineExceeded, Kind, Unavailable
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1.account_pb2 import Account, AccountResult
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.outcome_pb2 import OUTCOME_ACCOUNT_CREATED
from postingengine.v1.transfer_pb2 import TransferKind
from router.reading.fan_out import CallerContext
from router.reading.reads import ReadHandlers
from router.request_context import request_deadline_s
from tests.support.clusters.running_cluster import routing, running, two_groups
from tests.support.clusters.running_node import Node, channel_to, identity, running_node, transfer
from tests.support.clusters.unresponsive_group import CALLER, INVOICE, Waiting, silent, without
from tests.support.service.business_days import SOME_DAY, closed_at

RESERVE = TransferKind.TRANSFER_KIND_RESERVE
PATIENT: Any = Waiting(3600.0)

GAVE_UP = (Unavailable, DeadlineExceeded)
"""The client retries until its deadline. If that ends the last attempt, the fault quotes the attempt before it."""


class OneGroup:
    """What the router looks up, where every account lives in one group, whose client this is too."""

    def __init__(self, answer: LeaderResponse) -> None:
        self.answer, self.placement, self.epoch, self.groups = answer, self, 1, [0]
        self.replicas = None

    def groups_of_ids(self, ids: Sequence[bytes]) -> npt.NDArray[np.int64]:
        return np.zeros(len(ids), np.int64)

    def client(self, _: int) -> OneGroup:
        return self

    async def request(self, *_: object) -> LeaderResponse:
        return self.answer


@pytest.mark.parametrize(("follows_lost", "logged"), [(True, Logged.UNKNOWN), (False, Logged.NO)])
async def test_account_creation_fault_has_an_unknown_outcome_after_a_lost_response(
    follows_lost: bool, logged: Logged
) -> None:
    late = AccountResult(fault=fault_to_status(deadline_passed("nobody logged it")))
    data = messages.CreateAccountsResponse(results=[late]).SerializeToString()
    directory, no_buckets = cast(Any, OneGroup(LeaderResponse(data, follows_lost))), cast(Any, None)
    request = messages.CreateAccountsRequest(accounts=[Account(id=bytes([1] * 16), ledger=1)])
    reading = ReadHandlers(directory, LimitsConfig(), no_buckets)
    answer = await reading.create_accounts(request, CallerContext(math.inf))
    fault = fault_from_status(answer.results[0].fault)
    assert fault is not None and (fault.reason, fault.logged) == (Reason.DEADLINE_PASSED, logged)


class HalfMoved(OneGroup):
    """The first account lives in a group that makes it, the other one has moved from a second group."""

    def groups_of_ids(self, ids: Sequence[bytes]) -> npt.NDArray[np.int64]:
        return np.arange(len(ids))

    def client(self, group: int) -> OneGroup:
        return self if group == 0 else cast(OneGroup, Moved())


class Moved:
    """A group whose accounts have moved."""

    async def request(self, *_: object) -> LeaderResponse:
        raise CallFailed(stale_placement("accounts have moved"))


async def test_account_batch_reports_a_created_account_although_another_item_has_a_stale_placement() -> None:
    """Asked for again as a whole, the first group might be busy, and deny it."""
    made = messages.CreateAccountsResponse(results=[AccountResult(outcome=OUTCOME_ACCOUNT_CREATED)])
    directory = cast(Any, HalfMoved(LeaderResponse(made.SerializeToString(), follows_lost_attempt=False)))
    request = messages.CreateAccountsRequest(accounts=[Account(id=bytes([one] * 16), ledger=1) for one in (1, 2)])
    reading = ReadHandlers(directory, LimitsConfig(), cast(Any, None))
    answer = await reading.create_accounts(request, CallerContext(math.inf))
    first, other = answer.results
    fault = fault_from_status(other.fault)
    assert first.outcome == Outcome.ACCOUNT_CREATED
    assert fault is not None and (fault.reason, fault.logged, fault.item) == (Reason.PLACEMENT_STALE, Logged.NO, 1)


async def fault_in(answering: Any) -> Fault:
    with pytest.raises(CallFailed) as failed:
        await answering
    return failed.value.fault


@pytest.mark.long
@pytest.mark.parametrize("group", [0, 1])
async def test_calls_name_the_unresponsive_group_and_return_the_other_groups_data(tmp_path: Path, group: int) -> None:
    async with without(two_groups(tmp_path), group) as (cluster, here, there):
        near = cluster.accounts(1 - group, 2)[1]
        await cluster.node.make_accounts(near)
        ask = ReadHandlers(cluster.router._directory, cluster.config.limits, cluster.buckets).handlers()
        both = messages.GetAccountsRequest(ids=[there, here]).SerializeToString()
        answer = messages.GetAccountsResponse.FromString(await ask["GetAccounts"](both, CALLER))
        missing, found = fault_from_status(answer.accounts[0].fault), answer.accounts[1].state
        assert found.balances.debits_posted.low == 5
        assert missing is not None
        assert (missing.reason, missing.logged, missing.item) == (Reason.GROUP_UNREACHABLE, Logged.NO, 0)
        assert f"group {group} " in missing.message

        for rpc, request in {
            "GetAccounts": messages.GetAccountsRequest(ids=[there]),
            "ListEntries": messages.ListEntriesRequest(account=there),
            "GetBalanceAt": messages.GetBalanceAtRequest(account=there, time=time.time_ns()),
        }.items():
            fault = await fault_in(ask[rpc](request.SerializeToString(), CALLER))
            assert (fault.reason, f"group {group} " in fault.message) == (Reason.GROUP_UNREACHABLE, True), rpc

        account = messages.CreateAccountsRequest(accounts=[Account(id=there, ledger=1)])
        payment = messages.PostTransfersRequest(transfers=[cluster.pay(there, here)])
        post = cluster.router._posting.post_transfers(payment.SerializeToString(), CALLER)
        for changing in (ask["CreateAccounts"](account.SerializeToString(), CALLER), post):
            fault = await fault_in(changing)
            assert (fault.logged, f"group {group} " in fault.message) == (Logged.UNKNOWN, True)

        mixed = messages.PostTransfersRequest(transfers=[cluster.pay(there, here), cluster.pay(here, near)])
        posted = await cluster.router._posting.post_transfers(mixed.SerializeToString(), CALLER)
        unknown, known = messages.PostTransfersResponse.FromString(posted).results
        assert (known.outcome, f"group {group} " in unknown.fault.message) == (Outcome.POSTED, True)

        ledgers = messages.ListLedgersResponse.FromString(await ask["ListLedgers"](b"", CALLER))
        assert [one.code for one in ledgers.ledgers] == ["EUR", "USD"]


@pytest.mark.long
async def test_transfer_in_a_live_group_is_found_while_another_group_is_unresponsive(tmp_path: Path) -> None:
    async with without(two_groups(tmp_path), 1) as (cluster, here, _):
        shop = cluster.accounts(0, 2)[1]
        await cluster.node.make_accounts(shop)
        assert await cluster.post(transfer(7, here, shop, 5)) == [1]
        ask = ReadHandlers(cluster.router._directory, cluster.config.limits, cluster.buckets).handlers()
        request = messages.GetTransfersRequest(ids=[identity(7)]).SerializeToString()
        async with asyncio.timeout(60):
            answer = messages.GetTransfersResponse.FromString(await ask["GetTransfers"](request, PATIENT))
        assert (answer.transfers[0].stored.outcome, answer.transfers[0].stored.group) == (1, 0)
        unknown = messages.GetTransfersRequest(ids=[identity(7), identity(8)]).SerializeToString()
        found = messages.GetTransfersResponse.FromString(await ask["GetTransfers"](unknown, CALLER)).transfers
        missing = fault_from_status(found[1].fault)
        assert found[0].stored.outcome == 1
        assert missing is not None and missing.reason == Reason.GROUP_UNREACHABLE, "it may be there"


@pytest.mark.long
async def test_reference_search_uses_the_payers_group_if_the_coordinator_is_down(tmp_path: Path) -> None:
    async with without(two_groups(tmp_path), 1) as (cluster, _, there):
        request = ListTransfersRequest(reference=INVOICE, return_partial_success=True, page_size=1)
        found = list[bytes]()
        while True:
            page = await cluster.node.posting.ListTransfers(request, timeout=60)
            assert (list(page.missing), {one.outcome for one in page.transfers}) == ([1], {1})
            found += [one.transfer.credit_account for one in page.transfers]
            request.page_token = page.next_page_token
            if not request.page_token:
                break
        assert found == [there]


@pytest.mark.long
async def test_reversed_amount_is_unknown_not_zero_while_the_coordinator_is_down(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (payer, shop), (payee,) = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(payer, shop, payee)
        paid, near = cluster.pay(payer, payee, 5, reference=INVOICE), cluster.pay(payer, shop, 5, reference=INVOICE)
        assert await cluster.post(paid, near) == [1, 1]
        for one in (paid, near):
            accounts = (one.debit_account, one.credit_account)
            back = cluster.pay(*accounts, 2, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=one.id)
            assert await cluster.post(back) == [1]
    async with running_node(cluster.config), silent(cluster.config, 1), routing(cluster.config) as cluster:
        async with AsyncClient(cluster.node.address, timeout_s=60) as client:
            told = {one.transfer.id: one.reversed for one in await client.transfers([paid.id, near.id]) if one}
            lived = await client.history(paid.id)
            listed = [one async for one in client.find_transfers(account=payer, kinds=[Kind.POST])]
        told_in_text = await asyncio.to_thread(
            CliRunner().invoke, posting_engine, ["transfer", id_text(paid.id), "--server", cluster.node.address]
        )
    assert told == {paid.id: None, near.id: 2}
    assert lived is not None and lived.transfer.reversed is None
    assert {one.transfer.id: one.reversed for one in listed} == told
    assert "not known: group 1, which coordinates the transfer, does not answer" in told_in_text.output


@pytest.mark.long
async def test_only_stale_reads_return_state_that_a_down_coordinator_may_contradict(
    tmp_path: Path,
) -> None:
    """A hold has ended there first, and a refusal has a reason."""
    async with running(two_groups(tmp_path)) as cluster:
        (payer,), (payee, full) = cluster.accounts(0), cluster.accounts(1, 2)
        await cluster.node.make_accounts(payer, payee)
        await cluster.node.make_accounts(full, flags=["ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS"])
        held, paid = cluster.pay(payer, payee, 5, kind=RESERVE), cluster.pay(payer, payee, 5)
        refused = cluster.pay(payer, full, 5)
        assert (await cluster.post(held, paid, refused))[:2] == [1, 1]
    async with running_node(cluster.config), silent(cluster.config, 1), routing(cluster.config) as cluster:
        async with AsyncClient(cluster.node.address, timeout_s=2) as client:
            assert [one and one.outcome for one in await client.transfers([paid.id])] == [Outcome.POSTED]
            for one in (held, refused):
                with pytest.raises(GAVE_UP, match="group 1, which knows the transfer's outcome, does not answer"):
                    await client.transfers([one.id])
            for asked in ({"open_holds": True}, {"refusals": True}):
                with pytest.raises(GAVE_UP, match="group 1"):
                    _ = [one async for one in client.find_transfers(account=payer, **asked)]
            holds = client.find_transfers(account=payer, kinds=[Kind.RESERVE])
            assert [hold.transfer.id async for hold in holds] == [held.id]
            stale = await client.transfers([held.id, refused.id], consistency=Consistency.STALE)
            assert [one and one.outcome for one in stale] == [Outcome.POSTED, Outcome.UNSPECIFIED]
        told = await asyncio.to_thread(
            CliRunner().invoke, posting_engine, ["transfer", id_text(refused.id), "--server", cluster.node.address]
        )
    assert "refused; the group that knows the reason did not respond" in told.output


@pytest.mark.long
async def test_both_groups_report_the_same_timestamp_for_a_cross_group_transfer(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (payer,), (payee,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(payer, payee)
        chain = [cluster.pay(payer, payee, 5, flags=["TRANSFER_FLAG_LINKED"]), cluster.pay(payer, payee, 6)]
        alone = cluster.pay(payer, payee, 4)
        assert await cluster.post(alone, *chain) == [1, 1, 1]
        request = messages.GetTransfersRequest(ids=[one.id for one in (alone, *chain)])
        told = list[list[int]]()
        for group in cluster.config.groups:
            async with channel_to(group.replicas[0].grpc) as channel:
                read = partial(Node(group.replicas[0].grpc, channel).posting.GetTransfers, metadata=(FROM_SERVER,))
                async with asyncio.timeout(30):
                    while not all(one.stored.outcome for one in (await read(request)).transfers):
                        await asyncio.sleep(0.02)
                found = await read(request)
                told.append([one.stored.timestamp for one in found.transfers])
        assert told[0] == told[1]


@pytest.mark.long
async def test_day_report_error_names_the_unresponsive_group(tmp_path: Path) -> None:
    async with without(two_groups(tmp_path), 1) as (cluster, *_):
        cut_ns = time.time_ns()
        while await closed_at(cluster, 0, cut_ns) != cut_ns:
            await asyncio.sleep(0.01)
        arguments = ["day", "report", str(SOME_DAY), "--server", cluster.node.address, "--deadline", "3"]
        async with asyncio.timeout(60):
            while True:  # On a busy machine, group 0 can miss the short deadline too.
                reported = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments)
                if "group 0" not in str(reported.exception):
                    break
    assert "group 1 does not answer" in str(reported.exception)


@pytest.mark.long
@pytest.mark.usefixtures("patient_client")
async def test_post_to_an_unresponsive_group_does_not_block_the_clients_other_posts(tmp_path: Path) -> None:
    async with without(two_groups(tmp_path), 1) as (cluster, here, there):
        shop = cluster.accounts(0, 2)[1]
        await cluster.node.make_accounts(shop)
        async with AsyncClient(cluster.node.address, timeout_s=300) as client:
            pays_there, pays_here = (
                asyncio.create_task(client.post(here, account, 1, ledger=1)) for account in (there, shop)
            )
            try:
                async with asyncio.timeout(30):
                    assert (await pays_here).posted
                assert not pays_there.done()
            finally:
                pays_there.cancel()


async def test_server_deadline_is_earlier_than_the_callers_deadline() -> None:
    before, caller = time.monotonic(), cast(Any, Waiting(1.0))
    for until_s in (request_deadline_s(caller, 60_000), deadline_s(caller, 60)):
        assert before < until_s <= time.monotonic() + 0.9
