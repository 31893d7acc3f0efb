"""Tests generating account ids that share a slot with another account, so that both accounts are in the same group."""

import uuid
from pathlib import Path

import pytest

from engine.config import initial_settings
from engine.core.placement import compute_account_slot
from engine.core.settings import LEGACY_HASH_VERSION, NEWEST_HASH_VERSION, Ledger, Settings
from engine.messages.near_ids import make_ids
from engine.rpc.faults import CallFailed, Reason
from postingengine import AsyncClient
from postingengine.v1.posting_service_pb2 import MakeIdsRequest
from tests.support.clusters.running_cluster import running, two_groups

MARKET = uuid.UUID(int=0x7A2B4C6D8E0F4A1B8C3D5E7F90A1B2C3, version=4).bytes


@pytest.mark.parametrize("placed_by", [LEGACY_HASH_VERSION, NEWEST_HASH_VERSION])
def test_generated_ids_are_unique_and_share_the_given_accounts_slot(placed_by: int) -> None:
    settings = Settings("", 77, (Ledger(1, "EUR", 2),), (), placement_hash=placed_by)
    made = make_ids(settings, MakeIdsRequest(near=MARKET, count=20)).ids
    assert {compute_account_slot(one, 77, placed_by) for one in made} == {compute_account_slot(MARKET, 77, placed_by)}
    assert len(set(made)) == 20
    assert {uuid.UUID(bytes=one).version for one in made} == {7}


@pytest.mark.parametrize(
    ("near", "count", "reason"),
    [
        (b"short", 1, Reason.ID_LENGTH_INVALID),
        (MARKET, 0, Reason.VALUE_OUT_OF_RANGE),
        (MARKET, 1001, Reason.VALUE_OUT_OF_RANGE),
    ],
)
def test_invalid_make_ids_request_is_rejected(near: bytes, count: int, reason: Reason) -> None:
    with pytest.raises(CallFailed) as refused:
        make_ids(Settings("", 77, (), ()), MakeIdsRequest(near=near, count=count))
    assert refused.value.fault.reason == reason


async def test_routers_and_nodes_both_generate_ids_colocated_with_a_given_account(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    settings = initial_settings(config)
    async with running(config):
        for address in (config.routers[0].grpc, config.groups[1].replicas[0].grpc):
            async with AsyncClient(address) as client:
                for count in (-1, 0, 1 << 32):
                    with pytest.raises(ValueError, match=f"count must be from 1 to 1000, not {count}"):
                        await client.ids_near(MARKET, count)
                (one,) = await client.ids_near(MARKET)
                assert compute_account_slot(one, settings.hash_seed, settings.placement_hash) == compute_account_slot(
                    MARKET, settings.hash_seed, settings.placement_hash
                )
