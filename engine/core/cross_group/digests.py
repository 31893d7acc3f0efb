"""Computes the BLAKE2b hashes of many short cross-group transactions at once, about five times faster than `hashlib`.

This follows RFC 7693 for 16-byte digests, no key and the personalization from `plan`. Messages are processed in SIMD
lanes. `digest_all` reads each one-leg transaction in place, as a 16-byte header and a 128-byte transfer row.
`digest_encodings` takes encoded transactions of any length.
"""

from typing import Final

import numba
import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import cached_jit
from engine.core.cross_group.plan import DIGEST_BYTES, DIGEST_PERSON
from engine.core.formats.words import SHIFT_16, SHIFT_24, SHIFT_32, SHIFT_40, SHIFT_48

HEAD_WORDS: Final = 2
ROW_WORDS: Final = 16
LANES: Final = 32
"""The number of messages hashed in parallel. With fewer, LLVM does not use wide registers."""

_IV: Final = np.array(
    [
        0x6A09E667F3BCC908,
        0xBB67AE8584CAA73B,
        0x3C6EF372FE94F82B,
        0xA54FF53A5F1D36F1,
        0x510E527FADE682D1,
        0x9B05688C2B3E6C1F,
        0x1F83D9ABFB41BD6B,
        0x5BE0CD19137E2179,
    ],
    np.uint64,
)
_SIGMA: Final = np.array(
    [
        [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
        [14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3],
        [11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4],
        [7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8],
        [9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13],
        [2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9],
        [12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11],
        [13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10],
        [6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5],
        [10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0],
        [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
        [14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3],
    ],
    np.int64,
)
_ROUNDS: Final = 12
_BLOCK_WORDS: Final = 16
_SECOND_BLOCK_WORD: Final = _BLOCK_WORDS - HEAD_WORDS
"""The index of the 64-bit word within the transfer row at which the second BLAKE2b block starts."""
_READ_ONLY: Final = types.Array(types.uint64, 2, "C", readonly=True)
_BLOCK_HALVES: Final = 2 * _BLOCK_WORDS
_BLOCKS_MAX: Final = 16
"""All lanes wait for the longest message, so `hashlib` is faster for a longer one."""
_FIRST_BLOCK_BYTES: Final = np.uint64(128)
_MESSAGE_BYTES: Final = np.uint64(144)
_ONES: Final = np.uint64(0xFFFF_FFFF_FFFF_FFFF)
_ZERO: Final = np.uint64(0)
_63: Final = np.uint64(63)
_1: Final = np.uint64(1)


def _build_initial_state() -> npt.NDArray[np.uint64]:
    """Return the initial BLAKE2b state for a 16-byte digest, no key and the transaction personalization."""
    state = _IV.copy()
    state[0] ^= np.uint64(0x0101_0000 | DIGEST_BYTES)
    state[6:8] ^= np.frombuffer(DIGEST_PERSON.ljust(16, b"\0"), "<u8")
    return state


_INITIAL_STATE: Final = _build_initial_state()


@numba.njit(inline="always", error_model="numpy")
def _mix(v: npt.NDArray[np.uint64], m: npt.NDArray[np.uint64], a: int, b: int, c: int, d: int, x: int, y: int) -> None:
    for lane in range(LANES):
        word_a = v[a, lane] + v[b, lane] + m[x, lane]
        word_d = v[d, lane] ^ word_a
        word_d = (word_d >> SHIFT_32) | (word_d << SHIFT_32)
        word_c = v[c, lane] + word_d
        word_b = v[b, lane] ^ word_c
        word_b = (word_b >> SHIFT_24) | (word_b << SHIFT_40)
        word_a = word_a + word_b + m[y, lane]
        word_d = word_d ^ word_a
        word_d = (word_d >> SHIFT_16) | (word_d << SHIFT_48)
        word_c = word_c + word_d
        word_b = word_b ^ word_c
        word_b = (word_b >> _63) | (word_b << _1)
        v[a, lane], v[b, lane], v[c, lane], v[d, lane] = word_a, word_b, word_c, word_d


@cached_jit("void(u8[:, ::1], u8[:, ::1])", error_model="numpy", nogil=True)
def _compress(v: npt.NDArray[np.uint64], m: npt.NDArray[np.uint64]) -> None:
    for round_index in range(_ROUNDS):
        s = _SIGMA[round_index]
        _mix(v, m, 0, 4, 8, 12, s[0], s[1])
        _mix(v, m, 1, 5, 9, 13, s[2], s[3])
        _mix(v, m, 2, 6, 10, 14, s[4], s[5])
        _mix(v, m, 3, 7, 11, 15, s[6], s[7])
        _mix(v, m, 0, 5, 10, 15, s[8], s[9])
        _mix(v, m, 1, 6, 11, 12, s[10], s[11])
        _mix(v, m, 2, 7, 8, 13, s[12], s[13])
        _mix(v, m, 3, 4, 9, 14, s[14], s[15])


@cached_jit(types.void(_READ_ONLY, _READ_ONLY, types.uint64[:, ::1]), error_model="numpy", nogil=True)
def digest_all(heads: npt.NDArray[np.uint64], rows: npt.NDArray[np.uint64], digests: npt.NDArray[np.uint64]) -> None:
    """Hash each of `n` transactions, a 16-byte header followed by a 128-byte transfer row, into `digests`, shape (n,
    2).

    `heads` has shape (n, 2) and `rows` has shape (n, 16). All arrays are C-contiguous and hold little-endian 64-bit
    words.
    """
    v = np.empty((16, LANES), np.uint64)
    m = np.empty((_BLOCK_WORDS, LANES), np.uint64)
    h = np.empty((8, LANES), np.uint64)
    count = len(rows)
    for first_row in range(0, count, LANES):
        for lane in range(LANES):
            row = min(first_row + lane, count - 1)  # Spare lanes repeat the last message and are discarded.
            for word in range(HEAD_WORDS):
                m[word, lane] = heads[row, word]
            for word in range(HEAD_WORDS, _BLOCK_WORDS):
                m[word, lane] = rows[row, word - HEAD_WORDS]
            for word in range(8):
                v[word, lane], v[word + 8, lane] = _INITIAL_STATE[word], _IV[word]
            v[12, lane] ^= _FIRST_BLOCK_BYTES
        _compress(v, m)
        for lane in range(LANES):
            row = min(first_row + lane, count - 1)
            for word in range(_BLOCK_WORDS):
                m[word, lane] = rows[row, _SECOND_BLOCK_WORD + word] if word < HEAD_WORDS else _ZERO
            for word in range(8):
                h[word, lane] = _INITIAL_STATE[word] ^ v[word, lane] ^ v[word + 8, lane]
                v[word, lane], v[word + 8, lane] = h[word, lane], _IV[word]
            v[12, lane] ^= _MESSAGE_BYTES
            v[14, lane] ^= _ONES
        _compress(v, m)
        for lane in range(min(LANES, count - first_row)):
            for word in range(2):
                digests[first_row + lane, word] = h[word, lane] ^ v[word, lane] ^ v[word + 8, lane]


@cached_jit(types.boolean(types.uint32[::1], types.int64[::1], types.uint64[:, ::1]), error_model="numpy", nogil=True)
def digest_encodings(
    halves: npt.NDArray[np.uint32], ends: npt.NDArray[np.int64], digests: npt.NDArray[np.uint64]
) -> bool:
    """Hash the `n` nonempty messages between consecutive `ends` of `halves` into `digests`, shape (n, 2).

    Returns False, without finishing, if a message is too long to gain from the lanes.
    """
    v = np.zeros((16, LANES), np.uint64)
    m = np.zeros((_BLOCK_WORDS, LANES), np.uint64)
    h = np.empty((8, LANES), np.uint64)
    for first in range(0, len(digests), LANES):
        lane_count, longest = min(LANES, len(digests) - first), 0
        for lane in range(lane_count):
            longest = max(longest, ends[first + lane + 1] - ends[first + lane])
            for word in range(8):
                h[word, lane] = _INITIAL_STATE[word]
        if longest > _BLOCKS_MAX * _BLOCK_HALVES:
            return False
        for offset in range(0, longest, _BLOCK_HALVES):
            for lane in range(lane_count):
                start, end = ends[first + lane], ends[first + lane + 1]
                for word in range(_BLOCK_WORDS):
                    half = start + offset + 2 * word
                    low = np.uint64(halves[np.uint64(half)]) if half < end else _ZERO
                    m[word, lane] = low | np.uint64(halves[np.uint64(half + 1)]) << SHIFT_32 if half + 1 < end else low
                for word in range(8):
                    v[word, lane], v[word + 8, lane] = h[word, lane], _IV[word]
                v[12, lane] ^= np.uint64(4 * min(offset + _BLOCK_HALVES, end - start))
                v[14, lane] ^= _ONES if start + offset + _BLOCK_HALVES >= end else _ZERO
            _compress(v, m)
            for lane in range(lane_count):
                if offset < ends[first + lane + 1] - ends[first + lane]:  # A shorter message has its digest already.
                    for word in range(8):
                        h[word, lane] ^= v[word, lane] ^ v[word + 8, lane]
        for lane in range(lane_count):
            digests[first + lane, 0], digests[first + lane, 1] = h[0, lane], h[1, lane]
    return True
