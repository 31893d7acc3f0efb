"""Tests that a tenant follows and searches its own books, with its own subscriptions and its own share of streams."""

import asyncio
import json
from base64 import urlsafe_b64decode
from contextlib import AsyncExitStack, aclosing
from functools import partial

import grpc
import pytest
import pytest_asyncio

from engine.access import callers
from engine.core import settings_change
from engine.reading import subscriptions
from engine.rpc.faults import fault_from_rpc_error
from engine.service.reading import settings as settings_reads
from engine.service.subscriptions import cursors
from postingengine import Account, AccountFlag, AsyncClient, EventKind, NotAllowed, Transfer, new_id
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, SubscribeRequest
from postingengine.v1.finding_pb2 import ListTransfersRequest
from router.owner_filter import event_pages, search
from router.owner_filter import events as owner_events
from tests.support.security.owned_cluster import (
    FEES,
    FOREIGN,
    SECRET,
    connect,
    grant_tenant,
    make_id,
    open_client,
    owned_cluster,
    run_command,
)

pytestmark = pytest.mark.asyncio(loop_scope="module")

WAIT_S = 30


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with owned_cluster(tmp_path_factory.mktemp("books")) as running_cluster:
        for caller in ("north", "south"):
            await grant_tenant(running_cluster, caller, caller)
        yield running_cluster


def client_fixture(caller):
    @pytest_asyncio.fixture(scope="module", loop_scope="module")
    async def fixture(cluster):
        async with open_client(cluster, AsyncClient, caller) as client:
            yield client

    return fixture


bank, north, south = map(client_fixture, ("operator", "north", "south"))


async def open_account(client, owner, group):
    while True:
        account = Account(new_id(), "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, owner=owner)
        if (result := await client.create_account(account)).group == group:
            return result.id


class Follower:
    """Collects the events of a new stream in the background."""

    def __init__(self, client, **filters):
        self.events, self._started, self._changed = [], asyncio.Event(), asyncio.Event()
        self._task = asyncio.create_task(self._run(client.event_batches(**filters)))

    async def _run(self, batches):
        async with aclosing(batches):
            async for batch in batches:
                self.events += batch
                self._started.set()
                self._changed.set()

    async def __aenter__(self):
        await asyncio.wait_for(self._started.wait(), WAIT_S)
        return self

    async def __aexit__(self, *_):
        self._task.cancel()
        await asyncio.wait([self._task])

    async def wait_for(self, ids):
        async with asyncio.timeout(WAIT_S):
            while not set(ids) <= {event.id for event in self.events}:
                self._changed.clear()
                await self._changed.wait()

    def list_posts(self):
        return sorted(event.id for event in self.events if event.kind is EventKind.POST)


@pytest.mark.parametrize("pages_max", [64, 1], ids=["within the feed", "falling behind the feed"])
async def test_tenants_share_a_feed_and_each_receives_exactly_its_events(bank, north, south, pages_max, monkeypatch):
    monkeypatch.setattr(owner_events, "KEPT_PAGES_MAX", pages_max)
    monkeypatch.setattr(owner_events, "CLOCK_SKEW_NS", 0)
    monkeypatch.setattr(event_pages, "RESPONSE_EVENTS_MAX", 3)
    shared_pages, find_page = [], owner_events.SharedFeed.find_page
    monkeypatch.setattr(
        owner_events.SharedFeed, "find_page", lambda *key: shared_pages.append(page := find_page(*key)) or page
    )
    expected = {"north": [], "south": []}
    async with Follower(north) as first, Follower(south) as second, Follower(bank, owners=[*expected]) as both:
        for round_number in range(6):
            accounts = {owner: await open_account(bank, owner, round_number % 2) for owner in expected}
            transfers = [Transfer(FOREIGN.account, FEES, 1, "EUR", description=SECRET)]
            for owner in [*expected] * 5:
                transfers.append(Transfer(FEES, accounts[owner], 5, "EUR", description=f"for {owner}"))
                expected[owner].append(transfers[-1].id)
            await bank.post_batch(transfers)
        await first.wait_for(expected["north"])
        await second.wait_for(expected["south"])
        await both.wait_for(expected["north"] + expected["south"])
    assert any(shared_pages) and both.list_posts() == sorted(expected["north"] + expected["south"])
    for follower, owner in ((first, "north"), (second, "south")):
        assert follower.list_posts() == sorted(expected[owner])
        assert {(event.description, event.owner) for event in follower.events} == {(f"for {owner}", ""), ("", owner)}


async def test_a_feed_waits_for_slow_streams_before_it_drops_their_page(bank, monkeypatch):
    for name, value in {"KEPT_PAGES_MAX": 1, "DROP_WAIT_S_MAX": WAIT_S, "STALL_S": WAIT_S, "CLOCK_SKEW_NS": 0}.items():
        monkeypatch.setattr(owner_events, name, value)
    monkeypatch.setattr(owner_events, "DROPPED_STREAMS_MAX", 0)  # The streams may pause in different pages.
    streams, lone_reads, may_read = set(), [], asyncio.Event()
    stream_type = owner_events.OwnerEventStream
    read_next, read_alone = stream_type.next, stream_type._read_alone

    async def read_slowly(stream):
        streams.update([stream] * (stream.group == 0))
        await may_read.wait()
        return await read_next(stream)

    monkeypatch.setattr(stream_type, "next", read_slowly)
    wallet, ids = await open_account(bank, "north", 0), []
    may_read.set()
    async with AsyncExitStack() as stack, asyncio.timeout(WAIT_S):
        followers = [await stack.enter_async_context(Follower(bank, owners=["north"], codes=[9])) for _ in range(3)]
        while len(streams) < 3 or len((feed := next(iter(streams))._feed).positions) < 3:
            await asyncio.sleep(0.05)
        monkeypatch.setattr(stream_type, "_read_alone", lambda stream: lone_reads.append(stream) or read_alone(stream))
        may_read.clear()
        while len(feed._pages) < 2 or min(feed.positions.values()) >= feed._pages[0].end:
            ids.append((await bank.post(FEES, wallet, 1, ledger="EUR", code=9)).id)
        may_read.set()
        await asyncio.gather(*(follower.wait_for(ids) for follower in followers))
    assert not streams.intersection(lone_reads)


async def test_a_stream_that_reads_alone_continues_after_a_full_response(bank, north, monkeypatch):
    monkeypatch.setattr(event_pages, "RESPONSE_EVENTS_MAX", 3)
    wallet = await open_account(bank, "north", 0)
    transfers = [Transfer(FEES, wallet, 5, "EUR") for _ in range(10)]
    async with Follower(north, kinds=[EventKind.POST]) as follower:
        await bank.post_batch(transfers)
        await follower.wait_for([transfer.id for transfer in transfers])
    assert follower.list_posts() == sorted(transfer.id for transfer in transfers)


async def test_a_stream_has_every_event_after_its_owner_is_set_even_from_another_group(bank, north, south):
    payer, payee = await open_account(bank, "", 0), await open_account(bank, "", 1)
    async with Follower(north) as follower, Follower(south):
        for account in (payer, payee):
            await bank.post(FEES, account, 9, ledger="EUR")
        await bank.post(payer, payee, 1, ledger="EUR")
        await bank.update_account(update := (await bank.account(payee)).changed(owner="north"))
        later = [(await bank.post(*sides, 1, ledger="EUR")).id for sides in ((payer, payee), (payee, payer))]
        await follower.wait_for([update.id, *later])
    assert [event.owner for event in follower.events if event.kind is EventKind.UPDATE_ACCOUNT] == ["north"]


async def test_entries_and_balances_are_only_those_of_the_tenants_accounts_and_count_no_denial(cluster, bank, north):
    wallet, denied = await open_account(bank, "north", 0), cluster.router._rules.access.denied
    before = denied.total()
    async with Follower(north, entries=True, balances=True) as follower:
        await follower.wait_for([(await bank.post(FEES, wallet, 7, ledger="EUR")).id])
    (event,) = follower.events
    assert (event.entry.account, event.debit_balance, event.credit_balance) == (wallet, None, 7)
    assert (await north.totals()).ledgers["EUR"].accounts and denied.total() == before


async def test_a_tenant_cannot_name_another_owner_and_a_node_does_not_filter_by_owner(cluster, north):
    for filters in ({"owners": ["south"]}, {"owners": ["north", "south"]}):
        with pytest.raises(NotAllowed):
            await anext(north.events(**filters))
        with pytest.raises(NotAllowed):
            await anext(north.find_transfers(**filters))
    async with connect(cluster, "operator", cluster.config.groups[0].replicas[0].grpc) as node:
        stream = node.posting.Subscribe(SubscribeRequest(owners=["north"]))
        for call in (stream.read(), node.posting.ListTransfers(ListTransfersRequest(owners=["north"], from_time=1))):
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await call
            assert fault_from_rpc_error(error.value).reason == "ROUTER_REQUIRED"


async def test_a_stream_of_the_default_owners_ends_after_one_of_them_is_revoked(cluster, monkeypatch):
    monkeypatch.setattr(callers, "STREAM_RECHECK_INTERVAL_S", 0.05)
    roles = partial(run_command, cluster, "operator", "roles")
    await roles("grant", "client/north-2", "read", "--owner", "north", "--owner", "south")
    async with connect(cluster, "north-2") as tenant:
        stream = tenant.posting.Subscribe(SubscribeRequest(), timeout=WAIT_S)
        assert (await stream.read()).is_filtered_by_owner
        await roles("revoke", "client/north-2", "read", "--owner", "south")
        with pytest.raises(grpc.aio.AioRpcError, match="lacks the role read"):
            while await stream.read():
                pass


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("search_s", [5.0, 0.0], ids=["full pages", "pages that end early"])
async def test_a_search_pages_through_the_tenants_matches_and_names_no_other_transfer(
    cluster, bank, newest_first, search_s, monkeypatch
):
    monkeypatch.setattr(search, "SCAN_PAGE_SIZE_MIN", 3)
    monkeypatch.setattr(search, "SEARCH_S_MAX", search_s)
    wallets, reference = [await open_account(bank, "north", group) for group in (0, 1)], str(new_id())
    for number in range(20):
        payee = wallets[number % 2] if number % 5 < 2 else FOREIGN.account
        await bank.post(FEES, payee, 1, ledger="EUR", reference=reference)
    listed = [stored.transfer async for stored in bank.find_transfers(reference=reference, newest_first=newest_first)]
    request, pages = ListTransfersRequest(reference_text=reference, page_size=3, newest_first=newest_first), []
    async with connect(cluster, "north") as tenant:
        while not pages or request.page_token:
            pages.append(await tenant.posting.ListTransfers(request))
            request.page_token = pages[-1].next_page_token
    found = [stored.transfer.id for page in pages for stored in page.transfers]
    assert found == [transfer.id for transfer in listed if transfer.credit in wallets]
    assert not search_s or [len(page.transfers) for page in pages] == [3, 3, 2]
    tokens = b"".join(urlsafe_b64decode(page.next_page_token) for page in pages)
    assert not any(transfer.id in tokens for transfer in listed if transfer.credit not in wallets)


def build_keep_request(name, ledgers=(), action="LEAVE", position=1):
    places = [GroupPosition(group=group, position=position) for group in (0, 1)] * (action == "LEAVE")
    return KeepPlaceRequest(
        subscription=name, action=f"SUBSCRIPTION_ACTION_{action}", instance=make_id("a"), ledgers=ledgers, places=places
    )


async def keep(cluster, caller, *arguments, **options):
    async with connect(cluster, caller) as router:
        await router.posting.KeepPlace(build_keep_request(*arguments, **options))


async def list_cursors(cluster, caller, prefix):
    """Return the name, caller and position of the listed subscriptions with a prefix, which all groups share."""
    listed = json.loads(await run_command(cluster, caller, "subscriptions", "list", "--json"))["subscriptions"]
    rows = [(item["subscription"], item.get("caller"), item["position"]) for item in listed]
    assert rows[::2] == rows[1::2]
    return [row for row in rows[::2] if row[0].startswith(prefix)]


async def test_a_caller_with_a_whole_ledger_can_neither_see_nor_move_other_subscriptions(cluster):
    await keep(cluster, "operator", "payouts")
    await keep(cluster, "north", "payouts")
    shared, private = await list_cursors(cluster, "operator", "payouts")
    assert (shared, private[1:]) == (("payouts", "client/operator", 1), ("client/north", 1))
    assert not await list_cursors(cluster, "mixed", "payouts")
    for name in ("payouts", private[0]):
        await keep(cluster, "mixed", name, [2], position=2)
        await keep(cluster, "mixed", name, action="FORGET")
    assert await list_cursors(cluster, "operator", "payouts") == [shared, private]
    assert await list_cursors(cluster, "north", "") == [("payouts", "client/north", 1)]


async def test_a_shared_subscription_from_before_the_upgrade_stays_with_the_caller_that_stores_it(cluster, monkeypatch):
    with monkeypatch.context() as patches:
        patches.setattr(cursors.SubscriptionCursors, "_name_caller", lambda *_: "")  # Release 0.3.0 stored no caller.
        await keep(cluster, "mixed", "old", [2])
    await keep(cluster, "mixed", "old", [2], position=2)
    await keep(cluster, "north", "old", position=3)
    assert (await list_cursors(cluster, "operator", "old"))[0] == ("old", "client/mixed", 2)


async def test_subscriptions_count_per_caller_and_are_listed_beyond_the_shared_limit(cluster, monkeypatch):
    for module in (cursors, settings_change, settings_reads):
        monkeypatch.setattr(module, "SUBSCRIPTIONS_MAX", 4)
    for number in range(4):
        await keep(cluster, "south", f"many-{number}")
    with pytest.raises(grpc.aio.AioRpcError, match="limit of 4 named subscriptions"):
        await keep(cluster, "south", "many-4")
    await keep(cluster, "north", "many-0")
    await keep(cluster, "operator", "many-0")
    description = await cluster.node.admin.DescribeCluster(admin.DescribeClusterRequest())
    assert all(group.omits_subscriptions for group in description.groups)
    assert [len(await list_cursors(cluster, caller, "many")) for caller in ("south", "operator")] == [4, 6]


async def test_streams_count_per_caller_at_the_router_and_at_the_nodes(cluster, bank, north, monkeypatch):
    monkeypatch.setattr(subscriptions, "SUBSCRIPTIONS_MAX", 2)
    wallet = await open_account(bank, "north", 0)
    async with connect(cluster, "south") as tenant:
        streams = [tenant.posting.Subscribe(SubscribeRequest(codes=[code])) for code in range(2)]
        for stream in streams:
            await stream.read()
        with pytest.raises(grpc.aio.AioRpcError, match="2 subscriptions are open"):
            await tenant.posting.Subscribe(SubscribeRequest()).read()
        async with Follower(bank) as first, Follower(north) as second:
            deposit = await bank.post(FEES, wallet, 1, ledger="EUR")
            await asyncio.gather(first.wait_for([deposit.id]), second.wait_for([deposit.id]))
