"""Tests how the split map routes a batch that involves split accounts."""

import asyncio
import random
import struct
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.core.formats.records import as_words
from engine.core.split.buckets import BUCKET_STATE, AccountPresence, route_transfer
from engine.rpc.faults import CallFailed, Reason, unavailable
from router.posting.classify import confine_internal_accounts
from router.split.buckets import BucketManager
from router.split.split_map import SplitEntry, SplitMap
from tests.support.core.homes import locate_accounts
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_groups import id_of
from tests.support.router.fake_network import HASH_SEED, group_of_slot, names_in

NAMES = [name for group in range(3) for name in names_in(group, 3, 3, "account")]
HOMES = {name: number // 3 for number, name in enumerate(NAMES)}
SLOTS = group_of_slot(3)


def routed(split: list[str], *rows: bytes, routes_chains: bool = False) -> tuple[list[list[int]], list[bool]]:
    words = as_words(bytearray(b"".join(rows)))
    splits = SplitMap(SplitEntry(id_of(name), 100 + number) for number, name in enumerate(split))
    found = splits.route_batch(words, locate_accounts(words, SLOTS, HASH_SEED), routes_chains=routes_chains)
    return found.sides.tolist(), ([False] * len(words) if found.routed_by_map is None else found.routed_by_map.tolist())


@pytest.mark.long
@given(st.lists(st.sampled_from(NAMES), unique=True), st.lists(st.permutations(NAMES), min_size=1, max_size=20))
def test_vectorized_group_routing_of_a_batch_matches_routing_each_transfer_individually(
    split: list[str], pairs: list[list[str]]
) -> None:
    sides, by_map = routed(split, *(row(debit=pair[0], credit=pair[1]) for pair in pairs))
    splits = SplitMap(SplitEntry(id_of(name), 100 + number) for number, name in enumerate(split))
    for side, placed, pair in zip(sides, by_map, pairs, strict=True):
        accounts = [splits.account_placement(id_of(name), HOMES[name]) for name in pair[:2]]
        assert side == list(route_transfer(*accounts))
        assert placed == any(name in split for name in pair[:2])


def test_chain_runs_in_the_shared_home_of_its_anchors() -> None:
    rng = random.Random(1)
    for split_count in range(len(NAMES) + 1):
        split, rows, expected = rng.sample(NAMES, split_count), [], []
        for _ in range(50):
            pairs = [rng.sample(NAMES, 2) for _ in range(rng.randint(1, 3))]
            names = {name for pair in pairs for name in pair}
            groups = {HOMES[name] for name in names.difference(split) or [max(names, key=split.index)]}
            rows.append(linked(*(row(debit=debit, credit=credit) for debit, credit in pairs)))
            expected += [[*groups] * 2 if len(groups) == 1 else [HOMES[name] for name in pair] for pair in pairs]
        assert routed(split, *rows, routes_chains=True)[0] == expected


def test_chain_runs_in_its_home_groups_without_chain_routing() -> None:
    a, b = NAMES[0], NAMES[3]
    chain = linked(row("c1", debit=a, credit=b), row("c2", debit=b, credit=a))
    assert routed([a], chain, row("t", debit=a, credit=b)) == ([[0, 1], [1, 0], [1, 1]], [False, False, True])


def test_transfers_are_routed_to_their_home_groups_if_no_account_is_split() -> None:
    homes = np.zeros((1, 2), np.uint16)
    found = SplitMap().route_batch(np.zeros((1, 16), np.uint64), homes)
    assert found.sides is homes and found.routed_by_map is None


@pytest.mark.parametrize("form", ["same first half", "same second half", "two numbers"])
def test_split_account_lookup_distinguishes_ids_with_similar_bit_patterns(form: str) -> None:
    rng = random.Random(1)
    ids = [rng.randbytes(8) for _ in range(300)]
    accounts = [bytes(8) + one if form == "same first half" else one + bytes(8) for one in ids]
    if form == "two numbers":
        accounts = [struct.pack(">QQ", 1 + number // 10, 1 + number % 10) for number in range(300)]
    entries = [SplitEntry(account, number + 1) for number, account in enumerate(accounts[:200])]
    splits = SplitMap().with_splits(entries[:120]).with_splits(entries[120:])
    rows = b"".join(bytes(16) + account + bytes(96) for account in accounts)
    found = splits.route_batch(as_words(bytearray(rows)), np.ones((300, 2), np.uint16))
    assert found.routed_by_map is not None and found.routed_by_map.tolist() == [True] * 200 + [False] * 100


def test_chain_that_uses_a_system_account_is_confined_to_one_group() -> None:
    a, b = NAMES[0], NAMES[3]
    share = b"\xff" * 8 + b"\x02\x00" + bytes(6)
    hostile = row("c2", debit=b, credit=a)
    hostile = hostile[:32] + share + hostile[48:]
    words = as_words(bytearray(linked(row("c1", debit=a, credit=b), hostile) + row("t", debit=a, credit=b)))
    sides = confine_internal_accounts(words, np.array([[0, 1], [1, 2], [0, 1]], np.uint16))
    assert sides.tolist() == [[2, 2], [2, 2], [0, 1]]


async def test_cancelling_the_periodic_split_account_refresh_cancels_its_pending_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It would find its channels closed, and nobody would hear of that."""
    directory, asked = SimpleNamespace(placement=SimpleNamespace(single_group=None)), asyncio.Future[None]()
    buckets, is_asked = BucketManager(cast(Any, directory)), asyncio.Event()
    monkeypatch.setattr(buckets, "_send_read", lambda *_: is_asked.set() or asked)
    fresh = asyncio.create_task(buckets.refresh_periodically())
    await is_asked.wait()
    fresh.cancel()
    await asyncio.wait({fresh})
    assert asked.cancelled()


async def test_refreshing_the_split_account_list_fails_unless_it_includes_the_required_account(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With a map that is missing the account, a COMMIT would not find its reservation and be refused permanently."""
    placement = SimpleNamespace(single_group=None, groups_of_ids=lambda ids: np.ones(len(ids), np.int64))
    account, directory = id_of("account"), SimpleNamespace(placement=placement)
    buckets, told = BucketManager(cast(Any, directory)), list[bool]()
    held = SimpleNamespace(presence=AccountPresence.BUCKET)
    monkeypatch.setattr(buckets, "home_group", lambda _: 1)
    monkeypatch.setattr(buckets, "read_at_home", lambda *_: _soon({account: held}))
    monkeypatch.setattr(buckets, "sync_buckets", lambda *_: _soon(None))

    async def read(*_: object) -> SimpleNamespace:
        if not told.pop(0):
            raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "a leader is being elected"))
        state = np.zeros(1, BUCKET_STATE)
        state["id"], state["epoch"] = np.void(account), 7
        return SimpleNamespace(buckets=state.tobytes(), next_epoch=0)

    monkeypatch.setattr(buckets, "_send_read", read)
    told += [False] * 3
    with pytest.raises(CallFailed, match="group 0 did not return the list of split accounts"):
        await buckets.fetch_map([account], 0.0)
    told += [False, False, True]
    assert account in await buckets.fetch_map([account], 0.0)


async def _soon[T](found: T) -> T:
    return found
