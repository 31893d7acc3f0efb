"""Tests that the client places accounts as the servers do, and how it manages its connections to leaders."""

import random
from concurrent.futures import Future
from typing import Any

import pytest

from engine.core.placement import compute_account_slot
from engine.core.settings import LEGACY_HASH_VERSION, NEWEST_HASH_VERSION, Settings, SlotRange, list_slot_owners
from engine.rpc.direct_routes import build_routes_metadata
from postingengine import id_of_name
from postingengine.common.rows import Flag, Kind
from postingengine.common.transfers import pack
from postingengine.sending.connection_policy import POSTS_BEFORE_UPGRADE
from postingengine.sending.leader_links import LEADERS_PAUSE_FIRST_S, LeaderLinks
from postingengine.sending.link import LEADERS_KEY, PORT_KEY
from postingengine.sending.routes import REMEMBERED_IDS_MIN, RecentPosts, Routes

SLOTS = (SlotRange(0, 0, 1023), SlotRange(2, 1024, 2047), SlotRange(0, 2048, 4095))
ADDRESSES = {0: ["a:1", "[::1]:2"], 2: []}
ACCOUNT = bytes(range(16))


def routes_for(settings: Settings) -> Routes:
    headers = dict(build_routes_metadata(settings, ADDRESSES))
    routes = Routes.from_headers(headers)
    assert routes is not None
    return routes


def cluster_settings(**fields: Any) -> Settings:
    return Settings(**{"cluster_id": "0a" * 16, "hash_seed": 1, "ledgers": (), "slots": SLOTS, **fields})


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("version", range(LEGACY_HASH_VERSION, NEWEST_HASH_VERSION + 1))
def test_the_client_chooses_the_group_that_a_router_would_choose(version: int) -> None:
    rng = random.Random(version)
    for seed in (0, (1 << 64) - 1, *(rng.getrandbits(64) for _ in range(8))):
        settings = cluster_settings(hash_seed=seed, placement_hash=version)
        routes, owners = routes_for(settings), list_slot_owners(settings)
        assert routes.addresses == {0: [("a", 1), ("::1", 2)], 2: []}
        for _ in range(200):
            accounts = rng.randbytes(16), id_of_name("cash", key=str(rng.random())).bytes
            debit_group, credit_group = (owners[compute_account_slot(account, seed, version)] for account in accounts)
            expected = debit_group if debit_group == credit_group else None
            assert routes.group_of(pack(Kind.POST, ACCOUNT, *accounts, 1, 1)) == expected


def test_client_never_bypasses_the_router_for_reversals_unfinished_chains_sweeps_or_internal_accounts() -> None:
    routes, internal = routes_for(cluster_settings()), b"\xff" * 8 + bytes(8)
    assert routes.group_of(pack(Kind.COMMIT, ACCOUNT, ACCOUNT, ACCOUNT, 1, 1, flags=Flag.KEEP_REST)) is not None
    assert routes.group_of(pack(Kind.REVERSE, ACCOUNT, ACCOUNT, ACCOUNT, 1, 1)) is None
    assert routes.group_of(pack(Kind.POST, ACCOUNT, internal, internal, 1, 1)) is None
    for flag in (Flag.LINKED, Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT):
        assert routes.group_of(pack(Kind.POST, ACCOUNT, ACCOUNT, ACCOUNT, 1, 1, flags=flag)) is None


def test_chain_goes_to_a_leader_only_if_it_has_one_group_and_no_dependent_transfer() -> None:
    routes, first = routes_for(cluster_settings()), pack(Kind.POST, ACCOUNT, ACCOUNT, ACCOUNT, 1, 1, flags=Flag.LINKED)
    home, accounts = routes.group_of_accounts([ACCOUNT]), (bytes([number]) * 16 for number in range(1, 99))
    abroad = next(account for account in accounts if routes.group_of_accounts([account]) != home)
    assert routes.group_of(first + pack(Kind.RESERVE, ACCOUNT, ACCOUNT, ACCOUNT, 1, 1)) == home is not None
    assert routes.group_of(first + pack(Kind.POST, ACCOUNT, abroad, abroad, 1, 1)) is None
    assert routes.group_of(first + pack(Kind.COMMIT, ACCOUNT, ACCOUNT, ACCOUNT, 1, 1)) is None


def test_shared_chain_goes_to_the_group_of_its_unsplit_accounts() -> None:
    routes, accounts = routes_for(cluster_settings()), (bytes([number]) * 16 for number in range(1, 99))
    home = routes.group_of_accounts([ACCOUNT])
    shop, fees, *_ = (account for account in accounts if routes.group_of_accounts([account]) != home)
    sale = pack(Kind.POST, ACCOUNT, ACCOUNT, shop, 1, 1, flags=Flag.LINKED) + pack(Kind.POST, ACCOUNT, shop, fees, 1, 1)
    assert routes.group_of(sale, is_shared=True, split_accounts={shop, fees}) == home is not None
    assert routes.group_of(sale, is_shared=True, split_accounts={shop}) is None
    assert routes.group_of(sale, split_accounts={shop, fees}) is None
    assert routes.group_of(sale, is_shared=True, split_accounts={ACCOUNT, shop, fees}) is None


@pytest.mark.parametrize(
    "header", ["", "c 1 1 9 0/0-4095/a:1", "c 1 1 1 0/0-4094/a:1", "c 1 1 1 0/0-4096/a:1", "c 1 x"]
)
def test_client_ignores_a_routes_header_that_is_malformed_incomplete_or_from_a_later_release(header: str) -> None:
    assert Routes.parse(header) is None


def test_router_advertises_no_group_routes_without_replica_addresses_or_with_one_group() -> None:
    assert build_routes_metadata(cluster_settings(), {0: [], 2: []}) == ()
    assert build_routes_metadata(cluster_settings(slots=(SlotRange(0, 0, 4095),)), ADDRESSES) == ()


def test_client_cache_of_recently_posted_transfer_ids_is_bounded() -> None:
    recent = RecentPosts()
    ids = [number.to_bytes(16) for number in range(3 * REMEMBERED_IDS_MIN)]
    assert all(recent.try_direct(transfer_id, 0, 0.0) for transfer_id in ids)
    assert not recent.try_direct(ids[-REMEMBERED_IDS_MIN], 1, 0.0)
    assert recent.try_direct(ids[0], 1, 0.0)


def test_client_leader_discovery_backs_off_and_refreshes_routes_after_a_failure() -> None:
    old_routes, new_routes = (routes_for(cluster_settings(placement_epoch=epoch)) for epoch in (1, 2))
    answers = [(old_routes, "old 0"), (old_routes, None), (new_routes, "new 2")]
    refreshes, closed = list[bool](), list[str]()

    def start_search(_routes: Routes, _group: int, refresh: bool) -> Any:
        refreshes.append(refresh)
        future: Future[Any] = Future()
        future.set_result(answers.pop(0))
        return future

    def post_many(group: int, now_s: float) -> str | None:
        return [leaders.link_to(group, now_s) for _ in range(3 * POSTS_BEFORE_UPGRADE)][-1]

    leaders = LeaderLinks[str](start_search, lambda _: None, closed.append)
    leaders.adopt(old_routes)
    assert (post_many(0, 1.0), post_many(2, 1.0)) == ("old 0", None)
    assert post_many(2, 1.0 + LEADERS_PAUSE_FIRST_S) == "new 2"
    assert (refreshes, closed, leaders.routes) == ([False, False, True], ["old 0"], new_routes)


@pytest.mark.parametrize(
    ("port_header", "leaders_header", "addresses"),
    [
        ("7001 0a", "a:1,[::1]:2", {0: [("a", 1), ("::1", 2)]}),
        ("7001 0a", "", None),
        ("7001 0a", "a:port", None),
        ("", "a:1", None),
    ],
)
def test_client_derives_a_leader_route_from_single_group_headers_only_if_they_are_complete(
    port_header, leaders_header, addresses
):
    headers = {PORT_KEY: port_header, LEADERS_KEY: leaders_header}
    routes = Routes.from_headers(headers)
    assert (routes and routes.addresses) == addresses


def test_with_unique_ids_only_an_id_of_the_accounts_group_goes_to_the_leader() -> None:
    headers = build_routes_metadata(cluster_settings(), ADDRESSES, claims_ids=True)
    routes = Routes.from_headers(dict(headers))
    assert routes is not None
    accounts = {
        routes.group_of_accounts([account]): account for account in (bytes([number] * 16) for number in range(40))
    }
    for group, other_group in ((0, 2), (2, 0)):
        ids = routes.generate_id(accounts[group]), routes.generate_id(accounts[other_group]), accounts[group]
        rows = [pack(Kind.POST, transfer_id, accounts[group], accounts[group], 1, 1) for transfer_id in ids]
        assert list(map(routes.group_of, rows)) == [group, None, group]
