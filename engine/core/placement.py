"""Placement: account id -> slot -> group, and the hash of ids that every table and filter uses.

Slots are replicated state's: a cluster keeps the hash that its settings name, for ever as it is here. All other users
of `hash_id` build their tables anew at each start, or keep beside what they store that it was made with this hash.
"""

from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numba.extending import intrinsic

from engine.core.bounds import SLOTS
from engine.core.jit import kept
from engine.core.settings import FIRST_HASH

_MIX_1: Final = np.uint64(0x9E3779B97F4A7C15)
_MIX_2: Final = np.uint64(0xC2B2AE3D27D4EB4F)
_MIX_3: Final = np.uint64(0xA0761D6478BD642F)
_MIX_4: Final = np.uint64(0xE7037ED1A0B428DB)
_SHIFT_29: Final = np.uint64(29)
_SHIFT_32: Final = np.uint64(32)
_SLOT_SHIFT: Final = np.uint64(52)
_FIRST: Final = np.uint64(FIRST_HASH)

if SLOTS != 1 << (64 - 52):
    raise AssertionError("the slot is the top 12 bits of the hash")


@intrinsic
def _folded_product(typing_context: Any, one: Any, other: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        half, whole = ir.IntType(64), ir.IntType(128)
        product = builder.mul(*(builder.zext(argument, whole) for argument in arguments))
        high = builder.trunc(builder.lshr(product, ir.Constant(whole, 64)), half)
        return builder.xor(builder.trunc(product, half), high)

    return types.uint64(types.uint64, types.uint64), generate


_fold: Final = cast(Any, _folded_product)
"""Multiply two u64 into 128 bits, and return the exclusive or of the halves: one multiplication of the processor, by
which every bit of either moves bits above and below its own place. For compiled callers only."""


@kept("u8(u8, u8, u8)", inline="always")
def hash_id(low: np.uint64, high: np.uint64, seed: np.uint64) -> np.uint64:
    """Hash a 16-byte id, as two little-endian u64 words, under a seed: a u64, all bits mixed, whatever ids look like.

    Seeded, because with a known hash crafted ids would make one long chain in every table.
    """
    hashed: np.uint64 = _fold(_fold(low ^ seed ^ _MIX_3, high ^ (seed * _MIX_1) ^ _MIX_4) ^ seed, _MIX_2)
    return hashed


@kept("u8(u8, u8, u8)", inline="always")
def first_hash(low: np.uint64, high: np.uint64, seed: np.uint64) -> np.uint64:
    """Hash an id as the first engines did: for the slots of their clusters, and for hashes that are stored."""
    x = (low ^ seed ^ ((high ^ (seed >> _SHIFT_32)) * _MIX_2)) * _MIX_1
    x ^= x >> _SHIFT_32
    x *= _MIX_2
    x ^= x >> _SHIFT_29
    x *= _MIX_1
    x ^= x >> _SHIFT_32
    return x


@kept("u8(u8, u8, u8, u8, u8)", inline="always")
def slot_in(digest: np.uint64, low: np.uint64, high: np.uint64, seed: np.uint64, version: np.uint64) -> np.uint64:
    """Return the slot of an id whose `hash_id` is `digest`, in a cluster that places by hash `version`."""
    if version == _FIRST:
        return first_hash(low, high, seed) >> _SLOT_SHIFT
    return digest >> _SLOT_SHIFT


@kept("u2[:](u8[:, :], i8, u8, u8)", nogil=True)
def _slots(
    words: npt.NDArray[np.uint64], first_word: int, seed: np.uint64, version: np.uint64
) -> npt.NDArray[np.uint16]:
    slots = np.empty(len(words), np.uint16)
    for row in range(len(words)):
        low, high = words[row, first_word], words[row, first_word + 1]
        slots[row] = slot_in(hash_id(low, high, seed), low, high, seed, version)
    return slots


def slots_of(
    words: npt.NDArray[np.uint64], first_word: int, seed: np.uint64 | int, version: int = FIRST_HASH
) -> npt.NDArray[np.uint16]:
    """Return the slot, u16 in [0, 4096), of the id at words[:, first_word:first_word + 2] of each row.

    seed, version: `hash_seed` and `placement_hash` of the cluster's settings.
    """
    found: npt.NDArray[np.uint16] = _slots(words, first_word, np.uint64(seed), np.uint64(version))
    return found


def slot_of(account_id: bytes, seed: int, version: int = FIRST_HASH) -> int:
    """Return the slot of one 16-byte account id."""
    words = np.frombuffer(account_id, "<u8").reshape(1, 2).copy()
    return int(slots_of(words, 0, seed, version)[0])
