"""Tests that both account placement hashes never change, and that the newer hash is insensitive to patterns in ids."""

import struct
from collections.abc import Callable

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.core.bounds import SLOTS
from engine.core.ledger_state import LedgerState
from engine.core.model.rules import LedgerRules
from engine.core.placement import compute_account_slot, compute_account_slots, hash_id, legacy_hash
from engine.core.settings import (
    KEYED_HASH_VERSION,
    LEGACY_HASH_VERSION,
    NEWEST_HASH_VERSION,
    UNKEYED_HASH_VERSION,
    Settings,
    SlotRange,
    check_change,
    decode_settings,
    encode_settings,
)
from engine.storage.ids.entries import fingerprint_ids
from postingengine import id_of_name
from router.directory import Placement
from tests.support.core.homes import locate_accounts

U64 = st.integers(0, (1 << 64) - 1)
MASK = (1 << 64) - 1
SEEDS = (0, 7, 11400714819323198485, 0x1234_5678_9ABC_DEF0)
COUNT = 100_000
ODD = (0x9E3779B97F4A7C15, 0xC2B2AE3D27D4EB4F, 0xA0761D6478BD642F, 0xE7037ED1A0B428DB)
TWO_GROUPS = Settings("0" * 32, 7, (), (SlotRange(0, 0, 1000), SlotRange(1, 1001, SLOTS - 1)))

FORMS: dict[str, Callable[[int], bytes]] = {
    "number": lambda n: n.to_bytes(16, "big"),
    "number, little-endian": lambda n: n.to_bytes(16, "little"),
    "customer, counter": lambda n: struct.pack(">QQ", 37_000 + n % 1000, 1 + n // 1000),
    "order, line": lambda n: struct.pack(">QQ", n // 5, n % 5),
    "branch, account": lambda n: struct.pack(">QQ", n % 100, n // 100),
    "two numbers, little-endian": lambda n: struct.pack("<QQ", n % 1000, n // 1000),
    "four numbers": lambda n: struct.pack(">IIII", 7, n % 50, n // 50 % 40, n // 2000),
    "one number twice": lambda n: struct.pack(">QQ", n, n),
    "text": lambda n: b"order-%010d" % n,
    "short text": lambda n: (b"%d" % n).ljust(16, b"\0"),
    "hexadecimal digits": lambda n: b"%016x" % (16 * n),
    "time and counter": lambda n: struct.pack(">IHHQ", 0x0199_ABCD, n // 4096, 0x7000 | n % 4096, 1 << 63),
    "high bits only": lambda n: struct.pack("<QQ", n << 32, n << 40),
}


def folded(one: int, other: int) -> int:
    return one * other & MASK ^ one * other >> 64


@given(U64, U64, U64)
def test_placement_hash_matches_its_reference_formula(low: int, high: int, seed: int) -> None:
    expected = folded(folded(low ^ seed ^ ODD[2], high ^ seed * ODD[0] & MASK ^ ODD[3]) ^ seed, ODD[1])
    assert int(hash_id(np.uint64(low), np.uint64(high), np.uint64(seed))) == expected


@given(U64, U64, U64)
def test_legacy_placement_hash_matches_its_original_formula(low: int, high: int, seed: int) -> None:
    x = (low ^ seed ^ (high ^ seed >> 32) * ODD[1] & MASK) * ODD[0] & MASK
    x = (x ^ x >> 32) * ODD[1] & MASK
    x = (x ^ x >> 29) * ODD[0] & MASK
    assert int(legacy_hash(np.uint64(low), np.uint64(high), np.uint64(seed))) == x ^ x >> 32


def test_account_slots_match_pinned_values_for_each_hash_version() -> None:
    account = b"an account's id."
    assert [
        compute_account_slot(account, 7),
        compute_account_slot(account, 7, LEGACY_HASH_VERSION),
        compute_account_slot(account, 7, NEWEST_HASH_VERSION),
    ] == [1438, 1438, 568]


def count_repeats(numbers: np.ndarray) -> int:
    """Count the numbers that equal an earlier number. Sorting is much faster than `np.unique` for random numbers."""
    return int((np.diff(np.sort(numbers)) == 0).sum())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("form", FORMS)
def test_patterned_ids_are_distributed_uniformly_across_slots(form: str) -> None:
    words = np.frombuffer(b"".join(map(FORMS[form], range(COUNT))), "<u8").reshape(-1, 2).copy()
    hashes = np.empty(COUNT, np.uint64)
    for seed in SEEDS:
        fingerprint_ids(words, np.uint64(seed), hashes)
        assert count_repeats(hashes) == 0
        for part in (hashes >> np.uint64(32), hashes & np.uint64((1 << 32) - 1)):
            assert count_repeats(part) < 12, "of 100,000 random numbers of 32 bits one or two meet"
        for shift in (52, 26, 0):
            filled = np.bincount(
                ((hashes >> np.uint64(shift)) & np.uint64(SLOTS - 1)).astype(np.int64), minlength=SLOTS
            )
            spread = ((filled - COUNT / SLOTS) ** 2).sum() / COUNT  # 1 on average, with a deviation of 0.022
            assert 0.87 < spread < 1.13


@pytest.mark.parametrize("version", [LEGACY_HASH_VERSION, NEWEST_HASH_VERSION])
def test_router_kernel_and_model_agree_on_account_placement(version: int) -> None:
    settings = msgspec.structs.replace(TWO_GROUPS, placement_hash=version)
    ids = [FORMS["branch, account"](number) for number in range(300)]
    words = np.frombuffer(b"".join(ids), "<u8").reshape(-1, 2).copy()
    placement, ledger_state, rules = Placement(settings), LedgerState(1), LedgerRules(1)
    groups = placement.groups_of_ids(ids)
    assert groups.tolist() == [int(slot > 1000) for slot in compute_account_slots(words, 0, 7, version)]
    ledger_state.adopt_settings(settings)
    rules.settings, rules.slot_owners = settings, placement.group_of_slot.tolist()
    assert (
        (ledger_state.locate_accounts(words) == -2).tolist()
        == [rules.has_remote_home(one) for one in ids]
        == (groups == 0).tolist()
    )
    rows = np.zeros((300, 16), np.uint64)
    rows[:, 2:4] = words
    assert (locate_accounts(rows, placement.group_of_slot, 7, version)[:, 0] == groups).all()


def test_placement_hash_version_cannot_be_changed() -> None:
    newer = msgspec.structs.replace(TWO_GROUPS, placement_hash=NEWEST_HASH_VERSION)
    assert check_change(TWO_GROUPS, TWO_GROUPS) is None
    for before, after in ((TWO_GROUPS, newer), (newer, TWO_GROUPS)):
        assert check_change(before, after) == "the hash that places accounts cannot be changed"


def test_encoded_settings_omit_the_legacy_hash_version_for_compatibility() -> None:
    newer = msgspec.structs.replace(TWO_GROUPS, placement_hash=NEWEST_HASH_VERSION)
    assert b"placement_hash" not in encode_settings(TWO_GROUPS)
    assert [decode_settings(encode_settings(one)) for one in (TWO_GROUPS, newer)] == [TWO_GROUPS, newer]
    unknown = encode_settings(newer).replace(b"placement_hash\x03", b"placement_hash\x04")
    with pytest.raises(msgspec.ValidationError):
        decode_settings(unknown)


def compute_slots(ids, version=KEYED_HASH_VERSION):
    return compute_account_slots(np.frombuffer(b"".join(ids), np.uint64).reshape(-1, 2), 0, 7, version)


def test_ids_with_one_placement_key_share_a_slot_and_keys_spread_evenly() -> None:
    cash, promo = ([id_of_name(name, key=str(key)).bytes for key in range(4000)] for name in ("cash", "promo"))
    assert len({*cash, *promo}) == 8000
    assert (compute_slots(cash) == compute_slots(promo)).all()
    assert np.bincount(compute_slots(cash) // 1024).min() > 900
    assert (compute_slots(cash, UNKEYED_HASH_VERSION) != compute_slots(promo, UNKEYED_HASH_VERSION)).sum() > 3990


def test_ids_without_the_whole_key_marker_keep_their_slots() -> None:
    keyed = id_of_name("cash", key="alice").int
    ids = [(keyed ^ 1 << bit).to_bytes(16) for bit in range(56, 80)] + [id_of_name(str(n)).bytes for n in range(100)]
    assert (compute_slots(ids) == compute_slots(ids, UNKEYED_HASH_VERSION)).all()
