"""Maps account ids to slots, and provides the id hash that all tables and filters use.

The slot of an account is replicated state, so the hash functions here must never change. A cluster uses the hash that
its settings name. Other users of `hash_id` either rebuild their tables at each start, or record which hash built their
stored data.

An id has a *placement key* if its bytes 6 to 8 are `2a ce b1`. Bytes 4 and 5 are then the key, and all ids with one key
share a slot. No named, random or time-ordered UUID has that marker, because its version digit is 2.
"""

from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numba.extending import intrinsic

from engine.core.bounds import SLOTS
from engine.core.compiler.jit import REQUEST_ROWS_TYPE, cached_jit
from engine.core.formats.words import SHIFT_32
from engine.core.settings import KEYED_HASH_VERSION, LEGACY_HASH_VERSION

_MIX_1: Final = np.uint64(0x9E3779B97F4A7C15)
_MIX_2: Final = np.uint64(0xC2B2AE3D27D4EB4F)
_MIX_3: Final = np.uint64(0xA0761D6478BD642F)
_MIX_4: Final = np.uint64(0xE7037ED1A0B428DB)
_SHIFT_29: Final = np.uint64(29)
_SLOT_SHIFT: Final = np.uint64(52)
_LEGACY_HASH_VERSION: Final = np.uint64(LEGACY_HASH_VERSION)
_KEYED_HASH_VERSION: Final = np.uint64(KEYED_HASH_VERSION)
_KEY_MARKER_SHIFT: Final = np.uint64(48)
_KEY_MARKER_LOW: Final = np.uint64(0xCE2A)
_KEY_MARKER_HIGH: Final = np.uint64(0xB1)
_BYTE_MASK: Final = np.uint64(0xFF)

if SLOTS != 1 << (64 - 52):
    raise AssertionError("the slot is the top 12 bits of the hash")


@intrinsic
def _folded_product(typing_context: Any, left: Any, right: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        int64_type, int128_type = ir.IntType(64), ir.IntType(128)
        product = builder.mul(*(builder.zext(argument, int128_type) for argument in arguments))
        high = builder.trunc(builder.lshr(product, ir.Constant(int128_type, 64)), int64_type)
        return builder.xor(builder.trunc(product, int64_type), high)

    return types.uint64(types.uint64, types.uint64), generate


_multiply_and_fold: Final = cast(Any, _folded_product)
"""Multiply two u64 values to 128 bits, and return the XOR of the two halves.

One CPU multiplication thereby mixes every input bit into both higher and lower bits. Only compiled code can call this.
"""


@cached_jit("u8(u8, u8, u8)", inline="always")
def hash_id(low: np.uint64, high: np.uint64, seed: np.uint64) -> np.uint64:
    """Return a well-mixed 64-bit hash of a 16-byte id, given as two little-endian u64 words.

    The hash is seeded, because otherwise a caller could craft ids that collide in every table.
    """
    mixed_hash: np.uint64 = _multiply_and_fold(
        _multiply_and_fold(low ^ seed ^ _MIX_3, high ^ (seed * _MIX_1) ^ _MIX_4) ^ seed, _MIX_2
    )
    return mixed_hash


@cached_jit("u8(u8, u8, u8)", inline="always")
def legacy_hash(low: np.uint64, high: np.uint64, seed: np.uint64) -> np.uint64:
    """Hash an id with the original hash function, which older clusters' slots and stored hashes depend on."""
    mixed_hash = (low ^ seed ^ ((high ^ (seed >> SHIFT_32)) * _MIX_2)) * _MIX_1
    mixed_hash ^= mixed_hash >> SHIFT_32
    mixed_hash *= _MIX_2
    mixed_hash ^= mixed_hash >> _SHIFT_29
    mixed_hash *= _MIX_1
    mixed_hash ^= mixed_hash >> SHIFT_32
    return mixed_hash


@cached_jit("u8(u8, u8, u8, u8, u8)", inline="always")
def slot_from_hash(
    id_hash: np.uint64, low: np.uint64, high: np.uint64, seed: np.uint64, version: np.uint64
) -> np.uint64:
    """Return the placement slot of an account id, using the hash function that `version` selects.

    `id_hash` must be the id's `hash_id`.
    """
    if version == _LEGACY_HASH_VERSION:
        return legacy_hash(low, high, seed) >> _SLOT_SHIFT
    if (
        low >> _KEY_MARKER_SHIFT == _KEY_MARKER_LOW
        and high & _BYTE_MASK == _KEY_MARKER_HIGH
        and version == _KEYED_HASH_VERSION
    ):
        return hash_id(low >> SHIFT_32, _KEY_MARKER_HIGH, seed) >> _SLOT_SHIFT
    return id_hash >> _SLOT_SHIFT


@cached_jit((REQUEST_ROWS_TYPE, types.int64, types.uint64, types.uint64), nogil=True)
def _compute_slots(
    rows: npt.NDArray[np.uint64], first_word: int, seed: np.uint64, version: np.uint64
) -> npt.NDArray[np.uint16]:
    slots = np.empty(len(rows), np.uint16)
    for row_index in range(len(rows)):
        low, high = rows[row_index, first_word], rows[row_index, first_word + 1]
        slots[row_index] = slot_from_hash(hash_id(low, high, seed), low, high, seed, version)
    return slots


@cached_jit((REQUEST_ROWS_TYPE, types.Array(types.boolean, 1, "C", readonly=True), types.uint64, types.uint64))
def are_in_slots(
    rows: npt.NDArray[np.uint64], is_wanted: npt.NDArray[np.bool_], seed: np.uint64, version: np.uint64
) -> bool:
    """Return whether the ids with which the rows start all have slots that `is_wanted`, shape (4096,), marks."""
    return bool(is_wanted[_compute_slots(rows, 0, seed, version)].all())


def compute_account_slots(
    rows: npt.NDArray[np.uint64], first_word: int, seed: np.uint64 | int, version: int = LEGACY_HASH_VERSION
) -> npt.NDArray[np.uint16]:
    """Return the placement slot (u16, below 4096) of the account id in each row.

    The id starts at the row's 64-bit word `first_word`. `seed` and `version` are `hash_seed` and `placement_hash` from
    the cluster's settings.
    """
    slots: npt.NDArray[np.uint16] = _compute_slots(rows, first_word, np.uint64(seed), np.uint64(version))
    return slots


def compute_account_slot(account_id: bytes, seed: int, version: int = LEGACY_HASH_VERSION) -> int:
    """Return the placement slot of one 16-byte account id, which determines the group that owns the account."""
    words = np.frombuffer(account_id, "<u8").reshape(1, 2)
    return int(compute_account_slots(words, 0, seed, version)[0])
