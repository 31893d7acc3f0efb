"""Unsigned 128-bit arithmetic on pairs of u64 words (low, high), for the kernel.

Every constant is wrapped in np.uint64, because Numba turns a u64 combined with a Python int into a float64. Sums and
differences wrap modulo 2^128, as the counters of transit accounts do. On all other accounts, posted plus reserved
amounts stay below 2^127.
"""

from typing import Any, Final, TypeAlias

import numpy as np

from engine.core.compiler.jit import helper

U64: TypeAlias = Any
"""The annotation for a u64 in the kernel. It is Any because NumPy's scalar types are too imprecise to check."""
I64: TypeAlias = Any
"""The annotation for an i64 in the kernel, such as the index of a row or record."""
U8: TypeAlias = Any
"""The annotation for a u8 in the kernel, such as a transaction state."""
ZERO: Final = np.uint64(0)
ONE: Final = np.uint64(1)
ALL_ONES: Final = np.uint64(0xFFFFFFFFFFFFFFFF)
TOP_BIT: Final = np.uint64(1 << 63)


@helper
def add(a_low: U64, a_high: U64, b_low: U64, b_high: U64) -> tuple[U64, U64]:
    """Return a + b, modulo 2^128."""
    low = a_low + b_low
    carry = ONE if low < a_low else ZERO
    return low, a_high + b_high + carry


@helper
def subtract(a_low: U64, a_high: U64, b_low: U64, b_high: U64) -> tuple[U64, U64]:
    """Return a - b, modulo 2^128."""
    borrow = ONE if a_low < b_low else ZERO
    return a_low - b_low, a_high - b_high - borrow


@helper
def is_less(a_low: U64, a_high: U64, b_low: U64, b_high: U64) -> bool:
    """Return whether the 128-bit value a is less than b."""
    return bool(a_high < b_high or (a_high == b_high and a_low < b_low))


@helper
def saturating_subtract(a_low: U64, a_high: U64, b_low: U64, b_high: U64) -> tuple[U64, U64]:
    """Return a - b, or 0 if b is greater than a."""
    return (ZERO, ZERO) if is_less(a_low, a_high, b_low, b_high) else subtract(a_low, a_high, b_low, b_high)
