"""The CPU's byte swap instruction, with which compiled loops compare ids bytewise."""

from collections.abc import Callable
from typing import Any, Final, cast

import numpy as np
from numba import types
from numba.extending import intrinsic


@intrinsic
def _swap(typing_context: Any, word: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.bswap(arguments[0])

    return types.uint64(types.uint64), generate


swap_bytes: Final[Callable[[np.uint64], np.uint64]] = cast(Any, _swap)
"""Reverse the bytes of a u64 word. Only compiled code may call this."""
