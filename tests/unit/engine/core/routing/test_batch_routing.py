"""Tests the router's compiled placement and partition loops against their NumPy equivalents."""

import numpy as np
import pytest

from engine.core.bounds import GROUPS_MAX, SLOTS
from engine.core.formats.records import CREDIT, DEBIT, LAST_WORD, Flag, Kind, Words
from engine.core.routing.batch_routing import (
    are_unflagged_posts,
    locate_transfers,
    partition_unlinked,
)
from engine.core.settings import LEGACY_HASH_VERSION
from tests.support.core.homes import locate_accounts

GROUP_OF_SLOT = (np.arange(SLOTS) % 5).astype(np.uint16)
SEED = (1 << 64) - 3


def draw_posts() -> Words:
    rows = np.random.default_rng(1).integers(0, 1 << 63, (200, 16), np.uint64)
    rows[:, LAST_WORD] = Kind.POST << 16 | 7
    return rows


@pytest.mark.parametrize("version", [LEGACY_HASH_VERSION, LEGACY_HASH_VERSION + 1])
def test_fast_group_lookup_for_simple_transfers_matches_the_general_lookup(version: int) -> None:
    rows = draw_posts()
    rows.flags.writeable = False
    homes = np.empty((len(rows), 2), np.uint16)
    traits = locate_transfers(rows, GROUP_OF_SLOT, SEED, version, homes)
    assert not traits and homes.tolist() == locate_accounts(rows, GROUP_OF_SLOT, SEED, version).tolist()


@pytest.mark.parametrize(
    ("word", "value"),
    [
        (LAST_WORD, Kind.RESERVE << 16),
        (LAST_WORD, Kind.POST << 16 | Flag.LINKED << 24),
        (LAST_WORD, Kind.POST << 16 | Flag.BALANCING_CREDIT << 24),
        (DEBIT, (1 << 64) - 1),
        (CREDIT, (1 << 64) - 1),
    ],
)
def test_fast_group_lookup_declines_a_batch_that_has_any_non_simple_transfer(word: int, value: int) -> None:
    rows = draw_posts()
    rows[-1, word] = int(value)
    assert locate_transfers(rows, GROUP_OF_SLOT, SEED, LEGACY_HASH_VERSION, np.empty((len(rows), 2), np.uint16))


@pytest.mark.parametrize("count", [0, 1, 2, 300])
@pytest.mark.parametrize("groups", [[3], [0, 1], [1, 4, GROUPS_MAX - 1]])
def test_partitioning_a_batch_by_group_keeps_the_transfer_order_within_each_group(
    count: int, groups: list[int]
) -> None:
    sides = np.random.default_rng(count).choice(groups, (count, 2)).astype(np.uint16)
    local, cross_group, touched = partition_unlinked(sides)
    expected = {group: np.flatnonzero((sides == group).all(axis=1)).tolist() for group in groups}
    assert {group: rows.tolist() for group, rows in local.items()} == {
        group: rows for group, rows in expected.items() if rows
    }
    assert cross_group.tolist() == np.flatnonzero(sides[:, 0] != sides[:, 1]).tolist()
    assert touched == set(sides.reshape(-1).tolist())


def test_simple_transfer_batch_check_fails_on_any_other_transfer_kind_or_flag_bit() -> None:
    for row in range(3):
        for bit in range(32):
            rows = np.zeros((3, 16), np.uint64)
            rows[:, LAST_WORD] = Kind.POST << 16
            rows[row, LAST_WORD] ^= np.uint64(1 << bit)
            assert are_unflagged_posts(rows) == (bit < 16)  # The lowest 16 bits hold the transfer's code.
