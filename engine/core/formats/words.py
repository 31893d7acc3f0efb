"""The masks and shifts that pack small fields into 64-bit words, and the types that select rows.

The masks and shifts are NumPy scalars, because Numba converts the combination of a u64 and a Python int to a float.
"""

from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

Mask: TypeAlias = npt.NDArray[np.bool_]
Indexes: TypeAlias = npt.NDArray[np.int64]

BYTE_MASK: Final = np.uint64(0xFF)
LOW_16_MASK: Final = np.uint64(0xFFFF)
LOW_32_MASK: Final = np.uint64(0xFFFF_FFFF)
SHIFT_8: Final = np.uint64(8)
SHIFT_16: Final = np.uint64(16)
SHIFT_24: Final = np.uint64(24)
SHIFT_32: Final = np.uint64(32)
SHIFT_40: Final = np.uint64(40)
SHIFT_48: Final = np.uint64(48)

LOW_64_BITS: Final = (1 << 64) - 1
"""The mask for the low word of a Python int, such as a 128-bit amount."""
