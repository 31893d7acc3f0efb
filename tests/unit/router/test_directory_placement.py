"""Tests that the router maps each account to the group that owns its slot."""

import os

import pytest

from engine.core.placement import compute_account_slot
from engine.core.settings import Settings, SlotRange
from router.directory import Placement

SEED = 7


def placement(*slots: SlotRange) -> Placement:
    return Placement(Settings(cluster_id="0" * 32, hash_seed=SEED, ledgers=(), slots=slots, placement_epoch=3))


def test_placement_maps_each_account_to_the_group_that_owns_its_hash_slot() -> None:
    two = placement(SlotRange(0, 0, 1023), SlotRange(1, 1024, 4095))
    ids = [os.urandom(16) for _ in range(200)]
    assert two.groups_of_ids(ids).tolist() == [int(compute_account_slot(one, SEED) >= 1024) for one in ids]
    assert (two.epoch, two.groups, two.single_group) == (3, [0, 1], None)


def test_id_of_the_wrong_length_is_routed_to_the_first_group() -> None:
    two = placement(SlotRange(4, 0, 1023), SlotRange(5, 1024, 4095))
    assert two.groups_of_ids([b"short"]).tolist() == [4]


def test_empty_id_list_maps_to_no_groups() -> None:
    assert placement(SlotRange(0, 0, 4095)).groups_of_ids([]).tolist() == []


def test_placement_with_one_group_reports_it_as_the_single_group() -> None:
    assert placement(SlotRange(2, 0, 4095)).single_group == 2


def test_placement_with_unassigned_hash_slots_is_rejected() -> None:
    with pytest.raises(ValueError, match="slot"):
        placement(SlotRange(0, 0, 4000))
