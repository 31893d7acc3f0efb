"""Tests bucket moves and the automatic splitting of hot accounts, with real nodes and a real router."""

import asyncio
import json
import logging
import time
from collections import Counter
from copy import copy
from pathlib import Path

import msgspec
import numpy as np
import pytest

from bench.contention.journals import JournalRowCounter, JournalRows
from engine.commit_driver.steps import StepRequestOptions, send_steps
from engine.config import HotAccountsConfig, HotAccountsPolicy
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, plan_transaction
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.split.buckets import AccountPresence
from engine.peer.v1.peer_service_pb2 import MakeBucketsRequest, MakeBucketsResponse
from engine.rpc.faults import CallFailed, Reason, refused
from engine.rpc.groups.group_client import SEARCHES_ORIGINALS
from operations.common.values import id_text
from postingengine import AsyncClient, Condition, Transfer, with_conditions
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.admin_service_pb2 import ReadSettingsRequest, SplitAccountResponse
from postingengine.v1.transfer_pb2 import TransferFlag
from router.directory import ClusterDirectory
from router.split import maintenance
from router.split.buckets import CALLER, MAKE_BUCKETS
from tests.support.clusters.metrics_scrape import figures
from tests.support.clusters.running_cluster import CALL_S, Running, routing, running, two_groups, until
from tests.support.clusters.running_node import Node, channel_to, running_node

LIMITED = AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
NEVER_MS = 10**9
MONEY = 1_000_000
POSTED, INSUFFICIENT = int(Outcome.POSTED), int(Outcome.INSUFFICIENT_FUNDS)


async def funded(cluster: Running, home: int = 0) -> tuple[bytes, list[bytes]]:
    """A limited account with money, not split, and a customer in each group."""
    account, bank = cluster.accounts(home, 2)
    customers = [cluster.accounts(group, 3)[2] for group in range(2)]
    await cluster.node.make_accounts(bank, *customers)
    await cluster.node.make_accounts(account, flags=[LIMITED])
    assert await cluster.post(cluster.pay(bank, account, MONEY)) == [POSTED]
    return account, customers


async def test_released_funds_are_counted_once_in_the_per_group_balances_of_a_split_account(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        account, customers = await funded(cluster)
        await cluster.split(account)
        async with AsyncClient(cluster.node.address, timeout_s=CALL_S) as client:
            for one in customers:
                hold = await client.reserve(account, one, 100, ledger=1)
                assert (await client.release(hold.id, account, one, ledger=1)).posted
        (told,) = json.loads(await cluster.command("balance", account.hex(), "--buckets", "--json"))
    assert [one["available"] for one in told["buckets"]] == [one["balance"] for one in told["buckets"]]
    assert sum(one["available"] for one in told["buckets"]) == told["available"] == MONEY


# ---- recalls under load ----

ROUNDS = 13
POSTS_A_ROUND = (60, 180)
"""The number of payments in each group per round."""


@pytest.mark.long
async def test_one_rebalancing_transfer_funds_many_payments_from_a_split_account(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    async with running(config) as cluster:
        account, customers = await funded(cluster)
        await cluster.split(account)
        for _ in range(ROUNDS):
            spent = [
                cluster.pay(account, one) for one, n in zip(customers, POSTS_A_ROUND, strict=True) for _ in range(n)
            ]
            assert set(await cluster.post(*spent)) == {POSTED}
        scrapes = [await figures(str(group.replicas[0].metrics)) for group in config.groups]
        moves = [value for scrape in scrapes for key, value in scrape.items() if key[0].endswith("recall_moves_total")]
        assert moves == [0, 1]
        assert await cluster.balance(account) == MONEY - ROUNDS * sum(POSTS_A_ROUND)


# ---- the policy ----


@pytest.mark.long
async def test_hot_accounts_are_split_automatically_up_to_the_configured_maximum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(maintenance, "ROUND_INTERVAL_S", 0.2)
    policy = HotAccountsConfig(
        policy=HotAccountsPolicy.AUTOMATIC, window_s=1, transfers_per_s_min=5, windows_min=1, accounts_max=1
    )
    config = msgspec.structs.replace(two_groups(tmp_path), hot_accounts=policy)
    with caplog.at_level(logging.INFO, "router.split.maintenance"):
        async with running(config) as cluster:
            hot, warm = cluster.accounts(0, 2)
            customers = cluster.accounts(1, 300)
            await cluster.node.make_accounts(hot, warm, *customers)
            loading = asyncio.create_task(pay_fees(cluster, {hot: 200, warm: 100}, customers))
            await until(lambda: bool(len(cluster.buckets.map)), "an account is split")
            await until(lambda: "the most that hot_accounts allows" in caplog.text, "the bound is told")
            loading.cancel()
            await asyncio.gather(loading, return_exceptions=True)
            assert [one.account for one in cluster.buckets.map.splits] == [hot]
            assert (await figures(str(config.routers[0].metrics)))["posting_engine_router_splits_total",] == 1
    (told,) = [one.getMessage() for one in caplog.records if "is split by policy" in one.getMessage()]
    assert hot.hex() in told and "split it: " in told and "% of this group's transfers" in told


@pytest.mark.long
async def test_merchants_far_below_the_thresholds_of_a_hot_account_are_split_automatically(tmp_path: Path) -> None:
    policy = HotAccountsConfig(policy=HotAccountsPolicy.AUTOMATIC, window_s=1, windows_min=1)
    async with running(msgspec.structs.replace(two_groups(tmp_path), hot_accounts=policy)) as cluster:
        merchants, (bank, *customers) = cluster.accounts(0, 40), cluster.accounts(1, 4)
        await cluster.node.make_accounts(*merchants, bank)
        # Without a limit, the customers could be split first, and the merchants' payments would no longer cross groups.
        await cluster.node.make_accounts(*customers, flags=[LIMITED])
        assert set(await cluster.post(*(cluster.pay(bank, customer, MONEY) for customer in customers))) == {POSTED}
        loading = asyncio.create_task(pay_fees(cluster, dict.fromkeys(merchants, 3), customers))
        await until(lambda: all(merchant in cluster.buckets.map for merchant in merchants), "all merchants are split")
        loading.cancel()
        await asyncio.gather(loading, return_exceptions=True)
        assert {split.account for split in cluster.buckets.map.splits} == set(merchants)


@pytest.mark.long
@pytest.mark.parametrize(("payee_group", "tested_group"), [(0, 0), (1, 0), (1, 1)])
async def test_policy_splits_no_account_whose_code_a_condition_tested_before_a_restart(
    tmp_path: Path, payee_group: int, tested_group: int
) -> None:
    policy = HotAccountsConfig(policy=HotAccountsPolicy.AUTOMATIC, window_s=1, windows_min=1)
    config = msgspec.structs.replace(two_groups(tmp_path), hot_accounts=policy)

    async def pay_out(merchant: bytes) -> list[str]:
        async with AsyncClient(config.routers[0].grpc) as client:
            legs = with_conditions([Condition(merchant, at_least=-1)], [Transfer(merchant, bank, 1, 1)])
            return [result.outcome.name for result in await client.post_chain(legs)]

    async with running(config) as cluster:
        (untested, fees), customers = cluster.accounts(0, 2), cluster.accounts(1, 30)
        tested, bank = cluster.accounts(tested_group, 35)[-1], cluster.accounts(payee_group, 40)[-1]
        await cluster.node.make_accounts(tested, untested, code=210)
        await cluster.node.make_accounts(bank, fees)
        await cluster.node.make_accounts(*customers, flags=[LIMITED])  # The limit keeps the policy from splitting them.
        assert await pay_out(tested) == ["POSTED"] * 2
        address = config.groups[tested_group].replicas[0].grpc
        async with asyncio.timeout(CALL_S), channel_to(address) as channel:
            admin = Node(address, channel).admin
            while "conditions on code 210" not in str(await admin.ReadSettings(ReadSettingsRequest())):
                await asyncio.sleep(0.1)
    async with running(config) as cluster:
        assert set(await cluster.post(*(cluster.pay(bank, customer, MONEY) for customer in customers))) == {POSTED}
        loading = asyncio.create_task(
            pay_fees(cluster, {untested: 30, fees: 20} | ({} if tested_group else {tested: 30}), customers)
        )
        await until(lambda: fees in cluster.buckets.map, "the least busy account is split")
        advice = await cluster.command("hot", "--json")
        loading.cancel()
        await asyncio.gather(loading, return_exceptions=True)
        assert "leave it: conditions test accounts with its code" in advice
        assert await pay_out(tested) + await pay_out(untested) == ["POSTED"] * 4


@pytest.mark.long
async def test_split_account_gets_no_split_advice_and_adds_no_cross_group_traffic(tmp_path: Path) -> None:
    policy = HotAccountsConfig(window_s=3600, transfers_per_s_min=0)
    async with running(msgspec.structs.replace(two_groups(tmp_path), hot_accounts=policy)) as cluster:
        account, customers = await funded(cluster)
        await cluster.split(account)
        before = {one["group"]: one for one in json.loads(await cluster.command("hot", "--json"))}
        paid = [cluster.pay(one, account) for one in customers for _ in range(50)]
        assert set(await cluster.post(*paid)) == {POSTED}
        after = {one["group"]: one for one in json.loads(await cluster.command("hot", "--json"))}
    for group in range(2):
        assert after[group]["transfers"] == before[group]["transfers"] + 50
        assert after[group]["crossing"] == before[group]["crossing"]
    (advice,) = [one["reason"] for one in after[0]["accounts"] if one["account"] == id_text(account)]
    assert advice == "leave it: it is split already"


async def pay_fees(cluster: Running, counts: dict[bytes, int], customers: list[bytes]) -> None:
    while True:
        # In turn, so that any part of a batch, such as a window sees, has more for who gets more.
        turns = sorted((n / count, fees, n) for fees, count in counts.items() for n in range(count))
        batch = [cluster.pay(customers[n], fees) for _, fees, n in turns]
        assert set(await cluster.post(*batch)) == {POSTED}
        await asyncio.sleep(0.05)


# ---- moves on their way ----


@pytest.mark.long
async def test_reconciliation_explains_in_flight_rebalancing_of_a_split_account_at_every_step(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path, courier_grace_ms=NEVER_MS)) as cluster:
        account, _ = await funded(cluster)
        await cluster.split(account)
        source, destination = (report.share_id for report in (await cluster.collect(account)).values())
        move = Event(id=b"m" * 16, kind=Kind.POST, debit=source, credit=destination, amount=500, ledger=1)
        chain = plan_transaction(pack(move), [LegGroups(0, 1)])
        assert isinstance(chain, PlannedTransaction)
        found = []
        for order in (
            StepCommand(Step.RESERVE, 0, chain),
            StepCommand(Step.DECIDE, 1, chain, (500,)),
            StepCommand(Step.COMMIT, 0, chain, (500,)),
        ):
            record = build_steps([order], [time.time_ns() + 10**12 if order.step is Step.RESERVE else 0])
            client, cluster_id = cluster.router._directory.client(order.group), cluster.config.cluster_id
            epoch = cluster.router._directory.placement.epoch
            await send_steps(
                client,
                cluster_id,
                record,
                StepRequestOptions((*CALLER, SEARCHES_ORIGINALS), epoch),
                time.monotonic() + CALL_S,
            )
            assert all(group["balanced"] for group in json.loads(await cluster.command("audit", "--json")))
            (pair,) = json.loads(await cluster.command("reconcile", "--json"))["pairs"]
            found.append((pair["difference"], pair["on_its_way"], pair["undecided"], pair["moves"]))
            assert pair["unexplained"] == 0
            assert await cluster.balance(account) == MONEY
        assert found == [(0, 0, 1, 1), (-500, 500, 0, 1), (0, 0, 0, 0)]


@pytest.mark.long
async def test_reading_a_split_account_with_a_stale_group_map_is_rejected(tmp_path: Path) -> None:
    """By an old one the bucket of a new group would be left out, and a payment that it has the money for refused."""
    async with running(two_groups(tmp_path)) as cluster:
        account, _ = await funded(cluster)
        await cluster.split(account)
        directory = cluster.router._directory
        directory.placement = copy(directory.placement)
        directory.placement.epoch -= 1
        with pytest.raises(CallFailed) as failed:
            await cluster.collect(account)
        assert failed.value.fault.reason == Reason.PLACEMENT_STALE
        assert await cluster.balance(account) == MONEY


# ---- splits that nobody finished ----


@pytest.mark.long
async def test_router_finishes_an_account_split_that_reached_only_the_home_group(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        account, customers = await funded(cluster, home=1)
        deadline_s = time.monotonic() + CALL_S
        (held,) = await cluster.buckets.read_group(1, [account], deadline_s)
        await cluster.buckets.send_rows(1, [held.build_row(account)], deadline_s)
        await cluster.maintenance.finish_splits()
        (found,) = await cluster.buckets.read_group(0, [account], deadline_s)
        assert found.presence is AccountPresence.BUCKET and account in cluster.buckets.map
        all_of_it = cluster.pay(account, customers[0], 2 * MONEY, flags=[TransferFlag.TRANSFER_FLAG_BALANCING_DEBIT])
        assert await cluster.post(all_of_it) == [POSTED]
        assert await cluster.balance(account) == 0
        before = await cluster.log_records()
        await cluster.maintenance.finish_splits()
        assert await cluster.log_records() - before <= 1, "nothing is left to do but to look"


@pytest.mark.long
async def test_interrupted_account_split_proceeds_on_one_group_while_another_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        account, _ = await funded(cluster)
        deadline_s = time.monotonic() + CALL_S
        (held,) = await cluster.buckets.read_group(0, [account], deadline_s)
        await cluster.buckets.send_rows(0, [held.build_row(account)], deadline_s)
        await cluster.buckets.refresh()
        with monkeypatch.context() as patched:
            patched.setattr(ClusterDirectory, "groups", [0, 1, 2])
            await cluster.maintenance.finish_splits()
        (found,) = await cluster.buckets.read_group(1, [account], deadline_s)
        assert found.presence is AccountPresence.BUCKET


async def test_stuck_account_split_does_not_block_splitting_other_accounts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        accounts = sorted(cluster.accounts(1, 2))
        await cluster.node.make_accounts(*accounts)
        deadline_s = time.monotonic() + CALL_S
        for account in accounts:
            (held,) = await cluster.buckets.read_group(1, [account], deadline_s)
            await cluster.buckets.send_rows(1, [held.build_row(account)], deadline_s)
        splitting = cluster.maintenance._splitting
        split = splitting.split

        async def refuse(account: bytes, until_s: float) -> SplitAccountResponse:
            if account == accounts[0]:
                raise CallFailed(refused(Reason.ACCOUNT_CLOSED, "the account is closed"))
            return await split(account, until_s)

        monkeypatch.setattr(splitting, "split", refuse)
        for _ in range(2):
            await cluster.maintenance.finish_splits()
        assert [account in cluster.buckets.map for account in accounts] == [False, True]
    assert caplog.text.count(f"split of account {accounts[0].hex()} could not be finished") == 1


@pytest.mark.long
@pytest.mark.parametrize("ahead", [0, 1])
async def test_account_split_is_timestamped_first_on_the_home_group_despite_clock_skew(
    tmp_path: Path, ahead: int
) -> None:
    """Or a backup could restore a moment at which money is in a bucket that nobody looks for."""
    config = two_groups(tmp_path)
    clocks = {ahead: lambda: time.time_ns() + 5 * 10**9, 1 - ahead: time.time_ns}
    async with (
        running_node(config, group=0, clock_ns=clocks[0]),
        running_node(config, group=1, clock_ns=clocks[1]),
        routing(config) as cluster,
    ):
        account, _ = await funded(cluster, home=1)
        await cluster.split(account)
        (held,) = await cluster.buckets.read_group(1, [account], time.monotonic() + CALL_S)
        made_at = []
        for group in (1, 0):
            request = MakeBucketsRequest(cluster_id=config.cluster_id, group=group, rows=held.build_row(account))
            client, until_s = cluster.router._directory.client(group), time.monotonic() + CALL_S
            answer = MakeBucketsResponse.FromString(
                await client.call(MAKE_BUCKETS, request.SerializeToString(), until_s)
            )
            (again,) = np.frombuffer(answer.results, RESULT_DTYPE)
            assert again["flags"] & ResultFlag.REPLAYED
            made_at.append(int(again["timestamp"]))
        assert made_at == sorted(made_at)


@pytest.mark.long
@pytest.mark.parametrize("limit", [LIMITED, AccountFlag.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS])
async def test_a_balancing_transfer_empties_an_account_whose_split_is_unfinished(
    tmp_path: Path, limit: AccountFlag
) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (account,), (customer,) = cluster.accounts(1), cluster.accounts(0)
        await cluster.node.make_accounts(customer)
        await cluster.node.make_accounts(account, flags=[limit])
        pays_in = limit == LIMITED
        assert await cluster.post(cluster.pay(*((customer, account) if pays_in else (account, customer)), 70)) == [
            POSTED
        ]
        deadline_s = time.monotonic() + CALL_S
        (held,) = await cluster.buckets.read_group(1, [account], deadline_s)
        await cluster.buckets.send_rows(1, [held.build_row(account)], deadline_s)
        flag = TransferFlag.TRANSFER_FLAG_BALANCING_DEBIT if pays_in else TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT
        sides = (account, customer) if pays_in else (customer, account)
        assert await cluster.post(cluster.pay(*sides, MONEY, flags=[flag])) == [POSTED]
        assert await cluster.balance(account) == 0


# ---- the last stretch ----


@pytest.mark.long
async def test_batch_exceeding_a_split_balance_posts_what_fits_and_refuses_the_rest(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        account, customers = await funded(cluster)
        await cluster.split(account)
        some = [cluster.pay(account, customers[number % 2], MONEY // 300) for number in range(450)]
        told = await cluster.post(*some)
        assert Counter(told) == {POSTED: 300, INSUFFICIENT: 150}
        assert await cluster.post(*some) == told, "every retry gets the same"
        left = MONEY - 300 * (MONEY // 300)
        assert await cluster.balance(account) == left
        assert await cluster.post(cluster.pay(account, customers[1], left)) == [POSTED]


# ---- what the journals say of it ----


@pytest.mark.long
async def test_metrics_distinguish_local_from_cross_group_journal_rows(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    journals = JournalRowCounter([str(group.replicas[0].metrics) for group in config.groups])
    async with running(config) as cluster:
        account, other = cluster.accounts(0, 2)
        customers = cluster.accounts(1, 20)
        await cluster.node.make_accounts(account, other, *customers)
        assert set(await cluster.post(*(cluster.pay(one, account) for one in customers))) == {POSTED}
        assert set(await cluster.post(*(cluster.pay(other, account) for _ in range(5)))) == {POSTED}
        before = await journals.rows()
        assert before == JournalRows(local=5, crossing=20)
        await cluster.split(account)
        assert set(await cluster.post(*(cluster.pay(one, account) for one in customers))) == {POSTED}
        assert await journals.rows() - before == JournalRows(local=20, crossing=0)
