"""Tests that both clients post within a group directly to its leader, and use a router for everything else."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from engine.config import ClusterConfig
from engine.core.placement import compute_account_slot
from engine.core.settings import KEYED_HASH_VERSION, UNKEYED_HASH_VERSION
from engine.service.api import redirects
from engine.telemetry.requests import RequestMetrics, TransferCounters
from postingengine import Account, AccountFlag, AsyncClient, Client, Flag, Outcome, Result, Transfer, id_of_name, new_id
from postingengine.sending import direct, leader_links, routes, stream
from tests.support.clusters.running_cluster import GROUPS, Running, routing, two_groups
from tests.support.clusters.running_node import running_node
from tests.support.ports import free_address
from tests.support.security.secure_cluster import secured, shop

WAIT_S_MAX = 60.0
both_clients = pytest.mark.parametrize("client_type", [Client, AsyncClient])


class LeaderCounts(TransferCounters):
    """Counts the transfers that reach the leaders without a router."""

    count = 0

    def count_results(self, results: Any, faults: Any) -> None:
        self.count += len(results)


class Session:
    """A cluster of two groups with three accounts in each, and one client of either type."""

    def __init__(self, cluster: Running, client: Client | AsyncClient, leaders: LeaderCounts) -> None:
        self.cluster, self.client, self.leaders = cluster, client, leaders
        self.accounts = [cluster.accounts(group, 3) for group in range(GROUPS)]

    async def call(self, method: str, *args: Any, **options: Any) -> Any:
        function = getattr(self.client, method)
        if isinstance(self.client, AsyncClient):
            return await function(*args, **options)
        return await asyncio.to_thread(function, *args, **options)

    async def post(self, debit: bytes, credit: bytes, amount: int = 1, **options: Any) -> tuple[Result, bool]:
        """Return the result of a post, and whether a leader received it directly."""
        count_before = self.leaders.count
        result = await self.call("post", debit, credit, amount, ledger=1, **options)
        return result, self.leaders.count > count_before

    async def split(self, account: bytes, payer: bytes) -> None:
        """Split an account, and wait until its leader has read the debts. It hands back whole batches until then."""
        await self.cluster.split(account)
        for debit, credit in ((payer, account), (account, payer)):
            assert (await self.post(debit, credit))[0].posted

    async def reach_leaders(self) -> None:
        for debit, credit, _ in self.accounts:
            while not (await self.post(debit, credit))[1]:
                pass


def with_callers_ports(config: ClusterConfig) -> ClusterConfig:
    replace = msgspec.structs.replace
    groups = [replace(group, replicas=(replace(group.replicas[0], callers=free_address()),)) for group in config.groups]
    return replace(config, groups=tuple(groups))


@pytest.fixture(autouse=True)
def patient_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from looking like an unresponsive leader, and reach the leaders after few posts."""
    monkeypatch.setattr(direct, "LEADER_RESPONSE_S_MAX", WAIT_S_MAX)
    monkeypatch.setattr(stream, "LEADER_RESPONSE_S_MAX", WAIT_S_MAX)
    monkeypatch.setattr(leader_links, "POSTS_BEFORE_UPGRADE", 2)
    monkeypatch.setattr(leader_links, "LEADERS_PAUSE_FIRST_S", 0.01)


@asynccontextmanager
async def session(
    folder: Path, client_type: type[Client | AsyncClient], *, is_secure: bool = False, **options: Any
) -> AsyncIterator[Session]:
    config, credentials, leaders = with_callers_ports(two_groups(folder)), None, LeaderCounts()
    if is_secure:
        config = secured(config, folder)
        caller = shop(config)
        credentials, options = caller.credentials, {"ca": caller.ca, "cert": caller.cert, "key": caller.key}
    async with AsyncExitStack() as stack, asyncio.timeout(WAIT_S_MAX):
        for group in range(GROUPS):
            await stack.enter_async_context(
                running_node(config, group=group, credentials=credentials, caller_figures=RequestMetrics(leaders))
            )
        cluster = await stack.enter_async_context(routing(config, credentials))
        current = Session(cluster, client_type(config.routers[0].grpc, timeout_s=WAIT_S_MAX, **options), leaders)
        stack.push_async_callback(current.call, "close")
        limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        accounts = [
            Account(id=account, ledger=1, flags=limit if account == group_accounts[2] else AccountFlag(0))
            for group_accounts in current.accounts
            for account in group_accounts
        ]
        assert all(result.posted for result in await current.call("create_accounts", accounts))
        yield current


@pytest.mark.quick_cases(1)
@both_clients
@pytest.mark.parametrize("is_secure", [False, True])
async def test_client_posts_single_group_transfers_directly_to_the_groups_leader(
    tmp_path: Path, client_type: Any, is_secure: bool
) -> None:
    async with session(tmp_path, client_type, is_secure=is_secure) as current:
        await current.reach_leaders()
        for group, (bank, _, card) in enumerate(current.accounts):
            count_before = current.leaders.count
            top_up, _ = await current.post(bank, card, 100, description="top-up")
            hold = await current.call("reserve", card, bank, 60, ledger=1)
            refusal, _ = await current.post(card, bank, 50)
            capture = await current.call("commit", hold.id, card, bank, 40, ledger=1, keep_rest=True, balances=True)
            release = await current.call("release", hold.id, card, bank, ledger=1)
            assert [result.moved for result in (top_up, hold, refusal, capture, release)] == [100, 60, 0, 40, 20]
            assert capture.debit_balance == 60
            assert (top_up.group, hold.reserved, capture.posted) == (group, True, True)
            assert refusal.outcome is Outcome.INSUFFICIENT_FUNDS
            assert current.leaders.count == count_before + 5
            assert (await current.call("balance", card)).posted == 60
            assert (await current.call("transfers", [top_up.id]))[0].transfer.description == "top-up"
        (bank, other, _), (abroad, _, _) = current.accounts
        for credit, flags in ((abroad, Flag.NONE), (other, Flag.BALANCING_DEBIT)):
            result, is_direct = await current.post(bank, credit, flags=flags)
            assert result.outcome is not Outcome.UNSPECIFIED
            assert is_direct == (credit == other and client_type is AsyncClient)


async def test_concurrent_posts_reach_their_leaders_and_only_the_handed_back_ones_use_a_router(tmp_path):
    async with session(tmp_path, AsyncClient) as current:
        (bank, other, fees), (abroad, shop_account, _) = current.accounts
        await current.split(fees, bank)
        await current.post(abroad, fees, 100)
        await current.reach_leaders()
        before = await current.client.balances([other, shop_account])
        pairs, count_before = [(bank, other), (abroad, shop_account)] * 10, current.leaders.count
        posts = [current.client.post(*pair, 1, ledger=1) for pair in pairs]
        underfunded, *results = await asyncio.gather(current.client.post(fees, bank, 70, ledger=1), *posts)
        assert [(result.posted, result.group) for result in results] == [(True, 0), (True, 1)] * 10
        assert underfunded.posted and not underfunded.replayed
        assert current.leaders.count == count_before + 21 and current.client._loop_state.coalescer.is_empty

        sweep, _ = await current.post(fees, bank, 1000, flags=Flag.BALANCING_DEBIT)
        assert sweep.moved == 30
        balances = await current.client.balances([other, shop_account, fees])
        assert [balance.posted for balance in balances] == [before[0].posted + 10, before[1].posted + 10, 0]


async def test_client_learns_split_accounts_from_a_router_and_then_pays_them_directly(tmp_path):
    async with session(tmp_path, AsyncClient) as current:
        (bank, other, fees), (abroad, _, _) = current.accounts
        await current.split(fees, bank)
        await current.post(abroad, fees)
        await current.reach_leaders()
        hints = current.client._loop_state.coalescer._split_accounts
        assert not (await current.post(abroad, fees))[1]
        await asyncio.gather(*(current.client.post(abroad, fees, 1, ledger=1) for _ in range(2)))
        assert hints == {fees}
        payment, is_direct = await current.post(abroad, fees)
        assert (payment.posted, payment.group, is_direct) == (True, 1, True)

        hints.add(other)  # A restore can undo a split.
        before = await current.client.balance(other)
        payment, _ = await current.post(abroad, other, 7)
        assert (payment.posted, payment.replayed, hints) == (True, False, {fees})
        assert (await current.client.balance(other)).posted == before.posted + 7


@pytest.mark.long
async def test_concurrent_local_posts_use_the_router_only_while_many_other_posts_need_it(tmp_path):
    async with session(tmp_path, AsyncClient) as current:
        await current.reach_leaders()
        (bank, other, _), (abroad, _, _) = current.accounts

        async def count_direct_posts(credits):
            count_before = current.leaders.count
            results = await asyncio.gather(*(current.client.post(bank, credit, 1, ledger=1) for credit in credits))
            assert all(result.posted for result in results)
            return current.leaders.count - count_before

        await count_direct_posts([abroad, abroad, other] * 20)
        assert await count_direct_posts([abroad, abroad, other] * 20) == 0
        assert await count_direct_posts([other]) == 1
        await count_direct_posts([other] * 900)
        assert await count_direct_posts([other] * 20) == 20
        assert await count_direct_posts([other, other, other, abroad] * 60) == 180


@pytest.mark.long
async def test_direct_reversal_of_a_leg_that_another_group_decided_is_posted_once(tmp_path):
    async with session(tmp_path, AsyncClient) as current:
        await current.reach_leaders()
        (bank, other, _), (abroad, shop_account, _) = current.accounts
        before = [balance.posted for balance in await current.client.balances([other, shop_account])]
        legs = [Transfer(bank, other, 5, 1), Transfer(abroad, shop_account, 7, 1)]
        assert all(result.posted for result in await current.client.post_chain(legs))
        for leg in legs:
            reversal = leg.reverse(leg.amount, id=new_id())
            first, retry = [await current.client.post_transfer(reversal) for _ in range(2)]
            assert (first.posted, first.replayed, retry.posted, retry.replayed) == (True, False, True, True)
        assert [balance.posted for balance in await current.client.balances([other, shop_account])] == before
        assert len(current.client._loop_state.endpoints.current.leaders.links) == GROUPS


@pytest.mark.long
@both_clients
async def test_a_client_that_reuses_an_id_in_another_group_gets_a_conflict(tmp_path: Path, client_type: Any) -> None:
    async with session(tmp_path, client_type) as current:
        await current.reach_leaders()
        (first, second, _), (third, fourth, _) = current.accounts
        original, is_direct = await current.post(first, second)
        assert is_direct
        assert (await current.post(third, fourth, id=original.id))[0].conflict
        assert (await current.post(first, second, id=original.id))[0].replayed

        original, is_direct = await current.post(first, second)
        assert is_direct
        assert (await current.call("post_batch", [Transfer(third, fourth, 1, 1, id=original.id)]))[0].conflict

        for size in (1, routes.REMEMBERED_BATCH_ROWS_MAX + 1):
            (original, *_) = await current.call("post_batch", [Transfer(first, second, 1, 1) for _ in range(size)])
            assert (await current.post(third, fourth, id=original.id))[0].conflict


@pytest.mark.long
@both_clients
async def test_direct_post_falls_back_to_the_router_if_the_account_needs_funds_from_other_groups(
    tmp_path: Path, client_type: Any
) -> None:
    async with session(tmp_path, client_type) as current:
        (bank, _, fees), (abroad, _, _) = current.accounts
        await current.split(fees, bank)
        assert (await current.post(abroad, fees, 100))[0].group == 1
        await current.reach_leaders()
        payment, is_direct = await current.post(fees, bank, 70)
        assert is_direct and payment.posted and not payment.replayed
        assert (await current.post(fees, bank, 70))[0].outcome is Outcome.INSUFFICIENT_FUNDS
        assert (await current.call("balance", fees)).posted == 30


@pytest.mark.quick_cases(1)
@both_clients
async def test_direct_post_with_a_stale_placement_falls_back_to_the_router_and_posts_once(
    tmp_path: Path, client_type: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with session(tmp_path, client_type) as current:
        await current.reach_leaders()
        (bank, _, card), _ = current.accounts
        with monkeypatch.context() as outdated:  # The client believes that the other group owns these accounts.
            outdated.setattr(routes.Routes, "group_of", lambda *_, **__: 1)
            outdated.setattr(redirects, "build_router_fault", redirect := Mock(wraps=redirects.build_router_fault))
            result, is_direct = await current.post(bank, card, 5, id=new_id())
        assert (result.posted, result.replayed, result.group, is_direct) == (True, False, 0, False)
        assert [call.args[0].identity.group for call in redirect.call_args_list] == [1]
        assert (await current.call("balance", card)).posted == 5
        await current.reach_leaders()


@pytest.mark.long
@both_clients
async def test_client_with_load_spreading_disabled_always_posts_through_the_router(
    tmp_path: Path, client_type: Any
) -> None:
    async with session(tmp_path, client_type, spread_load=False) as current:
        (debit, credit, _), _ = current.accounts
        for _ in range(30):
            assert (await current.post(debit, credit))[0].posted
        assert current.leaders.count == 0


@pytest.mark.long
@both_clients
@pytest.mark.parametrize("knows_keys", [True, False])
async def test_direct_post_between_keyed_split_accounts_runs_in_their_group_even_from_an_earlier_client(
    tmp_path: Path, client_type: Any, knows_keys: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not knows_keys:
        monkeypatch.setattr(routes, "PLACEMENT_KEYS_KEY", "unknown")
    async with session(tmp_path, client_type) as current:

        def locate(account: bytes, version: int) -> int:
            return compute_account_slot(account, current.cluster.config.hash_seed, version) // 2048

        ids = [id_of_name(str(number), key="shop").bytes for number in range(40)]
        home = locate(ids[0], KEYED_HASH_VERSION)
        accounts = [account for account in ids if locate(account, UNKEYED_HASH_VERSION) != home][:2]
        await current.cluster.node.make_accounts(*accounts)
        for account in accounts:
            await current.cluster.split(account)
        for description in ("", "a text takes the leader's other path"):
            await current.reach_leaders()
            result, is_direct = await current.post(*accounts, description=description)
            assert (result.posted, result.group, is_direct) == (True, home, knows_keys)


@pytest.mark.long
@pytest.mark.usefixtures("patient_client")
async def test_shared_batch_above_the_binary_transports_limit_stays_on_the_grpc_stream(tmp_path: Path) -> None:
    async with session(tmp_path, AsyncClient) as current:
        (debit, _, _), (credit, _, _) = current.accounts
        endpoint = current.client._loop_state.endpoints.current
        while not (endpoint.stream and (binary_stream := endpoint.stream._choose_faster_stream())):
            await current.post(debit, credit)
        batches_before = endpoint.stream._batch_number
        results = await asyncio.gather(*(current.client.post(debit, credit, 1, ledger=1) for _ in range(1100)))
        assert all(result.posted for result in results)
        assert endpoint.stream._batch_number > batches_before and binary_stream.is_ready
