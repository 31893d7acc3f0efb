"""Tests the cache of the owners of accounts."""

import math

import numpy as np
import pytest

from engine.access import owner_directory
from engine.access.owner_directory import OWNER_SHIFT, KeyTable, OwnerDirectory, OwnerNumbers
from engine.rpc.faults import CallFailed, Reason, fault_to_status, overloaded, unavailable
from postingengine.v1.posting_service_pb2 import GetAccountsResponse


def test_the_table_finds_each_key_after_it_has_grown_and_no_key_for_a_similar_id():
    rng, table = np.random.default_rng(1), KeyTable()
    ids = np.column_stack((rng.integers(0, 3, 5000), np.arange(5000) << 40)).astype(np.uint64)
    keys = np.arange(1, 5001, dtype=np.uint64)
    for start in range(0, 5000, 250):
        table.add(ids[start : start + 400], keys[start : start + 400])
    assert (table.find(ids) == keys).all()
    for word in range(2):
        assert not table.find(ids + np.eye(2, dtype=np.uint64)[word] * np.uint64(7)).any()


def test_a_full_table_forgets_its_earlier_keys(monkeypatch):
    monkeypatch.setattr(owner_directory, "SLOTS_MAX", 1024)
    table, ids = KeyTable(), np.arange(1, 2001, dtype=np.uint64).reshape(-1, 2)
    for start in range(0, 1000, 100):
        table.add(ids[start : start + 100], ids[start : start + 100, 0])
    assert not table.find(ids[:100]).any() and (table.find(ids[-100:]) == ids[-100:, 0]).all()


@pytest.mark.asyncio
async def test_an_owner_is_cached_and_a_missing_owner_is_confirmed_by_the_leader():
    ids, levels, numbers, owners = np.ones((3, 2), np.uint64), [], OwnerNumbers(), {"stale": "", None: ""}

    async def read(_rpc, request, _type, _deadline_s):
        levels.append(level := request.consistency.WhichOneof("level"))
        if level not in owners:
            raise CallFailed(unavailable(Reason.NOT_LEADER, "no leader"))
        return GetAccountsResponse(accounts=[{"state": {"account": {"ledger": 5, "owner": owners[level]}}}])

    async def look_up():
        levels.clear()
        keys, faults = await directory.look_up(ids, math.inf)
        return set(keys.tolist()), len(faults), len(levels)

    directory = OwnerDirectory(read, numbers)
    assert await look_up() == ({5}, 0, 2)
    del owners[None]
    assert await look_up() == ({0}, 1, 2)
    owners[None] = "cards"
    numbers["cards"] = 9
    assert await look_up() == ({9 << OWNER_SHIFT | 5}, 0, 2)
    assert await look_up() == ({9 << OWNER_SHIFT | 5}, 0, 0)


@pytest.mark.asyncio
async def test_a_lookup_retries_only_the_accounts_that_an_overloaded_group_has_rejected(monkeypatch):
    monkeypatch.setattr(owner_directory, "OVERLOAD_PAUSE_S", 0)
    served, rejected = {"state": {"account": {"ledger": 5}}}, {"fault": fault_to_status(overloaded("slow down"))}
    sizes = []

    async def serve_first_account(_rpc, request, _type, _deadline_s):
        sizes.append(len(request.ids))
        return GetAccountsResponse(accounts=[served, *[rejected] * (len(request.ids) - 1)])

    ids = np.arange(1, 7, dtype=np.uint64).reshape(-1, 2)
    keys, faults = await OwnerDirectory(serve_first_account, OwnerNumbers()).look_up(ids, math.inf)
    assert (keys.tolist(), faults, sizes) == ([5, 5, 5], {}, [3, 3, 2, 1])
